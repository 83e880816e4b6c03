//! Exports and imports documents. In version 3 of their module type, the only field is the JSON text.

use super::{document, text};
use crate::command::types::transfer::{Emit, Importer, Receiver};
use crate::command::{Ctx, Failure, Outcome};
use crate::persistence::rdb::module::{Field, ModuleId};

pub(super) const ID: ModuleId = ModuleId::new(b"ReJSON-RL", 3);
const MALFORMED: Failure = Failure::Text("ERR a JSON document has other fields than one text");

pub(super) fn export(ctx: &mut Ctx<'_>, key: &[u8], to: &mut dyn Receiver) -> Outcome {
    let Some(text) = document::load(ctx, key)? else { return Ok(()) };
    let fields = [Field::Begin(ID), Field::Bytes { len: text.len() as u64, at: 0, part: &text }, Field::End];
    Ok(fields.into_iter().try_for_each(|field| to.field(field))?)
}

pub(super) fn rewrite(ctx: &mut Ctx<'_>, key: &[u8], emit: Emit<'_>) -> Outcome {
    document::load(ctx, key)?.map_or(Ok(()), |text| Ok(emit(&[b"JSON.SET", key, b"$", &text])?))
}

/// The text so far.
#[derive(Default)]
pub(super) struct DocumentImporter(Vec<u8>);

impl Importer for DocumentImporter {
    fn gather_field(&mut self, field: Field<'_>) -> Result<bool, Failure> {
        match field {
            Field::Begin(_) => {}
            Field::Bytes { len, .. } if len > text::BYTES_MAX as u64 => return Err(text::too_large()),
            Field::Bytes { at, part, .. } if at == self.0.len() as u64 => self.0.extend_from_slice(part),
            Field::End if !self.0.is_empty() => {}
            _ => return Err(MALFORMED),
        }
        Ok(false)
    }

    fn gathered(&self) -> usize {
        self.0.len()
    }

    fn put(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        let (root, _) = text::parse(ctx, &self.0)?;
        document::put(ctx, key, &root)
    }
}

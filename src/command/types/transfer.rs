//! Each type exports and imports its values as [`Piece`]s in its own `transfer.rs`, so `DUMP` payloads, RDB files and
//! log rewrites share one implementation per type.
//!
//! An import buffers a few thousand pieces at a time, then opens the value, adds them and saves it. Values of any size
//! therefore need little memory, and small ones are written only once.

use crate::base::Result;
use crate::command::model::format;
use crate::command::{Ctx, Failure, Outcome};
use crate::persistence::rdb::module::{Field, ModuleId};
use crate::persistence::value::{Kind, Piece, Shape};

/// The limits at which collected pieces are written.
const PARTS_MAX: usize = if cfg!(test) { 100 } else { 4096 };
pub(super) const GATHERED_BYTES_MAX: usize = if cfg!(test) { 4 << 10 } else { 1 << 20 };

/// How a type is serialized in RDB files and `DUMP` payloads.
pub(in crate::command) enum FileFormat {
    Pieces(Kind),
    Module(Module),
}

/// The Redis module that provides a type.
pub(in crate::command) struct Module {
    /// The name and version reported to clients.
    pub(in crate::command) name: &'static str,
    pub(in crate::command) release: u32,
    pub(in crate::command) id: ModuleId,
    /// Other encoding versions, which can be imported but are never exported.
    pub(in crate::command) other_versions: &'static [(ModuleId, NewImporter)],
    /// Emits the commands that create a value.
    pub(in crate::command) rewrite: fn(&mut Ctx<'_>, key: &[u8], Emit<'_>) -> Outcome,
}

pub(in crate::command) type NewImporter = fn() -> Box<dyn Importer>;

pub(in crate::command) type Emit<'e> = &'e mut dyn FnMut(&[&[u8]]) -> Result<()>;

/// Receives the value of a key.
pub(in crate::command) trait Receiver {
    /// Starts the value.
    fn begin(&mut self, shape: Shape);
    /// Receives the next piece.
    fn piece(&mut self, piece: Piece<'_>) -> Result<()>;
    /// Receives the next field. [`Module`] values are exported as fields instead of pieces.
    fn field(&mut self, field: Field<'_>) -> Result<()> {
        unreachable!("{field:?} is not expected here")
    }
}

/// Exports the value of a key, which must exist and have this type.
pub(in crate::command) fn export(ctx: &mut Ctx<'_>, key: &[u8], kind: format::Kind, to: &mut dyn Receiver) -> Outcome {
    (super::of(kind).export)(ctx, key, to)
}

/// Collects the pieces of one value, and writes them.
pub(in crate::command) trait Importer: Send + Sync {
    /// Adds a piece. Returns whether the caller should now [`put`](Self::put) the collected pieces.
    fn gather(&mut self, piece: Piece<'_>) -> bool {
        unreachable!("a module has no {piece:?}")
    }

    /// As [`gather`](Self::gather), for the value of a [`Module`]. It fails if the field does not belong there.
    fn gather_field(&mut self, field: Field<'_>) -> Result<bool, Failure> {
        unreachable!("only a module has a {field:?}")
    }

    /// Returns the size of the collected pieces.
    fn gathered(&self) -> usize;

    /// Adds the buffered pieces to the value at `key`. Fails if the result would be invalid.
    fn put(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome;

    /// Ends the value. Returns whether the key exists: it does not if a collection is empty, or all its fields have
    /// expired.
    fn end(&mut self, ctx: &mut Ctx<'_>, key: &[u8], expiry: Option<u64>) -> Result<bool, Failure> {
        if self.gathered() > 0 {
            self.put(ctx, key)?;
        }
        let exists = ctx.header(key)?.is_some();
        if exists && expiry.is_some() {
            ctx.set_expiry(key, expiry)?;
        }
        Ok(exists)
    }
}

/// Imports a value for a key known not to exist, skipping the lookup. Its methods mirror [`Importer`].
pub(in crate::command) struct ValueBuilder {
    importer: Box<dyn Importer>,
    expiry: Option<u64>,
    /// Whether a part of the value is in the database.
    has_begun: bool,
}

impl ValueBuilder {
    pub(in crate::command) fn new(kind: Kind, expiry: Option<u64>) -> ValueBuilder {
        let of_kind = super::ALL
            .iter()
            .find(|known| matches!(known.file_form, FileFormat::Pieces(of) if of == kind))
            .expect("every kind has a type");
        ValueBuilder { importer: (of_kind.importer)(), expiry, has_begun: false }
    }

    /// Returns `None` if no type reads this format.
    pub(in crate::command) fn of_module(id: ModuleId, expiry: Option<u64>) -> Option<ValueBuilder> {
        let importer = super::ALL.iter().find_map(|known| {
            let module = known.module()?;
            let other = module.other_versions.iter().find(|(other, _)| *other == id).map(|(_, importer)| *importer);
            if module.id == id { Some(known.importer) } else { other }
        })?;
        Some(ValueBuilder { importer: importer(), expiry, has_begun: false })
    }

    pub(in crate::command) fn gather_field(&mut self, field: Field<'_>) -> Result<bool, Failure> {
        self.importer.gather_field(field)
    }

    pub(in crate::command) fn gather(&mut self, piece: Piece<'_>) -> bool {
        self.importer.gather(piece)
    }

    pub(in crate::command) fn gathered(&self) -> usize {
        self.importer.gathered()
    }

    pub(in crate::command) fn put(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        self.begin(ctx, key)?;
        self.importer.put(ctx, key)
    }

    pub(in crate::command) fn end(mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Result<bool, Failure> {
        self.begin(ctx, key)?;
        self.importer.end(ctx, key, self.expiry)
    }

    fn begin(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        if std::mem::replace(&mut self.has_begun, true) { Ok(()) } else { ctx.expect_absent(key) }
    }
}

type Import = fn(&mut Ctx<'_>, key: &[u8], &Parts) -> Outcome;

/// Collected pieces of a list, a set, a sorted set or a hash.
pub(super) struct Parts {
    import: Import,
    bytes: Vec<u8>,
    parts: Vec<Part>,
}

/// A buffered piece: its end offsets in `Parts::bytes`, plus its score or expiry.
#[derive(Clone, Copy, Debug)]
struct Part {
    name_end: usize,
    value_end: usize,
    score: f64,
    expiry: Option<u64>,
}

impl Parts {
    pub(super) fn importer(import: Import) -> Box<dyn Importer> {
        Box::new(Parts { import, bytes: Vec::new(), parts: Vec::new() })
    }

    fn push(&mut self, name: &[u8], value: &[u8], score: f64, expiry: Option<u64>) {
        self.bytes.extend_from_slice(name);
        let name_end = self.bytes.len();
        self.bytes.extend_from_slice(value);
        self.parts.push(Part { name_end, value_end: self.bytes.len(), score, expiry });
    }

    /// Lists names with values. Elements and members are names with an empty value.
    fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8], &Part)> {
        let mut start = 0;
        self.parts.iter().map(move |part| {
            let name = &self.bytes[std::mem::replace(&mut start, part.value_end)..part.name_end];
            (name, &self.bytes[part.name_end..part.value_end], part)
        })
    }

    pub(super) fn len(&self) -> usize {
        self.parts.len()
    }

    /// Lists elements or members.
    pub(super) fn items(&self) -> impl Iterator<Item = &[u8]> {
        self.iter().map(|(name, ..)| name)
    }

    /// Lists members with their scores.
    pub(super) fn scored(&self) -> impl Iterator<Item = (f64, &[u8])> {
        self.iter().map(|(name, _, part)| (part.score, name))
    }

    /// Lists fields: name, value and expiry.
    pub(super) fn fields(&self) -> impl Iterator<Item = (&[u8], &[u8], Option<u64>)> {
        self.iter().map(|(name, value, part)| (name, value, part.expiry))
    }
}

impl Importer for Parts {
    fn gather(&mut self, piece: Piece<'_>) -> bool {
        match piece {
            Piece::Item(item) => self.push(item, &[], 0.0, None),
            Piece::Scored(score, member) => self.push(member, &[], score, None),
            Piece::Field { name, value, expiry } => self.push(name, value, 0.0, expiry),
            other => unreachable!("{other:?} is not part of a collection"),
        }
        self.parts.len() >= PARTS_MAX || self.bytes.len() >= GATHERED_BYTES_MAX
    }

    fn gathered(&self) -> usize {
        self.bytes.len() + size_of::<Part>() * self.parts.len()
    }

    fn put(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        (self.import)(ctx, key, self)?;
        self.bytes.clear();
        self.parts.clear();
        Ok(())
    }
}

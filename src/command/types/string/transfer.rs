//! Exports and imports strings.

use super::pieces::Text;
use crate::command::model::format::Encoding;
use crate::command::types::transfer::{Importer, Receiver};
use crate::command::{Ctx, Failure, Outcome};
use crate::persistence::value::{Kind, Piece, Shape};

/// Exports the string at a key.
pub(super) fn export(ctx: &mut Ctx<'_>, key: &[u8], receiver: &mut dyn Receiver) -> Outcome {
    let Some(object) = ctx.get(key)? else { return Ok(()) };
    let text = Text::of(&object)?;
    receiver.begin(Shape { kind: Kind::String, len: text.len(), first_expiry: None });
    match text {
        Text::Whole(bytes) => Ok(receiver.piece(Piece::Text(bytes))?),
        Text::Pieces(pieces) => {
            // Pass a long string as one piece, so that it is compressed as a whole.
            let contents = pieces.to_vec(ctx)?;
            receiver.piece(Piece::Text(&contents)).map_err(Failure::from)
        }
    }
}

/// Buffers an imported string and writes it in one step.
#[derive(Default)]
pub(super) struct TextImporter(Vec<u8>);

impl Importer for TextImporter {
    fn gather(&mut self, piece: Piece<'_>) -> bool {
        let Piece::Text(text) = piece else { unreachable!("{piece:?} is not part of a string") };
        self.0.extend_from_slice(text);
        false
    }

    fn gathered(&self) -> usize {
        self.0.len()
    }

    fn put(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        self.end(ctx, key, None).map(drop)
    }

    fn end(&mut self, ctx: &mut Ctx<'_>, key: &[u8], expiry: Option<u64>) -> Result<bool, Failure> {
        ctx.put_string(key, Encoding::ByValue, expiry, &[&self.0]).map(|()| true)
    }
}

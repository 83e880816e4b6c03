//! Exports strings; see [`dump`](crate::command::transfer::dump).

use super::pieces::Text;
use crate::command::transfer::dump::Receiver;
use crate::command::{Ctx, Failure, Outcome};
use crate::persistence::value::{Kind, Piece, Shape};

/// Exports the string of a key.
pub(in crate::command) fn tell(ctx: &mut Ctx<'_>, key: &[u8], to: &mut dyn Receiver) -> Outcome {
    let Some(object) = ctx.get(key)? else { return Ok(()) };
    let text = Text::of(&object)?;
    to.begin(Shape { kind: Kind::String, len: text.len(), first_expiry: None });
    match text {
        Text::Whole(bytes) => Ok(to.piece(Piece::Text(bytes))?),
        Text::Pieces(pieces) => {
            // Pass a long string as one piece, so that it is compressed as a whole.
            let whole = pieces.to_vec(ctx)?;
            to.piece(Piece::Text(&whole)).map_err(Failure::from)
        }
    }
}

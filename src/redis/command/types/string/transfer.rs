//! Exports and imports strings, in pieces if they are long.

use super::body::Body;
use super::chunks::Text;
use super::format::WIDE_BYTES;
use crate::command::db::Use;
use crate::command::model::format::Encoding;
use crate::command::types::transfer::{Importer, Receiver};
use crate::command::{Ctx, Failure, Outcome};
use crate::persistence::value::{Kind, Piece, Shape};
use aidb_env::hooks;
use std::ops::ControlFlow;

/// The most bytes of a string that are held in memory. A longer one is transferred in pieces of this size.
const PIECE_BYTES: usize = if cfg!(test) { 32 << 10 } else { 1 << 20 };

/// Exports the string at a key.
pub(super) fn export(ctx: &mut Ctx<'_>, key: &[u8], receiver: &mut dyn Receiver) -> Outcome {
    let Some(object) = ctx.get(key)? else { return Ok(()) };
    let text = Text::of(&object)?;
    receiver.begin(Shape { kind: Kind::String, len: text.len(), first_expiry: None });
    match text {
        Text::Whole(bytes) => Ok(receiver.piece(Piece::Text(bytes))?),
        Text::Chunks(chunks) => {
            // `DUMP` holds the string twice. Snapshots are not charged.
            ctx.reserve(Use::Scratch, 2 * chunks.len() as usize)?;
            let mut piece = Vec::with_capacity(PIECE_BYTES.min(chunks.len() as usize));
            for from in (0..chunks.len().max(1)).step_by(PIECE_BYTES) {
                piece.clear();
                chunks.visit(ctx, from, chunks.len().min(from + PIECE_BYTES as u64), &mut |part| {
                    piece.extend_from_slice(part);
                    ControlFlow::Continue(())
                })?;
                receiver.piece(Piece::Text(&piece))?;
            }
            Ok(())
        }
    }
}

/// Buffers an imported string, and writes it a piece at a time.
#[derive(Default)]
pub(super) struct TextImporter {
    bytes: Vec<u8>,
    has_written: bool,
}

impl TextImporter {
    /// Moves the first `len` buffered bytes to the end of the string.
    fn write(&mut self, ctx: &mut Ctx<'_>, key: &[u8], len: usize) -> Outcome {
        let part = self.bytes.drain(..len);
        if !std::mem::replace(&mut self.has_written, true) {
            return ctx.put_string(key, Encoding::ByValue, None, &[part.as_slice()]);
        }
        let mut body = Body::open_or_new(ctx, key)?;
        body.write(ctx, body.len(), part.as_slice())?;
        body.save(ctx)
    }
}

impl Importer for TextImporter {
    fn gather(&mut self, piece: Piece<'_>) -> bool {
        let Piece::Text(text) = piece else { unreachable!("{piece:?} is not part of a string") };
        self.bytes.extend_from_slice(text);
        self.bytes.len() > PIECE_BYTES
    }

    fn gathered(&self) -> usize {
        self.bytes.len()
    }

    fn put(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        // Whole pieces end at chunk boundaries, so no chunk is written twice.
        let piece_bytes = WIDE_BYTES.max(hooks::limit("cmd.import_bytes", PIECE_BYTES as u64) as usize);
        match self.bytes.len() / piece_bytes {
            0 => Ok(()),
            count => self.write(ctx, key, count * piece_bytes),
        }
    }

    fn end(&mut self, ctx: &mut Ctx<'_>, key: &[u8], expiry: Option<u64>) -> Result<bool, Failure> {
        if self.has_written {
            self.write(ctx, key, self.bytes.len())?;
            ctx.set_expiry(key, expiry)?;
        } else {
            ctx.put_string(key, Encoding::ByValue, expiry, &[&self.bytes])?;
        }
        Ok(true)
    }
}

//! [`Pieces`]: a long string stored in chunks (*pieces*), so that commands access only the parts they need.
//!
//! [`put`] writes every string that is too long for its record. [`Ctx::put`] calls it for all commands.

use super::format::{
    PIECE_BYTES, WHOLE_BYTES_MAX, WIDE, WIDE_STRING_BYTES_MAX, is_piece, parse_number, parse_width, put_number,
};
use crate::command::db::features::Feature;
use crate::command::db::{Ctx, Object, RecordPayload, StepBudget, Upkeep, damaged};
use crate::command::model::format::{Encoding, Header, Kind};
use crate::command::model::long_double::LongDouble;
use crate::command::{Failure, Outcome};
use crate::lsm::Value;
use crate::resp::Encoder;
use std::ops::ControlFlow;

/// Receives the next bytes of a string, and returns whether to continue.
pub(in crate::command) type OnPart<'a> = &'a mut dyn FnMut(&[u8]) -> ControlFlow<()>;

/// Up to this many chunks are deleted individually. Larger deletions use a range delete.
const SINGLE_DELETES_MAX: u64 = 64;
/// Strings up to this length never leave their record.
const DETACH_BYTES_MIN: usize = 1024;

/// A string value, either inline or chunked.
#[derive(Clone, Copy, Debug)]
pub(in crate::command) enum Text<'o> {
    /// Stored inline in the record.
    Whole(&'o [u8]),
    /// Stored in chunks.
    Pieces(Pieces),
}

impl<'o> Text<'o> {
    /// Returns the string stored in a record.
    ///
    /// # Errors
    /// The key has another type.
    #[inline]
    pub(in crate::command) fn of(object: &'o Object<'_>) -> Result<Text<'o>, Failure> {
        Text::of_kind(object, Kind::String)
    }

    /// Like [`of`](Self::of), but for any type that is stored as a string.
    #[inline]
    pub(in crate::command) fn of_kind(object: &'o Object<'_>, kind: Kind) -> Result<Text<'o>, Failure> {
        match object.header().split {
            _ if object.header().kind != kind => Err(Failure::WRONG_TYPE),
            None => Ok(Text::Whole(object.payload())),
            Some((id, len)) => {
                let width = parse_width(object.payload()).ok_or_else(|| damaged("malformed string record"))?;
                Ok(Text::Pieces(Pieces { id, len, width }))
            }
        }
    }

    /// Returns the number of bytes.
    pub(super) fn len(self) -> u64 {
        match self {
            Text::Whole(bytes) => bytes.len() as u64,
            Text::Pieces(pieces) => pieces.len,
        }
    }

    /// Returns the bytes to parse as a number. A chunked string is never a number, so it yields an empty slice.
    #[inline]
    pub(super) fn digits(self) -> &'o [u8] {
        match self {
            Text::Whole(bytes) => bytes,
            Text::Pieces(_) => b"",
        }
    }
}

/// A long string stored in sparse chunks.
#[derive(Clone, Copy, Debug)]
pub(in crate::command) struct Pieces {
    id: u64,
    len: u64,
    /// How many chunk numbers each piece spans.
    width: u8,
}

impl Pieces {
    /// Creates an empty chunked string at `key`.
    pub(super) fn new(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<Pieces, Failure> {
        Ok(Pieces { id: ctx.new_id(key)?, len: 0, width: 1 })
    }

    /// Returns the number of bytes.
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Saves the string in the record of `key`.
    pub(super) fn store(&self, ctx: &mut Ctx<'_>, key: &[u8], header: Header) -> Outcome {
        ctx.put_record(
            key,
            Header { split: Some((self.id, self.len)), ..header },
            if self.width == WIDE { &[&[WIDE]] } else { &[] },
        )
    }

    fn piece_bytes(&self) -> usize {
        PIECE_BYTES * usize::from(self.width)
    }

    /// Maps a byte offset to a chunk number and an offset within that chunk.
    fn split(&self, at: u64) -> (u32, usize) {
        let offset = at % self.piece_bytes() as u64;
        (
            u32::try_from((at - offset) / PIECE_BYTES as u64).expect("bounded by the maximum string length"),
            offset as usize,
        )
    }

    /// Returns the exclusive upper bound on the string's chunk numbers.
    fn end(&self) -> u32 {
        self.split(self.len.next_multiple_of(self.piece_bytes() as u64)).0
    }

    fn key(&self, ctx: &Ctx<'_>, number: u32) -> Vec<u8> {
        let mut raw = ctx.element_key(self.id);
        put_number(&mut raw, number);
        raw
    }

    /// Replies with the bytes in `from..to`, which must exist.
    pub(super) fn reply(&self, ctx: &Ctx<'_>, from: u64, to: u64, out: &mut Encoder) -> Outcome {
        let len = (to - from) as usize;
        if len / 2 <= ctx.step_budget().bytes() {
            ctx.reserve_reply(len)?;
            return out.bulk_in_parts(len, |out| self.read(ctx, from, to, &mut |bytes| out.raw(bytes)));
        }

        let pieces = *self;
        let mut at = from;
        let mut write_chunk = move |ctx: &Ctx<'_>, budget: StepBudget, out: &mut Encoder| {
            let end = to.min(at + budget.bytes() as u64);
            pieces.read(ctx, at, end, &mut |bytes| out.raw(bytes))?;
            at = end;
            if at == to {
                out.raw(b"\r\n");
            }
            Ok::<_, Failure>(at == to)
        };
        out.raw(format!("${len}\r\n").as_bytes());
        write_chunk(ctx, ctx.step_budget(), out)?;
        ctx.reply_rest(Some(self.id), 0, out, move |ctx, budget, out| write_chunk(ctx, budget, out))
    }

    /// Takes a [step](Ctx::step). The running command must have created the string for `key`.
    pub(super) fn step(&self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        ctx.step(key, self.id)
    }

    /// Reads the whole string.
    pub(in crate::command) fn to_vec(self, ctx: &Ctx<'_>) -> Result<Vec<u8>, Failure> {
        ctx.collected().hold(self.len as usize)?;
        let mut bytes = Vec::with_capacity(self.len as usize);
        self.read(ctx, 0, self.len, &mut |piece| bytes.extend_from_slice(piece))?;
        Ok(bytes)
    }

    /// Visits the bytes in `from..to`, chunk by chunk.
    fn read(&self, ctx: &Ctx<'_>, from: u64, to: u64, each: &mut dyn FnMut(&[u8])) -> Outcome {
        self.visit(ctx, from, to, &mut |part| {
            each(part);
            ControlFlow::Continue(())
        })
    }

    /// Visits the bytes in `from..to`, which must exist, chunk by chunk until `each` breaks.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn visit(&self, ctx: &Ctx<'_>, from: u64, to: u64, each: OnPart<'_>) -> Outcome {
        if from >= to {
            return Ok(());
        }
        let first = self.split(from).0;
        let last = self.split(to - 1).0;
        let mut at = from;
        let mut visit_piece = |number: u32, piece: &[u8]| {
            let start = u64::from(number) * PIECE_BYTES as u64;
            visit_zeros(at, start, each)?;
            at = at.max(start);
            let end = to.min(start + piece.len() as u64);
            if at < end {
                each(&piece[(at - start) as usize..(end - start) as usize])?;
                at = end;
            }
            ControlFlow::Continue(())
        };

        if first == last {
            if visit_piece(first, &ctx.element(&self.key(ctx, first))?.unwrap_or_default()).is_break() {
                return Ok(());
            }
        } else {
            let mut walk = ctx.elements(&self.key(ctx, first), &self.key(ctx, last + 1), false)?;
            while let Some((raw, piece)) = walk.next()? {
                let number = parse_number(raw).ok_or_else(|| damaged("malformed string chunk"))?;
                if visit_piece(number, piece).is_break() {
                    return Ok(());
                }
            }
        }
        let _ = visit_zeros(at, to, each);
        Ok(())
    }

    /// Writes bytes at a position, which may lie beyond the end.
    pub(super) fn write(&mut self, ctx: &mut Ctx<'_>, at: u64, bytes: &[u8]) -> Outcome {
        self.split_wide_chunks(ctx)?;
        self.write_pieces(ctx, at, bytes)
    }

    /// Splits wide chunks into regular ones.
    fn split_wide_chunks(&mut self, ctx: &mut Ctx<'_>) -> Outcome {
        if self.width == 1 {
            return Ok(());
        }
        let whole = self.to_vec(ctx)?;
        self.width = 1;
        self.write_pieces(ctx, 0, &whole)
    }

    fn write_pieces(&mut self, ctx: &mut Ctx<'_>, mut at: u64, mut bytes: &[u8]) -> Outcome {
        while !bytes.is_empty() {
            let (number, offset) = self.split(at);
            let (part, rest) = bytes.split_at(bytes.len().min(self.piece_bytes() - offset));
            let raw = self.key(ctx, number);
            let is_new = at - offset as u64 >= self.len;
            let is_covered = part.len() == self.piece_bytes() || at + part.len() as u64 >= self.len;
            if offset == 0 && is_covered {
                ctx.set_element(&raw, Some(part));
            } else {
                let mut piece =
                    if is_new { Vec::new() } else { ctx.element(&raw)?.map_or_else(Vec::new, Value::into_vec) };
                let end = offset + part.len();
                piece.resize(piece.len().max(end), 0);
                piece[offset..end].copy_from_slice(part);
                ctx.put_element(&raw, piece);
            }

            at += part.len() as u64;
            self.len = self.len.max(at);
            bytes = rest;
        }
        Ok(())
    }

    /// Extends the string to at least `len` bytes, filled with zeros.
    pub(super) fn reach(&mut self, ctx: &mut Ctx<'_>, len: u64) -> Outcome {
        if len > self.len {
            self.split_wide_chunks(ctx)?;
            self.len = len;
        }
        Ok(())
    }

    /// Deletes the chunks numbered `from..to`.
    fn delete(&self, ctx: &mut Ctx<'_>, from: u32, to: u32) {
        if u64::from(to.saturating_sub(from)) > ctx.internal_limit("cmd.pieces_deleted", SINGLE_DELETES_MAX) {
            let (low, high) = (self.key(ctx, from), self.key(ctx, to));
            ctx.delete_elements(&low, &high);
        } else {
            for number in (from..to).step_by(self.width.into()) {
                let raw = self.key(ctx, number);
                ctx.delete_element(&raw);
            }
        }
    }
}

/// Visits zeros for the bytes in `at..to`.
fn visit_zeros(at: u64, to: u64, each: OnPart<'_>) -> ControlFlow<()> {
    let mut remaining = to.saturating_sub(at) as usize;
    while remaining > 0 {
        let chunk_len = remaining.min(PIECE_BYTES);
        each(&[0; PIECE_BYTES][..chunk_len])?;
        remaining -= chunk_len;
    }
    ControlFlow::Continue(())
}

/// Sets a key to the concatenation of `parts`, stored in chunks that replace the old value's.
fn put_pieces(ctx: &mut Ctx<'_>, key: &[u8], header: Header, parts: &[&[u8]], len: usize) -> Outcome {
    let is_wide = len <= WIDE_STRING_BYTES_MAX && Feature::WIDE_PIECES.is_usable(ctx);
    if is_wide {
        Feature::WIDE_PIECES.mark(ctx)?;
    }

    let width = if is_wide { WIDE } else { 1 };
    let old = ctx.get(key)?.filter(|old| old.header().kind == header.kind && parse_width(old.payload()) == Some(width));
    let (id, old_len) = old.and_then(|old| old.header().split).map_or_else(|| ctx.new_id(key).map(|id| (id, 0)), Ok)?;
    let mut pieces = Pieces { id, len: 0, width };
    for part in parts {
        pieces.write_pieces(ctx, pieces.len, part)?;
    }
    pieces.delete(ctx, pieces.end(), Pieces { len: old_len, ..pieces }.end());
    pieces.store(ctx, key, header)
}

/// Sets a key to the concatenation of `parts`, stored inline if it is short enough.
#[inline]
fn put(ctx: &mut Ctx<'_>, key: &[u8], header: Header, parts: &[&[u8]]) -> Outcome {
    let len = parts.iter().map(|part| part.len()).sum();
    if len > WHOLE_BYTES_MAX { put_pieces(ctx, key, header, parts, len) } else { ctx.put_record(key, header, parts) }
}

/// Moves a string into one wide chunk when its expiry or name changes. Strings that are modified in place stay inline,
/// because every access would need an extra read. So do numbers, which commands expect in the record.
fn put_apart(ctx: &mut Ctx<'_>, key: &[u8], header: Header, bytes: Vec<u8>) -> Outcome {
    let is_opaque = header.kind == Kind::String
        && header.encoding != Encoding::Raw
        && bytes.len() > DETACH_BYTES_MIN
        && LongDouble::parse(&bytes).is_none();
    if !is_opaque || !Feature::EDITED_COLLECTIONS.is_usable(ctx) {
        return put(ctx, key, header, &[&bytes]);
    }

    Feature::EDITED_COLLECTIONS.mark(ctx)?;
    put_pieces(ctx, key, header, &[&bytes], bytes.len())
}

/// Returns the bytes of a string that [`put_apart`] has moved.
fn gather(ctx: &Ctx<'_>, id: u64, len: u64, payload: &[u8]) -> Result<Option<RecordPayload>, Failure> {
    if len > WHOLE_BYTES_MAX as u64 || parse_width(payload) != Some(WIDE) {
        return Ok(None);
    }
    Ok(Some(Pieces { id, len, width: WIDE }.to_vec(ctx)?.into()))
}

/// Deletes all chunks of a `len`-byte string.
fn delete_pieces(ctx: &mut Ctx<'_>, id: u64, len: u64) {
    // Width 1 covers every chunk number, so this also deletes wide chunks.
    let pieces = Pieces { id, len, width: 1 };
    pieces.delete(ctx, 0, pieces.end());
}

/// Storage maintenance hooks for types that are stored as strings.
pub(in crate::command) const UPKEEP: Upkeep = Upkeep {
    put,
    put_apart,
    gather,
    delete_elements: |ctx, id, len| {
        delete_pieces(ctx, id, len);
        Ok(())
    },
    // Short strings expire in bulk, and every range tombstone slows later reads a little.
    delete_expired: |ctx, id, len| {
        if len <= WHOLE_BYTES_MAX as u64 { delete_pieces(ctx, id, len) } else { ctx.delete_collection(id) }
    },
    check: |value, report| {
        let len = value.header.split.map_or(0, |(_, len)| len);
        value.visit_elements(|raw, piece| {
            if !parse_width(value.payload).is_some_and(|width| is_piece(raw, piece, len, width)) {
                report(format!("invalid chunk for a string of {len} bytes: {raw:?}"));
            }
        })
    },
    ..Upkeep::PLAIN
};

impl Ctx<'_> {
    /// Sets a key to a string, given in parts.
    ///
    /// # Errors
    /// Fails if the key is too long, or on a storage error.
    #[inline]
    pub fn put_string(&mut self, key: &[u8], encoding: Encoding, expiry: Option<u64>, parts: &[&[u8]]) -> Outcome {
        put(self, key, Header::string(encoding, expiry), parts)
    }
}

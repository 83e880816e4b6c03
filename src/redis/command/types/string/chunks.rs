//! [`Chunks`]: a long string stored in chunks, so that commands access only the parts they need.
//!
//! | write | goes to |
//! |---|---|
//! | up to 512 bytes, on disk | a [patch](super::patches) in the record |
//! | anything else, and folded patches | regular chunks, or the only chunk of a string of up to 16 KiB |
//!
//! **Invariant:** a write to the chunks removes the patches in its range. **Tripped by** `cmd_string_patch_stale`.

use super::format::{CHUNK_BYTES, ChunkLayout, WHOLE_BYTES_MAX, WIDE_BYTES, parse_number, put_number};
use super::patches::{PATCH_BYTES_MAX, StringPatches, budget_bytes};
use crate::command::db::features::Feature;
use crate::command::db::{Ctx, Object, StepBudget, Use, damaged};
use crate::command::model::format::{Header, Kind};
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;
use aidb_engine::lsm::Value;
use aidb_env::{hooks, planted};
use std::ops::ControlFlow;

/// Receives the next bytes of a string, and returns whether to continue.
pub(in crate::command) type OnPart<'a> = &'a mut dyn FnMut(&[u8]) -> ControlFlow<()>;

/// Up to this many chunks are deleted individually. Larger deletions use a range delete.
const SINGLE_DELETES_MAX: u64 = 64;
/// Maximum size of a string's patches, which lets the record cache hold its record.
const PATCHES_BYTES_MAX: u64 = 2048;

/// A string value, either inline or chunked.
#[derive(Debug)]
pub(in crate::command) enum Text<'o> {
    /// Stored inline in the record.
    Whole(&'o [u8]),
    /// Stored in chunks.
    Chunks(Chunks),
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
    #[inline(always)]
    pub(in crate::command) fn of_kind(object: &'o Object<'_>, kind: Kind) -> Result<Text<'o>, Failure> {
        match object.header().split {
            _ if object.header().kind != kind => Err(Failure::WRONG_TYPE),
            None => Ok(Text::Whole(object.payload())),
            Some((id, len)) => Ok(Text::Chunks(Chunks::open(id, len, object.payload()).ok_or_else(malformed)?)),
        }
    }

    /// Returns the number of bytes.
    pub(super) fn len(&self) -> u64 {
        match self {
            Text::Whole(bytes) => bytes.len() as u64,
            Text::Chunks(chunks) => chunks.len,
        }
    }

    /// Returns the bytes to parse as an integer. A chunked string is never an integer, so it yields an empty slice.
    #[inline]
    pub(super) fn digits(self) -> &'o [u8] {
        match self {
            Text::Whole(bytes) => bytes,
            Text::Chunks(_) => b"",
        }
    }
}

/// A long string stored in sparse chunks.
#[derive(Clone, Debug)]
pub(in crate::command) struct Chunks {
    id: u64,
    len: u64,
    layout: ChunkLayout,
    patches: StringPatches,
    /// The only chunk of a short string, once it has been [loaded](Self::load).
    loaded: Option<Value>,
}

fn malformed() -> Failure {
    damaged("malformed string record").into()
}

/// Maps a byte offset to a chunk number and an offset within that chunk.
fn locate(at: u64, chunk_bytes: usize) -> (u32, usize) {
    let offset = at % chunk_bytes as u64;
    (u32::try_from((at - offset) / CHUNK_BYTES as u64).expect("bounded by the maximum string length"), offset as usize)
}

impl Chunks {
    /// Creates an empty chunked string at `key`.
    pub(super) fn new(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<Chunks, Failure> {
        Ok(Chunks::with(ctx.new_id(key)?, 0, ChunkLayout::Regular))
    }

    /// Returns a handle to chunks that have no patches.
    pub(super) fn with(id: u64, len: u64, layout: ChunkLayout) -> Chunks {
        Chunks { id, len, layout, patches: StringPatches::default(), loaded: None }
    }

    /// Decodes a record. Returns `None` if its payload has no known layout.
    pub(super) fn open(id: u64, len: u64, payload: &[u8]) -> Option<Chunks> {
        let (layout, patches) = ChunkLayout::parse(payload)?;
        Some(Chunks { patches: StringPatches::new(patches), ..Chunks::with(id, len, layout) })
    }

    /// Returns whether the string would fit in its record, and has been moved to a single chunk.
    pub(super) fn is_detached(&self) -> bool {
        self.layout == ChunkLayout::Wide && self.len <= WHOLE_BYTES_MAX as u64
    }

    /// Reads a detached string's chunk, so that any number of accesses take one lookup.
    pub(super) fn load(&mut self, ctx: &Ctx<'_>) -> Outcome {
        if self.is_detached() {
            self.loaded = self.chunk(ctx, 0)?;
        }
        Ok(())
    }

    /// Returns the number of bytes.
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Saves the string in the record of `key`.
    pub(super) fn store(&self, ctx: &mut Ctx<'_>, key: &[u8], header: Header) -> Outcome {
        let patches = self.patches.encoded();
        let header = Header { split: Some((self.id, self.len)), ..header };
        ctx.put_record(key, header, &[self.layout.tag(patches).as_slice(), patches])
    }

    /// Returns the exclusive upper bound on the chunk numbers for the first `len` bytes.
    fn end(&self, len: u64) -> u32 {
        locate(len.next_multiple_of(self.layout.stride() as u64), CHUNK_BYTES).0
    }

    fn chunk(&self, ctx: &Ctx<'_>, number: u32) -> Result<Option<Value>, Failure> {
        match &self.loaded {
            Some(chunk) if number == 0 => Ok(Some(chunk.clone())),
            _ => ctx.element(&self.key(ctx, number)),
        }
    }

    fn key(&self, ctx: &Ctx<'_>, number: u32) -> Vec<u8> {
        let mut raw = ctx.element_key(self.id);
        put_number(&mut raw, number);
        raw
    }

    /// Replies with the bytes in `from..to`, which must exist.
    pub(super) fn reply(&self, ctx: &Ctx<'_>, from: u64, to: u64, out: &mut Encoder) -> Outcome {
        let len = (to - from) as usize;
        if len / 2 <= ctx.steps().budget().bytes() {
            ctx.reserve(Use::Reply, len)?;
            return out.bulk_in_parts(len, |out| self.read(ctx, from, to, &mut |bytes| out.raw(bytes)));
        }

        let chunks = self.clone();
        let mut at = from;
        let mut write_chunk = move |ctx: &Ctx<'_>, budget: StepBudget, out: &mut Encoder| {
            let end = to.min(at + budget.bytes() as u64);
            out.reserve((end - at) as usize);
            chunks.read(ctx, at, end, &mut |bytes| out.raw(bytes))?;
            at = end;
            if at == to {
                out.raw(b"\r\n");
            }
            Ok::<_, Failure>(at == to)
        };
        out.raw(format!("${len}\r\n").as_bytes());
        write_chunk(ctx, ctx.steps().budget(), out)?;
        ctx.reply_rest(Some(self.id), 0, out, move |ctx, budget, out| write_chunk(ctx, budget, out))
    }

    /// Takes a step. The running command must have created the string for `key`.
    pub(super) fn step(&self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        ctx.builder().step(key, self.id)
    }

    /// Reads the whole string.
    pub(in crate::command) fn to_vec(&self, ctx: &Ctx<'_>) -> Result<Vec<u8>, Failure> {
        // Like an inline value, a detached one is too short to count.
        if !self.is_detached() {
            ctx.reserve(Use::Scratch, self.len as usize)?.keep();
        }
        self.copy(ctx, 0, self.len)
    }

    /// Returns the bytes in `from..to`, which must exist.
    pub(super) fn copy(&self, ctx: &Ctx<'_>, from: u64, to: u64) -> Result<Vec<u8>, Failure> {
        let mut bytes = Vec::with_capacity((to - from) as usize);
        if from < to {
            self.visit_chunks(ctx, from, to, &mut |part| {
                bytes.extend_from_slice(part);
                ControlFlow::Continue(())
            })?;
        }
        self.patches.apply(from, &mut bytes);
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
        if self.patches.is_empty() {
            return self.visit_chunks(ctx, from, to, each);
        }
        // A hot counter stays in its patch, which saves reading its chunk.
        if self.is_detached()
            && self.loaded.is_none()
            && let Some(bytes) = self.patches.get(from, to)
        {
            let _ = each(bytes);
            return Ok(());
        }
        self.visit_chunks(ctx, from, to, &mut self.patches.applying(from, each))
    }

    /// Like [`visit`](Self::visit), but ignores the patches. The range must not be empty.
    fn visit_chunks(&self, ctx: &Ctx<'_>, from: u64, to: u64, each: OnPart<'_>) -> Outcome {
        let first = locate(from, self.layout.stride()).0;
        let last = locate(to - 1, self.layout.stride()).0;
        let mut at = from;
        let mut visit_chunk = |number: u32, chunk: &[u8]| {
            let start = u64::from(number) * CHUNK_BYTES as u64;
            visit_zeros(at, start, each)?;
            at = at.max(start);
            let end = to.min(start + chunk.len() as u64);
            if at < end {
                each(&chunk[(at - start) as usize..(end - start) as usize])?;
                at = end;
            }
            ControlFlow::Continue(())
        };

        if first == last {
            if visit_chunk(first, &self.chunk(ctx, first)?.unwrap_or_default()).is_break() {
                return Ok(());
            }
        } else {
            let mut walk = ctx.elements(&self.key(ctx, first), &self.key(ctx, last + 1), false)?;
            while let Some((raw, chunk)) = walk.next()? {
                let number = parse_number(raw).ok_or_else(|| damaged("malformed string chunk"))?;
                if visit_chunk(number, chunk).is_break() {
                    return Ok(());
                }
            }
        }
        let _ = visit_zeros(at, to, each);
        Ok(())
    }

    /// Writes bytes at a position, which may lie beyond the end.
    pub(super) fn write(&mut self, ctx: &mut Ctx<'_>, at: u64, bytes: &[u8]) -> Outcome {
        if bytes.is_empty() {
            return Ok(());
        }
        if bytes.len() > PATCH_BYTES_MAX || ctx.is_in_place() {
            return self.write_through(ctx, at, bytes);
        }

        let end = at + bytes.len() as u64;
        let is_append = at == self.len;
        self.prepare_edit(ctx, end)?;
        self.len = self.len.max(end);
        let spread = if is_append && !self.is_detached() { CHUNK_BYTES as u64 } else { self.len };
        if !self.is_detached() {
            self.require_feature(ctx)?;
        }
        self.patches.replace(at..end, bytes);

        let budget = budget_bytes(spread, bytes.len()).min(hooks::limit("cmd.string_patch_bytes", PATCHES_BYTES_MAX));
        while self.patches.encoded().len() as u64 > budget {
            self.fold(ctx)?;
        }
        Ok(())
    }

    /// Records the `patched-strings` feature, unless this string already uses it.
    fn require_feature(&self, ctx: &mut Ctx<'_>) -> Outcome {
        if self.patches.is_empty() { Feature::PATCHED_STRINGS.require(ctx) } else { Ok(()) }
    }

    /// Folds patches into the chunk that has the most.
    fn fold(&mut self, ctx: &mut Ctx<'_>) -> Outcome {
        if !self.patches.are_valid(self.len) {
            return Err(malformed());
        }
        let range = self.patches.densest_range(if self.is_detached() { WIDE_BYTES } else { CHUNK_BYTES });
        let patched = self.copy(ctx, range.start, range.end)?;
        self.write_through(ctx, range.start, &patched)?;
        self.load(ctx)
    }

    /// Writes bytes to the chunks.
    fn write_through(&mut self, ctx: &mut Ctx<'_>, at: u64, bytes: &[u8]) -> Outcome {
        let replaced = at..at + bytes.len() as u64;
        self.prepare_edit(ctx, replaced.end)?;
        planted!("cmd_string_patch_stale" => let replaced = if bytes.len() >= WIDE_BYTES { 0..0 } else { replaced });
        self.patches.replace(replaced, &[]);
        self.write_chunks(ctx, at, bytes)
    }

    /// Splits any wide chunks before an edit that ends at `end`, unless the string can stay detached.
    fn prepare_edit(&mut self, ctx: &mut Ctx<'_>, end: u64) -> Outcome {
        if self.is_detached() && end <= WHOLE_BYTES_MAX as u64 {
            self.require_feature(ctx)
        } else {
            self.split_wide_chunks(ctx)
        }
    }

    /// Splits all wide chunks into regular ones.
    pub(super) fn split_wide_chunks(&mut self, ctx: &mut Ctx<'_>) -> Outcome {
        if self.layout != ChunkLayout::Wide {
            return Ok(());
        }
        let whole = self.to_vec(ctx)?;
        *self = Chunks::with(self.id, 0, ChunkLayout::Regular);
        self.push(ctx, &whole)
    }

    /// Appends to a string that is being written whole, overwriting any chunks of the previous value.
    pub(super) fn push(&mut self, ctx: &mut Ctx<'_>, bytes: &[u8]) -> Outcome {
        self.write_chunks(ctx, self.len, bytes)
    }

    fn write_chunks(&mut self, ctx: &mut Ctx<'_>, mut at: u64, mut bytes: &[u8]) -> Outcome {
        let chunk_bytes = self.layout.stride();
        while !bytes.is_empty() {
            let (number, offset) = locate(at, chunk_bytes);
            let (part, rest) = bytes.split_at(bytes.len().min(chunk_bytes - offset));
            let raw = self.key(ctx, number);
            let is_new = at - offset as u64 >= self.len;
            let is_covered = part.len() == chunk_bytes || at + part.len() as u64 >= self.len;
            if offset == 0 && is_covered {
                ctx.set_element(&raw, Some(part));
            } else {
                let mut chunk =
                    if is_new { Vec::new() } else { self.chunk(ctx, number)?.map_or_else(Vec::new, Value::into_vec) };
                let end = offset + part.len();
                chunk.resize(chunk.len().max(end), 0);
                chunk[offset..end].copy_from_slice(part);
                ctx.put_element(&raw, chunk);
            }

            self.loaded = None;
            at += part.len() as u64;
            self.len = self.len.max(at);
            bytes = rest;
        }
        Ok(())
    }

    /// Extends the string to at least `len` bytes, filled with zeros.
    pub(super) fn reach(&mut self, ctx: &mut Ctx<'_>, len: u64) -> Outcome {
        if len <= self.len {
            return Ok(());
        }
        // Split now, because splitting later would store the zeros.
        self.prepare_edit(ctx, len)?;
        self.len = len;
        Ok(())
    }

    /// Deletes the chunks that a previous value of `old_len` bytes has beyond the end of this one.
    pub(super) fn delete_rest(&self, ctx: &mut Ctx<'_>, old_len: u64) {
        self.delete(ctx, self.end(self.len), self.end(old_len));
    }

    /// Deletes the chunks numbered `from..to`.
    fn delete(&self, ctx: &mut Ctx<'_>, from: u32, to: u32) {
        if u64::from(to.saturating_sub(from)) > hooks::limit("cmd.pieces_deleted", SINGLE_DELETES_MAX) {
            let (low, high) = (self.key(ctx, from), self.key(ctx, to));
            ctx.delete_elements(&low, &high);
        } else {
            for number in (from..to).step_by(self.layout.stride() / CHUNK_BYTES) {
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
        let chunk_len = remaining.min(CHUNK_BYTES);
        each(&[0; CHUNK_BYTES][..chunk_len])?;
        remaining -= chunk_len;
    }
    ControlFlow::Continue(())
}

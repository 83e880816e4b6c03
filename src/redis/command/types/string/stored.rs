//! Writes, moves, deletes and checks whole strings in each [format](super::format).
//!
//! [`put`] chooses between the record and chunks. [`Ctx::put`] calls it for all commands.

use super::chunks::Chunks;
use super::format::{CHUNK_BYTES, ChunkLayout, WHOLE_BYTES_MAX, WIDE_STRING_BYTES_MAX, parse_number};
use super::patches::StringPatches;
use crate::command::db::features::Feature;
use crate::command::db::{Ctx, RecordPayload, Report, StoredValue, Upkeep};
use crate::command::model::format::{Encoding, Header, Kind};
use crate::command::model::long_double::LongDouble;
use crate::command::{Failure, Outcome};
use aidb_engine::base::Result;
use aidb_env::hooks;

/// Unedited strings up to this length stay in their record when its header changes.
const DETACH_BYTES_MIN: usize = 1024;

/// Storage maintenance hooks for types that are stored as strings.
pub(in crate::command) const UPKEEP: Upkeep = Upkeep {
    put,
    put_apart,
    gather,
    may_be_sparse: |_| true,
    delete_elements: |ctx, id, len| {
        delete_chunks(ctx, id, len);
        Ok(())
    },
    // Short strings expire in bulk, and every range tombstone slows later reads a little.
    delete_expired: |ctx, id, len| {
        if len <= WHOLE_BYTES_MAX as u64 { delete_chunks(ctx, id, len) } else { ctx.editor().delete_collection(id) }
    },
    check,
    ..Upkeep::PLAIN
};

/// Replaces a key's value with a chunked string, front to back. It overwrites the old chunks if their layout matches,
/// which avoids tombstones. Those that it has not reached yet stay readable.
pub(in crate::command) struct ChunkWriter<'k> {
    key: &'k [u8],
    header: Header,
    chunks: Chunks,
    old_len: u64,
}

impl<'k> ChunkWriter<'k> {
    /// Starts a string that will have `len` bytes.
    pub(in crate::command) fn new(
        ctx: &mut Ctx<'_>,
        key: &'k [u8],
        header: Header,
        len: usize,
    ) -> Result<ChunkWriter<'k>, Failure> {
        // A detached string is always one wide chunk.
        let wide_bytes_max = hooks::limit("cmd.wide_string_bytes", WIDE_STRING_BYTES_MAX).max(WHOLE_BYTES_MAX as u64);
        let layout = if len as u64 <= wide_bytes_max {
            Feature::WIDE_PIECES.require(ctx)?;
            ChunkLayout::Wide
        } else {
            ChunkLayout::Regular
        };

        let old = ctx.get(key)?.filter(|old| {
            old.header().kind == header.kind && ChunkLayout::parse(old.payload()).is_some_and(|(old, _)| old == layout)
        });
        let (id, old_len) =
            old.and_then(|old| old.header().split).map_or_else(|| ctx.new_id(key).map(|id| (id, 0)), Ok)?;
        Ok(ChunkWriter { key, header, chunks: Chunks::with(id, 0, layout), old_len })
    }

    pub(in crate::command) fn push(&mut self, ctx: &mut Ctx<'_>, part: &[u8]) -> Outcome {
        self.chunks.push(ctx, part)
    }

    /// Writes the record.
    pub(in crate::command) fn finish(self, ctx: &mut Ctx<'_>) -> Outcome {
        self.chunks.delete_rest(ctx, self.old_len);
        self.chunks.store(ctx, self.key, self.header)
    }
}

/// Sets a key to the concatenation of `parts`, stored in chunks that replace the old value's.
fn put_chunks(ctx: &mut Ctx<'_>, key: &[u8], header: Header, parts: &[&[u8]], len: usize) -> Outcome {
    let mut writer = ChunkWriter::new(ctx, key, header, len)?;
    for part in parts {
        writer.push(ctx, part)?;
    }
    writer.finish(ctx)
}

/// Sets a key to the concatenation of `parts`, stored inline if it is short enough.
#[inline]
fn put(ctx: &mut Ctx<'_>, key: &[u8], header: Header, parts: &[&[u8]]) -> Outcome {
    let len = parts.iter().map(|part| part.len()).sum();
    if len > WHOLE_BYTES_MAX { put_chunks(ctx, key, header, parts, len) } else { ctx.put_record(key, header, parts) }
}

/// Stores a value outside its record if that pays off, so that patches and header changes do not rewrite it.
pub(in crate::command) fn put_detached(ctx: &mut Ctx<'_>, key: &[u8], header: Header, bytes: &[u8]) -> Outcome {
    if bytes.len() > WHOLE_BYTES_MAX || !ctx.tuning().is_worth_detaching(bytes.len()) {
        return put(ctx, key, header, &[bytes]);
    }
    Feature::PATCHED_STRINGS.require(ctx)?;
    put_chunks(ctx, key, header, &[bytes], bytes.len())
}

/// Moves a value into one wide chunk when its expiry or name changes.
fn put_apart(ctx: &mut Ctx<'_>, key: &[u8], header: Header, bytes: Vec<u8>) -> Outcome {
    // The `edited-collections` feature covers only unedited strings, and its readers expect numbers in the record.
    let is_opaque = header.kind == Kind::String
        && header.encoding != Encoding::Raw
        && bytes.len() > DETACH_BYTES_MIN
        && LongDouble::parse(&bytes).is_none();
    if !is_opaque {
        return put_detached(ctx, key, header, &bytes);
    }

    Feature::EDITED_COLLECTIONS.require(ctx)?;
    put_chunks(ctx, key, header, &[&bytes], bytes.len())
}

/// Returns the bytes of a detached string.
fn gather(ctx: &Ctx<'_>, id: u64, len: u64, payload: &[u8]) -> Result<Option<RecordPayload>, Failure> {
    let Some(chunks) = Chunks::open(id, len, payload).filter(Chunks::is_detached) else { return Ok(None) };
    Ok(Some(chunks.to_vec(ctx)?.into()))
}

/// Deletes all chunks of a `len`-byte string.
fn delete_chunks(ctx: &mut Ctx<'_>, id: u64, len: u64) {
    // The regular layout covers every chunk number, so this also deletes wide chunks.
    Chunks::with(id, 0, ChunkLayout::Regular).delete_rest(ctx, len);
}

fn check(value: &StoredValue<'_>, report: &mut Report<'_>) -> Result<()> {
    let Some((_, len)) = value.header.split else { return Ok(()) };
    let parsed = ChunkLayout::parse(value.payload).filter(|(_, patches)| StringPatches::new(patches).are_valid(len));
    let Some((layout, _)) = parsed else {
        report(format!("invalid payload for a string of {len} bytes: {:?}", value.payload));
        return Ok(());
    };

    let mut stored_bytes = 0;
    value.visit_elements(|raw, chunk| {
        stored_bytes += chunk.len() as u64;
        let capacity = layout.stride() as u64;
        let start = parse_number(raw).map_or(len, |number| u64::from(number) * CHUNK_BYTES as u64);
        let fits = (1..=capacity.min(len.saturating_sub(start))).contains(&(chunk.len() as u64));
        if !fits || !start.is_multiple_of(capacity) {
            report(format!("invalid chunk for a string of {len} bytes: {raw:?}"));
        }
    })?;

    // Wide chunks are written together, and an edit splits them unless the string is detached.
    if layout == ChunkLayout::Wide && len > WHOLE_BYTES_MAX as u64 && stored_bytes != len {
        report(format!("wide chunks of {stored_bytes} bytes for a string of {len} bytes"));
    }
    Ok(())
}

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

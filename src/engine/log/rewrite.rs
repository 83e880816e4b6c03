//! Rewrites a recovered tail in place when the disk has no room for a copy (step 5 of `recovery`).
//!
//! A power loss can garble any range that is being written, and the tail may contain frames acknowledged as durable.
//! Each chunk is therefore first saved durably in a *spare* (an allocated file that holds no segment), as in a
//! doublewrite buffer. If recovery finds a saved chunk for the last segment, it restores the chunk before reading the
//! segment or touching any spare. This is idempotent, because a recovered segment is never appended to (rule R1 in
//! `log`).
//!
//! **A saved chunk** is a spare file with the segment's header, except that the epoch is 0 and the base LSN is the
//! chunk's position. A single marker frame (MARK) follows, with the chunk as its payload.
//!
//! Read-only users such as views, `verify` and salvage overlay the saved chunk on the last segment ([`saved_chunk`]).

use super::format::{ALIGN, FRAME_BYTES, FrameHeader, FrameKind, HEADER_BYTES, SegmentHeader};
use super::knobs;
use super::names::{Listing, spare_name};
use super::recovery::read_header;
use super::segment::{SegmentFile, Segments, frame_location};
use crate::base::checksum::crc32c;
use crate::base::{Error, Result};
use aidb_env::planted;
use aidb_env::{Env, File, OpenMode, SyncKind, hooks};
use std::io;
use std::path::Path;

/// Offset of the chunk in the spare file.
const CHUNK_OFFSET: u64 = HEADER_BYTES as u64 + FRAME_BYTES as u64;

/// Rewrites the bytes `from..end` of `segment` in place, durably.
///
/// # Errors
/// Returns `copy_error`, the error from the failed copy, if there is no spare either. Write errors are propagated. The
/// next open resumes the work.
pub(super) fn rewrite(
    segments: &mut Segments,
    segment: &SegmentFile,
    from: u64,
    end: u64,
    copy_error: Error,
) -> Result<()> {
    if from == end {
        return Ok(());
    }
    planted!("aof_rewrite_unsaved" => {
        return rewrite_chunks(segment,from, end, knobs::REWRITE_CHUNK_BYTES_MAX.spec.production, |_, _| Ok(()));
    });
    let spare = segments.spares.iter().copied().max_by_key(|(_, bytes)| *bytes);
    let Some((number, bytes)) = spare.filter(|(_, bytes)| *bytes >= CHUNK_OFFSET + ALIGN) else {
        return Err(copy_error);
    };

    // The spare may be new, so sync its directory entry first.
    segments.sync_dir()?;
    let path = segments.dir.join(spare_name(number));
    let opened = segments.env.disk().open(&path, OpenMode::ReadWrite);
    let spare = opened.map_err(|error| Error::io("open", &path, error))?;
    let step = knobs::REWRITE_CHUNK_BYTES_MAX.cap(bytes - CHUNK_OFFSET) / ALIGN * ALIGN;
    rewrite_chunks(segment, from, end, step, |at, chunk| {
        save(&spare, &segment.header, at, chunk).map_err(|error| Error::io("write", &path, error))
    })?;
    hooks::reached("aof.tail_rewritten");
    Ok(())
}

/// Rewrites `from..end` of `segment` in place in `step`-byte chunks, passing each to `save` first.
fn rewrite_chunks(
    segment: &SegmentFile,
    from: u64,
    end: u64,
    step: u64,
    mut save: impl FnMut(u64, &[u8]) -> Result<()>,
) -> Result<()> {
    for at in (from..end).step_by(step as usize) {
        let mut chunk = vec![0; (end - at).min(step) as usize];
        let read = segment.file.read_exact_at(&mut chunk, segment.offset(at));
        read.map_err(|error| Error::read(&segment.path, error))?;
        save(at, &chunk)?;
        write_chunk(segment, at, &chunk)?;
    }
    Ok(())
}

/// Durably saves `chunk` in `spare`. `header` and `lsn` identify where it came from.
fn save(spare: &File, header: &SegmentHeader, lsn: u64, chunk: &[u8]) -> io::Result<()> {
    let frame = FrameHeader {
        payload_crc: crc32c(&[], &[chunk]),
        len: chunk.len() as u32,
        count: 0,
        kind: FrameKind::Mark,
        tagged: false,
        first_id: 0,
        ts: 0,
        durable_back: 0,
        tag: 0,
    };

    let mut bytes = SegmentHeader { base_lsn: lsn, epoch: 0, ..*header }.encode();
    bytes.extend_from_slice(&frame.encode(&frame_location(header, lsn)));
    bytes.extend_from_slice(chunk);
    spare.write_at(&bytes, 0)?;
    spare.sync(SyncKind::All)
}

/// Writes `chunk` back to `segment` at `lsn` and syncs it.
fn write_chunk(segment: &SegmentFile, lsn: u64, chunk: &[u8]) -> Result<()> {
    let written = segment.file.write_at(chunk, segment.offset(lsn));
    written.map_err(|error| Error::io("write", &segment.path, error))?;
    segment.file.sync(SyncKind::All).map_err(|error| Error::io("sync", &segment.path, error))
}

/// Restores a chunk to `segment` if the spare at `path`, whose header is `header`, holds one.
pub(super) fn restore(env: &Env, segment: &SegmentFile, path: &Path, header: &SegmentHeader) -> Result<()> {
    if !is_chunk_of(&segment.header, header) {
        return Ok(());
    }
    // A chunk is rewritten only once it is fully saved, so an incomplete one needs no repair.
    match read_chunk(env, path, header).map_err(|error| Error::read(path, error))? {
        Some(chunk) => write_chunk(segment, header.base_lsn, &chunk),
        None => Ok(()),
    }
}

/// Returns true if a spare with header `saved` may hold a chunk of `segment`.
fn is_chunk_of(segment: &SegmentHeader, saved: &SegmentHeader) -> bool {
    saved.epoch == 0
        && (saved.log_id, saved.salt) == (segment.log_id, segment.salt)
        && saved.base_lsn >= segment.base_lsn
}

/// Reads the chunk from the spare at `path` with `header`, or returns `None` if it is incomplete.
fn read_chunk(env: &Env, path: &Path, header: &SegmentHeader) -> io::Result<Option<Vec<u8>>> {
    let spare = env.disk().open(path, OpenMode::Read)?;
    let mut frame = [0; FRAME_BYTES];
    let bytes = spare.len()?;
    if bytes < CHUNK_OFFSET {
        return Ok(None);
    }

    spare.read_exact_at(&mut frame, HEADER_BYTES as u64)?;
    let frame = FrameHeader::decode(&frame, &frame_location(header, header.base_lsn));
    let Some(frame) = frame.ok().filter(|frame| CHUNK_OFFSET + frame.stored_bytes() <= bytes) else {
        return Ok(None);
    };
    let mut chunk = vec![0; frame.stored_bytes() as usize];
    spare.read_exact_at(&mut chunk, CHUNK_OFFSET)?;
    Ok(frame.payload_is_good(&chunk).then_some(chunk))
}

/// A backup of the segment bytes that an interrupted rewrite may have destroyed.
pub(super) struct SavedChunk {
    /// The chunk's offset in the segment file.
    offset: u64,
    bytes: Vec<u8>,
}

impl SavedChunk {
    /// Overlays the chunk on `buffer`, which was read from the segment file at `offset`.
    pub(super) fn overlay(&self, buffer: &mut [u8], offset: u64) {
        let from = self.offset.max(offset);
        let to = (self.offset + self.bytes.len() as u64).min(offset + buffer.len() as u64);
        if from < to {
            let at = |start: u64| (from - start) as usize..(to - start) as usize;
            buffer[at(offset)].copy_from_slice(&self.bytes[at(self.offset)]);
        }
    }
}

/// Returns the saved chunk for the last segment in `dir`, whose header is `last`, without modifying anything.
///
/// # Errors
/// I/O errors. A concurrently removed spare is not an error.
pub(super) fn saved_chunk(env: &Env, dir: &Path, last: &SegmentHeader) -> Result<Option<SavedChunk>> {
    let listed = env.disk().list(dir).map_err(|error| Error::io("list", dir, error))?;
    for (number, _) in Listing::classify(listed).spares {
        let path = dir.join(spare_name(number));
        let read = || -> io::Result<Option<SavedChunk>> {
            let (header, _) = read_header(&env.disk().open(&path, OpenMode::Read)?)?;
            let Some(header) = header.ok().filter(|header| is_chunk_of(last, header)) else { return Ok(None) };
            let offset = HEADER_BYTES as u64 + (header.base_lsn - last.base_lsn);
            Ok(read_chunk(env, &path, &header)?.map(|bytes| SavedChunk { offset, bytes }))
        };

        match read() {
            Ok(None) => {}
            Ok(saved) => return Ok(saved),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(Error::read(&path, error)),
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::super::chain::Visibility;
    use super::super::handle::Log;
    use super::super::names::segment_name;
    use super::super::read::{LocalFile, read_header};
    use super::super::salvage::salvage;
    use super::super::test_env::TestEnv;
    use super::super::types::{Append, LogOptions};
    use super::super::verify::verify;
    use super::super::view::ReadOnlyChain;
    use super::*;

    /// Simulates a power loss that garbles the segment after the chunk was saved in the spare.
    #[test]
    fn readers_see_the_saved_chunk_of_an_interrupted_rewrite() {
        let env = TestEnv::default();
        let dir = Path::new("log");
        let options = LogOptions { ids_contiguous: true, ..LogOptions::default() };
        let log = Log::open(env.env(), dir, options, &mut |_| Ok(())).unwrap().0;
        let mut lsns = Vec::new();
        for byte in 1..=9 {
            let append = Append { kind: FrameKind::Data, count: 1, first_id: None, tag: 0, parts: &[&[byte; 300]] };
            lsns.push(log.append(&append).unwrap().lsn.0);
            log.sync_to(log.end()).unwrap();
        }

        let end = log.end().0;
        drop(log);
        let path = dir.join(segment_name(1));
        let header = read_header(&LocalFile::open(&env, path.clone()).unwrap()).unwrap().unwrap();
        let offset_of = |lsn: u64| HEADER_BYTES + (lsn - header.base_lsn) as usize;
        let (from, to) = (offset_of(lsns[3]), offset_of(end));
        let spare = env.disk().open(&dir.join(spare_name(90)), OpenMode::CreateNew).unwrap();
        save(&spare, &header, lsns[3], &env.read(&path)[from..to]).unwrap();
        env.damage(&path, |bytes| bytes[from + 7..to].fill(0xaa));

        let view = ReadOnlyChain::open(env.env(), dir, None).unwrap();
        assert!(view.seen_to(Visibility::Written).0 >= end);
        let mut salvaged = 0;
        let gaps = salvage(&env, dir, None, &mut |_| {
            salvaged += 1;
            Ok(())
        });
        assert_eq!((gaps.unwrap(), salvaged), (Vec::new(), 9));
        let report = verify(&env, dir, false).unwrap();
        assert!(report.faults.is_empty() && report.torn_bytes == 0, "{report:?}");
    }

    #[test]
    fn a_chunk_replaces_only_its_own_bytes() {
        let chunk = SavedChunk { offset: 4, bytes: vec![1, 2, 3] };
        for (offset, expected) in [(0, [0, 0, 0, 0, 1]), (3, [0, 1, 2, 3, 0]), (5, [2, 3, 0, 0, 0]), (7, [0; 5])] {
            let mut buffer = [0; 5];
            chunk.overlay(&mut buffer, offset);
            assert_eq!(buffer, expected, "read at {offset}");
        }
    }
}

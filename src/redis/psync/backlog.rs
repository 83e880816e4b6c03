//! [`Backlog`], the in-memory replication backlog.
//!
//! The stream appends to it under its lock. Data is stored in chunks of whole appends, so that old data can be dropped
//! without moving the rest.

use std::collections::VecDeque;

/// The approximate number of chunks in a full backlog.
const TARGET_CHUNK_COUNT: u64 = 16;
/// Upper bound on the target chunk size. A chunk can exceed it, because appends are never split.
const CHUNK_BYTES_MAX: u64 = 64 << 10;
/// A larger append is read in parts, so that each replica does not need its own copy of it.
const READ_BYTES_MAX: usize = 1 << 20;

/// Holds the most recent bytes of the replication stream.
#[derive(Debug)]
pub(super) struct Backlog {
    chunks: VecDeque<Chunk>,
    /// The buffer from a trimmed chunk, kept for reuse.
    spare: Vec<u8>,
    end: u64,
    /// A chunk is full once it reaches this size.
    chunk_bytes: usize,
}

#[derive(Debug)]
struct Chunk {
    /// The stream offset at which this chunk starts.
    start: u64,
    bytes: Vec<u8>,
}

impl Backlog {
    /// Creates an empty backlog that starts at `offset`, with a target size of `bytes`.
    pub(super) fn new(offset: u64, bytes: u64) -> Backlog {
        let chunk_bytes = (bytes / TARGET_CHUNK_COUNT).clamp(1, CHUNK_BYTES_MAX) as usize;
        Backlog { chunks: VecDeque::new(), spare: Vec::new(), end: offset, chunk_bytes }
    }

    /// Returns the offset before the first byte, which is the earliest that a replica can resume from.
    pub(super) fn start(&self) -> u64 {
        self.chunks.front().map_or(self.end, |chunk| chunk.start)
    }

    /// Returns the offset of the last byte.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// Appends whatever `write` adds to the buffer that it is given.
    pub(super) fn append(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        if self.chunks.back().is_none_or(|chunk| chunk.bytes.len() >= self.chunk_bytes) {
            self.chunks.push_back(Chunk { start: self.end, bytes: std::mem::take(&mut self.spare) });
        }
        let chunk = self.chunks.back_mut().expect("a chunk was added above if there was none");
        write(&mut chunk.bytes);
        self.end = chunk.start + chunk.bytes.len() as u64;
    }

    /// Returns the last append, which started at `offset`.
    pub(super) fn last_append(&self, offset: u64) -> &[u8] {
        self.chunks.back().map_or(&[], |chunk| &chunk.bytes[(offset - chunk.start) as usize..])
    }

    /// Rolls back the last append, which started at `offset`.
    pub(super) fn roll_back(&mut self, offset: u64) {
        let Some(chunk) = self.chunks.back_mut() else { return };
        assert!((chunk.start..=self.end).contains(&offset), "an append lies in one chunk");
        chunk.bytes.truncate((offset - chunk.start) as usize);
        self.end = offset;
    }

    /// Copies the bytes between `from` and `to` into `out`, stopping once it holds at least `bytes_max`. Returns the
    /// offset reached, or `None` if the start has been trimmed.
    pub(super) fn read(&self, from: u64, to: u64, bytes_max: usize, out: &mut Vec<u8>) -> Option<u64> {
        if from < self.start() {
            return None;
        }
        let first = self.chunks.partition_point(|chunk| chunk.start <= from).saturating_sub(1);
        let mut at = from;
        for chunk in self.chunks.range(first..) {
            if at >= to || out.len() >= bytes_max {
                break;
            }
            let part_end = at.saturating_add(bytes_max.max(READ_BYTES_MAX) as u64);
            let end = (to.min(part_end) - chunk.start).min(chunk.bytes.len() as u64);
            out.extend_from_slice(&chunk.bytes[(at - chunk.start) as usize..end as usize]);
            at = chunk.start + end;
        }
        Some(at)
    }

    /// Drops chunks that end at or before `offset`, always keeping the last one.
    pub(super) fn trim(&mut self, offset: u64) {
        while let Some(chunk) = self.chunks.front()
            && chunk.start + chunk.bytes.len() as u64 <= offset
            && self.chunks.len() > 1
        {
            let mut bytes = self.chunks.pop_front().expect("checked by the loop condition").bytes;
            if bytes.capacity() <= 2 * self.chunk_bytes {
                bytes.clear();
                self.spare = bytes;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(backlog: &Backlog, from: u64, to: u64) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        backlog.read(from, to, usize::MAX, &mut out).map(|at| {
            assert_eq!(at, to);
            out
        })
    }

    #[test]
    fn a_large_append_is_read_in_parts() {
        let written: Vec<u8> = (0..READ_BYTES_MAX * 5 / 2).map(|at| (at % 251) as u8).collect();
        let mut backlog = Backlog::new(0, 1000);
        for append in written.chunks(written.len() - 10) {
            backlog.append(|bytes| bytes.extend(append));
        }

        let mut read = Vec::new();
        while read.len() < written.len() {
            let mut part = Vec::new();
            let reached = backlog.read(read.len() as u64, backlog.end(), 100, &mut part);
            assert!(part.len() <= READ_BYTES_MAX);
            read.extend(part);
            assert_eq!(reached, Some(read.len() as u64));
        }
        assert!(read == written);
    }

    #[test]
    fn reads_any_kept_range() {
        let mut backlog = Backlog::new(7, 1 << 20);
        assert_eq!((backlog.start(), read(&backlog, 7, 7)), (7, Some(Vec::new())));
        let byte = |at: u64| (at * 31 / 7) as u8;
        for at in 0..9 {
            let start = backlog.end();
            backlog.append(|out| out.extend((start..start + 30_000 + at).map(byte)));
        }

        let end = backlog.end();
        let expected = |from: u64, to: u64| Some((from..to).map(byte).collect());
        for from in [7, 8, 65_000, 90_010, end - 1] {
            for to in [from, from + 1, end] {
                assert_eq!(read(&backlog, from, to), expected(from, to));
            }
        }

        backlog.trim(100_000);
        assert!((8..=100_000).contains(&backlog.start()));
        assert_eq!(read(&backlog, 7, end), None);
        assert_eq!(read(&backlog, 100_000, end), expected(100_000, end));
    }

    #[test]
    fn last_append_can_be_rolled_back() {
        let mut backlog = Backlog::new(1, 1 << 20);
        backlog.append(|out| out.extend_from_slice(b"SET"));
        backlog.append(|out| out.extend_from_slice(b"refused"));
        backlog.roll_back(4);
        backlog.append(|out| out.extend_from_slice(b"DEL"));
        assert_eq!(read(&backlog, 1, 7), Some(b"SETDEL".to_vec()));
    }
}

//! [`MemoryRanges`]: a memtable's range tombstones, stored separately from its point entries.
//!
//! The commit leader adds tombstones, one at a time, while readers query them. If a memtable has none, a reader needs
//! one load.
//!
//! - A read sees every tombstone that was added before it began.
//! - Tombstones are grouped into chunks, each at least twice as large as the next until they reach
//!   [`knobs::RANGE_CHUNK_LEN_MAX`]. Adding a tombstone merges equally sized chunks, like carries in a binary counter,
//!   and a chunk's first reader builds its index. Each tombstone is therefore processed a logarithmic number of times
//!   under any mix of reads and writes.

use super::rewritten::Rewritten;
use super::tombstones::{RangeTombstones, Tombstone};
use crate::base::key::SeqNum;
use crate::lsm::config::knobs;
use aidb_env::RwLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

/// Approximate memory per tombstone, excluding keys but including its index entries in every chunk that held it.
const TOMBSTONE_BYTES: usize = 512;

/// The range tombstones of a memtable.
pub(in crate::lsm) struct MemoryRanges {
    count: AtomicUsize,
    bytes: AtomicUsize,
    chunks: Box<dyn ChunkCell>,
    rewritten: Arc<Rewritten>,
}

/// The chunks, largest first.
type Chunks = Arc<Vec<Arc<Chunk>>>;

/// A cell for [`Chunks`] that one thread sets and others read.
trait ChunkCell: Send + Sync {
    fn read(&self) -> Chunks;
    fn set(&self, chunks: Chunks);
}

/// A lock-based [`ChunkCell`]. The trait erases the `Env` type, so that the memtable need not be generic.
struct LockedCell(RwLock<Chunks>);

impl ChunkCell for LockedCell {
    fn read(&self) -> Chunks {
        Arc::clone(&self.0.read())
    }

    fn set(&self, chunks: Chunks) {
        *self.0.write() = chunks;
    }
}

struct Chunk {
    all: Vec<Tombstone>,
    set: OnceLock<Arc<RangeTombstones>>,
}

impl Chunk {
    fn set(&self) -> &Arc<RangeTombstones> {
        self.set.get_or_init(|| Arc::new(RangeTombstones::new(self.all.clone())))
    }
}

impl MemoryRanges {
    pub(in crate::lsm) fn new() -> MemoryRanges {
        let chunks = Box::new(LockedCell(RwLock::new(Chunks::default())));
        let rewritten = Arc::new(Rewritten::new());
        MemoryRanges { count: AtomicUsize::new(0), bytes: AtomicUsize::new(0), chunks, rewritten }
    }

    /// Adds a tombstone. Only one thread may call this at a time.
    pub(in crate::lsm) fn add(&self, begin: &[u8], end: &[u8], seq: SeqNum) {
        let mut chunks = (*self.chunks.read()).clone();
        let mut all = vec![Tombstone { begin: begin.into(), end: end.into(), seq }];
        let is_full = |len| knobs::RANGE_CHUNK_LEN_MAX.is_reached(len);
        while let Some(last) = chunks.pop_if(|last| last.all.len() <= all.len() && !is_full(all.len())) {
            all.extend_from_slice(&last.all);
        }
        chunks.push(Arc::new(Chunk { all, set: OnceLock::new() }));
        self.chunks.set(Arc::new(chunks));
        self.bytes.fetch_add(begin.len() + end.len() + TOMBSTONE_BYTES, Ordering::Relaxed);
        self.count.fetch_add(1, Ordering::Release);
    }

    /// Records `key` if a tombstone covers it. The inserting thread must call this before it adds the entry.
    #[inline]
    pub(in crate::lsm) fn before_entry(&self, key: &[u8]) {
        if self.len() > 0 {
            self.record_write(key);
        }
    }

    #[cold]
    fn record_write(&self, key: &[u8]) {
        let newest = self.newest_slow(key, SeqNum::MAX);
        if newest > SeqNum(0) {
            self.rewritten.record_write(newest, key);
        }
    }

    /// Returns the key ranges that were written again after a range delete, or `None` if there are no tombstones.
    pub(in crate::lsm) fn rewritten(&self) -> Option<Arc<Rewritten>> {
        (self.len() > 0).then(|| Arc::clone(&self.rewritten))
    }

    /// Returns the number of tombstones.
    #[inline]
    pub(in crate::lsm) fn len(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Returns the approximate memory usage in bytes.
    #[inline]
    pub(in crate::lsm) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the sequence number of the newest tombstone that covers `key` at `seq`, or 0 if there is none.
    #[inline]
    pub(in crate::lsm) fn newest(&self, key: &[u8], seq: SeqNum) -> SeqNum {
        if self.len() == 0 { SeqNum(0) } else { self.newest_slow(key, seq) }
    }

    #[cold]
    fn newest_slow(&self, key: &[u8], seq: SeqNum) -> SeqNum {
        self.chunks.read().iter().map(|chunk| chunk.set().newest(key, seq)).max().unwrap_or_default()
    }

    /// Returns all tombstones, as one set per chunk.
    pub(in crate::lsm) fn sets(&self) -> Vec<Arc<RangeTombstones>> {
        if self.len() == 0 {
            return Vec::new();
        }
        self.chunks.read().iter().map(|chunk| Arc::clone(chunk.set())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::tombstones::testing::{newest, tombstones, universe};
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn readers_see_what_was_added(all in tombstones(), look_at in 0usize..12) {
            let ranges = MemoryRanges::new();
            for (at, tombstone) in all.iter().enumerate() {
                ranges.add(&tombstone.begin, &tombstone.end, tombstone.seq);
                if at % 3 == look_at % 3 {
                    for key in universe() {
                        prop_assert_eq!(ranges.newest(&key, SeqNum::MAX), newest(&all[..=at], &key, u64::MAX));
                    }
                }
            }
            prop_assert_eq!(ranges.len(), all.len());
            let sets = ranges.sets();
            prop_assert_eq!(sets.iter().map(|set| set.all().len()).sum::<usize>(), all.len());
            prop_assert!(sets.windows(2).all(|pair| pair[0].all().len() > pair[1].all().len()));
        }
    }
}

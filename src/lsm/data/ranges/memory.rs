//! [`MemoryRanges`]: a memtable's range tombstones, stored separately from its point entries.
//!
//! The commit leader adds tombstones, one at a time, while readers query them. If a memtable has none, a reader needs
//! one load.
//!
//! - A read sees every tombstone that was added before it began.
//! - Tombstones are grouped into chunks, each at least twice as large as the next until they reach [`PIECE_MAX`].
//!   Adding a tombstone merges equally sized chunks, like carries in a binary counter, and a chunk's first reader
//!   builds its index. Each tombstone is therefore processed a logarithmic number of times under any mix of reads and
//!   writes.

use super::rewritten::Rewritten;
use super::tombstones::{RangeTombstones, Tombstone};
use crate::base::key::SeqNum;
use crate::env::{Env, RwLock};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

/// Maximum tombstones per chunk, which bounds the wait for an index build. A memtable holds only a few full chunks.
const PIECE_MAX: usize = 1 << 13;
/// Approximate memory per tombstone, excluding keys but including its index entries in every chunk that held it.
const TOMBSTONE_BYTES: usize = 512;

/// The range tombstones of a memtable.
pub(in crate::lsm) struct MemoryRanges {
    count: AtomicUsize,
    bytes: AtomicUsize,
    pieces: Box<dyn Shared>,
    rewritten: Arc<Rewritten>,
}

/// The chunks, largest first.
type Pieces = Arc<Vec<Arc<Piece>>>;

/// A cell for [`Pieces`] that one thread sets and others read.
trait Shared: Send + Sync {
    fn read(&self) -> Pieces;
    fn set(&self, pieces: Pieces);
}

/// The cell behind a lock. The trait hides the environment's type from the memtable.
struct Locked<E: Env>(RwLock<E, Pieces>);

impl<E: Env> Shared for Locked<E> {
    fn read(&self) -> Pieces {
        Arc::clone(&self.0.read())
    }

    fn set(&self, pieces: Pieces) {
        *self.0.write() = pieces;
    }
}

struct Piece {
    all: Vec<Tombstone>,
    set: OnceLock<Arc<RangeTombstones>>,
}

impl Piece {
    fn set(&self) -> &Arc<RangeTombstones> {
        self.set.get_or_init(|| Arc::new(RangeTombstones::new(self.all.clone())))
    }
}

impl MemoryRanges {
    pub(in crate::lsm) fn new<E: Env>() -> MemoryRanges {
        let pieces = Box::new(Locked::<E>(RwLock::<E, _>::new(Pieces::default())));
        let rewritten = Arc::new(Rewritten::new::<E>());
        MemoryRanges { count: AtomicUsize::new(0), bytes: AtomicUsize::new(0), pieces, rewritten }
    }

    /// Adds a tombstone. Only one thread may call this at a time.
    pub(in crate::lsm) fn add(&self, begin: &[u8], end: &[u8], seq: SeqNum) {
        let mut pieces = (*self.pieces.read()).clone();
        let mut all = vec![Tombstone { begin: begin.into(), end: end.into(), seq }];
        while let Some(last) = pieces.pop_if(|last| last.all.len() <= all.len() && all.len() < PIECE_MAX) {
            all.extend_from_slice(&last.all);
        }
        pieces.push(Arc::new(Piece { all, set: OnceLock::new() }));
        self.pieces.set(Arc::new(pieces));
        self.bytes.fetch_add(begin.len() + end.len() + TOMBSTONE_BYTES, Ordering::Relaxed);
        self.count.fetch_add(1, Ordering::Release);
    }

    /// Records an entry of `key` that is about to be added. The adding thread calls this.
    #[inline]
    pub(in crate::lsm) fn before_entry(&self, key: &[u8]) {
        if self.len() > 0 {
            self.note(key);
        }
    }

    #[cold]
    fn note(&self, key: &[u8]) {
        let newest = self.newest_of(key, SeqNum::MAX);
        if newest > SeqNum(0) {
            self.rewritten.note(newest, key);
        }
    }

    /// Returns the keys of entries that were added under tombstones; `None` if there are no tombstones.
    pub(in crate::lsm) fn rewritten(&self) -> Option<Arc<Rewritten>> {
        (self.len() > 0).then(|| Arc::clone(&self.rewritten))
    }

    /// Returns the number of tombstones.
    #[inline]
    pub(in crate::lsm) fn len(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Returns the approximate memory of the tombstones.
    #[inline]
    pub(in crate::lsm) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the newest tombstone over `key` that is visible at `seq`; 0 if there is none.
    #[inline]
    pub(in crate::lsm) fn newest(&self, key: &[u8], seq: SeqNum) -> SeqNum {
        if self.len() == 0 { SeqNum(0) } else { self.newest_of(key, seq) }
    }

    #[cold]
    fn newest_of(&self, key: &[u8], seq: SeqNum) -> SeqNum {
        self.pieces.read().iter().map(|piece| piece.set().newest(key, seq)).max().unwrap_or_default()
    }

    /// Returns the sets that together hold all tombstones.
    pub(in crate::lsm) fn sets(&self) -> Vec<Arc<RangeTombstones>> {
        if self.len() == 0 {
            return Vec::new();
        }
        self.pieces.read().iter().map(|piece| Arc::clone(piece.set())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::tombstones::testing::{newest, tombstones, universe};
    use super::*;
    use crate::env::StdEnv;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn readers_see_what_was_added(all in tombstones(), look_at in 0usize..12) {
            let ranges = MemoryRanges::new::<StdEnv>();
            for (at, one) in all.iter().enumerate() {
                ranges.add(&one.begin, &one.end, one.seq);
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

//! The memtable: entries that are written but not flushed yet, in internal key order.
//!
//! Entries are inserted by the commit leader or, in a *wide* (B+tree) memtable, by several writers at once. Any number
//! of readers can look up and iterate concurrently without blocking. A flush starts after the last insert.
//!
//! - A reader sees an entry completely or not at all. It sees every entry whose `insert` returned before the read
//!   began.
//! - Entries are never moved, changed or removed before the whole memtable is dropped.
//! - An internal key is inserted once.
//!
//! There are two implementations: [`WideTable`], the default, and [`SkipList`], a simple reference. [`AnyMemtable`]
//! wraps whichever one [`Options::memtable`](crate::Options::memtable) selects, or a single large batch (`sorted`).

mod any;
mod arena;
mod delete_runs;
mod filter;
mod pool;
mod skiplist;
mod sorted;
mod sync;
mod wide;

pub use crate::lsm::config::options::MemtableKind;
pub use any::AnyMemtable;
pub(in crate::lsm) use delete_runs::DeleteRun;
pub(in crate::lsm) use pool::ChunkPool;
pub use skiplist::{SkipList, SkipListIterator};
pub(in crate::lsm) use sorted::SortedBatch;
pub use wide::{WideIterator, WideTable};

use super::internal_iterator::InternalIterator;
use crate::base::key::{SeqNum, Tag};
use std::sync::Arc;

/// Maximum number of searches prefetched together, which is about how many cache misses a CPU can overlap.
pub(in crate::lsm) const PREFETCHED_TOGETHER_MAX: usize = 16;

/// The key, tag and value to insert.
pub(super) type NewEntry<'a> = (&'a [u8], Tag, &'a [u8]);

/// An ordered map of internal keys with one writer and any number of readers.
pub trait Memtable: Send + Sync + 'static {
    /// The cursor type. A cursor keeps the memtable alive.
    type Iter: InternalIterator + 'static;

    /// Prefetches the memory that an upcoming [`insert`](Self::insert) of `key` will touch.
    fn prefetch(&self, _key: &[u8]) {}

    /// Adds an entry.
    ///
    /// # Panics
    /// If another thread is inserting, if the internal key is present, or if key or value exceed
    /// [`limits`](crate::base::limits).
    fn insert(&self, key: &[u8], tag: Tag, value: &[u8]);

    /// Returns the newest entry for `key` that is visible at `seq`, which may be a tombstone.
    fn get(&self, key: &[u8], seq: SeqNum) -> Option<(Tag, &[u8])>;

    /// Returns a cursor. It also sees entries inserted after its creation.
    fn iter(self: &Arc<Self>) -> Self::Iter;

    /// Returns the memory used by the entries and the index structure, in bytes.
    fn bytes(&self) -> usize;

    /// Returns the number of entries.
    fn len(&self) -> usize;

    /// Returns true if there are no entries.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

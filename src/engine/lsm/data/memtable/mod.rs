//! The memtable: entries that are written but not flushed yet, in internal key order.
//!
//! Entries are inserted by the commit leader or by several writers at once. Any number
//! of readers can look up and iterate concurrently without blocking. A flush starts after the last insert.
//!
//! - A reader sees an entry completely or not at all. It sees every entry whose `insert` returned before the read
//!   began.
//! - Entries are never moved, changed or removed before the whole memtable is dropped.
//! - An internal key is inserted once.
//!
//! [`AnyMemtable`] holds either a [`WideTable`], which is a B+tree, or a single large batch (`sorted`).

mod any;
mod arena;
mod delete_runs;
mod filter;
mod pool;
mod sorted;
mod sync;
mod wide;

pub use any::AnyMemtable;
pub(in crate::lsm) use delete_runs::DeleteRun;
pub(in crate::lsm) use pool::ChunkPool;
pub(in crate::lsm) use sorted::SortedBatch;
pub use wide::{WideIterator, WideTable};

use crate::base::key::Tag;

/// Maximum number of searches prefetched together, which is about how many cache misses a CPU can overlap.
pub(in crate::lsm) const PREFETCHED_TOGETHER_MAX: usize = 16;

/// The key, tag and value to insert.
pub(super) type NewEntry<'a> = (&'a [u8], Tag, &'a [u8]);

//! [`BlockCache`]: decompressed table blocks, shared by all tables of a database, limited in bytes.
//!
//! Readers on any thread look up a block before they read it, and insert it afterwards. Flushes and compactions insert their blocks
//! while a quarter is free. The key is (file number, offset). File numbers are never reused, so entries never become stale.
//! When a file is deleted, its blocks are removed, because they would waste space for a while.
//!
//! - Its locks are internal and never held during an `Env` operation: readers call `get`, read the file, then call `insert`. Two readers
//!   may read the same block at once; both get the same bytes.
//! - Shards and hash are fixed. So evictions depend only on the sequence of calls, and a simulated run can be replayed.
//! - Scan resistant (CLOCK-Pro, by `quick_cache`): a block read once does not displace one read often.

use super::damage::DamageCount;
use super::striped::StripedCounter;
use crate::base::hash::FixedHasher;
use bytes::Bytes;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};
use std::fmt;
use std::hash::BuildHasherDefault;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of shards. A block larger than a shard is not cached.
const SHARDS_MAX: usize = 16;
/// Memory of an entry in addition to its bytes: key, handle, links.
const ENTRY_OVERHEAD_BYTES: u64 = 96;
/// A typical block, to estimate the number of blocks.
const BLOCK_BYTES_TYPICAL: u64 = 4096;

type Key = (u64, u64);

/// Caches decompressed blocks up to a number of bytes. Clones are the same cache.
#[derive(Clone)]
pub struct BlockCache(Arc<Inner>);

struct Inner {
    /// `None` if the capacity is zero.
    cache: Option<Cache<Key, Bytes, Weigh, BuildHasherDefault<FixedHasher>>>,
    hits: StripedCounter,
    misses: StripedCounter,
    reads: AtomicU64,
    read_bytes: AtomicU64,
    /// The files of an engine share nothing but its cache, so they count their damage here.
    damage: Arc<DamageCount>,
}

#[derive(Clone)]
struct Weigh;

impl Weighter<Key, Bytes> for Weigh {
    fn weight(&self, _: &Key, block: &Bytes) -> u64 {
        block.len() as u64 + ENTRY_OVERHEAD_BYTES
    }
}

impl BlockCache {
    /// Makes a cache of at most `capacity_bytes`; 0 disables it.
    pub fn new(capacity_bytes: u64) -> BlockCache {
        let items = usize::try_from(capacity_bytes / BLOCK_BYTES_TYPICAL).unwrap_or(usize::MAX).max(1);
        let options = OptionsBuilder::new()
            .shards(SHARDS_MAX)
            .estimated_items_capacity(items)
            .weight_capacity(capacity_bytes)
            .build()
            .expect("both capacities are set");
        let cache = (capacity_bytes > 0)
            .then(|| Cache::with_options(options, Weigh, Default::default(), DefaultLifecycle::default()));
        let (hits, misses, reads, read_bytes) = Default::default();
        BlockCache(Arc::new(Inner { cache, hits, misses, reads, read_bytes, damage: Arc::default() }))
    }

    pub(in crate::lsm) fn damage(&self) -> &Arc<DamageCount> {
        &self.0.damage
    }

    /// Changes the capacity. Blocks beyond it go; a cache of nothing stays one.
    pub fn set_capacity(&self, capacity_bytes: u64) {
        if let Some(cache) = &self.0.cache {
            cache.set_capacity(capacity_bytes);
        }
    }

    /// Returns the block at `offset` of file `file_no` if it is cached, and counts the lookup.
    pub fn get(&self, file_no: u64, offset: u64) -> Option<Bytes> {
        self.get_on(0, file_no, offset)
    }

    /// As [`get`](Self::get), for a thread with the shard hint `lane`.
    pub(in crate::lsm) fn get_on(&self, lane: usize, file_no: u64, offset: u64) -> Option<Bytes> {
        let found = self.0.cache.as_ref()?.get(&(file_no, offset));
        let counter = if found.is_some() { &self.0.hits } else { &self.0.misses };
        counter.add(lane, 1);
        found
    }

    /// Returns the block if it is cached, without counting the lookup or refreshing the entry.
    pub fn peek(&self, file_no: u64, offset: u64) -> Option<Bytes> {
        self.0.cache.as_ref()?.peek(&(file_no, offset))
    }

    /// Inserts a block, which must own exactly its own memory.
    pub fn insert(&self, file_no: u64, offset: u64, block: Bytes) {
        if let Some(cache) = &self.0.cache {
            cache.insert((file_no, offset), block);
        }
    }

    /// Inserts a copy of a block that no reader has asked for yet, unless that could evict others. Returns whether it has.
    pub(in crate::lsm) fn insert_if_room(&self, file_no: u64, offset: u64, block: &[u8]) -> bool {
        // Shards fill unevenly, and a cache of a few blocks is left to the readers.
        let has_room = self.bytes() + (SHARDS_MAX * block.len()) as u64 <= self.capacity_bytes() / 4 * 3;
        if has_room {
            self.insert(file_no, offset, Bytes::copy_from_slice(block));
        }
        has_room
    }

    /// Removes a block that is not needed again.
    pub fn forget(&self, file_no: u64, offset: u64) {
        if let Some(cache) = &self.0.cache {
            cache.remove(&(file_no, offset));
        }
    }

    /// Returns the number of lookups that found their block.
    pub fn hits(&self) -> u64 {
        self.0.hits.get()
    }

    /// Returns the number of lookups that did not find their block.
    pub fn misses(&self) -> u64 {
        self.0.misses.get()
    }

    /// Counts a read of `bytes` of data blocks from a file.
    pub(in crate::lsm) fn count_read(&self, bytes: u64) {
        self.0.reads.fetch_add(1, Ordering::Relaxed);
        self.0.read_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the number of reads of data blocks from files, by all readers.
    pub fn reads(&self) -> u64 {
        self.0.reads.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes in these reads.
    pub fn read_bytes(&self) -> u64 {
        self.0.read_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes in the cache.
    pub fn bytes(&self) -> u64 {
        self.0.cache.as_ref().map_or(0, Cache::weight)
    }

    /// Returns the capacity.
    pub fn capacity_bytes(&self) -> u64 {
        self.0.cache.as_ref().map_or(0, Cache::capacity)
    }
}

impl fmt::Debug for BlockCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockCache")
            .field("capacity_bytes", &self.capacity_bytes())
            .field("bytes", &self.bytes())
            .field("hits", &self.hits())
            .field("misses", &self.misses())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_what_fits_and_counts() {
        let cache = BlockCache::new(1 << 20);
        assert!(cache.get(1, 0).is_none());
        cache.insert(1, 0, Bytes::from_static(b"block"));
        assert_eq!(cache.get(1, 0).as_deref(), Some(&b"block"[..]));
        assert!(cache.get(2, 0).is_none() && cache.get(1, 4096).is_none());
        assert_eq!((cache.hits(), cache.misses()), (1, 3));
        for at in 0..4096u64 {
            cache.insert(2, at * 4096, vec![0; 4096].into());
        }
        assert!(cache.bytes() <= cache.capacity_bytes());
        cache.set_capacity(1 << 16);
        assert!(cache.bytes() > 0 && cache.bytes() <= 1 << 16 && cache.capacity_bytes() == 1 << 16);
        (0..4096u64).for_each(|at| cache.forget(2, at * 4096));
        assert!((0..4096u64).all(|at| cache.peek(2, at * 4096).is_none()));
    }

    #[test]
    fn what_is_evicted_depends_on_the_calls_alone() {
        let run = || {
            let cache = BlockCache::new(100_000);
            for at in 0..500u64 {
                cache.insert(at % 7, at * 64, vec![0; (at * 37 % 4096) as usize].into());
                cache.get(at % 5, at * 11 % 500 * 64);
            }
            (0..500u64).filter(|at| cache.peek(at % 7, at * 64).is_some()).collect::<Vec<_>>()
        };
        let kept = run();
        assert!(!kept.is_empty() && kept.len() < 500);
        assert_eq!(kept, run());
    }

    #[test]
    fn a_cache_of_nothing_works() {
        let cache = BlockCache::new(0);
        cache.insert(1, 0, Bytes::from_static(b"block"));
        assert!(cache.get(1, 0).is_none());
        assert_eq!(cache.bytes(), 0);
    }
}

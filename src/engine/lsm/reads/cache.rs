//! [`BlockCache`]: a size-limited cache of decompressed blocks and index partitions, shared by all tables in a
//! database.
//!
//! Readers on any thread check the cache before reading a block and insert it after a miss. Flushes and compactions
//! insert their blocks as long as a quarter of the cache is free, but only a few before the first read, and a limited
//! amount per compaction. Entries are keyed by (file number, offset) and never go stale, because file numbers are not
//! reused. An obsolete table's blocks are evicted eagerly to free their space, even while a reader still uses it.
//!
//! - Its locks are internal and never held during an `Env` operation: readers call `get`, read the file, then call
//!   `insert`. Two readers may read the same block at once; both get the same bytes.
//! - Sharding and hashing are deterministic, so evictions depend only on the call sequence and simulations replay.
//! - Scan resistant (CLOCK-Pro, by `quick_cache`): a block read once does not displace one read often.
//! - Partitions have priority over data blocks. The exception is the last level when not all partitions fit, because
//!   reads of that level would evict the partitions that every lookup needs.

use super::early_reads::ColdGauge;
use crate::base::hash::FixedHasher;
use crate::base::prefetch::prefetch_lines;
use crate::base::sorted_map::SortedSet;
use crate::lsm::files::corruption::CorruptionState;
use crate::lsm::metrics::striped::StripedCounter;
use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};
use std::any::Any;
use std::fmt;
use std::hash::BuildHasherDefault;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Number of shards. A block larger than a shard is not cached.
const SHARDS_MAX: usize = 16;
/// Per-entry memory overhead for the key, handle and list links.
const ENTRY_OVERHEAD_BYTES: u64 = 96;
/// Typical block size, used to estimate how many entries the cache will hold.
const BLOCK_BYTES_TYPICAL: u64 = 4096;
/// The cache lines at the start of a typical block that a search reads.
const COLUMN_LINES: usize = 5;

type Key = (u64, u64);

enum CacheEntry {
    Block(Bytes),
    /// A decoded partition and its size in bytes. The type is erased because it is defined in a higher layer.
    Partition(Arc<dyn Any + Send + Sync>, usize),
}

impl Clone for CacheEntry {
    #[inline]
    fn clone(&self) -> CacheEntry {
        match self {
            CacheEntry::Block(block) => {
                // Every hit is a clone. Load the block's columns while the CPU waits for its reference count.
                prefetch_lines(block, COLUMN_LINES);
                CacheEntry::Block(block.clone())
            }
            CacheEntry::Partition(partition, bytes) => CacheEntry::Partition(Arc::clone(partition), *bytes),
        }
    }
}

impl CacheEntry {
    #[inline]
    fn into_block(self) -> Option<Bytes> {
        match self {
            CacheEntry::Block(block) => Some(block),
            CacheEntry::Partition(..) => None,
        }
    }
}

/// A memory charge that is released on drop.
pub(in crate::lsm) struct Charge {
    sum: Arc<AtomicU64>,
    bytes: u64,
}

impl Charge {
    fn new(sum: &Arc<AtomicU64>, bytes: u64) -> Charge {
        sum.fetch_add(bytes, Ordering::Relaxed);
        Charge { sum: Arc::clone(sum), bytes }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.sum.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The cache's memory allowance. Its capacity is `bytes` minus the `lent_bytes` given to another cache.
#[derive(Default)]
struct Allotment {
    bytes: u64,
    lent_bytes: u64,
}

/// A size-limited cache of decompressed blocks. Clones share the same cache.
#[derive(Clone)]
pub struct BlockCache(Arc<Inner>);

#[derive(Default)]
struct Inner {
    /// `None` if the capacity is zero.
    cache: Option<Cache<Key, CacheEntry, EntryWeighter, BuildHasherDefault<FixedHasher>>>,
    allotment: Mutex<Allotment>,
    hits: StripedCounter,
    misses: StripedCounter,
    reads: AtomicU64,
    read_bytes: AtomicU64,
    partition_hits: StripedCounter,
    partition_misses: StripedCounter,
    holds_all_partitions: AtomicBool,
    /// Memory used by loaded partitions, and memory pinned by open tables outside the cache.
    partition_bytes: Arc<AtomicU64>,
    pinned_bytes: Arc<AtomicU64>,
    /// Per-cursor read-ahead limit, or 0 for the default.
    ahead_bytes_max: AtomicU64,
    /// Corruption counters. They live here because the cache is the only state that all of an engine's files share.
    damage: Arc<CorruptionState>,
    gauge: ColdGauge,
}

#[derive(Clone)]
struct EntryWeighter;

impl Weighter<Key, CacheEntry> for EntryWeighter {
    fn weight(&self, _: &Key, cached: &CacheEntry) -> u64 {
        let bytes = match cached {
            CacheEntry::Block(block) => block.len(),
            CacheEntry::Partition(_, bytes) => *bytes,
        };
        bytes as u64 + ENTRY_OVERHEAD_BYTES
    }
}

impl BlockCache {
    /// Creates a cache with the given capacity. A capacity of 0 disables it.
    pub fn new(capacity_bytes: u64) -> BlockCache {
        let items = usize::try_from(capacity_bytes / BLOCK_BYTES_TYPICAL).unwrap_or(usize::MAX).max(1);
        let options = OptionsBuilder::new()
            .shards(SHARDS_MAX)
            .estimated_items_capacity(items)
            .weight_capacity(capacity_bytes)
            .build()
            .expect("both capacities are set");
        let cache = (capacity_bytes > 0)
            .then(|| Cache::with_options(options, EntryWeighter, Default::default(), DefaultLifecycle::default()));
        let allotment = Mutex::new(Allotment { bytes: capacity_bytes, lent_bytes: 0 });
        BlockCache(Arc::new(Inner { cache, allotment, ..Inner::default() }))
    }

    pub(in crate::lsm) fn damage(&self) -> &Arc<CorruptionState> {
        &self.0.damage
    }

    #[inline]
    pub(in crate::lsm) fn gauge(&self) -> &ColdGauge {
        &self.0.gauge
    }

    /// Returns whether it pays to start the reads of one more lookup early, and if so charges for that.
    #[inline]
    pub(crate) fn admit_early_read(&self) -> bool {
        self.0.gauge.admit(1)
    }

    /// Changes the capacity, evicting blocks as needed. A disabled cache stays disabled.
    pub fn set_capacity(&self, capacity_bytes: u64) {
        self.update_allotment(|allotment| allotment.bytes = capacity_bytes);
    }

    /// Gives up `lent_bytes` of the capacity to another cache.
    pub fn lend(&self, lent_bytes: u64) {
        self.update_allotment(|allotment| allotment.lent_bytes = lent_bytes);
    }

    fn update_allotment(&self, change: impl FnOnce(&mut Allotment)) {
        let Some(cache) = &self.0.cache else { return };
        let mut allotment = self.0.allotment.lock();
        let before = allotment.bytes.saturating_sub(allotment.lent_bytes);
        change(&mut allotment);

        let capacity_bytes = allotment.bytes.saturating_sub(allotment.lent_bytes);
        if capacity_bytes != before {
            cache.set_capacity(capacity_bytes);
        }
    }

    /// Returns the block at `offset` of file `file_no` if it is cached, and counts the lookup.
    pub fn get(&self, file_no: u64, offset: u64) -> Option<Bytes> {
        self.get_on(0, file_no, offset)
    }

    /// Like [`get`](Self::get), but counts the lookup in the counter shard for `lane`.
    pub(in crate::lsm) fn get_on(&self, lane: usize, file_no: u64, offset: u64) -> Option<Bytes> {
        let found = self.0.cache.as_ref()?.get(&(file_no, offset));
        let counter = if found.is_some() { &self.0.hits } else { &self.0.misses };
        counter.add(lane, 1);
        found?.into_block()
    }

    /// Like [`get_on`](Self::get_on), but does not count a miss, because the caller then repeats the lookup.
    pub(in crate::lsm) fn get_if_cached(&self, lane: usize, file_no: u64, offset: u64) -> Option<Bytes> {
        let found = self.0.cache.as_ref()?.get(&(file_no, offset))?;
        self.0.hits.add(lane, 1);
        found.into_block()
    }

    /// Returns the block if it is cached, without counting the lookup or refreshing the entry.
    pub fn peek(&self, file_no: u64, offset: u64) -> Option<Bytes> {
        self.0.cache.as_ref()?.peek(&(file_no, offset))?.into_block()
    }

    /// Inserts a block, which must not be a slice of a larger allocation.
    pub fn insert(&self, file_no: u64, offset: u64, block: Bytes) {
        if let Some(cache) = &self.0.cache {
            cache.insert((file_no, offset), CacheEntry::Block(block));
        }
    }

    /// Warms the cache with a copy of `block`, unless that could evict other entries or exceed `bytes_max`. Returns
    /// whether it was inserted.
    pub(in crate::lsm) fn insert_if_room(&self, file_no: u64, offset: u64, block: &[u8], bytes_max: u64) -> bool {
        // Leave headroom, because shards fill unevenly. A cache that holds only a few blocks is never warmed.
        let has_room = self.bytes() + (SHARDS_MAX * block.len()) as u64 <= bytes_max.min(self.capacity_bytes() / 4 * 3);
        if has_room {
            self.insert(file_no, offset, Bytes::copy_from_slice(block));
        }
        has_room
    }

    /// Evicts a block that will not be needed again.
    pub fn forget(&self, file_no: u64, offset: u64) {
        if let Some(cache) = &self.0.cache {
            cache.remove(&(file_no, offset));
        }
    }

    /// Evicts everything cached for the given files. Scans the whole cache.
    pub(in crate::lsm) fn forget_files(&self, file_numbers: &SortedSet<u64>) {
        if let Some(cache) = &self.0.cache
            && !file_numbers.is_empty()
        {
            cache.retain(|(file_no, _), _| !file_numbers.contains(file_no));
        }
    }

    /// Returns a cached partition. The lookup is only counted, and only refreshes the entry, if `lane` is given.
    #[inline]
    pub(in crate::lsm) fn partition<P: Any + Send + Sync>(
        &self,
        lane: Option<usize>,
        file_no: u64,
        offset: u64,
    ) -> Option<Arc<P>> {
        let cache = self.0.cache.as_ref()?;
        let found = match lane {
            Some(lane) => {
                let found = cache.get(&(file_no, offset));
                let counter = if found.is_some() { &self.0.partition_hits } else { &self.0.partition_misses };
                counter.add(lane, 1);
                found
            }
            None => cache.peek(&(file_no, offset)),
        };

        match found? {
            CacheEntry::Partition(partition, _) => partition.downcast().ok(),
            CacheEntry::Block(_) => None,
        }
    }

    /// Inserts a partition that takes `bytes` of memory.
    pub(in crate::lsm) fn insert_partition(
        &self,
        key: (u64, u64),
        partition: Arc<dyn Any + Send + Sync>,
        bytes: usize,
        is_last_level: bool,
    ) {
        let Some(cache) = &self.0.cache else { return };
        cache.insert(key, CacheEntry::Partition(partition, bytes));
        if !is_last_level || self.0.holds_all_partitions.load(Ordering::Relaxed) {
            // Register a hit, so that the partition is evicted later than blocks that have none.
            cache.get(&key);
        }
    }

    /// Sets whether the cache is large enough to hold every table's partitions.
    pub(in crate::lsm) fn set_holds_all_partitions(&self, holds_all: bool) {
        self.0.holds_all_partitions.store(holds_all, Ordering::Relaxed);
    }

    /// Returns the partition hit and miss counts.
    pub(in crate::lsm) fn partition_lookups(&self) -> (u64, u64) {
        (self.0.partition_hits.get(), self.0.partition_misses.get())
    }

    /// Accounts for a loaded partition's memory until the returned charge is dropped.
    pub(in crate::lsm) fn charge_partition(&self, bytes: u64) -> Charge {
        Charge::new(&self.0.partition_bytes, bytes)
    }

    pub(in crate::lsm) fn partition_bytes(&self) -> u64 {
        self.0.partition_bytes.load(Ordering::Relaxed)
    }

    /// Accounts for memory pinned by an open table until the returned charge is dropped.
    pub(in crate::lsm) fn charge_pinned(&self, bytes: u64) -> Charge {
        Charge::new(&self.0.pinned_bytes, bytes)
    }

    pub(in crate::lsm) fn pinned_bytes(&self) -> u64 {
        self.0.pinned_bytes.load(Ordering::Relaxed)
    }

    /// Sets the read-ahead limit for table cursors.
    pub(in crate::lsm) fn set_ahead_bytes_max(&self, bytes: Option<u64>) {
        self.0.ahead_bytes_max.store(bytes.unwrap_or(0), Ordering::Relaxed);
    }

    pub(in crate::lsm) fn ahead_bytes_max(&self) -> Option<u64> {
        Some(self.0.ahead_bytes_max.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
    }

    /// Returns the number of block cache hits.
    pub fn hits(&self) -> u64 {
        self.0.hits.get()
    }

    /// Returns the number of block cache misses.
    pub fn misses(&self) -> u64 {
        self.0.misses.get()
    }

    /// Records one disk read that fetched `bytes` of data blocks.
    pub(in crate::lsm) fn count_read(&self, bytes: u64) {
        self.0.reads.fetch_add(1, Ordering::Relaxed);
        self.0.read_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the number of disk reads for data blocks.
    pub fn reads(&self) -> u64 {
        self.0.reads.load(Ordering::Relaxed)
    }

    /// Returns the number of data block bytes read from disk.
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
    fn respects_capacity_and_counts_lookups() {
        let cache = BlockCache::new(1 << 20);
        assert!(cache.get(1, 0).is_none());
        cache.insert(1, 0, Bytes::from_static(b"block"));
        assert_eq!(cache.get(1, 0).as_deref(), Some(&b"block"[..]));
        assert!(cache.get(2, 0).is_none() && cache.get(1, 4096).is_none());
        assert_eq!((cache.hits(), cache.misses()), (1, 3));
        for index in 0..4096u64 {
            cache.insert(2, index * 4096, vec![0; 4096].into());
        }

        assert!(cache.bytes() <= cache.capacity_bytes());
        cache.set_capacity(1 << 16);
        assert!(cache.bytes() > 0 && cache.bytes() <= 1 << 16 && cache.capacity_bytes() == 1 << 16);
        for index in 0..4096u64 {
            cache.forget(2, index * 4096);
        }
        assert!((0..4096u64).all(|index| cache.peek(2, index * 4096).is_none()));
    }

    #[test]
    fn eviction_is_deterministic() {
        let run = || {
            let cache = BlockCache::new(100_000);
            for index in 0..500u64 {
                cache.insert(index % 7, index * 64, vec![0; (index * 37 % 4096) as usize].into());
                cache.get(index % 5, index * 11 % 500 * 64);
            }
            (0..500u64).filter(|index| cache.peek(index % 7, index * 64).is_some()).collect::<Vec<_>>()
        };
        let kept = run();
        assert!(!kept.is_empty() && kept.len() < 500);
        assert_eq!(kept, run());
    }

    #[test]
    fn a_zero_capacity_cache_works() {
        let cache = BlockCache::new(0);
        cache.insert(1, 0, Bytes::from_static(b"block"));
        assert!(cache.get(1, 0).is_none());
        assert_eq!(cache.bytes(), 0);
    }
}

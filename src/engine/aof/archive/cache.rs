//! [`BlockCache`], a size-bounded in-memory cache of decoded blocks from archived segments.
//!
//! Called by readers on any thread. The lock is held for a map operation, never during a read of the archive.
//!
//! **Eviction:** examines the `EVICTION_CANDIDATES` least recently used blocks and evicts the first whose segment has
//! no reader. If all of these segments have readers, it evicts the least recently used block. Blocks returned to a
//! reader stay valid after an eviction.
//!
//! **Invariants:** the counted bytes are the sum of the blocks' sizes, and at most the limit. A block's content never
//! changes. **Checked by** `eviction_is_lru_and_takes_blocks_of_active_readers_last`.

use crate::aof::knobs;
use crate::base::sorted_map::SortedMap;
use aidb_env::Mutex;
use bytes::Bytes;
use std::sync::atomic::{AtomicU64, Ordering};

/// A segment number and a block number.
type BlockId = (u64, u64);

#[derive(Default)]
struct Table {
    blocks: SortedMap<BlockId, (Bytes, u64)>,
    /// Block IDs, ordered by last use.
    lru: SortedMap<u64, BlockId>,
    clock: u64,
    bytes: usize,
}

/// Block cache statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheStats {
    /// Blocks found in the cache.
    pub hits: u64,
    /// Blocks not found.
    pub misses: u64,
    /// Total size of the cached blocks.
    pub bytes: u64,
}

/// An LRU cache of decoded blocks, keyed by segment and block number.
pub struct BlockCache {
    table: Mutex<Table>,
    bytes_max: usize,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl BlockCache {
    /// Creates a cache that holds up to `bytes_max` bytes of blocks. A size of 0 disables it.
    pub fn new(bytes_max: usize) -> BlockCache {
        let table = Mutex::new(Table::default());
        BlockCache { table, bytes_max, hits: AtomicU64::new(0), misses: AtomicU64::new(0) }
    }

    /// Returns the limit in bytes.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Returns block `number` of `segment`.
    pub fn get(&self, segment: u64, number: u64) -> Option<Bytes> {
        let found = self.table.lock().touch((segment, number));
        let counter = if found.is_some() { &self.hits } else { &self.misses };
        counter.fetch_add(1, Ordering::Relaxed);
        found
    }

    /// Returns true if block `number` of `segment` is cached, without counting or refreshing it.
    pub fn contains(&self, segment: u64, number: u64) -> bool {
        self.table.lock().blocks.contains_key(&(segment, number))
    }

    /// Inserts a block. Eviction avoids segments for which `has_reader` returns true.
    pub fn put(&self, segment: u64, number: u64, block: Bytes, has_reader: &dyn Fn(u64) -> bool) {
        if block.len() > self.bytes_max {
            return;
        }
        let mut table = self.table.lock();
        if table.touch((segment, number)).is_some() {
            return;
        }

        while table.bytes + block.len() > self.bytes_max {
            let candidates = knobs::EVICTION_CANDIDATES.cap(table.lru.len());
            let oldest = || table.lru.values().take(candidates);
            let victim = oldest().find(|id| !has_reader(id.0)).or(oldest().next()).copied();
            let Some(victim) = victim else { break };
            table.remove(victim);
        }

        table.clock += 1;
        let clock = table.clock;
        table.bytes += block.len();
        table.lru.insert(clock, (segment, number));
        table.blocks.insert((segment, number), (block, clock));
        assert!(table.bytes <= self.bytes_max && table.lru.len() == table.blocks.len(), "the cache is bounded");
    }

    /// Removes all blocks of `segment`.
    pub fn forget(&self, segment: u64) {
        let mut table = self.table.lock();
        let ids: Vec<BlockId> = table.blocks.range((segment, 0)..=(segment, u64::MAX)).map(|(id, _)| *id).collect();
        for id in ids {
            table.remove(id);
        }
    }

    /// Returns the counters.
    pub fn stats(&self) -> CacheStats {
        CacheStats {
            hits: self.hits.load(Ordering::Relaxed),
            misses: self.misses.load(Ordering::Relaxed),
            bytes: self.table.lock().bytes as u64,
        }
    }
}

impl Table {
    fn touch(&mut self, id: BlockId) -> Option<Bytes> {
        let (block, last_used) = self.blocks.get_mut(&id)?;
        self.clock += 1;
        self.lru.remove(last_used);
        self.lru.insert(self.clock, id);
        *last_used = self.clock;
        Some(block.clone())
    }

    fn remove(&mut self, id: BlockId) {
        if let Some((block, last_used)) = self.blocks.remove(&id) {
            self.lru.remove(&last_used);
            self.bytes -= block.len();
        }
    }
}

impl std::fmt::Debug for BlockCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "BlockCache({:?})", self.stats())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(byte: u8) -> Bytes {
        Bytes::from(vec![byte; 100])
    }

    #[test]
    fn eviction_is_lru_and_takes_blocks_of_active_readers_last() {
        let cache = BlockCache::new(399);
        for number in 0..3 {
            cache.put(1, number, block(number as u8), &|_| false);
        }

        assert_eq!(cache.get(1, 0), Some(block(0)));
        cache.put(2, 0, block(9), &|_| false);
        assert_eq!((cache.get(1, 1), cache.get(1, 2)), (None, Some(block(2))));
        // The least recently used blocks are 1/0, 2/0, 1/2, and segment 1 has a reader.
        cache.put(3, 0, block(8), &|segment| segment == 1);
        assert_eq!((cache.contains(1, 0), cache.contains(2, 0)), (true, false));
        cache.put(3, 1, block(7), &|_| true);
        assert_eq!((cache.contains(1, 0), cache.contains(1, 2)), (false, true));
        cache.forget(3);
        assert_eq!(cache.stats(), CacheStats { hits: 2, misses: 1, bytes: 100 });
        cache.put(4, 0, Bytes::from(vec![0; 400]), &|_| false);
        assert_eq!(cache.stats().bytes, 100);
        let none = BlockCache::new(0);
        none.put(1, 0, block(1), &|_| false);
        assert_eq!(none.get(1, 0), None);
    }
}

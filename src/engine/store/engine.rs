//! [`EngineStore`]: a [`Store`] over the AiDb engine.
//!
//! **Durability:** every write reaches the operating system before it returns, so it survives a process crash. The
//! caller decides when to sync, which protects against power loss.
//!
//! **Memory:** as the [record cache](super::cache) grows, it borrows up to half of the engine's block cache, but never
//! the share for index partitions.

use super::cache::RecordCache;
use super::memory::Partition;
use super::{EngineSlice, FixedStore, Position, Store, Walk};
use crate::base::Result;
use crate::base::release::Need;
use crate::lsm::estimate::RangeTotals;
use crate::lsm::{CommitInfo, Cursor, DB, Durability, ReadOnly, Snapshot, Value, WriteBatch, WriteOptions};
use crate::store::{Peers, Readers};
use aidb_env::hooks;
use aidb_env::planted;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The engine takes ownership of a write's buffer, so the caller gets a new one of the same size, up to this limit.
const SPARE_BYTES_MAX: usize = 16 << 10;
/// Number of increments in which the block cache lends memory to the record cache.
const LOAN_STEPS: usize = 16;
/// A scan of at least this many entries first looks at the metadata of the tables in its range.
const LONG_SCAN_ENTRIES_MIN: u64 = 256;
/// A shorter scan always fills the cache, because the next one starts in the same blocks of each sorted run.
const UNCACHED_SCAN_BYTES_MIN: u64 = 1 << 20;

/// Stores databases in an engine.
pub struct EngineStore {
    engine: DB,
    cache: Option<RecordCache>,
    /// Bytes borrowed from the block cache.
    lent: AtomicUsize,
}

impl EngineStore {
    /// Creates a store over `engine`, which must hold no other data: any other keys would be misread as database
    /// entries.
    pub fn new(engine: DB) -> EngineStore {
        EngineStore { engine, cache: None, lent: AtomicUsize::new(0) }
    }

    /// Like [`new`](Self::new), but with a record cache. Only `Databases` may use the
    /// store or write to the engine.
    pub fn with_cache(engine: DB) -> EngineStore {
        let cache = RecordCache::new(engine.env().clone());
        cache.resize(engine.spare_cache_bytes() / 2);
        EngineStore { cache: Some(cache), ..EngineStore::new(engine) }
    }

    /// Like [`DB::set_memory`], with `cache_bytes` shared between the block and record caches.
    pub fn set_memory(&self, memtable_bytes: usize, cache_bytes: usize) -> Result<()> {
        self.engine.set_memory(memtable_bytes, cache_bytes)?;
        self.follow_engine();
        Ok(())
    }

    /// Resizes the record cache to its share of the engine's cache, which tracks the memory budget.
    pub fn follow_engine(&self) {
        let Some(cache) = &self.cache else { return };
        let bytes_max = self.engine.spare_cache_bytes() / 2;
        if bytes_max != cache.bytes_max() {
            cache.adjust(bytes_max);
            self.set_lent(cache.held_bytes().min(bytes_max));
        }
    }

    fn set_lent(&self, lent: usize) {
        self.lent.store(lent, Ordering::Relaxed);
        self.engine.block_cache().lend(lent as u64);
    }

    /// Returns the record cache size in bytes, which is not included in the engine's statistics.
    pub fn cached_bytes(&self) -> usize {
        self.cache.as_ref().map_or(0, RecordCache::held_bytes)
    }

    /// Resizes the block cache when the record cache moves out of its current increment.
    #[inline]
    fn lend(&self, cache: &RecordCache) {
        let bytes_max = cache.bytes_max();
        let lent = self.lent.load(Ordering::Relaxed);
        let held = cache.held_bytes().min(bytes_max);
        let step = bytes_max.div_ceil(LOAN_STEPS);
        if held > lent || held + 2 * step < lent {
            self.set_lent((held + step).min(bytes_max));
        }
    }

    /// Applies `writes` to the cache, then calls `commit` to write them to the engine.
    fn write_with(
        &self,
        writes: &mut WriteBatch,
        commit: impl FnOnce(WriteBatch) -> Result<CommitInfo>,
    ) -> Result<Position> {
        let next = WriteBatch::with_capacity(writes.bytes().min(SPARE_BYTES_MAX).next_power_of_two());
        if let Some(cache) = &self.cache {
            cache.apply(writes);
            self.lend(cache);
        }
        let written = commit(std::mem::replace(writes, next));

        // The cache was already updated, so it is stale if the write failed.
        let is_cache_stale = written.is_err();
        planted!("cmd_refused_record_cached" => let is_cache_stale = false);
        if is_cache_stale && let Some(cache) = &self.cache {
            cache.clear();
        }
        Ok(Position(written?.lsn.0))
    }

    /// Returns the totals of a range, if computing them costs much less than scanning `count` entries.
    fn totals_for_scan(&self, from: &[u8], to: &[u8], count: usize) -> Option<RangeTotals> {
        let is_long = count as u64 >= hooks::limit("cmd.long_scan_entries", LONG_SCAN_ENTRIES_MIN);
        if is_long { self.engine.range_totals(from, to, count / 4) } else { None }
    }

    /// Returns the engine, for its statistics.
    pub fn engine(&self) -> &DB {
        &self.engine
    }
}

impl Store for EngineStore {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        match &self.cache {
            Some(cache) if Partition::of(key).has_records() => {
                cache.get_or(key, || self.engine.get(key).inspect(|_| self.lend(cache)))
            }
            _ => self.engine.get(key),
        }
    }

    fn prefetch(&self, key: &[u8]) -> bool {
        self.cache.as_ref().is_some_and(|cache| cache.contains(key)) || self.engine.prefetch(key)
    }

    fn peek(&self, key: &[u8]) -> Result<Option<Value>> {
        self.cache
            .as_ref()
            .and_then(|cache| cache.peek(key))
            .map_or_else(|| self.engine.get(key), |record| Ok(Some(record)))
    }

    fn take_garbage(&self) -> Option<Box<dyn Send>> {
        self.cache.as_ref()?.garbage.take()
    }

    fn warm(&self, keys: &[&[u8]]) {
        if let Some(cache) = &self.cache {
            cache.warm(keys);
        }
        self.engine.warm(keys.iter().copied());
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        EngineWalk::begin(self.engine.scan(from, to).into_cursor()?, backward)
    }

    fn walk_once<'s>(&'s self, from: &[u8], to: &[u8], count: usize) -> Result<Box<dyn Walk + 's>> {
        // A range that fits in the cache is worth caching for the next scan.
        let bypasses_cache = self.totals_for_scan(from, to, count).is_some_and(|totals| {
            let scanned_bytes = (totals.table_bytes / totals.entries.max(1)).saturating_mul(count as u64);
            scanned_bytes >= hooks::limit("cmd.uncached_scan_bytes", UNCACHED_SCAN_BYTES_MIN)
                && totals.table_bytes > self.engine.block_cache().capacity_bytes()
        });

        let entries = self.engine.scan(from, to);
        let entries = if bypasses_cache { entries.without_caching() } else { entries };
        EngineWalk::begin(entries.into_cursor()?, false)
    }

    fn horizon(&self, from: &[u8], to: &[u8], live_max: usize, dead_max: usize) -> Result<Option<Vec<u8>>> {
        // Searching for the horizon reads the same entries as the scan that follows.
        if self.totals_for_scan(from, to, live_max).is_some_and(|totals| totals.tombstones < dead_max as u64) {
            return Ok(None);
        }
        self.engine.scan(from, to).horizon(live_max, dead_max)
    }

    fn write(&self, writes: &mut WriteBatch) -> Result<Position> {
        let options = WriteOptions { durability: Some(Durability::Os) };
        self.write_with(writes, |batch| self.engine.write_opt(batch, options))
    }

    fn write_in_order(&self, writes: &mut WriteBatch, ordered: &mut dyn FnMut()) -> Result<Position> {
        if writes.is_empty() {
            return self.write(writes);
        }
        self.write_with(writes, |batch| self.engine.write_in_order(batch, ordered))
    }

    fn await_ordered(&self) {
        self.engine.await_ordered();
    }

    fn stale_keys(&self) -> Result<Vec<Vec<u8>>> {
        self.cache.as_ref().map_or(Ok(Vec::new()), |cache| cache.stale_keys(|key| self.engine.get(key)))
    }

    fn sync_to(&self, position: Position) -> Result<()> {
        let mut end = CommitInfo::default().lsn;
        end.0 = position.0;
        self.engine.sync_to(end)
    }

    fn sync(&self) -> Result<()> {
        planted!("cmd_reply_before_sync" => return Ok(()));
        self.engine.persist(Durability::Sync)
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        Ok(Arc::new(FrozenEngine(self.engine.snapshot())))
    }

    fn memory_budget(&self) -> Option<u64> {
        self.engine.memory_budget()
    }

    fn readers(&self) -> Readers {
        Readers::of(&self.engine, Peers::None)
    }

    fn require(&self, need: Need<'_>) -> Result<()> {
        self.engine.require(need)
    }

    fn persistent(&self) -> bool {
        true
    }
}

/// A read-only snapshot of an engine.
struct FrozenEngine(Snapshot);

impl FixedStore for FrozenEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        self.0.get(key)
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        EngineWalk::begin(self.0.scan(from, to).into_cursor()?, backward)
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        Ok(Arc::new(FrozenEngine(self.0.clone())))
    }

    fn slice(&self) -> Option<EngineSlice> {
        Some(EngineSlice { prefix: Vec::new(), seq: self.0.seq() })
    }
}

/// Read-only access to a stopped server's databases.
pub struct StoppedEngine(pub ReadOnly);

impl FixedStore for StoppedEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        self.0.get(key)
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        EngineWalk::begin(self.0.scan(from, to).into_cursor()?, backward)
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        Ok(Arc::new(StoppedEngine(self.0.clone())))
    }
}

/// An earlier snapshot, read from a copy of its engine.
#[derive(Clone)]
pub struct SliceStore {
    engine: ReadOnly,
    prefix: Vec<u8>,
}

impl SliceStore {
    pub fn new(engine: &ReadOnly, slice: &EngineSlice) -> SliceStore {
        SliceStore { engine: engine.as_of(slice.seq), prefix: slice.prefix.clone() }
    }
}

impl FixedStore for SliceStore {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        self.engine.get([&self.prefix, key].concat())
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        let entries = self.engine.scan([&self.prefix, from].concat(), [&self.prefix, to].concat());
        Ok(Box::new(SliceWalk { walk: EngineWalk::begin(entries.into_cursor()?, backward)?, prefix: &self.prefix }))
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        Ok(Arc::new(self.clone()))
    }
}

struct SliceWalk<'s> {
    walk: Box<dyn Walk + 's>,
    prefix: &'s [u8],
}

impl Walk for SliceWalk<'_> {
    fn key(&self) -> Option<&[u8]> {
        self.walk.key().map(|key| &key[self.prefix.len()..])
    }

    fn value(&self) -> Result<&[u8]> {
        self.walk.value()
    }

    fn next(&mut self) -> Result<()> {
        self.walk.next()
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        self.walk.seek(&[self.prefix, key].concat())
    }
}

struct EngineWalk {
    cursor: Cursor,
    backward: bool,
}

impl EngineWalk {
    fn begin<'s>(mut cursor: Cursor, backward: bool) -> Result<Box<dyn Walk + 's>> {
        if backward {
            cursor.seek_to_last()?;
        } else {
            cursor.seek_to_first()?;
        }
        Ok(Box::new(EngineWalk { cursor, backward }))
    }
}

impl Walk for EngineWalk {
    fn key(&self) -> Option<&[u8]> {
        self.cursor.valid().then(|| self.cursor.key())
    }

    fn value(&self) -> Result<&[u8]> {
        self.cursor.value()
    }

    fn next(&mut self) -> Result<()> {
        if self.backward { self.cursor.prev() } else { self.cursor.next() }
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        if self.backward { self.cursor.seek_for_prev(key) } else { self.cursor.seek(key) }
    }
}

//! [`PositionFilter`]: a bitmap of the positions at which keys may match a pattern, shared by the calls of a `SCAN`.
//!
//! Each bit covers an equal range of positions, which holds about one key if memory allows. A filter is only a cache:
//! cursors do not refer to it, and a scan that loses it starts another one.
//!
//! **Invariant:** a complete filter covers every matching key, so any scan may use it, wherever and whenever it began.
//! A filter is registered before it reads the index, and a commit reports its new keys after its write, so each key is
//! seen by at least one of them. **Tripped by** `cmd_filter_misses_new_key`.
//!
//! **Limits:** 32 filters, whose bitmaps take up to 8 MiB each and together a quarter of the memory pool's shared limit.

use super::RecordKeys;
use crate::command::db::batch::keys::record_range;
use crate::command::model::format::RECORD_PREFIX_BYTES;
use crate::command::model::glob;
use crate::command::store::{Store, Walk};
use aidb_engine::base::Result;
use aidb_engine::base::memory_pool::{MemoryPool, Reservation};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const FILTERS_MAX: usize = 32;
/// Bounds on the size of a bitmap, in 64-bit words. The memory pool may allow less than the minimum.
const WORDS_MIN: u64 = 4 << 10;
const WORDS_MAX: u64 = 1 << 20;
/// A filter is freed after this long without use.
const IDLE_MS_MAX: u64 = 60_000;
/// A filter that was used this recently is not replaced, so that many concurrent scans do not keep evicting each other.
const PROTECTED_MS: u64 = 1000;

/// How much of the index a filter has read.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum FilterProgress {
    /// The store key of the next entry, and the number of matches before it.
    Partial(Vec<u8>, u64),
    Complete,
    /// So many keys match that reading all records is cheaper.
    Abandoned,
}

/// The positions at which the keys of one epoch (database generation) may match a pattern.
pub(super) struct PositionFilter {
    epoch: u32,
    pattern: Vec<u8>,
    prefix: Vec<u8>,
    /// Bit `n` covers the positions from `first + (n << shift)`.
    first: u64,
    shift: u32,
    words: Vec<AtomicU64>,
    pub(super) progress: Mutex<FilterProgress>,
    used_ms: AtomicU64,
    _memory: Reservation,
}

impl PositionFilter {
    /// Creates a filter for about `keys` keys at `positions`, whose length is a power of two. Returns `None` if the
    /// pool is short of memory.
    pub(super) fn new(
        epoch: u32,
        pattern: &[u8],
        positions: &Range<u64>,
        keys: u64,
        pool: &Arc<MemoryPool>,
    ) -> Option<PositionFilter> {
        // The prefix is a second copy of the pattern.
        let bytes_max = (pool.shared_limit() / 4 / FILTERS_MAX).checked_sub(2 * pattern.len())?;
        let wanted = (keys / 16).clamp(WORDS_MIN, WORDS_MAX) as usize;
        let words = 1_usize << wanted.min(bytes_max / size_of::<u64>()).checked_ilog2()?;
        let mut memory = pool.reservation();
        if !memory.try_resize(words * size_of::<u64>() + 2 * pattern.len()) {
            return None;
        }

        Some(PositionFilter {
            epoch,
            pattern: pattern.to_vec(),
            prefix: glob::literal_prefix(pattern).0,
            first: positions.start,
            shift: (positions.end - positions.start).ilog2() - (words * 64).ilog2(),
            words: (0..words).map(|_| AtomicU64::new(0)).collect(),
            progress: Mutex::new(FilterProgress::Partial(Vec::new(), 0)),
            used_ms: AtomicU64::new(0),
            _memory: memory,
        })
    }

    fn is_for(&self, epoch: u32, pattern: &[u8]) -> bool {
        self.epoch == epoch && self.pattern == pattern
    }

    fn idle_ms(&self, now_ms: u64) -> u64 {
        now_ms.abs_diff(self.used_ms.load(Relaxed))
    }

    pub(super) fn insert(&self, position: u64) {
        let bit = (position - self.first) >> self.shift;
        self.words[(bit / 64) as usize].fetch_or(1 << (bit % 64), Relaxed);
    }

    /// Returns the first range of positions, at or after `from`, that may contain a match.
    pub(super) fn next_range(&self, from: u64) -> Option<Range<u64>> {
        let mut bit = (from - self.first) >> self.shift;
        loop {
            let rest = self.words.get((bit / 64) as usize)?.load(Relaxed) >> (bit % 64);
            if rest != 0 {
                let start = self.first + ((bit + u64::from(rest.trailing_zeros())) << self.shift);
                return Some(start.max(from)..start + (1 << self.shift));
            }
            bit = (bit / 64 + 1) * 64;
        }
    }
}

/// The filters of the scans in progress.
#[derive(Default)]
pub(in crate::command::db) struct PositionFilters(Mutex<Vec<Arc<PositionFilter>>>);

impl PositionFilters {
    pub(super) fn find(&self, epoch: u32, pattern: &[u8], now_ms: u64) -> Option<Arc<PositionFilter>> {
        let filter = self.0.lock().iter().find(|filter| filter.is_for(epoch, pattern))?.clone();
        filter.used_ms.store(now_ms, Relaxed);
        Some(filter)
    }

    /// Registers the filter that `create` returns, unless all places are in use.
    pub(super) fn add(&self, now_ms: u64, create: &dyn Fn() -> Option<PositionFilter>) -> Option<Arc<PositionFilter>> {
        let mut filters = self.0.lock();
        if filters.len() == FILTERS_MAX {
            let oldest = (0..FILTERS_MAX).max_by_key(|at| filters[*at].idle_ms(now_ms))?;
            if filters[oldest].idle_ms(now_ms) < PROTECTED_MS {
                return None;
            }
            filters.swap_remove(oldest);
        }

        // Commits must not wait while a large bitmap is zeroed.
        drop(filters);
        let filter = Arc::new(create()?);
        filter.used_ms.store(now_ms, Relaxed);

        let mut filters = self.0.lock();
        if filters.len() == FILTERS_MAX {
            return None;
        }
        filters.push(filter.clone());
        Some(filter)
    }

    /// Adds the keys that a commit has created. Comparing only the prefix keeps this cheap, and errs on the safe side.
    pub(in crate::command::db) fn insert_created(&self, created: &RecordKeys) {
        if created.len() == 0 {
            return;
        }
        for filter in self.0.lock().iter() {
            for (position, raw) in created.iter() {
                if raw[RECORD_PREFIX_BYTES..].starts_with(&filter.prefix) {
                    filter.insert(position);
                }
            }
        }
    }

    pub(super) fn remove(&self, epoch: u32, pattern: &[u8]) {
        self.0.lock().retain(|filter| !filter.is_for(epoch, pattern));
    }

    pub(super) fn remove_idle(&self, now_ms: u64) {
        self.0.lock().retain(|filter| filter.idle_ms(now_ms) < IDLE_MS_MAX);
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}

/// Iterates over the records that a complete filter lets through. Each range gets its own iterator, because seeking a
/// shared one to a deleted key would step over all tombstones up to the next live record.
pub(super) struct FilteredWalk<'s> {
    store: &'s dyn Store,
    filter: Arc<PositionFilter>,
    /// The positions after the current range.
    remaining: Range<u64>,
    current: Option<Box<dyn Walk + 's>>,
}

impl<'s> FilteredWalk<'s> {
    /// `positions` must not end within one of the filter's ranges.
    pub(super) fn begin(store: &'s dyn Store, filter: Arc<PositionFilter>, positions: Range<u64>) -> Result<Self> {
        let mut walk = FilteredWalk { store, filter, remaining: positions, current: None };
        walk.skip_empty_ranges()?;
        Ok(walk)
    }

    fn skip_empty_ranges(&mut self) -> Result<()> {
        while self.key().is_none()
            && let Some(range) = self.filter.next_range(self.remaining.start)
            && range.start < self.remaining.end
        {
            let (low, high) = record_range(self.filter.epoch, &range);
            self.current = Some(self.store.walk(&low, &high, false)?);
            self.remaining.start = range.end;
        }
        Ok(())
    }
}

impl Walk for FilteredWalk<'_> {
    fn key(&self) -> Option<&[u8]> {
        self.current.as_ref()?.key()
    }

    fn value(&self) -> Result<&[u8]> {
        self.current.as_ref().expect("the walk has not ended").value()
    }

    fn next(&mut self) -> Result<()> {
        self.current.as_mut().expect("the walk has not ended").next()?;
        self.skip_empty_ranges()
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        while self.key().is_some_and(|current| current < key) {
            self.next()?;
        }
        Ok(())
    }
}

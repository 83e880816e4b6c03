//! [`AccessSketch`] approximates how recently or how often each on-disk key was used, so that reads write nothing.
//!
//! It works like a count-min sketch with conservative updates. Each key hashes to two cells, an access warms both, and
//! the colder one is the estimate. A cell holds a timestamp under an LRU policy, a [decaying access counter](Uses)
//! under an LFU policy, and 0 until it is first used.
//!
//! Collisions only make cold keys look warmer. With far more keys than cells, hot keys are therefore still protected,
//! while the order among cold ones approaches random. Racing updates may lose an access, which is harmless.

use crate::command::model::eviction::{Frequency, Uses};
use aidb_engine::base::hash::scatter;
use std::sync::atomic::{AtomicU32, Ordering};

/// Timestamp resolution. Seconds would be too coarse for a small cache under load. Timestamps wrap after two years.
const TICK_MS: u64 = 16;
/// A timestamp up to this far ahead (three days) is a newer access or a clock adjustment, rather than very old.
const FUTURE_TICKS: u32 = 1 << 24;

/// A fixed-size table of key accesses. Each method takes the LFU settings, or `None` to track recency.
pub(super) struct AccessSketch(Box<[AtomicU32]>);

impl AccessSketch {
    pub(super) fn new(bytes: usize) -> AccessSketch {
        AccessSketch((0..(bytes / size_of::<AtomicU32>()).max(1)).map(|_| AtomicU32::new(0)).collect())
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.0)
    }

    pub(super) fn clear(&self) {
        for cell in &self.0 {
            cell.store(0, Ordering::Relaxed);
        }
    }

    fn cells(&self, hash: u64) -> [&AtomicU32; 2] {
        [hash >> 32, hash & u64::from(u32::MAX)].map(|half| &self.0[((half * self.0.len() as u64) >> 32) as usize])
    }

    /// Records an access to the key with this `hash`.
    pub(super) fn note(&self, hash: u64, now_ms: u64, lfu: Option<Frequency>, seed: u64) {
        let warmed = if lfu.is_some() {
            let uses = Uses::new(now_ms, lfu);
            let again = uses.again(self.estimate(hash, now_ms, lfu), scatter(seed ^ hash));
            // A new key looks like one whose counter has decayed, and both start over from the initial count.
            std::cmp::min_by_key(again, uses.first(), |touch| uses.eviction_rank(*touch))
        } else {
            ((now_ms / TICK_MS) as u32).max(1)
        };

        for cell in self.cells(hash) {
            let old = cell.load(Ordering::Relaxed);
            if old != warmed && coldness(old, now_ms, lfu) >= coldness(warmed, now_ms, lfu) {
                cell.store(warmed, Ordering::Relaxed);
            }
        }
    }

    /// Returns the colder of a key's cells.
    pub(super) fn estimate(&self, hash: u64, now_ms: u64, lfu: Option<Frequency>) -> u32 {
        let [first, second] = self.cells(hash).map(|cell| cell.load(Ordering::Relaxed));
        std::cmp::max_by_key(first, second, |cell| coldness(*cell, now_ms, lfu))
    }

    /// Returns a key's eviction rank. Keys with a higher rank are evicted first.
    pub(super) fn rank(&self, hash: u64, now_ms: u64, lfu: Option<Frequency>) -> u32 {
        coldness(self.estimate(hash, now_ms, lfu), now_ms, lfu)
    }
}

fn coldness(cell: u32, now_ms: u64, lfu: Option<Frequency>) -> u32 {
    if cell == 0 {
        return u32::MAX;
    }
    if lfu.is_some() {
        return Uses::new(now_ms, lfu).eviction_rank(cell);
    }
    let age = ((now_ms / TICK_MS) as u32).wrapping_sub(cell);
    if age > u32::MAX - FUTURE_TICKS { 0 } else { age }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recency_survives_a_timestamp_wrap() {
        let wrap_ms = TICK_MS << 32;
        let sketch = AccessSketch::new(1 << 12);
        for (key, at_ms) in [(1, wrap_ms - 160), (2, wrap_ms + 160), (3, wrap_ms + 999)] {
            sketch.note(scatter(key), at_ms, None, 0);
        }
        assert_eq!([1, 2, 3, 4].map(|key| sketch.rank(scatter(key), wrap_ms + 320, None)), [30, 10, 0, u32::MAX]);
    }

    #[test]
    fn hot_keys_stand_out_among_more_keys_than_cells() {
        for lfu in [None, Some(Frequency::default())] {
            let sketch = AccessSketch::new(1 << 12);
            let mut now_ms = 1 << 40;
            for key in 10..5000 {
                now_ms += TICK_MS;
                sketch.note(scatter(key), now_ms, lfu, key << 20);
                sketch.note(scatter(key % 10), now_ms, lfu, key << 20);
            }

            let rank = |key| sketch.rank(scatter(key), now_ms, lfu);
            let coldest_hot = (0..10).map(rank).max().unwrap();
            assert!((10..5000).filter(|key| rank(*key) <= coldest_hot).count() < 100, "{lfu:?}");
        }
    }
}

//! [`LastUses`]: approximate access times of on-disk keys, for `OBJECT IDLETIME`.
//!
//! A fixed-size table is indexed by the low bits of the key hash, so a collision can make a key appear recently used.
//! This is rare while there are fewer keys than entries. The table is not persistent: a key not accessed since the
//! restart counts as idle since then.
//!
//! Eviction needs more precision, so `maxdisk` adds an [`AccessSketch`], which costs more memory and time per access.

use super::access_sketch::AccessSketch;
use super::uses::{pack, unpack};
use crate::command::model::eviction::{Frequency, Uses};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

const SLOTS: usize = 1 << 16;

/// Last access times in Unix seconds, indexed by key hash.
pub(in crate::command::db) struct LastUses {
    /// When any key was first accessed.
    first: AtomicU32,
    last: Box<[AtomicU32]>,
    /// The packed settings of an LFU policy, or 0 for other policies.
    lfu: AtomicU64,
    sketch: OnceLock<AccessSketch>,
}

impl Default for LastUses {
    fn default() -> LastUses {
        LastUses {
            first: AtomicU32::new(0),
            last: (0..SLOTS).map(|_| AtomicU32::new(0)).collect(),
            lfu: AtomicU64::new(0),
            sketch: OnceLock::new(),
        }
    }
}

impl LastUses {
    /// Selects LFU tracking, or LRU for `None`. Switching between them discards the sketch's history.
    pub(super) fn set_lfu(&self, lfu: Option<Frequency>) {
        let was_lfu = self.lfu.swap(lfu.map_or(0, pack), Ordering::Relaxed) != 0;
        if was_lfu != lfu.is_some()
            && let Some(sketch) = self.sketch.get()
        {
            sketch.clear();
        }
    }

    pub(super) fn lfu(&self) -> Option<Frequency> {
        unpack(self.lfu.load(Ordering::Relaxed))
    }

    /// Allocates the sketch if it does not exist yet.
    pub(in crate::command::db) fn enable_sketch(&self, bytes: usize) {
        self.sketch.get_or_init(|| AccessSketch::new(bytes));
    }

    pub(in crate::command::db) fn sketch_bytes(&self) -> usize {
        self.sketch.get().map_or(0, AccessSketch::bytes)
    }

    /// Returns a key's eviction rank, which is higher for colder keys.
    pub(super) fn rank(&self, hash: u64, now_ms: u64) -> u32 {
        self.sketch.get().map_or(0, |sketch| sketch.rank(hash, now_ms, self.lfu()))
    }

    /// Returns a key's LFU counter, if it is tracked.
    pub(super) fn frequency(&self, hash: u64, now_ms: u64) -> Option<u32> {
        let lfu = self.lfu();
        Uses::new(now_ms, lfu).frequency(self.sketch.get()?.estimate(hash, now_ms, lfu))
    }

    /// Records a use. `seed` drives the probabilistic LFU counter.
    #[inline]
    pub(in crate::command::db) fn note(&self, hash: u64, now_ms: u64, seed: u64) {
        if let Some(sketch) = self.sketch.get() {
            sketch.note(hash, now_ms, self.lfu(), seed);
        }

        let now = (now_ms / 1000) as u32;
        self.last[hash as usize % SLOTS].store(now, Ordering::Relaxed);
        if self.first.load(Ordering::Relaxed) == 0 {
            self.first.store(now, Ordering::Relaxed);
        }
    }

    /// Returns a key's idle time, capped at the time since any key was first accessed.
    pub(super) fn idle_seconds(&self, hash: u64, now_ms: u64) -> u32 {
        let now = (now_ms / 1000) as u32;
        let last = self.last[hash as usize % SLOTS].load(Ordering::Relaxed);
        let first = self.first.load(Ordering::Relaxed);
        now.saturating_sub(last.max(first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_falls_back_to_the_first_access_of_any_key() {
        let uses = LastUses::default();
        uses.note(7, 1_000, 0);
        uses.note(8, 5_000, 0);
        assert_eq!([7, 8, 9].map(|hash| uses.idle_seconds(hash, 9_000)), [8, 4, 8]);
    }
}

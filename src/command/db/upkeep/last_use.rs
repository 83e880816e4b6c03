//! [`LastUses`]: approximate access times of on-disk keys, for `OBJECT IDLETIME`.
//!
//! A fixed-size table is indexed by the low bits of the key hash, so a collision can make a key appear recently used.
//! This is rare while there are fewer keys than entries. The table is not persistent: a key not accessed since the
//! restart counts as idle since then.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

const SLOTS: usize = 1 << 16;

/// Last access times in Unix seconds, indexed by key hash.
pub(in crate::command::db) struct LastUses {
    /// The first use of any key.
    first: AtomicU32,
    last: Box<[AtomicU32]>,
    /// Whether the selected policy needs the frequency of uses, which this table does not have.
    wants_frequency: AtomicBool,
}

impl Default for LastUses {
    fn default() -> LastUses {
        LastUses {
            first: AtomicU32::new(0),
            last: (0..SLOTS).map(|_| AtomicU32::new(0)).collect(),
            wants_frequency: AtomicBool::new(false),
        }
    }
}

impl LastUses {
    pub(super) fn set_wants_frequency(&self, wants: bool) {
        self.wants_frequency.store(wants, Ordering::Relaxed);
    }

    pub(super) fn wants_frequency(&self) -> bool {
        self.wants_frequency.load(Ordering::Relaxed)
    }

    /// Records a use.
    #[inline]
    pub(in crate::command::db) fn note(&self, hash: u64, now_ms: u64) {
        let now = (now_ms / 1000) as u32;
        self.last[hash as usize % SLOTS].store(now, Ordering::Relaxed);
        if self.first.load(Ordering::Relaxed) == 0 {
            self.first.store(now, Ordering::Relaxed);
        }
    }

    /// Returns the seconds since the last use of a key, or at most since the first use of any key.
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
        uses.note(7, 1_000);
        uses.note(8, 5_000);
        assert_eq!([7, 8, 9].map(|hash| uses.idle_seconds(hash, 9_000)), [8, 4, 8]);
    }
}

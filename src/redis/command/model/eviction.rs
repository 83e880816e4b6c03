//! The `maxmemory-policy` eviction policies and their per-entry access metadata.
//!
//! A *touch* is a 32-bit value that the in-memory store keeps for each entry and updates on every access.
//!
//! | policy | bits | content |
//! |---|---|---|
//! | frequency (`lfu`) | upper 24 | last access time, in minutes since 1970 |
//! | | lower 8 | probabilistic access counter, which grows more slowly as it rises and decays while idle |
//! | all others | 32 | last access time, in seconds since 1970 |
//!
//! After a switch between LRU and LFU, touches have little meaning until the keys are used again. All functions here
//! are pure, so that a simulated server evicts the same keys each time.
//!
//! Source: `evict.c` of Redis 7.0, for names and figures.

/// How to choose the key to evict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum By {
    /// Never evict, and reject commands that need more memory.
    #[default]
    Nothing,
    /// The least recently used key.
    LastUse,
    /// The least frequently used key.
    Frequency,
    /// The key that expires first.
    Expiry,
    /// A random key.
    Chance,
}

/// An eviction policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Whether only keys with an expiry may be evicted.
    pub volatile: bool,
    /// How to choose the key to evict.
    pub by: By,
}

const fn policy(volatile: bool, by: By) -> Policy {
    Policy { volatile, by }
}

const POLICIES: [(&str, Policy); 8] = [
    ("volatile-lru", policy(true, By::LastUse)),
    ("volatile-lfu", policy(true, By::Frequency)),
    ("volatile-random", policy(true, By::Chance)),
    ("volatile-ttl", policy(true, By::Expiry)),
    ("allkeys-lru", policy(false, By::LastUse)),
    ("allkeys-lfu", policy(false, By::Frequency)),
    ("allkeys-random", policy(false, By::Chance)),
    ("noeviction", policy(false, By::Nothing)),
];

impl Policy {
    /// Looks up a policy by its setting value, ignoring case.
    pub fn find(name: &str) -> Option<Policy> {
        POLICIES.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, policy)| *policy)
    }
}

/// LFU counter settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frequency {
    /// `lfu-log-factor`: the higher it is, the more accesses it takes to increment the counter.
    pub log_factor: u32,
    /// `lfu-decay-time`: idle minutes per counter decrement; 0 disables decay.
    pub decay_minutes: u32,
}

impl Default for Frequency {
    fn default() -> Frequency {
        Frequency { log_factor: 10, decay_minutes: 1 }
    }
}

/// The memory limit and the eviction policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MaxMemory {
    /// The limit in bytes; 0 for none.
    pub bytes: u64,
    /// The policy.
    pub policy: Policy,
    /// The number of keys to sample for each evicted key.
    pub samples: usize,
    /// Counter settings, used only by the LFU policies.
    pub frequency: Frequency,
}

/// A new entry's initial counter, which keeps it from being evicted before it has had a chance to be used.
const COUNTER_INITIAL: u32 = 5;
const COUNTER_MAX: u32 = 255;
const MINUTE_MASK: u32 = (1 << 24) - 1;

/// Computes touches for accesses at a given time.
#[derive(Clone, Copy, Debug)]
pub struct Uses {
    now_seconds: u32,
    frequency: Option<Frequency>,
}

impl Uses {
    /// Creates an instance for `now_ms`. Pass `frequency` for an LFU policy.
    pub fn new(now_ms: u64, frequency: Option<Frequency>) -> Uses {
        Uses { now_seconds: (now_ms / 1000) as u32, frequency }
    }

    fn minute(self) -> u32 {
        (self.now_seconds / 60) & MINUTE_MASK
    }

    /// Returns the initial touch for a new entry.
    pub fn first(self) -> u32 {
        match self.frequency {
            None => self.now_seconds,
            Some(_) => self.minute() << 8 | COUNTER_INITIAL,
        }
    }

    /// Returns `touch` updated for one more access.
    #[inline]
    pub fn again(self, touch: u32, random: u64) -> u32 {
        let Some(Frequency { log_factor, .. }) = self.frequency else { return self.now_seconds };
        let counter = self.counter(touch);
        let hits_per_increment = u64::from(counter.saturating_sub(COUNTER_INITIAL)) * u64::from(log_factor) + 1;
        let increments = counter < COUNTER_MAX && random.is_multiple_of(hits_per_increment);
        self.minute() << 8 | (counter + u32::from(increments))
    }

    /// Returns the touch for an idle time, unless the policy is LFU.
    pub(in crate::command) fn idle(self, seconds: u32) -> Option<u32> {
        self.frequency.is_none().then(|| self.now_seconds.saturating_sub(seconds))
    }

    /// Returns the touch for a frequency, if the policy is LFU.
    pub(in crate::command) fn used(self, frequency: u8) -> Option<u32> {
        self.frequency.map(|_| self.minute() << 8 | u32::from(frequency))
    }

    /// Returns the seconds since the last use, unless the policy is LFU.
    pub fn idle_seconds(self, touch: u32) -> Option<u32> {
        self.frequency.is_none().then(|| self.now_seconds.saturating_sub(touch))
    }

    /// Returns the access frequency, from 0 to 255, if the policy is LFU.
    pub fn frequency(self, touch: u32) -> Option<u32> {
        self.frequency.map(|_| self.counter(touch))
    }

    /// Returns a touch's LFU counter with decay applied.
    fn counter(self, touch: u32) -> u32 {
        let decay = self.frequency.map_or(0, |frequency| frequency.decay_minutes);
        let minutes = self.minute().wrapping_sub(touch >> 8) & MINUTE_MASK;
        (touch & COUNTER_MAX).saturating_sub(minutes.checked_div(decay).unwrap_or(0))
    }

    /// Returns a touch's eviction rank. Higher ranks are evicted first.
    pub(in crate::command) fn eviction_rank(self, touch: u32) -> u32 {
        self.frequency(touch).map_or(!touch, |counter| COUNTER_MAX - counter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_engine::base::hash::scatter;

    #[test]
    fn touches_record_the_last_access_in_seconds() {
        let at = |seconds: u64| Uses::new(seconds * 1000, None);
        let touch = at(1_700_000_000).again(at(5).first(), 7);
        assert_eq!(at(1_700_000_042).idle_seconds(touch), Some(42));
        assert_eq!(at(1_699_999_999).idle_seconds(touch), Some(0), "the clock went back");
        assert!(
            at(0).eviction_rank(at(1).first()) > at(0).eviction_rank(at(2).first()),
            "older keys are evicted first"
        );
    }

    /// The hit counts and approximate counter values come from the Redis documentation for `lfu-log-factor`.
    #[test]
    fn lfu_counter_grows_logarithmically_and_decays() {
        for (log_factor, hits, expected) in
            [(0, 100, 105), (1, 1000, 49), (10, 1000, 18), (10, 100_000, 142), (100, 100_000, 49)]
        {
            let uses = Uses::new(0, Some(Frequency { log_factor, decay_minutes: 1 }));
            let counter =
                uses.frequency((0..hits).fold(uses.first(), |touch, hit| uses.again(touch, scatter(hit)))).unwrap();
            assert!(counter.abs_diff(expected) <= 5 + expected / 5, "factor {log_factor}, {hits} hits: {counter}");
        }
        let frequency = Some(Frequency { log_factor: 0, decay_minutes: 2 });
        let touch = (0..20).fold(Uses::new(0, frequency).first(), |touch, _| Uses::new(0, frequency).again(touch, 0));
        let after = |minutes: u64| Uses::new(minutes * 60_000, frequency).frequency(touch);
        assert_eq!([after(0), after(1), after(10), after(100)], [Some(25), Some(25), Some(20), Some(0)]);
    }
}

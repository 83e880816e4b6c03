//! [`RateLimiter`]: a shared write rate limit for flushes and compactions.
//!
//! Jobs report their output in chunks and sleep, holding no lock, when they exceed the rate.
//!
//! - Flushes have priority: their writes delay compactions, but not the other way round.
//! - While a writer is stalled, and when the engine closes, the limit is lifted.
//!
//! For each job type, the limiter tracks the time until which the allowance is spent. Idle time earns no burst credit.

use crate::env::{Env, Mono, Mutex};
use crate::lsm::core::state::Core;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Bytes written between two checks.
const CHUNK_BYTES: u64 = 64 << 10;
/// Longest sleep before checking whether the limit was lifted.
const SLEEP_MAX: Duration = Duration::from_millis(10);

/// The source of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lsm) enum Writer {
    Flush,
    Compaction,
}

/// The time until which each job type's allowance is spent.
#[derive(Clone, Copy, Debug)]
struct Paid {
    flushes: Mono,
    all: Mono,
}

impl Paid {
    /// Adds `cost` of `writer` at `now`, and returns the time until which the writer must sleep.
    fn add(&mut self, writer: Writer, cost: Duration, now: Mono) -> Mono {
        let later = |paid: &mut Mono| *paid = (*paid).max(now).after(cost);
        later(&mut self.all);
        match writer {
            Writer::Compaction => self.all,
            Writer::Flush => {
                later(&mut self.flushes);
                self.flushes
            }
        }
    }
}

/// Limits the write rate of flushes and compactions.
pub(in crate::lsm) struct RateLimiter<E: Env> {
    /// The rate; 0 for no limit.
    bytes_per_second: AtomicU64,
    paid: Mutex<E, Paid>,
}

impl<E: Env> RateLimiter<E> {
    pub(in crate::lsm) fn new(env: &E, bytes_per_second: u64) -> RateLimiter<E> {
        let now = env.now();
        RateLimiter {
            bytes_per_second: bytes_per_second.into(),
            paid: Mutex::<E, _>::new(Paid { flushes: now, all: now }),
        }
    }

    pub(in crate::lsm) fn set_rate(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Charges `bytes` to `writer`, and sleeps as long as the rate limit requires.
    fn pay(&self, core: &Core<E>, writer: Writer, bytes: u64) {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        if rate == 0 {
            return;
        }
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(rate);
        let cost = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        let until = self.paid.lock().add(writer, cost, core.env.now());

        loop {
            let left = until.since(core.env.now());
            if left.is_zero() || core.stopping() {
                return;
            }

            if core.stall.has_stopped_writers() {
                core.env.reached("lsm.rate_lifted");
                let now = core.env.now();
                *self.paid.lock() = Paid { flushes: now, all: now };
                return;
            }

            core.env.reached("lsm.rate_limited");
            core.env.sleep(left.min(SLEEP_MAX));
        }
    }
}

/// The write progress of one flush or compaction.
pub(in crate::lsm) struct LimitedWrites {
    writer: Writer,
    /// Bytes of entries since the last check.
    entries: u64,
    /// Bytes of tables already reported to the limiter.
    reported: u64,
}

impl LimitedWrites {
    pub(in crate::lsm) fn new(writer: Writer) -> LimitedWrites {
        LimitedWrites { writer, entries: 0, reported: 0 }
    }

    /// Counts an entry of `bytes`. `written` returns the current length of the tables. Sleeps if the rate is exceeded.
    #[inline]
    pub(in crate::lsm) fn keep<E: Env>(&mut self, core: &Core<E>, bytes: usize, written: impl FnOnce() -> u64) {
        self.entries += bytes as u64;
        // Report even without a limit, so that one that is set later is not charged for earlier output.
        if self.entries >= CHUNK_BYTES {
            self.entries = 0;
            let written = written();
            core.limiter.pay(core, self.writer, written.saturating_sub(self.reported));
            self.reported = self.reported.max(written);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compactions_wait_for_flushes_and_not_the_other_way_round() {
        let start = Mono::default();
        let second = Duration::from_secs(1);
        let mut paid = Paid { flushes: start, all: start };
        assert_eq!(paid.add(Writer::Compaction, 3 * second, start), start.after(3 * second));
        assert_eq!(paid.add(Writer::Flush, second, start), start.after(second));
        assert_eq!(paid.add(Writer::Compaction, second, start), start.after(5 * second));
        // Unused time is not saved up.
        let later = start.after(60 * second);
        assert_eq!(paid.add(Writer::Flush, second, later), later.after(second));
        assert_eq!(paid.add(Writer::Compaction, second, later), later.after(2 * second));
    }
}

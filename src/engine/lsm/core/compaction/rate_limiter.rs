//! [`RateLimiter`]: a shared write rate limit for flushes and compactions.
//!
//! Jobs report their output in chunks and sleep, holding no lock, when they exceed the rate.
//!
//! - Flushes have priority: their writes delay compactions, but not the other way round.
//! - While a writer is stalled, and when the engine closes, the limit is lifted.
//!
//! For each job type, the limiter tracks the time until which the allowance is spent. Idle time earns no burst credit.

use crate::lsm::config::knobs;
use crate::lsm::core::state::Core;
use aidb_env::{Env, Mono, Mutex, hooks, threads};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Longest sleep before checking whether the limit was lifted.
const SLEEP_MAX: Duration = Duration::from_millis(10);

/// The kind of job that is writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lsm) enum Writer {
    Flush,
    Compaction,
}

/// The earliest time at which each kind of job may write again.
#[derive(Clone, Copy, Debug)]
struct NextWrite {
    flushes: Mono,
    all: Mono,
}

impl NextWrite {
    /// Charges `cost` to `writer`, and returns when it may continue.
    fn add(&mut self, writer: Writer, cost: Duration, now: Mono) -> Mono {
        let later = |next_write: &mut Mono| *next_write = (*next_write).max(now).after(cost);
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
pub(in crate::lsm) struct RateLimiter {
    /// The rate limit, or 0 if unlimited.
    bytes_per_second: AtomicU64,
    next_write: Mutex<NextWrite>,
}

impl RateLimiter {
    pub(in crate::lsm) fn new(env: &Env, bytes_per_second: u64) -> RateLimiter {
        let now = env.now();
        RateLimiter {
            bytes_per_second: bytes_per_second.into(),
            next_write: Mutex::new(NextWrite { flushes: now, all: now }),
        }
    }

    pub(in crate::lsm) fn set_rate(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Charges `bytes` to `writer`, and sleeps as long as the rate limit requires.
    fn acquire(&self, core: &Core, writer: Writer, bytes: u64) {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        if rate == 0 {
            return;
        }
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(rate);
        let cost = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        let until = self.next_write.lock().add(writer, cost, core.env.now());

        loop {
            let remaining = until.since(core.env.now());
            if remaining.is_zero() || core.stopping() {
                return;
            }

            if core.stall.has_stopped_writers() {
                hooks::reached("lsm.rate_lifted");
                let now = core.env.now();
                *self.next_write.lock() = NextWrite { flushes: now, all: now };
                return;
            }

            hooks::reached("lsm.rate_limited");
            core.env.sleep(remaining.min(SLEEP_MAX));
        }
    }
}

/// Applies the rate limit to one flush or compaction.
pub(in crate::lsm) struct LimitedWrites {
    writer: Writer,
    /// Uncompressed bytes added since the last call to the limiter.
    unchecked_bytes: u64,
    /// Output bytes already reported to the limiter.
    reported: u64,
}

impl LimitedWrites {
    pub(in crate::lsm) fn new(writer: Writer) -> LimitedWrites {
        LimitedWrites { writer, unchecked_bytes: 0, reported: 0 }
    }

    /// Counts an entry that is `bytes` long, and sleeps if the job is over the rate limit. `written` must return the
    /// total output size so far.
    #[inline]
    pub(in crate::lsm) fn charge(&mut self, core: &Core, bytes: usize, written: impl FnOnce() -> u64) {
        self.unchecked_bytes += bytes as u64;
        // Report even without a limit, so that one that is set later is not charged for earlier output.
        if knobs::RATE_LIMIT_CHUNK_BYTES.is_reached(self.unchecked_bytes) {
            self.unchecked_bytes = 0;
            threads::share_cpu();
            let written = written();
            core.limiter.acquire(core, self.writer, written.saturating_sub(self.reported));
            self.reported = self.reported.max(written);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flushes_have_priority_over_compactions() {
        let start = Mono::default();
        let second = Duration::from_secs(1);
        let mut next_write = NextWrite { flushes: start, all: start };
        assert_eq!(next_write.add(Writer::Compaction, 3 * second, start), start.after(3 * second));
        assert_eq!(next_write.add(Writer::Flush, second, start), start.after(second));
        assert_eq!(next_write.add(Writer::Compaction, second, start), start.after(5 * second));
        // Idle time does not earn burst credit.
        let later = start.after(60 * second);
        assert_eq!(next_write.add(Writer::Flush, second, later), later.after(second));
        assert_eq!(next_write.add(Writer::Compaction, second, later), later.after(2 * second));
    }
}

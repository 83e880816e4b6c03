//! [`Clock`]: the clock used for TTL expiry, in microseconds since 1970-01-01 UTC.
//!
//! It is initialized from the wall clock and then advances with the engine's uptime. The wall clock can be wrong, for
//! example on a board without a battery that boots in 1970, or when an operator briefly sets the wrong year. It is
//! therefore only used to measure how long the database was closed.
//!
//! **A leap** is an apparent downtime of more than a year, which is either an old backup or a clock error. Readers
//! honor the leap, but flushes, compactions and the MANIFEST ignore it. The affected values are thus hidden rather than
//! deleted, and reappear if the wall clock is correct at the next open. The first commit that stores a timestamp
//! [accepts](Clock::trust) the leap permanently.
//!
//! **Invariants**
//! - While the engine is open, wall clock jumps do not affect when a value expires.
//! - The clock never runs backward, except to undo a leap that was not accepted. After a crash it resumes from the last
//!   reading in the MANIFEST, which can yield an earlier time if the wall clock was set back in between.
//! - A value expires at the latest when the engine has been open for its time to live.
//!
//! **Tripped by** `ttl_clock_goes_back`. **Checked by**
//! `steps_of_the_wall_clock_change_nothing_while_the_engine_is_open` and
//! `a_wrong_wall_clock_neither_drops_nor_keeps_values`.
//!
//! **Limit:** a wall clock error of less than a year at open goes undetected.

use crate::base::Result;
use aidb_env::Env;
use aidb_env::planted;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A longer apparent downtime counts as a leap, because the wall clock may have been wrong at either end.
const DOWNTIME_MAX: u64 = 365 * 86_400_000_000;
/// A smaller difference between the two clocks is not recorded.
const SKEW_MIN: u64 = 1_000_000;

/// Simultaneous readings of the TTL clock and the wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lsm) struct Reading {
    /// The TTL clock reading, or 0 if unknown.
    time: u64,
    wall: u64,
}

impl Reading {
    /// Returns a reading at which the TTL clock equals the wall clock.
    pub(in crate::lsm) fn begin(wall: u64) -> Reading {
        Reading { time: wall, wall }
    }

    /// Decodes a reading from the fields `clock` and `wall` of a version edit.
    pub(in crate::lsm) fn of(clock: Option<u64>, wall: Option<u64>) -> Option<Reading> {
        clock.map(|time| Reading { time, wall: wall.unwrap_or(time) })
    }

    /// Returns the fields `clock` and `wall` of a version edit.
    pub(in crate::lsm) fn fields(self) -> (Option<u64>, Option<u64>) {
        (Some(self.time), (self.time.abs_diff(self.wall) >= SKEW_MIN).then_some(self.wall))
    }

    /// Returns the time to resume from if the wall clock shows `wall` on open, and how much of that is a leap.
    fn resume_at(self, wall: u64) -> (u64, u64) {
        let downtime = wall.saturating_sub(self.wall);
        match self.time {
            0 => (wall, 0),
            // The wall clock may have been behind at the last reading and corrected since, so never leap past it.
            time if downtime > DOWNTIME_MAX => {
                let leap = downtime.min(wall.saturating_sub(time));
                (time + leap, leap)
            }
            time => (time + downtime, 0),
        }
    }
}

/// The clock of an open engine.
#[derive(Debug, Default)]
pub(in crate::lsm) struct Clock {
    /// The offset from uptime to TTL time, using wrapping arithmetic.
    origin: AtomicU64,
    /// True if there may be expiring values. Until then, the clock always returns 0.
    used: AtomicBool,
    /// The size of the leap detected on open, or 0 once it has been accepted.
    leap: AtomicU64,
    /// How far the wall clock was ahead of the TTL clock before the leap, using wrapping arithmetic.
    wall_ahead: u64,
}

impl Clock {
    /// Creates a clock that resumes from `last`, which is `None` if no value has ever had a TTL.
    pub(in crate::lsm) fn new(env: &Env, last: Option<Reading>) -> Clock {
        let Some(last) = last else { return Clock::default() };
        let (time, leap) = last.resume_at(env.wall().0);
        let clock = Clock { leap: leap.into(), wall_ahead: last.wall.wrapping_sub(last.time), ..Clock::default() };
        clock.set(env, time);
        clock
    }

    /// Returns how far the clock may have jumped because of a wrong wall clock. Values that expired within that
    /// interval must not be deleted.
    pub(in crate::lsm) fn leap(&self) -> u64 {
        self.leap.load(Ordering::Acquire)
    }

    /// Returns how many microseconds the wall clock is ahead, or `None` if no value has ever had a TTL. Less than a
    /// second counts as zero, so that converted times do not jitter.
    pub(in crate::lsm) fn skew(&self, env: &Env) -> Option<i64> {
        let skew = self.is_used().then(|| env.wall().0.wrapping_sub(self.now(env)).cast_signed())?;
        Some(if skew.unsigned_abs() < SKEW_MIN { 0 } else { skew })
    }

    /// Accepts the leap. Call this once [`with_leap`](Self::with_leap) is recorded in the MANIFEST.
    pub(in crate::lsm) fn trust(&self) {
        self.leap.store(0, Ordering::Release);
    }

    /// Starts the clock after calling `record` to persist its first reading. Must be called before the first expiring
    /// value is written.
    ///
    /// # Errors
    /// Propagates any error from `record`, leaving the clock unchanged.
    pub(in crate::lsm) fn start(
        &self,
        env: &Env,
        record: impl FnOnce((Option<u64>, Option<u64>)) -> Result<()>,
    ) -> Result<()> {
        if !self.is_used() {
            let first = Reading::begin(env.wall().0);
            record(first.fields())?;
            self.set(env, first.time);
        }
        Ok(())
    }

    fn set(&self, env: &Env, time: u64) {
        let origin = time.wrapping_sub(uptime(env));
        // If threads race, the first one wins.
        let _ = self.origin.compare_exchange(0, origin, Ordering::AcqRel, Ordering::Acquire);
        self.used.store(true, Ordering::Release);
    }

    /// Returns true if there may be expiring values.
    pub(in crate::lsm) fn is_used(&self) -> bool {
        self.used.load(Ordering::Acquire)
    }

    /// Returns the current time, or 0 if nothing ever expires. A reader calls this after it has loaded its data
    /// sources.
    #[inline]
    pub(in crate::lsm) fn now(&self, env: &Env) -> u64 {
        if self.is_used() { self.read(env) } else { 0 }
    }

    /// Returns the fields `clock` and `wall` for the MANIFEST.
    pub(in crate::lsm) fn to_record(&self, env: &Env) -> (Option<u64>, Option<u64>) {
        match self.leap() {
            _ if !self.is_used() => (None, None),
            0 => self.with_leap(env),
            leap => {
                let time = self.read(env) - leap;
                Reading { time, wall: time.wrapping_add(self.wall_ahead) }.fields()
            }
        }
    }

    /// Like [`to_record`](Self::to_record), but includes the leap, as readers do.
    pub(in crate::lsm) fn with_leap(&self, env: &Env) -> (Option<u64>, Option<u64>) {
        Reading { time: self.read(env), wall: env.wall().0 }.fields()
    }

    #[cold]
    fn read(&self, env: &Env) -> u64 {
        planted!("ttl_clock_goes_back" => return env.wall().0);
        self.origin.load(Ordering::Acquire).wrapping_add(uptime(env))
    }
}

/// Returns the uptime in microseconds.
fn uptime(env: &Env) -> u64 {
    env.uptime().0 / 1000
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::test_env::TestEnv;

    const SECOND: u64 = 1_000_000;
    const YEAR: u64 = 365 * 86_400 * SECOND;
    const NOW: u64 = 56 * YEAR;

    /// Advances the uptime by `seconds`, sets the wall clock to `wall`, and reads the TTL clock.
    fn after(clock: &Clock, env: &TestEnv, seconds: u64, wall: u64) -> u64 {
        env.advance(seconds * 1_000_000_000);
        env.set_wall(wall);
        clock.now(env)
    }

    #[test]
    fn steps_of_the_wall_clock_change_nothing_while_the_engine_is_open() {
        let env = TestEnv::default();
        let clock = Clock::default();
        assert_eq!((clock.now(&env), clock.to_record(&env)), (0, (None, None)), "no value expires");
        env.set_wall(10 * SECOND);
        let mut recorded = None;
        let record = |fields| {
            recorded = Some(fields);
            Ok(())
        };
        clock.start(&env, record).unwrap();
        assert_eq!(recorded, Some((Some(10 * SECOND), None)));
        assert_eq!(after(&clock, &env, 5, NOW), 15 * SECOND, "the clock was set");
        assert_eq!(after(&clock, &env, 1, NOW + 10 * YEAR), 16 * SECOND, "a leap");
        assert_eq!(after(&clock, &env, 1, NOW + 2 * SECOND), 17 * SECOND, "and back");
        assert_eq!(clock.to_record(&env), (Some(17 * SECOND), Some(NOW + 2 * SECOND)));
    }

    #[test]
    fn downtime_is_measured_by_the_wall_clock() {
        let env = TestEnv::default();
        let opened = |last: Reading, wall: u64| {
            env.set_wall(wall);
            Clock::new(&env, Some(last)).now(&env)
        };
        let closed = Reading::begin(NOW);
        assert_eq!(opened(closed, NOW + 60 * SECOND), NOW + 60 * SECOND);
        assert_eq!(opened(closed, 7 * SECOND), NOW, "the machine booted in 1970");
        assert_eq!(opened(closed, NOW + 10 * YEAR), NOW + 10 * YEAR, "a leap");
        assert_eq!(opened(Reading { time: NOW, wall: 7 }, NOW + SECOND), NOW + SECOND, "the wall clock was corrected");
        let behind = Reading { time: 17 * SECOND, wall: NOW };
        assert_eq!(opened(behind, NOW + 60 * SECOND), 77 * SECOND, "the clock was set while the engine was open");
        assert_eq!(opened(Reading::begin(0), NOW), NOW, "unknown");
    }

    #[test]
    fn a_clock_reading_round_trips() {
        for reading in [Reading::begin(NOW), Reading { time: 17 * SECOND, wall: NOW }, Reading { time: NOW, wall: 0 }] {
            let (clock, wall) = reading.fields();
            assert_eq!(Reading::of(clock, wall), Some(reading));
        }
        assert_eq!(Reading { time: NOW, wall: NOW + 7 }.fields(), (Some(NOW), None));
        assert_eq!(Reading::of(None, None), None);
    }
}

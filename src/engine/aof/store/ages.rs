//! [`Ages`] computes record ages in a way that tolerates wall clock jumps.
//!
//! The background thread uses it under the retention lock. Records are stamped with the log's time, which is the wall
//! clock at append. That clock can be wrong: a board without a battery boots in 1970, or an operator briefly sets the
//! wrong year.
//!
//! **Invariants**
//! - When the wall clock jumps ahead, records appended since the store was opened do not become older.
//! - When it steps back for a while, records still expire. Ages are only corrected for jumps in the log's time, which
//!   never falls below the last record's timestamp.
//! - A record with a future time ages with the log's own time, which advances even while the wall clock is behind it.
//! - Once the clock is set, a time before 2020 means that the clock was not set at the append. If such a record
//!   predates the last open, it takes the age of the first later record that has a correct time.
//!
//! **Checked by** `a_forward_clock_jump_ages_no_record`, `retention_by_age_does_not_follow_a_clock_that_steps_back`,
//! `a_future_dated_record_ages_with_the_log` and `records_expire_although_the_clock_was_not_set_at_the_open`.
//!
//! **Limit:** jumps are forgotten when the store is closed.

use crate::aof::knobs;
use crate::aof::manifest::SegmentEntry;
use aidb_env::Mono;

/// 2020-01-01. An earlier time means that the clock has not been set.
const VALID_TIME_MIN: u64 = 1_577_836_800_000_000;
/// Minimum drift between the two clocks that counts as a jump, in microseconds.
const JUMP_MIN: u64 = 1_000_000;

/// The current time on both clocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Times {
    /// Wall clock time, in microseconds since 1970.
    pub(super) wall: u64,
    /// Log time, in the same unit.
    pub(super) log: u64,
}

/// Tracks forward jumps in log time so that they can be excluded from record ages.
#[derive(Debug, Default)]
pub(super) struct Ages {
    /// The log's time and the monotonic clock at the last comparison.
    last_sample: Option<(u64, Mono)>,
    /// Forward jumps, oldest first, as `(latest timestamp affected, jump size)`.
    jumps: Vec<(u64, u64)>,
}

impl Ages {
    /// Detects jumps by comparing log time with the monotonic clock. This should be called frequently.
    pub(super) fn observe(&mut self, log: u64, now: Mono) {
        let Some((before, at)) = self.last_sample.replace((log, now)) else { return };
        let expected = before + now.since(at).as_micros() as u64;
        if log > expected + JUMP_MIN {
            let ahead = log - expected;
            // This is a lower bound on the timestamps assigned after the jump.
            self.jumps.push((expected.max(before + ahead), ahead));
        }

        // A step backwards cancels earlier forward jumps, newest first.
        let mut back = expected.saturating_sub(log);
        while back > 0
            && let Some((_, ahead)) = self.jumps.last_mut()
        {
            let part = back.min(*ahead);
            *ahead -= part;
            back -= part;
            self.jumps.pop_if(|(_, ahead)| *ahead == 0);
        }

        if knobs::CLOCK_JUMPS_MAX.is_exceeded(self.jumps.len()) {
            let (_, ahead) = self.jumps.remove(0);
            self.jumps[0].1 += ahead;
        }
    }

    /// Returns true if a record with timestamp `ts` is more than `age` microseconds old.
    pub(super) fn is_expired(&self, ts: u64, age: u64, now: Times) -> bool {
        let jumps = self.jumps.iter().filter(|(at, _)| ts <= *at).map(|(_, ahead)| ahead);
        let by_log = now.log.saturating_sub(ts).saturating_sub(jumps.sum());
        // A future-dated record advances the log's time, so cap the age by the wall clock.
        let elapsed = now.wall.checked_sub(ts).map_or(by_log, |by_wall| by_wall.min(by_log));
        elapsed > age
    }

    /// Returns the base ID of the oldest segment that may still hold an unexpired record.
    pub(super) fn first_retained_id(&self, segments: &[SegmentEntry], age: u64, now: Times) -> u64 {
        let first_set = segments.iter().map(|segment| segment.base_ts).find(|ts| *ts >= VALID_TIME_MIN);
        // The next segment's base time is an upper bound on this segment's timestamps.
        let is_old = |next: &SegmentEntry| {
            let ts = next.base_ts;
            let is_known =
                ts >= VALID_TIME_MIN || now.wall < VALID_TIME_MIN || self.jumps.iter().any(|(at, _)| ts <= *at);
            let ts = if is_known { Some(ts) } else { first_set };
            ts.is_some_and(|ts| self.is_expired(ts, age, now))
        };
        let kept = segments.windows(2).find(|pair| !is_old(&pair[1]));
        kept.map(|pair| &pair[0]).or(segments.last()).map_or(0, |segment| segment.base_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;
    const YEAR: u64 = 365 * 86_400 * SECOND;
    const NOW: u64 = 56 * YEAR;

    /// Samples the clocks at `seconds` of uptime, with both wall and log time equal to `wall`.
    fn observe(ages: &mut Ages, wall: u64, seconds: u64) -> Times {
        ages.observe(wall, Mono(seconds * 1_000_000_000));
        Times { wall, log: wall }
    }

    #[test]
    fn a_forward_clock_jump_ages_no_record() {
        let mut ages = Ages::default();
        observe(&mut ages, 10 * SECOND, 10);
        let set = observe(&mut ages, NOW, 12);
        assert!(!ages.is_expired(11 * SECOND, 5 * SECOND, set), "a second old");
        let later = observe(&mut ages, NOW + 10 * SECOND, 22);
        assert!(ages.is_expired(11 * SECOND, 5 * SECOND, later), "eleven seconds old");
        assert!(ages.is_expired(NOW, 5 * SECOND, later) && !ages.is_expired(NOW + 6 * SECOND, 5 * SECOND, later));
    }

    #[test]
    fn one_wrong_reading_changes_nothing() {
        let mut ages = Ages::default();
        observe(&mut ages, NOW, 0);
        let wrong = observe(&mut ages, NOW + 10 * YEAR, 1);
        assert!(!ages.is_expired(NOW, 5 * SECOND, wrong));
        let right = observe(&mut ages, NOW + 8 * SECOND, 8);
        assert!(ages.is_expired(NOW, 5 * SECOND, right) && !ages.is_expired(NOW + 4 * SECOND, 5 * SECOND, right));
        assert_eq!(ages.jumps, []);
    }

    #[test]
    fn a_future_dated_record_ages_with_the_log() {
        let ages = Ages::default();
        let ahead = NOW + 10 * YEAR;
        let now = |elapsed| Times { wall: NOW, log: ahead + elapsed };
        assert!(
            !ages.is_expired(ahead, 5 * SECOND, now(5 * SECOND)) && ages.is_expired(ahead, 5 * SECOND, now(6 * SECOND))
        );
        assert!(!ages.is_expired(NOW - SECOND, 5 * SECOND, now(0)), "earlier records keep their real age");
    }

    #[test]
    fn many_clock_jumps_use_little_memory() {
        let mut ages = Ages::default();
        for year in 0..100 {
            observe(&mut ages, NOW + year * YEAR, year);
        }
        assert!(ages.jumps.len() <= knobs::CLOCK_JUMPS_MAX.get());
        let now = observe(&mut ages, NOW + 100 * YEAR, 100);
        assert!(!ages.is_expired(NOW, 101 * SECOND, now) && ages.is_expired(NOW, 99 * SECOND, now));
    }
}

//! [`LeaderTime`]: cluster time during one leader's term, which drives TTL expiry.
//!
//! The time follows the median of the node clocks and is stored with each write. If the median falls behind, the time
//! is slewed: it follows the leader's monotonic clock, one sixteenth slower, until the two meet. Keys therefore keep
//! expiring after the clocks are set back.
//!
//! **Clock dispute.** Two nodes that start with different clocks follow the earlier one, so the time may jump when the
//! third arrives. Deadlines set until then are *provisional*, and the leader delays the jump until it has shifted them
//! by the same amount.
//!
//! **Grace period.** Puts that refresh TTLs pile up while there is no leader, so a new leader briefly suspends expiry
//! to handle them first.
//!
//! **Invariant:** write timestamps never decrease. **Tripped by** `replicated_time_not_stored`.

use std::time::Duration;

use aidb_env::Mono;

/// While cluster time is ahead of the node clocks, it runs slow by `1 / SLEW_DIVISOR`.
const SLEW_DIVISOR: u32 = 16;
/// The grace period is the time since the last write divided by this, up to a limit, so it is short after a planned
/// leadership transfer.
const GRACE_DIVISOR: u32 = 4;
const GRACE_MAX: Duration = Duration::from_secs(1);
/// A clock that lags the stored time by more than this is considered wrong.
const CLOCK_LAG_MS_MAX: u64 = 1000;

/// A sample of the node clocks.
#[derive(Clone, Copy)]
pub(crate) struct ClockReading {
    /// The median clock, or the earlier one if there are two and they disagree.
    pub(crate) median_ms: u64,
    /// How far ahead the later clock is, or `None` once the nodes agree.
    pub(crate) dispute_ms: Option<u64>,
    pub(crate) at: Mono,
}

/// A leader's view of cluster time, which never runs backward.
#[derive(Default)]
pub(crate) struct LeaderTime {
    /// The last time taken from the store or the nodes' clocks, and the monotonic time at which it was taken.
    base_ms: u64,
    base_at: Mono,
    /// The cluster time at the last call or expiry, and the last persisted cluster time.
    now_ms: u64,
    stored_ms: u64,
    /// Keys with deadlines up to this time are invisible to all callers, even if they are still stored.
    expired_ms: u64,
    grace_until: Mono,
    is_in_grace: bool,
    is_disputed: bool,
    /// Whether the store may contain provisional deadlines.
    pub(crate) has_provisional: bool,
    /// The time jump that is deferred until those deadlines have been shifted.
    held_jump_ms: Option<u64>,
}

impl LeaderTime {
    /// Starts a new term's clock at `stored_ms`, the timestamp of the last write.
    pub(crate) fn after(stored_ms: u64, has_provisional: bool, now: Mono) -> LeaderTime {
        LeaderTime {
            base_ms: stored_ms,
            base_at: now,
            now_ms: stored_ms,
            stored_ms,
            expired_ms: stored_ms,
            has_provisional,
            ..LeaderTime::default()
        }
    }

    /// Starts the grace period.
    pub(crate) fn grant_grace(&mut self, clocks: ClockReading) {
        let idle = Duration::from_millis(self.best_estimate_ms(clocks).saturating_sub(self.stored_ms));
        self.grace_until = clocks.at.after((idle / GRACE_DIVISOR).min(GRACE_MAX));
    }

    /// Returns the median clock. During a dispute, returns the later clock instead if the earlier one is far behind the
    /// last write.
    fn best_estimate_ms(&self, clocks: ClockReading) -> u64 {
        match clocks.dispute_ms {
            Some(lead_ms) if clocks.median_ms + CLOCK_LAG_MS_MAX < self.stored_ms => clocks.median_ms + lead_ms,
            _ => clocks.median_ms,
        }
    }

    /// Advances cluster time using a new clock sample.
    pub(crate) fn advance(&mut self, clocks: ClockReading) {
        self.is_in_grace = clocks.at < self.grace_until;
        self.is_disputed = clocks.dispute_ms.is_some();
        if !self.is_in_grace {
            self.expired_ms = self.stored_ms;
        }

        let elapsed = clocks.at.since(self.base_at);
        let slewed = elapsed - elapsed / SLEW_DIVISOR;
        let slewed_ms = self.base_ms.saturating_add(slewed.as_millis() as u64);
        let best_ms = self.best_estimate_ms(clocks);
        self.now_ms = slewed_ms;
        self.held_jump_ms = None;

        if self.has_provisional && !self.is_disputed {
            // Shift the provisional deadlines first, or the jump would expire them early.
            self.held_jump_ms = Some(best_ms.saturating_sub(slewed_ms));
        } else if best_ms > slewed_ms {
            self.base_ms = best_ms;
            self.base_at = clocks.at;
            self.now_ms = best_ms;
        }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Returns the expiry cutoff for reads.
    pub(crate) fn expired_ms(&self) -> u64 {
        self.expired_ms
    }

    /// Returns the expiry cutoff for the next write.
    pub(crate) fn expiring_ms(&self) -> u64 {
        if self.is_in_grace { self.expired_ms } else { self.now_ms }
    }

    pub(crate) fn is_in_grace(&self) -> bool {
        self.is_in_grace
    }

    /// Returns whether cluster time may still jump, which makes new deadlines provisional.
    pub(crate) fn is_provisional(&self) -> bool {
        self.is_disputed || self.held_jump_ms.is_some()
    }

    /// Returns how far to shift the provisional deadlines, once the nodes agree on the time.
    pub(crate) fn held_jump_ms(&self) -> Option<u64> {
        self.held_jump_ms
    }

    /// Returns whether cluster time has advanced since it was last persisted.
    pub(crate) fn is_unstored(&self) -> bool {
        self.now_ms > self.stored_ms
    }

    /// Returns whether cluster time was persisted during the grace period.
    pub(crate) fn has_stored_in_grace(&self) -> bool {
        self.stored_ms > self.expired_ms
    }

    /// Records that a write has persisted the current cluster time.
    pub(crate) fn note_stored(&mut self) {
        assert!(self.now_ms >= self.stored_ms, "cluster time must be monotonic");
        self.stored_ms = self.now_ms;
        self.expired_ms = self.expiring_ms();
    }

    /// Hides due keys from reads although a full disk keeps the time from being persisted. The next leader shows such a
    /// key again if its clocks are still before the deadline.
    pub(crate) fn expire_unstored(&mut self) {
        self.expired_ms = self.expiring_ms();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn clocks(median_ms: u64, dispute_ms: Option<u64>, at_ms: u64) -> ClockReading {
        ClockReading { median_ms, dispute_ms, at: Mono(at_ms * 1_000_000) }
    }

    fn read(time: &mut LeaderTime, clocks: ClockReading) -> u64 {
        time.advance(clocks);
        time.now_ms()
    }

    #[test]
    fn time_slews_until_the_clocks_catch_up() {
        let mut time = LeaderTime::after(10_000, false, Mono(0));
        let times = [0, 1600, 16_000, 32_000].map(|ms| read(&mut time, clocks(9000 + ms, None, ms)));
        assert_eq!(times, [10_000, 11_500, 25_000, 41_000]);
    }

    #[test]
    fn dispute_ignores_clock_older_than_last_write() {
        let mut time = LeaderTime::after(2 * HOUR_MS, false, Mono(0));
        assert_eq!(read(&mut time, clocks(HOUR_MS + 20_000, Some(HOUR_MS), 0)), 2 * HOUR_MS + 20_000);
    }

    #[test]
    fn time_jump_waits_for_provisional_deadlines() {
        let mut time = LeaderTime::after(0, false, Mono(0));
        assert_eq!(read(&mut time, clocks(5000, Some(10_000), 0)), 5000);
        assert!(time.is_provisional());
        time.has_provisional = true;

        assert_eq!(read(&mut time, clocks(15_000, None, 0)), 5000);
        assert_eq!(time.held_jump_ms(), Some(10_000));
        time.has_provisional = false;
        assert_eq!(read(&mut time, clocks(15_000, None, 0)), 15_000);
        assert!(!time.is_provisional());
    }

    #[test]
    fn no_key_expires_during_grace_period() {
        let mut time = LeaderTime::after(1000, false, Mono(0));
        time.grant_grace(clocks(7000, None, 0));
        let expired = [0, 999, 1000].map(|ms| {
            time.advance(clocks(7000 + ms, None, ms));
            time.note_stored();
            time.expired_ms()
        });
        assert_eq!(expired, [1000, 1000, 8000]);
    }
}

//! [`WriteThrottle`] computes the delay that keeps writes within their rate limit.
//!
//! Each write is charged at the rate in effect when it happens, so lowering the rate does not cause a long sleep for
//! earlier writes. Only the commit leader uses the throttle.

use std::time::Duration;

/// Shortest sleep; smaller debts are added up first.
const DELAY_MIN: Duration = Duration::from_millis(1);
/// Longest sleep, whatever the debt.
const DELAY_MAX: Duration = Duration::from_millis(10);

/// The accumulated time to sleep.
#[derive(Debug, Default)]
pub(in crate::lsm) struct WriteThrottle {
    owed: Duration,
}

impl WriteThrottle {
    /// Adds a write of `bytes` at an allowed rate of `rate` bytes per second. A rate of 0 means no limit, and clears
    /// the debt.
    #[inline]
    pub(in crate::lsm) fn note(&mut self, bytes: u64, rate: u64) {
        self.owed = match rate {
            0 => Duration::ZERO,
            rate => self.owed + Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / rate),
        };
    }

    /// Returns the time to sleep and clears the debt, or returns `None` if the debt is still too small.
    #[inline]
    pub(in crate::lsm) fn take_delay(&mut self) -> Option<Duration> {
        let delay = self.owed.min(DELAY_MAX);
        if delay < DELAY_MIN {
            return None;
        }
        self.owed = Duration::ZERO;
        Some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    #[test]
    fn small_debts_add_up_and_large_ones_are_cut() {
        let mut pace = WriteThrottle::default();
        pace.note(MB / 2, 1000 * MB);
        assert_eq!(pace.take_delay(), None);
        pace.note(MB, 1000 * MB);
        assert_eq!(pace.take_delay(), Some(Duration::from_micros(1500)));
        assert_eq!(pace.take_delay(), None);
        pace.note(u64::MAX, 1);
        assert_eq!(pace.take_delay(), Some(DELAY_MAX));
    }

    #[test]
    fn a_falling_rate_does_not_change_what_is_owed_already() {
        let mut pace = WriteThrottle::default();
        pace.note(MB / 2, 1000 * MB);
        pace.note(100, MB);
        assert_eq!(pace.take_delay(), None, "half a megabyte at a megabyte a second would be half a second");
        pace.note(500, MB);
        assert_eq!(pace.take_delay(), Some(Duration::from_micros(1100)));
        pace.note(500, MB);
        pace.note(MB, 0);
        pace.note(600, MB);
        assert_eq!(pace.take_delay(), None, "no limit, no debt");
    }
}

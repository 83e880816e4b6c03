//! [`WriteThrottle`] computes the delay that keeps writes within their rate limit.
//!
//! Each write is charged at the rate in effect when it happens, so lowering the rate does not cause a long sleep for
//! earlier writes. Only the commit leader uses the throttle.

use std::time::Duration;

/// Minimum sleep. Shorter delays accumulate until they reach it.
const DELAY_MIN: Duration = Duration::from_millis(1);
/// Maximum sleep. Any excess delay is discarded.
const DELAY_MAX: Duration = Duration::from_millis(100);

/// Accumulates the delay that writes have incurred.
#[derive(Debug, Default)]
pub(in crate::lsm) struct WriteThrottle {
    owed: Duration,
}

impl WriteThrottle {
    /// Charges for writing `bytes` at `rate` bytes per second. A rate of 0 means unlimited, and clears the delay.
    #[inline]
    pub(in crate::lsm) fn note(&mut self, bytes: u64, rate: u64) {
        self.owed = match rate {
            0 => Duration::ZERO,
            rate => self.owed + Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / rate),
        };
    }

    /// Takes the accumulated delay, or returns `None` if it is still too short to sleep for. A write of `bytes` takes
    /// at most a microsecond per byte, so that a small one does not pay for an earlier large one.
    #[inline]
    pub(in crate::lsm) fn take_delay(&mut self, bytes: usize) -> Option<Duration> {
        if self.owed < DELAY_MIN {
            return None;
        }
        let owed = self.owed.min(DELAY_MAX);
        let delay = Duration::from_micros(bytes as u64).clamp(DELAY_MIN, owed);
        self.owed = owed - delay;
        Some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    #[test]
    fn short_delays_accumulate_and_long_ones_are_capped() {
        let mut throttle = WriteThrottle::default();
        throttle.note(MB / 2, 1000 * MB);
        assert_eq!(throttle.take_delay(usize::MAX), None);
        throttle.note(MB, 1000 * MB);
        assert_eq!(throttle.take_delay(usize::MAX), Some(Duration::from_micros(1500)));
        assert_eq!(throttle.take_delay(usize::MAX), None);
        throttle.note(u64::MAX, 1);
        assert_eq!(throttle.take_delay(usize::MAX), Some(DELAY_MAX));
        throttle.note(MB, MB);
        assert_eq!(throttle.take_delay(100), Some(DELAY_MIN));
        assert_eq!(throttle.take_delay(usize::MAX), Some(DELAY_MAX - DELAY_MIN));
    }

    #[test]
    fn lowering_the_rate_does_not_affect_earlier_writes() {
        let mut throttle = WriteThrottle::default();
        throttle.note(MB / 2, 1000 * MB);
        throttle.note(100, MB);
        assert_eq!(throttle.take_delay(usize::MAX), None, "the first write must be charged at the old rate");
        throttle.note(500, MB);
        assert_eq!(throttle.take_delay(usize::MAX), Some(Duration::from_micros(1100)));
        throttle.note(500, MB);
        throttle.note(MB, 0);
        throttle.note(600, MB);
        assert_eq!(throttle.take_delay(usize::MAX), None, "removing the limit must clear the delay");
    }
}

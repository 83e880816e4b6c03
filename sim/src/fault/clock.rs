//! Per-node clocks, each of which may drift and report the wrong wall-clock time.

use super::{At, Fault, Faults};
use crate::base::chooser::roll_at;

/// The maximum clock drift in parts per million, ten times worse than a poor quartz oscillator.
const DRIFT_PPM_MAX: u64 = 10_000;
const MILLION: u128 = 1_000_000;

/// A node's clock, which keeps exact time until a fault changes it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    /// When the drift last changed, and the clock's reading at that time, in nanoseconds.
    last_change: (u64, u64),
    /// The drift since `last_change`, in parts per million.
    drift_ppm: i32,
    /// The wall-clock offset, in microseconds.
    pub ahead_us: i64,
}

impl Clock {
    /// Returns the clock's reading at simulated time `now_ns`. Readings never decrease.
    #[inline]
    pub fn shows(&self, now_ns: u64) -> u64 {
        let elapsed = now_ns - self.last_change.0;
        self.last_change.1
            + if self.drift_ppm == 0 { elapsed } else { (u128::from(elapsed) * self.speed() / MILLION) as u64 }
    }

    /// Returns the simulated time this clock takes to advance by `ns`.
    #[inline]
    pub(crate) fn sim_duration(&self, ns: u64) -> u64 {
        if self.drift_ppm == 0 {
            return ns;
        }
        u64::try_from((u128::from(ns) * MILLION).div_ceil(self.speed())).unwrap_or(u64::MAX)
    }

    /// Returns how many nanoseconds the clock advances per million simulated nanoseconds.
    fn speed(&self) -> u128 {
        MILLION.saturating_add_signed(self.drift_ppm.into())
    }

    fn change(&mut self, now_ns: u64, drift_ppm: i32, ahead_us: i64) {
        self.last_change = (now_ns, self.shows(now_ns));
        self.drift_ppm = drift_ppm;
        self.ahead_us = self.ahead_us.saturating_add(ahead_us);
    }
}

impl Faults {
    /// Applies the clock fault scheduled for `second`, if any.
    pub(super) fn maybe_change_clock(&mut self, second: u64, now_ns: u64, nodes: u8) {
        let at = At::Second(second);
        let site = self.sites.second ^ 8;
        let bits = roll_at(site ^ 1, second);
        let offset_bits = roll_at(site ^ 2, second);
        let drift_ppm = ((bits >> 8) % (2 * DRIFT_PPM_MAX + 1)) as i32 - DRIFT_PPM_MAX as i32;
        let ahead_us = ((offset_bits >> 1) % self.config.wall_step_us_max.max(1)) as i64;
        let ahead_us = if offset_bits & 1 == 0 { ahead_us } else { -ahead_us };
        let node = 1 + bits as u8 % nodes;
        let clock =
            self.inject(at, Fault::Clock { node, drift_ppm, ahead_us }, self.hits(self.config.clock, site, second));
        if let Some(Fault::Clock { node, drift_ppm, ahead_us }) = clock {
            self.clocks[usize::from(node)].change(now_ns, drift_ppm, ahead_us);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_continuous_across_drift_changes() {
        let mut clock = Clock::default();
        assert_eq!((clock.shows(5_000_000), clock.sim_duration(7)), (5_000_000, 7));
        clock.change(5_000_000, 10_000, 3);
        assert_eq!((clock.shows(5_000_000), clock.shows(6_000_000)), (5_000_000, 6_010_000));
        assert_eq!(clock.sim_duration(1_010_000), 1_000_000);
        clock.change(6_000_000, -10_000, -1);
        assert_eq!((clock.shows(6_000_000), clock.shows(7_000_000)), (6_010_000, 7_000_000));
        assert_eq!(
            (clock.sim_duration(990_000), clock.sim_duration(u64::MAX), clock.ahead_us),
            (1_000_000, u64::MAX, 2)
        );
    }
}

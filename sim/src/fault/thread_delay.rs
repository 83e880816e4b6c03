//! [`ThreadDelays`]: stalls a thread between two operations for the duration of a flush or longer.
//!
//! Random scheduling almost never starves a thread for that long. Some switch points (calls where the scheduler may
//! switch threads) are therefore selected in advance, and a thread that reaches one sleeps there. Stalls are more
//! likely in the middle of a multi-step read of shared state.

use crate::base::chooser::roll_at;
use crate::fault::{At, Fault, FaultConfig, FaultEvent, FaultPlan};
use std::cmp::Reverse;

/// Inverse probability of stalling a thread during a multi-step read of shared state.
const RACES_ONE_IN: u64 = 4;

/// Decides at which switch points a thread is stalled, and for how long.
#[derive(Debug, Default)]
pub(crate) struct ThreadDelays {
    /// The fault plan's (switch point, delay in nanoseconds) pairs, in descending order so that the next can be popped.
    listed: Vec<(u64, u64)>,
    /// The next seeded stall point, or the maximum value if there is none.
    next: u64,
    /// Mean distance between seeded stall points.
    mean_distance: u64,
    ns_max: u64,
    site: u64,
}

impl ThreadDelays {
    /// Combines seeded stall points, if enabled, with those in `listed`.
    pub(crate) fn new<'a>(
        config: &FaultConfig,
        plan: &FaultPlan,
        site: u64,
        listed: impl Iterator<Item = &'a FaultEvent>,
    ) -> ThreadDelays {
        let mut listed: Vec<(u64, u64)> = listed
            .filter_map(|event| match (event.at, event.fault) {
                (At::Point(at), Fault::Behind { ns }) => Some((at, ns)),
                _ => None,
            })
            .collect();
        listed.sort_unstable_by_key(|point| Reverse(*point));
        let is_seeded = *plan == FaultPlan::Seeded && config.behind.0 > 0;
        let mean_distance = 1_000_000 / u64::from(config.behind.0.max(1));
        let mut delays =
            ThreadDelays { listed, next: u64::MAX, mean_distance, ns_max: config.behind_ns_max.max(1), site };
        if is_seeded {
            delays.next = delays.distance(0);
        }
        delays
    }

    /// Returns the distance from `point` to the next seeded stall point.
    fn distance(&self, point: u64) -> u64 {
        1 + roll_at(self.site, 2 * point) % (2 * self.mean_distance)
    }

    /// Makes a stall more likely at `point`, where a thread is reading shared state that other threads may replace.
    pub(crate) fn race_at(&mut self, point: u64) {
        if self.next != u64::MAX && roll_at(self.site ^ 1, point).is_multiple_of(RACES_ONE_IN) {
            self.next = self.next.min(point);
        }
    }

    /// Returns how long to stall the thread that reaches `point`, if at all.
    #[inline]
    pub(crate) fn at(&mut self, point: u64) -> Option<u64> {
        if point >= self.next {
            self.next = point + self.distance(point);
            return Some(roll_at(self.site, 2 * point + 1) % self.ns_max);
        }
        self.listed.pop_if(|(at, _)| *at <= point).map(|(_, ns)| ns)
    }
}

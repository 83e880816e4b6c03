//! [`Behind`]: delays some threads between two of their operations for as long as a flush takes, or longer.
//!
//! Random switches hardly ever delay a thread for so long: it would have to lose every draw. So some switch points are chosen beforehand,
//! and a thread that reaches one of them sleeps there. Threads that read shared state in several steps are delayed more often between them.

use crate::chooser::roll_at;
use crate::config::WorldConfig;
use crate::fault::{At, Fault, FaultEvent, FaultPlan};
use std::cmp::Reverse;

/// One in so many threads is delayed while it reads shared state in several steps.
const RACES_ONE_IN: u64 = 4;

/// The switch points that delay a thread, and the delays in nanoseconds.
#[derive(Debug, Default)]
pub(crate) struct Behind {
    /// The points listed in the fault plan, the next one last.
    listed: Vec<(u64, u64)>,
    /// The next point drawn from the seed, or the largest number if the seed has none.
    next: u64,
    /// The average distance between two points of the seed.
    apart: u64,
    ns_max: u64,
    site: u64,
}

impl Behind {
    /// Uses the points of the seed, if the world has them, and those of `listed` events.
    pub(crate) fn new<'a>(config: &WorldConfig, site: u64, listed: impl Iterator<Item = &'a FaultEvent>) -> Behind {
        let mut listed: Vec<(u64, u64)> = listed
            .filter_map(|event| match (event.at, event.fault) {
                (At::Point(at), Fault::Behind { ns }) => Some((at, ns)),
                _ => None,
            })
            .collect();
        listed.sort_unstable_by_key(|point| Reverse(*point));
        let has_own = config.plan == FaultPlan::Seeded && config.faults.behind.0 > 0;
        let apart = 1_000_000 / u64::from(config.faults.behind.0.max(1));
        let mut behind = Behind { listed, next: u64::MAX, apart, ns_max: config.faults.behind_ns_max.max(1), site };
        if has_own {
            behind.next = behind.distance(0);
        }
        behind
    }

    /// Returns the distance from `point` to the next point of the seed.
    fn distance(&self, point: u64) -> u64 {
        1 + roll_at(self.site, 2 * point) % (2 * self.apart)
    }

    /// The thread at `point` reads shared state that others may replace meanwhile.
    pub(crate) fn race_at(&mut self, point: u64) {
        if self.next != u64::MAX && roll_at(self.site ^ 1, point).is_multiple_of(RACES_ONE_IN) {
            self.next = self.next.min(point);
        }
    }

    /// Returns the delay of a thread that reaches `point`.
    #[inline]
    pub(crate) fn at(&mut self, point: u64) -> Option<u64> {
        if point >= self.next {
            self.next = point + self.distance(point);
            return Some(roll_at(self.site, 2 * point + 1) % self.ns_max);
        }
        self.listed.pop_if(|(at, _)| *at <= point).map(|(_, ns)| ns)
    }
}

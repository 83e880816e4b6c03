//! Node pauses, as when a hypervisor suspends a virtual machine.
//!
//! A pause is scheduled for a simulated second but starts only after the node has taken a given number of steps. Nodes
//! are mostly idle, and this makes the pause land in the middle of their work.

use super::{At, Fault, Faults};
use crate::base::chooser::roll_at;

/// The shortest pause.
const PAUSE_NS_MIN: u64 = 10_000_000;

/// A pause that is scheduled but has not started yet.
#[derive(Debug)]
pub(super) struct PendingPause {
    at: At,
    fault: Fault,
    node: u8,
    steps_left: u32,
}

impl Faults {
    /// Schedules a pause, if one begins in `second`.
    pub(super) fn maybe_schedule_pause(&mut self, second: u64, nodes: u8) {
        let at = At::Second(second);
        let site = self.sites.second ^ 4;
        let pause = self.listed(at, |fault| matches!(fault, Fault::Pause { .. })).or_else(|| {
            let bits = roll_at(site ^ 1, second);
            // Each order of magnitude is equally likely, so that many pauses begin within the first steps.
            let steps = (bits >> 32) as u32 % (1 << (bits % 12));
            let node = 1 + (bits >> 8) as u8 % nodes;
            let ns = roll_at(site ^ 2, second) % self.config.pause_ns_max.max(1);
            self.hits(self.config.pause, site, second).then_some(Fault::Pause { node, steps, ns: PAUSE_NS_MIN + ns })
        });
        if let Some(fault @ Fault::Pause { node, steps, .. }) = pause {
            self.pause = Some(PendingPause { at, fault, node, steps_left: steps });
        }
    }

    /// Counts a step taken by `node`. If a pause starts at this step, returns its length in nanoseconds.
    #[inline]
    pub(crate) fn pause_at_step(&mut self, node: u8) -> Option<u64> {
        let pending = self.pause.as_mut().filter(|pending| pending.node == node && self.faults_on)?;
        if pending.steps_left > 0 {
            pending.steps_left -= 1;
            return None;
        }
        let PendingPause { at, fault, .. } = self.pause.take()?;
        let Fault::Pause { ns, .. } = self.fire(at, fault) else {
            unreachable!("a pending pause always holds `Fault::Pause`")
        };
        Some(ns)
    }
}

//! Plans runs that hold one message or one thread across the next state change.
//!
//! A hold is an ordinary delay that ends shortly after the time of the change in the surveyed run, so its case replays
//! and shrinks like any other. If the change depends on what is held, it happens later or differently.

use super::Planner;
use crate::fault::{At, Fault, FaultConfig, FaultEvent};
use crate::runtime::survey::Hold;

/// The longest hold, which outlasts an election.
pub const HOLD_NS_MAX: u64 = 3_000_000_000;
/// The minimum time for which a hold outlasts the change.
const MARGIN_NS_MIN: u64 = 5_000_000;

impl Planner {
    /// Plans the `holds` that last at most `ns_max`, and returns the start time and the fault of each.
    pub fn holds(&mut self, holds: &[Hold], config: &FaultConfig, ns_max: u64) -> Vec<(u64, FaultEvent)> {
        // Leave time for the change to be synced and to reach the other nodes.
        let margin_ns = MARGIN_NS_MIN + 2 * (config.latency_ns_max + config.frame_latency_ns_max);
        let mut planned = Vec::new();
        for index in self.shuffled(holds.len()) {
            let Hold { at, class, start_ns, change_ns } = holds[index];
            if change_ns - start_ns < ns_max && self.admit(class) {
                let ns = ns_max.min(change_ns - start_ns + margin_ns);
                let fault = if matches!(at, At::Frame { .. }) { Fault::FrameLate { ns } } else { Fault::Behind { ns } };
                planned.push((start_ns, FaultEvent { at, fault }));
            }
        }
        planned
    }
}

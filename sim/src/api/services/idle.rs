//! Skips idle time, so that long leases and long faults are cheap to simulate.
//!
//! Tokio does not reveal its next deadline, so we cannot jump straight to it. Instead, once nothing has happened for a
//! while, all clocks jump ahead together before each step, by a fraction of the idle time so far. Whatever falls due
//! during a jump happens at its end. This resembles the timer slack of Linux, which is 0.1% of a poll's timeout.
//!
//! A timer in a spawned task must end the idle period too, and its only trace is that the runtime parks once more than
//! usual. Turmoil's own timer would cause the same extra park if it had to move between the levels of tokio's timer
//! wheel. All wheels are therefore kept aligned, and a step after a jump ends on a multiple of a power of two.
//!
//! **Invariant:** a timer is never early, and is late by at most the slack. **Checked by**
//! `timers_are_late_by_at_most_the_slack`.

use super::state::State;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;
use tokio::runtime::Builder;

/// The default slack while a test can expect precise timing, while it cannot, and during a long fault.
pub(super) const PRECISE_SLACK: f64 = 0.001;
pub(super) const COARSE_SLACK: f64 = 0.03;
pub(super) const LONG_FAULT_SLACK: f64 = 0.125;
/// Idle periods that are longer than this use at least the coarse slack.
const PRECISE_IDLE_MAX: Duration = Duration::from_secs(61);
/// The longest step, including its jump.
const STRIDE_MS_MAX: u64 = 4096;
/// Turmoil lets each new runtime sleep for this long.
const WHEEL_OFFSET_MS: u64 = 1;

pub(super) struct Idle {
    /// The end of the last step in which something happened.
    since: Duration,
    has_jumped: bool,
    /// How often an idle runtime parks in a step.
    idle_parks: u64,
}

impl Idle {
    pub(super) fn new() -> Idle {
        // The number of parks depends on tokio's version, so measure it.
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without I/O needs no resources");
        let step = || {
            runtime.block_on(async { tokio::time::sleep(Duration::from_millis(1)).await });
            runtime.metrics().worker_park_count(0)
        };
        let first_parks = step();
        Idle { since: Duration::ZERO, has_jumped: false, idle_parks: step() - first_parks }
    }

    /// Takes note of the step that has just ended, and advances tokio's clocks to the start of the next one.
    pub(super) fn skip(&mut self, state: &mut State, default_slack: f64) {
        let has_fired_timer = self.count_parks(state) && self.has_jumped;
        if std::mem::take(&mut state.is_active) || has_fired_timer {
            self.since = state.clock;
        }

        let jump = self.next_jump(state, default_slack);
        self.has_jumped = !jump.is_zero();
        if self.has_jumped {
            state.clock += jump;
            state.skipped += jump;
            for runtime in
                state.nodes.iter().filter(|node| node.frozen_at.is_none()).filter_map(|node| node.runtime.as_ref())
            {
                let _context = runtime.enter();
                advance_clock(jump);
            }
        }
    }

    /// Returns whether any runtime has parked more often during the last step than an idle one does.
    fn count_parks(&self, state: &mut State) -> bool {
        let mut has_extra = false;
        for node in &mut state.nodes {
            let Some(runtime) = &node.runtime else { continue };
            let total = runtime.metrics().worker_park_count(0);
            let parks = total - std::mem::replace(&mut node.parks, total);
            has_extra |= parks > self.idle_parks;
        }
        has_extra
    }

    fn next_jump(&self, state: &State, default_slack: f64) -> Duration {
        let idle = state.clock - self.since;
        let default_slack = if idle > PRECISE_IDLE_MAX { default_slack.max(COARSE_SLACK) } else { default_slack };
        let slack = state.timer_slack.unwrap_or(default_slack);
        let slack_ms = (idle.as_millis() as f64 * slack) as u64;
        let stride_ms = 1 << slack_ms.clamp(1, STRIDE_MS_MAX).ilog2();

        let wheel_ms = state.clock.as_millis() as u64 + WHEEL_OFFSET_MS;
        Duration::from_millis(stride_ms - wheel_ms % stride_ms).saturating_sub(state.tick)
    }
}

/// Advances the current runtime's clock without running its tasks.
pub(super) fn advance_clock(duration: Duration) {
    // The first poll moves the clock, and the rest of the future only yields.
    let _ = pin!(tokio::time::advance(duration)).poll(&mut Context::from_waker(Waker::noop()));
}

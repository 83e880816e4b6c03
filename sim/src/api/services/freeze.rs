//! Stops all tasks of a paused host in a hermetic run, including the spawned ones.
//!
//! Turmoil cannot skip a host. It runs each runtime until a sleep of one tick completes, but such a sleep completes at
//! once, without any task being polled, if the runtime's timer wheel is a tick ahead of its clock. To get there, tokio
//! follows libc's clock for one step, which we move ahead by a tick and then back. When the pause ends, the clock jumps
//! to the present.
//!
//! **Invariant:** after the first step of a pause, no task of the host runs. **Checked by**
//! `a_hermetic_pause_stops_spawned_tasks`.

use super::idle::advance_clock;
use super::state::{State, with_state};
use crate::host;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// Runs `step`, freezing the runtimes of newly paused hosts and thawing those that have resumed.
pub(super) fn around_step(step: impl FnOnce()) {
    let mut freezing = Vec::new();
    for (node, runtime) in with_state(update) {
        let start = begin(node, &runtime, with_state(|state| state.tick));
        freezing.push((node, runtime, start));
    }

    step();

    for (node, runtime, start) in freezing {
        let _context = runtime.enter();
        pin_clock(node, Some(start));
        tokio::time::pause();
        pin_clock(node, None);
    }
}

/// Thaws the runtimes of hosts that are no longer paused, and returns those that must freeze.
fn update(state: &mut State) -> Vec<(u8, Handle)> {
    let clock = state.clock;
    let mut freezing = Vec::new();
    for node in 1..=state.nodes.len() as u8 {
        let is_paused = state.is_paused(node);
        let host = state.node(node);
        let Some(runtime) = &host.runtime else { continue };
        if is_paused && host.frozen_at.is_none() {
            host.frozen_at = Some(clock);
            freezing.push((node, runtime.clone()));
            state.is_active = true;
        } else if !is_paused && let Some(frozen_at) = host.frozen_at.take() {
            let _context = runtime.enter();
            advance_clock(clock - frozen_at);
            state.is_active = true;
        }
    }
    freezing
}

/// Switches `runtime` to libc's clock, and returns the current reading.
fn begin(node: u8, runtime: &Handle, tick: Duration) -> Instant {
    let _context = runtime.enter();
    let start = tokio::time::Instant::now().into_std();
    pin_clock(node, Some(start));
    tokio::time::resume();
    // This runs once turmoil has started its sleep.
    runtime.spawn(async move { pin_clock(node, Some(start + tick)) });
    start
}

fn pin_clock(node: u8, reading: Option<Instant>) {
    let world = host::world();
    let mut clocks = world.tasks.pinned_clocks.borrow_mut();
    clocks.retain(|(other, _)| *other != node);
    clocks.extend(reading.map(|reading| (node, reading)));
}

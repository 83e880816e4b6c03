//! Finds the steps of a hermetic run in which no task would run, so that the driver can skip them.
//!
//! Tokio reveals neither its next deadline nor its run queue. But a runtime with an I/O driver wakes itself through an
//! eventfd, which a hermetic run [counts](crate::runtime::tasks::IoDrivers). That happens when a task is woken from
//! outside, and when a new timer is earlier than all others, so we can search for the next deadline with trial timers.
//!
//! A step leaves tasks in the run queue only if a timer fires together with turmoil's own. This cannot happen in a
//! *quiet* step: no timer was due at its start, turmoil's timer caused the only wakeup, and no task yielded.
//!
//! **Invariant:** skipping changes no time that a task can observe. **Checked by** `timers_are_exact` and
//! `wakeups_from_outside_end_idle_time`.

use super::state::{State, Status};
use crate::host;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::time::sleep;

/// The counters that a step must leave behind if it is quiet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Quiet {
    wakeups: u64,
    /// How often the I/O drivers were polled without parking, plus an arbitrary offset.
    yields: u64,
}

impl Quiet {
    /// Returns `None` if the next step cannot be quiet.
    pub(super) fn expect(state: &State) -> Option<Quiet> {
        let is_possible = !state.is_active
            && take_wakeups() == 0
            && running(state).all(|runtime| has_no_timer_within(runtime, state.tick));
        is_possible.then(|| Quiet { wakeups: running(state).count() as u64, yields: yields(state) })
    }

    /// Returns the counters of the step that has just ended.
    pub(super) fn observe(state: &State) -> Quiet {
        Quiet { wakeups: take_wakeups(), yields: yields(state) }
    }
}

/// Returns the runtimes whose clocks advance in a step.
fn running(state: &State) -> impl Iterator<Item = &Handle> {
    let is_alive = |status: Status| status.is_running() || status == Status::Settling;
    let nodes = state.nodes.iter().filter(move |node| is_alive(node.status) && node.frozen_at.is_none());
    nodes.filter_map(|node| node.runtime.as_ref())
}

fn take_wakeups() -> u64 {
    host::world().tasks.io.wakeups.take()
}

fn yields(state: &State) -> u64 {
    let parks: u64 = running(state).map(|runtime| runtime.metrics().worker_park_count(0)).sum();
    host::world().tasks.io.polls.get().wrapping_sub(parks)
}

/// Returns false if a timer may be due. Tokio rounds distant deadlines down, so a long sleep takes a few jumps.
fn has_no_timer_within(runtime: &Handle, duration: Duration) -> bool {
    let _context = runtime.enter();
    let _ = pin!(sleep(duration)).poll(&mut Context::from_waker(Waker::noop()));
    take_wakeups() > 0
}

/// Returns whether this version of tokio wakes its runtimes as described above.
pub(super) fn can_find_timers() -> bool {
    const MS: Duration = Duration::from_millis(1);
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build();
    let runtime = runtime.expect("out of file descriptors");
    runtime.spawn(async { sleep(11 * MS).await });
    runtime.block_on(async { sleep(MS).await });

    take_wakeups();
    has_no_timer_within(runtime.handle(), 9 * MS) && !has_no_timer_within(runtime.handle(), 10 * MS)
}

/// Returns how many steps pass without a timer, up to `steps_max`. The last step must have been quiet.
pub(super) fn steps_without_timers(state: &State, steps_max: u32) -> u32 {
    running(state).fold(steps_max, |steps_max, runtime| {
        let is_free = |steps: u32| has_no_timer_within(runtime, state.tick * steps);
        if steps_max == 0 || is_free(steps_max) {
            return steps_max;
        }

        // Most timers are near, so the guesses grow geometrically before they bisect.
        let mut free = 0;
        let mut taken = steps_max;
        while taken - free > 1 {
            let guess = u32::midpoint(free, taken).min(free.saturating_mul(8).max(1));
            if is_free(guess) {
                free = guess;
            } else {
                taken = guess;
            }
        }
        free
    })
}

/// Adds skipped time to tokio's clocks.
pub(super) fn catch_up(state: &mut State, skipped: Duration) {
    state.skipped += skipped;
    for runtime in running(state) {
        let _context = runtime.enter();
        advance_clock(skipped);
    }
}

/// Advances the current runtime's clock without running its tasks.
pub(super) fn advance_clock(duration: Duration) {
    // The first poll moves the clock, and the rest of the future only yields.
    let _ = pin!(tokio::time::advance(duration)).poll(&mut Context::from_waker(Waker::noop()));
}

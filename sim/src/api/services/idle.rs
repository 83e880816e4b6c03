//! Finds the steps of a hermetic run in which no task would run, so that the driver can skip them.
//!
//! A step can leave tasks in a run queue, because their timers fire together with turmoil's own. So skipping starts
//! only after a *quiet* step, in which no task ran and no timer fired. It ends at the next timer, or when a task is
//! woken from outside.
//!
//! **Invariant:** skipping changes no time that a task can observe. **Checked by** `timers_are_exact` and
//! `wakeups_from_outside_end_idle_time`.
//!
//! **Limits:** a `Sleep` may fire late if it is started or reset by another host, or by a thread that is not a job.

use super::probes::{NextTimer, QueueProbe, TimerProbe};
use super::state::{Node, State, Status};
use crate::host;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;
use tokio::runtime::Handle;

/// Proving that a step is quiet costs about as much as running this many.
const QUEUE_PROBE_STEPS: u32 = 4;

/// What is known about a step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Activity {
    Busy,
    /// Nothing was woken, but spawned tasks from the previous step may have run.
    Low,
    Quiet,
}

/// The probes that accompany one step.
pub(super) struct StepProbes {
    /// One entry for each node.
    timers: Vec<Option<TimerProbe>>,
    queues: Vec<QueueProbe>,
    expected: Activity,
}

impl StepProbes {
    /// Call this before a step. `was_quiet` describes the previous one.
    pub(super) fn start(state: &mut State, was_quiet: bool) -> StepProbes {
        let expected = match steps_without_timers(state) {
            steps if steps == 0 || state.is_active || has_woken_tasks(state) => Activity::Busy,
            steps if steps < QUEUE_PROBE_STEPS && !was_quiet => Activity::Low,
            _ => Activity::Quiet,
        };

        let needs_queues = expected == Activity::Quiet && !was_quiet;
        let queues = if needs_queues { running(state).map(QueueProbe::start).collect() } else { Vec::new() };
        let timers = state.nodes.iter_mut().map(|node| {
            node.next_timer.advance(1);
            // More activity is likely to follow, which would make the search useless.
            if state.is_active {
                return None;
            }
            Some(TimerProbe::start(running_runtime(node)?, state.tick, node.next_timer))
        });
        StepProbes { timers: timers.collect(), queues, expected }
    }

    pub(super) fn finish(self, state: &mut State) -> Activity {
        for (node, probe) in state.nodes.iter_mut().zip(self.timers) {
            match probe {
                Some(probe) => node.next_timer = probe.finish(),
                None => node.next_timer.free = 0,
            }
        }

        let is_busy = state.is_active || has_woken_tasks(state);
        // A local task that is still waiting sets this again when it is polled.
        host::world().tasks.has_activity.set(false);
        if is_busy || !self.queues.into_iter().all(QueueProbe::was_empty) { Activity::Busy } else { self.expected }
    }
}

/// Returns the node's runtime if its clock advances in a step.
fn running_runtime(node: &Node) -> Option<&Handle> {
    let is_alive = node.status.is_running() || node.status == Status::Settling;
    if is_alive && node.frozen_at.is_none() { node.runtime.as_ref() } else { None }
}

fn running(state: &State) -> impl Iterator<Item = &Handle> {
    state.nodes.iter().filter_map(running_runtime)
}

/// Returns whether a task may be waiting to run. Misses spawned tasks that their own runtime has woken.
pub(super) fn has_woken_tasks(state: &State) -> bool {
    host::world().tasks.has_activity.get() || running(state).any(|runtime| runtime.metrics().global_queue_depth() > 0)
}

/// Returns how many steps pass without a timer, unless a task runs.
fn steps_without_timers(state: &State) -> u32 {
    next_timers(state).map(|timer| timer.free).min().unwrap_or(u32::MAX)
}

/// Returns how many steps the timers allow to be skipped after a quiet one.
pub(super) fn steps_to_skip(state: &State) -> u32 {
    // Keep one quiet step in which to narrow inexact bounds.
    next_timers(state).map(|timer| timer.free.saturating_sub((!timer.is_exact()).into())).min().unwrap_or(u32::MAX)
}

fn next_timers(state: &State) -> impl Iterator<Item = NextTimer> {
    state.nodes.iter().filter(|node| running_runtime(node).is_some()).map(|node| node.next_timer)
}

/// Advances all clocks by `steps`.
pub(super) fn skip(state: &mut State, steps: u32) {
    let skipped = state.tick * steps;
    state.clock += skipped;
    state.skipped += skipped;
    for node in &mut state.nodes {
        node.next_timer.advance(steps);
    }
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

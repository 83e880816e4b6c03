//! Drives a run through restarts, crashes and power losses to a final open on a healthy disk.
//!
//! The process restarts until all steps are done or the restart limit is reached. Faults then stop for the final open.
//! The [`Subject`] defines what the process does.

use super::Run;
use super::shared::{Shared, Subject};
use super::steps::Ending;
use crate::check::errors;
use crate::check::evidence::Stop;
use aidb_sim::{Exit, Fault, FaultEvent, Harness, Violation, WorldConfig, roll};

/// The maximum number of process starts with faults enabled.
const STARTS_MAX: u32 = 40;

/// Runs `workload` in `world`.
pub(super) fn run<S: Subject>(world: &WorldConfig, workload: &S::Workload) -> Run {
    run_with(world, &Shared::<S>::new(workload))
}

/// Like [`run`], with the caller's plan and state.
pub(super) fn run_with<S: Subject>(world: &WorldConfig, shared: &Shared<S>) -> Run {
    let mut outcome = aidb_sim::run(world, |harness| drive(harness, shared, world.seed));
    shared.with(|state| {
        if outcome.violation.is_none() {
            outcome.violation = errors::check(&state.complaints, &outcome, S::tampered(state));
        }
        Run { outcome, counts: state.counts, unavailable: state.unavailable }
    })
}

fn drive<S: Subject>(harness: &mut Harness, shared: &Shared<S>, seed: u64) {
    for _ in 0..STARTS_MAX {
        let segment = shared.with(|state| state.segment);
        if segment >= shared.plan().segments.len() {
            break;
        }

        let process_shared = shared.clone();
        let exit = harness.run_process(move |env| process_shared.serve(&env));
        if !survived(harness, shared, exit) {
            return;
        }

        if shared.with(|state| state.segment) > segment {
            let end = shared.plan().segments[segment].end;
            if end.power_loss() {
                power_loss(harness, shared, segment as u64);
            }
            S::between(harness, shared, end);
        }
    }

    if roll(seed, "power loss at the end", 0).is_multiple_of(2) {
        power_loss(harness, shared, u64::MAX);
    }
    harness.set_crashes(false);
    harness.set_faults(false);
    S::before_last();
    let process_shared = shared.clone();
    let exit = harness.run_process(move |env| S::finish(&env, &process_shared));
    let alive = survived(harness, shared, exit);
    let (finished, is_exempt) = shared.with(|state| (state.finished, S::is_exempt(state)));
    let unreadable = |event: &FaultEvent| matches!(event.fault, Fault::ReadError { sticky: true });
    let is_exempt = is_exempt || !harness.damage().is_empty() || harness.fired().iter().any(unreadable);
    if !finished && !harness.violated() && !is_exempt {
        let last_error = shared.with(|state| state.complaints.last().map(ToString::to_string)).unwrap_or_default();
        let message = format!("the {} did not recover on a healthy disk: {last_error}", S::NAME);
        harness.violation("unavailable", message);
    }

    if alive && finished {
        S::check_files(harness, shared);
    }
    let hash = shared.with(|state| S::state_hash(state));
    harness.mix_state(hash);
}

fn power_loss<S: Subject>(harness: &mut Harness, shared: &Shared<S>, index: u64) {
    let loss = harness.loss(index);
    harness.power_loss(loss);
    // A power loss cannot lose anything after a clean close.
    shared.with(|state| state.stop = state.stop.map(|stop| if stop == Stop::Close { stop } else { Stop::Power }));
}

/// Records how a process ended and returns whether the run should continue.
fn survived<S: Subject>(harness: &mut Harness, shared: &Shared<S>, exit: Exit) -> bool {
    let sync_failures = harness.fired().iter().filter(may_fail_syncs).count();
    let (violation, unavailable) = shared.with(|state| {
        if let Exit::Crashed { power } = exit {
            state.stop = state.stop.max(Some(if power { Stop::Power } else { Stop::Process }));
        }
        if sync_failures > state.sync_failures && state.stop == Some(Stop::Process) {
            // A failed sync may evict dirty data from the page cache, so treat the crash as a power loss.
            state.stop = Some(Stop::Power);
        }
        state.sync_failures = sync_failures;
        let deferred = S::survived(state, harness);
        (state.violation.take().or(deferred), state.unavailable)
    });
    if let Some(Violation { kind, message }) = violation {
        harness.violation(&kind, message);
    }
    !harness.violated() && !unavailable
}

/// Returns whether an event may cause a sync to fail.
fn may_fail_syncs(event: &&FaultEvent) -> bool {
    matches!(event.fault, Fault::SyncFail { .. } | Fault::NoSpace { .. })
}

//! Shrinks a failing case so that a person can read it.
//!
//! Each candidate is rerun and kept only if it produces the same kind of violation. Fault events, operations, clients,
//! magnitudes and preemptions are reduced in that order by delta debugging, which removes progressively smaller chunks.
//! This repeats until nothing more can be removed or the budget is exhausted.
//!
//! Fault events refer to disk operations by index, so removing workload operations shifts their targets. If a candidate
//! no longer fails, it is retried with the crash at each disk operation in turn.
//!
//! Source: Zeller, Hildebrandt: Simplifying and Isolating Failure-Inducing Input (2002).

use crate::case::Case;
use crate::profile::{Run, Workload};
use aidb_sim::shrinker::{Bounds, Shrinker, Trial, events};
use aidb_sim::{Outcome, Schedule, Violation, WorldConfig};
use std::time::Duration;

/// The size of a case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// The number of fault events.
    pub faults: usize,
    /// The number of workload operations.
    pub steps: usize,
    /// The number of clients.
    pub clients: usize,
    /// The number of explicit thread switches, or `None` if the schedule is derived from the seed.
    pub switches: Option<usize>,
}

impl Size {
    /// Measures a case.
    pub fn of(case: &Case) -> Size {
        Size {
            faults: events(&case.world).len(),
            steps: case.workload.steps(),
            clients: case.workload.clients().into(),
            switches: match &case.world.schedule {
                Schedule::Explicit(switches) => Some(switches.len()),
                Schedule::Calm => Some(0),
                _ => None,
            },
        }
    }
}

/// Shrinks a failing `case`. Returns the smallest case found, and how many runs the search took.
///
/// # Errors
/// Fails if the case passes, or if its failure changes when the seeded faults are replaced by an explicit list.
pub fn shrink(case: &Case, runs_max: u64) -> Result<(Case, u64), String> {
    shrink_within(case, Bounds::runs(runs_max))
}

/// Like [`shrink`], with the time limit `time_max`. It preserves the [signature](Violation::signature) of the
/// violation, not only its kind.
///
/// # Errors
/// Same as [`shrink`].
pub fn shrink_for(case: &Case, time_max: Duration) -> Result<(Case, u64), String> {
    shrink_within(case, Bounds { runs_max: u64::MAX, time_max, failure_key: Violation::signature })
}

/// Like [`shrink`], but also stops after `time_max`.
pub(crate) fn shrink_in_time(case: &Case, runs_max: u64, time_max: Duration) -> Result<(Case, u64), String> {
    shrink_within(case, Bounds { time_max, ..Bounds::runs(runs_max) })
}

fn shrink_within(case: &Case, bounds: Bounds) -> Result<(Case, u64), String> {
    Ok(Shrinker::new(case, bounds)?.exhaust(|shrinker| {
        shrinker.conditions();
        if shrinker.best.is_long() {
            // Remove steps first, because that speeds up every later run.
            remove_steps(shrinker);
        }
        shrinker.faults();
        remove_steps(shrinker);
        merge_clients(shrinker);
        reduce_magnitudes(shrinker);
        shrinker.preemptions();
    }))
}

/// Returns a copy of `case` that records the hash and violation from `run`.
pub fn finished(case: &Case, run: &Run) -> Case {
    Trial::finished(case, &run.outcome)
}

impl Trial for Case {
    fn world(&self) -> &WorldConfig {
        &self.world
    }

    fn world_mut(&mut self) -> &mut WorldConfig {
        &mut self.world
    }

    fn run(&self) -> Outcome {
        Case::run(self).outcome
    }

    fn is_long(&self) -> bool {
        self.profile.runs_server()
    }

    fn finished(&self, outcome: &Outcome) -> Case {
        Case { hash: outcome.hash, violation: outcome.violation.clone(), ..self.clone() }
    }
}

fn remove_steps(shrinker: &mut Shrinker<Case>) {
    let length = |case: &Case| case.workload.steps();
    let drain = |case: &mut Case, range| case.workload.remove(range);
    shrinker.remove(length, drain, false);
    // Full server runs are too slow to retry with the crash at every operation.
    if shrinker.best.workload.steps() > 3 && !shrinker.best.is_long() {
        shrinker.remove(length, drain, true);
    }
}

fn merge_clients(shrinker: &mut Shrinker<Case>) {
    for from in (1..shrinker.best.workload.clients()).rev() {
        for to in 0..from {
            if shrinker.change(|case| case.workload.merge_client(from, to)) {
                break;
            }
        }
    }
}

fn reduce_magnitudes(shrinker: &mut Shrinker<Case>) {
    try_each(shrinker, |workload| workload.plainer());
    for index in 0..shrinker.best.workload.steps() {
        try_each(shrinker, |workload| workload.smaller(index));
    }
    shrinker.losses();
}

/// Tries each candidate derived from the best workload so far, continuing from any that still fails.
fn try_each(shrinker: &mut Shrinker<Case>, candidates: impl Fn(&Workload) -> Vec<Workload>) {
    let mut index = 0;
    while let Some(workload) = candidates(&shrinker.best.workload).into_iter().nth(index) {
        if !shrinker.change(|case| case.workload = workload) {
            index += 1;
        }
    }
}

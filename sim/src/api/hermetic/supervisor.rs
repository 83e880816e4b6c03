//! Moves a test's search into a [supervisor](crate::api::supervisor), which forks once per run.

use super::addresses;
use super::child::{self, Ending, Threads};
use super::forks::{FirstRun, Forks};
use crate::api::supervisor::{SupervisedCall, SupervisorUse, is_supervisor};
use crate::api::test::runner::RunFn;
use crate::report::page::View;
use crate::runtime::survey::Surveyed;
use crate::{REPLAY, Test};
use std::panic::Location;

/// Returns a description of the test's first failure.
pub(super) fn search(test: &Test, name: &str, caller: &Location<'_>, run: RunFn<'_>, view: View) -> Option<String> {
    if test.fuzz_data.is_some() {
        return test.first_failure(name, test.seeds.clone(), &Threads(run, test.isolation), view);
    }

    let process = SupervisorUse::Fresh { before_exec: addresses::disable_randomization };
    let call = SupervisedCall { name, caller, process, warn: &|warning| test.warn(warning) };
    let result = call.run(test.seeds.clone(), &|seeds, _| {
        addresses::prepare_supervisor();
        let forks = Forks::new(run, test.isolation);
        (test.first_failure(name, seeds, &forks, view), forks.first_run.take())
    });

    let (failure, first_run) = result.unwrap_or_else(|error| (Some(error), None));
    if let (Some(first), Some(_), false) = (&first_run, std::env::var_os(REPLAY), is_supervisor()) {
        replay_here(test, name, first, run);
    }
    failure
}

/// Repeats the replayed run in the process that the user started, where breakpoints work.
fn replay_here(test: &Test, name: &str, first: &FirstRun, run: RunFn<'_>) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let has_debugger = status.lines().any(|line| line.strip_prefix("TracerPid:").is_some_and(|pid| pid.trim() != "0"));
    if first.hash.is_none() && !has_debugger {
        return;
    }

    let hash = match child::run_here(&|world| (run(world), Surveyed::default()), &first.world, test.isolation) {
        Ending::Finished { outcome, .. } => Some(outcome.hash),
        Ending::Panicked(_) | Ending::Died(_) => None,
    };
    if hash != first.hash {
        test.warn(&format!(
            "{name} ran differently in this process than in its report. If other tests or runs came first, replay it \
             alone with `-- --exact`"
        ));
    }
}

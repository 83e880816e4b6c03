//! [`Runner`]: separates the search for a failure from the place where its runs execute.

use crate::report::page::View;
use crate::runtime::survey::{DiskPoint, DiskSurvey, Surveyed};
use crate::{Outcome, Test, WorldConfig};
use std::panic::Location;
use std::time::Duration;

/// Executes one run of the test on the calling thread.
pub(crate) type RunFn<'a> = &'a dyn Fn(&WorldConfig) -> Outcome;
pub(crate) type Worlds<'a> = Box<dyn Iterator<Item = WorldConfig> + 'a>;
pub(crate) type Runs<'a> = Box<dyn Iterator<Item = (WorldConfig, Outcome)> + 'a>;

/// Searches for a failure of the named test in other processes.
pub(crate) type Search = fn(&Test, &str, &Location<'_>, RunFn<'_>, View) -> Option<String>;

/// The settings of a hermetic test.
#[derive(Clone, Copy)]
#[allow(dead_code, reason = "only some systems and features have hermetic tests")]
pub(crate) struct Isolation {
    /// `None` unless the test is hermetic.
    pub(crate) search: Option<Search>,
    /// Also set on a system that cannot run hermetic tests.
    pub(crate) is_requested: bool,
    pub(crate) allows_escapes: bool,
    /// The warning to print if every idle step must run.
    pub(crate) no_skipping: Option<&'static str>,
    pub(crate) hang_timeout: Duration,
}

pub(crate) trait Runner {
    fn run(&self, world: &WorldConfig) -> Outcome;

    /// Also returns the disk operations that follow `first_fault`.
    fn survey(&self, world: &WorldConfig, first_fault: Option<DiskPoint>) -> (Outcome, Surveyed);

    /// Yields the outcomes in order. It may work ahead.
    fn run_all<'a>(&'a self, worlds: Worlds<'a>) -> Runs<'a> {
        Box::new(worlds.map(|world| (world.clone(), self.run(&world))))
    }
}

/// Runs everything on the test's own thread.
pub(super) struct InProcess<'a>(pub(super) RunFn<'a>);

impl Runner for InProcess<'_> {
    fn run(&self, world: &WorldConfig) -> Outcome {
        (self.0)(world)
    }

    fn survey(&self, world: &WorldConfig, first_fault: Option<DiskPoint>) -> (Outcome, Surveyed) {
        DiskSurvey::record(first_fault, || self.run(world))
    }
}

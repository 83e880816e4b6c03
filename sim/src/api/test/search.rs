//! [`Search`]: chooses the runs of a test, and stops at the first that fails.
//!
//! Each seed gets one run. With the default faults, a fault-free run comes first to measure the program, once for the
//! whole test or once for each generated input, and a short program is finally crashed at each of its disk operations.

use super::coverage::Coverage;
use super::failure::Failure;
use super::runner::Runner;
use super::{Test, fault_pairs, fuzz};
use crate::enumeration::{spread, with_only};
use crate::report::page::View;
use crate::runtime::survey::{DiskPoint, Surveyed};
use crate::{Outcome, REPLAY, WorldConfig};
use std::cell::Cell;
use std::ops::Range;

/// A hermetic test repeats at most one seed in this many, and at most [`REPEATS_MAX`] in total.
const REPEAT_ONE_IN: u64 = 50;
const REPEATS_MAX: u64 = 8;
/// Every crash point is tried if that takes at most this many runs, or at most two for each seed.
const ENUMERATED_RUNS_MAX: u64 = 64;
/// A service with more disk changes than this is left to its own planner, which needs no measurement.
const SHORT_SERVICE_IOS_MAX: usize = 32;

/// One execution of a test.
pub(super) struct Search<'a> {
    pub(super) test: &'a Test,
    pub(super) name: &'a str,
    pub(super) runner: &'a dyn Runner,
    pub(super) view: View,
}

/// The length of a fault-free run.
pub(super) struct Length {
    pub(super) points: Vec<DiskPoint>,
    disk_ops: u64,
    frames: u64,
}

impl Test {
    /// Returns a description of the first failure.
    pub(crate) fn first_failure(
        &self,
        name: &str,
        seeds: Range<u64>,
        runner: &dyn Runner,
        view: View,
    ) -> Option<String> {
        let search = Search { test: self, name, runner, view };
        if let Some(data) = &self.fuzz_data {
            return search.fuzz(data);
        }
        let Ok(replay) = std::env::var(REPLAY) else { return search.seeds(seeds.start, seeds, false) };
        if let Ok(seed) = replay.parse() {
            return search.seeds(seeds.start, seed..seed + 1, true);
        }
        match fuzz::read_artifact(&replay) {
            Some(data) => search.fuzz(&data),
            None => search.replay(&replay),
        }
    }

    pub(super) fn has_default_faults(&self) -> bool {
        self.faults.is_none()
    }

    /// Returns the configuration of a seed, without its input.
    pub(super) fn world(&self, seed: u64) -> WorldConfig {
        let faults = self.faults.as_deref().unwrap_or(&self.default_faults)(seed);
        WorldConfig { faults, planted: self.planted.clone(), is_application_test: true, ..WorldConfig::calm(seed) }
    }
}

impl Search<'_> {
    /// Runs `seeds`. The test's own range begins at `first`, which a replay has to measure as well.
    fn seeds(&self, first: u64, seeds: Range<u64>, is_replay: bool) -> Option<String> {
        let test = self.test;
        let mut coverage = Coverage::start();
        let failure = self.run_seeds(first, seeds, &mut coverage).err();
        if let Err(problem) = coverage.check(test, self.name, failure.is_none()) {
            let first =
                failure.map(|failure| format!("\n  seed {} also failed: {}", failure.world.seed, failure.violation));
            return Some(problem + &first.unwrap_or_default());
        }
        if let Some(failure) = failure {
            return Some(self.explain(*failure));
        }

        eprintln!("{coverage}");
        if is_replay {
            return None;
        }
        coverage.unproven_history().or_else(|| coverage.missed(&test.required, &test.optional))
    }

    fn run_seeds(&self, first: u64, seeds: Range<u64>, coverage: &mut Coverage) -> Result<(), Box<Failure>> {
        if seeds.is_empty() {
            self.test.warn(&format!("{} has no seeds, so it tests nothing", self.name));
            return Ok(());
        }
        let count = seeds.end - seeds.start;
        let first_world = self.seeded(first);
        let length = self.test.has_default_faults().then(|| self.measure(&first_world)).transpose()?;

        // The runner may ask for worlds ahead of time, so a failed measurement waits for the seeds before it.
        let failed_measurement = Cell::new(None);
        let worlds = seeds.clone().map_while(|seed| {
            self.fitted(seed, first, length.as_ref()).map_err(|failure| failed_measurement.set(Some(failure))).ok()
        });

        let repeat_every = REPEAT_ONE_IN.max(count.div_ceil(REPEATS_MAX));
        // Other tests may count their runs, so only hermetic ones are repeated.
        let mut repeats = self.test.is_hermetic();
        for (world, outcome) in self.runner.run_all(Box::new(worlds)) {
            let is_repeated = repeats && outcome.violation.is_none() && coverage.seeds.is_multiple_of(repeat_every);
            if is_repeated && self.runner.run(&world) != outcome {
                let hint = self.nondeterminism_hint().trim_start();
                self.test.warn(&format!("seed {} of {} may not replay. {hint}", world.seed, self.name));
                repeats = false;
            }

            coverage.seeds += 1;
            count_run(coverage, &world, &outcome)?;
            if self.test.enumerates_pairs {
                fault_pairs::check_all(self.runner, &world, &mut |world, outcome| {
                    count_run(coverage, &world, &outcome)
                })?;
            }
        }
        failed_measurement.take().map_or(Ok(()), Err)?;

        let crashes = length.map(|length| spread::every_crash(first, &length.points)).unwrap_or_default();
        if seeds.contains(&first) && crashes.len() as u64 <= count.saturating_mul(2).max(ENUMERATED_RUNS_MAX) {
            let worlds = crashes.iter().map(|crash| with_only(&first_world, crash));
            for (world, outcome) in self.runner.run_all(Box::new(worlds)) {
                count_run(coverage, &world, &outcome)?;
            }
        }
        Ok(())
    }

    /// Returns the configuration of a seed, with its input.
    fn seeded(&self, seed: u64) -> WorldConfig {
        let mut world = self.test.world(seed);
        if let Some(input) = self.test.input {
            world.input = Some(input.generate(seed));
        }
        world
    }

    /// Returns the configuration of a seed with its faults spread out, if the `first` seed was measured.
    fn fitted(&self, seed: u64, first: u64, first_length: Option<&Length>) -> Result<WorldConfig, Box<Failure>> {
        let mut world = self.seeded(seed);
        let Some(first_length) = first_length else { return Ok(world) };
        let length = if self.test.input.is_some() && seed != first { &self.measure(&world)? } else { first_length };

        if !self.test.is_service_test {
            spread::spread_reads(&mut world.faults, length.disk_ops);
            spread::spread_frames(&mut world.faults, length.frames);
        }
        if !self.test.is_service_test || length.points.len() <= SHORT_SERVICE_IOS_MAX {
            spread::spread(&mut world, &length.points);
        }
        Ok(world)
    }

    /// Runs `world` without its faults.
    pub(super) fn measure(&self, world: &WorldConfig) -> Result<Length, Box<Failure>> {
        let fault_free = with_only(world, &[]);
        let (outcome, Surveyed { points, frames }) = self.runner.survey(&fault_free, None);
        Failure::check(&fault_free, &outcome)?;
        Ok(Length { points, disk_ops: outcome.disk_ops, frames })
    }
}

fn count_run(coverage: &mut Coverage, world: &WorldConfig, outcome: &Outcome) -> Result<(), Box<Failure>> {
    coverage.add(outcome);
    Failure::check(world, outcome)
}

//! What happens to a failed run: it is shrunk, described and saved, and a saved one is replayed.

use super::input;
use super::search::Search;
use crate::report::write;
use crate::runtime::watchdog::unwatched;
use crate::runtime::world::{POISONED, was_called_from_outside};
use crate::shrinker::{Bounds, Shrinker, Trial};
use crate::{Event, FaultPlan, Outcome, REPLAY, Schedule, Violation, WorldConfig};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt::{Display, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Limits the shrinking of a hang, because each attempt has to be timed out.
const HANG_SHRINK_TIME: Duration = Duration::from_secs(60);
/// The format version for saved failures.
const FORMAT: u64 = 2;

const HERMETIC_NONDETERMINISM_HINT: &str = "  The program differs from run to run with the same seed. Look for real files \
    or threads, the process ID, the CPU's cycle counter, and memory addresses, which also seed ahash and hashbrown's \
    default hasher.";

/// Printed when a failure cannot be reproduced.
const NONDETERMINISM_HINT: &str = "  The program differs from run to run with the same seed. The likely causes are:
    - tokio::select! or tokio::sync::watch, which are randomized: add `biased;`, or build with --cfg tokio_unstable
    - iterating over a std HashMap or HashSet: use a BTreeMap, or aidb_engine::base::hash::Map
    - real clocks, random numbers or UUIDs: take them from the Env, or from tokio::time in a service
    - std::thread, tokio's spawn_blocking or tokio::fs, which run outside the simulation
    - state that outlives a run, such as a static
  `hermetic()`, behind the feature of that name, removes or reports all of these.";

const POISON_HINT: &str = "  A simulated crash unwinds, which may have poisoned this lock. Unlike in a real crash, \
    statics and the test's state survive, so do not hold their locks across a storage call.";

/// A run that has ended in a violation.
pub(super) struct Failure {
    pub(super) world: WorldConfig,
    pub(super) violation: Violation,
    /// The number of faults that had an effect.
    faults: usize,
}

impl Failure {
    /// Returns the failure of a run as an error.
    pub(super) fn check(world: &WorldConfig, outcome: &Outcome) -> Result<(), Box<Failure>> {
        let Some(violation) = outcome.violation.clone() else { return Ok(()) };
        Err(Box::new(Failure { world: world.clone(), violation, faults: outcome.fired.len() }))
    }
}

/// A world configuration together with the program to run in it.
#[derive(Clone)]
pub(super) struct TestTrial<'a> {
    pub(super) world: WorldConfig,
    run: &'a dyn Fn(&WorldConfig) -> Outcome,
    violation: Option<Violation>,
}

impl PartialEq for TestTrial<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.world == other.world
    }
}

impl Trial for TestTrial<'_> {
    fn world(&self) -> &WorldConfig {
        &self.world
    }

    fn world_mut(&mut self) -> &mut WorldConfig {
        &mut self.world
    }

    fn run(&self) -> Outcome {
        (self.run)(&self.world)
    }

    fn finished(&self, outcome: &Outcome) -> Self {
        TestTrial { violation: outcome.violation.clone(), ..self.clone() }
    }
}

impl Search<'_> {
    pub(super) fn nondeterminism_hint(&self) -> &'static str {
        if self.test.is_hermetic() { HERMETIC_NONDETERMINISM_HINT } else { NONDETERMINISM_HINT }
    }

    /// Runs the failure that is saved in `file`, and returns its report if it still fails.
    pub(super) fn replay(&self, file: &str) -> Option<String> {
        let saved = SavedFailure::read(Path::new(file)).unwrap_or_else(|message| panic!("{REPLAY}: {message}"));
        let input = self.describe_input(&saved.world);
        if saved.input.is_some() != input.is_some() {
            return Some(format!("{file} was saved by {} with another input type than {} has", saved.test, self.name));
        }
        if let (Some(before), Some(now)) = (&saved.input, &input)
            && before != now
        {
            self.test.warn(&format!("{file} was saved with the input {before}, which now reads as {now}"));
        }

        let run = &|world: &WorldConfig| self.runner.run(world);
        let trial = TestTrial { world: saved.world, run, violation: None };
        let outcome = trial.run();
        if outcome.violation.is_some() {
            return Some(self.report(&trial.finished(&outcome), None));
        }
        if trial.run().hash != outcome.hash {
            return Some(format!("{file} cannot be replayed\n{}", self.nondeterminism_hint()));
        }
        eprintln!("{file} no longer fails. Changed code can shift the faults, so run all seeds to confirm a fix.");
        None
    }

    /// Shrinks and saves a failure, and returns its report.
    pub(super) fn explain(&self, Failure { world, violation, faults }: Failure) -> String {
        // Shrinking a long run takes minutes, so print the failure now for anyone running with `--nocapture`.
        let seed = world.seed;
        eprintln!("seed {seed} failed, shrinking: {violation}");

        let run = &|world: &WorldConfig| self.runner.run(world);
        let trial = TestTrial { world, run, violation: Some(violation.clone()) };
        if let Ok((shrunk, runs)) = self.shrink(&trial) {
            return self.report(&shrunk, Some((faults, runs)));
        }

        let input = self.describe_input(&trial.world).map(|input| format!("  input: {input}\n")).unwrap_or_default();
        let run = if self.test.fuzz_data.is_some() { "<the fuzzer's artifact>".to_owned() } else { seed.to_string() };
        let hint = self.nondeterminism_hint();
        format!("seed {seed}: {violation}\n{input}{hint}\n  replay:  {REPLAY}={run} cargo test {}", self.name)
    }

    fn describe_input(&self, world: &WorldConfig) -> Option<String> {
        self.test.input?.describe(world.input.as_deref()?)
    }

    /// Returns the smallest failing configuration found, and how many runs the search took.
    fn shrink<'a>(&self, trial: &TestTrial<'a>) -> Result<(TestTrial<'a>, u64), String> {
        let test = self.test;
        let mut bounds = Bounds::runs(test.shrink_runs);
        if test.input.is_some() {
            // A smaller input can easily hit another bug, such as a check that cannot handle an empty list.
            bounds.failure_key = Violation::signature;
        }
        if trial.violation.as_ref().is_some_and(|violation| violation.kind == Violation::HANGS) {
            bounds.time_max = HANG_SHRINK_TIME;
        }
        Ok(Shrinker::new(trial, bounds)?.exhaust(|shrinker| {
            let before = shrinker.best.clone();
            if test.is_service_test {
                shrinker.isolate_host_fault();
            }
            shrinker.conditions();
            shrinker.faults();
            shrinker.losses();
            if let Some(input) = test.input {
                input::shrink::remove_elements(shrinker, input);
            }
            shrinker.preemptions();

            // The remaining passes take many runs for a small gain.
            if shrinker.best != before {
                return;
            }
            if test.is_service_test {
                shrinker.lengthen_pause();
            }
            shrinker.relocate();
            if let Some(input) = test.input {
                input::shrink::polish(shrinker, input);
            }
        }))
    }

    /// Formats a failure report with the cause, the faults and a replay command. `shrink_stats` holds the original
    /// fault count and the number of shrinking runs.
    fn report(&self, trial: &TestTrial<'_>, shrink_stats: Option<(usize, u64)>) -> String {
        let Search { name, view, .. } = *self;
        let seed = trial.world.seed;
        let traced = (trial.run)(&WorldConfig { record_trace: true, ..trial.world.clone() });
        // The traced run's message may include a source line.
        let violation = traced.violation.as_ref().or(trial.violation.as_ref());
        let mut text = format!("seed {seed}: {}\n", violation.map(ToString::to_string).unwrap_or_default());
        let input = self.describe_input(&trial.world);
        if let Some(input) = &input {
            let _ = writeln!(text, "  input: {input}");
        }

        let events = crate::shrinker::events(&trial.world);
        match (events.is_empty(), shrink_stats) {
            (true, _) if trial.world.plan == FaultPlan::Seeded => text.push_str("  its faults could not be listed\n"),
            (true, _) => text.push_str("  it fails without any random fault\n"),
            (false, Some((before, runs))) => {
                let _ = writeln!(text, "  shrunk from {before} faults to {} in {runs} runs:", events.len());
            }
            (false, None) => text.push_str("  with:\n"),
        }

        for event in &events {
            // Only the trace knows which host a fault hit.
            let entry = traced.trace.iter().find(|entry| entry.event == Event::Fault && entry.b == event.hash());
            let _ = writeln!(text, "    {}", entry.map_or_else(|| event.to_string(), |entry| entry.note.clone()));
        }
        if let Schedule::Explicit(switches) = &trial.world.schedule
            && !switches.is_empty()
        {
            let _ = writeln!(text, "  and {} thread switches", switches.len());
        }

        let buggified = traced.trace.iter().filter(|entry| entry.event == Event::Buggify && !entry.note.is_empty());
        for site in buggified.map(|entry| entry.note.clone()).collect::<BTreeSet<String>>() {
            let _ = writeln!(text, "  buggify! was true at {site}");
        }

        let short_name = name.rsplit("::").next().unwrap_or(name);
        // A fuzz target runs in another directory than the test that replays its failure.
        let dir =
            if self.test.fuzz_data.is_some() { std::env::current_dir().unwrap_or_default() } else { PathBuf::new() };
        let file = |suffix: &str| dir.join("failures").join(format!("{short_name}-{seed}.{suffix}"));
        text.push_str(&(view.summary)(&traced));
        if traced.hash != (trial.run)(&trial.world).hash {
            let _ = writeln!(text, "{}", self.nondeterminism_hint());
        }

        if traced.crashes > 0 && violation.is_some_and(|violation| violation.message.contains(POISONED)) {
            let _ = writeln!(text, "{POISON_HINT}");
        }
        if was_called_from_outside() {
            let _ = writeln!(
                text,
                "  A thread of the program was started with std::thread or spawn_blocking, which the simulator cannot run: use env.spawn."
            );
        }

        let saved = SavedFailure { format: FORMAT, test: name.to_owned(), input, world: trial.world.clone() };
        let page = unwatched(|| (view.page)(name, &traced));
        match saved.write(&file("json")).and_then(|()| write(&file("html"), &page)) {
            Ok(()) => {
                let _ = writeln!(text, "  report:  {}", file("html").display());
                let _ = writeln!(text, "  replay:  {REPLAY}={} cargo test {name}", file("json").display());
            }
            Err(message) => {
                let _ = writeln!(text, "  replay:  {REPLAY}={seed} cargo test {name}\n  ({message})");
            }
        }
        text
    }
}

/// A failure as it is stored in a file. It contains the events, not only the seed, because a seed produces a different
/// run as soon as the program consumes random numbers differently.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedFailure {
    format: u64,
    test: String,
    /// The `Debug` text of the generated input, whose bytes are part of `world`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    input: Option<String>,
    world: WorldConfig,
}

impl SavedFailure {
    #[expect(clippy::disallowed_methods, reason = "real file I/O, outside the simulated world")]
    fn read(path: &Path) -> Result<SavedFailure, String> {
        let fail = |error: &dyn Display| format!("{} is neither a seed nor a saved failure: {error}", path.display());
        let text = std::fs::read_to_string(path).map_err(|error| fail(&error))?;
        let file: serde_json::Value = serde_json::from_str(&text).map_err(|error| fail(&error))?;
        if file["format"].as_u64().is_some_and(|format| format != FORMAT) {
            return Err(format!(
                "{} was saved by another version of aidb-sim; run its seed again with {REPLAY}={}",
                path.display(),
                file["world"]["seed"]
            ));
        }
        serde_json::from_value(file).map_err(|error| fail(&error))
    }

    fn write(&self, path: &Path) -> Result<(), String> {
        let text = serde_json::to_string_pretty(self).map_err(|error| format!("cannot encode the failure: {error}"))?;
        write(path, &(text + "\n"))
    }
}

//! [`test`]: crash testing for applications that store data. Crashes the application at random points under many seeds
//! and checks that no acknowledged data is lost. See [`test`] for the phases of a run.

pub(crate) mod coverage;
mod crashes;
mod fault_pairs;
mod nodes;
pub(crate) mod runner;

#[cfg(all(feature = "turmoil", tokio_unstable))]
pub(crate) use coverage::note_escape;
#[cfg(all(feature = "profiles", target_os = "linux"))]
pub(crate) use nodes::run_until_done;
pub use nodes::{NodesTest, SimNode};

use crate::report::page::{self, View};
use crate::report::write;
use crate::runtime::watchdog::{Watchdog, unwatched};
use crate::runtime::world::was_called_from_outside;
use crate::shrinker::{Bounds, Shrinker, Trial};
use crate::story::process;
use crate::{
    Event, Exit, FaultConfig, FaultPlan, Harness, Outcome, REPLAY, Schedule, SimEnv, Violation, WorldConfig, roll,
};
use coverage::Coverage;
use crashes::CrashSnapshots;
use runner::{InProcess, Isolation, RunFn, Runner};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt::{Display, Write};
use std::ops::Range;
use std::panic::Location;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Once;
use std::time::Duration;

/// Fault injection stops once the program has been started this many times.
const STARTS_MAX: u32 = 40;
/// The default limit on runs spent shrinking a failure.
const SHRINK_RUNS: u64 = 1_000;
/// Limits the shrinking of a hang, because each attempt has to be timed out.
const HANG_SHRINK_TIME: Duration = Duration::from_secs(60);
/// A hermetic test repeats at most one seed in this many, and at most [`REPEATS_MAX`] in total.
const REPEAT_ONE_IN: u64 = 50;
const REPEATS_MAX: u64 = 8;
/// The format version for saved failures.
const FORMAT: u32 = 1;

/// Creates a crash test over these seeds. Call [`Test::run`] to run it.
///
/// # Phases of a run
/// 1. The program runs as a process. If a fault kills it or it returns an error, it is restarted as if by a supervisor.
/// 2. The program is done when it returns `Ok`. Fault injection stops after 40 starts, and any later error is a
///    violation.
/// 3. Half of the seeds inject one final power loss. The check then runs on a healthy disk.
/// 4. A disk snapshot from each crash is also checked, to find bugs that a restart would hide. The program is restarted
///    on the snapshot with no work left, and the check then runs with a fresh `K`, as if nothing had been acknowledged.
///    This phase is skipped if the check fails on an empty disk or depends on acknowledged writes. See also
///    [`Test::only_at_the_end`].
///
/// [`Test::nodes`] runs a program on several nodes instead.
///
/// Panics, deadlocks, threads that never exit and errors returned by the check are all violations. The exception is a
/// panic in a `Replicated` command or query, which only fails that call.
///
/// # Rules for the program
/// - Get clocks, threads, locks, files and random numbers from the `Env`, not from `std`.
/// - Do not depend on the iteration order of `std`'s `HashMap`, which differs between runs.
/// - Do not use thread-local storage or hold another library's lock across a call into the store, because all simulated
///   threads share one OS thread.
/// - Do not block in destructors.
///
/// # Example
/// ```
/// use aidb::lsm::{Engine, Options};
/// use std::cell::Cell;
///
/// // Counts to ten in a database. `promised` survives crashes.
/// aidb_sim::test(0..50).run(
///     |env, promised: &Cell<u8>| {
///         let db = Engine::open_in(env.clone(), "/db", Options::default())?;
///         while promised.get() < 10 {
///             db.put("count", [promised.get() + 1])?;
///             promised.set(promised.get() + 1);
///         }
///         db.close()
///     },
///     |env, promised| {
///         let db = Engine::open_in(env.clone(), "/db", Options::default())?;
///         assert_eq!(db.get("count")?.as_deref(), Some(&[promised.get()][..]));
///         db.close()
///     },
/// );
/// ```
pub fn test(seeds: Range<u64>) -> Test {
    Test {
        seeds,
        faults: None,
        planted: BTreeSet::new(),
        checks_each_crash: true,
        enumerates_pairs: false,
        shrink_runs: SHRINK_RUNS,
        is_service_test: false,
        is_quiet: false,
        isolation: Isolation {
            search: None,
            is_requested: false,
            allows_escapes: false,
            no_skipping: None,
            hang_timeout: Duration::from_secs(10),
        },
        required: BTreeSet::new(),
        optional: BTreeSet::new(),
    }
}

/// A crash test, created by [`test`](test()).
#[must_use = "a test does nothing until it is run"]
pub struct Test {
    pub(crate) seeds: Range<u64>,
    pub(crate) faults: Option<Box<dyn Fn(u64) -> FaultConfig>>,
    planted: BTreeSet<String>,
    checks_each_crash: bool,
    enumerates_pairs: bool,
    shrink_runs: u64,
    /// A service test must use the simulated disk, and its faults may be moved while shrinking.
    pub(crate) is_service_test: bool,
    is_quiet: bool,
    pub(crate) isolation: Isolation,
    /// The `sometimes!` labels that must be reached, and those that may stay false.
    required: BTreeSet<String>,
    optional: BTreeSet<String>,
}

/// A program or its check. Errors are returned as text, because their values may belong to killed fibers.
type Phase<K> = Rc<dyn Fn(&SimEnv, &K) -> Result<(), String>>;

impl Test {
    /// Sets the function that returns each seed's fault configuration. The default is [`FaultConfig::survivable`].
    pub fn faults(mut self, faults: impl Fn(u64) -> FaultConfig + 'static) -> Test {
        self.faults = Some(Box::new(faults));
        self
    }

    /// Enables a bug that the program queries with [`Env::planted`](aidb::env::Env::planted), to verify that the test
    /// finds it.
    pub fn plant(mut self, bug: impl Into<String>) -> Test {
        self.planted.insert(bug.into());
        self
    }

    /// Limits the number of runs spent shrinking a failure. The default is 1,000. A lower limit produces the report
    /// sooner, but it may list irrelevant faults.
    pub fn shrink_runs(mut self, runs: u64) -> Test {
        self.shrink_runs = runs;
        self
    }

    /// Runs the check only when the program is done, not after each crash.
    ///
    /// Use this if the program is allowed to leave partial data behind because its caller retries after a crash.
    pub fn only_at_the_end(mut self) -> Test {
        self.checks_each_crash = false;
        self
    }

    /// Also enumerates two disk faults in a row for each seed, wherever the disk holds unsynced changes.
    ///
    /// This finds a recovery that trusts data which is only in the page cache, because a process crash or a failed sync
    /// is followed by a power loss during and after the restart. The pairs consist of crashes, power losses, failed
    /// writes and syncs, and full disks, whatever rates [`faults`](Self::faults) sets. A program with a database
    /// takes thousands of runs per seed, so keep it short and use few seeds.
    pub fn fault_pairs(mut self) -> Test {
        self.enumerates_pairs = true;
        self
    }

    /// Fails the test unless the [`aidb::sometimes!`] with this label is true in some run, even if no run reaches it.
    pub fn must_reach(mut self, label: impl Into<String>) -> Test {
        self.required.insert(label.into());
        self
    }

    /// Lets the test pass even if the [`aidb::sometimes!`] with this label is never true.
    pub fn may_miss(mut self, label: impl Into<String>) -> Test {
        self.optional.insert(label.into());
        self
    }

    /// Shows warnings only with the test's other output, which means on failure or with `--nocapture`.
    ///
    /// By default, even a passing test warns about what the simulation could not reach. Use this once you have accepted
    /// those gaps.
    pub fn quiet(mut self) -> Test {
        self.is_quiet = true;
        self
    }

    pub(crate) fn is_hermetic(&self) -> bool {
        self.isolation.search.is_some()
    }

    /// For each seed, runs `program` until it is done and then runs `check`. Both receive the test state, which
    /// survives crashes, so use it to record what the program has acknowledged.
    ///
    /// If [`REPLAY`] is set, only that run is repeated.
    ///
    /// # Panics
    /// Panics if a run fails, after shrinking it. The message gives the failure, the faults that caused it, a replay
    /// command and the path to an HTML report. Also panics if the program opens a store on the real disk and never uses
    /// the simulated one.
    #[track_caller]
    pub fn run<K, E>(
        self,
        program: impl Fn(&SimEnv, &K) -> Result<(), E> + 'static,
        check: impl Fn(&SimEnv, &K) -> Result<(), E> + 'static,
    ) where
        K: Default + 'static,
        E: Display + 'static,
    {
        let program: Phase<K> = Rc::new(move |env, state| program(env, state).map_err(|error| error.to_string()));
        let check: Phase<K> = Rc::new(move |env, state| check(env, state).map_err(|error| error.to_string()));
        let each_crash = self.checks_each_crash;
        let run =
            |world: &WorldConfig| crate::run(world, |harness| drive(harness, world.seed, &program, &check, each_crash));
        self.search(&run, page::VIEW);
    }

    /// Runs the seeds, and panics with the first failure.
    #[track_caller]
    pub(crate) fn search(&self, run: RunFn<'_>, view: View) {
        let name = test_name();
        let failure = if let Some(search) = self.isolation.search {
            search(self, &name, Location::caller(), run, view)
        } else {
            let _watchdog = Watchdog::begin(&name);
            if self.is_service_test && !self.isolation.is_requested {
                // A quiet test must not use up the warning that the others would show.
                static WARNED: [Once; 2] = [Once::new(), Once::new()];
                WARNED[usize::from(self.is_quiet)].call_once(|| self.warn(&format!("{name} {NOT_HERMETIC}")));
            }
            let failure = self.first_failure(&name, self.seeds.clone(), &InProcess(run), view);
            match failure {
                Some(text) if self.is_service_test => Some(format!(
                    "{}
  This test {NOT_HERMETIC}
",
                    text.trim_end()
                )),
                failure => failure,
            }
        };
        if let Some(failure) = failure {
            panic!("{failure}");
        }
    }

    /// Returns a description of the first failure.
    pub(crate) fn first_failure(
        &self,
        name: &str,
        seeds: Range<u64>,
        runner: &dyn Runner,
        view: View,
    ) -> Option<String> {
        let run = &|world: &WorldConfig| runner.run(world);
        let hint = self.nondeterminism_hint();
        let world = |seed| WorldConfig {
            faults: self.faults.as_ref().map_or_else(|| FaultConfig::survivable(seed), |faults| faults(seed)),
            planted: self.planted.clone(),
            ..WorldConfig::calm(seed)
        };
        let replay = std::env::var(REPLAY).ok();
        let seeds = match replay.as_deref().map(|text| (text, text.parse())) {
            None => seeds,
            Some((_, Ok(seed))) => seed..seed + 1,
            Some((file, Err(_))) => {
                let saved = SavedFailure::read(Path::new(file)).unwrap_or_else(|message| panic!("{REPLAY}: {message}"));
                let trial = TestTrial { world: saved.world, run, violation: None };
                let outcome = trial.run();
                if outcome.violation.is_none() {
                    if trial.run().hash != outcome.hash {
                        return Some(format!("{file} cannot be replayed\n{hint}"));
                    }
                    eprintln!(
                        "{file} no longer fails. Changed code can shift the faults, so run all seeds to confirm a fix."
                    );
                }
                return outcome.violation.is_some().then(|| report(name, &trial.finished(&outcome), None, view, hint));
            }
        };

        let mut coverage = Coverage::start();
        let repeat_every = REPEAT_ONE_IN.max(seeds.end.saturating_sub(seeds.start).div_ceil(REPEATS_MAX));
        // Other tests may count their runs, so only hermetic ones are repeated.
        let mut repeats = self.is_hermetic();
        let failure = runner.run_all(Box::new(seeds.map(world))).find_map(|(world, outcome)| {
            let is_repeated = repeats && outcome.violation.is_none() && coverage.seeds.is_multiple_of(repeat_every);
            if is_repeated && run(&world) != outcome {
                self.warn(&format!("seed {} of {name} may not replay. {}", world.seed, hint.trim_start()));
                repeats = false;
            }

            coverage.seeds += 1;
            let mut check = |world: WorldConfig, outcome: Outcome| {
                coverage.add(&outcome);
                outcome.violation.map_or(Ok(()), |violation| Err(Box::new((world, outcome.fired.len(), violation))))
            };
            let mut result = check(world.clone(), outcome);
            if result.is_ok() && self.enumerates_pairs {
                result = fault_pairs::check_all(runner, &world, &mut check);
            }
            result.err().map(|failure| *failure)
        });
        if let Err(problem) = coverage.check(self, name, self.is_service_test && failure.is_none()) {
            let first =
                failure.map(|(world, _, violation)| format!("\n  seed {} also failed: {violation}", world.seed));
            return Some(problem + &first.unwrap_or_default());
        }
        let Some((world, faults, violation)) = failure else {
            eprintln!("{coverage}");
            return if replay.is_some() { None } else { coverage.missed(&self.required, &self.optional) };
        };
        let seed = world.seed;

        // Shrinking a long run takes minutes, so print the failure now for anyone running with `--nocapture`.
        eprintln!("seed {seed} failed, shrinking: {violation}");
        Some(match shrink(&TestTrial { world, run, violation: Some(violation.clone()) }, self) {
            Ok((shrunk, runs)) => report(name, &shrunk, Some((faults, runs)), view, hint),
            Err(_) => {
                format!("seed {seed}: {violation}\n{hint}\n  replay:  {REPLAY}={seed} cargo test {name}")
            }
        })
    }

    fn nondeterminism_hint(&self) -> &'static str {
        if self.is_hermetic() { HERMETIC_NONDETERMINISM_HINT } else { NONDETERMINISM_HINT }
    }
}

/// The test harness names each thread after its test.
pub(crate) fn test_name() -> String {
    std::thread::current().name().unwrap_or("test").to_owned()
}

const NOT_HERMETIC: &str = "is not hermetic: std::time shows the real clock, HashMap order and UUIDs ignore the seed, \
    tokio::fs, std::fs and threads run outside the simulation, and no fault is long. Enable the `hermetic` feature of \
    aidb-sim, and call `.hermetic()` before `.services(..)`.";

const HERMETIC_NONDETERMINISM_HINT: &str = "  The program differs from run to run with the same seed. Look for real files \
    or threads, the process ID, and memory addresses, which also seed ahash and hashbrown's default hasher.";

/// Printed when a failure cannot be reproduced.
const NONDETERMINISM_HINT: &str = "  The program differs from run to run with the same seed. The likely causes are:
    - tokio::select! or tokio::sync::watch, which are randomized: add `biased;`, or build with --cfg tokio_unstable
    - iterating over a std HashMap or HashSet: use a BTreeMap, or aidb::base::hash::Map
    - real clocks, random numbers or UUIDs: take them from the Env, or from tokio::time in a service
    - std::thread, tokio's spawn_blocking or tokio::fs, which run outside the simulation
    - state that outlives a run, such as a static
  `hermetic()`, behind the feature of that name, removes or reports all of these.";

/// Takes the program through the phases described in [`test`](test()).
fn drive<K: Default + 'static>(
    harness: &mut Harness,
    seed: u64,
    program: &Phase<K>,
    check: &Phase<K>,
    each_crash: bool,
) {
    let state = Rc::new(K::default());
    let mut crashes = CrashSnapshots::default();
    for start in 0.. {
        let is_fault_free = start >= STARTS_MAX;
        if is_fault_free {
            harness.set_crashes(false);
            harness.set_faults(false);
        }

        match run_phase(harness, program, &state) {
            (Exit::Violated, _) => return,
            (Exit::Finished, Some(Ok(()))) => break,
            (Exit::Finished, Some(Err(error))) if is_fault_free => {
                return harness
                    .violation("gives-up", format!("the program still fails after all faults have stopped: {error}"));
            }
            (Exit::Finished, Some(Err(error))) => {
                harness.annotate(|| format!("the program ended with an error: {error}"))
            }
            (Exit::Crashed { .. }, _) if each_crash => crashes.snapshot(harness),
            _ => {}
        }
    }

    if roll(seed, "power loss at the end", 0).is_multiple_of(2) {
        let loss = harness.loss(u64::MAX);
        harness.power_loss(loss);
    }

    harness.set_crashes(false);
    harness.set_faults(false);
    harness.annotate(|| "the check starts".into());
    if let (Exit::Finished, Some(Err(error))) = run_phase(harness, check, &state) {
        harness.violation("check", error);
    }
    if !harness.violated() {
        crashes.verify(harness, program, check, &state);
    }
}

/// Runs the program or its check as a process.
fn run_phase<K: 'static>(harness: &mut Harness, phase: &Phase<K>, state: &Rc<K>) -> (Exit, Option<Result<(), String>>) {
    let phase = Rc::clone(phase);
    let state = Rc::clone(state);
    process(harness, move |env| phase(env, &state))
}

/// A world configuration together with the program to run in it.
#[derive(Clone)]
struct TestTrial<'a> {
    world: WorldConfig,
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

/// Returns the smallest failing configuration found, and how many runs the search took.
fn shrink<'a>(trial: &TestTrial<'a>, test: &Test) -> Result<(TestTrial<'a>, u64), String> {
    let mut bounds = Bounds::runs(test.shrink_runs);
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
        shrinker.preemptions();
        if test.is_service_test && shrinker.best == before {
            shrinker.lengthen_pause();
            shrinker.relocate();
        }
    }))
}

/// Formats a failure report with the cause, the faults and a replay command. `shrink_stats` holds the original fault
/// count and the number of shrinking runs.
fn report(name: &str, trial: &TestTrial<'_>, shrink_stats: Option<(usize, u64)>, view: View, hint: &str) -> String {
    let seed = trial.world.seed;
    let traced = (trial.run)(&WorldConfig { record_trace: true, ..trial.world.clone() });
    // The traced run's message may include a source line.
    let violation = traced.violation.as_ref().or(trial.violation.as_ref());
    let mut text = format!("seed {seed}: {}\n", violation.map(ToString::to_string).unwrap_or_default());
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
    let file = |suffix: &str| PathBuf::from("failures").join(format!("{short_name}-{seed}.{suffix}"));
    text.push_str(&(view.summary)(&traced));
    if traced.hash != (trial.run)(&trial.world).hash {
        let _ = writeln!(text, "{hint}");
    }

    if was_called_from_outside() {
        let _ = writeln!(
            text,
            "  A thread of the program was started with std::thread or spawn_blocking, which the simulator cannot run: use env.spawn."
        );
    }

    let saved = SavedFailure { format: FORMAT, test: name.to_owned(), world: trial.world.clone() };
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

/// A failure as it is stored in a file. It contains the events, not only the seed, because a seed produces a different
/// run as soon as the program consumes random numbers differently.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedFailure {
    format: u32,
    test: String,
    world: WorldConfig,
}

impl SavedFailure {
    #[expect(clippy::disallowed_methods, reason = "real file I/O, outside the simulated world")]
    fn read(path: &Path) -> Result<SavedFailure, String> {
        let fail = |error: &dyn Display| format!("{} is neither a seed nor a saved failure: {error}", path.display());
        let text = std::fs::read_to_string(path).map_err(|error| fail(&error))?;
        let saved: SavedFailure = serde_json::from_str(&text).map_err(|error| fail(&error))?;
        match saved.format {
            FORMAT => Ok(saved),
            other => Err(format!("{} has format {other}, this version reads {FORMAT}", path.display())),
        }
    }

    fn write(&self, path: &Path) -> Result<(), String> {
        let text = serde_json::to_string_pretty(self).map_err(|error| format!("cannot encode the failure: {error}"))?;
        write(path, &(text + "\n"))
    }
}

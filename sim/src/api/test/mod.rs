//! [`test`]: crash testing for applications that store data. Crashes the application at random points under many seeds
//! and checks that no acknowledged data is lost. See [`test`] for the phases of a run.

pub(crate) mod coverage;
mod crashes;
mod failure;
mod fault_pairs;
mod fuzz;
mod input;
mod nodes;
pub(crate) mod runner;
mod search;

#[cfg(all(feature = "turmoil", tokio_unstable))]
pub(crate) use coverage::note_escape;
pub use fuzz::fuzz;
pub use input::InputTest;
#[cfg(all(feature = "replicated-map", target_os = "linux"))]
pub use nodes::run_until_done;
pub use nodes::{NodesTest, SimNode};

use crate::report::page::{self, View};
use crate::runtime::watchdog::Watchdog;
use crate::story::process;
use crate::{Exit, FaultConfig, Harness, Loss, WorldConfig, host, roll};
use aidb_env::Env;
use crashes::CrashSnapshots;
use input::InputType;
use runner::{InProcess, Isolation, RunFn};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::ops::Range;
use std::panic::Location;
use std::rc::Rc;
use std::sync::Once;
use std::time::Duration;

/// Fault injection stops once the program has been started this many times.
const STARTS_MAX: u32 = 40;
/// The default limit on runs spent shrinking a failure.
const SHRINK_RUNS: u64 = 1_000;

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
/// [`Test::nodes`] runs a program on several nodes instead, and [`Test::input`] generates its workload.
///
/// Unless you set [`Test::faults`], the test first runs without faults, and then spreads each seed's faults over the
/// measured length. If the program has few disk operations, further runs crash it at each of them.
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
/// use aidb::lsm::{DB, Options};
/// use std::cell::Cell;
///
/// // Counts to ten in a database. `promised` survives crashes.
/// aidb_sim::test(0..50).run(
///     |_, promised: &Cell<u8>| {
///         let db = DB::open("/db", Options::default())?;
///         while promised.get() < 10 {
///             db.put("count", [promised.get() + 1])?;
///             promised.set(promised.get() + 1);
///         }
///         db.close()
///     },
///     |_, promised| {
///         let db = DB::open("/db", Options::default())?;
///         assert_eq!(db.get("count")?.as_deref(), Some(&[promised.get()][..]));
///         db.close()
///     },
/// );
/// ```
pub fn test(seeds: Range<u64>) -> Test {
    Test {
        seeds,
        faults: None,
        default_faults: FaultConfig::survivable,
        input: None,
        fuzz_data: None,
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
    faults: Option<Box<dyn Fn(u64) -> FaultConfig>>,
    pub(crate) default_faults: fn(u64) -> FaultConfig,
    input: Option<InputType>,
    /// The fuzzer's bytes, which take the place of the seeds.
    pub(crate) fuzz_data: Option<Vec<u8>>,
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
type Phase<K> = Rc<dyn Fn(&Env, &K) -> Result<(), String>>;

impl Test {
    /// Sets the function that returns each seed's fault configuration. The default is [`FaultConfig::survivable`].
    ///
    /// Unlike the default rates, these are not adjusted to the length of the program.
    pub fn faults(mut self, faults: impl Fn(u64) -> FaultConfig + 'static) -> Test {
        self.faults = Some(Box::new(faults));
        self
    }

    /// Enables a bug that the program queries with [`planted`](aidb::env::planted), to verify that the test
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
    /// is followed by a power loss during and after the restart, and by one before the check.
    ///
    /// The pairs consist of crashes, power losses, failed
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
    /// If [`REPLAY`](crate::REPLAY) is set, only that run is repeated.
    ///
    /// # Panics
    /// Panics if a run fails, after shrinking it. The message gives the failure, the faults that caused it, a replay
    /// command and the path to an HTML report. Also panics if the program is seen to write real files, and never
    /// uses the simulated disk.
    #[track_caller]
    pub fn run<K, E>(
        self,
        program: impl Fn(&Env, &K) -> Result<(), E> + 'static,
        check: impl Fn(&Env, &K) -> Result<(), E> + 'static,
    ) where
        K: Default + 'static,
        E: Display + 'static,
    {
        let phases = [phase(program), phase(check)];
        self.run_phases(&|_| phases.clone());
    }

    /// Tests the program and the check that `phases` returns for each run.
    #[track_caller]
    fn run_phases<K: Default + 'static>(self, phases: &dyn Fn(&WorldConfig) -> [Phase<K>; 2]) {
        let run = |world: &WorldConfig| {
            let [program, check] = phases(world);
            crate::run(world, |harness| drive(harness, &program, &check, self.checks_each_crash))
        };
        self.search(&run, page::VIEW);
    }

    /// Runs the seeds, and panics with the first failure.
    #[track_caller]
    pub(crate) fn search(&self, run: RunFn<'_>, view: View) {
        let name = if self.fuzz_data.is_some() { fuzz::target_name() } else { test_name() };
        let failure = if let Some(search) = self.isolation.search {
            search(self, &name, Location::caller(), run, view)
        } else {
            // A fuzzer has its own timeout.
            let _watchdog = self.fuzz_data.is_none().then(|| Watchdog::begin(&name));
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
}

fn phase<K, E: Display>(phase: impl Fn(&Env, &K) -> Result<(), E> + 'static) -> Phase<K> {
    Rc::new(move |env, state| phase(env, state).map_err(|error| error.to_string()))
}

/// The test harness names each thread after its test.
pub(crate) fn test_name() -> String {
    std::thread::current().name().unwrap_or("test").to_owned()
}

const NOT_HERMETIC: &str = "is not hermetic: std::time shows the real clock, HashMap order and UUIDs ignore the seed, \
    tokio::fs, std::fs and threads run outside the simulation, and no fault is long. Enable the `hermetic` feature of \
    aidb-sim, and call `.hermetic()` before `.services(..)`.";

/// Takes the program through the phases described in [`test`](test()).
fn drive<K: Default + 'static>(harness: &mut Harness, program: &Phase<K>, check: &Phase<K>, each_crash: bool) {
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

    if let Some(loss) = final_power_loss() {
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

/// Returns the power loss that precedes the check of a blocking program, which half of the seeds have.
fn final_power_loss() -> Option<Loss> {
    let world = host::world();
    let mut core = world.core.borrow_mut();
    let is_due = roll(world.seed(), "power loss at the end", 0).is_multiple_of(2);
    let generated = is_due.then(|| core.faults.loss(roll(world.seed(), "loss", u64::MAX)));
    let loss = core.faults.final_outage(generated);
    core.trace_faults();
    loss
}

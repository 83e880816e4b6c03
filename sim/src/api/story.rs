//! Hand-written scenarios, run with a fault injected at each operation in turn.
//!
//! Random seeds find unexpected cases, whereas a scenario tests a specific cause against an expected outcome. State
//! owned by the test body, such as an `Rc<RefCell<..>>`, survives process crashes and can be compared with the final
//! result.
//!
//! # Example
//! ```
//! use aidb::lsm::{DB, Options};
//! use aidb_sim::{Loss, story};
//!
//! // Acknowledged data must survive a power loss at any disk write.
//! let ios = story::at_each(
//!     |io| aidb_sim::FaultEvent::power_loss(io, true, Loss::ALL),
//!     |harness| {
//!         let put = |_: &aidb::env::Env| {
//!             let db = DB::open("/db", Options::default())?;
//!             db.put("key", "value")
//!         };
//!         let (_, acknowledged) = story::process(harness, put);
//!         let read = story::healed(harness, |_| DB::open("/db", Options::default())?.get("key"));
//!         if matches!(acknowledged, Some(Ok(()))) {
//!             assert_eq!(read.as_deref(), Some(&b"value"[..]));
//!         }
//!     },
//! );
//! assert!(ios > 5);
//! ```

use crate::test_scale::sampled;
use crate::{Exit, FaultEvent, FaultPlan, Harness, Loss, LossMode, Outcome, Schedule, WorldConfig, run};
use aidb::env::{Env, OpenMode, SyncKind};
use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// Returns a configuration with a non-preemptive schedule and only these faults.
pub fn world(events: Vec<FaultEvent>) -> WorldConfig {
    let plan = FaultPlan::Explicit(events);
    // A scenario may end early, in which case its remaining threads are killed.
    WorldConfig { plan, schedule: Schedule::Calm, leak_check: false, ..WorldConfig::calm(1) }
}

/// Runs a scenario with these fault events.
///
/// # Panics
/// Panics if the run ends in a violation, which includes a failed assertion in the scenario.
pub fn told(events: Vec<FaultEvent>, body: impl FnOnce(&mut Harness)) -> Outcome {
    let outcome = run(&world(events.clone()), body);
    assert_eq!(outcome.violation, None, "{events:?}");
    outcome
}

/// The number of fault positions, and of crash variants, sampled in a reduced test run.
const FAULT_SAMPLES: u64 = 10;

/// Reruns a scenario for each disk write in its fault-free run, injecting `fault` at that write. Returns the number of
/// writes.
///
/// Plain `cargo test` tries only some of the writes, see [`test_scale`](crate::test_scale).
///
/// # Panics
/// Same as [`told`].
pub fn at_each(fault: impl Fn(u64) -> FaultEvent, scenario: impl Fn(&mut Harness)) -> u64 {
    let ios = told(Vec::new(), &scenario).mutating_ios;
    for io in sampled(0..ios, FAULT_SAMPLES) {
        told(vec![fault(io)], &scenario);
    }
    ios
}

/// Reruns a scenario with a process crash, and then a power loss, before and after each disk write.
///
/// Plain `cargo test` tries only some of these crashes, see [`test_scale`](crate::test_scale).
///
/// # Panics
/// Same as [`told`].
pub fn crash_at_each(scenario: impl Fn(&mut Harness)) {
    let ios = told(Vec::new(), &scenario).mutating_ios;
    assert!(ios > 5, "the scenario is too short: {ios} operations");
    for crash in sampled(0..4 * ios, FAULT_SAMPLES) {
        let io = crash / 4;
        let after = crash % 4 >= 2;
        let mode = [LossMode::All, LossMode::Sectors, LossMode::Prefix][(io % 3) as usize];
        let event = match crash % 2 {
            0 => FaultEvent::process_crash(io, after),
            _ => FaultEvent::power_loss(io, after, Loss { mode, salt: io }),
        };
        told(vec![event], &scenario);
    }
}

/// Runs the process once, and returns how it ended and its result, if it returned one.
pub fn process<T: 'static>(harness: &mut Harness, scenario: impl FnOnce(&Env) -> T + 'static) -> (Exit, Option<T>) {
    let result = Rc::new(RefCell::new(None));
    let result_slot = Rc::clone(&result);
    let exit = harness.run_process(move |env| *result_slot.borrow_mut() = Some(scenario(&env)));
    let result = result.borrow_mut().take();
    (exit, result)
}

/// Disables all faults, runs the process once and returns its result. Use this to inspect a scenario's final state on a
/// healthy disk.
///
/// # Panics
/// Panics if the closure fails or does not finish.
pub fn healed<T: 'static>(harness: &mut Harness, scenario: impl FnOnce(&Env) -> aidb::Result<T> + 'static) -> T {
    harness.set_faults(false);
    harness.set_crashes(false);
    let (exit, result) = process(harness, scenario);
    result
        .unwrap_or_else(|| panic!("the process did not finish although faults are disabled: {exit:?}"))
        .unwrap_or_else(|error| panic!("the scenario failed on a healthy disk: {error}"))
}

/// Returns the files in `dir` whose names end with `suffix`, in order.
pub fn files(harness: &Harness, dir: &str, suffix: &str) -> Vec<PathBuf> {
    let all = harness.files().into_iter().map(|file| PathBuf::from(file.path));
    let mut found: Vec<PathBuf> =
        all.filter(|path| path.parent() == Some(Path::new(dir)) && path.to_string_lossy().ends_with(suffix)).collect();
    found.sort();
    found
}

/// Flips one bit in a file and syncs the change to disk.
///
/// # Panics
/// Panics if the file has no byte at `offset`.
pub fn flip(harness: &Harness, path: &Path, offset: u64) {
    let opened = harness.env().disk().open(path, OpenMode::ReadWrite);
    let flipped = opened.and_then(|file| {
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset)?;
        file.write_at(&[byte[0] ^ 0x40], offset)?;
        file.sync(SyncKind::All)
    });
    assert!(flipped.is_ok(), "{} at {offset}: {flipped:?}", path.display());
}

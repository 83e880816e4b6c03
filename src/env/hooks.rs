//! The points at which a simulation or a test steers and watches the code. Without the `simulation` feature, each one
//! compiles to nothing or to a constant.

use crate::simulation::running;
#[cfg(feature = "simulation")]
use crate::testing;
use std::any::Any;

/// Whether this build has hooks. Code checks it before it prepares something for one.
pub const ENABLED: bool = cfg!(feature = "simulation");

/// Marks a point where the simulator may switch threads although nothing blocks.
#[inline(always)]
pub fn yield_point() {
    if let Some(simulator) = running() {
        simulator.yield_point();
    }
}

/// Marks a possible race between two reads of shared state. The simulator often pauses a thread here for long enough
/// that others replace the state.
#[inline(always)]
pub fn race_point() {
    if let Some(simulator) = running() {
        simulator.race_point();
    }
}

/// Returns true if the caller should take the rare but legal path at `site`.
#[cfg_attr(not(feature = "simulation"), inline(always))]
pub fn buggify(site: &'static str) -> bool {
    running().is_some_and(|simulator| simulator.buggify(site))
}

/// Returns the internal limit `name`, which is normally `usual`. Some simulations lower it so that small workloads
/// reach it. Every call with the same `name` and `usual` returns the same value.
#[cfg_attr(not(feature = "simulation"), inline(always))]
pub fn limit(name: &'static str, usual: u64) -> u64 {
    match running() {
        Some(simulator) => simulator.limit(name, usual),
        #[cfg(feature = "simulation")]
        None => testing::limit(name).unwrap_or(usual),
        #[cfg(not(feature = "simulation"))]
        None => usual,
    }
}

/// Reports that a point of interest was reached, for coverage.
#[cfg_attr(not(feature = "simulation"), inline(always))]
pub fn reached(mark: &'static str) {
    if let Some(simulator) = running() {
        simulator.reached(mark);
    }
    #[cfg(feature = "simulation")]
    testing::note_reached(mark);
}

/// Reports an internal event to the simulator's checkers, which downcast it.
#[cfg_attr(not(feature = "simulation"), inline(always))]
pub fn observe(event: &dyn Any) {
    if let Some(simulator) = running() {
        simulator.observe(event);
    }
}

/// Returns true if a test has planted the bug `name`. This is constantly false in a build without `aidb-sim`.
#[cfg_attr(not(feature = "simulation"), inline(always))]
pub fn planted(name: &'static str) -> bool {
    match running() {
        Some(simulator) => simulator.planted(name),
        #[cfg(feature = "simulation")]
        None => testing::is_planted(name),
        #[cfg(not(feature = "simulation"))]
        None => false,
    }
}

/// Runs a statement if the planted bug `name` is on: `planted!("raft_ack_before_sync" => return Ok(lsn))`.
///
/// With `=> let x = value` the bug replaces the value of the variable `x`, which need not be mutable.
///
/// The surrounding code is the correct path, so the invocation can be deleted without touching any other line.
#[macro_export]
macro_rules! planted {
    ($name:literal => let $variable:ident = $wrong:expr) => {
        let $variable = if $crate::hooks::planted($name) { $wrong } else { $variable };
    };
    ($name:literal => $bug:expr) => {
        if $crate::hooks::planted($name) {
            $bug;
        }
    };
}

/// Declares that a crash test should reach this line with `condition` true in at least one of its runs.
///
/// A test that reaches the line, but never with a true condition, fails and names the label. The macro compiles to
/// nothing in a build without `aidb-sim`, so the condition must not have side effects.
///
/// ```
/// # use aidb_env as aidb;
/// # let attempts = 1;
/// aidb::sometimes!(attempts > 1, "a job was retried");
/// ```
#[macro_export]
macro_rules! sometimes {
    ($condition:expr, $label:expr $(,)?) => {
        if let ::core::option::Option::Some(simulator) = $crate::simulation::running() {
            simulator.sometimes($condition, $label);
        }
    };
}

/// Returns true if a crash test wants the caller to take a rare but legal path, and false outside a simulation.
///
/// Half of the seeds enable each use of the macro, which is then true for a quarter of the calls, for as long as the
/// test injects random faults. It compiles to `false` in a build without `aidb-sim`.
///
/// ```
/// # use aidb_env as aidb;
/// let batch_size = if aidb::buggify!() { 1 } else { 1000 };
/// assert_eq!(batch_size, 1000);
/// ```
#[macro_export]
macro_rules! buggify {
    () => {
        $crate::simulation::running().is_some_and(|simulator| simulator.buggify_at(::core::panic::Location::caller()))
    };
}

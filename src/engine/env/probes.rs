//! [`sometimes!`](crate::sometimes) and [`buggify!`](crate::buggify), which let application code talk to the simulator.
//!
//! Both are dead code unless the `simulation` feature is on, which only the simulator enables.

use std::panic::Location;
use std::sync::OnceLock;

/// The simulator's side of the macros, and of [`CurrentEnv`](super::CurrentEnv).
pub struct ProbeHooks {
    /// Records a condition and its label.
    pub sometimes: fn(bool, &'static str),
    /// Decides whether to take the rare path at a source location.
    pub buggify: fn(&'static Location<'static>) -> bool,
    /// Returns a knob's value, given its name and its production value.
    pub limit: fn(&'static str, u64) -> u64,
    /// Records that a knob was crossed.
    pub knob_crossed: fn(&'static str),
}

static HOOKS: OnceLock<ProbeHooks> = OnceLock::new();

impl ProbeHooks {
    /// Keeps the hooks for the rest of the process. Later calls have no effect.
    pub fn install(self) {
        let _ = HOOKS.set(self);
    }

    /// Returns `None` until the first simulation starts.
    #[inline(always)]
    pub fn installed() -> Option<&'static ProbeHooks> {
        if cfg!(feature = "simulation") { HOOKS.get() } else { None }
    }
}

/// Declares that a crash test should reach this line with `condition` true in at least one of its runs.
///
/// A test that reaches the line, but never with a true condition, fails and names the label. The macro compiles to
/// nothing in a build without `aidb-sim`, so the condition must not have side effects.
///
/// ```
/// # use aidb_engine as aidb;
/// # let attempts = 1;
/// aidb::sometimes!(attempts > 1, "a job was retried");
/// ```
#[macro_export]
macro_rules! sometimes {
    ($condition:expr, $label:expr $(,)?) => {
        if let ::core::option::Option::Some(hooks) = $crate::env::probes::ProbeHooks::installed() {
            (hooks.sometimes)($condition, $label);
        }
    };
}

/// Returns true if a crash test wants the caller to take a rare but legal path, and false outside a simulation.
///
/// Half of the seeds enable each use of the macro, which is then true for a quarter of the calls, for as long as the
/// test injects random faults. It compiles to `false` in a build without `aidb-sim`.
///
/// ```
/// # use aidb_engine as aidb;
/// let batch_size = if aidb::buggify!() { 1 } else { 1000 };
/// assert_eq!(batch_size, 1000);
/// ```
#[macro_export]
macro_rules! buggify {
    () => {
        $crate::env::probes::ProbeHooks::installed()
            .is_some_and(|hooks| (hooks.buggify)(::core::panic::Location::caller()))
    };
}

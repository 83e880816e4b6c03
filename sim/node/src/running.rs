//! The environment of the currently running simulated process. The server uses it like a unit struct, as both a type
//! and a value.
//!
//! All other simulated code uses the same type, which avoids recompiling the layers below the server.

pub(crate) type RunningEnv = aidb_sim::SimEnv;

#[expect(non_upper_case_globals, reason = "stands for a unit struct")]
pub(crate) const RunningEnv: RunningEnv = RunningEnv::RUNNING;

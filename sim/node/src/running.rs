//! The environment of whichever simulated process runs now. The server names it like a unit struct: as a type, and as a value.
//!
//! The type is that of all other simulated code, so the layers below the server are not compiled again.

pub type RunningEnv = aidb_sim::SimEnv;

#[expect(non_upper_case_globals, reason = "stands for a unit struct")]
pub const RunningEnv: RunningEnv = RunningEnv::RUNNING;

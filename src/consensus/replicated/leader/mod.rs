//! The leader side: schedules calls, executes each exactly once, and keeps the state of the current term.

pub(super) mod calls;
pub(super) mod clock;
pub(super) mod command_runner;
pub(super) mod executor;
pub(super) mod full_disk;
pub(super) mod term;
pub(super) mod term_store;

//! History types shared by all profiles: logical timestamps and how a process stopped.

/// A logical timestamp: the number of calls and returns so far.
pub type Time = u64;

/// How the process ended, in increasing severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stop {
    /// `close` returned without an error.
    Close,
    /// The process died or dropped its handles; the page cache stayed.
    Process,
    /// The machine lost power.
    Power,
}

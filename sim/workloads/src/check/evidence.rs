//! History types shared by all profiles: logical timestamps and how a process stopped.

/// A logical timestamp: the number of calls and returns so far.
pub type Time = u64;

/// How the process ended, in increasing severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stop {
    /// `close` returned without an error.
    Close,
    /// The process crashed or dropped its handles, but the page cache survived.
    Process,
    /// The machine lost power.
    Power,
}

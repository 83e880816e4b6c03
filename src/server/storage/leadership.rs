//! The leader term under which a cluster node executes a request, with stubs for builds without cluster support.

#[cfg(target_os = "linux")]
pub(crate) use aidb_consensus::raft::{LeadPin, LeaderTerm};

/// An uninhabited stub for the leader term.
#[cfg(not(target_os = "linux"))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaderTerm {}

/// An uninhabited stub for the leadership pin.
#[cfg(not(target_os = "linux"))]
#[derive(Clone, Debug)]
pub(crate) enum LeadPin {}

/// The slot that a client is blocked on, and the leader term in which it blocked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaderBinding {
    pub(crate) group: usize,
    pub(crate) lead: LeaderTerm,
    pub(crate) slot: u16,
}

/// Returns the Raft term as an integer.
pub(crate) fn term_number(lead: LeaderTerm) -> u64 {
    #[cfg(target_os = "linux")]
    return lead.0;
    #[cfg(not(target_os = "linux"))]
    match lead {}
}

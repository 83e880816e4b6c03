//! The workload of a replicated map as plain data.

use crate::profile::steps::StepId;

#[derive(Clone)]
pub(crate) struct MapWorkload {
    pub(crate) nodes: u8,
    pub(crate) memtable_bytes: usize,
    /// A node's log size limit.
    pub(crate) log_bytes: u64,
    /// Padding in each plain put, which makes the log grow.
    pub(crate) ballast_bytes: u32,
    /// How long a call waits for its reply.
    pub(crate) timeout_ms: u32,
    pub(crate) steps: Vec<MapStep>,
}

#[derive(Clone, Copy)]
pub(crate) struct MapStep {
    /// Seeds the step's choice of keys and durations.
    pub(crate) id: StepId,
    /// Clients are assigned to the nodes round-robin.
    pub(crate) client: u8,
    /// The delay before the step.
    pub(crate) pause_ms: u32,
    pub(crate) action: MapAction,
}

/// The kind of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MapAction {
    /// Puts a key, sometimes rewriting its current value.
    Put,
    /// Puts several keys that expire together.
    PutExpiring,
    /// Deletes a key or a range, and puts another key, by a batch or by a command.
    Delete,
    /// Reads a key in one of four ways.
    Read,
    /// Writes one of two keys depending on a third, and sometimes also deletes a key.
    Transact,
    /// Runs a command that reads one key and writes another, sometimes through `call_once`.
    Command,
    /// Takes a lease, attaches keys, and holds it for a while.
    Register,
    /// Waits for the lock, perhaps gives up, and holds it for a while.
    Lock,
    /// Resumes or restarts the node's watch.
    Watch,
    /// Looks at the node's cache.
    Cache,
    /// Transfers leadership to another node.
    HandOver,
    /// Takes a lease, and ends the node without revoking it.
    Abandon,
}

//! Copies of the databases: the log and the stream of their changes, snapshots of all keys, and loading both.

pub(super) mod follow;
pub(super) mod functions;
pub(super) mod loading;
pub(super) mod logged;
pub(super) mod reopen;
pub(super) mod snapshot;
mod source;
pub(super) mod stream;

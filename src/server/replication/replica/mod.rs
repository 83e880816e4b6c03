//! The replica side of replication: links to the master and the thread that applies their data.
//!
//! A replica deletes expired keys only when its master says so, although reads never return them. It applies a
//! transaction or script atomically, and serves clients blocked in `XREAD` only after all of it. Chained replicas
//! receive the same stream, so any of them can be promoted. After a full resync, a replica with an AOF rewrites it
//! while further writes and `REPLICAOF NO ONE` wait.

mod apply;
mod cluster;
pub(crate) mod guard;
pub(crate) mod libraries;
pub(crate) mod link;
pub(crate) mod repair;
mod spool;
pub(crate) mod state;
pub(crate) mod status;

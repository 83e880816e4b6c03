//! Database replication and persistence: producing and loading the command log, the replication stream and snapshots. A
//! *term* is a period under one master or leader.
//!
//! | type | owns |
//! |---|---|
//! | [`Following`](following::Following) | whether the databases follow a master, and the term |
//! | [`Followed`](followed::Followed) | which dataset a cluster group replicates |
//! | [`Propagator`](propagator::Propagator) | the replication stream; writes each batch to stream, log and store |
//! | [`ClusterStream`](cluster_stream::ClusterStream) | lets a cluster's next leader continue the stream |
//! | [`LogSearch`](raft_log::LogSearch) | finds the stream's earlier bytes in a cluster's Raft log |
//! | [`CurrentLog`](current_log::CurrentLog) | the command log, if there is one |
//! | [`Follower`](follow::Follower) | commands from a master that are not yet committed |
//! | [`Loading`](loading::Loading) | databases that will replace the current ones |
//! | [`DatabaseSnapshot`](snapshot::DatabaseSnapshot) | a snapshot of all keys |

pub mod cluster_stream;
pub(super) mod current_log;
mod delta;
pub(super) mod follow;
pub mod followed;
pub(super) mod following;
pub(super) mod functions;
pub(super) mod loading;
pub(super) mod logged;
pub(super) mod propagator;
pub mod raft_log;
pub(super) mod snapshot;
mod source;
pub(super) mod stream_records;

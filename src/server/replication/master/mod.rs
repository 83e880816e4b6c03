//! The master side of replication: replica state and the sessions that stream data to replicas.

mod commit_gate;
pub(crate) mod replicas;
pub(crate) mod sender;
pub(crate) mod shutdown;

//! The replica side of replication: links to the master and the thread that applies their data.

mod apply;
mod cluster;
pub(crate) mod guard;
pub(crate) mod link;
pub(crate) mod repair;
mod spool;
pub(crate) mod state;
pub(crate) mod status;

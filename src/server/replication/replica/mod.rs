//! The side of a replica: its links to a master, and the thread that applies what they receive.

mod apply;
mod cluster;
pub(crate) mod guard;
pub(crate) mod link;
pub(crate) mod repair;
mod spool;
pub(crate) mod state;
pub(crate) mod status;

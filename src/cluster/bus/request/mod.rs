//! Requests of one node to another that concern the whole cluster.

pub mod format;

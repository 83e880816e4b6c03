//! Node-to-node requests for cluster-wide operations.

pub mod format;

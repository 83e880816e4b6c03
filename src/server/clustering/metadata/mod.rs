//! Cluster-wide users, functions and settings.

mod config_drift;
pub(crate) mod lease;
pub(crate) mod shared;
pub(crate) mod users;

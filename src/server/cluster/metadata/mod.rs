//! Cluster-wide users, functions and settings.

mod agreement;
pub(crate) mod lease;
pub(crate) mod shared;
pub(crate) mod users;

//! Raft messages, and their format.

pub mod format;

/// Names of the first release.
#[doc(hidden)]
pub use crate::path_aliases::request;

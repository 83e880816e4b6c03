//! Raft messages, and their format.

pub mod format;

/// Aliases for names used in the first release.
#[doc(hidden)]
pub use crate::path_aliases::request;

//! Raft messages, and their format.

pub mod format;

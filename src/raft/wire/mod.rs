//! Messages between nodes, and their format.

pub mod format;
pub mod request;

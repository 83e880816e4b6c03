//! Messages between nodes, and their format.

pub mod format;
#[doc(hidden)]
pub mod gossip;
pub mod request;

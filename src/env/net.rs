//! [`Net`]: message transport between cluster nodes. It is separate from [`Env`](super::Env) because an embedded engine
//! has no peers.
//!
//! The receiving side passes each message to its node. Messages may be lost, duplicated, delayed or reordered, and
//! higher-level protocols must tolerate that.

use bytes::Bytes;
use std::fmt;

/// Identifies a node within its cluster. IDs start at 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Sends messages to other nodes.
pub trait Net: Send + Sync + 'static {
    /// Sends `message` to node `to` on a best-effort basis. Never blocks.
    fn send(&self, to: NodeId, message: Bytes);

    /// Returns whether a message to `to` would have to wait behind bulk data that [`send_urgent`](Self::send_urgent)
    /// can overtake.
    fn is_backlogged(&self, _to: NodeId) -> bool {
        false
    }

    /// Like [`send`](Self::send), for a small message that may overtake earlier ones.
    fn send_urgent(&self, to: NodeId, message: Bytes) {
        self.send(to, message);
    }
}

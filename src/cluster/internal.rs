//! What the server uses beyond the released API.
//!
//! `aidb` does not re-export this module, so its contents may change in any release.

use crate::cluster::Node;
use crate::env::Env;

#[cfg(feature = "replicated")]
pub use crate::membership::aliases::ServerConfig;

/// Stops `node` immediately, so that a test can simulate a crash.
pub fn halt<E: Env>(node: &Node<E>) {
    node.halt();
}

/// Returns the removal notice for `node`, if it was removed from the cluster.
#[cfg(feature = "replicated")]
pub fn farewell(members: &crate::membership::node_list::NodeList, node: crate::env::NodeId) -> Option<String> {
    members.farewell(node)
}

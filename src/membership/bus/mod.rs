//! The connections between nodes, and how nodes recognise each other.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::address::ListedNode;
use crate::cluster::bus::format::{FrameKind, Hello, PassedClient};
use crate::cluster::bus::request::format::{Outcome, RequestKind};
use crate::env::NodeId;
use passwords::Passwords;
use transport::Wire;

pub mod clock;
pub mod frame;
mod handshake;
mod incarnations;
pub mod link;
pub mod passwords;
pub mod peer_ids;
pub mod request;
pub mod tls;
pub mod transport;
pub(crate) mod versions;

/// Serves the connection of a client that another node passes on.
pub type ServeClient = Box<dyn FnOnce(Wire) + Send>;

/// The node that [`Links`](link::Links) belong to.
pub trait LinkOwner: Send + Sync {
    /// Returns the passwords that let a node in.
    fn passwords(&self) -> Passwords;

    /// Returns whether the meta group has had an election.
    fn has_had_election(&self) -> bool;

    /// Records that the node at `address` has cluster metadata.
    fn has_met_cluster(&self, address: &ListedNode);

    /// Lists the clusters whose place this one has taken by recoveries, the oldest first.
    fn former_clusters(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Records that the cluster of the node at an address has taken the place of this one. This node stops.
    fn has_met_successor(&self, _: &ListedNode) {}

    /// Records that the node at an address belongs to another cluster, and takes this one for a member. Returns whether this node stops.
    fn has_met_rival(&self, _: &Hello, _: &ListedNode) -> bool {
        false
    }

    /// Records that the process of a node has ended.
    fn node_ended(&self, node: NodeId);

    /// Answers a request. A node outside the cluster has the number 0, and one without the password has none.
    fn receive_request(
        self: Arc<Self>,
        from: Option<NodeId>,
        kind: RequestKind,
        data: Bytes,
        to: mpsc::Sender<Outcome>,
    );

    /// Handles a question of a released version, or its answer. Returns false if it is not understood.
    fn receive_question(self: Arc<Self>, from: NodeId, kind: FrameKind, body: &[u8]) -> bool;

    /// Passes a message to the subscribers of this node.
    fn receive_published(&self, channel: &[u8], message: &[u8]);

    /// Returns the function that serves a client of another node; `None` if this node cannot.
    fn admit_client(&self, from: NodeId, client: PassedClient) -> Option<ServeClient>;
}

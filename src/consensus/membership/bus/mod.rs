//! Cluster bus connections and peer authentication.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::address::ListedNode;
use crate::cluster::frames::format::{FrameKind, Hello, PassedClient};
use crate::cluster::frames::request::format::{Outcome, RequestKind};
use aidb_env::NodeId;
use passwords::Passwords;
use transport::Wire;

pub mod clock;
mod fragments;
pub mod frame;
mod handshake;
mod incarnations;
pub mod link;
pub mod passwords;
pub mod peer_ids;
pub mod request;
pub mod tls;
pub mod transport;
pub mod versions;

/// Serves a client connection proxied by another node.
pub type ServeClient = Box<dyn FnOnce(Wire) + Send>;

/// The node that [`Links`](link::Links) belong to.
pub trait LinkOwner: Send + Sync {
    /// Returns the passwords that admit a node.
    fn passwords(&self) -> Passwords;

    /// Returns whether the meta group has had an election.
    fn has_had_election(&self) -> bool;

    /// Records that the node at `address` has cluster metadata.
    fn has_met_cluster(&self, address: &ListedNode);

    /// Lists the clusters that this one has replaced through recoveries, oldest first.
    fn former_clusters(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Records that the given node's cluster has replaced this one, which stops this node.
    fn has_met_successor(&self, _: &ListedNode) {}

    /// Records that the given node belongs to another cluster that considers this node a member. Returns whether this
    /// node will stop.
    fn has_met_rival(&self, _: &Hello, _: &ListedNode) -> bool {
        false
    }

    /// Called when a peer's process has exited.
    fn node_ended(&self, node: NodeId);

    /// Handles a request. The sender is node 0 if it is outside the cluster, and `None` if it lacks the password.
    fn receive_request(
        self: Arc<Self>,
        from: Option<NodeId>,
        kind: RequestKind,
        data: Bytes,
        to: mpsc::Sender<Outcome>,
    );

    /// Handles an ASK or TOLD frame. Returns false if it is not understood.
    fn receive_question(self: Arc<Self>, from: NodeId, kind: FrameKind, body: &[u8]) -> bool;

    /// Delivers a published message to local subscribers.
    fn receive_published(&self, channel: &[u8], message: &[u8]);

    /// Passes a shard channel's message to the subscribers on this node.
    fn receive_shard_published(&self, _channel: &[u8], _message: &[u8]) {}

    /// Returns a handler for a client forwarded by a peer, or `None` if this node cannot serve it.
    fn admit_client(&self, from: NodeId, client: PassedClient) -> Option<ServeClient>;
}

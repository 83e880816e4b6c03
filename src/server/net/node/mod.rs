//! Connects a cluster node to the server's clients.

mod attach;
mod entry;
mod forward;
mod logins;
mod notices;
mod pacing;
mod pipe;
mod shared_link;
mod streams;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use super::listener;
use crate::Server;
use crate::clustering::{Cluster, ClusterEvents, Sockets};
use crate::error::ServerError;
use crate::resume::format::NodeNotice;
use crate::storage::Replicated;
use aidb_consensus::cluster::frames::format::PassedClient;
use aidb_consensus::membership::bus::ServeClient;
use aidb_consensus::runtime::{Runtime, Stream};
use aidb_env::NodeId;

pub(crate) use forward::serve_client;

/// What the connections that this node forwards have in common.
#[derive(Default)]
pub(crate) struct Forwarding {
    links: shared_link::SharedLinks,
    pacing: pacing::Pacing,
    /// Each connection holds a reference while this node is stopping and the leader still owes it a reply.
    awaited_replies: Arc<()>,
}

/// Returns whether a client of this stopping node is waiting for a command that is running on another one.
pub(crate) fn awaits_replies(server: &Server) -> bool {
    Arc::strong_count(&server.forwarding.awaited_replies) > 1
}

/// Converts a node to the storage layer's interface.
pub(crate) fn replicated(cluster: Arc<Cluster>) -> Arc<dyn Replicated> {
    cluster
}

/// Starts the cluster node, if any, and accepts clients on its administration port.
pub(crate) fn start(server: &Arc<Server>) -> Result<(), ServerError> {
    let Some(cluster) = &server.cluster else { return Ok(()) };
    cluster.start(Arc::<Server>::downgrade(server), server.backend.groups().to_vec())?;
    if cluster.has_one_group() {
        cluster.links.spawn("receipts", notices::delete_receipts(Arc::downgrade(server), cluster.clone()));
        cluster.links.spawn("scripts", notices::propagate_scripts(cluster.clone()));
        cluster.links.spawn("subscribers", notices::report_subscribers(Arc::downgrade(server), cluster.clone()));
        cluster.links.spawn("arrivals", notices::report_arrivals(Arc::downgrade(server), cluster.clone()));
    }
    if let Some(sockets) = cluster.take_node_listener() {
        Runtime::spawn("accept", listener::accept(server.clone(), sockets, welcome_administrator));
    }
    Ok(())
}

/// Admits a client of the administration port, which speaks TLS if no other port takes plaintext.
fn welcome_administrator(server: &Arc<Server>, sockets: &Sockets, stream: Stream, peer: SocketAddr) {
    let welcome = if server.config().is_tls_only() { super::tls::welcome } else { listener::welcome };
    welcome(server, sockets, stream, peer);
}

impl ClusterEvents for Server {
    fn admit_client(self: Arc<Self>, from: NodeId, client: PassedClient) -> Option<ServeClient> {
        forward::admit(&self, from, client)
    }

    fn receive_notice(&self, from: NodeId, notice: NodeNotice<'_>) {
        notices::receive(self, from, notice);
    }

    fn settings_changed(&self, settings: &BTreeMap<String, String>) {
        self.replication.apply_order(settings);
    }

    fn leadership_moved(&self) {
        // `CLIENT UNPAUSE` no longer reaches this node, so the pause would return with its next term.
        self.unpause_clients();
    }
}

//! [`Idle`]: a server with `cluster-enabled yes` that has not joined a cluster yet, which is the state that
//! `redis-cli --cluster create` and `add-node` expect.
//!
//! It holds no data and serves only the commands that tools use to inspect it and introduce it to another server. An
//! introduction starts a [bootstrap](super::lifecycle::bootstrap), after which the process opens the node as a second
//! server that takes over the ports. Tools stay connected to the idle server, so it keeps answering `CLUSTER` on the
//! node's behalf.
//!
//! **Invariant:** the new cluster is reported only once all groups are fully replicated, so
//! `redis-cli --cluster create` does not return early and let a script write to a single replica. **No checker:**
//! nothing compares the time of that report with the replica state.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::mpsc;

use super::Cluster;
use super::view::{Peer, Report};
use crate::config::{Config, setting};
use crate::error::{ReplyError, ServerError};
use aidb_consensus::membership::address::{ListedNode, PORT_OFFSET, random_name};
use aidb_redis::command::registry::Spec;
use aidb_redis::command::registry::tags::{BEFORE_JOIN, WHILE_IDLE};

/// Maximum number of pending `CLUSTER MEET` addresses. The server joins the first and then invites the others.
const INTRODUCTIONS_MAX: usize = 16;

/// The state of a server that is waiting to join a cluster.
pub(crate) struct Idle {
    name: String,
    /// Whether a tool has assigned slots. Reporting them makes the servers disagree, so the tool keeps waiting.
    has_slots: AtomicBool,
    meet: mpsc::Sender<ListedNode>,
    node: OnceLock<Arc<Cluster>>,
}

/// The queue of addresses passed to `CLUSTER MEET`.
pub(crate) struct Introductions(pub(super) mpsc::Receiver<ListedNode>);

impl Idle {
    pub(crate) fn new() -> (Idle, Introductions) {
        let (meet, receiver) = mpsc::channel(INTRODUCTIONS_MAX);
        (
            Idle { name: random_name(), has_slots: AtomicBool::new(false), meet, node: OnceLock::new() },
            Introductions(receiver),
        )
    }

    /// Derives the idle server's settings from the node's. The idle server persists nothing.
    pub(crate) fn settings(config: &Config) -> Result<Config, ServerError> {
        let mut idle = config.clone();
        let changes = [
            ("cluster-enabled", "no"),
            ("engine", "memory"),
            ("save", ""),
            ("appendonly", "no"),
            ("key-file", ""),
            ("unixsocket", ""),
            ("backup-target", ""),
            ("backup-every", "0"),
            ("backup-restore-if-empty", "no"),
        ];
        for (name, value) in changes {
            idle.set(name, value)?;
        }
        Ok(idle)
    }

    /// Returns whether the idle server accepts a command.
    pub(crate) fn serves(&self, command: &Spec) -> bool {
        command.has_tag(WHILE_IDLE) || self.node().is_none() && command.has_tag(BEFORE_JOIN)
    }

    /// Returns the cluster handle once this process has become a node.
    pub(crate) fn node(&self) -> Option<&Arc<Cluster>> {
        self.node.get()
    }

    pub(crate) fn give_slots(&self) {
        self.has_slots.store(true, Ordering::Relaxed);
    }

    /// Starts answering on behalf of `node`, which has replaced this server, and invites the pending servers.
    pub(crate) async fn become_node(&self, node: &Arc<Cluster>, mut pending: Introductions) {
        let _ = self.node.set(node.clone());
        pending.0.close();
        while let Some(address) = pending.0.recv().await {
            if let Err(why) = node.invite(&address) {
                tracing::error!(error = %why.reason(), "CLUSTER MEET failed");
            }
        }
    }

    /// Starts joining the cluster that the server at `address` belongs to.
    pub(crate) fn meet(&self, address: ListedNode) -> Result<(), ReplyError> {
        self.meet.try_send(address).map_err(|_| "ERR too many pending CLUSTER MEET requests: try again".into())
    }

    /// Reports the cluster once it is fully replicated, and only this server until then. `local` is the address that
    /// the client connected to.
    pub(crate) fn report(&self, config: &Config, local: &str) -> Report {
        if let Some(cluster) = self.node().filter(|cluster| cluster.is_complete()) {
            return cluster.report();
        }
        let ip = local.parse::<std::net::SocketAddr>().map(|local| local.ip().to_string()).unwrap_or_default();
        let myself = Peer {
            name: self.name.clone(),
            host: Some(ip.clone()),
            ip,
            port: if config.is_tls_only() { 0 } else { config.port },
            tls_port: config.value(setting::TLS_PORT),
            link_port: link_port(config),
            connected: true,
            ..Peer::default()
        };
        let leaders = vec![self.has_slots.load(Ordering::Relaxed).then_some(0)];
        Report { nodes: vec![myself], leaders, ..Report::default() }
    }
}

/// Returns the cluster bus port for a server without a node list, or 0 if the default would overflow.
pub(super) fn link_port(config: &Config) -> u16 {
    match config.value(setting::CLUSTER_PORT) {
        0 => config.port.checked_add(PORT_OFFSET).unwrap_or_default(),
        port => port,
    }
}

//! Forwards clients to the leader, so that a single-group cluster looks like one server from any node.
//!
//! Sessions always run on the leader. Any other node forwards the whole connection, starting with its first request:
//!
//! ```text
//! client -> node, waits for the first bytes -> it leads: session here
//!                                           -> another one leads: link to it, session there, bytes go both ways
//! ```
//!
//! This keeps ordering, transactions, subscriptions, tracking and blocked commands in one place. A new connection waits
//! up to `cluster-wait` for a leader, then gets a retryable error and is closed.
//!
//! The connection is [resumable](crate::resume), so `entry` and `attach` take over from here.
//!
//! A node that has lost only its link to the leader relays its clients through a third node (a *detour*), which
//! copies their bytes unchanged.
//!
//! **Invariant:** a session belongs to one leader term, because continuing in a later term would miss messages and
//! invalidations. **Tripped by** `cluster_passed_on_late`.
//!
//! **Invariant:** a node that leaves the cluster passes on the replies to all requests that it has forwarded.
//! **Tripped by** `cluster_departure_drops_replies`.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};

use super::attach::{self, Arrival};
use super::entry::{self, NewConnection};
use super::pacing::ClusterChange;
use super::{Forwarding, shared_link};
use crate::clients::{Client, Registration, Route, call};
use crate::clustering::Cluster;
use crate::config::setting;
use crate::resume::format::{ConnectionId, LinkRequest, SHARED_LINK};
use crate::{Server, session};
use aidb_consensus::cluster::frames::format::PassedClient;
use aidb_consensus::membership::bus::ServeClient;
use aidb_consensus::membership::bus::transport::Wire;
use aidb_consensus::raft::LeaderTerm;
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::{Instant, sleep, timeout_at};
use aidb_engine::base::hash::hash64;
use aidb_env::planted;
use aidb_env::{Env, NodeId};

/// The buffer size for a client's first read.
const FIRST_BYTES: usize = 4 << 10;
/// The buffer size for forwarding.
const COPY_BYTES: usize = 16 << 10;
/// The delay between attempts to reach the leader, which may not know yet that it was elected.
pub(super) const PAUSE: Duration = Duration::from_millis(20);
/// The delay before the first detour and between later ones. Most elections finish within this time.
const DETOUR_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum timeout for connecting to a known leader, regardless of `cluster-wait`.
const CONNECT_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Separates a forwarded client's local address from its certificate user.
const CERT_USER_SEPARATOR: &str = " certificate=";
const USER_BYTES_MAX: usize = 180;
/// How long to wait for the leader's final replies after its link goes down.
const LAST_REPLIES_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a session has to send its final replies after the forwarding node leaves the cluster.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const NO_LEADER: &[u8] = b"-LOADING the nodes have no leader yet: try again\r\n";

/// Serves a new client on the leader in a single-group cluster, and locally otherwise.
pub(crate) async fn serve_client<IO>(server: Arc<Server>, registration: Registration, io: IO)
where
    IO: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let Some(cluster) = server.cluster.clone() else { return session::serve(server, registration, io).await };
    let client = registration.client.clone();
    let route = cluster.route(&client);
    client.set_route(route);
    if !cluster.hides_nodes_from(&client) {
        return session::serve(server, registration, io).await;
    }
    // Box this large future so that it does not increase the size of every session task.
    Box::pin(serve_at_leader(server, cluster, registration, Box::new(io), route.has_tls)).await;
}

async fn serve_at_leader(
    server: Arc<Server>,
    cluster: Arc<Cluster>,
    registration: Registration,
    io: Wire,
    has_tls: bool,
) {
    let client = registration.client.clone();
    let Some((first, mut io)) = first_bytes(&client, io).await else { return };
    let Some(local) = local_with_user(&client) else { return };
    let peer = client.peer.clone();
    let passed = PassedClient { has_tls, peer, local, may_detour: false };
    let id = connection_id(&server, &cluster, client.id);
    let resumable_peer = id.with_peer(&passed.peer, 0);
    let finding = Box::pin(find_leader(&server, &cluster, &passed, &resumable_peer));
    let found = tokio::select! {
        biased;
        () = client.calls(call::KILL | call::DRAIN) => return,
        found = timeout_at(leader_deadline(&server, &cluster), finding) => found,
    };

    match found {
        Ok(leader) => {
            let connection = NewConnection { id, passed, first_bytes: first, leader };
            entry::serve(server, cluster, registration, io, connection).await;
        }
        Err(_) => {
            // Ignore the result: the client may be gone.
            let _ = io.write_all(NO_LEADER).await;
            registration.into_closing().linger(io).await;
        }
    }
}

/// Returns a local client's cluster-wide ID.
pub(super) fn connection_id(server: &Server, cluster: &Cluster, client_id: u64) -> ConnectionId {
    ConnectionId { node: cluster.number, incarnation: hash64(server.run_id.as_bytes(), 0), number: client_id }
}

/// Returns the deadline for finding a leader, starting from now.
pub(super) fn leader_deadline(server: &Server, cluster: &Cluster) -> Instant {
    let timeout_min = if cluster.is_led(0) { CONNECT_TIMEOUT_MIN } else { Duration::ZERO };
    Instant::now() + server.config().value(setting::CLUSTER_WAIT).max(timeout_min)
}

/// Encodes a client's local address and certificate user for the leader. Returns `None` if a frame cannot carry the
/// name, since the client would get another user's permissions.
fn local_with_user(client: &Client) -> Option<String> {
    let Some(user) = client.certified_user() else { return Some(client.local.clone()) };
    let fits = user.len() <= USER_BYTES_MAX && !user.contains(char::is_control);
    if !fits {
        tracing::warn!(
            client = %client.id,
            max_bytes = USER_BYTES_MAX,
            "client closed: the name in its certificate is too long or not valid text"
        );
    }
    fits.then(|| format!("{}{CERT_USER_SEPARATOR}{user}", client.local))
}

/// Waits for the client's first bytes. Returns `None` if it disconnects first.
async fn first_bytes<IO: AsyncRead + Unpin>(client: &Client, mut io: IO) -> Option<(Vec<u8>, IO)> {
    let mut first = Vec::with_capacity(FIRST_BYTES);
    let read = tokio::select! {
        biased;
        () = client.calls(call::KILL | call::DRAIN) => return None,
        read = io.read_buf(&mut first) => read,
    };
    matches!(read, Ok(1..)).then_some((first, io))
}

/// The node that serves a client.
pub(super) enum Leader {
    Here(LeaderTerm),
    There(NodeId, Wire),
}

/// Retries until the leader accepts the client. It is announced as `resumable_peer`.
pub(super) async fn find_leader(
    server: &Arc<Server>,
    cluster: &Cluster,
    client: &PassedClient,
    resumable_peer: &str,
) -> Leader {
    let Forwarding { links, pacing, .. } = &server.forwarding;
    let mut next_detour = Instant::now() + DETOUR_INTERVAL;
    let mut scout = None;
    let found = 'search: loop {
        if let Some(lead) = cluster.lead(0) {
            break Leader::Here(lead);
        }

        let leader = cluster.leader_elsewhere();
        let pass_on = |node, may_detour| {
            let client = PassedClient { peer: resumable_peer.to_owned(), may_detour, ..client.clone() };
            async move {
                tokio::select! {
                    biased;
                    wire = links.pass_on(server, node, &client) => wire,
                    // Give up once the leader changes, because waiting for a partitioned node would use up much of
                    // `cluster-wait`.
                    () = wait_for(server, Some(ClusterChange::LeaderOtherThan(leader))) => None,
                }
            }
        };
        if let Some(node) = leader
            && let Some(wire) = pass_on(node, false).await
        {
            break Leader::There(node, wire);
        }

        if Instant::now() >= next_detour || cluster.is_led(0) && cluster.reached_leader(0).is_none() {
            next_detour = Instant::now() + DETOUR_INTERVAL;
            for node in cluster.others_for_clients() {
                if let Some(wire) = pass_on(node, true).await {
                    break 'search Leader::There(node, wire);
                }
            }
        }
        pacing.before_retry(&mut scout, PAUSE).await;
    };

    if scout.is_some() {
        pacing.report_leader();
    }
    found
}

/// Completes after `change`, and never if there is none.
async fn wait_for(server: &Server, change: Option<ClusterChange>) {
    let Some((cluster, change)) = server.cluster.as_ref().zip(change) else { return std::future::pending().await };
    server.forwarding.pacing.wait_for(cluster, change).await;
}

/// Completes when the link to `node` is down, and never for `None`.
pub(super) async fn is_cut_off(server: &Server, node: Option<NodeId>) {
    wait_for(server, node.map(ClusterChange::CutOff)).await;
}

/// Completes when a session has to end, because its term has ended or the link to its forwarding node is down.
pub(super) async fn must_drain(server: &Server, lead: LeaderTerm, from: Option<NodeId>) {
    let lead_ends = async {
        wait_for(server, Some(ClusterChange::LeadEnds(lead))).await;
        planted!("cluster_passed_on_late" => std::future::pending::<()>().await);
    };
    tokio::select! {
        biased;
        () = lead_ends => {}
        () = is_cut_off(server, from) => {}
    }
}

/// Completes when the forwarding node stops accepting replies. A removed node loses its cluster link first.
pub(super) async fn has_departed(server: &Server, from: Option<NodeId>) {
    is_cut_off(server, from).await;
    planted!("cluster_departure_drops_replies" => return);
    sleep(DRAIN_TIMEOUT).await;
}

/// Completes when no more replies are expected from `node`.
pub(super) async fn goes_silent(server: &Server, node: NodeId) {
    is_cut_off(server, Some(node)).await;
    sleep(LAST_REPLIES_TIMEOUT).await;
    // A node that stops with many sessions may be gone before their last frames have been read.
    while server.forwarding.links.has_backlog(node) {
        sleep(LAST_REPLIES_TIMEOUT).await;
    }
    if server.cluster.as_ref().is_some_and(|cluster| cluster.links.dismissal().is_some()) {
        sleep(DRAIN_TIMEOUT).await;
    }
}

/// Registers a session for a relayed connection. `is_passed_on` is true if it came from another node.
pub(super) fn register(
    server: &Server,
    client: &PassedClient,
    is_passed_on: bool,
    id: Option<u64>,
) -> Option<Registration> {
    let PassedClient { has_tls, peer, local, .. } = client.clone();
    let (local, user) =
        local.split_once(CERT_USER_SEPARATOR).map_or((&*local, None), |(local, user)| (local, Some(user)));
    // This node's own clients were counted when they connected.
    let clients_max = if is_passed_on { server.config().maxclients } else { usize::MAX };
    server.stats.connections.add(is_passed_on.into());
    let Some(registration) = server.clients.register_as(id, peer, local.to_owned(), server.env.now(), clients_max)
    else {
        server.stats.rejected.add(1);
        return None;
    };

    if let Some(user) = user {
        registration.client.set_certified_user(user.to_owned());
    }
    registration.client.set_route(Route { has_tls, is_passed_on, is_at_node: false });
    Some(registration)
}

/// Returns a handler that serves a forwarded client on the leader, or relays it there if a detour is allowed.
pub(crate) fn admit(server: &Arc<Server>, from: NodeId, client: PassedClient) -> Option<ServeClient> {
    // Without a connection in the other direction, the session would end at once.
    let cluster = server.cluster.clone().filter(|cluster| cluster.has_one_group() && cluster.links.is_up(from))?;
    let server = server.clone();
    if client.peer == SHARED_LINK {
        return shared_link::accept(server, from, LinkRequest::decode(&client.local)?);
    }

    if let Some(lead) = cluster.lead(0) {
        if server.stopping.is_set() {
            return None;
        }
        let (peer, id, number) = ConnectionId::from_peer(&client.peer)?;
        let passed = PassedClient { peer: peer.to_owned(), ..client };
        let arrival = Arrival { id, number, lead, passed, from: Some(from) };
        return Some(Box::new(move |wire| Runtime::spawn("session", attach::serve(server, cluster, arrival, wire))));
    }

    let leader = cluster.leader_elsewhere().filter(|leader| client.may_detour && *leader != from)?;
    Some(Box::new(move |mut wire| {
        let Some(registration) = register(&server, &client, true, None) else {
            Runtime::spawn("refuse", async move { _ = wire.write_all(crate::net::listener::TOO_MANY).await });
            return;
        };
        let client = PassedClient { may_detour: false, ..client };
        Runtime::spawn("forward", relay_to_leader(server, registration, client, from, wire, leader));
    }))
}

/// Relays a client that node `from` forwarded here to the leader. On failure, closes the connection so that the client
/// reconnects.
async fn relay_to_leader(
    server: Arc<Server>,
    registration: Registration,
    client: PassedClient,
    from: NodeId,
    io: Wire,
    leader: NodeId,
) {
    if let Some(wire) = server.forwarding.links.pass_on(&server, leader, &client).await {
        tokio::select! {
            biased;
            () = forward(&server, registration, io, leader, wire) => {}
            () = is_cut_off(&server, Some(from)) => {}
        }
    }
}

/// Forwards bytes in both directions between a client and the leader.
async fn forward(server: &Server, registration: Registration, io: Wire, node: NodeId, wire: Wire) {
    let client = registration.client.clone();
    let (mut from_client, mut to_client) = split(io);
    let (mut from_leader, mut to_leader) = split(wire);
    let up = async {
        let sent = async {
            let mut buffer = Vec::with_capacity(COPY_BYTES);
            loop {
                let read = tokio::select! {
                    biased;
                    // This node is shutting down, so stop reading. The leader finishes the requests it has received and
                    // then closes the connection.
                    () = client.calls(call::DRAIN) => 0,
                    read = from_client.read_buf(&mut buffer) => read?,
                };
                if read == 0 {
                    return std::io::Result::Ok(());
                }
                client.notes(|notes| notes.active = Env::current().now());
                pass(&mut buffer, &mut to_leader).await?;
            }
        };

        // Ignore the results: the leader may still send replies after it stops reading.
        let _ = sent.await;
        let _ = to_leader.shutdown().await;
        std::future::pending().await
    };

    let down = async {
        let mut buffer = Vec::with_capacity(COPY_BYTES);
        loop {
            // Forward replies that have already arrived, even if the leader has stopped.
            let read = tokio::select! {
                biased;
                read = from_leader.read_buf(&mut buffer) => read,
                () = goes_silent(server, node) => return,
            };
            if !matches!(read, Ok(1..)) || pass(&mut buffer, &mut to_client).await.is_err() {
                return;
            }
            client.notes(|notes| notes.active = Env::current().now());
        }
    };

    tokio::select! {
        biased;
        () = down => {}
        () = up => {}
        () = client.calls(call::KILL) => {}
    }
    drop((from_leader, to_leader));
    if client.needs_linger() {
        return registration.into_closing().linger(from_client.unsplit(to_client)).await;
    }
    let _ = to_client.shutdown().await;
}

/// Writes the bytes in `buffer`, and empties it.
async fn pass(buffer: &mut Vec<u8>, to: &mut (impl AsyncWrite + Unpin)) -> std::io::Result<()> {
    planted!("cluster_short_write_dropped" => {
        let _written = to.write(&buffer.split_off(0)).await?;
    });
    to.write_all(buffer).await?;
    buffer.clear();
    to.flush().await
}

#[cfg(all(test, debug_assertions))]
mod tests;

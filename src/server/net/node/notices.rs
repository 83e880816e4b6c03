//! The background work for resumable connections: deleting receipts, propagating scripts, and reporting
//! [moving subscribers](crate::resume::subscribers) and [arrivals](crate::resume::arrivals).
//!
//! **Receipts.** A receipt holds replies that were stored with a write, for replay after a failover. Once a second, the
//! leader asks the *entry nodes*, which hold the client sockets, about connections that have receipts but no session. A
//! closed connection stays closed, so the answer is valid however late it arrives, and a lost one is simply requested
//! again. A restarted node reports all connections of its earlier incarnations as closed.
//!
//! **Scripts.** Clients assume that a script stays cached while their connection is open. The leader therefore sends
//! each new script to all nodes, and its whole cache to a node that connects. This is asynchronous, so a crash right
//! after a load can still cause `NOSCRIPT`.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::attach::RESUME_TIME;
use super::forward::{PAUSE, connection_id, leader_deadline};
use crate::Server;
use crate::clustering::Cluster;
use crate::config::setting;
use crate::resume::format::{ConnectionId, NodeNotice};
use crate::resume::subscribers::KnownLeader;
use crate::script::body::Body;
use aidb_consensus::cluster::frames::format::{FrameKind, encode_ask};
use aidb_consensus::raft::LeaderTerm;
use aidb_consensus::runtime::tasks::{Instant, run_blocking, sleep};
use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::{NodeId, hooks};

const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node checks whether its connections have reached a new leader, which holds requests back meanwhile.
const ARRIVAL_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long a removed node's receipts are kept, so that any next leader knows of the removal and rejects its clients.
const REMOVAL_GRACE: Duration = Duration::from_secs(10);
/// Maximum number of connections in one question.
const QUESTION_IDS_MAX: usize = 1 << 16;
/// Larger scripts are not propagated.
const SCRIPT_BYTES_MAX: usize = 1 << 20;
/// The script bytes sent to a node before a pause, which leaves room for Raft messages.
const ROUND_BYTES: usize = 128 << 10;

fn send(cluster: &Cluster, to: NodeId, notice: &NodeNotice<'_>) {
    let (kind, data) = notice.encode();
    cluster.links.ask(to, FrameKind::Ask, encode_ask(0, kind, &data));
}

/// Handles a notice from another node.
pub(super) fn receive(server: &Server, from: NodeId, notice: NodeNotice<'_>) {
    let Some(cluster) = &server.cluster else { return };
    match notice {
        NodeNotice::WhichAreClosed(ids) => {
            send(cluster, from, &NodeNotice::Closed(closed_among(server, cluster, &ids)))
        }
        NodeNotice::Closed(ids) => server.attachments.note_gone(&ids),
        NodeNotice::Script { digest, code, writes, allows_oom, is_loaded } => {
            let body = Body { digest: digest.to_owned(), code: code.to_vec(), writes, allows_oom };
            // Looking a known script up renews it.
            server.scripts.bodies.lock().get(body.digest.as_bytes());
            server.scripts.cache(&Arc::new(body), is_loaded);
        }
        // A late flush from the previous leader must not remove newer scripts.
        NodeNotice::FlushScripts if cluster.lead(0).is_some() => {}
        NodeNotice::FlushScripts => server.scripts.flush(),
        NodeNotice::SubscribersMoving(are_moving) => server.subscribers.note_report(from, are_moving),
        NodeNotice::AllResumed { term } => server.arrivals.note_report(from, term),
        NodeNotice::WhereAreLibraries => {
            if let Some((id, offset)) = server.replication.libraries.own() {
                send(cluster, from, &NodeNotice::LibrariesAt { id, offset });
            }
        }
        NodeNotice::LibrariesAt { id, offset } => server.replication.libraries.note_reported(id, offset),
    }
}

/// Selects the connections that entered through this node and are no longer open.
fn closed_among(server: &Server, cluster: &Cluster, ids: &[ConnectionId]) -> Vec<ConnectionId> {
    let is_open =
        |id: &ConnectionId| *id == connection_id(server, cluster, id.number) && server.clients.get(id.number).is_some();
    ids.iter().copied().filter(|id| id.node == cluster.number && !is_open(id)).collect()
}

/// Deletes the receipts of closed connections whenever this node leads.
pub(super) async fn delete_receipts(server: Weak<Server>, cluster: Arc<Cluster>) {
    // The term in which the table has listed all stored receipts.
    let mut loaded = None;
    let mut removed_at = SortedMap::new();
    loop {
        sleep(SWEEP_INTERVAL).await;
        let Some(server) = server.upgrade().filter(|server| !server.stopping.is_set()) else { return };
        server.publisher.expire_history(server.config().value(setting::CLUSTER_WAIT).saturating_add(SWEEP_INTERVAL));
        if loaded.is_none_or(|lead| !cluster.holds(0, lead)) {
            loaded = None;
            if cluster.leader_elsewhere().is_some() {
                server.attachments.forget_unattached();
            }
        }
        let Some(lead) = cluster.lead(0) else { continue };
        let store = server.backend.databases().store();
        if loaded != Some(lead) && run_blocking(|| server.attachments.load(store)).is_ok() {
            loaded = Some(lead);
        }

        let (mut deletions, unattached) = server.attachments.sweep();
        for ids in unattached.chunk_by(|one, next| one.node == next.node) {
            let node = ids[0].node;
            if node == cluster.number {
                server.attachments.note_gone(&closed_among(&server, &cluster, ids));
            } else if !cluster.links.members().has_left(node) {
                send(&cluster, node, &NodeNotice::WhichAreClosed(ids[..ids.len().min(QUESTION_IDS_MAX)].to_vec()));
            } else if removed_at.entry(node).or_insert_with(Instant::now).elapsed() >= REMOVAL_GRACE {
                server.attachments.note_gone(ids);
            }
        }

        if !deletions.is_empty() {
            let pin = cluster.pin_lead(0);
            if pin.is_some() && store.write(&mut deletions).is_ok() && cluster.is_confirmed(0, lead).await {
                hooks::reached("server.receipts_deleted");
            } else {
                loaded = None;
            }
        }
    }
}

/// Reports after each leader change that this node's subscribers are moving, until they have resumed or timed out.
pub(super) async fn report_subscribers(server: Weak<Server>, cluster: Arc<Cluster>) {
    let term = || cluster.cluster_term().term;
    let mut reported = 0;
    loop {
        cluster.wait_until(&|| term() != reported && cluster.is_led(0)).await;
        reported = term();
        let Some(server) = server.upgrade() else { return };
        let deadline = leader_deadline(&server, &cluster);

        let mut are_moving = server.subscribers.has_own_before(reported, cluster.leader(0));
        while are_moving {
            are_moving = server.subscribers.has_own_before(term(), cluster.leader(0)) && Instant::now() < deadline;
            server.subscribers.note_report(cluster.number, are_moving);
            for node in cluster.links.members().others() {
                send(&cluster, node, &NodeNotice::SubscribersMoving(are_moving));
            }
            sleep(PAUSE).await;
        }
    }
}

/// Tells each new leader when all of this node's connections have resumed, unless it has stopped waiting by then.
pub(super) async fn report_arrivals(server: Weak<Server>, cluster: Arc<Cluster>) {
    let current = || Some(KnownLeader { node: cluster.leader(0)?, term: cluster.cluster_term().term });
    let mut reported = None;
    loop {
        cluster.wait_until(&|| current().is_some_and(|leader| Some(leader) != reported)).await;
        reported = current();
        let Some(server) = server.upgrade() else { return };
        let Some(leader) = reported else { continue };

        let deadline = Instant::now() + RESUME_TIME;
        while !server.arrivals.are_own_at(leader) && current() == reported && Instant::now() < deadline {
            sleep(ARRIVAL_POLL_INTERVAL).await;
        }
        if !server.arrivals.are_own_at(leader) {
            continue;
        }

        if leader.node == cluster.number {
            server.arrivals.note_report(cluster.number, leader.term);
        } else {
            send(&cluster, leader.node, &NodeNotice::AllResumed { term: leader.term });
        }
    }
}

/// How much of the script cache a node has been sent.
struct ScriptCursor {
    /// The term and the link, by its start time, to which this applies.
    epoch: (LeaderTerm, u64),
    /// The last cache version that was sent.
    version: u64,
}

/// Copies the script cache to the other nodes whenever this node leads.
pub(super) async fn propagate_scripts(cluster: Arc<Cluster>) {
    let scripts = &cluster.parts.scripts;
    let mut cursors: SortedMap<NodeId, ScriptCursor> = SortedMap::new();
    let targets = || -> Vec<(NodeId, (LeaderTerm, u64))> {
        let Some(lead) = cluster.held_lead() else { return Vec::new() };
        cluster.others_for_clients().map(|node| (node, (lead, cluster.links.since_ms(node)))).collect()
    };

    let mut pin = None;
    loop {
        let has_work = || {
            let version = scripts.bodies.lock().version();
            let is_current =
                |node, epoch| cursors.get(&node).is_some_and(|at| (at.epoch, at.version) == (epoch, version));
            version > 0 && targets().into_iter().any(|(node, epoch)| !is_current(node, epoch))
        };
        if !has_work() {
            drop(pin);
            tokio::select! {
                biased;
                () = scripts.cache_changes.until(has_work) => {}
                () = cluster.changes.until(has_work) => {}
            }
        }

        for (node, epoch) in targets() {
            let sent = cursors.get(&node).filter(|cursor| cursor.epoch == epoch).map_or(0, |cursor| cursor.version);
            let changes = scripts.bodies.lock().changes_since(sent, ROUND_BYTES);
            if changes.is_flushed {
                send(&cluster, node, &NodeNotice::FlushScripts);
            }
            for (body, is_loaded) in changes.added.into_iter().filter(|(body, _)| body.code.len() <= SCRIPT_BYTES_MAX) {
                let Body { ref digest, ref code, writes, allows_oom } = *body;
                send(&cluster, node, &NodeNotice::Script { digest, code, writes, allows_oom, is_loaded });
            }
            cursors.insert(node, ScriptCursor { epoch, version: changes.version });
        }
        // Scripts that are added during the pause are sent before a leadership transfer completes.
        pin = cluster.pin_lead(0);
        sleep(PAUSE).await;
    }
}

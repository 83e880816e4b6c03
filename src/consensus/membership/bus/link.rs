//! [`Links`]: the TCP connections between nodes, one in each direction.
//!
//! Each node sends on the connections that it opens and receives on those that it accepts (see `accept`). Both sides
//! first send a HELLO, which keeps nodes with different node lists apart and rejects a node that has lost its log (see
//! `handshake`). Each connection has its own task, and [`Net::send`] only queues the message in the peer's outbox.
//!
//! **Failure detection.** Silence is the only sign of a power loss or a network failure, so both ends send an empty
//! keep-alive every `KEEPALIVE_INTERVAL` and close the connection after two seconds without input. The accepting end
//! sends its STATUS instead. A refused connection means that the process has exited, so its groups
//! need not wait for an election timeout.
//!
//! **Heartbeats** overtake the queue of a backlogged connection, even in the middle of a message (see `fragments`).
//!
//! **Gossip** in each STATUS lists the leaders and addresses that the sender can reach, so a node learns them even when
//! its direct link is broken.
//!
//! The links see the network only as a [`Network`]. In the simulator, the planted bugs `link_*` trip their invariants.
//!
//! **Pub/sub messages** are forwarded to subscribers on other nodes at most once. They are sent only when no Raft
//! message is queued.
//!
//! **Proxied client connections** to the leader start with the usual handshake and then carry the client's bytes (see
//! `forward`). Request connections are handled in `request`.
//!
//! **Membership changes** take effect while the links run (see `Links::change_members`). A removed node is notified and
//! shuts down.
//!
//! **Limits:** once 16 MiB are queued for a peer, further messages are dropped and Raft retransmits them. A message can
//! be as large as an entry, and its buffer grows as the bytes arrive.

mod accept;

use crate::membership::knobs;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncWriteExt, BufReader, BufWriter, ReadHalf, join, split};
use tokio::sync::Notify;

use super::LinkOwner;
use super::clock::{Clocks, Reading};
use super::fragments::{Fragmenter, UNSENT_BYTES_MAX};
use super::frame::{HELLO_TIME, Meter, Outbox, frame, read_frame, read_hello, write_frame};
use super::peer_ids::PeerIdentities;
use super::transport::{Guard, Wire, broken, reason};
use super::versions::{UNSUPPORTED_PEER, VERSION_MIN, Versions, is_previous_release};
use crate::cluster::frames::format::{
    BODY_BYTES_MAX, FrameKind, LedGroup, PassedClient, Purpose, Status, encode_published, encode_shard_published,
};
use crate::cluster::frames::gossip::format::{Gossip, GroupView, Vitals};
use crate::cluster::frames::request::format::Outcome;
use crate::membership::address::ListedNode;
use crate::membership::node_list::NodeList;
use crate::raft::GroupId;
use crate::runtime::Network;
use crate::runtime::tasks::{Instant, Task, accept_each, run_blocking, sleep, timeout, timeout_at};
use aidb_engine::base::logging;
use aidb_env::planted;
use aidb_env::{Env, Mutex, Net, NodeId, RwLock};

/// Maximum bytes of pub/sub messages queued for a peer.
const PUBLISHED_BYTES_MAX: usize = 8 << 20;
/// How long a starting node waits for HELLOs from all peers, any of which may know that its directory is stale.
const GREETING_TIMEOUT: Duration = Duration::from_secs(1);
/// Initial and maximum reconnect backoff.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// DNS lookup timeout, which allows for the first of several name servers being down.
const DNS_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a node must be unreachable before gossip about it is trusted. If it is dead, peers have noticed by then.
const GOSSIP_DELAY: Duration = Duration::from_secs(1);
/// How long `close` waits for the tasks to exit.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Keep-alive interval on an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum size of a STATUS or CLIENT frame.
const STATUS_BYTES_MAX: usize = 16 << 10;

/// A node's connections to all of its peers.
///
/// [`Net::send`] never blocks. Messages sent while disconnected are lost, and those sent just before a connection
/// breaks may be. Messages arrive whole and in order within a connection. Each comes from the node that it names, and
/// that node still has its data. A peer that is silent for two seconds is considered down, and the links reconnect.
pub struct Links {
    members: RwLock<Arc<NodeList>>,
    peers: RwLock<BTreeMap<NodeId, Arc<Peer>>>,
    /// Wakes the task that connects to new nodes.
    members_changed: Notify,
    /// The cluster ID, 0 without metadata.
    cluster: AtomicU64,
    dismissal: OnceLock<Dismissal>,
    pub(super) versions: OnceLock<Versions>,
    /// The node that the links belong to.
    owner: OnceLock<Weak<dyn LinkOwner>>,
    /// The running tasks; `None` once the links are closed.
    tasks: Mutex<Option<Vec<Task>>>,
    /// Set once the node's own log is open.
    identities: OnceLock<PeerIdentities>,
    /// The warnings logged so far.
    reported: Mutex<BTreeSet<String>>,
    /// Why a peer was most recently refused.
    refusal: Mutex<Option<String>>,
    /// The nodes that have sent a HELLO since startup, and the deadline for the rest.
    greeted: Mutex<BTreeSet<NodeId>>,
    /// Wakes its waiters in order, which keeps simulations deterministic.
    was_greeted: Notify,
    greeting_deadline: OnceLock<Instant>,
    /// This node's directory is stale: a peer has seen a later state of it.
    pub(super) is_outdated: AtomicBool,
    /// Another cluster has superseded this one, so all messages are blocked.
    is_silenced: AtomicBool,
    /// This node's most recently renewed start, or 0 if it has not renewed one yet.
    renewed: AtomicU64,

    pub(super) guard: Guard,
    pub clocks: Clocks,
    /// The state that this node reports to its peers.
    own: Mutex<(Status, Gossip)>,
    own_vitals: Mutex<Vitals>,
    /// Triggers an immediate report, because peers are waiting for it.
    own_changed: Notify,

    /// Traffic counters for Raft, ASK, TOLD and pub/sub frames. Keep-alives are not counted.
    pub sent: Meter,
    pub received: Meter,
}

/// Notice that this node is no longer a cluster member.
pub struct Dismissal {
    /// The text for the operator.
    pub why: String,
    /// Whether the node was removed while it ran. Otherwise it was started with a directory that is out of date.
    pub is_orderly: bool,
}

/// The connection to another node.
#[derive(Default)]
struct Peer {
    outbox: Mutex<Outbox>,
    message_queued: Notify,
    pub connected: AtomicBool,
    /// The protocol version negotiated with the peer.
    version: AtomicU32,
    /// The peer's last status has shown a release before the previous one.
    is_unsupported: AtomicBool,
    pub since_ms: AtomicU64,
    /// The peer's latest status report.
    status: Mutex<Option<Status>>,
    /// Notified when the peer is removed from the cluster, to close the connection.
    removed: Notify,
    /// The latest gossip received on the current connection, and when it arrived.
    gossip: Mutex<Option<(Gossip, Instant)>>,
    /// The health data in the last report.
    vitals: Mutex<Option<Vitals>>,
    /// The time at which the last connection broke.
    lost_at: Mutex<Option<Instant>>,
    /// Notified to cut the reconnect backoff short.
    retry: Notify,
    /// A task is maintaining the connection.
    has_task: AtomicBool,
}

impl Peer {
    /// Sends the messages in the outbox, and keep-alives while it is empty, until the connection breaks.
    async fn write_to(&self, writer: &mut (impl AsyncWriteExt + Unpin), sent: &Meter) -> io::Result<()> {
        let fragment_bytes = knobs::FRAGMENT_BYTES.get();
        let fragmenter = Fragmenter { outbox: &self.outbox, sent, fragment_bytes };
        loop {
            let (published, messages, has_urgent) = {
                let mut outbox = self.outbox.lock();
                (outbox.take_published(), std::mem::take(&mut outbox.messages), !outbox.urgent.is_empty())
            };
            if has_urgent {
                fragmenter.write_urgent(writer).await?;
            }

            let is_idle = messages.is_empty() && published.is_empty();
            for published in published {
                fragmenter.write(writer, FrameKind::Published, &published).await?;
                planted!("link_message_repeated" => write_frame(writer, FrameKind::Published, &published).await?);
                sent.count(&published);
            }

            for (kind, message) in messages {
                fragmenter.write(writer, kind, &message).await?;
                sent.count(&message);
                let has_urgent = {
                    let mut outbox = self.outbox.lock();
                    outbox.release(kind, &message);
                    !outbox.urgent.is_empty()
                };
                if has_urgent {
                    fragmenter.write_urgent(writer).await?;
                }
            }

            writer.flush().await?;
            if is_idle && timeout(KEEPALIVE_INTERVAL, self.message_queued.notified()).await.is_err() {
                write_frame(writer, FrameKind::Raft, &[]).await?;
            }
        }
    }
}

impl Net for Links {
    fn send(&self, to: NodeId, message: Bytes) {
        self.post(to, FrameKind::Raft, message);
    }

    fn is_backlogged(&self, to: NodeId) -> bool {
        let Some(peer) = self.peer(to) else { return false };
        let outbox = peer.outbox.lock();
        outbox.is_fragmenting || outbox.bytes > knobs::FRAGMENT_BYTES.get()
    }

    fn send_urgent(&self, to: NodeId, message: Bytes) {
        self.enqueue(to, |outbox| {
            outbox.push_urgent(message);
            true
        });
    }
}

impl Links {
    /// Queues a message in a peer's outbox.
    fn post(&self, to: NodeId, kind: FrameKind, message: Bytes) {
        self.enqueue(to, |outbox| outbox.push(kind, message));
    }

    /// Calls `push` on a node's outbox if messages may be sent to it. `push` returns whether it added one.
    fn enqueue(&self, to: NodeId, push: impl FnOnce(&mut Outbox) -> bool) {
        let Some(peer) = self.peer(to) else { return };
        let mut outbox = peer.outbox.lock();
        let is_connected = peer.connected.load(Ordering::Relaxed) && self.may_talk();
        // The minimum release that the data requires may have risen since the peer's HELLO.
        let can_read = self.unmet_need(peer.version.load(Ordering::Relaxed)).is_none();
        if is_connected && can_read && push(&mut outbox) {
            peer.message_queued.notify_one();
        }
    }

    /// Sends an ASK or TOLD frame. Delivery is not guaranteed.
    pub fn ask(&self, to: NodeId, kind: FrameKind, body: Vec<u8>) {
        self.post(to, kind, body.into());
    }

    /// Creates links to the other nodes in `members`. Call [`start`](Self::start) to connect them.
    pub fn new(members: NodeList) -> Arc<Links> {
        Links::guarded(members, Guard::default())
    }

    /// Like [`new`](Self::new), but authenticates connections with `guard`.
    pub(crate) fn guarded(members: NodeList, guard: Guard) -> Arc<Links> {
        let peers = members.others().map(|node| (node, Arc::default())).collect();
        Arc::new(Links {
            members: RwLock::new(Arc::new(members)),
            peers: RwLock::new(peers),
            members_changed: Notify::new(),
            cluster: AtomicU64::new(0),
            dismissal: OnceLock::new(),
            versions: OnceLock::new(),
            owner: OnceLock::new(),
            tasks: Mutex::new(Some(Vec::new())),
            identities: OnceLock::new(),
            reported: Default::default(),
            refusal: Default::default(),
            greeted: Default::default(),
            was_greeted: Notify::new(),
            greeting_deadline: OnceLock::new(),
            is_outdated: AtomicBool::new(false),
            is_silenced: AtomicBool::new(false),
            renewed: AtomicU64::new(0),

            guard,
            clocks: Clocks::new(Reading::now()),
            own: Default::default(),
            own_vitals: Default::default(),
            own_changed: Notify::new(),

            sent: Meter::default(),
            received: Meter::default(),
        })
    }

    /// Returns whether this node's directory is stale because a peer has seen a later state of it. A stale node sends
    /// nothing.
    pub fn is_outdated(&self) -> bool {
        self.is_outdated.load(Ordering::Acquire)
    }

    /// Blocks all messages immediately, so that this node counts toward no quorum while it stops.
    pub(in crate::membership) fn silence(&self) {
        self.is_silenced.store(true, Ordering::Release);
    }

    fn may_talk(&self) -> bool {
        !self.is_outdated() && !self.is_silenced.load(Ordering::Acquire)
    }

    /// Returns why the cluster removed this node, if it did.
    pub fn dismissal(&self) -> Option<&Dismissal> {
        self.dismissal.get()
    }

    /// Returns the nodes of the cluster.
    pub fn members(&self) -> Arc<NodeList> {
        self.members.read().clone()
    }

    /// Returns the cluster ID, or 0 if there is no metadata yet.
    pub fn cluster(&self) -> u64 {
        self.cluster.load(Ordering::Relaxed)
    }

    /// Records the cluster ID.
    pub(crate) fn set_cluster(&self, cluster: u64) {
        self.cluster.store(cluster, Ordering::Relaxed);
    }

    /// Updates the node list, connecting to added nodes and disconnecting from removed ones.
    pub(crate) fn change_members(&self, change: impl FnOnce(&NodeList) -> NodeList) {
        let mut members = self.members.write();
        *members = Arc::new(change(&members));
        let mut peers = self.peers.write();
        for (_, peer) in peers.extract_if(.., |node, _| !members.has(*node)) {
            peer.removed.notify_one();
        }
        for node in members.others() {
            peers.entry(node).or_default();
        }
        self.members_changed.notify_one();
    }

    /// Updates a node's address.
    pub(super) fn relocate(&self, node: NodeId, address: ListedNode) {
        let has_moved = |members: &NodeList| members.has(node) && *members.node(node) != address;
        if has_moved(&self.members()) {
            logging::info!(%node, %address, "node address changed");
            self.change_members(
                |now| if has_moved(now) { now.with_address(node, address.clone()) } else { now.clone() },
            );
            self.retry(node);
        }
    }

    /// Skips the reconnect backoff if `node` is disconnected.
    fn retry(&self, node: NodeId) {
        if let Some(peer) = self.peer(node)
            && !self.is_up(node)
        {
            peer.retry.notify_one();
        }
    }

    /// Sets the node that the links belong to. Call it before [`start`](Self::start).
    pub(crate) fn set_owner(&self, owner: Weak<dyn LinkOwner>) {
        assert!(self.owner.set(owner).is_ok(), "the owner is set only once");
    }

    pub(super) fn owner(&self) -> Option<Arc<dyn LinkOwner>> {
        self.owner.get()?.upgrade()
    }

    /// Starts a task that ends when the links are [closed](Self::close).
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(tasks) = &mut *self.tasks.lock() {
            tasks.retain(|task| !task.is_finished());
            tasks.push(Task::spawn(name, task));
        }
    }

    /// Ends all tasks and connections. A task that outlived the runtime would panic at its next timer.
    pub async fn close(&self) {
        let (tasks, deadline) = self.take_tasks();
        for task in &tasks {
            task.abort();
        }
        while !tasks.iter().all(Task::is_finished) && Instant::now() < deadline {
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// Takes the running tasks and prevents new ones from starting. Also returns the deadline for them to exit.
    fn take_tasks(&self) -> (Vec<Task>, Instant) {
        let mut tasks = self.tasks.lock();
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        (tasks.take().unwrap_or_default(), deadline)
    }

    /// Sets the state that other nodes learn from this one. `now` is called under a lock, so that no older state
    /// replaces a newer one.
    pub fn announce(&self, now: impl FnOnce() -> (Status, Gossip)) {
        let mut own = self.own.lock();
        let mut before = std::mem::replace(&mut *own, now());
        // A new applied index alone does not trigger an immediate report.
        before.1.applied = own.1.applied;
        if (before.0.roster, &before.0.leads, &before.1) != (own.0.roster, &own.0.leads, &own.1) {
            self.own_changed.notify_waiters();
        }
    }

    /// Sets this node's vitals. A change in health state is sent to peers immediately.
    pub(crate) fn set_vitals(&self, vitals: Vitals) {
        let state = vitals.health.state;
        if std::mem::replace(&mut *self.own_vitals.lock(), vitals).health.state != state {
            self.own_changed.notify_waiters();
        }
    }

    /// Returns this node's own vitals, or the latest ones reported by a connected peer.
    pub fn vitals(&self, node: NodeId) -> Option<Vitals> {
        if node == self.members().own {
            Some(self.own_vitals.lock().clone())
        } else {
            self.peer(node)?.vitals.lock().clone()
        }
    }

    /// Applies `find` to each connected peer's gossip and returns the first match.
    fn find_in_gossip<T>(&self, find: impl Fn(NodeId, &Gossip) -> Option<T>) -> Option<T> {
        self.peers.read().iter().find_map(|(node, peer)| find(*node, &peer.gossip.lock().as_ref()?.0))
    }

    /// Returns a group as a connected node sees it.
    pub(crate) fn view_of(&self, node: NodeId, group: GroupId) -> Option<GroupView> {
        self.peer(node)?.gossip.lock().as_ref()?.0.groups.get(&group).cloned()
    }

    /// Returns whether a connected node reports that it has a connection to this one too.
    pub(crate) fn connects_back(&self, node: NodeId) -> bool {
        let own = self.members().own;
        let reported = self.find_in_gossip(|from, gossip| (from == node).then(|| gossip.addresses.contains_key(&own)));
        reported.unwrap_or(false)
    }

    /// Returns the applied index that a connected peer reported for the first group.
    pub(crate) fn applied(&self, node: NodeId) -> Option<u64> {
        Some(self.peer(node)?.gossip.lock().as_ref()?.0.applied)
    }

    /// Lists the groups in which a connected peer is recovering. Returns `None` before its first report.
    pub(crate) fn recovering(&self, node: NodeId) -> Option<BTreeSet<GroupId>> {
        Some(self.peer(node)?.gossip.lock().as_ref()?.0.recovering.clone())
    }

    /// If the leader of `group` in `term_min` or later is only reachable through a peer, returns that peer and the
    /// leader.
    pub(crate) fn detour_to_leader(&self, group: GroupId, term_min: u64) -> Option<(NodeId, NodeId)> {
        let route = |node, gossip: &Gossip| {
            Some((node, gossip.groups.get(&group).filter(|view| view.term >= term_min)?.leader))
        };
        self.find_in_gossip(route).filter(|(_, leader)| self.is_out_of_reach(*leader))
    }

    /// Returns whether `node` is reachable from a peer but not from this node.
    pub fn is_behind_broken_link(&self, node: NodeId) -> bool {
        self.is_out_of_reach(node) && self.find_in_gossip(|_, gossip| gossip.addresses.get(&node).map(drop)).is_some()
    }

    fn is_out_of_reach(&self, node: NodeId) -> bool {
        let is_past_gossip_delay = |peer: Arc<Peer>| peer.lost_at.lock().is_none_or(|at| at.elapsed() >= GOSSIP_DELAY);
        !self.is_up(node) && self.peer(node).is_some_and(is_past_gossip_delay)
    }

    /// Returns whether a connected node has sent a report after `time`.
    pub(crate) fn has_reported_since(&self, node: NodeId, time: Instant) -> bool {
        self.peer(node).is_some_and(|peer| peer.gossip.lock().as_ref().is_some_and(|(_, at)| *at > time))
    }

    /// Returns the connected peer that claims leadership of `group` with the highest term.
    pub(crate) fn reported_leader(&self, group: GroupId) -> Option<NodeId> {
        let term = |peer: &Peer| Some(peer.status.lock().as_ref()?.leads.iter().find(|led| led.group == group)?.term);
        let peers = self.peers.read();
        let connected = peers.iter().filter(|(_, peer)| peer.connected.load(Ordering::Acquire));
        connected.filter_map(|(node, peer)| Some((term(peer)?, *node))).max().map(|(_, node)| node)
    }

    /// Returns a peer's latest status report, if any.
    pub fn status(&self, node: NodeId) -> Option<Status> {
        self.peer(node)?.status.lock().clone()
    }

    /// Sends published messages to all connected nodes.
    pub fn spread(&self, channel: &[u8], message: &[u8]) {
        self.publish(|_| true, || encode_published(channel, message));
    }

    /// Sends a shard channel's message to the connected nodes that host a replica of its slot.
    pub fn spread_to_shard(&self, has_replica: impl Fn(NodeId) -> bool, channel: &[u8], message: &[u8]) {
        self.publish(has_replica, || encode_shard_published(channel, message));
    }

    /// Queues a PUBLISHED frame for the peers that `is_receiver` selects.
    fn publish(&self, is_receiver: impl Fn(NodeId) -> bool, encode: impl Fn() -> Vec<u8>) {
        let mut encoded = None;
        for (node, peer) in self.peers.read().iter() {
            let is_connected = peer.connected.load(Ordering::Acquire);
            if !is_connected || !is_receiver(*node) {
                continue;
            }
            let published: &Bytes = encoded.get_or_insert_with(|| encode().into());
            let mut outbox = peer.outbox.lock();
            if published.len() <= BODY_BYTES_MAX && outbox.published_bytes < PUBLISHED_BYTES_MAX {
                outbox.published_bytes += published.len();
                outbox.published.push_back(published.clone());
                peer.message_queued.notify_one();
            }
        }
    }

    fn peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.peers.read().get(&node).cloned()
    }

    /// Returns whether there is a connection to `node`.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.peers.read().get(&node).is_some_and(|peer| peer.connected.load(Ordering::Acquire))
    }

    /// Returns when the connection to a node was made, in milliseconds since 1970.
    pub fn since_ms(&self, node: NodeId) -> u64 {
        self.peer(node).map_or(0, |peer| peer.since_ms.load(Ordering::Relaxed))
    }

    /// Connects to all other nodes, and reconnects whenever a connection breaks. `identities` holds their log
    /// identities. `receive` is called with each message and returns whether it was valid. `changed` is called when a
    /// connection opens or closes, or a node reports a leadership change. Call this inside a tokio runtime; the links
    /// stop with it.
    ///
    /// # Panics
    /// Panics if the links were already started.
    pub fn start<N: Network>(
        self: &Arc<Self>,
        network: N,
        identities: PeerIdentities,
        receive: impl Fn(&[u8]) -> bool + Clone + Send + Sync + 'static,
        changed: impl Fn() + Clone + Send + Sync + 'static,
    ) {
        assert!(self.identities.set(identities).is_ok(), "links start once");
        let _ = self.greeting_deadline.set(Instant::now() + GREETING_TIMEOUT);
        let network = Arc::new(network);
        self.spawn("connect", self.clone().connect_to_all(network.clone(), changed));
        self.spawn("renew", self.clone().renew_starts());
        let links = self.clone();
        self.spawn("accept", async move {
            let on_accept = |(stream, peer)| {
                network.prepare(&stream, Duration::ZERO);
                network.limit_unsent(&stream, UNSENT_BYTES_MAX);
                let ends = (peer, network.address_of(&stream).ok());
                links.spawn("link", links.clone().run_incoming(Box::new(stream), ends, receive.clone()));
            };
            accept_each(|| network.accept(), on_accept).await;
        });
    }

    pub(super) fn identities(&self) -> &PeerIdentities {
        self.identities.get().expect("links have started")
    }

    /// Connects to each node of the cluster, and to those that join it later.
    async fn connect_to_all<N: Network>(
        self: Arc<Self>,
        network: Arc<N>,
        changed: impl Fn() + Clone + Send + Sync + 'static,
    ) {
        loop {
            let peers = self.peers.read().clone();
            for (node, peer) in peers {
                let had_task = peer.has_task.swap(true, Ordering::Relaxed);
                if !had_task {
                    self.spawn("link", self.clone().keep_connected(network.clone(), node, peer, changed.clone()));
                }
            }
            self.members_changed.notified().await;
        }
    }

    /// Periodically renews this node's start and records those of its peers.
    async fn renew_starts(self: Arc<Self>) {
        planted!("cluster_start_never_renewed" => return);
        loop {
            sleep(knobs::RENEWAL_INTERVAL.get()).await;
            knobs::RENEWAL_INTERVAL.record(true);
            let start = |node| Some((node, self.peer(node)?.gossip.lock().as_ref()?.0.start));
            let reported: Vec<_> = self.members().others().filter_map(start).collect();
            // A stale copy running alone must not advance its start.
            if !reported.is_empty() {
                self.renewed.store(run_blocking(|| self.identities().renew(&reported)).0, Ordering::Relaxed);
            }
        }
    }

    /// Records that a node has sent its hello.
    pub(super) fn note_greeted(&self, node: NodeId) {
        if self.greeted.lock().insert(node) {
            self.was_greeted.notify_waiters();
        }
    }

    /// Waits until every peer has sent a HELLO or the greeting deadline passes.
    async fn wait_for_hellos(&self) {
        let deadline = *self.greeting_deadline.get().expect("links have started");
        let all = async {
            loop {
                let greeted = self.was_greeted.notified();
                if self.greeted.lock().len() >= self.members().len() - 1 {
                    return;
                }
                greeted.await;
            }
        };
        // Ignore the result: a node that is down sends no hello.
        let _ = timeout_at(deadline, all).await;
    }

    /// Keeps reconnecting to a node until it is removed.
    async fn keep_connected<N: Network>(
        self: Arc<Self>,
        network: Arc<N>,
        node: NodeId,
        peer: Arc<Peer>,
        changed: impl Fn(),
    ) {
        let mut backoff = BACKOFF_MIN;
        while self.peer(node).is_some_and(|now| Arc::ptr_eq(&now, &peer)) {
            let started_at = Instant::now();
            let result = tokio::select! {
                biased;
                () = peer.removed.notified() => Ok(()),
                result = self.run_outgoing(&*network, node, &peer, &changed) => result,
            };

            if peer.connected.load(Ordering::Acquire) {
                *peer.lost_at.lock() = Some(Instant::now());
                peer.connected.store(false, Ordering::Release);
                *peer.outbox.lock() = Outbox::default();
                if let Some(status) = peer.status.lock().as_mut() {
                    status.leads.clear();
                }
                *peer.gossip.lock() = None;
                *peer.vitals.lock() = None;
                self.clocks.forget(node);
                // Reconnect quickly, because the next attempt reveals whether the peer process has exited.
                backoff = if started_at.elapsed() > BACKOFF_MAX { Duration::ZERO } else { BACKOFF_MIN };
                changed();
            }

            let is_refused = result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
            if is_refused && let Some(owner) = self.owner() {
                owner.node_ended(node);
            }

            let members = self.members();
            if members.has(node) {
                self.log_refusal(result, format!("cannot connect to the node at {}", members.node(node)));
            }

            // Retry whether the backoff elapsed or was cut short.
            let _ = timeout(backoff, peer.retry.notified()).await;
            backoff = (backoff * 2).clamp(BACKOFF_MIN / 2, BACKOFF_MAX);
        }
    }

    /// Connects to a node and authenticates with the shared secret. Also returns the address that answered.
    pub(super) async fn connect<N: Network>(&self, network: &N, node: NodeId) -> io::Result<(Wire, IpAddr)> {
        let members = self.members();
        if !members.has(node) {
            return Err(io::ErrorKind::NotFound.into());
        }
        connect(network, &self.guard, members.node(node)).await
    }

    /// Logs why a peer was refused.
    fn log_refusal(&self, result: io::Result<()>, context: String) {
        if let Err(error) = result
            && let Some(reason) = reason(&error)
        {
            let text = format!("{context}: {reason}");
            self.warn(&text);
            *self.refusal.lock() = Some(text);
        }
    }

    /// Returns why a peer was most recently refused.
    pub(crate) fn refusal(&self) -> Option<String> {
        self.refusal.lock().clone()
    }

    /// Logs a warning, unless the same text was logged before.
    pub fn warn(&self, text: impl std::fmt::Display) {
        if self.reported.lock().insert(text.to_string()) {
            logging::warn!("{text}");
        }
    }

    /// Connects to a peer, exchanges HELLOs, and sends queued messages until the connection breaks.
    async fn run_outgoing<N: Network>(
        &self,
        network: &N,
        node: NodeId,
        peer: &Peer,
        changed: &impl Fn(),
    ) -> io::Result<()> {
        planted!("link_not_renewed" => if peer.lost_at.lock().is_some() { return Ok(()) });
        let (wire, ip) = self.connect(network, node).await?;
        let (reader, writer) = split(wire);
        let mut reader = BufReader::new(reader);
        let mut writer = BufWriter::with_capacity(64 << 10, writer);
        write_frame(&mut writer, FrameKind::Hello, &self.handshake(node, Purpose::Raft).encode()).await?;
        writer.flush().await?;
        let answer = read_hello(&mut reader).await?;
        if answer.greeting.cluster != 0
            && let Some(address) = &self.members().address(node)
        {
            // This node's list may differ from the initial node list.
            self.has_met_cluster(address);
        }

        if self.check(&answer, ip)? != node {
            return Err(broken("a different node is listening at that address"));
        }
        self.wait_for_hellos().await;
        peer.version.store(answer.greeting.speaks.min(self.own_version()), Ordering::Relaxed);
        let mut has_reported = false;
        if answer.greeting.speaks == VERSION_MIN {
            // Send nothing until the peer has shown which release it runs.
            has_reported = self.receive_report(node, peer, &mut reader, false, changed).await?;
        }

        peer.since_ms.store(clock_ms(), Ordering::Relaxed);
        peer.connected.store(true, Ordering::Release);
        changed();
        tokio::select! {
            biased;
            end = self.receive_status(node, peer, &mut reader, has_reported, changed) => end,
            end = peer.write_to(&mut writer, &self.sent) => end,
        }
    }

    /// Receives a peer's status reports until the connection breaks. The peer's other messages arrive on the connection
    /// that it opened.
    async fn receive_status(
        &self,
        node: NodeId,
        peer: &Peer,
        reader: &mut BufReader<ReadHalf<Wire>>,
        mut has_reported: bool,
        changed: &impl Fn(),
    ) -> io::Result<()> {
        loop {
            has_reported |= self.receive_report(node, peer, reader, has_reported, changed).await?;
        }
    }

    /// Receives a peer's next status report, or its notice that this node must stop. Returns whether it was a report.
    async fn receive_report(
        &self,
        node: NodeId,
        peer: &Peer,
        reader: &mut BufReader<ReadHalf<Wire>>,
        has_reported: bool,
        changed: &impl Fn(),
    ) -> io::Result<bool> {
        let version = peer.version.load(Ordering::Relaxed);
        self.check_version(node, version)?;
        let mut body = Vec::new();
        match read_frame(reader, &mut body, STATUS_BYTES_MAX).await? {
            FrameKind::Status => {
                let report = Gossip::decode(&body).ok_or_else(|| broken("unrecognized status report"))?;
                let is_unsupported = version == VERSION_MIN && !is_previous_release(self.members().program, &report.0);
                peer.is_unsupported.store(is_unsupported, Ordering::Relaxed);
                if is_unsupported {
                    return Err(broken(UNSUPPORTED_PEER));
                }

                *peer.vitals.lock() = Vitals::decode(&body);
                if self.record_report(node, peer, report) {
                    changed();
                }
                Ok(true)
            }
            FrameKind::Reply if let Some(Outcome::Refused(why)) = Outcome::decode(&body) => {
                if let Some(address) = &self.members().address(node) {
                    self.has_met_cluster(address);
                }
                let _ = self.dismissal.set(Dismissal { why, is_orderly: has_reported });
                changed();
                Ok(false)
            }
            _ => Err(broken("unrecognized message")),
        }
    }

    /// Records a peer's status report. Returns whether its view of the groups changed.
    fn record_report(&self, node: NodeId, peer: &Peer, (status, gossip): (Status, Gossip)) -> bool {
        if let Some(warning) = self.clocks.note(node, status.clock_ms, gossip.time_ms, Reading::now()) {
            logging::warn!("{warning}");
        }
        let members = self.members();
        if status.roster != 0
            && let Some(address) = &members.address(node)
        {
            self.has_met_cluster(address);
        }

        for (other, address) in
            gossip.addresses.iter().filter(|(other, _)| **other != members.own && !self.is_up(**other))
        {
            if let Ok(address) = members.program.address(address) {
                self.relocate(*other, address);
            }
        }

        let terms = |leads: &[LedGroup]| leads.iter().map(|led| (led.group, led.term)).collect::<Vec<_>>();
        let now = terms(&status.leads);
        let groups = gossip.groups.clone();
        let before = peer.status.lock().replace(status).map(|before| terms(&before.leads));
        let previous_groups = peer.gossip.lock().replace((gossip, Instant::now())).map(|(before, _)| before.groups);
        before.unwrap_or_default() != now || previous_groups.unwrap_or_default() != groups
    }

    /// Opens a connection that forwards a client to `node`. Returns `None` if that node is not the leader.
    ///
    /// # Errors
    /// The node cannot be reached, or refuses this one.
    pub async fn pass_on<N: Network>(
        &self,
        network: &N,
        node: NodeId,
        client: &PassedClient,
    ) -> io::Result<Option<Wire>> {
        let (wire, ip) = self.connect(network, node).await?;
        let (reader, mut writer) = split(wire);
        let mut reader = BufReader::with_capacity(16 << 10, reader);
        let hello = [
            &frame(FrameKind::Hello, &self.handshake(node, Purpose::Client).encode())[..],
            &frame(FrameKind::Client, &client.encode()),
        ];
        writer.write_all(&hello.concat()).await?;
        writer.flush().await?;
        if self.check(&read_hello(&mut reader).await?, ip)? != node {
            return Err(broken("a different node is listening at that address"));
        }

        let mut body = Vec::new();
        let kind = timeout(HELLO_TIME, read_frame(&mut reader, &mut body, STATUS_BYTES_MAX)).await??;
        let is_admitted = kind == FrameKind::Client && body == [1];
        Ok(is_admitted.then(|| -> Wire { Box::new(join(reader, writer)) }))
    }

    /// Returns the protocol version last negotiated with `node`, or `None` if it has not connected since startup.
    pub fn last_version(&self, node: NodeId) -> Option<u32> {
        Some(self.peer(node)?.version.load(Ordering::Relaxed)).filter(|version| *version != 0)
    }
}

/// Connects to the first of a node's addresses that answers, and authenticates with the shared secret. Also returns
/// that address.
pub async fn connect<N: Network>(network: &N, guard: &Guard, listed: &ListedNode) -> io::Result<(Wire, IpAddr)> {
    let found = timeout(DNS_TIMEOUT, network.look_up(&listed.host, listed.link_port)).await?;
    let mut failure = io::Error::from(io::ErrorKind::NotFound);
    for address in found.map_err(|error| broken(format!("cannot resolve its host name ({error})")))? {
        match timeout(HELLO_TIME, network.connect(address)).await {
            Ok(Ok(stream)) => {
                network.prepare(&stream, Duration::ZERO);
                network.limit_unsent(&stream, UNSENT_BYTES_MAX);
                return Ok((guard.connect(Box::new(stream)).await?, address.ip()));
            }
            Ok(Err(error)) => failure = error,
            Err(_) => failure = io::ErrorKind::TimedOut.into(),
        }
    }
    Err(failure)
}

pub(crate) fn clock_ms() -> u64 {
    Env::current().wall().0 / 1000
}

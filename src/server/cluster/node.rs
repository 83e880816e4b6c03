//! [`Cluster`]: connects the sessions of this server to [`cluster::Node`](crate::cluster::Node).
//!
//! Before a session executes a request, it asks `Cluster` which node leads the slot. Afterwards it asks whether the replies may leave: see
//! `session::cluster_routing`. Nodes talk over [`Links`].
//!
//! **The log** names the nodes that this one waits for, the leaders, and the reason for a shutdown. Each message is logged again only after
//! a change.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use super::ClusterEvents;
use super::backup::cut::Marks;
use super::bus::link::Links;
use super::bus::passwords::Passwords;
use super::bus::peer_ids::PeerIdentities;
use super::bus::transport::{Guard, Sockets};
use super::bus::{LinkOwner, ServeClient};
use super::membership::addresses::NodeAddresses;
use super::membership::join;
use super::membership::load::load;
use super::membership::reconciler::Reconciler;
use super::metadata::lease::Lease;
use super::node_dir::{NodeDir, NodeFile};
use super::node_list::{NodeList, many_groups};
use super::view::{Parts, SENTINEL_MASTER};
use crate::base::{Error, ErrorKind};
use crate::cluster::Node;
use crate::cluster::bus::format::{FrameKind, PassedClient};
use crate::cluster::bus::request::format::{Outcome, RequestKind};
use crate::command::Databases;
use crate::command::slot::part_of;
use crate::command::store::Store;
use crate::env::{Env, NodeId};
use crate::log::KeyRing;
use crate::lsm::Engine;
use crate::persistence::rdb::SaveOptions;
use crate::planted;
use crate::raft::{Confirmation, GroupId, LeadPin, LeaderTerm, NodeConfig};
use crate::runtime::Listener;
use crate::server::clients::pubsub::ChannelKind;
use crate::server::clients::{Client, Route, call};
use crate::server::config::address::ListedNode;
use crate::server::config::value::Groups;
use crate::server::config::{AppendFsync, Config, setting};
use crate::server::error::{ReplyError, ServerError, failure};
use crate::server::host::{Changes, Host, HostEnv, Instant, Mutex, Runtime, run_blocking, sleep, timeout, unblock};
use crate::server::storage::backend::engine_options;
use crate::server::storage::{Replicated, TakeView};

/// How long a request waits for an election.
const ELECTION_TIME: Duration = Duration::from_secs(2);
/// After this time, the outcome of a write counts as unknown.
const OUTCOME_TIME: Duration = Duration::from_secs(5);
/// That time grows by one second for this many bytes of pending writes.
const OUTCOME_BYTES: u64 = 4 << 20;
/// The pause between two checks whether a pending write still can commit.
const OUTCOME_PAUSE: Duration = Duration::from_millis(50);
/// The pause between two checks of how many nodes have a write.
const COPY_PAUSE: Duration = Duration::from_millis(5);
/// The pause between two checks of the cluster's state.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The difference between the port for clients and the default port of the node itself.
const NODE_PORT_OFFSET: u16 = 20_000;

/// This server's part in a cluster, see the module.
pub(crate) struct Cluster {
    pub(crate) node: Arc<Node<HostEnv>>,
    pub(crate) links: Arc<Links>,
    /// The number of this node.
    pub(super) number: NodeId,
    groups: usize,
    pub(super) dir: NodeDir,
    /// The IP address that the name of this node stands for; empty if it has no name, or that is not known.
    pub(super) own_ip: Mutex<String>,
    /// The port of the node itself; 0 for none.
    pub(super) node_port: u16,
    /// The keys that encrypt the data.
    pub(super) keys: Option<KeyRing>,
    listener: Mutex<Option<Sockets>>,
    /// Listens at the port of the node itself, if there is one group of slots.
    node_listener: Mutex<Option<Sockets>>,
    /// Announces changes of leaders and connections.
    pub(super) changes: Changes,
    pub(crate) parts: Parts,
    events: OnceLock<Weak<dyn ClusterEvents>>,
    /// The runtime of its tasks.
    runtime: Host,
    /// For each group, the leadership and the term seen last.
    seen: Mutex<Vec<(Option<LeaderTerm>, u64)>>,
    /// The node that led all slots last, if there is one group.
    last_leader: Mutex<Option<NodeId>>,
    /// The reason for the shutdown is logged.
    has_logged_end: AtomicBool,
    pub(super) marks: Arc<Marks>,
    pub(super) reconciler: Reconciler,
    pub(super) lease: Lease,
    /// The directory is marked as replaced, see `join`.
    pub(super) is_replaced: Mutex<bool>,
}

/// Writes whose copies are counted: the last entry of each group that this node leads.
pub(crate) struct Copied(Vec<(usize, u64)>);

/// A state in words that is logged once it is stable for a moment, since nodes and groups change one after the other.
#[derive(Default)]
struct Steady {
    before: String,
    reported: String,
}

impl Steady {
    /// Returns the state if it is the same as at the last call, and was not returned last.
    fn changed(&mut self, now: String) -> Option<&str> {
        let is_stable = std::mem::replace(&mut self.before, now) == self.before;
        (is_stable && self.before != self.reported).then(|| {
            self.reported.clone_from(&self.before);
            &*self.reported
        })
    }
}

/// Returns the number of groups of slots: that of the data in `dir`, or else the configured one.
pub(super) fn groups_in(dir: &NodeDir, config: &Config) -> Result<usize, ServerError> {
    let set = if config.value(setting::CLUSTER_GROUPS) == Groups::One { 1 } else { many_groups() };
    if !dir.has(NodeFile::Engine) {
        return Ok(set);
    }
    let groups = if dir.has(NodeFile::Groups) { 1 } else { many_groups() };
    if groups != set && config.given(setting::CLUSTER_GROUPS).is_some() {
        return Err(failure!("cluster-groups: {dir} has a cluster with {groups}, which cannot change: leave it out"));
    }
    Ok(groups)
}

/// Returns the nodes of a cluster that this one founds, or has founded.
fn founders_in(dir: &NodeDir, config: &Config) -> Result<NodeList, ServerError> {
    let lacks_list = || format!("{} has the data of one of the first nodes: start it with its --cluster-nodes", dir);
    let listed = NodeList::of(config)?.map_or_else(|| join::founder(dir), |members| Ok(Some(members)))?;
    let mut members = listed.ok_or_else(lacks_list)?;
    members.groups = groups_in(dir, config)?;
    Ok(members)
}

/// Returns the nodes that the one in `dir` knows, the number of its cluster or 0, and whether it has joined that after its start.
fn find_members(
    dir: &NodeDir,
    config: &Config,
    guard: &Guard,
    parts: &Parts,
) -> Result<(NodeList, u64, bool), ServerError> {
    let admission = join::admission(config, dir, guard, parts)?;
    let has_joined = admission.is_some();
    let Some(addresses) = NodeAddresses::read(dir)?.or(admission.map(NodeAddresses::after_joining)) else {
        return Ok((founders_in(dir, config)?, 0, false));
    };
    if !has_joined {
        groups_in(dir, config)?;
    }
    Ok((addresses.members(config)?, addresses.admission.cluster, has_joined))
}

/// Records the number of groups in a new directory.
pub(super) fn note_groups(dir: &NodeDir, groups: usize) -> Result<(), ServerError> {
    if groups > 1 || dir.has(NodeFile::Engine) {
        return Ok(());
    }
    dir.write(NodeFile::Groups, format!("{groups}\n"))
}

/// Binds the port where the node answers for itself.
fn bind_node_port(config: &Config) -> Result<Sockets, ServerError> {
    let port = match config.value(setting::CLUSTER_SENTINEL_PORT) {
        0 => config.port.checked_add(NODE_PORT_OFFSET),
        port => Some(port),
    };
    let port = port.ok_or("cluster-sentinel-port: the port + 20000 is above 65535; set another one")?;
    Sockets::bind(&config.bind, port).map_err(|why| failure!("{why}: see --cluster-sentinel-port"))
}

impl Cluster {
    /// Opens this node's data, if the settings name the nodes of a cluster. A cluster syncs every write. It has one database, unless it has
    /// one group of slots.
    ///
    /// # Errors
    /// The list is wrong, the address for other nodes is taken, or the data cannot be opened. The text says which, and the way out.
    pub(crate) fn open(parts: Parts) -> Result<Option<Arc<Cluster>>, ServerError> {
        let (env, config) = (HostEnv, &*parts.settings.get());
        if !config.is_in_cluster() {
            return Ok(None);
        }
        let dir = NodeDir::within(&config.data_dir);
        let (secret_file, guard) = (config.value(setting::CLUSTER_SECRET_FILE), Guard::of(config)?);
        let (members, cluster, has_joined) = find_members(&dir, config, &guard, &parts)?;
        members.check_reach(config)?;
        let has_one_group = members.groups == 1;
        parts.settings.update(|config| {
            config.appendfsync = AppendFsync::Always;
            if !has_one_group {
                config.databases = 1;
            }
        });
        let options = engine_options(&env, config)?;
        if guard.is_open() && !members.are_on_one_machine() {
            return Err(failure!(
                "cluster-secret-file: the first line of {secret_file} is a secret if there are other machines"
            ));
        }
        let listener = Sockets::for_nodes(&members, config)?;
        let node_listener = if has_one_group { Some(bind_node_port(config)?) } else { None };
        let links = Links::guarded(members.clone(), guard);
        let log_bytes = config.value(setting::CLUSTER_LOG_BYTES);
        if !has_joined {
            load(env, config, &members)?;
        }
        // A node that joins gets the members of each group with its data.
        let nodes = if has_joined { 0 } else { members.founder_count() as u64 };
        let member = NodeConfig { number: members.own, nodes, lanes: 1, log_bytes };
        links.set_cluster(cluster);
        let keys = options.encryption.clone();
        dir.create()?;
        note_groups(&dir, members.groups)?;
        let node = Node::open_with_later(env, &dir.0, options, (members.groups, 1), member, links.clone());
        let node = node.map_err(|error| match error.kind() {
            ErrorKind::Locked => failure!("{dir} is in use by another process: each node needs a --dir of its own"),
            _ => failure!("cannot open the data of this node in {dir}: {error}"),
        })?;
        if has_one_group {
            // A change of the leader ends all connections.
            node.keep_leads();
        }
        let node_port = node_listener.as_ref().and_then(|bound| bound.local_addr().ok()).map_or(0, |at| at.port());
        Ok(Some(Arc::new(Cluster {
            node: Arc::new(node),
            links,
            number: members.own,
            groups: members.groups,
            dir,
            own_ip: Mutex::default(),
            node_port,
            keys,
            listener: Mutex::new(Some(listener)),
            node_listener: Mutex::new(node_listener),
            last_leader: Mutex::new(None),
            changes: Changes::default(),
            parts,
            events: OnceLock::new(),
            runtime: Host::current(),
            seen: Mutex::default(),
            has_logged_end: AtomicBool::new(false),
            marks: Arc::default(),
            reconciler: Reconciler::default(),
            lease: Lease::default(),
            is_replaced: Mutex::new(false),
        })))
    }

    /// Returns whether one node leads all slots, and clients see a single server.
    pub(crate) fn has_one_group(&self) -> bool {
        self.groups == 1
    }

    /// Returns the number of groups of slots. Each has a leader and a store.
    pub(crate) fn groups(&self) -> usize {
        self.groups
    }

    /// Starts the node and its connections.
    ///
    /// # Errors
    /// The system cannot start another thread.
    pub(crate) fn start(
        self: &Arc<Self>,
        events: Weak<dyn ClusterEvents>,
        mut databases: Vec<Arc<Databases<HostEnv>>>,
    ) -> Result<(), ServerError> {
        let _ = self.events.set(events);
        databases.push(self.meta_databases()?);
        let (scripts, served) = (self.parts.scripts.clone(), self.has_one_group().then(|| databases[0].clone()));
        self.node.before_serving(move |databases| {
            databases.resume_following()?;
            let has_libraries = served.as_ref().is_some_and(|served| std::ptr::eq(databases, &**served));
            if has_libraries { scripts.open(databases) } else { Ok(()) }
        });

        self.announce_state();
        let cluster = self.clone();
        let started = self.node.start(databases, move || cluster.lead_changed());
        started.map_err(|error| failure!("cannot start a thread: {error}"))?;
        let (node, cluster) = (self.node.clone(), self.clone());
        let listener = self.listener.lock().take().expect("a node starts once");
        // A node without a replica of a group learns its leader from the reports of others.
        let changed = move || cluster.lead_changed();
        let opened = Arc::downgrade(&node);
        let known = PeerIdentities::open(&self.dir.0, node.identity(), move || {
            opened.upgrade().is_some_and(|node| node.is_new())
        })?;
        self.links.belong_to(Arc::<Cluster>::downgrade(self));
        self.links.start(listener, known, move |message| node.receive(message), changed);
        self.warn_of_protected_mode();
        self.links.spawn("status", self.clone().log_changes());
        self.links.spawn("metadata", self.clone().reconcile());
        self.links.spawn("catch-up", self.clone().catch_up());
        self.links.spawn("lease", self.clone().keep_lease());
        self.links.spawn("seek", self.clone().seek_nodes(self.parts.settings.get()));
        self.links.spawn("name", self.clone().follow_own_name(self.parts.settings.get()));
        Ok(())
    }

    /// Hands out the sockets at which the node answers for itself, if it has such a port.
    pub(crate) fn take_node_listener(&self) -> Option<Sockets> {
        self.node_listener.lock().take()
    }

    /// Returns the rest of the server, unless it has ended or not started yet.
    pub(crate) fn events(&self) -> Option<Arc<dyn ClusterEvents>> {
        self.events.get()?.upgrade()
    }

    /// Runs `work` as a task of this node, and blocks until it is done. Returns `None` if the node ends before. The calling thread may
    /// outlive the runtime, so it must not wait for a timer itself.
    pub(crate) fn block_on<R: Send + 'static>(&self, work: impl Future<Output = R> + Send + 'static) -> Option<R> {
        let (sender, result) = oneshot::channel();
        self.runtime.enter(|| self.links.spawn("blocking", async move { _ = sender.send(work.await) }));
        run_blocking(|| self.runtime.block_on(result)).ok()
    }

    /// Lists the groups that this node serves, each with its leadership.
    pub(crate) fn leads(&self) -> Vec<(usize, LeaderTerm)> {
        (0..self.groups()).filter_map(|group| Some((group, self.lead(group)?))).collect()
    }

    /// As [`confirm_writes`](Self::confirm_writes), for a thread that may block.
    pub(crate) fn confirm_blocking(self: &Arc<Self>, leads: Vec<(usize, LeaderTerm)>) -> Vec<usize> {
        let (cluster, all) = (self.clone(), leads.iter().map(|(group, _)| *group).collect());
        self.block_on(async move { cluster.confirm_writes(&leads).await }).unwrap_or(all)
    }

    /// Returns how a client has reached this node.
    pub(crate) fn route(&self, client: &Client) -> Route {
        let port = client.local.rsplit(':').next().and_then(|port| port.parse::<u16>().ok()).filter(|port| *port != 0);
        let is_at_node = self.has_one_group() && port == Some(self.node_port);
        Route { has_tls: port == Some(self.parts.settings.value(setting::TLS_PORT)), is_passed_on: false, is_at_node }
    }

    /// Returns another node that leads all slots and takes clients of this one.
    pub(crate) fn leader_elsewhere(&self) -> Option<NodeId> {
        self.leader(0).filter(|leader| *leader != self.number && self.links.takes_requests(*leader))
    }

    /// Returns the other nodes that take clients of this one.
    pub(crate) fn others_for_clients(&self) -> impl Iterator<Item = NodeId> {
        self.links.members().others().filter(|node| self.links.takes_requests(*node))
    }

    /// Completes when a leadership of the only group ends.
    pub(crate) async fn lead_ends(&self, lead: LeaderTerm) {
        self.changes.until(|| !self.holds(0, lead)).await;
    }

    /// Completes when there is no connection to `node` any more; never without a node.
    pub(crate) async fn is_cut_off(&self, node: Option<NodeId>) {
        let Some(node) = node else { return std::future::pending().await };
        self.changes.until(|| !self.links.is_up(node)).await;
    }

    /// Returns whether this node still has a leadership, even while it transfers it.
    pub(crate) fn holds(&self, group: usize, lead: LeaderTerm) -> bool {
        self.node.holds(group, lead)
    }

    /// Transfers all leaderships to other nodes, which then serve the clients of this one.
    pub(crate) async fn leave(self: &Arc<Self>) {
        let node = self.node.clone();
        let _ = unblock("leave", move || node.leave()).await;
    }

    /// Ends the connections to the other nodes, and all tasks of this one. Call it after [`close`](Self::close).
    pub(crate) async fn disconnect(&self) {
        self.links.close().await;
    }

    /// Returns the time of the cluster, in milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> u64 {
        planted!(HostEnv, "cluster_own_clock" => return HostEnv.wall().millis());
        self.links.clocks.now_ms()
    }

    /// Handles a change of leaders or connections.
    fn lead_changed(&self) {
        self.changes.notify();
        self.announce_state();
        let Parts { clients, notifier, .. } = &self.parts;
        let now: Vec<_> = (0..self.groups()).map(|group| (self.lead(group), self.node.term(group))).collect();
        if std::mem::replace(&mut *self.seen.lock(), now.clone()) != now {
            // Keys cached by clients may have changed without a notice to them.
            notifier.tracking.flushed();
            // Another node may lead the keys that blocked clients wait for, so each session checks that.
            let blocked = clients.all().into_iter().filter(|client| client.notes(|notes| notes.blocked));
            blocked.for_each(|client| client.call(call::LEAD));
        }
        if self.has_one_group() {
            if let Some(leader) = self.leader(0) {
                let before = self.last_leader.lock().replace(leader);
                let members = self.links.members();
                if let Some(leader) = members.index(leader) {
                    let before = before.and_then(|before| members.index(before));
                    self.publish_switch(before, leader);
                }
            }
            return self.check_end();
        }
        // Sessions check whether the slots of their sharded channels have moved.
        let listeners = clients.all().into_iter().filter(|client| client.notes(|notes| notes.subscriptions[2] > 0));
        listeners.for_each(|client| client.call(call::SHARD));
        self.check_end();
    }

    /// Tells clients of Sentinel that another node leads. Both are indexes of the [report](Self::report).
    fn publish_switch(&self, before: Option<usize>, leader: usize) {
        let Some(before) = before.filter(|before| *before != leader) else { return };
        let nodes = self.report().nodes;
        let Some((before, now)) = nodes.get(before).zip(nodes.get(leader)) else { return };
        let text = format!("{SENTINEL_MASTER} {} {} {} {}", before.address(), before.port, now.address(), now.port);
        self.receive_published(b"+switch-master", text.as_bytes());
    }

    /// Stops the server if the node has failed, or was removed.
    fn check_end(&self) {
        let (dismissal, failure) = (self.links.dismissal(), self.failure());
        if dismissal.is_none() && failure.is_none()
            || self.is_replaced()
            || self.has_logged_end.swap(true, Ordering::Relaxed)
        {
            return;
        }
        match failure {
            Some(failure) => tracing::error!("{failure}"),
            None => dismissal.iter().for_each(|dismissal| tracing::info!("{}", dismissal.why)),
        }
        self.parts.stopping.set();
    }

    /// Returns why the node had to stop, if it had to. A node that was removed while it ran has not failed.
    pub(crate) fn failure(&self) -> Option<ServerError> {
        if self.is_replaced() {
            return Some("the other nodes have a cluster already: start this server again, and it joins them".into());
        }
        if self.links.is_outdated() {
            let dir = &self.dir;
            return Some(failure!(
                "{dir} was put back from an older copy: others have met a later state of this node, and it has forgotten what it \
                 acknowledged since. Start it with an empty --dir: it gets all data from the others"
            ));
        }
        if let Some(dismissal) = self.links.dismissal() {
            return (!dismissal.is_orderly).then(|| dismissal.why.as_str().into());
        }
        self.node.failure().map(|error| failure!("this node ends, the others go on without it: {error}"))
    }

    /// Logs the leaders, or the nodes that this one waits for, and settings that differ.
    async fn log_changes(self: Arc<Self>) {
        let (mut status, mut disagreement) = (Steady::default(), Steady::default());
        while !self.node.has_ended() {
            self.check_end();
            let members = self.links.members();
            if let Some(status) = status.changed(self.status(&members, &|node| members.node(node).to_string())) {
                tracing::info!("{status}");
            }
            match disagreement.changed(self.disagreement()) {
                Some("") => tracing::info!("the settings of the connected nodes agree"),
                Some(settings) => {
                    tracing::warn!("settings differ from this node's: {settings}; give all nodes the same")
                }
                None => {}
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns the term in which this node serves a group, if it does.
    pub(crate) fn lead(&self, group: usize) -> Option<LeaderTerm> {
        self.node.lead(group)
    }

    /// As [`lead`](Self::lead). No transfer ends that leadership while the pin lives.
    pub(crate) fn pin_lead(&self, group: usize) -> Option<(LeaderTerm, LeadPin)> {
        self.node.pin_lead(group)
    }

    /// Returns whether this node is connected to a majority of the nodes, itself included.
    pub(super) fn has_majority(&self) -> bool {
        let members = self.links.members();
        members.all().filter(|node| self.answers(*node)).count() > members.len() / 2
    }

    /// Lists the voters of a group as this node has applied them, and the former ones in a joint state.
    pub(super) fn own_voters(&self, group: usize) -> [Vec<NodeId>; 2] {
        let members = self.node.members(group);
        [
            members.voters().map(|voter| voter.node()).collect(),
            members.former_voters().map(|voter| voter.node()).collect(),
        ]
    }

    /// Returns whether a group has a reachable leader.
    pub(crate) fn is_led(&self, group: usize) -> bool {
        self.leader(group).is_some()
    }

    /// Lists the groups without a reachable leader.
    pub(crate) fn leaderless(&self) -> Vec<usize> {
        (0..self.groups()).filter(|group| !self.is_led(*group)).collect()
    }

    /// Returns the leader of a group, if this node or a connected one reaches it.
    pub(super) fn leader(&self, group: usize) -> Option<NodeId> {
        let behind =
            || self.links.detour_to_leader(GroupId::at(group), self.node.term(group)).map(|(_, leader)| leader);
        self.reached_leader(group).or_else(behind)
    }

    /// Returns the leader of a group, if it is this node or connected to it.
    pub(crate) fn reached_leader(&self, group: usize) -> Option<NodeId> {
        match self.lead(group) {
            Some(_) => Some(self.number),
            None if self.has_replica(group) => self.node.leader(group).filter(|leader| self.links.is_up(*leader)),
            None => self.links.reported_leader(GroupId::at(group)),
        }
    }

    /// Returns whether this node has the data of a group, and is to keep it. Its leader then sends it all entries.
    pub(super) fn has_replica(&self, group: usize) -> bool {
        let own = self.node.replica(group);
        self.metadata().is_none_or(|metadata| metadata.groups[group].replicas.contains(&own))
            && self.node.members(group).contains(own)
    }

    /// Returns the redirect error for a slot. It may name this node, if that has just begun to lead. A client with TLS is sent to a TLS
    /// port.
    pub(crate) fn moved(&self, slot: u16, has_tls: bool) -> String {
        let members = self.links.members();
        match self.leader(part_of(slot, self.groups())).filter(|leader| members.has(*leader)) {
            Some(leader) => format!("MOVED {slot} {}", self.peer(&members, leader).endpoint(has_tls)),
            None => "CLUSTERDOWN Hash slot not served".to_owned(),
        }
    }

    /// As [`moved`](Self::moved), if another node leads the slot.
    pub(crate) fn elsewhere(&self, slot: u16, has_tls: bool) -> Option<String> {
        let leader = self.leader(part_of(slot, self.groups()));
        leader.filter(|leader| *leader != self.number).map(|_| self.moved(slot, has_tls))
    }

    /// Sends a published message to the other nodes.
    pub(crate) fn spread(&self, channel: &[u8], text: &[u8]) {
        // With one group of slots, all clients are at the leader.
        if !self.has_one_group() {
            self.links.spread(channel, text);
        }
    }

    /// Returns the last entry of each group that this node leads, to count its copies.
    pub(crate) fn written(&self) -> Copied {
        let led = (0..self.groups()).filter(|group| self.node.lead(*group).is_some());
        Copied(led.map(|group| (group, self.node.progress(group).1)).collect())
    }

    /// Returns how many other nodes have the writes so far. At least those of a majority have all committed writes; more count if they have
    /// everything in `written`.
    pub(crate) fn copies(&self, written: &Copied) -> usize {
        let majority = |group: usize| self.node.members(group).voters().count() / 2;
        let copies = written.0.iter().map(|(group, last)| self.node.copies(*group, *last).max(majority(*group))).min();
        copies.unwrap_or_else(|| self.metadata().map_or(self.links.members().len(), |metadata| metadata.copies()) / 2)
    }

    /// Completes when `wanted` other nodes have everything in `written`.
    pub(crate) async fn copied(&self, written: &Copied, wanted: usize) {
        while self.copies(written) < wanted {
            sleep(COPY_PAUSE).await;
        }
    }

    /// Waits until each of `groups` has a leader. Returns false after a timeout, or once this node has lost its majority.
    pub(crate) async fn wait_for_leaders(&self, groups: &[usize]) -> bool {
        let (had_majority, are_led) = (self.has_majority(), || groups.iter().all(|group| self.is_led(*group)));
        // Ignore the result: a leader behind a broken link counts after some time, without a change.
        let _ = timeout(ELECTION_TIME, self.changes.until(|| are_led() || had_majority && !self.has_majority())).await;
        are_led()
    }

    /// Returns whether a leadership has ended, and this node is cut off from the voters who could tell it the outcome of its writes.
    fn is_stranded(&self, group: usize, lead: LeaderTerm) -> bool {
        let [voters, _] = self.own_voters(group);
        !self.holds(group, lead) && voters.iter().filter(|voter| self.answers(**voter)).count() <= voters.len() / 2
    }

    /// Waits until all earlier writes under these leaderships commit, and the reads before them are confirmed. Returns the groups for which
    /// this fails.
    pub(crate) async fn confirm_writes(&self, leads: &[(usize, LeaderTerm)]) -> Vec<usize> {
        let ask = |(group, lead): &(usize, LeaderTerm)| {
            let (sender, outcome) = oneshot::channel();
            // The session may have ended meanwhile, and its receiver with it.
            self.node.ask(*group, *lead, Box::new(move |outcome| _ = sender.send(outcome)));
            (*group, *lead, outcome)
        };
        let asked: Vec<_> = leads.iter().map(ask).collect();
        let waiting = leads.iter().map(|(group, _)| self.node.store(*group).undecided_bytes() as u64).sum::<u64>();
        let time = OUTCOME_TIME + Duration::from_secs(waiting / OUTCOME_BYTES);
        let (until, mut lost) = (Instant::now() + time, Vec::new());
        for (group, lead, mut outcome) in asked {
            let outcome = loop {
                match timeout(OUTCOME_PAUSE, &mut outcome).await {
                    Ok(outcome) => break outcome.ok(),
                    Err(_) if Instant::now() >= until || self.is_stranded(group, lead) => break None,
                    Err(_) => {}
                }
            };
            if outcome != Some(Confirmation::Reached) {
                lost.push(group);
            }
        }
        self.replies_may_leave(leads).await;
        lost
    }

    /// Stops the node and closes its data.
    ///
    /// # Errors
    /// The device fails.
    pub(crate) fn close(&self) -> crate::base::Result<()> {
        self.node.close()
    }
}

impl LinkOwner for Cluster {
    fn passwords(&self) -> Passwords {
        Passwords::of(self.parts.users.commands, &self.parts.users.all())
    }

    fn has_had_election(&self) -> bool {
        self.node.has_had_election(self.meta_group())
    }

    fn has_met_cluster(&self, address: &ListedNode) {
        self.note_metadata_at(address);
    }

    fn node_ended(&self, node: NodeId) {
        self.node.node_ended(node);
    }

    fn receive_request(
        self: Arc<Self>,
        from: Option<NodeId>,
        kind: RequestKind,
        data: Bytes,
        to: mpsc::Sender<Outcome>,
    ) {
        self.answer(from, kind, data, to);
    }

    fn receive_question(self: Arc<Self>, from: NodeId, kind: FrameKind, body: &[u8]) -> bool {
        self.handle_question(from, kind, body)
    }

    fn receive_published(&self, channel: &[u8], message: &[u8]) {
        self.parts.notifier.pubsub.publish(ChannelKind::Channel, channel, message);
    }

    fn admit_client(&self, from: NodeId, client: PassedClient) -> Option<ServeClient> {
        self.events()?.admit_client(from, client)
    }
}

impl Replicated for Cluster {
    fn engine(&self) -> &Engine<HostEnv> {
        self.node.engine()
    }

    fn stores(&self) -> Vec<Arc<dyn Store>> {
        (0..self.groups).map(|group| self.node.store(group).clone() as _).collect()
    }

    fn prepare_view(self: Arc<Self>, options: SaveOptions) -> Result<TakeView, ReplyError> {
        if !self.has_one_group() {
            self.check_cuts()?;
            return Ok(Box::new(move |_| {
                let cluster = self.clone();
                self.block_on(async move { cluster.cut(options).await })
                    .ok_or_else(Error::closed)?
                    .map_err(Error::timed_out)
            }));
        }
        // A leader may lose writes that nobody has confirmed.
        let lead = self.lead(0).ok_or("ERR this node does not lead: it has nothing to save")?;
        Ok(Box::new(move |freeze| {
            let view = freeze()?;
            self.confirm_blocking(vec![(0, lead)])
                .is_empty()
                .then_some(view)
                .ok_or_else(|| Error::conflict("this node leads no more"))
        }))
    }
}

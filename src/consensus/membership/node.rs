//! [`Membership`]: a node and its connections. It tracks leaders, confirms writes, and reports why the node must stop.

use super::bus::versions::Versions;
use crate::membership::knobs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use super::address::ListedNode;
use super::addresses::NodeAddresses;
use super::bus::link::Links;
use super::bus::passwords::Passwords;
use super::bus::peer_ids::PeerIdentities;
use super::bus::transport::{Guard, Sockets};
use super::bus::{LinkOwner, ServeClient};
use super::health::HealthWatch;
use super::node_dir::NodeDir;
use super::node_list::NodeList;
use super::reconciler::Reconciler;
use super::recovery;
use super::repair::Repairs;
use super::split_brain::{self, Rival, Rivals};
use super::{Failure, NodeSettings, Service, join, rejoin};
use crate::cluster::Node;
use crate::cluster::frames::format::{FrameKind, Hello, PassedClient, Status};
use crate::cluster::frames::gossip::format::{Gossip, GroupView};
use crate::cluster::frames::request::format::{Outcome, RequestKind};
use crate::cluster::node::Reload;
use crate::failure;
use crate::raft::{Confirmation, GroupId, LeadPin, LeaderTerm, NodeConfig};
use crate::runtime::Runtime;
use crate::runtime::tasks::{Changes, Instant, Latch, sleep, timeout, unblock};
use aidb_engine::base::{ErrorKind, logging};
use aidb_engine::lsm::Options;
use aidb_engine::lsm::set_aside::SetAside;
use aidb_env::planted;
use aidb_env::{Env, Mutex, NodeId};

/// How long to wait for a write before treating its outcome as unknown.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout is extended by one second per this many bytes of pending writes.
const OUTCOME_BYTES_PER_SECOND: u64 = 4 << 20;
/// How often to check whether a pending write can still commit.
const OUTCOME_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often to check whether a write stall has ended.
pub(crate) const STALL_PAUSE: Duration = Duration::from_millis(10);
/// The maximum number of Raft workers. More workers mean smaller frames and packets.
const WORKERS_MAX: usize = 4;

/// A node's cluster membership, as determined at startup.
pub struct Place {
    pub members: NodeList,
    /// The cluster ID, or 0 if there is no metadata yet.
    cluster: u64,
    /// Whether the node joined a running cluster, as opposed to being an initial node.
    pub has_joined: bool,
}

impl Place {
    /// Reads the membership from `dir`, or joins the cluster named in the settings. If neither applies, `founders`
    /// supplies the initial node list. `stopping` cancels the wait for a cluster. This blocks, and must be called from
    /// a task.
    pub fn find(
        settings: Arc<dyn NodeSettings>,
        (dir, options, guard): (&NodeDir, &Options, &Guard),
        passwords: impl FnOnce() -> Result<Passwords, Failure>,
        founders: impl FnOnce() -> Result<NodeList, Failure>,
        stopping: &Latch,
    ) -> Result<Place, Failure> {
        split_brain::check(settings.program(), dir)?;
        let admission = match rejoin::finding(dir, stopping) {
            Some(finding) => {
                let aside = SetAside::of(dir.env().clone(), &dir.0, options);
                let applicant = join::Applicant::new(settings.clone(), guard, passwords()?);
                Some(rejoin::replace(dir, &aside, &finding, &settings, &applicant, stopping)?)
            }
            None => join::admission(settings.clone(), dir, guard, passwords, stopping)?,
        };
        let has_joined = admission.is_some();
        let joined = admission.map(|admission| NodeAddresses::after_joining(settings.program(), admission));
        let (members, cluster) = match NodeAddresses::read(dir)?.or(joined) {
            Some(addresses) => (addresses.members(&*settings)?, addresses.admission.cluster),
            None => (founders()?, 0),
        };
        settings.check_reach(&members)?;
        if members.len() > 1 {
            settings.check_growth()?;
        }
        Ok(Place { members, cluster, has_joined })
    }
}

/// A cluster node and its peer connections: the entry point to this [layer](super).
pub struct Membership {
    pub node: Arc<Node>,
    pub links: Arc<Links>,
    /// This node's ID.
    pub number: NodeId,
    groups: usize,
    pub dir: NodeDir,
    listener: Mutex<Option<Sockets>>,
    service: OnceLock<Weak<dyn Service>>,
    /// Announces changes of leaders and connections.
    pub changes: Changes,
    /// Signals that newer metadata has taken effect.
    pub adoptions: Changes,
    /// Set when the node has to stop.
    pub(super) stopping: Arc<Latch>,
    /// The reason for stopping has been logged.
    has_logged_stop: AtomicBool,
    pub(super) reconciler: Reconciler,
    /// The node is stopping in order to reopen, because its directory was replaced (see `join`) or must be rechecked.
    pub(super) is_replaced: Mutex<bool>,
    pub(super) rivals: Rivals,
    pub(super) repairs: Repairs,
    pub(super) has_caught_up: AtomicBool,
    /// The node caught up earlier and still has its replicas, but is now lagging.
    pub(super) has_fallen_behind: AtomicBool,
    /// IDs of the clusters that a recovery on this node replaced. Used until the metadata records them.
    pub(super) former_clusters: Vec<u64>,
}

impl Membership {
    /// Opens the node's data in `dir`, retaining `log_bytes` of log. The node sets `stopping` when it must stop.
    ///
    /// If this fails and the directory contains a `LOST` file, the caller should start over with [`Place::find`].
    pub fn open(
        Place { members, cluster, has_joined }: Place,
        (dir, options, log_bytes): (NodeDir, Options, u64),
        need_of_key: crate::cluster::NeedOfKey,
        (listener, guard): (Sockets, Guard),
        stopping: Arc<Latch>,
    ) -> aidb_engine::Result<Arc<Self>> {
        let dir = dir.hold()?;
        // A joining node receives each group's membership along with the group's data.
        let nodes = if has_joined { 0 } else { members.founder_count() as u64 };
        let number = members.own;
        let groups = members.groups;
        let links = Links::guarded(members, guard);
        links.set_cluster(cluster);
        let workers = Runtime::threads() / knobs::THREADS_PER_WORKER.get();
        knobs::THREADS_PER_WORKER.record(workers.min(groups) > 1);
        let member = NodeConfig { number, nodes, lanes: workers.min(WORKERS_MAX).min(groups).max(1), log_bytes };
        let open =
            || Node::open(dir.env().clone(), &dir.0, options.clone(), (groups, 1), member, links.clone(), need_of_key);
        let has_copies = links.members().len() > 1;
        let (node, repairs) = Repairs::open_node(&dir, &options, has_copies, &stopping, open)?;
        links.bound_versions(Versions { compatible_with: options.compatible_with, needs: node.engine().needs() });
        node.engine().allow_overdraft();
        node.engine().set_has_copies(has_copies);
        node.engine().scrub_log(node.raft().shared_log().clone());
        node.engine().watch_damage()?;
        if groups == 1 {
            // There is nothing to balance, and a leader change interrupts all clients.
            node.keep_leads();
        }

        Ok(Arc::new(Membership {
            node: Arc::new(node),
            repairs,
            former_clusters: if cluster == 0 { recovery::former_clusters(&dir)? } else { Vec::new() },
            has_caught_up: AtomicBool::new(false),
            has_fallen_behind: AtomicBool::new(false),
            links,
            number,
            groups,
            dir,
            listener: Mutex::new(Some(listener)),
            service: OnceLock::new(),
            changes: Changes::default(),
            adoptions: Changes::default(),
            stopping,
            has_logged_stop: AtomicBool::new(false),
            reconciler: Reconciler::default(),
            is_replaced: Default::default(),
            rivals: Rivals::default(),
        }))
    }

    /// Starts the node and its connections, with the `reloads` of the first groups.
    pub fn start(self: &Arc<Self>, service: &Arc<dyn Service>, reloads: Vec<Reload>) -> Result<(), Failure> {
        assert!(self.service.set(Arc::downgrade(service)).is_ok(), "a node starts once");
        let mut watch = HealthWatch::default();
        self.check_health(&mut watch);
        self.announce_state();
        let membership = Arc::downgrade(self);
        self.node.store(self.meta_group()).on_applied.get_or_init(|| {
            Box::new(move |_, _| {
                if let Some(membership) = membership.upgrade() {
                    membership.changes.notify();
                }
            })
        });

        let own = self.clone();
        let changed = move || own.lead_changed();
        self.node
            .start(reloads, Arc::new(changed.clone()))
            .map_err(|error| failure!("cannot start a thread: {error}"))?;
        let node = self.node.clone();
        let opened = Arc::downgrade(&self.node);
        let listener = self.listener.lock().take().expect("a node starts once");
        let is_new = move || opened.upgrade().is_some_and(|node| node.is_new());
        let known = PeerIdentities::open(self.dir.env().clone(), &self.dir.0, node.identity(), is_new)?;
        self.links.set_owner(Arc::<Self>::downgrade(self));

        // A node that does not replicate a group learns who leads it from peer reports.
        self.links.start(listener, known, move |message| node.receive(message), changed);
        self.links.spawn("metadata", self.clone().reconcile());
        self.links.spawn("health", self.clone().watch_health(watch));
        self.links.spawn("repair", self.clone().repair());
        self.links.spawn("catch-up", self.clone().catch_up());
        self.links.spawn("seek", self.clone().seek_nodes(service.settings()));
        Ok(())
    }

    /// Returns the node's application, unless it has stopped or not started yet.
    pub(super) fn service(&self) -> Option<Arc<dyn Service>> {
        self.service.get()?.upgrade()
    }

    /// Handles a change of leaders or connections.
    fn lead_changed(&self) {
        self.changes.notify();
        self.announce_state();
        if let Some(service) = self.service() {
            service.changed();
        }
        self.check_end();
    }

    /// Sets `stopping` if the node has failed, or was removed.
    pub fn check_end(&self) {
        self.check_log();
        self.check_rejoin();
        let dismissal = self.links.dismissal();
        let failure = self.failure();
        if dismissal.is_none() && failure.is_none()
            || self.is_replaced()
            || self.has_logged_stop.swap(true, Ordering::Relaxed)
        {
            return;
        }

        match failure {
            Some(failure) => logging::error!("{failure}"),
            None => {
                if let Some(dismissal) = &dismissal {
                    logging::info!("{}", dismissal.why);
                }
            }
        }
        self.stopping.set();
    }

    /// Returns the status that this node reports to its peers.
    pub(crate) fn own_state(&self) -> Status {
        self.with_state(self.service().map(|service| service.status()).unwrap_or_default())
    }

    /// Announces this node's addresses and the groups it leads to its peers.
    pub(crate) fn announce_state(&self) {
        self.links.announce(|| (self.own_state(), self.gossip()));
    }

    /// Builds the gossip that lists the leaders and peers this node can reach.
    fn gossip(&self) -> Gossip {
        let view = |group: usize| {
            let id = GroupId::at(group);
            let leader = self.reached_leader(group)?;
            let [voters, former_voters] =
                if leader == self.number { self.own_voters(group) } else { Default::default() };
            let term = self.links.view_of(leader, id).map_or(0, |view| view.term).max(self.node.term(group));
            Some((id, GroupView { term, leader, voters, former_voters }))
        };

        let members = self.links.members();
        let connected = members.others().filter(|node| self.links.is_up(*node));
        let addresses = connected.map(|node| (node, members.node(node).to_string())).collect();
        let groups = (0..=self.meta_group()).filter_map(view).collect();
        Gossip {
            groups,
            addresses,
            recovering: self.recovering(),
            applied: self.node.progress(0).0,
            ..Gossip::default()
        }
    }

    /// Returns the number of data groups. Each has a leader and a store.
    pub fn groups(&self) -> usize {
        self.groups
    }

    /// Transfers leadership of all groups to other nodes, which then serve this node's clients.
    pub async fn leave(&self) {
        // One slow command must not hold up all clients, if its own can learn the outcome from the next leader.
        if self.groups == 1 {
            self.node.raft().limit_pin_waits();
        }
        let node = self.node.clone();
        let _ = unblock("leave", move || node.leave()).await;
    }

    /// Closes all peer connections and stops this node's tasks. Call it after [`close`](Self::close).
    pub async fn disconnect(&self) {
        self.links.close().await;
    }

    /// Returns cluster time, in milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        self.now_us() / 1000
    }

    /// Like [`now_ms`](Self::now_ms), in microseconds.
    pub fn now_us(&self) -> u64 {
        planted!("cluster_own_clock" => return Env::current().wall().0);
        self.links.clocks.now_us()
    }

    /// Returns the term in which this node serves a group, if it does.
    pub fn lead(&self, group: usize) -> Option<LeaderTerm> {
        self.node.lead(group)
    }

    /// Like [`lead`](Self::lead), but also delays leadership transfers while the pin is held.
    pub fn pin_lead(&self, group: usize) -> Option<(LeaderTerm, LeadPin)> {
        self.node.pin_lead(group)
    }

    /// Returns whether this node is still the leader for the given term, even if a transfer is in progress.
    pub fn holds(&self, group: usize, lead: LeaderTerm) -> bool {
        self.node.holds(group, lead)
    }

    /// Returns whether this node is connected to a majority of the nodes that vote, itself included.
    pub fn has_majority(&self) -> bool {
        let voters = self.voting_nodes();
        voters.iter().filter(|node| self.answers(**node)).count() > voters.len() / 2
    }

    /// Lists the meta group's voters, or all nodes if the voters are not known yet.
    pub fn voting_nodes(&self) -> Vec<NodeId> {
        let [voters, _] = self.own_voters(self.meta_group());
        let is_known = !voters.is_empty() && !self.node.raft().lacks_data_of(GroupId::at(self.meta_group()));
        if is_known { voters } else { self.links.members().all().collect() }
    }

    /// Returns whether new writes have to [wait](Self::admit_writes) for the disks.
    pub fn holds_writes_back(&self) -> bool {
        self.is_stalled() || !self.node.engine().write_delay().is_zero()
    }

    /// Returns whether the groups that this node leads cannot take more writes until flushes or compactions have ended.
    pub(crate) fn is_stalled(&self) -> bool {
        let is_overdrawn =
            self.node.engine().is_overdrawn() && (0..self.groups).any(|group| self.lead(group).is_some());
        (is_overdrawn || self.node.raft().awaits_stalled_follower()) && !self.stopping.is_set()
    }

    /// Waits until the disks can accept more writes. Commits ignore write stalls, so every writer must call this first.
    pub async fn admit_writes(&self) {
        let delay = self.node.engine().write_delay();
        if !delay.is_zero() {
            sleep(delay).await;
        }
        while self.is_stalled() {
            sleep(STALL_PAUSE).await;
        }
    }

    /// Lists a group's voters and outgoing voters as of the local applied index.
    pub(crate) fn own_voters(&self, group: usize) -> [Vec<NodeId>; 2] {
        let members = self.node.members(group);
        [
            members.voters().map(|voter| voter.node()).collect(),
            members.former_voters().map(|voter| voter.node()).collect(),
        ]
    }

    /// Returns whether a group has a reachable leader.
    pub fn is_led(&self, group: usize) -> bool {
        self.leader(group).is_some()
    }

    /// Returns a group's leader, if it is reachable directly or through a peer.
    pub fn leader(&self, group: usize) -> Option<NodeId> {
        let via_peer =
            || self.links.detour_to_leader(GroupId::at(group), self.node.term(group)).map(|(_, leader)| leader);
        self.reached_leader(group).or_else(via_peer)
    }

    /// Returns the leader of a group, if it is this node or connected to it.
    pub fn reached_leader(&self, group: usize) -> Option<NodeId> {
        match self.lead(group) {
            Some(_) => Some(self.number),
            None if self.has_replica(group) => self.node.leader(group).filter(|leader| self.links.is_up(*leader)),
            None => self.links.reported_leader(GroupId::at(group)),
        }
    }

    /// Returns whether this node holds a replica that is still assigned to it, and so receives all of the group's
    /// entries.
    pub fn has_replica(&self, group: usize) -> bool {
        let own = self.node.replica(group);
        self.metadata().is_none_or(|metadata| metadata.groups[group].replicas.contains(&own))
            && self.node.members(group).contains(own)
    }

    /// Returns whether this node has lost leadership and is partitioned from the voters that know the outcome of its
    /// writes.
    fn is_stranded(&self, group: usize, lead: LeaderTerm) -> bool {
        let [voters, _] = self.own_voters(group);
        !self.holds(group, lead) && voters.iter().filter(|voter| self.answers(**voter)).count() <= voters.len() / 2
    }

    /// Waits until all earlier writes in these terms have committed and the preceding reads are confirmed. Returns the
    /// groups for which confirmation failed.
    pub async fn confirm(&self, leads: &[(usize, LeaderTerm)]) -> Vec<usize> {
        let ask = |(group, lead): &(usize, LeaderTerm)| {
            let (sender, outcome) = oneshot::channel();
            let answer = move |outcome| {
                // The receiver is dropped if the session has already ended.
                let _ = sender.send(outcome);
            };
            self.node.ask(*group, *lead, Box::new(answer));
            (*group, *lead, outcome)
        };
        let asked: Vec<_> = leads.iter().map(ask).collect();
        let pending_bytes =
            leads.iter().map(|(group, _)| self.node.store(*group).undecided_bytes() as u64).sum::<u64>();
        let time = OUTCOME_TIMEOUT + Duration::from_secs(pending_bytes / OUTCOME_BYTES_PER_SECOND);
        let deadline = Instant::now() + time;
        let mut lost = Vec::new();

        for (group, lead, mut outcome) in asked {
            let outcome = loop {
                match timeout(OUTCOME_POLL_INTERVAL, &mut outcome).await {
                    Ok(outcome) => break outcome.ok(),
                    Err(_) if Instant::now() >= deadline || self.is_stranded(group, lead) => break None,
                    Err(_) => {}
                }
            };
            if outcome != Some(Confirmation::Reached) {
                lost.push(group);
            }
        }
        lost
    }

    /// Like [`confirm`](Self::confirm), for one group. Returns whether it succeeds.
    pub async fn is_confirmed(&self, group: usize, lead: LeaderTerm) -> bool {
        self.confirm(&[(group, lead)]).await.is_empty()
    }

    /// Returns the failure that stopped the node, if any. Being removed while running does not count as a failure.
    pub fn failure(&self) -> Option<Failure> {
        if self.is_replaced() {
            return Some("this node must reopen its directory: restart it, and it will rejoin the cluster".into());
        }
        if let Some(why) = self.rivals.verdict.get() {
            return Some(why.as_str().into());
        }

        if self.links.is_outdated() {
            let dir = &self.dir;
            let empty = self.links.members().program.names().dir;
            return Some(super::exits::PUT_BACK.fill(&[dir, &empty]).into());
        }

        if let Some(dismissal) = self.links.dismissal() {
            return (!dismissal.is_orderly).then(|| dismissal.why.as_str().into());
        }
        let error = self.node.failure()?;

        // Until it has metadata, a node only refuses peers that also have seed data.
        if *error.kind() == ErrorKind::InvalidArgument && self.links.cluster() == 0 && !self.former_clusters.is_empty()
        {
            return Some(recovery::several_have_recovered(&self.dir, &self.links.members().program.names()));
        }
        Some(failure!("this node is stopping, and the others continue without it: {error}"))
    }

    /// Stops the node and closes its data.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn close(&self) -> aidb_engine::base::Result<()> {
        self.node.close()
    }
}

impl LinkOwner for Membership {
    fn passwords(&self) -> Passwords {
        self.service().map_or(Passwords(Some(Vec::new())), |service| service.passwords())
    }

    fn has_had_election(&self) -> bool {
        self.node.has_had_election(self.meta_group())
    }

    fn has_met_cluster(&self, address: &ListedNode) {
        self.note_metadata_at(address);
    }

    fn has_met_rival(&self, hello: &Hello, address: &ListedNode) -> bool {
        self.note_rival(hello, address)
    }

    fn former_clusters(&self) -> Vec<u64> {
        self.known_metadata().map_or_else(|| self.former_clusters.clone(), |metadata| recovery::predecessors(&metadata))
    }

    fn has_met_successor(&self, address: &ListedNode) {
        self.stop_for(Rival::Successor, address);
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
        self.service().is_some_and(|service| service.receive_question(from, kind, body))
    }

    fn receive_published(&self, channel: &[u8], message: &[u8]) {
        if let Some(service) = self.service() {
            service.receive_published(channel, message);
        }
    }

    fn receive_shard_published(&self, channel: &[u8], message: &[u8]) {
        if let Some(service) = self.service() {
            service.receive_shard_published(channel, message);
        }
    }

    fn admit_client(&self, from: NodeId, client: PassedClient) -> Option<ServeClient> {
        self.service()?.admit_client(from, client)
    }
}

//! [`Cluster`]: connects the sessions of this server to its [`Membership`].
//!
//! A session asks `Cluster` which node leads the slot before executing a request, and afterwards whether the replies
//! can be sent. See `session::cluster_routing`.
//!
//! The node logs which peers it is waiting for, the current leaders, and the reason for a shutdown. A message is
//! repeated only when it changes.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::sync::oneshot;

use super::backup::cut::CutState;
use super::lifecycle::load::load;
use super::lifecycle::settings::{guard_of, many_groups, passwords_at_start};
use super::metadata::lease::Lease;
use super::shown_leaders::ShownLeaders;
use super::view::{Parts, SENTINEL_MASTER};
use super::{ClusterEvents, NodeDir, Sockets};
use crate::clients::pubsub::ChannelKind;
use crate::clients::{Client, Route, call};
use crate::config::value::Groups;
use crate::config::{AppendFsync, Config, setting};
use crate::error::{ReplyError, ServerError, failure};
use crate::storage::opening::engine_options;
use crate::storage::{Replicated, TakeView};
use crate::user::set::UserSet;
use aidb_consensus::membership::node_dir::NodeFile;
use aidb_consensus::membership::node_list::NodeList;
use aidb_consensus::membership::{Membership, NodeSettings, Place, Service, join};
use aidb_consensus::raft::GroupId;
use aidb_consensus::raft::LeaderTerm;
use aidb_consensus::runtime::Listener;
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::{Instant, run_blocking, sleep, timeout};
use aidb_engine::base::memory_pool::MemoryPool;
use aidb_engine::base::{Error, ErrorKind};
use aidb_engine::log::KeyRing;
use aidb_engine::lsm::DB;
use aidb_env::{Env, Mutex};
use aidb_env::{Mono, NodeId};
use aidb_redis::command::Databases;
use aidb_redis::command::db::{ClusterTerm, Common};
use aidb_redis::command::slot::part_of;
use aidb_redis::command::store::Store;
use aidb_redis::persistence::rdb::SaveOptions;

/// How long a request waits for an election.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The polling interval while waiting for a write to replicate.
const REPLICATION_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The interval between cluster status checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The offset from the client port to the default node administration port.
const NODE_PORT_OFFSET: u16 = 20_000;

/// This server's cluster node.
pub(crate) struct Cluster {
    membership: Arc<Membership>,
    /// The IP address that this node's host name resolves to, or empty if unknown.
    pub(super) own_ip: Mutex<String>,
    /// The node administration port (`cluster-sentinel-port`), or 0 if there is none.
    pub(super) node_port: u16,
    /// The keys that encrypt the data.
    pub(super) keys: Option<KeyRing>,
    /// The administration port's listener. Only single-group clusters have one.
    node_listener: Mutex<Option<Sockets>>,
    pub(crate) parts: Parts,
    events: OnceLock<Weak<dyn ClusterEvents>>,
    /// The runtime for the node's tasks.
    runtime: Runtime,
    /// Each group's last observed leadership and term.
    seen: Mutex<Vec<(Option<LeaderTerm>, u64)>>,
    pub(super) shown_leaders: Mutex<ShownLeaders>,
    /// The last known leader in a single-group cluster.
    last_leader: Mutex<Option<NodeId>>,
    /// The latest term in which this node led the single group, and when it started serving.
    last_lead: Mutex<(LeaderTerm, Instant)>,
    pub(super) cut_state: Arc<CutState>,
    pub(super) lease: Lease,
    /// The revision of the active users, or 0 if they come from the settings.
    pub(super) users_revision: AtomicU64,
    /// The active users in ACL file format. The cache file has no checksum, so this is compared with the metadata.
    pub(super) users_lines: Mutex<Vec<u8>>,
    /// Configured users whose passwords were overridden by the cluster's at startup.
    pub(super) overridden_users: OnceLock<UserSet>,
    /// Why this node has stopped itself, although its membership is sound.
    pub(super) refusal: OnceLock<ServerError>,
    /// The users in this node's settings at startup.
    pub(super) configured_users: Arc<UserSet>,
    /// The state that the databases of all groups share.
    pub(super) common: Arc<Common>,
    /// Checksums of this node's settings as of the last tick.
    pub(super) checksums: Mutex<BTreeMap<String, u32>>,
}

impl Deref for Cluster {
    type Target = Membership;

    fn deref(&self) -> &Membership {
        &self.membership
    }
}

/// The last entry of each group that this node leads, used to count the replicas that have caught up.
pub(crate) struct Copied(Vec<(usize, u64)>);

/// Debounces a status message, since nodes and groups change one at a time.
#[derive(Default)]
struct Debouncer {
    before: String,
    reported: String,
}

impl Debouncer {
    /// Returns the status once it has been the same for two calls, unless it was already reported.
    fn changed(&mut self, now: String) -> Option<&str> {
        let is_stable = std::mem::replace(&mut self.before, now) == self.before;
        if !is_stable || self.before == self.reported {
            return None;
        }
        self.reported.clone_from(&self.before);
        Some(&self.reported)
    }
}

/// Returns the number of slot groups. Existing data in `dir` takes precedence over the configuration.
pub(super) fn groups_in(dir: &NodeDir, config: &Config) -> Result<usize, ServerError> {
    let set = if config.value(setting::CLUSTER_GROUPS) == Groups::One { 1 } else { many_groups() };
    if !dir.has(NodeFile::Engine) {
        return Ok(set);
    }
    let groups = if dir.has(NodeFile::Groups) { 1 } else { many_groups() };
    if groups != set && config.given(setting::CLUSTER_GROUPS).is_some() {
        return Err(failure!(
            "cluster-groups: the cluster in {dir} was created with {groups}, which cannot change: remove the setting"
        ));
    }
    Ok(groups)
}

/// Returns the initial nodes of the cluster that this node bootstraps or has bootstrapped.
fn founders_in(dir: &NodeDir, config: &Config) -> Result<NodeList, ServerError> {
    let missing_list_error =
        || format!("{} belongs to an initial cluster member: start it with its --cluster-nodes", dir);
    let listed = config.find_own()?.map_or_else(|| join::founder(dir), |members| Ok(Some(members)))?;
    let mut members = listed.ok_or_else(missing_list_error)?;
    members.groups = groups_in(dir, config)?;
    Ok(members)
}

/// Records the number of groups in a new directory.
pub(super) fn note_groups(dir: &NodeDir, groups: usize) -> Result<(), ServerError> {
    if groups > 1 || dir.has(NodeFile::Engine) {
        return Ok(());
    }
    dir.write(NodeFile::Groups, format!("{groups}\n"))
}

/// Binds the cluster bus port on the `bind` addresses, or only on the node's listed address if the whole cluster is on
/// one machine.
///
/// # Errors
/// Fails if an address cannot be bound.
fn bind_link_port(members: &NodeList, config: &Config) -> Result<Sockets, ServerError> {
    let own = members.node(members.own);
    let port = match config.value(setting::CLUSTER_PORT) {
        0 => own.link_port,
        port => port,
    };
    let bound = match own.ip() {
        Some(ip) if members.are_on_one_machine() => Sockets::bind(&[ip.to_string()], port),
        _ => Sockets::bind(&config.bind, port),
    };
    bound.map_err(|why| failure!("{why} (cluster bus): see --cluster-port"))
}

/// Binds the node administration port.
fn bind_node_port(config: &Config) -> Result<Sockets, ServerError> {
    let port = match config.value(setting::CLUSTER_SENTINEL_PORT) {
        0 => config.port.checked_add(NODE_PORT_OFFSET),
        port => Some(port),
    };
    let port = port.ok_or("cluster-sentinel-port: the default (port + 20000) exceeds 65535; set it explicitly")?;
    Sockets::bind(&config.bind, port).map_err(|why| failure!("{why}: see --cluster-sentinel-port"))
}

impl Cluster {
    /// Opens this node's data if cluster mode is configured. A cluster syncs every write, and a sharded cluster has
    /// only one database.
    ///
    /// # Errors
    /// Fails if the node list is invalid, the peer address is in use, or the data cannot be opened. The message
    /// suggests a fix.
    pub(crate) fn open(parts: Parts) -> Result<Option<Arc<Cluster>>, ServerError> {
        let env = Env::current();
        let config = &*parts.settings.get();
        if !config.is_in_cluster() {
            return Ok(None);
        }

        let dir = NodeDir::within(&config.data_dir);
        let secret_file = config.value(setting::CLUSTER_SECRET_FILE);
        let guard = guard_of(config)?;
        let passwords = || passwords_at_start(parts.users.commands, config);
        let founders = || founders_in(&dir, config);
        let options = engine_options(&env, config)?;
        let place =
            Place::find(Arc::new(config.clone()), (&dir, &options, &guard), passwords, founders, &parts.stopping)?;
        if !place.has_joined {
            groups_in(&dir, config)?;
        }

        let members = &place.members;
        let has_one_group = place.members.groups == 1;
        parts.settings.update(|config| {
            config.appendfsync = AppendFsync::Always;
            if !has_one_group {
                config.databases = 1;
            }
        });

        if guard.is_open() && !members.are_on_one_machine() {
            return Err(failure!(
                "cluster-secret-file: the first line of {secret_file} must contain a secret if the cluster spans \
                 machines"
            ));
        }

        let listener = bind_link_port(members, config)?;
        let node_listener = if has_one_group { Some(bind_node_port(config)?) } else { None };
        if !place.has_joined {
            load(parts.users.commands, config, members, &mut |_, _| ())?;
        }

        let keys = options.encryption.clone();
        dir.create()?;
        note_groups(&dir, members.groups)?;
        let data = (dir.clone(), options, config.value(setting::CLUSTER_LOG_BYTES));
        let is_new = !dir.has(NodeFile::Engine);
        let opened =
            Membership::open(place, data, aidb_redis::command::need_of_key, (listener, guard), parts.stopping.clone());
        if opened.is_err() && !is_new && dir.has(NodeFile::Lost) {
            drop(node_listener);
            return Cluster::open(parts);
        }

        let membership = opened.map_err(|error| match error.kind() {
            ErrorKind::Locked => failure!("{dir} is in use by another process: each node needs a --dir of its own"),
            _ => failure!("cannot open this node's data in {dir}: {error}"),
        })?;
        let node_port = node_listener.as_ref().and_then(|bound| bound.local_addr().ok()).map_or(0, |at| at.port());
        Ok(Some(Arc::new(Cluster {
            membership,
            own_ip: Mutex::default(),
            node_port,
            keys,
            node_listener: Mutex::new(node_listener),
            last_leader: Mutex::new(None),
            last_lead: Mutex::new((LeaderTerm::default(), Instant::now())),
            configured_users: parts.users.all(),
            parts,
            events: OnceLock::new(),
            runtime: Runtime::current(),
            seen: Mutex::default(),
            shown_leaders: Mutex::default(),
            cut_state: Arc::default(),
            lease: Lease::default(),
            users_revision: AtomicU64::new(0),
            users_lines: Mutex::default(),
            overridden_users: OnceLock::new(),
            refusal: OnceLock::new(),
            common: Arc::default(),
            checksums: Mutex::default(),
        })))
    }

    /// Returns whether one node leads all slots, and clients see a single server.
    pub(crate) fn has_one_group(&self) -> bool {
        self.groups() == 1
    }

    /// Starts the node and its connections.
    ///
    /// # Errors
    /// The system cannot start another thread.
    pub(crate) fn start(
        self: &Arc<Self>,
        events: Weak<dyn ClusterEvents>,
        databases: Vec<Arc<Databases>>,
    ) -> Result<(), ServerError> {
        let _ = self.events.set(events);
        let reload = |(group, databases): (usize, Arc<Databases>)| {
            let scripts = (self.has_one_group() && group == 0).then(|| self.parts.scripts.clone());
            Arc::new(move |is_leader: bool, switch_store: &dyn Fn()| {
                databases.reopen(switch_store)?;
                if !is_leader {
                    return Ok(());
                }
                databases.resume_following()?;
                scripts.as_ref().map_or(Ok(()), |scripts| scripts.open(&databases))
            }) as _
        };
        self.membership.start(&(self.clone() as _), databases.into_iter().enumerate().map(reload).collect())?;
        self.warn_of_protected_mode();
        self.links.spawn("status", self.clone().log_changes());
        self.links.spawn("lease", self.clone().keep_lease());
        self.links.spawn("password", self.clone().reconcile_password());
        self.links.spawn("name", self.clone().follow_own_name(self.parts.settings.get()));
        Ok(())
    }

    /// Returns why this node must exit with an error, if it must.
    pub(crate) fn failure(&self) -> Option<ServerError> {
        self.refusal.get().cloned().or_else(|| Membership::failure(self))
    }

    /// Takes the administration port's listener, if there is one.
    pub(crate) fn take_node_listener(&self) -> Option<Sockets> {
        self.node_listener.lock().take()
    }

    /// Returns the server's callbacks, or `None` before startup and after shutdown.
    pub(crate) fn events(&self) -> Option<Arc<dyn ClusterEvents>> {
        self.events.get()?.upgrade()
    }

    /// Spawns `work` on the node's runtime and blocks until it completes. Returns `None` if the node stops first. The
    /// calling thread may outlive the runtime, so it must not wait on a timer itself.
    pub(crate) fn block_on<R: Send + 'static>(&self, work: impl Future<Output = R> + Send + 'static) -> Option<R> {
        let (sender, result) = oneshot::channel();
        self.runtime.enter(|| self.links.spawn("blocking", async move { _ = sender.send(work.await) }));
        run_blocking(|| self.runtime.block_on(result)).ok()
    }

    /// Lists the groups that this node leads, with their leader terms.
    pub(crate) fn leads(&self) -> Vec<(usize, LeaderTerm)> {
        (0..self.groups()).filter_map(|group| Some((group, self.lead(group)?))).collect()
    }

    /// Like [`confirm`](Membership::confirm), but also waits while a backup is holding back replies.
    pub(crate) async fn confirm_writes(&self, leads: &[(usize, LeaderTerm)]) -> Vec<usize> {
        let lost = self.confirm(leads).await;
        self.replies_may_leave(leads).await;
        lost
    }

    /// Blocking version of [`confirm_writes`](Self::confirm_writes).
    pub(crate) fn confirm_blocking(self: &Arc<Self>, leads: Vec<(usize, LeaderTerm)>) -> Vec<usize> {
        let cluster = self.clone();
        let all = leads.iter().map(|(group, _)| *group).collect();
        let confirm = async move {
            let lost = cluster.confirm_writes(&leads).await;
            // Apply backpressure here, because the caller resumes writing as soon as this returns.
            cluster.admit_writes().await;
            lost
        };
        self.block_on(confirm).unwrap_or(all)
    }

    /// Returns how a client connected to this node.
    pub(crate) fn route(&self, client: &Client) -> Route {
        let port = client.local.rsplit(':').next().and_then(|port| port.parse::<u16>().ok()).filter(|port| *port != 0);
        let is_at_node = port == Some(self.node_port);
        let has_tls = port == Some(self.parts.settings.value(setting::TLS_PORT)) || is_at_node && self.is_tls_only();
        Route { has_tls, is_passed_on: false, is_at_node }
    }

    fn is_tls_only(&self) -> bool {
        self.parts.settings.get().is_tls_only()
    }

    /// Returns whether a client is served by the leader and sees a single server, instead of addressing this node.
    pub(crate) fn hides_nodes_from(&self, client: &Client) -> bool {
        self.has_one_group() && !client.is_at_node()
    }

    /// Returns the single group's leader if it is another node and connected.
    pub(crate) fn leader_elsewhere(&self) -> Option<NodeId> {
        self.leader(0).filter(|leader| *leader != self.number && self.links.is_up(*leader))
    }

    /// Returns the connected nodes.
    pub(crate) fn others_for_clients(&self) -> impl Iterator<Item = NodeId> {
        self.links.members().others().filter(|node| self.links.is_up(*node))
    }

    /// Waits until a change of leaders or connections makes `condition` true.
    pub(crate) async fn wait_until(&self, condition: &(dyn Fn() -> bool + Sync)) {
        self.changes.until(condition).await;
    }

    /// Returns when this node began to serve the single group in term `lead`.
    pub(crate) fn leads_since(&self, lead: LeaderTerm) -> Instant {
        let mut last = self.last_lead.lock();
        if last.0 < lead {
            *last = (lead, Instant::now());
        }
        last.1
    }

    /// Returns the term in which this node leads the single group, even during a transfer.
    pub(crate) fn held_lead(&self) -> Option<LeaderTerm> {
        Some(LeaderTerm(self.node.term(0))).filter(|lead| self.holds(0, *lead))
    }

    /// Returns the cluster ID and the single group's current term.
    pub(crate) fn cluster_term(&self) -> ClusterTerm {
        ClusterTerm { cluster: self.links.cluster(), term: self.node.term(0) }
    }

    /// Returns the single group's committed data, as far as this node has applied it.
    pub(crate) fn applied_data(&self) -> Arc<dyn Store> {
        self.node.store(0).applied_data()
    }

    /// Completes when this node stops leading the single group in term `lead`.
    pub(crate) async fn lead_ends(&self, lead: LeaderTerm) {
        self.changes.until(|| !self.holds(0, lead)).await;
    }

    /// Notifies the clients affected by a leadership or connectivity change.
    pub(super) fn notify_clients(&self) {
        // A transfer can only be recognized if the leader before it is on record.
        self.leaders_for_clients();

        let Parts { clients, notifier, .. } = &self.parts;
        let now: Vec<_> = (0..self.groups()).map(|group| (self.lead(group), self.node.term(group))).collect();
        if std::mem::replace(&mut *self.seen.lock(), now.clone()) != now {
            // Tracking clients may have missed invalidations.
            notifier.tracking.flushed();
            // Wake blocked sessions so that they check whether their keys now have a different leader.
            let blocked = clients.all().into_iter().filter(|client| client.notes(|notes| notes.blocked));
            for client in blocked {
                client.call(call::LEAD);
            }
        }

        if self.has_one_group() {
            if let Some(lead) = self.lead(0) {
                self.leads_since(lead);
            }
            if let Some(leader) = self.leader(0) {
                let before = self.last_leader.lock().replace(leader);
                if before == Some(self.number)
                    && leader != self.number
                    && let Some(events) = self.events()
                {
                    events.leadership_moved();
                }
                let members = self.links.members();
                if let Some(leader) = members.index(leader) {
                    let before = before.and_then(|before| members.index(before));
                    self.publish_switch(before, leader);
                }
            }
            return;
        }

        self.review_shard_subscriptions();
    }

    /// Notifies Sentinel clients of a leader change. Both arguments index the [report](Self::report).
    fn publish_switch(&self, before: Option<usize>, leader: usize) {
        let Some(before) = before.filter(|before| *before != leader) else { return };
        let nodes = self.report().nodes;
        let Some((before, now)) = nodes.get(before).zip(nodes.get(leader)) else { return };
        let has_tls = self.is_tls_only();
        let [before, now] = [before, now].map(|node| format!("{} {}", node.sentinel_host(), node.port_for(has_tls)));
        let text = format!("{SENTINEL_MASTER} {before} {now}");
        self.receive_published(b"+switch-master", text.as_bytes());
    }

    /// Logs changes in the leaders, the peers being waited for, and mismatched settings.
    async fn log_changes(self: Arc<Self>) {
        let mut status = Debouncer::default();
        let mut disagreement = Debouncer::default();
        while !self.node.has_ended() {
            self.check_end();
            let members = self.links.members();
            if let Some(status) = status.changed(self.describe_state(&members, &|node| members.node(node).to_string()))
            {
                match self.node.is_new() || self.has_majority() {
                    true => tracing::info!("{status}"),
                    false => tracing::warn!("{status}"),
                }
            }

            match disagreement.changed(self.disagreement()) {
                Some("") => tracing::info!("the settings of the connected nodes agree"),
                Some(settings) => {
                    tracing::warn!(%settings, "settings differ between nodes; use the same values on all of them")
                }
                None => {}
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Lists the groups without a reachable leader.
    pub(crate) fn leaderless(&self) -> Vec<usize> {
        (0..self.groups()).filter(|group| !self.is_led(*group)).collect()
    }

    /// Returns the redirect error for a slot, which may point to this node if it was just elected. TLS clients are
    /// redirected to a TLS port.
    pub(crate) fn moved(&self, slot: u16, has_tls: bool) -> String {
        let members = self.links.members();
        match self.leader(part_of(slot, self.groups())).filter(|leader| members.has(*leader)) {
            Some(leader) => format!("MOVED {slot} {}", self.peer(&members, leader).endpoint(has_tls)),
            None => "CLUSTERDOWN Hash slot not served".to_owned(),
        }
    }

    /// Like [`moved`](Self::moved), but returns `None` unless another node leads the slot.
    pub(crate) fn elsewhere(&self, slot: u16, has_tls: bool) -> Option<String> {
        let leader = self.leader(part_of(slot, self.groups()));
        leader.filter(|leader| *leader != self.number).map(|_| self.moved(slot, has_tls))
    }

    /// Sends a published message to the other nodes that may have subscribers for it.
    pub(crate) fn spread(&self, kind: ChannelKind, channel: &[u8], text: &[u8]) {
        // In a single-group cluster, the leader serves all clients.
        if self.has_one_group() {
            return;
        }
        match kind {
            ChannelKind::Shard => self.spread_to_shard(channel, text),
            _ => self.links.spread(channel, text),
        }
    }

    /// Captures the last log index of each group that this node leads, for `WAIT`.
    pub(crate) fn written(&self) -> Copied {
        let led = (0..self.groups()).filter(|group| self.node.lead(*group).is_some());
        Copied(led.map(|group| (group, self.node.progress(group).1)).collect())
    }

    /// Returns how many followers have everything in `written`. The result is at least the number needed for a
    /// majority, because those have every committed write.
    pub(crate) fn copies(&self, written: &Copied) -> usize {
        let majority = |group: usize| self.node.members(group).voters().count() / 2;
        let copies = written.0.iter().map(|(group, last)| self.node.copies(*group, *last).max(majority(*group))).min();
        copies.unwrap_or_else(|| self.metadata().map_or(self.links.members().len(), |metadata| metadata.copies()) / 2)
    }

    /// Completes when `wanted` other nodes have everything in `written`.
    pub(crate) async fn copied(&self, written: &Copied, wanted: usize) {
        while self.copies(written) < wanted {
            sleep(REPLICATION_POLL_INTERVAL).await;
        }
    }

    /// Waits until each of `groups` has a leader. Returns false after a timeout, or once this node has lost its
    /// majority.
    pub(crate) async fn wait_for_leaders(&self, groups: &[usize]) -> bool {
        let had_majority = self.has_majority();
        let have_leaders = || groups.iter().all(|group| self.is_led(*group));
        // Ignore the result: a leader that is reachable only indirectly is recognized after a delay, with no
        // notification.
        let _ =
            timeout(LEADER_WAIT_TIMEOUT, self.changes.until(|| have_leaders() || had_majority && !self.has_majority()))
                .await;
        have_leaders()
    }
}

impl Replicated for Cluster {
    fn common(&self) -> Arc<Common> {
        self.common.clone()
    }

    fn engine(&self) -> &DB {
        self.node.engine()
    }

    fn stores(&self) -> Vec<Arc<dyn Store>> {
        (0..self.groups()).map(|group| self.node.store(group).clone() as _).collect()
    }

    fn log_memory_bytes(&self) -> u64 {
        (0..self.node.groups()).map(|group| self.node.store(group).log_memory_bytes() as u64).sum()
    }

    fn uncommitted_bytes(&self) -> u64 {
        (0..self.node.groups()).map(|group| self.node.store(group).undecided_bytes() as u64).sum()
    }

    fn charge_entries_to(&self, pool: &Arc<MemoryPool>, on_charge: Arc<dyn Fn() + Send + Sync>) {
        for group in 0..self.groups() {
            self.node.store(group).charge_entries_to(pool.reservation(), on_charge.clone());
        }
    }

    fn oldest_snapshot(&self) -> Option<Mono> {
        (0..self.node.groups()).filter_map(|group| self.node.raft().oldest_snapshot(GroupId::at(group))).min()
    }

    fn expire_snapshots(&self, time: Mono) {
        for group in 0..self.node.groups() {
            self.node.raft().expire_snapshots(GroupId::at(group), time);
        }
    }

    fn peers_have_free(&self, free_bytes: u64) -> bool {
        let reports = self.reports();
        let peers_with_space =
            reports.iter().filter(|(node, status)| **node != self.number && status.free_bytes > free_bytes);
        2 * peers_with_space.count() > self.links.members().len()
    }

    fn await_replication(self: Arc<Self>, group: usize) -> aidb_engine::Result<()> {
        // `lead` returns nothing during a leadership transfer, which is waiting for the caller.
        let leads = [(group, LeaderTerm(self.node.term(group)))];
        let cluster = self.clone();
        let confirm = async move {
            let lost = cluster.confirm(&leads).await;
            cluster.admit_writes().await;
            lost.is_empty()
        };
        if self.block_on(confirm) == Some(true) { Ok(()) } else { Err(aidb_engine::base::Error::not_leader()) }
    }

    fn prepare_view(self: Arc<Self>, options: SaveOptions) -> Result<TakeView, ReplyError> {
        if !self.has_one_group() {
            return Ok(Box::new(move |_| {
                let cluster = self.clone();
                self.block_on(async move { cluster.cut(options).await })
                    .ok_or_else(Error::closed)?
                    .map_err(Error::timed_out)
            }));
        }

        // Confirm the leadership after freezing, because the view may include uncommitted writes.
        let lead = self.lead(0).ok_or("ERR this node is not a leader, so it has nothing to save")?;
        Ok(Box::new(move |freeze| {
            let view = freeze()?;
            self.confirm_blocking(vec![(0, lead)])
                .is_empty()
                .then_some(view)
                .ok_or_else(|| Error::conflict("this node is no longer the leader"))
        }))
    }
}

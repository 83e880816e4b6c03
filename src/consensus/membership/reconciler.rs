//! The reconciler, which applies this node's copy of the metadata and executes the placement plan.
//!
//! The [`metadata`](crate::cluster::metadata) is stored in the meta group, which is numbered after the data groups.
//! Every node acts on its own copy: it connects to the listed nodes, sets its groups' target memberships, and adopts
//! the settings, users and function libraries. The meta group leader writes the initial metadata and each step of the
//! plan. Requests also change it (see `changes`).
//!
//! A node may be unreachable from the leader, or not know the leader yet. If its copy keeps lagging behind a connected
//! peer's, it fetches the peer's copy and adopts the nodes, settings, users and libraries, but not the target
//! memberships.
//!
//! **Invariant:** target memberships never regress across a crash, because none are set until the node has applied the
//! meta group's whole log. **No checker:** checkers cannot see the targets, and `sim/workloads/src/check/replicas.rs`
//! only detects the effects of a stale one.
//!
//! **Invariant:** the initial metadata is written only after all initial nodes have recovered in all groups. A
//! recovering replica needs answers from every initial member, so none may be removed before then. Without metadata no
//! node can be removed, and one that lost its directory rejoins under the same ID. **Tripped by**
//! `cluster_changes_during_bootstrap`.
//!
//! The meta group starts once all listed nodes are connected. Until then the cluster has no metadata and its membership
//! is fixed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::bus::clock::Reading;
use super::bus::request::REQUEST_BYTES_MAX;
use super::bus::versions::VERSION_MIN;
use super::changes::Unchanged;
use super::{Membership, recovery};
use crate::cluster::format::{Write, begin_entry, put_write, writes};
use crate::cluster::frames::format::{LedGroup, Status};
use crate::cluster::frames::request::format::{Outcome, RequestKind};
use crate::cluster::metadata::{ClusterMetadata, Member, NodeReport, NodeState, Seen, format, plan, stored};
use crate::raft::GroupId;
use crate::runtime::tasks::{run_blocking, sleep, timeout};
use aidb_engine::base::coding::{get_u64, put_u64};
use aidb_engine::base::logging;
use aidb_engine::lsm::WriteBatch;
use aidb_engine::store::key_layout::function_keys;
use aidb_engine::store::{MemoryStore, Store};
use aidb_env::planted;
use aidb_env::{Env, Mono, Mutex, NodeId, hooks};

/// The setting for how many seconds a node may be unresponsive before its replicas are rebuilt elsewhere.
const REPLACE_AFTER: &str = "cluster-replace-after";
/// Polling interval while a change is expected, and the maximum interval otherwise.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// How often to measure disk usage and rerun the planner, even if nothing has changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node waits for a metadata revision that a peer has before fetching it.
const FETCH_DELAY: Duration = Duration::from_millis(400);

/// Per-node reconciler state.
#[derive(Default)]
pub(super) struct Reconciler {
    /// Serializes metadata changes.
    pub(super) changing: tokio::sync::Mutex<()>,
    /// The metadata as applied by the local replica.
    metadata: Mutex<Option<Arc<ClusterMetadata>>>,
    /// The latest metadata whose nodes, settings, users and libraries have been adopted. It comes from either the local
    /// replica or a peer.
    known: Mutex<Option<Arc<ClusterMetadata>>>,
    /// Held while metadata is being adopted.
    adopting: Mutex<()>,
    /// The meta group's applied index when `metadata` was read.
    read_at: AtomicU64,
    /// The last revision whose target memberships were passed to the groups, or 0 if there is none yet.
    revision: AtomicU64,
    /// The revision at which the planner had nothing left to do, or 0 while work remains.
    complete_at: AtomicU64,
    /// For each group, the revision at which its target membership last changed.
    targets_at: Mutex<BTreeMap<GroupId, u64>>,
    /// The unresponsive nodes, and when each stopped responding.
    unresponsive: Mutex<BTreeMap<NodeId, Mono>>,
    /// This node's data size and free disk space, in bytes.
    disk: Mutex<(u64, u64)>,
}

impl Membership {
    /// Returns the index of the meta group.
    pub fn meta_group(&self) -> usize {
        self.groups()
    }

    /// Returns this node's copy of the metadata, or `None` if the cluster has none yet.
    pub fn metadata(&self) -> Option<Arc<ClusterMetadata>> {
        self.reconciler.metadata.lock().clone()
    }

    /// Returns the latest metadata whose nodes, settings, users and libraries this node has adopted.
    pub fn known_metadata(&self) -> Option<Arc<ClusterMetadata>> {
        self.reconciler.known.lock().clone()
    }

    /// Returns the revision of the latest adopted metadata, or 0 for none.
    pub fn known_revision(&self) -> u64 {
        self.known_metadata().map_or(0, |metadata| metadata.revision)
    }

    /// Returns the metadata revision that the groups' target memberships come from.
    pub fn revision(&self) -> u64 {
        self.reconciler.revision.load(Ordering::Acquire)
    }

    /// Returns whether the cluster has metadata, and all groups have reached their targets.
    pub fn is_complete(&self) -> bool {
        self.metadata().is_some_and(|metadata| !self.is_changing(&metadata))
    }

    /// Returns whether the planner has more changes to make or is waiting for a group to settle.
    pub fn is_changing(&self, metadata: &ClusterMetadata) -> bool {
        self.reconciler.complete_at.load(Ordering::Acquire) != metadata.revision
    }

    /// Fills in `status` with this node's metadata revision, led groups and disk usage.
    pub(crate) fn with_state(&self, status: Status) -> Status {
        // Pass the target memberships to the groups before reporting their revision.
        let revision = self.revision();
        let is_healthy =
            |node: &NodeId| self.answers(*node) && self.state_of(*node).is_none_or(|state| state.is_ready());
        let healthy: Vec<NodeId> = self.links.members().all().filter(is_healthy).collect();
        let led = |group| {
            let term = self.node.lead(group)?.0;
            let copies =
                self.node.members(group).voters().filter(|voter| healthy.contains(&voter.node())).count() as u8;
            Some(LedGroup { group: GroupId::at(group), term, is_settled: self.node.settled(group), copies })
        };
        let (used_bytes, free_bytes) = *self.reconciler.disk.lock();
        let leads = (0..=self.meta_group()).filter_map(led).collect();
        Status { roster: revision, leads, used_bytes, free_bytes, ..status }
    }

    /// Runs the reconciliation loop until the node stops.
    pub async fn reconcile(self: Arc<Self>) {
        let mut check_at = Env::current().now();
        let mut addresses = String::new();
        let mut last_members = None;
        while let Some(service) = self.service()
            && !self.node.has_ended()
        {
            let is_check_due = Env::current().now() >= check_at;
            if is_check_due {
                check_at = Env::current().now().after(CHECK_INTERVAL);
                run_blocking(|| self.measure_disk());
                service.tick();
                self.node.forget_old_cuts();
            }

            self.begin_meta_group();
            if let Err(error) = self.follow_metadata() {
                self.links.warn(format!("cannot read the metadata: {error}"));
            }

            let members = self.links.members();
            if members.len() == 1 {
                self.links.clocks.follow_own(Reading::now());
            }

            let has_moved =
                last_members.replace(members.clone()).is_none_or(|last_members| !Arc::ptr_eq(&last_members, &members));
            if is_check_due || has_moved {
                self.store_addresses(&*service.settings(), &mut addresses);
            }

            self.announce_state();
            let made_progress = match self.metadata() {
                None => self.bootstrap_metadata().await,
                Some(metadata) => (is_check_due || self.is_changing(&metadata)) && self.follow_plan(&metadata).await,
            };
            if !made_progress {
                self.pause().await;
            }
        }
    }

    /// Sleeps until the next step is due.
    async fn pause(&self) {
        let is_settled = || {
            let is_current = self.reconciler.read_at.load(Ordering::Relaxed) == self.node.progress(self.meta_group()).1;
            is_current && self.is_complete() && self.links.members().others().all(|node| self.links.is_up(node))
        };
        // Single-group clusters keep the short interval, because their nodes compare the applied indexes that each step
        // announces.
        if self.groups() > 1 && is_settled() {
            let _ = timeout(IDLE_INTERVAL, self.changes.until(|| !is_settled())).await;
        } else {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn measure_disk(&self) {
        self.node.check_files();
        let engine = self.node.engine();
        let before = *self.reconciler.disk.lock();
        let free_bytes = engine.env().disk().free_space(engine.path()).unwrap_or(before.1);
        *self.reconciler.disk.lock() = (engine.statistics().total_size, free_bytes);
    }

    /// Starts the meta group once all nodes are connected. Clients block from then until the initial metadata exists, so
    /// a cluster that is already serving lets its data groups finish recovering first.
    fn begin_meta_group(&self) {
        let group = self.meta_group();
        if self.node.has_begun(group) {
            return;
        }
        let is_serving = || self.reports().values().any(|status| !status.leads.is_empty());
        let may_begin =
            |recovering: BTreeSet<GroupId>| recovering.iter().all(|id| id.index() == group) || !is_serving();
        if self.links.cluster() != 0 || self.recovering_anywhere().is_some_and(may_begin) {
            self.node.begin(group);
        }
    }

    /// Lists the groups in which this node's replica is recovering.
    pub(crate) fn recovering(&self) -> BTreeSet<GroupId> {
        (0..=self.meta_group()).filter(|group| self.node.is_recovering(*group)).map(GroupId::at).collect()
    }

    /// Returns the groups that have a recovering replica on any node, or `None` if a peer has not reported since it
    /// connected.
    fn recovering_anywhere(&self) -> Option<BTreeSet<GroupId>> {
        let members = self.links.members();
        members.others().try_fold(self.recovering(), |groups, node| Some(&groups | &self.links.recovering(node)?))
    }

    /// Reloads the local metadata if it has changed, and applies it to the groups.
    fn follow_metadata(&self) -> aidb_engine::Result<()> {
        if self.node.raft().lacks_data_of(GroupId::at(self.meta_group())) {
            // Force a reload, because the incoming snapshot may have the same applied index.
            self.reconciler.read_at.store(0, Ordering::Relaxed);
            return Ok(());
        }

        let (applied, last) = self.node.progress(self.meta_group());
        if self.reconciler.read_at.load(Ordering::Relaxed) != applied {
            run_blocking(|| self.read_metadata())?;
            self.reconciler.read_at.store(applied, Ordering::Relaxed);
        }

        let Some(metadata) = self.metadata() else { return Ok(()) };
        // After startup, wait until the whole log is applied so that targets never regress.
        if applied != last && self.revision() == 0 {
            return Ok(());
        }

        let is_lost = |node| self.time_until_replaced(&metadata, node) == Some(Duration::ZERO);
        let unresponsive = metadata.present().filter(|(node, _)| !self.answers(*node));
        self.node.follow_metadata_without(&metadata, &unresponsive.map(|(node, _)| (node, is_lost(node))).collect());
        if self.groups() == 1 {
            self.node.raft().set_keeps_leads(!self.yields_to_leader_zone(&metadata));
        } else if metadata.leader_zone().is_some_and(|zone| self.own_state().zone != *zone) {
            self.node.raft().release_kept_leads();
        }
        self.reconciler.revision.store(metadata.revision, Ordering::Release);
        Ok(())
    }

    /// Returns whether the only group's preferred leader is in the leader zone, and this node is not.
    fn yields_to_leader_zone(&self, metadata: &ClusterMetadata) -> bool {
        let Some(zone) = metadata.leader_zone() else { return false };
        let preferred = self.links.status(metadata.groups[0].home);
        preferred.is_some_and(|status| status.zone == *zone) && self.own_state().zone != *zone
    }

    fn read_metadata(&self) -> aidb_engine::Result<()> {
        let data = self.node.store(self.meta_group()).applied_data();
        let applied = stored::read(&*data)?;
        let before = self.metadata();
        let Some(metadata) = applied else { return Ok(()) };

        let metadata = Arc::new(metadata);
        self.adopt(&metadata, &*data)?;
        for (index, now) in metadata.groups.iter().enumerate() {
            let before = before.as_ref().map(|before| &before.groups[index]);
            if before.is_some_and(|before| before.home != now.home) {
                // The planner is spreading the leaders again, which overrides an earlier `CLUSTER FAILOVER`.
                self.node.raft().release_kept_leads();
            }
            if before.is_none_or(|before| before.replicas != now.replicas || !now.former.is_subset(&before.former)) {
                self.reconciler.targets_at.lock().insert(GroupId::at(index), metadata.revision);
            }
        }
        *self.reconciler.metadata.lock() = Some(metadata);
        Ok(())
    }

    /// Adopts the nodes, settings, users and libraries of `metadata`, which is stored in `data`, unless a later
    /// revision is in effect. Blocks on disk I/O.
    fn adopt(&self, metadata: &Arc<ClusterMetadata>, data: &dyn Store) -> aidb_engine::Result<()> {
        let _guard = self.reconciler.adopting.lock();
        let before = self.known_metadata();
        if before.as_ref().is_some_and(|before| before.revision >= metadata.revision) {
            return Ok(());
        }

        self.service().map_or(Ok(()), |service| service.adopt(before.as_deref(), metadata, data))?;
        if before.is_none_or(|before| before.nodes != metadata.nodes) {
            self.links.set_cluster(metadata.cluster);
            self.links.change_members(|members| members.follow(metadata));
        }

        hooks::observe(metadata);
        *self.reconciler.known.lock() = Some(metadata.clone());
        self.adoptions.notify();
        if let Some(service) = self.service() {
            service.adopted();
        }
        Ok(())
    }

    /// Fetches the metadata from a peer whenever the local copy keeps lagging behind it.
    pub(crate) async fn catch_up(self: Arc<Self>) {
        loop {
            let sources = self.links.members().others().filter(|node| self.links.is_up(*node));
            let latest = sources.filter_map(|node| Some((self.links.status(node)?.roster, node))).max();
            sleep(FETCH_DELAY).await;
            let Some((_, node)) = latest.filter(|(revision, _)| *revision > self.known_revision()) else { continue };
            planted!("cluster_newcomer_refused" => continue);
            if self.links.cluster() == 0 && self.node.is_new() {
                // This node may be about to rejoin with a different ID.
                continue;
            }

            let mut request = Vec::new();
            put_u64(&mut request, self.known_metadata().map_or(u64::MAX, |metadata| metadata.libraries));
            if let Ok(mut requester) = self.links.requester(node).await
                && let Ok(Outcome::Done(copy)) = requester.ask(RequestKind::Metadata, &request).await
                && let Err(error) = run_blocking(|| self.adopt_copy(&copy))
            {
                self.links.warn(format!("cannot read the metadata of another node: {error}"));
            }
        }
    }

    fn adopt_copy(&self, copy: &[u8]) -> aidb_engine::Result<()> {
        let data = MemoryStore::new();
        let mut batch = WriteBatch::new();
        for write in writes(copy) {
            let Some(Write::Put(key, value)) = write else {
                return Err(aidb_engine::Error::invalid_argument("it is malformed"));
            };
            batch.put(key, value);
        }
        data.write(&mut batch)?;
        stored::read(&data)?.map_or(Ok(()), |metadata| self.adopt(&Arc::new(metadata), &data))
    }

    /// Builds the reply to a metadata request. Returns `None` if the local copy is missing or too large. Blocks on disk
    /// I/O.
    pub(crate) fn copy_of_metadata(&self, request: &[u8]) -> Option<Outcome> {
        let data = self.node.store(self.meta_group()).applied_data();
        let functions = function_keys();
        let has_libraries = get_u64(request, 0)? == stored::read(&*data).ok()??.libraries;
        let mut copy = begin_entry();
        for (low, high) in
            [format::KEYS].into_iter().chain((!has_libraries).then_some((&functions.0[..], &functions.1[..])))
        {
            let mut walk = data.walk(low, high, false).ok()?;
            while let Some(key) = walk.key().map(<[u8]>::to_vec) {
                put_write(&mut copy, Write::Put(&key, walk.value().ok()?));
                walk.next().ok()?;
            }
        }
        (copy.len() < REQUEST_BYTES_MAX).then(|| Outcome::Done(copy.into()))
    }

    /// Returns the latest status of this node and each connected peer.
    pub fn reports(&self) -> BTreeMap<NodeId, Status> {
        let status = |node| {
            if node == self.number {
                return Some(self.own_state());
            }
            let status = self.links.status(node)?;
            self.links.is_up(node).then_some(status)
        };
        self.links.members().all().filter_map(|node| Some((node, status(node)?))).collect()
    }

    /// Builds the planner's input from the latest node reports.
    pub fn seen(&self, metadata: &ClusterMetadata) -> Seen {
        let reports = self.reports();
        let settled = settled_groups(reports.values(), &self.reconciler.targets_at.lock());
        let unsettled = (0..metadata.groups.len()).map(GroupId::at).filter(|group| !settled.contains(group)).collect();
        let report =
            |(node, Status { zone, used_bytes, free_bytes, .. })| (node, NodeReport { zone, used_bytes, free_bytes });
        let answering: BTreeMap<NodeId, NodeReport> = reports.into_iter().map(report).collect();
        let now = Env::current().now();
        let mut unresponsive = self.reconciler.unresponsive.lock();
        let unresponsive_now = metadata.present().filter(|(node, _)| !answering.contains_key(node));
        *unresponsive =
            unresponsive_now.map(|(node, _)| (node, unresponsive.get(&node).copied().unwrap_or(now))).collect();
        let is_lost = |since: Mono| replace_after(metadata).is_some_and(|time| now.since(since) >= time);
        let lost = unresponsive.iter().filter(|(_, since)| is_lost(**since)).map(|(node, _)| *node).collect();
        Seen { now_ms: self.now_ms(), answering, lost, unsettled }
    }

    /// Returns the time until an unresponsive node's replicas are rebuilt elsewhere, or `None` if they never will be.
    pub fn time_until_replaced(&self, metadata: &ClusterMetadata, node: NodeId) -> Option<Duration> {
        let since = *self.reconciler.unresponsive.lock().get(&node)?;
        Some(replace_after(metadata)?.saturating_sub(Env::current().now().since(since)))
    }

    /// Returns whether `node` is the local node or a connected peer.
    pub fn answers(&self, node: NodeId) -> bool {
        node == self.number || self.links.is_up(node)
    }

    /// Runs the planner, and commits its next change if this node leads the meta group. Returns whether a change was
    /// committed.
    async fn follow_plan(&self, metadata: &ClusterMetadata) -> bool {
        let seen = self.seen(metadata);
        let change = plan(metadata, &seen);
        let is_complete = change.is_none() && seen.unsettled.is_empty();
        self.reconciler.complete_at.store(if is_complete { metadata.revision } else { 0 }, Ordering::Release);
        let mut next = metadata.clone();
        self.note_addresses(&mut next);
        next.version = self.common_version(metadata.version.max(VERSION_MIN));
        next.revision += u64::from(next.version != metadata.version);
        if let Some(change) = &change {
            next.change(change);
        }

        if next.revision == metadata.revision || self.revision() != metadata.revision {
            return false;
        }
        let changed = self.change_metadata(None, |now, _| {
            // A request may have changed the metadata since this copy was read.
            if now.revision != metadata.revision {
                return Err(Unchanged::NotLeader);
            }
            *now = next;
            Ok(())
        });
        changed.await.is_ok()
    }

    /// Returns the highest protocol version that all nodes support, using `assumed` for peers that have never
    /// connected.
    fn common_version(&self, assumed: u32) -> u32 {
        let members = self.links.members();
        let versions = members.others().map(|node| self.links.last_version(node).unwrap_or(assumed));
        planted!("gate_version_of_newest_node" => return versions.fold(self.links.own_version(), u32::max));
        versions.fold(self.links.own_version(), u32::min)
    }

    /// Writes the initial metadata from the node list, if this node leads the meta group and all nodes have recovered.
    /// Returns whether it did.
    async fn bootstrap_metadata(&self) -> bool {
        let group = self.meta_group();
        let members = self.links.members();
        let _guard = self.reconciler.changing.lock().await;
        let Some(lead) = self.node.lead(group) else { return false };

        // A node accepts entries only after all peers have answered its recovery requests.
        let have_entries = self.node.copies(group, self.node.progress(group).1) + 1 == members.len();
        let have_recovered = have_entries && self.recovering_anywhere().is_some_and(|groups| groups.is_empty());
        planted!("cluster_changes_during_bootstrap" => let have_recovered = true);
        if !have_recovered {
            return false;
        }

        let member = |node| Member {
            token: 0,
            standing: NodeState::Active,
            since_ms: self.now_ms(),
            name: members.name(node),
            address: members.node(node).to_string(),
        };
        let nodes = members.all().map(member).collect();
        let mut metadata = ClusterMetadata::bootstrap(
            self.common_version(VERSION_MIN),
            Env::current().rand_u64().max(1),
            nodes,
            self.groups(),
        );

        let store = &**self.node.store(group);
        let Some(service) = self.service() else { return false };
        let inherited = recovery::inherit(&mut metadata, store);
        if let Err(why) = inherited.and_then(|()| service.first_settings(&mut metadata, store)) {
            logging::warn!(reason = %why, "cannot bootstrap the cluster yet");
            return false;
        }

        let mut writes = WriteBatch::new();
        stored::put_changes(None, &metadata, &mut writes);
        matches!(stored::read(store), Ok(None))
            && store.write_under(lead, &mut writes).is_ok()
            && self.is_confirmed(group, lead).await
    }
}

/// Returns how long a node may be unresponsive before its replicas are rebuilt, or `None` for never.
fn replace_after(metadata: &ClusterMetadata) -> Option<Duration> {
    let seconds = metadata.settings.get(REPLACE_AFTER).and_then(|seconds| seconds.parse().ok());
    seconds.filter(|seconds| *seconds > 0).map(Duration::from_secs)
}

/// Returns the groups whose latest leader reports that the target membership was reached, ignoring reports older than
/// the revision in `targets_at`.
fn settled_groups<'s>(
    reports: impl Iterator<Item = &'s Status>,
    targets_at: &BTreeMap<GroupId, u64>,
) -> BTreeSet<GroupId> {
    let mut latest: BTreeMap<GroupId, (u64, bool)> = BTreeMap::new();
    for Status { roster: revision, leads, .. } in reports {
        for LedGroup { group, term, is_settled, .. } in leads {
            let is_settled = *is_settled && targets_at.get(group).is_some_and(|since| revision >= since);
            let known = latest.entry(*group).or_default();
            *known = (*known).max((*term, is_settled));
        }
    }
    latest.into_iter().filter(|(_, (_, is_settled))| *is_settled).map(|(group, _)| group).collect()
}

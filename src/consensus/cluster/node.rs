//! [`Node`]: one process of a cluster. It has replicas of some or all groups, and serves the databases of the groups
//! that it leads.
//!
//! ```text
//! session  node.lead(group) -> run a batch on the group's databases, as on one node -> node.ask(group, lead, ..)
//!          -> send the replies once they are confirmed
//! ```
//!
//! Worker threads run the [`raft`] loops, one thread does their background work, and another reopens a group's
//! databases whenever the node gains or loses leadership. Calls from other threads never block on disk I/O or on
//! another node.
//!
//! Groups are counted from 0. The caller decides which data belongs to which group.
//!
//! **Invariant:** if an operation runs under a [`LeaderTerm`] and gets [`Confirmation::Reached`], it has seen every
//! write confirmed before it began, and its own writes are durable on a majority. **Tripped by**
//! `raft_read_without_proof` and `raft_reply_before_commit`.

use super::features::NeedOfKey;
use super::replica::ReplicaStore;
use crate::raft::{
    self, GroupId, LeadPin, LeaderTerm, Members, NodeConfig, OnConfirmed, ReplicaId, StateMachine, TargetMembership,
};
use aidb_engine::base::panics::report_panic;
use aidb_engine::base::{Error, Result, logging};
use aidb_engine::lsm::{DB, Durability, Options};
use aidb_env::planted;
use aidb_env::{Env, JoinHandle, Mutex, Net, NodeId};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[cfg(doc)]
use crate::raft::Confirmation;

/// Sentinel for `Group::served` when the databases must be reopened.
const NEEDS_REOPEN: u64 = u64::MAX;
/// The Raft log's subdirectory within the engine directory.
pub(crate) const LOG_DIR: &str = "raft";
/// Delay before retrying after a group's databases fail to open.
const REOPEN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a node that is shutting down waits for its leadership transfers.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);

/// A cluster node, which hosts replicas and serves the databases of the groups that it leads.
pub struct Node {
    env: Env,
    engine: DB,
    groups: Vec<Group>,
    raft: raft::Node,
    failure: Mutex<Option<Error>>,
    threads: Mutex<Vec<JoinHandle>>,
}

/// Rebuilds the state that an application derives from a group's store, whenever leadership changes.
///
/// Its first argument says whether this node now leads. It has to call the second, which switches the store, while
/// nothing uses that store.
pub type Reload = Arc<dyn Fn(bool, &dyn Fn()) -> Result<()> + Send + Sync>;

struct Group {
    store: Arc<ReplicaStore>,
    /// The term for which the databases were opened, 0 for none.
    served: AtomicU64,
    /// The last term in which corruption prevented the databases from opening.
    unopened: AtomicU64,
}

impl Node {
    /// Opens node `member` in `dir`, or creates it with `groups` groups, followed by `later` ones that wait for
    /// [begin](Self::begin).
    ///
    /// To join a running cluster, set [`NodeConfig::nodes`] to 0. The groups then stay empty until a
    /// [target](Self::set_target) on the other nodes includes this one and the leaders send snapshots. The engine's WAL
    /// is disabled regardless of `options`, because the Raft log replaces it. The keys in `options` encrypt both the
    /// engine and the log.
    ///
    /// # Errors
    /// Fails if the directory is in use, is corrupt or belongs to another node or cluster, or on an I/O error.
    pub fn open(
        env: Env,
        dir: &Path,
        options: Options,
        (groups, later): (usize, usize),
        member: NodeConfig,
        net: Arc<dyn Net>,
        need_of_key: NeedOfKey,
    ) -> Result<Node> {
        let keys = options.encryption.clone();
        let options = Options { wal: false, durability: Durability::Buffered, ..options };
        let engine = DB::open_in(env, dir, options)?;
        let env = engine.env().clone();
        let stores = ReplicaStore::all(&engine, groups + later, later, member.nodes, need_of_key);
        let log_dir = dir.join(LOG_DIR);
        let created = env.disk().create_dir_all(&log_dir);
        created.map_err(|error| Error::io("create", &log_dir, error))?;
        let machines = stores.iter().map(|store| store.clone() as Arc<dyn StateMachine>).collect();
        let raft = raft::Node::open(env.clone(), &log_dir, member, net, machines, later, keys)?;
        raft.send_chunks_ahead(groups, super::generations::position_after);
        stores[0].drop_dead_generations()?;
        for store in &stores {
            store.mark_for_stored()?;
        }

        Ok(Node {
            env,
            engine,
            groups: stores
                .into_iter()
                .map(|store| Group { store, served: AtomicU64::new(0), unopened: AtomicU64::new(0) })
                .collect(),
            raft,
            failure: Mutex::new(None),
            threads: Mutex::new(Vec::new()),
        })
    }

    /// Disables automatic transfers to preferred leaders; see [`raft::Node::keep_leads`].
    pub fn keep_leads(&self) {
        self.raft.keep_leads();
    }

    /// Returns the number of groups.
    pub fn groups(&self) -> usize {
        self.groups.len()
    }

    /// Returns the store that backs a group's databases. It is empty until this node leads the group.
    pub fn store(&self, group: usize) -> &Arc<ReplicaStore> {
        &self.groups[group].store
    }

    /// Returns the underlying Raft node.
    pub fn raft(&self) -> &raft::Node {
        &self.raft
    }

    /// Returns the leader term if this node leads the group but cannot serve it because of corruption.
    pub(super) fn unopened(&self, group: usize) -> Option<LeaderTerm> {
        let unopened = self.groups[group].unopened.load(Ordering::Relaxed);
        self.raft.lead(GroupId::at(group)).filter(|lead| lead.0 == unopened && self.lead(group).is_none())
    }

    /// Returns the engine shared by all groups, for reading statistics.
    pub fn engine(&self) -> &DB {
        &self.engine
    }

    /// Returns the term in which this node serves a group's databases, or `None` if it does not or is transferring
    /// leadership.
    pub fn lead(&self, group: usize) -> Option<LeaderTerm> {
        let id = GroupId::at(group);
        let lead = self.raft.lead(id)?;
        let is_served = lead.0 == self.groups[group].served.load(Ordering::Acquire);
        (is_served && !self.raft.is_transferring(id)).then_some(lead)
    }

    /// Like [`lead`](Self::lead), but also delays leadership transfers until the pin is dropped. Hold the pin until the
    /// work is confirmed.
    pub fn pin_lead(&self, group: usize) -> Option<(LeaderTerm, LeadPin)> {
        let pin = self.raft.pin(GroupId::at(group));
        self.lead(group).map(|lead| (lead, pin))
    }

    /// Reports that a peer's process has exited; see [`raft::Node::node_ended`].
    pub fn node_ended(&self, node: NodeId) {
        self.raft.node_ended(node);
    }

    /// Returns whether this node is still the leader for the given term, even if a transfer is in progress.
    pub fn holds(&self, group: usize, lead: LeaderTerm) -> bool {
        self.raft.lead(GroupId::at(group)) == Some(lead)
    }

    /// Returns the group's leader, or `None` if it is unknown or this node is transferring leadership.
    pub fn leader(&self, group: usize) -> Option<NodeId> {
        let id = GroupId::at(group);
        let leader = self.raft.leader(id)?;
        if self.raft.is_transferring(id) { None } else { Some(leader) }
    }

    /// Returns the latest term that this node has seen for the group.
    pub fn term(&self, group: usize) -> u64 {
        self.raft.term(GroupId::at(group))
    }

    /// Returns the number of log syncs that the node has waited for, and their total duration.
    pub fn syncs(&self) -> (u64, std::time::Duration) {
        self.raft.syncs()
    }

    /// Returns a group's applied index, and the index of the last entry in its log.
    pub fn progress(&self, group: usize) -> (u64, u64) {
        self.raft.progress(GroupId::at(group))
    }

    /// Returns how many peers have persisted the group's log up to `index`; see [`raft::Node::copies`].
    pub fn copies(&self, group: usize, index: u64) -> usize {
        self.raft.copies(GroupId::at(group), index)
    }

    /// Permanently starts a deferred group; see [`raft::Node::begin`].
    pub fn begin(&self, group: usize) {
        self.raft.begin(GroupId::at(group));
    }

    /// Returns whether the group has started on this node.
    pub fn has_begun(&self, group: usize) -> bool {
        self.raft.has_begun(GroupId::at(group))
    }

    /// Returns the group's membership; see [`raft::Node::members`].
    pub fn members(&self, group: usize) -> Members {
        self.raft.members(GroupId::at(group))
    }

    /// Returns this node's replica ID in the group.
    pub fn replica(&self, group: usize) -> ReplicaId {
        self.raft.replica(GroupId::at(group))
    }

    /// Replaces the group's local replica with an empty one; see [`raft::Node::renew`].
    pub fn renew(&self, group: usize, replica: ReplicaId) {
        self.raft.renew(GroupId::at(group), replica);
    }

    /// Sets the group's target membership; see [`raft::Node::set_target`].
    pub fn set_target(&self, group: usize, target: impl Into<TargetMembership>) {
        self.raft.set_target(GroupId::at(group), target);
    }

    /// Returns whether this node leads a group whose members match the target; see [`raft::Node::settled`].
    pub fn settled(&self, group: usize) -> bool {
        self.raft.settled(GroupId::at(group))
    }

    /// Returns this node's permanent log identity; see [`raft::Node::identity`].
    pub fn identity(&self) -> u64 {
        self.raft.identity()
    }

    /// Returns whether no node relies on this node's log yet; see [`raft::Node::is_new`].
    pub fn is_new(&self) -> bool {
        self.raft.is_new()
    }

    /// Returns whether the group's local replica is recovering; see [`raft::Node::is_recovering`].
    pub fn is_recovering(&self, group: usize) -> bool {
        self.raft.is_recovering(GroupId::at(group))
    }

    /// Returns whether every group's log is empty, in which case the directory holds no acknowledged writes.
    pub fn is_empty(&self) -> bool {
        (0..self.groups()).all(|group| self.progress(group).1 <= raft::BASE.index)
    }

    /// Returns whether this node has seen an election in the group.
    pub fn has_had_election(&self, group: usize) -> bool {
        self.term(group) > raft::BASE.term
    }

    /// Receives messages from another node; see [`raft::Node::receive`].
    pub fn receive(&self, message: &[u8]) -> bool {
        self.raft.receive(message)
    }

    /// Requests confirmation of all reads and writes made so far in the group during term `lead`.
    pub fn ask(&self, group: usize, lead: LeaderTerm, on_confirmed: OnConfirmed) {
        self.raft.confirm(GroupId::at(group), lead, on_confirmed);
    }

    /// Switches a group's store to the current term. Returns whether leadership changed.
    fn follow(&self, group: usize, reload: Option<&Reload>) -> Result<bool> {
        let id = GroupId::at(group);
        let Group { store, served, .. } = &self.groups[group];
        let lead = self.raft.lead(id).unwrap_or_default();
        if lead.0 == served.load(Ordering::Acquire) {
            return Ok(false);
        }

        served.store(NEEDS_REOPEN, Ordering::Release);
        let is_leader = lead.0 != 0;
        let begin = || store.begin(is_leader.then_some(lead));
        let opened = match reload {
            Some(reload) => reload(is_leader, &begin),
            None => {
                begin();
                Ok(())
            }
        };

        match opened {
            Ok(()) => served.store(lead.0, Ordering::Release),
            // Not fatal: either leadership moves to another node or a retry succeeds.
            Err(error) if error.is_repairable() => self.groups[group].unopened.store(lead.0, Ordering::Relaxed),
            Err(error) if self.raft.lead(id) == Some(lead) => return Err(error),
            Err(_) => {}
        }
        Ok(true)
    }

    /// Starts the node's threads. `reloads` belong to the first groups. `changed` is called when a group's leader
    /// changes, when this node starts or stops serving a group, and when the node stops.
    ///
    /// # Errors
    /// A thread cannot be spawned.
    pub fn start(self: &Arc<Self>, reloads: Vec<Reload>, changed: Arc<dyn Fn() + Send + Sync>) -> std::io::Result<()> {
        assert!(reloads.len() <= self.groups.len(), "more database sets than groups");
        for worker in 0..self.raft.workers() {
            let on_exit = changed.clone();
            self.spawn("aikv-raft", "runs Raft", move |node| {
                node.stop_on_error(node.raft.run(worker));
                on_exit();
                Ok(())
            })?;
        }
        self.spawn("aikv-raft-aside", "truncates the Raft log", |node| node.raft.run_background())?;
        self.spawn("aikv-lead", "opens the databases", move |node| node.run_follow(&reloads, &*changed))
    }

    /// Spawns a thread that stops the node if it fails or panics.
    fn spawn(
        self: &Arc<Self>,
        name: &'static str,
        purpose: &'static str,
        run: impl FnOnce(&Self) -> Result<()> + Send + 'static,
    ) -> std::io::Result<()> {
        let node = self.clone();
        let thread = self.env.spawn(name, move || {
            let on_panic = |message: &str| {
                node.stop_on_error(Err(Error::panicked(&format!("the thread that {purpose}"), message)))
            };
            node.stop_on_error(report_panic(|| run(&node), on_panic));
        })?;
        self.threads.lock().push(thread);
        Ok(())
    }

    /// On an error, records it as the failure cause and stops the node.
    fn stop_on_error(&self, ended: Result<()>) {
        if let Err(error) = ended {
            self.failure.lock().get_or_insert(error);
            self.raft.close();
        }
    }

    /// Stops the node if a flush, compaction or repair has poisoned the engine. Otherwise an idle node would look
    /// healthy until its next write, although it no longer scrubs or repairs its data.
    pub(crate) fn stop_if_poisoned(&self) {
        self.stop_on_error(self.engine.poison_error().map_or(Ok(()), Err));
    }

    /// Stops the node if its directory or its Raft log has been deleted, which an idle node would not notice.
    pub(crate) fn check_files(&self) {
        self.stop_on_error(self.raft.shared_log().check_files());
    }

    fn run_follow(&self, reloads: &[Reload], changed: &dyn Fn()) -> Result<()> {
        let mut seen = None;
        loop {
            let read_state = || {
                let leadership = |id| (self.raft.lead(id), self.raft.leader(id), self.raft.is_transferring(id));
                let groups: Vec<_> = (0..self.groups.len()).map(|index| leadership(GroupId::at(index))).collect();
                (groups, self.raft.has_ended())
            };

            // Retry, because the corruption that prevented opening may clear while this node is still the leader.
            let has_unopened = self.groups.iter().any(|group| group.served.load(Ordering::Acquire) == NEEDS_REOPEN);
            let retry = has_unopened.then_some(REOPEN_RETRY_DELAY);
            planted!("cluster_leader_opens_once" => let retry = None);
            self.raft.watch().wait(&self.env, retry, || seen.as_ref() != Some(&read_state()));

            let current = read_state();
            let ended = current.1;
            seen = Some(current);
            for group in 0..self.groups.len() {
                self.follow(group, reloads.get(group))?;
            }

            changed();
            if ended {
                return Ok(());
            }
        }
    }

    /// Returns whether the node has stopped participating in the cluster.
    pub fn has_ended(&self) -> bool {
        self.raft.has_ended()
    }

    /// Returns the error that stopped the node, if there was one.
    pub fn failure(&self) -> Option<Error> {
        self.failure.lock().clone()
    }

    /// Permanently transfers leadership of all groups to other nodes. Blocks for at most half a second.
    pub fn leave(&self) {
        self.raft.transfer_leads(LEAVE_TIMEOUT);
    }

    /// Stops the node immediately, simulating a crash.
    pub fn halt(&self) {
        self.raft.close();
        self.raft.watch().wait(&self.env, None, || self.has_ended());
    }

    /// Transfers leadership to other nodes, stops the threads and closes the storage.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn close(&self) -> Result<()> {
        self.leave();
        self.raft.close();
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            thread.join();
        }

        if self.failure().is_none()
            && let Err(error) = self.raft.drop_old_keys()
        {
            logging::warn!(%error, "the Raft log may still need an old encryption key");
        }
        if self.failure().is_none()
            && let Err(error) = self.raft.shared_log().close()
        {
            logging::warn!(%error, "failed to record the end of the Raft log");
        }
        self.engine.close()
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.raft.fmt(f)
    }
}

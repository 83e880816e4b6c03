//! [`Node`]: hosts one replica of each group. It works in *rounds*, each of which receives messages, writes one log
//! frame, sends replies and applies committed entries.
//!
//! Groups are divided among [Raft workers](NodeConfig::lanes). One thread per worker calls [`Node::run`], and one more
//! calls [`Node::run_background`]. A simulator calls [`Node::round`] and [`Node::background_round`] directly. The other
//! methods can be called from any thread and never block on disk I/O.
//!
//! ```text
//! round  receive messages, tick -> propose each group's staged writes as ONE entry -> send the leaders' messages
//!        -> write and sync ONE frame for all groups -> send the other messages -> apply -> answer requests
//! ```
//!
//! **Confirmation.** After staging writes or reading data, a caller [requests confirmation](Node::confirm). The request
//! succeeds once an entry proposed after it is applied or, if there is no such entry, once a majority confirms that
//! this node is still the leader. An entry also confirms reads, because the majority that commits it has seen no later
//! term. No newer leader existed when it was proposed, so an earlier read cannot have missed a write.
//!
//! **Batching.** Rounds and messages have a fixed cost, so requests that arrive while others are in flight are batched
//! for up to a millisecond. Followers apply entries in batches when no caller is waiting for them.
//!
//! **Log truncation** retains the entries that the state machines have not made durable. While the log is smaller
//! than [`NodeConfig::log_bytes`], it also retains those that another node still needs. A node that falls further
//! behind receives a snapshot.
//!
//! **Limits:** at most 64 MiB of messages are queued for a round. The excess is dropped, and Raft retransmits it.

mod background;
mod embedded;
mod health;
mod inbox;
mod large_entries;
mod round;
mod worker;

use self::background::Background;
use self::large_entries::LargeEntries;
use self::worker::Worker;
use super::core::{RaftCore, ReplicaConfig};
use super::group::{GroupDriver, GroupShared};
use super::log::{GroupLog, LogConfig, NodeLog};
use super::machine::{Confirmation, LeaderTerm, OnConfirmed, StateMachine};
use super::members::{Members, TargetMembership};
use super::pin::LeadPin;
use super::snapshot::Snapshots;
use super::types::{GroupId, ReplicaId};
use super::wire::format::{Message, decode_messages};
use aidb_engine::base::panics::report_panic;
use aidb_engine::base::{Error, ErrorKind, Result, logging};
use aidb_engine::log::KeyRing;
use aidb_engine::log::notifier::Notifier;
use aidb_env::{Env, Net, NodeId};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The raft-rs tick interval. An election starts after ten to twenty ticks without a leader.
const TICK: Duration = Duration::from_millis(100);
/// How often a node that is stopping, or was asked to transfer leadership, checks whether a group is still pinned.
const PIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A node's identity and settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeConfig {
    /// This node's ID.
    pub number: NodeId,
    /// The initial cluster size, with nodes numbered from 1. Use 0 for a node that joined later.
    pub nodes: u64,
    /// The number of Raft workers: threads that run rounds, each for its share of the groups.
    pub lanes: usize,
    /// The log size in bytes beyond which the log drops entries that lagging nodes still need.
    pub log_bytes: u64,
}

impl NodeConfig {
    /// Returns the preferred leader for the group at `index` out of `groups`. Adjacent groups share a leader.
    fn preferred_leader(&self, index: usize, groups: usize) -> NodeId {
        NodeId((1 + index as u64 * self.nodes / groups as u64).min(self.nodes))
    }
}

/// A multi-group Raft node that hosts one replica of each group. The [module docs](self) describe its threading.
///
/// # Example
/// A counter replicated across three in-process nodes:
/// ```
/// # mod aidb { pub use {aidb_consensus::*, aidb_engine::*, aidb_env as env}; }
/// use aidb::env::{Env, Net, NodeId};
/// use aidb::raft::{Confirmation, Entry, EntryId, Generation, GroupId, LeaderTerm};
/// use aidb::raft::{Node, NodeConfig, SnapshotReader, StateMachine};
/// use std::sync::{Arc, OnceLock, atomic::{AtomicU64, Ordering}, mpsc};
///
/// /// A replicated counter. Each entry holds an increment.
/// #[derive(Default)]
/// struct Counter { applied: AtomicU64, count: AtomicU64, staged: AtomicU64 }
///
/// impl StateMachine for Counter {
///     fn switch_to(&self, _: Generation) -> aidb::Result<()> {
///         Ok(())
///     }
///     fn applied(&self, _: Generation) -> aidb::Result<EntryId> {
///         Ok(EntryId::default())
///     }
///     fn apply(&self, entries: &[Entry], _: &aidb_consensus::raft::Members) -> aidb::Result<()> {
///         for entry in entries {
///             self.count.fetch_add(entry.data.first().copied().unwrap_or(0).into(), Ordering::SeqCst);
///             self.applied.store(entry.mark.index, Ordering::SeqCst);
///         }
///         Ok(())
///     }
///     fn staged(&self, _: LeaderTerm) -> Option<Vec<u8>> {
///         let count = self.staged.swap(0, Ordering::SeqCst);
///         (count > 0).then(|| vec![count as u8])
///     }
///     fn lost(&self, _: LeaderTerm) {
///         self.staged.store(0, Ordering::SeqCst);
///     }
///     // The counter is never durable, so the log is never truncated and no snapshots are needed.
///     fn durable(&self) -> u64 {
///         0
///     }
///     fn flush(&self) -> aidb::Result<()> {
///         Ok(())
///     }
///     fn hold(&self) -> Arc<dyn SnapshotReader> {
///         unreachable!()
///     }
///     fn new_life(&self) -> Generation {
///         unreachable!()
///     }
///     fn restore(&self, _: Generation, _: &[u8]) -> aidb::Result<Option<bytes::Bytes>> {
///         unreachable!()
///     }
///     fn forget(&self, _: Generation) -> aidb::Result<()> {
///         unreachable!()
///     }
/// }
///
/// /// An in-process network that delivers messages by calling the receiver.
/// #[derive(Clone, Default)]
/// struct Calls(Arc<OnceLock<Vec<Arc<Node>>>>);
///
/// impl Net for Calls {
///     fn send(&self, to: NodeId, message: bytes::Bytes) {
///         if let Some(nodes) = self.0.get() {
///             nodes[to.0 as usize - 1].receive(&message);
///         }
///     }
/// }
///
/// const GROUP: GroupId = GroupId(1);
/// # let dir = tempfile::tempdir()?;
/// let net = Calls::default();
/// let counters = [(); 3].map(|()| Arc::new(Counter::default()));
/// let open = |number: u64| {
///     let counter = counters[number as usize - 1].clone();
///     let path = dir.path().join(number.to_string());
///     let config = NodeConfig { number: NodeId(number), nodes: 3, lanes: 1, log_bytes: 1 << 30 };
///     Node::open(Env::current(), &path, config, Arc::new(net.clone()), vec![counter], 0, None).map(Arc::new)
/// };
/// let nodes = vec![open(1)?, open(2)?, open(3)?];
/// net.0.set(nodes.clone()).unwrap();
/// let threads: Vec<_> = nodes.iter().cloned().map(|node| std::thread::spawn(move || node.run(0))).collect();
///
/// // A leader is elected within two seconds. Retry if it loses leadership before the write is confirmed.
/// let counted = loop {
///     let Some((node, lead)) = nodes.iter().find_map(|node| Some((node, node.lead(GROUP)?))) else { continue };
///     let counter = &counters[node.number().0 as usize - 1];
///     counter.staged.fetch_add(5, Ordering::SeqCst);
///     let (sender, outcome) = mpsc::channel();
///     node.confirm(GROUP, lead, Box::new(move |outcome| sender.send(outcome).unwrap()));
///     if outcome.recv()? == Confirmation::Reached {
///         break counter.count.load(Ordering::SeqCst);
///     }
/// };
/// assert!(counted >= 5, "committed, and applied here");
///
/// for node in &nodes {
///     node.close();
/// }
/// for thread in threads {
///     thread.join().unwrap()?;
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Node {
    env: Env,
    config: NodeConfig,
    net: Arc<dyn Net>,
    log: NodeLog,
    groups: Vec<Arc<GroupShared>>,
    /// Number of trailing groups whose start is deferred.
    later: usize,
    workers: Vec<Worker>,
    background: Background,
    watch: Arc<Notifier>,
    large_entries: LargeEntries,
    /// Disables transfers whose only purpose is to reach the preferred leader.
    keeps_leads: AtomicBool,
    /// Whether the node is transferring leadership of all groups in order to shut down.
    is_stopping: AtomicBool,
    has_ended: AtomicBool,
}

impl Node {
    /// Opens or creates a node with its log in `dir` and one group for each of `machines`. The node is inactive until
    /// its first round.
    ///
    /// All nodes must start with the same state machines. A new cluster starts once all nodes have contacted each
    /// other. A node that lost its log rejoins after contacting all the others and catching up, unless the
    /// [membership](Self::set_target) has changed, in which case it must join under a new ID.
    ///
    /// The log is encrypted with `keys`. The last `later` groups are deferred until [begin](Self::begin) is called, and
    /// may be absent from the log.
    ///
    /// # Errors
    /// Fails if the log is corrupt, belongs to another node or lacks entries that a state machine has applied, if an
    /// encryption key is missing, or on an I/O error.
    pub fn open(
        env: Env,
        dir: &Path,
        config: NodeConfig,
        net: Arc<dyn Net>,
        machines: Vec<Arc<dyn StateMachine>>,
        later: usize,
        keys: Option<KeyRing>,
    ) -> Result<Node> {
        let NodeConfig { number, nodes, .. } = config;
        assert!(nodes == 0 || (1..=nodes).contains(&number.0), "node {number} of {nodes}");
        let group_count = machines.len();
        let workers = config.lanes.clamp(1, group_count);

        let log_config = LogConfig {
            replica: ReplicaId::new(number, 0),
            joins: nodes == 0,
            groups: group_count,
            later,
            workers,
            bytes_max: config.log_bytes,
        };
        let (log, group_logs) = NodeLog::open_with(&env, dir, log_config, keys, None)?;

        let watch = Arc::new(Notifier::default());
        let seed = env.rand_u64();
        let mut drivers: Vec<Vec<GroupDriver>> = (0..workers).map(|_| Vec::new()).collect();
        let mut groups = Vec::new();
        let mut lacking = 0;
        for (index, (machine, group_log)) in machines.into_iter().zip(group_logs).enumerate() {
            let preferred = config.preferred_leader(index, group_count - later);
            let core = start_replica(&*machine, group_log, nodes, preferred, seed ^ index as u64)?;
            lacking += usize::from(core.lacks_data());

            let snapshots = Snapshots::new(env.clone(), GroupId::at(index), net.clone(), machine.clone());
            let group = Arc::new(GroupShared::new(&env, machine, snapshots, watch.clone(), &core));
            groups.push(group.clone());
            drivers[index % workers].push(GroupDriver::new(group, core, preferred));
        }

        if lacking > 0 {
            let dir = dir.display();
            logging::warn!(%dir, groups = %lacking, "the data ends before the log begins; resyncing from other nodes");
        }

        let now = env.now();
        Ok(Node {
            config: NodeConfig { lanes: workers, ..config },
            net,
            log,
            groups,
            later,
            workers: drivers.into_iter().map(|drivers| Worker::new(drivers, workers, now)).collect(),
            background: Background::new(),
            watch,
            large_entries: LargeEntries::default(),
            keeps_leads: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
            env,
        })
    }

    /// Returns this node's ID.
    pub fn number(&self) -> NodeId {
        self.config.number
    }

    /// Returns the number of log syncs that the node has waited for, and their total duration.
    pub(crate) fn syncs(&self) -> (u64, Duration) {
        self.log.syncs()
    }

    /// Returns the permanent, unique ID of this node's log. A node that comes back with a different one has lost its
    /// votes and acknowledgements.
    pub fn identity(&self) -> u64 {
        self.log.identity()
    }

    /// Returns whether the log is so new that no node relies on it. Only then may a node return under another
    /// [identity](Self::identity).
    pub fn is_new(&self) -> bool {
        let is_new = |group: &Arc<GroupShared>| group.is_new.load(Ordering::Acquire);
        if self.config.nodes == 0 {
            return self.groups.iter().all(is_new);
        }

        let initial_groups = &self.groups[..self.groups.len() - self.later];
        initial_groups.iter().any(|group| is_new(group) && group.replica().count() == 0)
    }

    /// Returns whether the group's replica cannot vote yet because its log is new. Once false, this stays false across
    /// crashes.
    pub fn is_recovering(&self, group: GroupId) -> bool {
        self.group(group).is_new.load(Ordering::Acquire)
    }

    /// Disables automatic transfers back to each group's preferred leader. A node still transfers leadership when it
    /// shuts down.
    pub fn keep_leads(&self) {
        self.keeps_leads.store(true, Ordering::Relaxed);
    }

    /// Returns the number of [workers](NodeConfig::lanes).
    pub fn workers(&self) -> usize {
        self.workers.len()
    }

    fn group(&self, group: GroupId) -> &GroupShared {
        &self.groups[group.index()]
    }

    /// Returns the term in which this node leads `group`.
    pub fn lead(&self, group: GroupId) -> Option<LeaderTerm> {
        self.group(group).leader_term()
    }

    /// Returns whether a leadership transfer is in progress, in which case callers should not start new work.
    pub fn is_transferring(&self, group: GroupId) -> bool {
        self.group(group).is_transferring.load(Ordering::SeqCst)
    }

    /// Pins the leadership of `group`. Afterwards, check that this node is the [leader](Self::lead) and is not
    /// [transferring](Self::is_transferring) leadership.
    pub fn pin(&self, group: GroupId) -> LeadPin {
        self.group(group).pins.pin()
    }

    /// Reports that another node's process has exited, so that the groups it led hold an election immediately. A false
    /// report cannot depose a leader that still reaches a majority.
    pub fn node_ended(&self, node: NodeId) {
        for worker in &self.workers {
            let mut inbox = worker.inbox.lock();
            inbox.ended.push(node);
            inbox.has_urgent_input = true;
            drop(inbox);
            worker.called.notify_one();
        }
    }

    /// Returns the group's leader, if known.
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        let leader = self.group(group).leader.load(Ordering::Acquire);
        (leader != 0).then_some(NodeId(leader))
    }

    /// Returns whether any replica has lost its data but kept its log. Such a replica requests a snapshot.
    pub fn lacks_data(&self) -> bool {
        self.workers.iter().any(|worker| worker.state.lock().lacks_data())
    }

    /// Returns the latest term that this node has seen.
    pub fn term(&self, group: GroupId) -> u64 {
        self.group(group).term.load(Ordering::Relaxed)
    }

    /// Returns the applied index, and the index of the last entry in the log.
    pub fn progress(&self, group: GroupId) -> (u64, u64) {
        let group = self.group(group);
        (group.applied.load(Ordering::Relaxed), group.last.load(Ordering::Relaxed))
    }

    /// Permanently starts a group deferred by [`open_with`](Self::open_with), unless it has already started. The group
    /// elects a leader once all initial nodes have started it. Call this only when every node knows about the group.
    pub fn begin(&self, group: GroupId) {
        if !self.has_begun(group) {
            let worker = self.worker_of(group);
            worker.inbox.lock().begins.push(group);
            worker.called.notify_one();
        }
    }

    /// Returns whether the group has started on this node.
    pub fn has_begun(&self, group: GroupId) -> bool {
        self.group(group).has_begun.load(Ordering::Acquire)
    }

    /// Returns a group's membership as of the local applied index. It is empty on a joining node until the first
    /// snapshot.
    pub fn members(&self, group: GroupId) -> Members {
        self.group(group).members.lock().clone()
    }

    /// Returns the ID of the group's local replica, which stays empty and idle until a leader adds it as a member.
    pub fn replica(&self, group: GroupId) -> ReplicaId {
        self.group(group).replica()
    }

    /// Replaces this node's replica of a group with the empty `replica` and drops its data. Does nothing unless the new
    /// ID is higher.
    ///
    /// The current replica must no longer be a member (see [`settled`](Self::settled)), and its ID is never reused. The
    /// change takes effect in the next round unless the disk is full, so retry until [`replica`](Self::replica)
    /// reflects it.
    ///
    /// # Panics
    /// Panics if `replica` belongs to another node.
    pub fn renew(&self, group: GroupId, replica: ReplicaId) {
        assert_eq!(replica.node(), self.number(), "the replica must belong to this node");
        if replica > self.replica(group) && self.has_begun(group) {
            let mut inbox = self.worker_of(group).inbox.lock();
            let next = inbox.renewals.entry(group).or_default();
            *next = replica.max(*next);
        }
    }

    /// Sets a group's target membership, replacing the previous target. Call it on every node, because the leader moves
    /// toward the target step by step and a new leader must be able to continue. Targets are not persisted.
    ///
    /// All nodes must run a version that supports membership changes.
    ///
    /// # Panics
    /// Panics if the target has no voters, or if the state machine does not [store](StateMachine::keeps_members) the
    /// membership.
    pub fn set_target(&self, group: GroupId, target: impl Into<TargetMembership>) {
        let target = target.into();
        let shared = self.group(group);
        assert!(!target.voters.is_empty(), "a group needs a voter");
        assert!(shared.machine.keeps_members(), "this state machine does not support membership changes");

        // Hold the lock until the target is queued, so that targets reach the worker in sequence order.
        let mut last = shared.target.lock();
        if last.as_ref() == Some(&target) {
            return;
        }

        // Keep the sequence number if the members are unchanged, so that a settled group stays settled.
        let members_changed = last.as_ref().is_none_or(|last| !last.has_members_of(&target));
        if members_changed {
            shared.target_number.fetch_add(1, Ordering::AcqRel);
        }
        let number = shared.target_number.load(Ordering::Acquire);
        *last = Some(target.clone());
        self.worker_of(group).inbox.lock().targets.push((group, number, target));
    }

    /// Returns whether this node leads the group, its membership matches the latest target, and a majority knows this.
    /// Only then may a removed replica be deleted. Settling takes at least 100 ms after a
    /// [target](Self::set_target) with different members is set. A leader that has not been given the latest target
    /// compares against an older one.
    pub fn settled(&self, group: GroupId) -> bool {
        let group = self.group(group);
        let target_number = group.target_number.load(Ordering::Acquire);
        let is_leader = group.leader_term().is_some();
        is_leader && target_number != 0 && group.settled.load(Ordering::Acquire) == target_number
    }

    /// Returns how many peers have persisted the log up to `index`. Only meaningful on the leader.
    pub fn copies(&self, group: GroupId, index: u64) -> usize {
        let match_indexes = &self.group(group).match_indexes;
        match_indexes.iter().filter(|matched| matched.load(Ordering::Relaxed) >= index).count()
    }

    /// Returns the notifier that fires when [`lead`](Self::lead), [`leader`](Self::leader) or
    /// [`is_transferring`](Self::is_transferring) changes, and when the node stops.
    pub fn watch(&self) -> &Notifier {
        &self.watch
    }

    fn worker_of(&self, group: GroupId) -> &Worker {
        &self.workers[group.index() % self.workers.len()]
    }

    /// Delivers messages that a peer passed to [`Net::send`]. Returns false and discards them all if any is malformed
    /// or addressed to another node. Messages for replicas that this node does not host are ignored.
    pub fn receive(&self, message: &[u8]) -> bool {
        let Some(messages) = decode_messages(message) else { return false };
        let is_valid = |message: &Message| message.receiver().node() == self.number() && message.has_rising_terms();
        if !messages.iter().all(|(_, message)| is_valid(message)) {
            return false;
        }

        // Drop messages for unknown replicas, because a message must never create one.
        let messages: Vec<_> =
            messages.into_iter().filter(|(group, message)| self.hosts_replica(*group, message.receiver())).collect();

        let (for_background, mut for_workers): (Vec<_>, Vec<_>) =
            messages.into_iter().partition(|(_, message)| message.is_snapshot_message());
        if !for_background.is_empty() {
            self.background.deliver(for_background);
        }

        for (index, worker) in self.workers.iter().enumerate() {
            let is_for_worker = |(group, _): &mut (GroupId, Message)| group.index() % self.workers.len() == index;
            let batch = for_workers.extract_if(.., is_for_worker).collect();
            worker.deliver(batch, message.len());
        }
        true
    }

    /// Returns whether `group` has started and `replica` is its current local replica.
    fn hosts_replica(&self, group: GroupId, replica: ReplicaId) -> bool {
        let Some(group) = self.groups.get(group.index()) else { return false };
        group.has_begun.load(Ordering::Acquire) && group.replica() == replica
    }

    /// Requests confirmation of everything that the caller has staged or read in `group` under `lead` so far.
    pub fn confirm(&self, group: GroupId, lead: LeaderTerm, answer: OnConfirmed) {
        let worker = self.worker_of(group);
        let mut inbox = worker.inbox.lock();
        if inbox.closed {
            drop(inbox);
            return answer(Confirmation::Lost);
        }

        let may_be_asleep = inbox.may_sleep();
        inbox.confirms.push((group, lead, answer));
        drop(inbox);
        if may_be_asleep {
            worker.called.notify_one();
        }
    }

    /// Runs a worker's rounds until the node is [closed](Self::close).
    ///
    /// # Errors
    /// Same as [`round`](Self::round). Pending requests are answered first, and the cluster continues without this
    /// node.
    pub fn run(&self, worker: usize) -> Result<()> {
        let ended = report_panic(|| self.run_rounds(worker), |_| self.end(worker));
        self.end(worker);
        ended
    }

    fn run_rounds(&self, index: usize) -> Result<()> {
        let worker = &self.workers[index];
        loop {
            let due = worker.round.during(self.env.now(), || self.round(index))?;
            if worker.wait(&self.env, due).is_break() {
                return Ok(());
            }
        }
    }

    /// Transfers leadership of all groups to other nodes, so that stopping this one does not force an election. Waits
    /// for at most `time`.
    pub fn transfer_leads(&self, time: Duration) {
        self.is_stopping.store(true, Ordering::Release);
        let deadline = self.env.now().after(time);
        let is_done = || self.has_ended() || self.groups.iter().all(|group| group.leader_term().is_none());

        loop {
            for worker in &self.workers {
                worker.inbox.lock().has_urgent_input = true;
                worker.called.notify_one();
            }

            // Dropping a pin does not wake this thread, so poll while any pins are held.
            let remaining = deadline.since(self.env.now());
            let is_pinned = self.groups.iter().any(|group| !group.pins.is_empty());
            let timeout = if is_pinned { remaining.min(PIN_POLL_INTERVAL) } else { remaining };
            self.watch.wait(&self.env, Some(timeout), is_done);
            if is_done() || !is_pinned || remaining.is_zero() {
                return;
            }
        }
    }

    /// Lets leadership transfers proceed despite pins that are held for most of a second.
    pub(crate) fn limit_pin_waits(&self) {
        for group in &self.groups {
            group.pins.limit_wait();
        }
    }

    /// Stops [`run`](Self::run) after the current round.
    pub fn close(&self) {
        for worker in &self.workers {
            worker.inbox.lock().closed = true;
            worker.called.notify_one();
        }
        self.background.close();

        for group in &self.groups {
            group.snapshots.withdraw();
        }
    }

    /// Stops a worker, which steps down in all its groups and answers all requests. The other workers stop too.
    fn end(&self, worker: usize) {
        // Close the inbox first so that no new requests can arrive.
        self.close();

        let unanswered = std::mem::take(&mut self.workers[worker].inbox.lock().confirms);
        for (.., answer) in unanswered {
            answer(Confirmation::Lost);
        }
        for driver in &mut self.workers[worker].state.lock().drivers {
            driver.end();
        }

        self.has_ended.store(true, Ordering::Release);
        self.watch.notify();
    }

    /// Returns whether the node has stopped running rounds.
    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Acquire)
    }
}

/// Switches `machine` to the generation recorded in `log` and starts raft-rs. `initial_nodes` is the cluster's initial
/// size.
fn start_replica(
    machine: &dyn StateMachine,
    mut log: GroupLog,
    initial_nodes: u64,
    preferred: NodeId,
    seed: u64,
) -> Result<RaftCore> {
    if !log.has_begun() {
        log.set_generation(machine.new_life());
    }
    let generation = log.generation();
    machine.switch_to(generation)?;
    let applied = machine.applied(generation)?.index;

    // Only a node's first replica can be an initial member.
    let replica = log.replica();
    let nodes = if replica.count() == 0 { initial_nodes } else { 0 };
    let members = machine.members(generation)?.unwrap_or_else(|| Members::initial(nodes));

    RaftCore::new(log, ReplicaConfig { replica, nodes, members, preferred }, applied, seed)
}

/// Propagates errors that leave the data unwritable, and logs all others.
pub(super) fn warn_unless_fatal(error: Error, what: &str) -> Result<()> {
    if matches!(error.kind(), ErrorKind::Poisoned | ErrorKind::Panicked) {
        return Err(error);
    }
    logging::warn!(%error, "{what}");
    Ok(())
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Node {} of {} groups", self.number(), self.groups.len())
    }
}

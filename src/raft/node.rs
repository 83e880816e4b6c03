//! [`Node`]: a node's replicas of all groups. It works in rounds: receive messages, write one frame, send replies, apply committed entries.
//!
//! Groups belong to [Raft workers](NodeConfig::lanes). One thread for each worker calls [`Node::run`], and another thread calls
//! [`Node::run_aside`]. A simulator calls [`Node::round`] and [`Node::aside`] itself. Any thread may call the other methods, which never
//! wait for a device.
//!
//! ```text
//! round  receive messages, tick -> propose the staged writes of each group as ONE entry -> send the leaders' messages
//!        -> write ONE frame for all groups, one sync -> send the other messages -> apply committed entries -> answer requests
//! ```
//!
//! **Confirmation.** A caller that has staged writes or read data [asks](Node::ask) whether they hold. They do once an entry proposed after
//! the request is applied; without such an entry, a majority confirms that the node still leads. A majority that commits an entry of a term
//! knows of no later term, so a read before the proposal missed no write.
//!
//! **Batching.** Each round and each message has a fixed cost. So requests that arrive while others are in flight wait for each other, for
//! a millisecond at most. Followers apply entries in batches when no caller waits for them.
//!
//! **The log** is truncated behind two positions: the entries that the state machines have not made durable (D5), and those that another
//! node lacks. The second counts only while the log is shorter than [`NodeConfig::log_bytes`]. A node further behind receives a snapshot.
//!
//! **Limits:** at most 64 MiB of messages wait for a round. More are dropped, and Raft repeats them.

#[cfg(feature = "replicated")]
mod embedded;
#[cfg(feature = "replicated")]
mod health;
mod inbox;

use super::core::{PendingReady, RaftCore, ReplicaConfig};
use super::format::ENTRY_HEAD_BYTES;
use super::group::{GroupDriver, GroupShared};
use super::log::{LogConfig, NodeLog, Room};
use super::machine::{Confirmation, LeaderTerm, OnConfirmed, StateMachine};
use super::members::{Members, TargetMembership};
use super::outbox::Outbox;
use super::pin::LeadPin;
use super::snapshot::Snapshots;
use super::types::{GroupId, ReplicaId};
use super::wire::format::{Message, MessageKind, decode_messages};
use crate::base::{Error, ErrorKind, Result, report_panic};
use crate::env::{Condvar, Env, EnvCondvar, Mono, Mutex, Net, NodeId, Underway};
use crate::log::KeyRing;
use crate::log::notifier::Notifier;
use inbox::Inbox;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// Names of the first release.
#[doc(hidden)]
pub use self::NodeConfig as Member;

/// The time between two ticks of the algorithm. An election starts after ten to twenty ticks without a leader.
const TICK: Duration = Duration::from_millis(100);
/// The longest wait of new requests while fewer than half as many as are in flight. A round with many requests costs little more than one
/// with few.
const GATHER: Duration = Duration::from_millis(1);
/// The most bytes of messages that wait for a round.
const INBOX_BYTES_MAX: usize = 64 << 20;
/// A worker takes no more entries while so many bytes of committed ones wait for the end of a write stall.
const UNAPPLIED_BYTES_MAX: usize = 64 << 20;
/// The most snapshot messages that wait for the background thread.
const COPIES_MAX: usize = 256;
/// Entries of this size may take longer to write than an election timeout.
const LARGE_BYTES: usize = 4 << 20;
/// The least that a disk writes in a tick, in bytes.
const BYTES_A_TICK: usize = 1 << 20;
/// The pause before another attempt to write to a full disk.
const SPACE_PAUSE: Duration = Duration::from_millis(50);
/// The interval at which a stopping node checks whether its leaderships are still pinned.
const PIN_PAUSE: Duration = Duration::from_millis(5);
/// The interval at which the background thread checks whether the log needs its next file.
const UPKEEP: Duration = Duration::from_millis(200);

/// The identity and settings of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeConfig {
    /// The node's own number.
    pub number: NodeId,
    /// The number of initial nodes of the cluster, which are numbered from 1. 0 for a node that has joined the cluster since.
    pub nodes: u64,
    /// The number of Raft workers: threads that run rounds, each for its share of the groups.
    pub lanes: usize,
    /// The log size in bytes beyond which the log drops entries that lagging nodes still need.
    pub log_bytes: u64,
}

impl NodeConfig {
    /// Returns the preferred leader of the group at `index` of `groups`. Neighbours have the same.
    fn preferred_leader(&self, index: usize, groups: usize) -> NodeId {
        NodeId((1 + index as u64 * self.nodes / groups as u64).min(self.nodes))
    }
}

/// Groups that share their rounds.
struct Worker<E: Env> {
    inbox: Mutex<E, Inbox>,
    called: Condvar<E>,
    state: Mutex<E, WorkerState<E>>,
    round: Underway,
}

impl<E: Env> Worker<E> {
    fn new(parts: Vec<GroupDriver<E>>, now: Mono) -> Worker<E> {
        let state = WorkerState { parts, unwritten: None, tick_at: now.after(TICK), ticks: 0, asked_at: now };
        Worker {
            inbox: Default::default(),
            called: Default::default(),
            state: Mutex::<E, _>::new(state),
            round: Underway::default(),
        }
    }
}

struct WorkerState<E: Env> {
    /// The groups of a worker: every n-th group of the node, with n workers.
    parts: Vec<GroupDriver<E>>,
    /// The frame of the last round, while the disk is full.
    unwritten: Option<Unwritten>,
    tick_at: Mono,
    ticks: usize,
    /// When a round last handled requests.
    asked_at: Mono,
}

impl<E: Env> WorkerState<E> {
    /// Returns whether new requests should wait for more.
    fn gathers(&self, now: Mono) -> bool {
        let (new, open) =
            self.parts.iter().map(GroupDriver::questions).fold((0, 0), |sum, of| (sum.0 + of.0, sum.1 + of.1));
        new > 0 && new * 2 < open && now < self.asked_at.after(GATHER)
    }
}

/// The frame of a round, and the continuation of each group once it is durable.
struct Unwritten {
    frame: Vec<u8>,
    begun: Vec<(GroupId, PendingReady)>,
    /// The groups whose tombstones are in the frame. Such a frame has nothing else.
    renewed: Vec<GroupId>,
}

/// Input for the background thread.
#[derive(Default)]
struct BackgroundQueue {
    copies: Vec<(GroupId, Message)>,
    closed: bool,
}

/// A node's replicas of all groups; see the [module](self).
///
/// # Example
/// Three nodes in one process, over a network that is a function call, count together:
/// ```
/// use aidb::env::{Net, NodeId, StdEnv};
/// use aidb::raft::{Confirmation, Entry, EntryId, Generation, GroupId, LeaderTerm};
/// use aidb::raft::{Node, NodeConfig, SnapshotReader, StateMachine};
/// use std::sync::{Arc, OnceLock, atomic::{AtomicU64, Ordering}, mpsc};
///
/// /// Counts the entries; what is staged is one number of them.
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
///     fn apply(&self, entries: &[Entry]) -> aidb::Result<()> {
///         for entry in entries {
///             self.count.fetch_add(entry.data.first().copied().unwrap_or(0).into(), Ordering::SeqCst);
///             self.applied.store(entry.mark.index, Ordering::SeqCst);
///         }
///         Ok(())
///     }
///     fn staged(&self, _: LeaderTerm) -> Option<Vec<u8>> {
///         Some(self.staged.swap(0, Ordering::SeqCst)).filter(|count| *count > 0).map(|count| vec![count as u8])
///     }
///     fn lost(&self, _: LeaderTerm) {
///         self.staged.store(0, Ordering::SeqCst);
///     }
///     // Nothing of it is ever durable, so that the log is never cut, and nobody needs a snapshot.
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
/// /// All nodes, once they are there.
/// #[derive(Clone, Default)]
/// struct Calls(Arc<OnceLock<Vec<Arc<Node<StdEnv>>>>>);
///
/// impl Net for Calls {
///     fn send(&self, to: NodeId, message: bytes::Bytes) {
///         self.0.get().map(|nodes| nodes[to.0 as usize - 1].receive(&message));
///     }
/// }
///
/// const GROUP: GroupId = GroupId(1);
/// # let dir = tempfile::tempdir()?;
/// let (net, counters) = (Calls::default(), [(); 3].map(|()| Arc::new(Counter::default())));
/// let open = |number: u64| {
///     let counter = counters[number as usize - 1].clone();
///     let path = dir.path().join(number.to_string());
///     let member = NodeConfig { number: NodeId(number), nodes: 3, lanes: 1, log_bytes: 1 << 30 };
///     Node::open(StdEnv, &path, member, Arc::new(net.clone()), vec![counter]).map(Arc::new)
/// };
/// let nodes = vec![open(1)?, open(2)?, open(3)?];
/// net.0.set(nodes.clone()).unwrap();
/// let threads: Vec<_> = nodes.iter().cloned().map(|node| std::thread::spawn(move || node.run(0))).collect();
///
/// // Somebody is elected within two seconds. It may lose its lead again at any time, and then says so.
/// let counted = loop {
///     let Some((node, lead)) = nodes.iter().find_map(|node| Some((node, node.lead(GROUP)?))) else { continue };
///     let counter = &counters[node.number().0 as usize - 1];
///     counter.staged.fetch_add(5, Ordering::SeqCst);
///     let (sender, outcome) = mpsc::channel();
///     node.ask(GROUP, lead, Box::new(move |outcome| sender.send(outcome).unwrap()));
///     if outcome.recv()? == Confirmation::Reached {
///         break counter.count.load(Ordering::SeqCst);
///     }
/// };
/// assert!(counted >= 5, "committed, and applied here");
/// nodes.iter().for_each(|node| node.close());
/// threads.into_iter().for_each(|thread| thread.join().unwrap().unwrap());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Node<E: Env> {
    env: E,
    member: NodeConfig,
    net: Arc<dyn Net>,
    log: NodeLog<E>,
    groups: Vec<Arc<GroupShared<E>>>,
    /// The number of groups at the end that may begin later than the others.
    later: usize,
    workers: Vec<Worker<E>>,
    aside: Mutex<E, BackgroundQueue>,
    aside_called: Condvar<E>,
    watch: Arc<Notifier<E>>,
    /// The bytes of the last large entries, and the time until which nodes may be busy with them, in nanoseconds of the clock.
    large_bytes: AtomicUsize,
    large_until: AtomicU64,
    /// The group whose state machine should flush, 0 for none: the log has grown too long.
    wants_flush: AtomicU32,
    keeps_leads: AtomicBool,
    ends: AtomicBool,
    ended: AtomicBool,
}

impl<E: Env> Node<E> {
    /// Opens a node whose log lies in `dir`, or creates the log there. Each of `machines` gets a group. The node does nothing before its
    /// first round.
    ///
    /// All nodes must begin with the same state machines. A new cluster begins when all nodes have reached each other. A node that lost its
    /// log takes part again once it has reached all others and has caught up, unless [members](Self::set_target) have changed: then it
    /// joins under a new number.
    ///
    /// # Errors
    /// The log is damaged, belongs to another node, or lacks entries that a state machine has; or the device fails.
    pub fn open(
        env: E,
        dir: &Path,
        member: NodeConfig,
        net: Arc<dyn Net>,
        machines: Vec<Arc<dyn StateMachine>>,
    ) -> Result<Node<E>> {
        Node::open_with(env, dir, member, net, machines, 0, None)
    }

    /// As [`open`](Self::open), with a log that is encrypted by `keys`, which each node has of its own. The last `later` groups wait until they
    /// are told to [begin](Self::begin), and a log without them can be opened. So a new version adds groups to a cluster while some nodes run
    /// the previous one, which knows nothing of them.
    ///
    /// # Errors
    /// As [`open`](Self::open), or a key is missing.
    pub fn open_with(
        env: E,
        dir: &Path,
        member: NodeConfig,
        net: Arc<dyn Net>,
        machines: Vec<Arc<dyn StateMachine>>,
        later: usize,
        keys: Option<KeyRing>,
    ) -> Result<Node<E>> {
        let NodeConfig { number, nodes, .. } = member;
        assert!(nodes == 0 || (1..=nodes).contains(&number.0), "node {number} of {nodes}");
        let count = machines.len();
        let workers = member.lanes.clamp(1, machines.len());
        let replica = ReplicaId::new(number, 0);
        let joins = nodes == 0;
        let log_config = LogConfig { replica, joins, groups: count, later, workers, bytes_max: member.log_bytes };
        let (log, logs) = NodeLog::open_with(&env, dir, log_config, keys, None)?;
        let watch = Arc::new(Notifier::default());
        let seed = env.rand_u64();
        let mut parts: Vec<Vec<GroupDriver<E>>> = (0..workers).map(|_| Vec::new()).collect();
        let mut groups = Vec::new();
        let mut lacking = 0;

        for (index, (machine, mut log)) in machines.into_iter().zip(logs).enumerate() {
            if !log.has_begun() {
                log.set_generation(machine.new_life());
            }
            let preferred = member.preferred_leader(index, count - later);
            let generation = log.generation();
            machine.switch_to(generation)?;
            let applied = machine.applied(generation)?.index;

            // Only the first replica of a node is an initial member.
            let nodes = if log.replica().count() == 0 { nodes } else { 0 };
            let members = machine.members(generation)?.unwrap_or_else(|| Members::initial(nodes));
            let config = ReplicaConfig { replica: log.replica(), nodes, members, preferred };
            let core = RaftCore::new(log, config, applied, seed ^ index as u64)?;
            lacking += usize::from(core.lacks_data());
            let snapshots = Snapshots::new(env.clone(), GroupId::at(index), net.clone(), machine.clone());
            let group = Arc::new(GroupShared::new(&env, machine, snapshots, watch.clone(), &core));
            groups.push(group.clone());
            parts[index % workers].push(GroupDriver::new(group, core, preferred));
        }

        if lacking > 0 {
            let dir = dir.display();
            tracing::warn!("{dir}: the data ends before the log begins, and is copied anew (groups: {lacking})");
        }

        let now = env.now();
        Ok(Node {
            member: NodeConfig { lanes: workers, ..member },
            net,
            log,
            groups,
            later,
            workers: parts.into_iter().map(|parts| Worker::new(parts, now)).collect(),
            aside: Mutex::<E, _>::new(BackgroundQueue::default()),
            aside_called: Condvar::<E>::default(),
            watch,
            large_bytes: AtomicUsize::new(0),
            large_until: AtomicU64::new(0),
            wants_flush: AtomicU32::new(0),
            keeps_leads: AtomicBool::new(false),
            ends: AtomicBool::new(false),
            ended: AtomicBool::new(false),
            env,
        })
    }

    /// Returns the node's own number.
    pub fn number(&self) -> NodeId {
        self.member.number
    }

    /// Returns how often the node has waited for a sync of its log, and for how long in all.
    pub(crate) fn syncs(&self) -> (u64, Duration) {
        self.log.syncs()
    }

    /// Returns the permanent, unique number of this node's log. A node that returns with another number has lost its votes and
    /// acknowledgements.
    pub fn identity(&self) -> u64 {
        self.log.identity()
    }

    /// Returns whether the log is so new that no node relies on it. Only then may a node return under another [identity](Self::identity).
    pub fn is_new(&self) -> bool {
        let is_new = |group: &Arc<GroupShared<E>>| group.is_new.load(Ordering::Acquire);
        if self.member.nodes == 0 {
            return self.groups.iter().all(is_new);
        }
        self.groups[..self.groups.len() - self.later].iter().any(|group| is_new(group) && group.replica().count() == 0)
    }

    /// Returns whether the replica of a group gives no vote yet, since its log is new. Once this is false, it stays so after a crash.
    #[doc(hidden)]
    pub fn is_recovering(&self, group: GroupId) -> bool {
        self.group(group).is_new.load(Ordering::Acquire)
    }

    /// Keeps leaderships where they are. Otherwise each group returns to its preferred leader. A stopping node still transfers them.
    pub fn keep_leads(&self) {
        self.keeps_leads.store(true, Ordering::Relaxed);
    }

    /// Returns the number of [workers](NodeConfig::lanes).
    pub fn workers(&self) -> usize {
        self.workers.len()
    }

    fn group(&self, group: GroupId) -> &GroupShared<E> {
        &self.groups[group.index()]
    }

    /// Returns the term in which this node leads `group`.
    pub fn lead(&self, group: GroupId) -> Option<LeaderTerm> {
        Some(self.group(group).lead.load(Ordering::Acquire)).filter(|term| *term != 0).map(LeaderTerm)
    }

    #[doc(hidden)]
    pub fn is_leaving(&self, group: GroupId) -> bool {
        self.is_transferring(group)
    }

    /// Returns whether the leadership is being transferred. Callers should start no new work under it.
    pub fn is_transferring(&self, group: GroupId) -> bool {
        self.group(group).is_transferring.load(Ordering::SeqCst)
    }

    /// Pins the leadership of `group`. Check afterwards that this node [leads](Self::lead), and [transfers](Self::is_transferring) nothing.
    #[doc(hidden)]
    pub fn pin(&self, group: GroupId) -> LeadPin {
        self.group(group).pins.pin()
    }

    /// Reports that the process of another node has ended. The groups that it led elect a leader at once. A false report deposes no leader
    /// that a majority still hears.
    #[doc(hidden)]
    pub fn node_ended(&self, node: NodeId) {
        for worker in &self.workers {
            let mut inbox = worker.inbox.lock();
            inbox.ended.push(node);
            inbox.is_called = true;
            drop(inbox);
            worker.called.notify_one();
        }
    }

    /// Returns the leader, if it is known here.
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        Some(self.group(group).leader.load(Ordering::Acquire)).filter(|node| *node != 0).map(NodeId)
    }

    /// Returns whether a part of the data was lost. The node has its whole log, and requests a snapshot.
    pub fn lacks_data(&self) -> bool {
        self.workers.iter().any(|worker| worker.state.lock().parts.iter().any(|part| part.core.lacks_data()))
    }

    /// Returns the latest term known here.
    pub fn term(&self, group: GroupId) -> u64 {
        self.group(group).term.load(Ordering::Relaxed)
    }

    /// Returns the applied index, and the index of the last entry in the log.
    pub fn progress(&self, group: GroupId) -> (u64, u64) {
        let group = self.group(group);
        (group.applied.load(Ordering::Relaxed), group.last.load(Ordering::Relaxed))
    }

    /// Begins one of the later groups of [`open_with`](Self::open_with), for good; does nothing if it has begun. The group elects a leader once all
    /// initial nodes have begun it. Call it only when every node knows the group.
    pub fn begin(&self, group: GroupId) {
        if !self.has_begun(group) {
            let worker = self.worker_of(group);
            worker.inbox.lock().begins.push(group);
            worker.called.notify_one();
        }
    }

    /// Returns whether a group has begun on this node.
    pub fn has_begun(&self, group: GroupId) -> bool {
        self.group(group).has_begun.load(Ordering::Acquire)
    }

    /// Returns the members of a group, as far as this node has applied its log. A node that joins knows none before its first snapshot.
    pub fn members(&self, group: GroupId) -> Members {
        self.group(group).members.lock().clone()
    }

    /// Returns this node's replica of a group. It is empty and idle until a leader makes it a member.
    pub fn replica(&self, group: GroupId) -> ReplicaId {
        self.group(group).replica()
    }

    /// Replaces this node's replica of a group by the empty `replica`, and drops its data. Does nothing unless the number is higher.
    ///
    /// The present replica must be no member any more, see [`settled`](Self::settled). Its number is never used again (D7). The change
    /// takes effect in the next round, unless the disk is full: repeat the call until [`replica`](Self::replica) shows it.
    ///
    /// # Panics
    /// `replica` belongs to another node.
    pub fn renew(&self, group: GroupId, replica: ReplicaId) {
        assert_eq!(replica.node(), self.number(), "a replica of this node");
        if replica > self.replica(group) && self.has_begun(group) {
            let mut inbox = self.worker_of(group).inbox.lock();
            let next = inbox.renewals.entry(group).or_default();
            *next = replica.max(*next);
        }
    }

    /// Sets the replicas that a group should have, and replaces the last target. Call it on every node: the leader brings the members
    /// there step by step, and its successor goes on. Targets are not stored.
    ///
    /// All nodes must run a version that knows changes of members.
    ///
    /// # Panics
    /// The target has no voter, or the state machine does not [record](StateMachine::keeps_members) members.
    pub fn set_target(&self, group: GroupId, target: impl Into<TargetMembership>) {
        let target = target.into();
        let shared = self.group(group);
        assert!(!target.voters.is_empty(), "a group needs a voter");
        assert!(shared.machine.keeps_members(), "the members of this state machine never change");
        let mut last = shared.target.lock();
        if last.as_ref() != Some(&target) {
            let is_other = u64::from(last.replace(target.clone()).is_none_or(|last| !last.has_members_of(&target)));
            let number = shared.target_number.fetch_add(is_other, Ordering::AcqRel) + is_other;
            self.worker_of(group).inbox.lock().targets.push((group, number, target));
        }
    }

    /// Returns whether this node leads a group whose members match the last target, and a majority knows it. Only then may a replica that
    /// is no member any more be deleted (D16). After a [target](Self::set_target) with other members it takes a tenth of a second at least.
    /// A leader that lacks the latest target judges by an older one.
    pub fn settled(&self, group: GroupId) -> bool {
        let group = self.group(group);
        let target_number = group.target_number.load(Ordering::Acquire);
        let leads = group.lead.load(Ordering::Acquire) != 0;
        leads && target_number != 0 && group.settled.load(Ordering::Acquire) == target_number
    }

    /// Returns how many other nodes are known to have everything up to `index` on disk. Only a leader knows it.
    pub fn copies(&self, group: GroupId, index: u64) -> usize {
        self.group(group).copied.iter().filter(|copied| copied.load(Ordering::Relaxed) >= index).count()
    }

    /// Returns the notifier for changes of [`lead`](Self::lead), [`leader`](Self::leader) and [`is_transferring`](Self::is_transferring), and for the
    /// end of the node.
    pub fn watch(&self) -> &Notifier<E> {
        &self.watch
    }

    fn worker_of(&self, group: GroupId) -> &Worker<E> {
        &self.workers[group.index() % self.workers.len()]
    }

    /// Receives messages that another node passed to [`Net::send`]. Returns false if they are malformed or for another node; then none of them
    /// takes effect. Messages for replicas that are not here are ignored.
    pub fn receive(&self, message: &[u8]) -> bool {
        let Some(messages) = decode_messages(message) else { return false };
        if messages.iter().any(|(_, message)| message.receiver().node() != self.number() || !message.has_rising_terms())
        {
            return false;
        }

        let is_here = |(group, message): &(GroupId, Message)| {
            let group = self.groups.get(group.index()).filter(|group| group.has_begun.load(Ordering::Acquire));
            group.is_some_and(|group| group.replica() == message.receiver())
        };
        let messages: Vec<_> = messages.into_iter().filter(is_here).collect();
        let is_copy = |(_, message): &(GroupId, Message)| {
            matches!(
                message.kind,
                MessageKind::InstallSnapshot | MessageKind::FetchSnapshot | MessageKind::SnapshotChunk
            )
        };
        let (copies, mut messages): (Vec<_>, Vec<_>) = messages.into_iter().partition(is_copy);
        if !copies.is_empty() {
            let mut aside = self.aside.lock();
            let room = COPIES_MAX.saturating_sub(aside.copies.len());
            aside.copies.extend(copies.into_iter().take(room));
            self.aside_called.notify_one();
        }

        for (number, worker) in self.workers.iter().enumerate() {
            let is_own = |(group, _): &mut (GroupId, Message)| group.index() % self.workers.len() == number;
            let own: Vec<_> = messages.extract_if(.., is_own).collect();
            let mut inbox = worker.inbox.lock();
            if inbox.bytes < INBOX_BYTES_MAX && !own.is_empty() {
                let may_wait = inbox.may_sleep();
                inbox.bytes += message.len();
                inbox.add(own);
                if may_wait && !inbox.may_sleep() {
                    drop(inbox);
                    worker.called.notify_one();
                }
            }
        }
        true
    }

    #[doc(hidden)]
    pub fn ask(&self, group: GroupId, term: LeaderTerm, answer: OnConfirmed) {
        self.confirm(group, term, answer);
    }

    /// Asks for confirmation of everything that the caller has staged and read under `lead` of `group` before this call.
    pub fn confirm(&self, group: GroupId, lead: LeaderTerm, answer: OnConfirmed) {
        let worker = self.worker_of(group);
        let mut inbox = worker.inbox.lock();
        if inbox.closed {
            drop(inbox);
            return answer(Confirmation::Lost);
        }
        let may_wait = inbox.may_sleep();
        inbox.asked.push((group, lead, answer));
        drop(inbox);
        if may_wait {
            worker.called.notify_one();
        }
    }

    /// Runs one round of a worker. Returns when the next one is due if no input arrives before.
    ///
    /// # Errors
    /// The device failed, or data was lost: the node must stop.
    pub fn round(&self, worker: usize) -> Result<Mono> {
        let state = &mut *self.workers[worker].state.lock();
        if !self.write_unwritten(state)? {
            return Ok(self.env.now().after(SPACE_PAUSE));
        }

        let workers = self.workers.len();
        let ends = self.ends.load(Ordering::Acquire);
        let now = self.env.now();
        let ticks = now >= state.tick_at;
        let Inbox { messages, asked, targets, begins, ended, renewals, .. } =
            self.workers[worker].inbox.lock().take(ticks);
        if ticks {
            for part in &mut state.parts {
                part.repair()?;
            }
        }

        self.hear(state, messages, ticks)?;
        for node in ended {
            for part in &mut state.parts {
                part.node_ended(node);
            }
        }

        for (group, lead, answer) in asked {
            state.parts[group.index() / workers].ask(lead, answer);
        }
        for (group, number, target) in targets {
            state.parts[group.index() / workers].set_target(number, target);
        }

        for group in begins {
            self.begin_group(worker, &mut state.parts[group.index() / workers])?;
        }
        if ticks {
            // Time in which the process was suspended does not count, since it received no messages.
            state.tick_at = now.after(TICK);
            let keeps_lead = self.keeps_leads.load(Ordering::Relaxed);
            self.wait_for_large_entries(state, now);
            for part in &mut state.parts {
                part.tick(ends, keeps_lead)?;
            }
            state.ticks = state.ticks.wrapping_add(1);
            for part in &mut state.parts {
                part.core.align_heartbeats(state.ticks);
            }
            self.cut_log(worker, state)?;
        }

        let gathers = !ticks && !ends && state.gathers(now);
        // The other groups are unchanged.
        let is_called = |part: &mut GroupDriver<E>| part.is_called() || ticks || ends;
        let mut parts: Vec<_> = state.parts.iter_mut().filter_map(|part| is_called(part).then_some(part)).collect();
        let mut full = None;
        let mut longest = 0;
        let mut has_room = |bytes: usize| {
            longest = bytes.max(longest);
            self.announce(bytes);
            let (error, has_room) = self.room_for(bytes)?;
            full = full.take().or(error);
            Ok(has_room)
        };

        for part in &mut parts {
            part.take_snapshot()?;
            part.see();
            if ends {
                part.look_for_leader(true, false);
            }
            if !gathers {
                part.propose(ticks, &mut has_room)?;
            }
        }

        if full.is_some() {
            for part in &mut parts {
                part.look_at_room(full.as_ref());
            }
        }

        if longest >= LARGE_BYTES {
            // The other nodes send nothing in any group until they have written the entry.
            parts = state.parts.iter_mut().collect();
            for part in &mut parts {
                part.core.be_patient(ticks_for(longest));
            }
        }

        while self.settle(&mut parts, &mut state.unwritten)? {}
        self.renew_replicas(state, renewals)?;
        if !gathers {
            state.asked_at = now;
            return Ok(state.tick_at);
        }

        // Some requests in flight may be answered by now.
        Ok(if state.gathers(now) { state.asked_at.after(GATHER) } else { now })
    }

    /// Writes the frame that waits, if there is one. Returns false if the disk is full.
    fn write_unwritten(&self, state: &mut WorkerState<E>) -> Result<bool> {
        if state.unwritten.is_none() {
            return Ok(true);
        }
        self.write(&mut state.unwritten, &mut state.parts.iter_mut().collect::<Vec<_>>())
    }

    /// Replaces replicas, unless a frame waits for space: the caller asks again.
    fn renew_replicas(&self, state: &mut WorkerState<E>, renewals: BTreeMap<GroupId, ReplicaId>) -> Result<()> {
        let mut frame = Vec::new();
        let mut renewed = Vec::new();
        for (group, replica) in renewals {
            let part = &mut state.parts[group.index() / self.workers.len()];
            if replica > part.core.own() && state.unwritten.is_none() {
                part.renew(replica, &mut frame)?;
                renewed.push(group);
            }
        }

        if !renewed.is_empty() {
            state.unwritten = Some(Unwritten { frame, begun: Vec::new(), renewed });
            self.write_unwritten(state)?;
        }
        Ok(())
    }

    /// Begins a group, unless the disk is full: the caller asks again.
    fn begin_group(&self, worker: usize, part: &mut GroupDriver<E>) -> Result<()> {
        if part.core.has_begun() {
            return Ok(());
        }
        match self.log.begin(worker, part.core.log()) {
            Err(error) if error.is_transient() => return Ok(()),
            begun => begun?,
        }
        part.group.has_begun.store(true, Ordering::Release);
        Ok(())
    }

    /// Passes messages to their groups. Without space or memory, messages with entries are dropped, and their sender repeats them.
    fn hear(&self, state: &mut WorkerState<E>, messages: Vec<(GroupId, Message)>, ticks: bool) -> Result<()> {
        let entries = messages.iter().flat_map(|(_, message)| &message.entries);
        let bytes = entries.map(|entry| ENTRY_HEAD_BYTES + entry.data.len()).sum::<usize>();
        self.announce(bytes);
        let takes_entries = if ticks || bytes > 0 { self.look_at_room(state, bytes)? } else { true };
        for (group, message) in messages {
            if takes_entries || message.entries.is_empty() {
                state.parts[group.index() / self.workers.len()].hear(message)?;
            }
        }
        Ok(())
    }

    /// If entries of `bytes` bytes are large, announces to the followers that this leader will be silent while it writes them.
    fn announce(&self, bytes: usize) {
        if bytes >= LARGE_BYTES {
            let until = self.env.now().after(TICK * ticks_for(bytes) as u32);
            self.large_bytes.store(bytes, Ordering::Relaxed);
            self.large_until.store(until.0, Ordering::Relaxed);
            self.announce_again();
        }
    }

    /// Keeps the groups of a worker from timing out in this tick, while the large entries of another one hold up links and logs.
    fn wait_for_large_entries(&self, state: &mut WorkerState<E>, now: Mono) {
        if self.workers.len() > 1 && now.0 < self.large_until.load(Ordering::Relaxed) {
            for part in &mut state.parts {
                part.core.skip_timeout();
            }
        }
    }

    /// Repeats the last announcement while it holds, since any other heartbeat would cancel it at the receiver.
    fn announce_again(&self) {
        let until = self.large_until.load(Ordering::Relaxed);
        if until == 0 || self.env.now().0 >= until {
            return;
        }

        let ticks = ticks_for(self.large_bytes.load(Ordering::Relaxed));
        let mut out = self.outbox();
        for group in &self.groups {
            let own = group.replica();
            let lead = group.lead.load(Ordering::Acquire);
            if lead != 0 {
                let others = group.members.lock().clone();
                for to in others.all().filter(|to| *to != own) {
                    out.send(group.id, &Message::last_heartbeat(own, to, lead, ticks));
                }
            }
        }
        out.flush();
    }

    /// Reserves space for entries of `bytes` bytes. Returns whether they fit, and the error if there is hardly space for more.
    fn room_for(&self, bytes: usize) -> Result<(Option<Error>, bool)> {
        Ok(match self.log.make_room(bytes)? {
            Room::Enough => (None, true),
            Room::Last(error) => (Some(error), true),
            Room::Nothing(error) => (Some(error), false),
        })
    }

    /// As [`room_for`](Self::room_for), and informs the groups of a worker. Committed entries that cannot be applied block new entries too.
    fn look_at_room(&self, state: &mut WorkerState<E>, bytes: usize) -> Result<bool> {
        let stuck = state.parts.iter().find_map(|part| part.stuck().cloned());
        let (full, takes_entries) = match stuck {
            Some(error) => (Some(error), false),
            None => self.room_for(bytes)?,
        };
        for part in &mut state.parts {
            part.look_at_room(full.as_ref());
        }
        Ok(takes_entries && state.parts.iter().map(GroupDriver::unapplied_bytes).sum::<usize>() < UNAPPLIED_BYTES_MAX)
    }

    fn outbox(&self) -> Outbox<'_> {
        Outbox::new(&*self.net)
    }

    /// Writes the new state of the groups in one frame, and applies committed entries. Returns false if there was nothing to do, or the
    /// disk is full.
    fn settle(&self, parts: &mut [&mut GroupDriver<E>], unwritten: &mut Option<Unwritten>) -> Result<bool> {
        let mut out = self.outbox();
        let mut frame = Vec::new();
        let mut begun = Vec::new();
        for part in parts.iter_mut() {
            part.leave();
            part.core.check_log()?;
            if part.core.has_work() {
                begun.push((part.group.id, part.begin(&mut frame, &mut |group, message| out.send(group, message))));
            }
        }

        if begun.is_empty() {
            return Ok(false);
        }
        out.flush();
        self.announce_again();
        *unwritten = Some(Unwritten { frame, begun, renewed: Vec::new() });
        self.write(unwritten, parts)
    }

    /// Syncs the frame of a round, if there is one, and sends the messages that depend on it. Returns false if the disk is full; those
    /// messages wait until it has space.
    fn write(&self, unwritten: &mut Option<Unwritten>, parts: &mut [&mut GroupDriver<E>]) -> Result<bool> {
        let Some(Unwritten { frame, renewed, .. }) = unwritten else { return Ok(true) };
        let lsn = match if renewed.is_empty() { self.log.write(frame) } else { self.log.write_tombstones(frame) } {
            Err(error) if error.is_transient() => return Ok(false),
            written => written?,
        };
        let Unwritten { begun, renewed, .. } = unwritten.take().expect("it was written");
        let at = |parts: &[&mut GroupDriver<E>], group| {
            parts.binary_search_by_key(&group, |part| part.group.id).expect("the parts of its worker")
        };
        let mut out = self.outbox();
        for (group, begun) in begun {
            parts[at(parts, group)].end_round(begun, lsn, &mut |group, message| out.send(group, message))?;
        }

        out.flush();
        for group in renewed {
            parts[at(parts, group)].drop_former_data()?;
            // The space is free once the deletion is in a table.
            self.wants_flush.store(group.0, Ordering::Relaxed);
        }
        Ok(true)
    }

    /// Truncates the log up to the entries that are still needed.
    fn cut_log(&self, worker: usize, state: &mut WorkerState<E>) -> Result<()> {
        let bytes = self.log.bytes();
        let mut unneeded = Vec::new();
        for part in &mut state.parts {
            let (index, wants_flush) = part.unneeded(bytes, self.member.log_bytes);
            if wants_flush {
                self.wants_flush.store(part.group.id.0, Ordering::Relaxed);
            }
            unneeded.push(index);
        }
        self.log.compact(worker, state.parts.iter_mut().map(|part| part.core.log()).zip(unneeded).collect())
    }

    /// Runs the rounds of a worker until the node is [closed](Self::close).
    ///
    /// # Errors
    /// As [`round`](Self::round). All callers have been answered, and the other nodes go on without this one.
    pub fn run(&self, worker: usize) -> Result<()> {
        let ended = report_panic(|| self.run_rounds(worker), |_| self.end(worker));
        self.end(worker);
        ended
    }

    fn run_rounds(&self, worker: usize) -> Result<()> {
        let Worker { inbox, called, round, .. } = &self.workers[worker];
        loop {
            let due = round.during(self.env.now(), || self.round(worker))?;
            let is_held_up = self.workers[worker].state.lock().unwritten.is_some();
            let mut inbox = inbox.lock();
            while inbox.may_sleep() || is_held_up {
                let left = due.since(self.env.now());
                if inbox.closed {
                    return Ok(());
                }
                if left.is_zero() {
                    break;
                }
                called.wait_for(&mut inbox, left);
            }
        }
    }

    /// Does the work that rounds need not wait for: creates and deletes files of the log, and transfers snapshots.
    ///
    /// # Errors
    /// The data must be reopened before it can be written again: the node must stop (D4).
    pub fn aside(&self) -> Result<()> {
        let wants_flush = self.wants_flush.swap(0, Ordering::Relaxed);
        if wants_flush != 0
            && let Err(error) = self.group(GroupId(wants_flush)).machine.flush()
        {
            bear(error, "the log cannot be cut yet")?;
        }

        if let Err(error) = self.log.keep_ahead() {
            tracing::debug!(%error, "the next file of the log waits");
        }
        let copies = std::mem::take(&mut self.aside.lock().copies);
        for (group, message) in copies {
            self.group(group).snapshots.hear(message)?;
        }

        for group in &self.groups {
            group.snapshots.ask_again();
        }
        Ok(())
    }

    /// Calls [`aside`](Self::aside) whenever there is work, until the node is closed. It needs a thread of its own.
    ///
    /// # Errors
    /// As [`aside`](Self::aside).
    pub fn run_aside(&self) -> Result<()> {
        loop {
            let mut aside = self.aside.lock();
            if aside.copies.is_empty() && !aside.closed {
                self.aside_called.wait_for(&mut aside, UPKEEP);
            }
            if aside.closed {
                return Ok(());
            }
            drop(aside);
            self.aside()?;
        }
    }

    #[doc(hidden)]
    pub fn leave(&self, time: Duration) {
        self.transfer_leads(time);
    }

    /// Transfers all leaderships to other nodes, so that they need no election when this one stops. Waits for `time` at most.
    pub fn transfer_leads(&self, time: Duration) {
        self.ends.store(true, Ordering::Release);
        let leads = |group: &Arc<GroupShared<E>>| group.lead.load(Ordering::Acquire) != 0;
        let until = self.env.now().after(time);
        let is_done = || self.has_ended() || !self.groups.iter().any(leads);
        loop {
            for worker in &self.workers {
                worker.inbox.lock().is_called = true;
                worker.called.notify_one();
            }
            let left = until.since(self.env.now());
            let is_pinned = self.groups.iter().any(|group| !group.pins.is_empty());
            self.watch.wait(&self.env, Some(if is_pinned { left.min(PIN_PAUSE) } else { left }), is_done);
            if is_done() || !is_pinned || left.is_zero() {
                return;
            }
        }
    }

    /// Stops [`run`](Self::run) after the current round.
    pub fn close(&self) {
        for worker in &self.workers {
            worker.inbox.lock().closed = true;
            worker.called.notify_one();
        }
        self.aside.lock().closed = true;
        self.aside_called.notify_one();
        for group in &self.groups {
            group.snapshots.withdraw();
        }
    }

    /// Ends a worker: gives up its leaderships and answers all requests. The other workers end too.
    fn end(&self, worker: usize) {
        self.close();
        let left = std::mem::take(&mut self.workers[worker].inbox.lock().asked);
        for (.., answer) in left {
            answer(Confirmation::Lost);
        }
        for part in &mut self.workers[worker].state.lock().parts {
            part.end();
        }
        self.ended.store(true, Ordering::Release);
        self.watch.notify();
    }

    /// Returns whether the rounds have ended.
    pub fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Acquire)
    }
}

/// Returns the ticks in which any disk has written `bytes` bytes.
fn ticks_for(bytes: usize) -> u64 {
    (bytes / BYTES_A_TICK) as u64
}

/// Logs a transient error, and returns any other.
pub(super) fn bear(error: Error, what: &str) -> Result<()> {
    if matches!(error.kind(), ErrorKind::Poisoned | ErrorKind::Panicked) {
        return Err(error);
    }
    tracing::warn!(%error, "{what}");
    Ok(())
}

impl<E: Env> std::fmt::Debug for Node<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Node {} of {} groups", self.number(), self.groups.len())
    }
}

//! Randomized single-threaded tests of three nodes with in-memory disks, each running two groups on separate workers.
//! The network drops, duplicates, delays and reorders messages, and nodes suffer power loss, disk loss and full disks.
//!
//! Each run is determined by its seed. Logs are kept short to force truncation and snapshots. **Checked** for each
//! group: a term has one leader, all nodes apply the same entries at the same indexes, a confirmed write is never lost,
//! and a confirmed read sees every write confirmed before it began. Once the network heals, new writes are confirmed
//! and all nodes converge.

use super::machine::{Confirmation, LeaderTerm, SnapshotReader, StateMachine};
use super::members::Members;
use super::node::{Node, NodeConfig};
use super::types::{Entry, EntryId, Generation, GroupId};
use super::wire::format::{Message, MessageKind, put_message};
use ::bytes::Bytes;
use aidb_engine::base::hash::scatter;
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_engine::log::test_env::TestEnv;
use aidb_env::testing::{plant, record_marks, was_reached};
use aidb_env::{Net, NodeId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

/// Number of steps before the network heals, equivalent to 90 seconds of simulated time.
const STEPS: usize = 20_000;
const NUMBER_BYTES: usize = 1000;
const LOG_BYTES: u64 = 48 << 10;
const GROUPS: usize = 2;

struct Dice(u64);

impl Dice {
    fn roll(&mut self, sides: u64) -> u64 {
        self.0 = self.0.wrapping_add(1);
        scatter(self.0) % sides
    }
}

mod changes;
mod expiry;

/// A group's history, as observed across all nodes.
#[derive(Default)]
struct History {
    /// The entry at each index, as recorded by the first node to apply it.
    applied: BTreeMap<u64, (u64, Bytes)>,
    leaders: BTreeMap<u64, NodeId>,
    /// The membership after each change, keyed by log index.
    members: BTreeMap<u64, Members>,
}

impl History {
    /// Returns the numbers written by entries up to `index`.
    fn up_to(&self, index: u64) -> BTreeSet<u64> {
        self.applied.range(..=index).flat_map(|(_, (_, data))| numbers(data)).collect()
    }

    /// Returns the members as of an entry, or `None` if they are the initial ones.
    fn members_at(&self, index: u64) -> Option<Members> {
        self.members.range(..=index).next_back().map(|(_, members)| members.clone())
    }
}

/// Decodes the numbers in an entry. Each is padded to `NUMBER_BYTES`.
fn numbers(data: &[u8]) -> impl Iterator<Item = u64> + '_ {
    data.chunks(NUMBER_BYTES).map(|bytes| aidb_engine::base::coding::get_u64(bytes, 0).unwrap())
}

/// One generation of the data.
#[derive(Clone, Default, Debug, PartialEq, Eq)]
struct GenerationData {
    last: EntryId,
    numbers: BTreeSet<u64>,
}

/// A state machine that stores a set of numbers and flushes at arbitrary times.
#[derive(Default)]
struct Numbers {
    history: Arc<Mutex<History>>,
    disk: Arc<Mutex<BTreeMap<Generation, GenerationData>>>,
    generations: AtomicU32,
    state: Mutex<Set>,
}

#[derive(Default)]
struct Set {
    generation: Option<Generation>,
    /// Whether the cluster is out of disk space.
    is_full: bool,
    /// Applying entries to this generation fails for lack of space.
    full_generation: Option<Generation>,
    now: GenerationData,
    /// Numbers written in the current term but not yet applied. Those in `staged` have not been proposed either.
    pending: BTreeSet<u64>,
    staged: Vec<u64>,
}

impl StateMachine for Numbers {
    fn switch_to(&self, generation: Generation) -> Result<()> {
        let history = self.history.lock();
        let mut disk = self.disk.lock();
        let mut state = self.state.lock();
        let last = disk.keys().last().map_or(0, |last| last.0);
        self.generations.fetch_max(last.max(generation.0), Ordering::Relaxed);
        disk.retain(|other, _| *other == generation);
        state.now = disk.entry(generation).or_default().clone();
        state.generation = Some(generation);
        assert_eq!(
            state.now.numbers,
            history.up_to(state.now.last.index),
            "the data does not match {:?}",
            state.now.last
        );
        Ok(())
    }

    fn applied(&self, generation: Generation) -> Result<EntryId> {
        let disk = self.disk.lock();
        let state = self.state.lock();
        Ok(if state.generation == Some(generation) { state.now.last } else { disk[&generation].last })
    }

    fn durable(&self) -> u64 {
        let generation = self.state.lock().generation.unwrap();
        self.disk.lock()[&generation].last.index
    }

    fn flush(&self) -> Result<()> {
        let state = self.state.lock();
        self.disk.lock().insert(state.generation.unwrap(), state.now.clone());
        Ok(())
    }

    fn hold(&self) -> Arc<dyn SnapshotReader> {
        Arc::new(self.state.lock().now.clone())
    }

    fn new_life(&self) -> Generation {
        Generation(self.generations.fetch_add(1, Ordering::Relaxed) + 1)
    }

    fn restore(&self, generation: Generation, part: &[u8]) -> Result<Option<Bytes>> {
        let read: Vec<u64> =
            part.chunks(8).map(|bytes| aidb_engine::base::coding::get_u64(bytes, 0).unwrap()).collect();
        let mut disk = self.disk.lock();
        let copied = disk.entry(generation).or_default();
        copied.last = EntryId { index: read[0], term: read[1] };
        copied.numbers.extend(&read[2..]);
        Ok(read[2..].last().map(|last| (last + 1).to_le_bytes().to_vec().into()))
    }

    fn forget(&self, generation: Generation) -> Result<()> {
        self.disk.lock().remove(&generation);
        Ok(())
    }

    fn keeps_members(&self) -> bool {
        true
    }

    fn members(&self, generation: Generation) -> Result<Option<Members>> {
        let index = self.applied(generation)?.index;
        Ok(self.history.lock().members_at(index))
    }

    fn apply(&self, entries: &[Entry], members: &Members) -> Result<()> {
        let mut history = self.history.lock();
        let mut state = self.state.lock();
        if state.full_generation.is_some_and(|full| state.generation == Some(full)) {
            return Err(Error::new(ErrorKind::NoSpace, "the disk is full".to_owned()));
        }

        for entry in entries {
            let index = entry.mark.index;
            assert_eq!(index, state.now.last.index.max(1) + 1, "entries come in order");
            state.now.last = entry.mark;
            let first = history.applied.entry(index).or_insert_with(|| (entry.mark.term, entry.data.clone()));
            assert_eq!(*first, (entry.mark.term, entry.data.clone()), "entry {index} differs between nodes");
            for number in numbers(&entry.data) {
                state.pending.remove(&number);
                state.now.numbers.insert(number);
            }
        }

        if members.changed_at() > 0 {
            let first = history.members.entry(members.changed_at()).or_insert_with(|| members.clone());
            assert_eq!(first, members, "nodes disagree on the membership");
        }

        assert_eq!(
            history.members_at(state.now.last.index).map_or(0, |members| members.changed_at()),
            members.changed_at()
        );
        let is_full = state.now.last.index % 16 < entries.len() as u64;
        drop((history, state));
        if is_full { self.flush() } else { Ok(()) }
    }

    fn staged(&self, _: LeaderTerm) -> Option<Vec<u8>> {
        let staged = std::mem::take(&mut self.state.lock().staged);
        let encode = |number: u64| [&number.to_le_bytes()[..], &[0; NUMBER_BYTES - 8]].concat();
        (!staged.is_empty()).then(|| staged.into_iter().flat_map(encode).collect())
    }

    fn has_room(&self, room: Result<()>) {
        self.state.lock().is_full = room.is_err();
    }

    fn lost(&self, _: LeaderTerm) {
        let mut state = self.state.lock();
        state.staged.clear();
        state.pending.clear();
    }
}

impl SnapshotReader for GenerationData {
    fn read(&self, from: &[u8]) -> Result<Bytes> {
        let from = aidb_engine::base::coding::get_u64(from, 0).unwrap_or(0);
        let part = [self.last.index, self.last.term].into_iter().chain(self.numbers.range(from..).copied().take(8));
        Ok(part.flat_map(u64::to_le_bytes).collect())
    }
}

/// Messages in flight, each with its sender and receiver.
#[derive(Default)]
struct Wires(Mutex<Vec<(NodeId, NodeId, Bytes)>>);

struct Sender(NodeId, Arc<Wires>);

impl Net for Sender {
    fn send(&self, to: NodeId, message: Bytes) {
        self.1.0.lock().push((self.0, to, message));
    }
}

/// A request's effects, which are recorded if it is confirmed.
struct Request {
    /// The number written, or `None` for a read.
    number: Option<u64>,
    /// A previously confirmed number that the read did not see.
    missed: Option<u64>,
}

type Disk = Arc<Mutex<BTreeMap<Generation, GenerationData>>>;

struct Cluster {
    dice: Dice,
    wires: Arc<Wires>,
    history: [Arc<Mutex<History>>; GROUPS],
    envs: Vec<TestEnv>,
    disks: Vec<[Disk; GROUPS]>,
    /// Whether each node has an injected disk fault.
    faulty: Vec<bool>,
    nodes: Vec<(Node, [Arc<Numbers>; GROUPS])>,
    next: u64,
    confirmed: [Arc<Mutex<BTreeSet<u64>>>; GROUPS],
    stale: Arc<Mutex<Vec<String>>>,
    /// The number of confirmed reads.
    reads: Arc<AtomicUsize>,
    /// The node that is partitioned from the others.
    isolated: Option<NodeId>,
    /// Whether the isolated node's clock nearly stops, so that it does not notice the partition.
    is_slow: bool,
    /// Whether to stop issuing requests.
    is_quiet: bool,
    disks_lost: usize,
    /// Membership change state, if this run makes such changes.
    changes: Option<changes::Changes>,
}

impl Cluster {
    fn new(seed: u64, bug: Option<&'static str>) -> Cluster {
        let envs: Vec<_> = (0..3).map(|_| TestEnv::default()).collect();
        plant(bug.unwrap_or_default());
        record_marks();

        let mut cluster = Cluster {
            dice: Dice(scatter(seed)),
            wires: Arc::default(),
            history: Default::default(),
            envs,
            disks: (0..3).map(|_| Default::default()).collect(),
            faulty: vec![false; 3],
            nodes: Vec::new(),
            next: 0,
            confirmed: Default::default(),
            stale: Arc::default(),
            reads: Arc::default(),
            isolated: None,
            is_slow: false,
            is_quiet: false,
            disks_lost: 0,
            changes: None,
        };
        cluster.nodes = (1..=3).map(|number| cluster.open(number)).collect();
        cluster
    }

    fn open(&self, number: u64) -> (Node, [Arc<Numbers>; GROUPS]) {
        let numbers = std::array::from_fn(|group| {
            let history = self.history[group].clone();
            let disk = self.disks[number as usize - 1][group].clone();
            Arc::new(Numbers { history, disk, generations: AtomicU32::new(0), state: Mutex::default() })
        });
        let net = Arc::new(Sender(NodeId(number), self.wires.clone()));
        let env = self.envs[number as usize - 1].clone();
        let nodes = if number > 3 { 0 } else { 3 };
        let member = NodeConfig { number: NodeId(number), nodes, lanes: 2, log_bytes: LOG_BYTES };
        let machines = numbers.iter().map(|numbers: &Arc<Numbers>| numbers.clone() as Arc<dyn StateMachine>);
        let node = Node::open(env.env(), Path::new("raft"), member, net, machines.collect(), 0, None).unwrap();
        assert!(!node.lacks_data(), "the log was cut too far");
        (node, numbers)
    }

    /// Issues a random read or write on node `at`, if it is the leader.
    fn ask(&mut self, at: usize) {
        let position = self.dice.roll(GROUPS as u64) as usize;
        let (node, numbers) = &self.nodes[at];
        let group = GroupId::at(position);
        let Some(lead) = node.lead(group) else { return };
        if node.is_transferring(group) {
            return;
        }

        let mut state = numbers[position].state.lock();
        let missed = {
            let confirmed = self.confirmed[position].lock();
            confirmed
                .iter()
                .find(|number| !state.now.numbers.contains(number) && !state.pending.contains(number))
                .copied()
        };

        let number = (self.dice.roll(2) == 0 && !state.is_full).then_some(self.next);
        if let Some(number) = number {
            self.next += 1;
            state.staged.push(number);
            state.pending.insert(number);
        }

        drop(state);
        let request = Request { number, missed };
        let confirmed = self.confirmed[position].clone();
        let stale = self.stale.clone();
        let reads = self.reads.clone();
        let answer = move |outcome| {
            if outcome == Confirmation::Reached {
                reads.fetch_add(usize::from(request.number.is_none()), Ordering::Relaxed);
                confirmed.lock().extend(request.number);
                stale.lock().extend(request.missed.map(|number| format!("a read has missed {number}")));
            }
        };
        node.confirm(group, lead, Box::new(answer));
    }

    /// Delivers, drops or duplicates a random in-flight message.
    fn deliver(&mut self, is_healthy: bool) {
        let mut wires = self.wires.0.lock();
        if wires.is_empty() {
            return;
        }
        let at = self.dice.roll((wires.len() as u64).min(if is_healthy { 1 } else { 8 })) as usize;
        let fault = if is_healthy { 99 } else { self.dice.roll(20) };
        let (from, to, message) = if fault == 0 { wires[at].clone() } else { wires.remove(at) };
        drop(wires);
        let cut = self.isolated.is_some_and(|isolated| (from == isolated) != (to == isolated));
        if fault != 1 && !cut && !self.is_dead(to) {
            assert!(self.nodes[to.0 as usize - 1].0.receive(&message));
        }
    }

    fn round(&mut self, at: usize) {
        let worker = self.dice.roll(2) as usize;
        let (node, _) = &self.nodes[at];
        if let Err(error) = node.round(worker) {
            assert!(self.faulty[at], "{error}");
            return self.lose_power(at);
        }
        for (position, history) in self.history.iter().enumerate() {
            if let Some(lead) = node.lead(GroupId::at(position)) {
                let leader = *history.lock().leaders.entry(lead.0).or_insert(node.number());
                assert_eq!(leader, node.number(), "two leaders in term {}", lead.0);
            }
        }
    }

    /// Simulates a power loss on a node and restarts it.
    fn lose_power(&mut self, at: usize) {
        self.faulty[at] = false;
        self.envs[at].fail_sync_in(u64::MAX);
        // Startup may need free space.
        self.envs[at].set_room(None);
        self.envs[at].lose_power();
        self.nodes[at] = self.open(at as u64 + 1);
        self.send_target(at);
    }

    /// Wipes a node's disk and restarts it, unless another node is still recovering or the membership has changed.
    fn lose_disk(&mut self, at: usize) {
        let mut others = self.nodes.iter().enumerate().filter(|(position, _)| *position != at);
        if !self.has_changed() && others.all(|(_, (node, _))| !node.is_new()) {
            self.envs[at] = TestEnv::default();
            self.disks[at] = Default::default();
            self.faulty[at] = false;
            self.nodes[at] = self.open(at as u64 + 1);
            self.disks_lost += 1;
        }
    }

    fn advance(&self) {
        let slow = if self.is_slow { self.isolated } else { None };
        let nanos = |node| if Some(node) == slow { 2_000_000 } else { 30_000_000 };
        for (node, env) in (1..).map(NodeId).zip(&self.envs) {
            env.advance(nanos(node));
        }
    }

    fn step(&mut self, is_healthy: bool) {
        let at = self.dice.roll(self.nodes.len() as u64) as usize;
        if self.changes.is_some() && !self.change_members(at, is_healthy) {
            return;
        }

        match self.dice.roll(2000) {
            0 if !is_healthy && self.dice.roll(4) == 0 => self.lose_disk(at),
            0 if !is_healthy => self.lose_power(at),
            1 if !is_healthy => {
                self.isolated = (self.dice.roll(2) == 0).then_some(NodeId(at as u64 + 1));
                self.is_slow = self.dice.roll(2) == 0;
            }
            2 if !is_healthy => {
                self.faulty[at] = true;
                self.envs[at].fail_sync_in(self.dice.roll(3));
            }
            3 if !is_healthy => self.envs[at].set_room((self.dice.roll(3) == 0).then_some(0)),
            4..160 if !self.is_quiet => self.ask(at),
            160..1000 => self.deliver(is_healthy),
            1000..1300 => self.advance(),
            1300..1400 => self.nodes[at].0.background_round().unwrap(),
            _ => self.round(at),
        }
    }

    /// Runs with faults, then heals the network and checks that no confirmed write was lost. Returns the number of
    /// writes confirmed before healing, whether any node received a snapshot, and the number of disks lost.
    fn run(mut self) -> (usize, bool, usize) {
        for _ in 0..STEPS {
            self.step(false);
        }
        self.isolated = None;
        for env in &self.envs {
            env.set_room(None);
        }

        let confirmed = |cluster: &Cluster| [0, 1].map(|group| cluster.confirmed[group].lock().len());
        let before = confirmed(&self);
        let mut steps = 0;
        while confirmed(&self).iter().zip(before).any(|(now, before)| *now < before + 5) {
            self.step(true);
            steps += 1;
            assert!(steps < 100_000, "writes are not confirmed again: {}", self.describe());
        }

        self.is_quiet = true;
        let positions = |cluster: &Cluster| {
            let of = |node: &Node| [0, 1].map(|position| node.progress(GroupId::at(position)));
            cluster.target_nodes().map(|(node, _)| of(node)).collect::<BTreeSet<_>>()
        };
        while positions(&self).len() > 1 || !self.is_settled() || self.target_nodes().any(|(node, _)| node.is_new()) {
            self.step(true);
            steps += 1;
            assert!(steps < 200_000, "nodes do not catch up: {:?}, {}", positions(&self), self.describe());
        }

        for (group, history) in self.history.iter().enumerate() {
            let history = history.lock();
            for (_, numbers) in self.target_nodes() {
                let now = &numbers[group].state.lock().now;
                assert_eq!(now.numbers, history.up_to(now.last.index), "the data does not match {:?}", now.last);
            }
            let lost = self.confirmed[group].lock().difference(&history.up_to(u64::MAX)).count();
            assert_eq!(lost, 0, "confirmed writes are lost");
        }

        assert!(self.stale.lock().is_empty(), "{:?}", self.stale.lock());
        let copied = was_reached("raft.snapshot_taken");
        (before.iter().sum(), copied, self.disks_lost)
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn three_nodes_agree_whatever_happens() {
    let runs: Vec<_> = (0..12).map(|seed| Cluster::new(seed, None).run()).collect();
    let confirmed: usize = runs.iter().map(|(confirmed, ..)| confirmed).sum();
    assert!(confirmed > 500, "{confirmed} writes were confirmed before the network was healed");
    let copied = runs.iter().filter(|(_, copied, _)| *copied).count();
    assert!(copied > 2, "{copied} runs had a snapshot");
    let disks_lost: usize = runs.iter().map(|(.., disks_lost)| disks_lost).sum();
    assert!(disks_lost > 5, "{disks_lost} disks were lost");
}

/// Planted bugs that are left to unit tests because random runs rarely trigger them. They need a precisely timed crash,
/// a redundant snapshot, or a replica that was dropped or lost its data.
const UNIT_TESTED_BUGS: [&str; 9] = [
    "raft_member_commit_not_synced",
    "raft_restored_replica_abstains",
    "raft_replica_number_reused",
    "raft_tombstone_not_synced",
    "raft_rewrite_not_synced",
    "raft_cut_past_quiet_group",
    "raft_snapshot_awaited_for_ever",
    "raft_empty_replica_votes",
    "raft_change_before_known",
];

#[test]
fn a_returning_node_reports_its_progress() {
    let mut cluster = Cluster::new(1, None);
    for _ in 0..2_000 {
        cluster.step(true);
    }

    let (_, last) = cluster.nodes[0].0.progress(GroupId(1));
    cluster.lose_power(0);
    assert!(last > 5, "{last} entries");
    let kept = cluster.disks[0][0].lock()[&Generation::FIRST].last.index;
    assert_eq!(
        cluster.nodes[0].0.progress(GroupId(1)),
        (kept.max(1), last),
        "the state machine keeps its flushed entries, and the log keeps all entries"
    );
}

impl Cluster {
    /// Returns the leader of each group.
    fn leaders(&self) -> [Option<u64>; GROUPS] {
        std::array::from_fn(|position| {
            let leads = |(node, _): &&(Node, _)| node.lead(GroupId::at(position)).is_some();
            self.nodes.iter().find(leads).map(|(node, _)| node.number().0)
        })
    }

    fn run_until(&mut self, leaders: [Option<u64>; GROUPS]) {
        let mut steps = 0;
        while self.leaders() != leaders {
            self.step(true);
            steps += 1;
            assert!(steps < 100_000, "expected leaders {leaders:?}, found {:?}", self.leaders());
        }
    }
}

#[test]
fn leadership_returns_to_preferred_leader() {
    let mut cluster = Cluster::new(3, None);
    cluster.run_until([Some(1), Some(2)]);
    cluster.isolated = Some(NodeId(1));
    for _ in 0..20_000 {
        cluster.step(true);
    }
    cluster.isolated = None;
    assert!(cluster.leaders()[0].is_some_and(|leader| leader != 1), "others go on without it");
    cluster.run_until([Some(1), Some(2)]);
}

#[test]
fn a_kept_leadership_returns_only_once_it_is_released() {
    let mut cluster = Cluster::new(3, None);
    cluster.run_until([Some(1), Some(2)]);
    while cluster.leaders() != [Some(2), Some(2)] {
        cluster.nodes[1].0.request_lead(GroupId::at(0));
        cluster.step(true);
    }

    cluster.nodes[1].0.keep_current_leads();
    for _ in 0..5000 {
        cluster.step(true);
        assert_eq!(cluster.leaders(), [Some(2), Some(2)]);
    }
    cluster.nodes[1].0.release_kept_leads();
    cluster.run_until([Some(1), Some(2)]);
}

#[test]
fn full_disks_cost_writes_and_nothing_else() {
    let mut cluster = Cluster::new(5, None);
    cluster.run_until([Some(1), Some(2)]);
    for _ in 0..20_000 {
        cluster.step(true);
    }

    for env in &cluster.envs {
        env.set_room(Some(0));
    }
    let confirmed = |cluster: &Cluster| cluster.confirmed.iter().map(|group| group.lock().len()).sum::<usize>();
    let is_full =
        |cluster: &Cluster| cluster.nodes.iter().flat_map(|node| &node.1).any(|group| group.state.lock().is_full);
    while !is_full(&cluster) {
        cluster.step(true);
    }

    for _ in 0..5_000 {
        cluster.step(true);
    }
    let writes = confirmed(&cluster);
    let reads = cluster.reads.load(Ordering::Relaxed);
    for _ in 0..20_000 {
        cluster.step(true);
    }

    assert_eq!(confirmed(&cluster), writes, "there is no space");
    let reads = cluster.reads.load(Ordering::Relaxed) - reads;
    assert!(reads > 100, "{reads} reads on full disks");
    for env in &cluster.envs {
        env.set_room(None);
    }

    for _ in 0..20_000 {
        cluster.step(true);
    }
    assert!(confirmed(&cluster) > writes + 100, "writes go on once there is space");
}

#[test]
fn a_node_with_a_full_disk_yields_leadership() {
    let mut cluster = Cluster::new(6, None);
    cluster.run_until([Some(1), Some(2)]);
    cluster.envs[0].set_room(Some(0));
    let confirmed = |cluster: &Cluster| cluster.confirmed[0].lock().len();
    while cluster.leaders()[0].is_none_or(|leader| leader == 1) {
        cluster.step(true);
    }

    let before = confirmed(&cluster);
    for _ in 0..20_000 {
        cluster.step(true);
    }

    assert!(confirmed(&cluster) > before + 50, "two nodes of three have space");
    cluster.envs[0].set_room(None);
    cluster.run_until([Some(1), Some(2)]);
}

#[test]
fn a_snapshot_ends_the_wait_for_space_to_apply_entries() {
    let mut cluster = Cluster::new(6, None);
    cluster.run_until([Some(1), Some(2)]);
    let follower = cluster.nodes[2].1[0].clone();
    follower.state.lock().full_generation = Some(Generation::FIRST);

    // The leader truncates its log while the follower is away.
    for isolated in [None, Some(NodeId(3)), None] {
        cluster.isolated = isolated;
        for _ in 0..20_000 {
            cluster.step(true);
        }
    }

    assert_ne!(follower.state.lock().generation, Some(Generation::FIRST), "no snapshot was installed");
    assert!(!cluster.nodes[2].0.is_full());
}

#[test]
fn a_stopping_node_transfers_leadership_immediately() {
    let mut cluster = Cluster::new(4, None);
    cluster.run_until([Some(1), Some(2)]);
    cluster.is_quiet = true;
    cluster.nodes[1].0.transfer_leads(Duration::ZERO);
    for step in 0..1000 {
        cluster.deliver(true);
        cluster.round(step % 3);
    }
    let leaders = cluster.leaders();
    assert!(leaders[0] == Some(1) && leaders[1].is_some_and(|leader| leader != 2), "{leaders:?}");
}

impl Cluster {
    /// Runs rounds and delivers messages without advancing time.
    fn run_without_ticks(&mut self) {
        for step in 0..1000 {
            self.deliver(true);
            self.round(step % 3);
        }
    }

    /// Returns a quiet cluster in which node 2 leads the second group, and all nodes have all entries.
    fn at_rest() -> Cluster {
        let mut cluster = Cluster::new(4, None);
        cluster.run_until([Some(1), Some(2)]);
        cluster.is_quiet = true;
        cluster.run_without_ticks();
        cluster
    }
}

#[test]
fn entries_with_impossible_terms_are_refused() {
    let cluster = Cluster::at_rest();
    for (log_term, is_possible) in [(0, false), (1, true), (10, false)] {
        let append = Message::new(MessageKind::AppendEntries, NodeId(2), NodeId(1), 9);
        let mut bytes = Vec::new();
        put_message(&mut bytes, GroupId(1), &Message { index: 99, log_term, commit: 99, ..append });
        assert_eq!(cluster.nodes[0].0.receive(&bytes), is_possible, "term {log_term}");
    }
}

#[test]
fn failed_round_answers_pending_requests() {
    let cluster = Cluster::at_rest();
    let node = &cluster.nodes[0].0;
    let group = GroupId(1);
    let outcomes = Arc::new(Mutex::new(Vec::new()));
    let answered = outcomes.clone();
    node.confirm(group, node.lead(group).unwrap(), Box::new(move |outcome| answered.lock().push(outcome)));

    // A later leader knows of an entry that this node has lost.
    let heartbeat = Message::new(MessageKind::Heartbeat, NodeId(2), NodeId(1), 9);
    let mut bytes = Vec::new();
    put_message(&mut bytes, group, &Message { commit: 99, ..heartbeat });
    assert!(node.receive(&bytes));

    assert!(node.run(0).is_err());
    assert_eq!(*outcomes.lock(), [Confirmation::Lost]);
}

#[test]
fn a_transfer_waits_for_pinned_work() {
    let mut cluster = Cluster::at_rest();
    let group = GroupId(2);
    let pin = cluster.nodes[1].0.pin(group);
    cluster.nodes[1].0.transfer_leads(Duration::ZERO);
    cluster.run_without_ticks();
    assert!(cluster.nodes[1].0.lead(group).is_some() && cluster.nodes[1].0.is_transferring(group));
    drop(pin);
    cluster.run_without_ticks();
    assert!(cluster.nodes[1].0.lead(group).is_none());
}

#[test]
fn a_lagging_follower_cannot_stop_writes_by_asking_to_lead() {
    for is_lagging in [false, true] {
        let mut cluster = Cluster::at_rest();
        let group = GroupId(2);
        let lead = cluster.nodes[1].0.lead(group).unwrap();
        cluster.isolated = is_lagging.then_some(NodeId(3));
        cluster.nodes[1].1[1].state.lock().staged.push(1000);
        cluster.nodes[1].0.confirm(group, lead, Box::new(|_| ()));
        cluster.run_without_ticks();

        // As on a slow link, heartbeats get through although the entry does not.
        for step in 0..24 {
            let refuses = step >= 20;
            let kind = if refuses { MessageKind::TimeoutNow } else { MessageKind::HeartbeatReply };
            let mut bytes = Vec::new();
            put_message(&mut bytes, group, &Message { refuses, ..Message::new(kind, NodeId(3), NodeId(2), lead.0) });
            assert!(cluster.nodes[1].0.receive(&bytes));
            cluster.advance();
            cluster.run_without_ticks();
        }
        let leader = &cluster.nodes[1].0;
        assert_eq!(leader.lead(group).is_some() && !leader.is_transferring(group), is_lagging);
    }
}

#[test]
fn dropped_entries_are_answered_in_an_idle_group() {
    let mut cluster = Cluster::at_rest();
    let group = GroupId(2);
    let lead = cluster.nodes[1].0.lead(group).unwrap();
    let lost = Arc::new(AtomicUsize::new(0));
    cluster.isolated = Some(NodeId(2));
    for number in 1000..1010 {
        let (node, numbers) = &cluster.nodes[1];
        let lost = lost.clone();
        numbers[1].state.lock().staged.push(number);
        let count = move |outcome| {
            if outcome == Confirmation::Lost {
                lost.fetch_add(1, Ordering::Relaxed);
            }
        };
        node.confirm(group, lead, Box::new(count));
        cluster.run_without_ticks();
    }

    for isolated in [Some(NodeId(2)), None] {
        cluster.isolated = isolated;
        for _ in 0..150 {
            cluster.advance();
            cluster.run_without_ticks();
        }
    }
    assert_eq!(lost.load(Ordering::Relaxed), 10);
}

#[test]
fn leader_exit_triggers_immediate_election() {
    let mut cluster = Cluster::at_rest();
    let group = GroupId(2);
    cluster.isolated = Some(NodeId(2));
    for at in &[0, 2] {
        cluster.nodes[*at].0.node_ended(NodeId(2));
    }
    cluster.run_without_ticks();
    assert!([0, 2].iter().any(|at| cluster.nodes[*at].0.lead(group).is_some()));
}

#[test]
fn a_false_exit_report_deposes_no_leader() {
    for at in [0, 2] {
        let mut cluster = Cluster::at_rest();
        let group = GroupId(2);
        let lead = cluster.nodes[1].0.lead(group);
        for _ in 0..50 {
            cluster.nodes[at].0.node_ended(NodeId(2));
            cluster.advance();
            cluster.run_without_ticks();
        }
        assert_eq!(cluster.nodes[1].0.lead(group), lead);
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn planted_bugs_are_found() {
    // Silence the panics that these runs provoke; other tests run at the same time.
    let default_hook = Arc::new(std::panic::take_hook());
    let test_thread = std::thread::current().id();
    let hook = default_hook.clone();
    std::panic::set_hook(Box::new(move |info| {
        if std::thread::current().id() != test_thread {
            hook(info)
        }
    }));
    let cluster = |seed, bug| match changes::BUGS.contains(&bug) {
        true => Cluster::with_changes(seed, Some(bug)),
        false => Cluster::new(seed, Some(bug)),
    };
    let find = |bug| (0..200).find(|seed| catch_unwind(AssertUnwindSafe(|| cluster(*seed, bug).run())).is_err());

    // These bugs are left to the simulator. Here, power is only lost between rounds, read index replies are rarely late
    // enough, links are never slow, and leaders never fail during a snapshot.
    let is_simulated = |bug: &str| {
        bug.starts_with("raft_vote_")
            || bug.ends_with("_resent_early")
            || ["raft_old_proof_counts", "raft_snapshot_keeps_unfinished"].contains(&bug)
    };
    let is_elsewhere = |bug: &&str| is_simulated(bug) || UNIT_TESTED_BUGS.contains(bug) || changes::BUGS.contains(bug);
    let bugs = super::PLANTED_BUGS.iter().map(|(bug, _)| *bug).filter(|bug| !is_elsewhere(bug));
    let sampled = bugs.step_by(aidb_engine::base::test_scale::scaled(3, 1) as usize);
    let missed: Vec<_> = sampled.chain(changes::BUGS).filter(|bug| find(bug).is_none()).collect();
    std::panic::set_hook(Box::new(move |info| default_hook(info)));
    assert!(missed.is_empty(), "{missed:?}");
}

//! A node process. Its main thread receives frames and follows the placements, and each request gets its own thread.

use super::commands::open_databases;
use super::data;
use super::observe::Confirmed;
use super::shared::{Shared, enforce};
use super::slow_link::ThrottledTransport;
use super::transport::CheckedTransport;
use crate::check::linear::Call;
use crate::check::versions::Version;
use aidb::env::{Env, Mutex, NodeId};
use aidb::lsm::{Options, WriteBatch};
use aidb::{Error, Result};
use aidb_consensus::cluster::Node;
use aidb_consensus::raft::{Confirmation, Generation, LeaderTerm, NodeConfig};
use aidb_consensus::raft::{GroupId, RepairOrder};
use aidb_env::{JoinHandle, hooks};
use aidb_redis::command::Databases;
use aidb_redis::command::store::Store;
use aidb_sim::base::chooser::Salted;
use aidb_sim::runtime::net::SimNet;
use aidb_sim::{Simulated, roll};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The longest time for which a node does not look at the placements.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A lagging node receives this many of the frames that it missed later, mixed in with newer ones.
const DELAYED_FRAMES_MAX: usize = 3;
/// The time that a replica gets to discard its data, which it does on a tick.
const DISCARD_TIME: Duration = Duration::from_millis(200);

/// A message to a node that does not come from a peer. Only a batch gets a response, because the node checks the
/// outcomes of the others itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Request {
    Batch { client: u8, number: u64, key: u8, calls: Vec<Call> },
    CheckDatabases,
    Write { group: usize, salt: u64, ballast_bytes: u32 },
    Read { group: usize, salt: u64 },
    Inspect { group: usize },
    TransferLeader { group: usize },
    TakeLead { group: usize },
    Resync { group: usize, is_unreadable: bool },
    Discard { group: usize },
    PeerExited(u8),
    Close,
}

impl Request {
    pub(super) fn send(&self, net: SimNet, node: u8) {
        Env::current().tell(|| format!("to node {node}: {self:?}"));
        net.post(node, encode(self));
    }
}

/// Encodes a request or response.
pub(super) fn encode(what: &impl Serialize) -> Bytes {
    serde_json::to_vec(what).expect("messages are serializable").into()
}

/// State shared by a node's threads.
pub(super) struct Process {
    pub(super) env: Env,
    pub(super) shared: Rc<Shared>,
    pub(super) number: u8,
    pub(super) node: Arc<Node>,
    pub(super) transport: Arc<CheckedTransport>,
    pub(super) groups: Vec<LocalGroup>,
    /// The databases of each group, if the workload has any.
    pub(super) databases: Vec<Arc<Databases>>,
    /// The threads to join before the node closes.
    sessions: RefCell<Vec<JoinHandle>>,
    /// The number of sessions that are being spawned, which may already run although they are not listed yet.
    unlisted_sessions: Cell<u32>,
    is_closing: Cell<bool>,
}

pub(super) struct LocalGroup {
    /// Serializes requests, as the key locks of a database would.
    lock: Mutex<()>,
    /// The revision of the last target given to the node, and of the last one that it reached as leader.
    revision: Cell<u64>,
    settled: Cell<u64>,
    generation: Cell<Generation>,
    pub(super) replaced: Cell<Option<Generation>>,
}

/// Runs node `number` until it is closed or cannot continue.
pub(super) fn run(env: &Env, shared: &Rc<Shared>, number: u8) {
    let net = shared.net(number);
    let process = match open(env, shared, number, net) {
        Ok(process) => Rc::new(process),
        Err(error) => return shared.record_error(format!("opening node {number}"), &error),
    };
    shared.with(|state| state.processes[usize::from(number)] = Rc::downgrade(&process));
    shared.with(|state| state.counts.recoveries += 1);
    process.record(process.inspect_recovery());

    process.follow_placements();
    let has_databases = shared.has_databases;
    let on_leader_change = move || {
        if has_databases {
            net.post(number, encode(&Request::CheckDatabases));
        }
    };
    let reload = |databases: Arc<Databases>| Arc::new(move |_, switch: &dyn Fn()| databases.reopen(switch)) as _;
    let started =
        process.node.start(process.databases.iter().cloned().map(reload).collect(), Arc::new(on_leader_change));
    process.record(started.map_err(|error| Error::io("start threads of", &shared.dir(number), error)));
    process.serve(net);

    process.end_sessions();
    for group in shared.groups() {
        process.record(process.inspect(group));
    }
    if shared.with(|state| state.is_over) {
        // All nodes are closing, so none could take over leadership.
        process.node.halt();
    }
    let closed = process.node.close();
    process.record(process.node.failure().map_or(closed, Err));
}

fn open(env: &Env, shared: &Rc<Shared>, number: u8, net: SimNet) -> Result<Process> {
    let shape = shared.shape;
    let memtable_bytes = shape.memtable_bytes;
    let options = Options { memtable_bytes, block_cache_bytes: 64 << 10, background_threads: 1, ..Options::default() };
    let config = NodeConfig {
        number: NodeId(number.into()),
        nodes: if number <= shared.initial_nodes { shared.initial_nodes.into() } else { 0 },
        lanes: if shared.is_fixed() || roll(shared.seed, "workers", 0).is_multiple_of(4) { 2 } else { 1 },
        log_bytes: shape.log_bytes,
    };
    let transport = Arc::new(CheckedTransport::new(shared, number));
    let throttled = Arc::new(ThrottledTransport { node: number, net, checker: transport.clone() });
    let node = Arc::new(Node::open(
        env.clone(),
        &shared.dir(number),
        options,
        (shared.groups().len(), 0),
        config,
        throttled,
        aidb_redis::command::need_of_key,
    )?);
    let databases = if shared.has_databases { open_databases(&node)? } else { Vec::new() };

    let group = |group| LocalGroup {
        lock: Mutex::new(()),
        revision: Cell::new(0),
        settled: Cell::new(0),
        generation: Cell::new(node.store(group).generation()),
        replaced: Cell::new(None),
    };
    let groups = shared.groups().map(group).collect();
    Ok(Process {
        env: env.clone(),
        shared: shared.clone(),
        number,
        node,
        transport,
        groups,
        databases,
        sessions: RefCell::default(),
        unlisted_sessions: Cell::new(0),
        is_closing: Cell::new(false),
    })
}

impl Process {
    fn serve(self: &Rc<Self>, net: SimNet) {
        let mut delayed = Vec::new();
        while !self.node.has_ended() && !self.shared.with(|state| state.is_over) {
            let frame = net.wait(Some(POLL_INTERVAL));
            self.follow_placements();
            if !self.node.is_new() {
                self.shared.with(|state| state.intact.insert(self.number));
            }
            for frame in self.shared.with(|state| state.slow_link.take_arrived(self.number)) {
                // The slow link does not reorder frames.
                delayed.clear();
                self.receive(&frame);
            }
            let Some(frame) = frame else { continue };

            if frame.from == self.number || frame.from > self.shared.shape.nodes {
                match serde_json::from_slice(&frame.bytes).expect("clients send valid frames") {
                    Request::Close => return,
                    request => self.spawn(move |process| process.execute(request)),
                }
            } else if self.shared.are_partitioned(frame.from, self.number) {
                continue;
            } else if self.shared.with(|state| state.lagging) == Some(self.number) {
                delayed.push(frame.bytes);
                delayed.truncate(DELAYED_FRAMES_MAX);
            } else {
                self.receive(&frame.bytes);
                if !delayed.is_empty() && self.env.below(3) == 0 {
                    self.receive(&delayed.remove(0));
                }
            }
        }
    }

    fn receive(&self, frame: &[u8]) {
        if !self.node.receive(frame) {
            self.env.violation("strange-frame", format!("node {} failed to decode a frame", self.number));
        }
    }

    /// Runs `work` on a new thread, unless the node is closing.
    pub(super) fn spawn(self: &Rc<Self>, work: impl FnOnce(&Process) -> Result<()> + 'static) {
        let process = self.clone();
        self.unlisted_sessions.update(|count| count + 1);
        let session = self.env.spawn_local("session", move || {
            if !process.is_closing.get() {
                process.record(work(&process));
            }
        });
        self.sessions.borrow_mut().push(session);
        self.unlisted_sessions.update(|count| count - 1);
    }

    /// Waits for every session that has started its work, and keeps later ones from starting theirs.
    fn end_sessions(&self) {
        self.is_closing.set(true);

        // Raft's threads spawn sessions too, and the scheduler can suspend them before they get the handle.
        while self.unlisted_sessions.get() > 0 {
            self.env.sleep(POLL_INTERVAL);
        }
        for session in self.sessions.take() {
            session.join();
        }
    }

    fn record(&self, outcome: Result<()>) {
        if let Err(error) = outcome {
            self.shared.record_error(format!("node {}", self.number), &error);
        }
    }

    /// Passes new targets and replica IDs to the node, and checks what it has done about the earlier ones.
    fn follow_placements(self: &Rc<Self>) {
        for (group, local) in self.groups.iter().enumerate() {
            let (revision, replica) =
                self.shared.group(group, |group| (group.placement.revision, group.placement.replica(self.number)));
            if local.revision.get() != revision {
                self.node.set_target(group, self.shared.group(group, |group| group.placement.target()));
                local.revision.set(revision);
            }
            self.node.renew(group, replica);

            if self.node.settled(group) && local.settled.replace(revision) != revision {
                self.check_settled(group);
            }

            let generation = self.node.store(group).generation();
            let previous = local.generation.replace(generation);
            if previous != generation {
                self.spawn(move |process| process.inspect_switch(group, previous));
            }
        }
    }

    /// Checks that a majority of a settled group's voters durably know its membership.
    fn check_settled(&self, group: usize) {
        let members = self.node.members(group);
        let index = members.changed_at();
        let informed = members.voters().filter(|voter| self.shared.knows_committed(voter.node().0 as u8, group, index));
        let is_latest = self.shared.group(group, |group| group.changed_at) == index;
        if is_latest && informed.count() <= members.voters().count() / 2 {
            let what = format!("node {} settles on membership change {index} before a majority knows it", self.number);
            self.env.violation("broken-promise", what);
        }
    }

    fn execute(&self, request: Request) -> Result<()> {
        match request {
            Request::Batch { client, number, key, calls } => self.answer(client, number, key, &calls),
            Request::CheckDatabases => self.check_databases()?,
            Request::Write { group, salt, ballast_bytes } => {
                self.as_leader(group, &|lead| self.write(group, lead, salt, ballast_bytes))?;
            }
            Request::Read { group, salt } => self.as_leader(group, &|lead| self.read(group, lead, salt))?,
            Request::Inspect { group } => self.inspect(group)?,
            Request::TransferLeader { group } => {
                self.node.raft().hand_over(GroupId::at(group), self.node.lead(group).unwrap_or_default());
            }
            Request::TakeLead { group } => self.node.raft().request_lead(GroupId::at(group)),
            // Only a replica that has data can find it corrupt.
            Request::Resync { group, .. } | Request::Discard { group } if self.node.progress(group).0 <= 1 => {}
            Request::Resync { group, is_unreadable } => {
                self.report_corrupt(group, RepairOrder::Copy);
                if is_unreadable {
                    self.shared.group(group, |group| group.without_copy.push(self.number));
                    self.node.raft().set_unreadable(GroupId::at(group));
                }
            }
            Request::Discard { group } => {
                self.shared.group(group, |group| group.without_copy.push(self.number));
                self.report_corrupt(group, RepairOrder::Discard);
                self.env.sleep(DISCARD_TIME);
                self.report_corrupt(group, RepairOrder::Copy);
            }
            Request::PeerExited(peer) => self.node.node_ended(NodeId(peer.into())),
            Request::Close => unreachable!("the main thread closes the node"),
        }
        Ok(())
    }

    /// If this node leads, starts a request. The second value delays leadership transfers until it is dropped.
    pub(super) fn admit(&self, group: usize) -> Option<(Confirmed, impl Send + use<>)> {
        let (lead, pin) = self.node.pin_lead(group)?;
        enforce("two-leaders", self.shared.replicas(group, |replicas| replicas.leads(self.number, lead.0)));
        let arrived = self.shared.acknowledged.tick();
        let committed = self.shared.group(group, |group| group.versions.committed());
        let members = self.node.members(group);
        let settled = self.node.settled(group).then_some(self.groups[group].revision.get());
        Some((Confirmed { group, lead, version: committed, write: None, arrived, committed, members, settled }, pin))
    }

    /// Asks a quorum to confirm `request`, checks the confirmation, and passes the outcome to `then`.
    pub(super) fn confirm(&self, request: Confirmed, then: impl FnOnce(Confirmation) + Send + 'static) {
        let Confirmed { group, lead, .. } = request;
        // The callback must be `Send`, so it reaches the checkers as an event.
        let on_confirmed = move |outcome| {
            if outcome == Confirmation::Reached {
                hooks::observe(&request);
            }
            then(outcome);
        };
        self.node.ask(group, lead, Box::new(on_confirmed));
    }

    /// If this node leads, runs `work` and requests confirmation of the version that it returns.
    fn as_leader(&self, group: usize, work: &dyn Fn(LeaderTerm) -> Result<Version>) -> Result<()> {
        let Some((mut request, pin)) = self.admit(group) else { return Ok(()) };
        let guard = self.groups[group].lock.lock();
        request.version = match work(request.lead) {
            Ok(version) => version,
            Err(_) if !self.node.holds(group, request.lead) => return Ok(()),
            Err(error) => return Err(error),
        };
        drop(guard);

        self.confirm(request, move |_| drop(pin));
        Ok(())
    }

    fn write(&self, group: usize, lead: LeaderTerm, salt: u64, ballast_bytes: u32) -> Result<Version> {
        let parent = data::version_of(&**self.node.store(group))?;
        let mut batch = WriteBatch::new();
        let change = |version, content: &mut [Version]| {
            batch = data::change(&mut Salted::new(salt), version, content, ballast_bytes);
        };
        let version = self.shared.group(group, |group| group.versions.derive(parent, change));
        self.node.store(group).write_under(lead, &mut batch)?;
        Ok(version)
    }

    /// Reports a group's current data as corrupt, so that the replica repairs it as `order` says.
    fn report_corrupt(&self, group: usize, order: RepairOrder) {
        self.node.raft().set_damaged(GroupId::at(group), Some(self.node.store(group).generation()), order);
    }

    fn read(&self, group: usize, lead: LeaderTerm, salt: u64) -> Result<Version> {
        let mut random = Salted::new(salt);
        let live: Arc<dyn Store> = self.node.store(group).clone();
        let store = if random.one_in(3) { live.freeze()? } else { live };
        let keys = self.shared.keys;
        let middle = random.below(keys as u64) as usize;
        let (from, to) = random.pick(&[(0, keys), (0, middle + 1), (middle, keys)]);

        let version = data::version_of(&*store)?;
        let content = self.shared.group(group, |group| group.versions.content(version));
        if let Some(difference) = data::difference(&*store, &content, from..to, random.one_in(2))?
            && self.node.holds(group, lead)
        {
            self.env
                .violation("wrong-read", format!("node {} serves version {version}, but {difference}", self.number));
        }
        Ok(version)
    }
}

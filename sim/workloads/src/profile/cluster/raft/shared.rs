//! State that survives node crashes. It is never borrowed across an environment call.

use super::observe::{ArmedCrash, Stage};
use super::placement::Placement;
use super::process::Process;
use super::slow_link::SlowLink;
use super::workload::{ClusterShape, Membership, RaftAction, RaftOp, RaftWorkload};
use crate::check::confirmed::Acknowledged;
use crate::check::errors::Complaint;
use crate::check::linear::Operation;
use crate::check::promise::{Durable, Lost};
use crate::check::replicas::Replicas;
use crate::check::versions::Versions;
use crate::profile::Counts;
use crate::profile::engine::workload::End;
use crate::profile::steps::{Segment, Step, split};
use aidb::Error;
use aidb_consensus::raft::format::State as LogState;
use aidb_consensus::raft::{GroupId, Members};
use aidb_env::Env;
use aidb_sim::runtime::env::tell;
use aidb_sim::runtime::net::SimNet;
use aidb_sim::runtime::nodes::durable_log_of;
use aidb_sim::runtime::scheduler::NODES_MAX;
use aidb_sim::{Simulated, roll};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::{Rc, Weak};
use std::sync::Arc;

/// The number of initial voters if the membership changes.
const INITIAL_NODES: u8 = 3;
/// The driver fiber's network address. Clients use the addresses above it.
pub(super) const DRIVER_ADDRESS: u8 = 100;

pub(super) struct Shared {
    /// Its node count includes the spare node.
    pub(super) shape: ClusterShape,
    pub(super) membership: Membership,
    /// The nodes up to this one are the initial voters, and the others join.
    pub(super) initial_nodes: u8,
    pub(super) segments: Vec<Segment<RaftOp, End>>,
    /// Whether the nodes open databases, which only batches of commands need.
    pub(super) has_databases: bool,
    pub(super) seed: u64,
    /// The number of keys in each group.
    pub(super) keys: usize,
    /// Tracks each node's Raft promises, including those on lost disks.
    pub(super) promises: Arc<Lost>,
    /// Tracks when each node last acknowledged a leader, and provides the run's logical clock.
    pub(super) acknowledged: Arc<Acknowledged>,
    state: RefCell<State>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) groups: Vec<Group>,
    /// The nodes that are in service.
    pub(super) nodes: Vec<u8>,
    /// The node that has yet to replace a wiped one.
    pub(super) spare: Option<u8>,
    /// Set while a node is being replaced, when no other step may change a target.
    pub(super) is_replacing: bool,
    /// The node that drops all messages from its peers.
    pub(super) lagging: Option<u8>,
    /// The nodes that exchange no messages with the others.
    pub(super) minority: Vec<u8>,
    /// The stage at which a node starts lagging, and that node if it is not the one that reaches the stage.
    pub(super) lags_at: Option<(Stage, Option<u8>)>,
    /// The default link connects no nodes.
    pub(super) slow_link: SlowLink,
    pub(super) crashes: Vec<(Stage, ArmedCrash)>,
    pub(super) chunk_kills: u32,
    /// The process on each node. A fiber on another node must not hold one across an environment call.
    pub(super) processes: [Weak<Process>; NODES_MAX + 1],
    /// The batches of commands on each key.
    pub(super) histories: BTreeMap<u8, Vec<Operation>>,
    pub(super) complaints: Vec<Complaint>,
    pub(super) counts: Counts,
    /// The nodes that have joined and are not recovering from a lost disk.
    pub(super) intact: BTreeSet<u8>,
    /// Set once the faults have stopped.
    pub(super) is_healing: bool,
    /// The nodes that are being kept down.
    pub(super) dead: Vec<u8>,
    /// Set at the end of the run, so that the nodes close and are no longer restarted.
    pub(super) is_over: bool,
}

pub(super) struct Group {
    pub(super) placement: Placement,
    pub(super) versions: Versions,
    replicas: Replicas,
    /// The index of the latest membership change that any replica has applied.
    pub(super) changed_at: u64,
    is_joint: bool,
    /// The nodes that were ever told to discard their data or to treat it as unreadable.
    pub(super) without_copy: Vec<u8>,
}

impl Group {
    /// Records that a replica has applied `members`, and returns whether it is the first to leave a joint state.
    pub(super) fn record_members(&mut self, members: &Members) -> bool {
        if members.changed_at() <= self.changed_at {
            return false;
        }
        self.changed_at = members.changed_at();
        std::mem::replace(&mut self.is_joint, members.is_joint())
    }
}

impl Shared {
    pub(super) fn new(workload: &RaftWorkload, seed: u64) -> Rc<Shared> {
        let RaftWorkload { shape, membership, ref steps } = *workload;
        let (initial_nodes, nodes, spare) = match membership {
            Membership::Fixed { .. } => (shape.nodes, shape.nodes, None),
            Membership::Changing { has_spare_node } => {
                let nodes = shape.nodes.clamp(INITIAL_NODES, NODES_MAX as u8 - 1);
                (INITIAL_NODES, nodes, has_spare_node.then_some(nodes + 1))
            }
        };
        let shape = ClusterShape { nodes: spare.unwrap_or(nodes), ..shape };

        let keys = [4, 12, 12, 12, 40, 40, 40, 200][roll(seed, "keys", 0) as usize % 8];
        let group = |_| Group {
            placement: Placement::new((1..=initial_nodes).collect()),
            versions: Versions::new(keys),
            replicas: Replicas::default(),
            changed_at: 0,
            is_joint: false,
            without_copy: Vec::new(),
        };
        let groups = (0..shape.groups).map(group).collect();

        let is_batch =
            |step: &_| matches!(step, Step::Client { op: RaftOp { action: RaftAction::Batch { .. }, .. }, .. });
        Rc::new(Shared {
            shape,
            membership,
            initial_nodes,
            segments: split(steps),
            has_databases: matches!(membership, Membership::Fixed { .. }) || steps.iter().any(is_batch),
            seed,
            keys,
            promises: Arc::new(Lost::new(shape.nodes.into(), shape.groups.into())),
            acknowledged: Arc::new(Acknowledged::new(shape.nodes.into(), shape.groups.into())),
            state: RefCell::new(State { groups, nodes: (1..=nodes).collect(), spare, ..State::default() }),
        })
    }

    pub(super) fn is_fixed(&self) -> bool {
        matches!(self.membership, Membership::Fixed { .. })
    }

    pub(super) fn net(&self, address: u8) -> SimNet {
        SimNet::new(address, self.shape.nodes)
    }

    /// Returns a node's data directory, which changes whenever the node loses its disk.
    pub(super) fn dir(&self, node: u8) -> PathBuf {
        format!("/disk{}", self.acknowledged.disks_lost()[usize::from(node) - 1]).into()
    }

    /// Records an error, to be matched against the injected faults when the run ends.
    pub(super) fn record_error(&self, what: String, error: &Error) {
        tell(|| format!("{what}: {error}"));
        self.with(|state| state.complaints.push(Complaint::new(what, error)));
    }

    pub(super) fn with<R>(&self, body: impl FnOnce(&mut State) -> R) -> R {
        body(&mut self.state.borrow_mut())
    }

    pub(super) fn group<R>(&self, group: usize, body: impl FnOnce(&mut Group) -> R) -> R {
        body(&mut self.state.borrow_mut().groups[group])
    }

    pub(super) fn replicas<R>(&self, group: usize, body: impl FnOnce(&mut Replicas) -> R) -> R {
        self.group(group, |group| body(&mut group.replicas))
    }

    pub(super) fn groups(&self) -> std::ops::Range<usize> {
        0..self.shape.groups.into()
    }

    pub(super) fn nodes(&self) -> Vec<u8> {
        self.with(|state| state.nodes.clone())
    }

    pub(super) fn process(&self, node: u8) -> Option<Rc<Process>> {
        self.with(|state| state.processes[usize::from(node)].upgrade())
    }

    pub(super) fn are_partitioned(&self, first: u8, second: u8) -> bool {
        self.with(|state| state.minority.contains(&first) != state.minority.contains(&second))
    }

    /// Returns whether any step's action satisfies `is_wanted`.
    pub(super) fn has_action(&self, is_wanted: impl Fn(&RaftAction) -> bool) -> bool {
        let mut steps = self.segments.iter().flat_map(|segment| segment.clients.iter().flatten());
        steps.any(|(_, op)| is_wanted(&op.action))
    }

    /// Returns the nodes that claim to lead `group`, including deposed leaders that have not noticed yet.
    pub(super) fn leaders(&self, group: usize) -> Vec<u8> {
        let mut nodes = self.nodes();
        nodes.retain(|node| self.process(*node).is_some_and(|process| process.node.lead(group).is_some()));
        nodes
    }

    /// Returns the only node that may discard the group's data. There is none if disks are lost, because the two
    /// faults together could destroy the last copy.
    pub(super) fn discarding(&self, group: usize) -> Option<u8> {
        matches!(self.membership, Membership::Changing { has_spare_node: false })
            .then_some(1 + group as u8 % INITIAL_NODES)
    }

    /// Returns the group's state in the part of a node's log that survives a power loss.
    pub(super) fn durable_state(&self, node: u8, group: usize) -> Option<LogState> {
        let read = |files: &[&[u8]]| Durable::read(files.iter().copied());
        let durable = match self.process(node) {
            Some(process) => process.transport.durable(),
            None => durable_log_of(node, &self.dir(node).join("raft"), read),
        };
        durable.state(GroupId::at(group))
    }

    /// Returns whether `node` would still know after a power loss that the entry at `index` is committed.
    pub(super) fn knows_committed(&self, node: u8, group: usize, index: u64) -> bool {
        self.durable_state(node, group).is_some_and(|state| state.hard.commit.max(state.base.index) >= index)
    }
}

/// Ends the run if a checker has failed.
pub(super) fn enforce(kind: &str, verdict: Result<(), String>) {
    if let Err(message) = verdict {
        Env::current().violation(kind, message);
    }
}

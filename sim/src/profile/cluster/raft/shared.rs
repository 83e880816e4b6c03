//! State that survives node crashes. It is never borrowed across an environment call.

use super::observe::{ArmedCrash, Stage};
use super::placement::Placement;
use super::process::Process;
use super::slow_link::SlowLink;
use super::workload::{RaftOp, RaftWorkload};
use crate::check::promise::Durable;
use crate::check::replicas::Replicas;
use crate::check::versions::Versions;
use crate::profile::cluster::shared::{self as cluster, disk};
use crate::profile::cluster::workload::ClusterShape;
use crate::profile::engine::workload::End;
use crate::profile::steps::{Segment, split};
use crate::runtime::scheduler::NODES_MAX;
use crate::{SimEnv, roll};
use aidb::raft::format::State as LogState;
use aidb::raft::{GroupId, Members};
use std::cell::RefCell;
use std::rc::{Rc, Weak};

/// The nodes up to this one are the initial voters, and the others join.
pub(super) const INITIAL_NODES: u8 = 3;

pub(super) struct Shared {
    /// The checkers and counters of the whole profile. Its node count includes the spare node.
    pub(super) cluster: Rc<cluster::Shared>,
    pub(super) segments: Vec<Segment<RaftOp, End>>,
    has_spare_node: bool,
    pub(super) seed: u64,
    /// The number of keys in each group.
    pub(super) keys: usize,
    state: RefCell<State>,
}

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
    /// The stage at which a node starts lagging, and that node if it is not the one that reaches the stage.
    pub(super) lags_at: Option<(Stage, Option<u8>)>,
    /// The default link connects no nodes.
    pub(super) slow_link: SlowLink,
    pub(super) crashes: Vec<(Stage, ArmedCrash)>,
    /// The process on each node. A fiber on another node must not hold one across an environment call.
    pub(super) processes: [Weak<Process>; NODES_MAX + 1],
}

pub(super) struct Group {
    pub(super) placement: Placement,
    pub(super) versions: Versions,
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
        let RaftWorkload { shape, has_spare_node, ref steps } = *workload;
        let nodes = shape.nodes.clamp(INITIAL_NODES, NODES_MAX as u8 - 1);
        let spare = has_spare_node.then_some(nodes + 1);
        let keys = [4, 12, 12, 12, 40, 40, 40, 200][roll(seed, "keys", 0) as usize % 8];
        let group = |_| Group {
            placement: Placement::new((1..=INITIAL_NODES).collect()),
            versions: Versions::new(keys),
            changed_at: 0,
            is_joint: false,
            without_copy: Vec::new(),
        };

        let state = State {
            groups: (0..shape.groups).map(group).collect(),
            nodes: (1..=nodes).collect(),
            spare,
            is_replacing: false,
            lagging: None,
            lags_at: None,
            slow_link: SlowLink::default(),
            crashes: Vec::new(),
            processes: Default::default(),
        };
        let cluster = cluster::Shared::new(ClusterShape { nodes: spare.unwrap_or(nodes), ..shape }, seed);
        Rc::new(Shared { cluster, segments: split(steps), has_spare_node, seed, keys, state: RefCell::new(state) })
    }

    pub(super) fn with<R>(&self, body: impl FnOnce(&mut State) -> R) -> R {
        body(&mut self.state.borrow_mut())
    }

    pub(super) fn group<R>(&self, group: usize, body: impl FnOnce(&mut Group) -> R) -> R {
        body(&mut self.state.borrow_mut().groups[group])
    }

    pub(super) fn replicas<R>(&self, group: usize, body: impl FnOnce(&mut Replicas) -> R) -> R {
        self.cluster.with(|state| body(state.replicas.entry(group).or_default()))
    }

    pub(super) fn groups(&self) -> std::ops::Range<usize> {
        0..self.cluster.shape.groups.into()
    }

    pub(super) fn nodes(&self) -> Vec<u8> {
        self.with(|state| state.nodes.clone())
    }

    pub(super) fn process(&self, node: u8) -> Option<Rc<Process>> {
        self.with(|state| state.processes[usize::from(node)].upgrade())
    }

    /// Returns the nodes that claim to lead `group`, including deposed leaders that have not noticed yet.
    pub(super) fn leaders(&self, group: usize) -> Vec<u8> {
        let mut nodes = self.nodes();
        nodes.retain(|node| self.process(*node).is_some_and(|process| process.node.lead(group).is_some()));
        nodes
    }

    /// Returns the only node that may discard the group's data. There is none if nodes are wiped, because the two
    /// faults together could destroy the last copy.
    pub(super) fn discarding(&self, group: usize) -> Option<u8> {
        (!self.has_spare_node).then_some(1 + group as u8 % INITIAL_NODES)
    }

    /// Returns the group's state in the part of a node's log that survives a power loss.
    pub(super) fn durable_state(&self, node: u8, group: usize) -> Option<LogState> {
        let read = |files: &[&[u8]]| Durable::read(files.iter().copied());
        let durable = match self.process(node) {
            Some(process) => process.transport.durable(),
            None => SimEnv::RUNNING.durable_log_of(node, &disk(0).join("raft"), read),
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
        SimEnv::RUNNING.violation(kind, message);
    }
}

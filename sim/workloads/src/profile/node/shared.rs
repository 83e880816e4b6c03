//! State that survives node crashes: what the operator knows about each node, and the history for the checkers.
//!
//! The state is confined to the world's OS thread and is never borrowed across an environment call.

use super::admin_requests::FailoverOrder;
use super::backups::TargetCopy;
use super::case::{FOLLOWER, MASTER, Metadata, Procedure, Topology, Workload};
use super::corruption::DamagedFile;
use crate::check::cut::Increment;
use crate::check::evidence::Time;
use crate::check::register::Register;
use crate::check::server::ServerModel;
use crate::profile::steps::StepId;
use aidb_redis::command::{Databases, Store};
pub(super) use aidb_sim::host::world;
use aidb_sim::runtime::disk::DiskState;
use aidb_sim::runtime::exemptions::{Cause, Lasts, Nodes, add_exemption};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Weak};

/// A shared handle to a run's workload and mutable state.
#[derive(Clone)]
pub(super) struct Shared(Rc<(Workload, RefCell<State>)>);

/// How a node joined its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Origin {
    #[default]
    Initial,
    JoinedByFlag,
    Met,
}

/// What the operator knows about a node.
#[derive(Default)]
pub(super) struct NodeState {
    pub(super) origin: Origin,
    /// How many times the node has started.
    pub(super) starts: u64,
    /// When the node last started.
    pub(super) started_ns: u64,
    /// Whether the node's next process uses an older release's protocol.
    pub(super) is_old: bool,
    /// Whether the node is currently downgraded, and whether it ever was.
    pub(super) is_downgraded: bool,
    pub(super) was_ever_downgraded: bool,
    pub(super) is_running: bool,
    /// Whether the process has received a termination signal.
    pub(super) is_stopping: bool,
    /// The time of the last attempt to stop the process.
    pub(super) stop_requested_ns: u64,
    /// The earliest simulated time at which the node may restart.
    pub(super) down_until_ns: u64,
    /// The number of `SHUTDOWN` requests not yet matched by an exit.
    pub(super) shutdowns: u32,
    /// The number of in-flight `SHUTDOWN NOSAVE` requests, and whether the process may have accepted one.
    pub(super) open_nosaves: u32,
    pub(super) skips_last_save: bool,
    /// Settings changed by the operator, which persist across restarts.
    pub(super) changed_settings: BTreeMap<String, String>,
    pub(super) is_changing_durability: bool,
    /// Keys that only killed clients write to, and that must therefore no longer change.
    pub(super) fenced_keys: Vec<String>,
    /// A corrupted file that the operator restores if the server refuses to start.
    pub(super) damaged_file: Option<DamagedFile>,
    /// If the node must restore a backup at its next startup, when that backup was requested.
    pub(super) restores_backup_of: Option<Time>,
    /// The number of `CLUSTER FORGET` requests for this node that were not rejected, and whether one succeeded.
    pub(super) open_forgets: u32,
    pub(super) is_forgotten: bool,
    /// The node name used in the latest `CLUSTER FORGET`.
    pub(super) forgotten_name: String,
    /// Whether the node has exited permanently after being removed from the cluster.
    pub(super) is_retired: bool,
    /// A replacement disk to install at the next startup.
    pub(super) next_disk: Option<DiskState>,
    /// A copy of the disk taken before the last startup.
    pub(super) older_disk: Option<DiskState>,
    /// Whether the directory was ever replaced, and whether the replacement was an older copy.
    pub(super) is_replaced: bool,
    pub(super) is_restored: bool,
    /// Whether the node has been seen serving from its current directory.
    pub(super) has_served: bool,
    /// Whether the node led any group at the last health check, and whether it hosted any replicas.
    pub(super) leads: bool,
    pub(super) has_copies: bool,
    /// The master that this node should replicate from.
    pub(super) master: Option<u8>,
    /// The most recent exit error, for use in failure reports.
    pub(super) last_error: Option<String>,
    /// Whether the operator has given the node settings that it must refuse.
    pub(super) is_misconfigured: bool,
    /// Whether the next start gets `--confirm storage`.
    pub(super) confirms_storage: bool,
    /// The process's databases and, in a cluster, each group's applied data.
    pub(super) databases: Vec<Weak<Databases>>,
    pub(super) applied: Vec<Rc<AppliedData>>,
}

type AppliedData = dyn Fn() -> Option<Arc<dyn Store>>;

impl NodeState {
    /// Returns whether the operator considers this node a member.
    pub(super) fn is_member(&self) -> bool {
        !self.is_retired && !self.is_forgotten
    }

    /// Returns whether the node was forgotten but has not yet exited permanently.
    pub(super) fn is_leaving(&self) -> bool {
        self.is_forgotten && !self.is_retired
    }

    /// Returns whether this is a new node that may still be waiting to be admitted.
    pub(super) fn may_wait_to_join(&self) -> bool {
        self.origin != Origin::Initial && !self.has_served
    }
}

/// The mutable state of a run.
#[derive(Default)]
pub(super) struct State {
    /// Indexed by node number minus one.
    pub(super) nodes: Vec<NodeState>,
    /// A disk that contains the configuration files but no data.
    pub(super) blank_disk: Option<DiskState>,
    /// Whether all nodes have been seen healthy since an operator last stopped, forgot or replaced one.
    pub(super) is_healthy: bool,
    /// When an operator last finished changing replication roles.
    pub(super) roles_changed_ns: u64,
    /// Whether a server may have lost writes that it had sent, or its replication history, without a disk fault.
    pub(super) may_have_lost_history: bool,
    /// Whether a replaced directory may still lack data.
    pub(super) is_replacing: bool,
    /// Whether empty nodes are receiving the initial data of a restored or recovered cluster.
    pub(super) is_bootstrapping: bool,
    /// The number of node removals and disk replacements so far.
    pub(super) removals: u64,
    /// The nodes whose wall clocks have jumped, each with its start count at the time.
    pub(super) stepped: BTreeMap<u8, u64>,
    pub(super) is_over: bool,
    /// The number of clients that write continuously, and whether they have been told to stop.
    pub(super) background_writers: u32,
    pub(super) has_stopped_clients: bool,
    /// The background writers rest while the nodes' replication offsets are compared.
    pub(super) is_pulse_paused: bool,
    /// Whether the faults have ended.
    pub(super) is_healing: bool,
    /// Hit counts per coverage point.
    pub(super) visits: BTreeMap<&'static str, u32>,
    /// The number of power losses injected to verify durability guarantees.
    pub(super) probes: u32,
    /// Whether a write burst triggered by a coverage point or operator is running.
    pub(super) has_burst: bool,

    pub(super) standby: super::standby::Standby,
    /// Whether the cluster follows a master that the model does not know.
    pub(super) has_foreign_data: bool,
    pub(super) model: ServerModel,
    /// The replica checker for each group.
    #[cfg(target_os = "linux")]
    pub(super) replicas: BTreeMap<u32, crate::check::replicas::Replicas>,
    #[cfg(target_os = "linux")]
    pub(super) leases: crate::check::metadata::MetadataLeases,
    /// Connections with outstanding replies, each with its node and that node's start count.
    pub(super) unanswered: Vec<((u8, u64), super::client::Connection)>,
    pub(super) increments: Vec<Increment>,
    /// Saved RDB files, each with the time at which it was requested.
    pub(super) backups: Vec<(Time, Vec<u8>)>,
    pub(super) targets: Vec<TargetCopy>,
    /// Number of `BACKUP ANEW` requests that may still arrive.
    pub(super) open_anews: u32,
    pub(super) failovers: Vec<FailoverOrder>,
    /// The procedures to follow once the faults have stopped, each with its step, node and interruption.
    pub(super) procedures: Vec<((StepId, u8), Procedure, Option<u32>)>,
    /// How many times a cluster node has become a group's leader.
    pub(super) elections: u64,
    /// When a leader was last waiting to transfer a group to its preferred leader.
    pub(super) transfer_pending_at_ns: u64,
    /// Metadata registers, keyed by kind and node. Shared metadata uses node 0.
    pub(super) registers: BTreeMap<(Metadata, u8), Register>,
}

impl State {
    /// Advances the logical clock and returns the new timestamp.
    pub(super) fn tick(&mut self) -> Time {
        self.model.tick()
    }

    pub(super) fn node(&mut self, node: u8) -> &mut NodeState {
        &mut self.nodes[usize::from(node) - 1]
    }

    /// Returns the nodes that satisfy `predicate`.
    pub(super) fn nodes_where(&self, predicate: impl Fn(&NodeState) -> bool) -> Vec<u8> {
        (1..).zip(&self.nodes).filter(|(_, state)| predicate(state)).map(|(node, _)| node).collect()
    }

    /// Picks a member through which `new_node` can join, rotating with each `attempt`.
    pub(super) fn contact(&self, new_node: u8, attempt: u64) -> u8 {
        let mut others = self.members();
        others.retain(|node| *node != new_node);
        let first = attempt as usize % others.len();
        others.rotate_left(first);

        let risk = |node: &u8| {
            let node_state = &self.nodes[usize::from(*node) - 1];
            // Avoid nodes that may still be joining, or that an unanswered `CLUSTER FORGET` may have removed.
            (node_state.may_wait_to_join(), node_state.open_forgets > 0)
        };
        others.into_iter().min_by_key(risk).expect("a cluster has another node")
    }

    /// Lists the nodes that the operator considers members.
    pub(super) fn members(&self) -> Vec<u8> {
        self.nodes_where(NodeState::is_member)
    }

    /// Records that an operator is taking a node out of service. This counts as an outage unless all nodes are healthy,
    /// because a second missing node may cost quorum.
    pub(super) fn note_interruption(&mut self) {
        if !self.is_healthy {
            add_exemption(Cause::Outage, Nodes::All, Lasts::UntilHealthy);
        }
        self.is_healthy = false;
    }
}

impl Shared {
    pub(super) fn new(workload: &Workload) -> Shared {
        let groups = match workload.topology {
            Topology::Cluster { groups, .. } => Some(groups.into()),
            Topology::Single | Topology::Replicas(_) => None,
        };
        let mut state = State::default();
        state.model.configure(groups, workload.topology.has_replicas());
        Shared(Rc::new((workload.clone(), RefCell::new(state))))
    }

    pub(super) fn workload(&self) -> &Workload {
        &self.0.0
    }

    pub(super) fn topology(&self) -> Topology {
        self.workload().topology
    }

    /// Runs `body` on the state.
    pub(super) fn with<R>(&self, body: impl FnOnce(&mut State) -> R) -> R {
        body(&mut self.0.1.borrow_mut())
    }

    /// Runs `body` on a node's state.
    pub(super) fn node<R>(&self, node: u8, body: impl FnOnce(&mut NodeState) -> R) -> R {
        self.with(|state| body(state.node(node)))
    }

    /// Returns the nodes that satisfy `predicate`.
    pub(super) fn nodes_where(&self, predicate: impl Fn(&NodeState) -> bool) -> Vec<u8> {
        self.with(|state| state.nodes_where(predicate))
    }

    /// Lists the nodes that the operator considers members.
    pub(super) fn members(&self) -> Vec<u8> {
        self.with(|state| state.members())
    }

    /// Returns a node's start count, which identifies its current process.
    pub(super) fn starts(&self, node: u8) -> u64 {
        self.node(node, |node_state| node_state.starts)
    }

    /// Returns whether a node is still running the process with start count `starts`.
    pub(super) fn still_runs(&self, node: u8, starts: u64) -> bool {
        self.node(node, |node_state| node_state.is_running && node_state.starts == starts)
    }

    /// Resolves a step's node selector to an actual node.
    pub(super) fn pick(&self, number: u8) -> u8 {
        let has_role = |node: &NodeState| match number {
            MASTER => node.master.is_none() && (node.leads || !self.topology().is_cluster()),
            FOLLOWER => node.has_copies && !node.leads && node.down_until_ns <= now_ns(),
            _ => true,
        };
        let mut nodes = self.nodes_where(|node| !node.is_retired && has_role(node));
        if nodes.is_empty() {
            nodes = self.nodes_where(|node| !node.is_retired);
        }
        nodes[usize::from(number.saturating_sub(1)) % nodes.len()]
    }
}

/// Returns the simulated time.
pub(super) fn now_ns() -> u64 {
    world().core.borrow().now_ns
}

/// Returns the simulated time `ms` milliseconds from now.
pub(super) fn ns_after(ms: u32) -> u64 {
    now_ns() + u64::from(ms) * 1_000_000
}

//! State that survives node crashes: client calls and replies, and observations from all nodes.
//!
//! The state is confined to the world's OS thread and is never borrowed across an environment call.

use super::case::{Op, Workload};
use crate::check::confirmed::Acknowledged;
use crate::check::errors::Complaint;
use crate::check::evidence::Time;
use crate::check::linear::Operation;
use crate::check::promise::Lost;
use crate::check::replicas::Replicas;
use crate::profile::Counts;
use crate::profile::engine::case::End;
use crate::profile::steps::{Segment, segments};
use crate::runtime::env::tell;
use crate::{SimEnv, roll};
use aidb::Error;
use aidb::cluster::Node;
use aidb::env::NodeId;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Returns a node's data directory, given how many disks it has lost.
pub(super) fn disk(lost: u64) -> PathBuf {
    PathBuf::from(format!("/disk{lost}"))
}

/// The plan and the state of a run.
pub(super) struct Shared {
    pub(super) workload: Workload,
    pub(super) segments: Vec<Segment<Op, End>>,
    seed: u64,
    /// The promises of the nodes, which outlive their disks.
    pub(super) promises: Arc<Lost>,
    /// When the nodes have acknowledged their leaders.
    pub(super) acknowledged: Arc<Acknowledged>,
    state: RefCell<State>,
}

/// The mutable state of a run.
#[derive(Default)]
pub(super) struct State {
    clock: Time,
    /// The operations on each key.
    pub(super) histories: BTreeMap<u8, Vec<Operation>>,
    /// The observed replicas of each group.
    pub(super) replicas: BTreeMap<usize, Replicas>,
    pub(super) complaints: Vec<Complaint>,
    pub(super) counts: Counts,
    /// The running nodes.
    pub(super) running: BTreeMap<u8, Weak<Node<SimEnv>>>,
    /// Nodes with all their promised data, on which the others can rely.
    pub(super) sound: BTreeSet<u8>,
    /// Whether disks are no longer lost.
    pub(super) is_healing: bool,
    /// Nodes that must not start for now.
    pub(super) dead: Vec<u8>,
    /// Whether ended nodes stay down.
    pub(super) is_over: bool,
}

impl Shared {
    pub(super) fn new(workload: &Workload, seed: u64) -> Rc<Shared> {
        let segments = segments(workload);
        let workload = workload.clone();
        let promises = Arc::new(Lost::new(workload.nodes.into(), workload.groups.into()));
        let acknowledged = Arc::new(Acknowledged::new(workload.nodes.into(), workload.groups.into()));
        Rc::new(Shared { workload, segments, seed, promises, acknowledged, state: RefCell::default() })
    }

    /// Runs `body` on the state.
    pub(super) fn with<R>(&self, body: impl FnOnce(&mut State) -> R) -> R {
        body(&mut self.state.borrow_mut())
    }

    /// Returns the node that a client asks after `node`.
    pub(super) fn next_node(&self, node: u8) -> u8 {
        node % self.workload.nodes + 1
    }

    /// Advances the logical clock and returns the new timestamp.
    pub(super) fn tick(&self) -> Time {
        self.with(|state| {
            state.clock += 1;
            state.clock
        })
    }

    /// Returns the data directory of a node that is about to start. Sometimes it starts with a new disk, which is
    /// another directory here.
    ///
    /// A new disk requires that all others have theirs. Otherwise no node could tell which data was lost.
    pub(super) fn dir(&self, node: u8, starts: u64) -> PathBuf {
        let is_drawn = roll(self.seed, "new disk", starts) % 100 < u64::from(self.workload.new_disk_percent);
        self.with(|state| {
            let are_others_sound = (1..=self.workload.nodes).all(|of| of == node || state.sound.contains(&of));
            let is_lost = is_drawn && are_others_sound && !state.is_healing;
            if is_lost {
                state.sound.remove(&node);
                self.acknowledged.lose_disk(node);
                self.promises.lose(NodeId(node.into()));
            }
        });
        disk(self.acknowledged.disks_lost()[usize::from(node) - 1])
    }

    /// Returns how long a node stays down after it has ended: a pure function of the number of starts.
    pub(super) fn away(&self, starts: u64) -> Duration {
        let max = u64::from(self.workload.away_ms_max).max(1);
        Duration::from_millis(roll(self.seed, "away", starts) % max)
    }

    /// Records an error, to be matched against the injected faults when the run ends.
    pub(super) fn record_error(&self, what: String, error: &Error) {
        tell(|| format!("{what}: {error}"));
        self.with(|state| state.complaints.push(Complaint::new(what, error)));
    }
}

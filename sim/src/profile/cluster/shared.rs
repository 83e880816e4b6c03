//! State that survives node crashes: client calls and replies, and observations from all nodes.
//!
//! The state is confined to the world's OS thread and is never borrowed across an environment call.

use super::workload::ClusterShape;
use crate::check::confirmed::Acknowledged;
use crate::check::errors::Complaint;
use crate::check::evidence::Time;
use crate::check::linear::Operation;
use crate::check::promise::Lost;
use crate::check::replicas::Replicas;
use crate::profile::Counts;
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

/// The settings and mutable state that a run's fibers share.
pub(super) struct Shared {
    pub(super) shape: ClusterShape,
    seed: u64,
    /// Tracks each node's Raft promises, including those on lost disks.
    pub(super) promises: Arc<Lost>,
    /// Tracks when each node last acknowledged a leader.
    pub(super) acknowledged: Arc<Acknowledged>,
    state: RefCell<State>,
}

/// Mutable run state.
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
    /// Nodes that are not recovering from a lost disk.
    pub(super) sound: BTreeSet<u8>,
    /// Set in the final recovery phase, when no more disks are lost.
    pub(super) is_healing: bool,
    /// Nodes that are being kept down.
    pub(super) dead: Vec<u8>,
    /// Set at the end of the run, so that nodes are no longer restarted.
    pub(super) is_over: bool,
}

impl Shared {
    pub(super) fn new(shape: ClusterShape, seed: u64) -> Rc<Shared> {
        let promises = Arc::new(Lost::new(shape.nodes.into(), shape.groups.into()));
        let acknowledged = Arc::new(Acknowledged::new(shape.nodes.into(), shape.groups.into()));
        Rc::new(Shared { shape, seed, promises, acknowledged, state: RefCell::default() })
    }

    /// Runs `body` on the state.
    pub(super) fn with<R>(&self, body: impl FnOnce(&mut State) -> R) -> R {
        body(&mut self.state.borrow_mut())
    }

    /// Returns the node that a client asks after `node`.
    pub(super) fn next_node(&self, node: u8) -> u8 {
        node % self.shape.nodes + 1
    }

    /// Advances the logical clock and returns the new timestamp.
    pub(super) fn tick(&self) -> Time {
        self.with(|state| {
            state.clock += 1;
            state.clock
        })
    }

    /// Returns the data directory for a node that is about to start. Sometimes returns a fresh directory to simulate a
    /// replaced disk.
    ///
    /// A disk is replaced only if all other nodes are intact, because otherwise no node could tell which data was lost.
    pub(super) fn dir(&self, node: u8, starts: u64, new_disk_percent: u8) -> PathBuf {
        let is_selected = roll(self.seed, "new disk", starts) % 100 < u64::from(new_disk_percent);
        self.with(|state| {
            let are_peers_intact = (1..=self.shape.nodes).all(|peer| peer == node || state.sound.contains(&peer));
            let is_lost = is_selected && are_peers_intact && !state.is_healing;
            if is_lost {
                state.sound.remove(&node);
                self.acknowledged.lose_disk(node);
                self.promises.lose(NodeId(node.into()));
            }
        });
        disk(self.acknowledged.disks_lost()[usize::from(node) - 1])
    }

    /// Returns a node's downtime before it restarts, derived deterministically from `starts`.
    pub(super) fn away(&self, starts: u64) -> Duration {
        let max = u64::from(self.shape.downtime_ms_max).max(1);
        Duration::from_millis(roll(self.seed, "away", starts) % max)
    }

    /// Records an error, to be matched against the injected faults when the run ends.
    pub(super) fn record_error(&self, what: String, error: &Error) {
        tell(|| format!("{what}: {error}"));
        self.with(|state| state.complaints.push(Complaint::new(what, error)));
    }
}

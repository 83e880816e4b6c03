//! Seeds whose topology and scenario are fixed, while their clients, settings and schedule stay random.

use super::case::{Topology, Workload};
use super::procedures;
use crate::base::chooser::Salted;
use crate::profile::Profile;

/// The modulus and remainder that select the seeds for operator procedures.
const SEEDS_PER_TURN: u64 = 20;
const REMAINDER: u64 = 18;

const PAIR: Topology = Topology::Replicas(2);
const CLUSTER: Topology = Topology::Cluster { nodes: 3, groups: 1 };
const SHARDED: Topology = Topology::Cluster { nodes: 3, groups: 2 };

/// Rewrites a generated workload so that it contains a scenario.
type Stage = fn(&mut Workload, &mut Salted);

/// The choices that are fixed for a seed.
#[derive(Clone, Copy)]
pub(super) struct Staging {
    pub(super) topology: Topology,
    /// Whether the run has no random faults.
    pub(super) is_gentle: bool,
    pub(super) stage: Stage,
}

fn is_supported(topology: Topology) -> bool {
    cfg!(target_os = "linux") || !topology.is_cluster()
}

pub(super) fn of(profile: Profile, seed: u64) -> Option<Staging> {
    let turn = seed / SEEDS_PER_TURN;
    let topology = match profile {
        Profile::Redis => Topology::Single,
        Profile::Replica => PAIR,
        _ => [CLUSTER, Topology::Single, SHARDED, PAIR][(turn % 4) as usize],
    };
    let staging = Staging { topology, is_gentle: turn % 3 != 2, stage: procedures::stage };
    (seed % SEEDS_PER_TURN == REMAINDER && is_supported(topology)).then_some(staging)
}

//! Selects the seeds that follow operator procedures, and fixes their topology.

use super::case::Topology;
use crate::profile::Profile;

/// The modulus and remainder that select these seeds.
const SEEDS_PER_TURN: u64 = 20;
const REMAINDER: u64 = 18;

const PAIR: Topology = Topology::Replicas(2);
const TOPOLOGIES: [Topology; 4] =
    [Topology::Cluster { nodes: 3, groups: 1 }, Topology::Single, Topology::Cluster { nodes: 3, groups: 2 }, PAIR];

/// The choices that are fixed for a seed.
#[derive(Clone, Copy)]
pub(super) struct Staging {
    pub(super) topology: Topology,
    /// Whether the run has no random faults.
    pub(super) is_gentle: bool,
}

pub(super) fn of(profile: Profile, seed: u64) -> Option<Staging> {
    if seed % SEEDS_PER_TURN != REMAINDER {
        return None;
    }

    let turn = seed / SEEDS_PER_TURN;
    let topology = match profile {
        Profile::Redis => Topology::Single,
        Profile::Replica => PAIR,
        _ => TOPOLOGIES[turn as usize % TOPOLOGIES.len()],
    };
    (cfg!(target_os = "linux") || !topology.is_cluster()).then_some(Staging { topology, is_gentle: turn % 3 != 2 })
}

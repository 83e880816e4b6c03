//! [`Profile`]: the names of the workloads, and the calls that dispatch on them.

use super::{Workload, aof, cluster, engine, node, replicated, txn};
use aidb_sim::WorldConfig;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

/// The part of AiDb to simulate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Profile {
    /// The LSM engine and its WAL, under crashes, disk faults and concurrent clients.
    #[default]
    Engine,
    /// The record log and its archive, under crashes, disk and archive faults, and concurrent clients and readers.
    Aof,
    /// Concurrent transactions on the engine.
    Txn,
    /// Raft replication with fixed membership, under crashes, disk faults and network faults.
    Cluster,
    /// Raft replication under constant membership changes, with tiny logs.
    Raft,
    /// A replicated map, against a model.
    Replicated,
    /// The single-server subset of [`Node`](Profile::Node).
    Redis,
    /// The master-replica subset of [`Node`](Profile::Node).
    Replica,
    /// The whole server with clients and operators: alone, with replicas, or as a cluster.
    Node,
}

impl Profile {
    /// Every profile.
    pub const ALL: &'static [Profile] = &[
        Profile::Engine,
        Profile::Aof,
        Profile::Txn,
        Profile::Cluster,
        Profile::Raft,
        Profile::Replicated,
        Profile::Redis,
        Profile::Replica,
        Profile::Node,
    ];

    /// Returns the name used on the command line and in cases.
    pub fn name(self) -> &'static str {
        match self {
            Profile::Engine => "engine",
            Profile::Aof => "aof",
            Profile::Txn => "txn",
            Profile::Cluster => "cluster",
            Profile::Raft => "raft",
            Profile::Replicated => "replicated",
            Profile::Redis => "redis",
            Profile::Replica => "replica",
            Profile::Node => "node",
        }
    }

    pub(crate) fn runs_server(self) -> bool {
        self == Profile::Node || self.is_part()
    }

    /// Returns whether this profile is a subset of another.
    pub(crate) fn is_part(self) -> bool {
        matches!(self, Profile::Redis | Profile::Replica)
    }

    /// Generates the world and the workload of `seed`.
    pub(crate) fn generate(self, seed: u64, planted: &BTreeSet<String>) -> (WorldConfig, Workload) {
        match self {
            Profile::Engine => erase(engine::generate(seed, planted)),
            Profile::Aof => erase(aof::generate(seed, planted)),
            Profile::Txn => erase(txn::generate(seed, planted)),
            Profile::Cluster | Profile::Raft => erase(cluster::raft::generate(seed, planted, self == Profile::Raft)),
            Profile::Replicated => erase(replicated::generate(seed, planted)),
            Profile::Redis | Profile::Replica | Profile::Node => erase(node::generate(self, seed, planted)),
        }
    }

    /// Decodes a fuzzer's input. That of profile `engine` may describe a workload of `txn`, so this returns the profile too.
    pub(crate) fn decode(self, input: &[u8], planted: &BTreeSet<String>) -> (Profile, WorldConfig, Workload) {
        let (world, workload) = match self {
            Profile::Engine => erase(engine::decode(input, planted)),
            Profile::Aof => erase(aof::decode(input, planted)),
            Profile::Replicated => erase(replicated::from_bytes(input, planted)),
            _ => panic!("profile {self} has no fuzz target"),
        };
        let has_accounts = matches!(&workload, Workload::Engine(workload) if workload.has_accounts);
        (if has_accounts { Profile::Txn } else { self }, world, workload)
    }

    /// Returns the available planted bugs as `(name, description)` pairs.
    pub fn planted_bugs(self) -> Vec<(&'static str, &'static str)> {
        match self {
            Profile::Engine => [
                log_bugs(),
                engine_bugs(),
                aidb_engine::async_db::PLANTED_BUGS.to_vec(),
                engine::MAP_PLANTED_BUGS.to_vec(),
            ]
            .concat(),
            Profile::Aof => [log_bugs(), aidb_engine::aof::STORE_PLANTED_BUGS.to_vec()].concat(),
            Profile::Txn => aidb_engine::lsm::TXN_PLANTED_BUGS.to_vec(),
            Profile::Cluster => cluster::planted_bugs(),
            Profile::Raft => cluster::reconfiguration_bugs(),
            Profile::Replicated => replicated::planted_bugs(),
            Profile::Redis | Profile::Replica | Profile::Node => node::planted_bugs(self),
        }
    }

    /// Returns the profile's combination table, if it has one of its own.
    pub(crate) fn table(self) -> Option<crate::profile::table::Table> {
        match self {
            Profile::Engine => Some(engine::TABLE),
            Profile::Txn => Some(txn::TABLE),
            Profile::Aof => Some(aof::TABLE),
            Profile::Node => Some(node::TABLE),
            Profile::Cluster | Profile::Raft | Profile::Replicated | Profile::Redis | Profile::Replica => None,
        }
    }

    /// Returns the declared coverage points.
    pub fn marks(self) -> Vec<&'static str> {
        match self {
            Profile::Engine => {
                [aidb_engine::aof::MARKS, aidb_engine::lsm::MARKS, engine::LIBRARY_COVERAGE_POINTS].concat()
            }
            Profile::Aof => [aidb_engine::aof::MARKS, aidb_engine::aof::STORE_MARKS].concat(),
            Profile::Txn => aidb_engine::lsm::TXN_MARKS.to_vec(),
            Profile::Replicated | Profile::Redis | Profile::Replica => Vec::new(),
            Profile::Cluster => cluster::coverage_points(),
            Profile::Raft => [cluster::coverage_points(), vec![cluster::RENEWED]].concat(),
            Profile::Node => node::coverage_points(),
        }
    }
}

fn erase((world, workload): (WorldConfig, impl Into<Workload>)) -> (WorldConfig, Workload) {
    (world, workload.into())
}

/// Returns the planted log bugs that the profiles can detect. The engine and record store check for gaps themselves,
/// which masks `aof_gap_ignored`, so `tests/it/aof_scenarios.rs` covers that bug.
fn log_bugs() -> Vec<(&'static str, &'static str)> {
    aidb_engine::aof::PLANTED_BUGS.iter().copied().filter(|(bug, _)| *bug != "aof_gap_ignored").collect()
}

/// Returns the engine's planted bugs, except one that needs a MANIFEST with several edits. The repair test gets a closed
/// database, whose MANIFEST is one record, so `repair_scenarios.rs` covers that bug.
fn engine_bugs() -> Vec<(&'static str, &'static str)> {
    aidb_engine::lsm::PLANTED_BUGS.iter().copied().filter(|(bug, _)| *bug != "repair_trusts_damaged_manifest").collect()
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Profile {
    type Err = String;

    fn from_str(name: &str) -> Result<Profile, String> {
        Profile::ALL.iter().copied().find(|profile| profile.name() == name).ok_or_else(|| {
            let names: Vec<_> = Profile::ALL.iter().map(|profile| profile.name()).collect();
            format!("there is no profile '{name}'; available: {}", names.join(", "))
        })
    }
}

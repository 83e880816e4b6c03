//! [`Profile`]: the released names of the workloads, and the calls that dispatch on them.

use crate::case::Case;
use crate::profile::{Run, aof, cluster, engine, node, txn};
use crate::runtime::exemptions::RuleCounts;
use crate::runtime::knobs;
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

/// The part of AiDb to simulate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Profile {
    /// The LSM engine and its WAL, under crashes, disk faults and concurrent clients.
    #[default]
    Engine,
    /// The record log and its archive, under crashes, disk and archive faults, and concurrent clients and readers.
    Aof,
    /// Concurrent transactions on the engine.
    Txn,
    /// The single-server subset of [`Node`](Profile::Node).
    Redis,
    /// Raft replication under crashes, disk faults and network faults. Also runs the
    /// [`replicated`](crate::profile::replicated) cases.
    Cluster,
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
        Profile::Redis,
        Profile::Cluster,
        Profile::Replica,
        Profile::Node,
    ];

    /// Returns the name used on the command line and in cases.
    pub fn name(self) -> &'static str {
        match self {
            Profile::Engine => "engine",
            Profile::Aof => "aof",
            Profile::Txn => "txn",
            Profile::Redis => "redis",
            Profile::Cluster => "cluster",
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

    /// Returns whether this binary can run the profile. Only `sim-node` includes the server.
    pub fn can_run(self) -> bool {
        !self.runs_server() || node::Program::installed().is_some()
    }

    /// Returns the command line that runs this profile.
    pub(crate) fn command(self) -> &'static str {
        if self.runs_server() {
            "cargo run --profile sim -p aidb-sim-node --"
        } else {
            "cargo run --profile sim -p aidb-sim --"
        }
    }

    /// Builds the case for `seed`, with the `planted` bugs enabled.
    pub fn case(self, seed: u64, planted: &BTreeSet<String>) -> Case {
        match self {
            Profile::Engine => engine::case(seed, planted),
            Profile::Aof => aof::case(seed, planted),
            Profile::Txn => txn::case(seed, planted),
            Profile::Cluster => cluster::case(seed, planted),
            Profile::Redis | Profile::Replica | Profile::Node => super::node::case_of(self, seed, planted),
        }
    }

    /// Runs a case.
    pub fn run(self, case: &Case) -> Run {
        match self {
            Profile::Engine => knobs::vary(|| engine::run(case)),
            Profile::Aof => knobs::vary(|| aof::run(case)),
            Profile::Txn => knobs::vary(|| txn::run(case)),
            Profile::Cluster => cluster::run(case),
            Profile::Redis | Profile::Replica | Profile::Node => super::node::run(case),
        }
    }

    /// Like [`run`](Self::run), but also returns how often each rule with exemptions was applied. Only server profiles
    /// have such rules.
    #[cfg_attr(not(feature = "cli"), allow(dead_code, reason = "only the sweep command reports these counts"))]
    pub(crate) fn run_counting(self, case: &Case) -> (Run, RuleCounts) {
        if self.runs_server() { super::node::run_counting(case) } else { (self.run(case), RuleCounts::new()) }
    }

    /// Returns the available planted bugs as `(name, description)` pairs.
    pub fn planted_bugs(self) -> Vec<(&'static str, &'static str)> {
        match self {
            Profile::Engine => [
                log_bugs(),
                aidb_engine::lsm::PLANTED_BUGS.to_vec(),
                aidb_engine::async_db::PLANTED_BUGS.to_vec(),
                engine::MAP_PLANTED_BUGS.to_vec(),
            ]
            .concat(),
            Profile::Aof => [log_bugs(), aidb_engine::aof::STORE_PLANTED_BUGS.to_vec()].concat(),
            Profile::Txn => aidb_engine::lsm::TXN_PLANTED_BUGS.to_vec(),
            Profile::Cluster => cluster::planted_bugs(),
            Profile::Redis | Profile::Replica | Profile::Node => node::planted_bugs(self),
        }
    }

    /// Returns the profile's combination table, if it has one of its own.
    #[cfg(feature = "cli")]
    pub(crate) fn table(self) -> Option<crate::profile::table::Table> {
        match self {
            Profile::Engine => Some(engine::TABLE),
            Profile::Txn => Some(txn::TABLE),
            Profile::Aof => Some(aof::TABLE),
            Profile::Node => Some(node::TABLE),
            Profile::Redis | Profile::Cluster | Profile::Replica => None,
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
            Profile::Redis | Profile::Replica => Vec::new(),
            Profile::Cluster => cluster::coverage_points(),
            Profile::Node => node::coverage_points(),
        }
    }
}

/// Returns the planted log bugs that the profiles can detect. The engine and record store check for gaps themselves,
/// which masks `aof_gap_ignored`, so `tests/it/aof_scenarios.rs` covers that bug.
fn log_bugs() -> Vec<(&'static str, &'static str)> {
    aidb_engine::aof::PLANTED_BUGS.iter().copied().filter(|(bug, _)| *bug != "aof_gap_ignored").collect()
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
            let hint = match name {
                "raft" => ". Here, use `cluster` with seeds from 900000000000000",
                "replicated" => ". Here, use `cluster` with seeds from 1000000000000000",
                _ => "",
            };
            format!("there is no profile '{name}'; available: {}{hint}", names.join(", "))
        })
    }
}

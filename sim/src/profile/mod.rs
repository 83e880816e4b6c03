//! Profiles: the programs that run in the simulated world, and their checkers.
//!
//! A profile turns a seed into a [`Case`], which is plain data that determines everything, and a case into a [`Run`].
//! All other code, such as swarms, shrinking, enumeration and replay, works on cases alone. It only needs a
//! [`Workload`]'s steps, clients and shrinking candidates.
//!
//! | file | shared by all profiles |
//! |---|---|
//! | `steps.rs` | client steps, barriers and the `Work` trait |
//! | `table/` | the features, options and faults of each seed |
//! | `focus.rs` | focused seeds |
//! | `shared.rs` | state that survives a process: plan, progress, recorded errors; `Subject`, which a profile implements |
//! | `drive.rs` | the run: starts, crashes, the final open |
//! | `database.rs` | history recording and checking for database profiles |
//! | `walk.rs` | iterator scans |

pub mod aof;
pub mod cluster;
mod database;
mod drive;
pub mod engine;
mod focus;
pub mod node;
#[doc(hidden)]
pub mod redis;
#[doc(hidden)]
pub mod replica;
pub mod replicated;
mod shared;
pub mod steps;
pub(crate) mod table;
pub mod txn;
mod walk;

pub use crate::check::Counts;

use crate::Outcome;
use crate::case::Case;
use crate::runtime::exemptions::RuleCounts;
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::str::FromStr;
use steps::Work;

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
    /// Raft replication under crashes, disk faults and network faults. Also runs the [`replicated`] cases.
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
            Profile::Redis | Profile::Replica | Profile::Node => node::case_of(self, seed, planted),
        }
    }

    /// Runs a case.
    pub fn run(self, case: &Case) -> Run {
        match self {
            Profile::Engine => engine::run(case),
            Profile::Aof => aof::run(case),
            Profile::Txn => txn::run(case),
            Profile::Cluster => cluster::run(case),
            Profile::Redis | Profile::Replica | Profile::Node => node::run(case),
        }
    }

    /// Like [`run`](Self::run), but also returns how often each rule with exemptions was applied. Only server profiles
    /// have such rules.
    #[cfg_attr(not(feature = "cli"), allow(dead_code, reason = "only the sweep command reports these counts"))]
    pub(crate) fn run_counting(self, case: &Case) -> (Run, RuleCounts) {
        if self.runs_server() { node::run_counting(case) } else { (self.run(case), RuleCounts::new()) }
    }

    /// Returns the available planted bugs as `(name, description)` pairs.
    pub fn planted_bugs(self) -> Vec<(&'static str, &'static str)> {
        match self {
            Profile::Engine => [
                log_bugs(),
                aidb::lsm::PLANTED_BUGS.to_vec(),
                aidb::async_db::PLANTED_BUGS.to_vec(),
                engine::MAP_PLANTED_BUGS.to_vec(),
            ]
            .concat(),
            Profile::Aof => [log_bugs(), aidb::aof::STORE_PLANTED_BUGS.to_vec()].concat(),
            Profile::Txn => aidb::lsm::TXN_PLANTED_BUGS.to_vec(),
            Profile::Cluster => cluster::planted_bugs(),
            Profile::Redis | Profile::Replica | Profile::Node => node::planted_bugs(self),
        }
    }

    /// Returns the declared coverage points.
    pub fn marks(self) -> Vec<&'static str> {
        match self {
            Profile::Engine => [aidb::aof::MARKS, aidb::lsm::MARKS, engine::LIBRARY_MARKS].concat(),
            Profile::Aof => [aidb::aof::MARKS, aidb::aof::STORE_MARKS].concat(),
            Profile::Txn => aidb::lsm::TXN_MARKS.to_vec(),
            Profile::Redis | Profile::Replica => Vec::new(),
            Profile::Cluster => cluster::marks(),
            Profile::Node => node::marks(),
        }
    }
}

/// Returns the planted log bugs that the profiles can detect. The engine and record store check for gaps themselves,
/// which masks `aof_gap_ignored`, so `tests/it/aof_scenarios.rs` covers that bug.
fn log_bugs() -> Vec<(&'static str, &'static str)> {
    aidb::aof::PLANTED_BUGS.iter().copied().filter(|(bug, _)| *bug != "aof_gap_ignored").collect()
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

/// The workload of the process under test, as plain, shrinkable data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Workload {
    /// A workload for [`Profile::Engine`].
    Engine(engine::case::Workload),
    /// A workload for [`Profile::Aof`].
    Aof(aof::case::Workload),
    /// A workload for [`Profile::Txn`].
    Txn(txn::case::Workload),
    /// A workload for [`Profile::Cluster`].
    Cluster(cluster::case::Workload),
    /// A workload for [`Profile::Node`].
    Node(node::case::Workload),
    /// A [`Profile::Redis`] workload in the 0.1.0 format, which is converted to run under [`Profile::Node`].
    #[doc(hidden)]
    Redis(redis::case::Workload),
    /// A [`Profile::Replica`] workload in the 0.1.0 format, which is converted to run under [`Profile::Node`].
    #[doc(hidden)]
    Replica(replica::case::Workload),
}

/// Evaluates an expression on the inner workload, whichever variant it is.
macro_rules! with {
    ($self:expr, $workload:ident => $body:expr) => {
        match $self {
            Workload::Engine($workload) => $body,
            Workload::Aof($workload) => $body,
            Workload::Txn($workload) => $body,
            Workload::Cluster($workload) => $body,
            Workload::Node($workload) => $body,
            Workload::Redis($workload) => $body,
            Workload::Replica($workload) => $body,
        }
    };
}

/// Implements `From` for each profile's workload type.
macro_rules! from_workloads {
    ($($module:ident => $variant:ident),*) => {$(
        impl From<$module::case::Workload> for Workload {
            fn from(workload: $module::case::Workload) -> Workload {
                Workload::$variant(workload)
            }
        }
    )*};
}
from_workloads!(engine => Engine, aof => Aof, txn => Txn, cluster => Cluster, node => Node, redis => Redis, replica => Replica);

impl Workload {
    /// Parses a workload of `profile` from a case.
    ///
    /// # Errors
    /// Fails if `value` is not a valid workload for `profile`.
    pub fn read(profile: Profile, value: serde_json::Value) -> Result<Workload, String> {
        let is_legacy_format = value.get("topology").is_none();
        let read = match profile {
            Profile::Engine => serde_json::from_value(value).map(Workload::Engine),
            Profile::Aof => serde_json::from_value(value).map(Workload::Aof),
            Profile::Txn => serde_json::from_value(value).map(Workload::Txn),
            Profile::Cluster => serde_json::from_value(value).map(Workload::Cluster),
            Profile::Redis if is_legacy_format => serde_json::from_value(value).map(Workload::Redis),
            Profile::Replica if is_legacy_format => serde_json::from_value(value).map(Workload::Replica),
            Profile::Redis | Profile::Replica | Profile::Node => serde_json::from_value(value).map(Workload::Node),
        };
        read.map_err(|error| format!("not a workload of profile {profile}: {error}"))
    }

    /// Returns the profile that runs this workload.
    pub fn profile(&self) -> Profile {
        match self {
            Workload::Engine(_) => Profile::Engine,
            Workload::Aof(_) => Profile::Aof,
            Workload::Txn(_) => Profile::Txn,
            Workload::Cluster(_) => Profile::Cluster,
            Workload::Node(_) => Profile::Node,
            Workload::Redis(_) => Profile::Redis,
            Workload::Replica(_) => Profile::Replica,
        }
    }

    /// Returns whether the workload needs a binary that includes the server. See [`Profile::can_run`].
    pub fn needs_server(&self) -> bool {
        match self {
            Workload::Cluster(workload) => workload.needs_server(),
            other => other.profile().runs_server(),
        }
    }

    /// Returns the number of steps.
    pub fn steps(&self) -> usize {
        with!(self, workload => workload.steps.len())
    }

    /// Returns the number of clients.
    pub fn clients(&self) -> u8 {
        with!(self, workload => workload.clients())
    }

    /// Removes steps.
    pub fn remove(&mut self, steps: Range<usize>) {
        with!(self, workload => drop(workload.steps.drain(steps)));
    }

    /// Moves the steps of client `from` to client `to`.
    pub fn merge_client(&mut self, from: u8, to: u8) {
        with!(self, workload => workload.merge_client(from, to));
    }

    /// Returns shrinking candidates, each with step `at` simplified.
    pub fn smaller(&self, at: usize) -> Vec<Workload> {
        with!(self, workload => workload.smaller(at).into_iter().map(Workload::from).collect())
    }

    /// Returns shrinking candidates, each with one setting simplified.
    pub fn plainer(&self) -> Vec<Workload> {
        with!(self, workload => workload.plainer().into_iter().map(Workload::from).collect())
    }

    /// Returns a line for each step.
    pub fn lines(&self) -> Vec<String> {
        with!(self, workload => workload.steps.iter().map(ToString::to_string).collect())
    }

    /// Briefly describes the system under test.
    pub fn subject(&self) -> String {
        with!(self, workload => workload.subject())
    }
}

/// The result of running a case.
#[derive(Clone, Debug, Default)]
pub struct Run {
    /// The simulation outcome, including any checker's violation.
    pub outcome: Outcome,
    /// Operation and recovery counts.
    pub counts: Counts,
    /// Whether corruption legitimately prevented the final open.
    pub unavailable: bool,
}

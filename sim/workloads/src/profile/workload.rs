//! [`Workload`]: the steps and options of any profile, as a case file stores them and the shrinker edits them.

use super::aof::{self, workload::AofWorkload};
use super::cluster::raft::workload::RaftWorkload;
use super::engine::{self, workload::EngineWorkload};
use super::replicated::workload::MapWorkload;
use super::steps::{Work, client_count};
use super::{Profile, Run, node};
use aidb_sim::WorldConfig;
use aidb_sim::runtime::exemptions::RuleCounts;
use serde::Serialize;
use std::ops::Range;

/// The workload of the process under test, as plain, shrinkable data.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub enum Workload {
    /// A workload for [`Profile::DB`] or [`Profile::Txn`].
    Engine(EngineWorkload),
    /// A workload for [`Profile::Aof`].
    Aof(AofWorkload),
    /// A workload for [`Profile::Cluster`] or [`Profile::Raft`].
    Raft(RaftWorkload),
    /// A workload for [`Profile::Replicated`].
    Replicated(MapWorkload),
    /// A workload for [`Profile::Node`] or one of its subsets.
    Node(node::case::Workload),
}

/// Evaluates an expression on the inner workload, whichever variant it is.
macro_rules! with {
    ($self:expr, $workload:ident => $body:expr) => {
        match $self {
            Workload::Engine($workload) => $body,
            Workload::Aof($workload) => $body,
            Workload::Raft($workload) => $body,
            Workload::Replicated($workload) => $body,
            Workload::Node($workload) => $body,
        }
    };
}

/// Implements `From` for each profile's workload type.
macro_rules! from_workloads {
    ($($variant:ident($inner:ty)),*) => {$(
        impl From<$inner> for Workload {
            fn from(workload: $inner) -> Workload {
                Workload::$variant(workload)
            }
        }
    )*};
}
from_workloads!(
    Engine(EngineWorkload),
    Aof(AofWorkload),
    Raft(RaftWorkload),
    Replicated(MapWorkload),
    Node(node::case::Workload)
);

impl Workload {
    /// Parses a workload of `profile` from a case.
    pub(crate) fn read(profile: Profile, value: serde_json::Value) -> Result<Workload, String> {
        let read = match profile {
            Profile::Engine | Profile::Txn => serde_json::from_value(value).map(Workload::Engine),
            Profile::Aof => serde_json::from_value(value).map(Workload::Aof),
            Profile::Cluster | Profile::Raft => serde_json::from_value(value).map(Workload::Raft),
            Profile::Replicated => serde_json::from_value(value).map(Workload::Replicated),
            Profile::Redis | Profile::Replica | Profile::Node => serde_json::from_value(value).map(Workload::Node),
        };
        read.map_err(|error| format!("not a workload of profile {profile}: {error}"))
    }

    /// Runs the workload in `world`. Also returns how often each rule with exemptions was applied, which only servers
    /// have.
    pub(crate) fn run(&self, world: &WorldConfig) -> (Run, RuleCounts) {
        let varied = &WorldConfig { varies_knobs: true, ..world.clone() };
        let run = match self {
            Workload::Node(workload) => return node::run(world, workload),
            Workload::Engine(workload) => engine::run(varied, workload),
            Workload::Aof(workload) => aof::run(varied, workload),
            #[cfg(target_os = "linux")]
            Workload::Raft(workload) => super::cluster::raft::run(varied, workload),
            #[cfg(target_os = "linux")]
            Workload::Replicated(workload) => super::replicated::run(varied, workload),
            #[cfg(not(target_os = "linux"))]
            Workload::Raft(_) | Workload::Replicated(_) => panic!("clusters require Linux"),
        };
        (run, RuleCounts::new())
    }

    /// Returns the number of steps.
    pub fn steps(&self) -> usize {
        with!(self, workload => workload.steps.len())
    }

    /// Returns the number of clients.
    pub fn clients(&self) -> u8 {
        with!(self, workload => client_count(&workload.steps))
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

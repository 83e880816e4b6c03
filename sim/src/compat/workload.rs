//! [`Workload`]: the steps and options of any profile, as a case file stores them and the shrinker edits them.

use super::cluster::replicated;
use super::stored::Content;
use super::{Profile, packed};
use crate::profile::steps::Work;
use crate::profile::{aof, cluster, engine, node, redis, replica, txn};
use serde::{Serialize, Serializer};
use std::ops::Range;

/// The workload of the process under test, as plain, shrinkable data.
#[derive(Clone, Debug, PartialEq, Eq)]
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

impl Serialize for Workload {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let named = match self {
            Workload::Engine(workload) => packed::with_names(workload),
            Workload::Aof(workload) => packed::with_names(workload),
            Workload::Txn(workload) => packed::with_names(workload),
            Workload::Cluster(workload) => packed::with_names(workload),
            _ => None,
        };
        match named {
            Some(named) => named.serialize(serializer),
            None => with!(self, workload => workload.serialize(serializer)),
        }
    }
}

impl Workload {
    /// Parses a workload of `profile` from a case.
    ///
    /// # Errors
    /// Fails if `value` is not a valid workload for `profile`.
    pub fn read(profile: Profile, value: serde_json::Value) -> Result<Workload, String> {
        let is_legacy_format = value.get("topology").is_none();
        let read = match profile {
            Profile::Engine => packed::read::<_, Content<engine::case::Op>>(value).map(Workload::Engine),
            Profile::Aof => packed::read::<_, Content<aof::case::Op>>(value).map(Workload::Aof),
            Profile::Txn => packed::read::<_, Content<txn::case::Op>>(value).map(Workload::Txn),
            Profile::Cluster => packed::read::<_, replicated::Content>(value).map(Workload::Cluster),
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
        match self {
            Workload::Engine(workload) => packed::lines(workload),
            Workload::Aof(workload) => packed::lines(workload),
            Workload::Txn(workload) => packed::lines(workload),
            Workload::Cluster(workload) => packed::lines(workload),
            _ => with!(self, workload => workload.steps.iter().map(ToString::to_string).collect()),
        }
    }

    /// Briefly describes the system under test.
    pub fn subject(&self) -> String {
        with!(self, workload => workload.subject())
    }
}

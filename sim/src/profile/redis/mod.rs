//! Profile `redis`: the part of profile [`node`](super::node) with one server. Cases of release 0.1.0 have a workload of their own.

pub mod case;
pub(super) mod requests;

pub use super::node::run;

use super::Profile;
use crate::case::Case;
use std::collections::BTreeSet;

/// Builds the case of `seed`.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    Profile::Redis.case(seed, planted)
}

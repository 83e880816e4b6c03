//! Profile `redis`: the single-server subset of the [`node`](crate::profile::node) profile. Cases from release
//! 0.1.0 use their own workload format.

pub mod case;
pub(super) mod requests;

pub use super::node::run;

use super::Profile;
use crate::case::Case;
use std::collections::BTreeSet;

/// Builds the case for `seed`.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    Profile::Redis.case(seed, planted)
}

//! The network simulator behind [`Test::services`](crate::Test::services).
//!
//! This is the `turmoil` crate, except that its clock functions include the idle time that a hermetic test skips.
//! Prefer [`aidb_sim::net`](crate::net) to its sockets, which have fewer faults.

pub use ::turmoil::*;

use super::state::try_with_state;
use std::time::Duration;

fn skipped() -> Duration {
    try_with_state(|state| state.skipped).unwrap_or_default()
}

/// Returns the simulated time since the current host was added.
///
/// # Panics
/// Panics outside a host or client.
pub fn elapsed() -> Duration {
    ::turmoil::elapsed() + skipped()
}

/// Returns the time since the simulation started, or `None` outside a host or client.
pub fn sim_elapsed() -> Option<Duration> {
    Some(::turmoil::sim_elapsed()? + skipped())
}

/// Returns the simulated time since the Unix epoch, or `None` outside a host or client.
pub fn since_epoch() -> Option<Duration> {
    Some(::turmoil::since_epoch()? + skipped())
}

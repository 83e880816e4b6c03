//! The [`Replicated`](aidb::replicated) profile: clients on three nodes make random calls under the same faults as an
//! application's test.
//!
//! Clients write, read, compare, take leases and locks, and watch, while the model in `check::replicated` checks each
//! outcome. Some transfer leadership or stop their node while it holds a lease. At the end every lease and TTL must
//! expire, in some runs under constant leader changes, and each node's watch and cache must then catch up.
//!
//! In some runs the map keeps its call deduplication records for only seconds, and must have dropped them all by the
//! end. In some the nodes close while they wait for a lock. A quarter of the runs end with the check in
//! `lock_liveness`, and an eighth with the one in `wrong_clock`.
//!
//! These cases are the [`cluster`](super::cluster) profile's seeds starting at [`FIRST_SEED`], which `sweep` calls
//! `replicated`.
//!
//! **Limits:** there are no membership changes and no at-rest corruption. `sim/tests/it/replicated.rs` covers both.

#[cfg(target_os = "linux")]
mod client;
#[cfg(target_os = "linux")]
mod drive;
mod generate;
#[cfg(target_os = "linux")]
mod lock_liveness;
#[cfg(target_os = "linux")]
mod waits;
pub(crate) mod workload;
#[cfg(target_os = "linux")]
mod wrong_clock;

#[cfg(target_os = "linux")]
pub(crate) use drive::run;
pub(crate) use generate::generate;

pub use crate::compat::cluster::replicated::{Action, FIRST_SEED, case};

/// The planted bugs that this profile detects. If any is enabled, every seed of profile `cluster` runs a replicated
/// map.
pub const PLANTED: &[&str] = &[
    "replicated_watch_repeats_entry",
    "replicated_watch_skips_gap",
    "replicated_dispatch_misses_range",
    "replicated_cache_never_reloads",
    "replicated_expiry_early",
    "replicated_equal_value_keeps_deadline",
    "replicated_schedule_not_loaded",
    "replicated_clock_dispute_ignored",
    "replicated_time_not_stored",
    "replicated_overdue_key_seen",
    "replicated_revision_kept",
    "replicated_lease_not_restarted",
    "replicated_silence_forgotten",
    "replicated_holder_trusts_too_long",
    "replicated_lock_jumps_queue",
    "replicated_lagging_waiter_stays",
    "replicated_unlock_not_retried",
    "replicated_orphans_kept",
    "replicated_lock_owner_not_loaded",
    "replicated_plain_lease_orphaned",
    "replicated_live_lock_orphaned",
];

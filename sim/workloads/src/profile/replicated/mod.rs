//! The [`Replicated`](aidb::replicated) profile: clients on three or four nodes make random calls under the same faults
//! as an application's test, while the model in `check::replicated` checks each outcome.
//!
//! The steps cover the data operations, blocking and async, and the views, watches, caches, leases and locks that they
//! return. A third of the runs mix in typed maps and a mirror. Steps also restart nodes, cut them off, fill or lose a disk, stop the whole cluster, and add or remove a
//! node. In a *dense* run, each step is followed by a check of everything that its node can show.
//!
//! The fuzz target `replicated_ops` runs the same steps.
//!
//! | file | holds |
//! |---|---|
//! | `workload.rs` | the operations and their operands |
//! | `generate.rs` | from a seed or a fuzzer's input to a workload |
//! | `drive.rs`, `shared.rs` | a node's process, and the state that survives it |
//! | `client.rs` | executes a step, with `writes.rs`, `reads.rs`, `leases.rs` and `typed.rs` |
//! | `command.rs` | the command and the query |
//! | `waits.rs` | checks deadlines |
//! | `finish.rs` | checks what must eventually happen |
//!
//! **Limits:** there is no at-rest corruption, recovery or restore, which `sim/workloads/tests/it/replicated/disks.rs`
//! covers.

#[cfg(target_os = "linux")]
mod client;
#[cfg(target_os = "linux")]
mod command;
#[cfg(target_os = "linux")]
mod drive;
#[cfg(target_os = "linux")]
mod finish;
mod generate;
#[cfg(target_os = "linux")]
mod leases;
#[cfg(target_os = "linux")]
mod reads;
#[cfg(target_os = "linux")]
mod shared;
#[cfg(target_os = "linux")]
mod typed;
#[cfg(target_os = "linux")]
mod waits;
pub(crate) mod workload;
#[cfg(target_os = "linux")]
mod writes;

#[cfg(target_os = "linux")]
pub(crate) use drive::run;
pub(crate) use generate::{from_bytes, generate};

/// The planted bugs that this profile detects.
const PLANTED: &[&str] = &[
    "replicated_watch_repeats_entry",
    "replicated_watch_skips_gap",
    "replicated_dispatch_misses_range",
    "replicated_cache_never_reloads",
    "replicated_mirror_splits_batch",
    "replicated_mirror_read_stale",
    "replicated_map_record_not_merged",
    "replicated_range_deletes_maps",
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
    "replicated_open_call_refused",
    "replicated_repeated_after_expiry",
    "replicated_reply_unconfirmed",
    "replicated_session_not_recorded",
    "replicated_writes_under_later_lead",
];

/// Returns the planted bugs that this profile must detect.
pub(super) fn planted_bugs() -> Vec<(&'static str, &'static str)> {
    #[cfg(target_os = "linux")]
    let all = aidb_consensus::replicated::PLANTED_BUGS;
    #[cfg(not(target_os = "linux"))]
    let all: &[(&str, &str)] = &[];
    all.iter().copied().filter(|(bug, _)| PLANTED.contains(bug)).collect()
}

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
//! Applications match [`Profile`](super::Profile) and [`Workload`](super::Workload) exhaustively, so neither can gain a
//! variant. These cases therefore use the [`cluster`](super::cluster) profile's seeds starting at [`FIRST_SEED`], which
//! `sweep` calls `replicated`. Their workload has no groups, and each step's key encodes its [`Action`].
//!
//! **Limits:** there are no membership changes and no at-rest corruption. `sim/tests/it/replicated.rs` covers both.

#[cfg(target_os = "linux")]
mod client;
#[cfg(target_os = "linux")]
mod drive;
#[cfg(target_os = "linux")]
mod lock_liveness;
#[cfg(target_os = "linux")]
mod waits;
#[cfg(target_os = "linux")]
mod wrong_clock;

#[cfg(target_os = "linux")]
pub(super) use drive::run;

use super::cluster::case::{Op, Step, Workload};
use super::steps::vary;
use crate::base::chooser::Salted;
use crate::case::Case;
use crate::{FaultConfig, Rate, WorldConfig};
use std::collections::BTreeSet;

/// The first seed of profile `cluster` that runs a replicated map.
pub const FIRST_SEED: u64 = 1_000_000_000_000_000;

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

const NODES: u8 = 3;
/// A run with more steps counts as a livelock.
const STEPS_MAX: u64 = 40_000_000;

/// The kind of a step. The step ID seeds the choice of keys and durations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Puts a key, sometimes rewriting its current value.
    Put,
    /// Puts several keys that expire together.
    PutExpiring,
    /// Deletes a key or a range, and puts another key, by a batch or by a command.
    Delete,
    /// Reads a key in one of four ways.
    Read,
    /// Writes one of two keys depending on a third, and sometimes also deletes a key.
    Transact,
    /// Runs a command that reads one key and writes another, sometimes through `call_once`.
    Command,
    /// Takes a lease, attaches keys, and holds it for a while.
    Register,
    /// Waits for the lock, perhaps gives up, and holds it for a while.
    Lock,
    /// Resumes or restarts the node's watch.
    Watch,
    /// Looks at the node's cache.
    Cache,
    /// Transfers leadership to another node.
    HandOver,
    /// Takes a lease, and ends the node without revoking it.
    Abandon,
}

/// All actions by their numbers, each with its usual weight.
const ACTIONS: [(Action, u64); 12] = [
    (Action::Put, 4),
    (Action::PutExpiring, 4),
    (Action::Delete, 3),
    (Action::Read, 6),
    (Action::Transact, 5),
    (Action::Command, 3),
    (Action::Register, 3),
    (Action::Lock, 5),
    (Action::Watch, 6),
    (Action::Cache, 2),
    (Action::HandOver, 2),
    (Action::Abandon, 1),
];

impl Action {
    /// Returns the action of a step.
    pub fn of(op: &Op) -> Action {
        ACTIONS[usize::from(op.key) % ACTIONS.len()].0
    }
}

/// Builds the case of `seed`, which may be any number.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    let mut random = Salted::new(seed ^ 0x006d_6170);
    let mut faults = FaultConfig::survivable_by_nodes(seed);
    if random.below(4) == 0 {
        faults.clock = Rate::one_in(1);
        faults.wall_step_us_max = 20_000_000;
    }
    let world = WorldConfig { seed, faults, planted: planted.clone(), steps_max: STEPS_MAX, ..WorldConfig::default() };
    Case::new(world, workload(&mut random).into())
}

fn workload(random: &mut Salted) -> Workload {
    let mut actions = ACTIONS;
    vary(random, &mut actions);
    let weights = actions.map(|(_, weight)| weight);
    let clients = u64::from(NODES) * (1 + random.below(2));
    let pause_ms_max = [10, 100, 500][random.below(3) as usize];

    let mut steps = Vec::new();
    for id in 0..30 + random.below(50) as u32 {
        let client = random.below(clients) as u8;
        let op =
            Op { pause_ms: random.below(pause_ms_max) as u32, key: random.weighted(&weights) as u8, calls: Vec::new() };
        steps.push(Step::Client { id, client, op });
    }

    Workload {
        nodes: NODES,
        groups: 0,
        memtable_bytes: [16 << 10, 1 << 20][random.below(2) as usize],
        ballast_bytes: [0, 0, 0, 100_000][random.below(4) as usize],
        log_bytes: 1 << 20,
        new_disk_percent: 0,
        patience_ms: [1500, 10_000][random.below(2) as usize],
        away_ms_max: 0,
        steps,
        changes: Vec::new(),
        saves: Vec::new(),
    }
}

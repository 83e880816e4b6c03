//! Profile `engine`: the LSM engine with its transactions, watches and typed maps, under concurrent clients, crashes and
//! disk faults.
//!
//! The process opens the database and checks the recovered state, then serves clients until they finish, it is killed,
//! or a failed write poisons the engine. Finally, the whole database is read, verified and scrubbed. All operations
//! belong to one grammar and enter one history, so every feature meets the others.
//!
//! | file | holds |
//! |---|---|
//! | `op.rs`, `span.rs` | the grammar |
//! | `workload.rs`, `options.rs` | the rest of a workload, as plain data |
//! | `generate.rs`, `pools.rs` | from a seed or a fuzzer's input to a workload |
//! | `shrink.rs` | the simpler forms of a workload |
//! | `process.rs`, `opened.rs` | the process under test, and its keyspaces |
//! | `space.rs`, `raw.rs`, `typed/`, `poller.rs` | the same calls on raw keys and typed maps, blocking or async |
//! | `client.rs` | one client, which dispatches to the files below |
//! | `write.rs`, `edits.rs`, `ingest_order.rs`, `attempt.rs`, `counter.rs` | writes and transactions |
//! | `upgrades/` | an application with a generated history of releases |
//! | `read.rs`, `walk.rs`, `handles.rs`, `watcher.rs` | reads, the handles that they use, and watches |
//! | `maintain.rs`, `scratch.rs`, `backups.rs`, `repair.rs` | compactions and tuning; keyspaces; copies and their repair |
//! | `recorder.rs` | the history, and the checks after each recovery |
//! | `mistakes.rs` | rotten backups, restores, repairs and writes that escape their transactions |
//! | `idle.rs`, `starvation.rs` | what must eventually happen after the last step |
//! | `corrupt_blocks.rs` | a second database, which keeps working around corrupt table blocks |
//! | `moved.rs` | the database for the trial that moves and deletes its directories |
//! | `meta.rs`, `answers.rs` | the metamorphic test, and the runs that it compares |

mod answers;
mod attempt;
mod backups;
mod client;
mod corrupt_blocks;
mod counter;
mod edits;
mod exemptions;
mod generate;
mod handles;
mod idle;
mod ingest_order;
mod maintain;
pub mod meta;
mod mistakes;
mod moved;
pub(crate) mod op;
mod opened;
pub mod options;
mod poller;
mod pools;
mod process;
mod raw;
mod read;
mod recorder;
mod repair;
mod scratch;
mod shrink;
mod space;
mod span;
mod starvation;
mod typed;
mod upgrades;
mod walk;
mod watcher;
pub mod workload;
mod write;

pub(crate) use typed::MAP_PLANTED_BUGS;

use super::focus::{self, Focus, is_mixed, one_of, world};
use super::table::{Combination, Table, rows};
use super::{Run, drive, shared};
use crate::check::watches::WatchHistory;
use aidb::env::Env;
use aidb_sim::{Fault, FaultConfig, Rate, Simulated, WorldConfig, roll};
use arbitrary::Unstructured;
use op::{Api, Call, Change};
use std::collections::BTreeSet;
use std::path::Path;
use workload::EngineWorkload;

/// Coverage points of library features that no server uses.
pub(crate) const LIBRARY_COVERAGE_POINTS: &[&str] = &[
    "async.cancelled",
    "async.transaction_retried",
    "lsm.prefix_filtered",
    "lsm.sort_spilled",
    "map.saved_step_output",
    "map.upgrade_restarted",
    "map.upgraded",
];

/// A disk with less free space counts as small.
const FREE_BYTES_MIN: u64 = 64 << 20;

/// The plan and mutable state that a run's fibers share.
type Shared = shared::Shared<Subject>;
/// Mutable run state.
type State = shared::State<Subject>;

/// Marker type for the engine as the system under test.
enum Subject {}

/// The state of a run beyond its history of commits and views.
#[derive(Default)]
struct Own {
    kept: recorder::DatabaseState,
    /// Indexes of the commits that `sync_to` made durable after their acknowledgement.
    synced_later: Vec<usize>,
    transactions: attempt::TransactionHistory,
    counted: counter::CounterHistory,
    shop: upgrades::ShopHistory,
    watches: WatchHistory,
    scratch: scratch::ScratchHistory,
    /// Checkpoints and backups that have not been checked yet.
    copies: Vec<backups::Copy>,
    /// The repair being checked.
    trial: Option<repair::Trial>,
    /// Whether any backup has been started.
    backups: bool,
    /// Whether a purge may have removed older backups.
    purged: bool,
    /// The clients' results, recorded only in metamorphic runs.
    answers: Option<Vec<String>>,
}

/// Focused scenarios specific to this profile.
#[derive(Clone, Copy)]
enum EngineFocus {
    /// Many ingests that overlap.
    StackedIngests,
    /// Ingests concurrent with snapshot reads.
    WatchedIngests,
    /// Frequent process crashes without power loss.
    ProcessCrashes,
    /// A flush after every few writes of most kinds, which spreads the versions of a key over many tables.
    ManyTables,
    /// One client flushes, compacts and copies the database while another writes, with frequent restarts.
    Maintenance,
}

const FOCUSES: [EngineFocus; 6] = [
    EngineFocus::StackedIngests,
    EngineFocus::WatchedIngests,
    EngineFocus::ProcessCrashes,
    EngineFocus::ManyTables,
    EngineFocus::ManyTables,
    EngineFocus::Maintenance,
];

pub(crate) const TABLE: Table = Table {
    name: "engine",
    rows: || [rows::FAULTS, rows::LIBRARY_FAULTS, rows::ENGINE_OPTIONS, rows::TRANSACTIONS, rows::ENGINE].concat(),
    is_mixed: |seed| is_mixed(seed, FOCUSES.len()),
};

/// Generates the world and the workload of `seed`.
pub(crate) fn generate(seed: u64, planted: &BTreeSet<String>) -> (WorldConfig, EngineWorkload) {
    let combination = TABLE.combination(seed);
    let mut world = world(&combination, planted);
    let focus = focus::choose(seed, &FOCUSES);
    let faults = &world.faults;
    let fails_writes = [faults.write_fail, faults.sync_fail, faults.no_space].iter().any(|rate| *rate != Rate(0))
        || matches!(focus, Focus::FailingDisk);
    let fails_reads = faults.read_error != Rate(0) || matches!(focus, Focus::FailingReads);
    let is_odd = roll(seed, "variant of the focus", 0) % 2 == 1;

    let mut workload = generate::workload(&combination, false, |mix| {
        if matches!(focus, Focus::Own(EngineFocus::ManyTables)) {
            // Half of these runs have every kind of change, and a history of its own for each key.
            let is_wide = roll(seed, "wide batches", 0).is_multiple_of(2);
            if is_wide {
                mix.wide_percent = 100;
                mix.pools.tick_us.get_or_insert(20_000);
            }

            let keeps = |name| u64::from(is_wide || !roll(seed, name, 0).is_multiple_of(3));
            mix.changes.reweigh(|change, weight| match change {
                Change::Merge { .. } => weight.max(30 * keeps("merges")),
                Change::PutExpiring { .. } => weight.max(6 * keeps("expiry")),
                Change::DeleteRange(_) if is_wide => weight.min(1),
                Change::DeleteRange(_) => weight.max(6 * keeps("range deletes")),
                _ => weight,
            });
        }
        if matches!(focus, Focus::Own(EngineFocus::Maintenance)) {
            mix.pools.is_split = true;
            mix.wide_percent = 0;
        }
        mix.calls.reweigh(|call, weight| match (call, focus) {
            (Call::Ingest { .. }, Focus::Own(EngineFocus::StackedIngests)) => 40,
            (Call::Flush, Focus::Own(EngineFocus::ManyTables)) => 30,
            (Call::Write { .. }, Focus::Own(EngineFocus::ManyTables)) => 100,
            (Call::Sleep { .. }, Focus::Own(EngineFocus::ManyTables)) => 30,
            (Call::Audit { .. }, Focus::Own(EngineFocus::ManyTables)) => 20,
            (_, Focus::Own(EngineFocus::ManyTables)) => weight / 3,
            (Call::StallJobs { .. }, Focus::Own(EngineFocus::ProcessCrashes)) => weight.max(12),
            (Call::Write { .. }, Focus::Own(EngineFocus::Maintenance)) => 200,
            // The next open removes the files that failed work has left behind.
            (Call::Verify, _) if fails_writes && is_odd => weight.max(8),
            (Call::Scan { .. } | Call::GetMany { .. } | Call::Flush, _) if fails_reads => weight.max(12),
            _ => weight,
        });
    });
    focus.apply(seed, &mut world, &mut workload.steps);
    match focus {
        Focus::DamageAtRest if is_odd => generate::stay_in_log(&mut workload),
        Focus::FailingReads => generate::read_from_disk(&mut workload, if is_odd { Api::Async } else { Api::Blocking }),
        Focus::Own(EngineFocus::StackedIngests) => generate::stack_ingests(&mut workload),
        Focus::Own(EngineFocus::WatchedIngests) => generate::watch_ingests(&mut workload),
        Focus::Own(EngineFocus::ManyTables) => {
            world.faults = FaultConfig { buggify: true, low_limits: true, ..FaultConfig::default() };
            generate::pile_up_tables(&mut workload, seed);
        }
        Focus::Own(EngineFocus::ProcessCrashes) => {
            world.faults.crash = one_of(seed, [20, 60]);
            world.faults.crashes_max = 16;
            world.faults.crash_power_percent = 0;
            world.faults.low_limits |= is_odd;
            generate::use_unsynced_writes(&mut workload, is_odd);
        }
        Focus::Own(EngineFocus::Maintenance) => generate::write_during_maintenance(&mut workload, seed),
        _ => {}
    }

    let has_clock_steps =
        combination.has("wall_step") || (!(TABLE.is_mixed)(seed) && roll(seed, "fading", 0).is_multiple_of(2));
    if has_clock_steps && workload.values_can_vanish() {
        world.faults.wall_step = Rate::one_in([2, 5, 20][roll(seed, "fading", 1) as usize % 3]);
        world.faults.wall_step_us_max = [20_000, 1_000_000, 60_000_000][roll(seed, "fading", 2) as usize % 3];
    }
    (world, workload)
}

/// Generates a workload that consists mostly of transactions between accounts.
pub(super) fn generate_transfers(combination: &Combination) -> EngineWorkload {
    let adjust = |mix: &mut generate::Mix<'_>| {
        mix.calls.reweigh(|call, weight| match call {
            Call::Transaction { .. } => 200,
            Call::Write { .. } => weight / 2,
            Call::Count(_) | Call::Audit { .. } => weight * 6,
            _ => weight,
        });
    };
    generate::workload(combination, true, adjust)
}

/// Decodes a fuzzer's input, whose first bytes are the seed that chooses the options and faults.
pub(crate) fn decode(input: &[u8], planted: &BTreeSet<String>) -> (WorldConfig, EngineWorkload) {
    let mut input = Unstructured::new(input);
    let seed: u16 = input.arbitrary().unwrap_or_default();
    let combination = Combination::random((TABLE.rows)(), seed.into());
    (world(&combination, planted), generate::decode(&combination, &mut input))
}

/// Runs `workload` in `world`.
pub(crate) fn run(world: &WorldConfig, workload: &EngineWorkload) -> Run {
    // In a case that was edited by hand, the model would take a write to an unknown key for a lost one.
    for change in workload.ops().flat_map(|op| op.call.changes()) {
        let is_valid = change.key().is_none_or(|key| key < workload.keys);
        assert!(is_valid, "the case is invalid: it has {change:?}, but only {} keys", workload.keys);
    }
    drive::run::<Subject>(world, workload)
}

/// Returns whether the disk is small or has been full, in which case the engine silently relaxes some guarantees.
fn may_lack_space(env: &Env) -> bool {
    let was_full = env.fired().iter().any(|event| matches!(event.fault, Fault::NoSpace { .. }));
    was_full || env.disk().free_space(Path::new("/")).unwrap_or(0) < FREE_BYTES_MIN
}

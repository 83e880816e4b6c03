//! Profile `engine`: the LSM engine on its log, under concurrent clients, crashes and disk faults.
//!
//! The process opens the database and checks the recovered state, then serves clients until they finish, it is killed,
//! or a failed write poisons the engine. Finally, the whole database is read, verified and scrubbed.
//!
//! | file | holds |
//! |---|---|
//! | `workload.rs` | the workload as plain data |
//! | `generate.rs` | from a seed to a workload |
//! | `prefixes.rs` | prefix filters |
//! | `process.rs` | the process under test |
//! | `client.rs` | one client |
//! | `async_client/` | its steps through `AsyncDb`, with cancellation |
//! | `backups.rs`, `read_only.rs` | checkpoints and backups; reading alongside the writer |
//! | `repair.rs` | repair of corrupted checkpoints |
//! | `trials.rs` | single-client tests of merge expiry, flush rate limits and space reclamation |
//! | `background_jobs.rs` | deadlines for background jobs in an idle engine |
//! | `race_windows.rs` | writes and power losses in the middle of background jobs |
//! | `watches.rs` | watchers beside writers, under faults |
//! | `typed/` | the same steps and checkers on a typed map |
//! | `accessors.rs`, `api_trial.rs` | every read call after a recovery; the calls and options that steps cannot express |
//! | `merge_trial.rs`, `serde_trial.rs` | the built-in merge operators; the write check of typed maps |
//! | `operator_trial.rs` | interrupted repairs and quarantines, and wrong cold directories |
//! | `answers.rs` | the runs that [`meta`] compares |

mod accessors;
pub(crate) mod answers;
mod api_trial;
mod async_client;
mod background_jobs;
mod backups;
mod client;
pub(crate) mod generate;
mod merge_trial;
mod mirrored_db;
mod operator_trial;
mod prefixes;
mod process;
mod race_windows;
mod read_only;
mod repair;
mod serde_trial;
mod trials;
mod typed;
mod watches;
pub(crate) mod workload;

/// Keeps the module path used by earlier releases.
#[doc(hidden)]
pub use crate::check::value;
pub use crate::compat::engine::{case, meta, run};
pub(super) use trials::may_lack_space;

pub(crate) use typed::MAP_PLANTED_BUGS;

use super::database::DatabaseState;
use super::focus::{Focus, focus, is_mixed, one_of, world};
use super::table::{Table, rows};
use super::{Run, drive, shared as common};
use crate::{Rate, WorldConfig, roll};
use std::collections::BTreeSet;
use workload::EngineWorkload;

/// Coverage points of library features that no server uses.
pub(crate) const LIBRARY_MARKS: &[&str] =
    &["async.cancelled", "async.transaction_retried", "lsm.prefix_filtered", "map.job_resumed"];

/// The smallest memtable size that allows sliced compaction. Workloads with this size run under a disk limit.
const SLICED_MEMTABLE_BYTES_MIN: usize = 32 << 10;

/// The plan and mutable state that a run's fibers share.
type Shared = common::Shared<Subject>;
/// Mutable run state.
type State = common::State<Subject>;

/// Mutable run state specific to the engine profile.
#[derive(Default)]
struct Own {
    /// State common to the database profiles.
    kept: DatabaseState,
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
}

const FOCUSES: [EngineFocus; 3] =
    [EngineFocus::StackedIngests, EngineFocus::WatchedIngests, EngineFocus::ProcessCrashes];

pub(crate) const TABLE: Table = Table {
    name: "engine",
    rows: || [rows::FAULTS, rows::LIBRARY_FAULTS, rows::ENGINE_OPTIONS, rows::ENGINE].concat(),
    is_mixed: |seed| is_mixed(seed, FOCUSES.len()) && typed::options_of(seed).is_none(),
};

/// Generates the world and the workload of `seed`.
pub(crate) fn generate(seed: u64, planted: &BTreeSet<String>) -> (WorldConfig, EngineWorkload) {
    let combination = TABLE.combination(seed);
    let mut world = world(&combination, planted);
    let mut workload = generate::workload(&combination, 120);
    match focus(seed, &FOCUSES, &mut world, &mut workload.steps) {
        Focus::DamageAtRest => generate::stay_in_log(&mut workload, &combination),
        Focus::Own(EngineFocus::StackedIngests) => generate::make_ingests(&mut workload, &combination, true),
        Focus::Own(EngineFocus::WatchedIngests) => generate::watch_ingests(&mut workload),
        Focus::Own(EngineFocus::ProcessCrashes) => {
            world.faults.crash = one_of(seed, [20, 60]);
            world.faults.crashes_max = 16;
            world.faults.crash_power_percent = 0;
            generate::use_unsynced_writes(&mut workload);
        }
        _ => generate::make_ingests(&mut workload, &combination, false),
    }

    generate::make_copies(&mut workload, &combination);
    let has_clock_steps =
        combination.has("wall_step") || (!(TABLE.is_mixed)(seed) && roll(seed, "fading", 0).is_multiple_of(2));
    if generate::add_expiry_or_filter(&mut workload, &combination) && has_clock_steps {
        world.faults.wall_step = Rate::one_in([2, 5, 20][roll(seed, "fading", 1) as usize % 3]);
        world.faults.wall_step_us_max = [20_000, 1_000_000, 60_000_000][roll(seed, "fading", 2) as usize % 3];
    }

    let faults = &world.faults;
    if [faults.write_fail, faults.sync_fail, faults.no_space].iter().any(|rate| *rate != Rate(0)) {
        generate::verify_often(&mut workload, &combination);
    }
    prefixes::add_scans(&mut workload, &combination);
    async_client::convert_clients(&mut workload, &combination);
    workload.checks_accessors = combination.has("accessors");
    workload.map = typed::options_of(seed);
    workload.has_disk_limit = workload.options.memtable_bytes == SLICED_MEMTABLE_BYTES_MIN;
    (world, workload)
}

/// Runs `workload` in `world`.
pub(crate) fn run_workload(world: &WorldConfig, workload: &EngineWorkload) -> Run {
    if workload.map.is_some() { typed::run(world, workload) } else { drive::run::<Subject>(world, workload) }
}

/// Marker type for the engine as the system under test.
enum Subject {}

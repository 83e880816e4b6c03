//! Profile `aof`: tests the segmented record log and its archive under concurrent clients and readers, crashes, and
//! disk and archive faults.
//!
//! The process opens the log and checks the recovered state, then serves clients and followers (readers that tail the
//! log) until they finish, it is killed, or a failed write poisons the log. The manifest may be lost between restarts.
//! Finally, every record is read and verified, and one more is appended.
//!
//! | file | holds |
//! |---|---|
//! | `op.rs` | the grammar |
//! | `workload.rs` | the rest of a workload, as plain data |
//! | `generate.rs` | from a seed or a fuzzer's input to a workload |
//! | `process.rs` | the process under test |
//! | `client.rs` | one client |
//! | `accessors.rs` | what the log reports about itself |
//! | `reader.rs`, `held.rs` | cursors, followers and read-only instances; cursors that outlast a step |
//! | `deadlines.rs` | the syncs, uploads and truncations that must happen on their own |
//! | `leftover_files.rs` | the remaining files after the last close |
//! | `corruption.rs` | deliberate corruption that verification must detect |
//! | `moved.rs` | the log for the trial that moves and deletes its directory |
//! | `shared.rs` | profile-specific state that survives restarts |

mod accessors;
mod client;
mod corruption;
mod deadlines;
mod generate;
mod held;
mod leftover_files;
mod moved;
pub(crate) mod op;
mod process;
mod reader;
mod shared;
pub(crate) mod workload;

use super::focus::{Focus, focus, is_mixed, one_of, world};
use super::table::{Combination, Table, rows};
use super::{Run, drive};
use aidb::env::{Disk, OpenMode};
use aidb_sim::{Fault, FaultConfig, FaultEvent, Harness, WorldConfig};
use arbitrary::Unstructured;
use shared::Shared;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use workload::{AofWorkload, ManifestOutcome};

/// Focused scenarios specific to this profile.
#[derive(Clone, Copy)]
enum LogFocus {
    /// Appends that race with the flusher, whose deadline is checked every few steps.
    Deadlines,
}

const FOCUSES: [LogFocus; 2] = [LogFocus::Deadlines; 2];

pub(crate) const TABLE: Table = Table {
    name: "aof",
    rows: || [rows::FAULTS, rows::LIBRARY_FAULTS, rows::AOF].concat(),
    is_mixed: |seed| is_mixed(seed, FOCUSES.len()),
};

/// Generates the world and the workload of `seed`.
pub(crate) fn generate(seed: u64, planted: &BTreeSet<String>) -> (WorldConfig, AofWorkload) {
    let combination = TABLE.combination(seed);
    let mut world = world(&combination, planted);
    let mut workload = generate::workload(&combination);

    if let Focus::Own(LogFocus::Deadlines) = focus(seed, &FOCUSES, &mut world, &mut workload.steps) {
        let latency_ns_max = world.faults.latency_ns_max;
        let behind = one_of(seed, [5, 20]);
        world.faults = FaultConfig { latency_ns_max, behind, behind_ns_max: 5_000_000, ..FaultConfig::default() };
        generate::check_each_deadline(&mut workload);
    }
    (with_capped_stalls(world, &workload), workload)
}

/// Decodes a fuzzer's input, whose first bytes are the seed that chooses the options and faults.
pub(crate) fn decode(input: &[u8], planted: &BTreeSet<String>) -> (WorldConfig, AofWorkload) {
    let mut input = Unstructured::new(input);
    let seed: u16 = input.arbitrary().unwrap_or_default();
    let combination = Combination::random((TABLE.rows)(), seed.into());
    let workload = generate::decode(&combination, &mut input);
    (with_capped_stalls(world(&combination, planted), &workload), workload)
}

/// Caps stalls at 1,000 background intervals, or the background thread's wakeups would dominate the run.
fn with_capped_stalls(mut world: WorldConfig, workload: &AofWorkload) -> WorldConfig {
    world.faults.stall_ns_max = world.faults.stall_ns_max.min(workload.options.background_us * 1_000_000);
    world
}

/// Runs `workload` in `world`.
pub(crate) fn run(world: &WorldConfig, workload: &AofWorkload) -> Run {
    drive::run::<Subject>(world, workload)
}

/// Marker type for the log as the system under test.
enum Subject {}

/// Modifies the manifest between processes, as an administrator might.
fn tamper(harness: &mut Harness, shared: &Shared, outcome: ManifestOutcome) {
    let env = harness.env();
    let disk = env.disk();
    let dir = Path::new(process::DIR).join("manifest");
    let files: Vec<_> = match disk.list(&dir) {
        Ok(entries) => entries.into_iter().map(|entry| dir.join(entry.name)).collect(),
        Err(_) => return,
    };
    let result = match outcome {
        ManifestOutcome::Kept => return,
        ManifestOutcome::Lost => remove_files(disk, &files),
        ManifestOutcome::Renamed => move_files(disk, &files, &dir.with_extension("aside")),
        ManifestOutcome::Torn => {
            let logs = files.iter().filter(|file| file.extension().is_some_and(|extension| extension == "log"));
            logs.max().map_or(Ok(()), |file| {
                let file = disk.open(file, OpenMode::ReadWrite)?;
                let bytes = file.len()?;
                file.truncate(bytes - bytes / 3)?;
                file.sync(aidb::env::SyncKind::All)
            })
        }
    };
    let synced = result.and_then(|()| disk.sync_dir(&dir));
    assert!(synced.is_ok(), "no faults are injected outside a process: {synced:?}");
    shared.with(|state| {
        state.own.manifest_kept = false;
        state.own.manifest_always_kept = false;
    });
}

fn remove_files(disk: &dyn Disk, files: &[PathBuf]) -> std::io::Result<()> {
    for file in files {
        disk.remove(file)?;
    }
    Ok(())
}

fn move_files(disk: &dyn Disk, files: &[PathBuf], to: &Path) -> std::io::Result<()> {
    disk.create_dir_all(to)?;
    for file in files {
        disk.rename(file, &to.join(file.file_name().unwrap_or_default()))?;
    }
    Ok(())
}

/// Returns whether an event may remove archived bytes.
fn loses_objects(event: &FaultEvent) -> bool {
    matches!(event.fault, Fault::RemoteGone | Fault::RemoteRot { .. })
}

//! Profile `aof`: tests the segmented record log and its archive under concurrent clients and readers, crashes, and
//! disk and archive faults.
//!
//! The process opens the log and checks the recovered state, then serves clients and followers (readers that tail the
//! log) until they finish, it is killed, or a failed write poisons the log. The manifest may be lost between restarts.
//! Finally, every record is read and verified, and one more is appended.
//!
//! | file | holds |
//! |---|---|
//! | `case.rs` | the workload as plain data |
//! | `generate.rs` | from a seed to a workload |
//! | `process.rs` | the process under test |
//! | `client.rs` | one client |
//! | `accessors.rs` | what the log reports about itself |
//! | `reader.rs` | cursors, followers, read-only instances |
//! | `leftover_files.rs` | the remaining files after the last close |
//! | `corruption.rs` | deliberate corruption that verification must detect |
//! | `shared.rs` | profile-specific state that survives restarts |

mod accessors;
pub mod case;
mod client;
mod corruption;
mod generate;
mod leftover_files;
mod process;
mod reader;
mod shared;

/// Keeps the module path used by earlier releases.
#[doc(hidden)]
pub use crate::check::aof_record as record;

use super::focus::{Focus, focus, is_mixed, one_of, world};
use super::table::{Table, rows};
use super::{Run, Workload, drive};
use crate::case::Case;
use crate::{Fault, FaultConfig, FaultEvent, Harness, Rate, WorldConfig, roll};
use aidb::env::{Disk, DiskFile, Env, OpenMode};
use case::ManifestOutcome;
use shared::Shared;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Focused scenarios specific to this profile.
#[derive(Clone, Copy)]
enum AofFocus {
    Archive,
    Expiry,
}

const FOCUSES: [AofFocus; 2] = [AofFocus::Archive, AofFocus::Expiry];

pub(super) const TABLE: Table = Table {
    name: "aof",
    rows: || [rows::FAULTS, rows::LIBRARY_FAULTS, rows::AOF].concat(),
    is_mixed: |seed| is_mixed(seed, FOCUSES.len()),
};

/// Builds the case for `seed`.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    let combination = TABLE.combination(seed);
    let mut world = world(&combination, planted);
    let mut workload = generate::workload(&combination, 100);

    match focus(seed, &FOCUSES, &mut world, &mut workload) {
        Focus::Own(AofFocus::Archive) => focus_on_archive(seed, &mut world, &mut workload),
        Focus::Own(AofFocus::Expiry) => focus_on_expiry(seed, &mut world, &mut workload),
        _ => {}
    }
    // Cap stalls at 1,000 background intervals, or the background thread's wakeups would dominate the run.
    world.faults.stall_ns_max = world.faults.stall_ns_max.min(workload.options.background_us * 1_000_000);
    Case::new(world, Workload::Aof(workload))
}

/// Enables crashes and one frequent kind of archive fault.
fn focus_on_archive(seed: u64, world: &mut WorldConfig, workload: &mut case::Workload) {
    let faults = &mut world.faults;
    *faults =
        FaultConfig { crash: Rate::one_in(100), crashes_max: 6, crash_power_percent: 50, ..latencies_only(faults) };
    let rate = one_of(seed, [1, 2, 4]);
    let kinds = [
        &mut faults.remote_fail,
        &mut faults.remote_lost,
        &mut faults.remote_late,
        &mut faults.remote_conflict,
        &mut faults.remote_damaged,
    ];
    let kind = roll(seed, "focus", 2) as usize % kinds.len();
    *kinds.into_iter().nth(kind).expect("the index is in range") = rate;
    workload.options.archive = true;
}

/// Enables age-based retention and makes the wall clock jump in both directions.
fn focus_on_expiry(seed: u64, world: &mut WorldConfig, workload: &mut case::Workload) {
    let faults = &mut world.faults;
    *faults = FaultConfig { latency_ns_max: faults.latency_ns_max, ..FaultConfig::default() };
    faults.wall_step = one_of(seed, [2, 5, 20]);
    faults.wall_step_us_max = [10_000_000, 86_400_000_000][roll(seed, "focus", 2) as usize % 2];
    workload.options.retention_age_us = Some([1_000, 1_000_000][roll(seed, "focus", 3) as usize % 2]);
}

/// Keeps the latencies in `faults` and disables everything else.
fn latencies_only(faults: &FaultConfig) -> FaultConfig {
    FaultConfig {
        latency_ns_max: faults.latency_ns_max,
        remote_latency_ns_max: faults.remote_latency_ns_max,
        ..FaultConfig::default()
    }
}

/// Runs a case.
pub fn run(case: &Case) -> Run {
    let Workload::Aof(workload) = &case.workload else { panic!("unexpected workload for profile {}", case.profile) };
    drive::run::<Subject>(&case.world, workload)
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

fn remove_files(disk: &impl Disk, files: &[PathBuf]) -> std::io::Result<()> {
    for file in files {
        disk.remove(file)?;
    }
    Ok(())
}

fn move_files(disk: &impl Disk, files: &[PathBuf], to: &Path) -> std::io::Result<()> {
    disk.create_dir_all(to)?;
    for file in files {
        disk.rename(file, &to.join(file.file_name().unwrap_or_default()))?;
    }
    Ok(())
}

/// Returns how many contiguous bytes an event corrupts at rest.
fn damaged_bytes(event: &FaultEvent) -> u64 {
    match event.fault {
        Fault::Misdirected { .. } => 512,
        // A lost write can be of any size.
        Fault::LostWrite { .. } => 1 << 40,
        _ => 0,
    }
}

/// Returns whether an event may remove archived bytes.
fn loses_objects(event: &FaultEvent) -> bool {
    matches!(event.fault, Fault::RemoteGone | Fault::RemoteRot { .. })
}

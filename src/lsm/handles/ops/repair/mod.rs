//! [`repair`]: makes a damaged directory open again. It saves all readable data and reports the losses.
//!
//! Runs on its caller's thread. The directory and its cold directory are locked, so that no engine has them open.
//!
//! | file | job |
//! |---|---|
//! | `report` | the report for the user |
//! | `dirs` | the engine's directory and its cold directory |
//! | `state` | the tables in force, according to the newest readable MANIFEST |
//! | `ingests` | whether an ingested table was ever installed |
//! | `scan` | finds the damage; changes nothing |
//! | `values` | the readable part of files of values |
//! | `write` | writes new tables and a new MANIFEST, and moves replaced files to `lost/` |
//!
//! **Saved data.** If the MANIFEST that CURRENT names is complete, or the newest one is complete although CURRENT is damaged, tables stay
//! in their levels. The readable part of a damaged table replaces it. Without a complete MANIFEST, the tables in force and their order are
//! unknown. All tables not known to be removed are then merged with the whole log, entry by entry in the order of their sequence numbers,
//! into new tables of the last level. A damaged log is read around its gaps. Its records that are in no table become tables, and the
//! directory begins a new log.
//!
//! **Data that may reappear.** If a tombstone is lost, an older value of its key may become visible again. Without a complete MANIFEST, so
//! may compacted tables that were not removed yet, and dropped keyspaces. The report says so. Merge operands that a compaction had joined
//! only with each other may then count twice, or be missing.
//!
//! - Nothing is removed: replaced files move to `lost/`.
//! - A sound directory is left unchanged.
//! - **Crash-safe:** `REPAIRING` is written first, durably, and every open refuses the directory until it is removed. New tables are
//!   durable before the new MANIFEST, and that is in force before any file moves. A crash before this point leaves the old directory with
//!   some additional tables. A crash after it leaves files that still have to move. A second repair completes either.

mod dirs;
mod ingests;
mod report;
mod scan;
mod state;
mod values;
mod write;

pub use report::{Lost, RepairReport};

use crate::base::Result;
use crate::env::{Env, StdEnv};
use crate::lsm::parts::options::Options;
use dirs::Dirs;
use scan::DamageScan;
use std::path::Path;

/// Options of [`repair`].
#[derive(Clone, Debug, Default)]
pub struct RepairOptions {
    /// Only report what a repair would do; default false.
    pub dry_run: bool,
    /// The options with which the directory is opened. They determine how new tables are written, and how much of the log is held in memory
    /// at once.
    pub options: Options,
}

/// Repairs the engine's directory `path`. No engine may have it open.
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
/// db.put("key", "value")?;
/// db.close()?;
/// std::fs::write(dir.path().join("CURRENT"), "damage")?;
/// assert!(aidb::DB::open(dir.path(), aidb::Options::default()).is_err());
/// let report = aidb::repair(dir.path(), aidb::RepairOptions::default())?;
/// assert!(report.needed && !report.loses_entries());
/// let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
/// assert_eq!(db.get("key")?.unwrap(), b"value");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
/// [`Locked`](crate::ErrorKind::Locked) if the directory is open; [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if it contains no
/// engine, or an unfinished checkpoint or restore. After an I/O error, run the repair again.
///
/// # Durability
/// The repaired directory survives a power loss once this function returns. After an earlier power loss every open refuses the directory
/// until it is repaired again.
pub fn repair(path: impl AsRef<Path>, options: RepairOptions) -> Result<RepairReport> {
    repair_in(&StdEnv, path, options)
}

/// As [`repair`], of directory `path` of `env`.
///
/// # Errors
/// As [`repair`].
pub fn repair_in<E: Env>(env: &E, path: impl AsRef<Path>, options: RepairOptions) -> Result<RepairReport> {
    repair_dir(env, path.as_ref(), options)
}

#[inline(never)]
fn repair_dir<E: Env>(env: &E, path: &Path, options: RepairOptions) -> Result<RepairReport> {
    let RepairOptions { dry_run, options } = options;
    options.validate()?;
    let options = Options { create_if_missing: false, error_if_exists: false, ..options };
    let dirs = Dirs::lock(env, path, &options)?;
    let mut report = RepairReport { dry_run, ..RepairReport::default() };
    let look = DamageScan::at(env, &dirs, &options, &mut report)?;
    report.needed = look.needs_repair();
    if report.needed && !dry_run {
        write::write(env, dirs, &options, look, &mut report)?;
        env.reached("lsm.repair");
    }
    Ok(report)
}

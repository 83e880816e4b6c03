//! [`repair`] makes a corrupt database usable again by salvaging all readable data, and reports what was lost.
//!
//! Runs on its caller's thread. The directory and its cold directory are locked, so that no engine has them open.
//!
//! | File | Purpose |
//! |---|---|
//! | `report` | the report for the user |
//! | `dirs` | the engine's directory and its cold directory |
//! | `state` | the live tables, according to the newest readable MANIFEST |
//! | `ingests` | whether an ingested table was ever installed |
//! | `scan` | finds corruption without modifying anything |
//! | `names` | restores keyspace names from the catalog of typed maps |
//! | `values` | salvages blob files |
//! | `write` | writes new tables and a new MANIFEST, and moves replaced files to `lost/` |
//!
//! **What is salvaged.** Tables stay in their levels if the MANIFEST that CURRENT points to is complete, or if CURRENT
//! is corrupt but the newest MANIFEST is complete. Each corrupt table is replaced by its readable part. Without a
//! complete MANIFEST, the live tables and their order are unknown. Every table not known to be obsolete is then merged
//! with the whole WAL, by sequence number, into new last-level tables. A corrupt WAL is read around its gaps, its
//! unflushed records are written to tables, and a new WAL is started.
//!
//! **What may reappear.** Losing a tombstone can resurrect an older value. Without a complete MANIFEST, dropped
//! keyspaces and obsolete tables that were not yet deleted can also come back, which the report points out. Merge
//! operands that a compaction had partially merged may then be applied twice or lost.
//!
//! - Nothing is removed: replaced files move to `lost/`.
//! - A healthy database is left unchanged.
//! - **Repair is crash-safe.** It first durably writes `REPAIRING`, which prevents the database from being opened. New
//!   tables are durable before the new MANIFEST, which takes effect before any file is moved. A crash before that point
//!   leaves the old database plus some extra tables, and a crash after it leaves files still to be moved. Running
//!   repair again completes either case.

mod dirs;
mod ingests;
mod names;
mod report;
mod scan;
mod state;
mod values;
mod write;

pub use report::{Lost, RepairReport};

use crate::base::Result;
use crate::lsm::config::options::Options;
use aidb_env::{Env, hooks};
use dirs::Dirs;
use scan::RepairScan;
use std::path::Path;

/// Options of [`repair`].
#[derive(Clone, Debug, Default)]
pub struct RepairOptions {
    /// Only report what a repair would do; default false.
    pub dry_run: bool,
    /// The options with which the directory is opened. They determine how new tables are written, and how much of the
    /// log is held in memory at once.
    pub options: Options,
}

/// Repairs the database at `path`, which must not be open.
///
/// ```
/// # use aidb_engine as aidb;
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
/// [`Locked`](crate::ErrorKind::Locked) if the directory is open;
/// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if it contains no engine, or an unfinished checkpoint or
/// restore. After an I/O error, run the repair again.
///
/// # Durability
/// The repair is durable once this function returns. After a power loss before then, the database cannot be opened
/// until it is repaired again.
pub fn repair(path: impl AsRef<Path>, options: RepairOptions) -> Result<RepairReport> {
    repair_in(&Env::current(), path, options)
}

/// Like [`repair`], but runs in `env`.
///
/// # Errors
/// Same as [`repair`].
pub fn repair_in(env: &Env, path: impl AsRef<Path>, options: RepairOptions) -> Result<RepairReport> {
    repair_dir(env, path.as_ref(), options, &mut |_| Ok(()))
}

/// Runs a repair, and passes its findings to `before_changes` before it modifies any file.
pub fn repair_dir(
    env: &Env,
    path: &Path,
    options: RepairOptions,
    before_changes: &mut dyn FnMut(&RepairReport) -> Result<()>,
) -> Result<RepairReport> {
    let RepairOptions { dry_run, options } = options;
    options.validate()?;
    let options = Options { create_if_missing: false, error_if_exists: false, ..options }.within_budget();
    let dirs = Dirs::lock(env, path, &options)?;
    let mut report = RepairReport { dry_run, ..RepairReport::default() };
    let findings = RepairScan::at(env, &dirs, &options, &mut report)?;
    report.needed = findings.needs_repair();
    if report.needed && !dry_run {
        before_changes(&report)?;
        write::write(env, dirs, &options, findings, &mut report)?;
        hooks::reached("lsm.repair");
    }
    Ok(report)
}

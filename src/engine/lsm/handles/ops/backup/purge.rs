//! [`purge`]: removes old backups and unreferenced files.

use super::create::checksum;
use super::format::{Outline, TableFile};
use super::owners::Owners;
use super::store::Store;
use crate::base::sorted_map::{SortedMap, SortedSet};
use crate::base::{Error, Result};
use aidb_env::planted;
use aidb_env::{Env, hooks};
use std::fmt;
use std::path::Path;

/// The result of [`purge`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PurgeReport {
    /// Backups removed.
    pub backups: u64,
    /// Number of tables, blob files and logs removed.
    pub files: u64,
    /// Total size of the removed tables and blob files.
    pub bytes: u64,
    /// Number of backups that were kept because they may belong to another database than the newest one.
    pub foreign: u64,
}

impl fmt::Display for PurgeReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PurgeReport { backups, files, bytes, foreign } = self;
        write!(f, "removed {backups} backups, {files} files, {bytes} bytes of tables")?;
        if *foreign > 0 {
            write!(f, "; kept {foreign} backups of other databases, whose BACKUP files you can delete")?;
        }
        Ok(())
    }
}

/// Removes all but the newest `keep` backups in `dir`, along with any tables and logs that are no longer referenced.
///
/// The backups of each database are counted separately, so those of a restored copy never displace the original's. To
/// remove the last ones of a database that no longer exists, delete their `BACKUP-NNNNNN` files and purge again.
///
/// # Errors
/// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if `keep` is 0; [`Locked`](crate::ErrorKind::Locked) if
/// another process changes `dir`. [`Corruption`](crate::ErrorKind::Corruption) if `OWNERS` or the manifest of a kept
/// backup cannot be read, or if the newest backup of a database that has older ones to remove is corrupt. Nothing is
/// removed then. After an I/O error the remaining backups are intact.
///
/// # Durability
/// The removal of a backup's manifest is durable before any file of the backup is removed.
pub fn purge(dir: impl AsRef<Path>, keep: usize) -> Result<PurgeReport> {
    purge_in(&Env::current(), dir, keep)
}

/// Like [`purge`], but runs in `env`.
///
/// # Errors
/// Same as [`purge`].
pub fn purge_in(env: &Env, dir: impl AsRef<Path>, keep: usize) -> Result<PurgeReport> {
    purge_dir(env, dir.as_ref(), keep)
}

fn purge_dir(env: &Env, dir: &Path, keep: usize) -> Result<PurgeReport> {
    if keep == 0 {
        return Err(Error::invalid_argument("keep is 0, must be at least 1; to keep nothing remove the directory"));
    }
    let store = Store::new(env, dir);

    // Check for backups before locking, so that a wrong path does not leave a lock file in an unrelated directory.
    let numbers = store.numbers()?;
    if numbers.is_empty() {
        return Ok(PurgeReport::default());
    }

    let _lock = store.lock()?;
    let owners = Owners::read(&store)?;
    let mut counts = SortedMap::<u64, usize>::new();
    let (kept, old): (Vec<u64>, Vec<u64>) = store.numbers()?.into_iter().rev().partition(|number| {
        let owner = owners.of_backup(*number);
        planted!("backup_purge_ignores_owners" => let owner = 0);
        let count = counts.get(&owner).map_or(1, |newer| newer + 1);
        counts.insert(owner, count);
        count <= keep
    });

    let mut tables = SortedSet::new();
    let mut blobs = SortedSet::new();
    let mut logs = SortedSet::new();
    let mut unchecked_owners: Vec<u64> = old.iter().map(|number| owners.of_backup(*number)).collect();
    for number in &kept {
        let manifest = store.read(*number)?;
        let owner = owners.of_backup(*number);
        if unchecked_owners.contains(&owner) {
            check_intact(&store, *number, &manifest)?;
            unchecked_owners.retain(|unchecked| *unchecked != owner);
        }

        tables.extend(manifest.tables.iter().map(|table| (table.file_no, table.crc)));
        blobs.extend(manifest.values.iter().map(|file| (file.file_no, file.crc)));
        logs.extend(manifest.log.map(|_| *number));
    }

    let foreign = kept.iter().filter(|number| owners.of_backup(**number) != owners.current()).count();
    let mut report = PurgeReport { foreign: foreign as u64, ..PurgeReport::default() };
    for number in old.iter().rev() {
        report.backups += u64::from(store.remove(&store.manifest_path(*number))?);
    }

    store.sync_dir(store.dir())?;
    remove_unreferenced(&store, &tables, &blobs, &logs, &mut report)?;
    store.remove_temporary()?;
    if report.backups > 0 {
        hooks::reached("lsm.backup_purged");
    }
    Ok(report)
}

/// Checks the files of backup `number`, so that it does not displace the last one that can be restored.
fn check_intact(store: &Store<'_>, number: u64, manifest: &Outline) -> Result<()> {
    let tables = manifest.tables.iter().map(|file| (store.table_path(file), file.bytes, file.crc));
    let blobs = manifest.values.iter().map(|file| (store.value_path(file), file.bytes, file.crc));
    let log = manifest.log.map(|log| (store.log_path(number), log.bytes, log.crc));
    for (path, bytes, crc) in tables.chain(blobs).chain(log) {
        if checksum(store.env, &path, bytes)? != crc {
            let what = format_args!("backup {number} is corrupt, so older ones were kept; make a new one, then purge");
            return Err(Error::corruption(&path, 0, what));
        }
    }
    Ok(())
}

/// The files referenced by the remaining backups, as `(file number, checksum)` pairs.
type FileSet = SortedSet<(u64, u64)>;

/// Removes the tables, blob files and logs that are not in these sets.
fn remove_unreferenced(
    store: &Store<'_>,
    tables: &FileSet,
    blobs: &FileSet,
    logs: &SortedSet<u64>,
    report: &mut PurgeReport,
) -> Result<()> {
    for number in store.logs()?.into_iter().filter(|number| !logs.contains(number)) {
        report.files += u64::from(store.remove(&store.log_path(number))?);
    }
    let is_unreferenced = |file: &TableFile, referenced: &FileSet| !referenced.contains(&(file.file_no, file.crc));
    let tables = store.tables()?.into_iter().filter(|table| is_unreferenced(table, tables));
    let tables = tables.map(|table| (store.table_path(&table), table.bytes));
    let blobs = store.values()?.into_iter().filter(|file| is_unreferenced(file, blobs));
    for (path, bytes) in tables.chain(blobs.map(|file| (store.value_path(&file), file.bytes))) {
        if store.remove(&path)? {
            report.files += 1;
            report.bytes += bytes;
        }
    }
    Ok(())
}

//! [`verify`]: reads and checks every byte of a backup directory.

use super::create::checksum;
use super::format::{Manifest, TableFile};
use super::log::read_log;
use super::owners::Owners;
use super::store::Store;
use crate::base::concat_map::ConcatMap;
use crate::base::key::SeqNum;
use crate::base::sorted_map::SortedSet;
use crate::base::{Error, Result};
use crate::lsm::data::batch::format::decode_record;
use crate::lsm::data::table::Table;
use crate::lsm::data::values::ValueFile;
use crate::lsm::files::crypt::KeyRing;
use crate::lsm::reads::cache::BlockCache;
use aidb_env::{Env, OpenMode};
use std::fmt;
use std::io;
use std::path::Path;

/// The result of [`verify`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct VerifyReport {
    /// Backups with a valid manifest.
    pub backups: u64,
    /// Number of distinct tables verified.
    pub tables: u64,
    /// Log records read.
    pub records: u64,
    /// Total size of the verified files.
    pub bytes: u64,
    /// Number of unreferenced tables and logs left by an interrupted backup or purge. The next [`purge`](super::purge)
    /// removes them.
    pub unused: u64,
    /// All problems found; empty if every backup can be restored and the directory can take more.
    pub problems: Vec<Error>,
}

impl VerifyReport {
    /// Returns true if there are no problems.
    pub fn is_sound(&self) -> bool {
        self.problems.is_empty()
    }

    fn record_error<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.problems.push(error)).ok()
    }
}

impl fmt::Display for VerifyReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let VerifyReport { backups, tables, records, bytes, unused, problems } = self;
        write!(f, "{backups} backups, {tables} tables, {records} log records, {bytes} bytes, {unused} files unused: ")?;
        match problems.len() {
            0 => write!(f, "sound"),
            count => write!(f, "{count} problems"),
        }?;

        for problem in problems {
            write!(f, "\n  {problem}")?;
        }
        Ok(())
    }
}

/// Reads every file of every backup in `dir`, verifying checksums and consistency between files.
///
/// This modifies nothing. A backup created concurrently is skipped, and one purged concurrently may be reported as a
/// problem.
///
/// # Errors
/// The directory cannot be listed. Corruption is returned in the report instead.
pub fn verify(dir: impl AsRef<Path>) -> Result<VerifyReport> {
    verify_in(&Env::current(), dir, None)
}

/// Like [`verify`], but runs in `env` and takes the `keys` for encrypted backups. A missing key is reported as a
/// problem.
///
/// # Errors
/// Same as [`verify`].
pub fn verify_in(env: &Env, dir: impl AsRef<Path>, keys: Option<&KeyRing>) -> Result<VerifyReport> {
    verify_dir(env, dir.as_ref(), keys)
}

fn verify_dir(env: &Env, dir: &Path, keys: Option<&KeyRing>) -> Result<VerifyReport> {
    let store = Store::new(env, dir);
    let mut report = VerifyReport::default();
    let mut listed = SortedSet::new();
    let mut tables = SortedSet::new();
    let mut logs = SortedSet::new();
    let mut listed_blobs = SortedSet::new();
    let mut values = SortedSet::new();

    for number in store.numbers()? {
        let Some(outline) = report.record_error(store.read(number)) else { continue };
        listed.extend(outline.tables);
        listed_blobs.extend(outline.values);
        logs.extend(outline.log.map(|_| number));
        let Some(manifest) = report.record_error(store.open(number, keys)) else { continue };
        report.backups += 1;
        if let Some(log) = &manifest.log
            && report.record_error(verify_log(&store, number, &manifest, keys)).is_some()
        {
            report.records += log.records;
            report.bytes += log.bytes;
        }

        for table in &manifest.tables {
            if tables.insert(*table)
                && report.record_error(verify_table(&store, table, Some(&manifest), keys)).is_some()
            {
                report.tables += 1;
                report.bytes += table.bytes;
            }
        }

        for file in &manifest.values {
            if values.insert(*file) && report.record_error(verify_values(&store, file, keys)).is_some() {
                report.bytes += file.bytes;
            }
        }
    }

    report.record_error(Owners::read(&store));
    report.unused = store.tables()?.iter().filter(|table| !listed.contains(table)).count() as u64
        + store.values()?.iter().filter(|file| !listed_blobs.contains(file)).count() as u64
        + store.logs()?.iter().filter(|log| !logs.contains(log)).count() as u64;
    Ok(report)
}

/// Reads a whole table and reports any corruption, with its offset if known.
pub(super) fn verify_table(
    store: &Store<'_>,
    table: &TableFile,
    manifest: Option<&Manifest>,
    keys: Option<&KeyRing>,
) -> Result<()> {
    let path = store.table_path(table);
    let file = store.env.disk().open(&path, OpenMode::Read).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => Error::corruption(&path, 0, "the table is listed in a backup but is missing"),
        _ => Error::io("open", &path, error),
    })?;
    let bytes = file.len().map_err(|error| Error::io("read the length of", &path, error))?;
    if bytes != table.bytes {
        let what = format_args!("the table has {bytes} bytes, but the backup manifest records {}", table.bytes);
        return Err(Error::corruption(&path, bytes.min(table.bytes), what));
    }

    drop(file);
    let mut listed = manifest.iter().concat_map(|manifest| &manifest.state.trees).concat_map(|tree| &tree.added);
    let listed = listed.find(|(_, listed)| listed.file_no == table.file_no).map(|(_, listed)| listed);
    let seq = listed.map_or(SeqNum(0), |listed| listed.seq_max);
    let info = Table::open(store.env, &path, table.file_no, keys, BlockCache::new(0))?.with_seq(seq).verify()?;
    if listed.is_some_and(|listed| *listed != info) {
        return Err(Error::corruption(&path, 0, "the table's properties do not match the backup manifest"));
    }

    match checksum(store.env, &path, table.bytes)? == table.crc {
        true => Ok(()),
        false => Err(Error::corruption(&path, 0, "the table is intact but does not match the backup manifest")),
    }
}

/// Reads a whole blob file and reports any corruption, with its offset if known.
pub(super) fn verify_values(store: &Store<'_>, file: &TableFile, keys: Option<&KeyRing>) -> Result<()> {
    let path = store.value_path(file);
    let opened = ValueFile::open(store.env, &path, file.file_no, keys, BlockCache::new(0))?;
    opened.records(&mut |_, _, _| Ok(()))?;
    match opened.info().file_bytes == file.bytes && checksum(store.env, &path, file.bytes)? == file.crc {
        true => Ok(()),
        false => Err(Error::corruption(&path, 0, "the blob file is intact but does not match the backup manifest")),
    }
}

fn verify_log(store: &Store<'_>, number: u64, manifest: &Manifest, keys: Option<&KeyRing>) -> Result<()> {
    let Some(log) = &manifest.log else { return Ok(()) };
    let path = store.log_path(number);
    let mut last = manifest.state.last_seq.unwrap_or_default();
    read_log(store, number, log, keys, &mut |offset, payload| {
        let record = decode_record(payload).map_err(|what| Error::corruption(&path, offset, what))?;
        if record.first.0 != last.0 + 1 {
            let what = format_args!("record {} follows sequence number {last}", record.first);
            return Err(Error::corruption(&path, offset, what));
        }
        last.0 += u64::from(record.count);
        Ok(())
    })?;

    if last == manifest.seq {
        return Ok(());
    }
    let what =
        format_args!("the log ends with sequence number {last}, but the backup manifest records {}", manifest.seq);
    Err(Error::corruption(&path, log.bytes, what))
}

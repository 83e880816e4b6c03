//! [`DB::backup`]: adds the engine's current state to a backup directory.
//!
//! Runs on the caller's thread. Writers, flushes and compactions continue.
//!
//! 1. Check that the directory [belongs to this database](super::owners), and capture the [`LiveFiles`].
//! 2. Read each of its tables once to compute the checksum. Copy it, unless the directory has a table with that number
//!    whose bytes still have that checksum. This also mends the earlier backups that share a corrupt copy.
//! 3. Verify every block of a copy before giving it its final name.
//! 4. Write the unflushed WAL records, sync the directories, and write the manifest last.
//!
//! **Invariant:** a backup can be restored when it completes, whatever has happened to earlier ones. **Tripped by**
//! `backup_reuses_corrupt_file`.

use super::super::live_files::LiveFiles;
use super::format::{LogFile, Manifest, Outline, TableFile};
use super::log::LogWriter;
use super::owners::Owners;
use super::store::Store;
use crate::base::checksum::Crc64;
use crate::base::key::SeqNum;
use crate::base::logging;
use crate::base::sort::SharedSort;
use crate::base::{Error, Result};
use crate::lsm::core::state::Core;
use crate::lsm::data::table::Table;
use crate::lsm::data::values::ValueFile;
use crate::lsm::files::crypt::{FileKey, FileKind};
use crate::lsm::files::identity::format::Owner;
use crate::lsm::handles::db::DB;
use crate::lsm::handles::ops::files::{copy, read_chunks};
use crate::lsm::reads::cache::BlockCache;
use aidb_env::planted;
use aidb_env::{Env, hooks, write_file_atomic};
use std::fmt;
use std::path::Path;
use std::sync::Arc;

/// The result of [`DB::backup`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupReport {
    /// The number of the backup.
    pub number: u64,
    /// The sequence number of the newest commit in the backup.
    pub seq: SeqNum,
    /// Number of tables in the backup.
    pub tables: u64,
    /// Number of tables that were copied because no earlier backup had an intact copy.
    pub tables_new: u64,
    /// Total size of the backup's tables, blob files and log.
    pub bytes: u64,
    /// Bytes written for this backup.
    pub bytes_new: u64,
    /// Number of records in the backup's log.
    pub records: u64,
}

impl fmt::Display for BackupReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BackupReport { number, seq, tables, tables_new, bytes, bytes_new, records } = self;
        write!(
            f,
            "backup {number}: sequence number {seq}, {tables} tables ({tables_new} new), {bytes} bytes \
             ({bytes_new} new), {records} log records"
        )
    }
}

impl DB {
    /// Adds a backup of all committed data, in all keyspaces, to the backup directory `dir`. Creates the directory if
    /// it is missing.
    ///
    /// Backups are incremental: tables of which `dir` already has an intact copy are shared, and the rest are copied.
    /// Every table and its copy are read either way. See [`backup`](super) for the directory layout, and
    /// [`restore`](super::restore) to restore a backup.
    ///
    /// A directory holds the backups of one database. A restored copy or a checkpoint of that database can take it
    /// over, but is refused once the original has made another backup there.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let scratch = tempfile::tempdir()?;
    /// # let dir = scratch.path().join("db");
    /// # let backups = scratch.path().join("backups");
    /// # let again = scratch.path().join("again");
    /// let db = aidb::DB::open(&dir, aidb::Options::default())?;
    /// db.put("key", "then")?;
    /// let then = db.backup(&backups)?.number;
    /// db.put("key", "now")?;
    /// db.backup(&backups)?;
    /// aidb::backup::restore(&backups, Some(then), &again)?;
    /// let again = aidb::DB::open(&again, aidb::Options::default())?;
    /// assert_eq!(again.get("key")?.unwrap(), b"then");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`Locked`](crate::ErrorKind::Locked) if another process is modifying `dir`,
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if it belongs to another database,
    /// [`Corruption`](crate::ErrorKind::Corruption) naming a corrupt source table, or an I/O error. Earlier backups
    /// stay intact, and the next attempt reuses the files already copied.
    ///
    /// # Durability
    /// The backup is durable once this method returns. A power loss before then leaves it either complete or absent.
    pub fn backup(&self, dir: impl AsRef<Path>) -> Result<BackupReport> {
        self.backup_to(dir.as_ref())
    }

    fn backup_to(&self, dir: &Path) -> Result<BackupReport> {
        let core = self.core();
        core.check_running()?;
        let result = BackupWriter::add(core, &Store::new(&core.env, &core.env.disk().absolute(dir)));
        // Delete any tables that became obsolete while the backup had them pinned.
        core.purge_obsolete();
        result
    }
}

/// Writes one backup to a locked store.
struct BackupWriter<'a> {
    core: &'a Core,
    store: &'a Store<'a>,
    live: LiveFiles,
    report: BackupReport,
}

impl BackupWriter<'_> {
    /// Adds the current state of `core` to `store`.
    fn add(core: &Core, store: &Store<'_>) -> Result<BackupReport> {
        for dir in [store.dir(), &store.tables_dir(), &store.logs_dir()] {
            let result = core.env.disk().create_dir_all(dir);
            result.map_err(|error| Error::io("create directory", dir, error))?;
        }

        let _lock = store.lock()?;
        store.remove_temporary()?;
        let last_number = store.numbers()?.last().copied().unwrap_or(0);
        let Some(number) = last_number.checked_add(1) else {
            return Err(Error::invalid_argument("backup numbers are exhausted"));
        };

        let owners = Owners::read(store)?;
        let id = owners.admit(core, store)?;
        let owner = Owner { first_backup: number, id, dir: core.dir.to_string_lossy().replace('\n', " ") };

        let live = LiveFiles::take(core)?;
        let report = BackupReport { number, seq: live.seq, ..BackupReport::default() };
        BackupWriter { core, store, live, report }.write(owners, owner)
    }

    fn write(mut self, owners: Owners, owner: Owner) -> Result<BackupReport> {
        planted!("backup_manifest_first" => {
            let tables = self.checksums()?;
            let values = self.blob_checksums()?;
            self.write_manifest(None, tables, values)?;
        });

        let tables = self.add_tables()?;
        let values = self.add_blob_files()?;
        let log = if self.live.has_records() { Some(self.write_log()?) } else { None };
        if let Some(log) = log {
            self.report.records = log.records;
            self.report.bytes += log.bytes;
            self.report.bytes_new += log.bytes;
        }

        // Write the manifest last, so that it only refers to durable files.
        self.sync_tables()?;
        self.store.sync_dir(&self.store.logs_dir())?;
        owners.record(self.store, owner, &tables)?;
        self.write_manifest(log, tables, values)?;

        hooks::reached("lsm.backup");
        if self.report.tables_new < self.report.tables {
            hooks::reached("lsm.backup_shared");
        }
        Ok(self.report)
    }

    fn sync_tables(&self) -> Result<()> {
        planted!("backup_table_not_synced" => return Ok(()));
        self.store.sync_dir(&self.store.tables_dir())
    }

    fn write_manifest(&self, log: Option<LogFile>, tables: Vec<TableFile>, values: Vec<TableFile>) -> Result<()> {
        let number = self.report.number;
        let created = self.core.env.wall().0;
        let seq = self.live.seq;
        let manifest_no = self.live.next_file;
        let manifest = Manifest { created, seq, log, tables, values, manifest_no, state: self.live.as_edit() };

        let path = self.store.manifest_path(number);
        let key =
            FileKey::create(&self.core.env, self.core.options.encryption.as_ref(), FileKind::Manifest, manifest_no);
        let bytes = manifest.encode(number, key.as_ref());
        let read = Outline::decode(&bytes, number).and_then(|outline| outline.open(key.as_ref()));
        assert_eq!(read.as_ref(), Ok(&manifest), "the backup manifest round-trips");
        write_file_atomic(self.core.env.disk(), &path, &bytes).map_err(|error| Error::io("write", &path, error))
    }

    /// Returns the checksums of the tables for the planted bug `backup_manifest_first`, which writes the manifest
    /// before the tables.
    fn checksums(&self) -> Result<Vec<TableFile>> {
        let file = |table: &Arc<Table>| {
            let file_no = table.info().file_no;
            let bytes = table.info().file_bytes;
            Ok(TableFile { file_no, bytes, crc: checksum(&self.core.env, table.path(), bytes)? })
        };
        let mut tables: Vec<TableFile> = self.live.tables().map(file).collect::<Result<_>>()?;
        tables.order();
        Ok(tables)
    }

    fn blob_checksums(&self) -> Result<Vec<TableFile>> {
        let file = |file: &Arc<ValueFile>| {
            let file_no = file.info().file_no;
            let bytes = file.info().file_bytes;
            Ok(TableFile { file_no, bytes, crc: checksum(&self.core.env, file.path(), bytes)? })
        };
        let mut files: Vec<TableFile> = self.live.values().map(file).collect::<Result<_>>()?;
        files.order();
        Ok(files)
    }

    /// Returns whether the store's copy of `file` at `path` can be read, and still has its checksum.
    fn is_intact(&self, path: &Path, file: &TableFile) -> bool {
        planted!("backup_reuses_corrupt_file" => return true);
        let crc = checksum(&self.core.env, path, file.bytes);
        let is_intact = crc.is_ok_and(|crc| crc == file.crc);
        if !is_intact {
            logging::warn!(file = %path.display(), "replacing a corrupt or unreadable file in the backup directory");
        }
        is_intact
    }

    /// Copies the blob files that the store does not have yet.
    fn add_blob_files(&mut self) -> Result<Vec<TableFile>> {
        let existing = self.store.values()?;
        let files = self.blob_checksums()?;
        for file in &files {
            self.core.check_open()?;
            self.report.bytes += file.bytes;
            if existing.contains(file) && self.is_intact(&self.store.value_path(file), file) {
                continue;
            }
            let source = self.live.values().find(|source| source.info().file_no == file.file_no);
            self.copy_blob_file(source.expect("the checksum belongs to a live blob file"), file)?;
            self.report.bytes_new += file.bytes;
        }
        Ok(files)
    }

    fn copy_blob_file(&self, source: &ValueFile, file: &TableFile) -> Result<()> {
        let temporary = self.store.temporary_path(file.file_no);
        copy(&self.core.env, source.path(), &temporary, file.bytes, &mut |_| ())?;
        let keys = self.core.options.encryption.as_ref();
        let copied = ValueFile::open(&self.core.env, &temporary, file.file_no, keys, BlockCache::new(0));
        if let Err(error) = copied.and_then(|copied| copied.records(&mut |_, _, _| Ok(()))) {
            self.store.remove(&temporary)?;
            // If the source is also corrupt, report that instead. Flagging it lets `compact_corrupt_blob_files` remove it
            // even if no key refers to the corrupt record.
            source.corruption.confirm(|| source.records(&mut |_, _, _| Ok(())), || ())?;
            return Err(error);
        }

        if checksum(&self.core.env, &temporary, file.bytes)? != file.crc {
            self.store.remove(&temporary)?;
            return Err(Error::corruption(&temporary, 0, "the copied blob file does not match the original"));
        }
        let path = self.store.value_path(file);
        self.core.env.disk().rename(&temporary, &path).map_err(|error| Error::io("rename to", &path, error))
    }

    /// Copies the tables that the store does not have yet.
    fn add_tables(&mut self) -> Result<Vec<TableFile>> {
        let existing = self.store.tables()?;
        let mut tables = Vec::new();
        for table in self.live.tables() {
            self.core.check_open()?;
            let file_no = table.info().file_no;
            let bytes = table.info().file_bytes;
            // Only compute the checksum up front if the store might have this table. Otherwise copying computes it.
            let candidate = match existing.iter().any(|file| file.file_no == file_no) {
                true => Some(TableFile { file_no, bytes, crc: checksum(&self.core.env, table.path(), bytes)? }),
                false => None,
            };
            let is_stored =
                |file: &TableFile| existing.contains(file) && self.is_intact(&self.store.table_path(file), file);
            let file = match candidate.filter(is_stored) {
                Some(candidate) => candidate,
                None => {
                    self.report.tables_new += 1;
                    self.report.bytes_new += bytes;
                    self.copy_table(table)?
                }
            };

            self.report.tables += 1;
            self.report.bytes += bytes;
            tables.push(file);
        }
        tables.order();
        Ok(tables)
    }

    fn copy_table(&self, table: &Table) -> Result<TableFile> {
        let file_no = table.info().file_no;
        let bytes = table.info().file_bytes;
        let temporary = self.store.temporary_path(file_no);
        let mut crc = Crc64::new();
        copy(&self.core.env, table.path(), &temporary, bytes, &mut |chunk| crc.update(chunk))?;
        let keys = self.core.options.encryption.as_ref();
        let copied = Table::open_named(&self.core.env, &temporary, table.info(), keys, BlockCache::new(0));
        let copied = copied.and_then(|copy| copy.verify());

        // If the source is also corrupt, report that instead.
        if !copied.as_ref().is_ok_and(|info| info == table.info()) {
            self.store.remove(&temporary)?;
            table.verify()?;
            copied?;
            return Err(Error::corruption(&temporary, 0, "the copied table does not match the original"));
        }

        let file = TableFile { file_no, bytes, crc: crc.value() };
        let path = self.store.table_path(&file);
        self.core.env.disk().rename(&temporary, &path).map_err(|error| Error::io("rename to", &path, error))?;
        Ok(file)
    }

    fn write_log(&self) -> Result<LogFile> {
        let mut log = LogWriter::create(self.store, self.report.number, self.core.options.encryption.as_ref())?;
        self.live.records(&mut |frame| {
            self.core.check_open()?;
            log.add(frame.payload)
        })?;
        log.finish()
    }
}

/// Checksums a file's first `bytes` bytes.
pub(super) fn checksum(env: &Env, path: &Path, bytes: u64) -> Result<u64> {
    let mut crc = Crc64::new();
    read_chunks(env, path, bytes, &mut |chunk| {
        crc.update(chunk);
        Ok(())
    })?;
    Ok(crc.value())
}

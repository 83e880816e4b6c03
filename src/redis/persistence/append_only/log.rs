//! [`CommandLog`], the server's multi-part append-only file (AOF), with support for rewrites.
//!
//! Sessions append under their key locks, so the log order matches the commit order. The commands of a batch form one
//! transaction, so half a batch is never loaded.
//!
//! **A rewrite** replaces the logged commands with the data itself. The log consists of a snapshot (the *base*) and
//! files of later commands (*increments*):
//!
//! ```text
//! prepare          create the next increment and add it to the manifest; appends still go to the previous one
//! switch           under the exclusive lock: direct appends to the new increment, and take the snapshot for the new base
//! finish           the base is complete and durable: the manifest lists it and the new increment; remove old files
//! ```
//!
//! A crash between any two steps leaves a log that loads the same data. Each increment is synced before the next is
//! written, so a power loss leaves no gap. A log started on existing data ([`CommandLog::begin`]) gets its real
//! manifest at the first `finish`. Until then, a placeholder manifest marks its files for removal.
//!
//! **After a failed sync**, reads may return cached bytes that are not on disk and that no later sync will write. This
//! outlives the process, so [`CommandLog::open`] continues from a copy of the last non-empty file.
//!
//! **In the same process**, the content of the last increment on disk is unknown after a failed sync, so nothing more
//! is appended. If the data is still in memory, a rewrite solves this: it removes the increment, and appends continue.
//!
//! **Invariants:** a file exists before the manifest lists it. Appends go to the last file. If an increment's tail is
//! in an unknown state, nothing is written after it until a new base replaces it. No command follows data that was
//! [replaced](CommandLog::outdate). **Tripped by** `cmdlog_manifest_first`. **Checked by**
//! `a_failed_sync_stops_the_log_until_it_is_rewritten` and `replaced_dataset_blocks_appends_until_rewrite`.

use super::append::AppendFile;
use super::format::{put_checksum, put_command, put_date};
use super::load::{Files, Loaded, LogEnd, LogPaths, len};
use super::manifest::{Manifest, Part};
use aidb_engine::base::file_check::hold_and_lock;
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_env::disk::{deleted_error, write_beside};
use aidb_env::planted;
use aidb_env::{DirLock, Env, Mutex, OpenMode, SyncKind, hooks, write_file_atomic};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum buffer capacity retained between appends.
const RETAINED_CAPACITY_MAX: usize = 1 << 20;
/// The suffix of files that are not part of the log yet.
const TEMP_SUFFIX: &str = ".tmp";

/// A command in a batch: its database index and its bytes as encoded by `put_command`.
pub type LoggedCommand<'a> = (u32, &'a [u8]);

/// A multi-part AOF: a base file, incremental files and a manifest in one directory.
pub struct CommandLog {
    env: Env,
    paths: LogPaths,
    writer: Mutex<WriterState>,
    /// The current manifest. The lock is held while files are added or removed.
    manifest: Mutex<Manifest>,
    /// The total length of all files before the current one.
    earlier_bytes: AtomicU64,
    _lock: DirLock,
}

struct WriterState {
    file: AppendFile,
    /// The current file's sequence number.
    number: u64,
    /// Set to the file number and error when an I/O failure leaves a file's tail in an unknown state. Appends fail
    /// until the log is rewritten.
    stopped: Option<(u64, Error)>,
    /// The file that was active when the dataset was replaced. Commands are refused until the log is rewritten.
    outdated: Option<u64>,
    /// The database most recently selected in this file.
    selected_db: Option<u32>,
    /// Whether this process has appended to the current file.
    has_appended: bool,
    /// Whether timestamp annotations are enabled, and the last timestamp written.
    has_timestamps: bool,
    last_timestamp: u64,
    /// Annotations to prepend to the next append, and whether any have ever been deferred.
    deferred: Vec<u8>,
    has_deferred: bool,
    buffer: Vec<u8>,
}

/// The error that appends return until the log is rewritten.
#[derive(Debug)]
struct StoppedError(String);

impl fmt::Display for StoppedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "no writes until the append-only file is rewritten (retried every minute, or run BGREWRITEAOF): {}",
            self.0
        )
    }
}

impl std::error::Error for StoppedError {}

/// Why a log refuses writes between a load and its next rewrite.
pub const LACKS_LOADED_DATA: &str = "the log is missing the most recently loaded data";

/// A newly created increment that does not receive appends yet.
pub struct Prepared {
    file: AppendFile,
    number: u64,
}

/// A rewrite in progress: appends go to the new increment, but the new base has not been written yet.
#[derive(Debug)]
#[must_use = "the log grows until its base is written"]
pub struct Switched {
    number: u64,
    /// The path for the new base.
    pub base: PathBuf,
}

impl fmt::Debug for CommandLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommandLog").field("dir", &self.paths.dir()).finish_non_exhaustive()
    }
}

impl CommandLog {
    /// Opens a loaded log for appending. Truncates any torn tail, upgrades a legacy single-file log, and creates
    /// missing files.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn open(env: Env, paths: LogPaths, files: Files, loaded: &Loaded) -> Result<CommandLog> {
        let dir = paths.dir();
        let (env, lock) = lock_and_clean_dir(&env, &dir)?;
        let disk = env.disk();
        let parts = files.paths(&paths);
        let base = if files.manifest.base.is_some() { parts.first() } else { None };
        let Files { mut manifest, is_legacy } = files;
        for part in &manifest.history {
            // Obsolete files stay listed in the manifest until it is next updated.
            remove(&env, &dir.join(&part.name))?;
        }

        let torn = loaded.torn.as_ref();
        planted!("cmdlog_tail_kept" => let torn = None);
        let valid_len = |path: &Path| match torn {
            Some((torn, at)) if torn == path => Ok(*at),
            _ => Ok(len(disk, path)?.unwrap_or(0)),
        };

        // The files after a torn one hold nothing but zeros.
        for later in parts.iter().skip_while(|part| torn.is_none_or(|(torn, _)| torn != *part)).skip(1) {
            drop(AppendFile::open(&env, later, 0)?);
        }
        if let Some(base) = base.filter(|base| torn.is_some_and(|(torn, _)| torn == *base)) {
            drop(AppendFile::open(&env, base, valid_len(base)?)?);
        }
        if is_legacy {
            // Its previous writer may have left it unsynced, and it must not be torn once commands follow it.
            let path = paths.legacy_file();
            let synced = disk.open(&path, OpenMode::Read).and_then(|file| file.sync(SyncKind::All));
            synced.map_err(|error| Error::io("sync", &path, error))?;
        }

        let needs_increment = manifest.increments.is_empty();
        if needs_increment {
            manifest.increments.push(paths.increment(manifest.base.as_ref().map_or(1, |base| base.number)));
        }

        let path = dir.join(&manifest.increments.last().expect("the manifest has an increment").name);
        let file = match copy_last_increment(&env, &dir, &manifest, &valid_len) {
            // The disk is full. Start anyway with appends disabled, so that the server can serve reads.
            Err(error) if *error.kind() == ErrorKind::NoSpace => {
                AppendFile::open_broken(&env, &path, valid_len(&path)?, &error)
            }
            renewed => renewed.and_then(|()| AppendFile::open(&env, &path, valid_len(&path)?)),
        }?;

        if needs_increment || is_legacy {
            write_manifest(&env, &paths, &manifest)?;
        }
        if is_legacy {
            let from = paths.legacy_file();
            let to = dir.join(&paths.file_name);
            let moved = disk.rename(&from, &to).and_then(|()| disk.sync_dir(&paths.data_dir));
            let moved = moved.and_then(|()| disk.sync_dir(&dir));
            moved.map_err(|error| Error::io("move", &from, error))?;
        }

        let log = CommandLog::new(env.clone(), paths, manifest, file, lock);
        log.earlier_bytes.store(loaded.bytes - log.writer.lock().file.bytes(), Ordering::Relaxed);
        Ok(log)
    }

    /// Starts a log for existing data, replacing any previous log. The caller must write a point-in-time snapshot as
    /// the base and append every later change.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the existing manifest is malformed.
    pub fn begin(env: Env, paths: LogPaths) -> Result<(CommandLog, Switched)> {
        let dir = paths.dir();
        let manifest = paths.manifest();
        let (env, lock) = lock_and_clean_dir(&env, &dir)?;
        let mut manifest = match aidb_env::read_file(env.disk(), &manifest) {
            Ok(bytes) => Manifest::decode(&manifest, &bytes)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                write_placeholder_manifest(&env, &paths)?;
                Manifest::default()
            }
            Err(error) => return Err(Error::read(&manifest, error)),
        };
        let part = paths.increment(manifest.next_number());
        let path = dir.join(format!("{}{TEMP_SUFFIX}", part.name));
        let file = AppendFile::open(&env, &path, 0)?;
        let switched = Switched { number: part.number, base: paths.temporary_base(part.number) };
        manifest.increments.push(part);
        Ok((CommandLog::new(env.clone(), paths, manifest, file, lock), switched))
    }

    fn new(env: Env, paths: LogPaths, manifest: Manifest, file: AppendFile, lock: DirLock) -> CommandLog {
        let number = manifest.increments.last().map_or(0, |part| part.number);
        let stopped = file.broken().map(|error| (number, error.clone()));
        let writer = WriterState {
            file,
            number,
            stopped,
            outdated: None,
            selected_db: None,
            has_appended: false,
            has_timestamps: false,
            last_timestamp: 0,
            deferred: Vec::new(),
            has_deferred: false,
            buffer: Vec::new(),
        };

        CommandLog {
            writer: Mutex::new(writer),
            manifest: Mutex::new(manifest),
            earlier_bytes: AtomicU64::new(0),
            _lock: lock,
            env,
            paths,
        }
    }

    /// Enables or disables timestamp annotations (`aof-timestamp-enabled`).
    pub fn set_dated(&self, has_timestamps: bool) {
        self.writer.lock().has_timestamps = has_timestamps;
    }

    /// Appends a batch of commands, which will be replayed atomically.
    ///
    /// # Durability
    /// The commands survive a process crash immediately, and a power loss after the next [`sync`](Self::sync).
    ///
    /// # Errors
    /// Fails on an I/O error or a full disk, in which case nothing is appended. After a failed sync, every append fails
    /// until the log is rewritten.
    pub fn append<'a>(&self, entries: impl Iterator<Item = LoggedCommand<'a>>) -> Result<()> {
        self.append_behind(|_| (), entries)
    }

    /// Like [`append`](Self::append), but `annotate` adds lines immediately before the first command or `MULTI`.
    ///
    /// # Errors
    /// Same as [`append`](Self::append).
    pub fn append_behind<'a>(
        &self,
        annotate: impl FnOnce(&mut Vec<u8>),
        entries: impl Iterator<Item = LoggedCommand<'a>>,
    ) -> Result<()> {
        let mut entries = entries.peekable();
        let Some(&(first, _)) = entries.peek() else { return Ok(()) };
        let writer = &mut *self.writer.lock();
        writer.check_accepts_commands()?;
        let WriterState { selected_db, buffer, has_timestamps, last_timestamp, .. } = writer;
        let mut db = *selected_db;
        let mut select = |buffer: &mut Vec<u8>, target_db| {
            if db != Some(target_db) {
                put_command(buffer, &["SELECT", &target_db.to_string()]);
                db = Some(target_db);
            }
        };

        buffer.clear();
        if *has_timestamps {
            let seconds = self.env.wall().millis() / 1000;
            if std::mem::replace(last_timestamp, seconds) != seconds {
                put_date(buffer, seconds);
            }
        }

        select(buffer, first);
        annotate(buffer);
        let batch_start = buffer.len();
        planted!("cmdlog_batch_in_pieces" => {
            for (target_db, command) in entries {
                select(buffer, target_db);
                buffer.extend_from_slice(command);
            }
            return writer.write(db);
        });

        let mut count = 0;
        while let Some((target_db, command)) = entries.next() {
            if count == 0 && entries.peek().is_some() {
                put_command(buffer, &["MULTI"]);
            }
            select(buffer, target_db);
            buffer.extend_from_slice(command);
            count += 1;
        }

        assert!(buffer.len() > batch_start, "a command is never empty");
        if count > 1 {
            put_command(buffer, &["EXEC"]);
        }
        writer.write(db)
    }

    /// Appends the deferred annotations, and the lines that `annotate` adds.
    ///
    /// # Errors
    /// Same as [`append`](Self::append). Deferred annotations remain queued on failure.
    pub fn append_annotations(&self, annotate: impl FnOnce(&mut Vec<u8>)) -> Result<()> {
        let writer = &mut *self.writer.lock();
        writer.check_not_stopped()?;
        annotate(&mut writer.buffer);
        if writer.buffer.is_empty() && writer.deferred.is_empty() { Ok(()) } else { writer.write(writer.selected_db) }
    }

    /// Queues the lines added by `annotate`, to be written just before the next successful append.
    pub fn defer_annotations(&self, annotate: impl FnOnce(&mut Vec<u8>)) {
        let mut writer = self.writer.lock();
        annotate(&mut writer.deferred);
        writer.has_deferred = true;
    }

    /// Checks whether the log is writable by appending a no-op command.
    ///
    /// # Errors
    /// Same as [`append`](Self::append).
    pub fn try_append(&self) -> Result<()> {
        let writer = &mut *self.writer.lock();
        writer.check_accepts_commands()?;
        let db = writer.selected_db.unwrap_or(0);
        put_command(&mut writer.buffer, &["SELECT", &db.to_string()]);
        writer.write(Some(db))
    }

    /// Returns whether appends fail until the log is rewritten.
    pub fn is_stopped(&self) -> bool {
        self.writer.lock().stopped.is_some()
    }

    /// Records that the whole dataset was replaced. Appends then fail until the log is rewritten, because a load would
    /// replay them on top of the old data.
    pub(crate) fn outdate(&self) {
        let mut writer = self.writer.lock();
        writer.outdated = Some(writer.number);
    }

    /// Returns whether the dataset was replaced and the log has not been rewritten since.
    pub fn is_outdated(&self) -> bool {
        self.writer.lock().outdated.is_some()
    }

    /// Makes everything appended or deferred before the call durable.
    ///
    /// # Errors
    /// Fails if writing the deferred annotations or syncing fails. After a failed sync, appends fail until the log is
    /// rewritten.
    pub fn sync(&self) -> Result<()> {
        self.sync_current().map(drop)
    }

    /// Syncs the current increment, and returns its durable length.
    fn sync_current(&self) -> Result<u64> {
        let (annotated, sync, number, bytes) = {
            let writer = &mut *self.writer.lock();
            writer.check_not_stopped()?;
            let annotated = if writer.deferred.is_empty() { Ok(()) } else { writer.write(writer.selected_db) };
            (annotated, writer.file.sync(), writer.number, writer.file.bytes())
        };
        let synced = sync().inspect_err(|error| {
            self.writer.lock().stopped.get_or_insert_with(|| (number, error.clone()));
        });
        synced.and_then(|()| self.check_current()).and(annotated).map(|()| bytes)
    }

    /// Stops the log if its directory or any of its files has been deleted or overwritten.
    ///
    /// # Errors
    /// Names what was lost. Appends then fail until the log is rewritten, which requires the directory.
    pub fn check_files(&self) -> Result<()> {
        self.check_current()?;
        let manifest = self.manifest.lock();
        let is_new = self.writer.lock().file.path().as_os_str().as_encoded_bytes().ends_with(TEMP_SUFFIX.as_bytes());
        match if is_new { None } else { self.lost_file(&manifest) } {
            Some(path) => Err(self.writer.lock().stop(Error::io("write", &path, deleted_error(&path)))),
            None => Ok(()),
        }
    }

    /// Returns a file that is missing, or the manifest if it does not list the current files.
    fn lost_file(&self, manifest: &Manifest) -> Option<PathBuf> {
        let path = self.paths.manifest();
        let is_listed = match aidb_env::read_file(self.env.disk(), &path) {
            // A failed rewrite may have added a base, but it keeps the last increment.
            Ok(bytes) => Manifest::decode(&path, &bytes)
                .is_ok_and(|stored| manifest.increments.last().is_none_or(|last| stored.increments.contains(last))),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        };
        if !is_listed {
            return Some(path);
        }
        let mut parts = manifest.base.iter().chain(&manifest.increments).map(|part| self.paths.dir().join(&part.name));
        parts.find(|part| matches!(len(self.env.disk(), part), Ok(None)))
    }

    /// The part of [`check_files`](Self::check_files) that every sync needs.
    fn check_current(&self) -> Result<()> {
        let writer = &mut *self.writer.lock();
        writer.file.check().map_err(|error| writer.stop(error))
    }

    /// Syncs the current increment. A stopped log is skipped, because the rewrite will discard its failed increment.
    fn sync_last(&self) -> Result<()> {
        if self.is_stopped() { Ok(()) } else { self.sync() }
    }

    /// Returns the total length of the log's files.
    pub fn bytes(&self) -> u64 {
        let current_bytes = self.writer.lock().file.bytes();
        self.earlier_bytes.load(Ordering::Relaxed) + current_bytes
    }

    /// Returns how far the log reaches, including what is not synced yet. Meaningless until a new log has its base.
    pub fn end(&self) -> LogEnd {
        // Both locks keep a rewrite from changing one of the terms.
        let manifest = self.manifest.lock();
        let writer = self.writer.lock();
        LogEnd::of(&manifest, self.earlier_bytes.load(Ordering::Relaxed) + writer.file.bytes())
    }

    /// Creates the next increment, for [`switch`](Self::switch).
    ///
    /// # Errors
    /// Any I/O error, in which case the log is unchanged.
    pub fn prepare(&self) -> Result<Prepared> {
        let mut manifest = self.manifest.lock();
        let part = self.paths.increment(manifest.next_number());
        let file = AppendFile::open(&self.env, &self.paths.dir().join(&part.name), 0)?;
        let number = part.number;
        let mut next = manifest.clone();
        next.increments.push(part);
        write_manifest(&self.env, &self.paths, &next)?;
        *manifest = next;
        // Sync now to shorten the sync in `switch`, which blocks all writers.
        self.sync_last()?;
        Ok(Prepared { file, number })
    }

    /// Directs appends to the new increment. The caller must hold exclusive access to the databases, and must write
    /// their contents as of this moment to the new base.
    ///
    /// # Errors
    /// Any I/O error, in which case the log is unchanged.
    pub fn switch(&self, prepared: Prepared) -> Result<Switched> {
        // A probe appends without locking the databases. Unless it is synced too, a power loss can tear this file and
        // keep the next one.
        let mut writer = loop {
            let durable_bytes = if self.is_stopped() { None } else { Some(self.sync_current()?) };
            let writer = self.writer.lock();
            if durable_bytes.is_none_or(|bytes| bytes == writer.file.bytes()) {
                break writer;
            }
        };

        // Any remaining annotations belong to a file whose tail is unknown after an I/O failure. Nothing is appended
        // until that file is removed.
        writer.deferred.clear();
        let previous = std::mem::replace(&mut writer.file, prepared.file);
        writer.number = prepared.number;
        writer.selected_db = None;
        writer.has_appended = false;
        self.earlier_bytes.fetch_add(previous.bytes(), Ordering::Relaxed);
        Ok(Switched { number: prepared.number, base: self.paths.temporary_base(prepared.number) })
    }

    /// Replaces all files before the increment with the new base, which must be complete and durable. `is_snapshot`
    /// means that it is an RDB file.
    ///
    /// # Errors
    /// Any I/O error, which leaves the log in either its old or its new state.
    pub fn finish(&self, switched: Switched, is_snapshot: bool) -> Result<()> {
        let disk = self.env.disk();
        let dir = self.paths.dir();
        // The new increment repeats the earlier files' annotations. Make them durable before removing those files.
        if self.writer.lock().has_deferred {
            self.sync_last().inspect_err(|_| self.give_up(&switched))?;
        }

        let mut manifest = self.manifest.lock();
        let number = Manifest { increments: Vec::new(), ..manifest.clone() }.next_number();
        let kind = if is_snapshot { "rdb" } else { "aof" };
        let base = self.paths.base(number, kind);
        let to = dir.join(&base.name);
        planted!("cmdlog_manifest_first" => {
            write_manifest(&self.env, &self.paths, &Manifest { base: Some(base.clone()), ..manifest.clone() })?;
        });
        hooks::reached("cmdlog.base_written");
        disk.rename(&switched.base, &to).map_err(|error| Error::io("rename to", &to, error))?;
        let mut next = Manifest { base: Some(base), ..Manifest::default() };
        for part in manifest.base.iter().chain(&manifest.history) {
            next.history.push(part.clone());
        }

        // An interrupted rewrite may have left a base with the same number in the other format.
        let other = self.paths.base(number, if is_snapshot { "aof" } else { "rdb" });
        if len(disk, &dir.join(&other.name))?.is_some() {
            next.history.push(other);
        }

        for part in &manifest.increments {
            let kept = part.number >= switched.number;
            if kept { &mut next.increments } else { &mut next.history }.push(part.clone());
        }

        for part in &next.increments {
            // In a newly started log, the increment still has its temporary name.
            let from = dir.join(format!("{}{TEMP_SUFFIX}", part.name));
            let to = dir.join(&part.name);
            if len(disk, &from)?.is_some() {
                // Hold the lock, so that no check mistakes the rename for a deletion.
                let mut writer = self.writer.lock();
                disk.rename(&from, &to).map_err(|error| Error::io("rename to", &to, error))?;
                writer.file.renamed(&to);
            }
        }

        disk.sync_dir(&dir).map_err(|error| Error::io("sync directory", &dir, error))?;
        write_manifest(&self.env, &self.paths, &next)?;
        self.earlier_bytes.store(len(disk, &to)?.unwrap_or(0), Ordering::Relaxed);
        hooks::reached("cmdlog.manifest_replaced");

        // Keep each file in the manifest until its removal is durable, so that the next open can retry it.
        let mut leftovers = next.history.clone();
        leftovers.retain(|part| remove(&self.env, &dir.join(&part.name)).is_err());
        hooks::reached("cmdlog.history_removed");
        if disk.sync_dir(&dir).is_ok() {
            next.history = leftovers;
        }
        *manifest = next;
        write_manifest(&self.env, &self.paths, &manifest)?;
        self.writer.lock().outdated.take_if(|number| *number < switched.number);

        // Appends can resume if this rewrite replaced the failed increment.
        let resumes = self.writer.lock().stopped.take_if(|(number, _)| *number < switched.number).is_some();
        if resumes && self.writer.lock().has_deferred {
            // Ignore errors: the rewrite has succeeded, and the next append or sync retries the annotations.
            let _ = self.sync();
        }
        Ok(())
    }

    /// Cancels a rewrite. The log keeps all of its existing files.
    pub fn give_up(&self, switched: &Switched) {
        // A leftover file does no harm, and is removed when the log is next opened.
        let _ = remove(&self.env, &switched.base);
    }
}

impl WriterState {
    /// Refuses appends until the log is rewritten, and returns `error`.
    fn stop(&mut self, error: Error) -> Error {
        self.stopped.get_or_insert_with(|| (self.number, error.clone()));
        error
    }

    fn check_not_stopped(&self) -> Result<()> {
        match &self.stopped {
            Some((_, error)) => Err(Error::wrap(ErrorKind::Poisoned, StoppedError(error.to_string()))),
            None => Ok(()),
        }
    }

    fn check_accepts_commands(&self) -> Result<()> {
        self.check_not_stopped()?;
        let cause = || StoppedError(LACKS_LOADED_DATA.to_owned());
        self.outdated.map_or(Ok(()), |_| Err(Error::wrap(ErrorKind::Poisoned, cause())))
    }

    /// Appends the deferred annotations and `buffer`. On success, records `db` as the selected database.
    fn write(&mut self, db: Option<u32>) -> Result<()> {
        if !self.deferred.is_empty() {
            self.buffer.splice(..0, self.deferred.iter().copied());
        }
        put_checksum(&mut self.buffer, !self.has_appended);
        let appended = self.file.append(&self.buffer);
        if appended.is_ok() {
            self.has_appended = true;
            self.deferred.clear();
            self.selected_db = db;
        }
        if let Some(error) = self.file.broken() {
            self.stopped.get_or_insert_with(|| (self.number, error.clone()));
        }

        self.buffer.clear();
        self.buffer.shrink_to(RETAINED_CAPACITY_MAX);
        appended
    }
}

impl LogPaths {
    fn increment(&self, number: u64) -> Part {
        Part { name: format!("{}.{number}.incr.aof", self.file_name), number }
    }

    fn base(&self, number: u64, kind: &str) -> Part {
        Part { name: format!("{}.{number}.base.{kind}", self.file_name), number }
    }

    /// Returns the files that a brand-new log may create.
    fn initial_parts(&self) -> Vec<Part> {
        vec![self.base(1, "rdb"), self.base(1, "aof"), self.increment(1)]
    }

    fn temporary_base(&self, number: u64) -> PathBuf {
        self.dir().join(format!("{}.{number}.base{TEMP_SUFFIX}", self.file_name))
    }
}

impl Manifest {
    /// Returns an unused file number.
    fn next_number(&self) -> u64 {
        1 + self.parts().chain(&self.history).map(|part| part.number).max().unwrap_or(0)
    }
}

/// Creates the log directory if necessary, locks it, and removes temporary files left by an earlier process.
/// Returns the environment that holds the directory.
fn lock_and_clean_dir(env: &Env, dir: &Path) -> Result<(Env, DirLock)> {
    env.disk().create_dir_all(dir).map_err(|error| Error::io("create directory", dir, error))?;
    let (env, lock) = hold_and_lock(env, dir)?;
    sync_log_dir(&env, dir)?;
    let entries = env.disk().list(dir).map_err(|error| Error::io("list", dir, error))?;
    let leftovers = entries.iter().filter(|entry| entry.name.to_string_lossy().ends_with(TEMP_SUFFIX));
    for path in leftovers.map(|entry| dir.join(&entry.name)) {
        remove(&env, &path)?;
    }
    Ok((env, lock))
}

/// Syncs the log directory. An earlier process may have crashed before its last manifest was durable, and we are about
/// to remove files based on that manifest.
fn sync_log_dir(env: &Env, dir: &Path) -> Result<()> {
    planted!("cmdlog_names_unsettled" => return Ok(()));
    env.disk().sync_dir(dir).map_err(|error| Error::io("sync directory", dir, error))
}

/// Replaces the last non-empty increment with a durable copy of its valid prefix, as measured by `valid_len`.
/// Truncating in place would be unsafe, because a crash could then destroy the retained bytes.
fn copy_last_increment(
    env: &Env,
    dir: &Path,
    manifest: &Manifest,
    valid_len: &dyn Fn(&Path) -> Result<u64>,
) -> Result<()> {
    const CHUNK_BYTES: u64 = 1 << 20;
    let disk = env.disk();
    for part in manifest.increments.iter().rev() {
        let path = dir.join(&part.name);
        if len(disk, &path)?.unwrap_or(0) == 0 {
            continue;
        }

        let bytes = valid_len(&path)?;
        planted!("cmdlog_tail_not_renewed" => return Ok(()));
        let temporary = dir.join(format!("{}{TEMP_SUFFIX}", part.name));
        let copy = || {
            let from = disk.open(&path, OpenMode::Read)?;
            let to = disk.open(&temporary, OpenMode::CreateNew)?;
            let mut buffer = vec![0; CHUNK_BYTES.min(bytes.max(1)) as usize];
            for at in (0..bytes).step_by(buffer.len()) {
                let part = &mut buffer[..CHUNK_BYTES.min(bytes - at) as usize];
                from.read_exact_at(part, at)?;
                to.write_at(part, at)?;
            }
            to.sync(SyncKind::All)?;
            disk.rename(&temporary, &path)?;
            disk.sync_dir(dir)
        };

        return copy().map_err(|error| {
            let _ = remove(env, &temporary);
            Error::io("copy", &path, error)
        });
    }
    Ok(())
}

fn remove(env: &Env, path: &Path) -> Result<()> {
    match env.disk().remove(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::io("remove", path, error)),
        _ => Ok(()),
    }
}

/// Writes a placeholder manifest that lists the initial files as obsolete, so that an interrupted start is cleaned up.
fn write_placeholder_manifest(env: &Env, paths: &LogPaths) -> Result<()> {
    planted!("cmdlog_begins_unnamed" => return Ok(()));
    write_manifest(env, paths, &Manifest { history: paths.initial_parts(), ..Manifest::default() })
}

fn write_manifest(env: &Env, paths: &LogPaths, manifest: &Manifest) -> Result<()> {
    let disk = env.disk();
    let path = paths.manifest();
    let bytes = manifest.encode();
    let failed = |error| Error::io("write", &path, error);
    planted!("cmdlog_names_unsettled" => {
        let temporary = write_beside(disk, &path, &bytes, |_| Ok(())).map_err(failed)?;
        return disk.rename(&temporary, &path).map_err(failed);
    });
    write_file_atomic(disk, &path, &bytes).map_err(failed)
}

//! [`CommandLog`], the server's multi-part append-only file (AOF), with support for rewrites.
//!
//! Sessions append under their key locks, so the log has the order of the changes. The commands of a batch form one
//! transaction, so half a batch is never loaded.
//!
//! **A rewrite** replaces the logged commands with the data itself:
//!
//! ```text
//! prepare          create the next increment and add it to the manifest; appends still go to the previous one
//! switch           under the exclusive lock: direct appends to the new increment, and take the snapshot for the new base
//! finish           the base is complete and durable: the manifest names it and the new increment; remove the earlier files
//! ```
//!
//! A crash between any two steps leaves a log that loads the same data. Each incremental file (*increment*) is synced
//! before the next is written, so a power loss leaves no gap. A log started on existing data ([`CommandLog::begin`])
//! gets its real manifest at the first `finish`. Until then, a placeholder manifest marks its files for removal.
//!
//! **After a failed sync**, reads may return cached bytes that are not on disk and that no later sync will write. This
//! outlives the process, so [`CommandLog::open`] continues from a copy of the last non-empty file.
//!
//! **In the same process**, the content of the last increment on disk is unknown after a failed sync, so nothing more
//! is appended. If the data is still in memory, a rewrite solves this: it removes the increment, and appends continue.
//!
//! **Invariants:** a file exists before the manifest names it. Appends go to the last file. If the end of an increment
//! is unknown, nothing is written after it until a new base replaces it. No command follows data that was
//! [replaced](CommandLog::outdate). **Tripped by** `cmdlog_manifest_first`. **Checked by**
//! `a_failed_sync_stops_the_log_until_it_is_rewritten` and
//! `no_command_follows_replaced_data_before_the_base_has_it`.

use super::append::AppendFile;
use super::format::{put_command, put_date};
use super::load::{Files, Loaded, LogPaths, len};
use super::manifest::{Manifest, Part};
use crate::base::{Error, ErrorKind, Result};
use crate::env::{Disk, DiskFile, Env, Mutex, OpenMode, SyncKind, write_beside, write_file_atomic};
use crate::planted;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum buffer capacity retained between appends.
const KEPT_BYTES_MAX: usize = 1 << 20;
/// The suffix of files that are not part of the log yet.
const TEMPORARY: &str = ".tmp";

/// One command of a batch: the number of its database, and its bytes from [`put_command`].
pub type LoggedCommand<'a> = (u32, &'a [u8]);

/// A multi-part AOF: a base file, incremental files and a manifest in one directory.
pub struct CommandLog<E: Env> {
    env: E,
    paths: LogPaths,
    writing: Mutex<E, WriterState<E>>,
    /// The files; locked while they change.
    manifest: Mutex<E, Manifest>,
    /// The total length of all files before the current one.
    earlier_bytes: AtomicU64,
    _lock: <E::Disk as Disk>::DirLock,
}

struct WriterState<E: Env> {
    file: AppendFile<E>,
    /// The number of the current file.
    number: u64,
    /// The number of the file whose end is unknown, and the cause. Appends fail until the log is rewritten.
    stopped: Option<(u64, Error)>,
    /// The file that was active when the dataset was replaced. Commands are refused until the log is rewritten.
    outdated: Option<u64>,
    /// The database of the last command in the file.
    selected: Option<u32>,
    /// Whether timestamp annotations are enabled, and the last timestamp written.
    is_dated: bool,
    dated_seconds: u64,
    /// Annotations that go in front of the next append, and whether there ever were any.
    deferred: Vec<u8>,
    has_deferred: bool,
    buffer: Vec<u8>,
}

/// The cause that prevents appends until the log is rewritten.
#[derive(Debug)]
struct Stopped(String);

impl fmt::Display for Stopped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "no writes until the append-only file is rewritten (retried every minute, or run BGREWRITEAOF): {}",
            self.0
        )
    }
}

impl std::error::Error for Stopped {}

/// Why a log refuses writes between a load and its next rewrite.
pub const LACKS_LOADED_DATA: &str = "the log is missing the most recently loaded data";

/// A new increment, not used yet.
pub struct Prepared<E: Env> {
    file: AppendFile<E>,
    number: u64,
}

/// A new increment in use, whose base is not written yet.
#[derive(Debug)]
#[must_use = "the log grows until its base is written"]
pub struct Switched {
    number: u64,
    /// The path for the new base.
    pub base: PathBuf,
}

impl<E: Env> fmt::Debug for CommandLog<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommandLog").field("dir", &self.paths.dir()).finish_non_exhaustive()
    }
}

impl<E: Env> CommandLog<E> {
    /// Continues the log in `files` after it was `loaded`. Cuts off its torn tail, converts the file of an older
    /// server, and creates missing files.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn open(env: E, paths: LogPaths, files: Files, loaded: &Loaded) -> Result<CommandLog<E>> {
        let disk = env.disk();
        let dir = paths.dir();
        let lock = lock_and_clean_dir(&env, &dir)?;
        let base = if files.manifest.base.is_some() { files.paths(&paths).into_iter().next() } else { None };
        let Files { mut manifest, is_old } = files;
        for part in &manifest.history {
            // The manifest still names them until its next change.
            remove(&env, &dir.join(&part.name))?;
        }

        let torn = loaded.torn.as_ref();
        planted!(env, "cmdlog_tail_kept" => let torn = None);
        let whole = |path: &Path| match torn {
            Some((torn, at)) if torn == path => Ok(*at),
            _ => Ok(len(disk, path)?.unwrap_or(0)),
        };
        if let Some(base) = base.filter(|base| torn.is_some_and(|(torn, _)| torn == base)) {
            drop(AppendFile::open(&env, &base, whole(&base)?)?);
        }

        let is_first = manifest.increments.is_empty();
        if is_first {
            manifest.increments.push(paths.increment(manifest.base.as_ref().map_or(1, |base| base.number)));
        }

        let path = dir.join(&manifest.increments.last().expect("the manifest has an increment").name);
        let file = match renew_last(&env, &dir, &manifest, &whole) {
            // The disk is full, so start without appends. Reads work.
            Err(error) if *error.kind() == ErrorKind::NoSpace => {
                AppendFile::open_broken(&env, &path, whole(&path)?, &error)
            }
            renewed => renewed.and_then(|()| AppendFile::open(&env, &path, whole(&path)?)),
        }?;

        if is_first || is_old {
            write_manifest(&env, &paths, &manifest)?;
        }
        if is_old {
            let from = paths.old_file();
            let to = dir.join(&paths.file_name);
            let moved = disk.rename(&from, &to).and_then(|()| disk.sync_dir(&paths.data_dir));
            let moved = moved.and_then(|()| disk.sync_dir(&dir));
            moved.map_err(|error| Error::io("move", &from, error))?;
        }

        let log = CommandLog::new(env.clone(), paths, manifest, file, lock);
        log.earlier_bytes.store(loaded.bytes - log.writing.lock().file.bytes(), Ordering::Relaxed);
        Ok(log)
    }

    /// Starts a log for existing data, replacing any previous log. The caller must write a point-in-time snapshot as
    /// the base and append every later change.
    ///
    /// # Errors
    /// The disk fails, or the existing manifest is malformed.
    pub fn begin(env: E, paths: LogPaths) -> Result<(CommandLog<E>, Switched)> {
        let dir = paths.dir();
        let manifest = paths.manifest();
        let lock = lock_and_clean_dir(&env, &dir)?;
        let mut manifest = match crate::env::read_file(env.disk(), &manifest) {
            Ok(bytes) => Manifest::decode(&manifest, &bytes)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                write_placeholder_manifest(&env, &paths)?;
                Manifest::default()
            }
            Err(error) => return Err(Error::read(&manifest, error)),
        };
        let part = paths.increment(manifest.next_number());
        let path = dir.join(format!("{}{TEMPORARY}", part.name));
        let file = AppendFile::open(&env, &path, 0)?;
        let switched = Switched { number: part.number, base: paths.temporary_base(part.number) };
        manifest.increments.push(part);
        Ok((CommandLog::new(env.clone(), paths, manifest, file, lock), switched))
    }

    fn new(
        env: E,
        paths: LogPaths,
        manifest: Manifest,
        file: AppendFile<E>,
        lock: <E::Disk as Disk>::DirLock,
    ) -> CommandLog<E> {
        let number = manifest.increments.last().map_or(0, |part| part.number);
        let stopped = file.broken().map(|error| (number, error.clone()));
        let writing = WriterState {
            file,
            number,
            stopped,
            outdated: None,
            selected: None,
            is_dated: false,
            dated_seconds: 0,
            deferred: Vec::new(),
            has_deferred: false,
            buffer: Vec::new(),
        };

        CommandLog {
            writing: Mutex::<E, _>::new(writing),
            manifest: Mutex::<E, _>::new(manifest),
            earlier_bytes: AtomicU64::new(0),
            _lock: lock,
            env,
            paths,
        }
    }

    /// Enables or disables timestamp annotations (`aof-timestamp-enabled`).
    pub fn set_dated(&self, is_dated: bool) {
        self.writing.lock().is_dated = is_dated;
    }

    /// Appends the commands of one batch. A load runs all of them or none.
    ///
    /// # Durability
    /// The commands survive a process crash immediately, and a power loss after the next [`sync`](Self::sync).
    ///
    /// # Errors
    /// The device is full or failed, and nothing was appended. After a failed sync, every append fails until the log is
    /// rewritten.
    pub fn append<'a>(&self, entries: impl Iterator<Item = LoggedCommand<'a>>) -> Result<()> {
        self.append_behind(|_| (), entries)
    }

    /// Like [`append`](Self::append), but `annotate` adds lines immediately before the first command or `MULTI`.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub fn append_behind<'a>(
        &self,
        annotate: impl FnOnce(&mut Vec<u8>),
        entries: impl Iterator<Item = LoggedCommand<'a>>,
    ) -> Result<()> {
        let mut entries = entries.peekable();
        let Some(&(first, _)) = entries.peek() else { return Ok(()) };
        let writing = &mut *self.writing.lock();
        writing.check_commands()?;
        let WriterState { selected, buffer, is_dated, dated_seconds, .. } = writing;
        let mut db = *selected;
        let mut select = |buffer: &mut Vec<u8>, wanted| {
            if db != Some(wanted) {
                put_command(buffer, &["SELECT", &wanted.to_string()]);
                db = Some(wanted);
            }
        };

        buffer.clear();
        if *is_dated {
            let seconds = self.env.wall().millis() / 1000;
            if std::mem::replace(dated_seconds, seconds) != seconds {
                put_date(buffer, seconds);
            }
        }

        select(buffer, first);
        annotate(buffer);
        let begins = buffer.len();
        planted!(self.env, "cmdlog_batch_in_pieces" => {
            for (wanted, command) in entries {
                select(buffer, wanted);
                buffer.extend_from_slice(command);
            }
            return writing.write(db);
        });

        let mut count = 0;
        while let Some((wanted, command)) = entries.next() {
            if count == 0 && entries.peek().is_some() {
                put_command(buffer, &["MULTI"]);
            }
            select(buffer, wanted);
            buffer.extend_from_slice(command);
            count += 1;
        }

        assert!(buffer.len() > begins, "a command is never empty");
        if count > 1 {
            put_command(buffer, &["EXEC"]);
        }
        writing.write(db)
    }

    /// Appends the deferred annotations, and the lines that `annotate` adds.
    ///
    /// # Errors
    /// As [`append`](Self::append). The deferred annotations stay.
    pub fn append_annotations(&self, annotate: impl FnOnce(&mut Vec<u8>)) -> Result<()> {
        let writing = &mut *self.writing.lock();
        writing.check()?;
        annotate(&mut writing.buffer);
        if writing.buffer.is_empty() && writing.deferred.is_empty() { Ok(()) } else { writing.write(writing.selected) }
    }

    /// Queues the lines added by `annotate`, to be written just before the next successful append.
    pub fn defer_annotations(&self, annotate: impl FnOnce(&mut Vec<u8>)) {
        let mut writing = self.writing.lock();
        annotate(&mut writing.deferred);
        writing.has_deferred = true;
    }

    /// Tests whether appends succeed, with a command that changes nothing.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub fn try_append(&self) -> Result<()> {
        let writing = &mut *self.writing.lock();
        writing.check_commands()?;
        let db = writing.selected.unwrap_or(0);
        put_command(&mut writing.buffer, &["SELECT", &db.to_string()]);
        writing.write(Some(db))
    }

    /// Returns whether a planted bug is switched on. In-memory databases use this because they have no `Env`.
    pub fn planted(&self, name: &'static str) -> bool {
        self.env.planted(name)
    }

    /// Returns whether appends fail until the log is rewritten.
    pub fn is_stopped(&self) -> bool {
        self.writing.lock().stopped.is_some()
    }

    /// Records that all data was replaced. A load would apply further commands to the old data, so they fail until the
    /// log is rewritten.
    pub(crate) fn outdate(&self) {
        let mut writing = self.writing.lock();
        writing.outdated = Some(writing.number);
    }

    /// Returns whether the dataset was replaced and the log has not been rewritten since.
    pub fn is_outdated(&self) -> bool {
        self.writing.lock().outdated.is_some()
    }

    /// Makes everything appended or deferred before the call durable.
    ///
    /// # Errors
    /// The device refused the deferred annotations, or the sync failed. After a failed sync, appends fail until the log
    /// is rewritten.
    pub fn sync(&self) -> Result<()> {
        let (annotated, sync, number) = {
            let writing = &mut *self.writing.lock();
            writing.check()?;
            let annotated = if writing.deferred.is_empty() { Ok(()) } else { writing.write(writing.selected) };
            (annotated, writing.file.sync(), writing.number)
        };
        let synced = sync().inspect_err(|error| {
            self.writing.lock().stopped.get_or_insert_with(|| (number, error.clone()));
        });
        synced.and(annotated)
    }

    /// Syncs an increment before the next one follows, unless its end is unknown and it will be removed.
    fn sync_last(&self) -> Result<()> {
        if self.is_stopped() { Ok(()) } else { self.sync() }
    }

    /// Returns the total length of the log's files.
    pub fn bytes(&self) -> u64 {
        let now = self.writing.lock().file.bytes();
        self.earlier_bytes.load(Ordering::Relaxed) + now
    }

    /// Creates the next increment, for [`switch`](Self::switch).
    ///
    /// # Errors
    /// Any I/O error, in which case the log is unchanged.
    pub fn prepare(&self) -> Result<Prepared<E>> {
        let mut manifest = self.manifest.lock();
        let part = self.paths.increment(manifest.next_number());
        let file = AppendFile::open(&self.env, &self.paths.dir().join(&part.name), 0)?;
        let number = part.number;
        let mut next = manifest.clone();
        next.increments.push(part);
        write_manifest(&self.env, &self.paths, &next)?;
        *manifest = next;
        // Sync now, so that little is left for the sync that blocks all writers.
        self.sync_last()?;
        Ok(Prepared { file, number })
    }

    /// Directs appends to the new increment. The caller has exclusive access to the databases, and writes their content
    /// at this moment as the new base.
    ///
    /// # Errors
    /// Any I/O error, in which case the log is unchanged.
    pub fn switch(&self, prepared: Prepared<E>) -> Result<Switched> {
        self.sync_last()?;
        let mut writing = self.writing.lock();
        // Any remaining annotations belong to a file whose tail is unknown after an I/O failure. Nothing is appended
        // until that file is removed.
        writing.deferred.clear();
        let before = std::mem::replace(&mut writing.file, prepared.file);
        writing.number = prepared.number;
        writing.selected = None;
        self.earlier_bytes.fetch_add(before.bytes(), Ordering::Relaxed);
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
        // The new increment repeats the annotations of the earlier files, which must stay until it has them durably.
        if self.writing.lock().has_deferred {
            self.sync_last().inspect_err(|_| self.give_up(&switched))?;
        }

        let mut manifest = self.manifest.lock();
        let number = Manifest { increments: Vec::new(), ..manifest.clone() }.next_number();
        let kind = if is_snapshot { "rdb" } else { "aof" };
        let base = self.paths.base(number, kind);
        let to = dir.join(&base.name);
        planted!(self.env, "cmdlog_manifest_first" => {
            write_manifest(&self.env, &self.paths, &Manifest { base: Some(base.clone()), ..manifest.clone() })?;
        });
        self.env.reached("cmdlog.base_written");
        disk.rename(&switched.base, &to).map_err(|error| Error::io("rename to", &to, error))?;
        let mut next = Manifest { base: Some(base), ..Manifest::default() };
        for part in manifest.base.iter().chain(&manifest.history) {
            next.history.push(part.clone());
        }

        // An interrupted rewrite may have left a base of the other kind under this number.
        let other = self.paths.base(number, if is_snapshot { "aof" } else { "rdb" });
        if len(disk, &dir.join(&other.name))?.is_some() {
            next.history.push(other);
        }

        for part in &manifest.increments {
            let kept = part.number >= switched.number;
            if kept { &mut next.increments } else { &mut next.history }.push(part.clone());
        }

        for part in &next.increments {
            // The log has just started, and its file still has the temporary name.
            let from = dir.join(format!("{}{TEMPORARY}", part.name));
            let to = dir.join(&part.name);
            if len(disk, &from)?.is_some() {
                disk.rename(&from, &to).map_err(|error| Error::io("rename to", &to, error))?;
                self.writing.lock().file.renamed(&to);
            }
        }

        disk.sync_dir(&dir).map_err(|error| Error::io("sync directory", &dir, error))?;
        write_manifest(&self.env, &self.paths, &next)?;
        self.earlier_bytes.store(len(disk, &to)?.unwrap_or(0), Ordering::Relaxed);
        self.env.reached("cmdlog.manifest_replaced");

        // The manifest names a file until its removal is durable, so that the next open tries again.
        let mut left = next.history.clone();
        left.retain(|part| remove(&self.env, &dir.join(&part.name)).is_err());
        self.env.reached("cmdlog.history_removed");
        if disk.sync_dir(&dir).is_ok() {
            next.history = left;
        }
        *manifest = next;
        write_manifest(&self.env, &self.paths, &manifest)?;
        self.writing.lock().outdated.take_if(|number| *number < switched.number);

        // The increment with the unknown end was removed.
        let resumes = self.writing.lock().stopped.take_if(|(number, _)| *number < switched.number).is_some();
        if resumes && self.writing.lock().has_deferred {
            // Ignore the result: the rewrite is done, and the next append or sync repeats the annotations.
            let _ = self.sync();
        }
        Ok(())
    }

    /// Cancels a rewrite. The log continues with all its files.
    pub fn give_up(&self, switched: &Switched) {
        // A leftover file does no harm, and is removed when the log is next opened.
        let _ = remove(&self.env, &switched.base);
    }
}

impl<E: Env> WriterState<E> {
    fn check(&self) -> Result<()> {
        match &self.stopped {
            Some((_, error)) => Err(Error::wrap(ErrorKind::Poisoned, Stopped(error.to_string()))),
            None => Ok(()),
        }
    }

    fn check_commands(&self) -> Result<()> {
        self.check()?;
        let cause = || Stopped(LACKS_LOADED_DATA.to_owned());
        self.outdated.map_or(Ok(()), |_| Err(Error::wrap(ErrorKind::Poisoned, cause())))
    }

    /// Appends the content of `buffer`, after which database `db` is selected.
    fn write(&mut self, db: Option<u32>) -> Result<()> {
        if !self.deferred.is_empty() {
            self.buffer.splice(..0, self.deferred.iter().copied());
        }
        let appended = self.file.append(&self.buffer);
        if appended.is_ok() {
            self.deferred.clear();
            self.selected = db;
        }
        if let Some(error) = self.file.broken() {
            self.stopped.get_or_insert_with(|| (self.number, error.clone()));
        }

        self.buffer.clear();
        self.buffer.shrink_to(KEPT_BYTES_MAX);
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

    /// Lists the possible files of a first log.
    fn first_parts(&self) -> Vec<Part> {
        vec![self.base(1, "rdb"), self.base(1, "aof"), self.increment(1)]
    }

    fn temporary_base(&self, number: u64) -> PathBuf {
        self.dir().join(format!("{}.{number}.base{TEMPORARY}", self.file_name))
    }
}

impl Manifest {
    /// Returns an unused file number.
    fn next_number(&self) -> u64 {
        1 + self.parts().chain(&self.history).map(|part| part.number).max().unwrap_or(0)
    }
}

/// Locks the log's directory, and creates it if necessary. Removes unfinished files of an earlier process.
fn lock_and_clean_dir<E: Env>(env: &E, dir: &Path) -> Result<<E::Disk as Disk>::DirLock> {
    let disk = env.disk();
    disk.create_dir_all(dir).map_err(|error| Error::io("create directory", dir, error))?;
    let lock = disk.lock_dir(dir).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => Error::locked_by(dir, &error),
        _ => Error::io("lock", dir, error),
    })?;
    sync_log_dir(env, dir)?;
    let entries = disk.list(dir).map_err(|error| Error::io("list", dir, error))?;
    let left = entries.iter().filter(|entry| entry.name.to_string_lossy().ends_with(TEMPORARY));
    for path in left.map(|entry| dir.join(&entry.name)) {
        remove(env, &path)?;
    }
    Ok(lock)
}

/// Syncs the log's directory. An earlier process may have died before its last manifest was durable, and files are
/// removed according to that manifest.
fn sync_log_dir<E: Env>(env: &E, dir: &Path) -> Result<()> {
    planted!(env, "cmdlog_names_unsettled" => return Ok(()));
    env.disk().sync_dir(dir).map_err(|error| Error::io("sync directory", dir, error))
}

/// Replaces the last non-empty increment with a durable copy of its valid part, whose length `whole` returns. It is not
/// truncated in place, since a crash could then destroy the bytes before the cut.
fn renew_last<E: Env>(env: &E, dir: &Path, manifest: &Manifest, whole: &dyn Fn(&Path) -> Result<u64>) -> Result<()> {
    const CHUNK_BYTES: u64 = 1 << 20;
    let disk = env.disk();
    for part in manifest.increments.iter().rev() {
        let path = dir.join(&part.name);
        if len(disk, &path)?.unwrap_or(0) == 0 {
            continue;
        }

        let bytes = whole(&path)?;
        planted!(env, "cmdlog_tail_not_renewed" => return Ok(()));
        let temporary = dir.join(format!("{}{TEMPORARY}", part.name));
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

fn remove<E: Env>(env: &E, path: &Path) -> Result<()> {
    match env.disk().remove(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::io("remove", path, error)),
        _ => Ok(()),
    }
}

/// Writes a placeholder manifest that lists the initial files as obsolete, so that an interrupted start is cleaned up.
fn write_placeholder_manifest<E: Env>(env: &E, paths: &LogPaths) -> Result<()> {
    planted!(env, "cmdlog_begins_unnamed" => return Ok(()));
    write_manifest(env, paths, &Manifest { history: paths.first_parts(), ..Manifest::default() })
}

fn write_manifest<E: Env>(env: &E, paths: &LogPaths, manifest: &Manifest) -> Result<()> {
    let disk = env.disk();
    let path = paths.manifest();
    let bytes = manifest.encode();
    let failed = |error| Error::io("write", &path, error);
    planted!(env, "cmdlog_names_unsettled" => {
        let temporary = write_beside(disk, &path, &bytes, |_| Ok(())).map_err(failed)?;
        return disk.rename(&temporary, &path).map_err(failed);
    });
    write_file_atomic(disk, &path, &bytes).map_err(failed)
}

/// Aliases kept for compatibility with the first release.
#[doc(hidden)]
impl<E: Env> CommandLog<E> {
    pub fn append_remarks(&self, annotate: impl FnOnce(&mut Vec<u8>)) -> Result<()> {
        self.append_annotations(annotate)
    }

    pub fn defer_remarks(&self, annotate: impl FnOnce(&mut Vec<u8>)) {
        self.defer_annotations(annotate);
    }
}

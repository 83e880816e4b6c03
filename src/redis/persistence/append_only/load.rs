//! Loads a command log: finds its files, and reads their commands in order.
//!
//! | existing files | the log |
//! |---|---|
//! | `appendonlydir/appendonly.aof.manifest` | the files in the manifest |
//! | `appendonly.aof` next to the directory, and no manifest | that file, from a server before Redis 7 |
//! | neither | empty |
//!
//! Loading **fails** on corruption, a command that cannot be applied, a bad manifest or a missing file. The error gives
//! the file, the offset and a remedy, and nothing is modified. A transaction is applied only once it has been read in
//! full.
//!
//! A torn tail (an incomplete command or transaction, or zeros) is **tolerated** in the last file that has data: it is
//! skipped, and [`CommandLog`](super::CommandLog) truncates it. So is a corrupt tail below the operator's limit. A base
//! that a rewrite has produced is never torn, because it was synced before the manifest listed it.
//!
//! Source: `loadAppendOnlyFiles` in `aof.c` of Redis 7.0.

use super::manifest::{Manifest, Part};
use super::read::{Malformed, Reader, Step};
use crate::persistence::rdb::format::{MAGIC, VALKEY};
use aidb_engine::base::{Error, ErrorKind, Result, logging};
use aidb_env::planted;
use aidb_env::{Disk, Env, OpenMode, read_file};
use std::io;
use std::path::{Path, PathBuf};

/// Where a log's files are stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogPaths {
    /// The data directory, where servers before Redis 7 keep their single-file log.
    pub data_dir: PathBuf,
    /// The name of the log's subdirectory, such as `appendonlydir`.
    pub dir_name: String,
    /// The common prefix of all file names: `appendonly.aof`.
    pub file_name: String,
}

impl LogPaths {
    /// Returns the path to the log directory.
    pub fn dir(&self) -> PathBuf {
        self.data_dir.join(&self.dir_name)
    }

    pub(super) fn manifest(&self) -> PathBuf {
        self.dir().join(format!("{}.manifest", self.file_name))
    }

    pub(super) fn legacy_file(&self) -> PathBuf {
        self.data_dir.join(&self.file_name)
    }
}

/// Receives a log's contents during loading.
pub trait Replay {
    /// Loads the RDB preamble from the file at `path` and returns the offset at which it ends.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be loaded.
    fn snapshot(&mut self, path: &Path) -> Result<u64>;

    /// Runs a command. `MULTI` and `EXEC` are never passed.
    ///
    /// # Errors
    /// Fails if the command cannot be applied, which aborts the load. The message should identify the command.
    fn command(&mut self, args: &[&[u8]]) -> Result<(), String>;

    /// Called after each transaction, and after each command outside a transaction.
    fn end_batch(&mut self) {}

    /// Receives an annotation: a line that starts with `#`, including its terminator.
    fn remark(&mut self, _line: &[u8]) {}
}

/// A log's files, all of which are known to exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Files {
    /// The current manifest, or the one to be written.
    pub(super) manifest: Manifest,
    /// Whether the base file is still at the legacy single-file path.
    pub(super) is_legacy: bool,
}

/// A summary of what was loaded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Loaded {
    /// The number of commands.
    pub commands: u64,
    /// Total size of all files in bytes.
    pub bytes: u64,
    /// The file with a torn tail that was skipped, and the offset of that tail.
    pub torn: Option<(PathBuf, u64)>,
}

/// How far a log reaches. Appends and rewrites only increase this, whichever server makes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogEnd {
    /// The number of the first increment, which every rewrite raises, or 0 if there is none.
    pub first_increment: u64,
    /// Total size of all files in bytes.
    pub bytes: u64,
}

impl LogEnd {
    pub(super) fn of(manifest: &Manifest, bytes: u64) -> LogEnd {
        LogEnd { first_increment: manifest.increments.first().map_or(0, |part| part.number), bytes }
    }
}

/// What a load may discard at the end of the log.
#[derive(Clone, Copy, Debug)]
pub struct TailPolicy {
    /// Whether to discard a torn tail (`aof-load-truncated`).
    pub allow_torn: bool,
    /// A corrupt tail is discarded if it is shorter than this, counted from the first malformed command
    /// (`aof-load-corrupt-tail-max-size`). `None` if the caller has no such setting.
    pub corrupt_bytes_limit: Option<u64>,
}

/// The end of a file, which cannot be loaded.
struct Tail {
    /// The end of the last complete command outside a transaction.
    start: u64,
    /// The number of bytes after the last complete command, even if that is in a transaction.
    unparsed_bytes: u64,
    kind: TailKind,
}

enum TailKind {
    Truncated,
    Zeroed,
    Corrupt(Malformed),
}

pub(super) fn len(disk: &dyn Disk, path: &Path) -> Result<Option<u64>> {
    match disk.open(path, OpenMode::Read).and_then(|file| file.len()) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::io("open", path, error)),
    }
}

impl Files {
    /// Finds the files of the log at `paths`.
    ///
    /// # Errors
    /// [`Persistence`](aidb_engine::ErrorKind::Persistence): the manifest is malformed, or a file in it is missing.
    pub fn find(env: &Env, paths: &LogPaths) -> Result<Files> {
        let disk = env.disk();
        let path = paths.manifest();
        let legacy_len = len(disk, &paths.legacy_file())?;
        let legacy_base = Part { name: paths.file_name.clone(), number: 1 };
        let upgraded = Manifest { base: Some(legacy_base), ..Manifest::default() };
        let manifest = match read_file(disk, &path) {
            Ok(bytes) => Manifest::decode(&path, &bytes)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // An import of a single file has no log directory, and overwrites nothing.
                if legacy_len.is_none() || !paths.dir_name.is_empty() {
                    reject_unlisted_files(disk, paths, legacy_len.is_some())?;
                }
                Manifest::default()
            }
            Err(error) => return Err(Error::read(&path, error)),
        };

        if manifest.parts().next().is_none() {
            let initial = if legacy_len.is_some() { upgraded } else { Manifest::default() };
            return Ok(Files {
                manifest: Manifest { history: manifest.history, ..initial },
                is_legacy: legacy_len.is_some(),
            });
        }

        // An upgrade writes the manifest before moving the legacy file, so a crash may have left it in place.
        let is_legacy = manifest.base == upgraded.base
            && legacy_len.is_some()
            && len(disk, &paths.dir().join(&paths.file_name))?.is_none();
        let files = Files { manifest, is_legacy };
        for part in files.paths(paths) {
            if len(disk, &part)?.is_none() {
                let what = format_args!(
                    "the manifest lists {}, which is missing; restore it from a backup, or give up its data: remove \
                     its line from the manifest",
                    part.display()
                );
                return Err(Error::persistence(&path, 0, what));
            }
        }
        Ok(files)
    }

    /// Returns whether there is no log yet.
    pub fn is_empty(&self) -> bool {
        self.manifest.parts().next().is_none()
    }

    /// Returns how far the `loaded` part of these files reaches.
    pub(crate) fn end(&self, loaded: &Loaded) -> LogEnd {
        LogEnd::of(&self.manifest, loaded.bytes)
    }

    /// Returns the data file paths in load order.
    pub fn paths(&self, paths: &LogPaths) -> Vec<PathBuf> {
        let base = self.manifest.base.as_ref();
        let path = |part: &Part| match self.is_legacy && base == Some(part) {
            true => paths.legacy_file(),
            false => paths.dir().join(&part.name),
        };
        self.manifest.parts().map(path).collect()
    }

    /// Replays the entire log into `replay`, in order.
    ///
    /// # Errors
    /// [`Persistence`](aidb_engine::ErrorKind::Persistence) with the file and offset for corruption, a command that `replay`
    /// rejects, or a tail that `policy` does not discard. I/O errors are propagated. Anything already passed to
    /// `replay` is not rolled back.
    pub fn load(&self, env: &Env, paths: &LogPaths, policy: TailPolicy, replay: &mut dyn Replay) -> Result<Loaded> {
        let disk = env.disk();
        let parts = self.paths(paths);
        let mut loaded = Loaded::default();
        for (number, path) in parts.iter().enumerate() {
            let is_rewritten = number == 0 && self.has_rewritten_base(paths);
            let is_snapshot = is_rewritten && path.extension().is_some_and(|extension| extension == "rdb");
            let removed = "the file was removed meanwhile: stop the server that uses it, and try again";
            let bytes = len(disk, path)?.ok_or_else(|| Error::persistence(path, 0, removed))?;
            if bytes == 0 && is_snapshot {
                return Err(Error::persistence(path, 0, "the snapshot is empty: restore it from a backup"));
            }

            let Some(tail) = load_file(disk, path, bytes, replay, &mut loaded.commands)? else {
                loaded.bytes += bytes;
                continue;
            };
            planted!("cmdlog_zeros_refused" => if matches!(tail.kind, TailKind::Zeroed) {
                return Err(tail.error(path, ""));
            });

            // Truncation would leave an empty snapshot, which does not load either.
            if is_snapshot && tail.start == 0 {
                return Err(Error::persistence(path, 0, "the snapshot has no valid header: restore it from a backup"));
            }

            let remedy = truncation_remedy(tail.start);
            if is_rewritten {
                return Err(tail.error(path, format_args!(", but a base file is written in full; {remedy}")));
            }
            for later_file in &parts[number + 1..] {
                if !is_blank(disk, later_file)? {
                    let later_file = later_file.display();
                    return Err(tail.error(path, format_args!(", but the log continues in {later_file}; {remedy}")));
                }
            }

            tail.check(path, policy)?;
            loaded.bytes += tail.start;
            loaded.torn = Some((path.clone(), tail.start));
            break;
        }
        Ok(loaded)
    }

    /// Returns whether the base comes from a rewrite, so that nothing was ever appended to it.
    fn has_rewritten_base(&self, paths: &LogPaths) -> bool {
        let Manifest { base, increments, .. } = &self.manifest;
        let is_rewritten = |name: &str| name != paths.file_name && (name.ends_with(".rdb") || !increments.is_empty());
        base.as_ref().is_some_and(|base| is_rewritten(&base.name))
    }
}

/// Returns the remedy for a file of which only the first `valid_bytes` can be loaded.
fn truncation_remedy(valid_bytes: u64) -> String {
    format!("restore a backup, or give up the rest of this file: copy it, then truncate it to {valid_bytes} bytes")
}

/// Adds a remedy to an error in a snapshot, no part of which can be loaded by itself.
fn with_snapshot_remedy(error: Error) -> Error {
    let ErrorKind::Persistence { file, offset } = error.kind() else { return error };
    let message = error.to_string();
    let Some(cause) = message.strip_prefix(&Error::persistence(file, *offset, "").to_string()) else { return error };
    Error::persistence(file, *offset, format_args!("{cause}; if the snapshot is corrupt, restore it from a backup"))
}

/// Fails if the directory contains log files but no manifest, because a new or upgraded log would overwrite them.
fn reject_unlisted_files(disk: &dyn Disk, paths: &LogPaths, has_legacy_file: bool) -> Result<()> {
    let dir = paths.dir();
    let entries = match disk.list(&dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(|error| Error::io("list", &dir, error))?,
    };
    let is_log_file = |name: &str| match has_legacy_file {
        true => log_of_part(name) == Some(&paths.file_name),
        false => name.starts_with(&paths.file_name) && !name.ends_with(".tmp"),
    };

    match entries.iter().find(|entry| entry.bytes > 0 && entry.name.to_str().is_some_and(is_log_file)) {
        None => Ok(()),
        Some(entry) => {
            let what = format_args!(
                "the manifest is missing, but {} exists; restore the manifest, or move it away to start a new log",
                entry.name.display()
            );
            Err(Error::persistence(&paths.manifest(), 0, what))
        }
    }
}

/// Returns the name of the log that a base or incremental file belongs to, judging by the file's name.
pub(super) fn log_of_part(name: &str) -> Option<&str> {
    let stem = [".base.rdb", ".base.aof", ".incr.aof"].into_iter().find_map(|suffix| name.strip_suffix(suffix))?;
    let (log, number) = stem.rsplit_once('.')?;
    number.parse::<u64>().is_ok().then_some(log)
}

/// Returns whether the file at `path` holds nothing but zeros, if anything.
fn is_blank(disk: &dyn Disk, path: &Path) -> Result<bool> {
    const CHUNK_BYTES: u64 = 64 << 10;

    let scan = || {
        let file = disk.open(path, OpenMode::Read)?;
        let bytes = file.len()?;
        for at in (0..bytes).step_by(CHUNK_BYTES as usize) {
            let mut chunk = vec![0; CHUNK_BYTES.min(bytes - at) as usize];
            file.read_exact_at(&mut chunk, at)?;
            if chunk.iter().any(|byte| *byte != 0) {
                return Ok(false);
            }
        }
        Ok(true)
    };
    scan().map_err(|error| Error::read(path, error))
}

impl Tail {
    /// Describes the tail of the file at `path`, followed by `advice`.
    fn error(&self, path: &Path, advice: impl std::fmt::Display) -> Error {
        let (at, cause) = match &self.kind {
            TailKind::Truncated => (self.start, "the last command is truncated"),
            TailKind::Zeroed => (self.start, "the file ends in zeros"),
            TailKind::Corrupt(Malformed { at, what }) => (*at, what.as_str()),
        };
        Error::persistence(path, at, format_args!("{cause}{advice}"))
    }

    /// Checks that `policy` allows discarding this tail of the log's last file.
    fn check(&self, path: &Path, policy: TailPolicy) -> Result<()> {
        let Tail { start, unparsed_bytes, kind } = self;
        let is_below_limit = policy.corrupt_bytes_limit.is_some_and(|limit| *unparsed_bytes < limit);
        match kind {
            TailKind::Truncated | TailKind::Zeroed if policy.allow_torn => Ok(()),
            // Redis counts zeros as corruption, so its limit covers them.
            TailKind::Zeroed if is_below_limit => Ok(()),
            TailKind::Truncated | TailKind::Zeroed => Err(self.error(
                path,
                "; to discard it and load the rest, give aikv an explicit `--aof-load-truncated yes`, or \
                 `aidb import` the flag --allow-incomplete",
            )),
            TailKind::Corrupt(_) if is_below_limit => {
                let file = path.display();
                logging::warn!(%file, offset = %start, bytes = %unparsed_bytes, "discarding a corrupt tail of the AOF");
                Ok(())
            }
            TailKind::Corrupt(_) => {
                let setting = match policy.corrupt_bytes_limit {
                    Some(_) => format!(", or set aof-load-corrupt-tail-max-size to {}", unparsed_bytes + 1),
                    None => String::new(),
                };
                let advice = format_args!(
                    "; restore a backup, or give up the commands from there on: copy the file, then truncate it to \
                     {start} bytes{setting}"
                );
                Err(self.error(path, advice))
            }
        }
    }
}

/// A transaction whose `EXEC` has not been read yet.
struct Transaction {
    /// The file offset of the `MULTI` command.
    start_offset: u64,
    /// The queued commands and their file offsets.
    commands: Vec<(u64, Vec<Vec<u8>>)>,
}

impl Transaction {
    /// Returns the offset of a queued command that differs from `EXEC` in one byte, as no real command does.
    fn corrupt_exec(&self) -> Option<u64> {
        let differences = |name: &[u8]| name.iter().zip(b"EXEC").filter(|(a, b)| !a.eq_ignore_ascii_case(b)).count();
        let is_corrupt = |args: &[Vec<u8>]| matches!(args, [name] if name.len() == 4 && differences(name) == 1);
        self.commands.iter().find(|(_, args)| is_corrupt(args)).map(|(offset, _)| *offset)
    }
}

/// Loads one file up to its torn or corrupt tail, which it returns.
fn load_file(
    disk: &dyn Disk,
    path: &Path,
    bytes: u64,
    replay: &mut dyn Replay,
    commands: &mut u64,
) -> Result<Option<Tail>> {
    let from = match begins_with_snapshot(disk, path, bytes)? {
        true if *commands > 0 => {
            let what = format_args!("unexpected snapshot after commands; {}", truncation_remedy(0));
            return Err(Error::persistence(path, 0, what));
        }
        true => replay.snapshot(path).map_err(with_snapshot_remedy)?,
        false => 0,
    };
    let mut reader = Reader::open(disk, path, from)?;
    let mut txn: Option<Transaction> = None;

    loop {
        let step = reader.step_with(&mut |line| replay.remark(line))?;
        let offset = reader.offset();
        let tail = match step {
            Ok(Step::Command) => None,
            Ok(Step::End) if txn.is_none() => return Ok(None),
            Ok(Step::Torn) if reader.has_zeros() => Some(TailKind::Zeroed),
            Ok(Step::Torn | Step::End) => Some(TailKind::Truncated),
            Err(malformed) => Some(TailKind::Corrupt(malformed)),
        };

        // A transaction is kept or given up as a whole.
        let start = txn.as_ref().map_or(offset, |txn| txn.start_offset);
        let refusal = |at: u64, what: &str| {
            Error::persistence(path, at, format_args!("{what}; if the file is corrupt, {}", truncation_remedy(start)))
        };
        if let Some(kind) = tail {
            // Without its `EXEC`, a transaction takes in all later commands, which would pass for a torn tail.
            if let Some(at) = txn.as_ref().and_then(Transaction::corrupt_exec) {
                return Err(refusal(at, "unknown command in place of EXEC"));
            }
            return Ok(Some(Tail { start, unparsed_bytes: bytes.saturating_sub(offset), kind }));
        }

        let args: Vec<&[u8]> = reader.args().collect();
        let is_command = |name: &str| args[0].eq_ignore_ascii_case(name.as_bytes());
        let mut execute = |offset: u64, args: &[&[u8]]| {
            *commands += 1;
            replay.command(args).map_err(|what| refusal(offset, &what))
        };

        match &mut txn {
            None if is_command("multi") => txn = Some(Transaction { start_offset: offset, commands: Vec::new() }),
            None => execute(offset, &args)?,
            Some(_) if is_command("multi") => {
                return Err(refusal(offset, "MULTI within a transaction"));
            }
            Some(_) if is_command("exec") => {
                for (offset, args) in txn.take().into_iter().flat_map(|txn| txn.commands) {
                    execute(offset, &args.iter().map(Vec::as_slice).collect::<Vec<_>>())?;
                }
            }
            Some(txn) => txn.commands.push((offset, args.iter().map(|arg| arg.to_vec()).collect())),
        }

        if txn.is_none() {
            replay.end_batch();
        }
    }
}

pub(super) fn begins_with_snapshot(disk: &dyn Disk, path: &Path, bytes: u64) -> Result<bool> {
    let head = &mut [0; VALKEY.len()][..bytes.min(VALKEY.len() as u64) as usize];
    if head.len() < MAGIC.len() {
        return Ok(false);
    }
    let read = disk.open(path, OpenMode::Read).and_then(|file| file.read_exact_at(head, 0));
    read.map_err(|error| Error::read(path, error))?;
    Ok(head.starts_with(MAGIC) || head == VALKEY)
}

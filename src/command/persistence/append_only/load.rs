//! Loads a command log: finds its files, and reads their commands in order.
//!
//! | existing files | the log |
//! |---|---|
//! | `appendonlydir/appendonly.aof.manifest` | the files in the manifest |
//! | `appendonly.aof` next to the directory, and no manifest | that file, from a server before Redis 7 |
//! | neither | empty |
//!
//! Loading **fails** on corruption, a command that cannot be applied, a bad manifest or a missing file. The error gives
//! the file and offset, and nothing is modified. A torn command or transaction at the end of the last non-empty file is
//! **tolerated**: it is skipped, and [`CommandLog`](super::CommandLog) truncates it. A transaction is applied only once
//! it has been read in full.
//!
//! Source: `loadAppendOnlyFiles` in `aof.c` of Redis 7.0.

use super::manifest::{Manifest, Part};
use super::read::{Reader, Step};
use crate::base::{Error, Result};
use crate::env::{Disk, DiskFile, Env, OpenMode, read_file};
use crate::persistence::rdb::format::{MAGIC, VALKEY};
use aidb_engine::internal::ErrorExt;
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

pub(super) fn len<D: Disk>(disk: &D, path: &Path) -> Result<Option<u64>> {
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
    /// [`Persistence`](crate::ErrorKind::Persistence): the manifest is malformed, or a file in it is missing.
    pub fn find<E: Env>(env: &E, paths: &LogPaths) -> Result<Files> {
        let disk = env.disk();
        let path = paths.manifest();
        let legacy_len = len(disk, &paths.legacy_file())?;
        let legacy_base = Part { name: paths.file_name.clone(), number: 1 };
        let upgraded = Manifest { base: Some(legacy_base), ..Manifest::default() };
        let manifest = match read_file(disk, &path) {
            Ok(bytes) => Manifest::decode(&path, &bytes)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if legacy_len.is_none() {
                    reject_unlisted_files(disk, paths)?;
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
                let what = format_args!("the manifest lists {}, which is missing", part.display());
                return Err(Error::persistence(&path, 0, what));
            }
        }
        Ok(files)
    }

    /// Returns whether there is no log yet.
    pub fn is_empty(&self) -> bool {
        self.manifest.parts().next().is_none()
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
    /// [`Persistence`](crate::ErrorKind::Persistence) with the file and offset for corruption, a command that `replay`
    /// rejects, or a torn tail unless `allow_torn` is set. I/O errors are propagated. Anything already passed to
    /// `replay` is not rolled back.
    pub fn load<E: Env>(&self, env: &E, paths: &LogPaths, allow_torn: bool, replay: &mut dyn Replay) -> Result<Loaded> {
        let parts = self.paths(paths);
        let mut loaded = Loaded::default();
        for (number, path) in parts.iter().enumerate() {
            let bytes = len(env.disk(), path)?.unwrap_or(0);
            let Some(torn) = load_file(env.disk(), path, bytes, replay, &mut loaded.commands)? else {
                loaded.bytes += bytes;
                continue;
            };
            let cause = "the last command is truncated";
            if !allow_torn {
                let what = format_args!("{cause}; set aof-load-truncated yes to discard it and load the rest");
                return Err(Error::persistence(path, torn, what));
            }

            for later_file in &parts[number + 1..] {
                if len(env.disk(), later_file)?.is_some_and(|bytes| bytes > 0) {
                    let what = format_args!("{cause}, but the log continues in {}", later_file.display());
                    return Err(Error::persistence(path, torn, what));
                }
            }
            loaded.bytes += torn;
            loaded.torn = Some((path.clone(), torn));
        }
        Ok(loaded)
    }
}

/// Fails if the directory contains log files but no manifest, because a new log would overwrite them.
fn reject_unlisted_files<D: Disk>(disk: &D, paths: &LogPaths) -> Result<()> {
    let dir = paths.dir();
    let entries = match disk.list(&dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(|error| Error::io("list", &dir, error))?,
    };
    let is_log_file = |name: &str| name.starts_with(&paths.file_name) && !name.ends_with(".tmp");

    match entries.iter().find(|entry| entry.bytes > 0 && entry.name.to_str().is_some_and(is_log_file)) {
        None => Ok(()),
        Some(entry) => {
            let what = format_args!(
                "the manifest is missing, but {} exists; move it away to start a new log",
                entry.name.display()
            );
            Err(Error::persistence(&paths.manifest(), 0, what))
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

/// Loads one file. Returns the offset of its torn tail, if it has one.
fn load_file<D: Disk>(
    disk: &D,
    path: &Path,
    bytes: u64,
    replay: &mut dyn Replay,
    commands: &mut u64,
) -> Result<Option<u64>> {
    let from = match begins_with_snapshot(disk, path, bytes)? {
        true if *commands > 0 => {
            return Err(Error::persistence(path, 0, "unexpected snapshot after commands"));
        }
        true => replay.snapshot(path)?,
        false => 0,
    };
    let mut reader = Reader::open(disk, path, from)?;
    let mut txn: Option<Transaction> = None;

    loop {
        let step = reader.step_with(&mut |line| replay.remark(line))?;
        let offset = reader.offset();
        if step != Step::Command {
            let torn = (step == Step::Torn).then_some(offset);
            return Ok(txn.map(|txn| txn.start_offset).or(torn));
        }

        let args: Vec<&[u8]> = reader.args().collect();
        let is_command = |name: &str| args[0].eq_ignore_ascii_case(name.as_bytes());
        let mut execute = |offset: u64, args: &[&[u8]]| {
            *commands += 1;
            replay.command(args).map_err(|what| Error::persistence(path, offset, what))
        };

        match &mut txn {
            None if is_command("multi") => txn = Some(Transaction { start_offset: offset, commands: Vec::new() }),
            None => execute(offset, &args)?,
            Some(_) if is_command("multi") => {
                return Err(Error::persistence(path, offset, "MULTI within a transaction"));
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

pub(super) fn begins_with_snapshot<D: Disk>(disk: &D, path: &Path, bytes: u64) -> Result<bool> {
    let head = &mut [0; VALKEY.len()][..bytes.min(VALKEY.len() as u64) as usize];
    if head.len() < MAGIC.len() {
        return Ok(false);
    }
    let read = disk.open(path, OpenMode::Read).and_then(|file| file.read_exact_at(head, 0));
    read.map_err(|error| Error::read(path, error))?;
    Ok(head.starts_with(MAGIC) || head == VALKEY)
}

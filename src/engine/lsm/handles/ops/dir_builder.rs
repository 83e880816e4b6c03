//! [`EngineDirBuilder`]: fills a new engine directory, for checkpoints and restores.
//!
//! 1. Lock the directory, which must be empty or missing, and durably write `INCOMPLETE`. This prevents it from being
//!    opened until the last step, even after a crash.
//! 2. Write the tables, the log and `IDENTITY`, each durably.
//! 3. Write and sync the MANIFEST and the directory, and point `CURRENT` to it.
//! 4. Remove `INCOMPLETE` durably.
//!
//! The new WAL always starts at position 0, regardless of where the source's WAL started.

use crate::base::{Error, Result};
use crate::log::{Append, Frame, Log, LogOptions, Lsn};
use crate::lsm::data::manifest::Manifest;
use crate::lsm::data::manifest::format::VersionEdit;
use crate::lsm::files::crypt::KeyRing;
use crate::lsm::files::file_names::{
    CURRENT, FileType, IDENTITY, IDENTITY_TEMPORARY, INCOMPLETE, WAL_DIR, is_of_engine,
};
use aidb_env::planted;
use aidb_env::{DirEntry, DirLock, Env, read_file, write_file_atomic};
use std::cell::Cell;
use std::io;
use std::path::Path;

/// The contents of the `INCOMPLETE` marker, which explain it to anyone who finds it.
const INCOMPLETE_TEXT: &[u8] = b"This directory was being filled by a checkpoint or restore that did not finish.\n";

/// The temporary file left behind if writing `INCOMPLETE` is interrupted.
const INCOMPLETE_TEMPORARY: &str = "INCOMPLETE.tmp";

/// A callback that receives WAL frames.
pub(super) type TakeFrame<'a> = &'a mut dyn FnMut(Frame<'_>) -> Result<()>;

/// A database directory under construction.
pub(super) struct EngineDirBuilder<'a> {
    env: &'a Env,
    dir: &'a Path,
    keys: Option<&'a KeyRing>,
    /// The end of the WAL, once one has been written.
    wal_end: Cell<Option<Lsn>>,
    _lock: DirLock,
}

impl<'a> EngineDirBuilder<'a> {
    /// Calls `fill` to build a database in `dir`, and removes the new files if it fails. If `keys` is given, its
    /// current key encrypts the WAL and MANIFEST.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if `dir` is not empty,
    /// [`Locked`](crate::ErrorKind::Locked) if it is in use; errors of `fill`.
    pub(super) fn fill<T>(
        env: &'a Env,
        dir: &'a Path,
        keys: Option<&'a KeyRing>,
        fill: impl FnOnce(&EngineDirBuilder<'a>) -> Result<T>,
    ) -> Result<T> {
        let builder = EngineDirBuilder::prepare(env, dir, keys)?;
        let filled = builder.mark_incomplete().and_then(|()| fill(&builder));
        if filled.is_err() {
            builder.discard();
        }
        filled
    }

    fn prepare(env: &'a Env, dir: &'a Path, keys: Option<&'a KeyRing>) -> Result<EngineDirBuilder<'a>> {
        let disk = env.disk();
        disk.create_dir_all(dir).map_err(|error| Error::io("create directory", dir, error))?;
        let lock = disk.lock_dir(dir).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => Error::locked_by(dir, &error),
            _ => Error::io("lock", dir, error),
        })?;
        let builder = EngineDirBuilder { env, dir, keys, wal_end: Cell::new(None), _lock: lock };
        let list = || disk.list(dir).map_err(|error| Error::io("list", dir, error));
        let mut entries = list()?;
        if builder.are_leftovers(&entries) {
            builder.discard();
            entries = list()?;
        }

        let is_empty_log = |entry: &DirEntry| {
            entry.name == WAL_DIR && disk.list(&dir.join(WAL_DIR)).is_ok_and(|listed| listed.is_empty())
        };
        let is_ignorable =
            |entry: &DirEntry| entry.name == "LOCK" || entry.name == INCOMPLETE_TEMPORARY || is_empty_log(entry);
        match entries.iter().find(|entry| !is_ignorable(entry) && !entry.belongs_to_volume()) {
            None => Ok(builder),
            Some(entry) => {
                let dir = dir.display();
                let name = entry.name.display();
                Err(Error::invalid_argument(format_args!(
                    "{dir} is not empty: it contains {name}; choose a new directory"
                )))
            }
        }
    }

    /// Returns true if `entries` are just leftovers from an interrupted checkpoint or restore.
    fn are_leftovers(&self, entries: &[DirEntry]) -> bool {
        entries.iter().any(|entry| entry.name == INCOMPLETE)
            && entries
                .iter()
                .all(|entry| is_of_engine(&entry.name) || entry.name == "LOCK" || entry.belongs_to_volume())
            && read_file(self.env.disk(), &self.dir.join(INCOMPLETE)).is_ok_and(|text| text == INCOMPLETE_TEXT)
    }

    fn mark_incomplete(&self) -> Result<()> {
        planted!("checkpoint_current_first" => return Ok(()));
        let path = self.dir.join(INCOMPLETE);
        write_file_atomic(self.env.disk(), &path, INCOMPLETE_TEXT).map_err(|error| Error::io("write", &path, error))
    }

    /// Returns the directory.
    pub(super) fn dir(&self) -> &Path {
        self.dir
    }

    /// Creates a WAL with segments of `segment_bytes`, and appends every frame that `frames` produces.
    pub(super) fn write_log(&self, segment_bytes: u64, frames: impl FnOnce(TakeFrame<'_>) -> Result<()>) -> Result<()> {
        let options = LogOptions { segment_bytes, keys: self.keys.cloned(), ..LogOptions::default() };
        let (log, _) = Log::open(self.env.clone(), &self.dir.join(WAL_DIR), options, &mut |_| Ok(()))?;
        frames(&mut |frame| {
            let Frame { kind, count, first_id, tag, payload, .. } = frame;
            log.append(&Append { kind, count, first_id: Some(first_id), tag, parts: &[payload] }).map(|_| ())
        })?;
        log.close()?;
        self.wal_end.set(Some(log.durable_content_end()));
        Ok(())
    }

    /// Completes the directory by writing `edit` as MANIFEST `file_no` and removing `INCOMPLETE`.
    pub(super) fn finish(&self, file_no: u64, edit: &VersionEdit) -> Result<()> {
        assert_eq!(edit.wal_lsn, Some(Lsn(0)), "the new WAL starts at position 0");
        let edit = VersionEdit { wal_end: self.wal_end.get(), ..edit.clone() };
        drop(Manifest::create(self.env, self.dir, file_no, &edit, self.keys)?);
        let disk = self.env.disk();
        let path = self.dir.join(INCOMPLETE);
        match disk.remove(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(Error::io("remove", &path, error)),
            _ => {}
        }
        disk.sync_dir(self.dir).map_err(|error| Error::io("sync directory", self.dir, error))
    }

    /// Removes the new files on a best-effort basis. `INCOMPLETE` goes last, so that any leftovers stay marked.
    fn discard(&self) {
        let disk = self.env.disk();
        // Remove `CURRENT` first so that the database cannot be opened, even if `INCOMPLETE` was already removed.
        let current_removed = match disk.remove(&self.dir.join(CURRENT)) {
            Ok(()) => disk.sync_dir(self.dir).is_ok(),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        if !current_removed {
            return;
        }

        let wal_dir = self.dir.join(WAL_DIR);
        for entry in disk.list(&wal_dir).unwrap_or_default() {
            let _ = disk.remove(&wal_dir.join(&entry.name));
        }

        let entries = disk.list(self.dir).unwrap_or_default();
        let is_engine_file = |entry: &&DirEntry| match FileType::parse(&entry.name) {
            FileType::Other => entry.name == IDENTITY || entry.name == IDENTITY_TEMPORARY,
            kind => kind != FileType::Incomplete,
        };
        for entry in entries.iter().filter(is_engine_file) {
            let _ = disk.remove(&self.dir.join(&entry.name));
        }

        if disk.sync_dir(self.dir).is_ok() {
            for name in [INCOMPLETE_TEMPORARY, INCOMPLETE] {
                let _ = disk.remove(&self.dir.join(name));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Other releases read this text from disk, so it must not be reworded.
    #[test]
    fn marker_text_is_frozen() {
        assert_eq!(
            INCOMPLETE_TEXT,
            b"This directory was being filled by a checkpoint or restore that did not finish.\n"
        );
    }
}

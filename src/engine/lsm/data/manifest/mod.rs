//! The MANIFEST: a log of version edits that defines the set of live tables. `CURRENT` points to the active one.
//!
//! The holder of the engine's manifest lock writes it (open, flush, compaction). Only open reads it.
//!
//! - An edit takes effect once it is synced. After a failed write or sync nothing more is written, because the on-disk
//!   state is unknown until the database is reopened.
//! - **On a full disk** an edit fails cleanly, because the file is extended with zeros before the record overwrites
//!   them. A copy-on-write file system may still fail the write and leave part of the record, but never all of it.
//!   Overwriting that part could reuse a nonce, so the next edit starts a new MANIFEST instead.
//! - A MANIFEST and its directory entry are durable before `CURRENT` points to it. The old one is removed afterwards.
//! - If there is no space for a new MANIFEST on open, the old one is inherited until the first edit replaces it.

pub(in crate::lsm) mod cold_tables;
pub mod format;

use self::format::{VersionEdit, decode_current, decode_file, encode_current, encode_file, key_header, put_record};
use crate::base::key::SeqNum;
use crate::base::{Error, ErrorKind, Result};
use crate::log::Lsn;
use crate::lsm::config::knobs;
use crate::lsm::files::cold;
use crate::lsm::files::crypt::{FileKey, FileKind, KeyRing};
use crate::lsm::files::file_names::{CURRENT, manifest_name};
use crate::lsm::files::gate::Mark;
use aidb_env::disk::deleted_error;
use aidb_env::planted;
use aidb_env::{Env, File, OpenMode, SyncKind, hooks, read_file, settle_full, write_beside};
use std::io;
use std::path::{Path, PathBuf};

/// The MANIFEST to which edits are appended.
pub(in crate::lsm) struct Manifest {
    env: Env,
    path: PathBuf,
    file_no: u64,
    file: File,
    key: Option<FileKey>,
    end: u64,
    /// File length, including the zero padding after `end`.
    file_bytes: u64,
    /// The flushed sequence number and the log position at which replay starts, as last recorded.
    position: (SeqNum, Lsn),
    /// The position up to which the WAL was durable when this process created the file.
    wal_end: Option<Lsn>,
    /// The sequence number up to which every ingest is installed or abandoned, as last recorded.
    settled: Option<SeqNum>,
    /// The value of `end` when the file was created.
    initial_end: u64,
    /// True if appending is unsafe, because the file is inherited or may end in a partially written record.
    is_unusable: bool,
    /// For an inherited MANIFEST, the orphan files to delete once it has been replaced.
    orphans: Option<Vec<PathBuf>>,
    failed: Option<Error>,
}

/// A complete MANIFEST that is not current yet.
pub(in crate::lsm) struct PendingManifest {
    manifest: Manifest,
    dir: PathBuf,
    /// The file that will replace `CURRENT`.
    current: PathBuf,
}

impl Manifest {
    /// Creates MANIFEST `file_no` durably, with `state` as its first record, and points `CURRENT` to it. Encrypts it
    /// with the current key of `keys`.
    pub(in crate::lsm) fn create(
        env: &Env,
        dir: &Path,
        file_no: u64,
        state: &VersionEdit,
        keys: Option<&KeyRing>,
    ) -> Result<Manifest> {
        Manifest::prepare(env, dir, file_no, state, keys)?.make_current()
    }

    /// Creates the same MANIFEST as [`create`](Self::create), but does not change `CURRENT`.
    ///
    /// # Errors
    /// The previous MANIFEST stays current.
    pub(in crate::lsm) fn prepare(
        env: &Env,
        dir: &Path,
        file_no: u64,
        state: &VersionEdit,
        keys: Option<&KeyRing>,
    ) -> Result<PendingManifest> {
        // The explanation also preserves the marker if the MANIFEST is lost, but a repair then replaces the WAL.
        if let Some(marker) = state.mark.as_ref().and_then(Mark::without_compact_wal) {
            cold::explain_marker(env, dir, &marker);
        }

        let path = dir.join(manifest_name(file_no));
        let file = env.disk().open(&path, OpenMode::CreateNew).map_err(|error| Error::io("create", &path, error))?;
        let key = FileKey::create(env, keys, FileKind::Manifest, file_no);
        let bytes = encode_file(file_no, state, key.as_ref());
        let current = write_and_sync(&path, &file, &bytes).and_then(|()| {
            let current = dir.join(CURRENT);
            let written = write_beside(env.disk(), &current, encode_current(file_no).as_bytes(), |_| Ok(()));
            let current = written.map_err(|error| Error::io("replace", &current, error))?;
            sync_dir(env, dir).map(|()| current)
        });

        let current = current.inspect_err(|_| {
            // If this fails, the next open removes the file.
            let _ = env.disk().remove(&path);
        })?;
        let position = (state.last_seq.unwrap_or_default(), state.wal_lsn.unwrap_or_default());
        let end = bytes.len() as u64;
        let settled = state.settled;
        let is_unusable = false;
        let failed = None;
        let env = env.clone();
        let file_bytes = end;
        let initial_end = end;
        let orphans = None;
        let manifest = Manifest {
            env,
            path,
            file_no,
            file,
            key,
            end,
            file_bytes,
            position,
            wal_end: state.wal_end,
            settled,
            initial_end,
            is_unusable,
            orphans,
            failed,
        };
        manifest.check_file().map_err(|error| Error::io("write", &manifest.path, error))?;
        Ok(PendingManifest { manifest, dir: dir.to_path_buf(), current })
    }

    /// Adopts MANIFEST `file_no` from an earlier process, so that the engine can serve reads until there is space for a
    /// new one. `position` and `settled` are the last values that it recorded.
    ///
    /// A sync in that process may have failed, so the last edit may exist only in the page cache. This evicts the file,
    /// so that reading it again shows that. Eviction is best effort, so no file may be deleted and no commit logged on
    /// the basis of this MANIFEST.
    pub(in crate::lsm) fn inherit(
        env: &Env,
        dir: &Path,
        file_no: u64,
        (position, settled): ((SeqNum, Lsn), Option<SeqNum>),
        mut orphans: Vec<PathBuf>,
    ) -> Result<Manifest> {
        let path = dir.join(manifest_name(file_no));
        let file = env.disk().open(&path, OpenMode::ReadWrite).map_err(|error| Error::io("open", &path, error))?;
        // The earlier process may have crashed before syncing. Readers must not see an edit that a power loss could
        // undo.
        let synced = file.sync(SyncKind::All).and_then(|()| env.disk().sync_dir(dir)).and_then(|()| file.len());
        let end = synced.map_err(|error| Error::io("sync", &path, error))?;
        file.evict(0, end);
        orphans.retain(|orphan| *orphan != path);
        let env = env.clone();
        let key = None;
        let is_unusable = true;
        let orphans = Some(orphans);
        let failed = None;
        let file_bytes = end;
        let initial_end = end;
        Ok(Manifest {
            env,
            path,
            file_no,
            file,
            key,
            end,
            file_bytes,
            position,
            wal_end: None,
            settled,
            initial_end,
            is_unusable,
            orphans,
            failed,
        })
    }

    /// Returns the orphan files to delete once an inherited MANIFEST is replaced, or `None` if this process wrote the
    /// MANIFEST.
    pub(in crate::lsm) fn orphans(&self) -> Option<&[PathBuf]> {
        self.orphans.as_deref()
    }

    /// Returns true if the file exceeds `bytes_max`, and edits are at least half of it. The second condition avoids a
    /// rewrite on every edit when the state alone exceeds the limit.
    pub(in crate::lsm) fn is_too_long(&self, bytes_max: u64) -> bool {
        self.end > bytes_max
            && (!knobs::MANIFEST_BYTES_CHEAP.is_reached(self.initial_end) || self.end >= 2 * self.initial_end)
    }

    /// Appends `edit` and syncs it.
    ///
    /// # Errors
    /// If [`has_failed`](Self::has_failed) is false afterwards, the disk was full: nothing has changed, and a later
    /// edit may succeed. Otherwise a write or sync failed, in this call or an earlier one.
    pub(in crate::lsm) fn append(&mut self, edit: &VersionEdit) -> Result<()> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        assert!(!self.is_unusable, "cannot append to a MANIFEST after a failed write");
        let mut bytes = Vec::new();
        put_record(&mut bytes, self.file_no, self.end, edit, self.key.as_ref());
        self.make_room(bytes.len() as u64)?;
        if let Err(error) = self.write_record(&bytes) {
            let error = self.on_write_error("write", error);
            self.is_unusable = !self.has_failed();
            return Err(error);
        }

        if let Err(error) = self.sync_records() {
            return Err(self.fail(Error::io("sync", &self.path, error)));
        }
        self.end += bytes.len() as u64;
        self.position = (edit.last_seq.unwrap_or(self.position.0), edit.wal_lsn.unwrap_or(self.position.1));
        self.settled = edit.settled.or(self.settled);
        Ok(())
    }

    /// Appends a record. An out-of-space error is ignored if the entire record reached the file anyway.
    fn write_record(&self, bytes: &[u8]) -> std::io::Result<()> {
        let written = self.file.write_at(bytes, self.end);
        planted!("manifest_refused_edit_whole" => return written);
        settle_full(&self.file, bytes, self.end, written)
    }

    fn sync_records(&self) -> std::io::Result<()> {
        planted!("manifest_not_synced" => return Ok(()));
        self.file.sync(SyncKind::Data)?;
        self.check_file()
    }

    fn check_file(&self) -> std::io::Result<()> {
        self.env.disk().check_file(&self.file, &self.path, self.end)
    }

    /// Fails if intact files of another database, or older ones of this database, have been copied over `CURRENT` or the
    /// MANIFEST. Corrupt files pass, because a new MANIFEST repairs them.
    pub(in crate::lsm) fn check_not_overwritten(&self, dir: &Path, keys: Option<&KeyRing>) -> Result<()> {
        let Ok(current) = read_current(&self.env, dir) else { return Ok(()) };
        let has_changed = current != self.file_no || self.check_file().is_err();
        if has_changed && read_manifest(&self.env, dir, current, keys).is_ok() {
            return Err(Error::io("write", &self.path, deleted_error(dir)));
        }
        Ok(())
    }

    /// Extends the file to fit a record that is `bytes` long.
    ///
    /// # Errors
    /// Same as [`append`](Self::append).
    pub(in crate::lsm) fn make_room(&mut self, bytes: u64) -> Result<()> {
        let end = self.end + bytes;
        if end > self.file_bytes {
            self.file.write_zeros(self.file_bytes, end).map_err(|error| self.on_write_error("write", error))?;
            self.file_bytes = end;
        }
        Ok(())
    }

    /// Handles a failed write. If there was no space, the MANIFEST remains usable.
    fn on_write_error(&mut self, what: &str, error: io::Error) -> Error {
        let error = Error::io(what, &self.path, error);
        if *error.kind() == ErrorKind::NoSpace { error } else { self.fail(error) }
    }

    fn fail(&mut self, error: Error) -> Error {
        self.failed = Some(error.clone());
        error
    }

    /// Returns true if the contents on disk are unknown.
    pub(in crate::lsm) fn has_failed(&self) -> bool {
        self.failed.is_some()
    }

    /// Returns true if the MANIFEST accepts no more edits and must be replaced. All its previous edits are intact.
    pub(in crate::lsm) fn is_unusable(&self) -> bool {
        self.is_unusable
    }

    /// Returns true if edits follow the first record. A file that loses its last edits still looks complete.
    pub(in crate::lsm) fn has_edits(&self) -> bool {
        self.end > self.initial_end
    }

    /// Returns the length of the content.
    pub(in crate::lsm) fn bytes(&self) -> u64 {
        self.end
    }

    /// Returns the flushed sequence number and the log position at which replay starts.
    pub(in crate::lsm) fn position(&self) -> (SeqNum, Lsn) {
        self.position
    }

    /// Returns the position up to which the WAL is recorded as durable.
    pub(in crate::lsm) fn wal_end(&self) -> Option<Lsn> {
        self.wal_end
    }

    /// Returns the sequence number up to which every ingest has been installed or abandoned.
    pub(in crate::lsm) fn settled(&self) -> Option<SeqNum> {
        self.settled
    }

    /// Returns the file's path.
    pub(in crate::lsm) fn path(&self) -> &Path {
        &self.path
    }
}

impl PendingManifest {
    /// Points `CURRENT` to this MANIFEST, durably.
    ///
    /// # Errors
    /// Until the directory is opened again, it is unknown which MANIFEST is current.
    pub(in crate::lsm) fn make_current(self) -> Result<Manifest> {
        let PendingManifest { manifest, dir, current } = self;
        let path = dir.join(CURRENT);
        manifest.env.disk().rename(&current, &path).map_err(|error| Error::io("replace", &path, error))?;
        planted!("current_rename_without_dir_sync" => return Ok(manifest));
        sync_dir(&manifest.env, &dir)?;
        Ok(manifest)
    }
}

fn sync_dir(env: &Env, dir: &Path) -> Result<()> {
    env.disk().sync_dir(dir).map_err(|error| Error::io("sync directory", dir, error))
}

/// Writes and syncs the contents of the new file at `path`.
fn write_and_sync(path: &Path, file: &File, bytes: &[u8]) -> Result<()> {
    file.write_at(bytes, 0).map_err(|error| Error::io("write", path, error))?;
    planted!("manifest_not_synced" => return Ok(()));
    file.sync(SyncKind::All).map_err(|error| Error::io("sync", path, error))
}

/// Returns the file number that `CURRENT` points to.
pub(in crate::lsm) fn read_current(env: &Env, dir: &Path) -> Result<u64> {
    let path = dir.join(CURRENT);
    let bytes = read_file(env.disk(), &path).map_err(|error| Error::read(&path, error))?;
    decode_current(&bytes).map_err(|what| Error::corruption(&path, 0, what))
}

/// Returns true if MANIFEST `file_no` is still current and nothing has been appended at `end`.
pub(in crate::lsm) fn is_unchanged(env: &Env, dir: &Path, (file_no, end): (u64, u64)) -> bool {
    let mut next = [0; 16];
    let mut read = || {
        let file = env.disk().open(&dir.join(manifest_name(file_no)), OpenMode::Read)?;
        let len = file.len()?.saturating_sub(end).min(next.len() as u64);
        file.read_exact_at(&mut next[..len as usize], end)
    };
    read().is_ok() && next == [0; 16] && read_current(env, dir).is_ok_and(|current| current == file_no)
}

/// Reads MANIFEST `file_no`, returning its edits and the offset where they end. If the file is encrypted, `keys` must
/// contain its key.
pub(in crate::lsm) fn read_manifest(
    env: &Env,
    dir: &Path,
    file_no: u64,
    keys: Option<&KeyRing>,
) -> Result<(Vec<VersionEdit>, u64)> {
    let path = dir.join(manifest_name(file_no));
    let bytes = read_file(env.disk(), &path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => Error::corruption(&path, 0, "the manifest that CURRENT points to is missing"),
        _ => Error::read(&path, error),
    })?;
    let (edits, end) = decode(&bytes, file_no, keys, &path)?;
    if end < bytes.len() as u64 {
        hooks::reached("lsm.manifest_torn_tail");
    }
    Ok((edits, end))
}

/// Decodes the bytes of MANIFEST `file_no`, whose path is `path`; see [`decode_file`].
pub(in crate::lsm) fn decode(
    bytes: &[u8],
    file_no: u64,
    keys: Option<&KeyRing>,
    path: &Path,
) -> Result<(Vec<VersionEdit>, u64)> {
    let corruption = |(offset, what)| Error::corruption(path, offset, what);
    let header = key_header(bytes, file_no).map_err(corruption)?;
    let key = header.map(|header| FileKey::open(keys, FileKind::Manifest, file_no, header, path)).transpose()?;
    decode_file(bytes, file_no, key.as_ref()).map_err(corruption)
}

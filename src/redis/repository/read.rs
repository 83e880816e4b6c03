//! [`OpenBackup`] reads a backup key by key, for both restores and verification.
//!
//! Engine files are downloaded to a scratch directory and the RDB file is streamed, so encrypted data never reaches
//! disk as plaintext. Each piece (file chunk) is checked against its hash, and on a mismatch a duplicate is used
//! instead.

use super::Repository;
use super::catalog::Inventory;
use super::format::{BackupManifest, DAMAGED, PieceId, StoredPiece, manifest_key};
use crate::command::db::DatabaseSnapshot;
use crate::command::dump::{Loaded, export_all, load_from};
use crate::command::{Context, Databases};
use crate::persistence::rdb::module::ModuleHead;
use crate::persistence::rdb::{Input, read_front};
use crate::persistence::value::{Content, Head, Piece, PieceResult};
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_engine::log::sealed::format::unseal;
use aidb_engine::lsm::{Compression, DB, MEMORY_BYTES_MIN, Options};
use aidb_engine::store::engine::SliceStore;
use aidb_env::{Mutex, OpenMode};
use std::cell::RefCell;
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// A backup that is open for restoring or verification.
pub struct OpenBackup {
    pub(super) repository: Repository,
    /// Used to find duplicates of a bad piece. Loaded on the first failed read.
    inventory: OnceLock<Inventory>,
    /// The pieces that failed hash verification.
    damaged: Mutex<Vec<PieceId>>,
    /// Options for the engines that read and restore the backup.
    pub(super) options: Options,
    /// The backup's manifest.
    pub manifest: BackupManifest,
    /// The backed-up users, in ACL file format.
    pub users: Vec<u8>,
}

/// Progress callback, which receives the completed and total amounts of work.
pub(super) type Progress<'p> = &'p mut dyn FnMut(u64, u64);

impl Repository {
    /// Opens backup `number`, or the newest one.
    ///
    /// # Errors
    /// Same as [`manifest`](Self::manifest); [`Key`](ErrorKind::Key) if a key is missing.
    pub fn backup(&self, number: Option<u64>) -> Result<OpenBackup> {
        let mut backup = OpenBackup {
            repository: self.clone(),
            manifest: self.manifest(number)?,
            users: Vec::new(),
            inventory: OnceLock::new(),
            damaged: Mutex::default(),
            options: Options { encryption: self.keys.clone(), ..Options::default() },
        };
        backup.users = backup.unseal(&manifest_key(backup.manifest.number), backup.manifest.users.clone())?;
        Ok(backup)
    }
}

impl OpenBackup {
    /// Makes a restore use a server's compression and stay within its `maxmemory`, where 0 means no limit.
    pub fn configure(&mut self, compression: Compression, memory_bytes: u64) {
        // One engine reads the backup while another writes the data.
        let share = usize::try_from(memory_bytes / 2).unwrap_or(usize::MAX).max(MEMORY_BYTES_MIN);
        self.options.memory_bytes = (memory_bytes > 0).then_some(share);
        self.options.compression = compression;
    }

    /// Loads the backup into each slot group's empty databases. `scratch` must be an empty directory with room for the
    /// backup.
    ///
    /// # Errors
    /// Fails if the backup is corrupt or on a storage error. Some groups may already hold data, so the caller must
    /// discard all of them.
    pub fn load(
        &self,
        groups: &[Databases],
        context: Context,
        scratch: &Path,
        progress: Progress<'_>,
    ) -> Result<Loaded> {
        load_from(&self.repository.env, groups, context, |content| self.read(content, scratch, progress))
    }

    /// Reads every key like [`load`](Self::load) and returns the key count. Corrupt pieces are marked so that later
    /// backups do not share them. If all pieces are intact, their markers are cleared.
    ///
    /// # Errors
    /// Same as [`load`](Self::load).
    pub fn verify(&self, scratch: &Path, progress: Progress<'_>) -> Result<u64> {
        let mut count = KeyCount(0);
        let read = self.read(&mut count, scratch, progress);
        let damaged = std::mem::take(&mut *self.damaged.lock());
        // Ignore errors, because the caller may have read-only permissions.
        for id in damaged {
            if self.repository.mark_damaged(id).is_err() {
                break;
            }
        }
        if read.is_ok() && self.inventory.get().is_none() {
            let _ = self.remove_corruption_markers();
        }
        read.map(|()| count.0)
    }

    /// Returns the RDB file in chunks. For an [in-memory backup](BackupManifest::is_of_memory), it contains every key.
    pub fn dump(&self) -> impl Iterator<Item = Result<Vec<u8>>> {
        self.manifest.dump.iter().map(|piece| self.unseal(&piece.id.key(), self.fetch(piece)?))
    }

    fn remove_corruption_markers(&self) -> Result<()> {
        let damaged = self.repository.inventory()?.damaged;
        let marked = self.manifest.pieces().filter(|piece| damaged.contains(&piece.id));
        for piece in marked {
            self.repository.storage.delete(&piece.id.key_in(DAMAGED))?;
        }
        Ok(())
    }

    fn read(&self, content: &mut dyn Content, scratch: &Path, progress: Progress<'_>) -> Result<()> {
        // Engine files count twice towards progress: once for the download and once for reading them.
        let dump_bytes: u64 = self.manifest.dump.iter().map(|piece| piece.bytes).sum();
        let file_bytes = self.manifest.bytes() - dump_bytes;
        let mut report = |done| progress(done, 2 * file_bytes + dump_bytes);
        if !self.manifest.is_of_memory() {
            let mut created = Vec::new();
            let fetched = self.fetch_files(scratch, &mut created, &mut report);
            let mut report_keys = |done: u64, all: u64| {
                report(file_bytes + (file_bytes as f64 * done.min(all) as f64 / all.max(1) as f64) as u64)
            };
            let read = fetched.and_then(|()| self.read_engine(content, scratch, &mut report_keys));
            for path in &created {
                let _ = self.repository.env.disk().remove(path);
            }
            read?;
        }

        if self.manifest.dump.is_empty() {
            Ok(())
        } else {
            self.read_dump(content, &mut |done| report(2 * file_bytes + done))
        }
    }

    fn fetch_files(&self, dir: &Path, created: &mut Vec<PathBuf>, progress: &mut dyn FnMut(u64)) -> Result<()> {
        let disk = self.repository.env.disk();
        let mut done = 0;
        disk.create_dir_all(dir).map_err(|error| Error::io("create directory", dir, error))?;
        for (name, pieces) in &self.manifest.files {
            let path = dir.join(name);
            let start = done;
            let file = disk.open(&path, OpenMode::CreateNew).map_err(|error| Error::io("create", &path, error))?;
            created.push(path.clone());
            for piece in pieces {
                file.write_at(&self.fetch(piece)?, done - start).map_err(|error| Error::io("write", &path, error))?;
                done += piece.bytes;
                progress(done);
            }
        }
        Ok(())
    }

    fn read_engine(&self, content: &mut dyn Content, dir: &Path, progress: Progress<'_>) -> Result<()> {
        let options = self.options.clone().within_container(&self.repository.env);
        let engine = DB::open_read_only_in(self.repository.env.clone(), dir, options)?;
        // The receiver decides which keys have expired.
        let snapshot = |slice| DatabaseSnapshot::of(Arc::new(SliceStore::new(&engine, slice)), 0);
        export_all(&self.manifest.slices.iter().map(snapshot).collect::<Result<Vec<_>>>()?, content, progress)
    }

    fn read_dump(&self, content: &mut dyn Content, progress: &mut dyn FnMut(u64)) -> Result<()> {
        let mut done = 0;
        let parts = self.dump().inspect(|part| {
            progress(done);
            done += part.as_ref().map_or(0, Vec::len) as u64;
        });
        let stream = RefCell::new((parts, Cursor::new(Vec::new())));
        let read_next = |bytes: &mut [u8], _| {
            let (parts, current) = &mut *stream.borrow_mut();
            if current.position() == current.get_ref().len() as u64 {
                *current = Cursor::new(parts.next().transpose().map_err(io::Error::other)?.unwrap_or_default());
            }
            current.read(bytes)
        };
        read_front(&mut Input::streamed(Path::new(&self.repository.location), &read_next), content)
    }

    fn fetch(&self, piece: &StoredPiece) -> Result<Vec<u8>> {
        self.fetch_from(piece.id, piece).or_else(|error| {
            if self.inventory.get().is_none()
                && let Ok(inventory) = self.repository.inventory()
            {
                let _ = self.inventory.set(inventory);
            }
            let copies = self.inventory.get().into_iter().flat_map(|inventory| inventory.copies(piece));
            copies.filter(|id| **id != piece.id).find_map(|id| self.fetch_from(*id, piece).ok()).ok_or(error)
        })
    }

    /// Reads the bytes of `piece` from the object `id`.
    fn fetch_from(&self, id: PieceId, piece: &StoredPiece) -> Result<Vec<u8>> {
        let key = id.key();
        let number = self.manifest.number;
        let problem = match self.repository.storage.read(&key, 0..piece.bytes) {
            Ok(content) if piece.holds(&content) => return Ok(content),
            Ok(_) => {
                self.damaged.lock().push(id);
                "has changed; `aidb backup list` shows the other backups"
            }
            Err(error) if *error.kind() == ErrorKind::NotFound => "is missing",
            Err(error) => return Err(error),
        };
        Err(Error::corruption(&self.repository.path(&key), 0, format_args!("this piece of backup {number} {problem}")))
    }

    fn unseal(&self, key: &str, bytes: Vec<u8>) -> Result<Vec<u8>> {
        match self.manifest.is_encrypted {
            true => unseal(self.repository.keys.as_ref(), &self.repository.path(key), &bytes),
            false => Ok(bytes),
        }
    }
}

struct KeyCount(u64);

impl Content for KeyCount {
    fn streams_strings(&self) -> bool {
        true
    }

    fn library(&mut self, _: &[u8]) -> PieceResult {
        Ok(())
    }

    fn database(&mut self, _: u64) -> PieceResult {
        Ok(())
    }

    fn key(&mut self, _: Head<'_>) -> PieceResult {
        Ok(())
    }

    fn module_key(&mut self, _: ModuleHead<'_>) -> PieceResult {
        Ok(())
    }

    fn piece(&mut self, _: Piece<'_>) -> PieceResult {
        Ok(())
    }

    fn end_key(&mut self) -> PieceResult {
        self.0 += 1;
        Ok(())
    }
}

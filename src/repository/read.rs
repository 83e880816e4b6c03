//! [`OpenBackup`]: reads a backup key by key. Restores and checks take this one path.
//!
//! The engine's files are fetched into a scratch directory, and the RDB file is read as it arrives. So encrypted data is on no disk in
//! the clear. Each piece is compared with its hash.

use super::Repository;
use super::format::{BackupManifest, StoredPiece, manifest_key};
use crate::base::{Error, ErrorKind, Result};
use crate::command::db::DatabaseSnapshot;
use crate::command::dump::{Loaded, load_from, tell_all};
use crate::command::store::SliceStore;
use crate::command::{Context, Databases};
use crate::env::{Disk, DiskFile, Env, OpenMode};
use crate::log::sealed::format::unseal;
use crate::lsm::{Engine, Options};
use crate::persistence::rdb::{Input, read_front};
use crate::persistence::value::{Content, Head, Piece, PieceResult};
use std::cell::RefCell;
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A backup that is being read; see the module.
pub struct OpenBackup<E: Env> {
    repository: Repository<E>,
    /// Its description.
    pub manifest: BackupManifest,
    /// Its users, as the lines of an ACL file.
    pub users: Vec<u8>,
}

/// Gets the work that is done, and all work. Fetching and reading each count from 0.
type Progress<'p> = &'p mut dyn FnMut(u64, u64);

impl<E: Env> Repository<E> {
    /// Opens backup `number`, or the newest one.
    ///
    /// # Errors
    /// As [`manifest`](Self::manifest); [`Key`](ErrorKind::Key) if a key is missing.
    pub fn backup(&self, number: Option<u64>) -> Result<OpenBackup<E>> {
        let mut backup = OpenBackup { repository: self.clone(), manifest: self.manifest(number)?, users: Vec::new() };
        backup.users = backup.unseal(&manifest_key(backup.manifest.number), backup.manifest.users.clone())?;
        Ok(backup)
    }
}

impl<E: Env> OpenBackup<E> {
    /// Fills the empty databases of each group of slots. The empty directory `scratch` needs space for the backup meanwhile.
    ///
    /// # Errors
    /// The backup is damaged, or a storage fails. Some groups may have the data by then, so the caller drops all of them.
    pub fn load(
        &self,
        groups: &[Databases<E>],
        context: Context,
        scratch: &Path,
        progress: Progress<'_>,
    ) -> Result<Loaded> {
        load_from(groups, context, |content| self.read(content, scratch, progress))
    }

    /// Reads every key as [`load`](Self::load) does, and returns their number.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn verify(&self, scratch: &Path, progress: Progress<'_>) -> Result<u64> {
        let mut count = KeyCount(0);
        self.read(&mut count, scratch, progress).map(|()| count.0)
    }

    /// Returns the parts of the RDB file. It has all keys of a backup that [is of memory](BackupManifest::is_of_memory).
    pub fn dump(&self) -> impl Iterator<Item = Result<Vec<u8>>> {
        self.manifest.dump.iter().map(|piece| self.unseal(&piece.id.key(), self.fetch(piece)?))
    }

    fn read(&self, content: &mut dyn Content, scratch: &Path, progress: Progress<'_>) -> Result<()> {
        if !self.manifest.is_of_memory() {
            let mut created = Vec::new();
            let fetched = self.fetch_files(scratch, &mut created, progress);
            let read = fetched.and_then(|()| self.read_engine(content, scratch, progress));
            created.iter().for_each(|path| drop(self.repository.env.disk().remove(path)));
            read?;
        }
        if self.manifest.dump.is_empty() { Ok(()) } else { self.read_dump(content) }
    }

    fn fetch_files(&self, dir: &Path, created: &mut Vec<PathBuf>, progress: Progress<'_>) -> Result<()> {
        let (disk, mut done, all) = (self.repository.env.disk(), 0, self.manifest.bytes());
        disk.create_dir_all(dir).map_err(|error| Error::io("create directory", dir, error))?;
        for (name, pieces) in &self.manifest.files {
            let (path, start) = (dir.join(name), done);
            let file = disk.open(&path, OpenMode::CreateNew).map_err(|error| Error::io("create", &path, error))?;
            created.push(path.clone());
            for piece in pieces {
                file.write_at(&self.fetch(piece)?, done - start).map_err(|error| Error::io("write", &path, error))?;
                done += piece.bytes;
                progress(done, all);
            }
        }
        Ok(())
    }

    fn read_engine(&self, content: &mut dyn Content, dir: &Path, progress: Progress<'_>) -> Result<()> {
        let options = Options { encryption: self.repository.keys.clone(), ..Options::default() };
        let engine = Engine::open_read_only_in(self.repository.env.clone(), dir, options)?;
        // The receiver decides which keys have expired.
        let snapshot = |slice| DatabaseSnapshot::of(Arc::new(SliceStore::new(&engine, slice)), 0);
        tell_all(&self.manifest.slices.iter().map(snapshot).collect::<Result<Vec<_>>>()?, content, progress)
    }

    fn read_dump(&self, content: &mut dyn Content) -> Result<()> {
        let stream = RefCell::new((self.dump(), Cursor::new(Vec::new())));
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
        let (key, number) = (piece.id.key(), self.manifest.number);
        let what = match self.repository.storage.read(&key, 0..piece.bytes) {
            Ok(content) if piece.holds(&content) => return Ok(content),
            Ok(_) => "has changed; delete it, and the next backup is whole again",
            Err(error) if *error.kind() == ErrorKind::NotFound => "is missing",
            Err(error) => return Err(error),
        };
        Err(Error::corruption(&self.repository.path(&key), 0, format_args!("this piece of backup {number} {what}")))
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
    fn library(&mut self, _: &[u8]) -> PieceResult {
        Ok(())
    }

    fn database(&mut self, _: u64) -> PieceResult {
        Ok(())
    }

    fn key(&mut self, _: Head<'_>) -> PieceResult {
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

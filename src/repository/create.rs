//! Adds a backup to a [`Repository`], on the caller's thread.
//!
//! 1. Fence off unfinished backups, and delete their pieces.
//! 2. Write the RDB file, if there are keys outside the engine.
//! 3. Read every file of the engine. Share the pieces that the newest backup has. Check the blocks of other files, and write them.
//! 4. Create the manifest. A backup that fails before deletes its pieces, so that a full target gets its space back.

use super::format::{BackupManifest, PieceId, StoredPiece, manifest_key};
use super::{Repository, complete};
use crate::aof::archive::PutOutcome;
use crate::base::{Error, ErrorKind, Result};
use crate::command::db::DatabaseSnapshot;
use crate::command::dump::{RemoteKeys, save_to_sink};
use crate::env::{Disk, DiskFile, Env, OpenMode};
use crate::log::sealed::format::seal;
use crate::lsm::Engine;
use crate::lsm::ops::pinned::{PinnedFile, PinnedFiles};
use crate::planted;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The length of a piece, in KiB. It is one request to a bucket.
const PIECE_KIB: u64 = 8 << 10;

/// The data of one moment.
pub struct BackupSource<'s, E: Env> {
    /// Identifies the server or cluster.
    pub origin: u64,
    /// That moment, in milliseconds since 1970.
    pub now_ms: u64,
    /// The keys and libraries of this process.
    pub snapshots: Vec<DatabaseSnapshot>,
    /// The engine below them, if there is one.
    pub engine: Option<&'s Engine<E>>,
    /// The keys of other processes.
    pub remote: Vec<Box<dyn RemoteKeys + Send>>,
    /// The lines of an ACL file.
    pub users: Vec<u8>,
}

/// One attempt at a backup.
struct Upload<E: Env> {
    repository: Repository<E>,
    is_cancelled: Box<dyn Fn() -> bool>,
    piece_bytes: usize,
    next: Cell<PieceId>,
    /// The pieces of the newest backup that are still there, by file and position.
    shared: BTreeMap<(String, usize), StoredPiece>,
}

impl<E: Env> Repository<E> {
    /// Adds a backup of `source`. Between two pieces it asks whether it `is_cancelled`.
    ///
    /// # Errors
    /// The storage fails, a table is damaged, or another process has begun a backup meanwhile. Earlier backups are intact.
    ///
    /// # Durability
    /// The backup survives a power loss once this returns. Until then it is complete or absent.
    pub fn create(
        &self,
        source: BackupSource<'_, E>,
        is_cancelled: impl Fn() -> bool + 'static,
    ) -> Result<BackupManifest> {
        let pieces = self.pieces()?;
        let number = self.take_over(&pieces)?;
        let upload = Rc::new(Upload {
            repository: self.clone(),
            is_cancelled: Box::new(is_cancelled),
            piece_bytes: (self.env.limit("repository.piece_kib", PIECE_KIB) << 10) as usize,
            next: Cell::new(PieceId { backup: number, attempt: self.env.rand_u64(), index: 0 }),
            shared: self.shared_pieces(&pieces)?,
        });
        let overtaken = || Error::conflict(format_args!("another process has begun a backup in {}", self.location));
        // A purge may have removed the fence of a very slow writer.
        let is_newest = || Ok::<_, Error>(self.manifests()?.range(number..).next().is_none());
        let written = upload.write(source).and_then(|manifest| is_newest()?.then_some(manifest).ok_or_else(overtaken));
        let manifest = written.inspect_err(|_| upload.discard())?;
        // After an error the manifest may exist, so the pieces stay.
        match self.storage.put_new(&manifest_key(number), &manifest.encode().as_slice())? {
            PutOutcome::Created => Ok(manifest),
            // A request may have been repeated.
            PutOutcome::Exists if self.manifest(Some(number)).is_ok_and(|there| there == manifest) => Ok(manifest),
            PutOutcome::Exists => Err(overtaken()),
        }
    }

    /// Ends the unfinished backups among `pieces`. Returns the number of the next one.
    fn take_over(&self, pieces: &BTreeMap<PieceId, u64>) -> Result<u64> {
        let manifests = self.manifests()?;
        let newest = complete(&manifests).pop().unwrap_or(0);
        let unfinished: BTreeSet<u64> = pieces.keys().map(|id| id.backup).filter(|number| *number > newest).collect();
        for number in &unfinished {
            let key = manifest_key(*number);
            self.storage.put_new(&key, &b"".as_slice())?;
            if self.storage.head(&key)? == Some(0) {
                pieces.keys().filter(|id| id.backup == *number).try_for_each(|id| self.storage.delete(&id.key()))?;
            }
        }
        Ok(manifests.keys().chain(&unfinished).max().map_or(1, |last| last.saturating_add(1)))
    }

    fn shared_pieces(&self, present: &BTreeMap<PieceId, u64>) -> Result<BTreeMap<(String, usize), StoredPiece>> {
        let files = match self.manifest(None) {
            Err(error) if error.is_corruption() || *error.kind() == ErrorKind::NotFound => Vec::new(),
            newest => newest?.files,
        };
        let placed = files.iter().flat_map(|(name, pieces)| (0..).map(|at| (name.clone(), at)).zip(pieces.clone()));
        Ok(placed.filter(|(_, piece)| present.get(&piece.id) == Some(&piece.bytes)).collect())
    }
}

impl<E: Env> Upload<E> {
    /// Writes all pieces.
    fn write(self: &Rc<Self>, source: BackupSource<'_, E>) -> Result<BackupManifest> {
        let BackupSource { origin, now_ms, snapshots, engine, mut remote, users } = source;
        let own_keys = snapshots.iter().flat_map(DatabaseSnapshot::sizes).map(|(keys, _)| keys);
        let mut manifest = BackupManifest {
            origin,
            number: self.next.get().backup,
            created_ms: now_ms,
            keys: own_keys.chain(remote.iter().map(|part| part.summary().keys)).sum(),
            databases: snapshots.iter().map(|snapshot| snapshot.sizes().count()).max().unwrap_or(1),
            is_encrypted: self.repository.keys.as_ref().is_some_and(|keys| keys.current() != 0),
            users: self.seal(users),
            slices: snapshots.iter().filter_map(DatabaseSnapshot::slice).collect(),
            ..BackupManifest::default()
        };
        let (in_engine, others): (Vec<_>, Vec<_>) = snapshots.into_iter().partition(|of| of.slice().is_some());
        assert!(engine.is_some() || in_engine.is_empty(), "a snapshot of an engine comes with that engine");
        if !others.is_empty() || !remote.is_empty() {
            manifest.dump = self.write_dump(&others, &mut remote)?;
        }
        let Some(engine) = engine else { return Ok(manifest) };
        engine.with_pinned_files(|files| {
            // The snapshots have kept their versions in these tables.
            drop(in_engine);
            if manifest.slices.iter().any(|slice| slice.seq > files.seq()) {
                return Err(Error::conflict("the tables end before the snapshot: try again"));
            }
            planted!(self.repository.env, "repository_ignores_cut" => {
                manifest.slices.iter_mut().for_each(|slice| slice.seq = files.seq());
            });
            Ok(BackupManifest { files: self.write_files(files)?, ..manifest })
        })
    }

    fn write_dump(
        self: &Rc<Self>,
        snapshots: &[DatabaseSnapshot],
        remote: &mut [Box<dyn RemoteKeys + Send>],
    ) -> Result<Vec<StoredPiece>> {
        let written = Rc::new(RefCell::new((Vec::new(), Vec::new())));
        let (upload, state) = (self.clone(), written.clone());
        let sink = move |bytes: &[u8]| {
            let (pieces, rest) = &mut *state.borrow_mut();
            for part in bytes.chunks(upload.piece_bytes) {
                if rest.len() + part.len() > upload.piece_bytes {
                    pieces.push(upload.put(&upload.seal(std::mem::take(rest)))?);
                }
                rest.extend_from_slice(part);
            }
            Ok(())
        };
        save_to_sink(&self.repository.env, (snapshots, remote), Box::new(sink))?;
        let (mut pieces, rest) = written.take();
        pieces.push(self.put(&self.seal(rest))?);
        Ok(pieces)
    }

    fn write_files(&self, files: &PinnedFiles<'_, E>) -> Result<Vec<(String, Vec<StoredPiece>)>> {
        let (mut written, mut buffer) = (Vec::new(), Vec::new());
        files.for_each(|file| self.write_file(&file, &mut buffer).map(|file| written.push(file)))?;
        for (name, bytes) in files.manifest() {
            written.push((name, bytes.chunks(self.piece_bytes).map(|part| self.put(part)).collect::<Result<_>>()?));
        }
        Ok(written)
    }

    fn write_file(&self, file: &PinnedFile<'_>, buffer: &mut Vec<u8>) -> Result<(String, Vec<StoredPiece>)> {
        let failed = |error| Error::io("read", file.path, error);
        let name = file.path.file_name().expect("a table has a name").to_string_lossy().into_owned();
        let opened = self.repository.env.disk().open(file.path, OpenMode::Read).map_err(failed)?;
        let (mut pieces, mut verify) = (Vec::new(), Some(file.verify));
        for offset in (0..file.bytes).step_by(self.piece_bytes) {
            self.check_wanted()?;
            buffer.resize((file.bytes - offset).min(self.piece_bytes as u64) as usize, 0);
            opened.read_exact_at(buffer, offset).map_err(failed)?;
            if let Some(piece) = self.shared.get(&(name.clone(), pieces.len())).filter(|piece| piece.holds(buffer)) {
                pieces.push(*piece);
                continue;
            }
            // Otherwise backups of a damaged table would push the good ones out.
            verify.take().map_or(Ok(()), |verify| verify())?;
            pieces.push(self.put(buffer)?);
        }
        Ok((name, pieces))
    }

    fn seal(&self, content: Vec<u8>) -> Vec<u8> {
        seal(&self.repository.env, self.repository.keys.as_ref(), content)
    }

    fn check_wanted(&self) -> Result<()> {
        if (self.is_cancelled)() { Err(Error::closed()) } else { Ok(()) }
    }

    fn put(&self, content: &[u8]) -> Result<StoredPiece> {
        self.check_wanted()?;
        let id = self.next.get();
        self.next.set(PieceId { index: id.index + 1, ..id });
        let outcome = self.repository.storage.put_new(&id.key(), &content);
        planted!(self.repository.env, "repository_put_error_ignored" => return Ok(StoredPiece::of(id, content)));
        outcome.map(|_| StoredPiece::of(id, content))
    }

    fn discard(&self) {
        let next = self.next.get();
        // Ignore the result: the next backup deletes the rest.
        let _ = (0..next.index).try_for_each(|index| self.repository.storage.delete(&PieceId { index, ..next }.key()));
    }
}

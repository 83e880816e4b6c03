//! Adds a backup to a [`Repository`], on the caller's thread. Files are uploaded in chunks called *pieces*.
//!
//! 1. Fence off unfinished backups with empty manifests, so that they can never complete, and claim the next number.
//! 2. Write the RDB file, if there are keys outside the engine.
//! 3. [Scrub](super::scrub) a subset of the existing pieces.
//! 4. Read every engine file. Reuse intact pieces from the newest backup, and verify the blocks of other files before
//!    uploading them.
//! 5. Check that the target lists every piece, and create the manifest.
//!
//! Pieces [left over](super::leftovers) from an earlier attempt are not uploaded again. If a backup to a directory
//! fails, the leftovers are deleted to free disk space.

use super::Repository;
use super::abandonable::Abandonable;
use super::catalog::Inventory;
use super::format::{BackupManifest, Claim, PieceId, StoredPiece, manifest_key};
use crate::command::db::DatabaseSnapshot;
use crate::command::dump::{RemoteKeys, save_to_sink};
use aidb_engine::aof::archive::PutOutcome;
use aidb_engine::base::export_guard::ExportGuard;
use aidb_engine::base::{Error, Result};
use aidb_engine::log::sealed::format::seal;
use aidb_engine::lsm::DB;
use aidb_engine::lsm::ops::pinned::{PinnedFile, PinnedFiles};
use aidb_env::planted;
use aidb_env::{OpenMode, hooks};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

/// Piece size in KiB. Each piece is one object store request.
const PIECE_KIB: u64 = 8 << 10;

/// The point-in-time data to back up.
pub struct BackupSource<'s> {
    /// Identifies the server or cluster.
    pub origin: u64,
    /// The snapshot time, in milliseconds since 1970.
    pub now_ms: u64,
    /// Snapshots of the local keys and function libraries.
    pub snapshots: Vec<DatabaseSnapshot>,
    /// The engine behind the snapshots; `None` for an in-memory server.
    pub engine: Option<&'s DB>,
    /// Keys stored on other nodes.
    pub remote: Vec<Box<dyn RemoteKeys + Send>>,
    /// The users, in ACL file format.
    pub users: Vec<u8>,
}

/// What the server supplies for a backup besides its data.
#[derive(Default)]
pub struct BackupContext {
    /// The server's storage settings.
    pub settings: BTreeMap<String, String>,
    /// The number of the last backup that the server wrote to this target, or 0 if none. A target that has neither that
    /// backup nor a later one is assumed to be the wrong target, and is rejected.
    pub last_number: u64,
    /// Checked between pieces. The backup fails once it returns true.
    pub is_cancelled: Option<Box<dyn Fn() -> bool>>,
    /// Once this returns true, the backup releases its source and fails, even if a request to the target hangs.
    pub is_abandoned: Option<Box<dyn Fn() -> bool + Send + Sync>>,
}

/// The result of a successful backup.
#[derive(Debug)]
pub struct CreatedBackup {
    /// The backup's manifest.
    pub manifest: BackupManifest,
    /// Number of existing pieces found to be corrupt during this backup.
    pub damaged_pieces: usize,
}

/// The state of one backup attempt.
struct Upload {
    repository: Repository,
    is_cancelled: Box<dyn Fn() -> bool>,
    guard: ExportGuard,
    piece_bytes: usize,
    claim: Claim,
    /// The pieces that existed when the attempt started.
    inventory: Inventory,
    /// The newest complete backup when this attempt started, or 0 if there was none.
    newest: u64,
    /// Earlier attempts whose pieces this one may reuse.
    resumed: RefCell<BTreeSet<Claim>>,
    written: RefCell<Vec<PieceId>>,
}

/// Existing pieces that a new backup may reuse, keyed by file name and piece index.
type SharedPieces = BTreeMap<(String, usize), StoredPiece>;

impl Repository {
    /// Creates a backup of `source`.
    ///
    /// # Errors
    /// Fails on a storage error, a corrupt table, or a concurrent backup by another process. Earlier backups are
    /// unaffected.
    ///
    /// # Durability
    /// The backup survives a power loss once this returns. An earlier crash leaves it either complete or absent.
    pub fn create(&self, source: BackupSource<'_>, context: BackupContext) -> Result<CreatedBackup> {
        // Requests can be abandoned for as long as this holds `source`.
        let mut target = self.clone();
        if let Some(is_abandoned) = context.is_abandoned {
            target.storage = Arc::new(Abandonable { env: self.env.clone(), storage: target.storage, is_abandoned });
        }

        if context.last_number == 0 {
            self.create_dir()?;
        }
        let inventory = target.inventory()?;
        let (newest, number) = target.take_over(&inventory.pieces, context.last_number)?;
        let mut upload = Rc::new(Upload {
            repository: target,
            is_cancelled: context.is_cancelled.unwrap_or_else(|| Box::new(|| false)),
            guard: match source.engine {
                Some(engine) if !self.is_remote() => engine.export_guard(),
                _ => ExportGuard::default(),
            },
            piece_bytes: (hooks::limit("repository.piece_kib", PIECE_KIB) << 10) as usize,
            claim: Claim { backup: number, attempt: (self.env.rand_u64() as u32).max(1) },
            inventory,
            newest,
            resumed: RefCell::default(),
            written: RefCell::default(),
        });
        let written = upload.begin(source.engine).and_then(|()| upload.write(source, context.settings));
        Rc::get_mut(&mut upload).expect("the dump has dropped its sink").repository = self.clone();
        let checked = written.and_then(|created| upload.check_uploaded(&created.manifest).map(|()| created));
        if checked.is_err() && !self.is_remote() && upload.check_cancelled().is_ok() {
            upload.discard();
        }

        let created = checked?;
        // Keep the pieces even if this fails, because the manifest may have been written anyway.
        let outcome = self.storage.put_new(&manifest_key(number), &created.manifest.encode().as_slice())?;
        // `Exists` can also come from our own retried request, so compare the contents.
        if outcome == PutOutcome::Exists && self.intact_manifest(number)?.as_ref() != Some(&created.manifest) {
            return Err(upload.superseded_error());
        }

        upload.check_claim()?;
        let used: BTreeSet<PieceId> = created.manifest.pieces().map(|piece| piece.id).collect();
        self.sweep(number, upload.leftovers().map(|(id, _)| id).filter(|id| !used.contains(id)));
        Ok(created)
    }
}

impl Upload {
    /// Returns the ID and size of each piece left by unfinished backups.
    fn leftovers(&self) -> impl Iterator<Item = (PieceId, u64)> {
        self.inventory.pieces.iter().filter(|(id, _)| id.backup > self.newest).map(|(id, bytes)| (*id, *bytes))
    }

    /// Writes the claim, first deleting leftovers if too many have accumulated to be useful.
    fn begin(&self, engine: Option<&DB>) -> Result<()> {
        let attempts: BTreeSet<u64> = self.leftovers().map(|(id, _)| id.backup).collect();
        let bytes: u64 = self.leftovers().map(|(_, bytes)| bytes).sum();
        if attempts.len() > 2 && engine.is_none_or(|engine| bytes / 2 > engine.statistics().total_size) {
            self.discard();
        }
        self.repository.storage.put_new(&self.claim.key(), &b"".as_slice())?;
        let is_unfinished = |claim: &Claim| attempts.contains(&claim.backup);
        self.resumed.replace(self.repository.claims()?.into_iter().filter(is_unfinished).collect());
        Ok(())
    }

    /// Checks that this attempt has not been superseded and that the target still lists its pieces, since a network
    /// share can be unmounted at any time.
    fn check_uploaded(&self, manifest: &BackupManifest) -> Result<()> {
        let pieces = self.repository.pieces()?;
        // The fence alone is not enough, because a purge may have removed it if this writer was very slow.
        if self.repository.is_superseded(self.claim)? {
            return Err(self.superseded_error());
        }

        planted!("repository_put_error_ignored" => return Ok(()));
        match manifest.pieces().find(|piece| pieces.get(&piece.id) != Some(&piece.bytes)) {
            Some(piece) => Err(self.lost_object_error(piece.id.key())),
            None if self.newest > 0 && !self.repository.manifests()?.contains_key(&self.newest) => {
                Err(self.lost_object_error(manifest_key(self.newest)))
            }
            None => Ok(()),
        }
    }

    /// Checks that the manifest was written to the same volume as the claim. Only a later backup removes the claim, so
    /// it must otherwise still exist.
    fn check_claim(&self) -> Result<()> {
        let repository = &self.repository;
        let number = self.claim.backup;
        if repository.storage.head(&self.claim.key())?.is_some() || repository.numbers()?.last() > Some(&number) {
            return Ok(());
        }
        // Best-effort cleanup, so that the wrong directory is not mistaken for the target later.
        let _ = repository.storage.delete(&manifest_key(number));
        Err(self.lost_object_error(self.claim.key()))
    }

    fn lost_object_error(&self, key: String) -> Error {
        Error::not_found(format_args!("{} has lost {key} during this backup", self.repository.location))
    }

    fn superseded_error(&self) -> Error {
        Error::conflict(format_args!("another process has begun a backup in {}", self.repository.location))
    }

    /// Scrubs existing pieces. Returns the newest backup's reusable pieces, and the number that failed verification.
    fn scrub(&self, now_ms: u64) -> Result<(SharedPieces, usize)> {
        if self.newest == 0 {
            return Ok(Default::default());
        }
        let newest = match self.repository.intact_manifest(self.newest)? {
            Some(manifest) => manifest,
            None => BackupManifest { number: self.newest, ..BackupManifest::default() },
        };
        let failed = self.repository.scrub(&self.inventory, &newest, now_ms, &|| self.check_cancelled())?;
        let by_position =
            newest.files.iter().flat_map(|(name, pieces)| (0..).map(|at| (name.clone(), at)).zip(pieces.clone()));
        Ok((by_position.filter(|(_, piece)| !failed.contains(&piece.id)).collect(), failed.len()))
    }

    /// Uploads all pieces and builds the manifest.
    fn write(self: &Rc<Self>, source: BackupSource<'_>, settings: BTreeMap<String, String>) -> Result<CreatedBackup> {
        let BackupSource { origin, now_ms, snapshots, engine, mut remote, users } = source;
        let local_keys = snapshots.iter().flat_map(DatabaseSnapshot::sizes).map(|(keys, _)| keys);
        let mut manifest = BackupManifest {
            origin,
            settings,
            number: self.claim.backup,
            created_ms: now_ms,
            keys: local_keys.chain(remote.iter().map(|part| part.summary().keys)).sum(),
            databases: snapshots.iter().map(|snapshot| snapshot.sizes().count()).max().unwrap_or(1),
            is_encrypted: self.repository.keys.as_ref().is_some_and(|keys| keys.current() != 0),
            users: self.seal(users),
            slices: snapshots.iter().filter_map(DatabaseSnapshot::slice).collect(),
            ..BackupManifest::default()
        };

        let (in_engine, in_memory): (Vec<_>, Vec<_>) =
            snapshots.into_iter().partition(|snapshot| snapshot.slice().is_some());
        assert!(engine.is_some() || in_engine.is_empty(), "an engine snapshot requires its engine");
        if !in_memory.is_empty() || !remote.is_empty() {
            manifest.dump = self.write_dump(&in_memory, &mut remote)?;
        }

        drop((in_memory, remote));
        let (shared, damaged_pieces) = self.scrub(now_ms)?;
        let Some(engine) = engine else { return Ok(CreatedBackup { manifest, damaged_pieces }) };
        engine.with_pinned_files(|files| {
            // The pinned tables contain every version that the snapshots need, so the snapshots can be released.
            drop(in_engine);
            if manifest.slices.iter().any(|slice| slice.seq > files.seq()) {
                return Err(Error::conflict("the flushed tables do not cover the snapshot yet: try again"));
            }
            planted!("repository_ignores_cut" => for slice in &mut manifest.slices {
                slice.seq = files.seq();
            });
            manifest.files = self.write_files(files, &shared)?;
            Ok(CreatedBackup { manifest, damaged_pieces })
        })
    }

    fn write_dump(
        self: &Rc<Self>,
        snapshots: &[DatabaseSnapshot],
        remote: &mut [Box<dyn RemoteKeys + Send>],
    ) -> Result<Vec<StoredPiece>> {
        let written = Rc::new(RefCell::new((Vec::new(), Vec::new())));
        let upload = self.clone();
        let state = written.clone();
        let sink = move |bytes: &[u8]| {
            let (pieces, pending) = &mut *state.borrow_mut();
            for part in bytes.chunks(upload.piece_bytes) {
                if pending.len() + part.len() > upload.piece_bytes {
                    pieces.push(upload.put(&upload.seal(std::mem::take(pending)))?);
                }
                pending.extend_from_slice(part);
            }
            Ok(())
        };
        save_to_sink(&self.repository.env, snapshots, remote, Box::new(sink))?;
        let (mut pieces, pending) = written.take();
        pieces.push(self.put(&self.seal(pending))?);
        Ok(pieces)
    }

    fn write_files(&self, files: &PinnedFiles<'_>, shared: &SharedPieces) -> Result<Vec<(String, Vec<StoredPiece>)>> {
        let mut written = Vec::new();
        let mut buffer = Vec::new();
        files.visit(|file| {
            written.push(self.write_file(&file, shared, &mut buffer)?);
            Ok(())
        })?;
        for (name, bytes) in files.manifest() {
            written.push((name, bytes.chunks(self.piece_bytes).map(|part| self.put(part)).collect::<Result<_>>()?));
        }
        Ok(written)
    }

    fn write_file(
        &self,
        file: &PinnedFile<'_>,
        shared: &SharedPieces,
        buffer: &mut Vec<u8>,
    ) -> Result<(String, Vec<StoredPiece>)> {
        let read_error = |error| Error::read(file.path, error);
        let name = file.path.file_name().expect("a table has a name").to_string_lossy().into_owned();
        let opened = self.repository.env.disk().open(file.path, OpenMode::Read).map_err(read_error)?;
        let mut pieces = Vec::new();
        let mut verify = Some(file.verify);
        for offset in (0..file.bytes).step_by(self.piece_bytes) {
            self.check_cancelled()?;
            buffer.resize((file.bytes - offset).min(self.piece_bytes as u64) as usize, 0);
            opened.read_exact_at(buffer, offset).map_err(read_error)?;
            if let Some(piece) = shared.get(&(name.clone(), pieces.len())).filter(|piece| piece.holds(buffer)) {
                pieces.push(*piece);
                continue;
            }
            // Verify the file before uploading it, so that backups of a corrupt table cannot displace good ones.
            verify.take().map_or(Ok(()), |verify| verify())?;
            pieces.push(self.put(buffer)?);
        }
        Ok((name, pieces))
    }

    fn seal(&self, content: Vec<u8>) -> Vec<u8> {
        seal(&self.repository.env, self.repository.keys.as_ref(), content)
    }

    fn check_cancelled(&self) -> Result<()> {
        if (self.is_cancelled)() { Err(Error::closed()) } else { Ok(()) }
    }

    fn put(&self, content: &[u8]) -> Result<StoredPiece> {
        self.check_cancelled()?;
        let storage = &self.repository.storage;
        let piece = self.claim.piece(self.written.borrow().len(), content);
        let is_resumed = |id: &&PieceId| id.claim().is_some_and(|claim| self.resumed.borrow().contains(&claim));
        let is_uploaded = |id: &&PieceId| storage.read(&id.key(), 0..piece.bytes).is_ok_and(|stored| stored == content);
        if let Some(id) = self.inventory.copies(&piece).iter().filter(is_resumed).find(is_uploaded) {
            return Ok(StoredPiece::of(*id, content));
        }
        self.guard.admit(self.repository.location.as_ref(), content.len())?;
        self.written.borrow_mut().push(piece.id);
        let outcome = storage.put_new(&piece.id.key(), &content);
        planted!("repository_put_error_ignored" => return Ok(piece));
        outcome.map(|_| piece)
    }

    fn discard(&self) {
        let pieces: Vec<PieceId> = self.leftovers().map(|(id, _)| id).chain(self.written.take()).collect();
        // Best effort: the next backup deletes whatever remains, or logs a warning.
        let _ = self.repository.discard(self.claim, &pieces);
    }
}

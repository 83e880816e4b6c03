//! The durable metadata of a store: [`Manifest`] records the status of each segment and upload attempt, the first
//! visible record ID, the highest fencing token, and the *pins* (named record IDs that truncation may not pass).
//!
//! Called on any thread: commits come from the background thread, `append_if`, pins and truncation; cursors read the
//! state. The caller holds the lock of the store's directory. Names of pins and keys of objects are not encrypted.
//!
//! The manifest is a separate [`Log`] in the store's [`MANIFEST_DIR`] subdirectory, so it reuses the log's recovery and
//! its handling of torn tails, failed syncs and full disks. A commit costs one frame and one sync. Periodically, a
//! snapshot of the state is written as a single frame and earlier segments are dropped.
//!
//! **Invariants**
//! - The visible state is the state on disk: it changes after the commit is durable, and a commit applies whole or not
//!   at all.
//! - A commit with unknown outcome poisons the manifest: it accepts no commit until it is opened again.
//! - The manifest log begins with a snapshot, and is corrupt otherwise. An empty manifest is treated as absent.
//! - The cost of a commit depends on its edits, not on the size of the state. The edits are checked against the state,
//!   made durable, and applied to it. The whole state is copied only if a caller holds an earlier
//!   [`state`](Manifest::state).
//! - No file of the manifest is written while its lock is held, so `verify` reads stable files.
//!
//! **Tripped by** `aof_manifest_not_synced`. **Checked by**
//! `an_unknown_outcome_poisons_and_a_full_disk_does_not_prevent_opening`,
//! `a_torn_commit_does_not_count_and_a_log_without_a_state_is_corrupt`, `archiver_never_clones_the_manifest_state` and
//! `verify_reports_nothing_during_concurrent_commits_and_appends`.
//!
//! **Limit:** a state of [`BATCH_BYTES_MAX`](crate::base::limits::BATCH_BYTES_MAX) bytes, about ten million archived
//! segments.

pub mod format;
pub mod state;
#[cfg(test)]
mod tests;
pub mod view;

pub use state::{Attempt, AttemptStatus, Edit, ManifestState, SegmentEntry, SegmentStatus};
pub use view::ManifestView;

use crate::aof::knobs;
use crate::base::logging;
use crate::base::{Error, ErrorKind, Result};
use crate::log::format::FrameKind;
use crate::log::format::HEADER_BYTES;
use crate::log::handle::Log;
use crate::log::names::{MANIFEST_DIR, segment_name};
use crate::log::types::{Append, LogOptions, Lsn};
use crate::log::verify;
use crate::log::verify::VerifyReport;
use aidb_env::planted;
use aidb_env::{Env, Mutex};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A new snapshot is written once the commits since the last one reach this multiple of its size.
const GROWTH_MAX: u64 = 4;

/// The manifest of one store.
pub struct Manifest {
    env: Env,
    dir: PathBuf,
    log: Log,
    /// Held for a whole commit.
    writer: Mutex<Writer>,
    state: Mutex<Arc<ManifestState>>,
}

/// Tracks log growth to decide when to write a snapshot.
#[derive(Clone, Copy, Debug, Default)]
struct Writer {
    /// Whether a snapshot has ever been written.
    exists: bool,
    /// Size of the last snapshot.
    snapshot_bytes: u64,
    /// Bytes committed since the last snapshot.
    bytes_since_snapshot: u64,
}

/// A corruption message that includes the remedy.
#[derive(Debug)]
struct CorruptionWithHint(String);

impl fmt::Display for CorruptionWithHint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for CorruptionWithHint {}

/// Adds the remedy to a corruption error.
pub(super) fn with_repair_hint(dir: &Path, error: Error) -> Error {
    if !error.is_corruption() {
        return error;
    }
    let dir = dir.display();
    let hint = "its state is then rebuilt from the segments and the archive, without pins, fence and first id";
    let what = format!("{error}; the manifest is damaged: move {dir} elsewhere and open again, {hint}");
    Error::wrap(error.kind().clone(), CorruptionWithHint(what))
}

/// Rebuilds the state by replaying frames.
struct StateBuilder {
    dir: PathBuf,
    state: ManifestState,
    writer: Writer,
}

impl StateBuilder {
    fn new(dir: &Path) -> StateBuilder {
        StateBuilder { dir: dir.to_path_buf(), state: ManifestState::default(), writer: Writer::default() }
    }

    fn take(&mut self, lsn: Lsn, kind: FrameKind, payload: &[u8]) -> Result<()> {
        let corrupt = |what: &str| {
            // The log reports the file; the position identifies the frame.
            Error::corruption(&self.dir, lsn.0, format_args!("the frame at position {lsn}: {what}"))
        };
        if kind == FrameKind::Rewrite {
            self.state = ManifestState::default();
            self.writer = Writer { exists: true, snapshot_bytes: payload.len() as u64, bytes_since_snapshot: 0 };
        } else if !self.writer.exists {
            // Skip frames that precede the oldest retained snapshot, but count them so that `finish` can detect a
            // missing snapshot.
            self.writer.bytes_since_snapshot += 1;
            return Ok(());
        }

        for edit in format::decode(payload).map_err(corrupt)? {
            self.state.apply(&edit).map_err(corrupt)?;
        }
        if kind != FrameKind::Rewrite {
            self.writer.bytes_since_snapshot += payload.len() as u64;
        }
        Ok(())
    }

    fn finish(&self) -> Result<()> {
        if !self.writer.exists && self.writer.bytes_since_snapshot > 0 {
            return Err(Error::corruption(
                &self.dir.join(segment_name(1)),
                0,
                "no frame holds a full snapshot of the state",
            ));
        }
        Ok(())
    }
}

/// A source of a manifest's state: the manifest itself, or a read-only view of it.
pub trait ManifestSource: Send + Sync + 'static {
    /// Calls `visit` under the lock with the state as of the last commit or [`refresh`](Self::refresh).
    fn show(&self, visit: &mut dyn FnMut(&ManifestState));

    /// Picks up commits made by another process.
    ///
    /// # Errors
    /// Same as [`ManifestView::refresh`].
    fn refresh(&self) -> Result<()> {
        Ok(())
    }
}

impl dyn ManifestSource {
    /// Calls `visit` with the current state. The closure runs under a lock, so it must not call back into the manifest.
    pub fn with<R>(&self, visit: impl FnOnce(&ManifestState) -> R) -> R {
        let mut visit = Some(visit);
        let mut found = None;
        self.show(&mut |state| found = visit.take().map(|visit| visit(state)));
        found.unwrap_or_else(|| unreachable!("`show` calls its closure exactly once"))
    }
}

impl ManifestSource for Manifest {
    fn show(&self, visit: &mut dyn FnMut(&ManifestState)) {
        self.with(visit);
    }
}

fn options() -> LogOptions {
    let segment_bytes = knobs::MANIFEST_SEGMENT_BLOCKS.get() * HEADER_BYTES as u64;
    LogOptions { segment_bytes, ..LogOptions::default() }
}

impl Manifest {
    /// Opens the manifest for the store in `dir`. The flag is false if there is none yet, in which case the caller must
    /// [`create`](Self::create) it.
    ///
    /// # Errors
    /// [`Corruption`](ErrorKind::Corruption) with the file and the remedy, or an I/O error.
    pub fn open(env: Env, dir: &Path) -> Result<(Manifest, bool)> {
        let dir = env.disk().absolute(&dir.join(MANIFEST_DIR));
        let mut builder = StateBuilder::new(&dir);
        let mut take = |frame: crate::log::types::Frame<'_>| builder.take(frame.lsn, frame.kind, frame.payload);
        let opened = Log::open(env.clone(), &dir, options(), &mut take);
        let (log, report) = opened.map_err(|error| with_repair_hint(&dir, error))?;
        builder.finish().map_err(|error| with_repair_hint(&dir, error))?;
        let StateBuilder { state, writer, .. } = builder;
        let exists = writer.exists;
        let manifest = Manifest { env, log, writer: Mutex::new(writer), state: Mutex::new(Arc::new(state)), dir };
        if exists && (writer.bytes_since_snapshot > 0 || report.segments > 1) {
            match manifest.write_snapshot(&mut manifest.writer.lock()) {
                // The snapshot is optional, so skip it if the disk is full.
                Err(error) if *error.kind() == ErrorKind::NoSpace && manifest.log.poisoned().is_none() => {}
                rewritten => rewritten?,
            }
        }
        Ok((manifest, exists))
    }

    /// Creates the manifest with the initial `state`.
    ///
    /// # Errors
    /// Any I/O error.
    ///
    /// # Panics
    /// If a manifest exists.
    ///
    /// # Durability
    /// Creation is atomic, and the manifest is durable when this returns.
    pub fn create(&self, state: ManifestState) -> Result<()> {
        let mut writer = self.writer.lock();
        assert!(!writer.exists, "the manifest is created only once");
        *self.state.lock() = Arc::new(state);
        self.write_snapshot(&mut writer)
    }

    /// Returns a snapshot of the state. Holding it forces the next commit to copy the whole state, so prefer
    /// [`with`](Self::with) for frequent reads.
    pub fn state(&self) -> Arc<ManifestState> {
        self.state.lock().clone()
    }

    /// Calls `visit` with the current state. The closure runs under a lock, so it must not call back into the manifest.
    pub fn with<R>(&self, visit: impl FnOnce(&ManifestState) -> R) -> R {
        visit(&self.state.lock())
    }

    /// Atomically persists `edits`, then applies them to the visible state. Does nothing if `edits` is empty.
    ///
    /// # Errors
    /// Any I/O error. After a [`NoSpace`](ErrorKind::NoSpace) that did not poison the manifest, nothing has changed.
    /// Otherwise it is unknown until the next open whether the edits were applied.
    ///
    /// # Panics
    /// If an edit contradicts the state.
    ///
    /// # Durability
    /// When it returns, the edits survive a power loss.
    pub fn commit(&self, edits: &[Edit]) -> Result<()> {
        if edits.is_empty() { Ok(()) } else { self.commit_with(|_| edits.to_vec()).map(|_| ()) }
    }

    /// Like [`commit`](Self::commit), but calls `make_edits` to derive the edits from the current state, with no other
    /// commit in between. The closure runs under a lock, as in [`with`](Self::with). Returns the number of edits.
    ///
    /// # Errors
    /// Same as [`commit`](Self::commit).
    ///
    /// # Panics
    /// If an edit contradicts the state.
    pub fn commit_with(&self, make_edits: impl FnOnce(&ManifestState) -> Vec<Edit>) -> Result<usize> {
        let mut writer = self.writer.lock();
        assert!(writer.exists, "the manifest must be created before it is edited");
        let edits = self.with(make_edits);
        if edits.is_empty() {
            return Ok(0);
        }

        let checked = Arc::make_mut(&mut *self.state.lock()).check(&edits);
        if let Err((edit, what)) = checked {
            panic!("{what}: {edit:?}");
        }

        let payload = format::encode(&edits);
        self.append(FrameKind::Meta, &payload)?;
        writer.bytes_since_snapshot += payload.len() as u64;
        self.apply(&edits);
        let fills_segment = writer.bytes_since_snapshot + HEADER_BYTES as u64 > options().segment_bytes;
        knobs::MANIFEST_SEGMENT_BLOCKS.record(fills_segment);
        let state_bytes = writer.snapshot_bytes.max(knobs::MANIFEST_STATE_BYTES_MIN.get());
        if knobs::MANIFEST_STATE_BYTES_MIN.record(writer.bytes_since_snapshot > GROWTH_MAX * state_bytes) {
            // The commit has already succeeded, so only log a failure. The next commit will hit the same error.
            if let Err(error) = self.write_snapshot(&mut writer) {
                logging::warn!(dir = %self.dir.display(), %error, "failed to compact the manifest");
            }
        }
        Ok(edits.len())
    }

    /// Applies edits that have been validated against the current state.
    fn apply(&self, edits: &[Edit]) {
        let mut state = self.state.lock();
        let state = Arc::make_mut(&mut *state);
        for edit in edits {
            if let Err(what) = state.apply(edit) {
                unreachable!("a validated edit failed to apply: {what}: {edit:?}");
            }
        }
    }

    /// Writes a snapshot and drops the segments before it.
    fn write_snapshot(&self, writer: &mut Writer) -> Result<()> {
        let payload = format::encode(&self.state().edits());
        let lsn = self.append(FrameKind::Rewrite, &payload)?;
        *writer = Writer { exists: true, snapshot_bytes: payload.len() as u64, bytes_since_snapshot: 0 };
        self.log.truncate_before(lsn)
    }

    fn append(&self, kind: FrameKind, payload: &[u8]) -> Result<Lsn> {
        let append = Append { kind, count: 1, first_id: Some(0), tag: 0, parts: &[payload] };
        let appended = self.log.append_alone(&append)?;
        planted!("aof_manifest_not_synced" => return Ok(appended.lsn));
        self.log.sync_to(appended.end)?;
        Ok(appended.lsn)
    }

    /// Writes a durability marker, so that corruption in the last commit can be distinguished from a torn write. Call
    /// this when the manifest has been idle for a while.
    ///
    /// # Errors
    /// Any error from the write.
    pub fn mark(&self) -> Result<()> {
        let _writer = self.writer.lock();
        self.log.mark()
    }

    /// Verifies the manifest's files, blocking commits until it finishes.
    ///
    /// # Errors
    /// Fails if listing or reading fails. Corruption is returned in the report, not as an error.
    pub(in crate::aof) fn verify(&self) -> Result<VerifyReport> {
        let _no_commit = self.writer.lock();
        verify::verify_if_exists(&self.env, &self.dir, false)
    }

    /// Returns the error that poisoned the manifest, if any.
    pub fn poisoned(&self) -> Option<Error> {
        self.log.poisoned()
    }

    /// Returns the directory of the manifest.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Waits for any commit in progress and rejects further ones, after which it is safe to release the directory lock.
    pub fn abandon(&self) {
        let _no_commit = self.writer.lock();
        self.log.abandon();
    }

    /// Closes the manifest and rejects further commits. This is idempotent.
    ///
    /// # Errors
    /// Any error from the final sync.
    pub fn close(&self) -> Result<()> {
        let _writer = self.writer.lock();
        self.log.close()
    }
}

impl fmt::Debug for Manifest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Manifest").field("dir", &self.dir).finish_non_exhaustive()
    }
}

//! [`KnownArchive`] checks that the configured archive is the one that holds the log's segments.
//!
//! An unmounted disk leaves an empty directory behind, and a wrong endpoint may have another bucket with the same name.
//! Segments uploaded there would be missing once the right archive returned. The background thread therefore runs this
//! check before every put or delete and before removing an archived segment's local file. It also runs when an open
//! rebuilds the manifest.
//!
//! The file `ARCHIVE` in the store's directory holds the [`id`](super::ArchiveId::id) of the archive, and a line feed.
//!
//! | `ARCHIVE` | archived segments | archive accepted |
//! |---|---|---|
//! | the same id | | yes |
//! | none | none | yes |
//! | another id | none | no |
//! | none, or another id | some | if it has the newest, the oldest or the middle one: the archive was moved, or is older than this file |
//!
//! **Invariant:** the id of an archive is stored only after the archive was found to be the right one. **Checked by**
//! `an_unmounted_archive_is_reported_once_and_not_written` and
//! `an_archive_with_the_segments_is_accepted_despite_its_identity`.

use super::{ArchiveId, ArchiveStorage};
use crate::aof::manifest::{Manifest, ManifestState, SegmentEntry, SegmentStatus};
use crate::base::{Error, Result};
use crate::log::LogError;
use crate::log::names::ARCHIVE;
use aidb_env::{Env, read_file, write_file_atomic};
use std::io;
use std::path::{Path, PathBuf};

/// Remembers which archive a store uses.
#[derive(Debug)]
pub(super) struct KnownArchive {
    path: PathBuf,
    /// ID of the last accepted archive.
    id: Option<String>,
}

impl KnownArchive {
    /// Creates the tracker for the store in `dir`.
    pub(super) fn new(dir: &Path) -> KnownArchive {
        KnownArchive { path: dir.join(ARCHIVE), id: None }
    }

    /// Adopts `storage` if the store has no recorded archive and no archived segments yet.
    pub(super) fn begin(&mut self, env: &Env, storage: &dyn ArchiveStorage, manifest: &Manifest) -> Result<()> {
        let is_new = manifest.with(|state| state.entries.is_empty()) && self.read(env)?.is_none();
        if is_new { self.check(env, storage, manifest) } else { Ok(()) }
    }

    /// Fails unless `storage` is the archive that holds the segments listed in `manifest`.
    pub(super) fn check(&mut self, env: &Env, storage: &dyn ArchiveStorage, manifest: &Manifest) -> Result<()> {
        let Some(found) = storage.place()? else { return Ok(()) };
        if self.id.as_ref() == Some(&found.id) {
            return Ok(());
        }

        let known = self.read(env)?;
        if known.as_ref() != Some(&found.id) {
            if !has_segments(storage, &manifest.state())?.unwrap_or(known.is_none()) {
                return Err(self.wrong_archive_error(&found));
            }
            let written = write_file_atomic(env.disk(), &self.path, format!("{}\n", found.id).as_bytes());
            written.map_err(|error| Error::io("write", &self.path, error))?;
        }
        self.id = Some(found.id);
        Ok(())
    }

    /// Checks `storage` against the stored archive ID only. Used when the manifest was lost.
    pub(super) fn check_stored_id(&self, env: &Env, storage: &dyn ArchiveStorage) -> Result<()> {
        let Some(known) = self.read(env)? else { return Ok(()) };
        match storage.place()? {
            Some(found) if found.id != known => Err(self.wrong_archive_error(&found)),
            _ => Ok(()),
        }
    }

    fn read(&self, env: &Env) -> Result<Option<String>> {
        match read_file(env.disk(), &self.path) {
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).trim_end().to_string())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Error::read(&self.path, error)),
        }
    }

    fn wrong_archive_error(&self, found: &ArchiveId) -> Error {
        let what = format!(
            "this is not the archive that holds this log: mount its disk or correct its address; local \
             segments are kept until then. To switch to this archive permanently, remove {}",
            self.path.display()
        );
        LogError::RemoteStorage { operation: "use", key: found.name.clone(), what, retryable: false }.into()
    }
}

/// Returns true if some of the archived segments are in `storage`, or `None` if there are no archived segments.
fn has_segments(storage: &dyn ArchiveStorage, state: &ManifestState) -> Result<Option<bool>> {
    let is_archived = |entry: &&SegmentEntry| entry.status != SegmentStatus::UploadIntent;
    let archived: Vec<&SegmentEntry> = state.kept().filter(is_archived).collect();
    let (Some(newest), Some(oldest)) = (archived.last(), archived.first()) else { return Ok(None) };
    for entry in [newest, oldest, &archived[archived.len() / 2]] {
        if storage.head(&entry.archived_key)? == Some(entry.archived_bytes) {
            return Ok(Some(true));
        }
    }
    Ok(Some(false))
}

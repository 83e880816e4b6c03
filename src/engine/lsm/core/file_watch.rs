//! Notices that an operator has deleted or overwritten the files of the open database.
//!
//! Every sync checks its own file. The flush thread, or an application with health probes, checks the rest:
//!
//! - Without its directory or its active WAL segment, or with another MANIFEST, the engine is poisoned.
//! - A MANIFEST or `CURRENT` that is gone is written again.
//! - A table or blob file that is gone counts as corrupt. It is usually still open, so a discard rewrites it without loss.
//!
//! **Checked by** the tests in `moved_dirs`.

use super::scrub::DataFile;
use super::state::Core;
use crate::base::file_check::exists;
use crate::base::{Error, Result, logging};
use crate::lsm::data::manifest::Manifest;
use crate::lsm::files::file_names::CURRENT;
use aidb_env::MutexGuard;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

/// The time between two checks of all files, which grows with their number to bound the cost.
const INTERVAL_MS_MIN: u64 = 1000;
const INTERVAL_MS_PER_FILE: u64 = 1;

impl Core {
    /// Poisons the engine or flags a file if an operator has removed or replaced it.
    pub(in crate::lsm) fn check_files(&self) {
        if self.stopping() {
            return;
        }
        if let Err(error) = self.log.check_files() {
            return self.poison(&error);
        }

        let now_ms = self.env.now().0 / 1_000_000;
        if now_ms < self.files_due_ms.load(Relaxed) {
            return;
        }
        if let Some(mut manifest) = self.manifest.try_lock()
            && self.check_running().is_ok()
            && let Err(error) = self.check_manifest(&mut manifest)
            && !error.is_transient()
        {
            return self.poison(&error);
        }

        let files = DataFile::all(self);
        self.files_due_ms.store(now_ms + INTERVAL_MS_MIN.max(files.len() as u64 * INTERVAL_MS_PER_FILE), Relaxed);
        // The flags report it.
        let _ = self.flag_missing(&files);
    }

    fn check_manifest(&self, manifest: &mut MutexGuard<'_, Manifest>) -> Result<()> {
        let is_gone = |path: &Path| matches!(exists(&self.env, path), Ok(false));
        if !manifest.is_unusable() && (is_gone(&self.dir.join(CURRENT)) || is_gone(manifest.path())) {
            logging::error!(dir = %self.dir.display(), "rewriting the MANIFEST, because it or CURRENT was deleted");
            return self.roll_manifest(manifest);
        }
        manifest.check_not_overwritten(&self.dir, self.options.encryption.as_ref())
    }

    /// Flags those of `files` that have lost their name, and returns the last such error.
    pub(in crate::lsm) fn flag_missing(&self, files: &[DataFile]) -> Result<()> {
        let disk = self.env.disk();
        let mut result = Ok(());
        for file in files {
            let (path, _) = file.path_and_bytes();
            if disk.check_file(file.handle(), path, 0).is_err() && disk.check_dirs().is_ok() {
                result = Err(file.corruption().note(Error::corruption(path, 0, "the file is missing")));
            }
        }
        result
    }
}

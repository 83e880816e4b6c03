//! [`PinnedFiles`]: a consistent set of files for backing up to a destination other than a directory.
//!
//! Memtables are flushed first, so no WAL is needed. Placed together in a directory, the files open as a database that
//! contains every version visible to any snapshot held during the backup.

use super::live_files::LiveFiles;
use crate::base::Result;
use crate::base::key::SeqNum;
use crate::lsm::data::manifest::format::{encode_current, encode_file};
use crate::lsm::files::cold::explanation_of;
use crate::lsm::files::crypt::{FileKey, FileKind};
use crate::lsm::files::file_names::{COLD, CURRENT, manifest_name};
use crate::lsm::handles::db::DB;
use std::path::Path;

/// The live files at one point in time, protected from deletion by compaction.
pub struct PinnedFiles<'e> {
    engine: &'e DB,
    live: LiveFiles,
}

/// A table or blob file.
pub struct PinnedFile<'p> {
    /// The path in the data directory.
    pub path: &'p Path,
    /// The number of bytes to copy.
    pub bytes: u64,
    /// Reads the file, and checks its blocks.
    pub verify: &'p dyn Fn() -> Result<()>,
}

impl DB {
    /// Flushes the engine and calls `copy` with its files pinned. The engine must have only one keyspace.
    #[doc(hidden)]
    pub fn with_pinned_files<R>(&self, copy: impl FnOnce(&PinnedFiles<'_>) -> Result<R>) -> Result<R> {
        let core = self.core();
        let copied = copy(&PinnedFiles { engine: self, live: LiveFiles::take_flushed(core)? });
        // A closed engine no longer owns its directory.
        if core.check_open().is_ok() {
            core.purge_obsolete();
        }
        copied
    }
}

impl PinnedFiles<'_> {
    /// Returns the newest commit in the files.
    pub fn seq(&self) -> SeqNum {
        self.live.seq
    }

    /// Calls `visit` with each file.
    pub fn visit(&self, mut visit: impl FnMut(PinnedFile<'_>) -> Result<()>) -> Result<()> {
        for table in self.live.tables() {
            let verify = &|| table.verify().map(drop);
            visit(PinnedFile { path: table.path(), bytes: table.info().file_bytes, verify })?;
        }
        for file in self.live.values() {
            let verify = &|| file.corruption.confirm(|| file.records(&mut |_, _, _| Ok(())), || ()).map(drop);
            visit(PinnedFile { path: file.path(), bytes: file.info().file_bytes, verify })?;
        }
        Ok(())
    }

    /// Returns the names and contents of the MANIFEST, `CURRENT` and the file that explains the format marker.
    pub fn manifest(&self) -> Vec<(String, Vec<u8>)> {
        let core = self.engine.core();
        let number = self.live.next_file;
        let key = FileKey::create(&core.env, core.options.encryption.as_ref(), FileKind::Manifest, number);
        let manifest = encode_file(number, &self.live.as_edit(), key.as_ref());
        let mut files =
            vec![(manifest_name(number), manifest), (CURRENT.to_owned(), encode_current(number).into_bytes())];
        if let Some(marker) = &self.live.marker {
            files.push((COLD.to_owned(), explanation_of(marker).encode().into_bytes()));
        }
        files
    }
}

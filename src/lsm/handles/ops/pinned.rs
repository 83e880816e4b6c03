//! [`PinnedFiles`]: the files of a backup, for a caller that copies them to a place that is no directory.
//!
//! The memtables are flushed first, so the backup has no log. Its files, side by side in a directory, open as an engine. That engine has
//! every version that a snapshot saw which was alive meanwhile.

use super::live_files::LiveFiles;
use crate::base::Result;
use crate::base::key::SeqNum;
use crate::env::Env;
use crate::lsm::data::manifest::format::{encode_current, encode_file};
use crate::lsm::handles::db::Engine;
use crate::lsm::parts::cold::explanation_of;
use crate::lsm::parts::crypt::{FileKey, FileKind};
use crate::lsm::parts::file_names::{COLD, CURRENT, manifest_name};
use std::path::Path;

/// The files of one moment. No compaction removes them.
pub(crate) struct PinnedFiles<'e, E: Env> {
    engine: &'e Engine<E>,
    live: LiveFiles<E>,
}

/// A table, or a file of values.
pub(crate) struct PinnedFile<'p> {
    pub(crate) path: &'p Path,
    pub(crate) bytes: u64,
    /// Reads the file, and checks its blocks.
    pub(crate) verify: &'p dyn Fn() -> Result<()>,
}

impl<E: Env> Engine<E> {
    /// Flushes an engine that has one keyspace, and lends its files to `copy`.
    pub(crate) fn with_pinned_files<R>(&self, copy: impl FnOnce(&PinnedFiles<'_, E>) -> Result<R>) -> Result<R> {
        let core = self.core();
        let copied = copy(&PinnedFiles { engine: self, live: LiveFiles::take_flushed(core)? });
        // A closed engine no longer owns its directory.
        if core.check_open().is_ok() {
            core.purge_obsolete();
        }
        copied
    }
}

impl<E: Env> PinnedFiles<'_, E> {
    /// Returns the newest commit in the files.
    pub(crate) fn seq(&self) -> SeqNum {
        self.live.seq
    }

    pub(crate) fn visit(&self, mut visit: impl FnMut(PinnedFile<'_>) -> Result<()>) -> Result<()> {
        for table in self.live.tables() {
            let verify = &|| table.verify().map(drop);
            visit(PinnedFile { path: table.path(), bytes: table.info().file_bytes, verify })?;
        }
        for file in self.live.values() {
            let verify = &|| file.records(&mut |_, _, _| Ok(())).map(drop);
            visit(PinnedFile { path: file.path(), bytes: file.info().file_bytes, verify })?;
        }
        Ok(())
    }

    /// Returns name and content of the MANIFEST, of `CURRENT`, and of the file that explains a mark.
    pub(crate) fn manifest(&self) -> Vec<(String, Vec<u8>)> {
        let core = self.engine.core();
        let number = self.live.next_file;
        let key = FileKey::create(&core.env, core.options.encryption.as_ref(), FileKind::Manifest, number);
        let manifest = encode_file(number, &self.live.as_edit(), key.as_ref());
        let mut files =
            vec![(manifest_name(number), manifest), (CURRENT.to_owned(), encode_current(number).into_bytes())];
        if let Some(mark) = &self.live.mark {
            files.push((COLD.to_owned(), explanation_of(mark).encode().into_bytes()));
        }
        files
    }
}

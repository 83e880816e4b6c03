//! [`SalvageBlobs`] salvages blob files, both for tables that are kept and for those that are rewritten.
//!
//! - A file with a valid header and footer stays. Unreadable values are dropped with their entries, and become garbage.
//! - If the header or footer is corrupt, readable values are inlined into the new tables and the file moves to `lost/`.

use super::report::{Lost, RepairReport};
use crate::base::concat_map::ConcatMap;
use crate::base::key::{Tag, ValueKind};
use crate::base::sorted_map::{SortedMap, SortedSet};
use crate::base::{Error, Result};
use crate::lsm::data::table::TableInfo;
use crate::lsm::data::table::salvage::Salvage;
use crate::lsm::data::values::format::Reference;
use crate::lsm::data::values::{ValueFile, ValueFileInfo, split_stored};
use crate::lsm::files::crypt::KeyRing;
use crate::lsm::files::file_names::{FileType, value_path};
use aidb_env::{Env, insist};
use std::borrow::Cow;
use std::path::{Path, PathBuf};

/// The blob files in a database directory.
pub(super) struct SalvageBlobs {
    dir: PathBuf,
    keys: Option<KeyRing>,
    /// The files by number, each with the error that prevents keeping it, if any.
    files: SortedMap<u64, (ValueFile, Option<Error>)>,
}

impl SalvageBlobs {
    /// Opens the blob files in `dir`.
    ///
    /// # Errors
    /// The directory cannot be listed, or a file cannot be opened. Corruption is not an error.
    pub(super) fn open(env: &Env, dir: &Path, keys: Option<&KeyRing>) -> Result<SalvageBlobs> {
        let entries = env.disk().list(dir).map_err(|error| Error::io("list", dir, error))?;
        let mut files = SortedMap::new();
        for entry in entries.iter().filter(|entry| !entry.is_dir) {
            if let FileType::Values(number) = FileType::parse(&entry.name) {
                files.insert(number, ValueFile::open_damaged(env, &value_path(dir, number), number, keys)?);
            }
        }
        Ok(SalvageBlobs { dir: dir.to_path_buf(), keys: keys.cloned(), files })
    }

    /// Reports the files that cannot be kept.
    pub(super) fn describe(&self, report: &mut RepairReport) {
        for (file, damage) in self.files.values() {
            if let Some(error) = damage {
                let file = file.path().to_path_buf();
                let what = error.to_string();
                report.lost.push(Lost { file, what, ..Lost::default() });
            }
        }
    }

    /// Returns the entry to write to a new table, inlining the value if its blob file cannot be kept.
    ///
    /// # Errors
    /// The value is not readable.
    pub(super) fn keep<'a>(&self, key: &[u8], tag: Tag, stored: &'a [u8]) -> Result<(Tag, Cow<'a, [u8]>)> {
        if !tag.kind().is_ref() {
            return Ok((tag, Cow::Borrowed(stored)));
        }
        let corruption = |number: u64, what: &str| Error::corruption(&value_path(&self.dir, number), 0, what);
        let (expiry, reference) = split_stored(tag, stored).map_err(|damage| corruption(0, damage))?;
        let Reference { file_no, .. } = reference;
        let (file, damage) = self.files.get(&file_no).ok_or_else(|| corruption(file_no, "the file is missing"))?;
        let value = insist(|| file.get(reference, key, false))?;
        if damage.is_none() {
            return Ok((tag, Cow::Borrowed(stored)));
        }
        let kind = if expiry.is_empty() { ValueKind::Put } else { ValueKind::PutTtl };
        Ok((Tag::new(tag.seq(), kind), Cow::Owned([expiry, &value].concat())))
    }

    /// Returns an entry's value, or `None` if it is in a blob file and unreadable.
    pub(super) fn load(&self, key: &[u8], tag: Tag, stored: &[u8]) -> Option<Vec<u8>> {
        if !tag.kind().is_ref() {
            return Some(stored.to_vec());
        }
        let (_, reference) = split_stored(tag, stored).ok()?;
        let (file, _) = self.files.get(&reference.file_no)?;
        Some(insist(|| file.get(reference, key, false)).ok()?.to_vec())
    }

    /// Checks the blob references in table `number`, and reports the keys whose values are unreadable. Returns true if
    /// the table can be kept unchanged.
    pub(super) fn check(&self, env: &Env, path: &Path, number: u64, report: &mut RepairReport) -> Result<bool> {
        let mut is_intact = true;
        // A missing table has already been reported.
        let Ok(mut salvage) = Salvage::open(env, path, number, self.keys.as_ref()) else { return Ok(false) };
        let mut key = Vec::new();
        salvage.blocks(&mut |_, block| {
            for at in 0..block.len() {
                let Ok((tag, value)) = block.read(at, &mut key) else { return Ok(()) };
                let stored = &block.bytes()[value];
                match self.keep(&key, tag, stored) {
                    Ok((kept, _)) => is_intact &= kept == tag,
                    Err(error) => {
                        is_intact = false;
                        report.lost.push(self.lost(&key, tag, stored, &error));
                    }
                }
            }
            Ok(())
        })?;
        Ok(is_intact)
    }

    fn lost(&self, key: &[u8], tag: Tag, stored: &[u8], error: &Error) -> Lost {
        let reference = split_stored(tag, stored).ok().map(|(_, reference)| reference);
        Lost {
            file: value_path(&self.dir, reference.map_or(0, |reference| reference.file_no)),
            offset: reference.map_or(0, |reference| reference.offset),
            bytes: reference.map_or(0, |reference| reference.bytes),
            what: format!("the value of a key: {error}"),
            loses_entries: true,
            keys: (Some(key.to_vec()), Some(key.to_vec())),
            seqs: Some((tag.seq(), tag.seq())),
        }
    }

    /// Returns the files that `tables` refer to.
    pub(super) fn infos<'a>(&self, tables: impl Iterator<Item = &'a TableInfo>) -> Vec<ValueFileInfo> {
        let used: SortedSet<u64> = tables.concat_map(|table| &table.values).map(|used| used.file_no).collect();
        used.iter().filter_map(|number| self.files.get(number)).map(|(file, _)| *file.info()).collect()
    }
}

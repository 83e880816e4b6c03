//! Key-value separation. Large values are stored in blob files (`NNNNNN.val`) and tables only hold references to them,
//! so that compactions need not rewrite the values.
//!
//! | file | content |
//! |---|---|
//! | [`mod@format`] | the blob file and reference formats |
//! | `file` | [`ValueFile`], one open file, and its writer |
//! | `collect` | selects files with too much garbage |
//! | `readahead`, `lookahead` | share reads between the records of a scan, and start them early |
//!
//! [`Options::separated_value_bytes_min`](crate::lsm::Options::separated_value_bytes_min) sets the size threshold. The
//! WAL and memtables always hold values inline. A flush, compaction or ingest moves the large ones to a blob file and
//! writes a [`PutRef`](crate::base::key::ValueKind::PutRef) entry with the reference to the table. Readers only follow
//! it when the caller asks for the value. Merge operands stay inline, because they are small and read together.
//!
//! **Live files.** Each table records, in its properties and in the MANIFEST, how many values and bytes it references
//! in each blob file. A file is live while any table refers to it, and unreferenced values are garbage. Both facts are
//! derived from the tables rather than stored, so a crash or failed compaction cannot make them inconsistent.
//!
//! - A reference points to a file in the same version (`ValueFiles`), and both are added in one MANIFEST edit.
//! - The file and its directory entry are synced before that edit. Its number comes from the counter for tables.
//! - Within a version, each value is referenced by at most one entry, so a file's referenced bytes never exceed its
//!   length.
//! - A file is removed once no version in use refers to it. Iterators, snapshots and checkpoints keep versions in use.
//!
//! [`validate_integrity`](crate::lsm::DB::validate_integrity) checks all of these except the last, by following
//! every reference.
//!
//! Sources: WiscKey (Lu et al., FAST 2016); RocksDB `db/blob`; Pebble `internal/manifest/blob_metadata.go`, for the
//! accounting by table.

mod collect;
mod file;
pub mod format;
mod lookahead;
mod readahead;

pub use file::{SeeRecord, ValueFile, ValueFileInfo, ValueFileWriter};

pub(in crate::lsm) use collect::{GcThreshold, WastefulFile};
pub(in crate::lsm) use lookahead::Lookahead;
pub(in crate::lsm) use readahead::Readahead;

use self::format::Reference;
use super::internal_iterator::InternalIterator;
use super::table::format::Damage;
use super::table::{Table, TableInfo};
use super::ttl::format::EXPIRY_BYTES;
use crate::base::concat_map::ConcatMap;
use crate::base::key::{Tag, ValueKind};
use crate::base::sorted_map::SortedMap;
use crate::base::{Error, Result};
use crate::lsm::reads::early_reads::ReadPlan;
use crate::lsm::reads::value::Value;
use aidb_env::planted;
use std::path::PathBuf;
use std::sync::Arc;

/// One table's references to one blob file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ValueUse {
    /// The blob file number.
    pub file_no: u64,
    /// Number of referenced values.
    pub records: u64,
    /// Total length of their records.
    pub bytes: u64,
}

/// Counts references by file.
#[derive(Debug, Default)]
pub(in crate::lsm) struct Uses(SortedMap<u64, ValueUse>);

impl Uses {
    /// Counts the entry's blob reference, if it has one.
    #[inline]
    pub(in crate::lsm) fn count(&mut self, tag: Tag, stored: &[u8]) -> Result<(), Damage> {
        if tag.kind().is_ref() { self.count_ref(tag, stored) } else { Ok(()) }
    }

    #[cold]
    fn count_ref(&mut self, tag: Tag, stored: &[u8]) -> Result<(), Damage> {
        let Reference { file_no, bytes, .. } = reference_of(tag, stored)?;
        let blob = self.0.entry(file_no).or_insert(ValueUse { file_no, ..ValueUse::default() });
        blob.records += 1;
        blob.bytes = blob.bytes.saturating_add(bytes);
        Ok(())
    }

    /// Returns the counts, by ascending file numbers.
    pub(in crate::lsm) fn to_vec(&self) -> Vec<ValueUse> {
        self.0.values().copied().collect()
    }
}

/// Decodes the blob reference from an entry's `stored` value.
pub(in crate::lsm) fn reference_of(tag: Tag, stored: &[u8]) -> Result<Reference, Damage> {
    let skip = if tag.kind() == ValueKind::PutTtlRef { EXPIRY_BYTES } else { 0 };
    Reference::decode(stored.get(skip..).ok_or("an entry has a truncated expiry time")?)
}

/// Splits an entry's `stored` value into its expiry prefix, which may be empty, and its blob reference.
pub(in crate::lsm) fn split_stored(tag: Tag, stored: &[u8]) -> Result<(&[u8], Reference), Damage> {
    let reference = reference_of(tag, stored)?;
    Ok((if tag.kind() == ValueKind::PutTtlRef { &stored[..EXPIRY_BYTES] } else { &[] }, reference))
}

/// Lets a cursor load values from blob files.
pub(in crate::lsm) trait ValueLoader: Send + Sync {
    /// Loads the value of `key` that the encoded `reference` points to.
    fn load(&self, key: &[u8], reference: &[u8], fill_cache: bool, ahead: &mut Readahead) -> Result<Value>;

    /// Returns whether there are blob files, and recent reads have had to wait for the device.
    fn reads_are_cold(&self) -> bool;

    /// Starts reading the records that `references` point to, unless they are cached.
    fn start_reads(&self, references: &[Reference]);
}

/// A blob file, along with how much of it is still referenced.
#[derive(Clone)]
struct LiveBlobFile {
    file: Arc<ValueFile>,
    /// The total references from all tables.
    used: ValueUse,
}

impl LiveBlobFile {
    fn garbage_bytes(&self) -> u64 {
        self.file.info().record_bytes().saturating_sub(self.used.bytes)
    }
}

/// The blob files that a version's tables refer to.
#[derive(Default)]
pub(in crate::lsm) struct ValueFiles(SortedMap<u64, LiveBlobFile>);

impl ValueFiles {
    /// Returns the blob files that are live after replacing the `removed` tables with the `added` ones, which may refer
    /// to existing files or to those in `new`.
    ///
    /// # Errors
    /// Fails with the file number if a referenced file is missing or has more references than records.
    pub(in crate::lsm) fn apply<'a>(
        &self,
        removed: impl Iterator<Item = &'a TableInfo>,
        added: impl Iterator<Item = &'a TableInfo>,
        new: &[Arc<ValueFile>],
    ) -> Result<ValueFiles, (u64, Damage)> {
        let mut files = self.0.clone();
        for file in new {
            let file_no = file.info().file_no;
            files.insert(
                file_no,
                LiveBlobFile { file: Arc::clone(file), used: ValueUse { file_no, ..ValueUse::default() } },
            );
        }

        for used in added.concat_map(|table| &table.values) {
            let blob = files
                .get_mut(&used.file_no)
                .ok_or((used.file_no, "the blob file is referenced by a table but is missing"))?;
            blob.used.records = blob.used.records.saturating_add(used.records);
            blob.used.bytes = blob.used.bytes.saturating_add(used.bytes);
        }

        for used in removed.concat_map(|table| &table.values) {
            // A planted bug may have removed the file.
            let Some(blob) = files.get_mut(&used.file_no) else { continue };
            planted!("value_garbage_counted_twice" => let used =
                &ValueUse { records: 2 * used.records, bytes: 2 * used.bytes, ..*used });
            blob.used.records = blob.used.records.saturating_sub(used.records);
            blob.used.bytes = blob.used.bytes.saturating_sub(used.bytes);
        }

        files.retain(|_, blob| blob.used.records > 0);
        let overcounted = files.values().find(|blob| {
            let info = blob.file.info();
            blob.used.records > info.records || blob.used.bytes > info.record_bytes()
        });
        match overcounted {
            None => Ok(ValueFiles(files)),
            Some(blob) => Err((blob.used.file_no, "tables reference more data than the blob file contains")),
        }
    }

    /// Iterates over the blob files.
    pub(in crate::lsm) fn files(&self) -> impl Iterator<Item = &Arc<ValueFile>> {
        self.0.values().map(|blob| &blob.file)
    }

    /// Returns each file's metadata, for a version edit.
    pub(in crate::lsm) fn infos(&self) -> Vec<ValueFileInfo> {
        self.files().map(|file| *file.info()).collect()
    }

    /// Returns the file with that number.
    pub(in crate::lsm) fn file(&self, file_no: u64) -> Option<&Arc<ValueFile>> {
        self.0.get(&file_no).map(|blob| &blob.file)
    }

    /// Returns the files that are not in `other`.
    pub(in crate::lsm) fn without<'a>(&'a self, other: &'a ValueFiles) -> impl Iterator<Item = &'a Arc<ValueFile>> {
        self.files().filter(|file| !other.0.contains_key(&file.info().file_no))
    }

    /// Returns the number of files, the bytes of live values, and the bytes of garbage.
    pub(in crate::lsm) fn sizes(&self) -> (u64, u64, u64) {
        let live = self.0.values().map(|blob| blob.used.bytes).sum();
        (self.0.len() as u64, live, self.0.values().map(LiveBlobFile::garbage_bytes).sum())
    }

    /// Splits an entry's `stored` value into its expiry prefix, which may be empty, and its blob reference.
    pub(in crate::lsm) fn split<'b>(&self, tag: Tag, stored: &'b [u8]) -> Result<(&'b [u8], Reference)> {
        split_stored(tag, stored).map_err(|damage| self.corruption(0, damage))
    }

    /// Loads a value for a compaction. Returns `None` if it is corrupt, in which case the caller keeps the reference.
    pub(in crate::lsm) fn get_unless_corrupt(&self, key: &[u8], reference: Reference) -> Result<Option<Value>> {
        let file = self.source(reference)?;
        match file.get(reference, key, false) {
            Err(error) if error.is_corruption() || file.corruption.get().is_some() && !error.is_transient() => Ok(None),
            loaded => loaded.map(Some),
        }
    }

    /// Returns the value behind an encoded `reference` if it is in the block cache.
    pub(in crate::lsm) fn get_cached(&self, key: &[u8], reference: &[u8]) -> Option<Value> {
        let reference = Reference::decode(reference).ok()?;
        self.file(reference.file_no).filter(|file| file.is_cached(reference))?.get(reference, key, true).ok()
    }

    /// Returns the file that `reference` points into.
    pub(in crate::lsm) fn source(&self, reference: Reference) -> Result<&Arc<ValueFile>> {
        let corruption = || self.corruption(reference.file_no, "the blob file that holds the value is missing");
        self.file(reference.file_no).ok_or_else(corruption)
    }

    /// Checks the recorded references to each file against `tables`.
    ///
    /// # Errors
    /// Reports the first file whose counts do not match.
    pub(in crate::lsm) fn recount<'a>(&self, tables: impl Iterator<Item = &'a TableInfo>) -> Result<()> {
        let mut sums: SortedMap<u64, ValueUse> = SortedMap::new();
        for used in tables.concat_map(|table| &table.values) {
            let sum = sums.entry(used.file_no).or_insert(ValueUse { file_no: used.file_no, ..ValueUse::default() });
            sum.records += used.records;
            sum.bytes += used.bytes;
        }
        let recorded: SortedMap<u64, ValueUse> = self.0.iter().map(|(file_no, blob)| (*file_no, blob.used)).collect();
        let differs = |file_no: &&u64| sums.get(file_no) != recorded.get(file_no);
        match sums.keys().chain(recorded.keys()).find(differs) {
            None => Ok(()),
            Some(file_no) => {
                Err(self.corruption(*file_no, "the blob file's live data does not match the references in the tables"))
            }
        }
    }

    /// Follows every reference of `table`, and returns the number of references.
    ///
    /// # Errors
    /// The first invalid reference.
    pub(in crate::lsm) fn verify(&self, table: &Arc<Table>) -> Result<u64> {
        if table.info().values.is_empty() {
            return Ok(0);
        }
        let mut count = 0;
        let mut iter = table.iter(false);
        iter.seek_to_first()?;

        while iter.valid() {
            if iter.tag().kind().is_ref() {
                let (_, reference) = self.split(iter.tag(), iter.value())?;
                // Read from the disk, even if the value is cached.
                self.source(reference)?.verify(reference, iter.key())?;
                count += 1;
            }
            iter.next()?;
        }
        Ok(count)
    }

    #[cold]
    fn corruption(&self, file_no: u64, damage: Damage) -> Error {
        let dir = self.files().next().and_then(|file| file.path().parent()).map(PathBuf::from).unwrap_or_default();
        Error::corruption(&crate::lsm::files::file_names::value_path(&dir, file_no), 0, damage)
    }
}

impl ValueLoader for ValueFiles {
    fn load(&self, key: &[u8], reference: &[u8], fill_cache: bool, ahead: &mut Readahead) -> Result<Value> {
        let reference = Reference::decode(reference).map_err(|damage| self.corruption(0, damage))?;
        self.source(reference)?.get_with(reference, key, fill_cache, Some(ahead))
    }

    fn reads_are_cold(&self) -> bool {
        self.files().next().is_some_and(|file| file.gauge().is_cold())
    }

    fn start_reads(&self, references: &[Reference]) {
        let mut plan = ReadPlan::default();
        for &reference in references {
            if let Some(file) = self.file(reference.file_no)
                && file.gauge().admit(1)
                && !file.is_cached(reference)
            {
                plan.add(file.extent(reference));
            }
        }
        plan.start();
    }
}

//! [`Table`]: an open table, for lookups from any thread.
//!
//! - The footer, properties, index, filter and range tombstones are verified on open and stay in memory. A
//!   [partitioned](super::partition) table keeps only its top index instead of the index and filter.
//! - Blocks are verified when read from the file, but not on a cache hit. Corruption is reported with the file and
//!   block offset, and corrupt bytes are never returned or cached.
//! - The file stays open, so that it can be removed from its directory while readers continue.
//!
//! A [lookup](super::lookup) checks the filter, the index, one block (from the cache or with one read) and its
//! fingerprint column (a one-byte hash per key). It holds no lock during the read.

use super::block::Block;
use super::filter::Filter;
use super::format::{BlockHandle, Damage, FOOTER_BYTES, Footer, FormatVersion, Properties, Seal, prefix_hash};
use super::index::Index;
use super::lookup::Resident;
use super::lost::{self, LostRange};
use super::partition::{TablePartition, TopIndex};
use super::{TableInfo, TableIterator};
use crate::base::concat_map::ConcatMap;
use crate::base::hash::hash64;
use crate::base::key::{SeqNum, Tag, ValueKind, compare};
use crate::base::{Error, Result};
use crate::lsm::config::prefix_filter::PrefixFilter;
use crate::lsm::data::ranges::{RangeTombstones, set_of};
use crate::lsm::data::ttl::expiries::{Expiries, Sample};
use crate::lsm::data::values::Uses;
use crate::lsm::files::corruption::{CorruptionFlag, evict_around};
use crate::lsm::files::crypt::{FileKey, FileKind, KeyHeader, KeyRing};
use crate::lsm::reads::cache::{BlockCache, Charge};
use aidb_env::planted;
use aidb_env::{Env, File, OpenMode, threads};
use bytes::Bytes;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// An open table's memory overhead, excluding its index, filter and keys.
const OVERHEAD_BYTES: usize = 1024;
/// Approximate memory usage per range tombstone.
const RANGE_BYTES: u64 = 256;
/// A block of the default size is stored in at most this many bytes if it is compressed. Larger ones usually are not,
/// so they are read into the buffer that will be cached.
const STACK_BLOCK_BYTES_MAX: usize = 3584;

/// An open table.
pub struct Table {
    pub(super) env: Env,
    pub(in crate::lsm) file: File,
    path: PathBuf,
    pub(super) cache: BlockCache,
    footer_offset: u64,
    key: Option<FileKey>,
    meta: Metadata,
    /// For an ingested table, the sequence number that replaces the stored 0 in every entry.
    global_seq: Option<SeqNum>,
    pub(in crate::lsm) corruption: CorruptionFlag,
    /// The blob files in which this table refers only to values that garbage collection has failed to read.
    pub(in crate::lsm) unreadable_blobs: OnceLock<Box<[u64]>>,
    /// True if the table is in the oldest sorted run.
    pub(super) is_lowest: AtomicBool,
    /// See [`retire`](Self::retire).
    is_retired: AtomicBool,
    _memory: Charge,
}

/// Whether to read an unpartitioned table's filter.
#[derive(Clone, Copy)]
enum FilterUse {
    Load,
    Skip,
}

/// The table metadata that stays in memory.
struct Metadata {
    info: TableInfo,
    resident: Resident,
    blocks: usize,
    ranges: Option<Arc<RangeTombstones>>,
    lost: Vec<LostRange>,
    /// The stored size of the lost ranges, most of which is their filters.
    lost_bytes: u64,
    expiries: Option<Expiries>,
    hidden_bytes: u64,
    last_expired: u64,
    prefix_filter: Option<PrefixFilter>,
}

impl Metadata {
    fn resident_bytes(&self) -> usize {
        match &self.resident {
            Resident::Whole(whole) => whole.bytes(),
            Resident::Top(top) => top.bytes(),
        }
    }

    /// Returns the open table's total memory usage in bytes.
    fn memory_bytes(&self) -> u64 {
        let key_bytes = self.info.smallest.0.len() + self.info.largest.0.len();
        let ranges = self.info.ranges.as_ref().map_or(0, |ranges| ranges.count);
        (self.resident_bytes() + key_bytes + OVERHEAD_BYTES) as u64 + ranges * RANGE_BYTES + self.lost_bytes
    }
}

impl Table {
    /// Opens the table at `path`, loading and verifying its footer, index, filter and range tombstones. If the table is
    /// encrypted, `keys` must contain its key.
    ///
    /// # Errors
    /// The file is unreadable, corrupt or was written under another number, or [`Key`](crate::ErrorKind::Key) if its
    /// key is missing or wrong.
    pub fn open(env: &Env, path: &Path, file_no: u64, keys: Option<&KeyRing>, cache: BlockCache) -> Result<Table> {
        Table::open_with(env, path, file_no, keys, cache, FilterUse::Load)
    }

    fn open_with(
        env: &Env,
        path: &Path,
        file_no: u64,
        keys: Option<&KeyRing>,
        cache: BlockCache,
        filter: FilterUse,
    ) -> Result<Table> {
        let (file, footer_offset, key, meta) = cache.damage().watched(0, || -> Result<_> {
            let file = env.disk().open(path, OpenMode::Read).map_err(|error| Error::io("open", path, error))?;
            let (footer, version, footer_offset) = read_footer(&file, path, file_no)?;
            let header = read_key_header(&file, path, &footer, footer_offset)?;
            let key = header.map(|header| FileKey::open(keys, FileKind::Table, file_no, header, path)).transpose()?;
            let seal = seal_of(file_no, key.as_ref());
            let meta = read_metadata(&file, path, (&footer, version), footer_offset, seal, filter)?;
            Ok((file, footer_offset, key, meta))
        })?;
        let memory = cache.charge_pinned(meta.memory_bytes());
        let corruption = CorruptionFlag::new(&cache);
        let table = Table {
            env: env.clone(),
            file,
            path: path.to_path_buf(),
            cache,
            footer_offset,
            key,
            meta,
            global_seq: None,
            corruption,
            unreadable_blobs: OnceLock::new(),
            is_lowest: AtomicBool::new(false),
            is_retired: AtomicBool::new(false),
            _memory: memory,
        };
        if let Some(lost) = table.lost().first() {
            // This flags the table, so that the loss stays reported until it is discarded.
            table.lost_error(lost);
        }
        Ok(table)
    }

    /// Opens the table that a MANIFEST describes as `info`.
    ///
    /// # Errors
    /// Same as [`open`](Self::open).
    pub fn open_named(
        env: &Env,
        path: &Path,
        info: &TableInfo,
        keys: Option<&KeyRing>,
        cache: BlockCache,
    ) -> Result<Table> {
        Ok(Table::open(env, path, info.file_no, keys, cache)?.described_by(info))
    }

    /// Like [`open_named`](Self::open_named), but a corrupt filter only flags the table, since all of its entries can
    /// be read without one.
    pub(in crate::lsm) fn recover(
        env: &Env,
        path: &Path,
        info: &TableInfo,
        keys: Option<&KeyRing>,
        cache: &BlockCache,
    ) -> Result<Table> {
        let open = || Table::open_named(env, path, info, keys, cache.clone());
        match open() {
            Err(error) if error.is_corruption() => {}
            result => return result,
        }

        let unfiltered = Table::open_with(env, path, info.file_no, keys, cache.clone(), FilterUse::Skip)?;
        let reopened = unfiltered.corruption.confirm(open, || evict_around(&unfiltered.file, 0..info.file_bytes));
        match reopened {
            Err(error) if error.is_corruption() => Ok(unfiltered.described_by(info)),
            result => result,
        }
    }

    /// Adds the properties that only the MANIFEST records.
    fn described_by(mut self, info: &TableInfo) -> Table {
        self.meta.info.is_cold = info.is_cold;
        self.with_seq(info.seq_max)
    }

    /// Assigns `seq` to every entry if this is an ingested table, which was written before its sequence number was
    /// known. Such a table has only one entry per key.
    pub fn with_seq(mut self, seq: SeqNum) -> Table {
        if self.meta.info.seq_max == SeqNum(0) && seq > SeqNum(0) {
            self.global_seq = Some(seq);
            self.meta.info.assign_seq(seq);
        }
        self
    }

    pub(super) fn global_seq(&self) -> Option<SeqNum> {
        self.global_seq
    }

    /// Returns the sequence number of the newest range tombstone that covers `key` at `seq`, or 0 if there is none.
    #[inline]
    pub(in crate::lsm) fn cover(&self, key: &[u8], seq: SeqNum) -> SeqNum {
        self.meta.ranges.as_ref().map_or(SeqNum(0), |ranges| ranges.newest(key, seq))
    }

    /// Returns the range tombstones.
    pub(in crate::lsm) fn ranges(&self) -> Option<&Arc<RangeTombstones>> {
        self.meta.ranges.as_ref()
    }

    /// Returns the ranges of corrupt blocks that compactions have gone around.
    #[inline]
    pub(in crate::lsm) fn lost(&self) -> &[LostRange] {
        &self.meta.lost
    }

    /// Flags the table, and returns the error for a read that reaches `lost`.
    #[cold]
    pub(in crate::lsm) fn lost_error(&self, lost: &LostRange) -> Error {
        let (file_no, offset) = lost.origin;
        if file_no == self.meta.info.file_no {
            return self.damaged(offset, "the block is unreadable");
        }
        let what = format_args!("some entries are missing, because table {file_no} had a corrupt block at this offset");
        self.corruption.note(Error::corruption(&self.path, offset, what))
    }

    /// Returns the rule by which key prefixes were added to the table's filter.
    #[inline]
    pub(in crate::lsm) fn prefix_filter(&self) -> Option<PrefixFilter> {
        self.meta.prefix_filter
    }

    /// Returns the shard hint of the calling thread.
    #[inline]
    pub(in crate::lsm) fn lane(&self) -> usize {
        threads::lane()
    }

    /// Returns a cursor over the table. If `fill_cache` is set, the blocks that it reads may be cached.
    pub fn iter(self: &Arc<Self>, fill_cache: bool) -> TableIterator {
        TableIterator::new(self.clone(), fill_cache)
    }

    /// Returns the table's metadata.
    pub fn info(&self) -> &TableInfo {
        &self.meta.info
    }

    /// Returns when the table's values expire, or `None` if none does, or if the table does not record it.
    pub fn expiries(&self) -> Option<Expiries> {
        self.meta.expiries
    }

    /// Returns roughly how many bytes of older versions the table shadowed when it was written, or 0 if unknown.
    pub(in crate::lsm) fn hidden_bytes(&self) -> u64 {
        self.meta.hidden_bytes
    }

    /// Returns the latest expiry time among the table's values and expiry tombstones, or 0 if there are none.
    pub(in crate::lsm) fn last_expiry(&self) -> u64 {
        self.meta.expiries.map_or(0, |expiries| expiries.last).max(self.meta.last_expired)
    }

    /// Returns the file's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the bytes of index and filter that stay in memory.
    pub fn pinned_bytes(&self) -> u64 {
        self.meta.resident_bytes() as u64
    }

    /// Estimates the memory needed to load every partition. Returns `None` for an unpartitioned table.
    pub(in crate::lsm) fn partition_bytes(&self) -> Option<u64> {
        match &self.meta.resident {
            Resident::Whole(_) => None,
            Resident::Top(top) => Some(top.partition_bytes()),
        }
    }

    #[inline]
    pub(in crate::lsm) fn is_partitioned(&self) -> bool {
        matches!(self.meta.resident, Resident::Top(_))
    }

    /// Returns the number of data blocks.
    #[inline]
    pub(in crate::lsm) fn blocks(&self) -> usize {
        self.meta.blocks
    }

    /// Records whether the table is in the lowest level, where its partitions have no priority in the cache.
    pub(in crate::lsm) fn set_lowest(&self, is_lowest: bool) {
        self.is_lowest.store(is_lowest, Ordering::Relaxed);
    }

    /// Reads the whole file again and checks everything: checksums, order, counts, filter, index.
    ///
    /// # Errors
    /// The first corruption found, with its file and offset. A lost range counts as corruption.
    pub fn verify(&self) -> Result<TableInfo> {
        self.verify_paced(&mut |_| Ok(()))
    }

    /// Like [`verify`](Self::verify). Calls `before` with each data block's end offset before reading it, so that the
    /// caller can throttle or cancel the check.
    pub(in crate::lsm) fn verify_paced(&self, before: &mut dyn FnMut(u64) -> Result<()>) -> Result<TableInfo> {
        if let Some(lost) = self.lost().first() {
            return Err(self.lost_error(lost));
        }

        let file = &self.file;
        let path = self.path.as_path();
        let (footer, version, footer_offset) =
            self.corruption.watched(0, || read_footer(file, path, self.meta.info.file_no))?;
        let header = self.corruption.watched(0, || read_key_header(file, path, &footer, footer_offset))?;
        if header.as_ref() != self.key.as_ref().map(FileKey::header) {
            return Err(Error::corruption(
                path,
                footer_offset,
                "the table's encryption key has changed since it was opened",
            ));
        }

        let mut meta = self.corruption.watched(0, || {
            read_metadata(file, path, (&footer, version), footer_offset, self.seal(), FilterUse::Load)
        })?;
        let mut verifier = Verifier { info: None, last: None, values: Uses::default(), expiring: Sample::default() };
        let unsealed = |handle: BlockHandle| {
            let stored = self.corruption.watched(handle.offset, || read(file, path, handle))?;
            let unsealed = self.seal().unseal_owned(stored, handle.offset);
            unsealed.map_err(|damage| Error::corruption(path, handle.offset, damage))
        };
        let mut check_blocks = |partition: &TablePartition| {
            for at in partition.blocks() {
                let handle = partition.block(at);
                before(handle.end())?;
                let checked = verifier.check_block(&meta, partition, at, &unsealed(handle)?);
                checked.map_err(|damage| Error::corruption(path, handle.offset, damage))?;
            }
            Ok::<(), Error>(())
        };

        match &meta.resident {
            Resident::Whole(whole) => check_blocks(whole)?,
            Resident::Top(top) => {
                for number in 0..top.len() {
                    let handle = top.index.block(number);
                    let partition = top.decode_partition(number, &unsealed(handle)?);
                    check_blocks(&partition.map_err(|damage| Error::corruption(path, handle.offset, damage))?)?;
                }
            }
        }

        if let (Some(info), Some(ranges)) = (&mut verifier.info, &meta.ranges) {
            let seqs = || ranges.all().iter().map(|tombstone| tombstone.seq);
            info.seq_min = seqs().fold(info.seq_min, SeqNum::min);
            info.seq_max = seqs().fold(info.seq_max, SeqNum::max);
            info.ranges = Some(ranges.info());
        }

        if let Some(info) = &mut verifier.info {
            info.values = verifier.values.to_vec();
        }
        let expiries_match = meta.expiries.is_none() || meta.expiries == verifier.expiring.finish();
        let matches_data = expiries_match && verifier.info.as_ref() == Some(&meta.info);
        if let Some(global_seq) = self.global_seq {
            meta.info.assign_seq(global_seq);
        }

        meta.info.is_cold = self.meta.info.is_cold;
        if !matches_data || meta.info != self.meta.info {
            let damage = "the footer's counts or keys do not match the data";
            return Err(Error::corruption(&self.path, self.footer_offset, damage));
        }
        Ok(meta.info)
    }

    #[inline]
    pub(super) fn resident(&self) -> &Resident {
        &self.meta.resident
    }

    /// Returns a data block from the cache or the file. With `fill_cache` the access is counted and the block is
    /// cached.
    pub(super) fn block(&self, handle: BlockHandle, fill_cache: bool) -> Result<Bytes> {
        if let Some(block) = self.cached(handle, fill_cache) {
            return Ok(block);
        }
        self.read_block(handle, fill_cache)
    }

    /// Returns a data block from the file.
    pub(super) fn read_block(&self, handle: BlockHandle, fill_cache: bool) -> Result<Bytes> {
        self.cache.count_read(handle.bytes);
        self.extent(handle).sample();
        let block = self.read_part(handle)?;
        self.maybe_cache(handle, fill_cache, &block);
        Ok(block)
    }

    /// Reads and unseals a data block or a partition.
    pub(super) fn read_part(&self, handle: BlockHandle) -> Result<Bytes> {
        if handle.bytes <= STACK_BLOCK_BYTES_MAX as u64 && self.key.is_none() {
            return self.read_small_part(handle);
        }
        let stored =
            self.corruption.read(&self.file, handle.offset..handle.end(), || read(&self.file, &self.path, handle))?;
        self.seal().unseal_owned(stored, handle.offset).or_else(|_| self.reread_uncached(handle))
    }

    /// Reads through a buffer on the stack. That saves an allocation, which would come from an evicted block and so
    /// would not be in the CPU cache.
    fn read_small_part(&self, handle: BlockHandle) -> Result<Bytes> {
        let mut buffer = [0; STACK_BLOCK_BYTES_MAX];
        let stored = &mut buffer[..handle.bytes as usize];
        self.corruption
            .read(&self.file, handle.offset..handle.end(), || fill(&self.file, &self.path, handle, stored))?;
        self.seal().unseal(stored, handle.offset).or_else(|_| self.reread_uncached(handle))
    }

    /// Rereads a block that failed verification, bypassing the page cache, in case a cable or controller flipped a bit
    /// in transit.
    #[cold]
    fn reread_uncached(&self, handle: BlockHandle) -> Result<Bytes> {
        evict_around(&self.file, handle.offset..handle.end());
        let stored = self.read_stored(handle)?;
        self.seal().unseal_owned(stored, handle.offset).map_err(|damage| self.damaged(handle.offset, damage))
    }

    /// Checks that the device responds by reading the first block or partition from it.
    pub(in crate::lsm) fn probe(&self) {
        const CHUNK_BYTES: u64 = 64 << 10;
        let handle = self.meta.resident.index().block(0);
        self.file.evict(handle.offset - handle.offset % CHUNK_BYTES, handle.end().next_multiple_of(CHUNK_BYTES));
        // Ignore the result: readers and the scrub report errors.
        let _ = self.corruption.watched(handle.offset, || read(&self.file, &self.path, handle));
    }

    pub(super) fn cached(&self, handle: BlockHandle, fill_cache: bool) -> Option<Bytes> {
        let file_no = self.meta.info.file_no;
        if fill_cache {
            self.cache.get_on(self.lane(), file_no, handle.offset)
        } else {
            self.cache.peek(file_no, handle.offset)
        }
    }

    /// Evicts an obsolete table's blocks from the cache. Returns false for a partitioned table, whose blocks are
    /// unknown.
    pub(in crate::lsm) fn forget_blocks(&self) -> bool {
        let Resident::Whole(whole) = &self.meta.resident else { return false };
        for at in whole.blocks() {
            self.cache.forget(self.meta.info.file_no, whole.block(at).offset);
        }
        true
    }

    /// Keeps scans from caching any more blocks of this obsolete table, whose replacement holds the same data. Returns
    /// false if it was already retired.
    pub(in crate::lsm) fn retire(&self) -> bool {
        !self.is_retired.swap(true, Ordering::Relaxed)
    }

    fn maybe_cache(&self, handle: BlockHandle, fill_cache: bool, block: &Bytes) {
        if fill_cache {
            self.cache.insert(self.meta.info.file_no, handle.offset, block.clone());
        }
    }

    /// Reads a range of data blocks in stored form.
    pub(super) fn read_stored(&self, extent: BlockHandle) -> Result<Vec<u8>> {
        let mut stored = Vec::new();
        self.read_stored_into(extent, &mut stored)?;
        Ok(stored)
    }

    /// Like [`read_stored`](Self::read_stored), but reuses the buffer `stored`.
    pub(super) fn read_stored_into(&self, extent: BlockHandle, stored: &mut Vec<u8>) -> Result<()> {
        self.cache.count_read(extent.bytes);
        self.corruption
            .read(&self.file, extent.offset..extent.end(), || read_into(&self.file, &self.path, extent, stored))
    }

    /// Checks and decodes a block from its bytes in the file, `stored`. With `fill_cache` the block is cached,
    /// unless the table is retired.
    pub(super) fn decode(&self, handle: BlockHandle, stored: &[u8], fill_cache: bool) -> Result<Bytes> {
        let block = self.seal().unseal(stored, handle.offset).or_else(|_| self.reread_uncached(handle))?;
        self.maybe_cache(handle, fill_cache && !self.is_retired.load(Ordering::Relaxed), &block);
        Ok(block)
    }

    /// Returns the seal of the table's blocks.
    pub(super) fn seal(&self) -> Seal<'_> {
        seal_of(self.meta.info.file_no, self.key.as_ref())
    }

    /// Reports corruption in the block at `offset`.
    pub(super) fn damaged(&self, offset: u64, damage: Damage) -> Error {
        self.corruption.note(Error::corruption(&self.path, offset, damage))
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Table").field("path", &self.path).field("info", &self.meta.info).finish_non_exhaustive()
    }
}

/// Reads a range of the file. Its length was checked against the file's, so the allocation is bounded.
fn read(file: &File, path: &Path, extent: BlockHandle) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    read_into(file, path, extent, &mut bytes)?;
    Ok(bytes)
}

fn read_into(file: &File, path: &Path, extent: BlockHandle, bytes: &mut Vec<u8>) -> Result<()> {
    let len = usize::try_from(extent.bytes).map_err(|_| Error::corruption(path, extent.offset, "invalid length"))?;
    if bytes.capacity() < len {
        *bytes = vec![0; len];
    }

    bytes.resize(len, 0);
    fill(file, path, extent, bytes)
}

/// Reads `extent` into `bytes`, which has the same length.
fn fill(file: &File, path: &Path, extent: BlockHandle, bytes: &mut [u8]) -> Result<()> {
    match file.read_exact_at(bytes, extent.offset) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(Error::corruption(path, extent.offset, "the file ends within this block"))
        }
        Err(error) => Err(Error::read(path, error)),
    }
}

/// Returns the seal for the blocks of table `file_no`.
fn seal_of<'a>(file_no: u64, key: Option<&'a FileKey>) -> Seal<'a> {
    let seal = Seal::new(file_no, key);
    planted!("encryption_tag_unchecked" => if key.is_some() { return Seal { checks: false, ..seal } });
    planted!("block_crc_unchecked" => if key.is_none() { return Seal { checks: false, ..seal } });
    seal
}

/// Reads and checks the footer. Returns it with its version and offset.
fn read_footer(file: &File, path: &Path, file_no: u64) -> Result<(Footer, FormatVersion, u64)> {
    let file_bytes = file.len().map_err(|error| Error::io("read the length of", path, error))?;
    let offset = file_bytes
        .checked_sub(FOOTER_BYTES as u64)
        .ok_or_else(|| Error::corruption(path, 0, "the file is shorter than a footer"))?;
    let footer = read(file, path, BlockHandle { offset, bytes: FOOTER_BYTES as u64 })?;
    let decoded = Footer::decode_with_version(&footer, file_no, file_bytes);
    let (footer, version) = decoded.map_err(|damage| Error::corruption(path, offset, damage))?;
    Ok((footer, version, offset))
}

fn read_key_header(file: &File, path: &Path, footer: &Footer, footer_offset: u64) -> Result<Option<KeyHeader>> {
    let Some(handle) = footer.key_header(footer_offset) else { return Ok(None) };
    let header = KeyHeader::decode(&read(file, path, handle)?, footer.file_no);
    header.map(Some).map_err(|damage| Error::corruption(path, handle.offset, damage))
}

/// Reads and verifies the metadata blocks that stay in memory.
fn read_metadata(
    file: &File,
    path: &Path,
    (footer, version): (&Footer, FormatVersion),
    footer_offset: u64,
    seal: Seal<'_>,
    filter: FilterUse,
) -> Result<Metadata> {
    let part = |handle: BlockHandle| {
        let unsealed = seal.unseal_owned(read(file, path, handle)?, handle.offset);
        unsealed.map_err(|damage| Error::corruption(path, handle.offset, damage))
    };
    let at = |handle: BlockHandle| move |damage: Damage| Error::corruption(path, handle.offset, damage);
    let (properties, prefix_filter) =
        Properties::decode_with_prefix_filter(&part(footer.properties)?).map_err(at(footer.properties))?;
    let resident = if version.is_partitioned() {
        Resident::Top(TopIndex::decode(&part(footer.index)?, footer).map_err(at(footer.index))?)
    } else {
        let index = Index::decode(part(footer.index)?, footer.data_bytes).map_err(at(footer.index))?;
        if index.len() as u64 != footer.blocks {
            return Err(at(footer.index)("the index does not match the footer"));
        }
        let filter = match (footer.filter.bytes, filter) {
            (0, _) | (_, FilterUse::Skip) => None,
            _ => Some(Filter::decode(part(footer.filter)?).map_err(at(footer.filter))?),
        };
        Resident::Whole(TablePartition::whole(index, filter))
    };
    let index = resident.index();
    if !index.covers(index.len() - 1, &properties.largest.0, properties.largest.1) {
        return Err(at(footer.index)("the index does not match the properties"));
    }

    let (lost, ranges) = match footer.range_tombstones.bytes {
        0 => (Vec::new(), None),
        _ => {
            let handle = footer.range_tombstones;
            let (lost, fragments) = lost::decode_block(&part(handle)?).map_err(at(handle))?;
            let seqs = footer.seq_min..=footer.seq_max;
            if fragments.iter().concat_map(|fragment| &fragment.seqs).any(|seq| !seqs.contains(seq)) {
                return Err(at(handle)("a range tombstone does not match the footer's sequence numbers"));
            }
            (lost, set_of(&fragments).map(Arc::new))
        }
    };

    let file_bytes = footer_offset + FOOTER_BYTES as u64;
    let key_id = seal.key.map_or(0, |key| key.header().key_id);
    let expiries = properties.expiries;
    let hidden_bytes = properties.hidden_bytes;
    let last_expired = properties.last_expired;
    let summary = lost::summary(ranges.as_ref().map(|ranges| ranges.info()), &lost);
    let info = footer.info(file_bytes, key_id, properties, summary);
    Ok(Metadata {
        info,
        resident,
        blocks: footer.blocks as usize,
        ranges,
        lost_bytes: if lost.is_empty() { 0 } else { footer.range_tombstones.bytes },
        lost,
        expiries,
        hidden_bytes,
        last_expired,
        prefix_filter,
    })
}

/// Checks data blocks in order, and recomputes the table's metadata from them.
struct Verifier {
    info: Option<TableInfo>,
    last: Option<(Vec<u8>, Tag)>,
    values: Uses,
    expiring: Sample,
}

impl Verifier {
    fn check_block(
        &mut self,
        meta: &Metadata,
        partition: &TablePartition,
        at: usize,
        bytes: &[u8],
    ) -> Result<(), Damage> {
        let block = Block::decode(bytes)?;
        block.check()?;
        let block_separator = partition.separator(at);
        let before = (at > 0).then(|| meta.resident.separator_before(partition, at));
        let top_separator = match &meta.resident {
            Resident::Whole(_) => block_separator,
            Resident::Top(top) => (&top.index, top.partition_of_block(at)),
        };

        let mut key = Vec::new();
        for entry in 0..block.len() {
            let (tag, value) = block.read(entry, &mut key)?;
            if self.last.as_ref().is_some_and(|(last, last_tag)| compare((last, *last_tag), (&key, tag)).is_ge()) {
                return Err("the block's entries do not sort after the previous block");
            }

            let covers = |(index, at): (&Index, usize)| index.covers(at, &key, tag);
            if !covers(block_separator) || !covers(top_separator) || before.is_some_and(covers) {
                return Err("the index points to another block for one of this block's entries");
            }
            if !partition.may_contain(hash64(&key, 0)) {
                return Err("the filter is missing a key from this block");
            }

            let previous = self.last.as_ref().map_or(&[][..], |(last, _)| last);
            let prefix = meta.prefix_filter.and_then(|filter| filter.new_prefix(previous, &key));
            if prefix.is_some_and(|prefix| !partition.may_contain(prefix_hash(prefix))) {
                return Err("the filter lacks a key prefix of this block");
            }

            self.values.count(tag, &bytes[value.clone()])?;
            if matches!(tag.kind(), ValueKind::PutTtl | ValueKind::PutTtlRef) {
                self.expiring.note(&bytes[value.clone()]);
            }
            self.count(meta, &key, tag, value.len());
            self.last = Some((key.clone(), tag));
        }
        Ok(())
    }

    fn count(&mut self, meta: &Metadata, key: &[u8], tag: Tag, value_len: usize) {
        let info = self.info.get_or_insert_with(|| TableInfo {
            file_no: meta.info.file_no,
            file_bytes: meta.info.file_bytes,
            entries: 0,
            tombstones: 0,
            raw_bytes: 0,
            smallest: (key.to_vec(), tag),
            largest: (Vec::new(), tag),
            seq_min: tag.seq(),
            seq_max: tag.seq(),
            ranges: None,
            is_cold: false,
            key_id: meta.info.key_id,
            values: Vec::new(),
        });
        info.entries += 1;
        info.tombstones += u64::from(tag.kind() == ValueKind::Delete);
        info.raw_bytes += (key.len() + value_len) as u64;
        info.largest.0.clear();
        info.largest.0.extend_from_slice(key);
        info.largest.1 = tag;
        info.seq_min = info.seq_min.min(tag.seq());
        info.seq_max = info.seq_max.max(tag.seq());
    }
}

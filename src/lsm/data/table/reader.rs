//! [`Table`]: an open table, for lookups from any thread.
//!
//! - Footer, properties, index, filter and range tombstones are read and checked on open and stay in memory.
//! - A block is checked when it is read from the file, not when it comes from the cache. Damage is an error that names the file and the
//!   block's offset. Damaged bytes are never returned and never cached.
//! - The file stays open, so that it can be removed from its directory while readers continue.
//!
//! A lookup checks the filter, the index, one block (from the cache or with one read) and its fingerprint column. It holds no lock during
//! the read.

use super::block::Block;
use super::filter::Filter;
use super::format::{BlockHandle, Damage, FOOTER_BYTES, Footer, Properties, Seal};
use super::index::Index;
use super::{TableInfo, TableIterator};
use crate::base::hash::hash64;
use crate::base::key::{SeqNum, Tag, ValueKind, compare};
use crate::base::{Error, Result};
use crate::env::{Disk, DiskFile, Env, OpenMode};
use crate::lsm::data::ranges::format as ranges;
use crate::lsm::data::ranges::{RangeTombstones, set_of};
use crate::lsm::data::ttl::expiries::{Expiries, Sample};
use crate::lsm::data::values::Uses;
use crate::lsm::parts::cache::BlockCache;
use crate::lsm::parts::crypt::{FileKey, FileKind, KeyHeader, KeyRing};
use crate::lsm::parts::damage::{DamageMark, evict_around};
use crate::lsm::parts::value::Value;
use crate::planted;
use bytes::Bytes;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An open table.
pub struct Table<E: Env> {
    env: E,
    file: <E::Disk as Disk>::File,
    path: PathBuf,
    cache: BlockCache,
    footer_offset: u64,
    key: Option<FileKey>,
    parts: Parts,
    /// The sequence number of every entry of an ingested table. It replaces the stored 0.
    given: Option<SeqNum>,
    pub(in crate::lsm) mark: DamageMark,
}

/// The parts of a table that stay in memory.
struct Parts {
    info: TableInfo,
    index: Index,
    filter: Option<Filter>,
    ranges: Option<Arc<RangeTombstones>>,
    expiries: Option<Expiries>,
    hidden_bytes: u64,
    last_expired: u64,
}

impl<E: Env> Table<E> {
    /// Opens the table at `path`: reads and checks footer, index, filter and range tombstones, which stay in memory. `keys` must contain
    /// the key of an encrypted table.
    ///
    /// # Errors
    /// The file cannot be read, is damaged, or was written under another number; [`Key`](crate::ErrorKind::Key) if its key is missing or
    /// wrong.
    pub fn open(env: &E, path: &Path, file_no: u64, keys: Option<&KeyRing>, cache: BlockCache) -> Result<Table<E>> {
        let file = env.disk().open(path, OpenMode::Read).map_err(|error| Error::io("open", path, error))?;
        let (footer, footer_offset) = read_footer(&file, path, file_no)?;
        let header = read_key_header(&file, path, &footer, footer_offset)?;
        let key = header.map(|header| FileKey::open(keys, FileKind::Table, file_no, header, path)).transpose()?;
        let parts = read_parts(&file, path, &footer, footer_offset, seal_of(env, file_no, key.as_ref()))?;
        let mark = DamageMark::new(&cache);
        Ok(Table {
            env: env.clone(),
            file,
            path: path.to_path_buf(),
            cache,
            footer_offset,
            key,
            parts,
            given: None,
            mark,
        })
    }

    /// Opens the table that a MANIFEST describes as `info`.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_named(
        env: &E,
        path: &Path,
        info: &TableInfo,
        keys: Option<&KeyRing>,
        cache: BlockCache,
    ) -> Result<Table<E>> {
        let mut table = Table::open(env, path, info.file_no, keys, cache)?.with_seq(info.seq_max);
        table.parts.info.is_cold = info.is_cold;
        Ok(table)
    }

    /// Sets the sequence number of every entry to `seq`, if the table was written before that number was known. Each key has one entry in
    /// such a table.
    pub fn with_seq(mut self, seq: SeqNum) -> Table<E> {
        if self.parts.info.seq_max == SeqNum(0) && seq > SeqNum(0) {
            self.given = Some(seq);
            self.parts.info.give(seq);
        }
        self
    }

    pub(super) fn given(&self) -> Option<SeqNum> {
        self.given
    }

    /// Returns the newest entry of `key` with a sequence number of at most `seq`, tombstones included.
    ///
    /// # Errors
    /// The block cannot be read or is damaged.
    pub fn get(&self, key: &[u8], seq: SeqNum) -> Result<Option<(Tag, Value)>> {
        let hash = hash64(key, 0);
        if self.may_contain_hash(hash) { self.get_hashed(key, hash, seq) } else { Ok(None) }
    }

    /// As [`get`](Self::get), with `hash` = `hash64(key, 0)`. The key has passed the filter.
    #[inline]
    pub(in crate::lsm) fn get_hashed(&self, key: &[u8], hash: u64, seq: SeqNum) -> Result<Option<(Tag, Value)>> {
        let Some((tag, at)) = self.find(key, seq) else { return Ok(None) };
        let bytes = self.block(at, true)?;
        self.search(at, &bytes, key, hash, tag)
    }

    /// Returns the tag to search for, and the block that may hold the newest entry of `key` at or below `seq`.
    #[inline]
    pub(super) fn find(&self, key: &[u8], seq: SeqNum) -> Option<(Tag, usize)> {
        let seq = match self.given {
            None => seq,
            Some(given) if given > seq => return None,
            Some(_) => SeqNum(0),
        };
        let tag = Tag::seek(seq);
        self.parts.index.find(key, tag).map(|at| (tag, at))
    }

    /// Searches block `at`, whose contents are `bytes`, for the first entry of a key at or after a tag. The key comes with its hash.
    #[inline]
    pub(super) fn search(
        &self,
        at: usize,
        bytes: &Bytes,
        key: &[u8],
        hash: u64,
        tag: Tag,
    ) -> Result<Option<(Tag, Value)>> {
        let found = Block::decode(bytes).and_then(|block| block.get(key, hash, tag));
        let found = found.map_err(|damage| self.damaged(at, damage))?;
        let real = |tag: Tag| self.given.map_or(tag, |given| Tag::new(given, tag.kind()));
        Ok(found.map(|(tag, range)| (real(tag), Value::from_block(bytes, range))))
    }

    /// Returns the sequence number of the newest range tombstone over `key` that is visible at `seq`; 0 if there is none.
    #[inline]
    pub(in crate::lsm) fn cover(&self, key: &[u8], seq: SeqNum) -> SeqNum {
        self.parts.ranges.as_ref().map_or(SeqNum(0), |ranges| ranges.newest(key, seq))
    }

    /// Returns the range tombstones.
    pub(in crate::lsm) fn ranges(&self) -> Option<&Arc<RangeTombstones>> {
        self.parts.ranges.as_ref()
    }

    /// Returns false if the filter rules out `key`.
    pub fn may_contain(&self, key: &[u8]) -> bool {
        self.may_contain_hash(hash64(key, 0))
    }

    /// As [`may_contain`](Self::may_contain), for a key with `hash` = `hash64(key, 0)`.
    #[inline]
    pub(in crate::lsm) fn may_contain_hash(&self, hash: u64) -> bool {
        self.parts.filter.as_ref().is_none_or(|filter| filter.may_contain(hash))
    }

    /// Starts to load the part of the filter for `hash` into the processor's cache.
    #[inline]
    pub(in crate::lsm) fn warm_filter(&self, hash: u64) {
        self.parts.filter.iter().for_each(|filter| filter.warm(hash));
    }

    /// Returns the shard hint of the calling thread.
    #[inline]
    pub(in crate::lsm) fn lane(&self) -> usize {
        self.env.lane()
    }

    /// Returns a cursor. With `fill_cache` it offers the blocks that it reads to the cache.
    pub fn iter(self: &Arc<Self>, fill_cache: bool) -> TableIterator<E> {
        TableIterator::new(self.clone(), fill_cache)
    }

    /// Returns the description of the table.
    pub fn info(&self) -> &TableInfo {
        &self.parts.info
    }

    /// Returns when the table's values expire; `None` if none does, or if the table does not record it.
    pub fn expiries(&self) -> Option<Expiries> {
        self.parts.expiries
    }

    /// Returns the approximate number of bytes in older tables that the entries hid when the table was written; 0 if unknown.
    pub(in crate::lsm) fn hidden_bytes(&self) -> u64 {
        self.parts.hidden_bytes
    }

    /// Returns the latest expiry time of its values and of its tombstones for expired values, or 0 if there are none.
    pub(in crate::lsm) fn last_expiry(&self) -> u64 {
        self.parts.expiries.map_or(0, |expiries| expiries.last).max(self.parts.last_expired)
    }

    /// Returns the position of the block that may hold `key`, according to filter and index.
    pub(in crate::lsm) fn block_of(&self, key: &[u8]) -> Option<BlockHandle> {
        let at = if self.may_contain(key) { self.index().find(key, Tag::seek(SeqNum::MAX)) } else { None };
        at.map(|at| self.index().block(at))
    }

    /// Starts to read a block from the device, unless it is cached. Returns false while a lookup in it would wait.
    pub(in crate::lsm) fn prefetch(&self, block: BlockHandle) -> bool {
        self.cached(block, false).is_some() || self.file.prefetch(block.offset, block.end())
    }

    /// Returns the file's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the memory of index and filter in bytes.
    pub fn pinned_bytes(&self) -> u64 {
        (self.parts.index.bytes() + self.parts.filter.as_ref().map_or(0, Filter::bytes)) as u64
    }

    /// Reads the whole file again and checks everything: checksums, order, counts, filter, index.
    ///
    /// # Errors
    /// The first damage, with file and offset.
    pub fn verify(&self) -> Result<TableInfo> {
        self.verify_paced(&mut |_| Ok(()))
    }

    /// As [`verify`](Self::verify). `before` gets the end of each data block before its read, and may delay or end the check.
    pub(in crate::lsm) fn verify_paced(&self, before: &mut dyn FnMut(u64) -> Result<()>) -> Result<TableInfo> {
        let (file, path) = (&self.file, self.path.as_path());
        let (footer, footer_offset) = self.mark.watched(0, || read_footer(file, path, self.parts.info.file_no))?;
        let header = read_key_header(file, path, &footer, footer_offset)?;
        if header.as_ref() != self.key.as_ref().map(FileKey::header) {
            return Err(Error::corruption(path, footer_offset, "the table has another key than when it was opened"));
        }
        let mut parts = read_parts(file, path, &footer, footer_offset, self.seal())?;
        let mut seen = Seen { info: None, last: None, values: Uses::default(), expiring: Sample::default() };
        for at in 0..parts.index.len() {
            let handle = parts.index.block(at);
            before(handle.end())?;
            let stored = self.mark.watched(handle.offset, || read(file, path, handle))?;
            let unsealed = self.seal().unseal_owned(stored, handle.offset);
            let checked = unsealed.and_then(|bytes| seen.check_block(&parts, at, &bytes));
            checked.map_err(|damage| Error::corruption(path, handle.offset, damage))?;
        }
        if let (Some(info), Some(ranges)) = (&mut seen.info, &parts.ranges) {
            let seqs = || ranges.all().iter().map(|one| one.seq);
            info.seq_min = seqs().fold(info.seq_min, SeqNum::min);
            info.seq_max = seqs().fold(info.seq_max, SeqNum::max);
            info.ranges = Some(ranges.info());
        }
        if let Some(info) = &mut seen.info {
            info.values = seen.values.to_vec();
        }
        let says_when = parts.expiries.is_none() || parts.expiries == seen.expiring.finish();
        let as_stored = says_when && seen.info.as_ref() == Some(&parts.info);
        if let Some(given) = self.given {
            parts.info.give(given);
        }
        parts.info.is_cold = self.parts.info.is_cold;
        if !as_stored || parts.info != self.parts.info {
            let damage = "the footer's counts or keys are not those of the data";
            return Err(Error::corruption(&self.path, self.footer_offset, damage));
        }
        Ok(parts.info)
    }

    /// Returns the total length of the blocks that hold only keys from `begin` up to but not including `end`. An empty `end` means no upper
    /// bound.
    pub(in crate::lsm) fn bytes_between(&self, begin: &[u8], end: &[u8]) -> u64 {
        let (index, newest) = (self.index(), Tag::seek(SeqNum::MAX));
        let first = match begin <= self.info().smallest.0.as_slice() {
            true => 0,
            false => index.find(begin, newest).map_or(index.len(), |mixed| mixed + 1),
        };
        let behind = if end.is_empty() { None } else { index.find(end, newest) }.unwrap_or(index.len());
        if first >= behind {
            return 0;
        }
        let last = index.block(behind - 1);
        last.offset + last.bytes - index.block(first).offset
    }

    pub(super) fn index(&self) -> &Index {
        &self.parts.index
    }

    /// Returns block `at` from the cache or the file. With `fill_cache` the access is counted and the block is cached.
    pub(super) fn block(&self, at: usize, fill_cache: bool) -> Result<Bytes> {
        let handle = self.parts.index.block(at);
        if let Some(block) = self.cached(handle, fill_cache) {
            return Ok(block);
        }
        self.read_block(at, fill_cache)
    }

    /// Returns block `at` from the file.
    pub(super) fn read_block(&self, at: usize, fill_cache: bool) -> Result<Bytes> {
        let handle = self.parts.index.block(at);
        let stored = self.read_stored(handle)?;
        let block = self.seal().unseal_owned(stored, handle.offset).or_else(|_| self.read_again(at))?;
        self.offer(handle, fill_cache, &block);
        Ok(block)
    }

    /// Reads block `at` from the device, after it has failed its check. A cable or a controller may have changed a bit on its way.
    #[cold]
    fn read_again(&self, at: usize) -> Result<Bytes> {
        let handle = self.parts.index.block(at);
        evict_around(&self.file, handle.offset..handle.end());
        let stored = self.read_stored(handle)?;
        self.seal().unseal_owned(stored, handle.offset).map_err(|damage| self.damaged(at, damage))
    }

    /// Reads the first block from the device, to see whether that answers.
    pub(in crate::lsm) fn probe(&self) {
        let handle = self.parts.index.block(0);
        self.file.evict(0, handle.end().next_multiple_of(64 << 10));
        // Ignore the result: readers and the scrub report errors.
        let _ = self.mark.watched(0, || read(&self.file, &self.path, handle));
    }

    pub(super) fn cached(&self, handle: BlockHandle, fill_cache: bool) -> Option<Bytes> {
        let file_no = self.parts.info.file_no;
        if fill_cache {
            self.cache.get_on(self.lane(), file_no, handle.offset)
        } else {
            self.cache.peek(file_no, handle.offset)
        }
    }

    /// Removes the table's blocks from the cache, since the table will not be read again.
    pub(in crate::lsm) fn forget_blocks(&self) {
        let index = &self.parts.index;
        (0..index.len()).for_each(|at| self.cache.forget(self.parts.info.file_no, index.block(at).offset));
    }

    fn offer(&self, handle: BlockHandle, fill_cache: bool, block: &Bytes) {
        if fill_cache {
            self.cache.insert(self.parts.info.file_no, handle.offset, block.clone());
        }
    }

    /// Reads a range of data blocks in stored form.
    pub(super) fn read_stored(&self, stretch: BlockHandle) -> Result<Vec<u8>> {
        let mut stored = Vec::new();
        self.read_stored_into(stretch, &mut stored)?;
        Ok(stored)
    }

    /// As [`read_stored`](Self::read_stored), but reuses the buffer `stored`.
    pub(super) fn read_stored_into(&self, stretch: BlockHandle, stored: &mut Vec<u8>) -> Result<()> {
        self.cache.count_read(stretch.bytes);
        self.mark.read(&self.file, stretch.offset..stretch.end(), || read_into(&self.file, &self.path, stretch, stored))
    }

    /// Checks and decodes block `at` from its bytes in the file, `stored`. With `fill_cache` the block is cached.
    pub(super) fn decode(&self, at: usize, stored: &[u8], fill_cache: bool) -> Result<Bytes> {
        let handle = self.parts.index.block(at);
        let block = self.seal().unseal(stored, handle.offset).or_else(|_| self.read_again(at))?;
        self.offer(handle, fill_cache, &block);
        Ok(block)
    }

    /// Returns the seal of the table's blocks.
    fn seal(&self) -> Seal<'_> {
        seal_of(&self.env, self.parts.info.file_no, self.key.as_ref())
    }

    pub(super) fn reached(&self, mark: &'static str) {
        self.env.reached(mark);
    }

    /// Reports damage in block `at`.
    pub(super) fn damaged(&self, at: usize, damage: Damage) -> Error {
        self.mark.note(Error::corruption(&self.path, self.parts.index.block(at).offset, damage))
    }
}

impl<E: Env> fmt::Debug for Table<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Table").field("path", &self.path).field("info", &self.parts.info).finish_non_exhaustive()
    }
}

/// Reads a range of the file. Its length was checked against the file's, so the allocation is bounded.
fn read(file: &impl DiskFile, path: &Path, stretch: BlockHandle) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    read_into(file, path, stretch, &mut bytes)?;
    Ok(bytes)
}

fn read_into(file: &impl DiskFile, path: &Path, stretch: BlockHandle, bytes: &mut Vec<u8>) -> Result<()> {
    let len =
        usize::try_from(stretch.bytes).map_err(|_| Error::corruption(path, stretch.offset, "impossible length"))?;
    if bytes.capacity() < len {
        *bytes = vec![0; len];
    }
    bytes.resize(len, 0);
    match file.read_exact_at(bytes, stretch.offset) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(Error::corruption(path, stretch.offset, "the file ends within this block"))
        }
        Err(error) => Err(Error::io("read", path, error)),
    }
}

/// Returns the seal for the blocks of table `file_no`.
fn seal_of<'a, E: Env>(env: &E, file_no: u64, key: Option<&'a FileKey>) -> Seal<'a> {
    let seal = Seal::new(file_no, key);
    planted!(env, "encryption_tag_unchecked" => if key.is_some() { return Seal { checks: false, ..seal } });
    planted!(env, "block_crc_unchecked" => if key.is_none() { return Seal { checks: false, ..seal } });
    seal
}

/// Reads and checks the footer. Returns it with its offset.
fn read_footer(file: &impl DiskFile, path: &Path, file_no: u64) -> Result<(Footer, u64)> {
    let file_bytes = file.len().map_err(|error| Error::io("read the length of", path, error))?;
    let offset = file_bytes
        .checked_sub(FOOTER_BYTES as u64)
        .ok_or_else(|| Error::corruption(path, 0, "the file is shorter than a footer"))?;
    let footer = read(file, path, BlockHandle { offset, bytes: FOOTER_BYTES as u64 })?;
    let footer =
        Footer::decode(&footer, file_no, file_bytes).map_err(|damage| Error::corruption(path, offset, damage))?;
    Ok((footer, offset))
}

fn read_key_header(
    file: &impl DiskFile,
    path: &Path,
    footer: &Footer,
    footer_offset: u64,
) -> Result<Option<KeyHeader>> {
    let Some(handle) = footer.key_header(footer_offset) else { return Ok(None) };
    let header = KeyHeader::decode(&read(file, path, handle)?, footer.file_no);
    header.map(Some).map_err(|damage| Error::corruption(path, handle.offset, damage))
}

/// Reads and checks everything but footer, key header and data blocks.
fn read_parts(file: &impl DiskFile, path: &Path, footer: &Footer, footer_offset: u64, seal: Seal<'_>) -> Result<Parts> {
    let part = |handle: BlockHandle| {
        let unsealed = seal.unseal_owned(read(file, path, handle)?, handle.offset);
        unsealed.map_err(|damage| Error::corruption(path, handle.offset, damage))
    };
    let at = |handle: BlockHandle| move |damage: Damage| Error::corruption(path, handle.offset, damage);
    let properties = Properties::decode(&part(footer.properties)?).map_err(at(footer.properties))?;
    let index = Index::decode(part(footer.index)?, footer.data_bytes).map_err(at(footer.index))?;
    let largest = (&properties.largest.0[..], properties.largest.1);
    if index.len() as u64 != footer.blocks || !index.covers(index.len() - 1, largest.0, largest.1) {
        return Err(at(footer.index)("the index contradicts footer or properties"));
    }
    let filter = match footer.filter.bytes {
        0 => None,
        _ => Some(Filter::decode(part(footer.filter)?).map_err(at(footer.filter))?),
    };
    let ranges = match footer.range_tombstones.bytes {
        0 => None,
        _ => {
            let handle = footer.range_tombstones;
            let fragments = ranges::decode(&part(handle)?).map_err(at(handle))?;
            let seqs = footer.seq_min..=footer.seq_max;
            if fragments.iter().flat_map(|fragment| &fragment.seqs).any(|seq| !seqs.contains(seq)) {
                return Err(at(handle)("a range tombstone contradicts the footer's sequence numbers"));
            }
            set_of(&fragments).map(Arc::new)
        }
    };
    let (file_bytes, key_id) = (footer_offset + FOOTER_BYTES as u64, seal.key.map_or(0, |key| key.header().key_id));
    let (expiries, hidden_bytes, last_expired) =
        (properties.expiries, properties.hidden_bytes, properties.last_expired);
    let info = footer.info(file_bytes, key_id, properties, ranges.as_ref().map(|ranges| ranges.info()));
    Ok(Parts { info, index, filter, ranges, expiries, hidden_bytes, last_expired })
}

/// The state of a verification.
struct Seen {
    info: Option<TableInfo>,
    last: Option<(Vec<u8>, Tag)>,
    values: Uses,
    expiring: Sample,
}

impl Seen {
    fn check_block(&mut self, parts: &Parts, at: usize, bytes: &[u8]) -> Result<(), Damage> {
        let block = Block::decode(bytes)?;
        block.check()?;
        let mut key = Vec::new();
        for entry in 0..block.len() {
            let (tag, value) = block.read(entry, &mut key)?;
            if self.last.as_ref().is_some_and(|(last, last_tag)| compare((last, *last_tag), (&key, tag)).is_ge()) {
                return Err("the block's entries are not after those of the block before");
            }
            if !parts.index.covers(at, &key, tag) || (at > 0 && parts.index.covers(at - 1, &key, tag)) {
                return Err("the index leads elsewhere for an entry of this block");
            }
            if parts.filter.as_ref().is_some_and(|filter| !filter.may_contain(hash64(&key, 0))) {
                return Err("the filter denies a key of this block");
            }
            self.values.count(tag, &bytes[value.clone()])?;
            if matches!(tag.kind(), ValueKind::PutTtl | ValueKind::PutTtlRef) {
                self.expiring.note(&bytes[value.clone()]);
            }
            self.count(parts, &key, tag, value.len());
            self.last = Some((key.clone(), tag));
        }
        Ok(())
    }

    fn count(&mut self, parts: &Parts, key: &[u8], tag: Tag, value_len: usize) {
        let info = self.info.get_or_insert_with(|| TableInfo {
            file_no: parts.info.file_no,
            file_bytes: parts.info.file_bytes,
            entries: 0,
            tombstones: 0,
            raw_bytes: 0,
            smallest: (key.to_vec(), tag),
            largest: (Vec::new(), tag),
            seq_min: tag.seq(),
            seq_max: tag.seq(),
            ranges: None,
            is_cold: false,
            key_id: parts.info.key_id,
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

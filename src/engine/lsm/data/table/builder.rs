//! [`TableBuilder`]: writes one table from entries in order.
//!
//! Flushes and compactions use it on their background thread.
//!
//! - Entries come in strictly ascending internal key order (asserted). Keys and values are within `base::limits`. Range
//!   tombstones come in order of their keys.
//! - Bytes go to the file in order, through one buffer. Nothing is written twice.
//! - [`TableBuilder::finish`] returns once the file is synced. The caller must sync the directory before anything
//!   refers to the table.
//! - After an error every call returns the same error, and the caller abandons the file.
//!
//! A block ends when it is full, or when the next entry would put it more than 25% over its target size. A jumbo entry
//! (over 64 KiB) gets its own block. A block's separator (its index key) cannot be chosen until the next key arrives.

use super::block::{BlockBuilder, entry_bytes_max};
use super::compress::Backoff;
use super::format::{
    BlockHandle, FOOTER_BYTES, Footer, FormatVersion, Properties, Seal, prefix_hash, put_prefix_filter,
};
use super::index::{separator, sole_tag};
use super::lost::{self, LostRange};
use super::partition::{IndexWriter, PartitionLimits, put_top_index};
use super::{TableInfo, TableOptions};
use crate::base::concat_map::ConcatMap;
use crate::base::hash::hash64;
use crate::base::key::{SeqNum, Tag, ValueKind, compare};
use crate::base::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::base::{Error, Result};
use crate::lsm::config::knobs;
use crate::lsm::config::options::Compression;
use crate::lsm::config::prefix_filter::PrefixFilter;
use crate::lsm::data::ranges::RangeInfo;
use crate::lsm::data::ranges::format::Fragment;
use crate::lsm::data::ttl::expiries::Sample;
use crate::lsm::data::ttl::format::decode;
use crate::lsm::data::values::Uses;
use crate::lsm::files::crypt::{FileKey, FileKind};
use crate::lsm::files::file_writer::{Drain, write_out};
use crate::lsm::reads::cache::BlockCache;
use aidb_env::planted;
use aidb_env::{Env, File, OpenMode, SyncKind, threads};
use std::mem::take;
use std::path::{Path, PathBuf};

/// Entry offsets are 16 bits wide, so an entry larger than this needs its own block.
const JUMBO_BYTES_MIN: usize = 64 * 1024;

/// Writes one table, entry by entry.
pub struct TableBuilder {
    env: Env,
    file: File,
    /// True when overwriting an existing file, which may need to be truncated afterwards.
    is_reused: bool,
    path: PathBuf,
    file_no: u64,
    key: Option<FileKey>,
    options: TableOptions,
    /// The block cache to warm with new blocks, until it runs out of room or holds the given number of bytes.
    cache: Option<(BlockCache, u64)>,
    keyspace: Option<(u32, String)>,
    ingested_after: Option<SeqNum>,
    prefix_filter: Option<PrefixFilter>,
    failed: Option<Error>,
    /// Sealed blocks that are not written yet, and their offset in the file.
    buffer: Vec<u8>,
    buffer_offset: u64,
    block: BlockBuilder,
    payload: Vec<u8>,
    index: IndexWriter,
    /// The end offset of the last finished block, if it is still waiting for its index entry.
    unindexed_end: Option<u64>,
    /// True if the block that is waiting for its index entry holds a single jumbo entry.
    is_jumbo: bool,
    smallest: Option<(Vec<u8>, Tag)>,
    last_key: Vec<u8>,
    last_tag: Tag,
    entries: u64,
    tombstones: u64,
    raw_bytes: u64,
    seq_min: SeqNum,
    seq_max: SeqNum,
    ranges: Vec<Fragment>,
    lost: Vec<LostRange>,
    expiring: Sample,
    values: Uses,
    hidden_bytes: u64,
    last_expired: u64,
    backoff: Backoff,
}

impl TableBuilder {
    /// Creates the file at `path`, which must not exist. The caller syncs the directory.
    ///
    /// # Errors
    /// The file exists or cannot be created.
    ///
    /// # Panics
    /// If `options` are outside their ranges.
    pub fn create(env: &Env, path: &Path, file_no: u64, options: TableOptions) -> Result<TableBuilder> {
        TableBuilder::open(env, path, file_no, options, OpenMode::CreateNew)
    }

    /// Like [`create`](Self::create), but overwrites an existing file and reuses its space.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub(in crate::lsm) fn reuse(env: &Env, path: &Path, file_no: u64, options: TableOptions) -> Result<TableBuilder> {
        TableBuilder::open(env, path, file_no, options, OpenMode::ReadWrite)
    }

    fn open(env: &Env, path: &Path, file_no: u64, options: TableOptions, mode: OpenMode) -> Result<TableBuilder> {
        options.check();
        let keys = options.encryption.as_ref();
        planted!("encryption_table_plain" => let keys = None);
        let key = FileKey::create(env, keys, FileKind::Table, file_no);
        let file = env.disk().open(path, mode).map_err(|error| Error::io("create", path, error))?;
        Ok(TableBuilder {
            env: env.clone(),
            file,
            is_reused: mode == OpenMode::ReadWrite,
            path: path.to_path_buf(),
            file_no,
            key,
            index: IndexWriter::new(options.filter_bits_per_key),
            options,
            cache: None,
            keyspace: None,
            ingested_after: None,
            prefix_filter: None,
            failed: None,
            buffer: Vec::new(),
            buffer_offset: 0,
            block: BlockBuilder::default(),
            payload: Vec::new(),
            unindexed_end: None,
            is_jumbo: false,
            smallest: None,
            last_key: Vec::new(),
            last_tag: Tag::seek(SeqNum::MAX),
            entries: 0,
            tombstones: 0,
            raw_bytes: 0,
            seq_min: SeqNum::MAX,
            seq_max: SeqNum(0),
            ranges: Vec::new(),
            lost: Vec::new(),
            expiring: Sample::default(),
            values: Uses::default(),
            hidden_bytes: 0,
            last_expired: 0,
            backoff: Backoff::default(),
        })
    }

    /// Records roughly how many bytes of older versions this table's entries shadow.
    pub(in crate::lsm) fn set_hidden_bytes(&mut self, bytes: u64) {
        self.hidden_bytes = bytes;
    }

    /// Adds blocks to `cache` until it holds `bytes_max`, which saves the first readers from loading them.
    pub(in crate::lsm) fn warm(&mut self, cache: &BlockCache, bytes_max: u64) {
        self.cache = Some((cache.clone(), bytes_max));
    }

    /// Partitions the index and filter if their combined size exceeds `whole_bytes_max`. Releases before 0.2.0 cannot
    /// read partitioned tables.
    ///
    /// # Panics
    /// If there are entries already.
    pub fn partition_above(&mut self, whole_bytes_max: usize) {
        assert_eq!(self.entries, 0, "the limit is set before the first entry");
        let partition_bytes = knobs::PARTITION_BYTES.get();
        self.index.limits = Some(PartitionLimits { whole_bytes_max, partition_bytes });
    }

    /// Returns true if the table is partitioned. [`finish`](Self::finish) never changes the answer.
    pub(in crate::lsm) fn is_partitioned(&self) -> bool {
        self.index.is_partitioned()
    }

    /// Returns the memory used by the index and filter under construction, in bytes.
    pub(in crate::lsm) fn memory_bytes(&self) -> u64 {
        self.index.memory_bytes() as u64
    }

    /// Sets the keyspace of the entries, if it is not the default one.
    pub fn set_keyspace(&mut self, number: u32, name: &str) {
        self.keyspace = (number != 0).then(|| (number, name.to_owned()));
    }

    /// Adds key prefixes to the table's Bloom filter, if it has one.
    pub(in crate::lsm) fn set_prefix_filter(&mut self, filter: Option<PrefixFilter>) {
        assert_eq!(self.entries, 0, "the prefix filter is set before the first entry");
        if self.options.filter_bits_per_key > 0 {
            self.prefix_filter = filter;
        }
    }

    /// Marks the table as ingested. Its entries are stored with sequence number 0 and later assigned one above `seq`.
    pub fn set_ingested_after(&mut self, seq: SeqNum) {
        self.ingested_after = Some(seq);
    }

    /// Adds an entry.
    ///
    /// # Errors
    /// A block could not be written; this and every later call return the same error.
    ///
    /// # Panics
    /// If the entry does not follow the last one, or if key or value exceed `base::limits`.
    pub fn add(&mut self, key: &[u8], tag: Tag, value: &[u8]) -> Result<()> {
        assert!(
            key.len() <= KEY_BYTES_MAX && value.len() <= VALUE_BYTES_MAX,
            "the key or value exceeds its size limit"
        );
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }

        let new_key = self.entries == 0 || self.last_key != key;
        if self.entries == 0 {
            self.smallest = Some((key.to_vec(), tag));
        } else {
            let order = compare((&self.last_key, self.last_tag), (key, tag));
            assert!(
                order.is_lt(),
                "keys out of order in table {}: {key:?} {tag:?} after {:?}",
                self.file_no,
                self.last_tag
            );
        }

        let entry_bytes = entry_bytes_max(key, value);
        let jumbo = entry_bytes > JUMBO_BYTES_MIN;
        let bytes_max = (self.options.block_bytes / 4 * 5).min(JUMBO_BYTES_MIN);
        let would_overflow = |bytes: usize| bytes + entry_bytes > bytes_max;

        // The first check is cheap and usually avoids the key comparison in the second.
        let full = would_overflow(self.block.bytes_with_prefix(0)) && would_overflow(self.block.bytes_if_added(key));
        if !self.block.is_empty() && (jumbo || full) {
            self.finish_block()?;
        }

        self.index_block(Some((key, tag)));
        let hash = hash64(key, 0);
        if new_key {
            // Add the prefix first. A new partition repeats the last hash, so that must be the key's.
            let prefix = self.prefix_filter.and_then(|filter| filter.new_prefix(&self.last_key, key));
            planted!("prefix_filter_omits_tombstones" => let prefix =
                if tag.kind() == ValueKind::Delete { None } else { prefix });
            if let Some(prefix) = prefix {
                self.index.add_key(prefix_hash(prefix));
            }
            self.index.add_key(hash);
        }

        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        self.last_tag = tag;
        self.entries += 1;
        self.tombstones += u64::from(tag.kind() == ValueKind::Delete);
        if matches!(tag.kind(), ValueKind::PutTtl | ValueKind::PutTtlRef) {
            self.expiring.note(value);
        }
        if tag.kind() == ValueKind::Expired {
            self.last_expired = decode(value).map_or(0, |(time, _)| time).max(self.last_expired);
        }

        self.raw_bytes += (key.len() + value.len()) as u64;
        self.seq_min = self.seq_min.min(tag.seq());
        self.seq_max = self.seq_max.max(tag.seq());
        self.values.count(tag, value).map_err(|damage| Error::corruption(&self.path, self.offset(), damage))?;
        if jumbo {
            self.is_jumbo = true;
            self.payload.clear();
            BlockBuilder::single(key, hash, tag, value, &mut self.payload);
            return self.seal_block();
        }
        self.block.add_hashed(key, hash, tag, value);
        if self.block.estimated_bytes() >= self.options.block_bytes { self.finish_block() } else { Ok(()) }
    }

    /// Appends range tombstones. They can be added at any point relative to the point entries.
    ///
    /// # Panics
    /// If they overlap or are out of order.
    pub fn add_ranges(&mut self, fragments: Vec<Fragment>) {
        for fragment in fragments {
            let last = self.ranges.last();
            assert!(
                last.is_none_or(|last| !last.end.is_empty() && last.end <= fragment.begin),
                "{fragment:?} after {last:?}"
            );
            let (newest, oldest) =
                fragment.seqs.first().zip(fragment.seqs.last()).expect("a fragment has a sequence number");
            self.seq_max = self.seq_max.max(*newest);
            self.seq_min = self.seq_min.min(*oldest);
            self.ranges.push(fragment);
        }
    }

    /// Adds lost ranges, which lie beneath the table's entries.
    pub(in crate::lsm) fn add_lost(&mut self, ranges: Vec<LostRange>) {
        for range in ranges {
            self.seq_max = self.seq_max.max(range.seq_max);
            self.seq_min = self.seq_min.min(range.seq_max);
            self.lost.push(range);
        }
    }

    /// Every table needs a point entry, so this gives one that has only ranges a redundant point tombstone at its first
    /// key.
    fn add_placeholder_entry(&mut self) -> Result<()> {
        if let Some(first) = self.lost.first() {
            // A real tombstone would hide the loss, so use the sequence number 0, which readers ignore.
            let key = first.begin.clone();
            let seq_min = self.seq_min;
            self.add(&key, Tag::new(SeqNum(0), ValueKind::Delete), &[])?;
            self.seq_min = seq_min;
            return Ok(());
        }

        let first = self.ranges.first().expect("a table has an entry or a range tombstone");
        let key = first.begin.clone();
        let seq = first.seqs[0];
        self.add(&key, Tag::new(seq, ValueKind::Delete), &[])
    }

    /// Returns the number of entries so far.
    pub fn entries(&self) -> u64 {
        self.entries
    }

    /// Returns the approximate length of the file if it were finished here.
    pub fn estimated_bytes(&self) -> u64 {
        self.offset() + (self.block.estimated_bytes() + self.index.stored_bytes() + FOOTER_BYTES) as u64
    }

    /// Returns the last key added.
    pub fn last_key(&self) -> Option<(&[u8], Tag)> {
        (self.entries > 0).then_some((&self.last_key, self.last_tag))
    }

    /// Writes the index, filter, range tombstones and footer, and then syncs the file.
    ///
    /// # Errors
    /// The file could not be written or synced. Its contents are then unknown, and the caller must remove it.
    ///
    /// # Durability
    /// Once this returns, the file's contents survive a power loss. The caller must still sync the directory.
    ///
    /// # Panics
    /// If there are no entries and no range tombstones.
    pub fn finish(mut self) -> Result<TableInfo> {
        if self.entries == 0 {
            self.add_placeholder_entry()?;
        }
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }

        self.finish_block()?;
        self.index_block(None);
        let data_bytes = self.offset();
        let bits_per_key = self.options.filter_bits_per_key;
        let blocks = self.index.blocks() as u64;
        let (filter, index) = if self.is_partitioned() { self.put_partitions()? } else { self.put_filter_and_index() };
        let range_tombstones = match self.ranges.is_empty() && self.lost.is_empty() {
            true => BlockHandle { offset: self.offset(), bytes: 0 },
            false => self.put_meta_block(|builder, out| lost::encode_block(out, &builder.lost, &builder.ranges)),
        };
        let smallest = self.smallest.take().expect("set with the first entry");
        let largest = (take(&mut self.last_key), self.last_tag);
        let keyspace = self.keyspace.take();
        let ingested_after = self.ingested_after;
        let values = self.values.to_vec();
        let expiries = take(&mut self.expiring).finish();
        // Tombstones over a lost range cannot be dropped, so counting them would have the table rewritten forever.
        let hidden_bytes = if self.lost.is_empty() { self.hidden_bytes } else { 0 };
        let last_expired = self.last_expired;
        let parts =
            Properties { smallest, largest, keyspace, ingested_after, values, expiries, hidden_bytes, last_expired };
        let properties = self.put_meta_block(|builder, out| {
            parts.encode(out);
            if let Some(filter) = builder.prefix_filter {
                put_prefix_filter(out, filter);
            }
        });
        let footer = Footer {
            file_no: self.file_no,
            data_bytes,
            filter,
            index,
            range_tombstones,
            properties,
            entries: self.entries,
            tombstones: self.tombstones,
            raw_bytes: self.raw_bytes,
            seq_min: self.seq_min,
            seq_max: self.seq_max,
            blocks,
            filter_bits_per_key: u32::from(bits_per_key),
            encrypted: self.key.is_some(),
        };

        let key_header = self.key.as_ref().map(FileKey::header);
        self.buffer.extend(key_header.iter().concat_map(|header| header.encode(self.file_no)));
        let key_id = key_header.map_or(0, |header| header.key_id);
        let offset = self.offset();
        footer.encode_as(FormatVersion::of(footer.encrypted, self.is_partitioned()), &mut self.buffer, offset);
        self.write_out(Drain::All)?;
        if self.is_reused {
            self.file.truncate(self.offset()).map_err(|error| Error::io("cut", &self.path, error))?;
        }

        let info = footer.info(self.offset(), key_id, parts, lost::summary(RangeInfo::of(&self.ranges), &self.lost));
        planted!("table_not_synced" => return Ok(info));
        self.file.sync(SyncKind::All).map_err(|error| Error::io("sync", &self.path, error))?;
        Ok(info)
    }

    /// Closes and removes the file.
    ///
    /// # Errors
    /// The file could not be removed.
    pub fn abandon(self) -> Result<()> {
        let TableBuilder { env, file, path, .. } = self;
        drop(file);
        env.disk().remove(&path).map_err(|error| Error::io("remove", &path, error))
    }

    /// Returns the offset of the next sealed block.
    fn offset(&self) -> u64 {
        self.buffer_offset + self.buffer.len() as u64
    }

    /// Seals the current block, if it has entries.
    fn finish_block(&mut self) -> Result<()> {
        if self.block.is_empty() {
            return Ok(());
        }
        self.payload.clear();
        self.block.finish(&mut self.payload);
        self.cache = self
            .cache
            .take()
            .filter(|(cache, bytes_max)| cache.insert_if_room(self.file_no, self.offset(), &self.payload, *bytes_max));
        self.seal_block()
    }

    /// Seals the data block in `payload`.
    fn seal_block(&mut self) -> Result<()> {
        assert!(self.unindexed_end.is_none(), "the previous block has a separator");
        let offset = self.offset();
        let seal = Seal::new(self.file_no, self.key.as_ref());
        seal.seal(&mut self.buffer, offset, self.backoff.choose(self.options.compression), &self.payload);
        self.backoff.note(self.payload.len(), self.offset() - offset);
        self.unindexed_end = Some(self.offset());
        threads::share_cpu();
        // Release the extra capacity that a jumbo value may have left behind.
        self.payload.shrink_to(knobs::WRITE_BUFFER_BYTES.get());
        self.write_out(Drain::IfFull)
    }

    /// Adds the last finished block to the index. `next` is the following entry, or `None` at the end of the table.
    fn index_block(&mut self, next: Option<(&[u8], Tag)>) {
        let Some(end) = self.unindexed_end.take() else { return };
        let last = (&self.last_key[..], self.last_tag);
        let is_sole = take(&mut self.is_jumbo) && last.1 >= sole_tag() && next.is_none_or(|next| next.0 != last.0);
        let (key, tag) = if is_sole { (last.0, sole_tag()) } else { next.map_or(last, |next| separator(last, next)) };
        match next {
            Some(_) => self.index.add_block(key, tag, end),
            None => self.index.add_last_block(key, tag, end),
        }
    }

    /// Writes an unpartitioned filter and index, and returns their positions.
    fn put_filter_and_index(&mut self) -> (BlockHandle, BlockHandle) {
        let filter = match self.options.filter_bits_per_key {
            0 => BlockHandle { offset: self.offset(), bytes: 0 },
            bits_per_key => self.put_meta_block(|builder, out| builder.index.filter.finish(bits_per_key, out)),
        };
        (filter, self.put_meta_block(|builder, out| builder.index.index.finish(out)))
    }

    /// Writes the partitions and the top index, and returns their positions.
    fn put_partitions(&mut self) -> Result<(BlockHandle, BlockHandle)> {
        let offset = self.offset();
        let partitions = self.index.take_partitions();
        let mut ends = Vec::with_capacity(partitions.len());
        for partition in &partitions {
            ends.push(self.put_meta_block(|_, out| out.extend_from_slice(&partition.payload)).end());
            self.write_out(Drain::IfFull)?;
        }

        let all = BlockHandle { offset, bytes: self.offset() - offset };
        Ok((all, self.put_meta_block(|_, out| put_top_index(out, &partitions, &ends))))
    }

    /// Appends the bytes that `fill` writes as an uncompressed metadata block.
    fn put_meta_block(&mut self, fill: impl FnOnce(&TableBuilder, &mut Vec<u8>)) -> BlockHandle {
        let mut payload = take(&mut self.payload);
        payload.clear();
        fill(self, &mut payload);
        let offset = self.offset();
        Seal::new(self.file_no, self.key.as_ref()).seal(&mut self.buffer, offset, Compression::None, &payload);
        BlockHandle { offset, bytes: self.offset() - offset }
    }

    /// Writes the buffer to the file.
    fn write_out(&mut self, drain: Drain) -> Result<()> {
        let written = write_out(&self.file, &self.path, &mut self.buffer, &mut self.buffer_offset, drain);
        written.inspect_err(|error| self.failed = Some(error.clone()))
    }
}

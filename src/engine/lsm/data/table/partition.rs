//! Partitioned indexes and filters, which readers load on demand through the block cache.
//!
//! An unpartitioned (*whole*) table has a single [`TablePartition`], which stays in memory and takes about 2% of the
//! file size. A *partitioned* table only keeps its [`TopIndex`] in memory, which is a hundred times smaller. Each
//! partition holds both the index and the filter for its blocks, so a lookup needs one partition and one block. See
//! [`mod@format`](super::format) for the encoding.
//!
//! [`IndexWriter`] starts every table unpartitioned and switches once the index and filter exceed their limit.
//!
//! - Blocks are numbered across the whole table, not per partition.
//! - A partition uses its last block's separator.
//! - A partition's filter contains every key in its blocks, even one whose newer versions are in the previous
//!   partition.
//!
//! `Table::verify` checks all three.
//!
//! Source: RocksDB, "Partitioned Index Filters".

use super::filter::{Filter, FilterBuilder};
use super::format::{BlockHandle, Damage, Footer};
use super::index::{Index, IndexBuilder, column};
use crate::base::coding::{Decoder, get_u32, put_u32, put_u64};
use crate::base::key::Tag;
use crate::lsm::config::knobs;
use crate::lsm::reads::cache::Charge;
use bytes::Bytes;
use std::mem::take;
use std::ops::Range;

/// A loaded partition's memory overhead, excluding its arrays.
const OVERHEAD_BYTES: usize = 320;
/// Extra bytes per partition in the top index: its data end offset and its cumulative block count.
const TOP_ENTRY_BYTES: usize = 8 + 4;

/// The index and filter for a run of consecutive blocks.
pub(super) struct TablePartition {
    index: Index,
    filter: Option<Filter>,
    /// The table-wide number of the partition's first block.
    first: usize,
    /// Accounts for the partition's memory while it is loaded.
    pub(super) charge: Option<Charge>,
}

impl TablePartition {
    /// Creates the single partition of an unpartitioned table.
    pub(super) fn whole(index: Index, filter: Option<Filter>) -> TablePartition {
        TablePartition { index, filter, first: 0, charge: None }
    }

    /// Returns the range of block numbers in this partition.
    #[inline]
    pub(super) fn blocks(&self) -> Range<usize> {
        self.first..self.first + self.index.len()
    }

    /// Returns the position of block `at`.
    #[inline]
    pub(super) fn block(&self, at: usize) -> BlockHandle {
        self.index.block(at - self.first)
    }

    /// Like [`Index::find`].
    #[inline]
    pub(super) fn find(&self, key: &[u8], tag: Tag) -> Option<usize> {
        Some(self.first + self.index.find(key, tag)?)
    }

    /// Returns the index, and the position of block `at` in it.
    #[inline]
    pub(super) fn separator(&self, at: usize) -> (&Index, usize) {
        (&self.index, at - self.first)
    }

    pub(super) fn filter(&self) -> Option<&Filter> {
        self.filter.as_ref()
    }

    /// Returns false if the filter rules out `hash`.
    #[inline]
    pub(super) fn may_contain(&self, hash: u64) -> bool {
        self.filter.as_ref().is_none_or(|filter| filter.may_contain(hash))
    }

    /// Like [`Filter::warm`].
    #[inline]
    pub(super) fn warm_filter(&self, hash: u64) {
        if let Some(filter) = &self.filter {
            filter.warm(hash);
        }
    }

    /// Returns the memory used by the index and filter, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.index.bytes() + self.filter.as_ref().map_or(0, Filter::bytes)
    }

    /// Returns the total memory usage in bytes, including overhead.
    pub(super) fn loaded_bytes(&self) -> usize {
        self.bytes() + OVERHEAD_BYTES
    }
}

/// Maps a key or a block number to its partition.
pub(super) struct TopIndex {
    /// An index with one entry per partition.
    pub(super) index: Index,
    data_ends: Vec<u64>,
    block_ends: Vec<u32>,
}

impl TopIndex {
    /// Decodes the unsealed top index of the table with `footer`.
    pub(super) fn decode(bytes: &[u8], footer: &Footer) -> Result<TopIndex, Damage> {
        const WRONG_LENGTH: Damage = "the top index's length does not match its header";
        let (index, rest) = split_at_index_end(bytes).ok_or(WRONG_LENGTH)?;
        let index = Index::decode_between(index, footer.filter.offset, footer.filter.end())?;
        if rest.len() != index.len() * TOP_ENTRY_BYTES {
            return Err(WRONG_LENGTH);
        }

        let mut decoder = Decoder::new(rest);
        let data_ends = column(index.len(), || decoder.u64()).ok_or(WRONG_LENGTH)?;
        let block_ends = column(index.len(), || decoder.u32()).ok_or(WRONG_LENGTH)?;
        let top = TopIndex { index, data_ends, block_ends };

        let is_empty = |number: usize| top.data(number).is_empty() || top.blocks(number).is_empty();
        if (0..top.len()).any(is_empty) {
            return Err("the top index's partitions overlap");
        }

        let last = top.len() - 1;
        if top.data(last).end != footer.data_bytes || top.blocks(last).end as u64 != footer.blocks {
            return Err("the top index does not match the footer");
        }
        Ok(top)
    }

    /// Decodes the unsealed partition `number`.
    pub(super) fn decode_partition(&self, number: usize, bytes: &[u8]) -> Result<TablePartition, Damage> {
        let (index, filter) = split_at_index_end(bytes).ok_or("the partition's length does not match its trailer")?;
        let data = self.data(number);
        let index = Index::decode_between(index, data.start, data.end)?;
        let blocks = self.blocks(number);
        if index.len() != blocks.len() {
            return Err("the partition does not match the top index");
        }

        // Copy the filter, because a slice would keep the encoded index alive too.
        let filter = match filter {
            [] => None,
            filter => Some(Filter::decode(Bytes::copy_from_slice(filter))?),
        };
        Ok(TablePartition { index, filter, first: blocks.start, charge: None })
    }

    /// Returns the number of partitions, at least one.
    pub(super) fn len(&self) -> usize {
        self.index.len()
    }

    /// Returns the partition that lists block `at`.
    pub(super) fn partition_of_block(&self, at: usize) -> usize {
        self.block_ends.partition_point(|end| *end as usize <= at)
    }

    /// Returns the file range that holds the data blocks for partition `number`.
    pub(super) fn data(&self, number: usize) -> Range<u64> {
        number.checked_sub(1).map_or(0, |before| self.data_ends[before])..self.data_ends[number]
    }

    fn blocks(&self, number: usize) -> Range<usize> {
        number.checked_sub(1).map_or(0, |before| self.block_ends[before] as usize)..self.block_ends[number] as usize
    }

    /// Returns the memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.index.bytes() + self.len() * TOP_ENTRY_BYTES
    }

    /// Returns the approximate memory that all partitions take when they are loaded.
    pub(super) fn partition_bytes(&self) -> u64 {
        let stored_bytes = self.index.block(self.len() - 1).end() - self.index.block(0).offset;
        // Loading an index adds an 8-byte head per separator.
        let head_bytes = 8 * self.blocks(self.len() - 1).end;
        stored_bytes + (head_bytes + self.len() * OVERHEAD_BYTES) as u64
    }
}

/// Splits a payload into its index and the rest, using the index length stored in the last four bytes.
fn split_at_index_end(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = bytes.len().checked_sub(4)?;
    bytes[..end].split_at_checked(get_u32(bytes, end)? as usize)
}

fn put_index_end(out: &mut Vec<u8>, index_bytes: usize) {
    put_u32(out, u32::try_from(index_bytes).expect("an index is less than 4 GiB"));
}

/// An encoded partition, buffered until all data blocks have been written.
pub(super) struct FinishedPartition {
    pub(super) payload: Box<[u8]>,
    separator: (Box<[u8]>, Tag),
    data_end: u64,
    block_end: usize,
}

/// Appends the top index for `partitions`. `ends` holds each sealed partition's end offset in the file.
pub(super) fn put_top_index(out: &mut Vec<u8>, partitions: &[FinishedPartition], ends: &[u64]) {
    let mut index = IndexBuilder::default();
    for (partition, end) in partitions.iter().zip(ends) {
        let (key, tag) = &partition.separator;
        index.add(key, *tag, *end);
    }

    let start = out.len();
    index.finish(out);
    let index_bytes = out.len() - start;

    for partition in partitions {
        put_u64(out, partition.data_end);
    }
    for partition in partitions {
        put_u32(out, u32::try_from(partition.block_end).expect("a table has less than 2^32 blocks"));
    }
    put_index_end(out, index_bytes);
}

/// The index size above which a table is partitioned, and the target partition size.
#[derive(Clone, Copy)]
pub(super) struct PartitionLimits {
    pub(super) whole_bytes_max: usize,
    pub(super) partition_bytes: usize,
}

/// Builds a table's index and filter, partitioning them if they grow too large.
#[derive(Default)]
pub(super) struct IndexWriter {
    /// 0 for no filter.
    bits_per_key: u8,
    /// `None` disables partitioning.
    pub(super) limits: Option<PartitionLimits>,
    /// The blocks and keys added since the last finished partition.
    pub(super) index: IndexBuilder,
    pub(super) filter: FilterBuilder,
    /// The cumulative key count after each block. Only tracked while the table may still switch to partitions.
    key_ends: Vec<usize>,
    last_hash: u64,
    is_partitioned: bool,
    partitions: Vec<FinishedPartition>,
    partition_bytes: usize,
}

impl IndexWriter {
    pub(super) fn new(bits_per_key: u8) -> IndexWriter {
        IndexWriter { bits_per_key, ..IndexWriter::default() }
    }

    /// Adds the hash for a user key in the current block.
    #[inline]
    pub(super) fn add_key(&mut self, hash: u64) {
        if self.bits_per_key > 0 {
            self.filter.add(hash);
            self.last_hash = hash;
        }
    }

    /// Adds any block but the last, given its separator and its end offset in the file.
    pub(super) fn add_block(&mut self, key: &[u8], tag: Tag, end: u64) {
        self.index.add(key, tag, end);
        let Some(limits) = self.limits else { return };

        if !self.is_partitioned {
            self.key_ends.push(self.filter.keys());
            if knobs::WHOLE_INDEX_BYTES.record(self.pending_bytes() > limits.whole_bytes_max) {
                self.switch_to_partitions();
            }
        } else if knobs::PARTITION_BYTES.record(self.pending_bytes() >= limits.partition_bytes)
            && knobs::PARTITION_BLOCKS_MIN.is_reached(self.index.len())
        {
            self.finish_partition();
            // The next block may begin with an older version of the last key.
            self.add_key(self.last_hash);
        }
    }

    /// Ends the last block. This never triggers partitioning.
    pub(super) fn add_last_block(&mut self, key: &[u8], tag: Tag, end: u64) {
        self.index.add(key, tag, end);
        if self.is_partitioned {
            self.finish_partition();
        }
    }

    /// Redistributes the blocks added so far into partitions.
    #[cold]
    fn switch_to_partitions(&mut self) {
        self.is_partitioned = true;
        let index = take(&mut self.index);
        let mut hashes = take(&mut self.filter).into_hashes();
        let mut keys = 0;
        for (at, key_end) in take(&mut self.key_ends).into_iter().enumerate() {
            for hash in hashes.by_ref().take(key_end - keys) {
                self.add_key(hash);
            }
            keys = key_end;

            let (key, tag, end) = index.entry(at);
            self.add_block(key, tag, end);
        }
    }

    fn finish_partition(&mut self) {
        let mut payload = Vec::with_capacity(self.pending_bytes() + 4);
        self.index.finish(&mut payload);
        let index_bytes = payload.len();
        if self.bits_per_key > 0 {
            self.filter.finish(self.bits_per_key, &mut payload);
        }

        put_index_end(&mut payload, index_bytes);

        let block_end = self.blocks();
        let (key, tag, data_end) = self.index.entry(self.index.len() - 1);
        self.partition_bytes += payload.len() + key.len();
        let separator = (key.into(), tag);
        self.partitions.push(FinishedPartition { payload: payload.into(), separator, data_end, block_end });

        self.index = IndexBuilder::default();
        self.filter = FilterBuilder::default();
    }

    pub(super) fn is_partitioned(&self) -> bool {
        self.is_partitioned
    }

    /// Takes the finished partitions. The result is empty for an unpartitioned table.
    pub(super) fn take_partitions(&mut self) -> Vec<FinishedPartition> {
        take(&mut self.partitions)
    }

    /// Returns the number of blocks so far.
    pub(super) fn blocks(&self) -> usize {
        self.partitions.last().map_or(0, |last| last.block_end) + self.index.len()
    }

    /// Estimates the on-disk size of the index and filter.
    pub(super) fn stored_bytes(&self) -> usize {
        self.partition_bytes + self.pending_bytes()
    }

    /// Estimates the memory usage in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        // Count the index three times: its vectors grow by doubling, and encoding makes another copy.
        self.partition_bytes + 3 * self.index.bytes() + self.filter.keys() * size_of::<u64>()
    }

    fn pending_bytes(&self) -> usize {
        self.index.bytes() + self.filter.bytes(self.bits_per_key)
    }
}

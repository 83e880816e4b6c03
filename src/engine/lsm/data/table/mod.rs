//! Tables: immutable sorted files (`NNNNNN.sst`).
//!
//! Flushes and compactions write sorted entries with a [`TableBuilder`], and any thread can read the result through a
//! [`Table`]. [`mod@format`] specifies the file format.

mod block;
mod builder;
mod compress;
mod early_reads;
mod filter;
pub mod format;
mod index;
mod iterator;
mod lookup;
mod lost;
mod multi_get;
mod partition;
mod prefix;
mod reader;
pub mod salvage;
mod seal;
mod survey;
mod zstandard;

pub use crate::lsm::config::options::Compression;
pub use builder::TableBuilder;
pub(in crate::lsm) use compress::Backoff;
pub use iterator::TableIterator;
pub(in crate::lsm) use lost::{LOST_RANGES, LostRange};
pub(in crate::lsm) use multi_get::LookupKey;
pub(in crate::lsm) use prefix::PrefixProbe;
pub use reader::Table;
pub(in crate::lsm) use survey::Survey;

use super::ranges::{Edge, RangeInfo, ends_after};
use super::values::ValueUse;
use crate::base::key::{SeqNum, Tag};
use crate::lsm::config::options;
use crate::lsm::files::crypt::KeyRing;

/// Options for writing a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableOptions {
    /// The uncompressed data block size, from 64 to 65,536 (default 4,096). Blocks are the unit of reading and caching.
    pub block_bytes: usize,
    /// Compression of data blocks, default LZ4.
    pub compression: Compression,
    /// Bloom filter bits per key, from 0 (no filter) to 30. The default of 15 gives one false positive in 1,100.
    pub filter_bits_per_key: u8,
    /// The key ring whose current key encrypts the table, default none.
    pub encryption: Option<KeyRing>,
}

impl Default for TableOptions {
    fn default() -> TableOptions {
        TableOptions { block_bytes: 4096, compression: Compression::Lz4, filter_bits_per_key: 15, encryption: None }
    }
}

impl TableOptions {
    /// Smallest [`block_bytes`](Self::block_bytes).
    pub const BLOCK_BYTES_MIN: usize = options::BLOCK_BYTES_MIN;
    /// Largest [`block_bytes`](Self::block_bytes).
    pub const BLOCK_BYTES_MAX: usize = options::BLOCK_BYTES_MAX;
    /// Largest [`filter_bits_per_key`](Self::filter_bits_per_key).
    pub const FILTER_BITS_PER_KEY_MAX: u8 = options::FILTER_BITS_PER_KEY_MAX;

    fn check(&self) {
        let block_bytes = self.block_bytes;
        let in_range = (TableOptions::BLOCK_BYTES_MIN..=TableOptions::BLOCK_BYTES_MAX).contains(&block_bytes);
        assert!(in_range, "invalid block size: {block_bytes} bytes");
        assert!(self.filter_bits_per_key <= TableOptions::FILTER_BITS_PER_KEY_MAX, "too many filter bits per key");
    }
}

/// Table metadata, which is identical whether it comes from writing, opening or verifying the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableInfo {
    /// The number in the file's name.
    pub file_no: u64,
    /// The file's length.
    pub file_bytes: u64,
    /// Number of entries, tombstones included.
    pub entries: u64,
    /// Number of tombstones.
    pub tombstones: u64,
    /// Bytes of all keys and values.
    pub raw_bytes: u64,
    /// The first internal key.
    pub smallest: (Vec<u8>, Tag),
    /// The last internal key.
    pub largest: (Vec<u8>, Tag),
    /// The smallest sequence number.
    pub seq_min: SeqNum,
    /// The largest sequence number.
    pub seq_max: SeqNum,
    /// A summary of the table's range tombstones and lost ranges, if any. They count towards `seq_min` and `seq_max`.
    pub ranges: Option<RangeInfo>,
    /// True if the table is in the [cold directory](crate::ColdStorage). This comes from the MANIFEST, not from the
    /// file.
    pub is_cold: bool,
    /// The encryption key ID, or 0 if the table is not encrypted.
    pub key_id: u32,
    /// Blob file references, by ascending file number.
    pub values: Vec<ValueUse>,
}

impl TableInfo {
    /// Returns the file size plus the size of the blob values that the table refers to.
    pub(in crate::lsm) fn bytes_with_values(&self) -> u64 {
        self.file_bytes + self.values.iter().map(|used| used.bytes).sum::<u64>()
    }

    /// Returns true if the table refers to blob file `file_no`.
    pub(in crate::lsm) fn refers_to(&self, file_no: u64) -> bool {
        self.values.binary_search_by_key(&file_no, |used| used.file_no).is_ok()
    }

    /// Returns the first key of the table's entries and range tombstones.
    #[inline]
    pub(in crate::lsm) fn low(&self) -> &[u8] {
        let first = self.smallest.0.as_slice();
        self.ranges.as_ref().map_or(first, |ranges| first.min(&ranges.begin))
    }

    /// Returns the upper bound of the table's entries and range tombstones.
    pub(in crate::lsm) fn high(&self) -> Edge<'_> {
        let last = Edge::Through(&self.largest.0);
        match self.ranges.as_ref().map(|ranges| Edge::of_end(&ranges.end)) {
            Some(edge) if edge.compare(last).is_gt() => edge,
            _ => last,
        }
    }

    /// Returns true if `key` is within the table's upper bound.
    #[inline]
    pub(in crate::lsm) fn reaches(&self, key: &[u8]) -> bool {
        key <= self.largest.0.as_slice() || self.ranges.as_ref().is_some_and(|ranges| ends_after(&ranges.end, key))
    }

    /// Returns true if the key ranges of the two tables overlap, range tombstones included.
    pub(in crate::lsm) fn meets(&self, other: &TableInfo) -> bool {
        self.high().holds(other.low()) && other.reaches(self.low())
    }

    /// Returns true if `key` lies in the table's key range, range tombstones included.
    #[inline]
    pub(in crate::lsm) fn covers(&self, key: &[u8]) -> bool {
        self.low() <= key && self.reaches(key)
    }
}

impl TableInfo {
    /// Sets the sequence number of every entry to `seq`.
    fn assign_seq(&mut self, seq: SeqNum) {
        self.seq_min = seq;
        self.seq_max = seq;
        for (_, tag) in [&mut self.smallest, &mut self.largest] {
            *tag = Tag::new(seq, tag.kind());
        }
    }
}

#[cfg(test)]
mod tests;

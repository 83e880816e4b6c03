//! The table (SSTable) file format. Integers are little-endian, except for columns that hold key bytes as numbers.
//!
//! ```text
//! file        := data blocks | filter? | index | range tombstones? | properties | key header? | footer  (no gap between them)
//!              | data blocks | partitions | top index | range tombstones? | properties | key header? | footer  (versions 3 and 4)
//! Only encrypted tables have a key header (see `crypt::format`).
//! Everything except the key header and footer is stored in sealed blocks, which consist of a payload and a trailer:
//!   payload   possibly compressed, then possibly encrypted
//!   u8        compression of the payload: 0 none, 1 LZ4 block, 2 Snappy raw, 3 zstd frame
//!   u32       length of the payload once decompressed
//!   if plain      u32   CRC-32 over u64 file number, u64 file offset of the payload, payload, and the two fields above
//!   if encrypted  [16]  AES-256-GCM tag of the payload at this file offset, with the two fields above as associated data
//!
//! data block (decompressed), n entries in internal key order, which take at most 65,536 bytes unless n = 1:
//!   0  u16    n, at least 1
//!   2  u16    p, length of the common prefix of all its user keys
//!   4  u8     w, 0 to 8: width of the head column
//!   5  [u8;3] zero
//!   8  [p]    the common prefix
//!      [n]    fingerprints: bits 56..64 of hash64(user key, 0)
//!      [w*n]  heads: the first w bytes of each key's suffix (what follows the prefix), padded with zeros
//!      [2*n]  u16 offset of each entry from the first; the last entry ends with the block
//!      entries: u64 tag | varint length of the suffix | the suffix from byte w on | value
//!
//! index (never compressed), n data blocks, block i spans the file's bytes from end i-1 (or 0) to end i:
//!   0  u32    n            4  u16  p, length of the prefix all separators share        6  u16  zero
//!   8  [p]    the common prefix
//!      [8*n]  u64 end of each sealed block
//!      [8*n]  u64 tag of each separator
//!      [4*n]  u32 end of each separator's suffix, then the suffixes
//!   Separator i is at or after the last internal key of block i and before the first of block i+1.
//!   A separator tagged as a put at sequence 0 is its block's only key, except in an ingested table's last block.
//!
//! filter (never compressed): u32 number of 256-byte blocks | u8 probes per key, 1 to 30 | [u8;3] zero | the blocks
//!   h = hash64(user key, 0); block = (h >> 32) * blocks >> 32; five 11-bit probes per multiplication: see Filter
//!   With property 23 it also holds h = hash64(prefix, 1) for each key prefix, in the partition of the prefix's first key.
//!
//! partition (never compressed): index | filter? | u32 length of the index. Partitions cover consecutive data blocks.
//! top index (never compressed), n partitions: index whose blocks are the sealed partitions, each with the separator of its last block
//!   | [8*n] u64 end of its data blocks | [4*n] u32 number of data blocks up to that end | u32 length of the index
//!   In the footer, "filter" then spans all partitions, and "index" is the top index.
//!
//! range tombstones (never compressed): see `ranges::format`, and `lost` for the lost ranges that may precede them
//!
//! properties: (varint id | varint length | bytes)*, ids ascending; unknown ids are skipped
//!   1 smallest: u64 tag, user key     2 largest: the same
//!   3 keyspace: varint number, its name; omitted for the default keyspace
//!   4 ingested: varint sequence number of the last commit before the ingest. Entries are stored with sequence
//!      number 0, and the MANIFEST assigns them all one that is newer than that commit.
//!   5 blob references: varint file count; then per file, ascending: varint file number, varint values, varint bytes
//!   20 expiring values, if any: varint count, varint approximate median expiry time, varint latest expiry time
//!   21 shadowed bytes, if any: varint write-time estimate of the bytes its entries shadow here and in older tables
//!   22 varint, the latest expiry time of its entries of kind 8 (tombstones of expired values), if there are any
//!   23 prefix filter, if there is one: u8 1 and a varint length, or u8 2 and the delimiter byte. A reader that does not know
//!      the property or its first byte ignores it, because the extra bits in the filter cannot hide a key.
//!
//! footer, the last 152 bytes
//!   0    u64  file number                     8    u64  end of the data blocks (they start at 0)
//!   16   u64  filter offset, 24 u64 length    32   u64  index offset, 40 u64 length
//!   48   u64  range tombstones offset, 56 u64 length: 0 if there are none
//!   64   u64  properties offset, 72 u64 length
//!   80   u64  entries                         88   u64  tombstones
//!   96   u64  bytes of all keys and values    104  u64  smallest, 112 u64 largest sequence number, range tombstones too
//!   120  u64  data blocks                     128  u32  filter bits per key, 132 u32 zero
//!   136  u32  format version                  140  u32  CRC-32 over u64 file number, u64 footer offset, bytes 0..140
//!   144  [8]  "AiDbSST" and a zero byte
//! ```
//!
//! **Corruption.** Every byte is either covered by a CRC or authentication tag, or is part of the magic. Each check
//! includes the block's position, so it detects misplaced blocks as well as flipped bits. A table is synced before
//! anything refers to it, so there are no torn tails and every failed check means corruption.
//!
//! **Encryption.** Only sealed blocks contain keys and values. The numbers in the footer stay readable.
//!
//! **Evolution.** [`FormatVersion`] is append-only, and every version remains readable. Releases that predate range
//! tombstones or blob files reject tables that use them. Properties can be added without a new version. A new version
//! may change anything except the magic and the meaning of the last 16 bytes. Readers reject unknown versions.
//!
//! **Example.** `a = "1"` at sequence 5 alone in a block: `0100 0100 00 000000 | 61 | 6c | (no heads) | 0000 |
//! 0105000000000000 00 31`, then `00 16000000` and the CRC: prefix "a", an empty suffix, one entry of ten bytes.

pub use super::block::{Block, BlockBuilder};
pub use super::filter::{Filter, FilterBuilder};
pub use super::index::{Index, IndexBuilder};
pub use super::seal::{SEAL_BYTES, SEAL_ENCRYPTED_BYTES, Seal, seal, unseal};

use super::TableInfo;
use crate::base::checksum::crc32;
use crate::base::coding::{Decoder, get_u32, get_u64, put_slice, put_u32, put_u64, put_varint};
use crate::base::hash::hash64;
use crate::base::key::{SeqNum, Tag, compare};
use crate::base::limits::{KEY_BYTES_MAX, KEYSPACE_NAME_BYTES_MAX, VALUE_BYTES_MAX};
use crate::lsm::config::prefix_filter::{Extractor, PrefixFilter};
use crate::lsm::data::ranges::RangeInfo;
use crate::lsm::data::ttl::expiries::Expiries;
use crate::lsm::data::values::ValueUse;
use crate::lsm::files::crypt::KEY_HEADER_BYTES;
use std::cmp::Ordering;

/// A description of the corruption. The caller adds the file and offset.
pub type Damage = &'static str;

/// The last eight bytes of every table.
pub const MAGIC: [u8; 8] = *b"AiDbSST\0";
/// Length of the footer.
pub const FOOTER_BYTES: usize = 152;
/// Longest decompressed block: one entry with the longest key and value.
pub const BLOCK_RAW_BYTES_MAX: usize = VALUE_BYTES_MAX + KEY_BYTES_MAX + 1024;

const FOOTER_CRC_AT: usize = 140;
const PROPERTY_SMALLEST: u64 = 1;
const PROPERTY_LARGEST: u64 = 2;
const PROPERTY_KEYSPACE: u64 = 3;
const PROPERTY_INGESTED: u64 = 4;
const PROPERTY_VALUES: u64 = 5;
const PROPERTY_EXPIRIES: u64 = 20;
const PROPERTY_HIDDEN: u64 = 21;
const PROPERTY_EXPIRED: u64 = 22;
const PROPERTY_PREFIX_FILTER: u64 = 23;
const PREFIX_FIXED: u8 = 1;
const PREFIX_DELIMITED: u8 = 2;

const _: () = assert!(FOOTER_CRC_AT + 4 + MAGIC.len() == FOOTER_BYTES);
const _: () = assert!(BLOCK_RAW_BYTES_MAX < u32::MAX as usize);

/// The versions of this format. Append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum FormatVersion {
    /// The layout above, without encryption. Still written for plain tables.
    V1 = 1,
    /// Blocks are encrypted, and there is a key header.
    V2 = 2,
    /// Version 1 plus partitions. Requires release 0.2.0, so it is only used once the format marker is written.
    V3 = 3,
    /// Version 2 plus partitions.
    V4 = 4,
}

impl FormatVersion {
    fn from_u32(number: u32) -> Option<FormatVersion> {
        use FormatVersion::{V1, V2, V3, V4};
        [V1, V2, V3, V4].into_iter().find(|version| *version as u32 == number)
    }

    pub(super) fn of(is_encrypted: bool, is_partitioned: bool) -> FormatVersion {
        match (is_encrypted, is_partitioned) {
            (false, false) => FormatVersion::V1,
            (true, false) => FormatVersion::V2,
            (false, true) => FormatVersion::V3,
            (true, true) => FormatVersion::V4,
        }
    }

    pub(super) fn is_partitioned(self) -> bool {
        matches!(self, FormatVersion::V3 | FormatVersion::V4)
    }
}

/// Loads `width` bytes (at most 8) at `at` into the high bytes of a big-endian integer. Returns `None` unless 8 bytes
/// are readable there.
#[inline]
pub(super) fn load_head(bytes: &[u8], at: usize, width: usize) -> Option<u64> {
    let word = u64::from_be_bytes(*bytes.get(at..)?.first_chunk()?);
    Some(if width == 0 { 0 } else { word & (u64::MAX << (64 - 8 * width)) })
}

/// Returns the head of `suffix`: its first `width` bytes (at most 8), padded with zeros, as [`load_head`] reads them.
#[inline]
pub(in crate::lsm) fn head_of(suffix: &[u8], width: usize) -> u64 {
    if width == 8
        && let Some(first) = suffix.first_chunk()
    {
        return u64::from_be_bytes(*first);
    }
    let mut padded = [0; 8];
    let len = suffix.len().min(width);
    padded[..len].copy_from_slice(&suffix[..len]);
    u64::from_be_bytes(padded)
}

/// Returns the 8 bytes of `key` that follow its first `skip` bytes, zero-padded, as an order-preserving integer. `key`
/// has at least `skip` bytes.
#[inline]
pub(crate) fn head_behind(key: &[u8], skip: usize) -> u64 {
    let suffix = &key[skip..];
    match (suffix.first_chunk(), key.last_chunk()) {
        (Some(first), _) => u64::from_be_bytes(*first),
        // The last 8 bytes of the key contain the suffix and some bytes before it. Shift those out.
        (None, Some(last)) if !suffix.is_empty() => u64::from_be_bytes(*last) << (64 - 8 * suffix.len()),
        _ => head_of(suffix, 8),
    }
}

/// Returns the length of the common prefix of `a` and `b`.
#[inline]
pub(crate) fn common_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Converts a head back to key bytes.
#[inline]
pub(super) fn head_bytes(head: u64) -> [u8; 8] {
    head.to_be_bytes()
}

/// Overwrites the 2 bytes at `at`.
pub(super) fn set_u16(out: &mut [u8], at: usize, value: u16) {
    out[at..at + 2].copy_from_slice(&value.to_le_bytes());
}

/// A byte range in the file. `bytes` is 0 if the section is absent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockHandle {
    /// Offset of the first byte.
    pub offset: u64,
    /// Length, seal included.
    pub bytes: u64,
}

impl BlockHandle {
    /// Returns the exclusive end offset.
    #[inline]
    pub fn end(self) -> u64 {
        self.offset + self.bytes
    }
}

/// The fixed-size table footer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Footer {
    /// The file number under which the table was written.
    pub file_no: u64,
    /// End of the data blocks.
    pub data_bytes: u64,
    /// The filter, if there is one.
    pub filter: BlockHandle,
    /// The index.
    pub index: BlockHandle,
    /// The range tombstones, if there are any.
    pub range_tombstones: BlockHandle,
    /// The properties.
    pub properties: BlockHandle,
    /// Number of entries.
    pub entries: u64,
    /// Number of entries that are tombstones.
    pub tombstones: u64,
    /// Bytes of all keys and values.
    pub raw_bytes: u64,
    /// Smallest sequence number.
    pub seq_min: SeqNum,
    /// Largest sequence number.
    pub seq_max: SeqNum,
    /// Number of data blocks.
    pub blocks: u64,
    /// Configured filter bits for each key.
    pub filter_bits_per_key: u32,
    /// True if the blocks are encrypted, in which case a key header precedes the footer.
    pub encrypted: bool,
}

impl Footer {
    /// Returns the position of the key header in a table whose footer lies at `footer_offset`.
    pub fn key_header(&self, footer_offset: u64) -> Option<BlockHandle> {
        let bytes = KEY_HEADER_BYTES as u64;
        self.encrypted.then(|| BlockHandle { offset: footer_offset - bytes, bytes })
    }

    /// Appends the footer for an unpartitioned table. `offset` is its position in the file.
    pub fn encode(&self, out: &mut Vec<u8>, offset: u64) {
        self.encode_as(FormatVersion::of(self.encrypted, false), out, offset);
    }

    pub(super) fn encode_as(&self, version: FormatVersion, out: &mut Vec<u8>, offset: u64) {
        let start = out.len();
        put_u64(out, self.file_no);
        put_u64(out, self.data_bytes);
        for handle in [self.filter, self.index, self.range_tombstones, self.properties] {
            put_u64(out, handle.offset);
            put_u64(out, handle.bytes);
        }

        for number in [self.entries, self.tombstones, self.raw_bytes, self.seq_min.0, self.seq_max.0, self.blocks] {
            put_u64(out, number);
        }
        put_u32(out, self.filter_bits_per_key);
        put_u32(out, 0);
        put_u32(out, version as u32);
        assert_eq!(out.len() - start, FOOTER_CRC_AT);
        let crc = crc32(&[self.file_no, offset], &[&out[start..]]);
        put_u32(out, crc);
        out.extend_from_slice(&MAGIC);
    }

    /// Decodes the last [`FOOTER_BYTES`] of table `file_no`, which is `file_bytes` long.
    ///
    /// On success, the sections that the footer lists are known to be contiguous and to fill the file.
    ///
    /// # Errors
    /// Returns a description of the corruption.
    pub fn decode(bytes: &[u8], file_no: u64, file_bytes: u64) -> Result<Footer, Damage> {
        Ok(Footer::decode_with_version(bytes, file_no, file_bytes)?.0)
    }

    pub(super) fn decode_with_version(
        bytes: &[u8],
        file_no: u64,
        file_bytes: u64,
    ) -> Result<(Footer, FormatVersion), Damage> {
        let bytes: &[u8; FOOTER_BYTES] = bytes.try_into().map_err(|_| "the file is shorter than a footer")?;
        let offset = file_bytes.checked_sub(FOOTER_BYTES as u64).ok_or("the file is shorter than a footer")?;
        if bytes[FOOTER_BYTES - MAGIC.len()..] != MAGIC {
            return Err("not a table: wrong magic");
        }

        let version = get_u32(bytes, 136).and_then(FormatVersion::from_u32);
        let version = version.ok_or("unknown table format version, or a corrupt version field")?;
        let stored_no = get_u64(bytes, 0).ok_or("short footer")?;
        if get_u32(bytes, FOOTER_CRC_AT) != Some(crc32(&[stored_no, offset], &[&bytes[..FOOTER_CRC_AT]])) {
            return Err("footer checksum mismatch");
        }

        let footer = Footer::parse(bytes, version).ok_or("short footer")?;
        if footer.file_no != file_no {
            return Err("the table was written for another file number");
        }
        footer.check(offset)?;
        Ok((footer, version))
    }

    fn parse(bytes: &[u8], version: FormatVersion) -> Option<Footer> {
        let mut d = Decoder::new(bytes);
        let file_no = d.u64()?;
        let data_bytes = d.u64()?;
        let mut handle = || Some(BlockHandle { offset: d.u64()?, bytes: d.u64()? });
        let filter = handle()?;
        let index = handle()?;
        let range_tombstones = handle()?;
        let properties = handle()?;
        let entries = d.u64()?;
        let tombstones = d.u64()?;
        let raw_bytes = d.u64()?;
        let seq_min = SeqNum(d.u64()?);
        let seq_max = SeqNum(d.u64()?);
        let blocks = d.u64()?;
        let filter_bits_per_key = d.u32()?;
        Some(Footer {
            file_no,
            data_bytes,
            filter,
            index,
            range_tombstones,
            properties,
            entries,
            tombstones,
            raw_bytes,
            seq_min,
            seq_max,
            blocks,
            filter_bits_per_key,
            encrypted: matches!(version, FormatVersion::V2 | FormatVersion::V4),
        })
    }

    fn check(&self, footer_offset: u64) -> Result<(), Damage> {
        let mut end = self.data_bytes;
        let (seal_bytes, key_bytes) =
            if self.encrypted { (SEAL_ENCRYPTED_BYTES, KEY_HEADER_BYTES as u64) } else { (SEAL_BYTES, 0) };
        for (part, optional) in
            [(self.filter, true), (self.index, false), (self.range_tombstones, true), (self.properties, false)]
        {
            if part.offset != end || (part.bytes < seal_bytes as u64 && !(optional && part.bytes == 0)) {
                return Err("the sections listed in the footer are not contiguous");
            }
            end = end.checked_add(part.bytes).ok_or("the sections listed in the footer are not contiguous")?;
        }

        if end.checked_add(key_bytes) != Some(footer_offset) {
            return Err("the sections listed in the footer do not fill the file");
        }
        if self.entries == 0 || self.blocks == 0 || self.blocks > self.entries || self.tombstones > self.entries {
            return Err("the footer's counts contradict each other");
        }
        if self.seq_min > self.seq_max || self.seq_max > SeqNum::MAX {
            return Err("the footer's sequence numbers are out of order");
        }
        Ok(())
    }

    /// Builds a [`TableInfo`] from the footer and the remaining metadata.
    pub(super) fn info(
        &self,
        file_bytes: u64,
        key_id: u32,
        properties: Properties,
        ranges: Option<RangeInfo>,
    ) -> TableInfo {
        TableInfo {
            file_no: self.file_no,
            file_bytes,
            entries: self.entries,
            tombstones: self.tombstones,
            raw_bytes: self.raw_bytes,
            smallest: properties.smallest,
            largest: properties.largest,
            seq_min: self.seq_min,
            seq_max: self.seq_max,
            ranges,
            is_cold: false,
            key_id,
            values: properties.values,
        }
    }
}

/// Variable-length table metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Properties {
    /// The first internal key.
    pub smallest: (Vec<u8>, Tag),
    /// The last internal key.
    pub largest: (Vec<u8>, Tag),
    /// The keyspace ID and name, or `None` for the default keyspace. Repair uses them when no MANIFEST is readable.
    pub keyspace: Option<(u32, String)>,
    /// For an ingested table, whose entries have no stored sequence number, the last commit before the ingest. Used by
    /// repair.
    pub ingested_after: Option<SeqNum>,
    /// Blob file references, by ascending file number.
    pub values: Vec<ValueUse>,
    /// When the table's values expire, if any do. Missing from tables that predate this property.
    pub expiries: Option<Expiries>,
    /// Roughly how many bytes the entries shadowed when the table was written, both here and in older tables.
    pub hidden_bytes: u64,
    /// The latest expiry time of entries of kind [`Expired`](crate::base::key::ValueKind::Expired), or 0 if there are
    /// none.
    pub last_expired: u64,
}

impl Properties {
    /// Appends the properties.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut field = Vec::new();
        for (id, (key, tag)) in [(PROPERTY_SMALLEST, &self.smallest), (PROPERTY_LARGEST, &self.largest)] {
            field.clear();
            put_u64(&mut field, tag.to_u64());
            field.extend_from_slice(key);
            put_varint(out, id);
            put_slice(out, &field);
        }

        if let Some((number, name)) = &self.keyspace {
            field.clear();
            put_varint(&mut field, (*number).into());
            field.extend_from_slice(name.as_bytes());
            put_varint(out, PROPERTY_KEYSPACE);
            put_slice(out, &field);
        }

        if let Some(seq) = self.ingested_after {
            field.clear();
            put_varint(&mut field, seq.0);
            put_varint(out, PROPERTY_INGESTED);
            put_slice(out, &field);
        }

        if !self.values.is_empty() {
            field.clear();
            put_uses(&mut field, &self.values);
            put_varint(out, PROPERTY_VALUES);
            put_slice(out, &field);
        }

        if let Some(Expiries { count, half, last }) = self.expiries {
            field.clear();
            for number in [count, half, last] {
                put_varint(&mut field, number);
            }
            put_varint(out, PROPERTY_EXPIRIES);
            put_slice(out, &field);
        }

        if self.hidden_bytes > 0 {
            field.clear();
            put_varint(&mut field, self.hidden_bytes);
            put_varint(out, PROPERTY_HIDDEN);
            put_slice(out, &field);
        }

        if self.last_expired > 0 {
            field.clear();
            put_varint(&mut field, self.last_expired);
            put_varint(out, PROPERTY_EXPIRED);
            put_slice(out, &field);
        }
    }

    /// Decodes unsealed properties.
    ///
    /// # Errors
    /// Returns a description of the corruption.
    pub fn decode(bytes: &[u8]) -> Result<Properties, Damage> {
        Ok(Properties::decode_with_prefix_filter(bytes)?.0)
    }

    pub(super) fn decode_with_prefix_filter(bytes: &[u8]) -> Result<(Properties, Option<PrefixFilter>), Damage> {
        let mut decoder = Decoder::new(bytes);
        let mut smallest = None;
        let mut largest = None;
        let mut keyspace = None;
        let mut last_id = 0;
        let mut ingested_after = None;
        let mut values = Vec::new();
        let mut expiries = None;
        let mut hidden_bytes = 0;
        let mut last_expired = 0;
        let mut prefix_filter = None;

        while !decoder.is_empty() {
            let id = decoder.varint().ok_or("a property has no id")?;
            let field = decoder.slice().ok_or("a property is truncated")?;
            if id <= last_id {
                return Err("the properties are out of order");
            }

            last_id = id;
            match id {
                PROPERTY_SMALLEST => smallest = Some(internal_key(field)?),
                PROPERTY_LARGEST => largest = Some(internal_key(field)?),
                PROPERTY_KEYSPACE => {
                    keyspace = Some(decode_keyspace(field).ok_or("the keyspace property is malformed")?)
                }
                PROPERTY_INGESTED => {
                    let seq = Decoder::new(field).varint().map(SeqNum).filter(|seq| *seq <= SeqNum::MAX);
                    ingested_after = Some(seq.ok_or("the sequence number property is malformed")?);
                }
                PROPERTY_VALUES => {
                    let mut decoder = Decoder::new(field);
                    values = match decode_uses(&mut decoder) {
                        Some(uses) if decoder.is_empty() => uses,
                        _ => return Err("the blob references property is malformed"),
                    };
                }
                PROPERTY_EXPIRIES => {
                    expiries = Some(decode_expiries(field).ok_or("the expiry times property is malformed")?)
                }
                PROPERTY_HIDDEN => {
                    hidden_bytes = Decoder::new(field).varint().ok_or("a byte count property is malformed")?;
                }
                PROPERTY_EXPIRED => {
                    last_expired = Decoder::new(field).varint().ok_or("a timestamp property is malformed")?;
                }
                PROPERTY_PREFIX_FILTER => prefix_filter = decode_prefix_filter(field)?,
                _ => {}
            }
        }

        let (smallest, largest) = smallest.zip(largest).ok_or("a property is missing")?;
        if compare((&smallest.0, smallest.1), (&largest.0, largest.1)) == Ordering::Greater {
            return Err("the largest key is before the smallest");
        }
        let properties =
            Properties { smallest, largest, keyspace, ingested_after, values, expiries, hidden_bytes, last_expired };
        Ok((properties, prefix_filter))
    }
}

/// Hashes a key prefix for the filter. The seed differs so that point lookups do not mistake a prefix for a key.
#[inline]
pub(super) fn prefix_hash(prefix: &[u8]) -> u64 {
    hash64(prefix, 1)
}

/// Appends the prefix filter property, which follows the encoded [`Properties`].
pub(super) fn put_prefix_filter(out: &mut Vec<u8>, filter: PrefixFilter) {
    let mut field = Vec::new();
    match filter.0 {
        Extractor::Fixed(len) => {
            field.push(PREFIX_FIXED);
            put_varint(&mut field, len as u64);
        }
        Extractor::Delimited(delimiter) => field.extend([PREFIX_DELIMITED, delimiter]),
    }
    put_varint(out, PROPERTY_PREFIX_FILTER);
    put_slice(out, &field);
}

/// Decodes the value of the prefix filter property. Returns `None` for a rule from a later release.
pub(super) fn decode_prefix_filter(field: &[u8]) -> Result<Option<PrefixFilter>, Damage> {
    const MALFORMED: Damage = "the prefix filter property is malformed";
    let mut decoder = Decoder::new(field);
    let filter = match decoder.u8().ok_or(MALFORMED)? {
        PREFIX_FIXED => {
            let len = decoder.varint().filter(|len| (1..=KEY_BYTES_MAX as u64).contains(len));
            PrefixFilter::fixed(len.ok_or(MALFORMED)? as usize)
        }
        PREFIX_DELIMITED => PrefixFilter::delimited(decoder.u8().ok_or(MALFORMED)?),
        _ => return Ok(None),
    };
    if decoder.is_empty() { Ok(Some(filter)) } else { Err(MALFORMED) }
}

/// Appends a table's blob file references.
pub(in crate::lsm) fn put_uses(out: &mut Vec<u8>, uses: &[ValueUse]) {
    put_varint(out, uses.len() as u64);
    for used in uses {
        for number in [used.file_no, used.records, used.bytes] {
            put_varint(out, number);
        }
    }
}

/// Decodes the output of [`put_uses`]. Refuses empty references and file numbers that do not ascend.
pub(in crate::lsm) fn decode_uses(decoder: &mut Decoder<'_>) -> Option<Vec<ValueUse>> {
    let count = decoder.varint().filter(|count| *count > 0)?;
    let mut uses: Vec<ValueUse> = Vec::new();
    for _ in 0..count {
        let used = ValueUse { file_no: decoder.varint()?, records: decoder.varint()?, bytes: decoder.varint()? };
        let is_ascending = uses.last().is_none_or(|last| last.file_no < used.file_no);
        uses.push(Some(used).filter(|used| is_ascending && used.records > 0 && used.bytes >= used.records)?);
    }
    Some(uses)
}

fn decode_keyspace(field: &[u8]) -> Option<(u32, String)> {
    let mut decoder = Decoder::new(field);
    let number = decoder.varint().and_then(|number| u32::try_from(number).ok()).filter(|number| *number > 0)?;
    let name = str::from_utf8(decoder.rest()).ok()?;
    (1..=KEYSPACE_NAME_BYTES_MAX).contains(&name.len()).then(|| (number, name.to_owned()))
}

fn decode_expiries(field: &[u8]) -> Option<Expiries> {
    let mut decoder = Decoder::new(field);
    let expiries = Expiries { count: decoder.varint()?, half: decoder.varint()?, last: decoder.varint()? };
    (expiries.count > 0 && expiries.half <= expiries.last).then_some(expiries)
}

fn internal_key(field: &[u8]) -> Result<(Vec<u8>, Tag), Damage> {
    let tag = get_u64(field, 0).and_then(Tag::from_u64).ok_or("a key property has no valid tag")?;
    let key = &field[8..];
    if key.len() > KEY_BYTES_MAX {
        return Err("a property holds a key that is too long");
    }
    Ok((key.to_vec(), tag))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::ValueKind;
    use proptest::prelude::*;

    fn footer() -> Footer {
        Footer {
            file_no: 7,
            data_bytes: 100,
            filter: BlockHandle { offset: 100, bytes: 0 },
            index: BlockHandle { offset: 100, bytes: 50 },
            range_tombstones: BlockHandle { offset: 150, bytes: 0 },
            properties: BlockHandle { offset: 150, bytes: 30 },
            entries: 3,
            tombstones: 1,
            raw_bytes: 60,
            seq_min: SeqNum(4),
            seq_max: SeqNum(9),
            blocks: 2,
            filter_bits_per_key: 15,
            encrypted: false,
        }
    }

    #[test]
    fn skipping_a_prefix_yields_the_suffix_head() {
        let key: Vec<u8> = (1..=20).collect();
        for len in 0..=key.len() {
            for skip in 0..=len {
                assert_eq!(head_behind(&key[..len], skip), head_of(&key[skip..len], 8), "length {len}, skip {skip}");
            }
        }
    }

    #[test]
    fn the_worked_example_holds() {
        let mut block = BlockBuilder::default();
        block.add(b"a", Tag::new(SeqNum(5), ValueKind::Put), b"1");
        let mut payload = Vec::new();
        block.finish(&mut payload);
        let mut sealed = Vec::new();
        seal(&mut sealed, 1, 0, crate::lsm::data::table::Compression::None, &payload);
        let hex = hex::encode(&sealed[..sealed.len() - 4]);
        assert_eq!(
            hex,
            "0100010000000000".to_owned() + "61" + "6c" + "0000" + "0105000000000000" + "00" + "31" + "00" + "16000000"
        );
    }

    #[test]
    fn footer_round_trips_and_every_bit_flip_is_detected() {
        for (footer, offset) in [(footer(), 180), (Footer { encrypted: true, ..footer() }, 212)] {
            let mut bytes = Vec::new();
            footer.encode(&mut bytes, offset);
            let file_bytes = offset + FOOTER_BYTES as u64;
            assert_eq!(Footer::decode(&bytes, 7, file_bytes).as_ref(), Ok(&footer));
            assert!(Footer::decode(&bytes, 8, file_bytes).is_err(), "wrong file number");
            assert!(Footer::decode(&bytes, 7, file_bytes + 1).is_err(), "wrong offset");
            for bit in 0..bytes.len() * 8 {
                bytes[bit / 8] ^= 1 << (bit % 8);
                assert!(Footer::decode(&bytes, 7, file_bytes).is_err(), "bit {bit}");
                bytes[bit / 8] ^= 1 << (bit % 8);
            }
        }
    }

    #[test]
    fn footer_with_a_gap_is_refused() {
        for mutate in [
            |footer: &mut Footer| footer.data_bytes -= 1,
            |footer: &mut Footer| footer.index.bytes = u64::MAX,
            |footer: &mut Footer| footer.properties.bytes += 1,
            |footer: &mut Footer| footer.tombstones = 4,
            |footer: &mut Footer| footer.seq_min = SeqNum(10),
        ] {
            let mut broken = footer();
            mutate(&mut broken);
            let mut bytes = Vec::new();
            broken.encode(&mut bytes, 180);
            assert!(Footer::decode(&bytes, 7, 180 + FOOTER_BYTES as u64).is_err());
        }
    }

    #[test]
    fn unknown_properties_are_skipped() {
        let tag = Tag::new(SeqNum(1), ValueKind::Put);
        let keyspace = Some((7, "events".to_owned()));
        let properties = Properties {
            smallest: (b"a".to_vec(), tag),
            largest: (b"b".to_vec(), tag),
            keyspace,
            ingested_after: Some(SeqNum(300)),
            values: vec![
                ValueUse { file_no: 3, records: 2, bytes: 999 },
                ValueUse { file_no: 4, records: 1, bytes: 1 },
            ],
            expiries: Some(Expiries { count: 3, half: 1 << 50, last: 1 << 51 }),
            hidden_bytes: 1 << 40,
            last_expired: 1 << 49,
        };

        let mut bytes = Vec::new();
        properties.encode(&mut bytes);
        put_varint(&mut bytes, 77);
        put_slice(&mut bytes, b"of a later version");
        assert_eq!(Properties::decode(&bytes), Ok(properties));
    }

    proptest! {
        #[test]
        fn decoders_never_panic(bytes: Vec<u8>) {
            let _ = Properties::decode(&bytes);
            let _ = Footer::decode(&bytes, 1, bytes.len() as u64);
        }
    }
}

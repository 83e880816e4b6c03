//! Formats of the `MANIFEST-NNNNNN` and `CURRENT` files. Integers are little-endian.
//!
//! A MANIFEST consists of a header followed by records, each aligned to 8 bytes:
//!
//! | offset | size | header |
//! |---|---|---|
//! | 0 | 8 | magic `AIDBMANI` |
//! | 8 | 2 | format version, 4 |
//! | 10 | 2 | 1 if the records are encrypted, else 0 |
//! | 12 | 4 | CRC-32 over (file number, bytes 0..12) |
//! | 16 | 32 | only if encrypted: the key header (see `crypt::format`) |
//!
//! | offset | size | record |
//! |---|---|---|
//! | 0 | 4 | CRC-32 over (file number, offset of the record, bytes 4..16) |
//! | 4 | 4 | CRC-32 of the payload |
//! | 8 | 4 | payload length, at least 1 |
//! | 12 | 4 | reserved, 0 |
//! | 16 | ... | payload: one version edit, followed by zero padding to a multiple of 8 |
//!
//! An encrypted payload is the AES-256-GCM ciphertext and its 16-byte tag, with the record offset as the nonce.
//!
//! The first record holds the full state and is durable before `CURRENT` points to the file. Every record is synced
//! before it takes effect, so only the last one can be torn. An invalid record is a torn tail if it is not the first
//! and no valid record follows anywhere after it. Otherwise it is corruption. The checksum includes the file number and
//! offset in order to reject stale bytes.
//!
//! A version edit is a sequence of fields. Each has a tag byte followed by varints (`v`), slices (varint length, bytes)
//! or 8-byte integers (`u64`). Fields 12, 14, 17 and 19 describe the table added by the preceding field 5.
//!
//! | tag | field |
//! |---|---|
//! | 1 | next file number: v |
//! | 2 | last sequence number that tables hold: v |
//! | 3 | log position from which replay is needed: v |
//! | 4 | table removed: level v, file number v |
//! | 5 | table added: level v, file number v, file bytes v, entries v, tombstones v, raw bytes v, smallest key slice, its tag u64, largest key slice, its tag u64, smallest sequence number v, largest v |
//! | 6 | keyspace ID for subsequent fields 4, 5, 7 to 9, 11 and 16 (0 if absent): v |
//! | 7 | keyspace created: its name, 1 to 255 bytes of UTF-8, a slice |
//! | 8 | keyspace dropped, with its tables |
//! | 9 | sequence number up to which the keyspace is flushed: v |
//! | 10 | next keyspace ID: v |
//! | 11 | the keyspace's merge operator name, 1 to 255 bytes of UTF-8, a slice |
//! | 12 | the table's range tombstones: count v, start slice, end slice (empty if unbounded) |
//! | 13 | latest TTL clock reading, in microseconds since 1970-01-01 UTC, or 0 if unknown: v |
//! | 14 | the table's encryption key ID, never 0: v |
//! | 16 | blob file added: file number v, file bytes v, values v; live while the keyspace's tables refer to it |
//! | 17 | the table's blob references: file count v, then per file, ascending: file number v, values v, bytes v |
//! | 19 | the table is in the cold directory |
//! | 20 | sequence number up to which every ingest has been either installed or abandoned: v |
//!
//! If the wall clock differed from the TTL clock, field 13 appears twice and the first one holds the wall clock.
//! If field 3 appears twice, the first one holds a position up to which the log was durable, and shows that a log exists.
//! If field 2 appears twice, the first one holds the last commit that may be from a release before 0.6.0.
//! Those releases use only the second of each, and drop the first when they open the database.
//!
//! **Format marker.** If the data requires a minimum release, the first record ends with a dummy table: file number 0,
//! in level 0 of keyspace 0, in the cold directory. Its smallest key is the release number, and its largest key is `~`
//! followed by a feature name. Releases before 0.2.0 then refuse to open the database because the cold directory is
//! missing, and leave it untouched. An unknown version or tag would not work, because they treat that as corruption,
//! and their cluster nodes and replicas would quarantine all tables.
//!
//! Unknown tags are rejected, so adding one requires a new version. Version 1, which will always remain readable, has
//! fields 1 to 5, and its field 2 doubles as field 9 for keyspace 0. Version 2 has fields 1 to 10. Version 3 has fields
//! up to 13 and no encryption.
//!
//! `CURRENT` is one line, `MANIFEST-NNNNNN cccccccc\n`: the name, then its CRC-32 in hexadecimal.

use crate::base::checksum::crc32;
use crate::base::coding::{Decoder, get_u32, put_slice, put_u32, put_u64, put_varint};
use crate::base::concat_map::ConcatMap;
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::base::limits::{KEY_BYTES_MAX, KEYSPACE_NAME_BYTES_MAX};
use crate::log::Lsn;
use crate::lsm::config::merge::OPERATOR_NAME_BYTES_MAX;
use crate::lsm::data::ranges::{RangeInfo, ends_after};
use crate::lsm::data::table::TableInfo;
use crate::lsm::data::table::format::{decode_uses, put_uses};
use crate::lsm::data::values::ValueFileInfo;
use crate::lsm::files::crypt::{FileKey, KEY_HEADER_BYTES, KeyHeader};
use crate::lsm::files::file_names::{manifest_name, parse_number};
use crate::lsm::files::gate::Mark;

const MAGIC: &[u8; 8] = b"AIDBMANI";
const VERSION: u32 = 4;
/// Set in the version word when the file is encrypted.
const ENCRYPTED: u32 = 1 << 16;
/// The original format version, which predates keyspaces.
const VERSION_1: u32 = 1;
/// Bytes of the file header.
pub const FILE_HEADER_BYTES: usize = 16;
/// Bytes of a record header.
pub const RECORD_HEADER_BYTES: usize = 16;
const ALIGNMENT: usize = 8;
/// Maximum number of levels that an edit can refer to.
pub const LEVELS_MAX: usize = 16;
const _: () = assert!(FILE_HEADER_BYTES.is_multiple_of(ALIGNMENT) && RECORD_HEADER_BYTES.is_multiple_of(ALIGNMENT));

/// A change to the set of live tables. The first edit in a file holds the full state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VersionEdit {
    /// The next unused file number.
    pub next_file: Option<u64>,
    /// Every commit up to this sequence number has been flushed to tables.
    pub last_seq: Option<SeqNum>,
    /// Every later commit was made by release 0.6.0 or newer. Only stored together with `last_seq`.
    pub inherited_seq: Option<SeqNum>,
    /// The log position at which recovery starts replaying the commits after `last_seq`.
    pub wal_lsn: Option<Lsn>,
    /// The WAL exists, and is durable up to this position. Only stored together with `wal_lsn`.
    pub wal_end: Option<Lsn>,
    /// The next unused keyspace ID.
    pub next_keyspace: Option<u32>,
    /// The latest TTL clock reading, in microseconds since 1970-01-01 UTC.
    pub clock: Option<u64>,
    /// The wall clock at that reading, if it differed.
    pub wall: Option<u64>,
    /// Every ingest up to this sequence number has been either installed or abandoned.
    pub settled: Option<SeqNum>,
    /// The per-keyspace changes.
    pub trees: Vec<TreeEdit>,
    /// The format marker, which records the minimum release. Only present in the first record.
    pub mark: Option<Mark>,
}

/// The changes to one keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TreeEdit {
    /// The keyspace ID.
    pub keyspace: u32,
    /// The name of a newly created keyspace.
    pub created: Option<String>,
    /// True if the keyspace was dropped with its tables.
    pub dropped: bool,
    /// The sequence number up to which the keyspace has been flushed.
    pub flushed: Option<SeqNum>,
    /// The name of the merge operator that the keyspace's operands require.
    pub merge_operator: Option<String>,
    /// Tables removed: level and file number.
    pub removed: Vec<(usize, u64)>,
    /// Tables added, with their level.
    pub added: Vec<(usize, TableInfo)>,
    /// Blob files added.
    pub values: Vec<ValueFileInfo>,
}

impl VersionEdit {
    /// Appends the encoded edit.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let scalars = [
            (1, self.next_file),
            (2, self.last_seq.and(self.inherited_seq).map(|seq| seq.0)),
            (2, self.last_seq.map(|seq| seq.0)),
            (3, self.wal_lsn.and(self.wal_end).map(|lsn| lsn.0)),
            (3, self.wal_lsn.map(|lsn| lsn.0)),
            (10, self.next_keyspace.map(u64::from)),
            (13, self.clock.and(self.wall)),
            (13, self.clock),
            (20, self.settled.map(|seq| seq.0)),
        ];

        for (tag, value) in scalars {
            if let Some(value) = value {
                out.push(tag);
                put_varint(out, value);
            }
        }

        for (at, tree) in self.trees.iter().enumerate() {
            tree.encode(out, at == 0);
        }
        if let Some(marker) = &self.mark {
            TreeEdit::from_marker(marker).encode(out, false);
        }
    }

    /// Decodes a whole payload. The error describes the corruption.
    pub fn decode(bytes: &[u8]) -> Result<VersionEdit, &'static str> {
        let mut edit = VersionEdit::default();
        let mut decoder = Decoder::new(bytes);
        while let Some(tag) = decoder.u8() {
            let parsed = match tag {
                1 => decoder.varint().map(|number| edit.next_file = Some(number)),
                2 => decode_seq(&mut decoder).map(|seq| edit.inherited_seq = edit.last_seq.replace(seq)),
                3 => decoder.varint().map(|lsn| edit.wal_end = edit.wal_lsn.replace(Lsn(lsn))),
                4 => decode_removed(&mut decoder).map(|removed| edit.tree().removed.push(removed)),
                5 => decode_added(&mut decoder).map(|added| edit.tree().added.push(added)),
                6 => decode_keyspace(&mut decoder)
                    .map(|keyspace| edit.trees.push(TreeEdit { keyspace, ..TreeEdit::default() })),
                7 => decode_name(&mut decoder, KEYSPACE_NAME_BYTES_MAX).map(|name| edit.tree().created = Some(name)),
                8 => {
                    edit.tree().dropped = true;
                    Some(())
                }
                9 => decode_seq(&mut decoder).map(|seq| edit.tree().flushed = Some(seq)),
                10 => decode_keyspace(&mut decoder).map(|number| edit.next_keyspace = Some(number)),
                11 => decode_name(&mut decoder, OPERATOR_NAME_BYTES_MAX)
                    .map(|name| edit.tree().merge_operator = Some(name)),
                12 => {
                    let (_, table) =
                        edit.tree().added.last_mut().ok_or("version edit has range tombstones without a table")?;
                    decode_ranges(&mut decoder).map(|ranges| table.ranges = Some(ranges))
                }
                13 => decoder.varint().map(|time| edit.wall = edit.clock.replace(time)),
                14 => {
                    let (_, table) = edit.tree().added.last_mut().ok_or("version edit has a key ID without a table")?;
                    let key_id = decoder.varint().and_then(|key_id| u32::try_from(key_id).ok());
                    key_id.filter(|key_id| *key_id > 0).map(|key_id| table.key_id = key_id)
                }
                16 => decode_values(&mut decoder).map(|file| edit.tree().values.push(file)),
                17 => {
                    let (_, table) =
                        edit.tree().added.last_mut().ok_or("version edit has blob references without a table")?;
                    decode_uses(&mut decoder).map(|uses| table.values = uses)
                }
                19 => {
                    let (_, table) =
                        edit.tree().added.last_mut().ok_or("version edit has a location without a table")?;
                    table.is_cold = true;
                    Some(())
                }
                20 => decode_seq(&mut decoder).map(|seq| edit.settled = Some(seq)),
                _ => return Err("version edit with an unknown field"),
            };
            parsed.ok_or("version edit with a malformed field")?;
        }

        edit.mark = edit.trees.last().and_then(TreeEdit::as_marker);
        if edit.mark.is_some() {
            edit.trees.pop();
        }
        Ok(edit)
    }

    /// Returns the keyspace edit that the field being decoded applies to.
    fn tree(&mut self) -> &mut TreeEdit {
        if self.trees.is_empty() {
            self.trees.push(TreeEdit::default());
        }
        self.trees.last_mut().expect("pushed above")
    }

    /// Upgrades a version 1 edit, which has only one keyspace.
    fn upgrade(mut self) -> VersionEdit {
        if self.last_seq.is_some() {
            self.tree().flushed = self.last_seq;
        }
        self
    }
}

impl TreeEdit {
    /// Encodes a format marker as a dummy table.
    fn from_marker(marker: &Mark) -> TreeEdit {
        let tag = Tag::new(SeqNum(0), ValueKind::Put);
        let table = TableInfo {
            file_no: 0,
            file_bytes: 0,
            entries: 0,
            tombstones: 0,
            raw_bytes: 0,
            smallest: (marker.release.clone().into_bytes(), tag),
            // The tilde keeps the two keys in order.
            largest: (format!("~{}", marker.feature).into_bytes(), tag),
            seq_min: SeqNum(0),
            seq_max: SeqNum(0),
            ranges: None,
            is_cold: true,
            key_id: 0,
            values: Vec::new(),
        };
        TreeEdit { added: vec![(0, table)], ..TreeEdit::default() }
    }

    /// Returns the format marker that this edit encodes, if any.
    fn as_marker(&self) -> Option<Mark> {
        let (_, table) = self.added.first().filter(|(_, table)| table.file_no == 0)?;
        let release = str::from_utf8(&table.smallest.0).ok()?.to_owned();
        let feature = str::from_utf8(&table.largest.0).ok()?.strip_prefix('~')?.to_owned();
        let marker = Mark { release, feature };
        (TreeEdit::from_marker(&marker) == *self).then_some(marker)
    }

    fn encode(&self, out: &mut Vec<u8>, first: bool) {
        // Omit the keyspace ID (field 6) when the decoder would infer it.
        if !first || self.keyspace != 0 || *self == TreeEdit::default() {
            out.push(6);
            put_varint(out, self.keyspace.into());
        }
        if let Some(name) = &self.created {
            out.push(7);
            put_slice(out, name.as_bytes());
        }
        if self.dropped {
            out.push(8);
        }

        if let Some(seq) = self.flushed {
            out.push(9);
            put_varint(out, seq.0);
        }
        if let Some(name) = &self.merge_operator {
            out.push(11);
            put_slice(out, name.as_bytes());
        }

        for (level, file_no) in &self.removed {
            out.push(4);
            put_varint(out, *level as u64);
            put_varint(out, *file_no);
        }

        for file in &self.values {
            out.push(16);
            for value in [file.file_no, file.file_bytes, file.records] {
                put_varint(out, value);
            }
        }

        for (level, info) in &self.added {
            out.push(5);
            put_varint(out, *level as u64);
            for value in [info.file_no, info.file_bytes, info.entries, info.tombstones, info.raw_bytes] {
                put_varint(out, value);
            }

            for (key, tag) in [&info.smallest, &info.largest] {
                put_slice(out, key);
                put_u64(out, tag.to_u64());
            }

            put_varint(out, info.seq_min.0);
            put_varint(out, info.seq_max.0);
            if let Some(ranges) = &info.ranges {
                out.push(12);
                put_varint(out, ranges.count);
                put_slice(out, &ranges.begin);
                put_slice(out, &ranges.end);
            }

            if info.key_id != 0 {
                out.push(14);
                put_varint(out, info.key_id.into());
            }
            if !info.values.is_empty() {
                out.push(17);
                put_uses(out, &info.values);
            }
            if info.is_cold {
                out.push(19);
            }
        }
    }
}

fn decode_keyspace(decoder: &mut Decoder<'_>) -> Option<u32> {
    u32::try_from(decoder.varint()?).ok()
}

fn decode_name(decoder: &mut Decoder<'_>, bytes_max: usize) -> Option<String> {
    let name = str::from_utf8(decoder.slice()?).ok()?;
    (1..=bytes_max).contains(&name.len()).then(|| name.to_owned())
}

fn decode_seq(decoder: &mut Decoder<'_>) -> Option<SeqNum> {
    decoder.varint().map(SeqNum).filter(|seq| *seq <= SeqNum::MAX)
}

fn decode_level(decoder: &mut Decoder<'_>) -> Option<usize> {
    usize::try_from(decoder.varint()?).ok().filter(|level| *level < LEVELS_MAX)
}

fn decode_removed(decoder: &mut Decoder<'_>) -> Option<(usize, u64)> {
    Some((decode_level(decoder)?, decoder.varint()?))
}

fn decode_key(decoder: &mut Decoder<'_>) -> Option<(Vec<u8>, Tag)> {
    let key = decoder.slice().filter(|key| key.len() <= KEY_BYTES_MAX)?;
    Some((key.to_vec(), Tag::from_u64(decoder.u64()?)?))
}

fn decode_added(decoder: &mut Decoder<'_>) -> Option<(usize, TableInfo)> {
    let level = decode_level(decoder)?;
    let info = TableInfo {
        file_no: decoder.varint()?,
        file_bytes: decoder.varint()?,
        entries: decoder.varint()?,
        tombstones: decoder.varint()?,
        raw_bytes: decoder.varint()?,
        smallest: decode_key(decoder)?,
        largest: decode_key(decoder)?,
        seq_min: decode_seq(decoder)?,
        seq_max: decode_seq(decoder)?,
        ranges: None,
        is_cold: false,
        key_id: 0,
        values: Vec::new(),
    };
    (info.smallest.0 <= info.largest.0 && info.seq_min <= info.seq_max).then_some((level, info))
}

fn decode_ranges(decoder: &mut Decoder<'_>) -> Option<RangeInfo> {
    let count = decoder.varint()?;
    let mut key = || decoder.slice().filter(|key| key.len() <= KEY_BYTES_MAX).map(<[u8]>::to_vec);
    let begin = key()?;
    let end = key()?;
    (count > 0 && ends_after(&end, &begin)).then_some(RangeInfo { count, begin, end })
}

fn decode_values(decoder: &mut Decoder<'_>) -> Option<ValueFileInfo> {
    Some(ValueFileInfo { file_no: decoder.varint()?, file_bytes: decoder.varint()?, records: decoder.varint()? })
}

/// Writes the header for file `file_no` to an empty buffer. Passing a `key` marks the file as encrypted.
pub fn put_file_header(out: &mut Vec<u8>, file_no: u64, key: Option<&FileKey>) {
    assert!(out.is_empty(), "the header must be at the start of the file");
    out.extend_from_slice(MAGIC);
    put_u32(out, if key.is_some() { VERSION | ENCRYPTED } else { VERSION });
    put_u32(out, crc32(&[file_no], &[&out[..]]));
    assert_eq!(out.len(), FILE_HEADER_BYTES);
    out.extend(key.iter().concat_map(|key| key.header().encode(file_no)));
}

/// Appends `edit` as a record destined for `offset` in file `file_no`, encrypting it if `key` is given.
pub fn put_record(out: &mut Vec<u8>, file_no: u64, offset: u64, edit: &VersionEdit, key: Option<&FileKey>) {
    assert!(offset.is_multiple_of(ALIGNMENT as u64), "record at offset {offset}");
    let mut payload = Vec::new();
    edit.encode(&mut payload);
    assert!(!payload.is_empty(), "a version edit that changes nothing");
    if let Some(key) = key {
        let tag = key.seal(offset, &[], &mut payload);
        payload.extend_from_slice(&tag);
    }

    let mut header = Vec::with_capacity(RECORD_HEADER_BYTES);
    put_u32(&mut header, crc32(&[], &[&payload]));
    put_u32(&mut header, u32::try_from(payload.len()).expect("a version edit over 4 GiB"));
    put_u32(&mut header, 0);
    put_u32(out, crc32(&[file_no, offset], &[&header]));
    out.extend_from_slice(&header);
    out.extend_from_slice(&payload);
    out.resize(out.len().next_multiple_of(ALIGNMENT), 0);
}

/// A decoded MANIFEST header.
struct FileHeader {
    version: u32,
    encrypted: bool,
}

impl FileHeader {
    fn decode(bytes: &[u8], file_no: u64) -> Result<FileHeader, Damage> {
        let header = bytes.get(..FILE_HEADER_BYTES).ok_or((0, "manifest shorter than its header"))?;
        if &header[..8] != MAGIC || get_u32(header, 12) != Some(crc32(&[file_no], &[&header[..12]])) {
            return Err((0, "manifest header checksum mismatch"));
        }
        let stored = get_u32(header, 8).unwrap_or(0);
        let version = stored & !ENCRYPTED;
        let encrypted = stored & ENCRYPTED != 0;
        match version {
            VERSION_1..=VERSION if version == VERSION || !encrypted => Ok(FileHeader { version, encrypted }),
            _ => Err((8, "manifest has an unknown format version")),
        }
    }

    /// Returns the offset of the first record.
    fn end(&self) -> usize {
        FILE_HEADER_BYTES + if self.encrypted { KEY_HEADER_BYTES } else { 0 }
    }
}

/// Returns the key header of file `file_no`, if the file is encrypted.
///
/// # Errors
/// Returns the offset and a description of the corruption.
pub fn key_header(bytes: &[u8], file_no: u64) -> Result<Option<KeyHeader>, Damage> {
    let header = FileHeader::decode(bytes, file_no)?;
    if !header.encrypted {
        return Ok(None);
    }
    let stored = bytes.get(FILE_HEADER_BYTES..header.end()).unwrap_or_default();
    KeyHeader::decode(stored, file_no).map(Some).map_err(|reason| (FILE_HEADER_BYTES as u64, reason))
}

/// Like [`key_header`], but salvages a corrupt header if possible.
pub fn salvaged_key_header(bytes: &[u8], file_no: u64) -> Option<KeyHeader> {
    let stored = bytes.get(FILE_HEADER_BYTES..FILE_HEADER_BYTES + KEY_HEADER_BYTES)?;
    match FileHeader::decode(bytes, file_no) {
        Ok(header) if header.encrypted => KeyHeader::repair(stored, file_no).ok(),
        Ok(_) => None,
        Err(_) => KeyHeader::decode(stored, file_no).ok(),
    }
}

/// Decodes the payload of the record at `offset`.
fn decode_payload(
    payload: &[u8],
    offset: u64,
    version: u32,
    key: Option<&FileKey>,
) -> Result<VersionEdit, &'static str> {
    let mut plain = Vec::new();
    let mut payload = payload;
    if let Some(key) = key {
        let (text, tag) = payload.split_last_chunk().ok_or("manifest record shorter than its tag")?;
        plain.extend_from_slice(text);
        if !key.unseal(offset, &[], &mut plain, tag) {
            return Err("manifest record with an invalid authentication tag");
        }
        payload = &plain;
    }
    let edit = VersionEdit::decode(payload)?;
    Ok(if version == VERSION_1 { edit.upgrade() } else { edit })
}

/// Returns the payload of the record at `offset`, and the offset of the next one. Returns `None` for an invalid record.
fn record_at(bytes: &[u8], file_no: u64, offset: usize) -> Option<(&[u8], usize)> {
    let header = bytes.get(offset..offset.checked_add(RECORD_HEADER_BYTES)?)?;
    let len = get_u32(header, 8)? as usize;
    let end = (offset + RECORD_HEADER_BYTES).checked_add(len)?;
    if len == 0 || end > bytes.len() || get_u32(header, 12)? != 0 {
        return None;
    }
    if get_u32(header, 0)? != crc32(&[file_no, offset as u64], &[&header[4..]]) {
        return None;
    }
    let payload = &bytes[offset + RECORD_HEADER_BYTES..end];
    (get_u32(header, 4)? == crc32(&[], &[payload])).then_some((payload, end.next_multiple_of(ALIGNMENT)))
}

/// Corruption found while decoding: the offset and a description.
pub type Damage = (u64, &'static str);

/// Decodes MANIFEST `file_no`. Returns its edits in order and the offset where they end, which a torn tail may follow.
/// `key` must match the file's [`key_header`].
pub fn decode_file(bytes: &[u8], file_no: u64, key: Option<&FileKey>) -> Result<(Vec<VersionEdit>, u64), Damage> {
    let header = FileHeader::decode(bytes, file_no)?;
    if header.encrypted != key.is_some() {
        return Err((8, "encrypted manifest read without a key, or unencrypted manifest read with one"));
    }

    let mut edits = Vec::new();
    let mut at = header.end();
    while let Some((payload, next)) = record_at(bytes, file_no, at) {
        edits.push(decode_payload(payload, at as u64, header.version, key).map_err(|reason| (at as u64, reason))?);
        at = next;
    }

    if edits.is_empty() {
        return Err((at as u64, "manifest without its first record"));
    }
    if (at + ALIGNMENT..bytes.len()).step_by(ALIGNMENT).any(|later| record_at(bytes, file_no, later).is_some()) {
        return Err((at as u64, "corrupt manifest record followed by valid records"));
    }
    Ok((edits, at as u64))
}

/// A region in a MANIFEST file: either one valid record or a run of invalid bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The offset at which the region starts.
    pub offset: u64,
    /// The region's length.
    pub bytes: u64,
    /// The edit, or a description of the corruption.
    pub content: Result<VersionEdit, &'static str>,
}

/// Splits file `file_no` into valid records and the invalid regions between them: a corrupt header, or torn or corrupt
/// records. `key` decrypts an encrypted file. Records are decoded as version 1 if a readable header says so.
pub fn parts(bytes: &[u8], file_no: u64, key: Option<&FileKey>) -> Vec<Part> {
    let part = |from: usize, to: usize, content| Part { offset: from as u64, bytes: (to - from) as u64, content };
    let mut parts = Vec::new();
    let begin = FILE_HEADER_BYTES + if key.is_some() { KEY_HEADER_BYTES } else { 0 };
    if let Err((_, reason)) = key_header(bytes, file_no) {
        parts.push(part(0, bytes.len().min(begin), Err(reason)));
    }

    let version = FileHeader::decode(bytes, file_no).map_or(VERSION, |header| header.version);
    let mut at = begin;
    let mut invalid_start = begin;
    let reason = "no valid record";
    while at < bytes.len() {
        let Some((payload, next)) = record_at(bytes, file_no, at) else {
            at += ALIGNMENT;
            continue;
        };
        if invalid_start < at {
            parts.push(part(invalid_start, at, Err(reason)));
        }
        let edit = decode_payload(payload, at as u64, version, key);
        parts.push(part(at, next.min(bytes.len()), edit));
        at = next;
        invalid_start = next;
    }

    if invalid_start < bytes.len() {
        parts.push(part(invalid_start, bytes.len(), Err(reason)));
    }
    parts
}

/// Encodes a complete MANIFEST with `state` as its only record.
pub(crate) fn encode_file(file_no: u64, state: &VersionEdit, key: Option<&FileKey>) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_file_header(&mut bytes, file_no, key);
    let offset = bytes.len() as u64;
    put_record(&mut bytes, file_no, offset, state, key);
    bytes
}

/// Returns the content of `CURRENT` for MANIFEST `number`.
pub fn encode_current(number: u64) -> String {
    let name = manifest_name(number);
    format!("{name} {:08x}\n", crc32(&[], &[name.as_bytes()]))
}

/// Decodes the content of `CURRENT`.
pub fn decode_current(bytes: &[u8]) -> Result<u64, &'static str> {
    let text = str::from_utf8(bytes).map_err(|_| "CURRENT is not text")?;
    let digits =
        text.strip_prefix("MANIFEST-").and_then(|rest| rest.split_once(' ')).ok_or("CURRENT names no manifest")?.0;
    let number = parse_number(digits).ok_or("CURRENT names no manifest")?;
    if encode_current(number) == text { Ok(number) } else { Err("CURRENT checksum mismatch") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsm::data::values::ValueUse;
    use crate::lsm::files::crypt::{FileKind, KeyRing};
    use aidb_env::Env;
    use proptest::prelude::*;

    fn edit(number: u64) -> VersionEdit {
        let info = TableInfo {
            file_no: number,
            file_bytes: 4096,
            entries: 3,
            tombstones: 1,
            raw_bytes: 100,
            smallest: (b"a".to_vec(), Tag::new(SeqNum(3), ValueKind::Put)),
            largest: (b"b".to_vec(), Tag::new(SeqNum(1), ValueKind::Delete)),
            seq_min: SeqNum(1),
            seq_max: SeqNum(3),
            ranges: None,
            is_cold: false,
            key_id: 0,
            values: Vec::new(),
        };

        let ranges = RangeInfo { count: 2, begin: b"0".to_vec(), end: vec![] };
        let values = vec![ValueUse { file_no: number, records: 2, bytes: 300 }];
        let with_ranges =
            TableInfo { file_no: number + 9, ranges: Some(ranges), is_cold: true, key_id: 300, values, ..info.clone() };
        let tree = TreeEdit {
            flushed: Some(SeqNum(3)),
            removed: vec![(0, 1), (1, 2)],
            added: vec![(1, info), (1, with_ranges)],
            values: vec![ValueFileInfo { file_no: number, file_bytes: 4096, records: 2 }],
            ..TreeEdit::default()
        };

        let merge_operator = Some("aidb.max".into());
        let created = TreeEdit { keyspace: 1, created: Some("events".into()), merge_operator, ..TreeEdit::default() };
        let dropped = TreeEdit { keyspace: 1, dropped: true, ..TreeEdit::default() };
        VersionEdit {
            next_file: Some(number + 1),
            last_seq: Some(SeqNum(3)),
            wal_lsn: Some(Lsn(4096)),
            wal_end: Some(Lsn(8192)),
            inherited_seq: None,
            next_keyspace: Some(2),
            clock: Some(1 << 50),
            wall: Some(1 << 40),
            settled: Some(SeqNum(5)),
            trees: vec![tree, created, dropped],
            mark: None,
        }
    }

    fn file(file_no: u64, edits: &[VersionEdit], key: Option<&FileKey>) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_file_header(&mut bytes, file_no, key);
        for edit in edits {
            let offset = bytes.len() as u64;
            put_record(&mut bytes, file_no, offset, edit, key);
        }
        bytes
    }

    /// Runs `check` twice: unencrypted, and then with a key for file 5.
    fn with_keys(check: impl Fn(Option<&FileKey>)) {
        check(None);
        let ring = KeyRing::new(1, [(1, [1; 32])]).unwrap();
        check(FileKey::create(&Env::current(), Some(&ring), FileKind::Manifest, 5).as_ref());
    }

    #[test]
    fn edits_round_trip() {
        with_keys(|key| {
            let edits = [edit(7), VersionEdit { next_file: Some(9), ..VersionEdit::default() }];
            let bytes = file(5, &edits, key);
            assert_eq!(key_header(&bytes, 5), Ok(key.map(|key| *key.header())));
            assert_eq!(decode_file(&bytes, 5, key), Ok((edits.to_vec(), bytes.len() as u64)));
            assert!(decode_file(&bytes, 6, key).is_err(), "the wrong file number must be rejected");
            let found = parts(&bytes, 5, key).into_iter().map(|part| part.content);
            assert_eq!(found.collect::<Result<Vec<_>, _>>(), Ok(edits.to_vec()));
            let has_plaintext_names = bytes.windows(6).any(|window| window == b"events");
            assert_eq!(has_plaintext_names, key.is_none());
            if key.is_some() {
                assert!(decode_file(&bytes, 5, None).is_err());
            }
        });
    }

    #[test]
    fn new_fields_come_first_so_that_older_releases_ignore_them() {
        let edit = VersionEdit {
            last_seq: Some(SeqNum(7)),
            inherited_seq: Some(SeqNum(5)),
            wal_lsn: Some(Lsn(8)),
            wal_end: Some(Lsn(96)),
            ..VersionEdit::default()
        };
        let mut bytes = Vec::new();
        edit.encode(&mut bytes);
        assert_eq!(bytes, [2, 5, 2, 7, 3, 96, 3, 8]);
        assert_eq!(VersionEdit::decode(&bytes), Ok(edit));
    }

    #[test]
    fn last_record_may_be_torn_at_every_byte() {
        with_keys(|key| {
            let first_record_end = file(5, &[edit(7)], key).len();
            let bytes = file(5, &[edit(7), edit(8)], key);
            let payload_end = bytes.len() - bytes.iter().rev().take_while(|byte| **byte == 0).count();
            for len in first_record_end..payload_end {
                let (edits, end) = decode_file(&bytes[..len], 5, key).unwrap();
                assert_eq!((edits.len(), end), (1, first_record_end as u64), "cut at {len}");
            }
            for len in 0..first_record_end - ALIGNMENT {
                assert!(decode_file(&bytes[..len], 5, key).is_err(), "cut at {len}");
            }
        });
    }

    #[test]
    fn corruption_before_a_valid_record_is_refused_at_every_byte() {
        with_keys(|key| {
            let bytes = file(5, &[edit(7), edit(8), edit(9)], key);
            let third = file(5, &[edit(7), edit(8)], key).len();
            for at in 0..third {
                let mut corrupted = bytes.clone();
                corrupted[at] ^= 0x10;
                let decoded = key_header(&corrupted, 5).and_then(|_| decode_file(&corrupted, 5, key));
                match decoded {
                    Err((offset, _)) => assert!(offset <= at as u64, "corruption at {at} reported at {offset}"),
                    // Corrupting the padding after a record is harmless.
                    Ok((edits, _)) => assert_eq!(edits.len(), 3, "corruption at {at}"),
                }
            }
        });
    }

    #[test]
    fn current_round_trips_and_refuses_corruption() {
        let text = encode_current(12);
        assert_eq!(decode_current(text.as_bytes()), Ok(12));
        for at in 0..text.len() {
            let mut corrupted = text.clone().into_bytes();
            corrupted[at] ^= 1;
            assert!(decode_current(&corrupted).is_err(), "byte {at}");
            assert!(decode_current(&text.as_bytes()[..at]).is_err(), "length {at}");
        }
    }

    proptest! {
        #[test]
        fn decoders_never_panic(bytes: Vec<u8>) {
            let _ = VersionEdit::decode(&bytes);
            let _ = decode_file(&bytes, 1, None);
            let _ = decode_current(&bytes);
            with_keys(|key| {
                let mut with_header = file(5, &[edit(7)], key);
                with_header.extend_from_slice(&bytes);
                assert_eq!(decode_file(&with_header, 5, key).unwrap().0.len(), 1);
            });
        }
    }
}

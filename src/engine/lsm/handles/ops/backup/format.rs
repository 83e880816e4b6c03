//! Formats of the `BACKUP-NNNNNN` and `logs/NNNNNN.log` files in a backup directory. Integers are little-endian.
//!
//! `BACKUP-NNNNNN` is the manifest for backup NNNNNN. It is written under a temporary name, synced and renamed, so it
//! cannot be torn and any invalid byte means corruption.
//!
//! | offset | size | manifest |
//! |---|---|---|
//! | 0 | 8 | magic `AIDBBKUP` |
//! | 8 | 4 | format version, 1 |
//! | 12 | 4 | payload length |
//! | 16 | 8 | backup number |
//! | 24 | 4 | CRC-32 of the payload |
//! | 28 | 4 | CRC-32 over bytes 0..28 |
//! | 32 | ... | payload, to the end of the file |
//!
//! The payload is a sequence of fields. Each has a tag byte followed by varints (`v`), slices (varint length, bytes) or
//! 8-byte integers (`u64`):
//!
//! | tag | field |
//! |---|---|
//! | 1 | creation time, microseconds since 1970: v |
//! | 2 | sequence number of the newest commit in it: v |
//! | 3 | its log, if it has records: file bytes v, CRC-64/NVME of the file u64, records v |
//! | 4 | a table: file number v, file bytes v, CRC-64/NVME of the file u64; ascending file numbers |
//! | 6 | a blob file, encoded like field 4 |
//! | 5 | MANIFEST number v, then a slice with the single-record MANIFEST file that a restore writes |
//!
//! Fields 1, 2 and 5 occur once. Fields 4 and 6 occur once per table and blob file listed in field 5. Unknown tags are
//! rejected, so adding one requires a new version. The embedded MANIFEST contains keys and keyspace names, and is
//! encrypted if the database is. All other fields can be read without encryption keys ([`Outline`]).
//!
//! `logs/NNNNNN.log` holds the commits that are not yet in the backup's tables. The manifest holds its length.
//!
//! | offset | size | log |
//! |---|---|---|
//! | 0 | 8 | magic `AIDBBLOG` |
//! | 8 | 4 | format version, 1 if plain, 2 if encrypted |
//! | 12 | 4 | CRC-32 over (backup number, bytes 0..12) |
//! | 16 | 32 | version 2 only: the key header (see `crypt::format`) |
//! | ... | ... | records: payload length u32 (at least 1), CRC-32 over (backup number, offset, payload) u32, payload |
//!
//! Each payload is a WAL record (see `batch::format`). In version 2 it is encrypted using the record offset and
//! includes a 16-byte tag. An invalid record is reported as corruption at its offset.
//!
//! Example: `put("k", "v")` as commit 7 is a payload of 17 bytes; in the log of backup 1 the record begins with
//! `11 00 00 00`, at offset 16.

use crate::base::checksum::crc32;
use crate::base::coding::{Decoder, get_u32, get_u64, put_slice, put_u32, put_u64, put_varint};
use crate::base::concat_map::ConcatMap;
use crate::base::key::SeqNum;
use crate::base::sort::SharedSort;
use crate::log::Lsn;
use crate::lsm::data::manifest::format as manifest;
use crate::lsm::data::manifest::format::VersionEdit;
use crate::lsm::files::crypt::{FileKey, KEY_HEADER_BYTES, KeyHeader, TAG_BYTES};
use crate::lsm::versions::version::Edits;

const MAGIC: &[u8; 8] = b"AIDBBKUP";
const LOG_MAGIC: &[u8; 8] = b"AIDBBLOG";
const VERSION: u32 = 1;
/// The format version used for encrypted logs.
const LOG_VERSION_ENCRYPTED: u32 = 2;
/// Size of the manifest header.
pub const HEADER_BYTES: usize = 32;
/// Size of the log header.
pub const LOG_HEADER_BYTES: usize = 16;
/// Size of a log record header.
pub const LOG_RECORD_BYTES: usize = 8;
const _: () = assert!(HEADER_BYTES == MAGIC.len() + 4 + 4 + 8 + 4 + 4);
const _: () = assert!(LOG_HEADER_BYTES == LOG_MAGIC.len() + 4 + 4);

/// A table or blob file in a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableFile {
    /// The file's number in the engine.
    pub file_no: u64,
    /// The file's length.
    pub bytes: u64,
    /// CRC-64/NVME of the whole file.
    pub crc: u64,
}

/// Describes a backup's log file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogFile {
    /// The file's length.
    pub bytes: u64,
    /// CRC-64/NVME of the whole file.
    pub crc: u64,
    /// Number of records in the log.
    pub records: u64,
}

/// A backup manifest, which lists everything in one backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// Creation time in microseconds since 1970.
    pub created: u64,
    /// The newest commit in the backup.
    pub seq: SeqNum,
    /// The backup's log, if there were unflushed commits.
    pub log: Option<LogFile>,
    /// The tables, by ascending number.
    pub tables: Vec<TableFile>,
    /// The blob files, by ascending number.
    pub values: Vec<TableFile>,
    /// Number of the MANIFEST that a restore writes.
    pub manifest_no: u64,
    /// The contents of this MANIFEST.
    pub state: VersionEdit,
}

/// Corruption found while decoding: the offset and a description.
pub type Damage = (u64, &'static str);

/// The part of a manifest that is readable without keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outline {
    /// Creation time in microseconds since 1970.
    pub created: u64,
    /// The newest commit in the backup.
    pub seq: SeqNum,
    /// The backup's log, if there were unflushed commits.
    pub log: Option<LogFile>,
    /// The tables, by ascending number.
    pub tables: Vec<TableFile>,
    /// The blob files, by ascending number.
    pub values: Vec<TableFile>,
    /// Number of the MANIFEST that a restore writes.
    pub manifest_no: u64,
    /// The encoded MANIFEST, which is encrypted if the database is.
    pub state: Vec<u8>,
}

impl Manifest {
    /// Encodes the manifest for backup `number`. If `key` is given, it encrypts the embedded MANIFEST.
    pub fn encode(&self, number: u64, key: Option<&FileKey>) -> Vec<u8> {
        let mut payload = Vec::new();
        payload.push(1);
        put_varint(&mut payload, self.created);
        payload.push(2);
        put_varint(&mut payload, self.seq.0);
        if let Some(log) = &self.log {
            payload.push(3);
            put_varint(&mut payload, log.bytes);
            put_u64(&mut payload, log.crc);
            put_varint(&mut payload, log.records);
        }

        for (field, files) in [(4, &self.tables), (6, &self.values)] {
            for file in files {
                payload.push(field);
                put_varint(&mut payload, file.file_no);
                put_varint(&mut payload, file.bytes);
                put_u64(&mut payload, file.crc);
            }
        }

        payload.push(5);
        put_varint(&mut payload, self.manifest_no);
        put_slice(&mut payload, &manifest::encode_file(self.manifest_no, &self.state, key));
        seal(number, &payload)
    }

    /// Decodes the manifest for an unencrypted backup.
    ///
    /// # Errors
    /// Returns the offset and a description of the corruption.
    pub fn decode(bytes: &[u8], number: u64) -> Result<Manifest, Damage> {
        Outline::decode(bytes, number)?.open(None)
    }
}

impl Outline {
    /// Decodes the whole manifest file of backup `number`.
    ///
    /// # Errors
    /// Returns the offset and a description of the corruption.
    pub fn decode(bytes: &[u8], number: u64) -> Result<Outline, Damage> {
        let header = bytes.get(..HEADER_BYTES).ok_or((0, "backup manifest shorter than its header"))?;
        if &header[..8] != MAGIC || get_u32(header, 28) != Some(crc32(&[], &[&header[..28]])) {
            return Err((0, "backup manifest header checksum mismatch"));
        }
        if get_u32(header, 8) != Some(VERSION) {
            return Err((8, "backup manifest has an unknown format version"));
        }
        if get_u64(header, 16) != Some(number) {
            return Err((16, "backup manifest belongs to a different backup number"));
        }

        let payload = &bytes[HEADER_BYTES..];
        if get_u32(header, 12).map(u64::from) != Some(payload.len() as u64) {
            return Err((12, "backup manifest length does not match its header"));
        }
        if get_u32(header, 24) != Some(crc32(&[], &[payload])) {
            return Err((HEADER_BYTES as u64, "backup manifest payload checksum mismatch"));
        }
        decode_payload(payload).map_err(|what| (HEADER_BYTES as u64, what))
    }

    /// Returns the key header needed to decrypt the embedded MANIFEST, or `None` if it is not encrypted.
    ///
    /// # Errors
    /// Returns the offset and a description of the corruption.
    pub fn key_header(&self) -> Result<Option<KeyHeader>, Damage> {
        manifest::key_header(&self.state, self.manifest_no).map_err(|(_, what)| (HEADER_BYTES as u64, what))
    }

    /// Decodes the state, with `key` if it is encrypted.
    ///
    /// # Errors
    /// Returns the offset and a description of the corruption.
    pub fn open(self, key: Option<&FileKey>) -> Result<Manifest, Damage> {
        self.open_state(key).map_err(|what| (HEADER_BYTES as u64, what))
    }

    fn open_state(self, key: Option<&FileKey>) -> Result<Manifest, &'static str> {
        let Outline { created, seq, log, tables, values, manifest_no, state: bytes } = self;
        let malformed = "backup manifest with a malformed state";
        let (edits, end) = manifest::decode_file(&bytes, manifest_no, key).map_err(|_| malformed)?;
        let [state] = <[VersionEdit; 1]>::try_from(edits).map_err(|_| malformed)?;
        if end != bytes.len() as u64 {
            return Err(malformed);
        }

        check_state(manifest_no, &state)?;
        let listed = state.trees.iter().concat_map(|tree| &tree.added).map(|(_, info)| (info.file_no, info.file_bytes));
        let listed_blobs =
            state.trees.iter().concat_map(|tree| &tree.values).map(|info| (info.file_no, info.file_bytes));
        if !lists_match(listed, &tables) || !lists_match(listed_blobs, &values) {
            return Err("backup manifest's table list does not match its state");
        }
        Ok(Manifest { created, seq, log, tables, values, manifest_no, state })
    }
}

/// Prepends the manifest header for backup `number` to `payload`.
pub fn seal(number: u64, payload: &[u8]) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    put_u32(&mut bytes, VERSION);
    put_u32(&mut bytes, u32::try_from(payload.len()).expect("a manifest over 4 GiB"));
    put_u64(&mut bytes, number);
    put_u32(&mut bytes, crc32(&[], &[payload]));
    let header_crc = crc32(&[], &[&bytes]);
    put_u32(&mut bytes, header_crc);
    assert_eq!(bytes.len(), HEADER_BYTES);
    bytes.extend_from_slice(payload);
    bytes
}

/// The fields of a payload decoded so far.
#[derive(Default)]
struct Fields {
    created: Option<u64>,
    seq: Option<SeqNum>,
    log: Option<LogFile>,
    tables: Vec<TableFile>,
    values: Vec<TableFile>,
    state: Option<(u64, Vec<u8>)>,
}

fn decode_payload(payload: &[u8]) -> Result<Outline, &'static str> {
    let mut fields = Fields::default();
    let mut decoder = Decoder::new(payload);
    while let Some(tag) = decoder.u8() {
        let parsed = match tag {
            1 => set_once(&mut fields.created, decoder.varint()),
            2 => set_once(&mut fields.seq, decoder.varint().map(SeqNum).filter(|seq| *seq <= SeqNum::MAX)),
            3 => set_once(&mut fields.log, decode_log_file(&mut decoder)),
            4 => decode_table(&mut decoder).map(|table| fields.tables.push(table)),
            5 => set_once(&mut fields.state, decode_state(&mut decoder)),
            6 => decode_table(&mut decoder).map(|file| fields.values.push(file)),
            _ => return Err("backup manifest with an unknown field"),
        };
        parsed.ok_or("backup manifest with a malformed field")?;
    }

    let missing = "backup manifest without time, sequence number or state";
    let (manifest_no, state) = fields.state.ok_or(missing)?;
    Ok(Outline {
        created: fields.created.ok_or(missing)?,
        seq: fields.seq.ok_or(missing)?,
        log: fields.log,
        tables: fields.tables,
        values: fields.values,
        manifest_no,
        state,
    })
}

/// Returns true if `files` is sorted, has no duplicates, and matches the `(number, length)` pairs in `listed`.
fn lists_match(listed: impl Iterator<Item = (u64, u64)>, files: &[TableFile]) -> bool {
    let mut listed: Vec<(u64, u64)> = listed.collect();
    listed.order();
    let is_unique = listed.windows(2).all(|pair| pair[0].0 != pair[1].0);
    is_unique && listed.into_iter().eq(files.iter().map(|file| (file.file_no, file.bytes)))
}

/// Checks that `state` describes a whole directory whose log begins at 0.
fn check_state(manifest_no: u64, state: &VersionEdit) -> Result<(), &'static str> {
    let next_file = state.next_file.is_some_and(|next| next > manifest_no);
    if !next_file || state.wal_lsn != Some(Lsn(0)) || state.last_seq.is_none() {
        return Err("backup manifest does not describe a complete database");
    }
    let edits = Edits::replay(std::slice::from_ref(state))?;
    let mut files = edits.trees.values().concat_map(|tree| tree.files());
    match files.all(|(file_no, _)| file_no < manifest_no) {
        true => Ok(()),
        false => Err("backup manifest lists a table with an unallocated file number"),
    }
}

/// Stores a field that may occur at most once.
fn set_once<T>(field: &mut Option<T>, value: Option<T>) -> Option<()> {
    if field.is_some() {
        return None;
    }
    *field = Some(value?);
    Some(())
}

fn decode_log_file(decoder: &mut Decoder<'_>) -> Option<LogFile> {
    Some(LogFile { bytes: decoder.varint()?, crc: decoder.u64()?, records: decoder.varint()? })
}

fn decode_table(decoder: &mut Decoder<'_>) -> Option<TableFile> {
    Some(TableFile { file_no: decoder.varint()?, bytes: decoder.varint()?, crc: decoder.u64()? })
}

fn decode_state(decoder: &mut Decoder<'_>) -> Option<(u64, Vec<u8>)> {
    Some((decoder.varint()?, decoder.slice()?.to_vec()))
}

/// Writes the log header for backup `number` to an empty buffer. Passing a `key` marks the log as encrypted.
pub fn put_log_header(out: &mut Vec<u8>, number: u64, key: Option<&FileKey>) {
    assert!(out.is_empty(), "the header must be at the start of the file");
    out.extend_from_slice(LOG_MAGIC);
    put_u32(out, if key.is_some() { LOG_VERSION_ENCRYPTED } else { VERSION });
    put_u32(out, crc32(&[number], &[&out[..]]));
    assert_eq!(out.len(), LOG_HEADER_BYTES);
    out.extend(key.iter().concat_map(|key| key.header().encode(number)));
}

/// Returns the record header for writing `payload` at `offset` in backup `number`'s log.
pub fn log_record_header(number: u64, offset: u64, payload: &[u8]) -> [u8; LOG_RECORD_BYTES] {
    assert!(!payload.is_empty(), "a record must not be empty");
    let len = u32::try_from(payload.len()).expect("a record of the engine's log is below 4 GiB");
    let mut header = [0; LOG_RECORD_BYTES];
    header[..4].copy_from_slice(&len.to_le_bytes());
    header[4..].copy_from_slice(&crc32(&[number, offset], &[payload]).to_le_bytes());
    header
}

/// Decrypts the payload of a record at `offset` in place.
///
/// # Errors
/// Returns the offset and a description of the corruption.
pub fn unseal_log_record(payload: &mut Vec<u8>, offset: u64, key: &FileKey) -> Result<(), Damage> {
    let opened = payload.split_last_chunk_mut().is_some_and(|(text, tag)| key.unseal(offset, &[], text, tag));
    if !opened {
        return Err((offset, "backup log record with an invalid authentication tag"));
    }
    payload.truncate(payload.len() - TAG_BYTES);
    Ok(())
}

/// Verifies backup `number`'s log header, and returns whether a key header follows it.
///
/// # Errors
/// Returns the offset and a description of the corruption.
pub fn check_log_header(header: &[u8], number: u64) -> Result<bool, Damage> {
    let header = header.get(..LOG_HEADER_BYTES).ok_or((0, "backup log shorter than its header"))?;
    if &header[..8] != LOG_MAGIC || get_u32(header, 12) != Some(crc32(&[number], &[&header[..12]])) {
        return Err((0, "backup log header checksum mismatch"));
    }
    match get_u32(header, 8) {
        Some(VERSION) => Ok(false),
        Some(LOG_VERSION_ENCRYPTED) => Ok(true),
        _ => Err((8, "backup log has an unknown format version")),
    }
}

/// Returns the key header from backup `number`'s log, if the log is encrypted.
///
/// # Errors
/// Returns the offset and a description of the corruption.
pub fn log_key_header(bytes: &[u8], number: u64) -> Result<Option<KeyHeader>, Damage> {
    if !check_log_header(bytes, number)? {
        return Ok(None);
    }
    let stored = bytes.get(LOG_HEADER_BYTES..LOG_HEADER_BYTES + KEY_HEADER_BYTES).unwrap_or_default();
    KeyHeader::decode(stored, number).map(Some).map_err(|what| (LOG_HEADER_BYTES as u64, what))
}

/// Returns the payload length stored in a record header.
pub fn log_payload_bytes(header: [u8; LOG_RECORD_BYTES]) -> u64 {
    get_u32(&header, 0).map_or(0, u64::from)
}

/// Verifies the record at `offset` in backup `number`'s log.
///
/// # Errors
/// Returns the offset and a description of the corruption.
pub fn check_log_record(
    header: [u8; LOG_RECORD_BYTES],
    number: u64,
    offset: u64,
    payload: &[u8],
) -> Result<(), Damage> {
    if payload.is_empty() || log_payload_bytes(header) != payload.len() as u64 {
        return Err((offset, "invalid backup log record length"));
    }
    let crc_matches = get_u32(&header, 4) == Some(crc32(&[number, offset], &[payload]));
    if crc_matches { Ok(()) } else { Err((offset, "backup log record checksum mismatch")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::{Tag, ValueKind};
    use crate::lsm::data::manifest::format::TreeEdit;
    use crate::lsm::data::table::TableInfo;

    fn manifest(log: Option<LogFile>) -> Manifest {
        let info = |file_no: u64| TableInfo {
            file_no,
            file_bytes: 100 * file_no,
            entries: 1,
            tombstones: 0,
            raw_bytes: 2,
            smallest: (b"a".to_vec(), Tag::new(SeqNum(file_no), ValueKind::Put)),
            largest: (b"a".to_vec(), Tag::new(SeqNum(file_no), ValueKind::Put)),
            seq_min: SeqNum(file_no),
            seq_max: SeqNum(file_no),
            ranges: None,
            is_cold: false,
            key_id: 0,
            values: Vec::new(),
        };

        let trees = vec![
            TreeEdit { added: vec![(0, info(7)), (1, info(3))], ..TreeEdit::default() },
            TreeEdit { keyspace: 2, created: Some("k".into()), added: vec![(0, info(5))], ..TreeEdit::default() },
        ];
        Manifest {
            created: 1_700_000_000_000_000,
            seq: SeqNum(9),
            log,
            tables: [3, 5, 7].map(|file_no| TableFile { file_no, bytes: 100 * file_no, crc: !file_no }).to_vec(),
            values: Vec::new(),
            manifest_no: 8,
            state: VersionEdit {
                next_file: Some(9),
                last_seq: Some(SeqNum(7)),
                wal_lsn: Some(Lsn(0)),
                wal_end: None,
                inherited_seq: None,
                next_keyspace: Some(3),
                clock: None,
                wall: None,
                settled: Some(SeqNum(9)),
                mark: None,
                trees,
            },
        }
    }

    #[test]
    fn manifest_round_trips_and_detects_corruption() {
        for log in [None, Some(LogFile { bytes: 400, crc: 77, records: 2 })] {
            let manifest = manifest(log);
            let bytes = manifest.encode(4, None);
            assert_eq!(Manifest::decode(&bytes, 4), Ok(manifest));
            assert_eq!(Manifest::decode(&bytes, 5), Err((16, "backup manifest belongs to a different backup number")));
            for at in 0..bytes.len() {
                let mut changed = bytes.clone();
                changed[at] ^= 1 << (at % 8);
                assert!(Manifest::decode(&changed, 4).is_err(), "byte {at}");
                assert!(Manifest::decode(&bytes[..at], 4).is_err(), "{at} bytes");
            }
            assert!(Manifest::decode(&[&bytes[..], b"\0"].concat(), 4).is_err());
        }
    }

    #[test]
    fn manifest_with_a_mismatched_table_list_is_rejected() {
        let good = manifest(None);
        let mut without = good.clone();
        without.tables.pop();
        let mut longer = good.clone();
        longer.tables[0].bytes += 1;
        let mut swapped = good;
        swapped.tables.swap(0, 1);
        for bad in [without, longer, swapped] {
            assert_eq!(
                Manifest::decode(&bad.encode(1, None), 1),
                Err((HEADER_BYTES as u64, "backup manifest's table list does not match its state"))
            );
        }
    }

    #[test]
    fn log_matches_the_documented_example() {
        let payload = *b"\x07\0\0\0\0\0\0\0\x01\0\0\0\x01\x01k\x01v";
        let header = log_record_header(1, 16, &payload);
        assert_eq!(header[..4], [0x11, 0, 0, 0]);
        assert_eq!(check_log_record(header, 1, 16, &payload), Ok(()));
        for (number, offset) in [(2, 16), (1, 24)] {
            assert!(check_log_record(header, number, offset, &payload).is_err());
        }
        let mut log = Vec::new();
        put_log_header(&mut log, 1, None);
        assert_eq!(check_log_header(&log, 1), Ok(false));
        assert_eq!(check_log_header(&log, 2), Err((0, "backup log header checksum mismatch")));
    }
}

//! The backup repository format. Integers are little-endian.
//!
//! A *piece* is a file chunk, stored as one object. *Fencing* a backup takes its manifest name, so that it can never
//! complete.
//!
//! ```text
//! manifests/000007                              backup 7; an empty manifest fences an abandoned backup
//! pieces/000007-00000000000000ab-4294967298     third piece from attempt 1 at backup 7; its hash ends in `ab`
//! damaged/000007-00000000000000ab-4294967298    empty marker: the piece failed verification
//! claims/000007-00000001                        empty marker: later attempts may reuse this attempt's pieces
//! ```
//!
//! A piece name consists of the backup number, the low 64 bits of its hash, and a serial number, which is the attempt
//! times 2^32 plus a counter. The attempt is a random number of at least 1. Release 0.1.0 used a random number instead
//! of the hash, and just the counter as the serial.
//!
//! Objects with other names are ignored. In the manifest layout below, `v` is a varint, and slices and lists are
//! prefixed with a varint length.
//!
//! | size | field |
//! |---|---|
//! | 8 | magic `AIKVBKUP` |
//! | 4 | format version: 2 if it has settings, else 1 |
//! | 8 | origin: the server's or cluster's random ID. A restore preserves the high 32 bits |
//! | v, v | backup number; creation time in milliseconds since 1970 |
//! | v, v | approximate key count; number of databases |
//! | 1 | 1 if the users and each piece of the RDB file are [encrypted](aidb_engine::log::sealed::format), else 0 |
//! | slice | users, in ACL file format |
//! | list | engine files, each a name (slice) and a list of pieces |
//! | list | engine stores, each a key prefix (slice) and a sequence number (v) |
//! | list | RDB file pieces |
//! | list | version 2 only: settings, each a name and a value (UTF-8 slices) |
//! | 4 | CRC-32 of all preceding bytes |
//!
//! A piece is encoded as the three parts of its name (v, 8, v), its length (v) and its XXH3-128 hash (16).
//!
//! **Validity.** Objects are written atomically, so any invalid byte is corruption. File names consist of letters,
//! digits, `-` and `.`, and must not start with a dot. Format changes require a new version.
//!
//! For example, if the piece above is 5 bytes long, its encoding starts with `07 ab00000000000000 8280808010 05`.

use crate::command::model::number::counted;
use crate::command::store::EngineSlice;
use aidb_engine::base::checksum::crc32;
use aidb_engine::base::coding::{Decoder, put_slice, put_u32, put_u64, put_varint};
use aidb_engine::base::key::SeqNum;
use std::collections::BTreeMap;
use std::fmt;
use xxhash_rust::xxh3::xxh3_128;

/// The entry in a manifest's settings that names the server that has written it.
pub const WRITER: &str = "backup-name";

const MAGIC: &[u8] = b"AIKVBKUP";
const VERSION: u32 = 1;
const VERSION_WITH_SETTINGS: u32 = 2;
pub(super) const MANIFESTS: &str = "manifests/";
pub(super) const PIECES: &str = "pieces/";
pub(super) const DAMAGED: &str = "damaged/";
pub(super) const CLAIMS: &str = "claims/";
/// Maximum manifest size, which is enough for more than 100 TB of data.
pub(super) const MANIFEST_BYTES_MAX: u64 = 1 << 30;
pub(super) const PIECE_BYTES_MAX: u64 = 64 << 20;
const DATABASES_MAX: u64 = 1 << 16;

pub(super) fn manifest_key(number: u64) -> String {
    format!("{MANIFESTS}{number:06}")
}

pub(super) fn manifest_number(key: &str) -> Option<u64> {
    key.strip_prefix(MANIFESTS)?.parse().ok().filter(|number| manifest_key(*number) == key)
}

/// Identifies one backup attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Claim {
    pub(super) backup: u64,
    pub(super) attempt: u32,
}

impl Claim {
    pub(super) fn key(self) -> String {
        format!("{CLAIMS}{:06}-{:08x}", self.backup, self.attempt)
    }

    pub(super) fn parse(key: &str) -> Option<Claim> {
        let (backup, attempt) = key.strip_prefix(CLAIMS)?.split_once('-')?;
        let claim = Claim { backup: backup.parse().ok()?, attempt: u32::from_str_radix(attempt, 16).ok()? };
        (claim.key() == key).then_some(claim)
    }

    /// Returns the name, length and hash for this attempt's piece at index `count`.
    pub(super) fn piece(self, count: usize, content: &[u8]) -> StoredPiece {
        let hash = xxh3_128(content);
        let serial = u64::from(self.attempt) << 32 | count as u64;
        StoredPiece {
            id: PieceId { backup: self.backup, hash: hash as u64, serial },
            bytes: content.len() as u64,
            hash,
        }
    }
}

/// A piece's truncated hash and length, both of which are available from an object listing.
pub(super) type Fingerprint = (u64, u64);

/// A piece's object name. Names are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PieceId {
    pub(super) backup: u64,
    pub(super) hash: u64,
    pub(super) serial: u64,
}

impl PieceId {
    /// Returns the attempt that wrote this piece, or `None` if release 0.1.0 wrote it. Such names also contain no hash.
    pub(super) fn claim(self) -> Option<Claim> {
        Some(Claim { backup: self.backup, attempt: (self.serial >> 32) as u32 }).filter(|claim| claim.attempt > 0)
    }

    pub(super) fn key(self) -> String {
        self.key_in(PIECES)
    }

    pub(super) fn key_in(self, prefix: &str) -> String {
        format!("{prefix}{:06}-{:016x}-{:06}", self.backup, self.hash, self.serial)
    }

    pub(super) fn parse(prefix: &str, key: &str) -> Option<PieceId> {
        let mut parts = key.strip_prefix(prefix)?.split('-');
        let mut next = |radix| u64::from_str_radix(parts.next()?, radix).ok();
        Some(PieceId { backup: next(10)?, hash: next(16)?, serial: next(10)? }).filter(|id| id.key_in(prefix) == key)
    }
}

/// A file chunk, stored as one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StoredPiece {
    pub(super) id: PieceId,
    pub(super) bytes: u64,
    hash: u128,
}

impl StoredPiece {
    pub(super) fn of(id: PieceId, content: &[u8]) -> StoredPiece {
        StoredPiece { id, bytes: content.len() as u64, hash: xxh3_128(content) }
    }

    /// Returns the fingerprint, which all pieces with identical contents share.
    pub(super) fn fingerprint(&self) -> Fingerprint {
        (self.hash as u64, self.bytes)
    }

    pub(super) fn holds(&self, content: &[u8]) -> bool {
        *self == StoredPiece::of(self.id, content)
    }

    fn put(out: &mut Vec<u8>, piece: &StoredPiece) {
        put_varint(out, piece.id.backup);
        put_u64(out, piece.id.hash);
        put_varint(out, piece.id.serial);
        put_varint(out, piece.bytes);
        out.extend(piece.hash.to_le_bytes());
    }

    fn take(decoder: &mut Decoder<'_>) -> Option<StoredPiece> {
        let id = PieceId { backup: decoder.varint()?, hash: decoder.u64()?, serial: decoder.varint()? };
        let bytes = decoder.varint().filter(|bytes| *bytes <= PIECE_BYTES_MAX)?;
        Some(StoredPiece { id, bytes, hash: u128::from_le_bytes(decoder.take(16)?.try_into().ok()?) })
    }
}

/// A backup's metadata and the list of its pieces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupManifest {
    /// Identifies the server or cluster that created the backup.
    pub origin: u64,
    /// The backup number, which increases with each backup.
    pub number: u64,
    /// The snapshot time, in milliseconds since 1970.
    pub created_ms: u64,
    /// Approximate number of keys.
    pub keys: u64,
    /// The number of databases on the server.
    pub databases: usize,
    /// The server's storage settings, by name.
    pub settings: BTreeMap<String, String>,
    pub(super) is_encrypted: bool,
    pub(super) users: Vec<u8>,
    pub(super) files: Vec<(String, Vec<StoredPiece>)>,
    pub(super) slices: Vec<EngineSlice>,
    pub(super) dump: Vec<StoredPiece>,
}

impl BackupManifest {
    /// Returns the total size of the backup's pieces.
    pub fn bytes(&self) -> u64 {
        self.pieces().map(|piece| piece.bytes).sum()
    }

    /// Returns the number of bytes uploaded for this backup, excluding shared pieces.
    pub fn new_bytes(&self) -> u64 {
        self.pieces().filter(|piece| piece.id.backup == self.number).map(|piece| piece.bytes).sum()
    }

    /// Returns whether `origin` is this backup's origin or descends from the same data through restores.
    pub fn is_related_to(&self, origin: u64) -> bool {
        (self.origin ^ origin) >> 32 == 0
    }

    /// Returns a new, [related](Self::is_related_to) origin for restored data.
    pub fn related_origin(&self, random: u64) -> u64 {
        self.origin ^ (random >> 32).max(1)
    }

    /// Returns whether this is a backup of an in-memory server.
    pub fn is_of_memory(&self) -> bool {
        self.files.is_empty()
    }

    pub(super) fn pieces(&self) -> impl Iterator<Item = &StoredPiece> {
        self.files.iter().flat_map(|(_, pieces)| pieces).chain(&self.dump)
    }

    /// Encodes the manifest.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_u64(&mut out, self.origin);
        for number in [self.number, self.created_ms, self.keys, self.databases as u64] {
            put_varint(&mut out, number);
        }

        out.push(self.is_encrypted.into());
        put_slice(&mut out, &self.users);
        put_list(&mut out, &self.files, |out, (name, pieces)| {
            put_slice(out, name.as_bytes());
            put_list(out, pieces, StoredPiece::put);
        });
        put_list(&mut out, &self.slices, |out, slice| {
            put_slice(out, &slice.prefix);
            put_varint(out, slice.seq.0);
        });
        put_list(&mut out, &self.dump, StoredPiece::put);
        if self.settings.is_empty() {
            return frame(&out);
        }

        put_varint(&mut out, self.settings.len() as u64);
        for text in self.settings.iter().flat_map(|(name, value)| [name, value]) {
            put_slice(&mut out, text.as_bytes());
        }
        frame_with_settings(&out)
    }

    /// Decodes the manifest of backup `number`.
    ///
    /// # Errors
    /// Returns the reason if the bytes are not a valid manifest for that backup.
    pub fn decode(bytes: &[u8], number: u64) -> Result<BackupManifest, &'static str> {
        let checked = bytes.split_last_chunk().filter(|(body, crc)| crc32(&[], &[body]).to_le_bytes() == **crc);
        let fields = checked.and_then(|(body, _)| body.strip_prefix(MAGIC)).ok_or("backup manifest checksum")?;
        let mut decoder = Decoder::new(fields);
        let Some(version @ (VERSION | VERSION_WITH_SETTINGS)) = decoder.u32() else {
            return Err("this backup was written by a later version");
        };
        let manifest = match decode_fields(&mut decoder, version) {
            Some(manifest) if decoder.is_empty() => manifest,
            _ => return Err("malformed backup manifest"),
        };
        if manifest.number != number {
            return Err("backup manifest number does not match its name");
        }
        Ok(manifest)
    }
}

impl fmt::Display for BackupManifest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = counted(self.keys, "key");
        write!(f, "backup {}: {keys}, {} bytes ({} new)", self.number, self.bytes(), self.new_bytes())?;
        write!(f, ", origin {:016x}", self.origin)?;
        f.write_str(if self.is_encrypted { ", encrypted" } else { "" })
    }
}

/// Wraps encoded manifest `fields` in the magic number, version and checksum.
pub fn frame(fields: &[u8]) -> Vec<u8> {
    frame_as(VERSION, fields)
}

/// Like [`frame`], but for version 2, whose fields end with the settings.
pub fn frame_with_settings(fields: &[u8]) -> Vec<u8> {
    frame_as(VERSION_WITH_SETTINGS, fields)
}

fn frame_as(version: u32, fields: &[u8]) -> Vec<u8> {
    let mut out = [MAGIC, &version.to_le_bytes(), fields].concat();
    let crc = crc32(&[], &[&out]);
    put_u32(&mut out, crc);
    out
}

fn decode_fields(decoder: &mut Decoder<'_>, version: u32) -> Option<BackupManifest> {
    let text = |decoder: &mut Decoder<'_>| String::from_utf8(decoder.slice()?.to_vec()).ok();
    Some(BackupManifest {
        origin: decoder.u64()?,
        number: decoder.varint()?,
        created_ms: decoder.varint()?,
        keys: decoder.varint()?,
        databases: decoder.varint().filter(|count| (1..=DATABASES_MAX).contains(count))? as usize,
        is_encrypted: decoder.u8().filter(|flag| *flag <= 1)? == 1,
        users: decoder.slice()?.to_vec(),
        files: decode_list(decoder, |decoder| Some((decode_name(decoder)?, decode_list(decoder, StoredPiece::take)?)))?,
        slices: decode_list(decoder, |decoder| {
            let prefix = decoder.slice()?.to_vec();
            Some(EngineSlice { prefix, seq: decoder.varint().map(SeqNum).filter(|seq| *seq <= SeqNum::MAX)? })
        })?,
        dump: decode_list(decoder, StoredPiece::take)?,
        settings: match version {
            VERSION => BTreeMap::new(),
            _ => decode_list(decoder, |decoder| text(decoder).zip(text(decoder)))?.into_iter().collect(),
        },
    })
}

fn decode_name(decoder: &mut Decoder<'_>) -> Option<String> {
    let name = decoder.slice()?;
    let is_plain = name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(byte));
    (is_plain && *name.first()? != b'.').then(|| String::from_utf8_lossy(name).into_owned())
}

fn put_list<T>(out: &mut Vec<u8>, items: &[T], put: impl Fn(&mut Vec<u8>, &T)) {
    put_varint(out, items.len() as u64);
    for item in items {
        put(out, item);
    }
}

fn decode_list<T>(decoder: &mut Decoder<'_>, take: impl Fn(&mut Decoder<'_>) -> Option<T>) -> Option<Vec<T>> {
    (0..decoder.varint()?).map(|_| take(decoder)).collect()
}

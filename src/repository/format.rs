//! Format of a repository of backups. Numbers are little-endian.
//!
//! ```text
//! manifests/000007                         backup 7; an empty one says that this number was given up
//! pieces/000007-00000000000000ab-000002    the third piece that the attempt `ab` at backup 7 has written
//! ```
//!
//! Objects with other names are left alone. In a manifest, `v` is a varint, and slices and lists have their length in front, as a varint.
//!
//! | size | field |
//! |---|---|
//! | 8 | magic `AIKVBKUP` |
//! | 4 | format version, 1 |
//! | 8 | its origin: the random number of the server or cluster |
//! | v, v | number of the backup; its time in milliseconds since 1970 |
//! | v, v | about how many keys it has; the number of databases |
//! | 1 | 1 if the users and each piece of the RDB file are [encrypted](crate::log::sealed::format), else 0 |
//! | slice | the users, as the lines of an ACL file |
//! | list | the files of the engine, each: its name as a slice, and a list of pieces |
//! | list | the stores in that engine, each: the prefix of its keys as a slice, and its sequence number v |
//! | list | the pieces of the RDB file |
//! | 4 | CRC-32 of all bytes before |
//!
//! A piece is: backup v, attempt (8), index v, length v, XXH3-128 of its bytes (16).
//!
//! **Validity.** Objects appear whole, so any invalid byte is damage. Names of files consist of letters, digits, `-` and `.`, and begin
//! with no dot. The format evolves by its version.
//!
//! Example: the piece above, with 5 bytes, begins `07 ab00000000000000 02 05`.

use crate::base::checksum::crc32;
use crate::base::coding::{Decoder, put_slice, put_u32, put_u64, put_varint};
use crate::base::key::SeqNum;
use crate::command::store::EngineSlice;
use std::fmt;

const MAGIC: &[u8] = b"AIKVBKUP";
const VERSION: u32 = 1;
pub(super) const MANIFESTS: &str = "manifests/";
pub(super) const PIECES: &str = "pieces/";
/// The longest manifest; it describes more than 100 TB.
pub(super) const MANIFEST_BYTES_MAX: u64 = 1 << 30;
const PIECE_BYTES_MAX: u64 = 64 << 20;
const DATABASES_MAX: u64 = 1 << 16;

pub(super) fn manifest_key(number: u64) -> String {
    format!("{MANIFESTS}{number:06}")
}

pub(super) fn manifest_number(key: &str) -> Option<u64> {
    key.strip_prefix(MANIFESTS)?.parse().ok().filter(|number| manifest_key(*number) == key)
}

/// The name of a piece. It is never used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PieceId {
    pub(super) backup: u64,
    pub(super) attempt: u64,
    pub(super) index: u64,
}

impl PieceId {
    pub(super) fn key(self) -> String {
        format!("{PIECES}{:06}-{:016x}-{:06}", self.backup, self.attempt, self.index)
    }

    pub(super) fn parse(key: &str) -> Option<PieceId> {
        let mut parts = key.strip_prefix(PIECES)?.split('-');
        let mut next = |radix| u64::from_str_radix(parts.next()?, radix).ok();
        Some(PieceId { backup: next(10)?, attempt: next(16)?, index: next(10)? }).filter(|id| id.key() == key)
    }
}

/// A part of a file, stored as one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StoredPiece {
    pub(super) id: PieceId,
    pub(super) bytes: u64,
    hash: u128,
}

impl StoredPiece {
    pub(super) fn of(id: PieceId, content: &[u8]) -> StoredPiece {
        StoredPiece { id, bytes: content.len() as u64, hash: xxhash_rust::xxh3::xxh3_128(content) }
    }

    pub(super) fn holds(&self, content: &[u8]) -> bool {
        *self == StoredPiece::of(self.id, content)
    }

    fn put(out: &mut Vec<u8>, piece: &StoredPiece) {
        put_varint(out, piece.id.backup);
        put_u64(out, piece.id.attempt);
        put_varint(out, piece.id.index);
        put_varint(out, piece.bytes);
        out.extend(piece.hash.to_le_bytes());
    }

    fn take(from: &mut Decoder<'_>) -> Option<StoredPiece> {
        let id = PieceId { backup: from.varint()?, attempt: from.u64()?, index: from.varint()? };
        let bytes = from.varint().filter(|bytes| *bytes <= PIECE_BYTES_MAX)?;
        Some(StoredPiece { id, bytes, hash: u128::from_le_bytes(from.take(16)?.try_into().ok()?) })
    }
}

/// The description of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupManifest {
    /// Identifies the server or cluster that has made it.
    pub origin: u64,
    /// Later backups have higher numbers.
    pub number: u64,
    /// The time of its data, in milliseconds since 1970.
    pub created_ms: u64,
    /// About how many keys it has.
    pub keys: u64,
    /// The number of its server's databases.
    pub databases: usize,
    pub(super) is_encrypted: bool,
    pub(super) users: Vec<u8>,
    pub(super) files: Vec<(String, Vec<StoredPiece>)>,
    pub(super) slices: Vec<EngineSlice>,
    pub(super) dump: Vec<StoredPiece>,
}

impl BackupManifest {
    /// Returns the bytes of all its pieces.
    pub fn bytes(&self) -> u64 {
        self.pieces().map(|piece| piece.bytes).sum()
    }

    /// Returns the bytes that no earlier backup had.
    pub fn new_bytes(&self) -> u64 {
        self.pieces().filter(|piece| piece.id.backup == self.number).map(|piece| piece.bytes).sum()
    }

    /// Returns whether its server had the data in memory.
    pub fn is_of_memory(&self) -> bool {
        self.files.is_empty()
    }

    pub(super) fn pieces(&self) -> impl Iterator<Item = &StoredPiece> {
        self.files.iter().flat_map(|(_, pieces)| pieces).chain(&self.dump)
    }

    /// Returns its bytes.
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
        frame(&out)
    }

    /// Decodes the manifest of backup `number`.
    ///
    /// # Errors
    /// The bytes are no such manifest; the text says why.
    pub fn decode(bytes: &[u8], number: u64) -> Result<BackupManifest, &'static str> {
        let checked = bytes.split_last_chunk().filter(|(front, crc)| crc32(&[], &[front]).to_le_bytes() == **crc);
        let fields = checked.and_then(|(front, _)| front.strip_prefix(MAGIC)).ok_or("backup manifest checksum")?;
        let mut from = Decoder::new(fields);
        if from.u32() != Some(VERSION) {
            return Err("a later version has written this backup");
        }
        let manifest = take_fields(&mut from).filter(|_| from.is_empty()).ok_or("malformed backup manifest")?;
        (manifest.number == number).then_some(manifest).ok_or("backup manifest of another number")
    }
}

impl fmt::Display for BackupManifest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "backup {}: {} keys, {} bytes ({} new)", self.number, self.keys, self.bytes(), self.new_bytes())?;
        write!(f, ", origin {:016x}", self.origin)?;
        f.write_str(if self.is_encrypted { ", encrypted" } else { "" })
    }
}

/// Puts magic, version and checksum around the `fields` of a manifest.
pub fn frame(fields: &[u8]) -> Vec<u8> {
    let mut out = [MAGIC, &VERSION.to_le_bytes(), fields].concat();
    let crc = crc32(&[], &[&out]);
    put_u32(&mut out, crc);
    out
}

fn take_fields(from: &mut Decoder<'_>) -> Option<BackupManifest> {
    Some(BackupManifest {
        origin: from.u64()?,
        number: from.varint()?,
        created_ms: from.varint()?,
        keys: from.varint()?,
        databases: from.varint().filter(|count| (1..=DATABASES_MAX).contains(count))? as usize,
        is_encrypted: from.u8().filter(|flag| *flag <= 1)? == 1,
        users: from.slice()?.to_vec(),
        files: take_list(from, |from| Some((take_name(from)?, take_list(from, StoredPiece::take)?)))?,
        slices: take_list(from, |from| {
            let prefix = from.slice()?.to_vec();
            Some(EngineSlice { prefix, seq: from.varint().map(SeqNum).filter(|seq| *seq <= SeqNum::MAX)? })
        })?,
        dump: take_list(from, StoredPiece::take)?,
    })
}

fn take_name(from: &mut Decoder<'_>) -> Option<String> {
    let name = from.slice()?;
    let is_plain = name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(byte));
    (is_plain && *name.first()? != b'.').then(|| String::from_utf8_lossy(name).into_owned())
}

fn put_list<T>(out: &mut Vec<u8>, items: &[T], put: impl Fn(&mut Vec<u8>, &T)) {
    put_varint(out, items.len() as u64);
    items.iter().for_each(|item| put(out, item));
}

fn take_list<T>(from: &mut Decoder<'_>, take: impl Fn(&mut Decoder<'_>) -> Option<T>) -> Option<Vec<T>> {
    (0..from.varint()?).map(|_| take(from)).collect()
}

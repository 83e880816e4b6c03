//! [`ValueFile`]: an open blob file, readable from any thread. `ValueFileWriter` creates one.
//!
//! - Header and footer are checked on open. A record is checked whenever it is read from the file: its checksum or
//!   authentication tag, position and key.
//! - A record needs at most one read, and is offered to the block cache like a block.
//! - The file stays open, so that it can be removed from its directory while readers continue.

use super::format::{
    FOOTER_BYTES, Footer, HEADER_BYTES, LENGTH_BYTES, Reference, decode_header, decode_payload, put_header, put_record,
    stretch_bytes,
};
use super::readahead::Readahead;
use crate::base::{Error, ErrorKind, Result};
use crate::lsm::config::knobs;
use crate::lsm::data::table::format::{Damage, Seal};
use crate::lsm::data::table::{Backoff, Compression};
use crate::lsm::files::corruption::CorruptionFlag;
use crate::lsm::files::crypt::{FileKey, FileKind, KeyRing};
use crate::lsm::files::file_writer::{Drain, write_out};
use crate::lsm::reads::cache::BlockCache;
use crate::lsm::reads::early_reads::{ColdGauge, Extent};
use crate::lsm::reads::value::Value;
use aidb_env::planted;
use aidb_env::{Env, File, OpenMode, SyncKind, insist, threads};
use bytes::Bytes;
use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Blob file metadata, which is identical whether it comes from writing or opening the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueFileInfo {
    /// The number in the file's name.
    pub file_no: u64,
    /// The file's length.
    pub file_bytes: u64,
    /// Number of values.
    pub records: u64,
}

impl ValueFileInfo {
    /// Returns the total length of the records.
    pub fn record_bytes(&self) -> u64 {
        self.file_bytes.saturating_sub((HEADER_BYTES + FOOTER_BYTES) as u64)
    }
}

/// A callback that receives each record's reference, key and value.
pub type SeeRecord<'a> = &'a mut dyn FnMut(Reference, &[u8], &[u8]) -> Result<()>;

/// An open blob file.
pub struct ValueFile {
    pub(in crate::lsm) file: File,
    path: PathBuf,
    cache: BlockCache,
    info: ValueFileInfo,
    key: Option<FileKey>,
    pub(in crate::lsm) corruption: CorruptionFlag,
}

impl ValueFile {
    /// Opens the file at `path`, which was written as number `file_no`. `keys` must contain the key of an encrypted
    /// file.
    ///
    /// # Errors
    /// The file is unreadable or has a corrupt header or footer, or [`Key`](crate::ErrorKind::Key) if its key is
    /// missing.
    pub fn open(env: &Env, path: &Path, file_no: u64, keys: Option<&KeyRing>, cache: BlockCache) -> Result<ValueFile> {
        let mut opened = ValueFile::open_unchecked(env, path, file_no, cache)?;
        opened.info.records = opened.check_ends()?.records;
        opened.read_key(keys)?;
        Ok(opened)
    }

    /// Opens the file without reading it, leaving the encryption key and record count unset.
    fn open_unchecked(env: &Env, path: &Path, file_no: u64, cache: BlockCache) -> Result<ValueFile> {
        let file = env.disk().open(path, OpenMode::Read).map_err(|error| Error::io("open", path, error))?;
        let file_bytes = file.len().map_err(|error| Error::io("read the length of", path, error))?;
        let info = ValueFileInfo { file_no, file_bytes, records: 0 };
        Ok(ValueFile {
            file,
            path: path.to_path_buf(),
            corruption: CorruptionFlag::new(&cache),
            cache,
            info,
            key: None,
        })
    }

    /// Like [`open`](Self::open), but tolerates a corrupt or persistently unreadable header or footer, and returns that
    /// error along with the file.
    ///
    /// # Errors
    /// The file cannot be opened, or its key is missing.
    pub(in crate::lsm) fn open_damaged(
        env: &Env,
        path: &Path,
        file_no: u64,
        keys: Option<&KeyRing>,
    ) -> Result<(ValueFile, Option<Error>)> {
        let cache = BlockCache::new(0);
        let damage = match insist(|| ValueFile::open(env, path, file_no, keys, cache.clone())) {
            Err(error) if *error.kind() != ErrorKind::Key => error,
            opened => return opened.map(|file| (file, None)),
        };
        let mut opened = ValueFile::open_unchecked(env, path, file_no, cache)?;
        match insist(|| opened.read_key(keys)) {
            Err(error) if *error.kind() == ErrorKind::Key => Err(error),
            // With a corrupt header, encrypted records are unreadable, which the returned error reports.
            _ => Ok((opened, Some(damage))),
        }
    }

    /// Loads the encryption key that the header refers to.
    fn read_key(&mut self, keys: Option<&KeyRing>) -> Result<()> {
        let header = self.read(0, HEADER_BYTES)?;
        let header = decode_header(&header, self.info.file_no);
        let header = header.map_err(|damage| Error::corruption(&self.path, 0, damage))?;
        let open = |header| FileKey::open(keys, FileKind::Values, self.info.file_no, header, &self.path);
        self.key = header.map(open).transpose()?;
        Ok(())
    }

    /// Returns the encryption key ID, or 0 if the file is not encrypted.
    pub fn key_id(&self) -> u32 {
        self.key.as_ref().map_or(0, |key| key.header().key_id)
    }

    /// Reads and verifies the header and footer.
    ///
    /// # Errors
    /// Same as [`open`](Self::open).
    pub fn check_ends(&self) -> Result<Footer> {
        let ValueFileInfo { file_no, file_bytes, .. } = self.info;
        let Some(footer_at) = file_bytes.checked_sub(FOOTER_BYTES as u64) else {
            return Err(Error::corruption(&self.path, 0, "the blob file is shorter than a footer"));
        };
        let header = self.read(0, HEADER_BYTES.min(file_bytes as usize))?;
        decode_header(&header, file_no).map_err(|damage| Error::corruption(&self.path, 0, damage))?;
        let footer = self.read(footer_at, FOOTER_BYTES)?;
        Footer::decode(&footer, file_no, file_bytes).map_err(|damage| Error::corruption(&self.path, footer_at, damage))
    }

    /// Returns the file's metadata.
    pub fn info(&self) -> &ValueFileInfo {
        &self.info
    }

    /// Returns the file's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the value that `reference` points to, which must belong to `key`. If `fill_cache` is set, the access is
    /// counted and the value is cached.
    ///
    /// # Errors
    /// The record is unreadable, corrupt or belongs to another key.
    pub fn get(&self, reference: Reference, key: &[u8], fill_cache: bool) -> Result<Value> {
        self.get_with(reference, key, fill_cache, None)
    }

    /// Like [`get`](Self::get), with a cursor's readahead buffer.
    pub(super) fn get_with(
        &self,
        reference: Reference,
        key: &[u8],
        fill_cache: bool,
        ahead: Option<&mut Readahead>,
    ) -> Result<Value> {
        let Reference { file_no, offset, .. } = reference;
        assert_eq!(file_no, self.info.file_no, "a reference to another file");
        let cached = if fill_cache {
            self.cache.get_on(threads::lane(), file_no, offset)
        } else {
            self.cache.peek(file_no, offset)
        };
        let payload = match cached {
            Some(payload) => payload,
            None => {
                let payload = match ahead.and_then(|ahead| self.buffered_payload(reference, ahead)) {
                    Some(payload) => payload,
                    None => {
                        self.extent(reference).sample();
                        self.corruption.read(&self.file, self.range_of(reference), || self.payload(reference))?
                    }
                };
                if fill_cache {
                    self.cache.insert(file_no, offset, payload.clone());
                }
                payload
            }
        };

        let damaged = |damage: Damage| self.corruption.note(Error::corruption(&self.path, offset, damage));
        let (stored_key, value) = decode_payload(&payload).map_err(damaged)?;
        planted!("value_of_another_key" => let stored_key = key);
        if stored_key != key {
            return Err(damaged("the referenced value belongs to another key"));
        }
        Ok(Value::from_block(&payload, value))
    }

    pub(super) fn gauge(&self) -> &ColdGauge {
        self.cache.gauge()
    }

    pub(super) fn extent(&self, reference: Reference) -> Extent<'_> {
        Extent { cache: &self.cache, file: &self.file, file_no: self.info.file_no, range: self.range_of(reference) }
    }

    pub(super) fn is_cached(&self, reference: Reference) -> bool {
        self.cache.peek(reference.file_no, reference.offset).is_some()
    }

    /// Verifies that `reference` points to an intact record for `key`, bypassing the block cache.
    ///
    /// # Errors
    /// Same as [`get`](Self::get).
    pub fn verify(&self, reference: Reference, key: &[u8]) -> Result<()> {
        let payload = self.payload(reference)?;
        let damaged = |damage: Damage| Error::corruption(&self.path, reference.offset, damage);
        match decode_payload(&payload).map_err(damaged)?.0 == key {
            true => Ok(()),
            false => Err(damaged("the referenced value belongs to another key")),
        }
    }

    /// Like [`verify`](Self::verify), but rereads a bad record from the device, and flags the file if it is still bad.
    pub(in crate::lsm) fn verify_and_flag(&self, reference: Reference, key: &[u8]) -> Result<()> {
        self.corruption.read(&self.file, self.range_of(reference), || self.verify(reference, key))
    }

    fn range_of(&self, Reference { offset, bytes, .. }: Reference) -> Range<u64> {
        offset.min(self.info.file_bytes)..offset.saturating_add(bytes).min(self.info.file_bytes)
    }

    /// Reads a record and unseals its payload.
    fn payload(&self, Reference { offset, bytes, .. }: Reference) -> Result<Bytes> {
        let end = offset.checked_add(bytes);
        if end.is_none_or(|end| end > self.info.file_bytes) {
            return Err(Error::corruption(
                &self.path,
                offset,
                "a blob reference points past the last value in the file",
            ));
        }
        let at = offset + LENGTH_BYTES as u64;
        let stored = self.read(at, bytes as usize - LENGTH_BYTES)?;
        self.unseal(stored, at)
    }

    /// Unseals a record from the readahead buffer. Errors are left to the single read that follows.
    fn buffered_payload(&self, reference: Reference, ahead: &mut Readahead) -> Option<Bytes> {
        let read = |at, len: u64| self.read(at, len.min(self.info.file_bytes.checked_sub(at)?) as usize).ok();
        let stored = ahead.record(reference, read)?.get(LENGTH_BYTES..)?;
        self.unseal(stored.to_vec(), reference.offset + LENGTH_BYTES as u64).ok()
    }

    fn unseal(&self, stored: Vec<u8>, at: u64) -> Result<Bytes> {
        let seal = Seal::new(self.info.file_no, self.key.as_ref());
        planted!("block_crc_unchecked" => let seal = Seal { checks: false, ..seal });
        seal.unseal_owned(stored, at).map_err(|damage| Error::corruption(&self.path, at, damage))
    }

    /// Reads every record in order, calling `visit` with its reference, key and value.
    ///
    /// # Errors
    /// The first corruption found, or an error from `visit`.
    pub fn records(&self, visit: SeeRecord<'_>) -> Result<()> {
        let footer = self.check_ends()?;
        let mut at = HEADER_BYTES as u64;
        let mut count = 0;
        while at < footer.end {
            let damaged = |damage: Damage| Error::corruption(&self.path, at, damage);
            let stored = self.read(at, LENGTH_BYTES)?;
            let bytes = stretch_bytes(&stored).unwrap_or_default() + LENGTH_BYTES;
            let reference = Reference { file_no: self.info.file_no, offset: at, bytes: bytes as u64 };
            if bytes == LENGTH_BYTES || at + bytes as u64 > footer.end {
                return Err(damaged("a blob record has an invalid length"));
            }
            let payload = self.payload(reference)?;
            let (key, value) = decode_payload(&payload).map_err(damaged)?;
            visit(reference, key, &payload[value])?;
            count += 1;
            at += bytes as u64;
        }

        match count == footer.records {
            true => Ok(()),
            false => {
                Err(Error::corruption(&self.path, footer.end, "the footer's record count does not match the file"))
            }
        }
    }

    /// Reads a range of the file. The caller has checked its length against the file's.
    fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        match self.corruption.watched(offset, || self.file.read_exact_at(&mut bytes, offset)) {
            Ok(()) => Ok(bytes),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(Error::corruption(&self.path, offset, "the blob file is truncated"))
            }
            Err(error) => Err(Error::read(&self.path, error)),
        }
    }
}

impl fmt::Debug for ValueFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ValueFile").field("path", &self.path).field("info", &self.info).finish_non_exhaustive()
    }
}

/// Writes a blob file, one record at a time.
pub struct ValueFileWriter {
    file: File,
    path: PathBuf,
    file_no: u64,
    key: Option<FileKey>,
    compression: Compression,
    backoff: Backoff,
    buffer: Vec<u8>,
    /// The file offset of the buffer.
    buffer_offset: u64,
    payload: Vec<u8>,
    records: u64,
}

impl ValueFileWriter {
    /// Creates the file at `path`, which must not exist, encrypted with the current key of `keys`. The caller syncs the
    /// directory.
    ///
    /// # Errors
    /// The file exists or cannot be created.
    pub fn create(
        env: &Env,
        path: &Path,
        file_no: u64,
        compression: Compression,
        keys: Option<&KeyRing>,
    ) -> Result<ValueFileWriter> {
        let key = FileKey::create(env, keys, FileKind::Values, file_no);
        let file = env.disk().open(path, OpenMode::CreateNew).map_err(|error| Error::io("create", path, error))?;
        let mut buffer = Vec::new();
        put_header(&mut buffer, file_no, key.as_ref().map(FileKey::header));
        let path = path.to_path_buf();
        let payload = Vec::new();
        let backoff = Backoff::default();
        let buffer_offset = 0;
        let records = 0;
        Ok(ValueFileWriter { file, path, file_no, key, compression, backoff, buffer, buffer_offset, payload, records })
    }

    /// Returns the current length of the file.
    pub fn bytes(&self) -> u64 {
        self.buffer_offset + self.buffer.len() as u64
    }

    /// Adds the value of `key` and returns the reference to it.
    ///
    /// # Errors
    /// The file cannot be written. The caller must abandon it.
    pub fn add(&mut self, key: &[u8], value: &[u8]) -> Result<Reference> {
        let position = (Seal::new(self.file_no, self.key.as_ref()), self.bytes());
        let compression = self.backoff.choose(self.compression);
        let reference = put_record(&mut self.buffer, position, compression, (key, value), &mut self.payload);
        self.backoff.note(self.payload.len(), reference.bytes);
        self.records += 1;
        // Release the extra capacity that a huge value may have left behind.
        self.payload.shrink_to(knobs::WRITE_BUFFER_BYTES.get());
        self.write_out(Drain::IfFull)?;
        Ok(reference)
    }

    /// Writes the footer and syncs the file.
    ///
    /// # Errors
    /// The file could not be written or synced. The caller must remove it.
    ///
    /// # Durability
    /// Once this returns, the file's contents survive a power loss. The caller must still sync the directory.
    pub fn finish(mut self) -> Result<ValueFileInfo> {
        assert!(self.records > 0, "a blob file must not be empty");
        let footer = Footer { records: self.records, end: self.bytes() };
        footer.encode(&mut self.buffer, self.file_no);
        self.write_out(Drain::All)?;
        let info = ValueFileInfo { file_no: self.file_no, file_bytes: self.buffer_offset, records: self.records };
        planted!("value_file_not_synced" => return Ok(info));
        self.file.sync(SyncKind::All).map_err(|error| Error::io("sync", &self.path, error))?;
        Ok(info)
    }

    fn write_out(&mut self, drain: Drain) -> Result<()> {
        write_out(&self.file, &self.path, &mut self.buffer, &mut self.buffer_offset, drain)
    }
}

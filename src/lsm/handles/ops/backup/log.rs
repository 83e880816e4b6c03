//! [`LogWriter`] and [`read_log`] handle a backup's log, a single file that is written once and synced.

use super::format::{
    Damage, LOG_HEADER_BYTES, LOG_RECORD_BYTES, LogFile, check_log_header, check_log_record, log_payload_bytes,
    log_record_header, put_log_header, unseal_log_record,
};
use super::store::Store;
use crate::base::checksum::Crc64;
use crate::base::limits::BATCH_BYTES_MAX;
use crate::base::{Error, Result};
use crate::env::{Disk, DiskFile, Env, OpenMode, SyncKind};
use crate::lsm::parts::crypt::{FileKey, FileKind, KEY_HEADER_BYTES, KeyHeader, KeyRing, TAG_BYTES};
use std::io;
use std::path::{Path, PathBuf};

/// Bytes buffered for one write.
const CHUNK_BYTES: usize = 1 << 20;

/// The log of a backup being written.
pub(super) struct LogWriter<E: Env> {
    path: PathBuf,
    number: u64,
    file: <E::Disk as Disk>::File,
    key: Option<FileKey>,
    piece: Vec<u8>,
    written: u64,
    crc: Crc64,
    records: u64,
}

impl<E: Env> LogWriter<E> {
    /// Creates the log of backup `number`, encrypted with the current key of `keys`. Replaces a log that an interrupted
    /// backup left.
    pub(super) fn create(store: &Store<'_, E>, number: u64, keys: Option<&KeyRing>) -> Result<LogWriter<E>> {
        let path = store.log_path(number);
        store.remove(&path)?;
        let opened = store.env.disk().open(&path, OpenMode::CreateNew);
        let file = opened.map_err(|error| Error::io("create", &path, error))?;
        let mut piece = Vec::new();
        let key = FileKey::create(store.env, keys, FileKind::BackupLog, number);
        put_log_header(&mut piece, number, key.as_ref());
        Ok(LogWriter { path, number, file, key, piece, written: 0, crc: Crc64::new(), records: 0 })
    }

    /// Adds a record of the engine's log.
    pub(super) fn add(&mut self, payload: &[u8]) -> Result<()> {
        let offset = self.written + self.piece.len() as u64;
        let sealed = self.key.as_ref().map(|key| {
            let mut sealed = payload.to_vec();
            let tag = key.seal(offset, &[], &mut sealed);
            sealed.extend_from_slice(&tag);
            sealed
        });
        let stored = sealed.as_deref().unwrap_or(payload);
        self.piece.extend_from_slice(&log_record_header(self.number, offset, stored));
        self.piece.extend_from_slice(stored);
        self.records += 1;
        if self.piece.len() >= CHUNK_BYTES { self.write() } else { Ok(()) }
    }

    fn write(&mut self) -> Result<()> {
        let written = self.file.write_at(&self.piece, self.written);
        written.map_err(|error| Error::io("write", &self.path, error))?;
        self.written += self.piece.len() as u64;
        self.crc.update(&self.piece);
        self.piece.clear();
        Ok(())
    }

    /// Syncs the log.
    pub(super) fn finish(mut self) -> Result<LogFile> {
        self.write()?;
        self.file.sync(SyncKind::All).map_err(|error| Error::io("sync", &self.path, error))?;
        Ok(LogFile { bytes: self.written, crc: self.crc.value(), records: self.records })
    }
}

/// Calls `take` with each payload of the log of backup `number` and its offset, and checks all of the log. `keys` must
/// contain the key of an encrypted log.
///
/// # Errors
/// [`Corruption`](crate::ErrorKind::Corruption) naming the file and the offset; [`Key`](crate::ErrorKind::Key) if a key
/// is missing or wrong; an error of the disk or of `take`.
pub(super) fn read_log<E: Env>(
    store: &Store<'_, E>,
    number: u64,
    log: &LogFile,
    keys: Option<&KeyRing>,
    take: &mut dyn FnMut(u64, &[u8]) -> Result<()>,
) -> Result<()> {
    let path = &store.log_path(number);
    let damaged = |(offset, what): Damage| Error::corruption(path, offset, what);
    let file = store.env.disk().open(path, OpenMode::Read).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => damaged((0, "the backup log is missing")),
        _ => Error::io("open", path, error),
    })?;
    let bytes = file.len().map_err(|error| Error::io("read the length of", path, error))?;
    if bytes != log.bytes {
        return Err(damaged((bytes.min(log.bytes), "the log's length does not match the backup manifest")));
    }

    let mut crc = Crc64::new();
    let mut records = 0;
    let header: [u8; LOG_HEADER_BYTES] = read(&file, path, 0)?;
    let encrypted = check_log_header(&header, number).map_err(damaged)?;
    crc.update(&header);
    let mut offset = LOG_HEADER_BYTES as u64;
    let mut key = None;
    if encrypted {
        let stored: [u8; KEY_HEADER_BYTES] = read(&file, path, offset)?;
        let header = KeyHeader::decode(&stored, number).map_err(|what| damaged((offset, what)))?;
        key = Some(FileKey::open(keys, FileKind::BackupLog, number, header, path)?);
        crc.update(&stored);
        offset += KEY_HEADER_BYTES as u64;
    }

    let mut payload = Vec::new();
    while offset < bytes {
        let header: [u8; LOG_RECORD_BYTES] = read(&file, path, offset)?;
        let begin = offset + LOG_RECORD_BYTES as u64;
        let len = log_payload_bytes(header);
        if len > (BATCH_BYTES_MAX + TAG_BYTES) as u64 || begin + len > bytes {
            return Err(damaged((offset, "invalid backup log record length")));
        }

        payload.resize(len as usize, 0);
        file.read_exact_at(&mut payload, begin).map_err(|error| Error::read(path, error))?;
        check_log_record(header, number, offset, &payload).map_err(damaged)?;
        crc.update(&header);
        crc.update(&payload);
        if let Some(key) = &key {
            unseal_log_record(&mut payload, offset, key).map_err(damaged)?;
        }

        take(offset, &payload)?;
        records += 1;
        offset = begin + len;
    }

    if records == log.records && crc.value() == log.crc {
        return Ok(());
    }
    Err(damaged((0, "the log is intact but does not match the backup manifest")))
}

fn read<const N: usize>(file: &impl DiskFile, path: &Path, offset: u64) -> Result<[u8; N]> {
    let mut bytes = [0; N];
    match file.read_exact_at(&mut bytes, offset) {
        Ok(()) => Ok(bytes),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(Error::corruption(path, offset, "the log ends within a record"))
        }
        Err(error) => Err(Error::read(path, error)),
    }
}

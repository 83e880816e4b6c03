//! [`LogWriter`] and [`read_log`] handle a backup's log, a single file that is written once and synced.

use super::format::{
    Damage, LOG_HEADER_BYTES, LOG_RECORD_BYTES, LogFile, check_log_header, check_log_record, log_payload_bytes,
    log_record_header, put_log_header, unseal_log_record,
};
use super::store::Store;
use crate::base::checksum::Crc64;
use crate::base::limits::BATCH_BYTES_MAX;
use crate::base::{Error, Result};
use crate::lsm::config::knobs;
use crate::lsm::files::crypt::{FileKey, FileKind, KEY_HEADER_BYTES, KeyHeader, KeyRing, TAG_BYTES};
use aidb_env::{File, OpenMode, SyncKind};
use std::io;
use std::path::{Path, PathBuf};

/// Writes a backup's log file.
pub(super) struct LogWriter {
    path: PathBuf,
    number: u64,
    file: File,
    key: Option<FileKey>,
    buffer: Vec<u8>,
    written: u64,
    crc: Crc64,
    records: u64,
}

impl LogWriter {
    /// Creates the log for backup `number`, replacing any left by an interrupted backup. If `keys` is given, its
    /// current key encrypts the log.
    pub(super) fn create(store: &Store<'_>, number: u64, keys: Option<&KeyRing>) -> Result<LogWriter> {
        let path = store.log_path(number);
        store.remove(&path)?;
        let opened = store.env.disk().open(&path, OpenMode::CreateNew);
        let file = opened.map_err(|error| Error::io("create", &path, error))?;
        let mut buffer = Vec::new();
        let key = FileKey::create(store.env, keys, FileKind::BackupLog, number);
        put_log_header(&mut buffer, number, key.as_ref());
        Ok(LogWriter { path, number, file, key, buffer, written: 0, crc: Crc64::new(), records: 0 })
    }

    /// Appends a WAL record.
    pub(super) fn add(&mut self, payload: &[u8]) -> Result<()> {
        let offset = self.written + self.buffer.len() as u64;
        let sealed = self.key.as_ref().map(|key| {
            let mut sealed = payload.to_vec();
            let tag = key.seal(offset, &[], &mut sealed);
            sealed.extend_from_slice(&tag);
            sealed
        });
        let stored = sealed.as_deref().unwrap_or(payload);
        self.buffer.extend_from_slice(&log_record_header(self.number, offset, stored));
        self.buffer.extend_from_slice(stored);
        self.records += 1;
        if knobs::BACKUP_LOG_BUFFER_BYTES.is_reached(self.buffer.len()) { self.write() } else { Ok(()) }
    }

    fn write(&mut self) -> Result<()> {
        let written = self.file.write_at(&self.buffer, self.written);
        written.map_err(|error| Error::io("write", &self.path, error))?;
        self.written += self.buffer.len() as u64;
        self.crc.update(&self.buffer);
        self.buffer.clear();
        Ok(())
    }

    /// Syncs the log.
    pub(super) fn finish(mut self) -> Result<LogFile> {
        self.write()?;
        self.file.sync(SyncKind::All).map_err(|error| Error::io("sync", &self.path, error))?;
        Ok(LogFile { bytes: self.written, crc: self.crc.value(), records: self.records })
    }
}

/// Reads and verifies backup `number`'s log, calling `visit` with each record's offset and payload. If the log is
/// encrypted, `keys` must contain its key.
///
/// # Errors
/// [`Corruption`](crate::ErrorKind::Corruption) with the file and offset, [`Key`](crate::ErrorKind::Key) if a key is
/// missing or wrong, an I/O error, or any error from `visit`.
pub(super) fn read_log(
    store: &Store<'_>,
    number: u64,
    log: &LogFile,
    keys: Option<&KeyRing>,
    visit: &mut dyn FnMut(u64, &[u8]) -> Result<()>,
) -> Result<()> {
    let path = &store.log_path(number);
    let corrupt = |(offset, what): Damage| Error::corruption(path, offset, what);
    let file = store.env.disk().open(path, OpenMode::Read).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => corrupt((0, "the backup log is missing")),
        _ => Error::io("open", path, error),
    })?;
    let bytes = file.len().map_err(|error| Error::io("read the length of", path, error))?;
    if bytes != log.bytes {
        return Err(corrupt((bytes.min(log.bytes), "the log's length does not match the backup manifest")));
    }

    let mut crc = Crc64::new();
    let mut records = 0;
    let header: [u8; LOG_HEADER_BYTES] = read(&file, path, 0)?;
    let encrypted = check_log_header(&header, number).map_err(corrupt)?;
    crc.update(&header);
    let mut offset = LOG_HEADER_BYTES as u64;
    let mut key = None;
    if encrypted {
        let stored: [u8; KEY_HEADER_BYTES] = read(&file, path, offset)?;
        let header = KeyHeader::decode(&stored, number).map_err(|what| corrupt((offset, what)))?;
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
            return Err(corrupt((offset, "invalid backup log record length")));
        }

        payload.resize(len as usize, 0);
        file.read_exact_at(&mut payload, begin).map_err(|error| Error::read(path, error))?;
        check_log_record(header, number, offset, &payload).map_err(corrupt)?;
        crc.update(&header);
        crc.update(&payload);
        if let Some(key) = &key {
            unseal_log_record(&mut payload, offset, key).map_err(corrupt)?;
        }

        visit(offset, &payload)?;
        records += 1;
        offset = begin + len;
    }

    if records == log.records && crc.value() == log.crc {
        return Ok(());
    }
    Err(corrupt((0, "the log is intact but does not match the backup manifest")))
}

fn read<const N: usize>(file: &File, path: &Path, offset: u64) -> Result<[u8; N]> {
    let mut bytes = [0; N];
    match file.read_exact_at(&mut bytes, offset) {
        Ok(()) => Ok(bytes),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(Error::corruption(path, offset, "the log ends within a record"))
        }
        Err(error) => Err(Error::read(path, error)),
    }
}

//! [`restore`]: creates a database directory from a backup.
//!
//! Tables are verified against their checksums as they are copied, and the WAL is rebuilt. [`EngineDirBuilder`] ensures
//! that an incomplete directory cannot be opened.

use super::super::dir_builder::EngineDirBuilder;
use super::format::{Manifest, TableFile};
use super::log::read_log;
use super::owners::Owners;
use super::store::Store;
use super::verify::{verify_table, verify_values};
use crate::base::checksum::Crc64;
use crate::base::key::SeqNum;
use crate::base::{Error, Result};
use crate::log::{Frame, FrameKind, Lsn};
use crate::lsm::config::options::Options;
use crate::lsm::data::batch::format::decode_record;
use crate::lsm::files::crypt::KeyRing;
use crate::lsm::files::file_names::{table_path, value_path};
use crate::lsm::files::identity::Identity;
use crate::lsm::handles::ops::files::copy;
use aidb_env::{Env, hooks};
use std::fmt;
use std::path::Path;

/// The result of [`restore`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreReport {
    /// The number of the backup.
    pub number: u64,
    /// The sequence number of the newest commit in it.
    pub seq: SeqNum,
    /// Tables restored.
    pub tables: u64,
    /// Total size of the restored tables and blob files.
    pub bytes: u64,
    /// Number of log records restored.
    pub records: u64,
}

impl fmt::Display for RestoreReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RestoreReport { number, seq, tables, bytes, records } = self;
        write!(f, "backup {number}: sequence number {seq}, {tables} tables, {bytes} bytes, {records} log records")
    }
}

/// Restores backup `number` from `dir` into a new database at `target`. `None` selects the newest backup.
///
/// `target` must be missing, empty or left over from an interrupted restore. `dir` is not modified, and `target` shares
/// no files with it. The new database may go on adding backups to `dir`, and its [sequences](crate::Sequence) skip ahead.
///
/// # Errors
/// [`NotFound`](crate::ErrorKind::NotFound) if there is no such backup;
/// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if `target` is not empty;
/// [`Corruption`](crate::ErrorKind::Corruption) naming the file of the backup and the offset; an I/O error. After an
/// error the files in `target` are removed as far as possible. An engine refuses to open the rest.
///
/// # Durability
/// The database is durable once this function returns. After a power loss before then, it is either complete or fails
/// to open.
pub fn restore(dir: impl AsRef<Path>, number: Option<u64>, target: impl AsRef<Path>) -> Result<RestoreReport> {
    restore_in(&Env::current(), dir, number, target, None)
}

/// Like [`restore`], but runs in `env` and takes the `keys` for an encrypted backup. The new WAL and MANIFEST use the
/// current key, while tables keep theirs.
///
/// # Errors
/// Same as [`restore`]; [`Key`](crate::ErrorKind::Key) if a key is missing or wrong.
pub fn restore_in(
    env: &Env,
    dir: impl AsRef<Path>,
    number: Option<u64>,
    target: impl AsRef<Path>,
    keys: Option<&KeyRing>,
) -> Result<RestoreReport> {
    restore_dir(env, dir.as_ref(), number, target.as_ref(), keys)
}

fn restore_dir(
    env: &Env,
    dir: &Path,
    number: Option<u64>,
    target: &Path,
    keys: Option<&KeyRing>,
) -> Result<RestoreReport> {
    let dir = env.disk().absolute(dir);
    let target = env.disk().absolute(target);
    let store = Store::new(env, &dir);
    let newest = || match store.numbers()?.last() {
        Some(number) => Ok(*number),
        None => Err(Error::not_found(format_args!("there are no backups in {}", store.dir().display()))),
    };
    let number = number.map_or_else(newest, Ok)?;
    let manifest = store.open(number, keys)?;
    let parent = match Owners::read(&store) {
        // That must not prevent a restore. It stops all further backups anyway, until the file is deleted.
        Err(error) if error.is_corruption() => 0,
        owners => owners?.current(),
    };

    EngineDirBuilder::fill(env, &target, keys, |builder| {
        let mut report = RestoreReport { number, seq: manifest.seq, ..RestoreReport::default() };
        for table in &manifest.tables {
            restore_table(&store, table, builder, keys)?;
            report.tables += 1;
            report.bytes += table.bytes;
        }

        for file in &manifest.values {
            restore_blob_file(&store, file, builder, keys)?;
            report.bytes += file.bytes;
        }

        if let Some(log) = &manifest.log {
            restore_log(&store, number, &manifest, builder, keys)?;
            report.records = log.records;
        }

        Identity::of_copy(env, parent).write(env, builder.dir())?;
        builder.finish(manifest.manifest_no, &manifest.state)?;
        hooks::reached("lsm.restore");
        Ok(report)
    })
}

fn restore_table(
    store: &Store<'_>,
    table: &TableFile,
    builder: &EngineDirBuilder<'_>,
    keys: Option<&KeyRing>,
) -> Result<()> {
    let from = store.table_path(table);
    let to = table_path(builder.dir(), table.file_no);
    let mut crc = Crc64::new();
    let copied = copy(store.env, &from, &to, table.bytes, &mut |chunk| crc.update(chunk));
    if copied.is_ok() && crc.value() == table.crc {
        return Ok(());
    }
    // Verify the source to get an error that pinpoints the corruption.
    verify_table(store, table, None, keys)?;
    copied?;
    Err(Error::corruption(&from, 0, "the table's checksum does not match the backup manifest"))
}

fn restore_blob_file(
    store: &Store<'_>,
    file: &TableFile,
    builder: &EngineDirBuilder<'_>,
    keys: Option<&KeyRing>,
) -> Result<()> {
    let from = store.value_path(file);
    let to = value_path(builder.dir(), file.file_no);
    let mut crc = Crc64::new();
    copy(store.env, &from, &to, file.bytes, &mut |chunk| crc.update(chunk))?;
    if crc.value() == file.crc {
        return Ok(());
    }
    // Verify the source to get an error that pinpoints the corruption.
    verify_values(store, file, keys)?;
    Err(Error::corruption(&from, 0, "the blob file's checksum does not match the backup manifest"))
}

fn restore_log(
    store: &Store<'_>,
    number: u64,
    manifest: &Manifest,
    builder: &EngineDirBuilder<'_>,
    keys: Option<&KeyRing>,
) -> Result<()> {
    let Some(log) = &manifest.log else { return Ok(()) };
    let path = store.log_path(number);
    builder.write_log(Options::default().wal_segment_bytes, |append| {
        read_log(store, number, log, keys, &mut |offset, payload| {
            let record = decode_record(payload).map_err(|what| Error::corruption(&path, offset, what))?;
            append(Frame {
                lsn: Lsn(offset),
                end: Lsn(offset),
                kind: FrameKind::Data,
                count: u16::try_from(record.count).unwrap_or(u16::MAX),
                first_id: record.first.0,
                tag: 0,
                ts: 0,
                payload,
            })
        })
    })
}

//! [`Saver`] writes a snapshot to disk or streams it to a sink. A file is renamed into place only once it is complete
//! and durable.

use super::format::{self};
use super::module::Field;
use super::write::{Body, put_about, put_header, put_key_metadata, temporary};
use crate::persistence::value::{KeyUse, Shape};
use aidb_engine::base::checksum::Crc64;
use aidb_engine::base::coding::put_u64;
use aidb_engine::base::export_guard::ExportGuard;
use aidb_engine::base::{Error, Result};
use aidb_env::planted;
use aidb_env::{Env, File, OpenMode, SyncKind};
use std::path::{Path, PathBuf};

/// Output is buffered until it reaches this size.
const BUFFER_BYTES: usize = 256 << 10;

/// A callback that receives a snapshot in chunks. Returning an error aborts the save.
pub type Sink = Box<dyn FnMut(&[u8]) -> Result<()>>;

/// Options for writing a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SaveOptions {
    /// Whether to compress long strings, trading CPU time for space.
    pub compresses: bool,
    /// Whether to end the file with a checksum. Without one, corruption is detected only if it breaks the file
    /// structure.
    pub has_checksum: bool,
}

impl Default for SaveOptions {
    fn default() -> SaveOptions {
        SaveOptions { compresses: true, has_checksum: true }
    }
}

/// Writes a snapshot to a file or sink. Dropping it unfinished leaves no file behind.
pub struct Saver {
    target: Target,
    version: u16,
    written: u64,
    crc: Crc64,
    options: SaveOptions,
    /// The output buffer, which [`spill`](Self::spill) drains.
    pub out: Vec<u8>,
}

enum Target {
    File(TargetFile),
    Sink(Sink),
}

struct TargetFile {
    env: Env,
    path: PathBuf,
    temporary: PathBuf,
    file: File,
    guard: ExportGuard,
    finished: bool,
}

impl Saver {
    /// Creates a snapshot for `path`, whose directory must exist, and asks `guard` before each write. The RDB `version`
    /// must be `format::VERSION_CHECKED` if other data will follow the snapshot.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn create(env: &Env, path: &Path, version: u16, guard: ExportGuard) -> Result<Saver> {
        let path = env.disk().absolute(path);
        let temporary = temporary(&path, env.rand_u64());
        let file =
            env.disk().open(&temporary, OpenMode::CreateNew).map_err(|error| Error::io("create", &temporary, error))?;
        let target = TargetFile { env: env.clone(), path, temporary, file, guard, finished: false };
        Ok(Saver::begin(Target::File(target), version, env.wall().millis() / 1000))
    }

    /// Streams a snapshot to `sink`. The output is deterministic for the same data and `created_seconds`.
    pub fn to_sink(sink: Sink, version: u16, created_seconds: u64) -> Saver {
        Saver::begin(Target::Sink(sink), version, created_seconds)
    }

    fn begin(target: Target, version: u16, created_seconds: u64) -> Saver {
        let mut out = Vec::with_capacity(BUFFER_BYTES + (BUFFER_BYTES >> 2));
        put_header(&mut out, version);
        put_about(&mut out, "aidb-ver", env!("CARGO_PKG_VERSION"));
        put_about(&mut out, "redis-bits", "64");
        put_about(&mut out, "ctime", &created_seconds.to_string());
        Saver { target, version, written: 0, crc: Crc64::redis(), options: SaveOptions::default(), out }
    }

    /// Sets the options. Must be called before the first key is written.
    #[must_use]
    pub fn with_options(mut self, options: SaveOptions) -> Saver {
        self.options = options;
        self
    }

    /// Returns the options in use.
    pub fn options(&self) -> SaveOptions {
        self.options
    }

    /// Starts a key, using the encoding that the snapshot's version and options require.
    pub(crate) fn begin_key(&mut self, key: &[u8], expiry: Option<u64>, usage: KeyUse, shape: Shape) -> Body {
        put_key_metadata(&mut self.out, expiry, usage);
        Body::of_key(&mut self.out, self.version, key, None, shape, self.options.compresses)
    }

    /// Appends a module field. [`Field::Begin`] also starts the key.
    pub(crate) fn put_field(&mut self, key: &[u8], expiry: Option<u64>, usage: KeyUse, field: Field<'_>) {
        if matches!(field, Field::Begin(_)) {
            put_key_metadata(&mut self.out, expiry, usage);
        }
        field.put(&mut self.out, Some(key), self.options.compresses);
    }

    /// Writes out the buffer if it is full. Call this every few elements to bound memory use.
    ///
    /// # Errors
    /// Any I/O error.
    #[inline]
    pub fn spill(&mut self) -> Result<()> {
        if self.out.len() < BUFFER_BYTES { Ok(()) } else { self.write() }
    }

    fn write(&mut self) -> Result<()> {
        if self.options.has_checksum {
            self.crc.update(&self.out);
        }
        self.write_without_checksum()
    }

    fn write_without_checksum(&mut self) -> Result<()> {
        match &mut self.target {
            Target::File(target) => target.write(&self.out, self.written)?,
            Target::Sink(sink) => sink(&self.out)?,
        }
        self.written += self.out.len() as u64;
        self.out.clear();
        Ok(())
    }

    /// Finishes the snapshot and returns its length. A file is renamed into place, replacing any previous one.
    ///
    /// # Durability
    /// A file survives a power loss once this returns.
    ///
    /// # Errors
    /// Any I/O error. The old file is unchanged, unless only the final sync of the rename failed.
    pub fn finish(mut self) -> Result<u64> {
        self.out.push(format::END);
        self.write()?;
        // A checksum of 0 tells readers to skip verification.
        put_u64(&mut self.out, if self.options.has_checksum { self.crc.value() } else { 0 });
        self.write_without_checksum()?;
        if let Target::File(target) = &mut self.target {
            target.finish()?;
        }
        Ok(self.written)
    }
}

impl TargetFile {
    fn write(&self, bytes: &[u8], at: u64) -> Result<()> {
        self.guard.admit(self.path.parent().unwrap_or(&self.path), bytes.len())?;
        self.file.write_at(bytes, at).map_err(|error| Error::io("write", &self.temporary, error))?;
        self.file.begin_writeback(at, at + bytes.len() as u64);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        planted!("rdb_named_before_sync" => return Ok(()));
        self.file.sync(SyncKind::All).map_err(|error| Error::io("sync", &self.temporary, error))
    }

    fn finish(&mut self) -> Result<()> {
        let disk = self.env.disk();
        self.sync()?;
        disk.rename(&self.temporary, &self.path).map_err(|error| Error::io("rename", &self.temporary, error))?;
        self.finished = true;
        let dir = self.path.parent().unwrap_or(&self.path);
        planted!("rdb_dir_not_synced" => return Ok(()));
        disk.sync_dir(dir).map_err(|error| Error::io("sync", dir, error))
    }
}

impl Drop for TargetFile {
    fn drop(&mut self) {
        if !self.finished {
            let _ = self.env.disk().remove(&self.temporary);
        }
    }
}

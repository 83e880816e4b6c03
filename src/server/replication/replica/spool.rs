//! [`Spool`]: buffers data from a master until it is loaded or applied.
//!
//! The link appends and one thread consumes. Up to [`MEMORY_BYTES_MAX`] is held in memory and the rest spills to files,
//! so the link can read at network speed while a snapshot loads. The files are unlinked, so their space is freed once
//! they are consumed or the process exits.
//!
//! **Limits:** spill files use at most a quarter of the free space, counting their own size as free. Beyond that, the
//! link stops reading until data is consumed. Encrypted servers never spill, because the files would be plaintext.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

use tokio::sync::Notify;

use aidb_env::{Condvar, Env, MutexGuard, OpenMode};
use aidb_env::{File, Mutex};

/// Maximum number of bytes buffered in memory.
const MEMORY_BYTES_MAX: usize = 16 << 20;
/// The buffer is also limited to the process's memory limit divided by this number.
const MEMORY_DIVISOR: u64 = 64;
const CHUNK_BYTES: usize = 256 << 10;
const FILE_BYTES_MIN: u64 = 4 << 20;
/// Spill files may use at most `1 / SPACE_DIVISOR` of the available space.
const SPACE_DIVISOR: u64 = 4;

/// A byte queue that spills to disk.
pub(super) struct Spool {
    state: Mutex<State>,
    filled: Condvar,
    /// Notified when the consumer frees up space.
    space_freed: Notify,
}

enum Chunk {
    Memory(Vec<u8>),
    File(SpoolFile),
}

#[derive(Default)]
struct State {
    chunks: VecDeque<Chunk>,
    memory_bytes: usize,
    memory_bytes_max: usize,
    /// The path for spill files, or `None` if spilling is disabled or has failed.
    path: Option<PathBuf>,
    /// The total size of the spill files.
    file_bytes: u64,
    /// Set when there is no room for another spill file, and cleared when one has been consumed.
    is_full: bool,
    is_closed: bool,
}

struct SpoolFile {
    file: File,
    /// The unread bytes are at `start..end`.
    start: u64,
    end: u64,
    /// The size at which a new file is started.
    bytes_max: u64,
}

impl SpoolFile {
    /// Creates a spool file, unless the disk is too full given the `file_bytes` already spooled.
    fn create(path: &Path, file_bytes: u64) -> io::Result<Option<SpoolFile>> {
        let env = Env::current();
        let disk = env.disk();
        let dir = path.parent().expect("a file path has a parent");
        disk.create_dir_all(dir)?;
        let budget = disk.free_space(dir)?.saturating_add(file_bytes) / SPACE_DIVISOR;
        // Grow the file size with the spool to limit the number of open files.
        let bytes_max = FILE_BYTES_MIN.max(file_bytes / 8);
        if file_bytes + bytes_max > budget {
            return Ok(None);
        }
        let file = disk.open(path, OpenMode::CreateNew)?;
        disk.remove(path)?;
        Ok(Some(SpoolFile { file, start: 0, end: 0, bytes_max }))
    }
}

impl Spool {
    /// Creates an empty spool. If `path` is `None`, it never spills to disk.
    pub(super) fn new(path: Option<PathBuf>, process_limit: Option<u64>) -> Spool {
        // Ignore the result: the file exists only if a previous process left it behind.
        if let Some(path) = &path {
            let _ = Env::current().disk().remove(path);
        }
        let memory_bytes_max =
            (process_limit.unwrap_or(u64::MAX) / MEMORY_DIVISOR).min(MEMORY_BYTES_MAX as u64) as usize;
        let state = State { path, memory_bytes_max, ..State::default() };
        Spool { state: Mutex::new(state), filled: Condvar::default(), space_freed: Notify::new() }
    }

    /// Appends bytes.
    pub(super) fn push(&self, bytes: &[u8]) {
        let mut state = self.state.lock();
        let is_written = state.write(bytes).unwrap_or_else(|error| {
            let path = state.path.take().unwrap_or_default();
            tracing::warn!(
                path = %path.display(),
                %error,
                "cannot spool the replication stream to disk; the master may have to wait"
            );
            false
        });
        if !is_written {
            state.memory_bytes += bytes.len();
            match state.chunks.back_mut() {
                Some(Chunk::Memory(last)) if last.len() + bytes.len() <= CHUNK_BYTES => last.extend_from_slice(bytes),
                _ => state.chunks.push_back(Chunk::Memory(bytes.to_vec())),
            }
        }
        drop(state);
        self.filled.notify_one();
    }

    /// Closes the spool. The consumer gets an error once it has drained the remaining bytes.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.filled.notify_one();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Discards all buffered bytes.
    pub(super) fn clear(&self) {
        let mut state = self.state.lock();
        state.chunks.clear();
        state.memory_bytes = 0;
        state.file_bytes = 0;
    }

    /// Returns whether the link may keep reading.
    pub(super) fn has_space(&self) -> bool {
        let state = self.state.lock();
        state.memory_bytes < state.memory_bytes_max || state.path.is_some() && !state.is_full
    }

    /// Waits until the spool has space.
    pub(super) async fn space(&self) {
        while !self.has_space() {
            self.space_freed.notified().await;
        }
    }

    /// Blocks until data is available, then appends the next chunk to `to`.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the spool is closed and empty.
    pub(super) fn take(&self, to: &mut Vec<u8>) -> io::Result<()> {
        let mut state = self.filled();
        match state.chunks.pop_front() {
            None => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the link has ended")),
            Some(Chunk::Memory(chunk)) => {
                state.memory_bytes -= chunk.len();
                to.extend_from_slice(&chunk);
            }
            Some(Chunk::File(mut file)) => {
                let start = to.len();
                let part = (file.end - file.start).min(CHUNK_BYTES as u64);
                to.resize(start + part as usize, 0);
                file.file.read_exact_at(&mut to[start..], file.start)?;
                file.start += part;
                if file.start < file.end {
                    state.chunks.push_front(Chunk::File(file));
                } else {
                    state.file_bytes -= file.end;
                    state.is_full = false;
                }
            }
        }

        drop(state);
        self.space_freed.notify_one();
        Ok(())
    }

    /// Blocks until the spool has data or is closed.
    fn filled(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        while state.chunks.is_empty() && !state.is_closed {
            self.filled.wait(&mut state);
        }
        state
    }
}

impl State {
    /// Appends `bytes` to the current spill file, or starts a new file if the memory buffer is full. Returns false if
    /// the caller must buffer them in memory instead.
    fn write(&mut self, bytes: &[u8]) -> io::Result<bool> {
        let has_file = matches!(self.chunks.back(), Some(Chunk::File(file)) if file.end < file.bytes_max);
        let Some(path) = &self.path else { return Ok(false) };
        if !has_file && self.memory_bytes < self.memory_bytes_max {
            return Ok(false);
        }

        if has_file && let Some(Chunk::File(file)) = self.chunks.back_mut() {
            file.file.write_at(bytes, file.end)?;
            file.end += bytes.len() as u64;
        } else {
            let created = SpoolFile::create(path, self.file_bytes)?;
            self.is_full = created.is_none();
            let Some(file) = created else { return Ok(false) };
            file.file.write_at(bytes, 0)?;
            self.chunks.push_back(Chunk::File(SpoolFile { end: bytes.len() as u64, ..file }));
        }
        self.file_bytes += bytes.len() as u64;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends twice the memory limit through a spool. Returns whether it ever filled up, and the bytes read back.
    fn round_trip(path: Option<PathBuf>) -> (bool, Vec<u8>) {
        let spool = Spool::new(path, None);
        let mut was_full = false;
        let mut all = Vec::new();
        for number in 0..2 * MEMORY_BYTES_MAX / CHUNK_BYTES {
            was_full |= !spool.has_space();
            spool.push(&[number as u8; CHUNK_BYTES]);
        }
        spool.close();
        while spool.take(&mut all).is_ok() {}
        assert!(spool.has_space());
        (was_full, all)
    }

    #[test]
    fn bytes_come_out_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("replication/spool");
        for (path, expect_full) in [(None, true), (Some(path.clone()), false)] {
            let (was_full, all) = round_trip(path);
            let chunks = (0..2 * MEMORY_BYTES_MAX / CHUNK_BYTES).map(|number| vec![number as u8; CHUNK_BYTES]);
            let expected = chunks.collect::<Vec<_>>().concat();
            assert!(was_full == expect_full && all == expected);
        }
        assert!(Env::current().disk().open(&path, OpenMode::Read).is_err(), "no file remains");
    }
}

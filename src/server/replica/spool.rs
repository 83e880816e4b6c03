//! [`Spool`]: bytes from a master that wait to be loaded or applied.
//!
//! The link appends them in order, and one thread takes them. [`MEMORY_BYTES_MAX`] wait in memory, and the rest in a file. So the link reads as
//! fast as the network, although loading a snapshot takes longer.
//!
//! **Limits:** the file takes at most half of the free space. When it is full, the link stops reading until bytes were taken. Encrypted data
//! has no such file, since that would hold it in plain form.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;

use tokio::sync::Notify;

use crate::env::{Condvar, Disk, DiskFile, Env, EnvCondvar, MutexGuard, OpenMode};
use crate::server::host::{HostEnv, Mutex};

/// The most bytes that wait in memory.
const MEMORY_BYTES_MAX: usize = 16 << 20;
const CHUNK_BYTES: usize = 256 << 10;

/// Bytes that wait; see the module.
pub(super) struct Spool {
    state: Mutex<State>,
    filled: Condvar<HostEnv>,
    /// Signalled when there is space again.
    taken: Notify,
}

enum Chunk {
    Memory(Vec<u8>),
    /// A part of the file.
    File {
        offset: u64,
        bytes: usize,
    },
}

#[derive(Default)]
struct State {
    chunks: VecDeque<Chunk>,
    memory_bytes: usize,
    /// The path of the file, until it is created or fails.
    path: Option<PathBuf>,
    file: Option<SpoolFile>,
    is_closed: bool,
}

struct SpoolFile {
    path: PathBuf,
    file: <<HostEnv as Env>::Disk as Disk>::File,
    end: u64,
    bytes_max: u64,
}

impl SpoolFile {
    /// Creates the file, which replaces the one of an earlier process.
    fn create(path: PathBuf) -> io::Result<SpoolFile> {
        let dir = path.parent().expect("a file is in a directory");
        HostEnv.disk().create_dir_all(dir)?;
        let bytes_max = HostEnv.disk().free_space(dir)? / 2;
        match HostEnv.disk().remove(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file = HostEnv.disk().open(&path, OpenMode::CreateNew)?;
        Ok(SpoolFile { path, file, end: 0, bytes_max })
    }
}

impl Drop for SpoolFile {
    fn drop(&mut self) {
        let _ = HostEnv.disk().remove(&self.path);
    }
}

impl Spool {
    /// Creates an empty spool. Without a path all bytes stay in memory.
    pub(super) fn new(path: Option<PathBuf>) -> Spool {
        let state = State { path, ..State::default() };
        Spool { state: Mutex::new(state), filled: Condvar::<HostEnv>::default(), taken: Notify::new() }
    }

    /// Appends bytes.
    pub(super) fn push(&self, bytes: &[u8]) {
        let mut state = self.state.lock();
        if state.memory_bytes < MEMORY_BYTES_MAX || !state.write(bytes) {
            state.memory_bytes += bytes.len();
            match state.chunks.back_mut() {
                Some(Chunk::Memory(last)) if last.len() + bytes.len() <= CHUNK_BYTES => last.extend_from_slice(bytes),
                _ => state.chunks.push_back(Chunk::Memory(bytes.to_vec())),
            }
        }
        drop(state);
        self.filled.notify_one();
    }

    /// Ends the spool. The thread that takes bytes gets an error once none is left.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.filled.notify_one();
    }

    /// Drops all bytes that wait.
    pub(super) fn clear(&self) {
        let mut state = self.state.lock();
        state.chunks.clear();
        state.memory_bytes = 0;
    }

    /// Returns whether the link may read on.
    pub(super) fn has_space(&self) -> bool {
        let state = self.state.lock();
        state.memory_bytes < MEMORY_BYTES_MAX
            || state.path.is_some()
            || state.file.as_ref().is_some_and(|file| file.end < file.bytes_max)
    }

    /// Completes when there is space.
    pub(super) async fn space(&self) {
        while !self.has_space() {
            self.taken.notified().await;
        }
    }

    /// Waits for bytes, and appends some to `to`.
    ///
    /// # Errors
    /// The link has ended and no byte is left, or the disk fails.
    pub(super) fn take(&self, to: &mut Vec<u8>) -> io::Result<()> {
        let mut state = self.filled();
        match state.chunks.pop_front() {
            None => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the link has ended")),
            Some(Chunk::Memory(chunk)) => {
                state.memory_bytes -= chunk.len();
                to.extend_from_slice(&chunk);
            }
            Some(Chunk::File { offset, bytes }) => {
                let part = bytes.min(CHUNK_BYTES);
                if part < bytes {
                    state.chunks.push_front(Chunk::File { offset: offset + part as u64, bytes: bytes - part });
                }
                let start = to.len();
                to.resize(start + part, 0);
                state.file.as_ref().expect("it has this part").file.read_exact_at(&mut to[start..], offset)?;
                state.shrink();
            }
        }
        drop(state);
        self.taken.notify_one();
        Ok(())
    }

    /// Waits until there are bytes, or the link has ended.
    fn filled(&self) -> MutexGuard<'_, HostEnv, State> {
        let mut state = self.state.lock();
        while state.chunks.is_empty() && !state.is_closed {
            self.filled.wait(&mut state);
        }
        state
    }
}

impl State {
    /// Appends bytes to the file. Returns false if there is none, or it is full.
    fn write(&mut self, bytes: &[u8]) -> bool {
        if let Some(path) = self.path.take() {
            let name = path.display().to_string();
            let created = SpoolFile::create(path);
            let told = created
                .inspect_err(|error| tracing::warn!("the master may have to wait: cannot create {name}: {error}"));
            self.file = told.ok();
        }
        let Some(file) = self.file.as_mut().filter(|file| file.end < file.bytes_max) else { return false };
        let offset = file.end;
        if let Err(error) = file.file.write_at(bytes, offset) {
            tracing::warn!("the master may have to wait: cannot write to {}: {error}", file.path.display());
            file.bytes_max = 0;
            return false;
        }
        file.end += bytes.len() as u64;
        match self.chunks.back_mut() {
            Some(Chunk::File { bytes: last, .. }) => *last += bytes.len(),
            _ => self.chunks.push_back(Chunk::File { offset, bytes: bytes.len() }),
        }
        true
    }

    /// Empties the file if all of it was taken.
    fn shrink(&mut self) {
        let is_needed = self.chunks.iter().any(|chunk| matches!(chunk, Chunk::File { .. }));
        if let Some(file) = self.file.as_mut().filter(|_| !is_needed)
            && file.file.truncate(0).is_ok()
        {
            file.end = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pushes twice the memory in pieces, and returns whether the link had to stop, and the bytes that come out.
    fn passed_on(path: Option<PathBuf>) -> (bool, Vec<u8>) {
        let spool = Spool::new(path);
        let (mut has_stopped, mut all) = (false, Vec::new());
        for number in 0..2 * MEMORY_BYTES_MAX / CHUNK_BYTES {
            has_stopped |= !spool.has_space();
            spool.push(&[number as u8; CHUNK_BYTES]);
        }
        spool.close();
        while spool.take(&mut all).is_ok() {}
        assert!(spool.has_space());
        (has_stopped, all)
    }

    #[test]
    fn bytes_come_out_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("replication/spool");
        for (path, stops) in [(None, true), (Some(path.clone()), false)] {
            let (has_stopped, all) = passed_on(path);
            let expected: Vec<u8> = (0..2 * MEMORY_BYTES_MAX).map(|at| (at / CHUNK_BYTES) as u8).collect();
            assert!(has_stopped == stops && all == expected);
        }
        assert!(HostEnv.disk().open(&path, OpenMode::Read).is_err(), "no file remains");
    }
}

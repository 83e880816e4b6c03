//! An in-memory file system for temporary databases. Every [`Env`](crate::Env) routes paths here if they start with a
//! slash and a NUL byte, which no real path can.
//!
//! [`new_dir`] returns a fresh path of that kind. Releasing a directory's lock removes all its files, although open
//! ones remain readable.
//!
//! - Files are sparse: a block of zeros uses no memory, so preallocation works as it does on disk.
//! - Nothing here survives the process, and a forked child cannot use it.

use crate::{DirEntry, DiskFile, OpenMode, SyncKind};
use parking_lot::{Mutex, MutexGuard, RwLock};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The prefix of every path of this module.
const PREFIX: &str = "/\0";
const BLOCK_BYTES: usize = 16 << 10;

/// A directory or a file.
enum Node {
    Dir { is_locked: bool },
    File(MemoryFile),
}

/// All files and directories, sorted by path so that a directory is followed by its contents.
static NODES: Mutex<BTreeMap<PathBuf, Node>> = Mutex::new(BTreeMap::new());

/// Returns true if `path` belongs to this module.
#[inline]
pub(super) fn holds(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().starts_with(PREFIX.as_bytes())
}

/// Returns the parent of all directories of this process.
fn root() -> PathBuf {
    format!("{PREFIX}memory/{}", crate::forks()).into()
}

/// Returns the path of a directory in memory that does not exist yet.
pub fn new_dir() -> PathBuf {
    static COUNT: AtomicU64 = AtomicU64::new(1);
    root().join(COUNT.fetch_add(1, Ordering::Relaxed).to_string())
}

/// Locks the namespace if `path` belongs to this process. A forked child may have inherited the lock while another
/// thread held it, and would block forever.
fn nodes(path: &Path) -> io::Result<MutexGuard<'static, BTreeMap<PathBuf, Node>>> {
    if path.starts_with(root()) { Ok(NODES.lock()) } else { Err(io::ErrorKind::NotFound.into()) }
}

fn file<'a>(nodes: &'a BTreeMap<PathBuf, Node>, path: &Path) -> io::Result<&'a MemoryFile> {
    match nodes.get(path) {
        Some(Node::File(file)) => Ok(file),
        Some(Node::Dir { .. }) => Err(io::ErrorKind::IsADirectory.into()),
        None => Err(io::ErrorKind::NotFound.into()),
    }
}

/// Fails if the parent directory of `path` does not exist.
fn check_parent(nodes: &BTreeMap<PathBuf, Node>, path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |dir| check_dir(nodes, dir))
}

fn check_dir(nodes: &BTreeMap<PathBuf, Node>, dir: &Path) -> io::Result<()> {
    match nodes.get(dir) {
        Some(Node::Dir { .. }) => Ok(()),
        Some(Node::File(_)) => Err(io::ErrorKind::NotADirectory.into()),
        None => Err(io::ErrorKind::NotFound.into()),
    }
}

pub(super) fn open(path: &Path, mode: OpenMode) -> io::Result<MemoryFile> {
    let mut nodes = nodes(path)?;
    if mode != OpenMode::CreateNew {
        return file(&nodes, path).cloned();
    }
    check_parent(&nodes, path)?;
    if nodes.contains_key(path) {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    let new = MemoryFile::default();
    nodes.insert(path.to_path_buf(), Node::File(new.clone()));
    Ok(new)
}

pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    let mut nodes = nodes(from)?;
    let moved = file(&nodes, from)?.clone();
    check_parent(&nodes, to)?;
    if let Some(Node::Dir { .. }) = nodes.get(to) {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    nodes.remove(from);
    nodes.insert(to.to_path_buf(), Node::File(moved));
    Ok(())
}

pub(super) fn link(from: &Path, to: &Path) -> io::Result<()> {
    let mut nodes = nodes(from)?;
    let linked = file(&nodes, from)?.clone();
    check_parent(&nodes, to)?;
    if nodes.contains_key(to) {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    nodes.insert(to.to_path_buf(), Node::File(linked));
    Ok(())
}

pub(super) fn remove(path: &Path) -> io::Result<()> {
    let mut nodes = nodes(path)?;
    file(&nodes, path)?;
    nodes.remove(path);
    Ok(())
}

pub(super) fn list(dir: &Path) -> io::Result<Vec<DirEntry>> {
    let nodes = nodes(dir)?;
    check_dir(&nodes, dir)?;
    let below = nodes.range(dir.to_path_buf()..).take_while(|(path, _)| path.starts_with(dir));
    let entries = below.filter(|(path, _)| path.parent() == Some(dir)).map(|(path, node)| {
        let (is_dir, bytes) = match node {
            Node::Dir { .. } => (true, 0),
            Node::File(file) => (false, file.0.read().bytes),
        };
        DirEntry { name: path.file_name().expect("the path has a parent directory").to_owned(), is_dir, bytes }
    });
    Ok(entries.collect())
}

pub(super) fn create_dir_all(dir: &Path) -> io::Result<()> {
    let mut nodes = nodes(dir)?;
    for dir in dir.ancestors().take_while(|dir| holds(dir)) {
        match nodes.entry(dir.to_path_buf()).or_insert(Node::Dir { is_locked: false }) {
            Node::Dir { .. } => {}
            Node::File(_) => return Err(io::ErrorKind::NotADirectory.into()),
        }
    }
    Ok(())
}

/// Reports unlimited free space, since running out of memory ends the process anyway.
pub(super) fn free_space(dir: &Path) -> io::Result<u64> {
    check_dir(&*nodes(dir)?, dir).map(|()| u64::MAX)
}

pub(super) fn lock_dir(dir: &Path) -> io::Result<MemoryLock> {
    match nodes(dir)?.get_mut(dir) {
        Some(Node::Dir { is_locked: true }) => {
            Err(io::Error::new(io::ErrorKind::WouldBlock, "this process has it open already"))
        }
        Some(Node::Dir { is_locked }) => {
            *is_locked = true;
            Ok(MemoryLock(dir.to_path_buf()))
        }
        _ => Err(io::ErrorKind::NotFound.into()),
    }
}

/// The lock of a directory. Dropping it removes the directory.
#[derive(Debug)]
pub(super) struct MemoryLock(PathBuf);

impl Drop for MemoryLock {
    fn drop(&mut self) {
        if let Ok(mut nodes) = nodes(&self.0) {
            nodes.retain(|path, _| !path.starts_with(&self.0));
        }
    }
}

/// A file in memory; clones are the same file.
#[derive(Clone, Default)]
pub(super) struct MemoryFile(Arc<RwLock<Content>>);

#[derive(Default)]
struct Content {
    bytes: u64,
    /// The blocks up to the last written one, each with full length, or empty for zeros. Bytes after the end of the
    /// file are zero.
    blocks: Vec<Box<[u8]>>,
}

/// Splits `bytes` bytes at `offset` on block boundaries. Yields (block number, offset in block, length).
fn pieces(offset: u64, bytes: usize) -> impl Iterator<Item = (usize, usize, usize)> {
    let first = (offset / BLOCK_BYTES as u64) as usize;
    let mut at = (offset % BLOCK_BYTES as u64) as usize;
    let mut left = bytes;
    (first..).map_while(move |block| {
        let piece = (block, at, left.min(BLOCK_BYTES - at));
        at = 0;
        left -= piece.2;
        (piece.2 > 0).then_some(piece)
    })
}

impl DiskFile for MemoryFile {
    fn write_at(&self, mut bytes: &[u8], offset: u64) -> io::Result<()> {
        let content = &mut *self.0.write();
        content.bytes = content.bytes.max(offset + bytes.len() as u64);
        for (block, at, count) in pieces(offset, bytes.len()) {
            let (piece, rest) = bytes.split_at(count);
            bytes = rest;
            let is_zero = piece.iter().all(|byte| *byte == 0);
            match content.blocks.get_mut(block) {
                None if is_zero => continue,
                None => content.blocks.resize_with(block + 1, Box::default),
                Some(held) if held.is_empty() && is_zero => continue,
                Some(_) => {}
            }

            let held = &mut content.blocks[block];
            if held.is_empty() {
                *held = vec![0; BLOCK_BYTES].into();
            }
            held[at..at + count].copy_from_slice(piece);
        }
        Ok(())
    }

    fn allocate(&self, _from: u64, to: u64) -> io::Result<()> {
        let mut content = self.0.write();
        content.bytes = content.bytes.max(to);
        Ok(())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let content = self.0.read();
        let count = usize::try_from(content.bytes.saturating_sub(offset)).unwrap_or(usize::MAX).min(bytes.len());
        let mut to = &mut bytes[..count];
        for (block, at, count) in pieces(offset, count) {
            let (piece, rest) = to.split_at_mut(count);
            to = rest;
            match content.blocks.get(block).filter(|held| !held.is_empty()) {
                Some(held) => piece.copy_from_slice(&held[at..at + count]),
                None => piece.fill(0),
            }
        }
        Ok(count)
    }

    fn sync(&self, _: SyncKind) -> io::Result<()> {
        Ok(())
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        let mut content = self.0.write();
        if bytes < content.bytes {
            let whole = (bytes / BLOCK_BYTES as u64) as usize;
            let rest = (bytes % BLOCK_BYTES as u64) as usize;
            content.blocks.truncate(whole + usize::from(rest > 0));
            if let Some(last) = content.blocks.get_mut(whole).filter(|held| !held.is_empty()) {
                last[rest..].fill(0);
            }
        }
        content.bytes = bytes;
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.read().bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Env, read_file, write_file_atomic};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_file_behaves_like_a_vector(
            steps in prop::collection::vec((0u8..4, 0..3 * BLOCK_BYTES, 0..2 * BLOCK_BYTES, 0u8..3), 1..20),
        ) {
            let file = MemoryFile::default();
            let mut model = Vec::new();
            for (kind, at, count, byte) in steps {
                match kind {
                    0 => {
                        file.truncate(at as u64).unwrap();
                        model.resize(at, 0);
                    }
                    1 => {
                        file.allocate(model.len() as u64, (model.len() + count) as u64).unwrap();
                        model.resize(model.len() + count, 0);
                    }
                    _ if count == 0 => {}
                    _ => {
                        file.write_at(&vec![byte; count], at as u64).unwrap();
                        model.resize(model.len().max(at + count), 0);
                        model[at..at + count].fill(byte);
                    }
                }
                prop_assert_eq!(file.len().unwrap(), model.len() as u64);
                let mut read = vec![9; count];
                let wanted = model.get(at..).unwrap_or_default();
                let found = file.read_at(&mut read, at as u64).unwrap();
                prop_assert_eq!(found, count.min(wanted.len()));
                prop_assert!(read[..found] == wanted[..found]);
            }
        }
    }

    #[test]
    fn files_exist_until_the_lock_is_released() {
        let dir = new_dir();
        let path = |name: &str| dir.join(name);
        assert_eq!(Env::os().disk().lock_dir(&dir).unwrap_err().kind(), io::ErrorKind::NotFound);
        Env::os().disk().create_dir_all(&path("below")).unwrap();
        let lock = Env::os().disk().lock_dir(&dir).unwrap();
        assert_eq!(Env::os().disk().lock_dir(&dir).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        write_file_atomic(Env::os().disk(), &path("a"), b"one").unwrap();
        write_file_atomic(Env::os().disk(), &path("a"), b"two").unwrap();
        Env::os().disk().link(&path("a"), &path("below/b")).unwrap();
        assert_eq!(
            Env::os().disk().link(&path("a"), &path("below/b")).unwrap_err().kind(),
            io::ErrorKind::AlreadyExists
        );
        let names =
            |dir: &Path| Env::os().disk().list(dir).unwrap().into_iter().map(|entry| entry.name).collect::<Vec<_>>();
        assert_eq!((names(&dir), names(&path("below"))), (vec!["a".into(), "below".into()], vec!["b".into()]));
        Env::os().disk().remove(&path("a")).unwrap();
        assert_eq!(read_file(Env::os().disk(), &path("below/b")).unwrap(), b"two");

        let outside = tempfile::tempdir().unwrap();
        let error = Env::os().disk().link(&path("below/b"), &outside.path().join("b")).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::CrossesDevices);
        let open = Env::os().disk().open(&path("below/b"), OpenMode::Read).unwrap();
        drop(lock);
        assert_eq!(Env::os().disk().list(&dir).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert_eq!(open.len().unwrap(), 3, "who has it open reads on");
    }
}

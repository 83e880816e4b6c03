//! [`Tree`]: the complete contents of a directory, in memory.

use super::recording::{InodeInfo, Recording};
use crate::base::trace::mix;
use crate::runtime::disk::recorded::{AfterLoss, Inode, ROOT};
use aidb_engine::base::hash::hash64;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

/// Runs of zeros of this size are neither hashed nor written, which makes preallocated files cheap.
const CHUNK_BYTES: usize = 32 << 10;
static ZEROS: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];

/// Everything below a directory, by relative path. A parent sorts before its children.
#[derive(Default)]
pub(super) struct Tree<'a>(pub(super) BTreeMap<PathBuf, TreeItem<'a>>);

pub(super) struct TreeItem<'a> {
    /// The same for all hard links to a file.
    pub(super) id: u64,
    mode: u32,
    pub(super) contents: Contents<'a>,
}

#[derive(PartialEq)]
pub(super) enum Contents<'a> {
    Dir,
    File(Cow<'a, [u8]>),
    Symlink(PathBuf),
}

/// Returns the offset and the bytes of each chunk that is not all zeros.
fn data_chunks(bytes: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    (0..).step_by(CHUNK_BYTES).zip(bytes.chunks(CHUNK_BYTES)).filter(|(_, chunk)| !ZEROS.starts_with(chunk))
}

impl<'a> Tree<'a> {
    pub(super) fn after(recording: &Recording, disk: &AfterLoss<'a>) -> Tree<'a> {
        let mut tree = Tree::default();
        let mut queue: Vec<(PathBuf, Vec<Inode>)> = vec![(PathBuf::new(), vec![ROOT])];
        while let Some((dir, ancestors)) = queue.pop() {
            for (name, inode) in disk.entries(ancestors[ancestors.len() - 1]) {
                let path = dir.join(name);
                let (mode, contents) = match &recording.inodes[inode as usize] {
                    // Some combinations of lost renames would put a directory inside itself.
                    InodeInfo::Dir { .. } if ancestors.contains(&inode) => continue,
                    InodeInfo::Dir { mode } => {
                        queue.push((path.clone(), [&ancestors[..], &[inode]].concat()));
                        (*mode, Contents::Dir)
                    }
                    InodeInfo::File { mode } => (*mode, Contents::File(disk.contents(inode))),
                    InodeInfo::Symlink { target } => (0, Contents::Symlink(target.into())),
                };
                tree.0.insert(path, TreeItem { id: inode.into(), mode, contents });
            }
        }
        tree
    }

    /// Reads a real directory, except for its sockets, FIFOs and devices.
    pub(super) fn read(top: &Path) -> io::Result<Tree<'static>> {
        let mut tree = Tree::default();
        let mut queue = vec![PathBuf::new()];
        while let Some(dir) = queue.pop() {
            for entry in fs::read_dir(top.join(&dir))? {
                let entry = entry?;
                let (path, metadata) = (dir.join(entry.file_name()), entry.metadata()?);
                let contents = if metadata.is_dir() {
                    queue.push(path.clone());
                    Contents::Dir
                } else if metadata.is_symlink() {
                    Contents::Symlink(fs::read_link(entry.path())?)
                } else if metadata.is_file() {
                    let unreadable = |error| io::Error::other(format!("cannot read `{}`: {error}", path.display()));
                    Contents::File(fs::read(entry.path()).map_err(unreadable)?.into())
                } else {
                    continue;
                };
                tree.0.insert(path, TreeItem { id: metadata.ino(), mode: metadata.mode(), contents });
            }
        }
        Ok(tree)
    }

    /// Makes this the contents of the real directory `top`.
    pub(super) fn write(&self, top: &Path) -> io::Result<()> {
        remove_all(top)?;
        fs::create_dir_all(top)?;

        let mut first_names = BTreeMap::new();
        for (path, TreeItem { id, mode, contents }) in &self.0 {
            let path = top.join(path);
            match contents {
                Contents::Dir => {
                    fs::create_dir(&path)?;
                    fs::set_permissions(&path, Permissions::from_mode(mode | 0o700))?;
                }
                Contents::Symlink(target) => symlink(target, &path)?,
                Contents::File(_) if first_names.contains_key(id) => fs::hard_link(&first_names[id], &path)?,
                Contents::File(bytes) => {
                    let file = File::create_new(&path)?;
                    file.set_len(bytes.len() as u64)?;
                    for (offset, chunk) in data_chunks(bytes) {
                        file.write_all_at(chunk, offset)?;
                    }
                    file.set_permissions(Permissions::from_mode(mode | 0o600))?;
                    first_names.insert(*id, path);
                }
            }
        }
        Ok(())
    }

    pub(super) fn hash(&self) -> u64 {
        self.0.iter().fold(0, |hash, (path, item)| {
            let hash = hash64(path.as_os_str().as_bytes(), hash);
            match &item.contents {
                Contents::Dir => mix(hash, u64::MAX),
                Contents::Symlink(target) => hash64(target.as_os_str().as_bytes(), hash),
                Contents::File(bytes) => {
                    let add = |hash, (offset, chunk)| hash64(chunk, mix(hash, offset));
                    data_chunks(bytes).fold(mix(hash, bytes.len() as u64), add)
                }
            }
        })
    }

    /// Returns the first path that only one tree has, or whose contents differ.
    pub(super) fn first_difference<'p>(&'p self, other: &'p Tree<'_>) -> Option<&'p Path> {
        let differs = |path: &&PathBuf| match (self.0.get(*path), other.0.get(*path)) {
            (Some(own), Some(other)) => own.contents != other.contents,
            _ => true,
        };
        self.0.keys().chain(other.0.keys()).find(differs).map(PathBuf::as_path)
    }
}

/// Removes a directory if it exists, even if a program has made parts of it read-only.
pub(super) fn remove_all(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            fs::set_permissions(dir, Permissions::from_mode(0o700))?;
            for entry in fs::read_dir(dir)? {
                let entry = entry?;
                if entry.file_type()?.is_dir() {
                    remove_all(&entry.path())?;
                }
            }
            fs::remove_dir_all(dir)
        }
        result => result,
    }
}

//! [`RoutedDisk`] sends each path to either an environment's disk or the [in-memory](super::memory) one.

use crate::{DirEntry, DirLock, Disk, File, OpenMode, memory};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Adds the in-memory directories to a disk.
pub(crate) struct RoutedDisk(pub(crate) Arc<dyn Disk>);

/// Fails if one path is in memory and the other is on disk.
fn check_same_backing(from: &Path, to: &Path) -> io::Result<()> {
    if memory::holds(from) == memory::holds(to) { Ok(()) } else { Err(io::ErrorKind::CrossesDevices.into()) }
}

impl Disk for RoutedDisk {
    fn absolute(&self, path: &Path) -> PathBuf {
        if memory::holds(path) { path.to_path_buf() } else { self.0.absolute(path) }
    }

    fn link_target(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        if memory::holds(path) { Ok(None) } else { self.0.link_target(path) }
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<File> {
        if memory::holds(path) { Ok(Box::new(memory::open(path, mode)?)) } else { self.0.open(path, mode) }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        check_same_backing(from, to)?;
        if memory::holds(from) { memory::rename(from, to) } else { self.0.rename(from, to) }
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        check_same_backing(from, to)?;
        if memory::holds(from) { memory::link(from, to) } else { self.0.link(from, to) }
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if memory::holds(path) { memory::remove(path) } else { self.0.remove(path) }
    }

    fn remove_empty_dir(&self, dir: &Path) -> io::Result<()> {
        if memory::holds(dir) { Ok(()) } else { self.0.remove_empty_dir(dir) }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        if memory::holds(dir) { memory::list(dir) } else { self.0.list(dir) }
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        if memory::holds(dir) { memory::create_dir_all(dir) } else { self.0.create_dir_all(dir) }
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if memory::holds(dir) { Ok(()) } else { self.0.sync_dir(dir) }
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<DirLock> {
        if memory::holds(dir) { Ok(Box::new(memory::lock_dir(dir)?)) } else { self.0.lock_dir(dir) }
    }

    fn free_space(&self, dir: &Path) -> io::Result<u64> {
        if memory::holds(dir) { memory::free_space(dir) } else { self.0.free_space(dir) }
    }

    fn hold_dir(&self, dir: &Path) -> io::Result<Option<Arc<dyn Disk>>> {
        if memory::holds(dir) { Ok(None) } else { self.0.hold_dir(dir) }
    }

    fn share_held_dirs(&self) {
        self.0.share_held_dirs();
    }

    fn check_dirs(&self) -> io::Result<()> {
        self.0.check_dirs()
    }

    fn check_file(&self, file: &File, path: &Path, end: u64) -> io::Result<()> {
        if memory::holds(path) { Ok(()) } else { self.0.check_file(file, path, end) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Env, SyncKind, read_file};

    fn create(path: &Path, bytes: &[u8]) -> File {
        let file = Env::os().disk().open(path, OpenMode::CreateNew).unwrap();
        file.write_at(bytes, 0).unwrap();
        file
    }

    fn names_and_sizes(dir: &Path) -> Vec<(String, u64)> {
        let entries = Env::os().disk().list(dir).unwrap().into_iter();
        entries.map(|entry| (entry.name.into_string().unwrap(), entry.bytes)).collect()
    }

    #[test]
    fn removed_name_is_reusable_while_file_is_open() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("table");
        let writer = create(&path, b"old");
        let reader = Env::os().disk().open(&path, OpenMode::Read).unwrap();
        Env::os().disk().remove(&path).unwrap();
        assert_eq!(names_and_sizes(dir.path()), []);
        assert_eq!(Env::os().disk().remove(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
        create(&path, b"newer");
        writer.write_at(b"O", 0).unwrap();
        let mut bytes = [0; 3];
        reader.read_exact_at(&mut bytes, 0).unwrap();
        assert_eq!((&bytes, &*read_file(Env::os().disk(), &path).unwrap()), (b"Old", &b"newer"[..]));
        drop((writer, reader));
        Env::os().disk().remove(dir.path()).unwrap_err();
        assert_eq!(names_and_sizes(dir.path()), [("table".into(), 5)]);
    }

    #[test]
    fn open_files_can_be_replaced_and_synced_through_any_handle() {
        let dir = tempfile::tempdir().unwrap();
        let spare = dir.path().join("spare");
        let segment = dir.path().join("segment");
        let writer = create(&spare, b"head");
        let replaced = create(&segment, b"replaced");
        Env::os().disk().rename(&spare, &segment).unwrap();
        assert_eq!(replaced.len().unwrap(), 8);
        let reader = Env::os().disk().open(&segment, OpenMode::Read).unwrap();
        writer.allocate(4, 9000).unwrap();
        assert_eq!(names_and_sizes(dir.path()), [("segment".into(), 9000)]);
        reader.sync(SyncKind::Data).unwrap();
        Env::os().disk().sync_dir(dir.path()).unwrap();
        assert_eq!(read_file(Env::os().disk(), &segment).unwrap(), [&b"head"[..], &[0; 8996]].concat());
        assert_eq!(reader.read_at(&mut [0], 20_000).unwrap(), 0);
        assert!(Env::os().disk().free_space(dir.path()).unwrap() > 0);
    }
}

//! [`ImageDisk`]: files in memory with cached and durable content, which can run out of space and lose power.

use super::State;
use aidb_env::{DirEntry, DirLock, Disk, DiskFile, File, OpenMode, SyncKind};
use parking_lot::Mutex;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

#[derive(Clone, Default)]
pub(super) struct Image {
    pub(super) cache: Vec<u8>,
    pub(super) durable: Vec<u8>,
    pub(super) dirty: Vec<Range<usize>>,
}

pub(super) type Node = Arc<Mutex<Image>>;

#[derive(Clone)]
pub(super) struct ImageDisk(pub(super) Arc<Mutex<State>>);

pub(super) struct ImageFile {
    node: Node,
    disk: ImageDisk,
}

impl State {
    /// Frees a removed file's space immediately, even if the file is still open.
    fn free_space_of(&mut self, removed: Option<Node>) {
        if let (Some(node), Some(room)) = (removed, &mut self.room) {
            *room += node.lock().cache.len() as u64;
        }
    }
}

impl ImageDisk {
    fn take_descriptor(&self) -> io::Result<()> {
        if self.0.lock().without_descriptors { Err(io::ErrorKind::ResourceBusy.into()) } else { Ok(()) }
    }

    fn count_operation(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        state.operations += 1;
        match state.dies_at {
            Some(at) if state.operations > at => Err(io::Error::other("the process is dead")),
            _ => Ok(()),
        }
    }
}

impl Disk for ImageDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<File> {
        self.take_descriptor()?;
        if mode == OpenMode::CreateNew {
            self.count_operation()?;
        }

        let mut state = self.0.lock();
        let node = match (state.names.get(path), mode) {
            (Some(_), OpenMode::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Some(node), _) => node.clone(),
            (None, OpenMode::CreateNew) => {
                let node = Node::default();
                state.names.insert(path.to_path_buf(), node.clone());
                node
            }
            (None, _) => return Err(io::ErrorKind::NotFound.into()),
        };
        Ok(Box::new(ImageFile { node, disk: self.clone() }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.count_operation()?;
        let mut state = self.0.lock();
        let node = state.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        let replaced = state.names.insert(to.to_path_buf(), node);
        state.free_space_of(replaced);
        Ok(())
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.count_operation()?;
        let mut state = self.0.lock();
        if state.without_links {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let node = state.names.get(from).ok_or(io::ErrorKind::NotFound)?.clone();
        if state.names.contains_key(to) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        state.names.insert(to.to_path_buf(), node);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.count_operation()?;
        let mut state = self.0.lock();
        let removed = state.names.remove(path);
        let found = removed.is_some();
        state.free_space_of(removed);
        if found { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let mut state = self.0.lock();
        let files = state.names.iter().filter(|(path, _)| path.parent() == Some(dir));
        let entries = files
            .map(|(path, node)| DirEntry {
                name: path.file_name().unwrap_or_default().to_os_string(),
                is_dir: false,
                bytes: node.lock().cache.len() as u64,
            })
            .collect();

        let hook = state.after_list.take();
        drop(state);
        if let Some(hook) = hook {
            hook();
        }
        Ok(entries)
    }

    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.take_descriptor()?;
        self.count_operation()?;
        let state = &mut *self.0.lock();
        if state.dir_sync_full_at == Some(state.operations) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.durable_names.retain(|path, _| path.parent() != Some(dir));
        let entries = state.names.iter().filter(|(path, _)| path.parent() == Some(dir));
        state.durable_names.extend(entries.map(|(path, node)| (path.clone(), node.clone())));
        Ok(())
    }

    fn lock_dir(&self, _: &Path) -> io::Result<DirLock> {
        Ok(Box::new(()))
    }

    fn free_space(&self, _: &Path) -> io::Result<u64> {
        Ok(self.0.lock().room.unwrap_or(u64::MAX))
    }
}

/// Writes `bytes` at `start`. Avoids `resize`, which fills byte by byte in debug builds.
fn put(content: &mut Vec<u8>, start: usize, bytes: &[u8]) {
    let end = start + bytes.len();
    content.append(&mut vec![0; end.saturating_sub(content.len())]);
    content[start..end].copy_from_slice(bytes);
}

impl DiskFile for ImageFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.count_operation()?;
        let mut state = self.disk.0.lock();
        let mut image = self.node.lock();
        let is_full = state.full_at.contains(&state.writes);
        state.writes += 1;
        let bytes = if is_full { &bytes[..bytes.len() / 2] } else { bytes };
        let (start, end) = (offset as usize, offset as usize + bytes.len());
        let growth = end.saturating_sub(image.cache.len());
        if let Some(room) = &mut state.room {
            if growth as u64 > *room {
                return Err(io::ErrorKind::StorageFull.into());
            }
            *room -= growth as u64;
        }

        put(&mut image.cache, start, bytes);
        image.dirty.push(start..end);
        if is_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let image = self.node.lock();
        let from = image.cache.get(offset as usize..).unwrap_or_default();
        let count = from.len().min(bytes.len());
        bytes[..count].copy_from_slice(&from[..count]);
        Ok(count)
    }

    fn sync(&self, _: SyncKind) -> io::Result<()> {
        self.sync_before(u64::MAX)
    }

    /// Leaves every byte from `end` onward unsynced.
    fn sync_before(&self, end: u64) -> io::Result<()> {
        let end = usize::try_from(end).unwrap_or(usize::MAX);
        self.disk.count_operation()?;
        {
            let mut state = self.disk.0.lock();
            state.mono += state.sync_takes;
        }

        let fails = match &mut self.disk.0.lock().sync_fails_in {
            None => false,
            Some(0) => true,
            Some(left) => {
                *left -= 1;
                false
            }
        };

        let dirty: Vec<(Range<usize>, Vec<u8>)> = {
            let image = &mut *self.node.lock();
            let ranges = std::mem::take(&mut image.dirty);
            image
                .dirty
                .extend(ranges.iter().filter(|range| range.end > end).map(|range| range.start.max(end)..range.end));
            let synced = ranges.iter().filter(|range| range.start < end).map(|range| range.start..range.end.min(end));
            synced.map(|range| (range.clone(), image.cache[range].to_vec())).collect()
        };
        let hook = self.disk.0.lock().during_sync.take();
        if let Some(hook) = hook {
            hook();
        }

        let image = &mut *self.node.lock();
        if fails {
            self.disk.0.lock().sync_fails_in = None;
            return Err(io::Error::other("the device lost a write"));
        }

        for (range, bytes) in dirty {
            put(&mut image.durable, range.start, &bytes);
        }
        Ok(())
    }

    /// Truncation is immediately durable.
    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.disk.count_operation()?;
        let mut state = self.disk.0.lock();
        let image = &mut *self.node.lock();
        let before = image.cache.len();
        let len = bytes as usize;
        image.cache.truncate(len);
        image.durable.truncate(len);
        image.dirty.retain_mut(|range| {
            range.end = range.end.min(len);
            range.start < range.end
        });
        if let Some(room) = &mut state.room {
            *room += before.saturating_sub(len) as u64;
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.node.lock().cache.len() as u64)
    }
}

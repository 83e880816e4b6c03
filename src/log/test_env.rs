//! A disk in memory for the tests of the log: cached and durable content, and a few faults, without a scheduler.
//!
//! Writes go to the cache and are remembered as dirty. A sync copies dirty ranges to the durable image; a failed one forgets them, as
//! kernels do. A power loss replaces the cache by the durable image, including names. The simulator adds torn sectors, reordering and
//! threads.

use crate::env::{DirEntry, Disk, DiskFile, Env, Mono, OpenMode, StdCondvar, StdEnv, StdJoin, SyncKind, Wall};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[derive(Clone, Default)]
struct Image {
    cache: Vec<u8>,
    durable: Vec<u8>,
    dirty: Vec<Range<usize>>,
}

type Node = Arc<Mutex<Image>>;

#[derive(Default)]
struct State {
    names: BTreeMap<PathBuf, Node>,
    durable_names: BTreeMap<PathBuf, Node>,
    /// Remaining bytes by which files can grow.
    room: Option<u64>,
    /// Fails the sync of a file after this many more.
    sync_fails_in: Option<u64>,
    planted: Vec<&'static str>,
    /// The tested code is in a higher layer, which declares its own planted bugs.
    is_below: bool,
    reached: Vec<&'static str>,
    wall: u64,
    mono: u64,
    /// How far the monotonic clock moves while a file is synced.
    sync_takes: u64,
    /// Writes with these numbers fail for lack of space, even if they overwrite old bytes.
    full_at: Range<u64>,
    /// Number of writes.
    writes: u64,
    /// Opening a file fails for lack of a file descriptor.
    without_descriptors: bool,
    /// Number of forks that led to this process.
    forks: u64,
    /// Hard links fail.
    without_links: bool,
    /// Number of mutating operations.
    operations: u64,
    /// Number of bytes read from files.
    bytes_read: u64,
    /// Ranges that the device was asked to start writing.
    begun: Vec<Range<u64>>,
    /// Every mutating operation from this number on fails, as in a dead process.
    dies_at: Option<u64>,
    /// Runs once during the sync of a file, after the dirty ranges were collected.
    during_sync: Option<Box<dyn FnOnce() + Send>>,
    /// Runs once, after a directory was listed.
    after_list: Option<Box<dyn FnOnce() + Send>>,
}

impl State {
    /// The space of a removed file is free at once, even if the file is open.
    fn give_back(&mut self, removed: Option<Node>) {
        if let (Some(node), Some(room)) = (removed, &mut self.room) {
            *room += node.lock().cache.len() as u64;
        }
    }
}

/// The environment of these tests.
#[derive(Clone, Default)]
pub(crate) struct TestEnv {
    disk: MemDisk,
    random: Arc<AtomicU64>,
}

#[derive(Clone, Default)]
pub(crate) struct MemDisk(Arc<Mutex<State>>);

pub(crate) struct MemFile {
    node: Node,
    disk: MemDisk,
}

impl TestEnv {
    /// Returns an environment for tests of higher layers.
    pub(crate) fn below() -> TestEnv {
        let env = TestEnv::default();
        env.disk.0.lock().is_below = true;
        env
    }

    pub(crate) fn plant(&self, bug: &'static str) {
        self.disk.0.lock().planted.push(bug);
    }

    pub(crate) fn unplant(&self) {
        self.disk.0.lock().planted.clear();
    }

    pub(crate) fn was_reached(&self, mark: &str) -> bool {
        self.disk.0.lock().reached.contains(&mark)
    }

    pub(crate) fn set_wall(&self, wall: u64) {
        self.disk.0.lock().wall = wall;
    }

    /// Advances the monotonic clock, in nanoseconds.
    pub(crate) fn advance(&self, nanos: u64) {
        self.disk.0.lock().mono += nanos;
    }

    /// Makes every sync of a file take `nanos` of the monotonic clock.
    pub(crate) fn sync_takes(&self, nanos: u64) {
        self.disk.0.lock().sync_takes = nanos;
    }

    pub(crate) fn set_room(&self, room: Option<u64>) {
        self.disk.0.lock().room = room;
    }

    /// Makes these writes, as counted by [`writes`](Self::writes), store half of their bytes and fail for lack of space.
    pub(crate) fn fill_at(&self, writes: Range<u64>) {
        self.disk.0.lock().full_at = writes;
    }

    pub(crate) fn writes(&self) -> u64 {
        self.disk.0.lock().writes
    }

    pub(crate) fn refuse_descriptors(&self, refuse: bool) {
        self.disk.0.lock().without_descriptors = refuse;
    }

    /// Continues in a process that is the result of `forks` forks.
    pub(crate) fn fork(&self, forks: u64) {
        self.disk.0.lock().forks = forks;
    }

    pub(crate) fn refuse_links(&self) {
        self.disk.0.lock().without_links = true;
    }

    pub(crate) fn fail_sync_in(&self, syncs: u64) {
        self.disk.0.lock().sync_fails_in = Some(syncs);
    }

    pub(crate) fn during_sync(&self, hook: impl FnOnce() + Send + 'static) {
        self.disk.0.lock().during_sync = Some(Box::new(hook));
    }

    pub(crate) fn after_list(&self, hook: impl FnOnce() + Send + 'static) {
        self.disk.0.lock().after_list = Some(Box::new(hook));
    }

    /// Removes a file durably, without the log's knowledge.
    pub(crate) fn forget(&self, path: &Path) {
        let mut state = self.disk.0.lock();
        state.names.remove(path).unwrap();
        state.durable_names.remove(path);
    }

    pub(crate) fn die_at(&self, operation: Option<u64>) {
        self.disk.0.lock().dies_at = operation;
    }

    pub(crate) fn operations(&self) -> u64 {
        self.disk.0.lock().operations
    }

    pub(crate) fn bytes_read(&self) -> u64 {
        self.disk.0.lock().bytes_read
    }

    pub(crate) fn begun(&self) -> Vec<Range<u64>> {
        self.disk.0.lock().begun.clone()
    }

    /// Loses everything that is not durable.
    pub(crate) fn lose_power(&self) {
        let mut state = self.disk.0.lock();
        let bytes =
            |names: &BTreeMap<PathBuf, Node>| names.values().map(|node| node.lock().cache.len() as u64).sum::<u64>();
        let before = bytes(&state.names);
        state.names = state.durable_names.clone();
        state.dies_at = None;
        for node in state.names.values() {
            let mut image = node.lock();
            image.cache = image.durable.clone();
            image.dirty.clear();
        }
        let freed = before.saturating_sub(bytes(&state.names));
        state.room = state.room.map(|room| room + freed);
    }

    /// Changes a file durably, without the log's knowledge.
    pub(crate) fn damage(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let state = self.disk.0.lock();
        let mut image = state.names[path].lock();
        change(&mut image.cache);
        image.durable = image.cache.clone();
    }

    pub(crate) fn read(&self, path: &Path) -> Vec<u8> {
        self.disk.0.lock().names[path].lock().cache.clone()
    }

    pub(crate) fn files(&self) -> Vec<PathBuf> {
        self.disk.0.lock().names.keys().cloned().collect()
    }

    /// Returns a copy of all durable content, as a separate environment.
    pub(crate) fn fork_durable(&self) -> TestEnv {
        let fork = TestEnv::default();
        fork.random.store(self.random.load(Ordering::Relaxed) + 1000, Ordering::Relaxed);
        {
            let state = self.disk.0.lock();
            let mut copy = fork.disk.0.lock();
            copy.is_below = state.is_below;
            for (path, node) in &state.durable_names {
                let durable = node.lock().durable.clone();
                let image = Image { cache: durable.clone(), durable, dirty: Vec::new() };
                copy.durable_names.insert(path.clone(), Arc::new(Mutex::new(image)));
            }
            copy.names = copy.durable_names.clone();
        }
        fork
    }
}

impl MemDisk {
    fn take_descriptor(&self) -> io::Result<()> {
        if self.0.lock().without_descriptors { Err(io::ErrorKind::ResourceBusy.into()) } else { Ok(()) }
    }

    fn operate(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        state.operations += 1;
        match state.dies_at {
            Some(at) if state.operations > at => Err(io::Error::other("the process is dead")),
            _ => Ok(()),
        }
    }
}

impl Env for TestEnv {
    type RawMutex = parking_lot::RawMutex;
    type RawRwLock = parking_lot::RawRwLock;
    type Condvar = StdCondvar;
    type Join = StdJoin;
    type Disk = MemDisk;

    fn disk(&self) -> &MemDisk {
        &self.disk
    }
    fn now(&self) -> Mono {
        Mono(self.disk.0.lock().mono)
    }
    fn wall(&self) -> Wall {
        Wall(self.disk.0.lock().wall)
    }
    fn sleep(&self, _: Duration) {}
    fn rand_u64(&self) -> u64 {
        crate::base::hash::hash64(b"random", self.random.fetch_add(1, Ordering::Relaxed))
    }
    fn forks(&self) -> u64 {
        self.disk.0.lock().forks
    }
    fn spawn(&self, name: &'static str, body: impl FnOnce() + Send + 'static) -> io::Result<StdJoin> {
        StdEnv.spawn(name, body)
    }
    fn reached(&self, mark: &'static str) {
        self.disk.0.lock().reached.push(mark);
    }
    fn planted(&self, name: &'static str) -> bool {
        use crate::log::{DAMAGE_PLANTED_BUGS, FULL_PLANTED_BUGS, PLANTED_BUGS, STORE_PLANTED_BUGS};
        let mut declared =
            [PLANTED_BUGS, DAMAGE_PLANTED_BUGS, FULL_PLANTED_BUGS, STORE_PLANTED_BUGS].into_iter().flatten();
        let state = self.disk.0.lock();
        assert!(state.is_below || declared.any(|(bug, _)| *bug == name), "{name} is not declared");
        state.planted.contains(&name)
    }
}

impl Disk for MemDisk {
    type File = MemFile;
    type DirLock = ();

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<MemFile> {
        self.take_descriptor()?;
        if mode == OpenMode::CreateNew {
            self.operate()?;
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
        Ok(MemFile { node, disk: self.clone() })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.operate()?;
        let mut state = self.0.lock();
        let node = state.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        let replaced = state.names.insert(to.to_path_buf(), node);
        state.give_back(replaced);
        Ok(())
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.operate()?;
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
        self.operate()?;
        let mut state = self.0.lock();
        let removed = state.names.remove(path);
        let found = removed.is_some();
        state.give_back(removed);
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
        self.operate()?;
        let state = &mut *self.0.lock();
        state.durable_names.retain(|path, _| path.parent() != Some(dir));
        let entries = state.names.iter().filter(|(path, _)| path.parent() == Some(dir));
        state.durable_names.extend(entries.map(|(path, node)| (path.clone(), node.clone())));
        Ok(())
    }

    fn lock_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn free_space(&self, _: &Path) -> io::Result<u64> {
        Ok(self.0.lock().room.unwrap_or(u64::MAX))
    }
}

impl DiskFile for MemFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.operate()?;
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
        if growth > 0 {
            image.cache.resize(end, 0);
        }
        image.cache[start..end].copy_from_slice(bytes);
        image.dirty.push(start..end);
        if is_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let image = self.node.lock();
        let from = image.cache.get(offset as usize..).unwrap_or_default();
        let count = from.len().min(bytes.len());
        bytes[..count].copy_from_slice(&from[..count]);
        drop(image);
        self.disk.0.lock().bytes_read += count as u64;
        Ok(count)
    }

    fn begin_writeback(&self, from: u64, to: u64) {
        self.disk.0.lock().begun.push(from..to);
    }

    fn sync(&self, _: SyncKind) -> io::Result<()> {
        self.disk.operate()?;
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
            ranges.into_iter().map(|range| (range.clone(), image.cache[range].to_vec())).collect()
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
            let len = image.durable.len().max(range.end);
            image.durable.resize(len, 0);
            image.durable[range].copy_from_slice(&bytes);
        }
        Ok(())
    }

    /// The change is durable at once.
    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.disk.operate()?;
        let mut state = self.disk.0.lock();
        let image = &mut *self.node.lock();
        let (before, len) = (image.cache.len(), bytes as usize);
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

//! Simulated disk state. Each inode has its visible contents, its durable contents, and the pending changes between the
//! two.
//!
//! **Invariants:** applying an inode's `pending` changes to `durable`, in order, yields the `cached` contents that a
//! process sees. The exception is after a failed sync, whose lost pages exist only in the page cache. Sequence numbers
//! increase across the whole disk. A file's pending list is bounded, because adjacent appends are merged and the oldest
//! changes are written back when the list gets long, as a kernel would.

use aidb::env::DirEntry;
use aidb_engine::base::hash::hash64;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::{OsStr, OsString};
use std::io;
use std::ops::Range;
use std::path::{Component, Path};

use super::change::{Change, DirChange, DirPending, Pending, put, set_len};
use crate::base::trace::mix;
use crate::runtime::config::Damage;

pub(super) const SECTOR_BYTES: u64 = 512;
const PENDING_MAX: usize = 1024;
const HISTORY_MAX: usize = 64;
pub(super) const ROOT: u32 = 0;

/// A snapshot of a file, for inspection by tests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileContent {
    /// The file's path, or one of them if it has hard links.
    pub path: String,
    /// The contents visible to a running process.
    pub bytes: Vec<u8>,
    /// The contents guaranteed to survive a power loss, provided that the directory entry does.
    pub durable: Vec<u8>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct FileNode {
    pub(super) cached: Vec<u8>,
    pub(super) durable: Vec<u8>,
    pub(super) pending: Vec<Pending>,
    /// The last sequence number covered by a sync that has started. Later writes must not be merged into those.
    sealed: u64,
    links: u32,
    handles: u32,
    /// Unreadable ranges.
    pub(super) bad: Vec<(u64, u64)>,
    /// Whether the pages lost by a failed sync are evicted from the page cache when the process dies.
    pub(super) evict: bool,
    /// The total size of all successful reads.
    pub(super) read_bytes: u64,
    /// How many syncs have failed. As on Linux, every handle that is open at the time reports a failure once.
    pub(super) sync_failures: u32,
}

impl FileNode {
    /// Returns the contents that a successful sync would leave on the disk.
    pub(super) fn after_sync(&self) -> Vec<u8> {
        let mut image = self.durable.clone();
        for pending in &self.pending {
            pending.change.apply(&mut image);
        }
        image
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct DirNode {
    pub(super) cached: BTreeMap<OsString, u32>,
    pub(super) durable: BTreeMap<OsString, u32>,
    pub(super) pending: Vec<DirPending>,
}

#[derive(Clone, Debug)]
pub(super) enum Node {
    File(FileNode),
    Dir(DirNode),
    Freed,
}

#[derive(Clone, Debug, Default)]
pub struct DiskState {
    pub(super) nodes: Vec<Node>,
    pub seq: u64,
    /// Counts power losses and failed syncs.
    pub losses: u64,
    pub has_failed_sync: bool,
    used: u64,
    incarnation: u64,
    locks: BTreeMap<u32, u64>,
    unlinked: usize,
    pub damage: Vec<Damage>,
    /// Previous contents of recently synced sectors.
    pub(super) history: Option<VecDeque<(u32, u64, Vec<u8>)>>,
    /// See [`FaultConfig`](crate::FaultConfig).
    pub(crate) grows_in_order: bool,
    /// A directory that models a separate volume, and its free space in bytes.
    pub quota: Option<(&'static str, u64)>,
    /// A top-level directory that models an unmounted share. While this is set, its paths resolve to `/mount-point`.
    pub unmounted: Option<&'static str>,
    /// A directory whose files cannot be removed.
    pub undeletable: Option<&'static str>,
    pub(super) process_dirs: super::held::ProcessDirs,
    pub targeted_faults: super::targeted_faults::TargetedFaults,
}

impl DiskState {
    pub(crate) fn new(grows_in_order: bool) -> DiskState {
        DiskState { nodes: vec![Node::Dir(DirNode::default())], grows_in_order, ..DiskState::default() }
    }

    /// Returns the visible contents of the file at `path`, if it exists.
    pub fn content(&self, path: &Path) -> Option<Vec<u8>> {
        match &self.nodes[self.find(path).ok()? as usize] {
            Node::File(file) => Some(file.cached.clone()),
            _ => None,
        }
    }

    /// Returns how many times the file at `path` has been read in full, judging by the bytes read.
    pub fn times_read(&self, path: &Path) -> Option<u64> {
        let Node::File(file) = &self.nodes[self.find(path).ok()? as usize] else { return None };
        file.read_bytes.checked_div(file.cached.len() as u64)
    }

    /// Returns whether any file whose path matches `is_match` has an unsynced change up to `seq`. Zeros do not count,
    /// because a ranged sync leaves preallocated space unsynced.
    pub fn has_unsynced(&self, seq: u64, is_match: impl Fn(&str) -> bool) -> bool {
        let is_unsynced = |pending: &Pending| pending.seq <= seq && !pending.change.is_zero_fill();
        let is_dirty =
            |node: &Node| matches!(node, Node::File(file) if file.links > 0 && file.pending.iter().any(is_unsynced));
        (0..).zip(&self.nodes).any(|(inode, node)| is_dirty(node) && is_match(&self.path_of(inode)))
    }

    /// Truncates and syncs a file, as an operator would.
    pub fn cut_off(&mut self, path: &Path, bytes: u64) {
        if let Ok(inode) = self.find(path) {
            self.truncate(inode, bytes);
            self.sync(inode, self.seq);
        }
    }

    /// Returns whether any process has used this disk.
    pub(crate) fn is_used(&self) -> bool {
        self.incarnation > 0
    }

    pub(crate) fn keep_history(&mut self) {
        self.history = Some(VecDeque::new());
    }

    /// Prepares the disk for a new process by dropping all handles and locks, and any pages marked for eviction.
    pub(crate) fn begin_incarnation(&mut self, incarnation: u64) {
        self.incarnation = incarnation;
        self.process_dirs = Default::default();
        self.locks.clear();
        for node in &mut self.nodes {
            let Node::File(file) = node else { continue };
            file.handles = 0;
            let is_evicted = std::mem::take(&mut file.evict);
            if file.links == 0 {
                // A removed file takes no space, even though a power loss could still bring it back.
                file.cached = Vec::new();
            } else if is_evicted {
                file.cached = file.after_sync();
            }
        }

        // This also recomputes the used space.
        self.collect_garbage();
    }

    fn next_seq(&mut self) -> u64 {
        self.seq += 1;
        self.seq
    }

    pub(super) fn dir(&self, inode: u32) -> io::Result<&DirNode> {
        match &self.nodes[inode as usize] {
            Node::Dir(dir) => Ok(dir),
            _ => Err(io::ErrorKind::NotADirectory.into()),
        }
    }

    fn dir_mut(&mut self, inode: u32) -> &mut DirNode {
        match &mut self.nodes[inode as usize] {
            Node::Dir(dir) => dir,
            _ => unreachable!("looked up as a directory"),
        }
    }

    pub(super) fn file(&self, inode: u32) -> &FileNode {
        match &self.nodes[inode as usize] {
            Node::File(file) => file,
            _ => unreachable!("an open file has a file inode"),
        }
    }

    pub(super) fn file_mut(&mut self, inode: u32) -> &mut FileNode {
        match &mut self.nodes[inode as usize] {
            Node::File(file) => file,
            _ => unreachable!("an open file has a file inode"),
        }
    }

    /// Returns the entry name to look up in `dir`, redirecting an unmounted share to its mount point.
    fn resolve_mount<'a>(&self, dir: u32, name: &'a OsStr) -> &'a OsStr {
        if dir == ROOT && self.unmounted.is_some_and(|share| name == share) { "mount-point".as_ref() } else { name }
    }

    pub(crate) fn find(&self, path: &Path) -> io::Result<u32> {
        let mut inode = ROOT;
        for component in path.components() {
            match component {
                Component::RootDir | Component::CurDir => {}
                Component::Normal(name) => {
                    inode =
                        *self.dir(inode)?.cached.get(self.resolve_mount(inode, name)).ok_or(io::ErrorKind::NotFound)?;
                }
                Component::ParentDir | Component::Prefix(_) => return Err(io::ErrorKind::InvalidInput.into()),
            }
        }
        Ok(inode)
    }

    /// Splits `path` into its parent directory's inode and its file name.
    fn parent<'a>(&self, path: &'a Path) -> io::Result<(u32, &'a OsStr)> {
        let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        let dir = self.find(path.parent().unwrap_or(Path::new("/")))?;
        self.dir(dir)?;
        Ok((dir, self.resolve_mount(dir, name)))
    }

    /// Applies `change` to the cached entries in `dir`, queues it for the next sync, and returns its sequence number.
    pub(super) fn change_dir(&mut self, dir: u32, change: DirChange) -> u64 {
        let seq = self.next_seq();
        let node = self.dir_mut(dir);
        change.apply(&mut node.cached);
        node.pending.push(DirPending { seq, change });
        seq
    }

    fn new_node(&mut self, path: &Path, node: Node) -> io::Result<u32> {
        let (dir, name) = self.parent(path)?;
        if self.dir(dir)?.cached.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let inode = u32::try_from(self.nodes.len()).map_err(io::Error::other)?;
        self.nodes.push(node);
        self.change_dir(dir, DirChange::Add { name: name.to_owned(), inode });
        Ok(inode)
    }

    pub(super) fn create(&mut self, path: &Path) -> io::Result<u32> {
        self.new_node(path, Node::File(FileNode { links: 1, handles: 1, ..FileNode::default() }))
    }

    pub(super) fn make_dir(&mut self, path: &Path) -> io::Result<u32> {
        self.new_node(path, Node::Dir(DirNode::default()))
    }

    pub(super) fn open(&mut self, path: &Path) -> io::Result<u32> {
        let inode = self.find(path)?;
        match &mut self.nodes[inode as usize] {
            Node::File(file) => {
                file.handles += 1;
                Ok(inode)
            }
            _ => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    pub(super) fn close(&mut self, inode: u32, incarnation: u64) {
        if incarnation == self.incarnation
            && let Some(Node::File(file)) = self.nodes.get_mut(inode as usize)
        {
            file.handles = file.handles.saturating_sub(1);
            self.release(inode);
        }
    }

    /// Frees a file's space if it has no links or open handles left.
    fn release(&mut self, inode: u32) {
        if let Node::File(file) = &self.nodes[inode as usize]
            && file.links == 0
            && file.handles == 0
        {
            self.used = self.used.saturating_sub(file.cached.len() as u64);
            self.file_mut(inode).cached = Vec::new();
            self.unlinked += 1;
        }
    }

    fn unlink(&mut self, inode: u32) {
        if let Node::File(file) = &mut self.nodes[inode as usize] {
            file.links = file.links.saturating_sub(1);
            self.release(inode);
        }
    }

    pub(super) fn remove(&mut self, path: &Path) -> io::Result<u32> {
        let inode = self.find(path)?;
        if self.undeletable.is_some_and(|dir| path.starts_with(dir)) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        if matches!(self.nodes[inode as usize], Node::Dir(_)) {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        let (dir, name) = self.parent(path)?;
        self.change_dir(dir, DirChange::Remove { name: name.to_owned(), inode });
        self.unlink(inode);
        Ok(inode)
    }

    /// Removes an empty directory.
    pub(super) fn remove_dir(&mut self, path: &Path) -> io::Result<u32> {
        let inode = self.find(path)?;
        if !self.dir(inode)?.cached.is_empty() {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        let (dir, name) = self.parent(path)?;
        self.change_dir(dir, DirChange::Remove { name: name.to_owned(), inode });
        Ok(inode)
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<u32> {
        self.rename_over(from, to, false)
    }

    /// Like [`rename`](Self::rename), but it may also replace a directory, which the caller has found to be empty.
    pub(super) fn rename_over(&mut self, from: &Path, to: &Path, replaces_dir: bool) -> io::Result<u32> {
        let inode = self.find(from)?;
        let (from_dir, from_name) = self.parent(from)?;
        let (to_dir, to_name) = self.parent(to)?;
        let replaced = self.dir(to_dir)?.cached.get(to_name).copied();
        if replaced == Some(inode) {
            return Ok(inode);
        }
        if !replaces_dir && replaced.is_some_and(|replaced| matches!(self.nodes[replaced as usize], Node::Dir(_))) {
            return Err(io::ErrorKind::IsADirectory.into());
        }

        if from_dir == to_dir {
            self.change_dir(from_dir, DirChange::Rename { from: from_name.to_owned(), to: to_name.to_owned(), inode });
        } else {
            let added = self.change_dir(to_dir, DirChange::Add { name: to_name.to_owned(), inode });
            self.change_dir(from_dir, DirChange::RemoveMoved { name: from_name.to_owned(), inode, added });
        }

        if let Some(replaced) = replaced {
            self.unlink(replaced);
        }
        Ok(inode)
    }

    pub(super) fn link(&mut self, from: &Path, to: &Path) -> io::Result<u32> {
        let inode = self.find(from)?;
        let (dir, name) = self.parent(to)?;
        if self.dir(dir)?.cached.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        match &mut self.nodes[inode as usize] {
            Node::File(file) => file.links += 1,
            _ => return Err(io::ErrorKind::IsADirectory.into()),
        }
        self.change_dir(dir, DirChange::Add { name: name.to_owned(), inode });
        Ok(inode)
    }

    pub(super) fn list(&self, dir: &Path) -> io::Result<(u32, Vec<DirEntry>)> {
        let inode = self.find(dir)?;
        let entry = |(name, inode): (&OsString, &u32)| match &self.nodes[*inode as usize] {
            Node::File(file) => DirEntry { name: name.clone(), is_dir: false, bytes: file.cached.len() as u64 },
            _ => DirEntry { name: name.clone(), is_dir: true, bytes: 0 },
        };
        Ok((inode, self.dir(inode)?.cached.iter().map(entry).collect()))
    }

    pub(super) fn is_dir(&self, path: &Path) -> io::Result<bool> {
        match self.find(path) {
            Ok(inode) => self.dir(inode).map(|_| true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub(super) fn lock_dir(&mut self, path: &Path) -> io::Result<u32> {
        let inode = self.find(path)?;
        if !self.dir(inode)?.cached.contains_key(OsStr::new("LOCK")) {
            let lock = self.create(&path.join("LOCK"))?;
            self.file_mut(lock).handles = 0;
        }
        if self.locks.contains_key(&inode) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.locks.insert(inode, self.incarnation);
        Ok(inode)
    }

    pub(super) fn unlock_dir(&mut self, inode: u32, incarnation: u64) {
        if self.locks.get(&inode) == Some(&incarnation) {
            self.locks.remove(&inode);
        }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.used
    }

    pub(super) fn file_bytes(&self, inode: u32) -> u64 {
        self.file(inode).cached.len() as u64
    }

    pub(super) fn read(&self, inode: u32, offset: u64, bytes: &mut [u8]) {
        if !bytes.is_empty() {
            bytes.copy_from_slice(&self.file(inode).cached[offset as usize..][..bytes.len()]);
        }
    }

    pub(super) fn write(&mut self, inode: u32, offset: u64, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let last_seq = self.seq;
        let file = self.file_mut(inode);
        let old_len = file.cached.len() as u64;
        put(&mut file.cached, offset, bytes);
        let new_len = file.cached.len() as u64;
        let end = offset + bytes.len() as u64;
        file.bad.retain(|(from, to)| *from >= end || *to <= offset);

        // Merge into the previous write only if nothing happened in between, to preserve the order of operations.
        let sealed = file.sealed;
        let merged = match file.pending.last_mut() {
            Some(Pending { seq, change: Change::Write { offset: start, bytes: buffered } })
                if *seq == last_seq && *seq > sealed && *start + buffered.len() as u64 == offset =>
            {
                buffered.extend_from_slice(bytes);
                true
            }
            _ => false,
        };

        self.used += new_len - old_len;
        if !merged {
            let seq = self.next_seq();
            let change = Change::Write { offset, bytes: bytes.to_vec() };
            self.file_mut(inode).pending.push(Pending { seq, change });
            self.write_back(inode);
        }
    }

    pub(super) fn truncate(&mut self, inode: u32, bytes: u64) {
        let seq = self.next_seq();
        let file = self.file_mut(inode);
        let old_len = file.cached.len() as u64;
        set_len(&mut file.cached, bytes as usize);
        file.pending.push(Pending { seq, change: Change::Truncate { bytes } });
        self.used = self.used + bytes - old_len;
        self.write_back(inode);
    }

    fn write_back(&mut self, inode: u32) {
        let pending = &self.file(inode).pending;
        if pending.len() > PENDING_MAX {
            let until = pending[PENDING_MAX / 2].seq;
            self.sync(inode, until);
        }
    }

    /// Starts a sync, and returns the last sequence number that it covers.
    pub(super) fn begin_sync(&mut self, inode: u32) -> u64 {
        let seq = self.seq;
        self.file_mut(inode).sealed = seq;
        seq
    }

    pub(super) fn begin_sync_dir(&mut self, dir: &Path) -> io::Result<(u32, u64)> {
        let inode = self.find(dir)?;
        self.dir(inode)?;
        Ok((inode, self.seq))
    }

    /// Makes the changes to `inode` durable up to sequence number `until`, and returns how many there were.
    pub(super) fn sync(&mut self, inode: u32, until: u64) -> u64 {
        self.sync_range(inode, until, 0..u64::MAX)
    }

    /// Like [`sync`](Self::sync), but bytes that were written outside `range` stay pending.
    pub(super) fn sync_range(&mut self, inode: u32, until: u64, range: Range<u64>) -> u64 {
        let mut adds = Vec::new();
        let count = match &mut self.nodes[inode as usize] {
            Node::File(file) => {
                let count = file.pending.partition_point(|pending| pending.seq <= until);
                let mut unsynced: Vec<Pending> = Vec::new();
                for Pending { seq, change } in file.pending.drain(..count) {
                    if let Change::Truncate { bytes } = change {
                        unsynced = unsynced.into_iter().filter_map(|pending| pending.before(bytes)).collect();
                    }
                    let (inside, outside) = change.split_off(&range);
                    unsynced.extend(outside.into_iter().flatten().map(|change| Pending { seq, change }));
                    if let Some(change) = inside {
                        record_history(&mut self.history, inode, &file.durable, &change);
                        change.apply(&mut file.durable);
                    }
                }
                file.pending.splice(..0, unsynced);
                count
            }
            Node::Dir(dir) => {
                let count = dir.pending.partition_point(|pending| pending.seq <= until);
                for pending in dir.pending.drain(..count) {
                    pending.change.apply(&mut dir.durable);
                    if let DirChange::RemoveMoved { added, .. } = pending.change {
                        adds.push(added);
                    }
                }
                count
            }
            Node::Freed => 0,
        };

        for added in adds {
            self.make_add_durable(added);
        }
        if self.unlinked > 64 {
            self.collect_garbage();
        }
        count as u64
    }

    /// Makes the `Add` with sequence number `added` durable. A cross-directory rename is one transaction, so the new
    /// name must become durable when the old name's removal does.
    fn make_add_durable(&mut self, added: u64) {
        for node in &mut self.nodes {
            let Node::Dir(dir) = node else { continue };
            if let Some(position) = dir.pending.iter().position(|pending| pending.seq == added) {
                let pending = dir.pending.remove(position);
                pending.change.apply(&mut dir.durable);
            }
        }
    }

    pub(super) fn mark_bad(&mut self, inode: u32, offset: u64, bytes: u64) {
        let from = offset / SECTOR_BYTES * SECTOR_BYTES;
        let to = (offset + bytes).next_multiple_of(SECTOR_BYTES);
        self.file_mut(inode).bad.push((from, to));
    }

    pub(super) fn is_bad(&self, inode: u32, offset: u64, bytes: u64) -> bool {
        self.file(inode).bad.iter().any(|(from, to)| *from < offset + bytes && offset < *to)
    }

    /// Discards everything but the durable state, as a power loss does.
    pub(super) fn drop_cache(&mut self) {
        self.locks.clear();
        for node in &mut self.nodes {
            match node {
                Node::File(file) => {
                    file.pending.clear();
                    file.cached.clone_from(&file.durable);
                    file.handles = 0;
                    file.links = 0;
                    file.evict = false;
                }
                Node::Dir(dir) => {
                    dir.pending.clear();
                    dir.cached.clone_from(&dir.durable);
                }
                Node::Freed => {}
            }
        }

        let names: Vec<u32> = self.all_paths().into_iter().map(|(_, inode)| inode).collect();
        for inode in names {
            if let Node::File(file) = &mut self.nodes[inode as usize] {
                file.links += 1;
            }
        }
        self.collect_garbage();
    }

    /// Frees every inode that is not referenced by a cached or durable entry, a pending change or an open handle.
    fn collect_garbage(&mut self) {
        let mut alive = BTreeSet::from([ROOT]);
        let mut queue = vec![ROOT];
        for (inode, node) in self.nodes.iter().enumerate() {
            if matches!(node, Node::File(file) if file.handles > 0) {
                alive.insert(inode as u32);
            }
        }

        while let Some(inode) = queue.pop() {
            let Node::Dir(dir) = &self.nodes[inode as usize] else { continue };
            let pending = dir.pending.iter().map(|pending| match &pending.change {
                DirChange::Add { inode, .. }
                | DirChange::Remove { inode, .. }
                | DirChange::Rename { inode, .. }
                | DirChange::RemoveMoved { inode, .. } => *inode,
            });
            let names = dir.cached.values().chain(dir.durable.values()).copied().chain(pending);
            queue.extend(names.filter(|inode| alive.insert(*inode)));
        }

        let mut used = 0;
        for (inode, node) in self.nodes.iter_mut().enumerate() {
            if !alive.contains(&(inode as u32)) {
                *node = Node::Freed;
            } else if let Node::File(file) = node {
                used += file.cached.len() as u64;
            }
        }
        self.used = used;
        self.unlinked = 0;
    }

    /// Returns the path and inode for every file and directory, sorted by path.
    pub(super) fn all_paths(&self) -> Vec<(String, u32)> {
        let mut found = Vec::new();
        let mut queue = vec![(String::new(), ROOT)];
        while let Some((path, inode)) = queue.pop() {
            let Node::Dir(dir) = &self.nodes[inode as usize] else { continue };
            for (name, inode) in &dir.cached {
                let path = format!("{path}/{}", name.display());
                queue.push((path.clone(), *inode));
                found.push((path, *inode));
            }
        }
        found.sort_unstable();
        found
    }

    /// Charges the quota for growing a file to `end` bytes. Returns false if that would exceed the quota.
    pub(super) fn take_quota(&mut self, inode: u32, end: u64) -> bool {
        let Some((dir, available)) = self.quota.filter(|(dir, _)| self.path_of(inode).starts_with(dir)) else {
            return true;
        };
        let remaining = available.checked_sub(end.saturating_sub(self.file_bytes(inode)));
        self.quota = Some((dir, remaining.unwrap_or(available)));
        remaining.is_some()
    }

    /// Returns a path to `inode`, for use in messages.
    pub(crate) fn path_of(&self, inode: u32) -> String {
        if inode == ROOT {
            return "/".to_owned();
        }
        let found = self.all_paths().into_iter().find(|(_, candidate)| *candidate == inode);
        found.map_or_else(|| format!("(removed file {inode})"), |(path, _)| path)
    }

    pub fn files(&self) -> Vec<FileContent> {
        let mut files = Vec::new();
        for (path, inode) in self.all_paths() {
            if let Node::File(file) = &self.nodes[inode as usize] {
                files.push(FileContent { path, bytes: file.cached.clone(), durable: file.durable.clone() });
            }
        }
        files
    }

    /// Returns the durable contents of each file with this extension that has a durable entry in `dir`.
    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only clusters need it"))]
    pub(crate) fn durable(&self, dir: &Path, extension: &str) -> Vec<&[u8]> {
        let Some(Node::Dir(dir)) = self.find(dir).ok().map(|inode| &self.nodes[inode as usize]) else {
            return Vec::new();
        };
        let files = dir.durable.iter().filter_map(|(name, inode)| match &self.nodes[*inode as usize] {
            Node::File(file) if Path::new(name).extension()? == extension => Some(&file.durable[..]),
            _ => None,
        });
        files.collect()
    }

    pub(crate) fn state_hash(&self) -> u64 {
        let mut hash = 0;
        for (path, inode) in self.all_paths() {
            hash = mix(hash, hash64(path.as_bytes(), 0));
            if let Node::File(file) = &self.nodes[inode as usize] {
                hash = mix(mix(hash, hash64(&file.cached, 1)), hash64(&file.durable, 2));
            }
        }
        hash
    }
}

/// Saves the durable bytes that `change` is about to overwrite, if history is enabled.
fn record_history(history: &mut Option<VecDeque<(u32, u64, Vec<u8>)>>, inode: u32, durable: &[u8], change: &Change) {
    let (Some(history), Change::Write { offset, bytes }) = (history, change) else { return };
    let from = *offset as usize;
    let to = (from + bytes.len()).min(from + SECTOR_BYTES as usize);
    let mut old = durable.get(from..to.min(durable.len()).max(from)).unwrap_or_default().to_vec();
    old.resize(to - from, 0);
    history.push_back((inode, *offset, old));
    if history.len() > HISTORY_MAX {
        history.pop_front();
    }
}

//! [`Observer`]: compares the real directory with the recording around each call, and adds the difference as steps.
//!
//! It keeps every file and directory open. It can therefore read them whatever their names, and the file system cannot
//! reuse their inode numbers.

use super::AckTime;
use super::calls::{Call, WriteCall};
use super::recording::{Ack, InodeInfo, Names, Recording};
use super::tracee::{Mapping, Tracee};
use super::tree::Tree;
use crate::runtime::disk::recorded::{DiskStep, Entry, Inode, ROOT, RecordedDisk, SECTOR_BYTES, SyncScope};
use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Files are held in memory, and written again for every state.
const FILE_BYTES_MAX: u64 = 256 << 20;
const DATA_BYTES_MAX: usize = 1 << 30;

pub(super) struct Observer {
    recording: Recording,
    disk: RecordedDisk,
    names: Names,
    /// The real file of each inode.
    files: Vec<File>,
    /// The inodes by their real device and number.
    inodes: BTreeMap<(u64, u64), Inode>,
    device: u64,
    /// The files that have been mapped for writing, by [`Mapping::file`].
    mapped: BTreeMap<String, Inode>,
    /// The number of steps before the last write to a socket or pipe.
    last_send: Option<usize>,
}

/// `what` continues "the program ...".
fn unsupported(what: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("the program {what}"))
}

impl Observer {
    /// Starts a recording with the current contents of `dir`, which count as durable.
    pub(super) fn new(dir: &Path) -> io::Result<Observer> {
        let root = File::open(dir)?;
        let metadata = root.metadata()?;
        let mut observer = Observer {
            recording: Recording { inodes: vec![InodeInfo::Dir { mode: 0 }], ..Recording::default() },
            disk: RecordedDisk::new(false),
            names: Names::default(),
            files: vec![root],
            inodes: BTreeMap::from([((metadata.dev(), metadata.ino()), ROOT)]),
            device: metadata.dev(),
            mapped: BTreeMap::new(),
            last_send: None,
        };

        let mut queue = vec![ROOT];
        while let Some(dir) = queue.pop() {
            for found in fs::read_dir(observer.real_path(dir))? {
                let entry = Entry { dir, name: found?.file_name() };
                match observer.observe_entry(entry, true)?.map(|inode| (inode, observer.info(inode))) {
                    Some((inode, InodeInfo::Dir { .. })) => queue.push(inode),
                    Some((inode, InodeInfo::File { .. })) => observer.observe_contents(inode)?,
                    _ => {}
                }
            }
        }
        observer.push(DiskStep::Sync { scope: SyncScope::Everything, covers: observer.steps() });
        observer.recording.start = observer.steps();
        Ok(observer)
    }

    pub(super) fn inode(&self, metadata: &Metadata) -> Option<Inode> {
        self.inodes.get(&(metadata.dev(), metadata.ino())).copied()
    }

    pub(super) fn mapped_inode(&self, mapping: &Mapping) -> Option<Inode> {
        self.mapped.get(&mapping.file).copied()
    }

    pub(super) fn is_on_same_device(&self, metadata: &Metadata) -> bool {
        metadata.dev() == self.device
    }

    fn steps(&self) -> usize {
        self.recording.steps.len()
    }

    fn info(&self, inode: Inode) -> &InodeInfo {
        &self.recording.inodes[inode as usize]
    }

    fn real_path(&self, inode: Inode) -> PathBuf {
        format!("/proc/self/fd/{}", self.files[inode as usize].as_raw_fd()).into()
    }

    fn push(&mut self, step: DiskStep) {
        self.disk.apply(&step, &self.recording.data);
        self.names.apply(&step);
        self.recording.steps.push(step);
    }

    /// Notes that `call` begins. Returns the number of steps before it, or `None` if its end does not matter.
    pub(super) fn begin(&mut self, call: &Call) -> io::Result<Option<usize>> {
        if !matches!(call, Call::Send | Call::Map(_)) {
            self.observe_mappings()?;
        }
        match call {
            Call::Unsupported(what) => return Err(unsupported(what)),
            Call::Send => self.last_send = Some(self.steps()),
            Call::Writeback(inode) => self.push(DiskStep::Writeback { inode: *inode }),
            Call::Ack(json, time) => {
                let position = match (time, self.last_send) {
                    (AckTime::LastReply, Some(position)) => position,
                    _ => self.steps(),
                };
                self.recording.acks.push(Ack { position, json: json.clone() });
            }
            _ => return Ok(Some(self.steps())),
        }
        Ok(None)
    }

    /// Records what `call` has done. `result` is `None` if its thread was killed.
    pub(super) fn end(&mut self, thread: Tracee, call: Call, began_at: usize, result: Option<i64>) -> io::Result<()> {
        match (call, result) {
            (Call::Create(entry), _) => {
                if let Some(inode) = self.observe_entry(entry, true)? {
                    self.observe_length(inode)?;
                }
            }
            (Call::Relink(entry), _) => _ = self.observe_entry(entry, false)?,
            (Call::Rename(from, to), _) => self.observe_rename(from, to)?,
            (Call::Resize(inode), _) => self.observe_length(inode)?,
            (Call::Rewrite(inode), _) | (Call::Write(WriteCall { inode, .. }), None) => self.observe_contents(inode)?,
            (Call::Write(write), Some(written @ 1..)) => self.observe_write(&write, written as u64)?,
            (Call::CreateUnnamed, Some(descriptor @ 0..)) => {
                // The open fails if the process has been killed since.
                if let Ok(file) = File::open(thread.descriptor(descriptor as i32)) {
                    self.add_inode(file, InodeInfo::File { mode: 0 })?;
                }
            }
            (Call::Map(inode), Some(address @ 0..)) => {
                let mappings = thread.shared_mappings().into_iter();
                let mapping = mappings.filter(|mapping| mapping.addresses.contains(&(address as u64)));
                self.mapped.extend(mapping.map(|mapping| (mapping.file, inode)));
            }
            (Call::Sync(scopes), Some(0)) => {
                for scope in scopes {
                    self.push(DiskStep::Sync { scope, covers: began_at });
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Ends the recording, and proves that it is complete. Nothing may change `dir` any more.
    pub(super) fn finish(mut self, dir: &Path) -> io::Result<Recording> {
        if fs::metadata(dir).ok().and_then(|metadata| self.inode(&metadata)) != Some(ROOT) {
            return Err(unsupported("removes or replaces its directory; let it work in a subdirectory"));
        }
        self.observe_mappings()?;
        for (info, file) in self.recording.inodes.iter_mut().zip(&self.files) {
            if let InodeInfo::Dir { mode } | InodeInfo::File { mode } = info {
                *mode = file.metadata()?.mode();
            }
        }

        let recorded = Tree::after(&self.recording, &self.disk.after(&[]));
        if let Some(path) = recorded.first_difference(&Tree::read(dir)?) {
            return Err(io::Error::other(format!(
                "the recording does not reproduce `{}`, so a call that cannot be recorded has changed it, or a process \
                 that the program did not start",
                path.display()
            )));
        }
        self.recording.acks.sort_by_key(|ack| ack.position);
        Ok(self.recording)
    }

    fn add_inode(&mut self, file: File, info: InodeInfo) -> io::Result<Inode> {
        let (inode, metadata) = (self.files.len() as Inode, file.metadata()?);
        self.inodes.insert((metadata.dev(), metadata.ino()), inode);
        self.files.push(file);
        self.disk.add_inode(metadata.is_dir());
        self.recording.inodes.push(info);
        Ok(inode)
    }

    /// Returns what really has this name. Only if `may_be_new` is set can that be something unknown.
    fn look_up(&mut self, entry: &Entry, may_be_new: bool) -> io::Result<Option<Inode>> {
        let path = self.real_path(entry.dir).join(&entry.name);
        let metadata = match fs::symlink_metadata(&path) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidFilename) => {
                return Ok(None);
            }
            metadata => metadata?,
        };
        if let Some(inode) = self.inode(&metadata) {
            return Ok(Some(inode));
        }

        let (info, flags) = match metadata.file_type() {
            kind if kind.is_dir() => (InodeInfo::Dir { mode: 0 }, 0),
            kind if kind.is_file() => (InodeInfo::File { mode: 0 }, 0),
            kind if kind.is_symlink() => (InodeInfo::Symlink { target: fs::read_link(&path)?.into() }, libc::O_PATH),
            _ => return Ok(None),
        };
        let name = self.names.path_of(entry);
        if !may_be_new {
            return Err(unsupported(format_args!(
                "renames or links `{}` into its directory from outside, where writes and syncs are not recorded; let it \
                 create its temporary files in the directory",
                name.display()
            )));
        }
        let file = File::options().read(true).custom_flags(flags | libc::O_NOFOLLOW).open(path);
        let file = file.map_err(|error| io::Error::other(format!("cannot open `{}`: {error}", name.display())))?;
        self.add_inode(file, info).map(Some)
    }

    fn observe_entry(&mut self, entry: Entry, may_be_new: bool) -> io::Result<Option<Inode>> {
        let real = self.look_up(&entry, may_be_new)?;
        match (self.disk.find(&entry), real) {
            (recorded, Some(inode)) if recorded != real => self.push(DiskStep::Link { entry, inode }),
            (Some(inode), None) => self.push(DiskStep::Unlink { entry, inode }),
            _ => {}
        }
        Ok(real)
    }

    fn observe_rename(&mut self, from: Entry, to: Entry) -> io::Result<()> {
        match (self.disk.find(&from), self.look_up(&from, false)?) {
            (Some(inode), None) => self.push(DiskStep::Rename { from, to, inode }),
            // The call has failed, or has moved a socket, which may have replaced a file.
            _ => _ = self.observe_entry(to, false)?,
        }
        Ok(())
    }

    fn real_len(&self, inode: Inode) -> io::Result<u64> {
        let bytes = self.files[inode as usize].metadata()?.len();
        if bytes > FILE_BYTES_MAX {
            let name = self.names.path(inode);
            let limit = FILE_BYTES_MAX >> 20;
            return Err(unsupported(format_args!(
                "makes `{}` longer than {limit} MiB; use a smaller one",
                name.display()
            )));
        }
        Ok(bytes)
    }

    fn read(&self, inode: Inode, bytes: Range<u64>) -> io::Result<Vec<u8>> {
        let mut buffer = vec![0; (bytes.end - bytes.start) as usize];
        self.files[inode as usize].read_exact_at(&mut buffer, bytes.start)?;
        Ok(buffer)
    }

    fn push_write(&mut self, inode: Inode, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let data = self.recording.data.len()..self.recording.data.len() + bytes.len();
        if data.end > DATA_BYTES_MAX {
            return Err(unsupported(format_args!("writes more than {} GiB; give it less work", DATA_BYTES_MAX >> 30)));
        }
        self.recording.data.extend_from_slice(bytes);
        self.push(DiskStep::Write { inode, offset, data });
        Ok(())
    }

    fn observe_length(&mut self, inode: Inode) -> io::Result<()> {
        if let InodeInfo::File { .. } = self.info(inode) {
            let bytes = self.real_len(inode)?;
            if bytes != self.disk.visible(inode).len() as u64 {
                self.push(DiskStep::Truncate { inode, bytes });
            }
        }
        Ok(())
    }

    fn observe_write(&mut self, write: &WriteCall, written: u64) -> io::Result<()> {
        let (inode, len) = (write.inode, self.real_len(write.inode)?);
        let offset = write.offset.unwrap_or(len.saturating_sub(written));
        let bytes = offset..offset + written;
        self.push_write(inode, offset, &self.read(inode, bytes.clone())?)?;
        if write.is_synchronous {
            self.push(DiskStep::Sync {
                scope: SyncScope::Inode { inode, bytes, is_data_only: true },
                covers: self.steps(),
            });
        }
        Ok(())
    }

    /// Records each run of changed sectors as a write, and whatever the file has gained as another.
    fn observe_contents(&mut self, inode: Inode) -> io::Result<()> {
        const SECTOR: usize = SECTOR_BYTES as usize;
        const CHUNK: usize = 128 * SECTOR;
        let len = self.real_len(inode)? as usize;
        if len < self.disk.visible(inode).len() {
            self.push(DiskStep::Truncate { inode, bytes: len as u64 });
        }

        let recorded = self.disk.visible(inode);
        let mut runs: Vec<(usize, Vec<u8>)> = Vec::new();
        let mut real = vec![0; CHUNK.min(recorded.len())];
        for (start, chunk) in (0..).step_by(CHUNK).zip(recorded.chunks(CHUNK)) {
            real.truncate(chunk.len());
            self.files[inode as usize].read_exact_at(&mut real, start as u64)?;
            if real == chunk {
                continue;
            }
            for (at, (new, old)) in (start..).step_by(SECTOR).zip(real.chunks(SECTOR).zip(chunk.chunks(SECTOR))) {
                match runs.last_mut() {
                    _ if new == old => {}
                    Some((offset, run)) if *offset + run.len() == at => run.extend_from_slice(new),
                    _ => runs.push((at, new.to_vec())),
                }
            }
        }

        if recorded.len() < len {
            runs.push((recorded.len(), self.read(inode, recorded.len() as u64..len as u64)?));
        }
        for (offset, run) in runs {
            self.push_write(inode, offset as u64, &run)?;
        }
        Ok(())
    }

    /// Collects the writes through shared mappings, which make no system call.
    fn observe_mappings(&mut self) -> io::Result<()> {
        for (mapping, inode) in std::mem::take(&mut self.mapped) {
            self.observe_contents(inode)?;
            // A program that keeps replacing its mapped files would otherwise get slower and slower.
            let is_removed = self.names.has(inode) && self.files[inode as usize].metadata()?.nlink() == 0;
            if !is_removed {
                self.mapped.insert(mapping, inode);
            }
        }
        Ok(())
    }
}

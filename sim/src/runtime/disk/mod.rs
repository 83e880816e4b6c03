//! [`SimDisk`]: a simulated disk with fault injection, on which only synced data is guaranteed to survive.
//!
//! Fibers access it through [`Disk`] and [`DiskFile`]. The harness can access it too, in which case operations neither
//! fail nor count. It provides exactly the POSIX guarantees:
//! - a file's bytes and length survive a power loss after a successful sync of the file that began after the write;
//! - a ranged sync ([`DiskFile::sync_before`]) covers only the bytes before its end;
//! - a directory entry survives after a successful sync of its directory that began after the change;
//! - everything else may be lost, kept, torn or reordered, in 512-byte sectors, depending on the [`Loss`](crate::Loss).
//!   A write never corrupts adjacent durable bytes (powersafe overwrite);
//! - a rename keeps the old name or the new one;
//! - a failed file sync marks pages clean without making them durable. The process can still read them, but no later
//!   sync writes them, and they may be evicted from the page cache at a restart or on request. A failed directory sync
//!   writes some of the changes and leaves the rest for the next sync;
//! - handles and held directories follow inodes across rename and remove. A process crash keeps the page cache and
//!   releases locks.
//!
//! **Each operation** begins and ends with a switch point, where the scheduler may switch threads. In between, it gets
//! its index in the fault plan and its latency, and then takes effect, subject to faults. The process may crash just
//! before or after the effect. A sync covers only writes issued before it started, and other fibers keep running while
//! it is in progress.
//!
//! Sources: Pillai et al., "All File Systems Are Not Created Equal"; Rebello et al., "Can Applications Recover from
//! fsync Failures?"; SQLite's "Atomic Commit" on powersafe overwrite; TigerBeetle's `testing/storage.zig`.

mod change;
mod crash;
#[cfg(feature = "turmoil")]
mod dirs;
mod held;
mod intercept;
#[cfg(all(feature = "record", target_os = "linux"))]
pub(crate) mod recorded;
mod state;
mod targeted_faults;
#[cfg(test)]
mod tests;
mod unsynced;

pub(crate) use crash::failed_sync_evicts;
pub(crate) use intercept::{Interceptor, Slowdown};
pub use intercept::{deny_space_to_jobs, intercept_disk_write, slow_engine_threads};
pub use state::DiskState;
pub use state::FileContent;
pub use targeted_faults::DATA_DIR;
pub use targeted_faults::{Harm, Spell, cast, delay_syncs, delayed_syncs, harm, harm_text, harmed_files};
pub(crate) use unsynced::Unsynced;

use crate::base::chooser::roll;
use crate::base::trace::{Event, mix};
use crate::fault::{At, Fault};
use crate::runtime::exemptions::{Cause, Lasts, Nodes, add_exemption};
use crate::runtime::scheduler::{Process, Reason};
use crate::runtime::survey::DiskOp;
use crate::runtime::tasks::refuse_blocking;
use crate::runtime::world::{Caller, World, caller, outside_error};
use aidb::env::{DirEntry, Disk, DiskFile, OpenMode, SyncKind};
use aidb_engine::base::hash::hash64;
use std::cell::RefCell;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::{AtomicU32, Ordering};

/// Native error codes, so that applications see the same error kinds as on a real disk.
const EIO: i32 = if cfg!(windows) { 1117 } else { 5 };
const EBADF: i32 = if cfg!(windows) { 6 } else { 9 };
const ENOSPC: i32 = if cfg!(windows) { 112 } else { 28 };

fn io_error() -> io::Error {
    io::Error::from_raw_os_error(EIO)
}

fn no_space() -> io::Error {
    io::Error::from_raw_os_error(ENOSPC)
}

/// Returns the error number to record in the trace. Linux's numbers are used everywhere, so that hashes are portable.
fn portable_errno(error: &io::Error) -> i32 {
    match error.raw_os_error() {
        Some(EIO) => 5,
        Some(EBADF) => 9,
        Some(ENOSPC) => 28,
        _ => error.kind() as i32 + 1000,
    }
}

fn process_dead_error() -> io::Error {
    io::Error::other("the process is gone")
}

/// Returns the current world, provided that the caller is allowed to perform disk I/O.
fn live_world() -> io::Result<Rc<World>> {
    match caller() {
        Caller::Outside => Err(outside_error()),
        Caller::Dying => Err(process_dead_error()),
        Caller::Task(_) => refuse_blocking(),
        Caller::Body(world) | Caller::Fiber(world, _) => Ok(world),
    }
}

/// Hashes `path` with slashes as separators, so that a run has the same hash on every system.
fn hash_path(path: &Path) -> u64 {
    if cfg!(windows) {
        return hash64(path.to_string_lossy().replace('\\', "/").as_bytes(), 0);
    }
    hash64(path.as_os_str().as_encoded_bytes(), 0)
}

/// Hashes a write for the trace. A short service test writes mostly preallocated zeros, which are cheaper to recognize
/// than to hash.
fn hash_write(world: &World, bytes: &[u8], offset: u64) -> u64 {
    match bytes {
        [0, rest @ ..] if world.core.borrow().faults.is_service && bytes.starts_with(rest) => {
            mix(offset, bytes.len() as u64)
        }
        _ => hash64(bytes, offset),
    }
}

/// A simulated disk with POSIX durability guarantees. On power loss, unsynced writes and directory changes may be lost,
/// kept, torn or reordered. A process crash preserves the page cache.
#[derive(Clone, Debug)]
pub struct SimDisk {
    pub(crate) process: Process,
    held: held::HeldDirs,
}

/// An open file on a [`SimDisk`].
#[derive(Debug)]
pub(crate) struct SimFile {
    inode: u32,
    process: Process,
    writable: bool,
    /// How many of the file's failed syncs this handle has reported, or that came before it was opened.
    known_sync_failures: AtomicU32,
}

/// A directory lock on a [`SimDisk`], which is released when this value is dropped or its process dies.
#[derive(Debug)]
struct SimDirLock {
    inode: u32,
    process: Process,
}

/// Identifies a mutating operation for fault injection.
struct Mutation {
    process: Process,
    /// The operation index, or `None` in the test body, where no operation fails.
    io: Option<u64>,
}

impl Mutation {
    fn disk<'w>(&self, world: &'w World) -> &'w RefCell<DiskState> {
        world.disk(self.process)
    }

    /// Returns whether the test has filled the disk.
    fn is_filled(&self, world: &World) -> bool {
        world.core.borrow().now_ns < world.machines.borrow_mut().get(self.process.node).disk_full_until_ns
    }

    /// Returns whether the disk is full in a way that a store recovers from: every write fails, but no sync does.
    fn rejects_only_writes(&self, world: &World) -> bool {
        world.core.borrow().faults.is_service && self.is_filled(world)
    }

    /// Returns a salt for the failure if the disk is full during this operation.
    fn no_space(&self, world: &World) -> Option<u64> {
        let io = self.io?;
        if self.is_filled(world) {
            // With this salt, every operation that can run out of space does.
            return Some(0);
        }
        let is_denied = world.is_job_without_space();
        let salt = world.core.borrow_mut().faults.no_space(io, is_denied)?;
        // A full-disk fault affects every node, not only the one it first fired on.
        add_exemption(Cause::DiskError, Nodes::One(self.process.node), Lasts::UntilRestart);
        Some(salt)
    }
}

impl World {
    /// Counts a disk operation, blocks fiber `me` for its latency, and returns the operation's index.
    fn begin_op(&self, me: u32) -> u64 {
        let (op, delay) = {
            let mut core = self.core.borrow_mut();
            let op = core.faults.ops;
            core.faults.ops += 1;
            let delay = core.faults.delay_ns(op);
            core.trace_faults();
            (op, delay)
        };
        if delay > 0 {
            self.block_for(me, delay, Reason::Disk);
        }
        op
    }

    fn trace_result<T>(&self, result: io::Result<T>) -> io::Result<T> {
        self.core.borrow_mut().trace_faults();
        if let Err(error) = &result {
            let kind = portable_errno(error);
            self.core.borrow_mut().event_named(Event::DiskError, kind as u64, 0, || error.to_string());
            self.record_error_exemption(error);
        }
        result
    }

    /// Records an exemption if the disk caused the error. Exceeding a quota outside the data directory grants none.
    fn record_error_exemption(&self, error: &io::Error) {
        let Some(me) = self.running() else { return };
        let node = self.core.borrow().threads[me as usize].node;
        let has_quota = self.disks[usize::from(node)].borrow().quota.is_some_and(|(dir, _)| dir != DATA_DIR);
        if error.raw_os_error() == Some(EIO) || (error.raw_os_error() == Some(ENOSPC) && !has_quota) {
            let now_ns = self.core.borrow().now_ns;
            self.machines.borrow_mut().get(node).disk_errors_ns.get_or_insert((now_ns, now_ns)).1 = now_ns;
            self.machines.borrow_mut().get(node).has_io_error |= error.raw_os_error() == Some(EIO);
            add_exemption(Cause::DiskError, Nodes::One(node), Lasts::UntilRestart);
        }
    }
}

/// Runs a mutating operation that takes effect entirely after its latency.
#[track_caller]
fn mutate<T>(process: Process, op: DiskOp, effect: impl FnOnce(&World, &Mutation) -> io::Result<T>) -> io::Result<T> {
    mutate_in_two_steps(process, op, |_, _| Ok(()), |world, (), mutation| effect(world, mutation))
}

/// Runs a mutating operation, calling `begin` before its latency and `effect` afterwards.
#[track_caller]
fn mutate_in_two_steps<T, B>(
    process: Process,
    op: DiskOp,
    begin: impl FnOnce(&World, Option<u32>) -> io::Result<B>,
    effect: impl FnOnce(&World, B, &Mutation) -> io::Result<T>,
) -> io::Result<T> {
    match caller() {
        Caller::Outside => Err(outside_error()),
        Caller::Dying => Err(process_dead_error()),
        Caller::Task(_) => refuse_blocking(),
        Caller::Body(world) => {
            let prepared = begin(&world, None)?;
            effect(&world, prepared, &Mutation { process, io: None })
        }
        Caller::Fiber(world, me) => {
            if !world.core.borrow().runs(process) {
                return Err(process_dead_error());
            }
            world.survey_call_site(me);
            world.switch_point(me);
            world.yield_to_interceptor(process.node, me);
            let (io, crash) = world.core.borrow_mut().faults.begin_io();
            let prepared = world.trace_result(begin(&world, Some(me)))?;
            world.begin_op(me);
            let point = world.begin_disk_point(process, io, op);
            if let Some(fault) = crash.filter(|fault| !fault.crashes_after_operation()) {
                world.crash_now(At::Io(io), fault);
            }

            let result = world.trace_result(effect(&world, prepared, &Mutation { process, io: Some(io) }));
            if let Some(point) = point {
                world.end_disk_point(point);
            }
            if let Some(fault) = crash {
                world.crash_now(At::Io(io), fault);
            }
            world.switch_point(me);
            result
        }
    }
}

/// Lets other fibers run during a sync, even if the disk is configured with no latency.
fn yield_during_sync(world: &World, me: Option<u32>) {
    if let Some(me) = me {
        world.switch_point(me);
    }
}

/// Runs a read-only operation. `effect` receives the operation index, or `None` outside a simulated thread.
#[track_caller]
fn read_only_op<T>(process: Process, effect: impl FnOnce(&World, Option<u64>) -> io::Result<T>) -> io::Result<T> {
    match caller() {
        Caller::Outside => Err(outside_error()),
        Caller::Dying => Err(process_dead_error()),
        Caller::Task(world) => {
            world.admit_task();
            effect(&world, None)
        }
        Caller::Body(world) => effect(&world, None),
        Caller::Fiber(world, me) => {
            if !world.core.borrow().runs(process) {
                return Err(process_dead_error());
            }
            world.survey_call_site(me);
            world.switch_point(me);
            let op = world.begin_op(me);
            let result = world.trace_result(effect(&world, Some(op)));
            world.switch_point(me);
            result
        }
    }
}

impl SimDisk {
    pub(crate) fn new(process: Process) -> SimDisk {
        SimDisk { process, held: None }
    }

    #[track_caller]
    pub(crate) fn open_file(&self, path: &Path, mode: OpenMode) -> io::Result<SimFile> {
        if mode == OpenMode::CreateNew {
            let inode = self.change(Event::Open, (path, None), true, |disk| disk.create(&self.resolve(disk, path)?))?;
            return Ok(self.file(inode, true, 0));
        }
        read_only_op(self.process, |world, _| {
            let present_path = self.resolve(&world.disk(self.process).borrow(), path)?;
            let inode = world.disk(self.process).borrow_mut().open(&present_path)?;
            world.disk(self.process).borrow_mut().targeted_faults.note_read(inode, 0..0, world.core.borrow().now_ns);
            let describe = || path.display().to_string();
            world.core.borrow_mut().event_named(Event::Open, u64::from(inode), mode as u64, describe);
            let sync_failures = world.disk(self.process).borrow_mut().file_mut(inode).sync_failures;
            Ok(self.file(inode, mode != OpenMode::Read, sync_failures))
        })
    }

    fn file(&self, inode: u32, writable: bool, sync_failures: u32) -> SimFile {
        SimFile { inode, process: self.process, writable, known_sync_failures: AtomicU32::new(sync_failures) }
    }

    #[track_caller]
    #[doc(hidden)]
    pub fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.change(Event::Remove, (dir, None), false, |disk| disk.remove_dir(&self.resolve(disk, dir)?)).map(drop)
    }

    /// Applies a directory mutation, which may fail on a full disk if `needs_space` is set.
    #[track_caller]
    fn change(
        &self,
        event: Event,
        (first, second): (&Path, Option<&Path>),
        needs_space: bool,
        change: impl FnOnce(&mut DiskState) -> io::Result<u32>,
    ) -> io::Result<u32> {
        let op = if needs_space { DiskOp::Create } else { DiskOp::Infallible };
        mutate(self.process, op, |world, mutation| {
            if needs_space && mutation.no_space(world).is_some_and(|salt| salt.is_multiple_of(2)) {
                return Err(no_space());
            }
            let inode = change(&mut world.disk(self.process).borrow_mut())?;
            let names = mix(hash_path(first), second.map_or(0, hash_path));
            world.core.borrow_mut().event_named(event, u64::from(inode), names, || match second {
                Some(second) => format!("{} -> {}", first.display(), second.display()),
                None => first.display().to_string(),
            });
            Ok(inode)
        })
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<aidb_env::File> {
        Ok(Box::new(self.open_file(path, mode)?))
    }

    #[track_caller]
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let rename = |disk: &mut DiskState| disk.rename(&self.resolve(disk, from)?, &self.resolve(disk, to)?);
        self.change(Event::Rename, (from, Some(to)), false, rename).map(drop)
    }

    #[track_caller]
    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let link = |disk: &mut DiskState| disk.link(&self.resolve(disk, from)?, &self.resolve(disk, to)?);
        self.change(Event::Link, (from, Some(to)), true, link).map(drop)
    }

    #[track_caller]
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.change(Event::Remove, (path, None), false, |disk| disk.remove(&self.resolve(disk, path)?)).map(drop)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        read_only_op(self.process, |world, _| {
            let disk = world.disk(self.process).borrow();
            let (inode, entries) = disk.list(&self.resolve(&disk, dir)?)?;
            let describe = || dir.display().to_string();
            world.core.borrow_mut().event_named(Event::List, u64::from(inode), entries.len() as u64, describe);
            Ok(entries)
        })
    }

    #[track_caller]
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut missing = Vec::new();
        for ancestor in dir.ancestors() {
            let present_path = self.resolve(&live_world()?.disk(self.process).borrow(), ancestor)?;
            if live_world()?.disk(self.process).borrow().is_dir(&present_path)? {
                if let Some(parent) = present_path.parent() {
                    self.sync_dir(parent)?;
                }
                break;
            }
            missing.push(ancestor);
        }

        for dir in missing.into_iter().rev() {
            match self.change(Event::MakeDir, (dir, None), true, |disk| disk.make_dir(&self.resolve(disk, dir)?)) {
                // `AlreadyExists` only means that another thread created the directory first.
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
            if let Err(error) = self.sync_dir(dir.parent().unwrap_or(Path::new("/"))) {
                self.remove_dir(dir)?;
                return Err(error);
            }
        }
        Ok(())
    }

    #[track_caller]
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        mutate_in_two_steps(
            self.process,
            DiskOp::Sync,
            |world, me| {
                let present_path = self.resolve(&world.disk(self.process).borrow(), dir)?;
                let prepared = world.disk(self.process).borrow_mut().begin_sync_dir(&present_path)?;
                yield_during_sync(world, me);
                Ok(prepared)
            },
            |world, (inode, until), mutation| sync_effect(world, (inode, until), u64::MAX, mutation, Event::SyncDir),
        )
    }

    #[track_caller]
    fn lock_dir(&self, dir: &Path) -> io::Result<aidb_env::DirLock> {
        let inode = self.change(Event::LockDir, (dir, None), false, |disk| {
            let inode = disk.lock_dir(&self.resolve(disk, dir)?)?;
            self.note_locked(disk, dir, inode)?;
            Ok(inode)
        })?;
        Ok(Box::new(SimDirLock { inode, process: self.process }))
    }

    fn free_space(&self, dir: &Path) -> io::Result<u64> {
        read_only_op(self.process, |world, _| {
            let disk = world.disk(self.process).borrow();
            disk.is_dir(dir)?;
            let capacity = world.core.borrow().faults.config.capacity_bytes;
            Ok(capacity.map_or(1 << 40, |capacity| capacity.saturating_sub(disk.used_bytes())))
        })
    }

    fn hold_dir(&self, dir: &Path) -> io::Result<Option<std::sync::Arc<dyn Disk>>> {
        Ok(Some(std::sync::Arc::new(self.holding(dir)?)))
    }

    fn share_held_dirs(&self) {
        self.share_held();
    }

    fn check_dirs(&self) -> io::Result<()> {
        self.check_present(None)
    }

    fn check_file(&self, file: &aidb_env::File, path: &Path, _end: u64) -> io::Result<()> {
        let file: &SimFile = (&**file as &dyn std::any::Any).downcast_ref().ok_or(io::ErrorKind::CrossesDevices)?;
        self.check_present(Some((path, file.inode)))
    }
}

/// Completes a file or directory sync that covers changes up to `until` and bytes before `end`, unless a fault makes
/// it fail.
fn sync_effect(
    world: &World,
    (inode, until): (u32, u64),
    end: u64,
    mutation: &Mutation,
    event: Event,
) -> io::Result<()> {
    if let Some(io) = mutation.io {
        let fault = world.core.borrow_mut().faults.sync_fail(io);
        let is_requested = std::mem::take(&mut world.machines.borrow_mut().get(mutation.process.node).fails_next_sync);
        let failure = match fault {
            _ if is_requested => Some((io, io_error())),
            Some(Fault::SyncFail { no_space: full, salt }) => Some((salt, if full { no_space() } else { io_error() })),
            _ if mutation.rejects_only_writes(world) => None,
            // With delayed allocation, a full disk may not be reported until the sync.
            _ => mutation.no_space(world).filter(|salt| salt.is_multiple_of(4)).map(|salt| (salt, no_space())),
        };
        if let Some((salt, error)) = failure {
            mutation.disk(world).borrow_mut().fail_sync(inode, until, salt);
            world.machines.borrow_mut().get(mutation.process.node).has_io_error = true;
            return Err(error);
        }
    }

    let count = mutation.disk(world).borrow_mut().sync_range(inode, until, 0..end);
    let mut core = world.core.borrow_mut();
    core.event_named(event, u64::from(inode), count, || mutation.disk(world).borrow().path_of(inode));
    Ok(())
}

impl SimFile {
    /// Writes at `offset`, or else appends atomically. Returns the offset of the write.
    #[track_caller]
    pub(crate) fn write_at_or_end(&self, bytes: &[u8], offset: Option<u64>) -> io::Result<u64> {
        if !self.writable {
            return Err(io::Error::from_raw_os_error(EBADF));
        }
        mutate(self.process, DiskOp::Write, |world, mutation| {
            world.delay_by(Spell::WritesCrawl, self.process, self.inode);
            let offset = offset.unwrap_or_else(|| mutation.disk(world).borrow().file_bytes(self.inode));
            let (written_len, error) = self.writable_bytes(world, bytes.len() as u64, offset, mutation);
            let written = &bytes[..written_len as usize];
            world.disk(self.process).borrow_mut().write(self.inode, offset, written);
            let hash = hash_write(world, written, offset);
            world.core.borrow_mut().event_named(Event::Write, u64::from(self.inode), hash, || {
                format!("{} {written_len} bytes at {offset}", mutation.disk(world).borrow().path_of(self.inode))
            });
            error.map_or(Ok(offset), Err)
        })
    }

    /// Returns how many bytes can be written at `offset`, and the error to report if the write fails.
    fn writable_bytes(&self, world: &World, bytes: u64, offset: u64, mutation: &Mutation) -> (u64, Option<io::Error>) {
        let Some(io) = mutation.io else { return (bytes, None) };
        let fail = world.core.borrow_mut().faults.write_fail(io);
        if let Some(salt) = fail {
            return (salt % (bytes + 1), Some(io_error()));
        }
        if !world.disk(self.process).borrow_mut().take_quota(self.inode, offset + bytes) {
            return (0, Some(no_space()));
        }

        let disk = world.disk(self.process).borrow();
        let growth = (offset + bytes).saturating_sub(disk.file_bytes(self.inode));
        let copy_on_write = world.core.borrow().faults.config.copy_on_write || mutation.rejects_only_writes(world);
        if growth == 0 && !copy_on_write {
            return (bytes, None);
        }
        if let Some(salt) = mutation.no_space(world) {
            let missing = if copy_on_write { bytes } else { growth.min(bytes) };
            return (bytes - missing + salt % missing.max(1), Some(no_space()));
        }

        let capacity = world.core.borrow().faults.config.capacity_bytes;
        let free = capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(disk.used_bytes()));
        if growth <= free { (bytes, None) } else { (bytes.saturating_sub(growth - free), Some(no_space())) }
    }
}

impl DiskFile for SimFile {
    #[track_caller]
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_at_or_end(bytes, Some(offset)).map(drop)
    }

    #[track_caller]
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        read_only_op(self.process, |world, op| {
            world.delay_by(Spell::ReadsHang, self.process, self.inode);
            let wanted = bytes.len();
            let available =
                world.disk(self.process).borrow().file_bytes(self.inode).saturating_sub(offset).min(wanted as u64)
                    as usize;
            let fault = if available == 0 { None } else { op.and_then(|op| world.core.borrow_mut().faults.read(op)) };
            let now_ns = world.core.borrow().now_ns;
            let mut count = available;

            match fault {
                Some(Fault::ReadShort { salt }) => count = 1 + (salt % available as u64) as usize,
                Some(Fault::ReadError { sticky }) => {
                    world.disk(self.process).borrow_mut().targeted_faults.note_read_error(sticky, now_ns);
                    if sticky {
                        world.disk(self.process).borrow_mut().mark_bad(self.inode, offset, available as u64);
                    }
                    return Err(io_error());
                }
                _ => {}
            }

            world.disk(self.process).borrow_mut().targeted_faults.note_read(
                self.inode,
                offset..offset + count as u64,
                now_ns,
            );
            if op.is_some() && world.disk(self.process).borrow().is_bad(self.inode, offset, count as u64) {
                world.disk(self.process).borrow_mut().targeted_faults.note_bad_sector(now_ns);
                return Err(io_error());
            }

            world.disk(self.process).borrow().read(self.inode, offset, &mut bytes[..count]);
            world.disk(self.process).borrow_mut().file_mut(self.inode).read_bytes += count as u64;
            if op.is_some() && world.inject_read_fault(self.process, self.inode, &mut bytes[..count]) {
                return Err(io_error());
            }

            let disk = world.disk(self.process).borrow();
            let site = mix(offset, count as u64);
            world.core.borrow_mut().event_named(Event::Read, u64::from(self.inode), site, || {
                format!("{} {count} of {wanted} bytes at {offset}", disk.path_of(self.inode))
            });
            Ok(count)
        })
    }

    #[track_caller]
    fn sync(&self, _kind: SyncKind) -> io::Result<()> {
        self.sync_before(u64::MAX)
    }

    #[track_caller]
    fn sync_before(&self, end: u64) -> io::Result<()> {
        mutate_in_two_steps(
            self.process,
            DiskOp::Sync,
            |world, me| {
                let prepared = world.disk(self.process).borrow_mut().begin_sync(self.inode);
                world.delay_sync(self.process, me);
                yield_during_sync(world, me);
                Ok((self.inode, prepared))
            },
            |world, prepared, mutation| {
                let synced = sync_effect(world, prepared, end, mutation, Event::Sync);
                let failures = mutation.disk(world).borrow_mut().file_mut(self.inode).sync_failures;
                let is_known = self.known_sync_failures.swap(failures, Ordering::Relaxed) == failures;
                synced.and_then(|()| if is_known { Ok(()) } else { Err(io_error()) })
            },
        )
    }

    #[track_caller]
    fn truncate(&self, bytes: u64) -> io::Result<()> {
        if !self.writable {
            return Err(io::Error::from_raw_os_error(EBADF));
        }
        mutate(self.process, DiskOp::Write, |world, mutation| {
            let len = world.disk(self.process).borrow().file_bytes(self.inode);
            // Extending a file is all-or-nothing.
            if bytes > len
                && let (_, Some(error)) = self.writable_bytes(world, bytes - len, len, mutation)
            {
                return Err(error);
            }
            world.disk(self.process).borrow_mut().truncate(self.inode, bytes);
            world.core.borrow_mut().event_named(Event::Truncate, u64::from(self.inode), bytes, || {
                format!("{} to {bytes} bytes", world.disk(self.process).borrow().path_of(self.inode))
            });
            Ok(())
        })
    }

    /// Starting a read takes no time and cannot fail, so this is neither a switch point nor an operation of the fault
    /// plan. In a world or on a machine with cold reads, three quarters of all ranges are never in the page cache.
    fn prefetch(&self, from: u64, _to: u64) -> bool {
        let is_cold = crate::runtime::world::current().is_some_and(|world| {
            world.knobs.has_cold_reads() || world.machines.borrow_mut().get(self.process.node).has_cold_reads
        });
        !is_cold || roll(u64::from(self.inode), "disk.is_cached", from).is_multiple_of(4)
    }

    fn evict(&self, from: u64, to: u64) {
        if let Ok(world) = live_world() {
            world.disk(self.process).borrow_mut().evict(self.inode, from..to);
        }
    }

    fn len(&self) -> io::Result<u64> {
        Ok(live_world()?.disk(self.process).borrow().file_bytes(self.inode))
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        if let Some(world) = crate::runtime::world::current()
            && let Ok(mut disk) = world.disk(self.process).try_borrow_mut()
        {
            disk.close(self.inode, self.process.incarnation);
        }
    }
}

impl Drop for SimDirLock {
    fn drop(&mut self) {
        if let Some(world) = crate::runtime::world::current()
            && let Ok(mut disk) = world.disk(self.process).try_borrow_mut()
        {
            disk.unlock_dir(self.inode, self.process.incarnation);
        }
    }
}

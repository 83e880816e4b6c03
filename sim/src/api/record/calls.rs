//! [`Call`]: what a system call may do to the recorded directory.
//!
//! A call is decoded when it begins, but only to learn where to look. What it has done is read from the directory when
//! it ends, so flags, short writes and failures need no imitation.

use super::AckTime;
use super::observer::Observer;
use super::tracee::{Syscall, Tracee, install_filter, tell_tracer};
use crate::runtime::disk::recorded::{ALL_BYTES, Entry, Inode, SyncScope};
use libc::{AT_FDCWD, c_int, c_long};
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;
use std::{fs, io};

/// A write to one of these invalid descriptors is an acknowledgement.
const ACK_NOW: c_int = -0x0a1d_b001;
const ACK_LAST_REPLY: c_int = -0x0a1d_b002;
/// The `ioctl` requests that make one file share the blocks of another.
const CLONE_REQUESTS: [u32; 2] = [0x4004_9409, 0x4020_940d];
/// `libc` lacks these numbers for some AArch64 targets.
const SYS_RENAMEAT: c_long = if cfg!(target_arch = "x86_64") { 264 } else { 38 };
const SYS_SYNC_FILE_RANGE: c_long = if cfg!(target_arch = "x86_64") { 277 } else { 84 };
/// The kernel follows no more symbolic links than this.
const SYMLINKS_MAX: usize = 40;

/// Asynchronous I/O has no system call at which its effect could be observed.
const REFUSED: [c_long; 2] = [libc::SYS_io_uring_setup, libc::SYS_io_setup];

pub(super) enum Call {
    /// May create something under this name, or change the length of what is there.
    Create(Entry),
    /// May create a file without a name, and return its descriptor.
    CreateUnnamed,
    /// May remove this name, or make it refer to something that exists.
    Relink(Entry),
    Rename(Entry, Entry),
    Write(WriteCall),
    Resize(Inode),
    /// May change any bytes of the file.
    Rewrite(Inode),
    /// May map the file for writing, and return the address.
    Map(Inode),
    Sync(Vec<SyncScope>),
    Writeback(Inode),
    Ack(String, AckTime),
    /// Writes to a socket or a pipe.
    Send,
    /// The text continues "the program ...".
    Unsupported(&'static str),
}

pub(super) struct WriteCall {
    pub(super) inode: Inode,
    /// `None` if it appends.
    pub(super) offset: Option<u64>,
    pub(super) is_synchronous: bool,
    /// True if it may wait for data from another thread.
    may_block: bool,
}

impl Call {
    /// Returns true if no other change may run at the same time, because their effects could not be told apart.
    pub(super) fn is_exclusive(&self) -> bool {
        match self {
            Call::Write(write) => !write.may_block,
            Call::Create(_) | Call::CreateUnnamed | Call::Relink(_) | Call::Rename(..) => true,
            Call::Resize(_) | Call::Rewrite(_) => true,
            _ => false,
        }
    }

    pub(super) fn may_create(&self) -> bool {
        matches!(self, Call::Create(_) | Call::CreateUnnamed)
    }
}

pub(super) fn send_ack(json: &[u8], time: AckTime) {
    tell_tracer(if matches!(time, AckTime::Now) { ACK_NOW } else { ACK_LAST_REPLY }, json);
}

/// Makes this process stop for its tracer at every call that [`decode`] knows.
pub(super) fn stop_at_calls() -> io::Result<()> {
    install_filter(&Vec::from_iter(decoders().map(|(number, _)| *number)), &REFUSED)
}

/// Returns `None` if the call does not concern the directory.
pub(super) fn decode(thread: Tracee, syscall: &Syscall, observer: &Observer) -> Option<Call> {
    if !syscall.is_native() {
        return Some(Call::Unsupported("runs code for another architecture, such as a 32-bit binary"));
    }
    let (_, decoder) = decoders().find(|(number, _)| *number == syscall.value)?;
    decoder(&Arguments { thread, values: syscall.args, observer })
}

type Decoder = (c_long, fn(&Arguments<'_>) -> Option<Call>);

fn decoders() -> impl Iterator<Item = &'static Decoder> {
    DECODERS.iter().chain(LEGACY_DECODERS)
}

/// The numbers in the closures are the positions of arguments.
const DECODERS: &[Decoder] = &[
    (libc::SYS_write, |args| args.ack().or_else(|| args.write(0, None, 0))),
    (libc::SYS_writev, |args| args.write(0, None, 0)),
    (libc::SYS_pwrite64, |args| args.write(0, Some(args.values[3]), 0)),
    (libc::SYS_pwritev, |args| args.write(0, Some(args.values[3]), 0)),
    (libc::SYS_pwritev2, |args| args.write(0, Some(args.values[3]).filter(|at| *at != u64::MAX), args.int(5))),
    (libc::SYS_copy_file_range, |args| args.copy(2, args.values[3])),
    (libc::SYS_splice, |args| args.copy(2, args.values[3])),
    (libc::SYS_sendfile, |args| args.copy(0, 0)),
    (libc::SYS_sendto, |_| Some(Call::Send)),
    (libc::SYS_sendmsg, |_| Some(Call::Send)),
    (libc::SYS_sendmmsg, |_| Some(Call::Send)),
    (libc::SYS_ftruncate, |args| args.file(0).map(Call::Resize)),
    (libc::SYS_truncate, |args| args.open(args.path(0)?, libc::O_TRUNC)),
    (libc::SYS_fallocate, |args| {
        args.file(0).map(if args.int(1) & !libc::FALLOC_FL_KEEP_SIZE == 0 { Call::Resize } else { Call::Rewrite })
    }),
    (libc::SYS_ioctl, |args| {
        CLONE_REQUESTS.contains(&(args.int(1) as u32)).then(|| args.file(0).map(Call::Rewrite))?
    }),
    (libc::SYS_mmap, |args| args.map()),
    (libc::SYS_fsync, |args| args.sync(false)),
    (libc::SYS_fdatasync, |args| args.sync(true)),
    (SYS_SYNC_FILE_RANGE, |args| args.file(0).map(Call::Writeback)),
    (libc::SYS_msync, |args| args.sync_mapping()),
    (libc::SYS_sync, |_| Some(Call::Sync(vec![SyncScope::Everything]))),
    (libc::SYS_syncfs, |args| {
        let is_same = args.observer.is_on_same_device(&args.thread.metadata(args.int(0))?);
        is_same.then(|| Call::Sync(vec![SyncScope::Everything]))
    }),
    (libc::SYS_openat, |args| args.open(args.path_at(0)?, args.int(2))),
    (libc::SYS_openat2, |args| args.open(args.path_at(0)?, args.thread.read_u64(args.values[2])? as c_int)),
    (libc::SYS_mkdirat, |args| args.entry(args.path_at(0)).map(Call::Create)),
    (libc::SYS_mknodat, |args| args.entry(args.path_at(0)).map(Call::Create)),
    (libc::SYS_symlinkat, |args| args.entry(args.path_at(1)).map(Call::Create)),
    (libc::SYS_linkat, |args| args.entry(args.path_at(2)).map(Call::Relink)),
    (libc::SYS_unlinkat, |args| args.entry(args.path_at(0)).map(Call::Relink)),
    (SYS_RENAMEAT, |args| args.rename(args.path_at(0), args.path_at(2))),
    (libc::SYS_renameat2, |args| {
        let call = args.rename(args.path_at(0), args.path_at(2))?;
        let is_exchange = args.int(4) as u32 & libc::RENAME_EXCHANGE != 0;
        Some(if is_exchange { Call::Unsupported("calls renameat2 with RENAME_EXCHANGE") } else { call })
    }),
];

#[cfg(target_arch = "x86_64")]
const LEGACY_DECODERS: &[Decoder] = &[
    (libc::SYS_open, |args| args.open(args.path(0)?, args.int(1))),
    (libc::SYS_creat, |args| args.open(args.path(0)?, libc::O_CREAT)),
    (libc::SYS_mkdir, |args| args.entry(args.path(0)).map(Call::Create)),
    (libc::SYS_mknod, |args| args.entry(args.path(0)).map(Call::Create)),
    (libc::SYS_symlink, |args| args.entry(args.path(1)).map(Call::Create)),
    (libc::SYS_link, |args| args.entry(args.path(1)).map(Call::Relink)),
    (libc::SYS_unlink, |args| args.entry(args.path(0)).map(Call::Relink)),
    (libc::SYS_rmdir, |args| args.entry(args.path(0)).map(Call::Relink)),
    (libc::SYS_rename, |args| args.rename(args.path(0), args.path(1))),
];
#[cfg(not(target_arch = "x86_64"))]
const LEGACY_DECODERS: &[Decoder] = &[];

struct Arguments<'a> {
    thread: Tracee,
    values: [u64; 6],
    observer: &'a Observer,
}

impl Arguments<'_> {
    fn int(&self, at: usize) -> c_int {
        self.values[at] as c_int
    }

    fn path(&self, at: usize) -> Option<PathBuf> {
        self.thread.path(AT_FDCWD, self.values[at])
    }

    /// Returns the path that is given by a directory descriptor and the argument after it.
    fn path_at(&self, at: usize) -> Option<PathBuf> {
        self.thread.path(self.int(at), self.values[at + 1])
    }

    fn entry(&self, path: Option<PathBuf>) -> Option<Entry> {
        let path = path?;
        let parent = fs::metadata(path.parent()?).ok().filter(fs::Metadata::is_dir)?;
        Some(Entry { dir: self.observer.inode(&parent)?, name: path.file_name()?.to_owned() })
    }

    fn file(&self, at: usize) -> Option<Inode> {
        self.observer.inode(&self.thread.metadata(self.int(at)).filter(fs::Metadata::is_file)?)
    }

    fn ack(&self) -> Option<Call> {
        let time = match self.int(0) {
            ACK_NOW => AckTime::Now,
            ACK_LAST_REPLY => AckTime::LastReply,
            _ => return None,
        };
        let json = self.thread.read(self.values[1], self.values[2] as usize).and_then(|it| String::from_utf8(it).ok());
        Some(json.map_or(Call::Unsupported("keeps its memory from being read"), |json| Call::Ack(json, time)))
    }

    /// `offset` is `None` for the descriptor's position, and `flags` are those of `pwritev2`.
    fn write(&self, descriptor_at: usize, offset: Option<u64>, flags: c_int) -> Option<Call> {
        let metadata = self.thread.metadata(self.int(descriptor_at))?;
        if metadata.file_type().is_socket() || metadata.file_type().is_fifo() {
            return Some(Call::Send);
        }
        let inode = self.observer.inode(&Some(metadata).filter(fs::Metadata::is_file)?)?;
        let file = self.thread.open_file(self.int(descriptor_at))?;
        let appends = file.flags & libc::O_APPEND != 0 || flags & libc::RWF_APPEND != 0;
        Some(Call::Write(WriteCall {
            inode,
            offset: (!appends).then_some(offset.unwrap_or(file.position)),
            // `O_SYNC` includes the bit of `O_DSYNC`.
            is_synchronous: file.flags & libc::O_DSYNC != 0 || flags & (libc::RWF_DSYNC | libc::RWF_SYNC) != 0,
            may_block: false,
        }))
    }

    /// Decodes a write from another descriptor, whose offset is stored at `offset_address` unless that is null.
    fn copy(&self, descriptor_at: usize, offset_address: u64) -> Option<Call> {
        let offset = if offset_address == 0 { None } else { Some(self.thread.read_u64(offset_address)?) };
        match self.write(descriptor_at, offset, 0)? {
            Call::Write(write) => Some(Call::Write(WriteCall { may_block: true, ..write })),
            call => Some(call),
        }
    }

    fn open(&self, mut path: PathBuf, flags: c_int) -> Option<Call> {
        if flags & libc::O_TMPFILE == libc::O_TMPFILE {
            return self.observer.inode(&fs::metadata(path).ok()?).and(Some(Call::CreateUnnamed));
        }
        // Opening a FIFO waits for its other end.
        if flags & (libc::O_CREAT | libc::O_TRUNC) == 0 || fs::metadata(&path).is_ok_and(|found| !found.is_file()) {
            return None;
        }

        for _ in 0..SYMLINKS_MAX {
            let Ok(target) = fs::read_link(&path) else { break };
            path = path.parent()?.join(target);
        }
        self.entry(Some(path)).map(Call::Create)
    }

    fn rename(&self, from: Option<PathBuf>, to: Option<PathBuf>) -> Option<Call> {
        match (self.entry(from), self.entry(to)) {
            (Some(from), Some(to)) => Some(Call::Rename(from, to)),
            (from, to) => from.or(to).map(Call::Relink),
        }
    }

    fn map(&self) -> Option<Call> {
        if self.int(3) & (libc::MAP_SHARED | libc::MAP_ANONYMOUS) != libc::MAP_SHARED {
            return None;
        }
        // The protection does not matter, because `mprotect` can change it.
        let inode = self.file(4)?;
        (self.thread.open_file(self.int(4))?.flags & libc::O_ACCMODE == libc::O_RDWR).then_some(Call::Map(inode))
    }

    fn sync(&self, is_data_only: bool) -> Option<Call> {
        let inode = self.observer.inode(&self.thread.metadata(self.int(0))?)?;
        Some(Call::Sync(vec![SyncScope::Inode { inode, bytes: ALL_BYTES, is_data_only }]))
    }

    fn sync_mapping(&self) -> Option<Call> {
        if self.int(2) & libc::MS_SYNC == 0 {
            return None;
        }
        // The call covers whole pages, which are at least this large.
        let start = self.values[0];
        let end = start.checked_add(self.values[1].checked_next_multiple_of(4096)?)?;

        let scopes = self.thread.shared_mappings().into_iter().filter_map(|mapping| {
            let addresses = &mapping.addresses;
            let offset =
                |address: u64| address.clamp(addresses.start, addresses.end) - addresses.start + mapping.offset;
            let (inode, bytes) = (self.observer.mapped_inode(&mapping)?, offset(start)..offset(end));
            (!bytes.is_empty()).then_some(SyncScope::Inode { inode, bytes, is_data_only: true })
        });
        Some(Call::Sync(scopes.collect()))
    }
}

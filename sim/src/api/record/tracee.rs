//! [`Tracee`]: a traced thread, through `ptrace` and `/proc`, and the seccomp filter that stops it.
//!
//! Descriptors and paths are resolved by the kernel, through `/proc`, so nothing here has to imitate `dup`, `fork` or
//! `chdir`. A lookup returns `None` if the program's own call will fail too, or if the thread has been killed.
#![expect(unsafe_code, reason = "std has no ptrace or seccomp")]

use super::process::{Pid, os_result};
use libc::{c_int, c_long};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The `AUDIT_ARCH_*` value of this program's system calls.
const ARCH: u32 = if cfg!(target_arch = "x86_64") { 0xc000_003e } else { 0xc000_00b7 };
const PTRACE_GET_SYSCALL_INFO: c_long = 0x420e;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Tracee(pub(super) Pid);

/// The start of the kernel's `ptrace_syscall_info`.
#[derive(Default)]
#[repr(C)]
pub(super) struct Syscall {
    operation: [u8; 4],
    arch: u32,
    pointers: [u64; 2],
    /// The number of the call when it begins, and its result when it ends.
    pub(super) value: i64,
    pub(super) args: [u64; 6],
}

impl Syscall {
    pub(super) fn is_native(&self) -> bool {
        self.arch == ARCH
    }
}

/// An open file description.
pub(super) struct OpenFile {
    pub(super) position: u64,
    pub(super) flags: c_int,
}

/// A shared memory mapping.
pub(super) struct Mapping {
    pub(super) addresses: Range<u64>,
    pub(super) offset: u64,
    /// The device and inode number. On btrfs and overlayfs, they differ from those of `stat`.
    pub(super) file: String,
}

/// Makes this thread and its future children stop at the `traced` calls, and fail the `refused` ones with `ENOSYS`.
pub(super) fn install_filter(traced: &[c_long], refused: &[c_long]) -> io::Result<()> {
    let instruction = |code: u32, k: u32, (jt, jf)| libc::sock_filter { code: code as u16, jt, jf, k };
    let load = |offset| instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset, (0, 0));
    let compare = |value, skips| instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, value, skips);
    let finish = |action| instruction(libc::BPF_RET | libc::BPF_K, action, (0, 0));

    // The offsets are those of `arch` and `nr` in `seccomp_data`.
    let mut filter = vec![load(4), compare(ARCH, (1, 0)), finish(libc::SECCOMP_RET_TRACE), load(0)];
    let refusal = libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32;
    for (numbers, action) in [(traced, libc::SECCOMP_RET_TRACE), (refused, refusal)] {
        filter.extend(numbers.iter().flat_map(|number| [compare(*number as u32, (0, 1)), finish(action)]));
    }
    filter.push(finish(libc::SECCOMP_RET_ALLOW));

    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: `program` and `filter` outlive the call, which copies them.
    unsafe {
        os_result(libc::syscall(libc::SYS_prctl, libc::PR_SET_NO_NEW_PRIVS, 1u64, 0u64, 0u64, 0u64))?;
        os_result(libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const program)).map(drop)
    }
}

/// Makes a `write` call that only the tracer understands. The kernel rejects it, since `descriptor` is negative.
pub(super) fn tell_tracer(descriptor: c_int, message: &[u8]) {
    // SAFETY: the pointer and the length belong to `message`.
    unsafe { libc::syscall(libc::SYS_write, descriptor, message.as_ptr(), message.len()) };
}

impl Tracee {
    /// Makes a request that takes no pointers.
    fn request(self, request: c_long, data: c_int) -> io::Result<()> {
        // SAFETY: see above.
        os_result(unsafe { libc::syscall(libc::SYS_ptrace, request, self.0, 0u64, c_long::from(data)) }).map(drop)
    }

    /// Makes the calling thread the tracer of this process, and of everything that it starts.
    pub(super) fn seize(self) -> io::Result<()> {
        let children = libc::PTRACE_O_TRACECLONE | libc::PTRACE_O_TRACEFORK | libc::PTRACE_O_TRACEVFORK;
        let stops = libc::PTRACE_O_TRACESECCOMP | libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_TRACEEXEC;
        self.request(libc::PTRACE_SEIZE.into(), children | stops | libc::PTRACE_O_EXITKILL)
    }

    // The following requests fail only for a thread that has been killed, whose end is reported next.

    pub(super) fn resume(self, signal: c_int) {
        let _ = self.request(libc::PTRACE_CONT.into(), signal);
    }

    pub(super) fn run_to_end_of_call(self) {
        let _ = self.request(libc::PTRACE_SYSCALL.into(), 0);
    }

    /// Leaves a thread in the stop that a signal such as `SIGSTOP` has caused.
    pub(super) fn stay_stopped(self) {
        let _ = self.request(libc::PTRACE_LISTEN.into(), 0);
    }

    pub(super) fn syscall(self) -> Option<Syscall> {
        let mut call = Syscall::default();
        // SAFETY: the kernel writes at most the given size to `call`, for which any bytes are valid.
        let result = unsafe {
            libc::syscall(libc::SYS_ptrace, PTRACE_GET_SYSCALL_INFO, self.0, size_of::<Syscall>(), &raw mut call)
        };
        (result > 0).then_some(call)
    }

    /// Returns the ID that this thread had before its `exec` made it the main thread.
    pub(super) fn before_exec(self) -> Option<Tracee> {
        let mut id: libc::c_ulong = 0;
        let request = c_long::from(libc::PTRACE_GETEVENTMSG);
        // SAFETY: the kernel writes one `c_ulong` to `id`.
        let result = unsafe { libc::syscall(libc::SYS_ptrace, request, self.0, 0u64, &raw mut id) };
        (result == 0).then_some(Tracee(id as Pid))
    }

    fn proc(self, name: &str) -> PathBuf {
        format!("/proc/{}/{name}", self.0).into()
    }

    /// Reads `bytes` bytes of its memory, or fewer if they end before that.
    pub(super) fn read(self, address: u64, bytes: usize) -> Option<Vec<u8>> {
        let mut buffer = vec![0; bytes];
        let read = File::open(self.proc("mem")).ok()?.read_at(&mut buffer, address).ok()?;
        buffer.truncate(read);
        Some(buffer)
    }

    pub(super) fn read_u64(self, address: u64) -> Option<u64> {
        aidb_engine::base::coding::get_u64(&self.read(address, 8)?, 0)
    }

    /// Returns a path that has the same meaning here as the string at `address` has for a call with the directory `dir`.
    pub(super) fn path(self, dir: c_int, address: u64) -> Option<PathBuf> {
        let bytes = self.read(address, libc::PATH_MAX as usize)?;
        let path = Path::new(OsStr::from_bytes(std::ffi::CStr::from_bytes_until_nul(&bytes).ok()?.to_bytes()));
        let bases = [("/proc/self", ""), ("/proc/thread-self", ""), ("/dev/fd", "fd"), ("/", "root")];
        let absolute = bases.iter().find_map(|(base, own)| Some(self.proc(own).join(path.strip_prefix(base).ok()?)));
        let base = || if dir == libc::AT_FDCWD { self.proc("cwd") } else { self.descriptor(dir) };
        Some(absolute.unwrap_or_else(|| base().join(path)))
    }

    /// Returns a path through which its descriptor can be opened.
    pub(super) fn descriptor(self, descriptor: c_int) -> PathBuf {
        self.proc(&format!("fd/{descriptor}"))
    }

    pub(super) fn metadata(self, descriptor: c_int) -> Option<Metadata> {
        fs::metadata(self.descriptor(descriptor)).ok()
    }

    pub(super) fn open_file(self, descriptor: c_int) -> Option<OpenFile> {
        let text = fs::read_to_string(self.proc(&format!("fdinfo/{descriptor}"))).ok()?;
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        Some(OpenFile {
            position: field("pos:")?.parse().ok()?,
            flags: c_int::from_str_radix(field("flags:")?, 8).ok()?,
        })
    }

    pub(super) fn shared_mappings(self) -> Vec<Mapping> {
        let hex = |text| u64::from_str_radix(text, 16).ok();
        let maps = fs::read(self.proc("maps")).unwrap_or_default();
        let maps = String::from_utf8_lossy(&maps);
        let mappings = maps.lines().filter_map(|line| {
            let [addresses, access, offset, device, inode, ..] = Vec::from_iter(line.split(' '))[..] else {
                return None;
            };
            let (start, end) = addresses.split_once('-')?;
            let mapping =
                Mapping { addresses: hex(start)?..hex(end)?, offset: hex(offset)?, file: [device, inode].join(" ") };
            access.ends_with('s').then_some(mapping)
        });
        mappings.collect()
    }
}

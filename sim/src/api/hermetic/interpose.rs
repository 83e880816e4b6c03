//! Defines libc functions, which the linker then prefers to glibc's throughout the binary.
//!
//! Each one asks the [`sandbox`], and calls glibc's version on any thread that has none. Except for `open`, variadic
//! functions are defined with fixed integer arguments, which use the same registers on the supported architectures.
//!
//! A sanitizer replaces many of the same functions, and loses to these definitions. If one is linked, its version is
//! called instead of glibc's.
//!
//! **Limits:** code that makes system calls without libc, as `rustix` does by default, is not seen.
#![expect(unsafe_code, reason = "implements and calls C functions")]

use super::death::{self, Cause};
use super::sandbox::{self, Escape, refuses};
use crate::runtime::tasks::{JOB_THREAD, TaskMode};
use crate::runtime::world::{self, World};
use libc::{c_char, c_int, c_long, c_uint, c_void, clockid_t, mode_t, timespec};
use std::ffi::CStr;
use std::rc::Rc;
use std::sync::atomic::{AtomicPtr, Ordering::Relaxed};

type Text = *const c_char;
/// A pointer that is only passed on.
type Opaque = *mut c_void;

/// Defines functions that return the value after `=>`, or call glibc if that is `None`.
macro_rules! interpose {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty => $answer:expr;)*) => {$(
        // A weak reference is null unless the symbol is linked.
        std::arch::global_asm!(
            ".pushsection .data.rel.ro.aidb_sim_sanitizer,\"aw\"",
            ".balign 8",
            concat!(".weak __interceptor_", stringify!($name)),
            concat!(".globl aidb_sim_sanitized_", stringify!($name)),
            concat!("aidb_sim_sanitized_", stringify!($name), ": .quad __interceptor_", stringify!($name)),
            ".popsection",
        );

        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            static REAL: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
            unsafe extern "C" {
                #[link_name = concat!("aidb_sim_sanitized_", stringify!($name))]
                static SANITIZED: Opaque;
            }
            // SAFETY: the caller upholds the contract of the libc function, which has this signature.
            unsafe {
                if let Some(answer) = $answer {
                    return answer;
                }
                if REAL.load(Relaxed).is_null() {
                    let name = concat!(stringify!($name), "\0").as_ptr().cast();
                    let real = if SANITIZED.is_null() { libc::dlsym(libc::RTLD_NEXT, name) } else { SANITIZED };
                    REAL.store(real, Relaxed);
                }
                std::mem::transmute::<Opaque, unsafe extern "C" fn($($type),*) -> $result>(REAL.load(Relaxed))($($argument),*)
            }
        }
    )*};
}

interpose! {
    fn clock_gettime(clock: clockid_t, out: *mut timespec) -> c_int => read_clock(clock).map(|now| store(out, now, 0));
    fn gettimeofday(out: *mut libc::timeval, zone: Opaque) -> c_int => read_clock(libc::CLOCK_REALTIME)
        .map(|now| store(out, libc::timeval { tv_sec: now.tv_sec, tv_usec: now.tv_nsec / 1000 }, 0));
    fn time(out: *mut i64) -> i64 => read_clock(libc::CLOCK_REALTIME).map(|now| store(out, now.tv_sec, now.tv_sec));

    fn getrandom(out: *mut u8, length: usize, flags: c_uint) -> isize => fill(out, length).then_some(length as isize);
    fn getentropy(out: *mut u8, length: usize) -> c_int => fill(out, length).then_some(0);
    // Version 0.2 of the getrandom crate, which rand 0.8 and ring use, takes this path.
    fn syscall(number: c_long, a: *mut u8, b: usize, c: usize, d: usize, e: usize, f: usize) -> c_long => {
        if number == libc::SYS_futex {
            check_futex(b as c_int);
        }
        (number == libc::SYS_getrandom && fill(a, b)).then_some(b as c_long)
    };

    fn sched_getaffinity(thread: c_int, size: usize, out: *mut u8) -> c_int => list_cores(size, out);

    fn eventfd(count: c_uint, flags: c_int) -> c_int => create_waker(count, flags);
    fn epoll_wait(epoll: c_int, out: Opaque, capacity: c_int, timeout_ms: c_int) -> c_int => count_poll(timeout_ms);
    fn close(file: c_int) -> c_int => forget_waker(file);
    fn epoll_ctl(epoll: c_int, operation: c_int, file: c_int, event: Opaque) -> c_int =>
        (is_in_task() && refuses(Escape::Network, &|| "used a real socket or pipe".to_owned())).then(deny);
    fn sigaction(signal: c_int, action: Opaque, previous: Opaque) -> c_int =>
        (is_in_task() && refuses(Escape::Signal, &|| "listened for a real signal".to_owned())).then(deny);

    fn open64(path: Text, flags: c_int, mode: mode_t) -> c_int => check_open(path, flags);
    fn openat(dir: c_int, path: Text, flags: c_int, mode: mode_t) -> c_int => check_open(path, flags);
    fn openat64(dir: c_int, path: Text, flags: c_int, mode: mode_t) -> c_int => check_open(path, flags);
    fn statx(dir: c_int, path: Text, flags: c_int, mask: c_uint, out: Opaque) -> c_int => check_read(path);
    fn opendir(path: Text) -> Opaque => check_read(path).map(|_| std::ptr::null_mut());
    fn mkdir(path: Text, mode: mode_t) -> c_int => check_change("created", path);
    fn linkat(dir: c_int, from: Text, to_dir: c_int, to: Text, flags: c_int) -> c_int => check_change("created", to);
    fn symlink(from: Text, to: Text) -> c_int => check_change("created", to);
    fn rename(from: Text, to: Text) -> c_int => check_change("renamed", from);
    fn rmdir(path: Text) -> c_int => check_change("removed", path);
    fn unlink(path: Text) -> c_int => check_change("removed", path);
    fn unlinkat(dir: c_int, path: Text, flags: c_int) -> c_int => check_change("removed", path);
    // These catch the files and sockets that were opened before the run.
    fn write(file: c_int, bytes: *const c_void, length: usize) -> isize => count_wakeup(file).or_else(|| check_write(file));
    fn writev(file: c_int, slices: Opaque, count: c_int) -> isize => check_write(file);
    fn pwrite64(file: c_int, bytes: Opaque, length: usize, offset: i64) -> isize => check_write(file);
    fn send(socket: c_int, bytes: Opaque, length: usize, flags: c_int) -> isize => check_send();
    fn sendto(socket: c_int, bytes: Opaque, length: usize, flags: c_int, to: Opaque, to_length: u32) -> isize =>
        check_send();

    fn socket(domain: c_int, kind: c_int, protocol: c_int) -> c_int =>
        refuses(Escape::Network, &|| "opened a real socket".to_owned()).then(deny);
    fn getaddrinfo(name: Text, service: Text, hints: Opaque, out: Opaque) -> c_int =>
        refuses(Escape::Network, &|| format!("looked up {} in the real DNS", text(name))).then_some(libc::EAI_FAIL);

    fn pthread_create(out: Opaque, attributes: Opaque, main: Opaque, argument: Opaque) -> c_int =>
        refuses(Escape::Thread, &|| "started a real thread".to_owned()).then_some(libc::EPERM);
    fn nanosleep(duration: Opaque, rest: Opaque) -> c_int => check_sleep();
    fn clock_nanosleep(clock: clockid_t, flags: c_int, duration: Opaque, rest: Opaque) -> c_int => check_sleep();
    fn posix_spawnp(out: Opaque, file: Text, actions: Opaque, options: Opaque, argv: Opaque, env: Opaque) -> c_int =>
        refuses(Escape::Process, &|| format!("ran {}", text(file))).then_some(libc::EPERM);
    fn fork() -> c_int => refuses(Escape::Process, &|| "started a real process".to_owned()).then(deny);
    fn exit(code: c_int) -> ! => {
        death::report(Cause::Exit(code));
        None
    };
}

/// The compiler requires this function's exact signature. On a 64-bit system, it is the same as `open64`.
#[unsafe(no_mangle)]
unsafe extern "C" fn open(path: Text, flags: c_int, mut rest: ...) -> c_int {
    let creates_file = flags & libc::O_CREAT != 0 || flags & libc::O_TMPFILE == libc::O_TMPFILE;
    // SAFETY: the caller upholds the contract of `open`, which includes passing a mode if the call may create a file.
    unsafe { open64(path, flags, if creates_file { rest.next_arg() } else { 0 }) }
}

/// Returns the calling thread's world, if it watches the I/O drivers of its runtimes.
fn watching() -> Option<Rc<World>> {
    sandbox::is_active().then(world::current)?.filter(|world| world.tasks.io.is_watched.get())
}

/// Like [`watching`], but not on a simulated thread, which may have a runtime of its own.
fn driving() -> Option<Rc<World>> {
    watching().filter(|world| world.tasks.mode.get() != TaskMode::Idle)
}

fn is_in_task() -> bool {
    driving().is_some() && tokio::task::try_id().is_some()
}

fn create_waker(count: c_uint, flags: c_int) -> Option<c_int> {
    let world = driving()?;
    // SAFETY: the call takes no pointers.
    let file = unsafe { libc::syscall(libc::SYS_eventfd2, count, flags) } as c_int;
    world.tasks.io.wakers.borrow_mut().push(file);
    Some(file)
}

fn forget_waker(file: c_int) -> Option<c_int> {
    watching()?.tasks.io.wakers.borrow_mut().retain(|waker| *waker != file);
    None
}

fn count_wakeup(file: c_int) -> Option<isize> {
    let world = watching().filter(|world| world.tasks.io.wakers.borrow().contains(&file))?;
    world.tasks.io.wakeups.update(|count| count + 1);
    Some(size_of::<u64>() as isize)
}

fn count_poll(timeout_ms: c_int) -> Option<c_int> {
    driving()?.tasks.io.polls.update(|count| count + 1);
    (timeout_ms == 0).then_some(0)
}

/// Ends the run if a job is about to block the only real thread, which nothing could then wake.
fn check_futex(operation: c_int) {
    if matches!(operation & libc::FUTEX_CMD_MASK, libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET)
        && let Some(world) = watching()
        && let Some(fiber) = world.running()
        && world.core.try_borrow().is_ok_and(|core| core.threads[fiber as usize].name == JOB_THREAD)
    {
        death::report(Cause::JobWaits);
    }
}

fn read_clock(clock: clockid_t) -> Option<timespec> {
    let now = sandbox::time(matches!(clock, libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE | libc::CLOCK_TAI))?;
    Some(timespec { tv_sec: now.as_secs() as i64, tv_nsec: now.subsec_nanos().into() })
}

/// Writes `value` to `out`, which must be null or valid, and returns `result`.
unsafe fn store<T, R>(out: *mut T, value: T, result: R) -> R {
    if !out.is_null() {
        // SAFETY: guaranteed by the caller.
        unsafe { out.write(value) };
    }
    result
}

/// Fills `out`, which must have room for `length` bytes. Returns false outside a sandbox.
unsafe fn fill(out: *mut u8, length: usize) -> bool {
    let Some(bytes) = sandbox::entropy(length) else { return false };
    if length > 0 {
        // SAFETY: guaranteed by the caller.
        unsafe { out.copy_from_nonoverlapping(bytes.as_ptr(), length) };
    }
    true
}

/// Writes the CPU set of a machine with four cores to `out`, which must have room for `size` bytes.
unsafe fn list_cores(size: usize, out: *mut u8) -> Option<c_int> {
    if size == 0 || !sandbox::hides_cores() {
        return None;
    }
    // SAFETY: guaranteed by the caller.
    unsafe {
        out.write_bytes(0, size);
        out.write(0b1111);
    }
    Some(0)
}

/// `pointer` must be null or a C string, here and in the callers below.
unsafe fn text(pointer: Text) -> String {
    // SAFETY: guaranteed by the caller.
    if pointer.is_null() { String::new() } else { unsafe { CStr::from_ptr(pointer) }.to_string_lossy().into_owned() }
}

unsafe fn check_open(path: Text, flags: c_int) -> Option<c_int> {
    let is_read_only = flags & (libc::O_WRONLY | libc::O_RDWR | libc::O_CREAT) == 0;
    if !sandbox::is_active() && (is_read_only || world::try_current().is_none()) {
        return None;
    }
    // SAFETY: guaranteed by the caller.
    match unsafe { text(path) }.as_str() {
        "/dev/null" | "/dev/stdout" | "/dev/stderr" | "/dev/tty" => None,
        // This leads to the CPU quota, which limits the number of cores.
        "/proc/self/cgroup" => sandbox::hides_cores().then(deny),
        device @ ("/dev/random" | "/dev/urandom") => refuses(Escape::Entropy, &|| format!("read {device}")).then(deny),
        // SAFETY: guaranteed by the caller.
        _ if is_read_only => unsafe { check_read(path) },
        // SAFETY: guaranteed by the caller.
        _ => unsafe { check_change("wrote", path) },
    }
}

/// Reading real files, such as certificates, is harmless unless the host means one on its simulated disk.
unsafe fn check_read(path: Text) -> Option<c_int> {
    // SAFETY: guaranteed by the caller.
    let path = sandbox::is_active().then(|| unsafe { text(path) })?;
    let what = || format!("looked for its simulated file {path} on the real disk");
    (sandbox::is_on_simulated_disk(path.as_ref()) && refuses(Escape::Lookup, &what)).then(deny)
}

unsafe fn check_change(verb: &str, path: Text) -> Option<c_int> {
    if !sandbox::is_active() {
        sandbox::note_real_file();
    }
    // SAFETY: guaranteed by the caller.
    refuses(Escape::File, &|| format!("{verb} {} on the real disk", unsafe { text(path) })).then(deny)
}

fn check_write(file: c_int) -> Option<isize> {
    if file <= libc::STDERR_FILENO || !sandbox::is_active() {
        return None;
    }
    let link = format!("/proc/self/fd/{file}");
    let what = || format!("wrote {} on the real disk", std::fs::read_link(&link).unwrap_or_default().display());
    (std::fs::metadata(&link).ok()?.is_file() && refuses(Escape::File, &what)).then(|| deny() as isize)
}

fn check_send() -> Option<isize> {
    refuses(Escape::Network, &|| "sent data on a real socket".to_owned()).then(|| deny() as isize)
}

fn check_sleep() -> Option<c_int> {
    refuses(Escape::Sleep, &|| "slept on the real clock".to_owned()).then_some(0)
}

fn deny() -> c_int {
    // SAFETY: the pointer refers to this thread's `errno`.
    unsafe { *libc::__errno_location() = libc::EPERM };
    -1
}

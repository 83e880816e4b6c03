//! [`Forked`]: a closure in a child process, so that it can abort or hang without taking the test along.
//!
//! Only a supervisor calls this, whose other thread is the test harness, which holds no lock.
#![expect(unsafe_code, reason = "std cannot fork")]

use super::Fallible;
use crate::api::supervisor::{Mailbox, die_with_parent};
use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

/// The exit codes of a closure that has returned. They differ from those of a library that calls `exit`.
const SUCCEEDED: i32 = 86;
const FAILED: i32 = 87;
/// How much of the end of a failed closure's output is shown.
const OUTPUT_BYTES_MAX: u64 = 2 << 10;

pub(super) type Pid = libc::pid_t;

/// Why a closure has failed.
#[derive(Clone, Debug)]
pub(super) struct ChildFailure {
    pub(super) text: String,
    pub(super) is_timeout: bool,
}

/// A child process.
pub(super) struct Forked {
    pub(super) pid: Pid,
    /// Refers to the same process even after it has been reaped.
    handle: OwnedFd,
    output: Mailbox,
}

/// Turns the result of a libc function into an `io::Result`.
pub(super) fn os_result<T: PartialEq + From<i8>>(result: T) -> io::Result<T> {
    if result == T::from(-1) { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Reaps a child as `waitpid` does. Returns `None` if there is none left.
pub(super) fn wait(pid: Pid, flags: libc::c_int) -> Option<(Pid, libc::c_int)> {
    loop {
        let mut status = 0;
        // SAFETY: `status` outlives the call.
        match os_result(unsafe { libc::waitpid(pid, &raw mut status, flags) }) {
            Ok(pid) => return Some((pid, status)),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => return None,
        }
    }
}

/// Kills the process of a thread. The caller must not have reaped it yet.
pub(super) fn kill(pid: Pid) {
    // SAFETY: the call takes no pointers.
    unsafe { libc::kill(pid, libc::SIGKILL) };
}

/// Runs closures, and ends whatever they leave running.
pub(super) struct Spawner {
    /// The children that the test itself has started.
    foreign: BTreeSet<Pid>,
    pub(super) timeout: Duration,
}

/// Returns the children of this process, even if they have ended.
fn children() -> BTreeSet<Pid> {
    let flags = libc::WEXITED | libc::WNOHANG | libc::WNOWAIT;
    // SAFETY: all zeros are a valid `siginfo_t`, which outlives the call.
    if unsafe { libc::waitid(libc::P_ALL, 0, &mut std::mem::zeroed(), flags) } == -1 {
        return BTreeSet::new();
    }

    let own = std::process::id().to_string();
    let is_child = |pid: &Pid| {
        let stat = fs::read(format!("/proc/{pid}/stat")).unwrap_or_default();
        String::from_utf8_lossy(&stat).rsplit(')').next().and_then(|fields| fields.split(' ').nth(2)) == Some(&own)
    };
    let names = fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.file_name());
    names.filter_map(|name| name.to_str()?.parse().ok()).filter(is_child).collect()
}

impl Spawner {
    /// Makes this process the parent of its orphaned descendants, so that even a daemon can be found.
    pub(super) fn new(timeout: Duration) -> Spawner {
        // SAFETY: this request takes no pointers.
        unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1 as libc::c_ulong) };
        Spawner { foreign: children(), timeout }
    }

    pub(super) fn run(&self, body: &dyn Fn() -> Fallible) -> io::Result<Result<(), ChildFailure>> {
        let child = Forked::start(body)?;
        let has_ended = child.ends_within(self.timeout);
        let (_, status) = wait(child.pid, 0).ok_or_else(io::Error::last_os_error)?;

        // A server that the closure has started must be gone before the directory is replaced.
        while let Some(&orphan) = children().difference(&self.foreign).next() {
            kill(orphan);
            wait(orphan, libc::__WALL);
        }
        Ok(child.verdict(has_ended.then(|| ExitStatus::from_raw(status)), self.timeout))
    }
}

impl Forked {
    pub(super) fn start(body: &dyn Fn() -> Fallible) -> io::Result<Forked> {
        let output = Mailbox::new()?;
        let input = fs::File::open("/dev/null")?;
        // SAFETY: no other thread holds a lock, and the child never returns from `run_child`.
        let pid = os_result(unsafe { libc::fork() })?;
        if pid == 0 {
            run_child(body, &input, &output);
        }

        // SAFETY: the call takes no pointers.
        let handle = os_result(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) });
        let handle = handle.inspect_err(|_| kill(pid))?;
        // SAFETY: the descriptor is new, so it has no other owner.
        Ok(Forked { pid, handle: unsafe { OwnedFd::from_raw_fd(handle as i32) }, output })
    }

    /// Waits for the process to end, and otherwise kills it and returns false.
    pub(super) fn ends_within(&self, timeout: Duration) -> bool {
        let start = Instant::now();
        let mut ended = libc::pollfd { fd: self.handle.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        while let Some(left) = timeout.checked_sub(start.elapsed()) {
            // SAFETY: `ended` outlives the call.
            if unsafe { libc::poll(&raw mut ended, 1, left.as_millis().try_into().unwrap_or(i32::MAX)) } == 1 {
                return true;
            }
        }
        // SAFETY: the only pointer is null, which is allowed.
        unsafe { libc::syscall(libc::SYS_pidfd_send_signal, ended.fd, libc::SIGKILL, std::ptr::null::<u8>(), 0) };
        false
    }

    /// Returns the end of what the process has printed.
    pub(super) fn output(&self, bytes_max: u64) -> String {
        let end = self.output.0.metadata().map_or(0, |metadata| metadata.len());
        let mut tail = vec![0; end.min(bytes_max) as usize];
        let _ = self.output.0.read_exact_at(&mut tail, end - end.min(bytes_max));
        String::from_utf8_lossy(&tail).into_owned()
    }

    /// Interprets the exit status, which is `None` after a timeout.
    pub(super) fn verdict(&self, status: Option<ExitStatus>, timeout: Duration) -> Result<(), ChildFailure> {
        let ending = match status.map(|status| (status, status.code())) {
            Some((_, Some(SUCCEEDED))) => return Ok(()),
            Some((_, Some(FAILED))) => String::new(),
            Some((status, _)) => format!("its process ended without returning ({status})"),
            None => format!("it did not finish within {timeout:?}; if it is only slow, raise `timeout`"),
        };

        let text = format!("{}\n{ending}", self.output(OUTPUT_BYTES_MAX).trim_end());
        Err(ChildFailure { text: text.trim().to_owned(), is_timeout: status.is_none() })
    }
}

fn run_child(body: &dyn Fn() -> Fallible, input: &fs::File, output: &Mailbox) -> ! {
    die_with_parent();
    // SAFETY: the calls take no pointers, and nothing owns the standard streams' descriptors.
    unsafe {
        libc::dup2(input.as_raw_fd(), libc::STDIN_FILENO);
        libc::dup2(output.0.as_raw_fd(), libc::STDOUT_FILENO);
        libc::dup2(output.0.as_raw_fd(), libc::STDERR_FILENO);
    }
    // A backtrace would take longer than most checks, and push the message out of the report.
    std::panic::set_hook(Box::new(|panic| eprintln!("{panic}")));

    let result = catch_unwind(AssertUnwindSafe(|| body().map_err(|error| print_with_causes(&*error))));
    let _ = io::stdout().flush();
    // SAFETY: the call ends the process, without running the exit handlers that belong to the parent.
    unsafe { libc::_exit(if matches!(result, Ok(Ok(()))) { SUCCEEDED } else { FAILED }) }
}

fn print_with_causes(error: &dyn Error) {
    eprintln!("{error}");
    for cause in std::iter::successors(error.source(), |cause| (*cause).source()) {
        eprintln!("caused by: {cause}");
    }
}

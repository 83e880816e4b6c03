//! [`Forked`]: a closure in a child process, so that it can abort or hang without taking the test along.
//!
//! Only a supervisor calls this, whose other thread is the test harness, which holds no lock.
#![expect(unsafe_code, reason = "std cannot fork")]

use super::Fallible;
use crate::api::supervisor::{Mailbox, die_with_parent};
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

/// A child process, which leads its own process group.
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

/// Kills the process of a thread, or the group `-pid`. The caller must not have reaped it yet.
pub(super) fn kill(pid: Pid) {
    // SAFETY: the call takes no pointers.
    unsafe { libc::kill(pid, libc::SIGKILL) };
}

/// Makes this process the parent of its orphaned descendants, so that it can wait for them.
pub(super) fn adopt_orphans() {
    // SAFETY: this request takes no pointers.
    unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1 as libc::c_ulong) };
}

/// Runs `body` and everything that it starts to the end.
pub(super) fn run(body: &dyn Fn() -> Fallible, timeout: Duration) -> io::Result<Result<(), ChildFailure>> {
    let child = Forked::start(body)?;
    let has_ended = child.ends_within(timeout);

    // A server that the closure has started must be gone before the directory is replaced.
    kill(-child.pid);
    let (_, status) = wait(child.pid, 0).ok_or_else(io::Error::last_os_error)?;
    while wait(-child.pid, 0).is_some() {}
    Ok(child.verdict(has_ended.then(|| ExitStatus::from_raw(status)), timeout))
}

impl Forked {
    pub(super) fn start(body: &dyn Fn() -> Fallible) -> io::Result<Forked> {
        let output = Mailbox::new()?;
        // SAFETY: no other thread holds a lock, and the child never returns from `run_child`.
        let pid = os_result(unsafe { libc::fork() })?;
        if pid == 0 {
            run_child(body, &output);
        }

        // SAFETY: the calls take no pointers. The child does not wait for the first one, so it makes that call too.
        let handle = os_result(unsafe {
            libc::setpgid(pid, pid);
            libc::syscall(libc::SYS_pidfd_open, pid, 0)
        });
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

    /// Interprets the exit status, which is `None` after a timeout.
    pub(super) fn verdict(&self, status: Option<ExitStatus>, timeout: Duration) -> Result<(), ChildFailure> {
        let ending = match status.map(|status| (status, status.code())) {
            Some((_, Some(SUCCEEDED))) => return Ok(()),
            Some((_, Some(FAILED))) => String::new(),
            Some((status, _)) => format!("its process ended without returning ({status})"),
            None => format!("it did not finish within {timeout:?}; if it is only slow, raise `timeout`"),
        };

        let end = self.output.0.metadata().map_or(0, |metadata| metadata.len());
        let mut tail = vec![0; end.min(OUTPUT_BYTES_MAX) as usize];
        let _ = self.output.0.read_exact_at(&mut tail, end - end.min(OUTPUT_BYTES_MAX));
        let text = format!("{}\n{ending}", String::from_utf8_lossy(&tail).trim_end());
        Err(ChildFailure { text: text.trim().to_owned(), is_timeout: status.is_none() })
    }
}

fn run_child(body: &dyn Fn() -> Fallible, output: &Mailbox) -> ! {
    die_with_parent();
    // SAFETY: the calls take no pointers, and nothing owns the standard streams' descriptors.
    unsafe {
        libc::setpgid(0, 0);
        libc::dup2(output.0.as_raw_fd(), libc::STDOUT_FILENO);
        libc::dup2(output.0.as_raw_fd(), libc::STDERR_FILENO);
    }
    // A backtrace would take longer than most checks, and push the message out of the report.
    std::panic::set_hook(Box::new(|panic| eprintln!("{panic}")));

    let result = catch_unwind(AssertUnwindSafe(|| body().map_err(|error| eprintln!("{error}"))));
    let _ = io::stdout().flush();
    // SAFETY: the call ends the process, without running the exit handlers that belong to the parent.
    unsafe { libc::_exit(if matches!(result, Ok(Ok(()))) { SUCCEEDED } else { FAILED }) }
}

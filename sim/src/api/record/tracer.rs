//! [`trace`]: runs a closure in a child process, and follows the system calls of all its threads and subprocesses.
//!
//! Threads run freely, except that only one call at a time changes the directory. Syncs run concurrently, as they would
//! without a tracer. A thread is held at the end of a call until that is recorded, so nothing that depends on the call,
//! such as an acknowledgement, can be recorded before it.

use super::Fallible;
use super::calls::{self, Call};
use super::observer::Observer;
use super::process::{self, ChildFailure, Forked, Pid};
use super::recording::Recording;
use super::tracee::Tracee;
use libc::c_int;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, PipeWriter, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

const REMEDY: &str = "Recording needs ptrace and seccomp, which a container, `kernel.yama.ptrace_scope` or a debugger that \
    follows child processes can rule out";

/// Records what `body` does to `dir`. The outer error means that it cannot be recorded.
pub(super) fn trace(
    dir: &Path,
    body: &dyn Fn() -> Fallible,
    timeout: Duration,
) -> io::Result<Result<Recording, ChildFailure>> {
    let (wait_for_tracer, start) = io::pipe()?;
    let child = Forked::start(&|| {
        (&wait_for_tracer).read_exact(&mut [0])?;
        calls::stop_at_calls().map_err(|error| format!("cannot install a seccomp filter: {error}. {REMEDY}"))?;
        body()
    })?;

    // On a thread of its own, the tracer can wait for all tracees without reaping any other child.
    let (has_ended, traced) = std::thread::scope(|scope| {
        let tracer = scope.spawn(|| Tracer::run(child.pid, dir, start));
        (child.ends_within(timeout), tracer.join().expect("the tracer does not panic"))
    });
    print!("{}", child.output(u64::MAX));
    let (observer, status) = traced?;

    // A program may call `exit` to skip its destructors.
    if !status.success()
        && let Err(failure) = child.verdict(has_ended.then_some(status), timeout)
    {
        return Ok(Err(failure));
    }
    observer.finish(dir).map(Ok)
}

struct Tracer {
    observer: Observer,
    /// The threads that have not been reaped.
    threads: BTreeSet<Tracee>,
    /// The calls in progress, each with the number of steps before it.
    running: BTreeMap<Tracee, (Call, usize)>,
    /// The threads that are held at the start of a call, until the exclusive one has ended.
    waiting: VecDeque<Tracee>,
}

impl Tracer {
    /// Follows the process `main` until it ends, and then kills whatever it has left running.
    fn run(main: Pid, dir: &Path, mut start: PipeWriter) -> io::Result<(Observer, ExitStatus)> {
        let seized =
            Tracee(main).seize().map_err(|error| io::Error::other(format!("ptrace failed: {error}. {REMEDY}")));
        let started = seized.and_then(|()| Observer::new(dir)).and_then(|observer| start.write(&[0]).and(Ok(observer)));
        let observer = started.inspect_err(|_| process::kill(main))?;

        let threads = BTreeSet::from([Tracee(main)]);
        let mut tracer = Tracer { observer, threads, running: BTreeMap::new(), waiting: VecDeque::new() };
        let mut result = Ok(());
        let mut main_status = None;
        while let Some((pid, status)) = process::wait(-1, libc::__WALL | libc::__WNOTHREAD) {
            result = result.and(tracer.handle(Tracee(pid), status));
            if pid == main && !libc::WIFSTOPPED(status) {
                main_status = Some(ExitStatus::from_raw(status));
            }
            if result.is_err() || main_status.is_some() {
                for thread in &tracer.threads {
                    process::kill(thread.0);
                }
            }
        }
        result.map(|()| (tracer.observer, main_status.expect("the main process was traced")))
    }

    fn handle(&mut self, thread: Tracee, status: c_int) -> io::Result<()> {
        if !libc::WIFSTOPPED(status) {
            self.threads.remove(&thread);
            return self.end_call(thread, None);
        }

        self.threads.insert(thread);
        match (status >> 16, libc::WSTOPSIG(status)) {
            (libc::PTRACE_EVENT_SECCOMP, _) => return self.begin_call(thread),
            (libc::PTRACE_EVENT_STOP, signal) if signal != libc::SIGTRAP => thread.stay_stopped(),
            (libc::PTRACE_EVENT_EXEC, _) => {
                // If another thread has taken the main thread's place, neither's end is reported.
                if let Some(previous) = thread.before_exec().filter(|previous| *previous != thread) {
                    self.threads.remove(&previous);
                    self.end_call(thread, None)?;
                }
                thread.resume(0);
            }
            (0, signal) if signal == libc::SIGTRAP | 0x80 => {
                self.end_call(thread, thread.syscall().map(|syscall| syscall.value))?;
                thread.resume(0);
            }
            (0, signal) => thread.resume(signal),
            _ => thread.resume(0),
        }
        Ok(())
    }

    fn exclusive_call(&self) -> Option<&Call> {
        self.running.values().map(|(call, _)| call).find(|call| call.is_exclusive())
    }

    fn begin_call(&mut self, thread: Tracee) -> io::Result<()> {
        let call = thread.syscall().and_then(|syscall| calls::decode(thread, &syscall, &self.observer));

        // A call that seems unrelated may use the file or directory that is being created.
        let is_related = !matches!(call, None | Some(Call::Send));
        if self.exclusive_call().is_some_and(|other| is_related || other.may_create()) {
            self.waiting.push_back(thread);
            return Ok(());
        }

        match call {
            // A thread that is killed while it is being decoded looks like one whose memory cannot be read.
            Some(Call::Unsupported(_)) if thread.syscall().is_none() => {}
            Some(call) => match self.observer.begin(&call)? {
                Some(steps) => {
                    self.running.insert(thread, (call, steps));
                    thread.run_to_end_of_call();
                }
                None => thread.resume(0),
            },
            None => thread.resume(0),
        }
        Ok(())
    }

    fn end_call(&mut self, thread: Tracee, result: Option<i64>) -> io::Result<()> {
        self.waiting.retain(|waiting| *waiting != thread);
        if let Some((call, began_at)) = self.running.remove(&thread) {
            self.observer.end(thread, call, began_at, result)?;
        }

        // The waiting calls are decoded again, because their paths may lead elsewhere by now.
        while self.exclusive_call().is_none()
            && let Some(next) = self.waiting.pop_front()
        {
            self.begin_call(next)?;
        }
        Ok(())
    }
}

//! Moves a test's search into a fresh process, the supervisor, which is safe to fork.
//!
//! Closures cannot be sent to another process, so the supervisor runs the same test function until it reaches the same
//! call. Earlier hermetic calls in that function are not searched again: they repeat their recorded results.
#![expect(unsafe_code, reason = "passes a file descriptor to a child process")]

use super::addresses;
use super::child::{self, Ending, Threads};
use super::forks::{FirstRun, Forks, Mailbox, die_with_parent};
use crate::api::test::coverage::WARNING;
use crate::api::test::runner::RunFn;
use crate::report::page::View;
use crate::{REPLAY, Test};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::process::{CommandExt, parent_id};
use std::panic::{AssertUnwindSafe, Location, catch_unwind};
use std::process::{Command, Stdio};

/// Holds `PID:FD`, the parent and its mailbox. The process ID keeps a supervisor's own children from being misled.
const SUPERVISOR: &str = "AIDB_SIM_SUPERVISOR";
/// Ends the part of the supervisor's output that the test has already printed once.
const START_MARKER: &str = "-- the hermetic search starts --\n";
const REMEDY: &str = "A hermetic test starts its test function again, which must make the same calls in the same order, \
    on the test's own thread.";

thread_local! {
    /// The results of this test's hermetic calls so far.
    static RESULTS: RefCell<Vec<Option<String>>> = const { RefCell::new(Vec::new()) };
}

#[derive(Serialize, Deserialize)]
struct Request {
    call: String,
    /// The seeds may come from a clock, so the supervisor does not rely on computing the same ones.
    seeds: std::ops::Range<u64>,
    earlier_results: Vec<Option<String>>,
}

#[derive(Serialize, Deserialize)]
struct Verdict {
    /// An `Err` holds the failure report.
    result: Result<(), String>,
    first_run: Option<FirstRun>,
}

/// Returns a description of the test's first failure.
pub(super) fn search(test: &Test, name: &str, caller: &Location<'_>, run: RunFn<'_>, view: View) -> Option<String> {
    if test.fuzz_data.is_some() {
        return test.first_failure(name, test.seeds.clone(), &Threads(run, test.isolation), view);
    }

    let own = Request {
        call: format!("{name} at {caller}"),
        seeds: test.seeds.clone(),
        earlier_results: RESULTS.with_borrow(Vec::clone),
    };
    let failure = if let Some(mailbox) = inherited_mailbox() {
        let request: Request = mailbox.read().expect("the parent wrote a request");
        match request.earlier_results.get(own.earlier_results.len()) {
            Some(result) => result.clone(),
            None => {
                assert!(request.call == own.call, "expected {}, but reached {}", request.call, own.call);
                supervise(&mailbox, &Forks::new(run, test.isolation), &|forks| {
                    test.first_failure(name, request.seeds.clone(), forks, view)
                })
            }
        }
    } else {
        match start_supervisor(test, name, &own) {
            Ok(verdict) => {
                if let (Some(first), Some(_)) = (&verdict.first_run, std::env::var_os(REPLAY)) {
                    replay_here(test, name, first, run);
                }
                verdict.result.err()
            }
            Err(error) => Some(format!("cannot run {name} hermetically: {error}")),
        }
    };
    RESULTS.with_borrow_mut(|results| results.push(failure.clone()));
    failure
}

fn inherited_mailbox() -> Option<Mailbox> {
    let variable = std::env::var(SUPERVISOR).ok()?;
    let descriptor = variable.strip_prefix(&format!("{}:", parent_id()))?.parse().ok()?;
    // SAFETY: the parent left this descriptor open for us, and nothing in this process closes it.
    let inherited = unsafe { BorrowedFd::borrow_raw(descriptor) };
    Some(Mailbox(inherited.try_clone_to_owned().expect("the mailbox is open").into()))
}

fn supervise(mailbox: &Mailbox, forks: &Forks<'_>, search: &dyn Fn(&Forks<'_>) -> Option<String>) -> ! {
    addresses::prepare_supervisor();
    print!("{START_MARKER}");
    eprint!("{START_MARKER}");
    let failure = catch_unwind(AssertUnwindSafe(|| search(forks)));
    let failure = failure.unwrap_or_else(|panic| Some(aidb_engine::internal::message(&*panic).to_owned()));
    mailbox.write(&Verdict { result: failure.map_or(Ok(()), Err), first_run: forks.first_run.take() });
    std::process::exit(0)
}

fn start_supervisor(test: &Test, name: &str, request: &Request) -> io::Result<Verdict> {
    let mailbox = Mailbox::new()?;
    mailbox.write(request);
    let descriptor = mailbox.0.as_raw_fd();

    let mut command = Command::new(std::env::current_exe()?);
    match std::thread::current().name() {
        None => return Err(io::Error::other(format!("it is on an unnamed thread.\n  {REMEDY}"))),
        Some("main") => command.args(std::env::args_os().skip(1)),
        // The test harness names each thread after its test.
        Some(_) => command.args([name, "--exact", "--include-ignored", "--nocapture", "--test-threads=1"]),
    };
    command.env(SUPERVISOR, format!("{}:{descriptor}", std::process::id()));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    // SAFETY: the closure only makes system calls, which is allowed between fork and exec.
    unsafe {
        command.pre_exec(move || {
            die_with_parent();
            addresses::disable_randomization();
            libc::fcntl(descriptor, libc::F_SETFD, 0);
            Ok(())
        });
    }

    let mut supervisor = command.spawn()?;
    let mut stdout = supervisor.stdout.take().expect("it is piped");
    let mut stderr = supervisor.stderr.take().expect("it is piped");
    let early_errors = std::thread::scope(|scope| {
        scope.spawn(|| relay(&mut stdout, &|line| print!("{line}")));
        relay(&mut stderr, &|line| match line.strip_prefix(WARNING) {
            Some(warning) => test.warn(warning.trim_end()),
            None => eprint!("{line}"),
        })
    });
    let status = supervisor.wait()?;
    mailbox.read().ok_or_else(|| {
        io::Error::other(format!("its second process ended without a result ({status}).\n  {REMEDY}\n{early_errors}"))
    })
}

/// Passes the lines after the start marker to `print`, where the test harness can capture them. Returns those before it.
fn relay(pipe: &mut dyn Read, print: &dyn Fn(&str)) -> String {
    let mut pipe = BufReader::new(pipe);
    let mut early = String::new();
    let mut line = Vec::new();
    while pipe.read_until(b'\n', &mut line).is_ok_and(|bytes| bytes > 0) {
        if early.ends_with(START_MARKER) {
            print(&String::from_utf8_lossy(&line));
        } else {
            early.push_str(&String::from_utf8_lossy(&line));
        }
        line.clear();
    }
    early
}

/// Repeats the replayed run in the process that the user started, where breakpoints work.
fn replay_here(test: &Test, name: &str, first: &FirstRun, run: RunFn<'_>) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let has_debugger = status.lines().any(|line| line.strip_prefix("TracerPid:").is_some_and(|pid| pid.trim() != "0"));
    if first.hash.is_none() && !has_debugger {
        return;
    }

    let hash = match child::run_here(&|world| (run(world), Vec::new()), &first.world, test.isolation) {
        Ending::Finished { outcome, .. } => Some(outcome.hash),
        Ending::Panicked(_) | Ending::Died(_) => None,
    };
    if hash != first.hash {
        test.warn(&format!(
            "{name} ran differently in this process than in its report. If other tests or runs came first, replay it \
             alone with `-- --exact`"
        ));
    }
}

//! Moves a part of a test into a fresh process, the supervisor, which is safe to fork.
//!
//! Closures cannot be sent to another process, so the supervisor runs the same test function until it reaches the same
//! call. Earlier supervised calls in that function do not run again: they repeat their recorded results.
#![expect(unsafe_code, reason = "passes a file descriptor to a child process")]

use super::test::coverage::WARNING;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::cell::RefCell;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::process::{CommandExt, parent_id};
use std::panic::{AssertUnwindSafe, Location, catch_unwind};
use std::process::{Command, Stdio};

/// Holds `PID:FD`, the parent and its mailbox. The process ID keeps a supervisor's own children from being misled.
const SUPERVISOR: &str = "AIDB_SIM_SUPERVISOR";
/// Ends the part of the supervisor's output that the test has already printed once.
const START_MARKER: &str = "-- the supervisor starts --\n";
const REMEDY: &str = "A hermetic or recorded test starts its test function again, which must make the same calls in the \
    same order, on the test's own thread.";

thread_local! {
    /// The results of this test's supervised calls so far.
    static RESULTS: RefCell<Vec<Result<Value, String>>> = const { RefCell::new(Vec::new()) };
}

/// An in-memory file that carries one message between processes. Unlike a pipe, it never blocks the writer.
pub(super) struct Mailbox(pub(super) File);

impl Mailbox {
    pub(super) fn new() -> io::Result<Mailbox> {
        // SAFETY: the name is a C string.
        match unsafe { libc::memfd_create(c"aidb-sim".as_ptr(), libc::MFD_CLOEXEC) } {
            -1 => Err(io::Error::last_os_error()),
            // SAFETY: the descriptor is new, so it has no other owner.
            descriptor => Ok(Mailbox(unsafe { File::from_raw_fd(descriptor) })),
        }
    }

    pub(super) fn write(&self, message: &impl Serialize) {
        let bytes = serde_json::to_vec(message).expect("messages are plain data");
        self.0.set_len(0).and_then(|()| self.0.write_all_at(&bytes, 0)).expect("out of memory");
    }

    /// Returns `None` unless the file holds a complete `T`.
    pub(super) fn read<T: DeserializeOwned>(&self) -> Option<T> {
        let mut bytes = vec![0; self.0.metadata().ok()?.len() as usize];
        self.0.read_exact_at(&mut bytes, 0).ok()?;
        serde_json::from_slice(&bytes).ok()
    }
}

/// Ensures that killing a test leaves no process behind.
pub(super) fn die_with_parent() {
    // SAFETY: this request takes no pointers.
    unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong) };
}

/// Lets this process open as many files as it is allowed to ask for. The usual limit is only 1,024.
pub(super) fn raise_file_limit() {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` outlives both calls.
    unsafe {
        if libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) == 0 {
            limit.rlim_cur = limit.rlim_max;
            libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Request {
    call: String,
    input: Value,
    earlier_results: Vec<Result<Value, String>>,
}

/// A call in the test `name`.
pub(super) struct SupervisedCall<'a> {
    pub(super) name: &'a str,
    pub(super) caller: &'a Location<'a>,
    /// Prints a warning of the supervisor.
    pub(super) warn: &'a dyn Fn(&str),
}

/// What a supervisor computes from its input, and from the number of supervised calls that came before.
type Body<'a, I, O> = &'a dyn Fn(I, usize) -> O;

impl SupervisedCall<'_> {
    /// Runs `body` in a supervisor. Pass it as `input` whatever may come from a clock, because that would differ there.
    ///
    /// # Errors
    /// Describes why the supervisor has failed, or returns the message with which `body` has panicked.
    pub(super) fn run<I, O>(&self, input: I, body: Body<'_, I, O>) -> Result<O, String>
    where
        I: Serialize + DeserializeOwned,
        O: Serialize + DeserializeOwned,
    {
        const PLAIN: &str = "messages are plain data";
        let input = serde_json::to_value(input).expect(PLAIN);
        let body = |input, calls| serde_json::to_value(body(serde_json::from_value(input).expect(PLAIN), calls));
        let output = self.run_untyped(input, &|input, calls| body(input, calls).expect(PLAIN))?;
        Ok(serde_json::from_value(output).expect(PLAIN))
    }

    fn run_untyped(&self, input: Value, body: Body<'_, Value, Value>) -> Result<Value, String> {
        let SupervisedCall { name, caller, .. } = self;
        let own =
            Request { call: format!("{name} at {caller}"), input, earlier_results: RESULTS.with_borrow(Vec::clone) };
        let calls = own.earlier_results.len();
        let result = if let Some(mailbox) = inherited_mailbox() {
            let request: Request = mailbox.read().expect("the parent wrote a request");
            match request.earlier_results.get(calls) {
                Some(result) => result.clone(),
                None => {
                    assert!(request.call == own.call, "expected {}, but reached {}", request.call, own.call);
                    supervise(&mailbox, &|| body(request.input.clone(), calls))
                }
            }
        } else {
            self.start_supervisor(&own).unwrap_or_else(|error| Err(format!("cannot run {name}: {error}")))
        };
        RESULTS.with_borrow_mut(|results| results.push(result.clone()));
        result
    }

    fn start_supervisor(&self, request: &Request) -> io::Result<Result<Value, String>> {
        let mailbox = Mailbox::new()?;
        mailbox.write(request);
        let descriptor = mailbox.0.as_raw_fd();

        let mut command = Command::new(std::env::current_exe()?);
        match std::thread::current().name() {
            None => return Err(io::Error::other(format!("it is on an unnamed thread.\n  {REMEDY}"))),
            Some("main") => command.args(std::env::args_os().skip(1)),
            // The test harness names each thread after its test.
            Some(_) => command.args([self.name, "--exact", "--include-ignored", "--nocapture", "--test-threads=1"]),
        };
        command.env(SUPERVISOR, format!("{}:{descriptor}", std::process::id()));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // SAFETY: the closure only makes system calls, which is allowed between fork and exec.
        unsafe {
            command.pre_exec(move || {
                die_with_parent();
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
                Some(warning) => (self.warn)(warning.trim_end()),
                None => eprint!("{line}"),
            })
        });
        let status = supervisor.wait()?;
        mailbox.read().ok_or_else(|| {
            io::Error::other(format!(
                "its second process ended without a result ({status}).\n  {REMEDY}\n{early_errors}"
            ))
        })
    }
}

/// Returns `None` in the process that the user started.
pub(super) fn inherited_mailbox() -> Option<Mailbox> {
    let variable = std::env::var(SUPERVISOR).ok()?;
    let descriptor = variable.strip_prefix(&format!("{}:", parent_id()))?.parse().ok()?;
    // SAFETY: the parent left this descriptor open for us, and nothing in this process closes it.
    let inherited = unsafe { BorrowedFd::borrow_raw(descriptor) };
    Some(Mailbox(inherited.try_clone_to_owned().expect("the mailbox is open").into()))
}

fn supervise(mailbox: &Mailbox, body: &dyn Fn() -> Value) -> ! {
    print!("{START_MARKER}");
    eprint!("{START_MARKER}");
    let result = catch_unwind(AssertUnwindSafe(body));
    mailbox.write(&result.map_err(|panic| aidb_engine::internal::message(&*panic).to_owned()));
    std::process::exit(0)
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

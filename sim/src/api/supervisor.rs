//! Moves a part of a test into a fresh process, the supervisor, which is safe to fork.
//!
//! Closures cannot be sent to another process, so the supervisor runs the same test function until it reaches the same
//! call. Calls that another supervisor has handled do not run again: they repeat their recorded results.
#![expect(unsafe_code, reason = "passes a file descriptor to a child process")]

use super::test::coverage::WARNING;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::cell::RefCell;
use std::fs::File;
use std::io::{self, BufRead, BufReader, PipeWriter, Read, Write};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::process::{CommandExt, parent_id};
use std::panic::{AssertUnwindSafe, Location, catch_unwind};
use std::process::{Child, ChildStderr, ChildStdout, Command, Stdio};

/// Holds `PID:FD:FD`: the parent, its mailbox, and a pipe that gets a byte for each further request. The process ID keeps a
/// supervisor's own children from being misled.
const SUPERVISOR: &str = "AIDB_SIM_SUPERVISOR";
/// Ends the part of the supervisor's output that the test has already printed once.
const START_MARKER: &str = "-- the supervisor starts --\n";
const END_MARKER: &str = "-- the supervisor is done --\n";
const REMEDY: &str = "A hermetic or recorded test starts its test function again, which must make the same calls in the \
    same order, on the test's own thread.";

thread_local! {
    /// The results of this test's supervised calls so far.
    static RESULTS: RefCell<Vec<Result<Value, String>>> = const { RefCell::new(Vec::new()) };
    static SHARED: RefCell<Option<Supervisor>> = const { RefCell::new(None) };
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

/// Which process handles a call.
#[derive(Clone, Copy)]
#[allow(dead_code, reason = "each feature uses one variant")]
pub(super) enum SupervisorUse {
    /// A new one, whose memory no earlier call has affected. The function must be async-signal-safe.
    Fresh { before_exec: fn() },
    /// The same one for all such calls of a test. If the test visits its cases in a random order, for example that of a
    /// `HashSet`, each of them still runs once.
    Shared,
}

/// A call in the test `name`.
pub(super) struct SupervisedCall<'a> {
    pub(super) name: &'a str,
    pub(super) caller: &'a Location<'a>,
    pub(super) process: SupervisorUse,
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
        let result = match inherited_channel() {
            Some((mailbox, requests)) => serve(&own, &mailbox, requests, body),
            None => self.delegate(&own).unwrap_or_else(|error| Err(format!("cannot run {name}: {error}"))),
        };
        RESULTS.with_borrow_mut(|results| results.push(result.clone()));
        result
    }

    fn delegate(&self, request: &Request) -> io::Result<Result<Value, String>> {
        let is_shared = matches!(self.process, SupervisorUse::Shared);
        let mut supervisor = match if is_shared { SHARED.take() } else { None } {
            Some(mut supervisor) => {
                supervisor.mailbox.write(request);
                supervisor.requests.write_all(&[0])?;
                supervisor
            }
            None => self.start_supervisor(request)?,
        };

        let Supervisor { stdout, stderr, .. } = &mut supervisor;
        let early_errors = std::thread::scope(|scope| {
            scope.spawn(|| relay(stdout, &|line| print!("{line}")));
            relay(stderr, &|line| match line.strip_prefix(WARNING) {
                Some(warning) => (self.warn)(warning.trim_end()),
                None => eprint!("{line}"),
            })
        });
        let Some(result) = supervisor.mailbox.read() else {
            let status = supervisor.process.wait()?;
            let text = format!("its second process ended without a result ({status}).\n  {REMEDY}\n{early_errors}");
            return Err(io::Error::other(text));
        };
        if is_shared {
            SHARED.set(Some(supervisor));
        }
        Ok(result)
    }

    #[expect(clippy::disallowed_methods, reason = "starts a real process")]
    fn start_supervisor(&self, request: &Request) -> io::Result<Supervisor> {
        let mailbox = Mailbox::new()?;
        mailbox.write(request);
        let (receiver, requests) = io::pipe()?;
        let descriptors = [mailbox.0.as_raw_fd(), receiver.as_raw_fd()];

        let mut command = Command::new(std::env::current_exe()?);
        match std::thread::current().name() {
            None => return Err(io::Error::other(format!("it is on an unnamed thread.\n  {REMEDY}"))),
            Some("main") => command.args(std::env::args_os().skip(1)),
            // The test harness names each thread after its test.
            Some(_) => command.args([self.name, "--exact", "--include-ignored", "--nocapture", "--test-threads=1"]),
        };
        command.env(SUPERVISOR, format!("{}:{}:{}", std::process::id(), descriptors[0], descriptors[1]));
        let stdin = match self.process {
            SupervisorUse::Fresh { .. } => Stdio::null(),
            // Reading a directory fails. With empty input, the test could silently choose another case than its parent.
            SupervisorUse::Shared => File::open("/")?.into(),
        };
        command.stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped());
        let process_use = self.process;
        // SAFETY: the closure only makes system calls, which is allowed between fork and exec.
        unsafe {
            command.pre_exec(move || {
                die_with_parent();
                if let SupervisorUse::Fresh { before_exec } = process_use {
                    before_exec();
                }
                for descriptor in descriptors {
                    libc::fcntl(descriptor, libc::F_SETFD, 0);
                }
                Ok(())
            });
        }

        let mut process = command.spawn()?;
        let stdout = BufReader::new(process.stdout.take().expect("it is piped"));
        let stderr = BufReader::new(process.stderr.take().expect("it is piped"));
        Ok(Supervisor { process, mailbox, requests, stdout, stderr })
    }
}

/// A supervisor as its parent sees it. It is killed when this is dropped.
struct Supervisor {
    process: Child,
    mailbox: Mailbox,
    requests: PipeWriter,
    stdout: BufReader<ChildStdout>,
    stderr: BufReader<ChildStderr>,
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

#[cfg_attr(not(feature = "hermetic"), expect(dead_code, reason = "only hermetic runs are replayed in the parent"))]
pub(super) fn is_supervisor() -> bool {
    inherited_channel().is_some()
}

/// Returns the mailbox and the pipe of a supervisor.
fn inherited_channel() -> Option<(Mailbox, File)> {
    let variable = std::env::var(SUPERVISOR).ok()?;
    let (mailbox, requests) = variable.strip_prefix(&format!("{}:", parent_id()))?.split_once(':')?;
    let duplicate = |descriptor: &str| {
        // SAFETY: the parent left this descriptor open for us, and nothing in this process closes it.
        let inherited = unsafe { BorrowedFd::borrow_raw(descriptor.parse().ok()?) };
        Some(File::from(inherited.try_clone_to_owned().expect("the descriptor is open")))
    };
    Some((Mailbox(duplicate(mailbox)?), duplicate(requests)?))
}

/// Handles the call `own` in a supervisor. Returns only once the parent has asked for a later call.
fn serve(own: &Request, mailbox: &Mailbox, mut requests: File, body: Body<'_, Value, Value>) -> Result<Value, String> {
    let calls = own.earlier_results.len();
    let mut request: Request = mailbox.read().expect("the parent wrote a request");
    if calls < request.earlier_results.len() {
        return request.earlier_results.swap_remove(calls);
    }
    assert!(request.call == own.call, "expected {}, but reached {}", request.call, own.call);

    print!("{START_MARKER}");
    eprint!("{START_MARKER}");
    let result = catch_unwind(AssertUnwindSafe(|| body(request.input, calls)));
    let result = result.map_err(|panic| aidb_engine::base::panics::message(&*panic).to_owned());
    mailbox.write(&result);
    print!("{END_MARKER}");
    eprint!("{END_MARKER}");

    if requests.read_exact(&mut [0]).is_err() {
        std::process::exit(0);
    }
    result
}

/// Passes the lines between the markers to `print`, where the test harness can capture them. Returns those before them.
fn relay(pipe: &mut dyn BufRead, print: &dyn Fn(&str)) -> String {
    let mut early = String::new();
    let mut line = Vec::new();
    while pipe.read_until(b'\n', &mut line).is_ok_and(|bytes| bytes > 0) {
        let text = String::from_utf8_lossy(&line);
        if !early.ends_with(START_MARKER) {
            early.push_str(&text);
        } else if let Some(unfinished) = text.strip_suffix(END_MARKER) {
            print(unfinished);
            break;
        } else {
            print(&text);
        }
        line.clear();
    }
    early
}

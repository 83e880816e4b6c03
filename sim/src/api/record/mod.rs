//! [`record`]: power losses under unmodified programs.
//!
//! The program runs once, with real threads, clocks and sockets, while its changes to one directory are recorded. The
//! simulated disk then produces the states that a power loss could have left, and the user's check runs on each of them
//! as a real directory. All of this happens in a [supervisor](super::supervisor), which forks for every closure.
//!
//! | file | role |
//! |---|---|
//! | `session.rs` | the phases of a test, and the files that a failure leaves |
//! | `process.rs` | runs a closure in a child process |
//! | `tracer.rs`, `tracee.rs` | stop the program at its system calls, and order them |
//! | `calls.rs` | finds out what a system call may change |
//! | `observer.rs` | turns its effect on the directory into the steps of a `recording.rs` |
//! | `search.rs` | chooses the power losses, and shrinks one that fails |
//! | `tree.rs` | writes, reads and compares whole directories |
//! | `explain.rs` | puts a failure into words |
//!
//! **Invariant:** the recorded steps reproduce the real directory byte for byte, or the test fails. **Checked by**
//! `a_change_that_escapes_the_recording_fails_the_test`.
//!
//! Source: Pillai et al., "All File Systems Are Not Created Equal" (ALICE).
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "uses real files and processes")]

use aidb::Json;
use aidb::typed::Codec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::error::Error;
use std::fmt;
use std::marker::PhantomData;
use std::panic::Location;
use std::path::{Path, PathBuf};
use std::time::Duration;

cfg_select! {
    all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")) => {
        mod calls;
        mod explain;
        mod observer;
        mod process;
        #[cfg(test)]
        mod real_disk_tests;
        mod recording;
        mod search;
        mod session;
        mod tracee;
        mod tracer;
        mod tree;

        use calls::send_ack;
        use session::run;
    }
    _ => {
        fn send_ack(_: &[u8], _: AckTime) {}

        fn run(_: &Settings<'_>, _: CheckFn<'_>, _: &Location<'_>) -> Result<u64, RecordError> {
            let text = "`record` needs Linux on x86-64 or AArch64; put `#[cfg(target_os = \"linux\")]` on this test";
            Err(RecordError(text.into()))
        }
    }
}

type Fallible = Result<(), Box<dyn Error>>;
type DirFn<'a, T> = Box<dyn Fn(&Path) -> T + 'a>;
/// A check that takes its acknowledgements as JSON.
type CheckFn<'a> = &'a dyn Fn(&Path, &[&str]) -> Fallible;

/// Creates a test that cuts the power under `program`, which can use any library or start any binary.
///
/// The program runs once, in a child process, and stores its data in the directory that it is given. Whenever it has been
/// told that something is durable, it says so with [`AckLog::ack`]. [`RecordedTest::check`] then gets many directories
/// that a power loss could have left, each with the acknowledgements up to that moment.
///
/// ```
/// use std::fs::{self, File};
/// use std::io::Write;
///
/// # #[cfg(target_os = "linux")]
/// aidb_sim::record(|dir, log| {
///     for version in 1..=3 {
///         let mut file = File::create(dir.join("config.tmp"))?;
///         write!(file, "{version}")?;
///         file.sync_all()?;
///         fs::rename(dir.join("config.tmp"), dir.join("config"))?;
///         File::open(dir)?.sync_all()?;
///         log.ack(version);
///     }
///     Ok(())
/// })
/// .check(|dir, acked: &[u32]| {
///     if let Some(&last) = acked.last() {
///         assert!(fs::read_to_string(dir.join("config"))?.parse::<u32>()? >= last);
///     }
///     Ok(())
/// });
/// ```
///
/// # Processes
/// The test function is started again in a second process, which forks for every call of a closure. So **the code before
/// the test runs twice, changes that a closure makes to variables are lost, and threads that were started outside a
/// closure do not exist inside it.** The closures that run are those of the second process, which cannot read its input,
/// so it must arrive at the same calls by itself. When a closure returns, the threads and processes that it has started
/// are killed.
///
/// # What is recorded
/// All threads and subprocesses are traced, with everything that they do to the names and contents in the directory.
/// Files with a shared memory mapping are compared before every other change, sync and acknowledgement, which takes time
/// in proportion to their size, and does not show the order of the stores in between. Permissions are those at the end of
/// the run, except that the owner can always read and write. Timestamps, owners, extended attributes, sockets and FIFOs
/// are left out. io_uring and kernel AIO fail with `ENOSYS`, so that the program falls back.
///
/// The test fails if the recording does not reproduce the real directory, if a file is moved or linked into it from
/// outside, or if the program exchanges two names with `RENAME_EXCHANGE`. It also fails once a file exceeds 256 MiB or
/// all writes exceed 1 GiB. Tracing needs Linux 5.3 on x86-64 or AArch64, and permission to use `ptrace` and seccomp.
pub fn record<'a, A>(program: impl Fn(&Path, AckLog<A>) -> Fallible + 'a) -> RecordedTest<'a, A> {
    let settings = Settings {
        program: Box::new(move |dir| program(dir, AckLog(PhantomData))),
        setup: None,
        ignores_sync: None,
        file_system: FileSystem::Posix,
        states: None,
        recoveries: 0,
        seed: 0,
        timeout: Duration::from_secs(60),
    };
    RecordedTest { settings, acks: PhantomData }
}

/// A power-loss test, created by [`record`].
#[must_use = "a test does nothing until `check` is called"]
pub struct RecordedTest<'a, A> {
    settings: Settings<'a>,
    acks: PhantomData<fn(A)>,
}

#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "the test only fails there"))]
struct Settings<'a> {
    program: DirFn<'a, Fallible>,
    setup: Option<DirFn<'a, Fallible>>,
    ignores_sync: Option<DirFn<'a, bool>>,
    file_system: FileSystem,
    states: Option<u64>,
    recoveries: u64,
    seed: u64,
    timeout: Duration,
}

/// What a program may rely on after a power loss, besides its syncs.
///
/// In every model, a rename is atomic within a directory, a write to a 512-byte sector of a file's existing contents is
/// atomic, and a write never affects the bytes around it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum FileSystem {
    /// Nothing else. A name is durable only after a sync of its directory, unsynced changes survive in any combination,
    /// and appended bytes may read as zeros or garbage. A file that moved to another directory may have both names.
    #[default]
    Posix,
    /// The ordering of ext4 with its default options. Names are created, renamed and removed in order, and syncing a new
    /// file also makes its name durable. A file keeps a prefix of its appended bytes, which zeros may follow.
    ///
    /// A rename can still survive without the file's unsynced contents.
    Ext4,
}

impl<'a, A> RecordedTest<'a, A> {
    /// Fills the directory before the program starts. What `setup` leaves there counts as durable.
    pub fn setup(mut self, setup: impl Fn(&Path) -> Fallible + 'a) -> Self {
        self.settings.setup = Some(Box::new(setup));
        self
    }

    /// Selects the guarantees that the program may rely on. The default is [`FileSystem::Posix`].
    pub fn file_system(mut self, file_system: FileSystem) -> Self {
        self.settings.file_system = file_system;
        self
    }

    /// Limits how many states are checked in which only some of the unsynced changes are lost. The default is 1,000.
    ///
    /// Regardless of this limit, the test loses all of them, and none, before every sync and after every
    /// acknowledgement. Half of the limit goes to losing one change at a time there, and the test warns if the default
    /// does not cover a quarter of them.
    pub fn states(mut self, states: u64) -> Self {
        self.settings.states = Some(states);
        self
    }

    /// Also cuts the power a second time, while the check is recovering from `recoveries` of the states.
    ///
    /// The check is then recorded like the program, and runs again on what it has left, with the same acknowledgements.
    /// It must therefore tolerate its own writes. The recoveries together get as many [states](Self::states) as the
    /// program does.
    pub fn interrupt_recoveries(mut self, recoveries: u64) -> Self {
        self.settings.recoveries = recoveries;
        self
    }

    /// Sets the seed that samples the states. The default is 0.
    pub fn seed(mut self, seed: u64) -> Self {
        self.settings.seed = seed;
        self
    }

    /// Sets how long the program, and each run of the check, may take. The default is one minute.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.timeout = timeout;
        self
    }

    /// Plants a bug, to verify that the check finds it: syncs have no effect if `is_ignored` accepts their path.
    ///
    /// The path is relative to the directory, which is `.` itself. The test fails if no sync is ignored.
    pub fn ignore_syncs(mut self, is_ignored: impl Fn(&Path) -> bool + 'a) -> Self {
        self.settings.ignores_sync = Some(Box::new(is_ignored));
        self
    }
}

impl<A: DeserializeOwned> RecordedTest<'_, A> {
    /// Records the program, and calls `check` with each state and the acknowledgements that came before it.
    ///
    /// The power can fail before the program has created anything, so the check must also accept an empty directory, and
    /// work that was done but not yet acknowledged. It may change the directory, whose path is the same as the program's.
    ///
    /// If [`REPLAY`](crate::REPLAY) names a recording that this call has saved, only its failing state is checked, and
    /// the program does not run.
    ///
    /// # Panics
    /// Panics if the check returns an error, panics, aborts or times out. The message names the fewest lost changes that
    /// still fail it, the missing sync, a copy of the directory and a replay command. Also panics if the program fails,
    /// changes nothing or cannot be recorded.
    #[track_caller]
    pub fn check(self, check: impl Fn(&Path, &[A]) -> Fallible) {
        if let Err(error) = self.try_check(check) {
            panic!("{error}");
        }
    }

    /// Like [`check`](Self::check), but returns the number of distinct states that passed, or the failure.
    ///
    /// # Errors
    /// Fails wherever `check` panics.
    #[track_caller]
    pub fn try_check(self, check: impl Fn(&Path, &[A]) -> Fallible) -> Result<u64, RecordError> {
        let decode = |ack: &&str| {
            serde_json::from_str(ack).map_err(|error| format!("the acknowledgement {ack} does not read back: {error}"))
        };
        let check = |dir: &Path, acks: &[&str]| check(dir, &acks.iter().map(decode).collect::<Result<Vec<A>, _>>()?);
        run(&self.settings, &check, Location::caller())
    }
}

/// Records what a program has been told is durable. It can be copied to any thread.
pub struct AckLog<A>(PhantomData<fn(A)>);

/// When an acknowledgement counts as given.
#[derive(Clone, Copy)]
enum AckTime {
    Now,
    LastReply,
}

impl<A: Serialize + DeserializeOwned> AckLog<A> {
    /// Acknowledges `value`, which the check then receives for every later power loss.
    ///
    /// # Panics
    /// Panics if JSON would change `value`, as it does NaN and `Some(None)`.
    pub fn ack(self, value: A) {
        Self::send(&value, AckTime::Now);
    }

    /// Like [`ack`](Self::ack), for a client that has just read the confirmation from a socket or pipe.
    ///
    /// The acknowledgement is dated back to the last write to any socket or pipe. This finds a server that replies first
    /// and then syncs, even if the sync is over by the time the client has read the reply. It misses one that writes to
    /// another socket or pipe after its sync.
    pub fn ack_reply(self, value: A) {
        Self::send(&value, AckTime::LastReply);
    }

    fn send(value: &A, time: AckTime) {
        let mut json = Vec::new();
        Json::encode(value, &mut json).unwrap_or_else(|error| panic!("cannot acknowledge this value: {error}"));
        send_ack(&json, time);
    }
}

impl<A> Clone for AckLog<A> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<A> Copy for AckLog<A> {}

impl<A> fmt::Debug for AckLog<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AckLog")
    }
}

/// The failure of a [`RecordedTest`], which displays as its report.
pub struct RecordError(Report);

#[derive(Serialize, Deserialize)]
struct Report {
    text: String,
    state_dir: Option<PathBuf>,
}

impl RecordError {
    /// Returns a copy of the directory on which the check has failed, as the power loss left it. Returns `None` if the
    /// test has failed for another reason, such as an error in the program.
    pub fn state_dir(&self) -> Option<&Path> {
        self.0.state_dir.as_deref()
    }
}

impl<T: Into<String>> From<T> for Report {
    fn from(text: T) -> Report {
        Report { text: text.into(), state_dir: None }
    }
}

impl fmt::Display for RecordError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.text)
    }
}

/// Shows the report too, so that `unwrap` is readable.
impl fmt::Debug for RecordError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Error for RecordError {}

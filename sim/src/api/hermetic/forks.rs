//! [`Forks`]: executes each run in a forked copy of the supervisor.
//!
//! The supervisor never runs the application or tokio itself, so every copy starts from the same state. Its only other
//! thread is that of the test harness, which is waiting for the test and holds no lock.
//!
//! A simulated crash unwinds its threads, so that they release whatever they have borrowed from the test's state. That
//! also runs destructors and poisons locks, which no real crash does. If a run dies of it, it is repeated with crashes
//! that abandon their threads instead.
#![expect(unsafe_code, reason = "std cannot fork")]

use super::child::{self, Ending, Job, Reply};
use crate::api::supervisor::{Mailbox, die_with_parent};
use crate::api::test::coverage::note_escape;
use crate::api::test::runner::{Isolation, RunFn, Runner, Runs, Worlds};
use crate::runtime::survey::{DiskPoint, DiskSurvey, Surveyed};
use crate::{Outcome, REPLAY, Violation, WorldConfig};
use serde::{Deserialize, Serialize};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, Write};
use std::num::NonZero;
use std::os::fd::AsRawFd;
use std::os::unix::process::ExitStatusExt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::process::ExitStatus;
use std::rc::Rc;
use std::time::Duration;

/// The environment variable that limits the number of parallel runs.
const JOBS: &str = "SIM_JOBS";
/// Limits the runs that are started while an earlier one is unfinished, because each holds a file descriptor.
const AHEAD_MAX: usize = 256;
/// Once a run has hung, its variants get only this long, plus a multiple of the longest computation that did finish.
const REPEATED_HANG_TIMEOUT: Duration = Duration::from_millis(200);

/// The run that `SIM_REPLAY` selects.
#[derive(Serialize, Deserialize)]
pub(super) struct FirstRun {
    pub(super) world: WorldConfig,
    /// `None` if it hung or killed its process.
    pub(super) hash: Option<u64>,
}

pub(super) struct Forks<'a> {
    run: RunFn<'a>,
    isolation: Cell<Isolation>,
    is_replay: bool,
    longest_stall: Cell<Duration>,
    pub(super) first_run: RefCell<Option<FirstRun>>,
}

/// A run's process, which is killed if it is dropped unfinished.
struct Fork {
    pid: libc::pid_t,
    world: WorldConfig,
    mailbox: Mailbox,
    shows_output: bool,
    /// Set once the process has been reaped.
    status: Rc<OnceCell<ExitStatus>>,
}

thread_local! {
    /// The statuses of the children that have not been reaped. One batch of runs can start while another is in flight,
    /// so whoever reaps a child need not be the one who waits for it.
    static UNREAPED: RefCell<BTreeMap<libc::pid_t, Rc<OnceCell<ExitStatus>>>> = const { RefCell::new(BTreeMap::new()) };
}

impl Fork {
    fn is_running(&self) -> bool {
        self.status.get().is_none()
    }

    fn wait(&self) -> ExitStatus {
        if self.is_running() {
            reap(self.pid);
        }
        *self.status.get().expect("the child was just reaped")
    }
}

impl Drop for Fork {
    fn drop(&mut self) {
        if self.is_running() {
            // SAFETY: the call takes no pointers. The child has not been reaped, so the ID is still its own.
            unsafe { libc::kill(self.pid, libc::SIGKILL) };
            self.wait();
        }
    }
}

/// Reaps the child `pid`, or any child if it is -1, and sets its status.
fn reap(pid: libc::pid_t) {
    loop {
        let mut status = 0;
        // SAFETY: `status` outlives the call.
        let reaped = unsafe { libc::waitpid(pid, &raw mut status, 0) };
        if reaped > 0 {
            // The test may have started a process of its own.
            if let Some(slot) = UNREAPED.with_borrow_mut(|children| children.remove(&reaped)) {
                slot.get_or_init(|| ExitStatus::from_raw(status));
            }
            return;
        }
        let error = io::Error::last_os_error();
        assert!(error.kind() == io::ErrorKind::Interrupted, "cannot wait for a run: {error}");
    }
}

impl<'a> Forks<'a> {
    pub(super) fn new(run: RunFn<'a>, isolation: Isolation) -> Forks<'a> {
        Forks {
            run,
            isolation: Cell::new(isolation),
            is_replay: std::env::var_os(REPLAY).is_some(),
            longest_stall: Cell::default(),
            first_run: RefCell::default(),
        }
    }

    fn start(&self, world: WorldConfig, job: Job<'_>, shows_output: bool) -> Fork {
        let mailbox = Mailbox::new().unwrap_or_else(|error| panic!("cannot start a run: {error}; lower {JOBS}"));
        let _ = io::stdout().flush();
        // SAFETY: no other thread holds a lock; see the module documentation.
        let pid = unsafe { libc::fork() };
        assert!(pid >= 0, "cannot start a run: {}; lower {JOBS}", io::Error::last_os_error());
        if pid > 0 {
            let status = Rc::default();
            UNREAPED.with_borrow_mut(|children| children.insert(pid, Rc::clone(&status)));
            return Fork { pid, world, mailbox, shows_output, status };
        }

        // The child must not unwind into its copy of the search.
        let result = catch_unwind(AssertUnwindSafe(|| {
            die_with_parent();
            if !shows_output {
                discard_output();
            }
            child::run_forked(job, &world, self.isolation.get(), &mailbox);
        }));
        // Unlike `_exit`, this flushes the output and lets coverage tools save their counters.
        std::process::exit(result.is_err().into())
    }

    fn plain_job(&self) -> impl Fn(&WorldConfig) -> (Outcome, Surveyed) {
        |world| ((self.run)(world), Surveyed::default())
    }

    fn execute(&self, world: WorldConfig, job: Job<'_>, shows_output: bool) -> (Outcome, Surveyed) {
        self.finish(self.start(world, job, shows_output), job)
    }

    /// Returns the result of `fork`, which runs `job`.
    fn finish(&self, fork: Fork, job: Job<'_>) -> (Outcome, Surveyed) {
        let status = fork.wait();
        let reply: Option<Reply<'_>> = fork.mailbox.read();
        if let Some(reply) = &reply {
            self.longest_stall.set(self.longest_stall.get().max(reply.longest_stall));
        }

        let outcome = match reply.map(|reply| reply.ending) {
            Some(Ending::Finished { outcome, surveyed, escape }) => {
                if let Some(escape) = escape {
                    note_escape(|| escape);
                }
                self.note_run(&fork.world, Some(outcome.hash));
                return (*outcome, surveyed);
            }
            Some(Ending::Panicked(message)) => resume_unwind(Box::new(message)),
            Some(Ending::Died(remains)) => {
                if remains.has_hung() {
                    let isolation = self.isolation.get();
                    let hang_timeout = isolation.hang_timeout.min(REPEATED_HANG_TIMEOUT + 4 * self.longest_stall.get());
                    self.isolation.set(Isolation { hang_timeout, ..isolation });
                }
                if remains.is_in_crash && !fork.world.abandons_threads {
                    let world = WorldConfig { abandons_threads: true, ..fork.world.clone() };
                    return self.execute(world, job, fork.shows_output);
                }
                remains.into_outcome()
            }
            None => {
                let message = format!("the run's process ended ({status}), perhaps because it ran out of memory");
                Outcome { violation: Some(Violation { kind: Violation::DIES.into(), message }), ..Outcome::default() }
            }
        };

        self.note_run(&fork.world, None);
        (outcome, Surveyed::default())
    }

    fn note_run(&self, world: &WorldConfig, hash: Option<u64>) {
        if self.first_run.borrow().is_some() {
            return;
        }
        self.first_run.replace(Some(FirstRun { world: world.clone(), hash }));

        // A replay's output normally comes from the test's own process, which would not survive this run.
        if self.is_replay && hash.is_none() {
            self.execute(world.clone(), &self.plain_job(), true);
        }
    }
}

impl Runner for Forks<'_> {
    fn run(&self, world: &WorldConfig) -> Outcome {
        self.execute(world.clone(), &self.plain_job(), false).0
    }

    fn survey(&self, world: &WorldConfig, first_fault: Option<DiskPoint>) -> (Outcome, Surveyed) {
        let job = |world: &WorldConfig| DiskSurvey::record(first_fault, || (self.run)(world));
        let is_first = self.first_run.borrow().is_none();
        let (outcome, surveyed) = self.execute(world.clone(), &job, false);
        // A measurement that passes is not the run that a replay has asked for.
        if is_first && outcome.violation.is_none() {
            self.first_run.take();
        }
        (outcome, surveyed)
    }

    fn run_all<'a>(&'a self, mut worlds: Worlds<'a>) -> Runs<'a> {
        let job = self.plain_job();
        let jobs = parallel_jobs();
        let mut forks: VecDeque<Fork> = VecDeque::new();
        Box::new(std::iter::from_fn(move || {
            while forks.front().is_none_or(Fork::is_running) {
                let running = forks.iter().filter(|fork| fork.is_running()).count();
                let room = (jobs - running).min(AHEAD_MAX.min(8 * jobs) - forks.len());
                forks.extend(worlds.by_ref().take(room).map(|world| self.start(world, &job, !self.is_replay)));
                if forks.front()?.is_running() {
                    reap(-1);
                }
            }
            let first = forks.pop_front()?;
            Some((first.world.clone(), self.finish(first, &job).0))
        }))
    }
}

fn parallel_jobs() -> usize {
    let jobs: Option<NonZero<usize>> = match std::env::var(JOBS) {
        Ok(text) => Some(text.parse().unwrap_or_else(|_| panic!("{JOBS} must be a positive number, not {text:?}"))),
        Err(_) => std::thread::available_parallelism().ok(),
    };
    jobs.map_or(1, NonZero::get).min(AHEAD_MAX)
}

fn discard_output() {
    let Ok(null) = File::options().write(true).open("/dev/null") else { return };
    for descriptor in [libc::STDOUT_FILENO, libc::STDERR_FILENO] {
        // SAFETY: both descriptors stay open.
        unsafe { libc::dup2(null.as_raw_fd(), descriptor) };
    }
}

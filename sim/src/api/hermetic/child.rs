//! Executes one hermetic run, while the calling thread watches for a hang.
//!
//! The run gets a new thread, because std and `rand` keep their random state in thread-locals.
#![expect(unsafe_code, reason = "lends the test's closures to another thread, and sends that thread a signal")]

use super::addresses;
use super::death::{self, Remains};
use super::sandbox;
use crate::api::supervisor::{Mailbox, raise_file_limit};
use crate::api::test::runner::{Isolation, RunFn, Runner};
use crate::runtime::survey::{DiskPoint, DiskSurvey, Surveyed};
use crate::runtime::watchdog::{Heartbeat, is_sleeping};
use crate::{Outcome, WorldConfig};
use aidb_engine::base::panics::message;
use serde::{Deserialize, Serialize};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;
use tracing::Dispatch;

/// The same as a main thread's, since the test may have been written for one.
const STACK_BYTES: usize = 8 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a hung run is asked to save its state before it is given up.
const SIGNALS_MAX: u32 = 200;

static LONGEST_STALL_MS: AtomicU64 = AtomicU64::new(0);

pub(super) type Job<'a> = &'a dyn Fn(&WorldConfig) -> (Outcome, Surveyed);

/// What a run leaves in its mailbox.
#[derive(Serialize, Deserialize)]
pub(super) struct Reply<'a> {
    pub(super) ending: Ending<'a>,
    /// The longest time without a step from which the run recovered.
    pub(super) longest_stall: Duration,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Ending<'a> {
    Finished {
        outcome: Box<Outcome>,
        surveyed: Surveyed,
        /// The first escape, if the test allows them.
        escape: Option<String>,
    },
    /// The test's setup panicked.
    Panicked(String),
    Died(Remains<'a>),
}

impl Reply<'_> {
    pub(super) fn new(ending: Ending<'_>) -> Reply<'_> {
        Reply { ending, longest_stall: Duration::from_millis(LONGEST_STALL_MS.load(Relaxed)) }
    }
}

/// Runs `job` in a process that exists only for it.
pub(super) fn run_forked(job: Job<'_>, world: &WorldConfig, isolation: Isolation, mailbox: &Mailbox) {
    addresses::occupy_main_heap();
    let heartbeat = Arc::new(Heartbeat::default());
    let (started, running) = channel();
    let run = || {
        // Dropping the sender ends the watch, also after a panic.
        let started = started;
        addresses::prepare_run();
        heartbeat.install();
        death::prepare(mailbox);
        // SAFETY: the call takes no arguments.
        let _ = started.send(unsafe { libc::syscall(libc::SYS_gettid) });
        run_sandboxed(job, world, isolation)
    };
    let ending = on_new_thread(Box::new(run), &|| watch(&running, &heartbeat, isolation.hang_timeout));
    mailbox.write(&Reply::new(ending));
}

/// Runs `job` in this process, without protection against hangs and aborts.
pub(super) fn run_here(job: Job<'_>, world: &WorldConfig, isolation: Isolation) -> Ending<'static> {
    on_new_thread(Box::new(|| run_sandboxed(job, world, isolation)), &|| ())
}

/// Executes each run on a new thread of this process, where a fuzzer can see its coverage.
pub(super) struct Threads<'a>(pub(super) RunFn<'a>, pub(super) Isolation);

impl Threads<'_> {
    fn finish(&self, job: Job<'_>, world: &WorldConfig) -> (Outcome, Surveyed) {
        match run_here(job, world, self.1) {
            Ending::Finished { outcome, surveyed, .. } => (*outcome, surveyed),
            Ending::Panicked(message) => panic!("{message}"),
            Ending::Died(_) => unreachable!("only a forked run reports its death"),
        }
    }
}

impl Runner for Threads<'_> {
    fn run(&self, world: &WorldConfig) -> Outcome {
        self.finish(&|world| ((self.0)(world), Surveyed::default()), world).0
    }

    fn survey(&self, world: &WorldConfig, first_fault: Option<DiskPoint>) -> (Outcome, Surveyed) {
        self.finish(&|world| DiskSurvey::record(first_fault, || (self.0)(world)), world)
    }
}

fn run_sandboxed(job: Job<'_>, world: &WorldConfig, isolation: Isolation) -> Ending<'static> {
    // Each host's runtime has up to four file descriptors.
    raise_file_limit();
    sandbox::enter(world, isolation.allows_escapes);
    let result = catch_unwind(AssertUnwindSafe(|| job(world)));
    let escape = sandbox::leave();
    match result {
        Ok((outcome, surveyed)) => Ending::Finished { outcome: Box::new(outcome), surveyed, escape },
        Err(panic) => Ending::Panicked(message(&*panic).to_owned()),
    }
}

type Body<'a> = Box<dyn FnOnce() -> Ending<'static> + 'a>;

struct Lent<'a>(Body<'a>);

// SAFETY: the thread that owns the captured values runs no application code until the borrower has been joined, so
// they are never used concurrently.
unsafe impl Send for Lent<'_> {}

fn on_new_thread(body: Body<'_>, meanwhile: &dyn Fn()) -> Ending<'static> {
    let body = Lent(body);
    let subscriber = tracing::dispatcher::get_default(Dispatch::clone);
    let builder = std::thread::Builder::new().name(crate::api::test::test_name()).stack_size(STACK_BYTES);
    std::thread::scope(|scope| {
        let thread = builder.spawn_scoped(scope, move || {
            let body = body;
            tracing::dispatcher::with_default(&subscriber, body.0)
        });
        let thread = thread.expect("cannot start the thread of a run");
        meanwhile();
        thread.join().expect("the run catches its panics")
    })
}

/// Returns when the run ends, and kills it if it computes or sleeps for `timeout` without taking a step.
fn watch(running: &Receiver<libc::c_long>, heartbeat: &Heartbeat, timeout: Duration) {
    let Ok(thread) = running.recv() else { return };
    let stat_path = format!("/proc/self/task/{thread}/stat");
    let mut steps = 0;
    let mut cpu_before = cpu_time();
    let mut stall = Duration::ZERO;
    let mut signals = 0;

    while running.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let cpu_now = cpu_time();
        let computed = cpu_now - std::mem::replace(&mut cpu_before, cpu_now);
        if heartbeat.has_advanced(&mut steps) {
            LONGEST_STALL_MS.fetch_max(std::mem::take(&mut stall).as_millis() as u64, Relaxed);
            continue;
        }

        let is_blocked = std::fs::read_to_string(&stat_path).is_ok_and(|stat| is_sleeping(&stat));
        stall += if is_blocked { POLL_INTERVAL } else { computed };
        if stall >= timeout {
            signals += 1;
            let signal = match (signals > SIGNALS_MAX, is_blocked) {
                (true, _) => libc::SIGKILL,
                (false, true) => death::BLOCKED,
                (false, false) => death::SPINNING,
            };
            // SAFETY: the call takes no pointers, and can reach only this process.
            unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), thread, signal) };
        }
    }
}

fn cpu_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` outlives the call.
    unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

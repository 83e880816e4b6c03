//! A watchdog that detects a simulated thread blocking on something outside the simulator's control.
//!
//! All simulated threads share one OS thread, so if one waits for a `std::sync::Mutex` that another holds, the holder
//! can never run to release it. The simulator cannot detect this from the inside, so a separate thread watches it. If
//! the OS thread sleeps for [`IDLE_POLLS_MAX`] polls without taking a step, the watchdog reports the cause and
//! terminates the process.
//!
//! A thread that computes for as long may merely be slow, so it only earns a warning. The watchdog is active only on
//! Linux, and hermetic tests have their own.
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "looks at a world from the outside")]

use std::cell::RefCell;
use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How many consecutive idle polls count as a hang. This amounts to ten seconds.
const IDLE_POLLS_MAX: u32 = 40;
/// The exit code that Rust's test harness uses for a failed test.
const TEST_FAILURE_EXIT_CODE: i32 = 101;

thread_local! {
    static HEARTBEAT: RefCell<Option<Arc<Heartbeat>>> = const { RefCell::new(None) };
}

/// Progress counters that the simulation updates and the watchdog reads.
#[derive(Debug, Default)]
pub(crate) struct Heartbeat {
    seed: AtomicU64,
    steps: AtomicU64,
    running: AtomicU32,
    is_unwatched: AtomicBool,
    /// Simulated thread names, indexed by thread number.
    names: Mutex<Vec<String>>,
}

/// Runs slow work of the simulator's own, which must not be taken for a hang.
pub(crate) fn unwatched<R>(work: impl FnOnce() -> R) -> R {
    let Some(heartbeat) = HEARTBEAT.with_borrow(Option::clone) else { return work() };
    heartbeat.is_unwatched.store(true, Relaxed);
    let result = work();
    heartbeat.step();
    heartbeat.is_unwatched.store(false, Relaxed);
    result
}

impl Heartbeat {
    /// Makes the worlds on this OS thread report to this heartbeat.
    pub(crate) fn install(self: &Arc<Self>) {
        HEARTBEAT.set(Some(Arc::clone(self)));
    }

    /// Returns whether the simulation has moved on since the call that set `last_steps`.
    pub(crate) fn has_advanced(&self, last_steps: &mut u64) -> bool {
        let steps = self.steps.load(Relaxed);
        std::mem::replace(last_steps, steps) != steps || self.is_unwatched.load(Relaxed)
    }

    /// Prepares this OS thread's heartbeat for a new world. Returns `None` if the thread has no watchdog.
    pub(crate) fn for_new_world(seed: u64) -> Option<Arc<Heartbeat>> {
        let heartbeat = HEARTBEAT.with(|heartbeat| heartbeat.borrow().clone())?;
        heartbeat.seed.store(seed, Relaxed);
        heartbeat.names.lock().expect("lock poisoned").clear();
        Some(heartbeat)
    }

    pub(crate) fn spawned(&self, name: &str) {
        self.names.lock().expect("lock poisoned").push(name.to_owned());
    }

    pub(crate) fn set_running(&self, thread: u32) {
        self.running.store(thread, Relaxed);
        self.step();
    }

    #[inline]
    pub(crate) fn step(&self) {
        self.steps.store(self.steps.load(Relaxed).wrapping_add(1), Relaxed);
    }

    fn warn_of_spin(&self, test: &str) {
        let _ = writeln!(
            std::io::stderr(),
            "warning: {test} seems to spin with seed {}: simulated time has stood still for ten seconds. A \
             `hermetic()` test would stop the run and report its host and faults.",
            self.seed.load(Relaxed)
        );
    }

    fn report_hang(&self, test: &str) {
        let seed = self.seed.load(Relaxed);
        let names = self.names.lock().expect("lock poisoned");
        let name = names.get(self.running.load(Relaxed) as usize).map_or("main", String::as_str);
        let text = format!(
            "\ntest {test} hangs with seed {seed}: thread '{name}' is blocked outside the simulator, so no other \
             simulated thread can run.\n\
             The usual cause is a std::sync::Mutex that another thread holds across a call to the store. Use \
             aidb::env::Mutex, or release the lock before the call. The same applies to std channels and condition \
             variables. In a spawn_blocking job, replace tokio's blocking calls with aidb_sim::block_on.\n\
             Aborting the test binary.\n  replay:  {}={seed} cargo test {test}\n",
            crate::REPLAY
        );

        // Avoid `eprintln!`, because captured output is shown only when the test finishes, and this one never will.
        let _ = std::io::stderr().write_all(text.as_bytes());
    }
}

/// A guard that watches the simulations on this OS thread until it is dropped.
pub(crate) struct Watchdog {
    _stop_tx: Sender<()>,
}

impl Watchdog {
    pub(crate) fn begin(test: &str) -> Option<Watchdog> {
        // The link's target is `PID/task/TID` for the calling thread.
        let thread = std::fs::read_link("/proc/thread-self").ok()?;
        let stat_path = PathBuf::from("/proc").join(thread).join("stat");
        let heartbeat = Arc::new(Heartbeat::default());
        let test = test.to_owned();
        heartbeat.install();
        let (stop_tx, stop_rx) = channel();
        std::thread::spawn(move || {
            let mut idle_polls = 0;
            let mut busy_polls = 0;
            let mut last_steps = 0;
            while stop_rx.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let has_advanced = heartbeat.has_advanced(&mut last_steps);
                let is_idle = std::fs::read_to_string(&stat_path).is_ok_and(|stat| is_sleeping(&stat));
                idle_polls = if is_idle && !has_advanced { idle_polls + 1 } else { 0 };
                busy_polls = if has_advanced { 0 } else { busy_polls + u32::from(!is_idle) };
                if !is_idle && busy_polls == IDLE_POLLS_MAX {
                    heartbeat.warn_of_spin(&test);
                }
                if idle_polls >= IDLE_POLLS_MAX {
                    heartbeat.report_hang(&test);
                    std::process::exit(TEST_FAILURE_EXIT_CODE);
                }
            }
        });
        Some(Watchdog { _stop_tx: stop_tx })
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        HEARTBEAT.with(|slot| slot.borrow_mut().take());
    }
}

/// Returns whether a `/proc` stat line shows a sleeping thread. The state letter follows the parenthesized name.
pub(crate) fn is_sleeping(stat: &str) -> bool {
    stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('S'))
}

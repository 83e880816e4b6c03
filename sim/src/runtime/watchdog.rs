//! A watchdog that detects a simulated thread blocking on something outside the simulator's control.
//!
//! All threads of a world share one OS thread. If one of them waits for a `std::sync::Mutex` that another one holds,
//! the other can never run to release it. The world itself cannot resolve this, so a separate thread watches it. When
//! the OS thread has slept for [`IDLE_POLLS_MAX`] polls and the world has made no step, the watcher reports the cause
//! and ends the process, as a stack overflow does.
//!
//! Long computations do not trigger it, because the thread is not asleep. The watchdog is active only on Linux.
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "looks at a world from the outside")]

use std::cell::RefCell;
use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The number of checks: ten seconds.
const IDLE_POLLS_MAX: u32 = 40;
/// The exit code of a test program in which a test has failed.
const TEST_FAILURE_EXIT_CODE: i32 = 101;

thread_local! {
    static HEARTBEAT: RefCell<Option<Arc<Heartbeat>>> = const { RefCell::new(None) };
}

/// The progress of the world on an OS thread.
#[derive(Debug, Default)]
pub(crate) struct Heartbeat {
    seed: AtomicU64,
    steps: AtomicU64,
    running: AtomicU32,
    /// The names of the threads, by number.
    names: Mutex<Vec<String>>,
}

impl Heartbeat {
    /// Returns the heartbeat of this OS thread, if it is watched, for a new world.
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

    fn report_hang(&self, test: &str) {
        let seed = self.seed.load(Relaxed);
        let names = self.names.lock().expect("lock poisoned");
        let name = names.get(self.running.load(Relaxed) as usize).map_or("main", String::as_str);
        let text = format!(
            "\ntest {test} hangs with seed {seed}: thread '{name}' is blocked outside the simulator, so no other \
             simulated thread can run.\n\
             The usual cause is a std::sync::Mutex that another thread holds across a call to the store. Use \
             aidb::env::Mutex, or release the lock before the call. The same applies to std channels and condition \
             variables.\n\
             Aborting the test binary.\n  replay:  {}={seed} cargo test {test}\n",
            crate::REPLAY
        );

        // Do not use a macro: a test's captured output is shown when it has ended, and this test does not end.
        let _ = std::io::stderr().write_all(text.as_bytes());
    }
}

/// Watches the worlds of this OS thread until it is dropped.
pub(crate) struct Watchdog {
    _stop_tx: Sender<()>,
}

impl Watchdog {
    pub(crate) fn begin(test: &str) -> Option<Watchdog> {
        // `PID/task/TID` of the calling thread.
        let thread = std::fs::read_link("/proc/thread-self").ok()?;
        let stat_path = PathBuf::from("/proc").join(thread).join("stat");
        let heartbeat = Arc::new(Heartbeat::default());
        let test = test.to_owned();
        HEARTBEAT.with(|slot| *slot.borrow_mut() = Some(Arc::clone(&heartbeat)));
        let (stop_tx, stop_rx) = channel();
        std::thread::spawn(move || {
            let mut idle_polls = 0;
            let mut last_steps = 0;
            while stop_rx.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let steps = heartbeat.steps.load(Relaxed);
                let is_idle = std::fs::read_to_string(&stat_path).is_ok_and(|stat| is_sleeping(&stat));
                idle_polls = if is_idle && steps == last_steps { idle_polls + 1 } else { 0 };
                last_steps = steps;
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

/// Reads the state of a thread: the letter after its name, which is in brackets.
fn is_sleeping(stat: &str) -> bool {
    stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('S'))
}

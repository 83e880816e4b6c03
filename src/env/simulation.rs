//! [`Simulator`]: what this crate asks of a simulation. Without the `simulation` feature, none is ever running.

use crate::{Env, ThreadMarks};
use std::any::Any;
use std::panic::Location;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

static SIMULATOR: OnceLock<&'static dyn Simulator> = OnceLock::new();

/// The simulator's side of a lock. Both fields start at 0, which is also the state of a free lock.
#[derive(Debug, Default)]
pub struct LockState {
    /// Who holds the lock.
    pub state: AtomicU32,
    /// The lock's number in the trace.
    pub id: AtomicU32,
}

impl LockState {
    /// The state of a reader-writer lock that is locked for writing.
    pub const WRITER: u32 = 1 << 31;
}

/// How a lock is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockMode {
    /// As a mutex.
    Mutex,
    /// For reading.
    Read,
    /// For writing.
    Write,
}

/// Runs simulations. Most methods implement the function of the same name in [`hooks`](crate::hooks) or
/// [`threads`](crate::threads), and are called only while a simulation runs on the calling thread. Those for locks are
/// called from any thread that uses a simulated lock.
///
/// # Safety
/// `lock` and `try_lock` must give a lock to one holder, or only to readers.
#[expect(unsafe_code, reason = "the guards of simulated locks rely on it")]
#[allow(missing_docs, reason = "the callers document the methods")]
pub unsafe trait Simulator: Sync {
    /// Returns whether a simulation runs on the calling thread.
    fn is_running(&self) -> bool;
    /// Returns the environment of the calling process.
    fn env(&self) -> Env;

    fn yield_point(&self);
    fn race_point(&self);
    fn buggify(&self, site: &'static str) -> bool;
    fn limit(&self, name: &'static str, usual: u64) -> u64;
    fn knob_crossed(&self, name: &'static str);
    fn reached(&self, mark: &'static str);
    fn observe(&self, event: &dyn Any);
    fn planted(&self, name: &'static str) -> bool;

    /// Implements [`sometimes!`](crate::sometimes).
    fn sometimes(&self, condition: bool, label: &'static str);
    /// Implements [`buggify!`](crate::buggify).
    fn buggify_at(&self, site: &'static Location<'static>) -> bool;

    fn may_block(&self) -> bool;
    fn catch_panic(&self, work: &mut dyn FnMut()) -> std::thread::Result<()>;
    fn is_crash(&self, payload: &(dyn Any + Send)) -> bool;
    /// Calls `access` once with the marks of the calling thread.
    fn with_thread_marks(&self, access: &dyn Fn(&mut ThreadMarks) -> bool) -> bool;

    #[track_caller]
    fn lock(&self, lock: &LockState, mode: LockMode);
    #[track_caller]
    fn try_lock(&self, lock: &LockState, mode: LockMode) -> bool;
    fn unlock(&self, lock: &LockState, mode: LockMode);
    /// Releases `mutex` while it waits for the condition variable with this ID cell. Returns true if it timed out.
    #[track_caller]
    fn wait(&self, condvar: &AtomicU32, mutex: &LockState, timeout: Option<Duration>) -> bool;
    #[track_caller]
    fn notify(&self, condvar: &AtomicU32, all: bool);
}

/// Keeps `simulator` for the rest of the process. Later calls have no effect.
#[cfg(feature = "simulation")]
pub fn install(simulator: &'static dyn Simulator) {
    let _ = SIMULATOR.set(simulator);
}

#[cfg(feature = "simulation")]
pub(crate) fn wait_until_installed() -> &'static dyn Simulator {
    *SIMULATOR.wait()
}

/// Returns the simulator if a simulation runs on the calling thread.
#[cfg_attr(not(feature = "simulation"), inline(always))]
pub fn running() -> Option<&'static dyn Simulator> {
    if cfg!(feature = "simulation") {
        SIMULATOR.get().copied().filter(|simulator| simulator.is_running())
    } else {
        None
    }
}

/// Returns whether a simulation runs on the calling thread.
#[inline(always)]
pub fn is_running() -> bool {
    running().is_some()
}

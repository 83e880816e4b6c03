//! What a thread can do about its own scheduling, and [`JoinHandle`].

use crate::{cpu_sharing, hooks, simulation};
use std::any::Any;
use std::fmt;

/// How many times a thread yields before sleeping. This takes 0.1 to 0.2 ms on an idle system, about as long as a sync
/// on a fast disk. Waking an idle CPU takes longer, especially in a VM.
const SPINS: u32 = 400;

/// Work for another thread.
pub type Job = Box<dyn FnOnce() + Send>;

/// A handle for joining a spawned thread. Dropping it detaches the thread.
pub struct JoinHandle(Box<dyn FnOnce() -> bool + Send + Sync>);

impl JoinHandle {
    /// Wraps a function that behaves like [`join`](Self::join).
    #[doc(hidden)]
    pub fn new(join: impl FnOnce() -> bool + Send + Sync + 'static) -> JoinHandle {
        JoinHandle(Box::new(join))
    }

    /// Blocks until the thread exits. Returns false if it panicked.
    pub fn join(self) -> bool {
        self.0()
    }
}

impl fmt::Debug for JoinHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinHandle").finish_non_exhaustive()
    }
}

/// Returns whether the caller may use locks, clocks and the disk.
///
/// This is false only in an async task under simulation, which cannot be suspended. Such a task has to pass all work to
/// [`spawn_blocking`](crate::Env::spawn_blocking).
#[inline(always)]
pub fn may_block() -> bool {
    simulation::running().is_none_or(|simulator| simulator.may_block())
}

/// Briefly yields to other threads. For use in bounded spin loops.
#[inline]
#[expect(clippy::disallowed_methods, reason = "this is the replacement")]
pub fn relax() {
    if simulation::is_running() { hooks::yield_point() } else { std::thread::yield_now() }
}

/// Lets threads that are waiting for this CPU run. Background jobs call it every 100 us or so.
pub fn share_cpu() {
    if !simulation::is_running() {
        cpu_sharing::share_cpu();
    }
}

/// Spins until `done` returns true or sleeping would be cheaper, and returns the last result of `done`.
///
/// Use this when another thread is expected to finish within a fraction of a millisecond. `done` must only read
/// atomics.
#[inline]
pub fn spin(done: impl Fn() -> bool) -> bool {
    if simulation::is_running() {
        hooks::yield_point();
        return done();
    }
    for _ in 0..SPINS {
        if done() {
            return true;
        }
        relax();
    }
    done()
}

/// Returns a shard hint, a number that usually differs between concurrent threads and is used to reduce contention. It
/// never affects behavior.
#[inline]
pub fn lane() -> usize {
    if simulation::is_running() {
        return 0;
    }
    // Derive the hint from the stack address. Thread stacks are adjacent and take 2 MiB each by default, or 16 MiB in
    // the server, so mix the address to make the low bits differ for both sizes.
    let local = 0u8;
    let stack = std::ptr::from_ref(&local).addr() >> 21;
    stack ^ stack >> 3
}

/// Runs user code and catches any panic, for the caller to report as an error. The panic does not fail a crash test.
///
/// # Errors
/// Returns the panic payload if `work` panicked.
pub fn catch_panic<T>(work: impl FnOnce() -> T) -> std::thread::Result<T> {
    let Some(simulator) = simulation::running() else {
        return std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
    };
    let mut work = Some(work);
    let mut output = None;
    simulator.catch_panic(&mut || output = work.take().map(|work| work()))?;
    Ok(output.expect("the work has returned"))
}

/// Returns whether this panic payload represents a simulated crash. Code that catches panics must propagate it.
#[inline]
pub fn is_crash(payload: &(dyn Any + Send)) -> bool {
    simulation::running().is_some_and(|simulator| simulator.is_crash(payload))
}

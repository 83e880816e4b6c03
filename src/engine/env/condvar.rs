//! [`StdCondvar`]: a condition variable that works in a forked child too.
//!
//! `parking_lot` tracks parked threads in a process-wide table, by addresses on their stacks. A forked child inherits
//! the table but not the threads, and its first new threads reuse the same stacks, so a stale entry can wake the wrong
//! thread. Engine threads are parked most of the time, so this type waits on its own futex instead. Locks still
//! come from `parking_lot`, because threads only wait for them briefly. Platforms other than Linux use `parking_lot`
//! for condition variables too.

use super::{EnvCondvar, wait_hook};
use parking_lot::{MutexGuard, RawMutex};
use rustix::io::Errno;
use rustix::thread::futex::{self, Flags, Timespec};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// A futex-based condition variable that remains usable after a fork.
#[derive(Debug, Default)]
pub struct StdCondvar {
    /// Incremented by every notification. A waiter sleeps until it changes.
    generation: AtomicU32,
    /// Number of waiters. It is updated under the caller's lock, so a notifier that held that lock never misses one.
    waiting: AtomicU32,
}

impl StdCondvar {
    /// Returns true if the timeout expired.
    fn sleep<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Option<Duration>) -> bool {
        // A timeout beyond the kernel's range means no timeout.
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        let generation = self.generation.load(Ordering::Relaxed);
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let sleep = || futex::wait(&self.generation, Flags::PRIVATE, generation, timeout.as_ref());
        let result = wait_hook::wait(|| MutexGuard::unlocked(guard, sleep));
        self.waiting.fetch_sub(1, Ordering::Relaxed);
        result == Err(Errno::TIMEDOUT)
    }

    fn wake(&self, waiters_max: u32) {
        self.generation.fetch_add(1, Ordering::Relaxed);
        if self.waiting.load(Ordering::Relaxed) > 0 {
            futex::wake(&self.generation, Flags::PRIVATE, waiters_max).expect("the futex address is valid");
        }
    }
}

impl EnvCondvar<RawMutex> for StdCondvar {
    fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.sleep(guard, None);
    }

    fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Duration) -> bool {
        self.sleep(guard, Some(timeout))
    }

    fn notify_one(&self) {
        self.wake(1);
    }

    fn notify_all(&self) {
        self.wake(i32::MAX as u32);
    }
}

//! [`Condvar`]: a condition variable that works in a simulation and in a forked child.
//!
//! `parking_lot` tracks parked threads in a process-wide table, by addresses on their stacks. A forked child inherits
//! the table but not the threads, and its first new threads reuse the same stacks, so a stale entry can wake the wrong
//! thread. Engine threads are parked most of the time, so on Linux this type waits on its own futex instead. Locks
//! still come from `parking_lot`, because threads only wait for them briefly.

use crate::{MutexGuard, wait_hook};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// A condition variable for a [`Mutex`](crate::Mutex). Spurious wakeups are possible, so callers must wait in a loop.
#[derive(Debug, Default)]
pub struct Condvar {
    /// Incremented by every notification. A waiter sleeps until it changes.
    generation: Futex,
    /// Number of waiters. It is updated under the caller's lock, so a notifier that held that lock never misses one.
    waiting: AtomicU32,
    #[cfg(feature = "simulation")]
    simulated_id: AtomicU32,
}

impl Condvar {
    /// Releases the lock, blocks until notified, and then reacquires it.
    #[cfg_attr(feature = "simulation", track_caller)]
    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.sleep(guard, None);
    }

    /// Like [`wait`](Self::wait), but gives up after `timeout`. Returns true if it timed out.
    #[cfg_attr(feature = "simulation", track_caller)]
    pub fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Duration) -> bool {
        self.sleep(guard, Some(timeout))
    }

    /// Wakes one waiter.
    #[inline]
    #[cfg_attr(feature = "simulation", track_caller)]
    pub fn notify_one(&self) {
        self.wake(false);
    }

    /// Wakes every waiter.
    #[inline]
    #[cfg_attr(feature = "simulation", track_caller)]
    pub fn notify_all(&self) {
        self.wake(true);
    }

    #[cfg_attr(feature = "simulation", track_caller)]
    fn sleep<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Option<Duration>) -> bool {
        #[cfg(feature = "simulation")]
        {
            #[expect(unsafe_code, reason = "unlocks the mutex behind a guard")]
            // SAFETY: the guard is borrowed until the lock is held again, or until its simulated process is dying.
            let mutex = unsafe { MutexGuard::mutex(guard).raw() };
            if let Some(simulator) = mutex.simulator() {
                return simulator.wait(&self.simulated_id, &mutex.simulated, timeout);
            }
        }

        let generation = self.generation.value.load(Ordering::Relaxed);
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let timed_out = wait_hook::wait(|| MutexGuard::unlocked(guard, || self.generation.wait(generation, timeout)));
        self.waiting.fetch_sub(1, Ordering::Relaxed);
        timed_out
    }

    #[inline]
    #[cfg_attr(feature = "simulation", track_caller)]
    fn wake(&self, all: bool) {
        self.generation.value.fetch_add(1, Ordering::Relaxed);
        if self.waiting.load(Ordering::Relaxed) > 0 {
            self.generation.wake(all);
        }
        #[cfg(feature = "simulation")]
        if let Some(simulator) = crate::simulation::running() {
            simulator.notify(&self.simulated_id, all);
        }
    }
}

/// A number that threads can wait to change.
#[derive(Debug, Default)]
struct Futex {
    value: AtomicU32,
    #[cfg(not(target_os = "linux"))]
    lock: parking_lot::Mutex<()>,
    #[cfg(not(target_os = "linux"))]
    changed: parking_lot::Condvar,
}

#[cfg(target_os = "linux")]
impl Futex {
    /// Sleeps unless the value differs from `seen`. Returns true if the timeout expired.
    fn wait(&self, seen: u32, timeout: Option<Duration>) -> bool {
        use rustix::thread::futex::{self, Flags, Timespec};
        // A timeout beyond the kernel's range means no timeout.
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        futex::wait(&self.value, Flags::PRIVATE, seen, timeout.as_ref()) == Err(rustix::io::Errno::TIMEDOUT)
    }

    fn wake(&self, all: bool) {
        use rustix::thread::futex::{self, Flags};
        let waiters_max = if all { i32::MAX as u32 } else { 1 };
        futex::wake(&self.value, Flags::PRIVATE, waiters_max).expect("the futex address is valid");
    }
}

#[cfg(not(target_os = "linux"))]
impl Futex {
    /// Sleeps unless the value differs from `seen`. Returns true if the timeout expired.
    fn wait(&self, seen: u32, timeout: Option<Duration>) -> bool {
        let mut lock = self.lock.lock();
        self.value.load(Ordering::Relaxed) == seen
            && self.changed.wait_for(&mut lock, timeout.unwrap_or(Duration::MAX)).timed_out()
    }

    fn wake(&self, all: bool) {
        let _lock = self.lock.lock();
        if all {
            self.changed.notify_all();
        } else {
            self.changed.notify_one();
        }
    }
}

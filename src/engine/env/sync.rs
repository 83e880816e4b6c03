//! Locks, condition variables and join handles provided by an [`Env`].

use super::Env;
use std::time::Duration;

/// The mutex type for environment `E`.
pub type Mutex<E, T> = lock_api::Mutex<<E as Env>::RawMutex, T>;
/// The guard returned by locking a [`Mutex`].
pub type MutexGuard<'a, E, T> = lock_api::MutexGuard<'a, <E as Env>::RawMutex, T>;
/// The reader-writer lock type for environment `E`.
pub type RwLock<E, T> = lock_api::RwLock<<E as Env>::RawRwLock, T>;
/// The condition variable type for environment `E`.
pub type Condvar<E> = <E as Env>::Condvar;

/// A condition variable for locks of type `R`. Spurious wakeups are possible, so callers must wait in a loop.
pub trait EnvCondvar<R: lock_api::RawMutex>: Default + Send + Sync + 'static {
    /// Releases the lock, blocks until notified, and then reacquires it.
    fn wait<T>(&self, guard: &mut lock_api::MutexGuard<'_, R, T>);

    /// Like [`wait`](Self::wait), but gives up after `timeout`. Returns true if it timed out.
    fn wait_for<T>(&self, guard: &mut lock_api::MutexGuard<'_, R, T>, timeout: Duration) -> bool;

    /// Wakes one waiter.
    fn notify_one(&self);

    /// Wakes every waiter.
    fn notify_all(&self);
}

/// A handle for joining a spawned thread.
pub trait EnvJoin: Send + Sync + 'static {
    /// Blocks until the thread exits. Returns false if it panicked.
    fn join(self) -> bool;
}

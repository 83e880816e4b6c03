//! [`Notifier`] notifies threads and tasks that a log has grown.
//!
//! A thread publishes its change and then calls [`Notifier::notify`]. This is done by the group leader after a write or
//! sync, by whoever poisons or closes the log, and by the background thread. Notifications carry no data, so waiters
//! inspect the log themselves. Any thread may notify, and wakers run on that thread, outside the lock.
//!
//! **No wake-up is lost.** A waiter registers under the lock before it checks its condition. A notifier checks for
//! waiters after it has published. Both sides have a memory fence between the two steps, so one of them sees the other.
//! Without waiters, a notification costs a fence and one relaxed load.
//!
//! Conditions are evaluated under the notifier's lock, so a notifying thread must not hold any lock that a condition
//! takes.

use crate::base::sorted_map::SortedMap;
use aidb_env::{Condvar, Env, Mono, Mutex};
use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::task::Waker;
use std::time::Duration;

/// Wakes threads and tasks that are waiting for the log to change.
pub struct Notifier {
    /// Number of blocked threads and registered wakers.
    watching: AtomicU64,
    wakers: Mutex<Wakers>,
    changed: Condvar,
}

#[derive(Default)]
struct Wakers {
    by_key: SortedMap<u64, Waker>,
    next_key: u64,
}

impl Default for Notifier {
    fn default() -> Notifier {
        Notifier { watching: AtomicU64::new(0), wakers: Mutex::new(Wakers::default()), changed: Condvar::default() }
    }
}

impl Notifier {
    /// Wakes all waiters. Call it after the change is visible.
    pub fn notify(&self) {
        fence(Ordering::SeqCst);
        if self.watching.load(Ordering::Relaxed) > 0 {
            self.wake();
        }
    }

    #[cold]
    fn wake(&self) {
        let woken = {
            let mut wakers = self.wakers.lock();
            let woken = std::mem::take(&mut wakers.by_key);
            self.watching.fetch_sub(woken.len() as u64, Ordering::Relaxed);
            self.changed.notify_all();
            woken
        };
        for waker in woken.into_values() {
            waker.wake();
        }
    }

    /// Blocks until `done` returns true. Returns false if `timeout` expires first.
    ///
    /// `done` runs under the notifier's lock and must not take another.
    pub fn wait(&self, env: &Env, timeout: Option<Duration>, mut done: impl FnMut() -> bool) -> bool {
        if done() {
            return true;
        }
        let deadline = timeout.map(|timeout| env.now().after(timeout));
        let mut wakers = self.wakers.lock();
        self.watching.fetch_add(1, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        let is_done = loop {
            if done() {
                break true;
            }
            match deadline.map(|deadline: Mono| deadline.since(env.now())) {
                Some(remaining) if remaining.is_zero() => break false,
                Some(remaining) => {
                    self.changed.wait_for(&mut wakers, remaining);
                }
                None => self.changed.wait(&mut wakers),
            }
        };
        self.watching.fetch_sub(1, Ordering::Relaxed);
        is_done
    }

    /// Registers `waker` for the next notification, replacing any waker stored under `key`. The caller must then
    /// recheck its condition, which may have changed before the registration.
    pub fn enter(&self, key: &mut WakerKey, waker: &Waker) {
        let mut wakers = self.wakers.lock();
        let number = *key.0.get_or_insert_with(|| {
            wakers.next_key += 1;
            wakers.next_key
        });
        match wakers.by_key.get_mut(&number) {
            Some(registered) => registered.clone_from(waker),
            None => {
                wakers.by_key.insert(number, waker.clone());
                self.watching.fetch_add(1, Ordering::Relaxed);
            }
        }
        drop(wakers);
        fence(Ordering::SeqCst);
    }

    /// Removes the waker registered by [`enter`](Self::enter), if it is still there.
    pub fn leave(&self, key: &mut WakerKey) {
        let Some(number) = key.0.take() else { return };
        let mut wakers = self.wakers.lock();
        if wakers.by_key.remove(&number).is_some() {
            self.watching.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Returns the number of waiting threads and tasks.
    pub fn watching(&self) -> u64 {
        self.watching.load(Ordering::Relaxed)
    }
}

/// A task's registration with a [`Notifier`]. The owner must call [`Notifier::leave`] before dropping it.
#[derive(Debug, Default)]
pub struct WakerKey(Option<u64>);

impl WakerKey {
    /// Returns true if a waker was registered and not removed.
    pub fn is_entered(&self) -> bool {
        self.0.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::task::Wake;

    struct CountingWaker(AtomicU64);

    impl Wake for CountingWaker {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn waker_is_called_once_and_can_be_removed() {
        let watch = Notifier::default();
        let count = Arc::new(CountingWaker(AtomicU64::new(0)));
        let waker = Waker::from(Arc::clone(&count));
        let mut one = WakerKey::default();
        let mut other = WakerKey::default();
        watch.enter(&mut one, &waker);
        watch.enter(&mut one, &waker);
        watch.enter(&mut other, &waker);
        assert_eq!(watch.watching(), 2);
        watch.leave(&mut other);
        watch.notify();
        watch.notify();
        assert_eq!((count.0.load(Ordering::SeqCst), watch.watching()), (1, 0));
        watch.leave(&mut one);
        assert_eq!(watch.watching(), 0);
    }

    #[test]
    fn wait_returns_on_condition_or_timeout() {
        let watch = Arc::new(Notifier::default());
        assert!(!watch.wait(&Env::current(), Some(Duration::from_millis(1)), || false));
        let value = Arc::new(AtomicU64::new(0));
        let rounds = 2000;
        let other = {
            let watch = Arc::clone(&watch);
            let value = Arc::clone(&value);
            let body = move || {
                for round in 0..rounds {
                    assert!(watch.wait(&Env::current(), None, || value.load(Ordering::Relaxed) > 2 * round));
                    value.store(2 * round + 2, Ordering::Relaxed);
                    watch.notify();
                }
            };
            Env::current().spawn("other", body).unwrap()
        };

        for round in 0..rounds {
            value.store(2 * round + 1, Ordering::Relaxed);
            watch.notify();
            assert!(watch.wait(&Env::current(), None, || value.load(Ordering::Relaxed) == 2 * round + 2));
        }
        assert!(other.join());
        assert_eq!(watch.watching(), 0);
    }
}

//! [`SwapCell`] holds the super-version, which every lookup reads and which flushes, compactions and memtable switches
//! replace.
//!
//! Read on any thread, replaced under the engine's state lock.
//!
//! A shared lock or reference count would make all threads contend for one cache line, so the value is also cached in
//! one slot per [shard hint](Env::lane). A reader locks its slot and borrows the value from there. Readers never wait
//! for a slot: if it is already locked, by the same thread or another with the same hint, they clone an `Arc` instead.
//!
//! - **Invariant:** a borrowed value was current when the borrow began. Each value has a generation number, and a stale
//!   slot is refreshed before use.
//! - A replaced value lives as long as its readers, or until [`SwapCell::catch_up`]. A replacement updates the free
//!   slots. A reader updates its own slot before it releases it, in case the value was replaced meanwhile.
//!
//! **Checked by** `readers_of_all_shards_see_what_a_lock_would_show` and
//! `a_replaced_value_is_kept_by_its_readers_alone`.
//!
//! Source: RocksDB `ColumnFamilyData::GetThreadLocalSuperVersion`, with shard hints instead of thread-local storage,
//! which fibers share.

use crate::env::{Env, Mutex, MutexGuard, RwLock};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of slots.
const SLOTS: usize = 16;

/// A value and its generation number.
pub(in crate::lsm) struct Numbered<T> {
    number: u64,
    value: Arc<T>,
}

impl<T> Clone for Numbered<T> {
    fn clone(&self) -> Numbered<T> {
        Numbered { number: self.number, value: Arc::clone(&self.value) }
    }
}

/// Aligned to its own cache line.
#[repr(align(64))]
struct Slot<E: Env, T>(Mutex<E, Numbered<T>>);

/// A value that is read often and rarely replaced.
pub(in crate::lsm) struct SwapCell<E: Env, T> {
    newest: RwLock<E, Numbered<T>>,
    /// Number of `newest`, written under its lock.
    number: AtomicU64,
    slots: [Slot<E, T>; SLOTS],
}

impl<E: Env, T> SwapCell<E, T> {
    pub(in crate::lsm) fn new(value: T) -> SwapCell<E, T> {
        let newest = Numbered { number: 0, value: Arc::new(value) };
        let slots = std::array::from_fn(|_| Slot(Mutex::<E, _>::new(newest.clone())));
        SwapCell { newest: RwLock::<E, _>::new(newest), number: AtomicU64::new(0), slots }
    }

    /// Returns the newest value, for longer use.
    pub(in crate::lsm) fn load_full(&self) -> Arc<T> {
        Arc::clone(&self.newest.read().value)
    }

    /// Borrows the newest value, for a short time.
    #[inline]
    pub(in crate::lsm) fn load(&self, env: &E) -> SwapGuard<'_, E, T> {
        match self.slots[env.lane() % SLOTS].0.try_lock() {
            Some(mut slot) => {
                self.update(&mut slot);
                SwapGuard::Slot(self, slot)
            }
            None => SwapGuard::Counted(self.load_full()),
        }
    }

    /// Updates a slot to the newest value.
    #[inline]
    fn update(&self, slot: &mut Numbered<T>) {
        if slot.number != self.number.load(Ordering::Acquire) {
            self.renew(slot);
        }
    }

    #[cold]
    fn renew(&self, slot: &mut Numbered<T>) {
        let newest = self.newest.read().clone();
        assert!(newest.number > slot.number, "a slot is never ahead");
        *slot = newest;
    }

    /// Replaces the value: later readers get `value`.
    pub(in crate::lsm) fn store(&self, value: T) {
        let value = Arc::new(value);
        let before = {
            let mut newest = self.newest.write();
            let number = newest.number + 1;
            let before = std::mem::replace(&mut *newest, Numbered { number, value });
            self.number.store(number, Ordering::Release);
            before
        };
        // Drop the old value outside of the lock, because its last reference closes files.
        drop(before);
        self.catch_up();
    }

    /// Releases replaced values, except those with readers; returns false if there may be such readers.
    pub(in crate::lsm) fn catch_up(&self) -> bool {
        let free = self.slots.iter().filter_map(|slot| slot.0.try_lock());
        free.map(|mut slot| self.update(&mut slot)).count() == SLOTS
    }
}

/// A borrowed value.
pub(in crate::lsm) enum SwapGuard<'a, E: Env, T> {
    Slot(&'a SwapCell<E, T>, MutexGuard<'a, E, Numbered<T>>),
    Counted(Arc<T>),
}

impl<E: Env, T> Deref for SwapGuard<'_, E, T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        match self {
            SwapGuard::Slot(_, slot) => &slot.value,
            SwapGuard::Counted(value) => value,
        }
    }
}

impl<E: Env, T> Drop for SwapGuard<'_, E, T> {
    #[inline]
    fn drop(&mut self) {
        if let SwapGuard::Slot(of, slot) = self {
            of.update(slot);
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests of real threads")]
mod tests {
    use super::*;
    use crate::env::StdEnv;

    /// Counts the live instances.
    struct Counted(u64, Arc<AtomicU64>);

    impl Counted {
        fn new(number: u64, alive: &Arc<AtomicU64>) -> Counted {
            alive.fetch_add(1, Ordering::SeqCst);
            Counted(number, Arc::clone(alive))
        }
    }

    impl Drop for Counted {
        fn drop(&mut self) {
            self.1.fetch_sub(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn a_replaced_value_is_kept_by_its_readers_alone() {
        let alive = Arc::default();
        let current = SwapCell::<StdEnv, _>::new(Counted::new(0, &alive));
        drop(current.load(&StdEnv));
        let lent = current.load(&StdEnv);
        let second = current.load(&StdEnv);
        assert!(
            matches!((&lent, &second), (SwapGuard::Slot(..), SwapGuard::Counted(_))),
            "the second finds the slot taken"
        );
        current.store(Counted::new(1, &alive));
        assert_eq!((lent.0, second.0, current.load(&StdEnv).0, current.load_full().0), (0, 0, 1, 1));
        assert_eq!(alive.load(Ordering::SeqCst), 2);
        drop((lent, second));
        assert_eq!(alive.load(Ordering::SeqCst), 1, "the slots hold no old value");
        assert_eq!(current.load(&StdEnv).0, 1);
        drop(current);
        assert_eq!(alive.load(Ordering::SeqCst), 0);
    }

    /// The same guarantees as a lock: readers never get a value older than the newest one before their call, and no
    /// value outlives its readers.
    #[test]
    fn readers_of_all_shards_see_what_a_lock_would_show() {
        let alive = Arc::default();
        let published = AtomicU64::new(0);
        let current = SwapCell::<StdEnv, _>::new(Counted::new(0, &alive));
        let rounds = crate::base::test_scale::scaled(1_000, 20_000);
        std::thread::scope(|scope| {
            for _ in 0..SLOTS + 4 {
                scope.spawn(|| {
                    let mut newest = 0;
                    while published.load(Ordering::SeqCst) < rounds {
                        let before = published.load(Ordering::SeqCst).max(newest);
                        let lent = current.load(&StdEnv);
                        assert!(lent.0 >= before, "lent {} after {before} was there", lent.0);
                        assert!(lent.0 <= published.load(Ordering::SeqCst) + 1);
                        newest = lent.0;
                    }
                });
            }

            for number in 1..=rounds {
                current.store(Counted::new(number, &alive));
                published.store(number, Ordering::SeqCst);
                if number % 64 == 0 {
                    std::thread::yield_now();
                }
            }
        });
        current.catch_up();
        assert_eq!(alive.load(Ordering::SeqCst), 1, "the newest one is left");
    }
}

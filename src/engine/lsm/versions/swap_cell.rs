//! [`SwapCell`] holds the super-version (a keyspace's current memtables and tables), which every lookup reads and which
//! flushes, compactions and memtable switches replace.
//!
//! Read on any thread, replaced under the engine's state lock.
//!
//! A shared lock or reference count would make all threads contend for one cache line, so the value is also cached in
//! one slot per [shard hint](aidb_env::threads::lane). A reader locks its slot and borrows the value from there. Readers never wait
//! for a slot: if it is already locked, by the same thread or another with the same hint, they clone an `Arc` instead.
//!
//! - **Invariant:** a borrowed value was current when the borrow began. Each value has a generation number, and a stale
//!   slot is refreshed before use.
//! - A replaced value lives as long as its readers, or until [`SwapCell::catch_up`]. A replacement updates the free
//!   slots. A reader updates its own slot before it releases it, in case the value was replaced meanwhile.
//!
//! **Checked by** `concurrent_readers_never_see_stale_values` and
//! `old_value_is_freed_with_its_last_reader`.
//!
//! Source: RocksDB `ColumnFamilyData::GetThreadLocalSuperVersion`, with shard hints instead of thread-local storage,
//! which fibers share.

use aidb_env::{Mutex, MutexGuard, RwLock, threads};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of slots.
const SLOTS: usize = 16;

/// A value and its generation number.
pub(in crate::lsm) struct VersionedValue<T> {
    generation: u64,
    value: Arc<T>,
}

impl<T> Clone for VersionedValue<T> {
    fn clone(&self) -> VersionedValue<T> {
        VersionedValue { generation: self.generation, value: Arc::clone(&self.value) }
    }
}

/// Aligned to its own cache line.
#[repr(align(64))]
struct Slot<T>(Mutex<VersionedValue<T>>);

/// A value that is read often and rarely replaced.
pub(in crate::lsm) struct SwapCell<T> {
    newest: RwLock<VersionedValue<T>>,
    /// The generation of `newest`. Only written under its lock.
    generation: AtomicU64,
    slots: [Slot<T>; SLOTS],
}

impl<T> SwapCell<T> {
    pub(in crate::lsm) fn new(value: T) -> SwapCell<T> {
        let newest = VersionedValue { generation: 0, value: Arc::new(value) };
        let slots = std::array::from_fn(|_| Slot(Mutex::new(newest.clone())));
        SwapCell { newest: RwLock::new(newest), generation: AtomicU64::new(0), slots }
    }

    /// Returns an owned reference to the current value.
    pub(in crate::lsm) fn load_full(&self) -> Arc<T> {
        Arc::clone(&self.newest.read().value)
    }

    /// Borrows the current value. The guard should only be held briefly.
    #[inline(always)]
    pub(in crate::lsm) fn load(&self) -> SwapGuard<'_, T> {
        match self.slots[threads::lane() % SLOTS].0.try_lock() {
            Some(mut slot) => {
                self.update(&mut slot);
                SwapGuard::Slot(self, slot)
            }
            None => SwapGuard::Counted(self.load_full()),
        }
    }

    /// Refreshes `slot` if it is stale.
    #[inline]
    fn update(&self, slot: &mut VersionedValue<T>) {
        if slot.generation != self.generation.load(Ordering::Acquire) {
            self.refresh(slot);
        }
    }

    #[cold]
    fn refresh(&self, slot: &mut VersionedValue<T>) {
        let newest = self.newest.read().clone();
        assert!(newest.generation > slot.generation, "a slot is never ahead");
        *slot = newest;
    }

    /// Replaces the value. Existing readers keep the old one.
    pub(in crate::lsm) fn store(&self, value: T) {
        let value = Arc::new(value);
        let before = {
            let mut newest = self.newest.write();
            let generation = newest.generation + 1;
            let before = std::mem::replace(&mut *newest, VersionedValue { generation, value });
            self.generation.store(generation, Ordering::Release);
            before
        };
        // Drop the old value after unlocking, because dropping the last reference closes files.
        drop(before);
        self.catch_up();
    }

    /// Refreshes every unlocked slot, so that old values are freed. Returns false if a reader was holding any slot.
    pub(in crate::lsm) fn catch_up(&self) -> bool {
        let free = self.slots.iter().filter_map(|slot| slot.0.try_lock());
        free.map(|mut slot| self.update(&mut slot)).count() == SLOTS
    }
}

/// A borrowed value.
pub(in crate::lsm) enum SwapGuard<'a, T> {
    Slot(&'a SwapCell<T>, MutexGuard<'a, VersionedValue<T>>),
    Counted(Arc<T>),
}

impl<T> Deref for SwapGuard<'_, T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        match self {
            SwapGuard::Slot(_, slot) => &slot.value,
            SwapGuard::Counted(value) => value,
        }
    }
}

impl<T> Drop for SwapGuard<'_, T> {
    #[inline]
    fn drop(&mut self) {
        if let SwapGuard::Slot(cell, slot) = self {
            cell.update(slot);
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests of real threads")]
mod tests {
    use super::*;

    /// A value that counts its live instances.
    struct LiveCounter(u64, Arc<AtomicU64>);

    impl LiveCounter {
        fn new(generation: u64, alive: &Arc<AtomicU64>) -> LiveCounter {
            alive.fetch_add(1, Ordering::SeqCst);
            LiveCounter(generation, Arc::clone(alive))
        }
    }

    impl Drop for LiveCounter {
        fn drop(&mut self) {
            self.1.fetch_sub(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn old_value_is_freed_with_its_last_reader() {
        let alive = Arc::default();
        let current = SwapCell::new(LiveCounter::new(0, &alive));
        drop(current.load());
        let guard = current.load();
        let second = current.load();
        assert!(
            matches!((&guard, &second), (SwapGuard::Slot(..), SwapGuard::Counted(_))),
            "a second borrow must fall back to cloning the Arc"
        );
        current.store(LiveCounter::new(1, &alive));
        assert_eq!((guard.0, second.0, current.load().0, current.load_full().0), (0, 0, 1, 1));
        assert_eq!(alive.load(Ordering::SeqCst), 2);
        drop((guard, second));
        assert_eq!(alive.load(Ordering::SeqCst), 1, "the slots hold no old value");
        assert_eq!(current.load().0, 1);
        drop(current);
        assert_eq!(alive.load(Ordering::SeqCst), 0);
    }

    /// As with a lock, a reader must never see a value that was replaced before its call, and old values must not
    /// outlive their readers.
    #[test]
    fn concurrent_readers_never_see_stale_values() {
        let alive = Arc::default();
        let published = AtomicU64::new(0);
        let current = SwapCell::new(LiveCounter::new(0, &alive));
        let rounds = crate::base::test_scale::scaled(1_000, 20_000);
        std::thread::scope(|scope| {
            for _ in 0..SLOTS + 4 {
                scope.spawn(|| {
                    let mut newest = 0;
                    while published.load(Ordering::SeqCst) < rounds {
                        let before = published.load(Ordering::SeqCst).max(newest);
                        let guard = current.load();
                        assert!(guard.0 >= before, "read {} after {before} was published", guard.0);
                        assert!(guard.0 <= published.load(Ordering::SeqCst) + 1);
                        newest = guard.0;
                    }
                });
            }

            for generation in 1..=rounds {
                current.store(LiveCounter::new(generation, &alive));
                published.store(generation, Ordering::SeqCst);
                if generation % 64 == 0 {
                    std::thread::yield_now();
                }
            }
        });
        current.catch_up();
        assert_eq!(alive.load(Ordering::SeqCst), 1, "only the current value must remain");
    }
}

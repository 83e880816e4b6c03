//! [`UnsyncedKeys`]: which keys have writes that no sync has covered yet.
//!
//! A batch releases its locks before its sync, so that a hot key can be written many times per sync. Under
//! `appendfsync always`, a reply that has read such a write must therefore wait for a sync too. Other reads do not.
//!
//! Syncs are numbered as they begin. A write stamps its key locks with the number of the next sync, which is the first
//! that is sure to cover it. Locks share a fixed number of stamps, so a read occasionally waits for another key.
//!
//! **Invariant:** a write is stamped before its locks are released. **Tripped by** `server_read_before_sync`.

use super::lock_table::{LockId, WHOLE};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

const STAMPS: usize = 8192;

/// Tracks unsynced writes while it is [enabled](Self::enable).
#[derive(Default)]
pub(in crate::command::db) struct UnsyncedKeys {
    is_enabled: AtomicBool,
    by_lock: OnceLock<Box<[AtomicU64]>>,
    /// The stamp of the last write that may have changed every key.
    all: AtomicU64,
    /// The highest stamp.
    any: AtomicU64,
    /// Writes that may be in the store but are not stamped yet. Commands that take no key locks can see them.
    unstamped: AtomicU64,
    /// The numbers of the last sync that has begun, and of the last one that has succeeded.
    begun: AtomicU64,
    completed: AtomicU64,
}

impl UnsyncedKeys {
    /// Turns tracking on or off. `has_writes` says whether there may have been writes while it was off.
    pub(in crate::command::db) fn enable(&self, is_enabled: bool, has_writes: bool) {
        if is_enabled {
            self.by_lock.get_or_init(|| (0..STAMPS).map(|_| AtomicU64::new(0)).collect());
        }
        if !self.is_enabled.swap(is_enabled, SeqCst) && has_writes {
            self.stamp([WHOLE].into_iter());
        }
    }

    /// Announces a write. If this returns true, the caller must call [`end_write`](Self::end_write) after it.
    #[inline]
    pub(in crate::command::db) fn begin_write(&self) -> bool {
        let is_enabled = self.is_enabled.load(SeqCst);
        if is_enabled {
            self.unstamped.fetch_add(1, SeqCst);
        }
        is_enabled
    }

    /// Ends a write that has failed or has been [stamped](Self::stamp).
    pub(in crate::command::db) fn end_write(&self) {
        self.unstamped.fetch_sub(1, SeqCst);
    }

    /// Records that the keys under `locks` have been written.
    pub(in crate::command::db) fn stamp(&self, locks: impl Iterator<Item = LockId>) {
        let Some(by_lock) = self.enabled_stamps() else { return };
        let next = self.begun.load(SeqCst) + 1;
        for lock in locks {
            let stamp = if lock == WHOLE { &self.all } else { &by_lock[lock as usize % STAMPS] };
            stamp.fetch_max(next, SeqCst);
            self.any.fetch_max(next, SeqCst);
        }
    }

    /// Returns whether a key under `locks`, which the caller holds, may have an unsynced write.
    #[inline]
    pub(in crate::command::db) fn has_any_of(&self, mut locks: impl Iterator<Item = LockId>) -> bool {
        let Some(by_lock) = self.enabled_stamps() else { return false };
        let completed = self.completed.load(SeqCst);
        let is_unsynced = |stamp: &AtomicU64| stamp.load(SeqCst) > completed;
        is_unsynced(&self.any)
            && (is_unsynced(&self.all)
                || locks.any(|lock| lock == WHOLE || is_unsynced(&by_lock[lock as usize % STAMPS])))
    }

    /// Returns whether anything that the caller has read without locks may be unsynced.
    pub(in crate::command::db) fn has_any(&self) -> bool {
        self.unstamped.load(SeqCst) > 0 || self.has_any_of([WHOLE].into_iter())
    }

    /// Runs `sync`, which must cover every write that has returned from the store.
    pub(in crate::command::db) fn during_sync<X>(&self, sync: impl FnOnce() -> Result<(), X>) -> Result<(), X> {
        let number = self.begun.fetch_add(1, SeqCst) + 1;
        sync()?;
        self.completed.fetch_max(number, SeqCst);
        Ok(())
    }

    #[inline]
    fn enabled_stamps(&self) -> Option<&[AtomicU64]> {
        self.is_enabled.load(SeqCst).then(|| &**self.by_lock.get().expect("allocated before tracking is enabled"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_successful_sync_that_began_after_a_write_covers_it() {
        let keys = UnsyncedKeys::default();
        let has = |lock: LockId| keys.has_any_of([lock].into_iter());
        let write = |lock: LockId| {
            assert!(keys.begin_write() && keys.has_any());
            keys.stamp([lock].into_iter());
            keys.end_write();
        };
        assert!(!keys.begin_write());
        keys.enable(true, false);
        assert!(!keys.has_any());

        write(1);
        assert!(has(1) && has(WHOLE) && !has(2));
        assert!(keys.during_sync(|| Err(())).is_err() && has(1));
        let synced = keys.during_sync(|| {
            write(2);
            Ok::<(), ()>(())
        });
        assert!(synced.is_ok() && !has(1) && has(2));

        write(WHOLE);
        assert!(has(3));
        assert!(keys.during_sync(|| Ok::<(), ()>(())).is_ok() && !keys.has_any());

        keys.enable(false, true);
        keys.enable(true, true);
        assert!(has(4), "writes from before tracking began are unsynced");
    }
}

//! Caches a [`Companion`] for each collection in use: derived in-memory state that saves store reads.
//!
//! A batch takes the companion out of the cache under the key's lock, updates it along with the collection, and returns
//! it after a successful commit. A concurrent reader of the key proceeds without it. A missing companion is rebuilt
//! from the store.
//!
//! **Invariants:** a companion in the cache matches the store. Undoing a command drops the companions that it changed.
//! A failed or dropped batch drops all that it took. **Tripped by** `cmd_directory_outlives_undo`. **Checked by**
//! `a_failed_commit_drops_the_cached_directory`.
//!
//! **Limits:** the cache holds [`BYTES_MAX`], and the caches of all groups share a [`CompanionShare`]. Only the most
//! recently used companion of each may be larger.

use crate::command::store::Store;
use aidb_engine::base::hash::Map;
use aidb_env::{Mutex, hooks};
use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The cache capacity. Tests use a small one to exercise eviction.
const BYTES_MAX: u64 = if cfg!(test) { 4 << 10 } else { 64 << 20 };
/// The map overhead per cached companion.
const ENTRY_BYTES: usize = 96;

/// Cached state derived from a collection, such as the elements at both ends of a list.
pub(in crate::command) trait Companion: Any + Debug + Send + Sync {
    /// Returns the approximate memory in bytes.
    fn bytes(&self) -> usize;
}

/// The collection cache budget, shared by all groups in the process.
#[derive(Debug, Default)]
pub(in crate::command::db) struct CompanionShare {
    held_bytes: AtomicUsize,
    /// 0 for no limit.
    bytes_max: AtomicUsize,
}

impl CompanionShare {
    pub(in crate::command::db) fn held_bytes(&self) -> usize {
        self.held_bytes.load(Ordering::Relaxed)
    }

    fn is_exceeded(&self) -> bool {
        let bytes_max = self.bytes_max.load(Ordering::Relaxed);
        bytes_max > 0 && self.held_bytes() > bytes_max
    }
}

/// The companions that a batch has taken, keyed by collection id.
#[derive(Debug, Default)]
pub(in crate::command::db) struct BatchCompanions {
    companions: Map<u64, Box<dyn Companion>>,
    /// The companions changed by the running command.
    changed: Vec<u64>,
}

impl BatchCompanions {
    pub(in crate::command::db) fn begin_command(&mut self) {
        self.changed.clear();
    }

    /// Deduplicates the list of changed companions.
    pub(in crate::command::db) fn compact(&mut self) {
        self.changed.sort_unstable();
        self.changed.dedup();
    }

    /// Returns the current position, for [`undo_to`](Self::undo_to).
    pub(in crate::command::db) fn undo_point(&self) -> usize {
        self.changed.len()
    }

    /// Drops the companions changed since `point`.
    pub(in crate::command::db) fn undo_to(&mut self, point: usize) {
        for id in self.changed.drain(point..) {
            self.companions.remove(&id);
        }
    }

    pub(in crate::command::db) fn clear(&mut self) {
        self.changed.clear();
        if !self.companions.is_empty() {
            self.companions.clear();
        }
    }

    pub(in crate::command::db) fn take(&mut self, id: u64) -> Option<Box<dyn Companion>> {
        self.companions.remove(&id)
    }

    pub(in crate::command::db) fn keep(&mut self, id: u64, companion: Box<dyn Companion>, changed: bool) {
        if changed {
            self.changed.push(id);
        }
        self.companions.insert(id, companion);
    }
}

/// The companions not in use by any batch, in LRU order.
#[derive(Default)]
struct IdleCompanions {
    companions: Map<u64, (u64, Box<dyn Companion>)>,
    /// Collection ids, keyed by last access time.
    order: BTreeMap<u64, u64>,
    clock: u64,
    bytes: usize,
    /// This cache's size as last added to the shared total.
    reported_bytes: usize,
}

impl IdleCompanions {
    fn take(&mut self, id: u64) -> Option<Box<dyn Companion>> {
        let (used, companion) = self.companions.remove(&id)?;
        self.order.remove(&used);
        self.bytes -= companion.bytes();
        Some(companion)
    }

    /// Adds a companion, and returns the one that it replaces.
    fn put(&mut self, id: u64, companion: Box<dyn Companion>) -> Option<Box<dyn Companion>> {
        let previous = self.take(id);
        self.clock += 1;
        self.bytes += companion.bytes();
        self.order.insert(self.clock, id);
        self.companions.insert(id, (self.clock, companion));
        debug_assert_eq!(self.order.len(), self.companions.len(), "each companion must appear once in the LRU order");
        previous
    }

    /// Evicts companions until both limits hold. The caller drops them outside of the lock.
    fn evict(&mut self, bytes_max: usize, share: &CompanionShare) -> Vec<Box<dyn Companion>> {
        let mut removed = Vec::new();
        self.report(share);
        while (self.bytes > bytes_max || share.is_exceeded())
            && self.companions.len() > 1
            && let Some((_, &oldest)) = self.order.first_key_value()
        {
            removed.extend(self.take(oldest));
            self.report(share);
        }
        removed
    }

    /// Updates the shared total with this cache's current size.
    fn report(&mut self, share: &CompanionShare) {
        let bytes = self.bytes + self.companions.len() * ENTRY_BYTES;
        if bytes != self.reported_bytes {
            // In two's complement, adding a wrapped difference also subtracts.
            share.held_bytes.fetch_add(bytes.wrapping_sub(self.reported_bytes), Ordering::Relaxed);
            self.reported_bytes = bytes;
        }
    }
}

/// An LRU cache of companions, keyed by collection id.
pub(in crate::command::db) struct CollectionCache {
    idle: Mutex<IdleCompanions>,
    bytes_max: usize,
    share: Arc<CompanionShare>,
}

impl CollectionCache {
    /// Creates an empty cache for the collections in `store`.
    pub(in crate::command::db) fn of(store: &dyn Store, share: Arc<CompanionShare>) -> CollectionCache {
        let bytes_max = hooks::limit("cmd.directories", BYTES_MAX) as usize;
        if let Some(budget) = store.memory_budget() {
            // The server keeps adjusting this limit, but restores and imports do not.
            share.bytes_max.store((budget / 8) as usize, Ordering::Relaxed);
        }
        CollectionCache { idle: Mutex::new(IdleCompanions::default()), bytes_max, share }
    }

    /// Takes a collection's companion. The caller holds the key's lock.
    pub(in crate::command::db) fn take(&self, id: u64) -> Option<Box<dyn Companion>> {
        self.idle.lock().take(id)
    }

    /// Calls `look` with a collection's companion, if it is cached.
    pub(in crate::command::db) fn look<R>(&self, id: u64, look: impl FnOnce(Option<&dyn Companion>) -> R) -> R {
        look(self.idle.lock().companions.get(&id).map(|(_, companion)| &**companion))
    }

    /// Drops all companions.
    pub(in crate::command::db) fn forget(&self) {
        let removed = std::mem::take(&mut *self.idle.lock());
        self.share.held_bytes.fetch_sub(removed.reported_bytes, Ordering::Relaxed);
    }

    /// Sets the limit shared by all groups, and evicts from this cache while the total exceeds it.
    pub(in crate::command::db) fn limit_share(&self, bytes_max: Option<usize>) {
        self.share.bytes_max.store(bytes_max.unwrap_or(0), Ordering::Relaxed);
        if self.share.is_exceeded() {
            let removed = self.idle.lock().evict(self.bytes_max, &self.share);
            drop(removed);
        }
    }

    /// Puts a batch's companions back in the cache, after its commit and before it releases its locks.
    pub(in crate::command::db) fn give_back(&self, taken: &mut BatchCompanions) {
        for (id, companion) in taken.companions.drain() {
            let mut idle = self.idle.lock();
            let replaced = idle.put(id, companion);
            let evicted = idle.evict(self.bytes_max, &self.share);
            drop(idle);

            // Freeing a large companion takes time, so do it outside of the lock.
            drop(replaced);
            drop(evicted);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::store::MemoryStore;

    #[derive(Debug)]
    struct Pages(usize);

    impl Companion for Pages {
        fn bytes(&self) -> usize {
            self.0 * 64
        }
    }

    fn with_pages(pages: usize) -> Box<Pages> {
        Box::new(Pages(pages))
    }

    #[test]
    fn undo_drops_changed_companions() {
        let mut taken = BatchCompanions::default();
        taken.keep(1, with_pages(3), true);
        taken.begin_command();
        taken.keep(2, with_pages(3), true);
        taken.keep(3, with_pages(3), false);
        taken.undo_to(0);
        assert_eq!([1, 2, 3].map(|id| taken.take(id).is_some()), [true, false, true]);
    }

    #[test]
    fn evicts_least_recently_used() {
        let cache = CollectionCache::of(&MemoryStore::new(), Arc::default());
        let mut taken = BatchCompanions::default();
        let mut put = |id, pages| {
            taken.keep(id, with_pages(pages), true);
            cache.give_back(&mut taken);
        };
        for id in 1..=3 {
            put(id, 25);
        }

        let kept = |ids: [u64; 3]| ids.map(|id| cache.look(id, |companion| companion.is_some()));
        assert_eq!(kept([1, 2, 3]), [false, true, true]);
        // A companion larger than the cache evicts all others.
        put(4, 1000);
        assert_eq!(kept([2, 3, 4]), [false, false, true]);
        assert!(cache.take(4).is_some() && cache.take(4).is_none());
    }

    #[test]
    fn group_caches_share_one_limit() {
        let share = Arc::new(CompanionShare::default());
        let caches = [(); 3].map(|()| CollectionCache::of(&MemoryStore::new(), share.clone()));
        let held_bytes = || share.held_bytes();
        let mut taken = BatchCompanions::default();
        for id in 0..30 {
            taken.keep(id, with_pages(2), true);
            caches[id as usize % 3].give_back(&mut taken);
        }

        let limit = held_bytes() / 2;
        for cache in &caches {
            cache.limit_share(Some(limit));
        }

        assert!((limit / 2..=limit).contains(&held_bytes()), "{} of {limit} bytes", held_bytes());

        for cache in &caches {
            cache.forget();
        }
        assert_eq!(held_bytes(), 0);
    }
}

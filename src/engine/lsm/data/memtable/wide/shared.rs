//! Concurrent inserts into the wide memtable.
//!
//! Each thread copies its entries and finds their leaves without locking, like a reader. Six out of seven inserts then
//! only need the leaf's latch. The rest must split the leaf, which like allocation requires being the [`Writer`].
//!
//! 1. A leaf with room was never split, so its range is the one that the search saw. Only the holder of its latch adds
//!    to it.
//! 2. A full leaf accepts no more entries, so the writer can split it without its latch.
//! 3. New leaves stay latched until the split is complete. Otherwise an insert into one could return while the
//!    preceding leaf still points to the old leaf, and a scan would miss the entry.
//!
//! A thread waits only while it holds no latch. The models in `model` check these rules.
#![expect(unsafe_code, reason = "calls functions that require the latch")]

use super::node::{Count, Header, Ref, Target, WIDTH, head};
use super::writer::Writer;
use super::{PREFETCHED_TOGETHER_MAX, WideTable};
use crate::lsm::data::memtable::NewEntry;

impl WideTable {
    /// Adds at most [`PREFETCHED_TOGETHER_MAX`] entries. May run concurrently with itself, but not with `insert`.
    /// `relax` yields to other threads.
    pub(in crate::lsm::data::memtable) fn insert_shared(&self, entries: &[NewEntry<'_>], relax: &dyn Fn()) {
        assert!(entries.len() <= PREFETCHED_TOGETHER_MAX);
        let writer = Writer::wait(self, relax);
        let blanks: [_; PREFETCHED_TOGETHER_MAX] =
            std::array::from_fn(|at| entries.get(at).map(|(key, _, value)| writer.allocate(key, value)));
        drop(writer);

        // Without this yield, loom never lets both writers allocate before one of them splits.
        #[cfg(all(loom, test))]
        relax();
        if entries.len() > 1 {
            self.prefetch_all(entries.iter().map(|(key, ..)| *key));
        }

        for (&(key, tag, value), blank) in entries.iter().zip(blanks.into_iter().flatten()) {
            let target = Target { key, tag };
            if let Some(filter) = &self.filter {
                filter.insert_shared(key);
            }
            let entry = blank.fill(&target, value);
            while !self.add_to_leaf(&target, entry, relax) && !Writer::wait(self, relax).split_for(&target, entry) {}
        }
    }

    /// Adds `entry` to its leaf. Returns false if the leaf is full.
    fn add_to_leaf(&self, target: &Target<'_>, entry: Ref<Header>, relax: &dyn Fn()) -> bool {
        let leaf = self.store.leaf(self.leaf_of(target, Count::UpTo));
        let _guard = leaf.latch.lock(relax);
        let order = leaf.keys.order();
        let head = head(target.key, leaf.skip);
        if order.len() < WIDTH {
            // SAFETY: the latch excludes other writers of this leaf, and `order` was loaded under it.
            unsafe { leaf.insert(order, self.position_for(leaf, order, head, target), head, entry) };
        }
        order.len() < WIDTH
    }
}

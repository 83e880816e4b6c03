//! [`ElementEditor`]: compound changes to a collection's elements, each done in the cheapest way that the store offers.
//!
//! The locking rules are those of [`element_access`](super::element_access).

use super::ctx::Ctx;
use crate::command::Failure;
use crate::command::model::format;
use aidb_engine::lsm::Value;
use aidb_engine::lsm::corruption::is_discardable;
use aidb_engine::store::memory::Edit;
use aidb_env::hooks;

/// Up to this many elements are deleted one by one; more are deleted as a range.
const SINGLE_DELETES_MAX: u64 = 64;
/// A change in place blocks the other keys of its shard, so it removes at most this many elements.
const REMOVALS_PER_CHANGE: u64 = 1024;

impl<'c> Ctx<'c> {
    #[inline(always)]
    pub(in crate::command) fn editor(&mut self) -> ElementEditor<'_, 'c> {
        ElementEditor { ctx: self }
    }
}

/// Changes elements in fewer lookups than separate reads and writes would take.
pub(in crate::command) struct ElementEditor<'a, 'c> {
    ctx: &'a mut Ctx<'c>,
}

impl ElementEditor<'_, '_> {
    /// Removes an element, and returns it. With the in-memory store, this takes a single tree lookup.
    #[inline]
    pub(in crate::command) fn take_element(&mut self, raw: &[u8]) -> Result<Option<Value>, Failure> {
        let Some(trees) = self.ctx.trees else {
            let value = self.ctx.element(raw)?;
            self.ctx.delete_element(raw);
            return Ok(value);
        };

        self.ctx.assert_unshared();
        self.ctx.work.changed = true;
        Ok(self.ctx.work.in_place.change(trees, raw, Edit::Remove))
    }

    /// Sets an element, and returns the one that it replaces. With the in-memory store, this takes a single tree lookup.
    #[inline]
    pub(in crate::command) fn replace_element(&mut self, raw: &[u8], value: Vec<u8>) -> Result<Option<Value>, Failure> {
        let Some(trees) = self.ctx.trees else {
            let old = self.ctx.element(raw)?;
            self.ctx.put_element(raw, value);
            return Ok(old);
        };

        self.ctx.assert_unshared();
        self.ctx.reserve_changes()?;
        let old = self.ctx.work.in_place.change(trees, raw, Edit::Set(&value));
        self.ctx.work.compact_call(self.ctx.trees);
        self.ctx.work.changed = true;
        Ok(old)
    }

    /// Sets the bits of `mask` in byte `at` of an element, zero-extending it if necessary. This takes a single tree
    /// lookup.
    ///
    /// # Panics
    /// Elements are not changed [in place](Ctx::is_in_place).
    pub(in crate::command) fn set_bits_in_place(&mut self, raw: &[u8], at: usize, mask: u8) {
        self.ctx.assert_unshared();
        let trees = self.ctx.trees.expect("the caller checked is_in_place");
        self.ctx.work.in_place.change(trees, raw, Edit::SetBits { at, mask });
        self.ctx.work.compact_call(self.ctx.trees);
        self.ctx.work.changed = true;
    }

    /// Removes some elements of one collection in a single pass over its tree. `sorted` must be strictly ascending.
    ///
    /// # Panics
    /// Elements are not changed [in place](Ctx::is_in_place).
    pub(in crate::command) fn delete_all_in_place(&mut self, sorted: &[&[u8]]) {
        self.ctx.assert_unshared();
        let trees = self.ctx.trees.expect("the caller checked is_in_place");
        let per_change = hooks::limit("cmd.removals_per_change", REMOVALS_PER_CHANGE);
        for keys in sorted.chunks(per_change as usize) {
            self.ctx.work.in_place.change(trees, keys[0], Edit::RemoveAll(keys));
        }
        self.ctx.work.changed = true;
    }

    /// Removes all elements of a collection at the commit. The caller must not use its id again.
    pub(in crate::command) fn delete_collection(&mut self, id: u64) {
        let (low, high) = format::element_range(self.ctx.epoch, id);
        self.ctx.work.elements.delete_range(&low, &high);
        self.ctx.work.changed = true;
    }

    /// Removes all elements from a collection with `size` members. Small collections use point deletes.
    pub(in crate::command) fn delete_members(&mut self, id: u64, size: u64) -> Result<(), Failure> {
        if size > hooks::limit("cmd.elements_deleted", SINGLE_DELETES_MAX) {
            self.delete_collection(id);
            return Ok(());
        }
        let (low, high) = format::element_range(self.ctx.epoch, id);
        match self.delete_singly(&low, &high, usize::MAX) {
            // A range delete does not have to read the members.
            Err(Failure::Store(error)) if is_discardable(&error) => self.delete_collection(id),
            deleted => deleted?,
        }
        Ok(())
    }

    /// Removes the first `count` elements between `from` (inclusive) and `to` (exclusive), one by one.
    pub(in crate::command) fn delete_singly(&mut self, from: &[u8], to: &[u8], count: usize) -> Result<(), Failure> {
        let mut walk = self.ctx.elements(from, to, false)?;
        let mut keys = Vec::new();
        while keys.len() < count
            && let Some((raw, _)) = walk.next()?
        {
            keys.push(raw.to_vec());
        }
        drop(walk);

        for raw in &keys {
            self.ctx.delete_element(raw);
        }
        Ok(())
    }
}

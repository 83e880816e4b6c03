//! [`Ctx`] methods for collection elements and their companions (cached per-collection state).
//!
//! Changes go to the batch's [overlay](super::elements) or, with the in-memory store,
//! [directly to the store](super::in_place).
//!
//! **Invariant:** the caller holds the lock of the key that the elements belong to. It sets an element only under the
//! exclusive lock (asserted). **Checked by** `readers_share_a_key_until_one_has_to_remove_it` and
//! `sessions_on_many_threads_lose_no_update`.

use super::ctx::Ctx;
use super::elements::Merged;
use crate::command::Failure;
use crate::command::db::Companion;
use crate::command::model::format;
use crate::command::registry::tags::COLLECTS;
use crate::lsm::Value;
use aidb_engine::internal::is_corrupt_blob;
use aidb_store::internal::Edit;
use std::any::Any;

/// Initial buffer capacity for an element's store key, enough for most keys.
pub(in crate::command::db) const ELEMENT_KEY_CAPACITY: usize = 64;
/// The width of the collection number in an id. The bits above it hold the key's slot.
const NUMBER_BITS: u32 = 48;
/// Up to this many elements are deleted one by one; more are deleted as a range.
const SINGLE_DELETES_MAX: u64 = 64;

impl Ctx<'_> {
    /// Returns a new id for the elements of a collection at `key`.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn new_id(&mut self, key: &[u8]) -> Result<u64, Failure> {
        let slot = format::slot_of_position(self.key(key)?.position);
        let number = self.shared.new_number()?;
        Ok(u64::from(slot) << NUMBER_BITS | number)
    }

    /// Returns the store key prefix for elements of collection `id`. The caller appends the part number and element
    /// name.
    #[inline]
    pub fn element_key(&self, id: u64) -> Vec<u8> {
        let mut raw = Vec::with_capacity(ELEMENT_KEY_CAPACITY);
        format::put_element_prefix(&mut raw, self.epoch, id);
        raw
    }

    /// Like [`element_key`](Self::element_key), but does not allocate.
    #[inline]
    pub(in crate::command) fn element_prefix(&self, id: u64) -> [u8; format::ELEMENT_PREFIX_BYTES] {
        format::element_prefix(self.epoch, id)
    }

    /// Reads an element by its store key.
    ///
    /// # Errors
    /// Fails on a storage error.
    #[inline]
    pub fn element(&self, raw: &[u8]) -> Result<Option<Value>, Failure> {
        match self.work.elements.get(raw) {
            Some(changed) => {
                self.work.working_set.check_undo(self.work.elements.saved_bytes())?;
                Ok(changed.map(Value::from))
            }
            None => {
                self.reserve_changes()?;
                Ok(self.store.get(raw)?)
            }
        }
    }

    /// Sets an element.
    #[inline]
    pub fn put_element(&mut self, raw: &[u8], value: Vec<u8>) {
        self.set_element(raw, Some(value));
    }

    /// Removes an element.
    #[inline]
    pub fn delete_element(&mut self, raw: &[u8]) {
        self.set_element(raw, None::<&[u8]>);
    }

    /// Removes an element, and returns it. With the in-memory store, this takes a single tree lookup.
    #[inline]
    pub(in crate::command) fn take_element(&mut self, raw: &[u8]) -> Result<Option<Value>, Failure> {
        let Some(trees) = self.trees else {
            let value = self.element(raw)?;
            self.delete_element(raw);
            return Ok(value);
        };

        self.assert_unshared();
        self.work.changed = true;
        Ok(self.work.in_place.change(trees, raw, Edit::Remove))
    }

    /// Sets an element, and returns the one that it replaces. With the in-memory store, this takes a single tree lookup.
    #[inline]
    pub(in crate::command) fn replace_element(&mut self, raw: &[u8], value: Vec<u8>) -> Result<Option<Value>, Failure> {
        let Some(trees) = self.trees else {
            let old = self.element(raw)?;
            self.put_element(raw, value);
            return Ok(old);
        };

        self.assert_unshared();
        self.reserve_changes()?;
        let old = self.work.in_place.change(trees, raw, Edit::Set(&value));
        self.work.compact_call(self.trees);
        self.work.changed = true;
        Ok(old)
    }

    /// Sets an element, or removes it.
    #[inline]
    pub(in crate::command) fn set_element(&mut self, raw: &[u8], value: Option<impl AsRef<[u8]> + Into<Vec<u8>>>) {
        self.assert_unshared();
        match self.trees {
            Some(trees) => {
                let edit = value.as_ref().map_or(Edit::Remove, |value| Edit::Set(value.as_ref()));
                self.work.in_place.change(trees, raw, edit);
            }
            None => self.work.elements.set(raw, value.map(Into::into)),
        }
        self.work.compact_call(self.trees);
        self.work.changed = true;
    }

    /// Sets the bits of `mask` in byte `at` of an element, zero-extending it if necessary. This takes a single tree
    /// lookup.
    ///
    /// # Panics
    /// Elements are not changed [in place](Self::is_in_place).
    pub(in crate::command) fn set_bits_in_place(&mut self, raw: &[u8], at: usize, mask: u8) {
        self.assert_unshared();
        let trees = self.trees.expect("the caller checked is_in_place");
        self.work.in_place.change(trees, raw, Edit::SetBits { at, mask });
        self.work.compact_call(self.trees);
        self.work.changed = true;
    }

    /// Removes one collection's elements between `from` (inclusive) and `to` (exclusive).
    pub fn delete_elements(&mut self, from: &[u8], to: &[u8]) {
        if let Some(trees) = self.trees
            && from < to
        {
            self.work.in_place.change(trees, from, Edit::RemoveTo(to));
        } else {
            self.work.elements.delete_range(from, to);
        }
        self.work.changed = true;
    }

    /// Removes all elements of a collection at the commit. The caller must not use its id again.
    pub(in crate::command) fn delete_collection(&mut self, id: u64) {
        let (low, high) = format::element_range(self.epoch, id);
        self.work.elements.delete_range(&low, &high);
        self.work.changed = true;
    }

    /// Iterates, forward or backward, over the elements between `from` (inclusive) and `to` (exclusive).
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn elements(&self, from: &[u8], to: &[u8], backward: bool) -> Result<Merged<'_>, Failure> {
        let walk = self.work.elements.walk(self.store, from, to, backward)?;
        let is_counted = self.tags & COLLECTS != 0 && self.work.working_set.bytes_max != 0;
        Ok(walk.counted(is_counted.then_some(&self.work.working_set)))
    }

    /// Returns the store key at which a scan for `count` elements reaches its tombstone limit.
    pub(in crate::command) fn horizon(&self, from: &[u8], to: &[u8], count: i64) -> Result<Option<Vec<u8>>, Failure> {
        super::keys::horizon(self.store, from, to, count)
    }

    /// Takes the companion of collection `id`; `None` if none is cached.
    pub(in crate::command) fn take_companion<C: Companion>(&mut self, id: u64) -> Option<Box<C>> {
        let taken: Box<dyn Any> = self.work.companions.take(id).or_else(|| self.shared.take_companion(id))?;
        taken.downcast().ok()
    }

    /// Keeps a companion for the next command. If it was changed, an undo of this command drops it.
    pub(in crate::command) fn keep_companion(&mut self, id: u64, companion: Box<dyn Companion>, changed: bool) {
        self.work.companions.keep(id, companion, changed);
    }

    /// Removes all elements from a collection with `size` members. Small collections use point deletes.
    pub(in crate::command) fn delete_members(&mut self, id: u64, size: u64) -> Result<(), Failure> {
        if size > self.internal_limit("cmd.elements_deleted", SINGLE_DELETES_MAX) {
            self.delete_collection(id);
            return Ok(());
        }
        let (low, high) = format::element_range(self.epoch, id);
        match self.delete_singly(&low, &high, usize::MAX) {
            // A range delete does not have to read the members.
            Err(Failure::Store(error)) if is_corrupt_blob(&error) => self.delete_collection(id),
            deleted => deleted?,
        }
        Ok(())
    }

    /// Removes the first `count` elements between `from` (inclusive) and `to` (exclusive), one by one.
    pub(in crate::command) fn delete_singly(&mut self, from: &[u8], to: &[u8], count: usize) -> Result<(), Failure> {
        let mut walk = self.elements(from, to, false)?;
        let mut keys = Vec::new();
        while keys.len() < count
            && let Some((raw, _)) = walk.next()?
        {
            keys.push(raw.to_vec());
        }
        drop(walk);

        for raw in &keys {
            self.delete_element(raw);
        }
        Ok(())
    }
}

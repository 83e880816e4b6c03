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
use aidb_engine::lsm::Value;
use aidb_engine::store::memory::Edit;
use std::any::Any;

/// Initial buffer capacity for an element's store key, enough for most keys.
pub(in crate::command::db) const ELEMENT_KEY_CAPACITY: usize = 64;
/// The width of the collection number in an id. The bits above it hold the key's slot.
const NUMBER_BITS: u32 = 48;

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
}

impl<'c> Ctx<'c> {
    #[inline(always)]
    pub(in crate::command) fn companions(&mut self) -> CompanionAccess<'_, 'c> {
        CompanionAccess { ctx: self }
    }
}

/// Lends the running command the cached state of its collections.
pub(in crate::command) struct CompanionAccess<'a, 'c> {
    ctx: &'a mut Ctx<'c>,
}

impl CompanionAccess<'_, '_> {
    /// Takes the companion of collection `id`; `None` if none is cached.
    pub(in crate::command) fn take<C: Companion>(&mut self, id: u64) -> Option<Box<C>> {
        let taken: Box<dyn Any> = self.ctx.work.companions.take(id).or_else(|| self.ctx.shared.take_companion(id))?;
        taken.downcast().ok()
    }

    /// Keeps a companion for the next command. If it was changed, an undo of this command drops it.
    pub(in crate::command) fn keep(&mut self, id: u64, companion: Box<dyn Companion>, changed: bool) {
        self.ctx.work.companions.keep(id, companion, changed);
    }
}

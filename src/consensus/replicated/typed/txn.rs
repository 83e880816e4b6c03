//! The conditions and writes of a [`Txn`] on typed maps.

use std::time::Duration;

use super::open::{EncodedRow, OpenMap, Owner};
use super::view::{MapView, bounds_of_prefix, range_bounds};
use crate::replicated::format::{Predicate, without_prefix};
use crate::replicated::{Condition, Revision, Txn};
use aidb_engine::base::Result;
use aidb_engine::lsm::db_iter::bounds::Bounds;
use aidb_engine::typed::{EncodeKey, EncodeValue, KeyPrefix, KeyRange, KeyWriter, Plain};

/// What a transaction needs to know about a map that it uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UsedMap {
    owner: Owner,
    /// The name and record of a map that did not exist yet, which the leader has to compare with its catalog.
    new_record: Option<(String, Vec<u8>)>,
}

impl UsedMap {
    fn of(map: &OpenMap) -> UsedMap {
        let new_record = (!map.is_committed).then(|| (map.name().to_owned(), map.codec.new_record()));
        UsedMap { owner: map.owner, new_record }
    }
}

/// # Conditions
/// Pass them to [`Txn::when`]. Each is like the [`Condition`] of a similar name, and a key that is too long fails the
/// transaction.
impl<K, V, C, S> MapView<K, V, C, S> {
    /// Holds if `key` has a value.
    pub fn exists(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Condition {
        self.condition(key, Predicate::Exists)
    }

    /// Holds if `key` has no value.
    pub fn absent(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Condition {
        !self.exists(key)
    }

    /// Holds if `key` was [created](crate::replicated::Versioned::created) at this revision.
    pub fn created_at(&self, key: &(impl EncodeKey<K> + ?Sized), revision: Revision) -> Condition {
        self.condition(key, Predicate::Created(revision))
    }

    /// Holds if `key` was last [modified](crate::replicated::Versioned::modified) at this revision.
    pub fn modified_at(&self, key: &(impl EncodeKey<K> + ?Sized), revision: Revision) -> Condition {
        self.condition(key, Predicate::Modified(revision))
    }

    /// Holds if `key` has a value, and has not been written since this revision.
    pub fn unchanged_since(&self, key: &(impl EncodeKey<K> + ?Sized), revision: Revision) -> Condition {
        self.condition(key, Predicate::UnchangedSince(revision))
    }

    fn condition(&self, key: &(impl EncodeKey<K> + ?Sized), predicate: Predicate<Vec<u8>>) -> Condition {
        Condition::of_row([&self.map.prefix, KeyWriter::of(key).as_ref()].concat(), predicate, UsedMap::of(&self.map))
    }
}

impl<K, V, S> MapView<K, V, Plain, S> {
    /// Holds if `key` has this value. Other codecs may encode equal values differently, so compare revisions with them.
    pub fn has_value(
        &self,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, Plain> + ?Sized),
    ) -> Condition {
        let mut encoded = Vec::new();
        value.encode_value(&mut encoded).expect("`Plain` encodes every value");
        self.condition(key, Predicate::Value(encoded))
    }
}

/// # Typed maps
/// [`transact`](crate::replicated::Replicated::transact) fails, and writes nothing, if a map rejects a key or value, or
/// was opened through another `Replicated`.
impl Txn {
    /// Adds a put to apply if all conditions hold.
    pub fn put_in<K, V, C, S>(
        self,
        map: &MapView<K, V, C, S>,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
    ) -> Txn {
        self.put_row(&map.map, map.row(key, value), None)
    }

    /// Adds a put whose row expires after `ttl`.
    pub fn put_with_ttl_in<K, V, C, S>(
        self,
        map: &MapView<K, V, C, S>,
        key: &(impl EncodeKey<K> + ?Sized),
        value: &(impl EncodeValue<V, C> + ?Sized),
        ttl: Duration,
    ) -> Txn {
        self.put_row(&map.map, map.row(key, value), Some(ttl))
    }

    /// Adds a delete to apply if all conditions hold.
    pub fn delete_in<K, V, C, S>(mut self, map: &MapView<K, V, C, S>, key: &(impl EncodeKey<K> + ?Sized)) -> Txn {
        let deleted = map.map.key(key).map(|key| self.then.delete(without_prefix(&key)));
        self.using(UsedMap::of(&map.map)).unless(deleted)
    }

    /// Adds the removal of every key in `range`.
    pub fn delete_range_in<K, V, C, S>(self, map: &MapView<K, V, C, S>, range: impl KeyRange<K>) -> Txn {
        self.delete_span(&map.map, range_bounds(&range))
    }

    /// Adds the removal of every key that starts with `prefix`.
    pub fn delete_prefix_in<K, V, C, S>(self, map: &MapView<K, V, C, S>, prefix: &(impl KeyPrefix<K> + ?Sized)) -> Txn {
        self.delete_span(&map.map, bounds_of_prefix(prefix))
    }

    fn put_row(mut self, map: &OpenMap, row: Result<EncodedRow>, ttl: Option<Duration>) -> Txn {
        let added = row.and_then(|EncodedRow { key, value, record }| {
            match ttl {
                Some(ttl) => self.then.put_with_ttl(without_prefix(&key), value, ttl),
                None => self.then.put(without_prefix(&key), value),
            }
            record.map_or(Ok(()), |record| self.records.add(map.name(), record, None))
        });
        self.of_node(map.owner).unless(added)
    }

    fn delete_span(mut self, map: &OpenMap, bounds: Bounds) -> Txn {
        let (low, high) = map.span(bounds);
        self.then.delete_range(without_prefix(&low)..without_prefix(&high));
        self.using(UsedMap::of(map))
    }

    pub(crate) fn using(mut self, map: UsedMap) -> Txn {
        let added = map.new_record.map_or(Ok(()), |(name, record)| self.records.add(&name, record, None));
        self.of_node(map.owner).unless(added)
    }

    pub(crate) fn of_node(mut self, owner: Owner) -> Txn {
        let checked = self.owner.get_or_insert(owner).check(owner);
        self.unless(checked)
    }
}

//! The steps with which typed maps replace a row: reading and keeping its expiry, and undoing a partial write.

use super::Transaction;
use crate::base::Result;
use crate::base::key::ValueKind;
use crate::lsm::core::isolation::locks::Mode;
use crate::lsm::data::batch::format::Operation;
use crate::lsm::data::ttl::format;
use crate::lsm::handles::keyspace::Keyspace;
use crate::lsm::handles::map_support::Lifetime;
use crate::lsm::reads::value::Value;
use crate::lsm::versions::tree::Tree;
use std::ops::RangeBounds;
use std::sync::Arc;

impl Transaction {
    /// Like [`get_for_update_in`](Self::get_for_update_in), with the lifetime that keeps the value's expiry.
    pub(crate) fn get_with_lifetime(&mut self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<(Value, Lifetime)>> {
        let Some(value) = self.get_for_update_in(keyspace, key)? else { return Ok(None) };
        let lifetime = match self.writes.get(keyspace.id(), key) {
            Some(own) if own.kind == ValueKind::PutTtl => format::decode(own.value).map(|(time, _)| {
                if format::is_committed(own.value) {
                    Lifetime::Until(time)
                } else {
                    Lifetime::For(format::time_left(time, 0))
                }
            }),
            Some(own) if own.kind != ValueKind::Merge => None,
            _ if !self.engine.own().clock.is_used() || self.writes.is_deleted(keyspace.id(), key) => None,
            _ => {
                let snapshot = self.held_locks.is_none().then_some(&self.snapshot);
                keyspace.reader_at(snapshot)?.expiry(key)?.map(Lifetime::Until)
            }
        };
        Ok(Some((value, lifetime.unwrap_or(Lifetime::Forever))))
    }

    /// Returns the committed value of `key` if it has expired, but is still stored. Call this after a read for update.
    pub(crate) fn get_expired(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<Value>> {
        if !self.engine.own().clock.is_used() || self.writes.get(keyspace.id(), key).is_some() {
            return Ok(None);
        }
        keyspace.reader_at(self.held_locks.is_none().then_some(&self.snapshot))?.get_expired(key)
    }

    /// Returns the tree for a write that does not maintain indexes.
    pub(super) fn unindexed_tree<'a>(&self, keyspace: &'a Keyspace) -> Result<&'a Arc<Tree>> {
        keyspace.tree().check_unindexed()?;
        self.tree_of(keyspace)
    }

    /// Deletes a row even if it is indexed.
    pub(crate) fn delete_row(&mut self, keyspace: &Keyspace, key: &[u8]) -> Result<()> {
        self.write(
            self.tree_of(keyspace)?,
            Operation { keyspace: keyspace.id(), kind: ValueKind::Delete, key, value: &[] },
        )
    }

    /// Deletes a range of rows even if they are indexed.
    pub(crate) fn delete_rows(&mut self, keyspace: &Keyspace, range: &impl RangeBounds<Vec<u8>>) -> Result<()> {
        self.write_range(self.tree_of(keyspace)?, range)
    }

    /// Locks a row without reading it, if the transaction is pessimistic.
    pub(crate) fn lock_row(&mut self, keyspace: &Keyspace, key: &[u8]) -> Result<()> {
        self.lock(self.tree_of(keyspace)?, key, Mode::Exclusive)
    }

    /// Writes a row even if it is indexed. The caller maintains the indexes.
    pub(crate) fn put_for(&mut self, keyspace: &Keyspace, key: &[u8], value: &[u8], lifetime: Lifetime) -> Result<()> {
        let (kind, value) = lifetime.encode(value);
        self.write(self.tree_of(keyspace)?, Operation { keyspace: keyspace.id(), kind, key, value: &value })
    }

    /// Runs `body`, and undoes its writes if it fails. Its locks stay, because the caller may act on the error.
    pub(crate) fn atomically(&mut self, body: &mut dyn FnMut(&mut Self) -> Result<bool>) -> Result<bool> {
        let operations = self.writes.len();
        body(self).inspect_err(|_| {
            self.undo_writes(operations);
            self.update_memory_usage();
        })
    }
}

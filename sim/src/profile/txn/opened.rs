//! The engine under test and, in some cases, a second keyspace with the second half of the keys.

use super::Shared;
use super::workload::TxnWorkload;
use crate::SimEnv;
use crate::check::value::{KeyId, Keys};
use crate::profile::database::DIR;
use crate::profile::walk::bounds;
use aidb::lsm::{DbIterator, Engine, Keyspace, Snapshot, Transaction, WriteBatch};

/// Handles to the open database.
#[derive(Clone)]
pub(super) struct Opened {
    pub(super) engine: Engine<SimEnv>,
    second: Option<Keyspace<SimEnv>>,
    border: KeyId,
    /// The separate database that stores the counter.
    pub(super) counter: Option<Engine<SimEnv>>,
}

impl Opened {
    pub(super) fn open(env: &SimEnv, workload: &TxnWorkload) -> aidb::Result<Opened> {
        let engine = Engine::open_in(env.clone(), DIR, workload.options.opened(0, env.incarnation()))?;
        let second = workload.options.twin().map(|options| engine.keyspace("second", options)).transpose()?;
        Ok(Opened { engine, second, border: workload.border(), counter: None })
    }

    /// Returns the keyspace that holds `key`, or `None` for the default keyspace.
    pub(super) fn keyspace_of(&self, key: KeyId) -> Option<&Keyspace<SimEnv>> {
        if key >= self.border { self.second.as_ref() } else { None }
    }

    /// Adds a put, or a delete, to a batch.
    pub(super) fn push(&self, batch: &mut WriteBatch, keys: &Keys, key: KeyId, value: Option<&[u8]>) {
        let bytes = keys.bytes(key);
        match (self.keyspace_of(key), value) {
            (None, Some(value)) => batch.put(bytes, value),
            (None, None) => batch.delete(bytes),
            (Some(keyspace), Some(value)) => batch.put_in(keyspace, bytes, value),
            (Some(keyspace), None) => batch.delete_in(keyspace, bytes),
        }
    }

    /// Adds a range delete covering only `key` to the batch.
    pub(super) fn push_range(&self, batch: &mut WriteBatch, keys: &Keys, key: KeyId) {
        let bounds = bounds(keys, (key, key + 1));
        match self.keyspace_of(key) {
            None => batch.delete_range::<&[u8]>(bounds),
            Some(keyspace) => batch.delete_range_in::<_, &[u8]>(keyspace, bounds),
        }
    }

    /// Splits a range at the keyspace boundary.
    pub(super) fn parts(&self, (start, end): (KeyId, KeyId)) -> Vec<(KeyId, KeyId)> {
        let parts = [(start, end.min(self.border)), (start.max(self.border), end)];
        parts.into_iter().filter(|(start, end)| start < end).collect()
    }

    /// Returns a snapshot iterator over `range`, which must lie within one keyspace.
    pub(super) fn seen(
        &self,
        shared: &Shared,
        snapshot: &Snapshot<SimEnv>,
        range: (KeyId, KeyId),
    ) -> aidb::Result<DbIterator> {
        let bounds = bounds(shared.keys(), range);
        Ok(match self.keyspace_of(range.0) {
            None => snapshot.range::<&[u8]>(bounds),
            Some(keyspace) => snapshot.of(keyspace)?.range::<&[u8]>(bounds),
        })
    }

    /// Returns a transaction iterator over `range`, which must lie within one keyspace.
    pub(super) fn seen_by(&self, shared: &Shared, txn: &Transaction<SimEnv>, range: (KeyId, KeyId)) -> DbIterator {
        let bounds = bounds(shared.keys(), range);
        match self.keyspace_of(range.0) {
            None => txn.range::<&[u8]>(bounds),
            Some(keyspace) => txn.range_in::<&[u8]>(keyspace, bounds),
        }
    }
}

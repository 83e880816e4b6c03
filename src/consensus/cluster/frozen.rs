//! [`Frozen`]: a snapshot of a group's data that can be saved while the group keeps serving.

use super::format::engine_key;
use super::merged_walk::MergedWalk;
use super::replica::Pending;
use crate::raft::Generation;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::{Snapshot, Value};
use aidb_engine::store::fixed::FixedStore;
use aidb_engine::store::{EngineSlice, Store, Walk};
use std::sync::Arc;

/// A read-only engine snapshot, overlaid with the writes that were pending when it was taken.
pub(super) struct Frozen {
    pub(super) data: Snapshot,
    pub(super) generation: Generation,
    pub(super) pending: Pending,
}

impl FixedStore for Frozen {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        match self.pending.get(key) {
            Some(value) => Ok(value.map(Value::from)),
            None => self.data.get(engine_key(self.generation, key)),
        }
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        let (changed, deleted) = self.pending.changes(from, to, backward);
        let stored = self.data.scan(engine_key(self.generation, from), engine_key(self.generation, to));
        Ok(Box::new(MergedWalk::begin((self.generation, stored.into_cursor()?), changed, deleted, backward)?))
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        Err(Error::read_only())
    }

    fn slice(&self) -> Option<EngineSlice> {
        self.pending.is_empty().then(|| EngineSlice { prefix: engine_key(self.generation, b""), seq: self.data.seq() })
    }
}

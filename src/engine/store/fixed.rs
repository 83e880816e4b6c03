//! [`FixedStore`]: the read-only half of [`Store`].

use super::{EngineSlice, Position, Store, Walk};
use crate::base::{Error, Result};
use crate::lsm::{Value, WriteBatch};
use std::sync::Arc;

/// A store that never changes, such as a snapshot. As a [`Store`] it refuses writes, and has nothing to sync.
pub trait FixedStore: Send + Sync {
    /// Same as [`Store::get`].
    fn get(&self, key: &[u8]) -> Result<Option<Value>>;

    /// Same as [`Store::walk`].
    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>>;

    /// Same as [`Store::freeze`].
    fn freeze(&self) -> Result<Arc<dyn Store>>;

    /// Same as [`Store::slice`].
    fn slice(&self) -> Option<EngineSlice> {
        None
    }
}

impl<S: FixedStore> Store for S {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        FixedStore::get(self, key)
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        FixedStore::walk(self, from, to, backward)
    }

    fn write(&self, _: &mut WriteBatch) -> Result<Position> {
        Err(Error::read_only())
    }

    fn sync_to(&self, _: Position) -> Result<()> {
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        FixedStore::freeze(self)
    }

    fn slice(&self) -> Option<EngineSlice> {
        FixedStore::slice(self)
    }

    fn persistent(&self) -> bool {
        true
    }
}

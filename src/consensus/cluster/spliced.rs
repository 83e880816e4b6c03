//! [`SplicedStore`]: reads several replicas of the same data as one, falling back to another where one is corrupt.
//!
//! **Invariant:** all replicas have the same keys and values, so a scan can switch between them at any key.
//! **Checked by** `copies_with_damage_in_different_keys_repair_each_other` and
//! `a_further_directory_fills_the_damage_of_the_survivor`.

use aidb_engine::base::Result;
use aidb_engine::lsm::Value;
use aidb_engine::store::fixed::FixedStore;
use aidb_engine::store::{Store, Walk};
use std::sync::Arc;

/// A read-only store over one or more identical replicas.
pub(super) struct SplicedStore(pub(super) Vec<Arc<dyn Store>>);

impl SplicedStore {
    /// Runs `read` on the first replica, falling back to the others on corruption. Returns the first error if all fail.
    fn read_from_any<'s, T>(&'s self, read: impl Fn(&'s dyn Store) -> Result<T>) -> Result<T> {
        let (first, others) = self.0.split_first().expect("there is at least one replica");
        match read(&**first) {
            Err(error) if error.damaged_file().is_some() => {
                others.iter().find_map(|other| read(&**other).ok()).ok_or(error)
            }
            read => read,
        }
    }

    /// Starts a scan on a replica where the first entry is readable.
    fn begin(&self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + '_>> {
        self.read_from_any(|replica| {
            let walk = replica.walk(from, to, backward)?;
            check_value(&*walk).map(|()| walk)
        })
    }
}

/// Reads the value at the cursor, which may be in a different file from its key.
fn check_value(walk: &dyn Walk) -> Result<()> {
    if walk.key().is_some() { walk.value().map(drop) } else { Ok(()) }
}

impl FixedStore for SplicedStore {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        self.read_from_any(|replica| replica.get(key))
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        let walk = self.begin(from, to, backward)?;
        Ok(Box::new(SplicedWalk { store: self, walk, from: from.to_vec(), to: to.to_vec(), backward }))
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        Ok(Arc::new(SplicedStore(self.0.clone())))
    }
}

struct SplicedWalk<'s> {
    store: &'s SplicedStore,
    walk: Box<dyn Walk + 's>,
    /// The range that remains to be scanned.
    from: Vec<u8>,
    to: Vec<u8>,
    backward: bool,
}

impl SplicedWalk<'_> {
    /// Resumes on any readable replica if the last move ran into corruption.
    fn recover(&mut self, result: Result<()>) -> Result<()> {
        match result.and_then(|()| check_value(&*self.walk)) {
            Err(error) if error.damaged_file().is_some() => {
                self.walk = self.store.begin(&self.from, &self.to, self.backward)?;
                Ok(())
            }
            result => result,
        }
    }
}

/// Sets `bound` to `key`, or to its immediate successor if `is_after` is set.
fn set_bound(bound: &mut Vec<u8>, key: &[u8], is_after: bool) {
    bound.clear();
    bound.extend_from_slice(key);
    if is_after {
        bound.push(0);
    }
}

impl Walk for SplicedWalk<'_> {
    fn key(&self) -> Option<&[u8]> {
        self.walk.key()
    }

    fn value(&self) -> Result<&[u8]> {
        self.walk.value()
    }

    fn next(&mut self) -> Result<()> {
        let Some(key) = self.walk.key() else { return Ok(()) };
        set_bound(if self.backward { &mut self.to } else { &mut self.from }, key, !self.backward);
        let result = self.walk.next();
        self.recover(result)
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        set_bound(if self.backward { &mut self.to } else { &mut self.from }, key, self.backward);
        let result = self.walk.seek(key);
        self.recover(result)
    }
}

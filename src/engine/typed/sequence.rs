//! [`Sequence`]: hands out IDs that never repeat, even after a crash.
//!
//! **Invariant:** an ID is returned only once a number at least as high is durable as the sequence's stored value.
//! **Tripped by** `sequence_block_not_synced`.

use super::{Map, MapDef};
use crate::base::{Error, Result};
use crate::env::{Env, Mutex, StdEnv};
use crate::lsm::{Durability, Engine};
use crate::planted;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

/// Blocks start with one ID and double, so that a short-lived handle skips few.
const BLOCK_IDS_MAX: u64 = 4096;

/// A source of unique, increasing IDs, starting at 1. It is cheap to clone, and keeps the database open.
///
/// It reserves IDs in blocks with one synced write each, whatever the database's durability, so most calls do no I/O.
/// An ID is therefore never returned twice, but a restart skips up to 4,095. IDs increase among the clones of one
/// handle. Handles from separate calls to [`Engine::sequence`] use separate blocks.
///
/// ```
/// # use aidb_engine as aidb;
/// # let db = aidb::DB::builder_in_memory().open()?;
/// let ids = db.sequence("order IDs")?;
/// assert_eq!((ids.next()?, ids.next()?), (1, 2));
/// # Ok::<(), aidb::Error>(())
/// ```
pub struct Sequence<E: Env = StdEnv>(Arc<SequenceState<E>>);

struct SequenceState<E: Env> {
    /// Its only row is the highest ID that has been reserved.
    map: Map<(), u64, super::Plain, E>,
    block: Mutex<E, IdBlock>,
}

#[derive(Default)]
struct IdBlock {
    unused: Range<u64>,
    size: u64,
}

impl<E: Env> Engine<E> {
    /// Opens the ID sequence `name`, creating it if it does not exist.
    ///
    /// It is stored as the map `name` from `()` to `u64`, which holds the highest ID that may have been returned. To
    /// continue after IDs that you already use, put the highest of them there first.
    ///
    /// # Errors
    /// Same as [`map`](Self::map).
    pub fn sequence(&self, name: &str) -> Result<Sequence<E>> {
        let map = self.map(MapDef::new(name))?;
        Ok(Sequence(Arc::new(SequenceState { map, block: Mutex::<E, _>::new(IdBlock::default()) })))
    }
}

impl<E: Env> Sequence<E> {
    /// Returns the next ID. It is not part of any transaction, so a rollback does not return it.
    ///
    /// # Errors
    /// A new block cannot be written, or the IDs have reached `u64::MAX`.
    pub fn next(&self) -> Result<u64> {
        let mut block = self.0.block.lock();
        if block.unused.is_empty() {
            let size = (2 * block.size).clamp(1, BLOCK_IDS_MAX);
            *block = IdBlock { unused: self.reserve(size)?, size };
        }
        Ok(block.unused.next().expect("the block has IDs"))
    }

    /// Returns the next ID if that needs neither I/O nor waiting.
    pub(crate) fn try_next(&self) -> Option<u64> {
        self.0.block.try_lock()?.unused.next()
    }

    fn reserve(&self, size: u64) -> Result<Range<u64>> {
        let map = &self.0.map;
        let db = map.raw().engine();
        let ids = db.try_transact(|transaction| {
            let last = transaction.map(map).get(&())?.unwrap_or(0);
            let end = last.saturating_add(size + 1);
            if end - last < 2 {
                return Err(Error::invalid_argument(format_args!("sequence {:?} has no IDs left", map.name())));
            }
            transaction.map(map).put(&(), &(end - 1))?;
            Ok(last + 1..end)
        })?;
        planted!(db.env(), "sequence_block_not_synced" => return Ok(ids));
        db.persist(Durability::Sync).map(|()| ids)
    }
}

impl<E: Env> Clone for Sequence<E> {
    fn clone(&self) -> Self {
        Sequence(Arc::clone(&self.0))
    }
}

impl<E: Env> fmt::Debug for Sequence<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sequence").field(&self.0.map.name()).finish()
    }
}

#[cfg(test)]
mod tests {
    use crate::{DB, MapDef};

    #[test]
    fn ids_increase_across_reopens_and_few_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let mut last = 0;
        for count in [1, 100, 10_000, 1] {
            let ids = DB::builder(&dir).open().unwrap().sequence("ids").unwrap();
            let first = ids.next().unwrap();
            assert!((last + 1..=last + super::BLOCK_IDS_MAX).contains(&first));
            last = first + count;
            assert!((first + 1..=last).all(|id| ids.next().unwrap() == id));
        }
    }

    #[test]
    fn a_sequence_starts_after_its_stored_value_and_never_wraps() {
        let db = DB::builder_in_memory().open().unwrap();
        db.map(MapDef::<(), u64>::new("ids")).unwrap().put(&(), &(u64::MAX - 3)).unwrap();
        let ids = db.sequence("ids").unwrap();
        assert_eq!([ids.next().unwrap(), ids.next().unwrap()], [u64::MAX - 2, u64::MAX - 1]);
        assert!(ids.next().unwrap_err().to_string().contains("no IDs left"));
    }
}

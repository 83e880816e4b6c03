//! [`Ids`]: allocates unique collection numbers.
//!
//! The store holds an upper bound on all allocated numbers. The bound is raised in a separate write, which must
//! complete before any number beyond the old bound is used. Because the store recovers a prefix of its writes, the
//! recovered bound covers every batch that survives a crash.

use crate::command::db::damaged;
use crate::command::db::format::{IDS_KEY, decode_bound, encode_bound};
use crate::command::store::Store;
use aidb_engine::base::Result;
use aidb_engine::lsm::WriteBatch;
use aidb_env::planted;
use aidb_env::{Mutex, hooks};
use std::sync::Arc;

/// How many ids are reserved each time the bound is raised.
const IDS_PER_RESERVATION: u64 = 1 << 20;

struct IdRange {
    next: u64,
    bound: u64,
}

impl IdRange {
    /// Reads the bound. Any number below it may be in use.
    fn read(store: &dyn Store) -> Result<IdRange> {
        let bound = match store.get(IDS_KEY)? {
            Some(bytes) => decode_bound(&bytes).ok_or_else(|| damaged("malformed collection id bound"))?,
            None => 0,
        };
        Ok(IdRange { next: bound, bound })
    }
}

/// Allocates collection numbers below a persistent upper bound.
pub(in crate::command::db) struct Ids {
    store: Arc<dyn Store>,
    range: Mutex<IdRange>,
}

impl Ids {
    pub(in crate::command::db) fn open(store: Arc<dyn Store>) -> Result<Ids> {
        let range = IdRange::read(&*store)?;
        Ok(Ids { store, range: Mutex::new(range) })
    }

    /// Resumes allocating from the stored bound after the store's contents have been replaced.
    pub(in crate::command::db) fn reload(&self) -> Result<()> {
        let range = IdRange::read(&*self.store)?;
        *self.range.lock() = range;
        Ok(())
    }

    /// Allocates a collection number that has never been used.
    pub(in crate::command::db) fn issue(&self) -> Result<u64> {
        let mut range = self.range.lock();
        if range.next == range.bound {
            let bound = range.bound + hooks::limit("cmd.ids_reserved", IDS_PER_RESERVATION);
            let must_persist = self.store.persistent();
            planted!("cmd_id_before_mark" => let must_persist = false);
            if must_persist {
                self.write_bound(bound)?;
            }
            range.bound = bound;
        }

        let number = range.next;
        range.next += 1;
        Ok(number)
    }

    /// Writes the current bound again.
    pub(in crate::command::db) fn rewrite_bound(&self) -> Result<()> {
        // Hold the lock during the write, so that this bound cannot replace a higher one.
        let range = self.range.lock();
        self.write_bound(range.bound)
    }

    fn write_bound(&self, bound: u64) -> Result<()> {
        let mut writes = WriteBatch::new();
        writes.put(IDS_KEY, encode_bound(bound));
        self.store.write(&mut writes)?;
        Ok(())
    }
}

//! [`Ids`]: allocates unique collection numbers.
//!
//! The store holds an upper bound on all allocated numbers. The bound is raised in a separate write, which must
//! complete before any number beyond the old bound is used. Because the store recovers a prefix of its writes, the
//! recovered bound covers every batch that survives a crash.

use crate::base::Result;
use crate::command::db::damaged;
use crate::command::db::format::{IDS_KEY, decode_bound, encode_bound};
use crate::command::store::Store;
use crate::env::{Env, Mutex};
use crate::lsm::WriteBatch;
use crate::planted;
use std::sync::Arc;

/// The amount by which the bound is raised.
const RESERVED: u64 = 1 << 20;

struct Numbers {
    next: u64,
    bound: u64,
}

impl Numbers {
    /// Reads the bound. Any number below it may be in use.
    fn read(store: &dyn Store) -> Result<Numbers> {
        let bound = match store.get(IDS_KEY)? {
            Some(bytes) => decode_bound(&bytes).ok_or_else(|| damaged("malformed collection id bound"))?,
            None => 0,
        };
        Ok(Numbers { next: bound, bound })
    }
}

/// Allocates collection numbers below a persistent upper bound.
pub(in crate::command::db) struct Ids<E: Env> {
    store: Arc<dyn Store>,
    numbers: Mutex<E, Numbers>,
}

impl<E: Env> Ids<E> {
    pub(in crate::command::db) fn open(store: Arc<dyn Store>) -> Result<Ids<E>> {
        let numbers = Numbers::read(&*store)?;
        Ok(Ids { store, numbers: Mutex::<E, _>::new(numbers) })
    }

    #[inline(always)]
    fn planted(&self, name: &'static str) -> bool {
        E::HAS_PLANTED_BUGS && self.store.planted(name)
    }

    /// Continues at the stored bound, after the content of the store was replaced.
    pub(in crate::command::db) fn reload(&self) -> Result<()> {
        let numbers = Numbers::read(&*self.store)?;
        *self.numbers.lock() = numbers;
        Ok(())
    }

    /// Returns a number that no collection has had.
    pub(in crate::command::db) fn issue(&self) -> Result<u64> {
        let mut numbers = self.numbers.lock();
        if numbers.next == numbers.bound {
            let bound = numbers.bound + self.store.limit("cmd.ids_reserved", RESERVED);
            let is_stored = self.store.persistent();
            planted!(self, "cmd_id_before_mark" => let is_stored = false);
            if is_stored {
                self.write_bound(bound)?;
            }
            numbers.bound = bound;
        }

        let number = numbers.next;
        numbers.next += 1;
        Ok(number)
    }

    /// Writes the current bound again.
    pub(in crate::command::db) fn rewrite_bound(&self) -> Result<()> {
        // Hold the lock during the write, so that this bound cannot replace a higher one.
        let numbers = self.numbers.lock();
        self.write_bound(numbers.bound)
    }

    fn write_bound(&self, bound: u64) -> Result<()> {
        let mut writes = WriteBatch::new();
        writes.put(IDS_KEY, encode_bound(bound));
        self.store.write(&mut writes)?;
        Ok(())
    }
}

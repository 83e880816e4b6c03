//! [`Ids`]: unique numbers for collections.
//!
//! The store holds an upper bound of all numbers issued. It is raised in a separate write, and numbers beyond the old bound are issued only
//! once that write is in the store. The store recovers a prefix of its writes, so every batch that survives a crash finds the bound above
//! its numbers.

use super::collection_cache::Companion;
use super::last_use::LastUses;
use crate::base::Result;
use crate::command::db::Databases;
use crate::command::db::batch::ctx::BatchServices;
use crate::command::db::damaged;
use crate::command::db::format::{IDS_KEY, decode_bound, encode_bound};
use crate::command::db::upkeep::Upkeep;
use crate::command::model::format::Kind;
use crate::command::model::limits::Limits;
use crate::command::model::module_settings::ModuleSettings;
use crate::command::store::{Readers, Store};
use crate::env::{Env, Mutex};
use crate::lsm::WriteBatch;
use crate::planted;
use std::any::Any;
use std::sync::atomic::Ordering;

/// The amount by which the bound is raised.
const RESERVED: u64 = 1 << 20;

struct Numbers {
    next: u64,
    bound: u64,
}

/// Issues numbers; see the module.
pub(in crate::command::db) struct Ids<E: Env>(Mutex<E, Numbers>);

impl<E: Env> Ids<E> {
    pub(in crate::command::db) fn open(store: &dyn Store) -> Result<Ids<E>> {
        let bound = match store.get(IDS_KEY)? {
            Some(bytes) => decode_bound(&bytes).ok_or_else(|| damaged("unknown bound of ids"))?,
            None => 0,
        };
        Ok(Ids(Mutex::<E, _>::new(Numbers { next: bound, bound })))
    }

    /// Continues with the numbers of `other`.
    pub(in crate::command::db) fn replace(&self, other: Ids<E>) {
        *self.0.lock() = other.0.into_inner();
    }
}

impl<E: Env> Databases<E> {
    /// Writes the bound again. After a full copy it is the only record in older tables that is still needed.
    #[doc(hidden)]
    pub fn rewrite_id_bound(&self) -> Result<()> {
        let numbers = self.ids.0.lock();
        let mut writes = WriteBatch::new();
        writes.put(IDS_KEY, encode_bound(numbers.bound));
        self.store.write(&mut writes).map(drop)
    }
}

impl<E: Env> BatchServices for Databases<E> {
    fn upkeep(&self, kind: Kind) -> &'static Upkeep {
        (self.upkeep_of)(kind)
    }

    fn readers(&self) -> Readers {
        self.common.readers(&*self.store)
    }

    fn free_bytes(&self) -> u64 {
        let free = self.common.free_bytes.get().map_or(u64::MAX, |measure| measure());
        if self.is_limited() { free.min(self.memory_limit.limit.load(Ordering::Relaxed)) } else { free }
    }

    fn new_number(&self) -> Result<u64> {
        let mut numbers = self.ids.0.lock();
        if numbers.next == numbers.bound {
            let bound = numbers.bound + self.store.limit("cmd.ids_reserved", RESERVED);
            let is_stored = self.store.persistent();
            planted!(self, "cmd_id_before_mark" => let is_stored = false);
            if is_stored {
                let mut writes = WriteBatch::new();
                writes.put(IDS_KEY, encode_bound(bound));
                self.store.write(&mut writes)?;
            }
            numbers.bound = bound;
        }
        numbers.next += 1;
        Ok(numbers.next - 1)
    }

    fn is_expiry_paused(&self, now_ms: u64) -> bool {
        now_ms < self.common.expiry_paused_until_ms.load(Ordering::Relaxed)
    }

    fn take_companion(&self, id: u64) -> Option<Box<dyn Companion>> {
        self.companions.take(id)
    }

    fn attached(&self) -> Option<&(dyn Any + Send + Sync)> {
        self.common.attached.get().map(|attached| &**attached)
    }

    fn limits(&self) -> &Limits {
        &self.common.limits
    }

    fn module_settings(&self) -> &ModuleSettings {
        &self.common.module_settings
    }

    fn last_uses(&self) -> Option<&LastUses> {
        self.last_uses.as_ref()
    }

    fn copies_in_parts(&self) -> bool {
        // Only the databases of a cluster are reopened.
        self.store.persistent() && self.openings() == 0
    }

    fn note_copy_mark(&self) {
        self.leftovers.may_have_copy_marks.store(true, Ordering::Release);
    }
}

//! [`BatchServices`]: the database services that a running command uses. Snapshot readers have their own.

use crate::command::Failure;
use crate::command::db::names::NameIndex;
use crate::command::db::upkeep::last_use::LastUses;
use crate::command::db::{Companion, Databases, Upkeep};
use crate::command::model::format::Kind;
use crate::command::model::limits::Limits;
use crate::command::model::module_settings::ModuleSettings;
use crate::command::store::Readers;
use aidb_engine::base::Result;
use aidb_engine::base::memory_pool::MemoryPool;
use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Services that batches share, besides the store.
pub(in crate::command::db) trait BatchServices: Sync {
    /// Allocates a collection number.
    fn new_number(&self) -> Result<u64>;
    /// Takes a collection's companion (its cached in-memory state). The caller holds the key's lock.
    fn take_companion(&self, id: u64) -> Option<Box<dyn Companion>>;
    /// Returns the data attached by the layer above.
    fn attached(&self) -> Option<&(dyn Any + Send + Sync)>;
    /// Returns the limits for small collections.
    fn limits(&self) -> &Limits;
    /// Returns the settings for Redis module types. Snapshot readers use the default settings.
    fn module_settings(&self) -> &ModuleSettings {
        static USUAL: ModuleSettings = ModuleSettings::new();
        &USUAL
    }
    /// Returns the access time table, or `None` if the store tracks access times itself.
    fn last_uses(&self) -> Option<&LastUses>;
    /// Returns a data type's housekeeping hooks. Snapshot readers use the default.
    fn upkeep(&self, _kind: Kind) -> &'static Upkeep {
        &Upkeep::PLAIN
    }
    /// Returns whether the batch's changes will reach the store.
    fn keeps_writes(&self) -> bool {
        true
    }
    /// Returns the releases and nodes that must be able to read the data.
    fn readers(&self) -> Readers {
        Readers::default()
    }
    /// Returns the error for a write that adds data, if space is short right now.
    fn space_refusal(&self) -> Option<Failure> {
        None
    }
    /// Returns the space available for new data, in bytes.
    fn free_bytes(&self) -> u64 {
        u64::MAX
    }
    /// Returns whether large results are written in [steps](super::steps).
    fn writes_in_steps(&self) -> bool {
        false
    }

    /// Returns whether the disk is down to its reserve for compactions.
    fn is_disk_nearly_full(&self) -> bool {
        self.space_refusal().is_some()
    }

    /// Returns the size beyond which a removal's effect reaches replicas through a full resync.
    fn logged_bytes_max(&self) -> usize {
        usize::MAX
    }

    /// Returns whether the simulator checks each reply when its command ends.
    fn is_observed(&self) -> bool {
        false
    }

    /// Returns the pool for transient memory. Snapshot readers have none.
    fn pool(&self) -> Option<&Arc<MemoryPool>> {
        None
    }
    /// Returns the name index, if there is one. Snapshot readers do not use it.
    fn name_index(&self) -> Option<&NameIndex> {
        None
    }
    /// Returns whether expired keys stay in the store at this time.
    fn is_expiry_paused(&self, _now_ms: u64) -> bool {
        false
    }
    /// Records that the store may contain a copy marker, which flags elements that no record refers to yet.
    fn note_copy_marker(&self) {}
}

impl BatchServices for Databases {
    fn new_number(&self) -> Result<u64> {
        self.ids.issue()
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
        self.evictor.uses().on_disk()
    }

    fn space_refusal(&self) -> Option<Failure> {
        self.common.space_shortage().map(|shortage| shortage.failure())
    }

    fn upkeep(&self, kind: Kind) -> &'static Upkeep {
        (self.upkeep_of)(kind)
    }

    fn readers(&self) -> Readers {
        self.common.readers(&*self.store)
    }

    fn free_bytes(&self) -> u64 {
        let free = self.common.free_bytes.get().map_or(u64::MAX, |measure| measure());
        free.min(self.evictor.limit().unwrap_or(u64::MAX))
    }

    fn writes_in_steps(&self) -> bool {
        // A nonzero reopen count implies a cluster, where the store must be able to wait for steps to replicate.
        self.is_on_disk
            && self.store.persistent()
            && (self.following.openings() == 0 || self.store.can_await_replication())
    }

    fn logged_bytes_max(&self) -> usize {
        // A command log must be complete, and only a master can start a new history.
        if !self.writes_in_steps() || self.propagator.log().is_on() || self.following.has_master() {
            return usize::MAX;
        }
        let process_limit = (self.common.changed_bytes_max.load(Ordering::Relaxed) as usize).saturating_mul(3);
        if process_limit == 0 {
            return usize::MAX;
        }

        // The commit holds three copies, which may take half of what an idle server leaves.
        const IDLE_BYTES: usize = 29 << 20;
        const LOGGED_BYTES_MIN: usize = 512 << 10;
        let bytes = (process_limit.saturating_sub(IDLE_BYTES) / 6).max(LOGGED_BYTES_MIN);
        bytes.min(self.memory_pool().shared_limit())
    }

    fn is_observed(&self) -> bool {
        self.observer().is_some()
    }

    fn pool(&self) -> Option<&Arc<MemoryPool>> {
        Some(self.memory_pool())
    }

    fn name_index(&self) -> Option<&NameIndex> {
        self.names.is_maintained().then_some(&self.names)
    }

    fn is_expiry_paused(&self, now_ms: u64) -> bool {
        now_ms < self.common.expiry_paused_until_ms.load(Ordering::Relaxed)
    }

    fn note_copy_marker(&self) {
        self.leftovers.note_copy_marker();
    }
}

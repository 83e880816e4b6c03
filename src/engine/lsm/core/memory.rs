//! [`MemoryAccount`] keeps an engine's memory usage within its [`Budget`].
//!
//! - The commit leader periodically totals the active memtables and switches the largest if they exceed their share.
//!   The same check runs after a budget change and on the idle flush thread, because there may be no further writes.
//! - A switch waits while the immutable memtables of all keyspaces exceed their share.
//! - New tables are partitioned once unpartitioned (*whole*) indexes have used up their share. If those far exceed it,
//!   their tables are rewritten.
//! - After each flush and compaction the cache gets the rest.
//!
//! **Invariant:** under any load the engine's memory stays within the budget. **Tripped by**
//! `memory_share_for_each_keyspace`, `memory_indexes_stay_whole`.
//!
//! **Limits:** only the cache can shrink, and only to its minimum size. The budget can therefore be exceeded by a batch
//! larger than a memtable, memtables pinned by iterators, replay of a WAL written under a larger budget, the top-level
//! indexes of partitioned tables (1/4000 of the data), and unpartitioned tables while format compatibility rules out
//! partitions.

use super::state::Core;
use crate::base::Result;
use crate::base::concat_map::ConcatMap;
use crate::base::release::{Need, Release};
use crate::lsm::config::budget::Budget;
use crate::lsm::config::knobs;
use crate::lsm::config::options::{KeyspaceOptions, Options};
use crate::lsm::data::table::{Table, TableBuilder, TableInfo};
use crate::lsm::reads::cache::BlockCache;
use crate::lsm::versions::tree::TreeState;
use aidb_env::hooks;
use aidb_env::planted;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The format feature required for partitioned indexes and filters.
const PARTITIONS: Need<'static> = Need { release: Release::V0_2_0, feature: "partitioned-indexes" };
/// How far the cache is warmed before the first read.
const UNREAD_CACHE_BYTES_MAX: u64 = 2 << 20;
/// How much a compaction adds to the cache. Its inputs stay cached until it ends, so these bytes are there twice.
const DUPLICATE_BYTES_MAX: u64 = 16 << 20;
/// Cache space for partitions is added in steps of this size.
const PARTITION_STEP_BYTES: u64 = 1 << 20;

/// Size totals for one keyspace or for the whole engine.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::lsm) struct Sizes {
    pub(super) full_memtable_bytes: u64,
    /// Total size of the tables and blob files.
    pub(super) stored_bytes: u64,
    /// Index and filter memory of unpartitioned tables, in total and below level 0.
    unpartitioned_bytes: u64,
    unpartitioned_bytes_below: u64,
    /// How much memory it would take to load every partition.
    partition_bytes: u64,
    /// Size of the largest table or blob file, counting only live blob bytes.
    pub(super) largest_file_bytes: u64,
}

impl Sizes {
    pub(super) fn of(tree: &TreeState) -> Sizes {
        let version = &tree.version;
        let tables = || version.tables().map(|(_, table)| table);
        let unpartitioned_bytes_below = unpartitioned_bytes(version.levels()[1..].iter().concat_map(|level| level));
        let largest_table_bytes = tables().map(|table| table.info().file_bytes).max().unwrap_or(0);
        Sizes {
            full_memtable_bytes: tree.immutables.iter().map(|full| full.memtable.bytes() as u64).sum(),
            stored_bytes: version.stored_bytes(),
            unpartitioned_bytes: unpartitioned_bytes(&version.levels()[0]) + unpartitioned_bytes_below,
            unpartitioned_bytes_below,
            partition_bytes: tables().filter_map(|table| table.partition_bytes()).sum(),
            largest_file_bytes: largest_table_bytes.max(version.values().largest_live_bytes()),
        }
    }

    /// Updates the totals after one keyspace's sizes have changed from `old` to `new`.
    pub(super) fn replace(&mut self, old: Sizes, new: Sizes) {
        self.full_memtable_bytes = self.full_memtable_bytes - old.full_memtable_bytes + new.full_memtable_bytes;
        self.stored_bytes = self.stored_bytes - old.stored_bytes + new.stored_bytes;
        self.unpartitioned_bytes = self.unpartitioned_bytes - old.unpartitioned_bytes + new.unpartitioned_bytes;
        self.unpartitioned_bytes_below =
            self.unpartitioned_bytes_below - old.unpartitioned_bytes_below + new.unpartitioned_bytes_below;
        self.partition_bytes = self.partition_bytes - old.partition_bytes + new.partition_bytes;
    }
}

/// Returns the index and filter memory used by the unpartitioned tables among `tables`.
pub(super) fn unpartitioned_bytes<'t>(tables: impl IntoIterator<Item = &'t Arc<Table>>) -> u64 {
    tables.into_iter().filter(|table| !table.is_partitioned()).map(|table| table.pinned_bytes()).sum()
}

/// The memory budget and current usage, readable without the state lock.
#[derive(Default)]
pub(in crate::lsm) struct MemoryAccount {
    /// The memory budget, or 0 if there is none.
    budget_bytes: AtomicU64,
    /// The configured block cache size, which the budget may reduce.
    wanted_cache_bytes: AtomicU64,
    /// The part of the cache that partitions do not need.
    spare_cache_bytes: AtomicU64,
    /// Memory that the embedding application has charged to the budget.
    charged_bytes: AtomicU64,
    /// The sort buffers of bulk loads.
    sort_bytes: AtomicU64,
    /// Active memtable size at the leader's last check, minus the memtables switched since.
    active_memtable_bytes: AtomicU64,
    /// Flushed memtables that readers still hold.
    held_memtable_bytes: AtomicU64,
    /// Updated whenever a tree changes. The lock is never held during an `Env` operation.
    sizes: Mutex<Sizes>,
}

impl MemoryAccount {
    pub(super) fn new(options: &Options, sizes: Sizes) -> MemoryAccount {
        MemoryAccount {
            budget_bytes: AtomicU64::new(options.memory_bytes.unwrap_or(0) as u64),
            wanted_cache_bytes: AtomicU64::new(options.block_cache_bytes as u64),
            sizes: Mutex::new(sizes),
            ..MemoryAccount::default()
        }
    }

    pub(super) fn sizes(&self) -> Sizes {
        *self.sizes.lock()
    }

    pub(super) fn set_sizes(&self, sizes: Sizes) {
        *self.sizes.lock() = sizes;
    }

    /// Returns the current budget, if there is one.
    #[inline]
    fn budget(&self, options: &Options) -> Option<Budget> {
        match self.budget_bytes.load(Ordering::Relaxed) {
            0 => None,
            bytes => Some(Budget::new(bytes, options)),
        }
    }

    pub(in crate::lsm) fn set_budget(&self, bytes: Option<usize>) {
        self.budget_bytes.store(bytes.unwrap_or(0) as u64, Ordering::Relaxed);
    }

    pub(in crate::lsm) fn set_wanted_cache_bytes(&self, bytes: u64) {
        self.wanted_cache_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Sets how much of the budget the embedding application is using.
    pub(in crate::lsm) fn charge(&self, bytes: u64) {
        self.charged_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Changes one bulk load's share of the budget from `old` to `new` bytes.
    pub(in crate::lsm) fn replace_sort_bytes(&self, old: u64, new: u64) {
        self.sort_bytes.fetch_add(new.wrapping_sub(old), Ordering::Relaxed);
    }

    pub(in crate::lsm) fn spare_cache_bytes(&self) -> u64 {
        self.spare_cache_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn active_memtable_bytes(&self) -> u64 {
        self.active_memtable_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn set_active_memtable_bytes(&self, bytes: u64) {
        self.active_memtable_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Subtracts a switched memtable from the active total. Only the commit leader may call this.
    pub(super) fn note_switched(&self, bytes: u64) {
        self.set_active_memtable_bytes(self.active_memtable_bytes().saturating_sub(bytes));
    }

    pub(super) fn held_memtable_bytes(&self) -> u64 {
        self.held_memtable_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn set_held_memtable_bytes(&self, bytes: u64) {
        self.held_memtable_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Resizes `cache` to fit the remaining budget.
    fn fit_cache(&self, cache: &BlockCache, options: &Options) {
        let wanted_bytes = self.wanted_cache_bytes.load(Ordering::Relaxed);
        let partition_bytes = self.sizes().partition_bytes.next_multiple_of(PARTITION_STEP_BYTES);
        let charged_bytes = self.charged_bytes.load(Ordering::Relaxed) + self.sort_bytes.load(Ordering::Relaxed);
        let used_bytes = cache.pinned_bytes() + self.held_memtable_bytes() + charged_bytes;
        let allowed_bytes = self.budget(options).map_or(u64::MAX, |budget| budget.cache_bytes(used_bytes));
        let capacity_bytes = wanted_bytes.saturating_add(partition_bytes).min(allowed_bytes);

        cache.set_capacity(capacity_bytes);
        cache.set_holds_all_partitions(partition_bytes <= capacity_bytes / 4 * 3);
        cache.set_ahead_bytes_max(self.budget(options).map(Budget::ahead_bytes));

        let spare_bytes = capacity_bytes - partition_bytes.min(capacity_bytes / 2);
        self.spare_cache_bytes.store(spare_bytes.min(wanted_bytes), Ordering::Relaxed);
    }

    /// Returns the budget, or `None` if new tables must not be partitioned.
    fn budget_for_partitions(&self, core: &Core) -> Option<Budget> {
        planted!("memory_indexes_stay_whole" => return None);
        // Writing a format marker takes a new MANIFEST, which could block the flush that frees a full disk.
        let is_allowed = !core.space.is_full() || core.gate.has_marker_of(PARTITIONS.release);
        if is_allowed { self.budget(&core.options) } else { None }
    }

    /// Sets the index size above which a new L0 table is partitioned.
    pub(super) fn plan_l0_index(&self, core: &Core, builder: &mut TableBuilder) {
        let Some(budget) = self.budget_for_partitions(core) else { return };
        let share = knobs::WHOLE_INDEX_BYTES.lower(budget.unpartitioned_bytes());
        builder.partition_above(share.saturating_sub(self.sizes().unpartitioned_bytes) as usize);
    }

    /// Sets the index size above which a new table below L0 is partitioned. `replaced_bytes` and `written_bytes` are
    /// the unpartitioned index memory in the job's inputs and in its outputs so far.
    pub(in crate::lsm) fn plan_index_below(
        &self,
        core: &Core,
        builder: &mut TableBuilder,
        replaced_bytes: u64,
        written_bytes: u64,
    ) {
        let Some(budget) = self.budget_for_partitions(core) else { return };
        let sizes = self.sizes();
        let share = knobs::WHOLE_INDEX_BYTES.lower(budget.unpartitioned_bytes_below());
        let available_bytes = (share + replaced_bytes).saturating_sub(sizes.unpartitioned_bytes_below + written_bytes);

        // An unpartitioned builder buffers every key hash, which takes four times the memory of the final filter.
        let bytes_max =
            if sizes.unpartitioned_bytes > budget.unpartitioned_bytes() { 0 } else { budget.builder_bytes() / 5 };
        builder.partition_above(available_bytes.min(bytes_max) as usize);
    }

    /// Returns true if unpartitioned tables use too much of the budget and rewriting would partition them.
    pub(super) fn wants_rewrite(&self, core: &Core, sizes: Sizes) -> bool {
        self.budget_for_partitions(core)
            .is_some_and(|budget| sizes.unpartitioned_bytes > budget.unpartitioned_bytes_tolerated())
    }
}

impl Core {
    #[inline]
    pub(in crate::lsm) fn budget(&self) -> Option<Budget> {
        self.memory.budget(&self.options)
    }

    /// Returns the engine's options with `overrides` applied, scaled to the current budget.
    pub(in crate::lsm) fn options_with(&self, overrides: &KeyspaceOptions) -> Options {
        let memory_bytes = self.budget().map(|budget| budget.bytes as usize);
        Options { memory_bytes, ..overrides.over(&self.options) }.within_budget()
    }

    /// Resizes the block cache to fit the remaining budget.
    pub(in crate::lsm) fn fit_cache(&self) {
        self.memory.fit_cache(&self.cache, &self.options);
    }

    /// Lets `builder` add its blocks to the cache, but only a few if nothing has been read yet, as in a bulk load.
    pub(in crate::lsm) fn warm_cache_from(&self, builder: &mut TableBuilder) {
        builder.warm(&self.cache, if self.has_readers() { u64::MAX } else { UNREAD_CACHE_BYTES_MAX });
    }

    /// Returns the size up to which a compaction that starts now may fill the cache.
    pub(in crate::lsm) fn cache_bytes_for_compaction(&self) -> u64 {
        if self.has_readers() { self.cache.bytes() + DUPLICATE_BYTES_MAX } else { UNREAD_CACHE_BYTES_MAX }
    }

    fn has_readers(&self) -> bool {
        self.timings.gets() + self.cache.hits() + self.cache.misses() > 0
    }

    /// Finishes a table. If it is partitioned, the format marker is written first.
    pub(in crate::lsm) fn finish_table(&self, builder: TableBuilder) -> Result<TableInfo> {
        if builder.is_partitioned() {
            hooks::reached("lsm.partitioned");
            self.require(PARTITIONS)?;
        }
        builder.finish()
    }

    /// Wakes the compaction threads if tables need partitioning. Called when the budget or format compatibility
    /// changes.
    pub(in crate::lsm) fn wake_for_memory(&self) {
        if self
            .budget()
            .is_some_and(|budget| self.memory.sizes().unpartitioned_bytes > budget.unpartitioned_bytes_tolerated())
        {
            let _state = self.state.lock();
            self.work.notify_all();
        }
    }
}

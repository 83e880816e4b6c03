//! Keeps the memory of an engine within its [`Budget`].
//!
//! - The commit leader sums up the active memtables from time to time, and switches the largest ones when they exceed their share.
//! - A switch waits while the full memtables of all keyspaces exceed theirs.
//! - A new table gets partitions once the whole ones have used their share. Whole tables far beyond it are rewritten.
//! - After each flush and compaction the cache gets the rest.
//!
//! **Invariant:** under any load the engine's memory stays within the budget. **Tripped by** `memory_share_for_each_keyspace`,
//! `memory_indexes_stay_whole`.
//!
//! **Limits:** only the cache gives way, down to its least size. So these can exceed the budget: a batch that is larger than a memtable;
//! memtables that iterators hold; the log that an open replays, if it was written under a larger budget; top indexes, at a
//! four-thousandth of the data; and whole tables while the gate rules partitions out.

use super::commit::Leader;
use super::compaction::picker::{self, PickerInput};
use super::compaction::plan::Compaction;
use super::state::{Core, State};
use crate::base::Result;
use crate::base::release::{Need, Release};
use crate::env::{Env, EnvCondvar};
use crate::lsm::data::table::{Table, TableBuilder, TableInfo};
use crate::lsm::parts::budget::Budget;
use crate::lsm::parts::options::{KeyspaceOptions, Options};
use crate::lsm::versions::tree::TreeState;
use crate::planted;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Tables whose index and filter are in partitions.
const PARTITIONS: Need<'static> = Need { release: Release::V0_2_0, feature: "partitioned-indexes" };
/// The leader checks memory and disk after so many bytes, or after a smaller part of a small budget.
const CHECK_BYTES: u64 = 1 << 20;
const CHECKS_PER_BUDGET: u64 = 128;
/// The cache grows for partitions in steps of this size.
const PARTITION_STEP_BYTES: u64 = 1 << 20;

/// Sums over one keyspace, or over all.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::lsm) struct Sizes {
    pub(super) full_memtable_bytes: u64,
    /// Tables and value files.
    pub(super) stored_bytes: u64,
    /// Indexes and filters of whole tables: of all, and of those below level 0.
    whole_bytes: u64,
    whole_bytes_below: u64,
    /// The memory of all partitions, if they were loaded.
    partition_bytes: u64,
    /// The largest table, or the most live bytes of a value file. It is no sum.
    pub(super) largest_file_bytes: u64,
}

impl Sizes {
    pub(super) fn of<E: Env>(tree: &TreeState<E>) -> Sizes {
        let version = &tree.version;
        let tables = || version.tables().map(|(_, table)| table);
        let whole_bytes_below = whole_bytes(version.levels()[1..].iter().flatten());
        let largest_table_bytes = tables().map(|table| table.info().file_bytes).max().unwrap_or(0);
        Sizes {
            full_memtable_bytes: tree.immutables.iter().map(|full| full.memtable.bytes() as u64).sum(),
            stored_bytes: version.stored_bytes(),
            whole_bytes: whole_bytes(&version.levels()[0]) + whole_bytes_below,
            whole_bytes_below,
            partition_bytes: tables().filter_map(|table| table.partition_bytes()).sum(),
            largest_file_bytes: largest_table_bytes.max(version.values().largest_live_bytes()),
        }
    }

    /// Replaces the part of one keyspace in the sums.
    pub(super) fn replace(&mut self, old: Sizes, new: Sizes) {
        self.full_memtable_bytes = self.full_memtable_bytes - old.full_memtable_bytes + new.full_memtable_bytes;
        self.stored_bytes = self.stored_bytes - old.stored_bytes + new.stored_bytes;
        self.whole_bytes = self.whole_bytes - old.whole_bytes + new.whole_bytes;
        self.whole_bytes_below = self.whole_bytes_below - old.whole_bytes_below + new.whole_bytes_below;
        self.partition_bytes = self.partition_bytes - old.partition_bytes + new.partition_bytes;
    }
}

/// Returns the memory of the indexes and filters of those `tables` that are whole.
pub(super) fn whole_bytes<'t, E: Env>(tables: impl IntoIterator<Item = &'t Arc<Table<E>>>) -> u64 {
    tables.into_iter().filter(|table| !table.is_partitioned()).map(|table| table.pinned_bytes()).sum()
}

/// The budget and its use, for threads without the state lock.
#[derive(Default)]
pub(in crate::lsm) struct MemoryAccount {
    /// 0 for none.
    pub(in crate::lsm) budget_bytes: AtomicU64,
    /// The size of the cache for blocks, if the budget allows it.
    pub(in crate::lsm) wanted_cache_bytes: AtomicU64,
    /// The part of the cache that partitions do not need.
    pub(in crate::lsm) spare_cache_bytes: AtomicU64,
    /// The memory of the owner.
    pub(in crate::lsm) charged_bytes: AtomicU64,
    /// As of the leader's last check, less the memtables that were switched since.
    pub(super) active_memtable_bytes: AtomicU64,
    /// Flushed memtables that readers still hold.
    pub(super) held_memtable_bytes: AtomicU64,
    /// The engine belongs to a cluster that may have nodes of an earlier release.
    pub(in crate::lsm) has_older_peers: AtomicBool,
    /// As of the last change of a tree. The lock is never held during an `Env` operation.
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
}

impl<E: Env> Core<E> {
    #[inline]
    pub(in crate::lsm) fn budget(&self) -> Option<Budget> {
        let bytes = self.memory.budget_bytes.load(Ordering::Relaxed);
        (bytes > 0).then(|| Budget::new(bytes, &self.options))
    }

    /// Returns the options of a keyspace with these overrides, under the present budget.
    pub(in crate::lsm) fn options_with(&self, own: &KeyspaceOptions) -> Options {
        let memory_bytes = self.budget().map(|budget| budget.bytes as usize);
        Options { memory_bytes, ..own.over(&self.options) }.within_budget()
    }

    /// Gives the cache the size that the budget leaves.
    pub(in crate::lsm) fn fit_cache(&self) {
        let memory = &self.memory;
        let wanted_bytes = memory.wanted_cache_bytes.load(Ordering::Relaxed);
        let partition_bytes = memory.sizes().partition_bytes.next_multiple_of(PARTITION_STEP_BYTES);
        let taken_bytes = self.cache.pinned_bytes()
            + memory.held_memtable_bytes.load(Ordering::Relaxed)
            + memory.charged_bytes.load(Ordering::Relaxed);
        let allowed_bytes = self.budget().map_or(u64::MAX, |budget| budget.cache_bytes(taken_bytes));
        let capacity_bytes = wanted_bytes.saturating_add(partition_bytes).min(allowed_bytes);

        self.cache.set_capacity(capacity_bytes);
        self.cache.set_holds_all_partitions(partition_bytes <= capacity_bytes / 4 * 3);
        self.cache.set_ahead_bytes_max(self.budget().map(Budget::ahead_bytes));
        let spare_bytes = capacity_bytes - partition_bytes.min(capacity_bytes / 2);
        memory.spare_cache_bytes.store(spare_bytes.min(wanted_bytes), Ordering::Relaxed);
    }

    /// Switches memtables that take too much of the budget, or of a tight disk. Called by the leader before each group.
    #[inline]
    pub(super) fn check_memory_and_disk(&self, leader: &mut Leader<E>) {
        let check_bytes = self.budget().map_or(CHECK_BYTES, |budget| CHECK_BYTES.min(budget.bytes / CHECKS_PER_BUDGET));
        if leader.unchecked_bytes >= check_bytes {
            leader.unchecked_bytes = 0;
            self.check_memtables(leader);
        }
    }

    #[cold]
    fn check_memtables(&self, leader: &mut Leader<E>) {
        let memtables = leader.trees.iter().map(|(id, writing)| (writing.memtable.entries.bytes() as u64, *id));
        let mut memtables: Vec<(u64, u32)> = memtables.collect();
        let mut active_bytes: u64 = memtables.iter().map(|(bytes, _)| bytes).sum();
        self.memory.active_memtable_bytes.store(active_bytes, Ordering::Relaxed);

        if self.measure_room().wants_flush_of(active_bytes) {
            // This never waits: a delete must pass even if flushes fail.
            self.pipeline.drain(&self.env);
            self.switch_all(leader, &Vec::from_iter(memtables.iter().map(|(_, id)| *id)));
            return;
        }

        planted!(self.env, "memory_share_for_each_keyspace" => return);
        let Some(share) = self.budget().map(Budget::active_memtable_bytes) else { return };
        if active_bytes < share {
            return;
        }

        // Free a good part at once, or each check would flush a small memtable.
        memtables.sort_unstable();
        while active_bytes > share / 4 * 3
            && let Some((bytes, id)) = memtables.pop()
        {
            active_bytes -= bytes;
            if !leader.full.contains(&id) {
                leader.full.push(id);
            }
        }
    }

    /// Returns true if the budget allows the active memtable of `tree` as a full one.
    pub(super) fn takes_full_memtable(&self, state: &State<E>, tree: &TreeState<E>) -> bool {
        let Some(budget) = self.budget() else { return true };
        let full_bytes = state.index.sizes.full_memtable_bytes;
        full_bytes == 0 || full_bytes + tree.memtable.entries.bytes() as u64 <= budget.full_memtable_bytes()
    }

    /// Returns the budget, if new tables may have partitions.
    fn budget_for_partitions(&self) -> Option<Budget> {
        planted!(self.env, "memory_indexes_stay_whole" => return None);
        let is_compatible = self.options.compatible_with.is_none_or(|limit| limit >= PARTITIONS.release);
        // The flush that frees a full disk must not need a new MANIFEST.
        let may_mark = !self.memory.has_older_peers.load(Ordering::Relaxed) && !self.space.is_full();
        let is_allowed = is_compatible && (may_mark || self.gate.has_mark_of(PARTITIONS.release));
        if is_allowed { self.budget() } else { None }
    }

    /// Sets the size at which a new table of level 0 gets partitions.
    pub(super) fn plan_index_on_top(&self, builder: &mut TableBuilder<E>) {
        if let Some(budget) = self.budget_for_partitions() {
            let share = self.env.limit("lsm.whole_indexes", budget.whole_bytes());
            builder.partition_above(share.saturating_sub(self.memory.sizes().whole_bytes) as usize);
        }
    }

    /// Sets the size at which a new table of a lower level gets partitions. Its job replaces whole tables with `replaced_bytes` of memory,
    /// and has written some with `written_bytes`.
    pub(in crate::lsm) fn plan_index_below(
        &self,
        builder: &mut TableBuilder<E>,
        replaced_bytes: u64,
        written_bytes: u64,
    ) {
        let Some(budget) = self.budget_for_partitions() else { return };
        let sizes = self.memory.sizes();
        let share = self.env.limit("lsm.whole_indexes", budget.whole_bytes_below());
        let left_bytes = (share + replaced_bytes).saturating_sub(sizes.whole_bytes_below + written_bytes);

        // The builder of a whole table holds the hash of each key, which is four times its filter.
        let bytes_max = if sizes.whole_bytes > budget.whole_bytes() { 0 } else { budget.builder_bytes() / 5 };
        builder.partition_above(left_bytes.min(bytes_max) as usize);
    }

    /// Finishes a table. If it has partitions, the directory gets its mark first.
    pub(in crate::lsm) fn finish_table(&self, builder: TableBuilder<E>) -> Result<TableInfo> {
        if builder.is_partitioned() {
            self.env.reached("lsm.partitioned");
            self.require(PARTITIONS)?;
        }
        builder.finish()
    }

    /// Wakes the compactions if whole tables have to be rewritten, after a change of the budget or the gate.
    pub(in crate::lsm) fn wake_for_memory(&self) {
        if self.budget().is_some_and(|budget| self.memory.sizes().whole_bytes > budget.whole_bytes_tolerated()) {
            let _state = self.state.lock();
            self.work.notify_all();
        }
    }

    /// Picks a whole table to rewrite, while such tables take too much of the budget.
    pub(super) fn pick_for_memory(&self, state: &State<E>) -> Option<Compaction<E>> {
        if state.index.sizes.whole_bytes <= self.budget_for_partitions()?.whole_bytes_tolerated() {
            return None;
        }
        let mut sound = state.trees.values().filter(|of| of.damage.is_none());
        sound.find_map(|of| picker::pick_for_memory(&PickerInput::new(&self.env, &of.tree, &of.version), &state.busy))
    }
}

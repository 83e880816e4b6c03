//! [`TreeIndex`] tracks which trees need work, so that flushes and name lookups stay cheap with many keyspaces.
//!
//! Each keyspace has its own LSM tree. The index is protected by the engine's state lock.
//!
//! **Invariant:** each change to a tree's memtables or tables is followed by [`update`](TreeIndex::update) before the
//! lock is released. **No checker:** nothing compares the index with the trees. A missed update would delay a flush or
//! a compaction, and `a_keyspace_that_holds_back_the_log_is_flushed` covers only one such case.

use super::compaction::picker;
use super::memory::Sizes;
use crate::base::sorted_map::{SortedMap, SortedSet};
use crate::lsm::config::options::Options;
use crate::lsm::data::batch::format::DEFAULT_KEYSPACE;
use crate::lsm::versions::tree::{CommitPosition, TreeState};

/// Compaction debt, as a multiple of the level 1 size, at which throttling is strongest.
const DEBT_FACTOR_MAX: u64 = 64;

/// Tree IDs, indexed by the work that they need.
#[derive(Default)]
pub(in crate::lsm) struct TreeIndex {
    /// Keyspace IDs by name, excluding the default keyspace.
    pub(in crate::lsm) names: SortedMap<String, u32>,
    /// Trees with immutable memtables, ordered by where the oldest one ends. `ends` is the reverse mapping.
    to_flush: SortedSet<(CommitPosition, u32)>,
    ends: SortedMap<u32, CommitPosition>,
    /// Trees that will stall writes when their active memtable fills up.
    pub(super) at_memtable_limit: SortedSet<u32>,
    /// Trees that may need compacting, not counting idle-time compactions.
    pub(super) to_compact: SortedSet<u32>,
    /// Trees whose [read debt](crate::lsm::versions::read_debt) is due, or may become due without further reads.
    pub(super) with_read_debt: SortedSet<u32>,
    /// The [`pressure`] for each tree that is throttling writes.
    pressures: SortedMap<u32, f64>,
    /// The [`l0_room_bytes`] for each tree whose level 0 is crowded.
    l0_rooms: SortedMap<u32, u64>,
    /// About how much the engine as a whole has recently written for each run that a tree added to level 0.
    run_bytes: SortedMap<u32, u64>,
    /// Trees whose readers may still hold replaced super-versions.
    pub(super) replaced: SortedSet<u32>,
    /// Totals across all trees, maintained from the two fields below.
    pub(super) sizes: Sizes,
    sizes_by_tree: SortedMap<u32, Sizes>,
    by_largest_file: SortedSet<(u64, u32)>,
}

impl TreeIndex {
    /// Adds a tree that was opened or created.
    pub(in crate::lsm) fn add(&mut self, tree_state: &TreeState, options: &Options) {
        if tree_state.tree.id != DEFAULT_KEYSPACE {
            self.names.insert(tree_state.tree.name.clone(), tree_state.tree.id);
        }
        self.update(tree_state.tree.id, Some(tree_state), options);
    }

    /// Reindexes tree `id`. `tree` is `None` if it was dropped.
    pub(super) fn update(&mut self, id: u32, tree: Option<&TreeState>, options: &Options) {
        if let Some(end) = self.ends.remove(&id) {
            self.to_flush.remove(&(end, id));
        }
        if let Some(oldest) = tree.and_then(|tree_state| tree_state.immutables.front()) {
            self.ends.insert(id, oldest.end);
            self.to_flush.insert((oldest.end, id));
        }

        let set_membership =
            |set: &mut SortedSet<u32>, is_member: bool| if is_member { set.insert(id) } else { set.remove(&id) };
        set_membership(
            &mut self.at_memtable_limit,
            tree.is_some_and(|tree_state| tree_state.immutables.len() >= options.immutable_memtables_max),
        );
        set_membership(
            &mut self.to_compact,
            tree.is_some_and(|tree_state| !picker::is_settled(&tree_state.version, options)),
        );
        match tree.map(|tree_state| pressure(tree_state, options)) {
            Some(pressure) if pressure > 0.0 => self.pressures.insert(id, pressure),
            _ => self.pressures.remove(&id),
        };
        self.update_l0_room(id, tree, options);
        self.update_sizes(id, tree.map(Sizes::of));
    }

    fn update_l0_room(&mut self, id: u32, tree: Option<&TreeState>, options: &Options) {
        let was_crowded = self.l0_rooms.remove(&id).is_some();
        let Some(tree) = tree else {
            self.run_bytes.remove(&id);
            return;
        };

        // Keep the estimate while level 0 is crowded, so that only a compaction can increase the room.
        let run_bytes = self.run_bytes.entry(id).or_insert(options.memtable_bytes as u64);
        if !was_crowded && let Some(newest) = tree.immutables.back() {
            // The WAL includes other keyspaces' writes, which are throttled too but use none of this room.
            let wal_bytes = newest.end.lsn.0.saturating_sub(newest.begin.lsn.0);
            *run_bytes = wal_bytes.max(newest.memtable.bytes() as u64).max(*run_bytes / 4 * 3);
        }
        if let Some(bytes) = l0_room_bytes(tree, options, *run_bytes) {
            self.l0_rooms.insert(id, bytes);
        }
    }

    fn update_sizes(&mut self, id: u32, new: Option<Sizes>) {
        let old = self.sizes_by_tree.remove(&id).unwrap_or_default();
        self.by_largest_file.remove(&(old.largest_file_bytes, id));
        if let Some(new) = new {
            self.sizes_by_tree.insert(id, new);
            self.by_largest_file.insert((new.largest_file_bytes, id));
        }

        self.sizes.replace(old, new.unwrap_or_default());
        self.sizes.largest_file_bytes = self.by_largest_file.last().map_or(0, |(bytes, _)| *bytes);
    }

    /// Returns the oldest immutable memtable's end position and tree ID.
    pub(super) fn next_flush(&self) -> Option<(CommitPosition, u32)> {
        self.to_flush.first().copied()
    }

    /// Returns the number of trees waiting for a flush.
    pub(super) fn flushes(&self) -> usize {
        self.to_flush.len()
    }

    /// Returns the lowest [`l0_room_bytes`], ignoring corrupt trees because no compaction will make room in them.
    pub(super) fn l0_room_bytes(&self, trees: &SortedMap<u32, TreeState>) -> Option<u64> {
        let is_healthy = |id: &u32| trees.get(id).is_some_and(|tree| tree.damage.is_none());
        self.l0_rooms.iter().filter(|(id, _)| is_healthy(id)).map(|(_, bytes)| *bytes).min()
    }

    /// Returns the highest [`pressure`] among the trees that are not corrupt, or 0.
    pub(super) fn pressure(&self, trees: &SortedMap<u32, TreeState>) -> f64 {
        let is_healthy = |id: &u32| trees.get(id).is_some_and(|tree| tree.damage.is_none());
        self.pressures.iter().filter(|(id, _)| is_healthy(id)).map(|(_, pressure)| *pressure).fold(0.0, f64::max)
    }
}

/// Returns about how much can be written before level 0 of `tree` stops writes, or `None` if that is still far off.
fn l0_room_bytes(tree: &TreeState, options: &Options, run_bytes: u64) -> Option<u64> {
    let runs = tree.version.runs().len();
    if runs < options.l0_compaction_files.midpoint(options.l0_stall_files) {
        return None;
    }

    // The active memtable can still be filled when level 0 is full. It is half full on average.
    let free_runs = options.l0_stall_files.saturating_sub(runs) as u64;
    Some(free_runs * run_bytes + run_bytes / 2)
}

/// Returns the write pressure from the levels below 0: throttling starts at 0, and is strongest at 1.
fn pressure(tree: &TreeState, options: &Options) -> f64 {
    let debt = picker::debt_bytes(&tree.version, options) as f64;
    debt / options.level_bytes_base.saturating_mul(DEBT_FACTOR_MAX) as f64 - 0.25
}

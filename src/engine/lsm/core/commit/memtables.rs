//! [`LeaderMemtables`]: the commit leader's view of each keyspace's active memtable.
//!
//! Before each group, the leader switches memtables that are full or pin too much WAL, and the largest ones if
//! [memory](crate::lsm::core::memory) or [disk space](crate::lsm::core::disk_space) is low. A switch may
//! [stall](crate::lsm::core::stall).
//!
//! - The leader writes to the memtables that readers see.
//! - A memtable is switched only between two commit groups, after all pipelined inserts have finished, and only if it
//!   has entries.

use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::base::sort::SharedSort;
use crate::base::sorted_map::SortedMap;
use crate::base::{Error, Result};
use crate::lsm::config::budget::Budget;
use crate::lsm::config::knobs;
use crate::lsm::config::options::KeyspaceOptions;
use crate::lsm::core::pipeline::Ticket;
use crate::lsm::core::state::{Core, State};
use crate::lsm::core::wal_trim::laggards;
use crate::lsm::data::batch::WriteBatch;
use crate::lsm::data::batch::format::Operation;
use crate::lsm::data::memtable::{AnyMemtable, DeleteRun, PREFETCHED_TOGETHER_MAX, SortedBatch};
use crate::lsm::versions::tree::{ActiveMemtable, CommitPosition, Tree, TreeState, provisional_options};
use aidb_env::planted;
use aidb_env::{MutexGuard, hooks};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Maximum number of keys to prefetch in the memtables before writing a group to the WAL.
const PREFETCHED_MAX: usize = 64;
/// Minimum number of operations for which memtable searches are prefetched in batches.
const PREFETCHED_TOGETHER_MIN: u64 = 4;
/// Approximate memtable overhead per operation.
const OPERATION_BYTES: u64 = 48;
/// Minimum number of memory checks while as many bytes are written as the budget holds.
const CHECKS_PER_BUDGET: u64 = 128;

/// The active memtables of all keyspaces.
pub(in crate::lsm) struct LeaderMemtables {
    by_keyspace: SortedMap<u32, LeaderMemtable>,
    /// Keyspaces whose memtable must be switched.
    full: Vec<u32>,
    /// Approximate memory consumed by commits since the last check.
    unchecked_bytes: u64,
}

/// The leader's handle to a keyspace's active memtable.
pub(in crate::lsm) struct LeaderMemtable {
    tree: Arc<Tree>,
    memtable: ActiveMemtable,
    /// The size at which the memtable is full.
    bytes_max: usize,
    /// The keyspace options, or `None` until the application supplies them.
    overrides: Option<KeyspaceOptions>,
}

impl LeaderMemtable {
    pub(in crate::lsm) fn new(state: &TreeState) -> LeaderMemtable {
        let bytes_max = state.tree.options().memtable_bytes;
        LeaderMemtable { tree: Arc::clone(&state.tree), memtable: state.memtable.clone(), bytes_max, overrides: None }
    }

    fn configure(&mut self, core: &Core, overrides: Option<KeyspaceOptions>) {
        let mut options = match &overrides {
            Some(overrides) => core.options_with(overrides),
            None => provisional_options(&self.tree.name, core.options_with(&KeyspaceOptions::default())),
        };
        // A filter would bypass the indexes. The map then refuses to open with them, but they stay correct.
        if self.tree.check_unindexed().is_err() {
            options.compaction_filter = None;
        }
        self.tree.configure(options);
        self.bytes_max = self.tree.options().memtable_bytes;
        self.overrides = overrides;
    }

    fn bytes(&self) -> usize {
        self.memtable.entries.bytes()
    }

    fn is_full(&self) -> bool {
        self.bytes() >= self.bytes_max
    }

    /// Inserts an operation, and returns whether the memtable has to be switched after this group.
    #[inline(always)]
    fn insert(&self, core: &Core, seq: SeqNum, operation: Operation<'_>) -> bool {
        self.memtable.entries.insert(operation.key, Tag::new(seq, operation.kind), operation.value);
        if self.tree.dead.is_watched() {
            self.tree.dead.remove_key(operation.key, operation.kind);
        }

        let forces_switch = operation.kind == ValueKind::RangeDelete
            && core.space.switches_after_range_delete(core, operation.keyspace);
        forces_switch || self.is_full()
    }
}

/// Managing keyspaces and their options.
impl LeaderMemtables {
    pub(super) fn new(trees: &SortedMap<u32, TreeState>) -> LeaderMemtables {
        let by_keyspace = trees.iter().map(|(keyspace, state)| (*keyspace, LeaderMemtable::new(state))).collect();
        LeaderMemtables { by_keyspace, full: Vec::new(), unchecked_bytes: 0 }
    }

    /// Registers a new keyspace's memtable.
    pub(in crate::lsm) fn add(&mut self, active: LeaderMemtable) {
        self.by_keyspace.insert(active.tree.id, active);
    }

    /// Like [`add`](Self::add), with the options that were supplied for the keyspace `replaced`.
    pub(in crate::lsm) fn add_in_place_of(&mut self, core: &Core, mut active: LeaderMemtable, replaced: Option<u32>) {
        active.configure(core, replaced.and_then(|keyspace| self.overrides(keyspace)).cloned());
        self.add(active);
    }

    /// Removes a dropped keyspace's memtable.
    pub(in crate::lsm) fn remove(&mut self, keyspace: u32) {
        self.by_keyspace.remove(&keyspace);
    }

    /// Sets the options for `keyspace`. Existing data is not affected.
    pub(in crate::lsm) fn configure(&mut self, core: &Core, keyspace: u32, overrides: KeyspaceOptions) {
        let active = self.by_keyspace.get_mut(&keyspace).expect("the leader has a memtable for the keyspace");
        active.configure(core, Some(overrides));
    }

    /// Returns the options that the application has supplied for `keyspace`.
    pub(in crate::lsm) fn overrides(&self, keyspace: u32) -> Option<&KeyspaceOptions> {
        self.by_keyspace.get(&keyspace)?.overrides.as_ref()
    }

    /// Recomputes every keyspace's options after the memory budget has changed.
    pub(in crate::lsm) fn apply_budget(&mut self, core: &Core) {
        for active in self.by_keyspace.values_mut() {
            active.configure(core, active.overrides.clone());
        }
    }

    /// Returns each keyspace with its memtable.
    pub(in crate::lsm) fn iter(&self) -> impl Iterator<Item = (u32, &ActiveMemtable)> {
        self.by_keyspace.iter().map(|(keyspace, active)| (*keyspace, &active.memtable))
    }

    /// Returns true if `keyspace` exists and its memtable is not empty.
    pub(in crate::lsm) fn has_entries(&self, keyspace: u32) -> bool {
        self.by_keyspace.get(&keyspace).is_some_and(|active| !active.memtable.entries.is_empty())
    }

    /// Returns the keyspaces in the given range that have a non-empty memtable.
    pub(in crate::lsm) fn with_entries(&self, keyspaces: RangeInclusive<u32>) -> impl Iterator<Item = u32> {
        let non_empty = self.by_keyspace.range(keyspaces).filter(|(_, active)| !active.memtable.entries.is_empty());
        non_empty.map(|(keyspace, _)| *keyspace)
    }

    /// Returns true if every memtable can accept inserts.
    pub(super) fn can_grow(&self) -> bool {
        self.by_keyspace.values().all(|active| active.memtable.entries.can_grow())
    }

    /// Returns the size of the fullest memtable, as a fraction of its limit.
    pub(super) fn highest_fill(&self) -> f64 {
        let fills = self.by_keyspace.values().map(|active| active.bytes() as f64 / active.bytes_max as f64);
        fills.fold(0.0, f64::max)
    }

    /// Fails if `batch` writes to a keyspace that was dropped or whose map has changed, or merges into one that lacks
    /// the right merge operator.
    pub(super) fn check(&self, batch: &WriteBatch) -> Result<()> {
        for keyspace in batch.keyspaces() {
            let Some(active) = self.by_keyspace.get(keyspace) else {
                return Err(Error::invalid_argument(
                    "the batch writes to a keyspace that was dropped, or began before its map was migrated or copied",
                ));
            };
            if let Some(seq) = batch.encoded_at() {
                active.tree.check_format_at(seq)?;
            }
            // A transaction has checked each of its writes, and the format has not changed since.
            if !batch.is_transaction() {
                active.tree.check_accepts_untyped_writes()?;
            }
        }
        for tree in self.merged_trees(batch) {
            tree.check_merges()?;
        }
        Ok(())
    }

    /// Returns the keyspaces that `batch` writes merge operands to.
    pub(super) fn merged_trees<'a>(&'a self, batch: &'a WriteBatch) -> impl Iterator<Item = &'a Arc<Tree>> {
        batch.merged().iter().filter_map(|keyspace| self.by_keyspace.get(keyspace)).map(|active| &active.tree)
    }
}

/// Inserting a commit group.
impl LeaderMemtables {
    /// Creates a pipeline ticket for a group ending at `last`. Returns `None` if the leader must insert the group
    /// itself.
    pub(super) fn ticket<'a>(&self, operations: impl Iterator<Item = Operation<'a>>, last: SeqNum) -> Option<Ticket> {
        let mut ticket = Ticket::new(last);
        for operation in operations {
            if operation.kind == ValueKind::RangeDelete {
                return None;
            }
            ticket.add_keyspace(operation.keyspace, || Arc::clone(&self.by_keyspace[&operation.keyspace].tree));
        }

        let is_sharable = ticket.keyspaces().all(|keyspace| self.by_keyspace[&keyspace].memtable.entries.is_sharable());
        is_sharable.then_some(ticket)
    }

    /// Prepares the memtables for a pipelined group that is `bytes` long and starts at `position`.
    pub(super) fn announce(&mut self, ticket: &Ticket, position: CommitPosition, bytes: usize) {
        // If the group spans several keyspaces, its size only counts once it has been inserted.
        let spans_keyspaces = ticket.keyspaces().nth(1).is_some();
        let incoming_bytes = if spans_keyspaces { 0 } else { bytes };

        for keyspace in ticket.keyspaces() {
            let active = &self.by_keyspace[&keyspace];
            active.memtable.begin_at(position);
            active.tree.dead.announce(ticket.last());
            if active.bytes() + incoming_bytes >= active.bytes_max && self.full.last() != Some(&keyspace) {
                self.full.push(keyspace);
            }
        }
    }

    /// Prefetches the memory needed to insert the first few operations.
    pub(super) fn prefetch<'a>(&self, operations: impl Iterator<Item = Operation<'a>>) {
        for operation in operations.take(PREFETCHED_MAX) {
            if let Some(active) = self.by_keyspace.get(&operation.keyspace) {
                active.memtable.entries.prefetch(operation.key);
            }
        }
    }

    /// Inserts `count` operations logged at `position`, and returns the last sequence number used.
    pub(super) fn insert_all<'a>(
        &mut self,
        core: &Core,
        position: CommitPosition,
        count: u64,
        operations: impl Iterator<Item = Operation<'a>> + Clone,
    ) -> SeqNum {
        let LeaderMemtables { by_keyspace, full, .. } = self;
        let last = SeqNum(position.seq.0 + count);
        let mut seq = position.seq;
        let mut current: Option<(u32, &LeaderMemtable)> = None;
        let mut lookahead = operations.clone();

        for (index, operation) in operations.enumerate() {
            let keyspace = operation.keyspace;
            let active = match current {
                Some((previous, active)) if previous == keyspace => active,
                _ => {
                    let active = by_keyspace.get(&keyspace).expect("the leader checked the batch");
                    active.memtable.begin_at(position);
                    active.tree.dead.announce(last);
                    current = Some((keyspace, active));
                    active
                }
            };

            if count >= PREFETCHED_TOGETHER_MIN && index % PREFETCHED_TOGETHER_MAX == 0 {
                let upcoming = lookahead.by_ref().take(PREFETCHED_TOGETHER_MAX);
                let keys = upcoming.filter(|next| next.keyspace == keyspace).map(|next| next.key);
                active.memtable.entries.prefetch_all(keys);
            }

            seq.0 += 1;
            if active.insert(core, seq, operation) && full.last() != Some(&keyspace) {
                full.push(keyspace);
            }
            hooks::yield_point();
        }
        seq
    }

    /// Like [`insert_all`](Self::insert_all), but attaches the point deletes as a whole if the memtable accepts them.
    pub(super) fn attach_deletes(&mut self, core: &Core, position: CommitPosition, run: &Arc<DeleteRun>) -> SeqNum {
        let count = run.batch().len() as u64;
        let active = &self.by_keyspace[&run.keyspace()];
        let runs = active.memtable.entries.delete_runs();
        if !runs.accepts(run) {
            return self.insert_all(core, position, count, run.batch().iter());
        }

        let last = SeqNum(position.seq.0 + count);
        active.memtable.begin_at(position);
        active.tree.dead.announce(last);
        runs.attach(run, position.seq);

        let mut must_switch = runs.is_full() || active.is_full();
        for (seq, operation) in run.others(position.seq) {
            hooks::yield_point();
            must_switch |= active.insert(core, seq, operation);
        }
        if must_switch {
            self.full.push(run.keyspace());
        }
        last
    }

    /// Installs `sorted`, logged at `position`, in place of the empty active memtable. Returns the last sequence number
    /// used.
    pub(super) fn install_sorted_batch(
        &mut self,
        core: &Core,
        position: CommitPosition,
        sorted: &Arc<SortedBatch>,
    ) -> SeqNum {
        hooks::reached("lsm.large_batch");
        sorted.number(position.seq);
        let keyspace = sorted.keyspace();
        let active = self.by_keyspace.get_mut(&keyspace).expect("the leader checked the batch");
        let memtable = ActiveMemtable::of(AnyMemtable::of_batch(Arc::clone(sorted)));
        memtable.begin_at(position);

        // The batch could write into any skip range, so drop them all.
        let last = SeqNum(position.seq.0 + sorted.batch().len() as u64);
        active.tree.dead.announce(last);
        active.tree.dead.forget();

        let mut state = core.state.lock();
        let tree_state = state.trees.get_mut(&keyspace).expect("the leader has a memtable for the keyspace");
        assert!(tree_state.memtable.entries.is_empty(), "a large batch must only replace an empty memtable");
        tree_state.memtable = memtable.clone();
        active.memtable = memtable;
        core.publish(&mut state, keyspace);

        // A sorted batch is read-only, so the next group must switch to a new memtable.
        self.full.push(keyspace);
        last
    }

    /// Counts a group towards the next memory and disk space check.
    pub(super) fn note_written(&mut self, core: &Core, operations: u64, bytes: u64) {
        self.unchecked_bytes += bytes + operations * OPERATION_BYTES;
        if core.gauge.limit().is_some() {
            // The application decides on the next write before that check runs.
            core.memory.set_active_memtable_bytes(core.memory.active_memtable_bytes() + bytes);
        }
    }
}

/// Switching memtables. `last_seq` is the sequence number of the last commit.
impl LeaderMemtables {
    /// Schedules a memtable switch in `keyspace` before the next group.
    pub(super) fn mark_full(&mut self, keyspace: u32) {
        self.full.push(keyspace);
    }

    /// Periodically checks for memtables that are too large for the memory budget or the free disk space.
    #[inline]
    pub(super) fn check_memory_and_disk(&mut self, core: &Core, last_seq: SeqNum) {
        let check_bytes = knobs::CHECK_BYTES.get();
        let check_bytes = core.budget().map_or(check_bytes, |budget| check_bytes.min(budget.bytes / CHECKS_PER_BUDGET));
        let check_bytes = core.gauge.limit().map_or(check_bytes, |limit| check_bytes.min(limit.check_bytes()));
        if knobs::CHECK_BYTES.record(self.unchecked_bytes >= check_bytes) {
            self.unchecked_bytes = 0;
            self.check_sizes(core, last_seq);
        }
    }

    #[cold]
    pub(super) fn check_sizes(&mut self, core: &Core, last_seq: SeqNum) {
        let sizes = self.by_keyspace.iter().map(|(keyspace, active)| (active.bytes() as u64, *keyspace));
        let sizes: Vec<(u64, u32)> = sizes.collect();
        let active_bytes: u64 = sizes.iter().map(|(bytes, _)| bytes).sum();
        core.memory.set_active_memtable_bytes(active_bytes);

        if core.measure_disk_space().wants_flush_of(active_bytes) {
            core.pipeline.drain();
            let keyspaces: Vec<u32> = sizes.iter().map(|(_, keyspace)| *keyspace).collect();
            // Do not wait here, because deletes must succeed even while flushes are failing.
            self.switch_without_waiting(core, &keyspaces, last_seq);
            return;
        }

        for keyspace in over_budget(core, sizes) {
            if !self.full.contains(&keyspace) {
                self.full.push(keyspace);
            }
        }
    }

    /// Switches the largest memtables if the active ones exceed their share of the budget. Never waits.
    ///
    /// This ignores the share for full memtables, because the memory is already in use and only a flush frees it.
    pub(super) fn shrink_to_budget(&mut self, core: &Core, last_seq: SeqNum) {
        let size = |keyspace| (self.by_keyspace[&keyspace].bytes() as u64, keyspace);
        let sizes = self.with_entries(0..=u32::MAX).map(size).collect();

        for keyspace in over_budget(core, sizes) {
            let end = CommitPosition { lsn: core.log.position().0, seq: last_seq };
            let state = core.state.lock();
            let tree = &state.trees[&keyspace];
            if tree.immutables.len() < core.options.immutable_memtables_max && core.has_l0_room(&state, tree) {
                self.rotate(core, keyspace, end, state);
            }
        }
    }

    /// Switches the memtables marked as full, along with any that pin too much of the WAL.
    pub(super) fn switch_full(&mut self, core: &Core, last_seq: SeqNum) -> Result<()> {
        if self.full.is_empty() {
            return Ok(());
        }
        core.pipeline.drain();

        let lagging = laggards(core, self.iter());
        for keyspace in lagging {
            if !self.full.contains(&keyspace) {
                hooks::reached("lsm.flush_for_log");
                self.full.push(keyspace);
            }
        }

        // A keyspace stays marked if its switch fails, so that the next group tries again.
        while let Some(&keyspace) = self.full.last() {
            if self.has_entries(keyspace) {
                self.switch(core, keyspace, last_seq)?;
            }
            self.full.retain(|full| *full != keyspace);
        }
        Ok(())
    }

    /// Switches `keyspace` to a new memtable, stalling until there is room for another immutable one.
    pub(super) fn switch(&mut self, core: &Core, keyspace: u32, last_seq: SeqNum) -> Result<()> {
        let end = CommitPosition { lsn: core.log.position().0, seq: last_seq };

        let mut state = core.state.lock();
        if !may_switch(core, &state, keyspace) && !core.overdraft.overdraw(core, &state, keyspace) {
            core.stall.wait_for_room(core, &mut state, keyspace)?;
        }

        self.rotate(core, keyspace, end, state);
        Ok(())
    }

    /// Switches the non-empty memtables in `keyspaces`, skipping any that would stall.
    pub(super) fn switch_without_waiting(&mut self, core: &Core, keyspaces: &[u32], last_seq: SeqNum) {
        let end = CommitPosition { lsn: core.log.position().0, seq: last_seq };
        for &keyspace in keyspaces {
            let has_entries = self.has_entries(keyspace);
            let state = core.state.lock();
            if has_entries && may_switch(core, &state, keyspace) {
                hooks::reached("lsm.flush_for_space");
                self.rotate(core, keyspace, end, state);
            }
        }
    }

    /// Freezes the keyspace's non-empty memtable at `end`, queues it for flushing, and installs a new one.
    #[inline(never)]
    fn rotate(&mut self, core: &Core, keyspace: u32, end: CommitPosition, mut state: MutexGuard<'_, State>) {
        let active = self.by_keyspace.get_mut(&keyspace).expect("the leader has a memtable for the keyspace");
        let empty = ActiveMemtable::new(active.bytes_max);
        empty.entries.use_pool(&core.chunks);
        let full = std::mem::replace(&mut active.memtable, empty.clone());

        let tree_state = state.trees.get_mut(&keyspace).expect("the leader has a memtable for the keyspace");
        assert!(full.entries.is(&tree_state.memtable.entries), "the leader and the readers share the active memtable");
        let full = full.freeze(end);
        core.memory.note_switched(full.memtable.bytes() as u64);

        assert!(
            tree_state.immutables.back().is_none_or(|before| before.end <= full.end),
            "WAL position went backwards"
        );
        tree_state.immutables.push_back(Arc::new(full));
        tree_state.tree.dead.forget_unused();
        tree_state.memtable = empty;

        core.publish(&mut state, keyspace);
        core.work.notify_all();
    }
}

/// Returns the keyspaces to flush, largest first, to bring the active memtables within their budget. `sizes` holds
/// `(bytes, keyspace)` pairs.
fn over_budget(core: &Core, mut sizes: Vec<(u64, u32)>) -> Vec<u32> {
    planted!("memory_share_for_each_keyspace" => return Vec::new());
    let share_bytes = core.budget().map_or(u64::MAX, Budget::active_memtable_bytes);
    let mut active_bytes: u64 = sizes.iter().map(|(bytes, _)| bytes).sum();
    if active_bytes < share_bytes {
        return Vec::new();
    }

    // Go well below the limit, or every check would flush another small memtable.
    let target_bytes = share_bytes / 4 * 3;
    let mut largest = Vec::new();
    sizes.order();
    while active_bytes > target_bytes
        && let Some((bytes, keyspace)) = sizes.pop()
    {
        active_bytes -= bytes;
        largest.push(keyspace);
    }
    largest
}

/// Returns true if `keyspace` has room for another immutable memtable. The limit is waived if flushing would free space
/// on a full disk.
fn may_switch(core: &Core, state: &State, keyspace: u32) -> bool {
    core.has_room(state, keyspace) || core.space.must_flush_for_space(state, keyspace)
}

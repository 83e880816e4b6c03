//! Picks the next compaction: a pure function of the version, the options and the tables in running compactions.
//!
//! Background threads call it under the state lock. The priorities are:
//!
//! 1. Tables that can be dropped unread ([`delete_only`]).
//! 2. The compaction that frees the most, in a keyspace with too much [`garbage`].
//! 3. The level with the highest score, if that is 1 or more. The score of level 0 is its number of tables relative to
//!    [`Options::l0_compaction_files`]. The score of other levels is their bytes relative to their size in the tree's
//!    [`LevelSizes`].
//! 4. Tables that mostly consist of tombstones or expired values, and level 0 if its deletes would free a lot of space
//!    relative to the bytes rewritten.
//! 5. Tables that refer to blob files that are mostly garbage.
//! 6. Many small neighbours ([`small_tables`]).
//! 7. Level 0, if it has caused readers enough extra work ([`read_debt`](crate::lsm::versions::read_debt)).
//!
//! An idle engine also compacts L0, tables with fewer tombstones, and tables with range tombstones. This frees space
//! without further writes, and lets later scans read one run instead of several. If compacting L0 would free little, it
//! waits for a long idle period, or else every burst of updates would rewrite ten times its size. A bulk load is
//! merged at once, since that costs at most twice its size.
//!
//! - **Invariant:** where two tables share a key, the one that stays in level 0 is newer than the one that leaves it.
//!   The tables of level 0 form *parts* that share no keys. A part is compacted whole, with every overlapping table of
//!   the output level. Several parts can therefore be compacted at once.
//! - In lower levels the picker chooses the table that overlaps the fewest bytes of the output level, relative to its
//!   own size. The first key breaks ties.
//! - Tombstones count only if all readers see them. Otherwise a tombstone kept by a snapshot would be compacted over
//!   and over.
//! - A compaction includes every table of its output level that overlaps its inputs, and avoids tables and ranges of
//!   running compactions ([`RunningCompactions`]).
//! - Tables that overlap nothing are moved instead of rewritten, unless the output level lies in another directory.
//!
//! **Tripped by** `range_splits_level_0`, `compaction_skips_level` and `compactions_share_inputs`. **Checked by**
//! `disjoint_level_0_tables_form_one_run_and_are_compacted_separately` and
//! `a_table_gets_the_compression_of_its_output_level`.
//!
//! Sources: LevelDB `db/version_set.cc`; RocksDB `kMinOverlappingRatio`; Pebble `l0_sublevels.go`.

use super::RunningCompactions;
use super::level_sizes::{LevelSizes, bytes};
use super::plan::{Compaction, Inputs, Work};
use super::shadowed_bytes::deleted_by_table;
use super::{delete_only, garbage, small_tables, tiered};
use crate::base::concat_map::ConcatMap;
use crate::base::sort::SharedSort;
use crate::lsm::config::events::CompactionReason;
use crate::lsm::config::knobs;
use crate::lsm::config::options::{CompactionStyle, Options};
use crate::lsm::core::disk_space::DiskSpace;
use crate::lsm::data::table::{Table, TableOptions};
use crate::lsm::data::ttl::ReadPoint;
use crate::lsm::data::values::GcThreshold;
use crate::lsm::versions::tree::Tree;
use crate::lsm::versions::version::Version;
use aidb_env::planted;
use std::sync::Arc;

/// Percentage of tombstones that triggers a table's compaction, in a busy and in an idle engine respectively.
const DENSE_PERCENT: u64 = 50;
const IDLE_PERCENT: u64 = 10;
/// Level 0 is compacted early if pushing its tombstones to the last level reads at most this many bytes per byte freed.
const DELETED_COST_MAX: u64 = 3;
/// An idle engine only compacts L0 if the data it overlaps in the output level is at most this many times larger.
const IDLE_COST_MAX: u64 = 10;

/// Returns the total number of bytes by which levels exceed their targets.
pub(in crate::lsm) fn debt_bytes(version: &Version, options: &Options) -> u64 {
    match options.compaction_style {
        CompactionStyle::Leveled => LevelSizes::of(version, options).debt_bytes(),
        CompactionStyle::Tiered => 0,
    }
}

/// Returns true if [`pick`] will never find work in `version`, even as snapshots are released and time passes.
pub(in crate::lsm) fn is_settled(version: &Version, options: &Options) -> bool {
    let level_sizes = LevelSizes::of(version, options);
    let stays = |(level, table): (usize, &Arc<Table>)| {
        let info = table.info();
        let hides = info.tombstones > 0 || table.hidden_bytes() > 0;
        let is_garbage_low = if level == 0 { !is_delete_heavy([table], 0) } else { !hides };
        is_garbage_low && info.ranges.is_none() && table.expiries().is_none()
    };

    options.compaction_style == CompactionStyle::Leveled
        && (0..version.levels().len() - 1).all(|level| level_sizes.score(level) < 1.0)
        && version.tables().all(stays)
        && version.collectable_blobs(GcThreshold::Urgent).is_empty()
        && garbage::is_negligible(version)
        && small_tables::find(version, options, |_, _| Some(())).is_none()
}

/// Picks tables that are entirely or mostly deleted. This takes priority over [`pick`].
pub(super) fn pick_deleted(
    trees: &[PickerInput<'_>],
    busy: &RunningCompactions,
    oldest: ReadPoint,
) -> Option<Compaction> {
    let deletion = trees.iter().find_map(|keyspace| delete_only::pick(keyspace, busy, oldest));
    deletion.or_else(|| trees.iter().find_map(|keyspace| delete_only::pick_mostly_covered(keyspace, busy, oldest)))
}

/// Picks the most urgent compaction whose inputs are not busy, across all trees. `oldest` is the oldest reader's read
/// point.
pub(in crate::lsm) fn pick(
    trees: &[PickerInput<'_>],
    busy: &RunningCompactions,
    oldest: ReadPoint,
    room: DiskSpace,
) -> Option<Compaction> {
    // Check garbage before level sizes, or steady writes would starve garbage collection.
    if let Some(picked_for_garbage) = trees.iter().find_map(|keyspace| garbage::pick(keyspace, busy, oldest, room)) {
        return Some(picked_for_garbage);
    }

    let is_tiered = |keyspace: &&PickerInput<'_>| keyspace.options.compaction_style == CompactionStyle::Tiered;
    if let Some(merge) = trees.iter().filter(is_tiered).find_map(|keyspace| tiered::pick(keyspace, busy)) {
        return Some(merge);
    }

    let mut levels: Vec<(f64, usize, &PickerInput<'_>)> = Vec::new();
    for keyspace in trees.iter().filter(|keyspace| !is_tiered(keyspace)) {
        levels.extend(
            (0..keyspace.version.levels().len() - 1).map(|level| (keyspace.level_sizes.score(level), level, keyspace)),
        );
    }

    levels.retain(|(score, ..)| *score >= 1.0);
    // Ties go to the upper level and then, because the sort is stable, to the older keyspace.
    levels.order_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
    let full = levels.into_iter().find_map(|(_, level, keyspace)| match level {
        0 => pick_l0_part(keyspace, busy, |_| true),
        _ => pick_min_overlap(keyspace, level, busy),
    });
    full.or_else(|| trees.iter().find_map(|keyspace| pick_for_tombstones(keyspace, busy, oldest, DENSE_PERCENT)))
        .or_else(|| {
            trees
                .iter()
                .filter(|keyspace| !is_tiered(keyspace))
                .find_map(|keyspace| pick_l0_with_deletes(keyspace, busy, oldest))
        })
        .or_else(|| trees.iter().find_map(|keyspace| pick_for_blob_garbage(keyspace, busy, GcThreshold::Urgent)))
        .or_else(|| trees.iter().find_map(|keyspace| small_tables::pick(keyspace, busy, room)))
}

/// Picks a part of level 0 whose tombstones free a lot of space. This ignores the file count trigger, which could take
/// hours to reach under a light write load.
fn pick_l0_with_deletes(
    keyspace: &PickerInput<'_>,
    busy: &RunningCompactions,
    oldest: ReadPoint,
) -> Option<Compaction> {
    let is_seen_by_all = |table: &Arc<Table>| table.info().seq_max <= oldest.seq;
    if !keyspace.version.levels()[0].iter().any(|table| is_seen_by_all(table) && is_delete_heavy([table], 0)) {
        return None;
    }
    let frees_enough = |compaction: &Compaction| {
        // Space is only freed when the tombstones reach the data, so count every level that they must pass through.
        is_delete_heavy(compaction.inputs().map(|(_, table)| table), compaction.overlap_bytes_below())
    };
    Some(pick_l0_part(keyspace, busy, frees_enough)?.because(CompactionReason::Dirty))
}

/// Returns true if the tombstones in `tables` free enough space to justify reading the tables plus `below_bytes`.
fn is_delete_heavy<'t>(tables: impl IntoIterator<Item = &'t Arc<Table>>, below_bytes: u64) -> bool {
    let mut deleted_bytes = 0u64;
    let mut read_bytes = below_bytes;
    for table in tables {
        deleted_bytes = deleted_bytes.saturating_add(deleted_by_table(table));
        read_bytes += table.info().file_bytes;
    }
    deleted_bytes >= read_bytes / DELETED_COST_MAX
}

/// Picks an optional compaction, for an engine that has been idle for a while. Unless `is_long_idle` is set, only
/// compactions that free space or merge a bulk load qualify.
pub(in crate::lsm) fn pick_idle(
    trees: &[PickerInput<'_>],
    busy: &RunningCompactions,
    oldest: ReadPoint,
    is_long_idle: bool,
) -> Option<Compaction> {
    let is_worthwhile = |compaction: &Compaction| {
        let inputs_in = |level| compaction.inputs().filter(move |(at, _)| *at == level).map(|(_, table)| table);
        let below: u64 = inputs_in(compaction.output_level).map(|table| table.info().file_bytes).sum();
        let gain: u64 = inputs_in(0).map(|table| table.info().file_bytes + table.hidden_bytes()).sum();
        let ends_load = below <= gain && knobs::LOADED_TABLES_MIN.is_reached(inputs_in(0).count());
        let is_due = is_long_idle || ends_load || inputs_in(0).any(|table| frees_space(table));
        is_due && below <= gain.saturating_mul(IDLE_COST_MAX)
    };
    let l0 = |keyspace| Some(pick_l0_part(keyspace, busy, is_worthwhile)?.because(CompactionReason::Idle));
    let below = |keyspace| {
        pick_for_tombstones(keyspace, busy, oldest, IDLE_PERCENT)
            .or_else(|| pick_for_blob_garbage(keyspace, busy, GcThreshold::Idle))
    };
    trees.iter().find_map(|keyspace| l0(keyspace).or_else(|| below(keyspace)))
}

/// Picks the L0 part with the most tables, for a read-triggered compaction.
pub(in crate::lsm) fn pick_for_readers(keyspace: &PickerInput<'_>, busy: &RunningCompactions) -> Option<Compaction> {
    Some(pick_l0_part(keyspace, busy, |_| true)?.because(CompactionReason::Reads))
}

/// Picks an unpartitioned table to rewrite with a partitioned index, starting at the last level.
pub(in crate::lsm) fn pick_for_memory(keyspace: &PickerInput<'_>, busy: &RunningCompactions) -> Option<Compaction> {
    // A single-block table is never partitioned.
    let can_partition = |table: &Arc<Table>| !table.is_partitioned() && table.blocks() > 1;
    let levels = keyspace.version.levels();
    let below = (1..levels.len()).rev().find_map(|level| {
        let mut unpartitioned = levels[level].iter().filter(|table| can_partition(table));
        unpartitioned.find_map(|table| in_place(keyspace, level, std::slice::from_ref(table), busy))
    });
    let has_unpartitioned_l0 = |l0: &Compaction| l0.inputs().any(|(level, table)| level == 0 && can_partition(table));
    let picked = below.or_else(|| pick_l0_part(keyspace, busy, has_unpartitioned_l0))?;
    Some(picked.rewriting().because(CompactionReason::Memory))
}

/// Returns whether compacting `table` is likely to free space: it has deletes or blob references, or shadows much more
/// than its own size.
fn frees_space(table: &Table) -> bool {
    let info = table.info();
    let deletes = info.tombstones > 0 || info.ranges.is_some();
    deletes || !info.values.is_empty() || table.hidden_bytes() > 2 * info.file_bytes
}

/// Picks a table that refers to a blob file with a lot of garbage, worst file first, to relocate its live values.
///
/// Level 0 is skipped, because its tables are compacted soon anyway, and only together with tables that share their
/// keys.
pub(in crate::lsm) fn pick_for_blob_garbage(
    keyspace: &PickerInput<'_>,
    busy: &RunningCompactions,
    urgency: GcThreshold,
) -> Option<Compaction> {
    let values = keyspace.version.values();
    let picked = values.wanted(urgency).into_iter().find_map(|file| {
        let mut tables =
            keyspace.version.tables().filter(|(level, table)| *level > 0 && values.can_relocate(table, file.file_no));
        tables.find_map(|(level, table)| in_place(keyspace, level, std::slice::from_ref(table), busy))
    })?;
    // At the other urgency levels, every compaction collects these files anyway.
    let urgency = matches!(urgency, GcThreshold::Above { .. } | GcThreshold::Corrupt).then_some(urgency);
    Some(Compaction { urgency, ..picked.because(CompactionReason::Dirty) })
}

/// Returns the next time after `now` at which any table's expired value count increases.
pub(in crate::lsm) fn next_expiry(trees: &[PickerInput<'_>], now: u64) -> Option<u64> {
    let tables = trees.iter().concat_map(|keyspace| keyspace.version.tables());
    tables.filter_map(|(_, table)| table.expiries()?.next(now)).min()
}

/// Picks a table in which at least `percent` of the entries are tombstones or expired values for every reader. A table
/// also qualifies if it shadows more bytes than compacting it would write or, when the engine is idle, if it has range
/// tombstones.
fn pick_for_tombstones(
    keyspace: &PickerInput<'_>,
    busy: &RunningCompactions,
    oldest: ReadPoint,
    percent: u64,
) -> Option<Compaction> {
    let levels = keyspace.version.levels().iter().enumerate().skip(1);
    levels.concat_map(|(level, tables)| tables.iter().map(move |table| (level, table))).find_map(|(level, table)| {
        // Neither a lost range nor the tombstones over it go away in the last level.
        if !table.lost().is_empty() && level + 1 == keyspace.version.levels().len() {
            return None;
        }

        let info = table.info();
        let expired = table.expiries().map_or(0, |expiries| expiries.expired(oldest.time));
        let dead_entries = info.tombstones + expired;
        let is_dense = dead_entries > 0 && dead_entries * 100 >= info.entries * percent;
        let has_ranges = percent == IDLE_PERCENT && info.ranges.is_some();
        if !(is_dense || has_ranges || shadows_enough(keyspace, level, table, percent)) || info.seq_max > oldest.seq {
            return None;
        }
        Some(push_down(keyspace, level, table, busy)?.rewriting().because(CompactionReason::Dirty))
    })
}

/// Plans to compact `table` into the next level, or in place if it is in the last level.
pub(super) fn push_down(
    keyspace: &PickerInput<'_>,
    level: usize,
    table: &Arc<Table>,
    busy: &RunningCompactions,
) -> Option<Compaction> {
    if level + 1 == keyspace.version.levels().len() {
        in_place(keyspace, level, std::slice::from_ref(table), busy)
    } else {
        build(keyspace, level, vec![Arc::clone(table)], busy)
    }
}

/// Returns true if `table` shadows at least as many bytes as compacting it would write. With [`IDLE_PERCENT`], a fifth
/// of that is enough.
fn shadows_enough(keyspace: &PickerInput<'_>, level: usize, table: &Table, percent: u64) -> bool {
    let hidden = table.hidden_bytes();
    let info = table.info();
    if hidden == 0 {
        return false;
    }
    if level + 1 == keyspace.version.levels().len() {
        // These are versions that the table itself retained for a snapshot.
        return hidden.saturating_mul(100) >= info.file_bytes.saturating_mul(percent);
    }
    let below = keyspace.bytes_below(level, table);
    hidden.saturating_mul(50) >= (info.file_bytes + below).saturating_mul(percent)
}

/// Plans to rewrite adjacent tables without changing their level.
pub(in crate::lsm) fn in_place(
    keyspace: &PickerInput<'_>,
    level: usize,
    tables: &[Arc<Table>],
    busy: &RunningCompactions,
) -> Option<Compaction> {
    if tables.iter().any(|table| busy.has(table.info().file_no)) || busy.writes(keyspace.tree.id, level, tables.iter())
    {
        return None;
    }
    Some(keyspace.compaction(vec![(level, tables.to_vec())], level, Work::Rewrite))
}

/// The picker's view of a tree.
#[derive(Clone)]
pub(in crate::lsm) struct PickerInput<'a> {
    pub(super) tree: &'a Arc<Tree>,
    pub(in crate::lsm) version: &'a Arc<Version>,
    pub(super) options: Arc<Options>,
    level_sizes: LevelSizes,
}

impl<'a> PickerInput<'a> {
    pub(in crate::lsm) fn new(tree: &'a Arc<Tree>, version: &'a Arc<Version>) -> PickerInput<'a> {
        let options = tree.options();
        PickerInput { tree, version, level_sizes: LevelSizes::of(version, &options), options }
    }

    /// Creates a compaction plan for this tree, with `Full` as the default reason.
    pub(super) fn compaction(&self, inputs: Vec<Inputs>, output_level: usize, work: Work) -> Compaction {
        Compaction {
            tree: Arc::clone(self.tree),
            inputs,
            output_level,
            version: Arc::clone(self.version),
            work,
            reason: CompactionReason::Full,
            urgency: None,
            splits: false,
            is_sliced: false,
            skipped: Vec::new(),
        }
    }

    /// Returns how many bytes `table` overlaps in the level that `level` compacts into.
    pub(super) fn bytes_below(&self, level: usize, table: &Table) -> u64 {
        bytes(self.version.overlapping(self.output_of(level), table.info().low(), table.info().high()))
    }

    /// Returns the level that `level` is compacted into.
    fn output_of(&self, level: usize) -> usize {
        planted!("compaction_skips_level" => return self.level_sizes.size_output_of(level));
        self.level_sizes.output_of(level)
    }
}

/// Plans to compact all of `level` into its output level.
pub(in crate::lsm) fn whole_level(
    keyspace: &PickerInput<'_>,
    level: usize,
    busy: &RunningCompactions,
) -> Option<Compaction> {
    build(keyspace, level, keyspace.version.levels()[level].clone(), busy)
}

/// Picks the L0 part with the most tables that is not busy and satisfies `accept`.
pub(super) fn pick_l0_part(
    keyspace: &PickerInput<'_>,
    busy: &RunningCompactions,
    accept: impl Fn(&Compaction) -> bool,
) -> Option<Compaction> {
    let mut parts = parts(&keyspace.version.levels()[0]);
    // The sort is stable, so ties go to the smallest key.
    parts.order_by_key(|part| std::cmp::Reverse(part.len()));
    parts.into_iter().find_map(|part| build(keyspace, 0, part, busy).filter(&accept))
}

/// Returns the tables in every L0 part that contains one of `tables`, and in all parts in between.
pub(in crate::lsm) fn parts_with(keyspace: &PickerInput<'_>, tables: &[Arc<Table>]) -> Vec<Arc<Table>> {
    let parts = parts(&keyspace.version.levels()[0]);
    let is_selected =
        |part: &Vec<Arc<Table>>| part.iter().any(|member| tables.iter().any(|table| Arc::ptr_eq(member, table)));
    let first = parts.iter().position(&is_selected).unwrap_or(0);
    let last = parts.iter().rposition(&is_selected).map_or(0, |last| last + 1);
    parts[first..last].concat()
}

/// Splits tables into parts that share no keys, in ascending order.
fn parts(tables: &[Arc<Table>]) -> Vec<Vec<Arc<Table>>> {
    let mut ascending: Vec<_> = tables.to_vec();
    ascending.order_by(|a, b| a.info().low().cmp(b.info().low()));
    let mut parts: Vec<Vec<Arc<Table>>> = Vec::new();
    for table in ascending {
        match parts.last_mut().filter(|part| part.iter().any(|before| before.info().reaches(table.info().low()))) {
            Some(part) => part.push(table),
            None => parts.push(vec![table]),
        }
    }
    parts
}

/// Picks the table in `level` that is cheapest to push down, relative to its size.
pub(super) fn pick_min_overlap(
    keyspace: &PickerInput<'_>,
    level: usize,
    busy: &RunningCompactions,
) -> Option<Compaction> {
    let version = keyspace.version;
    let output_level = keyspace.output_of(level);
    let ratio = |table: &Arc<Table>| {
        let info = table.info();
        let overlap_bytes = bytes(version.overlapping(output_level, info.low(), info.high()));
        overlap_bytes as f64 / info.file_bytes.max(1) as f64
    };
    let mut candidates: Vec<(f64, &Arc<Table>)> =
        version.levels()[level].iter().map(|table| (ratio(table), table)).collect();
    // The sort is stable, so ties go to the smallest key.
    candidates.order_by(|a, b| a.0.total_cmp(&b.0));
    candidates.into_iter().find_map(|(_, table)| build(keyspace, level, vec![Arc::clone(table)], busy))
}

/// Plans to compact `upper`, from `level`, with the tables that it overlaps in the output level. Returns `None` if
/// `upper` is empty or any input is busy.
pub(in crate::lsm) fn build(
    keyspace: &PickerInput<'_>,
    level: usize,
    upper: Vec<Arc<Table>>,
    busy: &RunningCompactions,
) -> Option<Compaction> {
    let version = keyspace.version;
    let options = &*keyspace.options;
    let low = upper.iter().map(|table| table.info().low()).min()?;
    let high = upper.iter().map(|table| table.info().high()).max_by(|a, b| a.compare(*b))?;
    let output_level = keyspace.output_of(level);
    let lower = version.overlapping(output_level, low, high).to_vec();
    let inputs = || upper.iter().chain(&lower);
    if inputs().any(|table| busy.has(table.info().file_no)) || busy.writes(keyspace.tree.id, output_level, inputs()) {
        return None;
    }

    let is_l0 = level == 0;
    planted!("range_splits_level_0" => let is_l0 = false);
    if is_l0 {
        assert_l0_order(version, &upper);
    }

    let upper = (level, upper);
    let movable = lower.is_empty() && may_move(keyspace, std::slice::from_ref(&upper), output_level);
    let inputs = [upper, (output_level, lower)].into_iter().filter(|(_, tables)| !tables.is_empty()).collect();
    let compaction = keyspace.compaction(inputs, output_level, Work::Rewrite);
    let overlap = |table: &Arc<Table>| compaction.grandparent_bytes(table.info().low(), table.info().high());
    let max = Compaction::grandparent_bytes_max(options);
    let movable = movable && compaction.inputs().all(|(_, table)| overlap(table) <= max);
    Some(Compaction { work: if movable { Work::Move } else { Work::Rewrite }, ..compaction })
}

/// Asserts that every table remaining in L0 is newer than any table in `taken` that it overlaps.
pub(super) fn assert_l0_order(version: &Version, taken: &[Arc<Table>]) {
    let stays = |table: &&Arc<Table>| !taken.iter().any(|taken| Arc::ptr_eq(taken, table));
    for table in version.levels()[0].iter().filter(stays) {
        let older =
            taken.iter().find(|taken| taken.info().meets(table.info()) && taken.info().seq_max > table.info().seq_max);
        let file_no = table.info().file_no;
        let older = older.map(|older| older.info().file_no);
        assert!(older.is_none(), "table {older:?} leaves level 0 before {file_no}, which is older");
    }
}

/// Returns true if `inputs` can move to `output_level` without being rewritten. They must be disjoint, and already use
/// that level's directory and compression.
pub(super) fn may_move(keyspace: &PickerInput<'_>, inputs: &[Inputs], output_level: usize) -> bool {
    let is_cold = keyspace.options.is_cold(output_level, keyspace.version.levels().len());
    let compression = keyspace.options.compression_of(output_level);
    let tables = || inputs.iter().concat_map(|(_, tables)| tables);
    inputs.iter().all(|(level, _)| keyspace.options.compression_of(*level) == compression)
        && tables().all(|table| table.info().is_cold == is_cold)
        && are_disjoint(tables())
}

fn are_disjoint<'t>(tables: impl Iterator<Item = &'t Arc<Table>>) -> bool {
    let mut ascending: Vec<_> = tables.map(|table| table.info()).collect();
    ascending.order_by_key(|info| info.low());
    ascending.windows(2).all(|pair| !pair[0].reaches(pair[1].low()))
}

/// Returns the options for writing tables of `level`.
pub(in crate::lsm) fn table_options(options: &Options, level: usize) -> TableOptions {
    TableOptions {
        block_bytes: options.block_bytes,
        compression: options.compression_of(level),
        filter_bits_per_key: options.filter_bits_per_key,
        encryption: options.encryption.clone(),
    }
}

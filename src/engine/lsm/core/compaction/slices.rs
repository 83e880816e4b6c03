//! Sliced compaction, which replaces the leveled rules of the [`picker`] under a [`DiskLimit`](crate::lsm::DiskLimit).
//!
//! A full cache has no room to merge all of level 0 at once, and must free a byte for each byte that it takes in.
//! Pushing a few flushes at a time through the levels would rewrite all of the data to free a few percent of it.
//!
//! Instead, the first keys of the tables in the last level divide the key range into *slices*, and a flush writes one
//! table per slice. These tables wait in level 0 until their slice is worth rewriting, and then go straight to the last
//! level. If a share `f` of a slice is replaced between two rewrites, the write amplification is `2 + 1 / f`, including
//! the WAL and the flush. Evenly spread garbage makes `f` twice the garbage limit, and deleting in key order raises it.
//!
//! The priorities are:
//!
//! 1. Split a table that spans several slices, because it is older than the limit or than one of the boundaries.
//! 2. Rewrite the slice that frees the most per byte read, if space is short.
//! 3. Merge a few tables within level 0, in a slice that has too many of them but is not worth rewriting yet. This
//!    overtakes the previous rule while writes are throttled.
//! 4. Rewrite a slice that has grown by half a table, or that is dominated by deletes.
//!
//! **Invariant:** the tables that stay above a rewritten slice are newer than its inputs. **Asserted in** `rewrite`.
//! **Checked by** `sliced_compaction_matches_a_model`.
//!
//! **Limits:** a limit that needs too many tables keeps the leveled rules; see [`table_bytes`]. Either set of rules
//! accepts the tables that the other has left.

use super::picker::{self, PickerInput};
use super::plan::{Compaction, Inputs, Work};
use super::shadowed_bytes::deleted_by_table;
use super::{RunningCompactions, garbage};
use crate::base::concat_map::ConcatMap;
use crate::lsm::config::events::CompactionReason;
use crate::lsm::config::knobs;
use crate::lsm::config::options::{CompactionStyle, Options};
use crate::lsm::core::disk_space::DiskSpace;
use crate::lsm::data::table::Table;
use crate::lsm::data::ttl::ReadPoint;
use crate::lsm::data::values::GcThreshold;
use crate::lsm::versions::version::Version;
use std::sync::Arc;

/// The largest sliced limit, in tables or memtables. Beyond it, flushes would write too many tiny tables.
const TABLES_MAX: u64 = 256;

/// Returns the maximum size of a slice's table in the last level, or `None` if the keyspace is not sliced.
pub(in crate::lsm) fn table_bytes(options: &Options, room: DiskSpace) -> Option<u64> {
    let limit_bytes = room.limit?.bytes();
    // Every slice adds a file to each flush, so its table may outgrow the usual size before it is split.
    let bytes = options.table_bytes.min(room.file_bytes_max / 5 * 8);
    let is_sliced = options.compaction_style == CompactionStyle::Leveled
        && options.cold.is_none()
        && limit_bytes / bytes.min(options.memtable_bytes as u64) <= TABLES_MAX;
    is_sliced.then(|| knobs::SLICE_BYTES.lower(bytes).max(knobs::SLICE_BYTES.spec.min))
}

/// Returns the tables at whose first keys one slice ends and the next begins.
pub(in crate::lsm) fn boundaries(version: &Version) -> &[Arc<Table>] {
    version.levels().last().and_then(|tables| tables.get(1..)).unwrap_or_default()
}

/// Returns by how much level 0 exceeds the size at which its slices are due to be rewritten.
pub(in crate::lsm) fn backlog_bytes(version: &Version, table_bytes: u64) -> u64 {
    let boundaries = boundaries(version);
    let mut slice_bytes = vec![0; boundaries.len() + 1];
    for info in version.levels()[0].iter().map(|table| table.info()) {
        slice_bytes[boundaries.partition_point(|next| next.info().low() <= info.low())] += info.file_bytes;
    }
    slice_bytes.into_iter().map(|bytes: u64| bytes.saturating_sub(table_bytes / 2)).sum()
}

/// A table and its level.
type Placed<'a> = (usize, &'a Arc<Table>);

/// The tables that begin in one slice.
struct Slice<'a> {
    /// Newest first, so the table in the last level comes last.
    tables: Vec<Placed<'a>>,
    /// The number of tables in level 0.
    depth: usize,
    bytes: u64,
    /// The part of `bytes` above the last level.
    upper_bytes: u64,
    garbage_bytes: u64,
    /// Whether one of its tables is being compacted or spans several slices.
    is_blocked: bool,
}

impl Slice<'_> {
    /// Returns the bytes that a rewrite frees per byte read.
    fn gain(&self) -> f64 {
        self.garbage_bytes as f64 / self.bytes as f64
    }

    fn is_ripe(&self) -> bool {
        let cost_max = knobs::SLICE_RIPE_COST_MAX.get();
        knobs::SLICE_RIPE_COST_MAX.record(self.garbage_bytes >= self.bytes.div_ceil(cost_max))
    }

    fn live_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.garbage_bytes)
    }

    /// Returns true if deletes that every reader sees free a third of the bytes, or make up a third of the entries.
    fn is_delete_heavy(&self, oldest: ReadPoint) -> bool {
        let tables = || self.tables.iter().map(|(_, table)| table);
        let seen = || tables().filter(|table| table.info().seq_max <= oldest.seq && table.lost().is_empty());
        let deleted_bytes = seen().map(|table| deleted_by_table(table)).fold(0, u64::saturating_add);
        let tombstones: u64 = seen().map(|table| table.info().tombstones).sum();
        let entries: u64 = tables().map(|table| table.info().entries).sum();
        deleted_bytes > self.bytes / 3 || tombstones > entries / 3
    }
}

/// The picker's view of a sliced keyspace.
pub(super) struct SlicePicker<'a> {
    keyspace: &'a PickerInput<'a>,
    busy: &'a RunningCompactions,
    oldest: ReadPoint,
    room: DiskSpace,
    table_bytes: u64,
    slices: Vec<Slice<'a>>,
    /// The tables that span several slices.
    spanning: Vec<Placed<'a>>,
    /// The garbage that running compactions are about to free.
    freeing_bytes: u64,
}

impl<'a> SlicePicker<'a> {
    /// Groups the tables by slice. Returns `None` if the keyspace is not sliced.
    pub(super) fn new(
        keyspace: &'a PickerInput<'a>,
        busy: &'a RunningCompactions,
        oldest: ReadPoint,
        room: DiskSpace,
    ) -> Option<Self> {
        let table_bytes = table_bytes(&keyspace.options, room)?;
        let boundaries = boundaries(keyspace.version);
        let last_level = keyspace.version.levels().len() - 1;
        let empty =
            |_| Slice { tables: Vec::new(), depth: 0, bytes: 0, upper_bytes: 0, garbage_bytes: 0, is_blocked: false };
        let mut slices: Vec<_> = (0..=boundaries.len()).map(empty).collect();
        let mut spanning = Vec::new();
        let mut freeing_bytes = 0u64;

        for (level, table) in keyspace.version.tables() {
            let info = table.info();
            let first = boundaries.partition_point(|next| next.info().low() <= info.low());
            let crossed = boundaries[first..].iter().take_while(|next| info.reaches(next.info().low())).count();
            if crossed > 0 {
                spanning.push((level, table));
                for slice in &mut slices[first..=first + crossed] {
                    slice.is_blocked = true;
                }
            }

            let garbage_bytes = garbage::freed_by(table, oldest);
            let slice = &mut slices[first];
            slice.tables.push((level, table));
            slice.depth += usize::from(level == 0);
            slice.bytes += info.file_bytes;
            slice.upper_bytes += if level < last_level { info.file_bytes } else { 0 };
            slice.garbage_bytes = slice.garbage_bytes.saturating_add(garbage_bytes);
            if busy.has(info.file_no) {
                slice.is_blocked = true;
                freeing_bytes = freeing_bytes.saturating_add(garbage_bytes);
            }
        }
        Some(SlicePicker { keyspace, busy, oldest, room, table_bytes, slices, spanning, freeing_bytes })
    }

    /// Picks the most urgent compaction.
    pub(super) fn pick(&self) -> Option<Compaction> {
        if !self.spanning.is_empty() {
            // Wait for running splits too, because they may be blocking the only slices that are worth rewriting.
            return self.spanning.iter().find_map(|(level, table)| self.split(*level, table));
        }

        // Keep level 0 just below the number of sorted runs at which writes are throttled.
        let options = &self.keyspace.options;
        let throttled_depth = options.l0_compaction_files.midpoint(options.l0_stall_files);
        self.pick_for_depth(throttled_depth)
            .or_else(|| self.pick_for_space())
            .or_else(|| self.pick_for_depth(throttled_depth - throttled_depth / 8))
            .or_else(|| self.rewrite_best(CompactionReason::Full, &|slice| slice.upper_bytes >= self.table_bytes / 2))
            .or_else(|| self.rewrite_best(CompactionReason::Dirty, &|slice| slice.is_delete_heavy(self.oldest)))
            .or_else(|| picker::pick_for_blob_garbage(self.keyspace, self.busy, GcThreshold::Urgent))
    }

    /// Picks an optional compaction for an idle engine, which accepts twice the usual cost if `is_long_idle` is set.
    pub(super) fn pick_idle(&self, is_long_idle: bool) -> Option<Compaction> {
        let cost_max = 2 * knobs::SLICE_RIPE_COST_MAX.get();
        let is_worthwhile = |slice: &Slice<'_>| {
            let changed_bytes = slice.upper_bytes.max(slice.garbage_bytes);
            slice.is_ripe() || (is_long_idle && changed_bytes > slice.bytes / cost_max)
        };
        self.rewrite_best(CompactionReason::Idle, &is_worthwhile)
            .or_else(|| picker::pick_for_blob_garbage(self.keyspace, self.busy, GcThreshold::Idle))
    }

    /// Picks a read-triggered compaction.
    pub(super) fn pick_for_readers(&self) -> Option<Compaction> {
        let (at, _) = self.unblocked().filter(|(_, slice)| slice.depth > 0).max_by_key(|(_, slice)| slice.depth)?;
        self.rewrite(at, CompactionReason::Reads)
    }

    fn unblocked(&self) -> impl Iterator<Item = (usize, &Slice<'a>)> {
        self.slices.iter().enumerate().filter(|(_, slice)| !slice.is_blocked && !slice.tables.is_empty())
    }

    /// Rewrites the slice with the highest gain among those that satisfy `accept`.
    fn rewrite_best(&self, reason: CompactionReason, accept: &dyn Fn(&Slice<'_>) -> bool) -> Option<Compaction> {
        let accepted = self.unblocked().filter(|(_, slice)| accept(slice));
        let (at, _) = accepted.max_by(|a, b| a.1.gain().total_cmp(&b.1.gain()))?;
        self.rewrite(at, reason)
    }

    fn pick_for_space(&self) -> Option<Compaction> {
        let SlicePicker { keyspace, busy, room, .. } = *self;
        let stored_bytes = keyspace.version.stored_bytes();
        let garbage_bytes = garbage::bytes(keyspace.version, self.oldest).saturating_sub(self.freeing_bytes);
        if garbage_bytes <= garbage::bytes_max(stored_bytes, &keyspace.options, room) {
            // Start before writers have to wait, but stay behind the slice in which keys are still being deleted.
            let is_due = stored_bytes > room.limit?.live_bytes() && garbage_bytes > self.table_bytes / 2;
            return self.rewrite_best(CompactionReason::Dirty, &|slice| is_due && slice.is_ripe());
        }

        let percent = garbage_bytes * 100 / stored_bytes;
        let (blob_gain, for_blobs) = garbage::blob_candidate(keyspace, busy, percent).unzip();
        // If every slice is far below the average, the garbage is in busy slices or in blob files.
        let gain_min = blob_gain.unwrap_or(percent as f64 / 200.0);
        self.rewrite_best(CompactionReason::Dirty, &|slice| slice.gain() > gain_min)
            .or(for_blobs)
            .or_else(|| self.pick_for_l0_blobs(percent))
    }

    /// Moves the references to the worst blob file out of level 0, where blob garbage collection does not reach them.
    fn pick_for_l0_blobs(&self, percent: u64) -> Option<Compaction> {
        let worst = *self.keyspace.version.collectable_blobs(garbage::blob_threshold(percent)).first()?;
        self.rewrite_best(CompactionReason::Dirty, &|slice| {
            slice.tables[..slice.depth].iter().any(|(_, table)| table.info().refers_to(worst.file_no))
        })
    }

    /// Shrinks the slice with the most tables in level 0, if it has at least `depth_min`.
    fn pick_for_depth(&self, depth_min: usize) -> Option<Compaction> {
        let deep = self.unblocked().filter(|(_, slice)| slice.depth >= depth_min);
        let (at, slice) = deep.max_by_key(|(_, slice)| slice.depth)?;

        let is_cheap = slice.upper_bytes > slice.bytes / knobs::SLICE_DEEP_COST_MAX.get();
        let is_worth_rewriting = slice.is_ripe() || knobs::SLICE_DEEP_COST_MAX.record(is_cheap);
        let merge = if is_worth_rewriting { None } else { self.merge_within_l0(&slice.tables[..slice.depth]) };
        merge.or_else(|| self.rewrite(at, CompactionReason::Full))
    }

    /// Merges the smallest group of `tables` that are adjacent in age.
    fn merge_within_l0(&self, tables: &[Placed<'a>]) -> Option<Compaction> {
        // After two slices were joined, the sequence numbers of their tables interleave.
        let separates_ages = |at: usize| {
            let Some((_, older)) = tables.get(at) else { return true };
            tables[..at].iter().all(|(_, newer)| newer.info().seq_min > older.info().seq_max)
        };
        let width = knobs::SLICE_MERGE_WIDTH.get();
        knobs::SLICE_MERGE_WIDTH.record(tables.len() >= width);
        let groups = tables.windows(width).enumerate();
        let (_, group) = groups
            .filter(|(at, _)| separates_ages(*at) && separates_ages(at + width))
            .min_by_key(|(_, group)| group.iter().map(|(_, table)| table.info().file_bytes).sum::<u64>())?;

        let group: Vec<_> = group.iter().map(|(_, table)| Arc::clone(table)).collect();
        let merge = picker::in_place(self.keyspace, 0, &group, self.busy)?;
        Some(Compaction { is_sliced: true, ..merge.because(CompactionReason::Small) })
    }

    fn split(&self, level: usize, table: &Arc<Table>) -> Option<Compaction> {
        let split = picker::in_place(self.keyspace, level, std::slice::from_ref(table), self.busy)?;
        Some(Compaction { is_sliced: true, splits: true, ..split })
    }

    /// Merges slice `at` into the last level. Its newest tables stay behind if there is no room for them.
    fn rewrite(&self, at: usize, reason: CompactionReason) -> Option<Compaction> {
        let SlicePicker { keyspace, busy, room, .. } = *self;
        let mut tables: Vec<_> = self.with_small_neighbors(at).iter().concat_map(|slice| &slice.tables).collect();
        let mut bytes = self.slices[at].bytes;
        while bytes > room.compaction_bytes && tables.len() > 2 {
            bytes -= tables.remove(0).1.info().file_bytes;
        }

        let last_level = keyspace.version.levels().len() - 1;
        if busy.writes(keyspace.tree.id, last_level, tables.iter().map(|(_, table)| *table)) {
            return None;
        }

        let mut inputs: Vec<Inputs> = (0..=last_level).map(|level| (level, Vec::new())).collect();
        for (level, table) in tables {
            inputs[*level].1.push(Arc::clone(table));
        }
        picker::assert_l0_order(keyspace.version, &inputs[0].1);
        inputs.retain(|(_, tables)| !tables.is_empty());
        Some(Compaction { is_sliced: true, reason, ..keyspace.compaction(inputs, last_level, Work::Rewrite) })
    }

    /// Returns slice `at` and the neighbors that fit into one table with it, so that shrinking slices are joined.
    fn with_small_neighbors(&self, at: usize) -> &[Slice<'a>] {
        let mut bytes = self.slices[at].bytes;
        let mut live_bytes = self.slices[at].live_bytes();
        let mut joins = |slice: &&Slice<'a>| {
            let fits = !slice.is_blocked
                && bytes + slice.bytes <= self.room.compaction_bytes
                && live_bytes + slice.live_bytes() <= self.table_bytes / 6 * 5;
            if fits {
                bytes += slice.bytes;
                live_bytes += slice.live_bytes();
            }
            fits
        };
        let before = self.slices[..at].iter().rev().take_while(&mut joins).count();
        let after = self.slices[at + 1..].iter().take_while(&mut joins).count();
        &self.slices[at - before..=at + after]
    }
}

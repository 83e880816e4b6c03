//! [`CompactionJob`]: merges the inputs, writes the entries that [`Rewrite`] produces, and replaces the inputs with the
//! outputs. Some inputs are only moved or dropped.
//!
//! Runs on a background thread, or on the caller's thread for a manual compaction. It holds a lock only to install the
//! outputs.
//!
//! - An output ends when it is large enough. From half of that size on it also ends where a table of the next level
//!   ends.
//! - It ends early if its index takes too much of the memory budget, or if the compaction [splits](super::steps).
//! - It also ends before each [`untouched`] table, which stays in the output level.
//! - Versions of one user key never span two output tables. A range tombstone that spans two is split between them.
//! - Large values go to blob files, and stay there unless the file is mostly garbage. Each compaction only collects the
//!   worst files, because the old copies occupy disk space until it finishes.
//! - Outputs and their directory entries are durable before the MANIFEST names them. The output level determines the
//!   directory.
//! - It goes around [corrupt blocks](super::corruption).
//! - A compaction that fails or is interrupted removes its outputs and changes nothing.

use super::corruption::{Losses, MergedInputs, Surveys};
use super::picker::table_options;
use super::plan::{Compaction, Work};
use super::{BaseExpiryLookup, LimitedWrites, Read, Rewrite, ShadowedBytes, Writer, slices, untouched};
use crate::base::key::SeqNum;
use crate::base::logging;
use crate::base::sorted_map::SortedSet;
use crate::base::{Error, Result, report_panic};
use crate::lsm::config::budget::Budget;
use crate::lsm::config::compaction_filter::Filtering;
use crate::lsm::config::events::CompactionReason;
use crate::lsm::config::events::Event;
use crate::lsm::config::knobs;
use crate::lsm::config::options::{CompactionStyle, Options};
use crate::lsm::core::memory::unpartitioned_bytes;
use crate::lsm::core::state::{Change, Core, State};
use crate::lsm::core::value_separation::Separator;
use crate::lsm::data::internal_iterator::InternalIterator;
use crate::lsm::data::ranges::{Edge, Fragments, RangeTombstones};
use crate::lsm::data::table::{LostRange, Table, TableBuilder, TableInfo};
use crate::lsm::data::values::GcThreshold;
use crate::lsm::files::file_names::table_path;
use crate::lsm::metrics::timings::Timed;
use aidb_env::planted;
use aidb_env::{Mono, MutexGuard, hooks, threads};
use std::sync::Arc;

/// Limit on the blob bytes that a compaction relocates, as a multiple of its input size or the table size.
pub(super) const MOVED_TABLES_MAX: u64 = 4;

/// The number of bytes that a compaction read and wrote.
#[derive(Clone, Copy, Debug, Default)]
struct CompactionIo {
    bytes_read: u64,
    bytes_written: u64,
}

/// A running compaction.
pub(super) struct CompactionJob<'a> {
    core: &'a Core,
    compaction: &'a Compaction,
    started: Mono,
}

impl<'a> CompactionJob<'a> {
    /// Runs `compaction` and releases its reserved inputs, even if it fails or panics. Returns with the state lock
    /// still held from the release.
    #[inline(never)]
    pub(super) fn run_reserved(core: &'a Core, compaction: &Compaction) -> (MutexGuard<'a, State>, Result<()>) {
        let release = || {
            let mut state = core.state.lock();
            state.compactions.release(compaction);
            core.work.notify_all();
            core.progress.notify_all();
            state
        };
        let run = || {
            let started = core.env.now();
            let narrowed = untouched::skip(compaction);
            CompactionJob { core, compaction: narrowed.as_ref().unwrap_or(compaction), started }.run()
        };

        let result = report_panic(
            || core.run_job("a compaction", run),
            |_| {
                let _state = release();
            },
        );

        (release(), result)
    }

    /// Runs the compaction and emits its begin and end events.
    fn run(&self) -> Result<()> {
        let CompactionJob { core, compaction, started } = *self;
        let job = core.events.next_job();
        core.events.notify(|| Event::CompactionBegun {
            job,
            keyspace: compaction.tree.name.clone(),
            reason: compaction.reason,
            levels: compaction.inputs.iter().map(|(level, _)| *level).collect(),
            output_level: compaction.output_level,
            tables: compaction.inputs().count(),
            bytes: compaction.inputs().map(|(_, table)| table.info().file_bytes).sum(),
        });

        let compacted = self.work();
        planted!("event_end_forgotten" => if compaction.work != Work::Rewrite {
            return compacted.map(|_| ());
        });
        core.events.notify(|| {
            let CompactionIo { bytes_read, bytes_written } = compacted.as_ref().copied().unwrap_or_default();
            let duration = core.env.now().since(started);
            let error = compacted.as_ref().err().cloned();
            Event::CompactionEnded { job, bytes_read, bytes_written, duration, error }
        });
        compacted.map(|_| ())
    }

    fn work(&self) -> Result<CompactionIo> {
        let CompactionJob { core, compaction, .. } = *self;
        let Compaction { tree, output_level, work, .. } = compaction;
        let from = compaction.inputs().next().map(|(level, _)| level);
        let tables = compaction.inputs().count();
        let span = logging::debug_span!("compaction", keyspace = tree.name, from, to = output_level, tables, ?work);
        let _entered = span.entered();

        match work {
            Work::Rewrite => self.rewrite_around_corruption(),
            Work::Move => {
                let moved =
                    compaction.inputs().map(|(_, table)| (compaction.output_level, Arc::clone(table))).collect();
                if core.install(self.change(moved), |_| {})? {
                    hooks::reached("lsm.compaction_move");
                    core.counters.compaction_moves.add(1);
                }
                Ok(CompactionIo::default())
            }
            Work::Drop => {
                let dropped: Vec<_> = compaction.inputs().map(|(_, table)| Arc::clone(table)).collect();
                if core.install(self.change(Vec::new()), |state| state.obsolete.extend(dropped))? {
                    hooks::reached("lsm.compaction_drop");
                    core.counters.compaction_drops.add(tables as u64);
                }
                Ok(CompactionIo::default())
            }
        }
    }

    /// Returns the change that replaces the inputs with `added`.
    fn change(&self, added: Vec<(usize, Arc<Table>)>) -> Change {
        let compaction = self.compaction;
        let removed = compaction.inputs().map(|(level, table)| (level, table.info().file_no)).collect();
        let tree = Arc::clone(&compaction.tree);
        let values = Vec::new();
        Change { tree, removed, added, values, flushed: Vec::new(), filtered_after: None, ingested: None }
    }

    /// Rewrites the inputs, and starts over whenever one of them turns out to be corrupt.
    fn rewrite_around_corruption(&self) -> Result<CompactionIo> {
        let CompactionJob { core, compaction, .. } = *self;
        let mut surveys = Surveys::default();
        // A table with lost ranges is always flagged.
        let is_suspect =
            |table: &Table| table.lost().is_empty() && table.corruption.get().is_some_and(Error::is_corruption);
        for (_, table) in compaction.inputs().filter(|(_, table)| is_suspect(table)) {
            surveys.add(core, table)?;
        }

        loop {
            let error = match self.rewrite(Losses::merge_inputs(core, compaction, &surveys)?) {
                Err(error) if error.is_corruption() => error,
                result => return result,
            };
            match compaction.inputs().find(|(_, table)| error.damaged_file() == Some(table.path())) {
                Some((_, table)) => surveys.add(core, table)?,
                None => return Err(error),
            }
        }
    }

    fn rewrite(&self, inputs: MergedInputs) -> Result<CompactionIo> {
        let CompactionJob { core, compaction, started } = *self;
        let mut outputs = Outputs::new(core, compaction);
        let written = outputs.write(inputs);

        let Outputs { finished, numbers, is_cold, values, .. } = outputs;
        let filtered_after = match written {
            Ok(filtered_after) => filtered_after,
            Err(error) => {
                drop(finished);
                if let Some(first) = numbers.first()
                    && !is_cold
                    && core.space.is_full()
                {
                    core.space.reserve.take_back(&table_path(&core.dir, *first));
                }
                core.remove_unused_files(&[values.abandon(), numbers].concat());
                return Err(error);
            }
        };

        let values = values.into_files();
        let bytes: u64 = finished.iter().map(|table| table.info().file_bytes).sum::<u64>()
            + values.iter().map(|file| file.info().file_bytes).sum::<u64>();
        let read: u64 = compaction.inputs().map(|(_, table)| table.info().file_bytes).sum();
        let added = finished.into_iter().map(|table| (compaction.output_level, table)).collect();
        let obsolete: Vec<_> = compaction.inputs().map(|(_, table)| Arc::clone(table)).collect();

        planted!("cold_tables_removed_early" => {
            for table in obsolete.iter().filter(|table| table.info().is_cold) {
                let _ = core.env.disk().remove(table.path());
            }
        });

        // A failed install may still have reached the MANIFEST, so keep both the inputs and the outputs in that case.
        let change = Change { values, filtered_after, ..self.change(added) };
        if !core.install(change, |state| state.obsolete.extend(obsolete))? {
            return Ok(CompactionIo::default());
        }

        core.counters.compactions.add(1);
        core.counters.compaction_bytes_read.add(read);
        core.counters.compaction_bytes_written.add(bytes);
        let above = compaction.inputs().filter(|(level, _)| *level != compaction.output_level);
        let from_above = above.map(|(_, table)| table.info().file_bytes).sum();
        core.counters.levels[compaction.output_level].rewritten(from_above, read, bytes);
        core.timings.end(&core.env, Timed::Compaction, Some(started));
        hooks::reached("lsm.compaction");
        if is_cold {
            hooks::reached("lsm.cold_written");
        } else if compaction.inputs().any(|(_, table)| table.info().is_cold) {
            hooks::reached("lsm.cold_left");
        }
        Ok(CompactionIo { bytes_read: read, bytes_written: bytes })
    }
}

/// Writes a compaction's output tables.
struct Outputs<'a> {
    core: &'a Core,
    compaction: &'a Compaction,
    options: Arc<Options>,
    /// True if the tables go to the cold directory.
    is_cold: bool,
    builder: Option<TableBuilder>,
    /// The first key of the current table.
    first_key: Vec<u8>,
    /// The last key written.
    last_key: Vec<u8>,
    /// Range tombstones not yet written to an output table.
    fragments: Fragments,
    /// Lost ranges not yet written to an output table.
    lost: Vec<LostRange>,
    /// Writes large values to blob files.
    values: Separator<'a>,
    finished: Vec<Arc<Table>>,
    numbers: Vec<u64>,
    throttle: LimitedWrites,
    /// Number of tables in the next level that end before the last key.
    grandparents_passed: usize,
    /// Estimates how much older data the current table shadows.
    shadowed: ShadowedBytes<'a>,
    /// Target file size for output tables.
    table_bytes: u64,
    /// Builder memory usage at which the current table is finished early.
    builder_bytes_max: u64,
    /// The block cache size at which the outputs stop warming it.
    cache_bytes_max: u64,
    /// Upcoming tables that force an output boundary: the skipped tables or, for a splitting compaction, the level
    /// below.
    split_points: &'a [Arc<Table>],
}

/// Returns the blob files whose live values `compaction` should relocate.
fn files_to_collect(core: &Core, compaction: &Compaction, options: &Options) -> SortedSet<u64> {
    let urgency = compaction.urgency.unwrap_or(GcThreshold::Eager { key_id: core.key_id() });
    let default_limit = compaction.input_bytes().max(options.table_bytes).saturating_mul(MOVED_TABLES_MAX);
    let room = core.room();
    // A relocated value exists twice until its old file is unreferenced, so earlier jobs may have used up some room.
    let excess_bytes = room.limit.map_or(0, |limit| core.used_disk_bytes().saturating_sub(limit.stall_bytes()));
    let bytes_max = default_limit.min(room.compaction_bytes.saturating_sub(compaction.input_bytes() + excess_bytes));

    let mut collected = SortedSet::new();
    let mut bytes = 0;
    for file in compaction.version.values().wanted(urgency) {
        if !can_relocate(compaction, file.file_no) {
            continue;
        }
        bytes += file.live_bytes;
        // Blob garbage collection must relocate at least one file to make progress.
        let is_needed = collected.is_empty() && compaction.inputs.len() == 1 && !compaction.splits;
        if bytes > bytes_max && !is_needed {
            break;
        }
        collected.insert(file.file_no);
    }
    collected
}

/// Returns whether `compaction` could move any values out of a blob file.
fn can_relocate(compaction: &Compaction, file_no: u64) -> bool {
    compaction.inputs().any(|(_, table)| compaction.version.values().can_relocate(table, file_no))
}

/// Returns the target size of the output tables.
fn output_table_bytes(core: &Core, compaction: &Compaction, options: &Options) -> u64 {
    let room = core.room();
    let mut bytes_max = options.table_bytes.min(room.file_bytes_max);
    let mut output_bytes = compaction.input_bytes();
    if compaction.is_sliced
        && let Some(slice_bytes) = slices::table_bytes(options, room)
    {
        // The garbage is an estimate, so err towards a larger output.
        let hidden_bytes = compaction.inputs().map(|(_, table)| table.hidden_bytes()).fold(0, u64::saturating_add);
        output_bytes = output_bytes.saturating_sub(hidden_bytes / 8 * 7);
        knobs::SLICE_BYTES.record(output_bytes > slice_bytes);
        let replaces_table = compaction.inputs().any(|(level, _)| level == compaction.output_level);
        bytes_max = if replaces_table { slice_bytes } else { slice_bytes.min(bytes_max) };
    }
    if room.limit.is_none() || output_bytes <= bytes_max {
        return bytes_max;
    }

    // Under a disk limit most compactions add a little to a single table. Split it evenly, because cutting it at the
    // maximum would leave another tiny table behind every time.
    output_bytes.div_ceil(output_bytes.div_ceil(bytes_max))
}

impl<'a> Outputs<'a> {
    fn new(core: &'a Core, compaction: &'a Compaction) -> Outputs<'a> {
        let first_key = Vec::new();
        let last_key = Vec::new();
        let finished = Vec::new();
        let numbers = Vec::new();
        let options = compaction.tree.options();
        let fragments = Fragments::default();
        let is_cold = options.is_cold(compaction.output_level, compaction.version.levels().len());
        let collected = files_to_collect(core, compaction, &options);
        let values = Separator::new(core, Arc::clone(&options), Arc::clone(compaction.version.values()), collected);
        let table_bytes = output_table_bytes(core, compaction, &options);
        Outputs {
            core,
            compaction,
            options,
            is_cold,
            builder: None,
            first_key,
            last_key,
            fragments,
            lost: Vec::new(),
            values,
            finished,
            numbers,
            throttle: LimitedWrites::new(Writer::Compaction),
            grandparents_passed: 0,
            shadowed: ShadowedBytes::under_outputs(compaction).precise(core.gauge.limit().is_some()),
            table_bytes,
            builder_bytes_max: core.budget().map_or(u64::MAX, Budget::builder_bytes),
            cache_bytes_max: core.cache_bytes_for_compaction(),
            split_points: match compaction.splits {
                true if compaction.is_sliced => slices::boundaries(&compaction.version),
                true => compaction.tables_below(),
                false => &compaction.skipped,
            },
        }
    }

    /// Writes and syncs all outputs. If the compaction filter changed or removed anything, returns the sequence number
    /// above which entries were filtered.
    fn write(&mut self, inputs: MergedInputs) -> Result<Option<SeqNum>> {
        let written = self.write_all(inputs).and_then(|filtered_after| self.values.finish().map(|()| filtered_after));
        // Close any unfinished table. The caller deletes it by file number.
        self.builder = None;
        let filtered_after = written?;

        self.core.sync_dir(self.is_cold)?;
        // Blob files stay in the main directory even if the tables are cold.
        if self.is_cold && !self.values.numbers().is_empty() {
            self.core.sync_dir(false)?;
        }
        Ok(filtered_after)
    }

    fn write_all(&mut self, (mut iter, losses): MergedInputs) -> Result<Option<SeqNum>> {
        let core = self.core;
        let compaction = self.compaction;
        let readers = core.readers();
        planted!("compaction_ignores_snapshots" => let readers = readers[readers.len() - 1..].to_vec());
        let ranges = self.ranges(&readers.iter().map(|at| at.seq).collect::<Vec<_>>());
        planted!("range_delete_ignores_snapshots" => let readers = match ranges {
            Some(_) => readers[readers.len() - 1..].to_vec(),
            None => readers,
        });
        let filter = self.options.compaction_filter.clone();
        let after = core.snapshots.newest();
        let filtering = filter.map(|filter| Filtering { filter, level: compaction.output_level, after });

        // Without merges there is no need to keep the memtables alive.
        let current = compaction.tree.merged_by().map(|_| compaction.tree.current());
        let merger = compaction.tree.merger();
        let values = Arc::clone(compaction.version.values());
        let below = BaseExpiryLookup::new(&compaction.version);
        let mut rewrite = Rewrite::new(readers, ranges, merger, filtering, values).between(
            |key, run| below.expiry(key, run),
            |key| current.as_ref().is_some_and(|current| compaction.has_newer(current, key)),
        );
        self.lost = losses.ranges();
        let mut entries_read = 0u64;
        let mut written = 0u64;
        iter.seek_to_first()?;

        while iter.valid() {
            entries_read += 1;
            if knobs::ENTRIES_BETWEEN_CHECKS.divides(entries_read) {
                core.check_running()?;
                hooks::yield_point();
                threads::share_cpu();
            }

            let key = iter.key();
            let bottom = || {
                planted!("compaction_drops_tombstone_early" => return true);
                compaction.is_bottom_for(key) && !losses.may_hold(key)
            };
            let tag = iter.tag();
            if !losses.hides(&iter, key, tag) {
                rewrite.add((key, tag, iter.value()), bottom, |entry| {
                    written += 1;
                    self.add(entry)
                })?;
            }
            iter.next()?;
        }

        let has_filtered = rewrite.finish(|entry| {
            written += 1;
            self.add(entry)
        })?;
        self.split_up_to(None)?;
        if !self.fragments.is_empty() || !self.lost.is_empty() {
            self.builder(&[])?;
        }

        self.finish_table(None)?;
        core.counters.compaction_entries_dropped.add(entries_read - written);
        Ok(has_filtered.then_some(after))
    }

    /// Writes an entry. Starts a new table if the key is new and the current table is large enough.
    fn add(&mut self, (key, tag, value): Read<'_>) -> Result<()> {
        let is_new_key = key != self.last_key.as_slice();
        planted!("compaction_splits_user_key" => let is_new_key = true);
        if is_new_key {
            self.cut_before(key)?;
            self.last_key.clear();
            self.last_key.extend_from_slice(key);
        }

        self.builder(key)?;
        let Outputs { core, finished, builder, values, throttle, shadowed, .. } = self;
        let builder = builder.as_mut().expect("created above");
        let before = values.bytes();
        let (key, tag, stored) = values.place((key, tag, value))?;
        let bytes = key.len() + stored.len();
        shadowed.note_entry(builder, (key, tag, stored));
        builder.add(key, tag, stored)?;
        let blob_bytes = values.bytes() - before;
        throttle.charge(core, bytes + blob_bytes as usize, || {
            let finished: u64 = finished.iter().map(|table| table.info().file_bytes).sum();
            finished + builder.estimated_bytes() + values.bytes()
        });
        Ok(())
    }

    /// Returns all range tombstones that apply to the inputs, and queues the inputs' surviving tombstones for output.
    fn ranges(&mut self, readers: &[SeqNum]) -> Option<RangeTombstones> {
        let compaction = self.compaction;
        let sets = || compaction.inputs().filter_map(|(_, table)| table.ranges());
        if readers.len() > 1 {
            self.shadowed.set_own_ranges(sets());
        }

        let input_tombstones = RangeTombstones::joined(sets().map(|set| &**set));
        let other_tombstones = compaction.other_range_tombstones();
        let Some(set) = input_tombstones else { return RangeTombstones::joined(other_tombstones.map(|set| &**set)) };
        let is_bottom = |low: &[u8], end: &[u8]| {
            planted!("range_tombstone_dropped_early" => return true);
            compaction.is_bottom_between(low, Edge::of_end(end))
        };
        self.fragments = Fragments::kept(&set, readers, is_bottom);
        if self.fragments.is_empty() {
            hooks::reached("lsm.range_tombstone_gone");
        }
        RangeTombstones::joined(other_tombstones.map(|set| &**set).chain([&set]))
    }

    fn builder(&mut self, key: &[u8]) -> Result<&mut TableBuilder> {
        if self.builder.is_none() {
            let core = self.core;
            let number = core.new_file_number();
            self.numbers.push(number);
            let options = table_options(&self.options, self.compaction.output_level);
            let path = table_path(core.table_dir(self.is_cold), number);
            let frees_space = self.finished.is_empty() && !self.is_cold && self.compaction.version.has_ranges();
            let mut builder = core.space.create_table(core, &path, number, options, frees_space)?;
            builder.set_keyspace(self.compaction.tree.id, &self.compaction.tree.name);
            builder.set_prefix_filter(core.prefix_filter(&self.compaction.tree));
            builder.warm(&core.cache, self.cache_bytes_max);
            let replaced = self.compaction.inputs().filter(|(level, _)| *level > 0).map(|(_, table)| table);
            core.memory.plan_index_below(
                core,
                &mut builder,
                unpartitioned_bytes(replaced),
                unpartitioned_bytes(&self.finished),
            );
            self.builder = Some(builder);
            self.first_key.clear();
            self.first_key.extend_from_slice(key);
        }
        Ok(self.builder.as_mut().expect("created above"))
    }

    /// Finishes the current table before `key` if it has reached the target size or would overlap too much of the next
    /// level. Once half full, it is also cut at table boundaries in the next level, which makes it cheaper to compact
    /// later.
    fn cut_before(&mut self, key: &[u8]) -> Result<()> {
        if self.compaction.reason == CompactionReason::Small {
            // The picker has already bounded the output size. Splitting it could produce small tables that are merged
            // again forever.
            return Ok(());
        }

        self.split_up_to(Some(key))?;
        let crosses_boundary = self.crosses_boundary(key);
        let Some(builder) = &self.builder else { return Ok(()) };
        let bytes_max = if crosses_boundary { self.table_bytes / 2 } else { self.table_bytes };
        let is_large = builder.estimated_bytes() >= bytes_max || builder.memory_bytes() >= self.builder_bytes_max;
        if is_large || self.overlaps_too_much(builder, key) {
            self.finish_table(Some(key))?;
        }
        Ok(())
    }

    /// Cuts the output before each table in `split_points` that starts at or before `key`, or before all remaining ones
    /// if `key` is `None`.
    #[inline]
    fn split_up_to(&mut self, key: Option<&[u8]>) -> Result<()> {
        while let Some((below, rest)) = self.split_points.split_first() {
            let low = below.info().low();
            if key.is_some_and(|key| key < low) {
                break;
            }
            self.split_points = rest;

            // Start a table if this part of the key range has ranges but no entries.
            if self.fragments.has_before(low) || self.lost.iter().any(|lost| lost.begin.as_slice() < low) {
                self.builder(&[])?;
            }
            self.finish_table(Some(low))?;
        }
        Ok(())
    }

    /// Returns true if a table in the next level ends between the previous key and `key`.
    fn crosses_boundary(&mut self, key: &[u8]) -> bool {
        let tables =
            self.compaction.version.levels().get(self.compaction.output_level + 1).map_or(&[][..], Vec::as_slice);
        let before = self.grandparents_passed;
        self.grandparents_passed += tables[before..].iter().take_while(|table| !table.info().reaches(key)).count();
        self.grandparents_passed > before
    }

    fn overlaps_too_much(&self, builder: &TableBuilder, key: &[u8]) -> bool {
        if self.options.compaction_style == CompactionStyle::Tiered {
            return false;
        }
        if !knobs::ENTRIES_BETWEEN_OVERLAP_CHECKS.divides(builder.entries()) {
            return false;
        }
        let max = Compaction::grandparent_bytes_max(&self.options);
        let overlap_bytes = self.compaction.grandparent_bytes(&self.first_key, Edge::Through(key));
        knobs::GRANDPARENT_OVERLAP_MAX.record(overlap_bytes > max)
    }

    /// Finishes the current table, adding the range tombstones up to `next`, where the following table starts.
    fn finish_table(&mut self, next: Option<&[u8]>) -> Result<()> {
        let Some(mut builder) = self.builder.take() else { return Ok(()) };
        let core = self.core;
        let (before, is_cut) = self.fragments.take_before(next);
        planted!("range_tombstone_cut_short" => if is_cut { self.fragments.lose_first() });
        self.shadowed.note_ranges(&before);
        builder.add_ranges(before);
        builder.add_lost(LostRange::take_between(&mut self.lost, &[], next.unwrap_or_default()));
        self.shadowed.store_in(&mut builder);
        if is_cut {
            hooks::reached("lsm.range_tombstone_cut");
        }

        let written = TableInfo { is_cold: self.is_cold, ..core.finish_table(builder)? };
        let table = core.open_table(&written)?;
        assert_eq!(*table.info(), written, "the reopened table differs from the one written");
        table.unreadable_blobs.get_or_init(|| self.unreadable_blobs(&written));
        self.finished.push(Arc::new(table));
        Ok(())
    }

    /// Returns the blob files that `output` still refers to although this or an earlier compaction collected them.
    fn unreadable_blobs(&self, output: &TableInfo) -> Box<[u64]> {
        let sources = self.compaction.version.values();
        let corrupt = output.values.iter().map(|used| used.file_no).filter(|file_no| sources.is_corrupt(*file_no));
        corrupt.filter(|file_no| self.values.collects(*file_no) || !can_relocate(self.compaction, *file_no)).collect()
    }
}

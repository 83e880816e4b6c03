//! Flushes immutable memtables to L0 tables.
//!
//! A single thread flushes memtables oldest first, so the tables always hold a prefix of the commits.
//!
//! 1. The log is synced up to the memtable's end, because the MANIFEST must not refer to a position after the durable
//!    log.
//! 2. The table is written and synced, with a blob file if there are large values; then their directory entries are
//!    synced.
//! 3. One edit of the MANIFEST adds both files, the sequence number and the log position. Then readers switch to the
//!    new table.
//! 4. The log before that position is truncated.
//!
//! On a full disk, several memtables may be flushed into one table; see [`disk_full`](super::disk_full). Under a
//! disk limit, a memtable is flushed into one table per [slice](super::compaction::slices), and the edit adds them all.
//!
//! A failure up to step 2 changes nothing. The flush is retried with backoff, or immediately on request.

use super::compaction::{BaseExpiryLookup, LimitedWrites, Rewrite, ShadowedBytes, Writer, slices};
use super::flush_output::{FlushOutput, FlushPlan};
use super::state::{Change, Core, State};
use crate::base::Result;
use crate::base::concat_map::ConcatMap;
use crate::base::logging;
use crate::base::sorted_map::SortedSet;
use crate::lsm::config::events::Event;
use crate::lsm::config::knobs;
use crate::lsm::core::value_separation::Separator;
use crate::lsm::data::internal_iterator::{InternalIterator, MergingIterator};
use crate::lsm::data::ranges::{Fragments, RangeTombstones};
use crate::lsm::data::table::{Table, TableInfo};
use crate::lsm::files::file_names::table_path;
use crate::lsm::metrics::timings::Timed;
use crate::lsm::versions::tree::{ImmutableMemtable, Tree};
use aidb_env::planted;
use aidb_env::{Mono, hooks, threads};
use std::ops::RangeInclusive;
use std::sync::Arc;

impl Core {
    /// Flushes `keyspace`, or all keyspaces if it is `None`, and waits for that to finish.
    #[inline(never)]
    pub(in crate::lsm) fn flush_and_wait(&self, keyspace: Option<u32>) -> Result<()> {
        self.check_caller()?;
        self.check_running()?;

        self.run_as_leader(|leader| -> Result<()> {
            let non_empty: Vec<u32> = leader.memtables.with_entries(keyspace_range(keyspace)).collect();
            for keyspace in non_empty {
                leader.switch_memtable(self, keyspace)?;
            }
            Ok(())
        })?;

        self.chunks.release();
        self.wait_for_flushes(keyspace)
    }

    /// Waits until the memtables now queued in `keyspace`, or in all keyspaces if it is `None`, have been flushed.
    pub(in crate::lsm) fn wait_for_flushes(&self, keyspace: Option<u32>) -> Result<()> {
        let mut state = self.state.lock();
        let newest =
            state.trees.range(keyspace_range(keyspace)).filter_map(|(_, tree_state)| tree_state.immutables.back());
        let Some(target) = newest.map(|full| full.end).max() else { return Ok(()) };
        let oldest = |state: &State| match keyspace {
            Some(keyspace) => Some(state.trees.get(&keyspace)?.immutables.front()?.end),
            None => state.index.next_flush().map(|(end, _)| end),
        };

        // The cause of an earlier failure may be gone, so clear it and try again.
        state.flush_error = None;
        self.work.notify_all();
        while oldest(&state).is_some_and(|end| end <= target) {
            if let Some(error) = state.poisoned.as_ref().or(state.flush_error.as_ref()) {
                return Err(error.clone());
            }
            self.check_open()?;
            self.progress.wait(&mut state);
        }
        Ok(())
    }

    /// Frees the part of the WAL that a flush has made redundant.
    fn release_log(&self) -> Result<()> {
        self.truncate_log()?;
        self.space.flushed(&self.log);
        if !self.room().keeps_spare_segments() {
            self.log.release_space();
        }
        Ok(())
    }
}

/// A running flush.
pub(super) struct FlushJob<'a> {
    core: &'a Core,
    tree: &'a Arc<Tree>,
    /// The memtables to flush, oldest first.
    full: &'a [Arc<ImmutableMemtable>],
    entries: u64,
    started: Mono,
}

impl FlushJob<'_> {
    /// Flushes `full`, which must be the oldest memtables in `tree`.
    pub(super) fn run(core: &Core, tree: &Arc<Tree>, full: Vec<Arc<ImmutableMemtable>>) -> Result<()> {
        assert!(full.iter().all(|full| !full.memtable.is_empty()), "an empty memtable was queued for its flush");
        let started = core.env.now();
        let job = core.events.next_job();
        let entries: u64 = full.iter().map(|full| full.memtable.len() as u64).sum();

        core.events.notify(|| Event::FlushBegun { job, keyspace: tree.name.clone(), entries });
        let flushed = FlushJob { core, tree, full: &full, entries, started }.flush_to_table();
        // Writers are already filling another memtable, so free these before the slow truncation.
        drop(full);
        let flushed = flushed.and_then(|bytes| if bytes == 0 { Ok(0) } else { core.release_log().map(|()| bytes) });
        core.events.notify(|| {
            let bytes_written = flushed.as_ref().copied().unwrap_or(0);
            let duration = core.env.now().since(started);
            Event::FlushEnded { job, bytes_written, duration, error: flushed.as_ref().err().cloned() }
        });
        flushed.map(|_| ())
    }

    /// Returns the number of bytes written, or 0 if the keyspace was dropped during the flush.
    fn flush_to_table(&self) -> Result<u64> {
        let FlushJob { core, tree, full, entries, started } = *self;
        let end = full.last().expect("a flush has at least one memtable").end;
        let _span =
            logging::debug_span!("flush", keyspace = tree.name, entries, table = tracing::field::Empty).entered();

        planted!("wal_deleted_before_flush_installed" => {
            core.check_log_result(core.log.sync_to(end.lsn))?;
            core.check_log_result(core.log.truncate_before(end.lsn))?;
        });
        core.sync_commits(end.lsn)?;
        assert!(end.seq <= core.readable(), "only readable commits are flushed");
        if full.len() > 1 {
            hooks::reached("lsm.flush_together");
        }

        planted!("immutable_dropped_before_install" => {
            let mut state = core.state.lock();
            if let Some(changed) = state.trees.get_mut(&tree.id) {
                changed.immutables.retain(|queued| !full.iter().any(|full| Arc::ptr_eq(queued, full)));
            }
            core.publish(&mut state, tree.id);
        });

        let number = core.new_file_number();
        tracing::Span::current().record("table", number);
        let mut values = Separator::new(core, tree.options(), Arc::default(), SortedSet::new());
        let mut numbers = vec![number];
        let added = match self.write_files(&mut numbers, &mut values) {
            Ok(added) => added,
            Err(error) => {
                if !core.options.wal && core.space.is_full() {
                    // The table may have overwritten the reserve (the ballast file for a full disk). Reclaim it rather
                    // than deleting it, or the caller's own log would consume the space.
                    core.space.reserve.take_back(&table_path(&core.dir, number));
                }
                core.remove_unused_files(&[values.abandon(), numbers].concat());
                return Err(error);
            }
        };

        let values = values.into_files();
        let bytes = added.iter().map(|(_, table)| table.info().file_bytes).sum::<u64>()
            + values.iter().map(|file| file.info().file_bytes).sum::<u64>();
        let change = Change {
            tree: Arc::clone(tree),
            removed: Vec::new(),
            added,
            values,
            flushed: full.to_vec(),
            filtered_after: None,
            ingested: None,
        };

        let installed = core.install(change, |_| {
            // Update the counters before waking any waiters, which may read them.
            core.counters.flushes.add(1);
            core.counters.flush_bytes.add(bytes);
            core.counters.levels[0].rewritten(bytes, bytes, bytes);
            core.timings.end(&core.env, Timed::Flush, Some(started));
        })?;
        if !installed {
            return Ok(0);
        }

        hooks::reached("lsm.flush");
        Ok(bytes)
    }

    /// Writes and syncs the tables and their blob files. Returns each table with its level.
    fn write_files(&self, numbers: &mut Vec<u64>, values: &mut Separator<'_>) -> Result<Vec<(usize, Arc<Table>)>> {
        let FlushJob { core, full, .. } = *self;
        let mut tables = Vec::new();
        for written in self.write_tables(numbers, values)? {
            let table = core.open_table(&written)?;
            assert_eq!(*table.info(), written, "the reopened table differs from the one written");
            assert!(full.iter().any(|full| written.seq_max <= full.end.seq), "a memtable holds entries past its end");
            tables.push((0, Arc::new(table)));
        }
        if tables.len() > 1 {
            hooks::reached("lsm.flush_sliced");
        }

        values.finish()?;
        core.sync_dir(false)?;
        Ok(tables)
    }

    fn write_tables(&self, numbers: &mut Vec<u64>, values: &mut Separator<'_>) -> Result<Vec<TableInfo>> {
        let FlushJob { core, tree, full, entries, .. } = *self;
        let readers = core.readers();
        let seqs: Vec<_> = readers.iter().map(|at| at.seq).collect();

        let sets: Vec<_> = full.iter().concat_map(|full| full.memtable.ranges()).collect();
        let ranges = RangeTombstones::joined(sets.iter().map(|set| &**set));
        let fragments =
            ranges.as_ref().map_or_else(Fragments::default, |set| Fragments::kept(set, &seqs, |_, _| false));

        let current = tree.current();
        let base_expiry = BaseExpiryLookup::new(&current.version);
        let mut rewrite = Rewrite::new(readers, ranges, tree.merger(), None, Arc::default())
            .between(|key, run| base_expiry.expiry(key, run), |key| current.is_in_memory(key, full));
        let mut shadowed = ShadowedBytes::under(&current.version, 0).precise(core.gauge.limit().is_some());
        if seqs.len() > 1 {
            shadowed.set_own_ranges(sets.iter());
        }

        // Without a WAL, even a small memtable can keep the caller from truncating its own log.
        let fits_reserve = || core.space.reserve.can_spare(full.iter().map(|full| full.memtable.bytes() as u64).sum());
        let frees_space = !sets.is_empty() || (!core.options.wal && core.space.is_full() && fits_reserve());
        // The ballast file only has room for one table.
        let is_sliced = slices::table_bytes(&tree.options(), core.room()).is_some() && !core.space.is_full();
        let boundaries = if is_sliced { slices::boundaries(&current.version) } else { &[] };
        let plan = FlushPlan { boundaries, fragments, shadowed, frees_space };
        let mut output = FlushOutput::create(core, tree, plan, numbers)?;

        let mut iter = match full {
            [only] => only.memtable.iter(),
            // The merging iterator expects the newest source first.
            _ => Box::new(MergingIterator::new(full.iter().rev().map(|full| full.memtable.iter()).collect())),
        };
        let mut entries_read = 0u64;
        let mut throttle = LimitedWrites::new(Writer::Flush);
        iter.seek_to_first()?;

        while iter.valid() {
            entries_read += 1;
            if knobs::ENTRIES_BETWEEN_CHECKS.divides(entries_read) {
                core.check_running()?;
                hooks::yield_point();
                threads::share_cpu();
            }
            let entry = (iter.key(), iter.tag(), iter.value());
            rewrite.add(entry, || false, |entry| output.add(values.place(entry)?))?;
            throttle.charge(core, iter.key().len() + iter.value().len(), || output.bytes() + values.bytes());
            iter.next()?;
        }

        rewrite.finish(|entry| output.add(values.place(entry)?))?;
        assert_eq!(entries_read, entries, "the flush saw every entry");
        output.finish()
    }
}

/// Returns the range containing only `keyspace`, or all keyspace IDs if it is `None`.
fn keyspace_range(keyspace: Option<u32>) -> RangeInclusive<u32> {
    keyspace.map_or(0..=u32::MAX, |keyspace| keyspace..=keyspace)
}

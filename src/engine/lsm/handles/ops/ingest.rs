//! Bulk loading. Sorted entries are written directly to tables, bypassing the WAL and memtable, and become visible
//! atomically.
//!
//! Runs on the caller's thread:
//!
//! 1. Write and sync the tables. Every entry has the sequence number 0, because the final numbers are not known yet.
//!    Writers and readers continue.
//! 2. Flush memtables that hold any of the keys, since reads search memtables first. Wait for running compactions and
//!    start no others, so that only flushes change the levels.
//! 3. As commit leader, flush any writes to these keys that arrived meanwhile. Append and sync a log record that
//!    reserves one sequence number per table. Then add all the tables to the MANIFEST in a single edit.
//!
//! - **Atomic:** a crash before that edit is durable leaves only orphan files and a no-op record. After that point,
//!   every entry survives.
//! - Each table goes to the deepest level that it can reach without overlapping another table, so data below it is
//!   older and no level above holds its keys. Only compactions move tables to cold levels. In level 0, its sequence
//!   number must not fall within another table's range, so memtables are flushed first.
//! - No other commit gets the same sequence numbers: the log contains them even if the tables are never installed.
//! - Nothing is logged after that record until the ingest's outcome is in the MANIFEST, written either by that edit or
//!   by the next open. Recovery can therefore detect a MANIFEST that lost the edit, instead of mistaking the tables for
//!   orphans.
//! - An ingest that runs out of space is refused at any step. If the log already has its record, the next commit first
//!   records in the MANIFEST that the ingest had no effect.

use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::base::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::base::{Error, Result, report_panic};
use crate::env::{Env, EnvCondvar};
use crate::log::{Append, FrameKind, Lsn};
use crate::lsm::core::commit::{CommitInfo, Leader};
use crate::lsm::core::compaction::SuspendedBy;
use crate::lsm::core::compaction::picker::table_options;
use crate::lsm::core::state::{Change, Core};
use crate::lsm::core::value_separation::Separator;
use crate::lsm::core::watch::WatchEnd;
use crate::lsm::data::batch::format::{NOWHERE, Operation, put_operation, record_header};
use crate::lsm::data::table::{Table, TableBuilder, TableInfo};
use crate::lsm::data::values::ValueFile;
use crate::lsm::handles::db::Engine;
use crate::lsm::handles::keyspace::Keyspace;
use crate::lsm::parts::file_names::table_path;
use crate::lsm::parts::knobs;
use crate::lsm::parts::options::Options;
use crate::lsm::versions::db_iter::Bounds;
use crate::lsm::versions::tree::Tree;
use crate::lsm::versions::version::Version;
use crate::planted;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl<E: Env> Engine<E> {
    /// Atomically bulk-loads entries, which must be in strictly ascending key order. This is the fastest way to load a
    /// lot of data.
    ///
    /// The entries are written directly to tables, bypassing the WAL. They become visible together and supersede all
    /// writes made before or during the call. Other writers only wait for the final step, which is short unless they
    /// write to the same keys.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// db.ingest((0..1000u32).map(|number| (number.to_be_bytes(), "value")))?;
    /// assert_eq!(db.get(7u32.to_be_bytes())?.unwrap(), b"value");
    /// assert!(db.ingest([("b", ""), ("a", "")]).is_err());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if a key does not follow the previous one, or if a key or
    /// value exceeds its limit: nothing has changed. Otherwise as [`Engine::write_opt`].
    ///
    /// # Durability
    /// Like [`Durability::Sync`](crate::Durability::Sync), the entries are durable once this method returns. A power
    /// loss before then leaves either all of them or none.
    pub fn ingest<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        entries: impl IntoIterator<Item = (K, V)>,
    ) -> Result<CommitInfo> {
        let core = self.core();
        ingest(core, &core.tree, entries.into_iter().map(Ok))
    }
}

impl<E: Env> Keyspace<E> {
    /// Like [`Engine::ingest`], into this keyspace.
    ///
    /// # Errors
    /// Same as [`Engine::ingest`]; [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the keyspace was dropped.
    pub fn ingest<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        entries: impl IntoIterator<Item = (K, V)>,
    ) -> Result<CommitInfo> {
        self.tree().check_unindexed()?;
        ingest(self.core(), self.tree(), entries.into_iter().map(Ok))
    }

    /// Like [`ingest`](Self::ingest), but changes nothing if one of `entries` is an error.
    pub(crate) fn try_ingest<K: AsRef<[u8]>>(
        &self,
        entries: &mut dyn Iterator<Item = Result<(K, Vec<u8>)>>,
    ) -> Result<CommitInfo> {
        ingest(self.core(), self.tree(), entries)
    }
}

/// Writes `entries` to tables, and installs them in `tree`.
fn ingest<E: Env, K: AsRef<[u8]>, V: AsRef<[u8]>>(
    core: &Core<E>,
    tree: &Arc<Tree<E>>,
    entries: impl Iterator<Item = Result<(K, V)>>,
) -> Result<CommitInfo> {
    core.check_caller()?;
    core.check_running()?;
    tree.check_not_dropped()?;

    let values = Separator::new(core, tree.options(), Arc::default(), Default::default());
    let mut writer =
        IngestWriter { core, tree, builder: None, last_key: None, values, tables: Vec::new(), numbers: Vec::new() };
    let written = writer.write(entries);
    let IngestWriter { builder, tables, mut numbers, values, .. } = writer;

    // Close any unfinished table, so that it can be removed by its number below.
    drop(builder);
    numbers.extend(values.numbers());
    let values = if written.is_ok() {
        values.into_files()
    } else {
        drop(values);
        Vec::new()
    };

    let (Some(first), Some(last)) = (tables.first(), tables.last()) else {
        core.remove_unused_files(&numbers);
        written?;
        return Ok(CommitInfo { seq: core.visible(), lsn: core.log.end() });
    };
    let bounds = Bounds::from_range(&(&first.info().smallest.0[..]..=&last.info().largest.0[..]));

    let ingest = Ingest { core, tree, bounds, values };
    let installed = match written {
        Ok(()) => ingest.install(tables),
        Err(error) => {
            drop(tables);
            Err(error)
        }
    };

    // After a failed write the MANIFEST may still refer to these files, so a poisoned engine keeps them.
    if installed.is_err() && core.check_running().is_ok() {
        core.remove_unused_files(&numbers);
    }
    installed
}

/// An ingest whose files have been written but not yet installed.
struct Ingest<'a, E: Env> {
    core: &'a Core<E>,
    tree: &'a Arc<Tree<E>>,
    /// The range of ingested keys.
    bounds: Bounds,
    /// The blob files that its tables refer to.
    values: Vec<Arc<ValueFile<E>>>,
}

impl<E: Env> Ingest<'_, E> {
    /// Makes `tables` visible, retrying until it succeeds or hits an error.
    #[inline(never)]
    fn install(&self, mut tables: Vec<Table<E>>) -> Result<CommitInfo> {
        loop {
            tables = match self.try_install(tables)? {
                Attempt::Retry(tables) => tables,
                Attempt::NoRoom(tables) => {
                    self.wait_for_flush_room()?;
                    tables
                }
                Attempt::Done(info) => {
                    self.core.env.reached("lsm.ingest");
                    return Ok(info);
                }
            };
        }
    }

    fn try_install(&self, tables: Vec<Table<E>>) -> Result<Attempt<E>> {
        let core = self.core;
        self.flush_overlap()?;
        core.env.race_point();

        core.suspend_compactions(SuspendedBy::Ingest)?;
        let resume = || {
            let _state = core.resume_compactions();
        };
        let install = || core.run_as_leader(|leader| self.install_as_leader(leader, tables));
        let attempt = report_panic(install, |_| resume());
        resume();
        attempt
    }

    /// Flushes the memtables if they overlap the ingested range.
    fn flush_overlap(&self) -> Result<()> {
        planted!(self.core.env, "ingest_over_memtable" => return Ok(()));
        if self.tree.current().memtables_overlap(&self.bounds) {
            self.core.flush_and_wait(Some(self.tree.id))?;
        }
        Ok(())
    }

    /// Waits until the keyspace can flush another memtable. Compactions must keep running meanwhile, because other
    /// writers may have filled level 0.
    fn wait_for_flush_room(&self) -> Result<()> {
        let Ingest { core, tree, .. } = *self;
        let mut state = core.state.lock();
        while state.trees.contains_key(&tree.id) && !core.has_room(&state, tree.id) {
            core.check_open()?;
            let failures = [&state.poisoned, &state.flush_error, state.compaction_failure(tree.id)];
            if let Some(error) = failures.into_iter().flatten().find(|error| !error.is_repairable()) {
                return Err(error.clone());
            }

            core.progress.wait(&mut state);
            planted!(core.env, "ingests_wake_each_other" => break);
        }
        Ok(())
    }

    /// Installs the tables. Runs as the commit leader, with compactions suspended.
    fn install_as_leader(&self, leader: &mut Leader<E>, tables: Vec<Table<E>>) -> Result<Attempt<E>> {
        let Ingest { core, tree, .. } = *self;
        core.check_running()?;
        tree.check_not_dropped()?;

        let mut current = tree.current();
        let in_l0 = tables.iter().any(|table| lowest_level(&current.version, table.info(), &core.options) == 0);
        let needs_flush = current.has_memtables() && (in_l0 || current.memtables_overlap(&self.bounds));
        planted!(core.env, "ingest_checked_early" => let needs_flush = false);
        planted!(core.env, "ingest_over_memtable" => let needs_flush = false);
        if needs_flush {
            if !core.has_room(&core.state.lock(), tree.id) {
                return Ok(Attempt::NoRoom(tables));
            }
            if leader.memtables.has_entries(tree.id) {
                leader.switch_memtable(core, tree.id)?;
            }
            core.wait_for_flushes(Some(tree.id))?;
            current = tree.current();
        }

        if core.state.lock().compactions.is_running() {
            // A stalled writer needed a compaction. Its outputs may go where these tables would, so retry.
            return Ok(Attempt::Retry(tables));
        }

        // Each table takes one sequence number.
        let before = leader.last_seq();
        let count = tables.len() as u64;
        let seq = SeqNum(before.0 + count);
        if seq >= SeqNum::MAX {
            return Err(Error::invalid_argument("sequence numbers are exhausted"));
        }
        leader.resolve_last_ingest(core)?;
        let end = self.append_noop_record(SeqNum(before.0 + 1), count)?;
        leader.begin_ingest(&core.env, seq);

        // Reuse the version from the memtable check. Tables flushed since then are older and share no keys with these.
        let place = |(number, table): (u64, Table<E>)| {
            let level = lowest_level(&current.version, table.info(), &core.options);
            (level, Arc::new(table.with_seq(SeqNum(before.0 + number))))
        };
        let change = Change {
            tree: Arc::clone(tree),
            removed: Vec::new(),
            added: (1..).zip(tables).map(place).collect(),
            values: self.values.clone(),
            flushed: Vec::new(),
            filtered_after: None,
            ingested: Some(seq),
        };

        tree.dead.announce(seq);
        tree.dead.forget();
        planted!(core.env, "ingest_seen_early" => self.publish(seq));

        // Advance the visible sequence number once the tables are in place, but before another thread can lock the
        // MANIFEST and read both.
        let installed = self.sync_log(end).and_then(|()| core.install(change, |_| self.publish(seq)));
        // The sequence numbers are consumed even if the tables were not installed.
        self.publish(seq);
        if !installed? {
            return Err(Error::invalid_argument("the keyspace was dropped"));
        }

        core.watches.end(tree.id, &self.bounds, &WatchEnd::Lagged);
        leader.settle_ingest();
        Ok(Attempt::Done(CommitInfo { seq, lsn: end }))
    }

    fn sync_log(&self, end: Lsn) -> Result<()> {
        planted!(self.core.env, "ingest_log_not_synced" => return Ok(()));
        self.core.check_log_result(self.core.log.sync_to(end))
    }

    /// Lets readers see the ingested tables up to `seq`, once the super-version has them.
    fn publish(&self, seq: SeqNum) {
        self.tree.has_ingested();
        self.core.visible.store(seq.0, Ordering::Release);
    }

    /// Appends a record with `count` no-ops, and returns its end position.
    fn append_noop_record(&self, first: SeqNum, count: u64) -> Result<Lsn> {
        let core = self.core;
        if !core.options.wal {
            // Without a WAL, there is no replay that could reassign these sequence numbers.
            return Ok(core.log.end());
        }

        let count = u32::try_from(count)
            .map_err(|_| Error::invalid_argument("too many tables in one ingest (the limit is about 4 billion)"))?;
        let mut operations = Vec::new();
        for _ in 0..count {
            put_operation(
                &mut operations,
                Operation { keyspace: NOWHERE, kind: ValueKind::Delete, key: &[], value: &[] },
            );
        }

        let header = record_header(first, count);
        let parts: &[&[u8]] = &[&header, &operations];
        let count = u16::try_from(count).unwrap_or(u16::MAX);
        let append = Append { kind: FrameKind::Data, count, first_id: Some(first.0), tag: 0, parts };

        // Use a separate frame. If a rejected record stayed in the log, the next commit would reuse its sequence
        // numbers.
        Ok(core.check_log_result(core.log.append_alone(&append))?.end)
    }
}

/// The outcome of an attempt to install the tables.
enum Attempt<E: Env> {
    /// Retry immediately.
    Retry(Vec<Table<E>>),
    /// There was no room for a flush. Retry once there is.
    NoRoom(Vec<Table<E>>),
    Done(CommitInfo),
}

/// Returns the deepest non-cold level that a table can go to without overlapping anything in or above that level. Falls
/// back to level 0.
fn lowest_level<E: Env>(version: &Version<E>, info: &TableInfo, options: &Options) -> usize {
    let (top, below) = version.levels().split_first().expect("there are levels");
    if top.iter().any(|table| info.meets(table.info())) {
        return 0;
    }
    let is_free = |level: &usize| version.overlapping(*level, info.low(), info.high()).is_empty();
    let is_hot = |level: &usize| !options.is_cold(*level, version.levels().len());
    (1..=below.len()).take_while(is_hot).take_while(is_free).last().unwrap_or(0)
}

/// Writes the tables for an ingest.
struct IngestWriter<'a, E: Env> {
    core: &'a Core<E>,
    tree: &'a Tree<E>,
    builder: Option<TableBuilder<E>>,
    last_key: Option<Vec<u8>>,
    /// Writes large values to blob files.
    values: Separator<'a, E>,
    tables: Vec<Table<E>>,
    numbers: Vec<u64>,
}

impl<E: Env> IngestWriter<'_, E> {
    /// Durably writes `entries` to tables and blob files.
    fn write<K: AsRef<[u8]>, V: AsRef<[u8]>>(&mut self, entries: impl Iterator<Item = Result<(K, V)>>) -> Result<()> {
        let options = self.tree.options();
        let builder_bytes_max = self.core.budget().map_or(u64::MAX, |budget| budget.builder_bytes());
        for (at, entry) in entries.enumerate() {
            let (key, value) = entry?;
            let key = key.as_ref();
            let value = value.as_ref();
            self.check(key, value)?;
            if knobs::ENTRIES_BETWEEN_CHECKS.divides(&self.core.env, at as u64) {
                self.core.check_running()?;
                self.core.env.yield_point();
            }

            let is_full = |builder: &TableBuilder<E>| {
                builder.estimated_bytes() >= options.table_bytes || builder.memory_bytes() >= builder_bytes_max
            };
            if self.builder.as_ref().is_some_and(is_full) {
                self.finish_table()?;
            }

            self.builder()?;
            let (key, tag, value) = self.values.place((key, Tag::new(SeqNum(0), ValueKind::Put), value))?;
            self.builder.as_mut().expect("created above").add(key, tag, value)?;
            let last = self.last_key.get_or_insert_default();
            last.clear();
            last.extend_from_slice(key);
        }

        self.finish_table()?;
        self.values.finish()?;
        self.core.sync_dir(false)
    }

    fn check(&self, key: &[u8], value: &[u8]) -> Result<()> {
        if key.len() > KEY_BYTES_MAX || value.len() > VALUE_BYTES_MAX {
            let key = key.len();
            let value = value.len();
            return Err(Error::invalid_argument(format_args!(
                "size limit exceeded: a key of {key} bytes (at most {KEY_BYTES_MAX}) with a value of {value} \
                 bytes (at most {VALUE_BYTES_MAX})"
            )));
        }

        match &self.last_key {
            Some(last) if last.as_slice() >= key => Err(Error::invalid_argument(format_args!(
                "ingested keys must be in ascending order: {:?} follows {:?}",
                key.escape_ascii().to_string(),
                last.escape_ascii().to_string()
            ))),
            _ => Ok(()),
        }
    }

    fn builder(&mut self) -> Result<&mut TableBuilder<E>> {
        if self.builder.is_none() {
            let core = self.core;
            let tree = self.tree;
            let number = core.new_file_number();
            self.numbers.push(number);
            // Use the options of the last level, because most ingested tables go there.
            let options = table_options(&tree.options(), core.options.levels_max - 1);
            let mut builder = TableBuilder::create(&core.env, &table_path(&core.dir, number), number, options)?;
            builder.set_keyspace(tree.id, &tree.name);
            builder.set_prefix_filter(core.prefix_filter(tree));
            builder.set_ingested_after(core.visible());
            let unpartitioned = self.tables.iter().filter(|table| !table.is_partitioned());
            core.memory.plan_index_below(core, &mut builder, 0, unpartitioned.map(Table::pinned_bytes).sum());
            self.builder = Some(builder);
        }
        Ok(self.builder.as_mut().expect("created above"))
    }

    #[inline(never)]
    fn finish_table(&mut self) -> Result<()> {
        let Some(builder) = self.builder.take() else { return Ok(()) };
        let written = self.core.finish_table(builder)?;
        let table = self.core.open_table(&written)?;
        assert_eq!(*table.info(), written, "the reopened table differs from the one written");
        self.tables.push(table);
        Ok(())
    }
}

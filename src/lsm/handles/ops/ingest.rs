//! Sorted ingest: writes entries in key order straight into tables, without log and memtable. All entries become visible at once.
//!
//! Runs on the caller's thread:
//!
//! 1. Write and sync the tables. Every entry has the sequence number 0, because the final numbers are not known yet. Writers and readers
//!    continue.
//! 2. Flush memtables that hold any of the keys, since reads search memtables first. Wait for running compactions and start no others, so
//!    that only flushes change the levels.
//! 3. As commit leader, flush writes to these keys that arrived meanwhile. Append a log record that uses up one sequence number for each
//!    table, and sync it. Then name the tables in the MANIFEST, with these numbers, in one edit.
//!
//! - **Atomic:** before that edit is durable, a crash leaves only orphans and a record without effect. Afterwards all entries are there.
//! - Each table goes to the lowest level down to which no other table overlaps it. Data below it is older, and no level above holds its
//!   keys. Only compactions move tables to levels of the cold directory. In level 0 the table must not lie between the sequence numbers of
//!   another table, so memtables are flushed first.
//! - No other commit gets the same sequence numbers: the log contains them even if the tables are never installed.
//! - The log continues behind that record only once the MANIFEST records the outcome of the ingest. That edit records it, or the next
//!   opening does. A MANIFEST that lost the edit is detected this way, and the tables are not mistaken for orphans.
//! - An ingest that runs out of space is refused at any step. If the log already has its record, the next commit first records in the
//!   MANIFEST that the ingest had no effect.

use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::base::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::base::{Error, Result, report_panic};
use crate::env::{Env, EnvCondvar, MutexGuard};
use crate::log::{Append, FrameKind, Lsn};
use crate::lsm::core::commit::CommitInfo;
use crate::lsm::core::commit::Leader;
use crate::lsm::core::compaction::picker::table_options;
use crate::lsm::core::separate::Separator;
use crate::lsm::core::state::{Change, Core, State};
use crate::lsm::data::batch::format::{NOWHERE, Operation, put_operation, record_header};
use crate::lsm::data::manifest::format::VersionEdit;
use crate::lsm::data::table::{Table, TableBuilder, TableInfo};
use crate::lsm::data::values::ValueFile;
use crate::lsm::handles::db::Engine;
use crate::lsm::handles::keyspace::Keyspace;
use crate::lsm::parts::file_names::table_path;
use crate::lsm::parts::options::Options;
use crate::lsm::versions::db_iter::Bounds;
use crate::lsm::versions::tree::Tree;
use crate::lsm::versions::version::Version;
use crate::planted;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl<E: Env> Engine<E> {
    /// Sets keys to values in strictly ascending key order, all at once: the fast way to load much data.
    ///
    /// The entries go straight into tables, without the log. They become visible together. They are then newer than all writes before this
    /// call and during it. Writers wait only for the last step, which is short unless they write to the same keys.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// db.ingest((0..1000u32).map(|number| (number.to_be_bytes(), "value")))?;
    /// assert_eq!(db.get(7u32.to_be_bytes())?.unwrap(), b"value");
    /// assert!(db.ingest([("b", ""), ("a", "")]).is_err());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if a key does not follow the previous one, or if a key or value exceeds its
    /// [limit](crate::base::limits): nothing has changed. Otherwise as [`Engine::write_opt`].
    ///
    /// # Durability
    /// As [`Durability::Sync`](crate::Durability::Sync): the entries survive a power loss once this method returns. After an earlier power
    /// loss either all of them are there or none.
    pub fn ingest<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        entries: impl IntoIterator<Item = (K, V)>,
    ) -> Result<CommitInfo> {
        let core = self.core();
        core.ingest(&core.tree, entries)
    }
}

impl<E: Env> Keyspace<E> {
    /// As [`Engine::ingest`], into this keyspace.
    ///
    /// # Errors
    /// As [`Engine::ingest`]; [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the keyspace was dropped.
    pub fn ingest<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        entries: impl IntoIterator<Item = (K, V)>,
    ) -> Result<CommitInfo> {
        self.core().ingest(self.tree(), entries)
    }
}

impl<E: Env> Core<E> {
    fn ingest<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        tree: &Arc<Tree<E>>,
        entries: impl IntoIterator<Item = (K, V)>,
    ) -> Result<CommitInfo> {
        self.check_caller()?;
        self.check_running()?;
        tree.check_there()?;
        let values = Separator::new(self, tree.options(), Arc::default(), Default::default());
        let tables = Vec::new();
        let numbers = Vec::new();
        let mut staged = Staged { core: self, tree, builder: None, last_key: None, values, tables, numbers };
        let written = staged.write(entries).and_then(|()| staged.values.finish()).and_then(|()| self.sync_dir(false));
        let Staged { builder, tables, mut numbers, values, .. } = staged;

        // Dropping the builder removes an unfinished file along with its number.
        drop(builder);
        numbers.extend(values.numbers());
        let values = match &written {
            Ok(()) => values.into_files(),
            Err(_) => {
                drop(values);
                Vec::new()
            }
        };

        let (Some(first), Some(last)) = (tables.first(), tables.last()) else {
            self.remove_unused_files(&numbers);
            return written.map(|()| CommitInfo { seq: self.visible(), lsn: self.log.end() });
        };
        let bounds = Bounds::from_range(&(&first.info().smallest.0[..]..=&last.info().largest.0[..]));
        let mut step = written.map(|()| Step::Again(tables));

        loop {
            step = match step {
                Ok(Step::Again(tables)) => self.try_install(tree, &bounds, (tables, &values)),
                Ok(Step::NoRoom(tables)) => self.wait_for_flush_room(tree).map(|()| Step::Again(tables)),
                Ok(Step::Done(info)) => {
                    self.env.reached("lsm.ingest");
                    return Ok(info);
                }
                Err(error) => {
                    // After a failed write the MANIFEST may still name these files, so keep them.
                    if self.check_running().is_ok() {
                        self.remove_unused_files(&numbers);
                    }
                    return Err(error);
                }
            };
        }
    }

    #[inline(never)]
    fn try_install(&self, tree: &Arc<Tree<E>>, bounds: &Bounds, staged: Written<'_, E>) -> Result<Step<E>> {
        self.flush_overlap(tree, bounds)?;
        self.env.race_point();
        self.hold_off_for_ingest()?;
        let install = || self.run_as_leader(|leader| self.install_led(leader, tree, bounds, staged));
        let step = report_panic(install, |_| drop(self.let_compactions_on()));
        drop(self.let_compactions_on());
        step
    }

    /// Flushes the memtables of `tree` if they have keys within `bounds`.
    fn flush_overlap(&self, tree: &Tree<E>, bounds: &Bounds) -> Result<()> {
        planted!(self.env, "ingest_over_memtable" => return Ok(()));
        if tree.current().memtables_meet(bounds)? {
            self.flush_and_wait(Some(tree.id))?;
        }
        Ok(())
    }

    /// Waits until `tree` may flush another memtable. Compactions continue, because flushes of other writers may have filled level 0.
    fn wait_for_flush_room(&self, tree: &Tree<E>) -> Result<()> {
        let mut state = self.state.lock();
        while state.trees.contains_key(&tree.id) && !self.has_room(&state, tree.id) {
            self.check_open()?;
            let error = [&state.poisoned, &state.flush_error, state.compaction_failure(tree.id)]
                .into_iter()
                .flatten()
                .find(|error| !error.is_repairable());
            if let Some(error) = error {
                return Err(error.clone());
            }
            self.progress.wait(&mut state);
            planted!(self.env, "ingests_wake_each_other" => break);
        }
        Ok(())
    }

    /// Waits until no compaction runs. Until the ingest ends, compactions start only if a writer waits for one.
    fn hold_off_for_ingest(&self) -> Result<()> {
        let mut state = self.state.lock();
        while state.manual || state.ingesting {
            self.check_open()?;
            self.progress.wait(&mut state);
        }
        self.check_open()?;
        state.ingesting = true;
        while state.compacting > 0 {
            self.progress.wait(&mut state);
        }
        Ok(())
    }

    fn let_compactions_on(&self) -> MutexGuard<'_, E, State<E>> {
        let mut state = self.state.lock();
        state.ingesting = false;
        self.work.notify_all();
        self.progress.notify_all();
        state
    }

    /// Makes the tables visible. The leader calls this while no compaction starts.
    fn install_led(
        &self,
        leader: &mut Leader<E>,
        tree: &Arc<Tree<E>>,
        bounds: &Bounds,
        (tables, values): Written<'_, E>,
    ) -> Result<Step<E>> {
        self.check_running()?;
        tree.check_there()?;
        let mut current = tree.current();
        let in_top = tables.iter().any(|table| lowest_level(&current.version, table.info(), &self.options) == 0);
        let in_memory = current.has_memtables() && (in_top || current.memtables_meet(bounds)?);
        planted!(self.env, "ingest_checked_early" => let in_memory = false);
        planted!(self.env, "ingest_over_memtable" => let in_memory = false);

        if in_memory {
            if !self.has_room(&self.state.lock(), tree.id) {
                return Ok(Step::NoRoom(tables));
            }
            let writing = leader.trees.get(&tree.id);
            if writing.is_some_and(|writing| !writing.memtable.entries.is_empty()) {
                self.switch_memtable(leader, tree.id)?;
            }
            self.wait_for_flushes(Some(tree.id))?;
            current = tree.current();
        }

        if self.state.lock().compacting > 0 {
            // A stalled writer needed a compaction. Its outputs may go where these tables would, so retry.
            return Ok(Step::Again(tables));
        }

        let before = leader.last_seq;
        let count = tables.len() as u64;
        if before.0 + count >= SeqNum::MAX.0 {
            return Err(Error::invalid_argument("sequence numbers are used up"));
        }

        self.resolve_last_ingest(leader)?;
        let end = self.append_nothing(SeqNum(before.0 + 1), count)?;
        let seq = SeqNum(before.0 + count);
        let show = || self.show_ingested(tree, seq);
        leader.is_settled = false;
        self.use_numbers(leader, seq);

        // Use the version from the time of the memtable check. Tables flushed since then are older than these and share no key.
        let place = |(number, table): (u64, Table<E>)| {
            let level = lowest_level(&current.version, table.info(), &self.options);
            (level, Arc::new(table.with_seq(SeqNum(before.0 + number))))
        };
        let added = (1..).zip(tables).map(place).collect();
        let change = Change {
            tree: Arc::clone(tree),
            removed: Vec::new(),
            added,
            values: values.to_vec(),
            flushed: Vec::new(),
            filtered_after: None,
            ingested: Some(seq),
        };

        tree.dead.announce(seq);
        tree.dead.forget();
        planted!(self.env, "ingest_seen_early" => show());
        // Advance the visible sequence number once the tables are in place, but before another thread can lock the MANIFEST and read both.
        let installed = self.sync_ingest(end).and_then(|()| self.install(change, |_| show()));
        show();
        leader.is_settled = matches!(installed, Ok(true));
        match installed? {
            true => Ok(Step::Done(CommitInfo { seq, lsn: end })),
            false => Err(Error::invalid_argument("the keyspace was dropped")),
        }
    }

    /// Records that an ingest has the sequence numbers up to `seq`.
    fn use_numbers(&self, leader: &mut Leader<E>, seq: SeqNum) {
        planted!(self.env, "ingest_sequence_reused" => return);
        leader.last_seq = seq;
        leader.recent.forget(seq);
    }

    fn sync_ingest(&self, end: Lsn) -> Result<()> {
        planted!(self.env, "ingest_log_not_synced" => return Ok(()));
        self.check_log_result(self.log.sync_to(end))
    }

    /// Lets readers see the ingested tables up to `seq`, once the super-version of `tree` has them.
    fn show_ingested(&self, tree: &Tree<E>, seq: SeqNum) {
        tree.has_ingested();
        self.visible.store(seq.0, Ordering::Release);
    }

    /// Records the outcome of the last ingest in the MANIFEST, if it is not there yet. The log must not continue before.
    ///
    /// # Errors
    /// There is still no space for the edit.
    pub(in crate::lsm) fn resolve_last_ingest(&self, leader: &mut Leader<E>) -> Result<()> {
        if !leader.is_settled {
            let edit = VersionEdit { settled: Some(leader.last_seq), ..VersionEdit::default() };
            self.commit_edit(&mut self.manifest.lock(), &edit, |_| {})?;
            leader.is_settled = true;
        }
        Ok(())
    }

    /// Appends a record of `count` operations without effect, and returns its end.
    fn append_nothing(&self, first: SeqNum, count: u64) -> Result<Lsn> {
        if !self.options.wal {
            // Without a log no replay could assign these numbers again.
            return Ok(self.log.end());
        }

        let count = u32::try_from(count).map_err(|_| Error::invalid_argument("an ingest of 4 billion tables"))?;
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

        // Append it alone: a refused record that stayed in the log would share the sequence numbers of the next commit.
        Ok(self.check_log_result(self.log.append_alone(&append))?.end)
    }
}

/// Tables, and the files of values that they refer to.
type Written<'a, E> = (Vec<Table<E>>, &'a [Arc<ValueFile<E>>]);

/// The outcome of an attempt to install the tables.
enum Step<E: Env> {
    /// Retry at once.
    Again(Vec<Table<E>>),
    /// There was no room for a flush. Retry once there is.
    NoRoom(Vec<Table<E>>),
    Done(CommitInfo),
}

/// Returns the lowest level that the table of `info` can go to: neither this level nor a higher one overlaps its entries or range
/// tombstones, and the level does not belong in the cold directory. Returns 0 if there is no such level.
fn lowest_level<E: Env>(version: &Version<E>, info: &TableInfo, options: &Options) -> usize {
    let (top, below) = version.levels().split_first().expect("there are levels");
    if top.iter().any(|table| info.meets(table.info())) {
        return 0;
    }
    let is_free = |level: &usize| version.overlapping(*level, info.low(), info.high()).is_empty();
    let is_here = |level: &usize| !options.is_cold(*level, version.levels().len());
    (1..=below.len()).take_while(is_here).take_while(is_free).last().unwrap_or(0)
}

/// The tables that the ingest writes.
struct Staged<'a, E: Env> {
    core: &'a Core<E>,
    tree: &'a Tree<E>,
    builder: Option<TableBuilder<E>>,
    last_key: Option<Vec<u8>>,
    /// Writes large values to files of their own.
    values: Separator<'a, E>,
    tables: Vec<Table<E>>,
    numbers: Vec<u64>,
}

impl<E: Env> Staged<'_, E> {
    fn write<K: AsRef<[u8]>, V: AsRef<[u8]>>(&mut self, entries: impl IntoIterator<Item = (K, V)>) -> Result<()> {
        let options = self.tree.options();
        let builder_bytes_max = self.core.budget().map_or(u64::MAX, |budget| budget.builder_bytes());
        for (at, (key, value)) in entries.into_iter().enumerate() {
            let key = key.as_ref();
            let value = value.as_ref();
            self.check(key, value)?;
            if at.is_multiple_of(256) {
                self.core.check_running()?;
                self.core.env.yield_point();
            }

            let is_large = |builder: &TableBuilder<E>| {
                builder.estimated_bytes() >= options.table_bytes || builder.memory_bytes() >= builder_bytes_max
            };
            if self.builder.as_ref().is_some_and(is_large) {
                self.finish_table()?;
            }

            self.builder()?;
            let (key, tag, value) = self.values.place((key, Tag::new(SeqNum(0), ValueKind::Put), value))?;
            self.builder.as_mut().expect("made above").add(key, tag, value)?;
            let last = self.last_key.get_or_insert_default();
            last.clear();
            last.extend_from_slice(key);
        }
        self.finish_table()
    }

    fn check(&self, key: &[u8], value: &[u8]) -> Result<()> {
        if key.len() > KEY_BYTES_MAX || value.len() > VALUE_BYTES_MAX {
            let key = key.len();
            let value = value.len();
            return Err(Error::invalid_argument(format_args!(
                "a key of {key} bytes (at most {KEY_BYTES_MAX}) with a value of {value} bytes (at most {VALUE_BYTES_MAX})"
            )));
        }

        match &self.last_key {
            Some(last) if last.as_slice() >= key => Err(Error::invalid_argument(format_args!(
                "ingested keys must ascend: {:?} follows {:?}",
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
            builder.set_ingested_after(core.visible());
            let whole = self.tables.iter().filter(|table| !table.is_partitioned());
            core.plan_index_below(&mut builder, 0, whole.map(Table::pinned_bytes).sum());
            self.builder = Some(builder);
        }
        Ok(self.builder.as_mut().expect("made above"))
    }

    #[inline(never)]
    fn finish_table(&mut self) -> Result<()> {
        let Some(builder) = self.builder.take() else { return Ok(()) };
        let written = self.core.finish_table(builder)?;
        let table = self.core.open_table(&written)?;
        assert_eq!(*table.info(), written, "a table reads as it was written");
        self.tables.push(table);
        Ok(())
    }
}

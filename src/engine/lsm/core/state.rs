//! [`Core`]: the state shared by the handles, the commit leader and the background threads of one engine.
//!
//! - Lock order: leader, commit queue, manifest, state, snapshots, super-version (the memtables and tables that readers
//!   see). No I/O happens under the state or super-version lock.
//! - The set of tables changes only through [`Core::install`]: first in the MANIFEST, durably, then in memory.
//! - Rule 1 in `lsm`: a failed write or sync of the log, the MANIFEST or the directory poisons the engine. Reads
//!   continue, and all writes are refused. If the log or MANIFEST only refuses an operation, for lack of space or of a
//!   file descriptor, the engine is not poisoned.
//! - A table's file is removed once no reader holds a version with it; its number is not reused.

use super::commit::{CommitQueue, Leader};
use super::compaction::{CompactionSchedule, RateLimiter};
use super::disk_full::SpaceMonitor;
use super::disk_space::{DiskSpace, DiskSpaceGauge};
use super::expiry_holds::ExpiryHolds;
use super::footprint::Footprint;
use super::isolation::locks::LockTable;
use super::log_thread::LogThread;
use super::memory::MemoryAccount;
use super::overdraft::Overdraft;
use super::pending_syncs::PendingSyncs;
use super::pipeline::Pipeline;
use super::recovery_report::RecoveryReport;
use super::scrub::Scrub;
use super::snapshots::SnapshotRegistry;
use super::stall::WriteStall;
use super::tree_index::TreeIndex;
use super::watch::Watches;
use crate::base::key::SeqNum;
use crate::base::sorted_map::{SortedMap, SortedSet};
use crate::base::{Error, Result, report_panic};
use crate::log::{Log, Lsn};
use crate::lsm::config::events::{Event, Events};
use crate::lsm::config::knobs;
use crate::lsm::config::options::Options;
use crate::lsm::config::prefix_filter::PrefixFilter;
use crate::lsm::data::batch::format::DEFAULT_KEYSPACE;
use crate::lsm::data::manifest::Manifest;
use crate::lsm::data::manifest::format::{TreeEdit, VersionEdit};
use crate::lsm::data::memtable::ChunkPool;
use crate::lsm::data::table::{Table, TableInfo};
use crate::lsm::data::ttl::{Clock, ReadPoint};
use crate::lsm::data::values::ValueFile;
use crate::lsm::files::crypt::KeyRing;
use crate::lsm::files::file_names::{table_path, value_path};
use crate::lsm::files::gate::{Gate, Mark};
use crate::lsm::metrics::counters::Counters;
use crate::lsm::metrics::timings::Timings;
use crate::lsm::reads::cache::BlockCache;
use crate::lsm::versions::internal_keyspaces::staged_edit;
use crate::lsm::versions::tree::{CommitPosition, ImmutableMemtable, Tree, TreeState};
use crate::lsm::versions::version::Version;
use aidb_env::planted;
use aidb_env::{Condvar, DirLock, Env, JoinHandle, Mutex, MutexGuard, ThreadMark, hooks, is_out_of_files};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// The shared state of one engine.
pub(in crate::lsm) struct Core {
    pub(in crate::lsm) env: Env,
    /// The process's fork count when the engine was opened.
    pub(in crate::lsm) forks: u64,
    pub(in crate::lsm) dir: PathBuf,
    /// The options as the user supplied them. Each tree has its own copy, scaled to the memory budget.
    pub(in crate::lsm) options: Options,
    /// The prefix filters for new tables, by keyspace name.
    pub(in crate::lsm) prefix_filters: SortedMap<String, PrefixFilter>,
    pub(in crate::lsm) log: Log,
    /// If the WAL is disabled, the position after its last record. Otherwise `None`.
    pub(super) unlogged: Option<Lsn>,
    pub(in crate::lsm) cache: BlockCache,
    pub(in crate::lsm) chunks: Arc<ChunkPool>,
    pub(in crate::lsm) counters: Counters,
    pub(in crate::lsm) timings: Timings,
    pub(in crate::lsm) events: Events,
    pub(in crate::lsm) gate: Gate,
    pub(in crate::lsm) snapshots: SnapshotRegistry,
    pub(in crate::lsm) expiry_holds: ExpiryHolds,
    pub(in crate::lsm) locks: Arc<LockTable>,
    pub(in crate::lsm) watches: Arc<Watches>,
    /// Number of transactions between the start of their validation and their commit.
    pub(in crate::lsm) checking: AtomicU64,
    /// The newest sequence number visible to transactions. Advances only once a whole group is in the memtables.
    pub(in crate::lsm) visible: AtomicU64,
    pub(in crate::lsm) pending_syncs: PendingSyncs,
    pub(in crate::lsm) recovery: RecoveryReport,
    /// See [`DB::inherited_seq`](crate::DB::inherited_seq).
    pub(in crate::lsm) inherited_seq: SeqNum,
    pub(in crate::lsm) clock: Arc<Clock>,
    pub(in crate::lsm) expiry_timer: Arc<super::watch::ExpiryTimer>,
    pub(in crate::lsm) next_file: AtomicU64,
    pub(super) stall: WriteStall,
    pub(in crate::lsm) overdraft: Overdraft,
    pub(in crate::lsm) space: SpaceMonitor,
    pub(in crate::lsm) gauge: DiskSpaceGauge,
    pub(in crate::lsm) footprint: Footprint,
    pub(in crate::lsm) memory: MemoryAccount,
    pub(in crate::lsm) limiter: RateLimiter,
    pub(in crate::lsm) scrub: Scrub,
    /// See [`DB::separate_chunks`](crate::DB::separate_chunks).
    pub(in crate::lsm) chunk_bytes: std::sync::OnceLock<usize>,
    /// Set as the first step of closing.
    pub(in crate::lsm) closing: AtomicBool,
    /// Mirrors `State::poisoned`, for checks without the lock.
    pub(in crate::lsm) halted: AtomicBool,
    /// Whether the flush thread is in or near its long sleep and must be [woken](Self::wake_flusher). Only changed
    /// under the state lock.
    pub(super) is_dormant: AtomicBool,
    /// When [`check_files`](Self::check_files) next looks beyond the WAL, in monotonic milliseconds.
    pub(in crate::lsm) files_due_ms: AtomicU64,
    /// Identifies which engine a handle belongs to, by pointer equality.
    pub(in crate::lsm) identity: Arc<()>,
    /// The default keyspace.
    pub(in crate::lsm) tree: Arc<Tree>,
    pub(super) queue: Mutex<CommitQueue>,
    pub(super) leader: Mutex<Leader>,
    pub(in crate::lsm) pipeline: Pipeline,
    pub(in crate::lsm) manifest: Mutex<Manifest>,
    pub(in crate::lsm) state: Mutex<State>,
    /// Signaled when there may be something to flush or compact.
    pub(in crate::lsm) work: Condvar,
    pub(in crate::lsm) log_thread: LogThread,
    /// Signaled when a flush or compaction ends, successfully or not.
    pub(in crate::lsm) progress: Condvar,
    /// The directory locks, which are held until the engine closes.
    pub(in crate::lsm) dir_locks: Mutex<Vec<DirLock>>,
}

/// The state protected by the state lock.
pub(in crate::lsm) struct State {
    pub(in crate::lsm) trees: SortedMap<u32, TreeState>,
    pub(in crate::lsm) index: TreeIndex,
    /// The engine's options, scaled to the current memory budget.
    pub(in crate::lsm) options: Options,
    /// Flushed memtables that readers may still be using, with their sizes.
    pub(super) flushed_memtables: Vec<(Weak<dyn Send + Sync>, u64)>,
    /// The next unused keyspace ID.
    pub(in crate::lsm) next_keyspace: u32,
    /// The IDs and future names of the keyspaces whose tables are being written.
    pub(in crate::lsm) staged: SortedMap<u32, String>,
    pub(in crate::lsm) compactions: CompactionSchedule,
    /// File numbers that are not in a version yet, or whose files could not be deleted.
    pub(in crate::lsm) pending: SortedSet<u64>,
    /// Tables that are not in any current version.
    pub(in crate::lsm) obsolete: Vec<Arc<Table>>,
    /// Blob files that no current version refers to.
    pub(in crate::lsm) obsolete_values: Vec<Arc<ValueFile>>,
    /// The last flush error, cleared on success.
    pub(in crate::lsm) flush_error: Option<Error>,
    /// The last compaction error, cleared on success. [Corruption](TreeState::damage) is tracked per tree.
    pub(in crate::lsm) compaction_error: Option<Error>,
    pub(in crate::lsm) poisoned: Option<Error>,
    pub(in crate::lsm) threads: Vec<JoinHandle>,
}

impl State {
    /// Returns the error, if any, that is blocking compactions in `keyspace`.
    pub(in crate::lsm) fn compaction_failure(&self, keyspace: u32) -> &Option<Error> {
        match self.trees.get(&keyspace) {
            Some(TreeState { damage: damage @ Some(_), .. }) => damage,
            _ => &self.compaction_error,
        }
    }

    /// Re-enables compaction in all trees. Any remaining corruption will be detected again.
    pub(in crate::lsm) fn forget_compaction_failures(&mut self) {
        self.compaction_error = None;
        for tree_state in self.trees.values_mut() {
            tree_state.damage = None;
        }
    }
}

/// The error message for a callback that would deadlock with the flush or compaction that invoked it.
const REENTRANT_CALL: &str = "a compaction filter or merge operator must not write to, flush, compact or close its \
     own engine, because that could deadlock with the flush or compaction that called it: use another thread";

/// Returns edits that recreate each tree from scratch, for a new MANIFEST.
pub(in crate::lsm) fn whole(trees: &SortedMap<u32, TreeState>) -> Vec<TreeEdit> {
    let edit = |state: &TreeState| TreeEdit {
        keyspace: state.tree.id,
        created: (state.tree.id != DEFAULT_KEYSPACE).then(|| state.tree.name.clone()),
        flushed: Some(state.flushed),
        merge_operator: state.tree.merged_by().map(|name| name.to_string()),
        added: state.version.infos(),
        values: state.version.values().infos(),
        ..TreeEdit::default()
    };
    trees.values().map(edit).collect()
}

/// A change to one tree's tables.
pub(in crate::lsm) struct Change {
    pub(in crate::lsm) tree: Arc<Tree>,
    /// The tables to remove, as `(level, file number)`.
    pub(in crate::lsm) removed: Vec<(usize, u64)>,
    pub(in crate::lsm) added: Vec<(usize, Arc<Table>)>,
    /// New blob files, each referenced by at least one new table.
    pub(in crate::lsm) values: Vec<Arc<ValueFile>>,
    /// The memtables that this change flushes, oldest first.
    pub(in crate::lsm) flushed: Vec<Arc<ImmutableMemtable>>,
    /// Set if a compaction filter removed or changed entries newer than this sequence number.
    pub(in crate::lsm) filtered_after: Option<SeqNum>,
    /// The last sequence number of the ingest that added the new tables.
    pub(in crate::lsm) ingested: Option<SeqNum>,
}

impl Change {
    /// Returns the newly written file numbers, which excludes tables that were only moved.
    pub(in crate::lsm) fn new_numbers(&self) -> Vec<u64> {
        let moved = |number: &u64| self.removed.iter().any(|(_, removed)| removed == number);
        let numbers = self.added.iter().map(|(_, table)| table.info().file_no);
        let values = self.values.iter().map(|file| file.info().file_no);
        numbers.filter(|number| !moved(number)).chain(values).collect()
    }

    /// Converts the change to a MANIFEST edit.
    pub(in crate::lsm) fn edit(&self) -> TreeEdit {
        TreeEdit {
            keyspace: self.tree.id,
            flushed: self.flushed.last().map(|full| full.end.seq),
            removed: self.removed.clone(),
            added: self.added.iter().map(|(level, table)| (*level, table.info().clone())).collect(),
            values: self.values.iter().map(|file| *file.info()).collect(),
            ..TreeEdit::default()
        }
    }
}

impl Core {
    /// Returns the newest sequence number in the memtables, which may not be [readable](Self::readable) yet.
    pub(in crate::lsm) fn visible(&self) -> SeqNum {
        SeqNum(self.visible.load(Ordering::Acquire))
    }

    /// Returns the read point for a reader that starts now, at `seq`.
    pub(in crate::lsm) fn at(&self, seq: SeqNum) -> ReadPoint {
        ReadPoint { seq, time: self.clock.now(&self.env) }
    }

    /// Returns the read points that a flush or compaction must preserve for current and future readers, oldest first.
    pub(in crate::lsm) fn readers(&self) -> Vec<ReadPoint> {
        let readers = self.snapshots.readers(|| self.at(self.visible()));
        readers.into_iter().map(self.for_expiry()).collect()
    }

    /// Returns a lower bound on all the [`readers`](Self::readers).
    pub(in crate::lsm) fn oldest_reader(&self) -> ReadPoint {
        let oldest = self.snapshots.oldest(|| self.at(self.visible()));
        self.for_expiry()(oldest)
    }

    /// Returns a function that moves a read point back to the time up to which its values may be dropped as expired.
    fn for_expiry(&self) -> impl Fn(ReadPoint) -> ReadPoint {
        let leap = self.clock.leap();
        let time_max = self.expiry_holds.expiry_time_max();
        planted!("expiry_overtakes_merge" => let time_max = u64::MAX);
        move |at| ReadPoint { time: at.time.saturating_sub(leap).min(time_max), ..at }
    }

    /// Returns every keyspace's current version.
    pub(super) fn versions(&self) -> Vec<Arc<Version>> {
        self.state.lock().trees.values().map(|tree_state| Arc::clone(&tree_state.version)).collect()
    }

    /// Returns the encryption key ID for new files, or 0 if encryption is off.
    pub(super) fn key_id(&self) -> u32 {
        self.options.encryption.as_ref().map_or(0, KeyRing::current)
    }

    /// Returns the prefix filter for new tables of `tree`.
    pub(in crate::lsm) fn prefix_filter(&self, tree: &Tree) -> Option<PrefixFilter> {
        let filter = *self.prefix_filters.get(&tree.name)?;
        (tree.options().filter_bits_per_key > 0).then_some(filter)
    }

    /// Returns the latest free space measurement.
    pub(super) fn room(&self) -> DiskSpace {
        self.gauge.last()
    }

    /// Measures free disk space. The caller must not hold the state lock.
    pub(in crate::lsm) fn measure_disk_space(&self) -> DiskSpace {
        if let Some(limit) = self.gauge.limit() {
            self.measure_wal();
            self.measure_backlog(limit);
        }
        self.gauge.measure(&self.env, &self.dir, &self.memory)
    }

    /// Fails if this process is a fork of the one that opened the engine, because the engine's threads do not run here.
    pub(in crate::lsm) fn check_process(&self) -> Result<()> {
        if self.forks == aidb_env::forks() {
            return Ok(());
        }
        self.leave_to_parent();
        Err(Error::forked(&self.dir))
    }

    /// Closes the directory locks inherited by a forked child, so that the database can be reopened after the parent
    /// exits. Uses `try_lock` because a mutex that was held during the fork is never released in the child.
    #[cold]
    pub(in crate::lsm) fn leave_to_parent(&self) {
        if let Some(mut locks) = self.dir_locks.try_lock() {
            locks.clear();
        }
    }

    /// Fails if the engine is closed or this process is a forked child.
    pub(in crate::lsm) fn check_open(&self) -> Result<()> {
        self.check_process()?;
        if self.closing.load(Ordering::Relaxed) { Err(Error::closed()) } else { Ok(()) }
    }

    /// Like [`check_open`](Self::check_open), but also fails if the engine is poisoned.
    pub(in crate::lsm) fn check_running(&self) -> Result<()> {
        self.check_open()?;
        if self.halted.load(Ordering::Acquire) {
            let state = self.state.lock();
            return Err(state.poisoned.clone().expect("set before the engine was halted"));
        }
        Ok(())
    }

    /// Poisons the engine: every later write fails because of `cause`.
    pub(super) fn poison(&self, cause: &Error) {
        let mut state = self.state.lock();
        if state.poisoned.is_none() {
            hooks::reached("lsm.poisoned");
            let error = Error::poisoned(cause);
            self.events.notify(|| Event::Poisoned { error: error.clone() });
            state.poisoned = Some(error);
            self.halted.store(true, Ordering::Release);
        }
        self.wake_all();
        drop(state);
        self.stop_watches(Error::poisoned(cause));
    }

    /// Poisons the engine because `who` panicked and may have left shared state partly updated.
    pub(super) fn poison_after_panic(&self, who: &str, message: &str) {
        self.poison(&Error::panicked(who, message));
    }

    /// Runs a flush or compaction, identified as `who` in error messages. Marks the thread so that
    /// [`check_caller`](Self::check_caller) can reject reentrant calls from user callbacks.
    pub(super) fn run_job<T>(&self, who: &str, body: impl FnOnce() -> T) -> T {
        let marked = || {
            let _in_job = ThreadMark::set(self.job_mark());
            body()
        };
        report_panic(marked, |panic| self.poison_after_panic(who, panic))
    }

    /// Fails if called from a compaction filter or merge operator during a flush or compaction. Any write can stall on
    /// that job, which would deadlock.
    #[inline]
    pub(in crate::lsm) fn check_caller(&self) -> Result<()> {
        if ThreadMark::is_set(self.job_mark()) {
            return Err(Error::invalid_argument(REENTRANT_CALL));
        }
        Ok(())
    }

    /// Like [`check_caller`](Self::check_caller), for a call that changes data. It also fails inside a transaction
    /// closure, because the change would survive a rollback and be repeated by a retry.
    #[inline]
    pub(in crate::lsm) fn check_writer(&self) -> Result<()> {
        planted!("txn_closure_writes_directly" => return self.check_caller());
        if ThreadMark::is_set(self.closure_mark()) {
            return Err(Error::write_in_closure());
        }
        self.check_caller()
    }

    /// Returns the mark of threads that are running one of this engine's jobs.
    fn job_mark(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    /// Returns the mark of threads that are running a closure of one of this engine's transactions.
    pub(in crate::lsm) fn closure_mark(&self) -> usize {
        self.job_mark() + 1
    }

    /// Wakes all background threads and everything waiting on them, after the engine is closed or poisoned.
    pub(in crate::lsm) fn wake_all(&self) {
        self.work.notify_all();
        self.log_thread.wake();
        self.scrub.wake();
        self.progress.notify_all();
    }

    /// Passes a WAL result through, poisoning the engine if the failure has poisoned the WAL.
    pub(in crate::lsm) fn check_log_result<T>(&self, result: Result<T>) -> Result<T> {
        self.space.note(&result);
        match &result {
            Err(_) if self.log.poisoned().is_none() => {
                hooks::reached("lsm.write_refused");
                result
            }
            _ => self.or_poison(result),
        }
    }

    /// Passes `result` through, poisoning the engine if it is an error.
    fn or_poison<T>(&self, result: Result<T>) -> Result<T> {
        result.inspect_err(|error| self.poison(error))
    }

    /// Publishes the memtables and tables of keyspace `id` to readers, and updates the limits for writers.
    pub(in crate::lsm) fn publish(&self, state: &mut State, id: u32) {
        let State { trees, index, options, .. } = state;
        if let Some(tree) = trees.get(&id) {
            tree.publish();
            index.replaced.insert(id);
        }
        index.update(id, trees.get(&id), options);
        self.memory.set_sizes(index.sizes);
        self.update_write_limits(state);
    }

    /// Returns an unused file number, and protects its file from removal as an orphan.
    pub(in crate::lsm) fn new_file_number(&self) -> u64 {
        let mut state = self.state.lock();
        let number = self.next_file.fetch_add(1, Ordering::Relaxed);
        state.pending.insert(number);
        number
    }

    /// Opens a newly written table.
    pub(in crate::lsm) fn open_table(&self, written: &TableInfo) -> Result<Table> {
        let path = table_path(self.table_dir(written.is_cold), written.file_no);
        Table::open_named(&self.env, &path, written, self.options.encryption.as_ref(), self.cache.clone())
    }

    /// Removes deleted files from the pending set.
    fn release_numbers(&self, numbers: &[u64]) {
        let mut state = self.state.lock();
        for number in numbers {
            state.pending.remove(number);
        }
    }

    /// Deletes tables and blob files that were never installed. Failures are retried on the next open.
    pub(in crate::lsm) fn remove_unused_files(&self, numbers: &[u64]) {
        self.remove_files(numbers);
    }

    /// Deletes files by number, and returns those that were successfully deleted.
    fn remove_files(&self, numbers: &[u64]) -> Vec<u64> {
        let removed: Vec<u64> = numbers.iter().copied().filter(|number| self.remove_file(*number)).collect();
        self.release_numbers(&removed);
        removed
    }

    /// Deletes table or blob file `number` from whichever directory holds it. Returns false if it may still exist.
    fn remove_file(&self, number: u64) -> bool {
        let cold = self.options.cold.as_ref().map(|cold| table_path(&cold.dir, number));
        let paths = [table_path(&self.dir, number), value_path(&self.dir, number)].into_iter().chain(cold);

        let mut is_deleted = true;
        for path in paths {
            match self.env.disk().remove(&path) {
                Ok(()) => self.counters.files_deleted.add(1),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(_) => is_deleted = false,
            }
        }
        is_deleted
    }

    /// Returns the cold directory if `is_cold` is set, and the main directory otherwise.
    pub(super) fn table_dir(&self, is_cold: bool) -> &Path {
        if is_cold {
            &self.options.cold.as_ref().expect("a cold table requires a cold directory").dir
        } else {
            &self.dir
        }
    }

    /// Syncs the main or cold directory.
    ///
    /// A failure poisons the engine, because the lost directory entries may belong to tables that another thread is
    /// about to install.
    pub(in crate::lsm) fn sync_dir(&self, is_cold: bool) -> Result<()> {
        planted!("table_dir_not_synced" => return Ok(()));
        planted!("cold_dir_not_synced" => if is_cold { return Ok(()) });
        let dir = self.table_dir(is_cold);
        self.env.disk().sync_dir(dir).map_err(|error| {
            // If no file descriptor was available, no sync was attempted, so nothing is lost.
            let is_transient_failure = is_out_of_files(&error);
            let error = Error::io("sync directory", dir, error);
            if !is_transient_failure {
                self.poison(&error);
            }
            error
        })
    }

    /// Writes `change` to the MANIFEST and then publishes it. `finish` runs in the same critical section, so that it
    /// can update other state atomically.
    ///
    /// If the keyspace has been dropped, deletes the new tables instead and returns false.
    ///
    /// # Errors
    /// Fails if the MANIFEST cannot be written. If the disk was full, the new tables are deleted and nothing changes.
    /// Otherwise the engine is poisoned, and only the next open shows whether the change took effect.
    pub(in crate::lsm) fn install(&self, change: Change, finish: impl FnOnce(&mut State)) -> Result<bool> {
        let mut manifest = self.manifest.lock();
        let new = change.new_numbers();
        let running = self.check_running();
        if running.is_err() || change.tree.is_dropped() {
            // The new tables are not in the MANIFEST, so they are safe to delete.
            drop(manifest);
            drop(change);
            self.remove_unused_files(&new);
            return running.map(|()| false);
        }

        let edit = VersionEdit { trees: vec![change.edit()], ..self.edit_for(&change, &manifest) };
        planted!("value_file_removed_early" => self.remove_values_early(&change));

        let committed = self.commit_edit(&mut manifest, &edit, |state| {
            self.publish_change(state, &change, &new);
            finish(state);
        });
        let Err(error) = committed else { return Ok(true) };
        drop((manifest, change));
        if !self.halted.load(Ordering::Acquire) {
            self.remove_unused_files(&new);
        }
        Err(error)
    }

    /// Returns the fields of an edit that go with `change`, apart from its tables.
    pub(in crate::lsm) fn edit_for(&self, change: &Change, manifest: &Manifest) -> VersionEdit {
        let position = self.replay_position_after(change, manifest.position());
        let (clock, wall) = self.clock.to_record(&self.env);
        VersionEdit {
            next_file: Some(self.next_file.load(Ordering::Relaxed)),
            last_seq: position.map(|position| position.seq),
            wal_lsn: position.map(|position| position.lsn),
            clock,
            wall,
            settled: change.ingested,
            ..VersionEdit::default()
        }
    }

    /// Publishes a durable `change` to readers and writers. `new` lists its newly written file numbers.
    pub(in crate::lsm) fn publish_change(&self, state: &mut State, change: &Change, new: &[u64]) {
        let Change { tree, removed, added, values, flushed, filtered_after, .. } = change;
        let changed = state.trees.get_mut(&tree.id).expect("dropping takes the manifest lock");
        let version = Arc::new(changed.version.apply(removed, added, values));
        let before = std::mem::replace(&mut changed.version, version);
        let unused = before.values().without(changed.version.values());
        state.obsolete_values.extend(unused.map(Arc::clone));
        if !flushed.is_empty() && added.iter().any(|(_, table)| table.ranges().is_some()) {
            // A range delete may cover the corruption, so try again.
            changed.damage = None;
        }
        for full in flushed {
            changed.flushed = full.end.seq;
            state.flushed_memtables.push((full.memtable.downgrade(), full.memtable.bytes() as u64));
            planted!("immutable_dropped_before_install" => continue);
            let flushed = changed.immutables.pop_front().expect("the memtable was queued");
            assert!(Arc::ptr_eq(&flushed, full), "memtables are flushed in order");
        }

        // Clear the numbers before unlocking, because another thread may then make a table obsolete and mark it pending
        // again.
        let numbers = added.iter().map(|(_, table)| table.info().file_no);
        for number in numbers.chain(values.iter().map(|file| file.info().file_no)) {
            state.pending.remove(&number);
        }

        for (level, table) in added.iter().filter(|(_, table)| new.contains(&table.info().file_no)) {
            let number = table.info().file_no;
            let bytes = table.info().file_bytes;
            self.events.notify(|| Event::TableCreated { number, level: *level, bytes });
        }

        planted!("filter_under_snapshot" => return self.publish(state, tree.id));
        match filtered_after {
            Some(after) => {
                let before = tree.current();
                if self.snapshots.filtered(*after, tree.id, &before, || self.publish(state, tree.id)) {
                    hooks::reached("lsm.filter_beside_snapshot");
                }
            }
            None => self.publish(state, tree.id),
        }
    }

    /// Implements the planted bug `value_file_removed_early` by deleting the blob files that `change` will make
    /// obsolete.
    #[cold]
    fn remove_values_early(&self, change: &Change) {
        let before = change.tree.current();
        let after = before.version.apply(&change.removed, &change.added, &change.values);
        for file in before.version.values().without(after.values()) {
            let _ = self.env.disk().remove(file.path());
        }
    }

    /// Returns the WAL replay position after `change`, or `None` if it stays at `before`.
    fn replay_position_after(&self, change: &Change, before: (SeqNum, Lsn)) -> Option<CommitPosition> {
        let flushed = change.flushed.last();
        let needed = flushed.and_then(|full| self.replay_position_after_flush(change.tree.id, full));
        let Some(unlogged) = self.unlogged else { return needed };
        let before = CommitPosition { lsn: before.1, seq: before.0 };
        let needed = needed.unwrap_or(before);
        if needed.lsn < unlogged {
            return Some(needed);
        }
        // Without a WAL, the next open must resume after the newest sequence number in the tables.
        let newest = flushed.map(|full| full.end.seq).max(change.ingested);
        Some(CommitPosition { lsn: needed.lsn, seq: before.seq.max(newest.unwrap_or_default()) })
    }

    /// Returns what the WAL replay position will be once keyspace `id` is flushed up to and including `full`. Returns
    /// `None` to leave the computation to a later queued flush.
    ///
    /// In-flight commits can be ignored, because they come after every immutable memtable.
    fn replay_position_after_flush(&self, id: u32, full: &Arc<ImmutableMemtable>) -> Option<CommitPosition> {
        let state = self.state.lock();
        let stride = (state.trees.len() as u64).div_ceil(knobs::TREES_PER_FLUSH.get());
        let is_skipped = state.index.flushes() > 1 && !self.counters.flushes.get().is_multiple_of(stride);
        if knobs::TREES_PER_FLUSH.record(is_skipped) {
            return None;
        }
        let begin = |tree: &TreeState| match tree.tree.id == id {
            true => tree.begin_after(full),
            false => tree.begin(),
        };
        planted!("keyspace_log_given_back_early" => return Some(full.end));
        state.trees.values().filter_map(begin).chain([full.end]).min()
    }

    /// Appends `edit` to the MANIFEST and syncs it, then calls `apply` to update the in-memory state.
    ///
    /// # Errors
    /// Same as [`install`](Core::install).
    pub(in crate::lsm) fn commit_edit(
        &self,
        manifest: &mut MutexGuard<'_, Manifest>,
        edit: &VersionEdit,
        apply: impl FnOnce(&mut State),
    ) -> Result<()> {
        if let Some(lsn) = edit.wal_lsn {
            let durable = self.log.durable();
            let before = manifest.position().1;
            assert!(lsn <= durable, "the MANIFEST points to {lsn}, but the log is only durable up to {durable}");
            assert!(before <= lsn, "the MANIFEST's log position moved back from {before} to {lsn}");
        }

        self.append_edit(manifest, edit)?;
        {
            let mut state = self.state.lock();
            apply(&mut state);
            self.work.notify_all();
            self.progress.notify_all();
        }

        // If rolling fails for lack of space or file descriptors, keep using the old MANIFEST and retry on the next
        // edit.
        if manifest.is_too_long(self.manifest_bytes_max())
            && let Err(error) = self.roll_manifest(manifest)
            && self.halted.load(Ordering::Acquire)
        {
            return Err(error);
        }

        self.footprint.set_manifest_bytes(manifest.bytes());
        if self.space.reserve.cover(manifest.bytes()) && !self.space.is_full() {
            self.space.reserve.fill();
        }
        Ok(())
    }

    /// Truncates the WAL up to the replay position, unless the MANIFEST was inherited from the previous process.
    pub(super) fn truncate_log(&self) -> Result<()> {
        let manifest = self.manifest.lock();
        if manifest.orphans().is_some() {
            return Ok(());
        }
        let (_, needed) = manifest.position();
        drop(manifest);

        self.check_log_result(self.log.truncate_before(needed))
    }

    /// Appends `edit`, first rolling the MANIFEST if it is unusable. Shrinks the ballast file if the disk is full.
    fn append_edit(&self, manifest: &mut MutexGuard<'_, Manifest>, edit: &VersionEdit) -> Result<()> {
        let mut append = || {
            if manifest.is_unusable() {
                self.roll_manifest(manifest)?;
            }
            manifest.append(edit).inspect_err(|error| {
                if manifest.has_failed() {
                    self.poison(error)
                }
            })
        };

        let appended = self.space.with_reserve(|| match append() {
            // Do not retry with more space once the engine is poisoned.
            Err(error) if self.halted.load(Ordering::Acquire) => Ok(Err(error)),
            appended => appended.map(Ok),
        });
        self.space.note(&appended);
        appended?
    }

    /// Replaces the MANIFEST with a new one that holds only the current state.
    ///
    /// # Errors
    /// On failure, the old MANIFEST remains current unless the engine was poisoned.
    pub(super) fn roll_manifest(&self, manifest: &mut MutexGuard<'_, Manifest>) -> Result<()> {
        self.roll_manifest_with(manifest, self.gate.marker())
    }

    /// Like [`roll_manifest`](Self::roll_manifest), but writes the given format marker.
    pub(in crate::lsm) fn roll_manifest_with(
        &self,
        manifest: &mut MutexGuard<'_, Manifest>,
        marker: Option<Mark>,
    ) -> Result<()> {
        self.or_poison(manifest.check_not_overwritten(&self.dir, self.options.encryption.as_ref()))?;
        let file_no = self.next_file.fetch_add(1, Ordering::Relaxed);
        let edit = {
            let wal_end = Some(self.log.durable_content_end());
            let state = self.state.lock();
            let (last_seq, wal_lsn) = manifest.position();
            let (clock, wall) = self.clock.to_record(&self.env);
            VersionEdit {
                next_file: Some(self.next_file.load(Ordering::Relaxed)),
                last_seq: Some(last_seq),
                inherited_seq: Some(self.inherited_seq),
                wal_lsn: Some(wal_lsn),
                wal_end,
                next_keyspace: Some(state.next_keyspace),
                clock,
                wall,
                settled: manifest.settled(),
                trees: whole(&state.trees).into_iter().chain(state.staged.keys().copied().map(staged_edit)).collect(),
                mark: self.gate.with_wal_marker(marker),
            }
        };

        let old = [manifest.orphans().unwrap_or_default(), &[manifest.path().to_path_buf()]].concat();
        let next = Manifest::prepare(&self.env, &self.dir, file_no, &edit, self.options.encryption.as_ref());
        let next = next.inspect_err(|error| {
            if !error.is_transient() {
                self.poison(error)
            }
        })?;
        **manifest = self.or_poison(next.make_current())?;
        hooks::reached("lsm.manifest_roll");

        // Ignore errors, because the next open deletes any leftover files.
        for path in &old {
            let _ = self.env.disk().remove(path);
        }
        Ok(())
    }

    /// Deletes obsolete files that are no longer in use, then resizes the block cache and measures free disk space.
    pub(in crate::lsm) fn purge_obsolete(&self) {
        self.purge(Purge::All);
    }

    #[inline(never)]
    pub(super) fn purge(&self, scope: Purge) {
        self.snapshots.forget();
        let (tables, unused, unused_bytes, mut uncached) = {
            let mut state = self.state.lock();
            let State { trees, index, .. } = &mut *state;
            index.replaced.retain(|id| trees.get(id).is_some_and(|tree_state| !tree_state.tree.release_old()));
            state.flushed_memtables.retain(|(memtable, _)| memtable.strong_count() > 0);
            let held_bytes = state.flushed_memtables.iter().map(|(_, bytes)| bytes).sum();
            self.memory.set_held_memtable_bytes(held_bytes);

            let obsolete_bytes = state.obsolete_bytes();
            let tables = if scope == Purge::All { take_unused(&mut state.obsolete) } else { Vec::new() };
            let values = take_unused(&mut state.obsolete_values);
            let mut numbers: Vec<u64> = tables.iter().map(|table| table.info().file_no).collect();
            numbers.extend(values.iter().map(|file| file.info().file_no));
            state.pending.extend(numbers.iter().copied());

            let unused_bytes = obsolete_bytes - state.obsolete_bytes();
            self.footprint.begin_delete(unused_bytes);
            (tables, numbers, unused_bytes, self.retire(&state.obsolete))
        };

        for table in &tables {
            if !table.forget_blocks() {
                uncached.insert(table.info().file_no);
            }
        }

        self.cache.forget_files(&uncached);

        let tables: SortedSet<u64> = tables.into_iter().map(|table| table.info().file_no).collect();
        let mut removed = self.remove_files(&unused);
        self.footprint.end_delete(unused_bytes);
        if !removed.is_empty() {
            self.space.reserve.fill();
        }

        removed.retain(|number| tables.contains(number));
        for number in removed {
            self.events.notify(|| Event::TableDeleted { number });
        }

        self.fit_cache();
        self.measure_disk_space();
    }

    /// Retires the large tables among these obsolete ones, and returns the numbers of those that were not retired yet.
    ///
    /// A reader that is under way when a compaction ends keeps the inputs in use until the next purge. By then, other
    /// readers would have cached the same data again from the outputs.
    fn retire(&self, in_use: &[Arc<Table>]) -> SortedSet<u64> {
        let mut retired = SortedSet::new();
        for table in in_use {
            if knobs::RETIRED_TABLE_BYTES_MIN.is_reached(table.info().file_bytes) && table.retire() {
                retired.insert(table.info().file_no);
            }
        }
        retired
    }
}

/// Which obsolete files to delete.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purge {
    All,
    KeepTables,
}

/// Removes and returns the items in `obsolete` that have no other references.
fn take_unused<T>(obsolete: &mut Vec<Arc<T>>) -> Vec<Arc<T>> {
    let (unused, used) = std::mem::take(obsolete).into_iter().partition(|file| Arc::strong_count(file) == 1);
    *obsolete = used;
    unused
}

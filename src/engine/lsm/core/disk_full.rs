//! [`SpaceMonitor`] reclaims disk space after bulk deletes and when the disk is full.
//!
//! A delete frees no space until it has been flushed. The flush thread therefore periodically examines the memtables
//! ([`SpaceSearch`]) and flushes those that would free more space than they use. Under write load they must free twice
//! as much, so that same-size overwrites do not qualify. [Compaction headroom](super::disk_space) keeps the engine's
//! own writers from filling the disk.
//!
//! The device counts as full once a write has failed, or a memtable with range tombstones would not fit. Then:
//!
//! 1. A WAL or MANIFEST write that runs out of space is retried with space from the [`Reserve`], a preallocated ballast
//!    file. For the WAL, this only applies to writes with range deletes.
//! 2. Each memtable with range tombstones is flushed, however little they cover. Later writes go to the next one.
//! 3. That memtable and all older ones in its keyspace are flushed to a single table that omits the covered entries.
//!    The table is written over the reserve file. Recovery therefore needs no extra space if nearly all data was
//!    deleted.
//! 4. Log segments that are not needed are deleted instead of being kept for reuse.
//! 5. The first output of a compaction that involves range tombstones also overwrites the reserve, because a table with
//!    a few surviving entries must be rewritten before it frees anything.
//!
//! **Limits:** a flush that is going to fail occupies the remaining space while it runs, so a concurrent range delete
//! may be rejected and need a retry. The surviving entries in the flushed memtables must fit in the remaining space.
//!
//! **Invariant:** memtables that are flushed together are adjacent in commit order, and the MANIFEST adds all of them
//! in one edit. **Checked by** `writes_resume_after_space_is_freed` and
//! `sim/workloads/src/check/durability.rs`.
//!
//! The coverage points here and in `reserve` are not declared, because simulation campaigns rarely fill a disk.

use super::compaction::ShadowedBytes;
use super::disk_space::DiskSpace;
use super::state::{Core, State};
use crate::base::key::SeqNum;
use crate::base::{ErrorKind, Result};
use crate::log::Log;
use crate::lsm::config::knobs;
use crate::lsm::data::memtable::AnyMemtable;
use crate::lsm::data::table::{TableBuilder, TableOptions};
use crate::lsm::files::reserve::{LOAN_BYTES, Reserve};
use crate::lsm::versions::tree::{ImmutableMemtable, TreeState};
use crate::lsm::versions::version::Version;
use aidb_env::Env;
use aidb_env::planted;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Under write load, a flush must free at least this multiple of the memtable size to be worthwhile.
const GAIN_MIN: u64 = 2;
/// Maximum number of checks that are skipped after one with many table lookups.
const PAUSED_CHECKS_MAX: u64 = 4;
/// Enough space for one MANIFEST edit, unless it has very long keys or very many tables.
const EDIT_BYTES: u64 = 4 << 10;

/// Tracks whether the disk is full, and owns the reserve file.
pub(in crate::lsm) struct SpaceMonitor {
    pub(in crate::lsm) reserve: Reserve,
    /// Set when a write runs out of space, and cleared by the next successful flush.
    is_full: AtomicBool,
}

impl SpaceMonitor {
    pub(in crate::lsm) fn open(env: &Env, dir: &Path) -> SpaceMonitor {
        SpaceMonitor { reserve: Reserve::open(env, dir), is_full: AtomicBool::new(false) }
    }

    /// Marks the disk as full if `result` is an out-of-space error.
    pub(in crate::lsm) fn note<T>(&self, result: &Result<T>) {
        if matches!(result, Err(error) if *error.kind() == ErrorKind::NoSpace) {
            self.is_full.store(true, Ordering::Release);
        }
    }

    pub(in crate::lsm) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Acquire)
    }

    /// Leaves full-disk mode. Called after a flush has succeeded and truncated the WAL.
    pub(in crate::lsm) fn flushed(&self, log: &Log) {
        if self.is_full.swap(false, Ordering::AcqRel) {
            log.release_space();
            self.reserve.fill();
        }
    }

    /// Calls `write`, retrying with space from the reserve if the disk is full.
    pub(in crate::lsm) fn with_reserve<T>(&self, mut write: impl FnMut() -> Result<T>) -> Result<T> {
        let mut loan_bytes = LOAN_BYTES;
        loop {
            match write() {
                Err(error) if *error.kind() == ErrorKind::NoSpace && self.reserve.lend(loan_bytes) => loan_bytes *= 2,
                outcome => return outcome,
            }
        }
    }

    /// Returns how many of the keyspace's oldest immutable memtables to flush into one table.
    pub(super) fn memtables_to_flush(&self, tree_state: &TreeState) -> usize {
        let has_ranges = |full: &Arc<ImmutableMemtable>| full.memtable.has_ranges();
        let last = if self.is_full() { tree_state.immutables.iter().rposition(has_ranges) } else { None };
        last.unwrap_or(0) + 1
    }

    /// Creates table `number` at `path`. If the disk is full and `frees_space` is set, the table overwrites the
    /// reserve.
    pub(super) fn create_table(
        &self,
        core: &Core,
        path: &Path,
        number: u64,
        options: TableOptions,
        frees_space: bool,
    ) -> Result<TableBuilder> {
        if frees_space && self.is_full() {
            match self.make_room_in_manifest(core) {
                // Continue anyway, because the table may leave enough of the reserve for the edit.
                Err(error) if *error.kind() == ErrorKind::NoSpace => {}
                other => other?,
            }
            if self.reserve.give(path) {
                return TableBuilder::reuse(&core.env, path, number, options);
            }
        }
        TableBuilder::create(&core.env, path, number, options)
    }

    /// Preallocates space for a table's MANIFEST edit, before the table consumes the rest of the reserve.
    fn make_room_in_manifest(&self, core: &Core) -> Result<()> {
        let mut manifest = core.manifest.lock();
        self.with_reserve(|| if manifest.is_unusable() { Ok(()) } else { manifest.make_room(EDIT_BYTES) })
    }

    /// Returns true if the active memtable must be switched even if `keyspace` already has too many immutable ones.
    pub(super) fn must_flush_for_space(&self, state: &State, keyspace: u32) -> bool {
        self.is_full() && state.trees.get(&keyspace).is_some_and(|tree_state| tree_state.memtable.entries.has_ranges())
    }

    /// Returns true if the memtable should be switched right after a range delete. On a full disk, later writes could
    /// make it too large to flush.
    pub(super) fn switches_after_range_delete(&self, core: &Core, keyspace: u32) -> bool {
        self.is_full() && !knobs::FORCED_MEMTABLES_MAX.is_reached(core.state.lock().trees[&keyspace].immutables.len())
    }
}

/// State for the flush thread's periodic search for memtables that would free space if flushed.
#[derive(Default)]
pub(super) struct SpaceSearch {
    /// The visible sequence number when all memtables were last fully examined.
    examined_seq: SeqNum,
    /// The visible sequence number at the last check.
    last_seq: SeqNum,
    /// Number of checks so far.
    checks: usize,
    /// Number of upcoming checks that skip point entries.
    paused_checks: u64,
}

/// A non-empty active memtable and the tables below it.
struct Candidate {
    keyspace: u32,
    memtable: AnyMemtable,
    version: Arc<Version>,
}

/// State for one check across all memtables.
struct SpaceCheck {
    room: DiskSpace,
    /// Whether nothing was committed since the last check.
    is_idle: bool,
    /// Whether to examine point entries as well as range tombstones.
    reads_entries: bool,
    threshold_bytes: u64,
    /// Number of table lookups so far.
    reads: u64,
}

impl SpaceSearch {
    /// Switches any memtables that would free space if flushed. If there is a commit leader, leaves that to the next
    /// call instead of waiting.
    pub(super) fn switch_memtables(&mut self, core: &Core) {
        let visible = core.visible();
        let room = core.room();
        if self.examined_seq == visible && !core.space.is_full() && !room.is_tight {
            return;
        }

        let is_idle = self.last_seq == visible;
        self.last_seq = visible;
        let candidates = candidates(core);

        let entries: usize = candidates.iter().map(|candidate| candidate.memtable.len()).sum();
        let is_due = if is_idle {
            // Do not examine the entries again until something is written.
            self.examined_seq != visible
        } else {
            let period = 1 + entries / knobs::SPACE_CHECK_ENTRIES.get();
            knobs::SPACE_CHECK_ENTRIES.record(period > 1);
            self.checks.is_multiple_of(period)
        };
        self.checks += 1;
        let reads_entries = is_due && self.paused_checks == 0;
        planted!("space_waits_for_idle" => let reads_entries = reads_entries && is_idle);
        let threshold_bytes = knobs::FREED_BYTES_MIN.get();

        // Treat the disk as full early. Otherwise later writes would use up the remaining space and enlarge the table
        // that must fit in the reserve.
        let with_ranges = candidates.iter().filter(|candidate| candidate.memtable.has_ranges());
        let largest_bytes = with_ranges.map(|candidate| candidate.memtable.bytes() as u64).max().unwrap_or(0);
        if knobs::RANGE_MEMTABLE_BYTES_MIN.is_reached(largest_bytes)
            && core.env.disk().free_space(&core.dir).is_ok_and(|free| free < largest_bytes)
        {
            core.space.is_full.store(true, Ordering::Release);
        }

        let mut check = SpaceCheck { room, is_idle, reads_entries, threshold_bytes, reads: 0 };
        let mut worthwhile = Vec::new();
        for candidate in &candidates {
            if check.is_worth_flushing(&core.space, candidate) {
                worthwhile.push(candidate.keyspace);
            }
        }
        let pause = (check.reads / knobs::SPACE_CHECK_READS.get()).min(PAUSED_CHECKS_MAX);
        knobs::SPACE_CHECK_READS.record(pause > 0);
        self.paused_checks = pause.max(self.paused_checks.saturating_sub(1));

        if !worthwhile.is_empty() {
            let switched = core.try_run_as_leader(|leader| leader.switch_without_waiting(core, &worthwhile));
            if switched.is_none() {
                return;
            }
        }
        if is_idle && reads_entries {
            self.examined_seq = visible;
        }
    }
}

fn candidates(core: &Core) -> Vec<Candidate> {
    let state = core.state.lock();
    let non_empty = state.trees.values().filter(|tree_state| !tree_state.memtable.entries.is_empty());
    let candidate = |tree_state: &TreeState| Candidate {
        keyspace: tree_state.tree.id,
        memtable: tree_state.memtable.entries.clone(),
        version: Arc::clone(&tree_state.version),
    };
    non_empty.map(candidate).collect()
}

impl SpaceCheck {
    /// Returns true if flushing `candidate` would free enough WAL or table space.
    fn is_worth_flushing(&mut self, space: &SpaceMonitor, candidate: &Candidate) -> bool {
        let Candidate { memtable, version, .. } = candidate;
        if self.room.wants_flush_of(memtable.bytes() as u64) || (memtable.has_ranges() && space.is_full()) {
            return true;
        }

        let freed_bytes_min = self.threshold_bytes.max(memtable.bytes() as u64);
        if version.stored_bytes() < freed_bytes_min {
            return false;
        }

        let mut shadowed = ShadowedBytes::under(version, 0);
        shadowed.note_ranges_of(memtable, self.reads_entries);
        let range_deleted_bytes = shadowed.take();
        if range_deleted_bytes >= freed_bytes_min {
            return true;
        }
        if !self.reads_entries {
            return false;
        }

        shadowed.note_entries_of(memtable);
        self.reads += shadowed.reads;
        let gain = if self.is_idle { 1 } else { GAIN_MIN };
        let freed_bytes = range_deleted_bytes + shadowed.take();
        knobs::FREED_BYTES_MIN.record(freed_bytes >= self.threshold_bytes.max(memtable.bytes() as u64 * gain))
    }
}

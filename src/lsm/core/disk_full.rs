//! [`SpaceMonitor`]: frees space on a full device, and after many keys were deleted at once.
//!
//! A delete in a memtable frees no space, because the data it hides is removed only after a table holds the delete. So the flush thread
//! regularly checks the memtables, and flushes those that free more space than they need: twice as much while there are writes, so that
//! values which keep their size do not count. The [reserve](super::room) keeps the engine's own writers from filling the device.
//!
//! The device counts as full once a write has failed, or a memtable with range tombstones would not fit. Then:
//!
//! 1. A write to the log or MANIFEST that finds no space is repeated with space lent by the [`Reserve`]. For the log this applies only to
//!    writes with range deletes.
//! 2. Each memtable with range tombstones is flushed, however little they cover. Later writes go to the next one.
//! 3. It is flushed together with all older ones of its keyspace, to one table, without the entries it covers. That table overwrites the
//!    reserve. So recovery needs no more space if nearly all data was deleted.
//! 4. Log segments that are not needed are deleted instead of being kept for reuse.
//! 5. An older table in which a few entries survive must be rewritten before it frees anything. So the first output of a compaction among
//!    range tombstones overwrites the reserve too.
//!
//! **Limits:** a failing flush takes the remaining space while it runs. A concurrent range delete may then be refused, and must be repeated.
//! The entries that survive in the flushed memtables must fit into the remaining space.
//!
//! **Invariant:** memtables that are flushed together are adjacent in commit order, and the MANIFEST adds all of them in one edit.
//!
//! The marks of this file and of `reserve` are not declared, because campaigns rarely fill a device.

use super::commit::Leader;
use super::compaction::Hidden;
use super::state::{Core, State};
use crate::base::{ErrorKind, Result};
use crate::env::{Disk, Env};
use crate::log::Log;
use crate::lsm::data::manifest::Manifest;
use crate::lsm::data::memtable::AnyMemtable;
use crate::lsm::data::table::{TableBuilder, TableOptions};
use crate::lsm::parts::reserve::{LOAN_BYTES, Reserve};
use crate::lsm::versions::tree::{ImmutableMemtable, TreeState};
use crate::lsm::versions::version::Version;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// Minimum space that a flush must free if it runs only for that and the device is not full.
const WORTH_BYTES: u64 = 1 << 20;
/// While there are writes, a check reads so many entries on average. With more of them, some checks read none.
const ENTRIES_PER_CHECK: usize = 1 << 15;
/// While there are writes, a flush for hidden entries frees at least so many times the memtable's size.
const GAIN_MIN: u64 = 2;
/// After a check that has read so many keys in tables, one further check reads none, up to a limit.
const READS_PER_CHECK: u64 = 64;
const PAUSED_CHECKS_MAX: u64 = 4;
/// Space for one edit of the MANIFEST, unless keys are very long or tables very numerous.
const EDIT_BYTES: u64 = 4 << 10;

/// Range deletes end their memtable at once only while fewer full ones than this wait, since each read passes all of them.
const WAITING_MAX: usize = 16;

/// The known state of the device's space.
pub(in crate::lsm) struct SpaceMonitor<E: Env> {
    pub(in crate::lsm) reserve: Reserve<E>,
    /// A write found no space, and no flush has succeeded since.
    is_full: AtomicBool,
    /// The newest commit at the last complete check of all memtables.
    looked: AtomicU64,
    /// The newest commit at the last check.
    seen: AtomicU64,
    /// Number of checks so far.
    checks: AtomicUsize,
    /// Number of the next checks that examine no entries.
    paused_checks: AtomicU64,
}

impl<E: Env> SpaceMonitor<E> {
    pub(in crate::lsm) fn open(env: &E, dir: &Path) -> SpaceMonitor<E> {
        SpaceMonitor {
            reserve: Reserve::open(env, dir),
            is_full: AtomicBool::new(false),
            looked: AtomicU64::new(0),
            seen: AtomicU64::new(0),
            checks: AtomicUsize::new(0),
            paused_checks: AtomicU64::new(0),
        }
    }

    /// Records whether a write found no space.
    pub(in crate::lsm) fn note<T>(&self, result: &Result<T>) {
        if matches!(result, Err(error) if *error.kind() == ErrorKind::NoSpace) {
            self.is_full.store(true, Ordering::Release);
        }
    }

    pub(in crate::lsm) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Acquire)
    }

    /// Called after a table was flushed and the log before it truncated.
    pub(in crate::lsm) fn flushed(&self, log: &Log<E>) {
        if self.is_full.swap(false, Ordering::AcqRel) {
            log.release_space();
            self.reserve.fill();
        }
    }

    /// Calls `write`, and repeats it with space from the reserve if the device is full.
    pub(in crate::lsm) fn with_reserve<T>(&self, mut write: impl FnMut() -> Result<T>) -> Result<T> {
        let mut loan_bytes = LOAN_BYTES;
        loop {
            match write() {
                Err(error) if *error.kind() == ErrorKind::NoSpace && self.reserve.lend(loan_bytes) => loan_bytes *= 2,
                done => return done,
            }
        }
    }

    /// Returns how many full memtables of a keyspace are flushed together, oldest first.
    pub(super) fn count_together(&self, of: &TreeState<E>) -> usize {
        let has_ranges = |full: &Arc<ImmutableMemtable>| full.memtable.has_ranges();
        let last = if self.is_full() { of.immutables.iter().rposition(has_ranges) } else { None };
        last.unwrap_or(0) + 1
    }
}

impl<E: Env> Core<E> {
    /// Ensures space for an edit of the MANIFEST, before its table takes the rest of the reserve.
    fn make_room_in_manifest(&self) -> Result<()> {
        let mut manifest = self.manifest.lock();
        let has_room =
            |manifest: &mut Manifest<E>| if manifest.is_spoilt() { Ok(()) } else { manifest.make_room(EDIT_BYTES) };
        self.space.with_reserve(|| has_room(&mut manifest))
    }

    /// Creates table `number` at `path`. If the device is full and the table `frees_space`, it overwrites the reserve.
    pub(super) fn create_table(
        &self,
        path: &Path,
        number: u64,
        options: TableOptions,
        frees_space: bool,
    ) -> Result<TableBuilder<E>> {
        if frees_space && self.space.is_full() {
            match self.make_room_in_manifest() {
                // The table may leave enough of the reserve.
                Err(error) if *error.kind() == ErrorKind::NoSpace => {}
                made => made?,
            }
            if self.space.reserve.give(path) {
                return TableBuilder::reuse(&self.env, path, number, options);
            }
        }
        TableBuilder::create(&self.env, path, number, options)
    }

    /// Returns true if the memtable of `keyspace` must be flushed even if there are already too many full ones.
    pub(super) fn is_way_out(&self, state: &State<E>, keyspace: u32) -> bool {
        self.space.is_full() && state.trees.get(&keyspace).is_some_and(|of| of.memtable.entries.has_ranges())
    }

    /// Returns true if a range delete is the last commit of its memtable. Later values might not fit into the table that frees the device.
    pub(super) fn switches_after_range_delete(&self, keyspace: u32) -> bool {
        self.space.is_full() && self.state.lock().trees[&keyspace].immutables.len() < WAITING_MAX
    }

    /// Switches memtables that free space once they are in a table. Called by the flush thread, which does not wait for a commit leader but
    /// tries again later.
    pub(super) fn flush_for_space(&self) {
        let visible = self.visible().0;
        let room = self.room();
        if self.space.looked.load(Ordering::Relaxed) == visible && !self.space.is_full() && !room.is_tight {
            return;
        }

        // All entries are examined only once between two writes.
        let is_idle = self.space.seen.swap(visible, Ordering::Relaxed) == visible;
        let deleting: Vec<_> = {
            let state = self.state.lock();
            let looked_at = state.trees.values().filter(|of| !of.memtable.entries.is_empty());
            looked_at.map(|of| (of.tree.id, of.memtable.entries.clone(), Arc::clone(&of.version))).collect()
        };
        let entries: usize = deleting.iter().map(|(_, memtable, _)| memtable.len()).sum();
        let check = self.space.checks.fetch_add(1, Ordering::Relaxed);
        let paused_checks = self.space.paused_checks.load(Ordering::Relaxed);
        let is_due = if is_idle {
            self.space.looked.load(Ordering::Relaxed) != visible
        } else {
            check.is_multiple_of(1 + entries / ENTRIES_PER_CHECK)
        };
        let reads_entries = is_due && paused_checks == 0;
        let worth_bytes = self.env.limit("lsm.space_worth", WORTH_BYTES);
        let bytes = deleting.iter().map(|(_, memtable, _)| memtable).filter(|memtable| memtable.has_ranges());
        let bytes = bytes.map(|memtable| memtable.bytes() as u64).max().filter(|bytes| *bytes >= WORTH_BYTES);

        // Otherwise later writes would take the last space, and join the table that has to fit into the reserve.
        if bytes.is_some_and(|bytes| self.env.disk().free_space(&self.dir).is_ok_and(|free| free < bytes)) {
            self.space.is_full.store(true, Ordering::Release);
        }

        let mut reads = 0;
        let mut is_worth = |memtable: &AnyMemtable, version: &Version<E>| {
            if room.wants_flush_of(memtable.bytes() as u64) || memtable.has_ranges() && self.space.is_full() {
                return true;
            }
            let least = worth_bytes.max(memtable.bytes() as u64);
            if version.stored_bytes() < least {
                return false;
            }

            let mut hidden = Hidden::under(version, 0);
            hidden.note_ranges_of(memtable);
            let under_ranges = hidden.take();
            if under_ranges >= least || !reads_entries {
                return under_ranges >= least;
            }

            hidden.note_entries_of(memtable);
            reads += hidden.reads;
            under_ranges + hidden.take() >= if is_idle { least } else { least * GAIN_MIN }
        };
        let worth = deleting.iter().filter(|(_, memtable, version)| is_worth(memtable, version));
        let worth: Vec<u32> = worth.map(|(id, ..)| *id).collect();
        let pause = (reads / READS_PER_CHECK).min(PAUSED_CHECKS_MAX);
        self.space.paused_checks.store(pause.max(paused_checks.saturating_sub(1)), Ordering::Relaxed);

        let switched = worth.is_empty() || self.try_run_as_leader(|leader| self.switch_all(leader, &worth)).is_some();
        if switched && is_idle && reads_entries {
            self.space.looked.store(visible, Ordering::Relaxed);
        }
    }

    pub(in crate::lsm) fn switch_all(&self, leader: &mut Leader<E>, keyspaces: &[u32]) {
        let end = self.end_of(leader);
        for keyspace in keyspaces {
            let is_filled = leader.trees.get(keyspace).is_some_and(|writing| !writing.memtable.entries.is_empty());
            let state = self.state.lock();
            if is_filled && (self.has_room(&state, *keyspace) || self.is_way_out(&state, *keyspace)) {
                self.env.reached("lsm.flush_for_space");
                self.put_empty_memtable(leader, end, *keyspace, state);
            }
        }
    }
}

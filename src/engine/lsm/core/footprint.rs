//! [`Footprint`] accounts for the files that count against a [`DiskLimit`] besides live tables and blob files.
//!
//! The figures are only maintained while there is a limit, and reading them does no I/O.
//!
//! **Invariant:** apart from compaction outputs and obsolete files, which have their own share of the limit, the files
//! exceed [`Core::used_disk_bytes`] by no more than a newly allocated WAL segment, even after every memtable has been
//! written to a table. **Checked by** `disk_usage_covers_every_file`.

use super::compaction::{garbage, slices};
use super::state::{Core, State};
use crate::lsm::config::disk_limit::DiskLimit;
use crate::lsm::files::file_names::WAL_DIR;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};

/// The sizes of the WAL, the metadata and the files that are being deleted.
#[derive(Default)]
pub(in crate::lsm) struct Footprint {
    /// The size of the WAL directory minus the log's end position when it was listed, with wraparound. Adding the
    /// current end position accounts for everything that was appended since.
    wal_offset: AtomicU64,
    manifest_bytes: AtomicU64,
    /// Files that have left the obsolete lists but still exist.
    deleting_bytes: AtomicU64,
    has_backlog: AtomicBool,
}

impl Footprint {
    pub(in crate::lsm) fn set_manifest_bytes(&self, bytes: u64) {
        self.manifest_bytes.store(bytes, Relaxed);
    }

    /// Keeps counting files that leave the obsolete lists. The caller must hold the state lock.
    pub(super) fn begin_delete(&self, bytes: u64) {
        self.deleting_bytes.fetch_add(bytes, Relaxed);
    }

    pub(super) fn end_delete(&self, bytes: u64) {
        self.deleting_bytes.fetch_sub(bytes, Relaxed);
    }

    pub(super) fn deleting_bytes(&self) -> u64 {
        self.deleting_bytes.load(Relaxed)
    }
}

impl State {
    /// Returns the size of the tables and blob files that will be deleted once no reader holds them.
    pub(super) fn obsolete_bytes(&self) -> u64 {
        let tables = self.obsolete.iter().map(|table| table.info().file_bytes);
        let blobs = self.obsolete_values.iter().map(|file| file.info().file_bytes);
        tables.chain(blobs).sum()
    }
}

impl Core {
    /// Returns the space that the writes so far need. An unflushed write counts twice, because its table is written
    /// before its WAL segment is dropped.
    pub(in crate::lsm) fn used_disk_bytes(&self) -> u64 {
        let active_bytes = self.memory.active_memtable_bytes();
        let sizes = self.memory.sizes();
        sizes.stored_bytes + sizes.full_memtable_bytes + active_bytes + self.wal_file_bytes() + self.metadata_bytes()
    }

    fn wal_file_bytes(&self) -> u64 {
        self.footprint.wal_offset.load(Acquire).wrapping_add(self.log.end().0)
    }

    /// Returns true if the active memtables have outgrown their share because they could not be switched.
    pub(in crate::lsm) fn is_flush_overdue(&self) -> bool {
        self.room().limit.is_some_and(|limit| self.memory.active_memtable_bytes() > limit.overdue_bytes())
    }

    /// Returns true if a flush would free enough of the limit to be worth its cost.
    pub(in crate::lsm) fn has_reclaimable_wal(&self) -> bool {
        let Some(limit) = self.gauge.limit() else { return false };
        self.memory.active_memtable_bytes() >= limit.check_bytes() || self.wal_file_bytes() > limit.overdue_bytes()
    }

    /// Returns true if a flush or compaction is freeing space, or too much garbage is about to trigger one.
    pub(in crate::lsm) fn is_reclaiming_space(&self) -> bool {
        let current = self.tree.current();
        let garbage_bytes_max = garbage::bytes_max(current.version.stored_bytes(), &self.tree.options(), self.room());
        let has_excess = garbage::bytes(&current.version, self.oldest_reader()) > garbage_bytes_max;

        let state = self.state.lock();
        state.compactions.running().frees_space()
            || (state.index.flushes() > 0 && state.flush_error.is_none())
            || self.footprint.deleting_bytes() > 0
            || ((has_excess || self.footprint.has_backlog.load(Relaxed)) && self.can_compact(&state))
    }

    fn can_compact(&self, state: &State) -> bool {
        state.compaction_failure(self.tree.id).is_none() && !state.compactions.is_paused()
    }

    /// Returns true if writers should wait for sliced compaction. A backlog that built up while a cache fills would
    /// otherwise have to be worked off in one long wait, before the first delete could free any space.
    pub(in crate::lsm) fn has_compaction_backlog(&self) -> bool {
        self.footprint.has_backlog.load(Relaxed) && self.can_compact(&self.state.lock())
    }

    pub(super) fn measure_backlog(&self, limit: DiskLimit) {
        let table_bytes = slices::table_bytes(&self.tree.options(), self.room());
        let bytes =
            table_bytes.map_or(0, |table_bytes| slices::backlog_bytes(&self.tree.current().version, table_bytes));
        // A larger backlog predates the limit, and writers do not wait for what they did not cause.
        let awaited = limit.compaction_bytes() / 2..limit.compaction_bytes().saturating_mul(3);
        self.footprint.has_backlog.store(awaited.contains(&bytes), Relaxed);
    }

    /// Returns the size of the ballast file and of two MANIFESTs, which coexist during a rewrite.
    pub(in crate::lsm) fn metadata_bytes(&self) -> u64 {
        self.space.reserve.target_bytes() + 2 * self.footprint.manifest_bytes.load(Relaxed)
    }

    /// Measures the WAL, including its spare files and preallocated space. An error keeps the previous measurement.
    pub(super) fn measure_wal(&self) {
        let end = self.log.end().0;
        if let Ok(files) = self.env.disk().list(&self.dir.join(WAL_DIR)) {
            let bytes: u64 = files.iter().map(|file| file.bytes).sum();
            self.footprint.wal_offset.store(bytes.wrapping_sub(end), Release);
        }
    }

    /// Returns the size at which the MANIFEST is rewritten.
    pub(super) fn manifest_bytes_max(&self) -> u64 {
        self.options.manifest_bytes_max.min(self.gauge.limit().map_or(u64::MAX, DiskLimit::manifest_bytes))
    }
}

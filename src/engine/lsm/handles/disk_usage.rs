//! APIs for an application that keeps the engine's files within a [`DiskLimit`].

use super::db::DB;
use crate::base::Result;
use crate::base::key::SeqNum;
use crate::lsm::config::disk_limit::DiskLimit;
use crate::lsm::core::compaction::{ShadowedBytes, garbage};
use crate::lsm::data::ttl::ReadPoint;

/// An estimate of what the default keyspace's tables and blob files contain. It ignores unflushed writes and deletes.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct DiskUsage {
    /// What would remain after a full compaction.
    pub live_bytes: u64,
    /// Garbage that cannot be reclaimed until a snapshot is released, and metadata beyond its share of the limit.
    pub pinned_bytes: u64,
}

#[doc(hidden)]
impl DB {
    /// Keeps garbage, the WAL and compaction output within their shares of `limit`. The engine itself never deletes or
    /// rejects data to meet it.
    pub fn set_disk_limit(&self, limit: Option<DiskLimit>) {
        let core = self.core();
        core.gauge.set_limit(limit);
        core.log.limit_segments(limit.map_or(u64::MAX, DiskLimit::wal_segment_bytes));
        core.measure_disk_space();

        let _state = core.state.lock();
        core.work.notify_all();
    }

    /// Returns the limit set by [`set_disk_limit`](Self::set_disk_limit).
    pub fn disk_limit(&self) -> Option<DiskLimit> {
        self.core().gauge.limit()
    }

    /// Returns the size of the tables, blob files, WAL and metadata, plus the room needed to flush the memtables. The
    /// figure is only meaningful while there is a limit. Does no I/O.
    pub fn used_disk_bytes(&self) -> u64 {
        self.core().used_disk_bytes()
    }

    /// Returns true if writers should wait because flushes are behind, and the next table would otherwise become too
    /// large to compact within the limit.
    pub fn is_flush_overdue(&self) -> bool {
        self.core().is_flush_overdue() && self.core().state.lock().flush_error.is_none()
    }

    /// Starts flushing the default keyspace's memtable, without waiting for it.
    #[doc(hidden)]
    pub fn start_flush(&self) {
        self.default_keyspace().start_flush();
    }

    /// Flushes the memtables and drops their WAL, unless background work is about to free space anyway. Call this
    /// while writers wait for space, because otherwise only a write triggers a flush.
    ///
    /// # Errors
    /// Same as [`flush`](Self::flush).
    pub fn reclaim_wal(&self) -> Result<()> {
        let core = self.core();
        core.check_running()?;
        if core.is_flush_overdue() {
            core.run_as_leader(|leader| leader.check_sizes(core));
            return Ok(());
        }
        // Even a tiny memtable may hold the deletes that bring the live data back within its share.
        let awaits_deletes = || {
            self.disk_limit().is_some_and(|limit| self.disk_usage().live_bytes > limit.live_bytes())
                && !core.tree.current().memtable.is_empty()
        };
        if !(core.has_reclaimable_wal() || awaits_deletes()) || core.is_reclaiming_space() {
            return Ok(());
        }

        core.check_log_result(core.log.seal())?;
        core.flush_and_wait(None)?;
        core.measure_disk_space();
        Ok(())
    }

    /// Estimates the live data, without any I/O.
    pub fn disk_usage(&self) -> DiskUsage {
        let core = self.core();
        let current = core.tree.current();
        let oldest = core.oldest_reader();
        let garbage_bytes = garbage::bytes(&current.version, ReadPoint { seq: SeqNum::MAX, ..oldest });
        let metadata_bytes_max = core.gauge.limit().map_or(u64::MAX, DiskLimit::metadata_bytes);
        DiskUsage {
            live_bytes: current.version.stored_bytes() - garbage_bytes,
            pinned_bytes: garbage_bytes.saturating_sub(garbage::bytes(&current.version, oldest))
                + core.metadata_bytes().saturating_sub(metadata_bytes_max),
        }
    }

    /// Returns true if writers should wait because compactions are behind. Only meaningful while there is a limit.
    #[doc(hidden)]
    pub fn has_compaction_backlog(&self) -> bool {
        self.core().has_compaction_backlog()
    }

    /// Returns true if corruption has stopped the compactions of a keyspace, so that its garbage is not reclaimed.
    #[doc(hidden)]
    pub fn is_compaction_corrupt(&self) -> bool {
        self.core().state.lock().trees.values().any(|tree_state| tree_state.damage.is_some())
    }

    /// Returns the number of completed flushes.
    #[doc(hidden)]
    pub fn flush_count(&self) -> u64 {
        self.core().counters.flushes.get()
    }

    /// Estimates how much of [`DiskUsage::live_bytes`] the memtables delete or replace. Reads a sample of their keys.
    #[doc(hidden)]
    pub fn unflushed_garbage_bytes(&self) -> u64 {
        let current = self.core().tree.current();
        let mut shadowed = ShadowedBytes::under(&current.version, 0).precise(true);
        for memtable in current.immutables.iter().map(|full| &full.memtable).chain([&current.memtable]) {
            shadowed.note_ranges_of(memtable, true);
            shadowed.note_entries_of(memtable);
        }
        shadowed.take()
    }

    /// Estimates how far deleting `keys` and a half-open `range` would lower [`DiskUsage::live_bytes`].
    #[doc(hidden)]
    pub fn bytes_freed_by(&self, keys: &[Vec<u8>], range: Option<(Vec<u8>, Vec<u8>)>) -> u64 {
        let current = self.core().tree.current();
        let mut shadowed = ShadowedBytes::under(&current.version, 0).precise(true);
        for key in keys {
            shadowed.sample_key(key, crate::base::key::ValueKind::Delete);
        }
        if let Some((begin, end)) = range {
            shadowed.measure_range(&begin, &end, 1, true);
        }
        shadowed.take()
    }
}

//! [`DiskSpace`] tracks free disk space, and how much of it the engine needs in order to reclaim more.
//!
//! A delete only frees space after a flush and a compaction, which both write first. The *reserve*, the space kept free
//! for them, therefore covers the memtables, the largest file (one compaction [step](super::compaction::steps)), and
//! some slack for the WAL and tombstones. As free space approaches the reserve:
//!
//! 1. Less garbage is allowed, and large compactions run in steps.
//! 2. The disk is *tight*: memtables are flushed early, and the log keeps no segment files for reuse.
//! 3. The disk is *nearly full*: the engine sets a flag but still accepts every write. It is up to the caller to reject
//!    those that add data.
//!
//! On a small disk, flushes and compactions write smaller files to keep the reserve small. An older release may have
//! left a much larger file or WAL, and reserving its full size could block all writes, so each adds at most an eighth
//! of the disk to the reserve. If WAL replay produces such an oversized memtable, the nearly-full flag stays clear
//! until it is flushed, because that flush may briefly fill the disk or never fit.
//!
//! A [`DiskLimit`] tightens the same bounds on garbage, flushes and compactions, however much space is free.
//!
//! The commit leader measures free space after each MiB written. Other threads do so after each flush or compaction,
//! and once a second while idle.
//!
//! **Limits:** this reserve is not backed by a file, so if another process takes the space, only the [small
//! reserve](super::disk_full) remains. On a full disk, a large pre-existing file is only freed once most of its data is
//! deleted.

use super::memory::MemoryAccount;
use crate::lsm::config::disk_limit::DiskLimit;
use crate::lsm::config::knobs;
use aidb_env::Env;
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The slack is the capacity divided by this, but at least one WAL segment except on tiny disks.
const SLACK_DIVISOR: u64 = 64;
const SLACK_BYTES_MIN: u64 = 16 << 20;
const SLACK_BYTES_MAX: u64 = 1 << 30;
/// Output files are limited to the capacity divided by this. The minimum limit is twice the small table threshold, so
/// that outputs are not merged again.
const FILE_SIZE_DIVISOR: u64 = 16;
const FILE_BYTES_MIN: u64 = 2 << 20;
/// The reserve's shares for memtables and for a compaction step are each limited to the capacity divided by this.
const RESERVE_DIVISOR: u64 = 8;

/// A free space measurement and the limits derived from it.
#[derive(Clone, Copy, Debug)]
pub(in crate::lsm) struct DiskSpace {
    pub(in crate::lsm) reserve_bytes: u64,
    /// Free space in excess of the reserve.
    writable_bytes: u64,
    /// Free bytes left after a flush and a compaction step. Less than `writable_bytes` only if a file or the memtables
    /// exceed their share of the reserve.
    spare_bytes: u64,
    /// How much space an export may use while leaving room for concurrent writes and their flush.
    pub(in crate::lsm) export_bytes: u64,
    /// The size at which the memtables are flushed, so that they and their tables fit the reserve.
    unflushed_bytes_max: u64,
    /// Whether the reserve is large enough to flush all memtables.
    covers_memtables: bool,
    slack_bytes: u64,
    /// Total size of all tables and blob files.
    stored_bytes: u64,
    /// Limit on the combined output of running compactions.
    pub(in crate::lsm) compaction_bytes: u64,
    /// Maximum size of a compaction output file.
    pub(in crate::lsm) file_bytes_max: u64,
    pub(in crate::lsm) is_tight: bool,
    pub(in crate::lsm) limit: Option<DiskLimit>,
}

impl DiskSpace {
    const AMPLE: DiskSpace = DiskSpace {
        reserve_bytes: 0,
        writable_bytes: u64::MAX,
        spare_bytes: u64::MAX,
        export_bytes: u64::MAX,
        unflushed_bytes_max: u64::MAX,
        covers_memtables: true,
        slack_bytes: 0,
        stored_bytes: 0,
        compaction_bytes: u64::MAX,
        file_bytes_max: u64::MAX,
        is_tight: false,
        limit: None,
    };

    fn of(free_bytes: u64, stored_bytes: u64, unflushed_bytes: u64, largest_file_bytes: u64) -> DiskSpace {
        let capacity = free_bytes.saturating_add(stored_bytes + unflushed_bytes);
        let slack_bytes = (capacity / SLACK_DIVISOR).clamp(SLACK_BYTES_MIN.min(capacity / 16), SLACK_BYTES_MAX);
        let step_bytes = (largest_file_bytes + largest_file_bytes / 8).min(capacity / 4);
        let spare_bytes = free_bytes.saturating_sub(slack_bytes + unflushed_bytes + step_bytes);

        let share_bytes_max = (capacity / RESERVE_DIVISOR).max(2 * FILE_BYTES_MIN);
        let reserve_bytes = slack_bytes + unflushed_bytes.min(share_bytes_max) + step_bytes.min(share_bytes_max);

        DiskSpace {
            reserve_bytes,
            writable_bytes: free_bytes.saturating_sub(reserve_bytes),
            spare_bytes,
            export_bytes: free_bytes.saturating_sub(reserve_bytes + slack_bytes + unflushed_bytes.min(share_bytes_max)),
            // Leave headroom: a step needs an eighth more than its file, and memtables grow between measurements.
            unflushed_bytes_max: share_bytes_max / 4 * 3,
            covers_memtables: unflushed_bytes <= share_bytes_max,
            slack_bytes,
            stored_bytes,
            // Compactions leave half of the spare space to the writers.
            compaction_bytes: step_bytes + spare_bytes / 2,
            file_bytes_max: (capacity / FILE_SIZE_DIVISOR).max(FILE_BYTES_MIN),
            // A flush writes its table before any WAL space is freed.
            is_tight: spare_bytes < 2 * (unflushed_bytes + slack_bytes),
            limit: None,
        }
    }

    fn within(self, limit: DiskLimit) -> DiskSpace {
        DiskSpace {
            unflushed_bytes_max: self.unflushed_bytes_max.min(limit.unflushed_bytes()),
            compaction_bytes: self.compaction_bytes.min(limit.compaction_bytes()),
            file_bytes_max: self.file_bytes_max.min(limit.file_bytes()),
            limit: Some(limit),
            ..self
        }
    }

    /// Returns whether there is room to keep WAL segments for reuse.
    pub(super) fn keeps_spare_segments(self) -> bool {
        !self.is_tight && self.limit.is_none_or(DiskLimit::has_room_for_spares)
    }

    /// Returns the garbage that the disk can afford in a keyspace of `stored_bytes`.
    pub(in crate::lsm) fn garbage_bytes_max(self, stored_bytes: u64) -> u64 {
        let total_limit = self.spare_bytes.saturating_mul(2).max(self.slack_bytes / 2);
        let total_limit = self.limit.map_or(total_limit, |limit| total_limit.min(limit.garbage_bytes()));
        let share = stored_bytes as f64 / self.stored_bytes.max(stored_bytes).max(1) as f64;
        (total_limit as f64 * share) as u64
    }

    /// Returns true if memtables totaling `bytes` should be flushed early, to free WAL space or stay within the
    /// reserve.
    pub(super) fn wants_flush_of(self, bytes: u64) -> bool {
        let is_large_for_tight_disk = self.is_tight && bytes >= (self.slack_bytes / 2).max(self.spare_bytes / 4);
        is_large_for_tight_disk || bytes >= self.unflushed_bytes_max
    }
}

/// The last measurement. Its lock is never held during an `Env` operation.
pub(in crate::lsm) struct DiskSpaceGauge {
    last: Mutex<DiskSpace>,
    is_nearly_full: Arc<AtomicBool>,
    /// Set once the memtables first fit the reserve, which means that any oversized ones from WAL replay are gone.
    has_covered_memtables: AtomicBool,
    /// The [`DiskLimit`], or 0 if there is none.
    limit_bytes: AtomicU64,
}

impl Default for DiskSpaceGauge {
    fn default() -> DiskSpaceGauge {
        DiskSpaceGauge {
            last: Mutex::new(DiskSpace::AMPLE),
            is_nearly_full: Arc::default(),
            has_covered_memtables: AtomicBool::new(false),
            limit_bytes: AtomicU64::new(0),
        }
    }
}

impl DiskSpaceGauge {
    /// Returns the latest measurement.
    pub(super) fn last(&self) -> DiskSpace {
        let room = *self.last.lock();
        let bytes_max = knobs::COMPACTION_BYTES_MAX.get();
        DiskSpace { compaction_bytes: room.compaction_bytes.min(bytes_max), ..room }
    }

    #[inline]
    pub(in crate::lsm) fn limit(&self) -> Option<DiskLimit> {
        DiskLimit::new(self.limit_bytes.load(Ordering::Relaxed))
    }

    pub(in crate::lsm) fn set_limit(&self, limit: Option<DiskLimit>) {
        self.limit_bytes.store(limit.map_or(0, DiskLimit::bytes), Ordering::Relaxed);
    }

    /// Returns the flag that is set while the disk is nearly full.
    pub(in crate::lsm) fn nearly_full_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_nearly_full)
    }

    /// Measures the free space in `dir`, taking the engine's data sizes from `memory`.
    pub(super) fn measure(&self, env: &Env, dir: &Path, memory: &MemoryAccount) -> DiskSpace {
        let sizes = memory.sizes();
        let unflushed_bytes = sizes.full_memtable_bytes + memory.active_memtable_bytes();

        let room = if knobs::MEASURED_DATA_BYTES_MIN.is_reached(sizes.stored_bytes + unflushed_bytes)
            && let Ok(free_bytes) = env.disk().free_space(dir)
        {
            DiskSpace::of(free_bytes, sizes.stored_bytes, unflushed_bytes, sizes.largest_file_bytes)
        } else {
            DiskSpace::AMPLE
        };
        let room = self.limit().map_or(room, |limit| room.within(limit.scaled_to(sizes.stored_bytes)));

        self.record(room, unflushed_bytes);
        room
    }

    /// Stores a measurement and updates the nearly-full flag.
    fn record(&self, room: DiskSpace, unflushed_bytes: u64) {
        let mut last = self.last.lock();
        *last = room;

        // Ignore a size of zero, which may just mean that the commit leader has not measured the memtables yet.
        if room.covers_memtables && unflushed_bytes > 0 {
            self.has_covered_memtables.store(true, Ordering::Relaxed);
        }
        let has_large_replay = !room.covers_memtables && !self.has_covered_memtables.load(Ordering::Relaxed);

        // Apply hysteresis, so that the next write does not set the flag again.
        let was_full = self.is_nearly_full.load(Ordering::Relaxed);
        let writable_bytes_min = if was_full { room.slack_bytes / 4 } else { 0 };
        self.is_nearly_full.store(room.writable_bytes <= writable_bytes_min && !has_large_replay, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn oversized_legacy_files_and_memtables_do_not_block_writes() {
        let with_large_table = DiskSpace::of(60 * MIB, 120 * MIB, 2 * MIB, 61 * MIB);
        assert!(with_large_table.writable_bytes > 20 * MIB && with_large_table.is_tight, "{with_large_table:?}");

        let with_large_memtable = DiskSpace::of(57 * MIB, 0, 67 * MIB, 0);
        assert!(with_large_memtable.writable_bytes > 30 * MIB, "{with_large_memtable:?}");
    }

    #[test]
    fn only_a_replayed_memtable_suppresses_the_flag() {
        let gauge = DiskSpaceGauge::default();
        let is_full_with = |free_bytes, unflushed_bytes| {
            gauge.record(DiskSpace::of(free_bytes, 50 * MIB, unflushed_bytes, 8 * MIB), unflushed_bytes);
            gauge.is_nearly_full.load(Ordering::Relaxed)
        };
        assert!(!is_full_with(60 * MIB, 0));
        assert!(!is_full_with(5 * MIB, 67 * MIB));

        assert!(!is_full_with(60 * MIB, MIB));
        assert!(is_full_with(5 * MIB, 67 * MIB));
    }

    #[test]
    fn memtables_on_a_small_disk_are_flushed_while_they_and_their_tables_fit_the_reserve() {
        for disk_bytes in [64 * MIB, 200 * MIB, 600 * MIB] {
            let mut sizes = (1..).map(|count| count * MIB);
            let flushed =
                sizes.find(|bytes| DiskSpace::of(disk_bytes - bytes, 0, *bytes, 0).wants_flush_of(*bytes)).unwrap();

            let later = DiskSpace::of(disk_bytes / 2 - flushed, disk_bytes / 2, flushed, flushed);
            assert_eq!(later.writable_bytes, later.spare_bytes, "{later:?}");
        }
    }
}

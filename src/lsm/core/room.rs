//! [`Room`]: the free space of the disk, and the part of it that the engine needs to free more.
//!
//! A delete frees space only after a flush and a compaction, and both write first. So the *reserve* is the sum of the memtables, of the
//! largest file, which is [one step](super::compaction::steps) of a compaction, and of some slack for the log and for tombstones. As the
//! free space approaches the reserve:
//!
//! 1. Less garbage is allowed, and large compactions run in steps.
//! 2. The disk is *tight*: memtables are flushed early, and the log keeps no spare segments.
//! 3. It is *nearly full*: the engine raises a flag. It still takes every write, and its owner refuses those that add data.
//!
//! On a small disk, compactions write smaller files, which keeps the reserve small.
//!
//! The commit leader measures the disk after each MiB, and the other threads after each flush, compaction and idle second.
//!
//! **Limit:** the reserve is no file. If another program takes the space, only the [small reserve](super::disk_full) is left.

use super::memory::MemoryAccount;
use crate::env::{Disk, Env};
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// An engine with less data has nothing to free, and does not measure the disk.
const DATA_BYTES_MIN: u64 = 1 << 20;
/// The slack is this part of the space, but at least a segment of the log on all but tiny disks.
const SLACK_PART: u64 = 64;
const SLACK_BYTES_MIN: u64 = 16 << 20;
const SLACK_BYTES_MAX: u64 = 1 << 30;
/// A file takes at most this part of the space. Half of the least limit is not yet a small table, which would be merged.
const FILE_PART: u64 = 16;
const FILE_BYTES_MIN: u64 = 2 << 20;
/// No compaction writes more.
const COMPACTION_BYTES_MAX: u64 = 1 << 44;

/// One measurement of the disk.
#[derive(Clone, Copy, Debug)]
pub(in crate::lsm) struct Room {
    pub(in crate::lsm) reserve_bytes: u64,
    /// The free bytes beyond the reserve.
    spare_bytes: u64,
    slack_bytes: u64,
    /// Tables and value files of all keyspaces.
    stored_bytes: u64,
    /// The bytes that running compactions may write together.
    pub(in crate::lsm) compaction_bytes: u64,
    /// The length at which a compaction ends a file.
    pub(in crate::lsm) file_bytes_max: u64,
    pub(in crate::lsm) is_tight: bool,
}

impl Room {
    const AMPLE: Room = Room {
        reserve_bytes: 0,
        spare_bytes: u64::MAX,
        slack_bytes: 0,
        stored_bytes: 0,
        compaction_bytes: u64::MAX,
        file_bytes_max: u64::MAX,
        is_tight: false,
    };

    fn of(free_bytes: u64, stored_bytes: u64, unflushed_bytes: u64, largest_file_bytes: u64) -> Room {
        let capacity = free_bytes.saturating_add(stored_bytes + unflushed_bytes);
        let slack_bytes = (capacity / SLACK_PART).clamp(SLACK_BYTES_MIN.min(capacity / 16), SLACK_BYTES_MAX);
        let step_bytes = (largest_file_bytes + largest_file_bytes / 8).min(capacity / 4);
        let reserve_bytes = slack_bytes + unflushed_bytes + step_bytes;
        let spare_bytes = free_bytes.saturating_sub(reserve_bytes);
        Room {
            reserve_bytes,
            spare_bytes,
            slack_bytes,
            stored_bytes,
            // Compactions leave half of the spare space to the writers.
            compaction_bytes: step_bytes + spare_bytes / 2,
            file_bytes_max: (capacity / FILE_PART).max(FILE_BYTES_MIN),
            // The table of a flush takes its space before the log gives any back.
            is_tight: spare_bytes < 2 * (unflushed_bytes + slack_bytes),
        }
    }

    /// Returns the garbage that the disk can afford in a keyspace of `stored_bytes`.
    pub(in crate::lsm) fn garbage_bytes_max(self, stored_bytes: u64) -> u64 {
        let of_all = self.spare_bytes.saturating_mul(2).max(self.slack_bytes / 2);
        let share = stored_bytes as f64 / self.stored_bytes.max(stored_bytes).max(1) as f64;
        (of_all as f64 * share) as u64
    }

    /// Returns true if memtables of `bytes` should be flushed before they are full, to free their log.
    pub(super) fn wants_flush_of(self, bytes: u64) -> bool {
        self.is_tight && bytes >= (self.slack_bytes / 2).max(self.spare_bytes / 4)
    }
}

/// The last measurement. Its lock is never held during an `Env` operation.
pub(in crate::lsm) struct RoomGauge {
    last: Mutex<Room>,
    is_nearly_full: Arc<AtomicBool>,
}

impl Default for RoomGauge {
    fn default() -> RoomGauge {
        RoomGauge { last: Mutex::new(Room::AMPLE), is_nearly_full: Arc::default() }
    }
}

impl RoomGauge {
    /// Returns the last measurement of the disk.
    pub(super) fn last<E: Env>(&self, env: &E) -> Room {
        let room = *self.last.lock();
        let bytes_max = env.limit("lsm.compaction_room", COMPACTION_BYTES_MAX);
        Room { compaction_bytes: room.compaction_bytes.min(bytes_max), ..room }
    }

    /// Returns the flag that is set while the disk is nearly full.
    pub(in crate::lsm) fn nearly_full_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_nearly_full)
    }

    /// Measures the disk of `dir`, for an engine with the data that `memory` has counted.
    pub(super) fn measure<E: Env>(&self, env: &E, dir: &Path, memory: &MemoryAccount) -> Room {
        let sizes = memory.sizes();
        let unflushed_bytes = sizes.full_memtable_bytes + memory.active_memtable_bytes();
        let room = if sizes.stored_bytes + unflushed_bytes >= DATA_BYTES_MIN
            && let Ok(free_bytes) = env.disk().free_space(dir)
        {
            Room::of(free_bytes, sizes.stored_bytes, unflushed_bytes, sizes.largest_file_bytes)
        } else {
            Room::AMPLE
        };

        let mut last = self.last.lock();
        *last = room;

        // Writes resume with some room, or each one would raise the flag again.
        let was_full = self.is_nearly_full.load(Ordering::Relaxed);
        let spare_bytes_min = if was_full { room.slack_bytes / 4 } else { 0 };
        self.is_nearly_full.store(room.spare_bytes <= spare_bytes_min, Ordering::Relaxed);
        room
    }
}

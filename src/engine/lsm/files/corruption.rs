//! Corruption tracking. Each open table and blob file has a [`CorruptionFlag`], which is set when a read finds
//! corruption.
//!
//! Readers, compactions and the scrubber set the flag from any thread without locking. The first occurrence is logged
//! with recovery advice.
//!
//! **Invariant:** a single bad read never flags a file. The range is first evicted from the page cache and read again
//! from the device. **Checked by** `cluster_wide_faults_expose_planted_bugs` and
//! `sim/workloads/src/profile/node/fault_scenarios.rs`.

use super::device_watch::DeviceWatch;
use super::file_names::FileType;
use crate::base::logging;
use crate::base::{Error, Result};
use crate::lsm::reads::cache::BlockCache;
use aidb_env::{File, insist};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

/// Recovery advice for corruption when no replica exists.
pub const WAY_OUT: &str = "restore a backup, or stop the program and run `aidb repair`, which keeps all readable data";
/// Recovery advice for corrupt tables and blob files.
pub const REMEDY_DISCARD: &str = "restore a backup, or delete the affected keys with `DB::discard_corrupt_values` \
    or the server's CORRUPTION DISCARD, or else run `aidb repair`";
const REMEDY_RESYNC: &str = "the repair fetches a healthy copy from another server";
/// Recovery advice for a master that has replicas.
pub const WAY_OUT_BY_FAILOVER: &str =
    "if a replica is healthy, send FAILOVER: this server then copies its data, and nothing is lost";

/// The page cache holds files in chunks of up to this size and only evicts whole chunks.
const CACHED_CHUNK_BYTES: u64 = 2 << 20;

/// Evicts `range` from the page cache, so that the next read goes to the disk.
pub(in crate::lsm) fn evict_around(file: &File, range: Range<u64>) {
    file.evict(range.start - range.start % CACHED_CHUNK_BYTES, (range.end + 1).next_multiple_of(CACHED_CHUNK_BYTES));
}

/// Returns whether `error` reports corruption in a blob file. Unlike a corrupt table, that hides no keys.
pub fn is_corrupt_blob(error: &Error) -> bool {
    let name = error.damaged_file().and_then(|path| path.file_name());
    error.is_corruption() && name.is_some_and(|name| matches!(FileType::parse(name), FileType::Values(_)))
}

/// Returns whether `error` reports corruption in a table or blob file, which a discard can remove.
pub fn is_discardable(error: &Error) -> bool {
    let name = error.damaged_file().and_then(|path| path.file_name());
    error.is_corruption()
        && name.is_some_and(|name| matches!(FileType::parse(name), FileType::Table(_) | FileType::Values(_)))
}

/// Engine-wide corruption state.
#[derive(Default)]
pub(in crate::lsm) struct CorruptionState {
    flagged_files: AtomicUsize,
    has_copies: AtomicBool,
    pub(in crate::lsm) has_replicas: AtomicBool,
    pub(in crate::lsm) device: DeviceWatch,
    /// Whether read errors count as corruption, which relies on the scrubber clearing the flag if the device recovers.
    pub(in crate::lsm) is_watched: AtomicBool,
}

impl CorruptionState {
    /// Runs a read at `offset` with hung I/O detection.
    #[inline]
    pub(in crate::lsm) fn watched<T>(&self, offset: u64, read: impl FnOnce() -> T) -> T {
        if self.is_watched.load(Ordering::Relaxed) { self.device.during(offset, read) } else { read() }
    }

    pub(in crate::lsm) fn is_zero(&self) -> bool {
        self.flagged_files.load(Ordering::Acquire) == 0
    }

    /// Sets whether other servers hold the same data, and returns the previous setting.
    pub(in crate::lsm) fn set_has_copies(&self, has_copies: bool) -> bool {
        self.has_copies.swap(has_copies, Ordering::Relaxed)
    }

    pub(in crate::lsm) fn has_copies(&self) -> bool {
        self.has_copies.load(Ordering::Relaxed)
    }

    /// Returns whether there is corruption that a resync will repair.
    pub(in crate::lsm) fn awaits_resync(&self) -> bool {
        !self.is_zero() && self.has_copies()
    }
}

/// Records known corruption in one file.
pub(in crate::lsm) struct CorruptionFlag {
    state: Arc<CorruptionState>,
    is_set: AtomicBool,
    first_error: OnceLock<Error>,
}

impl CorruptionFlag {
    pub(in crate::lsm) fn new(cache: &BlockCache) -> CorruptionFlag {
        CorruptionFlag { state: cache.damage().clone(), is_set: AtomicBool::new(false), first_error: OnceLock::new() }
    }

    /// Reads `range` of `file`, retrying in case an error is transient, and [records](Self::note) a persistent one.
    #[inline]
    pub(in crate::lsm) fn read<T>(
        &self,
        file: &File,
        range: Range<u64>,
        mut read: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let offset = range.start;
        self.confirm(|| self.watched(offset, &mut read), || evict_around(file, range))
    }

    /// Runs `check`. If it reports corruption, calls `evict` and retries, and flags the file if the error persists.
    #[inline]
    pub(in crate::lsm) fn confirm<T>(&self, mut check: impl FnMut() -> Result<T>, evict: impl FnOnce()) -> Result<T> {
        match check() {
            Err(error) if error.is_corruption() => {
                evict();
                check().map_err(|error| self.note(error))
            }
            Err(_) if self.state.is_watched.load(Ordering::Relaxed) => insist(check).map_err(|error| self.note(error)),
            result => result,
        }
    }

    /// Runs a read at `offset` with hung I/O detection.
    #[inline]
    pub(in crate::lsm) fn watched<T>(&self, offset: u64, read: impl FnOnce() -> T) -> T {
        self.state.watched(offset, read)
    }

    /// Flags the file if `error` is corruption, and returns the error with recovery advice attached.
    #[cold]
    pub(in crate::lsm) fn note(&self, error: Error) -> Error {
        if error.damaged_file().is_none() {
            return error;
        }
        let has_copies = self.state.has_copies();
        let advice = match has_copies {
            true => REMEDY_RESYNC,
            false if self.state.has_replicas.load(Ordering::Relaxed) => WAY_OUT_BY_FAILOVER,
            false if is_discardable(&error) => REMEDY_DISCARD,
            false => WAY_OUT,
        };
        let reported = error.with_way_out(advice, has_copies);
        self.first_error.get_or_init(|| error);
        if !self.is_set.swap(true, Ordering::AcqRel) {
            self.state.flagged_files.fetch_add(1, Ordering::AcqRel);
            logging::error!(error = %reported, "failed to read a data file");
        }
        reported
    }

    pub(in crate::lsm) fn get(&self) -> Option<&Error> {
        if self.is_set.load(Ordering::Acquire) { self.first_error.get() } else { None }
    }

    /// Clears the flag and returns whether it was set.
    pub(in crate::lsm) fn clear(&self) -> bool {
        let was_set = self.is_set.swap(false, Ordering::AcqRel);
        self.state.flagged_files.fetch_sub(was_set.into(), Ordering::AcqRel);
        was_set
    }
}

impl Drop for CorruptionFlag {
    fn drop(&mut self) {
        self.clear();
    }
}

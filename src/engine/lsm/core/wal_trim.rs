//! Trims the WAL once the engine is idle and every commit has been flushed.
//!
//! Runs on the flush thread after an idle period, and on a clean shutdown. Under write load the WAL keeps its active
//! segment and a memtable's worth of recycled ones, 80 MiB by default, which would dominate the size of a small idle
//! database.
//!
//! 1. Preallocated space is released, except for the full-disk reserve. Closing the WAL does this too.
//! 2. The active segment is sealed, which makes it durable.
//! 3. Between two commit groups, if all memtables are still empty, the end of the WAL is recorded in the MANIFEST as
//!    the replay position.
//! 4. The log before that position is truncated.
//!
//! The WAL must be kept from the oldest memtable's first entry onward, so a rarely written keyspace can pin it for all
//! others. Such a memtable is flushed early once the WAL space that this would free is many times the cost of the flush
//! ([`laggards`]).
//!
//! **Invariant:** every truncated record precedes both the durable replay position in the MANIFEST and the first entry
//! of every memtable. **Tripped by** `log_rested_too_early` and `wal_trim_skips_recheck`.

use super::state::Core;
use crate::base::Result;
use crate::base::sort::SharedSort;
use crate::lsm::config::knobs;
use crate::lsm::data::manifest::format::VersionEdit;
use crate::lsm::versions::tree::{ActiveMemtable, CommitPosition, TreeState};
use aidb_env::hooks;
use aidb_env::planted;
use std::sync::atomic::Ordering;

/// A non-empty memtable, which pins the WAL from its first entry onward.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Laggard {
    pinned_bytes: u64,
    /// The cost of flushing the memtable.
    cost_bytes: u64,
    keyspace: u32,
}

/// Returns the keyspaces to flush because their memtables pin more WAL than
/// [`wal_bytes_max`](crate::lsm::Options::wal_bytes_max), or enough to make a flush worthwhile.
pub(super) fn laggards<'m>(core: &Core, memtables: impl Iterator<Item = (u32, &'m ActiveMemtable)>) -> Vec<u32> {
    let end = core.log.end().0;
    let flush_bytes = knobs::FLUSH_COST_BYTES.get();

    let mut oldest_first = Vec::new();
    for (keyspace, memtable) in memtables {
        let Some(begin) = memtable.begin() else { continue };
        let pinned_bytes = end.saturating_sub(begin.lsn.0);
        let cost_bytes = flush_bytes + memtable.entries.bytes() as u64;
        oldest_first.push(Laggard { pinned_bytes, cost_bytes, keyspace });
    }
    oldest_first.order_by(|a, b| b.cmp(a));

    // The WAL can only be truncated up to the oldest remaining memtable, so flushing one only helps if all older ones
    // are flushed too.
    let pinned_by = |index: usize| oldest_first.get(index).map_or(0, |laggard| laggard.pinned_bytes);
    let mut cost_bytes = 0;
    let mut count = 0;
    for (index, laggard) in oldest_first.iter().enumerate() {
        cost_bytes += laggard.cost_bytes;
        let freed_bytes = pinned_by(0) - pinned_by(index + 1);
        let is_worthwhile = freed_bytes >= cost_bytes.saturating_mul(knobs::FLUSH_GAIN_MIN.get());
        knobs::FLUSH_COST_BYTES.record(is_worthwhile);
        knobs::FLUSH_GAIN_MIN.record(is_worthwhile);
        if laggard.pinned_bytes > core.options.wal_bytes_max || is_worthwhile {
            count = index + 1;
        }
    }
    oldest_first[..count].iter().map(|laggard| laggard.keyspace).collect()
}

impl Core {
    /// Frees WAL space if everything has been flushed and there is enough to be worthwhile.
    ///
    /// # Errors
    /// Failing to create the next segment changes nothing. Any other error poisons the engine.
    pub(in crate::lsm) fn trim_idle_log(&self) -> Result<()> {
        if self.halted.load(Ordering::Acquire) || !self.is_fully_flushed() {
            return Ok(());
        }

        self.log.release_space();
        let segments = self.log.segments();
        let bytes: u64 = segments.iter().map(|segment| segment.file_bytes).sum();
        let is_empty = segments.len() == 1 && !self.log.has_content();
        if is_empty || !(knobs::TRIM_BYTES_MIN.is_exceeded(bytes) || bytes > self.options.wal_segment_bytes / 8) {
            return Ok(());
        }

        self.check_log_result(self.log.seal())?;
        // Do not wait for a leader, which may be waiting for this thread to flush.
        let recorded = self.try_run_as_leader(|leader| {
            let mut manifest = self.manifest.lock();
            let is_still_flushed = self.is_fully_flushed();
            planted!("wal_trim_skips_recheck" => let is_still_flushed = true);
            if !is_still_flushed {
                return Ok(());
            }
            let (end, _) = self.log.position();
            self.check_log_result(self.log.sync_to(end))?;
            let edit = VersionEdit { last_seq: Some(leader.last_seq()), wal_lsn: Some(end), ..VersionEdit::default() };
            self.commit_edit(&mut manifest, &edit, |_| {})
        });
        recorded.transpose()?;
        self.truncate_log()?;

        // Release the truncated segments. The new segment may also have used a file preallocated in the meantime.
        self.log.release_space();
        hooks::reached("lsm.log_rested");
        Ok(())
    }

    /// Drops WAL segments that use an old encryption key, once their commits have been flushed.
    pub(in crate::lsm) fn drop_old_log_keys(&self) -> Result<()> {
        if self.log.segments().iter().all(|segment| segment.key_id == self.key_id()) {
            return Ok(());
        }

        self.drop_flushed_segments()?;
        hooks::reached("lsm.key_rotated");
        Ok(())
    }

    /// Drops every sealed WAL segment whose commits have all been flushed.
    pub(super) fn drop_flushed_segments(&self) -> Result<()> {
        // The replay position may still point into such a segment even though none of its records is needed, so advance
        // it.
        self.run_as_leader(|leader| {
            self.check_running()?;
            let oldest_unflushed = self.state.lock().trees.values().filter_map(TreeState::begin).min();
            let needed =
                oldest_unflushed.unwrap_or(CommitPosition { lsn: self.log.position().0, seq: leader.last_seq() });
            self.check_log_result(self.log.sync_to(needed.lsn))?;

            let mut manifest = self.manifest.lock();
            if manifest.position().1 >= needed.lsn {
                return Ok(());
            }
            let last_seq = Some(needed.seq);
            let wal_lsn = Some(needed.lsn);
            self.commit_edit(&mut manifest, &VersionEdit { last_seq, wal_lsn, ..VersionEdit::default() }, |_| {})
        })?;

        self.truncate_log()
    }

    /// Returns true if all memtables are empty. Writes in progress are not counted.
    fn is_fully_flushed(&self) -> bool {
        planted!("log_rested_too_early" => return true);
        self.state.lock().trees.values().all(|tree_state| tree_state.begin().is_none())
    }
}

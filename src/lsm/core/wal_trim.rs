//! Trims the log of an idle engine once every commit is in a table.
//!
//! Called by the flush thread once the engine has been idle, and by an orderly close. During writes the log keeps the active segment and a
//! memtable's worth of dropped ones for reuse, which saves making new files: 80 MiB by default. For a small idle database this would be
//! most of its size.
//!
//! 1. The log frees the space that it allocated ahead, except for the reserve for a full disk. It also does so when it is closed.
//! 2. The active segment is sealed, which makes it durable.
//! 3. Between two commit groups, if every memtable is still empty, the MANIFEST records the log's end as the position from which the log is
//!    needed.
//! 4. The log before that position is truncated.
//!
//! The log is needed from the first entry of the oldest memtable on. A memtable with few writes would hold back the log of all others. So
//! it is flushed before it is full, as soon as that frees many times its cost ([`Core::laggards`]).
//!
//! **Invariant:** truncated records are before a position that the MANIFEST names durably, and before every memtable's first entry.

use super::commit::Leader;
use super::state::Core;
use crate::base::Result;
use crate::env::Env;
use crate::lsm::data::manifest::format::VersionEdit;
use crate::planted;
use std::sync::atomic::Ordering;

/// A log with less than this, or less than an eighth of a segment, is not trimmed, because the syncs would cost more.
const KEPT_BYTES: u64 = 256 << 10;

/// Cost of a flush in addition to the bytes of its memtable: the syncs of a table and of the MANIFEST, and one more table to compact.
const FLUSH_BYTES: u64 = 1 << 20;
/// A flush to free log space must free this many times its cost.
const LOG_GAIN: u64 = 16;

impl<E: Env> Core<E> {
    /// Returns the keyspaces whose memtables hold back more of the log than [`wal_bytes_max`](crate::lsm::Options::wal_bytes_max), or more than
    /// justifies the cost of a flush.
    pub(super) fn laggards(&self, leader: &Leader<E>) -> Vec<u32> {
        let end = self.log.end().0;
        let flush_bytes = self.env.limit("lsm.flush_cost", FLUSH_BYTES);
        let memtables = leader.trees.iter().filter_map(|(keyspace, writing)| {
            let held = end.saturating_sub(writing.memtable.begin()?.lsn.0);
            Some((held, flush_bytes + writing.memtable.entries.bytes() as u64, *keyspace))
        });
        let mut memtables: Vec<_> = memtables.collect();
        memtables.sort_unstable_by(|a, b| b.cmp(a));
        let oldest = memtables.first().map_or(0, |(held, ..)| *held);
        let mut cost = 0;
        let mut count = 0;
        for (at, (held, bytes, _)) in memtables.iter().enumerate() {
            cost += bytes;
            let next = memtables.get(at + 1).map_or(0, |(held, ..)| *held);
            if *held > self.options.wal_bytes_max || oldest - next >= cost.saturating_mul(LOG_GAIN) {
                count = at + 1;
            }
        }
        memtables[..count].iter().map(|(.., keyspace)| *keyspace).collect()
    }

    /// Flushes memtables that hold back much of the log while there are no writes.
    pub(super) fn switch_laggards(&self) {
        // If there is a leader, it does the same itself.
        self.try_run_as_leader(|leader| {
            let lagging = self.laggards(leader);
            self.switch_all(leader, &lagging);
        });
    }

    /// Frees the log's space if that is worth its cost.
    ///
    /// # Errors
    /// The error that prevented the next segment, which changes nothing. Any other error poisons the engine.
    pub(in crate::lsm) fn trim_idle_log(&self) -> Result<()> {
        if self.halted.load(Ordering::Acquire) || !self.is_all_in_tables() {
            return Ok(());
        }
        self.log.release_space();
        let segments = self.log.segments();
        let bytes: u64 = segments.iter().map(|segment| segment.file_bytes).sum();
        let is_empty = segments.len() == 1 && !self.log.has_content();
        if is_empty || bytes <= KEPT_BYTES.min(self.options.wal_segment_bytes / 8) {
            return Ok(());
        }

        self.check_log_result(self.log.seal())?;
        // Do not wait for a leader, which may be waiting for this thread to flush.
        let noted = self.try_run_as_leader(|leader| {
            let mut manifest = self.manifest.lock();
            if !self.is_all_in_tables() {
                return Ok(());
            }
            let (end, _) = self.log.position();
            self.check_log_result(self.log.sync_to(end))?;
            let edit = VersionEdit { last_seq: Some(leader.last_seq), wal_lsn: Some(end), ..VersionEdit::default() };
            self.commit_edit(&mut manifest, &edit, |_| {})
        });
        noted.transpose()?;
        self.truncate_log()?;

        // Free the segments that were just dropped. The new segment may have used a spare made meanwhile.
        self.log.release_space();
        self.env.reached("lsm.log_rested");
        Ok(())
    }

    /// Returns true if all memtables are empty. Writes in progress are not counted.
    fn is_all_in_tables(&self) -> bool {
        planted!(self.env, "log_rested_too_early" => return true);
        self.state.lock().trees.values().all(|of| of.begin().is_none())
    }
}

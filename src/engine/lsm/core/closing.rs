//! The work that a clean close does for the next open: it shortens the WAL replay, and records where the WAL ended.
//!
//! Runs on the thread that closes the engine.
//!
//! A flush makes the next open cheap, but leaves a table for every keyspace with unflushed writes. A short WAL is
//! therefore kept, so that a tool which writes a few rows per run flushes only once in many runs.

use super::state::Core;
use crate::base::{Result, logging};
use crate::log::chain::SegmentQuery;
use crate::lsm::config::knobs;
use crate::lsm::data::manifest::format::VersionEdit;
use aidb_env::hooks;
use std::sync::atomic::Ordering;

/// Verifying flushed frames is about this many times cheaper than replaying them.
const SKIP_DIVISOR: u64 = 16;
/// [`knobs::CLOSE_FLUSH_BYTES`] pays for flushing this many keyspaces. With more, the WAL has to be longer.
const KEYSPACES_PER_FLUSH: u64 = 4;

impl Core {
    /// Flushes the memtables if the next open would otherwise have much to replay. A failure only costs that time.
    pub(in crate::lsm) fn shorten_replay(&self) {
        if let Err(error) = self.flush_long_wal() {
            logging::warn!(dir = %self.dir.display(), %error, "failed to flush on close; the next open replays the WAL");
        }
    }

    fn flush_long_wal(&self) -> Result<()> {
        if self.check_running().is_err() || !knobs::CLOSE_FLUSH_BYTES.is_reached(self.replay_cost_bytes()) {
            return Ok(());
        }

        // A switch is skipped while too many flushes are queued, and these may shorten the WAL enough.
        self.wait_for_flushes(None)?;
        let cost_bytes = self.replay_cost_bytes();

        // Do not wait for a leader, which may be stalled until a long compaction ends.
        self.try_run_as_leader(|leader| {
            let keyspaces: Vec<u32> = leader.memtables.with_entries(0..=u32::MAX).collect();
            let shares = (keyspaces.len() as u64).div_ceil(KEYSPACES_PER_FLUSH).max(1);
            if knobs::CLOSE_FLUSH_BYTES.is_reached(cost_bytes / shares) {
                hooks::reached("lsm.flush_on_close");
                leader.switch_without_waiting(self, &keyspaces);
            }
        });
        self.wait_for_flushes(None)
    }

    /// Returns the work that opening the WAL would take, in replayed bytes.
    fn replay_cost_bytes(&self) -> u64 {
        let (_, from) = self.manifest.lock().position();
        let flushed_bytes =
            self.log.locate(SegmentQuery::Lsn(from)).map_or(0, |at| from.0.saturating_sub(at.base_lsn.0));
        self.log.end().0.saturating_sub(from.0) + flushed_bytes / SKIP_DIVISOR
    }

    /// Rewrites the MANIFEST with the end of the closed WAL, and with the TTL clock so that expired values stay expired.
    ///
    /// The new MANIFEST is a single record, so it cannot lose its end unnoticed.
    pub(in crate::lsm) fn record_close(&self) -> Result<()> {
        let (clock, wall) = self.clock.to_record(&self.env);
        if let Some(error) = self.state.lock().poisoned.clone() {
            return if clock.is_some() { Err(error) } else { Ok(()) };
        }

        let mut manifest = self.manifest.lock();
        let has_grown = Some(self.log.durable_content_end()) > manifest.wal_end() && manifest.orphans().is_none();
        if clock.is_none() && !has_grown && !manifest.has_edits() {
            return manifest.check_not_overwritten(&self.dir, self.options.encryption.as_ref());
        }

        match self.roll_manifest(&mut manifest) {
            // There is no room for a new file, but the WAL's own end marker still applies.
            Err(error) if error.is_transient() && !self.halted.load(Ordering::Acquire) => {
                let edit = VersionEdit { clock, wall, ..VersionEdit::default() };
                clock.map_or(Ok(()), |_| self.commit_edit(&mut manifest, &edit, |_| {}))
            }
            rolled => rolled,
        }
    }
}

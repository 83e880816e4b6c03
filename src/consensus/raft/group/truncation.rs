//! [`Truncation`]: decides on each tick how much of a group's log can be dropped.
//!
//! **Invariant:** the log keeps every entry that the state machine has not made durable. **Tripped by**
//! `raft_cut_to_applied`.
//!
//! Within its size limits, the log also retains entries for followers, for readers and standbys, and for repairing
//! corrupt replicas.

use super::GroupDriver;
use crate::raft::knobs;
use crate::raft::wire::format::Fitness;
use aidb_env::planted;
use std::sync::atomic::Ordering;

/// Maximum number of entries retained for standbys, because each takes 24 bytes of memory.
const STANDBY_ENTRIES_MAX: u64 = 500_000;

/// How far a group's log can be truncated.
pub(in crate::raft) struct Truncation {
    /// The entries up to this index may be dropped.
    pub(in crate::raft) index: u64,
    /// Whether the state machine should flush, so that a later truncation can drop more.
    pub(in crate::raft) wants_flush: bool,
}

impl GroupDriver {
    /// Resends unanswered snapshot offers, and stops retaining entries for followers that have timed out or caught up.
    pub(in crate::raft) fn repeat_snapshot_offers(&mut self) {
        let core = &mut self.core;
        let snapshots = &self.group.snapshots;
        if core.fitness() != Fitness::Fit || self.group.is_full.load(Ordering::Relaxed) {
            snapshots.withdraw_orphans();
        }

        let first_index = core.log().entries().base().index + 1;
        for (follower, index) in snapshots.take_resumed() {
            if index + 1 >= first_index && core.await_earlier_snapshot(follower, index) {
                self.catching_up.insert(follower, index);
            }
        }

        let is_awaited = |replica| core.awaits_snapshot(replica) || core.condition_of(replica).asks_for_snapshot;
        let timed_out = snapshots.repeat_offers(first_index, is_awaited);
        for follower in timed_out {
            core.report_snapshot_failure(follower);
            self.catching_up.remove(&follower);
        }

        self.catching_up.retain(|follower, _| !core.is_close(*follower));
    }

    /// Applies the entry cache limit and decides how far to truncate. `log_bytes` is the size of the shared log,
    /// which uses old encryption keys up to the position `old_keys_end`.
    pub(in crate::raft) fn plan_truncation(
        &mut self,
        log_bytes: u64,
        log_bytes_max: u64,
        old_keys_end: u64,
    ) -> Truncation {
        let machine = &self.group.machine;
        let applied = self.core.applied_to();
        self.core.log().fit_memory(applied, |held_bytes| machine.share_memory(held_bytes));

        let durable = machine.durable();
        planted!("raft_cut_to_applied" => let durable = self.core.applied_to());

        // The log itself may be what filled the disk, with entries for data that has since been deleted.
        let is_low_on_space = self.low_space_ticks > 0 || self.core.log().is_damaged();
        let has_spare_space = !is_low_on_space && !machine.is_nearly_full();

        let unflushed_bytes = self.core.log().bytes_from(durable + 1);
        let has_unflushed = durable < self.core.applied_to();
        let keeps_old_key = self.core.log().has_entry_before(durable, old_keys_end);
        let wants_flush = unflushed_bytes > log_bytes_max / 2 || ((is_low_on_space || keeps_old_key) && has_unflushed);

        // Keep the entries that any peer lacks.
        let mut index = durable;
        let is_full = self.group.is_full.load(Ordering::Relaxed);
        if has_spare_space
            && log_bytes <= log_bytes_max
            && let Some(matched) = self.core.match_index_to_retain(log_bytes, is_full)
        {
            index = index.min(matched);
        }

        // Keep the entries that nearly caught-up followers still need, even beyond the limit.
        if let Some(matched) = self.match_index_of_close_followers()
            && may_retain(log_bytes, log_bytes_max)
        {
            index = index.min(matched);
        }

        // Keep the history for readers.
        let history_bytes = self.group.history_bytes.load(Ordering::Relaxed).min(log_bytes_max / 2);
        if history_bytes > 0 && !is_low_on_space {
            index = index.min(self.core.log().index_before_last(history_bytes));
        }

        // Keep the history for standbys, unless it would delay the retirement of an encryption key.
        let standby_bytes = self.group.standby_bytes.load(Ordering::Relaxed).min(log_bytes_max / 2);
        if standby_bytes > 0 && has_spare_space {
            let log = self.core.log();
            let retained = log.index_before_last(standby_bytes).max(applied.saturating_sub(STANDBY_ENTRIES_MAX));
            if !log.has_entry_before(retained, old_keys_end) {
                index = index.min(retained);
            }
        }

        // Keep the entries after a snapshot that a peer is fetching, in case this replica is its next leader.
        if let Some(fetched) = self.core.fetched_snapshot()
            && has_spare_space
            && log_bytes <= log_bytes_max
        {
            index = index.min(fetched);
        }

        // A corrupt replica may be unable to send a snapshot, so the last healthy one may need all its entries.
        if self.core.fitness() >= Fitness::Damaged && !is_low_on_space && may_retain(log_bytes, log_bytes_max) {
            index = 0;
        }

        Truncation { index, wants_flush: wants_flush && !self.core.lacks_data() }
    }

    /// Returns the lowest match index among followers that are nearly caught up, or will be after installing a
    /// snapshot.
    fn match_index_of_close_followers(&self) -> Option<u64> {
        let core = &self.core;
        let close =
            core.others().filter(|follower| core.is_close(*follower)).map(|follower| core.match_index(follower));
        let restored = self.catching_up.iter().map(|(follower, offered)| core.match_index(*follower).max(*offered));
        close.chain(restored).min()
    }
}

/// Returns whether a log of `log_bytes` may grow further for the sake of a follower.
fn may_retain(log_bytes: u64, log_bytes_max: u64) -> bool {
    let factor = knobs::SNAPSHOT_RETENTION_FACTOR.get();
    !knobs::SNAPSHOT_RETENTION_FACTOR.record(log_bytes > log_bytes_max * factor)
}

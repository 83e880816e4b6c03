//! Methods for applications that embed a [`Node`] and read the local replica regardless of which node leads.

use super::Node;
use crate::raft::core::RaftCore;
use crate::raft::format::ENTRY_HEAD_BYTES;
use crate::raft::members::without_change;
use crate::raft::outbox::Outbox;
use crate::raft::snapshot::window::{WINDOW_BYTES, WindowConfig};
use crate::raft::wire::format::{Message, MessageKind};
use crate::raft::{Entry, GroupId, LeaderTerm};
use aidb_engine::base::Result;
use aidb_env::{Mono, NodeId};
use std::sync::atomic::Ordering;

impl Node {
    /// Runs `work` between passes of the worker loop. Blocks if the worker is waiting for the disk.
    fn with_core<T>(&self, group: GroupId, work: impl FnOnce(&mut RaftCore) -> T) -> T {
        let mut state = self.worker_of(group).state.lock();
        work(&mut state.driver(group).core)
    }

    /// Makes the log persist the group's commit index and retain its last `history_bytes`. Returns the persisted index,
    /// up to which entries are applied even without a leader.
    pub(crate) fn serve_readers(&self, group: GroupId, history_bytes: u64) -> u64 {
        self.group(group).has_readers.store(true, Ordering::Relaxed);
        self.group(group).history_bytes.store(history_bytes, Ordering::Relaxed);

        // Segments are shared, so one can only be freed if every group trims its log.
        for group in &self.groups {
            group.trims_log_when_full.store(true, Ordering::Relaxed);
        }

        self.with_core(group, |core| core.durable_commit())
    }

    /// Reads about `bytes` of applied entries starting at index `from`, or returns `None` if that entry has been
    /// truncated. May block.
    pub fn applied_entries(&self, group: GroupId, from: u64, bytes: u64) -> Result<Option<Vec<Entry>>> {
        self.with_core(group, |core| {
            let applied = core.applied_to();
            let log = core.log();
            if from <= log.entries().base().index {
                return Ok(None);
            }

            let entries = log.read(from, applied + 1, bytes)?;
            Ok(Some(entries.into_iter().map(without_change).collect()))
        })
    }

    /// Reads about `bytes` of the applied entries before index `end`, or none if those have been truncated. May block.
    pub fn applied_entries_before(&self, group: GroupId, end: u64, bytes: u64) -> Result<Vec<Entry>> {
        self.with_core(group, |core| {
            let end = end.min(core.applied_to() + 1);
            let log = core.log();
            let mut from = end;
            let mut found_bytes = 0;
            while found_bytes < bytes
                && let Some(location) = log.entries().location(from - 1)
            {
                from -= 1;
                found_bytes += u64::from(location.bytes) + ENTRY_HEAD_BYTES as u64;
            }
            Ok(log.read(from, end, u64::MAX)?.into_iter().map(without_change).collect())
        })
    }

    /// Returns the term of the last applied entry that has data, or a later one if it has been truncated. May block.
    pub fn last_data_term(&self, group: GroupId) -> u64 {
        self.with_core(group, |core| {
            let mut index = core.applied_to();
            let entries = core.log().entries();
            while let Some(location) = entries.location(index) {
                if location.bytes > 0 && entries.next_change(index - 1) != Some(index) {
                    return location.term;
                }
                index -= 1;
            }
            entries.base().term
        })
    }

    /// Makes the log retain its last `bytes` for standbys, as long as that costs nothing but disk space.
    pub fn retain_for_standbys(&self, group: GroupId, bytes: u64) {
        self.group(group).standby_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Sets whether commits are broadcast and applied immediately, which doubles the messages per write.
    pub(crate) fn set_prompt(&self, group: GroupId, is_prompt: bool) {
        self.group(group).is_prompt.store(is_prompt, Ordering::Relaxed);
    }

    /// Requests a single attempt, on the next tick, to transfer leadership away from this node.
    pub fn hand_over(&self, group: GroupId, lead: LeaderTerm) {
        self.group(group).unwanted_lead.store(lead.0, Ordering::Relaxed);
    }

    /// Asks the group's leader to transfer leadership to this node. The request may be lost or ignored.
    pub fn request_lead(&self, group: GroupId) {
        let leader = self.leader(group).filter(|leader| *leader != self.number());
        let Some(leader) = self.members(group).all().find(|replica| Some(replica.node()) == leader) else { return };

        let own = NodeId(self.replica(group).0);
        let request = Message::new(MessageKind::TimeoutNow, own, NodeId(leader.0), self.term(group));
        let mut outbox = Outbox::new(&*self.net);
        outbox.send(group, &Message { refuses: true, ..request });
        outbox.flush();
    }

    /// Like [`keep_leads`](Self::keep_leads), but only for the terms in which this node leads now.
    pub fn keep_current_leads(&self) {
        for group in &self.groups {
            group.kept_lead.store(group.leader_term().unwrap_or_default().0, Ordering::Relaxed);
        }
    }

    /// Undoes [`keep_current_leads`](Self::keep_current_leads).
    pub(crate) fn release_kept_leads(&self) {
        for group in &self.groups {
            group.kept_lead.store(0, Ordering::Relaxed);
        }
    }

    /// Turns [`keep_leads`](Self::keep_leads) on or off.
    pub(crate) fn set_keeps_leads(&self, keeps_leads: bool) {
        self.keeps_leads.store(keeps_leads, Ordering::Relaxed);
    }

    /// Lets the first `groups` groups send snapshot chunks ahead of their requests. They divide one window among them,
    /// because they share the links and the receiver's memory.
    pub(crate) fn send_chunks_ahead(&self, groups: usize, position_after: fn(&[u8]) -> Option<::bytes::Bytes>) {
        for group in &self.groups[..groups] {
            group.snapshots.window.get_or_init(|| WindowConfig { bytes_max: WINDOW_BYTES / groups, position_after });
        }
    }

    /// Returns when the oldest snapshot that a group is sending was taken.
    pub fn oldest_snapshot(&self, group: GroupId) -> Option<Mono> {
        let taken_at = self.group(group).snapshots.oldest_taken_at.load(Ordering::Relaxed);
        (taken_at != u64::MAX).then_some(Mono(taken_at))
    }

    /// Makes a group give up the outgoing snapshots that it took by `time`.
    pub fn expire_snapshots(&self, group: GroupId, time: Mono) {
        self.group(group).snapshots.expired_before.store(time.0 + 1, Ordering::Relaxed);
    }

    /// Returns the size of the log in bytes.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.log.bytes()
    }
}

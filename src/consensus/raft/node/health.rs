//! Methods for monitoring a [`Node`]'s disk and directing repairs. None of them blocks on a Raft worker or on I/O.

use super::Node;
use crate::raft::{Generation, GroupId, RepairOrder};
use aidb_engine::log::Log;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

impl Node {
    /// Returns the age of the oldest round (pass of a worker loop) in progress.
    pub(crate) fn round_age(&self) -> Duration {
        let now = self.env.now();
        self.workers.iter().map(|worker| worker.round.age(now)).max().unwrap_or_default()
    }

    /// Returns whether the disk has no space for more entries.
    pub(crate) fn is_full(&self) -> bool {
        self.groups.iter().any(|group| group.is_full.load(Relaxed))
    }

    /// Returns whether the group's local replica has its log but no data.
    pub(crate) fn lacks_data_of(&self, group: GroupId) -> bool {
        self.group(group).repair.lacks_data.load(Relaxed)
    }

    /// Returns whether a snapshot ran out of disk space since the last call.
    pub(crate) fn take_lack_of_space(&self) -> bool {
        let mut lacks_space = false;
        for group in &self.groups {
            lacks_space |= group.snapshots.lacks_space.swap(false, Relaxed);
        }
        lacks_space
    }

    /// Sets whether this node should yield leadership to faster ones. While reads hang, a transfer does not wait for
    /// pinned work.
    pub(crate) fn set_slow(&self, is_slow: bool, is_hanging: bool) {
        for group in &self.groups {
            group.repair.is_slow.store(is_slow, Relaxed);
            group.repair.is_hanging.store(is_hanging, Relaxed);
        }
    }

    /// Returns whether any group led by this node depends on a write-stalled follower for its quorum.
    pub(crate) fn awaits_stalled_follower(&self) -> bool {
        self.groups.iter().any(|group| group.awaits_stalled.load(Relaxed))
    }

    /// Returns whether any replica is taking part in a spliced snapshot.
    pub(crate) fn is_splicing(&self) -> bool {
        self.groups.iter().any(|group| group.repair.is_splicing.load(Relaxed))
    }

    /// Returns the total snapshot bytes received since startup.
    pub fn received_bytes(&self) -> u64 {
        self.groups.iter().map(|group| group.snapshots.received_bytes.load(Relaxed)).sum()
    }

    /// Sets the group's corrupt generation (numbered copy of its data), if any, and the next repair step for a corrupt
    /// or empty replica.
    pub fn set_damaged(&self, group: GroupId, generation: Option<Generation>, order: RepairOrder) {
        let flags = &self.group(group).repair;
        flags.order.store(order as u8, Relaxed);
        flags.damaged.store(generation.map_or(0, |generation| generation.0), Relaxed);
    }

    /// Reports that corruption prevents this node from serving a group.
    pub fn set_unreadable(&self, group: GroupId) {
        self.group(group).snapshots.is_unreadable.store(true, Relaxed);
    }

    /// Returns the shared log, for scrubbing.
    pub(crate) fn shared_log(&self) -> &Log {
        &self.log.log
    }
}

//! [`PendingSyncs`] hides each [`Durability::Sync`](crate::Durability::Sync) commit from readers until its sync is done.
//!
//! A commit becomes *visible* when it is in the memtables, and *readable* once no commit up to it still awaits the sync
//! that its writer asked for. Gets, scans, snapshots and watches see the readable commits, so they never wait and never
//! return a synced write that a power loss could undo. Transactions see the visible ones, so that a hot key can be
//! updated many times per sync, and wait for them to become readable before they report a result.
//!
//! **Invariants**
//! - A group is registered before it becomes visible.
//! - A commit returns only when it is readable. A weaker commit that follows a pending one therefore shares its sync.
//! - Tables hold only readable commits, so no flush or compaction drops a version that a reader still needs.
//!
//! **Tripped by** `read_before_sync` and `commit_returns_before_readable`.

use super::state::Core;
use crate::base::Result;
use crate::base::key::SeqNum;
use crate::log::Lsn;
use aidb_env::hooks;
use aidb_env::planted;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

/// The commit groups whose writers are waiting for a WAL sync.
pub(in crate::lsm) struct PendingSyncs {
    /// Oldest first. The lock is never held during an `Env` operation.
    groups: Mutex<VecDeque<PendingGroup>>,
    /// The sequence number before the oldest group, or `u64::MAX` if there is none. Only changed under the lock.
    readable_max: AtomicU64,
}

struct PendingGroup {
    /// The last sequence number before the group.
    before: SeqNum,
    /// The end of the group's WAL record.
    end: Lsn,
}

impl Default for PendingSyncs {
    fn default() -> PendingSyncs {
        PendingSyncs { groups: Mutex::default(), readable_max: AtomicU64::new(u64::MAX) }
    }
}

impl PendingSyncs {
    /// Hides the commits after `before` until the WAL is durable up to `end`. Only the leader may call this.
    pub(super) fn register(&self, before: SeqNum, end: Lsn) {
        let mut groups = self.groups.lock();
        assert!(groups.back().is_none_or(|last| last.before < before), "groups are registered in commit order");
        groups.push_back(PendingGroup { before, end });
        self.readable_max.store(groups[0].before.0, Ordering::Release);
    }

    /// Makes the groups readable that end at or before `durable`.
    pub(in crate::lsm) fn release(&self, durable: Lsn) {
        let mut groups = self.groups.lock();
        while groups.pop_front_if(|group| group.end <= durable).is_some() {}
        self.readable_max.store(groups.front().map_or(u64::MAX, |group| group.before.0), Ordering::Release);
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.readable_max().0 == u64::MAX
    }

    /// Returns the readable part of `visible`. Load that first, because a group is registered before it is visible.
    #[inline]
    pub(super) fn limit(&self, visible: SeqNum) -> SeqNum {
        visible.min(self.readable_max())
    }

    #[inline]
    fn readable_max(&self) -> SeqNum {
        SeqNum(self.readable_max.load(Ordering::Acquire))
    }

    /// Returns the WAL position that has to be durable for `seq` to be readable, or `None` if it already is.
    fn awaited_by(&self, seq: SeqNum) -> Option<Lsn> {
        self.groups.lock().iter().rfind(|group| group.before < seq).map(|group| group.end)
    }
}

impl Core {
    /// Returns the newest sequence number that readers outside transactions see.
    #[inline]
    pub(in crate::lsm) fn readable(&self) -> SeqNum {
        planted!("read_before_sync" => return self.visible());
        self.pending_syncs.limit(self.visible())
    }

    /// Waits until the visible commit `seq` is readable.
    ///
    /// # Errors
    /// The WAL could not be synced.
    #[inline]
    pub(in crate::lsm) fn await_readable(&self, seq: SeqNum) -> Result<()> {
        if seq <= self.pending_syncs.readable_max() {
            return Ok(());
        }
        hooks::reached("lsm.behind_pending_sync");
        self.pending_syncs.awaited_by(seq).map_or(Ok(()), |end| self.sync_commits(end))
    }
}

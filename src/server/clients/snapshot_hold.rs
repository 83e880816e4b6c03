//! [`SnapshotHold`] and [`ExportHold`]: record that a client or a backup target decides, by its pace, how long a
//! snapshot stays open.
//!
//! `storage::snapshots` uses this to find what to end when old data piles up.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::{Client, Clients, NOT_WAITING, SharedLimits};
use aidb_consensus::runtime::tasks::Latch;
use aidb_env::{Env, Mono};

/// Lists a client as holding a snapshot until it is dropped. A client has at most one.
pub(crate) struct SnapshotHold(Arc<Client>);

impl Client {
    pub(crate) fn hold_snapshot(self: &Arc<Self>) -> SnapshotHold {
        self.snapshot_since.store(Env::current().now().0, Relaxed);
        self.shared.snapshot_holders.fetch_add(1, Relaxed);
        SnapshotHold(self.clone())
    }
}

impl Drop for SnapshotHold {
    fn drop(&mut self) {
        self.0.snapshot_since.store(NOT_WAITING, Relaxed);
        self.0.shared.snapshot_holders.fetch_sub(1, Relaxed);
    }
}

/// Lists a backup, or this node's part of another node's backup or save, as holding a snapshot until it is dropped.
pub(crate) struct ExportHold {
    shared: Arc<SharedLimits>,
    pub(crate) since: Mono,
    /// Set when the export has to release its snapshot.
    pub(crate) cancelled: Latch,
}

impl ExportHold {
    /// The error of a cancelled export.
    pub(crate) const CANCELLED: &str = "its target is so slow that its snapshot was filling the disk or the memory with \
        old data: use a faster target, or give the server more room";
}

impl Drop for ExportHold {
    fn drop(&mut self) {
        self.shared.snapshot_holders.fetch_sub(1, Relaxed);
    }
}

impl Clients {
    pub(crate) fn hold_export(&self) -> Arc<ExportHold> {
        self.shared.snapshot_holders.fetch_add(1, Relaxed);
        let hold = Arc::new(ExportHold {
            shared: self.shared.clone(),
            since: Env::current().now(),
            cancelled: Latch::default(),
        });
        let mut exports = self.shared.exports.lock();
        exports.retain(|export| export.strong_count() > 0);
        exports.push(Arc::downgrade(&hold));
        hold
    }

    /// Lists the exports that have not been cancelled.
    pub(crate) fn exports(&self) -> Vec<Arc<ExportHold>> {
        self.shared.exports.lock().iter().filter_map(Weak::upgrade).filter(|hold| !hold.cancelled.is_set()).collect()
    }

    pub(crate) fn has_snapshot_holders(&self) -> bool {
        self.shared.snapshot_holders.load(Relaxed) > 0
    }

    /// Lists the clients that hold a snapshot and may be evicted, each with the age of its snapshot.
    pub(crate) fn snapshot_holders(&self) -> Vec<(Arc<Client>, Duration)> {
        let now = Env::current().now();
        let mut holders = Vec::new();
        for client in self.all() {
            let since = client.snapshot_since.load(Relaxed);
            if since != NOT_WAITING && !client.notes(|notes| notes.no_evict) {
                holders.push((client, now.since(Mono(since.min(now.0)))));
            }
        }
        holders
    }
}

//! [`SnapshotHold`]: records that a client decides, by the pace at which it reads, how long a snapshot stays open.
//!
//! `storage::snapshots` uses this to find the clients to disconnect when old data piles up.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::{Client, Clients, NOT_WAITING};
use crate::env::{Env, Mono};
use crate::server::host::HostEnv;

/// Lists a client as holding a snapshot until it is dropped. A client has at most one.
pub(crate) struct SnapshotHold(Arc<Client>);

impl Client {
    pub(crate) fn hold_snapshot(self: &Arc<Self>) -> SnapshotHold {
        self.snapshot_since.store(HostEnv.now().0, Relaxed);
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

impl Clients {
    pub(crate) fn has_snapshot_holders(&self) -> bool {
        self.shared.snapshot_holders.load(Relaxed) > 0
    }

    /// Lists the clients that hold a snapshot and may be evicted, each with the age of its snapshot.
    pub(crate) fn snapshot_holders(&self) -> Vec<(Arc<Client>, Duration)> {
        let now = HostEnv.now();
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

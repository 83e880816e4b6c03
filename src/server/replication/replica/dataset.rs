//! The dataset ID, by which a standby cluster notices that a standalone master has lost its data directory.
//!
//! A disk-engine server generates the ID when it finds none, and takes over that of its master, so the ID survives a
//! failover. The memory engine has none, because it may lose its data at any restart. Only [standby
//! clusters](super::guard) compare it: a standalone replica follows an emptied master, as in Redis.

use std::sync::atomic::Ordering::Relaxed;

use crate::env::{Env, read_file, write_file_atomic};
use crate::server::config::EngineKind;
use crate::server::replication::Replication;

const DATASET_FILE: &str = "dataset-id";

impl Replication {
    /// Reads the ID at startup. If it is lost, a new one makes a standby ask its operator before a full resync.
    pub(in crate::server::replication) fn read_dataset(&self) {
        if !self.has_dataset_file() {
            return;
        }
        let bytes = read_file(self.env.disk(), &self.config().data_dir.join(DATASET_FILE)).unwrap_or_default();
        match u64::from_str_radix(String::from_utf8_lossy(&bytes).trim(), 16) {
            Ok(id) => self.guard.dataset.store(id, Relaxed),
            Err(_) => self.set_dataset(self.env.rand_u64().max(1)),
        }
    }

    /// Returns the ID to report to replicas, or 0 if there is none.
    pub(crate) fn dataset(&self) -> u64 {
        self.guard.dataset.load(Relaxed)
    }

    /// Stores a new ID, unless it is 0. Blocks on disk I/O.
    pub(super) fn set_dataset(&self, id: u64) {
        if id == 0 || id == self.dataset() || !self.has_dataset_file() {
            return;
        }

        // Only warn, because a server must be able to start on a full disk.
        let path = self.config().data_dir.join(DATASET_FILE);
        match write_file_atomic(self.env.disk(), &path, format!("{id:016x}\n").as_bytes()) {
            Ok(()) => self.guard.dataset.store(id, Relaxed),
            Err(error) => tracing::warn!(
                path = %path.display(),
                %error,
                "cannot store the dataset ID; a standby cluster may need REPLICAOF for its next full resync"
            ),
        }
    }

    fn has_dataset_file(&self) -> bool {
        self.cluster.is_none() && self.config().engine == EngineKind::Aidb
    }
}

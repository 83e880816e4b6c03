//! The limits of a server with data on disk: the memory of companions, and the refusal of writes on a nearly full disk.
//!
//! The disk is treated as `maxmemory` is under `noeviction`. Commands that may add data are refused, and all others pass, as do expiry and
//! the stream of a master. A script that has changed something runs to its end, and so does a transaction that was admitted.

use crate::command::db::Databases;
use crate::env::Env;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

impl<E: Env> Databases<E> {
    /// Refuses commands that may add data while `is_nearly_full` is set, in all groups. Only the first call has an effect.
    #[doc(hidden)]
    pub fn refuse_growth_while(&self, is_nearly_full: Arc<AtomicBool>) {
        let _ = self.common.is_disk_nearly_full.set(is_nearly_full);
    }

    /// Sets whether enough other nodes have space to go on without this one. It then refuses nothing, and gives up its leaderships when
    /// its disk is full.
    #[doc(hidden)]
    pub fn set_peers_have_space(&self, have_space: bool) {
        self.common.peers_have_space.store(have_space, Ordering::Relaxed);
    }

    /// Returns whether commands that may add data are refused for a nearly full disk.
    #[doc(hidden)]
    pub fn lacks_space(&self) -> bool {
        self.common.lacks_space()
    }

    /// Limits the memory of the companions of all groups together, and evicts those of this group that exceed it.
    #[doc(hidden)]
    pub fn limit_companions(&self, bytes_max: Option<usize>) {
        self.common.companions.bytes_max.store(bytes_max.unwrap_or(0), Ordering::Relaxed);
        self.companions.trim();
    }

    /// Returns the memory of the companions of all groups in bytes.
    #[doc(hidden)]
    pub fn companion_bytes(&self) -> usize {
        self.common.companions.held_bytes.load(Ordering::Relaxed)
    }
}

//! [`Ownership`]: ties locks to the process that took them, so that a restarted node can release them before their TTL.
//!
//! Each lock records its node's directory and *incarnation*, which is one `Replicated::open`. A lock from another
//! incarnation of the same directory is an *orphan*. The node revokes its orphans when it first reaches a leader, and
//! the leader also revokes them before it grants that node a lock.
//!
//! A file lock proves that the previous incarnation has ended. The engine's own file lock cannot serve as that proof,
//! because a handle gives it up while reopening after a disk error and keeps its leases meanwhile.
//!
//! **Invariants:**
//! - A restart frees the node's locks and queue positions. **Tripped by** `replicated_orphans_kept` and
//!   `replicated_lock_owner_not_loaded`.
//! - Plain leases and the locks of a live handle are never orphans. **Tripped by** `replicated_plain_lease_orphaned`
//!   and `replicated_live_lock_orphaned`.

use std::path::Path;
use std::time::Duration;

use crate::env::{Disk, Mutex};
use crate::planted;
use crate::replicated::AsyncReplicated;
use crate::replicated::format::{LOCK_OWNERS, LockOwner, Lookup, decode_leases, malformed};
use crate::replicated::node::MapNode;
use crate::runtime::Platform;
use crate::runtime::tasks::sleep;
use aidb_engine::internal::logging;

/// The subdirectory that holds the file lock.
const LOCK_DIR: &str = "node.lock";
/// Timeout and retry delay for listing the orphans. Closing the handle waits for that call, so it is short.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

struct Claim<P: Platform> {
    owner: LockOwner,
    is_restart: bool,
    _file_lock: <P::Disk as Disk>::DirLock,
}

/// A handle's exclusive claim to its directory. Without one, its locks have no owner and it revokes no orphans.
#[derive(Default)]
pub(crate) struct Ownership<P: Platform>(Mutex<P, Option<Claim<P>>>);

impl<P: Platform> Ownership<P> {
    /// Claims `dir` each time that `node` has been opened in it. Blocks.
    pub(crate) fn claim(&self, dir: &Path, node: &MapNode<P>) {
        if !node.has(node.membership.number, LOCK_OWNERS) {
            return;
        }

        let directory = node.membership.node.identity();
        if let Some(claim) = &mut *self.0.lock() {
            // A node that rejoins its cluster starts a new log.
            claim.owner.directory = directory;
            return;
        }

        let env = P::current();
        let path = dir.join(LOCK_DIR);
        match env.disk().create_dir_all(&path).and_then(|()| env.disk().lock_dir(&path)) {
            Ok(file_lock) => {
                let owner = LockOwner { directory, incarnation: env.rand_u64() };
                *self.0.lock() = Some(Claim { owner, is_restart: node.is_restart, _file_lock: file_lock });
            }
            Err(error) => {
                let path = path.display();
                logging::warn!(%error, %path, "cannot lock the directory; a restart will not release this node's locks");
            }
        }
    }

    /// Gives up the claim. All of the handle's leases must have ended.
    pub(crate) fn release(&self) {
        let claim = self.0.lock().take();
        drop(claim);
    }

    pub(crate) fn owner(&self) -> Option<LockOwner> {
        self.0.lock().as_ref().map(|claim| claim.owner)
    }

    /// Asks the leader for this node's orphans and schedules their revocation.
    pub(crate) async fn revoke_orphans(&self, calls: &AsyncReplicated<P>) {
        planted!(P::current(), "replicated_orphans_kept" => return);
        let shared = &calls.shared;
        let calls = calls.with_timeout(LOOKUP_TIMEOUT);
        let decode = |reply: Option<Vec<u8>>| {
            decode_leases(&reply.unwrap_or_default()).ok_or_else(|| malformed("a list of leases"))
        };

        loop {
            shared.changes.until(|| shared.leader().is_some_and(|(node, leader)| node.has(leader, LOCK_OWNERS))).await;
            let Some(Claim { owner, is_restart: true, .. }) = *self.0.lock() else { return };

            if let Ok(orphans) = calls.begin(&shared.reads, Ok(Lookup::Orphans(owner).request()), decode).await {
                return shared.revocations.schedule(orphans);
            }
            sleep::<P>(RETRY_PAUSE).await;
        }
    }
}

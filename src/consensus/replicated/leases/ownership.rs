//! [`Ownership`]: ties locks to the process that took them, so that a restarted node can release them before their TTL.
//!
//! Each lock records its node's directory and *incarnation*, which is one `Replicated::open`. A lock from another
//! incarnation of the same directory is an *orphan*. The node revokes its orphans when it first reaches a leader, and
//! the leader also revokes them before it grants that node a lock.
//!
//! A file lock proves that the previous incarnation has ended. The engine's own file lock cannot serve as that proof,
//! because a handle gives it up while reopening after a disk error and keeps its leases meanwhile.
//!
//! Creating that file can fail, for example on a full disk. The node still opens and keeps trying, but refuses to take
//! locks meanwhile, because a restart would not release them.
//!
//! **Invariants:**
//! - A restart frees the node's locks and queue positions. **Tripped by** `replicated_orphans_kept` and
//!   `replicated_lock_owner_not_loaded`.
//! - Plain leases and the locks of a live handle are never orphans. **Tripped by** `replicated_plain_lease_orphaned`
//!   and `replicated_live_lock_orphaned`.

use std::io;
use std::path::Path;
use std::time::Duration;

use crate::replicated::AsyncReplicated;
use crate::replicated::format::{LockOwner, Lookup, decode_leases, malformed};
use crate::replicated::node::MapNode;
use crate::runtime::tasks::sleep;
use aidb_engine::base::{Error, Result, logging};
use aidb_env::planted;
use aidb_env::{DirLock, Mutex};

/// The subdirectory that holds the file lock.
const LOCK_DIR: &str = "node.lock";
/// Timeout and retry delay for listing the orphans. Closing the handle waits for that call, so it is short.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Delay between attempts to claim the directory. Lock calls fail during it, so it is short.
pub(crate) const CLAIM_RETRY_PAUSE: Duration = Duration::from_millis(100);

struct Claim {
    owner: LockOwner,
    is_restart: bool,
    _file_lock: DirLock,
}

#[derive(Default)]
enum State {
    /// The node is closed.
    #[default]
    Unclaimed,
    Claimed(Claim),
    /// Another handle of the directory is alive. Naming an owner would revoke its locks, so this one's have none.
    Contended,
    Failed(Error),
}

/// A handle's exclusive claim to its directory. Without one, it revokes no orphans.
#[derive(Default)]
pub(crate) struct Ownership(Mutex<State>);

impl Ownership {
    /// Claims `dir` each time that `node` has been opened in it. Returns false if the caller must try again. Blocks.
    pub(crate) fn claim(&self, dir: &Path, node: &MapNode) -> bool {
        let directory = node.membership.node.identity();
        let is_first_attempt = match &mut *self.0.lock() {
            State::Claimed(claim) => {
                // A node that rejoins its cluster starts a new log.
                claim.owner.directory = directory;
                return true;
            }
            state => matches!(state, State::Unclaimed),
        };

        let env = node.membership.dir.env();
        let path = dir.join(LOCK_DIR);
        let error = match env.disk().create_dir_all(&path).and_then(|()| env.disk().lock_dir(&path)) {
            Ok(file_lock) => {
                let owner = LockOwner { directory, incarnation: env.rand_u64() };
                *self.0.lock() = State::Claimed(Claim { owner, is_restart: node.is_restart, _file_lock: file_lock });
                return true;
            }
            Err(error) => error,
        };

        if is_first_attempt {
            let path = path.display();
            logging::warn!(%error, %path, "cannot lock the directory, so a restart could not release locks; retrying");
        }
        *self.0.lock() = match error.kind() {
            io::ErrorKind::WouldBlock => State::Contended,
            _ => State::Failed(Error::io("lock", &path, error)),
        };
        false
    }

    /// Gives up the claim. All of the handle's leases must have ended.
    pub(crate) fn release(&self) {
        let state = std::mem::take(&mut *self.0.lock());
        drop(state);
    }

    /// Returns the owner to record in a new lock.
    ///
    /// # Errors
    /// Fails if an I/O error has prevented the claim so far.
    pub(crate) fn owner(&self) -> Result<Option<LockOwner>> {
        match &*self.0.lock() {
            State::Claimed(claim) => Ok(Some(claim.owner)),
            State::Unclaimed | State::Contended => Ok(None),
            State::Failed(error) => Err(error.clone()),
        }
    }

    /// Asks the leader for this node's orphans and schedules their revocation.
    pub(crate) async fn revoke_orphans(&self, calls: &AsyncReplicated) {
        planted!("replicated_orphans_kept" => return);
        let shared = &calls.shared;
        let calls = calls.with_timeout(LOOKUP_TIMEOUT);
        let decode = |reply: Option<Vec<u8>>| {
            decode_leases(&reply.unwrap_or_default()).ok_or_else(|| malformed("a list of leases"))
        };

        loop {
            shared.changes.until(|| shared.leader().is_some()).await;
            let owner = match *self.0.lock() {
                State::Claimed(Claim { owner, is_restart: true, .. }) => Some(owner),
                State::Claimed(_) | State::Unclaimed => return,
                State::Contended | State::Failed(_) => None,
            };

            if let Some(owner) = owner
                && let Ok(orphans) = calls.begin(&shared.reads, Ok(Lookup::Orphans(owner).request()), decode).await
            {
                return shared.revocations.schedule(orphans);
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

//! [`Lock`] and [`Election`], both built on a queue of leases in which the first is the holder or leader.
//!
//! The queue is stored outside the user key range, so no delete can take a lock from its holder. Each waiter watches
//! only its predecessor, and when that disappears it looks for an earlier entry in the local replica. A local read is
//! enough because entries are never inserted before existing ones.
//!
//! **Invariant:** at most one handle considers a lock held, and fencing tokens increase from holder to holder.
//! **Tripped by** `replicated_lock_jumps_queue`.

use std::fmt;
use std::time::Duration;

use super::handle::{LockOrder, NewLease, begin_grant};
use super::store::queued;
use super::waiters::PROBE_INTERVAL;
use crate::replicated::api::command_data::checked;
use crate::replicated::format::{self, NO_LEASE, queue_key, queue_prefix};
use crate::replicated::{AsyncReplicated, Call, Condition, Lease, Revision, View, Wait, Watch};
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_engine::lsm::Value;
use aidb_env::planted;

/// Delay before a waiter retries a failed call.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A lock that this node holds, or the leadership of an [`Election`]; see
/// [`Replicated::lock`](crate::replicated::Replicated::lock).
///
/// Each lock is backed by a dedicated [`Lease`]. Dropping the handle releases the lock in the background.
///
/// A process can be paused right after checking [`is_held`](Self::is_held), so guard writes to the map with
/// [`held`](Self::held), and have external stores check the fencing [`token`](Self::token).
///
/// Waiters acquire the lock in FIFO order, and each release wakes only one. A waiter that is partitioned for longer
/// than its TTL moves to the back of the queue.
///
/// # When a holder or waiter fails
/// - **A process restarts with the same directory.** Its previous locks and queue positions are released as soon as it
///   reaches the leader, and keys attached to those locks are deleted. Plain leases last until their TTL expires, and
///   so does a lock if the node restarts with an empty directory.
/// - **A waiter's node falls behind,** because its disk is full or hung or it is catching up. After about five seconds
///   the waiter leaves the queue, so that healthy nodes can proceed. Its call keeps waiting: it takes the lock if
///   nobody else wants it, and rejoins at the back once the node has caught up. A holder on such a node keeps its lock.
/// - **A node dies or cannot reach the leader.** Its locks and queue positions expire after their TTL. This includes a
///   node that cannot reopen its directory, and one whose hung disk keeps it from learning of a new Raft leader.
/// - **The cluster is [recovered](crate::replicated::Cluster::recover).** Locks and queue positions, including the
///   survivor's own, last for another TTL unless you revoke them. A restore from a backup starts with no locks.
///
/// To break a lock by hand, look up its holder with [`Election::leader`] under the lock's name, and
/// [revoke](crate::replicated::Replicated::revoke) `LeaseId(holder.token)`. A live holder normally finds out within a
/// third of the TTL.
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    lease: Lease,
}

impl Lock {
    /// Returns the fencing token. Each later holder has a higher one, so a store can refuse a token below the highest
    /// that it has seen.
    pub fn token(&self) -> u64 {
        self.lease.id().0
    }

    /// Returns whether no other handle can hold the lock at this moment; see [`Lease::is_valid`].
    ///
    /// It can become true again after an outage, in which case nobody else held the lock in between.
    pub fn is_held(&self) -> bool {
        self.lease.is_valid()
    }

    /// Waits until the lock may have been lost, which happens before any other handle can acquire it.
    pub fn lost(&self) -> Wait<'static, ()> {
        self.lease.lost()
    }

    /// Returns a [`Txn`](crate::replicated::Txn) condition that this handle still holds the lock. It does not depend on
    /// clocks.
    pub fn held(&self) -> Condition {
        Condition::lease(self.lease.id())
    }

    /// Returns the lock's lease. Keys attached to it are deleted before the next holder acquires the lock.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Releases the lock, and blocks until that has committed.
    ///
    /// # Errors
    /// Same as [`Lease::close`].
    pub fn unlock(self) -> Result<()> {
        self.lease.close()
    }

    /// Starts an [`unlock`](Self::unlock).
    pub fn unlock_async(self) -> Call<()> {
        self.lease.close_async()
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lock").field("token", &self.token()).finish_non_exhaustive()
    }
}

/// Takes a lock if its queue is empty.
pub(crate) fn try_acquire(calls: &AsyncReplicated, name: &[u8], ttl: Duration) -> Wait<'static, Result<Option<Lock>>> {
    let order = LockOrder { name: name.to_vec(), value: Vec::new(), only_if_free: true };
    let granting = begin_grant(calls, ttl, Some(&order));
    calls.within_deadline(async move {
        let Some(NewLease { lease, .. }) = granting.await? else { return Ok(None) };
        Ok(Some(Lock { lease: lease.when_valid().await? }))
    })
}

/// Joins a lock's queue and waits to reach the front.
pub(crate) fn acquire(
    calls: &AsyncReplicated,
    name: &[u8],
    value: &[u8],
    ttl: Duration,
) -> Wait<'static, Result<Lock>> {
    // A lagging node would not notice its turn, so it polls for a free lock instead of joining the queue.
    let only_if_free = calls.shared.waiters.is_lagging();
    let mut order = LockOrder { name: name.to_vec(), value: value.to_vec(), only_if_free };
    let first_grant = begin_grant(calls, ttl, Some(&order));
    let unlimited = calls.without_limits();

    calls.within_deadline(async move {
        let mut waiter = first_grant.await?;
        loop {
            if let Some(waiter) = waiter
                && await_turn(&unlimited, &order.name, &waiter).await?
            {
                return Ok(Lock { lease: waiter.lease });
            }

            if order.only_if_free {
                unlimited.shared.alarms.sleep(PROBE_INTERVAL).await;
            }

            // The queue entry expired or was withdrawn, so rejoin at the back.
            order.only_if_free = unlimited.shared.waiters.is_lagging();
            waiter = match begin_grant(&unlimited, ttl, Some(&order)).await {
                Ok(waiter) => waiter,
                // The caller would have kept waiting through a full disk if it had stayed in the queue.
                Err(error) if *error.kind() == ErrorKind::NoSpace => {
                    back_off(&unlimited, Error::timed_out(error)).await?;
                    None
                }
                Err(error) => {
                    back_off(&unlimited, error).await?;
                    None
                }
            };
        }
    })
}

/// Sleeps after a transient error, and propagates any other.
async fn back_off(calls: &AsyncReplicated, error: Error) -> Result<()> {
    if let Some(failure) = calls.shared.failure() {
        return Err(failure);
    }
    if !error.is_retryable() {
        return Err(error);
    }
    calls.shared.alarms.sleep(RETRY_DELAY).await;
    Ok(())
}

/// Waits until `waiter` holds the lock. Returns false if its lease ends first.
async fn await_turn(calls: &AsyncReplicated, name: &[u8], waiter: &NewLease) -> Result<bool> {
    if waiter.granted.previous == NO_LEASE {
        return Ok(waiter.lease.settled().await);
    }

    let registered = calls.shared.waiters.register(waiter.granted.lease);
    tokio::select! {
        biased;
        () = waiter.lease.ended() => return Ok(false),
        first = await_queue_front(calls, name, waiter) => first?,
    }
    Ok(registered.promote() && waiter.lease.settled().await)
}

/// Completes when the waiter is at the front of the queue.
async fn await_queue_front(calls: &AsyncReplicated, name: &[u8], waiter: &NewLease) -> Result<()> {
    let earlier = (waiter.granted.first, waiter.granted.lease);
    let mut previous = waiter.granted.previous;
    let mut revision = waiter.revision;

    while previous != NO_LEASE {
        await_change(calls, queue_key(name, previous), revision).await?;
        planted!("replicated_lock_jumps_queue" => break);

        // The previous waiter may have given up while earlier ones still wait.
        let find_predecessor = |view: View| {
            let last_earlier = queued(&*view.store?, name, earlier, true)?;
            Ok((last_earlier.unwrap_or(NO_LEASE), view.revision))
        };

        // Data from before the grant might be missing earlier queue entries.
        let local = calls.shared.node().and_then(|node| node.view()).and_then(find_predecessor);
        let found = match local {
            Ok((previous, local_revision)) if local_revision > revision => Ok((previous, local_revision)),
            _ => calls.snapshot().await.and_then(find_predecessor),
        };
        match found {
            Ok(found) => (previous, revision) = found,
            Err(error) => back_off(calls, error).await?,
        }
    }
    Ok(())
}

/// Waits until a store key under `prefix` may have changed since revision `after`.
async fn await_change(calls: &AsyncReplicated, prefix: Vec<u8>, after: Revision) -> Result<()> {
    match Watch::of_group_prefix(calls.shared.clone(), prefix, after).recv().await {
        Ok(_) => Ok(()),
        Err(error) if *error.kind() == ErrorKind::NotFound => Ok(()),
        // The log could not be read, so fall back to polling the data.
        Err(error) => back_off(calls, Error::timed_out(error)).await,
    }
}

/// The leader of an [`Election`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Elected {
    /// The value that the leader campaigned with, such as its address.
    pub value: Value,
    /// The leader's [fencing token](Lock::token).
    pub token: u64,
}

/// A leader election among the nodes that campaign; see
/// [`Replicated::election`](crate::replicated::Replicated::election). Cheap to clone.
///
/// It is a [`Lock`] with the same name whose holder publishes a value to all nodes. It is unrelated to the map's Raft
/// leader.
///
/// ```no_run
/// # mod aidb { pub use {aidb_consensus::*, aidb_engine::*}; }
/// # fn example(db: &aidb::replicated::Replicated) -> aidb::Result<()> {
/// let leadership = db.election("scheduler").campaign("10.0.0.1:80", std::time::Duration::from_secs(5)).wait()?;
/// while leadership.is_held() {
///     // one step of the leader's work
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Election {
    calls: AsyncReplicated,
    name: Vec<u8>,
}

impl Election {
    pub(crate) fn new(calls: AsyncReplicated, name: &[u8]) -> Election {
        Election { calls, name: name.to_vec() }
    }

    /// Waits until this node is elected. Candidates win in the order in which they campaigned. Drop or
    /// [unlock](Lock::unlock) the result to resign.
    ///
    /// # Errors
    /// Same as [`Replicated::lock`](crate::replicated::Replicated::lock).
    pub fn campaign(&self, value: impl AsRef<[u8]>, ttl: Duration) -> Wait<'static, Result<Lock>> {
        acquire(&self.calls, &self.name, value.as_ref(), ttl)
    }

    /// Returns the current leader, which may not know yet that it was elected, or may have died within the last TTL.
    ///
    /// # Errors
    /// Same as [`Replicated::snapshot`](crate::replicated::Replicated::snapshot).
    pub fn leader(&self) -> Wait<'static, Result<Option<Elected>>> {
        let viewing = self.calls.snapshot();
        let name = self.name.clone();
        Wait::new(async move { leader_in(&viewing.await?, &name) })
    }

    /// Waits until the leader differs from `known`, and returns it. `None` means no leader.
    ///
    /// # Errors
    /// Fails if the node stops or the [deadline](AsyncReplicated::with_timeout) passes. Outages only delay the result.
    pub fn next_leader(&self, known: Option<&Elected>) -> Wait<'static, Result<Option<Elected>>> {
        let calls = self.calls.without_limits();
        let name = self.name.clone();
        let known = known.map(|leader| leader.token);

        self.calls.within_deadline(async move {
            loop {
                let read = calls.snapshot().await.and_then(|view| Ok((leader_in(&view, &name)?, view.revision())));
                match read {
                    Ok((leader, _)) if leader.as_ref().map(|leader| leader.token) != known => return Ok(leader),
                    Ok((_, revision)) => {
                        // The leader changes only when its queue entry is removed or, if there is none, when any entry
                        // is added.
                        let watched = match known {
                            Some(token) => queue_key(&name, token),
                            None => queue_prefix(&name),
                        };
                        await_change(&calls, watched, revision).await?;
                    }
                    Err(error) => back_off(&calls, error).await?,
                }
            }
        })
    }
}

fn leader_in(view: &View, name: &[u8]) -> Result<Option<Elected>> {
    let store = view.store.clone()?;
    let walk = store.walk(&queue_key(checked(name)?, 0), &queue_key(name, u64::MAX), false)?;
    let Some(token) = walk.key().and_then(format::lease_of) else { return Ok(None) };
    Ok(Some(Elected { value: walk.value()?.into(), token }))
}

impl fmt::Debug for Election {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Election").field("name", &self.name.escape_ascii().to_string()).finish_non_exhaustive()
    }
}

//! [`Lease`]: the lease handle and the call that grants a lease.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::keeper::HeldLease;
use super::revocations::revoke_with_retries;
use crate::replicated::api::command_data::checked;
use crate::replicated::client::call_queue::THROUGH_OUTAGES;
use crate::replicated::format::{Granted, LeaseOrder, LockOwner, NO_LEASE, Operation, malformed};
use crate::replicated::storage::expiry::millis;
use crate::replicated::{AsyncReplicated, Call, Revision, Wait};
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_env::{Env, planted};

/// Minimum and maximum lease TTL.
const TTL_MIN: Duration = Duration::from_millis(100);
const TTL_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// A cluster-wide lease ID. Later leases have higher IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub u64);

impl LeaseId {
    /// Returns the ID, rejecting 0, which means "no lease" in a request.
    pub(crate) fn checked(self) -> Result<u64> {
        if self.0 == NO_LEASE {
            return Err(Error::not_found("0 is not a valid lease ID"));
        }
        Ok(self.0)
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A lease that this node renews as long as the handle lives; see
/// [`Replicated::grant`](crate::replicated::Replicated::grant).
///
/// When the lease ends, the leader deletes its keys. Dropping the handle revokes it, without waiting.
///
/// A lease can have any number of keys. Their deletion is atomic up to 64 KiB of log, at three deletes per key, and
/// otherwise happens in batches. It waits for a running command, and for disk space. Watches report `Expire` for the
/// keys of an expired lease and `Delete` for those of a revoked one, unless a failover interrupts the revocation.
///
/// An outage does not expire a lease of a second or more, because a leader resets every TTL when it is elected or
/// regains its quorum. Even with repeated elections, an abandoned lease expires within about three TTLs, not counting
/// time without a leader.
///
/// | The lease | Meaning |
/// |---|---|
/// | [is valid](Self::is_valid) | its keys are guaranteed to exist |
/// | is neither | no renewal was acknowledged in time. The node keeps trying, and the lease may become valid again |
/// | [has ended](Self::has_ended) | it is never valid again. Grant a new one |
#[must_use = "dropping a lease revokes it"]
pub struct Lease {
    /// A handle with no deadline or memory limit, so that revocations are never rejected.
    calls: AsyncReplicated,
    pub(crate) held_lease: Arc<HeldLease>,
}

impl Lease {
    /// Returns the lease ID, which is used to attach keys.
    pub fn id(&self) -> LeaseId {
        LeaseId(self.held_lease.lease)
    }

    /// Returns whether the lease is guaranteed to be live right now. It only reads the clock, so it is correct even
    /// after a process pause.
    pub fn is_valid(&self) -> bool {
        self.held_lease.is_valid()
    }

    /// Returns how long the lease is guaranteed to last without another renewal.
    pub fn remaining(&self) -> Duration {
        self.held_lease.remaining()
    }

    /// Returns whether the leader has ended the lease, or this node is closed.
    pub fn has_ended(&self) -> bool {
        self.held_lease.has_ended()
    }

    /// Waits until the lease is no longer [valid](Self::is_valid), which happens a tenth of its TTL before any leader
    /// can expire it.
    pub fn lost(&self) -> Wait<'static, ()> {
        let shared = self.calls.shared.clone();
        let held_lease = self.held_lease.clone();
        Wait::new(async move {
            while held_lease.is_valid() {
                tokio::select! {
                    biased;
                    () = held_lease.changed.until(|| held_lease.has_ended()) => {}
                    () = shared.alarms.sleep(held_lease.remaining()) => {}
                }
            }
        })
    }

    /// Waits until the lease [has ended](Self::has_ended).
    pub fn ended(&self) -> Wait<'static, ()> {
        let held_lease = self.held_lease.clone();
        Wait::new(async move { held_lease.changed.until(|| held_lease.has_ended()).await })
    }

    /// Revokes the lease, and blocks until its keys are deleted.
    ///
    /// # Errors
    /// Any of the [common errors](crate::replicated::Replicated#errors-of-all-calls). The node then keeps retrying in
    /// the background for as long as it is open.
    pub fn close(self) -> Result<()> {
        self.close_async().wait()
    }

    /// Starts a [`close`](Self::close).
    pub fn close_async(self) -> Call<()> {
        self.calls.shared.keeper.release(self.held_lease.lease);
        revoke_with_retries(&self.calls, self.held_lease.lease)
    }

    /// Completes when the lease is valid or has ended. Returns whether it is valid.
    pub(crate) async fn settled(&self) -> bool {
        self.held_lease.changed.until(|| self.is_valid() || self.has_ended()).await;
        !self.has_ended()
    }

    /// Returns the lease once it is valid, which it is not initially if the grant was delayed, for example by an
    /// election.
    pub(crate) async fn when_valid(self) -> Result<Lease> {
        let shared = &self.calls.shared;
        let time = shared.cluster.timeout;
        let is_valid = tokio::select! {
            biased;
            is_valid = self.settled() => is_valid,
            () = shared.alarms.sleep(time) => return Err(shared.timed_out(time)),
        };

        if !is_valid {
            let expired = || Error::timed_out("the lease expired before its first renewal: use a longer TTL");
            return Err(shared.failure().unwrap_or_else(expired));
        }
        Ok(self)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let was_renewing = self.calls.shared.keeper.release(self.held_lease.lease);
        if was_renewing {
            drop(revoke_with_retries(&self.calls.with_timeout(THROUGH_OUTAGES), self.held_lease.lease));
        }
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease").field("id", &self.id()).field("ttl", &self.held_lease.ttl).finish_non_exhaustive()
    }
}

/// A newly granted lease and, for a lock, its queue position.
pub(crate) struct NewLease {
    pub(crate) lease: Lease,
    pub(crate) granted: Granted,
    pub(crate) revision: Revision,
}

/// The lock to request along with a lease.
#[derive(Clone)]
pub(crate) struct LockOrder {
    pub(crate) name: Vec<u8>,
    pub(crate) value: Vec<u8>,
    pub(crate) only_if_free: bool,
}

fn grant_request(ttl: Duration, lock: Option<&LockOrder>, owner: Option<LockOwner>) -> Result<Vec<u8>> {
    if !(TTL_MIN..=TTL_MAX).contains(&ttl) {
        return Err(Error::invalid_argument(format_args!(
            "invalid lease TTL {ttl:?}: it must be between {TTL_MIN:?} and one year"
        )));
    }

    let mut order = LeaseOrder { ttl_ms: millis(ttl), lock: None, value: &[][..], only_if_free: false };
    if let Some(lock) = lock {
        order.lock = Some(checked(&lock.name)?);
        order.value = &lock.value;
        order.only_if_free = lock.only_if_free;
    }
    Ok(Operation::Grant(order).request_by(owner))
}

/// Starts granting a lease, yielding `None` if the lock is not free. Renewals start when the reply arrives, and the
/// lease is revoked if nobody takes the result.
pub(crate) fn begin_grant(
    calls: &AsyncReplicated,
    ttl: Duration,
    lock: Option<&LockOrder>,
) -> impl Future<Output = Result<Option<NewLease>>> + Send + use<> {
    let unlimited = calls.without_limits();
    let requested_at = Env::current().uptime();
    let keep = move |reply: Option<Vec<u8>>| {
        let Some(reply) = reply else { return Ok(None) };
        let (granted, revision) = Granted::decode(&reply).ok_or_else(|| malformed("the reply to a grant"))?;
        let held_lease = unlimited.shared.keeper.keep(granted.lease, ttl, requested_at);
        Ok(Some(NewLease { lease: Lease { calls: unlimited, held_lease }, granted, revision }))
    };

    let owner = if lock.is_some() { calls.shared.ownership.owner() } else { Ok(None) };
    planted!("replicated_plain_lease_orphaned" => let owner = calls.shared.ownership.owner());

    // The call keeps running if the caller gives up, because the lease ID in its reply is needed to revoke the lease.
    // Otherwise the lease would block the lock until it expired.
    let request = owner.and_then(|owner| grant_request(ttl, lock, owner));
    let mut call = CancelOnDrop(calls.with_timeout(THROUGH_OUTAGES).begin_write(request, keep));
    let shared = calls.shared.clone();
    let has_deadline = calls.time.is_some();

    async move {
        let stall_timeout = shared.cluster.timeout;
        let outcome = loop {
            tokio::select! {
                biased;
                outcome = &mut call.0 => break outcome,
                () = shared.alarms.sleep(stall_timeout) => {}
            }

            if let Some(failure) = shared.failure() {
                return Err(failure);
            }
            if !has_deadline && shared.writes.stalled_for() >= stall_timeout {
                return Err(shared.timed_out(stall_timeout));
            }
        };

        match outcome {
            // The node has stopped. If a lease was granted, it has no keys and will simply expire.
            Err(error) if *error.kind() == ErrorKind::Unknown => {
                Err(Error::timed_out(format_args!("no lease was granted in time ({error})")))
            }
            outcome => outcome,
        }
    }
}

/// Cancels the call on drop, unless it has already been sent.
struct CancelOnDrop<T>(Call<T>);

impl<T> Drop for CancelOnDrop<T> {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

//! [`Revocations`]: revokes leases that no longer have a handle, retrying until the leader confirms it.
//!
//! Unlocking consumes the handle, so the application cannot retry after an error. Waiting for the lease to expire is no
//! substitute, because its TTL may be long and restarts after every outage.
//!
//! **Invariant:** a lease that its holder gave up is revoked once the node reaches a working leader. **Tripped by**
//! `replicated_unlock_not_retried`.

use std::time::Duration;

use crate::replicated::client::call_queue::THROUGH_OUTAGES;
use crate::replicated::format::Operation;
use crate::replicated::{AsyncReplicated, Call};
use crate::runtime::tasks::{Changes, sleep};
use aidb_env::Mutex;
use aidb_env::planted;

/// Minimum interval between batches of revocations, which limits the retries against a leader whose disk is full.
const ROUND_PAUSE: Duration = Duration::from_millis(500);

/// The leases that are waiting for a revoke call.
#[derive(Default)]
pub(crate) struct Revocations {
    pending: Mutex<Vec<u64>>,
    scheduled: Changes,
}

impl Revocations {
    pub(crate) fn schedule(&self, leases: impl IntoIterator<Item = u64>) {
        self.pending.lock().extend(leases);
        self.scheduled.notify();
    }

    /// Revokes the scheduled leases. Never completes.
    pub(crate) async fn run(&self, calls: &AsyncReplicated) {
        let calls = calls.with_timeout(THROUGH_OUTAGES);
        loop {
            self.scheduled.until(|| !self.pending.lock().is_empty()).await;
            let leases = std::mem::take(&mut *self.pending.lock());
            for lease in leases {
                drop(revoke_with_retries(&calls, lease));
            }
            sleep(ROUND_PAUSE).await;
        }
    }
}

/// Starts revoking a lease. If the returned call fails, the revocation continues in the background.
pub(crate) fn revoke_with_retries(calls: &AsyncReplicated, lease: u64) -> Call<()> {
    let shared = calls.shared.clone();
    let request = Operation::<&[u8]>::Revoke(lease).request();
    calls.enqueue(&calls.shared.writes, request, 0, move |reply, charge, promise| {
        drop(charge);
        let needs_retry = reply.is_err();
        planted!("replicated_unlock_not_retried" => let needs_retry = false);
        if needs_retry {
            shared.revocations.schedule([lease]);
        }
        promise.keep(reply.map(drop));
    })
}

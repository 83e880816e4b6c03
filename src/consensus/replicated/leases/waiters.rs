//! [`LockWaiters`]: withdraws a node's waiters from their lock queues while its replica lags.
//!
//! A waiter learns that it has won from the local replica, but renews its lease over the network. If the replica stops
//! advancing, for example because its disk is full or hung, the waiter would block the queue indefinitely.
//!
//! While there are waiters, a task therefore probes the leader's applied index once a second. The node *lags* if it has
//! not applied the index from three probes ago, or if its disk has been hung for as many probes. Only answered probes
//! count, so an election or an outage does not cost anyone their position.
//!
//! **Invariant:** a free lock with a healthy waiter is granted. **Tripped by** `replicated_lagging_waiter_stays`.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use crate::replicated::format::Request;
use crate::replicated::storage::expiry::leading_number;
use crate::replicated::supervisor::Shared;
use crate::replicated::{AsyncReplicated, HealthState};
use crate::runtime::tasks::{Changes, sleep};
use aidb_engine::base::{Result, logging};
use aidb_env::Mutex;
use aidb_env::planted;

pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Closing the handle waits for a probe, so its timeout is short.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const LAG_PROBES: usize = 3;

#[derive(Default)]
struct State {
    /// The leases that are queued behind another one.
    queued: BTreeSet<u64>,
    is_lagging: bool,
}

/// The lock waiters on one node.
#[derive(Default)]
pub(crate) struct LockWaiters {
    state: Mutex<State>,
    registered: Changes,
}

/// Allows a waiter's lease to be withdrawn, until this is dropped.
pub(crate) struct RegisteredWaiter<'w> {
    waiters: &'w LockWaiters,
    lease: u64,
}

impl RegisteredWaiter<'_> {
    /// Turns the waiter into a holder, which is never withdrawn. Returns false if it is too late for that.
    pub(crate) fn promote(self) -> bool {
        self.waiters.state.lock().queued.remove(&self.lease)
    }
}

impl Drop for RegisteredWaiter<'_> {
    fn drop(&mut self) {
        self.waiters.state.lock().queued.remove(&self.lease);
    }
}

impl LockWaiters {
    pub(crate) fn register(&self, lease: u64) -> RegisteredWaiter<'_> {
        self.state.lock().queued.insert(lease);
        self.registered.notify();
        RegisteredWaiter { waiters: self, lease }
    }

    pub(crate) fn is_lagging(&self) -> bool {
        self.state.lock().is_lagging
    }

    fn needs_probes(&self) -> bool {
        let state = self.state.lock();
        state.is_lagging || !state.queued.is_empty()
    }

    /// Monitors the replica's lag. Never completes.
    pub(crate) async fn run(&self, calls: &AsyncReplicated) {
        let shared = &calls.shared;
        let mut indexes = VecDeque::new();
        let mut hung_probes = 0;

        loop {
            self.registered.until(|| self.needs_probes()).await;
            sleep(PROBE_INTERVAL).await;
            if !self.needs_probes() || shared.leader().is_none() {
                continue;
            }
            let Ok(index) = leader_index(calls).await else { continue };

            indexes.push_back(index);
            let overdue = if indexes.len() > LAG_PROBES { indexes.pop_front() } else { None };
            let is_behind = overdue.is_some_and(|index| shared.feed.applied() < index);
            // Hung reads block a waiter even though entries are still being applied.
            hung_probes = if has_hung_disk(shared) { hung_probes + 1 } else { 0 };
            self.set_lagging(shared, is_behind || hung_probes >= LAG_PROBES);
        }
    }

    fn set_lagging(&self, shared: &Shared, is_lagging: bool) {
        planted!("replicated_lagging_waiter_stays" => return);
        let mut state = self.state.lock();
        state.is_lagging = is_lagging;
        if !is_lagging || state.queued.is_empty() {
            return;
        }
        let withdrawn = std::mem::take(&mut state.queued);
        drop(state);

        logging::warn!(waiters = withdrawn.len(), "this node is lagging; leaving lock queues until it catches up");
        for lease in &withdrawn {
            shared.keeper.release(*lease);
        }
        shared.revocations.schedule(withdrawn);
    }
}

async fn leader_index(calls: &AsyncReplicated) -> Result<u64> {
    let decode = |reply: Option<Vec<u8>>| leading_number(&reply.unwrap_or_default());
    calls.with_timeout(PROBE_TIMEOUT).begin(&calls.shared.reads, Ok(Request::Index.encode()), decode).await
}

fn has_hung_disk(shared: &Shared) -> bool {
    shared.node().is_ok_and(|node| node.membership.own_health().state == HealthState::Stalled)
}

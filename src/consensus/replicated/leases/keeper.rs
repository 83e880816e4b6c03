//! [`LeaseKeeper`]: renews a handle's leases in batches. It survives when the node is reopened.
//!
//! A lease is renewed after a third of its TTL, and immediately when the leader changes. Renewals do not wait for
//! replies to earlier ones.
//!
//! **Invariant:** the holder treats a lease as valid for nine tenths of its TTL, measured from when an acknowledged
//! renewal was *sent*. The leader measures the full TTL from the renewal's arrival. The holder therefore stops trusting
//! a lease before the leader expires it, unless their clock rates differ by a tenth. **Tripped by**
//! `replicated_holder_trusts_too_long`.

use crate::replicated::knobs;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::replicated::format::{Answer, Attempt, Lookup, NO_SESSION, Verdict, decode_leases, decode_reply};
use crate::replicated::node::{GROUP, MapNode};
use crate::replicated::supervisor::Shared;
use crate::replicated::sync::clock::ClockReading;
use crate::replicated::sync::wakeup::Wakeup;
use crate::runtime::tasks::{Changes, sleep_until};
use aidb_env::planted;
use aidb_env::{Env, Mono, Mutex, NodeId};

/// Divisor of the TTL that gives the holder's safety margin, which covers clock drift and stopping its work.
const MARGIN_DIVISOR: u32 = 10;
/// Divisors of the TTL that give the renewal period, and how early a renewal may be sent in order to share a message.
const PERIOD_DIVISOR: u32 = 3;
const GRID_DIVISOR: u32 = 12;
/// Delay before retrying a rejected renewal.
const RETRY_DELAY: Duration = Duration::from_millis(30);

/// The holder's view of a lease.
pub(crate) struct HeldLease {
    pub(crate) lease: u64,
    pub(crate) ttl: Duration,
    /// A reading of [`Env::uptime`](aidb_env::Env::uptime), which keeps running while the machine is suspended.
    valid_until: AtomicU64,
    has_ended: AtomicBool,
    /// Signaled when the lease is renewed or ends.
    pub(crate) changed: Wakeup,
}

impl HeldLease {
    /// Returns how much longer the lease is guaranteed to be valid.
    pub(crate) fn remaining(&self) -> Duration {
        if self.has_ended() {
            return Duration::ZERO;
        }
        Mono(self.valid_until.load(Ordering::SeqCst)).since(Env::current().uptime())
    }

    pub(crate) fn is_valid(&self) -> bool {
        !self.remaining().is_zero()
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst)
    }

    /// Extends the lease after the leader acknowledges a grant or renewal. `sent_at` is the uptime when the request was
    /// sent.
    fn extend(&self, sent_at: Mono) {
        let validity = self.ttl - self.ttl / MARGIN_DIVISOR;
        planted!("replicated_holder_trusts_too_long" => let validity = 4 * self.ttl);
        self.valid_until.fetch_max(sent_at.after(validity).0, Ordering::SeqCst);
        self.changed.notify();
    }

    fn end(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
        self.changed.notify();
    }
}

/// An in-flight renewal message.
struct SentRenewal {
    attempt: u64,
    /// The uptime just before the message was sent.
    sent_at: Mono,
    leases: Vec<u64>,
}

#[derive(Default)]
struct KeeperState {
    /// The leases with their next renewal times, and an index ordered by those times.
    held_leases: BTreeMap<u64, (Arc<HeldLease>, Mono)>,
    by_due_time: BTreeSet<(Mono, u64)>,
    sent: VecDeque<SentRenewal>,
    is_closed: bool,
}

impl KeeperState {
    fn schedule(&mut self, lease: u64, at: Mono) {
        if let Some((_, due)) = self.held_leases.get_mut(&lease) {
            self.by_due_time.remove(&(*due, lease));
            self.by_due_time.insert((at, lease));
            *due = at;
        }
    }

    fn remove(&mut self, lease: u64) -> Option<Arc<HeldLease>> {
        let (held_lease, due) = self.held_leases.remove(&lease)?;
        self.by_due_time.remove(&(due, lease));
        Some(held_lease)
    }

    fn next_due(&self) -> Option<Mono> {
        self.by_due_time.first().map(|(due, _)| *due)
    }
}

/// Returns when a lease that is renewed at `now` is next due.
fn next_renewal_at(now: Mono, ttl: Duration) -> Mono {
    let due = now.after(ttl / PERIOD_DIVISOR);
    let grid_nanos = (ttl / GRID_DIVISOR).as_nanos() as u64;
    Mono(due.0 - due.0 % grid_nanos)
}

/// The route to the leader. In-flight renewals may be lost when it changes.
#[derive(Clone, Copy, PartialEq)]
struct LeaderRoute {
    leader: NodeId,
    term: u64,
    connection: Option<u64>,
}

fn current_route(shared: &Shared) -> Option<LeaderRoute> {
    let (node, leader) = shared.leader()?;
    Some(LeaderRoute { leader, term: node.membership.node.term(GROUP), connection: node.connection(leader) })
}

/// Tracks a handle's leases and schedules their renewals.
#[derive(Default)]
pub(crate) struct LeaseKeeper {
    state: Mutex<KeeperState>,
    /// Signaled when the next renewal moves to an earlier time.
    rescheduled: Changes,
}

impl LeaseKeeper {
    /// Starts renewing a lease. `requested_at` is the uptime when the lease was requested.
    pub(crate) fn keep(&self, lease: u64, ttl: Duration, requested_at: Mono) -> Arc<HeldLease> {
        let held_lease = Arc::new(HeldLease {
            lease,
            ttl,
            valid_until: AtomicU64::new(0),
            has_ended: AtomicBool::new(false),
            changed: Wakeup::default(),
        });
        held_lease.extend(requested_at);

        let env = Env::current();
        let now = env.now();
        // Validity is measured from the request, so renew immediately if the grant was slow.
        let waited = env.uptime().since(requested_at);
        let due = if waited < ttl / GRID_DIVISOR { next_renewal_at(now, ttl) } else { now };

        let mut state = self.state.lock();
        if state.is_closed {
            held_lease.has_ended.store(true, Ordering::SeqCst);
            return held_lease;
        }

        let is_earliest = state.next_due().is_none_or(|next| due < next);
        state.held_leases.insert(lease, (held_lease.clone(), due));
        state.by_due_time.insert((due, lease));
        drop(state);

        if is_earliest {
            self.rescheduled.notify();
        }
        held_lease
    }

    /// Stops renewing a lease. Returns false if it had already ended.
    pub(crate) fn release(&self, lease: u64) -> bool {
        let removed = self.state.lock().remove(lease);
        let Some(held_lease) = removed else { return false };
        held_lease.end();
        true
    }

    pub(crate) fn count(&self) -> usize {
        self.state.lock().held_leases.len()
    }

    /// Marks all leases as ended locally and stops renewing them, so that they expire on the leader.
    pub(crate) fn close(&self) {
        let state =
            std::mem::replace(&mut *self.state.lock(), KeeperState { is_closed: true, ..KeeperState::default() });
        for (held_lease, _) in state.held_leases.values() {
            held_lease.end();
        }
    }

    /// Sends renewals as they become due. Never returns.
    pub(crate) async fn run(&self, shared: &Shared) {
        // Start at a random number, because answers addressed to a previous process may still arrive.
        let mut attempt = Env::current().rand_u64();
        let mut route = None;

        loop {
            self.rescheduled.until(|| self.state.lock().next_due().is_some()).await;

            // Renew every lease if the route has changed, because in-flight renewals may be lost and a new leader has
            // not seen the earlier ones.
            let previous_route = route;
            route = current_route(shared);
            if route != previous_route {
                self.make_all_due();
            }

            let rerouted = shared.changes.until(|| current_route(shared) != route);
            let (Some(route), Ok(node)) = (route, shared.node()) else {
                rerouted.await;
                continue;
            };

            while self.send_due(&node, route.leader, attempt) {
                attempt = attempt.wrapping_add(1);
            }
            drop(node);

            let Some(due) = self.state.lock().next_due() else { continue };
            tokio::select! {
                biased;
                () = rerouted => {}
                () = self.rescheduled.until(|| self.state.lock().next_due().is_some_and(|next| next < due)) => {}
                () = sleep_until(ClockReading::take().instant_of(due)) => {}
            }
        }
    }

    fn make_all_due(&self) {
        let state = &mut *self.state.lock();
        state.by_due_time.clear();
        for (lease, (_, due)) in &mut state.held_leases {
            *due = Mono(0);
            state.by_due_time.insert((*due, *lease));
        }
    }

    /// Sends one batch of due renewals. Returns false if none are due.
    fn send_due(&self, node: &MapNode, leader: NodeId, attempt: u64) -> bool {
        let env = Env::current();
        let now = env.now();
        let sent_at = env.uptime();

        let mut state = self.state.lock();
        let due = state.by_due_time.range(..=(now, u64::MAX)).take(knobs::MESSAGE_LEASES_MAX.get());
        let leases: Vec<u64> = due.map(|(_, lease)| *lease).collect();
        knobs::MESSAGE_LEASES_MAX.record(leases.len() == knobs::MESSAGE_LEASES_MAX.get());
        if leases.is_empty() {
            return false;
        }

        for lease in &leases {
            let (held_lease, _) = &state.held_leases[lease];
            let next = next_renewal_at(now, held_lease.ttl);
            state.schedule(*lease, next);
        }

        let mut body = Attempt::head(attempt, NO_SESSION, 0);
        body.extend(Lookup::Renewal(leases.clone()).request());

        if knobs::RENEWALS_IN_FLIGHT_MAX.is_reached(state.sent.len()) {
            state.sent.pop_front();
        }
        state.sent.push_back(SentRenewal { attempt, sent_at, leases });
        drop(state);

        node.send_renewal(leader, body);
        true
    }

    /// Handles an answer if it belongs to a renewal.
    pub(crate) fn receive(&self, answer: &Answer) {
        let mut state = self.state.lock();
        let Some(at) = state.sent.iter().rposition(|sent| sent.attempt == answer.attempt) else { return };
        let sent = state.sent.remove(at).expect("the position was just found");

        let Some(ended) = ended_leases(answer) else {
            let retry_at = Env::current().now().after(RETRY_DELAY);
            for lease in sent.leases {
                state.schedule(lease, retry_at);
            }
            drop(state);
            return self.rescheduled.notify();
        };

        let ended: Vec<_> = ended.into_iter().filter_map(|lease| state.remove(lease)).collect();
        let still_held = sent.leases.iter().filter_map(|lease| state.held_leases.get(lease));
        let renewed: Vec<_> = still_held.map(|(held_lease, _)| held_lease.clone()).collect();
        drop(state);

        for held_lease in ended {
            held_lease.end();
        }
        for held_lease in renewed {
            held_lease.extend(sent.sent_at);
        }
    }
}

/// Returns the leases that an answer reports as ended, or `None` if the renewal failed.
fn ended_leases(answer: &Answer) -> Option<Vec<u64>> {
    if answer.verdict != Verdict::Done {
        return None;
    }
    let [reply] = &answer.replies[..] else { return None };
    let Some(Ok(Some(ended))) = decode_reply(reply) else { return None };
    decode_leases(&ended)
}

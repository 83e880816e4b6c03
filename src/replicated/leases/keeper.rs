//! [`LeaseKeeper`]: renews a handle's leases in batches. It survives when the node is reopened.
//!
//! A lease is renewed after a third of its TTL, and immediately when the leader changes. Renewals do not wait for
//! replies to earlier ones.
//!
//! **Invariant:** the holder treats a lease as valid for nine tenths of its TTL, measured from when an acknowledged
//! renewal was *sent*. The leader measures from its arrival, so the holder stops trusting a lease before the leader
//! expires it, unless their clock rates differ by a tenth. **Tripped by** `replicated_holder_trusts_too_long`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::env::{Mono, Mutex, NodeId};
use crate::planted;
use crate::replicated::format::{Answer, Attempt, Lookup, NO_SESSION, Verdict, decode_leases, decode_reply};
use crate::replicated::node::{GROUP, MapNode};
use crate::replicated::supervisor::Shared;
use crate::replicated::sync::wakeup::Wakeup;
use crate::runtime::Platform;
use crate::runtime::tasks::{Changes, sleep};

/// Divisor of the TTL that gives the holder's safety margin, which covers clock drift and stopping its work.
const MARGIN_DIVISOR: u32 = 10;
/// Divisors of the TTL that give the renewal period, and how early a renewal may be sent in order to share a message.
const PERIOD_DIVISOR: u32 = 3;
const GRID_DIVISOR: u32 = 12;
/// Delay before a refused renewal is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(30);
/// Maximum leases per message, and maximum messages in flight.
const MESSAGE_LEASES_MAX: usize = 4096;
const MESSAGES_MAX: usize = 1024;

/// A lease as its holder knows it.
pub(crate) struct HeldLease<P: Platform> {
    pub(crate) lease: u64,
    pub(crate) ttl: Duration,
    /// A reading of [`Env::uptime`](crate::env::Env::uptime), which keeps running while the machine is suspended.
    valid_until: AtomicU64,
    has_ended: AtomicBool,
    /// Signaled when the lease is renewed or ends.
    pub(crate) changed: Wakeup<P>,
}

impl<P: Platform> HeldLease<P> {
    /// Returns the time for which the lease is sure to last.
    pub(crate) fn remaining(&self) -> Duration {
        if self.has_ended() {
            return Duration::ZERO;
        }
        Mono(self.valid_until.load(Ordering::SeqCst)).since(P::current().uptime())
    }

    pub(crate) fn is_valid(&self) -> bool {
        !self.remaining().is_zero()
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst)
    }

    /// Records that the leader has acknowledged a grant or a renewal that was sent at the uptime `sent_at`.
    fn extend(&self, sent_at: Mono) {
        let time = self.ttl - self.ttl / MARGIN_DIVISOR;
        planted!(P::current(), "replicated_holder_trusts_too_long" => let time = 4 * self.ttl);
        self.valid_until.fetch_max(sent_at.after(time).0, Ordering::SeqCst);
        self.changed.notify();
    }

    fn end(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
        self.changed.notify();
    }
}

/// A message that has no answer yet.
struct SentRenewal {
    attempt: u64,
    /// The uptime before it was sent.
    sent_at: Mono,
    leases: Vec<u64>,
}

#[derive(Default)]
struct KeptLeases<P: Platform> {
    /// The leases with their next renewal times, and an index ordered by those times.
    held_leases: BTreeMap<u64, (Arc<HeldLease<P>>, Mono)>,
    agenda: BTreeSet<(Mono, u64)>,
    sent: VecDeque<SentRenewal>,
    is_closed: bool,
}

impl<P: Platform> KeptLeases<P> {
    fn schedule(&mut self, lease: u64, at: Mono) {
        if let Some((_, due)) = self.held_leases.get_mut(&lease) {
            self.agenda.remove(&(*due, lease));
            self.agenda.insert((at, lease));
            *due = at;
        }
    }

    fn remove(&mut self, lease: u64) -> Option<Arc<HeldLease<P>>> {
        let (held_lease, due) = self.held_leases.remove(&lease)?;
        self.agenda.remove(&(due, lease));
        Some(held_lease)
    }

    fn next_due(&self) -> Option<Mono> {
        self.agenda.first().map(|(due, _)| *due)
    }
}

/// Returns the moment of the next renewal, for a lease that is renewed at `now`.
fn renewal_after(now: Mono, ttl: Duration) -> Mono {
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

fn route_of<P: Platform>(shared: &Shared<P>) -> Option<LeaderRoute> {
    let (node, leader) = shared.leader()?;
    Some(LeaderRoute { leader, term: node.membership.node.term(GROUP), connection: node.connection(leader) })
}

/// Tracks a handle's leases and schedules their renewals.
#[derive(Default)]
pub(crate) struct LeaseKeeper<P: Platform> {
    kept: Mutex<P, KeptLeases<P>>,
    /// Announces an earlier renewal.
    rescheduled: Changes,
}

impl<P: Platform> LeaseKeeper<P> {
    /// Begins to renew a lease that was asked for at the uptime `asked_at`.
    pub(crate) fn keep(&self, lease: u64, ttl: Duration, asked_at: Mono) -> Arc<HeldLease<P>> {
        let held_lease = Arc::new(HeldLease {
            lease,
            ttl,
            valid_until: AtomicU64::new(0),
            has_ended: AtomicBool::new(false),
            changed: Wakeup::default(),
        });
        held_lease.extend(asked_at);

        let env = P::current();
        let now = env.now();
        // The lease counts from its request, so after a slow grant it is renewed at once.
        let waited = env.uptime().since(asked_at);
        let due = if waited < ttl / GRID_DIVISOR { renewal_after(now, ttl) } else { now };

        let mut kept = self.kept.lock();
        if kept.is_closed {
            held_lease.has_ended.store(true, Ordering::SeqCst);
            return held_lease;
        }

        let is_first = kept.next_due().is_none_or(|next| due < next);
        kept.held_leases.insert(lease, (held_lease.clone(), due));
        kept.agenda.insert((due, lease));
        drop(kept);

        if is_first {
            self.rescheduled.notify();
        }
        held_lease
    }

    /// Stops renewing a lease. Returns false if it had already ended.
    pub(crate) fn release(&self, lease: u64) -> bool {
        let removed = self.kept.lock().remove(lease);
        let Some(held_lease) = removed else { return false };
        held_lease.end();
        true
    }

    pub(crate) fn count(&self) -> usize {
        self.kept.lock().held_leases.len()
    }

    /// Ends all leases for their holders. The leader lets them expire.
    pub(crate) fn close(&self) {
        let kept = std::mem::replace(&mut *self.kept.lock(), KeptLeases { is_closed: true, ..KeptLeases::default() });
        for (held_lease, _) in kept.held_leases.values() {
            held_lease.end();
        }
    }

    /// Sends the renewals. Never completes.
    pub(crate) async fn run(&self, shared: &Shared<P>) {
        // An answer to an earlier process may still arrive.
        let mut attempt = P::current().rand_u64();
        let mut route = None;

        loop {
            self.rescheduled.until(|| self.kept.lock().next_due().is_some()).await;

            // Renewals in progress may be lost, and a new leader knows none of the earlier ones.
            let previous_route = route;
            route = route_of(shared);
            if route != previous_route {
                self.make_all_due();
            }

            let rerouted = shared.changes.until(|| route_of(shared) != route);
            let (Some(route), Ok(node)) = (route, shared.node()) else {
                rerouted.await;
                continue;
            };

            while self.send_due(&node, route.leader, attempt) {
                attempt = attempt.wrapping_add(1);
            }
            drop(node);

            let Some(due) = self.kept.lock().next_due() else { continue };
            tokio::select! {
                biased;
                () = rerouted => {}
                () = self.rescheduled.until(|| self.kept.lock().next_due().is_some_and(|next| next < due)) => {}
                () = sleep::<P>(due.since(P::current().now())) => {}
            }
        }
    }

    fn make_all_due(&self) {
        let kept = &mut *self.kept.lock();
        kept.agenda.clear();
        for (lease, (_, due)) in &mut kept.held_leases {
            *due = Mono(0);
            kept.agenda.insert((*due, *lease));
        }
    }

    /// Sends one message with leases that are due. Returns false if there are none.
    fn send_due(&self, node: &MapNode<P>, leader: NodeId, attempt: u64) -> bool {
        let env = P::current();
        let now = env.now();
        let sent_at = env.uptime();

        let mut kept = self.kept.lock();
        let due = kept.agenda.range(..=(now, u64::MAX)).take(MESSAGE_LEASES_MAX);
        let leases: Vec<u64> = due.map(|(_, lease)| *lease).collect();
        if leases.is_empty() {
            return false;
        }

        for lease in &leases {
            let (held_lease, _) = &kept.held_leases[lease];
            let next = renewal_after(now, held_lease.ttl);
            kept.schedule(*lease, next);
        }

        let mut body = Attempt::head(attempt, NO_SESSION, 0);
        body.extend(Lookup::Renewal(leases.clone()).request());

        if kept.sent.len() == MESSAGES_MAX {
            kept.sent.pop_front();
        }
        kept.sent.push_back(SentRenewal { attempt, sent_at, leases });
        drop(kept);

        node.send_renewal(leader, body);
        true
    }

    /// Handles an answer if it belongs to a renewal.
    pub(crate) fn receive(&self, answer: &Answer) {
        let mut kept = self.kept.lock();
        let Some(at) = kept.sent.iter().rposition(|sent| sent.attempt == answer.attempt) else { return };
        let sent = kept.sent.remove(at).expect("the position was just found");

        let Some(ended) = ended_leases(answer) else {
            let retry_at = P::current().now().after(RETRY_PAUSE);
            for lease in sent.leases {
                kept.schedule(lease, retry_at);
            }
            drop(kept);
            return self.rescheduled.notify();
        };

        let ended: Vec<_> = ended.into_iter().filter_map(|lease| kept.remove(lease)).collect();
        let still_kept = sent.leases.iter().filter_map(|lease| kept.held_leases.get(lease));
        let renewed: Vec<_> = still_kept.map(|(held_lease, _)| held_lease.clone()).collect();
        drop(kept);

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

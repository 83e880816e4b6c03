//! [`Renewals`]: the leader's lease thread, which answers renewals and sends *probes*, the periodic leadership
//! confirmations that must succeed before a lease can expire.
//!
//! A dedicated thread means that renewals never wait behind a command. It writes no user keys; the write thread deletes
//! the keys of ended leases.
//!
//! **Invariant:** a renewal is acknowledged only after a majority has confirmed the leader, so no newer leader can have
//! started before it. **Checked by** `a_lease_outlasts_an_outage_and_its_holder_doubts_meanwhile` and
//! `sim/workloads/src/check/replicated.rs`.

use crate::replicated::knobs;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::raft::{Confirmation, LeadPin, LeaderTerm};
use crate::replicated::format::{Answer, Attempt, Lookup, Request, Verdict, encode_leases, encode_reply};
use crate::replicated::leader::calls::Leader;
use crate::replicated::node::{GROUP, MapNode};
use aidb_engine::base::Result;
use aidb_env::{Condvar, Env, Mono, Mutex, NodeId};

/// Retry delay after a store error or a failed probe.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A quorum check that this node is still the leader.
#[derive(Clone, Copy, PartialEq)]
struct Probe {
    lead: LeaderTerm,
    at: Mono,
}

#[derive(Default)]
struct RenewalInbox {
    attempts: VecDeque<(NodeId, Vec<u8>)>,
    answered_probes: Vec<(Probe, Confirmation)>,
    /// Set when the leader or the leases may have changed.
    is_woken: bool,
    /// Whether the thread has a timer running for its next probe.
    has_timer: bool,
    is_closed: bool,
}

/// The lease thread's inbox of renewals and probe results.
#[derive(Default)]
pub(crate) struct Renewals {
    inbox: Mutex<RenewalInbox>,
    filled: Condvar,
}

impl Renewals {
    fn update(&self, update: impl FnOnce(&mut RenewalInbox)) {
        update(&mut self.inbox.lock());
        self.filled.notify_one();
    }

    /// Queues a renewal attempt.
    pub(crate) fn push(&self, from: NodeId, attempt: Vec<u8>) {
        self.update(|inbox| {
            if knobs::RENEWALS_QUEUED_MAX.is_reached(inbox.attempts.len()) {
                inbox.attempts.pop_front();
            }
            inbox.attempts.push_back((from, attempt));
        });
    }

    /// Wakes the lease thread, unless it already has a timer running.
    pub(crate) fn wake_if_idle(&self) {
        let mut inbox = self.inbox.lock();
        if !inbox.has_timer {
            inbox.is_woken = true;
            drop(inbox);
            self.filled.notify_one();
        }
    }

    pub(crate) fn close(&self) {
        self.update(|inbox| inbox.is_closed = true);
    }

    /// Waits up to `timeout` for work and drains the inbox. Returns `None` if the inbox is closed.
    fn next(&self, timeout: Option<Duration>) -> Option<RenewalInbox> {
        let mut inbox = self.inbox.lock();
        let has_work = !inbox.attempts.is_empty() || !inbox.answered_probes.is_empty() || inbox.is_woken;
        if !has_work && !inbox.is_closed {
            inbox.has_timer = timeout.is_some();
            if let Some(timeout) = timeout {
                self.filled.wait_for(&mut inbox, timeout);
            } else {
                self.filled.wait(&mut inbox);
            }
        }

        if inbox.is_closed {
            return None;
        }
        Some(std::mem::take(&mut *inbox))
    }

    /// Runs the lease thread until the inbox is closed.
    pub(crate) fn run(&self, node: &Arc<MapNode>) {
        let mut in_flight: Option<Probe> = None;
        let mut wait = None;

        while let Some(inbox) = self.next(wait) {
            // Handle renewals first, so that a probe cannot expire a lease whose renewal has already arrived.
            for (from, attempt) in &inbox.attempts {
                answer_renewal(node, *from, attempt);
            }

            let answered = inbox.answered_probes.into_iter().find(|(probe, _)| in_flight == Some(*probe));
            if let Some((_, confirmation)) = answered {
                in_flight = None;
                // Back off, because a node that is shutting down fails every probe immediately.
                if confirmation != Confirmation::Reached {
                    wait = Some(RETRY_DELAY);
                    continue;
                }
            }

            wait = None;
            if let Some((lead, pin)) = node.pin_lead() {
                // A probe is only valid in the term in which it was sent.
                if in_flight.is_some_and(|probe| probe.lead != lead) {
                    in_flight = None;
                }
                let confirmed = answered.map(|(probe, _)| probe).filter(|probe| probe.lead == lead);
                wait = drive_probes(node, (lead, pin), confirmed, &mut in_flight).unwrap_or(Some(RETRY_DELAY));
            }
        }
    }
}

/// Applies a `confirmed` probe and sends the next one if it is due. If it is not due yet, returns how long to wait.
fn drive_probes(
    node: &Arc<MapNode>,
    (lead, pin): (LeaderTerm, LeadPin),
    confirmed: Option<Probe>,
    in_flight: &mut Option<Probe>,
) -> Result<Option<Duration>> {
    let leader = Leader::under(node, lead);
    let mut term = leader.term()?;
    let has_staged = match confirmed {
        // If the disk is full, the time that each lease has gone unrenewed is only tracked in memory.
        Some(probe) => term.confirm_probe(probe.at).unwrap_or(false),
        None => false,
    };
    let has_ended_leases = !term.state.leases.ended.is_empty();
    let probe_at = term.state.leases.probe_at();
    drop(term);

    if has_ended_leases {
        node.wake_writes();
    }
    if has_staged {
        leader.propose();
    }

    let Some(probe_at) = probe_at else { return Ok(None) };
    let now = Env::current().now();
    if in_flight.is_some() {
        return Ok(None);
    }
    if now < probe_at {
        return Ok(Some(probe_at.since(now)));
    }

    let probe = Probe { lead, at: now };
    *in_flight = Some(probe);
    let this_node = node.clone();
    let answered = move |confirmation| {
        drop(pin);
        this_node.renewals.update(|inbox| inbox.answered_probes.push((probe, confirmation)));
    };
    node.membership.node.ask(GROUP, lead, Box::new(answered));
    Ok(None)
}

/// Renews the leases listed in an attempt, and answers once a quorum has confirmed this leader.
fn answer_renewal(node: &Arc<MapNode>, from: NodeId, body: &[u8]) {
    let Some(attempt) = Attempt::decode(body) else { return };
    let [Request::Get(key)] = attempt.requests[..] else { return };
    let Some(Lookup::Renewal(leases)) = Lookup::decode(key) else { return };
    let refusal = Answer { attempt: attempt.number, verdict: Verdict::NotLeader, replies: Vec::new() };

    let Some((lead, pin)) = node.pin_lead() else { return node.send_answer(from, refusal) };
    let renewed = Leader::under(node, lead).term().and_then(|mut term| term.renew(&leases));
    let Ok(ended) = renewed else { return node.send_answer(from, refusal) };

    let this_node = node.clone();
    let confirmed = move |confirmation| {
        drop(pin);
        if confirmation != Confirmation::Reached {
            return this_node.send_answer(from, refusal);
        }
        let replies = vec![encode_reply(Ok(Some(&encode_leases(&ended))))];
        this_node.send_answer(from, Answer { verdict: Verdict::Done, replies, ..refusal });
    };
    node.membership.node.ask(GROUP, lead, Box::new(confirmed));
}

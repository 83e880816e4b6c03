//! [`Driver`]: sends the calls in a [`CallQueue`] to the leader in order, retrying until each has a result.
//!
//! Each queue has one *attempt* in flight, a batch of the calls that were waiting when it started, so concurrent
//! callers share messages and syncs. An unanswered attempt is retried against the current leader, which deduplicates it
//! by session (see `leader`).
//!
//! If the leader executes only part of an attempt, later attempts are smaller. Slow commands thus wait in the queue,
//! where their callers can still cancel them.
//!
//! **Invariant:** a call that may have been executed is never sent under another session. **Tripped by**
//! `replicated_repeated_after_expiry`.

use crate::replicated::knobs;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::call_queue::CallQueue;
use crate::replicated::format::{
    Answer, Attempt, CALLS_MAX, NO_SESSION, Reply, Request, Verdict, decode_reply, split_number,
};
use crate::replicated::node::MapNode;
use crate::replicated::supervisor::Shared;
use crate::runtime::tasks::{sleep, timeout};
use aidb_engine::base::{Error, Result};
use aidb_env::planted;
use aidb_env::{Env, NodeId};

/// The retry timeout is extended by [`knobs::RETRY_TIMEOUT`] for every this many bytes.
const RETRY_TIMEOUT_BYTES: usize = 4 << 20;
/// The factor at which the retry timeout stops doubling.
const RETRY_FACTOR_MAX: u32 = 4;
/// Retry delay after an answer that completed no call.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The task that drains a [`CallQueue`].
pub(crate) struct Driver<'s> {
    shared: &'s Shared,
    queue: &'s CallQueue,
    /// The session ID used for writes, or [`NO_SESSION`].
    session: u64,
    /// The sequence number, within the session, of the first queued call.
    first_call: u64,
    /// Maximum number of calls in the next attempt.
    window: usize,
    /// The last attempt number. It starts at a random value, because replies to an earlier process may still arrive.
    attempt: u64,
}

impl<'s> Driver<'s> {
    /// Runs until the queue is closed and every call has a result.
    pub(crate) async fn run(shared: &'s Shared, queue: &'s CallQueue) {
        let attempt = Env::current().rand_u64();
        let driver = Driver { shared, queue, session: NO_SESSION, first_call: 1, window: CALLS_MAX, attempt };

        tokio::select! {
            biased;
            () = queue.run_timeouts(|time| shared.timed_out(time)) => {}
            () = driver.drive() => {}
            () = queue.closed_and_idle() => {}
        }
    }

    async fn drive(mut self) {
        let shared = self.shared;
        while let Some(first) = self.queue.first().await {
            let failure = shared.failure();
            let route = shared.leader();

            if self.queue.pop_ended() {
                // The leader may have seen the call, so its sequence number cannot be reused.
                self.first_call += 1;
            } else if let Some(failure) = failure {
                self.queue.withdraw(first, failure, true);
            } else if let Some((node, leader)) = route {
                let skips_backoff = self.attempt(&node, leader, first).await;
                if !skips_backoff {
                    // Back off, because a leader that is stepping down rejects every attempt immediately.
                    sleep(RETRY_DELAY).await;
                }
            } else {
                shared.changes.until(|| shared.leader().is_some() || shared.failure().is_some()).await;
            }
        }
    }

    /// Sends `leader` a batch of calls starting at ticket `first`, or a session request if one is needed. Returns
    /// whether the next attempt can start without a backoff.
    async fn attempt(&mut self, node: &Arc<MapNode>, leader: NodeId, first: u64) -> bool {
        self.attempt = self.attempt.wrapping_add(1);
        let mut body = Attempt::head(self.attempt, self.session, self.first_call);
        let mut tickets = Vec::new();

        if self.queue.writes && self.session == NO_SESSION {
            body.extend(Request::Begin.encode());
        } else {
            self.take_calls(&mut body, &mut tickets);
            if tickets.is_empty() {
                return true;
            }
        }

        let answer = self.exchange(node, leader, body).await;
        let is_in_doubt = answer.as_ref().is_none_or(|answer| answer.verdict == Verdict::Lost);
        if is_in_doubt {
            self.queue.leave_open();
        }

        let skips_backoff = match answer {
            Some(answer) => self.handle_answer(answer, first, &tickets),
            None => true,
        };
        self.queue.end_attempt();
        skips_backoff
    }

    /// Appends calls from the front of the queue to `body` and their tickets to `tickets`.
    fn take_calls(&self, body: &mut Vec<u8>, tickets: &mut Vec<u64>) {
        self.queue.begin_attempt(|ticket, request| {
            let is_large = || knobs::ATTEMPT_BYTES_MAX.is_exceeded(body.len() + request.len());
            if !tickets.is_empty() && (tickets.len() >= self.window || is_large()) {
                return false;
            }

            body.extend_from_slice(request);
            tickets.push(ticket);
            true
        });
    }

    /// Sends an attempt and retransmits it until any transmission is answered. Returns `None` if an answer can no
    /// longer arrive.
    async fn exchange(&self, node: &Arc<MapNode>, leader: NodeId, body: Vec<u8>) -> Option<Answer> {
        let (sender, mut answer) = oneshot::channel();
        let shared = self.shared;
        *self.queue.awaited.lock() = Some((self.attempt, sender));
        let connection = node.connection(leader);

        // A leader still replies during a transfer, so only stop waiting once there is a different leader.
        let is_lost = || {
            let leader_changed = shared.leader().is_some_and(|(_, latest)| latest != leader);
            leader_changed
                || node.connection(leader) != connection
                || !shared.node().is_ok_and(|latest| Arc::ptr_eq(&latest, node))
        };

        let retry_timeout = knobs::RETRY_TIMEOUT.get() * (1 + (body.len() / RETRY_TIMEOUT_BYTES) as u32);
        let mut factor = 1;
        loop {
            node.send(leader, self.queue.writes, body.clone());
            tokio::select! {
                biased;
                answer = timeout(retry_timeout * factor, &mut answer) => if let Ok(answer) = answer {
                    return answer.ok();
                },
                () = shared.changes.until(is_lost) => return None,
            }

            knobs::RETRY_TIMEOUT.record(true);
            // The leader may still execute this transmission, regardless of how it answers a later one.
            self.queue.leave_open();
            factor = (factor * 2).min(RETRY_FACTOR_MAX);
        }
    }

    /// Handles the answer to the attempt that carried `tickets`. Returns whether the next attempt can start without a
    /// backoff.
    fn handle_answer(&mut self, Answer { verdict, replies, .. }: Answer, first: u64, tickets: &[u64]) -> bool {
        let mut replies: Vec<Reply> = replies.iter().map(|reply| decode_or_unknown(decode_reply(reply))).collect();
        let refusal = if verdict == Verdict::Refused { replies.pop().and_then(Result::err) } else { None };

        if tickets.is_empty() {
            // An attempt without calls is a session request.
            self.session = replies.pop().and_then(granted_session).unwrap_or(NO_SESSION);
        } else if verdict == Verdict::Done {
            let is_partial = replies.len() < tickets.len();
            self.window = if is_partial { replies.len().max(1) } else { (self.window * 2).min(CALLS_MAX) };
        }

        let first_unanswered = tickets.get(replies.len()).copied().unwrap_or(first);
        for (ticket, reply) in tickets.iter().zip(replies) {
            self.first_call += 1;
            self.queue.reply(*ticket, reply);
        }
        // The leader did not execute the attempt's remaining calls, so they can be withdrawn.
        self.queue.end_attempt();

        if verdict == Verdict::Expired {
            self.session = NO_SESSION;
            planted!("replicated_repeated_after_expiry" => return true);
            // Fail the open calls, because resending them in a new session could execute them twice.
            let error = Error::timed_out("this handle's session has expired");
            for ticket in self.queue.open() {
                self.queue.withdraw(ticket, error.clone(), true);
            }
            return true;
        }

        match refusal {
            Some(refusal) => self.queue.withdraw(first_unanswered, refusal, false),
            None => verdict == Verdict::Done,
        }
    }
}

/// Extracts the session ID from the reply to a session request.
fn granted_session(reply: Reply) -> Option<u64> {
    let Ok(Some(reply)) = reply else { return None };
    split_number(&reply).map(|(session, _)| session)
}

fn decode_or_unknown(reply: Option<Reply>) -> Reply {
    reply.unwrap_or_else(|| Err(Error::unknown("cannot decode the reply: the leader runs a newer version")))
}

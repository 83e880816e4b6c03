//! [`Executor`]: schedules the *attempts* (batches of calls) that reach the leader and sends the replies.
//!
//! Nodes take turns in arrival order. Waiting nodes get a progress notice after each turn, so their calls do not time
//! out while the leader is making progress. Replies are sent once a majority has confirmed all the reads and writes
//! behind them.
//!
//! **Invariant:** a reply reflects every write that was acknowledged before its call started. **Tripped by**
//! `replicated_reply_unconfirmed`.

use crate::replicated::knobs;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::calls::Leader;
use crate::membership::STALL_PAUSE;
use crate::raft::Confirmation;
use crate::replicated::format::{Answer, Attempt, Request, Verdict, encode_reply, numbered, split_number};
use crate::replicated::node::{GROUP, MapNode};
use aidb_engine::base::ErrorKind;
use aidb_env::planted;
use aidb_env::{Condvar, Env, Mono, Mutex, NodeId};

/// The session expiry interval is the session lifetime divided by this, clamped to these limits.
const SESSION_SWEEP_DIVISOR: u32 = 4;
const SESSION_SWEEP_INTERVAL_MIN: Duration = Duration::from_millis(100);
const SESSION_SWEEP_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Minimum delay between expiry batches.
const EXPIRY_BATCH_DELAY: Duration = Duration::from_millis(2);
/// Interval between progress notices during a write stall.
const STALL_NOTICE_INTERVAL: Duration = Duration::from_millis(200);

struct QueuedAttempt {
    from: NodeId,
    body: Vec<u8>,
    /// When the sender started waiting.
    since: Mono,
}

#[derive(Default)]
struct Queue {
    /// The latest attempt from each waiting node.
    attempts: VecDeque<QueuedAttempt>,
    /// Set when the leader or the clocks may have changed.
    is_woken: bool,
    is_closed: bool,
}

/// A queue of attempts served by one thread. Reads and writes use separate executors so that a slow command cannot
/// delay reads.
#[derive(Default)]
pub(crate) struct Executor {
    queue: Mutex<Queue>,
    filled: Condvar,
}

impl Executor {
    /// Queues an attempt, replacing any earlier one from the same node.
    pub(crate) fn push(&self, from: NodeId, body: Vec<u8>) {
        let mut queue = self.queue.lock();
        match queue.attempts.iter_mut().find(|queued| queued.from == from) {
            Some(earlier) => earlier.body = body,
            None => queue.attempts.push_back(QueuedAttempt { from, body, since: Env::current().now() }),
        }
        drop(queue);
        self.filled.notify_one();
    }

    /// Wakes the executor thread to check for expired keys.
    pub(crate) fn wake(&self) {
        self.queue.lock().is_woken = true;
        self.filled.notify_one();
    }

    pub(crate) fn close(&self) {
        self.queue.lock().is_closed = true;
        self.filled.notify_one();
    }

    /// Executes attempts until closed. `runs_expiry` is set for the write executor, which also removes expired keys.
    pub(crate) fn run(&self, node: &Arc<MapNode>, runs_expiry: bool) {
        let env = Env::current();
        let sweep_interval =
            (node.cluster.memory / SESSION_SWEEP_DIVISOR).clamp(SESSION_SWEEP_INTERVAL_MIN, SESSION_SWEEP_INTERVAL_MAX);
        let mut next_sweep_at = env.now().after(sweep_interval);
        let mut wait = sweep_interval;

        while let Some(next) = self.next(wait) {
            if let Some(QueuedAttempt { from, body, .. }) = next {
                if runs_expiry {
                    self.wait_out_write_stall(node, from, &body);
                }
                answer(node, from, &body);
                self.send_progress_notices(node);
            }

            wait = SESSION_SWEEP_INTERVAL_MAX;
            if runs_expiry && let Some((lead, _pin)) = node.pin_lead() {
                let leader = Leader::under(node, lead);
                // Errors can be ignored, because the next tick wakes this thread to retry.
                let next_expiry_in = leader.expire_keys().unwrap_or(sweep_interval);

                if env.now() >= next_sweep_at {
                    let started_at = env.now();
                    let has_more = leader.expire_sessions().unwrap_or(false);
                    next_sweep_at = started_at.after(if has_more { EXPIRY_BATCH_DELAY } else { sweep_interval });
                }

                let next_sweep_in = next_sweep_at.since(env.now());
                wait = next_expiry_in.min(next_sweep_in).max(EXPIRY_BATCH_DELAY);
            }
        }
    }

    /// Delays the attempt from `from` during a write stall, sending progress notices so that waiting calls do not time
    /// out.
    fn wait_out_write_stall(&self, node: &MapNode, from: NodeId, body: &[u8]) {
        let env = Env::current();
        let delay = node.membership.node.engine().write_delay();
        if !delay.is_zero() {
            env.sleep(delay);
        }

        let mut next_notice_at = env.now().after(STALL_NOTICE_INTERVAL);
        while node.membership.is_stalled() && !self.queue.lock().is_closed {
            env.sleep(STALL_PAUSE);
            if env.now() >= next_notice_at {
                next_notice_at = env.now().after(STALL_NOTICE_INTERVAL);
                if let Some((attempt, _)) = split_number(body) {
                    send_queued_notice(node, from, attempt);
                }
                self.send_progress_notices(node);
            }
        }
    }

    /// Waits up to `timeout` for an attempt. Returns `Some(None)` if none arrived, and `None` if the executor is
    /// closed.
    fn next(&self, timeout: Duration) -> Option<Option<QueuedAttempt>> {
        let mut queue = self.queue.lock();
        if queue.attempts.is_empty() && !queue.is_closed && !queue.is_woken {
            self.filled.wait_for(&mut queue, timeout);
        }
        queue.is_woken = false;
        if queue.is_closed {
            return None;
        }
        Some(queue.attempts.pop_front())
    }

    /// Sends a progress notice after each turn to the nodes that have been waiting a long time.
    fn send_progress_notices(&self, node: &MapNode) {
        let now = Env::current().now();
        let queue = self.queue.lock();
        let mut waiting = Vec::new();
        for queued in &queue.attempts {
            if knobs::PROGRESS_NOTICE_THRESHOLD.is_reached(now.since(queued.since))
                && let Some((attempt, _)) = split_number(&queued.body)
            {
                waiting.push((queued.from, attempt));
            }
        }
        drop(queue);

        for (to, attempt) in waiting {
            send_queued_notice(node, to, attempt);
        }
    }
}

fn send_queued_notice(node: &MapNode, to: NodeId, attempt: u64) {
    if node.membership.lead(GROUP).is_some() {
        node.send_answer(to, Answer { attempt, verdict: Verdict::Queued, replies: Vec::new() });
    }
}

/// Executes an attempt sent by node `from`, and answers once a quorum has confirmed it.
fn answer(node: &Arc<MapNode>, from: NodeId, body: &[u8]) {
    let Some(attempt) = Attempt::decode(body) else { return };
    let mut answer = Answer { attempt: attempt.number, verdict: Verdict::NotLeader, replies: Vec::new() };
    let Some((lead, pin)) = node.pin_lead() else {
        return node.send_answer(from, answer);
    };

    let outcome = Leader::under(node, lead).execute(from, &attempt, &mut answer.replies);
    answer.verdict = match outcome {
        Ok(verdict) => verdict,
        Err(refusal) => {
            answer.replies.push(encode_reply(Err(&refusal)));
            let is_for_next_leader = *refusal.kind() == ErrorKind::NotLeader || node.can_retry_elsewhere(&refusal);
            if is_for_next_leader { Verdict::Lost } else { Verdict::Refused }
        }
    };

    if answer.verdict == Verdict::Done && answer.replies.is_empty() {
        // This turn only removed keys, so send a progress notice to keep the caller from timing out.
        send_queued_notice(node, from, attempt.number);
    }

    let executed = answer.replies.len() - usize::from(answer.verdict == Verdict::Refused);
    let wants_index: Vec<bool> =
        attempt.requests.iter().take(executed).map(|request| *request == Request::Index).collect();
    planted!("replicated_reply_unconfirmed" => if matches!(attempt.requests[..], [Request::Get(_)]) {
        return node.send_answer(from, answer);
    });

    let has_ttls = attempt.requests.iter().take(executed).any(|request| matches!(request, Request::Expiring(_)));
    let this_node = node.clone();
    let on_confirmation = move |confirmation| {
        drop(pin);
        // The TTLs may have run out during an election. Retrying the attempt restarts them.
        let is_outdated = has_ttls && this_node.membership.node.term(GROUP) != lead.0;
        if confirmation != Confirmation::Reached || answer.verdict == Verdict::Lost || is_outdated {
            return this_node.send_answer(from, Answer { verdict: Verdict::Lost, replies: Vec::new(), ..answer });
        }

        // Every write acknowledged before the call has been applied by now.
        for (reply, wants_index) in answer.replies.iter_mut().zip(wants_index) {
            if wants_index {
                *reply = encode_reply(Ok(Some(&numbered(this_node.applied(), reply))));
            }
        }
        this_node.send_answer(from, answer);
    };
    node.membership.node.ask(GROUP, lead, Box::new(on_confirmation));
}

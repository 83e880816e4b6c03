//! [`Lane`]: takes the calls of a handle to the leader, in their order, until each has an outcome.
//!
//! A handle has a lane for its writes and one for its reads. A lane has one attempt under way, with all calls that waited when it began.
//! So busy callers share messages and syncs. An attempt without an answer is repeated, at whichever node leads then. The session makes that
//! harmless: see `executor`.
//!
//! **Invariants:**
//! - A call fails with [`Unknown`](crate::ErrorKind::Unknown) unless each of its attempts is known not to have executed it.
//!   **Tripped by** `replicated_open_call_refused`.
//! - A call that may have been executed is never sent under another session. **Tripped by** `replicated_repeated_after_expiry`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::format::{Answer, Attempt, CALLS_MAX, Reply, Request, Verdict, decode_reply, split_number};
use super::node::{MapNode, Shared};
use crate::base::{Error, Result};
use crate::env::{Mono, Mutex, NodeId};
use crate::planted;
use crate::runtime::Platform;
use crate::runtime::tasks::{Changes, sleep, timeout};

/// An attempt takes no further call beyond so many bytes.
const ATTEMPT_BYTES: usize = 1 << 20;
/// The first wait for an answer. It doubles with each attempt in vain, and grows by itself for so many bytes.
const PATIENCE: Duration = Duration::from_secs(1);
const PATIENCE_BYTES: usize = 4 << 20;
/// The pause after an answer that has ended no call.
const PAUSE: Duration = Duration::from_millis(20);

/// A call without an outcome.
struct Waiting {
    request: Vec<u8>,
    /// The moment at which it was made.
    since: Mono,
    /// An attempt may have executed it, or still may.
    is_open: bool,
    finish: Box<dyn FnOnce(Reply) + Send>,
}

#[derive(Default)]
struct Inbox {
    calls: VecDeque<Waiting>,
    /// The error for all further calls.
    closed: Option<Error>,
}

/// The calls of one kind; see the module.
#[derive(Default)]
pub(super) struct Lane<P: Platform> {
    inbox: Mutex<P, Inbox>,
    filled: Changes,
    /// The number of the attempt under way, and the way to its sender.
    awaited: Mutex<P, Option<(u64, oneshot::Sender<Answer>)>>,
}

impl<P: Platform> Lane<P> {
    /// Adds a call behind all earlier ones. `finish` gets its outcome.
    pub(super) fn push(&self, request: Vec<u8>, finish: Box<dyn FnOnce(Reply) + Send>) {
        let mut inbox = self.inbox.lock();
        if let Some(error) = inbox.closed.clone() {
            drop(inbox);
            return finish(Err(error));
        }
        inbox.calls.push_back(Waiting { request, since: P::current().now(), is_open: false, finish });
        drop(inbox);
        self.filled.notify();
    }

    /// Refuses further calls. The earlier ones go on.
    pub(super) fn close(&self, error: Error) {
        self.inbox.lock().closed.get_or_insert(error);
        self.filled.notify();
    }

    /// Passes an answer to the attempt under way. Returns it if it is for another one.
    pub(super) fn receive(&self, answer: Answer) -> Option<Answer> {
        let awaited = self.awaited.lock().take_if(|(attempt, _)| *attempt == answer.attempt);
        match awaited {
            Some((_, sender)) => sender.send(answer).err(),
            None => Some(answer),
        }
    }
}

/// The task that empties a lane.
pub(super) struct Driver<P: Platform> {
    shared: Arc<Shared<P>>,
    writes: bool,
    calls: VecDeque<Waiting>,
    /// The session of the writes, 0 for none.
    session: u64,
    /// The number of the first of `calls` in the session.
    first_call: u64,
    patience: Duration,
    /// The moment of the last reply. The time of a call does not run while it waits behind others that go on.
    answered_at: Mono,
    /// The number of the last attempt. It begins anywhere, since an answer to an earlier process may still arrive.
    attempt: u64,
}

impl<P: Platform> Driver<P> {
    pub(super) fn new(shared: Arc<Shared<P>>, writes: bool) -> Driver<P> {
        let attempt = P::current().rand_u64();
        Driver {
            shared,
            writes,
            calls: VecDeque::new(),
            session: 0,
            first_call: 1,
            patience: PATIENCE,
            answered_at: Mono(0),
            attempt,
        }
    }

    /// Runs until the lane is closed and empty.
    pub(super) async fn run(mut self) {
        let shared = self.shared.clone();
        let lane = shared.lane(self.writes);
        loop {
            let has_news = |inbox: &Inbox| !inbox.calls.is_empty() || inbox.closed.is_some();
            if self.calls.is_empty() {
                lane.filled.until(|| has_news(&lane.inbox.lock())).await;
            }
            self.calls.append(&mut lane.inbox.lock().calls);
            let Some(since) = self.calls.front().map(|first| first.since.max(self.answered_at)) else { return };
            let left = shared.cluster.timeout.saturating_sub(P::current().now().since(since));
            match (shared.failure(), shared.leader()) {
                (Some(failure), _) => self.give_up(failure),
                _ if left.is_zero() => self.give_up(shared.timed_out()),
                (None, Some((node, leader))) => self.attempt(&node, leader, left).await,
                (None, None) => {
                    let may_go_on = || shared.leader().is_some() || shared.failure().is_some();
                    // Ignore the result: the loop looks again.
                    let _ = timeout::<P, _>(left, shared.changes.until(may_go_on)).await;
                }
            }
        }
    }

    /// Ends the first call.
    fn finish(&mut self, reply: Reply) {
        self.first_call += 1;
        if let Some(call) = self.calls.pop_front() {
            (call.finish)(reply);
        }
    }

    /// Ends the first call with an error that promises no effect, if that is true.
    fn give_up(&mut self, error: Error) {
        let is_open = self.calls.front().is_some_and(|first| first.is_open);
        planted!(P::current(), "replicated_open_call_refused" => let is_open = false);
        self.finish(Err(if is_open { Error::unknown(error) } else { error }));
    }

    /// Sends the first calls to `leader`, or the request for a session. Waits for `left` at most.
    async fn attempt(&mut self, node: &Arc<MapNode<P>>, leader: NodeId, left: Duration) {
        self.attempt = self.attempt.wrapping_add(1);
        let (mut body, mut count) = (Attempt::head(self.attempt, self.session, self.first_call), 0);
        if self.writes && self.session == 0 {
            body.extend(Request::Begin.encode());
        } else {
            for call in self.calls.iter().take(CALLS_MAX) {
                if count > 0 && body.len() + call.request.len() > ATTEMPT_BYTES {
                    break;
                }
                body.extend_from_slice(&call.request);
                count += 1;
            }
        }
        let patience = self.patience.saturating_mul(1 + (body.len() / PATIENCE_BYTES) as u32).min(left);
        match self.exchange(node, leader, body, patience).await {
            Some(answer) if answer.verdict != Verdict::Lost => {
                self.patience = PATIENCE;
                self.conclude(answer, count).await;
            }
            answer => {
                self.patience = self.patience.saturating_mul(2);
                self.calls.iter_mut().take(count).for_each(|call| call.is_open = self.writes);
                if answer.is_some() {
                    // A leader that is stepping down gives up each attempt at once.
                    sleep::<P>(PAUSE).await;
                }
            }
        }
    }

    /// Sends an attempt, and waits for its answer while that can still come.
    async fn exchange(
        &mut self,
        node: &Arc<MapNode<P>>,
        leader: NodeId,
        body: Vec<u8>,
        patience: Duration,
    ) -> Option<Answer> {
        let ((sender, answer), shared) = (oneshot::channel(), self.shared.clone());
        *shared.lane(self.writes).awaited.lock() = Some((self.attempt, sender));
        let connection = node.connection(leader);
        node.send(leader, self.writes, body);
        // A leader that hands over still answers, so only another one is a reason to stop waiting.
        let is_lost = || {
            let has_other = shared.leader().is_some_and(|(_, now)| now != leader);
            has_other || node.connection(leader) != connection || shared.failure().is_some()
        };
        tokio::select! {
            biased;
            answer = timeout::<P, _>(patience, answer) => answer.ok()?.ok(),
            () = shared.changes.until(is_lost) => None,
        }
    }

    /// Acts on the answer to an attempt with `count` calls.
    async fn conclude(&mut self, Answer { verdict, replies, .. }: Answer, count: usize) {
        let mut replies: Vec<Reply> = replies.iter().map(|reply| understood(decode_reply(reply))).collect();
        let refusal = if verdict == Verdict::Refused { replies.pop().and_then(Result::err) } else { None };
        if count == 0 {
            let number = |reply: Reply| Some(split_number(&reply.ok()??)?.0);
            self.session = replies.pop().and_then(number).unwrap_or(0);
        }
        for reply in replies.into_iter().take(count) {
            self.answered_at = P::current().now();
            self.finish(reply);
        }
        match (verdict, refusal) {
            (Verdict::Expired, _) => {
                self.session = 0;
                planted!(P::current(), "replicated_repeated_after_expiry" => return);
                while self.calls.front().is_some_and(|first| first.is_open) {
                    self.give_up(Error::timed_out("the cluster has forgotten this handle's earlier calls"));
                }
            }
            (_, Some(refusal)) if self.calls.front().is_some_and(|first| !first.is_open) => self.give_up(refusal),
            (Verdict::Done, _) => {}
            _ => sleep::<P>(PAUSE).await,
        }
    }
}

fn understood(reply: Option<Reply>) -> Reply {
    reply.unwrap_or_else(|| Err(Error::unknown("the leader runs a later version, whose reply is not understood")))
}

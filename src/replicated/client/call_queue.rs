//! [`CallQueue`]: a handle's pending calls in order, with their timeouts and memory accounting.
//!
//! A handle has one queue for writes and one for reads, each with a `driver` that sends its calls to the leader.
//!
//! **Invariants:**
//! - A failed call reports [`Unknown`](crate::ErrorKind::Unknown) unless it is certain that no attempt executed it.
//!   **Tripped by** `replicated_open_call_refused`.
//! - A call's position determines its sequence number in the session, so a call that the leader may have seen is only
//!   removed from the front, even if its caller already has a result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::backlog::Backlog;
use crate::base::Error;
use crate::env::{Mono, Mutex};
use crate::planted;
use crate::replicated::format::{Answer, Reply, Verdict};
use crate::runtime::Platform;
use crate::runtime::tasks::{Changes, timeout};

/// Timeout for a call that waits through outages. Once its queue is closed, the default timeout applies instead.
pub(crate) const THROUGH_OUTAGES: Duration = Duration::from_secs(366 * 24 * 3600);

/// The alarm of a queue in which no call can time out.
const NO_ALARM: Mono = Mono(u64::MAX);

/// Callback that receives a call's outcome.
pub(crate) type Finish = Box<dyn FnOnce(Reply) + Send>;

struct Waiting {
    request: Vec<u8>,
    /// When the call was made, and its own timeout if it has one.
    since: Mono,
    time: Option<Duration>,
    /// None once the caller has an outcome.
    finish: Option<Finish>,
}

#[derive(Default)]
struct Calls {
    /// Keyed by ticket, starting at 1.
    waiting: BTreeMap<u64, Waiting>,
    last_ticket: u64,
    /// The calls up to this ticket are in the in-flight attempt.
    sent_to: u64,
    /// The calls up to this ticket are *open*: an attempt may have executed them, or still may.
    open_to: u64,
    /// The calls without an outcome: those with a deadline of their own, and the others.
    deadlines: BTreeSet<(Mono, u64)>,
    with_default_timeout: BTreeSet<u64>,
    /// When the leader last made progress. The default timeout does not run while earlier calls keep completing.
    progress_at: Mono,
    /// The time until which the timer sleeps.
    alarm: Option<Mono>,
    /// The error for all further calls.
    closed: Option<Error>,
}

impl Calls {
    /// Returns the next time at which a call times out, and its ticket.
    fn next_due(&self, default_timeout: Duration) -> Option<(Mono, u64)> {
        let with_default_timeout = self.with_default_timeout.first().map(|ticket| {
            let waits_since = self.waiting[ticket].since.max(self.progress_at);
            (waits_since.after(default_timeout), *ticket)
        });
        let with_deadline = self.deadlines.first().copied();
        [with_default_timeout, with_deadline].into_iter().flatten().min()
    }

    /// Stops the timeout of a call, and takes the receiver of its outcome. The call keeps its place.
    fn take_finish(&mut self, ticket: u64) -> Option<Finish> {
        let call = self.waiting.get_mut(&ticket)?;
        match call.time {
            Some(time) => self.deadlines.remove(&(call.since.after(time), ticket)),
            None => self.with_default_timeout.remove(&ticket),
        };
        call.finish.take()
    }
}

/// A queue of pending calls, either all reads or all writes.
#[derive(Default)]
pub(crate) struct CallQueue<P: Platform> {
    pub(crate) writes: bool,
    /// The timeout for calls without their own deadline.
    default_timeout: Duration,
    calls: Mutex<P, Calls>,
    pub(crate) backlog: Arc<Backlog>,
    /// Signal a new call, a withdrawn call and an earlier alarm, respectively.
    filled: Changes,
    withdrawn: Changes,
    rearmed: Changes,
    /// The in-flight attempt's number, and the channel for its answer.
    pub(crate) awaited: Mutex<P, Option<(u64, oneshot::Sender<Answer>)>>,
}

impl<P: Platform> CallQueue<P> {
    pub(crate) fn new(writes: bool, default_timeout: Duration) -> Arc<CallQueue<P>> {
        Arc::new(CallQueue { writes, default_timeout, ..CallQueue::default() })
    }

    /// Adds a call after all earlier ones, with a deadline after `time`. Returns its ticket, unless the queue is
    /// closed.
    pub(crate) fn push(&self, request: Vec<u8>, time: Option<Duration>, finish: Finish) -> Option<u64> {
        let mut calls = self.calls.lock();
        if let Some(error) = calls.closed.clone() {
            drop(calls);
            finish(Err(error));
            return None;
        }

        calls.last_ticket += 1;
        let ticket = calls.last_ticket;
        let since = P::current().now();
        let due = since.after(time.unwrap_or(self.default_timeout));
        calls.waiting.insert(ticket, Waiting { request, since, time, finish: Some(finish) });
        if time.is_some() {
            calls.deadlines.insert((due, ticket));
        } else {
            calls.with_default_timeout.insert(ticket);
        }

        if calls.alarm.is_some_and(|alarm| due < alarm) {
            calls.alarm = None;
            self.rearmed.notify();
        }
        drop(calls);

        self.filled.notify();
        Some(ticket)
    }

    /// Returns the time for which calls have waited without any progress of the leader.
    pub(crate) fn stalled_for(&self) -> Duration {
        let calls = self.calls.lock();
        let Some((_, first)) = calls.waiting.first_key_value() else { return Duration::ZERO };
        let waits_since = first.since.max(calls.progress_at);
        P::current().now().since(waits_since)
    }

    /// Rejects new calls. Queued calls continue.
    pub(crate) fn close(&self, error: Error) {
        let mut guard = self.calls.lock();
        let calls = &mut *guard;
        calls.closed.get_or_insert(error);

        // A closing node waits for its calls, so none may wait through an outage any more.
        for (ticket, call) in &mut calls.waiting {
            let lacks_outcome = call.finish.is_some();
            if lacks_outcome && call.time == Some(THROUGH_OUTAGES) {
                calls.deadlines.remove(&(call.since.after(THROUGH_OUTAGES), *ticket));
                calls.with_default_timeout.insert(*ticket);
                call.time = None;
                calls.alarm = None;
            }
        }
        drop(guard);

        self.rearmed.notify();
        self.filled.notify();
        self.withdrawn.notify();
    }

    /// Fails a call with an error that guarantees it had no effect. If that is uncertain, the call continues, or with
    /// `force` completes with an unknown outcome. Returns whether the call was ended.
    pub(crate) fn withdraw(&self, ticket: u64, error: Error, force: bool) -> bool {
        let mut calls = self.calls.lock();
        let leader_may_know = ticket <= calls.sent_to.max(calls.open_to);
        let may_have_run = leader_may_know && self.writes;
        planted!(P::current(), "replicated_open_call_refused" => let may_have_run = false);
        if may_have_run && !force {
            // An error would promise that the write had no effect.
            return false;
        }

        let Some(finish) = calls.take_finish(ticket) else { return false };
        // A call that may have reached the leader stays queued, because later calls are numbered by position.
        if !leader_may_know {
            calls.waiting.remove(&ticket);
        }
        drop(calls);

        let error = if may_have_run { Error::unknown(error) } else { error };
        finish(Err(error));
        self.withdrawn.notify();
        true
    }

    /// Fails each call that times out with the error from `timed_out`. Never completes.
    pub(crate) async fn run_timeouts(&self, timed_out: impl Fn(Duration) -> Error) {
        loop {
            let now = P::current().now();
            let (due, next) = self.set_alarm();
            if due <= now
                && let Some((ticket, time)) = next
            {
                self.withdraw(ticket, timed_out(time), true);
                continue;
            }

            let rearmed = self.rearmed.until(|| self.calls.lock().alarm.is_none());
            if due == NO_ALARM {
                rearmed.await;
            } else {
                // Ignore the result: the next call is looked up after both events.
                let _ = timeout::<P, _>(due.since(now), rearmed).await;
            }
        }
    }

    /// Sets the alarm for the next timeout. Returns its deadline, along with the call's ticket and total timeout.
    fn set_alarm(&self) -> (Mono, Option<(u64, Duration)>) {
        let mut calls = self.calls.lock();
        let Some((due, ticket)) = calls.next_due(self.default_timeout) else {
            calls.alarm = Some(NO_ALARM);
            return (NO_ALARM, None);
        };

        calls.alarm = Some(due);
        let time = calls.waiting[&ticket].time.unwrap_or(self.default_timeout);
        (due, Some((ticket, time)))
    }

    /// Waits for a call. Returns the ticket of the first one, or `None` if the queue is closed and empty.
    pub(crate) async fn first(&self) -> Option<u64> {
        let mut first = None;
        let has_news = || {
            let calls = self.calls.lock();
            first = calls.waiting.keys().next().copied();
            first.is_some() || calls.closed.is_some()
        };
        self.filled.until(has_news).await;
        first
    }

    /// Completes when the queue is closed, and no caller waits for an outcome.
    pub(crate) async fn closed_and_idle(&self) {
        let is_idle = |calls: &Calls| calls.closed.is_some() && calls.next_due(self.default_timeout).is_none();
        self.withdrawn.until(|| is_idle(&self.calls.lock())).await;
    }

    /// Begins an attempt with the first calls, as long as `take` accepts their requests.
    pub(crate) fn begin_attempt(&self, mut take: impl FnMut(u64, &[u8]) -> bool) {
        let mut calls = self.calls.lock();
        debug_assert_eq!(calls.sent_to, 0, "only one attempt may be in flight");

        let mut sent_to = 0;
        for (ticket, call) in &calls.waiting {
            if !take(*ticket, &call.request) {
                break;
            }
            sent_to = *ticket;
        }
        calls.sent_to = sent_to;
    }

    /// Records that the in-flight attempt may execute its calls without an answer.
    pub(crate) fn leave_open(&self) {
        let mut calls = self.calls.lock();
        if self.writes {
            calls.open_to = calls.open_to.max(calls.sent_to);
        }
    }

    /// Ends the in-flight attempt. Its calls that have timed out are dropped, unless they are open.
    pub(crate) fn end_attempt(&self) {
        let mut calls = self.calls.lock();
        let sent_to = std::mem::take(&mut calls.sent_to);
        let open_to = calls.open_to;

        let is_obsolete = |ticket: &u64, call: &mut Waiting| *ticket > open_to && call.finish.is_none();
        for obsolete in calls.waiting.extract_if(..=sent_to, is_obsolete) {
            drop(obsolete);
        }
    }

    /// Lists the tickets of the open calls.
    pub(crate) fn open(&self) -> Vec<u64> {
        let calls = self.calls.lock();
        calls.waiting.range(..=calls.open_to).map(|(ticket, _)| *ticket).collect()
    }

    /// Removes the first call if its caller already has a result. Returns whether a call was removed.
    pub(crate) fn pop_ended(&self) -> bool {
        let mut calls = self.calls.lock();
        debug_assert_eq!(calls.sent_to, 0, "calls must stay queued while their attempt is in flight");

        let Some(first) = calls.waiting.first_entry() else { return false };
        if first.get().finish.is_some() {
            return false;
        }
        first.remove();
        true
    }

    /// Ends the first call, which is in the in-flight attempt, with the leader's reply.
    pub(crate) fn reply(&self, ticket: u64, reply: Reply) {
        let mut calls = self.calls.lock();
        let finish = calls.take_finish(ticket);
        let first = calls.waiting.pop_first().map(|(first, _)| first);
        assert_eq!(first, Some(ticket), "calls must complete in order");
        calls.progress_at = P::current().now();
        drop(calls);

        if let Some(finish) = finish {
            finish(reply);
        }
    }

    /// Passes an answer to the in-flight attempt. Returns it if it is for another one.
    pub(crate) fn receive(&self, answer: Answer) -> Option<Answer> {
        let mut awaited = self.awaited.lock();
        if awaited.as_ref().is_none_or(|(attempt, _)| *attempt != answer.attempt) {
            return Some(answer);
        }

        // The real answer follows, so the attempt stays awaited.
        if answer.verdict == Verdict::Queued {
            self.calls.lock().progress_at = P::current().now();
            return None;
        }

        let (_, sender) = awaited.take()?;
        sender.send(answer).err()
    }
}

//! [`CallQueue`]: a handle's pending calls in order, with their timeouts and memory accounting.
//!
//! A handle has one queue for writes and one for reads, each with a `driver` that sends its calls to the leader.
//!
//! **Invariants:**
//! - A failed call reports [`Unknown`](aidb_engine::ErrorKind::Unknown) unless it is certain that no *attempt* (batch sent to
//!   the leader) executed it. **Tripped by** `replicated_open_call_refused`.
//! - A call's position determines its sequence number in the session, so removing one would renumber those behind it. A
//!   call that the leader may have seen is therefore only removed from the front, even if its caller already has a
//!   result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::backlog::Backlog;
use crate::replicated::format::{Answer, Reply, Verdict};
use crate::replicated::sync::clock::ClockReading;
use crate::runtime::tasks::{Changes, timeout_at};
use aidb_engine::base::Error;
use aidb_env::planted;
use aidb_env::{Env, Mono, Mutex};

/// Timeout for a call that waits through outages. Once its queue is closed, the default timeout applies instead.
pub(crate) const THROUGH_OUTAGES: Duration = Duration::from_secs(366 * 24 * 3600);

/// The `alarm` value when no call can time out.
const NO_ALARM: Mono = Mono(u64::MAX);

/// Callback that receives a call's outcome.
pub(crate) type Finish = Box<dyn FnOnce(Reply) + Send>;

struct PendingCall {
    request: Vec<u8>,
    /// When the call was queued.
    since: Mono,
    call_timeout: Option<Duration>,
    /// `None` once the caller has received a result.
    finish: Option<Finish>,
}

#[derive(Default)]
struct Calls {
    /// Keyed by ticket, starting at 1.
    waiting: BTreeMap<u64, PendingCall>,
    last_ticket: u64,
    /// The highest ticket in the in-flight attempt.
    last_sent_ticket: u64,
    /// The calls up to this ticket are *open*: an attempt may have executed them, or still may.
    last_open_ticket: u64,
    /// Calls that still await a result, split by whether they have an explicit deadline.
    deadlines: BTreeSet<(Mono, u64)>,
    with_default_timeout: BTreeSet<u64>,
    /// When the leader last made progress. The default timeout does not run while earlier calls keep completing.
    progress_at: Mono,
    /// When the timeout task will next wake up.
    alarm: Option<Mono>,
    /// Set once the queue is closed. New calls fail with this error.
    closed: Option<Error>,
}

impl Calls {
    /// Returns the deadline and ticket of the next call to time out.
    fn next_due(&self, default_timeout: Duration) -> Option<(Mono, u64)> {
        let with_default_timeout = self.with_default_timeout.first().map(|ticket| {
            let waiting_since = self.waiting[ticket].since.max(self.progress_at);
            (waiting_since.after(default_timeout), *ticket)
        });
        let with_deadline = self.deadlines.first().copied();
        [with_default_timeout, with_deadline].into_iter().flatten().min()
    }

    /// Cancels a call's timeout and takes its completion callback. The call stays in the queue.
    fn take_callback(&mut self, ticket: u64) -> Option<Finish> {
        let call = self.waiting.get_mut(&ticket)?;
        match call.call_timeout {
            Some(call_timeout) => self.deadlines.remove(&(call.since.after(call_timeout), ticket)),
            None => self.with_default_timeout.remove(&ticket),
        };
        call.finish.take()
    }
}

/// A queue of pending calls, either all reads or all writes.
#[derive(Default)]
pub(crate) struct CallQueue {
    pub(crate) writes: bool,
    /// The timeout for calls that do not specify one.
    default_timeout: Duration,
    calls: Mutex<Calls>,
    pub(crate) backlog: Arc<Backlog>,
    /// Signal a new call, a withdrawn call and an earlier alarm, respectively.
    filled: Changes,
    withdrawn: Changes,
    rearmed: Changes,
    /// The in-flight attempt's number, and the channel for its answer.
    pub(crate) awaited: Mutex<Option<(u64, oneshot::Sender<Answer>)>>,
}

impl CallQueue {
    pub(crate) fn new(writes: bool, default_timeout: Duration) -> Arc<CallQueue> {
        Arc::new(CallQueue { writes, default_timeout, ..CallQueue::default() })
    }

    /// Appends a call and returns its ticket. `call_timeout` overrides the default timeout. If the queue is closed,
    /// fails the call and returns `None`.
    pub(crate) fn push(&self, request: Vec<u8>, call_timeout: Option<Duration>, finish: Finish) -> Option<u64> {
        let mut calls = self.calls.lock();
        if let Some(error) = calls.closed.clone() {
            drop(calls);
            finish(Err(error));
            return None;
        }

        calls.last_ticket += 1;
        let ticket = calls.last_ticket;
        let since = Env::current().now();
        let due = since.after(call_timeout.unwrap_or(self.default_timeout));
        calls.waiting.insert(ticket, PendingCall { request, since, call_timeout, finish: Some(finish) });
        if call_timeout.is_some() {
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

    /// Returns how long calls have been waiting without the leader making progress.
    pub(crate) fn stalled_for(&self) -> Duration {
        let calls = self.calls.lock();
        let Some((_, first)) = calls.waiting.first_key_value() else { return Duration::ZERO };
        let waiting_since = first.since.max(calls.progress_at);
        Env::current().now().since(waiting_since)
    }

    /// Rejects new calls. Queued calls continue.
    pub(crate) fn close(&self, error: Error) {
        let mut guard = self.calls.lock();
        let calls = &mut *guard;
        calls.closed.get_or_insert(error);

        // Shutdown waits for pending calls, so apply the default timeout to any that would wait through an outage.
        for (ticket, call) in &mut calls.waiting {
            let is_pending = call.finish.is_some();
            if is_pending && call.call_timeout == Some(THROUGH_OUTAGES) {
                calls.deadlines.remove(&(call.since.after(THROUGH_OUTAGES), *ticket));
                calls.with_default_timeout.insert(*ticket);
                call.call_timeout = None;
                calls.alarm = None;
            }
        }
        drop(guard);

        self.rearmed.notify();
        self.filled.notify();
        self.withdrawn.notify();
    }

    /// Fails a call with `error` if it is certain to have had no effect. Otherwise the call keeps running, unless
    /// `force` is set, in which case it fails with an unknown outcome. Returns whether the call was failed.
    pub(crate) fn withdraw(&self, ticket: u64, error: Error, force: bool) -> bool {
        let mut calls = self.calls.lock();
        let may_have_reached_leader = ticket <= calls.last_sent_ticket.max(calls.last_open_ticket);
        let may_have_run = may_have_reached_leader && self.writes;
        planted!("replicated_open_call_refused" => let may_have_run = false);
        if may_have_run && !force {
            // An error would promise that the write had no effect.
            return false;
        }

        let Some(finish) = calls.take_callback(ticket) else { return false };
        // A call that may have reached the leader stays queued, because later calls are numbered by position.
        if !may_have_reached_leader {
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
            let clock = ClockReading::take();
            let (due, next) = self.set_alarm();
            if due <= clock.now
                && let Some((ticket, call_timeout)) = next
            {
                self.withdraw(ticket, timed_out(call_timeout), true);
                continue;
            }

            let rearmed = self.rearmed.until(|| self.calls.lock().alarm.is_none());
            if due == NO_ALARM {
                rearmed.await;
            } else {
                // Whether the timer fires or is rearmed, the next iteration recomputes the deadline.
                let _ = timeout_at(clock.instant_of(due), rearmed).await;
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
        let call_timeout = calls.waiting[&ticket].call_timeout.unwrap_or(self.default_timeout);
        (due, Some((ticket, call_timeout)))
    }

    /// Waits until a call is queued and returns the first ticket, or `None` if the queue is closed and empty.
    pub(crate) async fn first(&self) -> Option<u64> {
        let mut first = None;
        let is_ready = || {
            let calls = self.calls.lock();
            first = calls.waiting.keys().next().copied();
            first.is_some() || calls.closed.is_some()
        };
        self.filled.until(is_ready).await;
        first
    }

    /// Waits until the queue is closed and every caller has a result.
    pub(crate) async fn closed_and_idle(&self) {
        let is_idle = |calls: &Calls| calls.closed.is_some() && calls.next_due(self.default_timeout).is_none();
        self.withdrawn.until(|| is_idle(&self.calls.lock())).await;
    }

    /// Starts an attempt, adding calls from the front of the queue until `take` returns false.
    pub(crate) fn begin_attempt(&self, mut take: impl FnMut(u64, &[u8]) -> bool) {
        let mut calls = self.calls.lock();
        debug_assert_eq!(calls.last_sent_ticket, 0, "only one attempt may be in flight");

        let mut last_sent_ticket = 0;
        for (ticket, call) in &calls.waiting {
            if !take(*ticket, &call.request) {
                break;
            }
            last_sent_ticket = *ticket;
        }
        calls.last_sent_ticket = last_sent_ticket;
    }

    /// Marks the in-flight writes as open, because the leader may execute them even if no answer arrives.
    pub(crate) fn leave_open(&self) {
        let mut calls = self.calls.lock();
        if self.writes {
            calls.last_open_ticket = calls.last_open_ticket.max(calls.last_sent_ticket);
        }
    }

    /// Ends the in-flight attempt and removes its timed-out calls, except for open ones.
    pub(crate) fn end_attempt(&self) {
        let mut calls = self.calls.lock();
        let last_sent_ticket = std::mem::take(&mut calls.last_sent_ticket);
        let last_open_ticket = calls.last_open_ticket;

        let is_obsolete = |ticket: &u64, call: &mut PendingCall| *ticket > last_open_ticket && call.finish.is_none();
        for obsolete in calls.waiting.extract_if(..=last_sent_ticket, is_obsolete) {
            drop(obsolete);
        }
    }

    /// Lists the tickets of the open calls.
    pub(crate) fn open(&self) -> Vec<u64> {
        let calls = self.calls.lock();
        calls.waiting.range(..=calls.last_open_ticket).map(|(ticket, _)| *ticket).collect()
    }

    /// Removes the first call if its caller already has a result. Returns whether a call was removed.
    pub(crate) fn pop_ended(&self) -> bool {
        let mut calls = self.calls.lock();
        debug_assert_eq!(calls.last_sent_ticket, 0, "calls must stay queued while their attempt is in flight");

        let Some(first) = calls.waiting.first_entry() else { return false };
        if first.get().finish.is_some() {
            return false;
        }
        first.remove();
        true
    }

    /// Completes the first queued call with the leader's reply. The call must belong to the in-flight attempt.
    pub(crate) fn reply(&self, ticket: u64, reply: Reply) {
        let mut calls = self.calls.lock();
        let finish = calls.take_callback(ticket);
        let first = calls.waiting.pop_first().map(|(first, _)| first);
        assert_eq!(first, Some(ticket), "calls must complete in order");
        calls.progress_at = Env::current().now();
        drop(calls);

        if let Some(finish) = finish {
            finish(reply);
        }
    }

    /// Delivers `answer` to the in-flight attempt, or gives it back if it belongs to a different attempt.
    pub(crate) fn receive(&self, answer: Answer) -> Option<Answer> {
        let mut awaited = self.awaited.lock();
        if awaited.as_ref().is_none_or(|(attempt, _)| *attempt != answer.attempt) {
            return Some(answer);
        }

        // This is only a progress notice, so keep waiting for the final answer.
        if answer.verdict == Verdict::Queued {
            self.calls.lock().progress_at = Env::current().now();
            return None;
        }

        let (_, sender) = awaited.take()?;
        sender.send(answer).err()
    }
}

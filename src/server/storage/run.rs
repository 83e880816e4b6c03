//! [`CommandRun`]: a session's consecutive data commands, executed as one batch, and their results.
//!
//! The [`Backend`](super::backend::Backend) takes the locks of a run, and commits its batch. This file executes the
//! requests in between, and blocks the client of a request that finds nothing.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::leadership::{LeadPin, LeaderBinding};
use super::lock_wait::{LockedOut, Turn};
use crate::auth::{Access, BlockedRights, Principal};
use crate::clients::state_charge::{StateCharge, TOO_MUCH_STATE};
use crate::clients::tracking::Tracking;
use crate::clients::{Client, call};
use crate::resume::journal::{Journal, unsent_bytes};
use crate::table::Dispatch;
use crate::table::request::{BATCH_BYTES_MAX, Request};
use aidb_env::Env;
use aidb_env::Mutex;
use aidb_env::planted;
use aidb_redis::command;
use aidb_redis::command::db::Executed;
use aidb_redis::command::db::{BlockedClient, Called, EmptyReply, KeyLocks, Rights};
use aidb_redis::command::model::failure::Stopped;
use aidb_redis::command::registry::{REACHES, Spec, WHOLE, WRITE};
use aidb_redis::command::{Batch, Context, Databases, Plan, db};
use aidb_redis::resp::{Encoder, Protocol};

/// A command in a pipeline sees a time that is at most this old. A script always reads the clock.
const CLOCK_AGE_MAX: Duration = Duration::from_micros(50);

/// Memory overhead per argument of a blocked request, which is mostly the wait queue of a key.
const BLOCKED_ARG_BYTES: usize = 640;

/// The cost of one executed request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RunCost {
    /// The execution time, without locks and storage.
    pub(crate) time: Duration,
    pub(crate) reply_bytes: usize,
}

/// Consecutive data commands that are executed as one batch.
pub(crate) struct CommandRun<'a> {
    /// The commands, all known and with a valid number of arguments.
    pub(crate) requests: &'a [Request],
    /// The flat list of arguments, of which each request has a range.
    pub(crate) args: &'a [&'a [u8]],
    /// The group that serves their slots.
    pub(crate) group: usize,
    /// The selected database.
    pub(crate) db: usize,
    /// The seed of their random choices.
    pub(crate) context: Context,
    /// Returns the microseconds since 1970. It is called under the locks.
    pub(crate) clock: &'a dyn Fn() -> u64,
    pub(crate) caller: Caller<'a>,
    pub(crate) admission: Admission<'a>,
    pub(crate) observers: Observers<'a>,
}

/// The client that a run is executed for. The default has no session: it is already authorized, and never blocks.
#[derive(Default)]
pub(crate) struct Caller<'a> {
    /// The client's identifier.
    pub(crate) id: u64,
    /// The client's permissions, or `None` if the requests are internal or already authorized.
    pub(crate) principal: Option<&'a Arc<Principal>>,
    /// The client whose messages go in front of the replies, if they arrived before the data was read.
    pub(crate) listener: Option<&'a Client>,
    /// Whether the client tracks the keys that it reads.
    pub(crate) notes_reads: bool,
    /// Whether a blocking command may block the client.
    pub(crate) may_wait: bool,
    /// Stores the replies with the writes, if the connection is resumable.
    pub(crate) journal: Option<&'a mut Journal>,
}

/// The terms on which a run gets its locks and its memory.
#[derive(Default)]
pub(crate) struct Admission<'a> {
    /// The session's place in the lock queue. If `None`, the thread blocks on locked keys.
    pub(crate) turn: Option<&'a mut Turn>,
    /// Whether to lock all keys.
    pub(crate) locks_all: bool,
    /// Whether to execute commands although memory is used up, because keys are being evicted.
    pub(crate) admits_all: bool,
}

/// Those who are told what a run has done.
pub(crate) struct Observers<'a> {
    /// Clients to notify of changed keys.
    pub(crate) tracking: &'a Arc<Tracking>,
    /// Announces the changes, under the locks.
    pub(crate) announce: &'a dyn Fn(&Plan),
    /// Collects the expense of each request.
    pub(crate) costs: &'a mut Vec<RunCost>,
    /// Collects the positions of replies to writes, if the caller needs them.
    pub(crate) writes: Option<&'a mut Vec<Range<usize>>>,
}

impl Caller<'_> {
    /// Puts pending messages in front of the replies, so that a client that reads a value has received all earlier
    /// invalidations. Returns where the replies begin.
    #[inline]
    pub(super) fn gather(&self, out: &mut Encoder) -> usize {
        if let Some(client) = self.listener.filter(|client| client.called(call::MAIL) != 0) {
            for frame in &client.collect() {
                out.raw(frame);
            }
        }
        out.len()
    }

    /// Passes the client's permissions to a script.
    #[inline]
    fn guard(&self, plan: &mut Plan, spec: &'static Spec) {
        if let Some(principal) = self.principal
            && spec.has(REACHES)
        {
            if principal.access == Access::Limited {
                principal.begin_command(spec.name);
            }
            plan.guard(principal.clone());
        }
    }
}

impl CommandRun<'_> {
    #[inline]
    fn read_clock(&self, batch: &mut Batch<'_>, may_reach: bool) {
        planted!("server_clock_before_locks" => return);
        batch.read_clock(may_reach, self.clock);
    }

    /// Replaces the requests of `plan` by the first `count` of the run.
    #[inline]
    pub(super) fn plan(&self, plan: &mut Plan, count: usize) {
        plan.clear_for_shared_reads();
        if self.admission.locks_all {
            plan.add_all();
        }
        plan.note_reads(self.caller.notes_reads);
        for request in &self.requests[..count] {
            let spec = data_command(request).1;
            plan.add(spec, &self.args[request.args.clone()]);
            self.caller.guard(plan, spec);
        }
    }

    /// Adds the locks of the requests after the first one, up to one whose keys are busy. Returns the number of
    /// requests with locks.
    #[inline]
    pub(super) fn extend(&self, databases: &Databases, held: &mut KeyLocks<'_>, plan: &mut Plan) -> usize {
        for (number, request) in self.requests.iter().enumerate().skip(1) {
            let spec = data_command(request).1;
            if !databases.try_extend(held, plan, spec, &self.args[request.args.clone()]) {
                return number;
            }
            self.caller.guard(plan, spec);
        }
        self.requests.len()
    }

    /// Executes those of the first `count` requests that fit into `batch`, up to one that needs more locks or memory.
    #[inline]
    pub(super) fn execute(&mut self, batch: &mut Batch<'_>, count: usize, report: &mut RunReport, out: &mut Encoder) {
        let mut before = Env::current().now();
        let mut clock_expiry = before.after(CLOCK_AGE_MAX);
        for request in &self.requests[..count] {
            let start = out.len();
            let changes = batch.changes();
            let errors = out.errors();
            let (command, spec) = data_command(request);
            let args = &self.args[request.args.clone()];

            // Commit earlier requests first if that may free memory, or if this one reads all keys without locking
            // them.
            if report.requests > 0 && (!batch.admits(spec, args) || spec.has(WHOLE) && batch.ran_write_command()) {
                break;
            }
            if report.requests == 0 || spec.has(REACHES) {
                self.read_clock(batch, spec.has(REACHES));
            }

            let empty = match batch.execute(self.db, command, spec, args, out) {
                Executed::Done => None,
                Executed::Empty(empty) => Some(empty),
                Executed::Stopped(stopped) => {
                    report.stopped = Some(stopped);
                    break;
                }
            };

            // The client may have been killed during a slow script. The batch can be discarded until it serves other
            // clients.
            if report.requests == 0
                && self.caller.principal.is_some_and(|principal| !principal.client().begin_effects())
            {
                out.truncate(start);
                report.is_killed = true;
                break;
            }

            let called = batch.take_called();
            if !called.is_empty() {
                report.called.extend(called.into_iter().map(|called| (report.requests, called)));
            }
            let now = Env::current().now();
            if now >= clock_expiry {
                self.read_clock(batch, false);
                clock_expiry = now.after(CLOCK_AGE_MAX);
            }

            batch.serve(changes);
            self.observers.costs.push(RunCost { time: now.since(before), reply_bytes: out.len() - start });
            before = now;
            if out.errors() > errors {
                report.failed.push(report.requests);
            }

            report.requests += 1;
            if let Some(empty) = empty
                && self.caller.may_wait
            {
                out.truncate(start);
                let mut charge = StateCharge::default();
                let bytes = 2 * db::bytes_of(args) as usize + args.len() * BLOCKED_ARG_BYTES;
                if self.caller.principal.is_some_and(|principal| !charge.try_resize(principal.client(), bytes)) {
                    out.error(TOO_MUCH_STATE);
                    self.observers.costs[report.requests - 1].reply_bytes = out.len() - start;
                    report.failed.push(report.requests - 1);
                    break;
                }
                let waiting = report.waiting.insert(block(self, batch, request, out.protocol, empty, charge));
                if out.may_defer() {
                    waiting.waiter.allow_streaming();
                }
                break;
            }

            if let Some(writes) = &mut self.observers.writes
                && spec.flags & (WRITE | REACHES) != 0
            {
                writes.push(start..out.len());
            }

            if self.caller.journal.is_some() && self.fills_receipt(report.requests, start, out)
                || out.len() >= BATCH_BYTES_MAX
            {
                break;
            }
        }
    }

    /// Adds the run's other replies to those of its writes, which a failed sync replaces with errors.
    #[cold]
    pub(super) fn hold_back_reads(&mut self, report: &RunReport) {
        let Some(writes) = &mut self.observers.writes else { return };
        writes.retain(|reply| reply.end <= report.start);

        let answered = report.requests - usize::from(report.waiting.is_some());
        let mut start = report.start;
        for cost in &self.observers.costs[..answered] {
            writes.push(start..start + cost.reply_bytes);
            start += cost.reply_bytes;
        }
    }

    /// Records the reply at `start`. Returns whether the replies have to be sent before the request at index `next` runs.
    fn fills_receipt(&mut self, next: usize, start: usize, out: &Encoder) -> bool {
        let Some(journal) = &mut self.caller.journal else { return false };
        journal.note_reply(next, self.requests[next - 1].may_write(), out.len() - start);
        journal.is_full(unsent_bytes(out)) && self.requests.get(next).is_some_and(Request::may_write)
    }

    /// Adds the receipt (replies to replay after a failover) for the executed requests to their batch, and prepares the
    /// one for a blocked request.
    #[inline(never)]
    pub(super) fn add_receipts(&mut self, batch: &mut Batch<'_>, report: &RunReport, out: &Encoder) {
        let Some(journal) = &mut self.caller.journal else { return };
        let answered = report.requests - usize::from(report.waiting.is_some());
        if let Some(waiting) = &report.waiting
            && self.requests[answered].may_write()
        {
            journal.add_waiter(&waiting.waiter, answered, out.complete_replies(out.len()));
        }

        if !batch.needs_receipt() {
            if journal.is_in_doubt() {
                journal.withheld = batch.withhold_messages();
            }
        } else if let Some(last) = self.requests[..answered].iter().rposition(Request::may_write) {
            // Reads after the last write can simply be repeated.
            let later_bytes: usize = self.observers.costs[last + 1..answered].iter().map(|cost| cost.reply_bytes).sum();
            let end = if journal.is_silent { report.start } else { out.len() - later_bytes };
            journal.add_receipt(batch, last + 1, out.complete_replies(end));
        }
    }
}

/// The results of a run, used for syncs, statistics and monitors.
#[derive(Default)]
pub(crate) struct RunReport {
    /// Where its replies begin in the output.
    pub(crate) start: usize,
    /// The number of requests executed. Execution stops early if the output grows large, and the count is 0 if
    /// permissions changed.
    pub(crate) requests: usize,
    /// What the next request has to wait for, if that ended the run.
    pub(crate) stopped: Option<Stopped>,
    /// Whether none took effect, because the client was killed.
    pub(super) is_killed: bool,
    /// Whether the run wrote data.
    pub(crate) stored: bool,
    /// Whether the run included a write command, even a no-op, whose reply may depend on other clients' unsynced
    /// writes.
    pub(crate) ran_write_command: bool,
    /// Whether the run may have read another client's unsynced write.
    pub(crate) has_read_unsynced: bool,
    /// Whether the store refused the writes. All of them are then answered with an error.
    pub(crate) is_refused: bool,
    /// Indexes of the requests that were answered with an error.
    pub(crate) failed: Vec<usize>,
    /// Commands that its scripts called, each with the index of the request.
    pub(crate) called: Vec<(usize, Called)>,
    /// Set if the last request found nothing and blocks its client.
    pub(crate) waiting: Option<BlockedRequest>,
}

/// A client that is blocked on a key.
pub(crate) struct BlockedRequest {
    pub(crate) waiter: Arc<BlockedClient>,
    /// The group that serves the key.
    pub(super) group: usize,
    /// The leadership under which the client is blocked, in a cluster.
    pub(crate) binding: Option<LeaderBinding>,
    /// Keeps that leadership from being transferred before the client has left the key, or has its reply.
    pub(crate) pin: Option<LeadPin>,
    /// Whether the request may have found its keys empty because of a write that was not synced yet.
    pub(crate) needs_sync: bool,
    /// Receives the reply, or the reason why there is none.
    pub(crate) reply: oneshot::Receiver<Result<Vec<u8>, String>>,
    /// The timeout, and the reply when it expires.
    pub(crate) empty: EmptyReply,
    _charge: StateCharge,
}

impl BlockedRequest {
    /// Sends a served `client` invalidations for later changes in its batch, because its keys are tracked only after
    /// the commit.
    pub(crate) fn invalidate_outdated(&self, tracking: &Tracking, client: u64) {
        planted!("server_served_read_untracked" => return);
        for key in self.waiter.outdated_keys() {
            tracking.invalidate(client, key);
        }
    }

    /// Returns the request as it will be executed, for example with `$` replaced by an ID.
    pub(crate) fn args(&self) -> &[Vec<u8>] {
        self.waiter.args()
    }

    /// Returns when to retry a request that can succeed just because time has passed.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        self.waiter.retry_after()
    }
}

type Reply = Result<Vec<u8>, String>;

/// Creates the channel that delivers a reply to a blocked session. If the client tracks its reads, `reads` are the keys
/// that the reply reads.
fn mailbox(run: &CommandRun<'_>, reads: Vec<Vec<u8>>) -> (db::ReplyCallback, oneshot::Receiver<Reply>) {
    let (sender, reply) = oneshot::channel();
    let sender = Mutex::new(Some((sender, reads)));
    let tracking = run.observers.tracking.clone();
    let id = run.caller.id;
    let client = run.observers.tracking.client(run.caller.id);
    let deliver = move |reply| {
        let Some((sender, reads)) = sender.lock().take() else { return };
        if let Some(client) = &client {
            client.reply_given();
        }
        tracking.read(id, reads);
        // The session may have ended meanwhile.
        let _ = sender.send(reply);
    };
    (Box::new(deliver), reply)
}

/// Blocks the client of a request that found nothing.
fn block(
    run: &CommandRun<'_>,
    batch: &mut Batch<'_>,
    request: &Request,
    protocol: Protocol,
    empty: EmptyReply,
    charge: StateCharge,
) -> BlockedRequest {
    let (deliver, reply) = mailbox(run, batch.take_awaited());
    let rights = run.caller.principal.map(|principal| Arc::new(BlockedRights(principal.clone())) as Arc<dyn Rights>);
    let (command, spec) = data_command(request);
    let args = &run.args[request.args.clone()];
    let request = db::Request { db: run.db, run: command, spec, args, protocol, deliver };
    BlockedRequest {
        waiter: batch.wait_with_rights(request, empty, rights),
        group: run.group,
        binding: None,
        pin: None,
        needs_sync: false,
        reply,
        empty,
        _charge: charge,
    }
}

/// Reports a run whose first request has not got its locks.
pub(super) fn locked_out(run: &mut CommandRun<'_>, why: LockedOut, out: &mut Encoder) -> RunReport {
    let report = RunReport { start: out.len(), ..RunReport::default() };
    match why {
        LockedOut::Queued => RunReport { stopped: Some(Stopped::Locks), ..report },
        LockedOut::Busy(text) => {
            out.error(text);
            run.observers.costs.push(RunCost::default());
            RunReport { requests: 1, failed: vec![0], ..report }
        }
    }
}

/// Returns the function of a request in a run, and its specification.
#[inline]
pub(super) fn data_command(request: &Request) -> (command::CommandFn, &'static Spec) {
    match request.command {
        Some(found) => match found.run {
            Dispatch::Data(run) => (run, found),
            Dispatch::Session(_) => unreachable!("{} is a session command", found.name),
        },
        None => unreachable!("a run holds known commands"),
    }
}

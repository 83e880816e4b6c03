//! Executes the requests of one read in order, and each run of data commands as one engine batch.
//!
//! [`Executor::step`] takes a parsed request through its stages: authorize, route, execute, reply.
//!
//! A request is a *session* command (about the connection or the server), a *data* command, or refused (unknown, wrong
//! number of arguments, not authenticated). Consecutive data commands form a run. Their keys are locked together, and
//! each command sees the changes of those before it. A run ends before a request whose keys are busy, and before a
//! script that may be slow. All changes reach the engine as one batch before any reply of the run is sent.
//!
//! **If storage rejects a batch**, none of it is stored, and every reply that this invalidates becomes an error. If
//! only the sync fails (under `appendfsync always`), the replies to writes become errors. A write that may be lost is
//! never acknowledged.

use std::ops::Range;
use std::time::Duration;

use super::admission::{self, Unit};
use super::cluster_routing::{PendingReplies, RouteError, RoutedRequests};
use super::{all_slots, resumable};
use crate::Server;
use crate::clients::Client;
use crate::commands::observe::Execution;
use crate::commands::state::Replies;
use crate::commands::task::Task;
use crate::commands::{COMMANDS, Flow, SessionState, Wait, observe};
use crate::metrics::stats::Calls;
use crate::storage::blocking::{LONG, prefetch};
use crate::storage::lock_wait::Turn;
use crate::storage::run::{Admission, BlockedRequest, Caller, CommandRun, Observers, RunCost, RunReport};
use crate::table::request::{BATCH_BYTES_MAX, Request, Requests};
use crate::table::{HandlerId, Registered};
use aidb_consensus::runtime::tasks::run_blocking;
use aidb_engine::base::Error;
use aidb_redis::command::Plan;
use aidb_redis::command::db::Called;
use aidb_redis::command::model::failure::Stopped;
use aidb_redis::command::registry::REACHES;
use aidb_redis::command::registry::tags::{FLUSHES_ALL, RUNS_QUEUE};
use aidb_redis::resp::{Encoder, Parser};

/// The largest argument list kept between batches: 128 KiB.
const ARGS_KEPT_MAX: usize = 8192;

/// Where authorized requests are executed.
enum Destination {
    /// Data commands for one slot group.
    Group(RoutedRequests, usize),
    /// One data command, in each of these groups.
    Everywhere(Vec<usize>),
    Session(SessionCall),
}

struct SessionCall {
    command: &'static Registered,
    handler: HandlerId,
    /// Whether the reply depends on replicated data.
    awaits_commit: bool,
}

/// Executes a session's requests, reusing allocations between batches.
#[derive(Default)]
pub(super) struct Executor {
    requests: Vec<Request>,
    /// The positions of replies to writes in the output, while they wait for a sync.
    writes: Vec<Range<usize>>,
    /// An empty vector whose allocation is reused for the next batch's arguments.
    spare: Vec<&'static [u8]>,
    /// Scratch memory for batches, freed while the session is idle.
    plan: Option<Box<Plan>>,
    pub(super) last_command: &'static str,
    /// The cost of each request in a run.
    costs: Vec<RunCost>,
    /// The calls of this batch, for the statistics.
    calls: Vec<(&'static str, Calls)>,
    /// The number of error replies already added to the statistics.
    counted_errors: u64,
    /// Whether the last run ended early for lack of memory, so that its replies should be sent first.
    is_cut_short: bool,

    /// The number of requests that the last call has executed.
    pub(super) executed: usize,
    /// Whether the last request gets no reply (`CLIENT REPLY`), even a delayed one.
    pub(super) reply_off: bool,
    /// Set if the last request blocks the client on a key, until the session takes it.
    pub(super) blocked: Option<BlockedRequest>,
    /// Whether a sync must precede the replies.
    pub(super) needs_sync: bool,
    /// Replies that wait for other nodes of a cluster.
    pub(super) pending_replies: PendingReplies,
}

impl Executor {
    /// Executes the parsed requests at `indexes`. Stops early if the output grows large or the session has other work
    /// to do.
    #[inline(never)] // The cost table counts instructions by this symbol.
    pub(super) fn execute(
        &mut self,
        server: &Server,
        state: &mut SessionState,
        parser: &Parser,
        input: &[u8],
        indexes: Range<usize>,
    ) -> Flow {
        let resolved;
        let mut args = recycle(std::mem::take(&mut self.spare));
        let mut requests = std::mem::take(&mut self.requests);
        for index in indexes {
            requests.push(request(server, parser.request(index, input).iter(), &mut args));
        }
        if state.resumable.is_some() {
            resolved = resumable::resolved_args(state);
            for (at, arg) in resolved.iter().flatten().filter(|(at, _)| *at < requests[0].args.end as u64) {
                args[*at as usize] = arg;
            }
        }

        self.writes.clear();
        self.is_cut_short = false;
        (self.executed, self.reply_off, self.needs_sync, self.blocked) = Default::default();
        let mut flow = Flow::Continue;
        while self.executed < requests.len()
            && matches!(flow, Flow::Continue)
            && self.blocked.is_none()
            && !self.is_cut_short
            // Messages may have filled the output while the request queued, but others wait for it to take its turn.
            && (state.out.len() < BATCH_BYTES_MAX || state.waited.turn.is_queued())
        {
            flow = self.step(server, state, Requests { list: &requests[self.executed..], args: &args });
            state.client.end_effects();
            if !matches!(flow, Flow::Wait(Wait::Locks)) {
                // Release any locks reserved for a request that was deferred or rejected.
                state.waited.turn = Turn::None;
                state.waited.lock_time = Duration::ZERO;
            }
        }

        if let Some(last) = requests[..self.executed].last() {
            self.last_command = last.command.map_or(self.last_command, |command| command.name);
            server.stats.commands.add(self.executed as u64);
            server.stats.batches.add(1);
        }

        self.report(server, state);
        requests.clear();
        self.requests = requests;
        if args.capacity() <= ARGS_KEPT_MAX {
            self.spare = recycle(args);
        }
        flow
    }

    /// Adds the counted calls and the new error replies to the statistics.
    fn report(&mut self, server: &Server, state: &mut SessionState) {
        let counted = std::mem::replace(&mut self.counted_errors, state.out.errors());
        if self.counted_errors > counted {
            server.stats.errors.add(self.counted_errors - counted);
        }
        server.stats.count(state.client.id, &self.calls, state.out.take_codes());
        self.calls.clear();
    }

    /// Counts error replies written after their batch. `is_deferred` attributes them to the last command, whose reply
    /// was deferred.
    #[inline]
    pub(super) fn count_errors(&mut self, server: &Server, state: &mut SessionState, is_deferred: bool) {
        if state.out.errors() != self.counted_errors {
            if is_deferred {
                self.calls_of(self.last_command).failed += 1;
            }
            self.report(server, state);
        }
    }

    /// Returns the approximate memory that is kept for the next batch.
    pub(super) fn retained_bytes(&self) -> usize {
        self.requests.capacity() * (size_of::<Request>() + size_of::<RunCost>())
            + self.spare.capacity() * size_of::<&[u8]>()
            + self.plan.as_deref().map_or(0, Plan::retained_bytes)
    }

    /// Frees the memory that is kept for the next batch.
    pub(super) fn free_memory(&mut self) {
        let Executor { last_command, counted_errors, reply_off, pending_replies, .. } = std::mem::take(self);
        *self = Executor { last_command, counted_errors, reply_off, pending_replies, ..Executor::default() };
    }

    /// Runs the first `parsed` request through all stages, along with any following requests that can share its batch.
    fn step(&mut self, server: &Server, state: &mut SessionState, mut parsed: Requests<'_>) -> Flow {
        if state.client.is_killed() {
            return Flow::Close;
        }
        if state.resumable.is_some() {
            match resumable::admit(server, state, parsed, self.executed) {
                Ok(admitted) => parsed = admitted,
                Err(flow) => return flow,
            }
        }
        let (requests, has_lease) = match admission::admit(server, state, parsed) {
            Ok(admitted) => admitted,
            Err(flow) => return flow,
        };
        self.reply_off = state.replies != Replies::On;
        let first = &requests.list[0];
        let errors = state.out.errors();
        let executed = self.executed;
        let routed = admission::authorize(server, state, requests, has_lease)
            .and_then(|unit| self.route(server, state, requests, unit));
        let flow = match routed {
            Ok(Destination::Group(admitted, group)) => self.run_batch(server, state, requests, admitted, group),
            Ok(Destination::Everywhere(groups)) => self.run_everywhere(server, state, requests, &groups),
            Ok(Destination::Session(call)) => self.run_session(server, state, requests.args_of(first), call),
            Err(flow @ (Flow::Wait(Wait::Election(_)) | Flow::Detach)) => flow,
            Err(flow) => {
                let refused = first.command.or_else(|| COMMANDS.get(requests.args_of(first)[0]));
                if let Some(command) = refused
                    && state.out.errors() > errors
                {
                    self.calls_of(command.name).rejected += 1;
                }
                self.executed += 1;
                flow
            }
        };

        if self.executed > executed {
            self.reply(state, first);
        }
        flow
    }

    /// Routes authorized requests to their slot groups.
    fn route(
        &mut self,
        server: &Server,
        state: &mut SessionState,
        requests: Requests<'_>,
        unit: Unit,
    ) -> Result<Destination, Flow> {
        let routed = match unit {
            Unit::Data(count) => self
                .pending_replies
                .route(server, state, &requests.list[..count], requests.args)
                .and_then(|admitted| match admitted.group {
                    Some(group) => Ok(Destination::Group(admitted, group)),
                    None => self.pending_replies.admit_everywhere(server, state).map(Destination::Everywhere),
                }),
            Unit::Session(command, handler) => {
                let admitted =
                    self.pending_replies.admit_session(server, state, command, requests.args_of(&requests.list[0]));
                admitted.map(|awaits_commit| Destination::Session(SessionCall { command, handler, awaits_commit }))
            }
        };

        routed.map_err(|refusal| match refusal {
            RouteError::Reply(text) => state.refuse(text),
            RouteError::Later(group) => Flow::Wait(Wait::Election(group)),
            RouteError::Ended => Flow::Close,
            RouteError::Detached => Flow::Detach,
        })
    }

    /// Completes the replies of a step, or removes them if the client wants none.
    fn reply(&mut self, state: &mut SessionState, first: &Request) {
        state.tracks.command_ended(first.command, state.queue.is_some());
        if self.reply_off {
            let start = state.reply_at;
            silence(state, start);
            self.writes.retain(|reply| reply.end <= start);
            self.pending_replies.silence(start);
        }
    }

    /// Executes a session command, unless it has to queue for its locks.
    fn run_session(&mut self, server: &Server, state: &mut SessionState, args: &[&[u8]], call: SessionCall) -> Flow {
        // `EXEC` checks for a kill itself, after acquiring its locks.
        if !call.command.has_tag(RUNS_QUEUE) && !state.client.begin_effects() {
            return self.abandon(call.awaits_commit.then_some(state.group));
        }

        let errors = state.out.errors();
        let began = server.env.now();
        let flow = COMMANDS.run(call.handler, server, state, args);
        let is_queued = matches!(flow, Flow::Wait(Wait::Locks | Wait::Memory(_) | Wait::Election(_)) | Flow::Detach);
        let flow = if state.withdraw_unknown() { Flow::Close } else { flow };
        if is_queued {
            let group = call.awaits_commit.then_some(state.group);
            self.pending_replies.note(0..0, RoutedRequests { requests: 1, group }, 0, false);
            return flow;
        }

        let reply = state.reply_at..state.out.len();
        let wrote = state.take_wrote(server);
        let reply_bytes = reply.len();
        if call.awaits_commit {
            self.pending_replies.note(
                reply.clone(),
                RoutedRequests { requests: 1, group: Some(state.group) },
                1,
                wrote,
            );
        }

        if std::mem::take(&mut state.syncs) || wrote && server.awaits_syncs() {
            self.needs_sync = true;
            self.writes.push(reply);
        }

        let pause = if let Flow::Wait(Wait::Sleep(pause)) = flow { pause } else { Duration::ZERO };
        let command = call.command;
        let took = server.env.now().since(began) + pause;
        self.count(server, command.name, state.out.errors() > errors, took);
        observe::executed(server, state, &Execution { command, args, took, reply_bytes, called: &[], waits: false });
        self.executed += 1;
        flow
    }

    /// Ends the session of a killed client, whose request was admitted to `group`.
    fn abandon(&mut self, group: Option<usize>) -> Flow {
        self.pending_replies.note(0..0, RoutedRequests { requests: 1, group }, 0, false);
        Flow::Close
    }

    /// Executes the `admitted` data commands as one engine batch in `group`, unless the client has since been killed or
    /// its permissions have changed.
    fn run_batch(
        &mut self,
        server: &Server,
        state: &mut SessionState,
        Requests { list, args }: Requests<'_>,
        admitted: RoutedRequests,
        group: usize,
    ) -> Flow {
        let requests = &list[..admitted.requests];
        let context = state.context(server);
        let planned = requests.iter().filter_map(|request| Some((&**request.command?, &args[request.args.clone()])));
        let room = server.memory.evict_before(context, planned);
        let requests = &requests[..requests.len().min(room.requests_max)];
        let always = server.awaits_syncs();
        let client = state.client.id;
        self.costs.clear();
        if state.resumable.is_some() && requests.iter().any(Request::may_write) {
            state.prepare_receipt(false);
        }
        let run = CommandRun {
            requests,
            args,
            group,
            db: state.db,
            context,
            clock: &|| server.now_us(),
            caller: Caller {
                id: client,
                principal: Some(&state.principal),
                listener: (state.replies == Replies::On).then_some(&*state.client),
                notes_reads: state.tracks.notes_reads(),
                may_wait: true,
                journal: state.resumable.as_mut().map(|resumable| &mut resumable.journal),
            },
            admission: Admission {
                turn: Some(&mut state.waited.turn),
                locks_all: room.locks_all,
                admits_all: room.is_granted,
            },
            observers: Observers {
                tracking: &server.tracking,
                announce: &|plan| server.publisher.announce(group, plan, client),
                costs: &mut self.costs,
                writes: always.then_some(&mut self.writes),
            },
        };

        let plan = self.plan.get_or_insert_with(|| new_plan(server, &state.client));
        plan.set_no_touch(state.no_touch);
        if server.backend.databases().logs_commands() {
            // The plan may be older than the first replica.
            plan.set_copies(server.footprint().copies);
        }
        let mut report = server.backend.execute(plan, run, &mut state.out);
        if let Some(resumable) = &mut state.resumable {
            resumable.end_batch(server, report.stored);
        }
        self.needs_sync |= (report.stored || report.ran_write_command || report.has_read_unsynced) && always;
        self.pending_replies.note(report.start..state.out.len(), admitted, report.requests, report.stored);
        if report.requests == 0 {
            return report.stopped.map_or(Flow::Continue, |stopped| Flow::Wait(stopped.into()));
        }
        // A request that lacked memory behind others may be small enough on its own.
        self.is_cut_short = matches!(report.stopped, Some(Stopped::Memory { .. }));

        self.executed += report.requests;
        self.blocked = report.waiting.take();
        if let Some(waiting) = &mut self.blocked {
            self.pending_replies.bind(waiting);
            waiting.needs_sync = (report.stored || report.has_read_unsynced) && always;
        }

        self.record(server, state, Requests { list: requests, args }, &mut report, self.blocked.is_some());
        let saves = !report.is_refused
            && server.saves.has_to_save(
                self.plan.get_or_insert_default(),
                requests[..report.requests].iter().any(|request| request.has_tag(FLUSHES_ALL)),
            );
        if report.stored {
            state.note_write(server);
            server.backend.write_succeeded();
            server.memory.evict_after(context, room);
        }

        if self.costs.iter().map(|cost| cost.time).sum::<Duration>() >= LONG {
            // Long commands may leave much memory to free.
            run_blocking(|| self.plan = None);
        }
        if saves { Flow::Wait(Wait::Task(Task::Emptied)) } else { Flow::Continue }
    }

    /// Executes the first request in each of `groups`, the groups that this node leads.
    fn run_everywhere(
        &mut self,
        server: &Server,
        state: &mut SessionState,
        requests: Requests<'_>,
        groups: &[usize],
    ) -> Flow {
        if !state.client.begin_effects() {
            return Flow::Close;
        }
        let request = &requests.list[0];
        let start = state.out.len();
        let errors = state.out.errors();
        let began = server.env.now();
        let plan = self.plan.get_or_insert_with(|| new_plan(server, &state.client));
        let wrote = match all_slots::execute(server, state, plan, request, requests.args, groups) {
            Ok(wrote) => wrote,
            Err(wait) => return Flow::Wait(wait),
        };
        self.pending_replies.note_everywhere(&(start..state.out.len()), groups, wrote);

        if let Some(command) = request.command {
            let args = requests.args_of(request);
            let took = server.env.now().since(began);
            self.count(server, command.name, state.out.errors() > errors, took);
            let reply_bytes = state.out.len() - start;
            observe::executed(
                server,
                state,
                &Execution { command, args, took, reply_bytes, called: &[], waits: false },
            );
        }
        self.executed += 1;
        Flow::Continue
    }

    /// Counts a call.
    #[inline(always)]
    fn count(&mut self, server: &Server, name: &'static str, failed: bool, time: Duration) {
        self.calls_of(name).count(failed, time, server.stats.histograms());
    }

    #[inline(always)]
    fn calls_of(&mut self, name: &'static str) -> &mut Calls {
        // Comparing addresses is enough, because the statistics merge entries with the same name.
        match self.calls.iter().position(|(known, _)| std::ptr::eq(*known, name)) {
            Some(at) => &mut self.calls[at].1,
            None => self.add_calls(name),
        }
    }

    #[inline(never)]
    fn add_calls(&mut self, name: &'static str) -> &mut Calls {
        let at = self.calls.len();
        self.calls.push((name, Calls::default()));
        &mut self.calls[at].1
    }

    /// Counts the requests of a run, and reports them to `MONITOR` and `SLOWLOG`. `waits` tells whether the last one
    /// blocks.
    #[inline(never)]
    fn record(
        &mut self,
        server: &Server,
        state: &mut SessionState,
        Requests { list: requests, args }: Requests<'_>,
        report: &mut RunReport,
        waits: bool,
    ) {
        let mut called: Vec<Called> = Vec::new();
        let has_failures = !report.failed.is_empty();
        let has_calls = !report.called.is_empty();
        for (number, request) in requests[..report.requests].iter().enumerate() {
            if let Some(command) = request.command {
                let RunCost { time: took, reply_bytes } = self.costs[number];
                self.count(server, command.name, has_failures && report.failed.contains(&number), took);
                let args = &args[request.args.clone()];
                let waits = waits && number + 1 == report.requests;
                if has_calls {
                    called.clear();
                    called.extend(report.called.extract_if(.., |(by, _)| *by == number).map(|(_, one)| one));
                }
                if command.has(REACHES) {
                    state.quick_scripts.note(args, took);
                }

                observe::executed(
                    server,
                    state,
                    &Execution { command, args, took, reply_bytes, called: &called, waits },
                );
            }
        }
    }

    /// Replaces the pending replies to writes, and to reads of unsynced writes, by an error after a failed sync.
    pub(super) fn deny_writes(&mut self, server: &Server, state: &mut SessionState, error: &Error) {
        server.backend.write_failed(error);
        replace(&mut state.out, &self.writes, &refusal(error));
        self.writes.clear();
    }
}

fn new_plan(server: &Server, client: &Client) -> Box<Plan> {
    Box::new(Plan::charged_to(client.memory().clone(), server.footprint().copies))
}

/// Appends the arguments of a request to `args`, and finds its command.
#[inline(always)]
pub(super) fn request<'a>(server: &Server, own: impl Iterator<Item = &'a [u8]>, args: &mut Vec<&'a [u8]>) -> Request {
    let start = args.len();
    args.extend(own);
    let command = server.names.find(&mut args[start..]);
    let command = command.and_then(|command| command.called(&args[start..]).ok());
    Request { command, args: start..args.len() }
}

/// Lists the keys to prefetch for the parsed data commands that the client is permitted to run.
pub(super) fn keys_to_prefetch<'a>(
    server: &Server,
    state: &SessionState,
    parser: &'a Parser,
    input: &'a [u8],
) -> prefetch::Wanted<'a> {
    let mut keys = Vec::new();
    let mut members = Vec::new();
    let mut args = Vec::new();
    for index in 0..parser.len() {
        args.clear();
        let request = request(server, parser.request(index, input).iter(), &mut args);
        if let Some(command) = request.command
            && request.is_data()
            && admission::is_permitted(state, &request, &args)
        {
            command.key_positions(&args, &mut |at| keys.push(args[at]));
            members.extend(command.member(&args));
        }
        if keys.len() >= prefetch::KEYS_MAX {
            keys.truncate(prefetch::KEYS_MAX);
            break;
        }
    }
    prefetch::Wanted { keys, members }
}

/// Replaces the replies at `spans` with the error `text`. The spans must be in ascending order.
fn replace(out: &mut Encoder, spans: &[Range<usize>], text: &str) {
    let len = out.len();
    let mut replies = out.take_replies();
    let mut kept = 0;
    for span in spans {
        out.put_back(&mut replies, kept..span.start);
        out.error(text);
        kept = span.end;
    }
    out.put_back(&mut replies, kept..len);
}

/// Returns the error reply to a write that the storage refused.
fn refusal(error: &Error) -> String {
    format!("MISCONF Errors writing to storage: {error}")
}

/// Removes the reply to a command if replies were off before it, unless the command has switched them on.
fn silence(state: &mut SessionState, start: usize) {
    match state.replies {
        Replies::On => {}
        Replies::Off => state.out.truncate(start),
        Replies::SkipNext => {
            state.out.truncate(start);
            state.replies = Replies::On;
        }
    }
}

/// Reuses a vector's allocation for slices with a different lifetime.
fn recycle<'b>(mut list: Vec<&[u8]>) -> Vec<&'b [u8]> {
    list.clear();
    list.into_iter().map(|_| -> &'b [u8] { unreachable!("the list is empty") }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_redis::resp::Protocol;

    #[test]
    fn only_the_replies_to_writes_are_replaced() {
        let mut out = Encoder::new(Protocol::Resp2);
        let mut spans = Vec::new();
        for reply in ["+OK\r\n", "$1\r\na\r\n", ":12\r\n", "+PONG\r\n"] {
            let start = out.len();
            out.raw(reply.as_bytes());
            if reply != "$1\r\na\r\n" && reply != "+PONG\r\n" {
                spans.push(start..out.len());
            }
        }
        replace(&mut out, &spans, "MISCONF no");
        assert_eq!(out.bytes(), b"-MISCONF no\r\n$1\r\na\r\n-MISCONF no\r\n+PONG\r\n");
    }
}

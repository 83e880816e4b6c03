//! Executes the requests of one read in order, and each run of data commands as one engine batch.
//!
//! A request is a *session* command (about the connection or the server), a *data* command, or refused (unknown, wrong number of arguments,
//! not authenticated). Consecutive data commands form a run. Their keys are locked together, and each command sees the changes of those
//! before it. All changes reach the engine as one batch before any reply of the run is sent.
//!
//! **When the storage refuses a batch**, none of it is stored, and every reply of the run that is then untrue becomes an error. When only
//! the sync fails (under `appendfsync always`), an error replaces the replies to writes. No write is acknowledged that may be lost.

use std::ops::Range;
use std::time::Duration;

use super::all_slots;
use super::cluster_routing::{self, PendingReplies, RouteError, RoutedRequests};
use crate::base::Error;
use crate::command::db::{Called, Eviction};
use crate::command::registry::NO_AUTH;
use crate::command::{Failure, Plan};
use crate::env::Env;
use crate::resp::{Encoder, Parser};
use crate::server::Server;
use crate::server::auth::Access;
use crate::server::clients::pause::changes_data;
use crate::server::commands::observe::{self, Execution};
use crate::server::commands::state::Replies;
use crate::server::commands::{COMMANDS, Flow, SessionState, subscribe, transaction};
use crate::server::host::run_blocking;
use crate::server::metrics::stats::Calls;
use crate::server::storage::backend::{BlockedRequest, CommandRun, Ran};
use crate::server::storage::blocking::{LONG, prefetch};
use crate::server::storage::save::Task;
use crate::server::table::request::{BATCH_BYTES_MAX, Dispatch, Registered, Request};

/// The largest argument list kept between batches: 128 KiB.
const ARGS_KEPT_MAX: usize = 8192;

/// The result of [`Executor::execute`].
pub(super) struct Done {
    /// The index of the first request that was not executed.
    pub(super) next: usize,
    /// The next action of the session.
    pub(super) flow: Flow,
    /// Whether a sync must precede the replies.
    pub(super) sync: bool,
    /// Set if the last request blocks the client on a key. Later requests wait too.
    pub(super) waiting: Option<BlockedRequest>,
    /// Whether the next request waits for the end of a pause.
    pub(super) paused: bool,
    /// Whether the last request gets no reply (`CLIENT REPLY`), even a delayed one.
    pub(super) silent: bool,
}

/// Executes the requests of one session, and reuses its memory for each batch.
#[derive(Default)]
pub(super) struct Executor {
    requests: Vec<Request>,
    /// The positions of replies to writes in the output, while they wait for a sync.
    writes: Vec<Range<usize>>,
    /// An empty list, whose memory the next batch uses for its arguments.
    spare: Vec<&'static [u8]>,
    plan: Plan,
    pub(super) last_command: &'static str,
    /// The execution time of each request of a run.
    times: Vec<Duration>,
    /// The calls of this batch, for the statistics.
    calls: Vec<(&'static str, Calls)>,
    /// The error replies of the session that the statistics have.
    counted_errors: u64,
    /// Whether the last single request has passed all checks.
    is_admitted: bool,
    /// Replies that wait for other nodes of a cluster.
    pub(super) owed: PendingReplies,
    /// The users and functions are known to be the latest, as of the current request.
    has_lease: bool,
}

impl Executor {
    /// Executes the parsed requests from index `from`. It ends when all are executed, the output is large, or the session has to do
    /// something else.
    pub(super) fn execute(
        &mut self,
        server: &Server,
        state: &mut SessionState,
        parser: &Parser,
        input: &[u8],
        from: usize,
    ) -> Done {
        let mut args = recycle(std::mem::take(&mut self.spare));
        let mut requests = std::mem::take(&mut self.requests);
        for index in from..parser.len() {
            requests.push(request(server, parser.request(index, input).iter(), &mut args));
        }
        self.writes.clear();
        let mut done = Done { next: 0, flow: Flow::Continue, sync: false, waiting: None, paused: false, silent: false };
        while done.next < requests.len()
            && done.flow == Flow::Continue
            && done.waiting.is_none()
            && !done.paused
            && state.out.len() < BATCH_BYTES_MAX
        {
            self.step(server, state, &requests[done.next..], &args, &mut done);
        }
        if let Some(command) = requests[..done.next].last().and_then(|request| request.command) {
            self.last_command = command.name;
        }
        server.stats.commands.add(done.next as u64);
        server.stats.batches.add(1);
        self.report(server, state);
        done.next += from;
        requests.clear();
        self.requests = requests;
        if args.capacity() <= ARGS_KEPT_MAX {
            self.spare = recycle(args);
        }
        done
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

    /// Counts error replies that were written after their batch. With `is_of_last` they belong to the last command, which has waited.
    #[inline]
    pub(super) fn count_errors(&mut self, server: &Server, state: &mut SessionState, is_of_last: bool) {
        if state.out.errors() != self.counted_errors {
            if is_of_last {
                self.calls_of(self.last_command).failed += 1;
            }
            self.report(server, state);
        }
    }

    /// Frees the memory that is kept for the next batch.
    pub(super) fn free_memory(&mut self) {
        let Executor { last_command, counted_errors, owed, .. } = std::mem::take(self);
        *self = Executor { last_command, counted_errors, owed, ..Executor::default() };
    }

    /// Executes the first of the requests `rest`, with the following ones that fit into the same batch.
    fn step(&mut self, server: &Server, state: &mut SessionState, rest: &[Request], args: &[&[u8]], done: &mut Done) {
        let free = match server.pause.is_on() {
            true => rest.iter().take_while(|request| !is_held(server, state, request, args)).count(),
            false => rest.len(),
        };
        let Some(first) = rest[..free].first() else {
            done.paused = true;
            return;
        };
        // The lease comes before the rights: a node renews it after it has taken over new users.
        let Some(has_lease) = cluster_routing::has_lease(server, first) else {
            done.flow = Flow::Lease;
            return;
        };
        self.has_lease = has_lease;
        state.begin_reply();
        if !state.renew_rights() {
            // The user was deleted.
            done.flow = Flow::Close;
            return;
        }
        let silent = state.replies != Replies::On;
        done.silent = silent;
        let plain = has_lease
            && !state.is_stranger()
            && state.queue.is_none()
            && state.subscriptions.is_empty()
            && server.loading.is_over()
            && !server.replication.hides_data();
        let is_next = |request: &&Request| request.is_data() && is_permitted(state, request, args);
        let mut data = if plain { rest[..free].iter().take_while(is_next).count() } else { 0 };
        if silent || state.tracks.is_for_one() {
            data = data.min(1);
        }
        if data > 0 {
            let executed = self.run(server, state, &rest[..data], args, done);
            if executed == 0 {
                return;
            }
            done.next += executed;
        } else {
            let (errors, began) = (state.out.errors(), server.env.now());
            self.is_admitted = false;
            done.flow = self.single(server, state, first, args, done);
            if matches!(done.flow, Flow::Elect(_)) {
                return;
            }
            done.next += 1;
            if !self.is_admitted && state.out.errors() > errors {
                let command = first.command.or_else(|| COMMANDS.get(args[first.args.start]));
                command.into_iter().for_each(|command| self.calls_of(command.name).rejected += 1);
            } else if let Some(command) = first.command.filter(|command| matches!(command.run, Dispatch::Session(_))) {
                let pause = if let Flow::Sleep(pause) = done.flow { pause } else { Duration::ZERO };
                let took = server.env.now().since(began) + pause;
                self.count(server, command.name, state.out.errors() > errors, took);
                let args = &args[first.args.clone()];
                observe::executed(server, state, &Execution { command, args, took, called: &[], waits: false });
            }
        }
        state.tracks.command_ended(first.command, state.queue.is_some());
        if silent {
            let start = state.reply_at;
            silence(state, start);
            self.writes.retain(|reply| reply.end <= start);
            self.owed.silence(start);
        }
    }

    /// Counts a call.
    fn count(&mut self, server: &Server, name: &'static str, failed: bool, time: Duration) {
        self.calls_of(name).count(failed, time, server.stats.histograms());
    }

    fn calls_of(&mut self, name: &'static str) -> &mut Calls {
        let at = self.calls.iter().position(|(known, _)| *known == name).unwrap_or_else(|| {
            self.calls.push((name, Calls::default()));
            self.calls.len() - 1
        });
        &mut self.calls[at].1
    }

    /// Executes a single request, or replies why it is refused.
    fn single(
        &mut self,
        server: &Server,
        state: &mut SessionState,
        request: &Request,
        args: &[&[u8]],
        done: &mut Done,
    ) -> Flow {
        let own = &args[request.args.clone()];
        let command = request.command.map_or_else(|| transaction::find(server, own), Ok);
        if state.is_stranger() && !command.as_ref().is_ok_and(|command| command.has(NO_AUTH)) {
            return match command {
                Ok(_) => state.refuse("NOAUTH Authentication required."),
                Err(text) => refuse(state, own, text),
            };
        }
        let admit = |command| server.admit_on_replica(server.loading.admit(authorize(state, command, own)?)?);
        let command = command.and_then(admit);
        let command = cluster_routing::admit(server, state, command, self.has_lease);
        let queued = state.queue.as_ref().and(command.as_ref().ok()).filter(|command| !transaction::is_about(command));
        let has_tls = state.client.has_tls();
        let moved = queued.and_then(|command| cluster_routing::refusal_in_queue(server, has_tls, command, own));
        let command = moved.map_or(command, |text| Err(text.into_bytes()));
        if state.queue.is_some() && transaction::queue(server, state, command.clone(), own) {
            return Flow::Continue;
        }
        let command = match command {
            Ok(command) => command,
            Err(text) => return refuse(state, own, text),
        };
        if let Some(text) = subscribe::refusal(state, command.name) {
            return state.refuse(text);
        }
        self.is_admitted = true;
        match command.run {
            Dispatch::Data(_) => match self.run(server, state, std::slice::from_ref(request), args, done) {
                // The rights have changed: check the request again.
                0 if done.flow == Flow::Continue && state.renew_rights() => {
                    self.single(server, state, request, args, done)
                }
                0 if done.flow == Flow::Continue => Flow::Close,
                _ => done.flow,
            },
            Dispatch::Session(run) => {
                let context = state.context(server);
                if server.is_full_for(context, command, own) {
                    return state.refuse(Failure::OUT_OF_MEMORY.text().as_bytes());
                }
                let owes = match self.owed.admit_session(server, state, command, own) {
                    Ok(owes) => owes,
                    Err(refusal) => {
                        put_off(refusal, state, done);
                        return done.flow;
                    }
                };
                let flow = cluster_routing::close_if_open(run(server, state, own), state, command);
                let (start, wrote) = (state.reply_at, state.take_wrote(server));
                self.owed.untold.append(&mut state.untold);
                if owes {
                    let admitted = RoutedRequests { requests: 1, group: Some(state.group) };
                    self.owed.note(start..state.out.len(), admitted, 1, wrote);
                }
                if std::mem::take(&mut state.syncs) || wrote && server.syncs_always() {
                    done.sync = true;
                    self.writes.push(start..state.out.len());
                }
                flow
            }
        }
    }

    /// Executes consecutive data commands as one engine batch; returns how many were executed. It is none if the session has to do something
    /// else first, or if the rights of the client have changed.
    fn run(
        &mut self,
        server: &Server,
        state: &mut SessionState,
        requests: &[Request],
        args: &[&[u8]],
        done: &mut Done,
    ) -> usize {
        let admitted = match self.owed.route(server, state, requests, args) {
            Ok(admitted) => admitted,
            Err(refusal) => return put_off(refusal, state, done),
        };
        let Some(group) = admitted.group else { return self.run_everywhere(server, state, &requests[0], args, done) };
        let requests = &requests[..admitted.requests];
        let context = state.context(server);
        let planned = requests.iter().filter_map(|request| Some((&**request.command?, &args[request.args.clone()])));
        let room = server.evict_before(context, planned);
        let always = server.syncs_always();
        let writes = always.then_some(&mut self.writes);
        self.times.clear();
        let client = state.client.id;
        let run = CommandRun {
            requests,
            args,
            group,
            db: state.db,
            context,
            writes,
            times: &mut self.times,
            may_wait: true,
            client,
            listener: (state.replies == Replies::On).then_some(&*state.client),
            tracking: &server.tracking,
            announce: &|plan| server.announce(plan, client),
            notes_reads: state.tracks.notes_reads(),
            admits_all: room.made == Eviction::Some,
            principal: Some(&state.principal),
        };
        self.plan.only_looks(state.only_looks);
        let mut ran = server.backend.execute(&mut self.plan, run, &mut state.out);
        done.sync |= ran.wrote && always;
        self.owed.note(ran.start..state.out.len(), admitted, ran.requests, ran.wrote);
        if ran.requests == 0 {
            return 0;
        }
        done.waiting = ran.waiting.take();
        if let Some(waiting) = &mut done.waiting {
            self.owed.bind(waiting);
        }
        self.tell(server, state, (requests, args), &mut ran, done.waiting.is_some());
        match &ran.failure {
            Some(error) => server.write_failed(error),
            None => {
                server.committed(&self.plan, (group, &mut self.owed.untold));
                if server.has_to_save(&self.plan, requests.iter().any(Request::flushes_all)) {
                    done.flow = Flow::Run(Task::Emptied);
                }
            }
        }
        if ran.wrote {
            state.note_write(server);
            server.write_succeeded();
            server.evict_after(context, room);
        }
        if self.times.iter().sum::<Duration>() >= LONG {
            // Long commands may leave much memory to free.
            run_blocking(|| self.plan = Plan::default());
        }
        ran.requests
    }

    /// Counts the requests of a run, and reports them to `MONITOR` and `SLOWLOG`. `waits` tells whether the last one blocks.
    fn tell(
        &mut self,
        server: &Server,
        state: &mut SessionState,
        (requests, args): (&[Request], &[&[u8]]),
        ran: &mut Ran,
        waits: bool,
    ) {
        for (number, request) in requests[..ran.requests].iter().enumerate() {
            if let Some(command) = request.command {
                let took = self.times[number];
                self.count(server, command.name, ran.failed.contains(&number), took);
                let (args, waits) = (&args[request.args.clone()], waits && number + 1 == ran.requests);
                let called = ran.called.extract_if(.., |(by, _)| *by == number).map(|(_, one)| one);
                let called: Vec<Called> = called.collect();
                observe::executed(server, state, &Execution { command, args, took, called: &called, waits });
            }
        }
    }

    /// Executes a request that concerns every group of slots that the node leads. Returns 1, or 0 if the request must be retried.
    fn run_everywhere(
        &mut self,
        server: &Server,
        state: &mut SessionState,
        request: &Request,
        args: &[&[u8]],
        done: &mut Done,
    ) -> usize {
        let groups = match self.owed.admit_everywhere(server, state) {
            Ok(groups) => groups,
            Err(refusal) => return put_off(refusal, state, done),
        };
        let (start, errors, began) = (state.out.len(), state.out.errors(), server.env.now());
        let wrote = all_slots::execute(server, state, &mut self.plan, request, args, &groups, &mut self.owed.untold);
        self.owed.note_everywhere(&(start..state.out.len()), &groups, wrote);
        if let Some(command) = request.command {
            let took = server.env.now().since(began);
            self.count(server, command.name, state.out.errors() > errors, took);
            let args = &args[request.args.clone()];
            observe::executed(server, state, &Execution { command, args, took, called: &[], waits: false });
        }
        1
    }

    /// Replaces the pending replies to writes by an error after a failed sync.
    pub(super) fn deny_writes(&mut self, server: &Server, state: &mut SessionState, error: &Error) {
        server.write_failed(error);
        replace(&mut state.out, &self.writes, &refusal(error));
        self.writes.clear();
    }
}

/// Appends the arguments of a request to `args`, and finds its command.
#[inline]
fn request<'a>(server: &Server, own: impl Iterator<Item = &'a [u8]>, args: &mut Vec<&'a [u8]>) -> Request {
    let start = args.len();
    args.extend(own);
    let command = server.names.find(&mut args[start..]);
    let command = command.and_then(|command| command.called(&args[start..]).ok());
    Request { command, args: start..args.len() }
}

/// Lists the first keys that the parsed data commands name, as far as the client may send these commands.
pub(super) fn keys_to_prefetch<'a>(
    server: &Server,
    state: &SessionState,
    parser: &'a Parser,
    input: &'a [u8],
) -> Vec<&'a [u8]> {
    let (mut keys, mut args) = (Vec::new(), Vec::new());
    for index in 0..parser.len() {
        args.clear();
        let request = request(server, parser.request(index, input).iter(), &mut args);
        if let Some(command) = request.command.filter(|_| request.is_data() && is_permitted(state, &request, &args)) {
            command.key_positions(&args, &mut |at| keys.push(args[at]));
        }
        if keys.len() >= prefetch::KEYS_MAX {
            keys.truncate(prefetch::KEYS_MAX);
            break;
        }
    }
    keys
}

/// Replies to a refused request, or schedules a retry. Returns the number of requests that have their reply.
fn put_off(refusal: RouteError, state: &mut SessionState, done: &mut Done) -> usize {
    match refusal {
        RouteError::Reply(text) => {
            state.out.error(text);
            1
        }
        RouteError::Later(group) => {
            done.flow = Flow::Elect(group);
            0
        }
        RouteError::Ended => {
            done.flow = Flow::Close;
            1
        }
    }
}

/// Checks the rights of the client. A refusal is logged, and its error is the reply.
fn authorize(
    state: &SessionState,
    command: &'static Registered,
    args: &[&[u8]],
) -> Result<&'static Registered, Vec<u8>> {
    state.principal.check(command, args).map(|()| command).map_err(|denial| {
        let context = if state.queue.is_some() { "multi" } else { "toplevel" };
        state.principal.begin_command(command.name);
        state.principal.note(denial, context, command, args);
        denial.reply(&state.principal.user, command)
    })
}

/// Returns true if the client may send a request.
#[inline]
fn is_permitted(state: &SessionState, request: &Request, args: &[&[u8]]) -> bool {
    let check = |command| state.principal.check(command, &args[request.args.clone()]);
    state.principal.access == Access::Full || request.command.is_some_and(|command| check(command).is_ok())
}

/// Returns true if a request has to wait for the end of a pause.
fn is_held(server: &Server, state: &SessionState, request: &Request, args: &[&[u8]]) -> bool {
    let scripts = &*server.scripts;
    server.pause.holds(&server.env, || {
        let queued = state.queue.as_ref().filter(|_| request.command.is_some_and(|command| command.name == "exec"));
        queued.is_some_and(|queue| queue.changes_data(scripts))
            || request.command.is_some_and(|command| changes_data(scripts, command, &args[request.args.clone()]))
    })
}

/// Replies with the reason why a request calls no command.
fn refuse(state: &mut SessionState, args: &[&[u8]], text: Vec<u8>) -> Flow {
    // A malicious web page may make a browser send requests here. Close the connection before it sends more.
    if [&b"post"[..], b"host:"].iter().any(|word| args[0].eq_ignore_ascii_case(word)) {
        tracing::warn!("client {} speaks HTTP: connection closed", state.client.id);
        state.out.truncate(0);
        return Flow::Close;
    }
    state.refuse(text)
}

/// Replaces the replies at `places`, in ascending order, by the error `text`.
fn replace(out: &mut Encoder, places: &[Range<usize>], text: &str) {
    let replies = out.bytes().to_vec();
    out.truncate(0);
    let mut kept = 0;
    for place in places {
        out.raw(&replies[kept..place.start]);
        out.error(text);
        kept = place.end;
    }
    out.raw(&replies[kept..]);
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

/// Reuses the memory of a list of slices for slices of another lifetime.
fn recycle<'b>(mut list: Vec<&[u8]>) -> Vec<&'b [u8]> {
    list.clear();
    list.into_iter().map(|_| -> &'b [u8] { unreachable!("the list is empty") }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::Protocol;

    #[test]
    fn only_the_replies_to_writes_are_replaced() {
        let mut out = Encoder::new(Protocol::Resp2);
        let mut places = Vec::new();
        for reply in ["+OK\r\n", "$1\r\na\r\n", ":12\r\n", "+PONG\r\n"] {
            let start = out.len();
            out.raw(reply.as_bytes());
            if reply != "$1\r\na\r\n" && reply != "+PONG\r\n" {
                places.push(start..out.len());
            }
        }
        replace(&mut out, &places, "MISCONF no");
        assert_eq!(out.bytes(), b"-MISCONF no\r\n$1\r\na\r\n-MISCONF no\r\n+PONG\r\n");
    }
}

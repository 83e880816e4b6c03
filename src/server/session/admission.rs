//! Admission control: whether a request can run now ([`admit`]), and whether this client may run it here
//! ([`authorize`]).

use super::cluster_routing;
use crate::Server;
use crate::auth::Access;
use crate::commands::state::Replies;
use crate::commands::{Flow, SessionState, Wait, subscribe, transaction};
use crate::script::changes_data;
use crate::table::request::{Request, Requests};
use crate::table::{Dispatch, HandlerId, Registered};
use aidb_redis::command::Failure;
use aidb_redis::command::registry::tags::{RUNS_QUEUE, UNQUEUED};
use aidb_redis::command::registry::{DENYOOM, NO_AUTH, REACHES};

/// The next requests to execute together.
pub(super) enum Unit {
    /// This many data commands.
    Data(usize),
    Session(&'static Registered, HandlerId),
}

/// Returns the requests that can run now, and whether the node holds its lease. If none can run, the error is the
/// session's next action.
#[inline]
pub(super) fn admit<'r>(
    server: &Server,
    state: &mut SessionState,
    parsed: Requests<'r>,
) -> Result<(Requests<'r>, bool), Flow> {
    let free = match server.pause.is_on() {
        true => parsed.list.iter().take_while(|request| !is_held(server, state, request, parsed.args)).count(),
        false => parsed.list.len(),
    };
    let first = parsed.list[..free].first().ok_or(Flow::Wait(Wait::Unpause))?;

    // Check the lease before permissions, because a node renews it after applying new users.
    let has_lease = cluster_routing::has_lease(server, first).ok_or(Flow::Wait(Wait::Lease))?;
    let requests = Requests { list: &parsed.list[..free], ..parsed };
    server.disk.enforce_after_flush();
    let has_awaited_disks = std::mem::take(&mut state.waited.has_awaited_disks);
    if !has_awaited_disks && must_await_disks(server, state, requests) {
        return Err(Flow::Wait(Wait::Disk));
    }

    state.begin_reply();
    if !state.refresh_permissions() {
        // The user was deleted.
        return Err(Flow::Close);
    }
    Ok((requests, has_lease))
}

/// Returns true if a cluster's disks or `maxdisk` hold back one of the requests. A cluster has no `maxdisk`.
#[inline]
fn must_await_disks(server: &Server, state: &SessionState, Requests { list, args }: Requests<'_>) -> bool {
    match &server.cluster {
        Some(cluster) => cluster.holds_writes_back() && list.iter().any(|request| writes(server, state, request, args)),
        None => server.disk.holds_writes_back() && list.iter().any(|request| adds_data(server, state, request, args)),
    }
}

/// Authorizes the first request and any following data commands that can share its batch.
#[inline]
pub(super) fn authorize(
    server: &Server,
    state: &mut SessionState,
    requests: Requests<'_>,
    has_lease: bool,
) -> Result<Unit, Flow> {
    if std::mem::take(&mut state.waited.lacks_memory) {
        return Err(transaction::reject_for_memory(server, state, requests.list[0].command));
    }

    let is_plain = has_lease
        && !state.needs_auth()
        && state.queue.is_none()
        && state.subscriptions.is_empty()
        && server.loading.is_over()
        && !server.replication.replica.hides_data();

    let most = if state.replies != Replies::On || state.tracks.is_for_one() { 1 } else { usize::MAX };
    let may_be_slow = |request: &Request| {
        request.command.is_some_and(|command| command.has(REACHES))
            && requests.list.len() > 1
            && !state.quick_scripts.contains(requests.args_of(request))
    };
    let is_next = |request: &&Request| {
        is_plain && request.is_data() && !may_be_slow(request) && is_permitted(state, request, requests.args)
    };
    match requests.list.iter().take(most).take_while(is_next).count() {
        0 => authorize_one(server, state, &requests.list[0], requests.args_of(&requests.list[0]), has_lease),
        count => Ok(Unit::Data(count)),
    }
}

/// Authorizes one request on the slow path. Writes the reply if the request is rejected or queued.
fn authorize_one(
    server: &Server,
    state: &mut SessionState,
    request: &Request,
    args: &[&[u8]],
    has_lease: bool,
) -> Result<Unit, Flow> {
    let command = request.command.map_or_else(|| transaction::find(server, args), Ok);
    if state.needs_auth() && !command.as_ref().is_ok_and(|command| command.has(NO_AUTH)) {
        return Err(match command {
            Ok(_) => state.refuse("NOAUTH Authentication required."),
            Err(text) => refuse(state, args, text),
        });
    }

    let check =
        |command| server.replication.admit_on_replica(server.loading.admit(check_permissions(state, command, args)?)?);
    let command = command.and_then(check);
    let command = cluster_routing::admit(server, state, command, has_lease);
    let queued = state.queue.as_ref().and(command.as_ref().ok()).filter(|command| !command.has_tag(UNQUEUED));
    let moved =
        queued.and_then(|command| cluster_routing::refusal_in_queue(server, state.client.has_tls(), command, args));
    let command = moved.map_or(command, |text| Err(text.into_bytes()));
    if state.queue.is_some() && transaction::queue(server, state, command.clone(), args) {
        return Err(Flow::Continue);
    }

    let command = command.map_err(|text| refuse(state, args, text))?;
    if let Some(text) = subscribe::refusal(state, command) {
        return Err(state.refuse(text));
    }

    match command.run {
        Dispatch::Data(_) => Ok(Unit::Data(1)),
        Dispatch::Session(_) if server.memory.is_full_for(state.context(server), command, args) => {
            Err(state.refuse(Failure::OUT_OF_MEMORY.text().as_bytes()))
        }
        Dispatch::Session(handler) => Ok(Unit::Session(command, handler)),
    }
}

/// Checks the client's permissions. A denial is logged and returned as an error reply.
fn check_permissions(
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
pub(super) fn is_permitted(state: &SessionState, request: &Request, args: &[&[u8]]) -> bool {
    let check = |command| state.principal.check(command, &args[request.args.clone()]);
    state.principal.access == Access::Full || request.command.is_some_and(|command| check(command).is_ok())
}

/// Returns true if a request must wait until clients are unpaused.
fn is_held(server: &Server, state: &SessionState, request: &Request, args: &[&[u8]]) -> bool {
    server.pause.holds(&server.env, || writes(server, state, request, args))
}

/// Returns true if a request may change data.
fn writes(server: &Server, state: &SessionState, request: &Request, args: &[&[u8]]) -> bool {
    let scripts = &*server.scripts;
    let Some(command) = request.command else { return false };
    if let Some(queue) = &state.queue
        && command.has_tag(RUNS_QUEUE)
        && queue.changes_data(scripts)
    {
        return true;
    }
    changes_data(scripts, command, &args[request.args.clone()])
}

/// Returns true if a request may add data, as opposed to only reading or deleting it.
fn adds_data(server: &Server, state: &SessionState, request: &Request, args: &[&[u8]]) -> bool {
    let may_add = |command: &Registered| match state.queue {
        Some(_) => command.has_tag(RUNS_QUEUE),
        None => command.flags & (DENYOOM | REACHES) != 0,
    };
    request.command.is_some_and(may_add) && writes(server, state, request, args)
}

/// Rejects a request, closing the connection if it looks like HTTP.
fn refuse(state: &mut SessionState, args: &[&[u8]], text: Vec<u8>) -> Flow {
    // A malicious web page may make a browser send requests here. Close the connection before it sends more.
    if [&b"post"[..], b"host:"].iter().any(|word| args[0].eq_ignore_ascii_case(word)) {
        tracing::warn!(client = %state.client.id, "client speaks HTTP: connection closed");
        state.out.truncate(0);
        return Flow::Close;
    }
    state.refuse(text)
}

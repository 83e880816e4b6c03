//! Transactions: MULTI queues requests, EXEC executes them as one batch, and WATCH makes EXEC depend on unchanged keys.
//!
//! EXEC locks all keys, including watched ones, checks whether a watched key has changed, and writes everything at
//! once. Other clients see all of it or nothing, even after a crash. Session commands run in order among the others. As
//! in Redis, a command that fails does not undo the others. If the storage refuses the batch, the whole transaction
//! fails.
//!
//! Whether the commands may run is [decided once](super::pinned), under the locks. If one of them is interrupted all
//! the same, because its script is killed or the disk fills up, the transaction is discarded.
//!
//! If a queued script needs another key that is locked, the transaction is rolled back and retried with that lock. The
//! same happens if the memory pool is short, unless a session command has already had an effect.
//!
//! Source: `multi.c` of Redis 7.0, for the error texts.

use std::sync::Arc;
use std::time::Duration;

use super::observe::{self, Execution};
use super::pinned::Pinned;
use super::task::Task;
use super::{Command, Flow, SessionState, Wait};
use crate::Server;
use crate::clients::state_charge::{StateCharge, TOO_MUCH_STATE};
use crate::metrics::stats::Calls;
use crate::resume::format::{Properties, flag};
use crate::script::{Scripts, changes_data};
use crate::table::{Dispatch, Registered};
use crate::user::selector::Denial;
use aidb_env::hooks;
use aidb_env::planted;
use aidb_redis::command::db::Executed;
use aidb_redis::command::db::{Called, CommitFailure, Eviction, WatchFlag, WatchedKey, bytes_of};
use aidb_redis::command::model::failure::Stopped;
use aidb_redis::command::registry::tags::{FLUSHES_ALL, NO_LEASE, RESTARTABLE, RUNS_QUEUE, UNQUEUED, tagged};
use aidb_redis::command::registry::{
    ALLOW_BUSY, DENYOOM, FAST, Keys, LOADING, NO_MULTI, NOSCRIPT, REACHES, SKIP_SLOWLOG, STALE, TRANSACTIONS, WHOLE,
    WRITE,
};
use aidb_redis::command::request_memory::SMALL_BYTES_MAX;
use aidb_redis::command::slot::slot;
use aidb_redis::command::{Batch, Commit, Context, Failure, Plan};

const FLAGS: u32 = NOSCRIPT | LOADING | STALE | FAST | ALLOW_BUSY;
/// Memory overhead per queued request and per argument.
const QUEUED_REQUEST_BYTES: usize = 64;
const QUEUED_ARG_BYTES: usize = 32;
/// Memory overhead per watched key, whose name is held twice.
const WATCHED_KEY_BYTES: usize = 320;
/// The error reply when a request does not fit in the memory pool.
pub(crate) const LACKS_MEMORY: &str =
    "OOM not enough memory for this request: retry later, split it into smaller ones, or give the server more memory";

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    tagged(UNQUEUED | NO_LEASE, Command::new("multi", multi, "", Keys::NONE, FLAGS))
        .docs(TRANSACTIONS, "1.2.0", "O(1)", "Opens a transaction: later commands are queued until EXEC."),
    tagged(RUNS_QUEUE | UNQUEUED, Command::new("exec", exec, "", Keys::NONE, NOSCRIPT | LOADING | STALE | SKIP_SLOWLOG))
        .docs(TRANSACTIONS, "1.2.0", "Varies with the commands", "Runs the queued commands atomically."),
    tagged(UNQUEUED | NO_LEASE, Command::new("discard", discard, "", Keys::NONE, FLAGS))
        .docs(TRANSACTIONS, "2.0.0", "O(commands)", "Drops the queued commands and ends the transaction."),
    tagged(UNQUEUED, Command::new("watch", watch, "(key)+", Keys::ALL, FLAGS))
        .docs(TRANSACTIONS, "2.2.0", "O(keys)", "Makes the next EXEC fail if any of the given keys changes.")
        .key_flags(&["RO"]),
    tagged(NO_LEASE, Command::new("unwatch", unwatch, "", Keys::NONE, FLAGS))
        .docs(TRANSACTIONS, "2.2.0", "O(keys)", "Stops watching all keys."),
];

/// Requests queued for EXEC.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    requests: Vec<(&'static Registered, Vec<Vec<u8>>)>,
    /// Whether a request was rejected, which makes EXEC fail.
    broken: bool,
    /// Whether the requests were dropped for lack of memory. Later ones are not kept either.
    is_dropped: bool,
    bytes: usize,
}

/// The result of one request in a transaction, for statistics and monitors.
struct Trace {
    took: Duration,
    has_failed: bool,
    reply_bytes: usize,
    called: Vec<Called>,
}

impl Queue {
    /// Returns the memory used by the queued requests.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of queued requests.
    pub(crate) fn len(&self) -> usize {
        self.requests.len()
    }

    /// Lists the requests.
    pub(crate) fn requests(&self) -> impl Iterator<Item = (&'static Registered, Vec<&[u8]>)> {
        self.requests.iter().map(|(command, args)| (*command, args.iter().map(Vec::as_slice).collect()))
    }

    /// Returns true if a request changes data.
    pub(crate) fn changes_data(&self, scripts: &Scripts) -> bool {
        self.requests().any(|(command, args)| changes_data(scripts, command, &args))
    }
}

/// Keys that the next EXEC depends on.
#[derive(Debug, Default)]
pub(crate) struct Watching {
    watch: Arc<WatchFlag>,
    keys: Vec<WatchedKey>,
    /// The slot group that owns the keys.
    group: usize,
    /// Whether the keys were watched on a previous leader or were refused, in which case they count as changed.
    is_lost: bool,
    charge: StateCharge,
}

impl Watching {
    /// Returns the slot of the keys. In a cluster they all belong to one slot.
    pub(crate) fn slot(&self) -> Option<u16> {
        self.keys.first().map(|watched| slot(&watched.key))
    }
}

/// Queues or rejects a request. Returns false if it must run immediately instead.
pub(crate) fn queue(
    server: &Server,
    state: &mut SessionState,
    command: Result<&'static Registered, Vec<u8>>,
    args: &[&[u8]],
) -> bool {
    let context = state.context(server);
    let Some(queue) = &mut state.queue else { return false };
    match command {
        Ok(command) if command.has_tag(UNQUEUED) => return false,
        Ok(command) if command.has(NO_MULTI) => {
            queue.broken = true;
            state.out.error("ERR Command not allowed inside a transaction");
        }
        Ok(command)
            if server.backend.databases().lacks_replicas() && server.scripts.declares_writes(command.name, args) =>
        {
            queue.broken = true;
            state.out.error(Failure::LACKS_REPLICAS.text().as_bytes());
        }
        Ok(command) if server.memory.is_full_for(context, command, args) => {
            queue.broken = true;
            state.out.error(Failure::OUT_OF_MEMORY.text().as_bytes());
        }
        Ok(_) if queue.is_dropped => state.out.simple("QUEUED"),
        Ok(command) => {
            push(state, command, args);
            state.out.simple("QUEUED");
        }
        Err(text) => {
            queue.broken = true;
            state.out.error(text);
        }
    }
    true
}

/// Rejects a request for lack of memory. An open transaction fails with it and frees its queue.
pub(crate) fn reject_for_memory(server: &Server, state: &mut SessionState, command: Option<&Registered>) -> Flow {
    if let Some(queue) = &mut state.queue {
        *queue = Queue { broken: true, is_dropped: true, ..Queue::default() };
        if command.is_some_and(|command| command.has_tag(RUNS_QUEUE)) {
            abandon(server, state);
            return abort(state, LACKS_MEMORY.as_bytes());
        }
    }
    state.refuse(LACKS_MEMORY)
}

/// Adds a request to the open transaction.
#[inline]
fn push(state: &mut SessionState, command: &'static Registered, args: &[&[u8]]) {
    let Some(queue) = &mut state.queue else { return };
    queue.bytes += QUEUED_REQUEST_BYTES + args.len() * QUEUED_ARG_BYTES + bytes_of(args) as usize;
    queue.requests.push((command, args.iter().map(|arg| arg.to_vec()).collect()));
    if let Some(resumable) = &mut state.resumable {
        resumable.note_queued(args);
    }
}

/// Adds the transaction's flags to a session's saved state.
pub(super) fn save(state: &SessionState, saved: &mut Properties) {
    saved.set(flag::IN_MULTI, state.queue.is_some());
    saved.set(flag::MULTI_BROKEN, state.queue.as_ref().is_some_and(|queue| queue.broken));
    saved.set(flag::WATCHES, state.watching.is_lost || !state.watching.keys.is_empty());
}

/// Restores a resumed session's transaction. Returns false if this node does not know a queued command.
pub(super) fn restore(state: &mut SessionState, saved: &Properties, queued: &[Vec<Vec<u8>>]) -> bool {
    state.watching.is_lost = saved.has(flag::WATCHES);
    state.queue =
        saved.has(flag::IN_MULTI).then(|| Queue { broken: saved.has(flag::MULTI_BROKEN), ..Queue::default() });
    for args in queued {
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let Some(Ok(command)) = super::COMMANDS.get(args[0]).map(|command| command.called(&args)) else { return false };
        push(state, command, &args);
    }
    true
}

fn multi(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    if state.queue.is_some() {
        return state.refuse("ERR MULTI calls can not be nested");
    }
    state.queue = Some(Queue::default());
    state.ok()
}

fn discard(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    if state.queue.take().is_none() {
        return state.refuse("ERR DISCARD without MULTI");
    }
    forget(server, state);
    state.ok()
}

fn watch(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if state.queue.is_some() {
        return state.refuse("ERR WATCH inside MULTI is not allowed");
    }
    let databases = &server.backend.groups()[state.group];
    let mut plan = Plan::new();
    for key in &args[1..] {
        plan.add_key(key);
    }

    let mut batch = match state.waited.turn.hold(databases, &mut plan) {
        Ok(held) => databases.begin_with(held, &mut plan, state.context(server)),
        Err(why) => return state.locked_out(why),
    };
    for key in &args[1..] {
        let watching = &mut state.watching;
        if watching.keys.iter().any(|watched| watched.db == state.db && watched.key == *key) {
            continue;
        }

        let bytes = 2 * key.len() + WATCHED_KEY_BYTES;
        if !watching.charge.admits(&state.client, bytes) {
            // A pipelined `EXEC` must not succeed without this key.
            watching.is_lost = true;
            return state.refuse(TOO_MUCH_STATE);
        }
        watching.charge.grow(&state.client, bytes);
        watching.group = state.group;
        match batch.watch(state.db, key, &watching.watch) {
            Ok(watched) => {
                watching.keys.push(watched);
                let count = watching.keys.len();
                state.client.notes(|notes| notes.watched = count);
            }
            Err(error) => return state.refuse(Failure::Store(error).text().as_bytes()),
        }
    }
    state.ok()
}

/// Discards the queued commands and the watched keys.
pub(crate) fn abandon(server: &Server, state: &mut SessionState) {
    state.queue = None;
    forget(server, state);
}

fn unwatch(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    forget(server, state);
    state.ok()
}

/// Unwatches all of a session's keys.
pub(crate) fn forget(server: &Server, state: &mut SessionState) {
    let Watching { watch, keys, group, .. } = std::mem::take(&mut state.watching);
    if !keys.is_empty() {
        state.client.notes(|notes| notes.watched = 0);
        server.backend.groups()[group].unwatch(&keys, &watch);
    }
}

fn exec(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let Some(queue) = state.queue.take() else { return state.refuse("ERR EXEC without MULTI") };
    if queue.broken {
        forget(server, state);
        return state.refuse("EXECABORT Transaction discarded because of previous errors.");
    }
    let flow = execute(server, state, &queue);
    match flow {
        Flow::Wait(Wait::Locks | Wait::Memory(_) | Wait::Election(_)) => state.queue = Some(queue),
        _ => forget(server, state),
    }
    flow
}

fn may_reach(requests: &[(&'static Registered, Vec<&[u8]>)]) -> bool {
    requests.iter().any(|(command, _)| command.has(REACHES))
}

/// Adds the locks that a transaction needs.
fn add_locks(plan: &mut Plan, state: &SessionState, requests: &[(&'static Registered, Vec<&[u8]>)]) {
    plan.add_watched(&state.watching.keys);
    let may_start_again = may_reach(requests);
    for (command, args) in requests {
        let needs_all = match command.run {
            Dispatch::Data(_) => {
                plan.add(command, args);
                command.has(WHOLE)
            }
            Dispatch::Session(_) => may_start_again && !command.has_tag(RESTARTABLE),
        };
        planted!("cmd_listing_unlocked" => let needs_all = false);
        if needs_all {
            plan.add_all();
        }
    }
}

fn abort(state: &mut SessionState, reason: &[u8]) -> Flow {
    state.refuse([b"EXECABORT Transaction discarded because of: ", reason].concat())
}

fn execute(server: &Server, state: &mut SessionState, queue: &Queue) -> Flow {
    let requests: Vec<_> = queue.requests().collect();
    let footprint = server.footprint();
    let memory = state.client.memory();
    let needed = requests.iter().map(|(command, args)| footprint.of(command, args) + size_of::<Trace>()).sum();
    if needed > SMALL_BYTES_MAX && !memory.try_reserve(needed) {
        return Flow::Wait(Stopped::Memory { needed }.into());
    }

    let mut plan = Plan::charged_to(memory.clone(), footprint.copies);
    plan.note_reads(state.tracks.notes_reads());
    plan.set_no_touch(state.no_touch);
    add_locks(&mut plan, state, &requests);

    let context = state.context(server);
    let room = server.memory.evict_before(context, requests.iter().map(|(command, args)| (&***command, &args[..])));
    if room.locks_all {
        plan.add_all();
    }

    let flow = loop {
        let attempted = attempt(server, state, &requests, &mut plan, context, room.made);
        state.messages = None;
        state.pinned = None;
        match attempted {
            Ok(flow) => break flow,
            Err(Stopped::Locks) => plan.widen(),
            Err(stopped) => return Flow::Wait(stopped.into()),
        }
    };

    server.memory.evict_after(context, room);
    let flushes = requests.iter().any(|(command, _)| command.has_tag(FLUSHES_ALL));
    if flow == Flow::Continue && server.saves.has_to_save(&plan, flushes) {
        Flow::Wait(Wait::Task(Task::Emptied))
    } else {
        flow
    }
}

/// Returns the reason to discard a transaction whose `batch` has just begun. The server's state may have changed since
/// the commands were queued.
fn rejection(
    server: &Server,
    batch: &Batch<'_>,
    requests: &[(&'static Registered, Vec<&[u8]>)],
    stale_refusal: Option<&'static [u8]>,
    eviction: Eviction,
) -> Option<Vec<u8>> {
    let text = |failure: Failure| Some(failure.text().as_bytes().to_vec());
    if let Some(refusal) = batch.write_refusal()
        && requests
            .iter()
            .any(|(command, args)| command.has(WRITE) || server.scripts.declares_writes(command.name, args))
    {
        return text(refusal);
    }
    if let Some(refusal) = stale_refusal
        && requests.iter().any(|(command, _)| !command.has(STALE))
    {
        return Some(refusal.to_vec());
    }

    let adds_data = || requests.iter().any(|(command, _)| command.has(DENYOOM));
    if let Some(refusal) = batch.space_refusal()
        && adds_data()
    {
        return text(refusal);
    }
    if eviction == Eviction::Nothing && adds_data() {
        return text(Failure::OUT_OF_MEMORY);
    }
    None
}

/// Executes the requests of a transaction. Fails, with nothing changed, if one of them needs more locks or memory.
fn attempt(
    server: &Server,
    state: &mut SessionState,
    requests: &[(&'static Registered, Vec<&[u8]>)],
    plan: &mut Plan,
    context: Context,
    eviction: Eviction,
) -> Result<Flow, Stopped> {
    let databases = &server.backend.groups()[state.group];
    let held = match state.waited.turn.hold(databases, plan) {
        Ok(held) => held,
        Err(why) => return Ok(state.locked_out(why)),
    };

    // Session commands take effect immediately, whereas data commands take effect on commit.
    let has_session_commands = requests.iter().any(|(command, _)| matches!(command.run, Dispatch::Session(_)));
    if has_session_commands && !state.client.begin_effects() {
        return Ok(Flow::Close);
    }

    if !state.refresh_permissions() {
        // The user was deleted.
        return Ok(Flow::Close);
    }
    plan.guard(state.principal.clone());

    state.gather();
    let mut batch = databases.begin_with(held, plan, context);
    let stale_refusal = server.replication.stale_refusal();
    if let Some(reason) = rejection(server, &batch, requests, stale_refusal, eviction) {
        return Ok(abort(state, &reason));
    }

    batch.read_clock(may_reach(requests), &|| server.now_us());
    // Memory for the whole transaction was checked before, so do not stop halfway.
    batch.admit_all();
    batch.begin_transaction();
    // If the session's term has ended, the confirmation fails and the next leader runs the transaction.
    let is_deposed = state
        .resumable
        .as_ref()
        .is_some_and(|resumable| resumable.journal.attachment.opening != databases.openings() && !requests.is_empty());
    if is_deposed || state.watching.is_lost || !batch.unchanged(&state.watching.keys, &state.watching.watch) {
        state.out.null_array();
        return Ok(Flow::Continue);
    }

    state.pinned = Pinned::take(server, requests, stale_refusal);
    if let Some(scripts) = state.pinned.as_ref().and_then(|pinned| pinned.scripts.clone()) {
        batch.pin(scripts);
    }

    batch.warm(state.db);
    let db = state.db;
    let mut flow = Flow::Continue;
    state.out.array(requests.len());
    state.messages = Some(Vec::new());
    let mut traces = Vec::with_capacity(requests.len());

    for (command, args) in requests {
        let errors = state.out.errors();
        let began = server.env.now();
        let start = state.out.len();
        if matches!(command.run, Dispatch::Session(_)) && !command.has_tag(RESTARTABLE) {
            batch.force_memory();
        }
        match command.run {
            _ if is_refused(state, command, args) => {}
            Dispatch::Data(run) => {
                if let Executed::Stopped(stopped) = batch.execute(state.db, run, command, args, &mut state.out) {
                    state.out.truncate(state.reply_at);
                    hooks::reached("server.transaction_repeated");
                    state.db = db;
                    return Err(stopped);
                }
            }
            Dispatch::Session(handler) => {
                match super::COMMANDS.run(handler, server, state, args) {
                    Flow::Continue => {}
                    Flow::Wait(Wait::Sleep(pause)) => server.env.sleep(pause),
                    other => flow = other,
                }
                // The command may have logged in, or changed the client's own user.
                batch.set_rights(state.principal.clone());
                if let Some(pinned) = &mut state.pinned {
                    pinned.note_command(command);
                }
            }
        }

        let interruption = batch.interruption();
        planted!("server_interrupted_exec_commits" => let interruption = None::<&str>);
        if let Some(reason) = interruption {
            state.out.truncate(state.reply_at);
            state.db = db;
            abort(state, reason.as_bytes());
            return Ok(flow);
        }

        for message in state.messages.iter_mut().flat_map(std::mem::take) {
            batch.publish(message.into());
        }
        traces.push(Trace {
            took: server.env.now().since(began),
            has_failed: state.out.errors() > errors,
            reply_bytes: state.out.len().saturating_sub(start),
            called: batch.take_called(),
        });
    }

    if !has_session_commands && !state.client.begin_effects() {
        state.out.truncate(state.reply_at);
        return Ok(Flow::Close);
    }

    note(server, state, requests, &traces);
    // Refresh the clock so that blocked clients are not served from keys that have since expired.
    batch.read_clock(false, &|| server.now_us());
    batch.serve(0);
    server.tracking.read(state.client.id, batch.take_reads());
    let reads_all = || requests.iter().any(|(command, _)| command.has(WHOLE));
    let depends_on_sync = batch.ran_write_command() || batch.has_read_unsynced(reads_all);

    // A transaction without data commands can run on any node, including one that never leads `state.group`.
    let has_group = !server.is_sharded()
        || !state.watching.keys.is_empty()
        || requests.iter().any(|(command, _)| matches!(command.run, Dispatch::Data(_)));
    planted!("cluster_messages_await_other_group" => let has_group = true);
    if state.resumable.is_some() {
        state.add_transaction_receipt(&mut batch);
    }
    let committed = batch.commit_and_notify(|plan| match has_group {
        true => server.publisher.announce(state.group, plan, state.client.id),
        false => server.publisher.announce_without_group(plan, state.client.id),
    });
    conclude(server, state, committed, depends_on_sync);
    Ok(flow)
}

/// Records a transaction's write, or replaces its reply with an error if the write failed.
fn conclude(
    server: &Server,
    state: &mut SessionState,
    committed: Result<Commit, CommitFailure>,
    depends_on_sync: bool,
) {
    if let Some(resumable) = &mut state.resumable {
        resumable.end_batch(server, committed.as_ref().is_ok_and(|commit| commit.position.is_some()));
    }
    match committed {
        Ok(commit) => {
            state.syncs |= depends_on_sync && server.awaits_syncs();
            if commit.position.is_some() {
                state.wrote = true;
                server.backend.write_succeeded();
            }
        }
        Err(failure) => {
            server.backend.write_failed(failure.error());
            state.out.truncate(state.reply_at);
            state.out.error(failure.to_string());
        }
    }
}

/// Checks a queued command against the permissions that the transaction has started with. If they do not allow it,
/// writes the error reply and returns true.
fn is_refused(state: &mut SessionState, command: &Registered, args: &[&[u8]]) -> bool {
    let checked = state.principal.check(command, args);
    planted!("acl_revoked_in_exec" => let checked = state.principal.check_now(command, args));
    let Err(denial) = checked else { return false };
    planted!("acl_exec_free" => return false);
    state.principal.begin_command("exec");
    state.principal.note(denial, "multi", command, args);
    state.out.error(refusal(denial));
    true
}

/// Returns the reply for a queued command that the client may no longer send.
fn refusal(denial: Denial) -> String {
    let reason = match denial {
        Denial::Command => "no permission to execute the command or subcommand",
        Denial::Key(_) => "no permission to touch the specified keys",
        Denial::Channel(_) => "no permission to access one of the channels used as arguments to the command",
    };
    format!(
        "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This command is no \
         longer allowed for the following reason: {reason}"
    )
}

/// Counts the commands of a transaction, and reports them to `MONITOR` and `SLOWLOG`.
fn note(server: &Server, state: &mut SessionState, requests: &[(&'static Registered, Vec<&[u8]>)], traces: &[Trace]) {
    // Each entry holds a histogram, so keep one per command name.
    let mut calls: Vec<(&'static str, Calls)> = Vec::new();
    for (&(command, ref args), &Trace { took, has_failed, reply_bytes, ref called }) in requests.iter().zip(traces) {
        let at = calls.iter().position(|(name, _)| *name == command.name).unwrap_or_else(|| {
            calls.push((command.name, Calls::default()));
            calls.len() - 1
        });
        calls[at].1.count(has_failed, took, server.stats.histograms());
        observe::executed(server, state, &Execution { command, args, took, reply_bytes, called, waits: false });
    }
    server.stats.count(state.client.id, &calls, Vec::new());
}

/// Looks up a request's command. Returns the error reply on failure.
pub(crate) fn find(server: &Server, args: &[&[u8]]) -> Result<&'static Registered, Vec<u8>> {
    match server.names.get(args[0]) {
        Some(command) => command.called(args),
        None => Err(SessionState::unknown_command(args)),
    }
}

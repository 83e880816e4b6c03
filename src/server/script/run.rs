//! The commands that run scripts, and `redis.call`, which runs commands for scripts.
//!
//! **Invariants:** a failed call rolls back only that call, while a failed script is rolled back entirely. `pcall`
//! cannot catch an abort caused by a locked key or `SCRIPT KILL`. **Checked by** `a_script_is_all_or_nothing` and
//! `a_script_that_runs_for_ever_is_ended`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mlua::{Function, Value};

use super::body::Body;
use super::heap::ScriptHeap;
use super::host::{CallError, Given, Host, Invocation, Words};
use super::snapshot::ScriptSnapshot;
use super::vm::{Control, End, ScriptLine, Vm, text_of};
use super::{GuestCall, Running, Scripts, has_side_effects, sha1};
use crate::table::{Dispatch, HandlerId, Registered};
use aidb_consensus::runtime::Runtime;
use aidb_env::planted;
use aidb_env::{Env, Mono};
use aidb_redis::command;
use aidb_redis::command::db::{Called, Ctx, bytes_of};
use aidb_redis::command::model::failure::Stopped;
use aidb_redis::command::registry::tags::{PUBLISHES, READS_CLOCK};
use aidb_redis::command::registry::{
    BLOCKING, Keys, NO_MANDATORY_KEYS, NOSCRIPT, REACHES, READONLY, SCRIPTING, SKIP_MONITOR, STALE, WRITE,
};
use aidb_redis::command::request_memory::SMALL_BYTES_MAX;
use aidb_redis::command::{Failure, Outcome, refusals, registry};
use aidb_redis::resp::{Encoder, Protocol};

type Command = registry::Command<command::CommandFn>;

const FLAGS: u32 = NOSCRIPT | STALE | SKIP_MONITOR | NO_MANDATORY_KEYS | REACHES;
const KEYS: Keys = Keys::Counted(2);

#[rustfmt::skip]
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("eval", |ctx, args, out| eval(ctx, args, out, false), "script numkeys [key]+ [arg]+", KEYS, FLAGS)
        .docs(SCRIPTING, "2.6.0", "Varies with the script", "Runs a Lua script.").key_flags(&["RW access update"]),
    Command::new("evalsha", |ctx, args, out| evalsha(ctx, args, out, false), "sha1 numkeys [key]+ [arg]+", KEYS, FLAGS)
        .docs(SCRIPTING, "2.6.0", "Varies with the script", "Runs the cached script with a SHA-1 digest.")
        .key_flags(&["RW access update"]),
    Command::new("eval_ro", |ctx, args, out| eval(ctx, args, out, true), "script numkeys [key]+ [arg]+", KEYS, FLAGS | READONLY)
        .docs(SCRIPTING, "7.0.0", "Varies with the script",
            "Runs a Lua script that may not write.").key_flags(&["RO access"]),
    Command::new("evalsha_ro", |ctx, args, out| evalsha(ctx, args, out, true), "sha1 numkeys [key]+ [arg]+", KEYS, FLAGS | READONLY)
        .docs(SCRIPTING, "7.0.0", "Varies with the script", "Runs a cached script that may not write.")
        .key_flags(&["RO access"]),
    Command::new("fcall", |ctx, args, out| fcall(ctx, args, out, false), "function numkeys [key]+ [arg]+", KEYS, FLAGS)
        .docs(SCRIPTING, "7.0.0", "Varies with the function",
            "Calls a function of a loaded library.").key_flags(&["RW access update"]),
    Command::new("fcall_ro", |ctx, args, out| fcall(ctx, args, out, true), "function numkeys [key]+ [arg]+", KEYS, FLAGS | READONLY)
        .docs(SCRIPTING, "7.0.0", "Varies with the function", "Calls a function that may not write.")
        .key_flags(&["RO access"]),
];

/// How long a script runs before it moves other sessions to another thread and becomes killable.
const LONG_RUNNING_AFTER: Duration = Duration::from_millis(10);
/// After this time a script's memory is charged to the pool. A shorter one cannot allocate much.
const CHARGED_AFTER: Duration = Duration::from_millis(1);
/// After this time a script gives way to a leader change, which holds up all clients, and runs again on the next leader.
const GIVES_WAY_AFTER: Duration = Duration::from_millis(100);
const NOT_ALLOWED: &str = refusals::NOT_IN_SCRIPT.0;
const WRITES: &str = refusals::WRITE_IN_READ_ONLY_SCRIPT.0;
const NO_MEMORY: Failure =
    Failure::Text("OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'");
const MAY_WRITE: Failure = Failure::Text("ERR Can not execute a script with write flag using *_ro command.");

fn eval(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder, reads: bool) -> Outcome {
    let scripts = attached(ctx);
    let known = scripts.bodies.lock().get(sha1::hex(args[1]).as_bytes());
    let body = match known {
        Some(body) => body,
        None => Arc::new(Body::parse(args[1]).map_err(message)?),
    };
    run_body(ctx, &body, args, out, reads, true)
}

fn evalsha(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder, reads: bool) -> Outcome {
    let known = match ScriptSnapshot::of(ctx) {
        Some(snapshot) => snapshot.body(args[1]),
        None => attached(ctx).bodies.lock().get(args[1]),
    };
    let body = known.ok_or(Failure::Text("NOSCRIPT No matching script. Please use EVAL."))?;
    run_body(ctx, &body, args, out, reads, false)
}

fn run_body(
    ctx: &mut Ctx<'_>,
    body: &Arc<Body>,
    args: &[&[u8]],
    out: &mut Encoder,
    reads: bool,
    caches: bool,
) -> Outcome {
    let scripts = attached(ctx);
    let given = split(args, Failure::NOT_INTEGER)?;
    if reads && body.writes == Some(true) {
        return Err(MAY_WRITE);
    }
    if let Some(writes) = body.writes {
        check_replicas(ctx, writes)?;
        check_memory(ctx, body.allows_oom || !writes)?;
    }

    let mut vm = scripts.vm().map_err(broken)?;
    let compiled = scripts.compile(&mut vm, body);
    let function = match compiled {
        Ok(function) => function,
        Err(why) => {
            scripts.keep(vm);
            return Err(Failure::Message(format!("ERR Error compiling script (new function): {why}")));
        }
    };

    if caches {
        scripts.cache(body, false);
        if let Some(snapshot) = ScriptSnapshot::of(ctx) {
            snapshot.add(body);
        }
    }
    let reads = reads || body.writes == Some(false);
    run(ctx, scripts, vm, &Task { function, name: &body.digest, args, given, reads, named: false }, out)
}

fn fcall(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder, reads: bool) -> Outcome {
    let scripts = attached(ctx);
    let libraries = ScriptSnapshot::of(ctx).map_or_else(|| scripts.libraries(), |snapshot| snapshot.libraries());
    let (library, found) = libraries.function(args[1]).ok_or(Failure::Text(refusals::NO_FUNCTION.0))?;
    let given = split(args, Failure::Text("ERR Bad number of keys provided"))?;
    if reads && found.writes {
        return Err(MAY_WRITE);
    }

    check_replicas(ctx, found.writes)?;
    check_memory(ctx, !found.writes || found.flags.contains(&"allow-oom"))?;
    let mut vm = scripts.vm().map_err(broken)?;
    let function = library.load_into(&mut vm, &found.name).map_err(message)?;
    let name = String::from_utf8_lossy(&found.name);
    run(ctx, scripts, vm, &Task { function, name: &name, args, given, reads: !found.writes, named: true }, out)
}

/// Rejects a script that declares writes if too few replicas would receive them.
fn check_replicas(ctx: &Ctx<'_>, writes: bool) -> Result<(), Failure> {
    if writes && ctx.lacks_replicas() { Err(Failure::LACKS_REPLICAS) } else { Ok(()) }
}

/// Rejects a script when the server is out of memory, unless its flags allow it to run.
fn check_memory(ctx: &mut Ctx<'_>, allows_oom: bool) -> Result<(), Failure> {
    if !allows_oom && ctx.is_out_of_memory() {
        return Err(NO_MEMORY);
    }
    ctx.admit_all();
    Ok(())
}

/// Returns the scripts that the server has attached to its databases.
fn attached<'c>(ctx: &Ctx<'c>) -> &'c Scripts {
    ctx.attached().expect("the server attaches its scripts before it serves")
}

fn message(text: Vec<u8>) -> Failure {
    Failure::Message(String::from_utf8_lossy(&text).into_owned())
}

fn broken(error: mlua::Error) -> Failure {
    Failure::Message(format!("ERR no Lua state for the script: {error}"))
}

/// Splits the arguments into keys and others.
fn split<'a>(args: &'a [&'a [u8]], no_number: Failure) -> Result<Given<'a>, Failure> {
    let count = std::str::from_utf8(args[2]).ok().and_then(|text| text.parse::<i64>().ok()).ok_or(no_number)?;
    let Ok(count) = usize::try_from(count) else {
        return Err(Failure::Text("ERR Number of keys can't be negative"));
    };
    let rest = &args[3..];
    rest.split_at_checked(count).ok_or(Failure::Text("ERR Number of keys can't be greater than number of args"))
}

/// A script or function, with its arguments.
struct Task<'a> {
    function: Function,
    name: &'a str,
    args: &'a [&'a [u8]],
    given: Given<'a>,
    reads: bool,
    named: bool,
}

/// Lists a long-running script in [`Scripts`] until dropped.
struct RunningGuard<'s>(&'s Scripts, Arc<Running>);

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        self.0.running.lock().retain(|run| !Arc::ptr_eq(run, &self.1));
    }
}

impl<'s> RunningGuard<'s> {
    fn new(scripts: &'s Scripts, control: &Arc<Control>, task: &Task<'_>) -> RunningGuard<'s> {
        let run = Arc::new(Running {
            name: task.name.to_owned(),
            request: task.args.iter().map(|arg| arg.to_vec()).collect(),
            is_function: task.named,
            since: control.began(),
            control: control.clone(),
        });
        scripts.running.lock().push(run.clone());
        RunningGuard(scripts, run)
    }
}

fn run(ctx: &mut Ctx<'_>, scripts: &Scripts, vm: Vm, task: &Task<'_>, out: &mut Encoder) -> Outcome {
    let undo_point = ctx.mark();
    let db = ctx.db();
    vm.begin(ctx.random(), None);
    let start = out.len();
    let control = &vm.control;

    // A script in the replication stream runs at time 0, and must be applied even if the link has gone down since.
    let stale_refusal = match (ScriptSnapshot::of(ctx), scripts.sessions()) {
        (Some(snapshot), _) => snapshot.stale_refusal,
        (None, Some(sessions)) if ctx.now_ms != 0 => sessions.stale_refusal(),
        _ => None,
    };
    let heap = ScriptHeap::begin(ctx, &vm);
    let mut calls = Calls {
        ctx,
        scripts,
        vm: &vm,
        heap,
        control,
        task,
        stale_refusal,
        listed: None,
        yields_after: LONG_RUNNING_AFTER,
        end: None,
    };
    let ran = vm.run(&task.function, Invocation::new(&mut calls, control, task.given, out), task.named);
    let Calls { ctx, end, listed, heap, .. } = calls;
    drop(listed);
    // A starved heap has the last word, because it knows how much the next attempt needs.
    let end = heap.end(ctx, &vm).err().or(end);
    ctx.select(db);
    let outcome = match (end, control.why()) {
        (None, End::No) => finish(scripts, vm, task, ran),
        (None, _) => {
            let text = refusals::SCRIPT_KILLED.0;
            ctx.interrupt(text);
            Err(failed(task.name, text.to_owned(), control.location()))
        }
        (Some(end), _) => {
            drop(ran);
            // The script will be retried. Discard the state after a function, which may have changed library variables.
            let lacks_memory = matches!(end.stopped(), Some(Stopped::Memory { .. }));
            if !task.named && !lacks_memory && vm.reset_hook().is_ok() {
                scripts.keep(vm);
            }
            Err(end)
        }
    };

    outcome.inspect_err(|_| {
        out.truncate(start);
        ctx.undo_to(undo_point);
    })
}

/// Returns the outcome of a script that was not aborted.
fn finish(scripts: &Scripts, vm: Vm, task: &Task<'_>, ran: mlua::Result<Option<Value>>) -> Outcome {
    let reported = |error: mlua::Error| {
        let (text, _) = text_of(&error);
        failed(task.name, format!("ERR {}", String::from_utf8_lossy(&text)), None)
    };
    let failure = ran.and_then(|error| error.map(|error| problem(task.name, &error)).transpose()).map_err(reported)?;
    scripts.keep(vm);
    failure.map_or(Ok(()), Err)
}

/// Converts the error table that `locate` has created.
fn problem(name: &str, value: &Value) -> mlua::Result<Failure> {
    let table = match value {
        Value::Table(table) => table,
        // Lua ran out of memory, so the position is unknown.
        Value::String(text) => return Ok(failed(name, format!("ERR {}", text.to_string_lossy()), None)),
        _ => return Ok(failed(name, "ERR error in error handling".to_owned(), None)),
    };
    let text: mlua::LuaString = table.raw_get("err")?;
    let source: Option<String> = table.raw_get("source")?;
    let line: Option<usize> = table.raw_get("line")?;
    let text = text.to_string_lossy();
    Ok(failed(name, text.strip_prefix('-').unwrap_or(&text).to_owned(), source.zip(line)))
}

fn failed(name: &str, text: String, location: Option<ScriptLine>) -> Failure {
    let place = match location {
        Some((source, line)) => format!("{name}, on {source}:{line}."),
        None => name.to_owned(),
    };
    Failure::Message(refusals::RAISED_BY_SCRIPT.fill(&[&text, &place]))
}

/// The state behind `redis.call` while a script runs.
struct Calls<'a, 'c, 's, 'v> {
    ctx: &'a mut Ctx<'c>,
    scripts: &'s Scripts,
    vm: &'v Vm,
    heap: ScriptHeap,
    control: &'v Arc<Control>,
    task: &'v Task<'v>,
    /// The error for commands that need data, if this replica must not serve it.
    stale_refusal: Option<&'static [u8]>,
    listed: Option<RunningGuard<'s>>,
    /// The elapsed time at which the script next moves other sessions off its thread.
    yields_after: Duration,
    /// Set when a call fails in a way that must abort the script.
    end: Option<Failure>,
}

impl Host for Calls<'_, '_, '_, '_> {
    fn call(&mut self, words: Words<'_, '_>, out: &mut Encoder) -> Result<(), CallError> {
        let began = Env::current().now();
        self.note_time(began);
        self.ctx.compact_undo();
        if self.end.is_some() || self.control.is_over(began) {
            return Err(CallError::Ended);
        }

        out.protocol = if self.control.resp3.load(Ordering::Relaxed) { Protocol::Resp3 } else { Protocol::Resp2 };
        match (words.map_err(Vec::from).and_then(|args| self.execute(args, began, out)), out.bytes()) {
            (Ok(()), [b'-', text @ ..]) => Err(CallError::Reply(text.trim_ascii_end().to_vec())),
            (Ok(()), []) => Err(CallError::Reply(NOT_ALLOWED.into())),
            (Err(_), _) if self.end.is_some() => Err(CallError::Ended),
            (outcome, _) => outcome.map_err(CallError::Reply),
        }
    }

    fn reserve_reply(&mut self, bytes: usize) -> bool {
        let now = Env::current().now();
        self.note_time(now);
        if self.control.is_over(now) {
            return false;
        }

        if self.end.is_none() {
            self.end = self.heap.charge(self.ctx, self.vm).err();
        }
        if self.end.is_none() {
            // The reservation stays, but the count must not, because the finished command counts its reply.
            let reserved = self.ctx.reserve_script_memory(0, bytes);
            self.end = reserved.and(self.ctx.reserve_script_memory(bytes, 0)).err();
        }
        self.end.is_none()
    }

    fn note_time(&mut self, now: Mono) {
        let time = now.since(self.control.began());
        if time >= CHARGED_AFTER
            && let Err(failure) = self.heap.charge(self.ctx, self.vm)
        {
            self.abort(failure);
        }
        if time >= GIVES_WAY_AFTER && self.must_give_way() {
            self.abort(Stopped::Leadership.into_error().into());
        }
        if time >= self.yields_after {
            self.list();
            // Repeat with backoff, because the runtime may not have had a spare thread.
            Runtime::yield_thread();
            self.yields_after = 2 * time;
        }
    }

    fn check(&mut self, words: Words<'_, '_>, out: &mut Encoder) -> Result<(), CallError> {
        let refuse = |text: &str| Err(CallError::Reply(text.into()));
        let Ok(args) = words else {
            return refuse("ERR Please specify at least one argument for this redis.acl_check_cmd() call");
        };
        let command = self.scripts.names.table.get(args[0]).and_then(|command| match args.get(1) {
            Some(name) if !command.subcommands.is_empty() => command.subcommand(name),
            _ => Some(command),
        });
        let Some(command) = command else { return refuse("ERR Invalid command passed to redis.acl_check_cmd()") };
        out.protocol = Protocol::Resp3;
        out.boolean(self.ctx.rights().is_none_or(|rights| rights.permits(command, args)));
        Ok(())
    }
}

impl Calls<'_, '_, '_, '_> {
    fn abort(&mut self, failure: Failure) {
        self.end = Some(failure);
        self.control.end(End::Killed);
    }

    fn must_give_way(&self) -> bool {
        let is_repeatable = self.ctx.rights().is_some() && self.ctx.request_memory().is_some();
        is_repeatable
            && self.control.why() == End::No
            && self
                .scripts
                .sessions()
                .is_some_and(|sessions| sessions.is_stepping_down(self.task.given.0.first().copied()))
    }

    /// Lists the script as long-running, which copies its request.
    fn list(&mut self) {
        if self.listed.is_none() {
            match self.heap.hold(self.ctx, bytes_of(self.task.args) as usize) {
                Ok(()) => self.listed = Some(RunningGuard::new(self.scripts, self.control, self.task)),
                Err(failure) => self.abort(failure),
            }
        }
    }

    fn execute(&mut self, args: &mut [&[u8]], began: Mono, out: &mut Encoder) -> Result<(), Vec<u8>> {
        let unknown = || b"ERR Unknown Redis command called from script".to_vec();
        let found = self.scripts.names.find(args).ok_or_else(unknown)?;
        let command = found.called(args).map_err(|_| match args.get(1) {
            Some(name) if !found.subcommands.is_empty() && found.subcommand(name).is_none() => unknown(),
            _ => b"ERR Wrong number of args calling Redis command from script".to_vec(),
        })?;
        if command.has(NOSCRIPT) && !command.has(BLOCKING) {
            return Err(NOT_ALLOWED.into());
        }

        let rights = self.ctx.rights();
        planted!("acl_script_free" => let rights = None);
        if let Some(rights) = rights {
            rights.check_call(command, args)?;
        }
        if self.task.reads && (command.has(WRITE) || has_side_effects(command)) {
            return Err(WRITES.into());
        }
        if let Some(refusal) = self.stale_refusal
            && !command.has(STALE)
        {
            return Err(refusal.to_vec());
        }

        // A write copies its arguments before it settles its memory, and again if it is propagated.
        let copies = 2 + usize::from(self.ctx.is_logged());
        let copied_bytes = if command.has(WRITE) { copies * bytes_of(args) as usize } else { 0 };
        if copied_bytes > SMALL_BYTES_MAX && !self.reserve_reply(copied_bytes) {
            return Err(Vec::new());
        }
        // The batch keeps a message, and the publisher copies it.
        if command.has_tag(PUBLISHES) && !self.hold_copies(args, copies) {
            return Err(Vec::new());
        }

        let db = self.ctx.db();
        let result = self.carry_out(command, args, out);
        self.observe(command, args, db, Env::current().now().since(began));
        result
    }

    /// Reserves `copies` of a call that are kept until the batch commits. Returns false if the script has to end.
    fn hold_copies(&mut self, args: &[&[u8]], copies: usize) -> bool {
        const ARG_BYTES: usize = 32;
        if self.end.is_none() {
            self.end = self.heap.hold(self.ctx, copies * (bytes_of(args) as usize + args.len() * ARG_BYTES)).err();
        }
        self.end.is_none()
    }

    /// Records a call if `MONITOR` or `SLOWLOG` needs it.
    fn observe(&mut self, command: &Registered, args: &[&[u8]], db: usize, took: Duration) {
        if self.scripts.sessions().is_some_and(|sessions| sessions.is_observed(command, took))
            && self.hold_copies(args, 1)
        {
            let args = args.iter().map(|arg| arg.to_vec()).collect();
            self.ctx.note_call(Called { db, command: command.name, args, took });
        }
    }

    fn carry_out(&mut self, command: &'static Registered, args: &[&[u8]], out: &mut Encoder) -> Result<(), Vec<u8>> {
        match command.run {
            Dispatch::Data(run) => self.ctx.call(run, command, args, out).map_err(|failure| {
                let text = failure.text().as_bytes().to_vec();
                if failure.stopped().is_some() {
                    self.end = Some(failure);
                }
                text
            }),
            Dispatch::Session(_) if command.has_tag(READS_CLOCK) => {
                // All calls of a script see the same time, which also decides which keys have expired.
                out.array(2);
                out.bulk((self.ctx.now_us() / 1_000_000).to_string().as_bytes());
                out.bulk((self.ctx.now_us() % 1_000_000).to_string().as_bytes());
                Ok(())
            }
            Dispatch::Session(handler) => self.call_session_command(command, handler, args, out),
        }
    }

    /// Runs a session command.
    fn call_session_command(
        &mut self,
        command: &Registered,
        handler: HandlerId,
        args: &[&[u8]],
        out: &mut Encoder,
    ) -> Result<(), Vec<u8>> {
        let ends = || format!("ERR {} is not available during shutdown", command.name).into_bytes();
        let has_tls = self.ctx.rights().is_some_and(|rights| rights.has_tls());
        let client = if has_tls { &self.scripts.tls_client } else { &self.scripts.client }.clone();
        let db = self.ctx.db();
        let mut call = GuestCall { handler, args, client, db, messages: Some(Vec::new()), out };
        self.scripts.sessions().ok_or_else(ends)?.call(&mut call);
        for message in call.messages.into_iter().flatten() {
            self.ctx.publish(message.into());
        }
        self.ctx.select(call.db);
        Ok(())
    }
}

//! [`Replayer`]: replays a command log with expiry suspended.
//!
//! It runs on one thread at startup, before any client connects. Nothing expires during replay because the log records
//! expirations itself, so each command sees the same data as when it was logged. Keys that have expired since are
//! removed on their next access.
//!
//! An unknown or malformed command aborts the load. A command that fails because of the data is ignored, as in Redis,
//! except during an import, where the user still has the source and needs to know that the copy differs.

use super::dump;
use super::noop_copy::NoopCopyFilter;
use crate::command::db::{Context, Databases, Executed, Plan, put_functions, selected_database};
use crate::command::model::failure::FailureKind;
use crate::command::model::propagation;
use crate::command::registry::{Registered, Registry};
use crate::command::{COMMANDS, CommandFn};
use crate::persistence::append_only::Replay;
use crate::psync::AnnotatedPosition;
use crate::resp::{Encoder, Protocol};
use aidb_engine::base::{Result, logging};
use aidb_engine::lsm::WriteBatch;
use aidb_env::Env;
use std::path::Path;

/// A time before every expiry.
const BEFORE_ANY_EXPIRY: Context = Context { now_ms: 0, seed: 0 };

/// Replays logged commands without expiring any keys.
pub struct Replayer<'d> {
    env: Env,
    databases: &'d Databases,
    commands: Registry<CommandFn>,
    plan: Plan,
    replies: Encoder,
    db: usize,
    now_ms: u64,
    annotated: AnnotatedPosition,
    noop_copies: NoopCopyFilter,
    /// Whether the current batch contains any command other than `SELECT`.
    has_data: bool,
    /// Whether a command that fails because of the data aborts the load.
    is_strict: bool,
    /// The number of commands that have failed.
    failed: u64,
}

impl<'d> Replayer<'d> {
    /// Creates a replayer for `databases`. Relative times, which other servers may log, count from `now_ms`.
    pub fn new(env: Env, databases: &'d Databases, now_ms: u64) -> Replayer<'d> {
        // Use the current time as the loaded keys' last access time.
        databases.begin_uses(now_ms);
        let commands = Registry::new(COMMANDS);
        let replies = Encoder::new(Protocol::Resp2);
        let annotated = AnnotatedPosition::default();
        Replayer {
            env,
            databases,
            commands,
            plan: Plan::new(),
            replies,
            db: 0,
            now_ms,
            annotated,
            noop_copies: NoopCopyFilter::default(),
            has_data: false,
            is_strict: false,
            failed: 0,
        }
    }

    /// Sets whether a command that fails because of the data aborts the load. By default it is ignored.
    pub fn set_strict(&mut self, is_strict: bool) {
        self.is_strict = is_strict;
    }

    /// Returns the number of commands that failed because of the data and were ignored.
    pub fn failed_commands(&self) -> u64 {
        self.failed
    }

    /// Returns the replication state recorded in the log's annotations.
    pub(in crate::command) fn into_position(self) -> AnnotatedPosition {
        self.annotated
    }

    /// Updates the stored function libraries, which are loaded once replay ends.
    fn apply_function_command(&self, args: &[&[u8]]) -> Result<(), String> {
        let mut writes = WriteBatch::new();
        put_functions(&mut writes, args)?;
        self.databases.store().write(&mut writes).map(drop).map_err(|error| error.to_string())
    }
}

/// Resolves a request to its command and checks its arity.
fn resolve_command<'c>(commands: &'c Registry<CommandFn>, args: &[&[u8]]) -> Result<&'c Registered<CommandFn>, String> {
    let command = commands.get(args[0]).filter(|command| {
        command.subcommands.is_empty() || args.get(1).is_none_or(|name| command.subcommand(name).is_some())
    });
    let name = args.iter().take(2).map(|word| String::from_utf8_lossy(word));
    let command = command.ok_or_else(|| format!("unknown command '{}'", name.collect::<Vec<_>>().join(" ")))?;
    command.called(args).map_err(|error| String::from_utf8_lossy(&error).into_owned())
}

/// Classifies a logged command's error `reply`. Returns `Ok` if the load can continue.
fn classify_failure(name: &str, reply: &[u8], is_strict: bool) -> Result<(), String> {
    let reply = String::from_utf8_lossy(reply);
    let error = reply.trim_start_matches('-').trim_end();
    if error == "ERR DB index is out of range" {
        return Err(format!("'{name}' names a database that does not exist; increase the `databases` setting"));
    }
    if FailureKind::of(error) != FailureKind::Data {
        return Err(format!("'{name}' cannot be applied: {error}"));
    }
    if is_strict {
        return Err(format!(
            "'{name}' does not fit the data: {error}; `aidb import --skip-failed` skips such commands"
        ));
    }
    logging::warn!(command = %name, %error, "skipping a logged command that does not fit the data");
    Ok(())
}

impl Replay for Replayer<'_> {
    fn snapshot(&mut self, path: &Path) -> Result<u64> {
        let base = dump::load_base(&self.env, self.databases, path, BEFORE_ANY_EXPIRY)?;
        if base.is_from_redis_8 {
            self.plan.replay_redis_8();
        }
        Ok(base.end)
    }

    fn remark(&mut self, line: &[u8]) {
        self.annotated.annotate(line);
    }

    fn end_batch(&mut self) {
        self.annotated.end_batch(std::mem::take(&mut self.has_data));
    }

    fn command(&mut self, args: &[&[u8]]) -> Result<(), String> {
        if self.noop_copies.skips(args) {
            self.has_data = true;
            return Ok(());
        }
        if args[0].eq_ignore_ascii_case(b"select") {
            self.db = selected_database(args, self.databases.count())?;
            return Ok(());
        }
        self.has_data = true;
        if args[0].eq_ignore_ascii_case(b"function") {
            return self.apply_function_command(args);
        }

        let original = match resolve_command(&self.commands, args) {
            Ok(original) => original,
            Err(_) if self.databases.module_settings().skips(args)? => return Ok(()),
            Err(unknown) => return Err(format!("{unknown}; if another server logged it, run BGREWRITEAOF there")),
        };
        let rewritten = propagation::request(original.name, args, self.now_ms);
        let rewritten: Option<Vec<&[u8]>> = rewritten.as_ref().map(|args| args.iter().map(|arg| &arg[..]).collect());
        let args = rewritten.as_deref().unwrap_or(args);
        let command = resolve_command(&self.commands, args)?;
        self.plan.clear();
        self.plan.add(command, args);

        loop {
            self.replies.clear(0);
            let mut batch = self.databases.begin(&mut self.plan, BEFORE_ANY_EXPIRY);
            batch.admit_logged();
            let executed = batch.execute(self.db, command.run, command, args, &mut self.replies);
            if self.replies.bytes().starts_with(b"-") {
                self.failed += 1;
                return classify_failure(command.name, self.replies.bytes(), self.is_strict);
            }
            if !matches!(executed, Executed::Stopped(_)) {
                return batch.commit().map(drop).map_err(|failure| failure.error().to_string());
            }
            drop(batch);
            self.plan.widen();
        }
    }
}

//! Reports executed commands to operators: `SLOWLOG`, `COMMANDLOG` and `MONITOR`.

use std::time::Duration;

use super::state::Replies;
use super::{Command, Flow, SessionState, integer};
use crate::Server;
use crate::config::parameters::Parameter;
use crate::metrics::slowlog::{SlowCommand, SlowLog};
use crate::table::Registered;
use aidb_redis::command::db::Called;
use aidb_redis::command::registry::tags::{REPEATABLE, tagged};
use aidb_redis::command::registry::{
    ADMIN, FAST, Flags, Keys, LOADING, NOSCRIPT, REACHES, SERVER, SKIP_MONITOR, SKIP_SLOWLOG, STALE, help,
};

const FLAGS: Flags = ADMIN | LOADING | STALE;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    tagged(REPEATABLE, Command::new("monitor", monitor, "", Keys::NONE, ADMIN | NOSCRIPT | LOADING | STALE))
        .docs(SERVER, "1.0.0", "", "Streams executed commands, except administrative ones, to this connection."),
    Command::container("slowlog", SUBCOMMANDS)
        .docs(SERVER, "2.2.12", "", "Inspects the log of slow commands."),
    Command::container("commandlog", COMMANDLOG)
        .docs(SERVER, "8.1.0", "", "Inspects the logs of slow commands, large requests and large replies."),
];

#[rustfmt::skip]
const COMMANDLOG: &[Command] = &[
    Command::new("commandlog|get", |server, state, args| with_log(server, state, args[3], |log, state| reply_newest(log, state, Some(args[2]))),
        "count SLOW|LARGE-REQUEST|LARGE-REPLY", Keys::NONE, FLAGS)
        .docs(SERVER, "8.1.0", "O(entries)", "Returns the latest entries of a log, all of them for -1.")
        .tips(&["request_policy:all_nodes", "nondeterministic_output"]),
    Command::new("commandlog|help", commandlog_help, "", Keys::NONE, LOADING | STALE)
        .docs(SERVER, "8.1.0", "O(1)", "Lists the subcommands."),
    Command::new("commandlog|len", |server, state, args| with_log(server, state, args[2], reply_len),
        "SLOW|LARGE-REQUEST|LARGE-REPLY", Keys::NONE, FLAGS)
        .docs(SERVER, "8.1.0", "O(1)", "Counts the entries of a log.")
        .tips(&["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"]),
    Command::new("commandlog|reset", |server, state, args| with_log(server, state, args[2], reset),
        "SLOW|LARGE-REQUEST|LARGE-REPLY", Keys::NONE, FLAGS)
        .docs(SERVER, "8.1.0", "O(entries)", "Empties a log.")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"]),
];

#[rustfmt::skip]
const SUBCOMMANDS: &[Command] = &[
    tagged(REPEATABLE,
        Command::new("slowlog|get", |server, state, args| reply_newest(&server.slowlog, state, args.get(2).copied()),
        "[count]", Keys::NONE, FLAGS))
        .docs(SERVER, "2.2.12", "O(entries)", "Returns the latest slow commands, 10 by default.")
        .tips(&["request_policy:all_nodes", "nondeterministic_output"]),
    Command::new("slowlog|help", subcommands, "", Keys::NONE, LOADING | STALE)
        .docs(SERVER, "6.2.0", "O(1)", "Lists the subcommands."),
    tagged(REPEATABLE,
        Command::new("slowlog|len", |server, state, _| reply_len(&server.slowlog, state), "", Keys::NONE, FLAGS))
        .docs(SERVER, "2.2.12", "O(1)", "Counts the entries of the slow log.")
        .tips(&["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"]),
    Command::new("slowlog|reset", |server, state, _| reset(&server.slowlog, state), "", Keys::NONE, FLAGS)
        .docs(SERVER, "2.2.12", "O(entries)", "Empties the slow log.")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"]),
];

fn subcommands(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    help(&mut state.out, SUBCOMMANDS);
    Flow::Continue
}

fn monitor(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    // With `CLIENT REPLY OFF`, monitoring starts once replies are enabled again.
    if state.replies != Replies::Off {
        server.monitors.join(&state.client);
    }
    state.client.notes(|notes| notes.monitors = true);
    state.ok()
}

fn commandlog_help(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    help(&mut state.out, COMMANDLOG);
    Flow::Continue
}

/// Runs `command` on the log called `name`.
fn with_log(
    server: &Server,
    state: &mut SessionState,
    name: &[u8],
    command: impl FnOnce(&SlowLog, &mut SessionState) -> Flow,
) -> Flow {
    match name.to_ascii_lowercase().as_slice() {
        b"slow" => command(&server.slowlog, state),
        b"large-request" => command(&server.large_requests, state),
        b"large-reply" => command(&server.large_replies, state),
        _ => state.refuse("ERR type should be one of the following: slow, large-request, large-reply"),
    }
}

fn reply_newest(log: &SlowLog, state: &mut SessionState, count: Option<&[u8]>) -> Flow {
    let count = match count.map(integer) {
        None => 10,
        Some(Some(-1)) => usize::MAX,
        Some(Some(count)) if count >= 0 => usize::try_from(count).unwrap_or(usize::MAX),
        Some(Some(_)) => return state.refuse("ERR count should be greater than or equal to -1"),
        Some(None) => return state.refuse("ERR value is not an integer or out of range"),
    };
    let entries = log.newest(count);
    let out = &mut state.out;
    out.array(entries.len());

    for SlowCommand { id, at, amount, args, peer, name } in entries {
        out.array(6);
        out.integer(id as i64);
        out.integer(at as i64);
        out.integer(amount as i64);
        out.array(args.len());
        for arg in &args {
            out.bulk(arg);
        }
        out.bulk(peer.as_bytes());
        out.bulk(name.as_bytes());
    }
    Flow::Continue
}

fn reply_len(log: &SlowLog, state: &mut SessionState) -> Flow {
    state.out.integer(log.len() as i64);
    Flow::Continue
}

fn reset(log: &SlowLog, state: &mut SessionState) -> Flow {
    log.reset();
    state.ok()
}

/// An executed command.
pub(crate) struct Execution<'a> {
    pub(crate) command: &'static Registered,
    pub(crate) args: &'a [&'a [u8]],
    pub(crate) took: Duration,
    pub(crate) reply_bytes: usize,
    /// For a script, the commands that it called.
    pub(crate) called: &'a [Called],
    /// Whether the command blocked its client, in which case it completes when the client is unblocked.
    pub(crate) waits: bool,
}

fn is_slow(server: &Server, command: &Registered, took: Duration) -> bool {
    server.slowlog.wants(micros(took)) && !command.has(SKIP_SLOWLOG)
}

#[inline]
fn micros(time: Duration) -> u64 {
    time.as_secs() * 1_000_000 + u64::from(time.subsec_micros())
}

/// Returns a request's RESP-encoded size.
fn request_bytes(args: &[&[u8]]) -> u64 {
    let header_len = |number: usize| 4 + number.checked_ilog10().unwrap_or(0) as usize;
    args.iter().fold(header_len(args.len()), |sum, arg| sum + header_len(arg.len()) + arg.len() + 2) as u64
}

/// Returns whether `MONITOR` should show `command`. Script commands are shown despite `SKIP_MONITOR`, which Redis sets
/// only because its scripts report themselves.
fn is_shown(server: &Server, command: &Registered) -> bool {
    !server.monitors.is_empty() && !command.has(ADMIN) && (!command.has(SKIP_MONITOR) || command.has(REACHES))
}

/// Returns whether `SLOWLOG` or `MONITOR` needs to record the command.
#[inline]
pub(crate) fn is_seen(server: &Server, command: &Registered, took: Duration) -> bool {
    is_slow(server, command, took) || is_shown(server, command)
}

/// Reports an executed command. For `SLOWLOG`, its duration includes the wait for key locks.
#[inline(always)]
pub(crate) fn executed(server: &Server, state: &mut SessionState, execution: &Execution<'_>) {
    let Execution { command, args, took, reply_bytes, called, .. } = *execution;
    server.latency.note(if command.has(FAST) { "fast-command" } else { "command" }, took);

    let took = took + std::mem::take(&mut state.waited.lock_time);
    // An upper bound is cheaper than the exact size, which `record` checks.
    const FRAMING_BYTES_MAX: usize = 32;
    let request_bytes_max: usize = args.iter().map(|arg| arg.len() + FRAMING_BYTES_MAX).sum();
    let is_large =
        server.large_replies.wants(reply_bytes as u64) || server.large_requests.wants(request_bytes_max as u64);
    if is_large || !called.is_empty() || is_seen(server, command, took) {
        record(server, state, &Execution { took, ..*execution });
    }
}

#[cold]
fn record(server: &Server, state: &mut SessionState, execution: &Execution<'_>) {
    let Execution { command, args, took, reply_bytes, called, waits } = execution;
    let sizes = [(&server.large_requests, request_bytes(args)), (&server.large_replies, *reply_bytes as u64)];
    let at = server.env.wall();
    let args = redact_secrets(command.name, args);
    if is_shown(server, command) {
        server.monitors.show(at, state.db, &state.client.peer, &args);
    }

    for Called { db, command, args, took } in *called {
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let args = redact_secrets(command, &args);
        if !server.monitors.is_empty() {
            server.monitors.show(at, *db, "lua", &args);
        }
        if server.slowlog.wants(micros(*took)) {
            server.slowlog.note(&args, SlowCommand::new(at, micros(*took), String::new(), String::new()));
        }
    }

    let client = &state.client;
    let entry = |amount| SlowCommand::new(at, amount, client.peer.clone(), client.notes(|notes| notes.name.clone()));
    for (log, bytes) in sizes {
        if log.wants(bytes) && !command.has(SKIP_SLOWLOG) {
            log.note(&args, entry(bytes));
        }
    }

    if is_slow(server, command, *took) {
        let entry = entry(micros(*took));
        if *waits {
            state.slow = Some((args.iter().map(|arg| arg.to_vec()).collect(), entry));
        } else {
            server.slowlog.note(&args, entry);
        }
    }
}

/// Records the deferred slow log entry, if any, when a client is unblocked.
pub(crate) fn released(server: &Server, state: &mut SessionState) {
    if let Some((args, entry)) = state.slow.take() {
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        server.slowlog.note(&args, entry);
    }
}

/// Returns the arguments with passwords redacted.
fn redact_secrets<'a>(command: &str, args: &[&'a [u8]]) -> Vec<&'a [u8]> {
    const REDACTED: &[u8] = b"(redacted)";
    let after = |word: &[u8], count: usize| {
        let at = args.iter().position(|arg| arg.eq_ignore_ascii_case(word)).map_or(args.len(), |at| at + 1);
        at..at.saturating_add(count).min(args.len())
    };
    let secret = match command {
        "auth" => 1..args.len(),
        "hello" => after(b"auth", 2),
        "config|set" => 3..args.len(),
        // Rules may contain passwords. Redis also redacts user names.
        "acl|setuser" | "acl|getuser" | "acl|deluser" => 2..args.len(),
        _ => return args.to_vec(),
    };

    // In `CONFIG SET`, every second argument is a value. Hide passwords only.
    let is_shown = |at: usize| command == "config|set" && (at.is_multiple_of(2) || !is_password(args[at - 1]));
    let show = |(at, arg): (usize, &&'a [u8])| if secret.contains(&at) && !is_shown(at) { REDACTED } else { *arg };
    args.iter().enumerate().map(show).collect()
}

fn is_password(setting: &[u8]) -> bool {
    Parameter::find(&String::from_utf8_lossy(setting)).is_some_and(Parameter::is_secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_redacted() {
        let shown = |command: &str, line: &str| {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            String::from_utf8(redact_secrets(command, &args).join(&b' ')).unwrap()
        };
        assert_eq!(shown("auth", "AUTH me secret"), "AUTH (redacted) (redacted)");
        assert_eq!(shown("hello", "HELLO 3 AUTH me secret SETNAME x"), "HELLO 3 AUTH (redacted) (redacted) SETNAME x");
        assert_eq!(shown("hello", "HELLO 3 AUTH me"), "HELLO 3 AUTH (redacted)");
        assert_eq!(
            shown("config|set", "CONFIG SET timeout 1 requirepass x"),
            "CONFIG SET timeout 1 requirepass (redacted)"
        );
        assert_eq!(shown("config|set", "CONFIG SET MASTERAUTH x hz 5"), "CONFIG SET MASTERAUTH (redacted) hz 5");
        assert_eq!(shown("acl|setuser", "ACL SETUSER me on >x"), "ACL SETUSER (redacted) (redacted) (redacted)");
        assert_eq!(shown("get", "GET auth"), "GET auth");
    }
}

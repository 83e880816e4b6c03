//! Reports executed commands to operators: `SLOWLOG` and `MONITOR`.

use std::time::Duration;

use super::state::Replies;
use super::{Command, Flow, SessionState, integer};
use crate::command::db::Called;
use crate::command::registry::{
    ADMIN, FAST, Flags, Keys, LOADING, NOSCRIPT, REACHES, SERVER, SKIP_MONITOR, SKIP_SLOWLOG, STALE, help,
};
use crate::env::Env;
use crate::server::Server;
use crate::server::config::parameters::Parameter;
use crate::server::metrics::slowlog::SlowCommand;
use crate::server::table::Registered;

const FLAGS: Flags = ADMIN | LOADING | STALE;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("monitor", monitor, "", Keys::NONE, ADMIN | NOSCRIPT | LOADING | STALE)
        .docs(SERVER, "1.0.0", "", "Streams every executed command to this connection."),
    Command::container("slowlog", SUBCOMMANDS)
        .docs(SERVER, "2.2.12", "", "Inspects the log of slow commands."),
];

#[rustfmt::skip]
const SUBCOMMANDS: &[Command] = &[
    Command::new("slowlog|get", get, "[count]", Keys::NONE, FLAGS)
        .docs(SERVER, "2.2.12", "O(entries)", "Returns the latest slow commands, 10 by default.")
        .tips(&["request_policy:all_nodes", "nondeterministic_output"]),
    Command::new("slowlog|help", subcommands, "", Keys::NONE, LOADING | STALE)
        .docs(SERVER, "6.2.0", "O(1)", "Lists the subcommands."),
    Command::new("slowlog|len", len, "", Keys::NONE, FLAGS)
        .docs(SERVER, "2.2.12", "O(1)", "Counts the entries of the slow log.")
        .tips(&["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"]),
    Command::new("slowlog|reset", reset, "", Keys::NONE, FLAGS)
        .docs(SERVER, "2.2.12", "O(entries)", "Empties the slow log.")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"]),
];

fn subcommands(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    help(&mut state.out, SUBCOMMANDS);
    Flow::Continue
}

fn monitor(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    // A client without replies begins to monitor when it switches them on.
    if state.replies != Replies::Off {
        server.monitors.join(&state.client);
    }
    state.client.notes(|notes| notes.monitors = true);
    state.ok()
}

fn get(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let count = match args.get(2).map(|count| integer(count)) {
        None => 10,
        Some(Some(-1)) => usize::MAX,
        Some(Some(count)) if count >= 0 => usize::try_from(count).unwrap_or(usize::MAX),
        Some(Some(_)) => return state.refuse("ERR count should be greater than or equal to -1"),
        Some(None) => return state.refuse("ERR value is not an integer or out of range"),
    };
    let entries = server.slowlog.newest(count);
    let out = &mut state.out;
    out.array(entries.len());
    for SlowCommand { id, at, took, args, peer, name } in entries {
        out.array(6);
        out.integer(id as i64);
        out.integer(at as i64);
        out.integer(took.as_micros() as i64);
        out.array(args.len());
        args.iter().for_each(|arg| out.bulk(arg));
        out.bulk(peer.as_bytes());
        out.bulk(name.as_bytes());
    }
    Flow::Continue
}

fn len(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    state.out.integer(server.slowlog.len() as i64);
    Flow::Continue
}

fn reset(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    server.slowlog.reset();
    state.ok()
}

/// An executed command.
pub(crate) struct Execution<'a> {
    pub(crate) command: &'static Registered,
    pub(crate) args: &'a [&'a [u8]],
    pub(crate) took: Duration,
    /// The commands that it called, if it is a script.
    pub(crate) called: &'a [Called],
    /// Whether it blocks its client. It is complete when the client is unblocked.
    pub(crate) waits: bool,
}

fn is_slow(server: &Server, command: &Registered, took: Duration) -> bool {
    server.slowlog.wants(took) && !command.has(SKIP_SLOWLOG)
}

/// `MONITOR` shows commands that run scripts despite their `SKIP_MONITOR` flag. In Redis the scripts report themselves.
fn is_shown(server: &Server, command: &Registered) -> bool {
    !server.monitors.is_empty() && !command.has(ADMIN) && (!command.has(SKIP_MONITOR) || command.has(REACHES))
}

/// Returns true if `SLOWLOG` or `MONITOR` has to record a command.
#[inline]
pub(crate) fn is_seen(server: &Server, command: &Registered, took: Duration) -> bool {
    is_slow(server, command, took) || is_shown(server, command)
}

/// Reports an executed command.
#[inline]
pub(crate) fn executed(server: &Server, state: &mut SessionState, execution: &Execution<'_>) {
    let Execution { command, took, called, .. } = execution;
    server.latency.note(if command.has(FAST) { "fast-command" } else { "command" }, *took);
    if !called.is_empty() || is_seen(server, command, *took) {
        record(server, state, execution);
    }
}

#[cold]
fn record(server: &Server, state: &mut SessionState, execution: &Execution<'_>) {
    let Execution { command, args, took, called, waits } = execution;
    let (at, args) = (server.env.wall(), without_secrets(command.name, args));
    if is_shown(server, command) {
        server.monitors.show(at, state.db, &state.client.peer, &args);
    }
    for Called { db, command, args, took } in *called {
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let args = without_secrets(command, &args);
        if !server.monitors.is_empty() {
            server.monitors.show(at, *db, "lua", &args);
        }
        if server.slowlog.wants(*took) {
            server.slowlog.note(&args, SlowCommand::new(at, *took, String::new(), String::new()));
        }
    }
    if is_slow(server, command, *took) {
        let entry =
            SlowCommand::new(at, *took, state.client.peer.clone(), state.client.notes(|notes| notes.name.clone()));
        if *waits {
            state.slow = Some((args.iter().map(|arg| arg.to_vec()).collect(), entry));
        } else {
            server.slowlog.note(&args, entry);
        }
    }
}

/// Records the slow command of a client that was blocked, once it is complete.
pub(crate) fn released(server: &Server, state: &mut SessionState) {
    if let Some((args, entry)) = state.slow.take() {
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        server.slowlog.note(&args, entry);
    }
}

/// Returns the arguments with passwords replaced.
fn without_secrets<'a>(command: &str, args: &[&'a [u8]]) -> Vec<&'a [u8]> {
    const HIDDEN: &[u8] = b"(redacted)";
    let after = |word: &[u8], count: usize| {
        let at = args.iter().position(|arg| arg.eq_ignore_ascii_case(word)).map_or(args.len(), |at| at + 1);
        at..at.saturating_add(count).min(args.len())
    };
    let secret = match command {
        "auth" => 1..args.len(),
        "hello" => after(b"auth", 2),
        "config|set" => 3..args.len(),
        // Rules may be passwords, and Redis hides names too.
        "acl|setuser" | "acl|getuser" | "acl|deluser" => 2..args.len(),
        _ => return args.to_vec(),
    };
    // In `CONFIG SET`, every second argument is a value. Hide passwords only.
    let is_shown = |at: usize| command == "config|set" && (at.is_multiple_of(2) || !is_password(args[at - 1]));
    let show = |(at, arg): (usize, &&'a [u8])| if secret.contains(&at) && !is_shown(at) { HIDDEN } else { *arg };
    args.iter().enumerate().map(show).collect()
}

fn is_password(setting: &[u8]) -> bool {
    Parameter::find(&String::from_utf8_lossy(setting)).is_some_and(Parameter::is_secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_shown_to_nobody() {
        let shown = |command: &str, line: &str| {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            String::from_utf8(without_secrets(command, &args).join(&b' ')).unwrap()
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

//! Connection commands: PING, ECHO, HELLO, AUTH, SELECT, RESET and QUIT.

use super::state::Replies;
use super::{Command, Flow, SYNTAX, SessionState, client, integer, subscribe, tracking, transaction};
use crate::Server;
use crate::auth::Principal;
use crate::table::REDIS_VERSION;
use crate::user::DEFAULT;
use aidb_env::planted;
use aidb_redis::command::registry::tags::{
    LOGIN, NO_LEASE, RESTARTABLE, UNQUEUED, WHILE_IDLE, WHILE_SUBSCRIBED, tagged,
};
use aidb_redis::command::registry::{ALLOW_BUSY, CONNECTION, FAST, Keys, LOADING, NO_AUTH, NOSCRIPT, STALE};
use aidb_redis::resp::Protocol;

/// Flags for commands that are allowed before authentication.
const PRE_AUTH_FLAGS: u32 = NOSCRIPT | LOADING | STALE | FAST | NO_AUTH | ALLOW_BUSY;
const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    tagged(RESTARTABLE | WHILE_SUBSCRIBED | NO_LEASE | WHILE_IDLE,
        Command::new("ping", ping, "[message]", Keys::NONE, FAST))
        .docs(CONNECTION, "1.0.0", "O(1)", "Returns PONG, or the given message.")
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"]),
    tagged(RESTARTABLE | NO_LEASE | WHILE_IDLE,
        Command::new("echo", echo, "message", Keys::NONE, LOADING | STALE | FAST))
        .docs(CONNECTION, "1.0.0", "O(1)", "Returns its argument."),
    tagged(LOGIN | WHILE_IDLE,
        Command::new("hello", hello, "[protover [AUTH username password] [SETNAME clientname]]", Keys::NONE, PRE_AUTH_FLAGS))
        .docs(CONNECTION, "6.0.0", "O(1)",
            "Selects the protocol version and describes the server. Can also authenticate."),
    tagged(LOGIN | WHILE_IDLE, Command::new("auth", auth, "[username] password", Keys::NONE, PRE_AUTH_FLAGS))
        .docs(CONNECTION, "1.0.0", "O(1)", "Logs in with a password and an optional user name."),
    tagged(RESTARTABLE | NO_LEASE, Command::new("select", select, "index", Keys::NONE, LOADING | STALE | FAST))
        .docs(CONNECTION, "1.0.0", "O(1)", "Switches this connection to another database."),
    tagged(UNQUEUED | WHILE_SUBSCRIBED | NO_LEASE | WHILE_IDLE,
        Command::new("reset", reset, "", Keys::NONE, PRE_AUTH_FLAGS))
        .docs(CONNECTION, "6.2.0", "O(1)", "Restores this connection's initial state."),
    tagged(UNQUEUED | WHILE_SUBSCRIBED | NO_LEASE | WHILE_IDLE,
        Command::new("quit", quit, "", Keys::NONE, PRE_AUTH_FLAGS))
        .docs(CONNECTION, "1.0.0", "O(1)", "Asks the server to disconnect.").arity(-1),
];

fn ping(_: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let is_subscribed = state.out.protocol == Protocol::Resp2 && !state.subscriptions.is_empty();
    match args {
        [_] | [_, _] if is_subscribed => {
            // A subscribed RESP2 client expects only messages, so reply in that form.
            state.out.array(2);
            state.out.bulk(b"pong");
            state.out.bulk(args.get(1).copied().unwrap_or_default());
        }
        [_] => state.out.simple("PONG"),
        [_, message] => state.out.bulk(message),
        _ => return state.refuse("ERR wrong number of arguments for 'ping' command"),
    }
    Flow::Continue
}

fn echo(_: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    state.out.bulk(args[1]);
    Flow::Continue
}

fn quit(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    state.out.ok();
    Flow::Close
}

fn reset(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    state.client.notes(|notes| {
        notes.no_evict = false;
        notes.no_touch = false;
        notes.monitors = false;
        planted!("server_reset_keeps_name" => return);
        notes.name.clear();
    });

    state.no_touch = false;
    state.queue = None;
    transaction::forget(server, state);
    subscribe::leave_all(server, state);
    server.monitors.leave(&state.client);
    tracking::leave(server, state);
    state.db = 0;
    state.replies = Replies::On;
    switch_protocol(state, Protocol::Resp2);
    state.become_principal(Principal::new(&server.users, state.client.clone()));
    state.out.simple("RESET");
    Flow::Continue
}

/// Switches the protocol version, including for messages that other sessions push to this client.
fn switch_protocol(state: &mut SessionState, protocol: Protocol) {
    state.out.protocol = protocol;
    state.client.notes(|notes| notes.protocol = protocol);
    state.gather();
}

fn select(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let Some(index) = integer(args[1]) else {
        return state.refuse("ERR value is not an integer or out of range");
    };
    if i32::try_from(index).is_err() {
        return state.refuse(format!("ERR value is out of range, value must between {} and {}", i32::MIN, i32::MAX));
    }

    match usize::try_from(index).ok().filter(|&index| index < server.config().databases) {
        None => state.refuse("ERR DB index is out of range"),
        Some(index) => {
            state.db = index;
            state.ok()
        }
    }
}

/// Authenticates the client. Returns false if the user is unknown or disabled, or the password is wrong.
fn authenticate(state: &mut SessionState, command: &[u8], user: &[u8], password: &[u8]) -> bool {
    match state.logged_in(user, password) {
        Some(principal) => state.become_principal(principal),
        None => {
            state.principal.note_login(command, user);
            return false;
        }
    }
    true
}

fn auth(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let granted = match args {
        [_, _] if server.users.is_open() => {
            return state.refuse(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your \
                 configuration is correct?",
            );
        }
        [_, password] => authenticate(state, args[0], DEFAULT, password),
        [_, user, password] => authenticate(state, args[0], user, password),
        _ => return state.refuse(SYNTAX),
    };
    if granted { state.ok() } else { state.refuse(WRONG_PASSWORD) }
}

fn hello(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let mut protocol = state.out.protocol;
    if let Some(version) = args.get(1) {
        protocol = match integer(version) {
            Some(2) => Protocol::Resp2,
            Some(3) => Protocol::Resp3,
            Some(_) => return state.refuse("NOPROTO unsupported protocol version"),
            None => return state.refuse("ERR Protocol version is not an integer or out of range"),
        };
    }

    let mut name = None;
    let mut credentials = None;
    let mut rest = args.get(2..).unwrap_or_default();
    while let [option, tail @ ..] = rest {
        rest = match tail {
            [user, password, tail @ ..] if option.eq_ignore_ascii_case(b"auth") => {
                credentials = Some((*user, *password));
                tail
            }
            [value, tail @ ..] if option.eq_ignore_ascii_case(b"setname") => {
                name = Some(*value);
                tail
            }
            _ => return state.refuse([&b"ERR Syntax error in HELLO option '"[..], option, b"'"].concat()),
        };
    }

    if let Some((user, password)) = credentials
        && !authenticate(state, args[0], user, password)
    {
        return state.refuse(WRONG_PASSWORD);
    }

    if state.needs_auth() {
        return state.refuse(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> \
             <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
        );
    }

    if let Some(name) = name
        && !client::set_name(state, name)
    {
        return Flow::Continue;
    }

    switch_protocol(state, protocol);
    write_hello_reply(server, state);
    Flow::Continue
}

/// Writes the `HELLO` reply, which describes the server and the connection.
fn write_hello_reply(server: &Server, state: &mut SessionState) {
    let out = &mut state.out;
    out.map(7);
    for (key, value) in [("server", "redis"), ("version", REDIS_VERSION)] {
        out.bulk(key.as_bytes());
        out.bulk(value.as_bytes());
    }

    out.bulk(b"proto");
    out.integer(if out.protocol == Protocol::Resp3 { 3 } else { 2 });
    out.bulk(b"id");
    out.integer(i64::try_from(state.client.id).unwrap_or(i64::MAX));
    let role = if server.replication.follows() { "replica" } else { "master" };
    for (key, value) in [("mode", server.mode()), ("role", role)] {
        out.bulk(key.as_bytes());
        out.bulk(value.as_bytes());
    }
    out.bulk(b"modules");
    super::admin::list_modules(out);
}

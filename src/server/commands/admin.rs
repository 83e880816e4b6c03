//! Server administration commands: TIME, SHUTDOWN, LOLWUT and MODULE.

use super::task::Task;
use super::{Command, Flow, SYNTAX, SessionState, Wait, integer};
use crate::Server;
use crate::table::REDIS_VERSION;
use aidb_redis::command::registry::tags::{
    BEFORE_JOIN, NO_LEASE, READS_CLOCK, RESTARTABLE, STOPS_SERVER, WHILE_IDLE, tagged,
};
use aidb_redis::command::registry::{
    ADMIN, ALLOW_BUSY, FAST, Keys, LOADING, NO_MULTI, NOSCRIPT, READONLY, SERVER, STALE, help,
};
use aidb_redis::resp::Encoder;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("lolwut", lolwut, "[VERSION version:integer]", Keys::NONE, READONLY | FAST)
        .docs(SERVER, "5.0.0", "O(1)", "Returns a greeting with the emulated Redis version."),
    Command::container("module", MODULE)
        .docs(SERVER, "4.0.0", "", "Inspects modules. This server loads none."),
    tagged(RESTARTABLE | READS_CLOCK | NO_LEASE | WHILE_IDLE,
        Command::new("time", time, "", Keys::NONE, LOADING | STALE | FAST))
        .docs(SERVER, "2.6.0", "O(1)", "Returns the server's Unix time in seconds and microseconds.")
        .tips(&["nondeterministic_output"]),
    tagged(STOPS_SERVER | BEFORE_JOIN,
        Command::new("shutdown", shutdown, "[NOSAVE|SAVE] [NOW] [FORCE] [ABORT]", Keys::NONE,
        ADMIN | NOSCRIPT | LOADING | STALE | NO_MULTI | ALLOW_BUSY))
        .docs(SERVER, "1.0.0", "O(1)", "Stops the server, after syncing the data if persistence is enabled."),
];

#[rustfmt::skip]
const MODULE: &[Command] = &[
    Command::new("module|help", |_, state, _| { help(&mut state.out, MODULE); Flow::Continue }, "", Keys::NONE, LOADING | STALE)
        .docs(SERVER, "5.0.0", "O(1)", "Lists the subcommands."),
    Command::new("module|list", |_, state, _| { list_modules(&mut state.out); Flow::Continue }, "", Keys::NONE, ADMIN | NOSCRIPT)
        .docs(SERVER, "4.0.0", "O(1)",
            "Lists the modules of Redis whose types are built in.").tips(&["nondeterministic_output_order"]),
];

/// Replies with the version line only, omitting the artwork that Redis draws.
fn lolwut(_: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if let [_, name, version, ..] = args
        && name.eq_ignore_ascii_case(b"version")
        && integer(version).is_none()
    {
        return state.refuse("ERR value is not an integer or out of range");
    }
    state.out.verbatim("txt", format!("Redis ver. {REDIS_VERSION}\n").as_bytes());
    Flow::Continue
}

fn time(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let micros = server.now_us();
    state.out.array(2);
    state.out.bulk((micros / 1_000_000).to_string().as_bytes());
    state.out.bulk((micros % 1_000_000).to_string().as_bytes());
    Flow::Continue
}

fn shutdown(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    const OPTIONS: [&[u8]; 5] = [b"save", b"nosave", b"now", b"force", b"abort"];
    let has_option = |word: &[u8]| args[1..].iter().any(|option| option.eq_ignore_ascii_case(word));
    let all_known = args[1..].iter().all(|option| OPTIONS.iter().any(|known| option.eq_ignore_ascii_case(known)));
    if !all_known || has_option(b"save") && has_option(b"nosave") || has_option(b"abort") && args.len() > 2 {
        return state.refuse(SYNTAX);
    }

    if has_option(b"abort") {
        return match server.replication.pending_shutdown.abort() {
            true => state.ok(),
            false => state.refuse("ERR No shutdown in progress."),
        };
    }

    if state.client.route().is_passed_on {
        return state.refuse(
            "ERR SHUTDOWN would stop a different node from the one you connected to: see cluster-sentinel-port",
        );
    }

    if has_option(b"save") || has_option(b"nosave") {
        server.saves.save_at_end(has_option(b"save"));
    }

    // As in Redis, a successful shutdown sends no reply and closes the connection.
    let waits = !has_option(b"now");
    if server.saves.saves_at_end() || waits && server.replication.has_lagging_replicas() {
        return Flow::Wait(Wait::Task(Task::Shutdown { force: has_option(b"force"), waits }));
    }
    server.stop();
    Flow::Close
}

/// Writes the `MODULE LIST` reply.
pub(super) fn list_modules(out: &mut Encoder) {
    out.array(aidb_redis::command::modules().count());
    for (name, release) in aidb_redis::command::modules() {
        out.map(4);
        for word in &["name", name, "ver"] {
            out.bulk(word.as_bytes());
        }
        out.integer(release.into());
        for word in &["path", "", "args"] {
            out.bulk(word.as_bytes());
        }
        out.array(0);
    }
}

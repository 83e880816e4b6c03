//! `CLIENT`: names, lists and closes connections.
//!
//! Once `CLIENT KILL` has replied, the killed client cannot modify data or pop from a queue. Its running script is
//! rolled back, although a pipelined one may commit first.

use std::sync::Arc;

use super::state::Replies;
use super::task::Task;
use super::{Command, Flow, SYNTAX, SessionState, Wait, integer, tracking};
use crate::Server;
use crate::clients::filter::{ClientFilter, FilterPurpose, FilterScope};
use crate::clients::pause::{PauseCause, PauseScope};
use crate::clients::state_charge::TOO_MUCH_STATE;
use crate::clients::{Client, ClientInfo, call};
use crate::error::ReplyError;
use crate::resume::kills::Kill;
use crate::storage::leadership::term_number;
use aidb_engine::base::ErrorKind;
use aidb_env::Mono;
use aidb_redis::command::registry::tags::{KEEPS_CACHING, NO_LEASE, REPEATABLE, WHILE_IDLE, tagged};
use aidb_redis::command::registry::{ADMIN, CONNECTION, Flags, Keys, LOADING, NOSCRIPT, STALE, help};

const FLAGS: Flags = NOSCRIPT | LOADING | STALE;
const NONDETERMINISTIC: &[&str] = &["nondeterministic_output"];

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    tagged(KEEPS_CACHING | WHILE_IDLE, Command::container("client", SUBCOMMANDS))
        .docs(CONNECTION, "2.4.0", "", "Inspects and manages client connections."),
];

#[rustfmt::skip]
const SUBCOMMANDS: &[Command] = &[
    Command::new("client|caching", tracking::caching, "YES|NO", Keys::NONE, FLAGS)
        .docs(CONNECTION, "6.0.0", "O(1)", "Turns tracking on or off for the next command."),
    Command::new("client|capa", capa, "(capability)+", Keys::NONE, FLAGS)
        .docs(CONNECTION, "8.0.0", "O(1)", "Declares client capabilities. Only the filter CAPA uses them."),
    tagged(NO_LEASE, Command::new("client|getname", get_name, "", Keys::NONE, FLAGS))
        .docs(CONNECTION, "2.6.9", "O(1)", "Returns this connection's name."),
    Command::new("client|getredir", tracking::redirect, "", Keys::NONE, FLAGS)
        .docs(CONNECTION, "6.0.0", "O(1)",
            "Returns the ID of the client that receives this connection's invalidations."),
    Command::new("client|help", subcommands, "", Keys::NONE, LOADING | STALE)
        .docs(CONNECTION, "5.0.0", "O(1)", "Lists the subcommands."),
    tagged(NO_LEASE, Command::new("client|id", id, "", Keys::NONE, FLAGS))
        .docs(CONNECTION, "5.0.0", "O(1)", "Returns this connection's ID."),
    tagged(NO_LEASE, Command::new("client|info", info, "", Keys::NONE, FLAGS))
        .docs(CONNECTION, "6.2.0", "O(1)", "Describes this connection.").tips(NONDETERMINISTIC),
    Command::new("client|kill", kill, "(ip-port | (ID (client-id)+ | TYPE NORMAL|MASTER|SLAVE|REPLICA|PUBSUB | USER username \
        | ADDR ip-port | LADDR ip-port | SKIPME yes-no | MAXAGE maxage | NAME name | IDLE idle:integer | FLAGS flags \
        | LIB-NAME libname | LIB-VER libver | DB db:integer | CAPA capa | IP ip | NOT-ID (client-id)+ | NOT-TYPE type \
        | NOT-USER username | NOT-ADDR ip-port | NOT-LADDR ip-port | NOT-NAME name | NOT-FLAGS flags | NOT-LIB-NAME libname \
        | NOT-LIB-VER libver | NOT-DB db:integer | NOT-CAPA capa | NOT-IP ip)+)", Keys::NONE, ADMIN | FLAGS)
        .docs(CONNECTION, "2.4.0", "O(connections)", "Closes the connections that match the filters."),
    tagged(REPEATABLE,
        Command::new("client|list", list, "[TYPE NORMAL|MASTER|REPLICA|PUBSUB] [ID (client-id)+] [filter value]+",
        Keys::NONE, ADMIN | FLAGS))
        .docs(CONNECTION, "2.4.0", "O(connections)", "Describes connections, one per line. It takes the filters of CLIENT KILL.")
        .tips(NONDETERMINISTIC),
    tagged(REPEATABLE, Command::new("client|no-evict", no_evict, "ON|OFF", Keys::NONE, ADMIN | FLAGS))
        .docs(CONNECTION, "7.0.0", "O(1)", "Exempts this connection from client eviction."),
    Command::new("client|no-touch", no_touch, "ON|OFF", Keys::NONE, FLAGS)
        .docs(CONNECTION, "7.2.0", "O(1)", "Keeps this connection's commands from marking keys as used."),
    Command::new("client|pause", pause, "timeout:integer [WRITE|ALL]", Keys::NONE, ADMIN | FLAGS)
        .docs(CONNECTION, "3.0.0", "O(1)", "Delays all commands, or only writes, for a number of milliseconds."),
    Command::new("client|reply", reply, "ON|OFF|SKIP", Keys::NONE, FLAGS)
        .docs(CONNECTION, "3.2.0", "O(1)", "Turns replies on or off, or skips the next one."),
    tagged(NO_LEASE, Command::new("client|setinfo", set_info, "(LIB-NAME libname | LIB-VER libver)", Keys::NONE, FLAGS))
        .docs(CONNECTION, "7.2.0", "O(1)", "Records the name or version of the client library.")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"]),
    Command::new("client|tracking", tracking::track, "ON|OFF [REDIRECT client-id] [PREFIX prefix]+ [BCAST] [OPTIN] [OPTOUT] \
        [NOLOOP]", Keys::NONE, FLAGS)
        .docs(CONNECTION, "6.0.0", "O(prefixes)", "Turns invalidation messages for client-side caching on or off."),
    Command::new("client|trackinginfo", tracking::info, "", Keys::NONE, FLAGS)
        .docs(CONNECTION, "6.2.0", "O(1)", "Returns this connection's tracking options."),
    Command::new("client|unblock", unblock, "client-id [TIMEOUT|ERROR]", Keys::NONE, ADMIN | FLAGS)
        .docs(CONNECTION, "5.0.0", "O(connections)", "Interrupts another connection's blocking command."),
    Command::new("client|unpause", unpause, "", Keys::NONE, ADMIN | FLAGS)
        .docs(CONNECTION, "6.2.0", "O(connections)", "Ends a CLIENT PAUSE."),
    tagged(NO_LEASE, Command::new("client|setname", rename, "connection-name", Keys::NONE, FLAGS))
        .docs(CONNECTION, "2.6.9", "O(1)", "Sets this connection's name."),
];

fn subcommands(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    help(&mut state.out, SUBCOMMANDS);
    Flow::Continue
}

/// Refreshes this connection's client info for `CLIENT LIST`. It is otherwise updated only after each batch.
fn refresh_client_info(server: &Server, state: &mut SessionState, command: &'static str) {
    state.client.notes(|notes| {
        notes.db = state.db;
        notes.protocol = state.out.protocol;
        notes.command = command;
        notes.active = server.env.now();
    });
}

fn id(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    state.out.integer(i64::try_from(state.client.id).unwrap_or(i64::MAX));
    Flow::Continue
}

fn get_name(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    match state.client.notes(|notes| notes.name.clone()) {
        name if name.is_empty() => state.out.null(),
        name => state.out.bulk(name.as_bytes()),
    }
    Flow::Continue
}

fn rename(_: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if set_name(state, args[2]) { state.ok() } else { Flow::Continue }
}

fn unblock(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let signal = match args.get(3) {
        None => call::UNBLOCK,
        Some(word) if word.eq_ignore_ascii_case(b"timeout") => call::UNBLOCK,
        Some(word) if word.eq_ignore_ascii_case(b"error") => call::UNBLOCK_ERROR,
        Some(_) => return state.refuse("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
    };

    let Some(id) = integer(args[2]) else { return state.refuse("ERR value is not an integer or out of range") };
    let is_blocked_target =
        |client: &&Arc<Client>| Some(client.id) == u64::try_from(id).ok() && client.notes(|notes| notes.blocked);
    let client = server.clients.all().iter().find(is_blocked_target).cloned();
    if let Some(client) = &client {
        client.call(signal);
    }
    state.out.integer(i64::from(client.is_some()));
    Flow::Continue
}

fn pause(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let Some(millis) = integer(args[2]) else {
        return state.refuse("ERR timeout is not an integer or out of range");
    };
    let Ok(millis) = u64::try_from(millis) else { return state.refuse("ERR timeout is negative") };
    let pause_scope = match args.get(3) {
        None => PauseScope::All,
        Some(word) if word.eq_ignore_ascii_case(b"all") => PauseScope::All,
        Some(word) if word.eq_ignore_ascii_case(b"write") => PauseScope::Writers,
        Some(_) => return state.refuse("ERR CLIENT PAUSE mode must be WRITE or ALL"),
    };

    let until = Mono(server.env.now().0.saturating_add(millis.saturating_mul(1_000_000)));
    server.pause.begin(PauseCause::Client, pause_scope, until);
    let remaining_ms = server.pause.rest(&server.env).as_millis() as u64;
    server.backend.databases().pause_expiry(server.now_ms().saturating_add(remaining_ms));
    let is_deposed =
        server.cluster.as_ref().is_some_and(|cluster| cluster.has_one_group() && cluster.held_lead().is_none());
    if is_deposed && !state.client.route().is_at_node {
        // The leader change that ends this pause has already happened.
        server.unpause_clients();
    }

    // Do not drain inside a transaction, because other requests may be waiting for its locks.
    if state.messages.is_some() {
        return state.ok();
    }
    server.pause.enter(&state.client);
    if server.pause.is_drained(&server.clients) { state.ok() } else { Flow::Wait(Wait::Task(Task::Drain)) }
}

impl Server {
    /// Ends a `CLIENT PAUSE`.
    pub(crate) fn unpause_clients(&self) {
        self.pause.end(PauseCause::Client);
        self.backend.databases().pause_expiry(0);
    }
}

fn unpause(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    server.unpause_clients();
    state.ok()
}

fn info(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    refresh_client_info(server, state, "client|info");
    let line = state.client.describe(server.env.now()) + "\n";
    state.out.verbatim("txt", line.as_bytes());
    Flow::Continue
}

/// Sets the connection's name. If the name is invalid, replies with an error and returns false.
pub(crate) fn set_name(state: &mut SessionState, name: &[u8]) -> bool {
    let Some(name) = valid_name(name) else {
        state.out.error("ERR Client names cannot contain spaces, newlines or special characters.");
        return false;
    };
    store_name(state, name, |notes| &mut notes.name)
}

/// Sets one `field` of the client info. If there is no memory for it, replies with an error and returns false.
fn store_name(state: &mut SessionState, value: &str, field: fn(&mut ClientInfo) -> &mut String) -> bool {
    state.client.notes(|notes| {
        let other_bytes = notes.name.len() + notes.lib_name.len() + notes.lib_version.len() - field(notes).len();
        let fits = state.names.try_resize(&state.client, other_bytes + value.len());
        if fits {
            *field(notes) = value.to_owned();
        } else {
            state.out.error(TOO_MUCH_STATE);
        }
        fits
    })
}

/// Returns the text if it holds only printable ASCII without spaces, as client names require.
fn valid_name(text: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(text).ok()?;
    text.bytes().all(|byte| byte.is_ascii_graphic()).then_some(text)
}

fn set_info(_: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let option = args[2].to_ascii_lowercase();
    let (is_name, label) = match option.as_slice() {
        b"lib-name" => (true, "lib-name"),
        b"lib-ver" => (false, "lib-ver"),
        _ => return state.refuse([&b"ERR Unrecognized option '"[..], args[2], b"'"].concat()),
    };
    let Some(value) = valid_name(args[3]) else {
        return state.refuse(format!("ERR {label} cannot contain spaces, newlines or special characters."));
    };
    let is_stored =
        store_name(state, value, if is_name { |notes| &mut notes.lib_name } else { |notes| &mut notes.lib_version });
    if is_stored { state.ok() } else { Flow::Continue }
}

fn no_evict(_: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    switch(state, args[2], |client, on| client.notes(|notes| notes.no_evict = on))
}

fn no_touch(_: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let flow = switch(state, args[2], |client, on| client.notes(|notes| notes.no_touch = on));
    state.no_touch = state.client.notes(|notes| notes.no_touch);
    flow
}

fn switch(state: &mut SessionState, word: &[u8], set: impl Fn(&Client, bool)) -> Flow {
    match word.to_ascii_lowercase().as_slice() {
        b"on" => set(&state.client, true),
        b"off" => set(&state.client, false),
        _ => return state.refuse(SYNTAX),
    }
    state.ok()
}

fn reply(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    match args[2].to_ascii_lowercase().as_slice() {
        b"on" => {
            state.replies = Replies::On;
            if state.client.notes(|notes| notes.monitors) {
                server.monitors.join(&state.client);
            }
            return state.ok();
        }
        b"off" => {
            state.replies = Replies::Off;
            server.monitors.leave(&state.client);
        }
        b"skip" if state.replies == Replies::Off => {}
        b"skip" => state.replies = Replies::SkipNext,
        _ => return state.refuse(SYNTAX),
    }
    Flow::Continue
}

fn capa(_: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if args[2..].iter().any(|capability| capability.eq_ignore_ascii_case(b"redirect")) {
        state.client.set_can_redirect();
    }
    state.ok()
}

/// Returns the clients that match the filter options, or an error reply. A kill filter is also recorded for the
/// connections that have yet to resume.
fn matching_clients(
    server: &Server,
    state: &SessionState,
    purpose: FilterPurpose,
    args: &[&[u8]],
) -> Result<Vec<Arc<Client>>, Vec<u8>> {
    let is_user = &|name: &[u8]| server.users.get(name).is_some();
    let scope = FilterScope { purpose, databases: server.backend.databases().count(), is_user };
    let filter = ClientFilter::parse(&scope, &args[2..])?;
    if purpose == FilterPurpose::Kill
        && let Some(term) = state.resumable.as_ref().map(|resumable| term_number(resumable.lead))
    {
        let options = args[2..].iter().map(|option| option.to_vec()).collect();
        let next_client_id = server.clients.new_id_in(term);
        server.recent_kills.record(Kill { term, caller: state.client.id, next_client_id, options });
    }

    let now = server.env.now();
    let mut clients = server.clients.all();
    clients.retain(|client| filter.matches(client, state.client.id, now));
    Ok(clients)
}

fn list(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    refresh_client_info(server, state, "client|list");
    let clients = match matching_clients(server, state, FilterPurpose::List, args) {
        Ok(clients) => clients,
        Err(text) => return state.refuse(text),
    };

    let now = server.env.now();
    let mut text = String::new();
    for client in &clients {
        text += &client.describe(now);
        text.push('\n');
        if !state.reserve_reply(2 * text.len()) {
            return state.retry_reply(state.out.len(), 2 * text.len());
        }
    }
    state.out.verbatim("txt", text.as_bytes());
    Flow::Continue
}

fn kill(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if let [_, _, address] = args {
        let found = server.clients.all().into_iter().find(|client| client.peer.as_bytes() == *address);
        let Some(client) = found else { return state.refuse("ERR No such client") };
        state.out.ok();
        return end(server, state, &[client]);
    }

    refresh_client_info(server, state, "client|kill");
    match matching_clients(server, state, FilterPurpose::Kill, args) {
        Ok(clients) => {
            state.out.integer(clients.len() as i64);
            end(server, state, &clients)
        }
        Err(text) => state.refuse(text),
    }
}

/// Disconnects `clients`. The calling connection closes after its reply, and all others close immediately.
fn end(server: &Server, state: &mut SessionState, clients: &[Arc<Client>]) -> Flow {
    let mut ends_itself = false;
    for client in clients {
        if client.id == state.client.id {
            ends_itself = true;
        } else {
            client.kill();
        }
    }

    if !forbid_resuming(server, clients.iter().map(|client| client.id).filter(|id| *id != state.client.id)) {
        return state.fail(&ReplyError::UnknownOutcome);
    }

    // Delay the reply until no killed client's request is taking effect, including those from earlier kills.
    if server.clients.any_outlives_kill() {
        Flow::Wait(Wait::Task(Task::Killed { ends_itself }))
    } else if ends_itself {
        Flow::Close
    } else {
        Flow::Continue
    }
}

/// Keeps killed clients from resuming their connections on a later leader. Returns false if this node may have lost
/// leadership before that was committed.
fn forbid_resuming(server: &Server, client_ids: impl Iterator<Item = u64>) -> bool {
    let Some(cluster) = &server.cluster else { return true };
    let client_ids = client_ids.collect();
    let mut markers = server.attachments.kill(&client_ids);
    if markers.is_empty() {
        return true;
    }

    // A connection may have resumed on this node since the clients were listed.
    for client in client_ids.iter().filter_map(|id| server.clients.get(*id)) {
        client.kill();
    }
    let Some((lead, _pin)) = cluster.pin_lead(0) else { return false };
    match server.backend.databases().store().write(&mut markers) {
        Ok(_) => cluster.confirm_blocking(vec![(0, lead)]).is_empty(),
        // An operator must be able to close clients while the disks are full.
        Err(error) => *error.kind() != ErrorKind::NotLeader,
    }
}

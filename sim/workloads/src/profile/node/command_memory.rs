//! Looks for commands that leave memory behind without charging it.
//!
//! Requests are generated from the server's own `COMMAND DOCS`, with a long name for every string, so that a new
//! command or option is covered without being listed here. They bypass the model, which would otherwise keep copies of
//! them on the same heap. Commands on the data are left to `check_heaps`.
//!
//! **Invariant:** the heap grows by no more than the server's charges, within the tolerance of
//! [`client_memory`](super::client_memory). **Tripped by** `server_definitions_uncharged`.

use super::client::{Client, Command, Connection, command, deadline, encode};
use super::client_memory::{NODE, charged_bytes};
use super::disks::SECOND;
use super::shared::world;
use crate::check::redis::reply::Reply;
use aidb_sim::roll;
use aidb_sim::runtime::exemptions::count;
use aidb_sim::runtime::host::heap_balance;
use std::io;

/// Commands whose effects the model has to know about. It also keeps watched keys, which `client_memory` covers, and
/// a simulated server does not see the size of Lua's garbage (`server.lua_bytes`).
const SKIPPED: &[&str] = &[
    "client|kill",
    "debug",
    "eval",
    "failover",
    "fcall",
    "psync",
    "publish",
    "replicaof",
    "script|load",
    "slaveof",
    "spublish",
    "watch",
];
/// Requests that remove what outlives a connection.
const CLEANUP: [&str; 2] = ["ACL DELUSER #", "ACL LOG RESET"];
/// How many commands a run looks at. About a third of them take a name.
const COMMANDS: usize = 16;
const CONNECTIONS: usize = 8;
const NAME_BYTES: usize = 48 << 10;

impl Client {
    /// Probes a few random commands. This fails if the server's settings do not allow such requests.
    pub(super) fn probe_commands(&self) -> io::Result<()> {
        let mut control = self.open_unmodeled()?;
        let mut names = self.ask_unmodeled(&mut control, command("COMMAND LIST"))?.elements().to_vec();
        for category in ["read", "write"] {
            let on_data =
                self.ask_unmodeled(&mut control, command(format!("COMMAND LIST FILTERBY ACLCAT {category}")))?;
            names.retain(|name| !on_data.elements().contains(name));
        }
        names.retain(|name| !SKIPPED.iter().any(|prefix| text(name).starts_with(prefix)));

        let mut rolls = 0;
        let mut below = |bound: usize| {
            rolls += 1;
            (roll(world().seed(), "probe", rolls) % bound as u64) as usize
        };
        for _ in 0..COMMANDS.min(names.len()) {
            let name = names.swap_remove(below(names.len()));
            let docs = self.ask_unmodeled(&mut control, command(format!("COMMAND DOCS {}", text(&name))))?;
            let mut template = text(&name).replace('|', " ");
            for argument in entry(entry(&docs, text(&name)), "arguments").elements() {
                generate(argument, &mut below, &mut template);
            }
            if template.contains('#') {
                self.probe_command(&mut control, &template)?;
            }
        }
        Ok(())
    }

    /// Sends `template` on several connections, with a different name in place of `#` on each.
    fn probe_command(&self, control: &mut Connection, template: &str) -> io::Result<()> {
        let fill =
            |template: &str, number: usize| template.replace('#', &format!("n{number}{}", "_".repeat(NAME_BYTES)));
        let mut measure = || -> io::Result<(u64, isize)> {
            // An idle session frees its buffers within a second.
            self.env.sleep(2 * SECOND);
            let info = self.ask_unmodeled(control, command("INFO memory"))?;
            Ok((charged_bytes(text(&info)), heap_balance()))
        };

        // The simulated sockets keep their buffers, so grow those first.
        let mut connections = Vec::new();
        for number in 0..CONNECTIONS {
            let mut connection = self.open_unmodeled()?;
            self.ask_unmodeled(&mut connection, vec!["ECHO".to_owned(), fill(template, number)])?;
            connections.push(connection);
        }

        let (charged_before, heap_before) = measure()?;
        for (number, connection) in connections.iter_mut().enumerate() {
            self.ask_unmodeled(connection, command(fill(template, number)))?;
        }
        let (charged, heap) = measure()?;
        if count("a server charges the memory that a command leaves behind", heap != 0) {
            self.compare_charge(heap - heap_before, charged.saturating_sub(charged_before), template);
        }

        for number in 0..CONNECTIONS {
            for request in CLEANUP {
                self.ask_unmodeled(control, command(fill(request, number)))?;
            }
        }
        Ok(())
    }

    fn open_unmodeled(&self) -> io::Result<Connection> {
        Connection::open(self.own_port(NODE), deadline(self.patience_ms))
    }

    fn ask_unmodeled(&self, connection: &mut Connection, request: Command) -> io::Result<Reply> {
        connection.write_bytes(&encode(&[request]), deadline(self.patience_ms))?;
        connection.read(deadline(self.patience_ms))
    }
}

/// Appends words that match a documented `argument`. `below` returns a random number below its argument.
fn generate(argument: &Reply, below: &mut dyn FnMut(usize) -> usize, template: &mut String) {
    if entry(argument, "flags").elements().iter().any(|flag| text(flag) == "optional") && below(2) == 0 {
        return;
    }
    let token = text(entry(argument, "token"));
    if !token.is_empty() {
        *template += &format!(" {token}");
    }

    let parts = entry(argument, "arguments").elements();
    match text(entry(argument, "type")) {
        "pure-token" => {}
        "oneof" => generate(&parts[below(parts.len())], below, template),
        "block" => {
            for part in parts {
                generate(part, below, template);
            }
        }
        "string" | "key" | "pattern" => *template += " #",
        _ => *template += " 2",
    }
}

/// Looks up `key` in a RESP2 map.
fn entry<'r>(map: &'r Reply, key: &str) -> &'r Reply {
    map.elements().as_chunks().0.iter().find(|[name, _]| text(name) == key).map_or(&Reply::Null, |[_, value]| value)
}

fn text(reply: &Reply) -> &str {
    match reply {
        Reply::Simple(text) => text,
        _ => reply.bytes().and_then(|bytes| str::from_utf8(bytes).ok()).unwrap_or(""),
    }
}

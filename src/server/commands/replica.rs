//! `REPLICAOF` and its older name `SLAVEOF`, and `ROLE`.

use super::{Command, Flow, SessionState, integer};
use crate::Server;
use crate::config::value::Master;
use crate::replication::replica::status::LinkState;
use aidb_redis::command::registry::tags::{NO_LEASE, WHILE_IDLE, tagged};
use aidb_redis::command::registry::{
    ADMIN, FAST, Flags, Keys, LOADING, NO_ASYNC_LOADING, NOSCRIPT, SERVER, STALE, acl,
};
use aidb_redis::psync::annotation::HOST_BYTES_MAX;

const REPLICAOF_FLAGS: Flags = ADMIN | NOSCRIPT | NO_ASYNC_LOADING | STALE;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("replicaof", replicaof, "(host port | NO ONE)", Keys::NONE, REPLICAOF_FLAGS)
        .docs(SERVER, "5.0.0", "O(1)", "Starts replicating from a master, or stops with NO ONE."),
    tagged(NO_LEASE | WHILE_IDLE, Command::new("role", role, "", Keys::NONE, NOSCRIPT | LOADING | STALE | FAST))
        .docs(SERVER, "2.8.12", "O(1)", "Returns whether the server is a master or a replica, and its offset.")
        .categories(acl::ADMIN | acl::DANGEROUS),
    Command::new("slaveof", replicaof, "(host port | NO ONE)", Keys::NONE, REPLICAOF_FLAGS)
        .docs(SERVER, "1.0.0", "O(1)", "Alias of REPLICAOF.").deprecated("5.0.0", "REPLICAOF"),
];

fn replicaof(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if server.replication.failover.is_on() {
        return state.refuse("ERR REPLICAOF not allowed while failing over.");
    }
    let master = match parse_master(args[1], args[2]) {
        Ok(master) => master,
        Err(text) => return state.refuse(text),
    };

    if let Some(cluster) = &server.cluster {
        return state.reply(server.replication.order(cluster, master.as_ref()));
    }

    if let Some(master) = &master {
        // Tools send this command repeatedly, so repeating the connected master does not authorize a rollback.
        let role = server.replication.replica.role();
        if role.is_some_and(|(linked, link, _)| linked == *master && link == LinkState::Up) {
            state.out.simple("OK Already connected to specified master");
            return Flow::Continue;
        }
        server.replication.give_consent(master.clone());
    }
    state.reply(server.replication.follow(master))
}

/// Parses the `REPLICAOF` arguments, or returns the error reply.
fn parse_master(host: &[u8], port: &[u8]) -> Result<Option<Master>, &'static str> {
    if host.eq_ignore_ascii_case(b"no") && port.eq_ignore_ascii_case(b"one") {
        return Ok(None);
    }
    let port = integer(port).and_then(|port| u16::try_from(port).ok()).ok_or("ERR Invalid master port")?;
    let host = String::from_utf8_lossy(host).into_owned();
    if !(1..=HOST_BYTES_MAX).contains(&host.len()) || host.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err("ERR Invalid master host");
    }
    Ok(Some((host, port)))
}

fn role(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let out = &mut state.out;
    match server.replication.replica.role() {
        Some(((host, port), link, offset)) => {
            out.array(5);
            out.bulk(b"slave");
            out.bulk(host.as_bytes());
            out.integer(i64::from(port));
            out.bulk(link.word().as_bytes());
            out.integer(offset);
        }
        None => {
            out.array(3);
            out.bulk(b"master");
            out.integer(server.backend.databases().stream().written() as i64);
            let replicas = server.replication.replicas.positions();
            out.array(replicas.len());
            for (address, port, offset) in replicas {
                out.array(3);
                out.bulk(address.as_bytes());
                out.bulk(port.to_string().as_bytes());
                out.bulk(offset.to_string().as_bytes());
            }
        }
    }
    Flow::Continue
}

//! Commands that replicas send: `REPLCONF`, `PSYNC` and `SYNC`.

use super::{Command, Flow, SYNTAX, SessionState, integer};
use crate::Server;
use crate::error::ReplyError;
use crate::replication::master::sender::SyncRequest;
use crate::replication::replica::status::LinkState;
use aidb_redis::command::dump::SnapshotParts;
use aidb_redis::command::registry::{
    ADMIN, ALLOW_BUSY, Flags, Keys, LOADING, NO_ASYNC_LOADING, NO_MULTI, NOSCRIPT, SERVER, STALE,
};
use aidb_redis::psync::ReplicationId;
use aidb_redis::psync::handshake::Ancestry;

const SYNC_FLAGS: Flags = ADMIN | NO_ASYNC_LOADING | NO_MULTI | NOSCRIPT;
const ADDRESS_BYTES_MAX: usize = 255;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("psync", psync, "replicationid offset:integer", Keys::NONE, SYNC_FLAGS)
        .docs(SERVER, "2.8.0", "", "Starts or resumes a replication stream. Sent by replicas.").arity(-3),
    Command::new("replconf", replconf, "", Keys::NONE, ADMIN | NOSCRIPT | LOADING | STALE | ALLOW_BUSY)
        .docs(SERVER, "3.0.0", "O(1)", "Reports a replica's options and offset. Sent by replicas.").arity(-1),
    Command::new("sync", sync, "", Keys::NONE, SYNC_FLAGS)
        .docs(SERVER, "1.0.0", "", "Starts a replication stream with a full resync. Sent by old replicas."),
];

/// Returns an error reply if this server cannot serve a replica now. `known` is the replica's position.
fn sync_error(server: &Server, state: &SessionState, known: Option<(ReplicationId, u64)>) -> Option<&'static str> {
    if let Some(cluster) = &server.cluster {
        return if !cluster.has_one_group() {
            Some("ERR only a cluster with cluster-groups 1 can have replicas. BGSAVE on any node saves all slots")
        } else if state.client.is_at_node() {
            Some("ERR this port is for node administration: point the replica at the client port of any node")
        } else if server.backend.databases().follows() {
            Some(
                "NOMASTERLINK this cluster is a replica itself: replicate from its master, or send it REPLICAOF NO ONE",
            )
        } else {
            // After any other error code, Redis would give up its position.
            cluster.lead(0).is_none().then_some("NOMASTERLINK the cluster's leader is changing: try again")
        };
    }
    let is_down = server.replication.replica.role().is_some_and(|(_, link, _)| link != LinkState::Up);
    // After a power loss this server may be behind its own replica until it catches up with its master.
    let stream = server.backend.databases().stream();
    let is_behind = |(id, offset)| offset > stream.written() && stream.report().history.id == id;
    let must_wait = is_down || server.backend.databases().follows() && known.is_some_and(is_behind);
    must_wait.then_some("NOMASTERLINK Can't SYNC while not connected with my master")
}

fn sync(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    match sync_error(server, state, None) {
        Some(text) => state.refuse(text),
        None => Flow::ReplicaLink(SyncRequest { known: None, is_sync: true }),
    }
}

/// Promotes this server for `PSYNC FAILOVER`. The replication IDs must match.
fn promote(server: &Server, known: Option<(ReplicationId, u64)>) -> Result<(), ReplyError> {
    let databases = server.backend.databases();
    if server.cluster.is_some() {
        return Err("ERR FAILOVER not allowed in cluster mode.".into());
    }
    if !databases.follows() {
        return Err("ERR PSYNC FAILOVER can't be sent to a master.".into());
    }
    if known.is_none_or(|(id, _)| id != databases.stream().report().history.id) {
        return Err("ERR PSYNC FAILOVER replid must match my replid.".into());
    }
    server.replication.follow(None)
}

fn psync(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let Some(next) = integer(args[2]) else { return state.refuse("ERR value is not an integer or out of range") };
    let offset = u64::try_from(next).ok().and_then(|next| next.checked_sub(1));
    let known = ReplicationId::parse(args[1]).zip(offset);
    if args.get(3).is_some_and(|word| word.eq_ignore_ascii_case(b"failover"))
        && let Err(text) = promote(server, known)
    {
        return state.refuse(text);
    }
    match sync_error(server, state, known) {
        Some(text) => state.refuse(text),
        None => Flow::ReplicaLink(SyncRequest { known, is_sync: false }),
    }
}

fn replconf(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let (pairs, rest) = args[1..].as_chunks::<2>();
    if !rest.is_empty() {
        return state.refuse(SYNTAX);
    }

    let mut asks_for_condition = false;
    let mut asks_for_dataset = false;
    for [option, value] in pairs {
        let replica = &mut state.replica;
        match option.to_ascii_lowercase().as_slice() {
            b"listening-port" => match integer(value).and_then(|port| u16::try_from(port).ok()) {
                Some(port) => replica.port = port,
                None => return state.refuse("ERR value is not an integer or out of range"),
            },
            b"ip-address" if value.len() > ADDRESS_BYTES_MAX => {
                let text =
                    format!("ERR REPLCONF ip-address provided by replica instance is too long: {} bytes", value.len());
                return state.refuse(text);
            }
            b"ip-address" => {
                let is_plain = |c: &char| c.is_ascii_graphic() && *c != ',' && *c != '=';
                replica.address = String::from_utf8_lossy(value).chars().filter(is_plain).collect();
            }
            b"capa" => {
                replica.takes_eof |= value.eq_ignore_ascii_case(b"eof");
                replica.knows_ids |= value.eq_ignore_ascii_case(b"psync2");
                asks_for_condition |= value.eq_ignore_ascii_case(b"condition");
                replica.wants_ancestry |= value.eq_ignore_ascii_case(Ancestry::CAPABILITY.as_bytes());
                asks_for_dataset |= value.eq_ignore_ascii_case(b"dataset");
            }
            b"version" => replica.is_valkey = value.split(|byte| *byte == b'.').next().and_then(integer) >= Some(9),
            // Acknowledgements get no reply, and are ignored before `PSYNC`.
            b"ack" | b"fack" | b"getack" => return Flow::Continue,
            b"rdb-only" => match integer(value) {
                Some(only) => replica.wants_snapshot_only = only == 1,
                None => return state.refuse("ERR value is not an integer or out of range"),
            },
            b"rdb-filter-only" => {
                let mut parts = SnapshotParts { keys: false, functions: false };
                for word in value.split(|byte| *byte == b' ').filter(|word| !word.is_empty()) {
                    if !word.eq_ignore_ascii_case(b"functions") {
                        return state.refuse([&b"ERR Unsupported rdb-filter-only option: "[..], word].concat());
                    }
                    parts.functions = true;
                }
                replica.parts = parts;
            }
            _ => return state.refuse([&b"ERR Unrecognized REPLCONF option: "[..], option].concat()),
        }
    }

    if asks_for_condition {
        state.out.simple(&server.replication.condition(asks_for_dataset));
        return Flow::Continue;
    }
    state.ok()
}

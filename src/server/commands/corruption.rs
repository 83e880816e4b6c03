//! `CORRUPTION`: lists and deletes the keys that have a corrupt value in a blob file.
//!
//! Both subcommands read all data on the session's thread, while other sessions continue. A delete reaches every
//! replica, so `DISCARD` is rejected where one of them may still have the value.

use super::{Command, Flow, SYNTAX, SessionState};
use crate::base::{ErrorKind, Result};
use crate::command::Failure;
use crate::command::registry::{ADMIN, Keys, LOADING, NO_MULTI, NOSCRIPT, SERVER, STALE, WRITE, help};
use crate::server::Server;
use crate::server::host::run_blocking;
use aidb_command::internal::DatabasesExt;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::container("corruption", CORRUPTION)
        .docs(SERVER, "1.0.0", "", "Finds and deletes keys with corrupt values."),
];

#[rustfmt::skip]
const CORRUPTION: &[Command] = &[
    Command::new("corruption|discard", discard, "[FORCE]", Keys::NONE, WRITE | ADMIN | NOSCRIPT | NO_MULTI)
        .docs(SERVER, "1.0.0", "O(bytes)", "Deletes and returns the keys with corrupt values, and removes the corrupt blob files."),
    Command::new("corruption|help", |_, state, _| { help(&mut state.out, CORRUPTION); Flow::Continue }, "", Keys::NONE, LOADING | STALE)
        .docs(SERVER, "1.0.0", "O(1)", "Lists the subcommands."),
    Command::new("corruption|keys", keys, "", Keys::NONE, ADMIN | NOSCRIPT | NO_MULTI)
        .docs(SERVER, "1.0.0", "O(bytes)", "Returns the database and name of each key with a corrupt value."),
];

/// Keys with their database numbers.
type KeyList = Vec<(usize, Vec<u8>)>;

fn keys(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    reply(state, run_blocking(|| find(server)))
}

fn discard(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let is_forced = match &args[2..] {
        [] => false,
        [option] if option.eq_ignore_ascii_case(b"force") => true,
        _ => return state.refuse(SYNTAX),
    };
    if server.cluster.is_some() {
        return state.refuse(
            "ERR a cluster node repairs itself from its peers: if no intact replica exists, DEL the keys that \
             CORRUPTION KEYS lists, and then run COMPACT",
        );
    }
    if !is_forced && !server.replication.replicas.positions().is_empty() {
        return state.refuse(
            "ERR a replica may have intact values: send FAILOVER to keep them, or CORRUPTION DISCARD FORCE to delete \
             the keys there too",
        );
    }

    let discarded = run_blocking(|| find_and_delete(server, state));
    reply(state, discarded)
}

fn find(server: &Server) -> Result<KeyList> {
    let mut found = Vec::new();
    if server.backend.engine().is_none() {
        return Ok(found);
    }

    for databases in server.backend.groups() {
        match databases.corrupt_keys() {
            // Another node serves this group now.
            Err(error) if *error.kind() == ErrorKind::NotLeader => {}
            keys => found.append(&mut keys?),
        }
    }
    Ok(found)
}

fn find_and_delete(server: &Server, state: &mut SessionState) -> Result<KeyList> {
    let Some(engine) = server.backend.engine() else { return Ok(Vec::new()) };
    let databases = server.backend.databases();
    let client = state.client.id;

    let mut discarded = Vec::new();
    for (db, key) in find(server)? {
        let context = state.context(server);
        if databases.discard_if_corrupt(db, &key, context, &mut |plan| server.publisher.announce(0, plan, client))? {
            state.wrote = true;
            discarded.push((db, key));
        }
    }
    if !discarded.is_empty() {
        tracing::warn!(keys = discarded.len(), "CORRUPTION DISCARD deleted keys with corrupt values");
    }

    // The client must learn which keys are gone even if their files stay.
    if let Err(error) = engine.compact_corrupt_blob_files() {
        tracing::warn!(%error, "failed to remove the corrupt blob files; run COMPACT to retry");
    }
    Ok(discarded)
}

fn reply(state: &mut SessionState, keys: Result<KeyList>) -> Flow {
    let keys = match keys {
        Ok(keys) => keys,
        Err(error) => return state.refuse(Failure::Store(error).text().as_bytes()),
    };

    state.out.array(keys.len());
    for (db, key) in keys {
        state.out.array(2);
        state.out.integer(db as i64);
        state.out.bulk(&key);
    }
    Flow::Continue
}

//! `CORRUPTION`: lists and deletes the keys that a corrupt blob file or table block has made unreadable.
//!
//! Both subcommands read all data on the session's thread, while other sessions continue. Only deleting the keys of
//! corrupt blocks makes them wait. A delete reaches every replica, so `DISCARD` is rejected where one of them may still
//! have the value.

use super::{Command, Flow, SYNTAX, SessionState};
use crate::Server;
use aidb_consensus::runtime::tasks::run_blocking;
use aidb_engine::base::{ErrorKind, Result};
use aidb_engine::lsm::DB;
use aidb_redis::command::db::LostKey;
use aidb_redis::command::registry::{ADMIN, Keys, LOADING, NO_MULTI, NOSCRIPT, SERVER, STALE, WRITE, help};
use aidb_redis::command::{Failure, Plan};
use aidb_redis::psync::ReplicationId;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::container("corruption", CORRUPTION)
        .docs(SERVER, "1.0.0", "", "Finds and deletes keys with corrupt values."),
];

#[rustfmt::skip]
const CORRUPTION: &[Command] = &[
    Command::new("corruption|discard", discard, "[FORCE]", Keys::NONE, WRITE | ADMIN | NOSCRIPT | NO_MULTI)
        .docs(SERVER, "1.0.0", "O(bytes)", "Deletes and returns the keys with corrupt values, and removes the corrupt files."),
    Command::new("corruption|help", |_, state, _| { help(&mut state.out, CORRUPTION); Flow::Continue }, "", Keys::NONE, LOADING | STALE)
        .docs(SERVER, "1.0.0", "O(1)", "Lists the subcommands."),
    Command::new("corruption|keys", keys, "", Keys::NONE, ADMIN | NOSCRIPT | NO_MULTI)
        .docs(SERVER, "1.0.0", "O(bytes)", "Returns the database and name of each key with a corrupt value."),
];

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

fn find(server: &Server) -> Result<Vec<LostKey>> {
    let Some(engine) = server.backend.engine() else { return Ok(Vec::new()) };
    // A cluster node replaces corrupt tables with data from its peers.
    let losses = server.cluster.is_none().then(|| engine.table_losses()).transpose()?;

    let mut found = Vec::new();
    for databases in server.backend.groups() {
        match databases.corrupt_keys(losses.as_ref()) {
            // Another node serves this group now.
            Err(error) if *error.kind() == ErrorKind::NotLeader => {}
            keys => found.append(&mut keys?),
        }
    }
    Ok(found)
}

fn find_and_delete(server: &Server, state: &mut SessionState) -> Result<Vec<LostKey>> {
    let Some(engine) = server.backend.engine() else { return Ok(Vec::new()) };
    let databases = server.backend.databases();
    let client = state.client.id;
    let mut announce = |plan: &Plan| server.publisher.announce(0, plan, client);

    let mut discarded = Vec::new();
    let losses = engine.table_losses()?;
    if !losses.ranges().is_empty() {
        let id = ReplicationId::random(|| engine.env().rand_u64());
        discarded = databases.discard_lost_keys(&losses, id, state.context(server), &mut announce)?;
        state.wrote = true;
    }
    drop(losses);

    // Scans fail at a corrupt block until it is compacted away, even if its keys are deleted.
    remove_corrupt_files(engine);
    let blob_keys = match databases.corrupt_keys(None) {
        // The client must learn which keys are gone.
        Err(error) if !discarded.is_empty() => {
            tracing::warn!(%error, "failed to search for more corrupt values; run CORRUPTION DISCARD again");
            Vec::new()
        }
        keys => keys?,
    };
    for (db, key) in blob_keys.into_iter().filter_map(|(db, key)| Some((db, key?))) {
        if databases.discard_if_corrupt(db, &key, state.context(server), &mut announce)? {
            state.wrote = true;
            discarded.push((db, Some(key)));
        }
    }
    if !discarded.is_empty() {
        tracing::warn!(keys = discarded.len(), "CORRUPTION DISCARD deleted keys with corrupt values");
    }

    remove_corrupt_files(engine);
    Ok(discarded)
}

/// Only logs a failure, because the client must learn which keys are gone even if their files stay.
fn remove_corrupt_files(engine: &DB) {
    if let Err(error) = engine.compact_corrupt_blob_files() {
        tracing::warn!(%error, "failed to remove the corrupt files; run COMPACT to retry");
    }
}

fn reply(state: &mut SessionState, keys: Result<Vec<LostKey>>) -> Flow {
    let keys = match keys {
        Ok(keys) => keys,
        Err(error) => return state.refuse(Failure::Store(error).text().as_bytes()),
    };

    state.out.array(keys.len());
    for (db, key) in keys {
        state.out.array(2);
        state.out.integer(db as i64);
        match key {
            Some(key) => state.out.bulk(&key),
            None => state.out.null(),
        }
    }
    Flow::Continue
}

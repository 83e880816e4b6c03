//! Health checks. They ask the state by which sessions admit commands, and wait for no key and no device.

use crate::server::Server;
use crate::server::cluster::view::LeaseState;

pub(super) const STOPPING: &str = "the server is stopping";

/// Nothing, or the reason why a client would get an error or no reply.
pub(super) type Verdict = Result<(), &'static str>;

fn unless(is_so: bool, why: &'static str) -> Verdict {
    if is_so { Err(why) } else { Ok(()) }
}

/// Fails only if a restart is the remedy.
pub(super) fn is_alive(server: &Server) -> Verdict {
    unless(server.backend.needs_restart(), "the disk has failed, and writes are refused until a restart")
}

/// Checks that a new client could read any key.
pub(super) fn serves_reads(server: &Server) -> Verdict {
    unless(server.stopping.is_set(), STOPPING)?;
    unless(!server.loading.is_over(), "the data is being loaded")?;
    unless(server.idle.get().is_some(), "this server waits for CLUSTER MEET")?;
    unless(server.replication.replica.hides_data(), "this replica waits for its master")?;
    if let Some(cluster) = &server.cluster {
        unless(!cluster.leaderless().is_empty(), "some slots have no leader")?;
        unless(cluster.lease_state() != LeaseState::Held, "this node waits for a majority")?;
    }
    unless(server.clients.len() >= server.config().maxclients, "maxclients is reached")?;
    unless(server.scripts.busy().is_some(), "a script runs for too long")?;
    unless(server.pause.holds(&server.env, || false), "clients are paused")
}

/// Checks that it could also write, unless this is a replica.
pub(super) fn serves_all(server: &Server) -> Verdict {
    serves_reads(server)?;
    is_alive(server)?;
    unless(server.backend.refuses_writes() || server.syncer.is_failing(), "the disk refuses writes")?;
    if server.replication.follows() {
        return Ok(());
    }
    unless(server.saves.refuses_writes(), "writes are refused, since the last snapshot has failed")?;
    unless(server.backend.databases().lacks_replicas(), "writes are refused by min-replicas-to-write")?;
    unless(server.memory.is_used_up(), "writes are refused by maxmemory")?;
    unless(server.pause.holds_data(&server.env), "writes are paused")
}

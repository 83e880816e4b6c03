//! HTTP health checks, based on the server's health and command admission state. They never block on key locks or I/O.
//!
//! With a single group, `/readyz?clients` passes only once the leader has connected to this node. For `/stopz`, peers
//! with a full disk count as ready if this node's disk is full too.

use crate::Server;
use crate::clustering::view::LeaseState;
use aidb_engine::base::health::HealthState;
use aidb_env::planted;
use aidb_redis::command::refusals::UNREADY_BY_MAXMEMORY;

pub(super) const STOPPING: &str = "the server is stopping";

/// A health check result. The error explains why clients cannot be served.
pub(super) type Verdict = Result<(), &'static str>;

fn unless(is_so: bool, why: &'static str) -> Verdict {
    if is_so { Err(why) } else { Ok(()) }
}

/// Describes a state without its cause, which could reveal storage locations.
pub(super) fn describe(state: HealthState) -> &'static str {
    match state {
        HealthState::Healthy => "all is well",
        HealthState::Slow => "the disk is slow",
        HealthState::CatchingUp => "the data is catching up with other servers",
        HealthState::Full => "the disk refuses writes",
        HealthState::Stalled => "the disk is stalled",
        _ => "data on the disk is corrupt; see the log for the file and the remedy",
    }
}

/// Fails only if the server needs a restart.
pub(super) fn is_alive(server: &Server) -> Verdict {
    unless(server.deletion().is_some(), "the data directory or its log was deleted, and writes are refused")?;
    unless(server.backend.needs_restart(), "the disk has failed, and writes are refused until a restart")
}

/// Checks that a new client could read. A cluster node needs no local replicas for that, because it sends clients to
/// the leaders.
pub(super) fn serves_clients(server: &Server) -> Verdict {
    unless(server.stopping.is_set(), STOPPING)?;
    unless(!server.loading.is_over(), "the data is being loaded")?;
    unless(server.idle.get().is_some(), "this server is waiting for CLUSTER MEET")?;
    unless(server.replication.replica.hides_data(), "this replica is waiting for its master")?;
    let state = server.health().state;
    unless(state == HealthState::Stalled, describe(state))?;
    if let Some(cluster) = &server.cluster {
        unless(!cluster.leaderless().is_empty(), "some slots have no leader")?;
        unless(cluster.lease_state() != LeaseState::Held, "this node is waiting for a majority")?;
        let is_unreachable = cluster.has_one_group() && !cluster.can_forward_clients();
        unless(is_unreachable, "the leader has not connected to this node yet")?;
    } else {
        has_data(server)?;
    }

    unless(server.clients.len() >= server.config().maxclients, "maxclients is reached")?;
    unless(server.scripts.busy().is_some(), "a script has been running for too long")?;
    unless(server.pause.holds(&server.env, || false), "clients are paused")
}

/// Checks that a new client could read and that local data is current, so that a rolling restart can proceed.
pub(super) fn serves_reads(server: &Server) -> Verdict {
    serves_clients(server)?;
    has_data(server)
}

/// Checks the local data. A full or corrupt disk passes unless another server has data that this one lacks.
fn has_data(server: &Server) -> Verdict {
    let state = server.health().state;
    unless(!state.is_ready() && server.lacks_copies(state), describe(state))
}

/// Checks that the cluster would remain available without this node.
pub(super) fn may_stop(server: &Server) -> Verdict {
    let is_needed = server.cluster.as_ref().is_some_and(|cluster| !cluster.may_stop());
    unless(is_needed, "stopping this node would leave a group with no majority of ready nodes")
}

/// Checks that a new client could read and, except on a replica, write.
pub(super) fn serves_all(server: &Server) -> Verdict {
    serves_reads(server)?;
    is_alive(server)?;
    let state = server.health().state;
    let is_at_maxdisk = state == HealthState::Full && server.backend.databases().exceeds_maxdisk();
    unless(is_at_maxdisk && !server.backend.refuses_writes(), "writes are refused by maxdisk")?;
    unless(!state.is_ready(), describe(state))?;

    // In a cluster, the disks of other nodes may be full.
    unless(server.backend.refuses_writes() || server.backend.lacks_space(), describe(HealthState::Full))?;
    if server.replication.follows() {
        return Ok(());
    }

    unless(server.saves.refuses_writes(), "writes are refused, since the last snapshot has failed")?;
    let lacks_replicas = server.backend.databases().lacks_replicas();
    planted!("server_ready_without_replicas" => let lacks_replicas = false);
    unless(lacks_replicas, "writes are refused by min-replicas-to-write")?;
    unless(server.memory.is_used_up(), UNREADY_BY_MAXMEMORY.0)?;
    unless(server.pause.blocks_writes(&server.env), "writes are paused")
}

//! Profile `node`: tests the complete production server, with clients and operators speaking RESP over simulated TCP.
//!
//! A seed selects a single server, a master with replicas, or a cluster with one or more groups. Clients send requests
//! generated from the command table while operators stop, add, forget and replace nodes and the simulator injects
//! faults. The model in `check/server` checks each reply and each copy of the data immediately. Once faults stop, the
//! nodes must serve requests within 30 simulated seconds, be fully replicated, and agree.
//!
//! | file | holds |
//! |---|---|
//! | `case.rs` | the workload as plain data |
//! | `releases.rs` | nodes of earlier releases, and their checker |
//! | `generate.rs`, `kinds.rs`, `focus.rs` | case generation; step weights for mixed and focused seeds |
//! | `staging.rs`, `rules.rs` | seeds for operator procedures; the rules that a sweep must reach |
//! | `production.rs` | seeds that reproduce production conditions |
//! | `request_generator.rs`, `aging.rs`, `settings.rs` | random requests; aging workloads; random settings |
//! | `conversation.rs`, `commands.rs` | pipelines of generated requests; requests with unchecked replies |
//! | `observe.rs` | events for the model, and faults at coverage points |
//! | `shared.rs` | node state and recorded history |
//! | `supervisor.rs` | node starts and exits |
//! | `client.rs` | connections, redirects, and the outcome of a request |
//! | `data.rs`, `metadata.rs` | application steps on keys; on libraries, users and settings |
//! | `operator.rs`, `admin_requests.rs` | operator steps; generated admin requests |
//! | `procedures.rs` | sequences of restores, recoveries and other operator procedures |
//! | `failover.rs` | exactly-once execution across leader changes and broken links |
//! | `name_index.rs` | switching the name index on and off, and scans by prefix |
//! | `standby.rs`, `leader_zone.rs` | a replica of a cluster whose leader changes; a preferred zone for that leader |
//! | `source.rs` | the cluster as the standby of a master that loses its data |
//! | `fencing.rs` | clients that are killed while they write |
//! | `backups.rs`, `restores.rs` | backups and health checks; restoring a master from backup |
//! | `disks.rs` | corrupted, slow and hung disks; stopping each node as soon as the previous one is ready |
//! | `corruption.rs` | corruption of arbitrary files |
//! | `bounds.rs` | continuous load and data churn |
//! | `fault_scenarios.rs` | correlated and transient faults |
//! | `impostors.rs` | impostors on cluster links |
//! | `healing.rs`, `drills.rs` | checks and operations that must succeed after the last fault |
//! | `every_command.rs` | each data command must succeed after the last fault |
//! | `background_jobs.rs` | deadlines for background jobs |
//! | `audit/` | what the servers report about themselves, and whether settings take effect |
//! | `drive.rs` | the run |
//!
//! | checker | file | kinds of violation |
//! |---|---|---|
//! | backup consistency | `check/cut.rs` | `backup-gap` |
//! | probes, the bound of `everysec` | `disks.rs` | `false-readiness`, `unsynced-too-long` |
//! | automatic repairs | `fault_scenarios.rs`, `restores.rs`, `source.rs` | `data-given-up` |
//! | space and memory | `bounds.rs`, `client_memory.rs`, `command_memory.rs` | `unbounded` |
//! | links | `impostors.rs` | `stranger-admitted` |
//! | restores | `backups.rs` | `lost-backup` |
//! | registers | `check/register.rs`, `metadata.rs` | `stale-metadata`, `lost-setting` |
//! | leases on the metadata, its version | `check/metadata.rs`, `releases.rs` | `stale-metadata`, `old-node-misreads` |
//! | members, replicas | `supervisor.rs`, `check/replicas.rs` | `false-refusal`, `copy-dropped`, `empty-voter` |
//! | clocks, subscribers, scans, liveness | `healing.rs` | `lost-lease`, `lost-message`, `lost-reply`, `wrong-scan`, `databases-apart`, `no-progress` |
//!
//! **Limits:** the worker threads of tokio, the kernel's TCP, Unix sockets and the TLS port are left to
//! `tests/it`.

mod admin_requests;
mod aging;
mod audit;
mod background_jobs;
mod backups;
mod bounds;
pub mod case;
mod client;
mod client_memory;
mod command_memory;
mod commands;
mod conversation;
mod corruption;
mod data;
mod disks;
mod drills;
mod drive;
mod every_command;
mod failover;
mod fault_scenarios;
mod fencing;
mod focus;
mod generate;
mod healing;
#[cfg(target_os = "linux")]
mod impostors;
mod kinds;
mod leader_zone;
mod metadata;
mod name_index;
mod observe;
mod operator;
mod procedures;
mod production;
mod releases;
mod request_generator;
mod restores;
pub(crate) mod rules;
mod settings;
mod shared;
mod source;
mod staging;
mod standby;
mod supervisor;

pub(super) use drive::run;
pub(crate) use generate::TABLE;

use super::{Profile, cluster};
use aidb_sim::WorldConfig;
use std::collections::BTreeSet;

/// Generates the world and the workload of `seed`.
pub(crate) fn generate(profile: Profile, seed: u64, planted: &BTreeSet<String>) -> (WorldConfig, case::Workload) {
    let (world, mut workload) = generate::case(profile, seed, planted);
    name_index::stage(&mut workload, seed);
    (world, workload)
}

/// Planted Raft bugs that are visible in client replies.
const CLIENT_VISIBLE_RAFT_BUGS: [&str; 2] = ["raft_ack_before_sync", "raft_reply_before_commit"];

/// Returns the bugs that can be planted.
pub(crate) fn planted_bugs(profile: Profile) -> Vec<(&'static str, &'static str)> {
    use aidb_redis::{command, persistence, psync, repository};

    let mut single = [command::PLANTED_BUGS, persistence::PLANTED_BUGS].concat();
    // A server syncs the directory again for its dataset record, so only `a_saved_snapshot_survives_a_power_loss` sees this.
    single.retain(|(bug, _)| *bug != "rdb_dir_not_synced");
    single.extend(command::HANDLER_PLANTED_BUGS);
    // The other step bugs need a crash within one command, which `step_scenarios.rs` injects at every operation.
    single.extend(command::STEP_PLANTED_BUGS.iter().filter(|(bug, _)| *bug == "cmd_step_marker_kept"));
    let mut replicas = [psync::PLANTED_BUGS, command::FOLLOW_PLANTED_BUGS].concat();
    let server = aikv::PLANTED_BUGS;

    match profile {
        Profile::Redis => single,
        Profile::Replica => {
            replicas.extend(server.iter().filter(|(bug, _)| *bug == "server_stream_unsynced"));
            replicas
        }
        _ => {
            let mut cluster_bugs = cluster::all_planted_bugs();
            cluster_bugs.retain(|(bug, _)| CLIENT_VISIBLE_RAFT_BUGS.contains(bug) || cluster::BY_SERVERS.contains(bug));
            [server, &single, &replicas, repository::PLANTED_BUGS, &cluster_bugs].concat()
        }
    }
}

/// Returns the declared coverage points.
pub(crate) fn coverage_points() -> Vec<&'static str> {
    [aikv::MARKS, &[cluster::RENEWED]].concat()
}

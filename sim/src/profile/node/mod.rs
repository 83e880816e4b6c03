//! Profile `node`: the shipped server, whole, with clients and operators that speak RESP over simulated TCP.
//!
//! A seed chooses a single server, a master with replicas, or a cluster of one or several groups. Clients send requests
//! from the table of commands. Operators stop, add, forget and replace nodes meanwhile, and the world adds its faults. The model of
//! `check/server` judges each reply and each copy at once. Then the faults end: the nodes must serve within 30 simulated seconds, have all
//! their copies, and agree.
//!
//! The server is compiled into the crate `aidb-sim-node`, which installs it here.
//!
//! | file | holds |
//! |---|---|
//! | `case.rs` | the workload as plain data |
//! | `releases.rs` | nodes of earlier releases, and their checker |
//! | `generate.rs`, `kinds.rs`, `focus.rs` | from a seed to a workload and a world; the weights of steps, in a mix and with a focus |
//! | `production.rs` | the seeds with a state of production |
//! | `draw.rs`, `habits.rs`, `settings.rs` | requests from the server's table; those that wear large collections; settings from their table |
//! | `talk.rs`, `commands.rs` | rounds of drawn requests; requests whose replies are not judged |
//! | `observe.rs` | events for the model, and faults at marks |
//! | `shared.rs` | the state of the nodes, and the evidence |
//! | `supervisor.rs` | starts of a node, and its exits |
//! | `client.rs` | connections, redirects, and the outcome of a request |
//! | `data.rs`, `metadata.rs` | the steps of applications: on keys; on libraries, users and settings |
//! | `operator.rs`, `orders.rs` | the steps of operators; their requests, drawn from the syntax |
//! | `fencing.rs` | clients that are killed while they write |
//! | `backups.rs`, `restores.rs` | backups and health checks; masters that go back to a backup |
//! | `disks.rs` | damaged, slow and hanging disks; nodes that go as soon as the last one is ready |
//! | `damage.rs` | damage of any file of a directory |
//! | `bounds.rs` | servers that are never idle, and data that comes and goes |
//! | `troubles.rs` | troubles that strike all nodes at once, or that pass |
//! | `strangers.rs` | strangers at the links of a cluster |
//! | `healing.rs`, `drills.rs` | the checks after the last fault; the functions that an operator tries then |
//! | `drive.rs` | the run |
//!
//! | checker | file | kinds of violation |
//! |---|---|---|
//! | cut of a backup | `check/cut.rs` | `backup-gap` |
//! | probes, the bound of `everysec` | `disks.rs` | `false-readiness`, `unsynced-too-long` |
//! | automatic repairs | `troubles.rs`, `restores.rs` | `data-given-up` |
//! | space and memory | `bounds.rs` | `unbounded` |
//! | links | `strangers.rs` | `stranger-admitted` |
//! | restores | `backups.rs` | `lost-backup` |
//! | registers | `check/register.rs`, `metadata.rs` | `stale-metadata`, `lost-setting` |
//! | leases on the metadata, its version | `check/metadata.rs`, `releases.rs` | `stale-metadata`, `old-node-misreads` |
//! | members, replicas | `supervisor.rs`, `check/replicas.rs` | `false-refusal`, `copy-dropped`, `empty-voter` |
//! | clocks, subscribers, scans, liveness | `healing.rs` | `lost-lease`, `lost-message`, `lost-reply`, `wrong-scan`, `databases-apart`, `no-progress` |
//!
//! **Limits:** the worker threads of tokio, the kernel's TCP, Unix sockets and the TLS port are left to
//! `tests/it`.

mod backups;
mod bounds;
pub mod case;
mod client;
mod commands;
mod damage;
mod data;
mod disks;
mod draw;
mod drills;
mod drive;
mod fencing;
mod focus;
mod generate;
mod habits;
mod healing;
mod kinds;
mod metadata;
mod observe;
mod operator;
mod orders;
mod production;
mod releases;
mod restores;
mod settings;
mod shared;
#[cfg(target_os = "linux")]
mod strangers;
mod supervisor;
mod talk;
mod troubles;

#[doc(hidden)]
pub use crate::program::Program;

use super::{Profile, Run, Workload, cluster};
use crate::case::Case;
use crate::excuses::RuleCounts;
use std::collections::BTreeSet;

/// Builds the case of `seed`.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    case_of(Profile::Node, seed, planted)
}

pub(super) fn case_of(profile: Profile, seed: u64, planted: &BTreeSet<String>) -> Case {
    let (world, workload) = generate::case(profile, seed, planted);
    Case { profile: profile.name().to_owned(), ..Case::new(world, Workload::Node(workload)) }
}

/// Runs a case.
///
/// # Panics
/// The case belongs to another profile, or this program lacks the server; see [`Profile::can_run`](super::Profile::can_run).
pub fn run(case: &Case) -> Run {
    run_counting(case).0
}

/// As [`run`]; returns also how often each rule was applied.
pub(super) fn run_counting(case: &Case) -> (Run, RuleCounts) {
    match &case.workload {
        Workload::Node(workload) => drive::run(&case.world, workload),
        Workload::Redis(workload) => drive::run(&case.world, &super::redis::requests::of(workload)),
        Workload::Replica(workload) => drive::run(&case.world, &super::replica::requests::of(workload)),
        Workload::Cluster(workload) => drive::run(&case.world, &cluster::requests::of(workload)),
        _ => panic!("a case of profile {}", case.profile),
    }
}

/// Bugs of the Raft layer that show in replies.
const FOUND_BELOW: [&str; 2] = ["raft_ack_before_sync", "raft_reply_before_commit"];

/// Returns the bugs that can be planted.
pub(super) fn planted_bugs(profile: Profile) -> Vec<(&'static str, &'static str)> {
    use aidb::{command, persistence, replication, repository};

    let handlers = if command::HAS_HANDLER_BUGS { command::HANDLER_PLANTED_BUGS } else { &[] };
    let single = [command::PLANTED_BUGS, handlers, persistence::PLANTED_BUGS].concat();
    let mut replicas = [replication::PLANTED_BUGS, command::FOLLOW_PLANTED_BUGS].concat();
    let server = Program::installed().map_or(&[][..], |program| program.planted_bugs);

    match profile {
        Profile::Redis => single,
        Profile::Replica => {
            replicas.extend(server.iter().filter(|(bug, _)| *bug == "server_stream_unsynced"));
            replicas
        }
        _ => {
            let mut below = cluster::all_planted_bugs();
            below.retain(|(bug, _)| FOUND_BELOW.contains(bug) || cluster::BY_SERVERS.contains(bug));
            [server, &single, &replicas, repository::PLANTED_BUGS, &below].concat()
        }
    }
}

/// Returns the declared coverage marks.
pub(super) fn marks() -> Vec<&'static str> {
    Program::installed().map_or(Vec::new(), |program| [program.marks, &[cluster::RENEWED]].concat())
}

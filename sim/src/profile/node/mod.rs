//! Profile `node`: the shipped server, whole, with clients and operators that speak RESP over simulated TCP.
//!
//! A seed chooses a single server, a master with replicas, or a cluster of one or several groups. Clients use counters, queues, leases,
//! scripts and users. Operators stop, add, forget and replace nodes meanwhile, and the world adds its faults. Then the faults end: the nodes
//! must serve within 30 simulated seconds, have all their copies, and agree. The checkers see replies, exit statuses, saved files,
//! and the members of each group.
//!
//! The server is compiled into the crate `aidb-sim-node`, which installs it here.
//!
//! | file | holds |
//! |---|---|
//! | `case.rs` | the workload as plain data |
//! | `generate.rs`, `focus.rs`, `commands.rs` | from a seed to a workload and a world; requests whose replies are not judged |
//! | `shared.rs` | the state of the nodes, and the evidence |
//! | `supervisor.rs` | starts of a node, and its exits |
//! | `client.rs` | connections, redirects, and the outcome of a request |
//! | `data.rs`, `metadata.rs` | the steps of applications: on keys; on libraries, users and settings |
//! | `operator.rs` | the steps of operators |
//! | `backups.rs` | backups and health checks |
//! | `healing.rs` | the checks after the last fault |
//! | `drive.rs` | the run |
//!
//! | checker | file | kinds of violation |
//! |---|---|---|
//! | linearizability, cut of a backup | `check/linear.rs`, `check/cut.rs` | `not-linearizable`, `backup-gap` |
//! | restores | `backups.rs` | `lost-backup` |
//! | lineage | `check/lineage.rs`, `data.rs` | `copy-apart`, `wait-broken` |
//! | queue | `check/queue.rs` | `lost-job` |
//! | registers | `check/register.rs`, `metadata.rs` | `stale-metadata`, `lost-setting` |
//! | members, replicas | `supervisor.rs`, `check/replicas.rs` | `false-refusal`, `copy-dropped`, `empty-voter` |
//! | leases, subscribers, liveness | `healing.rs` | `lost-lease`, `late-lease`, `lost-message`, `lost-write`, `no-progress` |
//!
//! **Limits:** only backups are damaged at rest. The worker threads of tokio, the kernel's TCP, Unix sockets and the TLS port are left to
//! `tests/it`.

mod backups;
pub mod case;
mod client;
mod commands;
mod data;
mod drive;
mod focus;
mod generate;
mod healing;
mod metadata;
mod operator;
mod race;
mod shared;
mod supervisor;

pub(super) use drive::run as run_workload;

use super::{Run, Workload, cluster};
use crate::case::Case;
use std::collections::BTreeSet;
use std::sync::OnceLock;

/// The server, compiled for the simulator.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct Program {
    /// Runs it with the arguments of a command line until it ends.
    pub main: fn(&[String]) -> Result<(), String>,
    /// Its planted bugs.
    pub planted_bugs: &'static [(&'static str, &'static str)],
    /// Its coverage marks.
    pub marks: &'static [&'static str],
}

static PROGRAM: OnceLock<Program> = OnceLock::new();

impl Program {
    /// Makes it the server of all worlds in this process, unless there is one.
    pub fn install(self) {
        PROGRAM.get_or_init(|| self);
    }

    pub(super) fn installed() -> Option<Program> {
        PROGRAM.get().copied()
    }
}

/// Builds the case of `seed`.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    let (world, workload) = generate::case(seed, planted);
    Case::new(world, Workload::Node(workload))
}

/// Runs a case.
///
/// # Panics
/// The case belongs to another profile, or this program lacks the server; see [`Profile::can_run`](super::Profile::can_run).
pub fn run(case: &Case) -> Run {
    let Workload::Node(workload) = &case.workload else { panic!("a case of profile {}", case.profile) };
    run_workload(&case.world, workload)
}

/// Bugs of the Raft layer that show in replies.
const FOUND_BELOW: [&str; 2] = ["raft_ack_before_sync", "raft_reply_before_commit"];

/// Returns the bugs that can be planted.
pub(super) fn planted_bugs() -> Vec<(&'static str, &'static str)> {
    let is_found = |bug: &&str| FOUND_BELOW.contains(bug) || cluster::BY_SERVERS.contains(bug);
    let below = cluster::all_planted_bugs().into_iter().filter(|(bug, _)| is_found(bug));
    Program::installed()
        .iter()
        .flat_map(|program| program.planted_bugs)
        .chain(aidb::repository::PLANTED_BUGS)
        .copied()
        .chain(below)
        .collect()
}

/// Returns the declared coverage marks.
pub(super) fn marks() -> Vec<&'static str> {
    Program::installed().map_or(Vec::new(), |program| [program.marks, &[cluster::RENEWED]].concat())
}

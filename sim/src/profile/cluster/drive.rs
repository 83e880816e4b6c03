//! Drives a cluster run: starts and restarts nodes while clients send commands, then stops the faults and compares all
//! nodes.

use super::client::Client;
use super::generate::has_small_chunks;
use super::process::{self, Request, encode};
use super::shared::Shared;
use super::workload::{ClusterOp, ClusterWorkload};
use crate::check::linear::Call;
use crate::check::{errors, linear};
use crate::host::world;
use crate::profile::Run;
use crate::profile::steps::{StepId, split};
use crate::runtime::net::SimNet;
use crate::{SimEnv, SimJoin, Violation, WorldConfig, roll};
use aidb::cluster::Node;
use aidb::env::{Env, EnvJoin};
use std::any::Any;
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The driver fiber's network address. Clients use the addresses above it.
pub(super) const DRIVER_ADDRESS: u8 = 100;
/// Time limit for a cluster to respond and converge after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Client request timeout after the last fault.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to poll for convergence.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of nodes killed during snapshots in one run.
const KILLS_MAX: u32 = 6;

/// Runs `workload` in `world`.
pub(crate) fn run(world: &WorldConfig, workload: &ClusterWorkload) -> Run {
    let shared = Shared::new(workload.shape, world.seed);
    let process_shared = shared.clone();
    let workload = workload.clone();
    let seed = world.seed;
    let mut outcome = crate::run(world, |harness| {
        harness.run_process(move |env| drive_cluster(&env, &process_shared, &workload, seed));
    });
    shared.with(|state| {
        if outcome.violation.is_none() {
            outcome.violation = errors::check(&state.complaints, &outcome, false);
        }
        for (key, history) in &state.histories {
            match linear::verdict(history) {
                Ok(is_checked) => state.counts.unjudged += if is_checked { 0 } else { history.len() as u64 },
                Err(why) => {
                    let message = format!("key {key}: {why}");
                    outcome.violation.get_or_insert(Violation { kind: "not-linearizable".into(), message });
                }
            }
        }
        Run { outcome, counts: state.counts, unavailable: false }
    })
}

/// The driver fiber, which starts the nodes, runs the clients and shuts the cluster down.
fn drive_cluster(env: &SimEnv, shared: &Rc<Shared>, workload: &ClusterWorkload, seed: u64) {
    let nodes = 1..=shared.shape.nodes;
    let net = SimNet::new(DRIVER_ADDRESS, shared.shape.nodes);
    if has_small_chunks(seed) {
        interrupt_snapshots(shared.clone(), seed);
    }

    let supervisor = |node| {
        let supervisor_env = env.clone();
        let shared = shared.clone();
        let new_disk_percent = workload.new_disk_percent;
        let work = move || supervise(&supervisor_env, &shared, node, new_disk_percent);
        env.spawn_local(format!("keeper of node {node}"), work)
    };
    let supervisors: Vec<SimJoin> = nodes.map(supervisor).collect();

    let timeout = Duration::from_millis(workload.timeout_ms.into());
    let segments = split(&workload.steps);
    for (index, segment) in segments.iter().enumerate() {
        let client = |(address, steps): (u8, &Vec<(StepId, ClusterOp)>)| {
            let mut client = Client::new(env, shared, address);
            let steps = steps.clone();
            let work = move || {
                for (id, op) in &steps {
                    client.step(*id, op, timeout);
                }
            };
            env.spawn_local(format!("client {address}"), work)
        };
        let clients: Vec<SimJoin> = (DRIVER_ADDRESS + 1..).zip(&segment.clients).map(client).collect();
        for client in clients {
            client.join();
        }

        if index + 1 == segments.len() {
            break;
        }
        if segment.end.close {
            close(&net, shared);
        } else {
            let loss = env.loss(roll(seed, "reopen", index as u64));
            env.crash_nodes(None, segment.end.power_loss.then_some(loss));
        }
    }

    heal(env, shared);
    shared.with(|state| state.is_over = true);
    close(&net, shared);
    for supervisor in supervisors {
        supervisor.join();
    }
}

/// Splits snapshots into small chunks, and sometimes kills a node between two of them.
fn interrupt_snapshots(shared: Rc<Shared>, seed: u64) {
    let nodes = shared.shape.nodes;
    let chunks = Cell::new(0);
    let kills = Cell::new(0);
    for node in 1..=nodes {
        world()
            .machines
            .borrow_mut()
            .get(node)
            .limits
            .extend([("cluster.part_bytes", 100), ("cluster.parts_at_once", 1)]);
    }

    let observer = move |event: &dyn Any| {
        if event.downcast_ref() == Some(&"raft.snapshot_part_stored") && !shared.with(|state| state.is_healing) {
            let node = 1 + roll(seed, "part", chunks.replace(chunks.get() + 1)) % (3 * u64::from(nodes));
            if node <= nodes.into() && kills.replace(kills.get() + 1) < KILLS_MAX {
                SimEnv::RUNNING.crash_nodes(Some(node as u8), None);
            }
        }
    };
    assert!(world().observer.set(Box::new(observer)).is_ok(), "a run has one observer");
}

/// Runs a node, restarting it whenever it exits, until the run is over.
fn supervise(env: &SimEnv, shared: &Rc<Shared>, node: u8, new_disk_percent: u8) {
    for starts in 0.. {
        while shared.with(|state| state.dead.contains(&node)) {
            env.sleep(POLL_INTERVAL);
        }
        let process_shared = shared.clone();
        let dir = shared.dir(node, starts << 8 | u64::from(node), new_disk_percent);
        env.run_node(node, move |env| process::run(&env, &process_shared, node, &dir));
        if shared.with(|state| state.is_over) {
            return;
        }
        env.sleep(shared.away(starts << 8 | u64::from(node)));
    }
}

/// Asks every node to shut down cleanly.
fn close(net: &SimNet, shared: &Rc<Shared>) {
    for node in 1..=shared.shape.nodes {
        net.post(node, encode(&Request::Close));
    }
}

/// Stops the faults for a majority first, which must make progress alone, and then for the remaining nodes.
fn heal(env: &SimEnv, shared: &Rc<Shared>) {
    let nodes = shared.shape.nodes;
    let mut dead = env.end_faults(nodes);
    shared.with(|state| state.is_healing = true);
    if shared.with(|state| state.sound.len()) < nodes.into() {
        // A node that lost its disk needs all of its peers to recover.
        env.end_left();
        dead.clear();
    }

    shared.with(|state| state.dead.clone_from(&dead));
    for node in &dead {
        env.crash_nodes(Some(*node), Some(env.loss((*node).into())));
    }

    await_available_keys(env, shared);
    env.end_left();
    shared.with(|state| state.dead.clear());
    await_convergence(env, shared);
}

/// Checks that every key becomes readable and writable within the recovery timeout.
fn await_available_keys(env: &SimEnv, shared: &Rc<Shared>) {
    let deadline = env.now().after(RECOVERY_TIMEOUT);
    let remaining = || deadline.since(env.now());
    let keys: Vec<u8> = shared.with(|state| state.histories.keys().copied().collect());
    let mut client = Client::new(env, shared, DRIVER_ADDRESS);
    for (key, call) in
        keys.into_iter().chain([u8::MAX]).flat_map(|key| [(key, Call::Get), (key, Call::Set(StepId::MAX))])
    {
        while !client.ask(StepId::MAX, key, &[call], remaining(), REPLY_TIMEOUT) {
            if remaining().is_zero() {
                env.violation(
                    "no-progress",
                    format!(
                        "{call:?} on key {key} has not completed {RECOVERY_TIMEOUT:?} after the last fault{}",
                        describe_replicas(shared)
                    ),
                );
            }
        }
    }
}

/// Checks that each group's members converge within the recovery timeout.
fn await_convergence(env: &SimEnv, shared: &Rc<Shared>) {
    let deadline = env.now().after(RECOVERY_TIMEOUT);
    // For each member: its last applied index, and the end of its log.
    let progress = |group| -> Vec<Option<(u64, u64)>> {
        let running = running(shared);
        let member_progress =
            |member| running.iter().find(|(number, _)| *number == member).map(|(_, node)| node.progress(group));
        (1..=shared.shape.nodes).map(member_progress).collect()
    };
    let has_converged = |all: &Vec<Option<(u64, u64)>>| {
        all.iter().all(|at| *at == all[0] && at.is_some_and(|(applied, last)| applied == last))
    };
    let all = || (0..shared.shape.groups.into()).map(progress).collect::<Vec<_>>();
    while !all().iter().all(has_converged) {
        if deadline.since(env.now()).is_zero() {
            let what = format!(
                "the groups have not converged {RECOVERY_TIMEOUT:?} after the last fault; log positions: {:?}",
                all()
            );
            env.violation("no-progress", what);
        }
        env.sleep(POLL_INTERVAL);
    }
}

/// Returns the running nodes. Call this only after faults have stopped, because dropping the last reference to a
/// crashed node blocks forever.
fn running(shared: &Rc<Shared>) -> Vec<(u8, Arc<Node<SimEnv>>)> {
    shared.with(|state| state.running.iter().filter_map(|(number, node)| Some((*number, node.upgrade()?))).collect())
}

/// Describes the replicas on all running nodes, one per line.
fn describe_replicas(shared: &Rc<Shared>) -> String {
    let line = |group: usize, node: &Node<SimEnv>| {
        let replica = node.replica(group);
        let term = node.term(group);
        let (applied, last) = node.progress(group);
        let leader = node.leader(group).map(|leader| leader.0);
        format!("\n  group {}, replica {replica}: term {term}, leader {leader:?}, entry {applied} of {last}", group + 1)
    };
    let running = running(shared);
    let groups = 0..usize::from(shared.shape.groups);
    groups.flat_map(|group| running.iter().map(move |(_, node)| line(group, node))).collect()
}

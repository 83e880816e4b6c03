//! Drives a run: keeps the nodes running while clients execute their steps, and then runs the final checks.

use super::client::Client;
use super::generate::interrupts_snapshots;
use super::process::{self, Request};
use super::shared::{DRIVER_ADDRESS, Shared};
use super::workload::{Membership, RaftAction, RaftWorkload};
use super::{data, observe, recovery, slow_link};
use crate::check::{errors, linear};
use crate::profile::Run;
use aidb::env::{Env, NodeId};
use aidb_env::JoinHandle;
use aidb_sim::base::chooser::Salted;
use aidb_sim::host::world;
use aidb_sim::runtime::nodes::{crash_nodes, run_node};
use aidb_sim::{Simulated, Violation, WorldConfig, roll};
use std::any::Any;
use std::rc::Rc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Shrinks log segments from 64 KiB to 8 KiB.
const SEGMENT_DIVISOR: u64 = 8;

/// Runs `workload` in `world`.
pub(crate) fn run(world: &WorldConfig, workload: &RaftWorkload) -> Run {
    let shared = Shared::new(workload, world.seed);
    let driver_shared = shared.clone();
    let mut outcome = aidb_sim::run(world, |harness| {
        harness.run_process(move |env| drive(&env, &driver_shared));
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

fn drive(env: &Env, shared: &Rc<Shared>) {
    set_limits(shared);
    let observed = shared.clone();
    let observer = move |event: &dyn Any| observe::on_event(&observed, event);
    assert!(world().observer.set(Box::new(observer)).is_ok(), "a run has one observer");

    let supervisor = |node| {
        let supervisor_env = env.clone();
        let shared = shared.clone();
        env.spawn_local(format!("supervisor of node {node}"), move || supervise(&supervisor_env, &shared, node))
    };
    let supervisors: Vec<JoinHandle> = (1..=shared.shape.nodes).map(supervisor).collect();

    for (index, segment) in shared.segments.iter().enumerate() {
        let mut clients = Vec::new();
        for (number, steps) in segment.clients.iter().cloned().enumerate() {
            let mut client = Client::new(env, shared, number);
            clients.push(env.spawn_local(format!("client {number}"), move || {
                for (id, op) in steps {
                    client.step(id, op);
                }
            }));
        }
        for client in clients {
            client.join();
        }

        if index + 1 == shared.segments.len() {
            break;
        }
        if segment.end.close {
            for node in shared.nodes() {
                Request::Close.send(shared.net(DRIVER_ADDRESS), node);
            }
        } else {
            let loss = aidb_sim::runtime::nodes::loss(roll(shared.seed, "reopen", index as u64));
            crash_nodes(None, segment.end.power_loss.then_some(loss));
        }
    }

    recovery::heal(env, shared);
    slow_link::run(env, shared);
    shared.with(|state| state.is_over = true);
    for supervisor in supervisors {
        supervisor.join();
    }
}

/// Makes log segments, snapshot chunks and the entry cache small.
fn set_limits(shared: &Shared) {
    let mut random = Salted::new(roll(shared.seed, "chunks", 0));
    let chunks = random.pick(&[2, 4, 4, 16]);
    let mut limits = match shared.membership {
        Membership::Changing { .. } => vec![
            ("raft.segment_divisor", SEGMENT_DIVISOR),
            ("cluster.part_bytes", shared.keys as u64 * data::ENTRY_BYTES / chunks),
            ("cluster.parts_at_once", random.pick(&[chunks / 2, 2 * chunks])),
        ],
        Membership::Fixed { .. } if interrupts_snapshots(shared.seed) => {
            vec![("cluster.part_bytes", 100), ("cluster.parts_at_once", 1)]
        }
        Membership::Fixed { .. } => Vec::new(),
    };

    // In production the cache holds only the end of the log, which is the part that a new leader overwrites.
    if shared.has_action(|action| *action == RaftAction::Partition) && random.one_in(2) {
        limits.push(("raft.recent_bytes", shared.shape.log_bytes >> (1 + random.below(5))));
    }
    for node in 1..=shared.shape.nodes {
        world().machines.borrow_mut().get(node).limits.extend(limits.iter().copied());
    }
}

/// Runs a node while it is in service, and restarts it whenever it exits.
fn supervise(env: &Env, shared: &Rc<Shared>, node: u8) {
    let net = shared.net(DRIVER_ADDRESS);
    while !shared.with(|state| state.is_over) {
        if shared.with(|state| !state.nodes.contains(&node) || state.dead.contains(&node)) {
            env.sleep(POLL_INTERVAL);
            continue;
        }

        maybe_lose_disk(env, shared, node);
        let process_shared = shared.clone();
        run_node(node, move |env| process::run(&env, &process_shared, node));
        shared.with(|state| state.processes[usize::from(node)] = Default::default());

        // Peers usually notice the closed connections, and then skip the election timeout.
        if env.below(4) != 0 {
            for peer in shared.nodes().into_iter().filter(|peer| *peer != node) {
                Request::PeerExited(node).send(net, peer);
            }
        }
        env.sleep(Duration::from_millis(env.below(u64::from(shared.shape.downtime_ms_max).max(1))));
    }
}

/// Sometimes gives a node that is about to start an empty disk. This requires all other nodes to be intact, because
/// otherwise no node could tell which data was lost.
fn maybe_lose_disk(env: &Env, shared: &Shared, node: u8) {
    let Membership::Fixed { new_disk_percent, .. } = shared.membership else { return };
    let is_selected = env.below(100) < new_disk_percent.into();
    shared.with(|state| {
        let are_peers_intact = state.nodes.iter().all(|peer| *peer == node || state.intact.contains(peer));
        if is_selected && are_peers_intact && !state.is_healing {
            state.intact.remove(&node);
            shared.acknowledged.lose_disk(node);
            shared.promises.lose(NodeId(node.into()));
        }
    });
}

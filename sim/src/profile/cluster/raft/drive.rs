//! Drives a run: keeps the nodes running while clients execute their steps, then stops the faults and requires every
//! group to reach its target, accept a write and converge.

use super::client::Client;
use super::process::{self, Request};
use super::shared::Shared;
use super::workload::RaftWorkload;
use super::{data, observe, slow_link};
use crate::base::chooser::Salted;
use crate::check::errors;
use crate::host::world;
use crate::profile::Run;
use crate::profile::cluster::drive::DRIVER_ADDRESS;
use crate::runtime::net::SimNet;
use crate::{SimEnv, SimJoin, WorldConfig, roll};
use aidb::env::{Env, EnvJoin};
use std::any::Any;
use std::rc::Rc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How many polls a group has to recover after the last fault, which comes to 20 seconds.
const RECOVERY_POLLS: u32 = 400;
/// Shrinks log segments from 64 KiB to 8 KiB.
const SEGMENT_DIVISOR: u64 = 8;

/// Runs `workload` in `world`.
pub(crate) fn run(world: &WorldConfig, workload: &RaftWorkload) -> Run {
    let shared = Shared::new(workload, world.seed);
    let driver_shared = shared.clone();
    let mut outcome = crate::run(world, |harness| {
        harness.run_process(move |env| drive(&env, &driver_shared));
    });
    shared.cluster.with(|state| {
        if outcome.violation.is_none() {
            outcome.violation = errors::check(&state.complaints, &outcome, false);
        }
        Run { outcome, counts: state.counts, unavailable: false }
    })
}

fn drive(env: &SimEnv, shared: &Rc<Shared>) {
    set_limits(shared);
    let observed = shared.clone();
    let observer = move |event: &dyn Any| observe::on_event(&observed, event);
    assert!(world().observer.set(Box::new(observer)).is_ok(), "a run has one observer");

    let supervisor = |node| {
        let supervisor_env = env.clone();
        let shared = shared.clone();
        env.spawn_local(format!("supervisor of node {node}"), move || supervise(&supervisor_env, &shared, node))
    };
    let supervisors: Vec<SimJoin> = (1..=shared.cluster.shape.nodes).map(supervisor).collect();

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

        if index + 1 < shared.segments.len() {
            env.crash_nodes(None, segment.end.power_loss.then(|| env.loss(index as u64)));
        }
    }

    heal(env, shared);
    slow_link::run(env, shared);
    shared.cluster.with(|state| state.is_over = true);
    for supervisor in supervisors {
        supervisor.join();
    }
}

/// Makes log segments and snapshot chunks small.
fn set_limits(shared: &Shared) {
    let mut random = Salted::new(roll(shared.seed, "chunks", 0));
    let chunks = random.pick(&[2, 4, 4, 16]);
    let limits = [
        ("raft.segment_divisor", SEGMENT_DIVISOR),
        ("cluster.part_bytes", shared.keys as u64 * data::ENTRY_BYTES / chunks),
        ("cluster.parts_at_once", random.pick(&[chunks / 2, 2 * chunks])),
    ];
    for node in 1..=shared.cluster.shape.nodes {
        world().machines.borrow_mut().get(node).limits.extend(limits);
    }
}

/// Runs a node while it is in service, and restarts it whenever it exits.
fn supervise(env: &SimEnv, shared: &Rc<Shared>, node: u8) {
    let net = SimNet::new(DRIVER_ADDRESS, shared.cluster.shape.nodes);
    while !shared.cluster.with(|state| state.is_over) {
        if !shared.nodes().contains(&node) {
            env.sleep(POLL_INTERVAL);
            continue;
        }

        let process_shared = shared.clone();
        env.run_node(node, move |env| process::run(&env, &process_shared, node));
        shared.with(|state| state.processes[usize::from(node)] = Default::default());

        // Peers usually notice the closed connections, and then skip the election timeout.
        if env.below(4) != 0 {
            for peer in shared.nodes().into_iter().filter(|peer| *peer != node) {
                Request::PeerExited(node).send(net, peer);
            }
        }
        env.sleep(shared.cluster.away(env.bits()));
    }
}

pub(super) fn heal(env: &SimEnv, shared: &Rc<Shared>) {
    env.end_faults(shared.cluster.shape.nodes);
    env.end_left();
    shared.with(|state| state.crashes.clear());

    for group in shared.groups() {
        let before = shared.group(group, |group| group.versions.committed());
        let has_recovered =
            || shared.group(group, |group| group.placement.is_settled && group.versions.committed() > before);
        if !Client::new(env, shared, group).wait(RECOVERY_POLLS, &has_recovered) {
            report_stuck(env, shared, group, "reach its target and commit a write");
        }
        restore_last_copy(shared, group);
    }

    let mut polls = 0;
    while let Some(group) = shared.groups().find(|group| !has_converged(shared, *group)) {
        polls += 1;
        if polls > RECOVERY_POLLS {
            report_stuck(env, shared, group, "converge");
        }
        env.sleep(POLL_INTERVAL);
    }
}

/// Makes a replica readable again, by restarting it, if the only other one may have discarded its data. No repair is
/// possible from that state, which is why a server discards data only beside a healthy majority.
fn restore_last_copy(shared: &Shared, group: usize) {
    let (mut members, without_copy) =
        shared.group(group, |group| (group.placement.nodes(), group.without_copy.clone()));
    if members.len() != 2 || !members.iter().all(|node| without_copy.contains(node)) {
        return;
    }
    members.retain(|node| Some(*node) != shared.discarding(group));
    if let [last] = members[..] {
        Request::Close.send(SimNet::new(DRIVER_ADDRESS, shared.cluster.shape.nodes), last);
    }
}

/// Returns whether all members have applied the leader's whole log, and all released replicas are gone.
pub(super) fn has_converged(shared: &Shared, group: usize) -> bool {
    let Some(leader) = shared.leaders(group).pop().and_then(|leader| shared.process(leader)) else { return false };
    let (_, last) = leader.node.progress(group);
    let placement = shared.group(group, |group| group.placement.clone());
    shared.nodes().into_iter().all(|number| {
        let Some(process) = shared.process(number) else { return false };
        let is_current = process.node.progress(group) == (last, last) && !process.node.is_recovering(group);
        process.node.replica(group) == placement.replica(number) && (is_current || !placement.nodes().contains(&number))
    })
}

pub(super) fn report_stuck(env: &SimEnv, shared: &Shared, group: usize, goal: &str) -> ! {
    let target = shared.group(group, |group| group.placement.target());
    let mut message = format!("group {group} does not {goal} after the last fault\n  {target:?}");
    for process in shared.nodes().into_iter().filter_map(|node| shared.process(node)) {
        let node = &process.node;
        let (applied, last) = node.progress(group);
        message += &format!(
            "\n  replica {}: term {}, leader {:?}, entry {applied} of {last}, {:?}",
            node.replica(group),
            node.term(group),
            node.leader(group),
            node.members(group),
        );
    }
    env.violation("no-progress", message)
}

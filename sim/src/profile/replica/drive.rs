//! The course of a run: nodes start and restart, clients and operators act, the faults end, and all nodes must reach the same position.

use super::case::{Action, End, LARGE_BYTES, NODES, Op, Workload};
use super::process::{self, TICK};
use super::shared::{Shared, has_disk_failed};
use super::wire::Message;
use crate::check::errors;
use crate::net::SimNet;
use crate::profile::Run;
use crate::profile::steps::{StepId, segments};
use crate::{Exit, Fault, SimEnv, SimJoin, WorldConfig};
use aidb::env::{Env, EnvJoin};
use std::time::Duration;

/// The address of the clients.
const OUTSIDE: u8 = 100;
/// How long healed nodes may take until all have the position of the master.
const HEALED: Duration = Duration::from_secs(30);

/// Runs `workload` in `world`.
pub(super) fn run(world: &WorldConfig, workload: &Workload) -> Run {
    let shared = Shared::new(workload);
    let mine = shared.clone();
    let mut outcome = crate::run(world, |harness| {
        harness.run_process(move |env| outside(&env, &mine));
    });
    shared.with(|state| {
        if outcome.violation.is_none() {
            outcome.violation = errors::check(&state.complaints, &outcome, false);
        }
        Run { outcome, counts: state.counts, unavailable: false }
    })
}

/// Runs outside the nodes, from the first start to the last end.
fn outside(env: &SimEnv, shared: &Shared) {
    let keeper = |node| {
        let (mine, shared) = (env.clone(), shared.clone());
        env.spawn_local(format!("keeper of node {node}"), move || keep_up(&mine, &shared, node))
    };
    let keepers: Vec<SimJoin> = (1..=NODES).map(keeper).collect();
    for segment in segments(shared.workload()) {
        let client = |(number, steps): (usize, Vec<(StepId, Op)>)| {
            let (mine, shared) = (env.clone(), shared.clone());
            env.spawn_local(format!("client {number}"), move || {
                steps.iter().for_each(|(_, op)| step(&mine, &shared, op))
            })
        };
        let clients: Vec<SimJoin> = segment.clients.into_iter().enumerate().map(client).collect();
        clients.into_iter().for_each(|client| _ = client.join());
        crash(env, shared, None, segment.end);
    }
    env.end_faults(NODES);
    shared.with(|state| state.is_healing = true);
    insist_on_same(env, shared);
    // Each node judges the data that it finds at its start.
    crash(env, shared, None, End { power_loss: env.below(2) == 0 });
    insist_on_same(env, shared);
    shared.with(|state| state.is_over = true);
    crash(env, shared, None, End::default());
    keepers.into_iter().for_each(|keeper| _ = keeper.join());
}

fn crash(env: &SimEnv, shared: &Shared, node: Option<u8>, end: End) {
    for node in (1..=NODES).filter(|of| end.power_loss && node.is_none_or(|node| node == *of)) {
        shared.node(node, |node| node.power_cuts += 1);
    }
    env.crash_nodes(node, end.power_loss.then(|| env.loss(env.bits())));
}

/// Restarts the nodes whose storage takes no more writes.
fn restart_ailing(env: &SimEnv, shared: &Shared) {
    for node in (1..=NODES).filter(|node| shared.node(*node, |of| std::mem::take(&mut of.is_ailing))) {
        crash(env, shared, Some(node), End::default());
    }
}

fn step(env: &SimEnv, shared: &Shared, op: &Op) {
    env.sleep(Duration::from_millis(op.pause_ms.into()));
    restart_ailing(env, shared);
    let (net, node) =
        (SimNet::new(OUTSIDE, NODES), op.node.unwrap_or_else(|| shared.with(|state| state.roles.order[0])));
    match &op.action {
        Action::Crash(end) => crash(env, shared, Some(node), *end),
        Action::Arrange(roles) => {
            shared.with(|state| state.roles = *roles);
            (1..=NODES).for_each(|node| shared.post(net, node, Message::Look));
        }
        action => shared.post(net, node, Message::Act(action.clone())),
    }
}

/// Starts a node, and restarts it whenever it ends, until the run is over.
fn keep_up(env: &SimEnv, shared: &Shared, node: u8) {
    // A machine may lose power while its process is down, too.
    let outages = || env.fired().iter().filter(|event| matches!(event.fault, Fault::Outage { .. })).count();
    let cuts = || outages() + shared.node(node, |of| of.power_cuts);
    while !shared.with(|state| state.is_over) {
        let (mine, cuts_before) = (shared.clone(), cuts());
        let exit = env.run_node(node, move |env| process::run(&env, &mine, node));
        shared.node(node, |of| (of.settled, of.is_ailing) = (None, false));
        env.sleep(Duration::from_millis(1 + env.below(u64::from(shared.workload().away_ms_max) + 1)));
        // Data of a failed sync may leave the page cache.
        let has_lost = exit == Exit::Crashed { power: true } || cuts() > cuts_before || has_disk_failed(env);
        let has_backlog = !has_lost && shared.settings(node).backlog_disk_bytes == LARGE_BYTES;
        shared.node(node, |of| {
            (of.written, of.backlog_from) = (of.written.filter(|_| !has_lost), of.backlog_from.filter(|_| has_backlog));
        });
    }
}

/// Checks that all nodes soon have the position of the master. The ledger has compared their data there.
fn insist_on_same(env: &SimEnv, shared: &Shared) {
    let until = env.now().after(HEALED);
    loop {
        env.sleep(TICK);
        restart_ailing(env, shared);
        let settled = shared.with(|state| state.nodes.each_ref().map(|node| node.settled));
        if settled[0].is_some() && settled.iter().all(|position| *position == settled[0]) {
            return;
        }
        if until.since(env.now()).is_zero() {
            let settled = settled.map(|position| position.map(|position| position.to_string()));
            env.violation("no-progress", format!("{HEALED:?} after the last fault the nodes stand at {settled:?}"));
        }
    }
}

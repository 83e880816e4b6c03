//! Stops the faults, and checks that the cluster recovers.
//!
//! **Invariants,** reported as `no-progress`:
//! - With fixed membership, any majority makes every key readable and writable within ten seconds. Once all nodes are
//!   back, they converge within another ten.
//! - Every group reaches its target and commits a write within 20 seconds, and converges within another 20.

use super::client::Client;
use super::command_client::CommandClient;
use super::process::Request;
use super::shared::{DRIVER_ADDRESS, Shared};
use crate::check::linear::Call;
use crate::profile::steps::StepId;
use aidb::env::Env;
use aidb_sim::Simulated;
use aidb_sim::runtime::nodes::{crash_nodes, end_faults, end_left, loss};
use std::rc::Rc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How many polls a group has to recover, which comes to 20 seconds.
const RECOVERY_POLLS: u32 = 400;
/// The time within which the keys must become available.
const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(10);
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn heal(env: &Env, shared: &Rc<Shared>) {
    let dead = end_faults(shared.shape.nodes);
    shared.with(|state| {
        state.crashes.clear();
        state.is_healing = true;
    });
    if shared.is_fixed() {
        recover_majority_first(env, shared, dead);
    }

    end_left();
    await_recovery(env, shared);
    if shared.has_databases && !shared.is_fixed() {
        await_available_keys(env, shared);
    }
}

/// Keeps a minority isolated or `dead` until the other nodes have made progress alone.
fn recover_majority_first(env: &Env, shared: &Rc<Shared>, mut dead: Vec<u8>) {
    if shared.with(|state| state.intact.len()) < shared.shape.nodes.into() {
        // A node that lost its disk needs all of its peers to recover.
        end_left();
        dead.clear();
    }
    shared.with(|state| state.dead.clone_from(&dead));
    for node in dead {
        crash_nodes(Some(node), Some(loss(node.into())));
    }
    await_available_keys(env, shared);

    end_left();
    shared.with(|state| state.dead.clear());
    await_convergence(env, shared, RECOVERY_POLLS / 2);
}

/// Waits until every group has reached its target, committed a write and converged.
pub(super) fn await_recovery(env: &Env, shared: &Rc<Shared>) {
    for group in shared.groups() {
        let before = shared.group(group, |group| group.versions.committed());
        let has_recovered =
            || shared.group(group, |group| group.placement.is_settled && group.versions.committed() > before);
        if !Client::new(env, shared, group).wait(RECOVERY_POLLS, &has_recovered) {
            report_stuck(env, shared, group, "reach its target and commit a write");
        }
        restore_last_copy(shared, group);
    }
    await_convergence(env, shared, RECOVERY_POLLS);
}

fn await_available_keys(env: &Env, shared: &Rc<Shared>) {
    let deadline = env.now().after(AVAILABILITY_TIMEOUT);
    let remaining = || deadline.since(env.now());
    let keys: Vec<u8> = shared.with(|state| state.histories.keys().copied().collect());
    let mut client = CommandClient::new(env, shared, DRIVER_ADDRESS);

    for key in keys.into_iter().chain([u8::MAX]) {
        for call in [Call::Get, Call::Set(StepId::MAX)] {
            while !client.ask(StepId::MAX, key, &[call], remaining(), REPLY_TIMEOUT) {
                if remaining().is_zero() {
                    let group = usize::from(key) % shared.groups().len();
                    report_stuck(env, shared, group, &format!("complete {call:?} on key {key}"));
                }
            }
        }
    }
}

fn await_convergence(env: &Env, shared: &Shared, polls_max: u32) {
    let mut polls = 0;
    while let Some(group) = shared.groups().find(|group| !has_converged(shared, *group)) {
        polls += 1;
        if polls > polls_max {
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
        Request::Close.send(shared.net(DRIVER_ADDRESS), last);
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

pub(super) fn report_stuck(env: &Env, shared: &Shared, group: usize, goal: &str) -> ! {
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

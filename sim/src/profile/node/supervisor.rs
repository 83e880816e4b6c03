//! Starts a node with its command line, judges each exit, and starts it again, as systemd does.

use super::Program;
use super::case::{Action, Step, Topology};
use super::releases;
use super::shared::{NodeState, Origin, Shared, has_disk_failed, has_fired, now_ns, ns_after, world};
use crate::host::name_of;
use crate::scheduler::Process;
use crate::{Exit, Fault, SimEnv, roll};
use aidb::env::{Disk, Env, write_file_atomic};
use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

/// The port for clients, on every machine.
pub(super) const PORT: u16 = 6379;
/// The file that `SAVE` writes.
pub(super) const DUMP: &str = "/data/dump.rdb";
const SECRET: &str = "/etc/secret";
const USERS: &str = "/etc/users";
/// The interval of the checks whether a node is to start.
const LOOK: Duration = Duration::from_millis(20);
/// The pause after an exit with an error.
const RESTART_MS: u32 = 500;
/// The interval at which nodes renew their starts, in a run that copies a running one.
pub(super) const RENEWAL_MS: u64 = 500;
/// With these limits, a hundred elements behave like a large collection.
const LOW_LIMITS: [(&str, u64); 5] = [
    ("cmd.small_bytes", 1),
    ("cmd.page_entries", 24),
    ("cmd.page_worn", 4),
    ("cmd.scan_tombstones", 2),
    ("server.expiry_step", 1),
];

/// Prepares the disk that each new node gets. Call it in the body of the run, where disks have no faults.
pub(super) fn prepare_disk(shared: &Shared) {
    let env = SimEnv::new(Process { node: 1, incarnation: 0 });
    let write = |path: &str, text: &str| write_file_atomic(env.disk(), Path::new(path), text.as_bytes());
    let written = env.disk().create_dir_all(Path::new("/etc"));
    written
        .and_then(|()| write(SECRET, "3q2+7wABAgMEBQYHCAkKCwwNDg8QERIT\n"))
        .and_then(|()| write(USERS, ""))
        .expect("no faults");
    shared.with(|state| state.blank_disk = Some(world().disks[1].borrow().clone()));
}

/// Returns the name or the address by which others know a node.
pub(super) fn host_of(shared: &Shared, node: u8) -> String {
    if shared.workload().has_names { name_of(node) } else { world().machines.borrow().address(node).to_string() }
}

/// Adds a node to the run, and starts it.
pub(super) fn add_node(env: &SimEnv, shared: &Shared, origin: Origin) {
    let is_chain = roll(world().seed(), "chain", 0).is_multiple_of(3);
    let node = shared.with(|state| {
        let last = state.nodes.len() as u8;
        let master = (shared.topology().has_replicas() && last > 0).then_some(if is_chain { last } else { 1 });
        state.nodes.push(NodeState { origin, master, next_disk: state.blank_disk.clone(), ..NodeState::default() });
        state.nodes.len() as u8
    });
    shared.node(node, |of| of.is_old = shared.workload().old_nodes.contains(&node));
    let machines = &world().machines;
    machines.borrow_mut().nodes = node;
    if let Topology::Cluster { groups: groups @ 2.., .. } = shared.topology() {
        machines.borrow_mut().get(node).limits.insert("cluster_groups", groups.into());
    }

    if !roll(world().seed(), "packing", node.into()).is_multiple_of(4) {
        machines.borrow_mut().get(node).limits.extend(LOW_LIMITS);
    }
    if shared.workload().strikes.iter().any(|strike| strike.mark == "raft.snapshot_part_stored") {
        machines.borrow_mut().get(node).limits.extend([("cluster.part_bytes", 300), ("cluster.parts_at_once", 1)]);
    }

    let mine = env.clone();
    let shared = shared.clone();
    env.spawn_local(format!("supervisor of node {node}"), move || supervise(&mine, &shared, node));
}

fn arguments(shared: &Shared, node: u8) -> Vec<String> {
    let workload = shared.workload();
    let address = |node| format!("{}:{PORT}", host_of(shared, node));
    let mut flags =
        ["dir /data", "bind *", "protected-mode no", "enable-debug-command yes"].map(str::to_owned).to_vec();
    let (origin, master, starts) = shared.node(node, |of| (of.origin, of.master, of.starts));
    match (workload.topology, origin) {
        (Topology::Cluster { nodes, .. }, Origin::Initial) => {
            flags.push(format!("cluster-nodes {}", (1..=nodes).map(address).collect::<Vec<_>>().join(",")));
        }
        (Topology::Cluster { .. }, Origin::JoinedByFlag) => {
            flags.push(format!("cluster-join {}", address(shared.with(|state| state.contact(node, starts)))));
        }
        (Topology::Cluster { .. }, Origin::Met) => flags.push("cluster-enabled yes".to_owned()),
        _ => flags.push(format!("aclfile {USERS}")),
    }

    flags.extend(workload.topology.has_one_group().then(|| "cluster-groups 1".to_owned()));
    flags.extend(
        (workload.has_names && workload.topology.is_cluster()).then(|| format!("cluster-secret-file {SECRET}")),
    );
    flags.extend(master.map(|master| format!("replicaof {} {PORT}", host_of(shared, master))));
    let own = workload.flags.iter().filter(|flag| flag.node.is_none_or(|only| only == node));
    flags.extend(own.map(|flag| flag.text.clone()));
    let words = |flag: &String| {
        let (name, value) = flag.split_once(' ').unwrap_or((flag, ""));
        [format!("--{name}"), value.to_owned()]
    };
    flags.iter().flat_map(words).collect()
}

/// Returns whether a step of the run has this action, also beside another one.
fn has_action(shared: &Shared, wanted: &Action) -> bool {
    let has = |action: &Action| match action {
        Action::Beside(first, _, second) => **first == *wanted || **second == *wanted,
        action => action == wanted,
    };
    shared.workload().steps.iter().any(|step| matches!(step, Step::Client { op, .. } if has(&op.action)))
}

fn supervise(env: &SimEnv, shared: &Shared, node: u8) {
    let main = Program::installed().expect("this profile runs in the program sim-node").main;
    let keeps_copies = has_action(shared, &Action::Restore);
    if has_action(shared, &Action::RollBack) {
        world().machines.borrow_mut().get(node).limits.insert("cluster_renewal_ms", RENEWAL_MS);
    }

    while !shared.with(|state| state.is_over || state.node(node).is_retired) {
        if shared.node(node, |of| of.down_until_ns) > now_ns() {
            env.sleep(LOOK);
            continue;
        }

        let disk = &world().disks[usize::from(node)];
        if shared.node(node, |of| of.next_disk.is_some()) {
            shared.with(|state| state.model.excuse_disk(node));
        }

        let starts = shared.node(node, |of| {
            (of.databases, of.applied) = Default::default();
            match of.next_disk.take() {
                Some(mut next) => {
                    // A copy has the files, and not the passing faults of its backup-target.
                    next.unmounted = None;
                    next.undeletable = None;
                    (*disk.borrow_mut(), of.older_disk) = (next, None);
                }
                None => of.older_disk = keeps_copies.then(|| disk.borrow().clone()),
            }

            of.starts += 1;
            of.is_running = true;
            of.is_stopping = false;
            of.starts
        });

        releases::install(shared, node);
        let arguments = arguments(shared, node);
        let status = Rc::new(RefCell::new(None));
        env.tell(|| format!("node {node}: starts as {} with {}", host_of(shared, node), arguments[8..].join(" ")));
        let settings = arguments.chunks(2).map(|pair| (pair[0][2..].to_owned(), pair[1].clone())).collect();
        shared.with(|state| state.model.start_node(node, settings));
        let own_status = status.clone();
        let exit = env.run_node(node, move |env| {
            *own_status.borrow_mut() = Some(main(&arguments));
            // The other threads end with the process.
            env.crash_nodes(Some(node), None);
        });
        let away_ms = roll(world().seed(), "away", starts << 8 | u64::from(node))
            % (u64::from(shared.workload().away_ms_max) + 1);
        shared.with(|state| state.model.end_node(node, *status.borrow() == Some(Ok(())), is_punctual()));
        let pause_ms = match status.take() {
            Some(Ok(())) => ended(env, shared, node),
            Some(Err(why)) => failed(env, shared, node, why),
            None => {
                let how = if exit == (Exit::Crashed { power: true }) { "loses power" } else { "is killed" };
                env.tell(|| format!("node {node}: {how}"));
                away_ms as u32
            }
        };

        shared.with(|state| state.model.counts.recoveries += 1);
        shared.node(node, |of| {
            of.is_running = false;
            of.down_until_ns = of.down_until_ns.max(ns_after(pause_ms));
        });
    }
}

/// Returns whether nothing has failed or held up a sync so far.
pub(super) fn is_punctual() -> bool {
    let has_hung = world().disks.iter().any(|disk| disk.borrow().ailments.has_delayed());
    !has_hung && !has_disk_failed() && !has_fired(|fault| matches!(fault, Fault::Stall { .. } | Fault::Pause { .. }))
}

/// Judges an exit with status 0. Returns the milliseconds until the next start.
fn ended(env: &SimEnv, shared: &Shared, node: u8) -> u32 {
    env.tell(|| format!("node {node}: ends with status 0"));
    let was_asked = shared.node(node, |of| {
        let shutdowns = of.shutdowns;
        // After a signal, a `SHUTDOWN` may still be on its way to the next process.
        of.shutdowns = shutdowns.saturating_sub((!of.is_stopping).into());
        of.is_stopping || shutdowns > 0
    });
    if !was_asked {
        retire(env, shared, node, "it has ended with status 0");
    }
    0
}

/// Judges an exit with an error, and does what the error advises. Returns the milliseconds until the next start.
fn failed(env: &SimEnv, shared: &Shared, node: u8, why: String) -> u32 {
    env.tell(|| format!("node {node}: ends with an error: {why}"));
    // A server that joins may find the cluster away, or a name may not be known yet.
    let may_fail =
        shared.node(node, |of| of.origin != Origin::Initial || of.is_replaced) || shared.workload().has_names;
    let is_restored = shared.node(node, |of| of.is_restored);
    let wipe = || shared.with(|state| state.node(node).next_disk = state.blank_disk.clone());

    if why.contains("has let this node go") {
        retire(env, shared, node, &why);
    } else if releases::is_refused(&why) {
        releases::on_refusal(shared, node, &why);
    } else if is_restored && why.to_lowercase().contains("start it with an empty") {
        wipe();
    } else if has_disk_failed() {
        // After a failed sync an append-only file may lack earlier appends and have later ones. The operator cuts those off.
        let place = why
            .split_once("cannot load ")
            .and_then(|(_, rest)| rest.split_once(':')?.0.split_once(".incr.aof, at offset "));
        if let Some((stem, Ok(offset))) = place.map(|(stem, offset)| (stem, offset.parse())) {
            world().disks[usize::from(node)].borrow_mut().cut_off(format!("{stem}.incr.aof").as_ref(), offset);
        }
    } else if !may_fail {
        env.violation("error-without-cause", format!("node {node} has ended, and no fault explains it: {why}"));
    }
    shared.node(node, |of| of.last_error = Some(why));
    RESTART_MS
}

fn retire(env: &SimEnv, shared: &Shared, node: u8, why: &str) {
    if shared.node(node, |of| of.open_forgets == 0) {
        env.violation(
            "false-refusal",
            format!("node {node} has left, although no CLUSTER FORGET was accepted for it; {why}"),
        );
    }
    shared.node(node, |of| of.is_retired = true);
}

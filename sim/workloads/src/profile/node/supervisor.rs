//! A systemd-like supervisor that starts a node, checks each exit and restarts it.

use super::case::{Action, Step, Topology};
use super::shared::{NodeState, Origin, Shared, now_ns, ns_after, world};
use super::{corruption, releases};
use crate::check::format_markers;
use crate::check::server::errors::cause_in;
use crate::program::main;
use aidb::env::{Env, write_file_atomic};
use aidb_consensus::membership::exits;
use aidb_sim::host::name_of;
use aidb_sim::runtime::disk::DATA_DIR;
use aidb_sim::runtime::exemptions::{Cause, DISK, Nodes, is_exempt, since};
use aidb_sim::runtime::nodes::run_node;
use aidb_sim::runtime::scheduler::Process;
use aidb_sim::{Exit, Simulated, roll};
use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

/// The client port on every machine.
pub(super) const PORT: u16 = 6379;
/// The files that `SAVE` may write: the default, and the one for a generated `dbfilename`.
pub(super) const DUMPS: [&str; 2] = ["/data/dump.rdb", "/data/saved.rdb"];
const SECRET_FILE: &str = "/etc/secret";
const ACL_FILE: &str = "/etc/users";
/// Flags passed to every node, which are omitted from the trace.
const COMMON_FLAGS: [&str; 4] = ["dir /data", "bind *", "protected-mode no", "enable-debug-command yes"];
/// How often the supervisor checks whether a node should start.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The restart delay after an error exit.
const RESTART_DELAY_MS: u32 = 500;
/// How often nodes renew their start records in runs that copy a live directory.
pub(super) const RENEWAL_MS: u64 = 500;
/// With these limits, a hundred elements behave like a large collection.
const LOW_LIMITS: [(&str, u64); 12] = [
    ("cmd.directory_group", 3),
    ("cmd.import_bytes", 512),
    ("cmd.json_leaf_bytes", 512),
    ("cmd.json_page_leaves", 3),
    ("cmd.long_scan_entries", 1),
    ("cmd.small_bytes", 1),
    ("cmd.page_entries", 24),
    ("cmd.page_worn", 4),
    ("cmd.removals_per_change", 5),
    ("cmd.scan_tombstones", 2),
    ("cmd.uncached_scan_bytes", 1),
    ("server.expiry_step", 1),
];
/// A fixed lower bound for the Lua state's memory usage. The real size depends on addresses and would make eviction
/// nondeterministic.
const LUA_BYTES: (&str, u64) = ("server.lua_bytes", 16 << 10);
/// Replaces the real process ID in reports, which would make runs nondeterministic.
const PROCESS_ID: (&str, u64) = ("server.process_id", 1);
/// With these limits, a group's snapshot has many chunks, which are sent one at a time.
const SMALL_CHUNKS: [(&str, u64); 2] = [("cluster.part_bytes", 300), ("cluster.parts_at_once", 1)];

/// Prepares the disk image for new nodes. Call this outside any simulated process, where no disk faults are injected.
pub(super) fn prepare_disk(shared: &Shared) {
    let env = Process { node: 1, incarnation: 0 }.env();
    env.disk().create_dir_all(Path::new("/etc")).expect("no faults are injected outside a process");
    for (path, text) in [(SECRET_FILE, "3q2+7wABAgMEBQYHCAkKCwwNDg8QERIT\n"), (ACL_FILE, "")] {
        write_file_atomic(env.disk(), Path::new(path), text.as_bytes())
            .expect("no faults are injected outside a process");
    }
    shared.with(|state| state.blank_disk = Some(world().disks[1].borrow().clone()));
}

/// Returns the host name or address that peers use to reach `node`.
pub(super) fn host_of(shared: &Shared, node: u8) -> String {
    if shared.workload().has_names { name_of(node) } else { world().machines.borrow().address(node).to_string() }
}

/// Adds a node to the run, and starts it.
pub(super) fn add_node(env: &Env, shared: &Shared, origin: Origin) {
    let node = shared.with(|state| state.nodes.len() as u8 + 1);
    let master = initial_master(shared, node);
    let is_old = shared.workload().old_nodes.contains(&node);
    shared.with(|state| {
        let next_disk = state.blank_disk.clone();
        state.nodes.push(NodeState { origin, master, is_old, next_disk, ..NodeState::default() });
    });

    world().machines.borrow_mut().nodes = node;
    set_limits(shared, node);

    let supervisor_env = env.clone();
    let shared = shared.clone();
    env.spawn_local(format!("supervisor of node {node}"), move || supervise(&supervisor_env, &shared, node));
}

/// Returns a replica's initial master: node 1 or, in a third of the runs, the preceding node.
fn initial_master(shared: &Shared, node: u8) -> Option<u8> {
    if !shared.topology().has_replicas() || node == 1 {
        return None;
    }
    let is_chain = roll(world().seed(), "chain", 0).is_multiple_of(3);
    Some(if is_chain { node - 1 } else { 1 })
}

/// Sets the node's internal limits, which have no command-line flags, and decides whether its reads are cold.
fn set_limits(shared: &Shared, node: u8) {
    let world = world();
    let has_low_limits = !roll(world.seed(), "packing", node.into()).is_multiple_of(3);
    let mut machines = world.machines.borrow_mut();
    // With the default cache, a server hardly ever reads a table.
    let has_small_cache = shared.workload().flags.iter().any(|flag| flag.name() == "block-cache-bytes");
    machines.get(node).has_cold_reads = has_small_cache && roll(world.seed(), "cold_reads", 0).is_multiple_of(3);
    let limits = &mut machines.get(node).limits;

    limits.extend([LUA_BYTES, PROCESS_ID, ("server.maxdisk_bytes_min", 1 << 20)]);
    if let Topology::Cluster { groups: groups @ 2.., .. } = shared.topology() {
        limits.insert("cluster_groups", groups.into());
    }
    if has_low_limits {
        limits.extend(LOW_LIMITS);
    }
    if shared.workload().strikes.iter().any(|strike| strike.mark == "raft.snapshot_part_stored") {
        limits.extend(SMALL_CHUNKS);
    }
}

/// Returns the name-value pairs that the node will next start with.
fn settings(shared: &Shared, node: u8) -> Vec<(String, String)> {
    let workload = shared.workload();
    let address = |node| format!("{}:{PORT}", host_of(shared, node));
    let mut flags = COMMON_FLAGS.map(str::to_owned).to_vec();

    match (workload.topology, shared.node(node, |node_state| node_state.origin)) {
        (Topology::Cluster { nodes, .. }, Origin::Initial) => {
            let addresses: Vec<String> = (1..=nodes).map(address).collect();
            flags.push(format!("cluster-nodes {}", addresses.join(",")));
        }
        (Topology::Cluster { .. }, Origin::JoinedByFlag) => {
            let attempt = shared.starts(node);
            let contact = shared.with(|state| state.contact(node, attempt));
            flags.push(format!("cluster-join {}", address(contact)));
        }
        (Topology::Cluster { .. }, Origin::Met) => flags.push("cluster-enabled yes".to_owned()),
        _ => flags.push(format!("aclfile {ACL_FILE}")),
    }

    if workload.topology.has_one_group() {
        flags.push("cluster-groups 1".to_owned());
    }
    if workload.has_names && workload.topology.is_cluster() {
        flags.push(format!("cluster-secret-file {SECRET_FILE}"));
    }
    if let Some(master) = shared.node(node, |node_state| node_state.master) {
        flags.push(format!("replicaof {} {PORT}", host_of(shared, master)));
    }
    let node_flags = workload.flags.iter().filter(|flag| flag.node.is_none_or(|only| only == node));
    flags.extend(node_flags.map(|flag| flag.text.clone()));

    let split = |flag: &String| {
        let (name, value) = flag.split_once(' ').unwrap_or((flag, ""));
        (name.to_owned(), value.to_owned())
    };
    let mut settings: Vec<(String, String)> = flags.iter().map(split).collect();
    settings.extend(shared.node(node, |node_state| node_state.changed_settings.clone()));
    settings
}

/// Returns the value that a setting will have at the node's next startup, or an empty string if it is unset.
pub(super) fn setting(shared: &Shared, node: u8, name: &str) -> String {
    let last = settings(shared, node).into_iter().rfind(|(given, _)| given == name);
    last.map(|(_, value)| value).unwrap_or_default()
}

fn command_line(settings: &[(String, String)]) -> Vec<String> {
    settings.iter().flat_map(|(name, value)| [format!("--{name}"), value.clone()]).collect()
}

/// Returns the directory that holds a node's tables, with a trailing slash.
pub(super) fn engine_dir(shared: &Shared) -> &'static str {
    if shared.topology().is_cluster() { "/data/cluster/" } else { DATA_DIR }
}

/// Returns whether any step has this action, including as half of a concurrent pair.
fn has_action(shared: &Shared, wanted: &Action) -> bool {
    let has = |action: &Action| match action {
        Action::Beside(first, _, second) => **first == *wanted || **second == *wanted,
        action => action == wanted,
    };
    shared.workload().steps.iter().any(|step| matches!(step, Step::Client { op, .. } if has(&op.action)))
}

/// Keeps restarting a node until it leaves the cluster or the run ends.
fn supervise(env: &Env, shared: &Shared, node: u8) {
    let keeps_copies = has_action(shared, &Action::Restore);
    if has_action(shared, &Action::RollBack) {
        world().machines.borrow_mut().get(node).limits.insert("cluster_renewal_ms", RENEWAL_MS);
    }

    while !shared.with(|state| state.is_over || state.node(node).is_retired) {
        if shared.node(node, |node_state| node_state.down_until_ns) > now_ns() {
            env.sleep(POLL_INTERVAL);
            continue;
        }

        prepare_start(shared, node, keeps_copies);
        let delay_ms = run_process(env, shared, node);

        shared.with(|state| state.model.counts.recoveries += 1);
        shared.node(node, |node_state| {
            node_state.is_running = false;
            node_state.down_until_ns = node_state.down_until_ns.max(ns_after(delay_ms));
        });
    }
}

/// Installs the disk and release for the node's next process, and records the startup.
fn prepare_start(shared: &Shared, node: u8, keeps_copies: bool) {
    let world = world();
    let disk = &world.disks[usize::from(node)];
    if let Some(mut next) = shared.node(node, |node_state| node_state.next_disk.take()) {
        shared.with(|state| state.model.exempt_disk(node));
        // A disk copy keeps the files, but not transient backup-target faults.
        next.unmounted = None;
        next.undeletable = None;
        *disk.borrow_mut() = next;
        shared.node(node, |node_state| node_state.older_disk = None);
    } else if keeps_copies {
        shared.node(node, |node_state| node_state.older_disk = Some(disk.borrow().clone()));
    }

    shared.node(node, |node_state| {
        node_state.databases.clear();
        node_state.applied.clear();
        node_state.starts += 1;
        node_state.started_ns = now_ns();
        node_state.is_running = true;
        node_state.is_stopping = false;
        node_state.skips_last_save = false;
    });
    releases::install(shared, node);
}

/// Runs one node process and checks its exit. Returns the restart delay in milliseconds.
fn run_process(env: &Env, shared: &Shared, node: u8) -> u32 {
    let mut settings = settings(shared, node);
    if shared.node(node, |node_state| std::mem::take(&mut node_state.confirms_storage)) {
        settings.push(("confirm".to_owned(), "storage".to_owned()));
    }
    let arguments = command_line(&settings);
    env.tell(|| {
        let node_flags = command_line(&settings[COMMON_FLAGS.len()..]).join(" ");
        format!("node {node}: starts as {} with {node_flags}", host_of(shared, node))
    });
    shared.with(|state| state.model.start_node(node, settings.into_iter().collect()));

    // The status stays `None` if the process is killed.
    let status = Rc::new(RefCell::new(None));
    let status_slot = status.clone();
    let exit = run_node(node, move |_| {
        *status_slot.borrow_mut() = Some(main(&arguments));
        // Returning from `main` terminates all other threads.
        aidb_sim::runtime::nodes::crash_nodes(Some(node), None);
    });

    format_markers::check_disk(node, None);
    let status = status.take();
    let is_graceful = status == Some(Ok(())) && !skips_last_save(shared, node);
    let has_saved = is_graceful && !setting(shared, node, "save").is_empty();
    shared.with(|state| {
        let is_synced = state.model.syncs_always(node) || is_graceful && state.model.has_log(node);
        state.may_have_lost_history |= !is_synced && !has_saved;
        state.model.end_node(node, is_graceful);
    });
    #[cfg(target_os = "linux")]
    shared.with(|state| state.leases.forget(node));
    if is_graceful && roll(world().seed(), "begins log", shared.starts(node)).is_multiple_of(2) {
        enable_aof(shared, node);
    }

    match status {
        Some(Ok(())) => on_clean_exit(env, shared, node),
        Some(Err(reason)) => on_error_exit(env, shared, node, reason),
        None => on_kill(env, shared, node, exit),
    }
}

/// Enables the AOF on a server that has used only snapshots, which must still load its snapshot at the next startup.
fn enable_aof(shared: &Shared, node: u8) {
    let paths = world().disks[usize::from(node)].borrow().file_paths();
    let has_had_log = paths.iter().any(|path| path.contains(".aof"));
    if !has_had_log && !shared.with(|state| state.model.has_log(node)) {
        shared.node(node, |node_state| node_state.changed_settings.insert("appendonly".to_owned(), "yes".to_owned()));
    }
}

/// Returns whether the server has no log and was told to shut down without saving.
fn skips_last_save(shared: &Shared, node: u8) -> bool {
    let is_by_request = shared.node(node, |node_state| node_state.open_nosaves > 0 || node_state.skips_last_save);
    let is_by_signal = shared.node(node, |node_state| node_state.is_stopping)
        && setting(shared, node, "shutdown-on-sigterm") == "nosave";
    (is_by_request || is_by_signal) && !shared.with(|state| state.model.has_log(node))
}

/// Handles a killed process. Returns the restart delay in milliseconds.
fn on_kill(env: &Env, shared: &Shared, node: u8, exit: Exit) -> u32 {
    let how = if exit == (Exit::Crashed { power: true }) { "loses power" } else { "is killed" };
    env.tell(|| format!("node {node}: {how}"));

    let process = (shared.starts(node) << 8) | u64::from(node);
    let downtime_ms = roll(world().seed(), "away", process) % (u64::from(shared.workload().away_ms_max) + 1);
    downtime_ms as u32
}

/// Checks an exit with status 0. Returns the restart delay in milliseconds.
fn on_clean_exit(env: &Env, shared: &Shared, node: u8) -> u32 {
    env.tell(|| format!("node {node}: exits with status 0"));
    if shared.node(node, |node_state| node_state.is_stopping) {
        // The signal explains this exit. Keep counting any pending `SHUTDOWN`, because it may reach the next process.
        return 0;
    }

    if shared.node(node, |node_state| node_state.shutdowns > 0) {
        shared.node(node, |node_state| node_state.shutdowns -= 1);
    } else {
        retire(env, shared, node, "it exited with status 0");
    }
    0
}

/// Checks an error exit and follows the error's advice. Returns the restart delay in milliseconds.
fn on_error_exit(env: &Env, shared: &Shared, node: u8, reason: String) -> u32 {
    env.tell(|| format!("node {node}: exits with an error: {reason}"));
    let has_cause = |template| cause_in(&reason, template).is_some();
    let wants_empty_directory =
        has_cause(exits::PUT_BACK) || has_cause(exits::ANOTHER_DIRECTORY) || has_cause(exits::SECOND_CLUSTER);
    // A failed write does not explain corruption, because the server rolls it back.
    let has_failed_sync = world().disks[usize::from(node)].borrow().has_failed_sync;
    let has_intact_file = shared.node(node, |node_state| node_state.damaged_file.is_some());

    // As in production, the operator can act only on the error message.
    if has_cause(exits::LET_GO) {
        retire(env, shared, node, &reason);
    } else if has_cause(exits::TOO_OLD) {
        releases::on_refusal(shared, node, &reason);
    } else if wants_empty_directory && shared.node(node, |node_state| node_state.is_restored) {
        shared.with(|state| state.node(node).next_disk = state.blank_disk.clone());
        shared.node(node, |node_state| node_state.has_served = false);
    } else if reason.contains("--confirm storage") && has_changed_aof_setting(shared, node) {
        shared.node(node, |node_state| node_state.confirms_storage = true);
    } else if has_failed_sync
        && !has_intact_file
        && let Some((path, offset)) = parse_aof_error(&reason)
    {
        // A failed sync can leave a hole in the AOF, so the operator truncates the file there.
        world().disks[usize::from(node)].borrow_mut().cut_off(path.as_ref(), offset);
    } else if !may_fail(shared, node) {
        env.violation("error-without-cause", format!("node {node} exited, and no fault explains it: {reason}"));
    }

    corruption::restore_intact_file(shared, node);
    shared.node(node, |node_state| node_state.last_error = Some(reason));
    RESTART_DELAY_MS
}

/// Returns whether the operator has turned the AOF on or off in the settings, which the server may not have learned.
fn has_changed_aof_setting(shared: &Shared, node: u8) -> bool {
    shared
        .node(node, |node_state| node_state.changed_settings.contains_key("appendonly") && !node_state.is_misconfigured)
}

/// Returns whether the process that just exited had a valid reason to fail with an arbitrary error.
fn may_fail(shared: &Shared, node: u8) -> bool {
    let process = since(shared.node(node, |node_state| node_state.started_ns));
    // A joining server may find the cluster unavailable.
    let is_joining = shared.node(node, |node_state| {
        (node_state.origin != Origin::Initial || node_state.is_replaced) && !node_state.has_served
    });
    (is_joining && shared.topology().is_cluster())
        || shared.node(node, |node_state| node_state.is_misconfigured)
        || is_exempt(DISK, Nodes::One(node), process.clone())
        || is_exempt(&[Cause::Move], Nodes::One(node), process)
}

/// Extracts the path and offset from an error about a corrupt incremental AOF.
fn parse_aof_error(reason: &str) -> Option<(&str, u64)> {
    let [path, offset, _] = cause_in(reason, aidb::Error::CANNOT_LOAD)?[..] else { return None };
    path.ends_with(".incr.aof").then_some((path, offset.parse().ok()?))
}

/// Records that a node has permanently left its cluster, which is valid only after `CLUSTER FORGET`.
fn retire(env: &Env, shared: &Shared, node: u8, reason: &str) {
    if shared.node(node, |node_state| node_state.open_forgets == 0) {
        let reason = format!("node {node} left although no CLUSTER FORGET was accepted for it; {reason}");
        env.violation("false-refusal", reason);
    }
    shared.node(node, |node_state| node_state.is_retired = true);
}

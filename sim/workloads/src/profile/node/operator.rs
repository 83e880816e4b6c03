//! Operator steps, which may run at any time and overlap.
//!
//! Operators follow one rule that any cluster needs to avoid data loss: they destroy a directory only while all
//! replicas are complete, and remove no other node until that is true again.

use super::admin_requests::FailoverOrder;
use super::case::{ALL_NODES, Metadata, Stop, Topology};
use super::client::{Client, NO_CONNECTION, Outcome, command, count_field, field};
use super::shared::{Origin, now_ns, ns_after, world};
use super::supervisor::{DUMPS, PORT, RENEWAL_MS, add_node, host_of};
use crate::profile::steps::StepId;
use aidb_redis::command::refusals::UNKNOWN_OUTCOME;
use aidb_sim::runtime::disk::{DiskState, harmed_files};
use aidb_sim::runtime::exemptions::{
    ABRUPT, Cause, DISK, DISK_OR_STALL, Lasts, Nodes, add_exemption, applies, count, is_exempt, since,
};
use aidb_sim::runtime::nodes::crash_nodes;
use aidb_sim::runtime::scheduler::NODES_MAX;
use aidb_sim::{Simulated, roll};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long an operator waits for a healthy cluster or a failover.
const TIMEOUT_MS: u32 = 10_000;
/// How often an operator polls while waiting.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the other nodes stay down after one node is rolled back.
const OUTAGE_MS: u32 = 5_000;
/// Time limit for a node to detect silent peers.
const DETECTION_TIMEOUT_MS: u32 = 3_300;
/// The file in which a new node records that it has joined.
const MEMBER_FILE: &str = "/data/cluster/MEMBER";

impl Client {
    fn note(&self, node: u8, text: impl FnOnce() -> String) {
        self.env.tell(|| format!("node {node}: operator {}", text()));
    }

    /// Waits until all nodes are healthy. Returns false on timeout.
    pub(super) fn await_health(&mut self) -> bool {
        let until_ns = ns_after(TIMEOUT_MS);
        while self.health().is_err() {
            if now_ns() > until_ns {
                return false;
            }
            self.env.sleep(POLL_INTERVAL);
        }
        true
    }

    /// Kills `node`, or every node if it is `None`. Also cuts the power if `power_loss` is set.
    pub(super) fn kill(&self, node: Option<u8>, power_loss: bool) {
        for killed in
            node.map_or_else(|| self.shared.nodes_where(|node_state| !node_state.is_retired), |node| vec![node])
        {
            add_exemption(Cause::Crash, Nodes::One(killed), Lasts::UntilRestart);
        }
        let loss = if power_loss {
            Some(aidb_sim::runtime::nodes::loss(roll(world().seed(), "loss", now_ns())))
        } else {
            None
        };
        crash_nodes(node, loss);
    }

    /// Stops a node and keeps it down until `until_ns`.
    pub(super) fn stop(&mut self, node: u8, how: Stop, until_ns: u64) {
        self.note(node, || format!("stops it: {how:?}"));
        self.shared.with(|state| state.model.causes.note_stop(node));
        self.shared.with(|state| state.note_interruption());
        self.shared.node(node, |node_state| {
            node_state.down_until_ns = until_ns;
            // The node restarts on the current release.
            node_state.is_old = false;
            node_state.is_downgraded = false;
            node_state.is_stopping |= how != Stop::Shutdown;
            node_state.stop_requested_ns = now_ns();
        });

        let handler = world().machines.borrow_mut().get(node).terminate.clone();
        match (how, handler) {
            (Stop::Terminate, Some(handler)) => handler(),
            (Stop::Shutdown, _) => {
                // The request may be lost, or may arrive after the node has restarted.
                self.shared.node(node, |node_state| node_state.shutdowns += 1);
                self.ask_node(node, "SHUTDOWN");
            }
            // SIGTERM kills a process that has no handler yet.
            (Stop::Kill | Stop::Terminate, _) => self.kill(Some(node), false),
            (Stop::PowerLoss, _) => self.kill(Some(node), true),
        }
    }

    /// Blocks traffic from `node` to `others` for `ms` milliseconds, in both directions if `is_mutual` is set.
    pub(super) fn cut(&self, node: u8, others: &[u8], ms: u32, is_mutual: bool) {
        add_exemption(Cause::Partition, Nodes::All, Lasts::For(u64::from(ms) * 1_000_000));
        let mut others: BTreeSet<u8> = others.iter().map(|other| self.shared.pick(*other)).collect();
        others.remove(&node);

        let direction = if is_mutual { ", both ways" } else { "" };
        let until_ns = ns_after(ms);
        for other in others {
            self.note(node, || format!("cuts the link to node {other} for {ms} ms{direction}"));
            world().tcp.borrow_mut().cuts.insert((node, other), until_ns);
            if is_mutual {
                world().tcp.borrow_mut().cuts.insert((other, node), until_ns);
            }
        }
    }

    /// Isolates a node and checks that it stops treating its peers as connected.
    pub(super) fn mute(&mut self, node: u8) {
        let started_ns = now_ns();
        let was_cut = world().tcp.borrow().cuts.values().any(|end| *end > now_ns());
        self.cut(node, &Vec::from_iter(ALL_NODES), DETECTION_TIMEOUT_MS + 500, true);
        let cuts = world().tcp.borrow().cuts.clone();

        self.env.sleep(Duration::from_millis(DETECTION_TIMEOUT_MS.into()));
        let sees_peers = self.sees_peers(node);

        // Another operator may have added a node or shortened the partition.
        let is_cut = |other: u8| other == node || cuts.get(&(other, node)).is_some_and(|end| *end > now_ns());
        let is_isolated = world().tcp.borrow().cuts == cuts && (1..=world().machines.borrow().nodes).all(is_cut);
        // Bytes that were delayed earlier may still arrive during the partition.
        let has_late_bytes = was_cut || is_exempt(&[Cause::LateBytes], Nodes::All, since(started_ns));
        let may_be_stalled = is_exempt(DISK_OR_STALL, Nodes::One(node), since(started_ns));
        if count("a node notices silent peers", is_isolated && !has_late_bytes && !may_be_stalled) && sees_peers {
            self.env.violation("no-progress", format!("a node still treats a silent peer as connected; node {node}"));
        }
    }

    /// Returns whether the node still believes it has peers: a cluster node reports one as connected, or a master
    /// accepts a write despite `min-replicas-to-write`.
    fn sees_peers(&mut self, node: u8) -> bool {
        if self.shared.topology().is_cluster() {
            let info = self.ask_node(node, "CLUSTER INFO").text().unwrap_or_default();
            // The node counts itself.
            return count_field(&info, "aidb_cluster_nodes_connected") > 1;
        }

        let accepts_write = self.ask_node(node, "INCR alone").is_done();
        let workload = self.shared.workload();
        accepts_write && workload.has_flag("min-replicas-to-write 1") && workload.has_flag("min-replicas-max-lag 1")
    }

    /// Starts a new cluster node. It joins through `CLUSTER MEET` if `uses_meet` is set, and otherwise through
    /// `cluster-join`.
    pub(super) fn join(&mut self, uses_meet: bool) {
        let nodes = self.shared.with(|state| state.nodes.len());
        if !self.shared.topology().is_cluster() || nodes >= NODES_MAX {
            return;
        }

        let new_node = nodes as u8 + 1;
        self.note(new_node, || "adds it".to_owned());
        add_node(&self.env, &self.shared, if uses_meet { Origin::Met } else { Origin::JoinedByFlag });
        self.env.sleep(POLL_INTERVAL);
        self.introduce(new_node);
    }

    /// Sends `CLUSTER MEET` to `node` if that is how it joins the cluster.
    pub(super) fn introduce(&mut self, node: u8) {
        if self.shared.node(node, |node_state| node_state.origin != Origin::Met) {
            return;
        }

        // Use the time as the attempt number, so that retries contact different nodes.
        let attempt = now_ns() / 1_000_000;
        let contact = self.shared.with(|state| state.contact(node, attempt));
        let host = host_of(&self.shared, contact);
        self.send((node, PORT), &[command(format!("CLUSTER MEET {host} {PORT}"))]);
    }

    /// Asks `node` to remove `target` from the cluster.
    pub(super) fn forget(&mut self, node: u8, target: u8, prefers_down: bool) {
        let down = self.shared.nodes_where(|node_state| node_state.is_member() && !node_state.is_running);
        let target = if prefers_down && !down.is_empty() {
            down[usize::from(target) % down.len()]
        } else {
            self.shared.pick(target)
        };
        let node = self.running_node_from(node);
        let Some(name) = self.name_in_cluster(node, target) else { return };
        if self.shared.with(|state| state.is_replacing) {
            return;
        }

        self.shared.with(|state| {
            state.is_healthy = false;
            state.removals += 1;
        });
        self.shared.node(target, |node_state| {
            node_state.open_forgets += 1;
            node_state.forgotten_name.clone_from(&name);
        });

        self.note(target, || format!("asks node {node} to forget it"));
        self.patience_ms += TIMEOUT_MS;
        let outcome = self.ask_node(node, format!("CLUSTER FORGET {name}"));
        self.patience_ms -= TIMEOUT_MS;

        match outcome {
            Outcome::Done(_) => self.shared.node(target, |node_state| node_state.is_forgotten = true),
            Outcome::Failed(text) if !UNKNOWN_OUTCOME.matches(&text) => self.note_forget_rejected(target, &text),
            Outcome::Refused(text) if text.starts_with(NO_CONNECTION) => self.note_forget_rejected(target, &text),
            // The request may have been executed.
            _ => {}
        }
    }

    /// Returns the first running node starting at `node` and wrapping around, or `node` if none is running.
    fn running_node_from(&self, node: u8) -> u8 {
        let running = self.shared.nodes_where(|node_state| node_state.is_running);
        let later = running.iter().find(|other| **other >= node);
        later.or(running.first()).copied().unwrap_or(node)
    }

    /// Looks up the name of node `other` in the `CLUSTER NODES` output of `node`.
    fn name_in_cluster(&mut self, node: u8, other: u8) -> Option<String> {
        let nodes = self.ask_node(node, "CLUSTER NODES").text()?;
        let host = host_of(&self.shared, other);
        let line = nodes.lines().find(|line| line.split([' ', ':', ',']).any(|word| word == host))?;
        line.split(' ').next().map(str::to_owned)
    }

    /// Records a rejected `CLUSTER FORGET`, and checks that the target has not left unless another request removed it.
    fn note_forget_rejected(&self, target: u8, reason: &str) {
        self.shared.node(target, |node_state| node_state.open_forgets -= 1);
        if self.shared.node(target, |node_state| node_state.is_retired && node_state.open_forgets == 0) {
            let reason = format!("node {target} left although CLUSTER FORGET was rejected; {reason}");
            self.env.violation("false-refusal", reason);
        }
    }

    /// Replaces a node's directory with an empty one.
    pub(super) fn wipe(&mut self, node: u8, with_outage: bool) {
        if self.await_health() && self.replace_disk(node, None) {
            self.note(node, || "gives it an empty directory".to_owned());
            self.kill(if with_outage { None } else { Some(node) }, true);
        }
    }

    /// Replaces a node's directory with the copy taken before it last started.
    pub(super) fn restore(&mut self, node: u8) {
        if self.await_health()
            && let Some(copy) = self.shared.node(node, |node_state| node_state.older_disk.clone())
            && self.replace_disk(node, Some(copy))
        {
            self.note(node, || "gives it an older directory".to_owned());
            self.kill(Some(node), true);
        }
    }

    /// Copies a running node's directory and restores the copy at the worst possible time, when a second node is
    /// lagging and all others are down. The lagging node must reject the stale copy, provided that it heard from the
    /// original long enough after the copy was made.
    pub(super) fn roll_back(&mut self, at @ (_, node): (StepId, u8)) {
        let has_old_nodes =
            !self.shared.nodes_where(|node_state| node_state.is_old || node_state.is_downgraded).is_empty();
        if has_old_nodes || !self.await_health() {
            return;
        }

        let copy = world().disks[usize::from(node)].borrow().clone();
        let copied_ns = now_ns();
        let removals_before = self.shared.with(|state| state.removals);
        self.note(node, || "copies its directory".to_owned());

        // Wait for the node to renew its start record and announce it, and for its peers to persist it.
        for _ in 0..3 {
            self.env.sleep(Duration::from_millis(RENEWAL_MS) + POLL_INTERVAL);
            if !self.await_health() {
                return;
            }
        }

        let members = self.shared.members();
        let Some(lagging) = members.iter().copied().rfind(|other| *other != node) else { return };
        let has_recorded_start = applies("a copy that was put back is refused", DISK, Nodes::All, since(copied_ns));
        if !has_recorded_start || self.shared.with(|state| state.removals) != removals_before {
            return;
        }
        if !self.replace_disk(node, Some(copy)) {
            return;
        }

        // The lagging node misses a write.
        self.stop(lagging, Stop::Kill, u64::MAX);
        self.env.sleep(2 * POLL_INTERVAL);
        self.extend(at, false);

        self.note(node, || format!("restores the directory copy; only node {lagging} starts with it"));
        for other in members {
            let until_ns = if other == node || other == lagging { 0 } else { ns_after(OUTAGE_MS) };
            self.shared.node(other, |node_state| node_state.down_until_ns = until_ns);
        }
        self.kill(None, false);
    }

    /// Arranges for the node to restart with `copy` as its disk, or with an empty disk. Returns `false` if that would
    /// break the safety rule in the module documentation.
    pub(super) fn replace_disk(&self, node: u8, copy: Option<DiskState>) -> bool {
        if !self.may_replace_disk(node) {
            return false;
        }
        self.give_disk(node, copy);
        true
    }

    /// Like [`replace_disk`](Self::replace_disk), but skips the safety check.
    pub(super) fn give_disk(&self, node: u8, copy: Option<DiskState>) {
        let initial_members =
            self.shared.nodes_where(|node_state| node_state.origin == Origin::Initial && node_state.is_member());
        let is_last_listed = self.shared.topology().is_cluster() && initial_members == [node];
        let is_older = copy.is_some();
        let disk = copy.or_else(|| self.shared.with(|state| state.blank_disk.clone()));

        add_exemption(Cause::OtherData, Nodes::One(node), Lasts::UntilRestart);
        add_exemption(Cause::Outage, Nodes::One(node), Lasts::UntilHealthy);
        self.shared.with(|state| {
            state.is_replacing = true;
            state.is_healthy = false;
            state.removals += 1;
            // The node's ACL file is lost with the old disk.
            state.registers.remove(&(Metadata::User, node));
        });
        self.shared.node(node, |node_state| {
            node_state.next_disk = disk;
            node_state.is_replaced = true;
            node_state.is_restored = is_older;
            node_state.has_served = false;
            if is_last_listed {
                // All other nodes in its `cluster-nodes` list have left.
                node_state.origin = Origin::JoinedByFlag;
            }
        });
    }

    fn may_replace_disk(&self, node: u8) -> bool {
        let has_other_copies = self.shared.topology() != Topology::Single;
        let are_copies_complete = self.shared.with(|state| state.is_healthy && !state.is_replacing);
        // A pending `CLUSTER FORGET` may still take effect.
        let is_forgetting =
            !self.shared.nodes_where(|node_state| node_state.is_member() && node_state.open_forgets > 0).is_empty();
        has_other_copies && are_copies_complete && !is_forgetting && self.shared.members().contains(&node)
    }

    /// Restarts a node under another address. A joining node is not moved until it has recorded its admission, because
    /// that would leave a stale member entry.
    pub(super) fn relocate(&mut self, node: u8, name_delay_ms: u32) {
        let is_admitted = world().disks[usize::from(node)].borrow().content(MEMBER_FILE.as_ref()).is_some();
        let is_joining = !is_admitted && self.shared.node(node, |node_state| node_state.origin != Origin::Initial);
        if !self.shared.workload().has_names || is_joining {
            return;
        }

        self.note(node, || format!("changes its address; its host name is updated after {name_delay_ms} ms"));
        add_exemption(Cause::Move, Nodes::One(node), Lasts::For(u64::from(name_delay_ms) * 1_000_000));
        let named_from_ns = ns_after(name_delay_ms);
        let world = world();
        world.machines.borrow_mut().get(node).moves += 1;
        world.machines.borrow_mut().get(node).named_from_ns = named_from_ns;
        self.kill(Some(node), true);
    }

    pub(super) fn step_clock(&self, node: u8, seconds: i32) {
        self.note(node, || format!("sets its clock ahead by {seconds} s"));
        self.shared.with(|state| {
            // A node can detect a wrong clock only if it has already compared clocks with its peers.
            let starts = if state.is_healthy { state.node(node).starts } else { 0 };
            state.stepped.entry(node).or_insert(starts);
        });
        world().core.borrow_mut().faults.clocks[usize::from(node)].ahead_us += i64::from(seconds) * 1_000_000;
    }

    /// Asks a node to save, and keeps any new file for later verification. Fails if the request does.
    pub(super) fn save(&mut self, node: u8, in_background: bool) -> Result<(), String> {
        let requested = self.shared.with(|state| state.tick());
        let before = saved_file(node);
        let outcome = self.send((node, PORT), &[command(if in_background { "BGSAVE" } else { "SAVE" })]).remove(0);

        if let Some(file) = saved_file(node)
            && before.as_ref() != Some(&file)
        {
            // A replica may lag, and with one group another node may have written the file.
            let topology = self.shared.topology();
            let must_be_current = !topology.has_replicas() && !topology.has_one_group();
            let began = if must_be_current && outcome.is_done() && !in_background { requested } else { 0 };
            self.shared.with(|state| state.backups.push((began, file)));
        }
        if outcome.is_done() { Ok(()) } else { Err(format!("saves keep failing; node {node}, {outcome:?}")) }
    }

    pub(super) fn reload(&mut self, node: u8, skips_save: bool) {
        self.shared.with(|state| state.may_have_lost_history = true);
        if !skips_save {
            self.ask_node(node, "DEBUG RELOAD");
            return;
        }

        // The request may arrive after a restart, or execute after the operator has timed out.
        add_exemption(Cause::OtherData, Nodes::One(node), Lasts::For(u64::from(self.patience_ms) * 1_000_000));
        if self.ask_node(node, "DEBUG RELOAD NOSAVE") == Outcome::Open {
            add_exemption(Cause::OtherData, Nodes::One(node), Lasts::UntilRestart);
        }
    }

    /// Sends the master a failover `request` with an optional `target`, and records the new roles for later restarts.
    pub(super) fn fail_over(&mut self, request: &str, target: Option<u8>, forces: bool) {
        if !self.shared.topology().has_replicas() {
            return;
        }
        let masters = self.shared.nodes_where(|node_state| node_state.master.is_none());
        let Some(&master) = masters.first() else { return };

        self.shared.with(|state| state.note_interruption());
        let started_ns = now_ns();
        let processes_before = self.processes();
        let order = FailoverOrder { master, target, forces };
        self.shared.with(|state| state.failovers.push(order));
        let outcomes = self.send((master, PORT), &["INCR last", request].map(command));

        let until_ns = ns_after(TIMEOUT_MS);
        while let Some(info) = self.ask_node(master, "INFO replication").text()
            && now_ns() < until_ns
        {
            if field(&info, "master_failover_state") == "no-failover" {
                let successor = field(&info, "master_host");
                let has_concurrent_change = self.shared.with(|state| state.roles_changed_ns) >= started_ns;
                self.note_successor(master, successor);

                // The target may have been promoted even though the master aborted, and a restarted node resumes its
                // previous role.
                let may_have_two_masters = successor.is_empty() && is_exempt(ABRUPT, Nodes::All, since(started_ns));
                if may_have_two_masters
                    || has_concurrent_change
                    || outcomes.contains(&Outcome::Open)
                    || self.processes() != processes_before
                {
                    break;
                }

                self.shared.with(|state| {
                    let at = state.failovers.iter().position(|pending| *pending == order);
                    state.failovers.remove(at.expect("the failover request is pending"));
                });
                return;
            }
            self.env.sleep(POLL_INTERVAL);
        }
        // The roles are unknown now.
        add_exemption(Cause::Roles, Nodes::All, Lasts::ToTheEnd);
    }

    /// Returns each node's start count and whether it is running.
    fn processes(&self) -> Vec<(u64, bool)> {
        self.shared
            .with(|state| state.nodes.iter().map(|node_state| (node_state.starts, node_state.is_running)).collect())
    }

    /// Records that `old_master` now replicates from the node at `host`, which is empty if the failover was aborted.
    fn note_successor(&self, old_master: u8, host: &str) {
        let Ok(ip) = host.parse() else { return };
        let Some(successor) = world().machines.borrow().owner(ip, old_master) else { return };

        self.shared.with(|state| {
            // Another operator may have promoted a different master in the meantime.
            for node_state in &mut state.nodes {
                node_state.master.get_or_insert(successor);
            }
            state.roles_changed_ns = now_ns();
            state.node(old_master).master = Some(successor);
            state.node(successor).master = None;
        });
    }

    /// Makes the first node in `order` the master. The others replicate from it directly or form a chain.
    pub(super) fn arrange(&mut self, order: &[u8], is_chain: bool) {
        let started_ns = now_ns();
        add_exemption(Cause::Roles, Nodes::All, Lasts::UntilHealthy);
        for (at, node) in order.iter().enumerate() {
            let master = match at {
                0 => None,
                _ if is_chain => Some(order[at - 1]),
                _ => Some(order[0]),
            };
            self.shared.node(*node, |node_state| node_state.master = master);
        }

        let mut all_acknowledged = true;
        for node in order {
            all_acknowledged &= self.assign_role(*node);
            // Until every node has its new role there may be two masters. Write to both, and more often to the new one.
            for writer in order.iter().chain(&order[..1]) {
                self.ask_node(*writer, format!("INCR written-at-{writer}"));
            }
        }

        // A node that missed its role change, or received conflicting roles from two operators, keeps the wrong role
        // until the faults stop.
        let are_roles_known = all_acknowledged && self.shared.with(|state| state.roles_changed_ns) < started_ns;
        self.shared.with(|state| state.roles_changed_ns = now_ns());
        add_exemption(Cause::Roles, Nodes::All, if are_roles_known { Lasts::UntilHealthy } else { Lasts::ToTheEnd });
    }

    /// Sends a server its replication role. Returns whether it replied.
    pub(super) fn assign_role(&mut self, node: u8) -> bool {
        let request = match self.shared.node(node, |node_state| node_state.master) {
            Some(master) => format!("REPLICAOF {} {PORT}", host_of(&self.shared, master)),
            None => "REPLICAOF NO ONE".to_owned(),
        };
        self.ask_node(node, request).is_done()
    }
}

/// Returns the contents of a node's `SAVE` file, unless it is corrupted.
pub(super) fn saved_file(node: u8) -> Option<Vec<u8>> {
    let corrupted = harmed_files(node);
    let world = world();
    let disk = world.disks[usize::from(node)].borrow();
    DUMPS
        .iter()
        .filter(|path| !corrupted.iter().any(|corrupted| corrupted == *path))
        .find_map(|path| disk.content(path.as_ref()))
}

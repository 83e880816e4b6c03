//! The steps of operators. They come at any moment, and overlap.
//!
//! An operator keeps one rule, without which no cluster could keep its data: it destroys a directory only while all copies are complete,
//! and removes no other node until they are complete again.

use super::case::{ALL_NODES, Metadata, Stop, Topology};
use super::client::{Client, Outcome, command, field};
use super::shared::{Origin, has_disk_failed, has_fired, now_ns, ns_after, world};
use super::supervisor::{DUMP, PORT, RENEWAL_MS, add_node, host_of, is_punctual};
use crate::disk::DiskState;
use crate::profile::steps::StepId;
use crate::scheduler::NODES_MAX;
use crate::{Fault, Loss, roll};
use aidb::env::Env;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long an operator waits for the cluster to be well, or for a failover.
const PATIENCE_MS: u32 = 10_000;
/// The interval of its checks.
pub(super) const LOOK: Duration = Duration::from_millis(250);
/// How long the other nodes stay down after a copy was put back.
const OUTAGE_MS: u32 = 5_000;
/// The time in which a node notices that its peers are silent.
const NOTICED_MS: u32 = 3_300;
/// Words of an error which say that the command may have been carried out.
const OPEN_OUTCOME: &str = "may ";
/// The file in which a newcomer records that it has joined.
const ADMISSION: &str = "/data/cluster/MEMBER";

impl Client {
    fn note(&self, node: u8, text: impl FnOnce() -> String) {
        self.env.tell(|| format!("node {node}: operator {}", text()));
    }

    fn roughen(&self) {
        self.shared.with(|state| state.is_rough = true);
    }

    /// Waits until all is well. Returns false if it is not in time.
    pub(super) fn await_health(&mut self) -> bool {
        let until_ns = ns_after(PATIENCE_MS);
        while self.health().is_err() {
            if now_ns() > until_ns {
                return false;
            }
            self.env.sleep(LOOK);
        }
        true
    }

    /// Kills one node or all; with `power_loss` they lose power.
    pub(super) fn kill(&self, node: Option<u8>, power_loss: bool) {
        self.roughen();
        let loss: Option<Loss> = power_loss.then(|| self.env.loss(roll(world().seed(), "loss", now_ns())));
        self.env.crash_nodes(node, loss);
    }

    /// Ends a node's process, which stays down until `until_ns`.
    pub(super) fn stop(&mut self, node: u8, how: Stop, until_ns: u64) {
        self.note(node, || format!("stops it: {how:?}"));
        self.shared.with(|state| {
            // A second node that is missing may be the majority.
            state.is_rough |= !state.is_well;
            state.is_well = false;
            let node = state.node(node);
            node.down_until_ns = until_ns;
            node.is_old = false;
            node.has_gone_back = false;
            node.is_stopping |= how != Stop::Shutdown;
        });

        let handler = world().machines.borrow_mut().get(node).terminate.clone();
        match (how, handler) {
            (Stop::Terminate, Some(handler)) => handler(),
            (Stop::Shutdown, _) => {
                // The request may be lost, or reach a later process of the node.
                self.shared.node(node, |of| of.shutdowns += 1);
                self.ask_node(node, "SHUTDOWN");
            }
            (Stop::Kill | Stop::Terminate, _) => self.kill(Some(node), false),
            (Stop::PowerLoss, _) => self.kill(Some(node), true),
        }
    }

    pub(super) fn cut(&self, node: u8, others: &[u8], ms: u32, is_mutual: bool) {
        self.roughen();
        let others: BTreeSet<u8> = others.iter().map(|other| self.shared.pick(*other)).collect();
        for other in others.into_iter().filter(|other| *other != node) {
            self.note(node, || {
                format!("cuts the link to node {other} for {ms} ms{}", if is_mutual { ", both ways" } else { "" })
            });
            let links = [(node, other)].into_iter().chain(is_mutual.then_some((other, node)));
            world().tcp.borrow_mut().cuts.extend(links.map(|link| (link, ns_after(ms))));
        }
    }

    /// Cuts a node off, so that its peers neither read nor send. It must stop counting on them.
    pub(super) fn mute(&mut self, node: u8) {
        let was_cut = world().tcp.borrow().cuts.values().any(|end| *end > now_ns());
        self.cut(node, &Vec::from_iter(ALL_NODES), NOTICED_MS + 500, true);
        let cuts = world().tcp.borrow().cuts.clone();
        self.env.sleep(Duration::from_millis(NOTICED_MS.into()));
        let counts_on_peers = if self.shared.topology().is_cluster() {
            let info = self.ask_node(node, "CLUSTER INFO").text().unwrap_or_default();
            !["", "0", "1"].contains(&field(&info, "aidb_cluster_nodes_connected"))
        } else {
            let writes = self.ask_node(node, "INCR alone").reply().is_some();
            writes
                && ["min-replicas-to-write 1", "min-replicas-max-lag 1"]
                    .iter()
                    .all(|flag| self.shared.workload().has_flag(flag))
        };

        // Another operator may have added a node, or shortened a cut.
        let is_cut = |other: u8| other == node || cuts.get(&(other, node)).is_some_and(|end| *end > now_ns());
        let is_cut_off = world().tcp.borrow().cuts == cuts && (1..=world().machines.borrow().nodes).all(is_cut);
        // Bytes that were held up earlier may arrive during the cut.
        let has_late_bytes = was_cut
            || has_fired(|fault| matches!(fault, Fault::FrameLate { .. } | Fault::Cut { .. } | Fault::Slow { .. }));
        if counts_on_peers && is_cut_off && !has_late_bytes && is_punctual() {
            self.env.violation("no-progress", format!("a node counts on a silent peer; node {node}"));
        }
    }

    pub(super) fn join(&mut self, is_met: bool) {
        let count = self.shared.with(|state| state.nodes.len());
        if self.shared.topology().is_cluster() && count < NODES_MAX {
            self.note(count as u8 + 1, || "adds it".to_owned());
            add_node(&self.env, &self.shared, if is_met { Origin::Met } else { Origin::JoinedByFlag });
            self.env.sleep(LOOK);
            self.introduce(count as u8 + 1);
        }
    }

    /// Introduces a server that waits for `CLUSTER MEET` to the cluster.
    pub(super) fn introduce(&mut self, node: u8) {
        if self.shared.node(node, |of| of.origin == Origin::Met) {
            let host = host_of(&self.shared, self.shared.with(|state| state.contact(node, now_ns() / 1_000_000)));
            self.send((node, PORT), &[command(format!("CLUSTER MEET {host} {PORT}"))]);
        }
    }

    /// Asks `node` to forget another one.
    pub(super) fn forget(&mut self, node: u8, target: u8, prefers_down: bool) {
        let down =
            self.shared.with(|state| state.nodes_where(|of| !of.is_running && !of.is_retired && !of.is_forgotten));
        let down = down.get(usize::from(target) % down.len().max(1)).filter(|_| prefers_down);
        let target = down.copied().unwrap_or_else(|| self.shared.pick(target));
        let running = self.shared.with(|state| state.nodes_where(|of| of.is_running));
        let node = running.iter().copied().find(|other| *other >= node).or(running.first().copied()).unwrap_or(node);
        let Some(nodes) = self.ask_node(node, "CLUSTER NODES").text() else { return };
        let host = host_of(&self.shared, target);
        let is_target = |line: &&str| line.split([' ', ':', ',']).any(|word| word == host);
        let Some(name) = nodes.lines().find(is_target).and_then(|line| line.split(' ').next()) else { return };
        if self.shared.with(|state| state.is_replacing) {
            return;
        }

        self.shared.with(|state| {
            state.is_well = false;
            state.removals += 1;
            state.node(target).open_forgets += 1;
            name.clone_into(&mut state.node(target).forgotten_name);
        });

        self.note(target, || format!("asks node {node} to forget it"));
        self.patience_ms += PATIENCE_MS;
        let outcome = self.ask_node(node, format!("CLUSTER FORGET {name}"));
        self.patience_ms -= PATIENCE_MS;
        match outcome {
            Outcome::Done(_) => self.shared.node(target, |of| of.is_forgotten = true),
            Outcome::Failed(text) if !text.contains(OPEN_OUTCOME) => self.take_back_forget(target, &text),
            Outcome::Refused(text) if text.starts_with("no connection") => self.take_back_forget(target, &text),
            _ => {}
        }
    }

    fn take_back_forget(&self, target: u8, why: &str) {
        let (open, is_retired) = self.shared.node(target, |of| {
            of.open_forgets -= 1;
            (of.open_forgets, of.is_retired)
        });
        if open == 0 && is_retired {
            self.env.violation(
                "false-refusal",
                format!("node {target} has left, although CLUSTER FORGET was refused; {why}"),
            );
        }
    }

    /// Replaces a node's directory by an empty one.
    pub(super) fn wipe(&mut self, node: u8, with_outage: bool) {
        if self.await_health() && self.replace_disk(node, None) {
            self.note(node, || "gives it an empty directory".to_owned());
            self.kill(Some(node).filter(|_| !with_outage), true);
        }
    }

    /// Replaces a node's directory by the copy from before its last start.
    pub(super) fn restore(&mut self, node: u8) {
        if self.await_health()
            && let Some(copy) = self.shared.node(node, |of| of.older_disk.clone())
            && self.replace_disk(node, Some(copy))
        {
            self.note(node, || "gives it an older directory".to_owned());
            self.kill(Some(node), true);
        }
    }

    /// Copies the directory of a running node, and puts the copy back at the worst time: another node has missed writes, and the rest is
    /// down. The manual promises that this one refuses the copy, if it has met the node long enough after the copy was made.
    pub(super) fn roll_back(&mut self, at @ (_, node): (StepId, u8)) {
        let has_old_nodes = self.shared.with(|state| !state.nodes_where(|of| of.is_old || of.has_gone_back).is_empty());
        if has_old_nodes || !self.await_health() {
            return;
        }

        let removals = |client: &Client| client.shared.with(|state| state.removals);
        let copy = world().disks[usize::from(node)].borrow().clone();
        let before = removals(self);
        self.note(node, || "copies its directory".to_owned());

        // The node renews its start, reports it, and the others record it.
        for _ in 0..3 {
            self.env.sleep(Duration::from_millis(RENEWAL_MS) + LOOK);
            if !self.await_health() {
                return;
            }
        }

        let members = self.shared.with(|state| state.members());
        let Some(lagging) = members.iter().copied().rfind(|other| *other != node) else { return };
        if has_disk_failed() || removals(self) != before || !self.replace_disk(node, Some(copy)) {
            return;
        }

        self.stop(lagging, Stop::Kill, u64::MAX);
        self.env.sleep(2 * LOOK);
        self.extend(at, false);
        self.note(node, || format!("puts the copy back; only node {lagging} starts with it"));
        for other in members {
            let until_ns = if [node, lagging].contains(&other) { 0 } else { ns_after(OUTAGE_MS) };
            self.shared.node(other, |of| of.down_until_ns = until_ns);
        }
        self.kill(None, false);
    }

    /// Gives the next process of a node a `copy` of its directory, or else an empty one. Returns false if the operator's rule forbids that.
    pub(super) fn replace_disk(&self, node: u8, copy: Option<DiskState>) -> bool {
        let is_cluster = self.shared.topology().is_cluster();
        if self.shared.topology() == Topology::Single {
            return false;
        }

        self.shared.with(|state| {
            // A request to forget a node may still arrive.
            let is_forgetting =
                !state.nodes_where(|of| of.open_forgets > 0 && !of.is_forgotten && !of.is_retired).is_empty();
            let is_member = state.members().contains(&node);
            let is_older = copy.is_some();
            let disk = copy.or_else(|| state.blank_disk.clone());
            if state.is_replacing || !state.is_well || is_forgetting || !is_member {
                return false;
            }

            state.is_replacing = true;
            state.is_well = false;
            state.removals += 1;
            state.registers.remove(&(Metadata::User, node));
            let first_ones = state.nodes_where(|of| of.origin == Origin::Initial && !of.is_forgotten && !of.is_retired);
            let is_last_listed = is_cluster && first_ones == [node];
            let node = state.node(node);
            node.next_disk = disk;
            node.is_replaced = true;
            node.is_restored = is_older;
            node.has_served = false;
            if is_last_listed {
                node.origin = Origin::JoinedByFlag;
            }
            true
        })
    }

    /// Restarts a node under another address. A newcomer stays until it knows of its admission, or it would leave an entry to forget.
    pub(super) fn relocate(&mut self, node: u8, name_delay_ms: u32) {
        let is_admitted = world().disks[usize::from(node)].borrow().content(ADMISSION.as_ref()).is_some();
        if self.shared.workload().has_names
            && (is_admitted || self.shared.node(node, |of| of.origin == Origin::Initial))
        {
            self.note(node, || format!("moves it; its name follows after {name_delay_ms} ms"));
            let world = world();
            let named_from_ns = ns_after(name_delay_ms);
            {
                let mut machines = world.machines.borrow_mut();
                let machine = machines.get(node);
                machine.moves += 1;
                machine.named_from_ns = named_from_ns;
            }
            self.kill(Some(node), true);
        }
    }

    pub(super) fn step_clock(&self, node: u8, seconds: i32) {
        self.note(node, || format!("sets its clock ahead by {seconds} s"));
        self.shared.with(|state| {
            // Only a node that has compared its clock with the others can tell that it is wrong.
            let starts = if state.is_well { state.node(node).starts } else { 0 };
            state.stepped.entry(node).or_insert(starts);
        });
        world().core.borrow_mut().faults.clocks[usize::from(node)].ahead_us += i64::from(seconds) * 1_000_000;
    }

    pub(super) fn save(&mut self, node: u8, in_background: bool) {
        let began = self.shared.with(|state| state.tick());
        let before = saved_file(node);
        let outcome = self.send((node, PORT), &[command(if in_background { "BGSAVE" } else { "SAVE" })]).remove(0);
        // A replica may lag, and with one group another node may have written the file.
        let topology = self.shared.topology();
        let is_current = !in_background && !topology.has_replicas() && !topology.has_one_group();
        if let Some(file) = saved_file(node).filter(|file| Some(file) != before.as_ref()) {
            let began = if is_current && outcome.reply().is_some() { began } else { 0 };
            self.shared.with(|state| state.backups.push((began, file)));
        }
    }

    pub(super) fn reload(&mut self, node: u8, goes_back: bool) {
        self.shared.with(|state| state.model.may_discard |= goes_back);
        self.ask_node(node, if goes_back { "DEBUG RELOAD NOSAVE" } else { "DEBUG RELOAD" });
    }

    /// Asks the master to hand over to a replica, and notes the new roles for later starts.
    pub(super) fn fail_over(&mut self) {
        let masters = self.shared.with(|state| state.nodes_where(|of| of.master.is_none()));
        let Some(master) = masters.first().copied().filter(|_| self.shared.topology().has_replicas()) else { return };
        self.shared.with(|state| {
            state.is_rough |= !state.is_well;
            state.is_well = false;
        });
        self.send((master, PORT), &["INCR last", "FAILOVER TIMEOUT 2000"].map(command));
        let until_ns = ns_after(PATIENCE_MS);

        while let Some(info) = self.ask_node(master, "INFO replication").text().filter(|_| now_ns() < until_ns) {
            if field(&info, "master_failover_state") == "no-failover" {
                let ip = field(&info, "master_host").parse().ok();
                if let Some(next) = ip.and_then(|ip| world().machines.borrow().owner(ip, master)) {
                    self.shared.with(|state| {
                        // Another operator may have named a master meanwhile.
                        for of in &mut state.nodes {
                            of.master = of.master.or(Some(next));
                        }
                        (state.node(master).master, state.node(next).master) = (Some(next), None);
                    });
                }
                return;
            }
            self.env.sleep(LOOK);
        }
        self.roughen();
    }

    /// Makes the first node of `order` the master. The others follow it, or each other in a chain.
    pub(super) fn arrange(&mut self, order: &[u8], is_chain: bool) {
        self.shared.with(|state| {
            state.is_rough = true;
            for (at, node) in order.iter().enumerate() {
                state.node(*node).master = at.checked_sub(1).map(|before| order[if is_chain { before } else { 0 }]);
            }
        });
        for node in order.iter() {
            self.assign_role(*node);
        }
    }

    /// Tells a server whom it is to follow. Returns whether it has replied.
    pub(super) fn assign_role(&mut self, node: u8) -> bool {
        let master =
            self.shared.node(node, |of| of.master).map(|master| format!("{} {PORT}", host_of(&self.shared, master)));
        self.ask_node(node, format!("REPLICAOF {}", master.as_deref().unwrap_or("NO ONE"))).reply().is_some()
    }
}

/// Returns the content of the file that `SAVE` writes at a node.
pub(super) fn saved_file(node: u8) -> Option<Vec<u8>> {
    world().disks[usize::from(node)].borrow().content(DUMP.as_ref())
}

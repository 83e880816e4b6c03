//! Damaged, slow and hanging disks. The model judges all replies meanwhile, and the nodes are well only when no damaged table is left.
//!
//! A fault begins only while all is well, so each group keeps a healthy copy. `troubles.rs` has the cases without one.

use super::backups::FLAGS;
use super::case::{Action, DiskFault, Flag, MASTER, Op, Step, Stop, Topology, Workload};
use super::client::{Client, command, field};
use super::operator::LOOK;
use super::shared::{has_disk_failed, has_fired, now_ns, ns_after};
use crate::chooser::Salted;
use crate::profile::steps::StepId;
use crate::{Fault, Harm};
use aidb::env::Env;
use std::time::Duration;

pub(super) const SECOND: Duration = Duration::from_secs(1);
const TABLE: &str = "/data/*.sst";
/// A third repair in a row would wait for longer than the nodes have to become well.
const FAULTS_MAX: usize = 2;

/// Puts faults of disks in place of the operators' steps.
pub(super) fn add_faults(workload: &mut Workload, random: &mut Salted) {
    let own = ["scrub-every 2s", "memtable-bytes 65536", "block-cache-bytes 65536", FLAGS[1]];
    let of_cluster = workload.topology.is_cluster().then_some("cluster-log-bytes 1048576");
    workload.flags.extend(own.into_iter().chain(of_cluster).map(|text| Flag { node: None, text: text.to_owned() }));
    workload.old_nodes.clear();
    let mut operator = None;
    let mut count = 0;
    workload.steps.retain_mut(|step| {
        let Step::Client { client, op: Op { action, node, .. }, .. } = step else { return true };
        if !action.is_of_operator() {
            return true;
        }

        let harm = random.pick(&[Harm::Flip, Harm::Flip, Harm::Cut, Harm::BadSector]);
        let weights = match workload.topology {
            Topology::Single => [0, 0, 0, 1, 0],
            Topology::Replicas(_) => [4, 0, 0, 1, 0],
            Topology::Cluster { .. } => [5, 4, 1, 1, 2],
        };
        *action = Action::Ail(match random.weighted(&weights) {
            0 => DiskFault::Table(harm, random.below(1000) as u16, random.one_in(3)),
            1 => DiskFault::File(
                random.pick(&["MANIFEST", "MANIFEST", "CURRENT", "raft/*.log", "NODES"]).to_owned(),
                harm,
            ),
            2 => DiskFault::Slow,
            3 => DiskFault::Hang,
            _ => DiskFault::Replaced,
        });

        *client = *operator.get_or_insert(*client);
        *node = random.pick(&[MASTER, 2, 3]);
        count += 1;
        count <= FAULTS_MAX
    });
    super::troubles::add_troubles(workload, random);
}

impl Client {
    pub(super) fn ail(&mut self, (step, node): (StepId, u8), fault: &DiskFault) {
        if !matches!(fault, DiskFault::Slow | DiskFault::Hang) {
            // Tables fill, and logs are truncated.
            for more in 0..4 {
                self.ballast((step + more, self.shared.pick(MASTER)), 40_000);
            }
            self.env.sleep(LOOK);
        }

        if !self.await_health() {
            return;
        }
        self.shared.with(|state| state.is_rough = true);
        let next = node % self.shared.topology().nodes() + 1;
        match fault {
            DiskFault::Table(harm, thousandths, has_second) => {
                for node in [node].into_iter().chain(has_second.then_some(next)) {
                    if self.shared.topology().is_cluster() || self.shared.node(node, |of| of.master.is_some()) {
                        // Only a cluster has the model's leave to start without its tables, so a replica keeps their ends.
                        let keeps_end = !self.shared.topology().is_cluster();
                        let harm = if keeps_end { Harm::Flip } else { *harm };
                        self.env.harm(node, TABLE, harm, if keeps_end { 200 + thousandths / 2 } else { *thousandths });
                    }
                }
            }
            DiskFault::File(name, harm) => {
                self.env.harm(node, &format!("/data/cluster/{name}"), *harm, 0);
                self.kill(Some(node), false);
            }
            DiskFault::Slow => self.crawl(node),
            DiskFault::Hang => self.hang(node),
            DiskFault::Replaced => self.replace_then_stop(node, next),
        }
    }

    /// Fails while a node has a damaged table.
    pub(super) fn check_tables(&self, node: u8) -> Result<(), String> {
        let table = self.env.harmed_files(node).into_iter().find(|path| path.ends_with(".sst"));
        table.map_or(Ok(()), |path| Err(format!("a damaged table stays; {path} of node {node}")))
    }

    /// Returns whether no other fault can explain a delay.
    pub(super) fn is_calm(&self) -> bool {
        self.shared.workload().strikes.is_empty()
            && !has_fired(|fault| !matches!(fault, Fault::ReadShort { .. } | Fault::Behind { .. }))
    }

    /// Writes one key after the other for `ms`, so that all groups get some. Returns the time of the last acknowledgement.
    pub(super) fn write_for(&mut self, node: u8, ms: u32) -> Option<u64> {
        let until_ns = ns_after(ms);
        let mut last = None;
        let patience_ms = std::mem::replace(&mut self.patience_ms, 500);
        for key in (0..).take_while(|_| now_ns() < until_ns) {
            last = self.ask(node, &[command(format!("INCR pulse{}", key % 8))]).reply().map(|_| now_ns()).or(last);
            self.env.sleep(LOOK / 2);
        }
        self.patience_ms = patience_ms;
        last
    }

    fn crawl(&mut self, node: u8) {
        self.env.delay_syncs(node, SECOND / 4, 12 * SECOND);
        self.write_for(node, 12_000);
        let info = self.ask_node(node, "CLUSTER INFO").text().unwrap_or_default();
        if self.is_calm()
            && self.shared.topology().nodes() == 3
            && !["", "0"].contains(&field(&info, "aidb_cluster_groups_led_here"))
        {
            self.env.violation("no-progress", format!("a node with a slow disk still leads; node {node}"));
        }
    }

    fn hang(&mut self, node: u8) {
        let topology = self.shared.topology();
        let bound_ns = ns_after(3500);
        let syncs = |client: &Client| client.env.delayed_syncs(node);
        let before = syncs(self);
        self.env.delay_syncs(node, 9 * SECOND, 9 * SECOND);
        self.write_for(node, 1500);
        let is_hanging = syncs(self) > before;
        let last = self.write_for(node, 4500);

        // Settings may excuse a single server from syncs.
        let is_bound = topology == Topology::Single
            && !format!("{:?}", self.shared.workload()).contains("fsync no")
            && self.ask_node(node, "INFO disk").text().is_some_and(|info| field(&info, "aidb_health") == "stalled");
        if is_hanging && self.is_calm() && !has_disk_failed() {
            if is_bound && last > Some(bound_ns) {
                self.env.violation("unsynced-too-long", "writes are acknowledged while the disk hangs");
            }
            if topology.is_cluster() && topology.nodes() == 3 && self.ask_readiness(node).is_ok() {
                self.env.violation("false-readiness", format!("a node is ready while its disk hangs; node {node}"));
            }
        }
        self.env.sleep(3 * SECOND);
    }

    fn replace_then_stop(&mut self, node: u8, next: u8) {
        self.wipe(node, false);
        let until_ns = ns_after(30_000);
        while self.ask_readiness(node).is_err() {
            if now_ns() > until_ns {
                return;
            }
            self.env.delay_syncs(node, SECOND / 50, SECOND);
            self.env.sleep(LOOK / 5);
        }

        self.stop(next, Stop::Kill, ns_after(6000));
        self.env.sleep(4 * SECOND);
        if self.ask_readiness(node).is_err() && self.is_calm() {
            self.env.violation(
                "false-readiness",
                format!("the cluster stops although all nodes were ready; node {node} is new"),
            );
        }
    }
}

//! Corrupted, slow and hung disks. The model keeps checking all replies, and nodes count as healthy only once no
//! corrupted table remains.
//!
//! A fault starts only while all nodes are healthy, so every group retains a healthy replica. `fault_scenarios.rs`
//! covers the cases where it does not.

use super::backups::HTTP_FLAG;
use super::case::{Action, DiskFault, Flag, MASTER, Op, Step, Stop, Topology, Trouble, Workload};
use super::client::{Client, command, count_field};
use super::kinds::weights_in;
use super::operator::POLL_INTERVAL;
use super::production;
use super::shared::{now_ns, ns_after};
use crate::profile::steps::StepId;
use aidb_sim::Simulated;
use aidb_sim::base::chooser::Salted;
use aidb_sim::runtime::disk::{Harm, delay_syncs, delayed_syncs, harmed_files};
use aidb_sim::runtime::exemptions::{Cause, Lasts, Nodes, add_exemption};
use std::time::Duration;

pub(super) const SECOND: Duration = Duration::from_secs(1);
const TABLE_GLOB: &str = "/data/*.sst";
/// A third consecutive repair would back off for longer than the recovery timeout.
const FAULTS_MAX: usize = 2;
/// Settings that flush even a small data set to tables and scrub them frequently.
pub(super) const SMALL_ENGINE: [&str; 3] = ["scrub-every 2s", "memtable-bytes 65536", "block-cache-bytes 65536"];
/// Two values of this size fill a [`SMALL_ENGINE`] memtable.
pub(super) const BALLAST_BYTES: u32 = 40_000;
/// Timeout for a client that keeps writing while a disk is slow.
pub(super) const SHORT_TIMEOUT_MS: u32 = 500;

/// How long a server may keep acknowledging writes while an earlier write cannot be synced.
const UNSYNCED_NS_MAX: u64 = 3_000_000_000;

const CORRUPTIONS: [Harm; 4] = [Harm::Flip, Harm::Flip, Harm::Cut, Harm::BadSector];

/// The kinds of [`DiskFault`].
#[derive(Clone, Copy)]
enum FaultKind {
    Table,
    File,
    Slow,
    Hang,
    Replaced,
}

/// Fault weights for a single server, a master with replicas, and a cluster.
const FAULTS: [(FaultKind, [u64; 3]); 5] = [
    (FaultKind::Table, [0, 4, 5]),
    (FaultKind::File, [2, 3, 4]),
    (FaultKind::Slow, [0, 0, 1]),
    (FaultKind::Hang, [1, 1, 1]),
    (FaultKind::Replaced, [0, 0, 2]),
];

/// Replaces the operator steps with disk faults.
pub(super) fn add_faults(workload: &mut Workload, random: &mut Salted) {
    workload.flags.extend(SMALL_ENGINE.map(Flag::for_all));
    workload.flags.push(Flag::for_all(HTTP_FLAG));
    if workload.topology.is_cluster() {
        workload.flags.push(Flag::for_all("cluster-log-bytes 1048576"));
    }

    let mut first_operator = None;
    let mut faults = 0;
    for mut step in std::mem::take(&mut workload.steps) {
        if let Step::Client { client, op: Op { action, node, .. }, .. } = &mut step
            && action.is_operator_action()
        {
            *action = generate_fault(workload.topology, random);
            // Half of the faults are production scenarios.
            if random.one_in(2) {
                let trouble = production::generate(workload.topology, random);
                production::add_flags(workload, trouble, random);
                *action = Action::Trouble(trouble);
            }
            // One operator injects all faults, so that they do not overlap.
            *client = *first_operator.get_or_insert(*client);
            *node = random.pick(&[MASTER, 2, 3]);

            faults += 1;
            if faults > FAULTS_MAX {
                continue;
            }
        }
        workload.steps.push(step);
    }
}

fn generate_fault(topology: Topology, random: &mut Salted) -> Action {
    let fault = match random.choose(&weights_in(topology, &FAULTS)) {
        FaultKind::Table => DiskFault::Table(random.pick(&CORRUPTIONS), random.below(1000) as u16, random.one_in(3)),
        FaultKind::File => return Action::Trouble(generate_damaged_file(random)),
        FaultKind::Slow => DiskFault::Slow,
        FaultKind::Hang => DiskFault::Hang,
        FaultKind::Replaced => DiskFault::Replaced,
    };
    Action::Ail(fault)
}

pub(super) fn generate_damaged_file(random: &mut Salted) -> Trouble {
    let thousandths = if random.one_in(3) { 0 } else { random.below(1000) as u16 };
    Trouble::DamagedFile(random.bits() as u32, random.pick(&CORRUPTIONS), thousandths)
}

impl Client {
    /// Waits until all nodes are healthy, then injects a disk fault.
    pub(super) fn inject_disk_fault(&mut self, (step, node): (StepId, u8), fault: &DiskFault) {
        if !matches!(fault, DiskFault::Slow | DiskFault::Hang) {
            // Write enough data to create tables and truncate the logs.
            for offset in 0..4 {
                self.ballast((step + offset, self.shared.pick(MASTER)), BALLAST_BYTES);
            }
            self.env.sleep(POLL_INTERVAL);
        }
        if !self.await_health() {
            return;
        }

        add_exemption(Cause::Outage, Nodes::All, Lasts::UntilHealthy);
        let next = self.shared.topology().node_after(node);
        match fault {
            DiskFault::Table(harm, thousandths, has_second) => {
                self.corrupt_table(node, *harm, *thousandths);
                if *has_second {
                    self.corrupt_table(next, *harm, *thousandths);
                }
            }
            DiskFault::File(name, harm) => {
                aidb_sim::runtime::disk::harm(node, &format!("/data/cluster/{name}"), *harm, 0);
                self.kill(Some(node), false);
            }
            DiskFault::Slow => self.slow_syncs(node),
            DiskFault::Hang => self.check_hung_disk(node),
            DiskFault::Replaced => self.replace_then_stop(node, next),
        }
    }

    /// Corrupts a table on a cluster node or replica.
    fn corrupt_table(&self, node: u8, harm: Harm, thousandths: u16) {
        if self.shared.topology().is_cluster() {
            aidb_sim::runtime::disk::harm(node, TABLE_GLOB, harm, thousandths);
        } else if self.shared.node(node, |node_state| node_state.master.is_some()) {
            // The model allows only cluster nodes to start without their tables, so corrupt only the middle of a
            // replica's table.
            aidb_sim::runtime::disk::harm(node, TABLE_GLOB, Harm::Flip, 200 + thousandths / 2);
        }
    }

    /// Fails if the node still has a corrupted table.
    pub(super) fn check_tables(&self, node: u8) -> Result<(), String> {
        match harmed_files(node).into_iter().find(|path| path.ends_with(".sst")) {
            Some(path) => Err(format!("a corrupted table was not replaced; {path} on node {node}")),
            None => Ok(()),
        }
    }

    /// Writes to several keys round-robin for `ms` milliseconds, so that every group receives writes. Returns the time
    /// of the last acknowledgement.
    pub(super) fn write_for(&mut self, node: u8, ms: u32) -> Option<u64> {
        let deadline_ns = ns_after(ms);
        let saved_timeout_ms = std::mem::replace(&mut self.patience_ms, SHORT_TIMEOUT_MS);

        let mut acknowledged_ns = None;
        let mut key = 0;
        while now_ns() < deadline_ns {
            if self.ask(node, &[command(format!("INCR pulse{key}"))]).is_done() {
                acknowledged_ns = Some(now_ns());
            }
            key = (key + 1) % 8;
            self.env.sleep(POLL_INTERVAL / 2);
        }

        self.patience_ms = saved_timeout_ms;
        acknowledged_ns
    }

    /// Checks that a node with slow syncs transfers leadership of its groups.
    fn slow_syncs(&mut self, node: u8) {
        delay_syncs(node, SECOND / 4, 12 * SECOND);
        self.write_for(node, 12_000);

        let info = self.ask_node(node, "CLUSTER INFO").text().unwrap_or_default();
        let is_leader = count_field(&info, "aidb_cluster_groups_led_here") > 0;
        if self.shared.topology().nodes() == 3 && self.is_calm("a node with a slow disk hands over") && is_leader {
            self.env.violation("no-progress", format!("a node with a slow disk is still the leader; node {node}"));
        }
    }

    /// Checks that a single server stops acknowledging writes while its syncs hang, and that a cluster node
    /// becomes unready.
    fn check_hung_disk(&mut self, node: u8) {
        let topology = self.shared.topology();
        let delayed_before = delayed_syncs(node);
        delay_syncs(node, 9 * SECOND, 9 * SECOND);

        let first_ns = self.write_for(node, 1500);
        let is_hanging = delayed_syncs(node) > delayed_before;
        let last_ns = self.write_for(node, 4500);

        let must_sync = topology == Topology::Single && self.shared.with(|state| state.model.syncs_in_time(node));
        if is_hanging && must_sync && self.is_calm("a hanging disk stops the acknowledgements") {
            let is_late = first_ns.zip(last_ns).is_some_and(|(first_ns, last_ns)| last_ns > first_ns + UNSYNCED_NS_MAX);
            if is_late {
                self.env.violation("unsynced-too-long", "writes are acknowledged while the disk hangs");
            }
        }

        let has_three_nodes = topology.is_cluster() && topology.nodes() == 3;
        if is_hanging
            && has_three_nodes
            && self.is_calm("a node with a hanging disk is not ready")
            && self.ask_readiness(node).is_ok()
        {
            self.env.violation("false-readiness", format!("a node is ready while its disk hangs; node {node}"));
        }
        self.env.sleep(3 * SECOND);
    }

    /// Checks that a node with a slow replacement disk reports ready only once the cluster can survive losing node
    /// `next`.
    fn replace_then_stop(&mut self, node: u8, next: u8) {
        self.wipe(node, false);
        let deadline_ns = ns_after(30_000);
        while self.ask_readiness(node).is_err() {
            if now_ns() > deadline_ns {
                return;
            }
            delay_syncs(node, SECOND / 50, SECOND);
            self.env.sleep(POLL_INTERVAL / 5);
        }

        self.stop(next, Stop::Kill, ns_after(6000));
        self.env.sleep(4 * SECOND);
        let is_ready = self.ask_readiness(node).is_ok();
        if self.is_calm("a ready node can stand in for any other") && !is_ready {
            let reason = format!("the cluster became unavailable although all nodes were ready; node {node} is new");
            self.env.violation("false-readiness", reason);
        }
    }
}

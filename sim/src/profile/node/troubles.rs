//! Troubles that strike all nodes at once, or that pass. None destroys the last copy of a key, so the nodes must become well by themselves.
//!
//! **Invariant:** a node gives up data only after it has read the damage twice, with a pause, and while a peer holds better data.
//! [`judge_giving_up`] checks that in every run, against what the disks really have.

use super::case::{Action, MASTER, Step, Stop, Topology, Trouble, Workload};
use super::client::{Client, command, field};
use super::disks::{BALLAST_BYTES, SECOND, SHORT_PATIENCE_MS};
use super::operator::LOOK;
use super::shared::{Shared, now_ns, ns_after, world};
use crate::check::server::Judged;
use crate::chooser::Salted;
use crate::excuses::{Cause, Lasts, Nodes, excuse};
use crate::profile::steps::StepId;
use crate::{Spell, roll};
use aidb::env::Env;
use aidb::repository::restore::RESTORE_FILE;

/// The least time between two reads that confirm damage.
const PAUSE_NS: u64 = 100_000_000;
/// After this time the peers know of damage that a node has read.
const GOSSIP_NS: u64 = 2_000_000_000;
/// The start of each value in the table that rots.
const VALUE_START: &str = "THIS-MAY-ROT:";

/// Puts troubles in place of half of the faults of disks.
pub(super) fn add_troubles(workload: &mut Workload, random: &mut Salted) {
    for step in &mut workload.steps {
        let Step::Client { op, .. } = step else { continue };
        if !matches!(op.action, Action::Ail(_)) || random.one_in(2) {
            continue;
        }

        let mut troubles = vec![Trouble::ReadErrors(random.one_in(2)), Trouble::GarbledReads(random.one_in(2))];
        match workload.topology {
            Topology::Single => {}
            Topology::Replicas(_) => troubles.push(Trouble::RestoredMaster),
            Topology::Cluster { nodes: 3, .. } => {
                troubles.extend([Trouble::Rot(false), Trouble::Rot(true), Trouble::HangingReads, Trouble::Import]);
            }
            Topology::Cluster { .. } => troubles.extend([Trouble::ScaleDown, Trouble::Import]),
        }
        op.action = Action::Trouble(random.pick(&troubles));
    }
}

/// Judges a mark at which a node gives up data by itself.
pub(super) fn judge_giving_up(shared: &Shared, node: u8, mark: &str) -> Judged {
    // Without a complete copy in the same directory, the damage must be certain.
    let has_copy = match mark {
        "raft.repaired" | "server.replica_repairs" => true,
        "server.engine_set_aside" | "server.lost_directory_replaced" | "raft.damage_discarded" => false,
        _ => return Ok(()),
    };
    let fail = |why: &str| Err(("data-given-up", format!("{why}; node {node} at {mark}")));

    let world = world();
    let ailments = &world.disks[usize::from(node)].borrow().ailments;
    let is_unreadable = has_copy && ailments.has_failed_reads();
    if !ailments.has_lasting_damage() && !is_unreadable {
        return fail("a node gives up sound files");
    }
    if ailments.watched_ns() < PAUSE_NS {
        return fail("a node has not read the damage again after a pause");
    }

    // Files that are set aside can come back.
    let is_final = !has_copy && mark != "server.engine_set_aside";
    let peers = shared.nodes_where(|of| !of.is_retired);
    let known_ns = now_ns().saturating_sub(GOSSIP_NS);
    let is_better =
        |peer: &u8| *peer != node && !world.disks[usize::from(*peer)].borrow().has_damage_known_at(known_ns);
    if is_final && !peers.iter().any(is_better) {
        return fail("no peer has better data");
    }
    Ok(())
}

impl Client {
    /// Writes a table, waits until all is well, and begins a trouble.
    pub(super) fn trouble(&mut self, (step, node): (StepId, u8), trouble: Trouble) {
        let has_table = self.fill_table(step);
        self.env.sleep(SECOND);
        if !has_table || !self.await_health() {
            return;
        }

        excuse(Cause::Outage, Nodes::All, Lasts::UntilWell);
        match trouble {
            Trouble::ReadErrors(restarts) => self.cast_on_all(Spell::ReadsFail, restarts),
            Trouble::GarbledReads(restarts) => self.cast_on_all(Spell::OneReadGarbled, restarts),
            Trouble::HangingReads => self.hang_reads(node),
            Trouble::Rot(is_empty) => self.rot(is_empty.then_some(node)),
            Trouble::Import => self.import(step),
            Trouble::ScaleDown => self.scale_down(),
            Trouble::RestoredMaster => self.restore_master(step),
        }
    }

    /// Writes a table with many blocks. Returns whether that has succeeded.
    fn fill_table(&mut self, step: StepId) -> bool {
        let mut request = command("MSET");
        for key in 0..200 {
            let noise: String = (0..56).map(|at| format!("{:016x}", roll(key, "table", at))).collect();
            request.extend([format!("{{table}}{key}"), format!("{VALUE_START}{noise}")]);
        }

        let master = self.shared.pick(MASTER);
        let is_written = self.ask(master, &[request]).is_done();
        // More writes fill the memtable, so that it is flushed.
        for more in 0..2 {
            self.ballast((step + more, master), BALLAST_BYTES);
        }
        is_written
    }

    fn cast_on_all(&mut self, spell: Spell, restarts: bool) {
        for node in self.shared.members() {
            self.env.cast(node, spell, 5 * SECOND);
        }
        if restarts {
            self.kill(None, false);
        }
        self.env.sleep(5 * SECOND);
    }

    /// Checks that a node becomes unready while its reads hang.
    fn hang_reads(&mut self, node: u8) {
        let before = self.env.delayed_syncs(node);
        self.env.cast(node, Spell::ReadsHang, 10 * SECOND);
        self.env.sleep(3 * SECOND);
        let is_hanging = self.env.delayed_syncs(node) > before;

        self.env.sleep(5 * SECOND);
        let is_ready = is_hanging && self.ask_readiness(node).is_ok();
        if is_hanging && self.is_calm("a node whose reads hang is not ready") && is_ready {
            self.env.violation("false-readiness", format!("a node is ready while its reads hang; node {node}"));
        }
        self.env.sleep(2 * SECOND);
    }

    /// Damages all nodes, except that one may get an `empty` directory.
    fn rot(&mut self, empty: Option<u8>) {
        if let Some(node) = empty {
            if !self.replace_disk(node, None) {
                return;
            }
            self.kill(Some(node), true);
        }

        for node in self.shared.members().into_iter().filter(|node| Some(*node) != empty) {
            // Each node loses other keys.
            let thousandths = 250 * u16::from(node);
            self.env.harm_text(node, VALUE_START.as_bytes(), thousandths);
        }
        self.env.sleep(4 * SECOND);
    }

    /// Checks that a write stall at all nodes only slows the writer.
    fn import(&mut self, step: StepId) {
        for node in self.shared.members() {
            self.env.cast(node, Spell::WritesCrawl, 12 * SECOND);
        }
        let leader = self.shared.pick(MASTER);
        let until_ns = ns_after(12_000);
        let patience_ms = std::mem::replace(&mut self.patience_ms, SHORT_PATIENCE_MS);

        let mut rounds = 0;
        let mut unready_rounds = 0;
        while now_ns() < until_ns {
            self.ballast((step + rounds, leader), BALLAST_BYTES);
            let is_ready = self.shared.members().into_iter().any(|node| self.ask_probe(node, "/readyz?reads").is_ok());
            if !is_ready {
                unready_rounds += 1;
            }
            rounds += 1;
            self.env.sleep(LOOK);
        }
        self.patience_ms = patience_ms;

        if self.is_calm("a write stall leaves nodes ready") && unready_rounds > 1 {
            self.env.violation("no-progress", "a write stall makes all nodes unready");
        }
    }

    /// Checks that two of three copies serve without the other nodes.
    fn scale_down(&mut self) {
        let spares = self.shared.nodes_where(|of| !of.has_copies);
        let holders = self.shared.nodes_where(|of| of.has_copies);
        let [stopped, asked, _] = holders[..] else { return };

        // The voters of the meta group follow the copies.
        self.env.sleep(3 * SECOND);
        for node in spares {
            self.stop(node, Stop::Kill, ns_after(13_000));
        }
        self.env.sleep(SECOND);
        self.stop(stopped, Stop::Kill, ns_after(12_000));

        self.env.sleep(6 * SECOND);
        let is_served = self.write_for(asked, 5000).is_some();
        if self.is_calm("two of three copies serve") && !is_served {
            self.env.violation("no-progress", "two of three copies run, and nothing is served");
        }
    }

    /// Checks that replicas keep their later writes, until the operator names their master again.
    fn restore_master(&mut self, step: StepId) {
        // The backup is a copy of the master's disk with the file that a restore leaves.
        let master = self.shared.pick(MASTER);
        let mut backup = world().disks[usize::from(master)].borrow().clone();
        let restore_id = format!("{:016x}\n", roll(step.into(), "restore", 0));
        backup.put(&format!("/data/{RESTORE_FILE}"), restore_id.as_bytes());

        self.ask_node(master, format!("SET later{step} 1"));
        self.env.sleep(SECOND);
        if !self.replace_disk(master, Some(backup)) {
            return;
        }
        self.stop(master, Stop::Kill, ns_after(1000));
        self.env.sleep(LOOK);

        let mut newer_replicas = Vec::new();
        for node in self.shared.nodes_where(|of| of.master == Some(master)) {
            if self.ask_node(node, format!("GET later{step}")).text().is_some() {
                newer_replicas.push(node);
            }
        }

        self.env.sleep(5 * SECOND);
        for node in newer_replicas {
            let info = self.ask_node(node, "INFO replication").text().unwrap_or_default();
            if self.is_calm("a replica refuses a restored master") && field(&info, "master_link_status") == "up" {
                self.env.violation("data-given-up", format!("a replica goes back to a backup unasked; node {node}"));
            }
        }

        for node in self.shared.members() {
            self.assign_role(node);
        }
    }
}

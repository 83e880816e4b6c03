//! Faults that are transient or hit all nodes at once. None destroys the last copy of a key, so the nodes must recover
//! without operator help.
//!
//! **Invariant:** a node discards data only after confirming the corruption with two reads separated by a pause, and
//! only while a peer holds better data. [`check_discard`] checks this in every run against the actual disk contents.

use super::backups::HTTP_FLAG;
use super::case::{ALL_NODES, MASTER, Stop, Trouble};
use super::client::{Client, command, count_field};
use super::disks::{BALLAST_BYTES, SECOND, SHORT_TIMEOUT_MS};
use super::operator::POLL_INTERVAL;
use super::shared::{Shared, now_ns, ns_after, world};
use super::supervisor::setting;
use crate::check::server::CheckResult;
use crate::profile::steps::StepId;
use aidb_engine::log::format::SegmentHeader;
use aidb_sim::runtime::disk::{DATA_DIR, cast, delay_syncs, delayed_syncs, harm_text};
use aidb_sim::runtime::disk::{Harm, Spell};
use aidb_sim::runtime::exemptions::{Cause, Lasts, Nodes, add_exemption, count};
use aidb_sim::runtime::nodes::durable_log_of;
use aidb_sim::{Simulated, roll};
use std::ops::Range;

/// Minimum interval between the two reads that confirm corruption.
const RECHECK_DELAY_NS: u64 = 100_000_000;
/// Time for peers to learn of corruption that a node has read.
const GOSSIP_NS: u64 = 2_000_000_000;
/// Attempt limit and timeout for writing a scenario's table.
const FILLS_MAX: u32 = 3;
const FILL_TIMEOUT_MS: u32 = 5000;
/// Time limit for writes to resume once disk space is available.
const RESUME_TIMEOUT_SECONDS: u32 = 15;
/// Covers the longest backoff before leadership returns to a preferred leader.
const TRANSFER_BACKOFF_MS_MAX: u32 = 125_000;
/// Time for a leadership transfer to finish once its backoff has elapsed.
const TRANSFER_NS: u64 = 1_000_000_000;
/// The value prefix that lets faults locate the table to corrupt.
const VALUE_PREFIX: &str = "THIS-MAY-ROT:";

/// Checks a coverage point at which a node automatically discards data.
pub(super) fn check_discard(shared: &Shared, node: u8, point: &str) -> CheckResult {
    // Without a complete copy in the same directory, the corruption must be confirmed.
    let has_copy = match point {
        // An empty replica fetches its initial data in the same way as a corrupt one.
        "raft.repaired" if shared.with(|state| state.is_bootstrapping) => return Ok(()),
        "raft.repaired" | "server.replica_repairs" => true,
        "server.engine_set_aside" | "server.lost_directory_replaced" | "raft.damage_discarded" => false,
        _ => return Ok(()),
    };
    let fail = |why: &str| Err(("data-given-up", format!("{why}; node {node} at {point}")));

    let world = world();
    let targeted_faults = &world.disks[usize::from(node)].borrow().targeted_faults;
    let is_unreadable = has_copy && targeted_faults.has_failed_reads();
    if !targeted_faults.has_lasting_damage() && !is_unreadable {
        return fail("a node discarded intact files");
    }
    if targeted_faults.watched_ns() < RECHECK_DELAY_NS {
        return fail("a node discarded files without rechecking the corruption after a delay");
    }

    // Quarantined files can be restored.
    let is_final = !has_copy && point != "server.engine_set_aside";
    let peers = shared.nodes_where(|node_state| !node_state.is_retired);
    let known_ns = now_ns().saturating_sub(GOSSIP_NS);
    let is_better =
        |peer: &u8| *peer != node && !world.disks[usize::from(*peer)].borrow().has_damage_known_at(known_ns);
    if is_final && !peers.iter().any(is_better) {
        return fail("a node discarded files although no peer has better data");
    }
    Ok(())
}

impl Client {
    /// Writes a table, waits until all nodes are healthy, and starts a fault scenario.
    pub(super) fn trouble(&mut self, (step, node): (StepId, u8), trouble: Trouble) {
        if let Trouble::Failovers(first, second) = trouble {
            return self.interrupt_clients(step, [first, second]);
        }
        if trouble == Trouble::Standby {
            return self.attach_standby();
        }

        // A fault or a handover may refuse the write.
        let has_table = (0..FILLS_MAX).any(|_| self.await_health() && self.fill_table(step));
        self.env.sleep(SECOND);
        let is_healthy = has_table && self.await_health();
        if !count("a trouble begins", is_healthy) {
            return;
        }

        add_exemption(Cause::Outage, Nodes::All, Lasts::UntilHealthy);
        match trouble {
            Trouble::ReadErrors(restarts) => self.inject_on_all(Spell::ReadsFail, restarts),
            Trouble::GarbledReads(restarts) => self.inject_on_all(Spell::OneReadGarbled, restarts),
            Trouble::HangingReads => self.hang_reads(node),
            Trouble::Rot(is_empty) => self.rot(is_empty.then_some(node)),
            Trouble::Import => self.import(step),
            Trouble::ScaleDown => self.scale_down(),
            Trouble::RestoredMaster => self.restore_master(step),
            Trouble::LostVolume => self.lose_volume(step),
            Trouble::Unreadable => self.inject_on_all(Spell::AllReadsFail, true),
            Trouble::FullDisks => self.fill_disks(step),
            Trouble::HangingSyncs => self.hang_syncs(),
            Trouble::TwoDamaged(loses_manifests) => self.corrupt_two((step, node), loses_manifests),
            Trouble::DamagedFile(number, harm, thousandths) => self.corrupt_file(node, number, harm, thousandths),
            Trouble::Turnover(pages, keys, removal) => self.churn(step, pages, keys, removal),
            Trouble::Failovers(..) | Trouble::Standby => unreachable!("it needs no table"),
            Trouble::FormerRelease(joins) => self.start_previous_release(node, joins),
        }
    }

    /// Writes a table with many blocks, and returns whether it succeeded.
    fn fill_table(&mut self, step: StepId) -> bool {
        let mut request = command("MSET");
        for key in 0..200 {
            let noise: String = (0..56).map(|at| format!("{:016x}", roll(key, "table", at))).collect();
            request.extend([format!("{{table}}{key}"), format!("{VALUE_PREFIX}{noise}")]);
        }

        let master = self.shared.pick(MASTER);
        let patience_ms = std::mem::replace(&mut self.patience_ms, FILL_TIMEOUT_MS);
        let is_written = self.ask(master, &[request]).is_done();
        // More writes fill the memtable, so that it is flushed.
        for offset in 0..2 {
            self.ballast((step + offset, master), BALLAST_BYTES);
        }
        self.patience_ms = patience_ms;
        is_written
    }

    fn inject_on_all(&mut self, spell: Spell, restarts: bool) {
        for node in self.shared.members() {
            cast(node, spell, 5 * SECOND);
        }
        if restarts {
            self.kill(None, false);
        } else if self.shared.topology().is_cluster() && roll(world().seed(), "election", 0).is_multiple_of(2) {
            // The next leader has to open its databases meanwhile.
            self.cut(self.shared.pick(MASTER), &Vec::from_iter(ALL_NODES), 2500, true);
        }
        self.env.sleep(5 * SECOND);
    }

    /// Temporarily fills all disks, and checks that disk-backed servers resume accepting writes automatically.
    fn fill_disks(&mut self, step: StepId) {
        let master = self.shared.pick(MASTER);
        let members = self.shared.members();
        let set_quota = |quota| {
            for node in &members {
                world().disks[usize::from(*node)].borrow_mut().quota = quota;
            }
        };

        self.env.tell(|| "all disks are full".to_owned());
        set_quota(Some((DATA_DIR, 0)));
        for offset in 0..4 {
            self.ballast((step + offset, master), BALLAST_BYTES);
        }
        for node in &members {
            // These commands may fail, but must leave the existing files intact.
            let _ = self.save(*node, false);
            self.ask_node(*node, "BGREWRITEAOF");
        }
        let is_rejecting = self.write_for(master, 2000).is_none();
        if is_rejecting && members.len() == 1 && setting(&self.shared, master, "maxmemory").is_empty() {
            let is_ready = (0..3).all(|_| self.write_for(master, 200).is_none() && self.ask_readiness(master).is_ok());
            if self.is_calm("a server that rejects writes is not ready") && is_ready {
                self.env.violation("false-readiness", "a server is ready while its full disk rejects writes");
            }
        }
        set_quota(None);
        self.env.tell(|| "all disks have space again".to_owned());

        // A failed AOF is retried only once a minute, so skip in-memory servers.
        if members.iter().all(|node| setting(&self.shared, *node, "engine") != "memory") {
            let is_served = (0..RESUME_TIMEOUT_SECONDS).any(|_| self.write_for(master, 1000).is_some());
            if self.is_calm("writes resume after a full disk") && !is_served {
                self.env.violation("no-progress", "writes do not resume after a full disk");
            }
        }
    }

    fn hang_syncs(&mut self) {
        for node in self.shared.members() {
            delay_syncs(node, 6 * SECOND, 6 * SECOND);
        }
        self.write_for(self.shared.pick(MASTER), 6000);
    }

    /// Checks that a node becomes unready while its reads hang, and that its peers take over.
    fn hang_reads(&mut self, node: u8) {
        let before = delayed_syncs(node);
        cast(node, Spell::ReadsHang, 10 * SECOND);
        self.env.sleep(3 * SECOND);
        let is_hanging = delayed_syncs(node) > before;

        self.env.sleep(5 * SECOND);
        let is_ready = is_hanging && self.ask_readiness(node).is_ok();
        if is_hanging && self.is_calm("a node whose reads hang is not ready") && is_ready {
            self.env.violation("false-readiness", format!("a node is ready while its reads hang; node {node}"));
        }

        let topology = self.shared.topology();
        if is_hanging && topology.is_cluster() {
            let info = self.ask_node(node, "CLUSTER INFO").text().unwrap_or_default();
            let leads = count_field(&info, "aidb_cluster_groups_led_here") > 0;
            let is_served = self.write_for(topology.node_after(node), 1500).is_some();
            if self.is_calm("a leader whose reads hang hands over") && (leads || !is_served) {
                self.env
                    .violation("no-progress", format!("a node is still the leader while its reads hang; node {node}"));
            }
        }
        self.env.sleep(2 * SECOND);
    }

    /// Makes the `lagging` node miss writes and corrupts the other two, leaving those writes intact only in their logs.
    fn corrupt_two(&mut self, (step, lagging): (StepId, u8), loses_manifests: bool) {
        let writer = self.shared.topology().node_after(lagging);
        let others = self.shared.members().into_iter().filter(|node| *node != lagging);
        let mut victims: Vec<(u8, u64)> = others.map(|node| (node, self.raft_log_positions(node).start)).collect();
        self.stop(lagging, Stop::Kill, u64::MAX);
        self.write_for(writer, 3000);
        self.ballast((step, writer), BALLAST_BYTES);

        // Beyond its size limit a log drops the missed writes, so one node's tables must stay intact.
        let log_bytes_max = setting(&self.shared, writer, "cluster-log-bytes").parse().unwrap_or(u64::MAX);
        let overflows =
            |(node, start): &(u8, u64)| self.raft_log_positions(*node).end.saturating_sub(*start) > log_bytes_max;
        if !count("two corrupt nodes repair a third from their logs", !victims.iter().any(overflows)) {
            victims.pop();
        }

        for (node, _) in victims {
            if loses_manifests {
                aidb_sim::runtime::disk::harm(node, "/data/cluster/MANIFEST", Harm::Flip, 0);
                self.kill(Some(node), false);
            } else {
                harm_text(node, VALUE_PREFIX.as_bytes(), 500);
            }
        }
        self.env.sleep(4 * SECOND);
        self.shared.node(lagging, |node_state| node_state.down_until_ns = 0);
    }

    /// Returns the positions that the segments of a node's Raft log have room for.
    fn raft_log_positions(&self, node: u8) -> Range<u64> {
        durable_log_of(node, "/data/cluster/raft".as_ref(), |files| {
            let start = |file: &&[u8]| SegmentHeader::decode(file).ok().map(|header| header.base_lsn);
            let end = |file: &&[u8]| Some(start(file)? + file.len() as u64);
            files.iter().filter_map(start).min().unwrap_or(0)..files.iter().filter_map(end).max().unwrap_or(0)
        })
    }

    /// Corrupts all nodes, except that one may get an `empty` directory instead.
    fn rot(&mut self, empty: Option<u8>) {
        if let Some(node) = empty {
            if !self.replace_disk(node, None) {
                return;
            }
            self.kill(Some(node), true);
        }

        for node in self.shared.members().into_iter().filter(|node| Some(*node) != empty) {
            // Corrupt different keys on each node.
            let thousandths = 250 * u16::from(node);
            harm_text(node, VALUE_PREFIX.as_bytes(), thousandths);
        }
        self.env.sleep(4 * SECOND);
    }

    /// Waits for the transfers that earlier faults have left pending, which a healthy cluster can still have.
    fn await_preferred_leaders(&self) {
        let until_ns = ns_after(TRANSFER_BACKOFF_MS_MAX);
        while now_ns() < until_ns && now_ns() < self.shared.with(|state| state.transfer_pending_at_ns) + TRANSFER_NS {
            self.env.sleep(POLL_INTERVAL);
        }
    }

    /// Checks that a write stall at all nodes only slows the writer: leaders stay, and reads are served.
    fn import(&mut self, step: StepId) {
        self.await_preferred_leaders();
        for node in self.shared.members() {
            cast(node, Spell::WritesCrawl, 12 * SECOND);
        }
        let leader = self.shared.pick(MASTER);
        let until_ns = ns_after(12_000);
        let patience_ms = std::mem::replace(&mut self.patience_ms, SHORT_TIMEOUT_MS);

        let elections_before = self.shared.with(|state| state.elections);
        let mut rounds = 0;
        let mut unready_rounds = 0;
        while now_ns() < until_ns {
            self.ballast((step + rounds, leader), BALLAST_BYTES);
            let is_ready = self.shared.members().into_iter().any(|node| self.ask_probe(node, "/readyz?reads").is_ok());
            if !is_ready {
                unready_rounds += 1;
            }
            rounds += 1;
            self.env.sleep(POLL_INTERVAL);
        }
        self.patience_ms = patience_ms;

        let has_elected = self.shared.with(|state| state.elections) > elections_before;
        if self.is_calm("a write stall causes no election") && has_elected {
            self.env.violation("no-progress", "a write stall causes an election");
        }

        // Shrinking may have removed the HTTP port flag.
        let has_probes = self.shared.workload().has_flag(HTTP_FLAG);
        if has_probes && self.is_calm("a write stall leaves nodes ready") && unready_rounds > 1 {
            self.env.violation("no-progress", "a write stall makes all nodes unready");
        }
    }

    /// Checks that two of three replicas stay available without the other nodes.
    fn scale_down(&mut self) {
        let spares = self.shared.nodes_where(|node_state| !node_state.has_copies);
        let holders = self.shared.nodes_where(|node_state| node_state.has_copies);
        let [stopped, asked, _] = holders[..] else { return };

        // Give the meta group's voters time to move to the nodes that hold replicas.
        self.env.sleep(3 * SECOND);
        for node in spares {
            self.stop(node, Stop::Kill, ns_after(13_000));
        }
        self.env.sleep(SECOND);
        self.stop(stopped, Stop::Kill, ns_after(12_000));

        self.env.sleep(6 * SECOND);
        let is_served = self.write_for(asked, 5000).is_some();
        if self.is_calm("two of three copies serve") && !is_served {
            self.env.violation("no-progress", "the cluster is unavailable although two of three replicas are running");
        }
    }
}

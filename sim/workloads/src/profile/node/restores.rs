//! Restores a master from backup, either manually or through `backup-restore-if-empty` after it loses its volume.
//!
//! **Invariants:** the restored server has every write that preceded its last acknowledged backup. A replica keeps its
//! newer writes until an operator points it at the master again. **Tripped by** `replica_follows_restored_master`. A
//! directory containing data is never restored over, which the model checks at each start. **Tripped by**
//! `server_restores_over_files`.

use super::backups::TARGET;
use super::case::{MASTER, Stop};
use super::client::{Client, Outcome, field};
use super::disks::SECOND;
use super::operator::POLL_INTERVAL;
use super::shared::{Shared, State, ns_after, world};
use crate::check::redis::reply::Reply;
use crate::check::server::{CheckResult, Content};
use crate::profile::steps::StepId;
use aidb_sim::Simulated;

/// Checks a node's initial `content` if it was expected to restore a backup.
pub(super) fn check_start(shared: &Shared, node: u8, content: &Content) -> CheckResult {
    let Some(requested) = shared.node(node, |node_state| node_state.restores_backup_of.take()) else { return Ok(()) };
    let result = shared.with(|state| state.model.check_backup(content.clone(), requested));
    result.map_err(|reason| {
        ("lost-backup", format!("a server that lost its volume did not restore its backup; {reason}"))
    })
}

impl Client {
    /// Rolls the master back to an earlier copy of its disk, which has no sign of being one.
    pub(super) fn restore_master(&mut self, step: StepId) {
        let master = self.shared.pick(MASTER);
        let backup = world().disks[usize::from(master)].borrow().clone();
        self.write_after_backup(step, master);
        if self.replace_disk(master, Some(backup)) {
            self.restart_restored_master(step, master);
        }
    }

    /// Backs up the master, writes more data, and then wipes its data directory while keeping the backup target.
    pub(super) fn lose_volume(&mut self, step: StepId) {
        let master = self.shared.pick(MASTER);
        let requested = self.shared.with(State::tick);
        if self.back_up(master, None).is_err() {
            return;
        }
        self.write_after_backup(step, master);

        let mut disk =
            self.shared.with(|state| state.blank_disk.clone()).expect("the blank disk is prepared before the run");
        for file in world().disks[usize::from(master)].borrow().files() {
            if file.path.starts_with(TARGET) {
                disk.put(&file.path, &file.bytes);
            }
        }
        disk.sync_all();

        self.give_disk(master, Some(disk));
        self.shared.node(master, |node_state| node_state.restores_backup_of = Some(requested));
        self.restart_restored_master(step, master);
    }

    /// Writes a key that is not in the backup and waits for it to replicate.
    fn write_after_backup(&mut self, step: StepId, master: u8) {
        self.ask_node(master, format!("SET later{step} 1"));
        self.env.sleep(SECOND);
    }

    /// Restarts the master on its replacement disk, and checks that its replicas keep the newer write until the
    /// operator reassigns them.
    fn restart_restored_master(&mut self, step: StepId, master: u8) {
        self.stop(master, Stop::Kill, ns_after(1000));
        self.env.sleep(POLL_INTERVAL);

        let mut newer_replicas = Vec::new();
        for node in self.shared.nodes_where(|node_state| node_state.master == Some(master)) {
            if self.ask_node(node, format!("GET later{step}")).text().is_some() {
                newer_replicas.push(node);
            }
        }

        self.env.sleep(5 * SECOND);
        for node in newer_replicas {
            let has_lost_write = self.ask_node(node, format!("GET later{step}")) == Outcome::Done(Reply::Null);
            let info = self.ask_node(node, "INFO replication").text().unwrap_or_default();
            let is_link_up = field(&info, "master_link_status") == "up";
            if self.is_calm("a replica refuses a restored master") && (has_lost_write || is_link_up) {
                self.env.violation(
                    "data-given-up",
                    format!("a replica rolled back to a backup without being asked to; node {node}"),
                );
            }
        }

        for node in self.shared.members() {
            self.assign_role(node);
        }
    }
}

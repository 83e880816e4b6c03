//! Sequences of operator procedures, with repeats, such as recovering a cluster that was itself restored or recovered.
//!
//! They run after the clients and faults have stopped, so that even a disaster recovery has no reason to lose anything.
//!
//! **Invariant:** after each procedure, nodes have the same keys, expiry times, functions, users and shared settings
//! as before, and backups still work. The exception is that a backup does not include the shared settings.
//! **Tripped by** `recovery_forgets_metadata`.

use super::backups::{HTTP_FLAG, TARGET, TARGET_FLAG};
use super::case::{Action, Flag, MASTER, Metadata, Op, Procedure, Step, Topology, Workload};
use super::client::{Client, command};
use super::disks::SECOND;
use super::metadata::version_of;
use super::operator::POLL_INTERVAL;
use super::production;
use super::shared::{now_ns, ns_after, world};
use super::supervisor::{PORT, host_of};
use crate::profile::steps::StepId;
use aidb_sim::base::chooser::Salted;
use aidb_sim::runtime::disk::{DATA_DIR, DiskState, intercept_disk_write};
use aidb_sim::runtime::exemptions::{Cause, Lasts, Nodes, add_exemption, count};
use aidb_sim::{Simulated, roll};
use std::time::Duration;

/// Settings that allow a server to lose data without a fault, or that start backups and restores of their own.
const UNSUITABLE_SETTINGS: [&str; 5] =
    ["maxdisk", "maxmemory", "shutdown-on-sigterm", "backup-every", "backup-restore-if-empty"];
/// Roughly the number of disk writes in a recovery or restore.
const INTERRUPTION_WRITES_MAX: u64 = 120;

/// Replaces the operator steps with a sequence of procedures.
pub(super) fn stage(workload: &mut Workload, random: &mut Salted) {
    use Procedure::{Failover, LoadBackup, Recover, Reload, ReplaceNode, Restart, RestoreIfEmpty};
    let choices: &[Procedure] = match workload.topology {
        Topology::Single => &[Restart, Reload, RestoreIfEmpty, RestoreIfEmpty],
        Topology::Replicas(_) => &[Restart, Reload, ReplaceNode, Failover, Failover, RestoreIfEmpty],
        Topology::Cluster { .. } => &[Restart, ReplaceNode, RestoreIfEmpty, LoadBackup, Recover, Recover, Recover],
    };

    workload.steps.retain(|step| !matches!(step, Step::Client { op, .. } if op.action.is_operator_action()));
    workload.flags.retain(|flag| !UNSUITABLE_SETTINGS.contains(&flag.name()));
    workload.flags.extend([TARGET_FLAG, HTTP_FLAG].map(Flag::for_all));
    for pause_ms in 0..random.pick(&[2, 3, 4]) {
        let interruption = random.one_in(3).then(|| random.below(INTERRUPTION_WRITES_MAX) as u32);
        let action = Action::Follow(random.pick(choices), interruption);
        production::insert(workload, workload.steps.len(), Op { pause_ms, node: random.pick(&[1, 2, 3]), action });
    }
}

/// Returns a copy of a node's disk without its data directory.
fn without_data(node: u8, mut blank: DiskState) -> DiskState {
    for file in world().disks[usize::from(node)].borrow().files() {
        if !file.path.starts_with(DATA_DIR) {
            blank.put(&file.path, &file.bytes);
        }
    }
    blank.sync_all();
    blank
}

impl Client {
    pub(super) fn follow_procedures(&mut self) {
        // Shrinking may have removed the backup target.
        if !self.shared.workload().has_flag(TARGET_FLAG) {
            return;
        }
        let mut version = None;
        for ((step, node), procedure, interruption) in self.shared.with(|state| std::mem::take(&mut state.procedures)) {
            // A new version exposes stale leftovers, and an old one exposes state that survives only one procedure.
            if version.is_none() || roll(world().seed(), "new version", step.into()).is_multiple_of(2) {
                self.change_everything(step);
                version = Some(step);
            }
            self.settle();
            let libraries = self.libraries_to_keep(version);
            self.env.tell(|| format!("node {node}: operator starts a procedure: {procedure:?}"));
            self.follow(procedure, node, interruption);

            self.settle();
            count("a procedure keeps everything that a user owns", true);
            self.check_version(procedure, version, &libraries);
            self.check_data();
            self.check_metadata();
            self.check_backups();
            self.shared.with(|state| state.is_bootstrapping = false);
        }
    }

    fn change_everything(&mut self, step: StepId) {
        self.error_of(&format!("set version {step}"));
        let is_cluster = self.shared.topology().is_cluster();
        for kind in [Metadata::Library, Metadata::User].into_iter().chain(is_cluster.then_some(Metadata::Setting)) {
            self.retry_until_ok(|client| {
                let is_changed = client.change((step, client.shared.pick(MASTER)), kind);
                if is_changed { Ok(()) } else { Err(format!("the {kind:?} cannot be changed")) }
            });
        }
    }

    /// Returns the library versions that may be in effect after a procedure that starts now.
    ///
    /// A load whose client has timed out keeps running, and may replace the operator's `version`. In that case the
    /// procedure must keep the library that is in effect, unless a load that is still running replaces it too.
    fn libraries_to_keep(&mut self, version: Option<StepId>) -> Vec<Option<StepId>> {
        let called = self.shared.with(|state| state.tick());
        let allowed = self.allowed(Metadata::Library, self.shared.pick(MASTER), called);
        if allowed == [version] {
            return allowed;
        }

        // List the running loads before the read, so that one which ends in between is not missed.
        let mut libraries: Vec<_> = self.shared.with(|state| {
            let requests = state.model.unanswered_requests();
            let loads = requests.filter(|args| args.first().is_some_and(|name| name == b"FUNCTION"));
            loads.map(|args| version_of(args.last()?)).filter(|load| allowed.contains(load)).collect()
        });

        let current = self.retry_until_ok(|client| {
            client.library(client.shared.pick(MASTER), 0).ok_or_else(|| "reads are not served".to_owned())
        });
        if !allowed.contains(&current) {
            let reason = format!("a library was lost before a procedure; its version is {current:?}, not {version:?}");
            self.env.violation("lost-write", reason);
        }
        libraries.push(current);
        libraries
    }

    /// Checks the last key and library directly, because the model allows a killed standalone server to lose writes.
    fn check_version(&mut self, procedure: Procedure, version: Option<StepId>, libraries: &[Option<StepId>]) {
        let (key, library) = self.retry_until_ok(|client| {
            let master = client.shared.pick(MASTER);
            let key = client.route_one(master, command("GET version")).reply().as_ref().map(super::data::number);
            key.zip(client.library(master, 0)).ok_or_else(|| "reads are not served".to_owned())
        });
        if key != version || !libraries.contains(&library) {
            let reason = format!(
                "{procedure:?} lost a key or a library; their versions are {key:?} and {library:?}, expected \
                 {version:?} and one of {libraries:?}"
            );
            self.env.violation("lost-write", reason);
        }
    }

    fn follow(&mut self, procedure: Procedure, node: u8, interruption: Option<u32>) {
        let master = self.shared.pick(MASTER);
        let is_cluster = self.shared.topology().is_cluster();
        match procedure {
            Procedure::Restart => self.terminate_all(),
            Procedure::ReplaceNode if node == master && !is_cluster => {
                self.wipe(self.shared.topology().node_after(node), false)
            }
            Procedure::ReplaceNode => self.wipe(node, false),
            Procedure::Failover => self.fail_over("FAILOVER", None, false),
            Procedure::Reload => self.reload(master, false),
            Procedure::RestoreIfEmpty => {
                let restorer = if is_cluster { 1 } else { master };
                self.restore_backup(restorer, ("backup-restore-if-empty", "yes"), interruption);
            }
            Procedure::LoadBackup => self.restore_backup(node, ("cluster-load", TARGET), interruption),
            Procedure::Recover => {
                // Let the survivor receive the last writes.
                self.env.sleep(SECOND);
                self.lose_directories(Some(node));
                self.start_with(node, ("cluster-recover", "yes"), interruption);
                // The node can recover again only after it has started without the setting.
                self.kill(Some(node), false);
            }
        }
    }

    fn restore_backup(&mut self, node: u8, setting: (&str, &str), interruption: Option<u32>) {
        let requested = self.shared.with(|state| state.tick());
        let patience_ms = std::mem::replace(&mut self.patience_ms, super::healing::RECOVERY_TIMEOUT_MS);
        self.retry_until_ok(|client| client.back_up(node, None));
        self.patience_ms = patience_ms;

        self.lose_directories(None);
        if self.shared.topology().is_cluster() {
            self.shared.with(|state| state.registers.remove(&(Metadata::Setting, 0)));
        } else {
            self.shared.node(node, |node_state| node_state.restores_backup_of = Some(requested));
        }
        self.start_with(node, setting, interruption);
    }

    /// Stops all nodes and empties their data directories, except for the survivor's.
    fn lose_directories(&mut self, survivor: Option<u8>) {
        add_exemption(Cause::Outage, Nodes::All, Lasts::UntilHealthy);
        for node in self.shared.members() {
            self.shared.node(node, |node_state| node_state.down_until_ns = u64::MAX);
        }
        self.kill(None, false);
        self.env.sleep(POLL_INTERVAL);

        self.shared.with(|state| {
            for node in state.members().into_iter().filter(|node| Some(*node) != survivor) {
                state.node(node).next_disk = state.blank_disk.clone().map(|blank| without_data(node, blank));
            }
            // The new cluster numbers its replicas from the start.
            #[cfg(target_os = "linux")]
            state.replicas.clear();
        });
    }

    /// Starts all nodes, one of them with an additional setting, and removes that setting once they are healthy.
    fn start_with(&mut self, node: u8, (name, value): (&str, &str), interruption: Option<u32>) {
        self.shared.with(|state| state.is_bootstrapping = true);
        self.shared.node(node, |node_state| node_state.changed_settings.insert(name.to_owned(), value.to_owned()));
        for member in self.shared.members() {
            self.shared.node(member, |node_state| node_state.down_until_ns = 0);
        }
        if let Some(writes) = interruption {
            self.await_disk_writes(node, writes);
            self.kill(Some(node), true);
            self.confirm_repeated_restore(node);
        }
        self.settle();
        self.shared.node(node, |node_state| node_state.changed_settings.remove(name));
    }

    /// A master without a log restores again if it crashes before its first snapshot. Replicas that have already synced
    /// then refuse it until the operator confirms it.
    fn confirm_repeated_restore(&mut self, master: u8) {
        if self.shared.topology().is_cluster()
            || self.shared.with(|state| state.model.has_log(master))
            || self.await_health()
        {
            return;
        }
        let request = format!("REPLICAOF {} {PORT}", host_of(&self.shared, master));
        for replica in self.shared.members().into_iter().filter(|member| *member != master) {
            self.ask_node(replica, request.clone());
        }
    }

    fn await_disk_writes(&self, node: u8, writes: u32) {
        let until_ns = ns_after(1000);
        for _ in 0..=writes {
            intercept_disk_write(
                node,
                Duration::from_nanos(until_ns.saturating_sub(now_ns())),
                Duration::from_micros(10),
            );
        }
    }
}

//! The final phase of a run: once faults stop, all nodes must recover and every acknowledged write must be present.

use super::backups::{HTTP_FLAG, RESTORE_FLAG, TARGET_FLAG};
use super::case::{MASTER, Metadata, Stop, Topology};
use super::client::{Client, Connection, Outcome, command, count_field, deadline, field};
use super::metadata::version_of;
use super::operator::POLL_INTERVAL;
use super::shared::{NodeState, State, now_ns, ns_after, world};
use super::supervisor::{PORT, setting};
use crate::check::server::errors::code;
use crate::check::server::{SCRIPT, SYNCED_NS};
use aidb_sim::runtime::exemptions::{ABRUPT, Cause, DISK, DISK_OR_STALL, Nodes, applies, count, is_exempt, since};
use aidb_sim::{Simulated, roll};
use std::io::ErrorKind;
use std::time::Duration;

/// Time limit after the last fault, in milliseconds, for the nodes to be available, fully replicated and in agreement.
pub(super) const RECOVERY_TIMEOUT_MS: u32 = 30_000;
/// A server that is still healthy this long after a termination signal has given up its shutdown.
const SHUTDOWN_NS_MAX: u64 = 15_000_000_000;
/// The reply timeout for the final checks.
const TIMEOUT_MS: u32 = 3_000;
/// How long a subscriber waits for its confirmation.
const SUBSCRIBE_TIMEOUT_MS: u32 = 500;
/// How many messages to publish before concluding that a subscriber is unreachable.
const PUBLISH_ATTEMPTS: usize = 3;
/// Words that appear in `aidb_cluster_status` while replicas are moving.
const TRANSIENT_STATUSES: [&str; 6] = ["first time", "copying", "leaves", "spreading", "finishing", "is new"];
/// The end of the health cause with which `/healthz` fails.
const NEEDS_RESTART: &str = "writes are refused until a restart";
/// `INFO` fields that report a failed job, and the commands that retry it without the usual one-minute delay.
const RETRIES: [(&str, &str); 3] = [
    ("aof_last_write_status", "BGREWRITEAOF"),
    ("aof_last_bgrewrite_status", "BGREWRITEAOF"),
    ("rdb_last_bgsave_status", "BGSAVE"),
];
/// The keys used for the final writes. Workload steps use lower numbers.
const FINAL_KEYS: [u8; 6] = [250, 251, 252, 253, 254, 255];
/// Maximum cluster clock error in gentle and in rough runs.
const CLOCK_ERROR_MS_MAX: u64 = 1000;
const ROUGH_CLOCK_ERROR_MS_MAX: u64 = 1_800_000;

/// The metadata in effect on a node. Each value is the step that last changed it, or `None` if no step has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct MetadataState {
    library: Option<u32>,
    /// The user and setting are replicated only in a cluster.
    user: Option<u32>,
    setting: Option<u32>,
}

impl Client {
    /// Checks that all nodes are serving, connected and fully replicated.
    ///
    /// # Errors
    /// Reports an unhealthy node and its state.
    pub(super) fn health(&mut self) -> Result<(), String> {
        let changes =
            |state: &mut State| (state.removals, state.nodes.iter().map(|node_state| node_state.starts).sum::<u64>());
        let members = self.shared.members();
        let started_ns = now_ns();
        let changes_before = self.shared.with(changes);

        // Query every node even after a failure, because the replies tell the operator each node's role.
        let was_quiet = std::mem::replace(&mut self.is_quiet, true);
        let mut first_failure = Ok(());
        for node in &members {
            let health = self.health_of(*node, members.len());
            first_failure = first_failure.and(health);
        }
        self.is_quiet = was_quiet;
        first_failure?;

        for node in &members {
            self.check_tables(*node)?;
            self.note_failed_shutdown(*node);
        }

        let is_up = |node: &u8| {
            self.shared.node(*node, |node_state| {
                node_state.is_running && !node_state.is_stopping && node_state.next_disk.is_none()
            })
        };
        if self.shared.with(changes) != changes_before || !members.iter().all(is_up) {
            return Err("a node restarted during the check, or has not finished shutting down".to_owned());
        }

        self.shared.with(|state| {
            state.is_healthy = true;
            state.model.causes.note_healthy();
            state.is_replacing = false;
        });
        self.healthy_at_ns = now_ns();
        world().core.borrow_mut().exemptions.note_healthy(started_ns, self.healthy_at_ns);
        Ok(())
    }

    /// Stops expecting an exit if a disk fault can have failed the final save, which aborts a shutdown.
    fn note_failed_shutdown(&self, node: u8) {
        let (is_stopping, started_ns, requested_ns) = self
            .shared
            .node(node, |node_state| (node_state.is_stopping, node_state.started_ns, node_state.stop_requested_ns));
        let may_save = setting(&self.shared, node, "engine") == "memory"
            || setting(&self.shared, node, "shutdown-on-sigterm") == "save";
        if is_stopping
            && now_ns() > requested_ns + SHUTDOWN_NS_MAX
            && may_save
            && is_exempt(DISK, Nodes::One(node), since(started_ns))
        {
            self.shared.node(node, |node_state| {
                node_state.is_stopping = false;
                node_state.shutdowns += 1;
            });
        }
    }

    /// Checks a node's health, records its role, and introduces it to the cluster if it is still waiting to join.
    fn health_of(&mut self, node: u8, members: usize) -> Result<(), String> {
        let is_cluster = self.shared.topology().is_cluster();
        let outcome = self.ask_node(node, if is_cluster { "CLUSTER INFO" } else { "INFO replication persistence" });
        let Some(info) = outcome.clone().text() else {
            if matches!(outcome, Outcome::Refused(_)) && self.shared.topology().has_one_group() {
                self.introduce(node);
            }
            let error = self.shared.node(node, |node_state| node_state.last_error.clone()).unwrap_or_default();
            return Err(format!("a node is not responding: {error}; node {node}, {outcome:?}"));
        };

        self.shared.node(node, |node_state| {
            node_state.leads = count_field(&info, "aidb_cluster_groups_led_here") > 0;
            node_state.has_copies = count_field(&info, "aidb_cluster_groups_here") > 0;
            node_state.has_served |= field(&info, "cluster_state") == "ok";
        });

        let members = members.to_string();
        let expected_fields = if is_cluster {
            vec![
                ("cluster_known_nodes", members.as_str()),
                ("aidb_cluster_nodes_connected", members.as_str()),
                ("cluster_state", "ok"),
                ("aidb_cluster_copies_missing", "0"),
            ]
        } else if self.shared.node(node, |node_state| node_state.master.is_some()) {
            vec![("loading", "0"), ("master_link_status", "up")]
        } else {
            vec![("loading", "0"), ("role", "master")]
        };

        if field(&info, "cluster_known_nodes") == "1" {
            self.introduce(node);
        }

        let status = field(&info, "aidb_cluster_status");
        for (name, expected) in expected_fields {
            let found = field(&info, name);
            if found != expected {
                let reason = field(&info, "master_link_error");
                return Err(format!(
                    "{name} is still {found}, expected {expected}; node {node} reports: {status}{reason}"
                ));
            }
        }
        match TRANSIENT_STATUSES.iter().find(|word| status.contains(*word)) {
            Some(word) => Err(format!("the status is stuck at '{word}'; node {node} reports: {status}")),
            None => Ok(()),
        }
    }

    /// Retries `attempt` until it succeeds, and reports a violation after [`RECOVERY_TIMEOUT_MS`].
    pub(super) fn retry_until_ok<T>(&mut self, mut attempt: impl FnMut(&mut Client) -> Result<T, String>) -> T {
        self.retry_until_ok_as(|client| attempt(client).map_err(|reason| ("no-progress", reason)))
    }

    /// Like [`retry_until_ok`](Self::retry_until_ok), but `attempt` supplies the violation kind.
    pub(super) fn retry_until_ok_as<T>(
        &mut self,
        mut attempt: impl FnMut(&mut Client) -> Result<T, (&'static str, String)>,
    ) -> T {
        let give_up_ns = ns_after(RECOVERY_TIMEOUT_MS);
        loop {
            match attempt(self) {
                Ok(done) => return done,
                Err((kind, reason)) if now_ns() > give_up_ns => self.env.violation(kind, reason),
                Err(_) => {
                    self.env.sleep(POLL_INTERVAL);
                    self.apply_remedies();
                }
            }
        }
    }

    /// Retries a request on each running node in turn until it is served.
    fn await_served(&mut self, what: &str, mut is_served: impl FnMut(&mut Client, u8) -> bool) {
        let mut attempts = 0;
        self.retry_until_ok(|client| {
            let nodes = client.shared.nodes_where(|node_state| node_state.is_running && !node_state.is_forgotten);
            attempts += 1;
            if !nodes.is_empty() && is_served(client, nodes[attempts % nodes.len()]) {
                return Ok(());
            }
            Err(format!("{what} is not served"))
        });
    }

    /// Stops all faults and checks the nodes, then injects the final fault and checks them again.
    pub(super) fn heal(&mut self, subscribers: Vec<(u8, Connection)>) {
        self.end_faults();
        if self.shared.topology() == Topology::Single && roll(world().seed(), "rest", 0).is_multiple_of(3) {
            self.cut_power_when_idle();
        }
        self.restart_stragglers();

        self.settle();
        self.check_unanswered();
        self.check_data();
        self.check_name_index();
        self.check_scans(self.shared.pick(MASTER));
        self.check_metadata();
        self.check_subscribers(subscribers);
        self.check_backups();
        self.follow_procedures();
        self.drill();
        self.check_commands();
        self.check_background_job();
        for node in self.shared.members() {
            self.retry_until_ok_as(|client| client.check_bounds(node));
        }

        let Some(node) = self.shared.workload().last_blow else { return };
        if self.shared.topology().is_cluster() {
            let members = self.shared.members();
            self.stop(members[usize::from(node) % members.len()], Stop::PowerLoss, u64::MAX);
        } else {
            self.restart_replicas_first(node.is_multiple_of(2));
            self.settle();
            self.check_metadata();
        }
        self.check_data();
    }

    /// Stops injected faults and operator-made partitions, and lets all nodes start.
    fn end_faults(&mut self) {
        self.env.tell(|| "the faults end".to_owned());
        aidb_sim::runtime::nodes::end_faults(1);
        self.shared.with(|state| state.is_healing = true);
        while self.shared.with(|state| state.has_burst) {
            self.env.sleep(POLL_INTERVAL);
        }
        self.patience_ms = TIMEOUT_MS;

        let has_outage = !self.shared.nodes_where(|node_state| !node_state.is_running).is_empty();
        if has_outage && self.shared.topology().has_replicas() {
            // Extend the outage past the master's short timeouts, then write to the master again.
            self.env.sleep(Duration::from_secs(3));
            self.ask_node(self.shared.pick(MASTER), "INCR last");
        }

        world().tcp.borrow_mut().cuts.clear();
        self.shared.with(|state| {
            for node_state in &mut state.nodes {
                node_state.down_until_ns = 0;
            }
        });
        self.apply_remedies();
    }

    /// Does what the manual tells an operator to do after a disk error on a standalone server, and nothing more.
    fn apply_remedies(&mut self) {
        if self.shared.topology().is_cluster() {
            return;
        }
        for node in self.shared.members() {
            if !is_exempt(&[Cause::DiskError], Nodes::One(node), since(now_ns())) {
                continue;
            }
            let info = self.ask_node(node, "INFO persistence disk").text().unwrap_or_default();
            let needs_restart = field(&info, "aidb_health_cause").ends_with(NEEDS_RESTART);
            if !count("a server recovers from a disk error without a restart", !needs_restart) {
                self.kill(Some(node), false);
            } else if setting(&self.shared, node, "engine") == "memory" {
                for (_, request) in RETRIES.iter().filter(|(status, _)| field(&info, status) == "err") {
                    self.ask_node(node, request);
                }
            }
        }
    }

    /// Cuts a single server's power after an idle period, when no later write can trigger the sync or snapshot that the
    /// last writes need.
    fn cut_power_when_idle(&mut self) {
        let save_commands = [Some("BGSAVE"), Some("BGREWRITEAOF"), None];
        if let Some(save_command) = save_commands[roll(world().seed(), "rest", 1) as usize % save_commands.len()] {
            self.send((1, PORT), &[save_command, "INCR last"].map(command));
        }
        self.env.sleep(Duration::from_nanos(2 * SYNCED_NS) + POLL_INTERVAL);
        self.kill(None, true);
    }

    /// Completes the upgrade. Also restarts joining nodes with a new contact, in case the previous one has left.
    fn restart_stragglers(&mut self) {
        let mut stragglers = self.shared.workload().old_nodes.clone();
        if self.shared.with(|state| state.removals > 0) {
            stragglers
                .extend(self.shared.nodes_where(|node_state| node_state.may_wait_to_join() && !node_state.is_retired));
        }
        for node in stragglers {
            self.stop(node, Stop::Kill, 0);
        }
    }

    /// Waits until all nodes are healthy, forgotten nodes have exited, and replicas have caught up.
    pub(super) fn settle(&mut self) {
        self.retry_until_ok(Client::check_members);
        if self.shared.topology().has_replicas() {
            self.await_replicas();
        }
        if !self.shared.topology().is_cluster() {
            let master = self.shared.pick(MASTER);
            self.retry_until_ok_as(|client| client.shared.with(|state| state.model.check_settled(master)));
        }
    }

    /// Sends each server its role again, if a fault can have made that necessary.
    fn confirm_roles(&mut self) -> Result<(), String> {
        // A node may have missed its role change, or may need the operator's confirmation to follow a master that lacks
        // some of its data. In any other run, a replica must resync unattended.
        let may_lack_roles = is_exempt(&[Cause::Roles, Cause::OtherData], Nodes::All, since(0))
            || is_exempt(DISK, Nodes::All, since(0))
            || self.shared.with(|state| state.may_have_lost_history)
            || self.shared.workload().has_flag(RESTORE_FLAG);
        if self.shared.topology().has_replicas() && may_lack_roles {
            for node in self.shared.members() {
                if !self.assign_role(node) {
                    // A failover without a timeout waits for its target forever and rejects role changes meanwhile.
                    self.ask_node(node, "FAILOVER ABORT");
                    return Err(format!("REPLICAOF got no reply; node {node}"));
                }
            }
        }
        Ok(())
    }

    /// Fails until all members are healthy in their roles and forgotten nodes have exited.
    fn check_members(&mut self) -> Result<(), String> {
        self.confirm_roles()?;
        self.readmit_rejoined();
        self.health()?;

        for node in self.shared.nodes_where(NodeState::is_leaving) {
            if !self.knows_no_member(node) {
                return Err(format!("a removed node is still running; node {node}"));
            }
        }
        Ok(())
    }

    /// Waits until a master and its replicas are at the same offset.
    ///
    /// A replica trails a steady writer by the latency of its links. While one runs, every node must therefore reach an
    /// offset that the master has had, and only then does the writer pause for the comparison.
    fn await_replicas(&mut self) {
        if self.shared.with(|state| state.background_writers > 0) {
            let mut target = u64::MAX;
            self.retry_until_ok(|client| {
                client.check_offsets(|offsets| {
                    // A restart can lower the master's offset.
                    target = offsets.iter().copied().max().unwrap_or(0).min(target);
                    offsets.iter().all(|offset| *offset >= target)
                })
            });
        }

        self.shared.with(|state| state.is_pulse_paused = true);
        self.retry_until_ok(|client| client.check_offsets(|offsets| offsets.iter().all(|one| *one == offsets[0])));
        self.shared.with(|state| state.is_pulse_paused = false);
    }

    /// Fails unless every node reports its replication offset, and the offsets satisfy `are_caught_up`.
    fn check_offsets(&mut self, are_caught_up: impl FnOnce(&[u64]) -> bool) -> Result<(), String> {
        let mut offsets = Vec::new();
        for node in 1..=self.shared.topology().nodes() {
            let info = self.ask_node(node, "INFO replication").text();
            offsets.push(info.and_then(|info| field(&info, "master_repl_offset").parse::<u64>().ok()));
        }

        let known: Option<Vec<u64>> = offsets.iter().copied().collect();
        if known.is_some_and(|known| are_caught_up(&known)) {
            return Ok(());
        }

        // A replica may only now have noticed that its master has restarted.
        self.confirm_roles()?;
        let formatted: Vec<String> =
            offsets.iter().map(|offset| offset.map_or("unknown".to_owned(), |offset| offset.to_string())).collect();
        Err(format!("replicas did not catch up with their master; the offsets are {}", formatted.join(", ")))
    }

    /// Returns whether a removed node knows none of the current members, and so cannot learn of its removal.
    fn knows_no_member(&mut self, node: u8) -> bool {
        let members = self.shared.members();
        let names: Option<Vec<String>> =
            members.into_iter().map(|member| self.ask_node(member, "CLUSTER MYID").text()).collect();
        let known_nodes = self.ask_node(node, "CLUSTER NODES").text();

        let Some((names, known_nodes)) = names.zip(known_nodes) else { return false };
        known_nodes.contains("myself") && names.iter().all(|name| !known_nodes.contains(name))
    }

    /// Treats a forgotten node as a member again if it has rejoined under a new name, which happens if it had no log
    /// entries or an empty directory.
    fn readmit_rejoined(&mut self) {
        for node in self.shared.nodes_where(NodeState::is_leaving) {
            let name = self.ask_node(node, "CLUSTER MYID").text();
            let is_served = self.ask_node(node, "ACL WHOAMI").is_done();
            self.shared.node(node, |node_state| {
                if is_served && name.is_some_and(|name| name != node_state.forgotten_name) {
                    node_state.is_forgotten = false;
                    node_state.open_forgets = 0;
                }
            });
        }
    }

    /// Kills all servers and checks that each replica with a log recovers its offset while the master is still down. If
    /// `power_loss` is set, the master loses power after the `everysec` deadline.
    fn restart_replicas_first(&mut self, power_loss: bool) {
        let mut replicas = self.shared.nodes_where(|node_state| node_state.master.is_some());
        replicas.retain(|node| self.shared.with(|state| state.model.has_log(*node)));
        let master = self.shared.pick(MASTER);

        // Publishing a message advances the offset without a write.
        self.ask_node(master, "PUBLISH standing last");
        self.env.sleep(POLL_INTERVAL);
        let sampled_ns = now_ns();
        let offsets: Vec<u64> = replicas.iter().map(|node| self.await_offset(*node, 0)).collect();

        self.shared.node(master, |node_state| node_state.down_until_ns = u64::MAX);
        if power_loss {
            self.env.sleep(Duration::from_nanos(SYNCED_NS));
            self.kill(Some(master), true);
        }
        self.kill(None, false);

        for (node, offset) in replicas.into_iter().zip(offsets) {
            let must_keep = applies("a replica keeps its position", DISK, Nodes::One(node), since(sampled_ns));
            self.await_offset(node, if must_keep { offset } else { 0 });
        }
        self.shared.node(master, |node_state| node_state.down_until_ns = 0);
    }

    /// Waits until a replica reports an offset of at least `min_offset`. It reports 0 until its replication link has
    /// loaded the stored position.
    fn await_offset(&mut self, node: u8, min_offset: u64) -> u64 {
        self.retry_until_ok(|client| {
            let info = client.ask_node(node, "INFO replication persistence").text().unwrap_or_default();
            let offset = match field(&info, "slave_repl_offset").parse::<u64>() {
                Ok(offset) if field(&info, "loading") == "0" => offset,
                _ => return Err(format!("a replica failed to start; node {node}")),
            };

            if offset < min_offset {
                return Err(format!(
                    "a replica lost its replication offset; node {node} is at {offset}, expected at least {min_offset}"
                ));
            }
            Ok(offset)
        })
    }

    /// Checks that every request to a still-running process is eventually answered, and that the client has received
    /// all invalidations.
    fn check_unanswered(&mut self) {
        self.shared.with(|state| state.model.end_loads());
        let unanswered = self.shared.with(|state| std::mem::take(&mut state.unanswered));

        for ((node, starts), mut connection) in unanswered {
            if !self.shared.still_runs(node, starts) {
                continue;
            }
            if connection.write(&[command("ping")], deadline(TIMEOUT_MS)).is_err() {
                continue;
            }

            let has_timed_out = is_timeout(connection.await_replies(deadline(RECOVERY_TIMEOUT_MS)));
            if has_timed_out && self.shared.still_runs(node, starts) {
                let reason =
                    format!("a connection stays open without a reply; port {}, node {node}", connection.port());
                self.env.violation("lost-reply", reason);
            }
        }
    }

    /// Checks that every group accepts a write and that every node's data matches the model.
    pub(super) fn check_data(&mut self) {
        let keys = if self.shared.topology().is_cluster() { &FINAL_KEYS[..] } else { &FINAL_KEYS[..1] };
        for key in keys {
            self.await_served("a key", |client, node| match client.ask(node, &[command(format!("INCR key{key}"))]) {
                Outcome::Done(_) => true,
                Outcome::Refused(text) => code(&text) == "OOM",
                Outcome::Failed(_) | Outcome::Open => false,
            });
        }

        for node in self.shared.members() {
            self.retry_until_ok_as(|client| client.inspect(node));
        }
        self.check_clock();
    }

    /// Checks that the clock seen by cluster commands stayed close to the true time.
    fn check_clock(&self) {
        // A cluster outvotes a single wrong clock, unless that node restarted after its clock jumped.
        let stepped = self.shared.with(|state| state.stepped.clone());
        if stepped.len() > 1 || stepped.iter().any(|(node, starts)| self.shared.starts(*node) != *starts) {
            return;
        }

        // Nodes agree on the time only approximately, and cluster time is monotonic, so an error persists after its
        // cause is gone.
        let is_gentle = applies("keys expire by the true time", ABRUPT, Nodes::All, since(0));
        let error_ms_max = if is_gentle { CLOCK_ERROR_MS_MAX } else { ROUGH_CLOCK_ERROR_MS_MAX };
        let error_ms = self.shared.with(|state| state.model.clock_error_us / 1000);
        if error_ms > error_ms_max {
            self.env.violation("lost-lease", format!("the expiry clock is wrong; it is off by {error_ms} ms"));
        }
    }

    /// Checks that all nodes have the same library, and in a cluster the same users and settings.
    pub(super) fn check_metadata(&mut self) {
        let members = self.shared.members();
        let called = self.shared.with(|state| state.tick());
        let agreed = self.retry_until_ok(|client| client.agreed_metadata(&members));
        self.check_metadata_read(Metadata::Library, (members[0], called), agreed.library);
        self.check_metadata_read(Metadata::Setting, (members[0], called), agreed.setting);
    }

    /// Returns the metadata if all `members` agree on it. Outside a cluster, the library must also match the model's.
    fn agreed_metadata(&mut self, members: &[u8]) -> Result<MetadataState, String> {
        let states: Vec<_> = members.iter().map(|node| self.metadata_of(*node)).collect();
        let stored = self.shared.with(|state| state.model.library(members[0]).and_then(version_of));

        if let Some(first) = states[0]
            && states.iter().all(|state| *state == Some(first))
            && (self.shared.topology().is_cluster() || first.library == stored)
        {
            return Ok(first);
        }
        Err(format!("the nodes disagree on the function library, user or setting; they have {states:?}"))
    }

    /// Returns the metadata in effect on `node`, or `None` if it does not respond.
    fn metadata_of(&mut self, node: u8) -> Option<MetadataState> {
        let library = self.library(node, node.into())?;
        // Log in even on a standalone server, because doing so checks the user.
        let user = self.password(node)?;
        if !self.shared.topology().is_cluster() {
            return Some(MetadataState { library, user: None, setting: None });
        }
        let setting = self.common_setting(node)?;
        Some(MetadataState { library, user, setting })
    }

    /// Checks that all nodes are ready, and that a backup succeeds.
    pub(super) fn check_backups(&mut self) {
        if self.shared.workload().has_flag(HTTP_FLAG) {
            self.retry_until_ok(|client| {
                for node in client.shared.members() {
                    client.ask_readiness(node)?;
                }
                Ok(())
            });
        }

        if self.shared.workload().has_flag(TARGET_FLAG) {
            // With tiny chunks on a slow disk, a backup takes longer than the backup interval.
            self.patience_ms = RECOVERY_TIMEOUT_MS;
            self.retry_until_ok(|client| {
                client.health()?;
                let node = client.shared.pick(MASTER);
                client.ask_node(node, "CONFIG SET backup-every 0");
                client.back_up(node, None)
            });
            self.patience_ms = TIMEOUT_MS;
        }
    }

    /// In half of the runs, connects a client to each server that tracks all keys until the run ends.
    pub(super) fn cache_everywhere(&self) {
        let topology = self.shared.topology();
        if topology.is_cluster() || !roll(world().seed(), "caches", 0).is_multiple_of(2) {
            return;
        }

        let deadline_ns = deadline(SUBSCRIBE_TIMEOUT_MS);
        for node in 1..=topology.nodes() {
            let process = (node, self.shared.starts(node));
            if let Ok(connection) = Connection::open((node, PORT), deadline_ns)
                && connection.write(&["hello 3", "client tracking on BCAST"].map(command), deadline_ns).is_ok()
            {
                self.shared.with(|state| state.unanswered.push((process, connection)));
            }
        }
    }

    /// Opens a subscription on each node that lasts for the whole run.
    pub(super) fn subscribe_everywhere(&self) -> Vec<(u8, Connection)> {
        let nodes = self.shared.topology().nodes();
        let mut subscribers = Vec::new();
        if nodes > 1 && !self.shared.workload().is_hasty {
            for node in 1..=nodes {
                if let Some(connection) = subscribe(node) {
                    subscribers.push((node, connection));
                }
            }
        }
        subscribers
    }

    /// Checks that every subscriber whose connection survived the faults still receives messages.
    fn check_subscribers(&mut self, subscribers: Vec<(u8, Connection)>) {
        for (node, mut connection) in subscribers {
            if !self.misses_all_messages(&mut connection) {
                continue;
            }

            let deadline_ns = deadline(TIMEOUT_MS);
            let is_connected =
                connection.write(&[command("PING")], deadline_ns).is_ok() && connection.read(deadline_ns).is_ok();
            if is_connected {
                let reason = format!("a connected subscriber received no messages; node {node}");
                self.env.violation("lost-message", reason);
            }
        }
    }

    /// Publishes until `subscriber` receives something or is disconnected. Returns `true` if every attempt timed out.
    fn misses_all_messages(&mut self, subscriber: &mut Connection) -> bool {
        let line = "PUBLISH standing last";
        let publish = if roll(world().seed(), "publish", 0).is_multiple_of(2) {
            command(line)
        } else {
            ["EVAL", SCRIPT, "1", "standing", line].map(str::to_owned).to_vec()
        };

        // Retry, because a message is lost if a link happens to break while it is in flight.
        for _ in 0..PUBLISH_ATTEMPTS {
            self.await_served("a message", |client, node| {
                let node = if client.shared.topology().is_cluster() { node } else { client.shared.pick(MASTER) };
                client.route_one(node, publish.clone()).is_done()
            });
            if !is_timeout(subscriber.read(deadline(TIMEOUT_MS))) {
                return false;
            }
        }
        true
    }

    /// Sends SIGTERM to all nodes and waits for them to exit. They are then restarted.
    pub(super) fn terminate_all(&mut self) {
        let signalled_ns = now_ns();
        let running = self.shared.nodes_where(|node_state| node_state.is_running);
        let processes: Vec<(u8, u64)> = running.iter().map(|node| (*node, self.shared.starts(*node))).collect();
        for node in running {
            self.stop(node, Stop::Terminate, 0);
        }

        let give_up_ns = ns_after(RECOVERY_TIMEOUT_MS);
        while now_ns() <= give_up_ns && processes.iter().any(|(node, starts)| self.shared.still_runs(*node, *starts)) {
            self.env.sleep(POLL_INTERVAL);
        }

        for (node, starts) in processes {
            let must_exit = !is_exempt(DISK_OR_STALL, Nodes::One(node), since(signalled_ns));
            let is_still_running = self.shared.still_runs(node, starts);
            if count("a node ends after SIGTERM", must_exit) && is_still_running {
                self.env.violation("no-progress", "a node did not exit after SIGTERM");
            }
            if is_still_running {
                self.kill(Some(node), false);
            }
        }
    }
}

/// Subscribes on `node` and returns the connection once the subscription is confirmed.
fn subscribe(node: u8) -> Option<Connection> {
    let deadline_ns = deadline(SUBSCRIBE_TIMEOUT_MS);
    let mut connection = Connection::open((node, PORT), deadline_ns).ok()?;
    connection.write(&[command("SUBSCRIBE standing")], deadline_ns).ok()?;

    let reply = connection.read(deadline_ns).ok()?;
    let is_confirmed = reply.elements().len() == 3;
    is_confirmed.then_some(connection)
}

fn is_timeout<T>(result: std::io::Result<T>) -> bool {
    result.is_err_and(|error| error.kind() == ErrorKind::TimedOut)
}

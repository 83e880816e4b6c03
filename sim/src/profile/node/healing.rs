//! The end of a run: the faults stop, the nodes must become well, and all that was acknowledged must be there.

use super::backups::FLAGS;
use super::case::{MASTER, Metadata, Stop, Topology};
use super::client::{Client, Connection, Outcome, command, deadline, field};
use super::metadata::version_of;
use super::operator::LOOK;
use super::shared::{Origin, State, has_disk_failed, has_fired, now_ns, ns_after, world};
use super::supervisor::PORT;
use crate::check::server::{SCRIPT, SYNCED_NS};
use crate::{Fault, roll};
use aidb::env::Env;
use std::io::ErrorKind;
use std::time::Duration;

/// The milliseconds after the last fault in which the nodes must serve, have all their copies, and agree.
pub(super) const HEALED: u32 = 30_000;
/// How long the checks wait for one reply.
const PATIENCE_MS: u32 = 3_000;
/// How long a subscriber waits for its confirmation.
const SUBSCRIBE_MS: u32 = 500;
/// The attempts to reach a subscriber after the last fault.
const PUBLICATIONS: usize = 3;
/// Words of `aidb_cluster_status` while copies move.
const CHANGING: [&str; 6] = ["first time", "copying", "leaves", "spreading", "finishing", "is new"];

impl Client {
    /// Asks all nodes whether they serve, are connected, and have their copies.
    ///
    /// # Errors
    /// The text names a node that is not well, and its state.
    pub(super) fn health(&mut self) -> Result<(), String> {
        let changes = |client: &Client| {
            client.shared.with(|state| (state.removals, state.nodes.iter().map(|of| of.starts).sum::<u64>()))
        };
        let members = self.shared.with(|state| state.members());
        let before = changes(self);
        let was_quiet = std::mem::replace(&mut self.is_quiet, true);
        let judged: Vec<_> = members.iter().map(|node| self.health_of(*node, members.len())).collect();
        self.is_quiet = was_quiet;
        judged.into_iter().collect::<Result<(), _>>()?;
        for node in &members {
            self.check_tables(*node)?;
        }

        let is_up =
            |node: &u8| self.shared.node(*node, |of| of.is_running && !of.is_stopping && of.next_disk.is_none());
        if changes(self) != before || !members.iter().all(is_up) {
            return Err("a node has restarted meanwhile".to_owned());
        }

        self.shared.with(|state| {
            state.is_well = true;
            state.is_replacing = false;
        });
        Ok(())
    }

    fn health_of(&mut self, node: u8, members: usize) -> Result<(), String> {
        let is_cluster = self.shared.topology().is_cluster();
        let outcome = self.ask_node(node, if is_cluster { "CLUSTER INFO" } else { "INFO replication persistence" });
        let Some(info) = outcome.clone().text() else {
            if matches!(outcome, Outcome::Refused(_)) && self.shared.topology().has_one_group() {
                self.introduce(node);
            }
            let error = self.shared.node(node, |of| of.last_error.clone()).unwrap_or_default();
            return Err(format!("a node does not answer: {error}; node {node}, {outcome:?}"));
        };

        let count = members.to_string();
        let status = field(&info, "aidb_cluster_status");
        let has = |name| !["", "0"].contains(&field(&info, name));
        let is_replica = self.shared.node(node, |of| {
            of.leads = has("aidb_cluster_groups_led_here");
            of.has_copies = has("aidb_cluster_groups_here");
            of.has_served |= field(&info, "cluster_state") == "ok";
            of.master.is_some()
        });

        let wanted = match is_cluster {
            true => vec![
                ("cluster_known_nodes", &*count),
                ("aidb_cluster_nodes_connected", &count),
                ("cluster_state", "ok"),
                ("aidb_cluster_copies_missing", "0"),
            ],
            false if is_replica => vec![("loading", "0"), ("master_link_status", "up")],
            false => vec![("loading", "0"), ("role", "master")],
        };

        if field(&info, "cluster_known_nodes") == "1" {
            self.introduce(node);
        }
        if let Some((name, wanted)) = wanted.into_iter().find(|(name, wanted)| field(&info, name) != *wanted) {
            let why = field(&info, "master_link_error");
            return Err(format!("{name} stays {}, not {wanted}; node {node} says: {status}{why}", field(&info, name)));
        }

        match CHANGING.iter().find(|word| status.contains(*word)) {
            Some(word) => Err(format!("the status stays at '{word}'; node {node} says: {status}")),
            None => Ok(()),
        }
    }

    /// Repeats `attempt` until it succeeds; a violation if that takes longer than [`HEALED`].
    fn persist<T>(&mut self, mut attempt: impl FnMut(&mut Client) -> Result<T, String>) -> T {
        self.persist_as(|client| attempt(client).map_err(|why| ("no-progress", why)))
    }

    /// As [`persist`](Self::persist), for an attempt that names the kind of its violation.
    fn persist_as<T>(&mut self, mut attempt: impl FnMut(&mut Client) -> Result<T, (&'static str, String)>) -> T {
        let until_ns = ns_after(HEALED);
        loop {
            match attempt(self) {
                Ok(done) => return done,
                Err((kind, why)) if now_ns() > until_ns => self.env.violation(kind, why),
                Err(_) => self.env.sleep(LOOK),
            }
        }
    }

    /// Repeats a request at one running node after the other, until it has an answer.
    fn insist<T>(&mut self, what: &str, mut request: impl FnMut(&mut Client, u8) -> Option<T>) -> T {
        let mut attempts = 0;
        self.persist(|client| {
            let nodes = client.shared.with(|state| state.nodes_where(|of| of.is_running && !of.is_forgotten));
            attempts += 1;
            let answer = nodes.get(attempts % nodes.len().max(1)).and_then(|node| request(client, *node));
            answer.ok_or_else(|| format!("{what} is not served"))
        })
    }

    /// Ends all faults, and checks the nodes. Then it deals the last blow, and checks them again.
    pub(super) fn heal(&mut self, subscribers: Vec<(u8, Connection)>) {
        self.env.tell(|| "the faults end".to_owned());
        self.env.end_faults(1);
        self.shared.with(|state| state.is_healing = true);
        while self.shared.with(|state| state.has_burst) {
            self.env.sleep(LOOK);
        }

        self.patience_ms = PATIENCE_MS;
        if self.shared.topology().has_replicas()
            && self.shared.with(|state| state.nodes.iter().any(|of| !of.is_running))
        {
            // The outage outlasts the short timers of the master, which goes on writing.
            self.env.sleep(Duration::from_secs(3));
            self.ask_node(self.shared.pick(MASTER), "INCR last");
        }

        world().tcp.borrow_mut().cuts.clear();
        self.shared.with(|state| {
            for of in &mut state.nodes {
                of.down_until_ns = 0;
            }
        });
        if has_disk_failed() && !self.shared.topology().is_cluster() {
            // After a failed sync the storage takes writes only when it is opened again.
            self.kill(None, false);
        }

        if self.shared.topology() == Topology::Single && roll(world().seed(), "rest", 0).is_multiple_of(3) {
            // No later write prompts the sync or the snapshot that the last ones need.
            if let Some(copy) = ["BGSAVE", "BGREWRITEAOF"].get(roll(world().seed(), "rest", 1) as usize % 3) {
                self.send((1, PORT), &[copy, "INCR last"].map(command));
            }
            self.env.sleep(Duration::from_nanos(2 * SYNCED_NS) + LOOK);
            self.kill(None, true);
        }

        // The upgrade is completed. A newcomer that still waits for a node that has left gets another contact.
        let waiting = self
            .shared
            .with(|state| state.nodes_where(|of| of.origin != Origin::Initial && !of.has_served && !of.is_retired));
        let has_forgotten = self.shared.with(|state| state.removals > 0);
        for node in
            self.shared.workload().old_nodes.clone().into_iter().chain(waiting.into_iter().filter(|_| has_forgotten))
        {
            self.stop(node, Stop::Kill, 0);
        }

        self.settle();
        self.shared.with(|state| state.is_healed = true);
        self.check_unanswered();
        self.check_data();
        self.check_scans(self.shared.pick(MASTER));
        self.check_metadata();
        self.check_subscribers(subscribers);
        self.check_backups();
        let Some(node) = self.shared.workload().last_blow else { return };

        if self.shared.topology().is_cluster() {
            let members = self.shared.with(|state| state.members());
            self.stop(members[usize::from(node) % members.len()], Stop::PowerLoss, u64::MAX);
        } else {
            self.restart_replicas_first(node.is_multiple_of(2));
            self.settle();
            self.check_metadata();
        }
        self.check_data();
    }

    /// Waits until all nodes are well, forgotten ones have ended, and replicas have the data of their master.
    fn settle(&mut self) {
        self.persist(|client| {
            if client.shared.topology().has_replicas() && client.shared.is_rough() {
                let unassigned =
                    client.shared.with(|state| state.members()).into_iter().find(|node| !client.assign_role(*node));
                unassigned.map_or(Ok(()), |node| Err(format!("REPLICAOF gets no reply; node {node}")))?;
            }
            client.welcome_back();
            client.health()?;
            let forgotten = client.shared.with(|state| state.nodes_where(|of| of.is_forgotten && !of.is_retired));
            match forgotten.into_iter().find(|node| !client.knows_no_member(*node)) {
                Some(node) => Err(format!("a forgotten node goes on; node {node}")),
                None => Ok(()),
            }
        });

        if let Topology::Replicas(nodes) = self.shared.topology() {
            self.persist(|client| {
                let offset = |node| {
                    Some(field(&client.ask_node(node, "INFO replication").text()?, "master_repl_offset").to_owned())
                };
                let offsets: Vec<_> = (1..=nodes).map(offset).collect();
                let are_equal = offsets.iter().all(|offset| offset.is_some() && *offset == offsets[0]);
                if are_equal {
                    Ok(())
                } else {
                    Err(format!("replicas stay behind their master; the offsets are {offsets:?}"))
                }
            });
        }

        if !self.shared.topology().is_cluster() {
            let master = self.shared.pick(MASTER);
            self.persist_as(|client| client.shared.with(|state| state.model.judge_settled(master)));
        }
    }

    /// Returns whether all nodes that a forgotten one knows are gone too, so that none can tell it.
    fn knows_no_member(&mut self, node: u8) -> bool {
        let members = self.shared.with(|state| state.nodes_where(|of| !of.is_forgotten && !of.is_retired));
        let names: Option<Vec<String>> =
            members.into_iter().map(|member| self.ask_node(member, "CLUSTER MYID").text()).collect();
        let known = self.ask_node(node, "CLUSTER NODES").text().filter(|known| known.contains("myself"));
        known.zip(names).is_some_and(|(known, names)| names.iter().all(|name| !known.contains(name)))
    }

    /// Counts on a forgotten node again if it has joined under another name. A node without any entry does that, as an empty directory does.
    fn welcome_back(&mut self) {
        for node in self.shared.with(|state| state.nodes_where(|of| of.is_forgotten && !of.is_retired)) {
            let name = self.ask_node(node, "CLUSTER MYID").text();
            let is_served = self.ask_node(node, "ACL WHOAMI").reply().is_some();
            self.shared.node(node, |of| {
                if is_served && name.is_some_and(|name| name != of.forgotten_name) {
                    of.is_forgotten = false;
                    of.open_forgets = 0;
                }
            });
        }
    }

    /// Kills all servers. Each replica with a log must start at the offset that it had, although its master is still down.
    /// With `power_loss` the master loses power, once `everysec` must have synced.
    fn restart_replicas_first(&mut self, power_loss: bool) {
        let mut replicas = self.shared.with(|state| state.nodes_where(|of| of.master.is_some()));
        replicas.retain(|node| self.shared.with(|state| state.model.has_log(*node)));
        let master = self.shared.pick(MASTER);
        // A message moves the offset without a write.
        self.ask_node(master, "PUBLISH standing last");
        self.env.sleep(LOOK);
        let before: Vec<u64> = replicas.iter().map(|node| self.await_offset(*node, 0)).collect();
        self.shared.node(master, |of| of.down_until_ns = u64::MAX);
        if power_loss {
            self.env.sleep(Duration::from_nanos(SYNCED_NS));
            self.kill(Some(master), true);
        }

        self.kill(None, false);
        for (node, offset) in replicas.into_iter().zip(before) {
            self.await_offset(node, offset);
        }
        self.shared.node(master, |of| of.down_until_ns = 0);
    }

    /// Waits until a replica shows an offset of `least` or more. It shows 0 until its link has read the stored position.
    fn await_offset(&mut self, node: u8, least: u64) -> u64 {
        self.persist(|client| {
            let info = client.ask_node(node, "INFO replication persistence").text();
            let info = info.filter(|info| field(info, "loading") == "0");
            match info.and_then(|info| field(&info, "slave_repl_offset").parse().ok()) {
                Some(offset) if offset >= least || has_disk_failed() => Ok(offset),
                Some(offset) => {
                    Err(format!("a replica has lost its position; node {node} is at {offset}, not {least}"))
                }
                None => Err(format!("a replica does not start; node {node}")),
            }
        })
    }

    /// Checks that no request waits for ever at a process that still runs, and that its client has all invalidations.
    fn check_unanswered(&mut self) {
        self.shared.with(|state| state.model.end_loads());
        for ((node, starts), mut connection) in self.shared.with(|state| std::mem::take(&mut state.unanswered)) {
            let runs = || self.shared.node(node, |of| of.is_running && of.starts == starts);
            if runs()
                && connection.write(&[command("ping")], deadline(PATIENCE_MS)).is_ok()
                && connection.await_replies(deadline(HEALED)).is_err_and(|error| error.kind() == ErrorKind::TimedOut)
                && runs()
            {
                self.env.violation(
                    "lost-reply",
                    format!("a connection stays open without a reply; port {}, node {node}", connection.port()),
                );
            }
        }
    }

    /// Checks that each group takes a write, and that each node has the data of the model.
    fn check_data(&mut self) {
        let is_cluster = self.shared.topology().is_cluster();
        for key in 250..if is_cluster { 256 } else { 251 } {
            self.insist("a key", |client, node| match client.ask(node, &[command(format!("INCR key{key}"))]) {
                Outcome::Refused(text) if text.starts_with("OOM") => Some(()),
                outcome => outcome.reply().map(drop),
            });
        }

        for node in self.shared.with(|state| state.members()) {
            self.persist_as(|client| client.inspect(node));
        }

        // A cluster outvotes one wrong clock, unless its node has restarted with it.
        let is_outvoted = |state: &mut State| {
            let stepped = state.stepped.clone();
            stepped.len() <= 1 && stepped.iter().all(|(node, starts)| state.node(*node).starts == *starts)
        };
        let error_ms = self.shared.with(|state| if is_outvoted(state) { state.model.clock_error_us / 1000 } else { 0 });

        // Its nodes agree on the time only roughly.
        if error_ms > if self.shared.is_rough() { 1_800_000 } else { 1000 } {
            self.env.violation("lost-lease", format!("keys expire by a wrong clock; it is off by {error_ms} ms"));
        }
    }

    /// Checks that all nodes have the same library, and in a cluster the same users and settings.
    fn check_metadata(&mut self) {
        let members = self.shared.with(|state| state.members());
        let is_cluster = self.shared.topology().is_cluster();
        let called = self.shared.with(|state| state.tick());
        let (library, _, setting) = self.persist(|client| {
            let mut state_of = |node: &u8| {
                let library = client.library(*node, (*node).into())?;
                let user = client.password(*node)?;
                Some((
                    library,
                    user.filter(|_| is_cluster),
                    if is_cluster { client.common_setting(*node)? } else { None },
                ))
            };
            let states: Vec<_> = members.iter().map(&mut state_of).collect();
            let stored = client.shared.with(|state| state.model.library(members[0]).and_then(version_of));
            let same = states[0]
                .filter(|first| states.iter().all(|state| *state == states[0]) && (is_cluster || first.0 == stored));
            same.ok_or_else(|| format!("the nodes do not agree on library, user and setting; they have {states:?}"))
        });
        self.judge(Metadata::Library, (members[0], called), library);
        self.judge(Metadata::Setting, (members[0], called), setting);
    }

    /// Checks that all nodes are ready, and that a backup succeeds.
    fn check_backups(&mut self) {
        let [has_target, has_http] = FLAGS.map(|text| self.shared.workload().has_flag(text));
        if has_http {
            self.persist(|client| {
                client.shared.with(|state| state.members()).into_iter().try_for_each(|node| client.ask_readiness(node))
            });
        }

        if has_target {
            // With tiny pieces on a slow disk, a backup takes longer than its period.
            self.patience_ms = HEALED;
            self.persist(|client| {
                client.health()?;
                let node = client.shared.pick(MASTER);
                client.ask_node(node, "CONFIG SET backup-every 0");
                client.back_up(node, None)
            });
            self.patience_ms = PATIENCE_MS;
        }
    }

    /// In half of the runs, lets a client of each server cache all keys until the end.
    pub(super) fn cache_everywhere(&self) {
        let topology = self.shared.topology();
        let until = deadline(SUBSCRIBE_MS);
        for node in (1..=topology.nodes())
            .filter(|_| !topology.is_cluster() && roll(world().seed(), "caches", 0).is_multiple_of(2))
        {
            let process = (node, self.shared.node(node, |of| of.starts));
            if let Ok(connection) = Connection::open((node, PORT), until)
                && connection.write(&["hello 3", "client tracking on BCAST"].map(command), until).is_ok()
            {
                self.shared.with(|state| state.unanswered.push((process, connection)));
            }
        }
    }

    /// Subscribes at each node, for the whole run.
    pub(super) fn subscribe_everywhere(&self) -> Vec<(u8, Connection)> {
        let subscribe = |node| {
            let until = deadline(SUBSCRIBE_MS);
            let mut connection = Connection::open((node, PORT), until).ok()?;
            connection.write(&[command("SUBSCRIBE standing")], until).ok()?;
            (connection.read(until).ok()?.elements().len() == 3).then_some((node, connection))
        };
        let topology = self.shared.topology();
        let is_hasty = self.shared.workload().is_hasty;
        (1..=topology.nodes()).filter(|_| topology.nodes() > 1 && !is_hasty).filter_map(subscribe).collect()
    }

    /// Checks that each subscriber whose connection has outlived the faults gets a new message.
    fn check_subscribers(&mut self, subscribers: Vec<(u8, Connection)>) {
        let line = "PUBLISH standing last";
        let is_cluster = self.shared.topology().is_cluster();
        let script = ["EVAL", SCRIPT, "1", "standing", line].map(str::to_owned).to_vec();
        let publish = [if roll(world().seed(), "publish", 0).is_multiple_of(2) { command(line) } else { script }];
        for (node, mut connection) in subscribers {
            // A link that breaks just now loses its messages.
            let is_missed = |_| {
                self.insist("a message", |client, node| {
                    let node = if is_cluster { node } else { client.shared.pick(MASTER) };
                    client.route(node, &publish).remove(0).reply()
                });
                connection.read(deadline(PATIENCE_MS)).is_err_and(|error| error.kind() == ErrorKind::TimedOut)
            };
            if !(0..PUBLICATIONS).all(is_missed) {
                continue;
            }

            let until = deadline(PATIENCE_MS);
            if connection.write(&[command("PING")], until).is_ok() && connection.read(until).is_ok() {
                self.env
                    .violation("lost-message", format!("a subscriber is connected, and gets no message; node {node}"));
            }
        }
    }

    /// Sends SIGTERM to all nodes, and waits until they have ended. They start again then.
    pub(super) fn terminate_all(&mut self) {
        let running = self.shared.with(|state| state.nodes_where(|of| of.is_running));
        let starts: Vec<u64> = running.iter().map(|node| self.shared.node(*node, |of| of.starts)).collect();
        for node in &running {
            self.stop(*node, Stop::Terminate, 0);
        }

        let until_ns = ns_after(HEALED);
        let goes_on = |client: &Client, (node, starts): (&u8, &u64)| {
            client.shared.node(*node, |of| of.is_running && of.starts == *starts)
        };
        while running.iter().zip(&starts).any(|node| goes_on(self, node)) {
            if now_ns() > until_ns
                && !has_disk_failed()
                && !has_fired(|fault| matches!(fault, Fault::Stall { .. } | Fault::Pause { .. }))
            {
                self.env.violation("no-progress", "a node does not end after SIGTERM");
            } else if now_ns() > until_ns {
                return self.kill(None, false);
            }
            self.env.sleep(LOOK);
        }
    }
}

//! Generates operator requests from the admin command syntax, which covers new commands and options automatically.
//!
//! Most must leave all guarantees intact. For the others, the operator records their documented consequences.
//!
//! **Invariant:** unless forced by an operator, a master fails over only to a replica that has all its writes, and only
//! to one that was requested. **Tripped by** `server_failover_to_lagging`.

use super::case::Action;
use super::client::{Client, Outcome, field};
use super::operator::POLL_INTERVAL;
use super::shared::{Shared, world};
use super::supervisor::{PORT, setting};
use crate::check::server::CheckResult;
use crate::program::specs;
use aidb_redis::command::registry::syntax::{Argument, Kind};
use aidb_redis::command::registry::{ADMIN, Spec};
use aidb_sim::base::chooser::Salted;
use aidb_sim::runtime::exemptions::{Cause, Lasts, Nodes, add_exemption, count};
use std::time::Duration;

const HAS_DEDICATED_STEP: &str = "a dedicated step sends it and tracks its effect";
const REPLICA_ONLY: &str = "only replicas send it";

/// Admin commands that are not generated here.
const EXCLUDED: &[(&str, &str)] = &[
    ("acl|deluser", HAS_DEDICATED_STEP),
    ("acl|load", "it replaces the workload's users, which the model tracks through their requests"),
    ("acl|save", HAS_DEDICATED_STEP),
    ("acl|setuser", HAS_DEDICATED_STEP),
    ("client|kill", HAS_DEDICATED_STEP),
    ("cluster|forget", HAS_DEDICATED_STEP),
    ("cluster|meet", HAS_DEDICATED_STEP),
    ("corruption|discard", "it deletes keys that the model expects a repair to restore"),
    ("debug", "it has no syntax to generate requests from"),
    ("monitor", "its connection receives unsolicited lines, so only unchecked clients send it"),
    ("pfdebug", "it exposes a value's internal encoding"),
    ("pfselftest", "it is too slow"),
    ("psync", REPLICA_ONLY),
    ("replconf", REPLICA_ONLY),
    ("replicaof", HAS_DEDICATED_STEP),
    ("slaveof", HAS_DEDICATED_STEP),
    ("sync", REPLICA_ONLY),
];
/// Commands that write a copy of the data or change how it is persisted.
pub(super) const SAVING: [&str; 7] =
    ["backup", "bgrewriteaof", "bgsave", "bgsave", "compact", "config|set", "config|set"];
/// Options that cancel an earlier invocation of the same command.
const CANCEL_OPTIONS: [&str; 2] = ["ABORT", "CANCEL"];
/// Settings that affect durability guarantees. The requests in `conversation.rs` change the others.
const DURABILITY_SETTINGS: [&str; 5] =
    ["appendonly yes", "appendonly no", "appendfsync always", "appendfsync everysec", "appendfsync no"];
/// The least durable value for both settings.
const WEAKEST: &str = "no";
/// Placeholder for a replica's address, followed by the replica index.
const REPLICA_PLACEHOLDER: &str = "@replica";
/// How long an operator waits for a forced failover.
const FORCED_FAILOVER_TIMEOUT_NS: u64 = 20_000_000_000;
/// Maximum number of polls while waiting for the initial AOF rewrite.
const LOG_POLLS_MAX: u32 = 20;
/// How long to wait after changing a setting, so that all earlier requests have been answered.
const DRAIN_DELAY: Duration = Duration::from_millis(500);

/// A `FAILOVER` request that the master may still execute.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct FailoverOrder {
    pub(super) master: u8,
    /// The requested replica, or `None` if any will do.
    pub(super) target: Option<u8>,
    pub(super) forces: bool,
}

/// Generates a random admin request.
pub(super) fn generate(random: &mut Salted) -> Action {
    for (name, _) in EXCLUDED {
        assert!(specs().contains_key(name), "the server has no command {name}");
    }

    let is_eligible = |spec: &&Spec| spec.has(ADMIN) && EXCLUDED.iter().all(|(name, _)| *name != spec.name);
    let names: Vec<&str> = specs().values().copied().filter(is_eligible).map(|spec| spec.name).collect();
    let name = random.pick(&names);
    generate_for(name, random)
}

/// Generates a request for one command. If it can be cancelled, a second operator sometimes cancels it.
pub(super) fn generate_for(name: &str, random: &mut Salted) -> Action {
    if name == "config|set" {
        return Action::Order(format!("config set {}", random.pick(&DURABILITY_SETTINGS)));
    }

    let spec = specs()[name];
    let head = name.replace('|', " ");
    let mut words = vec![head.clone()];
    append_arguments(&spec.arguments(), random, &mut words);

    // A cancelling option cannot be combined with other options.
    if !random.one_in(8) {
        words.retain(|word| !CANCEL_OPTIONS.contains(&word.as_str()));
    }
    let order = Action::Order(words.join(" "));

    match CANCEL_OPTIONS.iter().find(|option| spec.syntax.contains(*option)) {
        Some(option) if random.one_in(3) => {
            let cancel = Action::Order(format!("{head} {option}"));
            Action::Beside(Box::new(order), random.pick(&[0, 2, 30, 120, 250]), Box::new(cancel))
        }
        _ => order,
    }
}

fn append_arguments(arguments: &[Argument], random: &mut Salted, words: &mut Vec<String>) {
    for argument in arguments {
        // Pick flags such as `FORCE` less often, because they usually waive a guarantee.
        let thirds = if argument.kind == Kind::PureToken { 1 } else { 2 };
        if argument.optional && random.below(3) >= thirds {
            continue;
        }
        if !argument.token.is_empty() {
            words.push(argument.token.to_owned());
        }

        match argument.kind {
            Kind::PureToken => {}
            Kind::Block => append_arguments(&argument.arguments, random, words),
            Kind::OneOf => {
                let at = random.below(argument.arguments.len() as u64) as usize;
                append_arguments(&argument.arguments[at..=at], random, words);
            }
            _ => words.push(generate_value(argument, random)),
        }
    }
}

fn generate_value(argument: &Argument, random: &mut Salted) -> String {
    match (argument.name.as_str(), argument.kind) {
        ("host", _) => format!("{REPLICA_PLACEHOLDER}{}", random.below(2)),
        ("port", _) => PORT.to_string(),
        ("milliseconds", _) => random.pick(&[1, 150, 300, 2000, 2000]).to_string(),
        (_, Kind::Integer) => random.pick(&[0, 1, 7, 20, 200]).to_string(),
        _ => random.pick(&["*", "default", "fsync", "get"]).to_owned(),
    }
}

/// Checks a `master` that is starting to fail over to the replica at `host`.
pub(super) fn check_successor(shared: &Shared, master: u8, host: &str) -> CheckResult {
    let successor = host.parse().ok().and_then(|ip| world().machines.borrow().owner(ip, master));
    // The address has no owner if the replica has since moved.
    let Some(successor) = successor else { return Ok(()) };

    let mut orders = shared.with(|state| state.failovers.clone());
    orders.retain(|order| order.master == master && order.target.is_none_or(|target| target == successor));
    if orders.is_empty() {
        return Err((
            "false-refusal",
            format!("a master failed over without being asked to; node {master} to node {successor}"),
        ));
    }
    let is_forced = orders.iter().any(|order| order.forces);
    if !count("the successor of a master has all its writes", !is_forced) {
        return Ok(());
    }
    shared.with(|state| state.model.check_handover(master, Some(successor)))
}

impl Client {
    /// Sends an admin request to `node` and records its consequences.
    pub(super) fn order(&mut self, node: u8, request: &str) {
        let words: Vec<&str> = request.split(' ').collect();
        let is_cluster = self.shared.topology().is_cluster();
        let has_replicas = self.shared.topology().has_replicas();

        match words[..] {
            ["failover", "ABORT"] if has_replicas => self.abort_failover(),
            ["failover", ..] if has_replicas => self.request_failover(&words),
            ["shutdown", "ABORT"] => self.abort_shutdown(node),
            ["shutdown", ..] => self.request_shutdown(node, request),
            ["backup", "ANEW"] => {
                self.back_up_anew(node);
            }
            ["config", "set", name, value] if !is_cluster => self.change_durability(node, name, value),
            _ => {
                self.ask_node(node, request);
            }
        }
    }

    fn request_failover(&mut self, words: &[&str]) {
        let replicas = self.shared.nodes_where(|node_state| node_state.master.is_some());
        let mut target = None;
        let mut request = Vec::new();
        for word in words {
            let number = word.strip_prefix(REPLICA_PLACEHOLDER).and_then(|number| number.parse::<usize>().ok());
            if let Some(number) = number {
                let replica = replicas[number % replicas.len()];
                target = Some(replica);
                request.push(world().machines.borrow().address(replica).to_string());
            } else {
                request.push((*word).to_owned());
            }
        }

        let forces = words.contains(&"FORCE");
        if forces {
            // The target may be missing writes, which the other nodes discard when they resync from it.
            add_exemption(Cause::Roles, Nodes::All, Lasts::For(FORCED_FAILOVER_TIMEOUT_NS));
        }
        self.fail_over(&request.join(" "), target, forces);
        if forces {
            add_exemption(Cause::Roles, Nodes::All, Lasts::UntilHealthy);
        }
    }

    fn abort_failover(&mut self) {
        for master in self.shared.nodes_where(|node_state| node_state.master.is_none()) {
            if matches!(self.ask_node(master, "FAILOVER ABORT"), Outcome::Done(_) | Outcome::Open) {
                // The target may already have been promoted, leaving two masters.
                add_exemption(Cause::Roles, Nodes::All, Lasts::ToTheEnd);
            }
        }
    }

    fn request_shutdown(&mut self, node: u8, request: &str) {
        let nosaves = u32::from(request.contains("NOSAVE"));
        self.shared.with(|state| state.note_interruption());
        self.shared.node(node, |node_state| {
            node_state.shutdowns += 1;
            node_state.open_nosaves += nosaves;
        });

        // A successful shutdown has no reply, and a failed one must leave no trace.
        let has_failed = matches!(self.ask_node(node, request), Outcome::Failed(_));
        self.shared.node(node, |node_state| {
            node_state.open_nosaves -= nosaves;
            node_state.skips_last_save |= nosaves > 0 && !has_failed;
        });
    }

    fn abort_shutdown(&mut self, node: u8) {
        let outcome = self.ask_node(node, "SHUTDOWN ABORT");
        if !self.shared.topology().has_replicas() {
            // Only the wait for replicas can be aborted.
            return;
        }

        if outcome == Outcome::Open {
            // The pending request could abort any later shutdown, so kill the process.
            self.kill(Some(node), false);
        } else if outcome.is_done() {
            // The process may have received a signal, so it may either exit or keep running.
            self.shared.node(node, |node_state| {
                node_state.shutdowns += u32::from(std::mem::take(&mut node_state.is_stopping))
            });
        }
    }

    /// Changes a durability setting in the running server and for later restarts. The weakest guarantee applies during
    /// the change.
    fn change_durability(&mut self, node: u8, name: &str, value: &str) {
        let request = format!("CONFIG SET {name} {value}");
        if self.shared.node(node, |node_state| std::mem::replace(&mut node_state.is_changing_durability, true)) {
            return;
        }
        if setting(&self.shared, node, name) != value {
            self.note_setting(node, name, WEAKEST);
            self.shared.with(|state| state.model.exempt_disk(node));
        }

        let starts = self.shared.starts(node);
        let outcome = self.ask_node(node, request);
        if outcome == Outcome::Open {
            // The request could still override any later change, so keep assuming the weakest setting.
            return;
        }

        self.env.sleep(DRAIN_DELAY);
        let enables_aof = name == "appendonly" && value == "yes";
        let has_taken_effect = outcome.is_done() && (!enables_aof || self.await_aof(node));
        if has_taken_effect && self.shared.still_runs(node, starts) {
            if enables_aof && !self.shared.with(|state| state.model.has_log(node)) {
                // A restart now loads the AOF, so snapshots no longer protect the writes made during the switch.
                self.shared.with(|state| state.model.exempt_disk(node));
            }
            self.note_setting(node, name, value);
        }
        self.shared.node(node, |node_state| node_state.is_changing_durability = false);
    }

    fn note_setting(&self, node: u8, name: &str, value: &str) {
        self.shared.with(|state| {
            state.node(node).changed_settings.insert(name.to_owned(), value.to_owned());
            state.model.note_setting(node, name, value);
        });
    }

    /// Waits until the node reports that its AOF is complete. Returns `false` on timeout.
    fn await_aof(&mut self, node: u8) -> bool {
        let complete = [
            ("aof_enabled", "1"),
            ("aof_rewrite_in_progress", "0"),
            ("aof_rewrite_scheduled", "0"),
            ("aof_last_bgrewrite_status", "ok"),
        ];
        for _ in 0..LOG_POLLS_MAX {
            let info = self.ask_node(node, "INFO persistence").text().unwrap_or_default();
            if complete.iter().all(|(name, expected)| field(&info, name) == *expected) {
                return true;
            }
            self.env.sleep(POLL_INTERVAL);
        }
        false
    }
}

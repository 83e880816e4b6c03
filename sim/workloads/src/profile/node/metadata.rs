//! Application steps that use function libraries, users and settings.
//!
//! Each acts as a register holding the number of the step that last changed it. All three are cluster-wide in a
//! cluster. Otherwise each server has its own users, which it saves to a file.

use super::case::Metadata;
use super::client::{Client, Connection, Outcome, command, deadline};
use super::data::number;
use super::supervisor::PORT;
use crate::check::evidence::Time;
use crate::check::redis::reply::Reply;
use crate::check::register::Register;
use crate::check::server::errors::code;
use crate::profile::steps::StepId;
use aidb_sim::Simulated;
use aidb_sim::runtime::exemptions::count;

/// A cluster-wide setting, and an offset that keeps its values too high to trigger replica replacement during a run.
const CLUSTER_SETTING: &str = "cluster-replace-after";
const SETTING_OFFSET: u32 = 10_000;
/// Node-local settings, one for each client to modify.
pub(super) const TUNED: [&str; 8] = [
    "slowlog-max-len",
    "maxclients",
    "acllog-max-len",
    "lfu-log-factor",
    "lfu-decay-time",
    "repl-backlog-ttl",
    "tcp-keepalive",
    "replica-priority",
];
/// Requests that the user's ACL rules forbid.
const FORBIDDEN: [&str; 3] = ["DEL nothing", "PUBLISH other text", "TIME"];

/// Extracts the step number embedded in a library's source code.
pub(super) fn version_of(code: &[u8]) -> Option<u32> {
    String::from_utf8_lossy(code).split(' ').find_map(|word| word.parse().ok())
}

impl Client {
    /// Returns the key of the register that tracks `kind` on `node`.
    fn register_key(&self, kind: Metadata, node: u8) -> (Metadata, u8) {
        let is_shared = kind == Metadata::Library || self.shared.topology().is_cluster();
        (kind, if is_shared { 0 } else { node })
    }

    /// Calls `body` with the register that tracks `kind` on `node`.
    fn with_register<R>(&self, kind: Metadata, node: u8, body: impl FnOnce(&mut Register) -> R) -> R {
        let key = self.register_key(kind, node);
        self.shared.with(|state| body(state.registers.entry(key).or_default()))
    }

    /// Sets the metadata to this step's number. Returns whether the change was acknowledged.
    pub(super) fn change(&mut self, (step, node): (StepId, u8), kind: Metadata) -> bool {
        let is_cluster = self.shared.topology().is_cluster();
        if kind == Metadata::Setting && !is_cluster {
            return false;
        }

        let called = self.shared.with(|state| state.tick());
        self.with_register(kind, node, |register| register.begin(step, called));

        let outcomes = match kind {
            Metadata::Library => {
                let function = format!(
                    "function_name = 'version', callback = function() return {step} end, flags = {{'no-writes'}}"
                );
                let library = format!("#!lua name=app\nredis.register_function{{{function}}}");
                self.route(node, &[["FUNCTION", "LOAD", "REPLACE", &library].map(str::to_owned).to_vec()])
            }
            Metadata::User => {
                let rules = format!("on resetpass >password{step} %R~* resetchannels &news +@all -time");
                let mut commands = vec![command(format!("ACL SETUSER app {rules}"))];
                if !is_cluster {
                    commands.push(command("ACL SAVE"));
                }
                self.send((node, PORT), &commands)
            }
            Metadata::Setting => {
                vec![self.ask_node(node, format!("CONFIG SET {CLUSTER_SETTING} {}", SETTING_OFFSET + step))]
            }
        };

        let is_acknowledged = outcomes.iter().all(Outcome::is_done);
        if is_acknowledged {
            let answered = self.shared.with(|state| state.tick());
            self.with_register(kind, node, |register| register.acknowledge(step, answered));
        }
        is_acknowledged
    }

    /// Exercises the metadata on a node and checks which version is in effect.
    pub(super) fn probe(&mut self, (step, node): (StepId, u8), kind: Metadata) {
        let called = self.shared.with(|state| state.tick());
        match kind {
            Metadata::Library => {
                if let Some(version) = self.library(node, step) {
                    self.check_metadata_read(kind, (node, called), version);
                }
            }
            Metadata::User => {
                self.password(node);
            }
            Metadata::Setting => {
                // An isolated node may still report its settings, so they are checked only at the end.
                self.common_setting(node);
            }
        }
    }

    /// Checks that `value` is a legal result for a read that started at `called`.
    pub(super) fn check_metadata_read(&self, kind: Metadata, (node, called): (u8, Time), value: Option<u32>) {
        let allowed = self.allowed(kind, node, called);
        // Outside a cluster the library is ordinary data, which the model checks.
        let is_data = kind == Metadata::Library && !self.shared.topology().is_cluster();
        if !count("a node acts on the latest metadata", !is_data) {
            return;
        }
        if allowed.contains(&value) {
            return;
        }

        let describe = |version: Option<u32>| match version {
            Some(step) => format!("the version from step {step}"),
            None => "the initial state".to_owned(),
        };
        let expected = allowed.into_iter().map(describe).collect::<Vec<_>>().join(" or ");
        let message = format!("a node used a stale {kind:?}; node {node} has {}, expected {expected}", describe(value));
        self.env.violation("stale-metadata", message);
    }

    /// Lists the legal results for a read that started at `called` and ends now.
    pub(super) fn allowed(&self, kind: Metadata, node: u8, called: Time) -> Vec<Option<u32>> {
        self.with_register(kind, node, |register| register.allowed(called))
    }

    /// Calls the library function on a key derived from `salt`. Returns the version, or `None` if the call fails.
    pub(super) fn library(&mut self, node: u8, salt: u32) -> Option<Option<u32>> {
        let reply = self.route_one(node, command(format!("FCALL version 1 key{salt}"))).reply()?;
        Some(number(&reply))
    }

    /// Returns the cluster-wide setting, or `None` if the node does not respond.
    pub(super) fn common_setting(&mut self, node: u8) -> Option<Option<u32>> {
        let reply = self.ask_node(node, format!("CONFIG GET {CLUSTER_SETTING}")).reply()?;
        let value = number(reply.elements().get(1)?)?;
        // A value below the offset comes from the initial configuration, not from a step.
        Some(value.checked_sub(SETTING_OFFSET))
    }

    /// Tries every password the user has ever had and checks the results. Returns the valid one if the node responds.
    pub(super) fn password(&mut self, node: u8) -> Option<Option<u32>> {
        let deadline_ns = deadline(self.patience_ms);
        let called = self.shared.with(|state| state.tick());
        let values = self.with_register(Metadata::User, node, |register| register.values());
        let mut connection = Connection::open((node, PORT), deadline_ns).ok()?;

        // Without a quorum, a node authenticates against its last known ACL and rejects all other commands.
        connection.write(&[command("ACL WHOAMI")], deadline_ns).ok()?;
        if connection.read(deadline_ns).ok()?.error().is_some() {
            return None;
        }

        let attempts: Vec<_> = values.iter().map(|value| command(format!("AUTH app password{value}"))).collect();
        connection.write(&attempts, deadline_ns).ok()?;
        let mut valid_password = None;
        for value in values {
            match connection.read(deadline_ns).ok()? {
                Reply::Error(text) if code(&text) == "WRONGPASS" => continue,
                Reply::Error(_) => return None,
                _ => valid_password = Some(value),
            }
            // The operator may have wiped the server since it replied.
            if !self.knows_password(node, value) {
                return None;
            }
            self.tell(node, || format!("logs in with the password of step {value}"));
            self.check_metadata_read(Metadata::User, (node, called), valid_password);
        }

        if valid_password.is_some() {
            // Check that the user's restrictions survived being saved to the ACL file or the cluster metadata.
            for line in FORBIDDEN {
                connection.write(&[command(line)], deadline_ns).ok()?;
                if connection.read(deadline_ns).ok()?.error().is_none() {
                    self.env.violation("wrong-rights", format!("a stored user gained a permission; {line}"));
                }
            }
        } else if self.allowed(Metadata::User, node, called).len() == 1 {
            // Check this only if no change is in flight, because a concurrent change can make every attempt fail.
            self.check_metadata_read(Metadata::User, (node, called), None);
        }
        Some(valid_password)
    }

    /// Returns whether the node's user register still contains the password set by `step`.
    fn knows_password(&self, node: u8, step: StepId) -> bool {
        let key = self.register_key(Metadata::User, node);
        self.shared.with(|state| state.registers.get(&key).is_some_and(|register| register.values().contains(&step)))
    }

    /// Changes the node-local setting assigned to this client and reads it back on the same connection.
    pub(super) fn tune(&mut self, (step, node): (StepId, u8), count: u8) {
        let Some(name) = TUNED.get(usize::from(self.number)) else { return };
        let values: Vec<u32> = (0..u32::from(count)).map(|at| 1000 + step * 20 + at).collect();
        let mut commands = Vec::new();
        for value in &values {
            commands.push(command(format!("CONFIG SET {name} {value}")));
            commands.push(command(format!("CONFIG GET {name}")));
        }
        let outcomes = self.send(self.own_port(node), &commands);

        // An unanswered request on an abandoned connection may still execute and overwrite the setting.
        if self.open_tunings.contains(&node) {
            return;
        }
        if outcomes.contains(&Outcome::Open) {
            self.open_tunings.insert(node);
        }

        for (value, outcomes) in values.iter().zip(outcomes.chunks(2)) {
            let [Outcome::Done(_), Outcome::Done(reply)] = outcomes else { continue };
            if reply.elements().get(1).and_then(number) != Some(*value) {
                let reason = format!("a setting was reverted; {name} was set to {value}, but is now {reply}");
                self.env.violation("lost-setting", reason);
            }
        }
    }
}

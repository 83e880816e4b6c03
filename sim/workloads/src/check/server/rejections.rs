//! Checks that every rejection has a cause that the model knows.
//!
//! A rejected command has no effect, so no other checker notices a server that rejects too much. The causes come from
//! settings, requests and injected faults, never from what the server reports about itself.
//!
//! **Invariant:** an error reply to a data command is either the command's own result, which the reference checks, or a
//! rejection whose cause is present. **Tripped by** `cmd_zadd_lacks_replicas`.

use super::errors::{cause_in, code, is_failure, is_ruled_out, is_whole};
use super::{CheckResult, ServerModel, Words, ensure, has_bad_disk, keys_of, now_ns, spec_of};
use aidb::Error;
use aidb_engine::base::template::Template;
use aidb_redis::command::registry::{BLOCKING, NOSCRIPT, REACHES, READONLY, Spec, WHOLE};
use aidb_redis::command::slot::slot;
use aidb_redis::command::{Failure, refusals};
use aidb_redis::persistence::append_only::LACKS_LOADED_DATA;
use aidb_sim::runtime::exemptions::{ABRUPT, Cause, DISK, Nodes, count, is_exempt, lately};
use std::collections::{BTreeMap, BTreeSet};

/// How long a node may keep rejecting commands after its cluster looked healthy or its data was loaded.
const SETTLING_NS: u64 = 3_000_000_000;
const NOT_IN_CLUSTER: Template = Template("ERR {} is not allowed in cluster mode");

/// An error reply and its context.
#[derive(Clone, Copy)]
pub(super) struct ErrorReply<'a> {
    pub(super) node: u8,
    pub(super) spec: &'a Spec,
    pub(super) args: &'a Words,
    pub(super) text: &'a str,
    /// A lower bound on the time at which the request was sent.
    pub(super) asked_ns: u64,
    /// The script command that made the call, if any.
    pub(super) caller: Option<&'a Spec>,
    /// Whether the session may lack permissions.
    pub(super) is_restricted: bool,
    /// Whether this is a data command that never reached its handler.
    pub(super) is_unexecuted: bool,
}

/// Events that may make a server reject commands.
#[derive(Default)]
pub(crate) struct RejectionCauses {
    started_ns: BTreeMap<u8, u64>,
    /// When each command was last sent to any node.
    requested_ns: BTreeMap<&'static str, u64>,
    /// The settings that any `CONFIG SET` has named.
    changed_settings: BTreeSet<Vec<u8>>,
    /// The nodes whose current process was told to stop.
    stopping: BTreeSet<u8>,
    /// The nodes that may have stopped as replicas. A replica remembers its master, even without `replicaof`.
    former_replicas: BTreeSet<u8>,
    /// Since when all nodes have been healthy, with no restart or membership change.
    healthy_ns: Option<u64>,
    pub(crate) has_had_old_node: bool,
}

impl RejectionCauses {
    pub(super) fn note_start(&mut self, node: u8) {
        self.started_ns.insert(node, now_ns());
        self.stopping.remove(&node);
        self.healthy_ns = None;
    }

    pub(crate) fn note_stop(&mut self, node: u8) {
        self.stopping.insert(node);
        self.healthy_ns = None;
    }

    pub(crate) fn note_healthy(&mut self) {
        self.healthy_ns.get_or_insert_with(now_ns);
    }

    pub(super) fn note_request(&mut self, args: &Words) {
        let Some(spec) = spec_of(args) else { return };
        self.requested_ns.insert(spec.name, now_ns());
        if spec.name == "config|set" {
            self.changed_settings.extend(args[2..].iter().step_by(2).cloned());
        }
    }

    /// Returns whether one of these commands may have reached the current process on `node`.
    fn was_requested(&self, node: u8, names: &[&str]) -> bool {
        names.iter().any(|name| self.requested_ns.get(name) >= self.started_ns.get(&node))
    }

    fn may_be_stopping(&self, node: u8) -> bool {
        self.stopping.contains(&node) || self.was_requested(node, &["shutdown"])
    }
}

/// Returns whether a rejection follows from the configuration, so that retrying does not help.
pub(crate) fn is_permanent_rejection(text: &str) -> bool {
    code(text) == "OOM"
        || is_ruled_out(text)
        || is_whole(text, refusals::FEATURE_LACKING_AT_NODE)
        || NOT_IN_CLUSTER.matches(text)
}

impl ServerModel {
    pub(super) fn check_error(&self, error: ErrorReply<'_>) -> CheckResult {
        let has_cause = match self.cause_by_text(error).or_else(|| self.cause_by_code(error)) {
            Some(has_cause) => has_cause,
            None if error.is_unexecuted => has_bad_disk(error.node),
            None => return Ok(()),
        };
        count("a rejection has a known cause", true);
        ensure(has_cause, "error-without-cause", || {
            format!("{} was rejected, and nothing explains it; {}", error.spec.name, error.text)
        })
    }

    /// Returns whether the cause of a rejection is present, or `None` if the message does not identify one.
    fn cause_by_text(&self, error: ErrorReply<'_>) -> Option<bool> {
        let ErrorReply { node, spec, text, caller, .. } = error;
        let is = |template| is_whole(text, template);
        let allows_downgrade = self.is_configured(node, "compatible-with");

        Some(if is(refusals::STORE_FAILED) {
            has_bad_disk(node) || (self.is_cluster && is_store_gone(text))
        } else if is(refusals::STORE_REPAIRS) {
            has_bad_disk(node)
        } else if is_ruled_out(text) {
            allows_downgrade
        } else if is(refusals::FEATURE_LACKING_AT_NODE) {
            self.is_cluster && (allows_downgrade || self.causes.has_had_old_node)
        } else if is(refusals::FEATURE_UNKNOWN_AT_NODES) {
            self.is_cluster && (self.causes.has_had_old_node || self.may_lack_leader(error))
        } else if is(refusals::DENIED_IN_SCRIPT) || is(refusals::SORT_DENIED) {
            error.is_restricted
        } else if is(refusals::NOT_IN_SCRIPT) {
            spec.has(NOSCRIPT)
        } else if is(refusals::WRITE_IN_READ_ONLY_SCRIPT) {
            caller.unwrap_or(spec).name.ends_with("_ro")
        } else if is(refusals::SCRIPT_KILLED) {
            caller.unwrap_or(spec).group.name == "scripting"
        } else if is_failure(text, &Failure::ALL_SLOTS) {
            self.groups > 1 && spec.has(WHOLE)
        } else if is(NOT_IN_CLUSTER) {
            self.groups > 1
        } else {
            return None;
        })
    }

    /// Like [`cause_by_text`](Self::cause_by_text), but goes by the error code.
    fn cause_by_code(&self, error: ErrorReply<'_>) -> Option<bool> {
        let ErrorReply { node, spec, args, text, asked_ns, caller, .. } = error;
        let may_write = !spec.has(READONLY) || spec.has(REACHES) || spec.name == "pfcount";
        let is_sharded = self.groups > 1;

        Some(match code(text) {
            "READONLY" => may_write && self.may_be_replica(node),
            "MASTERDOWN" => self.may_be_replica(node),
            "NOREPLICAS" => may_write && self.is_configured(node, "min-replicas-to-write"),
            "OOM" => self.is_configured(node, "maxmemory") || self.is_configured(node, "maxdisk"),
            "MISCONF" => self.may_fail_to_persist(error),
            "BUSY" => {
                self.is_configured(node, "busy-reply-threshold") || is_exempt(ABRUPT, Nodes::All, lately(asked_ns))
            }
            "LOADING" if !self.is_cluster => self.may_be_loading(error),
            "LOADING" | "CLUSTERDOWN" => self.is_cluster && self.may_lack_leader(error),
            "TRYAGAIN" => self.is_cluster && (spec.has(WHOLE) || self.may_lack_leader(error)),
            "MOVED" => is_sharded,
            "CROSSSLOT" => {
                let slots: BTreeSet<u16> = keys_of(spec, args).into_iter().map(|key| slot(key)).collect();
                let has_other_keys = caller.is_some() || spec.has(REACHES) || spec.group.name == "transactions";
                is_sharded && (slots.len() > 1 || has_other_keys)
            }
            "UNBLOCKED" => spec.has(BLOCKING) || spec.name.starts_with("wait"),
            // `acl.rs` checks the individual permissions.
            "NOPERM" | "NOAUTH" => error.is_restricted,
            _ => return None,
        })
    }

    fn is_configured(&self, node: u8, name: &str) -> bool {
        !self.setting(node, name).is_empty() || self.causes.changed_settings.contains(name.as_bytes())
    }

    /// Records the role that a node's next process may inherit.
    pub(super) fn note_last_role(&mut self, node: u8) {
        if self.may_be_replica(node) {
            self.causes.former_replicas.insert(node);
        }
    }

    fn may_be_replica(&self, node: u8) -> bool {
        self.is_configured(node, "replicaof")
            || self.causes.former_replicas.contains(&node)
            || self.causes.was_requested(node, &["replicaof", "failover"])
    }

    fn may_be_loading(&self, ErrorReply { node, asked_ns, .. }: ErrorReply<'_>) -> bool {
        let loaded = self.copies.get(&(node, 0)).filter(|copy| copy.content.is_some());
        loaded.is_none_or(|copy| asked_ns < copy.matched_ns + SETTLING_NS)
            || self.may_be_replica(node)
            || self.causes.was_requested(node, &["debug"])
            || self.causes.may_be_stopping(node)
            || is_exempt(ABRUPT, Nodes::One(node), lately(asked_ns))
    }

    fn may_fail_to_persist(&self, ErrorReply { node, text, asked_ns, .. }: ErrorReply<'_>) -> bool {
        // A leader also rejects writes if its followers have no space.
        let nodes = if self.is_cluster { Nodes::All } else { Nodes::One(node) };
        if is_exempt(DISK, nodes, lately(asked_ns)) || self.causes.may_be_stopping(node) {
            return true;
        }
        if is_failure(text, &Failure::LACKS_SPACE) {
            // A server may notice that an operator has filled its disk before any write fails.
            return is_exempt(&[Cause::Outage], nodes, lately(asked_ns));
        }
        let awaits_rewrite = self.loads > 0 && cause_in(text, Template(LACKS_LOADED_DATA)).is_some();
        awaits_rewrite || (self.is_cluster && is_store_gone(text))
    }

    fn may_lack_leader(&self, ErrorReply { node, asked_ns, .. }: ErrorReply<'_>) -> bool {
        let Some(healthy_ns) = self.causes.healthy_ns else { return true };
        // A short timeout exposes routine leadership transfers.
        let may_time_out = self.is_configured(node, "cluster-wait");
        may_time_out
            || asked_ns < healthy_ns + SETTLING_NS
            || is_exempt(ABRUPT, Nodes::All, lately(healthy_ns))
            || self.causes.was_requested(node, &["cluster|forget", "shutdown"])
    }
}

/// Returns whether an error says that a group's leader was deposed or has shut down.
fn is_store_gone(text: &str) -> bool {
    [Error::not_leader(), Error::closed()].iter().any(|error| text.ends_with(&format!(": {error}")))
}

//! Detects configuration drift in settings that clients expect to be the same on every node.
//!
//! These settings are local, so a mismatch would only surface when a slot changes leader, often long after the mistake.
//! Each node therefore reports their checksums in its STATUS message, and mismatches appear in the log and in
//! `CLUSTER INFO`. They are never an error, because nodes have to differ during a rolling change.

use std::collections::{BTreeMap, BTreeSet};

use crate::clustering::node::Cluster;
use crate::config::parameters::Parameter;
use crate::config::setting;
use crate::config::setting::LIMITS;
use crate::user::set::format_lines;
use aidb_env::NodeId;

/// Settings that must match on all nodes, in addition to the encoding limits and the users.
const MUST_MATCH: [&Parameter; 6] = [
    setting::CLUSTER_KEYSPACE_EVENTS.parameter,
    setting::DATABASES.parameter,
    setting::MASTERAUTH.parameter,
    setting::MASTERUSER.parameter,
    setting::NOTIFY_KEYSPACE_EVENTS.parameter,
    setting::PROTO_MAX_BULK_LEN.parameter,
];
/// The pseudo-setting under which differences in users or `requirepass` are reported.
const USERS: &str = "users-or-requirepass";

impl Cluster {
    /// Returns this node's setting checksums, keyed by name. Users are omitted once they are shared cluster-wide.
    pub(crate) fn setting_checksums(&self) -> BTreeMap<String, u32> {
        let config = self.parts.settings.get();
        let names = MUST_MATCH.into_iter().chain(LIMITS.iter().map(|(setting, _)| setting.parameter));
        let settings = names.map(|param| (param.name, config.get(param).into_bytes()));
        let users = (!self.has_shared_users()).then(|| (USERS, format_lines(&self.parts.users.all())));
        settings.chain(users).map(|(name, value)| (name.to_owned(), crc32fast::hash(&value))).collect()
    }

    /// Maps each mismatched setting to the connected nodes whose value differs from this node's.
    pub(crate) fn differing_settings(&self) -> BTreeMap<String, BTreeSet<NodeId>> {
        let mut reports = self.reports();
        let mut differing = BTreeMap::<_, BTreeSet<_>>::new();
        let own = reports.remove(&self.number).unwrap_or_default().settings;
        for (node, status) in reports {
            let differs = |(name, checksum): &(String, u32)| own.get(name).is_some_and(|own| own != checksum);
            for (name, _) in status.settings.into_iter().filter(differs) {
                differing.entry(name).or_default().insert(node);
            }
        }
        differing
    }

    /// Formats the mismatches for the log. Returns an empty string if there are none.
    pub(crate) fn disagreement(&self) -> String {
        let members = self.links.members();
        let describe = |(name, nodes): (String, BTreeSet<NodeId>)| {
            let nodes = nodes.into_iter().filter(|node| members.has(*node)).map(|node| members.node(node).to_string());
            format!("{name} at {}", nodes.collect::<Vec<_>>().join(" and "))
        };
        self.differing_settings().into_iter().map(describe).collect::<Vec<_>>().join("; ")
    }
}

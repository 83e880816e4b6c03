//! Mixed-version testing: nodes on older releases, downgrades, and data compatibility checks.
//!
//! An old node runs the current code but reports the previous release's version. That release has every real format,
//! so JSON documents and Bloom filters count as a made-up later one. The real binary rejects a directory whose format
//! marker names a newer release. It also exits when its peers reject it. The operator then
//! restarts it on the current release.
//!
//! **Invariant:** a node never holds data that its release would misread. **Tripped by** `gate_mark_not_written`,
//! `gate_follower_unmarked` and `gate_old_node_admitted`. A node that has always been a member on its release is never
//! rejected. **Tripped by** `gate_ignores_old_nodes`. The cluster version stays at that of any node that was never
//! upgraded. **Tripped by** `gate_version_of_newest_node`. Under `compatible-with`, no data requires a later release.
//! A directory's format marker covers all of its records. **Tripped by** `cmd_patches_skip_gate`.

use super::case::Stop;
use super::client::Client;
use super::shared::{Origin, Shared, now_ns, world};
use super::supervisor::{add_node, engine_dir, setting};
use crate::check::format_markers::admitted_release;
use crate::check::server::CheckResult;
use aidb::Release;
use aidb_engine::lsm::GateEvent;
use aidb_redis::command::db::{DatabaseSnapshot, FUTURE_FORMAT};
use aidb_redis::command::format::{Header, Kind};
use aidb_sim::runtime::exemptions::{Cause, DISK, Lasts, Nodes, add_exemption, count, is_exempt, since};
use aidb_sim::runtime::scheduler::NODES_MAX;

/// The limit that tells a node which protocol version to emulate.
const VERSION_LIMIT: &str = "cluster_version";

/// Sets the protocol version that `node` emulates when it next starts.
pub(super) fn install(shared: &Shared, node: u8) {
    let is_old = shared.node(node, |node_state| node_state.is_old || node_state.is_downgraded);
    shared.with(|state| state.model.causes.has_had_old_node |= is_old);
    let version = if is_old { Release::PREVIOUS } else { Release::CURRENT }.protocol();
    world().machines.borrow_mut().get(node).limits.extend([(VERSION_LIMIT, version.into()), (FUTURE_FORMAT, 1)]);
}

/// Checks an event from the engine on `node`.
pub(super) fn on_gate_event(shared: &Shared, node: u8, event: GateEvent) {
    let (GateEvent::Needs(release) | GateEvent::FoundMark(release)) = event;
    if let Ok(limit) = setting(shared, node, "compatible-with").parse::<Release>()
        && limit < release
    {
        world().violate("old-node-misreads", format!("a node cannot downgrade to {limit}; node {node}, {event:?}"));
    }

    let Some(version) = world().machines.borrow_mut().get(node).limits.get(VERSION_LIMIT).copied() else { return };
    match event {
        _ if version >= release.protocol().into() => {}
        GateEvent::FoundMark(_) => {
            upgrade(shared, node);
            install(shared, node);
        }
        GateEvent::Needs(_) => {
            let message =
                format!("node {node} uses protocol version {version}, but has data that requires release {release}");
            world().violate("old-node-misreads", message);
        }
    }
}

/// Checks a node's record formats against `compatible-with` and, after the last fault, against the format marker
/// on its disk. A command that bypasses the gate emits no event.
pub(super) fn check_formats(
    shared: &Shared,
    node: u8,
    snapshot: &dyn Fn() -> aidb::Result<DatabaseSnapshot>,
) -> CheckResult {
    let configured = setting(shared, node, "compatible-with").parse::<Release>().ok();
    // A full disk may delay a marker.
    let needs_marker = shared.with(|state| state.is_healing) && !is_exempt(DISK, Nodes::One(node), since(now_ns()));
    if setting(shared, node, "engine") == "memory" || (configured.is_none() && !needs_marker) {
        return Ok(());
    }
    // The model handles unreadable contents.
    let Ok(snapshot) = snapshot() else { return Ok(()) };
    let marked = if needs_marker { admitted_release(node, engine_dir(shared).as_ref()) } else { None };
    count("the format marker on disk covers every record", marked.is_some());
    let Some(limit) = configured.into_iter().chain(marked).min() else { return Ok(()) };

    let mut result = Ok(());
    for db in 0..snapshot.sizes().count() {
        let _ = snapshot.visit(db, &mut |ctx, key| {
            if let Some(release) = ctx
                .get(key)?
                .map(|record| min_release(record.header(), record.payload()))
                .filter(|release| *release > limit)
            {
                let reason = format!(
                    "a record requires a newer release; {} requires {release}, but the limit is {limit}",
                    key.escape_ascii()
                );
                result = Err(("old-node-misreads", reason));
            }
            Ok(())
        });
    }
    result
}

/// Returns the oldest release that can read a record.
fn min_release(header: &Header, payload: &[u8]) -> Release {
    match (header.kind, header.split) {
        // This header identifies a collection that uses patches.
        (Kind::List | Kind::Set | Kind::Zset | Kind::Hash, Some((_, 0))) => Release::V0_2_0,
        // A string in wide chunks.
        (Kind::String, Some(_)) if !payload.is_empty() => Release::V0_1_1,
        (Kind::Json | Kind::Bloom, _) => Release::CURRENT,
        _ => Release::V0_1_0,
    }
}

/// Checks that the member at `address` supports the cluster `version`. A wrong version would otherwise surface only on
/// a write in a newer format.
#[cfg(target_os = "linux")]
pub(super) fn check_version(shared: &Shared, version: u32, address: &str) -> CheckResult {
    let host = address.split(':').next().unwrap_or(address);
    let mut old_nodes = shared.nodes_where(|node_state| node_state.is_old && !node_state.is_replaced).into_iter();
    let Some(node) = old_nodes.find(|node| super::supervisor::host_of(shared, *node) == host) else { return Ok(()) };

    count("a cluster has the version of its oldest node", true);
    let node_version = Release::PREVIOUS.protocol();
    if version > node_version {
        let reason = format!(
            "the cluster version is newer than a member supports; {version}, but node {node} has {node_version}"
        );
        return Err(("old-node-misreads", reason));
    }
    Ok(())
}

/// Handles a node that exited because its release is too old: checks that this was justified, then upgrades the node.
pub(super) fn on_refusal(shared: &Shared, node: u8, reason: &str) {
    let may_be_rejected = shared.node(node, |node_state| {
        node_state.was_ever_downgraded || node_state.is_replaced || node_state.open_forgets > 0
    });
    if !may_be_rejected {
        world()
            .violate("false-refusal", format!("node {node} was rejected although it never left the cluster: {reason}"));
    }
    upgrade(shared, node);
}

fn upgrade(shared: &Shared, node: u8) {
    shared.node(node, |node_state| {
        node_state.is_old = false;
        node_state.is_downgraded = false;
    });
}

impl Client {
    /// Downgrades a node to the previous release or, if `joins` is set, starts a new node on it.
    pub(super) fn start_previous_release(&mut self, node: u8, joins: bool) {
        let count = self.shared.with(|state| state.nodes.len());
        if joins && count < NODES_MAX {
            add_node(&self.env, &self.shared, Origin::JoinedByFlag);
            self.downgrade_node(count as u8 + 1, Stop::Kill);
        } else {
            self.downgrade_node(node, Stop::Terminate);
        }
        self.write_for(self.shared.topology().node_after(node), 3000);
    }

    /// Restarts a node on the previous release.
    pub(super) fn downgrade_node(&mut self, node: u8, how: Stop) {
        // A rejected node exits immediately, even if clients are waiting for replies.
        add_exemption(Cause::Outage, Nodes::One(node), Lasts::ToTheEnd);
        self.stop(node, how, u64::MAX);
        self.shared.node(node, |node_state| {
            node_state.is_downgraded = true;
            node_state.was_ever_downgraded = true;
            node_state.down_until_ns = 0;
        });
    }
}

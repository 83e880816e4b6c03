//! What the server, the simulator and the fuzz targets use beyond the released API.
//!
//! `aidb` does not re-export this module, so its contents may change in any release.

use crate::cluster::Node;
use crate::env::Env;
#[cfg(feature = "replicated")]
use crate::{
    base::Result,
    env::Mono,
    lsm::WriteBatch,
    raft::{Entry, GroupId, LeaderTerm, RepairOrder},
};

#[cfg(feature = "replicated")]
pub use crate::replicated::typed::format as typed_format;

/// The knobs of each layer.
pub const KNOBS: &[&[aidb_engine::internal::KnobSpec]] = &[
    crate::raft::knobs::ALL,
    crate::cluster::knobs::ALL,
    #[cfg(feature = "replicated")]
    crate::membership::knobs::ALL,
    #[cfg(feature = "replicated")]
    crate::replicated::knobs::ALL,
];

/// Stops `node` immediately, so that a test can simulate a crash.
pub fn halt<E: Env>(node: &Node<E>) {
    node.halt();
}

/// Returns the removal notice for `node`, if it was removed from the cluster.
#[cfg(feature = "replicated")]
pub fn farewell(members: &crate::membership::node_list::NodeList, node: crate::env::NodeId) -> Option<String> {
    members.farewell(node)
}

/// Stages `writes` in a group.
///
/// # Errors
/// Fails if `node` no longer leads in term `lead`, or the cluster is out of disk space.
#[cfg(feature = "replicated")]
pub fn write_under<E: Env>(node: &Node<E>, group: usize, lead: LeaderTerm, writes: &mut WriteBatch) -> Result<()> {
    node.store(group).write_under(lead, writes)
}

/// Requests one attempt to transfer a group's leadership away from `node`.
#[cfg(feature = "replicated")]
pub fn transfer_leader<E: Env>(node: &Node<E>, group: usize, lead: LeaderTerm) {
    node.raft().hand_over(GroupId::at(group), lead);
}

/// Asks a group's leader once to transfer leadership to `node`.
#[cfg(feature = "replicated")]
pub fn request_lead<E: Env>(node: &Node<E>, group: usize) {
    node.raft().request_lead(GroupId::at(group));
}

/// Stops `node` from returning the groups that it leads now to their preferred leaders.
#[cfg(feature = "replicated")]
pub fn keep_current_leads<E: Env>(node: &Node<E>) {
    node.raft().keep_current_leads();
}

/// Makes `node` retain the last `bytes` of its first group's log.
#[cfg(feature = "replicated")]
pub fn retain_for_standbys<E: Env>(node: &Node<E>, bytes: u64) {
    node.raft().retain_for_standbys(GroupId::at(0), bytes);
}

/// Returns a term at or after that of the first group's last applied write.
#[cfg(feature = "replicated")]
pub fn last_write_term<E: Env>(node: &Node<E>) -> u64 {
    node.raft().last_data_term(GroupId::at(0))
}

/// Reads about `bytes` of the first group's applied entries from index `from`, or `None` if that has been truncated.
///
/// # Errors
/// Fails if the log cannot be read.
#[cfg(feature = "replicated")]
pub fn applied_entries<E: Env>(node: &Node<E>, from: u64, bytes: u64) -> Result<Option<Vec<Entry>>> {
    node.raft().applied_entries(GroupId::at(0), from, bytes)
}

/// Reads about `bytes` of the first group's applied entries before index `end`.
///
/// # Errors
/// Fails if the log cannot be read.
#[cfg(feature = "replicated")]
pub fn applied_entries_before<E: Env>(node: &Node<E>, end: u64, bytes: u64) -> Result<Vec<Entry>> {
    node.raft().applied_entries_before(GroupId::at(0), end, bytes)
}

/// Returns the snapshot bytes that `node` has received since startup.
#[cfg(feature = "replicated")]
pub fn snapshot_bytes_received<E: Env>(node: &Node<E>) -> u64 {
    node.raft().received_bytes()
}

/// Returns when the oldest snapshot that `node` is sending to a follower was taken.
#[cfg(feature = "replicated")]
pub fn oldest_snapshot<E: Env>(node: &Node<E>) -> Option<Mono> {
    (0..node.groups()).filter_map(|group| node.raft().oldest_snapshot(GroupId::at(group))).min()
}

/// Makes the followers whose snapshots were taken by `time` start over with a new one.
#[cfg(feature = "replicated")]
pub fn expire_snapshots<E: Env>(node: &Node<E>, time: Mono) {
    for group in 0..node.groups() {
        node.raft().expire_snapshots(GroupId::at(group), time);
    }
}

/// Reports a group's current data as corrupt, so that the replica requests a snapshot. With `discards`, it drops the
/// data instead, and requests the snapshot after the next call.
#[cfg(feature = "replicated")]
pub fn report_corrupt<E: Env>(node: &Node<E>, group: usize, discards: bool) {
    let order = if discards { RepairOrder::Discard } else { RepairOrder::Copy };
    node.raft().set_damaged(GroupId::at(group), Some(node.store(group).generation()), order);
}

/// Reports that a corrupt replica cannot supply a snapshot on its own.
#[cfg(feature = "replicated")]
pub fn report_unreadable<E: Env>(node: &Node<E>, group: usize) {
    node.raft().set_unreadable(GroupId::at(group));
}

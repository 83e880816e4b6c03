//! Spreads the preferred leaders evenly over the nodes.
//!
//! Leadership can only move to a node that has a replica of the group, so the busiest node may have nothing to give
//! directly to the least busy. A breadth-first search then finds a chain of nodes between them, and transfers proceed
//! backward from its end.
//!
//! **Invariant:** balancing terminates, because each change either evens out two nodes or shortens the shortest chain.
//! **Checked by** `planner_converges_from_any_metadata`.

use super::Placement;
use crate::raft::GroupId;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::NodeId;
use std::collections::{BTreeSet, VecDeque};

/// Returns a group and its next preferred leader, or `None` if leaders are as balanced as replica placement allows.
pub(super) fn next_preferred(groups: &[Placement], nodes: &BTreeSet<NodeId>) -> Option<(GroupId, NodeId)> {
    let led_by = |node: &NodeId| (*node, groups.iter().filter(|placement| placement.home == *node).count());
    let counts: SortedMap<NodeId, usize> = nodes.iter().map(led_by).collect();
    let levels: BTreeSet<usize> = counts.values().copied().collect();
    levels.into_iter().rev().find_map(|level| last_transfer_in_chain(groups, &counts, level))
}

/// Like [`next_preferred`], but a group with replicas in the leader zone is only led by one of those.
pub(super) fn next_preferred_in_zone(
    groups: &[Placement],
    nodes: &BTreeSet<NodeId>,
    is_in_zone: &dyn Fn(NodeId) -> bool,
) -> Option<(GroupId, NodeId)> {
    let led_by = |node: &NodeId| groups.iter().filter(|placement| placement.home == *node).count();
    let mut candidates = groups.to_vec();
    for (index, placement) in candidates.iter_mut().enumerate() {
        let Some(least_loaded) = placement.nodes().filter(|node| is_in_zone(*node)).min_by_key(led_by) else {
            continue;
        };
        if !is_in_zone(placement.home) {
            return Some((GroupId::at(index), least_loaded));
        }
        placement.replicas.retain(|replica| is_in_zone(replica.node()));
    }
    next_preferred(&candidates, nodes)
}

/// Finds a shortest chain of leadership transfers from a node that leads `level` groups to one that leads at least two
/// fewer, and returns the last transfer.
fn last_transfer_in_chain(
    groups: &[Placement],
    counts: &SortedMap<NodeId, usize>,
    level: usize,
) -> Option<(GroupId, NodeId)> {
    let mut visited: BTreeSet<NodeId> = counts.keys().copied().filter(|node| counts[node] >= level).collect();
    let mut queue: VecDeque<NodeId> = visited.iter().copied().collect();
    while let Some(from) = queue.pop_front() {
        let led = (0..).map(GroupId::at).zip(groups).filter(|(_, placement)| placement.home == from);
        let transfers = led.flat_map(|(group, placement)| placement.nodes().map(move |to| (group, to)));
        let transfers: Vec<_> = transfers.filter(|(_, to)| counts.contains_key(to)).collect();
        let least_loaded = transfers.iter().copied().min_by_key(|(_, to)| counts[to]);
        if least_loaded.is_some_and(|(_, to)| counts[&to] + 2 <= level) {
            return least_loaded;
        }
        queue.extend(transfers.into_iter().map(|(_, to)| to).filter(|to| visited.insert(*to)));
    }
    None
}

//! [`plan`]: the replica placement planner, which picks the next metadata change from the latest node reports.
//!
//! It is a pure function, called repeatedly by the leader of the *meta group* (the Raft group that stores the
//! metadata). A group's *target* is the membership that it should have. The first matching rule wins:
//!
//! 1. a group that has reached its target releases its outgoing replicas, and a fully drained node is removed;
//! 2. a new node gets a meta group replica, but only votes once it has data replicas. A draining node gives up its meta
//!    group replica last, because it needs the metadata to follow the targets;
//! 3. a replica on a removed or long-unresponsive node is rebuilt elsewhere. The planner waits for a node that has just
//!    joined, since it may be the replacement;
//! 4. an under-replicated group gains a replica, a draining node gives one up, and an over-replicated group drops one;
//! 5. a replica that shares a zone with another moves to a zone that has none;
//! 6. while one node has two more replicas than another, one replica moves;
//! 7. the preferred leaders move to the leader zone, if one is set, and are [spread](super::leaders).
//!
//! A replica goes to the emptiest responsive node that has twice the space it needs, preferring zones without a
//! replica. Load is ignored because all groups have the same number of slots. Only [a
//! few](knobs::CONCURRENT_CHANGES_MAX) groups change at a time.
//!
//! **Invariants**, tested from random metadata: planning terminates. A group gives up a replica on a responsive node
//! only if all its other nodes are responsive. In the final state, each group's replicas are on active nodes in as many
//! zones as possible. Without zones, replicas and leaders are evenly balanced. **Checked by**
//! `planner_converges_from_any_metadata`.

use super::leaders::{next_preferred, next_preferred_in_zone};
use super::{ClusterMetadata, NODES_MIN, NodeState, Placement};
use crate::cluster::knobs;
use crate::raft::GroupId;
use aidb_engine::base::sort::SharedSort;
use aidb_env::NodeId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// How long to wait for a newly joined node to start responding, in milliseconds.
const STARTUP_GRACE_PERIOD_MS: u64 = 30_000;

/// The observed cluster state that the planner works from.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// The current time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The latest report from each responsive node.
    pub answering: BTreeMap<NodeId, NodeReport>,
    /// Nodes that have been unresponsive long enough for their replicas to be rebuilt elsewhere.
    pub lost: BTreeSet<NodeId>,
    /// The groups whose members are not known to match the target.
    pub unsettled: BTreeSet<GroupId>,
}

/// A node's zone and disk usage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// The node's failure domain. Empty if it fails independently of all others.
    pub zone: String,
    /// The node's data size in bytes.
    pub used_bytes: u64,
    /// The node's free disk space in bytes.
    pub free_bytes: u64,
}

/// A planned metadata change, to be applied with [`ClusterMetadata::change`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Changes a group's target replicas or preferred leader.
    Wish {
        /// The group to change.
        group: GroupId,
        /// The preferred leader, which must be in `nodes`.
        home: NodeId,
        /// The nodes that should host a replica.
        nodes: BTreeSet<NodeId>,
    },
    /// A group's outgoing replicas are no longer members, so their nodes may drop them.
    Release(GroupId),
    /// Removes a fully drained node.
    LetGo {
        /// The node to remove.
        node: NodeId,
        /// The removal time, in milliseconds since the Unix epoch.
        now_ms: u64,
    },
}

/// Returns the next change, or `None` if nothing needs to change or can change yet.
pub fn plan(metadata: &ClusterMetadata, seen: &Seen) -> Option<Change> {
    let planner = Planner::new(metadata, seen);
    let can_start_change = !knobs::CONCURRENT_CHANGES_MAX.is_reached(seen.unsettled.len());
    let try_rule = |rule: fn(&Planner<'_>, &Placement) -> Option<Move>| {
        let mut settled = planner.groups().filter(|(group, _)| can_start_change && planner.is_settled(*group));
        settled.find_map(|(group, placement)| Some(planner.retarget(group, rule(&planner, placement)?)))
    };
    let balance_replicas = || {
        let change = planner.balance_replicas()?;
        can_start_change.then_some(change)
    };

    planner
        .release()
        .or_else(|| planner.meta_group())
        .or_else(|| planner.replace_lost(can_start_change))
        .or_else(|| try_rule(|planner, placement| planner.add_missing(placement)))
        .or_else(|| try_rule(|planner, placement| planner.drop_extra(placement)))
        .or_else(|| try_rule(|planner, placement| planner.spread_zones(placement)))
        .or_else(balance_replicas)
        .or_else(|| planner.balance_leaders())
}

/// A replica to remove, one to add, or both.
#[derive(Clone, Copy)]
struct Move {
    from: Option<NodeId>,
    to: Option<NodeId>,
}

struct Planner<'p> {
    metadata: &'p ClusterMetadata,
    seen: &'p Seen,
    staying: BTreeSet<NodeId>,
    /// The active, responsive nodes.
    ready: BTreeSet<NodeId>,
    /// Number of data replicas on each node.
    counts: BTreeMap<NodeId, usize>,
}

impl<'p> Planner<'p> {
    fn new(metadata: &'p ClusterMetadata, seen: &'p Seen) -> Planner<'p> {
        let staying: BTreeSet<NodeId> = metadata.staying().collect();
        let ready = staying.iter().copied().filter(|node| seen.answering.contains_key(node)).collect();
        let mut counts: BTreeMap<NodeId, usize> = metadata.nodes.keys().map(|node| (*node, 0)).collect();
        let data_groups = &metadata.groups[..metadata.meta_group()];
        for node in data_groups.iter().flat_map(Placement::nodes) {
            *counts.entry(node).or_default() += 1;
        }
        Planner { metadata, seen, staying, ready, counts }
    }

    /// Iterates over the data groups, which excludes the meta group.
    fn groups(&self) -> impl Iterator<Item = (GroupId, &'p Placement)> + use<'p> {
        (0..self.metadata.meta_group()).map(GroupId::at).zip(&self.metadata.groups)
    }

    fn is_settled(&self, group: GroupId) -> bool {
        !self.seen.unsettled.contains(&group)
    }

    /// Returns whether every node in the group other than `leaving` is responsive.
    fn all_respond_except(&self, placement: &Placement, leaving: NodeId) -> bool {
        placement.nodes().all(|node| node == leaving || self.seen.answering.contains_key(&node))
    }

    /// Returns whether `node` shares its zone with another node in the group, ignoring `leaving`.
    fn shares_zone(&self, placement: &Placement, node: NodeId, leaving: Option<NodeId>) -> bool {
        let zone = |node| self.seen.answering.get(&node).map(|report| &report.zone).filter(|zone| !zone.is_empty());
        let mut others = placement.nodes().filter(|other| *other != node && Some(*other) != leaving);
        zone(node).is_some() && others.any(|other| zone(other) == zone(node))
    }

    /// Returns the best node for a new replica, optionally replacing the one on `leaving`.
    fn destination(&self, placement: &Placement, leaving: Option<NodeId>) -> Option<NodeId> {
        let bytes = |node| Some(self.seen.answering.get(&node)?.used_bytes / self.counts[&node] as u64);
        // A node that is adding or dropping replicas reports a size that does not match its count, so use the median.
        let mut sizes: Vec<u64> = placement.nodes().filter_map(bytes).collect();
        sizes.order();
        let needed = sizes.get(sizes.len().saturating_sub(1) / 2).map_or(0, |bytes| bytes.saturating_mul(2));
        let fits = |node: &NodeId| !placement.is_on(*node) && self.seen.answering[node].free_bytes >= needed;
        let rank = |node: &NodeId| (self.shares_zone(placement, *node, leaving), self.counts[node]);
        self.ready.iter().copied().filter(fits).min_by_key(rank)
    }

    /// Returns the target after a move. If the preferred leader loses its replica, the node that leads the fewest
    /// groups takes over.
    fn retarget(&self, group: GroupId, Move { from, to }: Move) -> Change {
        let placement = &self.metadata.groups[group.index()];
        let nodes: BTreeSet<NodeId> = placement.nodes().filter(|node| Some(*node) != from).chain(to).collect();
        let led_by = |node: NodeId| self.groups().filter(|(_, placement)| placement.home == node).count();
        let rank = |node: &NodeId| (*node != placement.home, !self.ready.contains(node), led_by(*node));
        Change::Wish { group, home: nodes.iter().copied().min_by_key(rank).expect("a group keeps a replica"), nodes }
    }

    fn release(&self) -> Option<Change> {
        let all = || (0..).map(GroupId::at).zip(&self.metadata.groups);
        let settled = all().find(|(group, placement)| self.is_settled(*group) && !placement.former.is_empty());
        let mut leaving = self.metadata.present().filter(|(_, member)| member.standing == NodeState::Draining);
        let empty = leaving.find(|(node, _)| all().all(|(_, placement)| placement.kept_by(*node).is_none()));
        let removal = empty.map(|(node, _)| Change::LetGo { node, now_ms: self.seen.now_ms });
        settled.map(|(group, _)| Change::Release(group)).or(removal)
    }

    fn meta_group(&self) -> Option<Change> {
        let group = GroupId::at(self.metadata.meta_group());
        let placement = &self.metadata.groups[group.index()];
        let is_empty = |node: &NodeId| self.groups().all(|(_, placement)| placement.kept_by(*node).is_none());
        let needs_metadata = |node: &NodeId| self.ready.contains(node) || self.metadata.has(*node) && !is_empty(node);
        let to = self.seen.answering.keys().copied().find(|node| !placement.is_on(*node) && needs_metadata(node));
        let is_spare = placement.replicas.len() + usize::from(to.is_some()) > NODES_MIN;
        if let Some(removed) = placement.nodes().find(|node| is_spare && !self.metadata.has(*node)) {
            return Some(self.retarget(group, Move { from: Some(removed), to }));
        }

        let can_remove = |node: &NodeId| is_spare && to.is_none() && !self.staying.contains(node) && is_empty(node);
        // The remaining nodes must form a responsive majority. An unresponsive node without replicas has no vote.
        let voter_count =
            placement.nodes().filter(|node| self.seen.answering.contains_key(node) || !is_empty(node)).count();
        let leaves_majority = |node: &NodeId| {
            let others = placement.nodes().filter(|other| other != node && self.seen.answering.contains_key(other));
            2 * others.count() >= voter_count.max(NODES_MIN)
        };
        let from = placement.nodes().filter(can_remove).find(leaves_majority);
        (self.is_settled(group) && from.or(to).is_some()).then(|| self.retarget(group, Move { from, to }))
    }

    /// Replaces a lost replica, even during another change, which may be waiting for that very replica.
    fn replace_lost(&self, can_start_change: bool) -> Option<Change> {
        let is_starting = |node: &NodeId| {
            self.seen.now_ms < self.metadata.nodes[node].since_ms.saturating_add(STARTUP_GRACE_PERIOD_MS)
        };
        if self.staying.difference(&self.ready).any(|node| self.counts[node] == 0 && is_starting(node)) {
            return None;
        }
        let mut groups = self.groups().filter(|(group, _)| can_start_change || !self.is_settled(*group));
        groups.find_map(|(group, placement)| {
            let is_lost = |node: &NodeId| !self.metadata.has(*node) || self.seen.lost.contains(node);
            let from = placement.nodes().find(is_lost);
            let is_extra = placement.replicas.len() > self.metadata.copies().max(1);
            let to = if is_extra { None } else { Some(self.destination(placement, Some(from?))?) };
            from.map(|_| self.retarget(group, Move { from, to }))
        })
    }

    fn add_missing(&self, placement: &Placement) -> Option<Move> {
        let staying = placement.nodes().filter(|node| self.staying.contains(node)).count();
        let leaves = |node: &NodeId| !self.staying.contains(node) && self.all_respond_except(placement, *node);
        let from = placement.nodes().find(leaves);
        let has_lost = placement.nodes().any(|node| !self.metadata.has(node));
        let to = self.destination(placement, from)?;

        let is_under_replicated = staying < self.metadata.copies();
        (is_under_replicated && !has_lost).then_some(Move { from, to: Some(to) })
    }

    fn drop_extra(&self, placement: &Placement) -> Option<Move> {
        let rank = |node: &NodeId| {
            let is_unresponsive = !self.seen.answering.contains_key(node);
            (!self.staying.contains(node), is_unresponsive, self.shares_zone(placement, *node, None), self.counts[node])
        };
        let from = placement.nodes().max_by_key(rank).filter(|node| self.all_respond_except(placement, *node))?;
        let remaining = placement.nodes().filter(|node| *node != from && self.staying.contains(node)).count();
        (remaining >= self.metadata.copies().max(1)).then_some(Move { from: Some(from), to: None })
    }

    fn spread_zones(&self, placement: &Placement) -> Option<Move> {
        let sharing = placement.nodes().filter(|node| self.shares_zone(placement, *node, None));
        let from =
            sharing.max_by_key(|node| self.counts[node]).filter(|node| self.all_respond_except(placement, *node));
        let to = self.destination(placement, Some(from?)).filter(|to| !self.shares_zone(placement, *to, from));
        to.map(|_| Move { from, to })
    }

    /// Moves a replica off the fullest node that can give one up, without reducing the group's zone count.
    fn balance_replicas(&self) -> Option<Change> {
        let settled = self.groups().filter(|(group, _)| self.is_settled(*group));
        let copies = settled.flat_map(|(group, placement)| placement.nodes().map(move |from| (group, placement, from)));
        let moves = copies.filter_map(|(group, placement, from)| {
            let to = self.destination(placement, Some(from)).filter(|to| self.counts[to] + 2 <= self.counts[&from])?;
            let keeps_zones = !self.shares_zone(placement, to, Some(from)) || self.shares_zone(placement, from, None);
            let may_move = keeps_zones && self.ready.contains(&from) && self.all_respond_except(placement, from);
            // Prefer groups whose leader keeps its replica, because they move without interruption.
            let rank = (Reverse(self.counts[&from]), self.counts[&to], placement.home == from);
            may_move.then_some((rank, group, from, to))
        });
        moves.min().map(|(_, group, from, to)| self.retarget(group, Move { from: Some(from), to: Some(to) }))
    }

    fn balance_leaders(&self) -> Option<Change> {
        // Leave out the meta group, because leading it adds negligible load.
        let groups = &self.metadata.groups[..self.metadata.meta_group()];
        let (group, home) = match self.metadata.leader_zone() {
            Some(zone) => {
                let is_in_zone = |node: NodeId| self.ready.contains(&node) && self.seen.answering[&node].zone == *zone;
                next_preferred_in_zone(groups, &self.ready, &is_in_zone)?
            }
            None => next_preferred(groups, &self.ready)?,
        };
        if !self.seen.unsettled.is_empty() {
            return None;
        }
        Some(Change::Wish { group, home, nodes: groups[group.index()].nodes().collect() })
    }
}

#[cfg(test)]
mod tests;

//! Random membership changes: nodes join, leave and fail permanently while a majority stays up.

use super::*;
use crate::raft::members::TargetMembership;
use crate::raft::stopped::StoppedLog;
use crate::raft::types::ReplicaId;
use crate::raft::wire::format::{Message, MessageKind, put_message};

/// Maximum number of target voters.
const NODES_MAX: usize = 5;

/// Membership change state for one run.
#[derive(Default)]
pub(super) struct Changes {
    /// The target voters of all groups.
    target: Vec<ReplicaId>,
    /// Indexes of the permanently failed nodes.
    dead: BTreeSet<usize>,
    count: usize,
}

impl Cluster {
    pub(super) fn with_changes(seed: u64, bug: Option<&'static str>) -> Cluster {
        let target = (1..=3).map(ReplicaId).collect();
        Cluster { changes: Some(Changes { target, ..Changes::default() }), ..Cluster::new(seed, bug) }
    }

    /// Returns the nodes in the target membership, or all nodes if the membership is fixed.
    pub(super) fn target_nodes(&self) -> impl Iterator<Item = &(Node, [Arc<Numbers>; GROUPS])> {
        let is_target = |node: &Node| {
            self.changes.as_ref().is_none_or(|changes| changes.target.contains(&node.replica(GroupId(1))))
        };
        self.nodes.iter().filter(move |(node, _)| is_target(node))
    }

    /// Returns whether the members of all groups match the target.
    pub(super) fn is_settled(&self) -> bool {
        let leads = |group| self.target_nodes().any(|(node, _)| node.settled(group));
        !self.has_changed() || (0..GROUPS).all(|index| leads(GroupId::at(index)))
    }

    /// Returns whether the membership has changed, after which a node that loses its disk must be replaced.
    pub(super) fn has_changed(&self) -> bool {
        self.changes.as_ref().is_some_and(|changes| changes.count > 0)
    }

    pub(super) fn is_dead(&self, node: NodeId) -> bool {
        self.changes.as_ref().is_some_and(|changes| changes.dead.contains(&(node.0 as usize - 1)))
    }

    /// Describes the state of all nodes.
    pub(super) fn describe(&self) -> String {
        let group = |node: &Node, group| {
            let lead = node.lead(group);
            let term = node.term(group);
            let at = node.progress(group);
            format!("{lead:?} {term} {at:?} {:?} {}", node.members(group), node.settled(group))
        };
        let node = |(node, _): &(Node, _)| {
            format!("\nnode {}: {}\n  {}", node.number(), group(node, GroupId(1)), group(node, GroupId(2)))
        };
        let target = self.changes.as_ref().map(|changes| (&changes.target, &changes.dead));
        format!(
            "{target:?}, {} in flight{}",
            self.wires.0.lock().len(),
            self.nodes.iter().map(node).collect::<String>()
        )
    }

    /// Sends the target to a node. This must be repeated after a restart, because targets are not persisted.
    pub(super) fn send_target(&self, at: usize) {
        if let Some(changes) = &self.changes
            && self.has_changed()
        {
            let node = &self.nodes[at].0;
            for index in 0..GROUPS {
                node.set_target(GroupId::at(index), TargetMembership::from(changes.target.clone()));
            }
        }
    }

    /// Occasionally changes the target, sometimes permanently killing the voter being replaced. Returns whether node
    /// `at` is alive.
    pub(super) fn change_members(&mut self, at: usize, is_healthy: bool) -> bool {
        let changes = self.changes.as_ref().unwrap();
        let is_alive = !self.is_dead(NodeId(at as u64 + 1));
        let is_bootstrapped = self.nodes.iter().take(3).all(|(node, _)| changes.count > 0 || !node.is_new());
        if is_healthy || !is_bootstrapped || self.dice.roll(400) > 0 || !self.is_settled() {
            return is_alive;
        }

        let mut target = self.changes.as_ref().unwrap().target.clone();
        let victim = self.dice.roll(target.len() as u64) as usize;
        let joins = target.len() < NODES_MAX && self.dice.roll(3) > 0;
        if joins {
            let number = self.join();
            target.push(ReplicaId(number));
        }

        if target.len() > 3 && self.dice.roll(3) > 0 {
            let removed = target.remove(victim);
            if joins && self.dice.roll(2) == 0 {
                // The replacement must get its data from the surviving nodes.
                self.changes.as_mut().unwrap().dead.insert(removed.node().0 as usize - 1);
            }
        }

        let changes = self.changes.as_mut().unwrap();
        changes.target = target;
        changes.count += 1;
        for at in 0..self.nodes.len() {
            self.send_target(at);
        }
        !self.is_dead(NodeId(at as u64 + 1))
    }

    /// Opens a node with an empty disk and returns its ID.
    fn join(&mut self) -> u64 {
        self.envs.push(TestEnv::default());
        self.disks.push(Default::default());
        self.faulty.push(false);
        let number = self.envs.len() as u64;
        self.nodes.push(self.open(number));
        number
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn members_change_and_nothing_is_lost() {
    let mut changes = 0;
    for seed in 0..12 {
        let mut cluster = Cluster::with_changes(seed, None);
        for _ in 0..STEPS {
            cluster.step(false);
        }
        changes += cluster.changes.as_ref().unwrap().count;
        cluster.run();
    }
    assert!(changes > 30, "{changes} changes");
}

/// Planted bugs that only membership changes expose.
pub(super) const BUGS: [&str; 1] = ["raft_learner_promoted_early"];

/// Returns a cluster whose third node has just dropped its replica of the first group.
fn with_dropped_replica(bug: Option<&'static str>) -> Cluster {
    let mut cluster = Cluster::with_changes(7, bug);
    for _ in 0..30_000 {
        cluster.step(true);
    }
    cluster.set_voters(&[ReplicaId(1), ReplicaId(2)]);
    let node = &cluster.nodes[2].0;
    node.renew(GroupId(1), ReplicaId::new(NodeId(3), 1));
    node.round(0).unwrap();
    assert!(node.members(GroupId(1)).is_empty() && node.progress(GroupId(1)) == (0, 0));
    cluster
}

impl Cluster {
    /// Runs until the first group has these voters.
    fn set_voters(&mut self, voters: &[ReplicaId]) {
        for (node, _) in &self.nodes {
            node.set_target(GroupId(1), voters.to_vec());
        }
        let is_settled = |cluster: &Cluster| cluster.nodes.iter().any(|(node, _)| node.settled(GroupId(1)));
        let steps = (0..100_000).find(|_| {
            self.step(true);
            is_settled(self)
        });
        assert!(steps.is_some(), "the members are not {voters:?}: {}", self.describe());
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn dropped_replica_rejoins_with_new_id() {
    let mut cluster = with_dropped_replica(None);
    let next = ReplicaId::new(NodeId(3), 1);
    cluster.lose_power(2);
    assert_eq!(cluster.nodes[2].0.replica(GroupId(1)), next);
    assert!(cluster.disks[2][0].lock().values().all(|data| data.numbers.is_empty()), "its data is gone");
    assert!(!cluster.nodes[2].0.is_new(), "others rely on its second group");
    cluster.set_voters(&[ReplicaId(1), ReplicaId(2), next]);
    cluster.lose_power(2);
    assert!(cluster.nodes[2].0.members(GroupId(1)).contains(next));
    cluster.isolated = Some(NodeId(1));
    let confirmed = |cluster: &Cluster| cluster.confirmed[0].lock().len();
    let before = confirmed(&cluster);
    for _ in 0..40_000 {
        cluster.step(true);
    }
    assert!(confirmed(&cluster) > before + 20, "the new replica completes the majority");
}

#[test]
fn a_stale_leader_cannot_reach_a_replacement_replica() {
    for (bug, survives) in [(None, true), (Some("raft_replica_number_reused"), false)] {
        let cluster = with_dropped_replica(bug);
        let late = Message { commit: 5, ..Message::new(MessageKind::Heartbeat, NodeId(1), NodeId(3), 99) };
        let node = &cluster.nodes[2].0;
        let mut bytes = Vec::new();
        put_message(&mut bytes, GroupId(1), &late);
        assert!(node.receive(&bytes));
        assert_eq!(node.round(0).is_ok(), survives, "a reused ID makes the replica detect lost entries");
    }
}

#[test]
fn tombstone_is_durable_before_data_is_dropped() {
    for (bug, count) in [(None, 1), (Some("raft_tombstone_not_synced"), 0)] {
        let cluster = with_dropped_replica(bug);
        let log = StoppedLog::open(&cluster.envs[2].fork_durable(), Path::new("raft")).unwrap();
        let recorded = log.groups()[0].generation();
        assert_eq!(cluster.disks[2][0].lock().keys().filter(|generation| **generation == recorded).count(), count);
    }
}

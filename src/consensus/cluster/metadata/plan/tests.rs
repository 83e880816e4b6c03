//! Planner tests with fixed and random metadata.

use super::super::tests::{candidate, members};
use super::super::{COPIES, LEADER_ZONE};
use super::*;
use proptest::prelude::*;

const GROUPS: usize = 32;

#[derive(Clone, Debug)]
enum Event {
    Join,
    Replace(u64),
    Forget(u64),
    Die(u64),
    /// The node has been dead long enough for its replicas to be rebuilt elsewhere.
    Lose(u64),
    Revive(u64),
    Copies(usize),
    /// Runs this many planner steps before letting the groups settle.
    Steps(usize),
}

fn event() -> impl Strategy<Value = Event> {
    let node = || 1u64..12;
    prop_oneof![
        4 => Just(Event::Join),
        1 => node().prop_map(Event::Replace),
        1 => node().prop_map(Event::Forget),
        1 => node().prop_map(Event::Die),
        1 => node().prop_map(Event::Lose),
        1 => node().prop_map(Event::Revive),
        1 => (3usize..7).prop_map(Event::Copies),
        4 => (1usize..40).prop_map(Event::Steps),
    ]
}

/// Cluster metadata with the nodes' reports.
struct World {
    metadata: ClusterMetadata,
    seen: Seen,
    /// Number of zones, assigned round-robin. 0 disables zones.
    zones: u64,
}

impl World {
    fn new(nodes: u64, zones: u64) -> World {
        let mut world =
            World { metadata: ClusterMetadata::bootstrap(4, 9, members(nodes), GROUPS), seen: Seen::default(), zones };
        for node in 1..=nodes {
            world.revive(NodeId(node));
        }
        world
    }

    fn revive(&mut self, node: NodeId) {
        let zone = node.0.checked_rem(self.zones).map(|zone| format!("zone {zone}")).unwrap_or_default();
        self.seen.answering.insert(node, NodeReport { zone, used_bytes: 3200, free_bytes: 1 << 30 });
        self.seen.lost.remove(&node);
    }

    /// Applies the next planned change. Returns false if there is none.
    fn step(&mut self) -> bool {
        let Some(change) = plan(&self.metadata, &self.seen) else { return false };
        match &change {
            Change::Wish { group, nodes, .. } => self.check_target(*group, nodes),
            Change::Release(group) => assert!(!self.seen.unsettled.contains(group), "they may still vote"),
            Change::LetGo { .. } => {}
        }
        self.metadata.change(&change);
        true
    }

    fn check_target(&mut self, group: GroupId, nodes: &BTreeSet<NodeId>) {
        let before: BTreeSet<NodeId> = self.metadata.groups[group.index()].nodes().collect();
        let is_responsive = |node: &NodeId| self.seen.answering.contains_key(node);
        assert!(
            nodes.len() >= NODES_MIN && nodes.difference(&before).all(is_responsive),
            "{before:?} becomes {nodes:?}"
        );
        for dropped in before.difference(nodes).filter(|node| is_responsive(node) && self.metadata.has(**node)) {
            assert!(!self.seen.unsettled.contains(&group), "one change at a time");
            if group.index() == GROUPS {
                let is_empty = self.metadata.groups[..GROUPS].iter().all(|other| other.kept_by(*dropped).is_none());
                assert!(is_empty, "a node needs the metadata until it is drained");
                assert!(
                    2 * nodes.iter().filter(|node| is_responsive(node)).count() > nodes.len(),
                    "{nodes:?} has no majority"
                );
            } else {
                assert!(nodes.iter().all(is_responsive), "{before:?} becomes {nodes:?}");
            }
        }

        if before != *nodes {
            self.seen.unsettled.insert(group);
        }
    }

    fn join(&mut self, address: &str) {
        let token = self.metadata.nodes.len() as u64 + 1;
        let answering = &self.seen.answering;
        if let Ok(node) = self.metadata.join(candidate(address, token), 5, |node| !answering.contains_key(&node)) {
            self.revive(node);
        }
    }

    fn play(&mut self, event: Event) {
        match event {
            Event::Join => self.join(&format!("new{}:1", self.metadata.nodes.len())),
            Event::Replace(node) => {
                if let Some(address) = self.metadata.nodes.get(&NodeId(node)).map(|member| member.address.clone()) {
                    self.join(&address);
                }
            }
            Event::Forget(node) => {
                let is_dead = !self.seen.answering.contains_key(&NodeId(node));
                let _ = self.metadata.forget(NodeId(node), 5, is_dead);
            }
            Event::Die(node) => {
                self.seen.answering.remove(&NodeId(node));
            }
            Event::Lose(node) => {
                self.play(Event::Die(node));
                self.seen.lost.insert(NodeId(node));
            }
            Event::Revive(node) => self.revive(NodeId(node)),
            Event::Copies(copies) => self.metadata.set(COPIES, Some(&copies.to_string())),
            Event::Steps(steps) => {
                for _ in 0..steps {
                    if !self.step() {
                        break;
                    }
                }
                self.settle();
            }
        }
    }

    /// Lets the groups reach their targets. A responsive node accepts a new replica only once it has the metadata.
    fn settle(&mut self) {
        let groups = &self.metadata.groups;
        let answering = &self.seen.answering;
        let lacks_metadata =
            |node| answering.contains_key(&node) && !groups[GROUPS].is_on(node) && self.metadata.has(node);
        self.seen.unsettled.retain(|group| groups[group.index()].nodes().any(lacks_metadata));
    }

    /// Runs the planner until it has no more changes.
    fn finish(&mut self) {
        for _ in 0..GROUPS * 40 {
            self.settle();
            if !self.step() {
                return;
            }
        }
        panic!("the planner did not converge: {:?}", self.metadata);
    }

    fn count(&self, holds: impl Fn(&Placement) -> bool) -> usize {
        self.metadata.groups[..GROUPS].iter().filter(|placement| holds(placement)).count()
    }

    fn replicas_on(&self, node: u64) -> usize {
        self.count(|placement| placement.kept_by(NodeId(node)).is_some())
    }

    fn check(&self) {
        let metadata = &self.metadata;
        let staying = self.metadata.staying().collect::<BTreeSet<NodeId>>();
        assert_eq!(metadata.present().count(), staying.len(), "leaving nodes are gone");
        assert!(metadata.groups[GROUPS].nodes().eq(staying.iter().copied()));
        let zones_of = |nodes: &mut dyn Iterator<Item = NodeId>| {
            nodes.map(|node| node.0.checked_rem(self.zones).unwrap_or(node.0)).collect::<BTreeSet<_>>().len()
        };
        let zones = zones_of(&mut staying.iter().copied()).min(metadata.copies());
        for placement in &metadata.groups[..GROUPS] {
            assert!(placement.former.is_empty() && placement.nodes().all(|node| staying.contains(&node)));
            assert_eq!((placement.replicas.len(), zones_of(&mut placement.nodes())), (metadata.copies(), zones));
        }

        let spread = |count: &dyn Fn(NodeId) -> usize| {
            let counts: Vec<usize> = staying.iter().copied().map(count).collect();
            assert!(self.zones > 0 || counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1, "{counts:?}");
        };
        spread(&|node| self.replicas_on(node.0));
        spread(&|node| self.count(|placement| placement.home == node));
    }
}

#[test]
fn adding_a_node_rebalances_replicas_and_leaders() {
    let mut world = World::new(3, 0);
    assert_eq!(plan(&world.metadata, &world.seen), None, "three nodes start out balanced");
    world.play(Event::Join);
    assert!((0..knobs::CONCURRENT_CHANGES_MAX.get()).all(|_| world.step()) && !world.step(), "a few groups at a time");
    world.finish();
    world.check();
    assert_eq!([1, 2, 3, 4].map(|node| world.replicas_on(node)), [24; 4]);
    assert_eq!(world.metadata.count_max, 24, "no unnecessary replicas were created");
}

#[test]
fn replication_factor_defaults_to_initial_node_count() {
    let mut world = World::new(5, 0);
    assert_eq!((plan(&world.metadata, &world.seen), world.metadata.copies()), (None, 5));
    world.play(Event::Copies(3));
    world.finish();
    world.check();
    assert_eq!(world.metadata.count_max, 0, "replicas were only dropped");
}

#[test]
fn a_dead_node_is_replaced_in_one_step() {
    let mut world = World::new(3, 0);
    world.play(Event::Lose(2));
    assert_eq!(plan(&world.metadata, &world.seen), None, "it may come back, and no other node can host its replicas");
    world.play(Event::Replace(2));
    while let Some(Change::Wish { nodes, .. }) = plan(&world.metadata, &world.seen) {
        assert_eq!(nodes, [1, 3, 4].map(NodeId).into());
        world.step();
    }
    world.finish();
    world.check();
}

#[test]
fn waits_for_replacement_node_before_rebuilding() {
    let mut world = World::new(3, 0);
    world.play(Event::Join);
    world.finish();
    for event in [Event::Die(2), Event::Replace(2), Event::Die(5)] {
        world.play(event);
    }
    world.finish();
    assert_eq!(world.replicas_on(2), 24, "its replacement is about to start");
    world.play(Event::Revive(5));
    world.finish();
    world.check();
    assert_eq!(world.metadata.count_max, 24 + 24);
}

#[test]
fn replicas_on_an_unresponsive_node_are_rebuilt_after_a_delay() {
    let mut world = World::new(3, 0);
    world.play(Event::Join);
    world.finish();
    world.play(Event::Die(2));
    world.finish();
    assert_eq!(world.replicas_on(2), 24);
    world.play(Event::Lose(2));
    world.finish();
    assert_eq!([1, 2, 3, 4].map(|node| world.replicas_on(node)), [32, 0, 32, 32]);
}

#[test]
fn move_is_reverted_if_destination_dies() {
    let mut world = World::new(3, 0);
    let before = world.metadata.groups.clone();
    world.play(Event::Join);
    while world.step() {}
    world.play(Event::Die(4));
    world.play(Event::Forget(4));
    while world.step() {}
    let replicas = |groups: &[Placement]| groups.iter().map(|placement| placement.replicas.clone()).collect::<Vec<_>>();
    assert_eq!(replicas(&world.metadata.groups), replicas(&before), "no group has to settle first");
}

#[test]
fn node_can_be_removed_before_it_has_metadata() {
    let mut world = World::new(3, 0);
    world.seen.unsettled.insert(GroupId::at(GROUPS));
    world.play(Event::Join);
    while world.step() {}
    assert!(world.replicas_on(4) > 0 && !world.metadata.groups[GROUPS].is_on(NodeId(4)));
    world.play(Event::Forget(4));
    world.finish();
    world.check();
}

/// Creates seven nodes with a replication factor of three, and starts draining the first four simultaneously.
fn shrinking_to_three() -> World {
    let mut world = World::new(7, 0);
    world.play(Event::Copies(3));
    for node in 1..=4 {
        world.play(Event::Forget(node));
    }
    world
}

#[test]
fn most_nodes_can_leave_at_once() {
    let mut world = shrinking_to_three();
    world.finish();
    world.check();
}

#[test]
fn a_draining_node_stays_while_the_meta_group_needs_its_vote() {
    let mut world = shrinking_to_three();
    world.seen.unsettled.insert(GroupId::at(GROUPS));
    while world.step() {
        world.seen.unsettled.retain(|group| group.index() == GROUPS);
    }
    for node in 5..=7 {
        world.play(Event::Die(node));
    }
    world.finish();
    assert_eq!(world.metadata.present().count(), 7);
}

#[test]
fn full_node_gets_no_replicas() {
    let mut world = World::new(3, 0);
    world.play(Event::Join);
    // Each of the 32 groups has 100 bytes.
    world.seen.answering.get_mut(&NodeId(4)).unwrap().free_bytes = 199;
    world.finish();
    assert_eq!(world.replicas_on(4), 0);
    world.seen.answering.get_mut(&NodeId(4)).unwrap().free_bytes = 300;
    world.finish();
    world.check();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(aidb_engine::base::test_scale::scaled(24, 400) as u32))]

    #[test]
    #[ignore = "long: run with --ignored"]
    fn planner_converges_from_any_metadata(
        nodes in 3u64..8,
        zones in prop_oneof![Just(0), 1u64..5],
        events in proptest::collection::vec(event(), 0..40),
    ) {
        let mut world = World::new(nodes, zones);
        for event in events {
            world.play(event);
        }
        for node in world.metadata.nodes.clone().into_keys() {
            world.revive(node);
        }
        world.finish();
        world.check();
    }
}

#[test]
fn leaders_move_to_their_zone_and_back() {
    let mut world = World::new(6, 3);
    let mut led_by_zone_one = |zone: &str| {
        world.metadata.set(LEADER_ZONE, Some(zone));
        world.finish();
        [1, 4].map(|node| world.count(|placement| placement.home == NodeId(node)))
    };
    assert_eq!(led_by_zone_one("zone 1"), [16, 16]);
    assert_eq!(led_by_zone_one("zone 2"), [0, 0]);
    for zone in ["unknown", ""] {
        assert!(led_by_zone_one(zone).iter().all(|count| (5..=6).contains(count)));
    }
}

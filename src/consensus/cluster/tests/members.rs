//! In-process tests for joining, replacing a dead node and starting an additional group.

use super::*;
use crate::raft::ReplicaId;
use parking_lot::Mutex;
use tempfile::TempDir;

type Nodes = BTreeMap<NodeId, Arc<Node>>;

/// An in-process network that delivers messages to all running nodes.
#[derive(Clone, Default)]
struct DynamicNet(Arc<Mutex<Nodes>>);

impl Net for DynamicNet {
    fn send(&self, to: NodeId, message: Bytes) {
        let node = self.0.lock().get(&to).cloned();
        assert!(node.is_none_or(|node| node.receive(&message)), "node {to} refuses a message");
    }
}

const GROUPS: usize = 2;

/// Starts a node in `dir`. `initial` is the initial cluster size (0 when joining), and `later` is the number of
/// deferred groups.
fn start(net: &DynamicNet, dir: &TempDir, number: u64, initial: u64, later: usize) -> TestNode {
    let member = NodeConfig { nodes: initial, ..member(number) };
    let options = Options::default();
    let net = Arc::new(net.clone());
    let node =
        Node::open(Env::current(), dir.path(), options, (GROUPS, later), member, net.clone(), need_of_key).unwrap();
    let open = |group| Arc::new(Databases::open(node.store(group).clone(), 1).unwrap());
    let databases: Vec<_> = (0..node.groups()).map(open).collect();
    let node = Arc::new(node);
    net.0.lock().insert(NodeId(number), node.clone());
    node.start(reloads(&databases), Arc::new(|| ())).unwrap();
    (node, databases[1].clone())
}

fn stop(net: &DynamicNet, node: &TestNode) {
    net.0.lock().retain(|_, running| !Arc::ptr_eq(running, &node.0));
    node.0.close().unwrap();
    assert!(node.0.failure().is_none(), "{:?}", node.0.failure());
}

fn count(nodes: &[TestNode]) -> u64 {
    execute_on_leader(nodes, "incr count")[1..].trim_end().parse().unwrap()
}

/// Sets every group's target membership and waits until it is reached.
fn change(nodes: &[TestNode], target: &[u64]) {
    let target: Vec<ReplicaId> = target.iter().copied().map(ReplicaId).collect();
    for (node, _) in nodes {
        for group in 0..GROUPS {
            node.set_target(group, target.clone());
        }
    }
    while !(0..GROUPS).all(|group| nodes.iter().any(|(node, _)| node.settled(group))) {
        Env::current().sleep(Duration::from_millis(5));
    }
}

#[test]
fn a_dead_node_is_replaced_while_a_majority_serves() {
    let dirs = [(); 5].map(|()| tempfile::tempdir().unwrap());
    let net = DynamicNet::default();
    let mut nodes: Vec<TestNode> = (1..=3).map(|number| start(&net, &dirs[number as usize], number, 3, 0)).collect();
    let last = (0..50).fold(0, |last, _| count(&nodes).max(last + 1));
    stop(&net, &nodes.remove(2));
    nodes.push(start(&net, &dirs[4], 4, 0, 0));
    assert!(nodes[2].0.members(0).is_empty() && nodes[2].0.is_new());
    change(&nodes, &[1, 2, 4]);
    assert!(!nodes[2].0.is_new());

    // The replacement has the data, so the cluster can lose another node.
    stop(&net, &nodes.remove(0));
    let now = count(&nodes);
    assert!(now > last, "{now} after {last}");

    // The membership survives a restart.
    stop(&net, &nodes.remove(1));
    nodes.push(start(&net, &dirs[4], 4, 0, 0));
    assert!(count(&nodes) > now);
    let voters: Vec<u64> = nodes[1].0.members(1).voters().map(|replica| replica.0).collect();
    assert_eq!(voters, [1, 2, 4]);
    for node in &nodes {
        stop(&net, node);
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn deferred_group_starts_on_request() {
    let dirs = [(); 4].map(|()| tempfile::tempdir().unwrap());
    let net = DynamicNet::default();
    let all = |later| -> Vec<TestNode> {
        (1..=3).map(|number| start(&net, &dirs[number as usize], number, 3, later)).collect()
    };
    let nodes = all(0);
    let last = count(&nodes);
    for node in &nodes {
        stop(&net, node);
    }

    // A downgrade remains possible as long as the deferred group has not started.
    for later in [1, 0, 1] {
        let nodes = all(later);
        assert!(count(&nodes) > last && (later == 0 || !nodes[0].0.has_begun(GROUPS)));
        for node in &nodes {
            stop(&net, node);
        }
    }

    let nodes = all(1);
    for (node, _) in &nodes {
        node.begin(GROUPS);
    }

    while !nodes.iter().any(|(node, _)| node.lead(GROUPS).is_some()) {
        Env::current().sleep(Duration::from_millis(5));
    }
    for node in &nodes {
        stop(&net, node);
    }

    let nodes = all(1);
    assert!(nodes.iter().all(|(node, _)| node.has_begun(GROUPS)) && count(&nodes) > last);
    for node in &nodes {
        stop(&net, node);
    }
    let before = Node::open(
        Env::current(),
        dirs[1].path(),
        Options::default(),
        (GROUPS, 0),
        member(1),
        Arc::new(net),
        need_of_key,
    );
    assert!(before.unwrap_err().to_string().contains("group 3, but there are only 2"));
}

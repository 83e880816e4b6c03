//! Tests a leader's store against a model map, and leader failover among three in-process nodes.

use super::cut::{CutId, MARK_TIME};
use super::replica::ReplicaStore;
use super::{Bootstrap, Node, format};
use crate::raft::Members;
use crate::raft::{Confirmation, Entry, EntryId, Generation, LeaderTerm, NodeConfig, StateMachine};
use ::bytes::Bytes;
use aidb_engine::base::test_scale::scaled;
use aidb_engine::base::{Error, ErrorKind};
use aidb_engine::lsm::{DB, Options, WriteBatch};
use aidb_engine::store::Store;
use aidb_env::testing::plant;
use aidb_env::{Env, JoinHandle, Net, NodeId};
use aidb_redis::command::db::{Context, Databases, Executed, Plan};
use aidb_redis::command::registry::Registry;
use aidb_redis::command::{COMMANDS, CommandFn, need_of_key};
use aidb_redis::resp::{Encoder, Protocol};
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::{Arc, LazyLock, OnceLock, mpsc};
use std::time::Duration;

mod members;

static REGISTRY: LazyLock<Registry<CommandFn>> = LazyLock::new(|| Registry::new(COMMANDS));

#[derive(Clone, Debug)]
enum Op {
    Put(Vec<u8>, u8),
    Delete(Vec<u8>),
    DeleteRange(Vec<u8>, Option<Vec<u8>>),
    /// Proposes the staged writes as one entry.
    Propose,
    /// Commits and applies the oldest entry.
    Apply,
    Walk(Vec<u8>, Vec<u8>, Option<Vec<u8>>),
}

/// Generates database keys, avoiding the reserved 0 prefix.
fn key() -> impl Strategy<Value = Vec<u8>> {
    vec(1u8..5, 1..3)
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        6 => (key(), any::<u8>()).prop_map(|(key, value)| Op::Put(key, value)),
        2 => key().prop_map(Op::Delete),
        1 => (key(), proptest::option::of(key())).prop_map(|(from, to)| Op::DeleteRange(from, to)),
        2 => Just(Op::Propose),
        2 => Just(Op::Apply),
        4 => (key(), key(), proptest::option::of(key())).prop_map(|(from, to, seek)| Op::Walk(from, to, seek)),
    ]
}

fn reloads(databases: &[Arc<Databases>]) -> Vec<super::node::Reload> {
    let reload = |databases: Arc<Databases>| Arc::new(move |_, switch: &dyn Fn()| databases.reopen(switch)) as _;
    databases.iter().cloned().map(reload).collect()
}

fn store(dir: &Path) -> Arc<ReplicaStore> {
    let engine = DB::open_in(Env::current(), dir, Options::default()).unwrap();
    ReplicaStore::all(&engine, 1, 0, 3, need_of_key).remove(0)
}

fn collect_scan(
    store: &dyn Store,
    from: &[u8],
    to: &[u8],
    seek: Option<&[u8]>,
    backward: bool,
) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut walk = store.walk(from, to, backward).unwrap();
    let mut found = Vec::new();
    if let Some(seek) = seek {
        walk.seek(seek).unwrap();
    }
    while let Some(key) = walk.key() {
        found.push((key.to_vec(), walk.value().unwrap().to_vec()));
        walk.next().unwrap();
    }
    found
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scaled(16, 64) as u32))]

    /// A leader sees all its writes, whether they have committed or not.
    #[test]
    fn leader_reads_match_a_model_map(ops in vec(op(), 1..80)) {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path());
        let lead = LeaderTerm(2);
        let mut index = 1;
        store.begin(Some(lead));
        let mut model = BTreeMap::<Vec<u8>, Vec<u8>>::new();
        let mut proposed = VecDeque::new();
        for op in ops {
            let mut writes = WriteBatch::new();
            match op {
                Op::Put(key, value) => {
                    writes.put(&key, [value]);
                    model.insert(key, vec![value]);
                }
                Op::Delete(key) => {
                    writes.delete(&key);
                    model.remove(&key);
                }
                Op::DeleteRange(from, Some(to)) => {
                    writes.delete_range(&from[..]..&to[..]);
                    model.retain(|key, _| *key < from || *key >= to);
                }
                Op::DeleteRange(from, None) => {
                    writes.delete_range(&from[..]..);
                    model.retain(|key, _| *key < from);
                }
                Op::Propose => proposed.extend(store.staged(lead)),
                Op::Apply => {
                    if let Some(data) = proposed.pop_front() {
                        index += 1;
                        let entry = Entry { mark: EntryId { index, term: 2 }, data: Bytes::from(data) };
                        store.apply(&[entry], &Members::initial(3)).unwrap();
                        prop_assert_eq!(store.applied(Generation::FIRST).unwrap().index, index);
                    }
                }
                Op::Walk(from, to, seek) => {
                    let seek = seek.map(|seek| seek.clamp(from.clone(), to.clone().max(from.clone())));
                    let range = model.iter().filter(|(key, _)| **key >= from && **key < to);
                    let range: Vec<_> = range.map(|(key, value)| (key.clone(), value.clone())).collect();
                    let after = |key: &[u8]| seek.as_deref().is_none_or(|seek| key >= seek);
                    let up: Vec<_> = range.iter().filter(|(key, _)| after(key)).cloned().collect();
                    prop_assert_eq!(collect_scan(&*store,&from, &to, seek.as_deref(), false), up);
                    let before = |key: &[u8]| seek.as_deref().is_none_or(|seek| key <= seek);
                    let down: Vec<_> = range.iter().rev().filter(|(key, _)| before(key)).cloned().collect();
                    prop_assert_eq!(collect_scan(&*store,&from, &to, seek.as_deref(), true), down);
                }
            }
            if !writes.is_empty() {
                store.write(&mut writes).unwrap();
            }
            for key in (1..5u8).flat_map(|a| (0..5u8).map(move |b| if b == 0 { vec![a] } else { vec![a, b] })) {
                prop_assert_eq!(store.get(&key).unwrap().map(Vec::from), model.get(&key).cloned());
            }
        }
    }
}

#[test]
fn a_deposed_leader_cannot_read_or_write() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path());
    let put = |key: &str| {
        let mut writes = WriteBatch::new();
        writes.put(key, "v");
        store.write(&mut writes).map(drop)
    };
    assert_eq!(*put("early").unwrap_err().kind(), ErrorKind::NotLeader, "a follower refuses writes");
    Databases::open(store.clone(), 1).unwrap();
    store.begin(Some(LeaderTerm(2)));
    put("a").unwrap();
    store.lost(LeaderTerm(2));
    assert!(put("b").is_err() && store.get(b"a").is_err() && store.walk(b"a", b"b", false).is_err());
    assert_eq!(store.staged(LeaderTerm(2)), None);

    // Leadership is lost before the databases are opened for that term.
    store.lost(LeaderTerm(3));
    store.begin(Some(LeaderTerm(3)));
    assert!(put("b").is_err());
    store.begin(Some(LeaderTerm(4)));
    assert!(store.get(b"a").unwrap().is_none());
}

#[test]
fn batch_size_limit_is_enforced() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path());
    store.begin(Some(LeaderTerm(2)));
    let put = |bytes: usize| {
        let mut writes = WriteBatch::new();
        writes.put("key", vec![1; bytes]);
        store.write(&mut writes).map(drop)
    };
    put(10 << 20).unwrap();
    put(100 << 20).unwrap();
    let refused = put(121 << 20).unwrap_err();
    assert_eq!(*refused.kind(), ErrorKind::InvalidArgument, "must not be a storage error: {refused}");
    let entries: Vec<usize> = std::iter::from_fn(|| store.staged(LeaderTerm(2))).map(|data| data.len() >> 20).collect();
    assert_eq!(entries, [10, 100], "each fits a message");
}

#[test]
fn full_nodes_accept_only_writes_that_free_space() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path());
    store.begin(Some(LeaderTerm(2)));
    let write = |change: &dyn Fn(&mut WriteBatch)| {
        let mut writes = WriteBatch::new();
        change(&mut writes);
        store.write(&mut writes).map(drop)
    };
    let full = std::io::Error::from(std::io::ErrorKind::StorageFull);
    store.has_room(Err(Error::io("write", dir.path(), full)));
    assert_eq!(*write(&|writes| writes.put("a", "1")).unwrap_err().kind(), ErrorKind::NoSpace);
    write(&|writes| writes.delete_range("a".."b")).unwrap();
    store.has_room(Ok(()));
    write(&|writes| writes.put("a", "1")).unwrap();
}

#[derive(Clone, Default)]
struct InProcessNet(Arc<OnceLock<Vec<Arc<Node>>>>);

impl Net for InProcessNet {
    fn send(&self, to: NodeId, message: Bytes) {
        if let Some(nodes) = self.0.get() {
            nodes[to.0 as usize - 1].receive(&message);
        }
    }
}

/// A node, and the databases of its second group.
type TestNode = (Arc<Node>, Arc<Databases>);

/// Executes a request at the leader, and returns the reply once it is confirmed. Returns `None` if the node lost its
/// leadership.
fn execute((node, databases): &TestNode, request: &str) -> Option<String> {
    let lead = node.lead(1)?;
    let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
    let command = REGISTRY.get(args[0]).unwrap().called(&args).unwrap();
    let mut plan = Plan::new();
    let mut out = Encoder::new(Protocol::Resp2);
    plan.add(command, &args);
    let mut batch = databases.begin(&mut plan, Context { now_ms: 1, seed: 1 });
    assert_eq!(batch.execute(0, command.run, command, &args, &mut out), Executed::Done);
    batch.commit().ok()?;
    let (sender, outcome) = mpsc::channel();
    node.ask(1, lead, Box::new(move |outcome| sender.send(outcome).unwrap()));
    (outcome.recv().unwrap() == Confirmation::Reached).then(|| String::from_utf8_lossy(out.bytes()).into_owned())
}

fn execute_on_leader(nodes: &[TestNode], request: &str) -> String {
    loop {
        match nodes.iter().find_map(|node| execute(node, request)) {
            Some(reply) => return reply,
            None => Env::current().sleep(Duration::from_millis(5)),
        }
    }
}

fn member(number: u64) -> NodeConfig {
    NodeConfig { number: NodeId(number), nodes: 3, lanes: 2, log_bytes: 1 << 30 }
}

fn serve(dir: &Path, number: u64, net: &InProcessNet) -> TestNode {
    let node =
        Node::open(Env::current(), dir, Options::default(), (3, 0), member(number), Arc::new(net.clone()), need_of_key)
            .unwrap();
    let open = |group| Arc::new(Databases::open(node.store(group).clone(), 1).unwrap());
    let databases: Vec<_> = (0..node.groups()).map(open).collect();
    let node = Arc::new(node);
    node.start(reloads(&databases), Arc::new(|| ())).unwrap();
    (node, databases[1].clone())
}

#[test]
fn failover_keeps_all_confirmed_writes() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let net = InProcessNet::default();
    let open = |number: u64| serve(dirs[number as usize - 1].path(), number, &net);
    let mut nodes = vec![open(1), open(2), open(3)];
    net.0.set(nodes.iter().map(|(node, _)| node.clone()).collect()).unwrap();
    let count = |nodes: &[TestNode]| -> u64 { execute_on_leader(nodes, "incr count")[1..].trim_end().parse().unwrap() };

    // A retried command may have taken effect twice.
    let last = (0..100).fold(0, |last, _| count(&nodes).max(last + 1));
    let leader = nodes.iter().position(|(node, _)| node.lead(1).is_some()).unwrap();
    let (old_leader, _) = nodes.remove(leader);
    old_leader.close().unwrap();
    assert!(count(&nodes) > last);
    assert_eq!(execute_on_leader(&nodes, "dbsize"), ":1\r\n");
    let (_, databases) = nodes.iter().find(|(node, _)| node.lead(1).is_some()).unwrap();
    assert_eq!(databases.check().unwrap(), Vec::<String>::new());
    for (node, _) in &nodes {
        node.close().unwrap();
    }
    assert!(nodes.iter().all(|(node, _)| node.failure().is_none()));
}

/// Seeds node `number` with `keys` keys in the second group.
fn seed_node(dir: &Path, number: u64, keys: usize) {
    let bootstrap = Bootstrap::begin(Env::current(), dir, Options::default(), 3).unwrap();
    let databases: Vec<Databases> = (0..3).map(|group| Databases::open(bootstrap.store(group), 1).unwrap()).collect();
    let set = REGISTRY.get(b"set").unwrap();
    let mut plan = Plan::new();
    let mut out = Encoder::new(Protocol::Resp2);

    for key in 0..keys {
        let value = key.to_string();
        let key = format!("key{key}");
        let args: [&[u8]; 3] = [b"set", key.as_bytes(), value.as_bytes()];
        let command = set.called(&args).unwrap();
        plan.clear();
        plan.add(command, &args);
        let mut batch = databases[1].begin(&mut plan, Context { now_ms: 1, seed: 1 });
        assert_eq!(batch.execute(0, command.run, command, &args, &mut out), Executed::Done);
        batch.commit().unwrap();
    }
    bootstrap.finish(member(number)).unwrap();
}

#[test]
fn bootstraps_from_one_seeded_node() {
    const KEYS: usize = 1000;
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    seed_node(dirs[1].path(), 2, KEYS);
    let net = InProcessNet::default();
    let open = |number: u64| serve(dirs[number as usize - 1].path(), number, &net);
    let mut nodes = vec![open(1), open(2), open(3)];
    net.0.set(nodes.iter().map(|(node, _)| node.clone()).collect()).unwrap();
    assert_eq!(execute_on_leader(&nodes, "dbsize"), format!(":{KEYS}\r\n"));
    execute_on_leader(&nodes, "set later 1");

    // A majority had the data before the write was confirmed.
    let (first, _) = nodes.remove(1);
    first.close().unwrap();
    assert_eq!(execute_on_leader(&nodes, "dbsize"), format!(":{}\r\n", KEYS + 1));
    assert_eq!(execute_on_leader(&nodes, "get key999"), "$3\r\n999\r\n");
    for (node, _) in &nodes {
        node.close().unwrap();
    }
    assert!(nodes.iter().all(|(node, _)| node.failure().is_none()));
}

#[test]
fn only_one_node_may_have_seed_data() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    seed_node(dirs[0].path(), 1, 1);
    seed_node(dirs[1].path(), 2, 2);
    let net = InProcessNet::default();
    let nodes: Vec<TestNode> = (1..4).map(|number| serve(dirs[number as usize - 1].path(), number, &net)).collect();
    net.0.set(nodes.iter().map(|(node, _)| node.clone()).collect()).unwrap();
    let failure = loop {
        match nodes.iter().find_map(|(node, _)| node.failure()) {
            Some(failure) => break failure.to_string(),
            None => Env::current().sleep(Duration::from_millis(5)),
        }
    };
    assert!(failure.contains("only one node may be seeded"), "{failure}");
    assert!(nodes.iter().all(|(node, _)| node.lead(1).is_none()), "nothing is lost");
    for (node, _) in &nodes {
        node.close().unwrap();
    }
}

/// Returns whether a cut's snapshot contains exactly the entries before its marker. A duplicate marker must be ignored.
fn cut_splits_batch(bug: &'static str) -> bool {
    const ID: CutId = [7; 16];
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path());
    store.switch_to(Generation::FIRST).unwrap();
    store.cuts.want(ID);
    let put = |key: &[u8]| {
        let mut data = format::begin_entry();
        format::put_write(&mut data, format::Write::Put(key, b"v"));
        data
    };
    let entries = [put(b"before"), format::encode_cut(&ID), put(b"behind"), format::encode_cut(&ID)];
    let entry = |(index, data): (u64, Vec<u8>)| Entry { mark: EntryId { index, term: 2 }, data: data.into() };
    let entries: Vec<Entry> = (2..).zip(entries).map(entry).collect();
    plant(bug);
    store.apply(&entries, &Members::initial(3)).unwrap();
    plant("");

    // The caller retries entries after a disk-full error.
    store.apply(&entries, &Members::initial(3)).unwrap();
    assert_eq!(store.applied(Generation::FIRST).unwrap().index, 5);
    let snapshot = store.cuts.take(ID, 0).unwrap();
    snapshot.get(b"before").unwrap().is_some() && snapshot.get(b"behind").unwrap().is_none()
}

#[test]
fn cut_excludes_later_entries_in_batch() {
    assert!(cut_splits_batch(""));
    assert!(!cut_splits_batch("cluster_moment_in_batch"));
}

/// Writes a key on the group's leader and waits until the reply could be sent.
fn put(node: &Node, group: usize, key: &str) {
    let (sender, outcome) = mpsc::channel();
    let mut writes = WriteBatch::new();
    writes.put(key, "v");
    node.store(group).write(&mut writes).unwrap();
    node.ask(group, node.lead(group).unwrap(), Box::new(move |outcome| sender.send(outcome).unwrap()));
    assert_eq!(outcome.recv().unwrap(), Confirmation::Reached);
    while node.holds_replies(group).is_some() {
        Env::current().sleep(Duration::from_millis(1));
    }
}

/// Takes a cut while a client writes to the first group and then to the second, whose leader learns of the cut late.
/// Returns false if the snapshots contain the later write without the earlier one, or `None` if marking timed out.
fn cut_is_consistent(nodes: &[Arc<Node>], id: CutId, bug: &'static str) -> Option<bool> {
    let mark = |node: &Node| {
        let (sender, marked) = mpsc::channel();
        node.mark_cut(id, move |groups| sender.send(groups).unwrap());
        marked.recv().unwrap()
    };
    nodes[2].want_cut(id);
    let started = Env::current().now();
    let first = mark(&nodes[0]);
    let key = format!("{id:?}");
    let at = nodes.to_vec();
    let writes = move || {
        plant(bug);
        for (group, at) in at[..2].iter().enumerate() {
            put(at, group, &key);
        }
    };
    let client = Env::current().spawn("client", writes).unwrap();
    let client = match bug {
        "" => {
            Env::current().sleep(Duration::from_millis(20));
            Some(client)
        }
        _ => {
            assert!(client.join());
            None
        }
    };

    let others = [mark(&nodes[1]), mark(&nodes[2])];
    let is_in_time = Env::current().now().since(started) < MARK_TIME || !bug.is_empty();
    for node in nodes {
        node.release_replies(id);
    }

    assert!(client.is_none_or(JoinHandle::join));
    if !is_in_time || [vec![0], vec![1], vec![2]] != [&[first][..], &others].concat()[..] {
        return None;
    }

    assert!(nodes.iter().all(|node| mark(node).is_empty()), "a late request must not mark a group twice");
    let has = |group: usize| loop {
        match nodes[2].take_cut(id, group) {
            Some(snapshot) => break snapshot.get(format!("{id:?}").as_bytes()).unwrap().is_some(),
            None => Env::current().sleep(Duration::from_millis(5)),
        }
    };
    Some(has(0) || !has(1))
}

#[test]
fn replies_are_held_until_all_groups_are_marked() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let net = InProcessNet::default();
    let nodes: Vec<_> = (1..4).map(|number| serve(dirs[number as usize - 1].path(), number, &net).0).collect();
    net.0.set(nodes.clone()).unwrap();
    while !nodes.iter().enumerate().all(|(group, node)| node.lead(group).is_some()) {
        Env::current().sleep(Duration::from_millis(5));
    }

    let is_consistent =
        |bug, from: u8| (from..).find_map(|number| cut_is_consistent(&nodes, [number; 16], bug)).unwrap();
    assert!(is_consistent("", 0));
    assert!(!is_consistent("cluster_moment_not_held", 100));
    for node in &nodes {
        node.close().unwrap();
    }
}

#[test]
fn rejects_another_nodes_directory() {
    let dir = tempfile::tempdir().unwrap();
    let open = |number| {
        Node::open(
            Env::current(),
            dir.path(),
            Options::default(),
            (3, 0),
            member(number),
            Arc::new(InProcessNet::default()),
            need_of_key,
        )
    };
    drop(open(1).unwrap());
    assert!(open(2).unwrap_err().to_string().contains("the data of node 1"));
    assert_eq!(format::GENERATION_BYTES, 4);
}

#[test]
fn a_large_entry_is_charged_until_it_is_applied() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path());
    let pool = Arc::new(aidb_engine::base::memory_pool::MemoryPool::default());
    store.charge_entries_to(pool.reservation(), Arc::new(|| ()));
    let mut data = format::begin_entry();
    format::put_write(&mut data, format::Write::Put(b"key", &vec![0; 1 << 20]));
    let entry = Entry { mark: EntryId { index: 2, term: 1 }, data: data.into() };

    store.admit(&entry).unwrap();
    assert!(pool.used() > 1 << 20);
    store.apply(std::slice::from_ref(&entry), &Members::initial(3)).unwrap();
    store.admit(&entry).unwrap();
    assert_eq!(pool.used(), 0, "a retransmitted entry is not charged again");
}

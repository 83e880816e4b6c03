//! Feeds decoded Raft messages, entries and snapshot chunks to a node, which must keep running or stop with an error.

use aidb::Options;
use aidb::base::coding::Decoder;
use aidb::cluster;
use aidb::env::{Mutex, Net, NodeId, StdEnv};
use aidb::log::test_env::TestEnv;
use aidb::raft::wire::format::{Message, MessageKind, decode_messages, put_message};
use aidb::raft::{Entry, EntryId, GroupId, Node, NodeConfig, StateMachine};
use bytes::Bytes;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(100);
const GROUP: GroupId = GroupId(1);
const CONFIG: NodeConfig = NodeConfig { number: NodeId(1), nodes: 3, lanes: 1, log_bytes: 64 << 10 };

/// The messages that the node has sent.
#[derive(Default)]
struct Sent(Mutex<StdEnv, Vec<Message>>);

impl Net for Sent {
    fn send(&self, _: NodeId, bytes: Bytes) {
        let messages = decode_messages(&bytes).expect("a node sends well-formed messages");
        self.0.lock().extend(messages.into_iter().map(|(_, message)| message));
    }
}

/// Opens a cluster node only to use its store, without running Raft.
fn open_store(env: &TestEnv) -> cluster::Node<TestEnv> {
    let options = Options { memtable_bytes: 64 << 10, background_threads: 1, ..Options::default() };
    let net = Arc::new(Sent::default());
    cluster::Node::open(env.clone(), Path::new("/node"), options, 1, CONFIG, net).expect("a new node")
}

/// Feeds the slices of `input` to the store as snapshot chunks, and installs the snapshot if all are accepted.
pub fn snapshot_part(input: &[u8]) {
    let node = open_store(&TestEnv::in_memory());
    let mut decoder = Decoder::new(input);
    let store: &dyn StateMachine = &**node.store(0);
    let generation = store.new_life();
    let mut parts = std::iter::from_fn(|| decoder.slice()).chain([&[1][..]]);
    let end =
        parts.find_map(|part| store.restore(generation, part).map(|next| next.is_none().then_some(())).transpose());
    if end.expect("a part without writes is the last").is_ok() && store.applied(generation).is_ok() {
        store.members(generation).expect("they are stored with the applied entry");
        store.switch_to(generation).expect("a whole snapshot");
        store.hold().read(b"").expect("memory is readable");
    } else {
        store.forget(generation).expect("memory takes all");
    }
}

/// Decodes a message from node 2, 3 or 4: one byte per number, slices for the context and data, and a counted list of
/// entries, each with a term and a slice.
fn take_message(decoder: &mut Decoder<'_>) -> Option<Message> {
    let [kind, from, refuses, numbers @ ..]: [u8; 10] = decoder.take(10)?.try_into().ok()?;
    let [term, index, log_term, commit, commit_term, refusal_hint, snapshot_min] = numbers.map(u64::from);
    let context = Bytes::copy_from_slice(decoder.slice()?);
    let data = Bytes::copy_from_slice(decoder.slice()?);
    let entries = (1..=u64::from(decoder.u8()?)).map(|number| {
        let mark = EntryId { index: index + number, term: decoder.u8()?.into() };
        Some(Entry { mark, data: Bytes::copy_from_slice(decoder.slice()?) })
    });
    Some(Message {
        kind: MessageKind::ALL[usize::from(kind) % MessageKind::ALL.len()],
        from: NodeId(2 + u64::from(from % 3)),
        to: CONFIG.number,
        refuses: refuses & 1 == 1,
        entries: entries.collect::<Option<_>>()?,
        term,
        index,
        log_term,
        commit,
        commit_term,
        refusal_hint,
        snapshot_min,
        context,
        data,
    })
}

/// Delivers the messages in `input`, one per tick, to node 1 of a new three-node cluster.
pub fn node(input: &[u8]) {
    let env = TestEnv::in_memory();
    let dir = Path::new("/raft");
    let sent = Arc::new(Sent::default());
    let owner = open_store(&env);
    let node = Node::open(env.clone(), dir, CONFIG, sent.clone(), vec![owner.store(0).clone()]).expect("a new node");
    let deliver = |message: &Message| {
        let mut bytes = Vec::new();
        put_message(&mut bytes, GROUP, message);
        node.receive(&bytes);
        node.background_round().and_then(|()| node.round(0)).and_then(|_| node.round(0)).is_ok()
    };
    // The other initial members are as new as this one.
    env.advance(TICK.as_nanos() as u64);
    node.round(0).expect("the first round");
    let questions = std::mem::take(&mut *sent.0.lock());
    assert_eq!(questions.len(), 2);
    for question in questions {
        let answer = Message::new(MessageKind::RecoveryReply, question.to, question.from, question.term);
        assert!(deliver(&Message { context: question.context, ..answer }));
    }
    let mut decoder = Decoder::new(input);
    while take_message(&mut decoder).is_some_and(|message| deliver(&message)) {
        env.advance(TICK.as_nanos() as u64);
        let (applied, last) = node.progress(GROUP);
        assert!(applied <= last, "applied index {applied} is past the last log index {last}");
    }
}

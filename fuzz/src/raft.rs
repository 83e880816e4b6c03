//! Feeds decoded Raft messages, entries and snapshot chunks to a node, which must keep running or stop with an error.

use aidb_consensus::cluster;
use aidb_consensus::raft::wire::format::{Message, MessageKind, decode_messages, put_message};
use aidb_consensus::raft::{Entry, EntryId, GroupId, Node, NodeConfig, StateMachine};
use aidb_engine::Options;
use aidb_engine::log::test_env::TestEnv;
use aidb_env::{Mutex, Net, NodeId};
use arbitrary::{Arbitrary, Unstructured};
use bytes::Bytes;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(100);
const GROUP: GroupId = GroupId(1);
const CONFIG: NodeConfig = NodeConfig { number: NodeId(1), nodes: 3, lanes: 1, log_bytes: 64 << 10 };

/// The messages that the node has sent.
#[derive(Default)]
struct Sent(Mutex<Vec<Message>>);

impl Net for Sent {
    fn send(&self, _: NodeId, bytes: Bytes) {
        let messages = decode_messages(&bytes).expect("a node sends well-formed messages");
        self.0.lock().extend(messages.into_iter().map(|(_, message)| message));
    }
}

/// Opens a cluster node only to use its store, without running Raft.
fn open_store(env: &TestEnv) -> cluster::Node {
    let options = Options { memtable_bytes: 64 << 10, background_threads: 1, ..Options::default() };
    let net = Arc::new(Sent::default());
    cluster::Node::open(env.env(), Path::new("/node"), options, (1, 0), CONFIG, net, aidb_redis::command::need_of_key)
        .expect("a new node")
}

/// Feeds the slices of `input` to the store as snapshot chunks, and installs the snapshot if all are accepted.
pub fn snapshot_part(input: &[u8]) {
    let Ok(parts) = Unstructured::new(input).arbitrary::<Vec<&[u8]>>() else { return };
    let node = open_store(&TestEnv::in_memory());
    let store: &dyn StateMachine = &**node.store(0);
    let generation = store.new_life();
    let mut parts = parts.into_iter().chain([&[1][..]]);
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

/// A message from a peer. Its numbers are small, so that they often match the node's own.
#[derive(Arbitrary)]
struct PeerMessage<'a> {
    #[arbitrary(with = |input: &mut Unstructured<'_>| input.choose(&MessageKind::ALL).copied())]
    kind: MessageKind,
    /// Node 4 is not an initial member.
    #[arbitrary(with = |input: &mut Unstructured<'_>| input.int_in_range(2..=4))]
    from: u8,
    refuses: bool,
    term: u8,
    index: u8,
    log_term: u8,
    commit: u8,
    commit_term: u8,
    refusal_hint: u8,
    snapshot_min: u8,
    context: &'a [u8],
    data: &'a [u8],
    /// The entries after `index`.
    entries: Vec<PeerEntry<'a>>,
}

#[derive(Arbitrary)]
struct PeerEntry<'a> {
    term: u8,
    data: &'a [u8],
}

impl PeerMessage<'_> {
    fn message(&self) -> Message {
        let index = u64::from(self.index);
        let entry = |(index, entry): (u64, &PeerEntry<'_>)| Entry {
            mark: EntryId { index, term: entry.term.into() },
            data: Bytes::copy_from_slice(entry.data),
        };
        Message {
            kind: self.kind,
            from: NodeId(self.from.into()),
            to: CONFIG.number,
            refuses: self.refuses,
            entries: (index + 1..).zip(&self.entries).map(entry).collect(),
            term: self.term.into(),
            index,
            log_term: self.log_term.into(),
            commit: self.commit.into(),
            commit_term: self.commit_term.into(),
            refusal_hint: self.refusal_hint.into(),
            snapshot_min: self.snapshot_min.into(),
            context: Bytes::copy_from_slice(self.context),
            data: Bytes::copy_from_slice(self.data),
        }
    }
}

/// Delivers the messages in `input`, one per tick, to node 1 of a new three-node cluster.
pub fn node(input: &[u8]) {
    let Ok(messages) = Unstructured::new(input).arbitrary::<Vec<PeerMessage<'_>>>() else { return };
    let env = TestEnv::in_memory();
    let dir = Path::new("/raft");
    let sent = Arc::new(Sent::default());
    let owner = open_store(&env);
    let node =
        Node::open(env.env(), dir, CONFIG, sent.clone(), vec![owner.store(0).clone()], 0, None).expect("a new node");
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

    for message in messages {
        if !deliver(&message.message()) {
            break;
        }
        env.advance(TICK.as_nanos() as u64);
        let (applied, last) = node.progress(GROUP);
        assert!(applied <= last, "applied index {applied} is past the last log index {last}");
    }
}

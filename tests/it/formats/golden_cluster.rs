//! Golden bytes of the data that cluster nodes store and send: records of their log, entries, the applied state, and
//! messages.

use super::golden::same_as;
use super::{corpus, rewriting};
use aidb_consensus::cluster::format::{Applied, Write, begin_entry, encode_applied, put_write};
use aidb_consensus::cluster::frames::format::{FrameKind, Hello, LedGroup, Status, VERSION, frame_head};
use aidb_consensus::cluster::frames::request::format::{KeysReply, Outcome, RequestKind, encode_request};
use aidb_consensus::cluster::metadata;
use aidb_consensus::cluster::metadata::{Candidate, Change, ClusterMetadata, Member, NodeState};
use aidb_consensus::raft::format::{State, put_entries, put_state};
use aidb_consensus::raft::wire::format::{Message, MessageKind, decode_messages, put_message};
use aidb_consensus::raft::{Entry, EntryId, Generation, GroupId, HardState, Members, ReplicaId};
use aidb_env::NodeId;
use std::fs;

/// A line of a golden file: the fuzz target for the bytes, their description, and the bytes.
type Line = (&'static str, &'static str, Vec<u8>);

/// Returns the lines that seed the fuzz targets.
pub(crate) fn lines() -> Vec<Line> {
    [records(), metadata_records()].concat()
}

fn records() -> Vec<Line> {
    let entry = |index, data: &'static [u8]| Entry { mark: EntryId { index, term: 3 }, data: data.into() };
    let hard = HardState { term: 3, vote: 2, commit: 7 };
    let state = State { replica: 2, life: Generation(4), is_new: false, hard, base: EntryId { index: 5, term: 2 } };
    let mut record = Vec::new();
    let mut entries = Vec::new();
    put_state(&mut record, GroupId(1), &state);
    put_entries(&mut entries, GroupId(1), 2, &[entry(8, b""), entry(9, b"abc")]);
    let both = [&record[..], &entries].concat();
    let mut change = Vec::new();

    // Node 4's second replica is a learner.
    put_entries(&mut change, GroupId(1), 3, &[entry(8, b"\0members\x01\x02\x04\0\x01\0\0\0\0\0")]);
    let joint = [(ReplicaId(1), 5), (ReplicaId(2), 4), (ReplicaId::new(NodeId(4), 1), 1)];
    let members = Members::from_roles(joint, 299).unwrap();
    let mut writes = begin_entry();
    let all = [
        Write::Put(b"key", b"value"),
        Write::Delete(b"key"),
        Write::DeleteRange(b"a", Some(b"b")),
        Write::DeleteRange(b"c", None),
    ];
    for write in &all {
        put_write(&mut writes, *write);
    }

    let mut lines = vec![
        ("raft_log", "state", record),
        ("raft_log", "entries", entries),
        ("raft_log", "both", both.clone()),
        ("raft_log", "cut_short", both[..both.len() - 1].to_vec()),
        ("cluster_entry", "writes", writes.clone()),
        ("cluster_entry", "cut_short", writes[..writes.len() - 1].to_vec()),
        ("cluster_entry", "nothing", begin_entry()),
        ("cluster_entry", "applied", encode_applied(EntryId { index: 300, term: 7 }, 3)),
        ("raft_log", "members", change),
        ("cluster_entry", "applied_joint", Applied { last: EntryId { index: 300, term: 7 }, members }.encode()),
    ];
    lines.extend(messages(&[entry(8, b"abc")]));
    lines
}

fn messages(entries: &[Entry]) -> Vec<Line> {
    let message = |kind| Message {
        kind,
        from: NodeId(2),
        to: NodeId(1),
        term: 5,
        refuses: false,
        index: 7,
        log_term: 3,
        commit: 0,
        commit_term: 0,
        refusal_hint: 0,
        snapshot_min: 0,
        context: Default::default(),
        entries: Vec::new(),
        data: Default::default(),
    };

    let context = b"from".as_slice().into();
    let data = b"data".as_slice().into();
    let encode = |message| {
        let mut out = Vec::new();
        put_message(&mut out, GroupId(1), &message);
        out
    };
    let hello = Hello {
        version: VERSION,
        node: NodeId(2),
        list: 99,
        identity: 7,
        is_new: false,
        receiver: 8,
        clock_ms: 1_700_000_000_000,
    }
    .encode();

    vec![
        (
            "node_message",
            "append",
            encode(Message { entries: entries.to_vec(), ..message(MessageKind::AppendEntries) }),
        ),
        (
            "node_message",
            "refusal",
            encode(Message { refuses: true, snapshot_min: 9, ..message(MessageKind::AppendEntriesReply) }),
        ),
        ("node_message", "offer", encode(message(MessageKind::InstallSnapshot))),
        ("node_message", "chunk", encode(Message { context, data, ..message(MessageKind::SnapshotChunk) })),
        ("node_message", "hello", [&frame_head(FrameKind::Hello, &hello)[..], &hello].concat()),
        ("node_message", "hello_body", hello),
    ]
}

/// Returns a four-node cluster's metadata as one entry's writes. A replica of group 1 is moving from the departing
/// third node to the fourth.
fn metadata_entry() -> Vec<u8> {
    let name = |node: u64| format!("{node:040}");
    let address = |node: u64| format!("db{node}:6379");
    let member =
        |node| Member { token: 0, standing: NodeState::Active, since_ms: 5, name: name(node), address: address(node) };
    let mut metadata = ClusterMetadata::bootstrap(5, 99, (1..=3).map(member).collect(), 1);
    metadata.join(Candidate { token: 7, name: name(4), address: address(4) }, 6, |_| false).unwrap();
    metadata.forget(NodeId(3), 7, false).unwrap();
    metadata.change(&Change::Wish { group: GroupId(1), home: NodeId(2), nodes: [1, 2, 4].map(NodeId).into() });
    metadata.note_libraries();
    metadata.set_users(b"user default on nopass ~* &* +@all\n".to_vec());
    let mut entry = begin_entry();
    for (key, value) in &metadata::format::encode(&metadata) {
        put_write(&mut entry, Write::Put(key, value));
    }
    entry
}

fn metadata_records() -> Vec<Line> {
    let mut tombstone = Vec::new();
    put_state(&mut tombstone, GroupId(1), &State::tombstone(ReplicaId::new(NodeId(3), 2), Generation(40)));
    let ip = "10.0.0.1".into();
    let hostname = "db1".into();
    let program = "0.1.0".into();
    let zone = "east".into();
    let leads = vec![LedGroup { group: GroupId(3), term: 5, is_settled: true, copies: 3 }];
    let addresses =
        Status { port: 6379, tls_port: 6380, link_port: 16_379, ip, hostname, program, ..Status::default() };
    let settings = [("databases".to_owned(), 11)].into();
    let status = Status { clock_ms: 7, roster: 8, leads, used_bytes: 9, free_bytes: 10, zone, settings, ..addresses };
    vec![
        ("raft_log", "tombstone", tombstone),
        ("cluster_entry", "roster", metadata_entry()),
        ("node_message", "status", status.encode()),
        ("node_message", "request", encode_request(RequestKind::Setting, b"cluster-copies 5")),
        ("node_message", "reply", Outcome::Elsewhere(NodeId(2)).encode()),
        ("node_message", "key_summary", KeysReply::Summary(9, 2, true).encode()),
    ]
}

/// The message variants that 0.3.0 treats like the plain ones.
fn message_variants() -> Vec<Line> {
    let plain = |kind| Message::new(kind, NodeId(2), NodeId(1), 5);
    let probe = Message { commit: 3, ..plain(MessageKind::FetchSnapshot) };
    let keepalive = Message { refuses: true, ..plain(MessageKind::SnapshotChunk) };
    let messages = [
        ("snapshot_probe", probe.clone()),
        ("relayed_snapshot_probe", Message { commit_term: 3, ..probe }),
        ("snapshot_keepalive", keepalive.clone()),
        ("snapshot_probe_reply", Message { refusal_hint: 3, ..keepalive }),
        ("leadership_request", Message { refuses: true, ..plain(MessageKind::TimeoutNow) }),
    ];
    let line = |(name, message)| {
        let mut bytes = Vec::new();
        put_message(&mut bytes, GroupId(1), &message);
        assert_eq!(decode_messages(&bytes), Some(vec![(GroupId(1), message)]));
        ("node_message", name, bytes)
    };
    messages.map(line).into()
}

fn compare(file: &str, title: &str, lines: Vec<Line>) {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let line = |(target, name, bytes): Line| format!("{target}.{name} {}\n", hex(&bytes));
    let text = format!("# {title}, in hexadecimal.\n") + &lines.into_iter().map(line).collect::<String>();
    if rewriting() {
        return fs::write(corpus(file), text).unwrap();
    }
    same_as(&corpus(file), text.as_bytes());
}

#[test]
fn stored_and_wire_formats_of_nodes() {
    compare("formats/v5/cluster_records.txt", "What nodes of a cluster store and send", records());
    compare("formats/v6/cluster_roster.txt", "The roster of a cluster, and the messages about it", metadata_records());
    compare("formats/v10/raft_messages.txt", "Snapshot probes and leadership requests", message_variants());
}

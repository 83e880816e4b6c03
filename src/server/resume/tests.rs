//! Golden bytes for the formats, and the rules for replaying and deleting receipts.

use std::collections::BTreeSet;
use std::pin::pin;
use std::task::{Context, Waker};

use proptest::prelude::*;

use super::attachments::Attachments;
use super::format::*;
use super::journal::Journal;
use aidb_engine::lsm::WriteBatch;
use aidb_env::NodeId;
use aidb_redis::command::MemoryStore;
use aidb_redis::command::store::Store;

const ID: ConnectionId = ConnectionId { node: NodeId(3), incarnation: 7, number: 300 };

fn written(put: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    put(&mut out);
    out
}

fn receipt(segments: &[(u64, &str)]) -> Vec<u8> {
    let mut out = Receipt::begin(&[], 0);
    for (answered, replies) in segments {
        put_segment(&mut out, *answered, replies.as_bytes());
    }
    out
}

fn put_state(out: &mut Vec<u8>) {
    let properties = Properties {
        flags: flag::AUTHENTICATED | flag::RESP3 | flag::IN_MULTI,
        client_id: 9,
        db: 2,
        still_queued: 0,
        tracking_redirect: 5,
        user: b"app".to_vec(),
        name: "worker".to_owned(),
        lib_name: "lib".to_owned(),
        lib_version: "1.0".to_owned(),
        tracking_prefixes: vec![b"user:".to_vec()],
    };
    properties.put(out);
    put_subscriptions(out, &[[b"news".to_vec()].into(), [b"n*".to_vec()].into(), BTreeSet::new()]);
    put_subscription(out, 0, b"news", false);
    put_queued(out, &[b"incr", b"n"]);
    Blocked { request_end: 40, deadline_ms: 1000, args: vec![(5, b"7-0".to_vec())] }.put(out);
}

fn samples() -> Vec<(&'static str, Vec<u8>)> {
    let input = |kind, body_bytes| written(|out| InputHead { kind, acknowledged: 8, body_bytes }.put(out));
    let notice = |notice: NodeNotice<'_>| {
        let (kind, data) = notice.encode();
        [vec![kind], data].concat()
    };
    let flags = OutputHead::REPLACES_STATE | OutputHead::WANTS_ACK | OutputHead::DETACHES;
    let script = NodeNotice::Script {
        digest: "e0e1",
        code: b"return 1",
        writes: Some(false),
        allows_oom: false,
        is_loaded: true,
    };
    let stream = |kind, stream, bytes| written(|out| StreamHead { kind, stream, bytes }.put(out));
    let handover = flag::NEEDS_ALL_MESSAGES | 5 << flag::COMPLETED_TERM_SHIFT;
    vec![
        ("peer", ID.with_peer("10.0.0.9:4711", 2).into()),
        ("resume", written(|out| ResumePoint { answered: 8, in_doubt_until: 16, state: vec![4] }.put(out))),
        ("data", input(InputKind::Data, 6)),
        ("end", input(InputKind::End, 0)),
        ("output", OutputHead { flags, answered: 8, state_bytes: 1, reply_bytes: 4 }.encode()),
        ("state", written(put_state)),
        ("receipt_key", ID.receipt_key(1)),
        ("receipt", receipt(&[(8, ":1\r\n")])),
        ("receipt_too_large", Receipt::too_large(8)),
        ("which_are_closed", notice(NodeNotice::WhichAreClosed(vec![ID]))),
        ("closed", notice(NodeNotice::Closed(vec![ID]))),
        ("script", notice(script)),
        ("flush_scripts", notice(NodeNotice::FlushScripts)),
        ("shared_link", LinkRequest { link: 41, stream: None }.encode().into()),
        ("dedicated_link", LinkRequest { link: 41, stream: Some(7) }.encode().into()),
        ("stream_open", stream(StreamKind::Open, 7, 60)),
        ("stream_data", stream(StreamKind::Data, 7, 32 << 10)),
        ("stream_credit", stream(StreamKind::Credit, 7, 300)),
        ("stream_end", stream(StreamKind::End, 7, 0)),
        ("stream_close", stream(StreamKind::Close, 7, 0)),
        ("keep_alive", stream(StreamKind::KeepAlive, 0, 0)),
        ("stream_connected", stream(StreamKind::Connected, 7, 0)),
        ("stream_moved", stream(StreamKind::Moved, 7, 0)),
        (
            "replica_output",
            OutputHead { answered: 8, reply_bytes: OutputHead::ENDLESS, ..OutputHead::default() }.encode(),
        ),
        ("subscriber_state", written(|out| Properties { flags: handover, ..Properties::default() }.put(out))),
        ("subscribers_moving", notice(NodeNotice::SubscribersMoving(true))),
        ("subscribers_moved", notice(NodeNotice::SubscribersMoving(false))),
    ]
}

#[test]
fn formats_match_their_golden_bytes() {
    let mut lines = Vec::new();
    for (name, bytes) in samples() {
        assert!(check_resume_formats(&bytes) > 0, "{name}");
        let hex = hex::encode(&bytes);
        lines.push(format!("{name} = {hex}"));
    }
    lines.push(format!("offer = {SHARED_LINK}"));

    let connections = include_str!("../../../corpus/formats/v9/resumable_connections.txt");
    let links = include_str!("../../../corpus/formats/v10/shared_links.txt");
    assert_eq!(Vec::from_iter(connections.lines().chain(links.lines())), lines);
}

#[test]
fn a_report_of_arrivals_extends_a_notice_that_earlier_releases_know() {
    let (kind, data) = NodeNotice::AllResumed { term: 300 }.encode();
    assert_eq!((kind, &data[..]), (NodeNotice::SubscribersMoving(false).encode().0, &[0xac, 0x02][..]));
    assert_eq!(NodeNotice::decode(kind, &data), Some(NodeNotice::AllResumed { term: 300 }));
}

#[test]
fn library_positions_keep_their_bytes() {
    let answer = NodeNotice::LibrariesAt { id: aidb_redis::psync::ReplicationId([7; 20]), offset: 300 };
    let data = [&[7; 20][..], &[0xac, 0x02]].concat();
    assert_eq!(NodeNotice::decode(23, &data[..20]), None);
    for (notice, kind, data) in [(NodeNotice::WhereAreLibraries, 22, Vec::new()), (answer, 23, data)] {
        assert_eq!(notice.encode(), (kind, data.clone()));
        assert_eq!(NodeNotice::decode(kind, &data), Some(notice));
    }
}

proptest! {
    #[test]
    fn decoders_survive_corruption(at: usize, byte: u8, cut in 0..4_usize) {
        for (_, mut bytes) in samples() {
            let len = bytes.len();
            bytes[at % len] = byte;
            check_resume_formats(&bytes[..len.saturating_sub(cut)]);
        }
    }
}

fn store_with(receipts: &[Vec<u8>]) -> MemoryStore {
    let store = MemoryStore::new();
    let mut writes = WriteBatch::new();
    for (part, receipt) in (1..).zip(receipts) {
        writes.put(ID.receipt_key(part), receipt);
    }
    store.write(&mut writes).unwrap();
    store
}

/// Returns the offset at which a new leader resumes, and the replies that it replays.
async fn resume(store: &dyn Store, answered: u64) -> Option<(u64, String)> {
    let attachment = Attachments::default().announce(ID, 1).fence(0).await?;
    let mut point = ResumePoint { answered, in_doubt_until: 99, state: Vec::new() };
    let (_, replay) = Journal::open(attachment, store, &mut point).unwrap()?;
    Some((point.answered, String::from_utf8(replay).unwrap()))
}

#[tokio::test]
async fn only_unacknowledged_replies_are_replayed_in_order() {
    let store = store_with(&[receipt(&[(40, "c")]), Receipt::too_large(10), receipt(&[(20, "a"), (30, "b")])]);
    assert_eq!(resume(&store, 0).await, None);
    assert_eq!(resume(&store, 10).await, Some((40, "abc".to_owned())));
    assert_eq!(resume(&store, 20).await, Some((40, "bc".to_owned())));
    assert_eq!(resume(&store, 50).await, Some((50, String::new())));
}

#[tokio::test]
async fn a_write_waits_instead_of_storing_a_large_read() {
    for (follows_write, read_bytes, waits) in
        [(false, 50, false), (false, 5_000, true), (true, 5_000, false), (true, 50_000, true)]
    {
        let attachment = Attachments::default().announce(ID, 0).fence(0).await.unwrap();
        let (mut journal, _) =
            Journal::open(attachment, &store_with(&[]), &mut ResumePoint::default()).unwrap().unwrap();
        journal.boundaries = vec![0, 10, 20, 30];
        journal.note_reply(1, follows_write, 0);
        journal.note_reply(2, false, read_bytes);
        journal.current = 2;
        assert_eq!(journal.blocks_writes(read_bytes), waits);
        journal.note_sent(20, Some(&vec![0; read_bytes]));
        assert_eq!(journal.blocks_writes(0), waits);
        journal.attachment.acknowledge(20);
        assert!(!journal.blocks_writes(0));
    }
}

#[tokio::test]
async fn a_killed_client_cannot_resume_on_the_next_leader() {
    let store = store_with(&[receipt(&[(10, "a")])]);
    let table = Attachments::default();
    table.announce(ID, 0).fence(0).await.unwrap().set_client_id(5);
    store.write(&mut table.kill(&[5].into())).unwrap();
    assert_eq!(resume(&store, 10).await, None);
}

#[tokio::test]
async fn an_attachment_waits_for_its_predecessor_and_fences_it() {
    let table = Attachments::default();
    let first = table.announce(ID, 0).fence(0).await.unwrap();
    let late = table.announce(ID, 1);
    let mut next = pin!(table.announce(ID, 2).fence(0));
    assert!(next.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    first.superseded().await;
    drop(first);
    assert!(next.await.is_some());
    assert!(late.fence(0).await.is_none());
}

#[test]
fn receipts_stay_until_their_connection_is_gone_and_unattached() {
    let store = store_with(&[receipt(&[(10, "a")]), receipt(&[(20, "b")])]);
    let table = Attachments::default();
    table.load(&store).unwrap();
    let (deletions, unattached) = table.sweep();
    assert_eq!((deletions.is_empty(), unattached), (true, vec![ID]));

    let pending = table.announce(ID, 1);
    table.note_gone(&[ID]);
    assert!(table.sweep().0.is_empty());
    drop(pending);
    store.write(&mut table.sweep().0).unwrap();
    table.load(&store).unwrap();
    assert!(table.sweep().1.is_empty());
}

//! Tests the expiry of outgoing snapshots that pin too much data.

use super::Numbers;
use crate::raft::GroupId;
use crate::raft::snapshot::Snapshots;
use crate::raft::wire::format::{Message, MessageKind};
use aidb_engine::log::test_env::TestEnv;
use aidb_env::{Net, NodeId};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering;

struct Unplugged;

impl Net for Unplugged {
    fn send(&self, _: NodeId, _: Bytes) {}
}

#[test]
fn an_expired_snapshot_is_released_and_reported() {
    let env = TestEnv::default();
    let store = Arc::new(Numbers::default());
    let snapshots = Snapshots::new(env.env(), GroupId::at(0), Arc::new(Unplugged), store);
    let offer = Message::new(MessageKind::InstallSnapshot, NodeId(1), NodeId(2), 1);
    snapshots.offer(&offer);
    assert_eq!(snapshots.repeat_offers(1, |_| true), []);

    let taken_at = snapshots.oldest_taken_at.load(Ordering::Relaxed);
    snapshots.expired_before.store(taken_at, Ordering::Relaxed);
    assert_eq!(snapshots.repeat_offers(1, |_| true), []);
    snapshots.expired_before.store(taken_at + 1, Ordering::Relaxed);
    assert_eq!(snapshots.repeat_offers(1, |_| true), [offer.receiver()]);
    assert!(!snapshots.is_offered(offer.receiver()));
    assert_eq!(snapshots.oldest_taken_at.load(Ordering::Relaxed), u64::MAX);
}

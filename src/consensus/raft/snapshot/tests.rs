//! Tests a snapshot transfer between two nodes, one round trip at a time.

use super::*;
use crate::raft::Members;
use crate::raft::machine::LeaderTerm;
use crate::raft::types::Entry;
use crate::raft::wire::format::decode_messages;
use aidb_engine::log::test_env::TestEnv;
use aidb_env::NodeId;

const CHUNKS: u8 = 60;
const WINDOW_CHUNKS: usize = 8;
const OFFERED: EntryId = EntryId { index: 7, term: 1 };

/// A snapshot whose chunks are the numbers below [`CHUNKS`], one byte each. Records the chunks that it stores.
#[derive(Default)]
struct Counter(parking_lot::Mutex<Vec<u8>>);

fn position_after(chunk: &[u8]) -> Option<Bytes> {
    chunk.first().map(|number| vec![number + 1].into())
}

impl SnapshotReader for Counter {
    fn read(&self, from: &[u8]) -> Result<Bytes> {
        Ok((*from.first().unwrap_or(&0)..CHUNKS).take(1).collect())
    }
}

impl StateMachine for Counter {
    fn hold(&self) -> Arc<dyn SnapshotReader> {
        Arc::new(Counter::default())
    }

    fn restore(&self, _: Generation, chunk: &[u8]) -> Result<Option<Bytes>> {
        self.0.lock().extend(chunk);
        Ok(position_after(chunk))
    }

    fn applied(&self, _: Generation) -> Result<EntryId> {
        Ok(OFFERED)
    }

    fn new_life(&self) -> Generation {
        Generation::FIRST
    }

    fn switch_to(&self, _: Generation) -> Result<()> {
        Ok(())
    }

    fn durable(&self) -> u64 {
        0
    }

    fn flush(&self) -> Result<()> {
        Ok(())
    }

    fn forget(&self, _: Generation) -> Result<()> {
        Ok(())
    }

    fn apply(&self, _: &[Entry], _: &Members) -> Result<()> {
        Ok(())
    }

    fn staged(&self, _: LeaderTerm) -> Option<Vec<u8>> {
        None
    }

    fn lost(&self, _: LeaderTerm) {}
}

#[derive(Default)]
struct Link {
    queue: parking_lot::Mutex<Vec<Message>>,
    is_backlogged: bool,
}

impl Link {
    fn take(&self) -> Vec<Message> {
        std::mem::take(&mut self.queue.lock())
    }
}

impl Net for Link {
    fn send(&self, _: NodeId, frame: Bytes) {
        self.queue.lock().extend(decode_messages(&frame).unwrap().into_iter().map(|(_, message)| message));
    }

    fn is_backlogged(&self, _: NodeId) -> bool {
        self.is_backlogged
    }
}

/// Runs a transfer, and returns how many chunks the leader has sent in each round trip. `disturb` may change those.
fn transfer(is_backlogged: bool, mut disturb: impl FnMut(&mut Vec<Message>)) -> Vec<usize> {
    let link = Arc::new(Link { is_backlogged, ..Link::default() });
    let stored = Arc::new(Counter::default());
    let [leader, follower] =
        [(); 2].map(|()| Snapshots::new(TestEnv::default().env(), GroupId::at(0), link.clone(), stored.clone()));
    leader.window.get_or_init(|| WindowConfig { bytes_max: WINDOW_CHUNKS, position_after });
    let offer = Message::new(MessageKind::InstallSnapshot, NodeId(1), NodeId(2), 1);
    leader.offer(&Message { index: OFFERED.index, log_term: OFFERED.term, ..offer });

    let mut sent = Vec::new();
    let mut to_follower = link.take();
    loop {
        for message in to_follower {
            follower.handle(message).unwrap();
        }
        if follower.completed().is_some() {
            assert_eq!(*stored.0.lock(), Vec::from_iter(0..CHUNKS));
            return sent;
        }

        if link.queue.lock().is_empty() {
            let mut incoming = follower.incoming.lock();
            let waiting = incoming.as_mut().unwrap();
            let probed = waiting.request_number;
            follower.fetch(waiting, probed);
        }
        for message in link.take() {
            leader.handle(message).unwrap();
        }
        to_follower = link.take();
        sent.push(to_follower.iter().filter(|message| !message.refuses).count());
        disturb(&mut to_follower);
    }
}

#[test]
fn the_window_grows_until_the_link_is_busy() {
    let sent = transfer(false, |_| {});
    assert_eq!(sent[..4], [2, 4, WINDOW_CHUNKS, WINDOW_CHUNKS]);
    assert_eq!(sent.iter().sum::<usize>(), usize::from(CHUNKS) + 1);

    assert_eq!(transfer(true, |_| {}), [1; CHUNKS as usize + 1]);
}

#[test]
fn reordered_chunks_are_not_sent_again() {
    assert_eq!(transfer(false, |chunks| chunks.reverse()).iter().sum::<usize>(), usize::from(CHUNKS) + 1);
}

#[test]
fn a_lost_chunk_is_sent_again() {
    let mut lost = Some(Bytes::from(vec![9]));
    let sent = transfer(false, |chunks| chunks.retain(|chunk| lost.take_if(|lost| *lost == chunk.context).is_none()));
    assert!(lost.is_none() && sent.iter().sum::<usize>() <= usize::from(CHUNKS) + 1 + WINDOW_CHUNKS, "{sent:?}");
}

#[test]
fn a_transfer_outlasts_its_leader_while_that_answers() {
    const SILENCE: Duration = Duration::from_secs(3);
    let first_needed = OFFERED.index + 1;
    for (first_index, silence, is_resumed) in [
        (first_needed, Duration::ZERO, true),
        (first_needed, SILENCE, false),
        (first_needed + 1, Duration::ZERO, false),
        // The new leader accepts no older snapshot.
        (0, Duration::ZERO, false),
    ] {
        let env = TestEnv::default();
        let link = Arc::new(Link::default());
        let stored = Arc::new(Counter::default());
        let nodes = [(); 3].map(|()| Snapshots::new(env.env(), GroupId::at(0), link.clone(), stored.clone()));
        let [old_leader, follower, new_leader] = &nodes;
        let deliver = || {
            for message in link.take() {
                nodes[message.to.0 as usize - 1].handle(message).unwrap();
            }
        };

        let offer = Message::new(MessageKind::InstallSnapshot, NodeId(1), NodeId(2), 1);
        old_leader.offer(&Message { index: OFFERED.index, log_term: OFFERED.term, ..offer });
        for _ in 0..CHUNKS / 2 {
            deliver();
        }
        old_leader.orphan();
        assert_eq!(old_leader.repeat_offers(first_index, |_| false), []);
        if !silence.is_zero() {
            link.take();
            env.advance(silence.as_nanos() as u64);
        }

        let offer = Message::new(MessageKind::InstallSnapshot, NodeId(3), NodeId(2), 2);
        new_leader.offer(&Message { index: 20, log_term: 2, snapshot_min: first_index, ..offer });
        deliver();
        deliver();
        let expected = Vec::from_iter(is_resumed.then_some((ReplicaId(2), OFFERED.index)));
        assert_eq!(new_leader.take_resumed(), expected);
        if !is_resumed {
            assert_eq!(follower.incoming.lock().as_ref().unwrap().offer.index, 20);
            continue;
        }

        while !link.queue.lock().is_empty() {
            deliver();
        }
        let (installed, _) = follower.completed().unwrap();
        assert_eq!((installed.from, installed.term, installed.index), (NodeId(3), 2, OFFERED.index));
        assert_eq!(*stored.0.lock(), Vec::from_iter(0..CHUNKS));
    }
}

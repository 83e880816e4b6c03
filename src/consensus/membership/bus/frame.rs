//! Frame I/O for node connections, the `Outbox` send queue, and the [`Meter`] traffic counter.

use crate::membership::knobs;
use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWriteExt, BufReader};

use super::transport::broken;
use crate::cluster::frames::format::{
    FRAME_HEAD_BYTES, FrameKind, Greeting, Hello, decode_frame_head, frame_head, is_intact,
};
use crate::cluster::frames::gossip::format::{Credentials, decode_replaced};
use crate::runtime::tasks::timeout;
use aidb_engine::base::coding::put_u64;
use aidb_env::{hooks, planted};

/// Space for ASK and TOLD frames in an outbox that is otherwise full. A leader keeps resending a large entry to a
/// follower whose disk is full, and that follower still needs answers to learn that it is lagging.
const REQUEST_RESERVE_BYTES: usize = 64 << 10;
/// Idle timeout after which a connection is considered broken.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
const HELLO_BYTES_MAX: usize = 1 << 10;
/// Timeout for a peer to accept a connection or send its HELLO.
pub const HELLO_TIME: Duration = Duration::from_secs(2);

/// A peer's send queue.
#[derive(Default)]
pub(super) struct Outbox {
    /// Queued RAFT, ASK and TOLD frames.
    pub(super) messages: VecDeque<(FrameKind, Bytes)>,
    /// The size of the frames that have not been sent yet, and of the ASK and TOLD frames among them.
    pub(super) bytes: usize,
    request_bytes: usize,
    pub(super) published: VecDeque<Bytes>,
    pub(super) published_bytes: usize,
    /// RAFT frames that overtake all others.
    pub(super) urgent: VecDeque<Bytes>,
    /// A message is being sent in fragments.
    pub(super) is_fragmenting: bool,
}

impl Outbox {
    /// Queues a message. Returns false, dropping the message, if the outbox is full.
    pub(super) fn push(&mut self, kind: FrameKind, message: Bytes) -> bool {
        let is_request = kind != FrameKind::Raft;
        let is_full = knobs::OUTBOX_BYTES_MAX.is_reached(self.bytes);
        let has_room = !is_full || is_request && self.request_bytes + message.len() <= REQUEST_RESERVE_BYTES;
        planted!("link_outbox_unbounded" => let has_room = true);
        if has_room {
            self.bytes += message.len();
            self.request_bytes += if is_request { message.len() } else { 0 };
            self.messages.push_back((kind, message));
        }
        has_room
    }

    /// Frees the space of a message that has been sent.
    pub(super) fn release(&mut self, kind: FrameKind, message: &[u8]) {
        self.bytes -= message.len();
        self.request_bytes -= if kind == FrameKind::Raft { 0 } else { message.len() };
    }

    pub(super) fn push_urgent(&mut self, message: Bytes) {
        if knobs::URGENT_MAX.is_reached(self.urgent.len()) {
            self.urgent.pop_front();
        }
        self.urgent.push_back(message);
    }

    /// Dequeues a batch of pub/sub messages, unless Raft messages are waiting.
    pub(super) fn take_published(&mut self) -> Vec<Bytes> {
        let mut taken = Vec::new();
        let mut bytes = 0;
        let is_raft_idle = self.messages.is_empty();
        planted!("cluster_news_first" => let is_raft_idle = true);
        while is_raft_idle
            && !knobs::PUBLISHED_BATCH_BYTES.is_reached(bytes)
            && let Some(published) = self.published.pop_front()
        {
            bytes += published.len();
            taken.push(published);
        }
        self.published_bytes -= bytes;
        taken
    }
}

/// Counts frames and their bytes, before encryption.
#[derive(Default)]
pub struct Meter {
    messages: AtomicU64,
    bytes: AtomicU64,
}

impl Meter {
    pub(super) fn count(&self, body: &[u8]) {
        self.messages.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add((FRAME_HEAD_BYTES + body.len()) as u64, Ordering::Relaxed);
    }

    /// Returns the frame count and the byte count.
    pub fn read(&self) -> (u64, u64) {
        (self.messages.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }
}

/// Encodes a frame, including its header.
pub(super) fn frame(kind: FrameKind, body: &[u8]) -> Vec<u8> {
    [&frame_head(kind, body)[..], body].concat()
}

pub async fn write_frame(writer: &mut (impl AsyncWriteExt + Unpin), kind: FrameKind, body: &[u8]) -> io::Result<()> {
    writer.write_all(&frame_head(kind, body)).await?;
    writer.write_all(body).await
}

/// Reads a frame into `body`, which must be empty.
pub(super) async fn read_frame(
    reader: &mut BufReader<impl AsyncRead + Unpin>,
    body: &mut Vec<u8>,
    bytes_max: usize,
) -> io::Result<FrameKind> {
    read(reader, body, FRAME_HEAD_BYTES).await?;
    let head = body[..].try_into().expect("the slice has the right length");
    body.clear();
    let known = decode_frame_head(&head).filter(|(_, len)| *len <= bytes_max);
    let (kind, len) = known.ok_or_else(|| broken("the peer does not speak the cluster bus protocol"))?;
    read(reader, body, len).await?;
    if is_intact(&head, body) { Ok(kind) } else { Err(broken("a message was corrupted in transit")) }
}

/// Appends the next `len` bytes to `body`. There is no overall deadline as long as bytes keep arriving.
pub(super) async fn read(
    reader: &mut BufReader<impl AsyncRead + Unpin>,
    body: &mut Vec<u8>,
    len: usize,
) -> io::Result<()> {
    let end = body.len() + len;
    while body.len() < end {
        planted!("link_silence_unnoticed" => reader.fill_buf().await?);
        if reader.buffer().is_empty() && timeout(IDLE_TIMEOUT, reader.fill_buf()).await??.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let count = reader.buffer().len().min(end - body.len());
        body.extend_from_slice(&reader.buffer()[..count]);
        reader.consume(count);
    }
    Ok(())
}

/// The fields of a HELLO.
pub struct Handshake {
    pub hello: Hello,
    pub greeting: Greeting,
    pub credentials: Credentials,
    /// The cluster that the sender's cluster replaced through a recovery.
    pub(crate) replaces: Option<u64>,
}

impl Handshake {
    /// Returns the body of the frame.
    pub fn encode(&self) -> Vec<u8> {
        let mut body = self.hello.encode();
        self.greeting.put(&mut body);
        self.credentials.put(&mut body);
        if let Some(cluster) = self.replaces {
            put_u64(&mut body, cluster);
        }
        body
    }
}

/// Reads the first frame of a connection.
pub async fn read_hello(reader: &mut BufReader<impl AsyncRead + Unpin>) -> io::Result<Handshake> {
    let mut body = Vec::new();
    let kind = timeout(HELLO_TIME, read_frame(reader, &mut body, HELLO_BYTES_MAX)).await??;
    let hello = match Hello::decode(&body) {
        Some(hello) if kind == FrameKind::Hello => hello,
        _ => return Err(broken("the peer is not a cluster node")),
    };

    let greeting = Greeting::decode(&body);
    let greeting = Greeting { speaks: greeting.speaks.min(own_version()), ..greeting };
    Ok(Handshake { hello, greeting, credentials: Credentials::decode(&body), replaces: decode_replaced(&body) })
}

/// Returns the protocol version that this node speaks. A simulated node may emulate an earlier release.
pub(crate) fn own_version() -> u32 {
    let latest = Greeting::PROTOCOL_VERSION.into();
    hooks::limit("cluster_version", latest).min(latest) as u32
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::*;

    #[test]
    fn outbox_is_bounded_when_peer_stops_reading() {
        for (bug, kept) in [("", 16), ("link_outbox_unbounded", 100)] {
            aidb_env::testing::plant(bug);
            let mut outbox = Outbox::default();
            let message = Bytes::from(vec![0; 1 << 20]);
            let mut taken = 0;
            for _ in 0..100 {
                taken += usize::from(outbox.push(FrameKind::Raft, message.clone()));
            }
            assert_eq!((taken, outbox.messages.len()), (kept, kept));
        }
    }

    #[test]
    fn large_entry_leaves_room_for_answers() {
        let mut outbox = Outbox::default();
        let answer = Bytes::from(vec![0; REQUEST_RESERVE_BYTES / 2]);
        let push = |outbox: &mut Outbox, kind| outbox.push(kind, answer.clone());
        assert!(outbox.push(FrameKind::Raft, vec![0; 16 << 20].into()));

        let kinds = [FrameKind::Raft, FrameKind::Told, FrameKind::Ask, FrameKind::Told];
        assert_eq!(kinds.map(|kind| push(&mut outbox, kind)), [false, true, true, false]);
        outbox.release(FrameKind::Told, &answer);
        assert!(push(&mut outbox, FrameKind::Told));
    }

    #[test]
    fn raft_messages_take_priority_over_pubsub() {
        for (bug, ahead) in [("", 0), ("cluster_news_first", 64)] {
            aidb_env::testing::plant(bug);
            let published = std::iter::repeat_n(Bytes::from(vec![0; 1 << 10]), 100).collect();
            let messages = [(FrameKind::Raft, Bytes::from_static(b"heartbeat"))].into();
            let mut outbox = Outbox { messages, bytes: 9, published, published_bytes: 100 << 10, ..Outbox::default() };
            assert_eq!(outbox.take_published().len(), ahead);
            outbox.messages.clear();
            assert_eq!(outbox.take_published().len(), 64.min(100 - ahead), "Raft gets another turn after these");
        }
    }
}

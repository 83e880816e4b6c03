//! [`Multiplexer`]: the byte streams on one [shared link](super::shared_link), and their flow control.
//!
//! Relays and sessions use a [`LinkStream`] like a socket, while the link's task exchanges frames with the peer. Streams
//! with output take turns, one frame each, so a large reply does not delay a small one.
//!
//! Bytes are *in flight* from the write until the peer reports that they were read. Each stream may have
//! [`OWN_WINDOW_BYTES`] in flight, and borrows more from a budget that the peer derives from its free memory. A single
//! client can therefore fill a long-distance link, while idle ones hold no credit.
//!
//! **Invariant:** the receiver accepts every frame at once, so a stream that nobody reads blocks no other. Its bytes are
//! bounded and charged to the memory pool. **Checked by** `stalled_streams_are_bounded_and_block_no_other`.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::pipe::ByteQueue;
use crate::base::memory_pool::{MemoryPool, Reservation};
use crate::server::clients::WAKE_GROUP;
use crate::server::host::{Host, Mutex, Runtime};
use crate::server::resume::format::{StreamHead, StreamKind};

/// The bytes that a stream may have in flight without borrowing.
const OWN_WINDOW_BYTES: usize = 32 << 10;
/// The budget is this fraction of the pool's free memory, up to a maximum.
const BUDGET_DIVISOR: usize = 16;
const BUDGET_BYTES_MAX: usize = 16 << 20;
/// A stream may borrow this fraction of what the others have left of the budget.
const LOAN_DIVISOR: usize = 4;
/// The size at which a batch of frames is complete, and the limit for a stream's unsent bytes.
const BATCH_BYTES: usize = 128 << 10;
/// The step in which a stream's buffers are charged.
const CHARGE_BYTES: usize = 4 << 10;

/// The progress of a stream's sending side.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Sending {
    #[default]
    Open,
    OwesEnd,
    Ended,
    /// The handle is gone, and the stream is removed after its last bytes.
    Dropped,
}

#[derive(Default)]
struct StreamState {
    /// The body of the OPEN frame, until that is sent.
    opening: Option<Vec<u8>>,
    unsent: ByteQueue,
    in_flight_bytes: usize,
    sending: Sending,
    writer: Option<Waker>,
    /// Whether the stream is waiting for its turn to send.
    is_queued: bool,

    unread: ByteQueue,
    /// The bytes that were read since the last CREDIT frame.
    uncredited_bytes: usize,
    has_input_ended: bool,
    /// Whether the peer has dropped the stream, or the link is closed.
    is_reset: bool,
    reader: Option<Waker>,
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

impl StreamState {
    fn borrowed_bytes(&self) -> usize {
        self.in_flight_bytes.saturating_sub(OWN_WINDOW_BYTES)
    }

    fn charged_bytes(&self) -> usize {
        (self.unsent.capacity() / CHARGE_BYTES + self.unread.capacity() / CHARGE_BYTES) * CHARGE_BYTES
    }

    fn owes_credit(&self) -> bool {
        self.uncredited_bytes >= OWN_WINDOW_BYTES / 2
    }

    fn has_frames(&self) -> bool {
        let is_ending = matches!(self.sending, Sending::OwesEnd | Sending::Dropped);
        !self.is_reset && (!self.unsent.is_empty() || self.opening.is_some() || self.owes_credit() || is_ending)
    }

    /// Ends both directions. Bytes that have arrived stay readable.
    fn reset(&mut self) {
        self.is_reset = true;
        self.has_input_ended = true;
        self.unsent = ByteQueue::default();
        self.in_flight_bytes = 0;
        wake(&mut self.reader);
        wake(&mut self.writer);
    }

    /// Appends the frames for one turn.
    fn put_frames(&mut self, stream: u64, out: &mut Vec<u8>) {
        let mut put = |kind, bytes: usize, body: &[u8]| {
            StreamHead { kind, stream, bytes: bytes as u32 }.put(out);
            out.extend_from_slice(body);
        };
        if let Some(body) = self.opening.take() {
            put(StreamKind::Open, body.len(), &body);
        }
        if self.owes_credit() {
            put(StreamKind::Credit, std::mem::take(&mut self.uncredited_bytes), &[]);
        }

        let count = self.unsent.len().min(StreamHead::BODY_BYTES_MAX);
        if count > 0 {
            put(StreamKind::Data, count, &self.unsent.bytes()[..count]);
            self.unsent.advance(count);
            wake(&mut self.writer);
        }

        match self.sending {
            Sending::OwesEnd if self.unsent.is_empty() => {
                put(StreamKind::End, 0, &[]);
                self.sending = Sending::Ended;
            }
            Sending::Dropped if self.unsent.is_empty() => {
                put(StreamKind::Close, 0, &[]);
                self.reset();
            }
            _ => {}
        }
    }

    /// Applies a frame from the peer. Returns `None` if it violates flow control.
    fn receive(&mut self, head: StreamHead, body: &[u8]) -> Option<()> {
        match head.kind {
            _ if self.is_reset => {}
            StreamKind::Credit => {
                self.in_flight_bytes = self.in_flight_bytes.checked_sub(head.bytes as usize)?;
                wake(&mut self.writer);
            }
            StreamKind::Close => self.reset(),
            _ if self.unread.len() > OWN_WINDOW_BYTES + BUDGET_BYTES_MAX => return None,
            _ => {
                self.unread.tail().extend_from_slice(body);
                self.has_input_ended |= head.kind == StreamKind::End;
                wake(&mut self.reader);
            }
        }
        Some(())
    }
}

struct StreamTable {
    streams: BTreeMap<u64, Box<StreamState>>,
    last_id: u64,
    /// The streams that have frames to send, in the order of their turns.
    queue: VecDeque<u64>,
    /// The peer's budget, and how much of it is in use.
    budget_bytes: usize,
    borrowed_bytes: usize,
    memory: Reservation,
    is_closed: bool,
    /// The link's task, while it has nothing to send.
    sender: Option<Waker>,
}

impl StreamTable {
    /// Changes a stream, if it exists, and updates the accounts and the queue.
    fn update<R>(&mut self, id: u64, change: impl FnOnce(&mut StreamState) -> R) -> Option<R> {
        let stream = self.streams.get_mut(&id)?;
        let other_bytes = self.memory.bytes() - stream.charged_bytes();
        self.borrowed_bytes -= stream.borrowed_bytes();
        let result = change(stream);

        if stream.is_reset && stream.sending == Sending::Dropped {
            self.streams.remove(&id);
            self.memory.resize(other_bytes);
            if self.streams.is_empty() {
                wake(&mut self.sender);
            }
            return Some(result);
        }

        self.borrowed_bytes += stream.borrowed_bytes();
        self.memory.resize(other_bytes + stream.charged_bytes());
        if !stream.is_queued && stream.has_frames() {
            stream.is_queued = true;
            self.queue.push_back(id);
            wake(&mut self.sender);
        }
        Some(result)
    }
}

/// One end of a shared link. Only the node that has connected opens streams.
pub(super) struct Multiplexer {
    table: Mutex<StreamTable>,
    pool: Arc<MemoryPool>,
    /// Whether frames have arrived that the streams have not been given yet.
    pub(super) has_backlog: AtomicBool,
}

impl Multiplexer {
    pub(super) fn new(pool: &Arc<MemoryPool>) -> Arc<Multiplexer> {
        let table = StreamTable {
            streams: BTreeMap::new(),
            last_id: 0,
            queue: VecDeque::new(),
            budget_bytes: 0,
            borrowed_bytes: 0,
            memory: pool.reservation(),
            is_closed: false,
            sender: None,
        };
        Arc::new(Multiplexer { table: Mutex::new(table), pool: pool.clone(), has_backlog: AtomicBool::new(false) })
    }

    /// Opens a stream, which `body` describes to the peer. Returns `None` if the link is closed.
    pub(super) fn open(self: &Arc<Self>, body: &[u8]) -> Option<LinkStream> {
        let mut table = self.table.lock();
        if table.is_closed {
            return None;
        }
        table.last_id += 1;
        let id = table.last_id;
        table.streams.insert(id, Box::default());
        table.update(id, |stream| stream.opening = Some(body.to_vec()));
        Some(LinkStream { link: self.clone(), id })
    }

    /// Consumes up to `frames_max` frames from `input`, and passes new streams to `accept`. Returns their number, or
    /// `None` if the peer has violated the protocol.
    pub(super) fn receive(
        self: &Arc<Self>,
        input: &mut Vec<u8>,
        frames_max: usize,
        accept: &mut dyn FnMut(&[u8], LinkStream),
    ) -> Option<usize> {
        let mut frames = 0;
        let mut rest = &input[..];
        while frames < frames_max
            && let Some((head, after_head)) = rest.split_at_checked(StreamHead::BYTES)
        {
            let head = StreamHead::decode(head)?;
            let Some((body, after_body)) = after_head.split_at_checked(head.body_bytes()) else { break };
            rest = after_body;
            frames += 1;

            let mut table = self.table.lock();
            match head.kind {
                StreamKind::Budget => table.budget_bytes = BUDGET_BYTES_MAX.min(head.bytes as usize),
                StreamKind::Open if head.stream <= table.last_id => return None,
                StreamKind::Open => {
                    table.last_id = head.stream;
                    table.streams.insert(head.stream, Box::default());
                    drop(table);
                    accept(body, LinkStream { link: self.clone(), id: head.stream });
                }
                // A frame may have crossed this side's CLOSE.
                _ => table.update(head.stream, |stream| stream.receive(head, body)).unwrap_or(Some(()))?,
            }
        }
        self.has_backlog.store(frames == frames_max, Ordering::Relaxed);
        input.drain(..input.len() - rest.len());
        Some(frames)
    }

    /// Completes when a stream has frames to send.
    pub(super) fn poll_frames(&self, cx: &Context<'_>) -> Poll<()> {
        let mut table = self.table.lock();
        if table.queue.is_empty() {
            table.sender = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Keeps writers from waking the link's task until it [polls](Self::poll_frames) again.
    pub(super) fn forget_sender(&self) {
        self.table.lock().sender = None;
    }

    /// Appends a batch of frames. Returns the number of turns that streams have taken.
    pub(super) fn take_frames(&self, out: &mut Vec<u8>) -> usize {
        let mut table = self.table.lock();
        let mut turns = 0;
        while out.len() < BATCH_BYTES
            && let Some(id) = table.queue.pop_front()
        {
            turns += 1;
            table.update(id, |stream| {
                stream.is_queued = false;
                stream.put_frames(id, out);
            });
        }
        turns
    }

    /// Appends a frame with the budget that this node can afford now.
    pub(super) fn put_budget(&self, out: &mut Vec<u8>) {
        let free_bytes = self.pool.shared_limit().saturating_sub(self.pool.used());
        let bytes = BUDGET_BYTES_MAX.min(free_bytes / BUDGET_DIVISOR) as u32;
        StreamHead { kind: StreamKind::Budget, stream: 0, bytes }.put(out);
    }

    /// Closes the link unless it has streams. Returns whether it is closed.
    pub(super) fn close_if_unused(&self) -> bool {
        let mut table = self.table.lock();
        table.is_closed |= table.streams.is_empty();
        table.is_closed
    }

    /// Ends all streams.
    pub(super) async fn close(&self) {
        self.table.lock().is_closed = true;
        self.has_backlog.store(false, Ordering::Relaxed);
        let ids = Vec::from_iter(self.table.lock().streams.keys().copied());
        for group in ids.chunks(WAKE_GROUP) {
            for id in group {
                self.table.lock().update(*id, StreamState::reset);
            }
            Host::yield_now().await;
        }
    }
}

/// One end of a stream. Bytes that were written are still sent after it is dropped.
pub(super) struct LinkStream {
    link: Arc<Multiplexer>,
    id: u64,
}

const HAS_STATE: &str = "a stream stays in its table until the handle is dropped";

impl LinkStream {
    /// Waits for the peer's first bytes. Returns false if the stream ends without any.
    pub(super) async fn is_answered(&self) -> bool {
        poll_fn(|cx| self.poll_input(cx, |stream| !stream.unread.is_empty())).await
    }

    fn poll_input<R>(&self, cx: &Context<'_>, read: impl FnOnce(&mut StreamState) -> R) -> Poll<R> {
        let poll = |stream: &mut StreamState| {
            if stream.unread.is_empty() && !stream.has_input_ended {
                stream.reader = Some(cx.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(read(stream))
        };
        self.link.table.lock().update(self.id, poll).expect(HAS_STATE)
    }
}

impl AsyncRead for LinkStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll_input(cx, |stream| {
            let count = stream.unread.len().min(buf.remaining());
            buf.put_slice(&stream.unread.bytes()[..count]);
            stream.unread.advance(count);
            stream.uncredited_bytes += count;
            Ok(())
        })
    }
}

impl AsyncWrite for LinkStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let mut table = self.link.table.lock();
        let StreamTable { budget_bytes, borrowed_bytes, .. } = *table;
        let write = |stream: &mut StreamState| {
            if stream.is_reset || stream.sending != Sending::Open {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            let loan_bytes = budget_bytes.saturating_sub(borrowed_bytes - stream.borrowed_bytes()) / LOAN_DIVISOR;
            let credit_bytes = (OWN_WINDOW_BYTES + loan_bytes).saturating_sub(stream.in_flight_bytes);
            let room = credit_bytes.min(BATCH_BYTES - stream.unsent.len());
            if room == 0 {
                stream.writer = Some(cx.waker().clone());
                return Poll::Pending;
            }

            let count = room.min(buf.len());
            stream.unsent.tail().extend_from_slice(&buf[..count]);
            stream.in_flight_bytes += count;
            Poll::Ready(Ok(count))
        };
        table.update(self.id, write).expect(HAS_STATE)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.link.table.lock().update(self.id, |stream| stream.sending = Sending::OwesEnd);
        Poll::Ready(Ok(()))
    }
}

impl Drop for LinkStream {
    fn drop(&mut self) {
        self.link.table.lock().update(self.id, |stream| {
            stream.sending = Sending::Dropped;
            if stream.opening.is_some() && stream.unsent.is_empty() {
                // The peer never has to know of it.
                stream.reset();
            }
        });
    }
}

#[cfg(test)]
mod tests;

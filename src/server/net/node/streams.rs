//! [`Multiplexer`]: the byte streams on one [shared link](super::shared_link), and their flow control.
//!
//! Relays and sessions use a [`LinkStream`] like a socket, while the link's task exchanges frames with the peer. Streams
//! with output take turns, one frame each. Bytes are *in flight* from the write until the peer reports that they were
//! read, and each stream may have [`WINDOW_BYTES`] in flight.
//!
//! Bulk data would be copied twice more here, wait for that window on a long-distance link, and queue in front of other
//! clients on a slow one. A stream that carries it therefore moves to a *dedicated link*, without its user noticing:
//!
//! ```text
//! each end: gets the dedicated link -> sends CONNECTED -> has the peer's CONNECTED -> sends MOVED -> writes there
//! ```
//!
//! **Invariant:** the receiver accepts every frame at once, so a stream that nobody reads blocks no other. Its bytes are
//! bounded and charged to the memory pool. **Checked by** `stalled_streams_are_bounded_and_block_no_other`.
//!
//! **Invariant:** the dedicated link is read only after all bytes that precede MOVED, so a failure of either link can end
//! a stream but cannot leave a gap in it. **Checked by** `a_stream_moves_at_any_point_without_a_gap`.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::pipe::ByteQueue;
use crate::clients::WAKE_GROUP;
use crate::resume::format::{StreamHead, StreamKind};
use aidb_consensus::membership::bus::transport::Wire;
use aidb_consensus::runtime::Runtime;
use aidb_engine::base::memory_pool::{MemoryPool, Reservation};
use aidb_env::Mutex;

/// The bytes that a stream may have in flight.
const WINDOW_BYTES: usize = 64 << 10;
/// A stream needs a dedicated link once it has carried this much in large frames.
pub(super) const BULK_BYTES: usize = 48 << 10;
/// A frame is large if it has this fraction of that amount. Smaller ones gain more from sharing system calls.
const LARGE_FRAME_DIVISOR: usize = 6;
/// The size at which a batch of frames is complete.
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

/// The progress of a stream's output toward a dedicated link.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Moving {
    #[default]
    Unneeded,
    Requested,
    OwesConnected,
    Connected,
    Moved,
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
    /// Whether the shared link brings no more bytes.
    has_input_ended: bool,
    /// Whether the peer has dropped the stream, or the link is closed.
    is_reset: bool,
    reader: Option<Waker>,

    /// The bytes in large frames, in both directions.
    bulk_bytes: usize,
    /// The dedicated link, until the handle takes it.
    dedicated: Option<Wire>,
    moving: Moving,
    /// What the peer has reported about its own progress.
    peer_moving: Moving,
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

impl StreamState {
    fn charged_bytes(&self) -> usize {
        (self.unsent.capacity() / CHARGE_BYTES + self.unread.capacity() / CHARGE_BYTES) * CHARGE_BYTES
    }

    fn owes_credit(&self) -> bool {
        self.uncredited_bytes >= WINDOW_BYTES / 2
    }

    fn owes_moved(&self) -> bool {
        self.moving == Moving::Connected && self.peer_moving >= Moving::Connected && self.sending == Sending::Open
    }

    /// Counts a DATA frame toward `bulk_bytes_max`.
    fn count_frame(&mut self, bytes: usize, bulk_bytes_max: usize) {
        if self.moving == Moving::Unneeded && bytes >= bulk_bytes_max / LARGE_FRAME_DIVISOR {
            self.bulk_bytes += bytes;
        }
    }

    fn has_frames(&self) -> bool {
        let is_ending = matches!(self.sending, Sending::OwesEnd | Sending::Dropped);
        let is_moving = self.moving == Moving::OwesConnected || self.owes_moved();
        let has_bytes = !self.unsent.is_empty() || self.opening.is_some();
        !self.is_reset && (has_bytes || self.owes_credit() || is_ending || is_moving)
    }

    /// Ends both directions, unless they have moved. Bytes that have arrived stay readable.
    fn reset(&mut self) {
        self.is_reset = true;
        self.has_input_ended = true;
        self.unsent = ByteQueue::default();
        self.in_flight_bytes = 0;
        wake(&mut self.reader);
        wake(&mut self.writer);
    }

    /// Appends the frames for one turn.
    fn put_frames(&mut self, stream: u64, bulk_bytes_max: usize, out: &mut Vec<u8>) {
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
        if self.moving == Moving::OwesConnected {
            put(StreamKind::Connected, 0, &[]);
            self.moving = Moving::Connected;
        }

        let count = self.unsent.len().min(StreamHead::BODY_BYTES_MAX);
        if count > 0 {
            put(StreamKind::Data, count, &self.unsent.bytes()[..count]);
            self.unsent.advance(count);
            self.count_frame(count, bulk_bytes_max);
        }

        match self.sending {
            // A reset has dropped bytes, so the peer must not continue after them.
            _ if !self.unsent.is_empty() || self.is_reset => {}
            Sending::Open if self.owes_moved() => {
                put(StreamKind::Moved, 0, &[]);
                self.moving = Moving::Moved;
                wake(&mut self.writer);
            }
            Sending::OwesEnd => {
                put(StreamKind::End, 0, &[]);
                self.sending = Sending::Ended;
            }
            Sending::Dropped => {
                put(StreamKind::Close, 0, &[]);
                self.reset();
            }
            _ => {}
        }
    }

    /// Applies a frame from the peer. Returns `None` if it violates the protocol.
    fn receive(&mut self, head: StreamHead, body: &[u8], bulk_bytes_max: usize) -> Option<()> {
        match head.kind {
            _ if self.is_reset => {}
            StreamKind::Credit => {
                self.in_flight_bytes = self.in_flight_bytes.checked_sub(head.bytes as usize)?;
                wake(&mut self.writer);
            }
            StreamKind::Close => self.reset(),
            StreamKind::Connected => self.peer_moving = self.peer_moving.max(Moving::Connected),
            StreamKind::Moved if self.moving < Moving::Connected => return None,
            StreamKind::Moved => {
                self.peer_moving = Moving::Moved;
                self.has_input_ended = true;
                wake(&mut self.reader);
            }
            _ if self.unread.len() + body.len() > WINDOW_BYTES => return None,
            _ => {
                self.count_frame(body.len(), bulk_bytes_max);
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
    bulk_bytes_max: usize,
    /// The streams that have reached that limit, until the link's task takes them.
    bulk_streams: Vec<u64>,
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
        let result = change(stream);

        if stream.is_reset && stream.sending == Sending::Dropped {
            self.streams.remove(&id);
            self.memory.resize(other_bytes);
            if self.streams.is_empty() {
                wake(&mut self.sender);
            }
            return Some(result);
        }

        if stream.moving == Moving::Unneeded && stream.bulk_bytes >= self.bulk_bytes_max {
            stream.moving = Moving::Requested;
            self.bulk_streams.push(id);
        }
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
    /// Whether frames have arrived that the streams have not been given yet.
    pub(super) has_backlog: AtomicBool,
}

impl Multiplexer {
    /// Creates an end that requests a dedicated link for a stream after `bulk_bytes_max` in large frames.
    pub(super) fn new(pool: &Arc<MemoryPool>, bulk_bytes_max: usize) -> Arc<Multiplexer> {
        let table = StreamTable {
            streams: BTreeMap::new(),
            last_id: 0,
            queue: VecDeque::new(),
            bulk_bytes_max,
            bulk_streams: Vec::new(),
            memory: pool.reservation(),
            is_closed: false,
            sender: None,
        };
        Arc::new(Multiplexer { table: Mutex::new(table), has_backlog: AtomicBool::new(false) })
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
        Some(LinkStream::new(self, id))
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
            let bulk_bytes_max = table.bulk_bytes_max;
            match head.kind {
                StreamKind::KeepAlive => {}
                StreamKind::Open if head.stream <= table.last_id => return None,
                StreamKind::Open => {
                    table.last_id = head.stream;
                    table.streams.insert(head.stream, Box::default());
                    drop(table);
                    accept(body, LinkStream::new(self, head.stream));
                }
                // A frame may have crossed this side's CLOSE.
                _ => table
                    .update(head.stream, |stream| stream.receive(head, body, bulk_bytes_max))
                    .unwrap_or(Some(()))?,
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
        let bulk_bytes_max = table.bulk_bytes_max;
        let mut turns = 0;
        while out.len() < BATCH_BYTES
            && let Some(id) = table.queue.pop_front()
        {
            turns += 1;
            table.update(id, |stream| {
                stream.is_queued = false;
                stream.put_frames(id, bulk_bytes_max, out);
            });
        }
        turns
    }

    /// Returns the streams that have come to need a dedicated link since the last call.
    pub(super) fn take_bulk_streams(&self) -> Vec<u64> {
        std::mem::take(&mut self.table.lock().bulk_streams)
    }

    /// Returns whether both ends still use a stream.
    pub(super) fn is_open(&self, id: u64) -> bool {
        self.table.lock().streams.get(&id).is_some_and(|stream| !stream.is_reset)
    }

    /// Gives a stream its dedicated link. That replaces an unused one, which the peer has given up on.
    pub(super) fn dedicate(&self, id: u64, wire: Wire) {
        self.table.lock().update(id, |stream| {
            if stream.moving.max(stream.peer_moving) < Moving::Moved {
                stream.dedicated = Some(wire);
                stream.moving = stream.moving.max(Moving::OwesConnected);
            }
        });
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
            Runtime::yield_now().await;
        }
    }
}

/// One end of a stream. Bytes that were written are still sent after it is dropped.
pub(super) struct LinkStream {
    link: Arc<Multiplexer>,
    id: u64,
    dedicated: Option<Wire>,
    /// The directions that use the dedicated link, and so bypass the table.
    has_input_moved: bool,
    has_output_moved: bool,
}

const HAS_STATE: &str = "a stream stays in its table until the handle is dropped";

impl LinkStream {
    fn new(link: &Arc<Multiplexer>, id: u64) -> LinkStream {
        LinkStream { link: link.clone(), id, dedicated: None, has_input_moved: false, has_output_moved: false }
    }

    /// Waits for the peer's first bytes. Returns false if the stream ends without any.
    pub(super) async fn is_answered(&mut self) -> bool {
        poll_fn(move |cx| self.poll_input(cx, |stream| !stream.unread.is_empty())).await
    }

    fn dedicated(&mut self) -> Pin<&mut Wire> {
        Pin::new(self.dedicated.get_or_insert_with(|| {
            let wire = self.link.table.lock().update(self.id, |stream| stream.dedicated.take());
            wire.expect(HAS_STATE).expect("a stream moves only after it has a dedicated link")
        }))
    }

    /// Changes the sending side on the shared link. Returns `None` instead if the output has moved.
    fn update_output<R>(&mut self, change: impl FnOnce(&mut StreamState) -> R) -> Option<R> {
        if self.has_output_moved {
            return None;
        }
        let change = |stream: &mut StreamState| (stream.moving != Moving::Moved).then(|| change(stream));
        let result = self.link.table.lock().update(self.id, change).expect(HAS_STATE);
        self.has_output_moved = result.is_none();
        result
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
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.has_input_moved {
            let read = |stream: &mut StreamState| {
                let has_moved = stream.unread.is_empty() && stream.peer_moving == Moving::Moved;
                let count = stream.unread.len().min(buf.remaining());
                buf.put_slice(&stream.unread.bytes()[..count]);
                stream.unread.advance(count);
                stream.uncredited_bytes += count;
                has_moved
            };
            self.has_input_moved = ready!(self.poll_input(cx, read));
        }
        if self.has_input_moved { self.dedicated().poll_read(cx, buf) } else { Poll::Ready(Ok(())) }
    }
}

impl AsyncWrite for LinkStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let write = |stream: &mut StreamState| {
            if stream.is_reset || stream.sending != Sending::Open {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            let room = WINDOW_BYTES - stream.in_flight_bytes;
            if room == 0 || stream.owes_moved() {
                stream.writer = Some(cx.waker().clone());
                return Poll::Pending;
            }

            let count = room.min(buf.len());
            stream.unsent.tail().extend_from_slice(&buf[..count]);
            stream.in_flight_bytes += count;
            Poll::Ready(Ok(count))
        };
        self.update_output(write).unwrap_or_else(|| self.dedicated().poll_write(cx, buf))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.has_output_moved { self.dedicated().poll_flush(cx) } else { Poll::Ready(Ok(())) }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.update_output(|stream| stream.sending = Sending::OwesEnd) {
            Some(()) => Poll::Ready(Ok(())),
            None => self.dedicated().poll_shutdown(cx),
        }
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

//! An in-memory byte stream between a leader's own clients and their sessions.
//!
//! Unlike tokio's `duplex`, it frees a large buffer once it is empty, so idle connections hold little memory.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use aidb_env::Mutex;

/// Maximum number of unread bytes in each direction, which matches a session's largest read.
pub(super) const WINDOW_BYTES: usize = 256 << 10;
/// Maximum capacity of an empty queue.
const KEPT_BYTES_MAX: usize = 2 << 10;

/// A contiguous first-in, first-out buffer.
#[derive(Default)]
pub(super) struct ByteQueue {
    buffer: Vec<u8>,
    start: usize,
}

impl ByteQueue {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.buffer[self.start..]
    }

    pub(super) fn len(&self) -> usize {
        self.buffer.len() - self.start
    }

    pub(super) fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    pub(super) fn capacity(&self) -> usize {
        self.buffer.capacity()
    }

    /// Returns the buffer, which the caller may only append to.
    pub(super) fn tail(&mut self) -> &mut Vec<u8> {
        &mut self.buffer
    }

    /// Removes the first `count` bytes.
    pub(super) fn advance(&mut self, count: usize) {
        self.start += count;
        if self.start == self.buffer.len() {
            self.buffer.clear();
        } else if self.start >= self.len() {
            self.buffer.drain(..self.start);
        } else {
            return;
        }
        self.start = 0;
        if self.buffer.capacity() > KEPT_BYTES_MAX + 4 * self.buffer.len() {
            self.buffer = self.buffer.clone();
        }
    }
}

/// One direction of a pipe.
#[derive(Default)]
struct Lane {
    unread: ByteQueue,
    is_closed: bool,
    /// The reader if the lane is empty, or the writer if it is full.
    waiting: Option<Waker>,
}

/// One end of a pipe.
pub(super) struct Pipe {
    incoming: Arc<Mutex<Lane>>,
    outgoing: Arc<Mutex<Lane>>,
}

impl Pipe {
    pub(super) fn pair() -> (Pipe, Pipe) {
        let one = Pipe { incoming: Arc::default(), outgoing: Arc::default() };
        let other = Pipe { incoming: one.outgoing.clone(), outgoing: one.incoming.clone() };
        (one, other)
    }
}

/// Unlocks a lane that has changed, and wakes its other end.
fn wake(mut lane: impl std::ops::DerefMut<Target = Lane>) {
    let waiting = lane.waiting.take();
    drop(lane);
    if let Some(waiting) = waiting {
        waiting.wake();
    }
}

fn close(lane: &Mutex<Lane>) {
    let mut lane = lane.lock();
    lane.is_closed = true;
    wake(lane);
}

impl AsyncRead for Pipe {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut lane = self.incoming.lock();
        if lane.unread.is_empty() && !lane.is_closed {
            lane.waiting = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let count = lane.unread.len().min(buf.remaining());
        buf.put_slice(&lane.unread.bytes()[..count]);
        lane.unread.advance(count);
        wake(lane);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let mut lane = self.outgoing.lock();
        if lane.is_closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let room = WINDOW_BYTES - lane.unread.len();
        if room == 0 {
            lane.waiting = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let count = room.min(buf.len());
        lane.unread.tail().extend_from_slice(&buf[..count]);
        wake(lane);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        close(&self.outgoing);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        close(&self.incoming);
        close(&self.outgoing);
    }
}

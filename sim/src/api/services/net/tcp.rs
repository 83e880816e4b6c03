//! The two halves of a [`TcpStream`].

use super::TcpStream;
use super::endpoints::{Endpoint, Half, Owner};
use crate::api::services::faults::{accepted_bytes, split_read};
use crate::api::services::state::try_with_state;
use crate::fault::service::Counter;
use crate::runtime::world::{Caller, caller};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

/// A write is split within this many bytes, the payload of an Ethernet frame.
const SEGMENT_BYTES: usize = 1460;
/// A longer read is always short.
const READ_BYTES_MAX: usize = 64 << 10;
/// The second part of a split write arrives after one of these delays. The long ones are retransmissions.
const SPLIT_DELAYS_MS: [u64; 8] = [0, 0, 1, 5, 10, 40, 200, 600];

/// The reading half of a [`TcpStream`].
#[derive(Debug)]
pub struct OwnedReadHalf {
    pub(super) inner: turmoil::net::tcp::OwnedReadHalf,
    endpoint: Arc<Endpoint>,
    owner: Owner,
    /// Completes when the rest of a split write arrives.
    delay: Option<Pin<Box<Sleep>>>,
}

/// The writing half of a [`TcpStream`]. Dropping it shuts that direction down.
#[derive(Debug)]
pub struct OwnedWriteHalf {
    inner: turmoil::net::tcp::OwnedWriteHalf,
    endpoint: Arc<Endpoint>,
    owner: Owner,
    is_shut_down: bool,
}

pub(super) fn wrap(stream: turmoil::net::TcpStream, owner: Owner) -> io::Result<TcpStream> {
    let endpoint = Arc::new(Endpoint::register((stream.local_addr()?, stream.peer_addr()?), owner));
    let (reader, writer) = stream.into_split();
    Ok(TcpStream {
        reader: OwnedReadHalf { inner: reader, endpoint: endpoint.clone(), owner, delay: None },
        writer: OwnedWriteHalf { inner: writer, endpoint, owner, is_shut_down: false },
    })
}

impl OwnedReadHalf {
    /// Waits for data, and copies some of it into `buffer` without consuming it.
    ///
    /// # Errors
    /// The connection was reset.
    pub async fn peek(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        poll_fn(|context| {
            ready!(self.poll_readable(context))?;
            Pin::new(&mut self.inner).poll_peek(context, &mut ReadBuf::new(buffer))
        })
        .await
    }

    fn poll_readable(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.endpoint.check(Half::Read, context.waker())?;
        if let Some(delay) = &mut self.delay {
            ready!(delay.as_mut().poll(context));
            self.delay = None;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for OwnedReadHalf {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_readable(context))?;
        if self.owner == Owner::HttpClient {
            return Pin::new(&mut self.inner).poll_read(context, buffer);
        }

        let segment = buffer.initialize_unfilled_to(buffer.remaining().min(SEGMENT_BYTES));
        let available = ready!(Pin::new(&mut self.inner).poll_peek(context, &mut ReadBuf::new(segment)))?;
        if available > 1
            && let Some(salt) = try_with_state(split_read).flatten()
        {
            let length = 1 + (salt % (available as u64 - 1)) as usize;
            ready!(Pin::new(&mut self.inner).poll_read(context, &mut ReadBuf::new(&mut segment[..length])))?;
            buffer.advance(length);
            self.endpoint.note_read(length);
            self.delay = Some(Box::pin(sleep(Duration::from_millis(SPLIT_DELAYS_MS[(salt >> 61) as usize]))));
            return Poll::Ready(Ok(()));
        }

        // Turmoil returns one write at a time. An error or the end of the stream is reported again by the next read.
        let mut merged = ReadBuf::new(buffer.initialize_unfilled_to(buffer.remaining().min(READ_BYTES_MAX)));
        while merged.remaining() > 0 {
            let remaining = merged.remaining();
            let _ = Pin::new(&mut self.inner).poll_read(context, &mut merged);
            if merged.remaining() == remaining {
                break;
            }
        }
        let length = merged.filled().len();
        buffer.advance(length);
        self.endpoint.note_read(length);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for OwnedWriteHalf {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // A real crash runs no destructors, so they must not send anything.
        if matches!(caller(), Caller::Dying) {
            return Poll::Ready(Ok(bytes.len()));
        }
        self.endpoint.check(Half::Write, context.waker())?;
        let length = self.endpoint.writable_bytes(bytes.len());
        if length == 0 && !bytes.is_empty() {
            return Poll::Pending;
        }
        let length = if self.owner == Owner::Application { accepted_bytes(Counter::TcpWrites, length) } else { length };
        let written = ready!(Pin::new(&mut self.inner).poll_write(context, &bytes[..length]))?;
        self.endpoint.note_write(written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Turmoil rejects a second shutdown, which a kernel accepts.
        if !self.is_shut_down {
            ready!(Pin::new(&mut self.inner).poll_shutdown(context))?;
            self.is_shut_down = true;
        }
        Poll::Ready(Ok(()))
    }
}

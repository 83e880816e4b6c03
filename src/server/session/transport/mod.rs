//! [`Transport`]: a session's output on its way to the peer.
//!
//! The session loads replies or messages whenever the transport is empty, and sends them to any byte stream. It does
//! not see whether the peer is the client itself or the entry node of a resumable connection, which needs [`framing`].
//!
//! A reply with deferred parts is *streamed*: the send buffer is refilled with the next chunk as soon as it drains, so
//! the session sees one long write.

mod framing;

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::AsyncWrite;

use super::KEPT_BYTES_MAX;
use super::memory::resident_bytes;
use crate::Server;
use crate::clients::Client;
use crate::clients::snapshot_hold::SnapshotHold;
use crate::commands::SessionState;
use aidb_engine::base::Result;
use aidb_env::hooks;
use aidb_env::planted;
use aidb_redis::command::db::Observed;
use aidb_redis::resp::{Parser, ReplyStream};
use framing::Framing;

/// How much of its input a session has answered with the replies that it loads.
#[derive(Clone, Copy)]
pub(super) struct Progress<'s> {
    pub(super) parser: &'s Parser,
    /// The number of parsed requests that were executed.
    pub(super) executed: usize,
    /// Whether the last of them has no reply yet.
    pub(super) is_pending: bool,
    /// Whether the session ends after these replies.
    pub(super) is_last: bool,
}

/// The sending side of a connection.
#[derive(Default)]
pub(super) struct Transport {
    /// The send buffer, and the number of its bytes sent so far.
    output: Vec<u8>,
    sent: usize,
    /// The source of further output, while a large reply is being sent.
    stream: Option<Box<ReplyStream>>,
    /// Set while that reply, or one that is stuck behind the send buffer, has deferred parts.
    snapshot: Option<SnapshotHold>,
    /// Whether the writer still buffers bytes, as TLS does when the peer is not reading.
    unflushed: bool,
    framing: Option<Box<Framing>>,
}

impl Transport {
    /// Returns whether more output can be loaded.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.output.is_empty()
    }

    /// Returns whether everything has been sent and flushed.
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.output.is_empty() && !self.unflushed
    }

    #[inline]
    pub(super) fn is_streaming(&self) -> bool {
        self.stream.is_some()
    }

    /// Takes the session's finished replies.
    ///
    /// # Errors
    /// A streamed reply cannot be read, so the connection must be closed.
    #[inline]
    pub(super) fn load_replies(
        &mut self,
        server: &Server,
        state: &mut SessionState,
        progress: Progress<'_>,
    ) -> Result<()> {
        if state.out.has_deferred() {
            if let Some(framing) = &mut self.framing {
                framing.prepare_trailer(state, progress);
            }
            self.hold_snapshot(&state.client);
            self.stream = Some(Box::new(state.out.take_replies()));
            return self.continue_stream(server, &state.client);
        }

        let frame = self.framing.as_mut().and_then(|framing| framing.next_frame(state, progress));
        std::mem::swap(&mut self.output, state.out.buffer());
        if !self.output.is_empty() {
            server.backend.databases().observe(|| Observed::Sent(&self.output));
            hooks::reached("server.replying");
        }
        if let (Some(frame), Some(framing)) = (frame, &mut self.framing) {
            framing.wrap(&mut self.output, &frame);
        }
        Ok(())
    }

    /// Lists `client` as holding a snapshot until the next streamed reply has been sent.
    pub(super) fn hold_snapshot(&mut self, client: &Arc<Client>) {
        self.snapshot.get_or_insert_with(|| client.hold_snapshot());
    }

    /// Takes the messages that `fill` writes. It returns whether it has written the last one completely.
    pub(super) fn load_messages(&mut self, fill: impl FnOnce(&mut Vec<u8>) -> bool) {
        let is_last = fill(&mut self.output);
        if let Some(framing) = &mut self.framing {
            framing.wrap_chunk(&mut self.output, is_last);
        }
    }

    /// Writes part of the output, and flushes after the last byte. The caller must then [`advance`](Self::advance).
    pub(super) async fn send(&mut self, writer: &mut (impl AsyncWrite + Unpin)) -> io::Result<usize> {
        poll_fn(|cx| self.poll_send(cx, writer)).await
    }

    pub(super) fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<usize>> {
        let bytes = &self.output[self.sent..];
        let written = match bytes {
            [] => 0,
            _ => ready!(Pin::new(&mut *writer).poll_write(cx, bytes))?,
        };
        if written == 0 && !bytes.is_empty() {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        let flushes = written == bytes.len();
        planted!("tls_unflushed" => let flushes = false);
        self.unflushed = flushes && Pin::new(&mut *writer).poll_flush(cx)?.is_pending();
        if self.unflushed && bytes.is_empty() { Poll::Pending } else { Poll::Ready(Ok(written)) }
    }

    /// Records that `written` bytes were sent.
    ///
    /// # Errors
    /// Same as [`load_replies`](Self::load_replies).
    #[inline]
    pub(super) fn advance(&mut self, server: &Server, client: &Client, written: usize) -> Result<()> {
        self.sent += written;
        server.stats.writes.add(1);
        if self.sent < self.output.len() {
            return Ok(());
        }

        let overhead_bytes = self.framing.as_ref().map_or(0, |framing| framing.overhead_bytes);
        server.stats.output_bytes.add(self.sent.saturating_sub(overhead_bytes) as u64);
        self.output.clear();
        self.output.shrink_to(KEPT_BYTES_MAX);
        self.sent = 0;
        if self.is_streaming() { self.continue_stream(server, client) } else { Ok(()) }
    }

    /// Fills the empty send buffer with the next chunk, if there is one.
    #[cold]
    fn continue_stream(&mut self, server: &Server, client: &Client) -> Result<()> {
        let Some(mut stream) = self.stream.take() else { return Ok(()) };
        let has_chunk = stream.read(&mut self.output).inspect_err(|_| self.output.clear())?;
        if has_chunk {
            self.stream = Some(stream);
            // A client that is still receiving a reply is not idle.
            let now = server.env.now();
            client.notes(|notes| notes.active = now);
        } else {
            self.snapshot = None;
        }

        match &mut self.framing {
            Some(framing) if has_chunk => framing.wrap_chunk(&mut self.output, false),
            Some(framing) => framing.write_trailer(&mut self.output),
            None => {}
        }
        Ok(())
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.output.len() - self.sent
    }

    #[inline]
    pub(super) fn capacity(&self) -> usize {
        self.output.capacity()
    }

    /// Returns the memory to charge to the pool.
    #[inline]
    pub(super) fn held_bytes(&self) -> usize {
        resident_bytes(self.output.len(), self.output.capacity())
            + self.stream.as_ref().map_or(0, |stream| stream.buffered_bytes())
    }

    /// Shrinks the send buffer to `capacity` if it is empty.
    pub(super) fn shrink_to(&mut self, capacity: usize) {
        if self.output.is_empty() {
            self.output.shrink_to(capacity);
        }
    }

    /// Frees all output that has not been sent.
    pub(super) fn discard(&mut self) {
        *self = Transport { framing: self.framing.take(), ..Transport::default() };
    }
}

//! [`MessageBacklog`]: sends a large outbox in chunks, so that subscribers share its messages instead of each copying
//! them all.
//!
//! The backlog is filled only while no reply is buffered, and is sent before any later reply.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};

use super::Session;
use aidb_redis::command::db::Observed;

const CHUNK_BYTES: usize = 64 << 10;

/// Messages that have left the outbox but are not in the send buffer yet.
#[derive(Default)]
pub(super) struct MessageBacklog {
    frames: VecDeque<Bytes>,
    bytes: usize,
}

impl MessageBacklog {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// Returns the memory of the list. The messages are charged separately.
    #[inline]
    pub(super) fn list_bytes(&self) -> usize {
        self.frames.capacity() * size_of::<Bytes>()
    }
}

impl Session {
    /// Moves the outbox to the backlog. Returns false if earlier output has to be sent first.
    #[cold]
    pub(super) fn fill_backlog(&mut self) -> bool {
        if !self.state.out.is_empty() || !self.backlog.is_empty() {
            return false;
        }

        let frames = self.state.client.collect();
        for frame in &frames {
            self.server.backend.databases().observe(|| Observed::Sent(frame));
        }
        self.backlog = MessageBacklog { bytes: frames.iter().map(Bytes::len).sum(), frames: frames.into() };
        self.state.client.set_backlog_bytes(self.backlog.bytes);
        true
    }

    /// Copies the next chunk of the backlog to the send buffer.
    #[cold]
    pub(super) fn take_backlog_chunk(&mut self) {
        let backlog = &mut self.backlog;
        self.transport.load_messages(|output| {
            while output.len() < CHUNK_BYTES
                && let Some(frame) = backlog.frames.front_mut()
            {
                let len = frame.len().min(CHUNK_BYTES - output.len());
                output.extend_from_slice(&frame[..len]);
                frame.advance(len);
                backlog.bytes -= len;
                if frame.is_empty() {
                    backlog.frames.pop_front();
                }
            }
            backlog.is_empty()
        });

        if backlog.is_empty() {
            *backlog = MessageBacklog::default();
        }
        self.state.client.set_backlog_bytes(backlog.bytes);
    }
}

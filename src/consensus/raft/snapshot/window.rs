//! [`ChunkWindow`]: keeps several snapshot chunks in flight, so that distance does not limit a transfer's speed.
//!
//! The leader sends chunks before they are requested, and takes the first request for such a chunk as the
//! acknowledgement of those before it. Any other request means that a chunk was lost, and restarts the window there.
//!
//! The window grows by one chunk with each request, but only while the link has no backlog, because Raft's own messages
//! wait in the same queue. It therefore stays small on a slow link.
//!
//! **Invariant:** without losses, each chunk is sent once. **Checked by** `the_window_grows_until_the_link_is_busy`.

use crate::raft::machine::SnapshotReader;
use ::bytes::Bytes;
use std::collections::VecDeque;

/// Maximum bytes in flight. This fills 1 Gbit/s at 80 ms, and leaves room in the 16 MiB that a link may queue.
pub(in crate::raft) const WINDOW_BYTES: usize = 12 << 20;
/// Maximum number of chunks sent ahead of their requests.
const CHUNKS_AHEAD_MAX: usize = 12;
/// After a loss, this many chunks are sent only on request, in case the window has overflowed a queue.
const CAUTIOUS_CHUNKS: u32 = 16;

/// What a leader needs to know to send chunks ahead.
#[derive(Clone, Copy)]
pub(in crate::raft) struct WindowConfig {
    pub(in crate::raft) bytes_max: usize,
    /// Returns the position that a follower requests after storing a chunk, or `None` after the last one.
    pub(in crate::raft) position_after: fn(&[u8]) -> Option<Bytes>,
}

/// The chunks that are on their way to one follower.
#[derive(Default)]
pub(super) struct ChunkWindow {
    /// The position and size of the chunk that was requested last.
    awaited: Option<(Bytes, usize)>,
    /// The same for the chunks that were sent after it.
    ahead: VecDeque<(Bytes, usize)>,
    /// The position of the first chunk that has not been sent, if there is one and it is known.
    unsent: Option<Bytes>,
    cautious_chunks: u32,
}

impl ChunkWindow {
    /// Records a request, and returns whether its chunk is already on its way.
    pub(super) fn acknowledge(&mut self, position: &Bytes) -> bool {
        if let Some(at) = self.ahead.iter().position(|(sent, _)| sent == position) {
            self.awaited = self.ahead.drain(..=at).next_back();
            return true;
        }

        let is_repeated = self.awaited.as_ref().is_some_and(|(awaited, _)| awaited == position);
        let cautious_chunks = match is_repeated || !self.ahead.is_empty() {
            true => CAUTIOUS_CHUNKS,
            false => self.cautious_chunks.saturating_sub(1),
        };
        *self = ChunkWindow { cautious_chunks, ..ChunkWindow::default() };
        false
    }

    /// Records that the requested chunk was sent.
    pub(super) fn note_sent(&mut self, config: WindowConfig, position: &Bytes, chunk: &[u8]) {
        self.awaited = Some((position.clone(), chunk.len()));
        self.unsent = (config.position_after)(chunk);
    }

    /// Reads the next chunk to send ahead and returns it with its position, unless the window is full.
    pub(super) fn read_ahead(&mut self, config: WindowConfig, data: &dyn SnapshotReader) -> Option<(Bytes, Bytes)> {
        let bytes: usize = self.awaited.iter().chain(&self.ahead).map(|(_, bytes)| bytes).sum();
        if bytes >= config.bytes_max || self.ahead.len() == CHUNKS_AHEAD_MAX || self.cautious_chunks > 0 {
            return None;
        }

        // An error recurs when the follower requests this chunk, and is handled then.
        let position = self.unsent.take()?;
        let chunk = data.read(&position).ok()?;
        self.unsent = (config.position_after)(&chunk);
        self.ahead.push_back((position.clone(), chunk.len()));
        Some((position, chunk))
    }
}

/// The chunks that have overtaken the one that a follower is waiting for.
#[derive(Default)]
pub(super) struct EarlyChunks(VecDeque<(Bytes, Bytes)>);

impl EarlyChunks {
    /// Keeps a chunk. It may also be a late duplicate, so the oldest one makes room.
    pub(super) fn keep(&mut self, position: &Bytes, chunk: &Bytes) {
        if self.0.len() == CHUNKS_AHEAD_MAX {
            self.0.pop_front();
        }
        self.0.push_back((position.clone(), chunk.clone()));
    }

    pub(super) fn take(&mut self, position: &Bytes) -> Option<Bytes> {
        let at = self.0.iter().position(|(early, _)| early == position)?;
        self.0.remove(at).map(|(_, chunk)| chunk)
    }
}

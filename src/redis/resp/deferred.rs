//! Deferred reply parts, which let a large reply be encoded while it is being sent.
//!
//! A command writes the start of its reply and [defers](Encoder::defer) the rest. The encoder remembers where each part
//! belongs, so later replies can follow it in the buffer. The session then sends everything through a [`ReplyStream`].
//!
//! **Invariant:** a deferred part belongs to the byte before it, and is moved or removed with that byte. **Checked by**
//! `deferred_parts_follow_their_replies`.

use super::{Encoder, Protocol};
use aidb_engine::base::Result;
use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;

/// Appends the next chunk of a reply, and returns whether it was the last one.
type WriteChunk = Box<dyn FnMut(&mut Encoder) -> Result<bool> + Send + Sync>;

/// A part of a reply that has not been encoded yet.
pub(super) struct DeferredPart {
    /// Its offset in the encoder's buffer.
    pub(super) at: usize,
    protocol: Protocol,
    write_chunk: WriteChunk,
}

impl fmt::Debug for DeferredPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeferredPart").field("at", &self.at).finish_non_exhaustive()
    }
}

/// Replies taken from an encoder, including their deferred parts.
#[derive(Debug)]
pub struct ReplyStream {
    bytes: Vec<u8>,
    /// The number of `bytes` that have been read.
    position: usize,
    deferred: VecDeque<DeferredPart>,
}

impl Encoder {
    /// Lets commands defer parts of their replies. The caller must then check [`has_deferred`](Self::has_deferred)
    /// before it sends the buffer.
    pub fn allow_deferring(&mut self) {
        self.may_defer = true;
    }

    pub fn may_defer(&self) -> bool {
        self.may_defer
    }

    #[inline]
    pub fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Returns the replies before the offset `end`, unless one of them has a deferred part.
    pub fn complete_replies(&self, end: usize) -> Option<&[u8]> {
        self.deferred.first().is_none_or(|part| part.at > end).then(|| &self.bytes()[..end])
    }

    /// Continues the current reply with the chunks that `write_chunk` will produce.
    pub fn defer(&mut self, write_chunk: WriteChunk) {
        assert!(self.may_defer && !self.is_empty(), "a deferred part must follow the start of its reply");
        self.deferred.push(DeferredPart { at: self.len(), protocol: self.protocol, write_chunk });
    }

    /// Takes all replies, to send them or to [put some back](Self::put_back).
    pub fn take_replies(&mut self) -> ReplyStream {
        let deferred = std::mem::take(&mut self.deferred).into();
        ReplyStream { bytes: std::mem::take(self.buffer()), position: 0, deferred }
    }

    /// Appends the replies at `range` of `taken`. Successive ranges must ascend.
    pub fn put_back(&mut self, taken: &mut ReplyStream, range: Range<usize>) {
        let passed = taken.deferred.partition_point(|part| part.at <= range.end);
        for part in taken.deferred.drain(..passed).filter(|part| part.at > range.start) {
            self.deferred.push(DeferredPart { at: self.len() + (part.at - range.start), ..part });
        }
        self.raw(&taken.bytes[range]);
    }
}

impl ReplyStream {
    /// Returns the memory of the replies that are already encoded.
    pub fn buffered_bytes(&self) -> usize {
        self.bytes.capacity()
    }

    /// Appends the next chunk to `to`. Returns false at the end of the stream.
    ///
    /// # Errors
    /// A deferred part cannot be read. Its reply is incomplete, so the connection must be closed.
    pub fn read(&mut self, to: &mut Vec<u8>) -> Result<bool> {
        const COPIED_BYTES_MAX: usize = 512 << 10;

        let start = to.len();
        while to.len() == start {
            let next = self.deferred.front().map_or(self.bytes.len(), |part| part.at);
            if self.position < next {
                let end = next.min(self.position + COPIED_BYTES_MAX);
                to.extend_from_slice(&self.bytes[self.position..end]);
                self.position = end;
                break;
            }

            let Some(part) = self.deferred.front_mut() else { return Ok(false) };
            let mut out = Encoder::new(part.protocol);
            std::mem::swap(to, out.buffer());
            let is_complete = (part.write_chunk)(&mut out);
            std::mem::swap(to, out.buffer());
            if is_complete? {
                self.deferred.pop_front();
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deferred_parts_follow_their_replies() {
        let mut out = Encoder::new(Protocol::Resp2);
        out.allow_deferring();
        for name in [b"A", b"B", b"C", b"D"] {
            let mut chunks = 0;
            out.raw(name);
            out.defer(Box::new(move |out| {
                out.raw(&name.to_ascii_lowercase());
                chunks += 1;
                Ok(chunks == 2)
            }));
        }
        out.truncate(3);
        out.before(1, |out| out.raw(b"!"));
        let mut taken = out.take_replies();
        out.put_back(&mut taken, 0..2);
        out.raw(b"--");
        out.put_back(&mut taken, 3..4);

        let mut stream = out.take_replies();
        let mut sent = Vec::new();
        while stream.read(&mut sent).unwrap() {}
        assert_eq!(sent, b"Aaa!--Ccc");
    }
}

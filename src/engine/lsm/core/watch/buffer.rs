//! [`ChangeBuffer`]: a queue of captured operations that needs no allocation for small ones.

use crate::base::key::{SeqNum, ValueKind};
use crate::lsm::config::knobs;
use crate::lsm::data::batch::format::Operation;
use crate::lsm::data::ttl;
use bytes::Bytes;
use std::collections::VecDeque;

/// A put, delete, range delete or merge, without the timestamp prefix of its value.
pub(crate) struct CapturedOperation<'a> {
    pub(crate) kind: ValueKind,
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    /// When it was committed, and when a `PutTtl` expires, on the TTL clock.
    pub(super) time: u64,
    pub(super) expiry: u64,
    /// The expiry by the wall clock, in microseconds since 1970.
    pub(crate) wall_expiry: u64,
}

impl<'a> CapturedOperation<'a> {
    #[inline]
    pub(super) fn new(operation: Operation<'a>, (time, clock_skew): (u64, i64)) -> Self {
        let Operation { kind, key, value, .. } = operation;
        if !matches!(kind, ValueKind::PutTtl | ValueKind::TimedMerge) {
            return CapturedOperation { kind, key, value, time, expiry: 0, wall_expiry: 0 };
        }
        let (expiry, value) = ttl::format::decode(value).expect("the value starts with a timestamp");
        CapturedOperation { kind, key, value, time, expiry, wall_expiry: expiry.saturating_add_signed(clock_skew) }
    }
}

struct Header {
    /// The last sequence number of the operation's batch.
    commit: SeqNum,
    time: u64,
    expiry: u64,
    wall_expiry: u64,
    key_len: u32,
    value_len: u32,
    kind: ValueKind,
}

/// It is filled completely before it is read.
#[derive(Default)]
pub(super) struct ChangeBuffer {
    headers: Vec<Header>,
    /// Keys and small values, in order.
    inline: Vec<u8>,
    shared: VecDeque<Bytes>,
    bytes: usize,
    largest_bytes: usize,
    /// The limit at the last push.
    bytes_max: usize,
    headers_read: usize,
    inline_read: usize,
    /// The shared value that was read last.
    current: Bytes,
}

impl ChangeBuffer {
    /// Appends `operation`, unless the buffer would exceed `bytes_max` even without its largest operation. `shared`
    /// caches the copy of a large value.
    #[inline]
    pub(super) fn push(
        &mut self,
        commit: SeqNum,
        operation: &CapturedOperation<'_>,
        shared: &mut Option<Bytes>,
        bytes_max: usize,
    ) -> bool {
        let CapturedOperation { kind, key, value, time, expiry, wall_expiry } = *operation;
        let bytes = size_of::<Header>() + key.len() + value.len();
        self.bytes += bytes;
        self.bytes_max = bytes_max;
        self.largest_bytes = self.largest_bytes.max(bytes);
        if self.bytes - self.largest_bytes > bytes_max {
            return false;
        }

        self.headers.push(Header {
            commit,
            time,
            expiry,
            wall_expiry,
            key_len: key.len() as u32,
            value_len: value.len() as u32,
            kind,
        });
        self.inline.extend_from_slice(key);
        if !knobs::WATCH_SHARED_BYTES_MIN.is_reached(value.len()) {
            self.inline.extend_from_slice(value);
        } else {
            self.shared.push_back(shared.get_or_insert_with(|| Bytes::copy_from_slice(value)).clone());
        }
        true
    }

    /// Hides the operations of `commit`, after which nothing may be pushed.
    pub(super) fn discard(&mut self, commit: SeqNum) {
        while self.headers.pop_if(|header| header.commit == commit).is_some() {}
    }

    /// Returns the commit of the next unread operation.
    #[inline]
    pub(super) fn next_commit(&self) -> Option<SeqNum> {
        self.headers.get(self.headers_read).map(|header| header.commit)
    }

    /// Returns the commit time of the next operation, which must exist.
    #[inline]
    pub(super) fn next_time(&self) -> u64 {
        self.headers[self.headers_read].time
    }

    /// Returns true if the buffer was filled by several commits, but is far from its limit.
    pub(super) fn is_short_burst(&self) -> bool {
        self.bytes < self.bytes_max / 8 && matches!(&self.headers[..], [first, .., last] if first.commit != last.commit)
    }

    /// Reads the next operation, which must exist.
    #[inline]
    pub(super) fn pop(&mut self) -> CapturedOperation<'_> {
        let Header { kind, key_len, value_len, time, expiry, wall_expiry, .. } = self.headers[self.headers_read];
        let (key_len, value_len) = (key_len as usize, value_len as usize);
        let (key, rest) = self.inline[self.inline_read..].split_at(key_len);
        self.headers_read += 1;
        self.inline_read += key_len;

        let value = if value_len < knobs::WATCH_SHARED_BYTES_MIN.get() {
            self.inline_read += value_len;
            &rest[..value_len]
        } else {
            self.current = self.shared.pop_front().expect("pushed with its header");
            &self.current
        };
        CapturedOperation { kind, key, value, time, expiry, wall_expiry }
    }

    /// Empties the buffer, keeping its allocations.
    pub(super) fn clear(&mut self) {
        let ChangeBuffer { mut headers, mut inline, .. } = std::mem::take(self);
        headers.clear();
        inline.clear();
        self.headers = headers;
        self.inline = inline;
    }

    /// Frees the memory that a burst has left in an empty buffer.
    pub(super) fn shrink(&mut self) {
        let bytes = self.inline.capacity() + self.headers.capacity() * size_of::<Header>();
        if self.headers.is_empty() && knobs::WATCH_IDLE_BYTES_MAX.is_exceeded(bytes) {
            *self = ChangeBuffer::default();
        }
    }
}

//! [`RecordPayload`]: a copy-on-write record payload, which shares the store's memory until a command modifies it.
//!
//! The private copy includes the bytes before the payload, so it can become the new record without being copied again.

use aidb_engine::lsm::Value;
use std::ops::{Deref, Range};

/// A copy-on-write record payload.
pub(in crate::command) struct RecordPayload {
    buffer: Buffer,
    /// The payload's offset within the buffer.
    start: usize,
}

enum Buffer {
    Shared(Value),
    Owned(Vec<u8>),
}

/// Spare capacity for one more member, which usually avoids a reallocation.
const SPARE_BYTES: usize = 144;

fn copy_with_spare_capacity(bytes: &[u8]) -> Vec<u8> {
    let mut copy = Vec::with_capacity(bytes.len() + SPARE_BYTES);
    copy.extend_from_slice(bytes);
    copy
}

impl RecordPayload {
    /// Copies a record from the batch's overlay. Short records need no allocation.
    pub(super) fn copy_of(bytes: &[u8]) -> RecordPayload {
        const INLINE_BYTES_MAX: usize = 46;
        if bytes.len() <= INLINE_BYTES_MAX {
            Value::copy_from_slice(bytes).into()
        } else {
            copy_with_spare_capacity(bytes).into()
        }
    }

    /// Advances the start of the payload by `count` bytes.
    #[inline]
    pub(in crate::command) fn skip(&mut self, count: usize) {
        self.start += count;
    }

    /// Replaces the bytes in `range` with `new`.
    pub(in crate::command) fn splice(&mut self, range: Range<usize>, new: &[u8]) {
        let start = self.start + range.start;
        let end = self.start + range.end;
        match &mut self.buffer {
            Buffer::Shared(value) => {
                let mut bytes = Vec::with_capacity(value.len() + new.len() + SPARE_BYTES);
                bytes.extend_from_slice(&value[..start]);
                bytes.extend_from_slice(new);
                bytes.extend_from_slice(&value[end..]);
                self.buffer = Buffer::Owned(bytes);
            }
            // Unlike `Vec::splice`, this shifts the tail with a single copy.
            Buffer::Owned(bytes) => {
                let old_len = bytes.len();
                let new_end = start + new.len();
                if new_end != end {
                    let new_len = old_len - range.len() + new.len();
                    bytes.resize(new_len.max(old_len), 0);
                    bytes.copy_within(end..old_len, new_end);
                    bytes.truncate(new_len);
                }
                bytes[start..new_end].copy_from_slice(new);
            }
        }
    }

    /// Takes the buffer, leaving the payload empty, if it is owned and exactly `front_bytes` precede the data.
    pub(super) fn take_with_front(&mut self, front_bytes: usize) -> Option<Vec<u8>> {
        let Buffer::Owned(bytes) = &mut self.buffer else { return None };
        if self.start != front_bytes {
            return None;
        }
        self.start = 0;
        Some(std::mem::take(bytes))
    }
}

impl Deref for RecordPayload {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.buffer {
            Buffer::Shared(value) => &value[self.start..],
            Buffer::Owned(bytes) => &bytes[self.start..],
        }
    }
}

impl From<Value> for RecordPayload {
    #[inline]
    fn from(value: Value) -> RecordPayload {
        RecordPayload { buffer: Buffer::Shared(value), start: 0 }
    }
}

impl From<Vec<u8>> for RecordPayload {
    #[inline]
    fn from(bytes: Vec<u8>) -> RecordPayload {
        RecordPayload { buffer: Buffer::Owned(bytes), start: 0 }
    }
}

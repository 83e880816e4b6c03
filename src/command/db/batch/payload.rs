//! [`RecordPayload`]: the data of a record that a command keeps. It shares the memory of the store until the command changes it.

use crate::lsm::Value;
use std::ops::Deref;

/// See the module.
pub(in crate::command) struct RecordPayload(Memory);

enum Memory {
    /// A value of the store, and the offset at which the data begins.
    Shared(Value, usize),
    Owned(Vec<u8>),
}

impl RecordPayload {
    /// Copies bytes of the batch. A few need no allocation.
    pub(super) fn copy_of(bytes: &[u8]) -> RecordPayload {
        const INLINE_BYTES_MAX: usize = 32;
        if bytes.len() <= INLINE_BYTES_MAX { Value::copy_from_slice(bytes).into() } else { bytes.to_vec().into() }
    }

    /// Drops the first bytes.
    #[inline]
    pub(in crate::command) fn skip(&mut self, count: usize) {
        match &mut self.0 {
            Memory::Shared(_, start) => *start += count,
            Memory::Owned(bytes) => drop(bytes.drain(..count)),
        }
    }

    /// Returns the bytes, to change them. A copy gets room for `spare_bytes` more.
    pub(in crate::command) fn make_mut(&mut self, spare_bytes: usize) -> &mut Vec<u8> {
        if let Memory::Shared(..) = self.0 {
            let mut bytes = Vec::with_capacity(self.len() + spare_bytes);
            bytes.extend_from_slice(self);
            self.0 = Memory::Owned(bytes);
        }
        let Memory::Owned(bytes) = &mut self.0 else { unreachable!("it was copied above") };
        bytes
    }
}

impl Deref for RecordPayload {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Memory::Shared(value, start) => &value[*start..],
            Memory::Owned(bytes) => bytes,
        }
    }
}

impl From<Value> for RecordPayload {
    #[inline]
    fn from(value: Value) -> RecordPayload {
        RecordPayload(Memory::Shared(value, 0))
    }
}

impl From<Vec<u8>> for RecordPayload {
    #[inline]
    fn from(bytes: Vec<u8>) -> RecordPayload {
        RecordPayload(Memory::Owned(bytes))
    }
}

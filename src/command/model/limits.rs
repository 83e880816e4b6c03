//! [`Limits`]: the largest sizes at which `OBJECT ENCODING` calls a collection small, and the number of entries in a stream's node. Clients
//! set them as for Redis.
//!
//! Small collections are packed in their records. A collection that has grown beyond a limit counts as large until it is rewritten. A new
//! limit takes effect when the next member is added.

use std::sync::atomic::{AtomicU64, Ordering};

/// The kinds of limits. Bytes are those of a single member, field or value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// Fields of a hash.
    HashFields,
    /// Bytes of a hash's fields and values.
    HashBytes,
    /// Members of a set that has only integers.
    SetIntegers,
    /// Members of any other set.
    SetMembers,
    /// Bytes of a set's members.
    SetBytes,
    /// Members of a sorted set.
    ZsetMembers,
    /// Bytes of a sorted set's members.
    ZsetBytes,
    /// Entries of a stream that an approximate trim removes together; 0 for any number.
    StreamNode,
}

/// A number for each [`Limit`]; by default those of Redis.
#[derive(Debug)]
pub struct Limits([AtomicU64; 9]);

/// The index of a limit that [`Limit`] lacks, since programs may match all its variants.
const STREAM_NODE_BYTES: usize = 8;

impl Default for Limits {
    fn default() -> Limits {
        Limits([512, 64, 512, 128, 64, 128, 64, 100, 4096].map(AtomicU64::new))
    }
}

impl Limits {
    /// Returns a limit: the largest size that counts as small.
    #[inline]
    pub fn get(&self, limit: Limit) -> u64 {
        self.0[limit as usize].load(Ordering::Relaxed)
    }

    pub(in crate::command) fn stream_node_bytes(&self) -> u64 {
        self.0[STREAM_NODE_BYTES].load(Ordering::Relaxed)
    }

    /// Sets the bytes of a stream that an approximate trim removes together; 0 for any size.
    pub fn set_stream_node_bytes(&self, bytes: u64) {
        self.0[STREAM_NODE_BYTES].store(bytes, Ordering::Relaxed);
    }

    /// Changes a limit.
    pub fn set(&self, limit: Limit, size: u64) {
        self.0[limit as usize].store(size, Ordering::Relaxed);
    }
}

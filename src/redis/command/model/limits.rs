//! [`Limits`]: the size thresholds up to which `OBJECT ENCODING` reports a compact encoding, and the stream node size.
//! They are configured as in Redis.
//!
//! Small collections are packed in their records. A collection that has grown beyond a limit counts as large until it
//! is rewritten. A new limit takes effect when the next member is added.

use std::sync::atomic::{AtomicU64, Ordering};

/// Identifies a limit. Byte limits apply to a single member, field or value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// The number of fields in a hash.
    HashFields,
    /// The length of each hash field or value.
    HashBytes,
    /// The number of members in an all-integer set.
    SetIntegers,
    /// The number of members in any other set.
    SetMembers,
    /// The length of each set member.
    SetBytes,
    /// The number of members in a sorted set.
    ZsetMembers,
    /// The length of each sorted set member.
    ZsetBytes,
    /// The number of entries per stream node, the unit of approximate trimming; 0 means unlimited.
    StreamNode,
}

/// The value of each [`Limit`]. The defaults match Redis.
#[derive(Debug)]
pub struct Limits([AtomicU64; 9]);

/// The index of a limit that cannot be added to [`Limit`], because applications may match on it exhaustively.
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

    /// Sets the byte size of a stream node, the unit of approximate trimming; 0 means unlimited.
    pub fn set_stream_node_bytes(&self, bytes: u64) {
        self.0[STREAM_NODE_BYTES].store(bytes, Ordering::Relaxed);
    }

    /// Changes a limit.
    pub fn set(&self, limit: Limit, size: u64) {
        self.0[limit as usize].store(size, Ordering::Relaxed);
    }
}

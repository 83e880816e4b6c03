//! Self-identifying records for log workloads.
//!
//! The first record in a batch encodes the step that appended it, its index and its length, followed by a pattern
//! derived from them. A stale, mixed, torn or misplaced record therefore cannot be mistaken for another. Shorter
//! records contain only the pattern.
//!
//! ```text
//! record: step id u32, index in the batch u32 (little-endian), then pattern(step id, index, length)
//! ```

pub use super::value::StepId;
use crate::check::value::pad;
use aidb::base::coding::{Decoder, put_u32};
use aidb::base::hash::hash64;
use serde::{Deserialize, Serialize};

/// The minimum length of the first record of a batch.
pub const RECORD_BYTES_MIN: u32 = 8;

/// A record in the oracle's form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp {
    /// The operation that appended it.
    pub step: StepId,
    /// Its index in the batch.
    pub index: u32,
    /// Its length in bytes.
    pub bytes: u32,
}

/// Builds the bytes of a record.
pub fn encode(stamp: Stamp) -> Vec<u8> {
    let mut record = Vec::with_capacity(stamp.bytes as usize + 8);
    put_u32(&mut record, stamp.step);
    put_u32(&mut record, stamp.index);
    let state = hash64(&record, u64::from(stamp.bytes));
    pad(record, state, stamp.step, stamp.bytes)
}

/// Decodes the header of a record without trusting it: the caller compares every byte.
pub fn decode(record: &[u8]) -> Option<Stamp> {
    let mut head = Decoder::new(record);
    Some(Stamp { step: head.u32()?, index: head.u32()?, bytes: record.len() as u32 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_name_themselves_and_differ() {
        for bytes in [8, 9, 15, 16, 17, 200] {
            let stamp = Stamp { step: 77, index: 3, bytes };
            assert_eq!(decode(&encode(stamp)), Some(stamp));
            assert_eq!(encode(stamp).len(), bytes as usize);
            for other in [Stamp { step: 78, ..stamp }, Stamp { index: 4, ..stamp }] {
                assert_ne!(encode(other), encode(stamp));
            }
        }
        assert_eq!(encode(Stamp { step: 1, index: 0, bytes: 0 }), b"");
        assert_eq!(decode(b"seven b"), None);
    }
}

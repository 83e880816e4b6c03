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
use aidb_engine::base::coding::{Decoder, put_u32};
use aidb_engine::base::hash::hash64;
use serde::{Deserialize, Serialize};

/// Minimum length of a batch's first record, which must hold the header.
pub const RECORD_BYTES_MIN: u32 = 8;

/// Identifies a record and determines its contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp {
    /// The step that appended the record.
    pub step: StepId,
    /// The record's index in the batch.
    pub index: u32,
    /// The record length in bytes.
    pub bytes: u32,
}

/// Generates the record that `stamp` identifies.
pub fn encode(stamp: Stamp) -> Vec<u8> {
    let mut record = Vec::with_capacity(stamp.bytes as usize + 8);
    put_u32(&mut record, stamp.step);
    put_u32(&mut record, stamp.index);
    let state = hash64(&record, u64::from(stamp.bytes));
    pad(record, state, stamp.step, stamp.bytes)
}

/// Decodes a record's header. The caller must validate the result by re-encoding it and comparing every byte.
pub fn decode(record: &[u8]) -> Option<Stamp> {
    let mut header = Decoder::new(record);
    Some(Stamp { step: header.u32()?, index: header.u32()?, bytes: record.len() as u32 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip_and_are_unique() {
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

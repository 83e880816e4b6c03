//! [`Allowance`]: decides which writes a leader admits while the disk is full.
//!
//! The log has little space left at that point, and an entry that does not fit makes the leader step down, so the space
//! is reserved for writes that free more. Small range deletes are always admitted, and other batches with deletes share
//! a budget. On a full disk the engine only reclaims space for range deletes, so point deletes are rewritten as
//! single-key ranges. Rewriting starts as soon as a flush fails, even if the log still has plenty of space.

use crate::base::Result;
use crate::base::key::ValueKind;
use crate::lsm::WriteBatch;
use crate::replicated::format::{USER_KEYS, is_reply_key, successor};

/// The budget is the log size divided by this, clamped to these limits. The log has more than that left, even after a
/// restart.
const LOG_DIVISOR: u64 = 1024;
const BYTES_MIN: u64 = 4 << 10;
const BYTES_MAX: u64 = 32 << 10;
/// The longest batch whose deletes become ranges while the log has space.
const RANGES_BYTES_MAX: usize = 1 << 20;
/// Per-entry overhead in the log.
const ENTRY_BYTES: u64 = 192;

/// The bytes that were spent since the disk became full.
#[derive(Default)]
pub(crate) struct Allowance {
    spent_bytes: u64,
}

/// A batch whose deletes have become ranges, and the kinds of writes that it had before.
#[derive(Default)]
struct RangedBatch {
    batch: WriteBatch,
    has_range: bool,
    has_delete: bool,
    has_user_put: bool,
}

impl RangedBatch {
    /// Each write keeps its position, by which its revision is counted.
    fn of(batch: &WriteBatch) -> RangedBatch {
        let mut ranged = RangedBatch::default();
        for write in batch.iter() {
            match write.kind {
                ValueKind::RangeDelete => {
                    ranged.has_range = true;
                    ranged.batch.delete_range(write.key..write.value);
                }
                // Any call may delete stored replies, so this does not count as freeing space.
                ValueKind::Delete if is_reply_key(write.key) => ranged.batch.delete(write.key),
                ValueKind::Delete => {
                    ranged.has_delete = true;
                    ranged.batch.delete_range(write.key..&successor(write.key)[..]);
                }
                kind => {
                    ranged.has_user_put |= kind == ValueKind::Put && write.key.starts_with(USER_KEYS.0);
                    ranged.batch.put(write.key, write.value);
                }
            }
        }
        ranged
    }
}

impl Allowance {
    /// Returns the batch to stage for `batch`, or the error of `room`. The batch will grow by `late_bytes`. The disk
    /// `is_tight` while flushes fail.
    pub(crate) fn admit(
        &mut self,
        batch: WriteBatch,
        late_bytes: usize,
        room: Result<()>,
        is_tight: bool,
        log_bytes: u64,
    ) -> Result<WriteBatch> {
        if room.is_ok() {
            self.spent_bytes = 0;
            if !is_tight {
                return Ok(batch);
            }
        }

        let ranged = RangedBatch::of(&batch);
        let Err(full) = room else {
            // As ranges, many deletes might exceed the size of an entry.
            return Ok(if ranged.batch.bytes() <= RANGES_BYTES_MAX { ranged.batch } else { batch });
        };

        let bytes = (ranged.batch.bytes() + late_bytes) as u64 + ENTRY_BYTES;
        let bytes_max = (log_bytes / LOG_DIVISOR).clamp(BYTES_MIN, BYTES_MAX);
        let is_short_range_delete = ranged.has_range && !ranged.has_user_put && bytes <= bytes_max;
        if is_short_range_delete {
            return Ok(ranged.batch);
        }

        let frees_space = ranged.has_range || ranged.has_delete;
        if !frees_space || self.spent_bytes + bytes > bytes_max {
            return Err(full);
        }
        self.spent_bytes += bytes;
        Ok(ranged.batch)
    }
}

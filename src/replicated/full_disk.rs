//! [`Allowance`]: the writes that a leader stages while the disk is full.
//!
//! The log then has little space left, and an entry that does not fit ends the leadership. So that space is for writes that free more. Short
//! range deletes always pass. Other batches that delete share a part of it. The engine frees a full disk only for range deletes, so their
//! deletes become ranges of one key. That begins when a flush fails, although the log may have space for long.

use super::format::{USER_KEYS, is_reply_key, successor};
use crate::base::Result;
use crate::base::key::ValueKind;
use crate::lsm::WriteBatch;

/// The allowance is this part of the log's size, within these limits. The log has more space left, even after a restart.
const LOG_PART: u64 = 1024;
const BYTES_MIN: u64 = 4 << 10;
const BYTES_MAX: u64 = 32 << 10;
/// The longest batch whose deletes become ranges while the log has space.
const RANGES_BYTES_MAX: usize = 1 << 20;
/// The bytes that an entry needs in the log beside its writes.
const ENTRY_BYTES: u64 = 192;

/// The bytes that were spent since the disk became full.
#[derive(Default)]
pub(super) struct Allowance(u64);

impl Allowance {
    /// Returns the batch to stage for `batch`, or the error of `room`. The batch will grow by `late_bytes`. The disk `is_tight` while
    /// flushes fail.
    pub(super) fn admit(
        &mut self,
        batch: WriteBatch,
        late_bytes: usize,
        room: Result<()>,
        is_tight: bool,
        log_bytes: u64,
    ) -> Result<WriteBatch> {
        if room.is_ok() {
            self.0 = 0;
            if !is_tight {
                return Ok(batch);
            }
        }

        // Each write keeps its position, by which its revision is counted.
        let mut admitted = WriteBatch::new();
        let mut has_range = false;
        let mut deletes = false;
        let mut puts = false;
        for write in batch.iter() {
            match write.kind {
                ValueKind::RangeDelete => admitted.delete_range(write.key..write.value),
                // A stored reply goes with any call.
                ValueKind::Delete if is_reply_key(write.key) => admitted.delete(write.key),
                ValueKind::Delete => {
                    deletes = true;
                    admitted.delete_range(write.key..&successor(write.key)[..]);
                }
                _ => admitted.put(write.key, write.value),
            }
            has_range |= write.kind == ValueKind::RangeDelete;
            puts |= write.kind == ValueKind::Put && write.key.starts_with(USER_KEYS.0);
        }

        // As ranges, many deletes might exceed the size of an entry.
        let Err(full) = room else { return Ok(if admitted.bytes() <= RANGES_BYTES_MAX { admitted } else { batch }) };

        let bytes = (admitted.bytes() + late_bytes) as u64 + ENTRY_BYTES;
        let bytes_max = (log_bytes / LOG_PART).clamp(BYTES_MIN, BYTES_MAX);
        if !has_range || puts || bytes > bytes_max {
            if !(has_range || deletes) || self.0 + bytes > bytes_max {
                return Err(full);
            }
            self.0 += bytes;
        }
        Ok(admitted)
    }
}

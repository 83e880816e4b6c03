//! [`Allowance`]: the writes that a leader stages while the disk is full.
//!
//! The log then has little space left, and an entry that does not fit ends the leadership. So that space is for writes that free more. Short
//! range deletes always pass. Other batches that delete share a part of it. The engine frees a full disk only for range deletes, so their
//! deletes become ranges of one key.

use super::format::{USER_KEYS, is_reply_key, successor};
use crate::base::Result;
use crate::base::key::ValueKind;
use crate::lsm::WriteBatch;

/// The allowance is this part of the log's size, within these limits. The log has more space left, even after a restart.
const LOG_PART: u64 = 1024;
const BYTES_MIN: u64 = 4 << 10;
const BYTES_MAX: u64 = 32 << 10;
/// The bytes that an entry needs in the log beside its writes.
const ENTRY_BYTES: u64 = 192;

/// The bytes that were spent since the disk became full.
#[derive(Default)]
pub(super) struct Allowance(u64);

impl Allowance {
    /// Returns the batch to stage for `batch`, or the error of `room`.
    pub(super) fn admit(&mut self, batch: WriteBatch, room: Result<()>, log_bytes: u64) -> Result<WriteBatch> {
        let Err(full) = room else {
            self.0 = 0;
            return Ok(batch);
        };
        let (mut admitted, mut has_range, mut deletes, mut puts) = (WriteBatch::new(), false, false, false);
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
        let (bytes, bytes_max) =
            (admitted.bytes() as u64 + ENTRY_BYTES, (log_bytes / LOG_PART).clamp(BYTES_MIN, BYTES_MAX));
        if !has_range || puts || bytes > bytes_max {
            if !(has_range || deletes) || self.0 + bytes > bytes_max {
                return Err(full);
            }
            self.0 += bytes;
        }
        Ok(admitted)
    }
}

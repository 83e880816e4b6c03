//! [`Allowance`]: decides which writes a leader admits while the disk is full.
//!
//! The log has little space left at that point, and an entry that does not fit makes the leader step down. The
//! remaining space is therefore reserved for writes that free more. Small range deletes are always admitted, and other
//! batches with deletes share a budget. On a full disk the engine only reclaims space for range deletes, so point
//! deletes are rewritten as single-key ranges. Rewriting starts as soon as a flush fails, even if the log still has
//! plenty of space.

use crate::replicated::format::{USER_KEYS, is_reply_key, successor};
use crate::replicated::knobs;
use aidb_engine::base::Result;
use aidb_engine::base::key::ValueKind;
use aidb_engine::lsm::WriteBatch;

/// The budget is the log size divided by this, clamped to these limits. The log has more than that left, even after a
/// restart.
const BUDGET_DIVISOR: u64 = 1024;
const BUDGET_BYTES_MIN: u64 = 4 << 10;
const BUDGET_BYTES_MAX: u64 = 32 << 10;
/// Per-entry overhead in the log.
const ENTRY_OVERHEAD_BYTES: u64 = 192;

/// Tracks how much of the delete budget has been spent since the disk filled up.
#[derive(Default)]
pub(crate) struct Allowance {
    spent_bytes: u64,
}

/// A batch with its point deletes rewritten as range deletes, plus flags that describe the original batch.
#[derive(Default)]
struct RewrittenBatch {
    batch: WriteBatch,
    has_range: bool,
    has_delete: bool,
    has_user_put: bool,
}

impl RewrittenBatch {
    /// Rewrites `batch`, preserving the position of each write because revisions are derived from it.
    fn rewrite(batch: &WriteBatch) -> RewrittenBatch {
        let mut rewritten = RewrittenBatch::default();
        for write in batch.iter() {
            match write.kind {
                ValueKind::RangeDelete => {
                    rewritten.has_range = true;
                    rewritten.batch.delete_range(write.key..write.value);
                }
                // Any call may delete stored replies, so this does not count as freeing space.
                ValueKind::Delete if is_reply_key(write.key) => rewritten.batch.delete(write.key),
                ValueKind::Delete => {
                    rewritten.has_delete = true;
                    rewritten.batch.delete_range(write.key..&successor(write.key)[..]);
                }
                kind => {
                    rewritten.has_user_put |= kind == ValueKind::Put && write.key.starts_with(USER_KEYS.0);
                    rewritten.batch.put(write.key, write.value);
                }
            }
        }
        rewritten
    }
}

impl Allowance {
    /// Returns the batch to stage in place of `batch`, or the error in `space_check` if the write is rejected.
    /// `extra_bytes` is how much will be appended to the batch later.
    pub(crate) fn admit(
        &mut self,
        batch: WriteBatch,
        extra_bytes: usize,
        space_check: Result<()>,
        is_flush_failing: bool,
        log_bytes: u64,
    ) -> Result<WriteBatch> {
        if space_check.is_ok() {
            self.spent_bytes = 0;
            if !is_flush_failing {
                return Ok(batch);
            }
        }

        let rewritten = RewrittenBatch::rewrite(&batch);
        let Err(no_space) = space_check else {
            // Rewriting many deletes as ranges could exceed the maximum entry size.
            let is_large = knobs::REWRITTEN_BYTES_MAX.is_exceeded(rewritten.batch.bytes());
            return Ok(if is_large { batch } else { rewritten.batch });
        };

        let bytes = (rewritten.batch.bytes() + extra_bytes) as u64 + ENTRY_OVERHEAD_BYTES;
        let bytes_max = (log_bytes / BUDGET_DIVISOR).clamp(BUDGET_BYTES_MIN, BUDGET_BYTES_MAX);
        let is_short_range_delete = rewritten.has_range && !rewritten.has_user_put && bytes <= bytes_max;
        if is_short_range_delete {
            return Ok(rewritten.batch);
        }

        let frees_space = rewritten.has_range || rewritten.has_delete;
        if !frees_space || self.spent_bytes + bytes > bytes_max {
            return Err(no_space);
        }
        self.spent_bytes += bytes;
        Ok(rewritten.batch)
    }
}

//! [`GarbageQueue`]: holds deleted ranges until a background thread frees them.
//!
//! A flush, or the deletion of a large collection, unlinks whole nodes. Unlinking is fast but freeing is not, and the
//! writer still holds its key locks, so the server [collects](super::Store::take_garbage) the nodes from its timer. If
//! nothing collects them, writers free them inline.

use super::records::RemovedRecords;
use super::tree::Removed;
use aidb_env::Mutex;

/// Smaller amounts are freed inline, which takes at most about 0.1 ms.
const QUEUED_BYTES_MIN: usize = 128 << 10;

/// The entries removed by one write's range deletions.
#[derive(Default)]
pub(super) struct Garbage {
    pub(super) records: RemovedRecords,
    pub(super) others: Removed,
}

/// Memory waiting to be freed. Queuing is enabled by the first [`take`](Self::take).
pub(super) struct GarbageQueue(Mutex<Option<Vec<Garbage>>>);

impl GarbageQueue {
    pub(super) fn new() -> GarbageQueue {
        GarbageQueue(Mutex::new(None))
    }

    /// Queues `garbage` if it is large and queuing is enabled. Otherwise frees it inline.
    #[inline]
    pub(super) fn dispose(&self, garbage: Garbage) {
        if garbage.records.held_bytes() + garbage.others.held_bytes() >= QUEUED_BYTES_MIN
            && let Some(queued) = &mut *self.0.lock()
        {
            queued.push(garbage);
        }
    }

    pub(super) fn take(&self) -> Option<Box<dyn Send>> {
        let queued = self.0.lock().replace(Vec::new()).filter(|queued| !queued.is_empty())?;
        Some(Box::new(queued))
    }
}

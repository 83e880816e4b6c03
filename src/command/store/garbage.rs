//! [`GarbageQueue`]: the memory of deleted ranges, until another thread frees it.
//!
//! A flush or the deletion of a large collection unlinks whole nodes, which takes no time. Freeing them does, and the writer still holds the
//! locks of its keys. So the server [takes](super::Store::take_garbage) them on its timer. Without such a caller, writers free everything.

use super::records::RemovedRecords;
use super::tree::Removed;
use crate::env::{Env, Mutex};

/// A writer frees less than this itself, within about a tenth of a millisecond.
const QUEUED_BYTES_MIN: usize = 128 << 10;

/// The entries that one write has removed by ranges.
#[derive(Default)]
pub(super) struct Garbage {
    pub(super) records: RemovedRecords,
    pub(super) others: Removed,
}

/// See the module. It has no list before the first [`take`](Self::take).
pub(super) struct GarbageQueue<E: Env>(Mutex<E, Option<Vec<Garbage>>>);

impl<E: Env> GarbageQueue<E> {
    pub(super) fn new() -> GarbageQueue<E> {
        GarbageQueue(Mutex::<E, _>::new(None))
    }

    /// Queues garbage, or frees it.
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

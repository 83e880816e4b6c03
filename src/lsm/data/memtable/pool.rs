//! [`ChunkPool`] recycles the memory of flushed memtables. Fresh memory costs a page fault per 4 KiB, which accounts
//! for a quarter of a large write's time.
//!
//! The writer of a memtable takes chunks, and its last reader returns them. The lock is never held during an `Env`
//! operation.
//!
//! New chunks are only mapped when the pool is empty, so pooling never raises peak memory usage. The pool is emptied
//! when the write rate is low.

use memmap2::MmapRaw;
use parking_lot::Mutex;

/// A free list of equally sized chunks.
#[derive(Default)]
pub(in crate::lsm) struct ChunkPool(Mutex<Chunks>);

#[derive(Default)]
struct Chunks {
    /// `None` until a writer asks for a chunk.
    free: Option<Vec<MmapRaw>>,
    /// True if a writer has requested a chunk since the last [`trim`](ChunkPool::trim).
    is_used: bool,
}

impl ChunkPool {
    pub(super) fn take(&self) -> Option<MmapRaw> {
        let mut chunks = self.0.lock();
        chunks.is_used = true;
        chunks.free.get_or_insert_default().pop()
    }

    pub(super) fn put(&self, chunk: MmapRaw) {
        if let Some(free) = &mut self.0.lock().free {
            free.push(chunk);
        }
    }

    /// Returns the total size of the pooled chunks in bytes.
    pub(in crate::lsm) fn bytes(&self) -> u64 {
        self.0.lock().free.iter().flatten().map(|chunk| chunk.len() as u64).sum()
    }

    /// [Releases](Self::release) the chunks, unless a writer has asked for one since the last call.
    pub(in crate::lsm) fn trim(&self) {
        if !std::mem::take(&mut self.0.lock().is_used) {
            self.release();
        }
    }

    /// Unmaps all pooled chunks, and disables pooling until a writer requests another chunk.
    pub(in crate::lsm) fn release(&self) {
        let free = self.0.lock().free.take();
        // Unmap the chunks after releasing the lock.
        drop(free);
    }
}

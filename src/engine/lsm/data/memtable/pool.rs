//! [`ChunkPool`] recycles the memory of flushed memtables. Fresh memory costs a page fault per 4 KiB, which accounts
//! for a quarter of a large write's time.
//!
//! The writer of a memtable takes chunks, and its last reader returns them. The lock is never held during an `Env`
//! operation.
//!
//! Until a flush has returned some, a background thread [prepares](ChunkPool::prepare) a few chunks ahead of the writer.
//! Apart from those, pooling never raises peak memory usage. The pool is emptied when the write rate is low.

use super::arena::CHUNK_BYTES_MAX;
use memmap2::{MmapMut, MmapRaw};
use parking_lot::Mutex;

/// Limits on the prepared chunks: their number, and the memtable size that justifies each.
const PREPARED_CHUNKS_MAX: usize = 2;
const MEMTABLE_BYTES_PER_CHUNK: usize = 16 * CHUNK_BYTES_MAX;
const PAGE_BYTES: usize = 4096;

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

    /// Maps and faults in the next chunks for memtables of `memtable_bytes`, if a writer is running out of them.
    pub(in crate::lsm) fn prepare(&self, memtable_bytes: usize) {
        let wanted = (memtable_bytes / MEMTABLE_BYTES_PER_CHUNK).min(PREPARED_CHUNKS_MAX);
        let available = self.0.lock().free.as_ref().map_or(wanted, Vec::len);
        for _ in available..wanted {
            let Ok(mut chunk) = MmapMut::map_anon(CHUNK_BYTES_MAX) else { return };
            // A huge page saves TLB misses on every search. Ignore the result, because the system may have none.
            #[cfg(all(target_os = "linux", not(miri)))]
            let _ = chunk.advise(memmap2::Advice::HugePage);
            for page in chunk.chunks_mut(PAGE_BYTES) {
                page[0] = 0;
            }
            self.put(chunk.into());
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

//! [`Prefault`] makes mapped pages writable on a background thread, ahead of a [`Window`](super::window::Window).
//!
//! Prefaulting never changes a byte of the file, so it needs no lock and cannot race with the writer. A writer that
//! overtakes it, or whose pages could not be faulted in, simply prepares them itself.
//!
//! The same thread unmaps the pages behind the writer, which would otherwise count as the process's memory until the
//! next sync.

use super::blocking_pool;
use super::window::{populate, release_pages};
use memmap2::MmapRaw;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Bytes per system call. The call holds the address space lock, and the writer can use its pages once it returns.
const CHUNK_BYTES: u64 = 64 << 10;

/// How often written pages are unmapped. Each time interrupts the writer.
const RELEASE_INTERVAL_BYTES: u64 = 2 << 20;

/// Brings pages into the page cache individually. The readahead of a page fault would create folios of up to 2 MiB,
/// which are written back whole, and again after every sync that ends within them.
#[cfg(target_os = "linux")]
fn load(pages: &MmapRaw, at: usize, bytes: usize) {
    // Both calls are only hints.
    let _ = pages.advise(memmap2::Advice::Random);
    let _ = pages.advise_range(memmap2::Advice::WillNeed, at, bytes);
}

#[cfg(not(target_os = "linux"))]
fn load(_pages: &MmapRaw, _at: usize, _bytes: usize) {}

/// A range of a mapping that is being prefaulted. Offsets are page-aligned and relative to the mapping.
#[derive(Debug)]
pub(super) struct Prefault {
    requested: Range<u64>,
    /// The end of the pages that are writable.
    done: Arc<AtomicU64>,
}

impl Prefault {
    /// Creates an empty range at `offset`.
    pub(super) fn at(offset: u64) -> Prefault {
        Prefault { requested: offset..offset, done: Arc::new(AtomicU64::new(offset)) }
    }

    /// Returns true if all of `range` is writable.
    pub(super) fn covers(&self, range: Range<u64>) -> bool {
        self.requested.start <= range.start && range.end <= self.done.load(Ordering::Acquire)
    }

    /// Returns the end of the range, or `None` if the last extension is still running or has failed.
    pub(super) fn finished_end(&self) -> Option<u64> {
        self.covers(self.requested.clone()).then_some(self.requested.end)
    }

    /// Starts extending a finished range up to `to`. The writer is done with the bytes before `written`.
    pub(super) fn extend(&mut self, pages: &Arc<MmapRaw>, written: u64, to: u64) {
        let from = std::mem::replace(&mut self.requested.end, to);
        let pages = Arc::clone(pages);
        let done = Arc::downgrade(&self.done);
        let job = move || {
            load(&pages, from as usize, (to - from) as usize);
            for start in (from..to).step_by(CHUNK_BYTES as usize) {
                let end = to.min(start + CHUNK_BYTES);
                let Some(done) = done.upgrade() else { return };
                if populate(&pages, start as usize, (end - start) as usize).is_err() {
                    return;
                }
                done.store(end, Ordering::Release);
            }

            if from / RELEASE_INTERVAL_BYTES < to / RELEASE_INTERVAL_BYTES {
                release_pages(&pages, written);
            }
        };

        // Ignore the result: without a thread, the range just never becomes ready.
        let _ = blocking_pool::spawn(Box::new(job));
    }
}

//! [`MemoryPool`]: accounts for the transient memory of requests, so that together they fit into the process's limit.
//!
//! Code that is about to allocate first grows a [`Reservation`], which returns its bytes when it is dropped. The pool
//! never blocks, so it can be used on any thread and under any lock. A caller that is denied must release its locks
//! before it waits and tries again.
//!
//! The pool has two thresholds. Anyone can reserve up to the *shared limit*, which fits beside full caches. The rest,
//! up to the *hard limit*, goes to one request at a time, so that half-finished requests cannot starve each other.
//!
//! **Invariants:** the used bytes are the sum of all reservations, and they exceed the hard limit only for memory that
//! cannot be refused or is [measured](ProcessMemory) to be free. **Checked by**
//! `reservations_add_up_and_respect_the_limits`.

use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Access to the real memory use of the process. The pool's limits rest on estimates, which assume full caches but miss
/// the allocator's rounding and free pages.
#[derive(Clone, Copy, Debug)]
pub struct ProcessMemory {
    limit: usize,
    measure: fn() -> Option<usize>,
    start_purging: fn(),
    purge_once: fn(),
}

impl ProcessMemory {
    /// `measure` returns the resident size. `start_purging` makes the allocator stop retaining free pages, and
    /// `purge_once` releases those that it retains now.
    pub fn new(limit: usize, measure: fn() -> Option<usize>, start_purging: fn(), purge_once: fn()) -> ProcessMemory {
        ProcessMemory { limit, measure, start_purging, purge_once }
    }

    /// Returns the resident size. If it cannot be read, this assumes that memory is short, but not exhausted.
    pub fn resident_bytes(&self) -> usize {
        (self.measure)().unwrap_or(self.high_bytes())
    }

    /// Returns the resident size from which memory counts as short.
    pub fn high_bytes(&self) -> usize {
        self.limit / 4 * 3
    }

    /// Returns the resident size from which the caches have to shrink.
    pub fn full_bytes(&self) -> usize {
        self.limit / 8 * 7
    }

    /// Returns the resident size at which a request is stopped. Stopping takes memory too, because Lua rebuilds its
    /// string table as it frees a state.
    pub fn critical_bytes(&self) -> usize {
        self.limit / 16 * 15
    }

    /// Makes the allocator return freed memory to the system in the background.
    pub fn start_purging(&self) {
        (self.start_purging)();
    }

    /// Makes the allocator return freed memory to the system now.
    pub fn purge_once(&self) {
        (self.purge_once)();
    }
}

/// The transient memory of one server. It is unlimited by default.
#[derive(Debug)]
pub struct MemoryPool {
    used: AtomicUsize,
    peak: AtomicUsize,
    shared_limit: AtomicUsize,
    hard_limit: AtomicUsize,
    process: Mutex<Option<ProcessMemory>>,
}

impl Default for MemoryPool {
    fn default() -> MemoryPool {
        MemoryPool {
            used: 0.into(),
            peak: 0.into(),
            shared_limit: usize::MAX.into(),
            hard_limit: usize::MAX.into(),
            process: Mutex::new(None),
        }
    }
}

impl MemoryPool {
    /// Returns an empty reservation.
    pub fn reservation(self: &Arc<Self>) -> Reservation {
        Reservation { pool: self.clone(), bytes: 0 }
    }

    /// Changes the limits. Existing reservations stay valid.
    pub fn set_limits(&self, shared: usize, hard: usize) {
        self.shared_limit.store(shared.min(hard), Relaxed);
        self.hard_limit.store(hard, Relaxed);
    }

    /// Sets how to measure the process.
    pub fn set_process(&self, process: Option<ProcessMemory>) {
        *self.process.lock() = process;
    }

    /// Returns how to measure the process, if that is possible.
    pub fn process(&self) -> Option<ProcessMemory> {
        *self.process.lock()
    }

    /// Returns the usage up to which any request may reserve.
    #[inline]
    pub fn shared_limit(&self) -> usize {
        self.shared_limit.load(Relaxed)
    }

    /// Returns the usage up to which the request with priority may reserve.
    #[inline]
    pub fn hard_limit(&self) -> usize {
        self.hard_limit.load(Relaxed)
    }

    /// Returns the sum of all reservations in bytes.
    #[inline]
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Returns the highest usage so far.
    pub fn peak(&self) -> usize {
        self.peak.load(Relaxed)
    }
}

/// Bytes taken from a [`MemoryPool`]. Every change writes to a shared counter, so hot paths resize in coarse steps.
#[derive(Debug)]
pub struct Reservation {
    pool: Arc<MemoryPool>,
    bytes: usize,
}

impl Reservation {
    /// Returns the reserved size.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Resizes to `bytes`, unless that would take the pool above its shared limit. Shrinking always succeeds.
    #[must_use]
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        self.resize_within(bytes, self.pool.shared_limit())
    }

    /// Like [`try_resize`](Self::try_resize), but up to the hard limit.
    #[must_use]
    pub fn try_resize_with_priority(&mut self, bytes: usize) -> bool {
        self.resize_within(bytes, self.pool.hard_limit())
    }

    /// Resizes to `bytes` regardless of the limits, for memory that is already allocated or cannot be refused.
    pub fn resize(&mut self, bytes: usize) {
        self.resize_within(bytes, usize::MAX);
    }

    /// Resizes to `bytes`, unless that would take the pool above `limit`.
    pub fn resize_within(&mut self, bytes: usize, limit: usize) -> bool {
        if bytes > self.bytes {
            let added = bytes - self.bytes;
            let grow = |used: usize| used.checked_add(added).filter(|used| *used <= limit);
            let Ok(before) = self.pool.used.try_update(Relaxed, Relaxed, grow) else { return false };
            self.pool.peak.fetch_max(before + added, Relaxed);
        } else if bytes < self.bytes {
            let before = self.pool.used.fetch_sub(self.bytes - bytes, Relaxed);
            assert!(before >= self.bytes, "the pool counts every reservation");
        }
        self.bytes = bytes;
        true
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_add_up_and_respect_the_limits() {
        let pool = Arc::new(MemoryPool::default());
        pool.set_limits(100, 300);
        let mut first = pool.reservation();
        let mut second = pool.reservation();
        assert!(first.try_resize(60) && !second.try_resize(41) && second.try_resize(40));
        assert!(!second.try_resize_with_priority(241) && second.try_resize_with_priority(240));
        assert!(!second.try_resize_with_priority(usize::MAX));

        first.resize(100);
        assert_eq!(pool.used(), 340);
        assert!(first.try_resize(90), "shrinking succeeds above the limit");
        drop(second);
        assert_eq!((pool.used(), first.bytes(), pool.peak()), (90, 90, 340));
    }
}

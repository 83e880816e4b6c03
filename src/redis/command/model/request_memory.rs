//! [`RequestMemory`]: one client's share of the [`MemoryPool`], for its buffers and its running request.
//!
//! The session reports the size of its buffers, and reserves an estimate of the working set before it executes a
//! request. The command layer raises that estimate as it learns more. If the pool denies it, the command is rolled
//! back, so that the session can wait without holding locks.

use aidb_engine::base::memory_pool::{MemoryPool, ProcessMemory, Reservation};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

/// A working set up to this size needs no reservation, so a small request never waits or touches the pool.
pub const SMALL_BYTES_MAX: usize = 128 << 10;
/// A working set grows in multiples of this size.
const STEP_BYTES: usize = 64 << 10;
/// A [watched](RequestMemory::watch) request measures the process whenever its working set has grown by this much.
const CHECK_INTERVAL_BYTES: usize = 512 << 10;

/// Returns whether memory that cannot wait has to be refused, because the pool is overdrawn and the process could not
/// take `upcoming_bytes` more.
pub fn is_exhausted(pool: &MemoryPool, upcoming_bytes: usize) -> bool {
    pool.used() > pool.hard_limit()
        && match pool.process() {
            Some(process) => {
                let is_full = || process.resident_bytes() + upcoming_bytes > process.full_bytes();
                if !is_full() {
                    return false;
                }
                process.purge_once();
                is_full()
            }
            None => pool.used() + upcoming_bytes > pool.hard_limit().saturating_mul(2),
        }
}

/// The state of a [watched](RequestMemory::watch) request.
#[derive(Clone, Copy, Debug)]
struct Watch {
    process: ProcessMemory,
    /// The resident size when the request started, without its buffers.
    base_bytes: usize,
    /// The resident size at which the request is stopped.
    bytes_max: usize,
    /// How far the process was below that at the last check.
    room: usize,
}

/// A client's reservation. Only the task of its session changes it, while others may read its size.
#[derive(Debug)]
pub struct RequestMemory {
    pool: Arc<MemoryPool>,
    /// Covers `buffers + work`. The lock is never held during an `Env` operation.
    reservation: Mutex<Reservation>,
    buffers: AtomicUsize,
    work: AtomicUsize,
    has_priority: AtomicBool,
    /// The part of `work` that the running script has allocated.
    heap_bytes: AtomicUsize,
    /// The limit that free memory allows once the running request has outgrown the pool, or 0.
    measured_limit: AtomicUsize,
    watch: Mutex<Option<Watch>>,
    /// The working set above which `watch` is checked next, or `usize::MAX` if there is none.
    next_check: AtomicUsize,
}

impl RequestMemory {
    /// Creates an empty share of `pool`.
    pub fn new(pool: &Arc<MemoryPool>) -> RequestMemory {
        RequestMemory {
            pool: pool.clone(),
            reservation: Mutex::new(pool.reservation()),
            buffers: 0.into(),
            work: 0.into(),
            has_priority: false.into(),
            heap_bytes: 0.into(),
            measured_limit: 0.into(),
            watch: Mutex::new(None),
            next_check: usize::MAX.into(),
        }
    }

    /// Returns the bytes reserved for buffers.
    #[inline]
    pub fn buffers(&self) -> usize {
        self.buffers.load(Relaxed)
    }

    /// Returns the bytes reserved for the working set.
    #[inline]
    pub fn work(&self) -> usize {
        self.work.load(Relaxed)
    }

    /// Returns all reserved bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.buffers() + self.work()
    }

    /// Sets both parts, regardless of the pool's limits.
    pub fn set(&self, buffers: usize, work: usize) {
        self.reservation.lock().resize(buffers + work);
        self.measured_limit.store(0, Relaxed);
        self.buffers.store(buffers, Relaxed);
        self.work.store(work, Relaxed);
    }

    /// Grows the working set to at least `work` bytes. Returns false if the pool denies that.
    #[must_use]
    pub fn try_reserve(&self, work: usize) -> bool {
        let limit = || if self.has_priority() { self.pool.hard_limit() } else { self.pool.shared_limit() };
        (work <= self.work() || self.grow_within(work, limit()))
            && (work <= self.next_check.load(Relaxed) || self.check_process(work))
    }

    /// Grows the working set toward `work` bytes, as far as the pool's hard limit allows.
    pub fn reserve_up_to(&self, work: usize) {
        let limit = self.pool.hard_limit();
        let work = work.min(limit.saturating_sub(self.other_bytes() + self.buffers() + STEP_BYTES));
        if work > self.work() {
            self.grow_within(work, limit);
        }
    }

    /// Like [`try_reserve`](Self::try_reserve), for a command that would have to start over. If it is the only large
    /// request, it may exceed the pool's limits for as long as the process has free memory.
    #[must_use]
    pub(in crate::command) fn try_continue(&self, work: usize) -> bool {
        self.try_reserve(work) || self.resident_room().is_none() && self.try_reserve_measured(work)
    }

    #[cold]
    fn try_reserve_measured(&self, work: usize) -> bool {
        if self.other_bytes() > self.pool.shared_limit() / 4 {
            return false;
        }
        let Some(process) = self.pool.process() else { return false };

        // Only a script's heap is known to be resident already. The rest may be underestimated by a quarter.
        let free = process.full_bytes().saturating_sub(process.resident_bytes());
        let limit = free / 5 * 4 + self.heap_bytes.load(Relaxed);
        // A later measurement counts the request's other allocations twice, so an earlier one may be better.
        let limit = if free > 0 { limit.max(self.measured_limit.load(Relaxed)) } else { 0 };
        self.measured_limit.store(limit, Relaxed);
        self.grow_within(work.next_multiple_of(CHECK_INTERVAL_BYTES), limit)
    }

    fn grow_within(&self, work: usize, limit: usize) -> bool {
        let work = work.next_multiple_of(STEP_BYTES);
        let is_granted = self.reservation.lock().resize_within(self.buffers() + work, limit);
        if is_granted {
            self.work.store(work, Relaxed);
        }
        is_granted
    }

    /// Returns how much other clients have reserved.
    pub fn other_bytes(&self) -> usize {
        self.pool.used().saturating_sub(self.bytes())
    }

    /// Starts to measure the process as the request grows from an `expected` working set. Free pages are purged once
    /// memory is short, and growth is denied, even within the reservation, once it is exhausted.
    pub fn watch(&self, expected: usize) {
        let Some(process) = self.pool.process() else { return };
        if process.resident_bytes() > process.high_bytes() {
            process.start_purging();
        }
        let resident = process.resident_bytes();
        // A process that is already this large relies on swap or a soft limit.
        let bytes_max = if resident < process.critical_bytes() { process.critical_bytes() } else { usize::MAX };
        let base_bytes = resident.saturating_sub(self.buffers());
        *self.watch.lock() = Some(Watch { process, base_bytes, bytes_max, room: bytes_max });
        self.check_process(expected);
        self.next_check.store(CHECK_INTERVAL_BYTES, Relaxed);
    }

    /// Purges free pages once if the process would be short of memory after allocating `bytes`. Amounts that the safety
    /// margin covers are ignored, because the caller holds locks.
    pub(in crate::command) fn make_room(&self, bytes: usize) {
        if let Some(process) = self.pool.process()
            && bytes > process.high_bytes() / 16
            && process.resident_bytes() + bytes > process.high_bytes()
        {
            process.purge_once();
        }
    }

    /// Reports the size of the running script's heap.
    pub fn set_heap_bytes(&self, now: usize) {
        let before = self.heap_bytes.swap(now, Relaxed);
        // The working set hides this growth if another part has shrunk.
        if now / CHECK_INTERVAL_BYTES > before / CHECK_INTERVAL_BYTES && self.resident_room().is_some() {
            self.next_check.store(0, Relaxed);
        }
    }

    /// Returns false if the process is out of memory.
    #[cold]
    fn check_process(&self, work: usize) -> bool {
        let Some(watch @ Watch { process, .. }) = *self.watch.lock() else { return true };
        let mut resident = process.resident_bytes();
        let expected = (watch.base_bytes + self.other_bytes() + self.buffers()).saturating_add(work);
        if resident.max(expected) > process.high_bytes() {
            process.start_purging();
            resident = process.resident_bytes();
        }

        let room = watch.bytes_max.saturating_sub(resident);
        *self.watch.lock() = Some(Watch { room, ..watch });
        if room > 0 {
            self.next_check.store(work + CHECK_INTERVAL_BYTES, Relaxed);
        }
        room > 0
    }

    /// Returns how much memory the process had left at the last check, if the request is [watched](Self::watch).
    #[inline]
    pub fn resident_room(&self) -> Option<usize> {
        if self.next_check.load(Relaxed) == usize::MAX {
            return None;
        }
        self.watch.lock().map(|watch| watch.room)
    }

    /// Stops watching the request, and returns whether it exhausted the process's memory.
    pub fn end_watch(&self) -> bool {
        self.next_check.store(usize::MAX, Relaxed);
        self.watch.lock().take().is_some_and(|watch| watch.room == 0)
    }

    /// Returns how much the request may allocate at once where it cannot reserve first.
    pub fn headroom(&self) -> usize {
        let limit = self.pool.hard_limit().max(self.measured_limit.load(Relaxed));
        let free = limit.saturating_sub(self.pool.used());
        if self.has_priority.load(Relaxed) { free } else { free.min(self.pool.shared_limit()) }
    }

    /// Returns whether this client may reserve beyond the pool's shared limit.
    pub(in crate::command) fn has_priority(&self) -> bool {
        self.has_priority.load(Relaxed)
    }

    /// Sets whether this client may reserve beyond the pool's shared limit.
    pub fn set_priority(&self, has_priority: bool) {
        self.has_priority.store(has_priority, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn pool(hard: usize, measure: fn() -> Option<usize>, start_purging: fn()) -> Arc<MemoryPool> {
        let pool = Arc::new(MemoryPool::default());
        pool.set_limits(36 * MIB, hard);
        pool.set_process(Some(ProcessMemory::new(256 * MIB, measure, start_purging, || ())));
        pool
    }

    #[test]
    fn only_a_lone_command_continues_in_free_memory() {
        static RESIDENT: AtomicUsize = AtomicUsize::new(10 * MIB);
        let pool = pool(72 * MIB, || Some(RESIDENT.load(Relaxed)), || ());
        let [first, second] = [RequestMemory::new(&pool), RequestMemory::new(&pool)];
        assert!(!first.try_reserve(100 * MIB) && first.try_continue(100 * MIB));
        assert!(!first.try_continue(190 * MIB) && !second.try_continue(MIB));

        first.set(0, 0);
        RESIDENT.store(150 * MIB, Relaxed);
        assert!(!first.try_continue(100 * MIB));
        first.set_heap_bytes(90 * MIB);
        assert!(first.try_continue(100 * MIB));
    }

    #[test]
    fn a_surplus_stays_reserved_when_the_limit_falls() {
        let pool = pool(200 * MIB, || None, || ());
        let memory = RequestMemory::new(&pool);
        memory.reserve_up_to(250 * MIB);
        pool.set_limits(MIB, MIB);
        assert!(memory.try_reserve(199 * MIB) && !memory.try_reserve(201 * MIB));
    }

    #[test]
    fn a_watched_request_starts_purging_before_it_is_stopped() {
        static RESIDENT: AtomicUsize = AtomicUsize::new(10 * MIB);
        static IS_PURGING: AtomicBool = AtomicBool::new(false);
        let pool = pool(220 * MIB, || Some(RESIDENT.load(Relaxed)), || IS_PURGING.store(true, Relaxed));
        let memory = RequestMemory::new(&pool);
        memory.set_priority(true);
        memory.watch(100 * MIB);
        assert!(memory.try_continue(150 * MIB) && !IS_PURGING.load(Relaxed));
        assert!(memory.try_continue(190 * MIB) && IS_PURGING.load(Relaxed));

        RESIDENT.store(241 * MIB, Relaxed);
        assert!(!memory.try_continue(191 * MIB) && memory.end_watch());
    }
}

//! [`RequestMemory`]: one client's share of the [`MemoryPool`], for its buffers and its running request.
//!
//! The session reports the size of its buffers, and reserves an estimate of the working set before it executes a
//! request. The command layer raises that estimate as it learns more. If the pool denies it, the *shortage* is recorded
//! here and the command is rolled back, so that the session can wait without holding locks.

use crate::base::memory_pool::{MemoryPool, Reservation};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

/// A working set up to this size needs no reservation, so a small request never waits or touches the pool.
pub const SMALL_BYTES_MAX: usize = 128 << 10;
/// A working set grows in multiples of this size.
const STEP_BYTES: usize = 64 << 10;

/// A [`ResidentLimit`] is checked whenever the working set has grown by this much.
const CHECK_INTERVAL_BYTES: usize = 512 << 10;

/// Stops a growing request when the process is about to exceed its limit. This catches what the estimates miss, such as
/// the allocator's rounding.
#[derive(Clone, Copy, Debug)]
struct ResidentLimit {
    measure: fn() -> Option<u64>,
    bytes_max: u64,
    /// What was left at the last check.
    room: u64,
}

/// A client's reservation. Only the task of its session changes it, while others may read its size.
#[derive(Debug)]
pub struct RequestMemory {
    pool: Arc<MemoryPool>,
    /// Covers `buffers + work`. The lock is never held during an `Env` operation.
    reservation: Mutex<Reservation>,
    buffers: AtomicUsize,
    work: AtomicUsize,
    shortage: AtomicUsize,
    has_priority: AtomicBool,
    resident_limit: Mutex<Option<ResidentLimit>>,
    /// The working set above which `resident_limit` is checked next, or `usize::MAX` if there is none.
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
            shortage: 0.into(),
            has_priority: false.into(),
            resident_limit: Mutex::new(None),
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
        self.buffers.store(buffers, Relaxed);
        self.work.store(work, Relaxed);
    }

    /// Grows the working set to at least `work` bytes. Returns false if the pool denies that.
    #[must_use]
    pub fn try_reserve(&self, work: usize) -> bool {
        if work > self.next_check.load(Relaxed) && !self.check_resident_limit(work) {
            return false;
        }
        if work <= self.work() {
            return true;
        }

        let work = work.next_multiple_of(STEP_BYTES);
        let mut reservation = self.reservation.lock();
        let is_granted = match self.has_priority.load(Relaxed) {
            true => reservation.try_resize_with_priority(self.buffers() + work),
            false => reservation.try_resize(self.buffers() + work),
        };
        if is_granted {
            self.work.store(work, Relaxed);
        }
        is_granted
    }

    #[cold]
    fn check_resident_limit(&self, work: usize) -> bool {
        let Some(limit) = *self.resident_limit.lock() else { return true };
        let room = limit.bytes_max.saturating_sub((limit.measure)().unwrap_or(0));
        *self.resident_limit.lock() = Some(ResidentLimit { room, ..limit });
        if room == 0 {
            return false;
        }
        self.next_check.store(work.saturating_add(CHECK_INTERVAL_BYTES), Relaxed);
        true
    }

    /// Denies further growth, even within the reservation, once `measure` returns more than `bytes_max`.
    pub fn set_resident_limit(&self, measure: fn() -> Option<u64>, bytes_max: u64) {
        *self.resident_limit.lock() = Some(ResidentLimit { measure, bytes_max, room: bytes_max });
        self.next_check.store(CHECK_INTERVAL_BYTES, Relaxed);
    }

    /// Returns how far the process was below the [resident limit](Self::set_resident_limit) at the last check.
    #[inline]
    pub fn resident_room(&self) -> Option<usize> {
        if self.next_check.load(Relaxed) == usize::MAX {
            return None;
        }
        self.resident_limit.lock().map(|limit| usize::try_from(limit.room).unwrap_or(usize::MAX))
    }

    /// Removes the resident limit, and returns whether it was reached.
    pub fn clear_resident_limit(&self) -> bool {
        self.next_check.store(usize::MAX, Relaxed);
        self.resident_limit.lock().take().is_some_and(|limit| limit.room == 0)
    }

    /// Returns how much the request may allocate at once where it cannot reserve first.
    pub fn headroom(&self) -> usize {
        let free = self.pool.hard_limit().saturating_sub(self.pool.used());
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

    /// Returns the working set that the running request was denied, or 0.
    #[inline]
    pub fn shortage(&self) -> usize {
        self.shortage.load(Relaxed)
    }

    /// Records that the running request cannot continue without a working set of `bytes`; 0 clears the shortage.
    #[inline]
    pub fn set_shortage(&self, bytes: usize) {
        self.shortage.store(bytes, Relaxed);
    }
}

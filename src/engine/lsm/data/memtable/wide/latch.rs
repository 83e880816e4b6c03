//! [`Latch`]: a four-byte spinlock that coordinates the writers of a wide memtable. Readers ignore it.
//!
//! Spinning is fine because it is held for less than a microsecond. It is never held across an `Env` operation, so a
//! simulated thread never has to wait for it.

use crate::lsm::data::memtable::sync::{AtomicU32, Ordering};

/// Number of spins before a waiter assumes that the holder was preempted.
const SPINS: u32 = if cfg!(all(loom, test)) { 1 } else { 64 };

pub(super) struct Latch(AtomicU32);

/// Releases its latch when it is dropped.
pub(super) struct LatchGuard<'l>(&'l Latch);

impl Latch {
    pub(super) fn new() -> Latch {
        Latch(AtomicU32::new(0))
    }

    #[inline]
    pub(super) fn try_lock(&self) -> Option<LatchGuard<'_>> {
        self.0.compare_exchange(0, 1, Ordering::Acquire, Ordering::Relaxed).is_ok().then(|| LatchGuard(self))
    }

    /// Spins until it acquires the latch, periodically calling `relax` to yield to other threads.
    #[inline]
    pub(super) fn lock(&self, relax: &dyn Fn()) -> LatchGuard<'_> {
        loop {
            for _ in 0..SPINS {
                if let Some(guard) = self.try_lock() {
                    return guard;
                }
                std::hint::spin_loop();
            }
            relax();
        }
    }

    /// Takes a latch that no other thread can reach yet.
    #[inline]
    pub(super) fn lock_new(&self) -> LatchGuard<'_> {
        self.0.store(1, Ordering::Relaxed);
        LatchGuard(self)
    }
}

impl Drop for LatchGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        self.0.0.store(0, Ordering::Release);
    }
}

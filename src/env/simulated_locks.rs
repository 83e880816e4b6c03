//! The raw locks of a build with the `simulation` feature.
//!
//! **Invariant:** a lock is either simulated or real for its whole life, so two holders never rely on different states.
//! Its first use decides: it is simulated if a simulation runs on that thread. **Checked by**
//! `a_lock_of_a_simulation_refuses_to_block_another_thread`.
#![expect(unsafe_code, reason = "implements the traits of lock_api")]

use crate::simulation::{self, LockMode, LockState, Simulator};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU32};

const UNUSED: u8 = 0;
const REAL: u8 = 1;
const SIMULATED: u8 = 2;

/// A lock that is either the real lock `R` or a simulated one.
pub struct Raw<R> {
    real: R,
    kind: AtomicU8,
    pub(crate) simulated: LockState,
}

pub(crate) type RawMutex = Raw<parking_lot::RawMutex>;
pub(crate) type RawRwLock = Raw<parking_lot::RawRwLock>;

impl<R> Raw<R> {
    const fn new(real: R) -> Raw<R> {
        let simulated = LockState { state: AtomicU32::new(0), id: AtomicU32::new(0) };
        Raw { real, kind: AtomicU8::new(UNUSED), simulated }
    }

    /// Returns the simulator if the lock is simulated.
    pub(crate) fn simulator(&self) -> Option<&'static dyn Simulator> {
        let mut kind = self.kind.load(Relaxed);
        if kind == UNUSED {
            let wanted = if simulation::is_running() { SIMULATED } else { REAL };
            kind = self.kind.compare_exchange(UNUSED, wanted, Relaxed, Relaxed).err().unwrap_or(wanted);
        }
        // The thread that chose this kind has seen the simulator, but this one may have to wait until it does.
        (kind == SIMULATED).then(simulation::wait_until_installed)
    }

    /// Returns the guard of the real lock, or `None` for a simulated one.
    #[track_caller]
    fn acquire<G>(&self, mode: LockMode, lock: impl FnOnce(&R) -> G) -> Option<G> {
        let Some(simulator) = self.simulator() else { return Some(lock(&self.real)) };
        simulator.lock(&self.simulated, mode);
        None
    }

    #[track_caller]
    fn try_acquire<G>(&self, mode: LockMode, try_lock: impl FnOnce(&R) -> Option<G>) -> Option<Option<G>> {
        let Some(simulator) = self.simulator() else { return try_lock(&self.real).map(Some) };
        simulator.try_lock(&self.simulated, mode).then_some(None)
    }

    fn release<G>(&self, mode: LockMode, guard: Option<G>, unlock: impl FnOnce(&R, G)) {
        match guard {
            Some(guard) => unlock(&self.real, guard),
            None => simulation::wait_until_installed().unlock(&self.simulated, mode),
        }
    }
}

// SAFETY: every holder uses the same one of two locks, and both are exclusive.
unsafe impl lock_api::RawMutex for RawMutex {
    const INIT: RawMutex = Raw::new(parking_lot::RawMutex::INIT);
    type Guard = Option<<parking_lot::RawMutex as lock_api::RawMutex>::Guard>;

    #[track_caller]
    fn lock(&self) -> Self::Guard {
        self.acquire(LockMode::Mutex, |real| real.lock())
    }

    #[track_caller]
    fn try_lock(&self) -> Option<Self::Guard> {
        self.try_acquire(LockMode::Mutex, |real| real.try_lock())
    }

    unsafe fn unlock(&self, guard: Self::Guard) {
        // SAFETY: the caller holds the lock, and the guard is that of the real one.
        self.release(LockMode::Mutex, guard, |real, guard| unsafe { real.unlock(guard) });
    }

    fn is_locked(&self) -> bool {
        self.real.is_locked() || self.simulated.state.load(Relaxed) != 0
    }
}

// SAFETY: every holder uses the same one of two locks, and both admit one writer or only readers.
unsafe impl lock_api::RawRwLock for RawRwLock {
    const INIT: RawRwLock = Raw::new(parking_lot::RawRwLock::INIT);
    type SharedGuard = Option<<parking_lot::RawRwLock as lock_api::RawRwLock>::SharedGuard>;
    type ExclusiveGuard = Option<<parking_lot::RawRwLock as lock_api::RawRwLock>::ExclusiveGuard>;

    #[track_caller]
    fn lock_shared(&self) -> Self::SharedGuard {
        self.acquire(LockMode::Read, |real| real.lock_shared())
    }

    #[track_caller]
    fn try_lock_shared(&self) -> Option<Self::SharedGuard> {
        self.try_acquire(LockMode::Read, |real| real.try_lock_shared())
    }

    unsafe fn unlock_shared(&self, guard: Self::SharedGuard) {
        // SAFETY: the caller holds the lock for reading, and the guard is that of the real one.
        self.release(LockMode::Read, guard, |real, guard| unsafe { real.unlock_shared(guard) });
    }

    #[track_caller]
    fn lock_exclusive(&self) -> Self::ExclusiveGuard {
        self.acquire(LockMode::Write, |real| real.lock_exclusive())
    }

    #[track_caller]
    fn try_lock_exclusive(&self) -> Option<Self::ExclusiveGuard> {
        self.try_acquire(LockMode::Write, |real| real.try_lock_exclusive())
    }

    unsafe fn unlock_exclusive(&self, guard: Self::ExclusiveGuard) {
        // SAFETY: the caller holds the lock for writing, and the guard is that of the real one.
        self.release(LockMode::Write, guard, |real, guard| unsafe { real.unlock_exclusive(guard) });
    }

    fn is_locked(&self) -> bool {
        self.real.is_locked() || self.simulated.state.load(Relaxed) != 0
    }

    fn is_locked_exclusive(&self) -> bool {
        self.real.is_locked_exclusive() || self.simulated.state.load(Relaxed) == LockState::WRITER
    }
}

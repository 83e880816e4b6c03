//! Locks that a simulation can schedule. Without the `simulation` feature, they are those of `parking_lot`.

#[cfg(feature = "simulation")]
use crate::simulated_locks::{RawMutex, RawRwLock};
#[cfg(not(feature = "simulation"))]
use parking_lot::{RawMutex, RawRwLock};

/// A mutex that may be held across any call, in a crash test too. It is never poisoned.
pub type Mutex<T> = lock_api::Mutex<RawMutex, T>;
/// The guard returned by locking a [`Mutex`].
pub type MutexGuard<'a, T> = lock_api::MutexGuard<'a, RawMutex, T>;
/// A reader-writer lock that may be held across any call, in a crash test too. It is never poisoned.
pub type RwLock<T> = lock_api::RwLock<RawRwLock, T>;
/// The guard returned by locking an [`RwLock`] for reading.
pub type RwLockReadGuard<'a, T> = lock_api::RwLockReadGuard<'a, RawRwLock, T>;
/// The guard returned by locking an [`RwLock`] for writing.
pub type RwLockWriteGuard<'a, T> = lock_api::RwLockWriteGuard<'a, RawRwLock, T>;

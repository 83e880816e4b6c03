//! [`Underway`] tracks the age of an in-flight operation, because completed operations cannot reveal a hung disk.

use super::Mono;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The start time of one thread's current operation. Other threads can read it without locking.
#[derive(Debug, Default)]
pub struct Underway(AtomicU64);

impl Underway {
    /// Runs `operation`, recording `now` as its start time.
    pub fn during<T>(&self, now: Mono, operation: impl FnOnce() -> T) -> T {
        self.0.store(now.0.max(1), Ordering::Relaxed);
        let result = operation();
        self.0.store(0, Ordering::Relaxed);
        result
    }

    /// Returns the age of the current operation, or zero if there is none.
    pub fn age(&self, now: Mono) -> Duration {
        match self.0.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            started => now.since(Mono(started)),
        }
    }
}

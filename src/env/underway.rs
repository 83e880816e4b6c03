//! [`Underway`]: the age of an operation that has not ended. A disk that hangs shows in no finished operation.

use super::Mono;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The start of one thread's present operation. Any thread reads it without a lock.
#[derive(Debug, Default)]
pub struct Underway(AtomicU64);

impl Underway {
    /// Runs an operation that begins at `now`.
    pub fn during<T>(&self, now: Mono, operation: impl FnOnce() -> T) -> T {
        self.0.store(now.0.max(1), Ordering::Relaxed);
        let result = operation();
        self.0.store(0, Ordering::Relaxed);
        result
    }

    /// Returns the age of the present operation; zero without one.
    pub fn age(&self, now: Mono) -> Duration {
        match self.0.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            began => now.since(Mono(began)),
        }
    }
}

//! [`DeviceWatch`] detects hung I/O by tracking the age of the oldest in-flight disk operation.
//!
//! A thread claims a free slot for the duration of its operation, without taking a lock or reading the clock. The
//! engine's owner polls the slots and measures each operation's age from the first poll that saw it.

use aidb_env::Mono;
use std::sync::atomic::{AtomicU64, Ordering::Acquire, Ordering::Relaxed, Ordering::Release};
use std::time::Duration;

/// Concurrent operations beyond this limit are not tracked. A hung device blocks the tracked ones too.
const SLOTS: usize = 32;

#[derive(Default)]
#[repr(align(64))]
struct Slot {
    /// Incremented when an operation starts and again when it ends, so it is odd while the slot is in use.
    generation: AtomicU64,
    /// The value of `generation` at the last poll, and when that value was first seen.
    seen_generation: AtomicU64,
    seen_at: AtomicU64,
}

/// Tracks in-flight disk operations in a fixed set of lock-free slots.
#[derive(Default)]
pub(in crate::lsm) struct DeviceWatch {
    slots: [Slot; SLOTS],
}

/// Frees a slot on drop, even if the operation panics.
struct SlotGuard<'w>(&'w Slot);

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        self.0.generation.fetch_add(1, Relaxed);
    }
}

impl DeviceWatch {
    /// Tracks `operation` while it runs. The file `offset` is only used to spread threads across slots.
    pub(in crate::lsm) fn during<T>(&self, offset: u64, operation: impl FnOnce() -> T) -> T {
        let (before, from_hint) = self.slots.split_at((offset >> 12) as usize % SLOTS);
        let was_free = |slot: &&Slot| slot.generation.fetch_or(1, Relaxed).is_multiple_of(2);
        let _guard = from_hint.iter().chain(before).find(was_free).map(SlotGuard);
        operation()
    }

    /// Returns a lower bound on the age of the oldest in-flight operation.
    pub(in crate::lsm) fn age(&self, now: Mono) -> Duration {
        let mut oldest = Duration::ZERO;
        for slot in &self.slots {
            let generation = slot.generation.load(Relaxed);
            if generation.is_multiple_of(2) {
                continue;
            }
            if slot.seen_generation.load(Acquire) == generation {
                oldest = oldest.max(now.since(Mono(slot.seen_at.load(Relaxed))));
            } else {
                // A concurrent poll must not pair the new generation with the old timestamp.
                slot.seen_at.store(now.0, Relaxed);
                slot.seen_generation.store(generation, Release);
            }
        }
        oldest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_operation_that_spans_two_polls_has_an_age() {
        let watch = DeviceWatch::default();
        let age_at = |seconds| watch.age(Mono::default().after(Duration::from_secs(seconds))).as_secs();

        assert_eq!(watch.during(0, || age_at(1)), 0);
        watch.during(0, || {
            assert_eq!(age_at(5), 0, "reusing a slot must reset the age");
            assert_eq!(watch.during(0, || age_at(9)), 4, "the oldest operation must determine the age");
        });
        assert_eq!(age_at(20), 0);
    }
}

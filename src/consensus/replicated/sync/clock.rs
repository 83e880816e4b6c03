//! [`ClockReading`]: converts deadlines on the monotonic clock into instants for timers.
//!
//! One task times many calls, alarms or leases, and only an earlier deadline resets its timer, so a late timer delays
//! them all. A timer for `deadline.since(now)` is late by however long the thread was descheduled after reading `now`.
//!
//! **Invariant:** a pause of the process does not postpone a deadline beyond its own end. **Tripped by**
//! `replicated_timer_from_stale_clock`.

use crate::runtime::tasks::Instant;
use aidb_env::planted;
use aidb_env::{Env, Mono};

/// A reading of the monotonic clock and of the timer clock.
pub(crate) struct ClockReading {
    pub(crate) now: Mono,
    timer_now: Instant,
}

impl ClockReading {
    pub(crate) fn take() -> Self {
        // Read the timer clock first, so that a pause between the two makes timers early rather than late.
        let timer_now = Instant::now();
        ClockReading { now: Env::current().now(), timer_now }
    }

    /// Converts `deadline` to the timer clock. The result may be early, so check the clock again when the timer fires.
    pub(crate) fn instant_of(&self, deadline: Mono) -> Instant {
        planted!("replicated_timer_from_stale_clock" => return Instant::now() + deadline.since(self.now));
        self.timer_now + deadline.since(self.now)
    }
}

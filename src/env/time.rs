//! [`Clock`], and its monotonic and wall-clock timestamps, which are distinct types so that they cannot be mixed up.

use std::time::Duration;

/// The source of time for an [`Env`](crate::Env).
pub trait Clock: Send + Sync + 'static {
    /// Reads the monotonic clock.
    fn now(&self) -> Mono;

    /// Reads a monotonic clock that also advances while the machine is suspended. By default it is [`now`](Self::now).
    fn uptime(&self) -> Mono {
        self.now()
    }

    /// Reads the wall clock, which may step in either direction.
    fn wall(&self) -> Wall;

    /// Blocks the calling thread for `duration`.
    fn sleep(&self, duration: Duration);
}

/// A monotonic timestamp, in nanoseconds since an arbitrary origin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mono(pub u64);

impl Mono {
    /// Returns the time from `earlier` to `self`, or zero if `earlier` is later.
    pub fn since(self, earlier: Mono) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns this timestamp plus `duration`, saturating on overflow.
    pub fn after(self, duration: Duration) -> Mono {
        Mono(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

/// A wall-clock timestamp, in microseconds since 1970-01-01 UTC. The clock may jump forward or backward.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Wall(pub u64);

impl Wall {
    /// Returns whole milliseconds since 1970-01-01 UTC.
    pub fn millis(self) -> u64 {
        self.0 / 1000
    }
}

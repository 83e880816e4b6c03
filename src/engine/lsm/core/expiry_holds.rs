//! [`ExpiryHolds`]: the times beyond which flushes and compactions must not treat values as expired.
//!
//! A merge operand gets its commit time before it joins the write queue, and expires with its base value if that time
//! is earlier than the expiry. Dropping the base value in between would let the operand outlive it, so that an expired
//! key could return. An upgrade holds its start time, because its later steps read what the earlier ones have written.
//!
//! **Invariant:** flushes and compactions treat no value as expired that was alive at a held time.
//! **Tripped by** `expiry_overtakes_merge`.

use parking_lot::Mutex;

/// Holds a lower bound on each time. It is never locked during an `Env` operation.
#[derive(Default)]
pub(in crate::lsm) struct ExpiryHolds(Mutex<Vec<u64>>);

/// Keeps a time registered until it is dropped.
pub(in crate::lsm) struct ExpiryHold<'a> {
    all: &'a ExpiryHolds,
    since: u64,
}

impl ExpiryHolds {
    /// Registers a holder, which must read its time afterwards. `since` is any earlier reading.
    pub(in crate::lsm) fn register(&self, since: u64) -> ExpiryHold<'_> {
        self.0.lock().push(since);
        ExpiryHold { all: self, since }
    }

    /// Returns the latest time at which values may be treated as expired. Read the clock before calling this, so that a
    /// holder which registers later also has a later time.
    pub(super) fn expiry_time_max(&self) -> u64 {
        self.0.lock().iter().copied().min().unwrap_or(u64::MAX)
    }
}

impl Drop for ExpiryHold<'_> {
    fn drop(&mut self) {
        let mut times = self.all.0.lock();
        let at = times.iter().position(|since| *since == self.since).expect("the time is registered");
        times.swap_remove(at);
    }
}

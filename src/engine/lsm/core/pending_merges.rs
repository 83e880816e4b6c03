//! [`PendingMerges`]: the commit times of merge operands that are not visible yet.
//!
//! An operand gets its commit time before it joins the write queue, and expires with its base value if that time is
//! earlier than the expiry. A flush or compaction that dropped the base value in between would let the operand outlive
//! it, so that an expired key could return.
//!
//! **Invariant:** flushes and compactions treat no value as expired that was alive at the commit time of a pending
//! operand. **Tripped by** `expiry_overtakes_merge`.

use parking_lot::Mutex;

/// Holds a lower bound on each commit time. It is never locked during an `Env` operation.
#[derive(Default)]
pub(in crate::lsm) struct PendingMerges(Mutex<Vec<u64>>);

/// Keeps a commit registered until it is dropped.
pub(super) struct PendingMerge<'a> {
    all: &'a PendingMerges,
    since: u64,
}

impl PendingMerges {
    /// Registers a commit, which must read its commit time afterwards. `since` is any earlier reading.
    pub(super) fn register(&self, since: u64) -> PendingMerge<'_> {
        self.0.lock().push(since);
        PendingMerge { all: self, since }
    }

    /// Returns the latest time at which values may be treated as expired. Read the clock before calling this, so that a
    /// commit which registers later also has a later time.
    pub(super) fn expiry_time_max(&self) -> u64 {
        self.0.lock().iter().copied().min().unwrap_or(u64::MAX)
    }
}

impl Drop for PendingMerge<'_> {
    fn drop(&mut self) {
        let mut times = self.all.0.lock();
        let at = times.iter().position(|since| *since == self.since).expect("the commit is registered");
        times.swap_remove(at);
    }
}

//! [`StripedCounter`]: a counter for the read path, striped across cache lines to avoid contention.

use std::sync::atomic::{AtomicU64, Ordering};

const STRIPES: usize = 16;

#[derive(Debug, Default)]
#[repr(align(64))]
struct Stripe(AtomicU64);

/// A counter with one stripe per [shard hint](aidb_env::threads::lane).
#[derive(Debug, Default)]
pub(in crate::lsm) struct StripedCounter([Stripe; STRIPES]);

impl StripedCounter {
    /// Adds `count` to the stripe for `lane`, and returns that stripe's previous value.
    #[inline]
    pub(in crate::lsm) fn add(&self, lane: usize, count: u64) -> u64 {
        self.0[lane % STRIPES].0.fetch_add(count, Ordering::Relaxed)
    }

    pub(in crate::lsm) fn get(&self) -> u64 {
        self.0.iter().map(|stripe| stripe.0.load(Ordering::Relaxed)).sum()
    }
}

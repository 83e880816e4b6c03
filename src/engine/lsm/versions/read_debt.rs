//! Read-triggered compaction. [`ReadDebt`] measures the extra work that the sorted runs in L0 cause for readers.
//!
//! Readers on any thread charge that work to the version they read, in units of the time it takes to compact one byte.
//! A compaction is triggered when the debt reaches its *price*, the number of bytes that it would rewrite. It thus
//! costs about as much as readers have already lost, and never runs without readers.
//!
//! Each version starts with no debt, so the threshold is rarely reached while flushes are frequent and a compaction
//! would only help briefly. A version that has been read for a minute is likely to last, so its price is lowered.
//!
//! Source: LevelDB `allowed_seeks`.

use crate::lsm::config::knobs;
use aidb_env::Mono;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The cost of one block seek and one filter probe, in compacted bytes.
const SEEK_BYTES: u64 = 1 << 10;
const PROBE_BYTES: u64 = 16;
/// The divisor applied to a long-lived version's price, and the age at which it applies.
const LONG_LIVED_DIVISOR: u64 = 32;

/// The read debt accumulated against one version.
#[derive(Default)]
pub(in crate::lsm) struct ReadDebt {
    /// The debt at which compacting L0 pays off, or 0 if it would not help readers.
    price: u64,
    debt: AtomicU64,
    /// The debt above which a reader wakes the compaction threads.
    alarm: AtomicU64,
    /// When a compaction thread first saw a nonzero debt.
    first_seen: OnceLock<Mono>,
}

/// Whether the read debt calls for a compaction.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::lsm) enum Balance {
    /// The debt justifies a compaction.
    Due,
    /// No compaction is due yet, but the price will drop after this delay.
    CheaperIn(Duration),
    /// No compaction will be due unless there are more reads.
    Low,
}

impl ReadDebt {
    pub(in crate::lsm) fn new(price: u64) -> ReadDebt {
        ReadDebt { price, ..ReadDebt::default() }
    }

    /// Returns true if read debt is tracked for this version.
    #[inline]
    pub(in crate::lsm) fn is_tracked(&self) -> bool {
        self.price > 0
    }

    /// Charges the cost of `seeks` block seeks.
    pub(in crate::lsm) fn charge_seeks(&self, seeks: u64) {
        self.charge(seeks * SEEK_BYTES);
    }

    /// Charges filter probes in batches. `before` is the calling thread's previous probe count.
    #[inline]
    pub(in crate::lsm) fn charge_probes(&self, before: u64, probes: u64) {
        let batch = knobs::PROBES_PER_CHARGE.get();
        let charged = (before % batch + probes) / batch * batch;
        knobs::PROBES_PER_CHARGE.record(charged > 0);
        self.charge(charged * PROBE_BYTES);
    }

    #[inline]
    fn charge(&self, bytes: u64) {
        if bytes > 0 && self.is_tracked() {
            self.debt.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Returns true if the caller should wake a compaction thread to check the [`balance`](Self::balance). Each alarm
    /// is delivered to only one reader.
    #[inline]
    pub(in crate::lsm) fn take_alarm(&self) -> bool {
        self.debt.load(Ordering::Relaxed) > self.alarm.load(Ordering::Relaxed)
            && self.alarm.swap(u64::MAX, Ordering::Relaxed) != u64::MAX
    }

    /// Compares the debt with the price at `now`, and sets the next alarm.
    pub(in crate::lsm) fn balance(&self, now: Mono) -> Balance {
        let debt = self.debt.load(Ordering::Relaxed);
        if debt == 0 {
            return Balance::Low;
        }
        let until_discount = self.first_seen.get_or_init(|| now).after(knobs::LONG_LIVED.get()).since(now);
        knobs::LONG_LIVED.record(until_discount.is_zero());
        let price = if until_discount.is_zero() { self.price / LONG_LIVED_DIVISOR } else { self.price };
        if knobs::READ_PRICE_MIN.record(debt > price) {
            return Balance::Due;
        }
        self.alarm.store(price, Ordering::Relaxed);
        if until_discount.is_zero() { Balance::Low } else { Balance::CheaperIn(until_discount) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_wake_compaction_at_the_first_charge_and_at_the_threshold() {
        let debt = ReadDebt::new(100 * SEEK_BYTES);
        let alarm = |seeks| {
            debt.charge_seeks(1);
            debt.take_alarm().then(|| (seeks, debt.balance(Mono(0))))
        };
        let alarms: Vec<_> = (1..200).filter_map(alarm).collect();
        assert_eq!(alarms, [(1, Balance::CheaperIn(knobs::LONG_LIVED.get())), (101, Balance::Due)]);
    }

    #[test]
    fn long_lived_version_is_compacted_after_few_reads() {
        let debt = ReadDebt::new(100 * SEEK_BYTES);
        let later = Mono(0).after(knobs::LONG_LIVED.get());
        debt.charge_seeks(1);
        assert_eq!(
            (debt.balance(Mono(0)), debt.balance(later)),
            (Balance::CheaperIn(knobs::LONG_LIVED.get()), Balance::Low)
        );
        for before in 0..200 {
            debt.charge_probes(before, 1);
        }
        assert!(debt.take_alarm());
        assert_eq!(debt.balance(later), Balance::Due);
    }
}

//! Compaction: reduces the number of tables that a read must search, and removes entries that no reader can see.
//!
//! [`picker`] decides what to compact, as a pure function under the state lock. `level_sizes` gives it target sizes,
//! and `delete_only` the tables to drop unread. `garbage` bounds the wasted space, and `steps` fits a compaction into
//! the free space. `tiered` replaces the picker if the user chose that style. `job` runs the compaction (I/O, on a
//! background thread or on the caller's thread for a manual one), at the rate that `rate_limiter` allows. `compactor`
//! is the background thread, `manual` implements manual compactions, and `schedule` coordinates the two. Under a
//! disk limit, `slices` replaces the leveled rules.
//!
//! [`Retention`] decides which entries survive, and [`Rewrite`] what is written for them. Flushes use both too.

mod base_expiry;
mod compactor;
mod corruption;
mod delete_only;
pub(in crate::lsm) mod garbage;
mod job;
mod level_sizes;
mod manual;
mod pass;
pub(in crate::lsm) mod picker;
pub(super) mod plan;
mod rate_limiter;
mod rewrite;
mod running;
mod schedule;
mod shadowed_bytes;
pub(super) mod slices;
mod small_tables;
pub(super) mod steps;
mod tiered;
mod untouched;

pub(in crate::lsm) use base_expiry::BaseExpiryLookup;
pub(super) use compactor::Compactor;
pub(in crate::lsm) use corruption::Surveys;
pub(in crate::lsm) use manual::ManualCompaction;
pub(in crate::lsm) use rate_limiter::{LimitedWrites, RateLimiter, Writer};
pub(in crate::lsm) use rewrite::{Read, Rewrite};
pub(in crate::lsm) use running::RunningCompactions;
pub(in crate::lsm) use schedule::{CompactionSchedule, SuspendedBy};
pub(in crate::lsm) use shadowed_bytes::ShadowedBytes;

use crate::base::concat_map::ConcatMap;
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::lsm::data::ranges::{Cover, RangeTombstones};
use std::sync::Arc;

/// Decides which entries a flush or compaction keeps, one by one in internal key order.
///
/// Reader sequence numbers divide the history into stripes. Within a stripe, only a key's newest version is visible,
/// along with any versions that it is merged onto, unless a range tombstone in the same stripe covers them. A tombstone
/// can be dropped once every reader sees it and there is no older data below it.
pub(in crate::lsm) struct Retention {
    /// Reader sequence numbers in ascending order. The last one represents all future readers.
    readers: Vec<SeqNum>,
    key: Vec<u8>,
    /// The previous entry's stripe, or `None` before the first entry.
    stripe: Option<usize>,
    /// Whether the previous entry was a merge operand, in which case the next version in its stripe is still needed.
    needs_base: bool,
    /// The range tombstones visible to each reader. Empty if there are no range tombstones.
    covers: Vec<Cover>,
}

/// Whether to keep an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetainDecision {
    /// Some current or future reader sees the entry.
    Kept,
    /// No reader sees the entry.
    Hidden,
    /// The entry is a tombstone that every reader sees, and nothing lies below it.
    ObsoleteTombstone,
}

impl Retention {
    /// Creates a policy that keeps whatever is visible to `readers`, given the range tombstones in `ranges`.
    pub(in crate::lsm) fn new(readers: Vec<SeqNum>, ranges: Option<RangeTombstones>) -> Retention {
        assert!(!readers.is_empty() && readers.is_sorted(), "readers must be non-empty and sorted: {readers:?}");
        let ranges = ranges.map(Arc::new);
        let covers =
            ranges.iter().concat_map(|ranges| readers.iter().map(|reader| Cover::of(ranges, *reader))).collect();
        Retention { readers, key: Vec::new(), stripe: None, needs_base: false, covers }
    }

    /// Decides whether to keep the next entry. `is_bottom` must return true if no lower level holds the key.
    pub(super) fn decide(&mut self, key: &[u8], tag: Tag, is_bottom: impl FnOnce() -> bool) -> RetainDecision {
        let stripe = self.stripe_of(tag);
        let is_new_key = self.stripe.is_none() || key != self.key;
        if !is_new_key && self.stripe == Some(stripe) && !self.needs_base {
            return RetainDecision::Hidden;
        }
        if is_new_key {
            self.key.clear();
            self.key.extend_from_slice(key);
        }

        self.stripe = Some(stripe);
        if self.covers.get_mut(stripe).is_some_and(|cover| cover.over(key) >= tag.seq()) {
            self.needs_base = false;
            return RetainDecision::Hidden;
        }

        self.needs_base = tag.kind().is_merge();
        if tag.kind() == ValueKind::Delete && stripe == 0 && is_bottom() {
            RetainDecision::ObsoleteTombstone
        } else {
            RetainDecision::Kept
        }
    }

    /// Returns an entry's stripe, which is the index of the oldest reader that can see it.
    pub(super) fn stripe_of(&self, tag: Tag) -> usize {
        let stripe = self.readers.partition_point(|reader| *reader < tag.seq());
        assert!(stripe < self.readers.len(), "an entry newer than what is visible was flushed");
        stripe
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(readers: &[u64], entries: &[(&str, u64, ValueKind)], is_bottom: bool) -> Vec<(String, u64)> {
        let mut retention = Retention::new(readers.iter().map(|seq| SeqNum(*seq)).collect(), None);
        let mut kept = Vec::new();
        for (key, seq, kind) in entries {
            if retention.decide(key.as_bytes(), Tag::new(SeqNum(*seq), *kind), || is_bottom) == RetainDecision::Kept {
                kept.push((key.to_string(), *seq));
            }
        }
        kept
    }

    use ValueKind::{Delete, Put};

    #[test]
    fn only_the_newest_version_survives_without_snapshots() {
        let entries = [("a", 9, Put), ("a", 5, Put), ("b", 3, Put)];
        assert_eq!(kept(&[10], &entries, false), [("a".into(), 9), ("b".into(), 3)]);
    }

    #[test]
    fn each_snapshot_keeps_what_it_sees() {
        let entries = [("a", 9, Put), ("a", 8, Put), ("a", 5, Put), ("a", 4, Put)];
        assert_eq!(kept(&[5, 10], &entries, true), [("a".into(), 9), ("a".into(), 5)]);
        assert_eq!(kept(&[7, 8, 10], &entries, true), [("a".into(), 9), ("a".into(), 8), ("a".into(), 5)]);
    }

    #[test]
    fn tombstone_is_dropped_only_at_the_bottom_once_all_readers_see_it() {
        let entries = [("a", 9, Delete), ("a", 5, Put)];
        assert_eq!(kept(&[10], &entries, true), []);
        assert_eq!(kept(&[10], &entries, false), [("a".into(), 9)]);
        assert_eq!(kept(&[9, 10], &entries, true), []);
        assert_eq!(kept(&[8, 10], &entries, true), [("a".into(), 9), ("a".into(), 5)]);
    }
}

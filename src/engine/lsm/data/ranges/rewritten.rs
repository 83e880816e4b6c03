//! [`Rewritten`]: for each range tombstone of a memtable, the key ranges that were written after it.
//!
//! A memtable retains the entries that a range delete covers, and has no efficient way to find newer ones among them.
//! The commit leader therefore summarizes the keys written under each tombstone as a few inclusive ranges. Readers
//! check every entry within those ranges and seek past everything else that the tombstone covers.
//!
//! - A tombstone has at most [`knobs::REWRITTEN_INTERVALS_MAX`] ranges. Beyond that, a new key extends the adjacent
//!   range with which it shares the longer prefix.
//! - A key is recorded before its entry is inserted, so the ranges contain every entry that a reader can see.
//! - A key is only recorded for the newest tombstone that covers it. This is enough because a reader cannot see writes
//!   recorded for any tombstone other than the newest one visible to it.

use crate::base::key::SeqNum;
use crate::base::sorted_map::SortedMap;
use crate::lsm::config::knobs;
use crate::lsm::data::table::format::common_len;
use aidb_env::RwLock;

/// An inclusive key range.
pub(super) type Interval = (Vec<u8>, Vec<u8>);

/// Searches the sorted `intervals` for the range that contains `key`. `Err` holds the index of the next range.
pub(super) fn index_of(intervals: &[Interval], key: &[u8]) -> Result<usize, usize> {
    let at = intervals.partition_point(|(_, high)| high.as_slice() < key);
    if intervals.get(at).is_some_and(|(low, _)| low.as_slice() <= key) { Ok(at) } else { Err(at) }
}

/// Adds `key` to `intervals`.
fn add_key(intervals: &mut Vec<Interval>, key: &[u8]) {
    let Err(at) = index_of(intervals, key) else { return };
    if !knobs::REWRITTEN_INTERVALS_MAX.is_reached(intervals.len()) {
        intervals.insert(at, (key.to_vec(), key.to_vec()));
        return;
    }
    let before = at.checked_sub(1).map(|before| common_len(&intervals[before].1, key));
    let after = intervals.get(at).map(|(low, _)| common_len(low, key));
    match before {
        Some(_) if before >= after => intervals[at - 1].1 = key.to_vec(),
        _ => intervals[at].0 = key.to_vec(),
    }
}

/// Tracks which keys were written again after each range delete.
pub(in crate::lsm) struct Rewritten(Box<dyn IntervalMap>);

/// Erases the lock's `Env` type parameter, so that the memtable need not be generic.
trait IntervalMap: Send + Sync {
    fn record_write(&self, under: SeqNum, key: &[u8]);
    fn under(&self, tombstone: SeqNum) -> Vec<Interval>;
}

struct LockedMap(RwLock<SortedMap<SeqNum, Vec<Interval>>>);

impl IntervalMap for LockedMap {
    fn record_write(&self, under: SeqNum, key: &[u8]) {
        if self.0.read().get(&under).is_none_or(|intervals| index_of(intervals, key).is_err()) {
            add_key(self.0.write().entry(under).or_default(), key);
        }
    }

    fn under(&self, tombstone: SeqNum) -> Vec<Interval> {
        self.0.read().get(&tombstone).cloned().unwrap_or_default()
    }
}

impl Rewritten {
    pub(super) fn new() -> Rewritten {
        Rewritten(Box::new(LockedMap(RwLock::new(SortedMap::new()))))
    }

    /// Records a write to `key`. `under` is the newest tombstone that covers it.
    pub(super) fn record_write(&self, under: SeqNum, key: &[u8]) {
        self.0.record_write(under, key);
    }

    /// Returns the key ranges that were written again after `tombstone`, in key order.
    pub(super) fn under(&self, tombstone: SeqNum) -> Vec<Interval> {
        self.0.under(tombstone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_few_ranges_cover_every_key(keys in prop::collection::vec(prop::collection::vec(0u8..4, 0..5), 1..80)) {
            let mut intervals = Vec::new();
            for (at, key) in keys.iter().enumerate() {
                add_key(&mut intervals, key);
                prop_assert!(intervals.len() <= knobs::REWRITTEN_INTERVALS_MAX.get());
                prop_assert!(intervals.iter().all(|(low, high)| low <= high));
                prop_assert!(intervals.windows(2).all(|pair| pair[0].1 < pair[1].0));
                prop_assert!(keys[..=at].iter().all(|key| index_of(&intervals, key).is_ok()));
            }
        }
    }
}

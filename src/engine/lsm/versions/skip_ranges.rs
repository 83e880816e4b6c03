//! [`SkipRanges`]: key ranges without live keys. Scans record them, and later scans skip them.
//!
//! Consider a queue, where a client repeatedly reads and deletes the first key. Until a compaction, every seek would
//! step over all earlier tombstones. A cursor that passes many dead keys in a row therefore records them as a skip
//! range, in which no key has a value in any memtable or table.
//!
//! - **Invariant:** a reader only skips a range in which it could not have seen any value.
//! - A range is *watched* as soon as it is recorded: when the commit leader writes a value inside it, it cuts that key
//!   out before the value becomes visible. Values committed during the scan may predate the watch, so the range is not
//!   usable yet. It becomes usable (*confirmed*) once a scan that sees every commit from before the watch has traversed
//!   it. The first scan often qualifies.
//! - The leader announces the highest sequence number that it will write, then checks for watched ranges. A scan marks
//!   its range as watched, then reads the announced number. At least one of them therefore sees the other.
//! - An expired value is still live for earlier readers, so each range is only valid from a certain sequence number and
//!   time onward.
//!
//! **Checked by** `values_split_a_range_but_tombstones_do_not`, `writes_during_a_scan_delay_its_skip_range`,
//! `a_queue_drains_despite_concurrent_inserts_anywhere` and `expired_ranges_are_skipped_only_at_later_times`.
//!
//! There is no fixed limit on ranges per keyspace, because every queue needs one. Their number is instead bounded by
//! scan work: recording a range takes [`knobs::SKIP_RECORD_AFTER`] steps, and each recorded range lets writes make
//! [`knobs::SKIP_SPLITS_PER_RANGE`] more splits. A range is dropped if it goes unused for as long as it takes to fill a
//! memtable.

use crate::base::key::{SeqNum, ValueKind};
use crate::lsm::config::knobs;
use crate::lsm::data::ranges::ends_after;
use crate::lsm::data::ttl::ReadPoint;
use aidb_env::RwLock;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The half-open key range `(low, high)`. An empty `high` means unbounded.
pub(in crate::lsm) type KeySpan = (Vec<u8>, Vec<u8>);

/// A keyspace's skip ranges.
pub(in crate::lsm) struct SkipRanges {
    /// Highest sequence number that the commit leader has written or is about to write.
    written: AtomicU64,
    is_watched: AtomicBool,
    all: RwLock<WatchedRanges>,
}

#[derive(Default)]
struct WatchedRanges {
    /// Usable ranges, each with the read point of the first scan that confirmed it.
    confirmed: RangeMap<ReadPoint>,
    /// Unconfirmed ranges, each with the sequence number at which it started being watched.
    unconfirmed: RangeMap<SeqNum>,
    splits_left: usize,
}

/// Disjoint ranges, indexed by start key.
struct RangeMap<T>(BTreeMap<Vec<u8>, RangeEntry<T>>);

struct RangeEntry<T> {
    high: Vec<u8>,
    since: T,
    is_used: AtomicBool,
}

impl<T> Default for RangeMap<T> {
    fn default() -> RangeMap<T> {
        RangeMap(BTreeMap::new())
    }
}

impl<T: Copy> RangeMap<T> {
    /// Returns the range that contains `key`, with its start key.
    fn around(&self, key: &[u8]) -> Option<(&Vec<u8>, &RangeEntry<T>)> {
        let before = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        before.filter(|(_, entry)| ends_after(&entry.high, key))
    }

    /// Lists the ranges that start in `span`.
    fn starting_in<'a>(&'a self, (low, high): &'a KeySpan) -> impl Iterator<Item = (&'a Vec<u8>, &'a RangeEntry<T>)> {
        let from = self.0.range::<[u8], _>((Bound::Included(&low[..]), Bound::Unbounded));
        from.take_while(|(first, _)| ends_after(high, first))
    }

    /// Cuts out `span` and returns true if that split a range. Unless `may_split` is set, the upper part is dropped.
    fn remove(&mut self, span: &KeySpan, may_split: bool) -> bool {
        let (low, high) = span;
        let before = self.around(low).filter(|(first, _)| *first < low);
        let overlapping: Vec<_> =
            before.into_iter().chain(self.starting_in(span)).map(|(first, _)| first.clone()).collect();
        let mut has_split = false;
        for first in overlapping {
            let entry = self.0.remove(&first).expect("the range was found above");
            let is_used = entry.is_used.into_inner();
            let part = |high| RangeEntry { high, since: entry.since, is_used: AtomicBool::new(is_used) };
            let has_lower_part = first < *low;
            if !high.is_empty() && ends_after(&entry.high, high) && (may_split || !has_lower_part) {
                self.0.insert(high.clone(), part(entry.high));
                has_split = has_lower_part;
            }
            if has_lower_part {
                self.0.insert(first, part(low.clone()));
            }
        }
        has_split
    }

    /// Inserts a range, replacing any overlapping parts of others.
    fn insert(&mut self, span: KeySpan, since: T) {
        self.remove(&span, true);
        self.0.insert(span.0, RangeEntry { high: span.1, since, is_used: AtomicBool::new(true) });
    }

    fn forget_unused(&mut self) {
        self.0.retain(|_, entry| entry.is_used.swap(false, Ordering::Relaxed));
    }
}

impl SkipRanges {
    pub(in crate::lsm) fn new() -> SkipRanges {
        let all = RwLock::new(WatchedRanges::default());
        SkipRanges { written: AtomicU64::new(0), is_watched: AtomicBool::new(false), all }
    }

    /// Announces that values with sequence numbers up to `seq` will be written. The leader calls it before
    /// [`is_watched`](Self::is_watched).
    pub(in crate::lsm) fn announce(&self, seq: SeqNum) {
        self.written.store(seq.0, Ordering::SeqCst);
    }

    /// Returns true if the leader must call [`remove_key`](Self::remove_key) for written values.
    #[inline]
    pub(in crate::lsm) fn is_watched(&self) -> bool {
        self.is_watched.load(Ordering::SeqCst)
    }

    /// Cuts `key` out of its range if the write gives it a value. Called by the leader before the write is visible.
    #[cold]
    pub(in crate::lsm) fn remove_key(&self, key: &[u8], kind: ValueKind) {
        let contains_key =
            |all: &WatchedRanges| all.confirmed.around(key).is_some() || all.unconfirmed.around(key).is_some();
        if matches!(kind, ValueKind::Delete | ValueKind::RangeDelete) || !contains_key(&self.all.read()) {
            return;
        }
        let all = &mut *self.all.write();
        let span = (key.to_vec(), [key, b"\0"].concat());
        let may_split = !knobs::SKIP_SPLITS_PER_RANGE.record(all.splits_left == 0);
        all.splits_left -=
            usize::from(all.confirmed.remove(&span, may_split) | all.unconfirmed.remove(&span, may_split));
    }

    /// Drops all ranges, for writes that bypass the usual path or are too large to check key by key.
    pub(in crate::lsm) fn forget(&self) {
        self.update(|all| *all = WatchedRanges::default());
    }

    /// Drops the ranges that no reader has used since the last call.
    pub(in crate::lsm) fn forget_unused(&self) {
        self.update(|all| {
            all.confirmed.forget_unused();
            all.unconfirmed.forget_unused();
            all.splits_left /= 2;
        });
    }

    fn update(&self, update: impl FnOnce(&mut WatchedRanges)) {
        if self.is_watched() {
            let mut all = self.all.write();
            update(&mut all);
            self.is_watched.store(!all.confirmed.0.is_empty() || !all.unconfirmed.0.is_empty(), Ordering::SeqCst);
        }
    }
}

/// A cursor's interface to [`SkipRanges`], which a transaction wraps.
pub(in crate::lsm) trait SkipHints: Send + Sync {
    /// Returns the confirmed range containing `key`, if it is valid for a reader at `at` that sees all commits up to
    /// `visible_seq`.
    fn around(&self, key: &[u8], at: ReadPoint, visible_seq: SeqNum) -> Option<KeySpan>;
    /// Records that `span` was empty for a reader at `at` that sees all commits up to `visible_seq`.
    fn record_empty(&self, span: KeySpan, at: ReadPoint, visible_seq: SeqNum);
}

impl SkipHints for SkipRanges {
    fn around(&self, key: &[u8], at: ReadPoint, visible_seq: SeqNum) -> Option<KeySpan> {
        if !self.is_watched() {
            return None;
        }
        let all = self.all.read();
        let (low, found) = all
            .confirmed
            .around(key)
            .filter(|(_, entry)| entry.since.seq <= visible_seq && entry.since.time <= at.time)?;
        found.is_used.store(true, Ordering::Relaxed);
        Some((low.clone(), found.high.clone()))
    }

    fn record_empty(&self, span: KeySpan, at: ReadPoint, visible_seq: SeqNum) {
        if !ends_after(&span.1, &span.0) {
            return;
        }
        let all = &mut *self.all.write();
        let is_within = |high: &Vec<u8>| span.1.is_empty() || (!high.is_empty() && *high <= span.1);
        let unconfirmed = all.unconfirmed.starting_in(&span).filter(|(_, entry)| is_within(&entry.high));
        let unconfirmed: Vec<_> =
            unconfirmed.map(|(low, entry)| ((low.clone(), entry.high.clone()), entry.since)).collect();
        let has_unconfirmed = unconfirmed.iter().any(|(_, watched_from)| *watched_from > visible_seq);
        for (seen, _) in unconfirmed.into_iter().filter(|(_, watched_from)| *watched_from <= visible_seq) {
            all.unconfirmed.0.remove(&seen.0);
            all.confirmed.insert(seen, at);
        }

        if has_unconfirmed {
            return;
        }
        self.is_watched.store(true, Ordering::SeqCst);
        all.splits_left = all.splits_left.saturating_add(knobs::SKIP_SPLITS_PER_RANGE.get());
        match SeqNum(self.written.load(Ordering::SeqCst)) {
            watched_from if watched_from <= visible_seq => all.confirmed.insert(span, at),
            watched_from => all.unconfirmed.insert(span, watched_from),
        }
    }
}

/// A reader's handle to the skip ranges.
#[derive(Clone)]
pub(in crate::lsm) struct SkipRangeReader {
    pub(in crate::lsm) hints: Arc<dyn SkipHints>,
    /// The reader sees every commit up to this sequence number, and possibly some later ones.
    pub(in crate::lsm) visible_seq: SeqNum,
}

/// A run of consecutive dead keys that a cursor has stepped over.
#[derive(Default)]
pub(super) struct TombstoneRun {
    /// Start of the run: its first key or, in a backward scan, the key after it.
    first: Vec<u8>,
    is_in_run: bool,
    /// Number of keys stepped over since the last skip range.
    count: usize,
    /// Number of ranges skipped.
    ranges_skipped: usize,
}

impl TombstoneRun {
    /// Starts a run at `key`, where the cursor begins looking for the next entry.
    pub(in crate::lsm) fn begin(&mut self, key: &[u8]) {
        self.is_in_run = true;
        self.count = 0;
        self.ranges_skipped = 0;
        self.first.clear();
        self.first.extend_from_slice(key);
    }

    /// Starts a run immediately after `key`.
    pub(super) fn begin_after_key(&mut self, key: &[u8]) {
        self.begin(key);
        self.first.push(0);
    }

    /// Returns the start of the run.
    pub(in crate::lsm) fn first(&self) -> &[u8] {
        &self.first
    }

    /// Counts `entries` range-deleted entries that the sources skipped.
    pub(in crate::lsm) fn add(&mut self, entries: usize) {
        self.count += entries;
    }

    /// Counts a dead key. Returns true if the cursor should look for a skip range around it.
    #[inline]
    pub(super) fn count_dead_key(&mut self, key: &[u8], is_forward: bool) -> bool {
        if !self.is_in_run {
            self.is_in_run = true;
            self.first.clear();
            self.first.extend_from_slice(key);
            if !is_forward {
                self.first.push(0);
            }
        }
        self.count += 1;
        knobs::SKIP_LOOKUP_AFTER.divides(self.count as u64)
    }

    /// Records that the range from `low` to `high` was skipped.
    pub(in crate::lsm) fn record_skip(&mut self, (low, high): &KeySpan, is_forward: bool) {
        let (end, is_further) = match is_forward {
            true => (low, *low < self.first),
            false => (high, !self.first.is_empty() && ends_after(high, &self.first)),
        };
        if is_further {
            self.first.clone_from(end);
        }
        // Count the keys before the range too, or a run that grows at its start would never be recorded again.
        let is_long = knobs::SKIP_RECORD_AFTER.is_reached(self.count);
        self.ranges_skipped += if is_long { knobs::SKIP_JOIN_AFTER.get() } else { 1 };
        self.count = 0;
    }

    /// Ends the run, and returns its start if it is long enough to record.
    #[inline]
    pub(in crate::lsm) fn end(&mut self) -> Option<Vec<u8>> {
        let count = std::mem::take(&mut self.count);
        let ranges_skipped = std::mem::take(&mut self.ranges_skipped);
        let is_in_run = std::mem::take(&mut self.is_in_run);

        let is_long = knobs::SKIP_RECORD_AFTER.is_reached(count) || knobs::SKIP_JOIN_AFTER.is_reached(ranges_skipped);
        if is_in_run && is_long { Some(std::mem::take(&mut self.first)) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seq: u64, time: u64) -> ReadPoint {
        ReadPoint { seq: SeqNum(seq), time }
    }

    fn span(low: &str, high: &str) -> KeySpan {
        (low.into(), high.into())
    }

    /// Looks up a skip range for a reader that sees every commit up to `seq`.
    fn around(ranges: &SkipRanges, key: &str, seq: u64) -> Option<KeySpan> {
        ranges.around(key.as_bytes(), at(seq, 0), SeqNum(seq))
    }

    fn write(ranges: &SkipRanges, key: &str, seq: u64, kind: ValueKind) {
        ranges.announce(SeqNum(seq));
        if ranges.is_watched() {
            ranges.remove_key(key.as_bytes(), kind);
        }
    }

    #[test]
    fn values_split_a_range_but_tombstones_do_not() {
        let ranges = SkipRanges::new();
        ranges.record_empty(span("b", "f"), at(5, 0), SeqNum(5));
        write(&ranges, "c", 6, ValueKind::Delete);
        assert_eq!(around(&ranges, "c", 6), Some(span("b", "f")));
        assert_eq!(around(&ranges, "c", 4), None, "an older reader may still see values");
        assert_eq!((around(&ranges, "a", 6), around(&ranges, "f", 6)), (None, None));
        write(&ranges, "c", 7, ValueKind::Merge);
        assert_eq!(around(&ranges, "c", 7), None);
        assert_eq!((around(&ranges, "b", 7), around(&ranges, "d", 7)), (Some(span("b", "c")), Some(span("c\0", "f"))));
        write(&ranges, "b", 8, ValueKind::Put);
        assert_eq!(around(&ranges, "b", 8), None);
        assert_eq!(around(&ranges, "b1", 8), Some(span("b\0", "c")));
    }

    #[test]
    fn writes_during_a_scan_delay_its_skip_range() {
        let ranges = SkipRanges::new();
        // This write precedes the range being recorded, but is invisible to the scan that records it.
        write(&ranges, "c", 6, ValueKind::Put);
        ranges.record_empty(span("b", "f"), at(5, 0), SeqNum(5));
        assert_eq!(around(&ranges, "c", 6), None);
        // Delete the key, so that a reader that sees the write also finds the range empty.
        write(&ranges, "c", 7, ValueKind::Delete);
        ranges.record_empty(span("b", "f"), at(7, 0), SeqNum(5));
        assert_eq!(around(&ranges, "c", 7), None, "no scan has confirmed the range yet");
        ranges.record_empty(span("a", "f"), at(7, 0), SeqNum(7));
        assert_eq!(around(&ranges, "c", 7), Some(span("a", "f")));
    }

    #[test]
    fn expired_ranges_are_skipped_only_at_later_times() {
        let ranges = SkipRanges::new();
        ranges.record_empty(span("", ""), at(5, 50), SeqNum(5));
        assert_eq!(ranges.around(b"a", at(5, 49), SeqNum(5)), None);
        assert_eq!(ranges.around(b"a", at(5, 50), SeqNum(5)), Some(span("", "")));
    }

    #[test]
    fn unused_skip_ranges_are_evicted() {
        let ranges = SkipRanges::new();
        ranges.record_empty(span("b", "f"), at(5, 0), SeqNum(5));
        ranges.forget_unused();
        assert!(around(&ranges, "c", 5).is_some());
        ranges.forget_unused();
        assert!(ranges.is_watched());
        ranges.forget_unused();
        assert!(!ranges.is_watched() && around(&ranges, "c", 5).is_none());
    }

    #[test]
    fn range_count_is_bounded_by_scans_not_writes() {
        let ranges = SkipRanges::new();
        let lows: Vec<String> = (0..100).map(|number| format!("{number:03}")).collect();
        for low in &lows {
            ranges.record_empty(span(low, &format!("{low}x")), at(5, 0), SeqNum(5));
        }
        assert!(lows.iter().all(|low| around(&ranges, low, 5).is_some()));
        for number in 0..10_000 {
            write(&ranges, &format!("007/{number:05}"), 6, ValueKind::Put);
        }
        assert_eq!(ranges.all.read().confirmed.0.len(), 100 + 100 * knobs::SKIP_SPLITS_PER_RANGE.get());
    }

    #[test]
    fn a_new_skip_range_replaces_the_parts_that_it_overlaps() {
        let ranges = SkipRanges::new();
        for (seq, (low, high)) in (5..).zip([("a", "c"), ("d", "e"), ("f", ""), ("b", "g")]) {
            ranges.record_empty(span(low, high), at(seq, 0), SeqNum(seq));
        }
        let found = ["a", "d", "z"].map(|key| around(&ranges, key, 9).unwrap());
        assert_eq!(found, [span("a", "b"), span("b", "g"), span("g", "")]);
    }
}

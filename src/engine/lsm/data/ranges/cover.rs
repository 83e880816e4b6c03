//! [`RangeDeleteFilter`]: a cursor over one source that omits entries covered by range tombstones.
//!
//! It wraps a source (a memtable, table or level) below the merging iterator and works in both directions. It is only
//! used when there are range tombstones, so other reads pay nothing. The omitted entries are invisible at the cursor's
//! sequence number and later.
//!
//! - Entries covered by a newer source's tombstone are all older than it, so a single seek skips them without reading
//!   their blocks or tables.
//! - For tombstones of the same source, sequence numbers are compared and covered entries are skipped one by one. After
//!   several in a row in a memtable, the cursor seeks to the next keys written after the tombstone ([`Rewritten`]).
//! - An iteration over a part of the key space reads no covered entries outside that part ([`Limits`]).

use super::ends_after;
use super::rewritten::{Interval, Rewritten, index_of};
use super::tombstones::{RangeTombstones, TombstoneSpan};
use crate::base::Result;
use crate::base::key::{SeqNum, Tag};
use crate::lsm::config::knobs;
use crate::lsm::data::internal_iterator::InternalIterator;
use crate::lsm::data::values::Lookahead;
use crate::lsm::reads::early_reads::ReadPlan;
use crate::lsm::reads::value::Value;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// One source's range tombstones as of `seq`, in sorted, non-overlapping sets.
pub(in crate::lsm) struct Layer {
    pub(in crate::lsm) sets: Vec<Arc<RangeTombstones>>,
    pub(in crate::lsm) seq: SeqNum,
}

impl Layer {
    /// Returns the span that contains `key`.
    fn span(&self, key: &[u8]) -> TombstoneSpan<'_> {
        let at = self.sets.partition_point(|set| !ends_after(set.end(), key));
        match self.sets.get(at) {
            Some(set) if set.begin() <= key => set.span(key, self.seq),
            next => {
                let low = at.checked_sub(1).map_or(&[][..], |before| self.sets[before].end());
                TombstoneSpan { low, high: next.map_or(&[], |next| next.begin()), newest: SeqNum(0) }
            }
        }
    }
}

/// Finds the newest tombstone that covers a key across several layers, caching the result for the surrounding span.
pub(in crate::lsm) struct Cover {
    layers: Arc<[Layer]>,
    layer_range: Range<usize>,
    low: Vec<u8>,
    high: Vec<u8>,
    newest: SeqNum,
    is_cached: bool,
}

impl Cover {
    /// Creates a cover for the tombstones of `set` that are visible at `seq`.
    pub(in crate::lsm) fn of(set: &Arc<RangeTombstones>, seq: SeqNum) -> Cover {
        Cover::new(&[Layer { sets: vec![Arc::clone(set)], seq }].into(), 0..1)
    }

    fn new(layers: &Arc<[Layer]>, layer_range: Range<usize>) -> Cover {
        let (low, high) = (Vec::new(), Vec::new());
        Cover { layers: Arc::clone(layers), layer_range, low, high, newest: SeqNum(0), is_cached: false }
    }

    /// Returns the sequence number of the newest tombstone that covers `key`, or 0 if there is none. Leaves `low` and
    /// `high` set to the span that contains `key`.
    #[inline]
    pub(in crate::lsm) fn over(&mut self, key: &[u8]) -> SeqNum {
        if !self.is_cached || key < self.low.as_slice() || !ends_after(&self.high, key) {
            self.look_up(key);
        }
        self.newest
    }

    fn look_up(&mut self, key: &[u8]) {
        let mut all = TombstoneSpan { low: &[], high: &[], newest: SeqNum(0) };
        for layer in &self.layers[self.layer_range.clone()] {
            let span = layer.span(key);
            all.low = all.low.max(span.low);
            if !span.high.is_empty() && ends_after(all.high, span.high) {
                all.high = span.high;
            }
            all.newest = all.newest.max(span.newest);
        }

        self.low.clear();
        self.low.extend_from_slice(all.low);
        self.high.clear();
        self.high.extend_from_slice(all.high);
        self.newest = all.newest;
        self.is_cached = true;
    }
}

/// Caches the key ranges that were written again after one of a memtable's range deletes.
struct RewriteCache {
    rewritten: Arc<Rewritten>,
    /// The tombstone that these ranges belong to.
    tombstone: SeqNum,
    intervals: Vec<Interval>,
}

impl RewriteCache {
    /// Returns the key ranges that were written again after `tombstone`. Caching is safe because keys recorded later
    /// are too new for this reader.
    fn under(&mut self, tombstone: SeqNum) -> &[Interval] {
        if self.tombstone != tombstone {
            self.tombstone = tombstone;
            self.intervals = self.rewritten.under(tombstone);
        }
        &self.intervals
    }
}

/// The part of the key space to iterate over: from `low` up to but not including `high`. An empty `high` means no upper
/// bound.
#[derive(Clone, Debug, Default)]
pub(in crate::lsm) struct Limits {
    pub(in crate::lsm) low: Vec<u8>,
    pub(in crate::lsm) high: Vec<u8>,
}

/// A cursor over the entries of `inner` that are not covered.
struct RangeDeleteFilter {
    inner: Box<dyn InternalIterator>,
    /// The tombstones of newer sources.
    newer_sources: Cover,
    /// The tombstones of the same source.
    same_source: Cover,
    rewrites: Option<RewriteCache>,
    /// Number of consecutive entries skipped because of this source's own tombstones.
    skipped: usize,
    /// Total steps and seeks over covered entries, shared by all sources in the merge.
    total_skipped: Arc<AtomicUsize>,
    /// True if all entries up to the limit are covered.
    exhausted: bool,
    limits: Arc<Limits>,
    shown_backward: bool,
}

/// A source's cursor, its range tombstones and, for a memtable, the keys that were written again after them.
pub(in crate::lsm) type CoverSource = (Box<dyn InternalIterator>, Vec<Layer>, Option<Arc<Rewritten>>);

/// Wraps each cursor so that it skips covered entries. `sources` must be ordered newest first, and the caller must stay
/// within `limits`. `shown_backward` enables a planted bug that exposes covered entries to reverse scans.
pub(in crate::lsm) fn uncovered(
    sources: Vec<CoverSource>,
    limits: Arc<Limits>,
    shown_backward: bool,
) -> Vec<Box<dyn InternalIterator>> {
    if sources.iter().all(|(_, same_source, _)| same_source.is_empty()) {
        return sources.into_iter().map(|(inner, ..)| inner).collect();
    }
    let mut layers = Vec::new();
    let mut cursors = Vec::with_capacity(sources.len());
    for (inner, same_source, rewritten) in sources {
        let newer_sources = layers.len();
        layers.extend(same_source);
        cursors.push((inner, newer_sources..layers.len(), rewritten));
    }

    let layers: Arc<[Layer]> = layers.into();
    let all = Arc::new(AtomicUsize::new(0));
    let wrap = |(inner, same_source, rewritten): (Box<dyn InternalIterator>, Range<usize>, Option<Arc<Rewritten>>)| {
        if same_source.end == 0 {
            return inner;
        }
        let newer_sources = Cover::new(&layers, 0..same_source.start);
        let same_source = Cover::new(&layers, same_source);
        let rewrites =
            rewritten.map(|rewritten| RewriteCache { rewritten, tombstone: SeqNum(0), intervals: Vec::new() });
        let limits = Arc::clone(&limits);
        let skipped = 0;
        let total_skipped = Arc::clone(&all);
        let exhausted = false;
        Box::new(RangeDeleteFilter {
            inner,
            newer_sources,
            same_source,
            rewrites,
            skipped,
            total_skipped,
            exhausted,
            limits,
            shown_backward,
        }) as _
    };
    cursors.into_iter().map(wrap).collect()
}

impl RangeDeleteFilter {
    /// Moves forward to the first entry that is not covered.
    fn skip_forward(&mut self) -> Result<()> {
        while self.inner.valid() {
            let key = self.inner.key();
            if self.newer_sources.over(key) > SeqNum(0) {
                self.total_skipped.fetch_add(1, Ordering::Relaxed);
                if !ends_after(&self.limits.high, &self.newer_sources.high) || self.newer_sources.high.is_empty() {
                    self.exhausted = true;
                    return Ok(());
                }
                self.inner.seek(&self.newer_sources.high, Tag::seek(SeqNum::MAX))?;
            } else if self.same_source.over(key) >= self.inner.tag().seq() {
                self.total_skipped.fetch_add(1, Ordering::Relaxed);
                self.advance_past_covered()?;
                if self.exhausted {
                    return Ok(());
                }
            } else {
                self.skipped = 0;
                return Ok(());
            }
        }
        Ok(())
    }

    /// Moves forward past an entry that is covered by the same source.
    fn advance_past_covered(&mut self) -> Result<()> {
        self.skipped += 1;
        let same_source = &self.same_source;
        let key = self.inner.key();
        if !ends_after(&self.limits.high, key) {
            self.exhausted = true;
            return Ok(());
        }

        let rewrites = match &mut self.rewrites {
            Some(rewrites) if knobs::COVERED_STEPS_MAX.is_exceeded(self.skipped) => rewrites,
            _ => return self.inner.next(),
        };
        let intervals = rewrites.under(same_source.newest);
        let to = match index_of(intervals, key).map_err(|next_index| intervals.get(next_index)) {
            Ok(_) => return self.inner.next(),
            Err(Some((low, _))) if ends_after(&same_source.high, low) => low,
            Err(_) if same_source.high.is_empty() => {
                self.exhausted = true;
                return Ok(());
            }
            Err(_) => &same_source.high,
        };
        self.inner.seek(to, Tag::seek(SeqNum::MAX))
    }

    /// Moves backward past an entry that is covered by the same source.
    fn retreat_past_covered(&mut self) -> Result<()> {
        self.skipped += 1;
        let same_source = &self.same_source;
        let key = self.inner.key();
        if key < self.limits.low.as_slice() {
            self.exhausted = true;
            return Ok(());
        }

        let rewrites = match &mut self.rewrites {
            Some(rewrites) if knobs::COVERED_STEPS_MAX.is_exceeded(self.skipped) => rewrites,
            _ => return self.inner.prev(),
        };
        let intervals = rewrites.under(same_source.newest);

        match index_of(intervals, key).map_err(|next_index| intervals[..next_index].last()) {
            Ok(_) => self.inner.prev(),
            // This tag sorts after all entries of that key.
            Err(Some((_, high))) if *high >= same_source.low => self.inner.seek_for_prev(high, Tag::seek(SeqNum(0))),
            Err(_) if same_source.low.is_empty() => {
                self.exhausted = true;
                Ok(())
            }
            Err(_) => self.inner.seek_for_prev(&same_source.low, Tag::seek(SeqNum::MAX)),
        }
    }

    /// Moves backward to the last entry that is not covered.
    fn skip_backward(&mut self) -> Result<()> {
        while self.inner.valid() && !self.shown_backward {
            let key = self.inner.key();
            if self.newer_sources.over(key) > SeqNum(0) {
                if self.newer_sources.low <= self.limits.low {
                    self.exhausted = true;
                    return Ok(());
                }
                // No entry of a key sorts at or before this tag.
                self.inner.seek_for_prev(&self.newer_sources.low, Tag::seek(SeqNum::MAX))?;
            } else if self.same_source.over(key) >= self.inner.tag().seq() {
                self.retreat_past_covered()?;
                if self.exhausted {
                    return Ok(());
                }
            } else {
                self.skipped = 0;
                return Ok(());
            }
        }
        Ok(())
    }
}

impl InternalIterator for RangeDeleteFilter {
    fn valid(&self) -> bool {
        !self.exhausted && self.inner.valid()
    }

    fn seek_to_first(&mut self) -> Result<()> {
        self.seek(&[], Tag::seek(SeqNum::MAX))
    }

    fn seek_to_last(&mut self) -> Result<()> {
        self.exhausted = false;
        self.inner.seek_to_last()?;
        self.skip_backward()
    }

    fn seek(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        self.exhausted = false;
        // Skip covered entries without reading them.
        if self.newer_sources.over(key) > SeqNum(0) && !self.newer_sources.high.is_empty() {
            if !ends_after(&self.limits.high, &self.newer_sources.high) {
                self.exhausted = true;
                return Ok(());
            }
            self.inner.seek(&self.newer_sources.high, Tag::seek(SeqNum::MAX))?;
        } else {
            self.inner.seek(key, tag)?;
        }
        self.skip_forward()
    }

    fn seek_for_prev(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        self.exhausted = false;
        if self.newer_sources.over(key) > SeqNum(0) && !self.newer_sources.low.is_empty() {
            self.inner.seek_for_prev(&self.newer_sources.low, Tag::seek(SeqNum::MAX))?;
        } else {
            self.inner.seek_for_prev(key, tag)?;
        }
        self.skip_backward()
    }

    fn next(&mut self) -> Result<()> {
        if self.exhausted {
            return Ok(());
        }
        self.inner.next()?;
        self.skip_forward()
    }

    fn prev(&mut self) -> Result<()> {
        if self.exhausted {
            return Ok(());
        }
        self.inner.prev()?;
        self.skip_backward()
    }

    fn key(&self) -> &[u8] {
        self.inner.key()
    }

    fn tag(&self) -> Tag {
        self.inner.tag()
    }

    fn value(&self) -> &[u8] {
        self.inner.value()
    }

    fn covered_skips(&self) -> Option<&Arc<AtomicUsize>> {
        Some(&self.total_skipped)
    }

    fn peek(&self) -> Option<(&[u8], Tag)> {
        if self.exhausted { None } else { self.inner.peek() }
    }

    fn plan_seek<'a>(&'a self, key: &[u8], plan: &mut ReadPlan<'a>) {
        self.inner.plan_seek(key, plan);
    }

    fn look_ahead(&self, lookahead: &mut Lookahead) {
        self.inner.look_ahead(lookahead);
    }

    fn value_owned(&self) -> Value {
        self.inner.value_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::ValueKind;
    use crate::lsm::data::internal_iterator::testing::Counting;
    use crate::lsm::data::memtable::AnyMemtable;
    use proptest::prelude::*;

    fn key(number: u64) -> Vec<u8> {
        format!("{number:05}").into_bytes()
    }

    fn delete(memtable: &AnyMemtable, range: Range<u64>, seq: u64) {
        memtable.insert(&key(range.start), Tag::new(SeqNum(seq), ValueKind::RangeDelete), &key(range.end));
    }

    /// Returns a cursor over `memtable` as of `seq` and within `limits`, along with a counter of its moves.
    fn counting_cursor(
        memtable: &AnyMemtable,
        seq: u64,
        limits: Limits,
    ) -> (Box<dyn InternalIterator>, Arc<AtomicUsize>) {
        let moves = Arc::new(AtomicUsize::new(0));
        let layers = memtable.ranges().into_iter().map(|set| Layer { sets: vec![set], seq: SeqNum(seq) }).collect();
        let cursor = Box::new(Counting(memtable.iter(), Arc::clone(&moves)));
        (uncovered(vec![(cursor, layers, memtable.rewritten())], limits.into(), false).remove(0), moves)
    }

    /// Returns the entries of `memtable` that are visible at `seq`, and the number of moves needed.
    fn visible_entries(memtable: &AnyMemtable, seq: u64, backward: bool) -> (Vec<(Vec<u8>, u64)>, usize) {
        let (mut cursor, moves) = counting_cursor(memtable, seq, Limits::default());
        let mut found = Vec::new();
        if backward { cursor.seek_to_last() } else { cursor.seek_to_first() }.unwrap();
        while cursor.valid() {
            if cursor.tag().seq() <= SeqNum(seq) {
                found.push((cursor.key().to_vec(), cursor.tag().seq().0));
            }
            if backward { cursor.prev() } else { cursor.next() }.unwrap();
        }

        if backward {
            found.reverse();
        }
        (found, moves.load(Ordering::Relaxed))
    }

    #[test]
    fn entries_covered_by_their_own_memtable_are_skipped_by_seeking() {
        let memtable = AnyMemtable::new(1 << 20);
        let put = |number, seq| memtable.insert(&key(number), Tag::new(SeqNum(seq), ValueKind::Put), b"");
        for number in 0..10_000 {
            put(number, 1 + number);
        }

        delete(&memtable, 100..9_900, 10_001);
        put(20, 10_002);
        for backward in [false, true] {
            let (found, moves) = visible_entries(&memtable, 10_002, backward);
            assert!(found.len() == 201 && moves < 201 + 20, "{moves} moves for {} entries", found.len());
        }

        for number in 5_000..5_003 {
            put(number, number + 5_003);
        }
        for backward in [false, true] {
            let (found, moves) = visible_entries(&memtable, 10_005, backward);
            assert!(found.len() == 204 && moves < 204 + 40, "{moves} moves for {} entries", found.len());
            assert_eq!(visible_entries(&memtable, 10_000, backward).0.len(), 10_000, "an older reader sees them all");
        }

        put(101, 10_006);
        put(9_898, 10_007);
        for backward in [false, true] {
            let (found, moves) = visible_entries(&memtable, 10_007, backward);
            assert!(found.len() == 206 && moves < 206 + 80, "{moves} moves for {} entries", found.len());
        }
    }

    #[test]
    fn a_bounded_scan_skips_nothing_outside_its_bounds() {
        let memtable = AnyMemtable::new(1 << 20);
        let put = |number, seq| memtable.insert(&key(number), Tag::new(SeqNum(seq), ValueKind::Put), b"");
        for number in 0..10_000 {
            put(number, 1 + number);
        }

        delete(&memtable, 0..10_000, 10_001);
        // Write more keys than `Rewritten` has intervals, so that some covered entries have to be stepped over.
        for number in 0..100 {
            put(number * 100, 10_002 + number);
        }

        for part in 0..99 {
            let (low, high) = (key(part * 100), key(part * 100 + 1));
            let (mut cursor, moves) =
                counting_cursor(&memtable, 20_000, Limits { low: low.clone(), high: high.clone() });
            cursor.seek(&low, Tag::seek(SeqNum::MAX)).unwrap();
            assert_eq!(cursor.key(), low);
            cursor.next().unwrap();
            assert!(!cursor.valid());
            cursor.seek_for_prev(&high, Tag::seek(SeqNum::MAX)).unwrap();
            assert_eq!(cursor.key(), low);
            cursor.prev().unwrap();
            assert!(!cursor.valid() && moves.load(Ordering::Relaxed) < 12, "{moves:?} moves");
        }
    }

    proptest! {
        #[test]
        fn only_covered_entries_are_skipped(
            operations in prop::collection::vec((0u64..120, 0u64..90, 0u8..12), 1..400),
            readers in prop::collection::vec(0u64..400, 3),
        ) {
            let memtable = AnyMemtable::new(1 << 20);
            let mut puts = Vec::new();
            let mut deletes = Vec::new();
            for (at, (number, len, kind)) in operations.iter().enumerate() {
                let seq = 1 + at as u64;
                if *kind == 0 {
                    delete(&memtable, *number..number + len + 1, seq);
                    deletes.push((*number..number + len + 1, seq));
                } else {
                    memtable.insert(&key(*number), Tag::new(SeqNum(seq), ValueKind::Put), b"");
                    puts.push((*number, seq));
                }
            }
            for reader in readers.into_iter().chain([400]) {
                let covered = |(number, seq): &(u64, u64)| {
                    deletes.iter().any(|(range, del_seq)| range.contains(number) && del_seq > seq && *del_seq <= reader)
                };
                let seen = puts.iter().filter(|put| put.1 <= reader && !covered(put));
                let mut expected: Vec<_> = seen.map(|(number, seq)| (key(*number), *seq)).collect();
                expected.sort_by(|a, b| a.0.cmp(&b.0).then(b.1.cmp(&a.1)));
                for backward in [false, true] {
                    prop_assert_eq!(&visible_entries(&memtable, reader, backward).0, &expected, "reader {}, {}", reader, backward);
                }
            }
        }
    }
}

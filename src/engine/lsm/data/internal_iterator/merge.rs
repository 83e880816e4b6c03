//! [`MergingIterator`]: merges several cursors into one, in both directions.
//!
//! It sits between the user's iterator (or a compaction) and the memtables, tables and levels. It belongs to one thread
//! at a time.
//!
//! - Entries are ordered by user key, then by descending tag, then by position in the list of children. The engine
//!   never creates equal internal keys. If there are some, each is returned once, and in reverse order when moving
//!   backward.
//! - When moving forward, the current child is at the current entry, and every other child at its first entry after it.
//!   When moving backward, the others are at their last entry before it. A change of direction seeks all children
//!   except the current one.
//! - The first error of any child ends the iteration. The cursor is then invalid and repeats that error.
//!
//! The valid children form a binary heap with the current one on top. A step moves that child and sifts it down. With a
//! single child, every call goes straight to it.
//!
//! **Heads.** Each heap element caches its child's index, its tag, and the 8 key bytes that follow the prefix shared by
//! the whole heap, as an order-preserving integer. This settles most comparisons without touching the children. The
//! prefix is chosen on a seek, and again when a key does not match it or ties become frequent.

use super::InternalIterator;
use crate::base::key::{Tag, same};
use crate::base::{Error, Result};
use crate::lsm::config::knobs;
use crate::lsm::data::table::LostRange;
use crate::lsm::data::table::format::{common_len, head_behind};
use crate::lsm::data::values::{Lookahead, Readahead, ValueLoader};
use crate::lsm::reads::early_reads::ReadPlan;
use crate::lsm::reads::value::Value;
use std::cell::Cell;
use std::cmp::Ordering;
use std::sync::Arc;
use std::sync::atomic::{self, AtomicUsize};

/// Number of key bytes cached in a head.
const HEAD_BYTES: usize = 8;
/// Number of shared bytes to leave out of the prefix, because later keys may have less in common.
const SLACK_BYTES: usize = 4;

/// Merges cursors into one, in internal key order.
pub struct MergingIterator {
    children: Vec<Box<dyn InternalIterator>>,
    /// The valid children, with the current one first. Unused with a single child.
    heap: Vec<HeapEntry>,
    /// A common prefix of all keys in the heap. Empty with a single key.
    prefix: Vec<u8>,
    /// Number of comparisons that needed the full keys since the prefix was last computed.
    ties: Cell<u32>,
    backward: bool,
    error: Option<Error>,
    /// The current key during a change of direction.
    pivot: Vec<u8>,
    /// Resolves references to values in blob files.
    values: Option<Arc<dyn ValueLoader>>,
    /// Allocated when the first value is loaded.
    blob_reads: Cell<Option<Box<BlobReads>>>,
    /// Counts the entries that children skip because range tombstones cover them; `None` without range tombstones.
    covered_skips: Option<Arc<AtomicUsize>>,
    /// The ranges in which the children lack entries, with the error for a scan that reaches them.
    pub(in crate::lsm) lost: Vec<(LostRange, Error)>,
}

/// The state of a scan's reads from blob files.
#[derive(Default)]
struct BlobReads {
    readahead: Readahead,
    /// One for each child, or none if reads have not been cold.
    lookaheads: Vec<Lookahead>,
}

/// A valid child, with the data that decides most comparisons.
#[derive(Clone, Copy)]
struct HeapEntry {
    head: u64,
    tag: Tag,
    key_len: usize,
    child: usize,
}

impl HeapEntry {
    /// Creates an element for the current entry of `child`. The first `skip` bytes of its key are the common prefix.
    #[inline]
    fn new(child: usize, (key, tag): (&[u8], Tag), skip: usize) -> HeapEntry {
        HeapEntry { head: head_behind(key, skip), tag, key_len: key.len(), child }
    }
}

impl MergingIterator {
    /// Merges `children`. For equal internal keys, the child that is earlier in the list comes first.
    pub fn new(children: Vec<Box<dyn InternalIterator>>) -> MergingIterator {
        let covered_skips = children.iter().find_map(|child| child.covered_skips()).cloned();
        let heap = Vec::with_capacity(if children.len() > 1 { children.len() } else { 0 });
        let prefix = Vec::new();
        let ties = Cell::new(0);
        let pivot = Vec::new();
        let backward = false;
        let error = None;
        let values = None;
        MergingIterator {
            children,
            heap,
            prefix,
            ties,
            backward,
            error,
            pivot,
            values,
            blob_reads: Cell::default(),
            covered_skips,
            lost: Vec::new(),
        }
    }

    /// Sets the source from which [`load`](Self::load) reads separated values.
    pub(in crate::lsm) fn with_values(mut self, values: Arc<dyn ValueLoader>) -> MergingIterator {
        self.values = Some(values);
        self
    }

    /// Loads the separated value that `reference` points to. The reference must come from an entry for `key`.
    pub(in crate::lsm) fn load(&self, key: &[u8], reference: &[u8], fill_cache: bool) -> Result<Value> {
        let values = self.values.as_ref().expect("an iterator over tables has a blob source");
        let mut reads = self.blob_reads.take().unwrap_or_default();
        if values.reads_are_cold() && self.valid() {
            self.start_blob_reads(&**values, &mut reads.lookaheads);
        }

        let value = values.load(key, reference, fill_cache, &mut reads.readahead);
        self.blob_reads.set(Some(reads));
        value
    }

    /// Returns the position of the child that supplies the current entry.
    pub(in crate::lsm) fn current_child(&self) -> usize {
        self.heap.first().map_or(0, |current| current.child)
    }

    /// Starts reading the separated values that the current child will return next.
    fn start_blob_reads(&self, values: &dyn ValueLoader, lookaheads: &mut Vec<Lookahead>) {
        lookaheads.resize_with(self.children.len(), Lookahead::default);
        let child = self.current_child();
        let lookahead = &mut lookaheads[child];

        self.children[child].look_ahead(lookahead);
        if !lookahead.is_sequential() {
            values.start_reads(&lookahead.references);
        }
        lookahead.references.clear();
    }

    /// Starts the reads that a seek to `key` will make in all children, if reads are cold.
    pub(in crate::lsm) fn start_seek(&self, key: &[u8]) {
        let mut plan = ReadPlan::default();
        for child in &self.children {
            child.plan_seek(key, &mut plan);
        }
        plan.start();
    }

    /// Returns false if there is nothing to merge, and nothing is lost.
    #[inline]
    pub(in crate::lsm) fn has_children(&self) -> bool {
        !self.children.is_empty() || !self.lost.is_empty()
    }

    /// Returns true if range tombstones may hide some entries.
    #[inline]
    pub(in crate::lsm) fn is_covered(&self) -> bool {
        self.covered_skips.is_some()
    }

    /// Returns how many covered entries were skipped since the last call.
    #[inline]
    pub(in crate::lsm) fn take_covered_skips(&mut self) -> usize {
        match &self.covered_skips {
            Some(passed) if passed.load(atomic::Ordering::Relaxed) > 0 => passed.swap(0, atomic::Ordering::Relaxed),
            _ => 0,
        }
    }

    /// Returns the only child, if there is just one. All calls then go to it.
    #[inline]
    fn only(&mut self) -> Option<&mut Box<dyn InternalIterator>> {
        match &mut self.children[..] {
            [only] => Some(only),
            _ => None,
        }
    }

    #[inline]
    fn current(&self) -> &dyn InternalIterator {
        if let [only] = &self.children[..] {
            return &**only;
        }
        assert!(self.error.is_none(), "the cursor is not on an entry");
        &*self.children[self.heap.first().expect("the cursor is on an entry").child]
    }

    /// Returns true if `a` comes before `b` in the current direction.
    #[inline]
    fn precedes(&self, a: &HeapEntry, b: &HeapEntry) -> bool {
        let order = a.head.cmp(&b.head).then_with(|| self.compare_suffixes(a, b));
        let order = order.then_with(|| b.tag.cmp(&a.tag)).then(a.child.cmp(&b.child));
        order == if self.backward { Ordering::Greater } else { Ordering::Less }
    }

    /// Compares two keys whose heads are equal.
    #[inline]
    fn compare_suffixes(&self, a: &HeapEntry, b: &HeapEntry) -> Ordering {
        if a.key_len.max(b.key_len) <= self.prefix.len() + HEAD_BYTES {
            // Heads are zero-padded, so the keys can differ only in trailing zeros. The shorter one sorts first.
            return a.key_len.cmp(&b.key_len);
        }
        self.ties.set(self.ties.get() + 1);
        self.children[a.child].key().cmp(self.children[b.child].key())
    }

    #[inline]
    fn has_prefix(&self, key: &[u8]) -> bool {
        key.get(..self.prefix.len()).is_some_and(|begin| same(begin, &self.prefix))
    }

    /// Recomputes the prefix and the heads. The heap order is unaffected.
    #[cold]
    fn choose_prefix(&mut self) {
        let MergingIterator { children, heap, prefix, ties, .. } = self;
        ties.set(0);
        prefix.clear();
        let [first, others @ ..] = &heap[..] else { return };
        if others.is_empty() {
            return;
        }

        let key = children[first.child].key();
        let shared = others.iter().fold(key.len(), |len, other| common_len(&key[..len], children[other.child].key()));
        prefix.extend_from_slice(&key[..shared.saturating_sub(SLACK_BYTES)]);
        for position in heap {
            *position = HeapEntry::new(position.child, (children[position.child].key(), position.tag), prefix.len());
        }
    }

    fn sift_down(&mut self, mut at: usize) {
        loop {
            let mut first = 2 * at + 1;
            if first >= self.heap.len() {
                return;
            }
            if first + 1 < self.heap.len() && self.precedes(&self.heap[first + 1], &self.heap[first]) {
                first += 1;
            }
            if !self.precedes(&self.heap[first], &self.heap[at]) {
                return;
            }
            self.heap.swap(first, at);
            at = first;
        }
    }

    /// Positions every child with `position`, and builds the heap.
    fn position_all(
        &mut self,
        backward: bool,
        mut position: impl FnMut(usize, &mut dyn InternalIterator) -> Result<()>,
    ) -> Result<()> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        self.backward = backward;
        self.heap.clear();
        for (number, child) in self.children.iter_mut().enumerate() {
            if let Err(error) = position(number, &mut **child) {
                self.heap.clear();
                self.error = Some(error.clone());
                return Err(error);
            }
            if let Some((_, tag)) = child.peek() {
                self.heap.push(HeapEntry { head: 0, tag, key_len: 0, child: number });
            }
        }

        self.choose_prefix();
        for at in (0..self.heap.len() / 2).rev() {
            self.sift_down(at);
        }
        Ok(())
    }

    /// Moves one entry in the given direction.
    fn step(&mut self, backward: bool) -> Result<()> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        let Some(&HeapEntry { child: current, .. }) = self.heap.first() else { return Ok(()) };
        if self.backward != backward {
            return self.reverse_direction(current, backward);
        }

        let child = &mut self.children[current];
        let moved = if backward { child.prev() } else { child.next() };
        self.reorder(current, moved)
    }

    /// Moves only the current child forward, to its first entry at or after `(key, tag)`. The other children keep their
    /// entries, so this may stop earlier than a seek. The last move must have been forward too.
    pub(in crate::lsm) fn skip_in_child(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        if let Some(only) = self.only() {
            return only.seek(key, tag);
        }
        assert!(!self.backward, "the other children must be ahead");
        let current = self.heap.first().expect("the cursor is on an entry").child;
        let moved = self.children[current].seek(key, tag);
        self.reorder(current, moved)
    }

    /// Restores the heap after the `current` child has `moved`.
    #[inline]
    fn reorder(&mut self, current: usize, moved: Result<()>) -> Result<()> {
        if let Err(error) = moved {
            self.heap.clear();
            self.error = Some(error.clone());
            return Err(error);
        }

        let is_alone = self.heap.len() == 1;
        match self.children[current].peek() {
            None => {
                self.heap.swap_remove(0);
            }
            Some((_, tag)) if is_alone => self.heap[0].tag = tag,
            Some(entry) if self.has_prefix(entry.0) && !knobs::MERGE_TIES_MAX.is_reached(self.ties.get()) => {
                self.heap[0] = HeapEntry::new(current, entry, self.prefix.len());
            }
            Some((_, tag)) => {
                self.heap[0].tag = tag;
                self.choose_prefix();
            }
        }
        self.sift_down(0);
        Ok(())
    }

    /// Reverses the direction and moves one entry.
    fn reverse_direction(&mut self, current: usize, backward: bool) -> Result<()> {
        let mut pivot = std::mem::take(&mut self.pivot);
        pivot.clear();
        pivot.extend_from_slice(self.children[current].key());
        let tag = self.children[current].tag();
        let at_pivot =
            |child: &dyn InternalIterator| child.valid() && (child.key(), child.tag()) == (pivot.as_slice(), tag);
        let positioned = self.position_all(backward, |number, child| match (number == current, backward) {
            (true, false) => child.next(),
            (true, true) => child.prev(),
            (false, false) => {
                child.seek(&pivot, tag)?;
                // An equal entry in an earlier child sorts before the current one, so skip it.
                if number < current && at_pivot(child) { child.next() } else { Ok(()) }
            }
            (false, true) => {
                child.seek_for_prev(&pivot, tag)?;
                if number > current && at_pivot(child) { child.prev() } else { Ok(()) }
            }
        });
        self.pivot = pivot;
        positioned
    }
}

impl InternalIterator for MergingIterator {
    fn valid(&self) -> bool {
        match &self.children[..] {
            [only] => only.valid(),
            _ => !self.heap.is_empty(),
        }
    }

    fn seek_to_first(&mut self) -> Result<()> {
        if let Some(only) = self.only() {
            return only.seek_to_first();
        }
        self.position_all(false, |_, child| child.seek_to_first())
    }

    fn seek_to_last(&mut self) -> Result<()> {
        if let Some(only) = self.only() {
            return only.seek_to_last();
        }
        self.position_all(true, |_, child| child.seek_to_last())
    }

    fn seek(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        if let Some(only) = self.only() {
            return only.seek(key, tag);
        }
        self.start_seek(key);
        self.position_all(false, |_, child| child.seek(key, tag))
    }

    fn seek_for_prev(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        if let Some(only) = self.only() {
            return only.seek_for_prev(key, tag);
        }
        self.start_seek(key);
        self.position_all(true, |_, child| child.seek_for_prev(key, tag))
    }

    fn next(&mut self) -> Result<()> {
        if let Some(only) = self.only() {
            return only.next();
        }
        self.step(false)
    }

    fn prev(&mut self) -> Result<()> {
        if let Some(only) = self.only() {
            return only.prev();
        }
        self.step(true)
    }

    fn key(&self) -> &[u8] {
        self.current().key()
    }

    fn tag(&self) -> Tag {
        match &self.children[..] {
            [only] => only.tag(),
            _ => self.heap.first().expect("the cursor is on an entry").tag,
        }
    }

    #[inline]
    fn peek(&self) -> Option<(&[u8], Tag)> {
        match &self.children[..] {
            [only] => only.peek(),
            children => children[self.heap.first()?.child].peek(),
        }
    }

    fn value(&self) -> &[u8] {
        self.current().value()
    }

    fn value_owned(&self) -> Value {
        self.current().value_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{Step, VecIterator, steps, walk};
    use super::*;
    use crate::base::key::compare;
    use crate::base::test_scale::scaled;
    use proptest::prelude::*;

    type Entries = Vec<(Vec<u8>, Tag, Vec<u8>)>;

    fn children() -> impl Strategy<Value = Vec<Entries>> {
        let entry = (prop::collection::vec(0u8..3, 0..3), 0u64..4, any::<bool>());
        let child = prop::collection::vec(entry, 0..12);
        prop::collection::vec(child, 0..6).prop_map(|children| {
            let numbered = children.into_iter().enumerate();
            numbered.map(|(number, child)| VecIterator::sorted(child, number as u8)).collect()
        })
    }

    /// Returns all entries in merge order. Equal internal keys are ordered by child.
    fn merged(children: &[Entries]) -> Entries {
        let mut all: Entries = children.concat();
        all.sort_by(|a, b| compare((&a.0, a.1), (&b.0, b.1)));
        all
    }

    fn merging(children: &[Entries]) -> MergingIterator {
        let children = children.iter().map(|child| Box::new(VecIterator::new(child.clone())) as _);
        MergingIterator::new(children.collect())
    }

    /// Repeats each letter of a key `times` times. This keeps the order, but lengthens common prefixes.
    fn stretch(key: &mut Vec<u8>, times: usize) {
        *key = key.iter().flat_map(|letter| std::iter::repeat_n(*letter, times)).collect();
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(scaled(64, 256) as u32))]

        #[test]
        fn matches_a_sorted_vec(mut children in children(), mut steps in steps(), times in 1usize..9) {
            for entry in children.iter_mut().flatten() {
                stretch(&mut entry.0, times);
            }
            for step in &mut steps {
                if let Step::Seek(key, _) | Step::SeekForPrev(key, _) = step {
                    stretch(key, times);
                }
            }
            let mut model = VecIterator::new(merged(&children));
            // Among equal keys, `seek_for_prev` lands on the last child's entry. The model orders them the same way.
            walk(&mut merging(&children), &mut model, &steps);
        }

        #[test]
        fn an_error_invalidates_the_iterator(children in children(), steps in steps(), moves_before_error in 0usize..30) {
            prop_assume!(!children.is_empty());
            let mut cursors: Vec<Box<dyn InternalIterator>> = Vec::new();
            for (number, child) in children.iter().enumerate() {
                let mut cursor = VecIterator::new(child.clone());
                cursor.fail_after = (number == children.len() / 2).then_some(moves_before_error);
                cursors.push(Box::new(cursor));
            }
            let mut merging = MergingIterator::new(cursors);
            let mut failed = false;
            for step in steps.iter().chain(&[Step::First, Step::Last, Step::Next, Step::Prev]) {
                let result = step.take(&mut merging);
                prop_assert!(!failed || result.is_err(), "an error was forgotten");
                failed |= result.is_err();
                prop_assert!(!failed || !merging.valid());
            }
        }
    }

    #[test]
    fn keys_stay_ordered_when_the_common_prefix_shrinks() {
        let key = |number: u64| format!("{:05}:the same in all of them:{:05}", number / 300, number % 300).into_bytes();
        let tag = Tag::seek(crate::base::key::SeqNum(1));
        let children: Vec<Entries> = (0..3)
            .map(|child| (0..3000).filter(|at| at % 3 == child).map(|at| (key(at), tag, vec![])).collect())
            .collect();
        let mut merging = merging(&children);
        merging.seek_to_first().unwrap();
        for number in 0..3000 {
            assert_eq!(merging.key(), key(number));
            merging.next().unwrap();
        }

        merging.seek_to_last().unwrap();
        for number in (0..3000).rev() {
            assert_eq!(merging.key(), key(number));
            merging.prev().unwrap();
        }
        assert!(!merging.valid());
    }

    #[test]
    fn an_empty_merge_is_never_valid() {
        let mut none = merging(&[]);
        for step in [Step::First, Step::Last, Step::Next, Step::Prev] {
            step.take(&mut none).unwrap();
            assert!(!none.valid());
        }
    }
}

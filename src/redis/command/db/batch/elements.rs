//! [`Elements`]: buffers changes to collection elements until the batch commits. When elements are updated
//! [in place](super::in_place), it holds only whole-collection deletions.
//!
//! It consists of an ordered map from store keys to new values or tombstones, plus a list of deleted ranges. Commands
//! read and iterate through it ([`Merged`]), so each one sees the changes made by earlier ones.
//!
//! **Invariants:** a deleted range hides only stored data. Later writes into the range go to the map, so the commit
//! writes range deletions before individual keys. Ranges never overlap or touch. An undo restores the exact state at
//! its savepoint. **Tripped by** `cmd_range_last`. **Checked by** `reads_walks_undo_and_commit_agree_with_a_map`.

use super::inline_key::InlineKey;
use super::steps::ELEMENT_WEIGHT;
use super::working_set::WorkingSet;
use crate::command::store::{Store, Walk};
use aidb_engine::base::Result;
use aidb_engine::lsm::WriteBatch;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::ops::Bound;

/// The memory that an entry takes besides its bytes, averaged over its copies here and in the write batch.
const ENTRY_BYTES: usize = 100;

/// An element's new value, or `None` if it was deleted.
type PendingValue = Option<Vec<u8>>;

#[derive(Debug)]
enum Undo {
    /// The previous change of this key, if any.
    Entry(InlineKey, Option<PendingValue>),
    /// The range that begins here was added.
    RangeAdded(Vec<u8>),
    /// This range was removed.
    RangeRemoved(Vec<u8>, Vec<u8>),
}

impl Undo {
    fn key(&self) -> &[u8] {
        match self {
            Undo::Entry(key, _) => key,
            Undo::RangeAdded(from) | Undo::RangeRemoved(from, _) => from,
        }
    }

    fn value_bytes(&self) -> usize {
        if let Undo::Entry(_, Some(Some(value))) = self { value.len() } else { 0 }
    }
}

/// A batch's uncommitted element writes and range deletions.
#[derive(Debug, Default)]
pub(in crate::command::db) struct Elements {
    entries: BTreeMap<InlineKey, PendingValue>,
    /// Maps the first key of each deleted range to its end.
    ranges: BTreeMap<Vec<u8>, Vec<u8>>,
    undo: Vec<Undo>,
    /// The memory of the values in `undo`.
    undo_bytes: usize,
    /// The total length of the keys and values in `entries`.
    data_bytes: usize,
    /// The [`weight`](Self::weight) after the last step was taken out.
    weight_after_step: usize,
}

fn data_bytes(key: &[u8], new: &PendingValue) -> usize {
    key.len() + new.as_ref().map_or(0, Vec::len)
}

/// Returns the half-open range between `from` and `to`, which is empty if they are reversed.
fn between<'a>(from: &'a [u8], to: &'a [u8]) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
    (Bound::Included(from), Bound::Excluded(to.max(from)))
}

impl Elements {
    pub(in crate::command::db) fn reset(&mut self) {
        if !self.is_empty() {
            self.entries.clear();
            self.ranges.clear();
            self.data_bytes = 0;
            self.weight_after_step = 0;
        }
        self.begin_command();
    }

    #[inline(always)]
    pub(in crate::command::db) fn begin_command(&mut self) {
        if !self.undo.is_empty() {
            self.undo.clear();
        }
        self.undo_bytes = 0;
    }

    /// Returns the current position, for [`undo_to`](Self::undo_to).
    pub(in crate::command::db) fn undo_point(&self) -> usize {
        self.undo.len()
    }

    /// Reverts every change since `point`.
    pub(in crate::command::db) fn undo_to(&mut self, point: usize) {
        let kept = point.min(self.undo.len());
        while self.undo.len() > kept
            && let Some(step) = self.undo.pop()
        {
            self.undo_bytes -= step.value_bytes();
            match step {
                Undo::Entry(key, Some(old)) => {
                    self.insert(key, old);
                }
                Undo::Entry(key, None) => {
                    self.remove(&key);
                }
                Undo::RangeAdded(from) => {
                    self.ranges.remove(&from);
                }
                Undo::RangeRemoved(from, to) => {
                    self.ranges.insert(from, to);
                }
            }
        }
    }

    /// Returns an upper bound on the undo log's memory use.
    pub(super) fn undo_bytes(&self) -> usize {
        self.undo.len() * size_of::<Undo>() + self.undo_bytes
    }

    /// Returns the bytes of the values that an undo would restore.
    pub(super) fn saved_bytes(&self) -> usize {
        self.undo_bytes
    }

    /// Keeps only each element's first undo entry after `point`. Later savepoints become invalid.
    pub(in crate::command::db) fn compact(&mut self, point: usize) {
        let mut seen = BTreeSet::new();
        for step in self.undo.split_off(point) {
            let is_needed = match &step {
                Undo::Entry(key, _) => seen.insert(key.clone()),
                Undo::RangeAdded(_) | Undo::RangeRemoved(..) => true,
            };
            if is_needed {
                self.undo.push(step);
            }
        }
        self.undo_bytes = self.undo.iter().map(Undo::value_bytes).sum();
    }

    #[inline]
    fn insert(&mut self, key: InlineKey, new: PendingValue) -> Option<PendingValue> {
        let key_bytes = key.len();
        self.data_bytes += data_bytes(&key, &new);
        let old = self.entries.insert(key, new)?;
        self.data_bytes -= key_bytes + old.as_ref().map_or(0, Vec::len);
        Some(old)
    }

    fn remove(&mut self, key: &[u8]) -> Option<PendingValue> {
        let old = self.entries.remove(key)?;
        self.data_bytes -= data_bytes(key, &old);
        Some(old)
    }

    /// Returns the approximate memory of the entries.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.data_bytes + self.entries.len() * ENTRY_BYTES
    }

    /// Returns the size of the changes as a [`StepBudget`](super::steps::StepBudget) counts it.
    #[inline]
    pub(super) fn weight(&self) -> usize {
        self.data_bytes + self.entries.len() * ELEMENT_WEIGHT
    }

    /// Returns the weight that was added since the last step.
    pub(super) fn weight_since_step(&self) -> usize {
        self.weight().saturating_sub(self.weight_after_step)
    }

    /// Moves the changes to the collection at `from..to` into `writes`. The collection must have been created after the
    /// latest savepoint, because an undo can no longer revert these changes.
    pub(super) fn take_step(&mut self, from: &[u8], to: &[u8], writes: &mut WriteBatch) {
        let step = Elements {
            entries: self.entries.extract_if(InlineKey::from(from)..InlineKey::from(to), |_, _| true).collect(),
            ranges: self.ranges.extract_if(from.to_vec()..to.to_vec(), |_, _| true).collect(),
            ..Elements::default()
        };
        step.write_to(writes);
        self.data_bytes -= step.entries.iter().map(|(key, new)| data_bytes(key, new)).sum::<usize>();
        self.weight_after_step = self.weight();

        while let Some(undo) = self.undo.pop_if(|undo| (from..to).contains(&undo.key())) {
            self.undo_bytes -= undo.value_bytes();
        }
    }

    /// Copies the changes that affect the keys in `from..to`.
    pub(super) fn copy_range(&self, from: &[u8], to: &[u8]) -> Elements {
        let mut copy = Elements::default();
        for (key, new) in self.entries.range::<[u8], _>(between(from, to)) {
            copy.insert(key.clone(), new.clone());
        }
        let first = self.range_of(from).map_or(from, |(start, _)| start);
        copy.ranges
            .extend(self.ranges.range::<[u8], _>(between(first, to)).map(|(start, end)| (start.clone(), end.clone())));
        copy
    }

    fn save(&mut self, step: Undo) {
        self.undo_bytes += step.value_bytes();
        self.undo.push(step);
    }

    pub(in crate::command::db) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.ranges.is_empty()
    }

    /// Returns the pending change to `key`, or `None` if the caller must read the store.
    #[inline]
    pub(in crate::command::db) fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        if self.is_empty() {
            return None;
        }
        match self.entries.get(key) {
            Some(new) => Some(new.as_deref()),
            None if self.range_of(key).is_some() => Some(None),
            None => None,
        }
    }

    /// Returns the deleted range that covers `key`.
    fn range_of(&self, key: &[u8]) -> Option<(&[u8], &[u8])> {
        let (from, to) = self.ranges.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        (key < &to[..]).then_some((&from[..], &to[..]))
    }

    /// Sets an element, or removes it.
    pub(in crate::command::db) fn set(&mut self, key: &[u8], new: PendingValue) {
        let key = InlineKey::from(key);
        let old = self.insert(key.clone(), new);
        self.save(Undo::Entry(key, old));
    }

    /// Removes all elements between `from` (inclusive) and `to` (exclusive).
    pub(in crate::command::db) fn delete_range(&mut self, from: &[u8], to: &[u8]) {
        if from >= to {
            return;
        }

        // A range hides only the store, so drop the earlier changes within it.
        while let Some((key, _)) = self.entries.range::<[u8], _>(between(from, to)).next() {
            let key = key.clone();
            let old = self.remove(&key);
            self.save(Undo::Entry(key, old));
        }

        // Merge ranges that overlap or touch.
        let mut from = from.to_vec();
        let mut to = to.to_vec();
        while let Some((low, high)) =
            self.ranges.range::<[u8], _>((Bound::Unbounded, Bound::Included(&to[..]))).next_back()
            && high[..] >= from[..]
        {
            let (low, high) = (low.clone(), high.clone());
            self.ranges.remove(&low);
            from = from.min(low.clone());
            to = to.max(high.clone());
            self.undo.push(Undo::RangeRemoved(low, high));
        }

        self.undo.push(Undo::RangeAdded(from.clone()));
        self.ranges.insert(from, to);
    }

    /// Adds every change to a store write.
    pub(super) fn write_to(&self, writes: &mut WriteBatch) {
        self.write_ranges_to(writes);

        // Growing step by step would copy long values several times. The extra eighth is for lengths and records.
        writes.reserve(self.data_bytes + self.data_bytes / 8);

        for (key, new) in &self.entries {
            match new {
                Some(value) => writes.put(&**key, value),
                // The range deletes it already.
                None if self.range_of(key).is_some() => {}
                None => writes.delete(&**key),
            }
        }
    }

    /// Adds only the deleted ranges.
    pub(super) fn write_ranges_to(&self, writes: &mut WriteBatch) {
        debug_assert!(
            self.ranges.values().zip(self.ranges.keys().skip(1)).all(|(end, next_start)| end < next_start),
            "ranges neither overlap nor touch"
        );
        for (from, to) in &self.ranges {
            writes.delete_range(&from[..]..&to[..]);
        }
    }

    /// Iterates over the elements between `from` (inclusive) and `to` (exclusive), including uncommitted changes.
    pub(in crate::command::db) fn walk<'e>(
        &'e self,
        store: &'e dyn Store,
        from: &[u8],
        to: &[u8],
        backward: bool,
    ) -> Result<Merged<'e>> {
        let mut changed = Changed { current: None, rest: self.entries.range::<[u8], _>(between(from, to)) };
        changed.advance(backward);
        let stored = store.walk(from, to, backward)?;
        Ok(Merged { elements: self, stored, changed, backward, last: LastSource::None, working_set: None })
    }
}

/// A cursor over the pending changes in a range.
struct Changed<'e> {
    current: Option<(&'e [u8], Option<&'e [u8]>)>,
    rest: btree_map::Range<'e, InlineKey, PendingValue>,
}

impl Changed<'_> {
    fn advance(&mut self, backward: bool) {
        let entry = if backward { self.rest.next_back() } else { self.rest.next() };
        self.current = entry.map(|(key, new)| (&key[..], new.as_deref()));
    }
}

/// The source of the entry returned last.
enum LastSource {
    None,
    Stored,
    Changed,
}

/// An iterator over a range of elements. It merges the store with the batch.
pub struct Merged<'e> {
    elements: &'e Elements,
    stored: Box<dyn Walk + 'e>,
    changed: Changed<'e>,
    backward: bool,
    last: LastSource,
    /// The memory accounting to charge for stored elements, if the command buffers them.
    working_set: Option<&'e WorkingSet>,
}

impl<'e> Merged<'e> {
    /// Charges the returned elements to `working_set`.
    pub(in crate::command::db) fn counted(self, working_set: Option<&'e WorkingSet>) -> Merged<'e> {
        Merged { working_set, ..self }
    }

    /// Returns the next element: store key and value.
    ///
    /// # Errors
    /// Fails on a storage error.
    #[expect(clippy::should_implement_trait, reason = "it lends the entry, which Iterator cannot")]
    pub fn next(&mut self) -> Result<Option<(&[u8], &[u8])>> {
        match self.last {
            LastSource::None => {}
            LastSource::Stored => self.stored.next()?,
            LastSource::Changed => self.changed.advance(self.backward),
        }
        self.last = LastSource::None;

        loop {
            self.skip_deleted()?;
            let changed = self.changed.current;
            let order = match (self.stored.key(), changed) {
                (None, None) => return Ok(None),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(stored), Some((key, _))) if self.backward => key.cmp(stored),
                (Some(stored), Some((key, _))) => stored.cmp(key),
            };

            if order == Ordering::Less {
                self.last = LastSource::Stored;
                let key = self.stored.key().expect("compared above");
                let value = self.stored.value()?;
                if let Some(working_set) = self.working_set {
                    working_set.count_element(key.len() + value.len())?;
                }
                return Ok(Some((key, value)));
            }

            // The change hides the stored element.
            if order == Ordering::Equal {
                self.stored.next()?;
            }
            match changed {
                Some((key, Some(value))) => {
                    self.last = LastSource::Changed;
                    return Ok(Some((key, value)));
                }
                _ => self.changed.advance(self.backward),
            }
        }
    }

    /// Moves forward, so that [`next`](Self::next) returns the element at `key` or the first one after it.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn seek(&mut self, key: &[u8]) -> Result<()> {
        debug_assert!(!self.backward, "walks seek in ascending order");
        if self.stored.key().is_some_and(|stored| stored < key) {
            self.stored.seek(key)?;
        }
        while self.changed.current.is_some_and(|(changed, _)| changed < key) {
            self.changed.advance(self.backward);
        }
        self.last = LastSource::None;
        Ok(())
    }

    /// Advances the store iterator past ranges that the batch has deleted.
    fn skip_deleted(&mut self) -> Result<()> {
        if self.elements.ranges.is_empty() {
            return Ok(());
        }
        while let Some(key) = self.stored.key()
            && let Some((from, to)) = self.elements.range_of(key)
        {
            if !self.backward {
                self.stored.seek(to)?;
            } else if key == from {
                // A seek backward stops at the first key of the range, which is deleted too.
                self.stored.next()?;
            } else {
                self.stored.seek(from)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::store::MemoryStore;
    use proptest::prelude::*;

    #[derive(Clone, Debug)]
    enum Step {
        Put(u8, u8),
        Delete(u8),
        DeleteRange(u8, u8),
        Keep,
        Undo,
        SavePoint,
        UndoToMark,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (0u8..40, any::<u8>()).prop_map(|(key, value)| Step::Put(key, value)),
            2 => (0u8..40).prop_map(Step::Delete),
            2 => (0u8..40, 0u8..40).prop_map(|(from, to)| Step::DeleteRange(from, to)),
            1 => Just(Step::Keep),
            1 => Just(Step::Undo),
            1 => Just(Step::SavePoint),
            1 => Just(Step::UndoToMark),
        ]
    }

    fn collect(elements: &Elements, store: &dyn Store, backward: bool) -> Vec<(u8, u8)> {
        let mut walk = elements.walk(store, &[5], &[35], backward).expect("the in-memory store does not fail");
        let mut found = Vec::new();
        while let Some((key, value)) = walk.next().expect("the in-memory store does not fail") {
            found.push((key[0], value[0]));
        }
        found
    }

    proptest! {
        #[test]
        fn reads_walks_undo_and_commit_agree_with_a_map(stored in prop::collection::btree_map(0u8..40, any::<u8>(), 0..30), steps in prop::collection::vec(step(), 0..40)) {
            let store = MemoryStore::new();
            let mut writes = WriteBatch::new();
            for (key, value) in &stored {
                writes.put([*key], [*value]);
            }
            store.write(&mut writes).expect("the in-memory store does not fail");
            let mut elements = Elements::default();
            let mut model = stored;
            let mut kept = model.clone();
            let mut saved = (elements.undo_point(), model.clone());
            for step in steps {
                match step {
                    Step::Put(key, value) => {
                        elements.set(&[key], Some(vec![value]));
                        model.insert(key, value);
                    }
                    Step::Delete(key) => {
                        elements.set(&[key], None);
                        model.remove(&key);
                    }
                    Step::DeleteRange(from, to) => {
                        elements.delete_range(&[from], &[to]);
                        model.retain(|key, _| *key < from || *key >= to);
                    }
                    Step::Keep => {
                        elements.begin_command();
                        kept = model.clone();
                        saved = (elements.undo_point(), model.clone());
                    }
                    Step::Undo => {
                        elements.compact(0);
                        elements.undo_to(0);
                        model = kept.clone();
                        saved = (elements.undo_point(), model.clone());
                    }
                    Step::SavePoint => saved = (elements.undo_point(), model.clone()),
                    Step::UndoToMark => {
                        elements.undo_to(saved.0);
                        model = saved.1.clone();
                    }
                }
                for key in 0..40u8 {
                    let stored = store.get(&[key]).expect("the in-memory store does not fail");
                    let found = elements.get(&[key]).unwrap_or(stored.as_deref()).map(|value| value[0]);
                    prop_assert_eq!(found, model.get(&key).copied());
                }
                let mut expected: Vec<(u8, u8)> = model.range(5..35).map(|(key, value)| (*key, *value)).collect();
                prop_assert_eq!(collect(&elements, &store, false), expected.clone());
                expected.reverse();
                prop_assert_eq!(collect(&elements, &store, true), expected);
            }
            elements.write_to(&mut writes);
            store.write(&mut writes).expect("the in-memory store does not fail");
            let nothing = Elements::default();
            let expected: Vec<(u8, u8)> = model.range(5..35).map(|(key, value)| (*key, *value)).collect();
            prop_assert_eq!(collect(&nothing, &store, false), expected);
        }
    }
}

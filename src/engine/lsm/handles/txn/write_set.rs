//! [`WriteSet`]: the writes of a transaction, in call order and indexed by key.
//!
//! Each transaction owns one. An iterator gets a [`WriteView`] of the writes made before it was created. A keyspace's
//! view is built for its first iterator and kept in sync with the index from then on.
//!
//! - Operations are stored in a batch, in WAL format. The index maps each key to its latest operation.
//! - A range delete removes the keys that it covers from the index. An indexed operation is therefore newer than every
//!   range delete of the transaction, and each range delete is newer than all committed data.
//! - The history records the position of each operation and the ones that it replaced. Undoing operations from the end
//!   restores each earlier state.

use super::write_view::WriteView;
use crate::base::Result;
use crate::base::concat_map::ConcatMap;
use crate::base::key::ValueKind;
use crate::base::sorted_map::SortedMap;
use crate::lsm::core::isolation::read_set::{Joined, Ranges};
use crate::lsm::data::batch::WriteBatch;
use crate::lsm::data::batch::format::Operation;
use crate::lsm::data::ranges::{Edge, RangeTombstones, Tombstone};
use crate::lsm::versions::db_iter::{Bounds, TXN_SEQ};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

/// Approximate index and history overhead per operation, excluding the key.
const ENTRY_OVERHEAD_BYTES: usize = 96;
/// The batch starts with room for a typical row and its index entries.
const INITIAL_BATCH_BYTES: usize = 512;

/// A transaction's buffered operations, indexed by key.
#[derive(Debug, Default)]
pub(super) struct WriteSet {
    batch: WriteBatch,
    index: SortedMap<u32, KeyIndex>,
    deleted: SortedMap<u32, RangeDeletes>,
    history: Vec<UndoRecord>,
    bytes: usize,
    /// True if the batch may hold superseded operations, or list keyspaces whose writes were rolled back.
    needs_rebuild: bool,
}

/// One keyspace's operations by key.
#[derive(Debug, Default)]
struct KeyIndex {
    /// The offset of each key's latest operation in the batch.
    keys: BTreeMap<Vec<u8>, usize>,
    /// Built when an iterator first needs it.
    view: OnceLock<WriteView>,
}

#[derive(Clone, Debug)]
struct UndoRecord {
    at: usize,
    replaced: PriorEntries,
}

/// The index entries that an operation replaced.
#[derive(Clone, Debug)]
enum PriorEntries {
    /// The offset of the previous operation on the key, if there was one.
    Key(Option<usize>),
    /// The offsets of the previous operations in the range, and the deleted ranges that were merged with this one.
    Range(Vec<(Vec<u8>, usize)>, Joined),
}

/// One keyspace's range deletes: their offsets in the batch, and the union of their ranges.
#[derive(Clone, Debug, Default)]
struct RangeDeletes {
    at: Vec<usize>,
    ranges: Ranges,
}

impl WriteSet {
    /// Adds an operation on a keyspace of `engine`.
    ///
    /// # Errors
    /// The operation exceeds a limit. Nothing was added.
    pub(super) fn push(&mut self, engine: &Arc<()>, operation: Operation<'_>) -> Result<()> {
        if self.index.is_empty() {
            self.batch.reserve(INITIAL_BATCH_BYTES);
        }
        let at = self.batch.try_push(engine, operation)?;
        let KeyIndex { keys, view } = self.index.entry(operation.keyspace).or_default();
        let replaced = if operation.kind == ValueKind::RangeDelete {
            let deleted = self.deleted.entry(operation.keyspace).or_default();
            deleted.at.push(at);
            let joined = deleted.ranges.join(operation.key, Edge::of_end(operation.value));
            let range = (Bound::Included(operation.key.to_vec()), end_bound(operation.value));
            let covered = keys.extract_if(range, |_, _| true);
            PriorEntries::Range(covered.collect(), joined)
        } else {
            PriorEntries::Key(match keys.get_mut(operation.key) {
                Some(last) => Some(std::mem::replace(last, at)),
                None => keys.insert(operation.key.to_vec(), at),
            })
        };

        match (view.get_mut(), &replaced) {
            (Some(view), PriorEntries::Key(_)) => view.insert(operation),
            (Some(view), PriorEntries::Range(covered, _)) => {
                for (key, _) in covered {
                    view.remove(key);
                }
            }
            (None, _) => {}
        }

        self.needs_rebuild |= !matches!(&replaced, PriorEntries::Key(None))
            && !matches!(&replaced, PriorEntries::Range(none, _) if none.is_empty());
        self.bytes += WriteSet::cost(&operation);
        self.history.push(UndoRecord { at, replaced });
        Ok(())
    }

    /// Returns true if a range delete covers `key`. The caller must check for later operations on the key.
    pub(super) fn is_deleted(&self, keyspace: u32, key: &[u8]) -> bool {
        self.deleted.get(&keyspace).is_some_and(|deleted| deleted.ranges.contains(key))
    }

    /// Returns a snapshot of the latest operation on each key in `keyspace`, or `None` if it was never written.
    pub(super) fn view(&self, keyspace: u32) -> Option<WriteView> {
        let index = self.index.get(&keyspace)?;
        let build = || {
            let mut view = WriteView::default();
            for at in index.keys.values() {
                view.insert(self.batch.operation_at(*at));
            }
            view
        };
        Some(index.view.get_or_init(build).clone())
    }

    /// Returns true if `keyspace` has range deletes.
    pub(super) fn has_ranges(&self, keyspace: u32) -> bool {
        self.deleted.get(&keyspace).is_some_and(|deleted| !deleted.at.is_empty())
    }

    /// Returns the keyspace's range deletes that may overlap `bounds`, as tombstones newer than all committed data.
    pub(super) fn tombstones(&self, keyspace: u32, bounds: &Bounds) -> Option<RangeTombstones> {
        let ranges = self.deleted.get(&keyspace)?.ranges.meeting(bounds.low(), bounds.upper_bound());
        let tombstone = |(low, edge): (&[u8], Edge<'_>)| {
            let end = match edge {
                Edge::Below(end) => end,
                Edge::Through(_) | Edge::End => &[],
            };
            Tombstone { begin: low.into(), end: end.into(), seq: TXN_SEQ }
        };
        let all: Vec<Tombstone> = ranges.map(tombstone).collect();
        (!all.is_empty()).then(|| RangeTombstones::new(all))
    }

    /// Estimates the memory needed to buffer `operation`.
    pub(super) fn cost(operation: &Operation<'_>) -> usize {
        2 * operation.key.len() + operation.value.len() + ENTRY_OVERHEAD_BYTES
    }

    /// Returns the last operation on `key`.
    pub(super) fn get(&self, keyspace: u32, key: &[u8]) -> Option<Operation<'_>> {
        let at = self.index.get(&keyspace)?.keys.get(key)?;
        Some(self.batch.operation_at(*at))
    }

    /// Returns true if `keyspace` may have merges.
    pub(super) fn merges(&self, keyspace: u32) -> bool {
        self.batch.merged().contains(&keyspace)
    }

    /// Returns the number of operations, including replaced ones.
    pub(super) fn len(&self) -> usize {
        self.history.len()
    }

    /// Undoes all but the first `len` operations.
    pub(super) fn truncate(&mut self, len: usize) {
        assert!(len <= self.history.len(), "cannot truncate to {len} operations: the write set has fewer");
        while self.history.len() > len {
            let Some(UndoRecord { at, replaced }) = self.history.pop() else { return };
            let operation = self.batch.operation_at(at);
            self.bytes -= WriteSet::cost(&operation);
            let KeyIndex { keys, view } = self.index.get_mut(&operation.keyspace).expect("the operation was indexed");
            match (view.get_mut(), &replaced) {
                (Some(view), PriorEntries::Key(Some(before))) => view.insert(self.batch.operation_at(*before)),
                (Some(view), PriorEntries::Key(None)) => view.remove(operation.key),
                (Some(view), PriorEntries::Range(covered, _)) => {
                    for (_, at) in covered {
                        view.insert(self.batch.operation_at(*at));
                    }
                }
                (None, _) => {}
            }

            match replaced {
                PriorEntries::Key(Some(before)) => {
                    *keys.get_mut(operation.key).expect("the operation was indexed") = before;
                }
                PriorEntries::Key(None) => {
                    keys.remove(operation.key);
                }
                PriorEntries::Range(covered, joined) => {
                    keys.extend(covered);
                    let deleted = self.deleted.get_mut(&operation.keyspace).expect("the operation was recorded");
                    deleted.at.pop();
                    deleted.ranges.part(operation.key, joined);
                }
            }
            self.batch.pop_at(at);
            self.needs_rebuild = true;
        }
    }

    /// Returns the approximate memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the batch to commit, without any superseded operations.
    pub(super) fn into_batch(self, engine: &Arc<()>) -> Result<WriteBatch> {
        if !self.needs_rebuild {
            return Ok(self.batch);
        }
        let mut last = WriteBatch::with_capacity(self.batch.bytes());
        let ranges = self.deleted.values().concat_map(|deleted| &deleted.at);
        for at in ranges.chain(self.index.values().concat_map(|index| index.keys.values())) {
            last.try_push(engine, self.batch.operation_at(*at))?;
        }
        Ok(last)
    }
}

/// Converts an exclusive end key to a `Bound`. An empty `end` means unbounded.
fn end_bound(end: &[u8]) -> Bound<Vec<u8>> {
    if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end.to_vec()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::Tag;
    use crate::lsm::data::internal_iterator::testing::{VecIterator, steps, walk};
    use crate::lsm::handles::txn::write_view::WriteViewCursor;
    use proptest::prelude::*;

    fn operation<'a>(key: &'a [u8], value: Option<&'a [u8]>) -> Operation<'a> {
        let kind = if value.is_some() { ValueKind::Put } else { ValueKind::Delete };
        Operation { keyspace: 0, kind, key, value: value.unwrap_or_default() }
    }

    type Raw = Vec<(Vec<u8>, Option<Vec<u8>>)>;

    fn written(raw: &Raw) -> WriteSet {
        let mut writes = WriteSet::default();
        let engine = Arc::default();
        for (key, value) in raw {
            writes.push(&engine, operation(key, value.as_deref())).unwrap();
        }
        writes
    }

    fn model(raw: &Raw) -> BTreeMap<Vec<u8>, Option<Vec<u8>>> {
        raw.iter().cloned().collect()
    }

    fn raw() -> impl Strategy<Value = Raw> {
        let key = prop::collection::vec(0u8..3, 0..3);
        let value = prop::option::of(prop::collection::vec(any::<u8>(), 0..3));
        prop::collection::vec((key, value), 0..30)
    }

    #[test]
    fn undoing_many_range_deletes_takes_linear_time() {
        const COUNT: usize = 2000;
        // Three patterns: disjoint ranges, each range over all previous ones, and ranges that join two others.
        let shapes: [fn(usize) -> (usize, usize); 3] = [
            |at| (3 * at, 3 * at + 1),
            |at| (0, at + 1),
            |at| if at < COUNT / 2 { (2 * at, 2 * at + 1) } else { (2 * at - COUNT + 1, 2 * at - COUNT + 2) },
        ];

        for shape in shapes {
            let mut writes = WriteSet::default();
            let engine = Arc::default();
            for at in 0..COUNT {
                let (begin, end) = shape(at);
                let begin = format!("{begin:06}");
                let end = format!("{end:06}");
                let key = begin.as_bytes();
                let value = end.as_bytes();
                writes.push(&engine, Operation { keyspace: 0, kind: ValueKind::RangeDelete, key, value }).unwrap();
            }

            // A rollback restores the merged ranges one by one, so count them as its steps.
            let steps = writes.history.iter().map(|step| match &step.replaced {
                PriorEntries::Range(covered, joined) => 1 + covered.len() + joined.len(),
                PriorEntries::Key(_) => 1,
            });
            let steps: usize = steps.sum();
            assert!(steps <= 3 * COUNT, "{steps} steps for {COUNT} range deletes");
            writes.truncate(1);
            assert!(writes.is_deleted(0, format!("{:06}", shape(0).0).as_bytes()));
            assert_eq!((writes.tombstones(0, &Bounds::default()).unwrap().all().len(), writes.len()), (1, 1));
            assert!(!writes.is_deleted(0, format!("{:06}", shape(COUNT - 1).1 - 1).as_bytes()));
        }
    }

    proptest! {
        #[test]
        fn undoing_writes_restores_the_previous_state(raw in raw(), keep in 0usize..30) {
            let keep = keep.min(raw.len());
            let mut writes = written(&raw);
            writes.truncate(keep);
            let kept = raw[..keep].to_vec();
            let expected = model(&kept);
            for (key, _) in &raw {
                let found = writes.get(0, key).map(|op| (op.kind == ValueKind::Put).then(|| op.value.to_vec()));
                prop_assert_eq!(found.as_ref(), expected.get(key));
            }
            prop_assert_eq!(writes.bytes(), written(&kept).bytes());
            let batch = writes.into_batch(&Arc::default()).unwrap();
            let committed: BTreeMap<_, _> =
                batch.iter().map(|op| (op.key.to_vec(), (op.kind == ValueKind::Put).then(|| op.value.to_vec()))).collect();
            prop_assert_eq!(batch.len(), committed.len(), "each key is committed once");
            prop_assert_eq!(committed, expected);
        }

        #[test]
        fn a_view_shows_the_writes_made_before_it(raw in raw(), keep in 0usize..30, steps in steps()) {
            let mut writes = WriteSet::default();
            let engine = Arc::default();
            let mut views = Vec::new();
            let mut capture_view = |writes: &WriteSet, len: usize| views.push((writes.view(0).unwrap_or_default(), len));
            for (at, (key, value)) in raw.iter().enumerate() {
                writes.push(&engine, operation(key, value.as_deref())).unwrap();
                if at % 7 == 3 {
                    capture_view(&writes, at + 1);
                }
            }
            writes.push(&engine, Operation { keyspace: 0, kind: ValueKind::RangeDelete, key: &[], value: &[] }).unwrap();
            capture_view(&writes, 0);
            writes.truncate(keep.min(raw.len()));
            capture_view(&writes, writes.len());
            for (view, len) in views {
                let entries = model(&raw[..len].to_vec()).into_iter().map(|(key, value)| {
                    let kind = if value.is_some() { ValueKind::Put } else { ValueKind::Delete };
                    (key, Tag::new(TXN_SEQ, kind), value.unwrap_or_default())
                });
                walk(&mut WriteViewCursor::new(view), &mut VecIterator::new(entries.collect()), &steps);
            }
        }
    }
}

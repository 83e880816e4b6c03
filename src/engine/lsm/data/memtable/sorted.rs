//! [`SortedBatch`]: a large write batch that serves as a memtable. Its operations are not copied.
//!
//! The writer builds it on its own thread, before it waits for the commit leader. The leader only assigns the sequence
//! numbers and replaces the empty memtable. A batch of a gigabyte is therefore neither copied nor inserted entry by
//! entry while other writers wait.
//!
//! - Nothing is ever inserted: the memtable is full from the start, and is flushed like any full memtable.
//! - Its operations belong to one keyspace and contain no range deletes. Operation `i` has the sequence number
//!   `before + 1 + i`.
//! - The sequence numbers are assigned before any reader sees it.
//!
//! Lookups binary-search an array of operations. Each element caches the eight key bytes that follow the common prefix.

use crate::base::Result;
use crate::base::key::{SeqNum, Tag, ValueKind, compare};
use crate::lsm::data::batch::WriteBatch;
use crate::lsm::data::batch::format::Operation;
use crate::lsm::data::internal_iterator::InternalIterator;
use crate::lsm::data::table::format::{common_len, head_behind};
use std::cmp::Ordering;
use std::sync::{Arc, OnceLock};

/// A batch with its operations in internal key order.
pub(in crate::lsm) struct SortedBatch {
    batch: WriteBatch,
    /// The operations in internal key order.
    positions: Vec<OperationRef>,
    /// Length of the common prefix of all keys.
    prefix_len: usize,
    before: OnceLock<SeqNum>,
}

/// Locates one operation within the batch.
#[derive(Clone, Copy)]
struct OperationRef {
    /// The eight key bytes after the common prefix, as an order-preserving integer.
    head: u64,
    /// Offset of the operation's first byte in the batch, which is at most 2 GiB long.
    at: u32,
    /// The operation's index in the original batch order.
    number: u32,
}

impl SortedBatch {
    /// Sorts `batch`, which must not be empty. Hands it back as the error if it spans keyspaces or has range deletes.
    #[allow(clippy::result_large_err, reason = "both variants hold the batch")]
    pub(in crate::lsm) fn new(batch: WriteBatch) -> std::result::Result<SortedBatch, WriteBatch> {
        let keyspace = batch.operation_at(0).keyspace;
        let is_supported =
            |operation: &Operation<'_>| operation.keyspace == keyspace && operation.kind != ValueKind::RangeDelete;
        if !batch.iter().all(|operation| is_supported(&operation)) {
            return Err(batch);
        }

        Ok(SortedBatch::of_selected(batch, |_| true))
    }

    /// Sorts the selected operations of `batch`, of which there must be at least one. Readers do not see the others.
    pub(super) fn of_selected(batch: WriteBatch, is_selected: impl Fn(&Operation<'_>) -> bool) -> SortedBatch {
        let first = batch.iter().find(&is_selected).expect("an operation is selected").key;
        let prefix_len = batch
            .iter()
            .filter(&is_selected)
            .fold(first.len(), |prefix_len, operation| common_len(&first[..prefix_len], operation.key));
        let position = |(number, (at, operation)): (usize, (usize, Operation<'_>))| OperationRef {
            head: head_behind(operation.key, prefix_len),
            at: at as u32,
            number: number as u32,
        };
        let mut positions = Vec::with_capacity(batch.len());
        positions
            .extend(batch.positions().enumerate().filter(|(_, (_, operation))| is_selected(operation)).map(position));
        let key = |position: &OperationRef| batch.operation_at(position.at as usize).key;
        positions.sort_unstable_by(|a, b| {
            let keys = a.head.cmp(&b.head).then_with(|| key(a).cmp(key(b)));
            keys.then(b.number.cmp(&a.number))
        });
        SortedBatch { batch, positions, prefix_len, before: OnceLock::new() }
    }

    /// Returns the batch.
    pub(in crate::lsm) fn batch(&self) -> &WriteBatch {
        &self.batch
    }

    /// Returns the keyspace that the batch writes to.
    pub(in crate::lsm) fn keyspace(&self) -> u32 {
        self.operation(0).keyspace
    }

    /// Assigns consecutive sequence numbers to the operations, starting at `before + 1`.
    pub(in crate::lsm) fn number(&self, before: SeqNum) {
        self.before.set(before).expect("a batch is committed once");
    }

    pub(super) fn len(&self) -> usize {
        self.positions.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.batch.bytes() + self.positions.len() * size_of::<OperationRef>()
    }

    fn operation(&self, at: usize) -> Operation<'_> {
        self.batch.operation_at(self.positions[at].at as usize)
    }

    fn tag(&self, at: usize, kind: ValueKind) -> Tag {
        let before = self.before.get().expect("sequence numbers are assigned before the batch is read");
        Tag::new(SeqNum(before.0 + 1 + u64::from(self.positions[at].number)), kind)
    }

    /// Counts the entries that sort before `(key, tag)`, including an equal entry if `or_equal` is set.
    fn rank(&self, key: &[u8], tag: Tag, or_equal: bool) -> usize {
        let (mut low, mut high) = (0, self.positions.len());
        let prefix = &self.operation(0).key[..self.prefix_len];
        match key[..key.len().min(self.prefix_len)].cmp(prefix) {
            Ordering::Less => return low,
            Ordering::Greater => return high,
            Ordering::Equal => {}
        }

        let head = head_behind(key, self.prefix_len);
        while low < high {
            let middle = low.midpoint(high);
            let order = self.positions[middle].head.cmp(&head).then_with(|| {
                let operation = self.operation(middle);
                compare((operation.key, self.tag(middle, operation.kind)), (key, tag))
            });
            if order == Ordering::Less || (or_equal && order == Ordering::Equal) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    pub(super) fn get(&self, key: &[u8], seq: SeqNum) -> Option<(Tag, &[u8])> {
        let at = self.rank(key, Tag::seek(seq), false);
        if at == self.positions.len() {
            return None;
        }
        let operation = self.operation(at);
        (operation.key == key).then(|| (self.tag(at, operation.kind), operation.value))
    }

    pub(super) fn iter(self: &Arc<Self>) -> SortedIterator {
        SortedIterator { batch: Arc::clone(self), at: self.positions.len() }
    }
}

/// A cursor over a [`SortedBatch`].
pub(super) struct SortedIterator {
    batch: Arc<SortedBatch>,
    /// Index of the current entry, or the number of entries if the cursor is not valid.
    at: usize,
}

impl SortedIterator {
    fn current(&self) -> Operation<'_> {
        assert!(self.valid(), "the cursor is on an entry");
        self.batch.operation(self.at)
    }

    /// Moves to the last entry before `end`.
    fn move_before(&mut self, end: usize) {
        self.at = end.checked_sub(1).unwrap_or(self.batch.positions.len());
    }
}

impl InternalIterator for SortedIterator {
    fn valid(&self) -> bool {
        self.at < self.batch.positions.len()
    }

    fn seek_to_first(&mut self) -> Result<()> {
        self.at = 0;
        Ok(())
    }

    fn seek_to_last(&mut self) -> Result<()> {
        self.move_before(self.batch.positions.len());
        Ok(())
    }

    fn seek(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        self.at = self.batch.rank(key, tag, false);
        Ok(())
    }

    fn seek_for_prev(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        self.move_before(self.batch.rank(key, tag, true));
        Ok(())
    }

    fn next(&mut self) -> Result<()> {
        self.at = self.batch.positions.len().min(self.at + 1);
        Ok(())
    }

    fn prev(&mut self) -> Result<()> {
        if self.valid() {
            self.move_before(self.at);
        }
        Ok(())
    }

    fn key(&self) -> &[u8] {
        self.current().key
    }

    fn tag(&self) -> Tag {
        self.batch.tag(self.at, self.current().kind)
    }

    fn value(&self) -> &[u8] {
        self.current().value
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsm::data::internal_iterator::testing::{VecIterator, steps, walk};
    use proptest::prelude::*;

    fn batch_of(operations: &[(Vec<u8>, bool)]) -> WriteBatch {
        let mut batch = WriteBatch::new();
        for (number, (key, put)) in operations.iter().enumerate() {
            match put {
                true => batch.put(key, vec![7; 1 + number]),
                false => batch.delete(key),
            }
        }
        batch
    }

    proptest! {
        #[test]
        fn matches_a_sorted_vec(
            operations in prop::collection::vec((prop::collection::vec(0u8..3, 0..12), any::<bool>()), 1..40),
            steps in steps(),
        ) {
            let sorted = Arc::new(SortedBatch::new(batch_of(&operations)).unwrap_or_else(|_| panic!("batch was rejected")));
            sorted.number(SeqNum(0));
            let entries = operations.iter().enumerate();
            let mut model: Vec<_> = entries
                .map(|(number, (key, put))| {
                    let kind = if *put { ValueKind::Put } else { ValueKind::Delete };
                    let value = if *put { vec![7; 1 + number] } else { Vec::new() };
                    (key.clone(), Tag::new(SeqNum(1 + number as u64), kind), value)
                })
                .collect();
            model.sort_by(|a, b| compare((&a.0, a.1), (&b.0, b.1)));
            for (key, tag, _) in &model {
                for seq in [tag.seq().0 - 1, tag.seq().0, 1000] {
                    let newest = model.iter().find(|entry| entry.0 == *key && entry.1.seq().0 <= seq);
                    let newest = newest.map(|(_, tag, value)| (*tag, &value[..]));
                    prop_assert_eq!(sorted.get(key, SeqNum(seq)), newest);
                }
            }
            prop_assert_eq!(sorted.get(b"absent", SeqNum::MAX), None);
            walk(&mut sorted.iter(), &mut VecIterator::new(model), &steps);
        }
    }

    #[test]
    fn batches_with_range_deletes_are_rejected() {
        let mut batch = batch_of(&[(b"a".to_vec(), true)]);
        batch.delete_range("a".."b");
        assert_eq!(SortedBatch::new(batch).err().expect("the batch is returned").len(), 2);
    }
}

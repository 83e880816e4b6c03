//! [`TxnSkipHints`]: [skip ranges](crate::lsm::versions::skip_ranges) for iterators in a transaction with buffered writes.
//!
//! A skip range has no live keys, so scans can seek past it. A transaction's iterator sees different keys from other
//! readers, so it records private ranges for the transaction's later iterators. A buffered write splits the range that
//! contains its key. The iterator only shares ranges with the keyspace in the gaps between the keys that the
//! transaction wrote.
//!
//! **Invariant:** a skip range exchanged with the keyspace contains no key that the transaction has written.
//! **Checked by** `merged_view_matches_a_map` and `transactions_with_open_iterators`.

use super::write_view::WriteView;
use crate::base::key::SeqNum;
use crate::lsm::data::ranges::ends_after;
use crate::lsm::data::ttl::ReadPoint;
use crate::lsm::versions::skip_ranges::{KeySpan, SkipHints};
use std::ops::Bound;
use std::sync::Arc;

/// Combines a transaction's private skip ranges with those of its keyspace.
pub(super) struct TxnSkipHints {
    pub(super) writes: WriteView,
    /// True if the transaction has range deletes, which may hide keys that other readers can see.
    pub(super) has_ranges: bool,
    pub(super) shared: Option<Arc<dyn SkipHints>>,
    /// The private skip ranges, which use the transaction's write count as their sequence number.
    pub(super) own: Arc<dyn SkipHints>,
    /// The transaction's write count when the iterator was created.
    pub(super) changes: SeqNum,
}

impl TxnSkipHints {
    /// Returns the first key in `low..high` that the transaction has written.
    fn first_key(&self, low: &[u8], high: &[u8]) -> Option<&[u8]> {
        self.writes.key_from(Bound::Included(low)).filter(|key| ends_after(high, key))
    }

    /// Returns the successor of the last key in `low..high` that the transaction has written, or `low` if there is
    /// none. An empty `high` means no upper bound.
    fn after_last_key(&self, low: Vec<u8>, high: &[u8]) -> Vec<u8> {
        let to = if high.is_empty() { Bound::Unbounded } else { Bound::Excluded(high) };
        self.writes.key_up_to(to).filter(|key| **key >= *low).map_or(low, |key| [key, b"\0"].concat())
    }
}

impl SkipHints for TxnSkipHints {
    fn around(&self, key: &[u8], at: ReadPoint, visible_seq: SeqNum) -> Option<KeySpan> {
        self.own.around(key, ReadPoint { seq: self.changes, ..at }, self.changes).or_else(|| {
            let (low, high) = self.shared.as_ref()?.around(key, at, visible_seq)?;
            let high = match self.first_key(key, &high) {
                Some(own) if own == key => return None,
                Some(own) => own.to_vec(),
                None => high,
            };
            Some((self.after_last_key(low, &high), high))
        })
    }

    fn record_empty(&self, span: KeySpan, at: ReadPoint, visible_seq: SeqNum) {
        let (low, high) = span.clone();
        self.own.record_empty(span, ReadPoint { seq: self.changes, ..at }, self.changes);
        if self.has_ranges {
            return;
        }
        let Some(shared) = &self.shared else { return };

        // Share only the gaps at both ends, which is where later scans will start.
        if let Some(own) = self.first_key(&low, &high).filter(|own| **own > *low) {
            shared.record_empty((low.clone(), own.to_vec()), at, visible_seq);
        }
        shared.record_empty((self.after_last_key(low, &high), high), at, visible_seq);
    }
}

//! [`ExpirySchedule`]: when the watched keys expire, as far as one reader has followed their changes.

use super::buffer::CapturedOperation;
use crate::base::key::ValueKind;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// Times are on the TTL clock.
#[derive(Default)]
pub(super) struct ExpirySchedule {
    by_key: BTreeMap<Arc<[u8]>, u64>,
    by_time: BTreeSet<(u64, Arc<[u8]>)>,
}

impl ExpirySchedule {
    #[inline]
    pub(super) fn next_time(&self) -> Option<u64> {
        self.by_time.first().map(|(time, _)| *time)
    }

    /// Removes the key that expires next, which must exist.
    pub(super) fn pop(&mut self) -> (u64, Arc<[u8]>) {
        let (time, key) = self.by_time.pop_first().expect("a key is due");
        self.by_key.remove(&key);
        (time, key)
    }

    pub(super) fn insert(&mut self, key: &[u8], time: u64) {
        let key = self.remove(key).unwrap_or_else(|| key.into());
        self.by_key.insert(Arc::clone(&key), time);
        self.by_time.insert((time, key));
    }

    /// An operand that is merged into a value expires with it, so it changes nothing.
    #[inline]
    pub(super) fn follow(&mut self, operation: &CapturedOperation<'_>) {
        let CapturedOperation { kind, key, value, expiry, .. } = *operation;
        match kind {
            ValueKind::PutTtl => self.insert(key, expiry),
            _ if self.by_key.is_empty() => {}
            ValueKind::Put | ValueKind::Delete => _ = self.remove(key),
            ValueKind::RangeDelete => self.remove_range(key, value),
            _ => {}
        }
    }

    fn remove(&mut self, key: &[u8]) -> Option<Arc<[u8]>> {
        let (key, time) = self.by_key.remove_entry(key)?;
        self.by_time.remove(&(time, Arc::clone(&key)));
        Some(key)
    }

    /// `end` is empty if the range has none.
    fn remove_range(&mut self, start: &[u8], end: &[u8]) {
        let from_start = self.by_key.range::<[u8], _>((Bound::Included(start), Bound::Unbounded)).map(|(key, _)| key);
        for key in Vec::from_iter(from_start.take_while(|key| end.is_empty() || key[..] < *end).cloned()) {
            self.remove(&key);
        }
    }
}

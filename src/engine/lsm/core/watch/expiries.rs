//! [`ExpirySchedule`]: when the watched keys expire, as far as one reader has followed their changes.

use super::buffer::CapturedOperation;
use crate::base::key::ValueKind;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// How long, in microseconds, a merge that began before an expiry can still be on its way to the reader.
const MERGE_DELAY_MAX: u64 = 60_000_000;

/// Times are on the TTL clock.
#[derive(Default)]
pub(super) struct ExpirySchedule {
    pending: KeyTimes,
    /// Recent expiries that the reader has been told of.
    delivered: KeyTimes,
}

impl ExpirySchedule {
    #[inline]
    pub(super) fn next_time(&self) -> Option<u64> {
        self.pending.first_time()
    }

    /// Removes the key that expires next, which must exist.
    pub(super) fn pop(&mut self) -> (u64, Arc<[u8]>) {
        let (time, key) = self.pending.pop();
        while self.delivered.first_time().is_some_and(|first| first < time.saturating_sub(MERGE_DELAY_MAX)) {
            self.delivered.pop();
        }
        self.delivered.insert(Arc::clone(&key), time);
        (time, key)
    }

    pub(super) fn insert(&mut self, key: &[u8], time: u64) {
        self.pending.insert(key.into(), time);
    }

    #[inline]
    pub(super) fn follow(&mut self, operation: &CapturedOperation<'_>) {
        let CapturedOperation { kind, key, value, time, expiry, .. } = *operation;
        match kind {
            ValueKind::PutTtl => {
                self.delivered.remove(key);
                self.insert(key, expiry);
            }
            _ if self.pending.by_key.is_empty() && self.delivered.by_key.is_empty() => {}
            ValueKind::Put | ValueKind::Delete => {
                self.pending.remove(key);
                self.delivered.remove(key);
            }
            ValueKind::RangeDelete => {
                self.pending.remove_range(key, value);
                self.delivered.remove_range(key, value);
            }
            // An operand expires with the value below it. If that expiry has overtaken it, it is delivered again.
            _ => {
                if let Some(expiry) = self.delivered.remove(key).filter(|expiry| time < *expiry) {
                    self.insert(key, expiry);
                }
            }
        }
    }
}

/// One time for each key.
#[derive(Default)]
struct KeyTimes {
    by_key: BTreeMap<Arc<[u8]>, u64>,
    by_time: BTreeSet<(u64, Arc<[u8]>)>,
}

impl KeyTimes {
    fn first_time(&self) -> Option<u64> {
        self.by_time.first().map(|(time, _)| *time)
    }

    fn pop(&mut self) -> (u64, Arc<[u8]>) {
        let (time, key) = self.by_time.pop_first().expect("a key is due");
        self.by_key.remove(&key);
        (time, key)
    }

    fn insert(&mut self, key: Arc<[u8]>, time: u64) {
        self.remove(&key);
        self.by_key.insert(Arc::clone(&key), time);
        self.by_time.insert((time, key));
    }

    fn remove(&mut self, key: &[u8]) -> Option<u64> {
        let (key, time) = self.by_key.remove_entry(key)?;
        self.by_time.remove(&(time, key));
        Some(time)
    }

    /// `end` is empty if the range has none.
    fn remove_range(&mut self, start: &[u8], end: &[u8]) {
        let from_start = self.by_key.range::<[u8], _>((Bound::Included(start), Bound::Unbounded)).map(|(key, _)| key);
        for key in Vec::from_iter(from_start.take_while(|key| end.is_empty() || key[..] < *end).cloned()) {
            self.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expiry_that_has_overtaken_a_merge_is_repeated() {
        let after = |operations: &[(ValueKind, u64)]| {
            let mut schedule = ExpirySchedule::default();
            schedule.insert(b"key", 100);
            schedule.pop();
            for &(kind, time) in operations {
                schedule.follow(&CapturedOperation { kind, key: b"key", value: b"", time, expiry: 0, wall_expiry: 0 });
            }
            schedule.next_time()
        };
        assert_eq!(after(&[(ValueKind::Merge, 99)]), Some(100));
        assert_eq!(after(&[(ValueKind::Merge, 100)]), None);
        assert_eq!(after(&[(ValueKind::Put, 98), (ValueKind::Merge, 99)]), None);
    }
}

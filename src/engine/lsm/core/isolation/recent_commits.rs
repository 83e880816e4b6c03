//! [`RecentCommits`] holds recently written keys, so that the leader can validate a transaction without searching
//! memtables and tables.
//!
//! The commit leader only maintains it while some transaction is between its two validation passes ([`Checking`]), so
//! other workloads pay nothing for it.
//!
//! - It holds every operation after some sequence number, in order, and records that number. A transaction with an
//!   older snapshot searches the data instead.

use crate::base::key::{SeqNum, ValueKind};
use crate::lsm::config::knobs;
use crate::lsm::data::batch::format::Operation;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

/// Approximate memory overhead per operation, excluding its key.
const OPERATION_BYTES: usize = 64;

/// A committed operation.
struct CommittedWrite {
    seq: SeqNum,
    keyspace: u32,
    key: Vec<u8>,
    /// The end key, if this is a range delete.
    end: Option<Vec<u8>>,
}

impl CommittedWrite {
    fn touched(&self) -> WrittenKeys<'_> {
        WrittenKeys { keyspace: self.keyspace, key: &self.key, end: self.end.as_deref() }
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.end.as_ref().map_or(0, Vec::len) + OPERATION_BYTES
    }
}

/// The keys that an operation writes: one key, or a range up to but not including `end`. An empty `end` means no upper
/// bound.
#[derive(Clone, Copy, Debug)]
pub(in crate::lsm) struct WrittenKeys<'a> {
    pub(in crate::lsm) keyspace: u32,
    pub(in crate::lsm) key: &'a [u8],
    pub(in crate::lsm) end: Option<&'a [u8]>,
}

impl<'a> WrittenKeys<'a> {
    pub(in crate::lsm) fn by(operation: &Operation<'a>) -> WrittenKeys<'a> {
        let end = (operation.kind == ValueKind::RangeDelete).then_some(operation.value);
        WrittenKeys { keyspace: operation.keyspace, key: operation.key, end }
    }
}

/// A bounded history of recently committed operations.
pub(in crate::lsm) struct RecentCommits {
    /// All operations after this sequence number are present.
    after: SeqNum,
    operations: VecDeque<CommittedWrite>,
    bytes: usize,
    bytes_max: usize,
}

impl RecentCommits {
    /// Creates an empty list that begins after `last`, with a memory limit of about `bytes_max` bytes.
    pub(in crate::lsm) fn new(last: SeqNum, bytes_max: u64) -> RecentCommits {
        RecentCommits { after: last, operations: VecDeque::new(), bytes: 0, bytes_max: bytes_max as usize }
    }

    /// Clears the history. `last` must be the latest sequence number.
    #[inline]
    pub(in crate::lsm) fn forget(&mut self, last: SeqNum) {
        self.after = last;
        if self.bytes > 0 {
            self.operations.clear();
            self.bytes = 0;
        }
    }

    /// Appends `operations`, numbered from `before + 1`. There must be no gap in the history.
    pub(in crate::lsm) fn note<'a>(&mut self, before: SeqNum, operations: impl Iterator<Item = Operation<'a>>) {
        let newest = self.operations.back().map_or(self.after, |newest| newest.seq);
        assert_eq!(newest, before, "operations are recorded in order and without gaps");
        let mut seq = before;
        for operation in operations {
            seq.0 += 1;
            let WrittenKeys { keyspace, key, end } = WrittenKeys::by(&operation);
            let written = CommittedWrite { seq, keyspace, key: key.to_vec(), end: end.map(<[u8]>::to_vec) };
            self.bytes += written.bytes();
            self.operations.push_back(written);
            while knobs::RECENT_BYTES_MAX.record(self.bytes > self.bytes_max) {
                let Some(oldest) = self.operations.pop_front() else { break };
                self.bytes -= oldest.bytes();
                self.after = oldest.seq;
            }
        }
    }

    /// Returns the keys written after `seq`, or `None` if the history does not go back that far.
    pub(in crate::lsm) fn since(&self, seq: SeqNum) -> Option<impl Iterator<Item = WrittenKeys<'_>>> {
        if seq < self.after {
            return None;
        }
        let from = self.operations.partition_point(|written| written.seq <= seq);
        Some(self.operations.range(from..).map(CommittedWrite::touched))
    }
}

/// Counts a transaction as validating, from before its first check until its commit becomes visible or fails.
pub(in crate::lsm) struct Checking<'a>(&'a AtomicU64);

impl<'a> Checking<'a> {
    pub(in crate::lsm) fn begin(count: &'a AtomicU64) -> Checking<'a> {
        count.fetch_add(1, Ordering::AcqRel);
        Checking(count)
    }
}

impl Drop for Checking<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(recent: &mut RecentCommits, before: u64, keys: &[&[u8]]) {
        let operation = |key| Operation { keyspace: 3, kind: ValueKind::Delete, key, value: &[] };
        recent.note(SeqNum(before), keys.iter().map(|key| operation(*key)));
    }

    fn since(recent: &RecentCommits, seq: u64) -> Option<Vec<Vec<u8>>> {
        recent.since(SeqNum(seq)).map(|written| written.map(|written| written.key.to_vec()).collect())
    }

    #[test]
    fn reports_how_far_back_the_history_reaches() {
        let mut recent = RecentCommits::new(SeqNum(10), knobs::RECENT_BYTES_MAX.get());
        assert_eq!((since(&recent, 9), since(&recent, 10)), (None, Some(vec![])));
        note(&mut recent, 10, &[b"a", b"b"]);
        note(&mut recent, 12, &[b"c"]);
        assert_eq!(since(&recent, 9), None);
        assert_eq!(since(&recent, 11), Some(vec![b"b".to_vec(), b"c".to_vec()]));
        assert_eq!(since(&recent, 13), Some(vec![]));
        recent.forget(SeqNum(20));
        assert_eq!((since(&recent, 13), since(&recent, 20)), (None, Some(vec![])));
        note(&mut recent, 20, &[b"d"]);
        assert_eq!(since(&recent, 20), Some(vec![b"d".to_vec()]));
    }

    #[test]
    fn the_oldest_commits_are_evicted() {
        let mut recent = RecentCommits::new(SeqNum(0), knobs::RECENT_BYTES_MAX.get());
        let long = vec![7; 1000];
        for before in 0..1000 {
            note(&mut recent, before, &[&long]);
        }
        assert!(recent.bytes as u64 <= knobs::RECENT_BYTES_MAX.get() && since(&recent, 100).is_none());
        assert_eq!(since(&recent, 990).unwrap().len(), 10);
    }
}

//! Transaction calls and results, supplementing the commits and snapshots in [`History`].
//!
//! Client fibers record this history. Reads of a transaction's own writes are checked immediately and discarded, so a
//! [`Txn`] holds only reads of other writes.

use super::history::{Commit, Ending, History, Sight, Time};
use crate::check::value::{KeyId, Stamp, StepId};
use std::collections::{BTreeMap, BTreeSet};

/// How a transaction ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnEnd {
    /// The transaction was rolled back or never finished, so nothing may depend on its reads.
    Undone,
    /// The transaction committed without writing.
    Read {
        /// When the commit returned.
        at: Time,
        /// The sequence number at which it read.
        seq: u64,
    },
    /// The transaction called commit. Holds the index into [`History::commits`].
    Commit(usize),
}

/// One attempt at a transaction.
#[derive(Clone, Debug)]
pub struct Txn {
    /// The step that ran the transaction.
    pub step: StepId,
    /// When the transaction began.
    pub begun: Time,
    /// The reads, excluding any that saw the transaction's own writes.
    pub reads: Vec<Sight>,
    /// The outcome.
    pub end: TxnEnd,
}

/// An event that appears atomic to others: a transaction, a batch, or a reader.
#[derive(Clone, Debug)]
pub struct Node<'a> {
    /// The step, for error messages.
    pub step: StepId,
    /// When the operation started.
    pub called: Time,
    /// When the operation returned, or `None` if it was never acknowledged.
    pub returned: Option<Time>,
    /// The reads, excluding any that saw the node's own writes.
    pub reads: &'a [Sight],
    /// The writes, at most one per key.
    pub writes: &'a [(KeyId, Option<Stamp>)],
}

impl<'a> Node<'a> {
    pub(super) fn of_commit(commit: &'a Commit, txn: Option<&'a Txn>) -> Node<'a> {
        Node {
            step: commit.step,
            called: txn.map_or(commit.called, |txn| txn.begun),
            returned: commit.acknowledged(),
            reads: txn.map_or(&[], |txn| &txn.reads),
            writes: &commit.writes,
        }
    }

    pub(super) fn name(&self) -> String {
        format!("step {}", self.step)
    }
}

/// Commits and their transactions.
pub(super) struct Commits<'a> {
    pub(super) history: &'a History,
    txn_by_commit: BTreeMap<usize, &'a Txn>,
}

impl<'a> Commits<'a> {
    pub(super) fn new(history: &'a History, txns: &'a [Txn]) -> Commits<'a> {
        let txn_by_commit = txns.iter().filter_map(|txn| match txn.end {
            TxnEnd::Commit(commit) => Some((commit, txn)),
            _ => None,
        });
        Commits { history, txn_by_commit: txn_by_commit.collect() }
    }

    /// Returns the node for the commit at index `commit`.
    pub(super) fn node(&self, commit: usize) -> Node<'a> {
        Node::of_commit(&self.history.commits[commit], self.txn_by_commit.get(&commit).copied())
    }

    /// Returns the indexes of the commits whose outcome satisfies `ending`.
    pub(super) fn ended(&self, ending: impl Fn(Ending) -> bool) -> Vec<usize> {
        let commits = self.history.commits.iter().enumerate();
        commits.filter(|(_, commit)| ending(commit.ending)).map(|(at, _)| at).collect()
    }

    /// Returns the unacknowledged commits that `reads` observed, directly or transitively.
    pub(super) fn seen(&self, reads: impl Iterator<Item = &'a Sight>) -> BTreeSet<usize> {
        let unknown = self.ended(|ending| ending == Ending::Unknown);
        let mut writer: BTreeMap<(KeyId, Stamp), usize> = BTreeMap::new();
        for at in unknown {
            let writes = self.history.commits[at].writes.iter();
            writer.extend(writes.filter_map(|(key, stamp)| stamp.map(|stamp| ((*key, stamp), at))));
        }

        let mut seen = BTreeSet::new();
        let mut sights: Vec<&Sight> = reads.collect();
        while let Some(sight) = sights.pop() {
            for found in &sight.found {
                if let Some(at) = writer.get(found)
                    && seen.insert(*at)
                {
                    sights.extend(self.node(*at).reads);
                }
            }
        }
        seen
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::history::Promise;
    use super::*;

    /// Builds a transaction history for a test.
    #[derive(Default)]
    pub(in super::super) struct Scenario {
        pub(in super::super) history: History,
        pub(in super::super) txns: Vec<Txn>,
        next: u64,
    }

    pub(in super::super) fn stamp(step: StepId) -> Stamp {
        Stamp::put(step, 20)
    }

    /// Returns a point read that saw the value from `step`, or no value if `step` is 0.
    pub(in super::super) fn saw(key: KeyId, step: StepId) -> Sight {
        range(key, key + 1, &[(key, step)])
    }

    pub(in super::super) fn range(start: KeyId, end: KeyId, found: &[(KeyId, StepId)]) -> Sight {
        let found = found.iter().filter(|(_, step)| *step > 0).map(|(key, step)| (*key, stamp(*step)));
        Sight { start, end, found: found.collect() }
    }

    impl Scenario {
        /// Two concurrent transactions, steps 1 and 2. Each reads once, and then puts one key.
        pub(in super::super) fn concurrent(first: (Sight, KeyId), second: (Sight, KeyId)) -> Scenario {
            let mut scenario = Scenario::default();
            let a = scenario.begin(1, vec![first.0]);
            let b = scenario.begin(2, vec![second.0]);
            scenario.commit(a, &[(first.1, true)]);
            scenario.commit(b, &[(second.1, true)]);
            scenario
        }

        /// Begins a transaction.
        pub(in super::super) fn begin(&mut self, step: StepId, reads: Vec<Sight>) -> usize {
            let begun = self.history.tick();
            self.txns.push(Txn { step, begun, reads, end: TxnEnd::Undone });
            self.txns.len() - 1
        }

        /// Commits `txn`. Each write is a put if its flag is `true`, and a delete otherwise.
        pub(in super::super) fn commit(&mut self, txn: usize, writes: &[(KeyId, bool)]) {
            self.next += writes.len() as u64;
            let last = self.next;
            let operations = writes.len() as u64;
            let commit = self.called(txn, writes);
            let at = self.history.tick();
            let first = last + 1 - operations;
            self.history.commits[commit].ending = Ending::Acknowledged { at, first, last };
        }

        /// Records an unacknowledged commit, which consumes sequence numbers if `takes_numbers` is set.
        pub(in super::super) fn unanswered(&mut self, txn: usize, writes: &[(KeyId, bool)], takes_numbers: bool) {
            self.next += if takes_numbers { writes.len() as u64 } else { 0 };
            self.called(txn, writes);
        }

        fn called(&mut self, txn: usize, writes: &[(KeyId, bool)]) -> usize {
            let step = self.txns[txn].step;
            let called = self.history.tick();
            let operations = writes.len() as u64;
            let writes = writes.iter().map(|(key, put)| (*key, put.then(|| stamp(step)))).collect();
            let promise = Promise::None;
            let ending = Ending::Unknown;
            self.history.commits.push(Commit { step, writes, operations, promise, called, ending });
            self.txns[txn].end = TxnEnd::Commit(self.history.commits.len() - 1);
            self.history.commits.len() - 1
        }

        /// Commits `txn` as a read-only transaction at `seq`.
        pub(in super::super) fn read_only(&mut self, txn: usize, seq: u64) {
            let at = self.history.tick();
            self.txns[txn].end = TxnEnd::Read { at, seq };
        }

        /// Begins a transaction and commits it immediately.
        pub(in super::super) fn autocommit(&mut self, step: StepId, reads: Vec<Sight>, writes: &[(KeyId, bool)]) {
            let txn = self.begin(step, reads);
            self.commit(txn, writes);
        }
    }
}

//! Serializability checker that replays transactions in commit order and compares their reads.
//!
//! A commit has a sequence number, so the serial order is known. The checker runs transactions and batches on a model,
//! one after another by their numbers. Each must see exactly what it saw when it ran concurrently: present keys, absent
//! keys, and every entry of every range, so phantoms are found. A transaction without a write reads at the number that
//! it was given.
//!
//! **Invariant.** Every committed transaction read the same values as if it had run alone at its position in that
//! order. A commit without an acknowledgement (the process died, or the disk failed) took effect completely or not at all. If a
//! reader saw it, it is placed where its numbers fit.
//!
//! **Tripped by** `txn_validation_skipped`, `txn_ranges_unchecked`, `txn_misses_unrecorded`,
//! `txn_range_end_unrecorded`, `txn_group_unchecked`, `txn_tables_unchecked`.

use super::Thoroughness;
use super::history::{Commit, Ending, History, Sight};
use super::txn_history::{Commits, Node, Txn, TxnEnd};
use crate::check::value::{KeyId, Stamp};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// Maximum number of placements to try for unanswered commits. Beyond that, their keys are not checked.
pub(crate) const ARRANGEMENTS_MAX: u32 = 2_000;

/// Checks `txns`, whose commits are in `history`.
///
/// # Errors
/// A transaction read a value that the serial order does not explain.
pub fn check(history: &History, txns: &[Txn]) -> Result<(), String> {
    check_within(history, txns, ARRANGEMENTS_MAX).map(drop)
}

/// Like [`check`], but tries at most `tries_max` placements, and reports whether that was enough.
pub(crate) fn check_within(history: &History, txns: &[Txn], tries_max: u32) -> Result<Thoroughness, String> {
    let commits = Commits::new(history, txns);
    let mut schedule = Vec::new();
    let mut free = FreeSeqs { next: history.base_seq + 1, gaps: Vec::new() };
    let mut answered = commits.ended(|ending| matches!(ending, Ending::Acknowledged { .. }));
    answered.sort_by_key(|at| history.commits[*at].seqs());
    for at in answered {
        let Some((first, last)) = history.commits[at].seqs() else { continue };
        free.take(first, last);
        schedule.push(Item { seq: last, is_read_only: false, node: commits.node(at) });
    }

    for txn in txns {
        if let TxnEnd::Read { at, seq } = txn.end {
            let returned = Some(at);
            let reads = txn.reads.as_slice();
            let writes = [].as_slice();
            let node = Node { step: txn.step, called: txn.begun, returned, reads, writes };
            schedule.push(Item { seq, is_read_only: true, node });
        }
    }

    let reads =
        schedule.iter().flat_map(|item| item.node.reads).chain(history.views.iter().flat_map(|view| &view.sights));
    let seen = commits.seen(reads);
    let unknown = commits.ended(|ending| ending == Ending::Unknown);
    let unknown: Vec<(usize, bool)> = unknown.into_iter().map(|at| (at, seen.contains(&at))).collect();
    let mut search =
        Search { commits: &commits, schedule, tries_left: tries_max, ignored: BTreeSet::new(), first_mismatch: None };
    if search.place(&unknown, &free) {
        return Ok(Thoroughness::Complete);
    }
    if search.tries_left == 0 {
        // No placement affects the keys that only acknowledged commits wrote.
        search.ignored = unknown.iter().flat_map(|(at, _)| &history.commits[*at].writes).map(|(key, _)| *key).collect();
        search.first_mismatch = None;
        if search.replay_matches() {
            return Ok(Thoroughness::Partial);
        }
    }
    Err(search.first_mismatch.unwrap_or_else(|| "an observed commit fits nowhere in the commit order".into()))
}

/// A transaction, batch or reader with its position in the order.
#[derive(Clone)]
struct Item<'a> {
    seq: u64,
    /// A read-only item is ordered after the commit with the same `seq`.
    is_read_only: bool,
    node: Node<'a>,
}

/// The sequence numbers that are not assigned to any acknowledged commit.
#[derive(Clone)]
struct FreeSeqs {
    /// One past the highest assigned number.
    next: u64,
    /// The first and last number of each gap.
    gaps: Vec<(u64, u64)>,
}

impl FreeSeqs {
    /// Marks `first..=last` as assigned. Ranges must be passed in ascending order.
    fn take(&mut self, first: u64, last: u64) {
        if first > self.next {
            self.gaps.push((self.next, first - 1));
        }
        self.next = self.next.max(last + 1);
    }

    /// Lists the ways to allocate `count` consecutive numbers, as `(last allocated number, remaining free numbers)`.
    fn placements(&self, count: u64) -> Vec<(u64, FreeSeqs)> {
        let mut placements = Vec::new();
        for (at, (first, last)) in self.gaps.iter().enumerate() {
            if last + 1 - first >= count {
                let mut free = self.clone();
                free.gaps[at].0 += count;
                placements.push((first + count - 1, free));
            }
        }
        let end = self.next + count - 1;
        placements.push((end, FreeSeqs { next: end + 1, gaps: self.gaps.clone() }));
        placements
    }
}

struct Search<'a> {
    commits: &'a Commits<'a>,
    schedule: Vec<Item<'a>>,
    tries_left: u32,
    /// Keys whose reads are not compared.
    ignored: BTreeSet<KeyId>,
    /// The first mismatch found, for the error message.
    first_mismatch: Option<String>,
}

impl Search<'_> {
    /// Inserts every observed commit in `unknown` into the schedule, along with any subset of the rest. Returns whether
    /// some arrangement explains every read.
    ///
    /// Commits in the same gap are ordered as they are placed, so each of them is tried as the first.
    fn place(&mut self, unknown: &[(usize, bool)], free: &FreeSeqs) -> bool {
        if !unknown.iter().any(|(_, seen)| *seen) && self.replay_matches() {
            return true;
        }
        for index in 0..unknown.len() {
            let mut rest = unknown.to_vec();
            let (at, _) = rest.remove(index);
            let node = self.commits.node(at);
            let counts = seq_counts(&self.commits.history.commits[at]);
            for (seq, free) in counts.flat_map(|count| free.placements(count)) {
                if self.tries_left == 0 {
                    return false;
                }
                self.schedule.push(Item { seq, is_read_only: false, node: node.clone() });
                let found = self.place(&rest, &free);
                self.schedule.pop();
                if found {
                    return true;
                }
            }
        }
        false
    }

    fn replay_matches(&mut self) -> bool {
        self.tries_left = self.tries_left.saturating_sub(1);
        let mut order: Vec<&Item<'_>> = self.schedule.iter().collect();
        order.sort_by_key(|item| (item.seq, item.is_read_only));
        let mut content = self.commits.history.base.clone();
        for item in order {
            for sight in item.node.reads {
                if let Err(message) = check_read(&content, item, sight, &self.ignored) {
                    self.first_mismatch.get_or_insert(message);
                    return false;
                }
            }
            for (key, stamp) in item.node.writes {
                match stamp {
                    Some(stamp) => content.insert(*key, *stamp),
                    None => content.remove(key),
                };
            }
        }
        true
    }
}

/// Returns how many sequence numbers a commit may have taken. A closure that `transact` ran is recorded as one operation,
/// because it may combine its writes, but each of its keys can have a number of its own.
fn seq_counts(commit: &Commit) -> RangeInclusive<u64> {
    let puts_values = commit.writes.iter().any(|(_, stamp)| stamp.is_some());
    let count_max = if commit.operations == 1 && puts_values { commit.writes.len() as u64 } else { commit.operations };
    commit.operations..=count_max
}

fn check_read(
    content: &BTreeMap<KeyId, Stamp>,
    item: &Item<'_>,
    sight: &Sight,
    ignored: &BTreeSet<KeyId>,
) -> Result<(), String> {
    let expected = content.range(sight.start..sight.end.max(sight.start)).map(|(key, stamp)| (*key, *stamp));
    let is_compared = |(key, _): &(KeyId, Stamp)| !ignored.contains(key);
    let expected = expected.filter(is_compared);
    let found = sight.found.iter().copied().filter(is_compared);
    if expected.clone().eq(found.clone()) {
        return Ok(());
    }

    let expected: BTreeMap<KeyId, Stamp> = expected.collect();
    let found: BTreeMap<KeyId, Stamp> = found.collect();
    let keys = (sight.start..sight.end).find(|key| expected.get(key) != found.get(key));
    let key = keys.unwrap_or(sight.start);
    let show = |values: &BTreeMap<KeyId, Stamp>| match values.get(&key) {
        Some(stamp) => format!("the value of step {}", stamp.step),
        None => "nothing".into(),
    };
    Err(format!(
        "{} committed at sequence {} and saw {} for key {key}; in a serial replay it sees {}",
        item.node.name(),
        item.seq,
        show(&found),
        show(&expected)
    ))
}

#[cfg(test)]
mod tests {
    use super::super::txn_history::tests::{Scenario, range, saw};

    fn check(scenario: &Scenario) -> Result<(), String> {
        super::check(&scenario.history, &scenario.txns)
    }

    #[test]
    fn sequential_transactions_are_serializable() {
        let mut scenario = Scenario::default();
        scenario.autocommit(1, vec![saw(1, 0)], &[(1, true), (2, true)]);
        scenario.autocommit(2, vec![saw(1, 1), range(0, 9, &[(1, 1), (2, 1)])], &[(1, false)]);
        let reader = scenario.begin(3, vec![range(0, 9, &[(2, 1)])]);
        scenario.read_only(reader, 3);
        assert_eq!(check(&scenario), Ok(()));
    }

    #[test]
    fn a_lost_update_fails() {
        let scenario = Scenario::concurrent((saw(1, 0), 1), (saw(1, 0), 1));
        assert!(check(&scenario).unwrap_err().contains("step 2"));
    }

    #[test]
    fn write_skew_fails() {
        let scenario = Scenario::concurrent((saw(2, 0), 1), (saw(1, 0), 2));
        assert!(check(&scenario).is_err());
    }

    #[test]
    fn a_phantom_fails() {
        let mut scenario = Scenario::default();
        let counter = scenario.begin(1, vec![range(0, 9, &[])]);
        scenario.autocommit(2, vec![], &[(5, true)]);
        scenario.commit(counter, &[(20, true)]);
        assert!(check(&scenario).unwrap_err().contains("key 5"));
    }

    #[test]
    fn a_reader_at_the_wrong_moment_fails() {
        let mut scenario = Scenario::default();
        scenario.autocommit(1, vec![], &[(1, true)]);
        scenario.autocommit(2, vec![], &[(2, true)]);
        let reader = scenario.begin(3, vec![range(0, 9, &[(2, 2)])]);
        scenario.read_only(reader, 2);
        assert!(check(&scenario).is_err());
    }

    #[test]
    fn a_stale_read_is_found_beyond_the_search_limit() {
        for (seen_step, expected) in [(1, Some(super::Thoroughness::Partial)), (0, None)] {
            let mut scenario = Scenario::default();
            scenario.autocommit(1, vec![], &[(1, true)]);
            let lost = scenario.begin(2, vec![]);
            scenario.unanswered(lost, &[(2, true)], true);
            scenario.autocommit(3, vec![saw(1, seen_step), saw(2, 2)], &[(3, true)]);
            assert_eq!(super::check_within(&scenario.history, &scenario.txns, 0).ok(), expected);
        }
    }

    #[test]
    fn unacked_commit_is_atomic() {
        for (first, second, legal) in [(1, 1, true), (0, 0, true), (1, 0, false)] {
            let mut scenario = Scenario::default();
            let lost = scenario.begin(1, vec![]);
            scenario.unanswered(lost, &[(1, true), (2, true)], true);
            scenario.autocommit(2, vec![saw(1, first), saw(2, second)], &[(3, true)]);
            assert_eq!(check(&scenario).is_ok(), legal, "{first} {second}");
        }
    }

    #[test]
    fn unobserved_unacked_commit_may_explain_missing_key() {
        let scenario = |takes_numbers| {
            let mut scenario = Scenario::default();
            scenario.autocommit(1, vec![], &[(1, true)]);
            let lost = scenario.begin(2, vec![]);
            scenario.unanswered(lost, &[(1, false)], takes_numbers);
            scenario.autocommit(3, vec![saw(1, 0)], &[(3, true)]);
            scenario
        };
        assert_eq!(check(&scenario(true)), Ok(()));
        // Without a gap in the sequence numbers, the commit cannot have happened.
        assert!(check(&scenario(false)).is_err());
    }
}

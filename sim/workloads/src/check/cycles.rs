//! Serializability checker that looks for dependency cycles, without relying on sequence numbers.
//!
//! Values are unique, so a read identifies the write that it saw. Transactions, batches and readers are nodes of a
//! graph; an edge says that one must come before the other in every serial order:
//!
//! | edge | from | to |
//! |---|---|---|
//! | time | a transaction that was acknowledged | a later call |
//! | wr | the writer of a value | its reader |
//! | rw | the reader of a value | the writer of the next value |
//! | ww | the writer of a value | the writer of the next value |
//!
//! The graph itself determines which value is the next one. Suppose `r` read a value of `w`, and `v` wrote the same
//! key. If there is a path from `w` to `v`, then `r` comes before `v`. If there is a path from `v` to `r`, then `v`
//! comes before `w`. This is repeated until no edge is new.
//!
//! **Invariant.** The graph is acyclic, and every value read was written by some commit. A read of an absent key counts
//! only if exactly one node could have left it absent.
//!
//! **Tripped by** `txn_validation_skipped`, `txn_ranges_unchecked`, `txn_misses_unrecorded`, `txn_group_unchecked`.
//!
//! Source: Adya, "Weak Consistency" (1999); Kingsbury and Alvaro, "Elle" (2020); Tan et al., "Cobra" (2020).

use super::history::{Ending, History, Sight};
use super::txn_history::{Commits, Node, Txn, TxnEnd};
use crate::check::value::{KeyId, Stamp};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The node that represents the initial database contents.
const BASE: usize = 0;

/// Checks that `txns` and the commits and views in `history` are serializable.
///
/// # Errors
/// No serial order explains the reads.
pub fn check(history: &History, txns: &[Txn]) -> Result<(), String> {
    let commits = Commits::new(history, txns);
    let mut nodes = vec![Node { step: 0, called: 0, returned: Some(0), reads: &[], writes: &[] }];
    for view in history.views.iter().filter(|view| !view.sights.is_empty()) {
        let called = view.called;
        // A transaction can be ahead of the reads that follow it.
        let returned = (!view.is_tentative).then_some(view.opened);
        nodes.push(Node { step: view.step, called, returned, reads: &view.sights, writes: &[] });
    }

    for txn in txns {
        if let TxnEnd::Read { at, .. } = txn.end {
            nodes.push(Node { step: txn.step, called: txn.begun, returned: Some(at), reads: &txn.reads, writes: &[] });
        }
    }

    let answered = commits.ended(|ending| matches!(ending, Ending::Acknowledged { .. }));
    nodes.extend(answered.into_iter().map(|at| commits.node(at)));
    let seen = commits.seen(nodes.iter().flat_map(|node| node.reads));
    nodes.extend(seen.iter().map(|at| commits.node(*at)));
    let mut hidden_deletes = BTreeSet::new();
    for at in commits.ended(|ending| ending == Ending::Unknown) {
        if !seen.contains(&at) {
            let deletes = history.commits[at].writes.iter().filter(|(_, stamp)| stamp.is_none());
            hidden_deletes.extend(deletes.map(|(key, _)| *key));
        }
    }

    let keys = keys(history, &nodes, &hidden_deletes)?;
    let mut graph = Graph::new(&nodes);
    graph.add_real_time_edges(&nodes);
    graph.add_data_edges(&keys);
    graph.check(&nodes)
}

/// The nodes that wrote or read one key.
#[derive(Default)]
struct KeyAccesses {
    writers: Vec<usize>,
    /// A `(writer, reader)` pair for each read.
    reads: Vec<(usize, usize)>,
}

/// Groups writes and reads by key.
fn keys(
    history: &History,
    nodes: &[Node<'_>],
    hidden: &BTreeSet<KeyId>,
) -> Result<BTreeMap<KeyId, KeyAccesses>, String> {
    let mut keys: BTreeMap<KeyId, KeyAccesses> = BTreeMap::new();
    let mut writer: BTreeMap<(KeyId, Stamp), usize> =
        history.base.iter().map(|entry| ((*entry.0, *entry.1), BASE)).collect();
    let mut absent: BTreeMap<KeyId, Vec<usize>> = BTreeMap::new();
    for (at, node) in nodes.iter().enumerate() {
        for (key, stamp) in node.writes {
            keys.entry(*key).or_default().writers.push(at);
            match stamp {
                Some(stamp) => {
                    writer.insert((*key, *stamp), at);
                }
                None => absent.entry(*key).or_default().push(at),
            }
        }
    }

    let absence_source = |key: KeyId| {
        let deleted = absent.get(&key).into_iter().flatten().copied();
        let mut all = deleted.chain((!history.base.contains_key(&key)).then_some(BASE));
        let one = all.next();
        (one, all.next().is_some() || hidden.contains(&key))
    };

    for (at, node) in nodes.iter().enumerate() {
        for (key, stamp) in node.reads.iter().flat_map(each_key) {
            let violation = |seen: &str, why| format!("{} saw {seen} for key {key}, but {why}", node.name());
            let from = match stamp {
                Some(stamp) => *writer.get(&(key, stamp)).ok_or_else(|| {
                    violation(&format!("the value of step {}", stamp.step), "no commit wrote that value")
                })?,
                None => match absence_source(key) {
                    (from, false) => from.ok_or_else(|| violation("nothing", "the key was never deleted"))?,
                    (_, true) => continue,
                },
            };
            if from != at {
                keys.entry(key).or_default().reads.push((from, at));
            }
        }
    }
    Ok(keys)
}

/// Returns every key that a read covered, with the value it saw.
fn each_key(sight: &Sight) -> impl Iterator<Item = (KeyId, Option<Stamp>)> {
    let mut found = sight.found.iter().peekable();
    (sight.start..sight.end).map(move |key| {
        let hit = found.next_if(|(at, _)| *at == key);
        (key, hit.map(|(_, stamp)| *stamp))
    })
}

/// The dependency that an edge represents. Variants are in display order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Dependency {
    Wr(KeyId),
    Rw(KeyId),
    Ww(KeyId),
    Time,
}

struct Graph {
    edges: Vec<BTreeMap<usize, Dependency>>,
    /// For each node, a bitmap of the nodes that are reachable from it.
    reach: Vec<Vec<u64>>,
}

impl Graph {
    fn new(nodes: &[Node<'_>]) -> Graph {
        let reach = vec![vec![0; nodes.len().div_ceil(64)]; nodes.len()];
        Graph { edges: vec![BTreeMap::new(); nodes.len()], reach }
    }

    /// Adds an edge and returns whether it is new.
    fn add(&mut self, from: usize, to: usize, dependency: Dependency) -> bool {
        let is_new = from != to && !self.edges[from].contains_key(&to);
        if is_new {
            self.edges[from].insert(to, dependency);
        }
        is_new
    }

    fn add_real_time_edges(&mut self, nodes: &[Node<'_>]) {
        for (from, earlier) in nodes.iter().enumerate() {
            for (to, later) in nodes.iter().enumerate() {
                if earlier.returned.is_some_and(|returned| returned < later.called) {
                    self.add(from, to, Dependency::Time);
                }
            }
        }
    }

    /// Adds the edges implied by reads and writes, iterating to a fixed point.
    fn add_data_edges(&mut self, keys: &BTreeMap<KeyId, KeyAccesses>) {
        for (key, accesses) in keys {
            for (writer, reader) in &accesses.reads {
                self.add(*writer, *reader, Dependency::Wr(*key));
            }
        }

        let mut changed = true;
        while changed && self.compute_reachability() {
            changed = false;
            for (key, accesses) in keys {
                for (writer, reader) in &accesses.reads {
                    for other in accesses.writers.iter().filter(|other| **other != *writer && **other != *reader) {
                        if self.reaches(*writer, *other) {
                            changed |= self.add(*reader, *other, Dependency::Rw(*key));
                        }
                        if self.reaches(*other, *reader) {
                            changed |= self.add(*other, *writer, Dependency::Ww(*key));
                        }
                    }
                }
            }
        }
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        self.reach[from][to / 64] >> (to % 64) & 1 == 1
    }

    /// Computes the transitive closure. Returns `false` if the graph has a cycle.
    fn compute_reachability(&mut self) -> bool {
        let Some(order) = self.order() else { return false };
        for from in order.into_iter().rev() {
            let mut reach = vec![0; self.reach[from].len()];
            for to in self.edges[from].keys() {
                reach[to / 64] |= 1 << (to % 64);
                for (word, successor_word) in reach.iter_mut().zip(&self.reach[*to]) {
                    *word |= successor_word;
                }
            }
            self.reach[from] = reach;
        }
        true
    }

    /// Returns a topological order of the nodes, if there is one.
    fn order(&self) -> Option<Vec<usize>> {
        let mut in_degree = vec![0_usize; self.edges.len()];
        for to in self.edges.iter().flat_map(BTreeMap::keys) {
            in_degree[*to] += 1;
        }

        let mut order: Vec<usize> = (0..in_degree.len()).filter(|at| in_degree[*at] == 0).collect();
        let mut done = 0;
        while let Some(from) = order.get(done).copied() {
            done += 1;
            for to in self.edges[from].keys() {
                in_degree[*to] -= 1;
                if in_degree[*to] == 0 {
                    order.push(*to);
                }
            }
        }
        (order.len() == self.edges.len()).then_some(order)
    }

    fn check(&self, nodes: &[Node<'_>]) -> Result<(), String> {
        if self.order().is_some() {
            return Ok(());
        }
        let shortest =
            (0..nodes.len()).filter_map(|from| self.shortest_cycle(from)).min_by_key(Vec::len).unwrap_or_default();
        let hops = shortest.iter().map(|(from, why)| {
            let relation = match why {
                Dependency::Wr(key) => format!("whose value of key {key} was read by"),
                Dependency::Rw(key) => format!("which read key {key} before it was written by"),
                Dependency::Ww(key) => format!("whose value of key {key} was replaced by"),
                Dependency::Time => "which finished before".into(),
            };
            format!("{}, {relation} ", nodes[*from].name())
        });
        let last = shortest.first().map_or(String::new(), |(from, _)| nodes[*from].name());
        Err(format!("no serial order: {}{last}", hops.collect::<String>()))
    }

    /// Returns the shortest cycle through a node.
    fn shortest_cycle(&self, from: usize) -> Option<Vec<(usize, Dependency)>> {
        let mut parents: BTreeMap<usize, usize> = BTreeMap::new();
        let mut next = VecDeque::from([from]);
        while let Some(at) = next.pop_front() {
            for to in self.edges[at].keys() {
                if *to == from {
                    let mut cycle = vec![(at, self.edges[at][to])];
                    let mut at = at;
                    while at != from {
                        let parent = parents[&at];
                        cycle.push((parent, self.edges[parent][&at]));
                        at = parent;
                    }
                    cycle.reverse();
                    return Some(cycle);
                }

                if !parents.contains_key(to) {
                    parents.insert(*to, at);
                    next.push_back(*to);
                }
            }
        }
        None
    }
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
        scenario.autocommit(2, vec![saw(1, 1), range(0, 9, &[(1, 1), (2, 1)])], &[(1, true)]);
        let reader = scenario.begin(3, vec![range(0, 9, &[(1, 2), (2, 1)])]);
        scenario.read_only(reader, 0);
        assert_eq!(check(&scenario), Ok(()));
    }

    #[test]
    fn a_lost_update_is_a_cycle() {
        let scenario = Scenario::concurrent((saw(1, 0), 1), (saw(1, 0), 1));
        assert!(check(&scenario).is_err());
    }

    #[test]
    fn write_skew_is_a_cycle() {
        let scenario = Scenario::concurrent((saw(2, 0), 1), (saw(1, 0), 2));
        let message = check(&scenario).unwrap_err();
        assert!(message.contains("step 1") && message.contains("step 2"), "{message}");
    }

    #[test]
    fn two_phantoms_are_a_cycle() {
        let scenario = Scenario::concurrent((range(0, 9, &[]), 15), (range(10, 19, &[]), 5));
        assert!(check(&scenario).is_err());
    }

    #[test]
    fn a_long_fork_is_a_cycle() {
        let mut scenario = Scenario::default();
        let readers = (scenario.begin(3, vec![saw(1, 1), saw(2, 0)]), scenario.begin(4, vec![saw(1, 0), saw(2, 2)]));
        scenario.autocommit(1, vec![], &[(1, true)]);
        scenario.autocommit(2, vec![], &[(2, true)]);
        scenario.read_only(readers.0, 1);
        scenario.read_only(readers.1, 1);
        assert!(check(&scenario).is_err());
    }

    #[test]
    fn stale_read_violates_real_time_order() {
        let mut scenario = Scenario::default();
        scenario.autocommit(1, vec![], &[(1, true)]);
        scenario.autocommit(2, vec![saw(1, 0)], &[(2, true)]);
        assert!(check(&scenario).is_err());
    }

    #[test]
    fn rolled_back_writes_cannot_be_read() {
        let mut scenario = Scenario::default();
        scenario.begin(1, vec![]);
        scenario.autocommit(2, vec![saw(1, 1)], &[]);
        assert!(check(&scenario).unwrap_err().contains("no commit wrote that value"));
    }

    #[test]
    fn observed_unacked_commit_joins_graph() {
        let mut scenario = Scenario::default();
        let lost = scenario.begin(1, vec![]);
        scenario.unanswered(lost, &[(1, true), (2, true)], true);
        scenario.autocommit(2, vec![saw(1, 1), saw(2, 1)], &[]);
        assert_eq!(check(&scenario), Ok(()));
        scenario.autocommit(3, vec![saw(1, 0)], &[]);
        assert!(check(&scenario).is_err());
    }
}

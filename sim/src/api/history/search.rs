//! The search for a linearization, which applications' histories and AiDb's own workloads share.
//!
//! It places one possible operation after another, and backtracks when none fits. It does not visit a state twice. It
//! also skips a state that it reached before using fewer unanswered operations, because the earlier visit had more of
//! them left to choose from.
//!
//! Source: Wing, Gong: Testing and Verifying Concurrent Objects (1993); Lowe: Testing for Linearizability (2017).

use super::Model;
use aidb_engine::base::hash::Map;

/// How many of the last changes a conflict lists.
const CHANGES_MAX: usize = 3;

/// An operation of a history. The times only have to be ordered like the events.
pub struct Entry<'a, M: Model> {
    pub op: &'a M::Op,
    pub called: u64,
    /// When the reply arrived, and its contents. Without one, the operation takes effect at any later time, or never.
    pub reply: Option<(u64, &'a M::Reply)>,
}

impl<M: Model> Entry<'_, M> {
    /// The key by which a history must be sorted, which puts the unanswered operations last.
    pub fn order(&self) -> (u64, u64) {
        (self.returned(), self.called)
    }

    fn returned(&self) -> u64 {
        self.reply.map_or(u64::MAX, |(returned, _)| returned)
    }
}

pub enum Verdict<M> {
    Linearizable,
    Conflict(Conflict<M>),
    /// The search reached its limit.
    Unknown,
}

/// The end of the longest order that fits the model. Operations are given by their index in the history.
pub struct Conflict<M> {
    /// The model's state at that point.
    pub state: M,
    /// The last operations that changed the state, in order.
    pub(crate) changes: Vec<usize>,
    /// The answered operations that are not part of the order, by the time of their replies.
    pub remaining: Vec<usize>,
}

/// A set of operations, by their index in the history.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Set(Vec<u64>);

impl Set {
    fn has(&self, at: usize) -> bool {
        self.0[at / 64] >> (at % 64) & 1 == 1
    }

    fn first_missing(&self) -> usize {
        let word = self.0.iter().position(|word| *word != u64::MAX).expect("an operation is still pending");
        64 * word + self.0[word].trailing_ones() as usize
    }

    fn with(&self, at: usize) -> Set {
        let mut set = self.clone();
        set.0[at / 64] |= 1 << (at % 64);
        set
    }

    fn is_subset_of(&self, other: &Set) -> bool {
        self.0.iter().zip(&other.0).all(|(word, other)| word & !other == 0)
    }
}

/// A partial linearization.
#[derive(Clone)]
struct Prefix<M> {
    replies: usize,
    answered: Set,
    unanswered: Set,
    state: M,
    changes: Vec<usize>,
}

struct Search<'a, M: Model> {
    history: &'a [Entry<'a, M>],
    /// The number of answered operations, which come first.
    replies: usize,
    /// For each answered operation, the earliest call among it and the answered ones after it.
    earliest_calls: Vec<u64>,
    may_apply: &'a dyn Fn(usize) -> bool,
}

/// Searches for an order of `history`, which must be sorted by [`Entry::order`], in at most `states_max` steps.
///
/// An unanswered operation is left out unless `may_apply` accepts its index.
pub fn linearize<M: Model>(
    initial: &M,
    history: &[Entry<'_, M>],
    may_apply: &dyn Fn(usize) -> bool,
    states_max: usize,
) -> Verdict<M> {
    assert!(history.is_sorted_by_key(Entry::order), "the history is not sorted");
    let replies = history.partition_point(|entry| entry.reply.is_some());
    let mut earliest_calls = Vec::from_iter(history[..replies].iter().map(|entry| entry.called));
    for at in (1..replies).rev() {
        earliest_calls[at - 1] = earliest_calls[at - 1].min(earliest_calls[at]);
    }
    let search = Search { history, replies, earliest_calls, may_apply };
    let empty = Set(vec![0; history.len().div_ceil(64)]);
    let mut best =
        Prefix { replies: 0, answered: empty.clone(), unanswered: empty, state: initial.clone(), changes: Vec::new() };

    // For each set of answered operations and state: the sets of unanswered operations that led to it.
    let mut visited: Map<(Set, M), Vec<Set>> = Map::default();
    let mut stack = vec![best.clone()];
    let mut states = 0;
    while let Some(current) = stack.pop() {
        if current.replies == search.replies {
            return Verdict::Linearizable;
        }
        if states > states_max {
            return Verdict::Unknown;
        }

        states += 1;
        for next in search.successors(&current) {
            let ways = visited.entry((next.answered.clone(), next.state.clone())).or_default();
            if !ways.iter().any(|way| way.is_subset_of(&next.unanswered)) {
                ways.push(next.unanswered.clone());
                stack.push(next);
            }
        }
        if current.replies > best.replies {
            best = current;
        }
    }

    let remaining = (0..search.replies).filter(|at| !best.answered.has(*at)).collect();
    Verdict::Conflict(Conflict { state: best.state, changes: best.changes, remaining })
}

impl<M: Model> Search<'_, M> {
    /// Returns the ways to extend `prefix` by one operation, with the most likely one last.
    fn successors(&self, prefix: &Prefix<M>) -> Vec<Prefix<M>> {
        // The operation that was answered first must precede every operation that was called after that answer.
        let first = prefix.answered.first_missing();
        let until = self.history[first].returned();
        let end = self.earliest_calls.partition_point(|called| *called <= until);

        let mut all = Vec::new();
        for at in (first..end).chain(self.replies..self.history.len()).rev() {
            let entry = &self.history[at];
            if entry.called > until || prefix.answered.has(at) || prefix.unanswered.has(at) {
                continue;
            }

            let mut state = prefix.state.clone();
            let reply = state.apply(entry.op);
            match entry.reply {
                Some((_, reported)) if *reported != reply => {}
                // A read that matches the current state can always be linearized next.
                Some(_) if M::is_read_only(entry.op) => return vec![self.extend(prefix, at, state)],
                None if state == prefix.state || !(self.may_apply)(at) || self.has_unused_duplicate(at, prefix) => {}
                Some(_) | None => all.push(self.extend(prefix, at, state)),
            }
        }
        all
    }

    fn extend(&self, prefix: &Prefix<M>, at: usize, state: M) -> Prefix<M> {
        let mut changes = prefix.changes.clone();
        if state != prefix.state {
            changes.push(at);
            changes.drain(..changes.len().saturating_sub(CHANGES_MAX));
        }

        let Prefix { replies, answered, unanswered, .. } = prefix;
        if at < self.replies {
            Prefix { replies: replies + 1, answered: answered.with(at), unanswered: unanswered.clone(), state, changes }
        } else {
            Prefix { replies: *replies, answered: answered.clone(), unanswered: unanswered.with(at), state, changes }
        }
    }

    /// Returns whether an identical, earlier unanswered operation is still unused. That one is tried first.
    fn has_unused_duplicate(&self, at: usize, prefix: &Prefix<M>) -> bool {
        let is_duplicate =
            |earlier: usize| self.history[earlier].op == self.history[at].op && !prefix.unanswered.has(earlier);
        (self.replies..at).any(is_duplicate)
    }
}

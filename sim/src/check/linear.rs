//! Linearizability checker for the `cluster` profile: clients must see what looks like a single server executing one
//! operation at a time.
//!
//! **Invariant.** For each key, there is a total order in which every operation takes effect between its call and its
//! response and returns the result that the order implies. An operation with no response may take effect at any time
//! after its call, or never.
//!
//! The search places one possible operation after another, and backtracks when none fits. It does not visit a state
//! twice. It also skips a state that it reached before using fewer unanswered operations, because the earlier visit had
//! more of them left to choose from.
//!
//! **Limits:** after [`STATES_MAX`] states the checker gives no verdict.
//!
//! **Tripped by** `raft_reply_before_commit`, `raft_read_without_proof`, `raft_pending_survives_lead`,
//! `raft_unknown_repeated`.
//!
//! Source: Wing, Gong: Testing and Verifying Concurrent Objects (1993); Lowe: Testing for Linearizability (2017).

use super::evidence::Time;
use aidb::base::hash::Map;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The maximum number of states that a search visits.
pub const STATES_MAX: usize = 50_000;

/// A command on one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// GET.
    Get,
    /// SET to a number.
    Set(u32),
    /// INCR.
    Incr,
    /// APPEND of a comma and a number.
    Append(u32),
    /// DEL.
    Del,
}

impl Call {
    /// Returns the command name and arguments.
    pub fn words(self, key: &str) -> Vec<String> {
        match self {
            Call::Get => vec!["get".into(), key.into()],
            Call::Set(number) => vec!["set".into(), key.into(), number.to_string()],
            Call::Incr => vec!["incr".into(), key.into()],
            Call::Append(number) => vec!["append".into(), key.into(), format!(",{number}")],
            Call::Del => vec!["del".into(), key.into()],
        }
    }

    /// Applies the command to `value` and returns the RESP-encoded reply.
    fn execute(self, value: &mut Option<String>) -> String {
        match self {
            Call::Get => value.as_ref().map_or("$-1\r\n".into(), |value| format!("${}\r\n{value}\r\n", value.len())),
            Call::Set(number) => {
                *value = Some(number.to_string());
                "+OK\r\n".into()
            }
            Call::Incr => match value.as_deref().unwrap_or("0").parse::<i64>() {
                Ok(number) => {
                    *value = Some((number + 1).to_string());
                    format!(":{}\r\n", number + 1)
                }
                Err(_) => "-ERR value is not an integer or out of range\r\n".into(),
            },
            Call::Append(number) => {
                let value = value.get_or_insert_default();
                value.push_str(&format!(",{number}"));
                format!(":{}\r\n", value.len())
            }
            Call::Del => format!(":{}\r\n", u8::from(value.take().is_some())),
        }
    }
}

/// A batch of commands on one key that a client sent together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The step that sent the commands.
    pub step: u32,
    /// The commands.
    pub calls: Vec<Call>,
    /// When the commands were sent.
    pub called: Time,
    /// When the replies arrived, and their contents.
    pub answer: Option<(Time, String)>,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reply = self.answer.as_ref().map_or("no answer", |(_, reply)| reply);
        write!(f, "step {}: {:?}, returned {reply:?}", self.step, self.calls)
    }
}

/// A set of operations, by their index in the history.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Set(Vec<u64>);

impl Set {
    fn has(&self, at: usize) -> bool {
        self.0[at / 64] >> (at % 64) & 1 == 1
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

struct Search<'h> {
    history: &'h [Operation],
    answered: usize,
    /// The unanswered operations that may have taken effect.
    candidates: Set,
    /// For each visited state (the answered operations and the value): the unanswered operations that led to it.
    visited: Map<(Set, Option<String>), Vec<Set>>,
    states: usize,
    /// The longest linearization so far: its number of answered operations, those operations, and the resulting value.
    best: (usize, Set, Option<String>),
}

/// A partial linearization: `(answered count, answered operations, unanswered operations, current value)`.
type SearchState = (usize, Set, Set, Option<String>);

/// Checks the operations on one key, which is initially absent.
///
/// # Errors
/// The history is not linearizable. The message describes the longest partial linearization.
pub fn check(history: &[Operation]) -> Result<(), String> {
    verdict(history).map(drop)
}

/// Like [`check`], but returns `Ok(false)` if the search reached its limit.
pub(crate) fn verdict(history: &[Operation]) -> Result<bool, String> {
    let mut history: Vec<Operation> = history.to_vec();
    let returned = |operation: &Operation| operation.answer.as_ref().map_or(Time::MAX, |(returned, _)| *returned);
    history.sort_by_key(|operation| (returned(operation), operation.called));
    let answered = history.iter().filter(|operation| operation.answer.is_some()).count();
    let empty = Set(vec![0; history.len().div_ceil(64)]);
    let all_unanswered = (answered..history.len()).fold(empty.clone(), |set, at| set.with(at));

    // First leave out the unanswered writes that no reply observed. They may never have happened, and the search is
    // much faster without them.
    let was_read = |at: &usize| history[*at].numbers().all(|number| is_read(&history[..answered], number));
    let read = (answered..history.len()).filter(was_read).fold(empty.clone(), |set, at| set.with(at));
    let mut failure = String::new();
    for candidates in [read, all_unanswered] {
        let best = (0, empty.clone(), None);
        let visited = Map::default();
        let mut search = Search { history: &history, answered, candidates, visited, states: 0, best };
        if search.run(&empty) {
            return Ok(search.best.0 == answered);
        }
        let (count, done, value) = &search.best;
        let next = (0..answered).filter(|at| !done.has(*at)).take(3).map(|at| history[at].to_string());
        let next = next.collect::<Vec<_>>().join("; ");
        failure =
            format!("only {count} of {answered} replies can be linearized, leaving {value:?}; next operations: {next}");
    }
    Err(failure)
}

fn is_read(answered: &[Operation], number: u32) -> bool {
    let number = number.to_string();
    answered.iter().filter_map(|operation| operation.answer.as_ref()).any(|(_, reply)| reply.contains(&number))
}

impl Operation {
    /// Lists the numbers that the operation writes.
    fn numbers(&self) -> impl Iterator<Item = u32> + '_ {
        self.calls.iter().filter_map(|call| match call {
            Call::Set(number) | Call::Append(number) => Some(*number),
            _ => None,
        })
    }
}

impl Search<'_> {
    /// Returns true if an order was found, or the search reached its limit.
    fn run(&mut self, empty: &Set) -> bool {
        let mut stack: Vec<SearchState> = vec![(0, empty.clone(), empty.clone(), None)];
        while let Some(current) = stack.pop() {
            if current.0 > self.best.0 {
                self.best = (current.0, current.1.clone(), current.3.clone());
            }
            if current.0 == self.answered || self.states > STATES_MAX {
                return true;
            }

            self.states += 1;
            for next in self.next(&current) {
                let visited = self.visited.entry((next.1.clone(), next.3.clone())).or_default();
                if !visited.iter().any(|visited| visited.is_subset_of(&next.2)) {
                    visited.push(next.2.clone());
                    stack.push(next);
                }
            }
        }
        false
    }

    /// Returns the successor states, with the most likely one last.
    fn next(&self, (count, answered, unanswered, value): &SearchState) -> Vec<SearchState> {
        // The operation that was answered first must precede every operation that was called after that answer.
        let first = (0..self.answered).find(|at| !answered.has(*at)).expect("an operation is still pending");
        let until = self.history[first].answer.as_ref().map_or(Time::MAX, |(returned, _)| *returned);
        let mut all = Vec::new();
        for at in (first..self.history.len()).rev() {
            let operation = &self.history[at];
            if operation.called > until || answered.has(at) || unanswered.has(at) {
                continue;
            }

            let mut after = value.clone();
            let reply: String = operation.calls.iter().map(|call| call.execute(&mut after)).collect();
            match &operation.answer {
                Some((_, reported)) if *reported != reply => {}
                // A read that matches the current value can always be linearized next.
                Some(_) if operation.calls.iter().all(|call| *call == Call::Get) => {
                    return vec![(count + 1, answered.with(at), unanswered.clone(), after)];
                }
                Some(_) => all.push((count + 1, answered.with(at), unanswered.clone(), after)),
                None if after == *value || !self.candidates.has(at) || self.has_unused_duplicate(at, unanswered) => {}
                None => all.push((*count, answered.clone(), unanswered.with(at), after)),
            }
        }
        all
    }

    /// Returns whether an identical, earlier unanswered operation is still unused. That one is tried first.
    fn has_unused_duplicate(&self, at: usize, unanswered: &Set) -> bool {
        let is_duplicate =
            |earlier: usize| self.history[earlier].calls == self.history[at].calls && !unanswered.has(earlier);
        (self.answered..at).any(is_duplicate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks operations given as `(call time, reply time or 0 if unanswered, call, reply)`.
    fn check_operations(operations: &[(Time, Time, Call, &str)]) -> Result<(), String> {
        let operation = |(step, (called, returned, call, reply)): (u32, &(Time, Time, Call, &str))| Operation {
            step,
            calls: vec![*call],
            called: *called,
            answer: (*returned > 0).then(|| (*returned, format!("{reply}\r\n"))),
        };
        check(&(0..).zip(operations).map(operation).collect::<Vec<_>>())
    }

    #[test]
    fn read_sees_acknowledged_write() {
        let set = (1, 2, Call::Set(7), "+OK");
        check_operations(&[set, (3, 4, Call::Get, "$1\r\n7")]).unwrap();
        let stale = check_operations(&[set, (3, 4, Call::Get, "$-1")]).unwrap_err();
        assert!(stale.contains("1 of 2 replies") && stale.contains("step 1"), "{stale}");
        check_operations(&[(1, 5, Call::Set(7), "+OK"), (3, 4, Call::Get, "$-1")]).unwrap();
    }

    #[test]
    fn unanswered_operations_take_effect_at_most_once() {
        let pending = (1, 0, Call::Incr, "");
        check_operations(&[pending, (2, 3, Call::Get, "$-1"), (4, 5, Call::Get, "$1\r\n1")]).unwrap();
        check_operations(&[pending, (2, 3, Call::Incr, ":1"), (4, 5, Call::Get, "$1\r\n1")]).unwrap();
        check_operations(&[pending, (2, 3, Call::Incr, ":2")]).unwrap();
        check_operations(&[pending, (2, 3, Call::Incr, ":3")]).unwrap_err();
        check_operations(&[pending, (2, 3, Call::Get, "$1\r\n1"), (4, 5, Call::Get, "$-1")]).unwrap_err();
    }

    #[test]
    fn concurrent_operations_need_total_order() {
        let append = |number, length| (1, 9, Call::Append(number), length);
        let read = |value| (10, 11, Call::Get, value);
        check_operations(&[append(1, ":2"), append(2, ":4"), append(3, ":6"), read("$6\r\n,1,2,3")]).unwrap();
        let overlapping =
            [(1, 9, Call::Set(1), "+OK"), (2, 8, Call::Set(1), "+OK"), (3, 7, Call::Incr, ":2"), read("$1\r\n1")];
        check_operations(&overlapping).unwrap();
        check_operations(&[append(1, ":4"), append(2, ":2"), append(3, ":6"), read("$6\r\n,1,2,3")]).unwrap_err();
        let many = (3..8).map(|number| (1, 0, Call::Append(number), ""));
        check_operations(
            &many.chain([(20, 21, Call::Get, "$4\r\n,7,3"), (22, 23, Call::Incr, ":1")]).collect::<Vec<_>>(),
        )
        .unwrap_err();
    }
}

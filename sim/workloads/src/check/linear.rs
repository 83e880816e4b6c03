//! Linearizability checker for the `cluster` profile: clients must see what looks like a single server executing one
//! operation at a time.
//!
//! **Invariant.** For each key, there is a total order in which every operation takes effect between its call and its
//! response and returns the result that the order implies. An operation with no response may take effect at any time
//! after its call, or never.
//!
//! The search is the one behind applications' [histories](aidb_sim::history).
//!
//! **Limits:** after [`STATES_MAX`] states the checker gives no verdict.
//!
//! **Tripped by** `raft_reply_before_commit`, `raft_read_without_proof`, `raft_pending_survives_lead`,
//! `raft_unknown_repeated`.

use super::evidence::Time;
use aidb_sim::history::Model;
use aidb_sim::history::search::{Conflict, Entry, Verdict, linearize};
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

/// The value of one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Value(Option<String>);

impl Model for Value {
    type Op = Vec<Call>;
    type Reply = String;

    fn apply(&mut self, calls: &Vec<Call>) -> String {
        calls.iter().map(|call| call.execute(&mut self.0)).collect()
    }

    fn is_read_only(calls: &Vec<Call>) -> bool {
        calls.iter().all(|call| *call == Call::Get)
    }
}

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
    history.sort_by_key(|operation| operation.entry().order());
    let entries: Vec<Entry<'_, Value>> = history.iter().map(Operation::entry).collect();
    let answered = history.iter().filter(|operation| operation.answer.is_some()).count();

    // First leave out the unanswered writes that no reply observed. They may never have happened, and the search is
    // much faster without them.
    let was_read = |operation: &Operation| operation.numbers().all(|number| is_read(&history[..answered], number));
    let read: Vec<bool> = history[answered..].iter().map(was_read).collect();
    let mut verdict = linearize(&Value(None), &entries, &|at| read[at - answered], STATES_MAX);
    if matches!(verdict, Verdict::Conflict(_)) {
        verdict = linearize(&Value(None), &entries, &|_| true, STATES_MAX);
    }

    match verdict {
        Verdict::Linearizable => Ok(true),
        Verdict::Unknown => Ok(false),
        Verdict::Conflict(Conflict { state: Value(value), remaining, .. }) => {
            let count = answered - remaining.len();
            let next = remaining.iter().take(3).map(|at| history[*at].to_string()).collect::<Vec<_>>().join("; ");
            Err(format!(
                "only {count} of {answered} replies can be linearized, leaving {value:?}; next operations: {next}"
            ))
        }
    }
}

fn is_read(answered: &[Operation], number: u32) -> bool {
    let number = number.to_string();
    answered.iter().filter_map(|operation| operation.answer.as_ref()).any(|(_, reply)| reply.contains(&number))
}

impl Operation {
    fn entry(&self) -> Entry<'_, Value> {
        let reply = self.answer.as_ref().map(|(returned, reply)| (*returned, reply));
        Entry { op: &self.calls, called: self.called, reply }
    }

    /// Lists the numbers that the operation writes.
    fn numbers(&self) -> impl Iterator<Item = u32> + '_ {
        self.calls.iter().filter_map(|call| match call {
            Call::Set(number) | Call::Append(number) => Some(*number),
            _ => None,
        })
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

//! Checks that the replies of a concurrent or crashing system fit a sequential model.
//!
//! Record each request in a [`History`] before you send it, and its reply when it arrives. A request that gets no
//! reply, because of a timeout or a crash, needs no further bookkeeping: it may take effect at any later time, or
//! never. [`History::check`] then searches for one order of all operations that respects real time and in which the
//! [`Model`] gives the same replies. Such a history is called linearizable.
//!
//! # Example
//! ```
//! use aidb::{DB, Options};
//! use aidb_sim::history::{History, Model};
//!
//! #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
//! struct Register(Option<u8>);
//!
//! #[derive(Clone, Debug, PartialEq, arbitrary::Arbitrary)]
//! enum Op {
//!     Put(u8),
//!     Get,
//! }
//!
//! impl Model for Register {
//!     type Op = Op;
//!     type Reply = Option<u8>;
//!
//!     fn apply(&mut self, op: &Op) -> Option<u8> {
//!         if let Op::Put(value) = op {
//!             self.0 = Some(*value);
//!         }
//!         self.0
//!     }
//! }
//!
//! fn execute(db: &DB, history: &History<Register>, op: &Op) -> aidb::Result<()> {
//!     let call = history.call(op.clone());
//!     call.reply(match op {
//!         Op::Put(value) => db.put("key", [*value]).map(|()| Some(*value))?,
//!         Op::Get => db.get("key")?.map(|value| value[0]),
//!     });
//!     Ok(())
//! }
//!
//! aidb_sim::test(0..10).input::<Vec<Op>>().run(
//!     |_, ops, history: &History<Register>| {
//!         let db = DB::open("/db", Options::default())?;
//!         for op in &ops[history.calls()..] {
//!             execute(&db, history, op)?;
//!         }
//!         db.close()
//!     },
//!     |_, _, history| {
//!         let db = DB::open("/db", Options::default())?;
//!         execute(&db, history, &Op::Get)?;
//!         history.check(&Register::default()).unwrap();
//!         db.close()
//!     },
//! );
//! ```
#![expect(clippy::disallowed_types, reason = "tasks cannot take a simulated lock, and this one is never contended")]

#[doc(hidden)]
pub mod search;
#[cfg(test)]
mod tests;

use crate::Simulated;
use crate::runtime::world;
use aidb_env::Env;
use search::{Conflict, Entry, Verdict};
use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The number of states that a search may visit, beyond one for each operation.
const STATES_MAX: usize = 50_000;
/// How many replies that do not fit, and how many operations without a reply, a report lists.
const LISTED_MAX: usize = 5;

/// The prefix of the marks below.
pub(crate) const POINT_PREFIX: &str = "history: ";
const CALLED: &str = "history: called";
const CHECKED: &str = "history: checked";
const CHECKED_REPLY: &str = "history: checked a reply";

/// A sequential specification. Its value is the state of the system.
pub trait Model: Clone + Debug + Eq + Hash {
    /// A request.
    type Op: Debug + PartialEq;
    /// What a client sees as the result of a request.
    type Reply: Debug + PartialEq;

    /// Executes `op`, and returns its reply.
    fn apply(&mut self, op: &Self::Op) -> Self::Reply;

    /// Returns the part of the state that `op` touches, such as its key. The default is a single part.
    ///
    /// Each part is checked on its own, starting from the initial state, which is much faster. Operations on different
    /// parts must not affect each other's replies.
    fn partition(_op: &Self::Op) -> u64 {
        0
    }

    /// Returns true if `op` changes nothing in any state, which speeds up the search. The default is false.
    fn is_read_only(_op: &Self::Op) -> bool {
        false
    }
}

/// The calls and replies of one run. Clones share the same history, so each client can have one.
///
/// Keep it where it survives crashes: in the state of a blocking test, or in the setup closure of a service test.
pub struct History<M: Model>(Arc<Mutex<Log<M>>>);

struct Log<M: Model> {
    records: Vec<Record<M>>,
    /// Counts calls and replies.
    clock: u64,
}

struct Record<M: Model> {
    op: M::Op,
    called: u64,
    reply: Option<(u64, M::Reply)>,
    is_rejected: bool,
}

/// An operation in progress. If it is dropped, the operation's outcome stays unknown.
#[must_use = "an operation without a reply hardly constrains the history"]
pub struct PendingCall<M: Model> {
    history: History<M>,
    number: usize,
}

/// The reason why a history did not pass. `Display` and `Debug` both show the report.
pub struct HistoryError {
    report: String,
    is_inconclusive: bool,
}

impl<M: Model> History<M> {
    /// Creates an empty history.
    pub fn new() -> History<M> {
        History(Arc::new(Mutex::new(Log { records: Vec::new(), clock: 0 })))
    }

    /// Records that `op` is about to be sent. Record each retry too, unless the system executes a request only once.
    pub fn call(&self, op: M::Op) -> PendingCall<M> {
        let mut log = self.lock();
        let number = log.records.len();
        tell(&|| format!("call {number}: {op:?}"));
        reach(CALLED);
        log.clock += 1;
        let called = log.clock;
        log.records.push(Record { op, called, reply: None, is_rejected: false });
        PendingCall { history: self.clone(), number }
    }

    /// Returns the number of calls so far, which tells a restarted program where to continue.
    pub fn calls(&self) -> usize {
        self.lock().records.len()
    }

    /// Checks that the history is linearizable, if the system starts in the state `initial`.
    ///
    /// Only replies can expose a lost write, so read the whole state through the history first. A
    /// [test](crate::test) that uses a history fails unless at least one of its runs checks one that has a reply.
    ///
    /// # Errors
    /// Fails if no order of the operations fits the model, and shows the few that cannot be ordered. Also fails, as
    /// [inconclusive](HistoryError::is_inconclusive), if the search gives up after 50,000 states.
    pub fn check(&self, initial: &M) -> Result<(), HistoryError> {
        let log = self.lock();
        reach(CHECKED);
        if log.records.iter().any(|record| record.reply.is_some()) {
            reach(CHECKED_REPLY);
        }

        let mut parts: BTreeMap<u64, Vec<(usize, Entry<'_, M>)>> = BTreeMap::new();
        for (number, Record { op, called, reply, is_rejected }) in log.records.iter().enumerate() {
            if !is_rejected {
                let reply = reply.as_ref().map(|(returned, reply)| (*returned, reply));
                parts.entry(M::partition(op)).or_default().push((number, Entry { op, called: *called, reply }));
            }
        }

        // A conflict in any part is more useful than an unfinished search in an earlier one.
        let mut result = Ok(());
        for mut part in parts.into_values() {
            part.sort_by_key(|(_, entry)| entry.order());
            let (numbers, entries): (Vec<usize>, Vec<Entry<'_, M>>) = part.into_iter().unzip();
            match search::linearize(initial, &entries, &|_| true, STATES_MAX + entries.len()) {
                Verdict::Linearizable => {}
                Verdict::Conflict(conflict) => {
                    return Err(HistoryError {
                        report: describe(&conflict, &entries, &numbers),
                        is_inconclusive: false,
                    });
                }
                Verdict::Unknown => result = Err(HistoryError::inconclusive(entries.len())),
            }
        }
        result
    }

    fn lock(&self) -> MutexGuard<'_, Log<M>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<M: Model> PendingCall<M> {
    /// Records that the reply has just arrived.
    pub fn reply(self, reply: M::Reply) {
        tell(&|| format!("call {} returns {reply:?}", self.number));
        let mut log = self.history.lock();
        log.clock += 1;
        log.records[self.number].reply = Some((log.clock, reply));
    }

    /// Records that the operation has certainly had no effect and never will, as when the connection was refused.
    ///
    /// Most errors do not prove that, and neither does a timeout. Drop the call in those cases.
    pub fn rejected(self) {
        tell(&|| format!("call {} is rejected", self.number));
        self.history.lock().records[self.number].is_rejected = true;
    }
}

/// Records how the running test has used its history. This is not an event, so it leaves the run's hash unchanged.
fn reach(name: &'static str) {
    if let Some(world) = world::current() {
        world.core.borrow_mut().coverage_points.insert(name);
    }
}

/// Describes why the histories of a test prove nothing, given the marks that its runs have `reached`.
pub(crate) fn unproven(reached: impl Fn(&str) -> bool) -> Option<&'static str> {
    if reached(CHECKED_REPLY) {
        None
    } else if reached(CHECKED) {
        Some(
            "no run checked a history with a reply in it, so every model would pass\n  Call `reply` when a request \
             succeeds, and `check` on a clone of the history that the clients use.",
        )
    } else {
        reached(CALLED).then_some("the test records calls, but never checks them\n  Call `History::check` at the end.")
    }
}

/// Adds a line to the timeline, if this is a simulation.
fn tell(text: &dyn Fn() -> String) {
    if world::current().is_some() {
        Env::current().tell(text);
    }
}

/// Lists the operations around the point where the longest valid order ends.
fn describe<M: Model>(conflict: &Conflict<M>, entries: &[Entry<'_, M>], numbers: &[usize]) -> String {
    let Conflict { state, changes, remaining } = conflict;
    let call = |at: usize| match entries[at].reply {
        Some((_, reply)) => format!("    call {}: {:?} returned {reply:?}", numbers[at], entries[at].op),
        None => format!("    call {}: {:?} got no reply", numbers[at], entries[at].op),
    };

    let mut lines = vec!["the history is not linearizable".to_owned()];
    if !changes.is_empty() {
        lines.push("  the longest order that fits ends with these changes:".to_owned());
        lines.extend(changes.iter().copied().map(call));
    }

    // Whatever was called after the first missing reply has to wait for it.
    let (until, _) = entries[remaining[0]].order();
    lines.push(format!("  in the state {state:?}, none of these can come next:"));
    for &at in remaining.iter().filter(|at| entries[**at].called < until).take(LISTED_MAX) {
        lines.push(format!("{}, but the model returns {:?}", call(at), state.clone().apply(entries[at].op)));
    }

    let is_open = |at: &usize| {
        let entry = &entries[*at];
        entry.reply.is_none() && entry.called < until && !M::is_read_only(entry.op) && !changes.contains(at)
    };
    let open: Vec<usize> = (0..entries.len()).filter(is_open).collect();
    if !open.is_empty() {
        lines.push(format!("  nor does it help if calls without a reply ({} in all) take effect:", open.len()));
        lines.extend(open[open.len().saturating_sub(LISTED_MAX)..].iter().copied().map(call));
    }
    lines.join("\n")
}

impl HistoryError {
    fn inconclusive(operations: usize) -> HistoryError {
        let report = format!(
            "the search for an order of {operations} operations gave up after {STATES_MAX} states\n  Implement \
             `Model::partition`, call `rejected` where possible, or use fewer clients."
        );
        HistoryError { report, is_inconclusive: true }
    }

    /// Returns true if the search gave up, so that the history may still be linearizable.
    pub fn is_inconclusive(&self) -> bool {
        self.is_inconclusive
    }
}

impl<M: Model> Clone for History<M> {
    fn clone(&self) -> History<M> {
        History(Arc::clone(&self.0))
    }
}

impl<M: Model> Default for History<M> {
    fn default() -> History<M> {
        History::new()
    }
}

impl fmt::Display for HistoryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.report)
    }
}

impl Debug for HistoryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.report)
    }
}

impl std::error::Error for HistoryError {}

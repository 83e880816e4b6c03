//! Steps: client operations for any profile, as plain, shrinkable data.
//!
//! Steps run in order for each client and concurrently between clients. [`Step::Reopen`] is a barrier that all clients
//! must reach before any continues. After a crash each client continues after its interrupted step, so every step runs
//! at most once and every written value is unique.
//!
//! A profile defines its operations and the ways its process can exit, and the form that its cases store implements
//! [`Work`]. This module counts steps, removes them, and splits them into *segments*, the steps between two barriers.

pub use crate::check::value::StepId;

use crate::base::chooser::Salted;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::Range;

/// A workload step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step<Op, End> {
    /// A client operation.
    Client {
        /// The step ID, which stays the same when shrinking removes other steps.
        id: StepId,
        /// The client.
        client: u8,
        /// The operation.
        op: Op,
    },
    /// Waits for all clients and then restarts the process.
    Reopen(End),
}

impl<Op: fmt::Debug, End: fmt::Debug> fmt::Display for Step<Op, End> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Client { id, client, op } => write!(f, "step {id}, client {client}: {op:?}"),
            Step::Reopen(end) => write!(f, "reopen: {end:?}"),
        }
    }
}

/// How a process ends if no fault kills it.
pub trait Ending: Copy + Default + fmt::Debug {
    /// Returns whether the system under test is closed cleanly instead of dropped.
    fn close(self) -> bool;
    /// Returns whether the machine loses power before the next start.
    fn power_loss(self) -> bool;
}

/// A workload, consisting of steps and profile-specific options.
pub trait Work: Clone + 'static {
    /// A client operation.
    type Op: Clone + fmt::Debug;
    /// How a process ends.
    type End: Ending;

    /// Returns the steps.
    fn steps(&self) -> &[Step<Self::Op, Self::End>];

    /// Returns the steps for modification.
    fn steps_mut(&mut self) -> &mut Vec<Step<Self::Op, Self::End>>;

    /// Returns shrinking candidates, each with step `at` simplified.
    fn smaller(&self, at: usize) -> Vec<Self>;

    /// Returns shrinking candidates, each with one setting simplified.
    fn plainer(&self) -> Vec<Self>;

    /// Briefly describes the system under test.
    fn subject(&self) -> String;

    /// Returns the number of clients.
    fn clients(&self) -> u8 {
        client_count(self.steps())
    }

    /// Moves the steps of client `from` to client `to`.
    fn merge_client(&mut self, from: u8, to: u8) {
        for step in self.steps_mut() {
            match step {
                Step::Client { client, .. } if *client == from => *client = to,
                _ => {}
            }
        }
    }

    /// Returns a copy with `change` applied.
    fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut workload = self.clone();
        change(&mut workload);
        workload
    }

    /// Returns a copy with `change` applied to step `at`, if that is a client operation.
    fn with_op(&self, at: usize, change: impl FnOnce(&mut Self::Op)) -> Self {
        self.with(|workload| {
            if let Step::Client { op, .. } = &mut workload.steps_mut()[at] {
                change(op);
            }
        })
    }

    /// Adds a few closes and reopens, chosen by `seed`.
    fn reopen_often(&mut self, seed: u64) {
        add_reopens(self.steps_mut(), seed);
    }
}

/// Implements the associated types and accessors of [`Work`] for a struct with a `steps` field.
macro_rules! accessors {
    ($op:ty, $end:ty) => {
        type Op = $op;
        type End = $end;

        fn steps(&self) -> &[steps::Step<$op, $end>] {
            &self.steps
        }

        fn steps_mut(&mut self) -> &mut Vec<steps::Step<$op, $end>> {
            &mut self.steps
        }
    };
}
pub(crate) use accessors;

/// Returns the number of clients, including those below the highest one that have no steps.
pub(super) fn client_count<Op, End>(steps: &[Step<Op, End>]) -> u8 {
    let clients = steps.iter().filter_map(|step| match step {
        Step::Client { client, .. } => Some(client + 1),
        Step::Reopen(_) => None,
    });
    clients.max().unwrap_or(0)
}

/// Inserts a few clean closes, at positions chosen by `seed`.
pub(super) fn add_reopens<Op, End: Ending>(steps: &mut Vec<Step<Op, End>>, seed: u64) {
    let mut random = Salted::new(seed ^ 0x7265_6f70_656e);
    for _ in 0..2 + random.below(5) {
        let at = random.below(steps.len() as u64 + 1) as usize;
        steps.insert(at, Step::Reopen(End::default()));
    }
}

/// Returns the operations of all clients, in order.
pub(crate) fn ops_mut<Op, End>(steps: &mut [Step<Op, End>]) -> impl Iterator<Item = &mut Op> {
    steps.iter_mut().filter_map(|step| if let Step::Client { op, .. } = step { Some(op) } else { None })
}

/// Generates a step for each of `ids`. One in `reopen_one_in` is a barrier generated by `end`, and `op` generates the
/// rest, each for one of `clients` clients.
pub(super) fn generate<Op, End>(
    random: &mut Salted,
    ids: Range<StepId>,
    clients: u64,
    reopen_one_in: u64,
    end: impl Fn(&mut Salted) -> End,
    mut op: impl FnMut(&mut Salted, u64) -> Op,
) -> Vec<Step<Op, End>> {
    let step = |id| {
        if random.below(reopen_one_in) == 1 {
            return Step::Reopen(end(random));
        }
        let client = random.below(clients);
        Step::Client { id, client: client as u8, op: op(random, client) }
    };
    ids.map(step).collect()
}

/// The steps between two barriers.
#[derive(Clone, Debug)]
pub struct Segment<Op, End> {
    /// Each client's steps.
    pub clients: Vec<Vec<(StepId, Op)>>,
    /// How the process exits after the segment.
    pub end: End,
}

/// Splits a workload at its barriers. There is always at least one segment, and each has an entry for every client.
pub fn segments<W: Work>(workload: &W) -> Vec<Segment<W::Op, W::End>> {
    split(workload.steps())
}

/// Like [`segments`], for a list of steps.
pub(super) fn split<Op: Clone, End: Ending>(steps: &[Step<Op, End>]) -> Vec<Segment<Op, End>> {
    let clients = usize::from(client_count(steps));
    let empty = || Segment { clients: vec![Vec::new(); clients], end: End::default() };
    let mut finished = Vec::new();
    let mut current = empty();
    for step in steps {
        match step {
            Step::Client { id, client, op } => current.clients[usize::from(*client)].push((*id, op.clone())),
            Step::Reopen(end) => {
                current.end = *end;
                finished.push(std::mem::replace(&mut current, empty()));
            }
        }
    }
    finished.push(current);
    finished
}

//! Steps: the operations of a run's clients, for any profile. They are plain data, so all of them can shrink.
//!
//! Steps run in order for each client and concurrently between clients. [`Step::Reopen`] is a barrier. After a crash each client continues
//! after its interrupted step, so every step runs at most once and every written value is unique.
//!
//! A profile defines its operations and its endings, and implements [`Work`]. The rest is here: counting, removing, splitting into
//! segments.

pub use crate::check::value::StepId;

use crate::chooser::Salted;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::Range;

/// One line of a case.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step<Op, End> {
    /// An operation of a client.
    Client {
        /// Its number, which does not change when other steps are removed.
        id: StepId,
        /// The client.
        client: u8,
        /// The operation.
        op: Op,
    },
    /// All clients stop, and the process ends and restarts.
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
    /// Returns whether it closes its subject cleanly instead of dropping it.
    fn close(self) -> bool;
    /// Returns whether the machine loses power before the next start.
    fn power_loss(self) -> bool;
}

/// A profile's workload: its own options, and steps.
pub trait Work: Clone + 'static {
    /// One operation of a client.
    type Op: Clone + fmt::Debug;
    /// How a process ends.
    type End: Ending;

    /// Returns the steps.
    fn steps(&self) -> &[Step<Self::Op, Self::End>];

    /// Returns the steps for modification.
    fn steps_mut(&mut self) -> &mut Vec<Step<Self::Op, Self::End>>;

    /// Returns variants of this workload, each with a smaller step `at`.
    fn smaller(&self, at: usize) -> Vec<Self>;

    /// Returns variants of this workload, each with one plainer setting.
    fn plainer(&self) -> Vec<Self>;

    /// Describes its subject in a few words.
    fn subject(&self) -> String;

    /// Returns the number of clients.
    fn clients(&self) -> u8 {
        let clients = self.steps().iter().filter_map(|step| match step {
            Step::Client { client, .. } => Some(client + 1),
            Step::Reopen(_) => None,
        });
        clients.max().unwrap_or(0)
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

    /// Returns a copy with a change.
    fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut workload = self.clone();
        change(&mut workload);
        workload
    }

    /// Returns a copy with a changed operation in step `at`, if it is a client's step.
    fn with_op(&self, at: usize, change: impl FnOnce(&mut Self::Op)) -> Self {
        self.with(|of| {
            if let Step::Client { op, .. } = &mut of.steps_mut()[at] {
                change(op);
            }
        })
    }

    /// Adds a few closes and reopens, chosen by `seed`.
    fn reopen_often(&mut self, seed: u64) {
        let mut random = Salted::new(seed ^ 0x7265_6f70_656e);
        let steps = self.steps_mut();
        for _ in 0..2 + random.below(5) {
            let at = random.below(steps.len() as u64 + 1) as usize;
            steps.insert(at, Step::Reopen(Self::End::default()));
        }
    }
}

/// Implements the types and accessors of [`Work`] for a workload with a field `steps` of these operations and endings.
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
pub(super) use accessors;

/// Returns the operations of all clients, in order.
pub(super) fn ops_mut<Op, End>(steps: &mut [Step<Op, End>]) -> impl Iterator<Item = &mut Op> {
    steps.iter_mut().filter_map(|step| if let Step::Client { op, .. } = step { Some(op) } else { None })
}

/// Disables some kinds of operations, and favours others.
pub(super) fn vary<T>(random: &mut Salted, table: &mut [(T, u64)]) {
    for (_, weight) in table {
        *weight *= random.pick(&[0, 4, 1, 1, 1]);
    }
}

/// Draws a step for each of `ids`. One in `reopen_one_in` is a barrier that `end` draws; `op` draws each other one, for one of `clients` clients.
pub(super) fn draw<Op, End>(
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
    /// By client.
    pub clients: Vec<Vec<(StepId, Op)>>,
    /// How it ends.
    pub end: End,
}

/// Splits a workload at its barriers. There is always at least one segment, and each has an entry for every client.
pub fn segments<W: Work>(workload: &W) -> Vec<Segment<W::Op, W::End>> {
    let clients = usize::from(workload.clients());
    let empty = || Segment { clients: vec![Vec::new(); clients], end: W::End::default() };
    let mut done = Vec::new();
    let mut current = empty();
    for step in workload.steps() {
        match step {
            Step::Client { id, client, op } => current.clients[usize::from(*client)].push((*id, op.clone())),
            Step::Reopen(end) => {
                current.end = *end;
                done.push(std::mem::replace(&mut current, empty()));
            }
        }
    }
    done.push(current);
    done
}

//! The transaction workload as a case file stores it, and the ways to shrink it.

pub use crate::profile::txn::workload::{Act, Close, Lock, Manner, Op, is_account};

use crate::check::value::{KeyId, KeyShape, Keys, VALUE_BYTES_MIN};
use crate::profile::engine::workload::{End, EngineOptions, Walk};
use crate::profile::steps::{self, Work};
use serde::{Deserialize, Serialize};

/// A workload step.
pub type Step = steps::Step<Op, End>;

/// A complete workload for this profile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The engine's options. If there is a second keyspace, it has the second half of the keys.
    pub options: EngineOptions,
    /// The key format.
    pub key_shape: KeyShape,
    /// The number of keys.
    pub keys: KeyId,
    /// The steps.
    pub steps: Vec<Step>,
}

impl Workload {
    /// Builds the keys.
    pub fn keys(&self) -> Keys {
        Keys::new(self.key_shape, self.keys)
    }

    /// Returns whether a client increments the counter.
    pub fn counts(&self) -> bool {
        super::decode(self).counts()
    }

    /// Returns the first key in the second keyspace, or the key count if there is only one keyspace.
    pub fn border(&self) -> KeyId {
        super::decode(self).border()
    }
}

impl Work for Workload {
    steps::accessors!(Op, End);

    fn smaller(&self, at: usize) -> Vec<Workload> {
        let parts = match &self.steps[at] {
            Step::Client { op: Op::Transaction { acts, .. }, .. } => acts.len(),
            Step::Client { op: Op::Write { writes, .. }, .. } if writes.len() > 1 => writes.len(),
            _ => 0,
        };
        let without = |part| {
            self.with_op(at, |op| match op {
                Op::Transaction { acts, .. } => {
                    acts.remove(part);
                }
                Op::Write { writes, .. } => {
                    writes.remove(part);
                }
                _ => {}
            })
        };
        [self.with_op(at, simplify)].into_iter().chain((0..parts).map(without)).collect()
    }

    fn plainer(&self) -> Vec<Workload> {
        let options =
            self.options.plainer().into_iter().map(|options| self.with(|workload| workload.options = options));
        options.chain([self.with(|workload| workload.key_shape = KeyShape::Short)]).collect()
    }

    fn subject(&self) -> String {
        let second = if self.border() < self.keys { " in two keyspaces" } else { "" };
        format!("{} keys{second}", self.keys)
    }
}

fn simplify(op: &mut Op) {
    match op {
        Op::Transaction { acts, tries, .. } => {
            *tries = 0;
            for act in acts {
                match act {
                    Act::Get { lock, .. } => *lock = Lock::None,
                    Act::Put { bytes, .. } => *bytes = VALUE_BYTES_MIN,
                    Act::Scan(scan) => {
                        scan.pause_us = 0;
                        scan.prefix = None;
                        scan.limit = u16::MAX;
                        scan.walk = Walk::Forward;
                    }
                    Act::Collect { back, .. } | Act::Settle { back, .. } => *back = false,
                    Act::Sleep { us } => *us = 1,
                    _ => {}
                }
            }
        }
        Op::Sleep { us } => *us = 1,
        Op::Write { writes, .. } => {
            for write in writes {
                write.bytes = write.bytes.map(|_| VALUE_BYTES_MIN);
            }
        }
        _ => {}
    }
}

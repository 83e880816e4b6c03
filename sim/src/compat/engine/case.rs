//! The engine workload as a case file stores it, and the ways to shrink it.

pub use crate::profile::engine::workload::{End, EngineOptions, Level, Op, Scan, Walk, Write};

use crate::check::value::{KeyId, KeyShape, Keys, VALUE_BYTES_MIN};
use crate::profile::steps::{self, Work};
use serde::{Deserialize, Serialize};

/// A workload step.
pub type Step = steps::Step<Op, End>;

/// A complete workload for this profile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The engine's options.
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
}

impl Work for Workload {
    steps::accessors!(Op, End);

    fn smaller(&self, at: usize) -> Vec<Workload> {
        let mut candidates =
            vec![self.with_op(at, smallest_values), self.with_op(at, simplify), self.with_op(at, put_only)];
        if let Step::Client { op: Op::Write { writes, .. }, .. } = &self.steps[at]
            && writes.len() > 1
        {
            let without = |write| {
                self.with_op(at, |op| {
                    if let Op::Write { writes, .. } = op {
                        writes.remove(write);
                    }
                })
            };
            candidates.extend((0..writes.len()).map(without));
        }
        candidates
    }

    fn plainer(&self) -> Vec<Workload> {
        let options =
            self.options.plainer().into_iter().map(|options| self.with(|workload| workload.options = options));
        let mut values = self.clone();
        for op in steps::ops_mut(&mut values.steps) {
            smallest_values(op);
        }
        [values]
            .into_iter()
            .chain(options)
            .chain([self.with(|workload| workload.key_shape = KeyShape::Short)])
            .collect()
    }

    fn subject(&self) -> String {
        format!("{} keys", self.keys)
    }
}

fn smallest_values(op: &mut Op) {
    match op {
        Op::Write { writes, .. } => {
            for write in writes {
                write.bytes = write.bytes.map(|_| VALUE_BYTES_MIN);
            }
        }
        Op::Ingest { bytes, .. } => *bytes = VALUE_BYTES_MIN,
        _ => {}
    }
}

fn put_only(op: &mut Op) {
    if let Op::Write { writes, .. } = op {
        for write in writes.iter_mut() {
            write.merge = false;
            write.ttl_us = None;
        }
    }
}

fn simplify(op: &mut Op) {
    match op {
        Op::Write { writes, .. } => {
            for write in writes.iter_mut() {
                write.until = None;
            }
        }
        Op::Scan { scan, .. } => {
            scan.pause_us = 0;
            scan.prefix = None;
            scan.limit = u16::MAX;
            if scan.walk == Walk::Inward {
                scan.walk = Walk::Forward;
            }
        }
        Op::GetMany { keys, .. } => keys.truncate(2),
        Op::Sleep { us } => *us = 1,
        Op::Ingest { key, until, .. } => *until = *key + 1,
        _ => {}
    }
}

//! The client workload as plain, shrinkable data: transactions and a few other operations.

use super::counter::Way;
use crate::check::value::{KeyId, KeyShape, Keys, VALUE_BYTES_MIN};
use crate::profile::engine::case::{End, EngineOptions, Level, Scan, Walk, Write};
use crate::profile::steps::{self, Work};
use serde::{Deserialize, Serialize};

/// Returns whether a key is an account: the sum over all accounts never changes. The other keys are plain.
pub fn is_account(key: KeyId) -> bool {
    !key.is_multiple_of(3)
}

/// The concurrency control of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Manner {
    /// It is validated when it commits.
    Optimistic,
    /// It locks the keys that it writes, and those that it reads for writing.
    Pessimistic {
        /// The timeout of a lock request, in microseconds.
        timeout_us: u32,
    },
}

/// How a key is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lock {
    /// Without a lock.
    None,
    /// Shared, if the transaction is pessimistic: others cannot change the key.
    Share,
    /// Exclusive, if the transaction is pessimistic: others can neither change nor lock the key.
    Update,
}

/// One operation within a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Act {
    /// Reads a key.
    Get {
        /// The key.
        key: KeyId,
        /// The lock.
        lock: Lock,
    },
    /// Reads a range, or a part of it.
    Scan(Scan),
    /// Sets a plain key.
    Put {
        /// The key. Accounts are ignored.
        key: KeyId,
        /// The length of the value.
        bytes: u32,
    },
    /// Deletes a plain key.
    Delete {
        /// The key. Accounts are ignored.
        key: KeyId,
        /// Whether it deletes the range that contains only this key.
        #[serde(default)]
        as_range: bool,
    },
    /// Reads two accounts and moves an amount between them. An account that is then empty is deleted.
    Move {
        /// The source.
        from: KeyId,
        /// The destination.
        to: KeyId,
        /// The amount.
        amount: u8,
    },
    /// Reads a range, deletes its accounts and adds their amounts to one account.
    Collect {
        /// The first key.
        start: KeyId,
        /// The key to stop before.
        end: KeyId,
        /// The account.
        into: KeyId,
        /// Whether the range is read backwards.
        back: bool,
        /// Whether one range delete removes the whole range, including plain keys.
        #[serde(default)]
        clear: bool,
    },
    /// Reads all keys and sets an account so that the sum is zero. If all is consistent, it keeps its amount.
    Settle {
        /// The account.
        key: KeyId,
        /// Whether the keys are read backwards.
        back: bool,
    },
    /// Sets a savepoint.
    Savepoint,
    /// Undoes the writes since a savepoint.
    RollBack {
        /// The savepoint, counted from the last one. A missing savepoint is ignored.
        to: u8,
    },
    /// Does nothing for a while.
    Sleep {
        /// In microseconds.
        us: u32,
    },
}

/// The intended end of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Close {
    /// It commits.
    Commit(Level),
    /// It is rolled back.
    RollBack,
    /// It is dropped.
    Drop,
}

/// One operation of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// A transaction.
    Transaction {
        /// The concurrency control.
        manner: Manner,
        /// Its operations.
        acts: Vec<Act>,
        /// How it ends.
        close: Close,
        /// The number of retries after a conflict.
        tries: u8,
    },
    /// Writes a batch of plain keys, outside every transaction.
    Write {
        /// The writes. Accounts are ignored.
        writes: Vec<Write>,
        /// The durability.
        level: Level,
    },
    /// Reads all keys through a snapshot and checks the bank's sum.
    Audit {
        /// Whether it reads backwards.
        back: bool,
    },
    /// Increments the counter.
    Count {
        /// How.
        way: Way,
    },
    /// Flushes the memtables.
    Flush,
    /// Compacts the whole database.
    Compact,
    /// Makes all earlier writes durable.
    Persist {
        /// The durability.
        level: Level,
    },
    /// Does nothing for a while.
    Sleep {
        /// In microseconds.
        us: u32,
    },
}

/// One line of a case.
pub type Step = steps::Step<Op, End>;

/// The complete workload of the process under test.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The engine's options. If there is a second keyspace, it has the second half of the keys.
    pub options: EngineOptions,
    /// The form of the keys.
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
        self.steps.iter().any(|step| matches!(step, Step::Client { op: Op::Count { .. }, .. }))
    }

    /// Returns the first key of the second keyspace; the number of keys if there is none.
    pub fn border(&self) -> KeyId {
        if self.options.twin_memtable_bytes == 0 { self.keys } else { self.keys / 2 }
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
        let options = self.options.plainer().into_iter().map(|options| self.with(|of| of.options = options));
        options.chain([self.with(|of| of.key_shape = KeyShape::Short)]).collect()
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

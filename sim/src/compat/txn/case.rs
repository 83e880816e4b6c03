//! The transaction workload as a case file stores it.

pub use crate::profile::engine::op::{Close, Lock, Manner};
pub use crate::profile::engine::workload::is_account;

use super::counter::Way;
use crate::check::value::{KeyId, KeyShape, Keys};
use crate::compat::engine::case::{End, EngineOptions, Level, Scan, Write};
use crate::compat::stored;
use crate::profile::steps::{self, Work};
use serde::{Deserialize, Serialize};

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
    /// Reads two accounts and transfers an amount between them. An account whose balance reaches zero is deleted.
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
        /// The exclusive end key.
        end: KeyId,
        /// The account.
        into: KeyId,
        /// Whether the range is read backwards.
        back: bool,
        /// Whether one range delete removes the whole range, including plain keys.
        #[serde(default)]
        clear: bool,
    },
    /// Reads all keys and sets one account so that the total is zero. If the reads are consistent, its balance is
    /// unchanged.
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
    /// Sleeps.
    Sleep {
        /// The duration, in microseconds.
        us: u32,
    },
}

/// A client operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// A transaction.
    Transaction {
        /// The concurrency control.
        manner: Manner,
        /// The operations to run.
        acts: Vec<Act>,
        /// How to finish the transaction.
        close: Close,
        /// The number of retries after a conflict.
        tries: u8,
    },
    /// Writes a batch of plain keys without a transaction.
    Write {
        /// The writes. Accounts are ignored.
        writes: Vec<Write>,
        /// The durability.
        level: Level,
    },
    /// Reads all keys through a snapshot and checks the bank's sum.
    Audit {
        /// Whether to scan backwards.
        back: bool,
    },
    /// Increments the counter.
    Count {
        /// The API to use.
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
    /// Sleeps.
    Sleep {
        /// The duration, in microseconds.
        us: u32,
    },
}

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
        super::encoding::decode(self).counts()
    }

    /// Returns the first key in the second keyspace, or the key count if there is only one keyspace.
    pub fn border(&self) -> KeyId {
        if self.options.twin_memtable_bytes == 0 { self.keys } else { self.keys / 2 }
    }
}

impl Work for Workload {
    steps::accessors!(Op, End);

    fn smaller(&self, at: usize) -> Vec<Workload> {
        let with_steps = |steps| Workload { steps, ..self.clone() };
        stored::smaller(&self.steps, at).into_iter().map(with_steps).collect()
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

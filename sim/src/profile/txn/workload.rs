//! The client workload as plain data: transactions and a few other operations.
//!
//! The public types here are also part of the released case format, so they cannot change. Extend [`TxnWorkload`]
//! instead.

use super::counter::Way;
use crate::check::value::{KeyId, KeyShape, Keys};
use crate::profile::engine::workload::{End, EngineOptions, Level, Scan, Write};
use crate::profile::steps;
use serde::{Deserialize, Serialize};

/// Returns whether `key` is an account, whose balance counts towards the constant total. Other keys are called plain.
pub fn is_account(key: KeyId) -> bool {
    !key.is_multiple_of(3)
}

/// A transaction's concurrency control mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Manner {
    /// Reads are validated at commit time.
    Optimistic,
    /// Keys are locked when they are written or read for update.
    Pessimistic {
        /// The lock timeout, in microseconds.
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

/// How the client finishes a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Close {
    /// Commits with the given durability.
    Commit(Level),
    /// Rolls back explicitly.
    RollBack,
    /// Drops the transaction.
    Drop,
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

pub(crate) type Step = steps::Step<Op, End>;

#[derive(Clone)]
pub(crate) struct TxnWorkload {
    /// The engine's options. If there is a second keyspace, it has the second half of the keys.
    pub(crate) options: EngineOptions,
    pub(crate) key_shape: KeyShape,
    /// The number of keys.
    pub(crate) keys: KeyId,
    pub(crate) steps: Vec<Step>,
}

impl TxnWorkload {
    /// Builds the keys.
    pub(crate) fn keys(&self) -> Keys {
        Keys::new(self.key_shape, self.keys)
    }

    /// Returns whether a client increments the counter.
    pub(crate) fn counts(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::Client { op: Op::Count { .. }, .. }))
    }

    /// Returns the first key in the second keyspace, or the key count if there is only one keyspace.
    pub(crate) fn border(&self) -> KeyId {
        if self.options.twin_memtable_bytes == 0 { self.keys } else { self.keys / 2 }
    }
}

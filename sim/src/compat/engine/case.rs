//! The engine workload as a case file stores it.

pub use crate::profile::engine::op::{Level, Walk};
pub use crate::profile::engine::options::EngineOptions;
pub use crate::profile::engine::workload::End;

use crate::check::value::{KeyId, KeyShape, Keys};
use crate::compat::stored;
use crate::profile::engine::shrink;
use crate::profile::steps::{self, Work};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// A put, merge, delete or range delete within a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// The key.
    pub key: KeyId,
    /// The length of the value; `None` for a delete.
    pub bytes: Option<u32>,
    /// Whether the value is a merge operand.
    #[serde(default)]
    pub merge: bool,
    /// For a range delete, the exclusive end key. A value equal to the key count means unbounded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<KeyId>,
    /// The value expires after this many microseconds.
    #[serde(default)]
    pub ttl_us: Option<u32>,
}

impl Write {
    /// Returns the affected keys, given `count` keys in total.
    pub fn keys(&self, count: KeyId) -> Range<KeyId> {
        self.key..self.until.unwrap_or(self.key + 1).min(count)
    }
}

/// A scan over the keys in `start..end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scan {
    /// The first key.
    pub start: KeyId,
    /// The exclusive end key. A value equal to the key count means unbounded.
    pub end: KeyId,
    /// If set, runs a prefix scan on this many leading bytes of the `start` key instead.
    pub prefix: Option<u8>,
    /// The direction.
    pub walk: Walk,
    /// The maximum number of entries.
    pub limit: u16,
    /// How long to sleep partway through the scan, in microseconds.
    pub pause_us: u32,
}

/// A client operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Writes a batch, or a single put or delete.
    Write {
        /// The writes.
        writes: Vec<Write>,
        /// The durability.
        level: Level,
    },
    /// Reads one key.
    Get {
        /// The key.
        key: KeyId,
        /// Whether to read from the client's snapshot, if it holds one.
        snapshot: bool,
    },
    /// Reads several keys in one call.
    GetMany {
        /// The keys, unsorted and possibly with duplicates.
        keys: Vec<KeyId>,
        /// Whether to read from the client's snapshot, if it holds one.
        snapshot: bool,
    },
    /// Scans a range.
    Scan {
        /// The range.
        scan: Scan,
        /// Whether to read from the client's snapshot, if it holds one.
        snapshot: bool,
    },
    /// Takes a snapshot and keeps it, replacing an earlier one.
    Snapshot,
    /// Releases the snapshot.
    Release,
    /// Flushes the memtable.
    Flush,
    /// Compacts the whole database.
    Compact,
    /// Compacts a range of keys.
    CompactRange {
        /// The first key.
        key: KeyId,
        /// The exclusive end key. A value equal to the key count means unbounded.
        until: KeyId,
    },
    /// Ingests keys as tables, bypassing the WAL. Falls back to a normal write if there is a second keyspace.
    Ingest {
        /// The first key.
        key: KeyId,
        /// The exclusive end key.
        until: KeyId,
        /// The stride between ingested keys.
        every: KeyId,
        /// The length of the values.
        bytes: u32,
    },
    /// Makes all earlier writes durable.
    Persist {
        /// The durability.
        level: Level,
    },
    /// Runs the engine's integrity check.
    Verify,
    /// Creates a checkpoint, which is checked at the next open.
    Checkpoint,
    /// Creates a backup, which is checked at the next open.
    Backup,
    /// Reads every entry through a read-only view of the directory.
    Look,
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
        let with_steps = |steps| Workload { steps, ..self.clone() };
        stored::smaller(&self.steps, at).into_iter().map(with_steps).collect()
    }

    fn plainer(&self) -> Vec<Workload> {
        let with_options = |options| Workload { options, ..self.clone() };
        let mut candidates =
            vec![Workload { steps: stored::with_each(&self.steps, shrink::smallest_values), ..self.clone() }];
        candidates.extend(self.options.plainer().into_iter().map(with_options));
        candidates.push(Workload { key_shape: KeyShape::Short, ..self.clone() });
        candidates
    }

    fn subject(&self) -> String {
        format!("{} keys", self.keys)
    }
}

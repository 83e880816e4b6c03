//! The log workload as plain data: options, followers (readers that tail the log) and a flat list of steps.
//!
//! The public types here are also part of the released case format, so they cannot change. Extend [`AofWorkload`]
//! instead.

use crate::SimArchive;
use crate::profile::steps::{self, Ending};
use aidb::aof::{AofConfig, ArchiveConfig, FlushStrategy, Retention};
use aidb::log::KeyRing;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// The case-file representation of [`FlushStrategy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant mirrors the strategy of the same name")]
pub enum Strategy {
    Sync,
    Async,
    Batched(u64),
    Periodic(u64),
    Both { records: u64, ms: u64 },
}

impl Strategy {
    fn strategy(self) -> FlushStrategy {
        match self {
            Strategy::Sync => FlushStrategy::Sync,
            Strategy::Async => FlushStrategy::Async,
            Strategy::Batched(records) => FlushStrategy::Batched(records),
            Strategy::Periodic(ms) => FlushStrategy::Periodic(ms),
            Strategy::Both { records, ms } => FlushStrategy::BatchedOrPeriodic { records, ms },
        }
    }
}

/// A relative log position, resolved when the step runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogPosition {
    /// The oldest record.
    First,
    /// The record with ID `next_id - n`.
    Back(u64),
    /// This many records before the visible end.
    TailMinus(u64),
    /// The timestamp of record `next_id - n`, if known.
    TimeOf(u64),
    /// The LSN of record `next_id - n`, if known.
    LsnOf(u64),
}

/// Where a cursor stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Bound {
    /// The visible end.
    None,
    /// After this many records.
    Count(u64),
    /// After this many bytes.
    Bytes(u64),
    /// Stops this many IDs before the log's next ID.
    Back(u64),
}

/// How a client uses a ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wait {
    /// Drops the ticket without waiting.
    Drop,
    /// Blocks until the append is durable.
    Wait,
    /// Uses `append_sync`, without a ticket.
    Sync,
    /// Awaits the ticket as a future.
    Await,
    /// Uses `try_append`, which does not wait for buffer space, and drops the ticket.
    Try,
}

/// A client operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Appends a single record or a batch.
    Append {
        /// The length of each record.
        records: Vec<u32>,
        /// The tag, which applies only to single records.
        tag: u32,
        /// How the client uses the ticket.
        wait: Wait,
    },
    /// Appends a record on condition that the log's next ID is as expected and no higher fencing token has been seen.
    AppendIf {
        /// The record length.
        bytes: u32,
        /// The fencing token.
        fence: u64,
        /// Subtracted from the current next ID to get the expected ID, so a nonzero value provokes a conflict.
        behind: u64,
    },
    /// Reads one record by ID.
    Read {
        /// The distance back from the log's next ID.
        back: u64,
    },
    /// Reads with a cursor.
    Scan {
        /// The start position.
        from: LogPosition,
        /// Where the cursor stops.
        until: Bound,
        /// Whether to include records that are written but not yet durable.
        written: bool,
        /// A position to seek to for a second pass.
        seek: Option<LogPosition>,
        /// The delay after each record, in microseconds.
        pause_us: u32,
    },
    /// Truncates all but the newest `keep` records.
    Truncate {
        /// The number of records to keep.
        keep: u64,
    },
    /// Sets the retention policy.
    Retain {
        /// The maximum age, in microseconds.
        age_us: Option<u64>,
        /// The maximum size, in bytes.
        bytes: Option<u64>,
    },
    /// Pins a record to protect it from truncation.
    Pin {
        /// The pin name.
        name: u8,
        /// The distance back from the log's next ID.
        back: u64,
    },
    /// Removes a pin.
    Unpin {
        /// The pin name.
        name: u8,
    },
    /// Seals the active segment.
    Seal,
    /// Makes every record durable.
    Flush,
    /// Verifies the whole log.
    Verify,
    /// Opens the directory a second time, which must fail.
    SecondOpen,
    /// Opens the directory read-only, concurrently, and reads all records.
    ReadOnly,
    /// Waits for the durable position to advance.
    WaitDurable {
        /// The timeout, in microseconds.
        us: u32,
    },
    /// Reads all metrics.
    Metrics,
    /// Sleeps.
    Sleep {
        /// The duration, in microseconds.
        us: u32,
    },
}

pub(crate) type Step = steps::Step<Op, End>;

/// What happens to the manifest between two processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ManifestOutcome {
    /// The manifest is left intact.
    #[default]
    Kept,
    /// The manifest files are deleted.
    Lost,
    /// The manifest files are moved to another directory.
    Renamed,
    /// The newest manifest file is truncated.
    Torn,
}

/// How a process ends if no fault kills it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// Whether the log is closed cleanly or only dropped.
    pub close: bool,
    /// Whether the machine loses power before the next start.
    pub power_loss: bool,
    /// What happens to the manifest before the restart.
    pub manifest: ManifestOutcome,
}

impl Ending for End {
    fn close(self) -> bool {
        self.close
    }

    fn power_loss(self) -> bool {
        self.power_loss
    }
}

impl Default for End {
    fn default() -> End {
        End { close: true, power_loss: false, manifest: ManifestOutcome::Kept }
    }
}

/// A reader that tails the log from open to close.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Follower {
    /// The start position.
    pub from: LogPosition,
    /// Whether to include records that are written but not yet durable.
    pub written: bool,
    /// The delay after each record, in microseconds.
    pub pause_us: u32,
}

/// The case-file representation of the log options.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each field mirrors the option of the same name")]
pub struct AofOptions {
    pub segment_bytes: u64,
    pub strategy: Strategy,
    pub buffer_bytes: usize,
    pub pending_bytes_max: u64,
    pub unarchived_segments_max: usize,
    pub preallocate: bool,
    pub spare_segments: usize,
    pub open_segments_max: usize,
    pub readers_max: usize,
    pub retention_age_us: Option<u64>,
    pub retention_bytes: Option<u64>,
    pub compression_level: Option<i32>,
    /// The encryption key number, or 0 for none. Each open rotates to the next key.
    pub key: u32,
    pub archive: bool,
    pub local_segments: usize,
    pub cache_bytes: usize,
    pub background_us: u64,
}

/// The number of keys in a ring.
const KEY_RING_SIZE: u32 = 64;

impl AofOptions {
    /// Returns the log configuration for open number `opening`.
    pub fn config(&self, opening: u64) -> AofConfig {
        let mut config = AofConfig {
            segment_bytes: self.segment_bytes,
            flush_strategy: self.strategy.strategy(),
            buffer_bytes: self.buffer_bytes,
            pending_bytes_max: self.pending_bytes_max,
            unarchived_segments_max: if self.archive { self.unarchived_segments_max } else { 0 },
            // Keep the timeout short, because every background thread wakeup during the wait must be simulated.
            pressure_timeout: Duration::from_millis(300),
            preallocate: self.preallocate,
            spare_segments: self.spare_segments,
            open_segments_max: self.open_segments_max,
            readers_max: self.readers_max,
            retention: retention(self.retention_age_us, self.retention_bytes),
            compression_level: self.compression_level,
            background_interval: Duration::from_micros(self.background_us),
            encryption: (self.key > 0).then(|| {
                let keys = (1..=KEY_RING_SIZE).map(|key| (key, [key as u8; 32]));
                let current = 1 + (self.key + opening as u32) % KEY_RING_SIZE;
                KeyRing::new(current, keys).expect("the encryption keys are valid")
            }),
            ..AofConfig::default()
        };

        if self.archive {
            let mut archive = ArchiveConfig::new(Arc::new(SimArchive));
            archive.local_segments = self.local_segments;
            archive.cache_bytes = self.cache_bytes;
            config.archive = Some(archive);
        }
        config
    }
}

/// Creates a retention policy with the given limits.
pub fn retention(age_us: Option<u64>, bytes: Option<u64>) -> Retention {
    Retention { age: age_us.map(Duration::from_micros), bytes }
}

#[derive(Clone)]
pub(crate) struct AofWorkload {
    pub(crate) options: AofOptions,
    /// Readers that tail the log whenever it is open.
    pub(crate) followers: Vec<Follower>,
    pub(crate) steps: Vec<Step>,
}

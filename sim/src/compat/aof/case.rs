//! The log workload as a case file stores it.

pub use crate::profile::aof::op::{Bound, LogPosition, Wait};
pub use crate::profile::aof::workload::{AofOptions, End, Follower, ManifestOutcome, Strategy, retention};

/// Aliases for the names used in the first release.
#[doc(hidden)]
pub use self::{LogPosition as Place, ManifestOutcome as ManifestFate};

use crate::compat::stored;
use crate::profile::steps::{self, Work};
use serde::{Deserialize, Serialize};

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

/// A workload step.
pub type Step = steps::Step<Op, End>;

/// A complete workload for this profile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The log's options.
    pub options: AofOptions,
    /// Readers that tail the log whenever it is open.
    pub followers: Vec<Follower>,
    /// The steps.
    pub steps: Vec<Step>,
}

impl Work for Workload {
    steps::accessors!(Op, End);

    fn smaller(&self, at: usize) -> Vec<Workload> {
        let with_steps = |steps| Workload { steps, ..self.clone() };
        stored::smaller(&self.steps, at).into_iter().map(with_steps).collect()
    }

    fn plainer(&self) -> Vec<Workload> {
        let option = |change: fn(&mut AofOptions)| self.with(|workload| change(&mut workload.options));
        vec![
            self.with(|workload| workload.followers.clear()),
            self.with(|workload| {
                workload.followers.pop();
            }),
            option(|options| options.key = 0),
            option(|options| options.compression_level = None),
            option(|options| options.archive = false),
            option(|options| options.preallocate = false),
            option(|options| options.spare_segments = 1),
            option(|options| options.strategy = Strategy::Batched(1 << 20)),
            option(|options| options.buffer_bytes = 1 << 20),
            option(|options| options.pending_bytes_max = 64 << 20),
            option(|options| options.unarchived_segments_max = 0),
            option(|options| (options.retention_age_us, options.retention_bytes) = (None, None)),
            option(|options| options.cache_bytes = 1 << 20),
            option(|options| (options.open_segments_max, options.readers_max) = (64, 64)),
            option(|options| options.background_us = 100_000),
        ]
    }

    fn subject(&self) -> String {
        format!("segments of {} bytes", self.options.segment_bytes)
    }
}

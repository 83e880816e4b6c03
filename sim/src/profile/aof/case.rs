//! The log workload as plain, shrinkable data: options, followers and a flat list of steps.

use crate::SimArchive;
use crate::profile::steps::{self, Ending, Work};
use aidb::aof::{AofConfig, ArchiveConfig, FlushStrategy, Retention};
use aidb::log::KeyRing;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// Names of the first release.
#[doc(hidden)]
pub use self::{LogPosition as Place, ManifestOutcome as ManifestFate};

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

/// A position in the log, relative to its content when it is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogPosition {
    /// The oldest record.
    First,
    /// This many ids before the next one.
    Back(u64),
    /// This many records before the visible end.
    TailMinus(u64),
    /// The time of the record this many ids before the next one, if its time is known.
    TimeOf(u64),
    /// The position of the record this many ids before the next one, if it is known.
    LsnOf(u64),
}

/// The end of a cursor.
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
    /// Nothing.
    Drop,
    /// Waits for it.
    Wait,
    /// Uses `append_sync`, without a ticket.
    Sync,
    /// Awaits it, as a task does.
    Await,
    /// Uses `try_append`, which does not wait for buffer space, and drops the ticket.
    Try,
}

/// One operation of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Appends a batch of records of these lengths; a single record is not a batch.
    Append {
        /// The lengths.
        records: Vec<u32>,
        /// The tag; only for one record.
        tag: u32,
        /// How the client uses the ticket.
        wait: Wait,
    },
    /// Appends a record if the next id is the last one seen, less `behind`, and no higher fence was seen.
    AppendIf {
        /// Its length.
        bytes: u32,
        /// The fence.
        fence: u64,
        /// The distance of the expected id from the last one seen.
        behind: u64,
    },
    /// Reads the record this many ids before the next one.
    Read {
        /// The number of ids.
        back: u64,
    },
    /// Reads with a cursor.
    Scan {
        /// Where it starts.
        from: LogPosition,
        /// Where it ends.
        until: Bound,
        /// Whether it also returns records that are written but not durable.
        written: bool,
        /// The position that it seeks to in the middle.
        seek: Option<LogPosition>,
        /// How long it sleeps after each record, in microseconds.
        pause_us: u32,
    },
    /// Truncates all but the newest `keep` records.
    Truncate {
        /// The number of records.
        keep: u64,
    },
    /// Sets the retention.
    Retain {
        /// In microseconds.
        age_us: Option<u64>,
        /// In bytes.
        bytes: Option<u64>,
    },
    /// Pins the record `back` ids before the next one.
    Pin {
        /// The pin.
        name: u8,
        /// The number of ids.
        back: u64,
    },
    /// Removes a pin.
    Unpin {
        /// The pin.
        name: u8,
    },
    /// Ends the segment.
    Seal,
    /// Makes every record durable.
    Flush,
    /// Verifies the whole log.
    Verify,
    /// Opens the directory a second time, which must fail.
    SecondOpen,
    /// Opens the directory read-only, concurrently, and reads all records.
    ReadOnly,
    /// Waits until more records are durable, with a time limit.
    WaitDurable {
        /// In microseconds.
        us: u32,
    },
    /// Reads all metrics.
    Metrics,
    /// Does nothing for a while.
    Sleep {
        /// In microseconds.
        us: u32,
    },
}

/// One line of a case.
pub type Step = steps::Step<Op, End>;

/// The outcome for the manifest while no process runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ManifestOutcome {
    /// It is kept.
    #[default]
    Kept,
    /// Its directory is removed.
    Lost,
    /// Its directory is moved aside.
    Renamed,
    /// Its newest file is truncated.
    Torn,
}

/// How a process ends if no fault kills it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// Whether the log is closed cleanly or only dropped.
    pub close: bool,
    /// Whether the machine loses power before the next start.
    pub power_loss: bool,
    /// The outcome for the manifest before the next start.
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
    /// Where it starts.
    pub from: LogPosition,
    /// Whether it also returns records that are written but not durable.
    pub written: bool,
    /// How long it sleeps after each record, in microseconds.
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
const KEYS: u32 = 64;

impl AofOptions {
    /// Returns the log configuration for open number `opening`.
    pub fn config(&self, opening: u64) -> AofConfig {
        let mut config = AofConfig {
            segment_bytes: self.segment_bytes,
            flush_strategy: self.strategy.strategy(),
            buffer_bytes: self.buffer_bytes,
            pending_bytes_max: self.pending_bytes_max,
            unarchived_segments_max: if self.archive { self.unarchived_segments_max } else { 0 },
            // Half a minute would take a million rounds of a background thread that wakes every millisecond.
            pressure_timeout: Duration::from_millis(300),
            preallocate: self.preallocate,
            spare_segments: self.spare_segments,
            open_segments_max: self.open_segments_max,
            readers_max: self.readers_max,
            retention: retention(self.retention_age_us, self.retention_bytes),
            compression_level: self.compression_level,
            background_interval: Duration::from_micros(self.background_us),
            encryption: (self.key > 0).then(|| {
                let keys = (1..=KEYS).map(|key| (key, [key as u8; 32]));
                let current = 1 + (self.key + opening as u32) % KEYS;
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

/// Builds a retention.
pub fn retention(age_us: Option<u64>, bytes: Option<u64>) -> Retention {
    Retention { age: age_us.map(Duration::from_micros), bytes }
}

/// The complete workload of the process under test.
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
        let mut all = vec![self.with_op(at, simplify)];
        if let Step::Client { op: Op::Append { records, .. }, .. } = &self.steps[at]
            && records.len() > 1
        {
            all.push(self.with_op(at, |op| {
                if let Op::Append { records, .. } = op {
                    records.truncate(1);
                }
            }));
        }
        all
    }

    fn plainer(&self) -> Vec<Workload> {
        let option = |change: fn(&mut AofOptions)| self.with(|of| change(&mut of.options));
        vec![
            self.with(|of| of.followers.clear()),
            self.with(|of| {
                of.followers.pop();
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

fn simplify(op: &mut Op) {
    match op {
        Op::Append { records, .. } => {
            for bytes in records.iter_mut() {
                *bytes = crate::check::aof_record::RECORD_BYTES_MIN;
            }
        }
        Op::Scan { until, seek, pause_us, .. } => {
            *until = Bound::None;
            *seek = None;
            *pause_us = 0;
        }
        Op::Sleep { us } | Op::WaitDurable { us } => *us = 1,
        _ => {}
    }
}

//! The log workload as plain data: options, followers (readers that tail the log) and a flat list of steps.
//!
//! The public types here are also part of the released case format, so they cannot change.

use super::op::{LogOp, LogPosition};
use crate::SimArchive;
use crate::profile::grammar::Simplify;
use crate::profile::steps::{self, Ending};
use aidb::aof::{AofConfig, ArchiveConfig, FlushStrategy, Retention};
use aidb_engine::log::KeyRing;
use arbitrary::Arbitrary;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

pub(crate) type Step = steps::Step<LogOp, End>;

#[derive(Clone)]
pub(crate) struct AofWorkload {
    pub(crate) options: AofOptions,
    pub(crate) settings: Settings,
    /// Readers that tail the log whenever it is open.
    pub(crate) followers: Vec<Follower>,
    pub(crate) steps: Vec<Step>,
}

/// The choices that apply to a whole run.
#[derive(Arbitrary, Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settings {
    /// Whether a client reads the log and all of its cursors in every way after each step.
    pub(crate) is_dense: bool,
    /// Whether every other open has another segment size, preallocation and compression.
    pub(crate) changes_options: bool,
}

impl Simplify for Settings {
    fn simpler(&self) -> Vec<Settings> {
        vec![Settings { is_dense: false, ..*self }, Settings { changes_options: false, ..*self }]
    }
}

impl AofWorkload {
    /// Returns the log configuration for open number `opening`.
    pub(super) fn config(&self, opening: u64) -> AofConfig {
        let mut config = self.options.config(opening);
        if self.settings.changes_options && opening.is_multiple_of(2) {
            config.segment_bytes = if config.segment_bytes > 8 << 10 { 8 << 10 } else { 16 << 10 };
            config.preallocate = !config.preallocate;
            config.compression_level = config.compression_level.xor(Some(1));
        }
        config
    }
}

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

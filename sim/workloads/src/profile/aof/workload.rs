//! The log workload as plain data: options, followers (readers that tail the log) and a flat list of steps.

use super::op::{LogOp, LogPosition};
use crate::profile::grammar::Simplify;
use crate::profile::steps::{self, Ending, Work};
use aidb::aof::{AofConfig, ArchiveConfig, FlushStrategy, Retention};
use aidb_engine::log::KeyRing;
use aidb_sim::SimArchive;
use arbitrary::Arbitrary;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

pub(crate) type Step = steps::Step<LogOp, End>;

/// The workload of profile `aof`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AofWorkload {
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

impl Work for AofWorkload {
    type Step = Step;

    fn steps_mut(&mut self) -> &mut Vec<Step> {
        &mut self.steps
    }

    fn smaller(&self, at: usize) -> Vec<AofWorkload> {
        let Step::Client { op, .. } = &self.steps[at] else { return Vec::new() };
        op.simpler().into_iter().map(|simpler| self.with_op(at, |op| *op = simpler)).collect()
    }

    fn plainer(&self) -> Vec<AofWorkload> {
        let option = |change: fn(&mut AofOptions)| self.with(|workload| change(&mut workload.options));
        let mut candidates = vec![
            self.with(|workload| workload.followers.clear()),
            self.with(|workload| _ = workload.followers.pop()),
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
        ];
        candidates.extend(self.settings.simpler().into_iter().map(|settings| AofWorkload { settings, ..self.clone() }));
        candidates
    }

    fn subject(&self) -> String {
        format!("segments of {} bytes", self.options.segment_bytes)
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
pub(crate) enum Strategy {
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
pub(crate) enum ManifestOutcome {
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
pub(crate) struct End {
    /// Whether the log is closed cleanly or only dropped.
    pub(crate) close: bool,
    /// Whether the machine loses power before the next start.
    pub(crate) power_loss: bool,
    /// What happens to the manifest before the restart.
    pub(crate) manifest: ManifestOutcome,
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
pub(crate) struct Follower {
    /// The start position.
    pub(crate) from: LogPosition,
    /// Whether to include records that are written but not yet durable.
    pub(crate) written: bool,
    /// The delay after each record, in microseconds.
    pub(crate) pause_us: u32,
}

/// The case-file representation of the log options.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AofOptions {
    pub(crate) segment_bytes: u64,
    pub(crate) strategy: Strategy,
    pub(crate) buffer_bytes: usize,
    pub(crate) pending_bytes_max: u64,
    pub(crate) unarchived_segments_max: usize,
    pub(crate) preallocate: bool,
    pub(crate) spare_segments: usize,
    pub(crate) open_segments_max: usize,
    pub(crate) readers_max: usize,
    pub(crate) retention_age_us: Option<u64>,
    pub(crate) retention_bytes: Option<u64>,
    pub(crate) compression_level: Option<i32>,
    /// The encryption key number, or 0 for none. Each open rotates to the next key.
    pub(crate) key: u32,
    pub(crate) archive: bool,
    pub(crate) local_segments: usize,
    pub(crate) cache_bytes: usize,
    pub(crate) background_us: u64,
}

/// The number of keys in a ring.
const KEY_RING_SIZE: u32 = 64;

impl AofOptions {
    /// Returns the log configuration for open number `opening`.
    pub(crate) fn config(&self, opening: u64) -> AofConfig {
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
pub(crate) fn retention(age_us: Option<u64>, bytes: Option<u64>) -> Retention {
    Retention { age: age_us.map(Duration::from_micros), bytes }
}

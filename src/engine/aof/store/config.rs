//! Every option of a store, with its unit, range, default and reason.
//!
//! Read once by [`Aof::open`](super::Aof::open), on the caller's thread. [`AofConfig::validate`] refuses values out of
//! range and names the field. The configuration is not stored, so each open may use another one. The encryption keys
//! must include those of the existing segments.

use super::super::archive::ArchiveStorage;
use crate::base::{Error, Result};
use crate::log::knobs::JOINED_BYTES;
use crate::log::types::LogOptions;
use crate::log::{KeyRing, LogError};
use std::sync::Arc;
use std::time::Duration;

/// When the store syncs records that no caller waits for.
///
/// Waiting on a [`Ticket`](super::Ticket) always joins the next group commit immediately. The strategy only controls
/// background syncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FlushStrategy {
    /// Sync after every append.
    Sync,
    /// Write to the OS within a millisecond, so that records survive a process crash, and sync once 8 MiB or one
    /// second's worth of records are pending.
    Async,
    /// Sync once this many records are pending (1 to 2^32). A sync also happens when a segment ends, when half of
    /// [`pending_bytes_max`](AofConfig::pending_bytes_max) is pending, and on flush or close.
    Batched(u64),
    /// Sync this many milliseconds (1 to 3,600,000) after the first unsynced record.
    Periodic(u64),
    /// Sync when either the `Batched` or the `Periodic` condition is met.
    BatchedOrPeriodic {
        /// As in [`FlushStrategy::Batched`].
        records: u64,
        /// As in [`FlushStrategy::Periodic`].
        ms: u64,
    },
}

impl Default for FlushStrategy {
    fn default() -> FlushStrategy {
        FlushStrategy::BatchedOrPeriodic { records: 1000, ms: 100 }
    }
}

impl FlushStrategy {
    /// Returns the number of pending records that triggers a sync, if any.
    pub(super) fn records(self) -> Option<u64> {
        match self {
            FlushStrategy::Sync => Some(1),
            FlushStrategy::Batched(records) | FlushStrategy::BatchedOrPeriodic { records, .. } => Some(records),
            FlushStrategy::Async | FlushStrategy::Periodic(_) => None,
        }
    }

    /// Returns how long a record may stay unsynced, if the strategy limits it.
    pub(super) fn delay(self) -> Option<Duration> {
        match self {
            FlushStrategy::Async => Some(Duration::from_secs(1)),
            FlushStrategy::Periodic(ms) | FlushStrategy::BatchedOrPeriodic { ms, .. } => {
                Some(Duration::from_millis(ms))
            }
            FlushStrategy::Sync | FlushStrategy::Batched(_) => None,
        }
    }
}

/// Age and size limits for retained records. Whole segments that exceed either limit are deleted, oldest first. With no
/// limits, nothing is deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Drop a segment once all its records are older than this. Defaults to `None`. Clock jumps, or a clock that was
    /// unset at boot, never expire records early. If the clock was ahead, records may be kept for up to twice as long.
    pub age: Option<Duration>,
    /// Drop the oldest segments as long as at least this many bytes remain, including archived ones. Defaults to
    /// `None`.
    pub bytes: Option<u64>,
}

/// Options for archiving sealed segments and keeping some of them locally.
#[derive(Clone, Debug)]
pub struct ArchiveConfig {
    /// The object store.
    pub storage: Arc<dyn ArchiveStorage>,
    /// The common prefix of all keys: `a-z0-9/-.`, 1 to 512 bytes, no `/` at either end. Default `aidb`. Logs may share
    /// it.
    pub prefix: String,
    /// Number of most recently archived segments to keep on the local disk. Default 1, so that tailing readers stay
    /// local.
    pub local_segments: usize,
    /// Size in bytes of the in-memory cache for decoded archive blocks. Default 64 MiB; 0 disables it.
    pub cache_bytes: usize,
    /// How many upload failures to tolerate before reporting an error. Retries continue regardless. 1 to 1,000, default
    /// 8.
    pub attempts_max: u32,
}

impl ArchiveConfig {
    /// Returns the default configuration for `storage`.
    pub fn new(storage: Arc<dyn ArchiveStorage>) -> ArchiveConfig {
        ArchiveConfig { storage, prefix: "aidb".into(), local_segments: 1, cache_bytes: 64 << 20, attempts_max: 8 }
    }
}

/// Options for opening a store. Start from a preset and change single fields.
///
/// ```
/// # use aidb_engine as aidb;
/// use aidb::aof::{AofConfig, FlushStrategy};
/// let config = AofConfig::builder().segment_bytes(16 << 20).flush_strategy(FlushStrategy::Batched(500)).build()?;
/// assert_eq!(config.segment_bytes, 16 << 20);
/// assert!(AofConfig::builder().segment_bytes(5).build().unwrap_err().to_string().contains("segment_bytes"));
/// # Ok::<(), aidb::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct AofConfig {
    /// Segment file size in bytes, including the header. A multiple of 4096 in 8 KiB..=4 GiB, default 64 MiB.
    ///
    /// Space is freed, archived and expired in whole segments. A batch larger than a segment gets its own, longer one.
    pub segment_bytes: u64,
    /// When appended records become durable. Default every 1,000 records or 100 ms.
    pub flush_strategy: FlushStrategy,
    /// Number of bytes buffered before writing to the OS. At most 1 GiB, default 128 KiB. This bounds how much a
    /// process crash can lose from appends that nobody waited for.
    pub buffer_bytes: usize,
    /// Bytes that may be appended but not yet durable. 4 KiB to 1 TiB, default 64 MiB. Beyond this, appends wait, and
    /// `try_append` returns [`WouldBlock`](crate::ErrorKind::WouldBlock). One batch may exceed it.
    pub pending_bytes_max: u64,
    /// Sealed but unarchived segments allowed before appends wait. Default 0: no limit, and the disk fills instead.
    pub unarchived_segments_max: usize,
    /// How long an append waits before it fails with [`LogError::Backpressure`]. At most one day, default 30 s.
    pub pressure_timeout: Duration,
    /// Whether to preallocate the next segment file in the background. Default true, so that appends do not wait for it
    /// to be zeroed.
    pub preallocate: bool,
    /// Dropped segments kept for reuse. At most 64, default 1.
    pub spare_segments: usize,
    /// Segment files kept open for reading. 1 to 65,536, default 64. Segments that cursors are reading stay open beyond
    /// this number.
    pub open_segments_max: usize,
    /// Number of concurrent cursors. At least 1, default 1,024; beyond it, [`LogError::ReaderLimitExceeded`].
    pub readers_max: usize,
    /// The retention policy. By default, all records are kept.
    pub retention: Retention,
    /// The zstd level for archived segments, from 1 (fastest) to 22. Default none, meaning uncompressed. Without the
    /// default `zstd` feature, segments are always archived uncompressed, but compressed ones remain readable.
    pub compression_level: Option<i32>,
    /// Keys for encrypting local and archived records. Defaults to `None` (no encryption). The ring must include every
    /// existing segment's key.
    pub encryption: Option<KeyRing>,
    /// Where to archive sealed segments. Defaults to `None`, which keeps them local.
    pub archive: Option<ArchiveConfig>,
    /// How often the background thread polls for expired segments and retries. 1 ms to 1 h, default 100 ms.
    pub background_interval: Duration,
}

impl Default for AofConfig {
    fn default() -> AofConfig {
        let log = LogOptions::default();
        AofConfig {
            segment_bytes: log.segment_bytes,
            flush_strategy: FlushStrategy::default(),
            buffer_bytes: log.buffer_bytes,
            pending_bytes_max: 64 << 20,
            unarchived_segments_max: 0,
            pressure_timeout: Duration::from_secs(30),
            preallocate: true,
            spare_segments: log.spare_segments,
            open_segments_max: 64,
            readers_max: 1024,
            retention: Retention::default(),
            compression_level: None,
            encryption: None,
            archive: None,
            background_interval: Duration::from_millis(100),
        }
    }
}

fn check_range(field: &str, value: u128, min: u128, max: u128) -> Result<()> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(Error::invalid_argument(format_args!("{field} {value} is not in {min}..={max}")))
}

impl AofConfig {
    /// Returns a builder that starts from the defaults.
    pub fn builder() -> AofConfigBuilder {
        AofConfigBuilder::default()
    }

    /// Returns the preset for throughput: larger segments and buffers, [`FlushStrategy::Async`].
    pub fn throughput() -> AofConfig {
        AofConfig {
            segment_bytes: 256 << 20,
            flush_strategy: FlushStrategy::Async,
            buffer_bytes: 4 << 20,
            pending_bytes_max: 256 << 20,
            spare_segments: 2,
            open_segments_max: 256,
            ..AofConfig::default()
        }
    }

    /// Returns a low-cost preset with a small memory footprint, infrequent syncs and strong archive compression.
    pub fn cost() -> AofConfig {
        AofConfig {
            segment_bytes: 16 << 20,
            flush_strategy: FlushStrategy::BatchedOrPeriodic { records: 10_000, ms: 1000 },
            buffer_bytes: 256 << 10,
            pending_bytes_max: 8 << 20,
            open_segments_max: 16,
            compression_level: Some(12),
            background_interval: Duration::from_secs(1),
            ..AofConfig::default()
        }
    }

    /// Checks every field against its range.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) with the first field out of range, its value and its
    /// range.
    pub fn validate(&self) -> Result<()> {
        let bytes = self.segment_bytes;
        if !(8192..=1 << 32).contains(&bytes) || !bytes.is_multiple_of(4096) {
            return Err(LogError::InvalidSegmentSize { bytes }.into());
        }

        self.validate_strategy()?;
        check_range("buffer_bytes", self.buffer_bytes as u128, 0, 1 << 30)?;
        check_range("pending_bytes_max", self.pending_bytes_max.into(), 4096, 1 << 40)?;
        check_range("pressure_timeout in ms", self.pressure_timeout.as_millis(), 0, 86_400_000)?;
        check_range("spare_segments", self.spare_segments as u128, 0, 64)?;
        check_range("open_segments_max", self.open_segments_max as u128, 1, 1 << 16)?;
        check_range("readers_max", self.readers_max as u128, 1, u128::from(u32::MAX))?;
        check_range("background_interval in us", self.background_interval.as_micros(), 1000, 3_600_000_000)?;
        self.retention.validate()?;
        if let Some(level) = self.compression_level
            && !(1..=22).contains(&level)
        {
            return Err(Error::invalid_argument(format_args!("compression_level {level} is not in 1..=22")));
        }

        match &self.archive {
            Some(archive) => archive.validate(),
            None if self.unarchived_segments_max > 0 => {
                Err(Error::invalid_argument("unarchived_segments_max requires archive to be set"))
            }
            None => Ok(()),
        }
    }

    fn validate_strategy(&self) -> Result<()> {
        let (records, ms) = match self.flush_strategy {
            FlushStrategy::Sync | FlushStrategy::Async => (None, None),
            FlushStrategy::Batched(records) => (Some(records), None),
            FlushStrategy::Periodic(ms) => (None, Some(ms)),
            FlushStrategy::BatchedOrPeriodic { records, ms } => (Some(records), Some(ms)),
        };
        check_range("flush_strategy records", records.unwrap_or(1).into(), 1, 1 << 32)?;
        check_range("flush_strategy ms", ms.unwrap_or(1).into(), 1, 3_600_000)
    }

    /// Returns the options of the underlying log.
    pub(super) fn log_options(&self) -> LogOptions {
        LogOptions {
            segment_bytes: self.segment_bytes,
            spare_segments: self.spare_segments,
            buffer_bytes: self.buffer_bytes,
            ids_contiguous: true,
            joined_bytes: JOINED_BYTES.get(),
            index: true,
            keys: self.encryption.clone(),
            ..LogOptions::default()
        }
    }
}

impl Retention {
    /// Checks both limits.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) for a limit of zero, which would keep nothing.
    pub fn validate(&self) -> Result<()> {
        if self.age.is_some_and(|age| age.is_zero()) {
            return Err(Error::invalid_argument("retention.age is zero"));
        }
        if self.bytes == Some(0) {
            return Err(Error::invalid_argument("retention.bytes is zero"));
        }
        Ok(())
    }
}

impl ArchiveConfig {
    fn validate(&self) -> Result<()> {
        let prefix = &self.prefix;
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"/-.".contains(&byte);
        let bad = prefix.is_empty() || prefix.len() > 512 || !prefix.bytes().all(is_allowed);
        if bad || prefix.starts_with('/') || prefix.ends_with('/') || prefix.contains("//") || prefix.contains("..") {
            let what = format_args!(
                "archive.prefix {prefix:?} must be 1 to 512 characters from a-z0-9/-., without empty components"
            );
            return Err(Error::invalid_argument(what));
        }
        check_range("archive.attempts_max", self.attempts_max.into(), 1, 1000)
    }
}

/// Builds an [`AofConfig`]; fields that are not set keep the values of the preset.
#[derive(Clone, Debug, Default)]
pub struct AofConfigBuilder(AofConfig);

macro_rules! setters {
    ($($field:ident: $type:ty,)*) => {$(
        #[doc = concat!("Sets [`AofConfig::", stringify!($field), "`].")]
        pub fn $field(mut self, $field: $type) -> AofConfigBuilder {
            self.0.$field = $field;
            self
        }
    )*};
}

impl AofConfigBuilder {
    setters! {
        segment_bytes: u64,
        flush_strategy: FlushStrategy,
        buffer_bytes: usize,
        pending_bytes_max: u64,
        unarchived_segments_max: usize,
        pressure_timeout: Duration,
        preallocate: bool,
        spare_segments: usize,
        open_segments_max: usize,
        readers_max: usize,
        retention: Retention,
        background_interval: Duration,
    }

    /// Resets all options to [`AofConfig::throughput`].
    pub fn throughput(self) -> AofConfigBuilder {
        AofConfigBuilder(AofConfig::throughput())
    }

    /// Resets all options to [`AofConfig::cost`].
    pub fn cost(self) -> AofConfigBuilder {
        AofConfigBuilder(AofConfig::cost())
    }

    /// Sets [`AofConfig::compression_level`].
    pub fn compression_level(mut self, level: i32) -> AofConfigBuilder {
        self.0.compression_level = Some(level);
        self
    }

    /// Sets [`AofConfig::encryption`].
    pub fn encryption(mut self, keys: KeyRing) -> AofConfigBuilder {
        self.0.encryption = Some(keys);
        self
    }

    /// Sets [`AofConfig::archive`].
    pub fn archive(mut self, archive: ArchiveConfig) -> AofConfigBuilder {
        self.0.archive = Some(archive);
        self
    }

    /// Checks and returns the configuration.
    ///
    /// # Errors
    /// Same as [`AofConfig::validate`].
    pub fn build(self) -> Result<AofConfig> {
        self.0.validate()?;
        Ok(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn presets_are_valid() {
        for config in [AofConfig::default(), AofConfig::throughput(), AofConfig::cost()] {
            config.validate().unwrap();
        }
    }

    #[test]
    fn bad_field_is_reported() {
        type Change = fn(&mut AofConfig);
        let cases: [(&str, Change); 15] = [
            ("segment_bytes", |config| config.segment_bytes = 4096),
            ("segment_bytes", |config| config.segment_bytes = 10_000),
            ("flush_strategy records", |config| config.flush_strategy = FlushStrategy::Batched(0)),
            ("flush_strategy ms", |config| config.flush_strategy = FlushStrategy::Periodic(3_600_001)),
            ("buffer_bytes", |config| config.buffer_bytes = 2 << 30),
            ("pending_bytes_max", |config| config.pending_bytes_max = 1),
            ("unarchived_segments_max", |config| config.unarchived_segments_max = 1),
            ("pressure_timeout", |config| config.pressure_timeout = Duration::from_secs(100_000)),
            ("spare_segments", |config| config.spare_segments = 65),
            ("open_segments_max", |config| config.open_segments_max = 0),
            ("readers_max", |config| config.readers_max = 0),
            ("retention.age", |config| config.retention.age = Some(Duration::ZERO)),
            ("retention.bytes", |config| config.retention.bytes = Some(0)),
            ("compression_level", |config| config.compression_level = Some(23)),
            ("background_interval", |config| config.background_interval = Duration::ZERO),
        ];

        for (field, change) in cases {
            let mut config = AofConfig::default();
            change(&mut config);
            let message = config.validate().unwrap_err().to_string();
            assert!(message.contains(field), "{message}");
        }
    }
}

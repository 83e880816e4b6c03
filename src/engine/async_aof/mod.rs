//! [`Aof`]: the record log for async code, on any executor and in any [`Env`].
//!
//! This is a thin layer over [`aidb::aof::Aof`](crate::aof::Aof) that moves calls which wait for the disk to worker
//! threads. [`run`](Aof::run) and [`log`](Aof::log) reach the rest of the API: tickets, cursors, batches and retention.
//!
//! A flush or close completes even if its future is dropped after the first poll. Under simulation, tasks can use only
//! the `async` methods, because the others may block.

mod metrics;

pub use metrics::{Counter, FlushMetrics, PerformanceMetrics};

use crate::aof;
use crate::aof::ArchiveConfig;
use crate::aof::archive::{self, ArchiveStorage};
use crate::base::{Error, ErrorKind, Result};
use crate::blocking::{Offloaded, OnCancel, blocking};
use aidb_env::Env;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A directory for a log or an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalFileSystem {
    dir: PathBuf,
}

/// The directory of an archive.
pub type AsyncFileSystem = LocalFileSystem;

impl LocalFileSystem {
    /// Uses directory `dir`, creating it if necessary.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn new(dir: impl AsRef<Path>) -> Result<LocalFileSystem> {
        let dir = Env::current().disk().absolute(dir.as_ref());
        Env::current().disk().create_dir_all(&dir).map_err(|error| Error::io("create directory", &dir, error))?;
        Ok(LocalFileSystem { dir })
    }

    /// Returns the directory.
    pub fn path(&self) -> &Path {
        &self.dir
    }
}

/// An archive in a directory; see [`archive::FilesystemArchiveStorage`].
#[derive(Clone, Debug)]
pub struct FilesystemArchiveStorage {
    storage: Arc<dyn ArchiveStorage>,
}

impl FilesystemArchiveStorage {
    /// Opens or creates an archive in the subdirectory `name` under `fs`. Several logs may share it.
    ///
    /// # Errors
    /// Any I/O error.
    pub async fn new(fs: Arc<AsyncFileSystem>, name: &str) -> Result<FilesystemArchiveStorage> {
        let root = fs.dir.join(name);
        let opened =
            blocking(&Env::current(), move || archive::FilesystemArchiveStorage::new(Env::current(), root)).await?;
        Ok(FilesystemArchiveStorage { storage: Arc::new(opened) })
    }
}

/// When the log syncs records without an explicit `flush`. Mirrors [`aof::FlushStrategy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushStrategy {
    /// After every append.
    Sync,
    /// Within a second, or once 8 MiB are pending.
    Async,
    /// Once this many records are pending. Must be at least 1.
    Batched(usize),
    /// This many milliseconds after the first pending record was appended. Must be at least 1.
    Periodic(u64),
    /// Combines `Batched` and `Periodic`, syncing at whichever comes first.
    BatchedOrPeriodic {
        /// As in [`FlushStrategy::Batched`].
        batch_size: usize,
        /// As in [`FlushStrategy::Periodic`].
        interval_ms: u64,
    },
}

impl From<FlushStrategy> for aof::FlushStrategy {
    fn from(strategy: FlushStrategy) -> aof::FlushStrategy {
        match strategy {
            FlushStrategy::Sync => aof::FlushStrategy::Sync,
            FlushStrategy::Async => aof::FlushStrategy::Async,
            FlushStrategy::Batched(records) => aof::FlushStrategy::Batched(records as u64),
            FlushStrategy::Periodic(ms) => aof::FlushStrategy::Periodic(ms),
            FlushStrategy::BatchedOrPeriodic { batch_size, interval_ms } => {
                aof::FlushStrategy::BatchedOrPeriodic { records: batch_size as u64, ms: interval_ms }
            }
        }
    }
}

/// Options for opening a log. All other [`aof::AofConfig`] options keep their defaults.
#[derive(Clone, Debug, PartialEq)]
pub struct AofConfig {
    /// Segment file size in bytes, which must be a multiple of 4096 between 8 KiB and 4 GiB. Default 64 MiB. See
    /// [`aof::AofConfig::segment_bytes`].
    pub segment_size: u64,
    /// When the log syncs automatically. Defaults to every 1,000 records or 100 ms.
    pub flush_strategy: FlushStrategy,
    /// Number of segment files to keep open for reading, at least 1. Default 64. See
    /// [`aof::AofConfig::open_segments_max`].
    pub segment_cache_size: usize,
    /// Whether to preallocate the next segment file. Default true.
    pub pre_allocate_enabled: bool,
    /// Ignored. The next segment is always preallocated in the background once the active one is a quarter full.
    pub pre_allocate_threshold: f64,
    /// Whether full segments are moved to the archive. Default true.
    pub archive_enabled: bool,
    /// Number of most recently archived segments to keep on the local disk. Default 1.
    pub archive_threshold: usize,
    /// The zstd level for archived segments, from 1 (fastest) to 22, or 0 to disable compression. Default 3.
    pub archive_compression_level: i32,
    /// Ignored, because each segment contains its own index.
    pub index_path: Option<String>,
}

impl Default for AofConfig {
    fn default() -> AofConfig {
        let log = aof::AofConfig::default();
        AofConfig {
            segment_size: log.segment_bytes,
            flush_strategy: FlushStrategy::BatchedOrPeriodic { batch_size: 1000, interval_ms: 100 },
            segment_cache_size: log.open_segments_max,
            pre_allocate_enabled: log.preallocate,
            pre_allocate_threshold: 0.25,
            archive_enabled: true,
            archive_threshold: 1,
            archive_compression_level: 3,
            index_path: None,
        }
    }
}

impl AofConfig {
    fn into_log_config(self, storage: Arc<dyn ArchiveStorage>) -> aof::AofConfig {
        let archive = ArchiveConfig { local_segments: self.archive_threshold, ..ArchiveConfig::new(storage) };
        aof::AofConfig {
            segment_bytes: self.segment_size,
            flush_strategy: self.flush_strategy.into(),
            open_segments_max: self.segment_cache_size,
            preallocate: self.pre_allocate_enabled,
            compression_level: Some(self.archive_compression_level).filter(|level| *level != 0),
            archive: self.archive_enabled.then_some(archive),
            ..aof::AofConfig::default()
        }
    }
}

/// A record log with async methods for operations that wait for the disk. Clones are cheap and share the same log.
///
/// ```
/// # use aidb_engine as aidb;
/// use aidb::async_aof::{Aof, AofConfig, FilesystemArchiveStorage, LocalFileSystem};
/// use std::sync::Arc;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> aidb::Result<()> {
/// # let dir = tempfile::tempdir().unwrap();
/// let fs = LocalFileSystem::new(dir.path().join("log"))?;
/// let archive = Arc::new(LocalFileSystem::new(dir.path().join("archive"))?);
/// let archive = Arc::new(FilesystemArchiveStorage::new(archive, "events").await?);
/// let aof = Aof::open_with_fs_and_config(fs, archive, AofConfig::default()).await?;
/// let id = aof.append(b"first")?;
/// aof.flush().await?;
/// assert_eq!(aof.read(id)?.unwrap(), b"first");
/// # aof.close().await
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Aof {
    log: Arc<Offloaded<aof::Aof>>,
}

impl Aof {
    /// Opens or creates the log in the directory given by `fs`. Full segments are moved to `archive`, unless `config`
    /// disables archiving.
    ///
    /// # Errors
    /// Same as [`aof::Aof::open`]. An out-of-range option is reported under its name in [`aof::AofConfig`].
    pub async fn open_with_fs_and_config(
        fs: LocalFileSystem,
        archive: Arc<FilesystemArchiveStorage>,
        config: AofConfig,
    ) -> Result<Aof> {
        Aof::open_in(Env::current(), fs.dir, config.into_log_config(archive.storage.clone())).await
    }
}

impl Aof {
    /// Opens or creates the log in `dir` using `env`, which may be a simulated host.
    ///
    /// # Errors
    /// Same as [`aof::Aof::open`].
    pub async fn open_in(env: Env, dir: impl AsRef<Path>, config: aof::AofConfig) -> Result<Aof> {
        let dir = env.disk().absolute(dir.as_ref());
        let log = Offloaded::open(env.clone(), &dir.clone(), move || Ok(aof::Aof::open(env, dir, config)?.0)).await?;
        Ok(Aof { log: Arc::new(log) })
    }

    /// Returns the underlying blocking log, which has the full API.
    pub fn log(&self) -> &aof::Aof {
        self.log.target_now()
    }

    /// Appends a record and returns its id.
    ///
    /// This copies the record into memory, and only blocks the calling thread if
    /// [`pending_bytes_max`](aof::AofConfig::pending_bytes_max) bytes are already waiting to be synced.
    ///
    /// # Errors
    /// Same as [`aof::Aof::append`].
    ///
    /// # Durability
    /// The record survives a power loss after the next [`flush`](Self::flush), or after a sync by the flush strategy.
    pub fn append(&self, record: &[u8]) -> Result<u64> {
        self.log().append(record).map(|ticket| ticket.ids().start)
    }

    /// Appends a record, and returns its id once it is durable. Concurrent calls share a sync, and their records are
    /// ordered by the first poll of each future.
    ///
    /// # Errors
    /// Same as [`aof::Aof::append`] and [`aof::Ticket::wait`].
    ///
    /// # Cancellation
    /// The record is still appended, unless 16 MiB of cancelled appends are already queued.
    pub async fn append_durable(&self, record: impl Into<Vec<u8>>) -> Result<u64> {
        let record = record.into();
        let wait = |_: &aof::Aof, ticket: aof::Ticket| ticket.wait().map(|()| ticket.ids().start);
        self.log.write(record.len(), OnCancel::RunIfRoom, move |log| log.append(&record), wait).await
    }

    /// Runs `call` with the blocking log on a worker thread, for example to read records without blocking the task.
    ///
    /// # Errors
    /// Returns any error from `call`. A panic in `call` is also returned as an error.
    ///
    /// # Cancellation
    /// `call` runs to completion if it has started, and is skipped otherwise.
    pub async fn run<T: Send + 'static>(
        &self,
        call: impl FnOnce(&aof::Aof) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.log.call(call).await
    }

    /// Makes everything appended before the call durable.
    ///
    /// # Errors
    /// Same as [`aof::Aof::flush`].
    pub async fn flush(&self) -> Result<()> {
        self.log.in_order(aof::Aof::flush).await
    }

    /// Reads record `id` on the calling thread. Returns `None` if it is not durable yet or has been truncated.
    ///
    /// # Errors
    /// Same as [`aof::Aof::read`].
    pub fn read(&self, id: u64) -> Result<Option<Vec<u8>>> {
        match self.log().read(id) {
            Ok(record) => Ok(Some(record.bytes.to_vec())),
            Err(error) if error.kind() == &ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns a live handle to the flush statistics.
    pub fn flush_metrics(&self) -> FlushMetrics {
        FlushMetrics::new(self.log().metric_sources().0)
    }

    /// Returns a live handle to the append and cache counters.
    pub fn performance_metrics(&self) -> PerformanceMetrics {
        PerformanceMetrics::new(&self.log().metric_sources().1)
    }

    /// Makes everything durable and closes the log for all clones.
    ///
    /// # Errors
    /// Same as [`aof::Aof::close`].
    pub async fn close(&self) -> Result<()> {
        self.log.in_order(aof::Aof::close).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::Ordering::Relaxed;

    async fn open(dir: &Path, config: AofConfig) -> Result<Aof> {
        let archive = Arc::new(AsyncFileSystem::new(dir.join("archive"))?);
        let archive = Arc::new(FilesystemArchiveStorage::new(archive, "log").await?);
        Aof::open_with_fs_and_config(LocalFileSystem::new(dir.join("data"))?, archive, config).await
    }

    #[tokio::test]
    async fn flushed_records_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let config = AofConfig { flush_strategy: FlushStrategy::Batched(1000), ..AofConfig::default() };
        let aof = open(dir.path(), config.clone()).await.unwrap();
        let first = aof.append(b"first").unwrap();
        let second = aof.append(b"").unwrap();
        assert_eq!((first, second, aof.read(first).unwrap()), (1, 2, None), "not durable yet");
        aof.flush().await.unwrap();
        assert_eq!(aof.read(first).unwrap().unwrap(), b"first");
        assert_eq!((aof.read(second).unwrap(), aof.read(3).unwrap()), (Some(Vec::new()), None));
        let metrics = aof.flush_metrics();
        assert_eq!((metrics.total_records_flushed.load(Relaxed), metrics.flush_success_rate()), (2, 100.0));
        aof.close().await.unwrap();
        assert_eq!(aof.append(b"late").unwrap_err().kind(), &ErrorKind::Closed);
        let aof = open(dir.path(), config).await.unwrap();
        assert_eq!(aof.read(first).unwrap().unwrap(), b"first");
        aof.close().await.unwrap();
    }

    #[tokio::test]
    async fn metrics_are_live_and_do_not_keep_the_log_open() {
        let dir = tempfile::tempdir().unwrap();
        let config = AofConfig {
            segment_size: 8192,
            flush_strategy: FlushStrategy::Batched(1000),
            archive_enabled: false,
            ..AofConfig::default()
        };
        let aof = open(dir.path(), config.clone()).await.unwrap();
        let (counters, flushes) = (aof.performance_metrics(), aof.flush_metrics());
        assert_eq!((counters.total_appends.load(Relaxed), flushes.get_flush_latency_percentile(99.0)), (0, None));

        for _ in 0..10 {
            aof.append_durable([7; 3000]).await.unwrap();
        }
        aof.read(1).unwrap().unwrap();
        let [hits, misses] = [&counters.cache_hits, &counters.cache_misses].map(|counter| counter.load(Relaxed));
        aof.read(1).unwrap().unwrap();
        assert!(
            misses > 0 && counters.cache_misses.load(Relaxed) == misses && counters.cache_hits.load(Relaxed) > hits
        );

        aof.close().await.unwrap();
        drop(aof);
        open(dir.path(), config).await.unwrap().close().await.unwrap();
        assert_eq!((counters.total_appends.load(Relaxed), flushes.total_records_flushed.load(Relaxed)), (10, 10));
        let [median, longest] = [50.0, 100.0].map(|at| flushes.get_flush_latency_percentile(at).unwrap());
        assert!(median <= longest && flushes.average_flush_latency_us() <= longest);
    }

    #[tokio::test(start_paused = true)]
    async fn no_call_times_out_under_a_paused_clock() {
        let dir = tempfile::tempdir().unwrap();
        let calls = async {
            let aof = open(dir.path(), AofConfig { segment_size: 8192, ..AofConfig::default() }).await?;
            aof.append_durable("first").await?;
            aof.flush().await?;
            aof.close().await
        };
        tokio::time::timeout(std::time::Duration::from_millis(1), calls).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn settings_reach_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let config = AofConfig { segment_size: 8192, archive_threshold: 2, ..AofConfig::default() };
        let aof = open(dir.path(), config.clone()).await.unwrap();
        for _ in 0..40 {
            aof.append(&[7; 1000]).unwrap();
        }
        aof.flush().await.unwrap();
        assert!(aof.log().segments().len() >= 5, "segments of 8 KiB hold 8 of these");
        aof.close().await.unwrap();
        let refused = open(dir.path(), AofConfig { segment_size: 5, ..config }).await.unwrap_err();
        assert!(refused.to_string().contains("segment_bytes 5"), "{refused}");
    }
}

//! [`Aof`], the public handle to a record store built on the log.
//!
//! The store is thread-safe. Record IDs are consecutive from 1, and each batch is stored in one frame of the underlying
//! log.
//!
//! | file | job |
//! |---|---|
//! | `config` | options |
//! | `append` | appending |
//! | `ticket` | waiting for one batch |
//! | `durable` | following the durable end |
//! | `flush` | the flusher's thread and the strategies |
//! | `backpressure` | appends that wait for space |
//! | `background` | the background thread |
//! | `retention` | truncation, pins, retention |
//! | `ages` | the age of records, robust against changes of the wall clock |
//! | `archiving` | the archive, if there is one |
//! | `segments` | the list of all segments, local and archived |
//! | `reading` | cursors |
//! | `view` | the segments of a read-only store |
//! | `verify` | checking every byte |
//! | `metrics` | counters |
//! | `errors` | passing errors of both threads to callers |
//!
//! **Invariants**
//! - The store owns the directory from open to close. No thread of the store writes there afterwards, even while
//!   tickets exist.
//! - An append takes one lock, the log's own, and reads no clock.
//! - Records become durable in the order of their ids.
//!
//! **Checked by** `a_dropped_store_keeps_its_records_and_frees_the_directory`,
//! `acknowledged_frames_survive_tolerated_faults` and `eight_threads_lose_nothing_and_leave_no_gap`.

mod ages;
mod append;
#[cfg(test)]
mod archive_tests;
mod archiving;
mod background;
mod backpressure;
mod config;
mod durable;
mod errors;
mod flush;
mod metrics;
mod reading;
mod retention;
#[cfg(test)]
mod retention_tests;
mod segments;
#[cfg(test)]
mod tests;
mod ticket;
mod verify;
#[cfg(test)]
mod verify_tests;
mod view;
#[cfg(test)]
mod view_tests;

pub use config::{AofConfig, AofConfigBuilder, ArchiveConfig, FlushStrategy, Retention};
pub use durable::{Changed, DurableWatch};
#[cfg(feature = "async")]
pub(crate) use metrics::MetricSource;
pub use metrics::PerformanceMetrics;
pub use reading::AofReader;
pub use ticket::Ticket;

use super::archive::reconcile;
use super::archive::reconcile::ReconcileReport;
use super::manifest::{Edit, Manifest, SegmentEntry};
use super::reader_pool::ReaderPool;
use crate::base::file_check::hold_and_lock;
use crate::base::logging;
use crate::base::{Error, Result, report_panic, while_dropping};
use crate::log::handle::Log;
use crate::log::metrics::FlushCause;
use crate::log::types;
use crate::log::types::Lsn;
use aidb_env::{DirLock, Env, JoinHandle, Mono, Mutex};
use archiving::Archive;
use background::Background;
use errors::Errors;
use flush::Flusher;
use retention::RetentionState;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A durable sequence of records in one directory. Cheap to clone; clones are the same store.
///
/// ```
/// # mod aidb { pub use {aidb_engine::*, aidb_env as env}; }
/// use aidb::aof::{Aof, AofConfig};
/// use aidb::env::Env;
/// # let dir = tempfile::tempdir()?;
/// let (aof, _report) = Aof::open(Env::current(), dir.path(), AofConfig::default())?;
/// let ticket = aof.append(b"first")?;
/// aof.append_batch(&["second", "third"])?.wait()?;
/// assert!(ticket.is_durable());
/// aof.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Durability
/// Once a wait on a [`Ticket`] returns, its records and all earlier ones survive a power loss. Some prefix of the later
/// batches also survives. [`FlushStrategy`] determines when the store syncs on its own. Dropping the last handle closes
/// the store, but only [`close`](Aof::close) reports errors.
#[derive(Clone)]
pub struct Aof {
    shared: Arc<Shared>,
    owner: Arc<Owner>,
}

impl std::fmt::Debug for Aof {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Aof").field("path", &self.shared.dir).finish_non_exhaustive()
    }
}

/// The state shared by handles, tickets and threads.
struct Shared {
    env: Env,
    dir: PathBuf,
    config: AofConfig,
    log: Log,
    readers: Arc<ReaderPool>,
    manifest: Arc<Manifest>,
    archive: Archive,
    flusher: Flusher,
    background: Background,
    errors: Errors,
    counters: Counters,
    /// The cause recorded for a flush that a waiting thread leads.
    wait_cause: FlushCause,
    /// The highest fencing token seen so far.
    fence: Mutex<u64>,
    retention_state: Mutex<RetentionState>,
    /// The oldest visible record.
    first_id: AtomicU64,
    /// The next ID when the store was opened.
    opened_id: u64,
    opened: Mono,
    /// Set once the store starts closing.
    closing: AtomicBool,
    /// No further record will become durable.
    closed: AtomicBool,
    dir_lock: Mutex<Option<DirLock>>,
    threads: Mutex<Vec<JoinHandle>>,
}

/// Backpressure counters.
#[derive(Default)]
struct Counters {
    pressure_waits: AtomicU64,
    would_block: AtomicU64,
}

/// Closes the store when the last handle is dropped. This is separate from `Shared`, which the threads also keep alive.
struct Owner(Arc<Shared>);

impl Drop for Owner {
    fn drop(&mut self) {
        while_dropping(|| self.0.close_on_drop());
    }
}

/// Results of opening a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// Report on the local segments.
    pub log: types::RecoveryReport,
    /// The oldest visible record.
    pub first_id: u64,
    /// The ID of the next record.
    pub next_id: u64,
    /// Report on the manifest and the archive.
    pub archive: ReconcileReport,
}

impl Aof {
    /// Opens the store in directory `dir` of `env`, creating it if there is none.
    ///
    /// # Errors
    /// [`Locked`](crate::ErrorKind::Locked) if the store is already open,
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if an option is out of range,
    /// [`Corruption`](crate::ErrorKind::Corruption) with the file and offset, or an I/O error. A failed open loses
    /// nothing and can be retried.
    pub fn open(env: Env, dir: impl AsRef<Path>, config: AofConfig) -> Result<(Aof, RecoveryReport)> {
        Self::open_dir(env, dir.as_ref(), config)
    }

    fn open_dir(env: Env, dir: &Path, config: AofConfig) -> Result<(Aof, RecoveryReport)> {
        config.validate()?;
        let dir = &env.disk().absolute(dir);
        env.disk().create_dir_all(dir).map_err(|error| Error::io("create directory", dir, error))?;
        let (env, dir_lock) = hold_and_lock(&env, dir)?;
        // This must come first, because opening the log would create a new one if its files are missing.
        let prepared = reconcile::prepare(&env, dir)?;

        // Sealed segments are checked by their headers only; cursors check the frames they read.
        let ids_durable = prepared.manifest.with(|state| state.first_id);
        let options = types::LogOptions { replay_from: Lsn(u64::MAX), ids_durable, ..config.log_options() };
        let (log, log_report) = Log::open(env.clone(), dir, options, &mut |_| Ok(()))?;
        let (manifest, archive_report) = prepared.reconcile(&log, archiving::source(&config))?;
        let archive = Archive::new(&env, dir, &config, &log, &manifest)?;
        let first_id = manifest.with(|state| state.first_id).max(1);
        let report = RecoveryReport { log: log_report, first_id, next_id: log.next_id(), archive: archive_report };
        let shared = Arc::new(Shared::new(env, dir, config, (log, manifest, archive), &report, dir_lock));

        // From this point on, dropping the handle stops the started threads.
        let aof = Aof { shared: Arc::clone(&shared), owner: Arc::new(Owner(shared)) };
        aof.start_threads()?;
        Ok((aof, report))
    }

    fn start_threads(&self) -> Result<()> {
        let shared = &self.shared;
        let spawn = |name: &'static str, body: fn(&Shared)| {
            let shared = Arc::clone(shared);
            let guarded = move || report_panic(|| body(&shared), |panic| shared.on_thread_panic(name, panic));
            let spawned = self.shared.env.spawn(name, guarded);
            spawned.map_err(|error| Error::io("start a thread for", &self.shared.dir, error))
        };
        let flusher = spawn("aidb-aof-flush", |shared| shared.run_flusher())?;
        shared.threads.lock().push(flusher);
        let background = spawn("aidb-aof-back", |shared| shared.run_background())?;
        shared.threads.lock().push(background);
        Ok(())
    }

    /// Blocks until everything appended so far is durable.
    ///
    /// # Errors
    /// Same as [`Ticket::wait`], or a background error, which is returned only once.
    pub fn flush(&self) -> Result<()> {
        self.shared.take_background_error()?;
        self.shared.log.sync_to(self.shared.log.end())
    }

    /// Returns the position up to which the log is durable.
    pub fn durable(&self) -> Lsn {
        self.shared.log.durable()
    }

    /// Returns the ID after the last durable record.
    pub fn durable_id(&self) -> u64 {
        self.shared.durable_id()
    }

    /// Returns the ID that the next record will get.
    pub fn next_id(&self) -> u64 {
        self.shared.log.next_id()
    }

    /// Returns a watch on the durable end of the store.
    pub fn watch_durable(&self) -> DurableWatch {
        DurableWatch::new(&self.shared)
    }

    /// Returns the last 64 background errors at most, oldest first. Each is also returned once by the next append,
    /// flush or close, except for archive errors, since segments stay local until the archive accepts them.
    pub fn background_errors(&self) -> Vec<Error> {
        self.shared.errors.kept()
    }

    /// Returns all segments, oldest first, archived ones included; the last one is the active one.
    pub fn segments(&self) -> Vec<SegmentEntry> {
        self.shared.entries()
    }

    /// Seals the active segment, if it holds a record, so that it can be archived. Returns the start of the next one.
    ///
    /// # Errors
    /// [`NoSpace`](crate::ErrorKind::NoSpace) if the next segment has no space: nothing has changed; or as
    /// [`flush`](Self::flush).
    ///
    /// # Durability
    /// Everything before the returned position survives a power loss.
    pub fn seal(&self) -> Result<Lsn> {
        self.shared.take_background_error()?;
        let next = self.shared.log.seal()?;
        self.shared.background.kick();
        Ok(next)
    }

    /// Returns the absolute path at which the directory was opened, even if it has been moved since.
    pub fn path(&self) -> &Path {
        &self.shared.dir
    }

    /// Syncs all records, stops the background threads and unlocks the directory. Further appends are rejected. This is
    /// idempotent.
    ///
    /// # Errors
    /// Same as [`flush`](Self::flush). The directory is released in any case.
    pub fn close(&self) -> Result<()> {
        self.owner.0.close()
    }
}

impl Shared {
    fn new(
        env: Env,
        dir: &Path,
        config: AofConfig,
        (log, manifest, archive): (Log, Arc<Manifest>, Archive),
        report: &RecoveryReport,
        dir_lock: DirLock,
    ) -> Shared {
        let state = manifest.state();
        let retention_state =
            RetentionState { retention: config.retention, pins: state.pins.clone(), ages: ages::Ages::default() };
        let readers = reading::readers(&log, &config, &manifest, archive.remote());
        let is_sync = config.flush_strategy == FlushStrategy::Sync;
        Shared {
            dir: dir.to_path_buf(),
            log,
            readers,
            manifest,
            archive,
            flusher: Flusher::default(),
            background: Background::default(),
            errors: Errors::default(),
            counters: Counters::default(),
            wait_cause: if is_sync { FlushCause::Sync } else { FlushCause::Forced },
            fence: Mutex::new(state.fence),
            retention_state: Mutex::new(retention_state),
            first_id: AtomicU64::new(report.first_id),
            opened_id: report.next_id,
            opened: env.now(),
            closing: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            dir_lock: Mutex::new(Some(dir_lock)),
            threads: Mutex::new(Vec::new()),
            config,
            env,
        }
    }

    /// Returns the ID after the last durable record.
    fn durable_id(&self) -> u64 {
        self.opened_id + self.log.durable_records()
    }

    /// Makes `edit` durable.
    fn commit(&self, edit: Edit) -> Result<()> {
        self.manifest.commit(&[edit])
    }

    /// Poisons the store after thread `name` panics, because records would no longer be synced or archived.
    fn on_thread_panic(&self, name: &str, message: &str) {
        self.background_failed(self.log.poison_after_panic(&format!("thread {name}"), message));
    }

    /// Stops and joins both threads.
    fn stop_threads(&self) {
        self.flusher.stop();
        self.background.stop();
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            thread.join();
        }
    }

    /// Waits for in-flight writes and then unlocks the directory.
    fn release_lock(&self) {
        self.log.abandon();
        self.manifest.abandon();
        self.closed.store(true, Ordering::Release);
        self.log.watch().notify();
        self.dir_lock.lock().take();
    }

    /// Fails in a forked child, where the store's threads do not exist.
    #[inline]
    fn check_process(&self) -> Result<()> {
        self.log.check_process().inspect_err(|_| self.release_inherited_lock())
    }

    /// Closes a forked child's copy of the directory lock, which would otherwise prevent reopening the store after the
    /// parent exits. Uses `try_lock`, because a mutex held at the fork is never released in the child.
    #[cold]
    fn release_inherited_lock(&self) {
        if let Some(mut lock) = self.dir_lock.try_lock() {
            lock.take();
        }
    }

    fn close(&self) -> Result<()> {
        self.check_process()?;
        if self.closing.swap(true, Ordering::AcqRel) {
            return Ok(());
        }
        self.stop_threads();
        let closed = self.log.close();
        let manifest_closed = self.manifest.close();
        self.release_lock();
        closed.and(manifest_closed).and(self.take_background_error())
    }

    /// Closes the store after its last handle was dropped.
    fn close_on_drop(&self) {
        if self.check_process().is_err() || self.closing.load(Ordering::Acquire) {
            return;
        }

        // If the disk is unavailable, signal the threads to exit without waiting for them.
        if self.env.disk().free_space(&self.dir).is_err() {
            self.closing.store(true, Ordering::Release);
            self.flusher.stop();
            self.background.stop();
            return;
        }

        if let Err(error) = self.close() {
            logging::warn!(dir = %self.dir.display(), %error, "failed to close a dropped log; its last records may be lost");
        }
    }
}

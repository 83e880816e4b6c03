//! The memory engine's append-only file, which is loaded at startup, appended to by the databases and rewritten as it
//! grows.
//!
//! Without `appendonly`, `BGREWRITEAOF` writes a file for other servers to load, and then closes it. It does the same
//! for data on disk, which has its own log.
//!
//! Callers such as [`AppendOnlyLog::adopt`] and [`rewrite`](AppendOnlyLog::rewrite) only record a request and return. One
//! background thread carries out the recorded requests one after another, and ends when none is left.
//!
//! After a failed sync or a full resync from a master, the log accepts no commands until it is rewritten. The rewrite
//! is retried once a minute.
//!
//! **Invariant:** the log either contains all the data or does not exist. A log created for non-empty databases gets
//! its final name only once it holds their data. **Tripped by** `cmdlog_begins_unnamed`. **Checked by**
//! `a_log_that_begins_late_is_named_with_its_base`.

use std::sync::Arc;
use std::time::Duration;

use aidb_redis::command::append_only::load as load_log;
use aidb_redis::persistence::append_only::load::{LogEnd, TailPolicy};

use super::dataset::Dataset;
use crate::config::{Config, EngineKind, setting};
use crate::error::ServerError;
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_env::{Condvar, Env, Mono};
use aidb_env::{Mutex, hooks};
use aidb_redis::command::append_only::LoadedLog;
use aidb_redis::command::{Databases, append_only};
use aidb_redis::persistence::append_only::{Files, LogPaths};

/// The polling interval while waiting for another rewrite.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The delay before a failed rewrite is retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The memory engine's AOF settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Settings {
    enabled: bool,
    /// Whether the base file is an RDB file.
    has_snapshot: bool,
    /// The percentage growth since the last rewrite that triggers the next one. 0 disables automatic rewrites.
    growth_percent: u64,
    /// The minimum log size for an automatic rewrite, in bytes.
    bytes_min: u64,
    /// Whether commands are annotated with timestamps (`aof-timestamp-enabled`).
    has_timestamps: bool,
}

/// Pending requests, and the state of the last rewrite.
#[derive(Default)]
struct Work {
    settings: Settings,
    /// Whether a rewrite is pending.
    rewrite_requested: bool,
    /// Set while a thread is running jobs, and until the data is loaded. `writing_since` is when the current write
    /// started.
    busy: bool,
    writing_since: Option<Mono>,
    /// Set from when `appendonly` is turned off until the pending jobs are done.
    is_closing: bool,
    /// When the last attempt failed; `None` after a success.
    failed_at: Option<Mono>,
    /// Size of the log after it was loaded or rewritten, in bytes.
    base_bytes: u64,
    report: Report,
}

/// Rewrite statistics for `INFO`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Report {
    /// How long the current rewrite has been running, if there is one.
    pub(crate) writing: Option<Duration>,
    /// How long the last rewrite took.
    pub(crate) last: Option<Duration>,
    /// The number of successful rewrites.
    pub(crate) count: u64,
    /// Failures since the last success.
    pub(crate) failures: u64,
    /// The log's current size and its size after the last load or rewrite, in bytes.
    pub(crate) bytes: Option<(u64, u64)>,
}

/// Maintains the memory engine's append-only file.
pub(crate) struct AppendOnlyLog {
    env: Env,
    paths: LogPaths,
    dataset: Arc<Dataset>,
    databases: Arc<Databases>,
    work: Mutex<Work>,
    closed: Condvar,
}

/// A job for the background thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Job {
    /// Create a log for databases that may hold data.
    Create,
    /// Rewrite the log.
    Rewrite,
    /// Close the log.
    Close,
}

impl Settings {
    fn of(config: &Config) -> Settings {
        Settings {
            enabled: config.engine == EngineKind::Memory && config.logs_writes(),
            has_snapshot: config.value(setting::AOF_USE_RDB_PREAMBLE),
            growth_percent: config.value(setting::AUTO_AOF_REWRITE_PERCENTAGE),
            bytes_min: config.value(setting::AUTO_AOF_REWRITE_MIN_SIZE),
            has_timestamps: config.value(setting::AOF_TIMESTAMP_ENABLED),
        }
    }
}

impl AppendOnlyLog {
    /// Prepares the log for the empty `databases`. Nothing is written before
    /// [`begin_if_missing`](Self::begin_if_missing).
    pub(super) fn new(
        env: Env,
        config: &Config,
        databases: Arc<Databases>,
        dataset: Arc<Dataset>,
    ) -> Arc<AppendOnlyLog> {
        let data_dir = env.disk().absolute(&config.data_dir);
        let paths = LogPaths {
            data_dir,
            dir_name: config.value(setting::APPENDDIRNAME),
            file_name: config.value(setting::APPENDFILENAME),
        };
        let work = Work { settings: Settings::of(config), busy: true, ..Work::default() };
        let closed = Condvar::default();
        Arc::new(AppendOnlyLog { env, paths, dataset, databases, work: Mutex::new(work), closed })
    }

    /// Loads the log into the databases, if `appendonly` is on, and attaches it for further commands.
    ///
    /// # Errors
    /// Fails if the log cannot be loaded, in which case no file is modified.
    pub(super) fn load_at_start(&self, config: &Config) -> Result<(), ServerError> {
        if !Settings::of(config).enabled {
            return Ok(());
        }
        let allow_torn = config.value(setting::AOF_LOAD_TRUNCATED);
        let corrupt_bytes_limit = Some(config.value(setting::AOF_LOAD_CORRUPT_TAIL_MAX_SIZE));
        self.load(config, TailPolicy { allow_torn, corrupt_bytes_limit }).map_err(ServerError::from)
    }

    /// Creates the log if `appendonly` is on and none exists, seeding it with any data loaded from a snapshot.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(crate) fn begin_if_missing(&self) -> Result<(), ServerError> {
        let settings = self.work.lock().settings;
        if settings.enabled && self.databases.command_log().is_none() {
            self.work.lock().base_bytes = self.begin(settings)?;
        }
        self.work.lock().busy = false;
        Ok(())
    }

    /// Checks that the directory and file names have no path components.
    fn check_names(&self) -> Result<()> {
        let is_plain = |name: &str| !name.is_empty() && !name.contains('/') && !name.starts_with('.');
        match [&self.paths.dir_name, &self.paths.file_name].into_iter().find(|name| !is_plain(name)) {
            None => Ok(()),
            Some(name) => Err(Error::invalid_argument(format_args!(
                "{name:?}: appenddirname and appendfilename must be names without a path"
            ))),
        }
    }

    fn load(&self, config: &Config, policy: TailPolicy) -> Result<()> {
        self.check_names()?;
        let AppendOnlyLog { env, paths, databases, .. } = self;
        let check = |end| self.dataset.check_log(config, end);
        let Some(LoadedLog { files, needs_rewrite }) = load_log(env, databases, paths, policy, &check)? else {
            return Ok(());
        };
        if let Some((path, at)) = &files.torn {
            hooks::reached("server.append_only_torn");
            let path = path.display();
            tracing::warn!(
                %path,
                offset = %at,
                "truncating an incomplete command or transaction at the end of the append-only file"
            );
        }

        hooks::reached("server.append_only_loaded");
        tracing::info!(commands = %files.commands, dir = %paths.dir().display(), "loaded the append-only file");
        let mut work = self.work.lock();
        work.base_bytes = files.bytes;
        work.rewrite_requested |= needs_rewrite;
        Ok(())
    }

    /// Applies changed settings.
    pub(crate) fn adopt(self: &Arc<Self>, config: &Config) {
        let settings = Settings::of(config);
        if let Some(log) = self.databases.command_log() {
            log.set_dated(settings.has_timestamps);
        }
        self.update_work(|work| {
            if work.settings.enabled != settings.enabled {
                work.failed_at = None;
                work.is_closing = !settings.enabled;
            }
            work.settings = settings;
        });
    }

    /// Waits until a log that was turned off is closed, which may have to follow a rewrite. The caller must hold no
    /// lock of the databases.
    pub(super) fn await_close(&self) {
        let mut work = self.work.lock();
        while work.is_closing && work.busy {
            self.closed.wait(&mut work);
        }
    }

    /// Returns whether the server keeps a log, unlike one that `BGREWRITEAOF` only exports.
    pub(super) fn is_logging(&self) -> bool {
        let work = self.work.lock();
        (work.settings.enabled || work.is_closing) && self.databases.command_log().is_some()
    }

    /// Returns how far the log reaches, unless a job is running, which may be creating or closing it.
    pub(super) fn settled_end(&self) -> Option<LogEnd> {
        let work = self.work.lock();
        let log = if work.busy { None } else { self.databases.command_log() };
        drop(work);
        log.map(|log| log.end())
    }

    /// Starts a rewrite in the background. Returns false if one is running or requested.
    pub(crate) fn rewrite(self: &Arc<Self>) -> bool {
        let mut is_new = false;
        self.update_work(|work| {
            is_new = work.writing_since.is_none() && !work.rewrite_requested;
            work.rewrite_requested |= is_new;
        });
        is_new
    }

    /// Rewrites the log on the calling thread, first waiting for any rewrite in progress.
    ///
    /// # Errors
    /// Fails if the log cannot be written. The rewrite is then retried in the background.
    pub(crate) fn rewrite_now(&self) -> Result<(), ServerError> {
        self.rewrite_if(|| true)
    }

    /// Waits until the log contains the last full resync, or a rewrite has failed.
    pub(crate) fn await_copy(&self) {
        // Ignore the result: a failure is logged, and is also reported when writes are rejected.
        let _ = self.rewrite_if(|| self.databases.command_log().is_some_and(|log| log.is_outdated()));
    }

    /// Rewrites the log if it has lost a file or has stopped, because the data is about to leave memory.
    pub(super) fn rewrite_if_broken(&self) {
        // A running rewrite may have replaced a lost manifest already, but the log resumes only when it ends.
        let is_broken =
            || self.databases.command_log().is_some_and(|log| log.check_files().is_err() || log.is_stopped());
        // Ignore the result: the log stays stopped after a failure, so the final sync reports it.
        let _ = self.rewrite_if(is_broken);
    }

    fn rewrite_if(&self, is_needed: impl Fn() -> bool) -> Result<(), ServerError> {
        loop {
            if !is_needed() {
                return Ok(());
            }
            let mut work = self.work.lock();
            if !work.busy {
                work.busy = true;
                work.rewrite_requested = true;
                work.failed_at = None;
                break;
            }
            drop(work);
            self.env.sleep(POLL_INTERVAL);
        }

        self.run();
        let mut work = self.work.lock();
        work.rewrite_requested |= work.failed_at.is_some();
        if work.failed_at.is_none() { Ok(()) } else { Err("cannot write the append-only file, see the log".into()) }
    }

    /// Requests a rewrite if the log has grown enough, and retries after a failure. Must be called each second.
    pub(crate) fn check_auto_rewrite(self: &Arc<Self>) {
        let log = self.databases.command_log();
        self.update_work(|work| {
            let Settings { growth_percent, bytes_min, .. } = work.settings;
            let bytes = log.as_ref().map_or(0, |log| log.bytes());
            // An outdated log needs no new request if the rewrite after a load is already running.
            let refuses_writes = log.is_some_and(|log| log.is_stopped() || log.is_outdated() && !work.busy);
            let limit = work.base_bytes.max(1).saturating_mul(100 + growth_percent) / 100;
            let has_grown = growth_percent > 0 && bytes > bytes_min && bytes >= limit;
            work.rewrite_requested |= (has_grown || refuses_writes) && self.may_retry(work);
        });
    }

    /// Returns statistics for `INFO`.
    pub(crate) fn report(&self) -> Report {
        let bytes = self.databases.command_log().map(|log| log.bytes());
        let work = self.work.lock();
        Report {
            writing: work.writing_since.map(|since| self.env.now().since(since)),
            bytes: bytes.map(|bytes| (bytes, work.base_bytes)),
            ..work.report
        }
    }

    fn may_retry(&self, work: &Work) -> bool {
        work.failed_at.is_none_or(|failed_at| self.env.now().since(failed_at) >= RETRY_DELAY)
    }

    fn next_job(&self, work: &Work) -> Option<Job> {
        match (work.settings.enabled, self.databases.command_log().is_some()) {
            (false, true) => Some(Job::Close),
            (true, false) if self.may_retry(work) => Some(Job::Create),
            (_, false) if work.rewrite_requested => Some(Job::Create),
            (_, true) if work.rewrite_requested => Some(Job::Rewrite),
            _ => None,
        }
    }

    /// Updates the pending work, and starts the background thread if there is a job to run.
    fn update_work(self: &Arc<Self>, change: impl FnOnce(&mut Work)) {
        let mut work = self.work.lock();
        change(&mut work);
        if work.busy {
            return;
        }
        let Some(job) = self.next_job(&work) else {
            work.is_closing = false;
            return;
        };
        work.busy = true;
        work.writing_since = (job != Job::Close).then(|| self.env.now());
        let appending = self.clone();
        if let Err(error) = self.env.spawn("aikv-aof", move || appending.run()) {
            work.busy = false;
            work.writing_since = None;
            work.failed_at = Some(self.env.now());
            tracing::error!(%error, "cannot start a thread for the append-only file");
        }
    }

    /// Runs pending jobs until none remain.
    fn run(&self) {
        let mut has_exported = false;
        loop {
            let (job, settings) = {
                let mut work = self.work.lock();
                // An exported log stays open if `appendonly` was turned on meanwhile.
                if std::mem::take(&mut has_exported) && work.settings.enabled {
                    drop(work);
                    self.dataset.note_logging();
                    continue;
                }
                let Some(job) = self.next_job(&work) else {
                    work.busy = false;
                    work.writing_since = None;
                    work.is_closing = false;
                    self.closed.notify_all();
                    return;
                };
                work.rewrite_requested = false;
                work.writing_since = (job != Job::Close).then(|| self.env.now());
                (job, work.settings)
            };

            let done = match job {
                Job::Create => self.begin(settings),
                Job::Rewrite => append_only::rewrite(&self.env, &self.databases, settings.has_snapshot),
                Job::Close => self.end(),
            };
            has_exported = job == Job::Create && !settings.enabled && done.is_ok();
            let now = self.env.now();
            let mut work = self.work.lock();
            let took = work.writing_since.take().map(|since| now.since(since));

            match done {
                Ok(bytes) => {
                    work.failed_at = None;
                    hooks::reached("server.append_only_written");
                    work.base_bytes = bytes;
                    if took.is_some() {
                        work.report = Report { last: took, count: work.report.count + 1, ..Report::default() };
                    }
                }
                Err(error) => {
                    if matches!(error.kind(), ErrorKind::Closed | ErrorKind::NotLeader) {
                        tracing::warn!(reason = %error, "append-only file rewrite cancelled");
                    } else {
                        tracing::error!(%error, "cannot rewrite the append-only file");
                    }
                    work.failed_at = Some(now);
                    work.report.failures += 1;
                }
            }
        }
    }

    /// Creates a log for databases that may hold data; returns its size in bytes.
    fn begin(&self, Settings { enabled, has_snapshot, has_timestamps, .. }: Settings) -> Result<u64> {
        self.check_names()?;
        // A crash may leave the new log complete, and the next start must not mistake it for an outdated one.
        if enabled && Files::find(&self.env, &self.paths).is_ok_and(|files| files.is_empty()) {
            self.dataset.note_files_agree()?;
        }

        let bytes = append_only::begin(&self.env, &self.databases, &self.paths, has_snapshot, has_timestamps)?;
        if enabled {
            self.dataset.note_logging();
        }
        Ok(bytes)
    }

    fn end(&self) -> Result<u64> {
        self.dataset.note_log_closing();
        match self.databases.change_log(Option::take) {
            Some(log) => log.sync().map(|()| log.bytes()),
            None => Ok(0),
        }
    }
}

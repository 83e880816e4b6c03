//! RDB snapshots: `SAVE`, `BGSAVE`, save points, `DEBUG RELOAD`, the shutdown snapshot, and their `INFO` statistics.
//!
//! A snapshot reads a frozen view on a blocking thread, so clients keep running. The memory engine loads the file at
//! the next startup unless it has an append-only file, whereas for the disk engine it is only an export. In a cluster, any node can save all slots at a
//! consistent point in time.
//!
//! **Invariants:** one snapshot runs at a time. The file in place is always complete: a snapshot that fails, is
//! cancelled or is interrupted by the shutdown leaves the previous file. **Tripped by** `rdb_named_before_sync`.
//! **Checked by** `a_cancelled_snapshot_leaves_no_file_and_refuses_no_write`.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::Replicated;
use super::backend::Backend;
use super::loading::Loading;
use crate::clients::tracking::Tracking;
use crate::config::settings::Settings;
use crate::config::{Config, EngineKind, setting};
use crate::error::{ReplyError, ServerError, failure};
use aidb_engine::base::{Error, Result};
use aidb_env::planted;
use aidb_env::{Condvar, Env, Mono};
use aidb_env::{Mutex, hooks};
use aidb_redis::command::db::DatabaseSnapshot;
use aidb_redis::command::dump::{Loaded, RemoteKeys, Saved};
use aidb_redis::command::{Context, Plan, dump};
use aidb_redis::persistence::rdb::SaveOptions;

/// How long save points wait after a failed snapshot.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Retry delay when no save point is due but writes are being rejected until a snapshot succeeds.
const STUCK_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Maximum number of reload retries caused by concurrent writes.
const RELOADS_MAX: u32 = 10;

pub(super) const IN_PROGRESS: &str = "ERR Background save already in progress";
const IN_CLUSTER: &str = "ERR a cluster node cannot reload its data, because it is replicated";
const AT_REPLICA: &str = "ERR a replica cannot reload its data: use REPLICAOF NO ONE first";

/// A view of all data.
#[derive(Default)]
pub(crate) struct View {
    /// A snapshot of each slot group stored on this server.
    pub(crate) snapshots: Vec<DatabaseSnapshot>,
    /// The keys held by other cluster nodes.
    pub(crate) remote: Vec<Box<dyn RemoteKeys + Send>>,
}

/// Snapshot status and statistics.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// When the running snapshot began.
    pub(crate) began: Option<Mono>,
    /// Whether the running snapshot is a background save, which no client is waiting for.
    is_in_background: bool,
    /// When the last successful snapshot was written, in Unix seconds.
    pub(crate) last_seconds: u64,
    /// How long the last snapshot took.
    pub(crate) took: Option<Duration>,
    /// When the last snapshot failed; `None` if it succeeded.
    pub(crate) failed: Option<Mono>,
    /// The number of successful snapshots.
    pub(crate) saves: u64,
    /// The key change counter as of the last snapshot.
    saved_changes: u64,
    /// Statistics about the data loaded at startup.
    pub(crate) loaded: Loaded,
}

/// Schedules and writes RDB snapshots.
pub(crate) struct Saves {
    backend: Arc<Backend>,
    settings: Arc<Settings>,
    loading: Arc<Loading>,
    tracking: Arc<Tracking>,
    cluster: Option<Arc<dyn Replicated>>,
    progress: Mutex<Progress>,
    ended: Condvar,
    stopping: AtomicBool,
    /// Set by `BGSAVE CANCEL` to stop the running snapshot. Modified only while `progress` is locked.
    is_cancelled: AtomicBool,
    /// Held by [`save_last`](Self::save_last), so that a shutdown and a `FLUSHALL`, or two shutdowns, do not interrupt
    /// each other.
    last_save: Mutex<()>,
    /// Whether writes are refused after a failed snapshot.
    stops_writes: AtomicBool,

    /// The running snapshot's progress: keys written and total keys.
    keys: [AtomicU64; 2],
    /// The explicit `SAVE` or `NOSAVE` choice from the latest shutdown request, if any.
    shutdown_override: Mutex<Option<bool>>,
}

/// Returns the number of key changes since startup.
fn changes(backend: &Backend) -> u64 {
    backend.stats().changes.load(Ordering::Relaxed)
}

impl Saves {
    /// Creates the scheduler, treating server startup as the time of the last snapshot.
    pub(crate) fn new(
        backend: Arc<Backend>,
        settings: Arc<Settings>,
        loading: Arc<Loading>,
        tracking: Arc<Tracking>,
        cluster: Option<Arc<dyn Replicated>>,
    ) -> Arc<Saves> {
        let progress = Progress { last_seconds: loading.began_seconds, ..Progress::default() };
        Arc::new(Saves {
            backend,
            settings,
            loading,
            tracking,
            cluster,
            progress: Mutex::new(progress),
            ended: Condvar::default(),
            stopping: AtomicBool::new(false),
            is_cancelled: AtomicBool::new(false),
            last_save: Mutex::new(()),
            stops_writes: AtomicBool::new(false),

            keys: Default::default(),
            shutdown_override: Mutex::new(None),
        })
    }

    pub(crate) fn progress(&self) -> Progress {
        *self.progress.lock()
    }

    /// Returns the running snapshot's written and total key counts, or zeros if none is running.
    pub(crate) fn keys(&self) -> (u64, u64) {
        let [written, total] = &self.keys;
        (written.load(Ordering::Relaxed), total.load(Ordering::Relaxed))
    }

    fn set_keys(&self, written: u64, total: u64) {
        self.keys[0].store(written, Ordering::Relaxed);
        self.keys[1].store(total, Ordering::Relaxed);
    }

    /// Records statistics about the data loaded at startup.
    pub(crate) fn note_loaded(&self, loaded: Loaded) {
        self.progress.lock().loaded = loaded;
    }

    /// Writes the data returned by `view` to `path`, completing the snapshot started by [`begin`](Self::begin).
    fn write(&self, path: &Path, view: impl FnOnce() -> Result<(u64, View)>) -> Result<Saved> {
        let env = &Env::current();
        let mut has_log = None;
        let written = (|| {
            // Closing the log records that no file is current, so the snapshot has to come after it.
            self.backend.appending().await_close();
            let (changes, View { mut snapshots, mut remote }) = view()?;
            for snapshot in &mut snapshots {
                self.backend.databases().guard_export(snapshot);
            }
            hooks::reached("server.saving");
            let dir = path.parent().unwrap_or(path);
            env.disk().create_dir_all(dir).map_err(|error| Error::io("create", dir, error))?;
            if self.backend.engine().is_none() {
                let has_log = *has_log.insert(self.backend.appending().is_logging());
                self.backend.dataset.note_saving(has_log)?;
            }
            let local_keys = snapshots.iter().flat_map(DatabaseSnapshot::sizes).map(|(keys, _)| keys);
            let total = local_keys.chain(remote.iter().map(|part| part.summary().keys)).sum();
            let on_progress = &mut |written| {
                self.set_keys(written, total);
                if self.should_stop() { Err(Error::closed()) } else { Ok(()) }
            };
            let saved = match remote.is_empty() {
                true => dump::save(env, &snapshots, path, self.options(), on_progress),
                false => dump::save_with_remote(env, (&snapshots, &mut remote), path, self.options(), on_progress),
            };
            Ok((changes, saved?))
        })();
        if let Some(has_log) = has_log {
            self.backend.dataset.note_saved(path, written.is_ok() && !has_log);
        }

        self.set_keys(0, 0);
        let now = env.now();
        let seconds = env.wall().0 / 1_000_000;
        let mut progress = self.progress.lock();
        progress.took = progress.began.take().map(|began| now.since(began));
        match &written {
            Ok((changes, saved)) => {
                progress.failed = None;
                progress.last_seconds = seconds;
                progress.saved_changes = *changes;
                progress.saves += 1;
                tracing::info!(keys = %saved.keys, path = %path.display(), "saved the RDB file");
            }
            // Do not record a cancellation as a failure, which would make the server refuse writes.
            Err(_) if self.should_stop() => tracing::info!("snapshot cancelled"),
            Err(error) => {
                progress.failed = Some(now);
                tracing::error!(path = %path.display(), %error, "cannot save the data");
            }
        }

        drop(progress);
        self.update_write_refusal();
        self.ended.notify_all();
        written.map(|(_, saved)| saved)
    }

    fn should_stop(&self) -> bool {
        self.stopping.load(Ordering::Acquire) || self.is_cancelled.load(Ordering::Acquire)
    }

    /// Returns the configured RDB file options.
    fn options(&self) -> SaveOptions {
        let [compresses, has_checksum] =
            [setting::RDBCOMPRESSION, setting::RDBCHECKSUM].map(|option| self.settings.value(option));
        SaveOptions { compresses, has_checksum }
    }

    /// Applies changed settings.
    pub(crate) fn adopt(&self, config: &Config) {
        let stops = config.value(setting::STOP_WRITES_ON_BGSAVE_ERROR);
        self.stops_writes.store(stops && config.relies_on_snapshots(), Ordering::Relaxed);
        self.update_write_refusal();
    }

    /// Rejects writes after a failed snapshot, if so configured, because they might never be persisted.
    fn update_write_refusal(&self) {
        self.backend.databases().refuse_writes(self.refuses_writes());
    }

    /// Records that no snapshot can succeed, without waiting for one to fail.
    pub(crate) fn note_failure(&self) {
        let now = Env::current().now();
        self.progress.lock().failed.get_or_insert(now);
        self.update_write_refusal();
    }

    pub(crate) fn refuses_writes(&self) -> bool {
        self.progress().failed.is_some() && self.stops_writes.load(Ordering::Relaxed)
    }

    /// Interrupts the running snapshot, and prevents further ones.
    fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        let mut progress = self.progress.lock();
        while progress.began.is_some() {
            self.ended.wait(&mut progress);
        }
    }

    /// Marks a snapshot as running and returns a function that yields the change count and the view. With `freeze_now`,
    /// a single group's data is frozen immediately.
    fn begin(&self, freeze_now: bool) -> Result<impl FnOnce() -> Result<(u64, View)> + Send + use<>, ReplyError> {
        self.settings.get().check_plaintext_file("an RDB file").map_err(ReplyError::because)?;
        let take_view = self.cluster.clone().map(|cluster| cluster.prepare_view(self.options())).transpose()?;
        let mut progress = self.progress.lock();
        if progress.began.is_some() || self.stopping.load(Ordering::Acquire) {
            return Err(IN_PROGRESS.into());
        }

        progress.began = Some(Env::current().now());
        progress.is_in_background = false;
        self.is_cancelled.store(false, Ordering::Release);
        drop(progress);
        let backend = self.backend.clone();
        let freeze = |backend: &Backend| backend.databases().freeze(Env::current().wall().millis());
        let mut frozen = None;
        if freeze_now && backend.has_one_group() {
            let changes = changes(&backend);
            // Ignore an error here, because the closure below retries and reports it.
            frozen = freeze(&backend).ok().map(|data| (changes, data));
        }

        Ok(move || {
            let (changes, frozen) = match frozen {
                Some((changes, data)) => (changes, Some(data)),
                None => (changes(&backend), None),
            };
            let local_view =
                move || Ok(View { snapshots: vec![frozen.map_or_else(|| freeze(&backend), Ok)?], remote: Vec::new() });
            Ok((
                changes,
                if let Some(take_view) = take_view { take_view(Box::new(local_view))? } else { local_view()? },
            ))
        })
    }

    /// Starts a snapshot of the current data in the background. Within a transaction, whose locks are held, the
    /// snapshot includes the changes of that transaction.
    ///
    /// # Errors
    /// Fails if a snapshot is already running, another node must write it, or the thread cannot be spawned.
    pub(crate) fn save_in_background(self: &Arc<Self>, in_transaction: bool) -> Result<(), ReplyError> {
        let view = self.begin(!in_transaction)?;
        let saves = self.clone();
        let path = self.settings.get().dump_path();
        self.progress.lock().is_in_background = true;
        let write = move || {
            // Ignore the result: no client waits for it.
            let _ = saves.write(&path, view);
        };
        if let Err(error) = Env::current().spawn("aikv-save", write) {
            self.progress.lock().began = None;
            return Err(ReplyError::because(format_args!("cannot start a thread: {error}")));
        }
        Ok(())
    }

    /// Asks the background snapshot to stop. Returns false if none is running.
    pub(crate) fn cancel(&self) -> bool {
        let progress = self.progress.lock();
        let is_running = progress.began.is_some() && progress.is_in_background;
        if is_running {
            self.is_cancelled.store(true, Ordering::Release);
        }
        is_running
    }

    /// Writes a snapshot, blocking the calling thread.
    pub(crate) fn save(&self) -> Result<(), ReplyError> {
        self.save_to(&self.settings.get().dump_path())
    }

    fn save_to(&self, path: &Path) -> Result<(), ReplyError> {
        let saved = self.write(path, self.begin(false)?);
        saved.map(drop).map_err(|error| ReplyError::because(format_args!("cannot save: {error}")))
    }

    /// Describes the snapshot or AOF rewrite in progress, if any.
    pub(crate) fn copy_under_way(&self) -> Option<&'static str> {
        let is_saving = self.progress().began.is_some();
        let is_rewriting = || self.backend.appending().report().writing.is_some();
        is_saving.then_some("A snapshot").or_else(|| is_rewriting().then_some("A new append-only file"))
    }

    /// Returns the number of key changes since the last snapshot.
    pub(crate) fn unsaved_changes(&self) -> u64 {
        changes(&self.backend).saturating_sub(self.progress().saved_changes)
    }

    /// Starts a snapshot if a save point is due. Called periodically.
    pub(crate) fn check_save_points(self: &Arc<Self>) {
        let config = self.settings.get();
        if config.save_points().is_empty() {
            return;
        }

        let progress = self.progress();
        let changes = self.unsaved_changes();
        let now = Env::current().now();
        let age = (Env::current().wall().0 / 1_000_000).saturating_sub(progress.last_seconds);
        let is_due = config.save_points().iter().any(|point| changes >= point.changes && age >= point.seconds);
        let waited = |delay| progress.failed.is_none_or(|failed| now.since(failed) > delay);
        let is_stuck = progress.failed.is_some() && self.stops_writes.load(Ordering::Relaxed);
        let may_try = is_due && waited(RETRY_DELAY) || is_stuck && waited(STUCK_RETRY_DELAY);
        // If this fails, another snapshot has just started, another node has to save, or the next attempt reports why.
        if may_try && progress.began.is_none() && self.save_in_background(false).is_ok() {
            tracing::info!(%changes, seconds = %age, "save point reached: saving");
        }
    }

    /// Interrupts any running snapshot and saves the current data.
    pub(crate) fn save_last(&self) -> Result<(), ReplyError> {
        let _guard = self.last_save.lock();
        loop {
            self.stop();
            self.stopping.store(false, Ordering::Release);
            match self.save() {
                // A client or save point started another snapshot in the meantime, so try again.
                Err(error) if error.as_ref() == IN_PROGRESS.as_bytes() => {}
                saved => return saved,
            }
        }
    }

    /// Returns whether a snapshot must be written before a batch's replies are sent. This is needed after all data is
    /// deleted, because a restart would otherwise restore it from the last snapshot. `has_flushed` is true if the batch
    /// asked to flush all databases.
    pub(crate) fn has_to_save(&self, plan: &Plan, has_flushed: bool) -> bool {
        if !plan.exchanged() || self.cluster.is_some() {
            return false;
        }
        self.settings.get().relies_on_snapshots()
            && (has_flushed || self.backend.keyspace().iter().all(|(keys, _)| *keys == 0))
    }

    /// Writes a snapshot if `saves` is set, then reloads the data from the file. If clients write in between, both
    /// steps are retried so that nothing is lost. Replicas skip the reload, because their data must match an offset in
    /// the master's stream.
    pub(crate) fn reload(&self, saves: bool) -> Result<(), ReplyError> {
        if !self.backend.has_one_group() {
            return Err(IN_CLUSTER.into());
        }
        let path = self.settings.get().dump_path();
        let databases = self.backend.databases();
        let is_replica = || {
            planted!("server_replica_reloads" => return false);
            databases.follows()
        };

        for _ in 0..RELOADS_MAX {
            // Compare with this count, because a concurrent snapshot can reset the number of unsaved changes.
            let before = changes(&self.backend);
            if saves {
                self.save_to(&path)?;
            }
            if is_replica() {
                return if saves { Ok(()) } else { Err(AT_REPLICA.into()) };
            }

            let context = Context { now_ms: Env::current().wall().millis(), seed: Env::current().rand_u64() };
            let is_unchanged = || {
                planted!("server_reload_trusts_any_snapshot" => return self.unsaved_changes() == 0);
                changes(&self.backend) == before
            };
            let may_differ = !saves;
            let can_replace = || !is_replica() && (!saves || is_unchanged());
            planted!("server_log_outlives_reload" => let may_differ = false);
            let loaded =
                dump::reload_if(&Env::current(), databases, &path, context, may_differ, &mut |_, _| (), &can_replace)
                    .and_then(|loaded| self.backend.scripts.open(databases).map(|()| loaded))
                    .map_err(|error| format!("ERR Error trying to load the RDB dump, check server logs: {error}"))?;
            if loaded.is_none() {
                continue;
            }

            self.tracking.flushed();
            // Rewrite the AOF now. Otherwise a crash would restore the old data or lose the offset in the new
            // replication stream.
            if (!saves || databases.stream().is_on()) && databases.command_log().is_some() {
                self.backend.appending().rewrite_now().map_err(|error| format!("ERR The data is loaded: {error}"))?;
            }
            return Ok(());
        }
        Err("ERR clients keep changing the data, and a reload would lose their writes".into())
    }

    /// Sets whether the shutdown writes a snapshot, regardless of save points.
    pub(crate) fn save_at_end(&self, saves: bool) {
        *self.shutdown_override.lock() = Some(saves);
    }

    /// Clears the override, so that save points again decide whether to save on shutdown.
    pub(crate) fn reset_at_end(&self) {
        *self.shutdown_override.lock() = None;
    }

    /// Returns whether to save on shutdown. By default, the memory engine does so if it has save points and has
    /// finished loading.
    pub(crate) fn saves_at_end(&self) -> bool {
        if !self.loading.is_over() {
            return false;
        }
        let config = self.settings.get();
        let requested = *self.shutdown_override.lock();
        requested.unwrap_or(config.relies_on_snapshots())
    }

    /// Interrupts any running snapshot and writes the final one if needed. Call this once clients can no longer write.
    pub(crate) fn save_finally(&self) {
        self.stop();
        let config = self.settings.get();
        // The disk engine does not need the file, so it saves only here, where a failure cannot prevent the shutdown.
        let is_due =
            self.cluster.is_none() && !config.save_points().is_empty() && self.shutdown_override.lock().is_none();
        if !(self.saves_at_end() || is_due && self.loading.is_over()) {
            return;
        }

        self.backend.appending().await_close();
        let is_current = self.unsaved_changes() == 0 && self.progress().saves > 0 && !self.backend.dataset.needs_save();
        // A failure is logged, and the previous file is still intact.
        let is_saved = is_current || self.save_last().is_ok();
        let has_current_log = self.backend.databases().command_log().is_some_and(|log| log.sync().is_ok());
        if is_saved
            && has_current_log
            && let Err(error) = self.backend.dataset.note_files_agree()
        {
            tracing::info!(%error, "cannot record that the RDB file is current");
        }
    }
}

/// Loads the memory engine's RDB file at startup, if it exists. `progress` receives the bytes read so far and the file
/// size.
///
/// # Errors
/// Fails if the file cannot be loaded. The message gives the cause and suggests a fix.
pub(crate) fn load_at_start(
    env: &Env,
    config: &Config,
    backend: &Backend,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Loaded, ServerError> {
    let path = config.dump_path();
    let has_log = backend.databases().command_log().is_some();
    if config.engine != EngineKind::Memory || has_log || !config.has_file(&config.dbfilename) {
        return Ok(Loaded::default());
    }

    // A process may have died between renaming the file and syncing the directory.
    let dir = path.parent().unwrap_or(&path);
    if let Err(error) = env.disk().sync_dir(dir) {
        tracing::warn!(dir = %dir.display(), %error, "cannot sync the directory");
    }

    // A replica keeps expired keys until its master removes them.
    let now_ms = if config.value(setting::REPLICAOF).is_none() { env.wall().millis() } else { 0 };
    let context = Context { now_ms, seed: env.rand_u64() };
    let databases = backend.databases();
    let loaded = dump::load(env, databases, &path, context, progress)
        .and_then(|loaded| backend.scripts.open(databases).map(|()| loaded));
    let loaded = loaded.map_err(|error| {
        failure!("{error}; the file is unchanged: repair or move it, or choose another --dir or --dbfilename")
    })?;
    tracing::info!(keys = %loaded.keys, path = %path.display(), "loaded the RDB file");
    Ok(loaded)
}

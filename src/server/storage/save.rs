//! Snapshots of the data: `SAVE`, `BGSAVE`, save points, `DEBUG RELOAD`, the snapshot at shutdown, and the figures for `INFO`.
//!
//! A snapshot reads a frozen view of the data, so that clients continue meanwhile. It waits for a device, and therefore runs on a thread
//! that may block. With the data in memory, the next start loads the file. With the data on disk the file is an export, and nothing depends
//! on it. In a cluster any node saves all slots, as of one moment.
//!
//! **Invariants:** one snapshot runs at a time. The file in place is always complete: a snapshot that fails or is interrupted by the
//! shutdown leaves the previous file.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::backend::Backend;
use crate::base::{Error, Result};
use crate::command::db::DatabaseSnapshot;
use crate::command::dump::{self, Loaded, RemoteKeys, Saved};
use crate::command::{Context, Plan};
use crate::env::{Condvar, Disk, Env, EnvCondvar, Mono};
use crate::persistence::rdb::SaveOptions;
use crate::server::Server;
use crate::server::clients::pause::Whom;
use crate::server::config::{Config, EngineKind, file};
use crate::server::host::{Host, HostEnv, Mutex, Runtime};

/// How long save points wait after a failed snapshot.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// The delay before a failed snapshot is retried without a save point, while writes are refused until one succeeds.
const RETRY_REFUSED_AFTER: Duration = Duration::from_secs(60);
/// How long writers wait at most for the last snapshot.
const WRITERS_WAIT_MAX: Duration = Duration::from_secs(24 * 3600);
/// How often a reload is repeated because clients have changed data meanwhile.
const RELOADS_MAX: u32 = 10;

pub(super) const IN_PROGRESS: &str = "ERR Background save already in progress";
const IN_CLUSTER: &str = "ERR a node of a cluster does not reload its data: the others have it too";
const NOT_LEADER: &str = "ERR this node does not lead: it has nothing to save";

/// Work that waits for a device. The session that requests it replies when it is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    /// Writes a snapshot.
    Save,
    /// Writes a snapshot if `saves` is set, then loads the file in place.
    Reload { saves: bool },
    /// Stops the server, after a snapshot if there is to be one. If that fails, the server stops only with `force`. With `waits`, replicas get
    /// all data first.
    Shutdown { force: bool, waits: bool },
    /// Writes a snapshot because all keys of the last one were deleted. The reply is written already.
    Emptied,
    /// Writes the settings to their configuration file.
    Rewrite,
    /// Replaces the users by those of the ACL file.
    LoadUsers,
    /// Writes the users to the ACL file.
    SaveUsers,
}

/// A view of all data.
#[derive(Default)]
pub(crate) struct View {
    /// A snapshot of each group of slots that this server has.
    pub(crate) moments: Vec<DatabaseSnapshot>,
    /// The keys that other nodes of a cluster have.
    pub(crate) remote: Vec<Box<dyn RemoteKeys + Send>>,
}

/// A view, with the count of changes before it.
type Moment = (u64, View);

/// The state of snapshots.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// When the running snapshot began.
    pub(crate) began: Option<Mono>,
    /// When the last successful snapshot was written, in seconds since 1970.
    pub(crate) last_seconds: u64,
    /// How long the last snapshot took.
    pub(crate) took: Option<Duration>,
    /// When the last snapshot failed; `None` if it succeeded.
    pub(crate) failed: Option<Mono>,
    /// The number of successful snapshots.
    pub(crate) saves: u64,
    /// The count of key changes that the last snapshot includes.
    saved_changes: u64,
    /// The data loaded at start.
    pub(crate) loaded: Loaded,
}

/// The snapshots of a server; see the module.
pub(crate) struct Saves {
    progress: Mutex<Progress>,
    ended: Condvar<HostEnv>,
    stopping: AtomicBool,
    /// Whether writes are refused after a failed snapshot.
    stops_writes: AtomicBool,
    /// `rdbcompression` and `rdbchecksum`.
    compresses: AtomicBool,
    has_checksum: AtomicBool,
    /// The number of keys that the running snapshot has written, and that it will write.
    keys: [AtomicU64; 2],
    /// Whether the last request to shut down asked for a snapshot, or for none.
    at_end: Mutex<Option<bool>>,
}

impl Saves {
    /// The server's start counts as the time of the last snapshot.
    pub(crate) fn new(started_seconds: u64) -> Arc<Saves> {
        let progress = Progress { last_seconds: started_seconds, ..Progress::default() };
        Arc::new(Saves {
            progress: Mutex::new(progress),
            ended: Condvar::<HostEnv>::default(),
            stopping: AtomicBool::new(false),
            stops_writes: AtomicBool::new(false),
            compresses: AtomicBool::new(true),
            has_checksum: AtomicBool::new(true),
            keys: Default::default(),
            at_end: Mutex::new(None),
        })
    }

    pub(crate) fn progress(&self) -> Progress {
        *self.progress.lock()
    }

    /// Returns how many keys the running snapshot has written, and how many there are; zeros if none is running.
    pub(crate) fn keys(&self) -> (u64, u64) {
        let [written, all] = &self.keys;
        (written.load(Ordering::Relaxed), all.load(Ordering::Relaxed))
    }

    fn set_keys(&self, written: u64, all: u64) {
        self.keys[0].store(written, Ordering::Relaxed);
        self.keys[1].store(all, Ordering::Relaxed);
    }

    /// Records the figures of the data loaded at start.
    pub(crate) fn note_loaded(&self, loaded: Loaded) {
        self.progress.lock().loaded = loaded;
    }

    /// Marks a snapshot as running. Returns false if another one runs or the server is stopping.
    fn begin(&self, now: Mono) -> bool {
        let mut progress = self.progress.lock();
        let free = progress.began.is_none() && !self.stopping.load(Ordering::Acquire);
        if free {
            progress.began = Some(now);
        }
        free
    }

    /// Writes the snapshot that [`begin`](Self::begin) has marked, of the data that `view` returns.
    fn write(
        &self,
        env: &HostEnv,
        backend: &Backend,
        path: &Path,
        view: impl FnOnce() -> Result<Moment>,
    ) -> Result<Saved> {
        let written = (|| {
            let (changes, View { moments, mut remote }) = view()?;
            let dir = path.parent().unwrap_or(path);
            env.disk().create_dir_all(dir).map_err(|error| Error::io("create", dir, error))?;
            let here = moments.iter().flat_map(DatabaseSnapshot::sizes).map(|(keys, _)| keys);
            let all = here.chain(remote.iter().map(|part| part.summary().keys)).sum();
            let go_on = &mut |written| {
                self.set_keys(written, all);
                if self.stopping.load(Ordering::Acquire) { Err(Error::closed()) } else { Ok(()) }
            };
            let saved = match remote.is_empty() {
                true => dump::save_parts_as(env, &moments, path, self.options(), go_on),
                false => dump::save_with_remote(env, (&moments, &mut remote), path, self.options(), go_on),
            };
            Ok((changes, saved?))
        })();
        self.set_keys(0, 0);
        let (now, seconds) = (env.now(), env.wall().0 / 1_000_000);
        let mut progress = self.progress.lock();
        progress.took = progress.began.take().map(|began| now.since(began));
        match &written {
            Ok((changes, saved)) => {
                progress.failed = None;
                progress.last_seconds = seconds;
                progress.saved_changes = *changes;
                progress.saves += 1;
                tracing::info!("saved {} keys to {}", saved.keys, path.display());
            }
            Err(error) => {
                progress.failed = Some(now);
                tracing::error!("cannot save the data to {}: {error}", path.display());
            }
        }
        drop(progress);
        self.judge_writes(backend);
        self.ended.notify_all();
        written.map(|(_, saved)| saved)
    }

    /// Returns how files are written.
    fn options(&self) -> SaveOptions {
        let [compresses, has_checksum] =
            [&self.compresses, &self.has_checksum].map(|option| option.load(Ordering::Relaxed));
        SaveOptions { compresses, has_checksum }
    }

    /// Applies changed settings.
    pub(crate) fn adopt(&self, config: &Config, backend: &Backend) {
        let is_on = |name| config.text(name).eq_ignore_ascii_case("yes");
        self.compresses.store(is_on("rdbcompression"), Ordering::Relaxed);
        self.has_checksum.store(is_on("rdbchecksum"), Ordering::Relaxed);
        let stops = is_on("stop-writes-on-bgsave-error");
        let depends = config.engine == EngineKind::Memory && !config.save_points.is_empty();
        self.stops_writes.store(stops && depends, Ordering::Relaxed);
        self.judge_writes(backend);
    }

    /// Refuses writes while the last snapshot has failed, if the settings ask for that: such writes could be lost.
    fn judge_writes(&self, backend: &Backend) {
        let has_failed = self.progress.lock().failed.is_some();
        backend.databases().refuse_writes(has_failed && self.stops_writes.load(Ordering::Relaxed));
    }

    /// Interrupts the running snapshot, and prevents further ones.
    fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        let mut progress = self.progress.lock();
        while progress.began.is_some() {
            self.ended.wait(&mut progress);
        }
    }
}

/// Freezes a view of the data.
fn freeze(env: &HostEnv, backend: &Backend) -> Result<Moment> {
    let changes = backend.stats().changes.load(Ordering::Relaxed);
    Ok((changes, View { moments: vec![backend.databases().freeze(env.wall().millis())?], remote: Vec::new() }))
}

impl Server {
    /// Names the copy of all data that is being written, if there is one.
    pub(crate) fn copy_under_way(&self) -> Option<&'static str> {
        let is_saving = self.saves.progress().began.is_some();
        let is_rewriting = || self.backend.appending().report().writing.is_some();
        is_saving.then_some("A snapshot").or_else(|| is_rewriting().then_some("A new append-only file"))
    }

    /// Marks a snapshot as running.
    fn begin_save(&self) -> std::result::Result<(), String> {
        match &self.cluster {
            Some(cluster) if !cluster.has_one_group() => cluster.check_moments()?,
            Some(cluster) if cluster.lead(0).is_none() => return Err(NOT_LEADER.to_owned()),
            _ => {}
        }
        if self.saves.begin(self.env.now()) { Ok(()) } else { Err(IN_PROGRESS.to_owned()) }
    }

    /// Returns a function that returns `early`, or else a view of the data as it is then. It blocks until that data is committed: in a cluster
    /// a leader may lose writes that nobody has confirmed. Call it before the snapshot.
    fn view(&self, early: Option<Moment>) -> impl FnOnce() -> Result<Moment> + Send + 'static {
        let (env, backend, options) = (self.env, self.backend.clone(), self.saves.options());
        let led = self.cluster.as_ref().map(|cluster| {
            let runtime = Host::current();
            (cluster.clone(), cluster.lead(0), runtime)
        });
        move || {
            if let Some((cluster, _, runtime)) = led.as_ref().filter(|(cluster, ..)| !cluster.has_one_group()) {
                let changes = backend.stats().changes.load(Ordering::Relaxed);
                return runtime.block_on(cluster.moment(options)).map(|view| (changes, view)).map_err(Error::timed_out);
            }
            let moment = early.map_or_else(|| freeze(&env, &backend), Ok)?;
            match &led {
                Some((cluster, Some(lead), runtime))
                    if runtime.block_on(cluster.confirm_writes(&[(0, *lead)])).is_empty() =>
                {
                    Ok(moment)
                }
                Some(_) => Err(Error::conflict("this node leads no more")),
                None => Ok(moment),
            }
        }
    }

    /// Starts a snapshot of the current data in the background. Within a transaction, whose locks are held, the snapshot includes the
    /// changes of that transaction.
    ///
    /// # Errors
    /// Another snapshot is running, another node has to write it, or the system cannot create a thread.
    pub(crate) fn save_in_background(&self, in_transaction: bool) -> std::result::Result<(), String> {
        self.begin_save()?;
        let early = if in_transaction || self.is_divided() { None } else { freeze(&self.env, &self.backend).ok() };
        let view = self.view(early);
        let (env, saves, backend, path) =
            (self.env, self.saves.clone(), self.backend.clone(), self.config().dump_path());
        let spawned = self.env.spawn("aikv-save", move || drop(saves.write(&env, &backend, &path, view)));
        spawned.map(drop).map_err(|error| {
            self.saves.progress.lock().began = None;
            format!("ERR cannot start a thread: {error}")
        })
    }

    /// Returns the number of key changes since the last snapshot.
    pub(crate) fn unsaved_changes(&self) -> u64 {
        let changes = self.backend.stats().changes.load(Ordering::Relaxed);
        changes.saturating_sub(self.saves.progress().saved_changes)
    }

    /// Starts a snapshot if a save point is due. Called periodically.
    pub(crate) fn look_at_save_points(&self) {
        let config = self.config();
        if config.engine != EngineKind::Memory || config.save_points.is_empty() {
            return;
        }
        let (progress, changes, now) = (self.saves.progress(), self.unsaved_changes(), self.env.now());
        let age = (self.env.wall().0 / 1_000_000).saturating_sub(progress.last_seconds);
        let is_due = config.save_points.iter().any(|point| changes >= point.changes && age >= point.seconds);
        let waited = |least| progress.failed.is_none_or(|failed| now.since(failed) > least);
        let is_stuck = progress.failed.is_some() && self.saves.stops_writes.load(Ordering::Relaxed);
        let may_try = is_due && waited(RETRY_AFTER) || is_stuck && waited(RETRY_REFUSED_AFTER);
        if may_try && progress.began.is_none() {
            tracing::info!("{changes} changes in {age} seconds: saving");
            // Ignore the result: either another snapshot has just begun, or the next attempt reports the failure.
            let _ = self.save_in_background(false);
        }
    }

    /// Carries out a task for a session. Blocks.
    ///
    /// # Errors
    /// The task failed. The error is the text of the reply.
    pub(crate) fn carry_out(&self, task: Task) -> std::result::Result<(), String> {
        match task {
            Task::Save => self.save(),
            Task::Reload { saves } => self.reload(saves),
            Task::Rewrite => file::rewrite(&self.env, &self.config_with_users()),
            Task::LoadUsers => self.load_users(),
            Task::SaveUsers => self.save_users(),
            Task::Emptied => {
                // Ignore the result: the log has the error, and writes are refused after it.
                let _ = self.save_last();
                Ok(())
            }
            Task::Shutdown { force, waits } => {
                if waits {
                    self.await_replicas()?;
                }
                if self.saves_at_end() {
                    return self.save_and_stop(force);
                }
                self.stop();
                self.pause.end();
                Ok(())
            }
        }
    }

    /// Writes the last snapshot while writers wait, then starts the shutdown. No client therefore gets a reply to a write that the snapshot
    /// lacks.
    fn save_and_stop(&self, force: bool) -> std::result::Result<(), String> {
        self.pause.begin(&self.env, Whom::Writers, self.env.now().after(WRITERS_WAIT_MAX));
        let saved = self.save_last();
        if let (Err(why), false) = (&saved, force) {
            self.pause.end();
            let why = why.trim_start_matches("ERR ");
            tracing::error!("the server goes on, as its data was to be saved: {why}");
            return Err("ERR Errors trying to SHUTDOWN. Check logs.".to_owned());
        }
        self.backend.databases().refuse_writes(saved.is_ok() && self.config().engine == EngineKind::Memory);
        self.stop();
        self.pause.end();
        Ok(())
    }

    /// Interrupts a running snapshot, and writes one of the current data.
    fn save_last(&self) -> std::result::Result<(), String> {
        self.saves.stop();
        self.saves.stopping.store(false, Ordering::Release);
        self.save()
    }

    /// Returns true if a snapshot must be written before the replies of a batch. After all data was deleted, the last snapshot still holds
    /// it and would restore it. `has_flushed` tells whether the batch was to empty all databases.
    pub(crate) fn has_to_save(&self, plan: &Plan, has_flushed: bool) -> bool {
        if !plan.exchanged() || self.cluster.is_some() {
            return false;
        }
        let config = self.config();
        let depends = config.engine == EngineKind::Memory && !config.save_points.is_empty();
        depends && (has_flushed || self.backend.keyspace().iter().all(|(keys, _)| *keys == 0))
    }

    fn save(&self) -> std::result::Result<(), String> {
        self.begin_save()?;
        let view = self.view(None);
        let saved = self.saves.write(&self.env, &self.backend, &self.config().dump_path(), view);
        saved.map(drop).map_err(|error| format!("ERR cannot save: {error}"))
    }

    /// Writes a snapshot if `saves` is set, then loads the file in place. If clients change data meanwhile, both steps are repeated, so
    /// that no change is lost.
    fn reload(&self, saves: bool) -> std::result::Result<(), String> {
        if self.is_divided() {
            return Err(IN_CLUSTER.to_owned());
        }
        let path = self.config().dump_path();
        for _ in 0..RELOADS_MAX {
            if saves {
                self.save()?;
            }
            let context = Context { now_ms: self.env.wall().millis(), seed: self.env.rand_u64() };
            let unchanged = || !saves || self.unsaved_changes() == 0;
            let databases = self.backend.databases();
            let loaded = dump::load_if(&self.env, databases, &path, context, &mut |_, _| (), &unchanged)
                .and_then(|loaded| self.scripts.open(databases).map(|()| loaded));
            if loaded
                .map_err(|error| format!("ERR Error trying to load the RDB dump, check server logs: {error}"))?
                .is_some()
            {
                // The append-only file lacks the data of a file that was loaded without saving first. A crash would bring the old data back.
                if !saves && self.backend.databases().command_log().is_some() {
                    self.backend
                        .appending()
                        .rewrite_now()
                        .map_err(|error| format!("ERR The data is loaded: {error}"))?;
                }
                self.tracking.flushed();
                return Ok(());
            }
        }
        Err("ERR clients go on changing the data, which a reload would take back".to_owned())
    }

    /// Starts the shutdown according to the named `setting` for signals: `default`, or any of `save`, `nosave`, `now` and `force`.
    ///
    /// # Errors
    /// The data cannot be saved, and the server continues.
    pub(crate) fn end_as(&self, setting: &str) -> std::result::Result<(), String> {
        let words = self.config().text(setting).to_ascii_lowercase();
        let given = |word: &str| words.split_ascii_whitespace().any(|given| given == word);
        if given("save") || given("nosave") {
            self.save_at_end(given("save"));
        }
        self.carry_out(Task::Shutdown { force: given("force"), waits: !given("now") })
    }

    /// Sets whether the shutdown writes a snapshot, regardless of save points.
    pub(crate) fn save_at_end(&self, saves: bool) {
        *self.saves.at_end.lock() = Some(saves);
    }

    /// Returns true if the shutdown writes a snapshot. By default it does for data in memory with save points, once that data is loaded.
    pub(crate) fn saves_at_end(&self) -> bool {
        if !self.loading.is_over() {
            return false;
        }
        let config = self.config();
        let said = *self.saves.at_end.lock();
        said.unwrap_or(config.engine == EngineKind::Memory && !config.save_points.is_empty())
    }

    /// Interrupts the running snapshot and writes the last one, when no client can change data.
    pub(crate) fn save_finally(&self) {
        self.saves.stop();
        if self.saves_at_end() && (self.unsaved_changes() > 0 || self.saves.progress().saves == 0) {
            // Ignore the result: the log has the error, and the previous file is still in place.
            let _ = self.save_last();
        }
    }
}

/// Loads the snapshot at the start of a server with its data in memory, if there is one. `progress` receives the bytes read so far and the
/// size of the file.
///
/// # Errors
/// The snapshot cannot be loaded. The message has the reason and the solution.
pub(crate) fn load_at_start(
    env: &HostEnv,
    config: &Config,
    backend: &Backend,
    progress: &mut dyn FnMut(u64, u64),
) -> std::result::Result<Loaded, String> {
    let path = config.dump_path();
    let has_log = backend.databases().command_log().is_some();
    if config.engine == EngineKind::Aidb && exists(env, &path) && backend.keyspace().iter().all(|(keys, _)| *keys == 0)
    {
        tracing::warn!("{} is not loaded into data on disk: `aidb import` does that", path.display());
    }
    if config.engine != EngineKind::Memory || has_log {
        return Ok(Loaded::default());
    }
    if let Some(log) = backend.appending().left_out() {
        tracing::warn!(
            "{} is not loaded, since appendonly is no: what was written after {} is missing if it went there; to have it, stop the \
             server with SHUTDOWN NOSAVE and start it with --appendonly yes",
            log.display(),
            path.display()
        );
    }
    if !exists(env, &path) {
        return Ok(Loaded::default());
    }
    // A process may have died between renaming the file and syncing the directory.
    let dir = path.parent().unwrap_or(&path);
    if let Err(error) = env.disk().sync_dir(dir) {
        tracing::warn!("cannot sync {}: {error}", dir.display());
    }
    // A replica keeps expired keys until its master removes them.
    let now_ms = if config.text("replicaof").is_empty() { env.wall().millis() } else { 0 };
    let context = Context { now_ms, seed: env.rand_u64() };
    let databases = backend.databases();
    let loaded = dump::load(env, databases, &path, context, progress)
        .and_then(|loaded| backend.scripts.open(databases).map(|()| loaded));
    let loaded = loaded.map_err(|error| {
        format!("{error}; the file is as it was: repair or move it, or choose another --dir or --dbfilename")
    })?;
    tracing::info!("loaded {} keys from {}", loaded.keys, path.display());
    Ok(loaded)
}

fn exists(env: &HostEnv, path: &Path) -> bool {
    let opened = env.disk().open(path, crate::env::OpenMode::Read);
    !matches!(opened, Err(error) if error.kind() == std::io::ErrorKind::NotFound)
}

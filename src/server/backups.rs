//! [`Backups`]: writes manual and scheduled backups to the [repository](aidb_redis::repository) at `backup-target`.
//!
//! Backups run on a dedicated thread, so a slow or full target blocks neither clients nor shutdown. The thread also
//! polls the newest manifest once a minute, which lets the schedule survive a restart and lets cluster nodes see each
//! other's backups.
//!
//! **Invariant:** a backup contains every write acknowledged before it was requested. Old backups are deleted only
//! after a new one completes, and only by their *origin*, the server or cluster that wrote them. A second server has a
//! different origin, as does one that lost its directory, so neither can purge them. If the [last backup](last) is
//! missing from the target, backups stop until an operator accepts that target. **Tripped by**
//! `server_forgets_backup_target` and `repository_ignores_cut`. **Checked by** `a_server_deletes_only_its_own_backups`.

mod last;
mod origin;
pub(crate) mod restore;

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::auth::Users;
use crate::clients::Clients;
use crate::clients::snapshot_hold::ExportHold;
use crate::clustering::Cluster;
use crate::config::external::keys;
use crate::config::schedule::{Schedule, retention};
use crate::config::setting;
use crate::config::settings::Settings;
use crate::error::{ReplyError, ServerError, failure};
use crate::publisher::Publisher;
use crate::replication::Replication;
use crate::storage::backend::Backend;
use crate::storage::encryption::has_plaintext_tables;
use crate::storage::save::View;
use crate::user::DEFAULT;
use crate::user::set::{UserSet, format_lines, remove_plain_default};
use aidb_consensus::runtime::tasks::Latch;
use aidb_engine::aof::archive::location::is_remote;
use aidb_engine::base::ErrorKind;
use aidb_engine::log::KeyRing;
use aidb_engine::lsm::corruption::is_discardable;
use aidb_env::{Condvar, Env, Mono, write_file_atomic};
use aidb_env::{Mutex, hooks};
use aidb_redis::repository::format::BackupManifest;
use aidb_redis::repository::saved_history::join_history;
use aidb_redis::repository::{BackupContext, BackupSource, CreatedBackup, Repository};
use last::LastBackup;
use origin::Origin;

const TICK: Duration = Duration::from_secs(1);
/// How often a backup starts over after the removal of corrupt files that only held deleted data.
const RETRIES_MAX: u32 = 3;
/// Maximum interval between polls for the newest manifest.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Initial retry delay after a failed backup. It doubles with each failure, up to the backup period.
const RETRY_DELAY: Duration = Duration::from_secs(30);
const DOUBLINGS_MAX: u32 = 7;

/// The backup status reported by `INFO`.
#[derive(Clone, Default)]
pub(crate) struct BackupStatus {
    pub(crate) is_running: bool,
    /// The newest backup at the target.
    pub(crate) newest: Option<Arc<BackupManifest>>,
    pub(crate) is_late: bool,
    /// Why the last attempt failed. Cleared by the next successful backup.
    pub(crate) error: Option<ServerError>,
    /// The duration of the last attempt.
    pub(crate) took: Duration,
    pub(crate) attempts: u64,
    pub(crate) failures: u64,
    /// Chunks of earlier backups that failed verification during the last backup.
    pub(crate) damaged_pieces: usize,
    /// Number of failed attempts to delete old backups.
    pub(crate) purge_failures: u64,
}

type SharedOutcome = Arc<OnceLock<Result<(), ServerError>>>;

#[derive(Default)]
struct State {
    status: BackupStatus,
    has_read_target: bool,
    /// The error to report while the last backup is missing from the target.
    loss: Option<ServerError>,
    /// Whether the running backup may proceed although the target has lost the last one (`BACKUP ANEW`).
    resets_target: bool,
    /// Receives the running backup's result.
    outcome: SharedOutcome,
    /// When the last attempt failed, and how many consecutive failures preceded it.
    last_failure: Option<(Mono, u32)>,
}

/// Schedules and runs the server's backups.
pub(crate) struct Backups {
    target: String,
    keys: Option<KeyRing>,
    settings: Arc<Settings>,
    backend: Arc<Backend>,
    clients: Arc<Clients>,
    cluster: Option<Arc<Cluster>>,
    replication: Arc<Replication>,
    users: Arc<Users>,
    stopping: Arc<Latch>,
    started_ms: u64,
    state: Mutex<State>,
    changed: Condvar,
}

impl Backups {
    pub(crate) fn new(
        publisher: &Publisher,
        replication: Arc<Replication>,
        users: Arc<Users>,
        clients: Arc<Clients>,
        stopping: Arc<Latch>,
    ) -> Result<Arc<Backups>, ServerError> {
        let config = publisher.notifier.settings.get();
        let target = config.value(setting::BACKUP_TARGET);
        Ok(Arc::new(Backups {
            target,
            keys: keys(&Env::current(), &config.key_file)?,
            settings: publisher.notifier.settings.clone(),
            backend: publisher.backend.clone(),
            cluster: publisher.cluster.clone(),
            clients,
            replication,
            users,
            stopping,
            started_ms: Env::current().wall().millis(),
            state: Mutex::default(),
            changed: Condvar::default(),
        }))
    }

    /// Starts the backup thread if a target is configured. Call this once the data is loaded.
    pub(crate) fn start(self: &Arc<Self>) -> Result<(), ServerError> {
        if self.target.is_empty() {
            return Ok(());
        }
        let env = Env::current();
        let disk = env.disk();
        let config = self.settings.get();
        if !self.target.contains("..")
            && !is_remote(&self.target)
            && disk.absolute(self.target.as_ref()).starts_with(disk.absolute(&config.data_dir))
        {
            tracing::warn!(
                backup_target = %self.target,
                "backup-target is within dir: losing that directory also loses the backups"
            );
        }

        let backups = self.clone();
        let started = Env::current().spawn("aikv-backup", move || backups.run());
        started.map(drop).map_err(|error| failure!("cannot start a thread: {error}"))
    }

    /// Wakes the backup thread and any waiting client so that they notice a shutdown.
    pub(crate) fn wake(&self) {
        drop(self.state.lock());
        self.changed.notify_all();
    }

    /// Returns the backup status, or `None` if no target is configured.
    pub(crate) fn status(&self) -> Option<BackupStatus> {
        if self.target.is_empty() {
            return None;
        }
        let state = self.state.lock();
        Some(BackupStatus { error: state.status.error.clone().or(state.loss.clone()), ..state.status.clone() })
    }

    /// Requests a backup without waiting for it.
    ///
    /// # Errors
    /// Fails if no target is configured or a backup is already running.
    pub(crate) fn request(&self) -> Result<(), ReplyError> {
        self.begin(false).map(drop)
    }

    fn begin(&self, resets_target: bool) -> Result<SharedOutcome, ReplyError> {
        if self.target.is_empty() {
            return Err("ERR no backup target is configured: start the server with --backup-target".into());
        }
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.status.is_running, true) {
            return Err("ERR a backup is in progress already: see INFO backup".into());
        }
        state.resets_target = resets_target;
        self.changed.notify_all();
        Ok(state.outcome.clone())
    }

    /// Requests a backup and blocks until it finishes. `resets_target` accepts a target that has lost the last backup.
    ///
    /// # Errors
    /// Fails in the same cases as [`request`](Self::request), or if the backup itself fails.
    pub(crate) fn request_and_wait(&self, resets_target: bool) -> Result<(), ReplyError> {
        let outcome = self.begin(resets_target)?;
        let mut state = self.state.lock();
        while outcome.get().is_none() && !self.stopping.is_set() {
            self.changed.wait(&mut state);
        }
        outcome
            .get()
            .cloned()
            .unwrap_or(Err("the server shut down before the backup finished".into()))
            .map_err(ReplyError::because)
    }

    /// Records and logs an overdue backup. Called once a second from outside the backup thread, which may hang on its
    /// target.
    pub(crate) fn check_lateness(&self) {
        let Some(status) = self.status() else { return };
        let last_ms = status.newest.map_or(self.started_ms, |newest| newest.created_ms);
        let is_late = self.schedule().is_some_and(|schedule| schedule.is_late(last_ms, self.now_ms()));
        if is_late && !status.is_late {
            let seconds = self.now_ms().saturating_sub(last_ms) / 1000;
            tracing::warn!(backup_target = %self.target, %seconds, "a backup is late: the target has no recent backup");
        }
        self.state.lock().status.is_late = is_late;
    }

    fn run(&self) {
        let mut last_refresh: Option<Mono> = None;
        while !self.stopping.is_set() {
            let interval = self.schedule().map_or(REFRESH_INTERVAL, |schedule| {
                REFRESH_INTERVAL.min(Duration::from_millis(schedule.period_ms / 8))
            });
            if last_refresh.is_none_or(|at| Env::current().now().since(at) >= interval) || self.is_due() {
                self.refresh(last_refresh.is_none());
                last_refresh = Some(Env::current().now());
            }

            let is_due = self.is_due();
            let mut state = self.state.lock();
            state.status.is_running |= is_due;
            if state.status.is_running {
                drop(state);
                self.attempt();
            } else if !self.stopping.is_set() {
                self.changed.wait_for(&mut state, TICK);
            }
        }
    }

    /// Returns whether this server should start a scheduled backup now.
    fn is_due(&self) -> bool {
        let Some(schedule) = self.schedule() else { return false };
        let state = self.state.lock();
        let last_ms = state.status.newest.as_ref().map(|newest| newest.created_ms);
        let last_failure = state.last_failure;
        drop(state);
        let backoff = |previous: u32| {
            (RETRY_DELAY * (1 << previous.min(DOUBLINGS_MAX))).min(Duration::from_millis(schedule.period_ms))
        };
        schedule.is_due(last_ms, self.now_ms())
            && last_failure.is_none_or(|(at, previous)| Env::current().now().since(at) >= backoff(previous))
            && self.cluster.as_ref().is_none_or(|cluster| cluster.makes_backups())
    }

    /// Reads the newest manifest, which another process may have written.
    fn refresh(&self, is_first: bool) {
        // Do not delay a backup that is requested in the meantime.
        let repository = self.open(|| true);
        let newest = match repository.as_ref().map_err(Clone::clone).and_then(|repository| repository.manifest(None)) {
            Ok(newest) => Some(Arc::new(newest)),
            Err(error) if *error.kind() == ErrorKind::NotFound => None,
            Err(error) if is_first => {
                return tracing::warn!(
                    backup_target = %self.target,
                    %error,
                    "cannot read the backups"
                );
            }
            Err(_) => return,
        };
        let is_foreign = newest.as_ref().is_some_and(|newest| self.is_foreign(newest));
        if is_first && self.appears_to_have_lost_data(newest.as_deref()) {
            tracing::warn!(
                backup_target = %self.target,
                "this server has no keys, but the newest backup does: see `aidb restore` and backup-restore-if-empty"
            );
        }

        if let Ok(repository) = &repository {
            let own_newest = if is_foreign { None } else { newest.as_deref() };
            // Ignore the result: the next backup will hit the same error and report it.
            let _ = self.check_target(repository, own_newest);
        }

        let mut state = self.state.lock();
        let is_newer =
            state.status.newest.as_ref().map(|backup| backup.number) < newest.as_ref().map(|backup| backup.number);
        let was_read = std::mem::replace(&mut state.has_read_target, true);
        if is_newer && !is_foreign {
            state.status.error = None;
            state.last_failure = None;
        } else if is_newer && was_read && state.status.error.is_none() {
            let why = failure!(
                "another server has written a backup to {}: each needs a backup-target of its own",
                self.target
            );
            tracing::error!("{why}");
            state.status.error = Some(why);
        }
        state.status.newest = newest;
    }

    /// Returns whether this is an empty standalone master although `backup` contains keys.
    fn appears_to_have_lost_data(&self, backup: Option<&BackupManifest>) -> bool {
        let is_master = self.cluster.is_none() && !self.replication.follows();
        is_master
            && backup.is_some_and(|backup| backup.keys > 0)
            && self.backend.keyspace().iter().all(|(keys, _)| *keys == 0)
    }

    /// Checks that the target still has the last backup. Falls back to `own_newest` if none is recorded, for example
    /// after an upgrade.
    fn check_target(&self, repository: &Repository, own_newest: Option<&BackupManifest>) -> Result<(), ServerError> {
        let config = self.settings.get();
        let cluster = self.cluster.as_ref();
        let Some(last) = LastBackup::read(&config, cluster)? else {
            let Some(newest) = own_newest else { return Ok(()) };
            repository.sync_manifests()?;
            return LastBackup::write(newest, &config, cluster);
        };
        let loss =
            if last.is_in(repository)? { None } else { Some(self.missing_backup_error(last).about(&self.target)) };
        let previous = std::mem::replace(&mut self.state.lock().loss, loss.clone());
        if previous.is_none()
            && let Some(why) = &loss
        {
            tracing::error!("{why}");
        }
        Ok(())
    }

    fn missing_backup_error(&self, last: LastBackup) -> ServerError {
        let advice = if self.cluster.is_some() { "is the same on all nodes" } else { "is the right one" };
        failure!(
            "the target lacks backup {}, the last one written to it. Check that it is mounted and {advice}; if \
             its backups are permanently lost, send BACKUP ANEW",
            last.number
        )
    }

    /// Runs one backup and publishes the result.
    fn attempt(&self) {
        let started_at = Env::current().now();
        let outcome = self.back_up().map_err(|why| failure!("the backup to {} has failed: {why}", self.target));
        if let Err(why) = &outcome {
            tracing::error!("{why}");
        }

        let now = Env::current().now();
        let mut state = self.state.lock();
        let earlier_failures = state.last_failure.map_or(0, |(_, previous)| previous + 1);
        state.last_failure = outcome.is_err().then_some((now, earlier_failures));
        let status = &mut state.status;
        status.is_running = false;
        status.took = now.since(started_at);
        status.error = outcome.clone().err();
        status.attempts += 1;
        status.failures += u64::from(outcome.is_err());
        std::mem::take(&mut state.outcome).get_or_init(|| outcome);
        drop(state);
        self.changed.notify_all();
    }

    fn back_up(&self) -> Result<(), ServerError> {
        let resets_target = std::mem::take(&mut self.state.lock().resets_target);
        let config = self.settings.get();
        let cluster = self.cluster.as_ref();
        let encrypts = self.keys.as_ref().is_some_and(|keys| keys.current() != 0);
        if encrypts && self.backend.engine().is_some_and(has_plaintext_tables) {
            return Err(
                "it would copy tables from before key-file in plaintext: wait for COMPACT; see INFO disk".into()
            );
        }

        let stopping = self.stopping.clone();
        let is_stopping = move || stopping.is_set();
        let repository = self.open(is_stopping.clone())?;
        let last = if resets_target { None } else { LastBackup::read(&config, cluster)? };
        if let Some(last) = last
            && !last.is_in(&repository)?
        {
            return Err(self.missing_backup_error(last));
        }

        let last_number = last.map_or(0, |last| last.number);
        let mut retries = 0;
        let CreatedBackup { manifest, damaged_pieces } = loop {
            let source = self.source(&repository)?;
            let hold = self.clients.hold_export();
            let is_abandoned = move || hold.cancelled.is_set();
            let context = BackupContext {
                settings: config.recorded(),
                last_number,
                is_cancelled: Some(Box::new(is_stopping.clone())),
                is_abandoned: Some(Box::new(is_abandoned.clone())),
            };
            match repository.create(source, context) {
                Ok(created) => break created,
                Err(_) if is_abandoned() => return Err(ExportHold::CANCELLED.into()),
                Err(error) if retries < RETRIES_MAX && is_discardable(&error) && self.remove_unused_corruption() => {
                    retries += 1;
                }
                Err(error) => return Err(error.into()),
            }
        };
        hooks::reached("server.backed_up");
        tracing::info!(backup_target = %self.target, %manifest, "backup complete");
        let manifest = Arc::new(manifest);
        let mut state = self.state.lock();
        state.status.newest = Some(manifest.clone());
        state.status.damaged_pieces = damaged_pieces;
        state.loss = None;
        drop(state);
        let recorded = LastBackup::write(&manifest, &config, cluster);
        if let Some(Err(error)) =
            retention(&self.settings.get()).map(|rule| repository.retain(&rule, Some(manifest.origin)))
        {
            tracing::warn!(
                backup_target = %self.target,
                %error,
                "cannot delete old backups; set backup-keep 0 if the target forbids deletes"
            );
            self.state.lock().status.purge_failures += 1;
        }
        recorded.map_err(|why| failure!("it is complete, but cannot be recorded as the last one: {why}"))
    }

    /// Compacts a standalone master's corrupt files away if no key needs their corrupt parts, and returns whether
    /// none is left. Otherwise it leaves them alone, because a compaction may lose the names of the affected keys.
    fn remove_unused_corruption(&self) -> bool {
        if self.cluster.is_some() || self.replication.follows() {
            return false;
        }
        let Some(engine) = self.backend.engine() else { return false };
        let keys = engine.table_losses().and_then(|losses| self.backend.databases().corrupt_keys(Some(&losses)));
        keys.is_ok_and(|keys| keys.is_empty())
            && engine.compact_corrupt_blob_files().is_ok()
            && engine.corruption_errors().is_empty()
    }

    fn source(&self, repository: &Repository) -> Result<BackupSource<'_>, ServerError> {
        let now_ms = self.now_ms();
        let origin = match &self.cluster {
            Some(cluster) => cluster.backup_origin()?,
            None => Origin::read(&self.settings.get().data_dir)?.begin_backup(repository, now_ms)?,
        };
        let (View { snapshots, remote }, mut users) = match &self.cluster {
            Some(cluster) => cluster.view_for_backup()?,
            None => {
                // Backups of a stale replica would look recent and displace the good ones.
                self.replication.check_link()?;
                let snapshots = vec![self.backend.databases().freeze(now_ms)?];
                self.replication.check_link()?;
                (View { snapshots, remote: Vec::new() }, UserSet::clone(&*self.users.for_export()?))
            }
        };

        let history = self.users.passwords.lock().copy(&self.settings.get(), &users);
        // A restore must not remove the server's password.
        remove_plain_default(&mut users, "");
        let lines = format_lines(&users);
        let users = if users.contains_key(DEFAULT) { join_history(&history, &lines) } else { lines };
        Ok(BackupSource { origin, now_ms, snapshots, engine: self.backend.engine(), remote, users })
    }

    /// Returns whether another server or cluster is known to have written the newest backup.
    fn is_foreign(&self, newest: &BackupManifest) -> bool {
        match &self.cluster {
            Some(cluster) => cluster.backup_origin().is_ok_and(|origin| origin != newest.origin),
            None => Origin::read(&self.settings.get().data_dir).is_ok_and(|origin| !origin.has_begun(newest)),
        }
    }

    fn open(&self, should_cancel: impl Fn() -> bool + Send + Sync + 'static) -> aidb_engine::Result<Repository> {
        Repository::connect(Env::current(), &self.target, self.keys.clone(), should_cancel)
    }

    fn schedule(&self) -> Option<Schedule> {
        Schedule::of(&self.settings.get())
    }

    fn now_ms(&self) -> u64 {
        self.cluster.as_ref().map_or_else(|| Env::current().wall().millis(), |cluster| cluster.now_ms())
    }
}

/// Atomically replaces a small file, creating its directory, which may not exist with the memory engine.
fn write_file(path: &Path, bytes: &[u8]) -> Result<(), ServerError> {
    let env = Env::current();
    let disk = env.disk();
    let written =
        disk.create_dir_all(path.parent().unwrap_or(path)).and_then(|()| write_file_atomic(disk, path, bytes));
    written.map_err(|error| failure!("{}: {error}", path.display()))
}

//! The storage backend: the command layer over the disk or memory store, selected at startup.
//!
//! Sessions use one type, [`Backend`]. Each session keeps a [`Plan`], the working memory of the command layer, and
//! reuses it for all its runs. In a cluster each group of slots has its own databases and its own store.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use super::Replicated;
use super::append_only::AppendOnlyLog;
use super::blocking::prefetch::{self, Wanted};
use super::blocking::store::{AwaitReplication, YieldingStore};
use super::budget::{self, MemoryParts};
use super::compact::ManualCompaction;
use super::dataset::Dataset;
use super::lock_wait::{LockedOut, Turn};
use super::opening::{cache_bytes, open_engine, open_error};
use super::resync_room::Resyncs;
use super::run::{BlockedRequest, CommandRun, RunReport, data_command, locked_out};
use super::syncer::Syncer;
use crate::config::{Config, EngineKind, setting};
use crate::error::{ServerError, failure};
use crate::metrics::latency::LatencyLog;
use crate::metrics::stats::Stats;
use crate::os::{allocator, system_memory};
use crate::script::Scripts;
use crate::table::request::Request;
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_engine::lsm::set_aside::SetAside;
use aidb_engine::lsm::{DB, Options, Statistics};
use aidb_env::planted;
use aidb_env::{Env, take_device_reads};
use aidb_env::{Mutex, hooks};
use aidb_redis::command::db::{CommitFailure, Common, KeyLocks};
use aidb_redis::command::eviction::MaxMemory;
use aidb_redis::command::model::failure::Stopped;
use aidb_redis::command::registry::WHOLE;
use aidb_redis::command::slot::{part_of, slot, slots_of};
use aidb_redis::command::store::Store;
use aidb_redis::command::string::format::CHUNK_BYTES;
use aidb_redis::command::{Context, Databases, EngineStore, MemoryStore, Plan};
use aidb_redis::resp::Encoder;

/// All databases, over the chosen store.
pub(crate) struct Backend {
    /// Each slot group's databases. A standalone server has one group.
    groups: Vec<Arc<Databases>>,
    /// The engine, unless the data is in memory.
    engine: Option<Arc<EngineStore>>,
    pub(crate) dataset: Arc<Dataset>,
    appending: Arc<AppendOnlyLog>,
    pub(crate) scripts: Arc<Scripts>,
    server_stats: Arc<Stats>,
    /// Whether the storage refused the last write.
    refuses_writes: AtomicBool,
    /// Total time spent in the syncer's syncs, in nanoseconds.
    pub(crate) sync_nanos: AtomicU64,
    /// A replica's corrupt files, quarantined until a full resync replaces them.
    pub(crate) aside: Mutex<Option<Arc<SetAside>>>,
    pub(crate) compaction: ManualCompaction,
    pub(super) resyncs: Resyncs,
    /// The process's memory limit at startup. Only set for the disk engine.
    allowed_bytes: Option<u64>,
    /// The engine's budget according to the settings, and the most that there is room for.
    budget: Mutex<Option<usize>>,
    budget_cap: AtomicUsize,
    /// The Raft log's memory usage, updated once a second.
    raft_log_bytes: AtomicU64,
    /// Whether the caches have given up their memory for large requests.
    are_caches_shrunk: AtomicBool,
    /// The process's memory limit as of the last configuration change, or 0 if it is unknown.
    process_limit: AtomicU64,
}

/// Allowance for data that other nodes may have written since they last reported their free space.
const UNREPORTED_BYTES: u64 = 64 << 20;

impl Backend {
    /// Opens the configured storage, or the node's storage in a `cluster`. The caller must then call
    /// [`load`](Self::load).
    pub(crate) fn open(
        config: &Config,
        dataset: Arc<Dataset>,
        cluster: Option<&Arc<dyn Replicated>>,
        scripts: Arc<Scripts>,
        server_stats: Arc<Stats>,
    ) -> Result<Backend, ServerError> {
        let explain = |error: Error| open_error(config, &error);
        let engine = match config.engine {
            _ if let Some(cluster) = cluster => Some(Arc::new(EngineStore::new(cluster.engine().clone()))),
            EngineKind::Memory => None,
            EngineKind::Aidb => Some(Arc::new(EngineStore::with_cache(open_engine(Env::current(), config)?))),
        };
        if let Some(store) = &engine {
            store.engine().separate_chunks(CHUNK_BYTES);
        }
        let stores: Vec<Arc<dyn Store>> = match (cluster, &engine) {
            (Some(cluster), _) => cluster.stores(),
            (None, Some(store)) => vec![store.clone()],
            (None, None) => vec![Arc::new(MemoryStore::in_env(&Env::current()).in_place())],
        };

        let count = stores.len();
        let common = cluster.map_or_else(Arc::<Common>::default, |cluster| cluster.common());
        if let Some(release) = config.value(setting::COMPATIBLE_WITH) {
            common.stay_compatible_with(release);
            tracing::info!(%release, "compatible-with is set: writing only formats that the release can read");
        }

        let open = |group: usize| {
            let wait = cluster.map(Arc::downgrade).map(|cluster| -> AwaitReplication {
                Box::new(move || cluster.upgrade().ok_or_else(Error::closed)?.await_replication(group))
            });
            let store = Arc::new(YieldingStore(stores[group].clone(), wait));
            let databases = Databases::open_part(store, config.databases, common.clone(), slots_of(group, count))?;
            databases.mark_features()?;
            Ok(Arc::new(databases))
        };
        let groups: Vec<_> = (0..count).map(open).collect::<Result<_>>().map_err(explain)?;
        for databases in &groups {
            hooks::observe(databases);
        }

        let databases = &groups[0];
        super::name_index::check_seal(databases, &config.data_dir);
        let dir = engine.as_ref().map(|_| config.data_dir.clone());
        databases.measure_free_bytes(move || match &dir {
            Some(dir) => Env::current().disk().free_space(dir).unwrap_or(u64::MAX),
            None => system_memory::allowed_bytes(&Env::current()).unwrap_or(u64::MAX),
        });
        let appending = AppendOnlyLog::new(Env::current(), config, databases.clone(), dataset.clone());
        let has_own_engine = engine.is_some() && cluster.is_none();
        let aside = has_own_engine.then(|| SetAside::of(Env::current(), &config.data_dir, &Options::default()));
        if let Some(store) = &engine {
            databases.protect_reserve_of(store.engine());
        }

        let budget = engine.as_ref().and_then(|store| store.engine().memory_budget());
        let allowed_bytes = budget.and_then(|_| system_memory::allowed_bytes(&Env::current()));
        if let Some(bytes) = budget {
            budget::announce(config, Some(bytes as usize));
            budget::limit_threads(allowed_bytes);
            databases.limit_companions(Some(budget::companion_bytes_max(bytes)));
        }

        Ok(Backend {
            groups,
            compaction: ManualCompaction::default(),
            resyncs: Resyncs::default(),
            allowed_bytes,
            budget: Mutex::new(budget.map(|bytes| bytes as usize)),
            budget_cap: AtomicUsize::new(usize::MAX),
            raft_log_bytes: AtomicU64::new(0),
            process_limit: AtomicU64::new(0),
            are_caches_shrunk: AtomicBool::new(false),
            aside: Mutex::new(aside.filter(|aside| aside.bytes().is_some()).map(Arc::new)),
            engine,
            dataset,
            appending,
            scripts,
            server_stats,
            refuses_writes: AtomicBool::new(false),
            sync_nanos: AtomicU64::new(0),
        })
    }

    /// Loads the memory engine's append-only file, then the function libraries, which that file may contain.
    ///
    /// # Errors
    /// Fails if either cannot be loaded. The message gives the cause and the remedy.
    pub(crate) fn load(&self, config: &Config) -> Result<(), ServerError> {
        self.appending.load_at_start(config)?;
        let databases = self.databases();
        self.scripts.open(databases).map_err(|error| open_error(config, &error))?;
        databases.attach(self.scripts.clone());
        Ok(())
    }

    /// Executes a run as one batch, up to the first request whose keys are busy, and appends the replies to `out`.
    pub(crate) fn execute(&self, plan: &mut Plan, mut run: CommandRun<'_>, out: &mut Encoder) -> RunReport {
        // Reads of other files count too, such as those that `INFO` makes in /proc, but say nothing about the database.
        take_device_reads();
        let report = self.execute_free(plan, &mut run, out);
        // Each blocked read takes a thread, so do not wait for the engine's samples to notice them.
        if let reads @ 1.. = take_device_reads()
            && let Some(engine) = self.engine()
        {
            engine.note_device_reads(reads);
        }
        report
    }

    fn execute_free(&self, plan: &mut Plan, run: &mut CommandRun<'_>, out: &mut Encoder) -> RunReport {
        let databases = &self.groups[run.group];
        let count = run.requests.len();

        // Usually all keys of a pipeline are free.
        let mut lacks_locks = false;
        if count > 1 && run.admission.turn.as_deref().is_none_or(|turn| matches!(turn, Turn::None)) {
            run.plan(plan, count);
            if let Some(held) = databases.try_hold(plan) {
                match self.attempt(held, plan, run, count, out) {
                    Some(report) => return report,
                    None => lacks_locks = true,
                }
            }
        }

        // Only the first request waits, so that the other requests' keys stay unlocked.
        run.plan(plan, 1);
        loop {
            if lacks_locks {
                plan.widen();
            }
            let mut held = match self.hold(run, plan) {
                Ok(held) => held,
                Err(why) => return locked_out(run, why, out),
            };
            let count = run.extend(databases, &mut held, plan);
            match self.attempt(held, plan, run, count, out) {
                Some(report) => return report,
                None => lacks_locks = true,
            }
        }
    }

    /// Returns whether enough reads wait for the disk that sessions should [prefetch](Self::prefetch).
    #[inline]
    pub(crate) fn reads_are_cold(&self) -> bool {
        self.engine().is_some_and(|engine| engine.reads_are_cold())
    }

    /// Prefetches the records of keys in database `db`, and then their members, while other sessions run.
    pub(crate) async fn prefetch(&self, db: usize, Wanted { keys, members }: Wanted<'_>) {
        let Some(engine) = self.engine() else { return };
        engine.charge_prefetches(keys.len() + members.len());

        let databases = |key| &self.groups[self.group_of(key)];
        prefetch::fetch(&keys, |key| databases(key).prefetch(db, key)).await;
        prefetch::fetch(&members, |(key, member)| databases(key).prefetch_member(db, key, member)).await;
    }

    /// Takes the locks of a run.
    fn hold(&self, run: &mut CommandRun<'_>, plan: &mut Plan) -> Result<KeyLocks<'_>, LockedOut> {
        let databases = &self.groups[run.group];
        let mut busy = "";
        match &mut run.admission.turn {
            Some(turn) => turn.hold(databases, plan),
            None => databases
                .hold_while(plan, &mut || self.scripts.busy().inspect(|text| busy = text).is_none())
                .ok_or(LockedOut::Busy(busy)),
        }
    }

    /// Executes `count` requests of a run under their locks. Returns `None`, with nothing changed, if the first one
    /// needs more locks.
    fn attempt(
        &self,
        held: KeyLocks<'_>,
        plan: &mut Plan,
        run: &mut CommandRun<'_>,
        count: usize,
        out: &mut Encoder,
    ) -> Option<RunReport> {
        let mut report = RunReport { start: run.caller.gather(out), ..RunReport::default() };
        let mut batch = self.groups[run.group].begin_with(held, plan, run.context);
        if run.caller.principal.is_some_and(|principal| !principal.is_current()) {
            return Some(report);
        }
        if run.caller.journal.as_ref().is_some_and(|journal| journal.attachment.opening != self.databases().openings())
        {
            // The session's term has ended since it was admitted.
            return Some(report);
        }
        if run.admission.admits_all {
            batch.admit_all();
        }

        batch.warm(run.db);
        batch.warm_members(
            run.db,
            run.requests[..count].iter().map(|request| (data_command(request).1, &run.args[request.args.clone()])),
        );
        run.execute(&mut batch, count, &mut report, out);
        if report.requests == 0 {
            drop(batch);
            return (report.stopped != Some(Stopped::Locks)).then_some(report);
        }

        run.observers.tracking.read(run.caller.id, batch.take_reads());
        report.ran_write_command = batch.ran_write_command();
        let reads_all = || run.requests[..report.requests].iter().any(|request| data_command(request).1.has(WHOLE));
        report.has_read_unsynced = batch.has_read_unsynced(reads_all);
        planted!("server_read_before_sync" => report.has_read_unsynced = false);
        planted!("server_idle_write_unsynced" => if report.ran_write_command {
            report.ran_write_command = false;
            report.has_read_unsynced = false;
        });
        if report.has_read_unsynced {
            hooks::reached("server.read_awaits_sync");
            run.hold_back_reads(&report);
        }
        if run.caller.journal.is_some() {
            run.add_receipts(&mut batch, &report, out);
        }
        match batch.commit_and_notify(run.observers.announce) {
            Ok(commit) => {
                report.stored = commit.position.is_some();
                // A read may also have seen a write of its own run.
                let has_reads = || !run.requests[..report.requests].iter().all(Request::may_write);
                if report.stored && run.observers.writes.is_some() && has_reads() {
                    run.hold_back_reads(&report);
                }
            }
            Err(failure) => {
                if let Some(writes) = &mut run.observers.writes {
                    // Keep only the replies that will not be rewritten as errors. No-op writes among them still need
                    // the sync.
                    writes.retain(|reply| failure.spares(reply.end));
                }
                self.fail_replies(&failure, &mut report, out);
            }
        }
        Some(report)
    }

    /// Replaces a run's replies with errors after its commit fails.
    fn fail_replies(&self, failure: &CommitFailure, report: &mut RunReport, out: &mut Encoder) {
        failure.rewrite(out);
        // The locks are released, so another client may have served the blocked request, which then gets that reply.
        if report.waiting.take_if(|waiting| self.leave(waiting)).is_some() {
            out.error(failure.to_string());
        }
        self.write_failed(failure.error());
        report.is_refused = true;
    }

    /// Unblocks a client. Returns false if its reply has been or is being delivered.
    pub(crate) fn leave(&self, waiting: &BlockedRequest) -> bool {
        self.groups[waiting.group].leave(&waiting.waiter)
    }

    /// Returns a standalone server's databases. In a cluster, returns the first group's, which share their limits and
    /// counters with the other groups.
    pub(crate) fn databases(&self) -> &Arc<Databases> {
        &self.groups[0]
    }

    /// Returns whether one group holds all slots, as on a single server.
    pub(crate) fn has_one_group(&self) -> bool {
        self.groups.len() == 1
    }

    /// Returns each slot group's databases.
    pub(crate) fn groups(&self) -> &[Arc<Databases>] {
        &self.groups
    }

    /// Returns the index of the group that serves a key.
    pub(crate) fn group_of(&self, key: &[u8]) -> usize {
        part_of(slot(key), self.groups.len())
    }

    /// Starts the sync thread, which records its sync times in `latency`.
    pub(crate) fn start_syncer(self: &Arc<Self>, latency: Arc<LatencyLog>) -> Result<Arc<Syncer>, ServerError> {
        let backend = self.clone();
        let sync = move || {
            let began = Env::current().now();
            let synced = backend.sync();
            let took = Env::current().now().since(began);
            latency.note("fsync", took);
            backend.sync_nanos.fetch_add(took.as_nanos() as u64, Ordering::Relaxed);
            synced
        };
        Syncer::start(&Env::current(), sync).map_err(|error| failure!("cannot start a thread: {error}"))
    }

    /// Makes everything committed so far survive a power loss.
    pub(crate) fn sync(&self) -> Result<()> {
        for databases in &self.groups {
            databases.sync()?;
        }
        Ok(())
    }

    /// Checks whether the storage accepts writes; see [`Databases::try_write`].
    pub(crate) fn try_write(&self) -> Result<bool> {
        let mut has_tried_all = true;
        for databases in &self.groups {
            match databases.try_write() {
                Ok(has_tried) => has_tried_all &= has_tried,
                // Another node leads the group.
                Err(error) if *error.kind() == ErrorKind::NotLeader => {}
                Err(error) => return Err(error),
            }
        }
        Ok(has_tried_all)
    }

    /// Counts and logs a write that the storage refused. Only the first of consecutive failures is logged, to keep a
    /// full disk from filling the log.
    pub(crate) fn write_failed(&self, error: &Error) {
        if matches!(error.kind(), ErrorKind::NotLeader | ErrorKind::InvalidArgument) {
            // Either the node has lost its leadership and another node takes writes, or the write was too large.
            return;
        }
        if !self.refuses_writes.swap(true, Ordering::Relaxed) {
            tracing::error!(%error, "the storage refuses writes; reads are still served");
        }
        self.server_stats.write_failures.add(1);
    }

    /// Records that the storage has accepted a write.
    #[inline]
    pub(crate) fn write_succeeded(&self) {
        if self.refuses_writes.load(Ordering::Relaxed) && self.refuses_writes.swap(false, Ordering::Relaxed) {
            hooks::reached("server.writes_again");
            tracing::warn!("the storage accepts writes again");
        }
    }

    /// Probes whether storage has recovered from a failed write, since clients may have stopped trying.
    pub(crate) fn probe_writes(&self) {
        if self.refuses_writes.load(Ordering::Relaxed)
            && let Ok(true) = self.try_write()
        {
            self.write_succeeded();
        }
    }

    /// Returns whether the engine must be reopened before it accepts writes again.
    pub(crate) fn needs_restart(&self) -> bool {
        self.engine().is_some_and(DB::is_poisoned)
    }

    /// Returns whether the storage has refused the last write.
    pub(crate) fn refuses_writes(&self) -> bool {
        self.refuses_writes.load(Ordering::Relaxed)
    }

    /// Removes some of the expired keys of each group; returns whether more are left.
    pub(crate) fn remove_expired(
        &self,
        context: Context,
        keys_max: usize,
        may_write: &mut dyn FnMut(usize) -> bool,
        announce: &dyn Fn(usize, &Plan),
    ) -> Result<bool> {
        let mut plan = Plan::new();
        let mut more = false;
        for (group, databases) in self.groups.iter().enumerate().filter(|(group, _)| may_write(*group)) {
            match databases.remove_expired(&mut plan, context, keys_max, &mut |plan| announce(group, plan)) {
                Ok(done) => more |= done.more,
                // Another node leads the group and removes these keys.
                Err(error) if *error.kind() == ErrorKind::NotLeader => {}
                Err(error) => return Err(error),
            }
        }
        Ok(more)
    }

    /// Returns false if no key or field of any group has expired at `now_ms`.
    pub(crate) fn may_have_expired(&self, now_ms: u64) -> bool {
        self.groups.iter().any(|databases| databases.may_have_expired(now_ms))
    }

    /// Returns the event counters of the command layer.
    pub(crate) fn stats(&self) -> &aidb_redis::command::db::Stats {
        self.databases().stats()
    }

    /// Applies changed settings. Eviction stays off until `is_loaded` is true.
    pub(crate) fn adopt(&self, config: &Config, is_loaded: bool) {
        let databases = self.databases();
        // Key-miss and new-key events are rarely enabled, so record them only on request.
        databases.record_all_events(config.events.has(b'm') || config.events.has(b'n'));
        databases.set_has_events(!config.events.is_empty());
        databases.track_unsynced(config.syncs_always(), is_loaded);
        for (setting, limit) in setting::LIMITS {
            databases.limits().set(*limit, config.value(*setting));
        }

        databases.limits().set_stream_node_bytes(config.value(setting::STREAM_NODE_MAX_BYTES));
        setting::configure_modules(config, databases.module_settings());
        databases.set_max_memory(if is_loaded {
            config.max_memory()
        } else {
            MaxMemory { bytes: 0, ..config.max_memory() }
        });
        let allowed_bytes = system_memory::allowed_bytes(&Env::current());
        self.process_limit.store(allowed_bytes.unwrap_or(0), Ordering::Relaxed);
        databases.set_collected_bytes_max(config.collected_bytes_max(allowed_bytes));
        databases.set_changed_bytes_max(config.changed_bytes_max(allowed_bytes));
        self.dataset.adopt(config);
        self.appending.adopt(config);

        let Some(engine) = self.engine() else { return };
        engine.set_background_rate(config.value(setting::COMPACTION_RATE_LIMIT));
        if let Err(error) = engine.set_scrub_every(config.value(setting::SCRUB_EVERY).time()) {
            tracing::warn!(%error, "scrub-every has no effect");
        }
    }

    /// Updates the disk engine's memory budget from `config`.
    pub(crate) fn resize(&self, config: &Config) -> Result<()> {
        let Some(store) = &self.engine else { return Ok(()) };
        let budget = budget::budget_bytes(config, self.allowed_bytes);
        self.apply_budget(&|configured| *configured = budget)?;
        store.engine().set_cache_bytes(cache_bytes(config, budget));
        budget::announce(config, budget);
        self.fit_caches(store);
        Ok(())
    }

    /// Sets an upper bound on the engine's budget. Returns true if it has to be [applied](Self::apply_budget).
    pub(super) fn cap_budget(&self, bytes: usize) -> bool {
        self.engine.is_some() && self.budget_cap.swap(bytes, Ordering::Relaxed) != bytes
    }

    /// Passes the budget on to the engine after a `change`, which may wait for a write.
    pub(super) fn apply_budget(&self, change: &dyn Fn(&mut Option<usize>)) -> Result<()> {
        let mut configured = self.budget.lock();
        change(&mut configured);
        let budget = configured.map(|bytes| bytes.min(self.budget_cap.load(Ordering::Relaxed)));
        self.engine().map_or(Ok(()), |engine| engine.set_memory_budget(budget))
    }

    /// Gives the server's caches their shares of the engine's budget.
    fn fit_caches(&self, store: &EngineStore) {
        store.follow_engine();
        let bytes_max = store.engine().memory_budget().map(budget::companion_bytes_max);
        let bytes_max = bytes_max.map(|bytes| if self.are_caches_shrunk() { bytes / 8 } else { bytes });
        for databases in &self.groups {
            databases.limit_companions(bytes_max);
        }
    }

    /// Charges server memory to the engine's budget. `overhead` covers clients and Lua. Called once a second.
    pub(crate) fn charge_memory(&self, overhead: u64, cluster: Option<&dyn Replicated>) {
        let Some(store) = &self.engine else { return };
        let has_budget = store.engine().memory_budget().is_some();
        if let Some(cluster) = cluster {
            // Uncommitted writes are short-lived, so they only matter to a budget.
            let uncommitted_bytes = if has_budget { cluster.uncommitted_bytes() } else { 0 };
            self.raft_log_bytes.store(cluster.log_memory_bytes() + uncommitted_bytes, Ordering::Relaxed);
        }
        if has_budget {
            let active = allocator::figures().map(|figures| figures.active);
            let parts = self.parts_with(&store.engine().statistics());
            let overhead = overhead + self.databases().access_sketch_bytes() as u64;
            let charge = parts.charge(overhead, active, self.allowed_bytes);
            store.engine().charge_memory(if self.are_caches_shrunk() { parts.budget } else { charge });
        }
        self.fit_caches(store);
    }

    pub(crate) fn process_limit(&self) -> Option<u64> {
        Some(self.process_limit.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
    }

    pub(super) fn are_caches_shrunk(&self) -> bool {
        self.are_caches_shrunk.load(Ordering::Relaxed)
    }

    /// Shrinks the caches to their minimum now, or lets the next [`charge_memory`](Self::charge_memory) restore them.
    pub(super) fn set_caches_shrunk(&self, are_shrunk: bool) {
        self.are_caches_shrunk.store(are_shrunk, Ordering::Relaxed);
        if are_shrunk && let Some(store) = &self.engine {
            store.engine().charge_memory(store.engine().memory_budget().unwrap_or(0));
            self.fit_caches(store);
        }
    }

    /// Measures the disk, which other programs may fill or free. Called each second.
    pub(crate) fn check_disk(&self, cluster: Option<&dyn Replicated>) {
        let Some(engine) = self.engine() else { return };
        let reserve_bytes = engine.measure_disk();
        if let Some(cluster) = cluster
            && reserve_bytes > 0
        {
            self.databases().set_peers_have_space(cluster.peers_have_free(2 * reserve_bytes + UNREPORTED_BYTES));
        }
    }

    /// Returns whether commands that may add data are refused, because the disk is nearly full.
    pub(crate) fn lacks_space(&self) -> bool {
        self.databases().lacks_space()
    }

    /// Reclaims the disk space used by deleted data, blocking until done.
    pub(crate) fn free_deleted_space(&self) -> Result<()> {
        self.engine().map_or(Ok(()), DB::force_compaction)
    }

    /// Returns the engine, if the data is on disk.
    pub(crate) fn engine(&self) -> Option<&DB> {
        self.engine.as_deref().map(EngineStore::engine)
    }

    /// Returns how long writes have waited for compactions and flushes since the start.
    pub(crate) fn stall_time(&self) -> Duration {
        let statistics = self.engine().map(DB::statistics);
        statistics.map_or(Duration::ZERO, |statistics| statistics.stall_delay_time + statistics.stall_stop_time)
    }

    /// Returns the memory that the data takes, or that the engine uses, in bytes.
    pub(super) fn held_bytes(&self) -> u64 {
        self.held_bytes_with(self.memory_parts())
    }

    /// Like [`held_bytes`](Self::held_bytes), given the current [`memory_parts`](Self::memory_parts).
    pub(super) fn held_bytes_with(&self, parts: Option<MemoryParts>) -> u64 {
        match parts {
            Some(parts) => parts.total() + self.databases().access_sketch_bytes() as u64,
            None => self.databases().store().in_memory().map_or(0, |memory| memory.held_bytes() as u64),
        }
    }

    /// Returns the disk engine's memory breakdown.
    pub(crate) fn memory_parts(&self) -> Option<MemoryParts> {
        self.engine.as_ref().map(|store| self.parts_with(&store.engine().statistics()))
    }

    /// Like [`memory_parts`](Self::memory_parts), given the engine's current statistics.
    pub(crate) fn parts_with(&self, engine: &Statistics) -> MemoryParts {
        MemoryParts {
            records: self.engine.as_ref().map_or(0, |store| store.cached_bytes() as u64),
            companions: self.databases().companion_bytes() as u64,
            raft_log: self.raft_log_bytes.load(Ordering::Relaxed),
            ..MemoryParts::of(engine)
        }
    }

    /// Returns each database's total and expiring key counts. In a cluster, only keys served by this node count.
    pub(crate) fn keyspace(&self) -> Vec<(u64, u64)> {
        let size = |db| {
            let sizes = self.groups.iter().map(|databases| databases.size(db));
            sizes.fold((0, 0), |sum, (keys, expires)| (sum.0 + keys, sum.1 + expires))
        };
        (0..self.databases().count()).map(size).collect()
    }

    /// Returns the append-only file.
    pub(crate) fn appending(&self) -> &Arc<AppendOnlyLog> {
        &self.appending
    }

    /// Syncs and closes the data. No command may be executed afterwards.
    pub(crate) fn close(&self) -> Result<()> {
        self.appending.rewrite_if_broken();
        // Measure first, so that the sync covers it.
        let log_end = self.appending.settled_end();
        self.sync()?;
        if let Some(end) = log_end {
            self.dataset.note_log_end(end);
        }
        let Some(engine) = self.engine.as_ref().map(|store| store.engine()) else { return Ok(()) };

        // Opening replays the WAL into memory, and the next process may have less of it than this one.
        const UNFLUSHED_BYTES_MAX: u64 = 16 << 20;
        engine.set_background_rate(0);
        let statistics = engine.statistics();
        // With a full L0, the flush would have to wait for a compaction.
        let l0_files = statistics.levels.first().map_or(0, |level| level.files) + statistics.immutable_memtables;
        if statistics.memtable_bytes + statistics.immutable_memtable_bytes > UNFLUSHED_BYTES_MAX
            && l0_files < Options::default().l0_stall_files as u64
            && let Err(error) = engine.flush()
        {
            tracing::warn!(%error, "cannot flush the memtables; the next start will replay the WAL");
        }
        engine.close()
    }
}

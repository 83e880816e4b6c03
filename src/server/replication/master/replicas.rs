//! [`Replicas`]: connected replicas, with their offsets and statistics.
//!
//! The session of a replica registers a [`ReplicaLink`] and updates it. `WAIT`, `min-replicas-to-write`, `INFO` and
//! `ROLE` read it.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;

use crate::clients::Client;
use crate::config::external::keys;
use crate::config::output_limits::OutputLimit;
use crate::config::{Config, EngineKind, setting};
use crate::error::ServerError;
use crate::metrics::figures::FigureList;
use crate::metrics::figures::FigureValue::Parts;
use crate::metrics::stats::Counter;
use crate::replication::Replication;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::log::LogOptions;
use aidb_env::Mutex;
use aidb_env::{Env, Mono};
use aidb_redis::command::db::propagation::cluster_stream::{ClusterStream, has_cluster_stream};
use aidb_redis::command::dump::SnapshotParts;
use aidb_redis::psync::{DiskBacklog, Reader, ReplicationId};

/// The options that a replica has sent with `REPLCONF`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaOptions {
    /// The replica's client port.
    pub(crate) port: u16,
    /// The replica's announced address, if it differs from the peer address.
    pub(crate) address: String,
    /// Whether the replica accepts a snapshot of unknown length.
    pub(crate) takes_eof: bool,
    /// Whether the replica supports replication ID changes.
    pub(crate) knows_ids: bool,
    /// Whether the replica wants to know which streams a snapshot contains.
    pub(crate) wants_ancestry: bool,
    /// Whether the replica announced Valkey 9 or later, and can therefore read Valkey snapshots.
    pub(crate) is_valkey: bool,
    /// Whether the replica wants only a snapshot, without the command stream.
    pub(crate) wants_snapshot_only: bool,
    pub(crate) parts: SnapshotParts,
}

impl Default for ReplicaOptions {
    fn default() -> Self {
        ReplicaOptions {
            port: 0,
            address: String::new(),
            takes_eof: false,
            knows_ids: false,
            wants_ancestry: false,
            is_valkey: false,
            wants_snapshot_only: false,
            parts: SnapshotParts { keys: true, functions: true },
        }
    }
}

/// The state of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum SyncPhase {
    /// The replica is waiting for its snapshot.
    Waits,
    /// The replica is receiving its snapshot.
    Copies,
    /// The replica is receiving the command stream.
    Online,
}

/// One replica.
pub(super) struct ReplicaLink {
    client: Arc<Client>,
    port: u16,
    address: String,
    phase: AtomicU8,
    /// The replica's acknowledged and durable offsets. Both are 0 until it has loaded its snapshot.
    pub(super) acked: AtomicU64,
    synced: AtomicU64,
    /// When the replica was last heard from.
    pub(super) heard: AtomicU64,
    /// Whether the replica has sent an acknowledgement.
    has_acked: AtomicBool,
    /// The stream offset sent so far.
    pub(super) sent: AtomicU64,
    lag: Mutex<Lag>,
    /// Returns whether the replica reads the current stream. Its session may stay blocked in a send long after a data
    /// reload has started a new stream.
    is_current: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
}

/// How far a replica has fallen behind, for `client-output-buffer-limit`.
#[derive(Debug, Default)]
struct Lag {
    /// The smallest lag seen so far. Only growth beyond this counts, because a replica that resumes from the backlog
    /// may start far behind.
    baseline_bytes: Option<u64>,
    /// How long that growth has exceeded the soft limit.
    seconds: u64,
}

impl Lag {
    /// Returns whether a replica that is `bytes` behind must be disconnected. Limits below `bytes_min` are raised to
    /// it. Must be called once a second.
    fn exceeds(&mut self, bytes: u64, limit: OutputLimit, bytes_min: u64) -> bool {
        let grown = bytes - *self.baseline_bytes.insert(self.baseline_bytes.unwrap_or(bytes).min(bytes));
        let is_over = |bytes_max: u64| bytes_max != 0 && grown > bytes_max.max(bytes_min);
        self.seconds = if is_over(limit.soft) { self.seconds + 1 } else { 0 };
        is_over(limit.hard) || self.seconds > limit.seconds
    }
}

/// The values of `min-replicas-to-write` and `min-replicas-max-lag`. A zero in either disables the check.
#[derive(Clone, Copy, Default)]
struct RequiredReplicas {
    count: u64,
    lag_seconds_max: u64,
}

/// The registry of connected replicas.
#[derive(Default)]
pub(crate) struct Replicas {
    all: Mutex<SortedMap<u64, Arc<ReplicaLink>>>,
    /// Signalled when the stream has new bytes.
    pub(super) news: Notify,
    /// Signalled when a replica has acknowledged something.
    acked: Notify,
    /// When the last replica disconnected, or `None` while any is connected.
    idle_since: Mutex<Option<Mono>>,
    /// Held from counting the replicas until the result is stored, so that the periodic check cannot overwrite the
    /// effect of a concurrent `CONFIG SET` with a result based on the old settings.
    required: Mutex<RequiredReplicas>,
    /// Counts of full resyncs, accepted partial resyncs and rejected partial resyncs.
    pub(crate) full: Counter,
    pub(crate) partial: Counter,
    pub(crate) refused: Counter,
}

impl ReplicaLink {
    pub(super) fn phase(&self) -> SyncPhase {
        match self.phase.load(Ordering::Relaxed) {
            0 => SyncPhase::Waits,
            1 => SyncPhase::Copies,
            _ => SyncPhase::Online,
        }
    }

    pub(super) fn set_phase(&self, phase: SyncPhase) {
        self.phase.store(phase as u8, Ordering::Relaxed);
    }

    /// Returns the peer address, for use in messages.
    pub(super) fn name(&self) -> &str {
        &self.client.peer
    }

    /// Returns the host at which clients can reach the replica.
    fn address(&self) -> String {
        match self.address.is_empty() {
            false => self.address.clone(),
            true => self.client.peer.rsplit_once(':').map_or("", |(host, _)| host).trim_matches(['[', ']']).to_owned(),
        }
    }

    fn silent_seconds(&self, now: Mono) -> u64 {
        now.since(Mono(self.heard.load(Ordering::Relaxed))).as_secs()
    }
}

/// Keeps a replica registered.
pub(super) struct LinkRegistration<'f> {
    replicas: &'f Replicas,
    pub(super) link: Arc<ReplicaLink>,
}

impl Drop for LinkRegistration<'_> {
    fn drop(&mut self) {
        let mut all = self.replicas.all.lock();
        all.remove(&self.link.client.id);
        drop(all);
        self.replicas.acked.notify_waiters();
    }
}

impl Replicas {
    /// Registers a replica.
    pub(super) fn add(&self, client: Arc<Client>, options: &ReplicaOptions) -> LinkRegistration<'_> {
        let link = Arc::new(ReplicaLink {
            port: options.port,
            address: options.address.clone(),
            phase: AtomicU8::new(SyncPhase::Waits as u8),
            acked: AtomicU64::new(0),
            synced: AtomicU64::new(0),
            heard: AtomicU64::new(Env::current().now().0),
            has_acked: AtomicBool::new(false),
            sent: AtomicU64::new(0),
            lag: Mutex::default(),
            is_current: OnceLock::new(),
            client,
        });

        let mut all = self.all.lock();
        all.insert(link.client.id, link.clone());
        drop(all);
        LinkRegistration { replicas: self, link }
    }

    /// Returns when this method first saw that no replicas remain. Must be called once a second.
    fn idle_since(&self, now: Mono) -> Option<Mono> {
        let is_idle = self.is_empty();
        let mut since = self.idle_since.lock();
        *since = is_idle.then(|| since.unwrap_or(now));
        *since
    }

    /// Returns whether no replicas are connected, including any in a full resync.
    pub(crate) fn is_empty(&self) -> bool {
        self.all.lock().is_empty()
    }

    fn online(&self) -> Vec<Arc<ReplicaLink>> {
        self.all.lock().values().filter(|link| link.phase() == SyncPhase::Online).cloned().collect()
    }

    /// Lists the replicas whose offsets belong to the current stream.
    fn current(&self) -> impl Iterator<Item = Arc<ReplicaLink>> {
        self.online().into_iter().filter(|link| link.is_current.get().is_some_and(|is_current| is_current()))
    }

    /// Marks a replica as online. Its acknowledgements now count, including earlier ones.
    pub(super) fn note_online(&self, link: &ReplicaLink, reader: &Reader) {
        link.is_current.get_or_init(|| Box::new(reader.probe()));
        link.set_phase(SyncPhase::Online);
        self.acked.notify_waiters();
    }

    /// Records an acknowledgement.
    pub(super) fn note_acked(&self, link: &ReplicaLink, acked: u64, synced: Option<u64>) {
        link.acked.fetch_max(acked, Ordering::Relaxed);
        link.synced.fetch_max(synced.unwrap_or(0), Ordering::Relaxed);
        link.has_acked.store(true, Ordering::Release);
        self.acked.notify_waiters();
    }

    /// Completes once the replica has acknowledged something.
    pub(super) async fn first_ack(&self, link: &ReplicaLink) {
        loop {
            let acked = self.acked.notified();
            tokio::pin!(acked);
            acked.as_mut().enable();
            if link.has_acked.load(Ordering::Acquire) {
                return;
            }
            acked.await;
        }
    }

    /// Counts the replicas that have acknowledged `offset`, or have it on disk if `synced` is set. Offset 0 stands for
    /// the data from before the stream, which a replica has once it has loaded its snapshot.
    pub(crate) fn count(&self, offset: u64, synced: bool) -> usize {
        let reached = |link: &Arc<ReplicaLink>| {
            let counter = if synced { &link.synced } else { &link.acked };
            counter.load(Ordering::Relaxed) >= offset.max(1)
        };
        self.current().filter(reached).count()
    }

    /// Completes once `wanted` replicas have acknowledged `offset`.
    pub(crate) async fn reached(&self, offset: u64, synced: bool, wanted: usize) {
        loop {
            let acked = self.acked.notified();
            tokio::pin!(acked);
            acked.as_mut().enable();
            if self.count(offset, synced) >= wanted {
                return;
            }
            acked.await;
        }
    }

    /// Returns each online replica's address, port and acknowledged offset.
    pub(crate) fn positions(&self) -> Vec<(String, u16, u64)> {
        let position = |link: Arc<ReplicaLink>| (link.address(), link.port, link.acked.load(Ordering::Relaxed));
        self.current().map(position).collect()
    }

    /// Counts the replicas that have not acknowledged `offset`, including any in a full resync.
    pub(super) fn lagging(&self, offset: u64) -> usize {
        self.all.lock().values().filter(|link| link.acked.load(Ordering::Relaxed) < offset).count()
    }

    /// Returns how many replicas have sent an acknowledgement within the last `lag_seconds_max`.
    fn count_good(&self, now: Mono, lag_seconds_max: u64) -> u64 {
        self.online().iter().filter(|link| link.silent_seconds(now) <= lag_seconds_max).count() as u64
    }
}

impl Replication {
    /// Applies changed settings to the stream.
    pub(crate) fn adopt_for_replicas(&self, config: &Config) {
        let stream = self.backend.databases().stream();
        stream.set_limits(
            config.value(setting::REPL_BACKLOG_SIZE),
            config.value(setting::CLIENT_OUTPUT_BUFFER_LIMIT).of_replicas().hard,
        );
        stream.set_shows_synced(self.settings.syncs_always() && self.cluster.is_none());
        *self.replicas.required.lock() = RequiredReplicas {
            count: config.value(setting::MIN_REPLICAS_TO_WRITE),
            lag_seconds_max: config.value(setting::MIN_REPLICAS_MAX_LAG),
        };
        self.enforce_min_replicas();
    }

    /// Refuses writes while fewer than `min-replicas-to-write` replicas are within the allowed lag.
    fn enforce_min_replicas(&self) {
        let required = self.replicas.required.lock();
        let RequiredReplicas { count, lag_seconds_max } = *required;
        let is_enabled = count > 0 && lag_seconds_max > 0;
        let lacks = is_enabled && self.replicas.count_good(self.env.now(), lag_seconds_max) < count;
        self.backend.databases().set_lacks_replicas(lacks && self.cluster.is_none());
    }

    /// Closes the replicas that have fallen too far behind. They resume from the backlog if it reaches back that far.
    fn close_lagging_replicas(&self, config: &Config) {
        let limit = config.value(setting::CLIENT_OUTPUT_BUFFER_LIMIT).of_replicas();
        let bytes_min = config.value(setting::REPL_BACKLOG_SIZE);
        let written = self.backend.databases().stream().written();
        for link in self.replicas.online() {
            let waiting = written.saturating_sub(link.sent.load(Ordering::Relaxed));
            if link.lag.lock().exceeds(waiting, limit, bytes_min) {
                link.client.give_up();
            }
        }
    }

    /// Closes the replicas for which the backlog keeps more than `bytes_max` of additional memory.
    pub(crate) fn close_replicas_holding(&self, bytes_max: u64) {
        let config = self.config();
        if config.logs_writes() && config.disk_backlog_bytes() > 0 {
            return;
        }
        let written = self.backend.databases().stream().written();
        let kept_from = written.saturating_sub(config.value(setting::REPL_BACKLOG_SIZE).saturating_add(bytes_max));
        for link in self.replicas.online().iter().filter(|link| link.sent.load(Ordering::Relaxed) < kept_from) {
            link.client.evict_because("the server is short of memory, and the backlog keeps growing for this replica");
        }
    }

    /// Connects the stream to the replica sessions and the on-disk backlog. Must be called before the stream starts.
    ///
    /// # Errors
    /// The key file cannot be read.
    pub(crate) fn prepare_stream(self: &Arc<Self>) -> Result<(), ServerError> {
        let databases = self.backend.databases();
        let replication = Arc::downgrade(self);
        let config = self.config();
        let cluster = self.cluster.as_ref().filter(|cluster| cluster.has_one_group());
        if let Some(cluster) = cluster.map(Arc::downgrade) {
            let log = cluster.clone();
            databases.stream_in_cluster(ClusterStream {
                current_term: Box::new(move || cluster.upgrade().map(|node| node.cluster_term()).unwrap_or_default()),
                last_write_term: Box::new(move || log.upgrade().map_or(u64::MAX, |node| node.last_write_term())),
                new_id: || ReplicationId::random(|| Env::current().rand_u64()),
            });
        }
        self.retain_stream(&config);

        if config.logs_writes() && self.backend.has_one_group() {
            // Memory-engine servers may share a directory, but each holds a lock on its own append-only file.
            let dir = config.data_dir.join(match config.engine {
                EngineKind::Aidb => "replication/backlog".to_owned(),
                EngineKind::Memory => format!("replication/backlog-{}", config.value(setting::APPENDDIRNAME)),
            });
            let options = LogOptions { keys: keys(&self.env, &config.key_file)?, ..LogOptions::default() };
            let replication = replication.clone();
            let is_left_over = cluster.is_some() && self.env.disk().list(&dir).is_ok_and(|files| !files.is_empty());
            databases.stream().keep_on_disk(move || {
                let bytes_max =
                    replication.upgrade().map_or(0, |replication| replication.config().disk_backlog_bytes());
                DiskBacklog::open(Env::current(), &dir, bytes_max, options.clone())
            });
            if is_left_over {
                // Open the backlog of an earlier leadership, so that it gets released.
                databases.stream().prepare(0, None);
            }
        }

        databases.stream().on_append(move || {
            if let Some(replication) = replication.upgrade() {
                replication.replicas.news.notify_waiters();
            }
        });
        Ok(())
    }

    /// While a cluster has a stream, makes this node retain as much of its Raft log as a leader's backlog would hold.
    fn retain_stream(&self, config: &Config) {
        let Some(cluster) = self.cluster.as_ref().filter(|cluster| cluster.has_one_group()) else { return };
        // If the record cannot be read, a replica may still depend on the log.
        let has_stream = has_cluster_stream(&*cluster.applied_data()).unwrap_or(true);
        let bytes = config.disk_backlog_bytes().max(config.value(setting::REPL_BACKLOG_SIZE));
        cluster.retain_stream(if has_stream { bytes } else { 0 });
    }

    /// Resumes the data's replication stream, if any, so that replicas do not need a full resync.
    ///
    /// # Errors
    /// The storage fails.
    pub(crate) fn lead_at_start(&self) -> Result<(), ServerError> {
        let databases = self.backend.databases();
        if self.cluster.is_none() && !databases.follows() && databases.has_stream()? {
            databases.lead(self.new_stream_id())?;
        }
        Ok(())
    }

    pub(crate) fn new_stream_id(&self) -> ReplicationId {
        ReplicationId::random(|| self.env.rand_u64())
    }

    /// Pings the replicas when due, and ends the stream after a long period without any. Must be called once a second.
    pub(crate) fn check_replicas(&self, second: u64) {
        let databases = self.backend.databases();
        let config = self.config();
        self.enforce_min_replicas();
        self.close_lagging_replicas(&config);
        databases.stream().resize_disk(config.disk_backlog_bytes());
        databases.set_disk_lag_limit(config.disk_lag_bytes_max());
        databases.stream().trim_disk();
        self.retain_stream(&config);
        if self.cluster.is_some() && !databases.stream().is_on() {
            *self.replicas.idle_since.lock() = None;
            databases.release_unused_stream();
        }
        if !databases.stream().is_on() || databases.follows() {
            return;
        }

        let ttl = config.value(setting::REPL_BACKLOG_TTL);
        let done = match self.replicas.idle_since(self.env.now()) {
            Some(since) if ttl > 0 && self.env.now().since(since).as_secs() >= ttl => databases.end_stream(),
            Some(_) => Ok(()),
            None if second.is_multiple_of(config.value(setting::REPL_PING_REPLICA_PERIOD).max(1)) => {
                databases.propagate(&["PING"])
            }
            None => Ok(()),
        };
        if let Err(error) = done {
            self.backend.write_failed(&error);
        }
    }

    /// Writes the fields of `INFO replication` about replicas.
    #[rustfmt::skip]
    pub(crate) fn report_replicas(&self, run_id: &str, list: &mut FigureList) {
        let now = self.env.now();
        let config = self.config();
        let replicas: Vec<Arc<ReplicaLink>> = self.replicas.all.lock().values().cloned().collect();
        list.gauge("connected_slaves", replicas.len(), "Connected replicas.");
        if config.value(setting::MIN_REPLICAS_TO_WRITE) > 0 {
            let good = self.replicas.count_good(now, config.value(setting::MIN_REPLICAS_MAX_LAG));
            list.field("min_slaves_good_slaves", good);
        }

        for (number, link) in replicas.iter().enumerate() {
            let state = match link.phase() {
                SyncPhase::Waits => "wait_bgsave",
                SyncPhase::Copies => "send_bulk",
                SyncPhase::Online => "online",
            };
            let lag = if link.phase() == SyncPhase::Online { link.silent_seconds(now) } else { 0 };
            let address = link.address();
            let port = link.port;
            let acked = link.acked.load(Ordering::Relaxed);
            let parts = [("ip", address.into()), ("port", port.into()), ("state", state.into()), ("offset", acked.into()), ("lag", lag.into())];
            list.field(format!("slave{number}"), Parts(parts.into()));
        }

        list.field("master_failover_state", self.failover.word());
        let databases = self.backend.databases();
        let report = databases.stream().is_on().then(|| databases.stream().report());
        // A node can read the state only of the groups that it leads.
        let followed = || self.backend.groups().iter().find_map(|group| group.stream_state().ok().flatten());
        let (id, offset) = match &report {
            Some(report) => (report.history.id.to_string(), report.position.offset),
            None if let Some((_, followed)) = followed() => (followed.id.to_string(), self.replica.applied()),
            None => (run_id.to_owned(), 0),
        };
        let former = report.as_ref().and_then(|report| report.history.former.first());
        let start = report.as_ref().map(|report| report.backlog_start);
        list.field("master_replid", id);
        list.field("master_replid2", former.map_or("0".repeat(40), |former| former.id.to_string()));
        list.gauge("master_repl_offset", offset, "Offset of the end of the replication stream.");
        list.gauge("second_repl_offset", former.map_or(-1, |former| former.end as i64 + 1),
            "Offset up to which the previous replication ID is valid, or -1.");
        list.gauge("repl_backlog_active", report.is_some(), "1 if the server keeps a backlog for replicas.")
            .named(&["repl_backlog_is_active"]);
        list.gauge("repl_backlog_size", config.value(setting::REPL_BACKLOG_SIZE), "Maximum size of the in-memory backlog in bytes.")
            .named(&["replication_backlog_bytes"]);
        list.gauge("repl_backlog_first_byte_offset", start.map_or(0, |start| start + 1), "Offset of the oldest byte in the backlog.");
        list.gauge("repl_backlog_histlen", start.map_or(0, |start| offset - start), "Bytes in the backlog.")
            .named(&["repl_backlog_history_bytes"]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bytes_that_pile_up_count_towards_the_limits() {
        let limit = OutputLimit { hard: 100, soft: 10, seconds: 2 };
        let closed_at = |waiting: &[u64], bytes_min| {
            let mut lag = Lag::default();
            waiting.iter().position(|bytes| lag.exceeds(*bytes, limit, bytes_min))
        };
        assert_eq!(closed_at(&[900, 800, 700, 600, 0, 101], 0), Some(5));
        assert_eq!(closed_at(&[0, 50, 50, 5, 50, 50, 50], 0), Some(6));
        assert_eq!(closed_at(&[0, 500, 500, 500, 501], 500), Some(4));
    }
}

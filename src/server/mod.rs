//! Floor 6: the Redis-compatible server: sockets, sessions, settings, and the commands about them.
//!
//! `src/bin/aikv` calls [`run`]; tests and embedders call [`Server::start`] inside a tokio runtime of their own. Data
//! commands live in `command`; the wire format in `resp`.
//!
//! ```text
//! listener --accepts--> session (a task each) --batches of data commands--> backend --> command::db over aidb or memory
//!                        |  parser, encoder           `-- appendfsync always: waits for --> syncer (a thread)
//! housekeeping (a task): expire cycle, everysec sync, idle clients, rates
//! ```
//!
//! **Invariants:** a session that waits for a device blocks no other session (`blocking.rs`). A write has reached the operating system before its reply, and under
//! `always` the device. [`Server::stop`] lets sessions send their pending replies, then syncs and closes the data.
//!
//! **API boundary:** the server reaches tasks, timers and sockets only through `host.rs`.

pub mod auth;
pub mod clients;
mod cluster;
mod commands;
pub mod config;
mod cron;
pub mod flags;
mod host;
mod metrics;
mod net;
mod os;
mod replication;
mod script;
mod session;
mod storage;
mod table;
mod tls;
mod user;

#[doc(hidden)]
pub use auth as acl;
pub use config::parameters;
pub use metrics::stats;
pub use os::allocator;
pub use os::daemon::{begin_log, log_to_stderr, start_in_background, starts_in_background};

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{Notify, mpsc};

use crate::base::{Error, ErrorKind};
use crate::command::eviction::MaxMemory;
use crate::command::{Change, Plan};
use crate::env::{Env, Mono, MutexGuard};
use crate::runtime::Signal;
use auth::Users;
use clients::monitors::Monitors;
use clients::pause::Pause;
use clients::pubsub::{ChannelKind, Message, PubSub, Untold};
use clients::tracking::Tracking;
use clients::{Clients, notify};
use cluster::{Cluster, Idle};
use config::{AppendFsync, Config, EngineKind};
use host::{Host, HostEnv, Mutex, Runtime, timeout, unblock};
use metrics::latency::LatencyLog;
use metrics::slowlog::SlowLog;
use metrics::stats::Stats;
use net::endpoints::{self, Bound, Endpoints};
use net::listener;
use net::unix_socket::{self, Local};
use os::activation::Passed;
use os::daemon::{self, Service};
use os::system_memory;
use replication::{Failover, Feeds, PendingShutdown, Replication};
use script::Scripts;
use storage::backend::Backend;
use storage::loading::Loading;
use storage::save::{self, Saves};
use storage::syncer::Syncer;
use table::names::CommandNames;
use tls::Tls;

pub use crate::runtime::{Listener, Network};
#[cfg(target_os = "linux")]
pub use cluster::{ClusterSecrets, Links, Members, PeerIdentities, rewrite_joining};

/// A name of the first release.
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub use cluster::PeerIdentities as Known;

/// The planted bugs that the simulator finds by running the whole server: the name and the effect of each.
#[doc(hidden)]
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("cluster_acknowledged_before_leases", "a node behind a broken link runs a function that has been replaced"),
    ("cluster_departure_drops_replies", "a forgotten node's clients lose the replies to their committed commands"),
    ("cluster_empty_node_stays", "an empty node that starts before the others waits for its data for ever"),
    ("cluster_event_before_commit", "subscribers get the event of a write that is not committed"),
    ("cluster_forget_trusts_leader", "a dead node is let go although its group has just lost its majority"),
    ("cluster_handover_unpinned", "a transfer of the leadership loses the reply to a committed command"),
    ("cluster_newcomer_refused", "a node that was away refuses the nodes that have joined meanwhile"),
    ("cluster_open_outcome_refused", "a change of the roster that may still commit is reported as refused"),
    ("cluster_own_clock", "keys expire by the leader's own clock"),
    ("cluster_passed_on_late", "a client that was passed on is served by a node that has lost the lead"),
    ("cluster_serves_without_lease", "a node acts on users or functions that have been replaced"),
    ("server_settings_unlocked", "two changes of settings at the same time undo each other"),
    ("server_stream_unsynced", "under appendfsync always, replicas get nothing until a client writes"),
];

/// The recovery paths of the server that simulated runs have to reach.
#[doc(hidden)]
pub const MARKS: &[&str] = &[
    "server.append_only_loaded",
    "server.directory_replaced",
    "server.failed_over",
    "server.full_copy",
    "server.joined",
    "server.stream_resumed",
    "server.writes_again",
];

/// The version of Redis that the server reports to clients.
const REDIS_VERSION: &str = "7.4.0";
/// How long the shutdown waits for peers that do not read their replies.
const DRAIN_SECONDS_MAX: u64 = 5;

/// A running server.
pub struct Server {
    env: HostEnv,
    config: Mutex<Arc<Config>>,
    /// Held from reading the settings until their next state is applied. It is never held while the cluster is asked.
    config_writer: Mutex<()>,
    /// Held during a change of addresses or of TLS, also while the cluster is asked.
    network_writer: Mutex<()>,
    backend: Backend,
    scripts: Arc<Scripts>,
    saves: Arc<Saves>,
    loading: Loading,
    syncer: Arc<Syncer>,
    clients: Arc<Clients>,
    users: Arc<Users>,
    names: Arc<CommandNames>,
    hub: PubSub,
    tracking: Arc<Tracking>,
    monitors: Monitors,
    pause: Pause,
    replication: Replication,
    feeds: Feeds,
    pending_shutdown: PendingShutdown,
    failover: Failover,
    slowlog: SlowLog,
    latency: Arc<LatencyLog>,
    stats: Stats,
    /// The addresses bound at start.
    addresses: Vec<SocketAddr>,
    endpoints: Endpoints,
    tls: Tls,
    since: Mono,
    run_id: String,
    /// Copies of the settings that every batch reads.
    fast: FastSettings,
    /// This server's node, if it belongs to a cluster.
    cluster: Option<Arc<Cluster>>,
    /// Set if this server only waits until its process can become a node.
    idle: OnceLock<Idle>,
    /// Whether the storage refused the last write.
    refuses_writes: AtomicBool,
    stopping: AtomicBool,
    stop: Notify,
    stopped: Notify,
    is_stopped: AtomicBool,
}

#[derive(Default)]
struct FastSettings {
    syncs_always: AtomicBool,
    appendfsync: AtomicU8,
    bulk_bytes_max: AtomicI64,
    query_buffer_bytes_max: AtomicU64,
    /// The hard limit for the replies of a batch; 0 for none.
    reply_bytes_max: AtomicU64,
    active_expire: AtomicBool,
    /// Event classes, as bits of [`notify`].
    notify: AtomicU32,
    /// Whether all nodes of a cluster publish the events of this one.
    spreads_events: AtomicBool,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("addresses", &self.addresses).field("clients", &self.clients.len()).finish()
    }
}

impl Server {
    /// Opens the data, binds the addresses and serves clients in the background of the current tokio runtime.
    ///
    /// # Errors
    /// An address is taken or the data cannot be opened; the message names which.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn start(config: Config) -> Result<Arc<Server>, String> {
        Server::open(config)?.loaded()
    }

    /// Binds the addresses and opens the data. The caller must then call [`load`](Self::load).
    fn open(config: Config) -> Result<Arc<Server>, String> {
        Host::allow_connections(config.maxclients);
        let tls = tls::Context::load(&config)?;
        let passed = Passed::take()?;
        let bound = endpoints::bind(&config, passed.tcp)?;
        let locals: Vec<Local> = match passed.unix {
            none if none.is_empty() => unix_socket::bind(&config)?.into_iter().collect(),
            passed => passed.into_iter().map(Local::passed).collect(),
        };
        let server = Server::open_at(config, bound.iter().filter_map(Bound::address).collect())?;
        server.tls.adopt(tls);
        server.endpoints.open(&server, bound);
        for local in locals {
            Host::spawn("accept", unix_socket::accept(server.clone(), local));
        }
        Ok(server)
    }

    /// As [`start`](Self::start), for connections from `listeners`. The addresses of the configuration are not bound.
    ///
    /// # Errors
    /// The data cannot be opened, or the settings contradict each other.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn start_on<L: Listener>(config: Config, listeners: Vec<L>) -> Result<Arc<Server>, String> {
        let addresses = listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect();
        let server = Server::open_at(config, addresses)?;
        for listener in listeners {
            Host::spawn("accept", listener::accept(server.clone(), listener, listener::welcome));
        }
        server.loaded()
    }

    /// Opens the data of a server that will listen on `addresses`.
    fn open_at(mut config: Config, addresses: Vec<SocketAddr>) -> Result<Arc<Server>, String> {
        let env = HostEnv;
        let names = Arc::new(CommandNames::new(&config.renamed)?);
        cluster::data_dir_check::check(&config)?;
        let cluster = Cluster::open(env, &mut config)?;
        let backend = Backend::open(env, &config, cluster.as_deref())?;
        let started_seconds = env.wall().0 / 1_000_000;
        let latency = Arc::<LatencyLog>::default();
        let (syncing, notes) = (backend.clone(), latency.clone());
        let sync = move || {
            let began = env.now();
            let synced = syncing.sync();
            notes.note("fsync", env.now().since(began));
            synced
        };
        let syncer = Syncer::start(&env, sync).map_err(|error| format!("cannot start a thread: {error}"))?;
        let run_id = cluster::random_name();
        let clients = Arc::new(Clients::default());
        let own_users = auth::file::at_start(&env, &config)?;
        let kept_users = cluster.as_ref().map_or(Ok(None), |cluster| cluster.kept_users(&config))?;
        let users = Arc::new(Users::new(kept_users.unwrap_or(own_users)));
        let server = Arc::new(Server {
            env,
            scripts: backend.scripts.clone(),
            backend,
            cluster,
            idle: OnceLock::new(),
            saves: Saves::new(started_seconds),
            loading: Loading::begin(&env, config.engine == EngineKind::Memory),
            syncer,
            tracking: Arc::new(Tracking::new(clients.clone())),
            clients,
            users,
            names,
            hub: PubSub::default(),
            monitors: Monitors::default(),
            pause: Pause::default(),
            replication: Replication::default(),
            feeds: Feeds::default(),
            pending_shutdown: PendingShutdown::default(),
            failover: Failover::default(),
            slowlog: SlowLog::default(),
            latency,
            stats: Stats::default(),
            addresses,
            endpoints: Endpoints::default(),
            tls: Tls::default(),
            since: env.now(),
            run_id,
            fast: FastSettings::default(),
            refuses_writes: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            stop: Notify::new(),
            stopped: Notify::new(),
            is_stopped: AtomicBool::new(false),
            config: Mutex::new(Arc::new(Config::default())),
            config_writer: Mutex::new(()),
            network_writer: Mutex::new(()),
        });
        server.fast.active_expire.store(true, Ordering::Relaxed);
        server.scripts.serve(&server);
        server.adopt(config);
        server.warn_of_unmet_settings(&[]);
        Ok(server)
    }

    /// Loads the data into memory, and starts the background tasks. The server answers clients meanwhile; see [`Loading`].
    fn load(self: &Arc<Self>) -> Result<(), String> {
        let config = self.config();
        self.backend.load(&config)?;
        let mut progress = |read, all| self.loading.note(read, all);
        self.saves.note_loaded(save::load_at_start(&self.env, &config, &self.backend, &mut progress)?);
        self.backend.appending().begin_if_missing()?;
        if let Some(cluster) = &self.cluster {
            cluster.start(self, self.backend.groups().to_vec())?;
        }
        self.prepare_stream()?;
        self.follow_at_start()?;
        self.lead_at_start()?;
        self.loading.end();
        // Some settings take effect only on loaded data.
        let writer = self.lock_config();
        self.adopt(Config::clone(&self.config()));
        drop(writer);
        Host::spawn("housekeeping", cron::run(self.clone()));
        Host::spawn("replica", replication::run(self.clone()));
        Host::spawn("shutdown", end_orderly(self.clone()));
        Ok(())
    }

    /// Loads the data and returns the server. If that fails, all sessions end and nothing is saved.
    fn loaded(self: Arc<Self>) -> Result<Arc<Server>, String> {
        if let Err(why) = self.load() {
            self.stop();
            self.clients.all().iter().for_each(|client| client.kill());
            return Err(why);
        }
        Ok(self)
    }

    /// Returns the addresses that the server listens on.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Begins the orderly shutdown: the server accepts no new connections, sends pending replies, then syncs and closes the data.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        self.stop.notify_waiters();
    }

    /// Completes when the server has stopped and its data is closed.
    pub async fn stopped(&self) {
        let stopped = self.stopped.notified();
        tokio::pin!(stopped);
        stopped.as_mut().enable();
        if !self.is_stopped.load(Ordering::Acquire) {
            stopped.await;
        }
    }

    /// Completes when the server may answer clients, or is stopping.
    async fn answers(&self) {
        tokio::select! {
            biased;
            () = self.stopping() => {}
            () = self.loading.answers() => {}
        }
    }

    /// Completes when the shutdown begins.
    async fn stopping(&self) {
        let stop = self.stop.notified();
        tokio::pin!(stop);
        stop.as_mut().enable();
        if !self.stopping.load(Ordering::Acquire) {
            stop.await;
        }
    }

    fn config(&self) -> Arc<Config> {
        self.config.lock().clone()
    }

    /// Makes the caller the only writer of the settings. Another writer may be waiting for a socket or the disk.
    fn lock_config(&self) -> MutexGuard<'_, HostEnv, ()> {
        self.config_writer.try_lock().unwrap_or_else(|| Host::block_in_place(|| self.config_writer.lock()))
    }

    /// Changes all of the given settings, or none; see [`Config::changed`].
    fn change_config(&self, changes: &[(&str, &str)]) -> Result<(), (String, Option<String>)> {
        let named = |is: &dyn Fn(&str) -> bool| changes.iter().find(|(name, _)| is(&name.to_ascii_lowercase()));
        let network =
            named(&|name| ["port", "bind", "tls-port"].contains(&name)).or(named(&|name| name.starts_with("tls-")));
        let _alone = network.map(|_| Host::block_in_place(|| self.network_writer.lock()));
        let before = self.config();
        let next = before.changed(changes)?;
        let tls = self.changed_tls(changes, &next)?;
        // Sockets can be given back, and a change of the cluster cannot, so that comes last.
        if let Some((name, _)) = network {
            self.endpoints.change(&before, &next).map_err(|why| ((*name).to_owned(), Some(why)))?;
        }
        let common = self.cluster.as_ref().map(|cluster| cluster.common_among(changes, &next)).unwrap_or_default();
        let password = named(&|name| name == "requirepass");
        let has_shared_password =
            self.share_config(&common, password.map(|(_, password)| *password)).map_err(|why| {
                if let Some(Err(why)) = network.map(|_| self.endpoints.change(&next, &before)) {
                    tracing::error!("the server cannot listen where it did before: {why}");
                }
                (common.first().map_or("requirepass", |(name, _)| name).to_owned(), Some(why))
            })?;
        // The common settings come from the roster, which may have later values by now.
        let is_own = |(name, _): &(&str, &str)| common.iter().all(|(common, _)| !common.eq_ignore_ascii_case(name));
        let changes: Vec<(&str, &str)> = changes.iter().copied().filter(is_own).collect();
        let writer = self.lock_config();
        if self.env.planted("server_settings_unlocked") {
            drop(writer);
        }
        let (before, unmet) = (self.config(), self.unmet_settings());
        let next = before.changed(&changes)?;
        let known = before.remarks();
        next.remarks().iter().filter(|remark| !known.contains(remark)).for_each(|remark| tracing::warn!("{remark}"));
        if next.requirepass != before.requirepass && !has_shared_password {
            self.users.set_default_password(next.requirepass.reveal());
        }
        let has_other_memory = next.engine_bytes(None) != before.engine_bytes(None);
        self.adopt(next);
        self.warn_of_unmet_settings(&unmet);
        if let Some(tls) = tls {
            self.tls.adopt(tls);
        }
        if has_other_memory && let Err(error) = self.backend.resize(&self.env, &self.config()) {
            tracing::warn!("the caches keep their sizes: {error}");
        }
        Ok(())
    }

    /// Records a setting that a command or another node has changed, for `CONFIG GET` and `CONFIG REWRITE`.
    fn note_setting(&self, name: &str, value: &str) {
        let _writer = self.lock_config();
        let mut next = Config::clone(&self.config());
        next.set(name, value).expect("a command changes it to a valid value");
        self.adopt_events(&next);
        *self.config.lock() = Arc::new(next);
    }

    /// Applies `notify-keyspace-events`.
    fn adopt_events(&self, config: &Config) {
        self.fast.notify.store(config.notify, Ordering::Relaxed);
        self.backend.databases().tell_all(notify::wants_all(config.notify));
    }

    /// Reads the files of TLS again, if one of its settings is given.
    fn changed_tls(
        &self,
        changes: &[(&str, &str)],
        next: &Config,
    ) -> Result<Option<tls::Context>, (String, Option<String>)> {
        let about_tls = changes.iter().find(|(name, _)| name.to_ascii_lowercase().starts_with("tls-"));
        let Some((name, _)) = about_tls else { return Ok(None) };
        tls::Context::load(next).map(Some).map_err(|why| ((*name).to_owned(), Some(why)))
    }

    fn adopt(&self, config: Config) {
        // In a cluster, replies wait for a majority instead.
        let always = config.logs_writes() && config.appendfsync == AppendFsync::Always && self.cluster.is_none();
        let fast = &self.fast;
        fast.syncs_always.store(always, Ordering::Relaxed);
        fast.appendfsync.store(config.appendfsync as u8, Ordering::Relaxed);
        fast.bulk_bytes_max.store(config.proto_max_bulk_len, Ordering::Relaxed);
        fast.query_buffer_bytes_max.store(config.query_buffer_bytes_max, Ordering::Relaxed);
        fast.reply_bytes_max.store(config.output_limits().of_others().hard, Ordering::Relaxed);
        fast.spreads_events
            .store(config.text("cluster-keyspace-events").eq_ignore_ascii_case("all"), Ordering::Relaxed);
        self.adopt_events(&config);
        self.scripts.set_threshold(config.busy_threshold());
        let log_entries_max = usize::try_from(config.number("acllog-max-len")).unwrap_or(usize::MAX);
        self.users.configure(config.gives_all_channels(), log_entries_max);
        self.clients.set_outbox_bytes_max(config.output_limits().of_listeners().hard);
        self.tracking.set_keys_max(usize::try_from(config.number("tracking-table-max-keys")).unwrap_or(usize::MAX));
        let limits = self.backend.databases().limits();
        parameters::LIMITS.iter().for_each(|(name, limit)| limits.set(*limit, config.number(name)));
        self.latency.set_threshold(config.number("latency-monitor-threshold"));
        self.stats.set_histograms(config.text("latency-tracking").eq_ignore_ascii_case("yes"));
        self.slowlog.set(config.slowlog_slower_than, config.slowlog_entries_max);
        self.backend.appending().adopt(&config);
        self.saves.adopt(&config, &self.backend);
        self.replication.adopt(&config);
        self.adopt_for_replicas(&config, always);
        if config.loglevel != self.config.lock().loglevel {
            daemon::set_log_level(&config.loglevel);
        }
        // Do not evict keys while the data is being loaded.
        let max_memory = if self.loading.is_over() { config.max_memory() } else { MaxMemory::default() };
        self.backend.databases().set_max_memory(max_memory);
        let allowed = system_memory::allowed_bytes(&self.env);
        self.backend.databases().set_collected_bytes_max(config.collected_bytes_max(allowed));
        *self.config.lock() = Arc::new(config);
    }

    /// Whether new clients have to log in: the user `default` is off or has a password.
    fn password_required(&self) -> bool {
        !self.users.is_open()
    }

    /// Makes sessions check again whether their clients may wait for keys and listen to channels.
    fn rights_changed(&self) {
        self.clients.all().iter().for_each(|client| client.call(clients::call::ACCESS));
    }

    /// Whether replies to writes wait for a sync.
    fn syncs_always(&self) -> bool {
        self.fast.syncs_always.load(Ordering::Relaxed)
    }

    fn syncs_every_second(&self) -> bool {
        self.fast.appendfsync.load(Ordering::Relaxed) == AppendFsync::EverySecond as u8
    }

    fn bulk_bytes_max(&self) -> i64 {
        self.fast.bulk_bytes_max.load(Ordering::Relaxed)
    }

    fn query_buffer_bytes_max(&self) -> u64 {
        self.fast.query_buffer_bytes_max.load(Ordering::Relaxed)
    }

    fn set_active_expire(&self, on: bool) {
        self.fast.active_expire.store(on, Ordering::Relaxed);
    }

    fn active_expire(&self) -> bool {
        self.fast.active_expire.load(Ordering::Relaxed)
    }

    fn databases_len(&self) -> usize {
        self.config.lock().databases
    }

    fn redis_version(&self) -> &'static str {
        REDIS_VERSION
    }

    /// Returns the server mode that clients check to detect a cluster.
    fn mode(&self) -> &'static str {
        if self.is_divided() { "cluster" } else { "standalone" }
    }

    /// Returns whether several nodes lead parts of the slots, so that clients need to know them.
    fn is_divided(&self) -> bool {
        self.idle.get().is_some() || self.cluster.as_ref().is_some_and(|cluster| !cluster.has_one_group())
    }

    /// Returns the time by which keys expire, in milliseconds since 1970. The nodes of a cluster have nearly the same.
    fn now_ms(&self) -> u64 {
        self.cluster.as_ref().map_or_else(|| self.env.wall().millis(), |cluster| cluster.now_ms())
    }

    fn run_id(&self) -> &str {
        &self.run_id
    }

    fn port(&self) -> u16 {
        let first = self.endpoints.first().map(|(address, _)| address);
        first.or(self.addresses.first().copied()).map_or(0, |address| address.port())
    }

    fn uptime(&self) -> Duration {
        self.env.now().since(self.since)
    }

    /// Publishes a message, in a cluster on other nodes too; returns the number of subscribers on this node.
    fn publish(&self, kind: ChannelKind, channel: &[u8], text: &[u8]) -> usize {
        if let Some(cluster) = self.cluster.as_ref().filter(|_| kind == ChannelKind::Channel) {
            cluster.spread(channel, text);
        }
        self.publish_to_replicas(kind, channel, text);
        self.hub.publish(kind, channel, text)
    }

    /// Publishes a keyspace event of a committed change: on this node, or on all if `cluster-keyspace-events` says so.
    fn tell_event(&self, kind: ChannelKind, channel: &[u8], text: &[u8]) {
        if let Some(cluster) = self.cluster.as_ref().filter(|_| self.fast.spreads_events.load(Ordering::Relaxed)) {
            cluster.spread(channel, text);
        }
        self.hub.publish(kind, channel, text);
    }

    /// Announces the changes of a batch of client `author`: to clients that track its keys, and as keyspace events. Must be called under the
    /// batch's locks, so that the events of two writers of a key come in the order of their writes.
    fn announce(&self, plan: &Plan, author: u64) {
        self.tracking.committed(plan, author);
        if self.cluster.is_none() {
            plan.messages().iter().for_each(|message| {
                self.publish(ChannelKind::of(message), &message.channel, &message.text);
            });
            if self.fast.notify.load(Ordering::Relaxed) != 0 {
                plan.changes().for_each(|change| self.notify(&change));
            }
        }
    }

    /// Keeps the messages of a batch in `untold`, under its group, until the replies may leave: in a cluster it is not committed yet.
    fn committed(&self, plan: &Plan, (group, untold): (usize, &mut Untold)) {
        if self.cluster.is_none() {
            return;
        }
        let wanted = self.fast.notify.load(Ordering::Relaxed);
        untold.messages(group, plan.messages().iter().cloned().map(Message::from));
        if wanted != 0 {
            let mut put = |channel: &[u8], text: &[u8]| untold.event(group, channel, text);
            plan.changes().for_each(|change| notify::tell(wanted, &change, &mut put));
        }
    }

    /// Announces a change that no client has requested, such as an expiry.
    fn changed(&self, change: &Change<'_>) {
        self.notify(change);
        if self.tracking.is_on() {
            self.tracking.changed(None, std::iter::once(change.key));
        }
    }

    /// As [`changed`](Self::changed), but passes the messages for subscribers to `put`.
    fn changed_later(&self, change: &Change<'_>, put: &mut dyn FnMut(&[u8], &[u8])) {
        notify::tell(self.fast.notify.load(Ordering::Relaxed), change, put);
        if self.tracking.is_on() {
            self.tracking.changed(None, std::iter::once(change.key));
        }
    }

    fn notify(&self, change: &Change<'_>) {
        notify::publish(&self.hub, self.fast.notify.load(Ordering::Relaxed), change);
    }

    /// Counts and logs a write that the storage refused. Only the first of consecutive failures is logged, to keep a full disk from filling
    /// the log.
    fn write_failed(&self, error: &Error) {
        if matches!(error.kind(), ErrorKind::NotLeader | ErrorKind::InvalidArgument) {
            // Either the node has lost its leadership and another node takes writes, or the write was too large.
            return;
        }
        if !self.refuses_writes.swap(true, Ordering::Relaxed) {
            tracing::error!("the storage refuses writes, reads go on: {error}");
        }
        self.stats.write_failures.add(1);
    }

    /// Records that the storage has accepted a write.
    #[inline]
    fn write_succeeded(&self) {
        if self.refuses_writes.load(Ordering::Relaxed) && self.refuses_writes.swap(false, Ordering::Relaxed) {
            self.env.reached("server.writes_again");
            tracing::warn!("the storage takes writes again");
        }
    }

    /// Checks whether the storage accepts writes again after a refused one. Clients may not try it themselves.
    fn probe_writes(&self) {
        if self.refuses_writes.load(Ordering::Relaxed)
            && let Ok(true) = self.backend.try_write()
        {
            self.write_succeeded();
        }
    }
}

/// Waits for [`Server::stop`] and shuts the server down.
async fn end_orderly(server: Arc<Server>) {
    server.stopping().await;
    if let Some(cluster) = server.cluster.as_ref().filter(|cluster| cluster.has_one_group()) {
        // The clients of this node connect again at once, and find the next leader.
        cluster.leave().await;
    }
    server.clients.all().iter().for_each(|client| client.drain());
    let drained = async {
        while !server.clients.is_empty() {
            // Include connections that were accepted meanwhile.
            server.clients.all().iter().for_each(|client| client.drain());
            let _ = timeout(Duration::from_millis(50), server.clients.left()).await;
        }
    };
    if timeout(Duration::from_secs(DRAIN_SECONDS_MAX), drained).await.is_err() {
        tracing::warn!("{} clients did not take their replies in time", server.clients.len());
        let ended = async {
            while !server.clients.is_empty() {
                // An endless script would keep its session forever, and another one may follow it.
                server.scripts.end_all();
                server.clients.all().iter().for_each(|client| client.kill());
                let _ = timeout(Duration::from_millis(50), server.clients.left()).await;
            }
        };
        let _ = timeout(Duration::from_secs(DRAIN_SECONDS_MAX), ended).await;
    }
    let closing = server.clone();
    let closed = unblock("close", move || {
        closing.save_finally();
        closing.syncer.stop();
        closing.cluster.as_ref().map_or(Ok(()), |cluster| cluster.close())?;
        closing.backend.close()
    });
    match closed.await {
        Ok(Ok(())) if server.idle.get().is_some() => {}
        Ok(Ok(())) => tracing::info!("data synced and closed"),
        Ok(Err(error)) => tracing::error!("cannot close the data: {error}"),
        Err(error) => tracing::error!("closing the data failed: {error}"),
    }
    if let Some(cluster) = &server.cluster {
        cluster.disconnect().await;
    }
    server.is_stopped.store(true, Ordering::Release);
    server.stopped.notify_waiters();
}

/// Runs the server until a signal or `SHUTDOWN` stops it; prints its addresses and how to connect.
///
/// # Errors
/// The server could not start. The message names the reason and the solution.
pub fn run(config: Config) -> Result<(), String> {
    Cluster::load_at_start(HostEnv, &config)?;
    Host::run(config.threads, serve(config)).map_err(|error| format!("cannot start: {error}"))?
}

/// Opens the server. Returns `None` after a signal: a node that joins may wait a minute for its cluster.
async fn open_unless_stopped(config: &Config, signals: &mut Signals) -> Result<Option<Arc<Server>>, String> {
    let opening = config.clone();
    let mut opened = std::pin::pin!(unblock("open", move || Server::open(opening)));
    tokio::select! {
        biased;
        opened = &mut opened => return opened.map_err(|error| error.to_string())?.map(Some),
        _ = signals.received() => tracing::info!("told to stop while starting"),
    }
    config.stop_joining.notify_one();
    // Ignore the result: a long recovery ends with the process, as in a crash.
    let _ = timeout(Duration::from_secs(1), opened).await;
    Ok(None)
}

async fn serve(config: Config) -> Result<(), String> {
    let place = data_place(&config);
    let mut signals = Signals::listen()?;
    config.remarks().iter().for_each(|remark| tracing::warn!("{remark}"));
    let (mut idle, mut service) = (None, None);
    if let Some(meeting) = Cluster::meeting(&config)? {
        let (server, (state, mut introductions)) = (Server::open(Idle::settings(&config)?)?, Idle::new());
        let _ = server.idle.set(state);
        let server = server.loaded()?;
        print_addresses(&server, "none yet: this server waits for CLUSTER MEET, as from `redis-cli --cluster create`");
        service = Some(Service::begin(&config));
        tokio::select! {
            biased;
            () = signals.ending(&server) => return Ok(()),
            met = meeting.hold(&config, &mut introductions) => met?,
        }
        server.endpoints.close();
        idle = Some((server, introductions));
    }
    loop {
        tokio::select! {
            biased;
            _ = signals.received() => return Ok(()),
            () = Cluster::wait_for_name(&config) => {}
        }
        let Some(server) = open_unless_stopped(&config, &mut signals).await? else { return Ok(()) };
        let outcome = || server.cluster.as_ref().and_then(|cluster| cluster.failure()).map_or(Ok(()), Err);
        let is_replaced = || server.cluster.as_ref().is_some_and(|cluster| cluster.is_replaced());
        let loading = server.clone();
        let mut loaded = std::pin::pin!(unblock("load", move || loading.load()));
        tokio::select! {
            biased;
            loaded = &mut loaded => loaded.map_err(|error| error.to_string())??,
            () = signals.ending(&server) => match is_replaced() {
                true => loaded.await.map_err(|error| error.to_string())??,
                // Other nodes may have refused this one already.
                false => return outcome().inspect(|()| tracing::info!("told to stop while loading: the files stay as they are")),
            },
        }
        if let Some((idle, introductions)) = idle.take() {
            Host::spawn("retire", cluster::retire(idle, server.clone(), introductions));
        }
        print_addresses(&server, &place);
        let service = service.get_or_insert_with(|| Service::begin(&server.config()));
        let is_told = tokio::select! {
            biased;
            () = server.stopping() => false,
            () = signals.obeyed(&server) => true,
        };
        if is_told || !is_replaced() {
            service.stopping();
            server.stopped().await;
            return if is_replaced() { Ok(()) } else { outcome() };
        }
        HostEnv.reached("server.directory_replaced");
        tracing::info!("the other nodes have a cluster already, in which another directory was here before");
        server.stopped().await;
    }
}

/// Says where the data of a server is.
fn data_place(config: &Config) -> String {
    match config.engine {
        EngineKind::Memory if config.logs_writes() => {
            let dir = std::path::absolute(&config.data_dir).unwrap_or(config.data_dir.clone());
            format!("in memory, its log in {}", dir.display())
        }
        EngineKind::Memory if config.save_points.is_empty() => {
            "in memory only: it is gone when the server ends".to_owned()
        }
        EngineKind::Memory => format!("in memory, saved to {}", config.dump_path().display()),
        EngineKind::Aidb => {
            let dir = std::path::absolute(&config.data_dir).unwrap_or(config.data_dir.clone());
            format!("in {}", dir.display())
        }
    }
}

/// Prints where the server listens, where its data is, and how to connect.
fn print_addresses(server: &Server, place: &str) {
    let (mut addresses, socket) = (server.endpoints.names(), server.config().text("unixsocket"));
    addresses.extend((!socket.is_empty()).then_some(socket));
    let (version, addresses) = (env!("CARGO_PKG_VERSION"), addresses.join(" and "));
    let connect = connect_line(server);
    Host::print(&format!("aikv {version} listens on {addresses}\ndata {place}\nconnect with: {connect}"));
}

fn connect_line(server: &Server) -> String {
    let config = server.config();
    let Some((address, is_tls)) = server.endpoints.first() else {
        return format!("redis-cli -s {}", config.text("unixsocket"));
    };
    let host = match address.ip() {
        ip if ip.is_unspecified() || ip.to_string() == "127.0.0.1" => String::new(),
        ip => format!(" -h {ip}"),
    };
    let tls = if is_tls { tls::client_flags(&config) } else { String::new() };
    format!("redis-cli{host} -p {}{tls}", address.port())
}

/// The signals that start an orderly shutdown, and SIGHUP, which does not.
struct Signals(mpsc::UnboundedReceiver<Signal>);

impl Signals {
    fn listen() -> Result<Signals, String> {
        Host::signals().map(Signals).map_err(|error| format!("cannot listen for signals: {error}"))
    }

    /// Waits for a signal, and returns the name of the setting for it.
    async fn received(&mut self) -> &'static str {
        loop {
            match self.0.recv().await {
                Some(Signal::Terminate) | None => return "shutdown-on-sigterm",
                Some(Signal::Interrupt) => return "shutdown-on-sigint",
                Some(Signal::Hangup) => tracing::info!("SIGHUP ignored: settings change by CONFIG SET or a new start"),
            }
        }
    }

    /// Completes when a signal or a client has requested the shutdown.
    async fn ending(&mut self, server: &Server) {
        tokio::select! {
            biased;
            () = server.stopping() => {}
            _ = self.received() => {}
        }
    }

    /// Shuts the server down after a signal. If its data cannot be saved, the server continues until the next signal.
    async fn obeyed(&mut self, server: &Arc<Server>) {
        loop {
            let setting = self.received().await;
            tracing::info!("told to stop");
            let ending = server.clone();
            if let Ok(Ok(())) = unblock("shutdown", move || ending.end_as(setting)).await {
                return;
            }
        }
    }
}

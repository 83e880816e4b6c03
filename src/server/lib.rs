//! A Redis-compatible server on AiDb, to embed in an application or a test. The package also has the binaries `aikv`
//! and `aidb`.
//!
//! ```
//! # #[tokio::main]
//! # async fn main() -> Result<(), aikv::AikvError> {
//! # let dir = tempfile::tempdir().unwrap();
//! # let dir = dir.path().to_str().unwrap();
//! let server = aikv::Server::start(aikv::Config::from_args(["--port", "0", "--dir", dir])?)?;
//! println!("listening on {}", server.addresses()[0]);
//!
//! server.stop();
//! server.stopped().await;
//! # Ok(())
//! # }
//! ```
//!
//! [`persistence`] reads and writes Redis' RDB and AOF files without a server.
//!
//! An application that embeds the server needs the following lines in its `Cargo.toml`. Without them, a script that
//! returns many values trips a Lua assertion in debug builds.
//!
//! ```toml
//! [profile.dev.package.lua-src]
//! debug-assertions = false
//! ```
//!
//! An embedded server also lacks the improved Lua string hash that the `aikv` binary links on Linux. Lua 5.1 hashes at
//! most 32 bytes of a string, so a script that reads many long, nearly identical values can take quadratic time.

// The modules are layered as described in this directory's `README.md`. This file constructs the components, wires them
// together and shuts them down. The hidden items serve the binaries, the simulator and the fuzz targets.
//
// ```text
// net --accepts--> session (a task each) --batches of data commands--> storage --> command::db over aidb or memory
//                   |  parser, encoder           `-- appendfsync always: waits for --> syncer (a thread)
// cron (a task): expire cycle, everysec sync, idle clients, rates
// ```
//
// **Invariants:** a session waiting for I/O never blocks another session (`storage::blocking`). A write reaches the
// operating system before it is acknowledged, and under `always` it also reaches the disk. [`Server::stop`] lets
// sessions send their pending replies, then syncs and closes the storage. **Tripped by** `cmd_reply_before_sync`.
// **Checked by** `blocking_or_long_work_does_not_stall_other_tasks`, `acknowledged_writes_survive_under_everysec` and
// `sim/workloads/src/check/server/durability.rs`.
//
// **API boundary:** the server reaches tasks, timers and sockets only through `aidb_consensus::runtime`.

#[doc(hidden)]
pub mod acl;
mod auth;
mod backups;
#[doc(hidden)]
pub mod clients;
#[cfg_attr(not(target_os = "linux"), path = "clustering/unsupported.rs")]
mod clustering;
mod commands;
#[doc(hidden)]
pub mod config;
mod cron;
mod data_dir;
mod error;
#[doc(hidden)]
pub mod flags;
mod health;
mod http;
mod metrics;
mod net;
mod os;
pub mod persistence;
mod planted;
mod process;
mod publisher;
mod replication;
#[doc(hidden)]
pub mod resume;
mod script;
mod session;
mod storage;
mod table;
mod tls;
mod user;
mod words;

pub use config::Config;
#[doc(hidden)]
pub use config::parameters;
pub use error::AikvError;
#[doc(hidden)]
pub use metrics::stats;
#[doc(hidden)]
pub use os::allocator;
#[doc(hidden)]
pub use os::daemon::{begin_log, log_to_stderr, report_failure, start_in_background, starts_in_background};
#[doc(hidden)]
pub use os::{umask::exclude_others, umask::restrict_files, version::set_commit};
#[doc(hidden)]
pub use planted::{MARKS, PLANTED_BUGS};
#[doc(hidden)]
pub use process::run;

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aidb_consensus::membership::address::random_name;
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::{Latch, timeout, unblock};
use aidb_engine::base::health::NodeHealth;
use aidb_env::Mutex;
use aidb_env::{Env, Mono, hooks};
use auth::Users;
use auth::password_history::HistoryFile;
use backups::{Backups, restore};
use clients::Clients;
use clients::monitors::Monitors;
use clients::notify::Notifier;
use clients::pause::Pause;
use clients::pubsub::PubSub;
use clients::tracking::Tracking;
use clustering::Cluster;
use clustering::idle::Idle;
use clustering::view::Parts;
use commands::COMMANDS;
use config::ineffective::{IneffectiveSetting, ineffective_settings};
use config::parameters::Parameter;
use config::security::Confirmation;
use config::settings::Settings;
use config::{EngineKind, setting};
use error::ServerError;
use metrics::latency::LatencyLog;
use metrics::slowlog::SlowLog;
use metrics::stats::Stats;
use net::endpoints::{self, Endpoints, OpeningEndpoints};
use net::listener;
use net::unix_socket::{self, Local};
use os::activation::Passed;
use os::daemon;
use publisher::Publisher;
use replication::Replication;
use resume::arrivals::Arrivals;
use resume::attachments::Attachments;
use resume::kills::RecentKills;
use resume::subscribers::MovingSubscribers;
use script::Scripts;
use storage::backend::Backend;
use storage::dataset::Dataset;
use storage::footprint::Footprint;
use storage::loading::Loading;
use storage::maxdisk::DiskQuota;
use storage::maxmemory::MemoryLimit;
use storage::pressure::MemoryPressure;
use storage::resident::ResidentWatch;
use storage::save::{self, Saves};
use storage::syncer::Syncer;
use table::names::CommandNames;
use tls::Tls;

#[cfg(target_os = "linux")]
#[doc(hidden)]
pub use aidb_consensus::membership::bus::tls::ClusterSecrets;
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub use aidb_consensus::membership::join::rewrite_joining;
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub use aidb_consensus::membership::node_list::NodeList;
#[doc(hidden)]
pub use aidb_consensus::runtime::{Listener, Network};

/// A node's connections to its listed peers.
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub type Links = aidb_consensus::membership::bus::link::Links;

/// The log identities that a node has seen from its peers.
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub type PeerIdentities = aidb_consensus::membership::bus::peer_ids::PeerIdentities;

/// Lists the commands and subcommands that a request can call, for the simulator.
#[doc(hidden)]
pub fn command_specs() -> Vec<&'static aidb_redis::command::registry::Spec> {
    let all = COMMANDS.all().iter().flat_map(|command| command.subcommands.iter().chain([command]));
    all.filter(|command| command.subcommands.is_empty()).map(|command| &**command).collect()
}

/// How long the shutdown waits for peers that do not read their replies.
const DRAIN_SECONDS_MAX: u64 = 5;
/// How long a stopping node of a sharded cluster keeps its slots, so that pipelines can finish without redirects.
const SLOT_DRAIN_TIME: Duration = Duration::from_millis(500);

/// A running server.
pub struct Server {
    env: Env,
    settings: Arc<Settings>,
    /// Serializes address and TLS changes. May be held during requests to other cluster nodes.
    network_writer: Mutex<()>,
    /// Serializes `ACL SAVE` and `CONFIG REWRITE`.
    file_writer: Mutex<()>,
    stats: Arc<Stats>,
    slowlog: SlowLog,
    large_requests: SlowLog,
    large_replies: SlowLog,
    latency: Arc<LatencyLog>,
    clients: Arc<Clients>,
    pubsub: Arc<PubSub>,
    tracking: Arc<Tracking>,
    monitors: Monitors,
    attachments: Attachments,
    recent_kills: RecentKills,
    subscribers: MovingSubscribers,
    arrivals: Arrivals,
    #[cfg(target_os = "linux")]
    forwarding: net::node::Forwarding,
    pause: Arc<Pause>,
    users: Arc<Users>,
    names: Arc<CommandNames>,
    scripts: Arc<Scripts>,
    backend: Arc<Backend>,
    saves: Arc<Saves>,
    loading: Arc<Loading>,
    syncer: Arc<Syncer>,
    memory: MemoryLimit,
    pressure: Arc<MemoryPressure>,
    disk: Arc<DiskQuota>,
    tls: Arc<Tls>,
    /// This server's node, if it belongs to a cluster.
    cluster: Option<Arc<Cluster>>,
    /// Set if this is a placeholder server waiting to join a cluster.
    idle: OnceLock<Idle>,
    publisher: Arc<Publisher>,
    replication: Arc<Replication>,
    backups: Arc<Backups>,
    http: http::HttpState,
    /// A standalone server's most recently computed health.
    health: Mutex<NodeHealth>,
    data_dir: data_dir::DataDir,
    samples: commands::info::ProcessSamples,
    /// The addresses bound at start.
    addresses: Vec<SocketAddr>,
    endpoints: Endpoints,
    since: Mono,
    run_id: String,
    /// Whether expired keys are removed in the background.
    expires_actively: AtomicBool,
    stopping: Arc<Latch>,
    stopped: Latch,
    /// Why the data could not be synced and closed, which makes the process exit with an error.
    close_failure: OnceLock<ServerError>,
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
    /// Fails if an address is in use or the data cannot be opened.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub fn start(config: Config) -> Result<Arc<Server>, AikvError> {
        let start = || {
            let config = restore::prepare_dir(&COMMANDS, config, &Loading::begin(&Env::current(), false))?;
            Server::open(config, Arc::default())?.loaded()
        };
        start().map_err(|error: ServerError| AikvError::Start(error.into()))
    }

    /// Binds the addresses and opens the data. The caller must then call [`load`](Self::load). `stopping` ends the wait
    /// for a cluster.
    fn open(config: Config, stopping: Arc<Latch>) -> Result<Arc<Server>, ServerError> {
        Runtime::allow_connections(config.maxclients);
        let tls = tls::Context::load(&config)?;
        let passed = Passed::take()?;
        let bound = endpoints::bind(&config, passed.tcp)?;
        let locals: Vec<Local> = match passed.unix {
            none if none.is_empty() => unix_socket::bind(&config)?.into_iter().collect(),
            passed => passed.into_iter().map(Local::passed).collect(),
        };

        let opening = OpeningEndpoints::start(bound);
        let server = match Server::open_at(config, opening.addresses(), stopping) {
            Ok(server) => server,
            Err(why) => {
                opening.close();
                return Err(why);
            }
        };
        server.tls.adopt(tls);
        server.endpoints.open(&server, opening);
        for local in locals {
            Runtime::spawn("accept", unix_socket::accept(server.clone(), local));
        }
        Ok(server)
    }

    /// Like [`start`](Self::start), but accepts connections from `listeners` instead of binding the configured
    /// addresses.
    ///
    /// # Errors
    /// Fails if the data cannot be opened or the settings conflict.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    #[doc(hidden)]
    pub fn start_on<L: Listener>(config: Config, listeners: Vec<L>) -> Result<Arc<Server>, String> {
        let config = restore::prepare_dir(&COMMANDS, config, &Loading::begin(&Env::current(), false))?;
        let addresses = listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect();
        let server = Server::open_at(config, addresses, Arc::default())?;
        for listener in listeners {
            Runtime::spawn("accept", listener::accept(server.clone(), listener, listener::welcome));
        }
        Ok(server.loaded()?)
    }

    /// Opens the storage and builds the server's components, lowest layer first. The server will listen on `addresses`.
    fn open_at(config: Config, addresses: Vec<SocketAddr>, stopping: Arc<Latch>) -> Result<Arc<Server>, ServerError> {
        let names = Arc::new(CommandNames::new(&COMMANDS, &config.sources.renamed)?);
        storage::budget::prepare_recovery(&config);
        clustering::data_dir_check::check(&config)?;
        let dataset = Arc::new(Dataset::open(&config)?);
        storage::encryption::check_files(&config)?;
        let users = Arc::new(first_users(&config)?);
        let settings = Arc::new(Settings::new(config));
        let scripts = Arc::new(Scripts::new(names.clone()));
        let (stats, latency): (Arc<Stats>, Arc<LatencyLog>) = Default::default();
        let (clients, pubsub, pause, tls): (Arc<Clients>, Arc<PubSub>, Arc<Pause>, Arc<Tls>) = Default::default();
        for charge in [&users.charge, &scripts.cache_charge, &scripts.library_charge] {
            charge.attach(&clients);
        }
        let tracking = Arc::new(Tracking::new(clients.clone()));
        let notifier = Notifier { settings: settings.clone(), pubsub: pubsub.clone(), tracking: tracking.clone() };
        let cluster = Cluster::open(Parts {
            settings: settings.clone(),
            users: users.clone(),
            scripts: scripts.clone(),
            clients: clients.clone(),
            notifier: notifier.clone(),
            stopping: stopping.clone(),
        })?;

        let config = settings.get();
        let replicated = cluster.clone().map(net::node::replicated);
        let kept = cluster.as_ref().map_or(Ok(None), |cluster| cluster.kept_users(&config))?;
        let is_shared = kept.is_some();
        if let Some(kept) = kept {
            users.replace(kept);
        }
        users.passwords.lock().check(&config, &users.default_user(), is_shared)?;
        if !is_shared && !config.value(setting::CLUSTER_IGNORE_USERS) && !users.default_user().is_protected() {
            dataset.check_open_access(&config)?;
        }

        let backend = Arc::new(Backend::open(&config, dataset, replicated.as_ref(), scripts.clone(), stats.clone())?);
        let syncer = backend.start_syncer(latency.clone())?;
        let loading = Arc::new(Loading::begin(&Env::current(), config.engine == EngineKind::Memory));
        let saves = Saves::new(backend.clone(), settings.clone(), loading.clone(), tracking.clone(), replicated);
        let publisher = Arc::new(Publisher::new(
            notifier.clone(),
            backend.clone(),
            syncer.clone(),
            cluster.clone(),
            clients.clone(),
        ));
        let replication = Arc::new(Replication::new(
            commands::find_data,
            publisher.clone(),
            clients.clone(),
            pause.clone(),
            tls.clone(),
            stats.clone(),
            stopping.clone(),
        ));
        let backups = Backups::new(&publisher, replication.clone(), users.clone(), clients.clone(), stopping.clone())?;
        let pressure = MemoryPressure::new(backend.clone(), clients.clone(), stats.clone());
        let disk = DiskQuota::new(backend.clone(), pause.clone(), notifier.clone());
        let memory = MemoryLimit {
            backend: backend.clone(),
            clients: clients.clone(),
            pause: pause.clone(),
            notifier,
            stats: stats.clone(),
        };

        #[rustfmt::skip]
        let server = Server {
            settings, stats, latency, clients, pubsub, tracking, pause, users, names, scripts, backend, saves, loading, syncer,
            memory, pressure, disk, tls, cluster, publisher, replication, backups, addresses, stopping,
            env: Env::current(),
            network_writer: Mutex::new(()),
            file_writer: Mutex::new(()),
            slowlog: SlowLog::default(),
            large_requests: SlowLog::default(),
            large_replies: SlowLog::default(),
            monitors: Monitors::default(),
            attachments: Attachments::default(),
            recent_kills: RecentKills::default(),
            subscribers: MovingSubscribers::default(),
            arrivals: Arrivals::default(),
            #[cfg(target_os = "linux")]
            forwarding: net::node::Forwarding::default(),
            idle: OnceLock::new(),
            endpoints: Endpoints::default(), http: Default::default(),
            health: Mutex::default(),
            data_dir: Default::default(),
            samples: commands::info::ProcessSamples::default(),
            since: Env::current().now(),
            run_id: random_name(),
            expires_actively: AtomicBool::new(true),
            stopped: Latch::default(),
            close_failure: OnceLock::new(),
        };
        Ok(Arc::new(server).connected())
    }

    fn footprint(&self) -> Footprint {
        Footprint::on(&self.backend, self.cluster.is_some())
    }

    /// Registers callbacks with the lower layers and applies the initial configuration.
    fn connected(self: Arc<Self>) -> Arc<Server> {
        let server = Arc::downgrade(&self);
        let config = self.config();
        self.scripts.connect(server.clone());
        self.settings.on_change(move |before, next| {
            if let Some(server) = server.upgrade() {
                server.apply_config_change(before, next);
            }
        });
        self.adopt(&config);
        self.pressure.tick();
        if config.loglevel != Config::default().loglevel {
            daemon::set_log_level(&config.loglevel);
        }
        self.warn_of_ineffective(&config, &[]);
        self
    }

    /// Loads the data into memory, and starts the background tasks. The server answers clients meanwhile; see
    /// [`Loading`].
    fn load(self: &Arc<Self>) -> Result<(), ServerError> {
        let config = self.config();
        let modules = self.backend.databases().module_settings();
        modules.refuse_omissions(!config.confirms(Confirmation::IncompleteLoad));
        self.backend.load(&config)?;
        let mut progress = |read, all| self.loading.note(read, all);
        self.saves.note_loaded(match config.sources.backup_to_load {
            Some(number) => restore::load(number, &config, &self.backend, &self.loading)?,
            None => save::load_at_start(&self.env, &config, &self.backend, &mut progress)?,
        });
        modules.refuse_omissions(false);

        let log_end = self.backend.databases().command_log().map(|log| log.end());
        self.backend.dataset.begin(&config, log_end, self.users.default_user().is_protected());
        if self.cluster.is_none() {
            self.users.passwords.lock().write(&config);
        }

        for databases in self.backend.groups() {
            databases.show(aidb_redis::command::db::Occasion::Start);
        }
        self.backend.appending().begin_if_missing()?;
        self.replication.prepare_stream()?;
        net::node::start(self)?;
        self.replication.resume()?;
        self.backups.start()?;
        self.loading.end();
        hooks::reached("server.loaded");

        // Some settings take effect only on loaded data, and `CONFIG REWRITE` must not save a confirmation.
        self.settings.update(Config::forget_confirmations);
        storage::encryption::encrypt_old_tables(&self.backend, config, self.stopping.clone());
        Runtime::spawn("housekeeping", cron::run(self.clone()));
        if self.pressure.is_limited() {
            Runtime::spawn("memory", self.pressure.clone().relieve(self.stopping.clone()));
            if self.pressure.pool.process().is_some() {
                let replication = self.replication.clone();
                let drop_replicas = move |bytes| replication.close_replicas_holding(bytes);
                let watch = ResidentWatch::new(self.pressure.clone(), self.saves.clone(), self.pause.clone());
                Runtime::spawn("resident", watch.run(self.stopping.clone(), drop_replicas));
            }
            if let Some(cluster) = self.cluster.clone().map(net::node::replicated) {
                self.pressure.charge_followers(&*cluster);
            }
            self.pressure.admit_replication(Footprint::store_copies(self.cluster.is_some()), self.stopping.clone());
        }
        Runtime::spawn("replica", replication::replica::link::run(self.replication.clone()));
        Runtime::spawn("shutdown", shut_down_gracefully(self.clone()));
        Ok(())
    }

    /// Loads the data and returns the server. If that fails, all sessions end and nothing is saved.
    fn loaded(self: Arc<Self>) -> Result<Arc<Server>, ServerError> {
        if let Err(why) = self.load() {
            self.stop();
            for client in &self.clients.all_with_hidden() {
                client.kill();
            }
            return Err(why);
        }
        Ok(self)
    }

    /// Returns the addresses that the server listens on.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Starts a graceful shutdown: the server stops accepting connections, sends pending replies, then syncs and closes
    /// the storage.
    pub fn stop(&self) {
        self.stopping.set();
    }

    /// Completes when the server has stopped and its data is closed.
    pub async fn stopped(&self) {
        self.stopped.wait().await;
    }

    fn config(&self) -> Arc<Config> {
        self.settings.get()
    }

    /// Applies changed settings and warns about any that are not honored.
    fn apply_config_change(&self, before: &Config, next: &Config) {
        let known = before.warnings();
        for warning in next.warnings().iter().filter(|warning| !known.contains(warning)) {
            tracing::warn!("{warning}");
        }

        self.adopt(next);
        let mut known = ineffective_settings(before, &self.users.all());
        known.retain(|(name, _)| Parameter::find(name).is_some_and(|found| before.get(found) == next.get(found)));
        self.warn_of_ineffective(next, &known);
        if next.loglevel != before.loglevel {
            daemon::set_log_level(&next.loglevel);
        }
        if next.value(setting::LOG_FORMAT) != before.value(setting::LOG_FORMAT) {
            os::log_format::set(next.value(setting::LOG_FORMAT));
        }

        if next.max_memory().bytes != before.max_memory().bytes
            && let Err(error) = self.backend.resize(next)
        {
            tracing::warn!(%error, "cannot resize the caches");
        }
    }

    /// Warns about settings that are not honored, except those already `known`.
    fn warn_of_ineffective(&self, config: &Config, known: &[IneffectiveSetting]) {
        for (name, why) in ineffective_settings(config, &self.users.all())
            .into_iter()
            .filter(|ineffective| !known.contains(ineffective))
        {
            tracing::warn!("{name} has no effect: {why}");
        }
    }

    /// Applies the configuration to every component.
    fn adopt(&self, config: &Config) {
        self.latency.set_threshold(config.value(setting::LATENCY_MONITOR_THRESHOLD));
        self.stats.set_histograms(config.value(setting::LATENCY_TRACKING));
        self.slowlog.set(config.slowlog_slower_than, config.slowlog_entries_max);
        self.large_requests.set(
            config.value(setting::COMMANDLOG_REQUEST_LARGER_THAN),
            config.value(setting::COMMANDLOG_LARGE_REQUEST_MAX_LEN),
        );
        self.large_replies.set(
            config.value(setting::COMMANDLOG_REPLY_LARGER_THAN),
            config.value(setting::COMMANDLOG_LARGE_REPLY_MAX_LEN),
        );
        self.clients.set_outbox_bytes_max(config.value(setting::CLIENT_OUTPUT_BUFFER_LIMIT).for_subscribers().hard);
        self.tracking.set_keys_max(config.value(setting::TRACKING_TABLE_MAX_KEYS));
        self.users.configure(config.rule_context(&COMMANDS).all_channels, config.value(setting::ACLLOG_MAX_LEN));
        self.scripts.set_threshold(config.busy_threshold());
        self.backend.adopt(config, self.loading.is_over());
        self.tracking.fit_into(self.backend.process_limit());
        self.clients.fit_state_into(self.backend.process_limit());
        self.disk.adopt(config);
        self.saves.adopt(config);
        self.replication.adopt(config, self.port());
    }

    /// Returns whether writes must be synced before they are acknowledged.
    #[inline]
    fn awaits_syncs(&self) -> bool {
        self.settings.syncs_always() || self.syncer.is_overdue() && self.settings.syncs_every_second()
    }

    /// Returns whether protected mode refuses other machines.
    fn is_protected(&self) -> bool {
        self.config().protected_mode && self.users.is_open()
    }

    /// Returns the server mode that clients check to detect a cluster.
    fn mode(&self) -> &'static str {
        if self.is_sharded() { "cluster" } else { "standalone" }
    }

    /// Returns whether clients must route requests by hash slot.
    fn is_sharded(&self) -> bool {
        self.idle.get().is_some() || self.cluster.as_ref().is_some_and(|cluster| !cluster.has_one_group())
    }

    /// Returns the time used for key expiry, in Unix milliseconds. It is nearly equal on all cluster nodes.
    fn now_ms(&self) -> u64 {
        self.now_us() / 1000
    }

    /// Like [`now_ms`](Self::now_ms), but in microseconds.
    fn now_us(&self) -> u64 {
        self.cluster.as_ref().map_or_else(|| self.env.wall().0, |cluster| cluster.now_us())
    }

    fn port(&self) -> u16 {
        let first = self.endpoints.first().map(|(address, _)| address);
        first.or(self.addresses.first().copied()).map_or(0, |address| address.port())
    }

    fn uptime(&self) -> Duration {
        self.env.now().since(self.since)
    }
}

/// Returns the configured users, with any changed password applied.
fn first_users(config: &Config) -> Result<Users, ServerError> {
    let listed = auth::file::at_start(&COMMANDS, config)?;
    let keys = config::external::keys(&Env::current(), &config.key_file)?;
    let (mut passwords, initial) = HistoryFile::open(config, keys, listed);
    passwords.retire_hidden(&restore::hidden_passwords(&COMMANDS, config));
    let users = Users::new(&COMMANDS, initial);
    *users.passwords.lock() = passwords;
    Ok(users)
}

/// Asks the clients to leave, and transfers a cluster node's leadership at the point that disturbs them least.
async fn begin_drain(server: &Server) {
    let Some(cluster) = &server.cluster else { return server.clients.drain_all().await };
    if cluster.has_one_group() {
        // Transfer leadership first, so that reconnecting clients find the new leader immediately.
        cluster.leave().await;
        return server.clients.drain_all().await;
    }

    server.clients.drain_all().await;
    if timeout(SLOT_DRAIN_TIME, server.clients.drained()).await.is_err() {
        // Nobody can connect to this node any more, so one slow client must not keep all of its slots here.
        cluster.leave().await;
    }
}

/// Lets the clients finish their requests. Returns false if some are still connected at the time limit.
async fn drain_clients(server: &Server) -> bool {
    let deadline = server.env.now().after(server.config().value(setting::SHUTDOWN_TIMEOUT));
    let mut wait = Duration::from_secs(DRAIN_SECONDS_MAX);
    while timeout(wait, server.clients.drained()).await.is_err() {
        // A command on another node cannot be rolled back from here, so its client would not know the outcome.
        wait = wait.min(deadline.since(server.env.now()));
        if wait.is_zero() || !net::node::awaits_replies(server) {
            return false;
        }
    }
    true
}

/// Waits for [`Server::stop`] and shuts the server down.
async fn shut_down_gracefully(server: Arc<Server>) {
    server.stopping.wait().await;
    server.backups.wake();
    begin_drain(&server).await;

    if !drain_clients(&server).await {
        tracing::warn!(clients = server.clients.len(), "timed out waiting for clients to read their replies");
        let ended = async {
            while !server.clients.is_empty() {
                // A looping script would keep its session open forever. Kill scripts on every pass, since another may
                // have started.
                server.scripts.end_all();
                for client in &server.clients.all_with_hidden() {
                    client.kill();
                }
                let _ = timeout(Duration::from_millis(50), server.clients.left()).await;
            }
        };
        let _ = timeout(Duration::from_secs(DRAIN_SECONDS_MAX), ended).await;
    }

    let closing = server.clone();
    let closed = unblock("close", move || {
        closing.saves.save_finally();
        closing.syncer.stop();
        closing.cluster.as_ref().map_or(Ok(()), |cluster| cluster.close())?;
        closing.backend.close()
    });

    match closed.await.map_err(ServerError::from).and_then(|closed| Ok(closed?)) {
        Ok(()) if server.idle.get().is_some() => {}
        Ok(()) => tracing::info!("data synced and closed"),
        Err(error) => {
            tracing::error!(%error, "cannot close the data");
            let advice = "cannot sync and close the data, so recent writes may be lost; check the disk";
            server.close_failure.get_or_init(|| error.about(advice));
        }
    }

    if let Some(cluster) = &server.cluster {
        cluster.disconnect().await;
    }
    server.clients.finish_closing().await;
    server.stopped.set();
}

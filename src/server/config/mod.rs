//! The settings of `aikv`: one table for the TOML file, the command line and `CONFIG GET` / `CONFIG SET`.
//!
//! A setting has one name everywhere: `--maxclients 100` on the command line, `maxclients = 100` in section `[server]`
//! of the TOML file or `maxclients 100` in a `redis.conf`, and `CONFIG SET maxclients 100`. TOML may use `_` for `-`.
//! All of these call [`Config::set`], so the same code checks a value and gives the same error.
//! [`PARAMETERS`](parameters::PARAMETERS) lists every name with its section, its kind and its purpose; `--help` prints
//! it.
//!
//! **Invariants:** a refused change has no effect, because callers change a copy and then swap it. The password appears
//! in no `Debug` output, log line or error. **Checked by** `a_refused_change_changes_nothing` and
//! `the_password_is_not_shown`.
//!
//! There are three kinds of settings:
//! - Effective settings are either read at startup or changeable at runtime. Their types are declared in `setting`.
//! - *Kept* ones have no effect in AiDb. They are stored and reported, because clients and test suites set them.
//! - *Fixed* ones belong to features that AiDb lacks, and accept only their default.

pub(crate) mod event_classes;
pub(crate) mod external;
pub(crate) mod file;
pub(crate) mod ineffective;
pub(crate) mod output_limits;
pub mod parameters;
pub(crate) mod password_sources;
mod restored;
pub(crate) mod schedule;
pub(crate) mod security;
pub(crate) mod setting;
pub(crate) mod settings;
pub(crate) mod value;

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use crate::error::ServerError;
use crate::table::CommandTable;
use crate::user::rules::RuleContext;
use crate::user::set::UserSet;
use aidb_consensus::membership::address::{ListedNode, parse_nodes};
use aidb_engine::aof::archive::location;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::lsm::DiskLimit;
use aidb_env::hooks;
use aidb_redis::command::eviction::{By, Frequency, MaxMemory, Policy};
use event_classes::EventClasses;
use file::Origin;
use parameters::{Effect, Parameter, SettingKind, unknown};
use schedule::Schedule;
use value::{BytesOrPercent, DefaultChannels, DisklessLoad, Setting, SettingValue};

/// A password, which only [`Secret::reveal`] returns.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Wraps a password. An empty one means that no password is required.
    pub fn new(password: impl Into<String>) -> Secret {
        Secret(password.into())
    }

    /// Returns true when no password is required.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the password itself.
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// Compares a client's password in a time that depends only on the client's input.
    pub fn matches(&self, offered: &[u8]) -> bool {
        let own = self.0.as_bytes();
        let mut difference = own.len() ^ offered.len();
        for (index, &byte) in offered.iter().enumerate() {
            // Cycle through the stored password so that timing does not reveal its length.
            let expected = if own.is_empty() { 0 } else { own[index % own.len()] };
            difference |= usize::from(byte ^ expected);
        }
        difference == 0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "(none)" } else { "(redacted)" })
    }
}

/// Supported ranges for settings where Redis accepts wider ones. Other values are clamped, with a warning.
const SUPPORTED_RANGES: &[(&str, i64, i64)] = &[
    ("client-query-buffer-limit", 1 << 20, 1 << 30),
    ("databases", 1, 1 << 16),
    ("hz", 1, 500),
    ("proto-max-bulk-len", 1 << 20, 512 << 20),
];

/// Setting values by name. `Debug` omits the values, which may be secrets.
#[derive(Clone, Default)]
struct Given(SortedMap<&'static str, String>);

impl fmt::Debug for Given {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// The clients that may use `DEBUG`, which can block the server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DebugCommand {
    /// No client.
    #[default]
    No,
    /// Clients on the same machine.
    Local,
    /// All clients.
    Yes,
}

/// The storage engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EngineKind {
    /// On disk, in the LSM engine.
    #[default]
    Aidb,
    /// In memory, with an append-only file unless `save` or `appendonly` is set.
    Memory,
}

/// A save point: the server writes a snapshot once both the change count and the age threshold are reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavePoint {
    /// Seconds since the last snapshot; at least 1.
    pub seconds: u64,
    /// Key changes since the last snapshot.
    pub changes: u64,
}

impl SavePoint {
    /// Parses text such as `900 1 300 10`. An empty text gives no save points.
    fn parse_all(text: &str) -> Option<Vec<SavePoint>> {
        let numbers = text.split_whitespace().map(|word| word.parse().ok()).collect::<Option<Vec<u64>>>()?;
        let (pairs, odd) = numbers.as_chunks::<2>();
        let points = pairs.iter().map(|&[seconds, changes]| SavePoint { seconds, changes });
        (odd.is_empty() && pairs.iter().all(|pair| pair[0] > 0)).then(|| points.collect())
    }

    fn join(points: &[SavePoint]) -> String {
        let pairs = points.iter().map(|point| format!("{} {}", point.seconds, point.changes));
        pairs.collect::<Vec<_>>().join(" ")
    }
}

/// When a write is synced to the device. In all cases the operating system has it before the reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AppendFsync {
    /// Before the reply. The write survives a power loss.
    #[default]
    Always,
    /// Once a second. A power loss may lose the writes of the last second.
    EverySecond,
    /// When the operating system decides.
    No,
}

/// The floor for the limit on memory that one command may use to collect elements.
const COLLECTED_BYTES_MIN: u64 = 32 << 20;

/// The lowest `compaction-rate-limit`. A smaller number has probably lost its unit.
const COMPACTION_RATE_MIN: u64 = 1_000_000;

/// The settings of a server. [`from_args`](Self::from_args) takes any of them, and the manual lists them all.
#[derive(Clone, Debug)]
pub struct Config {
    /// Addresses to listen on. A leading `-` marks an optional one.
    pub(crate) bind: Vec<String>,
    /// TCP port; 0 lets the system choose.
    pub(crate) port: u16,
    /// Whether clients from other machines are refused while no password is set.
    pub(crate) protected_mode: bool,
    /// Maximum number of connected clients.
    pub(crate) maxclients: usize,
    /// Password of the user `default`.
    pub requirepass: Secret,
    /// Seconds after which an idle client is disconnected; 0 disables the timeout.
    pub(crate) timeout_seconds: u64,
    /// Idle seconds before keep-alive probes start; 0 disables them.
    pub(crate) tcp_keepalive_seconds: u64,
    /// Maximum number of connections waiting to be accepted.
    pub(crate) tcp_backlog: u32,
    /// Threads that execute commands; 0 creates one for each core.
    pub(crate) threads: usize,
    /// The storage engine.
    pub(crate) engine: EngineKind,
    /// Data directory.
    pub(crate) data_dir: PathBuf,
    /// Name of the RDB file in that directory.
    pub(crate) dbfilename: String,
    /// When the data is saved to that file. The disk engine ignores this field unless `save` was [set](Self::set).
    pub(crate) save_points: Vec<SavePoint>,
    /// Number of databases available to `SELECT`.
    pub(crate) databases: usize,
    /// When a write is synced.
    pub(crate) appendfsync: AppendFsync,
    /// Maximum argument size in bytes.
    pub(crate) proto_max_bulk_len: i64,
    /// Maximum query buffer size per client, in bytes.
    pub(crate) query_buffer_bytes_max: u64,
    /// The clients that may use `DEBUG`.
    pub(crate) debug_command: DebugCommand,
    /// The classes of keyspace events that are published.
    pub(crate) events: EventClasses,
    /// The slow log threshold in microseconds. 0 logs every command, and a negative value disables the log.
    pub(crate) slowlog_slower_than: i64,
    /// The number of slow commands to keep.
    pub(crate) slowlog_entries_max: usize,
    /// Verbosity of the log: `debug`, `verbose`, `notice` or `warning`.
    pub(crate) loglevel: String,
    /// Memtable size in bytes.
    pub(crate) memtable_bytes: usize,
    /// Block cache size in bytes.
    pub(crate) block_cache_bytes: usize,
    /// The file with the encryption keys; an empty path disables encryption.
    pub(crate) key_file: PathBuf,
    pub(crate) sources: Sources,
}

/// Configuration state that has no public field.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sources {
    /// Explicitly configured values, as text.
    given: Given,
    /// The subset that came from environment variables or password files.
    external: Given,
    has_read_passwords: bool,
    /// The engine that the command line resulted in. An application may have changed the field since.
    pub(crate) parsed_engine: Option<EngineKind>,
    /// Warnings about password variables and password files.
    warnings: Vec<String>,
    /// Interval settings that were given without a unit.
    periods_without_unit: BTreeSet<&'static str>,
    /// The backup for the memory engine to load at startup.
    pub(crate) backup_to_load: Option<u64>,
    /// Every password that the settings gave the `default` user at startup, including overridden ones.
    passwords: Vec<password_sources::PasswordSource>,
    /// The password history in the settings file.
    pub(crate) saved_history: Option<password_sources::SavedHistory>,
    /// Whether the `default` user comes from the file that an automatic restore has left.
    pub(crate) has_restored_users: bool,
    /// The clamped values of out-of-range settings.
    replaced: SortedMap<&'static str, i64>,
    /// Renamed commands, each with its new name. An empty name disables the command.
    pub(crate) renamed: Vec<(String, String)>,
    /// The initial users.
    pub(crate) users: UserSet,
    /// The subset defined in included files.
    pub(crate) included_users: UserSet,
    /// The file that the settings were read from, if there is one.
    pub(crate) origin: Option<Origin>,
}

impl Config {
    /// Returns Redis' defaults: keep data in memory, save it to the working directory, and accept clients from any
    /// address that protected mode allows.
    pub(super) fn like_redis() -> Config {
        let save_points = SavePoint::parse_all("3600 1 300 100 60 10000").expect("pairs of numbers");
        let bind = vec!["*".to_owned(), "-::*".to_owned()];
        Config { bind, engine: EngineKind::Memory, data_dir: PathBuf::from("."), save_points, ..Config::default() }
    }

    /// Sets parameter `name` to `value`, for every source of settings.
    ///
    /// # Errors
    /// Fails if the parameter is unknown or the value is invalid. The message lists the accepted values.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let parameter = Parameter::find(name).ok_or_else(|| unknown(name))?;
        let given = parameter.check(value)?;
        let number = served(parameter.name, given);
        let text = match parameter.kind {
            SettingKind::Number { .. } | SettingKind::Bytes { .. } => number.to_string(),
            SettingKind::Flag | SettingKind::Word(_) => value.to_ascii_lowercase(),
            // Client classes omitted from the value keep their current limits.
            SettingKind::Text if parameter.name == setting::CLIENT_OUTPUT_BUFFER_LIMIT.name() => {
                format!("{} {value}", self.get(parameter))
            }
            SettingKind::Text => value.to_owned(),
        };

        if parameter.name == setting::DBFILENAME.name() && (value.is_empty() || value.contains('/')) {
            return Err("dbfilename can't be a path, just a filename".to_owned());
        }
        self.store(parameter.name, &text)?;
        self.sources.periods_without_unit.remove(parameter.name);
        let is_period =
            [setting::BACKUP_EVERY, setting::SCRUB_EVERY].iter().any(|period| period.name() == parameter.name);
        if is_period && value.trim().parse().is_ok_and(|seconds: u32| seconds > 0) {
            self.sources.periods_without_unit.insert(parameter.name);
        }

        self.sources.replaced.remove(parameter.name);
        if number != given {
            self.sources.replaced.insert(parameter.name, number);
        }
        Ok(())
    }

    /// Returns the value of `parameter` as `CONFIG GET` shows it.
    pub fn get(&self, parameter: &Parameter) -> String {
        match (self.field(parameter.name), self.sources.given.0.get(parameter.name)) {
            // A node's port also identifies it.
            _ if parameter.name == setting::PORT.name() && self.is_tls_only() && !self.is_in_cluster() => {
                "0".to_owned()
            }
            (Some(text), _) => text,
            _ if parameter.name == setting::CLUSTER_ENABLED.name() => self.is_in_cluster().show(),
            (_, Some(text)) => text.clone(),
            _ if parameter.name == setting::APPENDONLY.name() => self.logs_writes().show(),
            _ if parameter.name == setting::REPL_BACKLOG_DISK_SIZE.name() => self.disk_backlog_bytes().to_string(),
            _ => match parameter.check(parameter.default) {
                Ok(bytes) if matches!(parameter.kind, SettingKind::Bytes { .. }) => bytes.to_string(),
                _ => parameter.default.to_owned(),
            },
        }
    }

    /// Returns the value of a setting.
    pub(crate) fn value<T: SettingValue>(&self, setting: Setting<T>) -> T {
        self.given(setting).unwrap_or_else(|| setting.default())
    }

    /// Returns a setting's value, or `None` if it is unset. A setting backed by a field always has a value.
    pub(crate) fn given<T: SettingValue>(&self, setting: Setting<T>) -> Option<T> {
        let text = self.field(setting.name()).or_else(|| self.sources.given.0.get(setting.name()).cloned())?;
        Some(T::parse(&text).expect("a value was parsed when it was set"))
    }

    /// Returns whether a file, a flag or a command has set a parameter.
    pub(crate) fn has(&self, parameter: &Parameter) -> bool {
        self.sources.given.0.contains_key(parameter.name)
    }

    /// Returns whether a parameter's effect differs in `other`. Some parameters adapt while they are unset, so setting
    /// one explicitly counts as a difference, even with its default value.
    pub(crate) fn differs(&self, other: &Config, parameter: &Parameter) -> bool {
        if parameter.name == setting::REPL_BACKLOG_DISK_SIZE.name() {
            // Its default follows `maxdisk`, and must keep doing so after a rewrite.
            return self.given(setting::REPL_BACKLOG_DISK_SIZE) != other.given(setting::REPL_BACKLOG_DISK_SIZE);
        }

        let is_adaptive = match parameter.name {
            "data-umask" | "block-cache-bytes" => true,
            "appendonly" => self.engine != other.engine || self.has(setting::SAVE.parameter),
            "port" => self.value(setting::TLS_PORT) != 0,
            _ => false,
        };

        let is_pinned = is_adaptive && self.has(parameter) && !other.has(parameter);
        self.get(parameter) != other.get(parameter) || is_pinned
    }

    /// Returns whether `block-cache-bytes` was set, either by name or through its field.
    pub(crate) fn has_cache_size(&self) -> bool {
        self.has(setting::BLOCK_CACHE_BYTES.parameter) || self.block_cache_bytes != setting::BLOCK_CACHE_BYTES.default()
    }

    /// Returns the entries of `cluster-nodes`.
    ///
    /// # Errors
    /// The list is malformed.
    pub(crate) fn listed_nodes(&self) -> Result<Vec<ListedNode>, ServerError> {
        parse_nodes(&self.value(setting::CLUSTER_NODES)).map_err(|why| why.about(setting::CLUSTER_NODES))
    }

    /// Lists the given settings that have no effect.
    pub(super) fn without_effect(&self) -> impl Iterator<Item = &'static str> {
        let is_kept = |name: &str| Parameter::find(name).is_some_and(|parameter| parameter.effect == Effect::Kept);
        self.sources.given.0.keys().copied().filter(move |name| is_kept(name))
    }

    /// Fails if the settings file is empty and nothing else names the data directory. The file may have been emptied,
    /// and only the right directory remembers its data and its password.
    pub(crate) fn check_emptied_file(&self) -> Result<(), String> {
        match &self.sources.origin {
            Some(origin) if origin.was_empty && !self.has(setting::DIR.parameter) => Err(format!(
                "{} contains no settings: restore it if it was emptied, or else name the data directory with --dir",
                origin.path.display()
            )),
            _ => Ok(()),
        }
    }

    /// Returns warnings about settings that may not do what the operator expects.
    pub(super) fn warnings(&self) -> Vec<String> {
        let replaced = self
            .sources
            .replaced
            .iter()
            .map(|(name, number)| format!("{name}: {number} is used, which is the nearest supported value"));
        let empty = self.sources.origin.as_ref().filter(|origin| origin.was_empty);
        let empty = empty.map(|origin| format!("{}: the file contains no settings", origin.path.display()));
        let silent = Some(self.events.silent().show()).filter(|letters| !letters.is_empty());
        let silent = silent
            .map(|letters| format!("notify-keyspace-events: this server emits no events for the classes {letters}"));
        let periods = self.sources.periods_without_unit.iter().filter_map(|name| {
            let period = self.get(Parameter::find(name)?);
            Some(format!("{name}: a number without a unit means seconds, here {period}; write 24h or 1d for a day"))
        });
        replaced.chain(empty).chain(silent).chain(periods).chain(self.sources.warnings.clone()).collect()
    }

    /// Returns the combined limit for all client buffers, in bytes; 0 disables it.
    pub(crate) fn client_bytes_max(&self) -> u64 {
        match self.value(setting::MAXMEMORY_CLIENTS) {
            BytesOrPercent::Bytes(bytes) => bytes,
            BytesOrPercent::Percent(part) => self.value(setting::MAXMEMORY) / 100 * part,
        }
    }

    /// Returns the users that are not defined in included files.
    pub(super) fn own_users(&self) -> UserSet {
        let mut users = self.sources.users.clone();
        users.retain(|name, _| !self.sources.included_users.contains_key(name));
        users
    }

    /// Returns whether a replica flushes its data before a full resync.
    pub(crate) fn flushes_before_load(&self) -> bool {
        matches!(self.value(setting::REPL_DISKLESS_LOAD), DisklessLoad::FlushBeforeLoad | DisklessLoad::Flush)
    }

    /// Returns whether a replica flushes its data before a full resync that would not fit beside it. A volume that is
    /// sized for `maxdisk` has room for only one dataset, but only a cache can afford to lose it.
    pub(crate) fn flushes_to_make_room(&self) -> bool {
        let is_cache = self.disk_limit().is_some() && self.max_memory().policy.by != By::Nothing;
        is_cache && !matches!(self.value(setting::REPL_DISKLESS_LOAD), DisklessLoad::Swap)
    }

    /// Returns the context for parsing ACL rules.
    pub(crate) fn rule_context(&self, commands: &'static CommandTable) -> RuleContext {
        RuleContext { commands, all_channels: self.value(setting::ACL_PUBSUB_DEFAULT) == DefaultChannels::All }
    }

    /// Returns whether `name-index` is set and the data is on disk.
    pub(crate) fn has_name_index(&self) -> bool {
        self.engine == EngineKind::Aidb && self.value(setting::NAME_INDEX)
    }

    /// Returns `maxdisk`, if it is set and the data is on disk.
    pub(crate) fn disk_limit(&self) -> Option<DiskLimit> {
        if self.engine == EngineKind::Aidb { DiskLimit::new(self.value(setting::MAXDISK)) } else { None }
    }

    /// Returns the on-disk replication backlog size. The default is lowered so that it cannot dwarf `maxdisk`.
    pub(crate) fn disk_backlog_bytes(&self) -> u64 {
        let share = self.disk_limit().map_or(u64::MAX, |limit| limit.bytes() / 32);
        self.given(setting::REPL_BACKLOG_DISK_SIZE).unwrap_or(setting::REPL_BACKLOG_DISK_SIZE.default().min(share))
    }

    /// Returns how far a backlog that `maxdisk` has lowered may grow for a connected replica, or 0. Its usual size would
    /// not outlast a full resync.
    pub(crate) fn disk_lag_bytes_max(&self) -> u64 {
        if self.given(setting::REPL_BACKLOG_DISK_SIZE).is_some() {
            return 0;
        }
        self.disk_limit().map_or(0, DiskLimit::bytes)
    }

    /// Returns the memory limit for the data, and the eviction policy.
    pub(super) fn max_memory(&self) -> MaxMemory {
        MaxMemory {
            bytes: self.value(setting::MAXMEMORY),
            policy: Policy::find(&self.value(setting::MAXMEMORY_POLICY)).unwrap_or_default(),
            samples: self.value(setting::MAXMEMORY_SAMPLES),
            frequency: Frequency {
                log_factor: self.value(setting::LFU_LOG_FACTOR),
                decay_minutes: self.value(setting::LFU_DECAY_TIME),
            },
        }
    }

    /// Returns the memory limit for the elements that one command collects: `maxmemory`, or half of `allowed`. The
    /// memory engine has no such limit, since every value already fits in memory.
    pub(super) fn collected_bytes_max(&self, allowed: Option<u64>) -> u64 {
        if self.engine != EngineKind::Aidb {
            return 0;
        }
        let bounds = [Some(self.max_memory().bytes).filter(|bytes| *bytes > 0), allowed.map(|allowed| allowed / 2)];
        let bound = bounds.into_iter().flatten().min();
        bound.map_or(0, |bytes| bytes.max(COLLECTED_BYTES_MIN))
    }

    /// Returns the memory limit for one command's changes and undo records: a third of `allowed`, since the commit
    /// needs up to twice as much on top.
    pub(super) fn changed_bytes_max(&self, allowed: Option<u64>) -> u64 {
        match allowed {
            Some(allowed) if self.engine == EngineKind::Aidb => allowed / 3,
            _ => 0,
        }
    }

    /// Returns how long clients wait for keys that a script has locked.
    pub(crate) fn busy_threshold(&self) -> Duration {
        Duration::from_millis(self.value(setting::BUSY_REPLY_THRESHOLD))
    }

    /// Returns the path of the RDB file.
    pub(crate) fn dump_path(&self) -> PathBuf {
        self.data_dir.join(&self.dbfilename)
    }

    /// Returns the save points in effect. Those that a `redis.conf` implies are only for the memory engine.
    pub(crate) fn save_points(&self) -> &[SavePoint] {
        if self.engine == EngineKind::Memory || self.has(setting::SAVE.parameter) { &self.save_points } else { &[] }
    }

    /// Returns whether the memory engine keeps its RDB file up to date.
    pub(crate) fn relies_on_snapshots(&self) -> bool {
        self.engine == EngineKind::Memory && !self.save_points.is_empty()
    }

    /// Returns true if writes are logged on disk, by the engine or in an append-only file. Only an operator who has
    /// chosen a kind of persistence goes without a log.
    pub(super) fn logs_writes(&self) -> bool {
        self.engine == EngineKind::Aidb || self.given(setting::APPENDONLY).unwrap_or(!self.has(setting::SAVE.parameter))
    }

    /// Returns whether replies wait for a sync. In a cluster, they wait for a majority instead.
    pub(super) fn syncs_always(&self) -> bool {
        self.logs_writes() && self.appendfsync == AppendFsync::Always && !self.is_in_cluster()
    }

    /// Returns whether this server is a cluster node, or is waiting to become one.
    pub(super) fn is_in_cluster(&self) -> bool {
        self.value(setting::CLUSTER_ENABLED)
            || !self.value(setting::CLUSTER_NODES).is_empty()
            || !self.value(setting::CLUSTER_JOIN).is_empty()
    }

    /// Returns the name of the storage engine.
    pub(crate) fn engine_name(&self) -> &'static str {
        self.engine.word()
    }

    /// Checks settings that depend on each other.
    ///
    /// # Errors
    /// Fails if two settings conflict.
    pub fn validate(&self) -> Result<(), String> {
        if self.bind.is_empty() {
            return Err("bind: no address given; for example --bind 127.0.0.1".to_owned());
        }
        self.listed_nodes()?;
        let target = self.value(setting::BACKUP_TARGET);
        location::check(&target).map_err(|error| format!("backup-target: {error}"))?;
        if target.is_empty() && Schedule::of(self).is_some() {
            return Err(
                "backup-every: no backup target is configured; start the server with --backup-target".to_owned()
            );
        }
        if target.is_empty() && self.value(setting::BACKUP_RESTORE_IF_EMPTY) {
            return Err("backup-restore-if-empty: requires --backup-target".to_owned());
        }

        let in_cluster = self.is_in_cluster();
        if self.value(setting::CLUSTER_NODES).is_empty() && !self.value(setting::CLUSTER_LOAD).is_empty() {
            return Err("cluster-load: requires --cluster-nodes, the members of the new cluster".to_owned());
        }
        if self.value(setting::CLUSTER_RECOVER) && self.value(setting::CLUSTER_NODES).is_empty() {
            return Err("cluster-recover: requires --cluster-nodes, the members of the new cluster".to_owned());
        }

        if !self.value(setting::CLUSTER_RECOVER) && !self.value(setting::CLUSTER_RECOVER_WITH).is_empty() {
            return Err("cluster-recover-with: requires --cluster-recover".to_owned());
        }

        if in_cluster && self.engine == EngineKind::Memory {
            return Err(
                "a cluster stores its data on disk: remove --engine memory, or add --engine aidb when using a \
                 redis.conf"
                    .to_owned(),
            );
        }

        if in_cluster && self.value(setting::REPLICAOF).is_some() {
            return Err(
                "replicaof: not supported as a setting in cluster mode; send REPLICAOF to the running cluster instead"
                    .to_owned(),
            );
        }

        if in_cluster && self.value(setting::BIND_SOURCE_ADDR).is_some() {
            return Err(
                "bind-source-addr: not supported in cluster mode; remove it and set the source address in the \
                 routing table"
                    .to_owned(),
            );
        }

        self.validate_security()?;
        self.validate_storage()
    }

    fn validate_storage(&self) -> Result<(), String> {
        if (1..COMPACTION_RATE_MIN).contains(&self.value(setting::COMPACTION_RATE_LIMIT)) {
            return Err(
                "compaction-rate-limit: must be at least 1000000 (bytes per second), or 0 for no limit".to_owned()
            );
        }

        let maxdisk = self.value(setting::MAXDISK);
        if (1..hooks::limit("server.maxdisk_bytes_min", DiskLimit::BYTES_MIN)).contains(&maxdisk) {
            return Err(format!("maxdisk: must be at least {}mb, or 0 for no limit", DiskLimit::BYTES_MIN >> 20));
        }
        if maxdisk > 0 && self.is_in_cluster() {
            return Err("maxdisk: not supported in cluster mode; remove it, or use a standalone server".to_owned());
        }

        if self.value(setting::NAME_INDEX) && self.is_in_cluster() {
            return Err("name-index: not supported in cluster mode; remove it, or use a standalone server".to_owned());
        }

        let MaxMemory { bytes, policy, .. } = self.max_memory();
        if self.engine == EngineKind::Aidb && bytes > 0 && maxdisk == 0 && policy.by != By::Nothing {
            return Err("maxmemory-policy: keys on disk are never evicted to meet maxmemory; use noeviction, set \
                 maxdisk to evict from disk, or choose --engine memory"
                .to_owned());
        }
        Ok(())
    }

    /// Applies runtime changes atomically and returns the new configuration.
    ///
    /// # Errors
    /// Returns the first parameter that is unknown (`None`), immutable, repeated or invalid, with the reason.
    pub fn changed(&self, changes: &[(&str, &str)]) -> Result<Config, (String, Option<String>)> {
        let mut next = self.clone();
        for (index, &(name, value)) in changes.iter().enumerate() {
            let refuse = |why: &str| Err((name.to_owned(), Some(why.to_owned())));
            let Some(parameter) = Parameter::find(name) else { return Err((name.to_owned(), None)) };
            if changes[..index]
                .iter()
                .any(|(other, _)| Parameter::find(other).is_some_and(|other| other.name == parameter.name))
            {
                return refuse("duplicate parameter");
            }

            let is_immutable = parameter.effect == Effect::AtStart;
            // Redis allows changing `dir`, so at least setting its current value must succeed.
            let is_unchanged = parameter.name == "dir" && value == self.get(parameter);
            if is_immutable && !is_unchanged {
                return refuse("can't set immutable config");
            }

            // At runtime, a change of the save points must not turn off a log that was on by default.
            if parameter.name == setting::SAVE.name() && next.engine == EngineKind::Memory && next.logs_writes() {
                next.sources.given.0.insert(setting::APPENDONLY.name(), true.show());
            }

            next.set(name, value).map_err(|why| (name.to_owned(), Some(why)))?;
            if ["port", "bind"].contains(&parameter.name)
                && next.get(parameter) != self.get(parameter)
                && self.is_in_cluster()
            {
                return refuse("a cluster node's address is fixed by cluster-nodes");
            }
        }
        next.validate().map_err(|why| (changes[0].0.to_owned(), Some(why)))?;
        Ok(next)
    }
}

/// Clamps `given` to the setting's supported range.
fn served(name: &str, given: i64) -> i64 {
    let bounds = SUPPORTED_RANGES.iter().find(|(served, ..)| *served == name);
    bounds.map_or(given, |(_, min, max)| given.clamp(*min, *max))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_valid_in_redis_are_accepted() {
        let mut config = Config::default();
        for (name, given, used) in [
            ("hz", "1000", "500"),
            ("hz", "0", "1"),
            ("proto-max-bulk-len", "1gb", "536870912"),
            ("client-query-buffer-limit", "2gb", "1073741824"),
            ("databases", "100000", "65536"),
        ] {
            config.set(name, given).unwrap();
            assert_eq!(config.get(Parameter::find(name).unwrap()), used);
            assert!(config.warnings().iter().any(|warning| warning.starts_with(&format!("{name}: {used} is used"))));
        }

        config.set("hz", "100").unwrap();
        assert!(!config.warnings().iter().any(|warning| warning.starts_with("hz")));
        for (name, given) in [
            ("maxclients", "4294967295"),
            ("tcp-backlog", "0"),
            ("repl-backlog-ttl", "9223372036854775807"),
            ("hash-max-listpack-value", "1kb"),
            ("socket-mark-id", "4294967295"),
        ] {
            config.set(name, given).unwrap_or_else(|why| panic!("{name}: {why}"));
        }
    }

    #[test]
    fn client_buffers_are_limited_by_bytes_or_percent() {
        let mut config = Config::default();
        assert_eq!(config.client_bytes_max(), 0);
        for (limit, bytes) in [("1mb", 1 << 20), ("5%", 50), ("0", 0)] {
            config.set("maxmemory", "1000").unwrap();
            config.set("maxmemory-clients", limit).unwrap();
            assert_eq!(config.client_bytes_max(), bytes);
        }
        assert!(config.set("maxmemory-clients", "much").unwrap_err().contains("percent"));
    }

    #[test]
    fn the_memory_engine_logs_unless_the_operator_has_chosen_otherwise() {
        assert!(Config::like_redis().syncs_always());
        for (name, value, logs) in [("timeout", "1", true), ("save", "60 1", false), ("appendonly", "no", false)] {
            let mut config = Config::like_redis();
            config.set(name, value).unwrap();
            assert_eq!(config.logs_writes(), logs, "{name}");
            assert_eq!(config.changed(&[("save", "")]).unwrap().logs_writes(), logs, "{name}");
        }
    }

    #[test]
    fn a_setting_has_the_same_name_in_every_source() {
        let mut config = Config::default();
        config
            .apply_toml(
                "[server]\nport = 7000\nprotected_mode = false\n[storage]\ndata_dir = \"x\"\nengine = \"memory\"",
                "f",
            )
            .unwrap();
        assert_eq!((config.port, config.protected_mode, config.engine), (7000, false, EngineKind::Memory));
        assert_eq!(config.data_dir, PathBuf::from("x"));
        config.set("maxclients", "5").unwrap();
        assert_eq!(config.changed(&[("maxclients", "6"), ("timeout", "1")]).unwrap().maxclients, 6);
    }

    #[test]
    fn errors_name_the_bad_key_or_value_and_the_remedy() {
        let refusal = |text: &str| Config::default().apply_toml(text, "aikv.toml").unwrap_err();
        assert!(refusal("[server]\nprot = 1").contains("unknown key \"prot\" in [server]; did you mean \"port\"?"));
        assert!(refusal("[serve]\nport = 1").contains("unknown section [serve]"));
        assert!(refusal("port = 1").contains("outside a section"));
        assert!(refusal("[server]\nport = 70000").contains("port: argument must be between 0 and 65535 inclusive"));
        assert!(refusal("[server\n").contains("aikv.toml"));
        assert!(refusal("[storage]\nengine = \"rocks\"").contains("aidb, memory"));
        assert!(Config::default().set("prot", "1").unwrap_err().contains("did you mean \"port\""));
    }

    #[test]
    fn a_refused_change_changes_nothing() {
        let config = Config::default();
        let refusal = |changes: &[(&str, &str)]| config.changed(changes).unwrap_err();
        assert_eq!(refusal(&[("databases", "1")]).1.unwrap(), "can't set immutable config");
        assert_eq!(refusal(&[("timeout", "1"), ("TIMEOUT", "2")]).1.unwrap(), "duplicate parameter");
        assert_eq!(refusal(&[("nonsense", "1")]), ("nonsense".to_owned(), None));
        assert!(config.changed(&[("dir", "data"), ("port", "6379"), ("bind", "127.0.0.1")]).is_ok());
        let evicting = [("maxmemory-policy", "allkeys-lru"), ("maxmemory", "100mb")];
        assert!(refusal(&evicting).1.unwrap().contains("choose --engine memory"));
        assert!(config.changed(&evicting[..1]).is_ok(), "without a limit it means nothing");
        assert!(refusal(&[("gopher-enabled", "yes")]).1.unwrap().contains("not supported"));
    }

    #[test]
    fn maxdisk_needs_a_usable_size_and_a_standalone_server() {
        let mut config = Config::default();
        let cache = [("maxmemory-policy", "allkeys-lru"), ("maxmemory", "100mb"), ("maxdisk", "1gb")];
        let limited = config.changed(&cache).unwrap();
        assert_eq!(limited.disk_backlog_bytes(), 32 << 20);
        assert_eq!(limited.get(setting::REPL_BACKLOG_DISK_SIZE.parameter), "33554432");
        assert!(!limited.differs(&config, setting::REPL_BACKLOG_DISK_SIZE.parameter));
        assert!(config.changed(&[("maxdisk", "100")]).unwrap_err().1.unwrap().contains("at least 8mb"));

        config.set("cluster-enabled", "yes").unwrap();
        assert!(config.changed(&cache).unwrap_err().1.unwrap().contains("not supported in cluster mode"));
    }

    #[test]
    fn the_password_is_not_shown() {
        let config = Config { requirepass: Secret::new("hunter2"), ..Config::default() };
        assert!(!format!("{config:?}").contains("hunter2"));
        assert!(config.requirepass.matches(b"hunter2"));
        for wrong in [&b""[..], b"hunter", b"hunter22", b"hunter2hunter2", b"Hunter2"] {
            assert!(!config.requirepass.matches(wrong));
        }
    }

    #[test]
    fn every_default_is_accepted_and_reported() {
        let config = Config::default();
        for parameter in super::parameters::PARAMETERS {
            let shown = config.get(parameter);
            Config::default().set(parameter.name, &shown).unwrap_or_else(|why| panic!("{}: {why}", parameter.name));
        }
    }
}

//! The settings of `aikv`: one table for the TOML file, the command line and `CONFIG GET` / `CONFIG SET`.
//!
//! A setting has one name everywhere: `--maxclients 100` on the command line, `maxclients = 100` in section `[server]` of the TOML file or
//! `maxclients 100` in a `redis.conf`, and `CONFIG SET maxclients 100`. TOML may use `_` for `-`. All of these call [`Config::set`], so the
//! same code checks a value and gives the same error. [`PARAMETERS`](parameters::PARAMETERS) lists every name with its section, its
//! kind and its purpose; `--help` prints it.
//!
//! **Invariants:** a refused change has no effect, because callers change a copy and then swap it. The password appears in no `Debug`
//! output, log line or error.
//!
//! There are three kinds of settings:
//! - Those with an effect are read at start or can change at run time. Some of them are read by name.
//! - *Kept* ones have no effect in AiDb. They are stored and reported, because clients and test suites set them.
//! - *Fixed* ones belong to features that AiDb lacks, and accept only their default.

pub(crate) mod file;
pub(crate) mod output_limits;
pub mod parameters;
mod unmet;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::command::eviction::{By, Frequency, MaxMemory, Policy};
use crate::server::auth::UserSet;
use crate::server::clients::notify;
use crate::server::cluster::node_list::Members;
use crate::server::replication::parse_master;
use file::Origin;
use output_limits::OutputLimits;
use parameters::{Effect, Parameter, SettingKind, bytes_of, unknown};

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
            // Repeat the own password, so that its length does not end the comparison.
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

/// Bounds of settings for which Redis accepts further numbers. The server uses the nearest number within the bounds, and logs that.
const SERVED: &[(&str, i64, i64)] = &[
    ("client-query-buffer-limit", 1 << 20, 1 << 30),
    ("databases", 1, 1 << 16),
    ("hz", 1, 500),
    ("proto-max-bulk-len", 1 << 20, 512 << 20),
];

const NO_MASTER: &str = "expected are the host and the port of a master: \"10.0.0.1 6379\"";

/// Returns the canonical form of `replicaof`: host and port, or nothing.
fn master_text(value: &str) -> Result<String, &'static str> {
    if value.is_empty() || value.eq_ignore_ascii_case("no one") {
        return Ok(String::new());
    }
    parse_master(value).map(|(host, port)| format!("{host} {port}")).ok_or(NO_MASTER)
}

/// Settings by name. Their values may be secrets too.
#[derive(Clone, Default)]
struct Kept(BTreeMap<&'static str, String>);

impl fmt::Debug for Kept {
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

/// The place of the data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EngineKind {
    /// On disk, in the LSM engine.
    #[default]
    Aidb,
    /// In memory only: lost when the process ends.
    Memory,
}

/// A save point: data in memory is saved once this many keys have changed and the last file is this old.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavePoint {
    /// The age of the file in seconds, at least 1.
    pub seconds: u64,
    /// The number of key changes since that file.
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
    Always,
    /// Once a second. A power loss may lose the writes of the last second.
    #[default]
    EverySecond,
    /// When the operating system decides.
    No,
}

/// If a process may use less memory than this, the engine's caches are reduced, whatever their settings.
const LITTLE_BYTES: u64 = 1 << 30;
/// The memory that one command may take for elements under any limit.
const COLLECTED_BYTES_MIN: u64 = 32 << 20;
/// The least size of a memtable; a smaller one would hold hardly any entries.
const MEMTABLE_BYTES_MIN: usize = 64 << 10;

/// Every setting, with its value.
#[derive(Clone, Debug)]
pub struct Config {
    /// Addresses to listen on. A leading `-` marks an optional one.
    pub bind: Vec<String>,
    /// TCP port; 0 lets the system choose.
    pub port: u16,
    /// Whether clients from other machines are refused while no password is set.
    pub protected_mode: bool,
    /// The most clients at a time.
    pub maxclients: usize,
    /// Password of the user `default`.
    pub requirepass: Secret,
    /// Seconds after which an idle client is disconnected; 0 disables the timeout.
    pub timeout_seconds: u64,
    /// Seconds between keep-alive probes; 0 disables them.
    pub tcp_keepalive_seconds: u64,
    /// Connections that wait in the system's queue to be accepted.
    pub tcp_backlog: u32,
    /// Threads that execute commands; 0 creates one for each core.
    pub threads: usize,
    /// The place of the data.
    pub engine: EngineKind,
    /// Directory of the data.
    pub data_dir: PathBuf,
    /// Name of the RDB file in that directory.
    pub dbfilename: String,
    /// When data in memory is saved to that file.
    pub save_points: Vec<SavePoint>,
    /// Number of databases that `SELECT` reaches.
    pub databases: usize,
    /// When a write is synced.
    pub appendfsync: AppendFsync,
    /// The longest argument in bytes.
    pub proto_max_bulk_len: i64,
    /// The most bytes of unexecuted input from one client.
    pub query_buffer_bytes_max: u64,
    /// The clients that may use `DEBUG`.
    pub debug_command: DebugCommand,
    /// Event classes of keyspace notifications, as bits of [`notify`](crate::server::clients::notify).
    pub(super) notify: u32,
    /// Execution time from which a command is logged as slow, in microseconds. 0 logs all commands, and a negative value none.
    pub slowlog_slower_than: i64,
    /// The number of slow commands to keep.
    pub slowlog_entries_max: usize,
    /// Verbosity of the log: `debug`, `verbose`, `notice` or `warning`.
    pub loglevel: String,
    /// The size of an engine's memtable in bytes.
    pub memtable_bytes: usize,
    /// The size of the engine's block cache in bytes.
    pub block_cache_bytes: usize,
    /// The file with the encryption keys; an empty path disables encryption.
    pub key_file: PathBuf,
    /// Settings that are read by name, and those without effect.
    kept: Kept,
    /// Numbers used instead of given ones that are out of bounds, by setting.
    replaced: BTreeMap<&'static str, i64>,
    /// Renamed commands, each with its new name. An empty name disables the command.
    pub(super) renamed: Vec<(String, String)>,
    /// Users that the settings define. Once the server runs, [`Users`](crate::server::auth::Users) has them.
    pub(super) users: UserSet,
    /// Those of them that stand in included files.
    pub(super) included_users: UserSet,
    /// The file that the settings were read from, if there is one.
    pub(super) origin: Option<Origin>,
    /// Ends the wait of a server that starts with these settings, and joins a cluster.
    pub(super) stop_joining: Arc<Notify>,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            bind: vec!["127.0.0.1".to_owned()],
            port: 6379,
            protected_mode: true,
            maxclients: 10_000,
            requirepass: Secret::default(),
            timeout_seconds: 0,
            tcp_keepalive_seconds: 300,
            tcp_backlog: 511,
            threads: 0,
            engine: EngineKind::Aidb,
            data_dir: PathBuf::from("data"),
            dbfilename: "dump.rdb".to_owned(),
            save_points: Vec::new(),
            databases: 16,
            appendfsync: AppendFsync::EverySecond,
            proto_max_bulk_len: 512 << 20,
            query_buffer_bytes_max: 1 << 30,
            debug_command: DebugCommand::No,
            notify: 0,
            slowlog_slower_than: 10_000,
            slowlog_entries_max: 128,
            loglevel: "notice".to_owned(),
            memtable_bytes: 64 << 20,
            block_cache_bytes: 256 << 20,
            key_file: PathBuf::new(),
            kept: Kept::default(),
            replaced: BTreeMap::new(),
            renamed: Vec::new(),
            users: UserSet::new(),
            included_users: UserSet::new(),
            origin: None,
            stop_joining: Arc::default(),
        }
    }
}

impl Config {
    /// Returns the defaults of Redis: data in memory that is saved to the working directory, and clients from all addresses, as far as
    /// protected mode permits.
    pub(super) fn like_redis() -> Config {
        let save_points = SavePoint::parse_all("3600 1 300 100 60 10000").expect("pairs of numbers");
        let bind = vec!["*".to_owned(), "-::*".to_owned()];
        Config { bind, engine: EngineKind::Memory, data_dir: PathBuf::from("."), save_points, ..Config::default() }
    }

    /// Sets parameter `name` to `value`, for every source of settings.
    ///
    /// # Errors
    /// There is no such parameter, or the value is refused. The message lists the accepted values.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let parameter = Parameter::find(name).ok_or_else(|| unknown(name))?;
        let given = parameter.check(value)?;
        check_text(parameter.name, value)?;
        let number = served(parameter.name, given);
        let number_usize = || usize::try_from(number).expect("the table bounds it");
        match parameter.name {
            "bind" => self.bind = value.split_whitespace().map(str::to_owned).collect(),
            "port" => self.port = u16::try_from(number).expect("the table bounds it"),
            "protected-mode" => self.protected_mode = is_yes(value),
            "maxclients" => self.maxclients = number_usize(),
            "requirepass" => self.requirepass = Secret::new(value),
            "timeout" => self.timeout_seconds = number.unsigned_abs(),
            "tcp-keepalive" => self.tcp_keepalive_seconds = number.unsigned_abs(),
            "tcp-backlog" => self.tcp_backlog = u32::try_from(number).expect("the table bounds it"),
            "threads" => self.threads = number_usize(),
            "engine" => self.engine = if is(value, "memory") { EngineKind::Memory } else { EngineKind::Aidb },
            "dir" => self.data_dir = PathBuf::from(value),
            "dbfilename" if value.is_empty() || value.contains('/') => {
                return Err("dbfilename can't be a path, just a filename".to_owned());
            }
            "dbfilename" => self.dbfilename = value.to_owned(),
            "save" => self.save_points = SavePoint::parse_all(value).ok_or("Invalid save parameters")?,
            "databases" => self.databases = number_usize(),
            "appendfsync" => {
                self.appendfsync = match value.to_ascii_lowercase().as_str() {
                    "always" => AppendFsync::Always,
                    "no" => AppendFsync::No,
                    _ => AppendFsync::EverySecond,
                }
            }
            "proto-max-bulk-len" => self.proto_max_bulk_len = number,
            "client-query-buffer-limit" => self.query_buffer_bytes_max = number.unsigned_abs(),
            "enable-debug-command" => {
                self.debug_command = match value.to_ascii_lowercase().as_str() {
                    "yes" => DebugCommand::Yes,
                    "local" => DebugCommand::Local,
                    _ => DebugCommand::No,
                }
            }
            "notify-keyspace-events" => {
                let unknown = || format!("Invalid event class character. Use '{}'.", notify::LETTERS_KNOWN);
                self.notify = notify::parse(value).ok_or_else(unknown)?;
            }
            "slowlog-log-slower-than" => self.slowlog_slower_than = number,
            "slowlog-max-len" => self.slowlog_entries_max = number_usize(),
            "loglevel" => self.loglevel = value.to_ascii_lowercase(),
            "memtable-bytes" => self.memtable_bytes = number_usize(),
            "block-cache-bytes" => self.block_cache_bytes = number_usize(),
            "key-file" => self.key_file = PathBuf::from(value),
            "replicaof" => _ = self.kept.0.insert(parameter.name, master_text(value)?),
            "maxmemory-clients" => {
                self.kept.0.insert(parameter.name, bytes_or_part(value)?);
            }
            "client-output-buffer-limit" => {
                let merged = self.output_limits().and(value);
                let merged =
                    merged.ok_or("expected are groups of: normal, replica or pubsub, two sizes, and seconds")?;
                self.kept.0.insert(parameter.name, merged.to_string());
            }
            name => {
                let value = if parameter.is_numeric() { number.to_string() } else { value.to_owned() };
                self.kept.0.insert(name, value);
            }
        }
        self.note_replaced(parameter.name, given, number);
        Ok(())
    }

    fn note_replaced(&mut self, name: &'static str, given: i64, number: i64) {
        self.replaced.remove(name);
        if number != given {
            self.replaced.insert(name, number);
        }
    }

    /// Returns the value of `parameter` as `CONFIG GET` shows it.
    pub fn get(&self, parameter: &Parameter) -> String {
        match parameter.name {
            "bind" => self.bind.join(" "),
            "port" => self.port.to_string(),
            "protected-mode" => yes_no(self.protected_mode),
            "maxclients" => self.maxclients.to_string(),
            "requirepass" => self.requirepass.reveal().to_owned(),
            "timeout" => self.timeout_seconds.to_string(),
            "tcp-keepalive" => self.tcp_keepalive_seconds.to_string(),
            "tcp-backlog" => self.tcp_backlog.to_string(),
            "threads" => self.threads.to_string(),
            "engine" => self.engine_name().to_owned(),
            "dir" => self.data_dir.display().to_string(),
            "dbfilename" => self.dbfilename.clone(),
            "save" => SavePoint::join(&self.save_points),
            "databases" => self.databases.to_string(),
            "appendfsync" => match self.appendfsync {
                AppendFsync::Always => "always".to_owned(),
                AppendFsync::EverySecond => "everysec".to_owned(),
                AppendFsync::No => "no".to_owned(),
            },
            "cluster-enabled" => yes_no(self.is_in_cluster()),
            "appendonly" => self.kept.0.get("appendonly").cloned().unwrap_or(yes_no(self.engine == EngineKind::Aidb)),
            "proto-max-bulk-len" => self.proto_max_bulk_len.to_string(),
            "client-query-buffer-limit" => self.query_buffer_bytes_max.to_string(),
            "enable-debug-command" => match self.debug_command {
                DebugCommand::No => "no".to_owned(),
                DebugCommand::Local => "local".to_owned(),
                DebugCommand::Yes => "yes".to_owned(),
            },
            "notify-keyspace-events" => notify::format(self.notify),
            "slowlog-log-slower-than" => self.slowlog_slower_than.to_string(),
            "slowlog-max-len" => self.slowlog_entries_max.to_string(),
            "loglevel" => self.loglevel.clone(),
            "memtable-bytes" => self.memtable_bytes.to_string(),
            "block-cache-bytes" => self.block_cache_bytes.to_string(),
            "key-file" => self.key_file.display().to_string(),
            name => self.kept.0.get(name).cloned().unwrap_or(parameter.default.to_owned()),
        }
    }

    /// Returns the value of a setting by name.
    pub(super) fn text(&self, name: &str) -> String {
        Parameter::find(name).map(|parameter| self.get(parameter)).unwrap_or_default()
    }

    /// Returns the value of a setting that was given, and `None` if it has its default.
    pub(super) fn given(&self, name: &str) -> Option<&str> {
        self.kept.0.get(name).map(String::as_str)
    }

    /// Returns the value of an integer setting by name.
    pub(super) fn number(&self, name: &str) -> u64 {
        self.text(name).parse().unwrap_or_default()
    }

    /// Returns the limits for unsent output.
    pub(super) fn output_limits(&self) -> OutputLimits {
        OutputLimits::parse(&self.text("client-output-buffer-limit")).unwrap_or_default()
    }

    /// Lists the given settings that have no effect.
    pub(super) fn without_effect(&self) -> impl Iterator<Item = &'static str> {
        let is_kept = |name: &str| Parameter::find(name).is_some_and(|parameter| parameter.effect == Effect::Kept);
        self.kept.0.keys().copied().filter(move |name| is_kept(name))
    }

    /// Returns log messages about settings that have another effect than in Redis.
    pub(super) fn remarks(&self) -> Vec<String> {
        let replaced = self.replaced.iter().map(|(name, number)| {
            format!("{name}: {number} is used, the nearest to what is set that this server can do")
        });
        let empty = self.origin.as_ref().filter(|origin| origin.was_empty);
        let empty = empty.map(|origin| format!("{}: there are no settings in it", origin.path.display()));
        let silent = Some(notify::silent(self.notify)).filter(|letters| !letters.is_empty());
        let silent = silent.map(|letters| format!("notify-keyspace-events: the classes {letters} have no events here"));
        replaced.chain(empty).chain(silent).collect()
    }

    /// Returns the limit for the buffers of all clients together, in bytes; 0 disables it.
    pub(super) fn client_bytes_max(&self) -> u64 {
        let limit = self.text("maxmemory-clients");
        match limit.strip_suffix('%') {
            Some(part) => self.number("maxmemory") / 100 * part.parse::<u64>().unwrap_or_default(),
            None => limit.parse().unwrap_or_default(),
        }
    }

    /// Returns the users that do not stand in included files.
    pub(super) fn own_users(&self) -> UserSet {
        let mut users = self.users.clone();
        users.retain(|name, _| !self.included_users.contains_key(name));
        users
    }

    /// Returns whether a replica is to delete its data before a full copy. Valkey and Redis have a word each for that.
    pub(super) fn flushes_before_load(&self) -> bool {
        ["flush-before-load", "flushdb"].iter().any(|word| is(&self.text("repl-diskless-load"), word))
    }

    /// Returns true if new users have all channels (`acl-pubsub-default`).
    pub(super) fn gives_all_channels(&self) -> bool {
        is(&self.text("acl-pubsub-default"), "allchannels")
    }

    /// Returns true if `enable-protected-configs` forbids a client to change a setting, which names a file or directory.
    pub(super) fn protects(&self, name: &str, is_local: bool) -> bool {
        let leads_to_files = || Parameter::find(name).is_some_and(|found| ["dir", "dbfilename"].contains(&found.name));
        match self.kept.0.get("enable-protected-configs") {
            None => false,
            Some(allowed) if is_yes(allowed) || is(allowed, "local") && is_local => false,
            Some(_) => leads_to_files(),
        }
    }

    /// Returns the memory limit for the data, and the eviction policy.
    pub(super) fn max_memory(&self) -> MaxMemory {
        MaxMemory {
            bytes: self.number("maxmemory"),
            policy: Policy::find(&self.text("maxmemory-policy")).unwrap_or_default(),
            samples: self.number("maxmemory-samples") as usize,
            frequency: Frequency {
                log_factor: self.number("lfu-log-factor") as u32,
                decay_minutes: self.number("lfu-decay-time") as u32,
            },
        }
    }

    /// Returns the size limits of a memtable and of the block cache. Under `maxmemory` the cache takes at most half of the limit. Three
    /// memtables take the other half: the active one and two that are being flushed. If the process is `allowed` little memory, the same
    /// applies to three quarters of it, which leaves the rest to the other parts of the program.
    pub(super) fn engine_bytes(&self, allowed: Option<u64>) -> (usize, usize) {
        let little = allowed.filter(|allowed| *allowed < LITTLE_BYTES).map(|allowed| allowed / 4 * 3);
        let bounds = [Some(self.max_memory().bytes).filter(|bytes| *bytes > 0), little];
        let max =
            bounds.into_iter().flatten().min().map_or(usize::MAX, |bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        (self.memtable_bytes.min((max / 6).max(MEMTABLE_BYTES_MIN)), self.block_cache_bytes.min(max / 2))
    }

    /// Returns the most memory for the elements of one command: `maxmemory`, or half of what the process is `allowed`. Data in memory has no
    /// such limit, since no value is larger than the memory.
    pub(super) fn collected_bytes_max(&self, allowed: Option<u64>) -> u64 {
        let bounds = [Some(self.max_memory().bytes).filter(|bytes| *bytes > 0), allowed.map(|allowed| allowed / 2)];
        let bound = bounds.into_iter().flatten().min().filter(|_| self.engine == EngineKind::Aidb);
        bound.map_or(0, |bytes| bytes.max(COLLECTED_BYTES_MIN))
    }

    /// Returns how long clients wait for keys that a script has locked.
    pub fn busy_threshold(&self) -> Duration {
        Duration::from_millis(self.number("busy-reply-threshold"))
    }

    /// Returns the path of the RDB file.
    pub fn dump_path(&self) -> PathBuf {
        self.data_dir.join(&self.dbfilename)
    }

    /// Returns true if writes are also logged on disk, by the engine or in an append-only file.
    pub(super) fn logs_writes(&self) -> bool {
        let is_on = || self.kept.0.get("appendonly").is_some_and(|value| is_yes(value));
        self.engine == EngineKind::Aidb || is_on()
    }

    /// Returns whether this server is a node of a cluster, or waits to become one.
    pub(super) fn is_in_cluster(&self) -> bool {
        let is_enabled = self.given("cluster-enabled").is_some_and(is_yes);
        is_enabled || !self.text("cluster-nodes").is_empty() || !self.text("cluster-join").is_empty()
    }

    /// Returns the name of the storage engine.
    pub fn engine_name(&self) -> &'static str {
        match self.engine {
            EngineKind::Aidb => "aidb",
            EngineKind::Memory => "memory",
        }
    }

    /// Checks settings that depend on each other.
    ///
    /// # Errors
    /// Two settings contradict each other.
    pub fn validate(&self) -> Result<(), String> {
        if self.bind.is_empty() {
            return Err("bind: no address given; for example --bind 127.0.0.1".to_owned());
        }
        let in_cluster = Members::are_in(self)?;
        if self.text("cluster-nodes").is_empty() && !self.text("cluster-load").is_empty() {
            return Err("cluster-load: a cluster begins with that data; --cluster-nodes lists its nodes".to_owned());
        }
        if in_cluster && self.engine == EngineKind::Memory {
            return Err(
                "a cluster has its data on disk: leave out --engine memory, or add --engine aidb to a redis.conf"
                    .to_owned(),
            );
        }
        if in_cluster && !self.text("replicaof").is_empty() {
            return Err(
                "replicaof: leave it out; the command REPLICAOF makes a running cluster follow a server".to_owned()
            );
        }
        if in_cluster && !self.text("bind-source-addr").is_empty() {
            return Err("bind-source-addr: the system chooses the address from which a node of a cluster connects; \
                        leave it out, and set the route there"
                .to_owned());
        }
        let MaxMemory { bytes, policy, .. } = self.max_memory();
        if self.engine == EngineKind::Aidb && bytes > 0 && policy.by != By::Nothing {
            return Err(
                "maxmemory-policy: data on disk needs no memory, so that no key has to go when that is used up; \
                        with a maxmemory only noeviction is accepted, or choose --engine memory"
                    .to_owned(),
            );
        }
        Ok(())
    }

    /// Applies several changes to the settings of a running server, or none. Returns the new settings.
    ///
    /// # Errors
    /// The first parameter that is unknown (`None`), immutable, repeated or refused, with the reason.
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
            // Redis can change it, so setting the current value must succeed.
            let is_unchanged = parameter.name == "dir" && value == self.get(parameter);
            if is_immutable && !is_unchanged {
                return refuse("can't set immutable config");
            }
            next.set(name, value).map_err(|why| (name.to_owned(), Some(why)))?;
            if ["port", "bind"].contains(&parameter.name)
                && next.get(parameter) != self.get(parameter)
                && self.is_in_cluster()
            {
                return refuse("a node of a cluster listens where cluster-nodes says");
            }
        }
        next.validate().map_err(|why| (changes[0].0.to_owned(), Some(why)))?;
        Ok(next)
    }
}

/// Checks the text of settings that stand for a number or an address.
fn check_text(name: &str, value: &str) -> Result<(), String> {
    match name {
        "unixsocketperm" if !u32::from_str_radix(value, 8).is_ok_and(|mode| mode <= 0o777) => {
            Err("Invalid octal permissions: for example 770".to_owned())
        }
        "bind-source-addr" if !value.is_empty() && value.parse::<IpAddr>().is_err() => {
            Err("argument must be an IP address of this machine".to_owned())
        }
        _ => Ok(()),
    }
}

/// Returns the nearest number to `given` that this server supports for a setting.
fn served(name: &str, given: i64) -> i64 {
    let bounds = SERVED.iter().find(|(served, ..)| *served == name);
    bounds.map_or(given, |(_, min, max)| given.clamp(*min, *max))
}

/// Checks a size in bytes or a percentage, and returns it in the form of `CONFIG GET`.
fn bytes_or_part(value: &str) -> Result<String, String> {
    let part = value.strip_suffix('%').filter(|part| part.parse().is_ok_and(|part: u8| part <= 100));
    let bytes = bytes_of(value).map(|bytes| bytes.to_string());
    let limit = bytes.or(part.map(|_| value.to_owned()));
    limit.ok_or_else(|| "argument must be a memory or percent value, such as 100mb or 5%".to_owned())
}

fn is(value: &str, word: &str) -> bool {
    value.eq_ignore_ascii_case(word)
}

fn is_yes(value: &str) -> bool {
    is(value, "yes")
}

fn yes_no(value: bool) -> String {
    (if value { "yes" } else { "no" }).to_owned()
}

impl Parameter {
    /// Returns true when the value is a number (and is shown as one).
    fn is_numeric(&self) -> bool {
        matches!(self.kind, SettingKind::Number { .. } | SettingKind::Bytes { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn little_memory_bounds_the_engine() {
        let mut config = Config::default();
        let usual = config.engine_bytes(None);
        assert_eq!(config.engine_bytes(Some(2 << 30)), usual);
        assert_eq!(config.engine_bytes(Some(256 << 20)), (32 << 20, 96 << 20));
        config.set("maxmemory", "60mb").unwrap();
        assert_eq!(config.engine_bytes(Some(256 << 20)), (10 << 20, 30 << 20));
        assert_eq!(config.engine_bytes(None), (10 << 20, 30 << 20));
    }

    #[test]
    fn numbers_that_redis_takes_are_taken() {
        let mut config = Config::default();
        for (name, given, used) in [
            ("hz", "1000", "500"),
            ("hz", "0", "1"),
            ("proto-max-bulk-len", "1gb", "536870912"),
            ("client-query-buffer-limit", "2gb", "1073741824"),
            ("databases", "100000", "65536"),
        ] {
            config.set(name, given).unwrap();
            assert_eq!(config.text(name), used);
            assert!(config.remarks().iter().any(|remark| remark.starts_with(&format!("{name}: {used} is used"))));
        }
        config.set("hz", "100").unwrap();
        assert!(!config.remarks().iter().any(|remark| remark.starts_with("hz")));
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
    fn buffers_of_clients_are_bounded_by_bytes_or_by_a_part() {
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
    fn names_of_files_are_protected_where_that_is_set() {
        let mut config = Config::default();
        assert!(!config.protects("dbfilename", false), "unless it is set");
        for (allowed, here, elsewhere) in [("no", true, true), ("local", false, true), ("yes", false, false)] {
            config.set("enable-protected-configs", allowed).unwrap();
            assert_eq!((config.protects("dbfilename", true), config.protects("dbfilename", false)), (here, elsewhere));
            assert!(!config.protects("timeout", false));
        }
    }

    #[test]
    fn one_name_by_three_roads() {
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
    fn a_wrong_key_or_value_is_named_with_the_way_out() {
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

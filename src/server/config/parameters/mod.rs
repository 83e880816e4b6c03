//! The table of settings: names, sections, accepted values, defaults of settings without effect, and a line of help for each.
//!
//! [`PARAMETERS`] is ordered for readers. Lookups are rare: they happen at start and in `CONFIG`. This file has the settings with an
//! effect, and `kept` has the others. The error texts are those of Redis 7.0.

mod compat;
mod nearest;
mod tls;

pub(crate) use compat::OLD_NAMES;
pub(crate) use nearest::{nearest, unknown};

use crate::command::limits::Limit;

/// Names of the first release.
#[doc(hidden)]
pub use self::SettingKind as Kind;

/// The kind of values that a parameter accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingKind {
    /// `yes` or `no`.
    Flag,
    /// An integer within bounds.
    Number {
        /// Smallest.
        min: i64,
        /// Largest.
        max: i64,
    },
    /// A number of bytes, with an optional unit such as `mb`.
    Bytes {
        /// Smallest.
        min: i64,
        /// Largest.
        max: i64,
    },
    /// One word of a list.
    Word(&'static [&'static str]),
    /// Any text.
    Text,
}

/// When a parameter takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Read at start; `CONFIG SET` refuses.
    AtStart,
    /// Changeable while running.
    Live,
    /// Stored and reported, without effect.
    Kept,
    /// Without effect, and only the default is accepted.
    Fixed,
}

/// One setting.
#[derive(Clone, Copy, Debug)]
pub struct Parameter {
    /// Its name on the command line and in `CONFIG`.
    pub name: &'static str,
    /// Its section in the TOML file.
    pub section: &'static str,
    /// The accepted values.
    pub kind: SettingKind,
    /// When it takes effect.
    pub effect: Effect,
    /// The value shown until another is set. It is empty if `Config` holds the default in a field.
    pub default: &'static str,
    /// One line for `--help`.
    pub help: &'static str,
}

impl Parameter {
    /// Finds a parameter by its name or an older name, in upper or lower case.
    pub fn find(name: &str) -> Option<&'static Parameter> {
        let in_use = OLD_NAMES.iter().find(|(old, _)| old.eq_ignore_ascii_case(name));
        let name = in_use.map_or(name, |(_, name)| name);
        PARAMETERS.iter().find(|parameter| parameter.name.eq_ignore_ascii_case(name))
    }

    /// Returns the name used in the TOML file.
    pub fn toml_key(&self) -> &'static str {
        if self.name == "dir" { "data_dir" } else { self.name }
    }

    /// Returns whether the value is a password.
    pub(crate) fn is_secret(&self) -> bool {
        self.name.ends_with("pass") || self.name == "masterauth"
    }

    /// Checks a value. Returns it as a number if the parameter is numeric.
    pub(super) fn check(&self, value: &str) -> Result<i64, String> {
        if self.effect == Effect::Fixed && !value.eq_ignore_ascii_case(self.default) {
            let why = compat::refusal(self.name);
            return Err(format!("not supported: {why}; only \"{}\" is accepted", self.default));
        }
        match self.kind {
            SettingKind::Text => Ok(0),
            SettingKind::Flag if ["yes", "no"].iter().any(|word| value.eq_ignore_ascii_case(word)) => Ok(0),
            SettingKind::Flag => Err("argument must be 'yes' or 'no'".to_owned()),
            SettingKind::Word(words) if words.iter().any(|word| value.eq_ignore_ascii_case(word)) => Ok(0),
            SettingKind::Word(words) => Err(format!("argument(s) must be one of the following: {}", words.join(", "))),
            SettingKind::Number { min, max } => {
                let number = value.parse().map_err(|_| "argument couldn't be parsed into an integer".to_owned())?;
                within(number, min, max)
            }
            SettingKind::Bytes { min, max } => {
                let number = bytes_of(value).ok_or("argument must be a memory value")?;
                within(number, min, max)
            }
        }
    }
}

fn within(number: i64, min: i64, max: i64) -> Result<i64, String> {
    if (min..=max).contains(&number) {
        Ok(number)
    } else {
        Err(format!("argument must be between {min} and {max} inclusive"))
    }
}

/// Parses a size such as `512mb`. `k m g` are powers of 1000, and `kb mb gb` are powers of 1024.
pub(super) fn bytes_of(text: &str) -> Option<i64> {
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let unit = match text[digits..].to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return None,
    };
    text[..digits].parse::<i64>().ok()?.checked_mul(unit)
}

const ANY: i64 = i64::MAX;

const fn number(min: i64, max: i64) -> SettingKind {
    SettingKind::Number { min, max }
}

const fn bytes(min: i64, max: i64) -> SettingKind {
    SettingKind::Bytes { min, max }
}

const fn server(name: &'static str, kind: SettingKind, effect: Effect, help: &'static str) -> Parameter {
    Parameter { name, section: "server", kind, effect, default: "", help }
}

const fn storage(name: &'static str, kind: SettingKind, effect: Effect, help: &'static str) -> Parameter {
    Parameter { name, section: "storage", kind, effect, default: "", help }
}

const fn cluster(
    name: &'static str,
    kind: SettingKind,
    effect: Effect,
    default: &'static str,
    help: &'static str,
) -> Parameter {
    Parameter { name, section: "cluster", kind, effect, default, help }
}

const fn compat(
    name: &'static str,
    kind: SettingKind,
    effect: Effect,
    default: &'static str,
    help: &'static str,
) -> Parameter {
    Parameter { name, section: "compat", kind, effect, default, help }
}

const fn kept(name: &'static str, kind: SettingKind, default: &'static str) -> Parameter {
    Parameter { name, section: "compat", kind, effect: Effect::Kept, default, help: "" }
}

const fn fixed(name: &'static str, kind: SettingKind, default: &'static str) -> Parameter {
    Parameter { name, section: "compat", kind, effect: Effect::Fixed, default, help: "" }
}

/// All settings.
pub const PARAMETERS: &[Parameter] =
    &joined::<{ OWN.len() + tls::TLS.len() + compat::KEPT.len() }>(&[OWN, tls::TLS, compat::KEPT]);

const fn joined<const LEN: usize>(parts: &[&[Parameter]]) -> [Parameter; LEN] {
    let mut all = [parts[0][0]; LEN];
    let (mut part, mut first, mut at) = (0, 0, 0);
    while at < LEN {
        if at - first == parts[part].len() {
            first = at;
            part += 1;
        }
        all[at] = parts[part][at - first];
        at += 1;
    }
    all
}

const fn limit(name: &'static str, default: &'static str, help: &'static str) -> Parameter {
    // Redis accepts units for some of them.
    compat(name, bytes(0, ANY), Effect::Live, default, help)
}

/// Settings that limit the small values in the sense of `OBJECT ENCODING`.
pub(crate) const LIMITS: &[(&str, Limit)] = &[
    ("hash-max-listpack-entries", Limit::HashFields),
    ("hash-max-listpack-value", Limit::HashBytes),
    ("set-max-intset-entries", Limit::SetIntegers),
    ("set-max-listpack-entries", Limit::SetMembers),
    ("set-max-listpack-value", Limit::SetBytes),
    ("zset-max-listpack-entries", Limit::ZsetMembers),
    ("zset-max-listpack-value", Limit::ZsetBytes),
    ("stream-node-max-entries", Limit::StreamNode),
];

/// The settings with an effect.
const OWN: &[Parameter] = &[
    server("port", number(0, 65535), Effect::Live, "TCP port, 0 for any free one [6379]"),
    server(
        "bind",
        SettingKind::Text,
        Effect::Live,
        "addresses to listen on, - before one that may be missing [127.0.0.1]",
    ),
    server("protected-mode", SettingKind::Flag, Effect::Live, "refuse other machines while no password is set [yes]"),
    server("requirepass", SettingKind::Text, Effect::Live, "password that clients must give [none]"),
    server("maxclients", number(1, u32::MAX as i64), Effect::Live, "most clients at a time [10000]"),
    server(
        "timeout",
        number(0, i32::MAX as i64),
        Effect::Live,
        "seconds until an idle client is closed, 0 = never [0]",
    ),
    server(
        "tcp-keepalive",
        number(0, i32::MAX as i64),
        Effect::Live,
        "seconds between keep-alive probes, 0 = none [300]",
    ),
    server("tcp-backlog", number(0, i32::MAX as i64), Effect::AtStart, "connections waiting to be accepted [511]"),
    server("threads", number(0, 1024), Effect::AtStart, "threads executing commands, 0 = one a core [0]"),
    server("proto-max-bulk-len", bytes(1 << 20, ANY), Effect::Live, "longest argument, at most 512mb [512mb]"),
    server(
        "client-query-buffer-limit",
        bytes(1 << 20, ANY),
        Effect::Live,
        "most unexecuted input of a client, at most 1gb [1gb]",
    ),
    server(
        "loglevel",
        SettingKind::Word(&["debug", "verbose", "notice", "warning", "nothing"]),
        Effect::Live,
        "debug, verbose, notice or warning [notice]",
    ),
    compat(
        "aclfile",
        SettingKind::Text,
        Effect::AtStart,
        "",
        "file with the users, in dir unless it is a path, for ACL LOAD and ACL SAVE []",
    ),
    compat(
        "acl-pubsub-default",
        SettingKind::Word(&["allchannels", "resetchannels"]),
        Effect::Live,
        "resetchannels",
        "whether new users have all channels or none [resetchannels]",
    ),
    compat("acllog-max-len", number(0, ANY), Effect::Live, "128", "refused requests that ACL LOG keeps [128]"),
    compat("daemonize", SettingKind::Flag, Effect::AtStart, "no", "goes to the background once it serves [no]"),
    compat("logfile", SettingKind::Text, Effect::AtStart, "", "file that the log goes to, else the standard error []"),
    compat("pidfile", SettingKind::Text, Effect::AtStart, "", "file with the number of the process, while it runs []"),
    compat(
        "supervised",
        SettingKind::Word(&["no", "upstart", "systemd", "auto"]),
        Effect::AtStart,
        "no",
        "tells systemd when it serves and when it ends: systemd, auto (if there is one) or no [no]",
    ),
    compat(
        "unixsocket",
        SettingKind::Text,
        Effect::AtStart,
        "",
        "path of a socket to listen on as well; alone with port 0 []",
    ),
    compat(
        "unixsocketperm",
        SettingKind::Text,
        Effect::AtStart,
        "0",
        "its permissions, such as 770; 0 = as they come [0]",
    ),
    compat("unixsocketgroup", SettingKind::Text, Effect::AtStart, "", "its group, by name or number []"),
    cluster(
        "cluster-nodes",
        SettingKind::Text,
        Effect::AtStart,
        "",
        "1 or 3 to 7 nodes, the same list for each, as HOST:PORT,.. [none]",
    ),
    cluster(
        "cluster-load",
        SettingKind::Text,
        Effect::AtStart,
        "",
        "data of a single server with which a new cluster begins: its directory, or a file []",
    ),
    cluster(
        "cluster-join",
        SettingKind::Text,
        Effect::AtStart,
        "",
        "a node of an existing cluster, as HOST:PORT, that this server joins [none]",
    ),
    compat(
        "cluster-enabled",
        SettingKind::Flag,
        Effect::AtStart,
        "no",
        "without a list or a node to join: wait for `redis-cli --cluster create` or `add-node` [no]",
    ),
    cluster(
        "cluster-copies",
        number(3, 16),
        Effect::Live,
        "3",
        "nodes that keep each key; CONFIG SET changes it for all [as many as cluster-nodes lists, at least 3]",
    ),
    cluster(
        "cluster-replace-after",
        number(0, i32::MAX as i64),
        Effect::Live,
        "1800",
        "seconds until the copies of a silent node are made anew, 0 = never; CONFIG SET changes it for all [1800]",
    ),
    compat(
        "availability-zone",
        SettingKind::Text,
        Effect::Live,
        "",
        "nodes that may fail together have the same; the copies of a key go to different ones []",
    ),
    cluster(
        "cluster-keyspace-events",
        SettingKind::Word(&["own", "all"]),
        Effect::Live,
        "own",
        "own: clients of this node get the events of the slots that it leads; all: those of all nodes get them [own]",
    ),
    cluster(
        "cluster-ignore-users",
        SettingKind::Flag,
        Effect::AtStart,
        "no",
        "let in the users of this node's settings, not those of the cluster: the way back after a lost password [no]",
    ),
    cluster(
        "cluster-log-bytes",
        bytes(1 << 20, 1 << 40),
        Effect::AtStart,
        "1073741824",
        "log kept for nodes that were away; who misses more copies all data [1gb]",
    ),
    cluster(
        "cluster-secret-file",
        SettingKind::Text,
        Effect::AtStart,
        "",
        "secret that nodes on several machines share: the same file for each, see docs/cluster/deploying.md []",
    ),
    cluster(
        "cluster-groups",
        SettingKind::Word(&["1", "32"]),
        Effect::AtStart,
        "32",
        "32 for clients of Redis Cluster; 1 looks like a single server to any client [32]",
    ),
    cluster(
        "cluster-wait",
        number(0, 3600),
        Effect::Live,
        "5",
        "seconds that a connection waits for a leader, with cluster-groups 1 [5]",
    ),
    cluster(
        "cluster-sentinel-port",
        number(0, 65535),
        Effect::AtStart,
        "0",
        "port of the node itself and for clients of Sentinel, with cluster-groups 1, 0 = port + 20000 [0]",
    ),
    compat("cluster-port", number(0, 65535), Effect::AtStart, "0", "port for other nodes, 0 = as in cluster-nodes [0]"),
    compat(
        "cluster-announce-ip",
        SettingKind::Text,
        Effect::Live,
        "",
        "address that clients are told, if it is another one []",
    ),
    compat("cluster-announce-hostname", SettingKind::Text, Effect::Live, "", "name that clients are told []"),
    compat(
        "cluster-announce-port",
        number(0, 65535),
        Effect::Live,
        "0",
        "port that clients are told, 0 = as in cluster-nodes [0]",
    ),
    compat(
        "cluster-announce-tls-port",
        number(0, 65535),
        Effect::Live,
        "0",
        "the same for clients with TLS, 0 = tls-port [0]",
    ),
    compat(
        "cluster-announce-bus-port",
        number(0, 65535),
        Effect::Live,
        "0",
        "port for nodes that CLUSTER NODES tells [0]",
    ),
    compat(
        "cluster-preferred-endpoint-type",
        SettingKind::Word(&["ip", "hostname", "unknown-endpoint"]),
        Effect::Live,
        "ip",
        "what clients are sent to: ip, hostname or unknown-endpoint [as cluster-nodes is written]",
    ),
    storage("engine", SettingKind::Word(&["aidb", "memory"]), Effect::AtStart, "aidb (on disk) or memory [aidb]"),
    storage("dir", SettingKind::Text, Effect::AtStart, "directory of the data [./data]"),
    storage("databases", number(1, i32::MAX as i64), Effect::AtStart, "databases that SELECT reaches [16]"),
    storage(
        "appendfsync",
        SettingKind::Word(&["everysec", "always", "no"]),
        Effect::Live,
        "when a write is on the device: always (before the reply), everysec or no [everysec]",
    ),
    storage("memtable-bytes", bytes(64 << 10, 4 << 30), Effect::AtStart, "memory a memtable may take [64mb]"),
    storage("block-cache-bytes", bytes(0, 1 << 40), Effect::AtStart, "memory of the block cache [256mb]"),
    storage(
        "key-file",
        SettingKind::Text,
        Effect::AtStart,
        "encrypts data on disk: on each line a number from 1 and 64 hexadecimal digits; the last key is for new files []",
    ),
    Parameter {
        name: "appendonly",
        section: "storage",
        kind: SettingKind::Flag,
        effect: Effect::Live,
        default: "",
        help: "log writes of the memory engine in files of Redis [no]; the aidb engine always has a log of its own",
    },
    compat("appenddirname", SettingKind::Text, Effect::AtStart, "appendonlydir", "directory of these files, in dir"),
    compat("appendfilename", SettingKind::Text, Effect::AtStart, "appendonly.aof", "what their names begin with"),
    compat(
        "aof-load-truncated",
        SettingKind::Flag,
        Effect::Live,
        "yes",
        "whether a log whose last command does not end is loaded",
    ),
    compat(
        "aof-use-rdb-preamble",
        SettingKind::Flag,
        Effect::Live,
        "yes",
        "whether a log written anew begins with RDB or commands",
    ),
    compat(
        "auto-aof-rewrite-percentage",
        number(0, i32::MAX as i64),
        Effect::Live,
        "100",
        "growth in percent after which the log is written anew, 0 = never",
    ),
    compat(
        "aof-timestamp-enabled",
        SettingKind::Flag,
        Effect::Live,
        "no",
        "whether the log tells when commands were written: `#TS:` and seconds since 1970",
    ),
    compat(
        "no-appendfsync-on-rewrite",
        SettingKind::Flag,
        Effect::Live,
        "no",
        "whether everysec syncs wait while the log is written anew, and a power loss may take more [no]",
    ),
    compat("auto-aof-rewrite-min-size", bytes(0, ANY), Effect::Live, "67108864", "least bytes for that"),
    Parameter {
        name: "save",
        section: "storage",
        kind: SettingKind::Text,
        effect: Effect::Live,
        default: "",
        help: "saves data in memory: `3600 1 60 10000` after 3600 s if 1 key or element changed, 60 s if 10000 did []",
    },
    compat(
        "rdbcompression",
        SettingKind::Flag,
        Effect::Live,
        "yes",
        "whether snapshots have long strings compressed [yes]",
    ),
    compat("rdbchecksum", SettingKind::Flag, Effect::Live, "yes", "whether snapshots end with a checksum [yes]"),
    compat(
        "stop-writes-on-bgsave-error",
        SettingKind::Flag,
        Effect::Live,
        "yes",
        "whether writes are refused after a snapshot that failed, if there are save points",
    ),
    compat(
        "shutdown-on-sigterm",
        SettingKind::Text,
        Effect::Live,
        "default",
        "how SIGTERM ends: default, or some of save, nosave, now, force",
    ),
    compat("shutdown-on-sigint", SettingKind::Text, Effect::Live, "default", "the same for SIGINT"),
    Parameter {
        name: "maxmemory",
        section: "compat",
        kind: bytes(0, ANY),
        effect: Effect::Live,
        default: "0",
        help: "most memory for data in memory, as 100mb; on disk a bound for caches; 0 = no limit [0]",
    },
    Parameter {
        name: "maxmemory-policy",
        section: "compat",
        kind: SettingKind::Word(&[
            "volatile-lru",
            "volatile-lfu",
            "volatile-random",
            "volatile-ttl",
            "allkeys-lru",
            "allkeys-lfu",
            "allkeys-random",
            "noeviction",
        ]),
        effect: Effect::Live,
        default: "noeviction",
        help: "which keys of data in memory go when that is used up, or noeviction: writes are refused [noeviction]",
    },
    compat("maxmemory-samples", number(1, 64), Effect::Live, "5", "keys that are looked at for each that goes [5]"),
    compat(
        "lfu-log-factor",
        number(0, i32::MAX as i64),
        Effect::Live,
        "10",
        "the higher, the more uses it takes to count one more, under policies by frequency [10]",
    ),
    compat(
        "lfu-decay-time",
        number(0, i32::MAX as i64),
        Effect::Live,
        "1",
        "minutes without use that take one from that count, 0 = never [1]",
    ),
    Parameter {
        name: "notify-keyspace-events",
        section: "compat",
        kind: SettingKind::Text,
        effect: Effect::Live,
        default: "",
        help: "changes of keys that are published: letters of Redis, such as KEA for all, or none []",
    },
    compat(
        "slowlog-log-slower-than",
        number(-1, ANY),
        Effect::Live,
        "",
        "microseconds from which SLOWLOG has a command, -1 = none [10000]",
    ),
    compat(
        "latency-monitor-threshold",
        number(0, ANY),
        Effect::Live,
        "0",
        "milliseconds from which LATENCY notes what took long, 0 = never [0]",
    ),
    compat(
        "latency-tracking",
        SettingKind::Flag,
        Effect::Live,
        "yes",
        "whether LATENCY HISTOGRAM counts how long commands take [yes]",
    ),
    compat(
        "latency-tracking-info-percentiles",
        SettingKind::Text,
        Effect::Live,
        "50 99 99.9",
        "what INFO latencystats tells of that [50 99 99.9]",
    ),
    compat(
        "client-output-buffer-limit",
        SettingKind::Text,
        Effect::Live,
        "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60",
        "bytes that may wait for a client of class normal, replica or pubsub: `pubsub 32mb 8mb 60`",
    ),
    compat(
        "maxmemory-clients",
        SettingKind::Text,
        Effect::Live,
        "0",
        "memory for buffers of all clients, as 100mb or 5% of maxmemory; the largest are closed beyond it, 0 = no limit [0]",
    ),
    compat(
        "tracking-table-max-keys",
        number(0, ANY),
        Effect::Live,
        "1000000",
        "keys noted for CLIENT TRACKING, 0 = all [1000000]",
    ),
    compat("slowlog-max-len", number(0, ANY), Effect::Live, "", "commands that SLOWLOG keeps [128]"),
    Parameter {
        name: "busy-reply-threshold",
        section: "compat",
        kind: number(0, ANY),
        effect: Effect::Live,
        default: "5000",
        help: "milliseconds that clients wait for what a script has locked, then they are told BUSY [5000]",
    },
    limit("hash-max-listpack-entries", "512", "fields up to which OBJECT ENCODING calls a hash listpack [512]"),
    limit("hash-max-listpack-value", "64", "bytes that each of them has at most [64]"),
    limit("set-max-intset-entries", "512", "integers up to which OBJECT ENCODING calls a set of them intset [512]"),
    limit("set-max-listpack-entries", "128", "members up to which it calls another set listpack [128]"),
    limit("set-max-listpack-value", "64", "bytes that each of them has at most [64]"),
    limit("zset-max-listpack-entries", "128", "members up to which it calls a sorted set listpack [128]"),
    limit("zset-max-listpack-value", "64", "bytes that each of them has at most [64]"),
    limit(
        "stream-node-max-entries",
        "100",
        "entries that XADD and XTRIM remove together after ~, 0 for any number [100]",
    ),
    Parameter {
        name: "dbfilename",
        section: "compat",
        kind: SettingKind::Text,
        effect: Effect::Live,
        default: "",
        help: "the RDB file in the directory of the data, which is loaded at start if data is in memory [dump.rdb]",
    },
    compat(
        "replicaof",
        SettingKind::Text,
        Effect::AtStart,
        "",
        "master whose data is copied and followed: host and port []",
    ),
    compat("masterauth", SettingKind::Text, Effect::Live, "", "password for the master []"),
    compat("masteruser", SettingKind::Text, Effect::Live, "", "user for the master, if it is not default []"),
    compat(
        "repl-timeout",
        number(1, i32::MAX as i64),
        Effect::Live,
        "60",
        "seconds of silence after which the link to the master counts as broken [60]",
    ),
    compat(
        "repl-ping-replica-period",
        number(1, i32::MAX as i64),
        Effect::Live,
        "10",
        "seconds between signs of life for replicas [10]",
    ),
    compat(
        "repl-backlog-size",
        bytes(1, ANY),
        Effect::Live,
        "1048576",
        "changes kept for replicas that come back, in bytes [1mb]",
    ),
    compat(
        "repl-backlog-disk-size",
        bytes(0, ANY),
        Effect::Live,
        "1073741824",
        "the same on disk, at most a quarter of the free space; 0 = none [1gb]",
    ),
    compat(
        "repl-diskless-load",
        SettingKind::Word(&["disabled", "on-empty-db", "swapdb", "flush-before-load", "flushdb"]),
        Effect::Live,
        "disabled",
        "flush-before-load: a replica deletes its data before a full copy; otherwise it needs space for both [disabled]",
    ),
    compat(
        "repl-backlog-ttl",
        number(0, ANY),
        Effect::Live,
        "3600",
        "seconds for which they are kept after the last replica has left, 0 = for ever [3600]",
    ),
    compat(
        "min-replicas-to-write",
        number(0, i32::MAX as i64),
        Effect::Live,
        "0",
        "replicas that must follow closely, or writes are refused [0]",
    ),
    compat(
        "min-replicas-max-lag",
        number(0, i32::MAX as i64),
        Effect::Live,
        "10",
        "seconds since the last acknowledgement of a replica that follows closely [10]",
    ),
    compat(
        "shutdown-timeout",
        number(0, i32::MAX as i64),
        Effect::Live,
        "10",
        "seconds that a shutdown waits for replicas to get all data [10]",
    ),
    compat(
        "replica-serve-stale-data",
        SettingKind::Flag,
        Effect::Live,
        "yes",
        "whether a replica answers reads while the link to its master is down [yes]",
    ),
    compat(
        "replica-priority",
        number(0, i32::MAX as i64),
        Effect::Live,
        "100",
        "rank by which Sentinel chooses a new master, lowest first, 0 = never [100]",
    ),
    compat(
        "replica-announce-ip",
        SettingKind::Text,
        Effect::Live,
        "",
        "address that the master is told, for its clients []",
    ),
    compat(
        "replica-announce-port",
        number(0, 65535),
        Effect::Live,
        "0",
        "port that the master is told, 0 = port, or tls-port with tls-replication [0]",
    ),
    compat(
        "replica-announced",
        SettingKind::Flag,
        Effect::Live,
        "yes",
        "whether Sentinel tells clients of this replica [yes]",
    ),
    compat(
        "enable-protected-configs",
        SettingKind::Word(&["no", "yes", "local"]),
        Effect::AtStart,
        "no",
        "if set: who may change dbfilename by CONFIG SET: no (nobody), local (clients on this machine) or yes",
    ),
    compat(
        "socket-mark-id",
        number(0, u32::MAX as i64),
        Effect::AtStart,
        "0",
        "mark of the server's packets for the firewall of Linux, 0 = none [0]",
    ),
    compat(
        "bind-source-addr",
        SettingKind::Text,
        Effect::Live,
        "",
        "the address of this machine from which a replica connects to its master []",
    ),
    compat(
        "syslog-enabled",
        SettingKind::Flag,
        Effect::AtStart,
        "no",
        "whether the system's log gets the log as well [no]",
    ),
    compat("syslog-ident", SettingKind::Text, Effect::AtStart, "redis", "the name of the server there [redis]"),
    compat(
        "syslog-facility",
        SettingKind::Word(&["user", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7"]),
        Effect::AtStart,
        "local0",
        "the facility there: user, or local0 to local7 [local0]",
    ),
    Parameter {
        name: "enable-debug-command",
        section: "compat",
        kind: SettingKind::Word(&["no", "yes", "local"]),
        effect: Effect::AtStart,
        default: "",
        help: "who may use DEBUG, which is for tests: no (nobody), local (clients on this machine) or yes [no]",
    },
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::limits::Limits;

    #[test]
    fn a_small_collection_is_the_same_to_the_library_and_the_server() {
        let library = Limits::default();
        for (name, limit) in LIMITS {
            let default = Parameter::find(name).map(|parameter| parameter.default);
            assert_eq!(default, Some(&*library.get(*limit).to_string()), "{name}");
        }
    }
}

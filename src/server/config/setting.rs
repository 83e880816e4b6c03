//! The settings with an effect, each declared once: its type, section, name, accepted values, time of effect, default and help.
//!
//! `in field` names the field of [`Config`] that has the value. Read any setting with [`Config::value`].

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::event_classes::EventClasses;
use super::output_limits::OutputLimits;
use super::parameters::Effect::{AtStart, Live};
use super::parameters::SettingKind::{Flag, Text, Word};
use super::parameters::{ANY, MAX, Parameter, bytes, number};
use super::schedule::{Keep, Period, TimeOfDay};
use super::value::{
    BytesOrPart, ClientAuth, DefaultChannels, DisklessLoad, EndpointType, EventReach, FileMode, Groups, LogFormat,
    Master, Setting, SettingValue, Supervisor,
};
use super::{AppendFsync, Config, DebugCommand, EngineKind, SavePoint, Secret};
use crate::command::limits::Limit;
use crate::server::error::ServerError;

macro_rules! settings {
    ($($id:ident $(in $field:ident)?: $type:ty = $section:ident $name:literal, $kind:expr, $effect:ident, $default:literal, $help:literal;)*) => {
        $(pub(crate) const $id: Setting<$type> = Setting::new(&Parameter {
            name: $name,
            section: stringify!($section),
            kind: $kind,
            effect: $effect,
            default: $default,
            help: concat!($help, " [", $default, "]"),
        });)*

        /// All of them, in the order of `--help`.
        pub(super) const ALL: &[Parameter] = &[$(*$id.parameter),*];

        impl Default for Config {
            fn default() -> Config {
                Config { $($($field: $id.default(),)?)* sources: Default::default() }
            }
        }

        impl Config {
            /// Stores the value of a setting, whose `text` has the right [kind](Parameter::kind).
            pub(super) fn store(&mut self, name: &'static str, text: &str) -> Result<(), ServerError> {
                let shown = match name {
                    $($name => {
                        let value = <$type as SettingValue>::parse(text)?;
                        let shown = value.show();
                        $(self.$field = value;)?
                        shown
                    })*
                    _ => text.to_owned(),
                };
                self.sources.given.0.insert(name, shown);
                Ok(())
            }

            /// Returns the value of a setting that has a field. Programs may have assigned to it.
            pub(super) fn field(&self, name: &str) -> Option<String> {
                $($(if name == $name {
                    return Some(self.$field.show());
                })?)*
                None
            }
        }
    };
}

settings! {
    PORT in port: u16 = server "port", number(0, 65535), Live, "6379",
        "TCP port, 0 for any free one";
    BIND in bind: Vec<String> = server "bind", Text, Live, "127.0.0.1",
        "addresses to listen on, - before one that may be missing";
    PROTECTED_MODE in protected_mode: bool = server "protected-mode", Flag, Live, "yes",
        "refuse other machines while no password is set";
    REQUIREPASS in requirepass: Secret = server "requirepass", Text, Live, "",
        "password that clients must give";
    REQUIREPASS_FILE: String = server "requirepass-file", Text, AtStart, "",
        "file with that password on its only line";
    HTTP_PORT: u16 = server "http-port", number(0, 65535), Live, "0",
        "TCP port for metrics, health checks and a status page, without a password; 0 = none";
    HTTP_BIND: Vec<String> = server "http-bind", Text, Live, "",
        "addresses of that port; empty for those of bind";
    MAXCLIENTS in maxclients: usize = server "maxclients", number(1, u32::MAX as i64), Live, "10000",
        "most clients at a time";
    TIMEOUT in timeout_seconds: u64 = server "timeout", number(0, MAX), Live, "0",
        "seconds until an idle client is closed, 0 = never";
    TCP_KEEPALIVE in tcp_keepalive_seconds: u64 = server "tcp-keepalive", number(0, MAX), Live, "300",
        "seconds between keep-alive probes, 0 = none";
    TCP_BACKLOG in tcp_backlog: u32 = server "tcp-backlog", number(0, MAX), AtStart, "511",
        "connections waiting to be accepted";
    THREADS in threads: usize = server "threads", number(0, 1024), AtStart, "0",
        "threads executing commands, 0 = one a core";
    PROTO_MAX_BULK_LEN in proto_max_bulk_len: i64 = server "proto-max-bulk-len", bytes(1 << 20, ANY), Live, "512mb",
        "longest argument, at most 512mb";
    CLIENT_QUERY_BUFFER_LIMIT in query_buffer_bytes_max: u64 = server "client-query-buffer-limit", bytes(1 << 20, ANY), Live, "1gb",
        "most unexecuted input of a client, at most 1gb";
    LOGLEVEL in loglevel: String = server "loglevel", Word(&["debug", "verbose", "notice", "warning", "nothing"]), Live, "notice",
        "debug, verbose, notice or warning";
    ACLFILE: String = compat "aclfile", Text, AtStart, "",
        "file with the users, in dir unless it is a path, for ACL LOAD and ACL SAVE";
    ACL_PUBSUB_DEFAULT: DefaultChannels = compat "acl-pubsub-default", Word(DefaultChannels::WORDS), Live, "resetchannels",
        "whether new users have all channels or none";
    ACLLOG_MAX_LEN: usize = compat "acllog-max-len", number(0, ANY), Live, "128",
        "refused requests that ACL LOG keeps";
    DAEMONIZE: bool = compat "daemonize", Flag, AtStart, "no",
        "goes to the background once it serves";
    LOGFILE: String = compat "logfile", Text, AtStart, "",
        "file that the log goes to, else the standard error";
    LOG_FORMAT: LogFormat = compat "log-format", Word(LogFormat::WORDS), Live, "legacy",
        "form of the lines of the log: legacy (plain text), logfmt or json";
    PIDFILE: String = compat "pidfile", Text, AtStart, "",
        "file with the number of the process, while it runs";
    SUPERVISED: Supervisor = compat "supervised", Word(Supervisor::WORDS), AtStart, "no",
        "tells systemd when it serves and when it ends: systemd, auto (if there is one) or no";
    UNIXSOCKET: String = compat "unixsocket", Text, AtStart, "",
        "path of a socket to listen on as well; alone with port 0";
    UNIXSOCKETPERM: FileMode = compat "unixsocketperm", Text, AtStart, "0",
        "its permissions, such as 770; 0 = as they come";
    UNIXSOCKETGROUP: String = compat "unixsocketgroup", Text, AtStart, "",
        "its group, by name or number";
    CLUSTER_NODES: String = cluster "cluster-nodes", Text, AtStart, "",
        "1 or 3 to 7 nodes, the same list for each, as HOST:PORT,..";
    CLUSTER_LOAD: String = cluster "cluster-load", Text, AtStart, "",
        "data with which a new cluster begins: the directory of a single server, a file, or a backup-target";
    CLUSTER_LOAD_BACKUP: u64 = cluster "cluster-load-backup", number(0, ANY), AtStart, "0",
        "number of the backup there, 0 = the newest";
    CLUSTER_JOIN: String = cluster "cluster-join", Text, AtStart, "",
        "a node of an existing cluster, as HOST:PORT, that this server joins";
    CLUSTER_ENABLED: bool = compat "cluster-enabled", Flag, AtStart, "no",
        "without a list or a node to join: wait for `redis-cli --cluster create` or `add-node`";
    CLUSTER_COPIES: u64 = cluster "cluster-copies", number(3, 16), Live, "3",
        "nodes that keep each key; CONFIG SET changes it for all; unless set, at least as many as cluster-nodes lists";
    CLUSTER_REPLACE_AFTER: u64 = cluster "cluster-replace-after", number(0, MAX), Live, "1800",
        "seconds until the copies of a silent node are made anew, 0 = never; CONFIG SET changes it for all";
    AVAILABILITY_ZONE: String = compat "availability-zone", Text, Live, "",
        "nodes that may fail together have the same; the copies of a key go to different ones";
    CLUSTER_KEYSPACE_EVENTS: EventReach = cluster "cluster-keyspace-events", Word(EventReach::WORDS), Live, "own",
        "own: clients of this node get the events of the slots that it leads; all: those of all nodes get them";
    CLUSTER_IGNORE_USERS: bool = cluster "cluster-ignore-users", Flag, AtStart, "no",
        "let in the users of this node's settings, not those of the cluster: the way back after a lost password";
    CLUSTER_LOG_BYTES: u64 = cluster "cluster-log-bytes", bytes(1 << 20, 1 << 40), AtStart, "1gb",
        "log kept for nodes that were away; who misses more copies all data";
    CLUSTER_SECRET_FILE: String = cluster "cluster-secret-file", Text, AtStart, "",
        "secret that nodes on several machines share: the same file for each, see docs/cluster/deploying.md";
    CLUSTER_GROUPS: Groups = cluster "cluster-groups", Word(Groups::WORDS), AtStart, "32",
        "32 for clients of Redis Cluster; 1 looks like a single server to any client";
    CLUSTER_WAIT: Duration = cluster "cluster-wait", number(0, 3600), Live, "5",
        "seconds that a connection waits for a leader, with cluster-groups 1";
    CLUSTER_SENTINEL_PORT: u16 = cluster "cluster-sentinel-port", number(0, 65535), AtStart, "0",
        "port of the node itself and for clients of Sentinel, with cluster-groups 1, 0 = port + 20000";
    CLUSTER_PORT: u16 = compat "cluster-port", number(0, 65535), AtStart, "0",
        "port for other nodes, 0 = as in cluster-nodes";
    CLUSTER_ANNOUNCE_IP: String = compat "cluster-announce-ip", Text, Live, "",
        "address that clients are told, if it is another one";
    CLUSTER_ANNOUNCE_HOSTNAME: String = compat "cluster-announce-hostname", Text, Live, "",
        "name that clients are told";
    CLUSTER_ANNOUNCE_PORT: u16 = compat "cluster-announce-port", number(0, 65535), Live, "0",
        "port that clients are told, 0 = as in cluster-nodes";
    CLUSTER_ANNOUNCE_TLS_PORT: u16 = compat "cluster-announce-tls-port", number(0, 65535), Live, "0",
        "the same for clients with TLS, 0 = tls-port";
    CLUSTER_ANNOUNCE_BUS_PORT: u16 = compat "cluster-announce-bus-port", number(0, 65535), Live, "0",
        "port for nodes that CLUSTER NODES tells";
    CLUSTER_PREFERRED_ENDPOINT_TYPE: EndpointType = compat "cluster-preferred-endpoint-type", Word(EndpointType::WORDS), Live, "ip",
        "what clients are sent to: ip, hostname or unknown-endpoint; unless set, as cluster-nodes is written";
    ENGINE in engine: EngineKind = storage "engine", Word(EngineKind::WORDS), AtStart, "aidb",
        "aidb (on disk) or memory";
    DIR in data_dir: PathBuf = storage "dir", Text, AtStart, "data",
        "directory of the data";
    DATABASES in databases: usize = storage "databases", number(1, MAX), AtStart, "16",
        "databases that SELECT reaches";
    APPENDFSYNC in appendfsync: AppendFsync = storage "appendfsync", Word(AppendFsync::WORDS), Live, "everysec",
        "when a write is on the device: always (before the reply), everysec or no";
    MEMTABLE_BYTES in memtable_bytes: usize = storage "memtable-bytes", bytes(64 << 10, 4 << 30), AtStart, "64mb",
        "memory a memtable may take";
    BLOCK_CACHE_BYTES in block_cache_bytes: usize = storage "block-cache-bytes", bytes(0, 1 << 40), AtStart, "256mb",
        "memory of the cache for blocks and, up to half, for whole keys";
    KEY_FILE in key_file: PathBuf = storage "key-file", Text, AtStart, "",
        "encrypts data on disk: on each line a number from 1 and 64 hexadecimal digits; the last key is for new files";
    DATA_UMASK: FileMode = storage "data-umask", Text, AtStart, "77",
        "rights that new files of data and backups lack, in octal; 27 lets the group read them";
    BACKUP_TARGET: String = storage "backup-target", Text, AtStart, "",
        "where backups go: a directory or s3://BUCKET/PREFIX, the same for all nodes of a cluster";
    BACKUP_EVERY: Period = storage "backup-every", Text, Live, "0",
        "time between backups, as 1d, 6h, 30m or 90s; 0 = only by the command BACKUP";
    BACKUP_AT: TimeOfDay = storage "backup-at", Text, Live, "00:00",
        "time of day in UTC from which these periods count";
    BACKUP_KEEP: Keep = storage "backup-keep", Text, Live, "7",
        "periods of the schedule that keep a backup, or backups if there is none; or ages, as 24h 7d 4w 12mo; 0 = all";
    BACKUP_RESTORE_IF_EMPTY: bool = storage "backup-restore-if-empty", Flag, AtStart, "no",
        "a server or cluster that starts without data restores the newest backup of backup-target";
    APPENDONLY: bool = storage "appendonly", Flag, Live, "no",
        "log writes of the memory engine in files of Redis; the aidb engine always has a log of its own";
    APPENDDIRNAME: String = compat "appenddirname", Text, AtStart, "appendonlydir",
        "directory of these files, in dir";
    APPENDFILENAME: String = compat "appendfilename", Text, AtStart, "appendonly.aof",
        "what their names begin with";
    AOF_LOAD_TRUNCATED: bool = compat "aof-load-truncated", Flag, Live, "yes",
        "whether a log whose last command does not end is loaded";
    AOF_USE_RDB_PREAMBLE: bool = compat "aof-use-rdb-preamble", Flag, Live, "yes",
        "whether a log written anew begins with RDB or commands";
    AUTO_AOF_REWRITE_PERCENTAGE: u64 = compat "auto-aof-rewrite-percentage", number(0, MAX), Live, "100",
        "growth in percent after which the log is written anew, 0 = never";
    AOF_TIMESTAMP_ENABLED: bool = compat "aof-timestamp-enabled", Flag, Live, "no",
        "whether the log tells when commands were written: `#TS:` and seconds since 1970";
    NO_APPENDFSYNC_ON_REWRITE: bool = compat "no-appendfsync-on-rewrite", Flag, Live, "no",
        "whether everysec syncs wait while the log is written anew, and a power loss may take more";
    AUTO_AOF_REWRITE_MIN_SIZE: u64 = compat "auto-aof-rewrite-min-size", bytes(0, ANY), Live, "64mb",
        "least bytes for that";
    SAVE in save_points: Vec<SavePoint> = storage "save", Text, Live, "",
        "saves data in memory: `3600 1 60 10000` after 3600 s if 1 key or element changed, 60 s if 10000 did";
    RDBCOMPRESSION: bool = compat "rdbcompression", Flag, Live, "yes",
        "whether snapshots have long strings compressed";
    RDBCHECKSUM: bool = compat "rdbchecksum", Flag, Live, "yes",
        "whether snapshots end with a checksum";
    STOP_WRITES_ON_BGSAVE_ERROR: bool = compat "stop-writes-on-bgsave-error", Flag, Live, "yes",
        "whether writes are refused after a snapshot that failed, if there are save points";
    SHUTDOWN_ON_SIGTERM: String = compat "shutdown-on-sigterm", Text, Live, "default",
        "how SIGTERM ends: default, or some of save, nosave, now, force";
    SHUTDOWN_ON_SIGINT: String = compat "shutdown-on-sigint", Text, Live, "default",
        "the same for SIGINT";
    MAXMEMORY: u64 = compat "maxmemory", bytes(0, ANY), Live, "0",
        "most memory for data in memory, as 100mb; on disk a bound for caches; 0 = no limit";
    MAXMEMORY_POLICY: String = compat "maxmemory-policy", Word(&["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl", "allkeys-lru", "allkeys-lfu", "allkeys-random", "noeviction"]), Live, "noeviction",
        "which keys of data in memory go when that is used up, or noeviction: writes are refused";
    MAXMEMORY_SAMPLES: usize = compat "maxmemory-samples", number(1, 64), Live, "5",
        "keys that are looked at for each that goes";
    LFU_LOG_FACTOR: u32 = compat "lfu-log-factor", number(0, MAX), Live, "10",
        "the higher, the more uses it takes to count one more, under policies by frequency";
    LFU_DECAY_TIME: u32 = compat "lfu-decay-time", number(0, MAX), Live, "1",
        "minutes without use that take one from that count, 0 = never";
    NOTIFY_KEYSPACE_EVENTS in events: EventClasses = compat "notify-keyspace-events", Text, Live, "",
        "changes of keys that are published: letters of Redis, such as KEA for all, or none";
    SLOWLOG_LOG_SLOWER_THAN in slowlog_slower_than: i64 = compat "slowlog-log-slower-than", number(-1, ANY), Live, "10000",
        "microseconds from which SLOWLOG has a command, -1 = none";
    LATENCY_MONITOR_THRESHOLD: u64 = compat "latency-monitor-threshold", number(0, ANY), Live, "0",
        "milliseconds from which LATENCY notes what took long, 0 = never";
    LATENCY_TRACKING: bool = compat "latency-tracking", Flag, Live, "yes",
        "whether LATENCY HISTOGRAM counts how long commands take";
    LATENCY_TRACKING_INFO_PERCENTILES: String = compat "latency-tracking-info-percentiles", Text, Live, "50 99 99.9",
        "what INFO latencystats tells of that";
    CLIENT_OUTPUT_BUFFER_LIMIT: OutputLimits = compat "client-output-buffer-limit", Text, Live, "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60",
        "bytes that may wait for a client of class normal, replica or pubsub: `pubsub 32mb 8mb 60`";
    MAXMEMORY_CLIENTS: BytesOrPart = compat "maxmemory-clients", Text, Live, "0",
        "memory for buffers of all clients, as 100mb or 5% of maxmemory; the largest are closed beyond it, 0 = no limit";
    TRACKING_TABLE_MAX_KEYS: usize = compat "tracking-table-max-keys", number(0, ANY), Live, "1000000",
        "keys noted for CLIENT TRACKING, 0 = all";
    SLOWLOG_MAX_LEN in slowlog_entries_max: usize = compat "slowlog-max-len", number(0, ANY), Live, "128",
        "commands that SLOWLOG keeps";
    BUSY_REPLY_THRESHOLD: u64 = compat "busy-reply-threshold", number(0, ANY), Live, "5000",
        "milliseconds that clients wait for what a script has locked, then they are told BUSY";
    HASH_MAX_LISTPACK_ENTRIES: u64 = compat "hash-max-listpack-entries", bytes(0, ANY), Live, "512",
        "fields up to which OBJECT ENCODING calls a hash listpack";
    HASH_MAX_LISTPACK_VALUE: u64 = compat "hash-max-listpack-value", bytes(0, ANY), Live, "64",
        "bytes that each of them has at most";
    SET_MAX_INTSET_ENTRIES: u64 = compat "set-max-intset-entries", bytes(0, ANY), Live, "512",
        "integers up to which OBJECT ENCODING calls a set of them intset";
    SET_MAX_LISTPACK_ENTRIES: u64 = compat "set-max-listpack-entries", bytes(0, ANY), Live, "128",
        "members up to which it calls another set listpack";
    SET_MAX_LISTPACK_VALUE: u64 = compat "set-max-listpack-value", bytes(0, ANY), Live, "64",
        "bytes that each of them has at most";
    ZSET_MAX_LISTPACK_ENTRIES: u64 = compat "zset-max-listpack-entries", bytes(0, ANY), Live, "128",
        "members up to which it calls a sorted set listpack";
    ZSET_MAX_LISTPACK_VALUE: u64 = compat "zset-max-listpack-value", bytes(0, ANY), Live, "64",
        "bytes that each of them has at most";
    STREAM_NODE_MAX_ENTRIES: u64 = compat "stream-node-max-entries", bytes(0, ANY), Live, "100",
        "entries that XADD and XTRIM remove together after ~, 0 for any number";
    DBFILENAME in dbfilename: String = compat "dbfilename", Text, Live, "dump.rdb",
        "the RDB file in the directory of the data, which is loaded at start if data is in memory";
    REPLICAOF: Option<Master> = compat "replicaof", Text, AtStart, "",
        "master whose data is copied and followed: host and port";
    MASTERAUTH: String = compat "masterauth", Text, Live, "",
        "password for the master";
    MASTERAUTH_FILE: String = compat "masterauth-file", Text, AtStart, "",
        "file with that password on its only line";
    MASTERUSER: String = compat "masteruser", Text, Live, "",
        "user for the master, if it is not default";
    REPL_TIMEOUT: Duration = compat "repl-timeout", number(1, MAX), Live, "60",
        "seconds of silence after which the link to the master counts as broken";
    REPL_PING_REPLICA_PERIOD: u64 = compat "repl-ping-replica-period", number(1, MAX), Live, "10",
        "seconds between signs of life for replicas";
    REPL_BACKLOG_SIZE: u64 = compat "repl-backlog-size", bytes(1, ANY), Live, "1mb",
        "changes kept for replicas that come back, in bytes";
    REPL_BACKLOG_DISK_SIZE: u64 = compat "repl-backlog-disk-size", bytes(0, ANY), Live, "1gb",
        "the same on disk, at most a quarter of the free space; 0 = none";
    REPL_DISKLESS_LOAD: DisklessLoad = compat "repl-diskless-load", Word(DisklessLoad::WORDS), Live, "disabled",
        "flush-before-load: a replica deletes its data before a full copy; otherwise it needs space for both";
    REPL_BACKLOG_TTL: u64 = compat "repl-backlog-ttl", number(0, ANY), Live, "3600",
        "seconds for which they are kept after the last replica has left, 0 = for ever";
    MIN_REPLICAS_TO_WRITE: u64 = compat "min-replicas-to-write", number(0, MAX), Live, "0",
        "replicas that must follow closely, or writes are refused";
    MIN_REPLICAS_MAX_LAG: u64 = compat "min-replicas-max-lag", number(0, MAX), Live, "10",
        "seconds since the last acknowledgement of a replica that follows closely";
    SHUTDOWN_TIMEOUT: Duration = compat "shutdown-timeout", number(0, MAX), Live, "10",
        "seconds that a shutdown waits for replicas to get all data";
    REPLICA_SERVE_STALE_DATA: bool = compat "replica-serve-stale-data", Flag, Live, "yes",
        "whether a replica answers reads while the link to its master is down";
    REPLICA_PRIORITY: u64 = compat "replica-priority", number(0, MAX), Live, "100",
        "rank by which Sentinel chooses a new master, lowest first, 0 = never";
    REPLICA_ANNOUNCE_IP: String = compat "replica-announce-ip", Text, Live, "",
        "address that the master is told, for its clients";
    REPLICA_ANNOUNCE_PORT: u16 = compat "replica-announce-port", number(0, 65535), Live, "0",
        "port that the master is told, 0 = port, or tls-port with tls-replication";
    REPLICA_ANNOUNCED: bool = compat "replica-announced", Flag, Live, "yes",
        "whether Sentinel tells clients of this replica";
    ENABLE_PROTECTED_CONFIGS: DebugCommand = compat "enable-protected-configs", Word(DebugCommand::WORDS), AtStart, "no",
        "if set: who may change dbfilename by CONFIG SET: no (nobody), local (clients on this machine) or yes";
    SOCKET_MARK_ID: u32 = compat "socket-mark-id", number(0, u32::MAX as i64), AtStart, "0",
        "mark of the server's packets for the firewall of Linux, 0 = none";
    BIND_SOURCE_ADDR: Option<IpAddr> = compat "bind-source-addr", Text, Live, "",
        "the address of this machine from which a replica connects to its master";
    SYSLOG_ENABLED: bool = compat "syslog-enabled", Flag, AtStart, "no",
        "whether the system's log gets the log as well";
    SYSLOG_IDENT: String = compat "syslog-ident", Text, AtStart, "redis",
        "the name of the server there";
    SYSLOG_FACILITY: String = compat "syslog-facility", Word(&["user", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7"]), AtStart, "local0",
        "the facility there: user, or local0 to local7";
    ENABLE_DEBUG_COMMAND in debug_command: DebugCommand = compat "enable-debug-command", Word(DebugCommand::WORDS), AtStart, "no",
        "who may use DEBUG, which is for tests: no (nobody), local (clients on this machine) or yes";
    TLS_PORT: u16 = compat "tls-port", number(0, 65535), Live, "0",
        "TCP port for clients with TLS, alone with port 0; 0 = none";
    TLS_CERT_FILE: String = compat "tls-cert-file", Text, Live, "",
        "the server's certificate and its chain, in PEM format";
    TLS_KEY_FILE: String = compat "tls-key-file", Text, Live, "",
        "the private key of that certificate, without a password";
    TLS_CA_CERT_FILE: String = compat "tls-ca-cert-file", Text, Live, "",
        "the CAs that sign certificates of clients and masters";
    TLS_CA_CERT_DIR: String = compat "tls-ca-cert-dir", Text, Live, "",
        "a directory of such certificates";
    TLS_AUTH_CLIENTS: ClientAuth = compat "tls-auth-clients", Word(ClientAuth::WORDS), Live, "yes",
        "whether clients need a certificate: yes, no, or optional (checked if there is one)";
    TLS_AUTH_CLIENTS_USER: String = compat "tls-auth-clients-user", Text, Live, "off",
        "the field of a client's certificate that names its user: CN, URI or off";
    TLS_AUTO_RELOAD_INTERVAL: Duration = compat "tls-auto-reload-interval", number(0, MAX), Live, "60",
        "seconds until renewed files are in use, 0 = by CONFIG SET only";
    TLS_REPLICATION: bool = compat "tls-replication", Flag, Live, "no",
        "whether the link to a master uses TLS";
    TLS_CLIENT_CERT_FILE: String = compat "tls-client-cert-file", Text, Live, "",
        "the certificate for a master, else that of the server";
    TLS_CLIENT_KEY_FILE: String = compat "tls-client-key-file", Text, Live, "",
        "the private key of that certificate";
    TLS_PROTOCOLS: String = compat "tls-protocols", Text, Live, "",
        "versions, such as \"TLSv1.2 TLSv1.3\"; empty for both";
    TLS_CIPHERS: String = compat "tls-ciphers", Text, Live, "",
        "ciphers of TLS 1.2 in the words of OpenSSL; empty for all";
    TLS_CIPHERSUITES: String = compat "tls-ciphersuites", Text, Live, "",
        "the same for TLS 1.3";
    TLS_PREFER_SERVER_CIPHERS: bool = compat "tls-prefer-server-ciphers", Flag, Live, "no",
        "whether the server's order of ciphers counts";
    TLS_SESSION_CACHING: bool = compat "tls-session-caching", Flag, Live, "yes",
        "whether clients that come back save a part of the handshake";
    TLS_SESSION_CACHE_SIZE: usize = compat "tls-session-cache-size", number(0, MAX), Live, "20480",
        "sessions that are kept for that";
}

/// Settings that limit the small values in the sense of `OBJECT ENCODING`.
pub(crate) const LIMITS: &[(Setting<u64>, Limit)] = &[
    (HASH_MAX_LISTPACK_ENTRIES, Limit::HashFields),
    (HASH_MAX_LISTPACK_VALUE, Limit::HashBytes),
    (SET_MAX_INTSET_ENTRIES, Limit::SetIntegers),
    (SET_MAX_LISTPACK_ENTRIES, Limit::SetMembers),
    (SET_MAX_LISTPACK_VALUE, Limit::SetBytes),
    (ZSET_MAX_LISTPACK_ENTRIES, Limit::ZsetMembers),
    (ZSET_MAX_LISTPACK_VALUE, Limit::ZsetBytes),
    (STREAM_NODE_MAX_ENTRIES, Limit::StreamNode),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::config::parameters::SettingKind;

    #[test]
    fn each_type_holds_the_values_that_its_setting_accepts() {
        for parameter in ALL {
            let mut texts = match parameter.kind {
                Flag => vec!["yes".to_owned(), "no".to_owned()],
                Word(words) => words.iter().map(ToString::to_string).collect(),
                SettingKind::Number { min, max } | SettingKind::Bytes { min, max } => {
                    vec![min.to_string(), max.to_string()]
                }
                Text => Vec::new(),
            };
            texts.push(Config::default().get(parameter));
            for text in texts {
                let mut config = Config::default();
                assert_eq!(config.store(parameter.name, &text), Ok(()), "{} {text}", parameter.name);
                assert_eq!(config.sources.given.0[parameter.name], text, "{}", parameter.name);
            }
        }
    }
}

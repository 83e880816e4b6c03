//! Declares every supported setting: its type, TOML section, name, accepted values, whether it can change at runtime,
//! its default and its help text. `--help`, the man page and `docs/server/settings.md` are generated from this table.
//!
//! `in field` names the [`Config`] field that stores the value. Read any setting with [`Config::value`].

use aidb_engine::base::release::Release;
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
    BytesOrPercent, ClientAuth, Codec, DefaultChannels, DisklessLoad, EndpointType, ErrorRate, EventScope, FileMode,
    Groups, LogFormat, Master, Setting, SettingValue, Supervisor,
};
use super::{AppendFsync, Config, DebugCommand, EngineKind, SavePoint, Secret};
use crate::error::ServerError;
use aidb_redis::command::limits::Limit;
use aidb_redis::command::module_settings::{BloomDefaults, ForeignTypes, ModuleSettings};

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

        /// All settings, in `--help` order.
        pub(super) const ALL: &[Parameter] = &[$(*$id.parameter),*];

        impl Default for Config {
            fn default() -> Config {
                Config { $($($field: $id.default(),)?)* sources: Default::default() }
            }
        }

        impl Config {
            /// Stores a setting's value. `text` must already match its [kind](Parameter::kind).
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

            /// Returns the value of a setting that has a field. Applications may have set the field directly.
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
        "plaintext TCP port, closed if unset with tls-port; 0 = none with tls-port or unixsocket, else any free port";
    BIND in bind: Vec<String> = server "bind", Text, Live, "127.0.0.1",
        "addresses to listen on; a leading - makes an address optional";
    PROTECTED_MODE in protected_mode: bool = server "protected-mode", Flag, Live, "yes",
        "refuse remote clients while no password is set";
    REQUIREPASS in requirepass: Secret = server "requirepass", Text, Live, "",
        "password of the default user";
    REQUIREPASS_FILE: String = server "requirepass-file", Text, AtStart, "",
        "file containing the default user's password on a single line";
    HTTP_PORT: u16 = server "http-port", number(0, 65535), Live, "0",
        "unauthenticated HTTP port for metrics, health checks and the status page; 0 = disabled";
    HTTP_BIND: Vec<String> = server "http-bind", Text, Live, "",
        "addresses on which http-port listens; empty = same as bind";
    MAXCLIENTS in maxclients: usize = server "maxclients", number(1, u32::MAX as i64), Live, "10000",
        "maximum number of connected clients";
    TIMEOUT in timeout_seconds: u64 = server "timeout", number(0, MAX), Live, "0",
        "seconds before an idle client is disconnected, 0 = never";
    TCP_KEEPALIVE in tcp_keepalive_seconds: u64 = server "tcp-keepalive", number(0, MAX), Live, "300",
        "idle seconds before keep-alive probes start, 0 = none";
    TCP_BACKLOG in tcp_backlog: u32 = server "tcp-backlog", number(0, MAX), AtStart, "511",
        "maximum number of connections waiting to be accepted";
    THREADS in threads: usize = server "threads", number(0, 1024), AtStart, "0",
        "number of threads that run commands, 0 = one per core";
    PROTO_MAX_BULK_LEN in proto_max_bulk_len: i64 = server "proto-max-bulk-len", bytes(1 << 20, ANY), Live, "512mb",
        "maximum size of one argument, capped at 512mb";
    CLIENT_QUERY_BUFFER_LIMIT in query_buffer_bytes_max: u64 = server "client-query-buffer-limit", bytes(1 << 20, ANY), Live, "1gb",
        "maximum buffered input per client, capped at 1gb";
    LOGLEVEL in loglevel: String = server "loglevel", Word(&["debug", "verbose", "notice", "warning", "nothing"]), Live, "notice",
        "log verbosity: debug, verbose, notice, warning or nothing (errors only)";
    ACLFILE: String = compat "aclfile", Text, AtStart, "",
        "ACL file, read at startup and by ACL LOAD and written by ACL SAVE; a bare name is relative to dir";
    ACL_PUBSUB_DEFAULT: DefaultChannels = compat "acl-pubsub-default", Word(DefaultChannels::WORDS), Live, "resetchannels",
        "channel permissions of new users: allchannels or resetchannels (none)";
    ACLLOG_MAX_LEN: usize = compat "acllog-max-len", number(0, ANY), Live, "128",
        "maximum number of entries in ACL LOG";
    DAEMONIZE: bool = compat "daemonize", Flag, AtStart, "no",
        "run in the background after startup";
    LOGFILE: String = compat "logfile", Text, AtStart, "",
        "log file; empty = standard error";
    LOG_FORMAT: LogFormat = compat "log-format", Word(LogFormat::WORDS), Live, "legacy",
        "log format: legacy (plain text), logfmt or json";
    PIDFILE: String = compat "pidfile", Text, AtStart, "",
        "file that holds the process ID while the server runs";
    SUPERVISED: Supervisor = compat "supervised", Word(Supervisor::WORDS), AtStart, "no",
        "notify systemd of startup and shutdown: systemd, auto (if detected) or no";
    UNIXSOCKET: String = compat "unixsocket", Text, AtStart, "",
        "path of a Unix socket to listen on";
    UNIXSOCKETPERM: FileMode = compat "unixsocketperm", Text, AtStart, "0",
        "Unix socket permissions in octal, such as 770; 0 = use the umask";
    UNIXSOCKETGROUP: String = compat "unixsocketgroup", Text, AtStart, "",
        "group that owns the Unix socket, by name or ID";
    CLUSTER_NODES: String = cluster "cluster-nodes", Text, AtStart, "",
        "initial cluster members (1, or 3 to 7) as HOST:PORT,...; must be the same on every node";
    CLUSTER_LOAD: String = cluster "cluster-load", Text, AtStart, "",
        "data to load into a new cluster: a data directory, an RDB file, an AOF directory or a backup-target";
    CLUSTER_LOAD_BACKUP: u64 = cluster "cluster-load-backup", number(0, ANY), AtStart, "0",
        "backup number for cluster-load to restore, 0 = latest";
    CLUSTER_RECOVER: bool = cluster "cluster-recover", Flag, AtStart, "no",
        "recover from permanent quorum loss by bootstrapping a new cluster from this node's data";
    CLUSTER_RECOVER_WITH: String = cluster "cluster-recover-with", Text, AtStart, "",
        "data directories of other stopped nodes to include in cluster-recover, as DIR,...";
    CLUSTER_JOIN: String = cluster "cluster-join", Text, AtStart, "",
        "join an existing cluster through the node at HOST:PORT";
    CLUSTER_REJOIN: bool = cluster "cluster-rejoin", Flag, AtStart, "no",
        "if this node was removed from the cluster, delete its old data and rejoin as a new node";
    CLUSTER_ENABLED: bool = compat "cluster-enabled", Flag, AtStart, "no",
        "wait for `redis-cli --cluster create` or `add-node`, unless cluster-nodes or cluster-join is set";
    CLUSTER_COPIES: u64 = cluster "cluster-copies", number(3, 16), Live, "3",
        "cluster-wide replication factor; if unset, at least the number of cluster-nodes";
    CLUSTER_REPLACE_AFTER: u64 = cluster "cluster-replace-after", number(0, MAX), Live, "1800",
        "seconds before an unreachable node's replicas are rebuilt elsewhere, cluster-wide; 0 = never";
    AVAILABILITY_ZONE: String = compat "availability-zone", Text, Live, "",
        "this node's failure domain; replicas are spread across zones";
    CLUSTER_LEADER_ZONE: String = cluster "cluster-leader-zone", Text, Live, "",
        "the availability-zone whose nodes lead whenever they can, cluster-wide";
    CLUSTER_KEYSPACE_EVENTS: EventScope = cluster "cluster-keyspace-events", Word(EventScope::WORDS), Live, "own",
        "send this node's keyspace notifications to its own clients (own) or to clients on all nodes (all)";
    CLUSTER_IGNORE_USERS: bool = cluster "cluster-ignore-users", Flag, AtStart, "no",
        "authenticate with this node's settings instead of the cluster's users, to reset a lost password";
    CLUSTER_LOG_BYTES: u64 = cluster "cluster-log-bytes", bytes(1 << 20, 1 << 40), AtStart, "1gb",
        "size of the Raft log kept for lagging nodes; a node further behind gets a snapshot";
    CLUSTER_SECRET_FILE: String = cluster "cluster-secret-file", Text, AtStart, "",
        "file containing the shared cluster secret; required if the cluster spans machines";
    CLUSTER_GROUPS: Groups = cluster "cluster-groups", Word(Groups::WORDS), AtStart, "32",
        "number of Raft groups: 32 for Redis Cluster clients, 1 to appear as a single server";
    CLUSTER_WAIT: Duration = cluster "cluster-wait", number(0, 3600), Live, "5",
        "seconds that a connection waits for a leader, with cluster-groups 1";
    CLUSTER_SENTINEL_PORT: u16 = cluster "cluster-sentinel-port", number(0, 65535), AtStart, "0",
        "port for node administration and Sentinel clients, with cluster-groups 1; 0 = port + 20000";
    CLUSTER_PORT: u16 = compat "cluster-port", number(0, 65535), AtStart, "0",
        "cluster bus port for inter-node traffic, 0 = as in cluster-nodes";
    CLUSTER_ANNOUNCE_IP: String = compat "cluster-announce-ip", Text, Live, "",
        "IP address advertised to clients";
    CLUSTER_ANNOUNCE_HOSTNAME: String = compat "cluster-announce-hostname", Text, Live, "",
        "host name advertised to clients";
    CLUSTER_ANNOUNCE_PORT: u16 = compat "cluster-announce-port", number(0, 65535), Live, "0",
        "port advertised to clients, 0 = as in cluster-nodes";
    CLUSTER_ANNOUNCE_TLS_PORT: u16 = compat "cluster-announce-tls-port", number(0, 65535), Live, "0",
        "TLS port advertised to clients, 0 = tls-port";
    CLUSTER_ANNOUNCE_BUS_PORT: u16 = compat "cluster-announce-bus-port", number(0, 65535), Live, "0",
        "cluster bus port advertised in CLUSTER NODES";
    CLUSTER_PREFERRED_ENDPOINT_TYPE: EndpointType = compat "cluster-preferred-endpoint-type", Word(EndpointType::WORDS), Live, "ip",
        "address type in redirects: ip, hostname or unknown-endpoint; if unset, as in cluster-nodes";
    ENGINE in engine: EngineKind = storage "engine", Word(EngineKind::WORDS), AtStart, "aidb",
        "storage engine: aidb (on disk) or memory";
    DIR in data_dir: PathBuf = storage "dir", Text, AtStart, "data",
        "data directory";
    CONFIRM: Vec<String> = storage "confirm", Text, AtStart, "",
        "changes to accept at this start: storage, no-password or incomplete-load";
    DATABASES in databases: usize = storage "databases", number(1, MAX), AtStart, "16",
        "number of databases, capped at 65536";
    APPENDFSYNC in appendfsync: AppendFsync = storage "appendfsync", Word(AppendFsync::WORDS), Live, "always",
        "when to sync writes: always, everysec or no";
    MEMTABLE_BYTES in memtable_bytes: usize = storage "memtable-bytes", bytes(64 << 10, 4 << 30), AtStart, "64mb",
        "memtable (write buffer) size that triggers a flush; capped at an eighth of the memory budget";
    BLOCK_CACHE_BYTES in block_cache_bytes: usize = storage "block-cache-bytes", bytes(0, 1 << 40), AtStart, "256mb",
        "size of the block and hot key caches; if unset, they grow with maxmemory or the container limit";
    MAXDISK: u64 = storage "maxdisk", bytes(0, ANY), Live, "0",
        "total data file size (at least 8mb) at which maxmemory-policy evicts keys or rejects writes; 0 = no limit";
    COMPRESSION: Codec = storage "compression", Word(Codec::WORDS), AtStart, "lz4",
        "compression for new data files: lz4, zstd (smaller but slower) or none";
    COMPACTION_RATE_LIMIT: u64 = storage "compaction-rate-limit", bytes(0, 1 << 40), Live, "0",
        "bytes per second that flushes and compactions may write, at least 1000000; 0 = no limit";
    NAME_INDEX: bool = storage "name-index", Flag, Live, "no",
        "index key names on disk, so that KEYS and SCAN find a prefix without reading every key";
    KEY_FILE in key_file: PathBuf = storage "key-file", Text, AtStart, "",
        "key file for encryption at rest; new files use the last key";
    DATA_UMASK: FileMode = storage "data-umask", Text, AtStart, "77",
        "umask for data and backup files, in octal; if unset, a restrictive inherited umask such as 027 is kept";
    COMPATIBLE_WITH: Option<Release> = storage "compatible-with", Text, AtStart, "",
        "allow a downgrade to the previous release, 0.5.0, by writing only formats that it can read; empty = off";
    MAPPED_WRITES: bool = storage "mapped-writes", Flag, AtStart, "yes",
        "append to logs through a memory mapping, which is faster but lets a failing disk kill the server with SIGBUS";
    SCRUB_EVERY: Period = storage "scrub-every", Text, Live, "7d",
        "interval over which the disk engine checks its data for corruption, such as 7d or 12h; 0 = never";
    BACKUP_TARGET: String = storage "backup-target", Text, AtStart, "",
        "backup destination: a directory or s3://BUCKET/PREFIX; must be the same on every cluster node";
    BACKUP_NAME: String = storage "backup-name", Text, AtStart, "",
        "name that tells this server's backups from another's; empty = its address and dir, or cluster-nodes";
    BACKUP_EVERY: Period = storage "backup-every", Text, Live, "0",
        "interval between backups, such as 1d, 6h, 30m or 90s; 0 = only on BACKUP";
    BACKUP_AT: TimeOfDay = storage "backup-at", Text, Live, "00:00",
        "time of day (UTC) that the backup schedule is aligned to";
    BACKUP_KEEP: Keep = storage "backup-keep", Text, Live, "7",
        "backup retention: N (the latest N, plus one per interval for N intervals) or ages like 24h 7d 4w 12mo; 0 = all";
    BACKUP_RESTORE_IF_EMPTY: bool = storage "backup-restore-if-empty", Flag, AtStart, "no",
        "restore the latest backup from backup-target when a server or cluster starts without data";
    APPENDONLY: bool = storage "appendonly", Flag, Live, "no",
        "keep an append-only file (AOF) with the memory engine; if unset, yes unless save is set";
    APPENDDIRNAME: String = compat "appenddirname", Text, AtStart, "appendonlydir",
        "name of the AOF directory within dir";
    APPENDFILENAME: String = compat "appendfilename", Text, AtStart, "appendonly.aof",
        "prefix for AOF file names";
    AOF_LOAD_TRUNCATED: bool = compat "aof-load-truncated", Flag, Live, "yes",
        "load an AOF even if it ends in an incomplete command or in zeros";
    AOF_LOAD_CORRUPT_TAIL_MAX_SIZE: u64 = compat "aof-load-corrupt-tail-max-size", bytes(0, ANY), Live, "0",
        "discard a corrupt AOF tail that is smaller than this at startup; 0 = never";
    AOF_USE_RDB_PREAMBLE: bool = compat "aof-use-rdb-preamble", Flag, Live, "yes",
        "write the base of a rewritten AOF as RDB instead of commands";
    AUTO_AOF_REWRITE_PERCENTAGE: u64 = compat "auto-aof-rewrite-percentage", number(0, MAX), Live, "100",
        "AOF growth, in percent, that triggers a rewrite; 0 = never";
    AOF_TIMESTAMP_ENABLED: bool = compat "aof-timestamp-enabled", Flag, Live, "no",
        "add Unix timestamps to the AOF as `#TS:` lines";
    NO_APPENDFSYNC_ON_REWRITE: bool = compat "no-appendfsync-on-rewrite", Flag, Live, "no",
        "suspend everysec syncs during an AOF rewrite; a power loss may then lose more writes";
    AUTO_AOF_REWRITE_MIN_SIZE: u64 = compat "auto-aof-rewrite-min-size", bytes(0, ANY), Live, "64mb",
        "minimum AOF size for an automatic rewrite";
    SAVE in save_points: Vec<SavePoint> = storage "save", Text, Live, "",
        "RDB save points, as pairs of seconds and changes: `3600 1 60 10000`";
    RDBCOMPRESSION: bool = compat "rdbcompression", Flag, Live, "yes",
        "compress long strings in RDB files";
    RDBCHECKSUM: bool = compat "rdbchecksum", Flag, Live, "yes",
        "end RDB files with a checksum";
    STOP_WRITES_ON_BGSAVE_ERROR: bool = compat "stop-writes-on-bgsave-error", Flag, Live, "yes",
        "refuse writes after a failed snapshot, if the memory engine has save points";
    SHUTDOWN_ON_SIGTERM: String = compat "shutdown-on-sigterm", Text, Live, "default",
        "SHUTDOWN options for SIGTERM: default, or any of save, nosave, now, force";
    SHUTDOWN_ON_SIGINT: String = compat "shutdown-on-sigint", Text, Live, "default",
        "SHUTDOWN options for SIGINT: default, or any of save, nosave, now, force";
    MAXMEMORY: u64 = compat "maxmemory", bytes(0, ANY), Live, "0",
        "total memory budget (aidb engine; 0 = automatic) or dataset limit (memory engine; 0 = none), such as 2gb";
    MAXMEMORY_POLICY: String = compat "maxmemory-policy", Word(&["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl", "allkeys-lru", "allkeys-lfu", "allkeys-random", "noeviction"]), Live, "noeviction",
        "eviction policy at maxmemory (memory engine) or maxdisk (aidb engine); noeviction rejects writes instead";
    MAXMEMORY_SAMPLES: usize = compat "maxmemory-samples", number(1, 64), Live, "5",
        "eviction accuracy: the memory engine samples this many keys per eviction";
    LFU_LOG_FACTOR: u32 = compat "lfu-log-factor", number(0, MAX), Live, "10",
        "LFU counter logarithm factor; higher values need more accesses per increment";
    LFU_DECAY_TIME: u32 = compat "lfu-decay-time", number(0, MAX), Live, "1",
        "idle minutes per decrement of the LFU counter, 0 = no decay";
    NOTIFY_KEYSPACE_EVENTS in events: EventClasses = compat "notify-keyspace-events", Text, Live, "",
        "keyspace notification classes to publish, such as KEA; empty = none";
    SLOWLOG_LOG_SLOWER_THAN in slowlog_slower_than: i64 = compat "slowlog-log-slower-than", number(-1, ANY), Live, "10000",
        "SLOWLOG threshold in microseconds, -1 = off";
    LATENCY_MONITOR_THRESHOLD: u64 = compat "latency-monitor-threshold", number(0, ANY), Live, "0",
        "LATENCY monitor threshold in milliseconds, 0 = off";
    LATENCY_TRACKING: bool = compat "latency-tracking", Flag, Live, "yes",
        "record command latencies for LATENCY HISTOGRAM";
    LATENCY_TRACKING_INFO_PERCENTILES: String = compat "latency-tracking-info-percentiles", Text, Live, "50 99 99.9",
        "percentiles reported by INFO latencystats";
    CLIENT_OUTPUT_BUFFER_LIMIT: OutputLimits = compat "client-output-buffer-limit", Text, Live, "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60",
        "limits on unsent replies: class (normal, replica, pubsub), hard limit, soft limit, seconds";
    MAXMEMORY_CLIENTS: BytesOrPercent = compat "maxmemory-clients", Text, Live, "0",
        "limit on all client buffers, such as 100mb or 5% of maxmemory; evicts the largest clients; 0 = no limit";
    TRACKING_TABLE_MAX_KEYS: usize = compat "tracking-table-max-keys", number(0, ANY), Live, "1000000",
        "maximum number of keys that CLIENT TRACKING remembers, 0 = limited only by memory";
    SLOWLOG_MAX_LEN in slowlog_entries_max: usize = compat "slowlog-max-len", number(0, ANY), Live, "128",
        "maximum number of entries in SLOWLOG";
    COMMANDLOG_REQUEST_LARGER_THAN: i64 = compat "commandlog-request-larger-than", number(-1, ANY), Live, "1048576",
        "COMMANDLOG threshold for large requests in bytes, without a suffix; -1 = off";
    COMMANDLOG_LARGE_REQUEST_MAX_LEN: usize = compat "commandlog-large-request-max-len", number(0, ANY), Live, "128",
        "maximum number of large requests in COMMANDLOG";
    COMMANDLOG_REPLY_LARGER_THAN: i64 = compat "commandlog-reply-larger-than", number(-1, ANY), Live, "1048576",
        "COMMANDLOG threshold for large replies in bytes, without a suffix; -1 = off";
    COMMANDLOG_LARGE_REPLY_MAX_LEN: usize = compat "commandlog-large-reply-max-len", number(0, ANY), Live, "128",
        "maximum number of large replies in COMMANDLOG";
    BUSY_REPLY_THRESHOLD: u64 = compat "busy-reply-threshold", number(0, ANY), Live, "5000",
        "milliseconds a script can run before clients waiting for its keys get BUSY";
    HASH_MAX_LISTPACK_ENTRIES: u64 = compat "hash-max-listpack-entries", bytes(0, ANY), Live, "512",
        "maximum number of fields in a listpack-encoded hash";
    HASH_MAX_LISTPACK_VALUE: u64 = compat "hash-max-listpack-value", bytes(0, ANY), Live, "64",
        "maximum field or value size in a listpack-encoded hash";
    SET_MAX_INTSET_ENTRIES: u64 = compat "set-max-intset-entries", bytes(0, ANY), Live, "512",
        "maximum number of members in an intset-encoded set";
    SET_MAX_LISTPACK_ENTRIES: u64 = compat "set-max-listpack-entries", bytes(0, ANY), Live, "128",
        "maximum number of members in a listpack-encoded set";
    SET_MAX_LISTPACK_VALUE: u64 = compat "set-max-listpack-value", bytes(0, ANY), Live, "64",
        "maximum member size in a listpack-encoded set";
    ZSET_MAX_LISTPACK_ENTRIES: u64 = compat "zset-max-listpack-entries", bytes(0, ANY), Live, "128",
        "maximum number of members in a listpack-encoded sorted set";
    ZSET_MAX_LISTPACK_VALUE: u64 = compat "zset-max-listpack-value", bytes(0, ANY), Live, "64",
        "maximum member size in a listpack-encoded sorted set";
    STREAM_NODE_MAX_ENTRIES: u64 = compat "stream-node-max-entries", bytes(0, ANY), Live, "100",
        "granularity of approximate (~) stream trimming in entries, 0 = no limit";
    STREAM_NODE_MAX_BYTES: u64 = compat "stream-node-max-bytes", bytes(0, ANY), Live, "4096",
        "granularity of approximate (~) stream trimming in bytes, 0 = no limit";
    BF_ERROR_RATE: ErrorRate = compat "bf-error-rate", Text, Live, "0.01",
        "false positive rate for Bloom filters created by BF.ADD, capped at 0.25";
    BF_INITIAL_SIZE: u64 = compat "bf-initial-size", number(1, 1 << 30), Live, "100",
        "initial capacity of Bloom filters created by BF.ADD";
    BF_EXPANSION_FACTOR: u32 = compat "bf-expansion-factor", number(0, 1 << 15), Live, "2",
        "default growth factor between Bloom filter layers, 0 = non-scaling";
    LEAVE_OUT_TYPES: ForeignTypes = compat "leave-out-types", Text, Live, "",
        "unsupported types to skip when loading or replicating, by TYPE name, such as \"TSDB-TYPE vectorset\"";
    DISABLE_THP: bool = compat "disable-thp", Flag, Live, "no",
        "disable transparent huge pages, which are used from 256 MiB of data in memory if maxmemory is unset";
    DBFILENAME in dbfilename: String = compat "dbfilename", Text, Live, "dump.rdb",
        "name of the RDB file within dir; the memory engine loads it at startup";
    REPLICAOF: Option<Master> = compat "replicaof", Text, AtStart, "",
        "host and port of the master to replicate";
    MASTERAUTH: String = compat "masterauth", Text, Live, "",
        "password for authenticating to the master";
    MASTERAUTH_FILE: String = compat "masterauth-file", Text, AtStart, "",
        "file containing the masterauth password on a single line";
    MASTERUSER: String = compat "masteruser", Text, Live, "",
        "user name for authenticating to the master; empty = default";
    REPL_TIMEOUT: Duration = compat "repl-timeout", number(1, MAX), Live, "60",
        "seconds without traffic before a replication link times out";
    REPL_PING_REPLICA_PERIOD: u64 = compat "repl-ping-replica-period", number(1, MAX), Live, "10",
        "seconds between a master's pings to its replicas";
    REPL_BACKLOG_SIZE: u64 = compat "repl-backlog-size", bytes(1, ANY), Live, "1mb",
        "in-memory replication backlog size, for partial resyncs";
    REPL_BACKLOG_DISK_SIZE: u64 = compat "repl-backlog-disk-size", bytes(0, ANY), Live, "1gb",
        "on-disk backlog size, capped at a quarter of the free space and, if unset, at 1/32 of maxdisk; 0 = none";
    REPL_DISKLESS_LOAD: DisklessLoad = compat "repl-diskless-load", Word(DisklessLoad::WORDS), Live, "disabled",
        "flush-before-load and flushdb delete a replica's data before a full resync; swapdb keeps it unless it is corrupt";
    REPL_ALLOW_DATA_LOSS: bool = compat "repl-allow-data-loss", Flag, Live, "no",
        "accept a full resync even if the master may lack this replica's data, as suits a cache";
    REPL_BACKLOG_TTL: u64 = compat "repl-backlog-ttl", number(0, ANY), Live, "3600",
        "seconds to keep the backlog after the last replica disconnects, 0 = forever";
    MIN_REPLICAS_TO_WRITE: u64 = compat "min-replicas-to-write", number(0, MAX), Live, "0",
        "refuse writes unless this many replicas are within min-replicas-max-lag";
    MIN_REPLICAS_MAX_LAG: u64 = compat "min-replicas-max-lag", number(0, MAX), Live, "10",
        "maximum seconds since a replica's last acknowledgement, for min-replicas-to-write; 0 = no check";
    SHUTDOWN_TIMEOUT: Duration = compat "shutdown-timeout", number(0, MAX), Live, "10",
        "seconds that a shutdown waits for replicas to catch up, or for commands that it has forwarded to a leader";
    REPLICA_SERVE_STALE_DATA: bool = compat "replica-serve-stale-data", Flag, Live, "yes",
        "serve reads on a replica while the link to its master is down";
    REPLICA_PRIORITY: u64 = compat "replica-priority", number(0, MAX), Live, "100",
        "order in which Sentinel promotes replicas, lowest first; 0 = never";
    REPLICA_ANNOUNCE_IP: String = compat "replica-announce-ip", Text, Live, "",
        "IP address that a replica advertises to its master";
    REPLICA_ANNOUNCE_PORT: u16 = compat "replica-announce-port", number(0, 65535), Live, "0",
        "port that a replica advertises to its master; 0 = port, or tls-port with tls-replication";
    REPLICA_ANNOUNCED: bool = compat "replica-announced", Flag, Live, "yes",
        "let Sentinel list this replica to clients";
    ENABLE_PROTECTED_CONFIGS: DebugCommand = compat "enable-protected-configs", Word(DebugCommand::WORDS), AtStart, "no",
        "allow CONFIG SET dbfilename: no, local (clients on this machine) or yes";
    SOCKET_MARK_ID: u32 = compat "socket-mark-id", number(0, u32::MAX as i64), AtStart, "0",
        "firewall mark (SO_MARK) for client connections on Linux, 0 = none";
    BIND_SOURCE_ADDR: Option<IpAddr> = compat "bind-source-addr", Text, Live, "",
        "source address of a replica's connection to its master";
    SYSLOG_ENABLED: bool = compat "syslog-enabled", Flag, AtStart, "no",
        "also send the log to syslog";
    SYSLOG_IDENT: String = compat "syslog-ident", Text, AtStart, "redis",
        "program name in syslog";
    SYSLOG_FACILITY: String = compat "syslog-facility", Word(&["user", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7"]), AtStart, "local0",
        "syslog facility: user, or local0 to local7";
    ENABLE_DEBUG_COMMAND in debug_command: DebugCommand = compat "enable-debug-command", Word(DebugCommand::WORDS), AtStart, "no",
        "allow DEBUG: no, local (clients on this machine) or yes";
    TLS_PORT: u16 = compat "tls-port", number(0, 65535), Live, "0",
        "TCP port for TLS clients, 0 = none";
    TLS_CERT_FILE: String = compat "tls-cert-file", Text, Live, "",
        "the server's certificate and its chain, in PEM format";
    TLS_KEY_FILE: String = compat "tls-key-file", Text, Live, "",
        "unencrypted private key for tls-cert-file";
    TLS_CA_CERT_FILE: String = compat "tls-ca-cert-file", Text, Live, "",
        "CA certificates that verify clients and masters";
    TLS_CA_CERT_DIR: String = compat "tls-ca-cert-dir", Text, Live, "",
        "directory of CA certificates that verify clients and masters";
    TLS_AUTH_CLIENTS: ClientAuth = compat "tls-auth-clients", Word(ClientAuth::WORDS), Live, "yes",
        "require client certificates: yes, no, or optional (verified if presented)";
    TLS_AUTH_CLIENTS_USER: String = compat "tls-auth-clients-user", Text, Live, "off",
        "client certificate field to use as the ACL user name: CN, URI or off";
    TLS_AUTO_RELOAD_INTERVAL: Duration = compat "tls-auto-reload-interval", number(0, MAX), Live, "60",
        "seconds between checks for renewed certificates, 0 = only on CONFIG SET";
    TLS_REPLICATION: bool = compat "tls-replication", Flag, Live, "no",
        "connect to the master over TLS";
    TLS_MASTER_NAME: String = compat "tls-master-name", Text, Live, "",
        "name that the master's certificate must have; empty = the host in replicaof, * = any";
    TLS_CLIENT_CERT_FILE: String = compat "tls-client-cert-file", Text, Live, "",
        "certificate that a replica presents to its master; empty = tls-cert-file";
    TLS_CLIENT_KEY_FILE: String = compat "tls-client-key-file", Text, Live, "",
        "private key for tls-client-cert-file";
    TLS_PROTOCOLS: String = compat "tls-protocols", Text, Live, "",
        "allowed TLS versions, such as \"TLSv1.2 TLSv1.3\"; empty = both";
    TLS_CIPHERS: String = compat "tls-ciphers", Text, Live, "",
        "allowed TLS 1.2 ciphers, in OpenSSL syntax; empty = all";
    TLS_CIPHERSUITES: String = compat "tls-ciphersuites", Text, Live, "",
        "allowed TLS 1.3 cipher suites, in OpenSSL syntax; empty = all";
    TLS_PREFER_SERVER_CIPHERS: bool = compat "tls-prefer-server-ciphers", Flag, Live, "no",
        "prefer the server's cipher order over the client's";
    TLS_SESSION_CACHING: bool = compat "tls-session-caching", Flag, Live, "yes",
        "let clients resume TLS sessions";
    TLS_SESSION_CACHE_SIZE: usize = compat "tls-session-cache-size", number(0, MAX), Live, "20480",
        "maximum number of cached TLS sessions, capped at 131072; 0 = the cap";
}

/// Size thresholds for the compact encodings that `OBJECT ENCODING` reports.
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

/// Applies `leave-out-types` and the Bloom filter defaults to the databases.
pub(crate) fn configure_modules(config: &Config, settings: &ModuleSettings) {
    settings.leave_out(config.value(LEAVE_OUT_TYPES));
    settings.set_bloom_defaults(BloomDefaults {
        error_rate: config.value(BF_ERROR_RATE).0,
        capacity: config.value(BF_INITIAL_SIZE),
        expansion: config.value(BF_EXPANSION_FACTOR),
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::parameters::SettingKind;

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

//! Generates settings from the server's settings table, which covers new boolean, enum and numeric settings
//! automatically.
//!
//! Each exclusion needs the setting's full name and a reason. A free-text setting needs either an entry in [`VALUES`]
//! or an exclusion.

use super::metadata::TUNED;
use crate::profile::table::{Combination, Row, rows::one_in};
use crate::program;
use aidb_sim::base::chooser::Salted;
use std::sync::OnceLock;

const SET_BY_SUPERVISOR: &str = "the supervisor sets it for the topology";
const SET_BY_GENERATOR: &str = "it must fit other settings or the steps, so the generator chooses it";
const PROCESS_WIDE: &str = "it acts on the real process, which all worlds share";
const NO_TLS: &str = "TLS for clients and masters is not simulated";
const NO_SOCKET: &str = "Unix sockets are not simulated";
const NO_LOGIN: &str = "clients and replicas of a run have no password for the default user";
const ANNOUNCED: &str = "clients and masters connect to the address that is announced";
const NEW_CLUSTER: &str = "it bootstraps a new cluster, which only an operator procedure may do";
const CHANGES_REPLIES: &str = "it changes replies, and the reference runs with its default";

/// Settings that are never generated from the table.
const EXCLUDED: &[(&str, &str)] = &[
    ("acl-pubsub-default", CHANGES_REPLIES),
    ("aclfile", SET_BY_SUPERVISOR),
    ("aof-load-corrupt-tail-max-size", "it discards acknowledged writes, which no checker may allow"),
    ("aof-load-truncated", "without it, an operator must truncate the file after every torn write"),
    ("appendfsync", SET_BY_GENERATOR),
    ("appendonly", SET_BY_GENERATOR),
    ("availability-zone", "the leader zone scenario sets it, on one node only so that no replica moves"),
    ("backup-name", "it matters only if two servers share a target, which no run has"),
    ("backup-target", SET_BY_GENERATOR),
    ("bind", SET_BY_SUPERVISOR),
    ("bind-source-addr", "a simulated machine has one address"),
    ("client-output-buffer-limit", SET_BY_GENERATOR),
    ("cluster-announce-bus-port", ANNOUNCED),
    ("cluster-announce-hostname", ANNOUNCED),
    ("cluster-announce-ip", ANNOUNCED),
    ("cluster-announce-port", ANNOUNCED),
    ("cluster-announce-tls-port", NO_TLS),
    ("cluster-copies", SET_BY_GENERATOR),
    ("cluster-enabled", SET_BY_SUPERVISOR),
    ("cluster-groups", SET_BY_SUPERVISOR),
    ("cluster-ignore-users", "it drops the guarantee that all nodes have the same users"),
    ("cluster-join", SET_BY_SUPERVISOR),
    ("cluster-keyspace-events", SET_BY_GENERATOR),
    ("cluster-leader-zone", "the leader zone scenario sets it, and checks its effect"),
    ("cluster-load", NEW_CLUSTER),
    ("cluster-load-backup", NEW_CLUSTER),
    ("cluster-nodes", SET_BY_SUPERVISOR),
    ("cluster-port", SET_BY_SUPERVISOR),
    ("cluster-preferred-endpoint-type", ANNOUNCED),
    ("cluster-recover", NEW_CLUSTER),
    ("cluster-recover-with", NEW_CLUSTER),
    ("cluster-rejoin", "the supervisor does not start a removed node again"),
    ("cluster-replace-after", "the metadata steps change it, and the register checker verifies it"),
    ("cluster-secret-file", SET_BY_SUPERVISOR),
    ("cluster-sentinel-port", SET_BY_SUPERVISOR),
    ("compatible-with", SET_BY_GENERATOR),
    ("confirm", "it accepts a loss, so only an operator who follows an error message sets it"),
    ("daemonize", PROCESS_WIDE),
    ("data-umask", PROCESS_WIDE),
    ("databases", CHANGES_REPLIES),
    ("dir", SET_BY_SUPERVISOR),
    ("enable-debug-command", "operators send DEBUG"),
    ("engine", SET_BY_GENERATOR),
    ("http-bind", "a simulated machine has one address"),
    ("http-port", SET_BY_GENERATOR),
    ("key-file", "faults locate their target in a table's plaintext; the engine profile covers encryption"),
    ("log-format", PROCESS_WIDE),
    ("logfile", PROCESS_WIDE),
    ("loglevel", PROCESS_WIDE),
    ("mapped-writes", PROCESS_WIDE),
    ("masterauth", NO_LOGIN),
    ("masterauth-file", NO_LOGIN),
    ("masteruser", NO_LOGIN),
    ("maxclients", "its low values lock the operator out; a client sets high ones"),
    ("maxdisk", SET_BY_GENERATOR),
    ("maxmemory", SET_BY_GENERATOR),
    ("maxmemory-policy", SET_BY_GENERATOR),
    ("min-replicas-max-lag", SET_BY_GENERATOR),
    ("min-replicas-to-write", SET_BY_GENERATOR),
    ("name-index", SET_BY_GENERATOR),
    ("notify-keyspace-events", SET_BY_GENERATOR),
    ("pidfile", PROCESS_WIDE),
    ("port", SET_BY_SUPERVISOR),
    ("protected-mode", SET_BY_SUPERVISOR),
    ("repl-allow-data-loss", "it discards acknowledged writes, which no checker may allow"),
    ("repl-ping-replica-period", SET_BY_GENERATOR),
    ("repl-timeout", SET_BY_GENERATOR),
    ("replica-announce-ip", ANNOUNCED),
    ("replica-announce-port", ANNOUNCED),
    ("replicaof", SET_BY_SUPERVISOR),
    ("requirepass", NO_LOGIN),
    ("requirepass-file", NO_LOGIN),
    ("save", SET_BY_GENERATOR),
    ("socket-mark-id", "the kernel's TCP is not simulated"),
    ("stream-node-max-bytes", CHANGES_REPLIES),
    ("stream-node-max-entries", CHANGES_REPLIES),
    ("supervised", PROCESS_WIDE),
    ("syslog-enabled", PROCESS_WIDE),
    ("syslog-facility", PROCESS_WIDE),
    ("syslog-ident", PROCESS_WIDE),
    ("threads", "the worker threads of tokio are not simulated"),
    ("tls-auth-clients", NO_TLS),
    ("tls-auth-clients-user", NO_TLS),
    ("tls-auto-reload-interval", NO_TLS),
    ("tls-ca-cert-dir", NO_TLS),
    ("tls-ca-cert-file", NO_TLS),
    ("tls-cert-file", NO_TLS),
    ("tls-ciphers", NO_TLS),
    ("tls-ciphersuites", NO_TLS),
    ("tls-client-cert-file", NO_TLS),
    ("tls-client-key-file", NO_TLS),
    ("tls-key-file", NO_TLS),
    ("tls-master-name", NO_TLS),
    ("tls-port", NO_TLS),
    ("tls-prefer-server-ciphers", NO_TLS),
    ("tls-protocols", NO_TLS),
    ("tls-replication", NO_TLS),
    ("tls-session-cache-size", NO_TLS),
    ("tls-session-caching", NO_TLS),
    ("unixsocket", NO_SOCKET),
    ("unixsocketgroup", NO_SOCKET),
    ("unixsocketperm", NO_SOCKET),
];

const READ_BY_CHECKERS: &str = "the checkers read it from the command line";

/// Settings that a generated `CONFIG SET` never changes.
const ONLY_AT_START: &[(&str, &str)] = &[
    ("bf-error-rate", READ_BY_CHECKERS),
    ("bf-expansion-factor", READ_BY_CHECKERS),
    ("bf-initial-size", READ_BY_CHECKERS),
    ("dbfilename", "the next start would look for the file under its previous name"),
    ("no-appendfsync-on-rewrite", READ_BY_CHECKERS),
    ("scrub-every", "runs that inject corruption rely on the scrub"),
];

/// A prerequisite without which a setting would be rejected or harmful.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    BackupTarget,
    /// A cluster node cannot save while its peers are stopping, so it would never exit.
    NoCluster,
}

/// Startup settings that are generated only if the run meets their prerequisite.
const NEEDS: &[(&str, Need)] = &[
    ("backup-at", Need::BackupTarget),
    ("backup-every", Need::BackupTarget),
    ("backup-keep", Need::BackupTarget),
    ("backup-restore-if-empty", Need::BackupTarget),
    ("shutdown-on-sigterm", Need::NoCluster),
];

/// Candidate values for free-text settings, and for durations whose full range would outlast a run.
const VALUES: &[(&str, &[&str])] = &[
    ("appenddirname", &["journal"]),
    ("appendfilename", &["commands.aof"]),
    ("backup-at", &["00:00", "13:37"]),
    ("backup-every", &["0", "2s", "2s"]),
    ("backup-keep", &["0", "1", "1", "2", "2", "2h 1d"]),
    ("bf-error-rate", &["0.000001", "0.1", "0.9"]),
    ("dbfilename", &["saved.rdb"]),
    ("latency-tracking-info-percentiles", &["0", "100"]),
    ("leave-out-types", &["vectorset"]),
    ("compaction-rate-limit", &["0", "20mb"]),
    ("maxmemory-clients", &["0", "100mb"]),
    ("scrub-every", &["0", "1s", "1h"]),
    ("shutdown-on-sigint", &["nosave", "now"]),
    ("shutdown-on-sigterm", &["default", "save", "nosave", "now", "force", "save now force"]),
    ("shutdown-timeout", &["0", "1", "10"]),
];

const EVICTION_POLICIES: [&str; 7] =
    ["allkeys-lru", "allkeys-lfu", "allkeys-random", "volatile-lru", "volatile-random", "volatile-ttl", "noeviction"];

/// A setting that runs may randomize.
struct Setting {
    name: &'static str,
    values: Vec<String>,
    /// Whether a generated `CONFIG SET` may change it.
    is_live: bool,
    need: Option<Need>,
}

impl Setting {
    /// Returns the setting's name and a random value, separated by a space.
    fn generate(&self, random: &mut Salted) -> String {
        let at = random.below(self.values.len() as u64) as usize;
        format!("{} {}", self.name, self.values[at])
    }
}

fn lookup<T: Copy>(table: &[(&str, T)], name: &str) -> Option<T> {
    table.iter().find(|(listed, _)| *listed == name).map(|(_, value)| *value)
}

/// Lists the settings that runs may randomize.
///
/// # Panics
/// A table in this file lists an unknown setting, or a setting has no candidate values.
fn candidates() -> &'static [Setting] {
    static CANDIDATES: OnceLock<Vec<Setting>> = OnceLock::new();
    CANDIDATES.get_or_init(|| {
        let all = program::settings(false);
        let live = program::settings(true);

        let mut listed: Vec<&str> = EXCLUDED.iter().chain(ONLY_AT_START).map(|(name, _)| *name).collect();
        listed.extend(NEEDS.iter().map(|(name, _)| *name));
        listed.extend(VALUES.iter().map(|(name, _)| *name));
        for name in listed {
            assert!(all.iter().any(|(known, _)| *known == name), "the server has no setting {name}");
        }

        let mut settings = Vec::new();
        for (name, own_values) in all.into_iter().filter(|(name, _)| lookup(EXCLUDED, name).is_none()) {
            let values: Vec<String> = match lookup(VALUES, name) {
                Some(values) => values.iter().copied().map(str::to_owned).collect(),
                None => own_values.split_whitespace().map(str::to_owned).collect(),
            };
            assert!(!values.is_empty(), "setting {name} needs values or an exclusion in {}", file!());

            let is_reserved = lookup(ONLY_AT_START, name).is_some() || TUNED.contains(&name);
            let is_live = !is_reserved && live.iter().any(|(known, _)| *known == name);
            settings.push(Setting { name, values, is_live, need: lookup(NEEDS, name) });
        }
        settings
    })
}

/// Picks a setting and value that are valid for `CONFIG SET` in any run.
pub(super) fn generate(random: &mut Salted) -> String {
    let live: Vec<&Setting> = unconditional().filter(|setting| setting.is_live).collect();
    random.pick(&live).generate(random)
}

/// Picks a value for each setting with this `need`.
pub(super) fn generate_all_with(random: &mut Salted, need: Need) -> Vec<String> {
    candidates().iter().filter(|setting| setting.need == Some(need)).map(|setting| setting.generate(random)).collect()
}

fn unconditional() -> impl Iterator<Item = &'static Setting> {
    candidates().iter().filter(|setting| setting.need.is_none())
}

/// Returns a row of the combination table for each setting that is valid in any run.
pub(super) fn rows() -> Vec<Row> {
    unconditional().map(|setting| (setting.name, one_in(20))).collect()
}

/// Picks a value for each setting that `combination` enables.
pub(super) fn generate_enabled(random: &mut Salted, combination: &Combination) -> Vec<String> {
    unconditional().filter(|setting| combination.has(setting.name)).map(|setting| setting.generate(random)).collect()
}

/// Picks a size limit and an eviction policy.
pub(super) fn generate_cache(random: &mut Salted, is_on_disk: bool) -> Vec<String> {
    let mut flags = Vec::new();
    if is_on_disk {
        // A little over 1 MiB of the limit is set aside for garbage, which leaves 40 to 240 KiB for data.
        flags.push(format!("maxdisk {}kb", random.pick(&[1100, 1150, 1300])));
        // The checkers recognize a cache by `maxmemory`, and the generated values would compress to nothing.
        flags.extend(["maxmemory 100mb", "compression none"].map(str::to_owned));
    } else {
        flags.push(format!("maxmemory {}kb", random.pick(&[150, 300, 600])));
    }
    flags.push(format!("maxmemory-policy {}", random.pick(&EVICTION_POLICIES)));
    flags
}

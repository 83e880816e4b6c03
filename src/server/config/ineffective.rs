//! Detects settings that this server accepts but does not honor.
//!
//! Each is listed in `INFO`, and logged as a warning at startup and whenever `CONFIG SET` changes it. A Redis setting
//! with no effect is reported when it differs from its default. Others are reported only with a particular engine or in
//! a cluster.

use super::parameters::Parameter;
use super::value::Supervisor;
use super::{Config, EngineKind, setting};
use crate::user::DEFAULT;
use crate::user::set::UserSet;

/// A setting that is not honored, with the reason and remedy.
pub(crate) type IneffectiveSetting = (&'static str, &'static str);

/// Lists the settings that are not honored, given these `users`.
pub(crate) fn ineffective_settings(config: &Config, users: &UserSet) -> Vec<IneffectiveSetting> {
    let is = |name, word: &str| {
        Parameter::find(name).is_some_and(|found| config.has(found) && config.get(found).eq_ignore_ascii_case(word))
    };
    let password = config.requirepass.reveal();
    let is_node = config.is_in_cluster();
    let rules = [
        (
            "repl-backlog-disk-size",
            config.given(setting::REPL_BACKLOG_DISK_SIZE).is_some_and(|bytes| bytes != 0) && !config.logs_writes(),
            "the memory engine keeps an on-disk backlog only with appendonly yes",
        ),
        (
            "repl-diskless-load",
            is_node && config.flushes_before_load(),
            "a cluster keeps its old data until the full resync is complete",
        ),
        (
            "min-replicas-to-write",
            is_node && config.value(setting::MIN_REPLICAS_TO_WRITE) > 0,
            "in a cluster each write waits for a majority of its replicas",
        ),
        (
            "cluster-require-full-coverage",
            is_node && is("cluster-require-full-coverage", "yes"),
            "slots that have a leader are served while others have none",
        ),
        (
            "supervised",
            config.value(setting::SUPERVISED) == Supervisor::Upstart,
            "only systemd readiness notification is supported",
        ),
        (
            "requirepass",
            !password.is_empty() && !users[DEFAULT].requires(password),
            "the default user's ACL rules take precedence: change its password with ACL SETUSER, and save the users",
        ),
    ];
    let rules = rules.into_iter().chain(restore_rules(config)).chain(disk_engine_rules(config));
    let is_changed = |name: &&'static str| Parameter::find(name).is_some_and(|found| !is(name, found.default));
    let kept = config.without_effect().filter(is_changed).filter_map(|name| Some((name, instead(name)?)));
    rules.filter(|(_, applies, _)| *applies).map(|(name, _, why)| (name, why)).chain(kept).collect()
}

/// Lists the settings that only the disk engine honors.
fn disk_engine_rules(config: &Config) -> [(&'static str, bool, &'static str); 4] {
    [
        setting::MAXDISK.parameter,
        setting::NAME_INDEX.parameter,
        setting::COMPRESSION.parameter,
        setting::COMPACTION_RATE_LIMIT.parameter,
    ]
    .map(|parameter| {
        let is_ignored = config.engine == EngineKind::Memory && config.get(parameter) != parameter.default;
        (parameter.name, is_ignored, "it applies only to --engine aidb")
    })
}

/// Lists the configurations in which `backup-restore-if-empty` has no effect.
fn restore_rules(config: &Config) -> [(&'static str, bool, &'static str); 2] {
    let name = setting::BACKUP_RESTORE_IF_EMPTY.name();
    let restores = config.value(setting::BACKUP_RESTORE_IF_EMPTY);
    let is_unlisted = config.is_in_cluster() && config.value(setting::CLUSTER_NODES).is_empty();
    [
        (name, restores && config.value(setting::REPLICAOF).is_some(), "a replica gets its data from its master"),
        (name, restores && is_unlisted, "only the first node of cluster-nodes restores a cluster"),
    ]
}

/// Explains why a Redis setting is ignored. Returns `None` if the server already behaves as requested.
fn instead(name: &str) -> Option<&'static str> {
    Some(match name {
        "cluster-require-full-coverage" | "sanitize-dump-payload" | "tls-cluster" => return None,
        "tls-key-file-pass" | "tls-client-key-file-pass" => {
            "password-protected key files are not supported; decrypt the key with openssl pkey"
        }
        "tls-dh-params-file" => "only elliptic-curve key exchange is supported",
        "propagation-error-behavior" => "a replica handles such errors with a full resync",
        "replica-read-only" => "replicas are always read-only",
        "replica-ignore-maxmemory" => "a replica removes only the keys that its master removes",
        "cluster-allow-reads-when-down" => "a read needs a majority of the replicas",
        "cluster-replica-no-failover" => "any replica may become its group's leader",
        "io-threads" => "use the threads setting instead",
        "oom-score-adj" | "oom-score-adj-values" => "set OOMScoreAdjust in the systemd unit, or use choom",
        _ if name.ends_with("-cpulist") => "set CPUAffinity in the systemd unit, or use taskset",
        _ => "it is only stored, for tools that read it",
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::user::set::default_alone;

    fn names(settings: &[(&str, &str)]) -> Vec<&'static str> {
        let mut config = Config::default();
        for (name, value) in settings {
            config.set(name, value).unwrap();
        }
        ineffective_settings(&config, &default_alone("")).into_iter().map(|(name, _)| name).collect()
    }

    #[test]
    fn settings_for_the_other_engine_are_reported() {
        assert!(names(&[("compression", "zstd")]).is_empty());
        assert_eq!(names(&[("compression", "zstd"), ("engine", "memory")]), ["compression"]);
    }

    #[test]
    fn settings_of_redis_are_named_once_they_differ_from_their_default() {
        assert!(names(&[("replica-read-only", "YES"), ("hz", "10"), ("tls-auth-clients-user", "off")]).is_empty());
        assert_eq!(names(&[("slave-read-only", "no"), ("hz", "20")]), ["hz", "replica-read-only"]);
    }
}

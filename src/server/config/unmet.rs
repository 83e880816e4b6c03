//! Settings that are accepted, and do not hold in this server.
//!
//! Each gets a warning at the start and after `CONFIG SET`, and `INFO` names it. A setting of Redis without effect is among them once its
//! value differs from the default. Other settings are among them only beside a certain engine, or in a cluster.

use super::parameters::Parameter;
use super::{Config, EngineKind};
use crate::server::Server;

/// A setting that does not hold, with the reason and the way out.
pub(super) type Unmet = (&'static str, &'static str);

impl Server {
    /// Lists the settings that do not hold.
    pub(crate) fn unmet_settings(&self) -> Vec<Unmet> {
        let config = self.config();
        let mut unmet = unmet(&config);
        if !config.requirepass.is_empty() && !self.users.requires(config.requirepass.reveal()) {
            unmet.push(("requirepass", "the rules of the user default decide who may log in"));
        }
        unmet
    }

    /// Logs the settings that do not hold, except for those that are `known`.
    pub(crate) fn warn_of_unmet_settings(&self, known: &[Unmet]) {
        for (name, why) in self.unmet_settings().into_iter().filter(|unmet| !known.contains(unmet)) {
            tracing::warn!("{name} has no effect: {why}");
        }
    }
}

fn unmet(config: &Config) -> Vec<Unmet> {
    let is = |name, word: &str| config.given(name).is_some_and(|value| value.eq_ignore_ascii_case(word));
    let (is_on_disk, is_node) = (config.engine == EngineKind::Aidb, config.is_in_cluster());
    let names_users = is("tls-auth-clients-user", "CN") || is("tls-auth-clients-user", "URI");
    let rules = [
        (
            "save",
            is_on_disk && !config.save_points.is_empty(),
            "data on disk goes to the RDB file only by SAVE and BGSAVE; send one of them before a job copies that file",
        ),
        (
            "key-file",
            !is_on_disk && !config.key_file.as_os_str().is_empty(),
            "RDB and append-only files of data in memory are not encrypted; --engine aidb encrypts its data",
        ),
        (
            "tls-auth-clients-user",
            config.given("tls-auth-clients-user").is_some() && !names_users && !is("tls-auth-clients-user", "off"),
            "the fields of a certificate that name a user are CN and URI",
        ),
        (
            "tls-auth-clients-user",
            names_users && is("tls-auth-clients", "no"),
            "clients show no certificate under tls-auth-clients no",
        ),
        (
            "repl-backlog-disk-size",
            config.given("repl-backlog-disk-size").is_some_and(|bytes| bytes != "0") && !config.logs_writes(),
            "data in memory has a backlog on disk only with appendonly yes",
        ),
        (
            "repl-diskless-load",
            is_node && config.flushes_before_load(),
            "a cluster keeps its old data until the copy is complete",
        ),
        (
            "min-replicas-to-write",
            is_node && config.number("min-replicas-to-write") > 0,
            "in a cluster each write waits for a majority of its copies",
        ),
        (
            "cluster-require-full-coverage",
            is_node && is("cluster-require-full-coverage", "yes"),
            "slots that have a leader are served while others have none",
        ),
        ("supervised", is("supervised", "upstart"), "only systemd is told when the server is ready"),
    ];
    let is_changed = |name: &&'static str| Parameter::find(name).is_some_and(|found| !is(name, found.default));
    let kept = config.without_effect().filter(is_changed).filter_map(|name| Some((name, instead(config, name)?)));
    rules.into_iter().filter(|(_, applies, _)| *applies).map(|(name, _, why)| (name, why)).chain(kept).collect()
}

/// Tells what this server does instead of a setting of Redis; `None` if that is what the changed setting asks for.
fn instead(config: &Config, name: &str) -> Option<&'static str> {
    Some(match name {
        "cluster-require-full-coverage" | "sanitize-dump-payload" => return None,
        "tls-cluster" if !config.text("cluster-secret-file").is_empty() => return None,
        "tls-cluster" => "cluster-secret-file encrypts the links between nodes",
        "replica-read-only" => "a replica takes no writes",
        "replica-ignore-maxmemory" => "a replica removes only the keys that its master removes",
        "cluster-allow-reads-when-down" => "a read needs a majority of the copies",
        "cluster-replica-no-failover" => "each node with a copy may become its leader",
        "hide-user-data-from-log" => "errors in the log may name keys",
        "io-threads" => "the setting threads chooses the number of threads",
        "oom-score-adj" | "oom-score-adj-values" => "set OOMScoreAdjust in the unit of systemd, or use choom",
        _ if name.ends_with("-cpulist") => "set CPUAffinity in the unit of systemd, or use taskset",
        _ => "it is only stored, for tools that read it",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(settings: &[(&str, &str)]) -> Vec<&'static str> {
        let mut config = Config::default();
        settings.iter().for_each(|(name, value)| config.set(name, value).unwrap());
        unmet(&config).into_iter().map(|(name, _)| name).collect()
    }

    #[test]
    fn settings_of_one_engine_are_named_beside_the_other() {
        let both = [("save", "60 1"), ("key-file", "keys")];
        assert_eq!(names(&both), ["save"]);
        assert_eq!(names(&[both[0], both[1], ("engine", "memory")]), ["key-file"]);
    }

    #[test]
    fn settings_of_redis_are_named_once_they_differ_from_their_default() {
        assert!(names(&[("replica-read-only", "YES"), ("hz", "10"), ("tls-auth-clients-user", "off")]).is_empty());
        assert_eq!(names(&[("slave-read-only", "no"), ("hz", "20")]), ["hz", "replica-read-only"]);
        assert_eq!(names(&[("tls-auth-clients-user", "OU")]), ["tls-auth-clients-user"]);
    }
}

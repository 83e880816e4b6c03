//! Security settings, each of which either takes effect or stops the server, and the operator's confirmations.

use super::value::ClientAuth;
use super::{Config, DebugCommand, EngineKind, setting};
use crate::config::parameters::Parameter;
use aidb_redis::repository::restore::is_free_name;

/// A change that the server refuses unless `confirm` lists it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Confirmation {
    /// Starting with other files than those that have the latest writes.
    Storage,
    /// Starting without the password that the data had.
    NoPassword,
    /// Loading a file although some of the data cannot be loaded, or may be elsewhere.
    IncompleteLoad,
}

impl Confirmation {
    const ALL: [Confirmation; 3] = [Confirmation::Storage, Confirmation::NoPassword, Confirmation::IncompleteLoad];

    fn word(self) -> &'static str {
        match self {
            Confirmation::Storage => "storage",
            Confirmation::NoPassword => "no-password",
            Confirmation::IncompleteLoad => "incomplete-load",
        }
    }
}

impl Config {
    pub(crate) fn confirms(&self, change: Confirmation) -> bool {
        self.value(setting::CONFIRM).iter().any(|word| word == change.word())
    }

    /// Clears `confirm`, which applies only to the start that it was given for.
    pub(crate) fn forget_confirmations(&mut self) {
        self.sources.given.0.remove(setting::CONFIRM.name());
    }

    /// Returns true if this is a path setting that `enable-protected-configs` forbids the client to change.
    pub(crate) fn protects(&self, name: &str, is_local: bool) -> bool {
        let is_path_setting = Parameter::find(name).is_some_and(|found| ["dir", "dbfilename"].contains(&found.name));
        match self.value(setting::ENABLE_PROTECTED_CONFIGS) {
            DebugCommand::Yes => false,
            DebugCommand::Local => is_path_setting && !is_local,
            DebugCommand::No => is_path_setting,
        }
    }

    /// Returns whether clients must use TLS on TCP, which holds with `tls-port` unless `port` asks for plaintext too.
    pub(crate) fn is_tls_only(&self) -> bool {
        let is_chosen = self.has(setting::PORT.parameter) || self.port != setting::PORT.default();
        self.value(setting::TLS_PORT) != 0 && !(is_chosen && self.port != 0)
    }

    fn has_key_file(&self) -> bool {
        !self.key_file.as_os_str().is_empty()
    }

    /// Checks that the server may write `file`, whose format has no encryption.
    pub(crate) fn check_plaintext_file(&self, file: &str) -> Result<(), String> {
        if !self.has_key_file() {
            return Ok(());
        }
        Err(format!(
            "key-file is set, but {file} cannot be encrypted: use BACKUP, or `redis-cli --rdb` for a plaintext copy"
        ))
    }

    /// Checks that every security setting can take effect.
    pub(crate) fn validate_security(&self) -> Result<(), String> {
        let words = Confirmation::ALL.map(Confirmation::word);
        if let Some(word) = self.value(setting::CONFIRM).iter().find(|word| !words.contains(&word.as_str())) {
            return Err(format!("confirm: \"{word}\" is not one of {}", words.join(", ")));
        }
        if !is_free_name(&self.dbfilename) || self.dbfilename == self.value(setting::ACLFILE) {
            return Err(format!("dbfilename: the server needs the name {} for another file", self.dbfilename));
        }

        if self.has_key_file() && self.engine == EngineKind::Memory {
            return Err("key-file: the memory engine's files cannot be encrypted; use --engine aidb".to_owned());
        }
        let saves_at_end = [setting::SHUTDOWN_ON_SIGTERM, setting::SHUTDOWN_ON_SIGINT]
            .iter()
            .any(|options| self.value(*options).split(' ').any(|option| option.eq_ignore_ascii_case("save")));
        if saves_at_end || !self.save_points().is_empty() {
            self.check_plaintext_file("an RDB file").map_err(|why| format!("save: {why}"))?;
        }

        self.validate_tls()
    }

    fn validate_tls(&self) -> Result<(), String> {
        let user_field = self.value(setting::TLS_AUTH_CLIENTS_USER).to_ascii_uppercase();
        if !["OFF", "CN", "URI"].contains(&&*user_field) {
            return Err("tls-auth-clients-user: only the certificate fields CN and URI can name a user".to_owned());
        }
        if user_field != "OFF" && self.value(setting::TLS_AUTH_CLIENTS) == ClientAuth::No {
            return Err("tls-auth-clients-user: clients present no certificate with tls-auth-clients no".to_owned());
        }

        let wants_encrypted_bus = Parameter::find("tls-cluster").is_some_and(|found| self.get(found) == "yes");
        if wants_encrypted_bus && self.is_in_cluster() && self.value(setting::CLUSTER_SECRET_FILE).is_empty() {
            return Err("tls-cluster: set cluster-secret-file, which encrypts the links between nodes".to_owned());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(settings: &str) -> Result<Config, String> {
        let mut config = Config::default();
        for (name, value) in settings.split(';').filter_map(|setting| setting.split_once('=')) {
            config.set(name, value)?;
        }
        config.validate().map(|()| config)
    }

    #[test]
    fn file_names_are_protected_by_default() {
        assert!(Config::default().protects("dbfilename", true));
        for (allowed, here, elsewhere) in [("no", true, true), ("local", false, true), ("yes", false, false)] {
            let config = config(&format!("enable-protected-configs={allowed}")).unwrap();
            assert_eq!((config.protects("dbfilename", true), config.protects("dbfilename", false)), (here, elsewhere));
            assert!(!config.protects("timeout", false));
        }
    }

    #[test]
    fn a_security_setting_that_cannot_take_effect_is_an_error() {
        for (settings, blamed) in [
            ("key-file=keys;engine=memory", "key-file"),
            ("key-file=keys;save=60 1", "save"),
            ("key-file=keys;shutdown-on-sigterm=now save", "save"),
            ("hide-user-data-from-log=yes", "not supported"),
            ("tls-auth-clients-user=OU", "tls-auth-clients-user"),
            ("tls-auth-clients-user=CN;tls-auth-clients=no", "tls-auth-clients-user"),
            ("tls-cluster=yes;cluster-enabled=yes", "tls-cluster"),
            ("dbfilename=CURRENT", "dbfilename"),
            ("dbfilename=dataset", "dbfilename"),
            ("dbfilename=users;aclfile=users", "dbfilename"),
            ("confirm=storage everything", "confirm"),
        ] {
            let why = config(settings).unwrap_err();
            assert!(why.contains(blamed), "{settings}: {why}");
        }
    }

    #[test]
    fn a_tls_port_closes_the_plaintext_port_unless_that_is_set() {
        for (settings, is_tls_only) in
            [("", false), ("tls-port=6380", true), ("tls-port=6380;port=0", true), ("tls-port=6380;port=6379", false)]
        {
            assert_eq!(config(settings).unwrap().is_tls_only(), is_tls_only, "{settings}");
        }
    }
}

//! The `password-history` file, which persists a [`PasswordHistory`] across restarts. It is encrypted if the data is.

use std::io::ErrorKind;

use super::opening::keys;
use crate::env::{Disk, Env, read_file, write_file_atomic};
use crate::log::KeyRing;
use crate::log::sealed::format::{seal, unseal};
use crate::repository::restore::SETTINGS_FILE;
use crate::server::config::{Config, EngineKind, setting};
use crate::server::error::ServerError;
use crate::server::host::HostEnv;
use crate::server::user::history::PasswordHistory;

const FILE: &str = "password-history";

/// Returns whether `requirepass` came from an environment variable or a password file.
fn is_external(config: &Config) -> bool {
    config.is_external(setting::REQUIREPASS.parameter)
}

/// Returns whether to keep a history. It is needed when stored ACL rules could override an externally supplied
/// password. Cluster nodes always keep one, since they may get their first password later.
fn needs_history(config: &Config) -> bool {
    let stores_rules = config.sources.origin.is_some() || !config.value(setting::ACLFILE).is_empty();
    config.is_in_cluster() || is_external(config) && stores_rules
}

/// Reads the history and adds the currently configured password.
pub(crate) fn read(config: &Config) -> PasswordHistory {
    let path = config.data_dir.join(FILE);
    let read = || match read_file(HostEnv.disk(), &path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Ok(if config.has_file(SETTINGS_FILE) { PasswordHistory::UNKNOWN.to_vec() } else { Vec::new() })
        }
        bytes => Ok(unseal(data_keys(config)?.as_ref(), &path, &bytes?)?),
    };

    // Only warn, because the file's encryption key may be retired. An overridden password is reported separately.
    let warn = |why: &ServerError| {
        tracing::warn!(
            path = %path.display(),
            error = %why,
            "cannot read the password history; a password change may be missed"
        )
    };
    let stored = if is_external(config) && needs_history(config) { read().inspect_err(warn).ok() } else { None };
    PasswordHistory::new(&stored.unwrap_or_default(), config.requirepass.reveal())
}

/// Saves the history. Call this once the configured password is active.
pub(crate) fn write(config: &Config) {
    let disk = HostEnv.disk();
    let path = config.data_dir.join(FILE);
    let write = || -> Result<(), ServerError> {
        let bytes = seal(&HostEnv, data_keys(config)?.as_ref(), config.sources.password_history.encode());
        if read_file(disk, &path).is_ok_and(|stored| stored == bytes) {
            return Ok(());
        }
        Ok(disk.create_dir_all(&config.data_dir).and_then(|()| write_file_atomic(disk, &path, &bytes))?)
    };

    if needs_history(config)
        && let Err(why) = write()
    {
        tracing::warn!(
            path = %path.display(),
            error = %why,
            "cannot write the password history; the next start may miss a password change"
        );
    }
}

fn data_keys(config: &Config) -> Result<Option<KeyRing>, ServerError> {
    if config.engine == EngineKind::Aidb { keys(&HostEnv, &config.key_file) } else { Ok(None) }
}

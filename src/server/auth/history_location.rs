//! Finds a server's password history in a data directory that several memory-engine servers may share.
//!
//! The first server uses `password-history`, which earlier releases and restores also write, and each further one uses
//! `password-history-OWNER`. A record names its [`Owner`] by address, data files and settings files. It still belongs to
//! a server if one of the three has changed, because losing the history would revive the passwords that it has retired.
//!
//! **Invariant:** a server does not overwrite another server's record. **Checked by**
//! `servers_that_share_a_directory_keep_their_own_histories`.
//!
//! **Limits:** servers that differ in only one of the three count as the same server. If two servers create their first
//! record at the same instant, one of the records may be lost.

use std::path::{Path, PathBuf};

use crate::config::{Config, EngineKind, setting};
use crate::user::hash;
use aidb_env::{Env, read_file};
use aidb_redis::repository::key_rotation::is_sealed;
use aidb_redis::repository::saved_history::PASSWORD_HISTORY_FILE;
use aidb_redis::repository::saved_history::format::{Digest, Owner, PasswordRecord};

/// The number of an owner's properties that may change between two starts.
const DISTANCE_MAX: usize = 1;

/// Where a server keeps its history.
pub(super) struct Location {
    pub(super) path: PathBuf,
    /// The record to continue if that file does not exist yet.
    pub(super) inherited: Option<PasswordRecord>,
}

/// Returns the identity of the server that starts with these settings.
pub(super) fn owner_of(config: &Config) -> Owner {
    let address =
        [setting::PORT.parameter, setting::TLS_PORT.parameter, setting::BIND.parameter, setting::UNIXSOCKET.parameter];
    let data = [setting::DBFILENAME.parameter, setting::APPENDDIRNAME.parameter, setting::APPENDFILENAME.parameter];
    let address = address.map(|parameter| config.get(parameter)).join("\0");
    let data = data.map(|parameter| config.get(parameter)).join("\0");

    let settings_file = config.sources.origin.as_ref().map(|origin| origin.path.display().to_string());
    let settings = [settings_file.unwrap_or_default(), config.value(setting::ACLFILE)].join("\0");
    Owner::of([address.as_bytes(), data.as_bytes(), settings.as_bytes()])
}

/// Returns whether the settings have a file in which the `default` user's rules can be saved.
pub(super) fn stores_rules(config: &Config) -> bool {
    config.sources.origin.is_some() || !config.value(setting::ACLFILE).is_empty()
}

/// Chooses the file of the server that starts with these settings.
pub(super) fn locate(config: &Config, owner: Owner) -> Location {
    let first = config.data_dir.join(PASSWORD_HISTORY_FILE);
    if !may_share_dir(config) {
        return Location { path: first, inherited: None };
    }
    if let Some(path) = find_own(config, owner) {
        return Location { path, inherited: None };
    }
    let Some(record) = read(&first) else { return Location { path: first, inherited: None } };

    // Releases up to 0.4.0 keep one record for all servers with an external password, and none for other servers.
    let had_record = config.is_external(setting::REQUIREPASS.parameter) && stores_rules(config);
    let is_restored = !record.initial.is_empty();
    let has_same_password = record.configured == Digest::of(&hash(config.requirepass.reveal().as_bytes()));
    if record.owner.is_none() && (had_record || is_restored || has_same_password) {
        return Location { path: first, inherited: None };
    }

    // Another server may have taken over such a common record, along with the passwords that this one has retired.
    let PasswordRecord { configured, retired, .. } = record;
    let common = PasswordRecord { configured, retired, ..PasswordRecord::default() };
    Location { path: own_path(config, owner), inherited: (had_record && !common.retired.is_empty()).then_some(common) }
}

/// Returns the file to use instead of `path` if another server has written that since it was located.
pub(super) fn relocate(config: &Config, owner: Owner, path: &Path) -> Option<PathBuf> {
    let is_taken = may_share_dir(config) && distance(path, owner).is_some_and(|distance| distance > DISTANCE_MAX);
    is_taken.then(|| own_path(config, owner))
}

fn may_share_dir(config: &Config) -> bool {
    config.engine == EngineKind::Memory && !config.is_in_cluster()
}

fn own_path(config: &Config, owner: Owner) -> PathBuf {
    config.data_dir.join(format!("{PASSWORD_HISTORY_FILE}-{owner}"))
}

fn histories(config: &Config) -> Vec<PathBuf> {
    let is_history = |name: &str| {
        let suffix = name.strip_prefix(PASSWORD_HISTORY_FILE);
        suffix.is_some_and(|suffix| suffix.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit()))
    };
    let entries = Env::current().disk().list(&config.data_dir).unwrap_or_default();
    let histories = entries.iter().filter(|entry| is_history(&entry.name.to_string_lossy()));
    histories.map(|entry| config.data_dir.join(&entry.name)).collect()
}

/// Returns the file whose owner is closest to `owner`, if it is close enough.
fn find_own(config: &Config, owner: Owner) -> Option<PathBuf> {
    // A corrupt file is recognized by its name, so that the start reports it.
    let named = own_path(config, owner);
    let rank = |path: PathBuf| Some((distance(&path, owner).or((path == named).then_some(0))?, path));
    let closest = histories(config).into_iter().filter_map(rank).min();
    closest.filter(|(distance, _)| *distance <= DISTANCE_MAX).map(|(_, path)| path)
}

fn distance(path: &Path, owner: Owner) -> Option<usize> {
    Some(read(path)?.owner?.distance(owner))
}

/// Reads a record of the memory engine, which is never encrypted.
fn read(path: &Path) -> Option<PasswordRecord> {
    let bytes = read_file(Env::current().disk(), path).ok().filter(|bytes| !is_sealed(bytes))?;
    PasswordRecord::decode(&bytes)
}

//! [`HistoryFile`]: keeps a [`PasswordHistory`] in the `password-history` file, which is encrypted if the data is.
//!
//! **Invariant:** a crash never hides a change of the password. The file is written before any users are saved, and in
//! a cluster only after the other nodes have a changed password. A start that is interrupted earlier therefore finds
//! the same change again. **Checked by** `sim/workloads/src/profile/node/audit/passwords.rs`.

use std::fmt;
use std::io::ErrorKind;
use std::path::PathBuf;

use super::history_location::{Location, locate, owner_of, relocate, stores_rules};
use crate::config::{Config, setting};
use crate::error::{ServerError, failure};
use crate::user::history::{Configured, Conflict, PasswordHistory, Previous};
use crate::user::set::{UserSet, with_default};
use crate::user::{DEFAULT, Hash, User};
use aidb_engine::log::KeyRing;
use aidb_engine::log::sealed::format::{seal, unseal};
use aidb_env::{Env, read_file, write_file_atomic};
use aidb_redis::repository::key_rotation::RESTORED_USERS_FILE;
use aidb_redis::repository::restore::SETTINGS_FILE;
use aidb_redis::repository::saved_history::format::{Owner, PasswordRecord};

/// A server's password history and its file. The default value records nothing.
#[derive(Default)]
pub(crate) struct HistoryFile {
    pub(crate) history: PasswordHistory,
    path: PathBuf,
    /// This server's identity at startup, which the next start is the most likely to have as well.
    owner: Option<Owner>,
    keys: Option<KeyRing>,
    /// Why the previous record is unreadable, if it is.
    read_error: Option<ServerError>,
    /// Whether the file exists, or stored rules or overridden settings could hide a change of the password.
    is_needed: bool,
    /// Whether the cluster has yet to get this node's changed password.
    pub(crate) is_unshared: bool,
    /// Whether this node has restored a cluster from a backup whose history has decided which password is newer.
    pub(crate) has_restored_history: bool,
    /// The record that this run has last written.
    written: Option<PasswordRecord>,
}

impl fmt::Debug for HistoryFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HistoryFile").field("path", &self.path).finish_non_exhaustive()
    }
}

/// Continues the history of the `previous` run with these settings, and updates the `default` user in `users`.
pub(crate) fn resume(previous: Previous, config: &Config, users: &mut UserSet) -> PasswordHistory {
    let overridden = Vec::from_iter(config.overridden_passwords().map(|source| source.hash));
    let is_external = config.is_external(setting::REQUIREPASS.parameter);
    let configured = Configured { requirepass: config.requirepass.reveal(), is_external, overridden: &overridden };
    PasswordHistory::start(previous, &configured, users)
}

impl HistoryFile {
    /// Reads the file, and returns the `listed` users with a `default` user that has the current password.
    pub(crate) fn open(config: &Config, keys: Option<KeyRing>, listed: UserSet) -> (HistoryFile, UserSet) {
        let owner = owner_of(config);
        let Location { path, inherited } = locate(config, owner);
        let read = || match read_file(Env::current().disk(), &path) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                let saved = config.sources.saved_history.as_ref().and_then(|saved| PasswordRecord::decode(&saved.0));
                if let Some(record) = saved.or(inherited) {
                    return Ok(Previous::Recorded(record));
                }
                let is_restored = !config.requirepass.is_empty() && config.has_file(SETTINGS_FILE);
                Ok(if is_restored { Previous::Restored } else { Previous::Unrecorded })
            }
            bytes => {
                let record = PasswordRecord::decode(&unseal(keys.as_ref(), &path, &bytes?)?);
                let record = record.ok_or_else(|| failure!("it is corrupt"))?;
                Ok(Previous::Recorded(PasswordRecord { owner: None, ..record }))
            }
        };
        let (previous, read_error) = match read() {
            Ok(previous) => (previous, None),
            Err(why) => (Previous::Unreadable, Some(why)),
        };

        let is_needed = config.is_in_cluster()
            || matches!(previous, Previous::Recorded(_) | Previous::Unreadable)
            || listed.contains_key(DEFAULT)
            || stores_rules(config) && !config.requirepass.is_empty()
            || config.overridden_passwords().next().is_some();

        let mut users = with_default(listed, config.requirepass.reveal());
        let mut history = resume(previous, config, &mut users);
        if config.value(setting::CLUSTER_IGNORE_USERS)
            && config.is_in_cluster()
            && !config.is_external(setting::REQUIREPASS.parameter)
        {
            history.keep_previous();
        }
        let is_unshared = config.is_in_cluster() && history.has_changed();
        (
            HistoryFile {
                history,
                path,
                owner: Some(owner),
                keys,
                read_error,
                is_needed,
                is_unshared,
                ..HistoryFile::default()
            },
            users,
        )
    }

    /// Calls [`PasswordHistory::retire_hidden`], and makes sure that the outcome is saved.
    pub(crate) fn retire_hidden(&mut self, passwords: &[Hash]) {
        self.is_needed |= !passwords.is_empty();
        self.history.retire_hidden(passwords);
    }

    /// Checks the `default` user that the server starts with, which `is_shared` if it comes from a cluster.
    ///
    /// # Errors
    /// Fails if that user might keep an old password. The message names both sources and the remedy.
    pub(crate) fn check(&self, config: &Config, user: &User, is_shared: bool) -> Result<(), ServerError> {
        let path = self.path.display();
        let rules = match super::file::path_of(config) {
            _ if is_shared => "the cluster's default user".to_owned(),
            Some(file) => format!("the default user in {}", file.display()),
            None if config.sources.has_restored_users => format!("the default user in {RESTORED_USERS_FILE}"),
            None => "the default user in the settings".to_owned(),
        };
        let requirepass = config.requirepass_source();

        match (self.history.conflict(user, is_shared), &self.read_error) {
            (Some(Conflict::Retired), _) => Err(failure!(
                "{rules} has a password that an earlier change of requirepass has replaced: give that user a new \
                 password, or delete {path} to use the old one again"
            )),
            (Some(Conflict::Overridden(index)), _) => {
                let source = &config.overridden_passwords().nth(index).expect("the settings are the same").name;
                let winner = if user.requires(config.requirepass.reveal()) { &requirepass } else { &rules };
                Err(failure!(
                    "{source} has a new password, but {winner} takes precedence with an older one: make them agree, \
                     or remove one of the two"
                ))
            }
            (Some(Conflict::Unknown), Some(why)) => Err(failure!(
                "{requirepass} and {rules} have different passwords, and {path}, which tells the newer one, is \
                 unreadable: {why}; put back its key if that was removed, or start with the same password in both"
            )),
            (Some(Conflict::Unknown), None) => Err(failure!(
                "{requirepass} and {rules} have different passwords, and nothing shows which is newer: start with the \
                 same password in both, and change it afterwards"
            )),
            (_, Some(why)) => {
                tracing::warn!(
                    %path,
                    error = %why,
                    "cannot read the password history; starting a new one"
                );
                Ok(())
            }
            (_, None) => Ok(()),
        }
    }

    /// Records the passwords that `config` and `users` have got at runtime. Call this before saving either.
    pub(crate) fn note(&mut self, config: &Config, users: &UserSet) {
        let user = &users[DEFAULT];
        self.history.note(config.requirepass.reveal(), user, true);
        self.is_needed |= !config.requirepass.is_empty() || *user.without_id() != User::default_with("");
        self.write(config);
    }

    /// Like [`note`](Self::note), for users that come from the cluster.
    #[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "this build has no cluster support"))]
    pub(crate) fn note_shared(&mut self, config: &Config, users: &UserSet) {
        // A record would make the next start accept the disagreement.
        if self.is_contradicted_by(users) {
            return;
        }
        self.history.note(config.requirepass.reveal(), &users[DEFAULT], false);
        self.write(config);
    }

    /// Returns whether a cluster's `users` lack the password of a new node, whose history cannot show which is newer.
    #[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "this build has no cluster support"))]
    pub(crate) fn is_contradicted_by(&self, users: &UserSet) -> bool {
        let is_new = self.written.is_none() && !self.has_restored_history;
        is_new && self.history.conflict(&users[DEFAULT], true) == Some(Conflict::Unknown)
    }

    /// Returns the encoded record to store with `users` in a backup or the settings file.
    pub(crate) fn copy(&self, config: &Config, users: &UserSet) -> Vec<u8> {
        let mut history = self.history.clone();
        history.note(config.requirepass.reveal(), &users[DEFAULT], true);
        history.record().encode()
    }

    /// Saves the record if it is needed and has changed. Performs blocking I/O.
    pub(crate) fn write(&mut self, config: &Config) {
        let record = self.history.record();
        if !self.is_needed || self.is_unshared || self.written.as_ref() == Some(record) {
            return;
        }

        if let Some(path) = self.owner.and_then(|owner| relocate(config, owner, &self.path)) {
            self.path = path;
        }

        let env = Env::current();
        let disk = env.disk();
        let owned = PasswordRecord { owner: self.owner, ..record.clone() };
        let bytes = seal(&Env::current(), self.keys.as_ref(), owned.encode());
        let written = match read_file(disk, &self.path) {
            Ok(stored) if stored == bytes => Ok(()),
            _ => disk.create_dir_all(&config.data_dir).and_then(|()| write_file_atomic(disk, &self.path, &bytes)),
        };

        // Only warn, because a server must be able to start on a full or read-only disk.
        match written {
            Ok(()) => self.written = Some(record.clone()),
            Err(error) => tracing::warn!(
                path = %self.path.display(),
                %error,
                "cannot write the password history; the next start may miss a password change"
            ),
        }
    }
}

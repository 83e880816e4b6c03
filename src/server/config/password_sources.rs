//! [`PasswordSource`]: where the settings give the `default` user a password.
//!
//! A flag overrides a variable, a variable overrides the file, and a line overrides earlier ones. The overridden
//! passwords are kept, so that a start can fail if the operator has changed one that has no effect.

use std::fmt;

use super::parameters::Parameter;
use super::{Config, setting};
use crate::user::{DEFAULT, Hash, hash};
use aidb_redis::repository::saved_history::{join_history, split_history};

/// A password and the setting that it came from.
#[derive(Clone)]
pub(crate) struct PasswordSource {
    /// Identifies the setting in error messages.
    pub(crate) name: String,
    pub(crate) hash: Hash,
}

impl fmt::Debug for PasswordSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PasswordSource").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A copy of the password history, which `CONFIG REWRITE` saves in a comment along with the `default` user. It stands in
/// for the file if the settings outlive the data directory.
#[derive(Clone)]
pub(crate) struct SavedHistory(pub(crate) Vec<u8>);

impl fmt::Debug for SavedHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SavedHistory").finish_non_exhaustive()
    }
}

impl SavedHistory {
    pub(super) fn of_line(line: &[u8]) -> Option<SavedHistory> {
        split_history(&[line.trim_ascii(), b"\n"].concat()).0.map(SavedHistory)
    }

    pub(super) fn line(&self) -> Vec<u8> {
        join_history(&self.0, b"")
    }
}

impl Config {
    /// Records that the source `name` gives `parameter` a value, if that is the `default` user's password.
    pub(crate) fn note_password(&mut self, parameter: &Parameter, value: &str, name: impl fmt::Display) {
        if parameter.name == setting::REQUIREPASS.name() && !value.is_empty() {
            self.sources.passwords.push(PasswordSource { name: name.to_string(), hash: hash(value.as_bytes()) });
        }
    }

    /// Removes a user that a flag redefines.
    pub(crate) fn override_user(&mut self, name: &[u8]) {
        let Some(user) = self.sources.users.remove(name) else { return };
        if name != DEFAULT {
            return;
        }
        let source = |hash: &Hash| PasswordSource { name: "the default user in the settings file".into(), hash: *hash };
        self.sources.passwords.extend(user.passwords.iter().map(source));
    }

    /// Lists the sources whose password is not that of `requirepass`.
    pub(crate) fn overridden_passwords(&self) -> impl Iterator<Item = &PasswordSource> {
        let requirepass = hash(self.requirepass.reveal().as_bytes());
        self.sources.passwords.iter().filter(move |source| source.hash != requirepass)
    }

    /// Names the source of `requirepass` for an error message.
    pub(crate) fn requirepass_source(&self) -> String {
        let requirepass = hash(self.requirepass.reveal().as_bytes());
        let source = self.sources.passwords.iter().rfind(|source| source.hash == requirepass);
        source.map_or(setting::REQUIREPASS.name(), |source| &source.name).to_owned()
    }
}

//! [`PasswordHistory`]: lets a rotated password from a file or environment variable replace the one in stored ACL
//! rules.
//!
//! ACL files, backups and cluster metadata all store the `default` user's password hash, and take precedence over
//! `requirepass`. The server therefore remembers `requirepass` from its last startup, and retires the old password when
//! it changes.
//!
//! The history is stored as a list of 32-byte digests: the latest password, then the retired ones. Each digest is the
//! SHA-256 of the password hash, because the hash itself is enough to join a cluster. No password is treated as an
//! empty one.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use super::set::UserSet;
use super::{DEFAULT, Hash, User, hash};

/// The `default` user's current and retired passwords. Applying an empty history has no effect.
#[derive(Clone, Default)]
pub(crate) struct PasswordHistory {
    /// The hash of the password configured at startup.
    current: Hash,
    retired: BTreeSet<Hash>,
    /// Whether that password is external and has changed since the previous startup.
    pub(crate) has_changed: bool,
}

impl fmt::Debug for PasswordHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PasswordHistory").finish_non_exhaustive()
    }
}

impl PasswordHistory {
    /// The placeholder stored when the previous password is unknown, such as after a restore.
    pub(crate) const UNKNOWN: &[u8] = &[0; 32];

    /// Adds `password` to the `stored` history. If the history is empty, no password is retired.
    pub(crate) fn new(stored: &[u8], password: &str) -> PasswordHistory {
        let digests = stored.as_chunks::<32>().0;
        let current = hash(password.as_bytes());
        let is_other = |digest: &Hash| *digest != hash(&current);
        PasswordHistory {
            current,
            retired: digests.iter().copied().filter(is_other).collect(),
            has_changed: digests.first().is_some_and(is_other),
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        [hash(&self.current)].iter().chain(&self.retired).flatten().copied().collect()
    }

    /// Like [`replace_retired`](Self::replace_retired), but if the password has changed and `default` has none from
    /// this history, retires all of that user's passwords.
    pub(crate) fn apply(&mut self, users: &mut UserSet) -> bool {
        let user = &users[DEFAULT];
        if self.has_changed && !self.has_retired(user) && !user.passwords.contains(&self.current) {
            self.retired.extend(user.passwords.iter().map(|password| hash(password)));
        }
        self.replace_retired(users)
    }

    /// Replaces the `default` user's retired passwords with the current one. Returns whether there were any.
    pub(crate) fn replace_retired(&self, users: &mut UserSet) -> bool {
        let user = users.get_mut(DEFAULT).expect("the default user always exists");
        if !self.has_retired(user) {
            return false;
        }
        let user = Arc::make_mut(user);
        user.passwords.retain(|password| !self.retired.contains(&hash(password)) && *password != self.current);
        user.passwords.push(self.current);
        user.needs_no_password = false;
        true
    }

    fn has_retired(&self, user: &User) -> bool {
        let empty_password = user.needs_no_password.then(|| hash(b""));
        user.passwords.iter().chain(&empty_password).any(|password| self.retired.contains(&hash(password)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one startup per password in `starts`, each with the same stored rules. Returns the passwords accepted
    /// after the last one.
    fn accepted(rules: &str, starts: &[&str]) -> String {
        let passwords = rules.bytes().map(|letter| hash(&[letter])).collect();
        let user = Arc::new(User { passwords, ..User::default_with(rules) });
        let mut stored = Vec::new();
        let mut users = UserSet::new();
        for password in starts {
            users.insert(DEFAULT.to_vec(), user.clone());
            let mut history = PasswordHistory::new(&stored, password);
            history.apply(&mut users);
            stored = history.encode();
        }
        "abcx".chars().filter(|letter| users[DEFAULT].accepts(&[*letter as u8])).collect()
    }

    #[test]
    fn only_a_changed_password_overrides_the_rules() {
        assert_eq!(accepted("x", &["a", "a"]), "x");
        assert_eq!(accepted("ax", &["a", "b", "c", "c"]), "cx");
        assert_eq!(accepted("a", &["a", "b", "a"]), "a");
        assert_eq!(accepted("x", &["a", "b", "b"]), "b");
        assert_eq!(accepted("", &["", "a"]), "a");
    }
}

//! [`User`]: a name, passwords, and selectors.
//!
//! **Invariant:** passwords are stored as SHA-256 hashes and compared in constant time. This module never outputs a
//! password, and `Debug` omits the hashes too. **No checker:** no test measures comparison time.
//! `the_password_is_not_shown` covers the configuration output.

pub(crate) mod commands;
pub(crate) mod history;
mod pattern;
pub(crate) mod rules;
pub(crate) mod selector;
pub(crate) mod set;
mod unsupported_commands;

use std::fmt;
use std::sync::Arc;

use sha2::{Digest, Sha256};

use aidb_redis::command::registry::Spec;
use selector::{Denial, Selector};

/// The SHA-256 of a password.
pub(super) type Hash = [u8; 32];

/// The user that clients run as until they authenticate as someone else.
pub(crate) const DEFAULT: &[u8] = b"default";
/// The memory of a rule besides its text.
pub(crate) const RULE_BYTES: usize = 48;

/// Returns whether a name or pattern contains whitespace or NUL, which an ACL file cannot represent.
fn has_separator(word: &[u8]) -> bool {
    const VERTICAL_TAB: u8 = 0x0b;
    word.iter().any(|byte| byte.is_ascii_whitespace() || matches!(*byte, b'\0' | VERTICAL_TAB))
}

/// A user and its permissions. Changing the rules replaces the whole value.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) name: Vec<u8>,
    /// Distinguishes this user from a deleted one with the same name.
    pub(super) id: u64,
    pub(super) is_on: bool,
    /// Whether any password is accepted.
    pub(super) needs_no_password: bool,
    /// The `sanitize-payload` flag. It has no effect, because `RESTORE` always validates payloads.
    pub(super) sanitizes: bool,
    pub(super) passwords: Vec<Hash>,
    /// The root selector, which is always present, followed by any parenthesized selectors.
    pub(super) selectors: Vec<Selector>,
}

impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User").field("name", &String::from_utf8_lossy(&self.name)).finish_non_exhaustive()
    }
}

/// Hashes a password for storage.
pub(super) fn hash(password: &[u8]) -> Hash {
    Sha256::digest(password).into()
}

impl User {
    /// Creates a disabled user with no permissions, other than all channels if `all_channels` is set.
    pub(crate) fn new(name: &[u8], all_channels: bool) -> User {
        let selectors = vec![Selector::new(all_channels)];
        User { name: name.to_vec(), sanitizes: true, selectors, ..User::default() }
    }

    /// Creates the implicit `default` user, with full permissions and the `requirepass` password if one is set.
    pub(crate) fn default_with(password: &str) -> User {
        let mut user = User { is_on: true, selectors: vec![Selector::all()], ..User::new(DEFAULT, true) };
        user.set_password(password);
        user
    }

    /// Replaces all passwords with `password`, as `requirepass` does. An empty password means that none is required.
    pub(super) fn set_password(&mut self, password: &str) {
        self.needs_no_password = password.is_empty();
        self.passwords = if password.is_empty() { Vec::new() } else { vec![hash(password.as_bytes())] };
    }

    /// Copies the enabled flag and credentials from `other`.
    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only clusters need it"))]
    pub(super) fn log_in_as(&mut self, other: &User) {
        self.is_on = other.is_on;
        self.needs_no_password = other.needs_no_password;
        self.passwords.clone_from(&other.passwords);
    }

    /// Returns the approximate memory of the user, including its entry in a user set.
    pub(crate) fn held_bytes(&self) -> usize {
        const ENTRY_BYTES: usize = 192;
        let selector_bytes: usize = self.selectors.iter().map(Selector::held_bytes).sum();
        ENTRY_BYTES + 2 * self.name.len() + size_of_val(&self.passwords[..]) + selector_bytes
    }

    /// Returns true if the user is enabled and needs no password.
    pub(super) fn is_open(&self) -> bool {
        self.is_on && self.needs_no_password
    }

    /// Returns whether a client may log in with `password`. The comparison time depends only on the number of
    /// passwords.
    pub(super) fn accepts(&self, password: &[u8]) -> bool {
        let given = hash(password);
        let differs = |stored: &Hash| stored.iter().zip(&given).fold(0, |all, (a, b)| all | (a ^ b)) != 0;
        let matches = self.passwords.iter().fold(false, |found, stored| found | !differs(stored));
        self.is_on && (self.needs_no_password || matches)
    }

    /// Returns true if the user requires a password and accepts this one.
    pub(crate) fn requires(&self, password: &str) -> bool {
        !self.needs_no_password && self.accepts(password.as_bytes())
    }

    /// Returns true if the user has unrestricted permissions.
    pub(super) fn is_all(&self) -> bool {
        self.selectors.iter().any(Selector::is_all)
    }

    /// Returns true if a client needs a password to log in as this user, or is restricted afterwards.
    pub(crate) fn is_protected(&self) -> bool {
        !(self.is_open() && self.is_all())
    }

    /// Checks permissions for a request that has passed the arity check.
    #[inline]
    pub(crate) fn check(&self, command: &Spec, args: &[&[u8]]) -> Result<(), Denial> {
        let mut denial = match self.selectors[0].check(command, args) {
            Ok(()) => return Ok(()),
            Err(denial) => denial,
        };
        for selector in &self.selectors[1..] {
            match selector.check(command, args) {
                Ok(()) => return Ok(()),
                Err(other) => denial = denial.max(other),
            }
        }
        Err(denial)
    }

    /// Returns true if a single selector permits both the request and reading every key.
    pub(super) fn reads_all_keys(&self, command: &Spec, args: &[&[u8]]) -> bool {
        self.selectors.iter().any(|selector| selector.reads_all_keys() && selector.check(command, args).is_ok())
    }

    /// Returns true if any selector permits subscribing to the channel or pattern.
    pub(super) fn permits_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        self.selectors.iter().any(|selector| selector.permits_channel(name, is_pattern))
    }

    /// Returns a copy with its ID cleared, for comparison with configured users.
    pub(super) fn without_id(&self) -> Arc<User> {
        Arc::new(User { id: 0, ..self.clone() })
    }

    /// Lists the user's flags, excluding passwords and permissions.
    pub(super) fn flags(&self) -> Vec<&'static str> {
        let mut flags = vec![if self.is_on { "on" } else { "off" }];
        flags.extend(self.needs_no_password.then_some("nopass"));
        flags.push(if self.sanitizes { "sanitize-payload" } else { "skip-sanitize-payload" });
        flags
    }

    /// Returns the ACL rules that would recreate this user.
    pub(crate) fn describe(&self) -> Vec<u8> {
        let mut text = self.flags().join(" ").into_bytes();
        for hash in &self.passwords {
            text.extend_from_slice(format!(" #{}", hex::encode(hash)).as_bytes());
        }
        for (number, selector) in self.selectors.iter().enumerate() {
            text.extend_from_slice(if number == 0 { b" " } else { b" (" });
            text.extend_from_slice(&selector.describe());
            text.extend_from_slice(if number == 0 { b"" } else { b")" });
        }
        text
    }
}

//! [`PasswordHistory`]: decides which password the `default` user gets when its sources disagree.
//!
//! Configuration files, ACL files, backups and cluster metadata all store that user's password hashes, and normally
//! take precedence over `requirepass`. To tell which source the operator has just changed, the server compares them
//! all with the [`PasswordRecord`] of its previous run.
//!
//! | since the previous run | outcome |
//! |---|---|
//! | `requirepass` has changed | it replaces the older passwords in the rules, which stay *retired* |
//! | the rules have changed | they apply, and in a cluster replace the password of the shared `default` user |
//! | both have changed | the rules apply, unless `requirepass` comes from a variable or a password file |
//! | `requirepass` was removed | the rules apply, so a server never becomes open by accident |
//! | only a setting that another one overrides has changed | [`Conflict::Overridden`] |
//! | a retired password would become valid again | [`Conflict::Retired`] |
//! | the record is missing or unreadable, and the sources disagree | [`Conflict::Unknown`] |
//!
//! Passwords that are set at runtime are recorded in order, so that a configuration which merely catches up with one of
//! them does not replace a later one.
//!
//! **Invariant:** after a start with a changed `requirepass`, the previous one is not accepted. **Tripped by**
//! `acl_saved_password_survives`.
//!
//! **Limits:** releases up to 0.4.0 keep a record only in a cluster or for an external password, so the first start
//! after an upgrade may have nothing to compare with.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use super::set::UserSet;
use super::{DEFAULT, Hash, User, hash};
use aidb_env::planted;
use aidb_redis::repository::saved_history::format::{Digest, PasswordRecord};

/// The passwords in a server's settings.
pub(crate) struct Configured<'c> {
    pub(crate) requirepass: &'c str,
    /// Whether `requirepass` came from an environment variable or a password file.
    pub(crate) is_external: bool,
    /// The passwords in settings that another source overrides.
    pub(crate) overridden: &'c [Hash],
}

/// What is known about the previous run.
#[derive(Clone, Default)]
pub(crate) enum Previous {
    /// There was none, or it kept no record.
    #[default]
    Unrecorded,
    /// The data comes from a backup that has no record.
    Restored,
    Unreadable,
    Recorded(PasswordRecord),
}

/// Why a server must not start with its `default` user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// The rules and `requirepass` disagree, and nothing shows which is newer.
    Unknown,
    /// The rules have a password that `requirepass` has replaced.
    Retired,
    /// The newest password is in the overridden setting with this index.
    Overridden(usize),
}

/// The `default` user's past and present passwords. An empty history has no effect.
#[derive(Clone, Default)]
pub(crate) struct PasswordHistory {
    previous: Previous,
    record: PasswordRecord,
    /// The hash of `requirepass` at startup, unless that was empty.
    password: Option<Hash>,
    is_external: bool,
    overridden: Vec<Hash>,
    /// The passwords that this server's own rules and settings gave the user at startup.
    own: Vec<Hash>,
    has_revived_password: bool,
    /// `requirepass` and the user's passwords, as last [noted](Self::note).
    noted: Vec<Digest>,
}

/// Returns the digests of a user's passwords, or that of the empty password if it needs none.
fn digests_of(user: &User) -> Vec<Digest> {
    user.passwords.iter().map(Digest::of).chain(user.needs_no_password.then(|| digest(""))).collect()
}

fn digest(password: &str) -> Digest {
    Digest::of(&hash(password.as_bytes()))
}

/// Replaces the `default` user's `old` passwords with `new`. Returns whether it had any.
fn replace(users: &mut UserSet, is_old: impl Fn(Digest) -> bool, new: &[Hash]) -> bool {
    let user = users.get_mut(DEFAULT).expect("the default user always exists");
    if new.is_empty() || !digests_of(user).into_iter().any(&is_old) {
        return false;
    }
    let user = Arc::make_mut(user);
    user.passwords.retain(|password| !is_old(Digest::of(password)) && !new.contains(password));
    user.passwords.extend(new);
    user.needs_no_password = false;
    true
}

impl PasswordHistory {
    /// Continues the history of the `previous` run, and gives the `default` user in `users` its current passwords.
    pub(crate) fn start(previous: Previous, configured: &Configured<'_>, users: &mut UserSet) -> PasswordHistory {
        let previous = match previous {
            // No password has the default digest, so this one counts as changed.
            Previous::Restored if configured.is_external => Previous::Recorded(PasswordRecord::default()),
            previous => previous,
        };
        let requirepass = digest(configured.requirepass);
        let stored = digests_of(&users[DEFAULT]);
        let record = PasswordRecord {
            configured: requirepass,
            initial: stored.iter().chain([&requirepass]).map(|password| password.fingerprint()).collect(),
            overridden: configured.overridden.iter().map(|password| Digest::of(password).fingerprint()).collect(),
            ..PasswordRecord::default()
        };
        let mut history = PasswordHistory {
            previous,
            record,
            password: (!configured.requirepass.is_empty()).then(|| hash(configured.requirepass.as_bytes())),
            is_external: configured.is_external,
            overridden: configured.overridden.to_vec(),
            ..PasswordHistory::default()
        };

        history.retire(&stored);
        if history.replace_retired(users) {
            tracing::info!("requirepass has changed: replacing the default user's previous password");
        }
        let user = &users[DEFAULT];
        history.own = if user.is_on { user.passwords.clone() } else { Vec::new() };
        history.noted = digests_of(user).into_iter().chain([requirepass]).collect();
        history
    }

    fn previous(&self) -> Option<&PasswordRecord> {
        if let Previous::Recorded(record) = &self.previous { Some(record) } else { None }
    }

    /// Returns the previous record if `requirepass` has got a new password since.
    fn before_change(&self) -> Option<&PasswordRecord> {
        planted!("acl_saved_password_survives" => return None);
        self.previous().filter(|previous| self.password.is_some() && previous.configured != self.record.configured)
    }

    /// Works out the retired passwords, given those that are `stored` in this server's rules.
    fn retire(&mut self, stored: &[Digest]) {
        let Some(previous) = self.previous() else { return };
        let mut retired = previous.retired.clone();
        retired.remove(&self.record.configured);

        // Retirement must not silently undo an edit of the rules, and needs a password to put in place.
        let mut has_revived_password = false;
        for &password in stored {
            if !retired.contains(&password) {
                continue;
            }
            let is_edited = previous.predates(password) && !self.is_external;
            if is_edited && (self.password.is_none() || password == digest("")) {
                retired.remove(&password);
            } else {
                has_revived_password |= self.password.is_none() || is_edited && self.before_change().is_none();
            }
        }

        self.has_revived_password = has_revived_password;
        self.record.retired = retired;
        let replaced = self.replaced_among(stored, self.is_external);
        self.record.retired.extend(replaced);
    }

    /// Returns the passwords that a changed `requirepass` replaces for a user that has the `stored` ones.
    ///
    /// If the user has the previous or the new `requirepass`, its other passwords are additional ones, and stay.
    fn replaced_among(&self, stored: &[Digest], replaces_unrecorded: bool) -> Vec<Digest> {
        let Some(previous) = self.before_change() else { return Vec::new() };
        let new_rank = previous.rank(self.record.configured).filter(|rank| *rank > 0);
        let is_older = |password: &Digest| match (previous.rank(*password), new_rank) {
            (Some(rank), new_rank) => new_rank.is_none_or(|new_rank| rank < new_rank),
            (None, new_rank) => new_rank.is_none() && (replaces_unrecorded || *password == previous.configured),
        };

        let mut replaced = Vec::from_iter(Some(previous.configured).filter(is_older));
        let is_requirepass = |password: &Digest| {
            *password == self.record.configured || replaced.contains(password) || self.record.retired.contains(password)
        };
        if !stored.iter().any(is_requirepass) {
            replaced.extend(stored.iter().copied().filter(is_older));
        }
        replaced
    }

    /// Retires the stored `passwords` that this run does not load because it has `requirepass`, unless they are still
    /// valid. They count as part of this run's rules, so that their return is not mistaken for an edit.
    pub(crate) fn retire_hidden(&mut self, passwords: &[Hash]) {
        for password in passwords.iter().map(Digest::of).filter(|password| !self.noted.contains(password)) {
            self.record.initial.push(password.fingerprint());
            self.record.retired.insert(password);
        }
    }

    fn replace_retired(&self, users: &mut UserSet) -> bool {
        replace(users, |password| self.record.retired.contains(&password), self.password.as_slice())
    }

    /// Replaces the retired passwords in an ACL file that is loaded again, unless the operator has just put them there.
    pub(crate) fn apply_to_reloaded(&self, users: &mut UserSet) {
        let is_stale = |password| self.is_external || !self.record.predates(password);
        let is_old = |password| self.record.retired.contains(&password) && is_stale(password);
        replace(users, is_old, self.password.as_slice());
    }

    /// Returns why the server must not start with `user`, which `is_shared` if it comes from a cluster.
    pub(crate) fn conflict(&self, user: &User, is_shared: bool) -> Option<Conflict> {
        if self.has_revived_password && !is_shared && user.is_on {
            return Some(Conflict::Retired);
        }
        let is_ignored = |password: &Hash| user.is_on && !user.passwords.contains(password);
        let previous = match &self.previous {
            Previous::Recorded(_) if self.before_change().is_some() => return None,
            Previous::Recorded(previous) => previous,
            _ => return self.password.as_ref().is_some_and(is_ignored).then_some(Conflict::Unknown),
        };

        let is_newest = |password: Digest| {
            let rank = previous.rank(password).unwrap_or(usize::MAX);
            let is_older = |other| previous.rank(other).is_some_and(|other| other < rank);
            !previous.overridden.contains(&password.fingerprint()) && digests_of(user).into_iter().all(is_older)
        };
        let newest =
            self.overridden.iter().position(|password| is_ignored(password) && is_newest(Digest::of(password)));
        newest.map(Conflict::Overridden)
    }

    /// Records the passwords that `requirepass` and the `default` user have got at runtime. If `revives` is set, the
    /// operator has chosen them on this server, so they are no longer retired.
    pub(crate) fn note(&mut self, requirepass: &str, user: &User, revives: bool) {
        let present = Vec::from_iter([digest(requirepass)].into_iter().chain(digests_of(user)));
        for password in present.iter().filter(|password| !self.noted.contains(password)) {
            if revives {
                self.record.retired.remove(password);
            }
            if !self.record.retired.contains(password) {
                self.record.later.retain(|later| *later != password.fingerprint());
                self.record.later.push(password.fingerprint());
            }
        }
        self.noted = present;
    }

    /// Returns the record for the next start.
    pub(crate) fn record(&self) -> &PasswordRecord {
        &self.record
    }
}

#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only clusters need it"))]
impl PasswordHistory {
    /// Returns whether this node's settings or rules have a new password for the cluster.
    pub(crate) fn has_changed(&self) -> bool {
        self.before_change().is_some() || !self.edited().is_empty()
    }

    /// Returns the passwords that were added to this node's own rules since the previous run.
    fn edited(&self) -> Vec<Hash> {
        let is_new = |password: &Hash| self.previous().is_some_and(|previous| previous.predates(Digest::of(password)));
        self.own.iter().copied().filter(is_new).collect()
    }

    /// Applies this node's changed password to a cluster's users. Returns whether that has changed them.
    pub(crate) fn apply_to_shared(&self, users: &mut UserSet) -> bool {
        let Some(previous) = self.previous() else { return false };
        if self.before_change().is_some() {
            // The cluster may have got passwords while this node was down.
            let shared = digests_of(&users[DEFAULT]);
            let replaced = self.replaced_among(&shared, self.is_external || !previous.initial.is_empty());
            let is_old = |password| replaced.contains(&password) || self.record.retired.contains(&password);
            return replace(users, is_old, self.password.as_slice());
        }

        self.apply_edited(users)
    }

    /// Applies a password that was changed in this node's rules since a backup to that backup's `users`. The history
    /// must continue the backup's record.
    pub(crate) fn apply_to_restored(&self, users: &mut UserSet) {
        // A changed `requirepass` is not an edit, because it leaves the user's additional passwords alone.
        if self.edited().iter().any(|password| Some(*password) != self.password) {
            self.apply_edited(users);
        }
    }

    /// Replaces the passwords that `users` got from earlier rules with the edited ones. Returns whether it had any.
    fn apply_edited(&self, users: &mut UserSet) -> bool {
        let Some(previous) = self.previous() else { return false };
        let shared = digests_of(&users[DEFAULT]);
        let own = Vec::from_iter(self.own.iter().map(Digest::of));
        let was_own = |password: Digest| previous.initial.contains(&password.fingerprint());
        let follows_rules = shared.iter().any(|password| was_own(*password) || own.contains(password));
        replace(users, |password| !own.contains(&password) && (was_own(password) || !follows_rules), &self.edited())
    }

    /// Keeps the previous record, so that neither this run's temporary password nor its removal counts as a change.
    pub(crate) fn keep_previous(&mut self) {
        let Previous::Recorded(mut record) = std::mem::take(&mut self.previous) else { return };
        let temporary = self.noted.iter().filter(|password| record.predates(**password));
        let temporary = Vec::from_iter(temporary.map(|password| password.fingerprint()));
        record.later.extend(temporary);
        self.record = record;
    }
}

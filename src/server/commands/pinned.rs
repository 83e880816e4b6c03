//! [`Pinned`]: the server state that a running transaction keeps from its start.
//!
//! Redis runs nothing between the commands of a transaction. Here only its keys are locked, so `EXEC` reads everything
//! else that decides whether a command runs once, after it has acquired its locks:
//!
//! | state | kept in |
//! |---|---|
//! | permissions | the session's [`Principal`], which is immutable |
//! | role, `min-replicas-to-write`, failed saves, disk space | the batch |
//! | scripts, functions, whether a replica's data is stale | a [`ScriptSnapshot`] |
//! | the users that `AUTH` and `HELLO` log in as | [`Pinned`] |
//!
//! The transaction's own changes apply to its later commands, as in Redis.
//!
//! **Invariant:** no other client's command makes a part of a running transaction fail while the rest commits.
//! **Tripped by** `acl_revoked_in_exec`, `acl_revoked_in_script` and `server_scripts_change_in_exec`.

use std::sync::Arc;

use super::SessionState;
use crate::Server;
use crate::auth::Principal;
use crate::script::snapshot::ScriptSnapshot;
use crate::table::Registered;
use crate::user::set::UserSet;
use aidb_redis::command::registry::tags::LOGIN;
use aidb_redis::command::registry::{ADMIN, REACHES};

/// The snapshots that the commands of one transaction need.
#[derive(Debug)]
pub(crate) struct Pinned {
    pub(super) scripts: Option<Arc<ScriptSnapshot>>,
    users: Option<Arc<UserSet>>,
}

impl Pinned {
    /// Takes the snapshots for `requests`. Returns `None` if they need none.
    pub(super) fn take(
        server: &Server,
        requests: &[(&'static Registered, Vec<&[u8]>)],
        stale_refusal: Option<&'static [u8]>,
    ) -> Option<Box<Pinned>> {
        let mut names = requests.iter().filter(|(command, _)| command.has(REACHES)).map(|(_, args)| args[1]).peekable();
        let has_scripts = names.peek().is_some();
        let scripts = has_scripts.then(|| Arc::new(ScriptSnapshot::take(&server.scripts, names, stale_refusal)));

        let logs_in = requests.iter().any(|(command, _)| command.has_tag(LOGIN));
        let users = logs_in.then(|| server.users.all());
        (has_scripts || logs_in).then(|| Box::new(Pinned { scripts, users }))
    }

    /// Records that the transaction has run a session command. An administrative one may have changed a password.
    pub(super) fn note_command(&mut self, command: &Registered) {
        if command.has(ADMIN) {
            self.users = None;
        }
    }
}

impl SessionState {
    /// Returns whether the running session command is part of a transaction or script.
    pub(super) fn is_in_exec(&self) -> bool {
        self.messages.is_some()
    }

    /// Returns the snapshot that the running transaction's scripts use, if it has any.
    pub(super) fn pinned_scripts(&self) -> Option<&ScriptSnapshot> {
        self.pinned.as_ref()?.scripts.as_deref()
    }

    /// Returns the principal for valid credentials.
    pub(super) fn logged_in(&self, name: &[u8], password: &[u8]) -> Option<Principal> {
        match self.pinned.as_ref().and_then(|pinned| pinned.users.as_ref()) {
            Some(users) => self.principal.logged_in_among(users, name, password),
            None => self.principal.logged_in(name, password),
        }
    }

    /// Applies a running transaction's change of its own user to its later commands. `changed` returns the new
    /// principal, or `None` if the user is gone.
    pub(super) fn follow_own_change(&mut self, changed: impl FnOnce(&Principal) -> Option<Principal>) {
        if self.is_in_exec() {
            let principal = changed(&self.principal).unwrap_or_else(|| self.principal.deleted());
            self.become_principal(principal);
        }
    }
}

#[cfg(test)]
mod tests;

//! [`Principal`]: a client's authenticated user and its permissions.
//!
//! A principal is immutable, so when users change, the session [renews](Principal::renewed) it before the next command.
//! A transaction or script keeps the one that it started with. The command layer queries it through [`Rights`].

use std::sync::Arc;

use super::log::{Context, Event, Reason};
use super::users::Users;
use crate::clients::Client;
use crate::user::User;
use crate::user::rules::RuleContext;
use crate::user::selector::Denial;
use crate::user::set::UserSet;
use aidb_env::Env;
use aidb_env::planted;
use aidb_redis::command::db::Rights;
use aidb_redis::command::refusals;
use aidb_redis::command::registry::{NO_AUTH, Spec};

/// A client's access level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Not authenticated: only authentication commands are allowed.
    Unauthenticated,
    /// Unrestricted: permission checks are skipped.
    Full,
    /// Restricted by the user's ACL rules.
    Limited,
}

/// An immutable view of a client's user and permissions.
#[derive(Clone, Debug)]
pub(crate) struct Principal {
    users: Arc<Users>,
    client: Arc<Client>,
    pub(crate) user: Arc<User>,
    pub(crate) access: Access,
    /// The user table generation from which `access` was computed, or 0, which is never current.
    generation: u64,
}

impl Principal {
    pub(crate) fn client(&self) -> &Arc<Client> {
        &self.client
    }

    /// Creates a new connection's principal, which is logged in as `default` if that user needs no password.
    pub(crate) fn new(users: &Arc<Users>, client: Arc<Client>) -> Principal {
        let generation = users.generation();
        let user = users.default_user();
        let access = if user.is_open() { access_of(&user) } else { Access::Unauthenticated };
        Principal { users: users.clone(), client, user, access, generation }
    }

    /// Creates an unrestricted principal, for commands that are already authorized.
    pub(crate) fn unlimited(users: &Arc<Users>, client: Arc<Client>) -> Principal {
        Principal { access: Access::Full, ..Principal::new(users, client) }
    }

    /// Publishes the user name for `CLIENT LIST`.
    pub(crate) fn publish_user_name(&self) {
        self.client.notes(|notes| notes.user = String::from_utf8_lossy(&self.user.name).into_owned());
    }

    /// Logs the client in. Returns `None` if the credentials are wrong or the user is disabled.
    pub(crate) fn logged_in(&self, name: &[u8], password: &[u8]) -> Option<Principal> {
        let generation = self.users.generation();
        Some(Principal { generation, ..self.logged_in_as(self.users.get(name)?, password)? })
    }

    /// Like [`logged_in`](Self::logged_in), for the `users` that a transaction has started with.
    pub(crate) fn logged_in_among(&self, users: &UserSet, name: &[u8], password: &[u8]) -> Option<Principal> {
        self.logged_in_as(users.get(name)?.clone(), password)
    }

    fn logged_in_as(&self, user: Arc<User>, password: &[u8]) -> Option<Principal> {
        let is_accepted = user.accepts(password);
        is_accepted.then(|| self.with_user(user))
    }

    /// Returns a principal for `user`, which need not be current, and is therefore renewed before the next command.
    fn with_user(&self, user: Arc<User>) -> Principal {
        Principal { access: access_of(&user), user, generation: 0, ..self.clone() }
    }

    /// Applies `rules` to this principal's user, without picking up changes by other clients. Returns `None` if the
    /// rules are not valid for this version of the user.
    pub(crate) fn with_rules(&self, rules: &[&[u8]]) -> Option<Principal> {
        let context = RuleContext { commands: self.users.commands, all_channels: self.users.has_all_channels() };
        let mut user = User::clone(&self.user);
        user.apply_all(rules, context).ok()?;
        Some(self.with_user(Arc::new(user)))
    }

    /// Returns the principal of a deleted user, which has no permissions.
    pub(crate) fn deleted(&self) -> Principal {
        self.with_user(Arc::new(User { id: self.user.id, ..User::new(&self.user.name, false) }))
    }

    /// Logs the client in as the user named in its certificate. If that user is missing or disabled, the client remains
    /// `default`, as in Redis.
    pub(crate) fn certified(self) -> Principal {
        let Some(name) = self.client.certified_user().map(str::as_bytes) else { return self };
        let generation = self.users.generation();
        let Some(user) = self.users.get(name).filter(|user| user.is_on) else {
            self.note_event(Reason::Auth, "toplevel", b"certificate", name);
            return self;
        };
        Principal { access: access_of(&user), user, generation, ..self }
    }

    /// Restores the login that the client had on an earlier leader, if any. Returns `None` if its user is now missing or
    /// off.
    pub(crate) fn resumed(&self, name: Option<&[u8]>) -> Option<Principal> {
        let Some(name) = name else { return Some(Principal::new(&self.users, self.client.clone())) };
        let generation = self.users.generation();
        let user = self.users.get(name).filter(|user| user.is_on)?;
        Some(Principal { access: access_of(&user), user, generation, ..self.clone() })
    }

    /// Returns true if no user has changed since this principal was created.
    #[inline]
    pub(crate) fn is_current(&self) -> bool {
        planted!("acl_old_rights" => return true);
        self.generation == self.users.generation()
    }

    /// Returns a principal with the user's current permissions, or `None` if the user was deleted.
    pub(crate) fn renewed(&self) -> Option<Principal> {
        if self.access == Access::Unauthenticated {
            return Some(Principal::new(&self.users, self.client.clone()));
        }
        let generation = self.users.generation();
        let user = self.users.get(&self.user.name).filter(|user| user.id == self.user.id)?;
        Some(Principal { access: access_of(&user), user, generation, ..self.clone() })
    }

    /// Checks permissions for a request that has passed the arity check.
    #[inline]
    pub(crate) fn check(&self, command: &Spec, args: &[&[u8]]) -> Result<(), Denial> {
        match self.access {
            Access::Full => Ok(()),
            Access::Limited => self.user.check(command, args),
            Access::Unauthenticated if command.has(NO_AUTH) => Ok(()),
            Access::Unauthenticated => Err(Denial::Command),
        }
    }

    /// Checks a request against the user's current permissions.
    pub(crate) fn check_now(&self, command: &Spec, args: &[&[u8]]) -> Result<(), Denial> {
        if self.is_current() {
            return self.check(command, args);
        }
        self.renewed().map_or(Err(Denial::Command), |renewed| renewed.check(command, args))
    }

    /// Returns whether the user still exists and may send `request`. Used to recheck replicas and monitors.
    pub(crate) fn may_still(&self, request: &[&[u8]]) -> bool {
        self.users.commands.get(request[0]).is_some_and(|command| self.check_now(command, request).is_ok())
    }

    /// Returns true if the client may subscribe to the given channel or pattern.
    pub(crate) fn permits_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        self.access == Access::Full || self.user.permits_channel(name, is_pattern)
    }

    /// Records the running command for `ACL LOG`. The client info is otherwise updated only after the batch.
    pub(crate) fn begin_command(&self, name: &'static str) {
        self.client.notes(|notes| notes.command = name);
    }

    /// Adds a refused request to `ACL LOG`.
    pub(crate) fn note(&self, denial: Denial, context: Context, command: &Spec, args: &[&[u8]]) {
        let (reason, object) = match denial {
            Denial::Command => (Reason::Command, command.name.as_bytes()),
            Denial::Key(at) => (Reason::Key, args[at]),
            Denial::Channel(at) => (Reason::Channel, args[at]),
        };
        self.note_event(reason, context, object, &self.user.name);
    }

    /// Adds a failed attempt to log in as `user` to `ACL LOG`.
    pub(crate) fn note_login(&self, command: &[u8], user: &[u8]) {
        self.begin_command(if command.eq_ignore_ascii_case(b"hello") { "hello" } else { "auth" });
        self.note_event(Reason::Auth, "toplevel", command, user);
    }

    fn note_event(&self, reason: Reason, context: Context, object: &[u8], user: &[u8]) {
        let object = object.to_vec();
        let user = user.to_vec();
        let client = self.client.describe(Env::current().now());
        self.users.log.note(Event { reason, context, object, user, client }, Env::current().wall().millis());
    }
}

fn access_of(user: &User) -> Access {
    if user.is_all() { Access::Full } else { Access::Limited }
}

impl Denial {
    /// Returns the error reply for a denied request, without revealing the key or channel.
    pub(crate) fn reply(self, user: &User, command: &Spec) -> Vec<u8> {
        match self {
            Denial::Command => [b"NOPERM ", &self.explain(user, command, &[])[..]].concat(),
            Denial::Key(_) => b"NOPERM No permissions to access a key".to_vec(),
            Denial::Channel(_) => b"NOPERM No permissions to access a channel".to_vec(),
        }
    }

    /// Returns the reason with the key or channel, for `ACL DRYRUN`.
    pub(crate) fn explain(self, user: &User, command: &Spec, args: &[&[u8]]) -> Vec<u8> {
        let (verb, object, kind): (&[u8], &[u8], &[u8]) = match self {
            Denial::Command => (b"run", command.name.as_bytes(), b"command"),
            Denial::Key(at) => (b"access", args[at], b"key"),
            Denial::Channel(at) => (b"access", args[at], b"channel"),
        };
        [b"User ", &user.name[..], b" has no permissions to ", verb, b" the '", object, b"' ", kind].concat()
    }
}

impl Rights for Principal {
    fn has_tls(&self) -> bool {
        self.client.route().has_tls
    }

    fn check_call(&self, command: &Spec, args: &[&[u8]]) -> Result<(), Vec<u8>> {
        let checked = self.check(command, args);
        planted!("acl_revoked_in_script" => let checked = self.check_now(command, args));
        checked.map_err(|denial| {
            self.note(denial, "lua", command, args);
            let reply = denial.reply(&self.user, command);
            [refusals::DENIED_IN_SCRIPT.fill(&[&""]).as_bytes(), reply.strip_prefix(b"NOPERM ").unwrap_or(&reply)]
                .concat()
        })
    }

    fn permits(&self, command: &Spec, args: &[&[u8]]) -> bool {
        self.check(command, args).is_ok()
    }

    fn reads_all_keys(&self, args: &[&[u8]]) -> bool {
        planted!("acl_sort_free" => return true);
        let command = self.users.commands.get(args[0]);
        self.access == Access::Full || command.is_some_and(|command| self.user.reads_all_keys(command, args))
    }
}

/// The permissions of a blocked client. Its command has not started yet, so later changes apply to it.
#[derive(Debug)]
pub(crate) struct BlockedRights(pub(crate) Arc<Principal>);

impl Rights for BlockedRights {
    fn check_call(&self, command: &Spec, args: &[&[u8]]) -> Result<(), Vec<u8>> {
        self.0.check_call(command, args)
    }

    fn permits(&self, command: &Spec, args: &[&[u8]]) -> bool {
        planted!("acl_waits_on" => return true);
        !self.0.client.is_killed() && self.0.check_now(command, args).is_ok()
    }

    fn reads_all_keys(&self, args: &[&[u8]]) -> bool {
        self.0.reads_all_keys(args)
    }
}

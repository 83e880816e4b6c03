//! [`Users`]: the server's user registry.
//!
//! The user set is copy-on-write. `ACL SETUSER` modifies a copy of the user and swaps it in, so a rejected change has
//! no effect. Each change increments a generation counter, which sessions check with one atomic load before each batch.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::log::AclLog;
use super::password_history::HistoryFile;
use crate::clients::state_charge::ServerCharge;
use crate::error::ServerError;
use crate::table::CommandTable;
use crate::user::rules::{Refusal, RuleContext};
use crate::user::set::UserSet;
use crate::user::{DEFAULT, User};
use aidb_env::Mutex;
use aidb_env::planted;
use aidb_redis::command::request_memory::SMALL_BYTES_MAX;

/// The current user set and its generation counter.
#[derive(Debug)]
pub(crate) struct Users {
    pub(crate) commands: &'static CommandTable,
    current: Mutex<Arc<UserSet>>,
    generation: AtomicU64,
    /// Whether new clients are authenticated without a password.
    is_open: AtomicBool,
    /// `acl-pubsub-default`: whether new users can access all channels.
    all_channels: AtomicBool,
    last_id: AtomicU64,
    pub(crate) log: AclLog,
    pub(crate) passwords: Mutex<HistoryFile>,
    pub(crate) charge: ServerCharge,
}

/// The users at one point in time.
#[cfg(target_os = "linux")]
pub(crate) struct UsersSnapshot {
    users: Arc<UserSet>,
    last_id: u64,
}

#[cfg(target_os = "linux")]
impl UsersSnapshot {
    pub(crate) fn take(users: &Users) -> UsersSnapshot {
        let current = users.current.lock();
        UsersSnapshot { users: current.clone(), last_id: users.last_id.load(Ordering::Relaxed) }
    }

    /// Lists the names that may have belonged to a different user at any time since the `earlier` snapshot.
    pub(crate) fn reused_names(&self, earlier: &UsersSnapshot) -> Vec<&[u8]> {
        let created = self.users.values().filter(|user| user.id > earlier.last_id);
        let mut names: Vec<&[u8]> = created.map(|user| &user.name[..]).collect();
        // If an ID is unaccounted for, its user was created and deleted in between, and could have had any name.
        if names.len() as u64 == self.last_id - earlier.last_id {
            names.retain(|name| earlier.users.contains_key(*name));
        }
        names
    }
}

impl Users {
    /// Creates the registry from the initial users, which must include `default`.
    pub(crate) fn new(commands: &'static CommandTable, initial: UserSet) -> Users {
        let users = Users {
            commands,
            current: Mutex::new(Arc::default()),
            generation: AtomicU64::new(0),
            is_open: AtomicBool::new(true),
            all_channels: AtomicBool::new(false),
            last_id: AtomicU64::new(0),
            log: AclLog::default(),
            passwords: Mutex::default(),
            charge: ServerCharge::default(),
        };
        users.replace(initial);
        users
    }

    /// Applies `acl-pubsub-default` and `acllog-max-len`.
    pub(crate) fn configure(&self, all_channels: bool, log_entries_max: usize) {
        self.all_channels.store(all_channels, Ordering::Relaxed);
        self.log.set_entries_max(log_entries_max);
    }

    pub(crate) fn has_all_channels(&self) -> bool {
        self.all_channels.load(Ordering::Relaxed)
    }

    /// Returns whether new clients are automatically logged in as `default`.
    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    /// Returns the number of changes so far.
    #[inline]
    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Returns all users.
    pub(crate) fn all(&self) -> Arc<UserSet> {
        self.current.lock().clone()
    }

    /// Like [`all`](Self::all), for a caller that formats them into one growing buffer.
    ///
    /// # Errors
    /// The process does not have the memory for that.
    pub(crate) fn for_export(&self) -> Result<Arc<UserSet>, ServerError> {
        let needed = 2 * self.charge.bytes();
        if needed > SMALL_BYTES_MAX && self.charge.process_room().is_some_and(|room| room < needed) {
            return Err("not enough memory to write all users: delete some, or give the server more memory".into());
        }
        Ok(self.all())
    }

    /// Finds a user by name.
    pub(crate) fn get(&self, name: &[u8]) -> Option<Arc<User>> {
        self.current.lock().get(name).cloned()
    }

    /// Returns the `default` user.
    pub(crate) fn default_user(&self) -> Arc<User> {
        self.get(DEFAULT).expect("the default user is never deleted")
    }

    /// Applies `change` atomically. It must not modify the set before it fails.
    fn change<R, F>(&self, change: impl FnOnce(&mut UserSet) -> Result<R, F>) -> Result<R, F> {
        let mut current = self.current.lock();
        let next = Arc::make_mut(&mut current);
        let result = change(next)?;
        self.is_open.store(next.get(DEFAULT).is_some_and(|user| user.is_open()), Ordering::Release);
        self.generation.fetch_add(1, Ordering::AcqRel);
        Ok(result)
    }

    fn insert(&self, users: &mut UserSet, user: User) {
        let bytes = self.charge.bytes() + user.held_bytes();
        let replaced = users.insert(user.name.clone(), Arc::new(user));
        self.charge.set(bytes - replaced.map_or(0, |user| user.held_bytes()));
    }

    fn new_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Applies `rules` to the named user, creating the user if necessary.
    ///
    /// # Errors
    /// Fails if any rule is invalid, in which case none is applied.
    pub(crate) fn set(&self, name: &[u8], rules: &[&[u8]]) -> Result<(), Refusal> {
        let all_channels = self.has_all_channels();
        planted!("acl_half_set" => for count in 1..rules.len() {
            let _ = self.try_set(name, &rules[..count], all_channels);
        });
        self.try_set(name, rules, all_channels)
    }

    fn try_set(&self, name: &[u8], rules: &[&[u8]], all_channels: bool) -> Result<(), Refusal> {
        self.change(|users| {
            let mut user = match users.get(name) {
                Some(user) => User::clone(user),
                None => User { id: self.new_id(), ..User::new(name, all_channels) },
            };
            user.apply_all(rules, RuleContext { commands: self.commands, all_channels })?;
            self.insert(users, user);
            Ok(())
        })
    }

    /// Sets the password of `default`, as `requirepass` does.
    pub(crate) fn set_default_password(&self, password: &str) {
        let Ok(()) = self.change::<_, Infallible>(|users| {
            let mut user = User::clone(&users[DEFAULT]);
            user.set_password(password);
            self.insert(users, user);
            Ok(())
        });
    }

    /// Deletes the named users and returns how many existed.
    pub(crate) fn delete(&self, names: &[&[u8]]) -> usize {
        let Ok(deleted) = self.change::<_, Infallible>(|users| {
            let before = users.len();
            for user in names.iter().filter_map(|name| users.remove(*name)) {
                self.charge.set(self.charge.bytes() - user.held_bytes());
            }
            Ok(before - users.len())
        });
        deleted
    }

    /// Replaces all users. Clients stay logged in if their user name still exists.
    ///
    /// # Panics
    /// Panics if `users` does not include `default`.
    pub(crate) fn replace(&self, users: UserSet) {
        self.replace_keeping_ids(users, |_, _| true);
    }

    /// Like [`replace`](Self::replace), but disconnects clients whose user's rules or passwords have changed.
    #[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "this build has no cluster support"))]
    pub(crate) fn replace_and_log_out(&self, users: UserSet) {
        self.replace_keeping_ids(users, |existing, user| existing.describe() == user.describe());
    }

    /// Replaces all users. A new user inherits the ID of the old one with the same name if `is_same` returns true.
    fn replace_keeping_ids(&self, users: UserSet, is_same: impl Fn(&User, &User) -> bool) {
        assert!(users.contains_key(DEFAULT), "the default user always exists");
        let Ok(()) = self.change::<_, Infallible>(|current| {
            let next = users.into_iter().map(|(name, user)| {
                let same = current.get(&name).filter(|existing| is_same(existing, &user));
                let id = same.map_or_else(|| self.new_id(), |existing| existing.id);
                (name, Arc::new(User { id, ..User::clone(&user) }))
            });
            *current = next.collect();
            self.charge.set(current.values().map(|user| user.held_bytes()).sum());
            Ok(())
        });
    }
}

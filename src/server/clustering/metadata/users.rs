//! Cluster-wide users, which are stored in the metadata and can be changed from any node.
//!
//! Each node uses its locally configured users until the first change, which starts from the users of the node that
//! receives it. From then on the metadata is authoritative. All users are stored as a single value in ACL file format,
//! so changes are atomic.
//!
//! The `default` user's password is the exception: a node that starts with a changed one applies it to the whole
//! cluster, and to its own copy of the users until it has done so. A node without a history cannot tell whether its
//! password is newer than the cluster's, so it only warns if they differ.
//!
//! **Invariant:** a restart never reverts to users that this node has replaced. Because a node accepts clients before
//! it has replayed the metadata, it caches the latest users in the `USERS` file and reads that first. The file holds
//! the same value as the metadata, [encrypted](aidb_engine::log::sealed::format) if the data is. If it is corrupt, no client
//! can log in until the metadata is available. **Checked by** `a_restart_never_restores_an_old_password` and
//! `stored_users_are_encrypted_with_the_nodes_key`.
//!
//! A node without a [lease](super::lease) authenticates clients against its last known users, so that operators can see
//! what it is waiting for. Those clients can do nothing else, and are disconnected if their user turns out to have
//! changed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::auth;
use crate::auth::password_history;
use crate::clustering::node::Cluster;
use crate::clustering::view::LeaseState;
use crate::config::{Config, setting};
use crate::error::{ReplyError, ServerError, failure};
use crate::user::history::Previous;
use crate::user::rules::RuleContext;
use crate::user::set::{UserSet, format_lines, parse_lines, parse_shared};
use crate::user::{DEFAULT, User};
use aidb_consensus::cluster::frames::request::format::RequestKind;
use aidb_consensus::cluster::metadata::format::{FIRST_USERS, decode_users, encode_users};
use aidb_consensus::cluster::metadata::{ClusterMetadata, SharedUsers};
use aidb_consensus::membership::changes::{CONFLICT, Unchanged};
use aidb_consensus::membership::node_dir::NodeFile;
use aidb_consensus::runtime::tasks::{sleep, unblock};
use aidb_engine::base::Error;
use aidb_engine::log::sealed::format::{seal, unseal};
use aidb_env::Env;
use aidb_redis::command::store::Store;
use aidb_redis::repository::saved_history::format::PasswordRecord;
use aidb_redis::repository::saved_history::split_history;

/// Delay between attempts to replicate a changed password.
const RETRY_DELAY: Duration = Duration::from_millis(50);

impl Cluster {
    /// Returns the cluster users cached by the previous run, or `None` if the configured users apply.
    ///
    /// # Errors
    /// Fails if the file is unreadable for a reason other than corruption or a bad sector. The message suggests a fix.
    pub(crate) fn kept_users(&self, config: &Config) -> Result<Option<UserSet>, ServerError> {
        if config.value(setting::CLUSTER_IGNORE_USERS) {
            tracing::warn!(
                "cluster-ignore-users: authenticating with this node's settings instead of the cluster's users"
            );
            return Ok(None);
        }

        let path = self.dir.path(NodeFile::Users);
        let Some(read) = self.dir.read_bytes(NodeFile::Users).transpose() else { return Ok(None) };
        let read = read.map_err(|error| Error::io("read", &path, error));
        let bytes = match read.and_then(|bytes| unseal(self.keys.as_ref(), &path, &bytes)) {
            Err(error) if error.damaged_file().is_none() => {
                return Err(failure!("{error}; remove {} to fetch the users from the other nodes", path.display()));
            }
            unsealed => unsealed.ok(),
        };
        let parse = |lines: &[u8]| parse_shared(self.parts.users.commands, lines);
        let Some((mut users, cached)) =
            bytes.and_then(|bytes| decode_users(&bytes)).and_then(|cached| Some((parse(&cached.lines).ok()?, cached)))
        else {
            tracing::error!(
                path = %path.display(),
                "the users file is corrupt; repairing it from the cluster metadata"
            );
            self.users_revision.store(1, Ordering::Relaxed);
            return parse(b"user default off").map(Some);
        };

        self.users_lines.lock().clone_from(&cached.lines);
        if self.keys.is_some() {
            // Rewrite the file, which may be plaintext or encrypted with a key that is being retired.
            self.write_users(&cached);
        }

        self.apply_unshared_password(&mut users);
        tracing::info!("the cluster's users override requirepass and the users in this node's settings");
        self.note_overridden_users(&users);
        self.users_revision.store(cached.revision, Ordering::Relaxed);
        Ok(Some(users))
    }

    /// Records which configured passwords the cluster's `users` override at startup. Later calls have no effect.
    fn note_overridden_users(&self, users: &UserSet) {
        let mut overridden = UserSet::clone(&self.configured_users);
        overridden.retain(|_, configured| lacks_password_of(users, configured));
        let _ = self.overridden_users.set(overridden);
    }

    /// Merges a backup's users, if any, over the configured ones and stores them in the initial metadata. A
    /// passwordless `default` user inherits the configured credentials, and a password that has changed since the
    /// backup, in `requirepass` or in the rules, replaces the backup's.
    pub(crate) fn restore_users(&self, initial: &mut ClusterMetadata, store: &dyn Store) -> Result<(), ServerError> {
        let Some(lines) = store.get(FIRST_USERS)?.filter(|lines| !lines.is_empty()) else { return Ok(()) };
        let context = RuleContext { commands: self.parts.users.commands, all_channels: false };
        let mut users = UserSet::clone(&self.parts.users.all());
        let configured = users[DEFAULT].clone();
        users.extend(parse_lines(&lines, "the users of the backup", context)?);
        if let Some(restored) = users.get_mut(DEFAULT).filter(|restored| restored.is_open()) {
            Arc::make_mut(restored).log_in_as(&configured);
        }

        let record = split_history(&lines).0.and_then(|bytes| PasswordRecord::decode(&bytes));
        self.parts.users.passwords.lock().has_restored_history = record.is_some();
        let previous = record.map_or(Previous::Restored, Previous::Recorded);
        let config = self.parts.settings.get();
        let mut own = UserSet::from([(DEFAULT.to_vec(), configured)]);
        password_history::resume(previous.clone(), &config, &mut own).apply_to_restored(&mut users);
        password_history::resume(previous, &config, &mut users);

        initial.set_users(format_lines(&users));
        Ok(())
    }

    /// Gives the cluster this node's password if that has changed. If the two still differ, a new node stops, because
    /// nothing shows which is newer, and any other node warns.
    pub(crate) async fn reconcile_password(self: Arc<Self>) {
        // Without a lease, this node's users may be stale.
        while self.known_metadata().is_none() || self.lease_state() != LeaseState::Held {
            sleep(RETRY_DELAY).await;
        }

        let cluster = self.clone();
        if let Ok(Err(why)) = unblock("password", move || cluster.check_first_password()).await {
            tracing::error!("{why}");
            self.refusal.get_or_init(|| why);
            return self.parts.stopping.set();
        }

        self.clone().share_changed_password().await;
        if self.has_shared_users() {
            let users = self.parts.users.all();
            self.note_overridden_users(&users);
            self.warn_of_ignored_password(&users);
        }
    }

    fn check_first_password(&self) -> Result<(), ServerError> {
        let users = self.parts.users.all();
        let passwords = self.parts.users.passwords.lock();
        if !self.has_shared_users() || !passwords.is_contradicted_by(&users) {
            return Ok(());
        }
        passwords.check(&self.parts.settings.get(), &users[DEFAULT], true)
    }

    fn warn_of_ignored_password(&self, users: &UserSet) {
        let configured = &self.configured_users[DEFAULT];
        if !configured.is_on || !lacks_password_of(users, configured) {
            return;
        }

        let config = self.parts.settings.get();
        let source = match auth::file::path_of(&config) {
            _ if configured.requires(config.requirepass.reveal()) => config.requirepass_source(),
            Some(file) => format!("the default user in {}", file.display()),
            None => "the default user in the settings".to_owned(),
        };
        tracing::warn!(
            "{source} and the cluster's default user have different passwords, and the cluster's stays in effect: to \
             replace it, log in with it and run `ACL SETUSER default resetpass >PASSWORD`; to keep it, update this \
             node's settings"
        );
    }

    /// Replicates a password that has changed since the last startup, then records it in the password history.
    async fn share_changed_password(self: Arc<Self>) {
        // The history is locked during disk I/O, so only blocking threads may use it.
        let cluster = self.clone();
        let is_unshared = unblock("password", move || cluster.parts.users.passwords.lock().is_unshared);
        let Ok(mut is_pending) = is_unshared.await else { return };
        while is_pending {
            sleep(RETRY_DELAY).await;
            if self.lease_state() == LeaseState::Held && self.known_metadata().is_some() {
                let cluster = self.clone();
                is_pending = !matches!(unblock("password", move || cluster.share_password()).await, Ok(Ok(())));
            }
        }

        let record = move || {
            let mut passwords = self.parts.users.passwords.lock();
            passwords.is_unshared = false;
            passwords.note_shared(&self.parts.settings.get(), &self.parts.users.all());
        };
        // Ignore the result: without the record, the password is shared again at the next startup.
        let _ = unblock("password", record).await;
    }

    /// Applies this node's changed password to the cluster's `users`. Returns whether that has changed them.
    ///
    /// Once a revision of the users needs no change, the cluster has the password, and later revisions are left alone
    /// because their passwords are newer.
    fn apply_unshared_password(&self, users: &mut UserSet) -> bool {
        let mut passwords = self.parts.users.passwords.lock();
        passwords.is_unshared = passwords.is_unshared && passwords.history.apply_to_shared(users);
        passwords.is_unshared
    }

    fn share_password(self: &Arc<Self>) -> Result<(), ReplyError> {
        self.compare_and_set(RequestKind::Users, &[], |metadata| {
            let Some(shared) = &metadata.users else { return Ok(None) };
            let Some(lines) = self.with_unshared_password(&shared.lines)? else { return Ok(None) };
            tracing::info!("the password has changed since the last start: replacing the previous one on all nodes");
            Ok(Some(encode_users(&SharedUsers { revision: shared.revision, lines })))
        })
    }

    /// Returns the cluster's users with this node's changed password, unless they already have it.
    fn with_unshared_password(&self, lines: &[u8]) -> Result<Option<Vec<u8>>, ReplyError> {
        if !self.parts.users.passwords.lock().is_unshared {
            return Ok(None);
        }
        let mut users = parse_shared(self.parts.users.commands, lines).map_err(ReplyError::because)?;
        Ok(self.apply_unshared_password(&mut users).then(|| format_lines(&users)))
    }

    /// Returns whether the cluster's users still override a password configured on this node.
    pub(crate) fn ignores_a_password(&self) -> bool {
        let users = self.parts.users.all();
        self.overridden_users
            .get()
            .is_some_and(|configured| configured.values().any(|configured| lacks_password_of(&users, configured)))
    }

    /// Returns whether this node authenticates against the cluster's users.
    pub(crate) fn has_shared_users(&self) -> bool {
        self.users_revision.load(Ordering::Relaxed) > 0
    }

    /// Changes the cluster's users atomically with `settings`. `change` receives the current ACL file text, or `None`
    /// if users are not shared yet, and returns the new text.
    ///
    /// # Errors
    /// Same as [`compare_and_set`](Self::compare_and_set).
    pub(crate) fn share_users(
        self: &Arc<Self>,
        settings: &[(&str, String)],
        mut change: impl FnMut(Option<&[u8]>) -> Result<Vec<u8>, ReplyError>,
    ) -> Result<(), ReplyError> {
        self.compare_and_set(RequestKind::Users, settings, |metadata| {
            let before = metadata.users.as_ref().map(|users| &users.lines[..]);
            // This node already enforces its changed password, so the command must build on it. Otherwise that change
            // could commit later, and undo a newer one.
            let own = before.map(|lines| self.with_unshared_password(lines)).transpose()?.flatten();
            let next = SharedUsers { revision: revision_of(metadata), lines: change(own.as_deref().or(before))? };
            Ok((before != Some(&next.lines)).then(|| encode_users(&next)))
        })
    }

    /// Applies the `shared` users unless this node already has a later revision. Blocks on disk I/O.
    pub(super) fn apply_users(&self, shared: &SharedUsers) {
        let revision = self.users_revision.load(Ordering::Relaxed);
        if shared.revision < revision.max(1)
            || shared.revision == revision && shared.lines == *self.users_lines.lock()
            || self.parts.settings.value(setting::CLUSTER_IGNORE_USERS)
        {
            return;
        }

        let mut users = match parse_shared(self.parts.users.commands, &shared.lines) {
            Ok(users) => users,
            Err(why) => {
                return tracing::error!(
                    error = %why,
                    "cannot apply the cluster's users; keeping the current ones until aikv is upgraded"
                );
            }
        };
        self.write_users(shared);
        self.apply_unshared_password(&mut users);
        self.parts.users.passwords.lock().note_shared(&self.parts.settings.get(), &users);
        match self.lease_state() {
            LeaseState::Held if self.known_revision() > 0 => self.parts.users.replace(users),
            // Clients may have authenticated against stale users.
            _ => self.parts.users.replace_and_log_out(users),
        }

        self.users_lines.lock().clone_from(&shared.lines);
        self.users_revision.store(shared.revision, Ordering::Relaxed);
        self.parts.clients.recheck_permissions();
        self.warn_of_protected_mode();
    }

    fn write_users(&self, users: &SharedUsers) {
        if let Err(error) =
            self.dir.write(NodeFile::Users, seal(&Env::current(), self.keys.as_ref(), encode_users(users)))
        {
            tracing::error!(%error, "cannot save the users; a restart will begin with stale users");
        }
    }

    /// Warns if protected mode rejects all remote clients because the `default` user has no password.
    pub(crate) fn warn_of_protected_mode(&self) {
        if self.parts.settings.get().protected_mode
            && self.parts.users.is_open()
            && !self.links.members().are_on_one_machine()
        {
            tracing::warn!(
                "protected mode refuses all remote clients because the `default` user has no password: set one, \
                 add `user default off`, or set --protected-mode no"
            );
        }
    }
}

fn lacks_password_of(users: &UserSet, configured: &User) -> bool {
    let user = users.get(&configured.name).filter(|user| user.is_on);
    user.is_some_and(|user| configured.passwords.iter().any(|password| !user.passwords.contains(password)))
}

fn revision_of(metadata: &ClusterMetadata) -> u64 {
    metadata.users.as_ref().map_or(0, |users| users.revision)
}

/// Applies a request to replace the users. Empty and repeated requests have no effect.
pub(crate) fn store(metadata: &mut ClusterMetadata, request: &[u8]) -> Result<(), Unchanged> {
    let Some(SharedUsers { revision, lines }) = decode_users(request) else { return Ok(()) };
    if metadata.users.as_ref().is_some_and(|users| users.lines == lines) {
        return Ok(());
    }
    if revision != revision_of(metadata) {
        return Err(Unchanged::Refused(CONFLICT.to_owned()));
    }
    metadata.set_users(lines);
    Ok(())
}

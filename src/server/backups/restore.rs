//! `backup-restore-if-empty`: a server that starts without data restores the newest backup of its target.
//!
//! The disk engine's data is restored before the server opens it. The memory engine loads the backup in place of a
//! snapshot, leaving no file that a later startup would prefer to a newer backup. The server gets a new origin (the ID
//! of a backup's writer), because the previous one may still be running, and its backups must not be pruned.
//!
//! A standalone server that has no password of its own saves a password-protected backup's users to `restored-users`.
//! Every such start loads them, or only `default` if other users are configured, and fails if an existing ACL file
//! lacks `default`. Each start also encrypts the file with the current key, unless it is the `aclfile`.
//! A later `requirepass` retires the file's password in the password history.
//!
//! **Invariants:** a directory that contains data files is never overwritten, even if they hold no keys. The server
//! starts empty only if the target has no backup; any other failure aborts startup. **Checked by**
//! `a_server_without_files_starts_from_its_newest_backup_or_not_at_all`.

use std::sync::Arc;

use super::last::LastBackup;
use super::origin::Origin;
use super::write_file;
use crate::auth;
use crate::clustering::Cluster;
use crate::config::external::keys;
use crate::config::password_sources::SavedHistory;
use crate::config::{Config, EngineKind, setting};
use crate::error::{ServerError, failure};
use crate::storage::backend::Backend;
use crate::storage::dataset;
use crate::storage::loading::Loading;
use crate::table::CommandTable;
use crate::user::set::UserSet;
use crate::user::{DEFAULT, Hash};
use aidb_engine::log::sealed::format::seal;
use aidb_env::planted;
use aidb_env::{Env, read_file};
use aidb_redis::command::dump::Loaded;
use aidb_redis::repository::dataset::{DatasetRecord, Storage};
use aidb_redis::repository::key_rotation::{RESTORED_USERS_FILE, is_sealed};
use aidb_redis::repository::restore::{ORIGIN_FILE, RestorePlan, SETTINGS_FILE, has_engine};
use aidb_redis::repository::saved_history::{PASSWORD_HISTORY_FILE, split_history};
use aidb_redis::repository::{INCOMPLETE, OpenBackup, Repository};

/// The name of a backup's ACL file in error messages.
const BACKUP_USERS: &str = "the users of the backup";

/// Returns whether startup may restore or load data into an empty directory, which can take hours.
pub(crate) fn may_fill(config: &Config) -> bool {
    config.value(setting::BACKUP_RESTORE_IF_EMPTY) && config.value(setting::REPLICAOF).is_none()
        || !config.value(setting::CLUSTER_LOAD).is_empty()
        || config.value(setting::CLUSTER_RECOVER)
}

/// Populates an empty directory from the configured source before the server opens it, and returns the configuration to
/// use. Blocks.
///
/// # Errors
/// Fails if the source is unreadable or incompatible with the configuration. The message suggests a fix.
pub(crate) fn prepare_dir(
    commands: &'static CommandTable,
    mut config: Config,
    loading: &Loading,
) -> Result<Config, ServerError> {
    // Every start passes through here before it opens a log.
    if !config.value(setting::MAPPED_WRITES) {
        aidb_env::disable_mapped_writes();
    }

    config.read_passwords(&Env::current())?;
    config.apply_restored_settings()?;
    config.validate_security()?;
    if config.is_in_cluster() {
        Cluster::recover_at_start(commands, &config)?;
    }
    if may_fill(&config) && config.is_in_cluster() {
        Cluster::load_at_start(commands, &config, &mut loading.reporter())?;
    } else if may_fill(&config) {
        restore_if_empty(commands, &mut config, loading).map_err(|why| why.about(setting::BACKUP_RESTORE_IF_EMPTY))?;
    }
    if !config.is_in_cluster() {
        keep_restored_users(commands, &mut config)?;
    }
    // Only warn, because a server must be able to start on a full or read-only disk.
    if let Err(why) = rekey_restored_users(&config) {
        tracing::warn!(error = %why, "cannot encrypt {RESTORED_USERS_FILE} with the current key");
    }
    Ok(config)
}

/// Returns the contents of the file for a restore's users. They are encrypted if the data is, unless the operator edits
/// them as the ACL file.
fn restored_users_file(config: &Config, lines: &[u8]) -> Result<Vec<u8>, ServerError> {
    let is_acl_file = auth::file::path_of(config).is_some_and(|path| path.ends_with(RESTORED_USERS_FILE));
    let keys = if is_acl_file { None } else { keys(&Env::current(), &config.key_file)? };
    Ok(seal(&Env::current(), keys.as_ref(), lines.to_vec()))
}

/// Makes the users of an earlier restore follow a change of the encryption keys.
fn rekey_restored_users(config: &Config) -> Result<(), ServerError> {
    if config.key_file.as_os_str().is_empty() || !config.has_file(RESTORED_USERS_FILE) {
        return Ok(());
    }
    let path = config.data_dir.join(RESTORED_USERS_FILE);
    let stored = read_file(Env::current().disk(), &path)?;
    let contents = restored_users_file(config, &auth::file::decrypted(config, &path, &stored)?)?;
    if is_sealed(&stored) || is_sealed(&contents) { write_file(&path, &contents) } else { Ok(()) }
}

/// Returns whether the settings define the `default` user, apart from an ACL file.
fn defines_default_user(config: &Config) -> bool {
    !config.requirepass.reveal().is_empty() || config.sources.users.contains_key(DEFAULT)
}

fn restricts_default_user(users: &UserSet) -> bool {
    users.get(DEFAULT).is_some_and(|user| user.is_protected())
}

fn read_restored_users(commands: &'static CommandTable, config: &Config) -> Result<UserSet, ServerError> {
    let path = config.data_dir.join(RESTORED_USERS_FILE);
    let lines =
        read_file(Env::current().disk(), &path).map_err(|error| failure!("cannot read {}: {error}", path.display()))?;
    let lines = auth::file::decrypted(config, &path, &lines)?;
    auth::file::parse_listed(commands, &lines, RESTORED_USERS_FILE, config)
}

/// Returns the passwords of an earlier restore that would apply again if `requirepass` were removed.
pub(crate) fn hidden_passwords(commands: &'static CommandTable, config: &Config) -> Vec<Hash> {
    if config.is_in_cluster() || config.requirepass.reveal().is_empty() || !config.has_file(RESTORED_USERS_FILE) {
        return Vec::new();
    }
    match read_restored_users(commands, config) {
        Ok(users) => users.get(DEFAULT).map(|user| user.passwords.clone()).unwrap_or_default(),
        // Only warn, because setting a password is the remedy for an unreadable file.
        Err(why) => {
            tracing::warn!(error = %why, "cannot retire the password in {RESTORED_USERS_FILE}: delete that file");
            Vec::new()
        }
    }
}

/// Protects the data with the users of an earlier restore, if any. Configured users replace all but `default`.
fn keep_restored_users(commands: &'static CommandTable, config: &mut Config) -> Result<(), ServerError> {
    if defines_default_user(config) || !config.has_file(RESTORED_USERS_FILE) {
        return Ok(());
    }

    let path = config.data_dir.join(RESTORED_USERS_FILE);
    if auth::file::path_of(config).is_some() {
        if auth::file::lists_default(commands, config)? {
            return Ok(());
        }
        let path = path.display();
        return Err(failure!(
            "the aclfile leaves restored data without its password: add a default user, or use {path} instead"
        ));
    }

    tracing::info!(path = %path.display(), "using the restored backup's users: set a password or delete this file to drop them");
    let restored = read_restored_users(commands, config)?;
    if !restored.contains_key(DEFAULT) {
        return Err(failure!(
            "{} has lost the default user that protects the restored data: set a password, or delete the file to \
             start without one",
            path.display()
        ));
    }

    let is_unconfigured = config.sources.users.is_empty();
    for (name, user) in restored {
        if is_unconfigured || name == DEFAULT {
            config.sources.users.insert(name, user);
        }
    }
    config.sources.has_restored_users = true;
    Ok(())
}

/// Loads the backup selected by [`prepare_dir`] into the memory engine.
pub(crate) fn load(number: u64, config: &Config, backend: &Backend, loading: &Loading) -> Result<Loaded, ServerError> {
    let loaded = open(config)?
        .backup(Some(number))
        .and_then(|backup| backup.load_within(&config.data_dir, backend.databases(), &mut loading.reporter()));
    let loaded = loaded.and_then(|loaded| backend.scripts.open(backend.databases()).map(|()| loaded));
    loaded.map_err(|error| failure!("{}: {error}", setting::BACKUP_RESTORE_IF_EMPTY))
}

fn open(config: &Config) -> Result<Repository, ServerError> {
    Ok(Repository::connect(
        Env::current(),
        &config.value(setting::BACKUP_TARGET),
        keys(&Env::current(), &config.key_file)?,
        || false,
    )?)
}

fn restore_if_empty(
    commands: &'static CommandTable,
    config: &mut Config,
    loading: &Loading,
) -> Result<(), ServerError> {
    let dir = config.data_dir.clone();
    let has_engine = has_engine(Env::current().disk(), &dir).map_err(|error| failure!("{}: {error}", dir.display()))?;
    let has_files = Config { engine: EngineKind::Memory, ..config.clone() }.has_data() && !config.has_file(INCOMPLETE);
    planted!("server_restores_over_files" => let has_files = false);
    if has_engine || config.has_file("cluster/CURRENT") || has_files {
        return Ok(());
    }
    let Some(backup) = choose(config)? else { return Ok(()) };
    tracing::info!(dir = %dir.display(), backup = %backup.manifest, "the data directory is empty: restoring a backup");
    let was_open = !defines_default_user(config);
    let (history, users) = split_history(&backup.users);
    restore_users(commands, config, users)?;
    let storage = if config.engine == EngineKind::Aidb { Storage::Engine } else { Storage::Rdb };
    let record_name = dataset::file_name(config);
    let mut files = vec![
        (ORIGIN_FILE, Origin::after(&backup.manifest)),
        (&record_name, DatasetRecord::restored(Env::current().rand_u64(), storage, false).encode()),
        (SETTINGS_FILE, format!("engine {}\n", config.engine_name()).into()),
    ];
    let is_unprotected = was_open && !auth::file::lists_default(commands, config)?;
    if is_unprotected && restricts_default_user(&auth::file::parse(commands, users, BACKUP_USERS, config)?) {
        files.push((RESTORED_USERS_FILE, restored_users_file(config, users)?));
    }
    // The history file may belong to another server in the same directory.
    if config.sources.saved_history.is_none() {
        config.sources.saved_history = history.clone().map(SavedHistory);
    }
    if let Some(history) = history
        && (!config.has_file(PASSWORD_HISTORY_FILE) || config.has_file(INCOMPLETE))
    {
        let keys = keys(&Env::current(), &config.key_file)?;
        files.push((PASSWORD_HISTORY_FILE, seal(&Env::current(), keys.as_ref(), history)));
    }

    if config.engine == EngineKind::Memory {
        config.sources.backup_to_load = Some(backup.manifest.number);
        for (name, bytes) in &files {
            write_file(&dir.join(name), bytes)?;
        }
        return Ok(());
    }

    let compatible_with = config.value(setting::COMPATIBLE_WITH);
    let plan = RestorePlan { dir: &dir, dump: None, files, allows_others: true, compatible_with };
    backup.restore(&plan, &mut loading.reporter())?;
    // The restore may have deleted the ACL file while cleaning up after an interrupted attempt.
    restore_users(commands, config, users)
}

fn choose(config: &Config) -> Result<Option<OpenBackup>, ServerError> {
    let repository = open(config)?;
    let target = config.value(setting::BACKUP_TARGET);
    let dir = config.data_dir.display();
    if let Some(last) = LastBackup::read(config, None)?
        && !last.is_in(&repository)?
    {
        return Err(failure!("{target} lacks backup {}: mount it, or start without this setting", last.number));
    }

    let advice = format!("Restore one with `aidb restore {target} {dir} --number N`, and start the server again");
    let Some(number) = config.choose_backup(&repository)?.number(&advice)? else {
        tracing::warn!(backup_target = %target, "the target has no backup to restore: starting empty");
        return Ok(None);
    };
    let mut backup = repository.backup(Some(number))?;
    backup.configure(config.value(setting::COMPRESSION).into(), config.value(setting::MAXMEMORY));
    if backup.manifest.keys == 0 {
        tracing::warn!(backup_target = %target, "the newest backup has no keys: `aidb backup list` shows earlier ones");
    }
    Ok(Some(backup))
}

/// Restores the backup's users unless the operator has configured some. An ACL file inside the data directory was lost
/// along with it.
fn restore_users(commands: &'static CommandTable, config: &mut Config, lines: &[u8]) -> Result<(), ServerError> {
    if let Some(path) = auth::file::path_of(config) {
        let env = Env::current();
        let disk = env.disk();
        let is_lost = disk.absolute(&path).starts_with(disk.absolute(&config.data_dir))
            && !config.has_file(&config.value(setting::ACLFILE));
        return if is_lost { write_file(&path, &with_password(commands, config, lines)?) } else { Ok(()) };
    }

    if config.sources.users.is_empty() && !lines.is_empty() {
        config.sources.users = auth::file::parse(commands, lines, BACKUP_USERS, config)?;
        let password = config.requirepass.reveal();
        if !password.is_empty()
            && let Some(user) = config.sources.users.get_mut(DEFAULT)
        {
            Arc::make_mut(user).set_password(password);
        }
    }
    Ok(())
}

/// Returns a backup's ACL file, with the configured password added if its `default` user has none.
fn with_password(commands: &'static CommandTable, config: &Config, lines: &[u8]) -> Result<Vec<u8>, ServerError> {
    let password = config.requirepass.reveal();
    let mut users = auth::file::parse(commands, lines, BACKUP_USERS, config)?;
    match users.get_mut(DEFAULT) {
        Some(user) if user.is_open() && !password.is_empty() => Arc::make_mut(user).set_password(password),
        _ => return Ok(lines.to_vec()),
    }
    auth::file::format(&users, BACKUP_USERS)
}

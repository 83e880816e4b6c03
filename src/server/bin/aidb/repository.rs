//! `aidb backup` and `aidb restore` for server backups stored at `backup-target`.

use crate::aof::time;
use crate::keys::KeyFile;
use crate::output::{print_line, print_stderr};
use crate::rdb::bar;
use crate::signals;
use aidb_engine::log::sealed::format::seal;
use aidb_engine::{Error, ErrorKind, Result};
use aidb_env::Env;
use aidb_redis::command::model::number::counted;
use aidb_redis::repository::dataset::{DATASET_FILE, DatasetRecord, Storage};
use aidb_redis::repository::format::BackupManifest;
use aidb_redis::repository::restore::{
    DUMP_FILE, ORIGIN_FILE, RECORDED_SETTINGS, RestorePlan, SETTINGS_FILE, UNUSED_LINE, USERS_FILE, is_free_name,
};
use aidb_redis::repository::saved_history::{PASSWORD_HISTORY_FILE, split_history};
use aidb_redis::repository::{ListedBackup, Repository, is_repository};
use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;
use tempfile::{Builder, TempDir};

/// Minimum interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Opens the server backup repository at `location`, or returns `None` if there is none.
pub(crate) fn find(location: &Path, keys: &KeyFile) -> Result<Option<Repository>, String> {
    let Some(location) = location.to_str().filter(|location| is_repository(&Env::current(), location)) else {
        return Ok(None);
    };
    crate::permissions::restrict();
    // Enable logging so that the operator can see why a command is waiting for the bucket.
    crate::output::show_warnings();
    Repository::connect(Env::current(), location, keys.ring()?, || false).map(Some).map_err(error_text)
}

fn error_text(error: Error) -> String {
    let hint = if *error.kind() == ErrorKind::Key { "; pass the encryption keys with --key-file" } else { "" };
    format!("{error}{hint}")
}

fn creation_time(manifest: &BackupManifest) -> String {
    time(manifest.created_ms.saturating_mul(1000))
}

pub(crate) fn list(repository: &Repository) -> Result<(), String> {
    let mut outcome = Ok(());
    for ListedBackup { number, manifest, is_sound } in repository.catalog().map_err(error_text)? {
        match manifest {
            Ok(manifest) if is_sound => print_line(&format!("{}  {manifest}", creation_time(&manifest)))?,
            Ok(manifest) => {
                print_line(&format!("{}  {manifest}, DAMAGED", creation_time(&manifest)))?;
                outcome =
                    Err(format!("backup {number} is damaged: `aidb backup verify --number {number}` names the piece"));
            }
            Err(error) => outcome = Err(error_text(error)),
        }
    }
    outcome
}

pub(crate) fn purge(repository: &Repository, keep: usize) -> Result<(), String> {
    let removed = repository.purge(keep, None).map_err(error_text)?;
    print_line(&format!("removed {}", counted(removed as u64, "backup")))
}

/// Creates a private directory in `TMPDIR`. If that variable is unset and `/tmp` is not writable, falls back to the
/// working directory.
fn create_scratch() -> Result<TempDir, String> {
    let create =
        |root: &Path| Builder::new().prefix("aidb-verify-").permissions(Permissions::from_mode(0o700)).tempdir_in(root);
    let temp_root = std::env::temp_dir();

    let mut created = create(&temp_root);
    if created.is_err() && std::env::var_os("TMPDIR").is_none() {
        created = create(Path::new(".")).or(created);
    }
    created.map_err(|error| format!("cannot create a directory in {}: {error}; see TMPDIR", temp_root.display()))
}

pub(crate) fn verify(repository: &Repository, number: Option<u64>) -> Result<(), String> {
    let backup = repository.backup(number).map_err(error_text)?;
    let scratch = create_scratch()?;
    signals::exit_on_signal(Some(scratch.path().to_owned()))?;
    let verified = with_progress("read", |progress| backup.verify(scratch.path(), progress));
    let keys = verified.map_err(|error| match error.kind() {
        ErrorKind::NoSpace => format!("{error}; TMPDIR needs space for {} bytes", backup.manifest.bytes()),
        _ => error_text(error),
    })?;
    print_line(&format!("{}; {} read: sound", backup.manifest, counted(keys, "key")))
}

/// Restores a backup into a data directory for a standalone server.
pub(crate) fn restore(
    repository: &Repository,
    number: Option<u64>,
    compatible_with: Option<aidb_engine::Release>,
    dir: &Path,
    keys: &KeyFile,
) -> Result<(), String> {
    signals::exit_on_signal(None)?;
    let choose = || repository.choose()?.number("Choose one with --number N; `aidb backup list` shows all.");
    let number = if number.is_some() { number } else { choose().map_err(error_text)? };
    let backup = repository.backup(number).map_err(error_text)?;
    let manifest = &backup.manifest;
    let mut settings = restored_settings(&backup.manifest);
    let users = settings.remove("aclfile").unwrap_or(USERS_FILE.to_owned());
    let lines: String = settings.iter().map(|(name, value)| format!("{name} {value}\n")).collect();
    let origin = format!("{:016x}\n", manifest.related_origin(Env::current().rand_u64()));
    let (history, rules) = split_history(&backup.users);
    if manifest.is_of_memory() && keys.key_file.is_some() {
        return Err("--key-file: this is a backup of the memory engine, whose files cannot be encrypted".to_owned());
    }

    let storage = if manifest.is_of_memory() { Storage::Rdb } else { Storage::Engine };
    let mut plan = RestorePlan {
        compatible_with,
        dir: &Env::current().disk().absolute(dir),
        dump: manifest.is_of_memory().then(|| settings.get("dbfilename").map_or(DUMP_FILE, String::as_str)),
        files: vec![
            (&users, rules.to_vec()),
            (SETTINGS_FILE, (UNUSED_LINE.to_owned() + &lines).into()),
            (ORIGIN_FILE, origin.into()),
            (
                DATASET_FILE,
                DatasetRecord::restored(Env::current().rand_u64(), storage, protects_default_user(rules)).encode(),
            ),
        ],
        allows_others: false,
    };
    if let Some(history) = history {
        plan.files.push((PASSWORD_HISTORY_FILE, seal(&Env::current(), keys.ring()?.as_ref(), history)));
    }

    let expired = with_progress("restored", |progress| backup.restore(&plan, progress)).map_err(error_text)?;
    print_line(&format!("{}: restored {manifest}, taken at {}", dir.display(), creation_time(manifest)))?;
    if expired > 0 {
        print_stderr(format_args!("aidb: {} expired since the backup", counted(expired, "key")));
    }

    let is_passwordless_default =
        |line: &str| line.starts_with("user default on ") && line.split(' ').any(|rule| rule == "nopass");
    if String::from_utf8_lossy(&backup.users).lines().any(is_passwordless_default) {
        print_stderr(format_args!("aidb: {users} lets the default user log in without a password"));
    }

    settings.retain(|name, _| name != "engine" || manifest.is_of_memory());
    settings.extend(keys.key_file.iter().map(|file| ("key-file".to_owned(), file.display().to_string())));
    settings.extend(compatible_with.map(|release| ("compatible-with".to_owned(), release.to_string())));
    if !backup.users.is_empty() || manifest.settings.contains_key("aclfile") {
        settings.insert("aclfile".to_owned(), users);
    }
    let flags: String = settings.iter().map(|(name, value)| format!(" --{name} {}", shell_quote(value))).collect();
    print_line(&format!("serve it with: aikv --dir {}{flags}", shell_quote(&dir.to_string_lossy())))
}

/// Returns whether an ACL file gives the `default` user a password or restrictions.
fn protects_default_user(lines: &[u8]) -> bool {
    let text = String::from_utf8_lossy(lines);
    let Some(rules) = text.lines().find_map(|line| line.strip_prefix("user default ")) else { return false };
    let rules: Vec<&str> = rules.split(' ').collect();
    !["on", "nopass", "~*", "+@all"].iter().all(|rule| rules.contains(rule))
        || rules.iter().any(|rule| rule.starts_with('-'))
}

/// Returns the storage settings for the restored directory.
fn restored_settings(manifest: &BackupManifest) -> BTreeMap<String, String> {
    let mut settings = manifest.settings.clone();
    settings.retain(|name, value| RECORDED_SETTINGS.contains(&&**name) && is_free_name(value));
    let mut set = |name: &str, value: &str| settings.insert(name.to_owned(), value.to_owned());
    let recorded_engine = set("engine", if manifest.is_of_memory() { "memory" } else { "aidb" });
    // Release 0.1.0 did not record settings, so enable the AOF as the safest choice.
    if manifest.is_of_memory() && recorded_engine.is_none() {
        set("appendonly", "yes");
    }
    if manifest.databases > 16 {
        set("databases", &manifest.databases.to_string());
    }
    settings
}

/// Quotes a value for the shell. The server joins a flag's words, so single spaces need no quotes.
fn shell_quote(value: &str) -> String {
    let is_plain = |word: &str| {
        !word.is_empty() && word.chars().all(|letter| letter.is_alphanumeric() || "/._-+:,=@".contains(letter))
    };
    if value.split(' ').all(is_plain) { value.to_owned() } else { format!("'{}'", value.replace('\'', r"'\''")) }
}

/// Runs `work` with a progress bar on a terminal, or with periodic progress lines otherwise.
fn with_progress<R>(verb: &str, work: impl FnOnce(&mut dyn FnMut(u64, u64)) -> R) -> R {
    let bar = bar("{percent}%", 100);
    let mut last_report = (Env::current().now(), 0);
    let result = work(&mut |done, total| {
        let percent = done * 100 / total.max(1);
        bar.set_position(percent);
        if bar.is_hidden() && percent != last_report.1 && Env::current().now().since(last_report.0) >= PROGRESS_INTERVAL
        {
            last_report = (Env::current().now(), percent);
            print_stderr(format_args!("aidb: {percent}% {verb}"));
        }
    });
    bar.finish_and_clear();
    result
}

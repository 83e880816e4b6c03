//! Maintenance commands: `aidb checkpoint`, `backup`, `restore`, `compact` and `repair`.

use crate::aof::time;
use crate::keys::KeyFile;
use crate::output::{Output, print_line, print_stderr, unescape};
use crate::{permissions, repository};
use aidb_engine::{ColdStorage, DB, ErrorKind, KeyspaceOptions, Options, RepairOptions, backup};
use aidb_env::Env;
use aidb_redis::command::repair::repair_directory;
use aidb_redis::repository::dataset::{DATASET_FILE, DatasetRecord, Storage};
use aidb_redis::repository::key_rotation::{Uncovered, rekey_server_files};
use std::ops::Bound;
use std::path::{Path, PathBuf};

pub(crate) const CHECKPOINT_HELP: &str = "Examples:
  aidb checkpoint /srv/db /srv/db.before   then open /srv/db.before like any database";

/// Opens the database in `dir`, which must exist, for writing.
pub(crate) fn open(dir: &Path, keys: &KeyFile) -> Result<DB, String> {
    let cold = ColdStorage::of(dir).map_err(|error| error.to_string())?;
    let options = Options { create_if_missing: false, cold, ..keys.options()? };
    // Otherwise the engine would create and lock an empty directory.
    crate::directory::expect_database(dir, keys)?;
    permissions::restrict_for(dir, keys);
    DB::open(dir, options).map_err(|error| error.to_string())
}

pub(crate) const COMPACT_HELP: &str = "Examples:
  aidb compact /srv/db                     everything, all keyspaces
  aidb compact /srv/db --from user: --to 'user;'
  aidb compact /srv/db --key-file keys     re-encrypt everything with the last key in the file
  aidb compact /srv/db --keyspace events --to '\\x00\\x07'";

/// The range to compact.
#[derive(clap::Args)]
pub(crate) struct Compact {
    /// The database's directory.
    dir: PathBuf,
    /// The keyspace to compact [default: all, or the default keyspace if a range is given].
    #[arg(long)]
    keyspace: Option<String>,
    /// Keys at or after this one.
    #[arg(long)]
    from: Option<String>,
    /// Keys before this one.
    #[arg(long)]
    to: Option<String>,
    #[command(flatten)]
    keys: KeyFile,
}

/// Compacts the range in `options`.
pub(crate) fn compact(options: &Compact) -> Result<(), String> {
    let error_text = |error: aidb_engine::Error| error.to_string();
    let key = |key: &Option<String>| key.as_deref().map(unescape).transpose();
    let from = key(&options.from)?.map_or(Bound::Unbounded, Bound::Included);
    let to = key(&options.to)?.map_or(Bound::Unbounded, Bound::Excluded);
    let dir = &crate::directory::node_in(&options.dir, &options.keys).unwrap_or_else(|| options.dir.clone());
    let db = open(dir, &options.keys)?;
    let before = db.statistics();
    let is_complete = options.keyspace.is_none() && (&from, &to) == (&Bound::Unbounded, &Bound::Unbounded);
    match &options.keyspace {
        None if is_complete => db.force_compaction(),
        None => db.compact_range((from, to)),
        Some(name) if !db.keyspaces().contains(name) => {
            return Err(format!("there is no keyspace {name:?} in {}", dir.display()));
        }
        Some(name) => {
            db.keyspace(name, KeyspaceOptions::default()).and_then(|keyspace| keyspace.compact_range((from, to)))
        }
    }
    .map_err(error_text)?;

    let bytes = |stats: &aidb_engine::Statistics| stats.levels.iter().map(|level| level.bytes).sum::<u64>();
    let after = db.statistics();
    let files = after.levels.iter().map(|level| level.files).sum::<u64>();
    print_line(&format!("{} bytes of tables became {} bytes in {files} tables", bytes(&before), bytes(&after)))?;

    // The open database keeps a server from using its other files meanwhile.
    let uncovered = match options.keys.ring()? {
        Some(keys) if is_complete => rekey_server_files(&Env::current(), dir, &keys).map_err(error_text)?,
        _ => Vec::new(),
    };
    db.close().map_err(error_text)?;
    report_uncovered(&uncovered)
}

/// Warns of files that the current key does not protect. Fails if a node could not start without its old keys.
fn report_uncovered(files: &[Uncovered]) -> Result<(), String> {
    let (logs, others): (Vec<_>, Vec<_>) = files.iter().partition(|file| matches!(file, Uncovered::RaftLog(_)));
    for file in others {
        print_stderr(format_args!("aidb: warning: {file}"));
    }
    logs.first().map_or(Ok(()), |log| Err(format!("the key rotation is incomplete: {log}")))
}

/// Creates a checkpoint of the database in `dir` at `target`.
pub(crate) fn checkpoint(dir: &Path, target: &Path, keys: &KeyFile) -> Result<(), String> {
    let db = open(dir, keys)?;
    crate::directory::warn_of_internal_records(dir);
    let is_protected = has_password(dir)?;
    let report = db.checkpoint(target).map_err(|error| error.to_string())?;
    if is_protected {
        let record = DatasetRecord::restored(Env::current().rand_u64(), Storage::Engine, true);
        record.write(&Env::current(), &target.join(DATASET_FILE)).map_err(|error| error.to_string())?;
    }
    print_line(&format!("{}: {report}", target.display()))?;
    db.close().map_err(|error| error.to_string())
}

/// Returns whether `dir` belongs to a server that has a password.
fn has_password(dir: &Path) -> Result<bool, String> {
    let record = DatasetRecord::read(&Env::current(), &dir.join(DATASET_FILE)).map_err(|error| error.to_string())?;
    Ok(record.is_some_and(|record| record.is_protected))
}

pub(crate) const BACKUP_HELP: &str = "Examples:
  aidb backup create /srv/db /backups/db   add a backup
  aidb backup list /backups/db
  aidb backup verify /backups/db           read every byte
  aidb backup purge /backups/db --keep 7   keep the newest seven
  aidb restore /backups/db /srv/db.new     restore the newest one";

pub(crate) const RESTORE_HELP: &str = "Examples:
  aidb restore /backups/db /srv/db.new             the newest backup
  aidb restore /backups/db /srv/db.new --number 3  backup 3; see `aidb backup list`
  aidb restore s3://bucket/aikv /var/lib/aikv      the newest backup of a server or cluster";

/// The subcommands of `aidb backup`.
#[derive(clap::Subcommand)]
pub(crate) enum Backup {
    /// Adds a backup of a database.
    ///
    /// Requires exclusive access, and runs recovery if the database was not closed cleanly.
    Create {
        /// The database's directory.
        dir: PathBuf,
        /// The backup directory; created if missing.
        backups: PathBuf,
        #[command(flatten)]
        keys: KeyFile,
    },
    /// Lists the backups, oldest first. Exits with 1 if one is known to be corrupt.
    List {
        /// The backup directory, or a server's backup-target.
        backups: PathBuf,
    },
    /// Verifies every byte of all database backups, or every key of one server backup. Exits with 1 on corruption.
    ///
    /// A server backup is staged in TMPDIR. Corrupt pieces are marked so that the next backup uploads them again.
    Verify {
        /// The server backup to verify [default: the newest].
        #[arg(long)]
        number: Option<u64>,
        /// The backup directory, or a server's backup-target.
        backups: PathBuf,
        #[command(flatten)]
        keys: KeyFile,
    },
    /// Removes all but the newest backups, along with leftovers from interrupted ones.
    ///
    /// A server backup that is empty or marked DAMAGED never displaces a good one.
    Purge {
        /// The backup directory, or a server's backup-target.
        backups: PathBuf,
        /// How many backups to keep, at least 1.
        #[arg(long)]
        keep: usize,
    },
}

pub(crate) const REPAIR_HELP: &str = "Examples:
  aidb repair /srv/db --dry-run            report corruption and what a repair would lose
  aidb repair /srv/db";

/// Repairs the database in `dir`; fails if entries are lost.
pub(crate) fn repair(dir: &Path, dry_run: bool, keys: &KeyFile) -> Result<(), String> {
    // Otherwise an empty directory would be created.
    if !dir.is_dir() {
        return Err(format!("{} is not a directory", dir.display()));
    }

    let node = crate::directory::node_in(dir, keys);
    let dir = node.as_deref().unwrap_or(dir);
    crate::directory::warn_of_ignored_node(dir);
    permissions::restrict_for(dir, keys);
    let options = RepairOptions { dry_run, options: keys.options()? };
    #[cfg(target_os = "linux")]
    if aidb_consensus::cluster::has_tables_of_node(&Env::current(), dir) {
        return repair_node(dir, options);
    }

    let has_lost = repair_directory(&Env::current(), dir, options, &mut |finding| {
        print_line(&finding.to_string()).map_err(|error| aidb_engine::Error::invalid_argument(format_args!("{error}")))
    });
    match has_lost.map_err(|error| error.to_string())? {
        true => Err(format!("entries of {} are lost", dir.display())),
        false => Ok(()),
    }
}

#[cfg(target_os = "linux")]
fn repair_node(dir: &Path, options: RepairOptions) -> Result<(), String> {
    let report = aidb_consensus::cluster::repair_tables_of_node(&Env::current(), dir, options);
    let report = report.map_err(|error| error.to_string())?;
    print_line(&report.to_string())?;
    if !report.loses_entries() {
        return Ok(());
    }
    Err(format!(
        "entries of {} are lost, so this node will resync from its peers. If no peer has the data, recover the cluster from this node",
        dir.display()
    ))
}

/// Runs one command on a backup directory.
pub(crate) fn backup(command: &Backup) -> Result<(), String> {
    let find_server_backups = |backups| repository::find(backups, &KeyFile::default());
    match command {
        Backup::Create { backups, .. } if find_server_backups(backups)?.is_some() => {
            Err(format!("{} is a target for server backups: to add one, send BACKUP to the server", backups.display()))
        }
        Backup::Create { dir, .. } if has_password(dir)? => Err(format!(
            "{} belongs to a server with a password, which this backup would omit: send BACKUP to the server",
            dir.display()
        )),
        Backup::List { backups } if let Some(found) = find_server_backups(backups)? => repository::list(&found),
        Backup::Purge { backups, keep } if let Some(found) = find_server_backups(backups)? => {
            repository::purge(&found, *keep)
        }
        Backup::Verify { backups, number, keys } if let Some(found) = repository::find(backups, keys)? => {
            repository::verify(&found, *number)
        }
        Backup::Verify { backups, number: Some(_), .. } => {
            Err(format!("{} has no server backups: omit --number", backups.display()))
        }
        Backup::Create { dir, backups, keys } => {
            let db = open(dir, keys)?;
            crate::directory::warn_of_internal_records(dir);
            print_line(&db.backup(backups).map_err(|error| error.to_string())?.to_string())?;
            db.close().map_err(|error| error.to_string())
        }
        Backup::List { backups } => {
            let list = backup::list(backups).map_err(|error| error.to_string())?;
            let mut out = Output::new();
            for backup in &list.backups {
                out.line(&format!("{}  {backup}", time(backup.created)))?;
            }
            out.flush()?;
            list.problems.first().map_or(Ok(()), |error| Err(error.to_string()))
        }
        Backup::Verify { backups, keys, .. } => {
            let report = backup::verify_in(&Env::current(), backups, keys.ring()?.as_ref())
                .map_err(|error| error.to_string())?;
            if report.backups == 0 && report.problems.is_empty() {
                return Err(format!("there are no backups in {}: is its volume mounted?", backups.display()));
            }
            print_line(&report.to_string())?;
            match report.problems.iter().find(|problem| *problem.kind() == ErrorKind::Key) {
                Some(missing) => Err(missing.to_string()),
                None if report.is_sound() => Ok(()),
                None => Err(format!("{} is damaged", backups.display())),
            }
        }
        Backup::Purge { backups, keep } => {
            print_line(&backup::purge(backups, *keep).map_err(|error| error.to_string())?.to_string())
        }
    }
}

/// Restores a backup to a new database at `target`.
pub(crate) fn restore(
    backups: &Path,
    number: Option<u64>,
    compatible_with: Option<aidb_engine::Release>,
    target: &Path,
    keys: &KeyFile,
) -> Result<(), String> {
    if let Some(found) = repository::find(backups, keys)? {
        return repository::restore(&found, number, compatible_with, target, keys);
    }
    if compatible_with.is_some() {
        return Err(format!("{} has no server backups: omit --compatible-with", backups.display()));
    }
    let report = permissions::create_with_permissions(target, keys, || {
        backup::restore_in(&Env::current(), backups, number, target, keys.ring()?.as_ref())
            .map_err(|error| error.to_string())
    })?;
    print_line(&format!("{}: {report}", target.display()))
}

//! `aidb backup` and `aidb restore` on the backups of a server, at its `backup-target`.
//!
//! A restore builds the data in a directory within the new one, and then moves the files up. Until then the file `INCOMPLETE` keeps every
//! server away.

use crate::aof::time;
use crate::keys::KeyFile;
use crate::output::{say, tell};
use crate::rdb::bar;
use aidb::command::{Context, Databases, EngineStore};
use aidb::env::{Disk, DiskFile, Env, OpenMode, StdDisk, StdEnv, SyncKind, write_file_atomic, write_file_atomic_as};
use aidb::repository::{INCOMPLETE, OpenBackup, Repository, is_repository};
use aidb::{DB, Error, ErrorKind, KeyRing, Options, Result};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

const WORK_DIR: &str = "restore.tmp";
const USERS: &str = "users.acl";
const DUMP: &str = "dump.rdb";

/// Opens the backups of a server; `None` if `location` has none.
pub(crate) fn find(location: &Path, keys: &KeyFile) -> Result<Option<Repository<StdEnv>>, String> {
    let Some(location) = location.to_str().filter(|location| is_repository(&StdEnv, location)) else { return Ok(None) };
    Repository::open(StdEnv, location, keys.ring()?).map(Some).map_err(words)
}

fn words(error: Error) -> String {
    let advice = if *error.kind() == ErrorKind::Key { "; --key-file names the file with the keys" } else { "" };
    format!("{error}{advice}")
}

pub(crate) fn list(repository: &Repository<StdEnv>) -> Result<(), String> {
    let mut outcome = Ok(());
    for number in repository.numbers().map_err(words)? {
        match repository.manifest(Some(number)) {
            Ok(manifest) => say(&format!("{}  {manifest}", time(manifest.created_ms.saturating_mul(1000))))?,
            Err(error) => outcome = Err(words(error)),
        }
    }
    outcome
}

pub(crate) fn purge(repository: &Repository<StdEnv>, keep: usize) -> Result<(), String> {
    say(&format!("removed {} backups", repository.purge(keep, None).map_err(words)?))
}

pub(crate) fn verify(repository: &Repository<StdEnv>, number: Option<u64>) -> Result<(), String> {
    let backup = repository.backup(number).map_err(words)?;
    let scratch = std::env::temp_dir().join(format!("aidb-verify-{:016x}", StdEnv.rand_u64()));
    let created = std::fs::DirBuilder::new().mode(0o700).create(&scratch);
    created.map_err(|error| format!("cannot create {}: {error}; see TMPDIR", scratch.display()))?;
    let verified = with_progress(|progress| backup.verify(&scratch, progress));
    let _ = std::fs::remove_dir(&scratch);
    let keys = verified.map_err(|error| match error.kind() {
        ErrorKind::NoSpace => format!("{error}; TMPDIR needs space for {} bytes", backup.manifest.bytes()),
        _ => words(error),
    })?;
    say(&format!("{}; {keys} keys read: sound", backup.manifest))
}

/// Restores a backup as the directory of a single server.
pub(crate) fn restore(
    repository: &Repository<StdEnv>,
    number: Option<u64>,
    dir: &Path,
    keys: &KeyFile,
) -> Result<(), String> {
    let backup = repository.backup(number).map_err(words)?;
    fill(&backup, &StdDisk.absolute(dir), keys.ring()?).map_err(words)?;
    let (manifest, dir) = (&backup.manifest, dir.display());
    let flags = [
        manifest.is_of_memory().then(|| " --engine memory".to_owned()),
        (manifest.databases > 16).then(|| format!(" --databases {}", manifest.databases)),
        keys.key_file.as_ref().map(|file| format!(" --key-file {}", file.display())),
        (!backup.users.is_empty()).then(|| format!(" --aclfile {USERS}")),
    ];
    say(&format!("{dir}: restored {manifest}, of {}", time(manifest.created_ms.saturating_mul(1000))))?;
    let is_open = |line: &str| line.starts_with("user default on ") && line.split(' ').any(|rule| rule == "nopass");
    if String::from_utf8_lossy(&backup.users).lines().any(is_open) {
        tell(format_args!("aidb: {USERS} lets the user default in without a password, whatever requirepass says"));
    }
    say(&format!("serve it with: aikv --dir {dir}{}", flags.into_iter().flatten().collect::<String>()))
}

fn fill(backup: &OpenBackup<StdEnv>, dir: &Path, keys: Option<KeyRing>) -> Result<()> {
    let failed = |error| Error::io("restore into", dir, error);
    let check_empty =
        || match StdDisk.list(dir).map_err(failed)?.iter().find(|of| of.name != "LOCK" && !of.belongs_to_volume()) {
            None => Ok(()),
            Some(entry) => {
                let (dir, name) = (dir.display(), entry.name.display());
                Err(Error::invalid_argument(format_args!("{dir} is not empty: it holds {name}; name a new directory")))
            }
        };
    StdDisk.create_dir_all(dir).map_err(failed)?;
    // The first check keeps the file of the lock out of a foreign directory.
    check_empty()?;
    let _lock = StdDisk.lock_dir(dir).map_err(failed)?;
    check_empty()?;
    let (work, mark) = (dir.join(WORK_DIR), dir.join(INCOMPLETE));
    write_file_atomic(&StdDisk, &mark, b"A restore into this directory has not finished.\n").map_err(failed)?;
    let built = build(backup, &work, keys);
    if built.is_ok() {
        for entry in StdDisk.list(&work.join("data")).map_err(failed)?.iter().filter(|entry| entry.name != "LOCK") {
            std::fs::rename(work.join("data").join(&entry.name), dir.join(&entry.name)).map_err(failed)?;
        }
        StdDisk.sync_dir(dir).map_err(failed)?;
    }
    let cleared =
        std::fs::remove_dir_all(&work).and_then(|()| StdDisk.remove(&mark)).and_then(|()| StdDisk.sync_dir(dir));
    built.and(cleared.map_err(failed))
}

/// Writes the files of a server to `data` in `work`, durably.
fn build(backup: &OpenBackup<StdEnv>, work: &Path, keys: Option<KeyRing>) -> Result<()> {
    let data = work.join("data");
    let failed = |error| Error::io("write to", &data, error);
    StdDisk.create_dir_all(&data).map_err(failed)?;
    if backup.manifest.is_of_memory() {
        let (file, mut end) = (StdDisk.open(&data.join(DUMP), OpenMode::CreateNew).map_err(failed)?, 0);
        for part in backup.dump() {
            let part = part?;
            file.write_at(&part, end).map_err(failed)?;
            end += part.len() as u64;
        }
        file.sync(SyncKind::All).map_err(failed)?;
    } else {
        let engine = DB::open(&data, Options { encryption: keys, ..Options::default() })?;
        let groups = [Databases::open(Arc::new(EngineStore::new(engine.clone())), backup.manifest.databases)?];
        let context = Context { now_ms: StdEnv.wall().millis(), seed: StdEnv.rand_u64() };
        let loaded = with_progress(|progress| backup.load(&groups, context, &work.join("backup"), progress))?;
        groups[0].sync().and_then(|()| engine.close())?;
        if loaded.expired > 0 {
            tell(format_args!("aidb: {} keys have expired since the backup", loaded.expired));
        }
    }
    let hide = |path: &Path| std::fs::set_permissions(path, PermissionsExt::from_mode(0o600));
    write_file_atomic_as(&StdDisk, &data.join(USERS), &backup.users, hide).map_err(failed)
}

fn with_progress<R>(work: impl FnOnce(&mut dyn FnMut(u64, u64)) -> R) -> R {
    let bar = bar("{percent}%", 0);
    let result = work(&mut |done, all| {
        bar.set_length(all);
        bar.set_position(done);
    });
    bar.finish_and_clear();
    result
}

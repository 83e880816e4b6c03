//! Restores a backup into a standalone server's data directory, for `aidb restore` and for servers that start empty.
//!
//! The data is built in a subdirectory and then moved into place. Until then, an `INCOMPLETE` marker file prevents
//! servers from starting there. After its first line, the marker lists the restore's non-engine files.
//!
//! **Invariant:** after a crash, the directory contains either the whole backup or the marker. A restore deletes
//! nothing but leftovers from an earlier restore. **Checked by** `a_restore_replaces_only_its_own_leftovers`
//! and `wrong_targets_and_unfinished_restores_are_refused_at_the_start`.

use super::dataset::DATASET_FILE;
use super::read::Progress;
use super::{INCOMPLETE, OpenBackup};
use crate::command::dump::Loaded;
use crate::command::{Context, Databases, EngineStore};
use aidb_engine::base::release::Release;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::file_names::is_of_engine;
use aidb_engine::lsm::{DB, Options};
use aidb_env::{DirEntry, DirLock, Disk, OpenMode, SyncKind, read_file, write_file_atomic};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The file that stores a server's backup origin ID. It starts with that ID in hexadecimal.
pub const ORIGIN_FILE: &str = "backup-origin";
/// The file that holds a restored directory's storage settings, with one space-separated name and value per line.
pub const SETTINGS_FILE: &str = "restored-settings";
/// The first line of [`SETTINGS_FILE`] until a server has started in the directory.
pub const UNUSED_LINE: &str = "# No server has started here yet.\n";
/// The settings that a backup records. A restore ignores all others.
pub const RECORDED_SETTINGS: [&str; 8] =
    ["aclfile", "appenddirname", "appendfilename", "appendfsync", "appendonly", "dbfilename", "engine", "save"];
/// The default name of the ACL file.
pub const USERS_FILE: &str = "users.acl";
/// The default name of the RDB file.
pub const DUMP_FILE: &str = "dump.rdb";
const WORK_DIR: &str = "restore.tmp";
const MARKER_TEXT: &str = "A restore into this directory has not finished.\n";
/// Files that a restore creates before its marker.
const PRE_MARKER_FILES: [&str; 2] = ["LOCK", "INCOMPLETE.tmp"];

/// The contents of a restored directory. A name that comes from a backup must be [free](is_free_name).
pub struct RestorePlan<'p> {
    /// The target directory, which is created if missing.
    pub dir: &'p Path,
    /// The RDB file name for an in-memory backup. If unset, the keys are restored into an engine.
    pub dump: Option<&'p str>,
    /// Names and contents of additional files to create.
    pub files: Vec<(&'p str, Vec<u8>)>,
    /// Whether the directory may already contain unrelated files. Engine files are never allowed.
    pub allows_others: bool,
    /// The release that must be able to open the directory. The restore fails if a key needs a later one.
    pub compatible_with: Option<Release>,
}

/// Returns whether a file name taken from a backup is safe to create: it must be a plain name that is not reserved.
pub fn is_free_name(name: &str) -> bool {
    let is_reserved = ["", ".", "..", ORIGIN_FILE, DATASET_FILE, SETTINGS_FILE, WORK_DIR]
        .iter()
        .chain(&PRE_MARKER_FILES)
        .any(|reserved| name == *reserved);
    !is_reserved && !is_of_engine(name.as_ref()) && !name.contains(['/', '\\']) && !name.contains(char::is_control)
}

/// Returns whether `dir` contains engine files other than leftovers from a restore.
///
/// # Errors
/// Any I/O error.
pub fn has_engine(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    Ok(split_leftovers(disk, dir)?.1.iter().any(|entry| is_of_engine(&entry.name)))
}

impl OpenBackup {
    /// Restores the backup into a directory. Returns how many of the keys that it read have since expired.
    ///
    /// # Errors
    /// Fails if the directory holds other data or is in use, if the backup is corrupt, or on a storage error. The call
    /// can be retried.
    ///
    /// # Durability
    /// The directory survives a power loss once this returns.
    pub fn restore(&self, plan: &RestorePlan<'_>, progress: Progress<'_>) -> Result<u64> {
        let disk = self.repository.env.disk();
        let dir = plan.dir;
        let failed = |error| Error::io("restore into", dir, error);
        disk.create_dir_all(dir).map_err(failed)?;

        // Check before locking, to avoid creating a lock file in an unrelated directory.
        plan.leftovers(disk)?;
        let _lock = lock(disk, dir)?;
        let leftovers = plan.leftovers(disk)?;
        for entry in leftovers.iter().filter(|entry| entry.name != INCOMPLETE) {
            remove(disk, dir, entry).map_err(failed)?;
        }
        disk.sync_dir(dir).map_err(failed)?;
        let names = plan.files.iter().map(|(name, _)| *name).chain(plan.dump);
        let work = dir.join(WORK_DIR);
        let marker = dir.join(INCOMPLETE);
        let text = names.fold(MARKER_TEXT.to_owned(), |text, name| text + name + "\n");
        write_file_atomic(disk, &marker, text.as_bytes()).map_err(failed)?;
        let built = self.build(plan, &work, progress);
        let moved = built.and_then(|expired| move_all(disk, &work.join("data"), dir).map(|()| expired).map_err(failed));
        let cleared = remove_all(disk, &work);
        let expired = moved?;
        cleared.and_then(|()| disk.remove(&marker)).and_then(|()| disk.sync_dir(dir)).map_err(failed)?;
        Ok(expired)
    }

    /// Loads the backup into a server's empty `databases`. Its directory `dir` needs temporary space for the backup's
    /// tables.
    ///
    /// # Errors
    /// Same as [`load`](Self::load).
    pub fn load_within(&self, dir: &Path, databases: &Databases, progress: Progress<'_>) -> Result<Loaded> {
        let env = &self.repository.env;
        let work = dir.join(WORK_DIR);
        let clear = || remove_all(env.disk(), &work).map_err(|error| Error::io("remove", &work, error));
        clear()?;
        let context = Context { now_ms: env.wall().millis(), seed: env.rand_u64() };
        let loaded = self.load(std::slice::from_ref(databases), context, &work, progress)?;
        clear().map(|()| loaded)
    }

    /// Builds the server's files in `work/data` and syncs them. Returns the number of expired keys.
    fn build(&self, plan: &RestorePlan<'_>, work: &Path, progress: Progress<'_>) -> Result<u64> {
        let env = &self.repository.env;
        let data = work.join("data");
        let disk = env.disk();
        let failed = |error| Error::io("write to", &data, error);
        disk.create_dir_all(&data).map_err(failed)?;
        let expired = if let Some(name) = plan.dump {
            assert!(self.manifest.is_of_memory(), "the RDB file has all keys");
            let file = disk.open(&data.join(name), OpenMode::CreateNew).map_err(failed)?;
            let mut end = 0;
            for part in self.dump() {
                let part = part?;
                file.write_at(&part, end).map_err(failed)?;
                end += part.len() as u64;
                progress(end, self.manifest.bytes());
            }
            file.sync(SyncKind::All).map_err(failed)?;
            0
        } else {
            let options =
                Options { compatible_with: plan.compatible_with, ..self.options.clone() }.within_container(env);
            let engine = DB::open_in(env.clone(), &data, options)?;
            let databases = Databases::open(Arc::new(EngineStore::new(engine.clone())), self.manifest.databases)?;
            let loaded = self.load_within(work, &databases, progress)?;
            databases.sync().and_then(|()| engine.close())?;
            loaded.expired
        };

        for (name, bytes) in &plan.files {
            write_file_atomic(disk, &data.join(name), bytes).map_err(failed)?;
        }
        Ok(expired)
    }
}

impl RestorePlan<'_> {
    /// Lists leftovers from an earlier restore. Fails if anything else is in the way.
    fn leftovers(&self, disk: &dyn Disk) -> Result<Vec<DirEntry>> {
        let (leftovers, others) =
            split_leftovers(disk, self.dir).map_err(|error| Error::io("list", self.dir, error))?;
        let Some(entry) = others.iter().find(|entry| !self.allows_others || is_of_engine(&entry.name)) else {
            return Ok(leftovers);
        };
        let dir = self.dir.display();
        let name = entry.name.display();
        Err(Error::invalid_argument(format_args!("{dir} is not empty: it holds {name}; choose a new directory")))
    }
}

/// Partitions the entries of `dir` into leftovers from an interrupted restore and everything else.
fn split_leftovers(disk: &dyn Disk, dir: &Path) -> io::Result<(Vec<DirEntry>, Vec<DirEntry>)> {
    let mut entries = or_default(disk.list(dir))?;
    entries.retain(|entry| !entry.belongs_to_volume() && PRE_MARKER_FILES.iter().all(|name| entry.name != *name));
    let marker = String::from_utf8(or_default(read_file(disk, &dir.join(INCOMPLETE)))?).unwrap_or_default();
    let names = match marker.strip_prefix(MARKER_TEXT) {
        None => return Ok(entries.into_iter().partition(|entry| entry.name == WORK_DIR)),
        // Markers written by release 0.1.0 have no file list.
        Some("") => vec![WORK_DIR, USERS_FILE, DUMP_FILE],
        Some(names) => names.lines().chain([WORK_DIR]).collect(),
    };
    Ok(entries.into_iter().partition(|entry| is_of_engine(&entry.name) || names.iter().any(|name| entry.name == *name)))
}

/// Treats a missing file or directory as empty.
fn or_default<T: Default>(result: io::Result<T>) -> io::Result<T> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(T::default()) } else { Err(error) })
}

fn lock(disk: &dyn Disk, dir: &Path) -> Result<DirLock> {
    disk.lock_dir(dir).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => Error::locked_by(dir, &error),
        _ => Error::io("lock", dir, error),
    })
}

fn remove(disk: &dyn Disk, dir: &Path, entry: &DirEntry) -> io::Result<()> {
    let path = dir.join(&entry.name);
    if entry.is_dir { remove_all(disk, &path) } else { disk.remove(&path) }
}

fn remove_all(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    for entry in &or_default(disk.list(dir))? {
        remove(disk, dir, entry)?;
    }
    or_default(disk.remove_empty_dir(dir))
}

/// Moves everything except the lock file, and syncs the destination.
fn move_all(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    disk.create_dir_all(to)?;
    for entry in disk.list(from)?.iter().filter(|entry| entry.name != "LOCK") {
        let from = from.join(&entry.name);
        let to = to.join(&entry.name);
        if entry.is_dir {
            move_all(disk, &from, &to)?;
        } else {
            disk.rename(&from, &to)?;
        }
    }
    disk.sync_dir(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Other releases read this text from disk, so it must not be reworded.
    #[test]
    fn marker_text_is_frozen() {
        assert_eq!(UNUSED_LINE, "# No server has started here yet.\n");
        assert_eq!(MARKER_TEXT, "A restore into this directory has not finished.\n");
    }
}

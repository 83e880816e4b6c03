//! Tiered storage, which keeps the bottom levels in a second, *cold* directory on a larger and slower disk.
//!
//! [`ColdStorage`] holds the user's options. This module determines which cold directory belongs to which engine. It
//! runs when an engine is opened, on the caller's thread.
//!
//! - A table's level determines where it is written, and the MANIFEST records its location. If the options change,
//!   tables stay in place until they are rewritten.
//! - Each directory of a pair has a `COLD` file that names the other. Both hold the same random number. The file in the
//!   engine's directory is written first, so a crash can only leave an empty cold directory without an owner.
//! - **Invariant:** a cold directory belongs to one database, which is verified before anything is modified. If one
//!   `COLD` file is corrupt, the other decides. A directory without one is accepted if it is empty, or if the MANIFEST
//!   lists tables in it, which are then checked individually.
//! - The random number identifies a directory that was moved. It also identifies a copy of the engine's directory,
//!   which is refused while the original exists.
//! - A database with a [format marker](crate::lsm::Mark) but no cold directory also has a `COLD` file. In place of a
//!   path it holds an explanation, which older releases print in their error. This release only reads it to repair a
//!   lost MANIFEST.
//!
//! **Checked by** `two_engines_never_share_a_cold_directory`, `removes_orphans_despite_corrupt_cold_file`,
//! `both_directories_may_move` and `repair_restores_format_marker_without_manifest`.

pub mod format;

use super::file_names::{COLD, CURRENT, FileType};
use super::gate;
use crate::base::file_check::{hold_and_lock, hold_if_present};
use crate::base::{Error, Result};
use aidb_env::{DirLock, Env, read_file, write_file_atomic};
use format::Mark;
use std::io;
use std::path::{Path, PathBuf};

/// A second directory for the bottom levels, typically on a larger and slower disk.
///
/// The last level holds 90% of a large database and is read least often. Compactions write its tables to the cold
/// directory, while the WAL, MANIFEST and higher levels stay in the main one. After you change these options, tables
/// move as they are rewritten, or immediately with [`DB::force_compaction`](crate::lsm::DB::force_compaction).
///
/// - **To move the directory:** close the engine, move the directory with all its files, and open the engine with the
///   new path.
/// - **To stop using it:** open the engine with `levels: 0` and call
///   [`force_compaction`](crate::lsm::DB::force_compaction). From then on leave
///   [`Options::cold`](crate::lsm::Options::cold) out.
///
/// Checkpoints and backups hold all tables in one directory.
///
/// ```
/// # use aidb_engine as aidb;
/// # let scratch = tempfile::tempdir()?;
/// # let fast = scratch.path().join("fast");
/// # let large = scratch.path().join("large");
/// use aidb::{ColdStorage, DB, Options};
///
/// let db = DB::open(&fast, Options { cold: Some(ColdStorage::at(&large)), ..Options::default() })?;
/// db.put("key", "value")?;
/// db.force_compaction()?;
/// assert_eq!(db.statistics().cold_bytes(), db.statistics().table_bytes());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColdStorage {
    /// The cold directory, which is created if missing and must be dedicated to this database. The path must be
    /// absolute and valid UTF-8, because it is recorded in the main directory for tools.
    pub dir: PathBuf,
    /// How many of the bottom levels are cold. Must be less than
    /// [`Options::levels_max`](crate::lsm::Options::levels_max), default 1. With 0 the directory is still read, and its
    /// tables move back as they are rewritten.
    pub levels: usize,
}

impl ColdStorage {
    /// Returns the default options, which store the last level in `dir`.
    pub fn at(dir: impl Into<PathBuf>) -> ColdStorage {
        ColdStorage { dir: dir.into(), levels: 1 }
    }

    /// Checks every field against its range.
    pub(in crate::lsm) fn validate(&self, levels_max: usize) -> Result<()> {
        let dir = self.dir.display();
        let levels = self.levels;
        if !self.dir.is_absolute() || self.dir.to_str().is_none() {
            return Err(Error::invalid_argument(format_args!(
                "Options::cold.dir is {dir}, must be an absolute path in UTF-8"
            )));
        }
        if levels >= levels_max {
            let max = levels_max - 1;
            return Err(Error::invalid_argument(format_args!("Options::cold.levels is {levels}, must be 0 to {max}")));
        }
        Ok(())
    }

    /// Returns true if `level` is cold in a tree with `levels` levels.
    pub(in crate::lsm) fn has_level(&self, level: usize, levels: usize) -> bool {
        level > 0 && level + self.levels >= levels
    }
}

/// The state of the `COLD` file in a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
enum MarkerFile {
    /// The file is missing.
    Missing,
    /// The file is corrupt, for the given reason.
    Corrupt(&'static str),
    Valid(Mark),
}

impl MarkerFile {
    fn read(env: &Env, dir: &Path) -> Result<MarkerFile> {
        match MarkerFile::read_any(env, dir)? {
            MarkerFile::Valid(marker) if is_explanation(&marker) => Ok(MarkerFile::Missing),
            marker => Ok(marker),
        }
    }

    /// Like [`read`](Self::read), but also accepts a file that only explains a format marker.
    fn read_any(env: &Env, dir: &Path) -> Result<MarkerFile> {
        let path = dir.join(COLD);
        match read_file(env.disk(), &path) {
            Ok(bytes) => Ok(Mark::decode(&bytes).map_or_else(MarkerFile::Corrupt, MarkerFile::Valid)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(MarkerFile::Missing),
            Err(error) => Err(Error::read(&path, error)),
        }
    }

    fn marker(self) -> Option<Mark> {
        if let MarkerFile::Valid(marker) = self { Some(marker) } else { None }
    }
}

/// Returns the `COLD` file that explains a format marker.
pub(in crate::lsm) fn explanation_of(marker: &gate::Mark) -> Mark {
    Mark { pair: 0, levels: 0, other: marker.explanation().into() }
}

fn is_explanation(marker: &Mark) -> bool {
    marker.pair == 0 && marker.other.is_relative()
}

/// Writes the `COLD` file that explains `marker`, unless `dir` has a cold directory. Errors are ignored, because the
/// format marker is effective without its explanation.
pub(in crate::lsm) fn explain_marker(env: &Env, dir: &Path, marker: &gate::Mark) {
    let expected = explanation_of(marker);
    let needs_write = match MarkerFile::read_any(env, dir) {
        Ok(MarkerFile::Valid(existing)) => is_explanation(&existing) && existing != expected,
        Ok(MarkerFile::Missing | MarkerFile::Corrupt(_)) => true,
        Err(_) => false,
    };
    if needs_write {
        let _ = write_file_atomic(env.disk(), &dir.join(COLD), expected.encode().as_bytes());
    }
}

/// Returns the format marker that the `COLD` file explains.
pub(in crate::lsm) fn explained_marker(env: &Env, dir: &Path) -> Option<gate::Mark> {
    let existing = MarkerFile::read_any(env, dir).ok()?.marker().filter(is_explanation)?;
    gate::Mark::from_explanation(existing.other.to_str()?)
}

/// Removes the explanation of a removed format marker, which an older `aidb` CLI would mistake for a path.
pub(in crate::lsm) fn remove_explanation(env: &Env, dir: &Path) -> Result<()> {
    if !matches!(MarkerFile::read_any(env, dir)?, MarkerFile::Valid(existing) if is_explanation(&existing)) {
        return Ok(());
    }
    let path = dir.join(COLD);
    let removed = env.disk().remove(&path).and_then(|()| env.disk().sync_dir(dir));
    removed.map_err(|error| Error::io("remove", &path, error))
}

/// A verified pairing of a main directory with its locked cold directory.
pub(in crate::lsm) struct Pair {
    /// The `COLD` files to write because they are missing or out of date.
    markers: Vec<(PathBuf, Mark)>,
    /// The cold directory, if its `COLD` file is up to date but may not be durable, because the open that wrote it may
    /// have ended before syncing the directory. Installing the first cold table syncs it too.
    unsynced_dir: Option<PathBuf>,
    pub(in crate::lsm) lock: DirLock,
    /// The environment that holds both directories.
    pub(in crate::lsm) env: Env,
}

impl Pair {
    /// Locks the cold directory and verifies that it belongs to the engine in `dir`. `cold_tables` is the number of
    /// cold tables in the MANIFEST.
    ///
    /// # Errors
    /// Returns [`InvalidArgument`](crate::ErrorKind::InvalidArgument), without changing anything, if a required cold
    /// directory is missing or belongs to another engine. May also return [`Locked`](crate::ErrorKind::Locked) or an
    /// I/O error.
    pub(in crate::lsm) fn lock(
        env: &Env,
        dir: &Path,
        cold: Option<&ColdStorage>,
        cold_tables: usize,
    ) -> Result<Option<Pair>> {
        let Some(cold) = cold else {
            return if cold_tables == 0 { Ok(None) } else { Err(missing_dir_error(env, dir, None, cold_tables)) };
        };
        if cold.dir == dir {
            return Err(Error::invalid_argument("Options::cold.dir must differ from the engine's own directory"));
        }

        if cold_tables == 0 {
            let created = env.disk().create_dir_all(&cold.dir);
            created.map_err(|error| Error::io("create the cold directory", &cold.dir, error))?;
        } else if !is_in_use(env, &cold.dir)? {
            // The disk may not be mounted. Creating the directory would hide that.
            return Err(missing_dir_error(env, dir, Some(&cold.dir), cold_tables));
        }

        let (env, lock) = hold_and_lock(env, &cold.dir)?;
        let env = &env;
        let main_marker = MarkerFile::read(env, dir)?;
        let cold_marker = MarkerFile::read(env, &cold.dir)?;
        check_ownership(env, dir, &main_marker, &cold.dir, &cold_marker, cold_tables)?;
        let main_marker = main_marker.marker();
        let cold_marker = cold_marker.marker();
        let known = main_marker.as_ref().or(cold_marker.as_ref()).map(|marker| marker.pair);
        let pair = known.unwrap_or_else(|| env.rand_u64());
        let marker = |other: &Path| Mark { pair, levels: cold.levels, other: other.to_path_buf() };
        let may_be_unsynced = cold_tables == 0 && cold_marker.as_ref() == Some(&marker(dir));
        let unsynced_dir = may_be_unsynced.then(|| cold.dir.clone());

        let expected = [(dir, marker(&cold.dir), main_marker), (&cold.dir, marker(dir), cold_marker)];
        let outdated = expected.into_iter().filter(|(_, marker, existing)| existing.as_ref() != Some(marker));
        Ok(Some(Pair {
            markers: outdated.map(|(at, marker, _)| (at.to_path_buf(), marker)).collect(),
            unsynced_dir,
            lock,
            env: env.clone(),
        }))
    }

    /// Writes and syncs any outdated `COLD` files. Must be called before a table is written to the cold directory.
    pub(in crate::lsm) fn settle(&self, env: &Env) -> Result<()> {
        for (dir, marker) in &self.markers {
            let path = dir.join(COLD);
            let written = write_file_atomic(env.disk(), &path, marker.encode().as_bytes());
            written.map_err(|error| Error::io("write", &path, error))?;
        }
        if let Some(dir) = &self.unsynced_dir {
            env.disk().sync_dir(dir).map_err(|error| Error::io("sync", dir, error))?;
        }
        Ok(())
    }
}

/// Returns the cold storage options that the engine in `dir` was last opened with.
pub(in crate::lsm) fn last_used(env: &Env, dir: &Path) -> Result<Option<ColdStorage>> {
    match MarkerFile::read(env, dir)? {
        MarkerFile::Missing => Ok(None),
        MarkerFile::Valid(marker) => Ok(Some(ColdStorage { dir: marker.other, levels: marker.levels })),
        MarkerFile::Corrupt(reason) => {
            let reason = format_args!(
                "{reason}; open the engine with Options::cold to rewrite the file, or remove the file if there is \
                 no cold directory"
            );
            Err(Error::corruption(&dir.join(COLD), 0, reason))
        }
    }
}

/// Returns `given`, or else the cold storage options that the engine in `dir` was last opened with.
pub(in crate::lsm) fn known(env: &Env, dir: &Path, given: Option<&ColdStorage>) -> Result<Option<ColdStorage>> {
    let Some(cold) = given.cloned().map_or_else(|| last_used(env, dir), |given| Ok(Some(given)))? else {
        return Ok(None);
    };
    match (MarkerFile::read(env, dir)?, MarkerFile::read(env, &cold.dir)?) {
        (MarkerFile::Valid(main_marker), MarkerFile::Valid(cold_marker)) if main_marker.pair != cold_marker.pair => {
            Err(wrong_owner_error(&cold.dir, &cold_marker))
        }
        _ => Ok(Some(cold)),
    }
}

/// Returns an environment that holds `dir` and its cold directory for read-only access.
pub(in crate::lsm) fn hold_both(env: &Env, dir: &Path, given: Option<&ColdStorage>) -> Result<Env> {
    let env = hold_if_present(env, dir)?;
    // If the cold directory is needed and cannot be found, `find` reports why.
    let cold = given.cloned().or_else(|| last_used(&env, dir).ok()?);
    Ok(cold.and_then(|cold| env.hold_dir(&cold.dir).ok()).unwrap_or(env))
}

/// Locates the cold directory for read-only access. `cold_tables` is the number of cold tables in the MANIFEST.
pub(in crate::lsm) fn find(
    env: &Env,
    dir: &Path,
    given: Option<&ColdStorage>,
    cold_tables: usize,
) -> Result<Option<PathBuf>> {
    if cold_tables == 0 {
        return Ok(None);
    }
    match known(env, dir, given)? {
        Some(cold) if is_in_use(env, &cold.dir)? => Ok(Some(cold.dir)),
        cold => Err(missing_dir_error(env, dir, cold.as_ref().map(|cold| &*cold.dir), cold_tables)),
    }
}

/// Returns false if `dir` is missing, or holds neither a table nor a `COLD` file.
fn is_in_use(env: &Env, dir: &Path) -> Result<bool> {
    match env.disk().list(dir) {
        Ok(entries) => Ok(entries
            .iter()
            .map(|entry| FileType::parse(&entry.name))
            .any(|kind| kind == FileType::Cold || kind.table().is_some())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Error::io("list", dir, error)),
    }
}

/// Uses the `COLD` files to verify that the locked directory `cold` belongs to the engine in `dir`.
fn check_ownership(
    env: &Env,
    dir: &Path,
    main_marker: &MarkerFile,
    cold: &Path,
    cold_marker: &MarkerFile,
    cold_tables: usize,
) -> Result<()> {
    let is_known = match (main_marker, cold_marker) {
        (MarkerFile::Valid(main_marker), MarkerFile::Valid(cold_marker)) if main_marker.pair == cold_marker.pair => {
            true
        }
        (MarkerFile::Corrupt(_), MarkerFile::Valid(cold_marker)) if cold_marker.other == dir => true,
        (MarkerFile::Valid(main_marker), MarkerFile::Corrupt(_)) if main_marker.other == cold => true,
        (MarkerFile::Missing, MarkerFile::Valid(cold_marker)) if cold_marker.other == dir => cold_tables > 0,
        (_, MarkerFile::Valid(cold_marker)) => return Err(wrong_owner_error(cold, cold_marker)),
        _ => cold_tables > 0,
    };

    if let MarkerFile::Valid(cold_marker) = cold_marker
        && cold_marker.other != dir
        && has_original(env, cold_marker)
    {
        let original = cold_marker.other.display();
        let dir = dir.display();
        let cold = cold.display();
        return Err(Error::invalid_argument(format_args!(
            "{dir} is a copy of {original}, and they cannot share the cold directory {cold}. Use a checkpoint \
             to copy a database, or remove {original} if it is no longer needed"
        )));
    }

    if is_known {
        return Ok(());
    }
    let marker_error = [(dir, main_marker), (cold, cold_marker)].into_iter().find_map(|(dir, marker)| match marker {
        MarkerFile::Corrupt(reason) => Some(Error::corruption(&dir.join(COLD), 0, reason)),
        _ => None,
    });
    let entries = env.disk().list(cold).map_err(|error| Error::io("list", cold, error))?;
    let is_engine_file = |kind: FileType| !matches!(kind, FileType::Other | FileType::ColdTemporary | FileType::Cold);

    match entries.iter().find(|entry| is_engine_file(FileType::parse(&entry.name))) {
        None => Ok(()),
        Some(_) if marker_error.is_some() => marker_error.map_or(Ok(()), Err),
        Some(entry) => {
            let cold = cold.display();
            let name = entry.name.display();
            let dir = dir.display();
            Err(Error::invalid_argument(format_args!(
                "the cold directory {cold} contains {name}, which does not belong to the engine in {dir}: \
                 choose an empty directory"
            )))
        }
    }
}

/// Returns true if `marker` points to a directory that still holds an engine other than the one being opened. The two can
/// be told apart because the caller already holds its own directory lock.
fn has_original(env: &Env, marker: &Mark) -> bool {
    let existing = MarkerFile::read(env, &marker.other).ok().and_then(MarkerFile::marker);
    let is_paired = existing.is_some_and(|existing| existing.pair == marker.pair);
    is_paired
        && read_file(env.disk(), &marker.other.join(CURRENT)).is_ok()
        && env.disk().lock_dir(&marker.other).is_ok()
}

/// Returns the error for a cold directory that belongs to another engine.
fn wrong_owner_error(cold: &Path, cold_marker: &Mark) -> Error {
    let cold = cold.display();
    let other = cold_marker.other.display();
    Error::invalid_argument(format_args!(
        "the cold directory {cold} belongs to another engine, last seen in {other}: use this engine's cold \
         directory or an empty one. If the other engine no longer exists, you can empty {cold}"
    ))
}

/// Returns the error for cold tables whose directory was not configured or is not at the `given` path.
fn missing_dir_error(env: &Env, dir: &Path, given: Option<&Path>, cold_tables: usize) -> Error {
    let main_marker = MarkerFile::read(env, dir).ok().and_then(MarkerFile::marker);
    let dir = dir.display();
    let last = main_marker.map_or("location unknown".into(), |main_marker| main_marker.other.display().to_string());
    match given {
        None => Error::invalid_argument(format_args!(
            "{cold_tables} tables of {dir} are in its cold directory ({last}): set Options::cold to it. To move them \
             back, set its levels to 0 and force a compaction"
        )),
        Some(given) => Error::invalid_argument(format_args!(
            "{cold_tables} tables of {dir} are in its cold directory ({last}), but {} holds none: mount its disk, or \
             set Options::cold to its new path",
            given.display()
        )),
    }
}

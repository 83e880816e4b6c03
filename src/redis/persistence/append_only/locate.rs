//! Finds the log that a user has named as the source of an import, and the other logs that they may have overlooked.
//!
//! File names and times do not tell which of two logs is newer, so nothing here chooses between them.
//!
//! A directory with several logs is rejected, and so is one part of a multi-part log, except for a `.base.rdb` file
//! that no commands follow. A symbolic link is followed, and if it leads to such a part, the whole log is loaded.

use super::load::{begins_with_snapshot, len, log_of_part};
use super::manifest::Manifest;
use super::read::{Reader, Step};
use super::{Files, LogPaths};
use aidb_engine::base::{Error, Result};
use aidb_env::{DirEntry, Disk, Env, OpenMode, read_file};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

const MANIFEST_SUFFIX: &str = ".manifest";

/// Returns the log at `path`, which is a directory with a manifest, a manifest, or a single `.aof` file from before
/// Redis 7. Returns `None` for anything else, such as an RDB file. A symbolic link to one part of a log stands for all
/// of it.
///
/// # Errors
/// Fails on an I/O error, if the directory has several logs, if the log lacks files, or if `path` is only one file of
/// a multi-part log.
pub fn locate_log(env: &Env, path: &Path) -> Result<Option<LogPaths>> {
    let disk = env.disk();
    match disk.link_target(path).map_err(|error| Error::io("resolve", path, error))? {
        Some(target) if list(disk, path)?.is_none() => locate_linked_log(env, path, &target),
        _ => locate_named_log(env, path),
    }
}

fn locate_named_log(env: &Env, path: &Path) -> Result<Option<LogPaths>> {
    let disk = env.disk();
    let path = disk.absolute(path);
    if let Some(entries) = list(disk, &path)? {
        let logs = logs_among(disk, &path, &entries);
        return match logs.iter().find_map(|log| log.strip_suffix(MANIFEST_SUFFIX)) {
            None => Ok(None),
            Some(name) if logs.len() == 1 => multi_part_log(env, &path, name).map(Some),
            Some(_) => {
                let what = format_args!(
                    "the directory has several logs ({}): specify the manifest or .aof file of the one to load",
                    logs.join(", ")
                );
                Err(Error::persistence(&path, 0, what))
            }
        };
    }

    let dir = path.parent().unwrap_or(&path);
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if !exists(disk, &path)? {
        return Ok(None);
    }
    if let Some(name) = name.strip_suffix(MANIFEST_SUFFIX) {
        return multi_part_log(env, dir, name).map(Some);
    }
    if name.ends_with(".base.aof") || name.ends_with(".incr.aof") {
        return Err(Error::persistence(&path, 0, "this is only one part of an AOF: specify its directory"));
    }
    if let Some(other) = other_part_with_data(disk, dir, &name)? {
        let what = format_args!("this is only one part of an AOF, which also has {other}: specify its directory");
        return Err(Error::persistence(&path, 0, what));
    }

    if !name.ends_with(".aof") {
        return Ok(None);
    }
    if path.file_name().is_some_and(|name| name.to_str().is_none()) {
        return Err(Error::persistence(&path, 0, "the name of an AOF must be valid UTF-8: rename the file"));
    }

    // A manifest of the same name takes precedence, which is right only if the file is its base.
    let paths = LogPaths { data_dir: dir.to_path_buf(), dir_name: String::new(), file_name: name.into_owned() };
    if !Files::find(env, &paths)?.paths(&paths).contains(&path) {
        let manifest = paths.manifest();
        let what = format_args!("{} does not list this file: specify that, or move this away", manifest.display());
        return Err(Error::persistence(&path, 0, what));
    }
    Ok(Some(paths))
}

/// Like [`locate_log`], for a symbolic link to the file `target`. If that is one of several parts of a log that have
/// data, returns the whole log, and fails if no manifest lists it.
fn locate_linked_log(env: &Env, link: &Path, target: &Path) -> Result<Option<LogPaths>> {
    let disk = env.disk();
    let dir = target.parent().unwrap_or(target);
    let name = target.file_name().unwrap_or_default().to_string_lossy();
    let at_link = locate_named_log(env, link);

    // The files of a log may each be linked into one directory, which is then a log of its own.
    if let Ok(Some(paths)) = &at_link
        && exists(disk, &paths.manifest())?
    {
        return at_link;
    }
    if name.ends_with(MANIFEST_SUFFIX) {
        return locate_named_log(env, target);
    }

    let log = log_of_part(&name).unwrap_or(&name);
    if exists(disk, &dir.join(format!("{log}{MANIFEST_SUFFIX}")))? {
        let paths = multi_part_log(env, dir, log)?;
        let parts = Files::find(env, &paths)?.paths(&paths);
        if parts.iter().any(|part| part == target) {
            for part in &parts {
                if part != target && has_data(disk, part)? {
                    return Ok(Some(paths));
                }
            }
            return at_link;
        }
    }

    if let Some(other) = other_part_with_data(disk, dir, &name)? {
        let what = format_args!("this is only one part of an AOF, which also has {other}: specify its directory");
        return Err(Error::persistence(target, 0, what));
    }
    at_link
}

/// Lists the logs in a server's data directory and its subdirectories. Each is named by its manifest, by its only file,
/// or by one of its parts if the manifest is lost.
///
/// # Errors
/// Any I/O error. Subdirectories that belong to other users are skipped, except for the log directory `dir_name`.
pub fn logs_in(disk: &dyn Disk, data_dir: &Path, dir_name: &str) -> Result<Vec<PathBuf>> {
    let entries = list(disk, data_dir)?.unwrap_or_default();
    let mut logs: Vec<_> = logs_among(disk, data_dir, &entries).into_iter().map(|log| data_dir.join(log)).collect();

    // Try every entry, since a symbolic link may lead to a directory.
    for entry in &entries {
        let dir = data_dir.join(&entry.name);
        let entries = match disk.list(&dir) {
            Ok(entries) => entries,
            Err(error) if is_absent(&error) => continue,
            Err(error) if error.kind() == ErrorKind::PermissionDenied && entry.name != dir_name => continue,
            Err(error) => return Err(Error::io("list", &dir, error)),
        };

        // A server never puts a single-file log in a subdirectory.
        let is_multi_part = |log: &&str| log.ends_with(MANIFEST_SUFFIX) || log_of_part(log).is_some();
        logs.extend(logs_among(disk, &dir, &entries).into_iter().filter(is_multi_part).map(|log| dir.join(log)));
    }
    Ok(logs)
}

/// Returns why `file` must not be loaded unasked, if there are logs next to it or to its link target.
pub fn objection_to_other_logs(disk: &dyn Disk, file: &Path, dir_name: &str) -> Option<String> {
    // `locate_log` reports a link that cannot be followed.
    let target = disk.link_target(file).ok().flatten();
    objection_to_neighbors(disk, file, dir_name).or_else(|| objection_to_neighbors(disk, &target?, dir_name))
}

fn objection_to_neighbors(disk: &dyn Disk, file: &Path, dir_name: &str) -> Option<String> {
    let file = disk.absolute(file);
    let dir = file.parent()?;
    let name = file.file_name()?.to_string_lossy();
    if name.ends_with(MANIFEST_SUFFIX) {
        return None;
    }

    let logs = match logs_in(disk, dir, dir_name) {
        Ok(logs) => logs,
        Err(error) => return Some(format!("an AOF next to {name} may have newer writes, but {error}")),
    };
    let is_own = |log: &&PathBuf| {
        let log_name = log.file_name().unwrap_or_default().to_string_lossy();
        log.parent() == Some(dir) && belongs_to(&name, &log_name)
    };
    let others: Vec<_> = logs.iter().filter(|log| !is_own(log)).map(|log| log.display().to_string()).collect();
    (!others.is_empty()).then(|| {
        format!("the AOF next to {name} may have newer writes: to load that instead, specify {}", others.join(" or "))
    })
}

/// Returns whether there is a file at `path`.
///
/// # Errors
/// Fails if that cannot be determined, or the file cannot be opened.
pub fn exists(disk: &dyn Disk, path: &Path) -> Result<bool> {
    match disk.open(path, OpenMode::Read) {
        Ok(_) => Ok(true),
        Err(error) if is_absent(&error) => Ok(false),
        Err(error) => Err(Error::io("open", path, error)),
    }
}

/// Lists the directory at `path`. Returns `None` if there is a file or nothing.
///
/// # Errors
/// Any other I/O error.
pub fn list(disk: &dyn Disk, path: &Path) -> Result<Option<Vec<DirEntry>>> {
    match disk.list(path) {
        Ok(entries) => Ok(Some(entries)),
        Err(error) if is_absent(&error) => Ok(None),
        Err(error) => Err(Error::io("list", path, error)),
    }
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// Returns whether the file `name` belongs to the log that the file `log` stands for, judging by their names.
fn belongs_to(name: &str, log: &str) -> bool {
    match (log.strip_suffix(MANIFEST_SUFFIX), log_of_part(log)) {
        // An upgraded single-file log keeps its name as the base.
        (Some(prefix), _) => log_of_part(name).unwrap_or(name) == prefix,
        (None, Some(prefix)) => log_of_part(name) == Some(prefix),
        (None, None) => name == log,
    }
}

/// Returns the log whose manifest in `dir` has the name `file_name`, apart from its suffix.
fn multi_part_log(env: &Env, dir: &Path, file_name: &str) -> Result<LogPaths> {
    let (data_dir, dir_name) = dir.parent().zip(dir.file_name().and_then(|name| name.to_str())).unwrap_or((dir, ""));
    let paths =
        LogPaths { data_dir: data_dir.to_path_buf(), dir_name: dir_name.to_owned(), file_name: file_name.to_owned() };
    if Files::find(env, &paths)?.is_empty() {
        let what = "the server stopped before it had written its data to this AOF: load its RDB file instead";
        return Err(Error::persistence(&paths.manifest(), 0, what));
    }
    Ok(paths)
}

/// Returns one file name for each log among the `entries` of `dir`, preferably that of its manifest.
fn logs_among<'e>(disk: &dyn Disk, dir: &Path, entries: &'e [DirEntry]) -> Vec<&'e str> {
    // Skip the unfinished rewrites of Redis, and the attribute files of macOS.
    let is_auxiliary = |name: &str| name.starts_with("temp-rewriteaof-") || name.starts_with("._");
    let files = entries.iter().filter(|entry| !entry.is_dir);
    let files = files.filter_map(|entry| Some((entry.name.to_str()?, entry.bytes)));
    let files: Vec<_> = files.filter(|(name, _)| !is_auxiliary(name)).collect();

    // Redis stages a manifest under the prefix `temp-`, but so may the name of a log begin.
    let has_parts = |log: &str| files.iter().any(|(name, _)| log_of_part(name) == Some(log));
    let is_manifest =
        |name: &&str| name.strip_suffix(MANIFEST_SUFFIX).is_some_and(|log| !log.starts_with("temp-") || has_parts(log));
    let mut logs: Vec<_> = files.iter().map(|(name, _)| *name).filter(is_manifest).collect();

    // An unreadable manifest still counts as a log, and reports its error if it is chosen.
    let read = |name: &&str| Manifest::decode(dir, &read_file(disk, &dir.join(name)).ok()?).ok();
    let manifests: Vec<_> = logs.iter().filter_map(read).collect();
    let listed = || manifests.iter().flat_map(|manifest| manifest.parts().chain(&manifest.history));

    for (name, bytes) in files.iter().copied() {
        let has_data = bytes > 0 && (name.ends_with(".aof") || log_of_part(name).is_some());
        let is_known = || logs.iter().any(|log| belongs_to(name, log)) || listed().any(|part| part.name == name);
        if has_data && !is_known() {
            logs.push(name);
        }
    }
    logs
}

/// If `name` is a part of a log in `dir`, returns another part that has a snapshot or commands.
fn other_part_with_data(disk: &dyn Disk, dir: &Path, name: &str) -> Result<Option<String>> {
    let Some(log) = log_of_part(name) else { return Ok(None) };
    for entry in list(disk, dir)?.unwrap_or_default() {
        let other = entry.name.to_string_lossy();
        if other != name && log_of_part(&other) == Some(log) && has_data(disk, &dir.join(&entry.name))? {
            return Ok(Some(other.into_owned()));
        }
    }
    Ok(None)
}

fn has_data(disk: &dyn Disk, part: &Path) -> Result<bool> {
    if begins_with_snapshot(disk, part, len(disk, part)?.unwrap_or(0))? {
        return Ok(true);
    }
    let step = Reader::open(disk, part, 0)?.step_with(&mut |_| ())?;
    Ok(!matches!(step, Ok(Step::End | Step::Torn)))
}

//! Finds the log that a user has named as the source of an import.

use super::LogPaths;
use crate::base::{Error, Result};
use crate::env::Disk;
use std::path::Path;

/// Returns the log at `path`: either a directory with a manifest, or a single `.aof` file from before Redis 7.
///
/// # Errors
/// Fails if `path` is only one file of a multi-part log.
pub fn locate_log(disk: &impl Disk, path: &Path) -> Result<Option<LogPaths>> {
    let path = disk.absolute(path);
    let data_dir = path.parent().unwrap_or(&path).to_path_buf();
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();

    if let Ok(entries) = disk.list(&path) {
        let file_name = entries.iter().filter_map(|entry| entry.name.to_str()?.strip_suffix(".manifest")).max();
        return Ok(file_name.map(|file_name| LogPaths { data_dir, dir_name: name, file_name: file_name.to_owned() }));
    }

    if name.ends_with(".base.aof") || name.ends_with(".incr.aof") {
        return Err(Error::persistence(&path, 0, "this is only one part of an AOF: specify its directory"));
    }
    let is_log = name.ends_with(".aof") && super::load::len(disk, &path)?.is_some();
    Ok(is_log.then(|| LogPaths { data_dir, dir_name: String::new(), file_name: name }))
}

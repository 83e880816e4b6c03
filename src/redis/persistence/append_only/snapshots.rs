//! Finds the RDB files in a data directory that a load would leave out, and tells whether they may have newer writes.
//!
//! Copying a file changes its modification time, so only the creation time that a snapshot records is compared.

use super::load::{len, log_of_part};
use super::locate::list;
use crate::persistence::rdb::{Input, read_front};
use crate::persistence::value::{Content, Head, Piece, PieceError, PieceResult};
use aidb_engine::base::{Error, Result};
use aidb_env::{Disk, OpenMode};
use std::path::{Path, PathBuf};

/// Lists the RDB files in `dir`, whatever their names, except for logs and unfinished saves.
///
/// # Errors
/// Fails if the directory cannot be listed.
pub fn snapshots_in(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>> {
    let mut snapshots = Vec::new();
    for entry in list(disk, dir)?.unwrap_or_default() {
        let name = entry.name.to_string_lossy();
        let is_log = name.ends_with(".aof") || log_of_part(&name).is_some();
        if entry.bytes == 0 || is_log || is_auxiliary(&name) {
            continue;
        }

        let path = dir.join(&entry.name);
        if name.ends_with(".rdb") || created_seconds(disk, &path).is_some() {
            snapshots.push(path);
        }
    }
    Ok(snapshots)
}

/// Returns whether the snapshot `other` is known to be older than `chosen`, or a copy of it.
pub fn is_superseded(disk: &dyn Disk, other: &Path, chosen: &Path) -> bool {
    match created_seconds(disk, other).zip(created_seconds(disk, chosen)) {
        Some((other, chosen)) if other != chosen => other < chosen,
        _ => has_same_bytes(disk, other, chosen).unwrap_or(false),
    }
}

/// Returns whether `name` is that of an unfinished save, or of an attribute file of macOS.
fn is_auxiliary(name: &str) -> bool {
    let is_of_redis = name.strip_prefix("temp-").is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    is_of_redis || name.ends_with(".tmp") || name.starts_with("._")
}

/// Returns when the snapshot at `path` was taken, or `None` if it is not a readable snapshot that records this.
fn created_seconds(disk: &dyn Disk, path: &Path) -> Option<u64> {
    let file = disk.open(path, OpenMode::Read).ok()?;
    let read_at = |bytes: &mut [u8], at: u64| file.read_at(bytes, at);
    let mut created = CreationTime(None);
    // `CreationTime` ends the read with an error.
    let _ = read_front(&mut Input::new(path, 0, file.len().ok()?, &read_at), &mut created);
    created.0
}

fn has_same_bytes(disk: &dyn Disk, first: &Path, second: &Path) -> Result<bool> {
    const CHUNK_BYTES: u64 = 1 << 20;

    let Some(bytes) = len(disk, first)? else { return Ok(false) };
    if len(disk, second)? != Some(bytes) {
        return Ok(false);
    }

    let chunk = |path: &Path, at: u64| {
        let mut chunk = vec![0; CHUNK_BYTES.min(bytes - at) as usize];
        let read = disk.open(path, OpenMode::Read).and_then(|file| file.read_exact_at(&mut chunk, at));
        read.map(|()| chunk).map_err(|error| Error::read(path, error))
    };
    for at in (0..bytes).step_by(CHUNK_BYTES as usize) {
        if chunk(first, at)? != chunk(second, at)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Takes the `ctime` field from a snapshot's header, and stops the reader at the first data.
struct CreationTime(Option<u64>);

fn stop() -> PieceResult {
    Err(PieceError::Wrong("the header has ended".to_owned()))
}

impl Content for CreationTime {
    fn about(&mut self, name: &[u8], value: &[u8]) -> PieceResult {
        if name == b"ctime" {
            self.0 = String::from_utf8_lossy(value).parse().ok();
        }
        Ok(())
    }

    fn library(&mut self, _: &[u8]) -> PieceResult {
        stop()
    }

    fn database(&mut self, _: u64) -> PieceResult {
        stop()
    }

    fn key(&mut self, _: Head<'_>) -> PieceResult {
        stop()
    }

    fn piece(&mut self, _: Piece<'_>) -> PieceResult {
        stop()
    }

    fn end_key(&mut self) -> PieceResult {
        stop()
    }
}

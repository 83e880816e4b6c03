//! Moves the files beside a server's engine to the current encryption key, and finds those that cannot be moved.
//!
//! `aidb compact` and `COMPACT` call this after they have rewritten the engine's own files.
//!
//! | files | what happens to them |
//! |---|---|
//! | `password-history`, a node's `USERS` | encrypted again |
//! | `restored-users` | encrypted again, or reported if it is plaintext, because it may be the server's ACL file |
//! | `replication/backlog` | deleted, because it is only a cache |
//! | `raft`, which a running node truncates itself; a memory engine's backlog | reported while they have a segment with another key |
//! | `lost`, `damaged`, what a restore or recovery has left | reported, because they cannot be rewritten |
//! | RDB, AOF and ACL files | reported, because they are never encrypted |
//!
//! All other files hold only IDs, addresses and counters.
//!
//! **Invariant:** every file with keys, values or password hashes uses the current key or is reported. Each step is
//! atomic, so a call that was interrupted can be repeated. **Checked by**
//! `no_file_escapes_a_change_of_the_encryption_key` and `a_rotation_by_the_cli_survives_a_crash_at_any_step`.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use super::saved_history::PASSWORD_HISTORY_FILE;
use crate::psync::disk::remove_files;
use aidb_engine::base::{Error, Result};
use aidb_engine::log::KeyRing;
use aidb_engine::log::format::{HEADER_BYTES, SegmentHeader};
use aidb_engine::log::sealed::format::{seal, unseal};
use aidb_engine::lsm::file_names::LOST_DIR;
use aidb_engine::lsm::set_aside::DAMAGED_DIR;
use aidb_env::{DirEntry, Env, OpenMode, read_file, write_file_atomic};

/// Keeps a backup's users if nothing else protects the restored data, so that a restart does not open it to everyone.
/// Only the operator deletes it, because a start with a password does not prove that the next one will have one.
pub const RESTORED_USERS_FILE: &str = "restored-users";
const NODE_DIR: &str = "cluster";
const RAFT_DIR: &str = "raft";
const REPLICATION_DIR: &str = "replication";
const SEALED_FILES: [&str; 2] = [PASSWORD_HISTORY_FILE, "USERS"];

/// A file or directory that the current key does not protect. Displays as the cause and the remedy.
#[derive(Debug, PartialEq, Eq)]
pub enum Uncovered {
    /// A Raft log, without which its node cannot start.
    RaftLog(PathBuf),
    Backlog(PathBuf),
    /// A small encrypted file that is corrupt, or whose key is missing.
    Unreadable(PathBuf),
    /// [`RESTORED_USERS_FILE`] in plaintext.
    RestoredUsers(PathBuf),
    Leftovers(PathBuf),
    NeverEncrypted(PathBuf),
}

impl fmt::Display for Uncovered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (path, advice) = match self {
            Uncovered::RaftLog(path) => (
                path,
                "has entries from before the last change of keys: run the node with all keys until its peers have caught up",
            ),
            Uncovered::Backlog(path) => {
                (path, "has writes from before the last change of keys: delete it while no server uses it")
            }
            Uncovered::Unreadable(path) => (path, "cannot be decrypted: add its key to the key file, or delete it"),
            Uncovered::RestoredUsers(path) => {
                (path, "is not encrypted yet: start the server without this file as its aclfile")
            }
            Uncovered::Leftovers(path) => {
                (path, "has files that are not encrypted again: delete it once you no longer need them")
            }
            Uncovered::NeverEncrypted(path) => (path, "is never encrypted: protect it otherwise, or delete it"),
        };
        write!(f, "{} {advice}", path.display())
    }
}

/// Rewrites the files beside the engine in `dir`, which the caller must have locked. Returns what is left uncovered.
///
/// # Errors
/// Any I/O error.
pub fn rekey_server_files(env: &Env, dir: &Path, keys: &KeyRing) -> Result<Vec<Uncovered>> {
    let dir = env.disk().absolute(dir);
    let is_node = dir.ends_with(NODE_DIR) && !list(env, &dir.join(RAFT_DIR))?.is_empty();
    let data_dir = if is_node { dir.parent().unwrap_or(&dir) } else { &dir };

    let [history, users] = SEALED_FILES;
    reseal(env, &data_dir.join(history), keys)?;
    reseal(env, &dir.join(users), keys)?;
    let restored = data_dir.join(RESTORED_USERS_FILE);
    if unless_missing(read_file(env.disk(), &restored), &restored)?.is_some_and(|bytes| is_sealed(&bytes)) {
        reseal(env, &restored, keys)?;
    }

    let backlog = data_dir.join(REPLICATION_DIR).join("backlog");
    if has_other_key(env, &backlog, keys)? {
        remove_files(env, &backlog)?;
    }
    // An interrupted call may have removed the last segment without making that durable.
    unless_missing(env.disk().sync_dir(&backlog), &backlog)?;
    uncovered_files(env, data_dir, keys)
}

/// Lists what the current key does not protect in a server's data directory, apart from the engine's own files.
///
/// # Errors
/// Any I/O error.
pub fn uncovered_files(env: &Env, dir: &Path, keys: &KeyRing) -> Result<Vec<Uncovered>> {
    let mut found = Vec::new();
    for entry in list(env, dir)? {
        let path = dir.join(&entry.name);
        match (&*entry.name.to_string_lossy(), entry.is_dir) {
            (NODE_DIR | REPLICATION_DIR, true) => found.extend(uncovered_files(env, &path, keys)?),
            (RAFT_DIR, true) if has_other_key(env, &path, keys)? => found.push(Uncovered::RaftLog(path)),
            (name, true) if name.starts_with("backlog") && has_other_key(env, &path, keys)? => {
                found.push(Uncovered::Backlog(path));
            }
            (name, true) if holds_leftovers(name) && !list(env, &path)?.is_empty() => {
                found.push(Uncovered::Leftovers(path));
            }
            (name, false) if SEALED_FILES.contains(&name) || name == RESTORED_USERS_FILE => {
                let bytes = read_file(env.disk(), &path).map_err(|error| Error::io("read", &path, error))?;
                if unseal(Some(keys), &path, &bytes).is_err() {
                    found.push(Uncovered::Unreadable(path));
                } else if name == RESTORED_USERS_FILE && keys.current() != 0 && !is_sealed(&bytes) {
                    found.push(Uncovered::RestoredUsers(path));
                }
            }
            (name, _) if keys.current() != 0 && is_never_encrypted(name) => found.push(Uncovered::NeverEncrypted(path)),
            _ => {}
        }
    }
    Ok(found)
}

/// Returns whether `bytes` are those of a small encrypted file.
pub fn is_sealed(bytes: &[u8]) -> bool {
    unseal(None, Path::new(""), bytes).is_err()
}

/// Returns whether a directory holds files that a repair, a restore or a recovery has set aside or abandoned.
fn holds_leftovers(name: &str) -> bool {
    [LOST_DIR, DAMAGED_DIR, "restore.tmp"].contains(&name) || name.starts_with("cluster.")
}

fn is_never_encrypted(name: &str) -> bool {
    name == "appendonlydir" || [".rdb", ".aof", ".acl"].iter().any(|suffix| name.ends_with(suffix))
}

/// Encrypts a small file with the current key, unless it is missing or cannot be decrypted.
fn reseal(env: &Env, path: &Path, keys: &KeyRing) -> Result<()> {
    let Some(bytes) = unless_missing(read_file(env.disk(), path), path)? else { return Ok(()) };
    // `uncovered_files` reports such a file.
    let Ok(contents) = unseal(Some(keys), path, &bytes) else { return Ok(()) };
    write_file_atomic(env.disk(), path, &seal(env, Some(keys), contents))
        .map_err(|error| Error::io("write", path, error))
}

/// Returns whether a segment or spare of the log in `dir` may hold frames that do not use the current key.
fn has_other_key(env: &Env, dir: &Path, keys: &KeyRing) -> Result<bool> {
    for entry in list(env, dir)?.iter().filter(|entry| !entry.is_dir) {
        let path = dir.join(&entry.name);
        let mut header = vec![0; HEADER_BYTES];
        let read = env.disk().open(&path, OpenMode::Read).and_then(|file| file.read_at(&mut header, 0));
        // A running server may have dropped the segment since it was listed.
        unless_missing(read, &path)?;

        let is_blank = header.iter().all(|byte| *byte == 0);
        if !is_blank && !SegmentHeader::decode(&header).is_ok_and(|header| header.key_id == keys.current()) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn list(env: &Env, dir: &Path) -> Result<Vec<DirEntry>> {
    Ok(unless_missing(env.disk().list(dir), dir)?.unwrap_or_default())
}

fn unless_missing<T>(read: io::Result<T>, path: &Path) -> Result<Option<T>> {
    match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(|error| Error::io("read", path, error)),
    }
}

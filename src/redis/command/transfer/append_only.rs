//! Command log (AOF) lifecycle for in-memory databases: [`load`] at startup, [`begin`] for existing data, and
//! [`rewrite`].
//!
//! The server and the simulator never run two of these at once. Clients may keep writing, except during a load.

use super::dump;
use crate::command::db::DatabaseSnapshot;
use crate::command::{Databases, Replayer};
use crate::persistence::append_only::load::{LogEnd, TailPolicy};
use crate::persistence::append_only::{CommandLog, Files, Loaded, LogPaths};
use aidb_engine::base::Result;
use aidb_env::{Env, hooks};
use std::path::Path;
use std::sync::Arc;

/// A time before every expiry. The AOF base keeps expired keys, because a replica that syncs later expects the stream
/// to delete them, and because a hash can still be renamed after its last field has expired.
pub(in crate::command) const BASE_MS: u64 = 0;

/// The result of a [`load`].
#[derive(Debug)]
pub struct LoadedLog {
    /// Statistics for the loaded files.
    pub files: Loaded,
    /// Whether the log must be rewritten before it can record a replication position.
    pub needs_rewrite: bool,
}

/// Loads the log at `paths` into empty databases, and attaches it for further commands. Returns `None` if there is no
/// log.
///
/// `policy` decides what may be discarded, and `check` may reject the rest before any file changes.
///
/// Also restores the log's replication position. Clients must not write until the replication stream has resumed.
///
/// # Errors
/// Same as [`Files::load`] and [`CommandLog::open`].
pub fn load(
    env: &Env,
    databases: &Databases,
    paths: &LogPaths,
    policy: TailPolicy,
    check: &dyn Fn(LogEnd) -> Result<()>,
) -> Result<Option<LoadedLog>> {
    let files = Files::find(env, paths)?;
    if files.is_empty() {
        return Ok(None);
    }

    let mut replayer = Replayer::new(env.clone(), databases, env.wall().millis());
    let loaded = files.load(env, paths, policy, &mut replayer)?;
    check(files.end(&loaded))?;
    let annotated = replayer.into_position();
    let needs_rewrite = annotated.is_replaced();
    if let Some((history, position)) = annotated.finish() {
        databases.write_records(&databases.stream().turn(), Some(&history), position)?;
    }

    let log = CommandLog::open(env.clone(), paths.clone(), files, &loaded)?;
    databases.change_log(|current| *current = Some(Arc::new(log)));
    Ok(Some(LoadedLog { files: loaded, needs_rewrite }))
}

/// Starts a log for databases that may already hold data, and returns its size in bytes. The base is written in RDB
/// format if `rdb_base` is set.
///
/// # Errors
/// On an I/O error, the databases are left without a log.
pub fn begin(env: &Env, databases: &Databases, paths: &LogPaths, rdb_base: bool, with_timestamps: bool) -> Result<u64> {
    let (log, switched) = CommandLog::begin(env.clone(), paths.clone())?;
    log.set_dated(with_timestamps);
    let log = Arc::new(log);
    let ((), snapshot) = databases.freeze_with_log(BASE_MS, |current| {
        *current = Some(log.clone());
        Ok(())
    })?;
    let written = write_base(env, &snapshot, &switched.base, rdb_base);
    if written.is_err() {
        log.give_up(&switched);
    }
    let finished = written.and_then(|()| log.finish(switched, rdb_base));
    if finished.is_err() {
        databases.change_log(|log| *log = None);
    }
    finished.map(|()| log.bytes())
}

/// Rewrites the log from the current data and returns its new size in bytes, or 0 if there is no log.
///
/// # Errors
/// On an I/O error, the log keeps using its existing files.
pub fn rewrite(env: &Env, databases: &Databases, rdb_base: bool) -> Result<u64> {
    let Some(log) = databases.command_log() else { return Ok(0) };
    let prepared = log.prepare()?;
    hooks::reached("cmdlog.prepared");
    let (switched, snapshot) = databases.freeze_with_log(BASE_MS, |_| log.switch(prepared))?;
    if let Err(error) = write_base(env, &snapshot, &switched.base, rdb_base) {
        log.give_up(&switched);
        return Err(error);
    }
    log.finish(switched, rdb_base)?;
    Ok(log.bytes())
}

fn write_base(env: &Env, snapshot: &DatabaseSnapshot, path: &Path, rdb_base: bool) -> Result<()> {
    if rdb_base {
        dump::save_front(env, snapshot, path).map(drop)
    } else {
        dump::save_commands(env, snapshot, path).map(drop)
    }
}

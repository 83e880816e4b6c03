//! The files of databases in memory: a log of commands, or snapshots. The library loads and writes them, as it does for the server.

use super::case::{DATABASES, Storage};
use crate::{Fault, FaultEvent, SimEnv};
use aidb::command::{Context, Databases, MemoryStore, append_only, dump};
use aidb::env::{Disk, DiskFile, Env, OpenMode, SyncKind};
use aidb::persistence::append_only::LogPaths;
use aidb::{Error, ErrorKind, Result};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The directory of the files, separate from that of an engine.
const DIR: &str = "/kept";

/// Returns the path of the snapshot, and creates its directory.
pub(super) fn snapshot(env: &SimEnv) -> Result<PathBuf> {
    let dir = Path::new(DIR);
    env.disk().create_dir_all(dir).map_err(|error| Error::io("create directory", dir, error))?;
    Ok(dir.join("dump.rdb"))
}

fn paths() -> LogPaths {
    LogPaths { data_dir: DIR.into(), dir_name: "appendonlydir".into(), file_name: "appendonly.aof".into() }
}

/// Creates in-memory databases and loads their files.
pub(super) fn open(env: &SimEnv, storage: Storage, now_ms: u64) -> Result<Databases<SimEnv>> {
    let (path, dir) = (snapshot(env)?, Path::new(DIR));
    // If a process died after it renamed a snapshot, the name may not be durable yet. The sync makes it so.
    env.disk().sync_dir(dir).map_err(|error| Error::io("sync directory", dir, error))?;
    loop {
        let databases = Databases::open(Arc::new(MemoryStore::in_env(env.clone()).in_place()), DATABASES)?;
        let loaded = match storage {
            Storage::Log { snapshot } => load_log(env, &databases, snapshot),
            Storage::Engine | Storage::Snapshots => load_snapshot(env, &databases, &path, now_ms),
        };
        let Err(error) = loaded else { return Ok(databases) };
        if !cut(env, &error)? {
            return Err(error);
        }
    }
}

fn load_snapshot(env: &SimEnv, databases: &Databases<SimEnv>, path: &Path, now_ms: u64) -> Result<()> {
    match env.disk().open(path, OpenMode::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        _ => dump::load(env, databases, path, Context { now_ms, seed: 0 }, &mut |_, _| ()).map(drop),
    }
}

/// Truncates a log at the damage that an error reports. Every user of the log must do this after a failed sync: the system may have lost
/// earlier appends and kept later ones. Returns false if the damage has another cause.
///
/// # Errors
/// The disk fails again.
fn cut(env: &SimEnv, error: &Error) -> Result<bool> {
    let ErrorKind::Persistence { file: path, offset } = error.kind() else { return Ok(false) };
    let fails_sync = |event: &FaultEvent| matches!(event.fault, Fault::SyncFail { .. } | Fault::NoSpace { .. });
    let cut = || {
        let file = env.disk().open(path, OpenMode::ReadWrite)?;
        let is_longer = file.len()? > *offset;
        file.truncate(*offset)?;
        file.sync(SyncKind::All).map(|()| is_longer)
    };
    let is_appended_to = path.to_string_lossy().ends_with(".incr.aof");
    if !is_appended_to || !env.fired().iter().any(fails_sync) {
        return Ok(false);
    }
    cut().map_err(|error| Error::io("cut", path, error))
}

fn load_log(env: &SimEnv, databases: &Databases<SimEnv>, snapshot: bool) -> Result<()> {
    match append_only::load(env, databases, &paths(), true)? {
        // The model takes the loaded data for durable.
        Some(_) => databases.sync(),
        None => append_only::begin(env, databases, &paths(), snapshot, false).map(drop),
    }
}

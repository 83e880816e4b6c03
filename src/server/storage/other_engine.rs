//! Keeps a server from starting empty next to the other storage engine's data.
//!
//! The default engine and directory depend on the format of the settings file, so editing or omitting that file can
//! change them by accident. An empty master would then wipe its replicas.
//!
//! **Invariant:** such a start fails, unless the operator has set `engine` or the data will come from a master.
//! **Checked by** `a_default_engine_never_starts_empty_next_to_the_other_engines_data`.

use aidb_command::internal::has_server_data;

use super::opening::engine_options;
use crate::env::{Disk, Env, write_file_atomic};
use crate::lsm::Engine;
use crate::repository::restore::has_engine;
use crate::server::config::file::empty::DISK_ENGINE_MARKER;
use crate::server::config::{Config, EngineKind, setting};
use crate::server::error::{ServerError, failure};
use crate::server::host::HostEnv;

/// Checks that a new database will not hide existing data. Call this before opening the disk engine.
///
/// # Errors
/// Fails if it would. The message identifies the data and suggests a fix.
pub(crate) fn check_before_open(config: &Config) -> Result<(), ServerError> {
    if !defaults_to(config, EngineKind::Aidb) {
        return Ok(());
    }
    if config.has_data() {
        warn_of_memory_engine_files(config);
        return Ok(());
    }

    for data_dir in config.candidate_dirs() {
        let other = Config { engine: EngineKind::Memory, data_dir, ..config.clone() };
        let is_own_dir = other.data_dir == config.data_dir;
        let dir = other.data_dir.display();
        let problem = if !is_own_dir && has_keys(&other) {
            failure!(
                "directory \"{dir}\" has disk engine data: use it with --dir {dir}, or pass --engine aidb to start \
                 without it"
            )
        } else if other.has_data() {
            failure!(
                "directory \"{dir}\" has RDB or AOF files, which the disk engine does not load: convert them with \
                 `aidb import`, use them with --engine memory --dir {dir} and --save or --appendonly, or pass \
                 --engine aidb to start without them"
            )
        } else {
            continue;
        };

        // The engine itself explains what to do about a database that has lost `CURRENT`.
        if has_engine(HostEnv.disk(), &config.data_dir).unwrap_or(false) {
            break;
        }
        // The server may have used the working directory while its settings file was empty.
        if is_own_dir || config.sources.origin.is_some() {
            return Err(problem);
        }
        tracing::warn!("{problem}");
    }
    Ok(())
}

/// During a downgrade, an empty settings file selects the memory engine, whose files may then have newer writes.
fn warn_of_memory_engine_files(config: &Config) {
    for data_dir in config.candidate_dirs() {
        let other = Config { engine: EngineKind::Memory, data_dir, ..config.clone() };
        if config.has_empty_file() && other.has_data() {
            tracing::warn!(dir = %other.data_dir.display(), "ignoring RDB or AOF files: set `engine` to choose the data");
        }
    }
}

/// Checks that a memory engine that has loaded no keys does not hide the disk engine's.
///
/// # Errors
/// Fails if it does. The message identifies the data and suggests a fix.
pub(crate) fn check_after_empty_load(config: &Config) -> Result<(), ServerError> {
    if !defaults_to(config, EngineKind::Memory) {
        return Ok(());
    }

    for data_dir in config.candidate_dirs() {
        let other = Config { engine: EngineKind::Aidb, data_dir, ..config.clone() };
        if !has_keys(&other) {
            continue;
        }

        let dir = other.data_dir.display();
        let problem = failure!(
            "directory \"{dir}\" has disk engine data, which the memory engine does not load: use it with \
             --engine aidb --dir {dir}, or pass --engine memory to start without it"
        );
        if other.data_dir == config.data_dir || config.has_empty_file() {
            return Err(problem);
        }
        tracing::warn!("{problem}");
    }
    Ok(())
}

/// Records which engine persists to the data directory, in case the settings file is empty at the next start.
pub(crate) fn update_marker(config: &Config) {
    let disk = HostEnv.disk();
    let path = config.data_dir.join(DISK_ENGINE_MARKER);
    let has_marker = || config.has_file(DISK_ENGINE_MARKER);
    let persists = config.logs_writes() || !config.save_points.is_empty();
    let updated = match config.engine {
        _ if config.sources.origin.is_none() => Ok(()),
        EngineKind::Aidb if !has_marker() => write_file_atomic(disk, &path, b""),
        EngineKind::Memory if persists && has_marker() => {
            disk.remove(&path).and_then(|()| disk.sync_dir(&config.data_dir))
        }
        _ => Ok(()),
    };

    // Only warn, because a server must be able to start on a full disk.
    if let Err(error) = updated {
        tracing::warn!(path = %path.display(), %error, "cannot record the storage engine: set `engine` explicitly");
    }
}

/// Returns whether a standalone engine contains keys or functions. An unreadable engine is assumed to.
pub(crate) fn has_keys(config: &Config) -> bool {
    if !config.has_file("CURRENT") {
        return false;
    }
    let Ok(options) = engine_options(&HostEnv, config) else { return true };
    let Ok(engine) = Engine::open_read_only_in(HostEnv, &config.data_dir, options) else { return true };
    has_server_data(&engine)
}

/// Returns whether this is a standalone master that uses `engine` although nobody asked for it.
fn defaults_to(config: &Config, engine: EngineKind) -> bool {
    let is_default = config.sources.parsed_engine == Some(engine) && !config.has(setting::ENGINE.parameter);
    config.engine == engine && is_default && !config.is_in_cluster() && config.value(setting::REPLICAOF).is_none()
}

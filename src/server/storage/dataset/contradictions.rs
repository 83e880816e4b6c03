//! Finds the starts that would serve outdated data, or none, next to files with later writes.
//!
//! One forgotten flag or an edited settings file can change the engine, the directory or the use of the append-only
//! file. If the record does not say which files are the latest and the choice matters, the operator has to say.

use aidb_command::internal::{Storage, has_server_data};

use super::fingerprint;
use crate::env::Env;
use crate::lsm::Engine;
use crate::repository::restore::has_engine;
use crate::server::config::security::Confirmation;
use crate::server::config::{Config, EngineKind, setting};
use crate::server::error::{ServerError, failure};
use crate::server::host::HostEnv;
use crate::server::storage::opening::engine_options;

/// A file that every cluster node's data directory has.
const NODE_FILE: &str = "cluster/CURRENT";

/// Checks the settings against where the latest writes are according to the server's `own` record, and to the `main`
/// record of its directory.
pub(super) fn check(config: &Config, own: Storage, main: Storage) -> Result<(), ServerError> {
    if config.confirms(Confirmation::Storage) {
        return Ok(());
    }

    let problem = match config.engine {
        _ if config.is_in_cluster() => for_node(config, main),
        _ if config.has_file(NODE_FILE) && matches!(own, Storage::Unknown | Storage::Cluster) => {
            Some("has a cluster node's data, which may be newer: start the node with its cluster settings".to_owned())
        }
        EngineKind::Aidb => for_disk_engine(config, main),
        EngineKind::Memory => match for_memory_engine(config, own, main) {
            None => between_memory_files(config, own)?.map(str::to_owned),
            problem => problem,
        },
    };
    let Some((dir, problem)) = problem.map(|problem| (config.data_dir.clone(), problem)).or_else(|| elsewhere(config))
    else {
        return Ok(());
    };
    Err(failure!(
        "directory \"{}\" {problem}; to start without that data, pass `--confirm storage` once",
        dir.display()
    ))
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

fn has_memory_files(config: &Config) -> bool {
    Config { engine: EngineKind::Memory, ..config.clone() }.has_data()
}

fn for_node(config: &Config, main: Storage) -> Option<String> {
    let was_standalone = !matches!(main, Storage::Unknown | Storage::Cluster);
    let is_loading = !config.value(setting::CLUSTER_LOAD).is_empty();
    let is_hidden = was_standalone && !is_loading && (has_keys(config) || has_memory_files(config));
    is_hidden.then(|| "was last written by a standalone server: start it without the cluster settings".to_owned())
}

fn for_disk_engine(config: &Config, main: Storage) -> Option<String> {
    // The engine itself explains what to do about a database that has lost `CURRENT`.
    let is_broken = || !config.has_file("CURRENT") && has_engine(HostEnv.disk(), &config.data_dir).unwrap_or(false);
    let is_hidden = match main {
        Storage::Engine | Storage::Cluster => false,
        Storage::Unknown => has_memory_files(config) && !has_keys(config) && !is_broken(),
        Storage::Aof | Storage::Rdb | Storage::Both(_) => has_memory_files(config),
    };
    is_hidden.then(|| unloaded_files(config))
}

fn for_memory_engine(config: &Config, own: Storage, main: Storage) -> Option<String> {
    let has_files = config.has_data();
    let persists = config.logs_writes() || !config.save_points().is_empty();
    let is_cache = config.has(setting::ENGINE.parameter) && !persists && !has_files;
    let is_hidden = match main {
        _ if is_cache => false,
        Storage::Engine => has_files || has_keys(config),
        _ => own == Storage::Unknown && has_keys(config),
    };
    is_hidden.then(|| unloaded_engine(config))
}

/// Checks the choice between the memory engine's RDB file and its append-only file.
fn between_memory_files(config: &Config, own: Storage) -> Result<Option<&'static str>, ServerError> {
    let has_aof = config.has_aof();
    if !config.logs_writes() {
        let is_hidden = has_aof && matches!(own, Storage::Aof | Storage::Unknown);
        return Ok(is_hidden
            .then_some("has an append-only file that may be newer than the RDB file: load it with --appendonly yes"));
    }

    let has_dump = has_aof && config.has_file(&config.dbfilename);
    let has_newer_dump = has_dump
        && match own {
            Storage::Rdb => true,
            Storage::Both(saved) => fingerprint(&config.dump_path())? != saved,
            Storage::Unknown => !config.has(setting::APPENDONLY.parameter),
            Storage::Engine | Storage::Cluster | Storage::Aof => false,
        };
    if has_newer_dump {
        return Ok(Some(
            "has an RDB file that may be newer than the append-only file: to load it, move the `appenddirname` directory away",
        ));
    }

    let is_lost = own == Storage::Aof && !has_aof && config.value(setting::REPLICAOF).is_none();
    Ok(is_lost.then_some("has lost the append-only file with its latest writes: put it back, or restore a backup"))
}

/// Looks for data in the default directory of the other format of settings file, if the server would start empty.
fn elsewhere(config: &Config) -> Option<(std::path::PathBuf, String)> {
    let is_default = config.sources.parsed_engine == Some(config.engine) && !config.has(setting::ENGINE.parameter);
    if !is_default || config.is_in_cluster() || config.value(setting::REPLICAOF).is_some() || config.has_data() {
        return None;
    }

    let data_dir = config.candidate_dirs().into_iter().find(|dir| *dir != config.data_dir)?;
    let other = Config { data_dir: data_dir.clone(), ..config.clone() };
    if has_keys(&other) {
        return Some((data_dir, unloaded_engine(&other)));
    }
    has_memory_files(&other).then(|| (data_dir, unloaded_files(&other)))
}

fn unloaded_engine(config: &Config) -> String {
    let dir = config.data_dir.display();
    format!("has disk engine data that this server would not load: use it with --engine aidb --dir {dir}")
}

fn unloaded_files(config: &Config) -> String {
    let dir = config.data_dir.display();
    format!(
        "has RDB or AOF files that this server would not load: use them with --engine memory --dir {dir}, or convert \
         them with `aidb import`"
    )
}

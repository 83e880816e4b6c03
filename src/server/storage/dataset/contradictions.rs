//! Finds the starts that would serve outdated data, or none, next to files with later writes.
//!
//! One forgotten flag or an edited settings file can change the engine, the directory or the use of the append-only
//! file. If the record does not say which files are the latest and the choice matters, the operator has to say.

use std::io::ErrorKind;

use aidb_redis::command::db::has_server_data;
use aidb_redis::command::repair::check_repair_finished;
use aidb_redis::repository::dataset::{DatasetRecord, Storage};

use super::may_downgrade;
use crate::config::security::Confirmation;
use crate::config::{Config, EngineKind, setting};
use crate::error::{ServerError, failure};
use crate::storage::opening::engine_options;
use aidb_engine::lsm::DB;
use aidb_env::Env;
use aidb_redis::repository::INCOMPLETE;

/// A file that every cluster node's data directory has.
const NODE_FILE: &str = "cluster/CURRENT";

/// Checks the settings against where the latest writes are according to the server's `own` record, and to the `main`
/// record of its directory.
pub(super) fn check(config: &Config, own: &DatasetRecord, main: Storage) -> Result<(), ServerError> {
    check_downgrade(config)?;
    if config.confirms(Confirmation::Storage) {
        return Ok(());
    }

    let problem = match config.engine {
        _ if config.is_in_cluster() => for_node(config, main),
        _ if config.has_file(NODE_FILE) && matches!(own.storage, Storage::Unknown | Storage::Cluster) => {
            Some("has a cluster node's data, which may be newer: start the node with its cluster settings".to_owned())
        }
        EngineKind::Aidb => for_disk_engine(config, main).or_else(|| lost_files(config, own)),
        EngineKind::Memory => for_memory_engine(config, own.storage, main)
            .or_else(|| lost_files(config, own))
            .or_else(|| between_memory_files(config, own.storage).map(str::to_owned)),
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

/// Checks that the release in `compatible-with` would load the same files with the same settings.
fn check_downgrade(config: &Config) -> Result<(), ServerError> {
    let logs_by_default =
        config.engine == EngineKind::Memory && config.logs_writes() && !config.has(setting::APPENDONLY.parameter);
    if logs_by_default && may_downgrade(config) {
        return Err(failure!(
            "compatible-with: that release ignores the append-only file unless appendonly is set, so a downgrade would \
             lose writes: set `appendonly yes`, or `appendonly no` to go without the file"
        ));
    }
    Ok(())
}

/// Returns whether a standalone engine contains keys or functions. An unreadable engine is assumed to.
pub(crate) fn has_keys(config: &Config) -> bool {
    if !config.has_file("CURRENT") {
        return false;
    }
    let Ok(options) = engine_options(&Env::current(), config) else { return true };
    let Ok(engine) = DB::open_read_only_in(Env::current(), &config.data_dir, options) else { return true };
    has_server_data(&engine)
}

/// Returns whether opening the disk engine would create a database. Other files, such as the space reserve, do not
/// prevent that, but tables and an unfinished restore or repair do, with an error of their own.
fn lacks_engine(config: &Config) -> bool {
    let lacks_tables = || match Env::current().disk().list(&config.data_dir) {
        Ok(entries) => !entries.iter().any(|entry| entry.name.to_string_lossy().ends_with(".sst")),
        Err(error) => error.kind() == ErrorKind::NotFound,
    };
    !config.has_file("CURRENT")
        && !config.has_file(INCOMPLETE)
        && lacks_tables()
        && check_repair_finished(&Env::current(), &config.data_dir).is_ok()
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
    let is_broken = || !config.has_file("CURRENT") && !lacks_engine(config);
    let is_hidden = match main {
        Storage::Engine | Storage::Cluster => false,
        Storage::Unknown => has_memory_files(config) && !has_keys(config) && !is_broken(),
        Storage::Aof | Storage::Rdb | Storage::Both | Storage::Neither => has_memory_files(config),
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

/// Checks that the files with the latest writes still exist. A replica gets its data back from its master.
fn lost_files(config: &Config, own: &DatasetRecord) -> Option<String> {
    if config.value(setting::REPLICAOF).is_some() {
        return None;
    }

    let lacks_dump = || own.dump.is_some_and(|known| known != 0) && !config.has_file(&config.dbfilename);
    let lost = match (config.engine, own.storage) {
        (EngineKind::Aidb, Storage::Engine) if lacks_engine(config) => "database",
        (EngineKind::Memory, Storage::Aof) if !config.has_aof() => "append-only file",
        (EngineKind::Memory, Storage::Rdb) if lacks_dump() => "RDB file",
        (EngineKind::Memory, Storage::Both) if lacks_dump() && !(config.logs_writes() && config.has_aof()) => {
            "RDB file"
        }
        _ => return None,
    };
    Some(format!("has lost the {lost} with its latest writes: put it back, or restore a backup"))
}

/// Checks the choice between the memory engine's RDB file and its append-only file.
fn between_memory_files(config: &Config, own: Storage) -> Option<&'static str> {
    const NEWER_AOF: &str =
        "has an append-only file that may be newer than the RDB file: load it with --appendonly yes";
    const NEWER_DUMP: &str = "has an RDB file that may be newer than the append-only file: to load it, move the `appenddirname` directory away";
    const UNSAVED: &str = "lacks any writes since its append-only file was turned off, because no RDB file was saved \
        afterwards: recover them from a replica or a backup";

    let has_dump = || config.has_file(&config.dbfilename);
    match (own, config.logs_writes()) {
        (Storage::Neither, false) if config.has_aof() => Some(NEWER_AOF),
        (Storage::Neither, _) => Some(UNSAVED),
        _ if !config.has_aof() => None,
        (Storage::Aof | Storage::Unknown, false) => Some(NEWER_AOF),
        (Storage::Rdb, true) => Some(if has_dump() { NEWER_DUMP } else { UNSAVED }),
        (Storage::Unknown, true) if has_dump() && !config.has(setting::APPENDONLY.parameter) => Some(NEWER_DUMP),
        _ => None,
    }
}

/// Looks for data in the default directory of the other format of settings file, if the server would start empty.
fn elsewhere(config: &Config) -> Option<(std::path::PathBuf, String)> {
    let is_default = config.sources.parsed_engine == Some(config.engine) && !config.has(setting::ENGINE.parameter);
    if !is_default || config.is_in_cluster() || config.value(setting::REPLICAOF).is_some() || config.has_data() {
        return None;
    }

    let defaults = [Config::default().data_dir, Config::like_redis().data_dir];
    if config.has(setting::DIR.parameter) || !defaults.contains(&config.data_dir) {
        return None;
    }

    let data_dir = defaults.into_iter().find(|dir| *dir != config.data_dir)?;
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

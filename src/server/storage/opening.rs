//! Opens the storage engine with its options, and explains any failure.
//!
//! A replica with corrupt files quarantines them and starts with an empty engine. A later startup restores them if they
//! have become readable and no full resync has arrived.

use std::sync::Arc;

use super::budget;
use crate::config::external::keys;
use crate::config::{Config, setting};
use crate::error::{ServerError, failure};
use crate::os::system_memory;
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_engine::lsm::corruption::REMEDY_DISCARD;
use aidb_engine::lsm::second_look::open_patiently;
use aidb_engine::lsm::set_aside::SetAside;
use aidb_engine::lsm::{DB, Options, WAY_OUT};
use aidb_env::{Env, hooks};
use aidb_redis::command;
use aidb_redis::command::format::Zone;
use aidb_redis::command::repair::check_repair_finished;
use aidb_redis::command::slot::slots_of;
use aidb_redis::command::{Databases, EngineStore};

/// Returns the options to open the engine with.
pub(crate) fn engine_options(env: &Env, config: &Config) -> Result<Options, ServerError> {
    let allowed = system_memory::allowed_bytes(env);
    budget::check_allowed(allowed)?;
    let encryption = keys(env, &config.key_file)?;
    // Large string chunks go to blob files. Records are below this threshold, since scans read all of them.
    let separated_value_bytes_min = Some(command::string::format::WHOLE_BYTES_MAX + 64);
    let compatible_with = config.value(setting::COMPATIBLE_WITH);
    let memory_bytes = budget::budget_bytes(config, allowed);
    Ok(Options {
        memory_bytes,
        memtable_bytes: config.memtable_bytes,
        block_cache_bytes: cache_bytes(config, memory_bytes),
        compression: config.value(setting::COMPRESSION).into(),
        encryption,
        separated_value_bytes_min,
        compatible_with,
        ..Options::default()
    })
}

/// Returns the cache size to request. Unless `block-cache-bytes` is set, the caches may use all that is left of a
/// `budget` that the operator has chosen. They do not grow with the machine's memory, which other programs may need.
pub(super) fn cache_bytes(config: &Config, budget: Option<usize>) -> usize {
    let is_chosen = || config.max_memory().bytes > 0 || system_memory::container_bytes(&Env::current()).is_some();
    match budget {
        Some(bytes) if !config.has_cache_size() && is_chosen() => bytes,
        _ => config.block_cache_bytes,
    }
}

/// Returns the maximum WAL segment size for a disk with `free_bytes`. A segment is preallocated and keeps its space
/// until it ends, so it must fit into the slack of the engine's reserve.
fn segment_bytes_max(free_bytes: u64) -> u64 {
    const MIB: u64 = 1 << 20;
    (free_bytes / 16 / MIB).max(1) * MIB
}

/// Opens the engine of a server outside a cluster, or creates it.
pub(super) fn open_engine(env: Env, config: &Config) -> Result<DB, ServerError> {
    let dir = &config.data_dir;
    let mut options = engine_options(&env, config)?;
    let created = env.disk().create_dir_all(dir);
    created.map_err(|error| failure!("cannot create the directory {}: {error}", dir.display()))?;
    if let Ok(free_bytes) = env.disk().free_space(dir) {
        options.wal_segment_bytes = options.wal_segment_bytes.min(segment_bytes_max(free_bytes));
    }
    if let Some(limit) = config.disk_limit() {
        options.wal_segment_bytes = options.wal_segment_bytes.min(limit.wal_segment_bytes());
    }

    check_repair_finished(&env, dir).map_err(|error| open_error(config, &error))?;
    let aside = SetAside::of(Env::current(), dir, &options);
    let open = || {
        aidb_engine::DB::builder(dir).options(options.clone()).disk_limit(config.disk_limit()).open_in(Env::current())
    };
    let opened = aside.finish_return().and_then(|()| match config.value(setting::REPLICAOF) {
        Some(_) => open_replica(&aside, config.databases, open),
        None => open_patiently(&env, || false, open),
    });
    let opened = opened.and_then(|engine| match readable_quarantined_engine(&engine, &aside, &options) {
        Some(number) => {
            restore_quarantined(engine, &aside, number).and_then(|()| open_replica(&aside, config.databases, open))
        }
        None => Ok(engine),
    });
    opened.and_then(|engine| engine.watch_damage().map(|()| engine)).map_err(|error| open_error(config, &error))
}

/// Returns the number of a quarantined engine that now opens, unless a full resync has populated the `present` one.
fn readable_quarantined_engine(present: &DB, aside: &SetAside, options: &Options) -> Option<u64> {
    let engines = aside.engines().ok()?;
    let records = || [Zone::Record as u8]..[Zone::Record as u8 + 1];
    if engines.is_empty() || present.range(records()).next().is_some() {
        return None;
    }
    engines.into_iter().find(|number| {
        let (dir, options) = aside.locate(*number, options);
        let Ok(quarantined) = DB::open_read_only_in(Env::current(), dir, options) else { return false };
        quarantined.range(..[Zone::Record as u8]).all(|entry| entry.is_ok())
            && quarantined.range(records()).next().is_some()
    })
}

fn restore_quarantined(present: DB, aside: &SetAside, number: u64) -> Result<()> {
    present.close()?;
    drop(present);
    tracing::warn!(path = %aside.path().display(), "the quarantined files are readable again: restoring them");
    aside.bring_back(number)
}

/// Opens a replica's engine, substituting an empty one if corruption would prevent startup.
fn open_replica(aside: &SetAside, databases: usize, open: impl Fn() -> Result<DB>) -> Result<DB> {
    let checked = || {
        let engine = open()?;
        for entry in engine.range(..[Zone::Record as u8]) {
            entry?;
        }
        let store = Arc::new(EngineStore::new(engine.clone()));
        Databases::open_part(store, databases, Arc::default(), slots_of(0, 1))?.stream_history()?;
        Ok(engine)
    };

    match open_patiently(&Env::current(), || false, checked) {
        Err(error) if error.damaged_file().is_some() => {
            tracing::error!(
                %error,
                quarantine = %aside.path().display(),
                "quarantining this replica's files to repair it with a full resync"
            );
            aside.move_engine()?;
            hooks::reached("server.engine_set_aside");
            open()
        }
        opened => opened,
    }
}

/// Explains why the data cannot be opened, and how to solve that.
pub(super) fn open_error(config: &Config, error: &Error) -> ServerError {
    let dir = config.data_dir.display();
    match error.kind() {
        ErrorKind::Locked => failure!("{dir} is in use by another process: stop it, or choose another --dir"),
        ErrorKind::Key => {
            failure!("cannot open the data in {dir}: {error}; set key-file to the encryption key file")
        }
        _ if error.lacks_way_out() => {
            failure!("cannot open the data in {dir}: {error}; {WAY_OUT}")
        }
        // A discard needs a running server.
        _ => failure!("cannot open the data in {dir}: {}", error.to_string().replace(REMEDY_DISCARD, WAY_OUT)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_engine_opens_with_maxdisk_in_force() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config { data_dir: dir.path().to_owned(), ..Config::default() };
        config.set("maxdisk", "32mb").unwrap();
        let engine = open_engine(Env::current(), &config).unwrap();
        assert_eq!(engine.disk_limit(), aidb_engine::lsm::DiskLimit::new(32 << 20));
    }

    #[test]
    fn the_cache_grows_with_maxmemory_unless_its_size_is_set() {
        let mut config = Config::default();
        config.set("maxmemory", "3gb").unwrap();
        assert_eq!(cache_bytes(&config, Some(3 << 30)), 3 << 30);
        assert_eq!(cache_bytes(&Config { block_cache_bytes: 0, ..config.clone() }, Some(3 << 30)), 0);

        config.set("block-cache-bytes", "256mb").unwrap();
        assert_eq!(cache_bytes(&config, Some(3 << 30)), 256 << 20);
    }
}

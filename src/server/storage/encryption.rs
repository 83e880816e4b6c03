//! Makes `key-file` cover the whole data directory: refuses plaintext files, and encrypts older tables.
//!
//! **Invariant:** a server with a key writes no value in plaintext, either to its directory or to a backup. **Checked
//! by** `a_server_with_a_key_leaves_no_plaintext`.

use std::sync::Arc;

use aidb_env::Env;
use aidb_redis::repository::key_rotation::uncovered_files;

use super::backend::Backend;
use crate::config::external::keys;
use crate::config::{Config, setting};
use crate::error::{ServerError, failure};
use aidb_consensus::runtime::tasks::Latch;
use aidb_engine::lsm::DB;

/// Returns whether new files are encrypted. The key 0 stands for no encryption.
fn encrypts(config: &Config) -> Result<bool, ServerError> {
    Ok(keys(&Env::current(), &config.key_file)?.is_some_and(|keys| keys.current() != 0))
}

/// Fails if the data is to be encrypted, but the directory has an RDB file or an append-only file.
pub(crate) fn check_files(config: &Config) -> Result<(), ServerError> {
    if !encrypts(config)? {
        return Ok(());
    }
    let name = match config.has_file(&config.dbfilename) {
        true => config.dbfilename.clone(),
        false if config.has_aof() => config.value(setting::APPENDDIRNAME),
        false => return Ok(()),
    };
    Err(failure!(
        "key-file: {} has data in plaintext: delete it, or move it away",
        config.data_dir.join(name).display()
    ))
}

pub(crate) fn has_plaintext_tables(engine: &DB) -> bool {
    engine.statistics().keys.iter().any(|usage| usage.key == 0 && usage.tables > 0)
}

/// Starts `COMPACT` if the data is to be encrypted, but has files from before the key.
pub(crate) fn encrypt_old_tables(backend: &Arc<Backend>, config: Arc<Config>, stopping: Arc<Latch>) {
    let has_plaintext = |engine: &DB| engine.statistics().keys.iter().any(|usage| usage.key == 0);
    if encrypts(&config).unwrap_or(false) && backend.engine().is_some_and(has_plaintext) {
        tracing::info!("encrypting the data from before key-file was set");
        compact(backend, config, stopping);
    }
}

/// Starts `COMPACT`, which also moves the data to the current key. Returns false if it cannot start.
pub(crate) fn compact(backend: &Arc<Backend>, config: Arc<Config>, stopping: Arc<Latch>) -> bool {
    let owner = backend.clone();
    let finish = move || finish_key_rotation(&owner, &config);
    backend.engine().is_some_and(|engine| backend.compaction.start(engine, move || stopping.is_set(), finish))
}

/// Drops the part of the backlog that has an old encryption key, and warns of files that the current key does not cover.
fn finish_key_rotation(backend: &Backend, config: &Config) {
    let finish = || -> Result<_, ServerError> {
        let Some(keys) = keys(&Env::current(), &config.key_file)? else { return Ok(Vec::new()) };
        backend.databases().drop_old_backlog_keys();
        Ok(uncovered_files(&Env::current(), &config.data_dir, &keys)?)
    };
    match finish() {
        Ok(files) => {
            for file in files {
                tracing::warn!("COMPACT does not encrypt everything with the current key: {file}");
            }
        }
        Err(why) => tracing::warn!(error = %why, "cannot tell whether all files use the current encryption key"),
    }
}

//! Finds out what the other records in a data directory mean for a server that starts there.
//!
//! A record with other file names belongs to another server, unless it has this server's port. In that case a name was
//! changed or forgotten. The port may have been forgotten too, so a new server must have a file name of its own.

use std::path::{Path, PathBuf};

use aidb_redis::repository::dataset::{DATASET_FILE, DatasetRecord, MemoryServer, Storage};

use crate::config::security::Confirmation;
use crate::config::{Config, EngineKind, setting};
use crate::error::{ServerError, failure};
use aidb_env::Env;

fn port(config: &Config) -> u16 {
    if config.is_tls_only() { config.value(setting::TLS_PORT) } else { config.port }
}

/// Describes the server with these settings, if it uses the memory engine.
pub(super) fn describe(config: &Config) -> Option<MemoryServer> {
    let aof = format!("{}/{}", config.value(setting::APPENDDIRNAME), config.value(setting::APPENDFILENAME));
    let [rdb, aof] = [&config.dbfilename, &aof].map(|name| name.escape_debug().to_string());
    (config.engine == EngineKind::Memory).then(|| MemoryServer { port: port(config), rdb, aof })
}

/// Returns whether these settings have a file name that is neither the default nor that of the `other` server.
fn has_own_name(config: &Config, other: &MemoryServer) -> bool {
    let (dir, file) = other.aof.split_once('/').unwrap_or_default();
    let names = [(setting::DBFILENAME, &*other.rdb), (setting::APPENDDIRNAME, dir), (setting::APPENDFILENAME, file)];
    config.engine == EngineKind::Memory
        && names.into_iter().any(|(name, other)| {
            let own = config.get(name.parameter);
            own != name.parameter.default && own.escape_debug().to_string() != other
        })
}

/// Returns the records of memory-engine servers, except for the one at `own`.
fn read_others(config: &Config, own: &Path) -> Result<Vec<(PathBuf, MemoryServer, DatasetRecord)>, ServerError> {
    let is_record = |name: &str| {
        let suffix = name.strip_prefix(DATASET_FILE).map(|suffix| suffix.trim_start_matches('-'));
        suffix.is_some_and(|suffix| suffix.bytes().all(|byte| byte.is_ascii_hexdigit()))
    };

    let mut records = Vec::new();
    // A directory that cannot be listed fails later, with a better message.
    for entry in Env::current().disk().list(&config.data_dir).unwrap_or_default() {
        let path = config.data_dir.join(&entry.name);
        if path != own && entry.name.to_str().is_some_and(is_record) {
            let record = DatasetRecord::read(&Env::current(), &path)?;
            records.extend(record.and_then(|record| Some((path, record.server.clone()?, record))));
        }
    }
    Ok(records)
}

/// Adds what the other records know about this server's data to its `record`, which `is_new` if there is no file at
/// `own`. Returns the paths of the records that it replaces.
///
/// # Errors
/// Fails if this server's latest writes are in a file that it would not load.
pub(super) fn inherit(
    config: &Config,
    own: &Path,
    record: &mut DatasetRecord,
    is_new: bool,
) -> Result<Vec<PathBuf>, ServerError> {
    let server = describe(config);
    let is_confirmed = config.confirms(Confirmation::Storage);
    let others = read_others(config, own)?;
    let has_same_port = |before: &MemoryServer| before.port != 0 && before.port == port(config);
    let is_stranger = is_new && !others.iter().any(|(_, before, _)| has_same_port(before));

    let mut replaced = Vec::new();
    for (path, before, other) in others {
        let is_in_aof = match other.storage {
            Storage::Both => config.logs_writes(),
            storage => matches!(storage, Storage::Aof | Storage::Neither),
        };
        let latest = |server: &MemoryServer| if is_in_aof { server.aof.clone() } else { server.rdb.clone() };
        let refusal = || {
            failure!(
                "the server on port {} last wrote to {}, which these settings would not load: use --engine memory with \
                 the previous dbfilename, appenddirname and appendfilename, or start once with `--confirm storage`",
                before.port,
                config.data_dir.join(latest(&before)).display()
            )
        };

        if !has_same_port(&before) {
            // The files that this server finds may be the other one's.
            record.is_protected |= other.is_protected && is_new && config.has_data();

            let starts_empty = is_stranger && !config.has_data() && config.value(setting::REPLICAOF).is_none();
            let has_written = is_in_aof || other.dump != Some(0);
            if starts_empty && has_written && !has_own_name(config, &before) && !is_confirmed {
                return Err(refusal());
            }
            continue;
        }

        if server.as_ref().map(latest) == Some(latest(&before)) {
            *record = other;
            if server.as_ref().is_some_and(|server| server.rdb != before.rdb) {
                record.dump = None;
            }
        } else if is_confirmed {
            record.is_protected |= other.is_protected;
        } else {
            return Err(refusal());
        }
        replaced.push(path);
    }
    Ok(replaced)
}

//! `cluster-load`: founds a cluster with the data of a single server, or with a backup.
//!
//! ```text
//! DIR/cluster.new   is filled from an engine, a backup, an RDB file or an append-only file, as one part for each group of slots
//!   `-> DIR/cluster   by one rename, once all of it is durable: from then on there is a cluster
//! ```
//!
//! The source is only read. A load that ends early leaves no cluster, and the next start begins it anew. The other nodes of the list start
//! with empty directories, and get the data as snapshots: see [`Bootstrap`].
//!
//! **Limits:** the data of an append-only file has to fit into memory, since its commands are executed there first.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::base::{Error, ErrorKind, Result};
use crate::cluster::Bootstrap;
use crate::cluster::metadata::format::FIRST_USERS;
use crate::command::db::format::function_keys;
use crate::command::db::{Common, DatabaseSnapshot};
use crate::command::dump::{self, Loaded, Source};
use crate::command::slot::slots_of;
use crate::command::store::{StoppedEngine, Store};
use crate::command::{Context, Databases, MemoryStore, Replayer};
use crate::env::{Disk, Env, OpenMode};
use crate::lsm::{Engine, WriteBatch};
use crate::membership::NodeSettings;
use crate::membership::node_dir::NodeFile;
use crate::membership::node_list::NodeList;
use crate::persistence::append_only::{Files, LogPaths};
use crate::raft::NodeConfig;
use crate::repository::{OpenBackup, Repository, is_repository};
use crate::server::cluster::node::{Cluster, groups_in, note_groups};
use crate::server::cluster::{NodeDir, data_dir_check};
use crate::server::config::{Config, setting};
use crate::server::error::{ServerError, failure};
use crate::server::host::HostEnv;
use crate::server::storage::backend::{engine_options, keys};

/// The directory that is being filled, in that of the server.
const NEW_DIR: &str = "cluster.new";
/// The directory for the files of a backup, within it.
const SCRATCH_DIR: &str = "backup";
/// The interval of the messages about a long load.
const TELL: Duration = Duration::from_secs(5);
/// Databases that an append-only file may use.
const DATABASES: usize = 16;

/// The data that `cluster-load` names.
enum Found {
    File(PathBuf),
    Backup(Box<OpenBackup<HostEnv>>),
    Databases {
        snapshot: DatabaseSnapshot,
        /// Keeps a server from starting on the directory that is read.
        _lock: Option<<<HostEnv as Env>::Disk as Disk>::DirLock>,
    },
}

fn exists(path: &Path) -> bool {
    HostEnv.disk().open(path, OpenMode::Read).is_ok()
}

impl Cluster {
    /// Loads the data that `cluster-load` names, unless there is a cluster already. A program calls it before it handles signals, so that a
    /// signal ends a long load.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub(crate) fn load_at_start(config: &Config) -> Result<(), ServerError> {
        if config.value(setting::CLUSTER_LOAD).is_empty() || NodeDir::within(&config.data_dir).has_cluster() {
            return Ok(());
        }
        data_dir_check::check(config)?;
        // The name of this machine may come later.
        let Ok(Some(members)) = config.find_own() else { return Ok(()) };
        config.check_reach(&members)?;
        load(config, &members)
    }
}

/// Loads the data that `cluster-load` names, unless there is a cluster already.
///
/// # Errors
/// The data cannot be loaded. Nothing has changed, and the text says what to do.
pub(crate) fn load(config: &Config, members: &NodeList) -> Result<(), ServerError> {
    let (source, dir) = (config.value(setting::CLUSTER_LOAD), NodeDir::within(&config.data_dir));
    if source.is_empty() || dir.has(NodeFile::Engine) {
        return Ok(());
    }
    let groups = groups_in(&dir, config)?;
    let loaded = found(config, members, groups, Path::new(&source))
        .map_err(|why| failure!("cluster-load: {why}; nothing was changed there, and there is no cluster yet"))?;
    let expired = if loaded.expired > 0 { format!(", {} had expired", loaded.expired) } else { String::new() };
    tracing::info!("this cluster begins with {} keys from {source}{expired}", loaded.keys);
    Ok(())
}

/// Creates the data of this node.
fn found(config: &Config, members: &NodeList, groups: usize, source: &Path) -> Result<Loaded, ServerError> {
    let source = open(config, source)?;
    let (new, dir) = (config.data_dir.join(NEW_DIR), NodeDir::within(&config.data_dir).0);

    NodeDir::new(&new).clear(&[])?;
    note_groups(&NodeDir::new(&new), groups)?;
    let founding = Bootstrap::begin(HostEnv, &new, engine_options(&HostEnv, config)?, groups + 1)?;
    let loaded = fill(config, &founding, groups, &source)?;
    let log_bytes = config.value(setting::CLUSTER_LOG_BYTES);
    let member = NodeConfig { number: members.own, nodes: members.len() as u64, lanes: 1, log_bytes };
    founding.finish(member)?;
    let renamed = HostEnv.disk().rename(&new, &dir).and_then(|()| HostEnv.disk().sync_dir(&config.data_dir));
    renamed.map_err(|error| failure!("cannot rename {} to {}: {error}", new.display(), dir.display()))?;
    Ok(loaded)
}

/// Loads the data into the databases of all groups.
fn fill(config: &Config, founding: &Bootstrap<HostEnv>, groups: usize, source: &Found) -> Result<Loaded> {
    let (common, count) = (Arc::<Common>::default(), if groups > 1 { 1 } else { config.databases });
    let open = |group| Databases::open_part(founding.store(group), count, common.clone(), slots_of(group, groups));
    let databases: Vec<Databases<HostEnv>> = (0..groups).map(open).collect::<Result<_>>()?;
    let limits = databases[0].limits();
    setting::LIMITS.iter().for_each(|(setting, limit)| limits.set(*limit, config.value(*setting)));
    let (mut reported_at, context) =
        (HostEnv.now(), Context { now_ms: HostEnv.wall().millis(), seed: HostEnv.rand_u64() });
    let mut progress = |done: u64, all: u64| {
        if HostEnv.now().since(reported_at) >= TELL {
            reported_at = HostEnv.now();
            tracing::info!("cluster-load: {}% is loaded", done * 100 / all.max(1));
        }
    };
    let mut load = |source| dump::load_parts(&HostEnv, &databases, source, context, &mut progress);
    let loaded = match source {
        Found::File(path) => load(Source::File(path))?,
        Found::Databases { snapshot, .. } => load(Source::Databases(snapshot))?,
        Found::Backup(backup) => {
            let mut users = WriteBatch::new();
            users.put(FIRST_USERS, &backup.users);
            founding.store(groups).write(&mut users)?;
            backup.load(&databases, context, &config.data_dir.join(NEW_DIR).join(SCRATCH_DIR), &mut progress)?
        }
    };
    if groups > 1 {
        move_libraries(&*founding.store(0), &*founding.store(groups))?;
    }
    Ok(loaded)
}

/// Moves the libraries of functions from the first group, where a load puts them, to the meta group, which all nodes have.
fn move_libraries(from: &dyn Store, to: &dyn Store) -> Result<()> {
    let ((low, high), mut puts, mut deletes) = (function_keys(), WriteBatch::new(), WriteBatch::new());
    let mut walk = from.walk(&low, &high, false)?;
    while let Some(key) = walk.key().map(<[u8]>::to_vec) {
        puts.put(&key, walk.value()?);
        deletes.delete(key);
        walk.next()?;
    }
    to.write(&mut puts).and_then(|_| from.write(&mut deletes)).map(drop)
}

/// Finds the data at `path`, and opens it for reading.
fn open(config: &Config, path: &Path) -> Result<Found, ServerError> {
    let name = path.display();
    let number = Some(config.value(setting::CLUSTER_LOAD_BACKUP)).filter(|number| *number > 0);
    if is_repository(&HostEnv, &name.to_string()) && !exists(&path.join("CURRENT")) {
        let backup = Repository::open(HostEnv, &name.to_string(), keys(&HostEnv, &config.key_file)?)?.backup(number)?;
        tracing::info!("cluster-load: reading {}", backup.manifest);
        return Ok(Found::Backup(Box::new(backup)));
    }
    if number.is_some() {
        return Err(failure!("{name} has no backups: leave out cluster-load-backup"));
    }
    let Ok(entries) = HostEnv.disk().list(path) else {
        return match exists(path) {
            true => Ok(Found::File(path.to_path_buf())),
            false => Err(failure!("{name}: there is no such file or directory")),
        };
    };
    if exists(&path.join("CURRENT")) {
        return open_engine(config, path);
    }
    if NodeDir::within(path).has(NodeFile::Engine) {
        return Err(failure!(
            "{name} has the data of a node of a cluster: `aidb export dump.rdb --data-dir {name}` copies it to a file, which can be loaded"
        ));
    }
    let is_log = |dir: &Path| HostEnv.disk().list(dir).is_ok_and(|files| manifest(&files).is_some());
    let (log, dump) = (path.join(config.value(setting::APPENDDIRNAME)), path.join(&config.dbfilename));
    match (manifest(&entries).is_some(), is_log(&log), exists(&dump)) {
        (true, ..) => open_log(path),
        (_, true, false) => open_log(&log),
        (_, false, true) => Ok(Found::File(dump)),
        (_, true, true) => {
            Err(failure!("{} and {} are both there: name the one that counts", log.display(), dump.display()))
        }
        _ => Err(failure!(
            "{name} has no data: expected is the directory of a stopped server, an RDB file, or an append-only directory"
        )),
    }
}

/// Returns the name of an append-only file, if its manifest is among `entries`.
fn manifest(entries: &[crate::env::DirEntry]) -> Option<&str> {
    entries.iter().filter_map(|entry| entry.name.to_str()?.strip_suffix(".manifest")).max()
}

/// Opens the data of a stopped server on disk, without a change to it.
fn open_engine(config: &Config, dir: &Path) -> Result<Found, ServerError> {
    let name = dir.display();
    let lock = match HostEnv.disk().lock_dir(dir) {
        Ok(lock) => Some(lock),
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
            return Err(failure!("{name} is in use by another process: stop that server first"));
        }
        // A backup may be on a disk that is read-only.
        Err(_) => None,
    };
    let opened = Engine::open_read_only_in(HostEnv, dir, engine_options(&HostEnv, config)?);
    let snapshot =
        opened.and_then(|engine| DatabaseSnapshot::of(Arc::new(StoppedEngine(engine)), HostEnv.wall().millis()));
    let snapshot = snapshot.map_err(|error| match error.kind() {
        ErrorKind::Key => format!("{error}; key-file names the file with the keys"),
        _ => format!("cannot read {name}: {error}"),
    })?;
    Ok(Found::Databases { snapshot, _lock: lock })
}

/// Executes the commands of an append-only directory in memory.
fn open_log(dir: &Path) -> Result<Found, ServerError> {
    let dir = HostEnv.disk().absolute(dir);
    let files = HostEnv.disk().list(&dir).map_err(|error| failure!("cannot list {}: {error}", dir.display()))?;
    let paths = LogPaths {
        data_dir: dir.parent().unwrap_or(&dir).to_path_buf(),
        dir_name: dir.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        file_name: manifest(&files).unwrap_or_default().to_owned(),
    };
    let loaded = (|| {
        let databases = Databases::open(Arc::new(MemoryStore::<HostEnv>::new()), DATABASES)?;
        let now_ms = HostEnv.wall().millis();
        let mut replayer = Replayer::new(HostEnv, &databases, now_ms);
        let loaded = Files::find(&HostEnv, &paths)?.load(&HostEnv, &paths, true, &mut replayer)?;
        if let Some((path, at)) = loaded.torn {
            let path = path.display();
            tracing::warn!("{path} ends within a command or a transaction, at offset {at}: that is left out");
        }
        databases.freeze(now_ms)
    })();
    loaded.map(|snapshot| Found::Databases { snapshot, _lock: None }).map_err(|error: Error| error.into())
}

//! `cluster-load`: bootstraps a cluster from a standalone server's data or from a backup.
//!
//! ```text
//! DIR/cluster.new   is filled from an engine, a backup, an RDB file or an append-only file, as one part for each group of slots
//!   `-> DIR/cluster   by one rename, once all of it is durable: from then on there is a cluster
//! ```
//!
//! The source is never modified. An interrupted load leaves no cluster behind and starts over at the next startup. The
//! other listed nodes start with empty directories and receive the data as snapshots; see [`Bootstrap`].
//!
//! With `backup-restore-if-empty`, the first listed node loads the newest backup. Because an unresponsive node might
//! hold newer data, it first waits for every other node to confirm that it has no cluster and is not a recovering
//! survivor.
//!
//! **Limits:** an append-only file is replayed in memory first, so its data must fit there.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aidb_redis::persistence::append_only::Files;
use aidb_redis::persistence::append_only::load::TailPolicy;
use aidb_redis::persistence::append_only::locate::{exists, list, locate_log, logs_in, objection_to_other_logs};
use aidb_redis::persistence::append_only::snapshots::{is_superseded, snapshots_in};
use aidb_redis::repository::dataset::{DATASET_FILE, DatasetRecord, Storage};

use super::settings::{applicant, guard_of};
use crate::auth;
use crate::clustering::node::{Cluster, groups_in, note_groups};
use crate::clustering::{NodeDir, data_dir_check};
use crate::config::external::keys;
use crate::config::security::Confirmation;
use crate::config::{Config, EngineKind, setting};
use crate::error::{ServerError, failure};
use crate::storage::dataset::has_keys;
use crate::storage::opening::engine_options;
use crate::table::CommandTable;
use crate::user::DEFAULT;
use crate::user::set::with_default;
use aidb_consensus::cluster::Bootstrap;
use aidb_consensus::cluster::metadata::format::{FIRST_ORIGIN, FIRST_USERS};
use aidb_consensus::membership::NodeSettings;
use aidb_consensus::membership::node_dir::NodeFile;
use aidb_consensus::membership::node_list::NodeList;
use aidb_consensus::raft::NodeConfig;
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::run_blocking;
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_engine::lsm::{DB, WriteBatch};
use aidb_env::{DirLock, Env, NodeId};
use aidb_redis::command::db::format::function_keys;
use aidb_redis::command::db::{Common, DatabaseSnapshot};
use aidb_redis::command::dump::{Loaded, Source};
use aidb_redis::command::module_settings::ModuleSettings;
use aidb_redis::command::slot::slots_of;
use aidb_redis::command::store::{StoppedEngine, Store};
use aidb_redis::command::{Context, Databases, MemoryStore, Replayer, dump};
use aidb_redis::persistence::append_only::LogPaths;
use aidb_redis::repository::{Choice, OpenBackup, Repository, is_repository};

/// The staging directory, relative to the data directory.
const NEW_DIR: &str = "cluster.new";
/// The scratch directory for backup files, relative to the staging directory.
const SCRATCH_DIR: &str = "backup";
/// How often to poll the other nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum number of databases available when replaying an append-only file.
const DATABASES_MIN: usize = 16;

/// The data source selected by `cluster-load`.
enum LoadSource {
    File(PathBuf),
    /// A backup, and the backup origin (writer ID) that the new cluster will use.
    Backup(Box<OpenBackup>, u64),
    Databases {
        snapshot: DatabaseSnapshot,
        /// Prevents a server from starting in the source directory during the load.
        _lock: Option<DirLock>,
    },
}

/// Progress callback, called with the completed and total work.
type Progress<'p> = &'p mut dyn FnMut(u64, u64);

impl Cluster {
    /// Loads the configured initial data, unless the cluster already exists. Blocks the calling thread.
    ///
    /// # Errors
    /// Fails for the same reasons as [`open`](Self::open).
    pub(crate) fn load_at_start(
        commands: &'static CommandTable,
        config: &Config,
        progress: Progress<'_>,
    ) -> Result<(), ServerError> {
        let dir = NodeDir::within(&config.data_dir);
        if dir.has_cluster() || dir.has(NodeFile::Replaced) {
            return Ok(());
        }

        data_dir_check::check(config)?;
        // An unlisted server joins an existing cluster, so it loads nothing.
        let Ok(Some(members)) = config.find_own() else { return Ok(()) };
        config.check_reach(&members)?;
        if !config.value(setting::CLUSTER_LOAD).is_empty() {
            return load(commands, config, &members, progress);
        }
        if members.own != NodeId(1) {
            return Ok(());
        }
        restore(commands, config, &members, progress).map_err(|why| why.about(setting::BACKUP_RESTORE_IF_EMPTY))
    }
}

/// Loads the `cluster-load` source, unless the cluster already exists.
///
/// # Errors
/// Fails if the data cannot be loaded, in which case no cluster is created. The message suggests a fix.
pub(crate) fn load(
    commands: &'static CommandTable,
    config: &Config,
    members: &NodeList,
    progress: Progress<'_>,
) -> Result<(), ServerError> {
    let name = config.value(setting::CLUSTER_LOAD);
    if name.is_empty() || NodeDir::within(&config.data_dir).has(NodeFile::Engine) {
        return Ok(());
    }
    let check_and_bootstrap = |source| {
        // A backup has its users.
        if !matches!(source, LoadSource::Backup(..)) {
            check_password(commands, config, Path::new(&name))?;
        }
        bootstrap_from(config, members, &name, source, progress)
    };
    open(config, Path::new(&name))
        .and_then(check_and_bootstrap)
        .map_err(|why| failure!("cluster-load: {why}; the source is unchanged, and no cluster was created"))
}

/// Restores the newest backup from `backup-target` if every listed node is empty.
fn restore(
    commands: &'static CommandTable,
    config: &Config,
    members: &NodeList,
    progress: Progress<'_>,
) -> Result<(), ServerError> {
    let target = config.value(setting::BACKUP_TARGET);
    let guard = guard_of(config)?;
    let applicant = applicant(commands, config, &guard)?;
    let ask = |node| run_blocking(|| Runtime::current().block_on(applicant.has_data_at(members.node(node))));
    let repository = Repository::connect(Env::current(), &target, keys(&Env::current(), &config.key_file)?, || false)?;
    let mut has_warned = false;

    loop {
        let answers: Vec<_> = members.others().map(|node| (node, ask(node))).collect();
        if answers.iter().any(|(_, has_data)| *has_data == Some(true)) {
            return Ok(());
        }
        let Some((unresponsive, _)) = answers.iter().find(|(_, has_data)| has_data.is_none()) else { break };
        if !std::mem::replace(&mut has_warned, true) {
            if config.choose_backup(&repository).is_ok_and(|choice| choice == Choice::Nothing) {
                tracing::warn!(backup_target = %target, "the target has no backup to restore");
                return Ok(());
            }
            tracing::warn!(
                node = %members.node(*unresponsive),
                "the restore waits for all other nodes, which may have newer data: start the missing node"
            );
        }
        run_blocking(|| Env::current().sleep(POLL_INTERVAL));
    }

    let advice = format!("Start this node with --cluster-load {target} --cluster-load-backup N");
    let Some(number) = config.choose_backup(&repository)?.number(&advice)? else {
        tracing::warn!(backup_target = %target, "the target has no backup to restore");
        return Ok(());
    };
    let backup = repository.backup(Some(number))?;
    tracing::info!(backup = %backup.manifest, "all nodes are empty: restoring a backup");
    let origin = backup.manifest.related_origin(Env::current().rand_u64());
    bootstrap_from(config, members, &target, LoadSource::Backup(Box::new(backup), origin), progress)
}

/// Bootstraps this node's data from `source`. `name` identifies the source in the log.
fn bootstrap_from(
    config: &Config,
    members: &NodeList,
    name: &str,
    source: LoadSource,
    progress: Progress<'_>,
) -> Result<(), ServerError> {
    let groups = groups_in(&NodeDir::within(&config.data_dir), config)?;
    let new = config.data_dir.join(NEW_DIR);
    let dir = NodeDir::within(&config.data_dir).0;

    NodeDir::new(&new).clear(&[])?;
    note_groups(&NodeDir::new(&new), groups)?;
    let bootstrap = Bootstrap::begin(Env::current(), &new, engine_options(&Env::current(), config)?, groups + 1)?;
    let loaded = load_groups(config, &bootstrap, groups, &source, progress)?;
    let log_bytes = config.value(setting::CLUSTER_LOG_BYTES);
    let member = NodeConfig { number: members.own, nodes: members.len() as u64, lanes: 1, log_bytes };
    bootstrap.finish(member)?;
    let renamed =
        Env::current().disk().rename(&new, &dir).and_then(|()| Env::current().disk().sync_dir(&config.data_dir));
    renamed.map_err(|error| failure!("cannot rename {} to {}: {error}", new.display(), dir.display()))?;
    tracing::info!(keys = %loaded.keys, expired = %loaded.expired, source = %name, "loaded the initial cluster data");
    Ok(())
}

/// Distributes the data in `source` across the slot groups.
fn load_groups(
    config: &Config,
    bootstrap: &Bootstrap,
    groups: usize,
    source: &LoadSource,
    progress: Progress<'_>,
) -> Result<Loaded> {
    let common = Arc::<Common>::default();
    let count = if groups > 1 { 1 } else { config.databases };
    let open = |group| Databases::open_part(bootstrap.store(group), count, common.clone(), slots_of(group, groups));
    let databases: Vec<Databases> = (0..groups).map(open).collect::<Result<_>>()?;
    let limits = databases[0].limits();
    for (setting, limit) in setting::LIMITS {
        limits.set(*limit, config.value(*setting));
    }

    configure_modules(config, databases[0].module_settings());
    let context = Context { now_ms: Env::current().wall().millis(), seed: Env::current().rand_u64() };
    let mut load = |source| dump::load_parts(&Env::current(), &databases, source, context, progress);
    let loaded = match source {
        LoadSource::File(path) => load(Source::File(path))?,
        LoadSource::Databases { snapshot, .. } => load(Source::Databases(snapshot))?,
        LoadSource::Backup(backup, origin) => {
            let mut first = WriteBatch::new();
            first.put(FIRST_USERS, &backup.users);
            first.put(FIRST_ORIGIN, format!("{origin:016x}"));
            bootstrap.store(groups).write(&mut first)?;
            backup.load(&databases, context, &config.data_dir.join(NEW_DIR).join(SCRATCH_DIR), progress)?
        }
    };

    if groups > 1 {
        move_libraries(&*bootstrap.store(0), &*bootstrap.store(groups))?;
    }
    Ok(loaded)
}

/// Moves function libraries from group 0, where loading puts them, to the meta group, which every node replicates.
fn move_libraries(from: &dyn Store, to: &dyn Store) -> Result<()> {
    let (low, high) = function_keys();
    let mut puts = WriteBatch::new();
    let mut deletes = WriteBatch::new();
    let mut walk = from.walk(&low, &high, false)?;
    while let Some(key) = walk.key().map(<[u8]>::to_vec) {
        puts.put(&key, walk.value()?);
        deletes.delete(key);
        walk.next()?;
    }
    to.write(&mut puts).and_then(|_| from.write(&mut deletes)).map(drop)
}

/// Detects what kind of source `path` is, and opens it for reading.
fn open(config: &Config, path: &Path) -> Result<LoadSource, ServerError> {
    let env = Env::current();
    let disk = env.disk();
    let name = path.display();
    let has_engine = exists(disk, &path.join("CURRENT"))?;
    let number = Some(config.value(setting::CLUSTER_LOAD_BACKUP)).filter(|number| *number > 0);
    if is_repository(&Env::current(), &name.to_string()) && !has_engine {
        let repository =
            Repository::connect(Env::current(), &name.to_string(), keys(&Env::current(), &config.key_file)?, || false)?;
        let choose = || repository.choose()?.number("Choose one with --cluster-load-backup N");
        let backup = repository.backup(if number.is_some() { number } else { choose()? })?;
        let origin = backup.manifest.related_origin(Env::current().rand_u64());
        tracing::info!(backup = %backup.manifest, "cluster-load: reading a backup");
        return Ok(LoadSource::Backup(Box::new(backup), origin));
    }

    if number.is_some() {
        return Err(failure!("{name} has no backups: remove cluster-load-backup"));
    }
    if list(disk, path)?.is_none() {
        return open_file(config, path);
    }
    if !has_engine && let Some(paths) = locate_log(&Env::current(), path)? {
        return replay_aof(config, &paths);
    }

    // A node that was first started as a standalone server still has that server's engine.
    let has_node = NodeDir::within(path).has(NodeFile::Engine);
    let has_standalone_data = || has_keys(&Config { data_dir: path.to_path_buf(), ..config.clone() });
    if data_dir_check::is_node(path)? || has_node && !has_standalone_data() {
        return Err(failure!(
            "{name} contains cluster node data: export it with `aidb export dump.rdb --data-dir {name}` and load \
             that file"
        ));
    }
    if has_node {
        tracing::warn!(dir = %name, "loading the standalone server's data and ignoring the cluster node's");
    }
    if has_engine { open_engine(config, path) } else { open_memory_engine_files(config, path) }
}

/// Fails if the data at `path` comes from a server with a password, and this node has none.
fn check_password(commands: &'static CommandTable, config: &Config, path: &Path) -> Result<(), ServerError> {
    let mut was_protected = false;
    for dir in path.ancestors().take(2) {
        was_protected |=
            DatasetRecord::read(&Env::current(), &dir.join(DATASET_FILE))?.is_some_and(|record| record.is_protected);
    }

    let users = with_default(auth::file::at_start(commands, config)?, config.requirepass.reveal());
    if !was_protected || users[DEFAULT].is_protected() || config.confirms(Confirmation::NoPassword) {
        return Ok(());
    }
    Err(failure!("the data in {} had a password: set requirepass, or pass `--confirm no-password`", path.display()))
}

/// Opens the RDB file, single-file AOF or manifest that the operator has named.
fn open_file(config: &Config, path: &Path) -> Result<LoadSource, ServerError> {
    if !exists(Env::current().disk(), path)? {
        return Err(failure!("{}: no such file or directory", path.display()));
    }

    let log = locate_log(&Env::current(), path)?;
    if !config.confirms(Confirmation::IncompleteLoad)
        && let Some(why) = objection_to_other_logs(Env::current().disk(), path, &config.value(setting::APPENDDIRNAME))
    {
        return Err(failure!("{why}, or pass `--confirm incomplete-load`"));
    }
    log.map_or_else(|| Ok(LoadSource::File(path.to_path_buf())), |paths| replay_aof(config, &paths))
}

/// Opens the only RDB file or AOF in a server's data directory.
fn open_memory_engine_files(config: &Config, dir: &Path) -> Result<LoadSource, ServerError> {
    let env = Env::current();
    let disk = env.disk();
    let dir_name = config.value(setting::APPENDDIRNAME);
    let file_name = config.value(setting::APPENDFILENAME);
    let log_dir = dir.join(&dir_name);
    let single_file = dir.join(&file_name);
    let dump = dir.join(&config.dbfilename);

    let mut sources = logs_in(disk, dir, &dir_name)?;
    if !sources.contains(&single_file) && exists(disk, &single_file)? {
        sources.push(single_file.clone());
    }

    // An operator who has set the name of the log has chosen between those of several servers.
    let manifest = log_dir.join(format!("{file_name}.manifest"));
    let is_configured = |log: &PathBuf| *log == manifest || *log == single_file;
    let is_chosen = config.has(setting::APPENDDIRNAME.parameter) || config.has(setting::APPENDFILENAME.parameter);
    if is_chosen && sources.iter().any(is_configured) {
        sources.retain(is_configured);
    }
    if exists(disk, &dump)? {
        sources.push(dump.clone());
    }

    // Another RDB file may be a second server's, or the same server's after a change of `dbfilename`.
    let mut others = snapshots_in(disk, dir)?;
    others.retain(|other| *other != dump && *other != single_file);
    if sources.is_empty() {
        sources = others;
    } else if let [only] = &sources[..] {
        let needs_choice = *only == dump && !config.has(setting::DBFILENAME.parameter);
        for other in &others {
            if needs_choice && !is_superseded(disk, other, &dump) {
                let (dump, other) = (dump.display(), other.display());
                return Err(failure!("{other} may have newer writes than {dump}: specify which one to load"));
            }
            tracing::warn!("cluster-load: ignoring {}: specify that file to load it instead", other.display());
        }
    }

    let name = dir.display();
    match &sources[..] {
        [] => Err(failure!("{name} has no data: expected a stopped server's data directory, an RDB file, or an AOF")),
        [only] if (*only == dump || *only == single_file) && disk.link_target(only)?.is_some() => {
            open_file(config, only)
        }
        [only] if *only == dump => Ok(LoadSource::File(dump)),
        [only] if *only == single_file => {
            replay_aof(config, &LogPaths { data_dir: disk.absolute(dir), dir_name: String::new(), file_name })
        }
        [only] if only.starts_with(&log_dir) => match locate_log(&Env::current(), &log_dir)? {
            Some(paths) => replay_aof(config, &paths),
            None => Err(failure!("{} has no AOF manifest: restore it from a backup", log_dir.display())),
        },
        [only] => Err(failure!("{name} has no data under the configured names: specify {} to load it", only.display())),
        [first, second, ..] => {
            Err(failure!("both {} and {} exist: specify which one to load", first.display(), second.display()))
        }
    }
}

/// Opens a stopped server's on-disk engine read-only.
fn open_engine(config: &Config, dir: &Path) -> Result<LoadSource, ServerError> {
    let name = dir.display();
    let lock = match Env::current().disk().lock_dir(dir) {
        Ok(lock) => Some(lock),
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
            return Err(failure!("{name} is in use by another process: stop that server first"));
        }
        // Proceed without the lock, because the source may be on a read-only disk.
        Err(_) => None,
    };

    let opened = DB::open_read_only_in(Env::current(), dir, engine_options(&Env::current(), config)?);
    let snapshot =
        opened.and_then(|engine| DatabaseSnapshot::of(Arc::new(StoppedEngine(engine)), Env::current().wall().millis()));
    let snapshot = snapshot.map_err(|error| match error.kind() {
        ErrorKind::Key => format!("{error}; set key-file to the encryption key file"),
        _ => format!("cannot read {name}: {error}"),
    })?;
    check_memory_engine_files(config, dir)?;
    Ok(LoadSource::Databases { snapshot, _lock: lock })
}

/// Fails if the disk engine in `dir` would hide RDB or AOF files. `SAVE` and `aidb import` leave outdated ones behind.
fn check_memory_engine_files(config: &Config, dir: &Path) -> Result<(), ServerError> {
    let source = Config { engine: EngineKind::Memory, data_dir: dir.to_path_buf(), ..config.clone() };
    if !source.has_data() && logs_in(Env::current().disk(), dir, &config.value(setting::APPENDDIRNAME))?.is_empty() {
        return Ok(());
    }

    let storage = DatasetRecord::read(&Env::current(), &dir.join(DATASET_FILE))?.map(|record| record.storage);
    let dir = dir.display();
    if !has_keys(&source) {
        return Err(failure!("{dir} has RDB or AOF files next to an empty disk engine: specify which file to load"));
    }
    if !matches!(storage, Some(Storage::Engine | Storage::Cluster)) && !config.confirms(Confirmation::IncompleteLoad) {
        return Err(failure!(
            "{dir} has RDB or AOF files that may be newer than its disk engine: specify the file to load, or pass \
             `--confirm incomplete-load` to load the engine"
        ));
    }
    Ok(())
}

fn configure_modules(config: &Config, modules: &ModuleSettings) {
    setting::configure_modules(config, modules);
    modules.refuse_omissions(!config.confirms(Confirmation::IncompleteLoad));
}

/// Replays an AOF into memory.
fn replay_aof(config: &Config, paths: &LogPaths) -> Result<LoadSource, ServerError> {
    let loaded = (|| {
        let databases = Databases::open(Arc::new(MemoryStore::new()), config.databases.max(DATABASES_MIN))?;
        configure_modules(config, databases.module_settings());
        let now_ms = Env::current().wall().millis();
        let mut replayer = Replayer::new(Env::current(), &databases, now_ms);
        replayer.set_strict(true);
        let corrupt_bytes_limit = Some(config.value(setting::AOF_LOAD_CORRUPT_TAIL_MAX_SIZE));
        // A copy that was cut short looks like a log that a crash has torn.
        let allow_torn =
            config.given(setting::AOF_LOAD_TRUNCATED).unwrap_or(config.confirms(Confirmation::IncompleteLoad));
        let loaded = Files::find(&Env::current(), paths)?.load(
            &Env::current(),
            paths,
            TailPolicy { allow_torn, corrupt_bytes_limit },
            &mut replayer,
        )?;
        if let Some((path, at)) = loaded.torn {
            let path = path.display();
            tracing::warn!(
                %path,
                offset = %at,
                "skipping an incomplete command or transaction at the end of the append-only file"
            );
        }
        databases.freeze(now_ms)
    })();
    loaded.map(|snapshot| LoadSource::Databases { snapshot, _lock: None }).map_err(|error: Error| error.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_engine::lsm::Options;
    use aidb_env::write_file_atomic;

    #[test]
    fn an_empty_disk_engine_does_not_hide_an_rdb_file() {
        let dir = tempfile::tempdir().unwrap();
        DB::open_in(Env::current(), dir.path(), Options::default()).unwrap().close().unwrap();
        write_file_atomic(Env::current().disk(), &dir.path().join("dump.rdb"), b"REDIS0011").unwrap();

        let refusal = open(&Config::default(), dir.path()).map(drop).unwrap_err().to_string();
        assert!(refusal.contains("specify which file"), "{refusal}");
    }

    #[test]
    fn an_rdb_file_does_not_hide_an_aof_with_another_name() {
        let dir = tempfile::tempdir().unwrap();
        for (name, is_ambiguous) in [("dump.rdb", false), ("temp-rewriteaof-7.aof", false), ("6379.aof", true)] {
            write_file_atomic(Env::current().disk(), &dir.path().join(name), b"REDIS0011").unwrap();
            assert_eq!(open(&Config::default(), dir.path()).is_err(), is_ambiguous, "{name}");
        }
    }

    #[test]
    fn a_data_directory_with_two_logs_needs_a_choice() {
        let dir = tempfile::tempdir().unwrap();
        for (log_dir, name) in [("appendonlydir", "appendonly.aof"), ("other", "orders.aof")] {
            let log_dir = dir.path().join(log_dir);
            let manifest = format!("file {name}.1.incr.aof seq 1 type i\n");
            Env::current().disk().create_dir_all(&log_dir).unwrap();
            write_file_atomic(Env::current().disk(), &log_dir.join(format!("{name}.1.incr.aof")), b"").unwrap();
            write_file_atomic(Env::current().disk(), &log_dir.join(format!("{name}.manifest")), manifest.as_bytes())
                .unwrap();
        }

        let refusal = open(&Config::default(), dir.path()).map(drop).unwrap_err().to_string();
        assert!(refusal.contains("appendonly.aof.manifest") && refusal.contains("orders.aof.manifest"), "{refusal}");
        assert_eq!(open(&Config::default(), &dir.path().join("other/orders.aof.manifest")).map(drop), Ok(()));
    }

    #[test]
    fn an_rdb_file_does_not_hide_an_aof_without_a_manifest() {
        let dir = tempfile::tempdir().unwrap();
        Env::current().disk().create_dir_all(&dir.path().join("appendonlydir")).unwrap();
        write_file_atomic(Env::current().disk(), &dir.path().join("appendonlydir/appendonly.aof.2.incr.aof"), b"*")
            .unwrap();
        assert!(Config { data_dir: dir.path().to_owned(), ..Config::default() }.has_aof());

        write_file_atomic(Env::current().disk(), &dir.path().join("dump.rdb"), b"REDIS0011").unwrap();
        let refusal = open(&Config::default(), dir.path()).map(drop).unwrap_err().to_string();
        assert!(refusal.contains("2.incr.aof"), "{refusal}");
    }

    #[test]
    fn an_aof_may_use_all_configured_databases() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("appendonly.aof");
        let commands = b"*2\r\n$6\r\nSELECT\r\n$2\r\n20\r\n*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n";
        write_file_atomic(Env::current().disk(), &log, commands).unwrap();

        assert!(open(&Config::default(), &log).is_err());
        assert_eq!(open(&Config { databases: 32, ..Config::default() }, &log).map(drop), Ok(()));
    }
}

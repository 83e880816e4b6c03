//! `aidb import` and `aidb export`: convert between a server's data directory and Redis files.

use crate::directory::{node_in, warn_of_ignored_node};
use crate::keys::KeyFile;
use crate::output::print_line;
#[cfg(target_os = "linux")]
use crate::output::print_stderr;
#[cfg(target_os = "linux")]
use aidb_consensus::cluster;
use aidb_engine::{DB, Options, Release, WriteBatch};
use aidb_env::{Env, write_file_atomic};
use aidb_redis::command::db::DatabaseSnapshot;
use aidb_redis::command::dump::Saved;
use aidb_redis::command::model::number::counted;
use aidb_redis::command::module_settings::{BloomDefaults, ForeignTypes, LeftOut, ModuleSettings};
use aidb_redis::command::repair::check_repair_finished;
use aidb_redis::command::slot::SLOTS;
use aidb_redis::command::{Context, Databases, EngineStore, Replayer, dump};
use aidb_redis::persistence::append_only::load::TailPolicy;
use aidb_redis::persistence::append_only::locate::{locate_log, objection_to_other_logs};
use aidb_redis::persistence::append_only::{Files, LogPaths, Replay};
use aidb_redis::persistence::rdb::SaveOptions;
use aidb_redis::psync::position::{HISTORY_KEY, POSITION_KEY};
use aidb_redis::repository::INCOMPLETE;
use aidb_redis::repository::dataset::{DATASET_FILE, DatasetRecord, OLD_ID_FILE, OLD_RESTORE_FILE, Storage};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(crate) const IMPORT_HELP: &str = "Examples:
  aidb import dump.rdb --data-dir data     then `aikv --dir data` serves it
  aidb import dump.rdb --data-dir data --replace
  aidb import appendonlydir --data-dir data
  aidb import dump.rdb --data-dir data --leave-out-types TSDB-TYPE,vectorset";

pub(crate) const EXPORT_HELP: &str = "Examples:
  aidb export dump.rdb --data-dir data     then `redis-server --dbfilename dump.rdb` loads it
  aidb export dump.rdb --data-dir n1       from a cluster node, including unacknowledged writes
  aidb export dump.rdb --data-dir n1 --with n4 --with n5     from several nodes: the latest copy of each slot";

/// Options that locate a server's data.
#[derive(clap::Args)]
pub(crate) struct Data {
    /// The data directory of a stopped server.
    #[arg(long, value_name = "DIR", default_value = "data")]
    data_dir: PathBuf,
    /// Minimum number of databases, as in the server's setting `databases`.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1 << 16))]
    databases: u32,
    #[command(flatten)]
    keys: KeyFile,
}

/// Records that the disk engine in `dir` has a new dataset, which keeps the password of the previous one.
fn record_import(dir: &Path) -> Result<(), String> {
    let path = dir.join(DATASET_FILE);
    let previous = DatasetRecord::read(&Env::current(), &path).map_err(|error| error.to_string())?;
    let is_protected = previous.is_some_and(|previous| previous.is_protected);
    for name in [OLD_ID_FILE, OLD_RESTORE_FILE] {
        // Ignore the result: if one remains, the server only distrusts the record.
        let _ = Env::current().disk().remove(&dir.join(name));
    }

    let record = DatasetRecord::restored(Env::current().rand_u64(), Storage::Engine, is_protected);
    record.write(&Env::current(), &path).map_err(|error| error.to_string())
}

impl Data {
    /// Opens the databases; creates a new directory only if `create` is set.
    fn open(&self, create: bool, compatible_with: Option<Release>) -> Result<(Arc<EngineStore>, Databases), String> {
        let dir = self.data_dir.display();
        if node_in(&self.data_dir, &self.keys).is_some() {
            return Err(format!("{dir} belongs to a cluster node: choose another --data-dir"));
        }
        warn_of_ignored_node(&self.data_dir);
        if !create && !self.data_dir.join("CURRENT").is_file() {
            return Err(format!("{dir} has no server data: set --data-dir to the server's data directory"));
        }

        check_repair_finished(&Env::current(), &self.data_dir).map_err(|error| error.to_string())?;
        let options = Options { create_if_missing: create, compatible_with, ..self.keys.options()? };
        let engine = DB::open(&self.data_dir, options).map_err(|error| error.to_string())?;
        let store = Arc::new(EngineStore::new(engine));
        // Unlike `Databases::open`, this writes no format marker, so an export does not prevent a downgrade.
        let databases = Databases::open_part(store.clone(), self.databases as usize, Arc::default(), 0..SLOTS);
        Ok((store, databases.map_err(|error| format!("{dir} is not a server data directory: {error}"))?))
    }
}

/// The arguments of `aidb import`.
#[derive(clap::Args)]
pub(crate) struct Import {
    /// An RDB file, an AOF directory or manifest, or a single .aof file. An AOF with commands needs a directory without keys.
    file: PathBuf,
    /// Replaces all existing keys with those of the RDB file. Without it, existing keys are an error.
    #[arg(long)]
    replace: bool,
    /// Skips keys and commands of these unsupported types, named as TYPE reports them on the source server.
    #[arg(long, value_name = "TYPES")]
    leave_out_types: Option<ForeignTypes>,
    /// Skips AOF commands that fail during replay, as Redis does. Without it, such a command is an error.
    #[arg(long)]
    skip_failed: bool,
    /// Imports what it can from a truncated AOF, a file next to a newer AOF, or one with search indexes, other module
    /// data or member TTLs. Without it, these are errors.
    #[arg(long)]
    allow_incomplete: bool,
    /// The source server's value for this setting, used for Bloom filters that AOF commands create.
    #[arg(long, value_name = "RATE", default_value_t = BloomDefaults::USUAL.error_rate, value_parser = error_rate)]
    bf_error_rate: f64,
    /// The source server's value for this setting.
    #[arg(long, value_name = "ITEMS", default_value_t = BloomDefaults::USUAL.capacity, value_parser = clap::value_parser!(u64).range(1..=1 << 30))]
    bf_initial_size: u64,
    /// The source server's value for this setting.
    #[arg(long, value_name = "FACTOR", default_value_t = BloomDefaults::USUAL.expansion, value_parser = clap::value_parser!(u32).range(0..=1 << 15))]
    bf_expansion_factor: u32,
    /// Writes formats that this earlier release can read, like the server's `compatible-with` setting.
    #[arg(long, value_name = "RELEASE", value_parser = crate::supported_release)]
    compatible_with: Option<Release>,
    #[command(flatten)]
    data: Data,
}

fn error_rate(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|rate| *rate > 0.0 && *rate < 1.0).ok_or("expected a number above 0 and below 1")
}

impl Import {
    /// Opens or creates the databases, with the settings of the import.
    fn open(&self) -> Result<(Arc<EngineStore>, Databases), String> {
        let (store, databases) = self.data.open(true, self.compatible_with)?;
        let settings = databases.module_settings();
        settings.refuse_omissions(!self.allow_incomplete);
        settings.leave_out(self.leave_out_types.unwrap_or_default());
        settings.set_bloom_defaults(BloomDefaults {
            error_rate: self.bf_error_rate,
            capacity: self.bf_initial_size,
            expansion: self.bf_expansion_factor,
        });
        Ok((store, databases))
    }
}

/// Reports module data that the import skipped or had to guess.
fn report_modules(settings: &ModuleSettings) -> Result<(), String> {
    for LeftOut { name, keys, commands } in settings.left_out() {
        let (keys, commands) = (counted(keys, "key"), counted(commands, "command"));
        print_line(&format!("left out: {keys} and {commands} of the type {name}"))?;
    }
    if settings.index_commands() > 0 {
        print_line(&format!("left out: {} for search indexes", counted(settings.index_commands(), "command")))?;
    }

    if settings.guessed_filters() > 0 {
        print_line(&format!(
            "the log lacks the parameters of {} Bloom filters: they follow --bf-error-rate, --bf-initial-size and --bf-expansion-factor",
            settings.guessed_filters()
        ))?;
    }
    Ok(())
}

/// The arguments of `aidb export`.
#[derive(clap::Args)]
pub(crate) struct Export {
    /// The RDB file to write. An existing file is replaced atomically.
    file: PathBuf,
    /// The directory of another stopped node of the same cluster; may be repeated.
    #[arg(long, value_name = "DIR")]
    with: Vec<PathBuf>,
    /// Skips slots that have no replica on the given nodes.
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    data: Data,
}

/// Runs `fill` with a marker in `dir`, so that nothing opens the partial data if it fails or is interrupted.
fn while_incomplete<T>(dir: &Path, fill: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    let env = Env::current();
    let disk = env.disk();
    let marker = dir.join(INCOMPLETE);
    write_file_atomic(disk, &marker, b"An import into this directory did not finish.\n")
        .map_err(|error| format!("cannot write {}: {error}", marker.display()))?;

    let filled = fill()?;
    let removed = disk.remove(&marker).and_then(|()| disk.sync_dir(dir));
    removed.map_err(|error| format!("cannot remove {}: {error}", marker.display()))?;
    Ok(filled)
}

fn key_count(databases: &Databases) -> u64 {
    (0..databases.count()).map(|db| databases.size(db).0).sum()
}

/// Forces a full resync, because the imported keys are not part of the replication stream.
fn forget_replication_stream(engine: &DB) -> Result<(), String> {
    let mut writes = WriteBatch::new();
    writes.delete(HISTORY_KEY);
    writes.delete(POSITION_KEY);
    engine.write(writes).map(drop).map_err(|error| error.to_string())
}

/// Deletes all keys, and leaves only the function `libraries`.
fn roll_back(replayer: &mut impl Replay, libraries: &[Vec<u8>]) -> Result<(), String> {
    replayer.command(&[b"FLUSHALL"])?;
    replayer.command(&[b"FUNCTION", b"FLUSH"])?;
    for library in libraries {
        replayer.command(&[b"FUNCTION", b"LOAD", library])?;
    }
    Ok(())
}

/// Imports a Redis AOF into a data directory without keys, and rolls back if a command fails.
fn import_log(options: &Import, paths: &LogPaths) -> Result<(), String> {
    let data = &options.data;
    let files = Files::find(&Env::current(), paths).map_err(|error| error.to_string())?;
    let (store, databases) = options.open()?;
    let keys = key_count(&databases);
    if keys > 0 {
        let refusal =
            format!("{} has {}: an AOF needs an empty --data-dir", data.data_dir.display(), counted(keys, "key"));
        if !options.replace || files.paths(paths) != [Env::current().disk().absolute(&options.file)] {
            return Err(refusal);
        }

        // A freshly rewritten AOF is a plain RDB file, which can replace the keys atomically.
        return import_snapshot(options, &store, &databases)
            .map_err(|error| format!("{refusal}, unless it loads as an RDB file ({error})"));
    }

    let libraries = databases.freeze(Env::current().wall().millis()).and_then(|snapshot| snapshot.libraries());
    let libraries = libraries.map_err(|error| error.to_string())?;
    let mut replayer = Replayer::new(Env::current(), &databases, Env::current().wall().millis());
    replayer.set_strict(!options.skip_failed);
    let loaded = while_incomplete(&data.data_dir, || {
        let loaded = files.load(
            &Env::current(),
            paths,
            TailPolicy { allow_torn: options.allow_incomplete, corrupt_bytes_limit: None },
            &mut replayer,
        );
        match &loaded {
            Ok(_) => {
                forget_replication_stream(store.engine())?;
                record_import(&data.data_dir)?;
            }
            Err(error) => roll_back(&mut replayer, &libraries)
                .map_err(|why| format!("{error}; failed to roll back the partial import: {why}"))?,
        }
        databases.sync().map_err(|error| error.to_string())?;
        Ok(loaded)
    })?;
    let loaded = loaded.map_err(|error| error.to_string())?;
    store.engine().close().map_err(|error| error.to_string())?;

    let torn = loaded.torn.map_or(String::new(), |(file, at)| {
        format!("; {} ends within a command, at offset {at}, which is left out", file.display())
    });
    let settings = databases.module_settings();
    let failed = replayer.failed_commands();
    let left_out = settings.index_commands() + settings.left_out().map(|counts| counts.commands).sum::<u64>();
    print_line(&format!(
        "{}: {} imported{torn}",
        data.data_dir.display(),
        counted(loaded.commands - failed - left_out, "command")
    ))?;
    if failed > 0 {
        print_line(&format!("left out: {} that failed during replay", counted(failed, "command")))?;
    }
    report_modules(settings)
}

/// Imports an RDB file or AOF into the server's data.
pub(crate) fn import(options: &Import) -> Result<(), String> {
    crate::output::show_warnings();
    crate::permissions::restrict();
    let file = &options.file;
    let log = locate_log(&Env::current(), file).map_err(|error| error.to_string())?;
    if file.is_file()
        && !options.allow_incomplete
        && let Some(why) = objection_to_other_logs(Env::current().disk(), file, "appendonlydir")
    {
        return Err(format!("{why}, or pass --allow-incomplete"));
    }

    if let Some(paths) = log {
        return import_log(options, &paths);
    }
    if file.is_dir() {
        return Err(format!("{} has no AOF manifest", file.display()));
    }
    if !file.is_file() {
        return Err(format!("{}: there is no such file", file.display()));
    }

    let (store, databases) = options.open()?;
    import_snapshot(options, &store, &databases)
}

/// Replaces the data with that of an RDB file.
fn import_snapshot(options: &Import, store: &EngineStore, databases: &Databases) -> Result<(), String> {
    let Import { file, data, replace, .. } = options;
    let keys = key_count(databases);
    if keys > 0 && !replace {
        let dir = data.data_dir.display();
        let keys = counted(keys, "key");
        return Err(format!("{dir} has {keys}: pass --replace to delete them, or choose another --data-dir"));
    }

    let bar = bar("{bytes}/{total_bytes} {bytes_per_sec} eta {eta}", 0);
    let progress = &mut |read, all| {
        bar.set_length(all);
        bar.set_position(read);
    };
    let context = Context { now_ms: Env::current().wall().millis(), seed: Env::current().rand_u64() };
    let loaded = dump::load(&Env::current(), databases, file, context, progress);
    if loaded.is_err() && keys == 0 {
        // The failed load was rolled back. Compact now to reclaim its space, because the process exits before
        // background compaction would. The load error is the one worth reporting.
        let _ = store.engine().force_compaction();
    }

    let loaded = loaded.map_err(|error| error.to_string())?;
    bar.finish_and_clear();
    record_import(&data.data_dir)?;
    databases.sync().and_then(|()| store.engine().close()).map_err(|error| error.to_string())?;
    let expired = if loaded.expired > 0 { format!(", {} had expired", loaded.expired) } else { String::new() };
    print_line(&format!("{}: {} imported{expired}", data.data_dir.display(), counted(loaded.keys, "key")))?;
    report_modules(databases.module_settings())
}

/// Writes the data of the server to an RDB file.
pub(crate) fn export(options: &Export) -> Result<(), String> {
    crate::permissions::restrict();
    let Export { file, data, with, .. } = options;
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !dir.is_dir() {
        return Err(format!("{}: there is no such directory", dir.display()));
    }

    #[cfg(target_os = "linux")]
    if let Some(node) = node_in(&data.data_dir, &data.keys) {
        return export_nodes(&node, options);
    }

    if !with.is_empty() || options.partial {
        return Err(format!(
            "--with and --partial apply only to cluster nodes, and {} is not one",
            data.data_dir.display()
        ));
    }

    let (store, databases) = data.open(false, None)?;
    let record =
        DatasetRecord::read(&Env::current(), &data.data_dir.join(DATASET_FILE)).map_err(|error| error.to_string())?;
    if record.is_some_and(|record| record.storage.is_memory()) {
        let dir = data.data_dir.display();
        return Err(format!(
            "{dir} was last written by the memory engine, so its RDB or AOF files have the latest data"
        ));
    }

    let snapshot = databases.freeze(Env::current().wall().millis()).map_err(|error| error.to_string())?;
    let saved = save(file, vec![snapshot])?;
    data.keys.warn_unencrypted(file);
    store.engine().close().map_err(|error| error.to_string())?;
    print_line(&format!("{}: {} exported, {} bytes", file.display(), counted(saved.keys, "key"), saved.bytes))
}

/// Exports stopped cluster nodes to an RDB file. `dir` is the first node's directory.
#[cfg(target_os = "linux")]
fn export_nodes(dir: &Path, options: &Export) -> Result<(), String> {
    let Export { file, with, partial, data } = options;
    let open = |dir: &Path| {
        let node = cluster::find_node(&Env::current(), dir);
        let node = node.ok_or_else(|| format!("{} is not a cluster node's data directory", dir.display()))?;
        cluster::Stopped::open(&Env::current(), &node, data.keys.options()?).map_err(|error| error.to_string())
    };
    let dirs = std::iter::once(dir).chain(with.iter().map(PathBuf::as_path));
    let nodes = dirs.map(open).collect::<Result<Vec<_>, _>>()?;
    if nodes.iter().all(cluster::Stopped::lacks_past) {
        print_stderr(format_args!("aidb: this node was new and had not finished its initial sync"));
    }

    let mut snapshots = Vec::new();
    let mut last = Vec::new();
    for replica in cluster::Stopped::latest(&nodes).map_err(|error| error.to_string())? {
        last.push(replica.as_ref().map(|(_, entry)| entry.index));
        if let Some((store, _)) = replica {
            snapshots
                .push(DatabaseSnapshot::of(store, Env::current().wall().millis()).map_err(|error| error.to_string())?);
        }
    }
    // The last group holds the function libraries, and has no slots.
    last.pop();

    let missing = (0..last.len()).filter(|group| last[*group].is_none());
    let missing = missing.map(|group| aidb_redis::command::slot::slots_of(group, last.len()));
    let missing = missing.map(|slots| format!("{}-{}", slots.start, slots.end - 1)).collect::<Vec<_>>().join(" ");
    match (missing.is_empty(), partial) {
        (true, _) => {}
        (false, true) => print_stderr(format_args!("aidb: the file lacks the slots {missing}")),
        (false, false) => {
            return Err(format!(
                "other nodes have the slots {missing}: add their directories with --with DIR, or export the rest with --partial"
            ));
        }
    }

    let saved = save(file, snapshots)?;
    data.keys.warn_unencrypted(file);
    let source = if nodes.len() == 1 { "a cluster node".to_owned() } else { format!("{} cluster nodes", nodes.len()) };
    for node in nodes {
        node.close().map_err(|error| error.to_string())?;
    }
    let last = last.iter().map(|index| index.map_or("-".to_owned(), |index| index.to_string()));
    let file = file.display();
    let last = last.collect::<Vec<_>>().join(" ");
    print_line(&format!("{file}: exported {} from {source}, {} bytes", counted(saved.keys, "key"), saved.bytes))?;
    print_line(&format!("last log index of each slot group: {last}"))
}

/// Writes the snapshots to a single RDB file.
fn save(file: &Path, snapshots: Vec<DatabaseSnapshot>) -> Result<Saved, String> {
    let keys = snapshots.iter().flat_map(DatabaseSnapshot::sizes).map(|(keys, _)| keys).sum();
    let bar = bar("{human_pos}/{human_len} keys {per_sec} eta {eta}", keys);
    let progress = &mut |keys| {
        bar.set_position(keys);
        Ok(())
    };
    let saved = dump::save(&Env::current(), &snapshots, file, SaveOptions::default(), progress)
        .map_err(|error| error.to_string())?;
    bar.finish_and_clear();
    Ok(saved)
}

/// A progress bar on standard error, hidden if that is not a terminal.
pub(crate) fn bar(template: &str, len: u64) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template(&format!("[{{wide_bar}}] {template}"));
    let style = style.map_or_else(|_| ProgressStyle::default_bar(), |style| style.progress_chars("=> "));
    ProgressBar::with_draw_target(Some(len), ProgressDrawTarget::stderr()).with_style(style)
}

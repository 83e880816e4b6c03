//! Loads all databases from a file. They replace the current ones only after the whole file was read.

use super::ValueBuilder;
use super::export_all;
use super::payload::refusal;
use super::seen::SeenKeys;
use crate::command::db::{Context, DatabaseSnapshot, Databases, Loading, library_name};
use crate::command::model::format::key_hash;
use crate::command::model::module_settings::{ForeignType, ModuleSettings};
use crate::command::model::number::{counted, parse_integer};
use crate::command::model::slot::{part_of, slot};
use crate::command::types::transfer::import_bytes_max;
use crate::persistence::rdb::module::{Field, ModuleHead};
use crate::persistence::rdb::{Input, open, read_beside, read_front, read_opened};
use crate::persistence::value::{Content, Head, KeyUse, Piece, PieceError, PieceResult};
use crate::psync::{History, ReplicationId, StreamPosition};
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::base::{Error, ErrorKind, Result, logging};
use aidb_env::planted;
use aidb_env::{Env, OpenMode, hooks, memory_limit};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Buffered data is written to the store once it reaches this size.
const BATCH_BYTES: usize = if cfg!(test) { 1 << 10 } else { 4 << 20 };
/// The write batch size in a running cluster. It is small because a node sends no heartbeats while applying a batch.
const REPLICATED_BATCH_BYTES: usize = 128 << 10;

/// Minimum file size for reading on a separate thread.
const PARALLEL_BYTES_MIN: u64 = 1 << 20;

/// Receives the amount that was read so far, and the total.
type Progress<'p> = &'p mut dyn FnMut(u64, u64);

/// The result of a load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Loaded {
    /// The total number of keys.
    pub keys: u64,
    /// Expired keys that were skipped.
    pub expired: u64,
}

/// How the loaded data relates to a replication stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// The data will not belong to any stream.
    Detached,
    /// The data continues the stream recorded in the file, if any.
    File,
    /// The data comes from a master.
    Master,
}

/// The state of a load.
struct Loader<'d> {
    /// One load per slot group, or `None` if the group is skipped. A standalone server has a single group.
    parts: Vec<Option<Loading<'d>>>,
    /// The number of databases per group.
    count: usize,
    origin: Origin,
    now_ms: u64,
    /// The current key's group, database, name and value builder; `None` if the key is skipped.
    key: Option<(usize, usize, Vec<u8>, ValueBuilder)>,
    /// That key's idle time or access frequency.
    used: KeyUse,
    /// Bytes buffered since the last write. They are flushed on reaching `batch_bytes`.
    gathered: usize,
    batch_bytes: usize,
    /// The most of one module value that may be held in memory.
    value_bytes_max: Option<usize>,
    /// The buffer size for the pieces of any other value.
    import_bytes_max: usize,
    loaded: Loaded,
    /// The replication position recorded in the file. `stream` is the matching replication id.
    position: StreamPosition,
    stream: Option<ReplicationId>,
    /// The current database's key count, if the file declares it.
    keys: u64,
    /// Per-database filters for detecting duplicate keys.
    seen: SortedMap<u64, SeenKeys>,
    /// How many more keys the filters in `seen` may be sized for, at one byte each.
    seen_keys_left: u64,
    /// The number of keys that the file announces.
    announced: u64,
    /// The number of keys skipped because of their group or type.
    skipped: u64,
    /// `None` if all groups are skipped.
    settings: Option<&'d ModuleSettings>,
    /// The number of keys that are left out, by type.
    left_out: SortedMap<ForeignType, u64>,
    /// Whether the file was written by Redis 8 or later.
    is_from_redis_8: bool,
    /// What was skipped apart from keys, and how often.
    omissions: SortedMap<String, u64>,
    /// The master's function libraries when there are several groups, since they belong to no group.
    shared_libraries: Vec<Vec<u8>>,
}

/// Replaces all databases with the RDB file at `path`, calling `progress` with the bytes read and the file size. If the
/// file records a replication position, the data takes it on and keeps expired keys for the stream to delete. Clients
/// must not write until that stream is resumed.
///
/// # Errors
/// [`ErrorKind::Persistence`](aidb_engine::ErrorKind::Persistence) with the offset of the error in the file; or the store or
/// the device fails. The databases are then unchanged.
pub fn load(env: &Env, databases: &Databases, path: &Path, context: Context, progress: Progress<'_>) -> Result<Loaded> {
    let mut loader = Loader { origin: Origin::File, ..Loader::begin([Some(databases)], context)?.within(env) };
    read_file(env, &mut loader, path, progress)?;
    if let Some(id) = loader.stream {
        let master = databases.stream_history()?.and_then(|history| history.master);
        let position = loader.position;
        let loading = loader.parts[0].as_mut().expect("a single part is never dropped");
        loading.set_stream(databases.term(), position, History { master, ..History::new(id) });
    }
    let loaded = loader.loaded;
    assert!(loader.finish_if(&|| true)?, "an unconditional load must complete");
    Ok(loaded)
}

/// The data source from which a cluster is bootstrapped.
#[derive(Clone, Copy)]
pub enum Source<'s> {
    /// An RDB file.
    File(&'s Path),
    /// The databases of a stopped server.
    Databases(&'s DatabaseSnapshot),
}

/// Fills the empty databases of each group of slots. With several groups, only database 0 may have keys.
///
/// # Errors
/// Same as [`load`]. Some groups may already hold data, so the caller must discard them all.
pub fn load_parts<'d>(
    env: &Env,
    groups: impl IntoIterator<Item = &'d Databases>,
    source: Source<'_>,
    context: Context,
    progress: Progress<'_>,
) -> Result<Loaded> {
    load_from(env, groups, context, |loader| match source {
        Source::File(path) => read_file(env, loader, path, progress),
        Source::Databases(snapshot) => export_all(std::slice::from_ref(snapshot), loader, progress),
    })
}

/// Like [`load_parts`], but loads the keys that `read` produces.
pub(crate) fn load_from<'d>(
    env: &Env,
    groups: impl IntoIterator<Item = &'d Databases>,
    context: Context,
    read: impl FnOnce(&mut dyn Content) -> Result<()>,
) -> Result<Loaded> {
    let mut loader = Loader::begin(groups.into_iter().map(Some), context)?.within(env);
    read(&mut loader)?;
    let loaded = loader.loaded;
    assert!(loader.finish_if(&|| true)?, "the databases have no other users");
    Ok(loaded)
}

/// Like [`load`], for a server that already has clients, so the data ends up belonging to no stream. Calls
/// `should_commit` under exclusive access. If it returns false, leaves the databases unchanged and returns `None`.
///
/// # Errors
/// Same as [`load`].
pub fn load_if(
    env: &Env,
    databases: &Databases,
    path: &Path,
    context: Context,
    progress: Progress<'_>,
    should_commit: &dyn Fn() -> bool,
) -> Result<Option<Loaded>> {
    reload_if(env, databases, path, context, false, progress, should_commit)
}

/// Like [`load_if`]. If the file `may_differ` from the current data, the command log accepts no commands until it is
/// rewritten.
///
/// # Errors
/// Same as [`load`].
pub fn reload_if(
    env: &Env,
    databases: &Databases,
    path: &Path,
    context: Context,
    may_differ: bool,
    progress: Progress<'_>,
    should_commit: &dyn Fn() -> bool,
) -> Result<Option<Loaded>> {
    let mut loader = Loader::begin([Some(databases)], context)?.within(env);
    if may_differ {
        for part in loader.parts.iter_mut().flatten() {
            part.expect_other_data();
        }
    }
    read_file(env, &mut loader, path, progress)?;
    let loaded = loader.loaded;
    Ok(loader.finish_if(should_commit)?.then_some(loaded))
}

/// Loads a file alongside the current databases.
fn read_file(env: &Env, loader: &mut dyn Content, path: &Path, progress: Progress<'_>) -> Result<()> {
    let (file, end) = open(env, path)?;
    if end < hooks::limit("rdb.parallel_bytes", PARALLEL_BYTES_MIN) {
        read_opened(&file, path, end, loader, progress)?;
        return Ok(());
    }

    let name = path.to_path_buf();
    let done = Arc::new(AtomicU64::new(0));
    let reader_progress = done.clone();
    let read = move |content: &mut dyn Content| {
        read_opened(&file, &name, end, content, &mut |read, _| reader_progress.store(read, Ordering::Relaxed))
    };
    read_beside(env, path, read, loader, &mut || progress(done.load(Ordering::Relaxed), end))?;
    progress(end, end);
    Ok(())
}

/// Replaces all databases with the snapshot at the beginning of the file at `path`. Returns the offset of its end.
///
/// # Errors
/// Same as [`load`].
pub fn load_front(env: &Env, databases: &Databases, path: &Path, context: Context) -> Result<u64> {
    load_base(env, databases, path, context).map(|base| base.end)
}

/// The snapshot at the start of a command log.
pub(in crate::command) struct LoadedBase {
    /// The file offset at which the snapshot ends.
    pub(in crate::command) end: u64,
    /// Whether the snapshot was written by Redis 8 or later.
    pub(in crate::command) is_from_redis_8: bool,
}

/// Like [`load_front`], but also reports whether Redis 8 or later wrote the snapshot.
pub(in crate::command) fn load_base(
    env: &Env,
    databases: &Databases,
    path: &Path,
    context: Context,
) -> Result<LoadedBase> {
    let opened = env.disk().open(path, OpenMode::Read).and_then(|file| Ok((file.len()?, file)));
    let (end, file) = opened.map_err(|error| Error::read(path, error))?;
    let read_at = |bytes: &mut [u8], at: u64| file.read_at(bytes, at);
    let mut input = Input::new(path, 0, end, &read_at);
    let mut loader = Loader::begin([Some(databases)], context)?.within(env);
    read_front(&mut input, &mut loader)?;
    let base = LoadedBase { end: input.offset(), is_from_redis_8: loader.is_from_redis_8 };
    loader.finish_if(&|| true)?;
    Ok(base)
}

/// A master's snapshot that has been fully received but not yet installed.
pub struct Received<'d>(Loader<'d>);

/// Loads a snapshot alongside each slot group's current databases, skipping keys of groups that have none. `read`
/// produces the snapshot on a separate thread, and its result is also returned. `tick` is called every few thousand
/// keys. Expired keys are kept for the master to delete.
///
/// A group whose leader changes meanwhile is skipped from then on.
///
/// # Errors
/// Same as [`load`]. Also fails if no group remains.
pub fn receive<'d, R: Send + 'static>(
    env: &Env,
    groups: impl IntoIterator<Item = Option<&'d Databases>>,
    name: &Path,
    read: impl FnOnce(&mut dyn Content) -> Result<R> + Send + 'static,
    tick: &mut dyn FnMut(),
) -> Result<(Received<'d>, R)> {
    let mut loader =
        Loader { origin: Origin::Master, ..Loader::begin(groups, Context { now_ms: 0, seed: 0 })?.within(env) };
    let read = read_beside(env, name, read, &mut loader, tick)?;
    loader.report_left_out();
    Ok((Received(loader), read))
}

impl Received<'_> {
    /// Returns three key counts: loaded, present in the snapshot, and announced by the master.
    pub fn keys(&self) -> [u64; 3] {
        [self.0.loaded.keys, self.0.loaded.keys + self.0.skipped, self.0.announced]
    }

    /// Returns the function libraries if there are several groups. With one group, they are part of the databases.
    pub fn shared_libraries(&self) -> Option<&[Vec<u8>]> {
        (self.0.parts.len() > 1).then_some(&self.0.shared_libraries)
    }

    /// Installs a group's databases at replication `offset` in `history`, unless `term` has ended. Returns whether they
    /// were installed.
    ///
    /// # Errors
    /// Fails on a storage error. The databases are then unchanged.
    pub fn finish(&mut self, group: usize, term: u64, offset: u64, history: History) -> Result<bool> {
        let Some(mut loading) = self.0.parts[group].take() else { return Ok(false) };
        loading.set_stream(term, StreamPosition { offset, ..self.0.position }, history);
        match loading.finish_if(&|| true) {
            Err(error) if *error.kind() == ErrorKind::NotLeader => Ok(false),
            finished => finished,
        }
    }
}

impl<'d> Loader<'d> {
    fn begin(groups: impl IntoIterator<Item = Option<&'d Databases>>, context: Context) -> Result<Loader<'d>> {
        let begin = |databases: Option<&'d Databases>| databases.map(|group| group.begin_loading(context)).transpose();
        let groups: Vec<_> = groups.into_iter().collect();
        let settings = groups.iter().flatten().next().map(|databases| databases.module_settings());
        let budget = groups.iter().flatten().find_map(|databases| databases.store().memory_budget());
        let budget = budget.unwrap_or(u64::MAX);
        let parts: Vec<_> = groups.into_iter().map(begin).collect::<Result<_>>()?;
        let is_replicated = parts.iter().flatten().any(Loading::is_replicated);
        Ok(Loader {
            batch_bytes: if is_replicated {
                hooks::limit("cmd.load_bytes", REPLICATED_BATCH_BYTES as u64) as usize
            } else {
                (budget / 32).min(hooks::limit("cmd.load_bytes", BATCH_BYTES as u64)) as usize
            },
            import_bytes_max: import_bytes_max(),
            count: parts.iter().flatten().next().map_or(0, Loading::count),
            parts,
            origin: Origin::Detached,
            now_ms: context.now_ms,
            key: None,
            used: KeyUse::default(),
            gathered: 0,
            value_bytes_max: None,
            loaded: Loaded::default(),
            position: StreamPosition::default(),
            stream: None,
            keys: 0,
            seen: SortedMap::new(),
            seen_keys_left: budget / 8,
            announced: 0,
            skipped: 0,
            settings,
            left_out: SortedMap::new(),
            is_from_redis_8: false,
            omissions: SortedMap::new(),
            shared_libraries: Vec::new(),
        })
    }

    /// Applies the container's memory limit. Converting and writing a value takes about three times its size.
    fn within(self, env: &Env) -> Self {
        let value_bytes_max = memory_limit::container_bytes(env).and_then(|bytes| usize::try_from(bytes / 4).ok());
        Loader { value_bytes_max, ..self }
    }

    /// Replaces the databases, if `should_commit` returns true. Returns whether it did.
    fn finish_if(self, should_commit: &dyn Fn() -> bool) -> Result<bool> {
        self.report_left_out();
        self.parts.into_iter().flatten().try_fold(true, |all, part| Ok(part.finish_if(should_commit)? && all))
    }

    /// Logs and counts what was left out of a whole file.
    fn report_left_out(&self) {
        for (what, count) in &self.omissions {
            logging::warn!(%count, "skipped {what}");
        }

        let Some(settings) = self.settings else { return };
        for (foreign, keys) in &self.left_out {
            logging::warn!(%keys, data_type = %foreign.name(), "keys were left out; see leave-out-types");
            settings.count_left_out(*foreign, *keys);
        }
    }

    fn part_of(&self, key: &[u8]) -> usize {
        if self.parts.len() == 1 { 0 } else { part_of(slot(key), self.parts.len()) }
    }

    /// Skips a key with an unsupported type, if the settings allow it.
    fn leave_out(&mut self, head: ModuleHead<'_>) -> PieceResult {
        let foreign = ForeignType::of_id(head.id).ok_or_else(|| head.refusal())?;
        if !self.settings.is_some_and(|settings| settings.leaves_out(foreign)) {
            return Err(PieceError::Wrong(format!("{}, or {}", head.unreadable(), foreign.advice())));
        }

        self.skipped += 1;
        // In a cluster, each node counts only the keys in slots that it owns.
        if self.parts[self.part_of(head.key)].is_some() {
            *self.left_out.entry(foreign).or_default() += 1;
        }
        Ok(())
    }

    /// Operates on a part unless it is skipped. If its group now has another leader, the load continues with the other
    /// parts.
    fn with_part<R: Default>(
        &mut self,
        part: usize,
        work: impl FnOnce(&mut Loading<'d>) -> Result<R, PieceError>,
    ) -> Result<R, PieceError> {
        let Some(loading) = &mut self.parts[part] else { return Ok(R::default()) };
        match work(loading) {
            Err(PieceError::Failed(error))
                if *error.kind() == ErrorKind::NotLeader && self.parts.iter().flatten().count() > 1 =>
            {
                self.parts[part] = None;
                Ok(R::default())
            }
            done => done,
        }
    }

    /// Starts a key in the database with this `number`, unless it is skipped.
    fn begin_key(&mut self, number: u64, key: &[u8], expiry: Option<u64>, builder: ValueBuilder) -> PieceResult {
        if expiry.is_some_and(|expiry| expiry <= self.now_ms) {
            self.loaded.expired += 1;
            return Ok(());
        }

        let part = self.part_of(key);
        let db = number as usize;
        if db >= self.count {
            let keys = if self.keys == 0 { "keys".to_owned() } else { counted(self.keys, "key") };
            return Err(PieceError::Wrong(format!(
                "database {db} has {keys}, but a cluster supports only database 0 unless it uses --cluster-groups 1"
            )));
        }

        if self.parts[part].is_none() {
            self.skipped += 1;
            return Ok(());
        }

        let seen = self.seen.entry(number).or_insert_with(|| SeenKeys::expecting(0));
        let exists = |loading: &mut Loading<'_>| Ok(loading.ctx(db).header(key).map_err(refusal)?.is_some());
        if seen.add(key_hash(key)) && self.with_part(part, exists)? {
            return Err(PieceError::Wrong(format!("duplicate key {:?}", String::from_utf8_lossy(key))));
        }

        self.gathered += key.len() + 16;
        self.key = Some((part, db, key.to_vec(), builder));
        Ok(())
    }

    /// Adds the collected pieces (elements or string chunks) to the value of the current key.
    fn put_gathered(&mut self) -> PieceResult {
        let Some((part, db, key, mut builder)) = self.key.take() else { return Ok(()) };
        self.gathered += builder.gathered();
        self.with_part(part, |loading| builder.put(&mut loading.ctx(db), &key).map_err(refusal))?;
        self.key = self.parts[part].is_some().then_some((part, db, key, builder));
        self.flush_if_full()
    }

    /// Writes the collected data once it is large enough.
    fn flush_if_full(&mut self) -> PieceResult {
        if self.gathered < self.batch_bytes {
            return Ok(());
        }
        self.gathered = 0;
        for part in 0..self.parts.len() {
            self.with_part(part, |loading| Ok(loading.write()?))?;
        }
        Ok(())
    }
}

impl Loader<'_> {}

/// Returns whether a version of Redis, such as `8.0.1`, is 8 or later.
fn is_redis_8(version: &[u8]) -> bool {
    let major = version.split(|byte| *byte == b'.').next().and_then(parse_integer);
    major.is_some_and(|major| major >= 8)
}

impl Content for Loader<'_> {
    fn streams_strings(&self) -> bool {
        true
    }

    fn omitted(&mut self, what: &str) -> PieceResult {
        if let Some(settings) = self.settings {
            settings.check_omission(what).map_err(PieceError::Wrong)?;
        }
        *self.omissions.entry(what.to_owned()).or_default() += 1;
        Ok(())
    }

    fn about(&mut self, name: &[u8], value: &[u8]) -> PieceResult {
        let number = || parse_integer(value).and_then(|number| u64::try_from(number).ok());
        match name {
            // The value is -1 if the stream begins with a SELECT.
            b"repl-stream-db" => self.position.database = number().and_then(|db| u32::try_from(db).ok()).unwrap_or(0),
            b"repl-offset" => self.position.offset = number().unwrap_or(0),
            b"repl-id" => self.stream = ReplicationId::parse(value),
            b"keydb-subexpire-when" => self.omitted("the TTL that KeyDB's EXPIREMEMBER has given a member")?,
            b"redis-ver" if is_redis_8(value) => {
                self.is_from_redis_8 = true;
                for part in self.parts.iter_mut().flatten() {
                    part.expect_redis_8();
                }
            }
            _ => {}
        }

        planted!("repl_stream_db_lost" => self.position.database = 0);
        if self.origin == Origin::File && self.stream.is_some() {
            self.now_ms = 0;
            for part in self.parts.iter_mut().flatten() {
                part.keep_expired();
            }
        }
        Ok(())
    }

    fn library(&mut self, code: &[u8]) -> PieceResult {
        let name = library_name(code).ok_or_else(|| PieceError::Wrong("function library has no name".into()))?;
        if self.origin == Origin::Master && self.parts.len() > 1 {
            self.shared_libraries.push(code.to_vec());
            return Ok(());
        }
        if self.with_part(0, |loading| Ok(loading.add_library(name, code)))? {
            return Ok(());
        }
        Err(PieceError::Wrong(format!("duplicate function library {:?}", String::from_utf8_lossy(name))))
    }

    fn database(&mut self, db: u64) -> PieceResult {
        self.keys = 0;
        let count = self.count;
        if db < count as u64 || self.parts.len() > 1 {
            return Ok(());
        }
        Err(PieceError::Wrong(format!(
            "database {db} is out of range because only {count} exist; increase the setting `databases`"
        )))
    }

    fn size(&mut self, db: u64, keys: u64) {
        self.announced += keys;
        self.keys = keys;
        let expected = keys.min(self.seen_keys_left);
        self.seen_keys_left -= expected;
        self.seen.entry(db).or_insert_with(|| SeenKeys::expecting(expected));
    }

    fn key_use(&mut self, used: KeyUse) {
        self.used = used;
    }

    fn key(&mut self, head: Head<'_>) -> PieceResult {
        let builder = ValueBuilder::new(head.kind, head.expiry).flushing_after(self.import_bytes_max);
        self.begin_key(head.db, head.key, head.expiry, builder)
    }

    fn module_key(&mut self, head: ModuleHead<'_>) -> PieceResult {
        match ValueBuilder::of_module(head.id, head.expiry) {
            Some(mut builder) => {
                builder.limit_memory(self.value_bytes_max);
                self.begin_key(head.db, head.key, head.expiry, builder)
            }
            None => self.leave_out(head),
        }
    }

    fn module_field(&mut self, field: Field<'_>) -> PieceResult {
        let should_flush = self.key.as_mut().map_or(Ok(false), |(.., builder)| builder.gather_field(field));
        if should_flush.map_err(refusal)? { self.put_gathered() } else { Ok(()) }
    }

    fn piece(&mut self, piece: Piece<'_>) -> PieceResult {
        if self.key.as_mut().is_some_and(|(.., builder)| builder.gather(piece)) { self.put_gathered() } else { Ok(()) }
    }

    fn end_key(&mut self) -> PieceResult {
        let KeyUse { idle_seconds, frequency } = std::mem::take(&mut self.used);
        let Some((part, db, key, builder)) = self.key.take() else { return Ok(()) };
        self.gathered += builder.gathered();
        let exists = self.with_part(part, |loading| {
            let ctx = &mut loading.ctx(db);
            ctx.usage().set(&key, idle_seconds, frequency).and_then(|()| builder.end(ctx, &key)).map_err(refusal)
        })?;
        self.loaded.keys += u64::from(exists);
        self.flush_if_full()
    }
}

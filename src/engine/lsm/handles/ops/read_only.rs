//! [`ReadOnly`]: reads a database without locking it, even while another process is writing to it or after a crash.
//!
//! Opening scans `CURRENT`, the MANIFEST, its tables and the WAL, in that order. It takes no lock and never writes,
//! removes or repairs a file. The resulting view is stable whatever the writer does, because it keeps its tables open
//! and its WAL records in memory. [`ReadOnly::refresh`] replays the new WAL tail into the same memtables, invisibly to
//! existing readers, or rescans everything if the MANIFEST has changed.
//!
//! **Invariant:** a view is a prefix of the commit order: whole batches, with all keyspaces at one sequence number. It
//! contains every commit that had reached the operating system when the scan began, that is, commits acknowledged at
//! [`Durability::Os`](crate::lsm::Durability::Os) or more. **Tripped by** `read_only_looks_once` and
//! `read_only_without_log`.
//!
//! The WAL does not say which commits await a sync, so a view syncs whatever it has replayed before it shows it.
//!
//! A scan can race with the writer, which follows three ordering rules. It only removes a table or WAL segment after a
//! newer MANIFEST is in effect. It only removes a MANIFEST after switching `CURRENT`. It only mentions a keyspace,
//! merge operator or ingest in the WAL after the MANIFEST does. A scan that finds one of these missing is therefore
//! retried, and only reports corruption if `CURRENT` and the MANIFEST did not change in the meantime.

use super::format_guard::{FormatGuard, RecordCondition};
use crate::base::concat_map::ConcatMap;
use crate::base::hash::hash64;
use crate::base::key::SeqNum;
use crate::base::sorted_map::SortedMap;
use crate::base::{Error, ErrorKind, Result};
use crate::log::Lsn;
use crate::log::view::ReadOnlyChain;
use crate::lsm::config::declarations::Declarations;
use crate::lsm::config::options::{Durability, Options};
use crate::lsm::core::integrity::IntegrityReport;
use crate::lsm::core::recovery::{Found, Known, ManifestContents, Replayed};
use crate::lsm::core::stats::{KeyStatistics, Statistics, pinned_bytes, sum_levels, sum_values};
use crate::lsm::data::batch::format::DEFAULT_KEYSPACE;
use crate::lsm::data::manifest::{is_unchanged, read_current};
use crate::lsm::data::table::{Table, TableInfo};
use crate::lsm::data::ttl::format::time_left;
use crate::lsm::data::ttl::{Clock, ReadPoint};
use crate::lsm::data::values::ValueFile;
use crate::lsm::files::cold;
use crate::lsm::files::file_names::{WAL_DIR, manifest_name};
use crate::lsm::handles::db::DB;
use crate::lsm::metrics::counters::Counters;
use crate::lsm::reads::cache::BlockCache;
use crate::lsm::reads::value::Value;
use crate::lsm::versions::db_iter::{Bounds, DbIterator, ReadView};
use crate::lsm::versions::internal_keyspaces::{CATALOG_KEYSPACE, recorded_version};
use crate::lsm::versions::tree::Tree;
use crate::lsm::versions::version::{ReplayedTree, SuperSource, SuperVersion};
use aidb_env::planted;
use aidb_env::{Env, Mutex, RwLock, hooks, read_file};
use std::io;
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How many times to try scanning a directory that keeps changing.
const ATTEMPTS: u32 = 20;
/// The initial delay between attempts, which doubles each time.
const RETRY_DELAY_MIN: Duration = Duration::from_micros(100);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(20);

/// A read-only view of a database directory. Clones are cheap and share their state, so refreshing one refreshes all.
///
/// ```
/// # use aidb_engine as aidb;
/// # let dir = tempfile::tempdir()?;
/// let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
/// db.put("key", "old")?;
/// let view = aidb::DB::open_read_only(dir.path(), aidb::Options::default())?;
/// db.put("key", "new")?;
/// assert_eq!(view.get("key")?.unwrap(), b"old");
/// view.refresh()?;
/// assert_eq!(view.get("key")?.unwrap(), b"new");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct ReadOnly {
    inner: Arc<Inner>,
    /// The keyspace that this view reads.
    keyspace: u32,
    /// If set, commits after this sequence number are hidden.
    until: Option<SeqNum>,
    /// The scan that a snapshot reads instead of the latest one.
    pinned: Option<Arc<ScanState>>,
    guard: Option<Arc<FormatGuard>>,
}

struct Inner {
    env: Env,
    dir: PathBuf,
    options: Options,
    declarations: Declarations,
    cache: BlockCache,
    counters: Counters,
    seen: RwLock<Arc<ScanState>>,
    /// Serializes scans, so that an older result never replaces a newer one. Holds the last scan's resume point, if
    /// any.
    resume_point: Mutex<Option<ResumePoint>>,
}

/// The state needed to resume a scan from the end of the WAL.
struct ResumePoint {
    /// The MANIFEST's file number, and the offset where its edits end.
    manifest: (u64, u64),
    replayed: Replayed,
    chain: ReadOnlyChain,
    end: Lsn,
}

/// A scan's result, along with its resume point if it has one.
type Scan = (ScanState, Option<ResumePoint>);

/// The database state as of one scan.
struct ScanState {
    trees: Arc<SortedMap<u32, Arc<Tree>>>,
    /// Keyspace IDs by name, excluding the default keyspace.
    names: Arc<SortedMap<String, u32>>,
    at: ReadPoint,
    clock: Arc<Clock>,
    /// The encryption key id of each log segment.
    log_keys: Vec<u32>,
}

impl ScanState {
    /// Returns the memtables and tables of every keyspace.
    fn super_versions(&self) -> impl Iterator<Item = Arc<SuperVersion>> {
        self.trees.values().map(|tree| tree.current())
    }

    /// Returns the open tables by number.
    fn tables(&self) -> SortedMap<u64, Arc<Table>> {
        let mut tables = SortedMap::new();
        for current in self.super_versions() {
            tables.extend(current.version.tables().map(|(_, table)| (table.info().file_no, Arc::clone(table))));
        }
        tables
    }

    /// Returns the open blob files by number.
    fn values(&self) -> SortedMap<u64, Arc<ValueFile>> {
        let mut files = SortedMap::new();
        for current in self.super_versions() {
            files.extend(current.version.values().files().map(|file| (file.info().file_no, Arc::clone(file))));
        }
        files
    }
}

impl std::fmt::Debug for ReadOnly {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadOnly").field("path", &self.path()).field("keyspace", &self.keyspace).finish_non_exhaustive()
    }
}

impl DB {
    /// Opens the engine in directory `path` for reading, while another process may write it; see [`ReadOnly`].
    ///
    /// Only read-related options apply: the block cache, the memtable size for WAL replay, the encryption keys and the
    /// merge operator. The operator is used for every keyspace whose merges were written with it.
    ///
    /// With the default [`Durability::Sync`], the view syncs any unsynced end of the WAL, so that it shows nothing that a
    /// power loss can undo. A weaker [`Options::durability`] skips that sync.
    ///
    /// # Errors
    /// [`InvalidArgument`](ErrorKind::InvalidArgument) if there is no engine or an option is out of range,
    /// [`Corruption`](ErrorKind::Corruption) naming the file, [`Key`](ErrorKind::Key) if the engine is encrypted and a
    /// key is missing or wrong, [`WouldBlock`](ErrorKind::WouldBlock) if the writer replaced its files faster than they
    /// could be opened, or an I/O error.
    pub fn open_read_only(path: impl AsRef<Path>, options: Options) -> Result<ReadOnly> {
        DB::open_read_only_in(Env::current(), path, options)
    }
}

impl DB {
    /// Like [`open_read_only`](DB::open_read_only), but runs in `env`.
    ///
    /// # Errors
    /// Same as [`open_read_only`](DB::open_read_only).
    pub fn open_read_only_in(env: Env, path: impl AsRef<Path>, options: Options) -> Result<ReadOnly> {
        Self::open_dir_read_only(env, path.as_ref(), options, Declarations::default())
    }

    pub(in crate::lsm) fn open_dir_read_only(
        env: Env,
        path: &Path,
        options: Options,
        declarations: Declarations,
    ) -> Result<ReadOnly> {
        options.validate()?;
        declarations.validate(&options)?;
        let options = Options { create_if_missing: false, error_if_exists: false, ..options }.within_budget();
        let cache = BlockCache::new(options.first_cache_bytes());
        let dir = env.disk().absolute(path);
        let env = cold::hold_both(&env, &dir, options.cold.as_ref())?;
        let context = ScanContext {
            env: &env,
            dir: &dir,
            options: &options,
            declarations: &declarations,
            cache: &cache,
            known: None,
        };
        let (seen, end) = context.scan_until_stable()?;
        let inner = Inner {
            dir,
            options,
            declarations,
            cache,
            counters: Counters::default(),
            seen: RwLock::new(Arc::new(seen)),
            resume_point: Mutex::new(end),
            env,
        };
        hooks::reached("lsm.read_only");
        Ok(ReadOnly { inner: Arc::new(inner), keyspace: DEFAULT_KEYSPACE, until: None, pinned: None, guard: None })
    }
}

impl ReadOnly {
    /// Catches up with the writer and returns the newest visible sequence number.
    ///
    /// Existing iterators and values do not change. After a power loss of the writer's machine the sequence number may
    /// be lower than before, because unsynced commits are lost.
    ///
    /// # Errors
    /// Same as [`DB::open_read_only`]. The view then keeps its previous state. A [`snapshot`](Self::snapshot)
    /// cannot be refreshed.
    pub fn refresh(&self) -> Result<SeqNum> {
        if self.pinned.is_some() {
            return Err(Error::invalid_argument("a snapshot cannot be refreshed; refresh the view that it came from"));
        }
        let Inner { env, dir, options, declarations, cache, .. } = &*self.inner;
        let mut last_end = self.inner.resume_point.lock();
        let known = self.seen();
        let context = ScanContext { env, dir, options, declarations, cache, known: Some(&known) };
        let (seen, end) = last_end
            .take()
            .and_then(|end| context.resume(&known, end))
            .unwrap_or_else(|| context.scan_until_stable())?;
        *last_end = end;
        let seq = seen.at.seq;
        let before = std::mem::replace(&mut *self.inner.seen.write(), Arc::new(seen));
        drop(before);
        Ok(seq)
    }

    /// Returns a view that keeps showing the current state when this one is [refreshed](Self::refresh). So do the
    /// keyspaces and maps that are opened from it.
    pub fn snapshot(&self) -> ReadOnly {
        ReadOnly { pinned: Some(self.seen()), ..self.clone() }
    }

    /// Returns a view at `seq`, which must belong to a snapshot that was held while these files were written.
    #[doc(hidden)]
    pub fn as_of(&self, seq: SeqNum) -> ReadOnly {
        ReadOnly { until: Some(seq), ..self.clone() }
    }

    /// Returns how far the wall clock is ahead of the TTL clock in microseconds, or `None` if nothing can expire.
    #[doc(hidden)]
    pub fn clock_skew(&self) -> Option<i64> {
        self.seen().clock.skew(&self.inner.env)
    }

    /// Returns when the value of `key` expires, in microseconds since 1970.
    #[doc(hidden)]
    pub fn expiry(&self, key: &[u8]) -> Result<Option<u64>> {
        let (current, view) = self.current()?;
        current.get(key, view.seq, &self.inner.counters)?.map_or(Ok(None), |found| current.expiry(key, found, &view))
    }

    /// Returns the time from now until the value of `key` expires; see [`DB::ttl`].
    ///
    /// A value that has expired but is still visible here has zero time left.
    ///
    /// # Errors
    /// Same as [`get`](Self::get).
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>> {
        let seen = self.seen();
        let expiry = self.expiry(key.as_ref())?.filter(|expiry| *expiry > seen.at.time);
        Ok(expiry.map(|expiry| time_left(expiry, seen.clock.now(&self.inner.env))))
    }

    pub(crate) fn keyspace_id(&self) -> u32 {
        self.keyspace
    }

    /// See [`Keyspace::recorded_version`](crate::Keyspace::recorded_version).
    pub(crate) fn recorded_version(&self) -> Option<u32> {
        recorded_version(&self.seen().names, self.keyspace)
    }

    pub(crate) fn keyspace_by_id(&self, keyspace: u32) -> ReadOnly {
        ReadOnly { keyspace, guard: None, ..self.clone() }
    }

    /// Makes reads fail whenever the catalog has a record at `key` that is not accepted.
    pub(crate) fn guarded(self, conditions: Vec<RecordCondition>) -> ReadOnly {
        ReadOnly { guard: Some(Arc::new(FormatGuard::new(conditions))), ..self }
    }

    fn read_catalog(&self, seen: &Arc<ScanState>, key: &[u8]) -> Result<Option<Value>> {
        let Some(catalog) = seen.names.get(CATALOG_KEYSPACE) else { return Ok(None) };
        ReadOnly { pinned: Some(Arc::clone(seen)), ..self.keyspace_by_id(*catalog) }.get(key)
    }

    fn seen(&self) -> Arc<ScanState> {
        self.pinned.clone().unwrap_or_else(|| Arc::clone(&self.inner.seen.read()))
    }

    /// Returns the memtables and tables of the keyspace, with the read point.
    fn current(&self) -> Result<(Arc<SuperVersion>, ReadView)> {
        let seen = self.seen();
        let at = ReadPoint { seq: self.until.unwrap_or(seen.at.seq), ..seen.at };
        match seen.trees.get(&self.keyspace) {
            Some(tree) => {
                if let Some(guard) = &self.guard {
                    guard.check(&tree.name, at.seq, &|key| self.read_catalog(&seen, key))?;
                }
                Ok((tree.current(), ReadView::at(at, tree.merger())))
            }
            None => Err(Error::invalid_argument(format_args!(
                "keyspace {} was dropped, or its map was migrated, copied or indexed; open it again by its name",
                self.keyspace
            ))),
        }
    }

    /// Returns a view of the keyspace `name` at the same moment. The two are refreshed together.
    ///
    /// # Errors
    /// [`NotFound`](ErrorKind::NotFound) if the keyspace did not exist at the last scan.
    pub fn keyspace(&self, name: &str) -> Result<ReadOnly> {
        match self.seen().names.get(name) {
            Some(id) => Ok(self.keyspace_by_id(*id)),
            None => {
                let dir = self.path().display();
                Err(Error::not_found(format_args!("there is no keyspace {name:?} in {dir}")))
            }
        }
    }

    /// Returns the names of all keyspaces except the default one, in the order of their IDs.
    pub fn keyspaces(&self) -> Vec<String> {
        let seen = self.seen();
        let named = seen.trees.values().filter(|tree| tree.is_listed());
        named.map(|tree| tree.name.clone()).collect()
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// Corruption or an I/O error in a table that may hold the key, or [`InvalidArgument`](ErrorKind::InvalidArgument)
    /// if the keyspace was dropped before the last refresh.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        let (current, view) = self.current()?;
        let key = key.as_ref();
        match current.get(key, view.seq, &self.inner.counters)? {
            None => Ok(None),
            Some(found) => current.resolve(key, found, &view),
        }
    }

    /// Looks up all `keys` at a single point in time; see [`DB::multi_get`].
    ///
    /// # Errors
    /// Fails if [`get`](Self::get) would fail for any of the keys.
    pub fn multi_get<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Result<Vec<Option<Value>>> {
        let (current, view) = self.current()?;
        current.get_many(&Vec::from_iter(keys), view.seq, &self.inner.counters, || view)
    }

    pub(crate) fn block_cache(&self) -> &BlockCache {
        &self.inner.cache
    }

    /// Starts the reads that gets of `keys` will make. Errors are left for those to report.
    pub(crate) fn start_gets(&self, keys: &[Value]) {
        if let Ok((current, view)) = self.current() {
            current.start_gets(keys, view.seq);
        }
    }

    /// Returns true if `key` has a value.
    ///
    /// # Errors
    /// Same as [`get`](Self::get).
    pub fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        let (current, view) = self.current()?;
        let key = key.as_ref();
        match current.get(key, view.seq, &self.inner.counters)? {
            None => Ok(false),
            Some(found) => current.holds(key, found, &view),
        }
    }

    fn iter_within(&self, bounds: Bounds) -> DbIterator {
        match self.current() {
            Ok((current, view)) => DbIterator::new(Box::new(SuperSource(current)), view, bounds),
            Err(error) => DbIterator::failed(error, bounds),
        }
    }

    /// Iterates over all keys in order, from either end. An error comes as the last item.
    pub fn iter(&self) -> DbIterator {
        self.range::<[u8; 0]>(..)
    }

    /// Iterates over the keys in `range`.
    pub fn range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> DbIterator {
        self.iter_within(Bounds::from_range(&range))
    }

    /// Iterates over the keys from `low` up to but not including `high`.
    pub fn scan(&self, low: impl AsRef<[u8]>, high: impl AsRef<[u8]>) -> DbIterator {
        self.range(low.as_ref()..high.as_ref())
    }

    /// Iterates over the keys that begin with `prefix`.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> DbIterator {
        self.iter_within(Bounds::from_prefix(prefix.as_ref()))
    }

    /// Returns the newest visible sequence number.
    pub fn visible_seq(&self) -> SeqNum {
        self.seen().at.seq
    }

    /// Returns the directory.
    pub fn path(&self) -> &Path {
        &self.inner.dir
    }

    /// Returns the keyspace's tables, each with its level. Level 0 is sorted newest first, other levels by key.
    ///
    /// # Errors
    /// [`InvalidArgument`](ErrorKind::InvalidArgument) if the keyspace was dropped before the last refresh.
    pub fn tables(&self) -> Result<Vec<(usize, TableInfo)>> {
        Ok(self.current()?.0.version.infos())
    }

    /// Reads and checks every block of every table in all keyspaces. The log was checked when it was read.
    pub fn verify(&self) -> IntegrityReport {
        let mut report = IntegrityReport::default();
        for current in self.seen().super_versions() {
            current.version.verify(&mut report, &|| Ok(())).expect("the check is never cancelled");
        }
        report
    }

    /// Returns sizes for all keyspaces and this view's read counters. The writer's counters are not available.
    pub fn statistics(&self) -> Statistics {
        let seen = self.seen();
        let cache = &self.inner.cache;
        let counters = &self.inner.counters;
        let trees: Vec<_> = seen.super_versions().collect();
        let (value_files, value_bytes, value_garbage_bytes) = sum_values(&trees);
        let full = || trees.iter().concat_map(|current| &current.immutables);
        let table_keys = trees.iter().concat_map(|current| current.version.key_ids());
        Statistics {
            keys: KeyStatistics::count(table_keys, seen.log_keys.iter().copied()),
            levels: sum_levels(trees.iter().map(|current| current.version.level_statistics())),
            keyspaces: trees.len() as u64 - 1,
            visible_seq: seen.at.seq,
            memtable_bytes: trees.iter().map(|current| current.memtable.bytes() as u64).sum(),
            immutable_memtables: full().count() as u64,
            immutable_memtable_bytes: full().map(|full| full.memtable.bytes() as u64).sum(),
            cache_hits: cache.hits(),
            cache_misses: cache.misses(),
            cache_bytes: cache.bytes(),
            cache_capacity_bytes: cache.capacity_bytes(),
            pinned_bytes: pinned_bytes(&trees),
            table_reads: cache.reads(),
            table_read_bytes: cache.read_bytes(),
            value_files,
            value_bytes,
            value_garbage_bytes,
            filter_hits: counters.filter_hits(),
            filter_misses: counters.filter_misses.get(),
            ..Statistics::default()
        }
        .summed()
    }
}

/// The inputs of a scan.
struct ScanContext<'a> {
    env: &'a Env,
    dir: &'a Path,
    options: &'a Options,
    declarations: &'a Declarations,
    cache: &'a BlockCache,
    /// The previous scan's result, whose open files can be reused.
    known: Option<&'a ScanState>,
}

impl ScanContext<'_> {
    /// Resumes the scan that produced `known` if only the WAL has grown. Returns `None` if a full scan is needed.
    fn resume(&self, known: &ScanState, last: ResumePoint) -> Option<Result<Scan>> {
        let ResumePoint { manifest, mut replayed, chain, end } = last;
        let wal_dir = self.dir.join(WAL_DIR);
        if !is_unchanged(self.env, self.dir, manifest) {
            return None;
        }

        let metadata = |replayed: &Replayed| (replayed.ingested, replayed.switches, replayed.clock);
        let before = metadata(&replayed);
        let end = chain.replay_after(end, &mut |frame| replayed.apply(self.env, frame, self.options, &wal_dir)).ok()?;
        if let Err(error) = self.sync(&chain, &replayed, known.at.seq) {
            return Some(Err(error));
        }
        let at = ReadPoint { seq: replayed.seen(), time: known.clock.now(self.env) };
        let trees = Arc::clone(&known.trees);
        let names = Arc::clone(&known.names);
        let clock = Arc::clone(&known.clock);
        let seen = ScanState { trees, names, at, clock, log_keys: chain.key_ids() };
        (metadata(&replayed) == before).then(|| Ok((seen, Some(ResumePoint { manifest, replayed, chain, end }))))
    }

    /// Makes the replayed commits durable if there are any after `synced`, and the options ask for it.
    fn sync(&self, chain: &ReadOnlyChain, replayed: &Replayed, synced: SeqNum) -> Result<()> {
        if self.options.durability != Durability::Sync || replayed.seen() <= synced {
            return Ok(());
        }
        chain.sync_to(replayed.end)
    }

    /// Retries until a scan completes without the directory changing.
    fn scan_until_stable(&self) -> Result<Scan> {
        let mut delay = RETRY_DELAY_MIN;
        // The MANIFEST that was current before the scan. Only read after a failure that a concurrent change could
        // explain.
        let mut before = None;
        let mut last = None;
        let mut has_changed = false;
        for _ in 0..ATTEMPTS {
            let scanned = self.scan_once();
            if let Ok((seen, false)) = scanned {
                return Ok(seen);
            }

            let after = self.manifest_fingerprint();
            let is_same = before.as_ref() == Some(&after);
            planted!("read_only_looks_once" => let is_same = true);
            has_changed |= before.is_some() && !is_same;
            before = Some(after);
            let error = match scanned {
                Ok((seen, _)) if is_same => return Ok(seen),
                // The WAL has an ingest that may have been installed after the MANIFEST was read.
                Ok(_) => Error::invalid_argument("tables were ingested"),
                // Missing files are retried, because a segment can be briefly absent while a writer opens the WAL.
                Err(error) if is_same && *error.kind() != ErrorKind::NotFound && !is_missing_file(&error) => {
                    return Err(error);
                }
                Err(error) => error,
            };

            hooks::reached("lsm.read_only_retry");
            last = Some(error);
            self.env.sleep(delay);
            delay = (2 * delay).min(RETRY_DELAY_MAX);
        }

        if let Some(error) = last.take_if(|error| !has_changed && is_missing_file(error)) {
            return Err(error);
        }
        let dir = self.dir.display();
        let last = last.map_or_else(String::new, |error| error.to_string());
        let what =
            format!("{dir} changed during each of {ATTEMPTS} attempts to read it, try again; last error: {last}");
        Err(Error::wrap(ErrorKind::WouldBlock, io::Error::other(what)))
    }

    /// Returns the current MANIFEST's number and hash. Its length would not reveal edits, since it is preallocated.
    fn manifest_fingerprint(&self) -> Option<(u64, u64)> {
        let number = read_current(self.env, self.dir).ok()?;
        let bytes = read_file(self.env.disk(), &self.dir.join(manifest_name(number))).ok()?;
        Some((number, hash64(&bytes, 0)))
    }

    /// Scans once. Also returns whether the log contains an ingest.
    fn scan_once(&self) -> Result<(Scan, bool)> {
        let mut found = Found::list(self.env, self.dir)?;
        let mut durable = found.read_manifest(self.env, self.options)?;
        if let Some(cold) = cold::find(self.env, self.dir, self.options.cold.as_ref(), durable.cold_tables())? {
            found.list_cold(self.env, cold)?;
        }

        let (tables, files) = self.known.map(|known| (known.tables(), known.values())).unwrap_or_default();
        let table = |number| tables.get(&number).cloned();
        let values = |number| files.get(&number).cloned();
        let known = Known { table: &table, values: &values };
        let mut versions = SortedMap::new();
        for (keyspace, tree) in &durable.trees {
            let version = found.open_tree(self.env, self.options, self.cache, tree, &known)?;
            versions.insert(*keyspace, version);
        }

        planted!("read_only_removes_orphans" => {
            let live = durable.trees.values().concat_map(ReplayedTree::files).collect();
            found.remove_orphans(self.env, &live, read_current(self.env, self.dir)?);
        });
        let mut replayed = Replayed::new(&durable);
        let log = replay(self.env, self.dir, self.options, &durable, &mut replayed)?;
        if let Some((chain, _)) = &log {
            chain.check_tail()?;
            self.sync(chain, &replayed, durable.position.seq)?;
        }
        let trees = replayed.join(std::mem::take(&mut durable.trees), versions, self.options);
        let trees: SortedMap<_, _> = trees.into_iter().map(|(keyspace, state)| (keyspace, state.tree)).collect();
        for tree in trees.values() {
            if let Some(declared) = self.declarations.options(&tree.name) {
                tree.check_operator(declared.merge_operator.as_deref())?;
                tree.configure(declared.over(self.options));
            }
        }
        let named = trees.values().filter(|tree| tree.id != DEFAULT_KEYSPACE);
        let names = Arc::new(named.map(|tree| (tree.name.clone(), tree.id)).collect());

        // Time never goes backward between two scans. Nor may it precede the writer's last flush, which may have dropped
        // the expired half of a batch.
        let recorded = replayed.clock.and_then(|reading| reading.fields().0).unwrap_or(0);
        let before = self.known.map(|known| &known.clock);
        let before = before.filter(|clock| clock.is_used() && clock.now(self.env) >= recorded);
        let clock = before.map_or_else(|| Arc::new(Clock::new(self.env, replayed.clock)), Arc::clone);
        let at = ReadPoint { seq: replayed.seen(), time: clock.now(self.env) };
        let log_keys = log.as_ref().map(|(chain, _)| chain.key_ids()).unwrap_or_default();
        let seen = ScanState { trees: Arc::new(trees), names, at, clock, log_keys };
        let has_ingest = replayed.ingested.is_some();
        let end = if replayed.is_unsettled() { None } else { log.zip(durable.file) };
        Ok(((seen, end.map(|((chain, end), manifest)| ResumePoint { manifest, replayed, chain, end })), has_ingest))
    }
}

/// Replays the WAL in `dir` without modifying it. Returns the WAL and its end position, or `None` if there is no WAL.
pub(super) fn replay(
    env: &Env,
    dir: &Path,
    options: &Options,
    durable: &ManifestContents,
    replayed: &mut Replayed,
) -> Result<Option<(ReadOnlyChain, Lsn)>> {
    planted!("read_only_without_log" => return Ok(None));
    let wal_dir = dir.join(WAL_DIR);
    let required_end = durable.required_wal_end();
    let missing = || Error::corruption(&wal_dir, 0, "the log is missing");
    if env.disk().list(&wal_dir).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
        return if required_end.is_some() { Err(missing()) } else { Ok(None) };
    }

    let chain = ReadOnlyChain::open(env.clone(), &wal_dir, options.encryption.clone())?;
    if required_end.is_some() && chain.key_ids().is_empty() {
        return Err(missing());
    }

    let end = chain.replay(durable.position.lsn, &mut |frame| replayed.apply(env, frame, options, &wal_dir))?;
    if let Some(required_end) = required_end.filter(|required_end| end < *required_end) {
        // Prefer an error that names the segment.
        chain.check_tail()?;
        let what = format_args!("the log ends at {end}, but the manifest needs it up to {required_end}");
        return Err(Error::corruption(&wal_dir, end.0, what));
    }
    replayed.check_complete(&wal_dir, end)?;
    Ok(Some((chain, end)))
}

/// Returns true if the error is a missing file.
fn is_missing_file(error: &Error) -> bool {
    let source = std::error::Error::source(error).and_then(|source| source.downcast_ref::<io::Error>());
    source.is_some_and(|source| source.kind() == io::ErrorKind::NotFound)
}

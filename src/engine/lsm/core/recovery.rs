//! Recovery: loads the durable state on open, and verifies that it is complete before modifying anything.
//!
//! On the opener's thread, with the directory locked:
//!
//! 1. List the directory. If `CURRENT` is missing but tables exist, fail without changing anything.
//! 2. Read the MANIFEST that `CURRENT` points to, which yields the keyspaces, tables, last sequence number and WAL
//!    position. Every table and blob file must exist. If it refers to a cold directory (slower storage for the bottom
//!    levels), lock and list that too.
//! 3. Replay the log from that position into memtables. Sequence numbers must continue without a gap. Operations that a
//!    keyspace's tables already hold are skipped, and so are those of dropped keyspaces. The log must reach as far as
//!    the tables of each keyspace, and as it did at the last open or clean close. It must not continue after an ingest
//!    that the MANIFEST does not record.
//! 4. Write a new MANIFEST with the same content, durably, and switch `CURRENT` to it.
//! 5. Remove files that the MANIFEST does not list. A crash at any point leaves either the old or the new MANIFEST in
//!    effect, and the two are equivalent.
//!
//! If the disk lacks space for step 4 even after shrinking the reserve (a ballast file), the engine opens under the old
//! MANIFEST and serves reads. The first write does steps 4 and 5, and is refused while there is no space.
//!
//! File numbers continue after the highest one in the MANIFEST and in both directories, so none is reused.

use super::commit::{CommitQueue, Leader};
use super::compaction::{CompactionSchedule, RateLimiter};
use super::disk_full::SpaceMonitor;
use super::expiry_holds::ExpiryHolds;
use super::isolation::locks::LockTable;
use super::log_thread::LogThread;
use super::memory::MemoryAccount;
use super::overdraft::Overdraft;
use super::pending_syncs::PendingSyncs;
use super::pipeline::Pipeline;
use super::recovery_report::RecoveryReport;
use super::snapshots::SnapshotRegistry;
use super::stall::WriteStall;
use super::state::{Core, State, whole};
use super::tree_index::TreeIndex;
use crate::base::concat_map::ConcatMap;
use crate::base::file_check::hold_and_lock;
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::base::logging;
use crate::base::sorted_map::{SortedMap, SortedSet};
use crate::base::{Error, ErrorKind, Result};
use crate::log::compact::Layout;
use crate::log::knobs as log_knobs;
use crate::log::{Frame, Log, LogOptions, Lsn};
use crate::lsm::config::events::Events;
use crate::lsm::config::knobs;
use crate::lsm::config::options::Options;
use crate::lsm::data::batch::format::DEFAULT_KEYSPACE;
use crate::lsm::data::batch::format::{NOWHERE, Record};
use crate::lsm::data::batch::frame::records_of;
use crate::lsm::data::manifest::format::VersionEdit;
use crate::lsm::data::manifest::{Manifest, read_current, read_manifest};
use crate::lsm::data::table::Table;
use crate::lsm::data::ttl::{Clock, Reading};
use crate::lsm::data::values::ValueFile;
use crate::lsm::files::cold::{self, Pair};
use crate::lsm::files::corruption::WAY_OUT;
use crate::lsm::files::file_names::{
    COLD, COLD_TEMPORARY, FileType, INCOMPLETE, REPAIRING, WAL_DIR, table_path, value_path,
};
use crate::lsm::files::gate::{Gate, GateEvent, Mark};
use crate::lsm::metrics::counters::Counters;
use crate::lsm::metrics::timings::Timings;
use crate::lsm::reads::cache::BlockCache;
use crate::lsm::versions::internal_keyspaces::staged_name;
use crate::lsm::versions::tree::{
    ActiveMemtable, CommitPosition, ImmutableMemtable, RecoveredTree as FoundTree, Tree, TreeState,
};
use crate::lsm::versions::version::{Edits, ReplayedTree, TableMap, Version};
use aidb_env::planted;
use aidb_env::{Condvar, DirLock, Env, Mutex, hooks, memory_limit};
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

/// Opens `dir` without starting threads.
pub(in crate::lsm) fn open(env: Env, dir: &Path, options: Options) -> Result<Core> {
    options.validate()?;
    let dir = &*env.disk().absolute(dir);
    let (env, dir_lock) = lock(&env, dir, &options)?;
    let mut found = Found::list(&env, dir)?;
    let mut durable = found.read_manifest(&env, &options)?;
    durable.trees.retain(|id, tree| tree.name != staged_name(*id));
    if let Some(marker) = &durable.marker {
        hooks::observe(&GateEvent::FoundMark(marker.need(dir)?.release));
    }

    let gate = Gate::open(dir, durable.marker.as_ref(), options.compatible_with)?;
    let pair = Pair::lock(&env, dir, options.cold.as_ref(), durable.cold_tables())?;
    let env = pair.as_ref().map_or(env, |pair| pair.env.clone());
    if pair.is_some()
        && let Some(cold) = &options.cold
    {
        found.list_cold(&env, cold.dir.clone())?;
    }

    let events = Events::start(&env, options.listener.clone());
    let events = events.map_err(|error| Error::io("start a thread for", dir, error))?;
    let cache = BlockCache::new(options.first_cache_bytes());
    let mut versions = SortedMap::new();
    for (keyspace, tree) in &durable.trees {
        versions.insert(*keyspace, found.open_tree(&env, &options, &cache, tree, &Known::default())?);
    }

    let manifest_no = durable.next_file.max(found.next_number());
    planted!("file_number_reused" => let manifest_no = durable.next_file);
    let live: SortedSet<_> = durable.trees.values().concat_map(ReplayedTree::files).collect();
    let within_budget = options.clone().within_budget();
    let layout = if durable.has_compact_wal { Layout::Compact } else { Layout::Full };
    // A crash may have interrupted the switch to this MANIFEST, whose marker must be durable before a compact segment is.
    if layout == Layout::Compact && found.has_several_manifests() {
        env.disk().sync_dir(dir).map_err(|error| Error::io("sync directory", dir, error))?;
    }
    let (log, mut replayed, recovery) = replay_log(&env, dir, &within_budget, layout, &durable)
        .map_err(|error| if error.lacks_way_out() { error.with_way_out(WAY_OUT, false) } else { error })?;
    gate.set_marks_compact_wal(log.has_compact_segments());
    let trees = replayed.join(durable.trees, versions, &within_budget);
    if !options.wal && trees.len() > 1 {
        return Err(no_log_for_keyspaces());
    }

    trees[&DEFAULT_KEYSPACE].tree.check_operator(options.merge_operator.as_deref())?;
    let inherited_seq = durable.inherited_seq.unwrap_or(replayed.last_seq);
    let clock = Arc::new(Clock::new(&env, replayed.clock));
    let (time, wall) = clock.to_record(&env);
    let edit = VersionEdit {
        next_file: Some(manifest_no + 1),
        last_seq: Some(durable.position.seq),
        inherited_seq: Some(inherited_seq),
        wal_lsn: Some(durable.position.lsn),
        wal_end: Some(log.durable_content_end()),
        next_keyspace: Some(durable.next_keyspace),
        clock: time,
        wall,
        settled: Some(replayed.last_seq),
        trees: whole(&trees),
        mark: gate.with_wal_marker(gate.marker()),
    };

    planted!("orphans_deleted_before_manifest_switch" => found.remove_orphans(&env, &live, manifest_no));
    pair.as_ref().map_or(Ok(()), |pair| pair.settle(&env))?;
    let space = SpaceMonitor::open(&env, dir);
    let keys = options.encryption.as_ref();
    let manifest = match space.with_reserve(|| Manifest::prepare(&env, dir, manifest_no, &edit, keys)) {
        Err(error) if *error.kind() == ErrorKind::NoSpace => {
            let Some((file_no, end)) = durable.file else { return Err(error) };
            let last = ((durable.position.seq, durable.position.lsn), durable.settled);
            let inherited = Manifest::inherit(&env, dir, file_no, last, found.orphans(&live, manifest_no))?;
            // Readers must not see an edit that a failed sync has lost. The next open will not find it either.
            if read_manifest(&env, dir, file_no, keys)?.1 != end {
                return Err(error);
            }
            inherited
        }
        prepared => prepared?.make_current().inspect(|_| found.remove_orphans(&env, &live, manifest_no))?,
    };
    let is_unmarked = gate.marker().is_none() && manifest.orphans().is_none();
    if is_unmarked && options.cold.is_none() && found.main.kinds.contains(&FileType::Cold) {
        cold::remove_explanation(&env, dir)?;
    }

    space.reserve.cover(manifest.bytes());
    space.reserve.fill();
    let last_seq = replayed.last_seq;
    planted!("seq_reused_after_recovery" => let last_seq = durable.position.seq);
    let dir_locks = pair.into_iter().map(|pair| pair.lock).chain([dir_lock]).collect();
    let had_records = replayed.last_seq > durable.position.seq;
    let log_end = if had_records { log.position().0 } else { durable.position.lsn };
    let unlogged = (!options.wal).then_some(log_end);
    let parts = Parts {
        env,
        dir,
        options,
        dir_locks,
        cache,
        trees,
        clock,
        log,
        unlogged,
        manifest,
        space,
        events,
        gate,
        recovery,
        inherited_seq,
    };
    Ok(parts.into_core(durable.next_keyspace, last_seq, manifest_no + 1))
}

/// Locks `dir`, and returns the environment that holds it.
pub(in crate::lsm) fn lock(env: &Env, dir: &Path, options: &Options) -> Result<(Env, DirLock)> {
    if options.create_if_missing {
        env.disk().create_dir_all(dir).map_err(|error| Error::io("create directory", dir, error))?;
    }
    planted!("directory_not_held" => return Ok((env.clone(), hold_and_lock(env, dir)?.1)));
    hold_and_lock(env, dir)
}

/// The state recorded in the MANIFEST.
pub(in crate::lsm) struct ManifestContents {
    pub(in crate::lsm) trees: SortedMap<u32, ReplayedTree>,
    pub(in crate::lsm) next_file: u64,
    pub(in crate::lsm) next_keyspace: u32,
    /// The last recorded TTL clock reading.
    pub(in crate::lsm) clock: Option<Reading>,
    /// The outcome of every ingest up to this sequence number is known. `None` for older MANIFEST formats.
    pub(in crate::lsm) settled: Option<SeqNum>,
    pub(in crate::lsm) position: CommitPosition,
    /// The WAL exists, and was durable up to this position. `None` if no release since 0.6.0 has recorded that.
    pub(in crate::lsm) wal_end: Option<Lsn>,
    /// The last commit that may be from a release before 0.6.0. `None` if all of them may be.
    pub(in crate::lsm) inherited_seq: Option<SeqNum>,
    /// The format marker, which names the minimum release for the data apart from the WAL.
    pub(in crate::lsm) marker: Option<Mark>,
    /// Whether the stored marker also allows compact frames in the WAL.
    pub(in crate::lsm) has_compact_wal: bool,
    /// The MANIFEST's file number and the offset after its last edit, if it was found through `CURRENT`.
    pub(in crate::lsm) file: Option<(u64, u64)>,
}

impl ManifestContents {
    /// Builds the contents from the edits in MANIFEST `file_no`. Returns `None` if a required field is missing.
    pub(in crate::lsm) fn of(edits: Edits, file_no: u64) -> Option<ManifestContents> {
        let Edits { scalars, trees } = edits;
        let marker = scalars.mark.as_ref().and_then(Mark::without_compact_wal);
        Some(ManifestContents {
            next_file: scalars.next_file?.max(file_no + 1),
            next_keyspace: scalars.next_keyspace.unwrap_or(DEFAULT_KEYSPACE + 1),
            clock: Reading::of(scalars.clock, scalars.wall),
            settled: scalars.settled,
            position: CommitPosition { lsn: scalars.wal_lsn?, seq: scalars.last_seq? },
            wal_end: scalars.wal_end,
            inherited_seq: scalars.inherited_seq,
            has_compact_wal: marker != scalars.mark,
            marker,
            file: None,
            trees,
        })
    }

    /// Returns the position that the WAL must reach, or `None` if there may be no WAL yet, as in a new checkpoint.
    pub(in crate::lsm) fn required_wal_end(&self) -> Option<Lsn> {
        self.wal_end.max(Some(self.position.lsn).filter(|lsn| *lsn > Lsn(0)))
    }

    /// Returns the number of tables in the cold directory.
    pub(in crate::lsm) fn cold_tables(&self) -> usize {
        let tables = self.trees.values().concat_map(|tree| tree.tables.values());
        tables.filter(|(_, info)| info.is_cold).count()
    }
}

/// Listings of the main and cold directories.
pub(in crate::lsm) struct Found<'a> {
    dir: &'a Path,
    main: DirListing,
    /// Set by [`list_cold`](Self::list_cold).
    cold: Option<(PathBuf, DirListing)>,
}

/// The files in one directory.
struct DirListing {
    kinds: Vec<FileType>,
    /// Table sizes by file number.
    bytes: SortedMap<u64, u64>,
    /// Blob file sizes by file number.
    value_bytes: SortedMap<u64, u64>,
}

/// Callbacks that look up already open files by number.
pub(in crate::lsm) struct Known<'a> {
    pub(in crate::lsm) table: &'a dyn Fn(u64) -> Option<Arc<Table>>,
    pub(in crate::lsm) values: &'a dyn Fn(u64) -> Option<Arc<ValueFile>>,
}

impl Default for Known<'_> {
    fn default() -> Self {
        Known { table: &|_| None, values: &|_| None }
    }
}

impl DirListing {
    fn new(env: &Env, dir: &Path) -> Result<DirListing> {
        let entries = env.disk().list(dir).map_err(|error| Error::io("list", dir, error))?;
        let files: Vec<_> = entries.iter().filter(|entry| !entry.is_dir).collect();
        let kinds = files.iter().map(|entry| FileType::parse(&entry.name)).collect();
        let table_bytes =
            |entry: &&aidb_env::DirEntry| FileType::parse(&entry.name).table().map(|number| (number, entry.bytes));
        let value_bytes = |entry: &&aidb_env::DirEntry| match FileType::parse(&entry.name) {
            FileType::Values(number) => Some((number, entry.bytes)),
            _ => None,
        };
        let value_bytes = files.iter().filter_map(value_bytes).collect();
        Ok(DirListing { kinds, bytes: files.iter().filter_map(table_bytes).collect(), value_bytes })
    }
}

impl<'a> Found<'a> {
    pub(in crate::lsm) fn list(env: &Env, dir: &'a Path) -> Result<Found<'a>> {
        Ok(Found { dir, main: DirListing::new(env, dir)?, cold: None })
    }

    fn has_several_manifests(&self) -> bool {
        self.main.kinds.iter().filter(|kind| matches!(kind, FileType::Manifest(_))).count() > 1
    }

    /// Lists the cold directory too.
    pub(in crate::lsm) fn list_cold(&mut self, env: &Env, dir: PathBuf) -> Result<()> {
        let listing = DirListing::new(env, &dir)?;
        // Refuse to create a new database here, because it would delete these tables as orphans.
        if let Some(number) = listing.bytes.keys().next()
            && !self.main.kinds.contains(&FileType::Current)
        {
            return Err(self.missing_current_error(&table_path(&dir, *number)));
        }
        self.cold = Some((dir, listing));
        Ok(())
    }

    /// Returns one more than the highest file number found.
    fn next_number(&self) -> u64 {
        let cold = self.cold.iter().map(|(_, listing)| listing);
        let kinds = cold.chain([&self.main]).concat_map(|listing| &listing.kinds);
        kinds.filter_map(|kind| kind.number()).max().map_or(1, |number| number + 1)
    }

    /// Returns a table's path and, if the file exists, its size.
    fn table(&self, number: u64, is_cold: bool) -> (PathBuf, Option<u64>) {
        let (dir, listing) = match &self.cold {
            Some((dir, listing)) if is_cold => (&**dir, listing),
            _ => (self.dir, &self.main),
        };
        (table_path(dir, number), listing.bytes.get(&number).copied())
    }

    pub(in crate::lsm) fn read_manifest(&self, env: &Env, options: &Options) -> Result<ManifestContents> {
        if self.main.kinds.contains(&FileType::Incomplete) {
            let dir = self.dir.display();
            return Err(Error::invalid_argument(format_args!(
                "{dir} is from a checkpoint, import or restore that did not finish (it contains {INCOMPLETE}): \
                 try again with a new directory"
            )));
        }

        if self.main.kinds.contains(&FileType::Repairing) {
            let dir = self.dir.display();
            return Err(Error::invalid_argument(format_args!(
                "a repair of {dir} did not finish (it contains {REPAIRING}): run it again"
            )));
        }

        if !self.main.kinds.contains(&FileType::Current) {
            return self.create(options);
        }
        if options.error_if_exists {
            let dir = self.dir.display();
            return Err(Error::invalid_argument(format_args!(
                "{dir} already contains a database and error_if_exists is set"
            )));
        }

        let file_no = read_current(env, self.dir)?;
        let (edits, end) = read_manifest(env, self.dir, file_no, options.encryption.as_ref())?;
        let path = self.dir.join(crate::lsm::files::file_names::manifest_name(file_no));
        let corruption = |reason: &str| Error::corruption(&path, 0, reason);
        let missing = || corruption("manifest without file number, sequence number or log position");
        let contents = ManifestContents::of(Edits::replay(&edits).map_err(corruption)?, file_no).ok_or_else(missing)?;
        if let Some(marker) = &contents.marker {
            marker.need(self.dir)?;
        }
        Ok(ManifestContents { file: Some((file_no, end)), ..contents })
    }

    fn missing_current_error(&self, table: &Path) -> Error {
        let dir = self.dir.display();
        let reason = format_args!("{dir} has tables but no CURRENT file");
        Error::corruption(table, 0, reason).with_way_out("run `aidb repair` to rebuild it", false)
    }

    fn create(&self, options: &Options) -> Result<ManifestContents> {
        let dir = self.dir.display();
        if let Some(number) = self.main.bytes.keys().next() {
            return Err(self.missing_current_error(&table_path(self.dir, *number)));
        }

        if options.cold.is_none() && self.main.kinds.contains(&FileType::Cold) {
            return Err(Error::invalid_argument(format_args!(
                "{dir} contains no database, but its {COLD} file refers to a cold directory: set Options::cold \
                 to that directory, or start in an empty one"
            )));
        }

        if !options.create_if_missing {
            return Err(Error::invalid_argument(format_args!(
                "{dir} contains no database and create_if_missing is not set"
            )));
        }

        let trees = SortedMap::from([(DEFAULT_KEYSPACE, ReplayedTree::default())]);
        let next_keyspace = DEFAULT_KEYSPACE + 1;
        let position = CommitPosition::default();
        Ok(ManifestContents {
            trees,
            next_file: 1,
            next_keyspace,
            clock: None,
            settled: None,
            position,
            wal_end: None,
            inherited_seq: None,
            marker: None,
            has_compact_wal: false,
            file: None,
        })
    }

    /// Opens the tree's tables and blob files, reusing any that `known` already has open.
    pub(in crate::lsm) fn open_tree(
        &self,
        env: &Env,
        options: &Options,
        cache: &BlockCache,
        tree: &ReplayedTree,
        known: &Known<'_>,
    ) -> Result<Version> {
        let version = self.open_tables(env, options, cache, &tree.tables, known.table)?;
        let mut files = Vec::new();
        for info in tree.values.values() {
            let path = value_path(self.dir, info.file_no);
            let corruption = |reason: std::fmt::Arguments<'_>| Err(Error::corruption(&path, 0, reason));
            match self.main.value_bytes.get(&info.file_no) {
                None => return corruption(format_args!("the blob file is listed in the manifest but is missing")),
                Some(bytes) if *bytes != info.file_bytes => {
                    return corruption(format_args!(
                        "the blob file has {bytes} bytes, but the manifest records {}",
                        info.file_bytes
                    ));
                }
                Some(_) => {}
            }

            let file = match (known.values)(info.file_no) {
                Some(file) => file,
                None => {
                    let keys = options.encryption.as_ref();
                    Arc::new(ValueFile::open(env, &path, info.file_no, keys, cache.clone())?)
                }
            };

            if file.info() != info {
                return corruption(format_args!(
                    "the blob file has {} values, but the manifest records {}",
                    file.info().records,
                    info.records
                ));
            }
            files.push(file);
        }
        let with_values = version.with_values(&files);
        with_values.map_err(|(file_no, reason)| Error::corruption(&value_path(self.dir, file_no), 0, reason))
    }

    fn open_tables(
        &self,
        env: &Env,
        options: &Options,
        cache: &BlockCache,
        tables: &TableMap,
        known: &dyn Fn(u64) -> Option<Arc<Table>>,
    ) -> Result<Version> {
        let deepest = tables.values().map(|(level, _)| *level + 1).max().unwrap_or(0);
        let mut levels: Vec<Vec<Arc<Table>>> = (0..deepest.max(options.levels_max)).map(|_| Vec::new()).collect();
        for (number, (level, info)) in tables {
            let (path, size_on_disk) = self.table(*number, info.is_cold);
            match size_on_disk {
                None => return Err(Error::corruption(&path, 0, "the table is listed in the manifest but is missing")),
                Some(bytes) if bytes != info.file_bytes => {
                    let reason =
                        format_args!("the table has {bytes} bytes, but the manifest records {}", info.file_bytes);
                    return Err(Error::corruption(&path, bytes.min(info.file_bytes), reason));
                }
                Some(_) => {}
            }

            let table = match known(*number) {
                Some(table) => table,
                None => {
                    let keys = options.encryption.as_ref();
                    Arc::new(Table::recover(env, &path, info, keys, cache)?)
                }
            };
            if table.info() != info {
                return Err(Error::corruption(&path, 0, "the table's properties do not match the manifest"));
            }
            levels[*level].push(table);
        }

        let version = Version::sorted(levels);
        match version.overlap() {
            None => Ok(version),
            Some((level, a, b)) => {
                let reason = format_args!("it overlaps with table {b} in level {level}");
                Err(Error::corruption(&table_path(self.dir, a), 0, reason))
            }
        }
    }

    /// Returns the files that the new MANIFEST does not reference, including old MANIFESTs.
    ///
    /// Files are matched by both number and directory, because a power loss can bring back a deleted table after its
    /// number has been assigned to a table in the other directory.
    fn orphans(&self, live: &SortedSet<(u64, bool)>, manifest_no: u64) -> Vec<PathBuf> {
        let cold = self.cold.iter().map(|(dir, listing)| (&**dir, listing, true));
        let all = cold.chain([(self.dir, &self.main, false)]);
        let all = all.concat_map(|(dir, listing, is_cold)| listing.kinds.iter().map(move |kind| (dir, *kind, is_cold)));
        let orphan = |(dir, kind, is_cold): (&Path, FileType, bool)| match kind {
            FileType::Table(number) if !live.contains(&(number, is_cold)) => Some(table_path(dir, number)),
            FileType::Values(number) if !live.contains(&(number, is_cold)) => Some(value_path(dir, number)),
            FileType::Manifest(number) if number != manifest_no => {
                Some(dir.join(crate::lsm::files::file_names::manifest_name(number)))
            }
            FileType::ColdTemporary => Some(dir.join(COLD_TEMPORARY)),
            _ => None,
        };
        all.filter_map(orphan).collect()
    }

    /// Deletes the [`orphans`](Self::orphans). Failures are retried on the next open.
    pub(in crate::lsm) fn remove_orphans(&self, env: &Env, live: &SortedSet<(u64, bool)>, manifest_no: u64) {
        for path in self.orphans(live, manifest_no) {
            hooks::reached("lsm.orphan_removed");
            if let Err(error) = env.disk().remove(&path) {
                logging::warn!(path = %path.display(), %error, "cannot remove an orphan");
            }
        }
    }
}

/// The state rebuilt by WAL replay.
pub(in crate::lsm) struct Replayed {
    trees: SortedMap<u32, ReplayedMemtables>,
    next_keyspace: u32,
    /// The last recorded TTL clock reading.
    pub(in crate::lsm) clock: Option<Reading>,
    pub(in crate::lsm) last_seq: SeqNum,
    /// Frames before this position were already applied, or are in tables.
    from: Lsn,
    /// The end of the last frame that was applied.
    pub(in crate::lsm) end: Lsn,
    /// The sequence number of the last ingest seen in the WAL.
    pub(in crate::lsm) ingested: Option<SeqNum>,
    /// The last sequence number before that ingest.
    before_ingest: SeqNum,
    /// See [`ManifestContents::settled`].
    settled: Option<SeqNum>,
    /// Whether the WAL continues past an ingest that the MANIFEST does not record.
    pub(in crate::lsm) is_ingest_missing: bool,
    /// Number of memtable switches during replay.
    pub(in crate::lsm) switches: usize,
    /// The bytes replayed since the last memory check.
    unchecked_bytes: usize,
    /// The container's memory limit, which is read only for a long log.
    container_bytes: OnceLock<Option<u64>>,
}

/// One keyspace's memtables, as rebuilt by WAL replay.
#[derive(Default)]
struct ReplayedMemtables {
    /// Operations up to this sequence number are already in tables.
    flushed: SeqNum,
    /// The highest sequence number in any table, which can exceed `flushed` after an ingest.
    newest: SeqNum,
    /// Whether the MANIFEST records a merge operator.
    has_merge_operator: bool,
    full: VecDeque<Arc<ImmutableMemtable>>,
    active: Option<ActiveMemtable>,
    /// Start of the last record.
    last_record: Option<CommitPosition>,
}

/// The memory that a process needs besides the replayed data.
const PROCESS_BYTES_MIN: usize = 10 << 20;

fn replay_log(
    env: &Env,
    dir: &Path,
    options: &Options,
    layout: Layout,
    durable: &ManifestContents,
) -> Result<(Log, Replayed, RecoveryReport)> {
    let wal_dir = dir.join(WAL_DIR);
    let segment_bytes = options.wal_segment_bytes;
    let keys = options.encryption.clone();
    // A flush frees a memtable's worth of segments at once, so keep them for the next memtable to reuse. Allow half
    // as many again, because some spares may be left over.
    let spare_segments =
        knobs::SPARE_SEGMENTS_MAX.cap(options.memtable_bytes as u64 / segment_bytes * 3 / 2).max(1) as usize;
    let buffer_bytes = log_knobs::BUFFER_BYTES.get();
    let log_options = LogOptions {
        segment_bytes,
        spare_segments,
        joined_bytes: log_knobs::JOINED_BYTES.get(),
        keys,
        buffer_bytes,
        durable_end: durable.required_wal_end(),
        replay_from: durable.position.lsn,
        ..LogOptions::default()
    };

    let mut replayed = Replayed::new(durable);
    let mut replay = |frame: Frame<'_>| replayed.apply(env, frame, options, &wal_dir);
    let (log, report) = Log::open_with_layout(env.clone(), &wal_dir, log_options, layout, &mut replay)?;
    let from = durable.position.lsn;
    if report.first_lsn > from {
        let reason = format_args!("the log begins at {}, but the manifest needs it from {from}", report.first_lsn);
        return Err(Error::corruption(&wal_dir, from.0, reason));
    }
    replayed.check_complete(&wal_dir, report.end)?;
    if replayed.last_seq > durable.position.seq {
        hooks::reached("lsm.wal_replayed");
    }

    let recovery = RecoveryReport {
        replayed_operations: replayed.last_seq.0 - durable.position.seq.0,
        replayed_bytes: replayed.end.0 - from.0,
        discarded_bytes: report.torn_bytes,
    };
    recovery.log(dir);
    Ok((log, replayed, recovery))
}

impl Replayed {
    /// Prepares to replay the WAL from the position recorded in `durable`.
    pub(in crate::lsm) fn new(durable: &ManifestContents) -> Replayed {
        let memtables = |tree: &ReplayedTree| {
            let flushed = tree.flushed;
            planted!("keyspace_replayed_from_another" => let flushed = durable.trees[&DEFAULT_KEYSPACE].flushed);
            ReplayedMemtables {
                flushed,
                newest: tree.tables.values().map(|(_, info)| info.seq_max).max().unwrap_or_default(),
                has_merge_operator: tree.merge_operator.is_some(),
                ..ReplayedMemtables::default()
            }
        };

        Replayed {
            trees: durable.trees.iter().map(|(keyspace, tree)| (*keyspace, memtables(tree))).collect(),
            next_keyspace: durable.next_keyspace,
            clock: durable.clock,
            last_seq: durable.position.seq,
            from: durable.position.lsn,
            end: durable.position.lsn,
            ingested: None,
            before_ingest: SeqNum(0),
            settled: durable.settled,
            is_ingest_missing: false,
            switches: 0,
            unchecked_bytes: 0,
            container_bytes: OnceLock::new(),
        }
    }

    /// Replays one WAL frame, skipping operations that were already flushed.
    pub(in crate::lsm) fn apply(
        &mut self,
        env: &Env,
        frame: Frame<'_>,
        options: &Options,
        wal_dir: &Path,
    ) -> Result<()> {
        planted!("wal_shared_frame_skipped" => if frame.lsn < self.from { return Ok(()) });
        if frame.end <= self.from {
            return Ok(());
        }
        self.end = frame.end;
        self.unchecked_bytes += frame.payload.len();
        if options.memory_bytes.is_some() && knobs::REPLAY_CHECK_BYTES.is_reached(self.unchecked_bytes) {
            self.unchecked_bytes = 0;
            self.check_memory(env, frame.payload.len(), wal_dir)?;
        }

        for record in records_of(frame) {
            let (frame, record) = record.map_err(|reason| Error::corruption(wal_dir, frame.lsn.0, reason))?;
            if frame.lsn >= self.from {
                self.apply_record(frame, record, options, wal_dir)?;
            }
        }
        Ok(())
    }

    /// Fails if replaying another frame would get the process killed, which happens after its limit has been lowered.
    fn check_memory(&self, env: &Env, frame_bytes: usize, wal_dir: &Path) -> Result<()> {
        let Some(limit) = *self.container_bytes.get_or_init(|| memory_limit::container_bytes(env)) else {
            return Ok(());
        };
        let full = self.trees.values().concat_map(|tree| &tree.full).map(|full| full.memtable.bytes());
        let active = self.trees.values().concat_map(|tree| &tree.active).map(|active| active.entries.bytes());
        // The frame is held both in the read buffer and in a memtable.
        let needed = full.chain(active).sum::<usize>() + 2 * frame_bytes + PROCESS_BYTES_MIN;
        if needed as u64 <= limit {
            return Ok(());
        }
        Err(Error::invalid_argument(format_args!(
            "replaying the write-ahead log in {} needs more than this process's memory limit of {} MiB: open the \
             database with the limit that it was written under, and shut down cleanly before lowering it",
            wal_dir.display(),
            limit >> 20
        )))
    }

    fn apply_record(&mut self, frame: Frame<'_>, record: Record<'_>, options: &Options, wal_dir: &Path) -> Result<()> {
        let lsn = frame.lsn;
        let corruption = |reason: &str| Error::corruption(wal_dir, lsn.0, reason);
        if record.first.0 != self.last_seq.0 + 1 {
            let reason = format!("log record {} follows sequence number {}", record.first, self.last_seq);
            return Err(corruption(&reason));
        }

        // Only the last record can be an unresolved ingest, because nothing more is logged until it is resolved.
        self.is_ingest_missing = self.is_unsettled();
        if self.is_ingest_missing {
            return Err(corruption("the log continues past an ingest that is not in the manifest"));
        }

        let begin = CommitPosition { lsn, seq: self.last_seq };
        for operation in record.operations() {
            let operation = operation.map_err(corruption)?;
            self.last_seq.0 += 1;
            let Some(tree) = self.trees.get_mut(&operation.keyspace) else {
                if operation.keyspace == NOWHERE {
                    self.ingested = Some(self.last_seq);
                    self.before_ingest = begin.seq;
                    continue;
                }
                if operation.keyspace < self.next_keyspace {
                    continue;
                }
                return Err(corruption("log record for a keyspace that is not in the manifest"));
            };

            if operation.kind.is_merge() && !tree.has_merge_operator {
                return Err(corruption("log record contains a merge, but the manifest records no merge operator"));
            }
            if matches!(operation.kind, ValueKind::PutTtl | ValueKind::TimedMerge) {
                // MANIFESTs from older releases may not record the TTL clock, which then equaled the wall clock.
                self.clock.get_or_insert(Reading::begin(frame.ts));
            }

            planted!("range_delete_not_replayed" => if operation.kind == ValueKind::RangeDelete { continue });
            if self.last_seq > tree.flushed {
                let full = tree.full.len();
                let memtable = tree.memtable(begin, options);
                memtable.entries.insert(operation.key, Tag::new(self.last_seq, operation.kind), operation.value);
                self.switches += tree.full.len() - full;
            }
        }
        Ok(())
    }

    /// Returns true if the WAL ends with an ingest whose outcome is not in the MANIFEST.
    pub(in crate::lsm) fn is_unsettled(&self) -> bool {
        self.settled.is_some() && self.ingested > self.settled
    }

    /// Returns the last visible sequence number, which excludes an unresolved ingest at the end of the WAL.
    pub(in crate::lsm) fn seen(&self) -> SeqNum {
        if self.is_unsettled() { self.before_ingest } else { self.last_seq }
    }

    /// Checks that no table is ahead of the WAL, which ends at `end`.
    ///
    /// Tables are only written from durable WAL records, so that would mean records were lost. A commit spanning
    /// keyspaces could then be partially recovered, and its sequence numbers reused.
    pub(in crate::lsm) fn check_complete(&self, wal_dir: &Path, end: Lsn) -> Result<()> {
        let flushed = self.trees.values().map(|tree| tree.flushed.max(tree.newest)).max().unwrap_or_default();
        if flushed > self.last_seq {
            let reason =
                format_args!("the log ends with sequence number {}, but the tables go up to {flushed}", self.last_seq);
            return Err(Error::corruption(wal_dir, end.0, reason));
        }
        Ok(())
    }

    /// Builds each tree from its replayed memtables and its tables. Frames applied later still go to the same
    /// memtables, until one fills up.
    pub(in crate::lsm) fn join(
        &mut self,
        durable: SortedMap<u32, ReplayedTree>,
        mut versions: SortedMap<u32, Version>,
        options: &Options,
    ) -> SortedMap<u32, TreeState> {
        let join = |(keyspace, tree): (u32, ReplayedTree)| {
            let version = versions.remove(&keyspace).expect("each tree's tables were opened");
            let memtables = self.trees.get_mut(&keyspace).expect("each tree was replayed");
            let empty = || ActiveMemtable::new(options.memtable_bytes);
            let memtable = memtables.active.get_or_insert_with(empty).clone();
            let ReplayedTree { name, flushed, merge_operator, .. } = tree;
            let found = FoundTree { version, flushed, merge_operator, memtable, immutables: memtables.full.clone() };
            (keyspace, Tree::open(keyspace, name, options.clone(), found))
        };
        durable.into_iter().map(join).collect()
    }
}

impl ReplayedMemtables {
    /// Returns the memtable for the record starting at `begin`. A record is never split across memtables.
    fn memtable(&mut self, begin: CommitPosition, options: &Options) -> &ActiveMemtable {
        let fits = |active: &ActiveMemtable| {
            active.entries.bytes() < options.memtable_bytes || self.last_record == Some(begin)
        };
        if let Some(full) = self.active.take_if(|active| !fits(active)) {
            self.full.push_back(Arc::new(full.freeze(begin)));
        }
        self.last_record = Some(begin);
        let active = self.active.get_or_insert_with(|| ActiveMemtable::new(options.memtable_bytes));
        active.begin_at(begin);
        active
    }
}

/// The components from which [`Core`] is assembled.
struct Parts<'a> {
    env: Env,
    dir: &'a Path,
    options: Options,
    dir_locks: Vec<DirLock>,
    cache: BlockCache,
    trees: SortedMap<u32, TreeState>,
    clock: Arc<Clock>,
    log: Log,
    unlogged: Option<Lsn>,
    manifest: Manifest,
    space: SpaceMonitor,
    events: Events,
    gate: Gate,
    recovery: RecoveryReport,
    inherited_seq: SeqNum,
}

impl Parts<'_> {
    fn into_core(self, next_keyspace: u32, last_seq: SeqNum, next_file: u64) -> Core {
        // With an inherited MANIFEST, make the first commit write an edit, so that the MANIFEST is replaced before the
        // WAL grows.
        let is_settled = self.manifest.orphans().is_none();
        let leader = Leader::new(&self.trees, &self.log, last_seq, is_settled);

        let tree = Arc::clone(&self.trees.get(&DEFAULT_KEYSPACE).expect("the default keyspace always exists").tree);
        let mut index = TreeIndex::default();
        let options = self.options.clone().within_budget();
        let chunks = Arc::default();
        for tree_state in self.trees.values() {
            tree_state.memtable.entries.use_pool(&chunks);
            index.add(tree_state, &options);
        }

        let memory = MemoryAccount::new(&self.options, index.sizes);
        let state = State {
            trees: self.trees,
            index,
            options,
            flushed_memtables: Vec::new(),
            next_keyspace,
            staged: SortedMap::new(),
            compactions: CompactionSchedule::default(),
            pending: SortedSet::new(),
            obsolete: Vec::new(),
            obsolete_values: Vec::new(),
            flush_error: None,
            compaction_error: None,
            poisoned: None,
            threads: Vec::new(),
        };

        let locks = Arc::new(LockTable::new(&self.env));
        let expiry_timer = Arc::new(super::watch::ExpiryTimer::new(self.env.clone(), Arc::clone(&self.clock)));
        let limiter = RateLimiter::new(&self.env, self.options.background_bytes_per_second);
        Core {
            forks: aidb_env::forks(),
            env: self.env,
            dir: PathBuf::from(self.dir),
            options: self.options,
            log: self.log,
            unlogged: self.unlogged,
            cache: self.cache,
            chunks,
            counters: Counters::default(),
            timings: Timings::new(),
            events: self.events,
            gate: self.gate,
            snapshots: SnapshotRegistry::new(),
            expiry_holds: ExpiryHolds::default(),
            locks,
            watches: Arc::default(),
            checking: AtomicU64::new(0),
            visible: AtomicU64::new(last_seq.0),
            pending_syncs: PendingSyncs::default(),
            recovery: self.recovery,
            inherited_seq: self.inherited_seq,
            clock: self.clock,
            expiry_timer,
            next_file: AtomicU64::new(next_file),
            space: self.space,
            gauge: Default::default(),
            footprint: Default::default(),
            memory,
            stall: WriteStall::default(),
            overdraft: Overdraft::default(),
            scrub: Default::default(),
            chunk_bytes: Default::default(),
            limiter,
            closing: AtomicBool::new(false),
            halted: AtomicBool::new(false),
            is_dormant: AtomicBool::new(false),
            files_due_ms: AtomicU64::new(0),
            prefix_filters: SortedMap::new(),
            identity: Arc::default(),
            tree,
            queue: Mutex::new(CommitQueue::default()),
            leader: Mutex::new(leader),
            pipeline: Pipeline::default(),
            manifest: Mutex::new(self.manifest),
            state: Mutex::new(state),
            work: Condvar::default(),
            log_thread: LogThread::default(),
            progress: Condvar::default(),
            dir_locks: Mutex::new(self.dir_locks),
        }
    }
}

/// Returns the error for using named keyspaces without a WAL. This is not allowed because a commit spanning keyspaces
/// could be partially recovered.
pub(in crate::lsm) fn no_log_for_keyspaces() -> Error {
    Error::invalid_argument("named keyspaces require the write-ahead log, but Options::wal is off")
}

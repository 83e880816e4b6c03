//! A [`Version`] is an immutable set of tables, arranged by level. A [`SuperVersion`] adds the memtables, and so holds
//! everything that a reader needs.
//!
//! Flushes and compactions create versions under the state lock. Readers share them through an `Arc` without locking.
//!
//! - Level 0: newest first. Of two tables with overlapping keys, all entries of one are newer.
//! - Level 0 is grouped into *sorted runs* of disjoint tables, and a key's versions in one run are newer than those in
//!   the next. A lookup therefore searches one table per run, however many tables there are.
//! - Every other level: ascending and disjoint in user keys, so at most one of its tables has a key.
//! - For one key, versions in an upper level are newer than those in a lower one.
//!
//! The first two rules are asserted whenever a version is created.

mod level_iterator;

pub(in crate::lsm) use level_iterator::LevelIterator;

use super::db_iter::{Bounds, Cursor, ReadView, Source};
use super::tree::ImmutableMemtable;
use crate::base::Result;
use crate::base::concat_map::ConcatMap;
use crate::base::hash::hash64;
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::base::sort::SharedSort;
use crate::base::sorted_map::{SortedMap, SortedSet};
use crate::lsm::config::knobs;
use crate::lsm::config::prefix_filter::PrefixFilter;
use crate::lsm::data::batch::format::DEFAULT_KEYSPACE;
use crate::lsm::data::internal_iterator::{InternalIterator, MergingIterator};
use crate::lsm::data::manifest::format::{TreeEdit, VersionEdit};
use crate::lsm::data::memtable::AnyMemtable;
use crate::lsm::data::ranges::{CoverSource, Edge, Layer, Limits, RangeTombstones, uncovered};
use crate::lsm::data::table::{Table, TableInfo};
use crate::lsm::data::ttl;
use crate::lsm::data::values::{
    GcThreshold, Readahead, ValueFile, ValueFileInfo, ValueFiles, ValueLoader, WastefulFile,
};
use crate::lsm::metrics::counters::Counters;
use crate::lsm::metrics::counters::LevelStatistics;
use crate::lsm::reads::value::Value;
use crate::lsm::versions::read_debt::ReadDebt;
use aidb_env::planted;
use std::sync::Arc;

/// A sorted run of disjoint tables. Cursors share the slice, so opening one takes constant time.
pub(in crate::lsm) type Sorted = Arc<[Arc<Table>]>;

/// A keyspace's tables at one point in time.
pub(in crate::lsm) struct Version {
    levels: Vec<Vec<Arc<Table>>>,
    /// All sorted runs in lookup order: the L0 runs, newest first, followed by each non-empty level.
    sorted: Vec<Sorted>,
    /// Number of sorted runs in L0.
    runs: usize,
    /// Whether any table has range tombstones.
    has_ranges: bool,
    /// The tables that have lost ranges, with their positions in `sorted`.
    with_lost: Vec<(usize, Arc<Table>)>,
    /// The distinct prefix filters used by the tables, newest first.
    prefix_filters: Vec<PrefixFilter>,
    /// The blob files referenced by the tables.
    values: Arc<ValueFiles>,
    debt: ReadDebt,
}

impl Version {
    /// Returns a new version with tables removed and added. `values` lists new blob files that the added tables may
    /// reference.
    pub(in crate::lsm) fn apply(
        &self,
        removed: &[(usize, u64)],
        added: &[(usize, Arc<Table>)],
        values: &[Arc<ValueFile>],
    ) -> Version {
        let mut levels = self.levels.clone();
        let mut removed_tables = Vec::with_capacity(removed.len());
        for (level, file_no) in removed {
            let at = levels[*level].iter().position(|table| table.info().file_no == *file_no);
            let at = at.unwrap_or_else(|| panic!("table {file_no} is not in level {level}"));
            removed_tables.push(levels[*level].remove(at));
        }

        for (level, table) in added {
            levels[*level].push(Arc::clone(table));
        }
        let old = removed_tables.iter().map(|table| table.info());
        let new = added.iter().map(|(_, table)| table.info());
        let values = self.values.apply(old, new, values);
        let values = values.unwrap_or_else(|(file_no, reason)| panic!("blob file {file_no}: {reason}"));
        let version = Version { values: Arc::new(values), ..Version::sorted(levels) };
        if let Some((level, a, b)) = version.overlap() {
            panic!("tables {a} and {b} overlap in level {level}");
        }
        version
    }

    /// Creates a version with no tables.
    pub(in crate::lsm) fn empty(levels: usize) -> Version {
        let levels = (0..levels).map(|_| Vec::new()).collect();
        Version {
            levels,
            sorted: Vec::new(),
            runs: 0,
            has_ranges: false,
            with_lost: Vec::new(),
            prefix_filters: Vec::new(),
            values: Arc::default(),
            debt: ReadDebt::default(),
        }
    }

    /// Creates a version from unsorted tables, with no blob files attached. The caller must check for
    /// [`overlap`](Version::overlap).
    pub(in crate::lsm) fn sorted(mut levels: Vec<Vec<Arc<Table>>>) -> Version {
        let (l0, below) = levels.split_first_mut().expect("a version has at least one level");
        l0.order_by_key(|table| std::cmp::Reverse(table.info().seq_max));
        planted!("l0_newest_order_wrong" => l0.reverse());
        for level in below {
            level.order_by(|a, b| a.info().low().cmp(b.info().low()));
        }

        let has_ranges = levels.iter().concat_map(|level| level).any(|table| table.ranges().is_some());
        let mut sorted: Vec<Sorted> = group_into_runs(&levels[0]).into_iter().map(Arc::from).collect();
        let runs = sorted.len();
        sorted.extend(levels[1..].iter().filter(|level| !level.is_empty()).map(|level| Arc::from(&level[..])));
        let mut with_lost = Vec::new();
        for (at, tables) in sorted.iter().enumerate() {
            with_lost
                .extend(tables.iter().filter(|table| !table.lost().is_empty()).map(|table| (at, Arc::clone(table))));
            for table in tables.iter().filter(|table| table.is_partitioned()) {
                table.set_lowest(at + 1 == sorted.len());
            }
        }

        let mut prefix_filters = Vec::new();
        for filter in levels.iter().concat_map(|level| level).filter_map(|table| table.prefix_filter()) {
            if !prefix_filters.contains(&filter) {
                prefix_filters.push(filter);
            }
        }

        let price = l0_compaction_price(&sorted, runs).map_or(0, |price| price.max(knobs::READ_PRICE_MIN.get()));
        Version {
            levels,
            sorted,
            runs,
            has_ranges,
            with_lost,
            prefix_filters,
            values: Arc::default(),
            debt: ReadDebt::new(price),
        }
    }

    /// Attaches the blob files that the tables refer to. Other files in `files` are ignored.
    ///
    /// # Errors
    /// Returns a blob file's number and a description of the problem if it lacks a referenced value.
    pub(in crate::lsm) fn with_values(self, files: &[Arc<ValueFile>]) -> Result<Version, (u64, &'static str)> {
        let tables = self.tables().map(|(_, table)| table.info());
        let values = ValueFiles::default().apply(std::iter::empty(), tables, files)?;
        Ok(Version { values: Arc::new(values), ..self })
    }

    /// Returns the blob files that the tables refer to.
    pub(in crate::lsm) fn values(&self) -> &Arc<ValueFiles> {
        &self.values
    }

    /// Returns the blob files to garbage collect, except those in which only unreadable values are left.
    pub(in crate::lsm) fn collectable_blobs(&self, threshold: GcThreshold) -> Vec<WastefulFile> {
        let can_relocate = |file_no| self.tables().any(|(_, table)| self.values.can_relocate(table, file_no));
        let mut files = self.values.wanted(threshold);
        files.retain(|file| !self.values.is_corrupt(file.file_no) || can_relocate(file.file_no));
        files
    }

    /// Looks for two tables that overlap illegally, and returns their level and file numbers.
    pub(in crate::lsm) fn overlap(&self) -> Option<(usize, u64, u64)> {
        let l0 = &self.levels[0][..];
        planted!("l0_newest_order_wrong" => let l0 = &l0[..0]);
        let l0 = l0.iter().enumerate().find_map(|(at, newer)| {
            let mut interleaved = l0[at + 1..].iter().take_while(|older| newer.info().seq_min <= older.info().seq_max);
            Some((0, [newer, interleaved.find(|older| newer.info().meets(older.info()))?]))
        });
        let below = self.levels.iter().enumerate().skip(1).find_map(|(number, level)| {
            let pair = level.windows(2).find(|pair| pair[0].info().reaches(pair[1].info().low()))?;
            Some((number, [&pair[0], &pair[1]]))
        });
        l0.or(below).map(|(level, pair)| (level, pair[0].info().file_no, pair[1].info().file_no))
    }

    pub(in crate::lsm) fn levels(&self) -> &[Vec<Arc<Table>>] {
        &self.levels
    }

    /// Returns the sorted runs in L0, newest first.
    pub(in crate::lsm) fn runs(&self) -> &[Sorted] {
        &self.sorted[..self.runs]
    }

    /// Returns all sorted runs in lookup order, so that newer versions of a key come first.
    pub(in crate::lsm) fn sorted_tables(&self) -> &[Sorted] {
        &self.sorted
    }

    /// Returns true if any table has range tombstones.
    pub(in crate::lsm) fn has_ranges(&self) -> bool {
        self.has_ranges
    }

    /// Returns the tables that have lost ranges, each with the position of its [sorted run](Self::sorted_tables).
    #[inline]
    pub(super) fn tables_with_lost(&self) -> &[(usize, Arc<Table>)] {
        &self.with_lost
    }

    pub(super) fn prefix_filters(&self) -> &[PrefixFilter] {
        &self.prefix_filters
    }

    pub(in crate::lsm) fn tables(&self) -> impl Iterator<Item = (usize, &Arc<Table>)> {
        self.levels.iter().enumerate().concat_map(|(number, level)| level.iter().map(move |table| (number, table)))
    }

    /// Returns the tables in `level` whose keys or range tombstones overlap the range from `low` to `edge`.
    pub(in crate::lsm) fn overlapping(&self, level: usize, low: &[u8], edge: Edge<'_>) -> &[Arc<Table>] {
        assert!(level >= 1, "level 0 is not sorted by key");
        overlapping(&self.levels[level], low, edge)
    }

    /// Returns the newest entry or covering range tombstone for `key` that is visible at `seq`.
    pub(super) fn find<const CACHE_ONLY: bool>(
        &self,
        key: &[u8],
        seq: SeqNum,
        counters: &Counters,
    ) -> Result<Option<(Tag, Value)>> {
        let hash = hash64(key, 0);
        // Each filter probe misses the CPU cache, so start those of level 0 together.
        for run in self.runs().iter().skip(1) {
            if let [table] = &run[..] {
                table.warm_filter(hash);
            }
        }

        // A lost range also stands for the older entries that were dropped beneath it.
        let is_visible = |table: &Table| table.info().seq_min <= seq || !table.lost().is_empty();
        for (at, table) in self.covering(key).filter(|(_, table)| is_visible(table)) {
            if CACHE_ONLY {
                table.check_index_cached(key, seq)?;
            }
            let place = table.find(key, hash, seq)?;
            let passed_filter = place.is_some();
            let found = match place {
                Some(place) if CACHE_ONLY => table.get_cached_at(place, key, hash)?,
                Some(place) => table.get_at(place, key, hash)?,
                None => None,
            };
            if found.is_none() {
                let misses = Misses { in_filter: u64::from(!passed_filter), in_block: u64::from(passed_filter) };
                self.count_misses(at, table.lane(), misses, counters);
            }

            if let Some(found) = table.decide(key, seq, found)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Records unsuccessful lookups in the [sorted run](Self::sorted_tables) with index `at`. `lane` selects the
    /// calling thread's counter shard.
    #[inline]
    pub(in crate::lsm) fn count_misses(&self, at: usize, lane: usize, misses: Misses, counters: &Counters) {
        if misses.in_block > 0 {
            counters.filter_misses.add(misses.in_block);
        }
        if at < self.runs {
            self.debt.charge_probes(counters.filter_hits_l0.add(lane, misses.in_filter), misses.in_filter);
            self.debt.charge_seeks(misses.in_block);
        } else {
            counters.filter_hits_below.add(lane, misses.in_filter);
        }
    }

    /// Charges a scan within `bounds` for the seeks that a compaction of level 0 would save.
    pub(in crate::lsm) fn count_scan(&self, bounds: &Bounds) {
        // A prefix scan is charged once its filters have been probed.
        if self.debt.is_tracked() && !self.is_prefix_scan(bounds) {
            let overlaps_bounds =
                |sorted: &&Sorted| !overlapping(sorted, bounds.low(), bounds.upper_bound()).is_empty();
            let seeks = self.sorted.iter().take(self.runs + 1).filter(overlaps_bounds).count();
            self.debt.charge_seeks(seeks.saturating_sub(1) as u64);
        }
    }

    /// Returns the work that readers have wasted on level 0.
    #[inline]
    pub(in crate::lsm) fn debt(&self) -> &ReadDebt {
        &self.debt
    }

    /// Iterates over the tables whose range contains `key`, newest first, along with their sorted run indexes.
    #[inline]
    pub(super) fn covering(&self, key: &[u8]) -> impl Iterator<Item = (usize, &Arc<Table>)> {
        let reaching = |sorted: &[Arc<Table>]| sorted.partition_point(|table| !table.info().reaches(key));
        let tables =
            self.sorted.iter().enumerate().filter_map(move |(at, sorted)| Some((at, sorted.get(reaching(sorted))?)));
        tables.filter(move |(_, table)| table.info().covers(key))
    }

    /// Returns the total size of all tables and blob files.
    pub(in crate::lsm) fn stored_bytes(&self) -> u64 {
        let (_, live_bytes, garbage_bytes) = self.values.sizes();
        self.tables().map(|(_, table)| table.info().file_bytes).sum::<u64>() + live_bytes + garbage_bytes
    }

    /// Returns per-level table statistics.
    pub(in crate::lsm) fn level_statistics(&self) -> Vec<LevelStatistics> {
        let level = |tables: &Vec<Arc<Table>>| {
            let mut level = LevelStatistics { files: tables.len() as u64, ..LevelStatistics::default() };
            for info in tables.iter().map(|table| table.info()) {
                level.bytes += info.file_bytes;
                level.cold_bytes += if info.is_cold { info.file_bytes } else { 0 };
                level.entries += info.entries;
                level.tombstones += info.tombstones;
                level.range_tombstones += info.ranges.as_ref().map_or(0, |ranges| ranges.count);
            }
            level
        };
        self.levels.iter().map(level).collect()
    }

    /// Returns the encryption key ID for each table and blob file, or 0 if it is unencrypted.
    pub(in crate::lsm) fn key_ids(&self) -> impl Iterator<Item = u32> {
        let tables = self.tables().map(|(_, table)| table.info().key_id);
        tables.chain(self.values.files().map(|file| file.key_id()))
    }

    /// Returns each table's level and metadata, as stored in a version edit.
    pub(in crate::lsm) fn infos(&self) -> Vec<(usize, TableInfo)> {
        self.tables().map(|(level, table)| (level, table.info().clone())).collect()
    }
}

/// Returns the tables whose keys or range tombstones overlap the range from `low` to `edge`. `tables` must be a sorted
/// run.
pub(in crate::lsm) fn overlapping<'a>(tables: &'a [Arc<Table>], low: &[u8], edge: Edge<'_>) -> &'a [Arc<Table>] {
    let from = tables.partition_point(|table| !table.info().reaches(low));
    let count = tables[from..].partition_point(|table| edge.holds(table.info().low()));
    &tables[from..from + count]
}

/// Groups L0 tables into sorted runs. Each table goes into the run directly above the newest run that it overlaps.
fn group_into_runs(newest_first: &[Arc<Table>]) -> Vec<Vec<Arc<Table>>> {
    let mut oldest_first: Vec<Vec<Arc<Table>>> = Vec::new();
    for table in newest_first.iter().rev() {
        let info = table.info();
        let meets = |run: &Vec<Arc<Table>>| !overlapping(run, info.low(), info.high()).is_empty();
        let at = oldest_first.iter().rposition(meets).map_or(0, |older| older + 1);
        if at == oldest_first.len() {
            oldest_first.push(Vec::new());
        }
        let run = &mut oldest_first[at];
        run.insert(run.partition_point(|other| other.info().low() < info.low()), Arc::clone(table));
    }
    oldest_first.reverse();
    oldest_first
}

/// Returns how many bytes compacting L0 would rewrite, or `None` if there is nothing to merge. L0 is `sorted[..runs]`.
fn l0_compaction_price(sorted: &[Sorted], runs: usize) -> Option<u64> {
    let l0 = || sorted[..runs].iter().concat_map(|run| run.iter());
    let next = sorted.get(runs).into_iter().concat_map(|level| level.iter());
    let below = next.filter(|table| l0().any(|above| above.info().meets(table.info())));
    let bytes = |table: &Arc<Table>| table.info().file_bytes;
    let below: u64 = below.map(bytes).sum();
    (runs > 1 || below > 0).then(|| below + l0().map(bytes).sum::<u64>())
}

/// Unsuccessful table lookups, split by whether the filter or a block read ruled the key out.
pub(in crate::lsm) struct Misses {
    pub(in crate::lsm) in_filter: u64,
    pub(in crate::lsm) in_block: u64,
}

/// Combines a source's newest entry for a key with its newest covering range tombstone, and returns whichever is newer.
/// `cover` is 0 if there is no such tombstone.
#[inline]
pub(in crate::lsm) fn under(cover: SeqNum, found: Option<(Tag, Value)>) -> Option<(Tag, Value)> {
    if cover == SeqNum(0) {
        return found;
    }
    found
        .filter(|(tag, _)| tag.seq() > cover)
        .or_else(|| Some((Tag::new(cover, ValueKind::RangeDelete), Value::default())))
}

/// Returns the newest entry or covering range tombstone for `key` in `memtable` that is visible at `seq`.
#[inline]
pub(in crate::lsm) fn lookup_in_memory(memtable: &AnyMemtable, key: &[u8], seq: SeqNum) -> Option<(Tag, Value)> {
    let cover = memtable.cover(key, seq);
    under(cover, memtable.get(key, seq).map(|(tag, value)| (tag, Value::copy_from_slice(value))))
}

/// Tables by file number, with their level.
pub(in crate::lsm) type TableMap = SortedMap<u64, (usize, TableInfo)>;

/// The state produced by replaying version edits.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::lsm) struct Edits {
    /// The latest value of each scalar field.
    pub(in crate::lsm) scalars: VersionEdit,
    /// The existing keyspaces.
    pub(in crate::lsm) trees: SortedMap<u32, ReplayedTree>,
}

/// One keyspace's state after replaying version edits.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::lsm) struct ReplayedTree {
    pub(in crate::lsm) name: String,
    pub(in crate::lsm) flushed: SeqNum,
    /// The merge operator's name.
    pub(in crate::lsm) merge_operator: Option<String>,
    pub(in crate::lsm) tables: TableMap,
    /// The blob files that tables refer to, by number.
    pub(in crate::lsm) values: SortedMap<u64, ValueFileInfo>,
}

impl Edits {
    /// Replays `edits` in order, or explains why one is invalid.
    pub(in crate::lsm) fn replay(edits: &[VersionEdit]) -> Result<Edits, &'static str> {
        let mut replayed = Edits::default();
        replayed.trees.insert(DEFAULT_KEYSPACE, ReplayedTree::default());
        let mut names = SortedSet::from_iter([String::new()]);
        for edit in edits {
            let scalars = &mut replayed.scalars;
            scalars.next_file = edit.next_file.or(scalars.next_file);
            scalars.last_seq = edit.last_seq.or(scalars.last_seq);
            scalars.inherited_seq = edit.inherited_seq.or(scalars.inherited_seq);
            scalars.wal_lsn = edit.wal_lsn.or(scalars.wal_lsn);
            scalars.wal_end = edit.wal_end.or(scalars.wal_end);
            scalars.next_keyspace = edit.next_keyspace.or(scalars.next_keyspace);
            if edit.clock >= scalars.clock {
                scalars.clock = edit.clock;
                scalars.wall = edit.wall;
            }

            scalars.settled = edit.settled.or(scalars.settled);
            scalars.mark = edit.mark.clone().or(scalars.mark.take());
            for tree in &edit.trees {
                replayed.apply(tree, &mut names)?;
            }
        }

        for tree in replayed.trees.values_mut() {
            tree.retain_referenced_blobs()?;
        }
        let next = replayed.scalars.next_keyspace.unwrap_or(DEFAULT_KEYSPACE + 1);
        if replayed.trees.keys().any(|keyspace| *keyspace >= next) {
            return Err("a keyspace has an unallocated ID");
        }
        Ok(replayed)
    }

    /// Applies one edit. `names` tracks the keyspace names in use.
    fn apply(&mut self, edit: &TreeEdit, names: &mut SortedSet<String>) -> Result<(), &'static str> {
        if let Some(name) = &edit.created {
            let tree = ReplayedTree { name: name.clone(), ..ReplayedTree::default() };
            if !names.insert(name.clone()) || self.trees.insert(edit.keyspace, tree).is_some() {
                return Err("version edit creates a keyspace twice");
            }
        }

        let tree = self.trees.get_mut(&edit.keyspace).ok_or("version edit refers to an unknown keyspace")?;
        for (level, file_no) in &edit.removed {
            match tree.tables.remove(file_no) {
                Some((at, _)) if at == *level => {}
                _ => return Err("version edit removes an unknown table"),
            }
        }

        for (level, info) in &edit.added {
            if tree.tables.insert(info.file_no, (*level, info.clone())).is_some() {
                return Err("version edit adds a table twice");
            }
        }

        for file in &edit.values {
            if tree.values.insert(file.file_no, *file).is_some() {
                return Err("version edit adds a blob file twice");
            }
        }

        tree.flushed = edit.flushed.unwrap_or(tree.flushed);
        if let Some(name) = &edit.merge_operator
            && tree.merge_operator.get_or_insert_with(|| name.clone()) != name
        {
            return Err("version edit changes the merge operator");
        }

        if edit.dropped {
            if edit.keyspace == DEFAULT_KEYSPACE {
                return Err("version edit drops the default keyspace");
            }
            names.remove(&tree.name);
            self.trees.remove(&edit.keyspace);
        }
        Ok(())
    }
}

impl ReplayedTree {
    /// Returns `(file number, is cold)` for each table and blob file.
    pub(in crate::lsm) fn files(&self) -> impl Iterator<Item = (u64, bool)> {
        let tables = self.tables.iter().map(|(number, (_, info))| (*number, info.is_cold));
        tables.chain(self.values.keys().map(|number| (*number, false)))
    }

    /// Removes the blob files that no table refers to.
    fn retain_referenced_blobs(&mut self) -> Result<(), &'static str> {
        let uses = self.tables.values().concat_map(|(_, table)| &table.values);
        let used: SortedSet<u64> = uses.map(|used| used.file_no).collect();
        self.values.retain(|file_no, _| used.contains(file_no));
        match used.len() == self.values.len() {
            true => Ok(()),
            false => Err("a table refers to a blob file that no version edit adds"),
        }
    }
}

/// The memtables and tables that a reader searches, newest first.
pub(in crate::lsm) struct SuperVersion {
    pub(in crate::lsm) memtable: AnyMemtable,
    /// Newest first.
    pub(in crate::lsm) immutables: Vec<Arc<ImmutableMemtable>>,
    pub(in crate::lsm) version: Arc<Version>,
}

impl SuperVersion {
    /// Returns the newest entry or covering range tombstone for `key` that is visible at `seq`. The search stops at the
    /// first source that has either.
    #[inline]
    pub(in crate::lsm) fn get(&self, key: &[u8], seq: SeqNum, counters: &Counters) -> Result<Option<(Tag, Value)>> {
        self.find::<false>(key, seq, counters)
    }

    /// Like [`get`](Self::get). With `CACHE_ONLY` it fails instead of reading from disk.
    pub(super) fn find<const CACHE_ONLY: bool>(
        &self,
        key: &[u8],
        seq: SeqNum,
        counters: &Counters,
    ) -> Result<Option<(Tag, Value)>> {
        for memtable in self.memtables() {
            let found = lookup_in_memory(memtable, key, seq);
            if found.is_some() {
                return Ok(found);
            }
        }
        self.version.find::<CACHE_ONLY>(key, seq, counters)
    }

    /// Starts reading the first block or index partition needed to look up `key`. Returns false if a lookup would still
    /// block on that read.
    pub(in crate::lsm) fn prefetch(&self, key: &[u8]) -> bool {
        if self.is_in_memory(key, &[]) {
            return true;
        }
        let hash = hash64(key, 0);
        self.version.covering(key).find_map(|(_, table)| table.prefetch(key, hash)).unwrap_or(true)
    }

    /// Prefetches every filter block for `key` into the CPU cache.
    pub(in crate::lsm) fn warm(&self, key: &[u8]) {
        for memtable in self.memtables() {
            memtable.prefetch(key);
        }
        let hash = hash64(key, 0);
        for sorted in &self.version.sorted {
            // Leave the last table out of the search, which avoids all comparisons for the common single-table run.
            let at = sorted[..sorted.len() - 1].partition_point(|table| !table.info().reaches(key));
            sorted[at].warm_filter(hash);
        }
    }

    /// Returns the memtables, newest first.
    pub(in crate::lsm) fn memtables(&self) -> impl Iterator<Item = &AnyMemtable> {
        std::iter::once(&self.memtable).chain(self.immutables.iter().map(|full| &full.memtable))
    }

    /// Resolves `found`, the newest entry for `key` in `view`, to the value that the user sees.
    #[cold]
    pub(in crate::lsm) fn resolve(&self, key: &[u8], found: (Tag, Value), view: &ReadView) -> Result<Option<Value>> {
        let (tag, value) = found;
        match tag.kind() {
            ValueKind::Put => return Ok(Some(value)),
            ValueKind::PutTtl => return Ok(ttl::alive(&value, view.time)),
            ValueKind::PutRef => {
                return self.version.values.load(key, &value, true, &mut Readahead::default()).map(Some);
            }
            ValueKind::PutTtlRef => {
                let reference = ttl::alive(&value, view.time);
                return reference
                    .map(|reference| self.version.values.load(key, &reference, true, &mut Readahead::default()))
                    .transpose();
            }
            ValueKind::Merge | ValueKind::TimedMerge => {}
            ValueKind::Delete | ValueKind::RangeDelete | ValueKind::Expired => return Ok(None),
        }
        let cursor = self.cursor_at(key, view)?;
        if cursor.valid() { cursor.value_owned().map(Some) } else { Ok(None) }
    }

    /// Returns a cursor positioned on `key`. The cursor is invalid if the key has no value.
    fn cursor_at(&self, key: &[u8], view: &ReadView) -> Result<Cursor> {
        let seek = |iter| {
            let mut cursor = Cursor::new(iter, view.clone(), Bounds::of_key(key));
            cursor.seek(key).map(|()| cursor)
        };
        if !self.has_lost_around(key) {
            match seek(self.merged(view, Vec::new(), &Bounds::of_key(key))) {
                Err(error) if error.is_corruption() => {}
                result => return result,
            }
        }
        seek(self.versions_by_lookup(key, view)?)
    }

    /// Returns when `key` expires, if ever. `found` is its newest entry in `view`.
    pub(in crate::lsm) fn expiry(&self, key: &[u8], found: (Tag, Value), view: &ReadView) -> Result<Option<u64>> {
        let (tag, value) = found;
        match tag.kind() {
            ValueKind::PutTtl | ValueKind::PutTtlRef => Ok(ttl::format::decode(&value).map(|(expiry, _)| expiry)),
            ValueKind::Merge | ValueKind::TimedMerge => Ok(self.cursor_at(key, view)?.merged_expiry()),
            _ => Ok(None),
        }
    }

    /// Returns true if `key` has a value, without loading it from a blob file. `found` is its newest entry in `view`.
    pub(in crate::lsm) fn holds(&self, key: &[u8], found: (Tag, Value), view: &ReadView) -> Result<bool> {
        match found.0.kind() {
            ValueKind::Put | ValueKind::PutRef => Ok(true),
            ValueKind::PutTtl | ValueKind::PutTtlRef => Ok(!ttl::has_expired(&found.1, view.time)),
            ValueKind::Merge | ValueKind::TimedMerge => Ok(self.resolve(key, found, view)?.is_some()),
            ValueKind::Delete | ValueKind::RangeDelete | ValueKind::Expired => Ok(false),
        }
    }

    /// Merges the [`cursors`](Self::cursors) into one iterator that can also resolve blob references.
    pub(in crate::lsm) fn merged(&self, view: &ReadView, first: Vec<CoverSource>, bounds: &Bounds) -> MergingIterator {
        let lost =
            if self.version.with_lost.is_empty() { Vec::new() } else { self.lost_within(bounds, view.seq, &first) };
        let selected = self.version.runs_with_prefix(bounds, view.fill_cache);
        let has_no_tables = selected.as_ref().is_some_and(Vec::is_empty) && lost.is_empty();
        if has_no_tables && first.is_empty() && !self.has_memtable_entries(bounds) {
            return MergingIterator::new(Vec::new());
        }

        let values = Arc::clone(&self.version.values) as Arc<dyn ValueLoader>;
        let mut iter = MergingIterator::new(self.cursors(view, first, selected.as_deref(), bounds.limits()));
        iter.lost = lost;
        iter.with_values(values)
    }
}

impl SuperVersion {
    /// Returns true if any memtable is non-empty.
    pub(in crate::lsm) fn has_memtables(&self) -> bool {
        !self.immutables.is_empty() || !self.memtable.is_empty()
    }

    /// Returns true if any memtable not in `excluded` has an entry for `key`.
    pub(in crate::lsm) fn is_in_memory(&self, key: &[u8], excluded: &[Arc<ImmutableMemtable>]) -> bool {
        let is_included = |memtable: &&AnyMemtable| !excluded.iter().any(|other| other.memtable.is(memtable));
        self.memtables().filter(is_included).any(|memtable| lookup_in_memory(memtable, key, SeqNum::MAX).is_some())
    }

    fn has_memtable_entries(&self, bounds: &Bounds) -> bool {
        self.memtables().any(|memtable| memtable.has_entry_between(bounds.low(), bounds.upper_bound()))
    }

    /// Returns true if any memtable has an entry or range tombstone that overlaps `bounds`.
    pub(in crate::lsm) fn memtables_overlap(&self, bounds: &Bounds) -> bool {
        let covers = |set: &Arc<RangeTombstones>| set.newest_between(bounds.low(), bounds.upper_bound()) > SeqNum(0);
        self.memtables().any(|memtable| memtable.ranges().iter().any(covers)) || self.has_memtable_entries(bounds)
    }
}

/// An iterator source that pins a super-version.
pub(in crate::lsm) struct SuperSource(pub(in crate::lsm) Arc<SuperVersion>);

impl Source for SuperSource {
    fn open(&self, view: &ReadView, bounds: &Bounds) -> Result<MergingIterator> {
        Ok(self.0.merged(view, Vec::new(), bounds))
    }
}

impl SuperVersion {
    /// Opens a cursor within `limits` on each source, newest first. The cursors skip entries that are range-deleted in
    /// `view`.
    ///
    /// `first` holds additional, newer sources with their range tombstones. If `selected` is given, sorted runs that it
    /// does not list contribute only their range tombstones.
    fn cursors(
        &self,
        view: &ReadView,
        first: Vec<CoverSource>,
        selected: Option<&[usize]>,
        limits: Limits,
    ) -> Vec<Box<dyn InternalIterator>> {
        let SuperVersion { memtable, immutables, version } = self;
        let ReadView { seq, fill_cache, .. } = *view;
        let mut sources = first;
        let limits = Arc::new(limits);
        // An empty memtable can be omitted, because later entries have sequence numbers that the reader does not see.
        let memtables = std::iter::once(memtable).chain(immutables.iter().map(|full| &full.memtable));
        for memtable in memtables.filter(|memtable| !memtable.is_empty()) {
            let layer = |set| Layer { sets: vec![set], seq };
            sources.push((memtable.iter(), memtable.ranges().into_iter().map(layer).collect(), memtable.rewritten()));
        }

        let layer = |tables: &[Arc<Table>]| {
            let sets: Vec<_> = match version.has_ranges {
                true => tables.iter().filter_map(|table| table.ranges()).cloned().collect(),
                false => Vec::new(),
            };
            if sets.is_empty() { Vec::new() } else { vec![Layer { sets, seq }] }
        };

        for (at, sorted) in version.sorted.iter().enumerate() {
            let tombstones = layer(sorted);
            if selected.is_some_and(|selected| selected.binary_search(&at).is_err()) {
                planted!("prefix_filter_skips_range_tombstones" => continue);
                if !tombstones.is_empty() {
                    sources.push((Box::new(MergingIterator::new(Vec::new())), tombstones, None));
                }
                continue;
            }

            let cursor: Box<dyn InternalIterator> = match &sorted[..] {
                [table] => Box::new(table.iter(fill_cache).within(Some(Arc::clone(&limits)))),
                _ => Box::new(LevelIterator::new(Arc::clone(sorted), fill_cache).within(Arc::clone(&limits))),
            };
            sources.push((cursor, tombstones, None));
        }
        uncovered(sources, limits, memtable.shows_covered_backward())
    }
}

//! [`Tree`] holds one keyspace's memtables and tables, and [`CommitPosition`] tracks where unflushed data starts in the
//! WAL.
//!
//! Each keyspace is a separate LSM tree, so it has its own memtable size, compression and filter, and can be dropped
//! with one MANIFEST edit. The WAL, sequence numbers, file numbers, cache and threads are shared. Because the WAL is
//! one continuous log rather than a file per memtable, switching memtables needs no I/O and a batch that spans trees is
//! a single record.
//!
//! Readers access a tree lock-free through its super-version (its current memtables and tables). Changes go through
//! [`TreeState`], under the engine's state lock.
//!
//! - Tree IDs are never reused, so WAL replay can recognize operations on a dropped keyspace.
//! - Entries of a tree with a sequence number up to `TreeState::flushed` are in its tables, all others in its
//!   memtables.
//! - The log is kept from the smallest [`CommitPosition`] at which a memtable of any tree begins.

use super::internal_keyspaces::{INDEX_KEYSPACE_PREFIX, is_internal_keyspace};
use super::skip_ranges::{SkipRangeReader, SkipRanges};
use super::version::{SuperVersion, Version};
use crate::base::key::SeqNum;
use crate::base::{Error, Result};
use crate::log::Lsn;
use crate::lsm::config::merge::{MergeOperator, Merger};
use crate::lsm::config::options::Options;
use crate::lsm::data::batch::format::DEFAULT_KEYSPACE;
use crate::lsm::data::memtable::AnyMemtable;
use crate::lsm::versions::swap_cell::{SwapCell, SwapGuard};
use aidb_env::{Mutex, RwLock};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

/// A point in commit order. Every commit after `seq` is in the WAL at or after `lsn`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::lsm) struct CommitPosition {
    pub(in crate::lsm) lsn: Lsn,
    pub(in crate::lsm) seq: SeqNum,
}

/// What all typed handles of a keyspace share.
#[derive(Default)]
pub(crate) struct MapHandles {
    /// The name that every live handle holds.
    pub(crate) name: Option<Weak<str>>,
    /// The index functions that they run.
    pub(crate) indexes: Vec<IndexOrigin>,
}

/// Where an index is declared, and the address of its function.
#[derive(Clone, Copy)]
pub(crate) struct IndexOrigin {
    pub(crate) name: &'static str,
    pub(crate) location: &'static std::panic::Location<'static>,
    pub(crate) function: usize,
}

/// Per-keyspace state shared by readers and writers.
pub(in crate::lsm) struct Tree {
    pub(in crate::lsm) id: u32,
    /// Empty for the default keyspace.
    pub(in crate::lsm) name: String,
    options: RwLock<Arc<Options>>,
    super_version: SwapCell<SuperVersion>,
    dropped: AtomicBool,
    /// Number of ingests published to readers.
    ingests: AtomicU64,
    /// Key ranges that scans have found to be empty.
    pub(in crate::lsm) dead: Arc<SkipRanges>,
    /// The merge operator's name, which is recorded in the MANIFEST before the first merge.
    merged_by: OnceLock<Arc<str>>,
    /// Opening a map holds this lock, and so does extending its recorded shape.
    pub(in crate::lsm) map_handles: Mutex<MapHandles>,
    /// The sequence number since which the map has had its version and indexes, or `u64::MAX` while they change.
    pub(in crate::lsm) format_seq: AtomicU64,
    /// Whether the map has an index keyspace. Valid once the keyspace has a handle.
    pub(in crate::lsm) has_indexes: AtomicBool,
    /// The sequence number at which an upgrade created this tree. Older snapshots would take it for empty.
    first_seq: AtomicU64,
    /// The tree that an upgrade has put in this one's place.
    successor: OnceLock<Arc<Tree>>,
}

impl Tree {
    /// Creates a tree from its recovered state, using the database-wide `options`.
    pub(in crate::lsm) fn open(id: u32, name: String, options: Options, recovered: RecoveredTree) -> TreeState {
        let RecoveredTree { version, flushed, merge_operator, memtable, immutables } = recovered;
        let version = Arc::new(version);
        let super_version = SuperVersion {
            memtable: memtable.entries.clone(),
            immutables: immutables.iter().rev().map(Arc::clone).collect(),
            version: Arc::clone(&version),
        };
        let tree = Arc::new(Tree {
            id,
            options: RwLock::new(Arc::new(provisional_options(&name, options))),
            name,
            super_version: SwapCell::new(super_version),
            dropped: AtomicBool::new(false),
            map_handles: Mutex::new(MapHandles::default()),
            format_seq: AtomicU64::new(0),
            has_indexes: AtomicBool::new(false),
            first_seq: AtomicU64::new(0),
            successor: OnceLock::new(),
            ingests: AtomicU64::new(0),
            dead: Arc::new(SkipRanges::new()),
            merged_by: merge_operator.map_or_else(OnceLock::new, |name| OnceLock::from(Arc::from(name))),
        });
        TreeState { tree, memtable, immutables, version, flushed, damage: None }
    }

    /// Returns this tree, or the one that upgrades have put in its place.
    #[inline]
    pub(in crate::lsm) fn latest(self: &Arc<Self>) -> &Arc<Tree> {
        let mut tree = self;
        while let Some(successor) = tree.successor.get() {
            tree = successor;
        }
        tree
    }

    pub(in crate::lsm) fn set_successor(&self, successor: Arc<Tree>) {
        assert!(self.successor.set(successor).is_ok(), "a tree is replaced only once");
    }

    /// Shuts out snapshots, transactions and batches from before `seq`.
    pub(in crate::lsm) fn begin_at(&self, seq: SeqNum) {
        self.first_seq.store(seq.0, Ordering::Release);
        self.format_seq.store(seq.0, Ordering::Release);
    }

    /// Returns an owned reference to the current super-version, for long-lived readers.
    pub(in crate::lsm) fn current(&self) -> Arc<SuperVersion> {
        self.super_version.load_full()
    }

    /// Returns the skip ranges for a reader that sees everything up to `visible_seq`.
    pub(in crate::lsm) fn skip_range_reader(&self, visible_seq: SeqNum) -> Option<SkipRangeReader> {
        // Skip ranges are unsafe with a compaction filter, because an older snapshot can still see a filtered entry
        // that other readers at the same sequence number do not.
        let is_filtered = self.options.read().compaction_filter.is_some();
        (!is_filtered).then(|| SkipRangeReader { hints: Arc::clone(&self.dead) as _, visible_seq })
    }

    /// Borrows the current super-version for a point lookup.
    #[inline]
    pub(in crate::lsm) fn load(&self) -> SwapGuard<'_, SuperVersion> {
        self.super_version.load()
    }

    /// Returns the number of ingests published to readers.
    #[inline]
    pub(in crate::lsm) fn ingests(&self) -> u64 {
        self.ingests.load(Ordering::Acquire)
    }

    /// Counts an ingest. Must be called after its tables are published and before its sequence number becomes visible.
    pub(in crate::lsm) fn has_ingested(&self) {
        self.ingests.fetch_add(1, Ordering::AcqRel);
    }

    /// Frees old super-versions that have no readers. Returns false if any may still be in use.
    pub(in crate::lsm) fn release_old(&self) -> bool {
        self.super_version.catch_up()
    }

    /// Returns the engine's options with the keyspace's overrides.
    pub(in crate::lsm) fn options(&self) -> Arc<Options> {
        Arc::clone(&self.options.read())
    }

    /// Replaces the options. Existing data is not affected.
    pub(in crate::lsm) fn configure(&self, options: Options) {
        *self.options.write() = Arc::new(options);
    }

    /// Returns the merge operator's name, or `None` if no merge has ever been written to the keyspace.
    pub(in crate::lsm) fn merged_by(&self) -> Option<&Arc<str>> {
        self.merged_by.get()
    }

    /// Sets the merge operator's name, which must already be recorded in the MANIFEST.
    pub(in crate::lsm) fn set_merged_by(&self, name: &str) {
        let recorded = self.merged_by.get_or_init(|| name.into());
        assert_eq!(&**recorded, name, "all merges in a keyspace use the same operator");
    }

    /// Returns the merger for committed operands.
    #[inline]
    pub(in crate::lsm) fn merger(&self) -> Merger {
        match self.merged_by.get() {
            None => Merger::default(),
            Some(name) => self.merger_named(name),
        }
    }

    #[cold]
    fn merger_named(&self, name: &Arc<str>) -> Merger {
        let operator = self.options().merge_operator.clone().filter(|operator| operator.name() == &**name);
        Merger { operator, name: Some(Arc::clone(name)) }
    }

    /// Returns the merger for operands that are not committed yet.
    pub(in crate::lsm) fn given_merger(&self) -> Merger {
        let operator = self.options().merge_operator.clone();
        let name = operator.as_ref().map(|operator| Arc::from(operator.name()));
        Merger { operator, name }
    }

    /// Fails if `operator` is not the keyspace's merge operator.
    pub(in crate::lsm) fn check_operator(&self, operator: Option<&dyn MergeOperator>) -> Result<()> {
        match (self.merged_by(), operator.map(MergeOperator::name)) {
            (Some(recorded), Some(given)) if **recorded != *given => Err(Error::invalid_argument(format_args!(
                "{} was written with merge operator {recorded:?}, but operator {given:?} was given; {}",
                self.display_name(),
                "set Options::merge_operator or KeyspaceOptions::merge_operator to the original operator"
            ))),
            _ => Ok(()),
        }
    }

    /// Fails if the keyspace has no merge operator, or if it was written with a different one.
    pub(in crate::lsm) fn check_merges(&self) -> Result<()> {
        let options = self.options();
        if options.merge_operator.is_none() {
            return Err(Error::invalid_argument(format_args!(
                "cannot merge in {}, which has no merge operator: set Options::merge_operator or \
                 KeyspaceOptions::merge_operator",
                self.display_name()
            )));
        }
        self.check_operator(options.merge_operator.as_deref())
    }

    /// Returns true if this is a named keyspace created by the application.
    pub(in crate::lsm) fn is_listed(&self) -> bool {
        self.id != DEFAULT_KEYSPACE && !is_internal_keyspace(&self.name)
    }

    /// Describes the keyspace for error messages.
    fn display_name(&self) -> String {
        match self.id {
            DEFAULT_KEYSPACE => "the default keyspace".into(),
            _ => format!("keyspace {:?}", self.name),
        }
    }

    /// Fails if the map in this keyspace has been migrated, copied or indexed since `seq`.
    #[inline]
    pub(in crate::lsm) fn check_format_at(&self, seq: SeqNum) -> Result<()> {
        if seq.0 < self.format_seq.load(Ordering::Acquire) { Err(self.format_changed_error()) } else { Ok(()) }
    }

    /// Fails if an upgrade has created this tree since `seq`.
    pub(in crate::lsm) fn check_existed_at(&self, seq: SeqNum) -> Result<()> {
        if seq.0 < self.first_seq.load(Ordering::Acquire) { Err(self.format_changed_error()) } else { Ok(()) }
    }

    pub(in crate::lsm) fn is_fenced(&self) -> bool {
        self.format_seq.load(Ordering::Acquire) == u64::MAX
    }

    /// Fails if the map is being upgraded, which would miss a write, or if the write would bypass its indexes. The
    /// result holds for as long as the caller is the commit leader.
    #[inline]
    pub(in crate::lsm) fn check_accepts_untyped_writes(&self) -> Result<()> {
        if self.is_fenced() { Err(self.upgrading_error()) } else { self.check_unindexed() }
    }

    #[cold]
    pub(in crate::lsm) fn upgrading_error(&self) -> Error {
        Error::invalid_argument(format_args!(
            "map {:?} is being migrated, copied or indexed; use it when that has finished",
            self.name
        ))
    }

    /// Fails if a write that does not maintain indexes would leave some out of date.
    #[inline]
    pub(in crate::lsm) fn check_unindexed(&self) -> Result<()> {
        if self.has_indexes.load(Ordering::Acquire) { Err(self.indexed_error()) } else { Ok(()) }
    }

    #[cold]
    fn indexed_error(&self) -> Error {
        Error::invalid_argument(format_args!(
            "an untyped write would bypass the indexes of map {:?}; write through its `IndexedMap`",
            self.name
        ))
    }

    #[cold]
    fn format_changed_error(&self) -> Error {
        Error::invalid_argument(format_args!(
            "this snapshot, transaction or batch began before map {:?} was migrated, copied or indexed; start a new one",
            self.name
        ))
    }

    /// Fails if the keyspace was dropped.
    #[inline]
    pub(in crate::lsm) fn check_not_dropped(&self) -> Result<()> {
        if self.dropped.load(Ordering::Acquire) { Err(self.dropped_error()) } else { Ok(()) }
    }

    pub(in crate::lsm) fn is_dropped(&self) -> bool {
        self.dropped.load(Ordering::Acquire)
    }

    /// Marks the keyspace as dropped. The caller must hold the manifest lock and have recorded the drop in the
    /// MANIFEST.
    pub(in crate::lsm) fn set_dropped(&self) {
        self.dropped.store(true, Ordering::Release);
    }

    /// Replaces a dropped keyspace's super-version with an empty one, so that it no longer pins any tables.
    pub(in crate::lsm) fn forget(&self) {
        let empty_version = SuperVersion {
            memtable: AnyMemtable::new(1),
            immutables: Vec::new(),
            version: Arc::new(Version::empty(self.options().levels_max)),
        };
        self.super_version.store(empty_version);
    }

    #[cold]
    fn dropped_error(&self) -> Error {
        match self.successor.get() {
            Some(_) => self.format_changed_error(),
            None => Error::invalid_argument(format_args!("keyspace {:?} was dropped", self.name)),
        }
    }
}

/// Returns the options that the keyspace `name` has until the application supplies its own.
///
/// **Invariant:** a named keyspace is not filtered before then, because it may override the database's filter.
/// **Checked by** `a_keyspace_is_not_filtered_before_its_options_are_supplied`.
pub(in crate::lsm) fn provisional_options(name: &str, database: Options) -> Options {
    match name {
        "" => database,
        // A corrupt blob is discarded on its own, which would leave an index incomplete.
        _ if name.starts_with(INDEX_KEYSPACE_PREFIX) => {
            Options { compaction_filter: None, separated_value_bytes_min: None, ..database }
        }
        _ => Options { compaction_filter: None, ..database },
    }
}

/// A tree's state as recovered on open.
pub(in crate::lsm) struct RecoveredTree {
    pub(in crate::lsm) version: Version,
    pub(in crate::lsm) flushed: SeqNum,
    /// The merge operator's name.
    pub(in crate::lsm) merge_operator: Option<String>,
    pub(in crate::lsm) memtable: ActiveMemtable,
    pub(in crate::lsm) immutables: VecDeque<Arc<ImmutableMemtable>>,
}

/// The part of a tree that is guarded by the state lock.
pub(in crate::lsm) struct TreeState {
    pub(in crate::lsm) tree: Arc<Tree>,
    /// The active memtable.
    pub(in crate::lsm) memtable: ActiveMemtable,
    /// Full memtables, oldest first.
    pub(in crate::lsm) immutables: VecDeque<Arc<ImmutableMemtable>>,
    pub(in crate::lsm) version: Arc<Version>,
    /// Every entry up to this sequence number has been flushed.
    pub(in crate::lsm) flushed: SeqNum,
    /// Corruption that a compaction could not go around. Until it is repaired or deleted, this tree has no compactions
    /// and no limit on level 0.
    pub(in crate::lsm) damage: Option<Error>,
}

impl TreeState {
    /// Publishes the current memtables and tables to readers.
    pub(in crate::lsm) fn publish(&self) {
        self.tree.super_version.store(SuperVersion {
            memtable: self.memtable.entries.clone(),
            immutables: self.immutables.iter().rev().map(Arc::clone).collect(),
            version: Arc::clone(&self.version),
        });
    }

    /// Returns the position of the oldest unflushed entry, or `None` if all memtables are empty.
    pub(in crate::lsm) fn begin(&self) -> Option<CommitPosition> {
        self.immutables.front().map(|full| full.begin).or_else(|| self.memtable.begin())
    }

    /// Returns what [`begin`](Self::begin) will be once `full` and all older memtables have been flushed.
    pub(in crate::lsm) fn begin_after(&self, full: &Arc<ImmutableMemtable>) -> Option<CommitPosition> {
        let flushed = self.immutables.iter().position(|other| Arc::ptr_eq(other, full)).map_or(0, |at| at + 1);
        self.immutables.get(flushed).map(|next| next.begin).or_else(|| self.memtable.begin())
    }
}

/// The memtable that currently receives writes.
#[derive(Clone)]
pub(in crate::lsm) struct ActiveMemtable {
    pub(in crate::lsm) entries: AnyMemtable,
    begin: Arc<OnceLock<CommitPosition>>,
}

impl ActiveMemtable {
    pub(in crate::lsm) fn new(bytes: usize) -> ActiveMemtable {
        ActiveMemtable::of(AnyMemtable::new(bytes))
    }

    pub(in crate::lsm) fn of(entries: AnyMemtable) -> ActiveMemtable {
        ActiveMemtable { entries, begin: Arc::default() }
    }

    /// Records the WAL position of the first entry. Must be called before that entry is inserted.
    pub(in crate::lsm) fn begin_at(&self, position: CommitPosition) {
        self.begin.get_or_init(|| position);
    }

    /// Returns the WAL position of the first entry, or `None` if the memtable is empty.
    pub(in crate::lsm) fn begin(&self) -> Option<CommitPosition> {
        self.begin.get().copied()
    }

    /// Freezes the memtable. All its entries precede `end`.
    pub(in crate::lsm) fn freeze(self, end: CommitPosition) -> ImmutableMemtable {
        let begin = self.begin().expect("cannot freeze an empty memtable");
        assert!(begin <= end && !self.entries.is_empty(), "invalid memtable span: {begin:?} to {end:?}");
        ImmutableMemtable { memtable: self.entries, begin, end }
    }
}

/// A frozen memtable waiting to be flushed.
pub(in crate::lsm) struct ImmutableMemtable {
    pub(in crate::lsm) memtable: AnyMemtable,
    /// WAL position of the first entry.
    pub(in crate::lsm) begin: CommitPosition,
    /// The position at which the memtable was frozen. All later writes to the tree are at or after it.
    pub(in crate::lsm) end: CommitPosition,
}

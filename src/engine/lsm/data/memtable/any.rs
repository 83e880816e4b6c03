//! [`AnyMemtable`] wraps a growing memtable or a large batch, using static dispatch.
//!
//! Range tombstones are stored separately from point entries, in [`MemoryRanges`], so a lookup checks both.
//!
//! The commit leader, the engine state and the super-versions all hold clones, which share the same memtable.

use super::delete_runs::DeleteRuns;
use super::filter::MemtableFilter;
use super::{ChunkPool, NewEntry, SortedBatch, WideTable};
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::lsm::data::internal_iterator::{InternalIterator, MergingIterator};
use crate::lsm::data::ranges::{Edge, MemoryRanges, RangeTombstones, Rewritten};
use aidb_env::planted;
use std::sync::{Arc, Weak};

/// Bugs that the simulator can switch on in a memtable.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PlantedBugs {
    /// A lookup that finds nothing in its leaf skips the next leaf.
    pub(super) stops_at_leaf_end: bool,
    /// A node skips one byte more than its keys have in common.
    pub(super) prefix_too_long: bool,
    /// A reader descends into a child without rechecking the order. Only used under loom.
    #[cfg_attr(not(all(loom, test)), expect(dead_code, reason = "its race is between two instructions"))]
    pub(super) chooses_once: bool,
    /// Other writers can insert into a new leaf before its split is complete. Only used under loom.
    #[cfg(all(loom, test))]
    pub(super) new_leaves_open: bool,
    /// Backward iteration returns entries that range tombstones cover.
    pub(super) covered_shown_backward: bool,
}

/// A memtable of either kind, with its range tombstones.
#[derive(Clone)]
pub struct AnyMemtable {
    entries: Entries,
    ranges: Arc<MemoryRanges>,
    delete_runs: Arc<DeleteRuns>,
    planted: PlantedBugs,
}

#[derive(Clone)]
enum Entries {
    Wide(Arc<WideTable>),
    Sorted(Arc<SortedBatch>),
}

impl AnyMemtable {
    /// Creates an empty memtable whose filter is sized for `bytes` of entries.
    pub fn new(bytes: usize) -> AnyMemtable {
        let planted = PlantedBugs::default();
        planted!("memtable_lookup_stops_at_leaf_end" => let planted =
            PlantedBugs { stops_at_leaf_end: true, ..planted });
        planted!("memtable_prefix_too_long" => let planted = PlantedBugs { prefix_too_long: true, ..planted });
        planted!("range_covered_shown_backward" => let planted =
            PlantedBugs { covered_shown_backward: true, ..planted });
        let filter = Some(MemtableFilter::deferred(bytes));
        let entries = Entries::Wide(Arc::new(WideTable::build(filter, planted)));
        AnyMemtable { entries, ranges: Arc::new(MemoryRanges::new()), delete_runs: Arc::default(), planted }
    }

    /// Creates a memtable from `batch`. It accepts no further entries.
    pub(in crate::lsm) fn of_batch(batch: Arc<SortedBatch>) -> AnyMemtable {
        let ranges = Arc::new(MemoryRanges::new());
        AnyMemtable {
            entries: Entries::Sorted(batch),
            ranges,
            delete_runs: Arc::default(),
            planted: PlantedBugs::default(),
        }
    }

    /// Makes a wide memtable recycle its chunks through `pool`.
    pub(in crate::lsm) fn use_pool(&self, pool: &Arc<ChunkPool>) {
        if let Entries::Wide(table) = &self.entries {
            table.use_pool(pool);
        }
    }

    /// Returns the point deletes that were attached in bulk.
    pub(in crate::lsm) fn delete_runs(&self) -> &DeleteRuns {
        &self.delete_runs
    }

    /// Returns false if the memtable was created from a batch.
    pub(in crate::lsm) fn can_grow(&self) -> bool {
        !matches!(self.entries, Entries::Sorted(_))
    }

    /// Prefetches the memory that an upcoming [`insert`](Self::insert) of `key` will touch.
    #[inline]
    pub fn prefetch(&self, key: &[u8]) {
        match &self.entries {
            Entries::Wide(table) => table.prefetch(key),
            Entries::Sorted(_) => {}
        }
    }

    /// Like [`prefetch`](Self::prefetch), but takes several keys and also prefetches the nodes on their search paths.
    pub(in crate::lsm) fn prefetch_all<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        if let Entries::Wide(table) = &self.entries {
            table.prefetch_all(keys);
        }
    }

    /// Adds an entry, or a range tombstone from `key` to the key in `value`.
    ///
    /// # Panics
    /// Same as [`WideTable::insert`].
    #[inline]
    pub fn insert(&self, key: &[u8], tag: Tag, value: &[u8]) {
        if tag.kind() == ValueKind::RangeDelete {
            return self.ranges.add(key, value, tag.seq());
        }
        self.ranges.before_entry(key);
        match &self.entries {
            Entries::Wide(table) => {
                table.insert(key, tag, value);
                if let Some(filter) = &table.filter {
                    filter.fill_if_due(table.bytes(), || table.iter());
                }
            }
            Entries::Sorted(_) => unreachable!("the leader must replace a batch memtable before inserting"),
        }
    }

    /// Returns true if the memtable is ready for [concurrent inserts](Self::insert_shared).
    pub(in crate::lsm) fn is_sharable(&self) -> bool {
        matches!(&self.entries, Entries::Wide(table) if table.filter.as_ref().is_none_or(MemtableFilter::is_filled))
    }

    /// Adds a few point entries. May run concurrently with itself, but not with [`insert`](Self::insert).
    pub(in crate::lsm) fn insert_shared(&self, entries: &[NewEntry<'_>], relax: &dyn Fn()) {
        let Entries::Wide(table) = &self.entries else { unreachable!("the leader has checked the memtable") };
        for (key, ..) in entries {
            self.ranges.before_entry(key);
        }
        table.insert_shared(entries, relax);
    }

    /// Returns the newest entry for `key` that is visible at `seq`, which may be a tombstone.
    #[inline]
    pub fn get(&self, key: &[u8], seq: SeqNum) -> Option<(Tag, &[u8])> {
        let entry = match &self.entries {
            Entries::Wide(table) => table.get(key, seq),
            Entries::Sorted(batch) => batch.get(key, seq),
        };
        if self.delete_runs.is_empty() { entry } else { self.delete_runs.newest(key, seq, entry) }
    }

    /// Returns the sequence number of the newest range tombstone that covers `key` at `seq`, or 0 if there is none.
    #[inline]
    pub(in crate::lsm) fn cover(&self, key: &[u8], seq: SeqNum) -> SeqNum {
        self.ranges.newest(key, seq)
    }

    /// Returns true if there are range tombstones.
    #[inline]
    pub(in crate::lsm) fn has_ranges(&self) -> bool {
        self.ranges.len() > 0
    }

    /// Returns all range tombstones, grouped into sets.
    pub(in crate::lsm) fn ranges(&self) -> Vec<Arc<RangeTombstones>> {
        self.ranges.sets()
    }

    /// Returns the key ranges that were written again after a range delete, or `None` if there are no range tombstones.
    pub(in crate::lsm) fn rewritten(&self) -> Option<Arc<Rewritten>> {
        self.ranges.rewritten()
    }

    /// Returns true if the planted bug that exposes range-deleted keys to reverse scans is enabled.
    pub(in crate::lsm) fn shows_covered_backward(&self) -> bool {
        self.planted.covered_shown_backward
    }

    /// Returns a cursor. It also sees entries inserted after its creation, but not delete runs attached since.
    pub fn iter(&self) -> Box<dyn InternalIterator> {
        let entries: Box<dyn InternalIterator> = match &self.entries {
            Entries::Wide(table) => Box::new(table.iter()),
            Entries::Sorted(batch) => Box::new(batch.iter()),
        };
        if self.delete_runs.is_empty() {
            return entries;
        }

        let runs = self.delete_runs.sorted().map(|run| Box::new(run.iter()) as Box<dyn InternalIterator>);
        Box::new(MergingIterator::new(runs.chain([entries]).collect()))
    }

    /// Returns true if any entry lies between `low` and `edge`. Does not allocate.
    pub(in crate::lsm) fn has_entry_between(&self, low: &[u8], edge: Edge<'_>) -> bool {
        let has_entry = |entries: &mut dyn InternalIterator| {
            entries.seek(low, Tag::seek(SeqNum::MAX)).expect("memtable reads cannot fail");
            entries.valid() && edge.holds(entries.key())
        };
        match &self.entries {
            _ if self.is_empty() => false,
            _ if self.delete_runs.sorted().any(|run| has_entry(&mut run.iter())) => true,
            Entries::Wide(table) => has_entry(&mut table.iter()),
            Entries::Sorted(batch) => has_entry(&mut batch.iter()),
        }
    }

    /// Returns the memory used by entries, range tombstones and their indexes, in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        let bytes = match &self.entries {
            Entries::Wide(table) => table.bytes(),
            Entries::Sorted(batch) => batch.bytes(),
        };
        bytes + self.ranges.bytes() + self.delete_runs.bytes()
    }

    /// Returns the number of entries, excluding range tombstones.
    pub fn len(&self) -> usize {
        let inserted = match &self.entries {
            Entries::Wide(table) => table.len(),
            Entries::Sorted(batch) => batch.len(),
        };
        inserted + self.delete_runs.len()
    }

    /// Returns true if there are no entries and no range tombstones.
    pub fn is_empty(&self) -> bool {
        self.len() == 0 && self.ranges.len() == 0
    }

    /// Returns a weak reference that lets the caller detect when the entries have been freed.
    pub(in crate::lsm) fn downgrade(&self) -> Weak<dyn Send + Sync> {
        match &self.entries {
            Entries::Wide(table) => Arc::<WideTable>::downgrade(table),
            Entries::Sorted(batch) => Arc::<SortedBatch>::downgrade(batch),
        }
    }

    /// Returns true if both handles refer to the same memtable.
    pub fn is(&self, other: &AnyMemtable) -> bool {
        Arc::ptr_eq(&self.ranges, &other.ranges)
    }
}

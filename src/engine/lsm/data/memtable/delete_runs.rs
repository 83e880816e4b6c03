//! [`DeleteRuns`]: large groups of point deletes, which are attached to a memtable instead of being inserted into it.
//!
//! Commits become visible in order, so inserting half a million tombstones would stall every other writer. The writer
//! of such a batch therefore indexes its deletes before it joins the commit queue. The leader logs the batch as usual,
//! inserts its few other operations, and attaches the index in constant time. Unlike installing the batch as a memtable
//! of its own, this causes no extra flush. Recovery inserts all operations normally.
//!
//! **Invariant:** a run is attached before its sequence numbers become visible, and readers merge all runs with the
//! memtable's own entries. **Checked by** `delete_runs_match_a_map`.
//!
//! Runs are not recorded as [rewritten](crate::lsm::data::ranges::Rewritten) keys. A delete under a range tombstone
//! only matters if the key was put after that tombstone, and the put has recorded it.
//!
//! **Limits:** each run adds a cursor to every scan, so a memtable has at most [`RUNS_MAX`] of them.

use super::SortedBatch;
use super::filter::MemtableFilter;
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::lsm::config::knobs;
use crate::lsm::data::batch::WriteBatch;
use crate::lsm::data::batch::format::Operation;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

const RUNS_MAX: usize = knobs::DELETE_RUNS_MAX.spec.production as usize;
/// A run's filter is sized like that of a memtable with entries of this size.
const FILTERED_ENTRY_BYTES: usize = 96;

/// A batch that consists mostly of point deletes, with an index of them.
pub(in crate::lsm) struct DeleteRun {
    deletes: Arc<SortedBatch>,
    filter: MemtableFilter,
    /// The index and offset of every other operation in the batch.
    others: Vec<(usize, usize)>,
}

impl DeleteRun {
    /// Returns whether `batch` writes to a single keyspace, and has enough point deletes to make up most of its size.
    /// A batch that `is_large` and has many puts is better off as a memtable of its own, if it can become one.
    #[inline]
    pub(in crate::lsm) fn suits(batch: &WriteBatch, is_large: impl FnOnce() -> bool) -> bool {
        let deletes_min = knobs::RUN_DELETES_MIN.get();
        knobs::RUN_DELETES_MIN.record(batch.len() >= deletes_min && is_mostly_deletes(batch, deletes_min, is_large()))
    }

    /// Indexes a batch that [suits](Self::suits) a run.
    pub(in crate::lsm) fn new(batch: WriteBatch) -> DeleteRun {
        let filter = MemtableFilter::new(batch.len() * FILTERED_ENTRY_BYTES);
        let mut others = Vec::new();
        for (number, (at, operation)) in batch.positions().enumerate() {
            match operation.kind {
                ValueKind::Delete => filter.insert(operation.key),
                _ => others.push((number, at)),
            }
        }
        let deletes = Arc::new(SortedBatch::of_selected(batch, |operation| operation.kind == ValueKind::Delete));
        DeleteRun { deletes, filter, others }
    }

    pub(in crate::lsm) fn batch(&self) -> &WriteBatch {
        self.deletes.batch()
    }

    pub(in crate::lsm) fn keyspace(&self) -> u32 {
        self.deletes.keyspace()
    }

    /// Lists the operations that have to be inserted, with their sequence numbers if the batch follows `before`.
    pub(in crate::lsm) fn others(&self, before: SeqNum) -> impl Iterator<Item = (SeqNum, Operation<'_>)> {
        self.others
            .iter()
            .map(move |&(number, at)| (SeqNum(before.0 + 1 + number as u64), self.batch().operation_at(at)))
    }
}

fn is_mostly_deletes(batch: &WriteBatch, deletes_min: usize, is_large: bool) -> bool {
    let keyspace = batch.operation_at(0).keyspace;
    let mut deletes = 0;
    let mut other_bytes = 0;
    let mut has_ranges = false;
    for operation in batch.iter() {
        match operation.kind {
            ValueKind::Delete => deletes += 1,
            _ => other_bytes += operation.key.len() + operation.value.len(),
        }
        has_ranges |= operation.kind == ValueKind::RangeDelete;
        if operation.keyspace != keyspace || other_bytes > batch.bytes() / 2 {
            return false;
        }
    }
    let suits_own_memtable = is_large && !has_ranges && batch.len() - deletes >= deletes_min;
    deletes >= deletes_min && !suits_own_memtable
}

/// The runs of one memtable, oldest first. Only the commit leader attaches them.
#[derive(Default)]
pub(in crate::lsm) struct DeleteRuns {
    bytes: AtomicUsize,
    slots: [OnceLock<Arc<DeleteRun>>; RUNS_MAX],
}

impl DeleteRuns {
    /// Returns whether there is a slot for `run`.
    pub(in crate::lsm) fn accepts(&self, run: &DeleteRun) -> bool {
        let runs_max = knobs::DELETE_RUNS_MAX.get();
        let is_long = knobs::LONG_RUN_DELETES.is_reached(run.deletes.len());
        let slots = if is_long { runs_max } else { runs_max / 2 };
        !knobs::DELETE_RUNS_MAX.record(self.runs().count() >= slots)
    }

    /// Attaches an [accepted](Self::accepts) run, whose batch follows sequence number `before`.
    pub(in crate::lsm) fn attach(&self, run: &Arc<DeleteRun>, before: SeqNum) {
        run.deletes.number(before);
        self.bytes.fetch_add(run.deletes.bytes() + run.filter.bytes() + size_of_val(&run.others[..]), Relaxed);
        assert!(self.slots[self.runs().count()].set(Arc::clone(run)).is_ok(), "only the leader attaches runs");
    }

    pub(in crate::lsm) fn is_full(&self) -> bool {
        knobs::DELETE_RUNS_MAX.is_reached(self.runs().count())
    }

    /// Returns the number of deletes in all runs.
    pub(in crate::lsm) fn len(&self) -> usize {
        self.sorted().map(|run| run.len()).sum()
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.slots[0].get().is_none()
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Lists the deletes of each run.
    pub(super) fn sorted(&self) -> impl Iterator<Item = &Arc<SortedBatch>> {
        self.runs().map(|run| &run.deletes)
    }

    /// Returns the newest of `entry` and the deletes of `key` that are visible at `seq`.
    #[cold]
    pub(super) fn newest<'m>(
        &'m self,
        key: &[u8],
        seq: SeqNum,
        entry: Option<(Tag, &'m [u8])>,
    ) -> Option<(Tag, &'m [u8])> {
        let deletes = self.runs().filter(|run| run.filter.may_contain(key)).filter_map(|run| run.deletes.get(key, seq));
        deletes.chain(entry).max_by_key(|(tag, _)| tag.seq())
    }

    fn runs(&self) -> impl Iterator<Item = &Arc<DeleteRun>> {
        self.slots.iter().map_while(OnceLock::get)
    }
}

//! [`CompactionFilter`]: user code that inspects values during compaction, and removes or changes them.

use super::merge::catch_callback_panic;
use crate::base::key::SeqNum;
use crate::base::limits::VALUE_BYTES_MAX;
use std::fmt;
use std::sync::Arc;

/// What a compaction filter wants done with a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Keep the value.
    Keep,
    /// Delete the key.
    Remove,
    /// Replace the value and keep its expiry. A replacement over 1 GiB counts as [`Keep`](Verdict::Keep).
    Change(Vec<u8>),
}

/// Inspects values during compaction, and keeps, removes or changes them.
///
/// A filter only sees a value when it is compacted, so the value may stay readable for a long time. Values in the last
/// level are only filtered again by [`force_compaction`](crate::lsm::DB::force_compaction). The filter is not
/// called for merge operands, expired values, or values visible to a snapshot or transaction that predates the
/// compaction. A snapshot taken during the compaction still sees the original values, because it pins the replaced
/// tables and memtables. Decisions are permanent, and must depend only on the arguments for a run to be reproducible.
///
/// The filter runs on background threads with no lock held. A panic is caught and treated as [`Verdict::Keep`]. It may
/// read its own engine and read or write others. Writes to its own engine are rejected, because they could end up
/// waiting for this compaction.
///
/// ```
/// # use aidb_engine as aidb;
/// use aidb::lsm::{CompactionFilter, Verdict};
///
/// struct DropsEmpty;
///
/// impl CompactionFilter for DropsEmpty {
///     fn name(&self) -> &str {
///         "example.drops_empty"
///     }
///     fn filter(&self, _level: usize, _key: &[u8], value: &[u8]) -> Verdict {
///         if value.is_empty() { Verdict::Remove } else { Verdict::Keep }
///     }
/// }
///
/// # let dir = tempfile::tempdir()?;
/// let compaction_filter = Some(std::sync::Arc::new(DropsEmpty) as std::sync::Arc<dyn CompactionFilter>);
/// let db = aidb::DB::open(dir.path(), aidb::Options { compaction_filter, ..aidb::Options::default() })?;
/// db.put("a", "")?;
/// db.force_compaction()?;
/// assert_eq!(db.get("a")?, None);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait CompactionFilter: Send + Sync + 'static {
    /// Returns the filter's name, for messages and for comparing options.
    fn name(&self) -> &str;

    /// Decides what to do with an entry that is being compacted into `level`.
    fn filter(&self, level: usize, key: &[u8], value: &[u8]) -> Verdict;
}

impl fmt::Debug for dyn CompactionFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Filters with the same name are equal.
impl PartialEq for dyn CompactionFilter {
    fn eq(&self, other: &dyn CompactionFilter) -> bool {
        self.name() == other.name()
    }
}

impl Eq for dyn CompactionFilter {}

/// A compaction filter and its parameters for one compaction.
#[derive(Clone)]
pub(in crate::lsm) struct Filtering {
    pub(in crate::lsm) filter: Arc<dyn CompactionFilter>,
    /// The level that the compaction writes to.
    pub(in crate::lsm) level: usize,
    /// Entries up to this sequence number are visible to snapshots, and are not filtered.
    pub(in crate::lsm) after: SeqNum,
}

impl Filtering {
    /// Runs the filter on a value. `prefix_bytes` is the size of its expiry prefix, which counts towards the value size
    /// limit.
    pub(in crate::lsm) fn decide(&self, key: &[u8], value: &[u8], prefix_bytes: usize) -> Verdict {
        let verdict = catch_callback_panic(self.filter.name(), || Some(self.filter.filter(self.level, key, value)));
        match verdict {
            Some(Verdict::Change(value)) if value.len() + prefix_bytes > VALUE_BYTES_MAX => Verdict::Keep,
            Some(verdict) => verdict,
            None => Verdict::Keep,
        }
    }
}

//! A log with tiered storage: [`TieredChain`] has archived segments, then local ones.
//!
//! Cursors read through it and need not know where a segment is stored. Segments that are still on disk are read there.
//!
//! **Invariant:** a segment is among the archived ones before it leaves the disk. So a search looks at the local
//! segments first, then at the archived ones, and always finds it. **Checked by**
//! `cursor_reads_on_while_its_segment_is_archived_and_unlinked` and
//! `a_tailing_reader_crosses_roll_truncation_and_archive`.

use crate::ErrorKind;
use crate::base::Result;
use crate::log::chain::{LogStart, SegmentChain, SegmentMeta, SegmentQuery, Visibility, WaitOutcome};
use crate::log::notifier::Notifier;
use crate::log::read::{ReadAt, SegmentReader};
use crate::log::types::Lsn;
use std::sync::Arc;
use std::time::Duration;

/// The archived part of a log. Its methods are called frequently from any thread, so only [`open`](Self::open) may
/// perform I/O.
pub trait ArchivedSegments: Send + Sync + 'static {
    /// Returns the oldest record kept, or 0 if no limit is recorded. Readers skip earlier records of the oldest
    /// segment.
    fn first_id(&self) -> u64;

    /// Returns the archived segment that matches `at`, even if it also has a local copy. Fully truncated segments are
    /// excluded.
    fn locate(&self, at: SegmentQuery) -> Option<SegmentMeta>;

    /// Opens the image of the archived segment `number`.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) if the segment was truncated,
    /// [`Corruption`](crate::ErrorKind::Corruption) if the object is missing or corrupt, or an archive error.
    fn open(&self, number: u64) -> Result<Box<dyn ReadAt>>;
}

/// Archived segments followed by local ones.
pub struct TieredChain {
    local: Arc<dyn SegmentChain>,
    archived: Arc<dyn ArchivedSegments>,
}

impl TieredChain {
    /// Puts the segments of `archived` before `local`.
    pub fn new(local: Arc<dyn SegmentChain>, archived: Arc<dyn ArchivedSegments>) -> TieredChain {
        TieredChain { local, archived }
    }

    /// Returns the oldest archived segment if it is older than every local one.
    fn oldest_archived(&self, first_local: Option<&SegmentMeta>) -> Option<SegmentMeta> {
        let first = self.archived.locate(SegmentQuery::First)?;
        first_local.is_none_or(|local| first.number < local.number).then_some(first)
    }
}

impl SegmentChain for TieredChain {
    fn first(&self) -> Result<LogStart> {
        let local = self.local.locate(SegmentQuery::First)?;
        let oldest = self.oldest_archived(local.as_ref()).or(local);
        let first =
            oldest.map_or(LogStart::default(), |segment| LogStart { lsn: segment.base_lsn, id: segment.base_id });
        Ok(LogStart { id: first.id.max(self.archived.first_id()), ..first })
    }

    fn visible(&self, visibility: Visibility) -> Result<Lsn> {
        self.local.visible(visibility)
    }

    fn locate(&self, at: SegmentQuery) -> Result<Option<SegmentMeta>> {
        let first = self.local.locate(SegmentQuery::First)?;
        let starts_by_target = |segment: &SegmentMeta| match at {
            SegmentQuery::First => false,
            SegmentQuery::Number(number) => segment.number <= number,
            SegmentQuery::Lsn(lsn) => segment.base_lsn <= lsn,
            SegmentQuery::Id(id) => segment.base_id <= id,
            SegmentQuery::Time(ts) => segment.base_ts < ts,
        };
        let is_local = first.as_ref().is_some_and(starts_by_target);
        if is_local || self.oldest_archived(first.as_ref()).is_none() {
            let found = self.local.locate(at)?;
            // The oldest local segment may have been dropped between the two lookups.
            let was_evicted = is_local && !found.as_ref().is_some_and(starts_by_target);
            return Ok(if was_evicted { self.archived.locate(at).or(found) } else { found });
        }

        match self.archived.locate(at) {
            // All archived segments were truncated since the search.
            None => self.local.locate(at),
            found => Ok(found),
        }
    }

    fn open(&self, segment: &SegmentMeta) -> Result<Arc<SegmentReader>> {
        match self.local.open(segment) {
            Err(error) if *error.kind() == ErrorKind::NotFound => {
                let image = self.archived.open(segment.number)?;
                // An archived image is already decrypted, so it needs no key.
                let reader = SegmentReader::new(image, segment.number, segment.end_lsn, None)?;
                Ok(Arc::new(reader))
            }
            opened => opened,
        }
    }

    fn hint(&self, at: SegmentQuery) -> Option<Lsn> {
        self.local.hint(at)
    }

    fn is_current(&self, reader: &SegmentReader) -> Result<bool> {
        self.local.is_current(reader)
    }

    fn check_synced(&self, lsn: Lsn) -> Result<()> {
        self.local.check_synced(lsn)
    }

    fn is_foreign(&self) -> bool {
        self.local.is_foreign()
    }

    fn is_open(&self) -> Result<bool> {
        self.local.is_open()
    }

    fn wait(&self, seen: Lsn, visibility: Visibility, timeout: Option<Duration>) -> Result<WaitOutcome> {
        self.local.wait(seen, visibility, timeout)
    }

    fn watch(&self) -> Option<&Notifier> {
        self.local.watch()
    }
}

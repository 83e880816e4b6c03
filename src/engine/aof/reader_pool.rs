//! [`ReaderPool`] limits the number of cursors and caches recently read segments.
//!
//! [`ReaderPool`] wraps another chain (an ordered list of segments), so that cursors reuse open segments and their
//! indexes. It is thread-safe, and holds its lock while searching a small table or opening a segment.
//!
//! **Invariants**
//! - At most `cursors_max` cursors exist.
//! - A segment that a cursor is reading (a pin) is never closed. So at most `segments_max` segments are open, or one
//!   for each cursor if there are more cursors.
//! - An idle segment is closed before it is truncated, so that its file can be reused.
//!
//! **Checked by** `readers_are_limited_and_segments_stay_open_for_the_next_one` and
//! `cursor_finishes_its_segment_before_reporting_truncation`.

use super::cursor::{self, Cursor, CursorStart, Record};
use crate::base::Result;
use crate::base::sorted_map::SortedMap;
use crate::log::chain::{LogStart, SegmentChain, SegmentMeta, SegmentQuery, Visibility, WaitOutcome};
use crate::log::error::LogError;
use crate::log::notifier::Notifier;
use crate::log::read::SegmentReader;
use crate::log::types::Lsn;
use aidb_env::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// Cursor and segment cache statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReaderStats {
    /// Number of open cursors.
    pub cursors: usize,
    /// Number of open segments.
    pub segments: usize,
    /// Segments that were already open when a cursor needed them.
    pub hits: u64,
    /// Segments that had to be opened.
    pub misses: u64,
}

/// An open segment and the time of its last use.
struct OpenSegment {
    reader: Arc<SegmentReader>,
    last_used: u64,
}

struct Table {
    entries: SortedMap<u64, OpenSegment>,
    clock: u64,
}

/// A permit for one cursor, returned when dropped.
#[derive(Debug)]
pub(super) struct CursorPermit(Arc<AtomicUsize>);

impl Drop for CursorPermit {
    fn drop(&mut self) {
        let before = self.0.fetch_sub(1, Ordering::AcqRel);
        assert!(before > 0, "a cursor permit is released only once");
    }
}

/// Limits a log's cursors and caches its open segments.
pub struct ReaderPool {
    chain: Arc<dyn SegmentChain>,
    table: Mutex<Table>,
    segments_max: usize,
    cursors: Arc<AtomicUsize>,
    cursors_max: usize,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl ReaderPool {
    /// Creates a pool over `chain` that allows `cursors_max` cursors and caches up to `segments_max` open segments.
    pub fn new(chain: Arc<dyn SegmentChain>, segments_max: usize, cursors_max: usize) -> Arc<ReaderPool> {
        Arc::new(ReaderPool {
            chain,
            table: Mutex::new(Table { entries: SortedMap::new(), clock: 0 }),
            segments_max,
            cursors: Arc::default(),
            cursors_max,
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        })
    }

    /// Returns a cursor.
    ///
    /// # Errors
    /// [`LogError::ReaderLimitExceeded`].
    pub fn cursor(self: &Arc<Self>, from: CursorStart) -> Result<Cursor> {
        let limit = self.cursors_max;
        let acquired =
            self.cursors.try_update(Ordering::AcqRel, Ordering::Acquire, |count| (count < limit).then_some(count + 1));
        if acquired.is_err() {
            return Err(LogError::ReaderLimitExceeded { limit }.into());
        }
        Ok(Cursor::new(self.clone(), from).with_permit(CursorPermit(self.cursors.clone())))
    }

    /// Returns the record `id`.
    ///
    /// # Errors
    /// [`LogError::Truncated`], [`LogError::NotYet`], or a read error.
    pub fn read(self: &Arc<Self>, id: u64) -> Result<Record> {
        let chain: Arc<dyn SegmentChain> = self.clone();
        cursor::read_one(&chain, id)
    }

    /// Closes segments that end at or before `lsn` and that no cursor is reading. Call it before they are truncated.
    pub fn release_before(&self, lsn: Lsn) {
        let mut table = self.table.lock();
        let is_kept =
            |reader: &Arc<SegmentReader>| Arc::strong_count(reader) > 1 || reader.end_lsn().is_none_or(|end| end > lsn);
        table.entries.retain(|_, entry| is_kept(&entry.reader));
    }

    /// Returns the counters.
    pub fn stats(&self) -> ReaderStats {
        ReaderStats {
            cursors: self.cursors.load(Ordering::Acquire),
            segments: self.table.lock().entries.len(),
            hits: self.hits.load(Ordering::Relaxed),
            misses: self.misses.load(Ordering::Relaxed),
        }
    }
}

impl Table {
    fn get(&mut self, number: u64) -> Option<Arc<SegmentReader>> {
        self.clock += 1;
        let entry = self.entries.get_mut(&number)?;
        entry.last_used = self.clock;
        Some(entry.reader.clone())
    }

    fn put(&mut self, number: u64, reader: Arc<SegmentReader>, segments_max: usize) {
        self.clock += 1;
        self.entries.insert(number, OpenSegment { reader, last_used: self.clock });
        while self.entries.len() > segments_max {
            let idle = self.entries.iter().filter(|(_, entry)| Arc::strong_count(&entry.reader) == 1);
            let Some(oldest) = idle.min_by_key(|(_, entry)| entry.last_used).map(|(number, _)| *number) else { break };
            self.entries.remove(&oldest);
        }
    }
}

impl SegmentChain for ReaderPool {
    fn first(&self) -> Result<LogStart> {
        self.chain.first()
    }

    fn visible(&self, visibility: Visibility) -> Result<Lsn> {
        self.chain.visible(visibility)
    }

    fn locate(&self, at: SegmentQuery) -> Result<Option<SegmentMeta>> {
        self.chain.locate(at)
    }

    fn open(&self, segment: &SegmentMeta) -> Result<Arc<SegmentReader>> {
        let cached = self.table.lock().get(segment.number).filter(|reader| reader.is_of(segment));
        // Archived metadata has no salt, so check separately that a cached local file has not been recycled.
        let cached = match cached {
            Some(reader) if segment.salt == [0; 16] && !self.chain.is_current(&reader)? => None,
            cached => cached,
        };
        let reader = match cached {
            Some(reader) => {
                self.hits.fetch_add(1, Ordering::Relaxed);
                reader
            }
            None => {
                self.misses.fetch_add(1, Ordering::Relaxed);
                let reader = self.chain.open(segment)?;
                self.table.lock().put(segment.number, reader.clone(), self.segments_max);
                reader
            }
        };
        if let Some(end) = segment.end_lsn {
            reader.seal(end);
        }
        Ok(reader)
    }

    fn hint(&self, at: SegmentQuery) -> Option<Lsn> {
        self.chain.hint(at)
    }

    fn is_current(&self, reader: &SegmentReader) -> Result<bool> {
        self.chain.is_current(reader)
    }

    fn check_synced(&self, lsn: Lsn) -> Result<()> {
        self.chain.check_synced(lsn)
    }

    fn is_foreign(&self) -> bool {
        self.chain.is_foreign()
    }

    fn is_open(&self) -> Result<bool> {
        self.chain.is_open()
    }

    fn wait(&self, seen: Lsn, visibility: Visibility, timeout: Option<Duration>) -> Result<WaitOutcome> {
        self.chain.wait(seen, visibility, timeout)
    }

    fn watch(&self) -> Option<&Notifier> {
        self.chain.watch()
    }
}

impl std::fmt::Debug for ReaderPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Readers({:?})", self.stats())
    }
}

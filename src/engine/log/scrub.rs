//! Scrubbing for an open log. [`Log::scrub_segment`] detects corruption, and [`Log::damage`] reports it until the
//! segment is dropped.
//!
//! The log's owner repairs it by persisting the data elsewhere and truncating the log.

use super::Log;
use super::read::ReadAt;
use super::types::SegmentInfo;
use super::verify::{VerifyReport, verify_sealed};
use crate::base::logging;
use crate::base::{Error, Result};
use aidb_env::{Mutex, OpenMode, insist};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// The log's latest corrupt segment.
pub(super) struct SegmentDamage {
    /// The segment number, or 0 if no corruption has been found.
    number: AtomicU64,
    error: Mutex<Option<Error>>,
}

impl Default for SegmentDamage {
    fn default() -> Self {
        SegmentDamage { number: AtomicU64::new(0), error: Mutex::new(None) }
    }
}

/// Rate limiter for a scrub. It is called with the size of each read, and may delay or cancel it.
pub(crate) type Pace<'a> = &'a (dyn Fn(u64) -> Result<()> + Sync);

struct ThrottledReader<'a>(&'a dyn ReadAt, Pace<'a>);

impl ReadAt for ThrottledReader<'_> {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        self.1(buffer.len() as u64)?;
        insist(|| self.0.read_at(buffer, offset))
    }

    fn bytes(&self) -> u64 {
        self.0.bytes()
    }

    fn name(&self) -> &Path {
        self.0.name()
    }
}

impl Log {
    /// Verifies a sealed segment, bypassing the page cache, and records any corruption.
    pub(crate) fn scrub_segment(&self, segment: &SegmentInfo, pace: Pace<'_>) {
        let Some(end) = segment.end_lsn.filter(|end| *end <= self.durable()) else { return };
        match self.env().disk().open(&segment.path, OpenMode::Read) {
            Ok(file) => file.evict(0, segment.file_bytes),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return self.note_damage(segment.number, &Error::corruption(&segment.path, 0, "the file is missing"));
            }
            Err(_) => return,
        }

        let mut report = VerifyReport::default();
        let verified = self
            .open_segment(segment.number)
            .and_then(|reader| verify_sealed(&ThrottledReader(&reader, pace), end.0, &mut report));
        let problem =
            report.faults.first().map(|problem| Error::corruption(&segment.path, problem.offset, &problem.what));
        if let Some(error) = &problem.or(verified.err()) {
            self.note_damage(segment.number, error);
        }
    }

    fn has_segment(&self, number: u64) -> bool {
        self.segments().first().is_some_and(|first| first.number <= number)
    }

    /// Records a read error for segment `number` if it indicates corruption. Dropped segments are ignored, because
    /// their files may have been recycled.
    pub fn note_damage(&self, number: u64, error: &Error) {
        if error.damaged_file().is_some() && self.has_segment(number) {
            let mut last = self.0.damage.error.lock();
            if self.0.damage.number.fetch_max(number, Ordering::Relaxed) < number {
                logging::error!(%error, "found WAL corruption; repairing it by flushing to tables and dropping the segment");
                *last = Some(error.clone());
            }
        }
    }

    /// Returns the number and error of a corrupt segment that is still in the log.
    pub fn damage(&self) -> Option<(u64, Error)> {
        let number = Some(self.0.damage.number.load(Ordering::Relaxed))
            .filter(|number| *number != 0 && self.has_segment(*number))?;
        Some((number, self.0.damage.error.lock().clone()?))
    }
}

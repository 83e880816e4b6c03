//! Early reads: an operation that needs several blocks asks the device for all of them before it waits for the first.
//!
//! A reader collects the file ranges that it is about to read in a [`ReadPlan`], which passes them to
//! [`DiskFile::prefetch`]. The page cache holds the reads in flight, and the reader then reads and verifies each block
//! as usual. An early read is therefore only a hint: it returns no data and reports no errors.
//!
//! Planning repeats a lookup and adds two system calls per block, which is wasted on cached data. The database's
//! [`ColdGauge`] therefore allows it only while reads have recently had to wait for the device.
//!
//! **Limits:** nothing is read early unless `prefetch` can tell that a range is not in the page cache, which
//! the real disk can only on Linux.

use super::cache::BlockCache;
use crate::base::sort::SharedSort;
use crate::lsm::config::knobs;
use aidb_env::File;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// One in this many ordinary reads checks whether it has to wait for the device.
const READS_PER_SAMPLE: usize = 64;
/// Credit for an early read that went to the device. It saves more time than this many wasted plans take.
const CREDIT_PER_READ: usize = 32;
/// Credit for a sample that went to the device, which stands for many such reads.
const CREDIT_PER_SAMPLE: usize = 512;
/// Bounds the work that is wasted once the data is cached.
const CREDIT_MAX: usize = 2048;
/// A read of this size keeps the device busy by itself, and would be expensive to waste.
const EXTENT_BYTES_MAX: u64 = 256 << 10;
/// The most entries that a scan reads ahead.
const WINDOW_ENTRIES_MAX: usize = 32;
/// How many entries a scan may read ahead for each one that it has returned.
const WINDOW_GROWTH: usize = 4;

/// Keeps a counter in a cache line of its own.
#[derive(Default)]
#[repr(align(64))]
struct Padded(AtomicUsize);

/// Estimates whether enough reads wait for the device that it pays to start them early.
///
/// Each planned lookup costs one credit, and each read that goes to the device earns some. Concurrent updates may be
/// lost, which is harmless for an estimate.
#[derive(Default)]
pub(in crate::lsm) struct ColdGauge {
    credit: Padded,
    reads: Padded,
}

impl ColdGauge {
    /// Returns whether there is any credit.
    #[inline]
    pub(in crate::lsm) fn is_cold(&self) -> bool {
        self.credit.0.load(Relaxed) > 0
    }

    /// Returns whether the caller should plan its `lookups`, and if so charges for them.
    #[inline]
    pub(in crate::lsm) fn admit(&self, lookups: usize) -> bool {
        let credit = self.credit.0.load(Relaxed);
        if credit > 0 {
            self.credit.0.store(credit.saturating_sub(lookups), Relaxed);
        }
        credit > 0
    }

    /// Adds credit for ordinary `reads` that are known to have waited for the device, which is quicker than sampling.
    pub(in crate::lsm) fn note_device_reads(&self, reads: usize) {
        self.earn(reads.min(CREDIT_MAX) * CREDIT_PER_READ);
    }

    fn earn(&self, credit: usize) {
        self.credit.0.store((self.credit.0.load(Relaxed) + credit).min(CREDIT_MAX), Relaxed);
    }
}

/// A range of a table or blob file, and the cache of its database.
pub(in crate::lsm) struct Extent<'a> {
    pub(in crate::lsm) cache: &'a BlockCache,
    pub(in crate::lsm) file: &'a File,
    pub(in crate::lsm) file_no: u64,
    pub(in crate::lsm) range: Range<u64>,
}

impl Extent<'_> {
    /// Lets the gauge observe an ordinary read of this range, which the caller is about to make.
    #[inline]
    pub(in crate::lsm) fn sample(&self) {
        let reads = &self.cache.gauge().reads.0;
        let count = reads.load(Relaxed);
        reads.store(count.wrapping_add(1), Relaxed);
        if count.is_multiple_of(READS_PER_SAMPLE) {
            self.start(CREDIT_PER_SAMPLE);
        }
    }

    /// Starts the read outside a plan. Returns false while reading the range would block.
    pub(in crate::lsm) fn prefetch(&self) -> bool {
        self.start(CREDIT_PER_READ)
    }

    /// Starts the read, and earns `credit` if it goes to the device. Returns true if it does not.
    fn start(&self, credit: usize) -> bool {
        let Range { start, end } = self.range;
        // Submitting a read can block on a hung device too.
        let is_cached = self.cache.damage().watched(start, || self.file.prefetch(start, end));
        if !is_cached {
            self.cache.gauge().earn(credit);
        }
        is_cached
    }
}

/// The reads that an operation is about to make.
#[derive(Default)]
pub struct ReadPlan<'a>(Vec<Extent<'a>>);

impl<'a> ReadPlan<'a> {
    pub(in crate::lsm) fn add(&mut self, extent: Extent<'a>) {
        if extent.range.end - extent.range.start <= EXTENT_BYTES_MAX {
            self.0.push(extent);
        }
    }

    /// Starts all reads, with one request for adjacent ranges.
    #[inline]
    pub(in crate::lsm) fn start(self) {
        if !self.0.is_empty() {
            start_all(self.0);
        }
    }
}

fn start_all(mut extents: Vec<Extent<'_>>) {
    // Cover the same gaps as a coalesced read, which would otherwise have to wait for them.
    let gap_bytes_max = knobs::COALESCED_GAP_BYTES_MAX.get();
    extents.order_by_key(|extent| (extent.file_no, extent.range.start));
    extents.dedup_by(|next, joined| {
        let is_adjacent = next.file_no == joined.file_no && next.range.start <= joined.range.end + gap_bytes_max;
        let joins = is_adjacent && next.range.end - joined.range.start <= EXTENT_BYTES_MAX;
        if joins {
            joined.range.end = joined.range.end.max(next.range.end);
        }
        joins
    });

    for extent in &extents {
        extent.prefetch();
    }
}

/// Decides how far a scan reads ahead. The distance grows with the scan, which bounds the waste if it ends early.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ScanWindow {
    steps: usize,
    /// The number of entries, from the current one on, whose reads have been started.
    started: usize,
}

impl ScanWindow {
    /// Moves on by `entries`, and returns the entries whose reads should start now, counted from the new position.
    pub(crate) fn advance(&mut self, entries: usize) -> Range<usize> {
        let wanted = self.steps.saturating_mul(WINDOW_GROWTH).min(WINDOW_ENTRIES_MAX);
        self.steps = self.steps.saturating_add(1);
        self.started = self.started.saturating_sub(entries);

        // Refill in batches, but early enough that the device stays busy.
        if self.started > wanted / 2 {
            return 0..0;
        }
        std::mem::replace(&mut self.started, wanted)..wanted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_starts_each_entry_once_and_before_it_is_read() {
        let mut window = ScanWindow::default();
        assert!(window.advance(1).is_empty(), "a scan for one entry reads nothing else");

        let mut started_end = 1;
        for position in 1..200 {
            let batch = window.advance(1);
            if !batch.is_empty() {
                assert_eq!(position + batch.start, started_end);
                started_end = position + batch.end;
            }
            assert!((1..=WINDOW_ENTRIES_MAX.min(WINDOW_GROWTH * position)).contains(&(started_end - position)));
        }
    }
}

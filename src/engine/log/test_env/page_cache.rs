//! [`PageCache`] models which pages of each file are in memory, so that tests can count the waits for the device.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

const PAGE_BYTES: u64 = 4096;

type Page = (Arc<Path>, u64);

/// What the reads since the page cache was emptied have cost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReadCosts {
    /// Number of reads that waited for the device. All reads in flight complete during one wait.
    pub(crate) waits: u64,
    /// Number of pages requested from the device.
    pub(crate) pages: u64,
    /// Number of calls to `prefetch`.
    pub(crate) prefetches: u64,
}

#[derive(Default)]
pub(super) struct PageCache {
    cached: BTreeSet<Page>,
    in_flight: BTreeSet<Page>,
    pub(super) costs: ReadCosts,
}

impl PageCache {
    /// Returns true if the whole range is cached.
    pub(super) fn prefetch(&mut self, file: &Arc<Path>, range: Range<u64>) -> bool {
        self.costs.prefetches += 1;
        self.request(file, range)
    }

    pub(super) fn read(&mut self, file: &Arc<Path>, range: Range<u64>) {
        if !self.request(file, range) {
            self.costs.waits += 1;
            self.cached.extend(std::mem::take(&mut self.in_flight));
        }
    }

    fn request(&mut self, file: &Arc<Path>, range: Range<u64>) -> bool {
        let mut is_cached = true;
        for number in range.start / PAGE_BYTES..range.end.div_ceil(PAGE_BYTES) {
            let page = (Arc::clone(file), number);
            if !self.cached.contains(&page) {
                is_cached = false;
                self.costs.pages += u64::from(self.in_flight.insert(page));
            }
        }
        is_cached
    }
}

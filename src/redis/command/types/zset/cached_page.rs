//! [`CachedPage`]: a cached page (a run of adjacent entries), which speeds up repeated pops from one end of a set, as
//! in a priority queue.
//!
//! It belongs to the [`Directory`](super::directory::Directory), and changes with the page. When the page is split,
//! copied or merged, its cached entries are returned and dropped.

use super::format;
use super::handle::ScoredMember;
use std::collections::VecDeque;

/// An entry's sort key and value, without the page number.
pub(super) type PageEntry = (Vec<u8>, Vec<u8>);

/// Memory overhead per entry.
const ENTRY_OVERHEAD: usize = 2 * size_of::<Vec<u8>>();
/// Maximum size of a cached page. For a larger page only the number is kept, to avoid trying to cache it again.
const BYTES_MAX: usize = 64 << 10;

/// A page's cached entries, in sort order.
#[derive(Debug)]
pub(super) struct CachedPage {
    number: u32,
    /// `None` if the page exceeds [`BYTES_MAX`].
    entries: Option<VecDeque<PageEntry>>,
    bytes: usize,
}

fn entry_size((sort_key, value): &PageEntry) -> usize {
    sort_key.len() + value.len() + ENTRY_OVERHEAD
}

impl CachedPage {
    /// Caches the entries read from a page.
    pub(super) fn new(number: u32, entries: Vec<PageEntry>) -> CachedPage {
        let mut page =
            CachedPage { number, bytes: entries.iter().map(entry_size).sum(), entries: Some(entries.into()) };
        page.drop_if_oversized();
        page
    }

    fn drop_if_oversized(&mut self) {
        if self.bytes > BYTES_MAX {
            self.entries = None;
            self.bytes = 0;
        }
    }

    pub(super) fn number(&self) -> u32 {
        self.number
    }

    /// Returns the approximate memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the entries in order, if they are cached.
    pub(super) fn entries(&self) -> Option<&VecDeque<PageEntry>> {
        self.entries.as_ref()
    }

    /// Returns the entries as a vector, if they are cached.
    pub(super) fn into_entries(self) -> Option<Vec<PageEntry>> {
        self.entries.map(Vec::from)
    }

    /// Returns up to `count` entries starting from one end, or `None` if the page is too large to cache.
    pub(super) fn outermost(&self, count: u64, from_end: bool) -> Option<Vec<ScoredMember>> {
        let entries = self.entries.as_ref()?;
        let count = entries.len().min(count as usize);
        let read = |(sort_key, value): &PageEntry| {
            format::read_sort_key(sort_key, value).map(|(score, name)| (score, name.to_vec()))
        };
        if from_end {
            entries.iter().rev().take(count).map(read).collect()
        } else {
            entries.iter().take(count).map(read).collect()
        }
    }

    /// Adds a new entry.
    pub(super) fn insert(&mut self, sort_key: &[u8], value: &[u8]) {
        if let Some(entries) = &mut self.entries {
            let entry = (sort_key.to_vec(), value.to_vec());
            self.bytes += entry_size(&entry);
            entries.insert(entries.partition_point(|(other, _)| other[..] < *sort_key), entry);
            self.drop_if_oversized();
        }
    }

    /// Removes an existing entry.
    pub(super) fn remove(&mut self, sort_key: &[u8]) {
        if let Some(entries) = &mut self.entries
            && let Ok(at) = entries.binary_search_by(|(other, _)| other[..].cmp(sort_key))
            && let Some(removed) = entries.remove(at)
        {
            self.bytes -= entry_size(&removed);
        }
    }
}

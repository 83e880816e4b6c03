//! [`Directory`]: an in-memory index of a split set's fences, which maps a rank or sort key to its page without reading
//! the store. A *page* is a run of adjacent entries, and its *fence* stores its upper bound (*end*) and entry count.
//!
//! It has two levels: fences are arranged in groups of up to [`GROUP_MAX`], and each group stores its total live entry
//! count. A lookup by sort key binary-searches both levels. A lookup by rank sums the groups, and then the fences
//! within one group.
//!
//! **Invariants:** the ends ascend; there is always a last page, whose end is [`LAST`]; the sums match the fences; no
//! group is empty. **Tripped by** `cmd_directory_outlives_undo`. **Checked by** `sorted_sets_match_a_model`.

use super::cached_page::{CachedPage, PageEntry};
use super::format::{FIRST, LAST, Page};
use super::long::is_in_run;
use super::run_index::RunIndexes;
use crate::command::db::Companion;
use aidb_env::hooks;
use std::ops::Range;

/// Maximum fences per group. Larger groups are split.
const GROUP_MAX: u64 = if cfg!(test) { 4 } else { 256 };
/// Memory overhead per fence, excluding its end key.
const FENCE_BYTES: usize = 48;

#[derive(Debug)]
struct Fence {
    end: Box<[u8]>,
    page: Page,
}

#[derive(Debug, Default)]
struct Group {
    fences: Vec<Fence>,
    live: u64,
}

/// The position of a fence. It is valid until the next insertion or removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct At {
    group: usize,
    fence: usize,
}

/// A two-level in-memory index of a set's fences.
#[derive(Debug)]
pub(in crate::command) struct Directory {
    groups: Vec<Group>,
    group_max: usize,
    bytes: usize,
    /// Cached pages at the low and the high end, from which commands pop entries.
    open: [Option<CachedPage>; 2],
    pub(super) runs: RunIndexes,
}

impl Companion for Directory {
    fn bytes(&self) -> usize {
        self.bytes + self.runs.bytes() + self.open().map(CachedPage::bytes).sum::<usize>()
    }
}

impl Directory {
    /// Creates a directory from fences in ascending order. Returns `None` if they are out of order or the last page is
    /// missing.
    pub(super) fn new(fences: Vec<(Vec<u8>, Page)>) -> Option<Directory> {
        Directory::with_groups(hooks::limit("cmd.directory_group", GROUP_MAX).max(2) as usize, fences)
    }

    fn with_groups(group_max: usize, fences: impl IntoIterator<Item = (Vec<u8>, Page)>) -> Option<Directory> {
        let mut directory =
            Directory { groups: Vec::new(), group_max, bytes: 0, open: [None, None], runs: RunIndexes::default() };
        let mut before: Option<Vec<u8>> = None;
        for (end, page) in fences {
            if before.as_ref().is_some_and(|before| *before >= end) {
                return None;
            }
            if directory.groups.last().is_none_or(|group| group.fences.len() >= group_max * 3 / 4) {
                directory.groups.push(Group::default());
            }
            let group = directory.groups.last_mut().expect("there is one");
            group.live += u64::from(page.live);
            group.fences.push(Fence { end: end.clone().into(), page });
            directory.bytes += end.len() + FENCE_BYTES;
            before = Some(end);
        }
        (before.as_deref() == Some(LAST)).then_some(directory)
    }

    /// Copies the fences of the pages that hold `ranks`, which must exist. Also returns the rank of their first entry.
    pub(super) fn slice(&self, ranks: &Range<u64>) -> (Directory, u64) {
        // A run of long members is sorted as a whole, so include all of its pages. Only a long fence can divide one.
        let divides_run = |at: At| is_in_run(self.get(at).0);
        let mut first = self.select(ranks.start).0;
        while let Some(previous) = self.previous(first).filter(|previous| divides_run(*previous)) {
            first = previous;
        }
        let mut last = self.select(ranks.end - 1).0;
        while divides_run(last)
            && let Some(next) = self.next(last)
        {
            last = next;
        }

        let positions = std::iter::successors(Some(first), |at| if *at == last { None } else { self.next(*at) });
        let fences = positions.map(|at| {
            let (end, page) = self.get(at);
            (if at == last { LAST } else { end }.to_vec(), page)
        });
        (Directory::with_groups(self.group_max, fences).expect("the fences are in order"), self.live_before(first))
    }

    /// Lists the cached pages.
    pub(super) fn open(&self) -> impl Iterator<Item = &CachedPage> {
        self.open.iter().flatten()
    }

    /// Returns the cached copies of a page, which the caller must update whenever the page changes.
    pub(super) fn kept_of(&mut self, number: u32) -> impl Iterator<Item = &mut CachedPage> {
        self.open.iter_mut().flatten().filter(move |page| page.number() == number)
    }

    /// Caches the entries of the page at one end.
    pub(super) fn keep_open(&mut self, from_end: bool, page: CachedPage) -> &CachedPage {
        self.open[usize::from(from_end)].insert(page)
    }

    /// Drops the cached entries of a page, and returns them if there were any.
    pub(super) fn close(&mut self, number: u32) -> Option<Vec<PageEntry>> {
        let closed = self.open.iter_mut().filter_map(|open| open.take_if(|page| page.number() == number));
        closed.filter_map(CachedPage::into_entries).last()
    }

    /// Returns the non-empty page closest to the given end, or the last page if all are empty.
    pub(super) fn outermost(&self, from_end: bool) -> At {
        let first = At { group: 0, fence: 0 };
        if !from_end {
            return first;
        }
        let group = self.groups.len() - 1;
        let last = At { group, fence: self.groups[group].fences.len() - 1 };
        // Only the last page may be empty.
        if self.get(last).1.live > 0 { last } else { self.previous(last).unwrap_or(last) }
    }

    /// Returns the total number of entries.
    pub(super) fn live(&self) -> u64 {
        self.groups.iter().map(|group| group.live).sum()
    }

    /// Lists the fences in order.
    pub(super) fn fences(&self) -> impl Iterator<Item = (&[u8], Page)> {
        self.groups.iter().flat_map(|group| &group.fences).map(|fence| (&fence.end[..], fence.page))
    }

    /// Finds the page for a sort key.
    pub(super) fn find(&self, sort_key: &[u8]) -> At {
        let ends_before = |fence: &Fence| *fence.end <= *sort_key;
        let group = self.groups.partition_point(|group| group.fences.last().is_some_and(ends_before));
        let group = group.min(self.groups.len() - 1);
        let fences = &self.groups[group].fences;
        At { group, fence: fences.partition_point(ends_before).min(fences.len() - 1) }
    }

    /// Returns the page that holds the entry at `rank`, and the entry's offset within it. The entry must exist.
    pub(super) fn select(&self, rank: u64) -> (At, u64) {
        let mut remaining = rank;
        for (number, group) in self.groups.iter().enumerate() {
            if remaining >= group.live {
                remaining -= group.live;
                continue;
            }
            for (fence, each) in group.fences.iter().enumerate() {
                let live = u64::from(each.page.live);
                if remaining < live {
                    return (At { group: number, fence }, remaining);
                }
                remaining -= live;
            }
        }
        unreachable!("the caller knows how many entries there are");
    }

    /// Returns the number of entries in the pages before this one.
    pub(super) fn live_before(&self, at: At) -> u64 {
        let groups: u64 = self.groups[..at.group].iter().map(|group| group.live).sum();
        let fences = &self.groups[at.group].fences[..at.fence];
        groups + fences.iter().map(|fence| u64::from(fence.page.live)).sum::<u64>()
    }

    /// Returns a page's exclusive upper bound and its metadata.
    pub(super) fn get(&self, at: At) -> (&[u8], Page) {
        let fence = &self.groups[at.group].fences[at.fence];
        (&fence.end, fence.page)
    }

    /// Returns a page's inclusive lower bound, which is the previous page's end.
    pub(super) fn start(&self, at: At) -> &[u8] {
        self.previous(at).map_or(FIRST, |before| self.get(before).0)
    }

    /// Returns the next page.
    pub(super) fn next(&self, at: At) -> Option<At> {
        if at.fence + 1 < self.groups[at.group].fences.len() {
            return Some(At { fence: at.fence + 1, ..at });
        }
        (at.group + 1 < self.groups.len()).then_some(At { group: at.group + 1, fence: 0 })
    }

    /// Returns the previous page.
    pub(super) fn previous(&self, at: At) -> Option<At> {
        if at.fence > 0 {
            return Some(At { fence: at.fence - 1, ..at });
        }
        let group = at.group.checked_sub(1)?;
        Some(At { group, fence: self.groups[group].fences.len() - 1 })
    }

    /// Replaces a fence's page metadata.
    pub(super) fn set(&mut self, at: At, page: Page) {
        let group = &mut self.groups[at.group];
        let old = std::mem::replace(&mut group.fences[at.fence].page, page);
        group.live = group.live - u64::from(old.live) + u64::from(page.live);
    }

    /// Inserts a fence before `at`. `end` must lie within the range of the page at `at`.
    pub(super) fn insert(&mut self, at: At, end: &[u8], page: Page) {
        debug_assert!(end < self.get(at).0 && self.previous(at).is_none_or(|before| self.get(before).0 < end));
        let group = &mut self.groups[at.group];
        group.live += u64::from(page.live);
        group.fences.insert(at.fence, Fence { end: end.into(), page });
        self.bytes += end.len() + FENCE_BYTES;
        if group.fences.len() > self.group_max {
            let fences = group.fences.split_off(self.group_max / 2);
            let live = fences.iter().map(|fence| u64::from(fence.page.live)).sum();
            group.live -= live;
            self.groups.insert(at.group + 1, Group { fences, live });
        }
    }

    /// Removes a fence. The next page takes over its range, so it must not be the last one.
    pub(super) fn remove(&mut self, at: At) {
        assert!(self.next(at).is_some(), "there is always a last page");
        let group = &mut self.groups[at.group];
        let fence = group.fences.remove(at.fence);
        group.live -= u64::from(fence.page.live);
        self.bytes -= fence.end.len() + FENCE_BYTES;
        if group.fences.is_empty() {
            self.groups.remove(at.group);
        }
    }
}

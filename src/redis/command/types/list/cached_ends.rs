//! [`CachedEnds`]: caches the head and tail of a large on-disk list, which speeds up repeated reads such as timeline
//! queries.
//!
//! A range that starts at either end is cached when read, so later reads need no store scan. Pushes and pops update the
//! cache, and any other change invalidates it.
//!
//! **Invariant:** the cached elements are a contiguous prefix and suffix of the list (`check`). **Tripped by**
//! `cmd_list_end_stale`.

use super::counts::StretchCount;
use super::span::End;
use crate::command::db::{Companion, Ctx};
use aidb_env::planted;
use std::collections::VecDeque;

/// Maximum elements and bytes cached per end.
pub(super) const ITEMS_MAX: usize = 1024;
const BYTES_MAX: usize = 64 << 10;
/// Memory overhead per element.
const ITEM_OVERHEAD: usize = size_of::<Box<[u8]>>();

/// The cached head and tail elements of a list, and the counts that locate the elements in between.
#[derive(Debug, Default)]
pub(in crate::command) struct CachedEnds {
    ends: [CachedEnd; 2],
    /// All stored [counts](super::counts) in order, once a lookup has needed them.
    pub(super) counts: Option<VecDeque<StretchCount>>,
}

/// The elements cached at one end, outermost first.
#[derive(Debug, Default)]
pub(super) struct CachedEnd {
    items: VecDeque<Box<[u8]>>,
    bytes: usize,
}

impl Companion for CachedEnds {
    fn bytes(&self) -> usize {
        let count_bytes = self.counts.as_ref().map_or(0, VecDeque::capacity) * size_of::<StretchCount>();
        size_of::<CachedEnds>() + count_bytes + self.ends.iter().map(|end| end.bytes).sum::<usize>()
    }
}

impl CachedEnds {
    /// Takes the cached elements of list `id`. The caller must return them with [`keep`](Self::keep).
    pub(super) fn take(ctx: &mut Ctx<'_>, id: u64) -> Option<Box<CachedEnds>> {
        ctx.companions().take(id)
    }

    /// Caches the elements for the next command. Rolling back this command drops them.
    pub(super) fn keep(self: Box<Self>, ctx: &mut Ctx<'_>, id: u64) {
        ctx.companions().keep(id, self, true);
    }

    /// Updates the cached elements of list `id`, if any.
    pub(super) fn change(ctx: &mut Ctx<'_>, id: u64, change: impl FnOnce(&mut CachedEnds)) {
        if !ctx.is_in_place()
            && let Some(mut ends) = CachedEnds::take(ctx, id)
        {
            change(&mut ends);
            ends.keep(ctx, id);
        }
    }

    /// Invalidates the cached elements of list `id` before a change that the cache does not track.
    pub(super) fn forget(ctx: &mut Ctx<'_>, id: u64) {
        planted!("cmd_list_end_stale" => return);
        if let Some(mut cached) = CachedEnds::take(ctx, id).filter(|cached| cached.counts.is_some()) {
            cached.ends = Default::default();
            cached.keep(ctx, id);
        }
    }

    /// Updates the cached counts of list `id`, if any.
    pub(super) fn change_counts(ctx: &mut Ctx<'_>, id: u64, change: impl FnOnce(&mut VecDeque<StretchCount>)) {
        let Some(mut cached) = CachedEnds::take(ctx, id) else { return };
        if let Some(counts) = &mut cached.counts {
            change(counts);
        }
        cached.keep(ctx, id);
    }

    pub(super) fn end(&self, end: End) -> &CachedEnd {
        &self.ends[usize::from(end == End::Right)]
    }

    pub(super) fn end_mut(&mut self, end: End) -> &mut CachedEnd {
        &mut self.ends[usize::from(end == End::Right)]
    }

    /// Removes `count` elements from one end. `len` is the list's length after the removal.
    pub(super) fn cut(&mut self, end: End, count: u64, len: u64) {
        (0..count).map_while(|_| self.end_mut(end).pop()).count();
        self.end_mut(end.other()).truncate(len);
    }
}

impl CachedEnd {
    /// Iterates over the cached elements, outermost first.
    pub(super) fn items(&self) -> impl DoubleEndedIterator<Item = &[u8]> + ExactSizeIterator {
        self.items.iter().map(|item| &item[..])
    }

    /// Replaces the cached elements with `items`, which are ordered innermost first.
    pub(super) fn fill(&mut self, items: Vec<Box<[u8]>>) {
        *self = CachedEnd::default();
        for item in items {
            self.push(item);
        }
    }

    /// Pushes a new outermost element, evicting the innermost ones if the cache is full.
    pub(super) fn push(&mut self, item: Box<[u8]>) {
        self.bytes += item.len() + ITEM_OVERHEAD;
        self.items.push_front(item);
        while self.items.len() > ITEMS_MAX || self.bytes > BYTES_MAX {
            self.truncate(self.items.len() as u64 - 1);
        }
    }

    fn pop(&mut self) -> Option<Box<[u8]>> {
        let item = self.items.pop_front()?;
        self.bytes -= item.len() + ITEM_OVERHEAD;
        Some(item)
    }

    /// Drops all but the outermost `len` elements.
    fn truncate(&mut self, len: u64) {
        while self.items.len() as u64 > len
            && let Some(item) = self.items.pop_back()
        {
            self.bytes -= item.len() + ITEM_OVERHEAD;
        }
    }
}

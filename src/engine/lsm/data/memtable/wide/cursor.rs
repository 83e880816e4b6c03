//! [`WideIterator`]: iterates over the wide memtable in both directions.
//!
//! A cursor is used by one thread at a time. It remembers its entry, its leaf and the leaf's permutation (its slots in
//! key order), and checks for changes before each step. If the permutation has grown it recomputes its position, and if
//! the leaf was replaced it seeks again. A step therefore sees every entry whose insert returned before the step began.
//!
//! The entries of a leaf are scattered over the arena. When a forward step enters a leaf, it prefetches all following
//! entries and the next leaf.
#![expect(unsafe_code, reason = "an entry pointer is valid while its memtable is alive")]

use super::node::{Count, EntryRef, Header, Target};
use super::{EntryPosition, WideTable};
use crate::base::Result;
use crate::base::key::Tag;
use crate::lsm::data::internal_iterator::InternalIterator;
use std::sync::Arc;

/// A cursor over a [`WideTable`], which it keeps alive.
pub struct WideIterator {
    table: Arc<WideTable>,
    current: Option<LeafPosition>,
}

/// The position of a cursor.
#[derive(Clone, Copy)]
struct LeafPosition {
    found: EntryPosition,
    entry: *const Header,
}

// SAFETY: the entry belongs to `table`, which the cursor keeps alive and which may be read from any thread.
unsafe impl Send for WideIterator {}

impl WideIterator {
    pub(super) fn new(table: &Arc<WideTable>) -> WideIterator {
        WideIterator { table: table.clone(), current: None }
    }

    #[inline]
    fn entry(&self) -> EntryRef<'_> {
        let current = self.current.as_ref().expect("the cursor is on an entry");
        // SAFETY: the pointer was taken from an entry of `table`, which is held as long as the cursor is borrowed.
        unsafe { EntryRef::from_header(current.entry) }
    }

    #[inline]
    fn position_on(&mut self, found: Option<EntryPosition>) {
        self.current = found.map(|found| {
            let leaf = self.table.store.leaf(found.leaf);
            LeafPosition { found, entry: self.table.entry(&leaf.keys, found.order, found.position).header() }
        });
    }

    /// Prefetches the memory for the next forward steps, after entering a leaf.
    fn prefetch_ahead(&self, found: EntryPosition) {
        let leaf = self.table.store.leaf(found.leaf);
        for at in found.position + 1..found.order.len() {
            self.table.store.prefetch_entry(leaf.keys.entry(found.order, at));
        }
        if let Some(next) = leaf.next() {
            self.table.store.prefetch_node(next.address());
        }
    }

    /// Updates `found` to account for concurrent inserts. Returns `None` if its leaf has been replaced.
    #[inline]
    fn refresh(&self, mut found: EntryPosition) -> Option<EntryPosition> {
        let order = self.table.store.leaf(found.leaf).keys.order();
        if order != found.order {
            if order.is_replaced() {
                return None;
            }
            found.position = order.position(found.order.slot(found.position));
            found.order = order;
        }
        Some(found)
    }

    /// Finds the entry after the current one, whose last known position is `found`.
    #[inline]
    fn successor(&self, found: EntryPosition) -> Option<EntryPosition> {
        let refreshed = match self.refresh(found) {
            Some(refreshed) => refreshed,
            None => {
                let entry = self.entry();
                let found = self.table.at_or_after(&Target { key: entry.key(), tag: entry.tag() })?;
                assert!(self.is_current(found), "an entry is where it was inserted");
                found
            }
        };
        if refreshed.position + 1 < refreshed.order.len() {
            return Some(EntryPosition { position: refreshed.position + 1, ..refreshed });
        }

        let leaf = self.table.store.leaf(refreshed.leaf).next()?;
        let order = self.table.store.leaf(leaf).keys.order();
        let found = EntryPosition { leaf, order, position: 0 };
        self.prefetch_ahead(found);
        Some(found)
    }

    fn is_current(&self, found: EntryPosition) -> bool {
        let leaf = self.table.store.leaf(found.leaf);
        self.current.is_some_and(|current| {
            std::ptr::eq(current.entry, self.table.entry(&leaf.keys, found.order, found.position).header())
        })
    }

    fn predecessor(&self, found: EntryPosition) -> Option<EntryPosition> {
        if let Some(refreshed) = self.refresh(found)
            && let Some(position) = refreshed.position.checked_sub(1)
        {
            return Some(EntryPosition { position, ..refreshed });
        }
        let entry = self.entry();
        self.table.last_before(&Target { key: entry.key(), tag: entry.tag() }, Count::Before)
    }
}

impl InternalIterator for WideIterator {
    fn valid(&self) -> bool {
        self.current.is_some()
    }

    fn seek_to_first(&mut self) -> Result<()> {
        self.position_on(self.table.first());
        Ok(())
    }

    fn seek_to_last(&mut self) -> Result<()> {
        self.position_on(self.table.last());
        Ok(())
    }

    fn seek(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        let found = self.table.at_or_after(&Target { key, tag });
        if let Some(found) = found {
            self.prefetch_ahead(found);
        }
        self.position_on(found);
        Ok(())
    }

    fn seek_for_prev(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        self.position_on(self.table.last_before(&Target { key, tag }, Count::UpTo));
        Ok(())
    }

    #[inline]
    fn next(&mut self) -> Result<()> {
        if let Some(current) = self.current {
            self.position_on(self.successor(current.found));
        }
        Ok(())
    }

    #[inline]
    fn prev(&mut self) -> Result<()> {
        if let Some(current) = self.current {
            self.position_on(self.predecessor(current.found));
        }
        Ok(())
    }

    #[inline]
    fn key(&self) -> &[u8] {
        self.entry().key()
    }

    #[inline]
    fn tag(&self) -> Tag {
        self.entry().tag()
    }

    #[inline]
    fn value(&self) -> &[u8] {
        self.entry().value()
    }
}

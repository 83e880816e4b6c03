//! [`LevelIterator`]: one cursor over all tables of a level or a level 0 run, for scans and compactions.

use super::Sorted;
use crate::base::Result;
use crate::base::key::Tag;
use crate::lsm::data::internal_iterator::InternalIterator;
use crate::lsm::data::ranges::{Limits, ends_after};
use crate::lsm::data::table::TableIterator;
use crate::lsm::data::values::Lookahead;
use crate::lsm::reads::early_reads::ReadPlan;
use crate::lsm::reads::value::Value;
use std::sync::Arc;

/// Iterates over a sorted run, keeping one table open at a time.
pub(in crate::lsm) struct LevelIterator {
    tables: Sorted,
    fill_cache: bool,
    /// Entries outside these limits may be skipped.
    limits: Option<Arc<Limits>>,
    index: usize,
    current: Option<TableIterator>,
}

impl LevelIterator {
    pub(in crate::lsm) fn new(tables: impl Into<Sorted>, fill_cache: bool) -> LevelIterator {
        LevelIterator { tables: tables.into(), fill_cache, limits: None, index: 0, current: None }
    }

    /// Lets the cursor omit entries outside `limits`.
    pub(super) fn within(self, limits: Arc<Limits>) -> LevelIterator {
        LevelIterator { limits: Some(limits), ..self }
    }

    /// Switches to the table at `index` without seeking in it. Returns `None` if the index is out of range.
    fn open_table(&mut self, index: usize) -> Option<&mut TableIterator> {
        if self.current.is_none() || self.index != index {
            self.current = self.tables.get(index).map(|table| table.iter(self.fill_cache).within(self.limits.clone()));
        }
        self.index = index;
        self.current.as_mut()
    }

    fn skip_forward(&mut self) -> Result<()> {
        while self.current.as_ref().is_some_and(|current| !current.valid()) {
            let last = &self.tables[self.index].info().largest.0;
            if self.limits.as_ref().is_some_and(|limits| !ends_after(&limits.high, last)) {
                self.current = None;
            } else if let Some(next) = self.open_table(self.index + 1) {
                next.seek_to_first()?;
            }
        }
        Ok(())
    }

    fn skip_backward(&mut self) -> Result<()> {
        while self.current.as_ref().is_some_and(|current| !current.valid()) {
            let first = &self.tables[self.index].info().smallest.0;
            if self.index > 0 && self.limits.as_ref().is_none_or(|limits| limits.low < *first) {
                self.open_table(self.index - 1).expect("the previous table exists").seek_to_last()?;
            } else {
                self.current = None;
            }
        }
        Ok(())
    }

    fn positioned(&self) -> &TableIterator {
        self.current.as_ref().expect("the cursor is on an entry")
    }
}

impl InternalIterator for LevelIterator {
    fn valid(&self) -> bool {
        self.current.as_ref().is_some_and(|current| current.valid())
    }

    fn seek_to_first(&mut self) -> Result<()> {
        match self.open_table(0) {
            Some(table) => table.seek_to_first()?,
            None => return Ok(()),
        }
        self.skip_forward()
    }

    fn seek_to_last(&mut self) -> Result<()> {
        match self.tables.len().checked_sub(1) {
            Some(last) => self.open_table(last).expect("the level is not empty").seek_to_last()?,
            None => return Ok(()),
        }
        self.skip_backward()
    }

    fn seek(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        let index = self.tables.partition_point(|table| table.info().largest.0.as_slice() < key);
        match self.open_table(index) {
            Some(table) => table.seek(key, tag)?,
            None => return Ok(()),
        }
        self.skip_forward()
    }

    fn seek_for_prev(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        let after = self.tables.partition_point(|table| table.info().smallest.0.as_slice() <= key);
        match after.checked_sub(1) {
            Some(index) => self.open_table(index).expect("the index is in range").seek_for_prev(key, tag)?,
            None => {
                self.current = None;
                return Ok(());
            }
        }
        self.skip_backward()
    }

    fn next(&mut self) -> Result<()> {
        let Some(current) = &mut self.current else { return Ok(()) };
        current.next()?;
        if current.valid() { Ok(()) } else { self.skip_forward() }
    }

    fn prev(&mut self) -> Result<()> {
        match &mut self.current {
            Some(current) => current.prev()?,
            None => return Ok(()),
        }
        self.skip_backward()
    }

    fn key(&self) -> &[u8] {
        self.positioned().key()
    }

    fn tag(&self) -> Tag {
        self.positioned().tag()
    }

    fn value(&self) -> &[u8] {
        self.positioned().value()
    }

    fn peek(&self) -> Option<(&[u8], Tag)> {
        self.current.as_ref()?.peek()
    }

    fn plan_seek<'a>(&'a self, key: &[u8], plan: &mut ReadPlan<'a>) {
        if self.tables.first().is_some_and(|table| table.gauge().admit(1))
            && let Some(table) = self.tables.get(self.tables.partition_point(|table| !table.info().reaches(key)))
        {
            table.plan_seek(key, plan);
        }
    }

    fn look_ahead(&self, lookahead: &mut Lookahead) {
        self.positioned().look_ahead(lookahead);
    }

    fn value_owned(&self) -> Value {
        self.positioned().value_owned()
    }
}

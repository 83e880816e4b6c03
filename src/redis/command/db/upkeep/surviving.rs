//! [`Surviving`]: a read-only view of a store as it will be once its corrupt ranges are discarded.
//!
//! Outside those ranges it reads the store. Within them it serves the entries that are still readable, from memory.

use crate::command::store::{Store, Walk};
use aidb_engine::base::Result;
use aidb_engine::lsm::Value;
use aidb_engine::lsm::corruption::is_discardable;
use aidb_engine::lsm::table_losses::{CorruptRange, TableLosses};
use aidb_engine::store::fixed::FixedStore;
use std::collections::VecDeque;
use std::sync::Arc;

type Entry = (Vec<u8>, Value);

/// A store without its lost entries.
#[derive(Clone)]
pub(in crate::command::db) struct Surviving {
    store: Arc<dyn Store>,
    pub(in crate::command::db) ranges: Vec<CorruptRange>,
    /// The readable entries within the ranges, in order.
    pub(in crate::command::db) readable: Vec<Entry>,
    /// The unreadable keys within the ranges that some other entry still names.
    pub(in crate::command::db) unreadable: Vec<Vec<u8>>,
}

impl Surviving {
    /// Reads what is left within the ranges. `store` must not change while the view is in use.
    pub(in crate::command::db) fn new(store: Arc<dyn Store>, losses: &TableLosses) -> Result<Surviving> {
        let mut readable = Vec::new();
        let mut unreadable = Vec::new();
        for range in losses.ranges() {
            for raw in losses.keys(&range.begin, &range.end, usize::MAX)? {
                // Read twice before giving up on a key, in case a fault in another table was transient.
                match store.peek(&raw).or_else(|_| store.peek(&raw)) {
                    Ok(value) => readable.extend(value.map(|value| (raw, value))),
                    Err(error) if is_discardable(&error) => unreadable.push(raw),
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(Surviving { store, ranges: losses.ranges().to_vec(), readable, unreadable })
    }

    /// Returns true if `raw` lies in a corrupt range.
    pub(in crate::command::db) fn is_in_range(&self, raw: &[u8]) -> bool {
        self.ranges.iter().any(|range| range.contains(raw))
    }

    /// Returns the first corrupt range that overlaps `low..high`.
    pub(in crate::command::db) fn overlap(&self, (low, high): (&[u8], &[u8])) -> Option<&CorruptRange> {
        self.ranges.iter().find(|range| range.contains(low) || (low..high).contains(&range.begin.as_slice()))
    }

    fn position(&self, raw: &[u8]) -> usize {
        self.readable.partition_point(|(key, _)| key.as_slice() < raw)
    }

    fn open(&self, from: &[u8], to: &[u8], backward: bool) -> Result<SurvivingWalk<'_>> {
        let mut gaps = VecDeque::new();
        let mut low = from;
        for range in &self.ranges {
            gaps.push_back((low.to_vec(), range.begin.as_slice().min(to).to_vec()));
            low = if range.end.is_empty() { to } else { low.max(&range.end) };
        }
        gaps.push_back((low.to_vec(), to.to_vec()));
        gaps.retain(|(low, high)| low < high);

        let inside = self.readable.get(self.position(from)..self.position(to)).unwrap_or_default();
        let bounds = (from.to_vec(), to.to_vec());
        let mut walk = SurvivingWalk { view: self, bounds, backward, gaps, outside: None, inside };
        walk.fill()?;
        Ok(walk)
    }
}

impl FixedStore for Surviving {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        if !self.is_in_range(key) {
            return self.store.peek(key);
        }
        Ok(self.readable.get(self.position(key)).filter(|(found, _)| found == key).map(|(_, value)| value.clone()))
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        Ok(Box::new(self.open(from, to, backward)?))
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        Ok(Arc::new(Surviving { store: self.store.freeze()?, ..self.clone() }))
    }
}

/// Merges the store's entries between the corrupt ranges with the readable ones within them.
struct SurvivingWalk<'s> {
    view: &'s Surviving,
    bounds: (Vec<u8>, Vec<u8>),
    backward: bool,
    /// The ranges of the store that remain to be read after `outside`.
    gaps: VecDeque<(Vec<u8>, Vec<u8>)>,
    outside: Option<Box<dyn Walk + 's>>,
    inside: &'s [Entry],
}

impl SurvivingWalk<'_> {
    fn outside_key(&self) -> Option<&[u8]> {
        self.outside.as_ref()?.key()
    }

    /// Opens further gaps until one has an entry.
    fn fill(&mut self) -> Result<()> {
        while self.outside_key().is_none()
            && let Some((low, high)) = if self.backward { self.gaps.pop_back() } else { self.gaps.pop_front() }
        {
            self.outside = Some(self.view.store.walk(&low, &high, self.backward)?);
        }
        Ok(())
    }

    /// Returns the current entry if it lies within a corrupt range.
    fn current_inside(&self) -> Option<&Entry> {
        let entry = if self.backward { self.inside.last() } else { self.inside.first() }?;
        self.outside_key().is_none_or(|outside| (entry.0.as_slice() < outside) != self.backward).then_some(entry)
    }
}

impl Walk for SurvivingWalk<'_> {
    fn key(&self) -> Option<&[u8]> {
        self.current_inside().map(|(key, _)| key.as_slice()).or_else(|| self.outside_key())
    }

    fn value(&self) -> Result<&[u8]> {
        match self.current_inside() {
            Some((_, value)) => Ok(value),
            None => self.outside.as_ref().expect("the walk is on an entry").value(),
        }
    }

    fn next(&mut self) -> Result<()> {
        if self.current_inside().is_some() {
            self.inside = if self.backward { &self.inside[..self.inside.len() - 1] } else { &self.inside[1..] };
        } else if let Some(outside) = &mut self.outside {
            outside.next()?;
        }
        self.fill()
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        let (from, to) = &self.bounds;
        *self = match self.backward {
            true => self.view.open(from, &[key, &[0]].concat(), true)?,
            false => self.view.open(key, to, false)?,
        };
        Ok(())
    }
}

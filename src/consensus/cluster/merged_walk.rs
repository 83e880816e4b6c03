//! [`MergedWalk`]: a leader's range scan, which merges the engine with the pending writes.
//!
//! Both sources reflect the same point in time. Each scan owns its sources and is used by one thread.

use super::format::{GENERATION_BYTES, engine_key};
use crate::raft::Generation;
use ::bytes::Bytes;
use aidb_engine::base::Result;
use aidb_engine::lsm::Cursor;
use aidb_engine::store::Walk;
use std::cmp::Ordering;

/// A key with its new value, or a deletion.
pub(super) type PointWrite = (Bytes, Option<Bytes>);
/// A deleted range, as an inclusive start and an exclusive end.
pub(super) type RangeDelete = (Bytes, Option<Bytes>);

/// A cursor over the engine with pending writes layered on top. The default is empty.
#[derive(Default)]
pub(super) struct MergedWalk {
    /// The generation that prefixes the keys in `stored`.
    generation: Option<Generation>,
    stored: Option<Cursor>,
    /// Pending point writes, sorted in scan order.
    changed: Vec<PointWrite>,
    /// Index of the first unconsumed write in `changed`.
    next: usize,
    /// Pending range deletions, which hide stored keys.
    deleted: Vec<RangeDelete>,
    backward: bool,
    current: Source,
}

/// The source that supplies the current entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Source {
    #[default]
    End,
    Stored,
    Changed,
}

impl MergedWalk {
    /// Starts a scan that overlays `changed` on `stored` and skips stored keys in the `deleted` ranges.
    pub(super) fn begin(
        (generation, mut stored): (Generation, Cursor),
        changed: Vec<PointWrite>,
        deleted: Vec<RangeDelete>,
        backward: bool,
    ) -> Result<MergedWalk> {
        if backward {
            stored.seek_to_last()?;
        } else {
            stored.seek_to_first()?;
        }

        let mut walk = MergedWalk {
            generation: Some(generation),
            stored: Some(stored),
            changed,
            next: 0,
            deleted,
            backward,
            current: Source::End,
        };
        walk.find_next_live()?;
        Ok(walk)
    }

    fn stored_key(&self) -> Option<&[u8]> {
        self.stored.as_ref().filter(|cursor| cursor.valid()).map(|cursor| &cursor.key()[GENERATION_BYTES..])
    }

    fn engine_key(&self, key: &[u8]) -> Vec<u8> {
        engine_key(self.generation.expect("the engine cursor is valid"), key)
    }

    fn step_stored(&mut self) -> Result<()> {
        let cursor = self.stored.as_mut().expect("the engine cursor is valid");
        if self.backward { cursor.prev() } else { cursor.next() }
    }

    /// Advances the engine cursor past deleted ranges.
    fn skip_deleted(&mut self) -> Result<()> {
        while let Some(key) = self.stored_key() {
            let covers = |(from, to): &&RangeDelete| **from <= *key && to.as_ref().is_none_or(|to| *key < **to);
            let Some((from, to)) = self.deleted.iter().find(covers) else { return Ok(()) };
            let bound = if self.backward { Some(from.clone()) } else { to.clone() };
            let bound = bound.map(|bound| self.engine_key(&bound));
            let cursor = self.stored.as_mut().expect("the engine cursor is valid");
            match bound {
                Some(from) if self.backward => {
                    cursor.seek_for_prev(&from)?;
                    if cursor.valid() && cursor.key() == from {
                        cursor.prev()?;
                    }
                }
                Some(to) => cursor.seek(&to)?,
                None => self.stored = None,
            }
        }
        Ok(())
    }

    /// Positions the scan on the next live entry from either source.
    fn find_next_live(&mut self) -> Result<()> {
        loop {
            self.skip_deleted()?;
            let changed = self.changed.get(self.next);
            let order = match (self.stored_key(), changed) {
                (None, None) => {
                    self.current = Source::End;
                    return Ok(());
                }
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(stored), Some((key, _))) if self.backward => key[..].cmp(stored),
                (Some(stored), Some((key, _))) => stored.cmp(&key[..]),
            };

            if order == Ordering::Less {
                self.current = Source::Stored;
                return Ok(());
            }

            let is_put = changed.is_some_and(|(_, value)| value.is_some());
            if order == Ordering::Equal {
                self.step_stored()?;
            }
            if is_put {
                self.current = Source::Changed;
                return Ok(());
            }
            self.next += 1;
        }
    }
}

impl Walk for MergedWalk {
    fn key(&self) -> Option<&[u8]> {
        match self.current {
            Source::End => None,
            Source::Stored => self.stored_key(),
            Source::Changed => Some(&self.changed[self.next].0),
        }
    }

    fn value(&self) -> Result<&[u8]> {
        match self.current {
            Source::End => panic!("the cursor is not positioned on an entry"),
            Source::Stored => self.stored.as_ref().expect("the engine cursor is valid").value(),
            Source::Changed => Ok(self.changed[self.next].1.as_deref().expect("deleted keys are skipped")),
        }
    }

    fn next(&mut self) -> Result<()> {
        match self.current {
            Source::End => return Ok(()),
            Source::Stored => self.step_stored()?,
            Source::Changed => self.next += 1,
        }
        self.find_next_live()
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        let backward = self.backward;
        let precedes_target = |other: &[u8]| if backward { other > key } else { other < key };
        if self.stored_key().is_some_and(precedes_target) {
            let key = self.engine_key(key);
            let cursor = self.stored.as_mut().expect("the engine cursor is valid");
            if backward { cursor.seek_for_prev(&key)? } else { cursor.seek(&key)? }
        }
        while self.changed.get(self.next).is_some_and(|(changed, _)| precedes_target(changed)) {
            self.next += 1;
        }
        self.find_next_live()
    }
}

//! [`MemoryWalk`]: an ordered range iterator over a point-in-time snapshot of the shards.
//!
//! The iterator stays in one shard until the end of a [`Partition`], then tries the following partitions whose keys
//! have the same zone (kind of data) and epoch (database generation). Once those are exhausted, it searches all shards
//! for the nearest key. The cheaper [`TreeWalk`] handles ranges within a single partition, such as a collection's
//! elements.

use super::super::Walk;
use super::super::tree::Cursor;
use super::partition::Partition;
use super::shard::{Shard, ShardCursor};
use crate::base::Result;

/// A forward or backward iterator across shards.
pub(super) struct MemoryWalk {
    /// The index of `shards[0]` in the store.
    first_shard: usize,
    shards: Vec<Shard>,
    from: Box<[u8]>,
    to: Box<[u8]>,
    backward: bool,
    /// The current position, or `None` once the iterator is exhausted.
    current: Option<(Partition, ShardCursor)>,
}

impl MemoryWalk {
    /// Positions a new iterator on its first entry. `shards` must include every shard that has keys in the range.
    pub(super) fn new(first_shard: usize, shards: Vec<Shard>, from: &[u8], to: &[u8], backward: bool) -> MemoryWalk {
        let mut walk = MemoryWalk { first_shard, shards, from: from.into(), to: to.into(), backward, current: None };
        if from < to {
            walk.current = if backward { walk.find_below(to) } else { walk.find(from) };
            walk.stop_if_out_of_range();
        }
        walk
    }

    fn cursor(&self, partition: Partition) -> Option<ShardCursor> {
        self.shards
            .get(partition.shard().checked_sub(self.first_shard)?)
            .map(|shard| shard.cursor(partition.has_records()))
    }

    /// Returns cursors over all entries.
    fn cursors(&self) -> impl Iterator<Item = ShardCursor> {
        self.shards.iter().flat_map(|shard| [shard.cursor(true), shard.cursor(false)])
    }

    /// Finds the first entry at or after `key`.
    fn find(&self, key: &[u8]) -> Option<(Partition, ShardCursor)> {
        let mut partition = Partition::of(key);
        let mut key = key.to_vec();
        while *key < *self.to {
            let mut cursor = self.cursor(partition)?;
            cursor.seek(&key);
            if cursor.key().is_some_and(|key| Partition::of(key) == partition) {
                return Some((partition, cursor));
            }

            let next = partition.next()?;
            key = next.first_key();
            if !next.shares_zone_and_epoch(partition) && *key < *self.to {
                let nearest = self.cursors().filter_map(|mut cursor| {
                    cursor.seek(&key);
                    cursor.key().map(<[u8]>::to_vec)
                });
                key = nearest.min()?;
            }
            partition = Partition::of(&key);
        }
        None
    }

    /// Finds the last entry before `key`.
    fn find_below(&self, key: &[u8]) -> Option<(Partition, ShardCursor)> {
        let mut partition = Partition::of(key);
        let mut key = key.to_vec();
        while *key > *self.from {
            if let Some(mut cursor) = self.cursor(partition) {
                cursor.seek_below(&key);
                if cursor.key().is_some_and(|key| Partition::of(key) == partition) {
                    return Some((partition, cursor));
                }
            }

            key = partition.first_key();
            let prev = partition.prev()?;
            if prev.shares_zone_and_epoch(partition) {
                partition = prev;
            } else {
                let nearest = self.cursors().filter_map(|mut cursor| {
                    cursor.seek_below(&key);
                    cursor.key().map(Partition::of)
                });
                partition = nearest.max()?;
            }
        }
        None
    }

    /// Marks the iterator as exhausted if it has moved out of range.
    #[inline]
    fn stop_if_out_of_range(&mut self) {
        let within = |key: &[u8]| if self.backward { *key >= *self.from } else { *key < *self.to };
        if !self.key().is_some_and(within) {
            self.current = None;
        }
    }
}

impl Walk for MemoryWalk {
    #[inline]
    fn key(&self) -> Option<&[u8]> {
        self.current.as_ref()?.1.key()
    }

    #[inline]
    fn value(&self) -> Result<&[u8]> {
        Ok(self.current.as_ref().expect("the iterator is positioned on an entry").1.value())
    }

    fn next(&mut self) -> Result<()> {
        let Some((partition, cursor)) = &mut self.current else { return Ok(()) };
        if self.backward {
            cursor.prev()
        } else {
            cursor.next()
        }

        if cursor.key().is_none_or(|key| Partition::of(key) != *partition) {
            let partition = *partition;
            self.current = if self.backward {
                self.find_below(&partition.first_key())
            } else {
                partition.next().and_then(|next| self.find(&next.first_key()))
            };
        }
        self.stop_if_out_of_range();
        Ok(())
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        self.current = if !self.backward {
            self.find(key.max(&self.from))
        } else if *key < *self.to {
            // The smallest key after `key` is `key` with a zero appended.
            self.find_below(&[key, &[0]].concat())
        } else {
            self.find_below(&self.to)
        };
        self.stop_if_out_of_range();
        Ok(())
    }
}

/// A forward or backward iterator over a single tree.
pub(super) struct TreeWalk {
    cursor: Cursor,
    /// The range's start and end keys, concatenated.
    bounds: Vec<u8>,
    from_len: usize,
    backward: bool,
    is_in_range: bool,
}

impl TreeWalk {
    /// Positions a new iterator on its first entry.
    pub(super) fn new(mut cursor: Cursor, from: &[u8], to: &[u8], backward: bool) -> TreeWalk {
        if backward {
            cursor.seek_below(to)
        } else {
            cursor.seek(from)
        }
        let mut walk =
            TreeWalk { cursor, bounds: [from, to].concat(), from_len: from.len(), backward, is_in_range: false };
        walk.check_bound();
        walk
    }

    #[inline]
    fn check_bound(&mut self) {
        let (from, to) = self.bounds.split_at(self.from_len);
        self.is_in_range = self.cursor.key().is_some_and(|key| if self.backward { key >= from } else { key < to });
    }
}

impl Walk for TreeWalk {
    #[inline]
    fn key(&self) -> Option<&[u8]> {
        if self.is_in_range { self.cursor.key() } else { None }
    }

    #[inline]
    fn value(&self) -> Result<&[u8]> {
        Ok(self.cursor.value())
    }

    fn next(&mut self) -> Result<()> {
        if self.backward {
            self.cursor.prev()
        } else {
            self.cursor.next()
        }
        self.check_bound();
        Ok(())
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        let (from, to) = self.bounds.split_at(self.from_len);
        match self.backward {
            false => self.cursor.seek(key.max(from)),
            true if key < to => self.cursor.seek_below(&[key, &[0]].concat()),
            true => self.cursor.seek_below(to),
        }
        self.check_bound();
        Ok(())
    }
}

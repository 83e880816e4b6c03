//! [`MemoryWalk`]: iterates over a range in order, on trees frozen at one moment.
//!
//! The walk moves through one tree while the keys stay in one [`TreePartition`]. At the end of the partition, it searches the next trees of
//! the epoch. After the last of them, it takes the nearest key of any tree.

use super::super::Walk;
use super::super::tree::{Cursor, Tree};
use super::partition::TreePartition;
use crate::base::Result;

/// A walk in one direction.
pub(super) struct MemoryWalk {
    /// The index of `trees[0]` in the store.
    first_tree: usize,
    trees: Vec<Tree>,
    from: Box<[u8]>,
    to: Box<[u8]>,
    backward: bool,
    /// The current position; `None` at the end.
    at: Option<(TreePartition, Cursor)>,
}

impl MemoryWalk {
    /// Starts at the first entry in the walk's direction. `trees` must include all trees with keys of the range.
    pub(super) fn new(first_tree: usize, trees: Vec<Tree>, from: &[u8], to: &[u8], backward: bool) -> MemoryWalk {
        let mut walk = MemoryWalk { first_tree, trees, from: from.into(), to: to.into(), backward, at: None };
        if from < to {
            walk.at = if backward { walk.find_below(to) } else { walk.find(from) };
            walk.stay_within();
        }
        walk
    }

    fn cursor(&self, partition: TreePartition) -> Option<Cursor> {
        self.trees.get(partition.tree().checked_sub(self.first_tree)?).map(Tree::cursor)
    }

    /// Finds the first entry at or after `key`.
    fn find(&self, key: &[u8]) -> Option<(TreePartition, Cursor)> {
        let (mut partition, mut key) = (TreePartition::of(key), key.to_vec());
        while *key < *self.to {
            let mut cursor = self.cursor(partition)?;
            cursor.seek(&key);
            if cursor.key().is_some_and(|key| TreePartition::of(key) == partition) {
                return Some((partition, cursor));
            }
            let next = partition.next()?;
            key = next.first_key();
            if !next.is_beside(partition) {
                let nearest = self.trees.iter().filter_map(|tree| {
                    let mut cursor = tree.cursor();
                    cursor.seek(&key);
                    cursor.key().map(<[u8]>::to_vec)
                });
                key = nearest.min()?;
            }
            partition = TreePartition::of(&key);
        }
        None
    }

    /// Finds the last entry before `key`.
    fn find_below(&self, key: &[u8]) -> Option<(TreePartition, Cursor)> {
        let (mut partition, mut key) = (TreePartition::of(key), key.to_vec());
        while *key > *self.from {
            if let Some(mut cursor) = self.cursor(partition) {
                cursor.seek_below(&key);
                if cursor.key().is_some_and(|key| TreePartition::of(key) == partition) {
                    return Some((partition, cursor));
                }
            }
            key = partition.first_key();
            let prev = partition.prev()?;
            if prev.is_beside(partition) {
                partition = prev;
            } else {
                let nearest = self.trees.iter().filter_map(|tree| {
                    let mut cursor = tree.cursor();
                    cursor.seek_below(&key);
                    cursor.key().map(TreePartition::of)
                });
                partition = nearest.max()?;
            }
        }
        None
    }

    /// Ends the walk if it has left its range.
    #[inline]
    fn stay_within(&mut self) {
        let within = |key: &[u8]| if self.backward { *key >= *self.from } else { *key < *self.to };
        if !self.key().is_some_and(within) {
            self.at = None;
        }
    }
}

impl Walk for MemoryWalk {
    #[inline]
    fn key(&self) -> Option<&[u8]> {
        self.at.as_ref()?.1.key()
    }

    #[inline]
    fn value(&self) -> Result<&[u8]> {
        Ok(self.at.as_ref().expect("the walk stands on an entry").1.value())
    }

    fn next(&mut self) -> Result<()> {
        let Some((partition, cursor)) = &mut self.at else { return Ok(()) };
        if self.backward {
            cursor.prev()
        } else {
            cursor.next()
        }
        if cursor.key().is_none_or(|key| TreePartition::of(key) != *partition) {
            let partition = *partition;
            self.at = if self.backward {
                self.find_below(&partition.first_key())
            } else {
                partition.next().and_then(|next| self.find(&next.first_key()))
            };
        }
        self.stay_within();
        Ok(())
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        self.at = if !self.backward {
            self.find(key.max(&self.from))
        } else if *key < *self.to {
            // The smallest key after `key` is `key` with a zero appended.
            self.find_below(&[key, &[0]].concat())
        } else {
            self.find_below(&self.to)
        };
        self.stay_within();
        Ok(())
    }
}

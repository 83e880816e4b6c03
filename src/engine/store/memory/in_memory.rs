//! Implements [`InMemory`]: eviction, and elements that are changed in place.

use super::super::{ElementTrees, InMemory, LockedTrees, Position, Tree};
use super::MemoryStore;
use super::partition::{self, shard_of};
use super::shard::Shard;
use super::undo::{Edit, LogId, UndoLogs};
use crate::base::Result;
use crate::base::hash::scatter;
use crate::lsm::{Value, WriteBatch};
use std::sync::atomic::Ordering;

impl LockedTrees for MemoryStore {
    fn read(&self, key: &[u8], read: &mut dyn FnMut(&Tree)) {
        read(&self.shards[shard_of(key)].read().others);
    }

    fn change(&self, logs: &[LogId], key: &[u8], edit: Edit<'_>) -> (LogId, Option<Value>) {
        let shard = shard_of(key);
        let log = logs.iter().rfind(|log| log.shard() == shard).copied();
        self.change_tree(shard, |undo, tree| undo.change(shard, log, tree, key, edit))
    }

    fn commit(&self, writes: &mut WriteBatch, logs: &[LogId]) -> Result<Position> {
        let written = self.apply(writes, logs);
        writes.clear();
        written.map(|()| Position::default())
    }

    fn revert_last(&self, log: LogId) {
        self.change_tree(log.shard(), |undo, tree| undo.revert_last(log, tree));
    }

    fn compact(&self, log: LogId, count: &mut usize) -> usize {
        self.shards[log.shard()].write().undo.compact(log, count)
    }

    fn open_logs(&self) -> usize {
        self.shards.iter().map(|shard| shard.read().undo.open()).sum()
    }
}

impl MemoryStore {
    #[inline]
    fn change_tree<R>(&self, shard: usize, change: impl FnOnce(&mut UndoLogs, &mut Tree) -> R) -> R {
        let Shard { others, undo, .. } = &mut *self.shards[shard].write();
        let before = others.held_bytes();
        let result = change(undo, others);
        self.count(before, others.held_bytes());
        result
    }
}

impl InMemory for MemoryStore {
    fn held_bytes(&self) -> usize {
        MemoryStore::held_bytes(self)
    }

    #[inline]
    fn begin_touch(&self, touch: u32) {
        if self.touch.load(Ordering::Relaxed) != touch {
            self.touch.store(touch, Ordering::Relaxed);
        }
    }

    fn touch_of(&self, key: &[u8]) -> Option<u32> {
        self.shards[shard_of(key)].read().touch_of(key)
    }

    fn element_trees(&self) -> Option<ElementTrees<'_>> {
        self.is_in_place.then_some(ElementTrees(self))
    }

    fn pick(&self, from: &[u8], to: &[u8], random: u64, visit: &mut dyn FnMut(&[u8], u32) -> bool) {
        let shards = &self.shards[partition::shards_between(from, Some(to))];
        // Weight the shards by entry count, so that every entry is equally likely to be picked.
        let mut sum = 0;
        let cumulative_counts: Vec<u64> = shards
            .iter()
            .map(|shard| {
                sum += shard.read().len_around(from, to) as u64;
                sum
            })
            .collect();

        let mut random = random;
        let mut random_below = |bound: u64| {
            random = random.wrapping_add(0x9e37_79b9_7f4a_7c15);
            ((u128::from(scatter(random)) * u128::from(bound)) >> 64) as u64
        };
        if sum == 0 {
            return;
        }

        loop {
            let target = random_below(sum);
            let first = cumulative_counts.partition_point(|&end| end <= target);
            // The chosen shard may have no entry in the range.
            let order = (first..shards.len()).chain(0..first);
            let found = order.map(|at| shards[at].read().pick(from, to, random_below(u64::MAX))).find(Option::is_some);
            match found.flatten() {
                Some((key, touch)) if visit(&key, touch) => {}
                _ => return,
            }
        }
    }
}

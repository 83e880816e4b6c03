//! [`MemoryStore`]: a non-persistent, in-memory [`Store`].
//!
//! Records and elements are partitioned into 64 shards of 256 adjacent slots. A store key starts with its zone (kind of
//! data) and epoch (database generation), followed by the slot. Within a zone and epoch, shard order matches key order.
//! One extra shard holds everything else, such as counters and the expiry index. Each shard has a lock that is held
//! only for the duration of an operation.
//!
//! **Atomicity:** a batch locks one shard at a time and applies all of that shard's operations. A multi-shard batch
//! holds a *gate* lock in shared mode throughout. A multi-shard reader takes the gate exclusively and then the shard
//! locks, so iterators and snapshots never see a partial batch. Two separate point reads can, unless they hold the key
//! locks.
//!
//! **Iterators** read cheap copy-on-write clones of the shards and hold no locks. While one is open, writers copy the
//! nodes that they modify. **Memory:** `held` is the total size of the shards, excluding writes in progress
//! ([`MemoryStore::counted_bytes`]).

mod in_memory;
mod partition;
mod shard;
mod undo;
mod walk;

use super::garbage::{Garbage, GarbageQueue};
use super::records::{self, RecordTable};
use super::{InMemory, LockedTrees, Position, Store, Walk};
use crate::base::key::ValueKind;
use crate::base::{Error, Result};
use crate::lsm::batch::format::Operation;
use crate::lsm::{Value, WriteBatch};
use aidb_env::planted;
use aidb_env::{Env, RwLock};
use partition::ShardSet;
use shard::{Shard, end_of};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use walk::{MemoryWalk, TreeWalk};

pub(super) use partition::{Partition, SHARDS, shard_of};
pub use undo::{Edit, LogId};

/// Stores databases in memory.
pub struct MemoryStore {
    shards: Vec<RwLock<Shard>>,
    gate: RwLock<()>,
    garbage: GarbageQueue,
    /// Total memory used by all shards, in bytes.
    held: AtomicUsize,
    /// The initial touch for new entries.
    touch: AtomicU32,
    is_in_place: bool,
}

impl MemoryStore {
    /// Creates an empty store.
    pub fn new() -> MemoryStore {
        MemoryStore::of((0..SHARDS).map(|_| Shard::new(0)))
    }

    /// Creates an empty store whose hash tables have a random seed from `env`.
    pub fn in_env(env: &Env) -> MemoryStore {
        let seed = env.rand_u64();
        MemoryStore::of((0..SHARDS).map(|_| Shard::new(seed)))
    }

    /// Lets commands modify elements directly in the store before they commit, which is faster. Those updates bypass
    /// [`Store::write`].
    #[must_use]
    pub fn in_place(self) -> MemoryStore {
        MemoryStore { is_in_place: true, ..self }
    }

    fn of(shards: impl Iterator<Item = Shard>) -> MemoryStore {
        let shards = shards.map(RwLock::new).collect();
        let store = MemoryStore {
            shards,
            gate: RwLock::new(()),
            garbage: GarbageQueue::new(),
            held: AtomicUsize::new(0),
            touch: AtomicU32::new(0),
            is_in_place: false,
        };
        store.held.store(store.counted_bytes(), Ordering::Relaxed);
        store
    }

    /// Returns the memory used by all entries in bytes, including overhead. Nodes kept alive only by iterators are not
    /// counted.
    pub fn held_bytes(&self) -> usize {
        // The total can briefly be negative, because one batch may subtract bytes that another has yet to add.
        self.held.load(Ordering::Relaxed).cast_signed().max(0).cast_unsigned()
    }

    /// Recomputes [`held_bytes`](Self::held_bytes) from the shards. The two agree when no write is in progress.
    pub fn counted_bytes(&self) -> usize {
        self.shards.iter().map(|shard| shard.read().held_bytes()).sum()
    }

    /// Updates the total when shards change from `before` to `after` bytes.
    #[inline]
    fn count(&self, before: usize, after: usize) {
        if before != after {
            // If the shards shrank, the difference wraps and the addition subtracts.
            self.held.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// Returns a point-in-time `view` of a range of shards.
    fn frozen(&self, shards: RangeInclusive<usize>, view: fn(&Shard) -> Shard) -> Vec<Shard> {
        let shards = &self.shards[shards];
        if let [shard] = shards {
            return vec![view(&shard.read())];
        }
        planted!("cmd_snapshot_half_batch" => return shards.iter().map(|shard| view(&shard.read())).collect());
        let _gate = self.gate.write();
        let locked: Vec<_> = shards.iter().map(|shard| shard.read()).collect();
        locked.into_iter().map(|shard| view(&shard)).collect()
    }

    /// Atomically applies all operations and closes the undo `logs`. `benches/server` refers to this function by name.
    #[inline(never)]
    fn apply(&self, writes: &WriteBatch, logs: &[LogId]) -> Result<()> {
        writes.accepted()?;
        let mut touched = ShardSet::default();
        let mut operations = Vec::with_capacity(writes.len());
        for log in logs {
            touched.insert(log.shard());
        }

        for operation in writes.iter() {
            for shard in shards_of(&operation)? {
                operations.push((operation, shard));
            }
        }

        // Build a linked list per shard by replacing each shard number with the index of its next operation.
        let mut list_heads = [usize::MAX; SHARDS];
        for (at, (_, link)) in operations.iter_mut().enumerate().rev() {
            touched.insert(*link);
            *link = std::mem::replace(&mut list_heads[*link], at);
        }

        let gate = if touched.has_several() { Some(self.gate.read()) } else { None };
        planted!("cmd_shards_without_gate" => let gate = { drop(gate); None });

        let mut garbage = Garbage::default();
        let touch = self.touch.load(Ordering::Relaxed);
        let mut before = 0;
        let mut after = 0;

        for number in touched.iter() {
            let mut shard = self.shards[number].write();
            let mut at = list_heads[number];
            for log in logs.iter().filter(|log| log.shard() == number) {
                shard.undo.commit(*log, &mut garbage.others);
            }
            while let Some((operation, next)) = operations.get(at) {
                before = shard.affected_bytes(operation).wrapping_add(before);
                shard.apply(operation, touch, &mut garbage);
                after = shard.affected_bytes(operation).wrapping_add(after);
                at = *next;
            }
        }

        self.count(before, after);
        drop(gate);
        self.garbage.dispose(garbage);
        Ok(())
    }
}

impl Default for MemoryStore {
    fn default() -> Self {
        MemoryStore::new()
    }
}

/// Returns the shards that an operation changes.
#[inline(always)]
fn shards_of(operation: &Operation<'_>) -> Result<Range<usize>> {
    match operation.kind {
        _ if operation.keyspace != 0 => Err(Error::invalid_argument("memory storage has no keyspaces")),
        ValueKind::Put | ValueKind::Delete => {
            let shard = shard_of(operation.key);
            Ok(shard..shard + 1)
        }
        ValueKind::RangeDelete => {
            let (first, last) = partition::shards_between(operation.key, end_of(operation)).into_inner();
            Ok(first..last + 1)
        }
        other => Err(Error::invalid_argument(format_args!("memory storage does not support {other:?} operations"))),
    }
}

/// Implements [`Store::warm`] for any shard type. `records_of` returns a shard's record table.
pub(super) fn warm<S>(shards: &[RwLock<S>], keys: &[&[u8]], records_of: impl Fn(&S) -> &RecordTable) {
    // Prefetching is only a hint, so skip any shard that a writer has locked.
    let mut locked = Vec::with_capacity(keys.len());
    let mut indexes = [u8::MAX; SHARDS];
    for key in keys {
        let shard = shard_of(key);
        if indexes[shard] == u8::MAX
            && let Some(guard) = shards[shard].try_read()
        {
            indexes[shard] = locked.len() as u8;
            locked.push(guard);
        }
    }
    let table_of = |key| locked.get(usize::from(indexes[shard_of(key)])).map(|shard| records_of(shard));
    records::warm(keys.len(), keys.iter().filter_map(|key| Some((table_of(key)?, *key))));
}

impl Store for MemoryStore {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        Ok(self.shards[shard_of(key)].read().get(key))
    }

    #[inline]
    fn get_touched(&self, key: &[u8], touch: &dyn Fn(u32) -> u32) -> Result<Option<Value>> {
        Ok(self.shards[shard_of(key)].read().get_touched(key, touch))
    }

    fn warm(&self, keys: &[&[u8]]) {
        warm(&self.shards, keys, |shard| &shard.records);
    }

    fn in_memory(&self) -> Option<&dyn InMemory> {
        Some(self)
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        let partition = Partition::of(from);
        if !partition.has_records() && partition == Partition::of(to) {
            let cursor = self.shards[partition.shard()].read().others.cursor();
            return Ok(Box::new(TreeWalk::new(cursor, from, to, backward)));
        }
        let shards = partition::shards_between(from, Some(to));
        let first = *shards.start();
        Ok(Box::new(MemoryWalk::new(first, self.frozen(shards, Shard::frozen), from, to, backward)))
    }

    fn write(&self, writes: &mut WriteBatch) -> Result<Position> {
        self.commit(writes, &[])
    }

    fn take_garbage(&self) -> Option<Box<dyn Send>> {
        self.garbage.take()
    }

    fn sync_to(&self, _position: Position) -> Result<()> {
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        let view: fn(&Shard) -> Shard = Shard::committed;
        planted!("cmd_snapshot_beside_batch" => let view = Shard::frozen);
        let frozen = MemoryStore::of(self.frozen(0..=SHARDS - 1, view).into_iter());
        Ok(Arc::new(MemoryStore { is_in_place: self.is_in_place, ..frozen }))
    }

    fn persistent(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests;

//! Layer 4: an ordered map of byte strings with atomic batches, on which the Redis databases and the cluster build.
//!
//! [`EngineStore`] is backed by the AiDb engine, while [`MemoryStore`] keeps everything in memory and loses it on exit.
//! The databases call a store from session threads while holding key locks, so no two threads write the same key
//! concurrently.
//!
//! **Contract:** batches are atomic, and the last operation on a key wins. A completed write is visible to every later
//! read. An iterator (a *walk*) sees a point-in-time snapshot.

mod cache;
pub mod engine;
pub mod fixed;
mod garbage;
pub mod key_layout;
pub mod locked_trees;
pub mod memory;
mod records;
pub mod tree;

pub use engine::{EngineStore, StoppedEngine};
use fixed::FixedStore;
use locked_trees::LockedTrees;
pub use memory::MemoryStore;
use tree::Tree;

use crate::base::Result;
use crate::base::key::SeqNum;
use crate::base::release::{Need, Release};
use crate::lsm::{DB, Value, WriteBatch};
use std::sync::Arc;

/// The position of a write in the store's log. Later writes have greater positions. The default is before every write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub u64);

/// The location of a snapshot's data in an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineSlice {
    /// The prefix of every store key.
    pub prefix: Vec<u8>,
    /// The last commit that the snapshot sees.
    pub seq: SeqNum,
}

/// The releases and nodes that must be able to read a store's data.
#[derive(Clone, Copy, Debug, Default)]
pub struct Readers {
    /// The release to which the operator may downgrade.
    pub compatible_with: Option<Release>,
    /// The newest release that the data already requires.
    pub needed: Option<Release>,
    /// The other nodes.
    pub peers: Peers,
}

impl Readers {
    /// Returns the compatibility requirements for the data in `engine`.
    pub fn of(engine: &DB, peers: Peers) -> Readers {
        Readers { compatible_with: engine.compatible_with(), needed: engine.needed_release(), peers }
    }
}

/// The other nodes that receive a store's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Peers {
    /// The store is not part of a running cluster. One that starts from this data rejects nodes that cannot read it.
    #[default]
    None,
    /// The cluster is running, but its nodes' releases are unknown.
    Unknown,
    /// All nodes support this protocol version.
    Speak(u32),
}

/// An ordered map of byte strings.
pub trait Store: Send + Sync {
    /// Reads one value.
    ///
    /// # Errors
    /// An I/O error occurs or the data is corrupt.
    fn get(&self, key: &[u8]) -> Result<Option<Value>>;

    /// Like [`get`](Self::get), but counts as an access. If the store keeps touches, `touch` computes the new one.
    ///
    /// # Errors
    /// Same as [`get`](Self::get).
    fn get_touched(&self, key: &[u8], touch: &dyn Fn(u32) -> u32) -> Result<Option<Value>> {
        let _ = touch;
        self.get(key)
    }

    /// Batched [`get_touched`](Self::get_touched). `touch` also receives the key's index.
    ///
    /// # Errors
    /// Same as [`get`](Self::get), for any of the keys.
    fn get_many(&self, keys: &[&[u8]], touch: &dyn Fn(usize, u32) -> u32) -> Result<Vec<Option<Value>>> {
        keys.iter().enumerate().map(|(at, key)| self.get_touched(key, &|before| touch(at, before))).collect()
    }

    /// Starts reading `key` from disk in the background. Returns false if [`get`](Self::get) is known to block.
    fn prefetch(&self, _key: &[u8]) -> bool {
        true
    }

    /// Like [`get`](Self::get), for callers that do not hold the key's lock. Caches nothing.
    fn peek(&self, key: &[u8]) -> Result<Option<Value>> {
        self.get(key)
    }

    /// Prefetches a few records into the CPU cache so that their cache misses overlap.
    fn warm(&self, _keys: &[&[u8]]) {}

    /// Takes the memory released by large deletions, for the caller to drop on a background thread. After the first
    /// call, writes defer freeing such memory to the next call.
    fn take_garbage(&self) -> Option<Box<dyn Send>> {
        None
    }

    /// Returns the operations specific to the in-memory store; `None` for an on-disk store.
    fn in_memory(&self) -> Option<&dyn InMemory> {
        None
    }

    /// Returns a point-in-time iterator over `from..to`, positioned at its first entry. The order is ascending unless
    /// `backward` is set.
    ///
    /// # Errors
    /// An I/O error occurs or the data is corrupt.
    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>>;

    /// Like a forward [`walk`](Self::walk), for a caller that reads about `count` entries and will not need them again.
    fn walk_once<'s>(&'s self, from: &[u8], to: &[u8], _count: usize) -> Result<Box<dyn Walk + 's>> {
        self.walk(from, to, false)
    }

    /// Returns the key at which a forward iterator has skipped about `dead_max` tombstones, or `None` if it first finds
    /// `live_max` entries or reaches the end. Scans stop there so that their cost does not depend on past deletions.
    ///
    /// # Errors
    /// Same as [`walk`](Self::walk).
    fn horizon(&self, _from: &[u8], _to: &[u8], _live_max: usize, _dead_max: usize) -> Result<Option<Vec<u8>>> {
        Ok(None)
    }

    /// Applies `writes`, and clears it.
    ///
    /// # Durability
    /// The write survives a process crash. It survives power loss once [`sync_to`](Self::sync_to) has succeeded for the
    /// returned position.
    ///
    /// # Errors
    /// No operation was applied.
    fn write(&self, writes: &mut WriteBatch) -> Result<Position>;

    /// Like [`write`](Self::write), but the store may call `ordered` before the write becomes visible. At that point it
    /// survives a process crash and is ordered before all later writes.
    fn write_in_order(&self, writes: &mut WriteBatch, _ordered: &mut dyn FnMut()) -> Result<Position> {
        self.write(writes)
    }

    /// Waits until reads see all writes that were [ordered](Self::write_in_order) so far.
    fn await_ordered(&self) {}

    /// Lets other sessions move to another thread during a long-running command.
    fn yield_thread(&self) {}

    /// Returns whether this is a replicated store that supports [`await_replication`](Self::await_replication).
    fn can_await_replication(&self) -> bool {
        false
    }

    /// Waits until all previous writes have reached a quorum. A replicated store buffers them in memory until then.
    fn await_replication(&self) -> Result<()> {
        Ok(())
    }

    /// Waits until everything up to `position` is durable.
    ///
    /// # Errors
    /// The device failed. Data written since the last success may be lost.
    fn sync_to(&self, position: Position) -> Result<()>;

    /// Makes everything written so far durable.
    ///
    /// # Errors
    /// Same as [`sync_to`](Self::sync_to).
    fn sync(&self) -> Result<()>;

    /// Returns a snapshot of the store.
    ///
    /// # Errors
    /// Fails on a storage error.
    fn freeze(&self) -> Result<Arc<dyn Store>>;

    /// Returns the snapshot's location, if all its data is in an engine.
    fn slice(&self) -> Option<EngineSlice> {
        None
    }

    /// Lists the keys whose cached value differs from the backing storage. There must be no concurrent writes.
    fn stale_keys(&self) -> Result<Vec<Vec<u8>>> {
        Ok(Vec::new())
    }

    /// Returns whether writes survive a process exit. If so, every batch also writes the counters.
    fn persistent(&self) -> bool;

    /// Returns the storage engine's memory budget in bytes, if it has one.
    fn memory_budget(&self) -> Option<u64> {
        None
    }

    /// Returns the releases and nodes that must be able to read the data.
    fn readers(&self) -> Readers {
        Readers::default()
    }

    /// Locks out binaries that lack a feature before its data is written; see
    /// [`DB::require`](crate::DB::require).
    fn require(&self, _need: Need<'_>) -> Result<()> {
        Ok(())
    }
}

/// Eviction support in the in-memory store. Each record has a *touch*, a number that encodes its last access. Other
/// entries report 0.
pub trait InMemory {
    /// Returns the memory of all entries in bytes, including overhead.
    fn held_bytes(&self) -> usize;

    /// Sets the touch (access metadata for eviction) of entries created from now on.
    fn begin_touch(&self, touch: u32);

    /// Returns the touch of an entry, if it exists.
    fn touch_of(&self, key: &[u8]) -> Option<u32>;

    /// Returns the element trees, if batches may modify them in place.
    fn element_trees(&self) -> Option<ElementTrees<'_>> {
        None
    }

    /// Samples entries in `from..to`, with their touches, while `visit` returns true. Sampling is roughly uniform,
    /// with replacement, and seeded by `random`. An empty range yields nothing.
    fn pick(&self, from: &[u8], to: &[u8], random: u64, visit: &mut dyn FnMut(&[u8], u32) -> bool);
}

/// The in-memory store's element trees. All elements of a collection are in the same tree.
#[derive(Clone, Copy)]
pub struct ElementTrees<'s>(pub &'s dyn LockedTrees);

/// An iterator over the entries of a range, in one direction.
pub trait Walk {
    /// Returns the current key; `None` at the end.
    fn key(&self) -> Option<&[u8]>;

    /// Returns the current value.
    ///
    /// # Errors
    /// An I/O error occurs or the data is corrupt.
    ///
    /// # Panics
    /// The walk is at its end.
    fn value(&self) -> Result<&[u8]>;

    /// Moves to the next entry in its direction.
    ///
    /// # Errors
    /// Same as [`value`](Self::value). The iterator cannot be used afterwards.
    fn next(&mut self) -> Result<()>;

    /// Moves to `key`, which must lie ahead, or to the next entry after it in the walk's direction.
    ///
    /// # Errors
    /// Same as [`next`](Self::next).
    fn seek(&mut self, key: &[u8]) -> Result<()>;
}

/// Rounds up to a jemalloc size class. There are four classes per power of two.
#[inline]
fn allocated(bytes: usize) -> usize {
    let mask = (bytes.next_power_of_two() / 8).max(16) - 1;
    (bytes + mask) & !mask
}

//! The storage below the databases: an ordered map of byte strings with atomic batches.
//!
//! [`EngineStore`] is the AiDb engine. [`MemoryStore`] keeps everything in memory, and loses it when the process ends. `db` calls the store
//! on the threads of the sessions, under its key locks. So two threads never write the same key at the same time.
//!
//! **Contract:** a batch is atomic, and its last operation on a key wins. Every read after a completed write sees it. A walk shows one
//! moment.

mod cache;
mod engine;
mod garbage;
mod memory;
mod records;
mod tree;

pub(crate) use engine::SliceStore;
pub use engine::{EngineStore, StoppedEngine};
pub use memory::MemoryStore;
pub(in crate::command) use memory::{Edit, LogId};
pub(crate) use tree::Tree;

use crate::base::key::SeqNum;
use crate::base::release::{Need, Release};
use crate::base::{Error, Result};
use crate::env::Env;
use crate::lsm::{Engine, Value, WriteBatch};
use std::sync::Arc;

/// The position of a write in the store's log. Later writes have greater positions. The default is before every write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub u64);

/// The place of a snapshot's data in an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineSlice {
    /// The bytes in front of each store key.
    pub prefix: Vec<u8>,
    /// The last commit that the snapshot sees.
    pub seq: SeqNum,
}

/// The programs that have to read the data of a store.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Readers {
    /// The release to which the operator may go back.
    pub compatible_with: Option<Release>,
    /// The latest release that the data needs already.
    pub needed: Option<Release>,
    /// The other nodes.
    pub peers: Peers,
}

impl Readers {
    /// Returns those of the data in `engine`.
    pub(crate) fn of<E: Env>(engine: &Engine<E>, peers: Peers) -> Readers {
        Readers { compatible_with: engine.compatible_with(), needed: engine.needed_release(), peers }
    }
}

/// The other nodes that get the data of a store.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Peers {
    /// The store belongs to no cluster.
    #[default]
    None,
    /// The cluster begins with this data, and will refuse the nodes that cannot read it.
    Future,
    /// The cluster runs, and the releases of its nodes are unknown.
    Unknown,
    /// All nodes understand this version of the protocol.
    Speak(u32),
}

/// An ordered map of byte strings.
pub trait Store: Send + Sync {
    /// Reads one value.
    ///
    /// # Errors
    /// The device failed or the data is damaged.
    fn get(&self, key: &[u8]) -> Result<Option<Value>>;

    /// As [`get`](Self::get), for a use of the key: if entries have touches, `touch` computes the new one.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    fn get_touched(&self, key: &[u8], touch: &dyn Fn(u32) -> u32) -> Result<Option<Value>> {
        let _ = touch;
        self.get(key)
    }

    /// As [`get_touched`](Self::get_touched) for each of a few keys. `touch` gets the index of the key too.
    ///
    /// # Errors
    /// As [`get`](Self::get), of any of the keys.
    fn get_many(&self, keys: &[&[u8]], touch: &dyn Fn(usize, u32) -> u32) -> Result<Vec<Option<Value>>> {
        keys.iter().enumerate().map(|(at, key)| self.get_touched(key, &|before| touch(at, before))).collect()
    }

    /// Starts to read the entry of `key` from the device, without waiting. Returns false while [`get`](Self::get) would wait for it, as
    /// far as that is known.
    fn prefetch(&self, _key: &[u8]) -> bool {
        true
    }

    /// As [`get`](Self::get), for a caller without the lock of the key. It caches nothing.
    #[doc(hidden)]
    fn peek(&self, key: &[u8]) -> Result<Option<Value>> {
        self.get(key)
    }

    /// Starts to load the records of a few store keys into the processor's cache, so that their lookups wait for memory only once.
    #[doc(hidden)]
    fn warm(&self, _keys: &[&[u8]]) {}

    /// Takes the memory of large deletions, which the caller drops on a thread that no client waits for. After the first call, writes
    /// leave such memory to the next one.
    #[doc(hidden)]
    fn take_garbage(&self) -> Option<Box<dyn Send>> {
        None
    }

    /// Returns the operations that only storage in memory has; `None` on a disk.
    fn in_memory(&self) -> Option<&dyn InMemory> {
        None
    }

    /// Iterates over the entries from `from` to below `to`, as of one moment: ascending, or descending if `backward`. The walk starts at
    /// the first of them.
    ///
    /// # Errors
    /// The device failed or the data is damaged.
    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>>;

    /// Returns the key at which an ascending walk has passed about `dead_max` tombstones; `None` if it finds `live_max` entries before, or
    /// ends. A scan stops there, so that its cost does not depend on earlier deletions.
    ///
    /// # Errors
    /// As [`walk`](Self::walk).
    fn horizon(&self, _from: &[u8], _to: &[u8], _live_max: usize, _dead_max: usize) -> Result<Option<Vec<u8>>> {
        Ok(None)
    }

    /// Applies `writes`, and clears it.
    ///
    /// # Durability
    /// The write survives the end of the process. It survives a power loss once [`sync_to`](Self::sync_to) of the returned position has
    /// succeeded.
    ///
    /// # Errors
    /// No operation was applied.
    fn write(&self, writes: &mut WriteBatch) -> Result<Position>;

    /// As [`write`](Self::write). A store may call `ordered` before reads see the write: it then survives the end of the process, and later
    /// writes follow it.
    #[doc(hidden)]
    fn write_in_order(&self, writes: &mut WriteBatch, _ordered: &mut dyn FnMut()) -> Result<Position> {
        self.write(writes)
    }

    /// Waits until reads see all writes that were [ordered](Self::write_in_order) so far.
    #[doc(hidden)]
    fn await_ordered(&self) {}

    /// Waits until everything up to `position` is durable.
    ///
    /// # Errors
    /// The device failed. Data written since the last success may be lost.
    fn sync_to(&self, position: Position) -> Result<()>;

    /// Makes everything written so far durable.
    ///
    /// # Errors
    /// As [`sync_to`](Self::sync_to).
    fn sync(&self) -> Result<()>;

    /// Returns a snapshot of the store.
    ///
    /// # Errors
    /// The store fails.
    fn freeze(&self) -> Result<Arc<dyn Store>>;

    /// Returns the place of a snapshot whose data is all in an engine.
    fn slice(&self) -> Option<EngineSlice> {
        None
    }

    /// Lists the keys for which a cache has another value than the storage behind it. No thread may write meanwhile.
    #[doc(hidden)]
    fn stale_keys(&self) -> Result<Vec<Vec<u8>>> {
        Ok(Vec::new())
    }

    /// Returns whether writes survive the end of the process. Then each batch includes the counters.
    fn persistent(&self) -> bool;

    /// Returns the programs that have to read the data.
    #[doc(hidden)]
    fn readers(&self) -> Readers {
        Readers::default()
    }

    /// Keeps the programs away that lack a feature, before its data is written; see [`Engine::require`](crate::Engine::require).
    #[doc(hidden)]
    fn require(&self, _need: Need<'_>) -> Result<()> {
        Ok(())
    }

    /// Returns the value of an internal limit: `usual`, or less in a simulated world ([`Env::limit`](crate::env::Env::limit)).
    fn limit(&self, _name: &'static str, usual: u64) -> u64 {
        usual
    }

    /// Returns whether a [planted bug](crate::command::PLANTED_BUGS) is switched on. Only a test can do that.
    fn planted(&self, _name: &'static str) -> bool {
        false
    }
}

/// A store that never changes, such as a snapshot. As a [`Store`] it refuses writes, and has nothing to sync.
pub(crate) trait FixedStore: Send + Sync {
    /// As [`Store::get`].
    fn get(&self, key: &[u8]) -> Result<Option<Value>>;

    /// As [`Store::walk`].
    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>>;

    /// As [`Store::freeze`].
    fn freeze(&self) -> Result<Arc<dyn Store>>;

    /// As [`Store::slice`].
    fn slice(&self) -> Option<EngineSlice> {
        None
    }
}

impl<S: FixedStore> Store for S {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        FixedStore::get(self, key)
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        FixedStore::walk(self, from, to, backward)
    }

    fn write(&self, _: &mut WriteBatch) -> Result<Position> {
        Err(Error::read_only())
    }

    fn sync_to(&self, _: Position) -> Result<()> {
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        FixedStore::freeze(self)
    }

    fn slice(&self) -> Option<EngineSlice> {
        FixedStore::slice(self)
    }

    fn persistent(&self) -> bool {
        true
    }
}

/// Operations of storage in memory for eviction. Each record has a *touch*, a number that encodes its last use. Other entries have 0.
pub trait InMemory {
    /// Returns the memory of all entries in bytes, including overhead.
    fn held_bytes(&self) -> usize;

    /// Sets the touch of entries created from now on.
    fn begin_touch(&self, touch: u32);

    /// Returns the touch of an entry, if it exists.
    fn touch_of(&self, key: &[u8]) -> Option<u32>;

    /// Returns the trees of the elements, if batches may change them in place.
    #[doc(hidden)]
    fn element_trees(&self) -> Option<ElementTrees<'_>> {
        None
    }

    /// Samples entries from `from` to below `to` with their touch, while `show` returns true. The order is random, entries may repeat, and
    /// all have about the same probability. `random` is the seed. An empty range has no samples.
    fn pick(&self, from: &[u8], to: &[u8], random: u64, show: &mut dyn FnMut(&[u8], u32) -> bool);
}

/// The trees in which storage in memory keeps elements. All elements of one collection are in the same tree.
#[doc(hidden)]
#[derive(Clone, Copy)]
pub struct ElementTrees<'s>(pub(in crate::command) &'s dyn LockedTrees);

/// Gives access to the tree of a store key, under its lock.
pub(in crate::command) trait LockedTrees: Sync {
    fn read(&self, key: &[u8], read: &mut dyn FnMut(&Tree));

    /// Changes an element, and notes its old state in one of the `logs` of the batch, or in a new one. Returns that log, and the
    /// replaced value.
    fn change(&self, logs: &[LogId], key: &[u8], edit: Edit<'_>) -> (LogId, Option<Value>);

    /// As [`Store::write`], and makes the changes of `logs` final at the same moment.
    fn commit(&self, writes: &mut WriteBatch, logs: &[LogId]) -> Result<Position>;

    fn revert_last(&self, log: LogId);

    /// Drops the repeated changes of elements among the last `count` of a log, and lowers `count`. Returns the bytes of the freed entries.
    fn compact(&self, log: LogId, count: &mut usize) -> usize;

    /// Returns the number of logs that are neither committed nor reverted.
    fn open_logs(&self) -> usize;
}

/// An iterator over the entries of a range, in one direction.
pub trait Walk {
    /// Returns the current key; `None` at the end.
    fn key(&self) -> Option<&[u8]>;

    /// Returns the current value.
    ///
    /// # Errors
    /// The device failed or the data is damaged.
    ///
    /// # Panics
    /// The walk is at its end.
    fn value(&self) -> Result<&[u8]>;

    /// Moves to the next entry in its direction.
    ///
    /// # Errors
    /// As [`value`](Self::value). The walk cannot continue.
    fn next(&mut self) -> Result<()>;

    /// Moves to `key`, which must lie ahead, or to the next entry after it in the walk's direction.
    ///
    /// # Errors
    /// As [`next`](Self::next).
    fn seek(&mut self, key: &[u8]) -> Result<()>;
}

/// Rounds a size up as jemalloc does: to one of four classes for each doubling.
#[inline]
fn allocated(bytes: usize) -> usize {
    let mask = (bytes.next_power_of_two() / 8).max(16) - 1;
    (bytes + mask) & !mask
}

//! [`Snapshot`]: a view of the engine at one sequence number.
//!
//! Taken and read on any thread. For each sequence number in use, the registry has a counter that its snapshots share. Dropping a snapshot
//! only decrements the counter, so it never blocks. The next reader of the registry removes unused entries.
//!
//! - A registered sequence number was visible at its registration, and the registry is read under the same lock. So entries dropped by a
//!   compaction are invisible to the snapshots it knew, and to all later ones.
//! - A snapshot returns the same value for a key for as long as it lives. A compaction filter removes or changes only entries that no
//!   snapshot saw when the compaction began. A snapshot taken during the compaction keeps the memtables and tables from before.

use super::db::Engine;
use super::db_iter::{Bounds, DbIterator};
use super::keyspace::Keyspace;
use super::tree::Tree;
use super::ttl::ReadPoint;
use super::value::Value;
use super::version::SuperVersion;
use crate::base::key::SeqNum;
use crate::base::{Error, Result};
use crate::env::{Env, Mutex, StdEnv};
use crate::planted;
use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The snapshots of an engine.
pub(super) struct SnapshotRegistry<E: Env>(Mutex<E, Registered<E>>);

struct Registered<E: Env> {
    /// By sequence number, and by the number of filtered compactions at the registration.
    held: BTreeMap<(SeqNum, u64), Arc<Held<E>>>,
    filtered: u64,
}

/// The state shared by the snapshots of one sequence number.
pub(super) struct Held<E: Env> {
    /// The time that the first of them uses to decide about expiry.
    time: u64,
    holders: AtomicU64,
    /// Super-versions from before a filter removed entries that these snapshots see.
    kept: Mutex<E, Vec<Kept<E>>>,
    has_kept: AtomicBool,
}

/// The number of a keyspace, and its earlier super-version.
type Kept<E> = (u32, Arc<SuperVersion<E>>);

impl<E: Env> Held<E> {
    fn new(time: u64) -> Arc<Held<E>> {
        let (holders, has_kept) = (AtomicU64::new(0), AtomicBool::new(false));
        Arc::new(Held { time, holders, kept: Mutex::<E, _>::new(Vec::new()), has_kept })
    }

    fn is_held(&self) -> bool {
        self.holders.load(Ordering::Acquire) > 0
    }

    /// Keeps `before` for reads, unless there is an earlier super-version of that keyspace.
    fn keep(&self, keyspace: u32, before: &Arc<SuperVersion<E>>) {
        let mut kept = self.kept.lock();
        if kept.iter().all(|(of, _)| *of != keyspace) {
            kept.push((keyspace, Arc::clone(before)));
            self.has_kept.store(true, Ordering::Release);
        }
    }

    /// Returns the super-version for reads of `tree`.
    fn current(&self, tree: &Tree<E>) -> Arc<SuperVersion<E>> {
        // Read the current one first: an earlier one is kept before the new one becomes visible.
        let current = tree.current();
        if !self.has_kept.load(Ordering::Acquire) {
            return current;
        }
        let kept = self.kept.lock();
        kept.iter().find(|(of, _)| *of == tree.id).map_or(current, |(_, before)| Arc::clone(before))
    }
}

impl<E: Env> SnapshotRegistry<E> {
    pub(super) fn new() -> SnapshotRegistry<E> {
        SnapshotRegistry(Mutex::<E, _>::new(Registered { held: BTreeMap::new(), filtered: 0 }))
    }

    /// Registers the result of `now` and counts one snapshot of it.
    fn register(&self, now: impl FnOnce() -> ReadPoint) -> (ReadPoint, Arc<Held<E>>) {
        let mut registered = self.0.lock();
        let at = now();
        let key = (at.seq, registered.filtered);
        let held = registered.held.entry(key).or_insert_with(|| Held::new(at.time));
        held.holders.fetch_add(1, Ordering::Relaxed);
        (at, Arc::clone(held))
    }

    /// Returns the sequence numbers in use, oldest first, each with the earliest time that one of its readers uses. The last item is the
    /// result of `now`, a lower bound for every later reader.
    pub(super) fn readers(&self, now: impl FnOnce() -> ReadPoint) -> Vec<ReadPoint> {
        let mut registered = self.0.lock();
        registered.held.retain(|_, held| held.is_held());
        let held = registered.held.iter().map(|((seq, _), held)| ReadPoint { seq: *seq, time: held.time });
        let mut readers: Vec<ReadPoint> = held.collect();
        // The first entry of a sequence number has the earliest time.
        readers.dedup_by_key(|at| at.seq);
        let now = now();
        if readers.last().is_none_or(|last| last.seq != now.seq) {
            readers.push(now);
        }
        readers
    }

    /// Returns the point that every current and later reader has reached.
    pub(super) fn oldest(&self, now: impl FnOnce() -> ReadPoint) -> ReadPoint {
        let readers = self.readers(now);
        let time = readers.iter().map(|at| at.time).min().expect("there is a reader to come");
        ReadPoint { seq: readers[0].seq, time }
    }

    /// Returns the newest sequence number in use, or 0 if there is none.
    pub(super) fn newest(&self) -> SeqNum {
        let registered = self.0.lock();
        let newest = registered.held.iter().rev().find(|(_, held)| held.is_held());
        newest.map_or(SeqNum(0), |((seq, _), _)| *seq)
    }

    /// Runs `publish`, after which readers of `keyspace` see less than in `before`, because a filter removed entries newer than `after`.
    /// Snapshots that see these entries continue to read `before`. No snapshot can be taken in between. Returns true if there are such
    /// snapshots.
    pub(super) fn filtered(
        &self,
        after: SeqNum,
        keyspace: u32,
        before: &Arc<SuperVersion<E>>,
        publish: impl FnOnce(),
    ) -> bool {
        let mut registered = self.0.lock();
        registered.filtered += 1;
        let newer = registered.held.range((SeqNum(after.0 + 1), 0)..).filter(|(_, held)| held.is_held());
        let mut has_kept = false;
        for (_, held) in newer {
            held.keep(keyspace, before);
            has_kept = true;
        }
        publish();
        has_kept
    }

    /// Removes entries without snapshots.
    pub(super) fn forget(&self) {
        self.0.lock().held.retain(|_, held| held.is_held());
    }

    /// Returns the number of live snapshots.
    pub(super) fn len(&self) -> u64 {
        self.0.lock().held.values().map(|held| held.holders.load(Ordering::Relaxed)).sum()
    }
}

/// A consistent view of the engine. It keeps the engine open and its entries from being dropped. Values that expire later remain visible in
/// it.
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
/// db.put("key", "old")?;
/// let snapshot = db.snapshot();
/// db.put("key", "new")?;
/// assert_eq!(snapshot.get("key")?.unwrap(), b"old");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Snapshot<E: Env = StdEnv> {
    engine: Engine<E>,
    /// The keyspace that it reads.
    tree: Arc<Tree<E>>,
    at: ReadPoint,
    held: Arc<Held<E>>,
}

impl<E: Env> Snapshot<E> {
    #[inline(never)]
    pub(super) fn new(engine: Engine<E>) -> Snapshot<E> {
        let core = engine.own();
        planted!(core.env, "snapshot_moment_first" => {
            let early = core.at();
            core.env.race_point();
            let (at, held) = core.snapshots.register(|| early);
            return Snapshot { tree: Arc::clone(&core.tree), engine, at, held };
        });
        core.env.race_point();
        let (at, held) = core.snapshots.register(|| core.at());
        let tree = Arc::clone(&core.tree);
        Snapshot { engine, tree, at, held }
    }

    /// Returns the memtables and tables that the snapshot reads for `tree`.
    pub(super) fn current(&self, tree: &Tree<E>) -> Arc<SuperVersion<E>> {
        self.held.current(tree)
    }

    pub(super) fn at(&self) -> ReadPoint {
        self.at
    }

    /// Returns a snapshot of `keyspace`, a keyspace of the same engine, at the same point in time.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the keyspace belongs to another engine.
    pub fn of(&self, keyspace: &Keyspace<E>) -> Result<Snapshot<E>> {
        if !Arc::ptr_eq(keyspace.identity(), &self.engine.own().identity) {
            return Err(Error::invalid_argument("a snapshot of one engine, asked for a keyspace of another"));
        }
        let mut snapshot = self.clone();
        snapshot.tree = Arc::clone(keyspace.tree());
        Ok(snapshot)
    }

    /// Returns the sequence number of the newest visible commit.
    pub fn seq(&self) -> SeqNum {
        self.at.seq
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// As [`Engine::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.engine.own().get_at(&self.tree, key.as_ref(), Some(self))
    }

    /// Returns the value of each of `keys`, in their order; see [`Engine::multi_get`].
    ///
    /// # Errors
    /// As [`Engine::get`], of any of the keys.
    pub fn multi_get<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Result<Vec<Option<Value>>> {
        self.engine.own().get_many(&self.tree, &Vec::from_iter(keys), Some(self))
    }

    /// Returns true if `key` has a value.
    ///
    /// # Errors
    /// As [`Engine::get`].
    pub fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        self.engine.own().contains_at(&self.tree, key.as_ref(), Some(self))
    }

    /// Iterates over all keys in order.
    pub fn iter(&self) -> DbIterator {
        self.range::<[u8; 0]>(..)
    }

    /// Iterates over the keys in `range`.
    pub fn range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> DbIterator {
        self.engine.own().iter_at(&self.tree, Bounds::from_range(&range), Some(self))
    }

    /// Iterates over the keys from `low` up to, but not including, `high`.
    pub fn scan(&self, low: impl AsRef<[u8]>, high: impl AsRef<[u8]>) -> DbIterator {
        self.range(low.as_ref()..high.as_ref())
    }

    /// Iterates over the keys that begin with `prefix`.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> DbIterator {
        self.engine.own().iter_at(&self.tree, Bounds::from_prefix(prefix.as_ref()), Some(self))
    }
}

impl<E: Env> Clone for Snapshot<E> {
    fn clone(&self) -> Snapshot<E> {
        self.held.holders.fetch_add(1, Ordering::Relaxed);
        let (tree, held) = (Arc::clone(&self.tree), Arc::clone(&self.held));
        Snapshot { engine: self.engine.clone(), tree, at: self.at, held }
    }
}

impl<E: Env> Drop for Snapshot<E> {
    fn drop(&mut self) {
        self.held.holders.fetch_sub(1, Ordering::Release);
    }
}

impl<E: Env> std::fmt::Debug for Snapshot<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Snapshot").field("seq", &self.at.seq).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_are_the_held_numbers_and_the_visible_one() {
        let registry = SnapshotRegistry::<StdEnv>::new();
        let at = |seq, time| ReadPoint { seq: SeqNum(seq), time };
        let (_, five) = registry.register(|| at(5, 50));
        let (again_at, again) = registry.register(|| at(5, 55));
        let (_, seven) = registry.register(|| at(7, 70));
        assert_eq!(again_at, at(5, 55));
        assert_eq!(registry.readers(|| at(9, 90)), [at(5, 50), at(7, 70), at(9, 90)]);
        five.holders.fetch_sub(1, Ordering::Release);
        assert_eq!(registry.readers(|| at(7, 90)), [at(5, 50), at(7, 70)]);
        again.holders.fetch_sub(1, Ordering::Release);
        seven.holders.fetch_sub(1, Ordering::Release);
        assert_eq!(registry.readers(|| at(9, 90)), [at(9, 90)]);
        assert_eq!(registry.len(), 0);
    }
}

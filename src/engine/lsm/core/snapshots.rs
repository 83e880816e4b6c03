//! [`SnapshotRegistry`]: the sequence numbers at which snapshots read.
//!
//! For each sequence number in use, the registry has a counter that its snapshots share. Dropping a snapshot
//! only decrements the counter, so it never blocks. The next reader of the registry removes unused entries.
//!
//! - A new snapshot sees every commit in the tables, and the registry is read under the lock that registers it. So
//!   entries dropped by a compaction are invisible to the snapshots it knew, and to all later ones.
//! - A snapshot returns the same value for a key for as long as it lives. A compaction filter removes or changes only
//!   entries that no snapshot saw when the compaction began. A snapshot taken during the compaction keeps the memtables
//!   and tables that were current before the compaction finished.

use crate::base::key::SeqNum;
use crate::lsm::data::ttl::ReadPoint;
use crate::lsm::versions::tree::Tree;
use crate::lsm::versions::version::SuperVersion;
use aidb_env::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Tracks an engine's live snapshots.
pub(in crate::lsm) struct SnapshotRegistry(Mutex<RegistryState>);

struct RegistryState {
    /// Keyed by sequence number and by how many filtering compactions had finished when the snapshot was taken.
    held: BTreeMap<(SeqNum, u64), Arc<Held>>,
    filtered: u64,
}

/// State shared by all snapshots at one sequence number.
pub(in crate::lsm) struct Held {
    /// The TTL clock reading of the earliest of these snapshots.
    time: u64,
    holders: AtomicU64,
    /// Old super-versions, pinned because a compaction filter has since removed entries that these snapshots see.
    pinned: Mutex<Vec<PinnedVersion>>,
    has_pinned: AtomicBool,
}

/// A keyspace ID and its pinned super-version (memtables and tables).
type PinnedVersion = (u32, Arc<SuperVersion>);

impl Held {
    fn new(time: u64) -> Arc<Held> {
        let holders = AtomicU64::new(0);
        let has_pinned = AtomicBool::new(false);
        Arc::new(Held { time, holders, pinned: Mutex::new(Vec::new()), has_pinned })
    }

    /// Increments the snapshot count.
    pub(in crate::lsm) fn hold(&self) {
        self.holders.fetch_add(1, Ordering::Relaxed);
    }

    /// Decrements the snapshot count.
    pub(in crate::lsm) fn release(&self) {
        self.holders.fetch_sub(1, Ordering::Release);
    }

    fn is_held(&self) -> bool {
        self.holders.load(Ordering::Acquire) > 0
    }

    /// Pins `before`, unless an older super-version is already pinned for `keyspace`.
    fn pin(&self, keyspace: u32, before: &Arc<SuperVersion>) {
        let mut pinned = self.pinned.lock();
        if pinned.iter().all(|(id, _)| *id != keyspace) {
            pinned.push((keyspace, Arc::clone(before)));
            self.has_pinned.store(true, Ordering::Release);
        }
    }

    /// Returns the super-version that these snapshots must use to read `tree`.
    pub(in crate::lsm) fn current(&self, tree: &Tree) -> Arc<SuperVersion> {
        // Load the current super-version before checking `has_pinned`, because the old one is saved before the new one
        // is published.
        let current = tree.current();
        if !self.has_pinned.load(Ordering::Acquire) {
            return current;
        }
        let pinned = self.pinned.lock();
        pinned.iter().find(|(id, _)| *id == tree.id).map_or(current, |(_, before)| Arc::clone(before))
    }
}

impl SnapshotRegistry {
    pub(in crate::lsm) fn new() -> SnapshotRegistry {
        SnapshotRegistry(Mutex::new(RegistryState { held: BTreeMap::new(), filtered: 0 }))
    }

    /// Registers a snapshot at the read point that `now` returns. `now` is called under the registry lock.
    pub(in crate::lsm) fn register(&self, now: impl FnOnce() -> ReadPoint) -> (ReadPoint, Arc<Held>) {
        let mut state = self.0.lock();
        let at = now();
        let key = (at.seq, state.filtered);
        let held = state.held.entry(key).or_insert_with(|| Held::new(at.time));
        held.hold();
        (at, Arc::clone(held))
    }

    /// Returns the read points in use, oldest first, each with the earliest time of any reader at or after it. The
    /// last one comes from `now` and stands for all future readers, which see every commit in the tables.
    pub(in crate::lsm) fn readers(&self, now: impl FnOnce() -> ReadPoint) -> Vec<ReadPoint> {
        let mut state = self.0.lock();
        state.held.retain(|_, held| held.is_held());
        let held = state.held.iter().map(|((seq, _), held)| ReadPoint { seq: *seq, time: held.time });
        let mut readers: Vec<ReadPoint> = held.collect();
        // Keep the first entry for each sequence number, which has the earliest time.
        readers.dedup_by_key(|at| at.seq);
        let now = now();
        if readers.last().is_none_or(|last| last.seq != now.seq) {
            readers.push(now);
        }

        // A transaction can be ahead of a snapshot that is taken later, so time does not always rise with the order.
        let mut time = u64::MAX;
        for reader in readers.iter_mut().rev() {
            time = time.min(reader.time);
            reader.time = time;
        }
        readers
    }

    /// Returns a lower bound on the read points of all current and future readers.
    pub(in crate::lsm) fn oldest(&self, now: impl FnOnce() -> ReadPoint) -> ReadPoint {
        self.readers(now)[0]
    }

    /// Returns the newest sequence number in use, or 0 if there is none.
    pub(in crate::lsm) fn newest(&self) -> SeqNum {
        let state = self.0.lock();
        let newest = state.held.iter().rev().find(|(_, held)| held.is_held());
        newest.map_or(SeqNum(0), |((seq, _), _)| *seq)
    }

    /// Calls `publish` to install a compaction that filtered entries newer than `after`.
    ///
    /// Snapshots that can see those entries first pin the old super-version `before`, and no new snapshot can be taken
    /// until `publish` returns. Returns true if any snapshot was affected.
    pub(in crate::lsm) fn filtered(
        &self,
        after: SeqNum,
        keyspace: u32,
        before: &Arc<SuperVersion>,
        publish: impl FnOnce(),
    ) -> bool {
        let mut state = self.0.lock();
        state.filtered += 1;
        let newer = state.held.range((SeqNum(after.0 + 1), 0)..).filter(|(_, held)| held.is_held());
        let mut has_pinned = false;
        for (_, held) in newer {
            held.pin(keyspace, before);
            has_pinned = true;
        }
        publish();
        has_pinned
    }

    /// Removes entries whose snapshots have all been dropped.
    pub(in crate::lsm) fn forget(&self) {
        self.0.lock().held.retain(|_, held| held.is_held());
    }

    /// Returns the number of live snapshots.
    pub(in crate::lsm) fn len(&self) -> u64 {
        self.0.lock().held.values().map(|held| held.holders.load(Ordering::Relaxed)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_include_live_snapshots_and_the_current_read_point() {
        let registry = SnapshotRegistry::new();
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

//! [`NameIndex`]: an optional index of key names on disk, which lets `KEYS` and `SCAN` find a prefix without reading
//! every record. [`format`](super::format) describes how it is stored.
//!
//! A commit adds or deletes an entry in the same write that creates or removes the key. The index belongs to the store,
//! so it is maintained by whoever opens the databases, regardless of any setting. A load bypasses it, and restarts the
//! build when it replaces the data.
//!
//! | file | job |
//! |---|---|
//! | `build` | creates, fills and removes the index |
//! | `lookup` | chooses how to answer a pattern |
//! | `listing` | sorts a prefix's names by position |
//! | `filter` | remembers the positions of a prefix that is too large to list in every call |
//! | `check` | compares the index with the records |
//!
//! **Invariants**
//! - Every entry has a record. **Tripped by** `cmd_name_outlives_key`.
//! - Every record that the build has passed has an entry. **Tripped by** `cmd_load_keeps_name_index`.

mod build;
pub(super) mod check;
mod filter;
mod listing;
pub(super) mod lookup;

pub(super) use listing::RecordKeys;

use super::features::Feature;
use super::format::{self, NAME_KEYS};
use crate::command::store::Store;
use aidb_engine::base::Result;
use aidb_engine::lsm::WriteBatch;
use filter::PositionFilters;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// A place in the order in which the build visits the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BuildPoint {
    pub(super) epoch: u32,
    pub(super) position: u64,
}

impl BuildPoint {
    pub(super) const START: BuildPoint = BuildPoint { epoch: 0, position: 0 };
    pub(super) const END: BuildPoint = BuildPoint { epoch: u32::MAX, position: u64::MAX };
}

/// The state of the name index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NameIndexState {
    /// The store has no index.
    #[default]
    Off,
    /// Commits maintain the index, but older records from this point on may have no entry.
    Building(BuildPoint),
    /// Commands use the index.
    Ready,
    /// The index may not match the records, so it can only be removed.
    Invalid,
}

impl NameIndexState {
    /// Reads the state from a store that lists the index among its features.
    pub(super) fn read(store: &dyn Store) -> Result<NameIndexState> {
        let value = store.get(&Feature::NAME_INDEX.key())?;
        Ok(value
            .and_then(|value| format::decode_build_point(&value))
            .map_or(NameIndexState::Invalid, NameIndexState::at))
    }

    fn at(point: BuildPoint) -> NameIndexState {
        if point == BuildPoint::END { NameIndexState::Ready } else { NameIndexState::Building(point) }
    }
}

/// The in-memory state of the name index. Its locks are never held during I/O or while waiting for another lock.
#[derive(Default)]
pub(super) struct NameIndex {
    state: Mutex<NameIndexState>,
    /// Changes only while no batch runs.
    is_maintained: AtomicBool,
    pub(super) filters: PositionFilters,
}

impl NameIndex {
    pub(super) fn new(state: NameIndexState) -> NameIndex {
        let index = NameIndex::default();
        index.set_state(state);
        index
    }

    /// Returns whether commits must update the index.
    #[inline]
    pub(super) fn is_maintained(&self) -> bool {
        self.is_maintained.load(Ordering::Relaxed)
    }

    fn state(&self) -> NameIndexState {
        *self.state.lock()
    }

    pub(super) fn set_state(&self, state: NameIndexState) {
        self.filters.clear();
        *self.state.lock() = state;
        let is_maintained = matches!(state, NameIndexState::Building(_) | NameIndexState::Ready);
        self.is_maintained.store(is_maintained, Ordering::Relaxed);
    }
}

/// Stores how far the build has come.
pub(super) fn put_progress(writes: &mut WriteBatch, point: BuildPoint) {
    writes.put(Feature::NAME_INDEX.key(), format::encode_build_point(point));
}

/// Deletes the entries of one epoch (database generation).
pub(super) fn delete_epoch(writes: &mut WriteBatch, epoch: u32) {
    let (low, high) = format::name_range(epoch, b"");
    writes.delete_range(low..high);
}

/// Deletes the whole index.
pub(super) fn delete_all(writes: &mut WriteBatch) {
    writes.delete_range(NAME_KEYS.0..NAME_KEYS.1);
    writes.delete(Feature::NAME_INDEX.key());
}

/// Returns whether a store contains any part of an index.
pub(super) fn is_stored(store: &dyn Store) -> Result<bool> {
    Ok(store.get(&Feature::NAME_INDEX.key())?.is_some() || store.walk(NAME_KEYS.0, NAME_KEYS.1, false)?.key().is_some())
}

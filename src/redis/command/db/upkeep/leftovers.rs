//! [`Leftovers`]: the data of unfinished [loads](crate::command::db::Loading) and
//! [stepwise commands](crate::command::db::batch::steps), which maintenance deletes.
//!
//! **Invariant:** a load's data is written or deleted only if the databases have not been reopened since it started,
//! because reopened databases may reuse its epochs (the generation numbers that prefix its keys). **No checker:** no
//! test reopens the databases during an unfinished load.
//! `maintenance_deletes_an_unfinished_load_once_the_store_takes_writes` covers the case without a reopen.

use crate::command::db::batch::commit::delete_epoch;
use crate::command::db::format::{copy_keys, parse_copy_key};
use crate::command::db::{Databases, Plan, damaged, records};
use crate::command::store::Store;
use aidb_engine::base::{Error, ErrorKind, Result, logging};
use aidb_engine::lsm::WriteBatch;
use aidb_env::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// An epoch left behind by an unfinished load.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LeftoverEpoch {
    opening: u64,
    epoch: u32,
}

/// Tracks data from unfinished loads and copies that still has to be deleted.
pub(in crate::command::db) struct Leftovers {
    /// The epochs whose deletion failed. `has_epochs` avoids locking when there are none.
    epochs: Mutex<Vec<LeftoverEpoch>>,
    has_epochs: AtomicBool,
    /// Whether the store may contain copy markers that maintenance has not seen. Each flags a stepwise command's
    /// unfinished result.
    may_have_copy_markers: AtomicBool,
}

impl Leftovers {
    pub(in crate::command::db) fn new(has_copy_markers: bool) -> Leftovers {
        Leftovers {
            epochs: Mutex::default(),
            has_epochs: AtomicBool::new(false),
            may_have_copy_markers: AtomicBool::new(has_copy_markers),
        }
    }

    /// Deletes an unfinished load's data. If the write fails, maintenance retries it later.
    pub(in crate::command::db) fn discard_load(
        &self,
        databases: &Databases,
        opening: u64,
        epochs: impl Iterator<Item = u32> + Clone,
    ) {
        if let Err(error) = delete_epochs(databases, opening, epochs.clone()) {
            self.epochs.lock().extend(epochs.map(|epoch| LeftoverEpoch { opening, epoch }));
            self.has_epochs.store(true, Ordering::Release);
            logging::warn!(%error, "failed to delete the data of an unfinished load; will retry");
        }
    }

    /// Returns whether `epoch` is pending deletion for the reopen count `opening`.
    pub(super) fn has_epoch(&self, opening: u64, epoch: u32) -> bool {
        self.epochs.lock().contains(&LeftoverEpoch { opening, epoch })
    }

    /// Retries deleting unfinished loads. Errors are ignored because `discard_load` already logged the first one.
    pub(super) fn delete_loads(&self, databases: &Databases) {
        let has_epochs = self.has_epochs.swap(false, Ordering::AcqRel);
        if !has_epochs {
            return;
        }

        let epochs = self.epochs.lock().clone();
        for leftover in epochs {
            if delete_epochs(databases, leftover.opening, std::iter::once(leftover.epoch)).is_err() {
                self.has_epochs.store(true, Ordering::Release);
                return;
            }
            self.epochs.lock().retain(|other| *other != leftover);
        }
    }

    /// Records that the store may contain a copy marker.
    pub(in crate::command::db) fn note_copy_marker(&self) {
        self.may_have_copy_markers.store(true, Ordering::Release);
    }

    /// Deletes the elements of abandoned copies. If this fails, the next call retries.
    pub(super) fn delete_copies(&self, databases: &Databases, plan: &mut Plan) -> Result<()> {
        let may_have_markers = self.may_have_copy_markers.swap(false, Ordering::AcqRel);
        if !may_have_markers {
            return Ok(());
        }

        let deleted = delete_marked_copies(databases, plan);
        if deleted.is_err() {
            self.note_copy_marker();
        }
        deleted
    }
}

/// Writes a batch for a load. Fails if the databases have been reopened since the load started.
pub(in crate::command::db) fn write_in_opening(
    databases: &Databases,
    opening: u64,
    writes: &mut WriteBatch,
) -> Result<()> {
    let _layout = databases.locks.layout();
    if databases.following.openings() != opening {
        return Err(Error::not_leader());
    }
    databases.store.write(writes)?;
    Ok(())
}

/// Deletes the data of an unfinished load. If the databases were reopened since, the data is already gone.
fn delete_epochs(databases: &Databases, opening: u64, epochs: impl Iterator<Item = u32>) -> Result<()> {
    let mut writes = WriteBatch::new();
    for epoch in epochs {
        delete_epoch(&mut writes, epoch);
    }

    match write_in_opening(databases, opening, &mut writes) {
        Err(error) if *error.kind() == ErrorKind::NotLeader => Ok(()),
        written => written,
    }
}

/// Returns whether a store contains any copy marker.
pub(in crate::command::db) fn has_copy_markers(store: &dyn Store) -> Result<bool> {
    let (low, high) = copy_keys();
    let walk = store.walk(&low, &high, false)?;
    Ok(walk.key().is_some())
}

/// Lists the copy markers with their destination keys.
pub(super) fn copy_markers(store: &dyn Store) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let (low, high) = copy_keys();
    let mut markers = Vec::new();
    let mut walk = store.walk(&low, &high, false)?;
    while let Some(marker) = walk.key() {
        markers.push((marker.to_vec(), walk.value()?.to_vec()));
        walk.next()?;
    }
    Ok(markers)
}

/// Deletes each copy marker that no running copy owns, together with its elements.
fn delete_marked_copies(databases: &Databases, plan: &mut Plan) -> Result<()> {
    let store = &*databases.store;
    for (marker, key) in copy_markers(store)? {
        // A running command holds its key's lock, and its commit deletes the marker. Waiting for it would delay expiry.
        if !databases.locks.is_free(&key) {
            databases.leftovers.note_copy_marker();
            continue;
        }
        plan.clear();
        plan.add_key(&key);
        let _locked = databases.locks.lock(plan);
        if store.get(&marker)?.is_none() {
            continue;
        }

        let (epoch, id) = parse_copy_key(&marker).ok_or_else(|| damaged("malformed copy marker"))?;
        let (low, high) = records::element_range(epoch, id);
        let mut writes = WriteBatch::new();
        writes.delete_range(low..high);
        writes.delete(&marker);
        store.write(&mut writes)?;
    }
    Ok(())
}

//! Finds and deletes the keys that corrupt blob files and table blocks have cost, for the `CORRUPTION` command.
//!
//! The engine's own discard would delete a single chunk or member, which leaves zeros in a string or a wrong length in
//! a collection. So whole keys are deleted here:
//!
//! - A key with a corrupt value in a blob file goes in a batch that replicas and clients see as a `DEL`.
//! - The [keys of corrupt blocks](super::lost_keys) go in one batch under the exclusive lock. Some have no name, so it
//!   starts a new replication stream and outdates the command log, as a load does.
//!
//! **Invariant:** a key is deleted only if it is still unreadable under its lock. **Checked by**
//! `corrupt_keys_of_every_type_are_found_and_deleted`.

use super::lost_keys::{LostKey, LostKeys};
use super::surviving::Surviving;
use crate::command::Failure;
use crate::command::db::locks::locking::Scope;
use crate::command::db::propagation::stream_records::put_records;
use crate::command::db::{Context, Ctx, Databases, Plan, damaged, records};
use crate::command::model::format::{Header, Zone};
use crate::command::store::Store;
use crate::psync::ReplicationId;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::corruption::is_corrupt_blob;
use aidb_engine::lsm::table_losses::TableLosses;
use std::collections::BTreeSet;
use std::sync::Arc;

const BECAME_REPLICA: &str = "this server has become a replica";

impl Databases {
    /// Reads a snapshot of all data, and returns the keys that have a corrupt value or are affected by `losses`.
    ///
    /// # Errors
    /// An I/O error, or corruption in a table that `losses` does not account for.
    pub fn corrupt_keys(&self, losses: Option<&TableLosses>) -> Result<Vec<LostKey>> {
        let state = self.locks.layout();
        let epochs = state.layout().epochs;
        let mut store = self.store.freeze()?;
        drop(state);

        let mut found = BTreeSet::new();
        let mut unnamed = Vec::new();
        if let Some(losses) = losses {
            let view = Surviving::new(store, losses)?;
            unnamed = LostKeys::find(&view, &epochs, self.upkeep_of, self.names.is_maintained())?.keys;
            found.extend(unnamed.extract_if(.., |(_, name)| name.is_some()));
            store = Arc::new(view);
        }
        for (db, epoch) in epochs.into_iter().enumerate().take(self.count()) {
            found.extend(corrupt_keys_in(&*store, epoch)?.into_iter().map(|key| (db, Some(key))));
        }
        Ok(found.into_iter().chain(unnamed).collect())
    }

    /// Deletes the keys that `losses` affects, calls `notify` under the exclusive lock, and returns them. A replication
    /// stream continues under the new `id`, which forces a full resync on every replica.
    ///
    /// # Errors
    /// Fails on a storage error, or if these databases follow a master. Nothing has changed then.
    pub fn discard_lost_keys(
        &self,
        losses: &TableLosses,
        id: ReplicationId,
        context: Context,
        notify: &mut dyn FnMut(&Plan),
    ) -> Result<Vec<LostKey>> {
        let mut plan = Plan::new();
        plan.locks.raise(Scope::Layout);
        let mut batch = self.begin(&mut plan, context);
        let _term = self.following.lock_term();
        if self.following.has_master() {
            return Err(Error::invalid_argument(BECAME_REPLICA));
        }

        let epochs: Vec<u32> = (0..self.count()).map(|db| batch.ctx(db).epoch).collect();
        let view = Surviving::new(Arc::clone(&self.store), losses)?;
        let LostKeys { keys, mut writes, deltas } =
            LostKeys::find(&view, &epochs, self.upkeep_of, self.names.is_maintained())?;

        let suspended = self.propagator.suspend();
        let (position, history) = suspended.was_on().then(|| self.propagator.next_stream(None, id)).unzip();
        put_records(&mut writes, history.as_ref(), position);
        batch.repair(writes, deltas);
        let committed = batch.commit_and_notify(|plan| {
            self.companions.forget();
            self.due.lower_to(0);
            for db in 0..epochs.len() {
                self.locks.watchers().raise_all(db, &mut |_, _| true);
            }
            if let Some(log) = self.propagator.log().get() {
                log.outdate();
            }
            if let Some((position, history)) = position.zip(history) {
                self.propagator.begin_stream(position, history);
            }
            notify(plan);
        });
        suspended.end(committed.is_ok());
        committed.map_err(|failure| failure.error().clone())?;
        Ok(keys)
    }

    /// Deletes `key` if it has a corrupt value, calls `notify` under its lock, and returns whether it was deleted.
    ///
    /// # Errors
    /// Fails on a storage error, or if these databases follow a master.
    pub fn discard_if_corrupt(
        &self,
        db: usize,
        key: &[u8],
        context: Context,
        notify: &mut dyn FnMut(&Plan),
    ) -> Result<bool> {
        let mut plan = Plan::new();
        plan.add_key(key);
        let mut batch = self.begin(&mut plan, context);
        if self.following.has_master() {
            return Err(Error::invalid_argument(BECAME_REPLICA));
        }

        batch.begin_command();
        let is_deleted = delete_if_corrupt(&mut batch.ctx(db), key).map_err(Failure::into_error)?;
        // Stream consumers that are blocked on the key must be woken with an error.
        batch.serve(0);
        batch.commit_and_notify(notify).map_err(|failure| failure.error().clone())?;
        Ok(is_deleted)
    }
}

fn delete_if_corrupt(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<bool, Failure> {
    ctx.no_touch();
    let is_corrupt = match ctx.header(key) {
        Ok(Some(Header { split: Some((id, _)), .. })) => {
            !corrupt_ids(ctx.store, records::element_range(ctx.epoch, id))?.is_empty()
        }
        Ok(_) => false,
        Err(Failure::Store(error)) if is_corrupt_blob(&error) => true,
        Err(failure) => return Err(failure),
    };

    let is_deleted = is_corrupt && ctx.delete(key)?;
    if is_deleted {
        ctx.log().push(&[b"DEL", key]);
    }
    Ok(is_deleted)
}

fn corrupt_keys_in(store: &dyn Store, epoch: u32) -> Result<Vec<Vec<u8>>> {
    let ids = corrupt_ids(store, records::epoch_range(Zone::Element, epoch))?;
    let has_corrupt_element =
        |record: &[u8]| Header::decode(record).and_then(|header| header.split).is_some_and(|(id, _)| ids.contains(&id));

    let mut keys = Vec::new();
    let (low, high) = records::epoch_range(Zone::Record, epoch);
    let mut walk = store.walk(&low, &high, false)?;
    while let Some(raw) = walk.key() {
        if unless_corrupt(walk.value())?.is_none_or(has_corrupt_element) {
            let (_, key) = records::parse_record_key(raw).ok_or_else(|| damaged("malformed record key"))?;
            keys.push(key.to_vec());
        }
        walk.next()?;
    }
    Ok(keys)
}

/// Returns the ids of the collections that have a corrupt element in a range of store keys.
fn corrupt_ids(store: &dyn Store, (low, high): (Vec<u8>, Vec<u8>)) -> Result<BTreeSet<u64>> {
    let mut ids = BTreeSet::new();
    let mut walk = store.walk(&low, &high, false)?;
    while let Some(raw) = walk.key() {
        if unless_corrupt(walk.value())?.is_none() {
            ids.extend(records::id_of(raw));
        }
        walk.next()?;
    }
    Ok(ids)
}

fn unless_corrupt(value: Result<&[u8]>) -> Result<Option<&[u8]>> {
    match value {
        Err(error) if is_corrupt_blob(&error) => Ok(None),
        value => value.map(Some),
    }
}

//! Leader-side storage for leases and lock queues: granting, batched removal, and loading after an election.
//!
//! A lease ID is higher than all earlier ones and at least the current time in microseconds, so IDs keep increasing
//! even after a backup is restored. A lock is a queue of leases ordered by ID. The first lease holds the lock, and its
//! ID is the fencing token.
//!
//! **Invariant:** a lease's queue entry is removed last, in the same batch as the lease, so the next holder sees none
//! of its keys. **Checked by** `a_lease_takes_all_its_keys_and_no_other` and `sim/workloads/src/check/replicated.rs`.

use crate::replicated::knobs;
use std::collections::BTreeMap;
use std::time::Duration;

use super::table::{EndedLease, LeaseTable};
use crate::replicated::format::{
    self, Granted, KeyVersion, LAST_LEASE, LEASE_KEYS, LeaseOrder, LockOwner, SILENCE_KEYS, USER_KEYS,
};
use crate::replicated::format::{
    NO_LEASE, TTL_OF_ENDED, attachment_key, lease_key, malformed, numbered, queue_key, silence_key, version_key,
};
use crate::replicated::storage::expiry::{leading_number, stored_number};
use aidb_engine::base::Result;
use aidb_engine::lsm::WriteBatch;
use aidb_engine::store::Store;
use aidb_env::Env;
use aidb_env::planted;

/// Reads the record stored for each lease in a key range.
fn records_by_lease<T>(
    store: &dyn Store,
    (from, to): (&[u8], &[u8]),
    decode: fn(&[u8]) -> Result<T>,
) -> Result<BTreeMap<u64, T>> {
    let mut records = BTreeMap::new();
    let mut walk = store.walk(from, to, false)?;
    while let Some(key) = walk.key() {
        let lease = format::lease_of(key).ok_or_else(|| malformed("a lease"))?;
        records.insert(lease, decode(walk.value()?)?);
        walk.next()?;
    }
    Ok(records)
}

fn ttl_and_owner(record: &[u8]) -> Result<(u64, Option<LockOwner>)> {
    let (ttl_ms, owner) = format::split_number(record).ok_or_else(|| malformed("a lease"))?;
    Ok((ttl_ms, LockOwner::decode(owner)))
}

/// Reads the leases for a new leader.
pub(crate) fn load_leases(env: &Env, store: &dyn Store) -> Result<LeaseTable> {
    let leases = records_by_lease(store, LEASE_KEYS, ttl_and_owner)?;
    let silences = records_by_lease(store, SILENCE_KEYS, leading_number)?;
    planted!("replicated_silence_forgotten" => let silences = BTreeMap::new());

    let now = env.now();
    let mut table = LeaseTable::default();
    for (lease, (ttl_ms, owner)) in leases {
        if ttl_ms == TTL_OF_ENDED {
            table.ended.push_back(EndedLease { lease, has_expired: true, resume_at: None });
            continue;
        }

        let ttl = Duration::from_millis(ttl_ms);
        let silence = silences.get(&lease).copied().map(Duration::from_millis);
        planted!("replicated_lease_not_restarted" => let silence = Some(2 * ttl));
        table.inherit(lease, ttl, silence, now);
        planted!("replicated_lock_owner_not_loaded" => continue);
        table.set_owner(lease, owner);
    }
    Ok(table)
}

/// Returns the first lease in `from..to` that is queued for a lock, or the last one if `is_last` is set.
pub(crate) fn queued(store: &dyn Store, name: &[u8], (from, to): (u64, u64), is_last: bool) -> Result<Option<u64>> {
    let walk = store.walk(&queue_key(name, from), &queue_key(name, to), is_last)?;
    Ok(walk.key().and_then(format::lease_of))
}

/// The last known holder of each lock. Searches start there, so each holder's tombstone is scanned only once.
#[derive(Default)]
pub(crate) struct LastHolders(BTreeMap<Vec<u8>, u64>);

impl LastHolders {
    /// Adds a new lease to `batch`. Returns `None` if `only_if_free` is set and the lock is held.
    pub(crate) fn grant(
        &mut self,
        store: &dyn Store,
        order: &LeaseOrder<&[u8]>,
        owner: Option<LockOwner>,
        now_ms: u64,
        batch: &mut WriteBatch,
    ) -> Result<Option<Granted>> {
        let last = stored_number(store, LAST_LEASE)?.unwrap_or(NO_LEASE);
        let now_us = now_ms.saturating_mul(1000);
        let lease = (last + 1).max(now_us);
        let mut granted = Granted { lease, first: lease, previous: NO_LEASE };

        if let Some(name) = order.lock {
            let last_holder = self.0.get(name).copied().unwrap_or(NO_LEASE);
            if let Some(holder) = queued(store, name, (last_holder, lease), false)? {
                granted.first = holder;
                granted.previous = queued(store, name, (holder, lease), true)?.unwrap_or(holder);
            }

            if knobs::HOLDERS_MAX.is_reached(self.0.len()) {
                self.0.clear();
            }
            self.0.insert(name.to_vec(), granted.first);

            let is_free = granted.previous == NO_LEASE;
            if order.only_if_free && !is_free {
                return Ok(None);
            }

            let entry_key = queue_key(name, lease);
            batch.put(attachment_key(lease, &entry_key), []);
            batch.put(entry_key, order.value);
        }

        batch.put(LAST_LEASE, numbered(lease, &[]));
        batch.put(lease_key(lease), numbered(order.ttl_ms, &owner.map(LockOwner::encode).unwrap_or_default()));
        Ok(Some(granted))
    }
}

/// Adds deletes for an ended lease until `batch` reaches `bytes_max`. Returns the attached key's record at which the
/// next batch resumes.
pub(crate) fn remove_lease(
    store: &dyn Store,
    ended: &EndedLease,
    batch: &mut WriteBatch,
    bytes_max: usize,
) -> Result<Option<Vec<u8>>> {
    let lease = ended.lease;
    let first = ended.resume_at.clone().unwrap_or_else(|| attachment_key(lease, &[]));
    let mut walk = store.walk(&first, &attachment_key(lease + 1, &[]), false)?;

    // The queue entry sorts after all user keys, so it is removed last.
    while let Some(attachment) = walk.key() {
        if batch.bytes() >= bytes_max {
            // Prevent further attachments, and let the next leader resume the removal.
            batch.put(lease_key(lease), numbered(TTL_OF_ENDED, &[]));
            return Ok(Some(attachment.to_vec()));
        }

        let key = format::attached(attachment).ok_or_else(|| malformed("an attachment"))?;
        let is_user_key = key.starts_with(USER_KEYS.0);
        if is_user_key && attached_lease(store, key)? != lease {
            // The key is no longer attached to the lease, for example after a range delete.
            batch.delete(attachment);
        } else {
            // Watches recognize an expiry by the order of these two deletes.
            if ended.has_expired {
                batch.delete(attachment);
                batch.delete(key);
            } else {
                batch.delete(key);
                batch.delete(attachment);
            }
            if is_user_key {
                batch.delete(version_key(key));
            }
        }
        walk.next()?;
    }

    batch.delete(lease_key(lease));
    batch.delete(silence_key(lease));
    Ok(None)
}

/// Returns a user key's lease, or [`NO_LEASE`].
pub(crate) fn attached_lease(store: &dyn Store, key: &[u8]) -> Result<u64> {
    let Some(record) = store.get(&version_key(key))? else { return Ok(NO_LEASE) };
    let version = KeyVersion::decode(&record).ok_or_else(|| malformed("the version of a key"))?;
    Ok(version.lease)
}

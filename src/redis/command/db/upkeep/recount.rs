//! [`recount`]: rebuilds the stored key counts after an engine repair has lost records or counts.

use crate::command::db::format::{LAYOUT_KEY, Layout, count_key, count_range, encode_counts};
use crate::command::db::propagation::stream_records::stream_history;
use crate::command::db::{names, read_counts, records};
use crate::command::model::format::{Header, Zone};
use crate::command::store::Store;
use crate::psync::position::HISTORY_KEY;
use crate::psync::{History, ReplicationId};
use aidb_engine::base::Result;
use aidb_engine::lsm::WriteBatch;

/// Counts each database's keys in a store whose databases are not open, and corrects the stored counts. Returns the
/// number of keys.
///
/// If `lost_entries` is set or a count was wrong, the data no longer matches its replication stream. It gets the new
/// `id`, which forces a full resync on the next replication connection. Lost entries also remove the name index.
///
/// # Errors
/// Returns any error from the store.
pub fn recount(store: &dyn Store, lost_entries: bool, id: ReplicationId) -> Result<u64> {
    let Some(layout) = store.get(LAYOUT_KEY)?.and_then(|bytes| Layout::decode(&bytes)) else { return Ok(0) };
    let mut writes = WriteBatch::new();
    let mut total_keys = 0;
    for epoch in layout.epochs {
        let (keys, expires) = count_records(store, epoch)?;
        total_keys += keys;

        // Counts that cannot be read are replaced too.
        let stored = read_counts(store, epoch, &mut Vec::new()).ok();
        if stored != Some((keys, expires)) {
            let (low, high) = count_range(epoch);
            writes.delete_range(low..high);
            writes.put(count_key(epoch, 0), encode_counts((keys as i64, expires as i64)));
        }
    }

    let had_wrong_counts = !writes.is_empty();
    if (lost_entries || had_wrong_counts)
        && let Some(history) = stream_history(store)?
    {
        writes.put(HISTORY_KEY, History { master: history.master, ..History::new(id) }.encode());
    }

    if lost_entries && names::is_stored(store)? {
        names::delete_all(&mut writes);
    }

    if !writes.is_empty() {
        store.write(&mut writes)?;
        store.sync()?;
    }
    Ok(total_keys)
}

/// Durably deletes the name index of a store whose databases are not open. A server that wants one builds it again.
pub fn discard_name_index(store: &dyn Store) -> Result<()> {
    let mut writes = WriteBatch::new();
    names::delete_all(&mut writes);
    store.write(&mut writes)?;
    store.sync()
}

/// Like [`recount`], for a copy that may or may not have lost entries.
pub fn recount_copy(env: &aidb_env::Env, store: &dyn Store) -> Result<u64> {
    recount(store, false, ReplicationId::random(|| env.rand_u64()))
}

/// Returns the record count of an epoch (database generation) and how many of those records have an expiry.
fn count_records(store: &dyn Store, epoch: u32) -> Result<(u64, u64)> {
    let (low, high) = records::epoch_range(Zone::Record, epoch);
    let mut walk = store.walk(&low, &high, false)?;
    let mut keys = 0;
    let mut expires = 0;
    while walk.key().is_some() {
        let header = Header::decode(walk.value()?);
        keys += 1;
        expires += u64::from(header.is_some_and(|header| header.expiry.is_some()));
        walk.next()?;
    }
    Ok((keys, expires))
}

//! Rebuilds a lost database layout, without which the server would delete the keys of every database that was ever
//! flushed or loaded.

use super::losses::Losses;
use super::{Finding, OnFinding};
use crate::command::db::format::{LAYOUT_KEY, Layout};
use crate::command::db::orphaned_epochs;
use crate::command::model::format::{Zone, epoch_range, key_hash, parse_record_key, position};
use crate::command::store::Store;
use aidb_engine::base::Result;
use aidb_engine::lsm::WriteBatch;
use std::ops::Range;

/// The store keys of all records.
pub(super) const RECORDS: Range<[u8; 1]> = [Zone::Record as u8]..[Zone::Element as u8];
/// The default number of databases. Each starts with its own number as its epoch.
const DATABASES: u32 = 16;

/// Recognizes a server's record by the hash in its store key.
pub(super) fn is_record_key(raw: &[u8]) -> bool {
    parse_record_key(raw).is_some_and(|(stored, key)| stored == position(key, key_hash(key)))
}

/// Returns the layout. If its latest version may be lost, first assigns each newer epoch to an empty database.
pub(super) fn restore(store: &dyn Store, losses: &Losses, notify: OnFinding<'_>) -> Result<Layout> {
    let mut layout = match store.get(LAYOUT_KEY)?.and_then(|bytes| Layout::decode(&bytes)) {
        Some(layout) if losses.at(LAYOUT_KEY).is_empty() => return Ok(layout),
        Some(layout) => layout,
        None => Layout { next_epoch: DATABASES, epochs: (0..DATABASES).collect() },
    };

    let first_unknown = layout.next_epoch;
    let mut db = 0;
    for epoch in orphaned_epochs(store, &layout)? {
        layout.next_epoch = layout.next_epoch.max(epoch + 1);
        if epoch < first_unknown || !has_records(store, epoch)? {
            continue;
        }

        while db < layout.epochs.len() && has_records(store, layout.epochs[db])? {
            db += 1;
        }
        match layout.epochs.get_mut(db) {
            Some(empty) => *empty = epoch,
            None => layout.epochs.push(epoch),
        }
        notify(Finding::Adopted(db))?;
    }

    let mut writes = WriteBatch::new();
    writes.put(LAYOUT_KEY, layout.encode());
    store.write(&mut writes)?;
    Ok(layout)
}

fn has_records(store: &dyn Store, epoch: u32) -> Result<bool> {
    let (low, high) = epoch_range(Zone::Record, epoch);
    Ok(store.walk(&low, &high, false)?.key().is_some())
}

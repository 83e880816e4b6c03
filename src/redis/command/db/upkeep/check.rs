//! Consistency checks for tests and tools: verifies counters, expiry indexes, elements and layout against the records.

use super::leftovers::copy_markers;
use crate::command::db::format::{LAYOUT_KEY, Layout, parse_copy_key};
use crate::command::db::{Databases, Db, Report, StoredValue, names, orphaned_epochs, read_counts, records};
use crate::command::model::format::{Header, Zone};
use aidb_engine::base::Result;
use std::collections::BTreeSet;

/// Expected expiry index entries: zone, milliseconds, position, key.
type ExpiryEntries = BTreeSet<(u8, u64, u64, Vec<u8>)>;

/// Takes the exclusive lock and checks the counters, expiry indexes, elements, layout and cached data against the
/// records. Returns a description of each inconsistency.
pub(in crate::command::db) fn check(databases: &Databases) -> Result<Vec<String>> {
    let store = &*databases.store;
    let exclusive_lock = databases.locks.lock_exclusive();
    let state = exclusive_lock.access.state();
    let mut violations = Vec::new();

    let layout = state.layout();
    let stored = store.get(LAYOUT_KEY)?.and_then(|bytes| Layout::decode(&bytes));
    if stored.as_ref() != Some(&layout) {
        violations.push(format!("stored layout {stored:?} is not {layout:?}"));
    }

    for epoch in leaked_epochs(databases, &layout)? {
        violations.push(format!("epoch {epoch} has keys and no database"));
    }
    for raw in store.stale_keys()? {
        violations.push(format!("stale cached record at {raw:?}"));
    }

    let open_logs = databases.element_trees().map_or(0, |trees| trees.0.open_logs());
    if open_logs > 0 {
        violations.push(format!("{open_logs} undo logs have outlived their batches"));
    }

    for (number, db) in state.dbs.iter().enumerate() {
        check_db(databases, db, &mut |message| violations.push(format!("database {number}: {message}")))?;
    }
    names::check::check(&databases.names, store, &layout, &mut |message| violations.push(message))?;
    Ok(violations)
}

/// Lists orphaned epochs (database generations) that are not scheduled for deletion.
fn leaked_epochs(databases: &Databases, layout: &Layout) -> Result<Vec<u32>> {
    let mut epochs = orphaned_epochs(&*databases.store, layout)?;
    let opening = databases.following.openings();
    epochs.retain(|epoch| !databases.leftovers.has_epoch(opening, *epoch));

    // A batch may have flushed a database and then started a copy into its new epoch.
    let unfinished = unfinished_copies(databases)?;
    epochs.retain(|epoch| !unfinished.iter().any(|(copy_epoch, _)| copy_epoch == epoch));
    Ok(epochs)
}

/// Returns the epoch and collection id for every unfinished copy.
fn unfinished_copies(databases: &Databases) -> Result<Vec<(u32, u64)>> {
    let markers = copy_markers(&*databases.store)?;
    Ok(markers.iter().filter_map(|(marker, _)| parse_copy_key(marker)).collect())
}

fn check_db(databases: &Databases, db: &Db, report: &mut Report<'_>) -> Result<()> {
    let store = &*databases.store;
    let mut keys = 0u64;
    let mut expiring = 0u64;
    let mut expiry_entries = ExpiryEntries::new();
    let mut collection_ids = BTreeSet::new();

    let (low, high) = records::epoch_range(Zone::Record, db.epoch);
    let mut walk = store.walk(&low, &high, false)?;
    while let Some(raw) = walk.key() {
        let header = Header::decode(walk.value()?);
        let (Some((position, key)), Some(header)) = (records::parse_record_key(raw), header) else {
            report(format!("unknown record at {raw:?}"));
            walk.next()?;
            continue;
        };

        keys += 1;
        expiring += u64::from(header.expiry.is_some());
        if position != records::position(key, records::key_hash(key)) {
            report(format!("{key:?} is stored at the wrong position {position}"));
        }

        for (zone, time) in [(Zone::Expiry, header.expiry), (Zone::Fields, header.fields)] {
            if let Some(time) = time {
                expiry_entries.insert((zone as u8, time, position, key.to_vec()));
            }
        }

        let payload = &walk.value()?[header.payload_at..];
        let id = header.split.map(|(id, _)| id);
        databases.companions.look(id.unwrap_or(0), |companion| {
            let value = StoredValue { store, epoch: db.epoch, header: &header, payload, companion };
            let upkeep = (databases.upkeep_of)(header.kind);
            (upkeep.check)(&value, &mut |message| report(format!("{key:?}: {message}")))
        })?;

        if let Some(id) = id
            && !collection_ids.insert(id)
        {
            report(format!("{key:?} shares its elements with another key"));
        }
        walk.next()?;
    }
    drop(walk);

    if (keys, expiring) != db.counts() {
        report(format!("found {keys} keys ({expiring} expiring), but the in-memory counts are {:?}", db.counts()));
    }
    if store.persistent() {
        let stored = read_counts(store, db.epoch, &mut Vec::new())?;
        if stored != (keys, expiring) {
            report(format!("found {keys} keys ({expiring} expiring), but the stored counts are {stored:?}"));
        }
    }

    check_expiry_indexes(databases, db, expiry_entries, report)?;
    check_elements(databases, db, &collection_ids, report)
}

/// Checks that the expiry indexes match `expiry_entries` exactly, and that active expiry will reach every entry.
fn check_expiry_indexes(
    databases: &Databases,
    db: &Db,
    mut expiry_entries: ExpiryEntries,
    report: &mut Report<'_>,
) -> Result<()> {
    for zone in [Zone::Expiry, Zone::Fields] {
        let (low, high) = records::epoch_range(zone, db.epoch);
        let mut walk = databases.store.walk(&low, &high, false)?;
        while let Some(raw) = walk.key() {
            let mut has_record = false;
            if let Some((time, position, key)) = records::parse_time_key(zone, raw) {
                if time < databases.due.bound() {
                    report(format!("expiry index entry {raw:?} precedes the start of the next expiry scan"));
                }
                has_record = expiry_entries.remove(&(zone as u8, time, position, key.to_vec()));
            }

            if !has_record {
                report(format!("expiry index entry {raw:?} has no matching record"));
            }
            walk.next()?;
        }
    }

    for entry in expiry_entries {
        report(format!("missing expiry index entry: {entry:?}"));
    }
    Ok(())
}

/// Checks that each element belongs to a record or a copy marker, which flags an unfinished result.
fn check_elements(
    databases: &Databases,
    db: &Db,
    collection_ids: &BTreeSet<u64>,
    report: &mut Report<'_>,
) -> Result<()> {
    let unfinished = unfinished_copies(databases)?;
    let is_unfinished = |id: u64| unfinished.contains(&(db.epoch, id));
    for &id in collection_ids {
        if is_unfinished(id) {
            report(format!("completed copy {id} still has its marker"));
        }
    }

    let (low, high) = records::epoch_range(Zone::Element, db.epoch);
    let mut walk = databases.store.walk(&low, &high, false)?;
    while let Some(raw) = walk.key() {
        let has_owner = records::id_of(raw).is_some_and(|id| collection_ids.contains(&id) || is_unfinished(id));
        if !has_owner {
            report(format!("orphaned element: {raw:?}"));
        }
        walk.next()?;
    }
    Ok(())
}

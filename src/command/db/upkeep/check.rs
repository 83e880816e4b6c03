//! Consistency checks for tests and tools: verifies counters, expiry indexes, elements and layout against the records.

use super::leftovers::copy_markers;
use crate::base::Result;
use crate::command::db::format::{LAYOUT_KEY, Layout, parse_copy_key};
use crate::command::db::{Databases, Db, Report, StoredValue, orphaned_epochs, read_counts, records};
use crate::command::model::format::{Header, Zone};
use crate::env::Env;
use std::collections::BTreeSet;

/// Expected expiry index entries: zone, milliseconds, position, key.
type Times = BTreeSet<(u8, u64, u64, Vec<u8>)>;

/// Compares counters, times, elements, layout and the data in memory with the records, under the exclusive lock.
/// Returns the differences.
pub(in crate::command::db) fn check<E: Env>(databases: &Databases<E>) -> Result<Vec<String>> {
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
        check_db(databases, db, &mut |what| violations.push(format!("database {number}: {what}")))?;
    }
    Ok(violations)
}

/// Lists orphaned epochs that are not scheduled for deletion.
fn leaked_epochs<E: Env>(databases: &Databases<E>, layout: &Layout) -> Result<Vec<u32>> {
    let mut epochs = orphaned_epochs(&*databases.store, layout)?;
    let opening = databases.following.openings();
    epochs.retain(|epoch| !databases.leftovers.has_epoch(opening, *epoch));

    // A batch may have flushed a database, and copied to its new epoch.
    let marked = marked_copies(databases)?;
    epochs.retain(|epoch| !marked.iter().any(|(copy_epoch, _)| copy_epoch == epoch));
    Ok(epochs)
}

/// Lists the epoch and the id of each unfinished copy.
fn marked_copies<E: Env>(databases: &Databases<E>) -> Result<Vec<(u32, u64)>> {
    let marks = copy_markers(&*databases.store)?;
    Ok(marks.iter().filter_map(|(mark, _)| parse_copy_key(mark)).collect())
}

fn check_db<E: Env>(databases: &Databases<E>, db: &Db, report: &mut Report<'_>) -> Result<()> {
    let store = &*databases.store;
    let mut keys = 0u64;
    let mut expiring = 0u64;
    let mut times = Times::new();
    let mut split = BTreeSet::new();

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
                times.insert((zone as u8, time, position, key.to_vec()));
            }
        }

        let payload = &walk.value()?[header.payload_at..];
        let id = header.split.map(|(id, _)| id);
        databases.companions.look(id.unwrap_or(0), |companion| {
            let value = StoredValue { store, epoch: db.epoch, header: &header, payload, companion };
            let upkeep = (databases.upkeep_of)(header.kind);
            (upkeep.check)(&value, &mut |what| report(format!("{key:?}: {what}")))
        })?;

        if let Some(id) = id
            && !split.insert(id)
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

    check_times(databases, db, times, report)?;
    check_elements(databases, db, &split, report)
}

/// Checks that the expiry indexes match `times` exactly, and that active expiry will reach every entry.
fn check_times<E: Env>(databases: &Databases<E>, db: &Db, mut times: Times, report: &mut Report<'_>) -> Result<()> {
    for zone in [Zone::Expiry, Zone::Fields] {
        let (low, high) = records::epoch_range(zone, db.epoch);
        let mut walk = databases.store.walk(&low, &high, false)?;
        while let Some(raw) = walk.key() {
            let mut has_record = false;
            if let Some((time, position, key)) = records::parse_time_key(zone, raw) {
                if time < databases.due.bound() {
                    report(format!("expiry index entry {raw:?} precedes the start of the next expiry scan"));
                }
                has_record = times.remove(&(zone as u8, time, position, key.to_vec()));
            }

            if !has_record {
                report(format!("expiry index entry {raw:?} has no matching record"));
            }
            walk.next()?;
        }
    }

    for left in times {
        report(format!("missing expiry index entry: {left:?}"));
    }
    Ok(())
}

/// Checks that each element belongs to a record or a copy marker.
fn check_elements<E: Env>(
    databases: &Databases<E>,
    db: &Db,
    split: &BTreeSet<u64>,
    report: &mut Report<'_>,
) -> Result<()> {
    let marked = marked_copies(databases)?;
    let is_marked = |id: u64| marked.contains(&(db.epoch, id));
    for &id in split {
        if is_marked(id) {
            report(format!("completed copy {id} still has its marker"));
        }
    }

    let (low, high) = records::epoch_range(Zone::Element, db.epoch);
    let mut walk = databases.store.walk(&low, &high, false)?;
    while let Some(raw) = walk.key() {
        let has_owner = records::id_of(raw).is_some_and(|id| split.contains(&id) || is_marked(id));
        if !has_owner {
            report(format!("orphaned element: {raw:?}"));
        }
        walk.next()?;
    }
    Ok(())
}

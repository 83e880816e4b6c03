//! Checks versioned, indexed and copied maps, and resumes their interrupted jobs.

use crate::{done, killed_after};
use aidb::{DB, ErrorKind, MapDef, Postcard, backup};
use aidb_released::schemas::{Account, BY_BALANCE, BY_DIVISOR, BY_TEAM, COPIED, INDEXED, Job, MIGRATED, MIGRATED_V1};
use aidb_released::schemas::{MOVED, ROWS, SAMPLES, has_ttl, open_indexed, samples};
use aidb_released::{Failure, ensure, has_other_version, is_refused, options};
use std::path::Path;

/// Decodes every stored value, but misreads the balance, so that only the recorded shape can reject it.
const MISREAD: MapDef<u32, (u32, u64, String), Postcard> = MapDef::new("migrated").version(2);

/// Finishes the interrupted job and checks all maps, also after a write, a kill and a compaction.
pub fn open(case: &Path) -> Result<usize, Failure> {
    let db = DB::open(case.join("data"), options(case)?)?;
    // This comes first, because opening the map with the right type would record a lost shape again.
    ensure(is_refused(db.map(MISREAD)), "a map opens with a type that misreads it")?;
    let is_migrating = Job::interrupted_in(case) == Some(Job::Migration);
    let refuses_old = if is_migrating { is_refused } else { has_other_version };
    ensure(refuses_old(db.map(MIGRATED_V1)), "a map opens with its previous version")?;
    ensure(is_refused(db.map(MOVED)), "a moved map opens")?;
    // During the first build, this would succeed and abandon the indexes.
    if Job::interrupted_in(case) != Some(Job::IndexBuild) {
        ensure(is_refused(db.map(INDEXED)), "a map opens without its indexes")?;
    }
    for job in Job::ALL {
        // No job may start over, which would hide misread state. Verifying the indexes visits each row once more.
        let expected = if Some(job) == Job::interrupted_in(case) { ROWS / 2..ROWS } else { 0..1 };
        let rows = job.run(&db)?.wrapping_sub(if job == Job::IndexBuild { ROWS } else { 0 });
        ensure(expected.contains(&rows), &format!("the {} visits {rows} rows instead of {expected:?}", job.name()))?;
    }
    check(&db, ROWS)?;
    db.close()?;

    killed_after("write-schemas", case)?;
    let db = DB::open(case.join("data"), options(case)?)?;
    db.force_compaction()?;
    check(&db, ROWS + 1).map_err(|why| format!("killed and compacted: {why}"))?;
    db.close()?;
    Ok(Job::ALL.len() * ROWS as usize + samples().len())
}

pub fn restore(case: &Path) -> Result<usize, Failure> {
    let restored = case.join("restored");
    std::fs::create_dir(&restored)?;
    backup::restore(case.join("data"), None, restored.join("data"))?;
    open(&restored)
}

/// Adds a row to the indexed map.
pub fn write(case: &Path) -> Result<(), Failure> {
    let db = DB::open(case.join("data"), options(case)?)?;
    open_indexed(&db)?.put(&ROWS, &Account::new(ROWS))?;
    done()
}

fn check(db: &DB, indexed_rows: u32) -> Result<(), Failure> {
    for definition in [MIGRATED, COPIED] {
        let map = db.map(definition)?;
        let rows = map.iter().collect::<aidb::Result<Vec<_>>>()?;
        let expected = (0..ROWS).map(|id| (id, Account::new(id).in_cents()));
        ensure(rows.into_iter().eq(expected), &format!("map {:?} has the wrong rows", definition.name()))?;
        for id in 0..ROWS {
            ensure(map.ttl(&id)?.is_some() == has_ttl(id), "a converted row has the wrong expiry")?;
        }
    }

    let map = db.map(SAMPLES)?;
    ensure(map.iter().collect::<aidb::Result<Vec<_>>>()? == samples(), "the samples have changed")?;
    for (key, value) in samples() {
        ensure(map.get(&key)? == Some(value), "a sample is not found by its key")?;
    }
    check_indexes(db, indexed_rows)
}

fn check_indexes(db: &DB, rows: u32) -> Result<(), Failure> {
    let map = open_indexed(db)?;
    let report = map.check_indexes()?;
    ensure(report.is_ok() && report.rows == u64::from(rows), &format!("the indexes are wrong: {report:?}"))?;

    for (found, ids) in [
        (map.by(BY_BALANCE).iter(), (0..rows).step_by(1)),
        (map.by(BY_TEAM).get_all(&0), (10..rows).step_by(10)),
        (map.by(BY_DIVISOR).get_all(&3), (0..rows).step_by(3)),
    ] {
        let found = found.collect::<aidb::Result<Vec<_>>>()?;
        ensure(found.into_iter().eq(ids.map(|id| (id, Account::new(id)))), "an index returns the wrong rows")?;
    }
    let duplicate = map.put(&rows, &Account::new(0));
    ensure(duplicate.is_err_and(|error| *error.kind() == ErrorKind::Duplicate), "a unique index accepts a duplicate")
}

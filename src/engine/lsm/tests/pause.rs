//! Tests of pausing background compactions.

use super::*;
use crate::ErrorKind;

/// Adds `count` overlapping tables to level 0.
fn add_runs(db: &DB, count: u64) {
    for run in 0..count {
        db.put(key(0), value(run)).unwrap();
        db.flush().unwrap();
    }
}

#[test]
fn compactions_resume_when_the_last_guard_is_dropped() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    let outer = db.pause_compactions().unwrap();
    drop(db.pause_compactions().unwrap());
    add_runs(&db, 12);
    assert_eq!(db.statistics().levels[0].files, 12);

    // Level 0 is over its limit, so the next flush has to wait for a compaction.
    drop(outer);
    add_runs(&db, 1);
    assert!(db.statistics().levels[0].files <= 8);
}

#[test]
fn writes_ingests_and_manual_compactions_proceed_during_a_pause() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir);
    let _pause = db.pause_compactions().unwrap();
    add_runs(&db, 10);
    db.put(key(0), "written").unwrap();
    db.ingest([(key(0), "ingested")]).unwrap();
    let statistics = db.statistics();
    assert_eq!((statistics.compactions, statistics.stall_stops, statistics.stall_delays), (0, 0, 0));

    db.force_compaction().unwrap();
    assert_eq!(db.statistics().levels[0].files, 0);
    assert_eq!(db.get(key(0)).unwrap().unwrap(), b"ingested");

    db.close().unwrap();
    assert_eq!(*db.pause_compactions().unwrap_err().kind(), ErrorKind::Closed);
}

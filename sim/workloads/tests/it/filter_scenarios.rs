//! Tests that compaction filters do not affect snapshots taken during the compaction.

use super::support::{run_once, with_planted_bug};
use aidb::lsm::{CompactionFilter, DB, Options, Snapshot, Verdict};
use aidb_engine::lsm::FILTER_PLANTED_BUGS;
use aidb_sim::story::world;
use std::sync::{Arc, OnceLock};

/// A filter that takes a snapshot when it is first called, and removes every entry.
#[derive(Default)]
struct SnapshottingFilter {
    db: OnceLock<DB>,
    early_snapshot: OnceLock<Snapshot>,
}

impl CompactionFilter for SnapshottingFilter {
    fn name(&self) -> &str {
        "spy"
    }
    fn filter(&self, _level: usize, _key: &[u8], _value: &[u8]) -> Verdict {
        let Some(db) = self.db.get() else { return Verdict::Keep };
        self.early_snapshot.get_or_init(|| db.snapshot());
        Verdict::Remove
    }
}

/// Checks that the snapshot still sees the entries that the filter removed. Returns the violation, if any.
fn check_snapshot(planted: Option<&str>) -> Option<String> {
    let outcome = run_once(&with_planted_bug(planted, world(Vec::new())), |env| {
        let filter_state = Arc::new(SnapshottingFilter::default());
        let compaction_filter = Some(Arc::clone(&filter_state) as Arc<dyn CompactionFilter>);
        let options = Options { compaction_filter, ..Options::default() };
        let db = DB::open_in(env.clone(), "/db", options).expect("no I/O errors are injected");
        for number in 0..20 {
            db.put(format!("key {number}"), "value").expect("no I/O errors are injected");
        }
        assert!(filter_state.db.set(db.clone()).is_ok());
        db.force_compaction().expect("no I/O errors are injected");
        let early_snapshot = filter_state.early_snapshot.get().expect("the filter should have run");
        assert_eq!(
            (early_snapshot.iter().count(), db.iter().count()),
            (20, 0),
            "entry counts in the snapshot and the database"
        );
        db.close()
    });
    outcome.violation.map(|violation| violation.to_string())
}

#[test]
fn snapshot_during_compaction_keeps_filtered_entries() {
    assert_eq!(check_snapshot(None), None);
}

#[test]
fn detects_planted_filter_bugs() {
    for (bug, _) in FILTER_PLANTED_BUGS {
        assert!(check_snapshot(Some(bug)).is_some(), "{bug} was not detected");
    }
}

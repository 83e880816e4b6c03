//! Compaction filters and snapshots that are taken while a compaction runs.

use super::support::{planting, run_once};
use aidb::lsm::{CompactionFilter, Engine, FILTER_PLANTED_BUGS, Options, Snapshot, Verdict};
use aidb_sim::SimEnv;
use aidb_sim::story::world;
use std::sync::{Arc, OnceLock};

/// Takes a snapshot at its first call, and then removes every entry.
#[derive(Default)]
struct Spy {
    db: OnceLock<Engine<SimEnv>>,
    held: OnceLock<Snapshot<SimEnv>>,
}

impl CompactionFilter for Spy {
    fn name(&self) -> &str {
        "spy"
    }
    fn filter(&self, _level: usize, _key: &[u8], _value: &[u8]) -> Verdict {
        let Some(db) = self.db.get() else { return Verdict::Keep };
        self.held.get_or_init(|| db.snapshot());
        Verdict::Remove
    }
}

/// Checks a snapshot that was taken before a filter removed its entries; returns the violation.
fn looks_later(planted: Option<&str>) -> Option<String> {
    let outcome = run_once(&planting(planted, world(Vec::new())), |env| {
        let spy = Arc::new(Spy::default());
        let compaction_filter = Some(Arc::clone(&spy) as Arc<dyn CompactionFilter>);
        let options = Options { compaction_filter, ..Options::default() };
        let db = Engine::open_in(env.clone(), "/db", options).expect("the disk is well");
        for number in 0..20 {
            db.put(format!("key {number}"), "value").expect("the disk is well");
        }
        assert!(spy.db.set(db.clone()).is_ok());
        db.force_compaction().expect("the disk is well");
        let held = spy.held.get().expect("the filter was asked");
        assert_eq!((held.iter().count(), db.iter().count()), (20, 0), "what the snapshot and the database hold");
        db.close()
    });
    outcome.violation.map(|violation| violation.to_string())
}

#[test]
fn a_snapshot_from_during_a_compaction_keeps_what_the_filter_takes() {
    assert_eq!(looks_later(None), None);
}

#[test]
fn planted_bugs_of_filters_are_found() {
    for (bug, _) in FILTER_PLANTED_BUGS {
        assert!(looks_later(Some(bug)).is_some(), "{bug} is not found");
    }
}

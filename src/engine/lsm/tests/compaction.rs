//! Tests that compaction preserves snapshots and handles disjoint L0 tables independently.

use super::{key, tiny, value};
use crate::lsm::{CompactionFilter, Compression, DB, Options, Snapshot, Verdict};
use std::sync::{Arc, OnceLock};
use tempfile::TempDir;

/// Takes a snapshot on the first call, and removes every value.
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

#[test]
fn snapshot_during_compaction_keeps_filtered_entries() {
    let dir = TempDir::new().unwrap();
    let filter_state = Arc::new(SnapshottingFilter::default());
    let compaction_filter = Some(Arc::clone(&filter_state) as Arc<dyn CompactionFilter>);
    let db = DB::open(dir.path(), Options { compaction_filter, memtable_bytes: 1 << 20, ..tiny() }).unwrap();
    for number in 0..100 {
        db.put(key(number), value(number)).unwrap();
    }

    let before = db.snapshot();
    filter_state.db.set(db.clone()).unwrap();
    db.force_compaction().unwrap();
    assert!(
        filter_state.early_snapshot.get().is_none() && db.iter().count() == 100,
        "entries visible to a snapshot must not be filtered"
    );
    drop(before);
    db.force_compaction().unwrap();
    let early_snapshot = filter_state.early_snapshot.get().expect("the filter should have run");
    for _ in 0..2 {
        assert_eq!((db.get(key(7)).unwrap(), db.iter().count()), (None, 0));
        assert_eq!(
            (early_snapshot.get(key(7)).unwrap().unwrap().to_vec(), early_snapshot.iter().count()),
            (value(7), 100)
        );
        assert_eq!(db.snapshot().iter().count(), 0, "a later snapshot must not see filtered entries");
        db.put("other", "").unwrap();
        db.force_compaction().unwrap();
    }
    assert!(db.validate_integrity().unwrap().is_sound());
    db.close().unwrap();
}

/// Returns the number of tables in each run of level 0, newest first.
fn runs(db: &DB) -> Vec<usize> {
    db.core().tree.current().version.runs().iter().map(|run| run.len()).collect()
}

fn flush_keys(db: &DB, keys: std::ops::Range<u64>, round: u64) {
    for number in keys {
        db.put(key(number), value(round)).unwrap();
    }
    db.flush().unwrap();
}

#[test]
fn disjoint_level_0_tables_form_one_run_and_are_compacted_separately() {
    let dir = TempDir::new().unwrap();
    let options = Options { l0_compaction_files: 64, l0_stall_files: 65, memtable_bytes: 1 << 20, ..tiny() };
    let db = DB::open(dir.path(), options.clone()).unwrap();
    flush_keys(&db, 20..30, 0);
    flush_keys(&db, 0..10, 1);
    flush_keys(&db, 40..50, 2);
    assert_eq!(runs(&db), [3]);
    flush_keys(&db, 5..25, 3);
    assert_eq!(runs(&db), [1, 3]);
    flush_keys(&db, 42..44, 4);
    assert_eq!(runs(&db), [2, 3]);
    let check = || {
        for (number, round) in [(0, 1), (7, 3), (22, 3), (27, 0), (41, 2), (43, 4)] {
            assert_eq!(db.get(key(number)).unwrap().unwrap(), value(round), "key {number}");
        }
        assert_eq!((db.iter().count(), db.iter().rev().count()), (40, 40));
    };
    check();

    // Only one table contains the key, but two more are pulled in because they overlap it transitively.
    db.compact_range(key(28)..key(29)).unwrap();
    assert_eq!(runs(&db), [1, 1]);
    check();
    db.force_compaction().unwrap();
    assert_eq!(runs(&db), [0usize; 0]);
    check();
    assert!(db.validate_integrity().unwrap().is_sound());
}

#[test]
fn a_table_gets_the_compression_of_its_output_level() {
    use Compression::{None, Zstd};
    let last_level_bytes = |compression_per_level: Vec<Compression>| {
        let dir = TempDir::new().unwrap();
        let large = Options { memtable_bytes: 1 << 20, table_bytes: 1 << 20, l0_compaction_files: 1, ..tiny() };
        let db = DB::open(dir.path(), Options { compression_per_level, ..large }).unwrap();
        for number in 0..500 {
            db.put(key(number), value(number)).unwrap();
        }

        db.flush().unwrap();
        // Nothing overlaps this table, so it would be a trivial move if both levels used the same compression.
        while db.statistics().levels[0].files > 0 {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        assert!((0..500).all(|number| db.get(key(number)).unwrap().unwrap() == value(number)));
        db.statistics().levels[2].bytes
    };
    let plain = last_level_bytes(vec![None]);
    let compressed = last_level_bytes(vec![None, None, Zstd]);
    assert!(compressed > 0 && compressed < plain * 2 / 3, "{compressed} bytes instead of {plain}");
}

#[test]
fn every_read_type_can_trigger_l0_compaction() {
    let reads: [fn(&DB); 4] = [
        |db| assert!(db.range(key(20)..).next().is_some()),
        |db| assert!(db.get(key(1)).unwrap().is_none()),
        |db| assert!(!db.contains_key(key(1)).unwrap()),
        |db| assert_eq!(db.multi_get([key(1), key(2)]).unwrap(), [None, None]),
    ];

    for read in reads {
        let dir = TempDir::new().unwrap();
        let options = Options { l0_compaction_files: 64, l0_stall_files: 65, memtable_bytes: 1 << 20, ..tiny() };
        let db = DB::open(dir.path(), options).unwrap();
        for round in 0..7 {
            db.put(key(0), "").unwrap();
            flush_keys(&db, 20..30, round);
        }

        for _ in 0..100 {
            read(&db);
        }
        assert_eq!(runs(&db).len(), 7, "a few reads should not trigger a compaction");
        let is_compacted = (0..2000).any(|_| {
            db.put("heartbeat", "").unwrap();
            for _ in 0..500 {
                read(&db);
            }
            runs(&db).is_empty()
        });
        assert!(is_compacted);
    }
}

//! Tests sliced compaction, which is used under a [`DiskLimit`].

use super::key;
use crate::base::hash::scatter;
use crate::lsm::{Compression, DB, DiskLimit, Durability, Options};
use std::collections::BTreeMap;
use std::time::Duration;

fn open(options: Options) -> (DB, DiskLimit) {
    let limit = DiskLimit::new(DiskLimit::BYTES_MIN).unwrap();
    let wal_segment_bytes = limit.wal_segment_bytes();
    let options = Options { durability: Durability::Os, compression: Compression::None, wal_segment_bytes, ..options };
    let db = DB::open_in_memory(options).unwrap();
    db.set_disk_limit(Some(limit));
    (db, limit)
}

/// Holds the writer back in the way that a [`DiskLimit`] expects of the application.
fn wait_for_space(db: &DB, limit: DiskLimit) {
    for _ in 0..60_000 {
        if db.used_disk_bytes() <= limit.stall_bytes() && !db.is_flush_overdue() {
            return;
        }
        db.reclaim_wal().unwrap();
        std::thread::sleep(Duration::from_millis(1));
    }
    panic!("no space was freed");
}

#[test]
fn a_full_database_is_not_rewritten_for_every_few_flushes() {
    const KEYS: u64 = 900;
    let (db, limit) = open(Options::default());
    let value = [7; 7500];
    for number in 0..KEYS {
        db.put(key(number), value).unwrap();
    }
    db.force_compaction().unwrap();

    let before = db.statistics().compaction_bytes_written;
    for number in 0..KEYS {
        wait_for_space(&db, limit);
        db.put(key(scatter(number) % KEYS), value).unwrap();
    }
    let rewrites = (db.statistics().compaction_bytes_written - before) as f64 / (KEYS as f64 * value.len() as f64);
    assert!(rewrites < 4.5, "the data was rewritten {rewrites:.1} times");
}

#[test]
fn a_backlog_is_compacted_without_waiting_for_an_idle_moment() {
    let (db, _) = open(Options::default());
    let pause = db.pause_compactions().unwrap();
    for number in 0..4 * 25 {
        db.put(key(scatter(number) % 10_000), [7; 7500]).unwrap();
        if number % 25 == 24 {
            db.flush().unwrap();
        }
    }
    drop(pause);

    let has_compacted = (0..6000).any(|_| {
        db.delete(key(0)).unwrap();
        std::thread::sleep(Duration::from_millis(10));
        db.statistics().compaction_bytes_written > 0 && !db.has_compaction_backlog()
    });
    assert!(has_compacted);
}

#[test]
fn tombstones_are_not_live_data() {
    let (db, _) = open(Options::default());
    let _pause = db.pause_compactions().unwrap();
    let key = |number| format!("{:016x}", scatter(number)).repeat(8);
    for number in 0..1000 {
        db.put(key(number), "1").unwrap();
    }
    db.flush().unwrap();
    let before = db.disk_usage().live_bytes;

    for number in 0..500 {
        db.delete(key(number)).unwrap();
    }
    db.flush().unwrap();
    let percent = db.disk_usage().live_bytes * 100 / before;
    assert!((45..=55).contains(&percent), "{percent}% is live");
}

#[test]
fn sliced_compaction_matches_a_model() {
    const KEYS: u64 = 600;
    let (db, limit) = open(Options {
        table_bytes: 32 << 10,
        level_bytes_base: 64 << 10,
        l0_compaction_files: 4,
        l0_stall_files: 12,
        separated_value_bytes_min: Some(950),
        ..Options::default()
    });
    let mut model = BTreeMap::new();

    for round in 0..6 {
        // Each set of rules has to continue from the tables that the other has left.
        db.set_disk_limit((round != 3).then_some(limit));
        let snapshot = (round % 2 == 1).then(|| (db.snapshot(), model.clone()));

        for step in 0..500 {
            let random = scatter(round << 32 | step);
            let number = random % KEYS;
            match (random >> 32) % 400 {
                0 => {
                    let range = key(number)..key(number + KEYS / 4);
                    db.delete_range(range.clone()).unwrap();
                    model.retain(|key, _| !range.contains(key));
                }
                1..40 => {
                    db.delete(key(number)).unwrap();
                    model.remove(&key(number));
                }
                _ => {
                    let value = vec![step as u8; (random >> 48) as usize % 1000];
                    db.put(key(number), &value).unwrap();
                    model.insert(key(number), value);
                }
            }
            if step % 25 == 0 {
                db.flush().unwrap();
            }
        }

        for (snapshot, model) in snapshot.into_iter().chain([(db.snapshot(), model.clone())]) {
            for key in (0..KEYS).map(key) {
                assert_eq!(snapshot.get(&key).unwrap().as_deref(), model.get(&key).map(Vec::as_slice), "round {round}");
            }
        }
    }
    db.validate_integrity().unwrap();
}

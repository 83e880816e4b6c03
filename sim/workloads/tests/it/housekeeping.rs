//! Tests background and manual compaction: skipping untouched tables, reclaiming space, and resuming after a stop.

use super::support::{Content, DIR, Db, content, run_fault_free, verified};
use aidb::Result;
use aidb::env::{Env, OpenMode};
use aidb::lsm::{Compression, DB, Durability, KeyspaceOptions, Options, WriteBatch};
use aidb_sim::Simulated;
use aidb_sim::runtime::disk::{Spell, cast};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

const KEYS: u64 = 120;
const VALUE: [u8; 500] = [7; 500];
const DATA_BYTES: u64 = KEYS * VALUE.len() as u64;

fn options() -> Options {
    Options {
        durability: Durability::Os,
        compression: Compression::None,
        memtable_bytes: 128 << 10,
        table_bytes: 8 << 10,
        block_bytes: 1 << 10,
        block_cache_bytes: 0,
        l0_compaction_files: 2,
        l0_stall_files: 4,
        wal_segment_bytes: 64 << 10,
        ..Options::default()
    }
}

fn key(number: u64) -> Vec<u8> {
    format!("{number:04}").into_bytes()
}

fn put_all(db: &Db, numbers: Range<u64>, value: &[u8]) -> Result<()> {
    let mut batch = WriteBatch::new();
    for number in numbers {
        batch.put(key(number), value);
    }
    db.write(batch).map(drop)
}

/// Opens an engine with all keys in the last level.
fn open_loaded(env: &Env, options: Options) -> Result<Db> {
    let db = DB::open_in(env.clone(), DIR, options)?;
    put_all(&db, 0..KEYS, &VALUE)?;
    db.force_compaction()?;
    Ok(db)
}

#[test]
fn compaction_skips_only_tables_that_no_write_touches() {
    run_fault_free(|env| {
        let db = open_loaded(env, options())?;
        let mut expected: Content = content(&db)?;
        let before = db.statistics();

        for middle in (3..KEYS - 3).step_by(7) {
            // Both flushes span all tables, but touch only the ends and one place in between.
            for _ in 0..2 {
                db.put(key(0), VALUE)?;
                db.put(key(KEYS - 1), VALUE)?;
                if middle % 2 == 0 {
                    db.delete(key(middle))?;
                } else {
                    db.delete_range(key(middle)..key(middle + 1))?;
                }
                db.flush()?;
            }
            env.sleep(Duration::from_millis(500));
            expected.remove(&key(middle));
            assert_eq!(content(verified(&db)?)?, expected);
        }

        let after = db.statistics();
        let written = after.compaction_bytes_written - before.compaction_bytes_written;
        assert!(written / (after.compactions - before.compactions) < DATA_BYTES / 2, "{after}");
        db.close()
    });
}

#[test]
fn versions_retained_for_a_snapshot_are_reclaimed_after_it_is_dropped() {
    let triggers: [fn(&Env, &Db) -> Result<()>; 3] = [
        |_, db| db.force_compaction(),
        |_, db| db.compact_range::<&[u8]>(..),
        |env, _| {
            env.sleep(Duration::from_secs(30));
            Ok(())
        },
    ];
    for trigger in triggers {
        for separated_value_bytes_min in [None, Some(100)] {
            run_fault_free(move |env| {
                let db = open_loaded(env, Options { separated_value_bytes_min, ..options() })?;
                let snapshot = db.snapshot();
                put_all(&db, 0..KEYS, b"small")?;
                db.force_compaction()?;

                let compactions = db.statistics().compactions;
                env.sleep(Duration::from_secs(100));
                assert_eq!(db.statistics().compactions, compactions, "nothing can be freed yet");
                assert_eq!(snapshot.get(key(1))?.unwrap(), &VALUE[..]);

                drop(snapshot);
                trigger(env, &db)?;
                assert!(db.statistics().total_size < DATA_BYTES / 4, "{}", db.statistics());
                db.close()
            });
        }
    }
}

#[test]
fn range_deleted_values_are_reclaimed_during_writes_after_snapshot_drop() {
    run_fault_free(|env| {
        let db = open_loaded(env, options())?;
        let snapshot = db.snapshot();
        db.delete_range(key(1)..)?;
        db.force_compaction()?;
        drop(snapshot);

        for _ in 0..15 {
            db.put("heartbeat", "")?;
            env.sleep(Duration::from_millis(200));
        }
        assert!(db.statistics().total_size < DATA_BYTES / 4, "{}", db.statistics());
        db.close()
    });
}

#[test]
fn lowering_the_memory_budget_flushes_memtables_without_further_writes() {
    const BUDGET: usize = 4 << 20;
    run_fault_free(|env| {
        let db = DB::open_in(env.clone(), DIR, Options { memtable_bytes: 1 << 20, ..options() })?;
        // Each memtable fits the new budget by itself.
        for number in 0..12 {
            db.keyspace(&number.to_string(), KeyspaceOptions::default())?.put("key", vec![7; 150_000])?;
        }

        db.set_memory_budget(Some(BUDGET))?;
        env.sleep(Duration::from_millis(900));
        let statistics = db.statistics();
        assert!(statistics.memtable_bytes + statistics.immutable_memtable_bytes <= BUDGET as u64 / 8, "{statistics}");
        db.close()
    });
}

/// Opens an engine with one table, corrupts a block in its middle, and compacts around it.
fn open_corrupted(env: &Env, is_partitioned: bool) -> Result<Db> {
    let memory_bytes = is_partitioned.then_some(4 << 20);
    let options = Options { table_bytes: 1 << 20, memory_bytes, ..options() };
    let db = open_loaded(env, options.clone())?;
    if is_partitioned {
        // Long keys make the index outgrow its share of the budget.
        for number in 0..20 {
            db.put(format!("long {number:1000}"), "")?;
        }
        db.put(key(0), VALUE)?;
        db.force_compaction()?;
        assert!(db.needed_release().is_some());
    }

    // Reopen with an empty block cache.
    db.close()?;
    let db = DB::open_in(env.clone(), DIR, options)?;
    let files = env.disk().list(Path::new(DIR)).unwrap();
    let table = files.iter().find(|file| file.name.to_string_lossy().ends_with(".sst")).unwrap();
    let file = env.disk().open(&Path::new(DIR).join(&table.name), OpenMode::ReadWrite).unwrap();
    file.write_at(b"corrupt", DATA_BYTES / 2).unwrap();

    write_past_the_stall(&db)?;
    db.force_compaction()?;
    Ok(db)
}

/// Flushes enough tables to stall writes unless L0 is compacted.
fn write_past_the_stall(db: &Db) -> Result<()> {
    for _ in 0..8 {
        db.put(key(0), VALUE)?;
        db.flush()?;
    }
    Ok(())
}

/// Returns the unreadable keys, and the readable one before them.
fn corrupt_keys(db: &Db) -> Range<u64> {
    let unreadable: Vec<u64> = (0..KEYS).filter(|number| db.get(key(*number)).is_err()).collect();
    unreadable[0] - 1..unreadable[unreadable.len() - 1] + 1
}

#[test]
fn a_range_delete_removes_a_lost_range() {
    for (deletes_all, is_partitioned) in [(true, false), (false, false), (false, true)] {
        run_fault_free(move |env| {
            let db = open_corrupted(env, is_partitioned)?;
            let deleted = if deletes_all { 0..KEYS } else { corrupt_keys(&db) };
            db.delete_range(key(deleted.start)..key(deleted.end))?;
            write_past_the_stall(&db)?;
            db.force_compaction()?;

            assert!(db.corruption_errors().is_empty());
            let expected = (0..KEYS).filter(|number| *number == 0 || !deleted.contains(number));
            assert!(content(verified(&db)?)?.into_keys().filter(|key| !key.starts_with(b"long")).eq(expected.map(key)));
            db.close()
        });
    }
}

#[test]
fn corrupt_block_stays_while_a_reader_may_need_it() {
    run_fault_free(|env| {
        let db = open_corrupted(env, false)?;
        let Range { start, end } = corrupt_keys(&db);
        db.delete_range(key(start)..key(end - 1))?;
        let snapshot = db.snapshot();
        db.delete_range(key(end - 1)..key(end))?;
        db.force_compaction()?;
        assert!(snapshot.get(key(end - 1)).unwrap_err().is_corruption());
        assert!(snapshot.get(key(end - 2))?.is_none() && db.get(key(end - 1))?.is_none());

        drop(snapshot);
        db.force_compaction()?;
        assert_eq!(content(verified(&db)?)?.len() as u64, KEYS - (end - start));
        db.close()
    });
}

/// Runs at most one step of a manual compaction, and returns the bytes left.
fn compact_one_step(db: &Db) -> Result<u64> {
    let mut reports = Vec::new();
    db.compact_in_steps(&mut |remaining_bytes| {
        reports.push(remaining_bytes);
        reports.len() == 1
    })?;
    Ok(reports[reports.len() - 1])
}

#[test]
fn compact_in_steps_resumes_after_stops_and_restarts() {
    run_fault_free(|env| {
        let mut db = open_loaded(env, options())?;
        let mut remaining_bytes = u64::MAX;
        while remaining_bytes > 0 {
            let before = std::mem::replace(&mut remaining_bytes, compact_one_step(&db)?);
            assert!(remaining_bytes < before);

            db.put("heartbeat", "")?;
            db.close()?;
            db = DB::open_in(env.clone(), DIR, options())?;
        }

        assert!(compact_one_step(&db)? > DATA_BYTES / 2, "the next pass covers all tables again");
        db.close()
    });
}

#[test]
fn resumed_compaction_also_covers_the_writes_since_the_stop() {
    run_fault_free(|env| {
        let db = open_loaded(env, options())?;
        let before = db.statistics().compaction_bytes_written;
        for _ in 0..5 {
            compact_one_step(&db)?;
        }
        db.delete(key(0))?;
        db.compact_in_steps(&mut |_| true)?;

        let after = db.statistics();
        assert_eq!(after.levels.iter().map(|level| level.entries).sum::<u64>(), KEYS - 1);
        assert!(after.compaction_bytes_written - before < DATA_BYTES * 3 / 2, "{after}");
        db.close()
    });
}

#[test]
fn a_read_that_hangs_while_a_new_table_is_opened_is_reported() {
    run_fault_free(|env| {
        let scrub_every = Some(Duration::from_secs(3600));
        let db = DB::open_in(env.clone(), DIR, Options { scrub_every, ..options() })?;
        db.put(key(0), VALUE)?;
        cast(0, Spell::ReadsHang, Duration::from_secs(10));
        let flushed_db = db.clone();
        let flusher = env.spawn_local("flusher", move || flushed_db.flush().unwrap());

        env.sleep(Duration::from_secs(1));
        assert_eq!(db.device_wait(), Duration::ZERO, "the age counts from the first poll");
        env.sleep(Duration::from_secs(3));
        assert!(db.device_wait() >= Duration::from_secs(3));
        assert!(flusher.join());
        db.close()
    });
}

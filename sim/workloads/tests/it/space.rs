//! Tests write amplification and space reclamation. Space must be freed without further writes and without reading the
//! deleted data, even on a full disk.

use super::support::{Db, run_fault_free, run_once, verified};
use aidb::aof::{Aof, AofConfig};
use aidb::env::Env;
use aidb::lsm::{CompactionStyle, Compression, DB, Durability, KeyspaceOptions, Options, Statistics};
use aidb_engine::base::{ErrorKind, Result};
use aidb_sim::test_scale::sampled;
use aidb_sim::{Fault, FaultEvent, story};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);
const KEYS: u32 = 400;

fn options() -> Options {
    Options {
        memtable_bytes: 64 << 10,
        block_bytes: 512,
        l0_compaction_files: 2,
        levels_max: 3,
        table_bytes: 4 << 10,
        background_threads: 1,
        ..Options::default()
    }
}

fn key(number: u32) -> String {
    format!("key {number:05}")
}

/// Runs `workload` against an engine on a healthy disk, then verifies and closes the engine.
fn with_engine(options: Options, workload: impl Fn(&Env, Db) -> Result<()> + 'static) {
    run_fault_free(move |env| {
        let db = DB::open_in(env.clone(), "/db", options)?;
        workload(env, db.clone())?;
        verified(&db)?.close()
    });
}

fn table_count(statistics: &Statistics) -> u64 {
    statistics.levels.iter().map(|level| level.files).sum()
}

#[test]
fn fully_expired_tables_are_dropped_without_being_read() {
    with_engine(options(), |env, db| {
        for number in 0..KEYS {
            db.put_with_ttl(key(number), "x".repeat(100), HOUR)?;
        }
        db.force_compaction()?;
        let before = db.statistics();
        assert!(table_count(&before) > 3, "{before}");
        env.sleep(2 * HOUR);
        let after = db.statistics();

        // A compaction may reach one table when half of it has expired, and rewrite it.
        assert!(table_count(&after) == 0 && after.compaction_drops + 1 >= table_count(&before), "{after}");
        let read = after.compaction_bytes_read - before.compaction_bytes_read;
        assert!(read * 2 < before.table_bytes(), "{read} bytes are read: {before}");
        Ok(())
    });
}

#[test]
fn tables_are_rewritten_when_much_of_them_has_expired() {
    with_engine(options(), |env, db| {
        for number in 0..KEYS {
            match number % 2 {
                0 => db.put_with_ttl(key(number), "x".repeat(100), HOUR)?,
                _ => db.put(key(number), "x".repeat(100))?,
            }
        }

        db.force_compaction()?;
        let before = db.statistics().table_bytes();
        env.sleep(2 * HOUR);
        let statistics = db.statistics();
        let entries: u64 = statistics.levels.iter().map(|level| level.entries).sum();
        assert_eq!(entries, u64::from(KEYS) / 2, "{statistics}");
        assert!(statistics.table_bytes() < before * 3 / 4, "{} of {before} bytes", statistics.table_bytes());
        assert_eq!(db.iter().count() as u64, entries);
        Ok(())
    });
}

#[test]
fn range_deleted_tables_are_dropped_without_being_read() {
    with_engine(options(), |env, db| {
        for number in 0..KEYS {
            db.put(key(number), "x".repeat(100))?;
        }
        db.force_compaction()?;
        let before = db.statistics();
        let snapshot = db.snapshot();
        db.delete_range(key(10)..key(KEYS - 10))?;
        db.flush()?;
        env.sleep(HOUR);
        assert_eq!((db.statistics().compaction_drops, snapshot.iter().count()), (0, KEYS as usize));
        drop(snapshot);

        // Wakes the background thread.
        db.put("other", "")?;
        db.flush()?;
        env.sleep(HOUR);
        let after = db.statistics();
        assert!(after.compaction_drops >= table_count(&before) - 3, "{before}\n{after}");
        assert_eq!(db.iter().count(), 21);
        Ok(())
    });
}

#[test]
fn short_range_deletes_free_blob_files() {
    let options = Options {
        compression: Compression::None,
        table_bytes: 1 << 20,
        separated_value_bytes_min: Some(10_000),
        ..options()
    };
    for is_flushed in [false, true] {
        with_engine(options.clone(), move |env, db| {
            // Add enough inline data that blob references make up only about 1% of the table.
            for number in 0..KEYS {
                db.put(key(number), "x".repeat(900))?;
            }
            for number in 0..100 {
                db.put(format!("page {number:02} a"), "x".repeat(30_000))?;
            }
            db.force_compaction()?;

            for number in 0..100 {
                db.delete_range(format!("page {number:02} a")..format!("page {number:02} z"))?;
            }
            if is_flushed {
                db.flush()?;
            }
            env.sleep(HOUR);

            let files = env.disk().list("/db".as_ref()).expect("no I/O errors are injected");
            let blob_files = files.iter().filter(|file| file.name.to_string_lossy().ends_with(".val"));
            assert_eq!(blob_files.count(), 0, "{}", db.statistics());
            Ok(())
        });
    }
}

/// Disk capacity for the full-disk test, in bytes.
const CAPACITY: u64 = 2 << 20;

/// Writes values of the given size until the disk is full, and returns how many fit.
fn fill(db: &DB, bytes: usize) -> u64 {
    let mut state = 1u64;
    let mut value = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (0..bytes).map(|at| (state >> (at % 50)) as u8 ^ (at / 50) as u8).collect::<Vec<_>>()
    };
    let put = |number: &u32| match db.put(key(*number), value()) {
        Ok(()) => true,
        Err(error) => {
            assert_eq!(error.kind(), &ErrorKind::NoSpace, "{error}");
            false
        }
    };
    (0..).take_while(put).count() as u64
}

fn open(env: &Env) -> Result<DB> {
    let options = Options { durability: Durability::Os, wal_segment_bytes: 64 << 10, ..options() };
    DB::open_in(env.clone(), "/db", options)
}

#[test]
fn ongoing_writes_do_not_keep_a_disk_full() {
    let mut config = story::world(Vec::new());
    config.faults.capacity_bytes = Some(CAPACITY);
    let outcome = run_once(&config, |env| {
        let db = open(env)?;
        let first = fill(&db, 500);
        db.delete_range::<&[u8]>(..)?;
        let mut accepted = 0;
        for number in 0..4000 {
            accepted += u64::from(db.put(key(number % 200), [number as u8; 500]).is_ok());
            env.sleep(Duration::from_millis(2));
        }
        assert!(accepted > 2000, "{accepted} of 4000 puts after {first}: {}", db.statistics());
        assert_eq!(db.iter().count(), 200);
        Ok(())
    });
    assert_eq!(outcome.violation, None);
}

/// Briefly fills the disk at each WAL, table and MANIFEST write in turn. The engine must recover without a restart.
#[test]
fn engine_recovers_from_any_out_of_space_error() {
    for copy_on_write in [false, true] {
        let run_with = |events: Vec<FaultEvent>| {
            let mut config = story::world(events);
            config.faults.copy_on_write = copy_on_write;
            let outcome = run_once(&config, |env| {
                let Ok(db) = open(env) else { return Ok(()) };
                for number in 0..60 {
                    let _ = db.put(key(number), [number as u8; 300]);
                    if number % 20 == 19 {
                        let _ = db.flush();
                    }
                }

                while let Err(error) = db.put("last", "").and_then(|()| db.flush()) {
                    assert_eq!(error.kind(), &ErrorKind::NoSpace, "{error}");
                    env.sleep(Duration::from_secs(5));
                }
                assert!(db.validate_integrity().expect("no I/O errors are injected").is_sound());
                db.close().or_else(|error| if *error.kind() == ErrorKind::NoSpace { Ok(()) } else { Err(error) })
            });
            assert_eq!(outcome.violation, None, "copy-on-write: {copy_on_write}");
            outcome.mutating_ios
        };

        for io in sampled(0..run_with(Vec::new()), 4) {
            for ios in [1, 3] {
                // This salt never fails a sync. Failed syncs are out of scope, because they may lose earlier writes.
                let fault = Fault::NoSpace { ios, salt: 3 * io + 1 };
                run_with(vec![FaultEvent { at: aidb_sim::At::Io(io), fault }]);
            }
        }
    }
}

#[test]
fn background_writes_respect_rate_limit() {
    let per_second = 64 << 10;
    let compression = aidb::lsm::Compression::None;
    let options = Options { background_bytes_per_second: per_second, compression, table_bytes: 64 << 10, ..options() };
    with_engine(options, move |env, db| {
        // Flush before the memtable fills up, so that the writer never stalls.
        for _ in 0..4 {
            for number in 0..256 {
                db.put(key(number), [number as u8 ^ 0x5a; 200])?;
            }
            db.flush()?;
        }

        let start = env.now();
        let before = db.statistics();
        db.force_compaction()?;
        let after = db.statistics();
        let written = after.compaction_bytes_written - before.compaction_bytes_written;
        let elapsed = env.now().since(start);
        let min_elapsed = Duration::from_secs_f64(written.saturating_sub(128 << 10) as f64 / per_second as f64);
        assert!(elapsed >= min_elapsed, "{written} bytes in {elapsed:?}");
        Ok(())
    });
}

/// Work is measured in simulator events, which include locks, waits, writes and syncs.
#[test]
fn flushing_four_times_as_many_keyspaces_takes_four_times_the_work() {
    let work = |count: u32| {
        let outcome = run_fault_free(move |env| {
            let db = open(env)?;
            for number in 0..count {
                db.keyspace(&number.to_string(), KeyspaceOptions::default())?.put("a", "b")?;
            }
            db.flush()?;
            db.close()
        });
        (outcome.events, outcome.mutating_ios)
    };
    let few = work(30);
    let many = work(120);
    assert!(many.0 < 5 * few.0 && many.1 < 5 * few.1, "{few:?} for 30 keyspaces, {many:?} for 120");
}

/// Asserts that compaction output is within `mib` for 200,000 random puts (8-byte keys, 50-byte values) over 300,000
/// keys.
fn assert_compaction_output(compaction_style: CompactionStyle, mib: std::ops::Range<u64>) {
    let options = Options {
        durability: Durability::Buffered,
        block_bytes: 1024,
        l0_compaction_files: 4,
        levels_max: 7,
        level_bytes_base: 128 << 10,
        level_size_multiplier: 8,
        table_bytes: 16 << 10,
        wal_segment_bytes: 1 << 20,
        compaction_style,
        ..options()
    };

    with_engine(options, move |env, db| {
        let mut state = 1u64;
        for _ in 0..200_000 {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let value: Vec<u8> = (0..50).map(|at| (state >> (at % 56)) as u8).collect();
            db.put(format!("{:08}", (state >> 33) % 300_000), value)?;
        }
        db.flush()?;
        env.sleep(Duration::from_secs(60));
        let statistics = db.statistics();
        assert!(mib.contains(&(statistics.compaction_bytes_written >> 20)), "{statistics}");
        Ok(())
    });
}

#[test]
#[ignore = "minutes: run with --include-ignored, as .ci/run all does"]
fn aligned_compaction_outputs_are_rewritten_less() {
    // This would be 129 MiB if output tables were split by size alone.
    assert_compaction_output(CompactionStyle::Leveled, 90..120);
}

#[test]
#[ignore = "minutes: run with --include-ignored, as .ci/run all does"]
fn tiered_compactions_write_half_as_much() {
    assert_compaction_output(CompactionStyle::Tiered, 30..60);
}

/// Counts the switch points (calls where a thread can be preempted) in a run where an engine and a log sit idle for
/// `days` and then get one more write each.
fn idle_steps(days: u32) -> u64 {
    let workload = move |env: &Env| {
        let db = DB::open_in(env.clone(), "/db", options())?;
        let (log, _) = Aof::open(env.clone(), "/log", AofConfig::default())?;
        db.put_with_ttl("session", "ada", HOUR)?;
        log.append_sync(b"first")?;
        env.sleep(24 * days * HOUR + HOUR / 2);
        assert_eq!(db.get("session")?, None);
        let marks = db.statistics().wal.marks;
        db.put("next", "")?;
        log.append_sync(b"second")?;
        env.sleep(Duration::from_secs(3));
        assert_eq!(db.statistics().wal.marks, marks + 1, "a write wakes the engine");

        // A read-only handle only sees the record once the idle writer has marked it as durable.
        let reader = Aof::open_read_only(env.clone(), "/log", AofConfig::default())?;
        assert!(reader.read(2).is_ok(), "an append wakes the log");
        db.close().and(log.close())
    };
    run_fault_free(workload).steps
}

#[test]
fn an_idle_day_takes_few_steps() {
    let steps = (idle_steps(8) - idle_steps(1)) / 7;
    assert!(steps < 2000, "{steps} steps a day");
}

#[test]
fn a_bulk_load_is_merged_sooner_than_a_small_addition() {
    with_engine(Options { l0_compaction_files: 8, table_bytes: 1 << 20, ..options() }, |env, db| {
        let level_0_after = |keys: u32| -> Result<u64> {
            for table in 0..4 {
                for number in 0..keys {
                    db.put(format!("{} {keys} {table}", key(number)), "value")?;
                }
                db.flush()?;
            }
            env.sleep(Duration::from_secs(10));
            Ok(db.statistics().levels[0].files)
        };
        assert_eq!([level_0_after(200)?, level_0_after(50)?], [0, 4]);
        Ok(())
    });
}

#[test]
fn idle_compaction_runs_sooner_for_deletes_than_updates() {
    run_fault_free(|env| {
        let db =
            DB::open_in(env.clone(), "/db", Options { l0_compaction_files: 4, table_bytes: 1 << 20, ..options() })?;
        let put_all = || -> aidb::Result<()> {
            for number in 0..KEYS {
                db.put(key(number), "value")?;
            }
            Ok(())
        };
        let level_0_after = |seconds| {
            db.flush().expect("there are no faults");
            env.sleep(Duration::from_secs(seconds));
            db.statistics().levels[0].files
        };
        put_all()?;
        db.force_compaction()?;
        put_all()?;
        assert_eq!([level_0_after(10), level_0_after(120)], [1, 0]);
        for number in 0..KEYS / 2 {
            db.delete(key(number))?;
        }
        assert_eq!(level_0_after(10), 0);
        db.close()
    });
}

//! Runs each public operation at one size and at ten times that size, and checks that its cost is constant or linear.
//!
//! Cost is measured in events: the calling thread's allocations and allocated bytes, block lookups, and bytes read from
//! tables. Blocks are small and tombstones are flushed to tables, so that cursor steps show up as block lookups.

mod files;

use aidb_engine::lsm::merge::Append;
use aidb_engine::{DB, Durability, KeyspaceOptions, Options, Transaction, TransactionOptions, WriteBatch};
use allocation_counter::measure;
use std::sync::Arc;
use std::time::Duration;

/// The number of bytes allocated or read from a table that count as one event.
const EVENT_BYTES: u64 = 256;
/// The maximum cost ratio for a tenfold size. Quadratic growth would give 100.
const GROWTH_MAX: u64 = 20;

fn options() -> Options {
    let merge_operator = Some(Arc::new(Append::new("")) as _);
    Options { durability: Durability::Os, block_bytes: 128, merge_operator, ..Options::default() }
}

fn key(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

fn job(queue: u64, number: u64) -> Vec<u8> {
    [key(queue), key(number)].concat()
}

/// Counts the events during `work`.
fn events(db: &DB, work: impl FnOnce()) -> u64 {
    let reads = || {
        let all = db.statistics();
        all.cache_hits + all.cache_misses + all.table_read_bytes / EVENT_BYTES
    };
    let before = reads();
    let allocated = measure(work);
    reads() - before + allocated.count_total + allocated.bytes_total / EVENT_BYTES
}

/// Returns the results of `cost` at `size` and at ten times that size, each in a new database.
fn at_both_sizes(size: u64, cost: impl Fn(&DB, u64) -> u64) -> [u64; 2] {
    [size, 10 * size].map(|size| cost(&DB::open_in_memory(options()).unwrap(), size))
}

/// Asserts that the cost of `work` is linear in `size`, given a table with that many jobs in queue 0.
#[track_caller]
fn is_linear(work: impl Fn(&DB, u64)) {
    is_linear_from(200, work);
}

#[track_caller]
fn is_linear_from(size: u64, work: impl Fn(&DB, u64)) {
    let [small, large] = at_both_sizes(size, |db, size| {
        db.ingest((0..size).map(|number| (job(0, number), [7; 50]))).unwrap();
        events(db, || work(db, size))
    });
    assert!(large <= GROWTH_MAX * small.max(1), "{small} events, and {large} at ten times the size");
}

/// Asserts that `cost` does not depend on the size.
#[track_caller]
fn is_constant(size: u64, cost: impl Fn(&DB, u64) -> u64) {
    let [small, large] = at_both_sizes(size, cost);
    assert!(large <= 2 * small, "{small} events, and {large} at ten times the size");
}

/// Asserts that the cost of a transaction with one `step` per job is linear in the number of jobs.
#[track_caller]
fn steps_are_linear(step: impl Fn(&mut Transaction, u64)) {
    for pessimistic in [false, true] {
        is_linear(|db, size| {
            let mut transaction = db.transaction(TransactionOptions { pessimistic, ..TransactionOptions::default() });
            for number in 0..size {
                step(&mut transaction, number);
            }
            transaction.commit().unwrap();
        });
    }
}

#[test]
fn writes_and_reads() {
    let each = |call: fn(&DB, Vec<u8>)| {
        move |db: &DB, size: u64| {
            for number in 0..size {
                call(db, job(0, number));
            }
        }
    };
    is_linear(each(|db, key| db.put(key, "new").unwrap()));
    is_linear(each(|db, key| db.put_with_ttl(key, "new", Duration::from_secs(3600)).unwrap()));
    is_linear(each(|db, key| db.merge(key, "more").unwrap()));
    is_linear(each(|db, key| db.delete(key).unwrap()));
    is_linear(each(|db, key| db.delete_range(key.clone()..=key).unwrap()));
    is_linear(each(|db, key| assert!(db.get(key).unwrap().is_some())));
    is_linear(each(|db, key| assert!(db.contains_key(&key).unwrap() && db.ttl(key).unwrap().is_none())));
    is_linear(each(|db, key| assert!(db.compare_and_set(key, Some(&[7; 50]), None).unwrap())));
    is_linear(each(|db, key| drop(db.fetch_update(key, |_| Some("new")).unwrap())));
    is_linear(each(|db, key| assert!(db.range(key..).next().is_some())));
    is_linear(each(|db, key| assert!(db.range(..=key).next_back().is_some())));
    is_linear(|db, size| assert_eq!(db.iter().rev().count() as u64, size));
    is_linear(|db, size| drop(db.multi_get((0..size).map(|number| job(0, number))).unwrap()));
    is_linear(|db, size| {
        let mut batch = WriteBatch::new();
        for number in 0..size {
            batch.put(job(1, number), "new");
        }
        db.write(batch).unwrap();
    });

    is_linear(|db, size| {
        let snapshots: Vec<_> = (0..size).map(|number| (db.put("hot", key(number)), db.snapshot()).1).collect();
        for snapshot in &snapshots {
            assert!(snapshot.get("hot").unwrap().is_some());
        }
    });
}

#[test]
#[ignore = "long: run with --ignored"]
fn queues() {
    // A smaller table would end the read-ahead early, and so make the small size too cheap.
    for is_range in [false, true] {
        is_linear_from(600, |db, _| {
            while let Some(first) = db.prefix(key(0)).next() {
                let first = first.unwrap().key;
                if is_range { db.delete_range(..=first) } else { db.delete(first) }.unwrap();
            }
        });
    }

    // Each worker writes a key of its own before it looks for a job.
    is_linear_from(600, |db, size| {
        for _ in 0..size {
            let mut transaction = db.transaction(TransactionOptions::default());
            transaction.put("worker", "busy").unwrap();
            transaction.delete(transaction.prefix(key(0)).next().unwrap().unwrap().key).unwrap();
            transaction.commit().unwrap();
        }
    });
}

#[test]
#[ignore = "long: run with --ignored"]
fn transactions_with_open_iterators() {
    steps_are_linear(|transaction, number| {
        let mut all = transaction.iter();
        all.next().unwrap().unwrap();
        transaction.put(job(1, number), [7; 100]).unwrap();
    });
    steps_are_linear(|transaction, number| {
        let mut jobs = transaction.prefix(key(0));
        assert_eq!(jobs.next().unwrap().unwrap().key, job(0, number));
        transaction.delete(job(0, number)).unwrap();
    });
    steps_are_linear(|transaction, number| {
        let _own = transaction.prefix(job(1, number));
        transaction.put(job(2, number), "kept").unwrap();
        transaction.delete_range(job(1, number)..=job(1, number)).unwrap();
        let savepoint = transaction.savepoint();
        transaction.put(job(3, number), "undone").unwrap();
        transaction.rollback_to(savepoint).unwrap();
    });
}

#[test]
fn transactions_that_lock_and_merge() {
    steps_are_linear(|transaction, number| {
        assert!(transaction.get_for_update(job(0, number)).unwrap().is_some());
        assert!(transaction.get_for_share(job(1, number)).unwrap().is_none());
        transaction.merge(job(0, number), "more").unwrap();
        transaction.put_with_ttl(job(2, number), "new", Duration::from_secs(3600)).unwrap();
        assert!(transaction.get(job(0, number)).unwrap().is_some());
    });
}

#[test]
fn keyspaces() {
    let open = |db: &DB, number: u64| db.keyspace(&format!("customer {number}"), KeyspaceOptions::default()).unwrap();
    is_constant(30, |db, size| {
        for number in 0..size {
            open(db, number).put("plan", "free").unwrap();
        }
        let memory = measure(|| open(db, size).put("plan", [7; 100]).unwrap()).bytes_max;
        assert!(memory < 32 << 10, "a keyspace with one entry takes {memory} bytes");
        events(db, || {
            open(db, size).flush().unwrap();
            db.drop_keyspace("customer 0").unwrap();
        })
    });
}

#[test]
fn a_refresh_reads_only_new_commits() {
    is_constant(1000, |db, size| {
        for number in 0..size {
            db.put(key(number), [7; 100]).unwrap();
        }
        let reader = DB::open_read_only(db.path(), options()).unwrap();
        let before = reader.iter();
        let events = events(db, || {
            for round in 0..10 {
                db.put("newest", [round]).unwrap();
                reader.refresh().unwrap();
                assert_eq!(reader.get("newest").unwrap().unwrap(), [round]);
            }
        });
        assert_eq!(before.count() as u64, size, "an earlier iterator should be unaffected");
        events
    });
}

/// The bounds of the scans are the keys of the large values themselves.
#[test]
fn a_scan_reads_no_large_value_outside_its_range() {
    for is_ingested in [false, true] {
        is_constant(100_000, |db, size| {
            let value = |part| vec![7; if part % 2 == 0 { size as usize } else { 1 }];
            let entries = (0..7u8).map(|part| ([part], value(part))).chain([([7], value(1))]);
            match is_ingested {
                true => drop(db.ingest(entries).unwrap()),
                false => {
                    for (key, value) in entries {
                        db.put(key, value).unwrap();
                    }
                }
            }

            db.flush().unwrap();
            let scan =
                |part: u8| (db.prefix([part]).count(), db.prefix([part]).rev().count(), db.prefix([part, 0]).count());
            let events = events(db, || {
                for part in [1, 3, 5] {
                    assert_eq!(scan(part), (1, 1, 0));
                }
            });
            assert_eq!((db.iter().count(), db.range([2]..[5]).rev().count()), (8, 3));
            events
        });
    }
}

/// Compactions run concurrently with the flushes, so the test waits for them to catch up.
#[test]
fn table_count_scales_with_data_size_not_flush_count() {
    for compaction_style in [aidb_engine::CompactionStyle::Leveled, aidb_engine::CompactionStyle::Tiered] {
        let db = DB::open_in_memory(Options { compaction_style, ..options() }).unwrap();
        for minute in 0..300 {
            db.put(key(minute), [7; 100]).unwrap();
            db.flush().unwrap();
        }

        // A level may keep a few small tables below the compaction trigger, plus one for each doubling of the data.
        let files_max = 2 * options().l0_compaction_files as u64 + u64::from(300_u32.ilog2());
        let are_few = (0..6000).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            db.statistics().levels.iter().all(|level| level.files <= files_max)
        });
        let all = db.statistics();
        assert!(are_few, "{all}");
        assert!(all.compaction_bytes_written < 10 * all.flush_bytes, "{all:?}");
        assert_eq!(db.iter().count(), 300);
    }
}

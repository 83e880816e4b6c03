//! Cost table rows for library operations that need no clock. The rows for LSM trees and `Replicated` are in
//! `sim/workloads/tests/it/cost_table.rs`.

use super::sheet::Sheet;
use super::{COLUMNS, Meter, figures_path, scattered};
use aidb_engine::aof::{Aof, AofConfig, FlushStrategy};
use aidb_engine::{DB, Durability, Options, TransactionOptions, WriteBatch};
use aidb_env::Env;

const KEYS: usize = 2000;
const STEPS: usize = 32;
const VALUE: [u8; 100] = [7; 100];

fn key(number: usize) -> [u8; 8] {
    (number as u64).to_be_bytes()
}

/// Returns an engine with all even keys in one table.
fn filled() -> DB {
    let db =
        DB::open_in_memory(Options { durability: Durability::Os, scrub_every: None, ..Options::default() }).unwrap();
    let mut batch = WriteBatch::new();
    for number in 0..KEYS {
        batch.put(key(2 * number), VALUE);
    }
    db.write(batch).unwrap();
    db.flush().unwrap();
    db.force_compaction().unwrap();
    db
}

/// Adds a row, passing each step the number of an existing key.
fn add_row(sheet: &mut Sheet, name: &str, step: impl Fn(&DB, usize)) {
    let db = filled();
    let mut meter = Meter::new(Some(db.clone()));
    for at in 0..STEPS {
        let number = 2 * (scattered(at) % (KEYS - 100));
        meter.step(|| step(&db, number));
    }
    sheet.add(name.to_owned(), &meter.figures());
}

fn transfer(db: &DB, number: usize, pessimistic: bool) {
    let mut transaction = db.transaction(TransactionOptions { pessimistic, ..TransactionOptions::default() });
    for account in [number, number + 2] {
        let balance = transaction.get_for_update(key(account)).unwrap().unwrap();
        transaction.put(key(account), balance).unwrap();
    }
    transaction.commit().unwrap();
}

#[test]
fn engine() {
    let mut sheet = Sheet::new(COLUMNS);
    add_row(&mut sheet, "put", |db, number| db.put(key(number), VALUE).unwrap());
    add_row(&mut sheet, "delete", |db, number| db.delete(key(number)).unwrap());
    add_row(&mut sheet, "batch of 10 puts", |db, number| {
        let mut batch = WriteBatch::new();
        for at in 0..10 {
            batch.put(key(number + at), VALUE);
        }
        db.write(batch).unwrap();
    });

    add_row(&mut sheet, "get", |db, number| assert!(db.get(key(number)).unwrap().is_some()));
    add_row(&mut sheet, "get of an absent key", |db, number| assert!(db.get(key(number + 1)).unwrap().is_none()));
    add_row(&mut sheet, "multi_get of 10 keys", |db, number| {
        db.multi_get((0..10).map(|at| key(number + 20 * at))).unwrap();
    });
    add_row(&mut sheet, "scan of 100 entries", |db, number| assert_eq!(db.range(key(number)..).take(100).count(), 100));
    add_row(&mut sheet, "last entry of a range", |db, number| assert!(db.range(..=key(number)).next_back().is_some()));
    add_row(&mut sheet, "optimistic transaction on 2 keys", |db, number| transfer(db, number, false));
    add_row(&mut sheet, "pessimistic transaction on 2 keys", |db, number| transfer(db, number, true));
    sheet.hold(&figures_path("library/engine"));
}

/// Counts the system calls that read a value which is not in the block cache, as the server does for a cold `GET`.
#[test]
#[cfg(target_os = "linux")]
fn cold_get() {
    use super::sheet::Column;
    const READ_COLUMNS: &[Column] = &[
        Column { name: "reads", factor: 1.05, allowance: 0.2 },
        Column { name: "bytes", factor: 1.05, allowance: 0.0 },
    ];
    let counters = || {
        let text = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name)?.parse::<f64>().ok()).unwrap();
        [field("syscr: "), field("rchar: ")]
    };

    let dir = tempfile::tempdir().unwrap();
    let options = Options { block_cache_bytes: 0, compression: aidb_engine::Compression::None, ..Options::default() };
    let db = DB::open(dir.path(), options).unwrap();
    // The tables overlap, so only their filters keep a lookup from reading them all.
    for table in 0..4 {
        let mut batch = WriteBatch::new();
        for number in (table..KEYS).step_by(4) {
            batch.put(key(number), VALUE);
        }
        db.write(batch).unwrap();
        db.flush().unwrap();
    }

    let mut sheet = Sheet::new(READ_COLUMNS);
    for (name, prefetches) in [("cold get", false), ("cold get after a prefetch", true)] {
        let before = counters();
        let steps = 8 * STEPS;
        for key in (0..steps).map(|at| key(scattered(at) % KEYS)) {
            if prefetches {
                db.prefetch(key);
            }
            assert!(db.get(key).unwrap().is_some());
        }
        let after = counters();
        sheet.add(name.to_owned(), &[0, 1].map(|at| (after[at] - before[at]) / steps as f64));
    }
    sheet.hold(&figures_path("library/cold_get"));
}

/// The `written` column shows how much the log grows.
#[test]
fn record_log() {
    let dir = tempfile::tempdir().unwrap();
    let config = AofConfig::builder().flush_strategy(FlushStrategy::Async).build().unwrap();
    let (log, _) = Aof::open(Env::current(), dir.path(), config).unwrap();

    let mut sheet = Sheet::new(COLUMNS);
    for (name, records) in [("append", &[VALUE][..]), ("append of 10 records", &[VALUE; 10])] {
        let mut meter = Meter::new(None);
        let mut written = u64::MAX;
        for _ in 0..STEPS {
            meter.step(|| {
                let ticket = log.append_batch(records).unwrap();
                written = written.min(ticket.end().0 - ticket.lsn().0);
            });
        }

        let mut figures = meter.figures();
        figures[COLUMNS.iter().position(|column| column.name == "written").unwrap()] = written as f64;
        sheet.add(name.to_owned(), &figures);
    }
    log.close().unwrap();
    sheet.hold(&figures_path("library/record_log"));
}

//! Steady-state write and space amplification.
//!
//! Each workload runs on an engine scaled to 1/256 of the default sizes, with writes paced so that compaction keeps up
//! but the engine is never idle. Measurement starts once the data set has been loaded and replaced once.
//! The figures are percentages of the size of the values, and exclude the WAL.

use super::super::support::{DIR, Db, finished};
use super::figures_path;
use super::sheet::{Column, Sheet};
use aidb::Result;
use aidb::env::Env;
use aidb::lsm::{Compression, DB, Durability, Options};
use aidb_sim::story::told;
use std::cell::Cell;
use std::time::Duration;

/// Flush and compaction output as a percentage of the values written, and file size as a percentage of the live values.
const COLUMNS: &[Column] = &[
    Column { name: "written", factor: 1.1, allowance: 0.0 },
    Column { name: "space-mean", factor: 1.1, allowance: 0.0 },
    Column { name: "space-peak", factor: 1.15, allowance: 0.0 },
];

const MEMTABLE_BYTES: usize = 256 << 10;
const VALUE: [u8; 8000] = [7; 8000];
/// The number of live values, which fill ten memtables.
const LIVE_VALUES: u64 = 320;
const WARM_UP_STEPS: u64 = 2 * LIVE_VALUES;
const MEASURED_STEPS: u64 = 3 * LIVE_VALUES;
const STEPS_PER_SAMPLE: u64 = 16;
const STEP_INTERVAL: Duration = Duration::from_millis(10);

fn options() -> Options {
    Options {
        durability: Durability::Buffered,
        compression: Compression::None,
        memtable_bytes: MEMTABLE_BYTES,
        table_bytes: MEMTABLE_BYTES as u64,
        level_bytes_base: 8 * MEMTABLE_BYTES as u64,
        wal_segment_bytes: 256 << 10,
        ..Options::default()
    }
}

/// Runs a workload in which each step writes one value, and returns one measurement per column.
fn measure(env: &Env, options: Options, mut step: impl FnMut(&Db, u64) -> Result<()>) -> Result<[f64; 3]> {
    let db = DB::open_in(env.clone(), DIR, options)?;
    let mut samples = Vec::new();
    for number in 0..=WARM_UP_STEPS + MEASURED_STEPS {
        step(&db, number)?;
        if number % STEPS_PER_SAMPLE == 0 {
            env.sleep(STEP_INTERVAL * STEPS_PER_SAMPLE as u32);
            if number >= WARM_UP_STEPS {
                samples.push(db.statistics());
            }
        }
    }

    // With a TTL the count depends on the time of the last sample.
    let live = db.iter().count() as u64;
    assert!(live.abs_diff(LIVE_VALUES) <= 2 * STEPS_PER_SAMPLE, "{live} values are live");
    db.close()?;

    let written = |index: usize| samples[index].flush_bytes + samples[index].compaction_bytes_written;
    let sizes = || samples.iter().map(|sample| sample.total_size);
    let percent = |bytes: u64, values: u64| (100 * bytes / (values * VALUE.len() as u64)) as f64;
    Ok([
        percent(written(samples.len() - 1) - written(0), MEASURED_STEPS),
        percent(sizes().sum::<u64>() / samples.len() as u64, LIVE_VALUES),
        percent(sizes().max().expect("there are samples"), LIVE_VALUES),
    ])
}

fn add_row(sheet: &mut Sheet, name: &str, workload: fn(&Env) -> Result<[f64; 3]>) {
    let figures = Cell::new([0.0; 3]);
    told(Vec::new(), |harness| figures.set(finished(harness, workload).expect("the workload should succeed")));
    sheet.add(name.to_owned(), &figures.get());
}

fn hash(number: u64) -> u64 {
    let mixed = (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 29)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16
}

/// Appends to one of `queues` queues, and deletes its oldest entry once the backlog is complete.
fn append_and_trim(db: &Db, number: u64, queues: u64) -> Result<()> {
    let key = |number: u64| format!("{:016x}/{number:08}", hash(number % queues));
    db.put(key(number), VALUE)?;
    if number >= LIVE_VALUES {
        db.delete(key(number - LIVE_VALUES))?;
    }
    Ok(())
}

/// Loads all keys, and then overwrites random ones.
fn overwrite(db: &Db, number: u64) -> Result<()> {
    let key = if number < LIVE_VALUES { number } else { hash(number) % LIVE_VALUES };
    db.put(key.to_be_bytes(), VALUE)
}

/// Overwrites all keys under a snapshot, which is dropped early in the measurement. The writes then move to a few hot
/// keys, so no ordinary compaction reaches the versions that the snapshot retained.
fn long_lived_snapshot(env: &Env) -> Result<[f64; 3]> {
    let mut snapshots = Vec::new();
    measure(env, options(), |db, number| {
        if number == LIVE_VALUES {
            snapshots.push(db.snapshot());
        } else if number == 3 * LIVE_VALUES {
            snapshots.clear();
        }
        let keys = if number < 3 * LIVE_VALUES { LIVE_VALUES } else { 8 };
        db.put((number * 7919 % keys).to_be_bytes(), VALUE)
    })
}

#[test]
fn steady_state() {
    let mut sheet = Sheet::new(COLUMNS);
    add_row(&mut sheet, "queue with a backlog", |env| {
        measure(env, options(), |db, number| append_and_trim(db, number, 1))
    });
    add_row(&mut sheet, "bounded histories", |env| {
        measure(env, options(), |db, number| append_and_trim(db, number, 40))
    });
    add_row(&mut sheet, "random keys with a TTL", |env| {
        let ttl = STEP_INTERVAL * LIVE_VALUES as u32;
        measure(env, options(), |db, number| db.put_with_ttl(hash(number).to_be_bytes(), VALUE, ttl))
    });
    add_row(&mut sheet, "random overwrites", |env| measure(env, options(), overwrite));
    add_row(&mut sheet, "random overwrites of large values in blob files", |env| {
        measure(env, Options { separated_value_bytes_min: Some(1000), ..options() }, overwrite)
    });
    add_row(&mut sheet, "overwrites under a long-lived snapshot", long_lived_snapshot);
    sheet.hold(&figures_path("amplification"));
}

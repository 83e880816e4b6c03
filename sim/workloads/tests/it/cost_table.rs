//! Cost table rows that depend on the clock or on background threads: LSM tree costs and `Replicated` calls.
//!
//! Running them in the simulator makes them reproducible. See `tests/costs/cost_table/mod.rs` for the table.

mod amplification;
#[allow(clippy::disallowed_methods, reason = "the figures are real files")]
#[path = "../../../../tests/costs/cost_table/sheet.rs"]
mod sheet;

use super::support::{DIR, Db, finished};
use aidb::env::Env;
use aidb::lsm::{DB, Durability, Options, Statistics, WriteBatch};
use aidb_sim::story::told;
use sheet::{Column, Sheet};
use std::path::{Path, PathBuf};
use std::time::Duration;

const VALUE_BYTES: usize = 100;
const SCANS: u64 = 100;

fn figures_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/costs/figures/library/{name}.txt"))
}

fn key(number: u64) -> [u8; 8] {
    (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()
}

/// Writes scattered keys with incompressible values.
fn fill(env: &Env, db: &Db, numbers: std::ops::Range<u64>) {
    let mut batch = WriteBatch::new();
    for number in numbers {
        let value: Vec<u8> = (0..VALUE_BYTES / 4).flat_map(|_| (env.rand_u64() as u32).to_be_bytes()).collect();
        batch.put(key(number), value);
    }
    db.write(batch).unwrap();
}

fn block_lookups(statistics: &Statistics) -> u64 {
    statistics.cache_hits + statistics.cache_misses
}

/// Returns the mean number of block lookups per short scan.
fn lookups_per_scan(db: &Db) -> f64 {
    let before = block_lookups(&db.statistics());
    for number in 0..SCANS {
        assert!(db.range(key(number)..).take(10).count() > 0);
    }
    (block_lookups(&db.statistics()) - before) as f64 / SCANS as f64
}

/// Measures scans after a bulk load has left several tables in L0. Those tables must eventually be compacted, even
/// though writes keep the engine from going idle.
fn scans_after_a_fill(env: &Env) -> f64 {
    let options = Options { durability: Durability::Os, l0_compaction_files: 8, ..Options::default() };
    let db = DB::open_in(env.clone(), DIR, options).unwrap();
    for table in 0..7 {
        fill(env, &db, table * 300..(table + 1) * 300);
        db.flush().unwrap();
    }

    for _ in 0..5 {
        lookups_per_scan(&db);
        fill(env, &db, 0..1);
        env.sleep(Duration::from_millis(500));
    }

    let lookups = lookups_per_scan(&db);
    db.close().unwrap();
    lookups
}

/// Returns the bytes per entry written by flushes and compactions, and the bytes per entry stored in tables.
fn load(env: &Env) -> [f64; 2] {
    const ENTRIES: u64 = 6000;
    let options = Options {
        durability: Durability::Os,
        memtable_bytes: 32 << 10,
        table_bytes: 32 << 10,
        level_bytes_base: 64 << 10,
        background_threads: 1,
        ..Options::default()
    };
    let db = DB::open_in(env.clone(), DIR, options).unwrap();
    for first in (0..ENTRIES).step_by(50) {
        fill(env, &db, first..first + 50);
        // Pace the writes so that compaction keeps up.
        env.sleep(Duration::from_millis(100));
    }

    db.flush().unwrap();

    let stats = db.statistics();
    db.close().unwrap();
    [stats.flush_bytes + stats.compaction_bytes_written, stats.table_bytes()].map(|bytes| bytes as f64 / ENTRIES as f64)
}

#[test]
fn trees() {
    let mut sheet = Sheet::new(&[Column { name: "figure", factor: 1.15, allowance: 0.3 }]);
    told(Vec::new(), |harness| {
        sheet.add("block lookups of a scan after a fill".into(), &[finished(harness, scans_after_a_fill)]);
    });
    told(Vec::new(), |harness| {
        let [written, stored] = finished(harness, load);
        sheet.add("bytes written to tables for a loaded entry of 108 bytes".into(), &[written]);
        sheet.add("bytes in tables for a loaded entry of 108 bytes".into(), &[stored]);
    });
    sheet.hold(&figures_path("trees"));
}

/// Measures the engine operations that each call causes on the leader.
#[cfg(target_os = "linux")]
#[test]
fn replicated_calls() {
    use aidb::replicated::{Cluster, Replicated};
    use std::cell::RefCell;

    type Map = Replicated;
    type Call = fn(&Map, u64) -> aidb::Result<()>;
    const STEPS: u64 = 10;
    const COLUMNS: &[Column] = &[
        Column { name: "gets", factor: 1.10, allowance: 0.3 },
        Column { name: "operations", factor: 1.10, allowance: 0.3 },
        Column { name: "written", factor: 1.10, allowance: 8.0 },
    ];
    const CALLS: [(&str, Call); 8] = [
        ("put", |map, step| map.put(key(step), [7; VALUE_BYTES])),
        ("get", |map, step| map.get(key(step)).map(drop)),
        ("compare_and_set", |map, step| {
            map.compare_and_set(key(step), Some(&[7; VALUE_BYTES]), Some(b"new")).map(drop)
        }),
        ("call", |map, step| map.call("store", key(step)).map(drop)),
        // From here on the map records revisions.
        ("put_versioned", |map, step| map.put_versioned(key(step), [7; VALUE_BYTES]).map(drop)),
        ("put beside revisions", |map, step| map.put(key(step), [7; VALUE_BYTES])),
        ("get_versioned", |map, step| map.get_versioned(key(step)).map(drop)),
        ("lock and unlock", |map, _| map.lock("lock", Duration::from_secs(5))?.unlock()),
    ];

    let fault_free = aidb_sim::test(0..1).faults(|_| aidb_sim::FaultConfig::default()).shrink_runs(0);
    fault_free.nodes(3).run(
        |node, rows: &RefCell<Vec<[f64; 3]>>| {
            let cluster =
                Cluster::over(node.net()).command("store", |data, key| data.put(key, "").map(|()| Vec::new()));
            let map: Map = Replicated::open_in(node.env(), DIR, cluster.log_bytes(1 << 20), Options::default())?;
            map.put("ready", "")?;

            if map.status()?.is_leader() {
                // Wait for the other nodes to finish their initial calls.
                node.env().sleep(Duration::from_secs(2));
                let counts = || {
                    let stats = map.statistics().engine;
                    [stats.gets, stats.write_operations, stats.write_bytes]
                };

                for (_, call) in CALLS {
                    let before = counts();
                    for step in 0..STEPS {
                        call(&map, step)?;
                    }
                    let after = counts();
                    rows.borrow_mut()
                        .push([0, 1, 2].map(|column| (after[column] - before[column]) as f64 / STEPS as f64));
                }
            }
            node.done();
            map.close()
        },
        |_, rows| {
            assert_eq!(rows.borrow().len(), CALLS.len(), "exactly one node should have been the leader");
            let mut sheet = Sheet::new(COLUMNS);
            for ((name, _), figures) in CALLS.iter().zip(rows.borrow().iter()) {
                sheet.add(name.to_string(), figures);
            }
            sheet.hold(&figures_path("replicated"));
            Ok(())
        },
    );
}

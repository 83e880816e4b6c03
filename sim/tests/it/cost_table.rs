//! The rows of the table of costs that depend on a clock or on background threads: trees, and calls of `Replicated`.
//!
//! The simulator makes them exact. `docs/testing/costs.md` describes the table.

mod amplification;
#[allow(clippy::disallowed_methods, reason = "the figures are real files")]
#[path = "../../../tests/costs/cost_table/sheet.rs"]
mod sheet;

use super::support::{DIR, Db, finished};
use aidb::env::Env;
use aidb::lsm::{Durability, Engine, Options, Statistics, WriteBatch};
use aidb_sim::SimEnv;
use aidb_sim::story::told;
use sheet::{Column, Sheet};
use std::path::{Path, PathBuf};
use std::time::Duration;

const VALUE_BYTES: usize = 100;
const SCANS: u64 = 100;

fn figures_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../tests/costs/figures/library/{name}.txt"))
}

fn key(number: u64) -> [u8; 8] {
    (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()
}

/// Writes scattered keys with values that do not compress.
fn fill(env: &SimEnv, db: &Db, numbers: std::ops::Range<u64>) {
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

/// Returns the mean block lookups of short scans.
fn scan(db: &Db) -> f64 {
    let before = block_lookups(&db.statistics());
    for number in 0..SCANS {
        assert!(db.range(key(number)..).take(10).count() > 0);
    }
    (block_lookups(&db.statistics()) - before) as f64 / SCANS as f64
}

/// A fill leaves several tables in level 0. Readers must not pay for them for ever, although writes keep the engine
/// from being idle.
fn scans_after_a_fill(env: &SimEnv) -> f64 {
    let options = Options { durability: Durability::Os, l0_compaction_files: 8, ..Options::default() };
    let db = Engine::open_in(env.clone(), DIR, options).unwrap();
    for table in 0..7 {
        fill(env, &db, table * 300..(table + 1) * 300);
        db.flush().unwrap();
    }

    for _ in 0..5 {
        scan(&db);
        fill(env, &db, 0..1);
        env.sleep(Duration::from_millis(500));
    }

    let lookups = scan(&db);
    db.close().unwrap();
    lookups
}

/// Returns the bytes that flushes and compactions write for an entry, and those that an entry then takes in tables.
fn load(env: &SimEnv) -> [f64; 2] {
    const ENTRIES: u64 = 6000;
    let options = Options {
        durability: Durability::Os,
        memtable_bytes: 32 << 10,
        table_bytes: 32 << 10,
        level_bytes_base: 64 << 10,
        background_threads: 1,
        ..Options::default()
    };
    let db = Engine::open_in(env.clone(), DIR, options).unwrap();
    for first in (0..ENTRIES).step_by(50) {
        fill(env, &db, first..first + 50);
        // Compactions keep pace with this rate.
        env.sleep(Duration::from_millis(100));
    }

    db.flush().unwrap();

    let all = db.statistics();
    db.close().unwrap();
    [all.flush_bytes + all.compaction_bytes_written, all.table_bytes()].map(|bytes| bytes as f64 / ENTRIES as f64)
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

/// The figures are those of the leader's engine.
#[cfg(target_os = "linux")]
#[test]
fn calls_of_replicated() {
    use aidb::replicated::{Cluster, Replicated};
    use std::cell::RefCell;

    type Map = Replicated<SimEnv>;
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

    let calm = aidb_sim::test(0..1).faults(|_| aidb_sim::FaultConfig::default()).shrink_runs(0);
    calm.nodes(3).run(
        |node, rows: &RefCell<Vec<[f64; 3]>>| {
            let cluster =
                Cluster::over(node.net()).command("store", |data, key| data.put(key, "").map(|()| Vec::new()));
            let map: Map = Replicated::open_in(node.env(), DIR, cluster.log_bytes(1 << 20), Options::default())?;
            map.put("ready", "")?;

            if map.status()?.is_leader() {
                // The first calls of the other nodes are over by then.
                node.env().sleep(Duration::from_secs(2));
                let counts = || {
                    let all = map.statistics().engine;
                    [all.gets, all.write_operations, all.write_bytes]
                };

                for (_, call) in CALLS {
                    let before = counts();
                    for step in 0..STEPS {
                        call(&map, step)?;
                    }
                    let after = counts();
                    rows.borrow_mut().push([0, 1, 2].map(|at| (after[at] - before[at]) as f64 / STEPS as f64));
                }
            }
            node.done();
            map.close()
        },
        |_, rows| {
            assert_eq!(rows.borrow().len(), CALLS.len(), "one node has led");
            let mut sheet = Sheet::new(COLUMNS);
            for ((name, _), figures) in CALLS.iter().zip(rows.borrow().iter()) {
                sheet.add(name.to_string(), figures);
            }
            sheet.hold(&figures_path("replicated"));
            Ok(())
        },
    );
}

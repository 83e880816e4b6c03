//! Runs slow scanning transactions beside a writer that never stops, in a fresh database without faults.
//!
//! **Invariant:** every transaction commits, exactly once. **Tripped by** `txn_reservation_ignored`.

use super::Shared;
use aidb::env::Env;
use aidb::{DB, Durability, MapDef, Options, Result, Transaction, TransactionOptions};
use aidb_sim::base::chooser::Salted;
use aidb_sim::host::world;
use aidb_sim::{Simulated, roll};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

const TRIAL_ONE_IN: u64 = 8;
const SCANNERS: u8 = 3;
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
const SCAN_TIME: Duration = Duration::from_millis(30);

pub(super) fn check(env: &Env, shared: &Shared) {
    let mut random = Salted::new(roll(world().seed(), "starvation", 0));
    if shared.plan().workload.has_accounts && random.one_in(TRIAL_ONE_IN) {
        note(shared, run(env, shared, &mut random));
    }
}

fn run(env: &Env, shared: &Shared, random: &mut Salted) -> Result<()> {
    let options = Options { memtable_bytes: 64 << 10, wal_segment_bytes: 64 << 10, ..Options::default() };
    let engine = DB::builder("/starvation").options(options).durability(Durability::Buffered).open_in(env.clone())?;
    let counts = engine.map(MapDef::<u8, u8>::new("counts"))?;
    let running = Rc::new(Cell::new(SCANNERS));
    let committed = Rc::new(Cell::new(0));

    let scanners = Vec::from_iter((0..SCANNERS).map(|_| {
        let options = TransactionOptions {
            pessimistic: random.one_in(2),
            lock_timeout: Duration::from_secs(3600),
            ..Default::default()
        };
        let engine = engine.clone();
        let counts = counts.clone();
        let shared = shared.clone();
        let (running, committed) = (Rc::clone(&running), Rc::clone(&committed));
        env.spawn_local("scanner", move || {
            let result = engine.try_transact_with(options, |tx: &mut Transaction| {
                let sum = tx.map(&counts).iter().map(|entry| Ok(entry?.1)).sum::<Result<u8>>()?;
                engine.env().sleep(SCAN_TIME);
                tx.map(&counts).put(&0, &(sum + 1))
            });
            committed.set(committed.get() + u8::from(result.is_ok()));
            running.set(running.get() - 1);
            note(&shared, result);
        })
    }));

    while running.get() > 0 {
        note(shared, counts.put(&1, &0));
        env.sleep(WRITE_INTERVAL);
    }
    for scanner in scanners {
        scanner.join();
    }
    shared.expect("the number of committed scans", counts.get(&0)?.unwrap_or(0), committed.get());
    engine.close()
}

/// Records an error. No fault explains a conflict, so one fails the run.
fn note(shared: &Shared, result: Result<()>) {
    if let Err(error) = result {
        shared.record_side_error(|| "the starvation trial".into(), &error);
    }
}

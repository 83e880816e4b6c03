//! Moves tables to the cold directory and back, injecting a crash, power loss or disk error at each operation in turn.

use super::support::{DIR, fail_everywhere, run_with_state, small, sync_fails, verified};
use aidb::env::Env;
use aidb::lsm::{ColdStorage, DB, Options};
use aidb_engine::base::Result;
use aidb_sim::story::{files, healed, world};
use aidb_sim::{At, Fault, FaultEvent, Loss, LossMode, Outcome, WorldConfig, run};
use std::cell::Cell;

const COLD: &str = "/cold";
/// The number of keys.
const KEYS: u32 = 24;

/// Opens the engine with `levels` levels in cold storage.
fn open(env: &Env, levels: usize) -> Result<DB> {
    let options = Options { table_bytes: 1 << 10, cold: Some(ColdStorage { dir: COLD.into(), levels }), ..small() };
    DB::open_in(env.clone(), DIR, options)
}

fn key(number: u32) -> String {
    format!("key {number:03}")
}

/// Writes keys, and moves all tables to the cold directory and back; `written` counts the acknowledged keys.
fn workload(env: &Env, written: &Cell<u32>) -> Result<()> {
    for levels in [1, 0, 2] {
        let db = open(env, levels)?;
        for number in written.get()..written.get() + KEYS / 3 {
            db.put(key(number), format!("{number} {}", "x".repeat(150)))?;
            written.set(number + 1);
        }
        db.force_compaction()?;
        let cold = db.statistics().cold_bytes();
        let total = db.statistics().table_bytes();
        assert_eq!(cold, if levels == 0 { 0 } else { total }, "with {levels} cold levels");
        db.close()?;
    }
    Ok(())
}

fn check(env: &Env, written: u32) -> Result<()> {
    let db = open(env, 1)?;
    for number in 0..written {
        assert!(db.get(key(number))?.is_some(), "key {number} of {written} is lost");
    }
    verified(&db)?.force_compaction()?;
    db.close()?;
    let view = DB::open_read_only_in(env.clone(), DIR, Options::default())?;
    assert!(view.iter().count() as u32 >= written);
    let cold = env.disk().list(COLD.as_ref());
    assert!(written == 0 || cold.is_ok_and(|entries| entries.len() > 2), "expected LOCK, COLD and a table");
    Ok(())
}

fn scenario(config: &WorldConfig) -> Outcome {
    run(config, |harness| {
        let written = run_with_state(harness, workload);
        harness.power_loss(Loss::ALL);
        healed(harness, move |env| check(env, written.get()));
        assert!(files(harness, DIR, ".tmp").is_empty() && files(harness, COLD, ".tmp").is_empty());
    })
}

/// Injects every fault at every disk operation, and returns the first violation.
fn first_violation(planted: Option<&str>) -> Option<String> {
    fail_everywhere(planted, scenario, |io| {
        let mut events = vec![
            FaultEvent::process_crash(io, io % 2 == 0),
            sync_fails(io),
            FaultEvent { at: At::Io(io), fault: Fault::NoSpace { ios: 3, salt: io } },
        ];
        for mode in [LossMode::All, LossMode::Sectors, LossMode::Prefix] {
            events.extend([false, true].map(|after| FaultEvent::power_loss(io, after, Loss { mode, salt: io })));
        }
        events
    })
}

#[test]
#[ignore = "long: run with --ignored"]
fn cold_table_moves_survive_any_fault() {
    assert_eq!(first_violation(None), None);
}

#[test]
#[ignore = "minutes: run with --include-ignored, as .ci/run all does"]
fn detects_planted_cold_storage_bugs() {
    for bug in ["cold_dir_not_synced", "cold_tables_removed_early"] {
        assert!(first_violation(Some(bug)).is_some(), "{bug} was not detected");
    }
}

/// An open could fail between renaming the `COLD` file and syncing its directory. The next open then trusted the file,
/// so a power loss could keep the first cold table without it, after which the database refused to open.
#[test]
fn a_marker_from_an_interrupted_open_becomes_durable() {
    let scenario = |events| {
        run(&world(events), |harness| {
            harness.run_process(|env| drop(open(&env, 1)));
            healed(harness, |env| open(env, 1)?.close());
            harness.power_loss(Loss::ALL);
            assert_eq!(files(harness, COLD, "COLD").len(), 1);
        })
    };
    for io in 0..scenario(Vec::new()).mutating_ios {
        assert_eq!(scenario(vec![FaultEvent::process_crash(io, true)]).violation, None, "crash after change {io}");
    }
}

//! Tests that enumerated fault pairs find what single faults miss, and that `sim enum` injects what it plans.
#![allow(clippy::disallowed_methods, reason = "prepares the program's input files")]

use crate::cli::sim;
use crate::support::said;
use aidb::env::{Env, OpenMode, SyncKind};
use aidb::{DB, Options};
use aidb_env::hooks;
use aidb_sim::story::process;
use aidb_sim::{At, Exit, Fault, FaultConfig, FaultEvent, Loss, LossMode, Test, WorldConfig, roll};
use aidb_workloads::profile::Profile;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::error::Error;
use std::path::Path;
use std::rc::Rc;

/// A durable counter, which must never fall below the highest value that it has shown.
type Counter = fn(&Env, &Cell<u64>) -> Result<(), Box<dyn Error>>;

fn show(shown: &Cell<u64>, count: u64) {
    assert!(shown.replace(count) <= count, "the counter went back");
}

/// Counts to `END` with one file for each number.
fn count_in_files<const END: u64>(env: &Env, shown: &Cell<u64>) -> Result<(), Box<dyn Error>> {
    let disk = env.disk();
    let dir = Path::new("/counter");
    disk.create_dir_all(dir)?;
    if !hooks::planted("recovery_not_synced") {
        disk.sync_dir(dir)?;
    }
    show(shown, disk.list(dir)?.len() as u64);

    for count in shown.get() + 1..=END {
        disk.open(&dir.join(count.to_string()), OpenMode::CreateNew)?.sync(SyncKind::Data)?;
        disk.sync_dir(dir)?;
        show(shown, count);
    }
    Ok(())
}

fn count_in_engine(env: &Env, shown: &Cell<u64>) -> Result<(), Box<dyn Error>> {
    let db = DB::open_in(env.clone(), "/db", Options { memtable_bytes: 16 << 10, ..Options::default() })?;
    show(shown, db.get("count")?.map_or(0, |value| value[0].into()));
    for count in shown.get() + 1..=3 {
        db.put("count", [count as u8])?;
        show(shown, count);
    }
    Ok(db.close()?)
}

/// Returns a test in which the enumerated faults are the only ones.
fn only_pairs() -> Test {
    let seed = (0..64).find(|seed| roll(*seed, "power loss at the end", 0) % 2 == 1).unwrap();
    aidb_sim::test(seed..seed + 1).faults(|_| FaultConfig::default()).fault_pairs()
}

fn assert_needs_two_faults(counter: Counter, bug: &str) {
    let passes = |also: Vec<FaultEvent>| {
        let world = WorldConfig { also, planted: [bug.to_owned()].into(), ..WorldConfig::calm(0) };
        let mut ios = 0;
        let outcome = aidb_sim::run(&world, |harness| {
            let shown = Rc::new(Cell::new(0));
            for start in 0..3 {
                let shown = Rc::clone(&shown);
                let ended = process(harness, move |env| counter(env, &shown).is_ok());
                match start {
                    0 => ios = harness.mutating_ios(),
                    _ => assert_eq!(ended, (Exit::Finished, Some(true))),
                }
            }
        });
        assert_eq!(outcome.violation, None, "{:?}", world.also);
        ios
    };
    for io in 0..passes(Vec::new()) {
        let salt = roll(0, "salt", io);
        for after in [false, true] {
            passes(vec![FaultEvent::process_crash(io, after)]);
            for mode in [LossMode::All, LossMode::Prefix, LossMode::Sectors, LossMode::Garbage, LossMode::Nothing] {
                passes(vec![FaultEvent::power_loss(io, after, Loss { mode, salt })]);
            }
        }
        for fault in
            [Fault::SyncFail { no_space: false, salt }, Fault::WriteFail { salt }, Fault::NoSpace { ios: 1, salt }]
        {
            passes(vec![FaultEvent { at: At::Io(io), fault }]);
        }
    }

    let report = said(|| only_pairs().plant(bug).shrink_runs(20).run(counter, counter));
    assert!(report.contains("shrunk from 2 faults to 2") && report.contains("power loss"), "{report}");
}

#[test]
fn a_missing_sync_in_recovery_needs_two_faults() {
    assert_needs_two_faults(count_in_files::<5>, "recovery_not_synced");
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_log_tail_left_in_the_page_cache_needs_two_faults() {
    assert_needs_two_faults(count_in_engine, "aof_no_tail_rewrite");
}

#[test]
fn repeated_states_add_no_runs() {
    let runs = |counter: Counter| {
        let runs = Rc::new(Cell::new(0));
        let checks = Rc::clone(&runs);
        only_pairs().only_at_the_end().run(counter, move |env, shown| {
            checks.set(checks.get() + 1);
            counter(env, shown)
        });
        runs.get()
    };
    let short = runs(count_in_files::<4>);
    let long = runs(count_in_files::<40>);
    assert!(short > 100 && long < short * 3 / 2, "{short} and {long} runs");
}

/// Returns a row of the counts that `sim enum` prints: pruned, planned, run and effective.
fn counts(text: &str, row: &str) -> [u64; 4] {
    let line = text.lines().find_map(|line| line.strip_prefix(row)).unwrap_or_else(|| panic!("no {row} in {text}"));
    let numbers: Vec<u64> = line.split_whitespace().map(|number| number.parse().unwrap()).collect();
    numbers.try_into().unwrap()
}

#[test]
fn every_case_in_a_directory_is_enumerated() {
    let dir = tempfile::tempdir().unwrap();
    let arguments = ["enum", ".", "--steps", "3", "--only", "pairs", "--sample", "5"];
    let (output, text) = sim(dir.path(), &arguments);
    assert!(output.status.code() == Some(2) && text.contains("contains no cases"), "{text}");

    Profile::Aof.case(1, &BTreeSet::new()).write(&dir.path().join("saved/log.simcase")).unwrap();
    Profile::Engine.case(1, &BTreeSet::new()).write(&dir.path().join("engine.simcase")).unwrap();
    let (output, text) = sim(dir.path(), &arguments);
    assert!(output.status.success() && text.contains("workloads: 2"), "{text}");
    let [pruned, planned, runs, effective] = counts(&text, "fault pairs");
    assert!(pruned > 0 && effective > runs / 2, "{text}");
    assert!(if aidb_sim::test_scale::is_whole() { runs == planned } else { runs < planned }, "{text}");
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "long: run with --ignored"]
fn messages_and_threads_are_held_across_state_changes() {
    let dir = tempfile::tempdir().unwrap();
    let arguments = "enum --profile cluster --seed 1 --steps 2 --only messages,threads --sample 16";
    let (output, text) = sim(dir.path(), &arguments.split(' ').collect::<Vec<_>>());
    assert!(output.status.success(), "{text}");
    for (row, planned_min) in [("held messages", 8), ("held threads", 200)] {
        let [_, planned, _, effective] = counts(&text, row);
        assert!(planned >= planned_min && effective > 0, "{text}");
    }
}

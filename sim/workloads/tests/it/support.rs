//! Helpers shared by the scenario tests.

use aidb::lsm::{DB, KeyspaceOptions, Options};
use aidb::{Entry, Result};
use aidb_env::Env;
use aidb_sim::story::{process, told, world};
use aidb_sim::test_scale::sampled;
use aidb_sim::{At, Fault, FaultEvent, Harness, Loss, LossMode, Outcome, Schedule, WorldConfig, run};
use aidb_workloads::campaign::{self, Campaign, fingerprint};
use aidb_workloads::profile::Profile;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

pub(super) type Db = DB;
pub(super) type Content = BTreeMap<Vec<u8>, Vec<u8>>;

pub(super) const DIR: &str = "/db";

/// Returns options with sizes so small that a few writes trigger flushes and compactions.
pub(super) fn small() -> Options {
    Options {
        memtable_bytes: 4 << 10,
        block_bytes: 128,
        block_cache_bytes: 0,
        l0_compaction_files: 2,
        level_bytes_base: 4 << 10,
        levels_max: 3,
        table_bytes: 4 << 10,
        wal_segment_bytes: 8 << 10,
        background_threads: 1,
        ..Options::default()
    }
}

pub(super) fn collected(entries: impl Iterator<Item = Result<Entry>>) -> Result<Content> {
    entries.map(|entry| entry.map(|entry| (entry.key, entry.value.to_vec()))).collect()
}

/// Reads the default keyspace.
pub(super) fn content(db: &Db) -> Result<Content> {
    collected(db.iter())
}

/// Reads the default keyspace, and the keyspace `other`.
pub(super) fn both_keyspaces(db: &Db) -> Result<[Content; 2]> {
    let other = db.keyspace("other", KeyspaceOptions::default())?;
    Ok([content(db)?, collected(other.iter())?])
}

/// Returns the database after checking its structure.
pub(super) fn verified(db: &Db) -> Result<&Db> {
    let report = db.validate_integrity()?;
    assert!(report.is_sound(), "{report}");
    Ok(db)
}

/// Verifies, reads and closes a database.
pub(super) fn read_and_close<T>(db: &Db, read: fn(&Db) -> Result<T>) -> Result<T> {
    let read = read(verified(db)?)?;
    db.close().map(|()| read)
}

/// Runs a process and returns its result. Panics if a fault kills it.
pub(super) fn finished<T: 'static>(harness: &mut Harness, workload: impl FnOnce(&Env) -> T + 'static) -> T {
    let (exit, result) = process(harness, workload);
    result.unwrap_or_else(|| panic!("the process exited early: {exit:?}"))
}

/// Runs a process that must succeed, in a world without faults.
pub(super) fn run_fault_free(workload: impl FnOnce(&Env) -> Result<()> + 'static) -> Outcome {
    told(Vec::new(), |harness| finished(harness, workload).expect("the workload should succeed"))
}

/// Runs one process under `config`, and reports any failure as a violation.
pub(super) fn run_once(config: &WorldConfig, workload: impl FnOnce(&Env) -> Result<()> + 'static) -> Outcome {
    run(config, |harness| finished(harness, workload).expect("the workload should succeed"))
}

/// Runs a process that may fail or be killed, and returns the state that it recorded, such as acknowledged writes.
pub(super) fn run_with_state<N: Default + 'static, T: 'static>(
    harness: &mut Harness,
    workload: impl FnOnce(&Env, &N) -> T + 'static,
) -> Rc<N> {
    let state = Rc::new(N::default());
    let shared = Rc::clone(&state);
    process(harness, move |env| workload(env, &shared));
    state
}

/// Runs a test that must fail, and returns its report.
pub(super) fn said(test: impl FnOnce()) -> String {
    let failure = catch_unwind(AssertUnwindSafe(test)).expect_err("the test should fail");
    *failure.downcast::<String>().expect("the panic payload should be a string")
}

pub(super) fn with_planted_bug(bug: Option<&str>, config: WorldConfig) -> WorldConfig {
    WorldConfig { planted: bug.into_iter().map(str::to_owned).collect(), ..config }
}

/// Returns a fault-free config that switches threads at each opportunity with probability `1 / one_in`.
pub(super) fn shuffled(seed: u64, one_in: u32) -> WorldConfig {
    WorldConfig { seed, schedule: Schedule::Random { one_in }, ..world(Vec::new()) }
}

pub(super) fn sync_fails(io: u64) -> FaultEvent {
    FaultEvent { at: At::Io(io), fault: Fault::SyncFail { no_space: false, salt: io } }
}

pub(super) fn write_fails(io: u64) -> FaultEvent {
    FaultEvent { at: At::Io(io), fault: Fault::WriteFail { salt: io } }
}

/// Returns a power loss whose mode changes from one operation to the next.
pub(super) fn power_fails(io: u64, after: bool) -> FaultEvent {
    let mode = [LossMode::All, LossMode::Sectors, LossMode::Prefix][(io % 3) as usize];
    FaultEvent::power_loss(io, after, Loss { mode, salt: io })
}

/// Runs `scenario` with each of `faults` at each disk operation in turn, and returns the first violation.
pub(super) fn fail_everywhere(
    planted: Option<&str>,
    scenario: impl Fn(&WorldConfig) -> Outcome,
    faults: impl Fn(u64) -> Vec<FaultEvent>,
) -> Option<String> {
    let config = |events| with_planted_bug(planted, world(events));
    let baseline = scenario(&config(Vec::new()));
    if let Some(violation) = baseline.violation {
        return Some(violation.to_string());
    }
    // Try every operation when a bug is planted, because only one of them may expose it.
    let part = if planted.is_some() { u64::MAX } else { 12 };
    sampled(0..baseline.mutating_ios, part).flat_map(faults).find_map(|event| {
        let violation = scenario(&config(vec![event])).violation?;
        Some(format!("{event:?}: {violation}"))
    })
}

pub(super) fn assert_deterministic(profile: Profile, seeds: impl IntoIterator<Item = u64>) {
    for seed in seeds {
        assert_eq!(fingerprint(profile, seed), fingerprint(profile, seed), "seed {seed}");
    }
}

/// Asserts that each planted bug in `names` is detected within `seeds` seeds. An empty list means all the profile's
/// bugs.
pub(super) fn assert_found(profile: Profile, names: &[String], seeds: u64) {
    let found = campaign::mutants(&Campaign::default(), profile, names, seeds, &|_| {});
    let missed: Vec<_> = found.iter().filter(|mutant| mutant.found.is_none()).map(|mutant| mutant.name).collect();
    assert!(missed.is_empty(), "not found in {seeds} seeds: {missed:?}");
}

/// Runs a sample of the crash cases from [`campaign::enumerate`], sized by `part`, and asserts that none fails.
pub(super) fn assert_survives_crashes(profile: Profile, seed: u64, double: u64, part: u64) {
    let campaign = Campaign { part: Some(part), ..Campaign::default() };
    let result = campaign::enumerate(&campaign, profile, seed, double, &mut |_| {});
    let failure = result.totals.failures.first().map(|case| (&case.world.plan, &case.violation));
    assert_eq!(failure, None, "workload of seed {seed}");
    assert!(result.single > 200, "only {} crash points", result.single);
}

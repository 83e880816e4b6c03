//! Runs the engine simulation with few enough seeds for `cargo test`, covering crashes, determinism and planted bugs.
//!
//! Use `sim swarm`, `sim enum`, `sim check` and `sim mutants` for longer runs. A failure prints the command that
//! replays it.

use super::support::{assert_deterministic, assert_found, assert_survives_crashes};
use aidb_sim::test_scale::{is_whole, scaled};
use aidb_workloads::campaign::{self};
use aidb_workloads::profile::Profile;
use std::process::Command;

#[test]
fn random_seeds_pass() {
    let runs = scaled(8, 5_000);
    let totals = campaign::check(Profile::Engine, 0..runs);
    assert_eq!(totals.runs, runs);
    assert!(totals.crash_runs > runs * 3 / 10, "only {} of the runs crashed", totals.crash_runs);
    assert!(totals.recoveries > runs * 2, "only {} recoveries were checked", totals.recoveries);
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_crash_before_and_after_every_disk_write_loses_nothing() {
    // Each seed is crashed in twelve ways at a few hundred points, and then again during recovery.
    for seed in [1, 4] {
        assert_survives_crashes(Profile::Engine, seed, 5, 30);
    }
}

#[test]
fn runs_are_deterministic() {
    assert_deterministic(Profile::Engine, 0..scaled(2, 40));
}

#[test]
fn runs_are_deterministic_across_processes() {
    let output = Command::new(env!("CARGO_BIN_EXE_sim")).args(["check", "--seeds", "1"]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.ends_with("1 of 1 seeds deterministic\n"), "{text}");
}

#[test]
fn planted_bugs_are_found() {
    assert!(Profile::Engine.planted_bugs().len() >= 12, "expected at least 12 planted bugs");
    // Quick runs only check two bugs. The corpus covers many others, and `sim mutants` checks them all.
    let names = ["aof_ack_before_sync", "aof_append_after_torn_tail"].map(str::to_owned);
    let names = if is_whole() { &[][..] } else { &names };
    assert_found(Profile::Engine, names, 4_000);
}

#[test]
fn typed_maps_pass_with_every_codec() {
    for codec in ["Plain", "Json", "Postcard"] {
        let workload = |seed| serde_json::json!(Profile::Engine.case(seed, &Default::default()).workload);
        let mut seeds = (0..600).filter(|seed| workload(*seed)["settings"]["map"]["codec"] == codec);
        // Injected corruption can end a run before its first recovery.
        assert!(seeds.any(|seed| campaign::check(Profile::Engine, seed..seed + 1).recoveries > 1), "{codec}");
    }
}

#[test]
fn one_block_of_seeds_has_every_pair_and_a_few_seeds_do_not() {
    for (profile, seeds, is_complete) in
        [("engine", "600", true), ("txn", "600", true), ("aof", "600", true), ("aof", "30", false)]
    {
        let arguments = ["combinations", "--pairs", "--profile", profile, "--seeds", seeds];
        let output = Command::new(env!("CARGO_BIN_EXE_sim")).args(arguments).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert_eq!((output.status.success(), text.contains("missing: ")), (is_complete, !is_complete), "{text}");
    }
}

//! Runs the `engine_ops` fuzz target on stable Rust, using its seed corpus and up to 200 random inputs.
#![allow(clippy::disallowed_methods, reason = "reads the corpus, not a database")]

use aidb_sim::Violation;
use aidb_sim::profile::engine::fuzzed_case;
use aidb_sim::test_scale::scaled;
use std::path::Path;

fn violation(input: &[u8], bug: Option<&str>) -> Option<Violation> {
    let case = fuzzed_case(input, &bug.map(str::to_owned).into_iter().collect());
    case.workload.profile().run(&case).outcome.violation
}

fn random_input(seed: u64) -> Vec<u8> {
    (0..900).map(|at| aidb_sim::roll(seed, "engine_ops", at) as u8).collect()
}

#[test]
fn seed_corpus_passes() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../corpus/fuzz/engine_ops");
    let seeds: Vec<_> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(seeds.len() >= 4, "{} seeds", seeds.len());
    for seed in seeds {
        assert_eq!(violation(&std::fs::read(&seed).unwrap(), None), None, "{}", seed.display());
    }
}

#[test]
fn random_inputs_pass() {
    assert_eq!(violation(&[], None), None);
    for seed in 0..scaled(12, 200) {
        assert_eq!(violation(&random_input(seed), None), None, "seed {seed}");
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn detects_planted_bugs() {
    for bug in ["aof_ack_before_sync", "current_rename_without_dir_sync", "compaction_ignores_snapshots"] {
        assert!((0..1000).any(|seed| violation(&random_input(seed), Some(bug)).is_some()), "{bug} was not detected");
    }
}

//! Runs the simulator's fuzz targets on stable Rust, using their seed corpus and random inputs.
#![allow(clippy::disallowed_methods, reason = "reads the corpus, not a database")]

use aidb_sim::Violation;
use aidb_sim::case::Case;
use aidb_sim::profile::{aof, engine};
use aidb_sim::test_scale::scaled;
use std::collections::BTreeSet;
use std::path::Path;

type Decode = fn(&[u8], &BTreeSet<String>) -> Case;

const TARGETS: &[(&str, Decode)] = &[
    ("engine_ops", engine::fuzzed_case),
    ("log_ops", aof::fuzzed_case),
    #[cfg(target_os = "linux")]
    ("replicated_ops", aidb_sim::profile::replicated::fuzzed_case),
];

fn violation(decode: Decode, input: &[u8], bug: Option<&str>) -> Option<Violation> {
    let case = decode(input, &bug.map(str::to_owned).into_iter().collect());
    case.workload.profile().run(&case).outcome.violation
}

fn random_input(seed: u64) -> Vec<u8> {
    (0..900).map(|at| aidb_sim::roll(seed, "engine_ops", at) as u8).collect()
}

#[test]
fn seed_corpus_passes() {
    for &(target, decode) in TARGETS {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../corpus/fuzz").join(target);
        let seeds: Vec<_> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
        assert!(seeds.len() >= 4, "{target} has {} seeds", seeds.len());
        for seed in seeds {
            assert_eq!(violation(decode, &std::fs::read(&seed).unwrap(), None), None, "{}", seed.display());
        }
    }
}

#[test]
fn random_inputs_pass() {
    for &(target, decode) in TARGETS {
        assert_eq!(violation(decode, &[], None), None);
        for seed in 0..scaled(8, 200) {
            assert_eq!(violation(decode, &random_input(seed), None), None, "{target}, seed {seed}");
        }
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn detects_planted_bugs() {
    for bug in ["aof_ack_before_sync", "current_rename_without_dir_sync", "compaction_ignores_snapshots"] {
        assert!(
            (0..1000).any(|seed| violation(engine::fuzzed_case, &random_input(seed), Some(bug)).is_some()),
            "{bug} was not detected"
        );
    }
}

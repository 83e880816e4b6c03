//! Runs the simulator's fuzz targets on stable Rust, using their seed corpus and random inputs.
#![allow(clippy::disallowed_methods, reason = "reads the corpus, not a database")]

use aidb_sim::Violation;
use aidb_sim::test_scale::scaled;
use aidb_workloads::profile::Profile;
use std::path::Path;

const TARGETS: &[(&str, Profile)] = &[
    ("engine_ops", Profile::Engine),
    ("log_ops", Profile::Aof),
    #[cfg(target_os = "linux")]
    ("replicated_ops", Profile::Replicated),
];

fn violation(profile: Profile, input: &[u8], bug: Option<&str>) -> Option<Violation> {
    let case = profile.fuzzed_case(input, &bug.map(str::to_owned).into_iter().collect());
    case.run().outcome.violation
}

fn random_input(seed: u64) -> Vec<u8> {
    (0..900).map(|at| aidb_sim::roll(seed, "engine_ops", at) as u8).collect()
}

#[test]
fn seed_corpus_passes() {
    for &(target, profile) in TARGETS {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../corpus/fuzz").join(target);
        let seeds: Vec<_> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
        assert!(seeds.len() >= 4, "{target} has {} seeds", seeds.len());
        for seed in seeds {
            assert_eq!(violation(profile, &std::fs::read(&seed).unwrap(), None), None, "{}", seed.display());
        }
    }
}

#[test]
fn random_inputs_pass() {
    for &(target, profile) in TARGETS {
        assert_eq!(violation(profile, &[], None), None);
        for seed in 0..scaled(8, 200) {
            assert_eq!(violation(profile, &random_input(seed), None), None, "{target}, seed {seed}");
        }
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn detects_planted_bugs() {
    for bug in ["aof_ack_before_sync", "current_rename_without_dir_sync", "compaction_ignores_snapshots"] {
        assert!(
            (0..1000).any(|seed| violation(Profile::Engine, &random_input(seed), Some(bug)).is_some()),
            "{bug} was not detected"
        );
    }
}

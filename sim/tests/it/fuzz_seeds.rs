//! Runs the `engine_ops` fuzz target on stable Rust, using its seed corpus and up to 200 random inputs.
#![allow(clippy::disallowed_methods, reason = "reads the corpus, not a database")]

#[path = "../../../fuzz/src/engine.rs"]
#[allow(unreachable_pub, reason = "a module of a library when the fuzz target uses it")]
mod engine;

use aidb_sim::test_scale::scaled;
use std::path::Path;

#[test]
fn seed_corpus_passes() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../corpus/fuzz/engine_ops");
    let mut seeds: Vec<_> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    seeds.sort();
    assert!(seeds.len() >= 4, "{} seeds", seeds.len());
    for seed in seeds {
        println!("{}", seed.display());
        engine::operations(&std::fs::read(seed).unwrap());
    }
}

fn random_input(seed: u64) -> Vec<u8> {
    (0..900).map(|at| aidb_sim::roll(seed, "engine_ops", at) as u8).collect()
}

#[test]
fn random_inputs_pass() {
    for seed in 0..scaled(12, 200) {
        println!("seed {seed}");
        engine::operations(&random_input(seed));
    }
}

/// Checks that the fuzz target's model is strict enough to detect bugs.
#[test]
#[ignore = "long: run with --ignored"]
fn detects_planted_bugs() {
    for bug in ["aof_ack_before_sync", "current_rename_without_dir_sync", "compaction_ignores_snapshots"] {
        let caught = (0..200).any(|seed| {
            let run = || engine::operations_with(&random_input(seed), Some(bug));
            std::panic::catch_unwind(run).is_err()
        });
        assert!(caught, "{bug} was not detected");
    }
}

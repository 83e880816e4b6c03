//! Replays the corpus of `cargo explore` in a build without instrumentation.

use std::io::Write;
use std::process::{Command, Stdio};

/// Sorted by profile, and then by cost.
const RECIPES: &str = include_str!("../../../corpus/sim/search/corpus.recipes");

fn replay_cheapest(profile: &str) {
    let recipe = RECIPES.lines().find(|recipe| recipe.split(' ').next() == Some(profile));
    let recipe = recipe.expect("the corpus covers every profile");

    let mut command = Command::new(env!("CARGO_BIN_EXE_sim-node"));
    let mut trials = command.arg("trials").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    writeln!(trials.stdin.take().unwrap(), "{recipe}").unwrap();
    let response = String::from_utf8(trials.wait_with_output().unwrap().stdout).unwrap();
    assert!(response.starts_with("passed "), "'{recipe}' {response}");
}

#[test]
fn storage_cases_pass() {
    for profile in ["engine", "aof", "txn"] {
        replay_cheapest(profile);
    }
}

#[test]
fn a_server_case_passes() {
    replay_cheapest("node");
}

#[test]
#[cfg(target_os = "linux")]
fn a_raft_case_passes() {
    replay_cheapest("raft");
}

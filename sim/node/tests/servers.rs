//! Whole servers under simulation, in amounts that fit plain `cargo test`; `sim-node sweep` runs them without a limit.
#![allow(clippy::disallowed_methods, reason = "reads the corpus, not a database")]

use aidb_sim::campaign::{self, fingerprint};
use aidb_sim::case::Case;
use aidb_sim::profile::Profile;
use aidb_sim::test_scale::scaled;
use std::path::Path;
use std::process::Command;

#[test]
fn no_seed_violates_anything() {
    aidb_sim_node::install();
    for (profile, runs) in [(Profile::Node, scaled(12, 600)), (Profile::Replica, scaled(6, 300))] {
        let totals = campaign::check(profile, 0..runs);
        assert!(totals.operations > runs * 50, "only {} operations of {profile}", totals.operations);
    }
}

#[test]
fn the_same_seed_is_the_same_run() {
    aidb_sim_node::install();
    for seed in 0..scaled(4, 40) {
        assert_eq!(fingerprint(Profile::Node, seed), fingerprint(Profile::Node, seed), "seed {seed}");
    }
}

#[test]
fn a_trace_does_not_change_the_run() {
    aidb_sim_node::install();
    let mut case = Profile::Node.case(1, &Default::default());
    let plain = Profile::Node.run(&case).outcome;
    case.world.record_trace = true;
    let traced = Profile::Node.run(&case).outcome;
    assert_eq!((traced.hash, traced.state_hash), (plain.hash, plain.state_hash));
    assert!(traced.trace.iter().any(|event| event.note.contains("listens on")), "the server's output is in it");
}

/// Each case is the order of events of a former fault of the server. A run of whole nodes changes with almost any change of the code, so a
/// case cannot promise to bite for ever: `sim-node mutants --profile node` searches for the planted bugs anew.
#[test]
fn kept_cases_pass() {
    aidb_sim_node::install();
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../corpus/sim/node");
    let paths: Vec<_> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(!paths.is_empty(), "the corpus is missing");
    for path in paths {
        let mut case = Case::read(&path).unwrap();
        case.world.planted.clear();
        assert_eq!(case.profile().unwrap().run(&case).outcome.violation, None, "{}", path.display());
    }
}

#[test]
fn a_planted_bug_is_reported_with_its_replay_and_its_page() {
    let dir = tempfile::tempdir().unwrap();
    let sim = |arguments: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sim-node"));
        let output = command.args(arguments.split(' ')).current_dir(dir.path()).output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    let (status, report) = sim("swarm --profile replica --seeds 0..100 --planted server_stream_unsynced --jobs 1");
    assert_eq!(status, Some(1), "{report}");
    assert!(report.contains("replay:  cargo run --release -p aidb-sim-node -- run --seed"), "{report}");
    let case = report.lines().find_map(|line| line.trim().strip_prefix("case:")).unwrap().trim();
    let (_, page) = sim(&format!("trace {case} --format html"));
    assert!(page.contains("<th>node 3") && page.contains("client 0 sends") && page.contains("no-progress"));
}

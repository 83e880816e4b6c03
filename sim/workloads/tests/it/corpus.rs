//! Replays every case in `corpus/sim/`.
//!
//! A case that lists planted bugs must fail as recorded when they are enabled, and pass otherwise. If a code change has
//! shifted its schedule, the test searches for a variant that still fails. Cases for real bugs list none and must pass.
#![allow(clippy::disallowed_methods, reason = "reads the corpus, not a database")]

use aidb_workloads::case::Case;
use aidb_workloads::profile::Profile;
use std::path::{Path, PathBuf};

fn cases() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../corpus/sim");
    let mut cases: Vec<PathBuf> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    // Skip the subdirectory with full-node cases, which the `nodes` tests replay.
    cases.retain(|path| path.is_file());
    cases.sort();
    cases
}

#[test]
fn every_case_passes_and_still_detects_its_bugs() {
    let cases = cases();
    assert!(cases.len() >= 3, "the corpus is missing");
    for path in cases {
        let mut case = Case::read(&path).unwrap_or_else(|message| panic!("{message}"));
        let name = path.display();
        if matches!(case.profile, Profile::Cluster | Profile::Raft | Profile::Replicated) && !cfg!(target_os = "linux")
        {
            continue;
        }
        if !case.bites.is_empty() {
            case = case.biting_variant(2000).unwrap_or_else(|| panic!("no variant of {name} finds its bug"));
        }

        case.world.planted.clear();
        if let Some(violation) = case.run().outcome.violation {
            panic!("{name}: {violation}");
        }
    }
}

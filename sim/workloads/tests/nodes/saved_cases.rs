//! Replays the cases in `corpus/sim/node`. Each reproduces a fixed server bug, and names the planted bug that
//! reintroduces it. Touch this file after adding one, so that it gets its test.

use aidb_sim::test_scale::scaled;
use aidb_workloads::case::Case;
use std::path::Path;

/// Most variants of a saved case should detect its bug. A case that needs more attempts is too schedule-dependent.
const VARIANTS_MAX: u64 = 10;

test_each_file::test_each_path! {
    #[ignore = "minutes: run with --ignored, or with `.ci/run kept-cases-1 kept-cases-2`"]
    for ["simcase"] in "corpus/sim/node" as case => passes_and_finds_its_bug
}

fn passes_and_finds_its_bug([path]: [&Path; 1]) {
    aidb_workloads::program::forward_logs();
    let case = Case::read(path).unwrap();
    for number in 0..scaled(2, 20) {
        assert_eq!(case.variant(number).run().outcome.violation, None, "variant {number}");
    }

    let is_found = case.bites.is_empty() || case.biting_variant(VARIANTS_MAX).is_some();
    assert!(is_found, "no variant finds {:?}; pin the case's faults to marks", case.bites);
}

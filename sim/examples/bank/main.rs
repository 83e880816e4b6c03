//! A crash test with a generated workload, which finds each of five planted bugs.
//!
//! ```sh
//! cargo run -p aidb-sim --example bank
//! cargo run -p aidb-sim --example bank -- torn_transfer
//! ```
//!
//! The fuzz target `fuzz/targets/bank.rs` runs the same test.
#![expect(clippy::disallowed_macros, reason = "the derived `Arbitrary` counts its recursion in a thread-local")]

mod bank;

use std::process::ExitCode;

const BUGS: [&str; 5] =
    ["deposit_not_synced", "torn_transfer", "self_transfer_pays", "close_not_logged", "recovery_not_synced"];

fn main() -> ExitCode {
    let mut test = aidb_sim::test(0..1000);
    for bug in std::env::args().skip(1) {
        if !BUGS.contains(&bug.as_str()) {
            eprintln!("usage: bank [{}]", BUGS.join(" | "));
            return ExitCode::FAILURE;
        }
        test = test.plant(bug);
    }
    bank::crash_test(test);
    ExitCode::SUCCESS
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_sim::{Test, roll};
    use std::panic::{AssertUnwindSafe, catch_unwind};

    /// Returns the report of a test, if it fails.
    fn report(test: Test) -> Option<String> {
        catch_unwind(AssertUnwindSafe(|| bank::crash_test(test))).err().map(|panic| *panic.downcast().unwrap())
    }

    /// Stands in for a fuzzer that learns nothing from coverage.
    fn fuzz(attempt: u64) -> Test {
        let data: Vec<u8> = (0..100).map(|index| roll(attempt, "data", index) as u8).collect();
        aidb_sim::fuzz(&data)
    }

    fn assert_small(report: &str) {
        let input = report.lines().find_map(|line| line.strip_prefix("  input: ")).expect(report);
        let faults = report.lines().filter(|line| line.starts_with("    ")).count();
        assert!((1..=5).contains(&input.matches('(').count()) && faults <= 2, "{report}");
    }

    #[test]
    fn bank() {
        bank::crash_test(aidb_sim::test(0..aidb_sim::test_scale::scaled(200, 5000)));
    }

    #[test]
    fn the_bank_survives_any_bytes() {
        bank::crash_test(aidb_sim::fuzz(&[]));
        for attempt in 0..200 {
            bank::crash_test(fuzz(attempt));
        }
    }

    #[test]
    fn seeds_find_and_shrink_each_bug() {
        for bug in BUGS {
            for first in (0..aidb_sim::test_scale::scaled(2, 40)).map(|index| index * 1000) {
                assert_small(&report(aidb_sim::test(first..first + 1000).plant(bug)).expect(bug));
            }
        }
    }

    #[test]
    fn bytes_find_and_shrink_each_bug() {
        for bug in BUGS {
            assert_small(&(0..5000).find_map(|attempt| report(fuzz(attempt).plant(bug))).expect(bug));
        }
    }
}

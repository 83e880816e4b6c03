//! Crash tests for two tokio applications, each with two realistic bugs behind a flag.
//!
//! ```sh
//! cargo run -p aidb-sim --example services -- users 100
//! cargo run -p aidb-sim --example services -- outbox 100 retry_not_idempotent
//! ```

mod outbox;
mod outbox_test;
#[path = "../../../examples/user_service/service.rs"]
mod service;
mod users_test;

use aidb_sim::Sim;
use std::process::ExitCode;

const USAGE: &str = "usage: services users SEEDS [id_outside_transaction | reply_before_durable]
       services outbox SEEDS [retry_not_idempotent | cancelled_between_writes]
SEEDS is a count, or a range such as 100..200.";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if run(&arguments).is_none() {
        eprintln!("{USAGE}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Returns `None` if the arguments are invalid.
fn run(arguments: &[String]) -> Option<()> {
    let [name, seeds, bugs @ ..] = arguments else { return None };
    let (setup, known_bugs): (fn(Sim), _) = match name.as_str() {
        "users" => (users_test::setup, users_test::BUGS),
        "outbox" => (outbox_test::setup, outbox::BUGS),
        _ => return None,
    };
    let (first, end) = seeds.split_once("..").unwrap_or(("0", seeds));
    let mut test = aidb_sim::test(first.parse().ok()?..end.parse().ok()?);
    for bug in bugs {
        test = test.plant(known_bugs.into_iter().find(|known| known == bug)?);
    }
    test.services(setup);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_sim::test_scale::scaled;
    use aidb_sim::{FaultConfig, Rate, Test};
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::process::Command;

    #[test]
    fn users_survive_faults() {
        aidb_sim::test(0..scaled(3, 200)).quiet().services(users_test::setup);
    }

    #[test]
    fn orders_are_billed_exactly_once() {
        aidb_sim::test(0..scaled(3, 200)).quiet().services(outbox_test::setup);
    }

    #[test]
    fn another_process_replays_to_the_same_hash() {
        for test in ["tests::users_survive_faults", "tests::orders_are_billed_exactly_once"] {
            let summary = || {
                let output = Command::new(std::env::current_exe().unwrap()).args([test, "--nocapture"]).output();
                String::from_utf8(output.unwrap().stderr).unwrap()
            };
            let first = summary();
            assert!(first.contains("(hash "), "{first}");
            assert_eq!(first, summary());
        }
    }

    /// Checks that the test fails with `symptom`. A full test run also checks that it shrinks to three faults or fewer.
    fn assert_found(test: Test, setup: fn(Sim), symptom: &str) {
        let test = test.quiet().shrink_runs(scaled(0, 1000));
        let panic = catch_unwind(AssertUnwindSafe(|| test.services(setup))).expect_err("the bug was not found");
        let report = panic.downcast::<String>().unwrap();
        assert!(report.contains(symptom) && !report.contains("differs from run to run"), "{report}");
        if aidb_sim::test_scale::is_whole() {
            let is_small = (1..=3).any(|faults| report.contains(&format!("faults to {faults} in")));
            assert!(is_small || report.contains("without any random fault"), "{report}");
        }
    }

    #[test]
    fn detects_id_assigned_outside_transaction() {
        assert_found(aidb_sim::test(0..100).plant("id_outside_transaction"), users_test::setup, "was lost");
    }

    #[test]
    fn detects_reply_before_write_is_durable() {
        assert_found(aidb_sim::test(0..100).plant("reply_before_durable"), users_test::setup, "was lost");
    }

    #[test]
    fn detects_non_idempotent_retry() {
        assert_found(aidb_sim::test(0..100).plant("retry_not_idempotent"), outbox_test::setup, "billed twice");
    }

    #[test]
    fn detects_handler_cancelled_between_writes() {
        // The only fault is a slow disk, so nothing but a client timeout can interrupt the handler between writes.
        let slow_disk = |_| FaultConfig { stall: Rate::one_in(30), stall_ns_max: 1_000_000_000, ..Default::default() };
        let test = aidb_sim::test(0..100).faults(slow_disk).plant("cancelled_between_writes");
        assert_found(test, outbox_test::setup, "never billed");
    }
}

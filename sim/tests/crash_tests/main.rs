//! Tests what applications' crash tests generate, reach and report, in every mode.
#![expect(clippy::disallowed_methods, reason = "reads reports from the real disk")]
#![expect(clippy::disallowed_macros, reason = "the derived `Arbitrary` counts its recursion in a thread-local")]

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod hermetic;
mod histories;
mod imitations;
mod inputs;
mod nodes;
mod page;
mod processes;
mod programs;
mod reach;
mod readme;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;

const IS_CHILD: &str = "AIDB_SIM_CHILD";

/// Runs a test that must fail with a report that contains all of `expected`, and returns that report.
#[track_caller]
fn assert_fails(expected: &[&str], test: impl FnOnce()) -> String {
    let report = *catch_unwind(AssertUnwindSafe(test)).expect_err("the test passed").downcast::<String>().unwrap();
    assert!(expected.iter().all(|text| report.contains(text)), "expected {expected:?} in:\n{report}");
    assert!(!report.contains("differs from run to run"), "{report}");
    report
}

fn is_child() -> bool {
    std::env::var_os(IS_CHILD).is_some()
}

/// Runs the current test in another process, and returns its standard error.
fn run_child(variables: &[(&str, &str)]) -> String {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([std::thread::current().name().unwrap(), "--exact", "--nocapture"]);
    command.envs([(IS_CHILD, "1"), ("RUST_BACKTRACE", "0")]).envs(variables.iter().copied());
    String::from_utf8(command.output().unwrap().stderr).unwrap()
}

fn sync(path: &str) -> std::io::Result<()> {
    aidb_sim::fs::blocking::File::open(path)?.sync_all()
}

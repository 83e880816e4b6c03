//! A hermetic crash test of a service that makes no concessions to the simulator beyond its imports.
//!
//! A queue stores uploads as files, and leases them to two workers for 30 seconds. The code uses `std::time`, `HashMap`,
//! UUIDs, plain `select!` and graceful shutdown, and has five bugs behind flags.
//!
//! ```sh
//! cargo run -p aidb-sim --example transcoder -- 100
//! cargo run -p aidb-sim --example transcoder -- 1000 stale_lease_accepted
//! ```
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "ordinary application code is the subject")]

mod queue;
mod worker;

use aidb_sim::signal::unix::{SignalKind, signal};
use aidb_sim::{Sim, SimResult, Test};
use queue::{Status, Upload};
use std::collections::HashMap;
use std::process::ExitCode;
use std::time::Duration;
use tokio::time::sleep;
use uuid::Uuid;

const BUGS: [&str; 5] = [
    "upload_not_synced",
    "directory_not_synced",
    "leased_job_not_recovered",
    "stale_lease_accepted",
    "shutdown_reports_partial_output",
];

/// How long a process finishes its work after SIGTERM. Its supervisor would kill it after 30 seconds.
const DRAIN_TIME: Duration = Duration::from_secs(20);

/// Runs `main`, but limits its graceful shutdown, which could otherwise wait forever for a peer that is gone.
async fn with_drain_limit(main: impl Future<Output = SimResult>) -> SimResult {
    let mut terminate = signal(SignalKind::terminate())?;
    let overdue = async {
        terminate.recv().await;
        sleep(DRAIN_TIME).await;
    };
    tokio::select! {
        result = main => result,
        () = overdue => Ok(()),
    }
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some(test) = parse(&arguments) else {
        eprintln!("usage: transcoder SEEDS [{}]", BUGS.join(" | "));
        eprintln!("SEEDS is a count, or a range such as 100..200.");
        return ExitCode::FAILURE;
    };
    test.services(setup);
    ExitCode::SUCCESS
}

fn parse(arguments: &[String]) -> Option<Test> {
    let (seeds, bugs) = arguments.split_first()?;
    let (first, end) = seeds.split_once("..").unwrap_or(("0", seeds));
    let mut test = aidb_sim::test(first.parse().ok()?..end.parse().ok()?).hermetic();
    for bug in bugs {
        test = test.plant(BUGS.into_iter().find(|known| known == bug)?);
    }
    Some(test)
}

fn setup(sim: Sim) {
    // No timeout here is shorter than a second, and longer steps make a run cheaper.
    sim.set_tick(Duration::from_millis(100));
    sim.set_timeout(Duration::from_secs(600));
    sim.host("queue", |_| with_drain_limit(queue::serve()));
    sim.host("worker1", |_| with_drain_limit(worker::work()));
    sim.host("worker2", |_| with_drain_limit(worker::work()));
    sim.client("customer", upload_and_verify(sim));
}

async fn upload_and_verify(sim: Sim) -> SimResult {
    let mut expected = HashMap::new();
    for video in ["first video", "second video"] {
        let upload = Upload { id: Uuid::new_v4().to_string(), video: video.to_owned() };
        worker::call::<()>("upload", &upload).await;
        expected.insert(upload.id, video.to_uppercase());
    }

    // Keep the faults going for long enough that a lease can expire.
    wait_for_outputs(expected.len(), 4).await;
    sim.settle().await;
    sleep(worker::RETRY_DELAY_MAX).await;

    let status = wait_for_outputs(expected.len(), 20).await;
    assert_eq!(status.outputs.len(), expected.len(), "a job never finished");
    assert_eq!(status.outputs, expected, "wrong output");
    assert_eq!(status.charges, expected.len(), "a job was billed twice");
    Ok(())
}

async fn wait_for_outputs(count: usize, attempts: u32) -> Status {
    let mut status: Status = worker::call("status", &()).await;
    for attempt in 1..=attempts {
        if status.outputs.len() < count {
            sleep(attempt.min(4) * Duration::from_secs(5)).await;
            status = worker::call("status", &()).await;
        }
    }
    status
}

#[cfg(all(test, target_os = "linux", target_env = "gnu"))]
mod tests {
    use super::*;
    use aidb_sim::test_scale::{is_whole, scaled};
    use std::panic::{AssertUnwindSafe, catch_unwind};

    #[test]
    fn every_job_is_finished_and_billed_once() {
        let test = aidb_sim::test(0..scaled(4, 500)).hermetic();
        if is_whole() { test } else { test.may_miss("a lease expired") }.services(setup);
    }

    /// To save time, only a full test run shrinks the failure and tries the seeds before `likely_seed`.
    fn assert_found(bug: &str, likely_seed: u64, symptom: &str) {
        let test = aidb_sim::test(scaled(likely_seed, 0)..1000).hermetic().plant(bug).shrink_runs(scaled(0, 1000));
        let panic = catch_unwind(AssertUnwindSafe(|| test.services(setup))).expect_err("the bug was not found");
        let report = panic.downcast::<String>().unwrap();
        assert!(report.contains(symptom) && !report.contains("differs from run to run"), "{report}");
        assert!(!is_whole() || (1..=3).any(|faults| report.contains(&format!("faults to {faults} in"))), "{report}");
    }

    #[test]
    fn detects_upload_not_synced() {
        assert_found("upload_not_synced", 4, "wrong output");
    }

    #[test]
    fn detects_directory_not_synced() {
        assert_found("directory_not_synced", 4, "wrong output");
    }

    #[test]
    fn detects_leased_job_not_recovered() {
        assert_found("leased_job_not_recovered", 1, "never finished");
    }

    #[test]
    fn detects_stale_lease_accepted() {
        assert_found("stale_lease_accepted", 54, "billed twice");
    }

    #[test]
    fn detects_shutdown_reports_partial_output() {
        assert_found("shutdown_reports_partial_output", 27, "wrong output");
    }
}

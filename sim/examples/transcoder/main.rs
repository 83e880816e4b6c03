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

use aidb_sim::{Sim, SimResult, Test};
use queue::{Status, Upload};
use std::collections::HashMap;
use std::process::ExitCode;
use std::time::Duration;
use tokio::time::sleep;
use uuid::Uuid;

/// Each planted bug, and its symptom.
const BUGS: [(&str, &str); 5] = [
    ("upload_not_synced", "wrong output"),
    ("directory_not_synced", "wrong output"),
    ("leased_job_not_recovered", "never finished"),
    ("stale_lease_accepted", "billed twice"),
    ("shutdown_reports_partial_output", "wrong output"),
];

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some(test) = parse(&arguments) else {
        eprintln!("usage: transcoder SEEDS [{}]", BUGS.map(|(bug, _)| bug).join(" | "));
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
        test = test.plant(BUGS.iter().find(|(known, _)| known == bug)?.0);
    }
    Some(test)
}

fn setup(sim: Sim) {
    sim.set_tick(Duration::from_millis(50));
    sim.set_timer_slack(0.03);
    sim.set_timeout(Duration::from_secs(600));
    sim.host("queue", queue::serve);
    sim.host("worker1", worker::work);
    sim.host("worker2", worker::work);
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

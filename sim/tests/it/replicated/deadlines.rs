//! Deadlines on a node that is paused at random points, as a suspended virtual machine is.

use super::scenarios::SECOND;
use super::{finds, open_map};
use aidb::Result;
use aidb::env::Env;
use aidb::replicated::{Cluster, Data};
use aidb_sim::test_scale::scaled;
use aidb_sim::{FaultConfig, Rate, SimEnv, SimNode, Test};
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

const ROUNDS: u32 = 40;
const TIMEOUT: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How many polls may follow a deadline. We count polls rather than time, because a pause stops the caller too.
const LATE_POLLS_MAX: u32 = 5;

/// Polls `wait`, which has just started with a deadline of [`TIMEOUT`], and asserts that it ends on time.
fn assert_ends_on_time(env: &SimEnv, wait: impl Future) {
    let deadline = env.now().after(TIMEOUT);
    let mut wait = pin!(wait);
    let mut late_polls = 0;

    while wait.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        late_polls += u32::from(env.now() > deadline);
        assert!(late_polls <= LATE_POLLS_MAX, "a call overran its deadline");
        env.sleep(POLL_INTERVAL);
    }
}

/// A command that outlasts [`TIMEOUT`].
fn slow(_: &mut Data, _: &[u8]) -> Result<Vec<u8>> {
    SimEnv::default().sleep(2 * TIMEOUT);
    Ok(Vec::new())
}

fn time_out_repeatedly(node: &SimNode, _: &()) -> Result<()> {
    let db = open_map(node, Cluster::over(node.net()).command("slow", slow).timeout(60 * SECOND))?;
    for _ in 0..ROUNDS {
        assert_ends_on_time(&node.env(), db.to_async().with_timeout(TIMEOUT).call("slow", ""));
    }

    node.done();
    db.close()
}

fn run_with_pauses(test: Test) {
    let faults = |_| FaultConfig { pause: Rate::one_in(1), pause_ns_max: 600_000_000, ..FaultConfig::default() };
    test.faults(faults).nodes(1).run(time_out_repeatedly, |_, _| Ok(()));
}

#[test]
fn a_pause_does_not_postpone_a_deadline() {
    run_with_pauses(aidb_sim::test(0..scaled(10, 200)));
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_timer_from_a_stale_clock_is_found() {
    finds("replicated_timer_from_stale_clock", "a call overran its deadline", run_with_pauses);
}

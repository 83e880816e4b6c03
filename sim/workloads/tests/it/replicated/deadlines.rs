//! Deadlines on nodes that are paused at random points, as a suspended virtual machine is.

use super::scenarios::SECOND;
use super::{Map, NODES, open_map};
use aidb::Result;
use aidb::env::Env;
use aidb::replicated::{Cluster, Data};
use aidb_sim::test_scale::scaled;
use aidb_sim::{FaultConfig, Rate, SimNode, Test};
use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

const ROUNDS: u32 = 20;
const TIMEOUT: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How many polls may follow a deadline. We count polls rather than time, because a pause stops the caller too.
const LATE_POLLS_MAX: u32 = 5;

/// A command that outlasts [`TIMEOUT`].
fn slow(_: &mut Data, _: &[u8]) -> Result<Vec<u8>> {
    Env::default().sleep(2 * TIMEOUT);
    Ok(Vec::new())
}

/// Starts calls that time out, and asserts that the last one does so on time.
fn time_out(env: &Env, db: &Map) {
    // Each deadline is earlier than the previous one, so the node keeps resetting its timer and pauses often hit that.
    let mut timeout = TIMEOUT;
    let (mut call, deadline) = loop {
        let call = db.to_async().with_timeout(timeout).call("slow", "");
        let deadline = env.now().after(timeout);
        env.sleep(POLL_INTERVAL);

        timeout = deadline.since(env.now()).saturating_sub(POLL_INTERVAL / 10);
        if timeout < TIMEOUT / 4 {
            break (call, deadline);
        }
    };

    let mut late_polls = 0;
    while Pin::new(&mut call).poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        late_polls += u32::from(env.now() > deadline);
        assert!(late_polls <= LATE_POLLS_MAX, "a call overran its deadline");
        env.sleep(POLL_INTERVAL);
    }
}

fn program(node: &SimNode, _: &()) -> Result<()> {
    let db = open_map(node, Cluster::over(node.net()).command("slow", slow).timeout(60 * SECOND))?;
    for _ in 0..ROUNDS {
        time_out(&node.env(), &db);
    }

    node.done();
    db.close()
}

pub(super) fn run_with_pauses(test: Test) {
    let faults = |_| FaultConfig { pause: Rate::one_in(1), pause_ns_max: 600_000_000, ..FaultConfig::default() };
    test.faults(faults).nodes(NODES).run(program, |_, _| Ok(()));
}

#[test]
fn a_pause_does_not_postpone_a_deadline() {
    run_with_pauses(aidb_sim::test(0..scaled(10, 200)));
}

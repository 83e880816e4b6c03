//! Checks that one wrong clock cannot shorten a TTL, even if it is one of only two that are running.
//!
//! The model measures TTLs in cluster time, so it cannot see that time jump. This check restarts two nodes of a new
//! cluster after an outage, one of them with a wrong clock, and writes a key before the third node settles the dispute.
//!
//! **Tripped by** `replicated_clock_dispute_ignored`.

use crate::base::chooser::Salted;
use crate::host::world;
use crate::{SimEnv, SimNet, roll};
use aidb::env::Env;
use aidb::replicated::{Cluster, Replicated};
use aidb::{Options, Result};
use std::time::Duration;

const TTL: Duration = Duration::from_secs(60);
const OUTAGE: Duration = Duration::from_secs(120);
/// Clock errors that put a node before the last write, within the outage, and in the future.
const ERRORS_SECONDS: [i64; 3] = [-3600, -100, 3600];
/// Time for the nodes to compare their clocks.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// Runs the check. All nodes must have stopped, and the random faults must have ended.
pub(super) fn check(env: &SimEnv) {
    match key_survives(env) {
        Ok(true) => {}
        Ok(false) => env.violation("wrong-expiry", "one wrong clock made a key expire early"),
        Err(error) => env.violation("no-progress", format!("a call failed because of one wrong clock; {error}")),
    }
}

fn key_survives(env: &SimEnv) -> Result<bool> {
    let mut random = Salted::new(roll(world().seed(), "wrong clock", 0));
    let machines = [1, 2, 3].map(|node| world().begin(node));
    let open = |node: u8| {
        let cluster = Cluster::over(SimNet::new(node, 3)).timeout(TTL / 3);
        Replicated::open_in(machines[usize::from(node) - 1].clone(), "/clocks", cluster, Options::default())
    };
    let set_error =
        |node: usize, seconds: i64| world().core.borrow_mut().faults.clocks[node].ahead_us = seconds * 1_000_000;

    for node in 1..=3 {
        set_error(node, 0);
    }
    for db in &[open(1)?, open(2)?, open(3)?] {
        db.put("ready", "yes")?;
    }
    env.sleep(OUTAGE);

    set_error(random.pick(&[1, 2]), random.pick(&ERRORS_SECONDS));
    let majority = [open(1)?, open(2)?];
    majority[0].put_with_ttl("lease", "held", TTL)?;
    let third = open(3)?;
    env.sleep(SETTLE_TIME);
    third.put("ready", "again")?;
    Ok(third.get("lease")?.is_some())
}

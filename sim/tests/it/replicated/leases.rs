//! The checker of the cluster's time and of keys that expire, under clocks that jump and leaders that change.
//!
//! A command grants and renews leases, and notes each deadline and its own time in plain keys. The next command compares:
//!
//! - The time never goes back.
//! - A lease exists exactly until its last deadline.
//!
//! In the end each lease expires without a further call, and a watch sees that.

use super::{finds, number, open_map, seeds, text};
use aidb::Result;
use aidb::env::Env;
use aidb::replicated::{ChangeKind, Cluster, Data};
use aidb_sim::test_scale::scaled;
use aidb_sim::{FaultConfig, Rate, SimNode};
use std::cell::Cell;
use std::time::{Duration, UNIX_EPOCH};

const STEPS: u32 = 12;

/// Grants the lease of a node for some tenths of a second. Returns its findings, which count once the call has committed.
fn grant(data: &mut Data, argument: &[u8]) -> Result<Vec<u8>> {
    let (now_ms, ttl_ms) =
        (data.now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64, 100 * u64::from(argument[1]));
    if now_ms < number(data.get("time")?) {
        return Ok("the time goes back".into());
    }
    for node in 1..=3 {
        match (data.get(format!("lease/{node}"))?, now_ms < number(data.get(format!("deadline/{node}"))?)) {
            (Some(_), false) => return Ok("a lease outlives its deadline".into()),
            (None, true) => return Ok("a lease ends before its deadline".into()),
            _ => {}
        }
    }
    data.put("time", now_ms.to_string())?;
    data.put(format!("deadline/{}", argument[0]), (now_ms + ttl_ms).to_string())?;
    data.put_with_ttl(format!("lease/{}", argument[0]), "", Duration::from_millis(ttl_ms))?;
    Ok(Vec::new())
}

fn program(node: &SimNode, steps: &[Cell<u32>; 3]) -> Result<()> {
    let (env, steps) = (node.env(), &steps[usize::from(node.number()) - 1]);
    let db = open_map(node, Cluster::over(node.net()).command("grant", grant))?;
    while steps.get() < STEPS {
        env.sleep(Duration::from_millis(env.below(800)));
        if env.below(3) == 0 {
            db.hand_over()?;
        }
        let finding = text(db.call("grant", [node.number(), env.below(10) as u8])?);
        assert!(finding.is_empty(), "{finding}");
        steps.set(steps.get() + 1);
    }
    let (view, key) = (db.snapshot()?, format!("lease/{}", node.number()));
    if view.get(&key)?.is_some() {
        assert_eq!(db.watch(key, view.revision()).next().unwrap()?.kind, ChangeKind::Expire);
    }
    drop(view);
    node.done();
    db.close()
}

fn run(test: aidb_sim::Test) {
    let faults = |seed: u64| match FaultConfig::survivable_by_nodes(seed) {
        usual if seed % 2 == 1 => usual,
        usual => FaultConfig { clock: Rate::one_in(1), wall_step_us_max: 20_000_000, ..usual },
    };
    test.faults(faults).nodes(3).run(program, |disks, _| {
        assert_eq!(aidb_sim::map(disks, "/db")?.prefix("lease/").count(), 0, "an expired lease is back");
        Ok(())
    });
}

#[test]
fn a_lease_lasts_until_its_deadline() {
    run(aidb_sim::test(seeds(0..scaled(2, 400))).shrink_runs(20));
}

#[test]
#[ignore = "long: searches seeds"]
fn the_checker_of_leases_finds_its_planted_bugs() {
    finds("replicated_expiry_early", "ends before its deadline", run);
    finds("replicated_schedule_not_loaded", "outlives its deadline", run);
    finds("replicated_time_not_stored", "the time goes back", run);
}

//! Crashes commands that split a large write into several commits, called steps. Each command must take effect entirely
//! or not at all, and leave nothing behind.

use super::support::{fail_everywhere, power_fails, run_with_state, small, with_planted_bug, write_fails};
use aidb::env::Env;
use aidb::lsm::{DB, Options};
use aidb_engine::base::Result;
use aidb_redis::command::{Context, Databases, EngineStore, MemoryStore, Plan, STEP_PLANTED_BUGS, find_command};
use aidb_redis::resp::{Encoder, Protocol};
use aidb_sim::story::{healed, world};
use aidb_sim::{FaultEvent, Outcome, WorldConfig, run};
use std::cell::Cell;
use std::sync::Arc;

const NOW: Context = Context { now_ms: 1, seed: 1 };

/// A request that is completed with 140 numbered items, the stepwise command, and a request that shows its effect.
type Case = (&'static str, &'static str, &'static str, &'static str);

const CASES: &[Case] = &[
    ("ZADD k", "# m#", "ZUNIONSTORE k 2 k k", "ZRANGE k 0 -1 WITHSCORES"),
    ("ZADD k", "# m#", "ZREMRANGEBYRANK k 10 69", "ZRANGE k 0 -1"),
    ("ZADD k", "# m#", "ZPOPMIN k 100", "ZRANGE k 0 -1"),
    ("ZADD k", "# m#", "COPY k other", "ZRANGE other 0 -1"),
    ("GEOADD k", "1.# 2 m#", "GEORADIUS k 1 2 200 km STOREDIST k", "ZRANGE k 0 -1 WITHSCORES"),
    ("SADD k", "m#", "SUNIONSTORE other k", "SMEMBERS other"),
    ("SADD k", "m# n#", "SPOP k 200", "SCARD k"),
    ("RPUSH k", "# x x x", "LREM k 0 x", "LRANGE k 0 -1"),
    ("RPUSH k", "#", "SORT k DESC STORE k", "LRANGE k 0 -1"),
    ("BITFIELD k", "SET u8 1#00 # SET u8 300000 1", "BITOP NOT k k", "DIGEST k"),
];

/// A removal with enough point deletes for the engine to attach them to its memtable as a run.
fn bulk_removal() -> Case {
    ("RPUSH k", "# x ".repeat(30).leak().trim_end(), "LREM k 0 x", "LRANGE k 0 -1")
}

/// Opens an engine on which a few dozen elements fill a step.
fn open(env: &Env) -> Result<Databases> {
    let small_steps = ["cmd.step_bytes", "cmd.sort_run_bytes", "cmd.batched_result_bytes"].map(|name| (name, 3000));
    let limits = small_steps.into_iter().chain([("cmd.step_operations", 20)]);
    aidb_sim::host::world().machines.borrow_mut().get(0).limits.extend(limits);
    let options = Options { memtable_bytes: 64 << 10, wal_segment_bytes: 64 << 10, block_bytes: 4096, ..small() };
    Databases::open(Arc::new(EngineStore::new(DB::open_in(env.clone(), "/db", options)?)), 1)
}

/// Runs a request, and returns its reply unless it fails.
fn ask(databases: &Databases, request: &str) -> Option<Vec<u8>> {
    let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
    let (run, spec) = find_command(&args).expect("a known command");
    let mut plan = Plan::new();
    let mut out = Encoder::new(Protocol::Resp2);
    plan.add(spec, &args);
    let mut batch = databases.begin(&mut plan, NOW);
    let _ = batch.execute(0, run, spec, &args, &mut out);
    (batch.commit().is_ok() && out.errors() == 0).then(|| out.bytes().to_vec())
}

/// Returns a scenario that runs a case under faults, restarts, and compares the data with a store that takes no steps.
fn scenario(&(front, item, command, read): &Case) -> impl Fn(&WorldConfig) -> Outcome + use<> {
    let fill = (0..140).fold(front.to_owned(), |line, number| line + " " + &item.replace('#', &number.to_string()));
    let model = Databases::open(Arc::new(MemoryStore::new()), 1).unwrap();
    let states = ["DBSIZE", &fill, command].map(|request| ask(&model, request).and(ask(&model, read)).unwrap());
    assert_ne!(states[1], states[2], "{command} has no effect");

    move |config| {
        let requests = [fill.clone(), command.to_owned()];
        let states = states.clone();
        run(config, move |harness| {
            let synced = run_with_state(harness, move |env, synced: &Cell<usize>| {
                let databases = open(env).ok()?;
                for request in &requests {
                    ask(&databases, request)?;
                    databases.sync().ok()?;
                    synced.set(synced.get() + 1);
                }
                Some(())
            })
            .get();
            healed(harness, move |env| -> Result<()> {
                let databases = open(env)?;
                databases.remove_expired(&mut Plan::new(), NOW, 10, &mut |_| ())?;
                assert_eq!(databases.check()?, Vec::<String>::new());
                assert_eq!(databases.store().walk(b"\0copy", b"\0copz", false)?.key(), None, "a marker is left");
                assert!(states[synced..].contains(&ask(&databases, read).unwrap()), "{command} is partial or lost");
                Ok(())
            });
        })
    }
}

fn faults(io: u64) -> Vec<FaultEvent> {
    vec![FaultEvent::process_crash(io, true), power_fails(io, true), write_fails(io)]
}

#[test]
fn a_stepwise_store_survives_crashes() {
    assert_eq!(fail_everywhere(None, scenario(&CASES[0]), |io| vec![FaultEvent::process_crash(io, true)]), None);
}

#[test]
#[ignore = "long: run with --ignored"]
fn stepwise_commands_survive_a_fault_at_every_step() {
    for case in CASES.iter().chain([&bulk_removal()]) {
        let scenario = scenario(case);
        let calm = scenario(&world(Vec::new()));
        assert_eq!(calm.violation, None, "{case:?}");
        for event in (0..calm.mutating_ios).flat_map(faults) {
            assert_eq!(scenario(&world(vec![event])).violation, None, "{case:?}: {event:?}");
        }
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn planted_bugs_of_stepwise_commands_are_found() {
    for (bug, _) in STEP_PLANTED_BUGS {
        assert!(
            CASES.iter().any(|case| fail_everywhere(Some(bug), scenario(case), faults).is_some()),
            "{bug} is not found"
        );
    }

    // A kept marker shows that a case writes steps. The second one deletes in place.
    let config = with_planted_bug(Some("cmd_step_marker_kept"), world(Vec::new()));
    for (number, case) in CASES.iter().enumerate() {
        assert_eq!(scenario(case)(&config).violation.is_some(), number != 1, "{case:?}");
    }
}

//! A replica applies a stream under crashes and power losses: its data always has exactly the commands before its
//! position.

use super::support::{fail_everywhere, power_fails, small};
use aidb::base::Result;
use aidb::command::db::{Follower, find_command};
use aidb::command::{Context, Databases, EngineStore, FOLLOW_PLANTED_BUGS, Plan};
use aidb::lsm::Engine;
use aidb::persistence::append_only::format::{Found, parse, put_command};
use aidb::replication::ReplicationId;
use aidb::resp::{Encoder, Protocol};
use aidb_sim::story::{healed, process};
use aidb_sim::{FaultEvent, Loss, Outcome, SimEnv, WorldConfig, run};
use std::sync::Arc;

/// A time at which the key `due` has expired.
const LATER: Context = Context { now_ms: 1_000_000_000_000_000, seed: 1 };
const ROUNDS: usize = 6;

/// Returns the stream of a master. A command applied twice or never changes a counter.
fn stream() -> Vec<u8> {
    let round = [
        &["SELECT", "1"][..],
        &["INCR", "count"],
        &["APPEND", "text", "x"],
        &["MULTI"],
        &["INCR", "left"],
        &["INCR", "right"],
        &["EXEC"],
        &["SELECT", "0"],
        &["INCR", "count"],
        &["SET", "due", "1", "PXAT", "1000000"],
        &["APPEND", "due", "2"],
    ];

    let mut bytes = Vec::new();
    for command in (0..ROUNDS).flat_map(|_| &round) {
        put_command(&mut bytes, command);
    }
    bytes
}

fn open(env: &SimEnv) -> Result<Databases<SimEnv>> {
    Databases::open(Arc::new(EngineStore::new(Engine::open_in(env.clone(), "/db", small())?)), 2)
}

/// Runs a command as a client does, and returns its reply.
fn ask(databases: &Databases<SimEnv>, context: Context, db: usize, words: &[&str]) -> String {
    let args: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
    let (run, spec) = find_command(&args).expect("a known command");
    let mut plan = Plan::new();
    let mut out = Encoder::new(Protocol::Resp2);
    plan.add(spec, &args);
    let mut batch = databases.begin(&mut plan, context);
    let _ = batch.execute(db, run, spec, &args, &mut out);
    batch.commit().expect("a read writes nothing");
    String::from_utf8_lossy(out.bytes()).into_owned()
}

/// Applies the stream from the stored position on. A client reads meanwhile, and maintenance runs.
fn life(env: &SimEnv) -> Result<()> {
    let databases = open(env)?;
    let stream = stream();
    let now = Context { now_ms: 0, ..LATER };
    let pair = ["left", "right"].map(|key| ask(&databases, now, 1, &["GET", key]));
    assert_eq!(pair[0], pair[1], "half of a transaction is there");
    let term = databases.follow(Some(("master".to_owned(), 6379)), ReplicationId([1; 20]))?;
    let position = databases.stream_state()?.map(|(position, _)| position).unwrap_or_default();
    let mut follower = Follower::new(env.clone(), &databases, term, position.database, find_command);
    let mut at = position.offset as usize;
    let mut args = Vec::new();

    while at < stream.len() {
        let Ok(Found::Command(bytes)) = parse(&stream[at..], &mut args) else { panic!("a command begins at {at}") };
        let words: Vec<&[u8]> = args.iter().map(|arg| &stream[at..][arg.clone()]).collect();
        assert!(follower.take(&words).expect("it can be applied"));
        at += bytes;
        if follower.may_commit() && !follower.is_empty() {
            let diverged = follower.commit(at as u64, &mut |_| ())?;
            assert_eq!(diverged, Some(Vec::new()));
            assert_eq!(ask(&databases, LATER, 0, &["GET", "due"]), "$-1\r\n", "clients see no expired key");
            databases.remove_expired(&mut Plan::new(), LATER, 10, &mut |_| ())?;
        }
    }
    databases.store().sync()
}

/// Checks the data after the whole stream.
fn check(env: &SimEnv) -> Result<()> {
    life(env)?;
    let databases = open(env)?;
    assert_eq!(databases.check()?, Vec::<String>::new());
    let now = Context { now_ms: 0, ..LATER };
    for (db, key, value) in [
        (0, "count", ROUNDS.to_string()),
        (0, "due", "12".to_owned()),
        (1, "count", ROUNDS.to_string()),
        (1, "text", "x".repeat(ROUNDS)),
        (1, "left", ROUNDS.to_string()),
        (1, "right", ROUNDS.to_string()),
    ] {
        assert_eq!(ask(&databases, now, db, &["GET", key]), format!("${}\r\n{value}\r\n", value.len()), "{db} {key}");
    }
    Ok(())
}

fn story(config: &WorldConfig) -> Outcome {
    run(config, |harness| {
        process(harness, life);
        harness.power_loss(Loss::ALL);
        healed(harness, check);
    })
}

/// Returns the first violation over every crash at every operation.
fn wrong(planted: Option<&str>) -> Option<String> {
    fail_everywhere(planted, story, |io| {
        vec![FaultEvent::process_crash(io, false), FaultEvent::process_crash(io, true), power_fails(io, true)]
    })
}

#[test]
fn a_replica_applies_each_command_once() {
    assert_eq!(wrong(None), None);
}

#[test]
#[ignore = "long: run with --ignored"]
fn planted_bugs_of_replicas_are_found() {
    for (bug, _) in FOLLOW_PLANTED_BUGS {
        assert!(wrong(Some(bug)).is_some(), "{bug} is not found");
    }
}

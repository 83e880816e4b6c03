//! Crashes a replica while it applies a replication stream. Its data must always reflect exactly the commands before
//! its stored offset.

use super::support::{fail_everywhere, power_fails, small};
use aidb::lsm::DB;
use aidb_engine::base::Result;
use aidb_env::Env;
use aidb_redis::command::db::Follower;
use aidb_redis::command::{Context, Databases, EngineStore, FOLLOW_PLANTED_BUGS, Plan, find_command};
use aidb_redis::persistence::append_only::format::{Found, parse, put_command};
use aidb_redis::psync::ReplicationId;
use aidb_redis::resp::{Encoder, Protocol};
use aidb_sim::story::{healed, process};
use aidb_sim::{FaultEvent, Loss, Outcome, WorldConfig, run};
use std::sync::Arc;

/// A time at which the key `due` has expired.
const AFTER_EXPIRY: Context = Context { now_ms: 1_000_000_000_000_000, seed: 1 };
const ROUNDS: usize = 6;

/// Builds a replication stream with counters that reveal any skipped or repeated command.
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

fn open(env: &Env) -> Result<Databases> {
    Databases::open(Arc::new(EngineStore::new(DB::open_in(env.clone(), "/db", small())?)), 2)
}

/// Runs a client command and returns its reply.
fn query(databases: &Databases, context: Context, db: usize, words: &[&str]) -> String {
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

/// Resumes the stream from the stored offset, interleaving client reads and active expiry.
fn apply_stream(env: &Env) -> Result<()> {
    let databases = open(env)?;
    let stream = stream();
    let now = Context { now_ms: 0, ..AFTER_EXPIRY };
    let pair = ["left", "right"].map(|key| query(&databases, now, 1, &["GET", key]));
    assert_eq!(pair[0], pair[1], "a transaction was partially applied");
    let term = databases.follow(Some(("master".to_owned(), 6379)), ReplicationId([1; 20]))?;
    let position = databases.stream_state()?.map(|(position, _)| position).unwrap_or_default();
    let mut follower = Follower::new(env.clone(), &databases, term, position.database, find_command);
    let mut offset = position.offset as usize;
    let mut args = Vec::new();

    while offset < stream.len() {
        let Ok(Found::Command(bytes)) = parse(&stream[offset..], &mut args) else {
            panic!("expected a command at {offset}")
        };
        let words: Vec<&[u8]> = args.iter().map(|arg| &stream[offset..][arg.clone()]).collect();
        assert!(follower.take(&words).expect("the command should apply"));
        offset += bytes;
        if follower.may_commit() && !follower.is_empty() {
            let diverged = follower.commit(offset as u64, &mut |_| ())?;
            assert_eq!(diverged, Some(Vec::new()));
            assert_eq!(
                query(&databases, AFTER_EXPIRY, 0, &["GET", "due"]),
                "$-1\r\n",
                "clients must not see expired keys"
            );
            databases.remove_expired(&mut Plan::new(), AFTER_EXPIRY, 10, &mut |_| ())?;
        }
    }
    databases.store().sync()
}

/// Applies the rest of the stream and checks the final data.
fn check(env: &Env) -> Result<()> {
    apply_stream(env)?;
    let databases = open(env)?;
    assert_eq!(databases.check()?, Vec::<String>::new());
    let now = Context { now_ms: 0, ..AFTER_EXPIRY };
    for (db, key, value) in [
        (0, "count", ROUNDS.to_string()),
        (0, "due", "12".to_owned()),
        (1, "count", ROUNDS.to_string()),
        (1, "text", "x".repeat(ROUNDS)),
        (1, "left", ROUNDS.to_string()),
        (1, "right", ROUNDS.to_string()),
    ] {
        assert_eq!(query(&databases, now, db, &["GET", key]), format!("${}\r\n{value}\r\n", value.len()), "{db} {key}");
    }
    Ok(())
}

fn scenario(config: &WorldConfig) -> Outcome {
    run(config, |harness| {
        process(harness, apply_stream);
        harness.power_loss(Loss::ALL);
        healed(harness, check);
    })
}

/// Injects each kind of crash at every disk operation, and returns the first violation.
fn first_violation(planted: Option<&str>) -> Option<String> {
    fail_everywhere(planted, scenario, |io| {
        vec![FaultEvent::process_crash(io, false), FaultEvent::process_crash(io, true), power_fails(io, true)]
    })
}

#[test]
fn a_replica_applies_each_command_once() {
    assert_eq!(first_violation(None), None);
}

#[test]
#[ignore = "long: run with --ignored"]
fn detects_planted_replica_bugs() {
    for (bug, _) in FOLLOW_PLANTED_BUGS {
        assert!(first_violation(Some(bug)).is_some(), "{bug} was not detected");
    }
}

//! Tests that replaying the command log at any time reproduces the databases.

use super::*;
use crate::command::Replayer;
use crate::command::db::Eviction;
use crate::command::model::eviction::{MaxMemory, Policy};
use crate::command::transfer::append_only::BASE_MS;
use crate::command::transfer::dump;
use crate::persistence::append_only::load::TailPolicy;
use crate::persistence::append_only::{CommandLog, Files, LogPaths, load_aof};
use aidb_env::Env;

fn paths(dir: &tempfile::TempDir) -> LogPaths {
    LogPaths {
        data_dir: dir.path().to_path_buf(),
        dir_name: "appendonlydir".into(),
        file_name: "appendonly.aof".into(),
    }
}

/// Replays the log in `dir` into in-memory databases, which then keep appending to it.
pub(super) fn logged(dir: &tempfile::TempDir, now_ms: u64) -> Client {
    let mut client = memory();
    let paths = paths(dir);
    client.context.now_ms = now_ms;
    let files = Files::find(&Env::current(), &paths).expect("a manifest");
    let mut replayer = Replayer::new(Env::current(), &client.databases, now_ms);
    let loaded = files
        .load(&Env::current(), &paths, TailPolicy { allow_torn: false, corrupt_bytes_limit: None }, &mut replayer)
        .expect("the log is intact");
    let log = CommandLog::open(Env::current(), paths, files, &loaded).expect("a free directory");
    client.databases.change_log(|current| *current = Some(Arc::new(log)));
    client
}

impl Client {
    /// Describes every key in every database, including its type, expiry and value.
    fn content(&mut self) -> Vec<String> {
        let mut content = Vec::new();
        for db in 0..DATABASES {
            self.db = db;
            let mut keys = self.reply("KEYS *").into_array();
            keys.sort();
            content.extend(keys.into_iter().map(|key| format!("{db} {}", self.describe(&key.into_bulk()))));
        }
        content
    }

    fn describe(&mut self, key: &[u8]) -> String {
        let mut query = |before: &str, after: &str| self.reply_to(&words(&format!("{before} {} {after}", quote(key))));
        let Reply::Line(kind) = query("TYPE", "") else { panic!("a type") };
        let sorted = |mut replies: Vec<Reply>| {
            replies.sort();
            Reply::Array(replies)
        };
        let value = match kind.as_str() {
            "+string" => query("GET", ""),
            "+list" => query("LRANGE", "0 -1"),
            "+set" => sorted(query("SMEMBERS", "").into_array()),
            "+zset" => query("ZRANGE", "0 -1 WITHSCORES"),
            "+hash" => {
                let cells = query("HGETALL", "").into_array();
                let timed = cells.chunks(2).map(|field| {
                    let time = query("HPEXPIRETIME", &format!("FIELDS 1 {}", quote(&field[0].clone().into_bulk())));
                    Reply::Array([field, &[time]].concat())
                });
                sorted(timed.collect())
            }
            "+stream" => query("XINFO STREAM", "FULL COUNT 0"),
            _ => query("DUMP", ""),
        };

        // Omit consumer activity times, which are not logged.
        let mut rendered = String::new();
        let mut is_time = false;
        for line in value.render(0).lines() {
            rendered.push_str(if is_time { "" } else { line });
            is_time = kind == "+stream" && ["\"seen-time\"", "\"active-time\""].contains(&line.trim());
        }
        format!("{} {kind} {} {rendered}", quote(key), query("PEXPIRETIME", "").render(0))
    }
}

/// Asserts that replaying the log reproduces the original data, both now and after more keys have expired.
pub(super) fn assert_reloads(mut before: Client, dir: &tempfile::TempDir) {
    // Detach the log so that later expirations are not recorded.
    before.databases.change_log(|log| *log = None);
    for _ in 0..3 {
        let mut after = logged(dir, before.context.now_ms);
        assert_eq!(after.content(), before.content());
        after.check();
        before.context.now_ms += 900;
    }
}

/// Rewrites the log with the current data: as an RDB file, or as commands.
pub(super) fn rewrite_log(client: &Client, has_snapshot: bool) {
    let databases = &client.databases;
    let log = databases.command_log().expect("logging is enabled");
    let prepared = log.prepare().expect("the disk is writable");
    let frozen = databases.freeze_with_log(BASE_MS, |_| log.switch(prepared));
    let (switched, snapshot) = frozen.expect("the test store does not fail");
    if has_snapshot {
        dump::save_front(&Env::current(), &snapshot, &switched.base).expect("the disk is writable");
    } else {
        dump::save_commands(&Env::current(), &snapshot, &switched.base).expect("the disk is writable");
    }
    log.finish(switched, has_snapshot).expect("the disk is writable");
}

#[test]
#[ignore = "long: run with --ignored"]
fn scripts_round_trip_through_the_log() {
    for (path, script) in scripts() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut client = logged(&dir, START_MS);
        assert_same(&path, &script, &replay(&mut client, &script));
        rewrite_log(&client, true);
        // No command can recreate a pending entry for a deleted message.
        if !path.to_string_lossy().contains("stream") {
            rewrite_log(&client, false);
        }
        assert_reloads(client, &dir);
    }
}

#[test]
fn a_result_stored_over_an_expired_key_survives_replay() {
    for request in
        ["ZUNIONSTORE to 1 zset AGGREGATE COUNT", "ZINTERSTORE to 1 zset AGGREGATE COUNT", "BITOP ONE to text"]
    {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut client = logged(&dir, START_MS);
        for line in ["ZADD zset 1 a", "SET text a", "SET to old PX 1"] {
            client.reply(line);
        }
        client.context.now_ms += 5;
        client.reply(request);
        assert_eq!(client.content().len(), 3, "{request}");
        assert_reloads(client, &dir);
    }
}

#[test]
fn a_rewrite_keeps_a_hash_whose_fields_have_expired() {
    for has_snapshot in [true, false] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut client = logged(&dir, START_MS);
        client.run_all("SET to old;HSET h f v;HPEXPIRE h 1 FIELDS 1 f");
        client.context.now_ms += 5;
        rewrite_log(&client, has_snapshot);
        assert_eq!(client.run_all("RENAME h to"), "+OK\n");
        assert_reloads(client, &dir);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: scaled(10, 24) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn log_replay_reproduces_any_workload(steps in prop::collection::vec(step(), 1..40)) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut client = logged(&dir, START_MS);
        for (number, step) in steps.iter().enumerate() {
            client.step(step);
            if number % 10 == 9 {
                rewrite_log(&client, number % 20 == 9);
            }
        }
        assert_reloads(client, &dir);
    }
}

#[test]
fn nondeterministic_commands_are_logged_as_their_effects() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut client = logged(&dir, 5000);
    let requests = "SADD s a;SPOP s;SPOP s;SET k 1 EX 5 NX EX 10;GETEX k PX 1 PX 7;EXPIRE k -1;SET f 1;INCRBYFLOAT f 0.5;GET f;RPUSH l x;BLPOP none l 0;\
                    HSET h a 1 b 2;HPEXPIRE h 1 FIELDS 1 a;SET t 1 PX 5;SADD t a;DEL none";
    client.run_all(requests);
    client.context.now_ms += 5;
    client.run(&["HGET", "h", "b"]);
    client.run(&["APPEND", "t", "2"]);
    drop(client);
    let log = load_aof(&Env::current(), dir.path().join("appendonlydir/appendonly.aof.1.incr.aof"))
        .expect("the log is intact");
    let expected = "SELECT 0;SADD s a;SREM s a;SET k 1 PXAT 15000;PEXPIREAT k 5007;DEL k;SET f 1;SET f 1.5 KEEPTTL;RPUSH l x;\
                    LPOP l;HSET h a 1 b 2;HPEXPIREAT h 5001 FIELDS 1 a;SET t 1 PXAT 5005;HDEL h a;\
                    MULTI;DEL t;APPEND t 2;EXEC";
    assert_eq!(log.iter().map(|command| command.join(" ")).collect::<Vec<_>>().join(";"), expected);
}

/// With `leave-out-types`, replaying one of these commands without its source would delete the destination.
#[test]
fn copying_or_renaming_an_expired_key_is_not_logged() {
    for request in
        ["COPY draft live REPLACE", "COPY draft live DB 1 REPLACE", "RENAME draft live", "RENAMENX draft live"]
    {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut client = logged(&dir, 5000);
        client.run_all("SET draft new PX 1");
        client.context.now_ms += 5;
        client.run_all(request);
        client.run_all("GET draft");
        drop(client);

        let log = load_aof(&Env::current(), dir.path().join("appendonlydir/appendonly.aof.1.incr.aof"))
            .expect("the log is intact");
        let log: Vec<_> = log.iter().map(|command| command.join(" ")).collect();
        assert_eq!(log, ["SELECT 0", "SET draft new PXAT 5001", "DEL draft"], "{request}");
    }
}

/// Keys that expire during a load are missing both in the databases and in the log.
#[test]
fn a_reload_logs_expirations() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut client = logged(&dir, START_MS);
    client.run_all("SET k 1 PX 5;HSET h a 1 b 1;HPEXPIRE h 5 FIELDS 1 a;HSET gone a 1;HPEXPIRE gone 5 FIELDS 1 a");
    client.context.now_ms += 5;
    let path = dir.path().join("dump.rdb");
    let snapshot = client.databases.freeze(client.context.now_ms).expect("the test store does not fail");
    dump::save(&Env::current(), &[snapshot], &path, Default::default(), &mut |_| Ok(())).expect("the disk is writable");
    dump::load(&Env::current(), &client.databases, &path, client.context, &mut |_, _| ()).expect("the file is intact");
    client.run_all("APPEND k 2;HSETNX h a 2;HSETNX gone b 2");
    let now_ms = client.context.now_ms;
    client.databases.change_log(|log| *log = None);
    assert_eq!(logged(&dir, now_ms).content(), client.content());
}

#[test]
fn evictions_are_logged() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut client = logged(&dir, START_MS);
    let policy = Policy::find("allkeys-random").expect("a policy");
    client.databases.set_max_memory(MaxMemory { bytes: 100_000, policy, samples: 5, ..MaxMemory::default() });
    for number in 0..2000 {
        client.run(&["SET", &format!("key:{number}"), &"v".repeat(100)]);
        let eviction = client.databases.evict(client.context, 200, u64::MAX, &mut |_| {});
        assert_eq!(eviction.expect("room on the disk"), Eviction::Enough);
    }
    assert!(client.databases.stats().evicted_keys.load(Ordering::Relaxed) > 1000);
    assert_reloads(client, &dir);
}

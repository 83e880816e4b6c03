//! Tests aspects of Redis 8 and Valkey 9 commands that reply scripts cannot cover: how they are logged, and the
//! variants that only masters send.

use super::logged::logged;
use super::*;
use crate::command::Replayer;
use crate::persistence::append_only::{Replay, load_aof};
use aidb_env::Env;

/// Runs `setup` and then `request`. Returns the commands logged for `request`, omitting `MULTI` and `EXEC`.
fn logged_as(setup: &str, request: &[&[u8]]) -> String {
    let dir = tempfile::tempdir().unwrap();
    let mut client = logged(&dir, 5000);
    client.run_all(&format!("{setup};SET mark 1"));
    client.batch(&[request.to_vec()]);
    drop(client);
    let log = load_aof(&Env::current(), dir.path().join("appendonlydir/appendonly.aof.1.incr.aof")).unwrap();
    let log = log.iter().map(|command| command.join(" ")).skip_while(|command| command != "SET mark 1").skip(1);
    log.filter(|command| command != "MULTI" && command != "EXEC").collect::<Vec<_>>().join(";")
}

const STREAM: &str =
    "XADD x 1 a 1;XADD x 2 a 1;XADD x 3 a 1;XGROUP CREATE x g 0;XREADGROUP GROUP g c STREAMS x >;XACK x g 1 3";

#[test]
fn only_redis_7_commands_are_logged() {
    let hash = "HSET h a 1 b 2;HPEXPIRE h 7 FIELDS 1 a";
    for (setup, request, expected) in [
        (hash, "HSETEX h FXX PX 1 FIELDS 1 b 3", "HSET h b 3;HPEXPIREAT h 5001 FIELDS 1 b"),
        (hash, "HSETEX h KEEPTTL FIELDS 2 a 3 b 4", "HSET h a 3 b 4;HPEXPIREAT h 5007 FIELDS 1 a"),
        (hash, "HSETEX h PXAT 1 FIELDS 1 a 3", "HDEL h a"),
        (hash, "HGETEX h PERSIST FIELDS 2 a b", "HPERSIST h FIELDS 1 a"),
        (hash, "HGETDEL h FIELDS 2 a c", "HDEL h a"),
        (hash, "HPEXPIRE h 9 FIELDS 2 a b NX", "HPEXPIREAT h 5009 FIELDS 1 b"),
        ("SET k ex", "SET k 5 IFEQ ex PX 1 GET", "SET k 5 PXAT 5001"),
        ("SET k 1", "DELEX k IFNE 2", "DEL k"),
        ("SET k 1", "MSETEX 2 a 1 b 2 NX KEEPTTL", "SET a 1 KEEPTTL;SET b 2 KEEPTTL"),
        ("SET k 1", "INCREX k BYINT 9 UBOUND 5 SATURATE PX 1", "SET k 5 PXAT 5001"),
        ("SET k c;SET l a", "BITOP ANDOR d k l", "SET d a"),
        ("SADD s a", "ZUNIONSTORE z 2 s s AGGREGATE COUNT", "DEL z;ZADD z 2 a"),
        (STREAM, "XDELEX x DELREF IDS 2 2 9", "XACK x g 2-0;XDEL x 2-0"),
        (STREAM, "XTRIM x ACKED MAXLEN 0", "XTRIM x MAXLEN 2;XDEL x 3-0"),
        (STREAM, "XADD x MAXLEN ~ 0 * a 1", "XADD x 5000-0 a 1;XTRIM x MAXLEN 0"),
        (STREAM, "XREADGROUP GROUP g c CLAIM 0 STREAMS x >", "XCLAIM x g c 0 2-0 TIME 5000 RETRYCOUNT 2 FORCE JUSTID"),
    ] {
        assert_eq!(logged_as(setup, &split(request)), expected);
    }
}

#[test]
fn restored_keys_are_logged_for_every_replica() {
    let payload = |value: &[u8], version: u8| [value, &[version], &[0; 9]].concat();
    let fields = payload(b"\x18\x70\x17\0\0\0\0\0\0\x02\x01\x01a\x01b\0\x01c\x01d", 12);
    let expected = "DEL h;HSET h a b;HPEXPIREAT h 6000 FIELDS 1 a;HSET h c d;PEXPIREAT h 5001";
    assert_eq!(logged_as("DEL h", &[b"RESTORE", b"h", b"1", &fields]), expected);
    assert_eq!(
        logged_as("SET k 1", &[b"RESTORE", b"k", b"1", &payload(b"\0\x01v", 9), b"REPLACE", b"ABSTTL"]),
        "DEL k"
    );
}

#[test]
fn idle_entries_are_claimed_before_new_ones() {
    let mut client = memory();
    client.run_all("XADD x 1 a 1;XADD x 2 a 2;XADD x 3 a 3;XGROUP CREATE x g 0;XREADGROUP GROUP g c STREAMS x >");
    client.context.now_ms += 10;
    client.run_all("XCLAIM x g c 0 1;XNACK x g FATAL IDS 1 3;XADD x 4 a 4;XADD x 5 a 5");
    client.context.now_ms += 5;
    let reply = client.run_all("XREADGROUP GROUP g d CLAIM 15 COUNT 3 STREAMS x >");
    let ids_and_counters: Vec<&str> = reply.lines().map(str::trim).filter(|line| line.contains([':', '-'])).collect();
    let unowned_idle_time = format!(":{}", client.context.now_ms);
    let max_deliveries = format!(":{}", i64::MAX);
    assert_eq!(
        ids_and_counters,
        ["\"3-0\"", &unowned_idle_time, &max_deliveries, "\"2-0\"", ":15", ":1", "\"4-0\"", ":0", ":0"]
    );
    client.check();
}

/// Replays requests as if from a log, stopping at the first one that is rejected.
fn replay_log(client: &Client, requests: &str) -> Result<(), String> {
    let mut replayer = Replayer::new(Env::current(), &client.databases, START_MS);
    for request in requests.split(';') {
        replayer.command(&split(request))?;
    }
    Ok(())
}

#[test]
fn replication_only_syntax_is_applied_but_rejected_from_clients() {
    let mut client = memory();
    for request in [
        "XADD x LIMIT 1 MAXLEN = 9 1-1 a 1",
        "XADD x IDMP p 1 2-1 a 1",
        "XADD x IDMP p 1 * a 1",
        "XADD x IDMPAUTO p 3-1 a 1",
        "XCFGSET x IDMP-MAXSIZE 5",
        "XTRIM x LIMIT 1 MINID = 3",
        "HSETEX h EX 1 PXAT 9223372036854775807 FIELDS 1 a 1",
    ] {
        assert!(client.run_all(request).starts_with("-ERR"), "{request}");
        assert_eq!(replay_log(&client, request), Ok(()));
    }
    assert_eq!(client.run_all("XRANGE x - +"), "*1\n  *2\n    \"3-1\"\n    *2\n      \"a\"\n      \"1\"\n");
    assert_eq!(client.run_all("HPEXPIRETIME h FIELDS 1 a"), format!("*1\n  :{}\n", i64::MAX));
}

#[test]
fn replay_aborts_on_a_malformed_command() {
    let client = memory();
    assert_eq!(replay_log(&client, "SET k v LATER 1"), Err("'set' cannot be applied: ERR syntax error".to_owned()));
    assert!(replay_log(&client, "INCR k 1").unwrap_err().contains("wrong number of arguments for 'incr'"));
    assert_eq!(replay_log(&client, "SET k v;LPUSH k a"), Ok(()), "Redis loads such a log");
}

#[test]
fn features_are_recorded_and_unknown_ones_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let store = plain_engine(&dir);
    let mut client = Client::new(store.clone());
    for (requests, is_marked) in [(STREAM, false), ("XNACK x g FAIL IDS 1 2", true)] {
        client.run_all(requests);
        assert_eq!(store.get(b"\0featurestream-xnack").unwrap().is_some(), is_marked);
    }

    client.check();
    Client::new(store.clone());
    let mut writes = aidb_engine::WriteBatch::new();
    writes.put(b"\0featurematrices", "");
    store.write(&mut writes).unwrap();
    let opened = Databases::open(store.clone(), 1).map(drop);
    for result in [opened, crate::command::db::DatabaseSnapshot::of(store, 0).map(drop)] {
        assert!(result.unwrap_err().to_string().contains("lacks: matrices;"));
    }
}

//! Migrates a live Redis into a three-process cluster while its leaders are killed. One full resync must suffice, and
//! no command may be applied twice.
//!
//! The tests need `redis-server`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::collections::BTreeSet;
use std::net::SocketAddr;

use redis::{Connection, Value};

use crate::cluster::{Cluster, until};
use crate::commands::{Redis, shown};
use crate::differential::{ask, connect};
use crate::replica::{DATABASES, Writer, content, info};

const LIBRARY: &str = "#!lua name=first\nredis.register_function('one', function() return 1 end)";
const LATER_LIBRARY: &str = "#!lua name=later\nredis.register_function('two', function() return 2 end)";

/// Starts a master that begins full resyncs immediately and keeps the whole stream in its backlog.
fn master() -> (Redis, Connection) {
    let master = Redis::start();
    let mut client = connect(master.address, "resp3");
    ask(&mut client, &["CONFIG", "SET", "repl-diskless-sync-delay", "0", "repl-backlog-size", "64mb"])
        .expect("settings");
    (master, client)
}

fn running(cluster: &Cluster) -> Vec<SocketAddr> {
    cluster.nodes.iter().flatten().map(|node| node.address).collect()
}

/// Asks a node on a new connection. `None` if it refuses or ends the connection, as it does while it has no leader.
fn try_ask(node: SocketAddr, request: &[&str]) -> Option<Value> {
    let client = redis::Client::open(format!("redis://{node}/")).expect("a URL");
    ask(&mut client.get_connection().ok()?, request).ok()
}

fn figure(node: SocketAddr, field: &str) -> Option<String> {
    let text = shown(&try_ask(node, &["INFO", "replication"])?);
    text.lines().find_map(|line| Some(line.strip_prefix(field)?.strip_prefix(':')?.to_owned()))
}

fn order(cluster: &Cluster, host: &str, port: &str) {
    let node = *running(cluster).last().expect("one runs");
    assert_eq!(until(|| try_ask(node, &["REPLICAOF", host, port])), Value::Okay);
}

/// Waits until each node has applied all of the master's commands for the slots that it leads.
fn catch_up(cluster: &Cluster, master: &mut Connection) {
    let offset: u64 = info(master, "replication", "master_repl_offset").parse().expect("a number");
    let has_all = |node: &SocketAddr| {
        figure(*node, "master_link_status").is_some_and(|state| state == "up")
            && figure(*node, "slave_repl_offset").is_some_and(|at| at.parse::<u64>().expect("a number") >= offset)
    };
    until(|| running(cluster).iter().all(has_all).then_some(()));
}

/// Writes to keys of all slots. A command that is applied twice, or never, changes a value.
fn write(master: &mut Connection, round: usize) {
    let mut pipeline = redis::pipe();
    for number in 0..100 {
        let key = |kind: &str, shift: usize| format!("{kind}{}", (number * 7 + shift) % 60);
        pipeline.cmd("INCR").arg(key("count", 0)).cmd("RPUSH").arg(key("list", 0)).arg(round);
        pipeline.cmd("MSET").arg(&[key("text", 0), round.to_string(), key("text", round), number.to_string()]);
        pipeline.cmd("MULTI").cmd("APPEND").arg(key("log", 0)).arg(round).cmd("INCR").arg(key("count", 1)).cmd("EXEC");
        pipeline.cmd("SET").arg(key("due", 0)).arg(round).arg("EX").arg(3600);
        pipeline.cmd("DEL").arg(&[key("text", 5), key("due", round)]);
    }
    pipeline.exec(master).expect("writes");
}

#[test]
#[ignore = "long: run with --ignored"]
fn redis_migrates_into_a_sharded_cluster_while_a_leader_dies() {
    let (redis, mut master) = master();
    let mut cluster = Cluster::start();
    cluster.settle();
    ask(&mut master, &["FUNCTION", "LOAD", LIBRARY]).expect("a library");
    write(&mut master, 0);
    order(&cluster, "127.0.0.1", &redis.address.port().to_string());
    write(&mut master, 1);
    catch_up(&cluster, &mut master);
    let copies = info(&mut master, "stats", "sync_full");
    let refusal = ask(&mut connect(cluster.addresses[0], "resp3"), &["SET", "b", "1"]).expect_err("it follows");
    assert!(refusal.contains("read only replica"), "{refusal}");

    write(&mut master, 2);
    cluster.nodes[0].take().expect("it runs").kill();
    ask(&mut master, &["FUNCTION", "LOAD", LATER_LIBRARY]).expect("a library");
    write(&mut master, 3);
    catch_up(&cluster, &mut master);
    cluster.revive(0);
    write(&mut master, 4);
    cluster.settle();

    write(&mut master, 5);
    catch_up(&cluster, &mut master);
    assert_eq!(info(&mut master, "stats", "sync_full"), copies);
    ask(&mut master, &["MSET", "a", "1", "b", "2"]).expect("a write");
    catch_up(&cluster, &mut master);
    let expected = content(&mut master, 1);

    // Replication stops at a cross-slot command, and the error names it.
    ask(&mut master, &["RENAME", "a", "b"]).expect("a standalone server accepts it");
    until(|| {
        figure(cluster.addresses[0], "master_link_error").filter(|why| why.contains("'rename' has keys in several"))
    });

    order(&cluster, "NO", "ONE");
    let found: BTreeSet<String> =
        running(&cluster).iter().flat_map(|node| content(&mut connect(*node, "resp3"), 1)).collect();
    assert_eq!(expected.symmetric_difference(&found).take(6).collect::<Vec<_>>(), Vec::<&String>::new());
    for (node, key) in [(0, "b"), (1, "c"), (2, "a")] {
        let client = &mut connect(cluster.addresses[node], "resp3");
        assert_eq!(until(|| ask(client, &["SET", key, "own"]).ok()), Value::Okay);
        assert_eq!(
            ["one", "two"].map(|name| ask(client, &["FCALL", name, "1", key])),
            [Ok(Value::Int(1)), Ok(Value::Int(2))]
        );
    }
    until(|| (info(&mut master, "replication", "connected_slaves") == "0").then_some(()));
}

#[test]
#[ignore = "long: run with --ignored"]
fn redis_migrates_into_one_group_while_each_node_dies() {
    let (redis, mut master) = master();
    let mut cluster = Cluster::start_with(&["--cluster-groups", "1"]);
    let mut writer = Writer::new(redis.address, 29);
    writer.write(300);
    order(&cluster, "127.0.0.1", &redis.address.port().to_string());
    catch_up(&cluster, &mut master);
    let copies = info(&mut master, "stats", "sync_full");

    // Leadership moves only when the leader dies, so one of these kills hits it.
    for node in 0..cluster.nodes.len() {
        writer.write(200);
        cluster.nodes[node].take().expect("it runs").kill();
        writer.write(100);
        catch_up(&cluster, &mut master);
        cluster.revive(node);
    }

    catch_up(&cluster, &mut master);
    assert_eq!(info(&mut master, "stats", "sync_full"), copies);
    assert_ne!(info(&mut master, "stats", "sync_partial_ok"), "0");
    order(&cluster, "NO", "ONE");
    let client = &mut connect(cluster.addresses[0], "resp3");
    let expected = content(&mut master, DATABASES);
    let found = content(client, DATABASES);
    assert_eq!(expected.symmetric_difference(&found).take(6).collect::<Vec<_>>(), Vec::<&String>::new());
    assert_eq!(ask(client, &["SET", "own", "1"]), Ok(Value::Okay));
}

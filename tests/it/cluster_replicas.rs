//! Moves data out of a single-group cluster under load, as the manual describes, and chooses that cluster's leader.
//!
//! Also checks that a standby cluster keeps its data when its master loses it. One test needs `redis-server`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use crate::cluster::{Client, Cluster, Stop, free_addresses, text, until};
use crate::commands::Redis;
use crate::support::{Process, Raw, request};

const WRITERS: u64 = 4;
const KEYS: u64 = 64;

fn field(address: SocketAddr, request: &str, name: &str) -> String {
    let info = text(&mut Raw::connect(address), request);
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or_default().to_owned()
}

fn offset(address: SocketAddr, name: &str) -> u64 {
    field(address, "INFO replication", name).parse().unwrap_or(0)
}

fn own_port(cluster: &Cluster, node: usize) -> SocketAddr {
    SocketAddr::new(cluster.addresses[node].ip(), cluster.addresses[node].port() + 20_000)
}

fn leads(cluster: &Cluster, node: usize) -> bool {
    field(own_port(cluster, node), "CLUSTER INFO", "aidb_cluster_groups_led_here") == "1"
}

fn make_leader(cluster: &Cluster, node: usize) {
    let mut admin = Raw::connect(own_port(cluster, node));
    until(|| (leads(cluster, node) || admin.line_after("CLUSTER FAILOVER") == "+OK\r\n").then_some(()));
    assert!(leads(cluster, node));
}

/// Starts a single-group cluster whose first node leads.
fn source() -> Cluster {
    let cluster = Cluster::start_with(&["--cluster-groups", "1"]);
    for node in 0..3 {
        until(|| (field(own_port(&cluster, node), "CLUSTER INFO", "cluster_state") == "ok").then_some(()));
    }
    make_leader(&cluster, 0);
    cluster
}

fn catch_up(master: SocketAddr, destination: &[SocketAddr]) {
    let end = offset(master, "master_repl_offset");
    for node in destination {
        let is_up = || field(*node, "INFO replication", "master_link_status") == "up";
        until(|| (is_up() && offset(*node, "slave_repl_offset") >= end).then_some(()));
        let id = |address| field(address, "INFO replication", "master_replid");
        until(|| (id(*node) == id(master)).then_some(()));
    }
}

/// Increments counters until the cluster refuses that.
fn write(address: SocketAddr, writer: u64, acknowledged: &AtomicU64, stop: &AtomicBool) {
    let mut client = Raw::connect(address);
    for key in (writer..KEYS).cycle().take_while(|_| !stop.load(SeqCst)) {
        let reply = client.line_after(&format!("INCR count{key}"));
        if reply.starts_with("-NOPERM") {
            return;
        }
        assert!(reply.starts_with(':'), "{reply}");
        acknowledged.fetch_add(1, SeqCst);
    }
}

/// Replicates through the last node while the leader changes in every possible way, and then switches over.
fn move_to(destination: &[SocketAddr]) {
    let mut cluster = source();
    let entry = cluster.addresses[2];
    let acknowledged = &AtomicU64::new(0);
    let stop = &AtomicBool::new(false);
    let make_progress = || {
        let goal = acknowledged.load(SeqCst) + 100;
        until(|| (acknowledged.load(SeqCst) >= goal).then_some(()));
        catch_up(entry, destination);
    };

    std::thread::scope(|scope| {
        let _stop = Stop(stop);
        for writer in 0..WRITERS {
            scope.spawn(move || write(entry, writer, acknowledged, stop));
        }
        assert_eq!(field(entry, "INFO replication", "repl_backlog_active"), "0");
        Raw::connect(destination[0]).ask(&format!("REPLICAOF 127.0.0.1 {}", entry.port()), "+OK\r\n");
        make_progress();

        // Each node counts its own full resyncs.
        assert_eq!(cluster.nodes[0].take().expect("it runs").terminate(), Some(0));
        make_progress();
        cluster.revive(0);
        for node in [2, 1] {
            make_leader(&cluster, node);
            make_progress();
            assert_eq!(field(entry, "INFO stats", "sync_full"), "0");
        }
        cluster.nodes[1].take().expect("it runs").kill();
        make_progress();
        assert_eq!(field(entry, "INFO stats", "sync_full"), "0");
        cluster.revive(1);
        until(|| (field(own_port(&cluster, 1), "CLUSTER INFO", "cluster_state") == "ok").then_some(()));
        make_progress();

        let began = Instant::now();
        let mut operator = Raw::connect(entry);
        for request in ["ACL SETUSER default -@write", "CLIENT PAUSE 86400000 WRITE", "CLIENT UNPAUSE"] {
            operator.ask(request, "+OK\r\n");
        }
        catch_up(entry, destination);
        Raw::connect(destination[0]).ask("REPLICAOF NO ONE", "+OK\r\n");
        println!("the switch took {:?}", began.elapsed());
    });

    let mut client = Client::new(destination);
    let mut sum = 0;
    for key in 0..KEYS {
        until(|| client.ask(&["INCRBY", &format!("count{key}"), "0"]).then_some(()));
        sum += client.reply[1..].trim_end().parse::<u64>().expect("a number");
    }
    assert_eq!(sum, acknowledged.load(SeqCst));
}

#[test]
#[ignore = "long: run with --ignored"]
fn one_group_grows_to_32() {
    let sharded = Cluster::start();
    sharded.settle();
    assert!(sharded.node(0).connect().line_after("PSYNC ? -1").contains("BGSAVE on any node"));
    move_to(&sharded.addresses);
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_standby_takes_over() {
    let dir = tempfile::tempdir().expect("a directory");
    move_to(&[Process::start(dir.path(), &[]).address]);
}

/// The standby misses more leaders than a history has replication IDs.
#[test]
fn a_standby_resumes_from_the_raft_log() {
    let mut cluster = source();
    let entry = cluster.addresses[2];
    let dir = tempfile::tempdir().expect("a directory");
    let start = || Process::start(dir.path(), &["--replicaof", &format!("127.0.0.1 {}", entry.port())]);
    let standby = start();
    let mut client = Client::new(std::slice::from_ref(&entry));
    until(|| (field(entry, "INFO replication", "repl_backlog_active") == "1").then_some(()));
    catch_up(entry, &[standby.address]);
    assert_eq!(standby.terminate(), Some(0));

    let value = |round: usize| Vec::from_iter((0..3usize.pow(round as u32)).map(|at| at.to_string())).concat();
    let rounds = 0..11;
    for round in rounds.clone() {
        until(|| client.ask(&["SET", &format!("key{round}"), &value(round)]).then_some(()));
        make_leader(&cluster, (round + 1) % 2);
    }
    cluster.nodes[1].take().expect("it runs").kill();
    until(|| client.ask(&["SET", "last", "1"]).then_some(()));

    let standby = start();
    catch_up(entry, &[standby.address]);
    assert_eq!(field(entry, "INFO stats", "sync_partial_err"), "0");
    assert_eq!(field(entry, "INFO stats", "sync_partial_ok"), "1");
    for round in rounds {
        assert!(text(&mut standby.connect(), &format!("GET key{round}")).trim_end() == value(round), "key{round}");
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_standby_survives_fifty_leader_changes() {
    let mut cluster = source();
    let entry = cluster.addresses[2];
    let dir = tempfile::tempdir().expect("a directory");
    let standby = Process::start(dir.path(), &["--replicaof", &format!("127.0.0.1 {}", entry.port())]);
    catch_up(entry, &[standby.address]);
    let acknowledged = &AtomicU64::new(0);
    let stop = &AtomicBool::new(false);

    std::thread::scope(|scope| {
        let _stop = Stop(stop);
        for writer in 0..WRITERS {
            scope.spawn(move || write(entry, writer, acknowledged, stop));
        }
        for node in (0..25).map(|round| round % 2) {
            make_leader(&cluster, node);
            catch_up(entry, &[standby.address]);
            cluster.nodes[node].take().expect("it runs").kill();
            let goal = acknowledged.load(SeqCst) + 100;
            until(|| (acknowledged.load(SeqCst) >= goal).then_some(()));
            catch_up(entry, &[standby.address]);
            assert_eq!(field(entry, "INFO stats", "sync_partial_err"), "0");
            cluster.revive(node);
        }
    });

    catch_up(entry, &[standby.address]);
    let count = |key| text(&mut standby.connect(), &format!("GET count{key}")).trim_end().parse::<u64>();
    assert_eq!((0..KEYS).map(count).sum::<Result<u64, _>>(), Ok(acknowledged.load(SeqCst)));
}

/// A leader that never saw the master empty cannot tell that it has lost its data, so it relies on the other leaders.
#[test]
fn one_refusal_protects_every_group() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let master = Process::start(dirs[0].path(), &[]);
    let port = master.address.port().to_string();
    let standby = Cluster::start();
    standby.settle();
    let follow = || standby.node(0).connect().ask(&format!("REPLICAOF 127.0.0.1 {port}"), "+OK\r\n");
    let error = |node: usize| field(standby.addresses[node], "INFO replication", "master_link_error");
    let await_refusal = |node| until(|| error(node).contains("lost its data").then_some(()));
    // The third node leads the slot of this key.
    let has_key = || standby.node(2).connect().line_after("EXISTS a") == ":1\r\n";

    master.connect().ask("SET a 1", "+OK\r\n");
    follow();
    until(|| has_key().then_some(()));
    for node in &standby.addresses {
        until(|| (field(*node, "INFO replication", "master_link_status") == "up").then_some(()));
    }

    standby.node(2).connect().ask("CONFIG SET masteruser late masterauth secret", "+OK\r\n");
    master.kill();
    let master = Process::start(dirs[1].path(), &["--port", &port]);
    await_refusal(0);
    master.connect().ask("SET b 1", "+OK\r\n");
    master.connect().ask("ACL SETUSER late on >secret +@all ~* &*", "+OK\r\n");
    await_refusal(2);
    assert!(has_key());

    follow();
    until(|| (standby.node(2).connect().line_after("EXISTS a") == ":0\r\n").then_some(()));
    until(|| (standby.node(0).connect().line_after("EXISTS b") == ":1\r\n").then_some(()));
}

/// A standby's leader used to be replaced between storing a position and publishing the messages before it, and its
/// successor withheld the master's messages from subscribers that were still on their way.
#[test]
fn a_transfer_in_a_standby_keeps_its_subscribers() {
    let dir = tempfile::tempdir().expect("a directory");
    let master = Process::start(dir.path(), &[]);
    let standby = source();
    standby.node(0).connect().ask(&format!("REPLICAOF 127.0.0.1 {}", master.address.port()), "+OK\r\n");
    catch_up(master.address, &standby.addresses[..1]);
    let mut subscribers = [0, 1, 2].map(|node| standby.node(node).connect());
    for subscriber in &mut subscribers {
        subscriber.ask("SUBSCRIBE news", "*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n");
    }

    let mut publisher = master.connect();
    let mut published = 0;
    for heir in [1, 2, 0] {
        let first = published;
        std::thread::scope(|scope| {
            let transfer = scope.spawn(|| {
                make_leader(&standby, heir);
                until(|| (field(standby.addresses[heir], "INFO", "master_link_status") == "up").then_some(()));
            });
            while !transfer.is_finished() {
                publisher.ask(&format!("PUBLISH news {published:08}"), ":0\r\n");
                published += 1;
                // Stay within the history that a new leader keeps for subscribers.
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        for subscriber in &mut subscribers {
            for number in first..published {
                subscriber.expect(request(&["message", "news", &format!("{number:08}")]));
            }
        }
    }
}

/// Only the leader of the first group changes the libraries, and the other leaders used not to wait for it.
#[test]
fn no_group_shows_a_write_before_an_earlier_library() {
    let dir = tempfile::tempdir().expect("a directory");
    let master = Process::start(dir.path(), &[]);
    let standby = Cluster::start();
    standby.settle();
    standby.node(0).connect().ask(&format!("REPLICAOF 127.0.0.1 {}", master.address.port()), "+OK\r\n");
    catch_up(master.address, &standby.addresses);

    let mut writer = master.connect();
    // The third node leads the slot of this key.
    let mut reader = standby.node(2).connect();
    for version in 1..=10 {
        let function =
            format!("function_name='version', callback=function() return {version} end, flags={{'no-writes'}}");
        let library = format!("#!lua name=app\nredis.register_function{{{function}}}");
        writer.send([request(&["FUNCTION", "LOAD", "REPLACE", &library]), request(&["APPEND", "a", "x"])].concat());
        writer.expect(format!("$3\r\napp\r\n:{version}\r\n"));

        let expected = format!(":{version}\r\n");
        let deadline = Instant::now() + Duration::from_secs(60);
        // Poll without a pause, because the library used to arrive only milliseconds later.
        while reader.line_after("STRLEN a") != expected {
            assert!(Instant::now() < deadline, "version {version} does not arrive");
        }
        assert_eq!(reader.line_after("FCALL_RO version 1 a"), expected);
    }
}

/// The standby cannot log in until the master has taken a write, so only the dataset ID tells a restart from a loss.
#[test]
fn a_standby_follows_a_restarted_master_but_not_a_refilled_one() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let mut master = Process::start(dirs[0].path(), &[]);
    let port = master.address.port().to_string();
    let standby = source();
    let node = standby.addresses[0];
    let has_key = |key: &str| Raw::connect(node).line_after(&format!("EXISTS {key}")) == ":1\r\n";
    master.connect().ask("SET a 1", "+OK\r\n");
    Raw::connect(node).ask(&format!("REPLICAOF 127.0.0.1 {port}"), "+OK\r\n");
    until(|| has_key("a").then_some(()));

    for (dir, key) in dirs.iter().zip(["restarted", "refilled"]) {
        for node in 0..3 {
            let login = format!("CONFIG SET masteruser {key} masterauth secret");
            Raw::connect(own_port(&standby, node)).ask(&login, "+OK\r\n");
        }
        master.kill();
        master = Process::start(dir.path(), &["--port", &port]);
        master.connect().ask(&format!("SET {key} 1"), "+OK\r\n");
        master.connect().ask(&format!("ACL SETUSER {key} on >secret +@all ~* &*"), "+OK\r\n");
        let is_refused = || field(node, "INFO replication", "master_link_error").contains("lost its data");
        until(|| (has_key(key) || is_refused()).then_some(()));
    }
    assert_eq!(["a", "restarted", "refilled"].map(has_key), [true, true, false]);
}

#[test]
#[ignore = "long: run with --ignored"]
fn data_moves_back_to_redis() {
    move_to(&[Redis::start().address]);
}

#[test]
#[ignore = "long: run with --ignored"]
fn leadership_returns_to_its_zone() {
    let mut cluster = source();
    let admin = |cluster: &Cluster, node| Raw::connect(own_port(cluster, node));
    admin(&cluster, 1).ask("CONFIG SET cluster-leader-zone east", "+OK\r\n");
    for _ in 0..2 {
        let mut node = admin(&cluster, 2);
        until(|| (node.line_after("CONFIG SET availability-zone east") == "+OK\r\n").then_some(()));
        until(|| leads(&cluster, 2).then_some(()));
        assert!(node.line_after("CLUSTER FAILOVER").contains("already leads"));
        until(|| admin(&cluster, 0).line_after("CLUSTER FAILOVER").contains("outside the").then_some(()));

        cluster.nodes[2].take().expect("it runs").kill();
        until(|| (leads(&cluster, 0) || leads(&cluster, 1)).then_some(()));
        cluster.revive(2);
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_leader_zone_without_a_replica_is_reported() {
    let cluster = source();
    let address = free_addresses()[0];
    let flags = format!("--port {} --cluster-join {} --availability-zone east", address.port(), cluster.addresses[0]);
    let _spare = Process::start(&cluster.dir.path().join("spare"), &Vec::from_iter(flags.split(' ')));

    let mut admin = Raw::connect(own_port(&cluster, 0));
    until(|| (admin.line_after("CONFIG SET cluster-leader-zone east") == "+OK\r\n").then_some(()));
    for node in 0..3 {
        let status = || field(own_port(&cluster, node), "CLUSTER INFO", "aidb_cluster_status");
        until(|| status().contains("no node in cluster-leader-zone has a replica").then_some(()));
    }
}

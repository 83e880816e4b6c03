//! Tests forwarding with three in-process servers in a single-group cluster. Each test runs with and without the
//! planted bug that it must detect.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a test is the outside world")]

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Runtime};

use crate::Server;
use crate::clients::pubsub::ChannelKind;
use crate::clustering::Cluster;
use crate::clustering::view::LeaseState;
use crate::config::Config;
use crate::net::node::awaits_replies;
use crate::resume::subscribers::KnownLeader;
use aidb_consensus::membership::bus::clock::Reading;
use aidb_env::testing::plant;
use aidb_env::{Env, NodeId};

/// Only a failing test waits this long.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The servers and their runtime, whose threads have the planted bug enabled.
struct Nodes {
    servers: Vec<Arc<Server>>,
    runtime: Runtime,
    _dir: tempfile::TempDir,
}

fn until<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(done) = attempt() {
            return done;
        }
        assert!(began.elapsed() < TIMEOUT, "it takes too long");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn cluster(server: &Server) -> &Cluster {
    server.cluster.as_ref().unwrap()
}

fn make_leader(server: &Server) {
    until(|| {
        cluster(server).node.raft().request_lead(aidb_consensus::raft::GroupId::at(0));
        cluster(server).lead(0)
    });
}

impl Nodes {
    /// Starts the servers on nine ports beginning at `first`, trying higher ports if those are in use.
    fn start(first: u16, bug: &'static str) -> Nodes {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(2).enable_all().on_thread_start(move || plant(bug)).build().unwrap();
        let are_free = |first: &u16| (*first..first + 9).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok());
        let first = (first..first + 200).step_by(9).find(are_free).unwrap();
        let list = [0, 3, 6].map(|at| format!("127.0.0.1:{}@{}", first + at, first + at + 1)).join(",");
        let dir = tempfile::tempdir().unwrap();
        let _entered = runtime.enter();
        let start = |port: u16| {
            let mut config = Config::default();
            let own = dir.path().join(port.to_string());
            let node_port = (port + 2).to_string();
            let port = port.to_string();
            let names =
                ["dir", "port", "cluster-sentinel-port", "cluster-nodes", "cluster-groups", "notify-keyspace-events"];
            let values = [own.to_str().unwrap(), &port, &node_port, &list, "1", "KA"];
            for (name, value) in names.into_iter().zip(values) {
                config.set(name, value).unwrap();
            }
            Server::start(config).unwrap()
        };
        let servers = [0, 3, 6].map(|at| start(first + at)).into();
        drop(_entered);
        Nodes { servers, runtime, _dir: dir }
    }

    /// Waits until every node knows the leader.
    fn leader(&self) -> &Arc<Server> {
        let is_known = || {
            let serves =
                |node: &Cluster| node.is_led(0) && node.metadata().is_some() && node.lease_state() == LeaseState::Held;
            self.servers.iter().all(|server| serves(cluster(server)))
        };
        until(|| self.servers.iter().find(|server| cluster(server).lead(0).is_some() && is_known()))
    }

    fn other_than(&self, server: &Arc<Server>) -> impl Iterator<Item = &Arc<Server>> {
        self.servers.iter().filter(move |other| !Arc::ptr_eq(other, server))
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for server in &self.servers {
            server.stop();
        }
        for server in &self.servers {
            self.runtime.block_on(server.stopped());
        }
    }
}

struct Client(BufReader<TcpStream>);

impl Client {
    fn of(server: &Server) -> Client {
        Client::at(server.port())
    }

    fn at(port: u16) -> Client {
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Client(BufReader::new(stream))
    }

    /// Sends requests and reads reply lines until one ends with `last` or the connection closes.
    fn ask(&mut self, requests: &str, last: &str) -> String {
        // Ignore the results: the returned lines show whether the connection has closed.
        let _ = write!(self.0.get_mut(), "{requests}\r\n");
        let mut lines = String::new();
        while self.0.read_line(&mut lines).is_ok_and(|count| count > 0) && !lines.trim_end().ends_with(last) {}
        lines
    }
}

#[test]
fn a_subscriber_follows_the_leader() {
    for bug in ["", "cluster_passed_on_late"] {
        let nodes = Nodes::start(23_000, bug);
        let leader = nodes.leader();
        let mut listener = Client::of(nodes.other_than(leader).next().unwrap());
        assert!(listener.ask("SUBSCRIBE news", ":1").contains("subscribe"));
        let next = until(|| {
            cluster(leader).node.leave();
            nodes.other_than(leader).find(|server| cluster(server).lead(0).is_some())
        });

        // The new leader publishes only to its own sessions, so a session that stayed here would miss messages.
        if bug.is_empty() {
            until(|| (next.pubsub.count(ChannelKind::Channel) > 0).then_some(()));
        }
        Client::of(next).ask("PUBLISH news moved", "");
        assert_eq!(listener.ask("PING still", "still").contains("moved"), bug.is_empty());
    }
}

#[test]
fn requests_that_count_subscribers_wait_for_those_between_leaders() {
    let nodes = Nodes::start(24_500, "");
    let leader = nodes.leader();
    let [next, entry] = nodes.other_than(leader).collect::<Vec<_>>()[..] else { unreachable!() };
    let mut subscriber = Client::of(entry);
    assert_eq!(subscriber.ask("CONFIG SET cluster-wait 60", ""), "+OK\r\n");
    subscriber.ask("SUBSCRIBE news", ":1");
    let term = cluster(entry).cluster_term().term;
    until(|| entry.subscribers.has_own_before(term + 1, None).then_some(()));
    drop(subscriber);
    until(|| (!entry.subscribers.has_own_before(term + 1, None)).then_some(()));

    let late_subscriber = entry.subscribers.register(KnownLeader { node: cluster(leader).number, term });
    make_leader(next);
    until(|| next.subscribers.expected_until());
    let script = "EVAL \"return redis.call('PUBLISH', 'news', 'b')\" 0";
    let clients = ["PUBLISH news a", script, "MULTI\r\nPUBLISH news c\r\nEXEC", "PUBSUB NUMSUB news"].map(|request| {
        let mut client = Client::of(entry);
        assert_eq!(client.ask(&format!("SET key value\r\n{request}"), ""), "+OK\r\n");
        client
    });

    let mut subscriber = Client::of(entry);
    subscriber.ask("SUBSCRIBE news", ":1");
    drop(late_subscriber);
    for mut client in clients {
        let replies = client.ask("PING", "PONG");
        assert!(replies.ends_with(":1\r\n+PONG\r\n"), "{replies}");
    }
}

#[test]
fn a_slow_script_moves_to_the_next_leader_and_runs_once() {
    let nodes = Nodes::start(23_800, "");
    let leader = nodes.leader();
    let mut client = Client::of(nodes.other_than(leader).next().unwrap());
    // The script only ends on another node.
    let script =
        "local n = redis.call('INCR', KEYS[1]) while redis.call('INFO', 'server'):find(ARGV[1]) do end return n";
    write!(client.0.get_mut(), "EVAL \"{script}\" 1 n {}\r\n", leader.run_id).unwrap();
    until(|| leader.scripts.running.lock().first().map(drop));
    leader.stop();
    assert_eq!(client.ask("PING", "PONG"), ":1\r\n+PONG\r\n");
}

#[test]
fn a_stopping_leader_finishes_a_pipeline_on_the_next_one() {
    let nodes = Nodes::start(24_000, "");
    let leader = nodes.leader();
    let mut client = Client::of(leader);
    // The pause holds the rest of the pipeline back on this leader only.
    assert_eq!(client.ask("INCR n\r\nCLIENT PAUSE 60000 WRITE\r\nINCR n\r\nINCR n", "OK"), ":1\r\n+OK\r\n");
    leader.stop();
    assert_eq!(std::io::read_to_string(client.0).unwrap(), ":2\r\n:3\r\n");
}

#[test]
fn a_stopping_node_awaits_a_command_that_runs_on_the_leader() {
    let nodes = Nodes::start(24_200, "");
    let leader = nodes.leader();
    let follower = nodes.other_than(leader).next().unwrap();
    let mut client = Client::of(follower);
    // The script ends when a subscriber appears.
    let script = "while redis.call('INFO', 'stats'):find('pubsub_channels:0') do end return 7";
    write!(client.0.get_mut(), "EVAL \"{script}\" 1 n\r\n").unwrap();
    until(|| leader.scripts.running.lock().first().map(drop));
    assert!(!awaits_replies(follower));
    follower.stop();
    until(|| awaits_replies(follower).then_some(()));

    let mut subscriber = Client::of(leader);
    subscriber.ask("SUBSCRIBE news", ":1");
    assert_eq!(std::io::read_to_string(client.0).unwrap(), ":7\r\n");
    assert!(!awaits_replies(follower));
}

#[test]
fn a_pause_does_not_return_with_the_leadership() {
    let nodes = Nodes::start(24_300, "");
    let leader = nodes.leader();
    let mut client = Client::of(leader);
    assert_eq!(client.ask("CLIENT PAUSE 600000 WRITE", "OK"), "+OK\r\n");
    for (next, reply) in [(nodes.other_than(leader).next().unwrap(), ":1\r\n"), (leader, ":2\r\n")] {
        make_leader(next);
        assert_eq!(client.ask("INCR n", ""), reply);
    }
}

#[test]
fn mistakes_in_choosing_the_leader_are_explained() {
    let nodes = Nodes::start(24_400, "");
    let leader = nodes.leader();
    let mut client = Client::of(leader);
    assert!(client.ask("CLUSTER FAILOVER", "").contains("cluster-sentinel-port"));

    let mut admin = Client::at(leader.port() + 2);
    for (setting, has_hint) in [("cluster-leader-zone", true), ("availability-zone", false)] {
        assert_eq!(client.ask(&format!("CONFIG SET {setting} east"), ""), "+OK\r\n");
        let mut info = || admin.ask("CLUSTER INFO\r\nPING", "PONG");
        until(|| (info().contains("matches cluster-leader-zone") == has_hint).then_some(()));
    }
}

#[test]
fn a_replica_is_not_reset_while_it_reads_the_end_of_its_stream() {
    let nodes = Nodes::start(24_100, "");
    let leader = nodes.leader();
    let follower = nodes.other_than(leader).next().unwrap();
    let mut replicas = [Client::of(leader), Client::of(follower)];
    for replica in &mut replicas {
        assert!(replica.ask("PSYNC ? -1", "").starts_with("+FULLRESYNC"));
    }
    make_leader(follower);
    for replica in &mut replicas {
        std::io::copy(&mut replica.0, &mut std::io::sink()).unwrap();
    }

    // A replica is silent for longer than an ordinary client may be. A reset would fail the second write.
    std::thread::sleep(Duration::from_millis(600));
    for at in [0, 1, 0, 1] {
        replicas[at].0.get_mut().write_all(b"REPLCONF ACK 0\r\n").unwrap();
    }
}

#[test]
fn client_kill_applies_to_a_connection_that_resumes_later() {
    let nodes = Nodes::start(23_600, "");
    let leader = nodes.leader();
    let connect = || {
        let mut client = Client::of(nodes.other_than(leader).next().unwrap());
        client.ask("CLIENT SETNAME worker", "OK");
        client
    };
    let workers = || leader.clients.all().into_iter().filter(|client| client.notes(|notes| notes.name == "worker"));
    let mut earlier = connect();

    // Hide the session from the filter, as if it had not resumed yet. Its entry node still has the name.
    let session = workers().next().unwrap();
    session.notes(|notes| notes.name.clear());
    assert_eq!(Client::of(leader).ask("CLIENT KILL NAME worker", ""), ":0\r\n");
    session.notes(|notes| notes.name = "worker".into());

    let mut later = connect();
    for session in workers() {
        session.drain();
    }
    assert_eq!(earlier.ask("PING", "PONG"), "");
    assert_eq!(later.ask("PING", "PONG"), "+PONG\r\n");
}

#[test]
fn a_write_without_a_majority_has_no_event() {
    for bug in ["", "cluster_event_before_commit"] {
        let nodes = Nodes::start(23_200, bug);
        let leader = nodes.leader();
        let mut listener = Client::of(leader);
        let mut writer = Client::of(leader);
        assert!(listener.ask("SUBSCRIBE __keyspace@0__:key", ":1").contains("subscribe"));
        assert_eq!(writer.ask("PING", "PONG"), "+PONG\r\n");
        for server in nodes.other_than(leader) {
            cluster(server).node.halt();
        }
        assert_eq!(writer.ask("SET key value", "OK"), "", "the outcome is unknown");
        assert_eq!(listener.ask("PING", "set").contains("set"), !bug.is_empty());
    }
}

#[test]
fn keys_expire_by_the_clock_of_the_majority() {
    const HOUR_MS: u64 = 3_600_000;
    let clock_ms = || aidb_env::Env::wall(&Env::current()).0 / 1000;
    let nodes = Nodes::start(23_400, "");
    let server = nodes.leader();
    for (bug, behind_ms) in [("", HOUR_MS), ("cluster_own_clock", 0)] {
        plant(bug);
        // This node's clock is an hour ahead of the majority, so its locks would expire early.
        let note = |node| cluster(server).links.clocks.note(NodeId(node), clock_ms() - HOUR_MS, 0, Reading::now());
        for node in 4..9 {
            note(node);
        }
        assert!(server.now_ms().abs_diff(clock_ms() - behind_ms) < HOUR_MS / 2);
    }
}

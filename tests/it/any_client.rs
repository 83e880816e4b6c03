//! Three real processes with `--cluster-groups 1`: any client may use any of them as if it were a single Redis server.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::net::TcpListener;
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::cluster::until;
use crate::support::{Process, Raw};

const NODES: usize = 3;
/// The offset from a node's client port to its administration port.
const NODE_PORT: u16 = 20_000;
/// A timeout that only a failing test reaches.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The port at which the next test starts its search.
static NEXT_PORT: AtomicU16 = AtomicU16::new(7500);

struct Nodes {
    dir: tempfile::TempDir,
    ports: Vec<u16>,
    running: Vec<Option<Process>>,
    flags: &'static [&'static str],
}

impl Nodes {
    fn start(flags: &'static [&'static str]) -> Nodes {
        let is_free = |port: u16| {
            [port, port + 10_000, port + NODE_PORT].iter().all(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
        };
        let mut next = || NEXT_PORT.fetch_add(NODES as u16, Ordering::Relaxed);
        let first =
            std::iter::repeat_with(&mut next).take(30).find(|first| (*first..first + NODES as u16).all(is_free));
        let first = first.expect("free ports");
        let dir = tempfile::tempdir().expect("a directory");
        let ports = (first..first + NODES as u16).collect();
        let mut nodes = Nodes { dir, ports, flags, running: (0..NODES).map(|_| None).collect() };
        for at in 0..NODES {
            nodes.revive(at);
        }
        nodes
    }

    fn revive(&mut self, at: usize) {
        let list = self.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",");
        let dir = self.dir.path().join(at.to_string());
        let port = self.ports[at].to_string();
        let flags = ["--port", &port, "--cluster-nodes", &list, "--cluster-groups", "1"];
        self.running[at] = Some(Process::start(&dir, &[&flags[..], self.flags].concat()));
    }

    fn connect(&self, at: usize) -> Raw {
        self.running[at].as_ref().expect("it runs").connect()
    }

    /// Connects to a node's administration port.
    fn connect_to_node(&self, at: usize) -> Raw {
        Raw::connect(([127, 0, 0, 1], self.ports[at] + NODE_PORT).into())
    }

    /// Waits for a leader; returns its index.
    fn leader(&self) -> usize {
        let began = Instant::now();
        loop {
            for at in (0..NODES).filter(|at| self.running[*at].is_some()) {
                let mut raw = self.connect_to_node(at);
                if raw.line_after("SENTINEL get-master-addr-by-name mymaster") == "*2\r\n" {
                    let (_, port) = (raw.bulk(), raw.bulk().expect("a port"));
                    let port: u16 = String::from_utf8(port).expect("text").parse().expect("a port");
                    return self.ports.iter().position(|known| *known == port).expect("a known port");
                }
            }
            assert!(began.elapsed() < TIMEOUT, "timed out waiting for a leader");
            sleep(Duration::from_millis(20));
        }
    }
}

#[test]
fn any_node_looks_like_one_server() {
    let nodes = Nodes::start(&[]);
    let leader = nodes.leader();
    let one = (leader + 1) % NODES;
    let other = (leader + 2) % NODES;
    let mut raw = nodes.connect(one);
    raw.ask("MSET a 1 b 2 c 3", "+OK\r\n");
    raw.ask("SELECT 3", "+OK\r\n");
    raw.ask("MULTI", "+OK\r\n");
    raw.ask("SET d 4", "+QUEUED\r\n");
    raw.ask("DBSIZE", "+QUEUED\r\n");
    raw.ask("EXEC", "*2\r\n+OK\r\n:1\r\n");
    raw.ask("SWAPDB 0 3", "+OK\r\n");
    raw.ask("EVAL \"return redis.call('DBSIZE')\" 0", ":3\r\n");
    raw.ask("CLUSTER INFO", "-ERR This instance has cluster support disabled\r\n");
    raw.ask("SENTINEL MASTERS", "-ERR unknown command 'SENTINEL', with args beginning with: 'MASTERS' \r\n");
    assert!(raw.line_after("SHUTDOWN").starts_with("-ERR SHUTDOWN would stop a different node"));

    let mut listener = nodes.connect(other);
    listener.ask("GET d", "$1\r\n4\r\n");
    listener.ask("SUBSCRIBE news", "*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n");
    raw.ask("PUBLISH news hi", ":1\r\n");
    listener.expect("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$2\r\nhi\r\n");
    raw.ask("SAVE", "+OK\r\n");

    let mut node = nodes.connect_to_node(one);
    assert!(node.line_after("GET a").starts_with("-ERR this port is for node administration"));
    node.send("CLUSTER INFO\r\n");
    let info = String::from_utf8(node.bulk().expect("text")).expect("text");
    assert!(info.contains("cluster_state:ok") && info.contains("aidb_cluster_groups:1\r\n"), "{info}");
    assert_eq!(node.line_after("SENTINEL SENTINELS mymaster"), "*2\r\n");
}

#[test]
fn clients_find_the_next_leader_at_the_same_address() {
    let mut nodes = Nodes::start(&[]);
    let leader = nodes.leader();
    let survivor = (leader + 1) % NODES;
    let mut raw = nodes.connect(survivor);
    raw.ask("SET kept 1", "+OK\r\n");
    let library = "#!lua name=lib\\nredis.register_function('answer', function() return 42 end)";
    raw.ask(&format!("FUNCTION LOAD \"{library}\""), "$3\r\nlib\r\n");
    raw.ask("ACL SETUSER app on >secret ~* &* +@all", "+OK\r\n");
    raw.ask("CONFIG SET notify-keyspace-events K$", "+OK\r\n");
    for mut node in (0..NODES).map(|at| nodes.connect_to_node(at)) {
        until(|| {
            node.ask("CONFIG GET notify-keyspace-events", "*2\r\n$22\r\nnotify-keyspace-events\r\n");
            node.bulk().filter(|classes| classes == b"$K").map(drop)
        });
    }

    nodes.running[leader].take().expect("it runs").kill();
    let mut raw = nodes.connect(survivor);
    raw.ask("GET kept", "$1\r\n1\r\n");
    raw.ask("FCALL answer 0", ":42\r\n");
    assert_ne!(nodes.leader(), leader);
    let mut listener = nodes.connect(survivor);
    listener.ask("AUTH app secret", "+OK\r\n");
    listener.ask("SUBSCRIBE __keyspace@0__:a", "*3\r\n$9\r\nsubscribe\r\n$16\r\n__keyspace@0__:a\r\n:1\r\n");
    raw.ask("SET a 1", "+OK\r\n");
    listener.expect("*3\r\n$7\r\nmessage\r\n$16\r\n__keyspace@0__:a\r\n$3\r\nset\r\n");

    // Leadership does not move back when the node returns.
    nodes.revive(leader);
    let mut back = nodes.connect(leader);
    back.ask("GET kept", "$1\r\n1\r\n");
    raw.ask("SET kept 2", "+OK\r\n");
    back.ask("GET kept", "$1\r\n2\r\n");

    // Without a quorum, a new client waits and then gets an error.
    for at in (0..NODES).filter(|at| *at != leader) {
        nodes.running[at].take().expect("it runs").kill();
    }
    let mut alone = nodes.connect(leader);
    let response = alone.line_after("GET kept");
    assert!(response.starts_with("-LOADING "), "{response}");
}

#[test]
fn connections_keep_their_state_when_the_leader_crashes() {
    const DIGEST: &str = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    let mut nodes = Nodes::start(&[]);
    let leader = nodes.leader();
    let survivor = (leader + 1) % NODES;
    let mut admin = nodes.connect(leader);
    admin.ask("ACL SETUSER app on >secret ~* &* +@all", "+OK\r\n");
    admin.ask("SCRIPT LOAD \"return 1\"", &format!("$40\r\n{DIGEST}\r\n"));
    for mut node in (0..NODES).map(|at| nodes.connect_to_node(at)) {
        until(|| {
            node.ask(&format!("SCRIPT EXISTS {DIGEST}"), "*1\r\n");
            (node.line_after("") == ":1\r\n").then_some(())
        });
    }

    let [mut raw, mut watcher, mut worker, mut reader, mut listener] = [(); 5].map(|()| nodes.connect(survivor));
    let id = raw.line_after("CLIENT ID");
    for request in ["AUTH app secret", "SELECT 2", "SET n 5", "CLIENT SETNAME kept", "MULTI"] {
        raw.ask(request, "+OK\r\n");
    }
    raw.ask("INCR n", "+QUEUED\r\n");
    watcher.ask("WATCH n", "+OK\r\n");
    worker.ask("PING\r\nBLPOP jobs 0", "+PONG\r\n");
    reader.ask("PING\r\nXREAD BLOCK 0 STREAMS log $", "+PONG\r\n");
    listener.ask("SUBSCRIBE news", "*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n");

    nodes.running[leader].take().expect("it runs").kill();
    watcher.ask("XADD log 1-1 a b", "$3\r\n1-1\r\n");
    reader.expect("*1\r\n*2\r\n$3\r\nlog\r\n*1\r\n*2\r\n$3\r\n1-1\r\n");
    watcher.ask("MULTI\r\nINCR n\r\nEXEC", "+OK\r\n+QUEUED\r\n*-1\r\n");
    watcher.ask("RPUSH jobs a", ":1\r\n");
    worker.expect("*2\r\n$4\r\njobs\r\n$1\r\na\r\n");

    raw.ask("EXEC", "*1\r\n:6\r\n");
    raw.ask("ACL WHOAMI", "$3\r\napp\r\n");
    raw.ask("CLIENT GETNAME", "$4\r\nkept\r\n");
    raw.ask("CLIENT ID", &id);
    raw.ask(&format!("EVALSHA {DIGEST} 0"), ":1\r\n");
    // Nobody knows what the leader has published last.
    assert_eq!(listener.rest(), "");
    listener = nodes.connect(survivor);
    listener.ask("SUBSCRIBE news", "*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n");
    listener.ask("PING", "*2\r\n$4\r\npong\r\n$0\r\n\r\n");
    raw.ask("PUBLISH news hi", ":1\r\n");
    listener.expect("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$2\r\nhi\r\n");

    // A write that follows a large reply waits for its acknowledgement.
    raw.ask("SETRANGE large 999999 x", ":1000000\r\n");
    raw.send("GET large\r\nINCR n\r\n");
    assert_eq!(raw.bulk().map(|value| value.len()), Some(1_000_000));
    raw.expect(":7\r\n");

    watcher.ask("CLIENT KILL USER app", ":1\r\n");
    assert_eq!(raw.rest(), "");
}

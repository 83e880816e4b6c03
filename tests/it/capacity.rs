//! A cluster with more nodes than its replication factor, created the way `redis-cli --cluster` does it. The nodes
//! share data and functions, save all keys, and re-replicate the data of an unresponsive node.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cluster::{Client, free_addresses, text, until};
use crate::support::{Process, Raw};

const KEYS: usize = 300;
const LOAD: &str = r##"FUNCTION LOAD "#!lua name=lib\nredis.register_function('get', function(keys) return redis.call('GET', keys[1]) end)""##;

/// Four servers that were started without a list of nodes.
struct Servers {
    dir: tempfile::TempDir,
    addresses: Vec<SocketAddr>,
    nodes: Vec<Process>,
}

impl Servers {
    fn start() -> Servers {
        let addresses = free_addresses().into_iter().chain([free_addresses()[0]]).collect();
        let mut servers = Servers { dir: tempfile::tempdir().expect("a directory"), addresses, nodes: Vec::new() };
        servers.nodes = (0..4).map(|at| servers.node(at)).collect();
        servers
    }

    fn path(&self, name: impl ToString) -> PathBuf {
        self.dir.path().join(name.to_string())
    }

    fn node(&self, at: usize) -> Process {
        Process::start(&self.path(at), &["--port", &self.addresses[at].port().to_string(), "--cluster-enabled", "yes"])
    }

    fn meet(&self, raw: &mut Raw, at: usize) {
        raw.ask(&format!("CLUSTER MEET 127.0.0.1 {}", self.addresses[at].port()), "+OK\r\n");
    }

    /// Checks that all keys can be read.
    fn check_keys(&self) {
        let mut client = Client::new(&self.addresses);
        for key in 0..KEYS {
            until(|| client.ask(&["GET", &format!("key:{key}")]).then_some(()));
            assert_eq!(client.reply, format!("{key}\r\n"));
        }
    }
}

/// Waits until each of `nodes` has `groups` groups, and no change is under way.
fn settle(nodes: &mut [Raw], groups: usize) {
    let has_share =
        |raw: &mut Raw| text(raw, "CLUSTER INFO").contains(&format!("aidb_cluster_groups_here:{groups}\r\n"));
    let is_done = |raw: &mut Raw| text(raw, "CLUSTER INFO").contains("status:all slots are served");
    for raw in nodes.iter_mut() {
        until(|| has_share(raw).then_some(()));
    }
    until(|| nodes.iter_mut().all(is_done).then_some(()));
}

/// Checks that the file `dump.rdb` in `dir` has all keys, and the library.
fn check_file(dir: &Path) {
    let server = Process::start(dir, &["--engine", "memory"]);
    let mut raw = server.connect();
    until(|| (raw.line_after("DBSIZE") == format!(":{}\r\n", KEYS + 1)).then_some(()));
    for key in 0..KEYS {
        assert_eq!(text(&mut raw, &format!("FCALL get 1 key:{key}")), key.to_string());
    }
    assert_eq!(text(&mut raw, "HGET hash field"), "1");
}

/// Introduces the first three servers to each other, and then the fourth. Returns connections opened before they
/// joined.
fn create(servers: &Servers) -> Vec<Raw> {
    let mut tools: Vec<Raw> = servers.nodes.iter().map(Process::connect).collect();
    assert!(text(&mut tools[0], "INFO cluster").contains("cluster_enabled:1"));
    assert!(tools[0].line_after("SET key 1").starts_with("-CLUSTERDOWN this server has not joined a cluster yet"));
    tools[0].ask("CLUSTER MEET nowhere! 1", "-ERR Invalid node address specified: nowhere!:1\r\n");
    for (at, raw) in tools[..3].iter_mut().enumerate() {
        raw.ask(&format!("CLUSTER ADDSLOTS {at}"), "+OK\r\n");
        raw.ask(&format!("CLUSTER SET-CONFIG-EPOCH {at}"), "+OK\r\n");
    }

    for raw in &mut tools[1..3] {
        servers.meet(raw, 0);
    }
    for raw in &mut tools[..3] {
        until(|| (text(raw, "CLUSTER NODES").lines().count() == 3).then_some(()));
    }

    let info = text(&mut tools[1], "CLUSTER INFO");
    assert!(info.contains("aidb_cluster_copies:3\r\n") && info.contains("aidb_cluster_groups_here:32\r\n"), "{info}");
    // This field is derived from health reports, which arrive slightly later.
    until(|| text(&mut tools[1], "CLUSTER INFO").contains("aidb_cluster_copies_missing:0\r\n").then_some(()));
    settle(&mut tools[..3], 32);
    assert_eq!(tools[0].line_after("GET key"), "", "an existing client should be disconnected");
    tools[0] = servers.nodes[0].connect();
    assert!(tools[0].line_after("CLUSTER ADDSLOTS 1").starts_with("-ERR slots stay in their groups"));
    assert!(tools[0].line_after("CLUSTER RESET").starts_with("-ERR this node still holds replicas"));
    servers.meet(&mut tools[0], 1);
    let mut client = Client::new(&servers.addresses[..3]);
    for key in 0..KEYS {
        until(|| client.ask(&["SET", &format!("key:{key}"), &key.to_string()]).then_some(()));
    }

    until(|| client.ask(&["HSET", "hash", "field", "1"]).then_some(()));
    servers.meet(&mut tools[0], 3);
    settle(&mut tools, 24);
    servers.nodes.iter().map(Process::connect).collect()
}

fn share_functions(nodes: &mut [Raw]) {
    // Redis Cluster clients send each change to all nodes.
    for raw in nodes.iter_mut() {
        raw.ask(LOAD, "$3\r\nlib\r\n");
    }

    nodes[1].ask(&LOAD.replace("GET", "TYPE"), "-ERR Library 'lib' already exists\r\n");
    nodes[2].ask(&LOAD.replace("=lib", "=other"), "-ERR Function get already exists\r\n");
    for raw in nodes.iter_mut() {
        raw.ask("FUNCTION DELETE lib", "+OK\r\n");
    }

    nodes[0].ask("FUNCTION DELETE never", "-ERR Library not found\r\n");
    nodes[3].ask(LOAD, "$3\r\nlib\r\n");
    nodes[0].ask("MULTI", "+OK\r\n");
    nodes[0].ask("FUNCTION FLUSH", "+QUEUED\r\n");
    assert!(nodes[0].line_after("EXEC").starts_with("-ERR in a cluster FUNCTION FLUSH is not allowed in transactions"));
}

fn export(servers: &Servers, more: &[&str]) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_aidb"));
    command.current_dir(servers.dir.path()).args(["export", "dump.rdb", "--data-dir", "0"]).args(more);
    let output = command.output().expect("aidb starts");
    (output.status.success(), String::from_utf8(output.stderr).expect("text"))
}

#[test]
#[ignore = "long: run with --ignored"]
fn four_nodes_share_data_with_replication_factor_three() {
    let mut servers = Servers::start();
    let mut nodes = create(&servers);
    servers.check_keys();
    share_functions(&mut nodes);

    // No node hosts every group, yet any node can save all keys.
    nodes[3].ask("SAVE", "+OK\r\n");
    let restored = servers.path("restored");
    std::fs::create_dir(&restored).expect("a directory");
    std::fs::rename(servers.path(3).join("dump.rdb"), restored.join("dump.rdb")).expect("it was saved");
    check_file(&restored);

    // Together, the stopped nodes' directories contain all keys.
    for node in servers.nodes.drain(..) {
        node.kill();
    }
    let (is_done, printed) = export(&servers, &[]);
    assert!(!is_done && printed.contains("other nodes have the slots") && printed.contains("--with DIR"), "{printed}");
    assert!(export(&servers, &["--partial"]).1.contains("the file lacks the slots"));
    assert!(export(&servers, &["--with", "1", "--with", "3"]).0);
    std::fs::rename(servers.path("dump.rdb"), restored.join("dump.rdb")).expect("it was exported");
    check_file(&restored);

    // One node stays down. The others rebuild its replicas and then survive another failure.
    servers.nodes = (0..3).map(|at| servers.node(at)).collect();
    let mut nodes: Vec<Raw> = servers.nodes.iter().map(Process::connect).collect();
    until(|| text(&mut nodes[0], "CLUSTER INFO").contains("copies are made anew in 30 min").then_some(()));
    assert!(text(&mut nodes[0], "CLUSTER INFO").contains("aidb_cluster_copies_missing:24\r\n"));
    nodes[1].ask("CONFIG SET cluster-replace-after 1", "+OK\r\n");
    settle(&mut nodes, 32);
    nodes[0].ask("CONFIG GET cluster-replace-after", "*2\r\n$21\r\ncluster-replace-after\r\n$1\r\n1\r\n");
    servers.nodes.remove(0).kill();
    servers.check_keys();
    let mut client = Client::new(&servers.addresses);
    until(|| client.ask(&["FCALL", "get", "1", "key:7"]).then_some(()));
    assert_eq!(client.reply, "7\r\n");

    // Leases and settings need a quorum of the meta group, in which the missing node no longer votes.
    until(|| (nodes[1].line_after("CONFIG SET cluster-replace-after 0") == "+OK\r\n").then_some(()));

    // That node comes back, and serves again.
    servers.nodes.push(servers.node(3));
    nodes[0] = servers.nodes[2].connect();
    until(|| text(&mut nodes[0], "CLUSTER INFO").contains("cluster_state:ok").then_some(()));
    servers.check_keys();
}

//! Membership changes under load: a fourth node joins, one is removed, and one fails permanently and is replaced. No
//! acknowledged write may be lost.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use crate::cluster::{Acknowledged, Client, Cluster, KEYS_PER_WRITER, Stop, check, free_addresses, text, until, write};
use crate::http::get;
use crate::support::{Process, Raw, command, free_port};

const WRITERS: usize = 3;
/// The number of acknowledged writes between two changes.
const ROUND_WRITES_MIN: u64 = 100;

/// Returns the line of `CLUSTER NODES` for an address, if that node leads slots and no change is under way.
pub(crate) fn leads(raw: &mut Raw, address: SocketAddr) -> Option<String> {
    let nodes = text(raw, "CLUSTER NODES");
    let line = nodes.lines().find(|line| line.contains(&format!(" {address}@")) && !line.ends_with("connected"));
    line.filter(|_| text(raw, "CLUSTER INFO").contains("aidb_cluster_status:all slots are served")).map(str::to_owned)
}

/// Returns the name of a node.
fn name(node: &Process) -> String {
    text(&mut node.connect(), "CLUSTER MYID")
}

#[test]
#[ignore = "long: run with --ignored"]
fn nodes_join_leave_and_are_replaced_under_load() {
    let mut cluster = Cluster::start();
    cluster.settle();
    let fourth = free_addresses()[0];
    let addresses: Vec<SocketAddr> = cluster.addresses.iter().copied().chain([fourth]).collect();
    let acknowledged: Acknowledged = (0..WRITERS * KEYS_PER_WRITER as usize).map(|_| AtomicU64::new(0)).collect();
    let total = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let more = || {
        let before = total.load(Ordering::Relaxed);
        until(|| (total.load(Ordering::Relaxed) >= before + ROUND_WRITES_MIN).then_some(()));
    };
    thread::scope(|scope| {
        let load = Stop(&stop);
        for writer in 0..WRITERS {
            let addresses = &addresses;
            let acknowledged = &acknowledged;
            let total = &total;
            let stop = &stop;
            scope.spawn(move || write(addresses, writer, acknowledged, total, stop));
        }

        more();
        let dir = cluster.dir.path().join("fourth");
        let port = fourth.port().to_string();
        let joined = Process::start(&dir, &["--port", &port, "--cluster-join", &addresses[0].to_string()]);
        let mut raw = cluster.node(1).connect();
        until(|| leads(&mut raw, fourth));
        more();

        // A removed node cannot start on its old directory.
        let first = name(cluster.node(0));
        raw.ask(&format!("CLUSTER FORGET {first}"), "+OK\r\n");
        let gone = cluster.nodes[0].take().expect("it runs").wait();
        assert_eq!(gone, Some(0), "a removed node should exit with 0, so that no supervisor restarts it");
        until(|| leads(&mut raw, fourth));
        let refused = raw.line_after(&format!("CLUSTER FORGET {}", name(&joined)));
        assert_eq!(refused, "-ERR only two nodes would be left, too few to survive a node failure: add one first\r\n");
        more();

        // Replace a dead node by running its usual command line on an empty directory.
        let old = cluster.dir.path().join("2");
        cluster.nodes[2].take().expect("it runs").kill();
        std::fs::rename(&old, cluster.dir.path().join("old")).expect("it is there");
        more();
        cluster.revive(2);
        until(|| leads(&mut raw, addresses[2]));
        more();
        cluster.nodes[2].take().expect("it runs").terminate();
        let list = cluster.list();
        let port = addresses[2].port().to_string();
        let output = command(&cluster.dir.path().join("old"), &["--port", &port, "--cluster-nodes", &list]).output();
        let output = output.expect("aikv starts");
        let refused = String::from_utf8(output.stderr).expect("text");
        assert!(!output.status.success() && refused.contains("the cluster has let this node go on"), "{refused}");
        cluster.revive(2);
        more();
        drop(load);
    });

    let mut client = Client::new(&addresses);
    for key in 0..acknowledged.len() {
        until(|| check(&mut client, key, &acknowledged).then_some(()));
    }
}

/// Waits until the cluster has its metadata, and a value.
fn found(cluster: &Cluster) {
    let mut admin = cluster.node(0).connect();
    let mut client = Client::new(&cluster.addresses);
    until(|| (admin.line_after("ACL SETUSER app on") == "+OK\r\n").then_some(()));
    until(|| client.ask(&["SET", "kept", "1"]).then_some(()));
}

/// Waits until all running nodes are connected and no replica is missing.
fn until_whole(cluster: &Cluster) {
    let fields = ["cluster_state:ok", "aidb_cluster_nodes_connected:3", "aidb_cluster_copies_missing:0"];
    for node in cluster.nodes.iter().flatten() {
        let mut raw = node.connect();
        until(|| Some(text(&mut raw, "CLUSTER INFO")).filter(|info| fields.iter().all(|field| info.contains(field))));
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn an_empty_node_that_starts_first_joins_the_others() {
    let mut cluster = Cluster::start();
    found(&cluster);
    let before = name(cluster.node(0));
    for node in &mut cluster.nodes {
        node.take().expect("it runs").kill();
    }

    std::fs::remove_dir_all(cluster.dir.path().join("0")).expect("it is there");
    for at in 0..3 {
        cluster.revive(at);
    }

    let mut raw = cluster.node(1).connect();
    until(|| leads(&mut raw, cluster.addresses[0]).filter(|line| !line.contains(&before)));
    until_whole(&cluster);
}

#[test]
#[ignore = "long: run with --ignored"]
fn nodes_return_under_other_addresses() {
    let mut cluster = Cluster::start();
    found(&cluster);
    let list = cluster.list();
    let moved = free_addresses();
    let start = |cluster: &mut Cluster, at: usize, address: SocketAddr| {
        let dir = cluster.dir.path().join(at.to_string());
        let port = address.port().to_string();
        cluster.nodes[at] = Some(Process::start(&dir, &["--port", &port, "--cluster-nodes", &list]));
    };
    let stop = |cluster: &mut Cluster, at: usize| {
        until(|| cluster.dir.path().join(format!("{at}/cluster/PLACE")).exists().then_some(()));
        cluster.nodes[at].take().expect("it runs").terminate();
    };
    stop(&mut cluster, 2);
    start(&mut cluster, 2, moved[2]);
    until_whole(&cluster);

    // If all addresses change at once, the nodes need a hint to find each other.
    let moved = free_addresses();
    for at in 0..3 {
        stop(&mut cluster, at);
    }

    for (at, address) in moved.iter().enumerate() {
        start(&mut cluster, at, *address);
    }
    for other in &moved[1..] {
        cluster.node(0).connect().ask(&format!("CLUSTER MEET 127.0.0.1 {}", other.port()), "+OK\r\n");
    }

    until_whole(&cluster);
    let mut client = Client::new(&moved);
    until(|| client.ask(&["GET", "kept"]).then_some(()));
    assert_eq!(client.reply, "1\r\n");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "clusters require Linux")]
fn a_first_node_that_has_lost_its_disk_serves_no_second_cluster() {
    let dir = tempfile::tempdir().expect("a directory");
    let addresses = free_addresses();
    let first = addresses[0].to_string();
    let ports = [0, 1].map(|node| addresses[node].port().to_string());
    let founding = ["--port", &ports[0], "--cluster-nodes", &first, "--cluster-groups", "1"];
    let found = |name: &str| {
        let node = Process::start(&dir.path().join(name), &founding);
        until(|| (node.connect().line_after("SET apple red") == "+OK\r\n").then_some(()));
        node
    };
    let joining = ["--port", &ports[1], "--cluster-join", &first];
    let join = || Process::start(&dir.path().join("joined"), &joining);

    let alone = found("lost");
    let refused = command(&dir.path().join("joined"), &joining).output().expect("aikv starts").stderr;
    assert!(String::from_utf8_lossy(&refused).contains("lists only itself"));
    alone.kill();

    let seed = addresses[1].to_string();
    let founder = Process::start(&dir.path().join("lost"), &["--port", &ports[0], "--cluster-join", &seed]);
    join().kill();
    founder.kill();

    // Only the command line from before the growth can still bootstrap.
    let second = found("empty");
    let _member = join();
    assert_eq!(second.wait(), Some(1));
    let refused = command(&dir.path().join("empty"), &founding).output().expect("aikv starts").stderr;
    assert!(String::from_utf8_lossy(&refused).contains("has bootstrapped a second cluster"));
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_node_leaves_by_itself_and_returns_on_its_old_directory() {
    let mut cluster = Cluster::start();
    found(&cluster);
    let fourth = free_addresses()[0];
    let dir = cluster.dir.path().join("fourth");
    let flags = ["--port", &fourth.port().to_string(), "--cluster-join", &cluster.addresses[0].to_string()];
    let start = || Process::start(&dir, &[&flags[..], &["--cluster-rejoin", "yes"]].concat());
    let mut raw = cluster.node(1).connect();

    let node = start();
    let before = until(|| leads(&mut raw, fourth));
    let refusal = raw.line_after("CLUSTER FORGET 127.0.0.1");
    assert!(refusal.contains("several nodes match 127.0.0.1"), "{refusal}");
    node.connect().ask("CLUSTER FORGET myself", "+OK\r\n");
    assert_eq!(node.wait(), Some(0));

    let _node = start();
    let after = until(|| leads(&mut raw, fourth));
    assert_ne!(before[..40], after[..40], "it is a new node");
    until(|| (!dir.join("cluster/damaged").exists()).then_some(()));

    raw.ask(&format!("CLUSTER FORGET {}", cluster.addresses[0]), "+OK\r\n");
    assert_eq!(cluster.nodes[0].take().expect("it runs").wait(), Some(0));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "clusters require Linux")]
fn a_node_may_stop_only_if_quorum_remains() {
    let mut cluster = Cluster::start_with(&["--cluster-groups", "1"]);
    let http = free_port();
    let mut own_port = cluster.addresses[0];
    own_port.set_port(own_port.port() + 20_000);
    let mut admin = Raw::connect(own_port);
    until(|| (admin.line_after(&format!("CONFIG SET http-port {}", http.port())) == "+OK\r\n").then_some(()));
    let until_status = |path, status| until(|| (get(http, path).0 == status).then_some(()));
    until_status("/stopz", 200);

    cluster.nodes[2].take().expect("it runs").kill();
    until_status("/stopz", 503);
    until_status("/readyz?clients", 200);
    assert_eq!(get(http, "/stopz").0, 503, "the node is still needed after the election");

    cluster.revive(2);
    until_status("/stopz", 200);
}

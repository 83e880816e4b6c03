//! The HTTP port: metrics, health checks, the status page and request limits.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use crate::cluster::{Cluster, free_addresses, until};
use crate::support::{InProcess, Process, Raw, free_port, request};
use std::net::SocketAddr;
use std::process::Command;

/// Opens the port of a running server.
pub(crate) fn open_port(client: &mut Raw) -> SocketAddr {
    until(|| {
        Some(free_port()).filter(|at| client.line_after(&format!("CONFIG SET http-port {}", at.port())) == "+OK\r\n")
    })
}

fn exchange(address: SocketAddr, request: &str) -> String {
    let mut connection = Raw::connect(address);
    let _ = connection.try_send(request);
    connection.rest()
}

/// Returns the status and the body.
pub(crate) fn get(address: SocketAddr, path: &str) -> (u16, String) {
    let response = exchange(address, &format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n"));
    (response[9..12].parse().unwrap(), response.split_once("\r\n\r\n").unwrap().1.to_owned())
}

#[test]
fn readiness_agrees_with_the_reply_to_a_write() {
    let server = InProcess::start(&[("engine", "memory")]);
    let mut client = server.connect();
    let address = open_port(&mut client);
    for (setting, code) in [("min-replicas-to-write", "-NOREPLICAS"), ("maxmemory", "-OOM")] {
        client.ask(&format!("CONFIG SET {setting} 1"), "+OK\r\n");
        until(|| client.line_after("SET a 1").starts_with(code).then_some(()));
        assert_eq!(get(address, "/readyz"), (503, format!("writes are refused by {setting}\n")));
        assert_eq!(["/readyz?reads", "/healthz"].map(|path| get(address, path).0), [200, 200]);
        client.ask(&format!("CONFIG SET {setting} 0"), "+OK\r\n");
        until(|| (client.line_after("SET a 1") == "+OK\r\n").then_some(()));
        assert_eq!(get(address, "/readyz").0, 200);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "clusters require Linux")]
fn a_node_exports_the_alert_metrics_and_is_not_ready_without_quorum() {
    let target = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_with(&["--backup-target", target.path().to_str().unwrap()]);
    let address = open_port(&mut cluster.node(0).connect());
    until(|| (get(address, "/readyz").0 == 200).then_some(()));
    let metrics = get(address, "/metrics").1;
    let words = include_str!("../../dist/prometheus/alerts.yml").split([' ', '(', ')', '[', '{', '\n']);
    for name in words.filter(|word| word.starts_with("aidb_")) {
        assert!(metrics.contains(&format!("TYPE {name} ")), "{name}");
    }

    cluster.nodes.truncate(1);
    until(|| (get(address, "/readyz?reads").0 == 503).then_some(()));
    let dead = cluster.addresses[1];
    let page = until(|| Some(get(address, "/").1).filter(|page| page.contains(&format!("<li>{dead} does not answer"))));
    assert!(
        page.contains(&format!("<tr class=bad><td>{dead}</td>")) && page.contains("· needs attention · aikv</title>"),
        "{page}"
    );
    assert_eq!(get(address, "/healthz").0, 200);
}

#[test]
fn names_are_escaped_and_no_data_is_exposed() {
    check_names(|address| get(address, "/").1);
}

#[test]
#[ignore = "needs chromium"]
fn names_are_escaped_in_a_browser() {
    check_names(rendered);
}

fn check_names(load_page: fn(SocketAddr) -> String) {
    let server = InProcess::start(&[("engine", "memory"), ("masterauth", "private"), ("slowlog-log-slower-than", "0")]);
    let mut client = server.connect();
    let mut replica = server.connect();
    let address = open_port(&mut client);
    client.ask("SET private private", "+OK\r\n");
    client.ask("EVAL \"return {err='private x'}\" 0", "-private x\r\n");
    replica.send(request(&["REPLCONF", "ip-address", "<b>\"x"]));
    replica.expect("+OK\r\n");
    assert!(replica.line_after("PSYNC ? -1").contains("FULLRESYNC"));
    let metrics = get(address, "/metrics").1;
    let page = load_page(address);
    for line in
        ["redis_db_keys{db=\"db0\"} 1", "redis_commands_total{cmd=\"set\"} 1", "slave_ip=\"<b>\\\"x\"", "aidb_ready 1"]
    {
        assert!(metrics.contains(line), "{line} in {metrics}");
    }
    assert!(!metrics.contains("private") && !page.contains("private"));
    assert!(page.contains("<td>&lt;b&gt;\"x") && page.contains("<dt>keys</dt><dd>1</dd>"), "{page}");
}

/// Returns the page as Chromium has parsed it.
fn rendered(address: SocketAddr) -> String {
    let profile = tempfile::tempdir().unwrap();
    let mut browser = Command::new("chromium");
    browser.args(["--headless", "--disable-gpu", "--no-first-run", "--disable-background-networking", "--dump-dom"]);
    browser.args(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
    browser.arg(format!("--user-data-dir={}", profile.path().display())).arg(format!("http://{address}/"));
    String::from_utf8(browser.output().expect("chromium runs").stdout).unwrap()
}

#[test]
fn malformed_requests_are_refused_and_idle_peers_block_no_client() {
    let server = InProcess::start(&[("engine", "memory")]);
    let address = open_port(&mut server.connect());
    let long = format!("GET / HTTP/1.1\r\nX: {}", "x".repeat(16 << 10));
    for (request, status) in [
        ("DELETE / HTTP/1.1\r\n\r\n", "405"),
        ("GET / HTTP/1.1\r\nContent-Length: 9999999\r\n\r\n", "413"),
        ("GET /../etc HTTP/1.1\r\n\r\n", "404"),
        ("*1\r\n$4\r\nPING\r\n", "400"),
        (&long[..16 << 10], "431"),
    ] {
        assert_eq!(&exchange(address, request)[9..12], status);
    }

    assert!(exchange(address, "GET /healthz HTTP/1.1\r\n\r\n").contains("\r\ndate: "));
    let mut silent: Vec<Raw> = (0..50).map(|_| Raw::connect(address)).collect();
    assert_eq!(get(address, "/readyz").0, 200);
    let _ = silent[0].try_send("GET /healthz HTTP/1.1\r\n\r\n");
    assert_eq!(silent[0].rest(), "", "the oldest connection should be evicted");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "clusters require Linux")]
fn a_node_that_waits_to_join_is_alive_and_not_ready() {
    let dir = tempfile::tempdir().unwrap();
    let [own, absent, http] = free_addresses()[..] else { panic!("three addresses") };
    let flags = format!("--bind 127.0.0.1 --port {} --http-port {} --cluster-join {absent}", own.port(), http.port());
    let node = Process::spawn(dir.path(), &Vec::from_iter(flags.split(' ')), own);

    until(|| std::net::TcpStream::connect(http).ok());
    assert_eq!(get(http, "/healthz").0, 200);
    assert_eq!(get(http, "/readyz"), (503, "the server is opening its data or joining its cluster\n".to_owned()));
    assert_eq!(node.terminate(), Some(0));
}

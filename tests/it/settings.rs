//! Tests `redis.conf` files: process settings, and rewriting the configuration.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::io::{Read, Write};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use crate::support::InProcess;

/// A directory with a `redis.conf` for a server that is reachable only through its socket.
struct Fixture(tempfile::TempDir);

impl Fixture {
    fn new(more: &str) -> Fixture {
        let fixture = Fixture(tempfile::tempdir().expect("a directory"));
        let dir = fixture.path("").display().to_string();
        let text = format!(
            "# mine\nport 0\nunixsocket {dir}sock\nunixsocketperm 700\ndir {dir}\nlogfile {dir}log\npidfile {dir}pid\n{more}"
        );
        std::fs::write(fixture.path("redis.conf"), text).expect("written");
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn text(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn command(&self) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_aikv"));
        command.arg(self.path("redis.conf"));
        command
    }

    /// Sends requests on a separate connection and returns all replies.
    fn ask(&self, requests: &str) -> String {
        let mut client = UnixStream::connect(self.path("sock")).expect("the server accepts");
        client.write_all(format!("{requests}\r\nQUIT\r\n").as_bytes()).expect("the server reads");
        let mut replies = String::new();
        client.read_to_string(&mut replies).expect("the server answers");
        replies
    }

    fn wait_until_gone(&self, name: &str) {
        let began = Instant::now();
        while Path::exists(&self.path(name)) {
            assert!(began.elapsed() < Duration::from_secs(20), "{name} is still there");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

#[test]
fn a_daemonized_server_is_ready_when_its_parent_exits() {
    let fixture = Fixture::new("daemonize yes\nsave 900 1\nhz 50\nrename-command FLUSHALL \"\"\n");
    let Output { status, stdout, .. } = fixture.command().output().expect("aikv runs");
    let printed = String::from_utf8(stdout).expect("text");
    assert!(status.success() && printed.contains("sock") && printed.contains("redis-cli -s "), "{printed}");
    assert!(fixture.text("pid").trim().parse::<u32>().is_ok());
    assert_eq!(fixture.ask("SET a 1\r\nCONFIG SET timeout 5\r\nCONFIG REWRITE"), "+OK\r\n+OK\r\n+OK\r\n+OK\r\n");
    assert!(
        fixture.text("redis.conf").starts_with("# mine\nport 0\n")
            && fixture.text("redis.conf").contains("\ntimeout 5\n")
    );
    assert!(fixture.ask("CLIENT LIST").contains("flags=U"));
    assert!(fixture.ask("FLUSHALL").starts_with("-ERR unknown command 'FLUSHALL'"));
    assert!(fixture.ask("EVAL \"return redis.call('flushall')\" 0").starts_with("-ERR Unknown Redis command"));
    let second = fixture.command().output().expect("aikv runs");
    assert_eq!(second.status.code(), Some(1), "the parent should report a startup failure");
    assert!(String::from_utf8_lossy(&second.stderr).contains("sock is already in use"));
    fixture.ask("SHUTDOWN");
    fixture.wait_until_gone("pid");
    fixture.wait_until_gone("sock");
    assert!(fixture.text("log").contains("hz has no effect"), "{}", fixture.text("log"));

    // The data is in the same place as with Redis, and is loaded again.
    assert!(fixture.path("dump.rdb").exists() && fixture.command().status().expect("aikv runs").success());
    assert_eq!(fixture.ask("GET a\r\nCONFIG GET timeout"), "$1\r\n1\r\n*2\r\n$7\r\ntimeout\r\n$1\r\n5\r\n+OK\r\n");
    fixture.ask("SHUTDOWN NOSAVE");
    fixture.wait_until_gone("pid");
}

#[test]
fn the_supervisor_is_notified_of_readiness_and_shutdown() {
    let fixture = Fixture::new("supervised systemd\ndaemonize yes\n");
    let supervisor = UnixDatagram::bind(fixture.path("notify")).expect("a socket");
    supervisor.set_read_timeout(Some(Duration::from_secs(20))).expect("a timeout");
    let hears = || {
        let mut bytes = [0; 100];
        let length = supervisor.recv(&mut bytes).expect("a message");
        String::from_utf8_lossy(&bytes[..length]).into_owned()
    };
    let mut server = fixture.command().env("NOTIFY_SOCKET", fixture.path("notify")).spawn().expect("aikv starts");
    assert!(hears().starts_with("READY=1\n"));
    assert_eq!(fixture.text("pid").trim(), server.id().to_string(), "it stays in the foreground");
    fixture.ask("SHUTDOWN");
    assert!(hears().starts_with("STOPPING=1\n"));
    assert!(server.wait().expect("it ends").success());
}

#[test]
fn the_socket_gets_its_group() {
    use std::os::unix::fs::MetadataExt;
    let fixture = Fixture::new("daemonize yes\n");
    let own = std::fs::metadata(fixture.path("redis.conf")).expect("a file");
    // Only root may choose a group that is not its own.
    let group = if own.uid() == 0 { 4321 } else { own.gid() };
    let start = |group: &str| fixture.command().args(["--unixsocketgroup", group]).output().expect("aikv runs");
    assert!(String::from_utf8_lossy(&start("no-such-group").stderr).contains("has no group no-such-group"));
    assert!(start(&group.to_string()).status.success());
    let found = std::fs::metadata(fixture.path("sock")).expect("a socket").gid();
    fixture.ask("SHUTDOWN NOSAVE");
    fixture.wait_until_gone("pid");
    assert_eq!(found, group);
}

#[test]
fn config_rewrite_needs_a_config_file() {
    let server = crate::support::InProcess::start(&[]);
    server.connect().ask("CONFIG REWRITE", "-ERR The server is running without a config file\r\n");
}

#[test]
fn rebinding_keeps_existing_connections() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let old = server.address();
    let free = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let mut address = free.local_addr().expect("an address");
    let set = format!("CONFIG SET port {}", address.port());
    assert!(client.line_after(&set).contains("is already in use"));
    crate::support::Raw::connect(old).ask("PING", "+PONG\r\n");
    drop(free);
    client.ask(&set, "+OK\r\n");
    crate::support::Raw::connect(address).ask("PING", "+PONG\r\n");
    assert!(std::net::TcpStream::connect(old).is_err(), "the old port is free");
    client.ask(&set, "+OK\r\n");
    // Only Linux routes all of 127.0.0.0/8 to the loopback interface.
    let second = if cfg!(target_os = "linux") { "127.0.0.2" } else { "::1" };
    client.ask(&format!("CONFIG SET bind \"127.0.0.1 {second}\""), "+OK\r\n");
    for host in ["127.0.0.1", second] {
        address.set_ip(host.parse().expect("an address"));
        crate::support::Raw::connect(address).ask("PING", "+PONG\r\n");
    }
    assert!(client.line_after("CONFIG SET bind nowhere").starts_with("-ERR CONFIG SET failed"));
    crate::support::Raw::connect(address).ask("PING", "+PONG\r\n");
}

#[test]
fn the_client_with_the_largest_buffers_is_evicted_first() {
    let server = InProcess::start(&[("maxmemory-clients", "300kb")]);
    let mut small = server.connect();
    let mut large = server.connect();
    large.send(format!("*2\r\n$4\r\nECHO\r\n$9000000\r\n{}", "x".repeat(1 << 20)));
    assert_eq!(large.rest(), "");
    small.ask("PING", "+PONG\r\n");
}

#[test]
fn encodings_follow_the_sizes_that_are_set() {
    let server = InProcess::start(&[("hash-max-listpack-entries", "4")]);
    let mut client = server.connect();
    let set = "CONFIG SET set-max-intset-entries 2 set-max-listpack-entries 3 zset-max-ziplist-entries 2 zset-max-ziplist-value 5";
    client.ask(set, "+OK\r\n");
    client.ask("CONFIG GET zset-max-listpack-value", "*2\r\n$23\r\nzset-max-listpack-value\r\n$1\r\n5\r\n");
    for (command, encoding) in [
        ("HSET h a 1 b 2 c 3 d 4", "listpack"),
        ("HSET h a 5", "listpack"),
        ("HSET h e 5", "hashtable"),
        ("HDEL h d e", "hashtable"),
        ("SADD s 1 2", "intset"),
        ("SADD s a", "listpack"),
        ("SADD s b", "hashtable"),
        ("SADD i 1 2 3", "hashtable"),
        ("ZADD z 1 a 2 b", "listpack"),
        ("ZADD z 3 c", "skiplist"),
        ("ZADD y 1 longer", "skiplist"),
    ] {
        let key = command.split(' ').nth(1).expect("a key");
        client.send(format!("{command}\r\n"));
        assert!(client.line().starts_with(':'), "{command}");
        client.ask(&format!("OBJECT ENCODING {key}"), &format!("${}\r\n{encoding}\r\n", encoding.len()));
    }
}

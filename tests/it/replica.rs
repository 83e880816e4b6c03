//! `aikv` as a replica of a real Redis, with random commands, broken links and killed processes. Both must converge to
//! the same data.
//!
//! The tests need `redis-server`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use aidb_redis::command::COMMANDS;
use aidb_redis::command::registry::{Registry, Spec, WRITE};
use redis::{Connection, Value};

use crate::commands::{Redis, is_newer, items, shown};
use crate::differential::{ask, connect, is_by_name, normalized};
use crate::random_requests::RequestGenerator;
use crate::support::{InProcess, Process, eventually};
use crate::test_scale::scaled;

/// A timeout that only a failing test reaches.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const DATABASES: usize = 2;
/// Flags for the memory engine with an append-only file.
pub(crate) const LOGGED: &[&str] = &["--engine", "memory", "--appendonly", "yes"];

/// Commands that the master refuses in this test, or that need other servers.
const LEFT_OUT: &[&str] = &["migrate", "swapdb", "flushall", "flushdb"];

pub(crate) fn info(connection: &mut Connection, section: &str, field: &str) -> String {
    let text = match ask(connection, &["INFO", section]).expect("figures") {
        Value::VerbatimString { text, .. } => text,
        other => shown(&other),
    };
    let value = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':').map(str::to_owned));
    value.unwrap_or_default()
}

/// Lists the keys of all databases with values and expiry times.
pub(crate) fn content(connection: &mut Connection, databases: usize) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for db in 0..databases {
        ask(connection, &["SELECT", &db.to_string()]).expect("a database");
        for key in items(&ask(connection, &["KEYS", "*"]).expect("keys")).iter().map(shown) {
            let kind = ask(connection, &["TYPE", &key]).map_or_else(|error| error, |kind| shown(&kind));
            let read = match kind.as_str() {
                "list" => ask(connection, &["LRANGE", &key, "0", "-1"]),
                "set" => ask(connection, &["SMEMBERS", &key]),
                "zset" => ask(connection, &["ZRANGE", &key, "0", "-1", "WITHSCORES"]),
                "hash" => ask(connection, &["HGETALL", &key]),
                "stream" => ask(connection, &["XRANGE", &key, "-", "+"]),
                "ReJSON-RL" | "MBbloom--" => ask(connection, &["DUMP", &key]),
                _ => ask(connection, &["GET", &key]),
            };

            let expiry = shown(&ask(connection, &["PEXPIRETIME", &key]).expect("a time"));
            // A score of -0 is 0 here.
            let value = normalized(read, kind == "set" || kind == "hash").replace("(-0", "(0");
            found.insert(format!("{db} {kind} {key} {expiry} {value}"));
            for group in ["g", "h"].iter().filter(|_| kind == "stream") {
                found.insert(format!(
                    "{group} of {key} {}",
                    normalized(ask(connection, &["XPENDING", &key, group]), false)
                ));
            }
        }
    }
    found
}

/// Waits until the replica has everything that the master has written, and compares the data.
#[track_caller]
pub(crate) fn expect_same(master: SocketAddr, replica: SocketAddr) {
    let mut master = connect(master, "resp3");
    let mut replica = connect(replica, "resp3");
    eventually("the replica catches up", || {
        info(&mut replica, "replication", "master_link_status") == "up"
            && info(&mut master, "replication", "master_repl_offset")
                == info(&mut replica, "replication", "slave_repl_offset")
    });
    let theirs = content(&mut master, DATABASES);
    let ours = content(&mut replica, DATABASES);
    let differing: Vec<&String> = theirs.symmetric_difference(&ours).take(6).collect();
    assert!(differing.is_empty(), "differences among {} entries: {differing:#?}", theirs.len());
    assert_eq!(info(&mut replica, "stats", "unexpected_error_replies"), "0");
}

pub(crate) fn follow(replica: SocketAddr, master: SocketAddr) {
    let reply = ask(&mut connect(replica, "resp3"), &["REPLICAOF", "127.0.0.1", &master.port().to_string()]);
    assert_eq!(reply, Ok(Value::Okay));
}

/// Sends random commands to a master. Some of them are in transactions, and some in scripts.
pub(crate) struct Writer {
    pub(crate) connection: Connection,
    generator: RequestGenerator,
    registry: Registry<aidb_redis::command::CommandFn>,
    /// Commands that the replica does not know are not sent.
    has_newer: bool,
    /// Lexicographic ranges over different scores are unspecified in Redis, so they are not sent.
    is_beside_redis: bool,
}

impl Writer {
    pub(crate) fn new(master: SocketAddr, seed: u64) -> Writer {
        Writer {
            connection: connect(master, "resp3"),
            generator: RequestGenerator::new(seed),
            registry: Registry::new(COMMANDS),
            has_newer: true,
            is_beside_redis: false,
        }
    }

    /// Sends only commands that a Redis 7.0 knows.
    pub(crate) fn without_newer(self) -> Writer {
        Writer { has_newer: false, ..self.beside_redis() }
    }

    fn beside_redis(self) -> Writer {
        Writer { is_beside_redis: true, ..self }
    }

    /// Switches to another master.
    pub(crate) fn with(self, master: SocketAddr) -> Writer {
        Writer { connection: connect(master, "resp3"), ..self }
    }

    pub(crate) fn write(&mut self, requests: usize) {
        let specs =
            || self.registry.all().iter().flat_map(|command| std::iter::once(command).chain(&command.subcommands));
        let specs: Vec<&Spec> = specs()
            .filter(|command| command.has(WRITE) && !LEFT_OUT.contains(&command.name))
            .filter(|command| self.has_newer || !is_newer(command.name))
            .map(|found| &**found)
            .collect();
        let mut queued = 0;

        for number in 0..requests {
            if number % 50 == 0 {
                let _ = ask(&mut self.connection, &["SELECT", &self.generator.below(DATABASES).to_string()]);
            }
            if queued == 0 && self.generator.below(20) == 0 {
                queued = 1 + self.generator.below(5);
                let _ = ask(&mut self.connection, &["MULTI"]);
            }

            let request = match self.generator.below(30) {
                0 => self.generator.large(),
                _ => {
                    let spec = specs[self.generator.below(specs.len())];
                    self.generator.request(spec)
                }
            };

            let _ = match self.generator.below(10) {
                _ if self.is_beside_redis && is_by_name(&request) => Ok(Value::Nil),
                0 => {
                    let call = ["EVAL", "return redis.pcall(unpack(ARGV))", "0"].map(str::to_owned);
                    ask(&mut self.connection, &[&call[..], &request].concat())
                }
                _ => ask(&mut self.connection, &request),
            };

            if queued > 0 {
                queued -= 1;
                if queued == 0 || number + 1 == requests {
                    let _ = ask(&mut self.connection, &["EXEC"]);
                }
            }
        }
    }
}

fn copies_random_commands(engine: &str) {
    let master = Redis::start();
    let dir = tempfile::tempdir().expect("a directory");
    let replica = InProcess::start(&[("engine", engine), ("dir", dir.path().to_str().expect("text"))]);
    let mut writer = Writer::new(master.address, 7).beside_redis();

    // Start a full resync without waiting for other replicas to join it.
    ask(&mut writer.connection, &["CONFIG", "SET", "repl-diskless-sync-delay", "0"]).expect("a setting");
    let requests = scaled(300, 1000) as usize;
    writer.write(2 * requests);
    follow(replica.address(), master.address);
    writer.write(3 * requests);
    expect_same(master.address, replica.address());
    ask(&mut writer.connection, &["CONFIG", "SET", "repl-diskless-sync", "no", "rdb-del-sync-files", "yes"])
        .expect("a setting");
    let mut client = connect(replica.address(), "resp3");
    ask(&mut client, &["REPLICAOF", "NO", "ONE"]).expect("a master");
    ask(&mut client, &["SET", "own", "1"]).expect("a write");
    follow(replica.address(), master.address);
    writer.write(requests);
    expect_same(master.address, replica.address());
}

#[test]
#[ignore = "needs Redis"]
fn disk_replica_matches_redis_after_random_commands() {
    copies_random_commands("aidb");
}

#[test]
#[ignore = "needs Redis"]
fn memory_replica_matches_redis_after_random_commands() {
    copies_random_commands("memory");
}

/// One full resync must suffice, because the replica resumes from its stored offset after a crash.
fn killed_replica_resumes(flags: &[&str]) {
    let kills = scaled(2, 8);
    let master = Redis::start();
    let dir = tempfile::tempdir().expect("a directory");
    let mut writer = Writer::new(master.address, 11).beside_redis();
    ask(&mut writer.connection, &["CONFIG", "SET", "repl-diskless-sync-delay", "0"]).expect("a setting");
    ask(&mut writer.connection, &["CONFIG", "SET", "repl-backlog-size", "64mb"]).expect("a setting");
    let mut replica = Process::start(dir.path(), flags);
    follow(replica.address, master.address);
    writer.write(300);
    expect_same(master.address, replica.address);

    for kill in 0..kills {
        if kill == kills / 2 {
            ask(&mut connect(replica.address, "resp3"), &["BGREWRITEAOF"]).expect("a rewrite");
        }
        writer.write(200);
        replica.kill();
        writer.write(100);
        replica = Process::start(dir.path(), flags);
        writer.write(100);
    }
    expect_same(master.address, replica.address);
    assert_eq!(info(&mut writer.connection, "stats", "sync_full"), "1");
}

#[test]
#[ignore = "needs Redis"]
fn killed_disk_replica_resumes_without_full_resync() {
    killed_replica_resumes(&[]);
}

#[test]
#[ignore = "needs Redis"]
fn killed_memory_replica_resumes_from_its_append_only_file() {
    killed_replica_resumes(LOGGED);
}

#[test]
#[ignore = "needs Redis"]
fn replica_refuses_writes_and_reports_its_role() {
    let master = Redis::start();
    let replica = InProcess::start(&[]);
    let client = &mut connect(replica.address(), "resp3");
    ask(&mut connect(master.address, "resp3"), &["CONFIG", "SET", "repl-diskless-sync-delay", "0"]).expect("a setting");
    follow(replica.address(), master.address);
    expect_same(master.address, replica.address());
    let read_only = |request: &[&str], client: &mut Connection| {
        let refusal = ask(client, request).expect_err("a replica rejects writes");
        assert!(refusal.contains("You can't write against a read only replica"), "{request:?}: {refusal}");
    };
    read_only(&["SET", "a", "1"], client);
    read_only(&["BLPOP", "a", "0"], client);
    read_only(&["FUNCTION", "FLUSH"], client);
    read_only(&["EVAL", "return redis.call('SET', 'a', '1')", "0"], client);
    let role = shown(&ask(client, &["ROLE"]).expect("a role"));
    assert!(role.starts_with(&format!("[slave 127.0.0.1 int({}) connected", master.address.port())), "{role}");
    ask(client, &["CONFIG", "SET", "replica-serve-stale-data", "no"]).expect("a setting");
    drop(master);
    eventually("the link is down", || info(client, "replication", "master_link_status") == "down");
    assert!(ask(client, &["GET", "a"]).expect_err("the data may be stale").contains("Link with MASTER is down"));
    ask(client, &["REPLICAOF", "NO", "ONE"]).expect("a master again");
    ask(client, &["SET", "a", "1"]).expect("a write");
}

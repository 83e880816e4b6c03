//! Migration between `aikv` and Redis 7, Redis 8 and Valkey, in both directions. Random sequences of all write commands
//! must leave the same data on both sides.
//!
//! The environment variables `REDIS`, `REDIS8` and `VALKEY9` point to the binaries of Redis 7.4, Redis 8.8 and Valkey
//! 9.1. `.ci/run servers` installs them. `AIDB_TEST_WHOLE` asks for ten times as many requests, and `AIDB_TEST_SEED`
//! selects another seed.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Instant;

use aidb_redis::command::registry::{Registry, Spec, WRITE};
use aidb_redis::command::{COMMANDS, CommandFn};
use redis::{Connection, Value};

use crate::commands::{Redis, items, shown};
use crate::differential::{ask, connect};
use crate::random_requests::RequestGenerator;
use crate::replica::{DATABASES, TIMEOUT, content, follow, info};
use crate::support::InProcess;

const PEERS: [&str; 3] = ["REDIS", "REDIS8", "VALKEY9"];
const REQUESTS_PER_ROUND: usize = 120;

/// The command groups that successive rounds focus on. An empty name means all groups.
const FOCUS: &[&str] = &["", "string", "hash", "stream", "", "sorted-set", "stream", "bitmap"];

/// Requests that start each round, so that most commands find an existing key.
pub(crate) const FILLING: &str = "SET s1 a;SET s2 1;SET b1 abc;RPUSH l1 a b c 1 2;RPUSH l2 3 1;SADD t1 a b 1;SADD t2 b c;ZADD z1 1 a 2 b 3 c;\
    ZADD z2 5 b;HSET h1 a 1 b 2 c x;HSET h2 a 1 1 2;HEXPIRE h2 1000 FIELDS 1 a;PFADD p1 a b;GEOADD g1 13.4 38.1 a 15.1 37.5 b;\
    XADD x1 1-0 a 1;XADD x1 1-1 a 2;XADD x1 2-0 a 3;XADD x1 2-1 a 4;XADD x1 3-0 a 5;XADD x1 4-0 a 6;XGROUP CREATE x1 g 0;\
    XGROUP CREATE x1 h 1-1;XREADGROUP GROUP g alice COUNT 4 STREAMS x1 >;XREADGROUP GROUP h bob COUNT 1 STREAMS x1 >;\
    XADD x2 1-0 a 1;XADD x2 2-0 a 2;XGROUP CREATE x2 g 0";

/// Variants that the generator does not produce. A server rejects those that it does not support.
const RARE: &str = "XADD x3 LIMIT 10 MAXLEN ~ 0 * a 1;XADD x3 * a 2;XTRIM x3 LIMIT 5 MINID ~ 99999999999999;\
    XADD x4 IDMP p 1 * a 1;XADD x4 IDMP p 1 * a 1;XADD x4 MAXLEN 5 IDMPAUTO p * a 2;XCFGSET x4 IDMP-MAXSIZE 10;\
    HSET h3 a 1 b 2;HEXPIRE h3 100000 FIELDS 1 a;HEXPIRE h3 200000 XX GT FIELDS 2 a b;HEXPIRE h3 300000 FIELDS 2 a b NX;\
    HINCRBY h3 a 1;HINCRBYFLOAT h3 a 0.5;HGETDEL h3 ANY 1 b;SET s3 1 IFNE 2 NX;\
    XADD x5 1-1 a 1;XGROUP CREATE x5 g 0;XCLAIM x5 g alice 0 1-1 FORCE;PFADD p3 a;PFDEBUG TODENSE p3";

/// Name prefixes of the peers' write commands that are not `aikv` data commands. All others are generated.
const NOT_DRAWN: &[&str] = &["function|", "migrate", "restore-asking", "ar", "v", "trimslots", "cluster|"];

/// Writes that `aikv` does not support, each with the name that its error mentions.
const LACKING: &[(&str, &str)] = &[
    ("ARSET new 0 a", "arset"),
    ("ARMSET new 0 a", "armset"),
    ("ARINSERT new a", "arinsert"),
    ("ARRING new 3 a", "arring"),
    ("VADD new VALUES 2 1 1 a", "vadd"),
    ("GEOSEARCHSTORE new g1 BYPOLYGON 3 10 30 20 30 15 45", "geosearchstore"),
];

/// Starts the server that an environment variable names, with no delay before a full resync.
pub(crate) fn start(variable: &str) -> Redis {
    let program =
        std::env::var_os(variable).unwrap_or_else(|| panic!("{variable} names no server: see `.ci/run servers`"));
    let peer = Redis::start_program(&program);
    let settings = ["CONFIG", "SET", "repl-diskless-sync-delay", "0", "repl-backlog-size", "64mb"];
    ask(&mut connect(peer.address, "resp3"), &settings).expect("settings");
    peer
}

fn send_all(connection: &mut Connection, requests: &str) {
    for request in requests.split(';') {
        drop(ask(connection, &request.split(' ').collect::<Vec<_>>()));
    }
}

fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < TIMEOUT, "{what}");
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
}

/// Waits until a replica has caught up with its master.
fn catch_up(master: &mut Connection, replica: SocketAddr) {
    let replica = &mut connect(replica, "resp3");
    until("the replica does not catch up", || {
        let mut figure = |name: &str| info(replica, "replication", name);
        assert_eq!(figure("master_link_error"), "");
        figure("master_link_status") == "up"
            && figure("slave_repl_offset") == info(master, "replication", "master_repl_offset")
    });
}

/// Lists the keys with their values, key and field expiry times, and consumer group state.
fn facts(server: SocketAddr) -> BTreeSet<String> {
    let connection = &mut connect(server, "resp3");
    let mut found = content(connection, DATABASES);
    for db in 0..DATABASES {
        ask(connection, &["SELECT", &db.to_string()]).expect("a database");
        let mut list = |request: &[&str]| ask(connection, request).map_or(Vec::new(), |list| items(&list).to_vec());
        for key in list(&["KEYS", "*"]).iter().map(shown) {
            let fields: Vec<String> = list(&["HKEYS", &key]).iter().map(shown).collect();
            let count = fields.len().to_string();
            let request = ["HPEXPIRETIME", &key, "FIELDS", &count].into_iter().chain(fields.iter().map(String::as_str));
            let times = list(&request.collect::<Vec<_>>());
            found.extend(fields.iter().zip(times).map(|(field, time)| format!("{db} {key} {field} {time:?}")));
            for group in list(&["XINFO", "GROUPS", &key]) {
                let field =
                    |name: &str| group.as_map_iter().and_then(|mut map| map.find(|(key, _)| shown(key) == name));
                let [name, last] = ["name", "last-delivered-id"].map(|name| shown(field(name).expect("a fact").1));
                found.insert(format!("{db} {key} {name} {last}"));
                for pending in list(&["XPENDING", &key, &name, "-", "+", "1000"]) {
                    let [id, owner, _idle, count] = items(&pending) else { panic!("an entry: {pending:?}") };
                    found.insert(format!("{db} {key} {name} {} {} {count:?}", shown(id), shown(owner)));
                }
            }
        }
    }

    let libraries = ask(connection, &["FUNCTION", "LIST"]).expect("libraries");
    found.extend(items(&libraries).iter().map(shown));
    found
}

#[track_caller]
fn expect_same(theirs: SocketAddr, ours: SocketAddr, requests: &[String]) {
    let theirs = facts(theirs);
    let ours = facts(ours);
    let only = |one: &BTreeSet<String>, other| -> Vec<String> {
        one.difference(other).take(5).map(|fact| fact.chars().take(500).collect()).collect()
    };
    let there = only(&theirs, &ours);
    let here = only(&ours, &theirs);
    assert!(theirs == ours, "after\n{}\nonly on the peer: {there:#?}\nonly on aikv: {here:#?}", requests.join("\n"));
}

/// Sends rounds of random writes to a master.
struct Rounds {
    master: Connection,
    generator: RequestGenerator,
    specs: Vec<Spec>,
    round: usize,
    /// The commands that the master has executed without an error.
    succeeded: BTreeSet<&'static str>,
}

impl Rounds {
    /// Creates a generator for the `aikv` write commands that `wanted` selects.
    fn new(master: SocketAddr, wanted: impl Fn(&str) -> bool) -> Rounds {
        let registry = Registry::<CommandFn>::new(COMMANDS);
        let all = registry.all().iter().flat_map(|command| std::iter::once(command).chain(&command.subcommands));
        let specs = all.map(|command| **command).filter(|spec| spec.has(WRITE) && wanted(spec.name)).collect();
        let seed = std::env::var("AIDB_TEST_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
        Rounds {
            master: connect(master, "resp3"),
            generator: RequestGenerator::free(seed),
            specs,
            round: 0,
            succeeded: BTreeSet::new(),
        }
    }

    fn count() -> usize {
        FOCUS.len() * if std::env::var_os("AIDB_TEST_WHOLE").is_some() { 40 } else { 4 }
    }

    /// Replaces the data, and changes it. Returns the requests that have succeeded.
    fn next(&mut self) -> Vec<String> {
        let focus = FOCUS[self.round % FOCUS.len()];
        let db = self.round / FOCUS.len() % DATABASES;
        send_all(&mut self.master, &format!("FLUSHALL;SELECT {db};{FILLING}"));
        let library = format!("#!lua name=lib\nredis.register_function('f{}', function() end)", self.round);
        ask(&mut self.master, &["FUNCTION", "LOAD", "REPLACE", &library]).expect("a library");
        self.round += 1;
        let specs: Vec<Spec> =
            self.specs.iter().filter(|spec| ["", spec.group.name].contains(&focus)).copied().collect();
        let mut sent = Vec::new();

        for _ in 0..REQUESTS_PER_ROUND {
            let spec = &specs[self.generator.below(specs.len())];
            let request =
                if self.generator.below(60) == 0 { self.generator.large() } else { self.generator.request(spec) };
            if self.send(&request) {
                self.succeeded.extend((request[0] == spec.name || spec.name.contains('|')).then_some(spec.name));
                sent.push(format!("{request:?}").chars().take(200).collect());
            }
        }

        send_all(&mut self.master, RARE);
        for key in ["h3", "x5", "l1", "z1"] {
            self.restore(key);
        }
        sent
    }

    /// Sends a request: alone, in a transaction or from a script. Returns whether it has succeeded.
    fn send(&mut self, request: &[String]) -> bool {
        let call = ["EVAL", "return redis.call(unpack(ARGV))", "0"].map(str::to_owned);
        match self.generator.below(10) {
            0 => ask(&mut self.master, &[&call[..], request].concat()).is_ok(),
            1 => redis::pipe().atomic().cmd(&request[0]).arg(&request[1..]).exec(&mut self.master).is_ok(),
            _ => ask(&mut self.master, request).is_ok(),
        }
    }

    /// Copies a key by `DUMP` and `RESTORE`.
    fn restore(&mut self, key: &str) {
        if let Ok(Value::BulkString(payload)) = ask(&mut self.master, &["DUMP", key]) {
            let mut restore = redis::cmd("RESTORE");
            restore
                .arg(format!("copy of {key}"))
                .arg(1_000_000)
                .arg(payload)
                .exec(&mut self.master)
                .expect("its own payload");
            self.succeeded.insert("restore");
        }
    }
}

/// Lists the write commands of a server.
fn write_commands(server: SocketAddr) -> BTreeSet<String> {
    let names = ask(&mut connect(server, "resp3"), &["ACL", "CAT", "write"]).expect("names");
    items(&names).iter().map(|name| shown(name).to_lowercase()).collect()
}

/// A peer does not replicate some writes even to its own replicas, so one of those provides the expected data.
#[test]
#[ignore = "needs REDIS, REDIS8 and VALKEY9"]
fn aikv_follows_each_peer() {
    for (peer, twin) in PEERS.into_iter().map(|name| (start(name), start(name))) {
        let dir = tempfile::tempdir().expect("a directory");
        let aikv = InProcess::start(&[("engine", "aidb"), ("dir", dir.path().to_str().expect("text"))]);
        let known = write_commands(peer.address);
        let mut rounds = Rounds::new(peer.address, |name| known.contains(name));
        let mut requests = rounds.next();
        for replica in [twin.address, aikv.address()] {
            follow(replica, peer.address);
        }

        for _ in 0..Rounds::count() {
            for replica in [twin.address, aikv.address()] {
                catch_up(&mut rounds.master, replica);
            }
            expect_same(twin.address, aikv.address(), &requests);
            requests = rounds.next();
        }

        assert_eq!(info(&mut rounds.master, "stats", "sync_full"), "2");
        let is_left_out = |name: &&String| rounds.specs.iter().all(|spec| spec.name != *name);
        let left_out =
            known.iter().filter(is_left_out).filter(|name| !NOT_DRAWN.iter().any(|front| name.starts_with(front)));
        assert_eq!(left_out.collect::<Vec<_>>(), Vec::<&String>::new());
        println!("{} of {} write commands have succeeded", rounds.succeeded.len(), rounds.specs.len());
    }
}

#[test]
#[ignore = "needs REDIS, REDIS8 and VALKEY9"]
fn each_peer_follows_aikv() {
    for peer in PEERS.into_iter().map(start) {
        let aikv = InProcess::start(&[]);
        let known = write_commands(peer.address);
        // These have no older equivalent that `aikv` could send instead.
        let is_new = |name: &str| name == "xnack" || name.contains('.');
        let mut rounds = Rounds::new(aikv.address(), |name| !is_new(name) || known.contains(name));
        let mut requests = rounds.next();
        follow(peer.address, aikv.address());
        for _ in 0..Rounds::count() {
            catch_up(&mut rounds.master, peer.address);
            expect_same(peer.address, aikv.address(), &requests);
            requests = rounds.next();
        }

        assert_eq!(info(&mut rounds.master, "stats", "sync_full"), "1");
        assert_eq!(info(&mut connect(peer.address, "resp3"), "stats", "unexpected_error_replies"), "0");
        println!("{} of {} write commands have succeeded", rounds.succeeded.len(), rounds.specs.len());
    }
}

#[test]
#[ignore = "needs REDIS, REDIS8 and VALKEY9"]
fn append_only_files_of_each_peer_load() {
    for (peer, twin) in PEERS.into_iter().map(|name| (start(name), start(name))) {
        let known = write_commands(peer.address);
        let mut rounds = Rounds::new(peer.address, |name| known.contains(name));
        for _ in 0..4 {
            rounds.next();
        }

        send_all(&mut rounds.master, "CONFIG SET appendfsync always appendonly yes");
        let is_idle = |master: &mut Connection, what: &str| info(master, "persistence", what) == "0";
        until("the base is not written", || {
            ["aof_rewrite_scheduled", "aof_rewrite_in_progress"].iter().all(|what| is_idle(&mut rounds.master, what))
        });
        follow(twin.address, peer.address);
        catch_up(&mut rounds.master, twin.address);

        // The AOF first has only its base file, and later commands too.
        for more_rounds in [0, 4] {
            let requests: Vec<String> = (0..more_rounds).flat_map(|_| rounds.next()).collect();
            catch_up(&mut rounds.master, twin.address);
            let dir = tempfile::tempdir().expect("a directory");
            std::fs::create_dir(dir.path().join("appendonlydir")).expect("a directory");
            for (path, bytes) in crate::support::image(&peer.dir.path().join("appendonlydir")) {
                std::fs::write(dir.path().join("appendonlydir").join(path.file_name().expect("a name")), bytes)
                    .expect("room");
            }
            let aikv = InProcess::start(&[("appendonly", "yes"), ("dir", dir.path().to_str().expect("text"))]);
            until("the log is not loaded", || ask(&mut connect(aikv.address(), "resp2"), &["DBSIZE"]).is_ok());
            expect_same(twin.address, aikv.address(), &requests);
        }
    }
}

#[test]
#[ignore = "needs REDIS, REDIS8 and VALKEY9"]
fn an_unsupported_write_stops_replication_and_is_reported() {
    for peer in PEERS.into_iter().map(start) {
        let master = &mut connect(peer.address, "resp3");
        for (request, name) in LACKING {
            send_all(master, &format!("FLUSHALL;{FILLING}"));
            let request: Vec<&str> = request.split(' ').collect();
            if ask(master, &request).is_err() {
                continue;
            }

            send_all(master, "DEL new");
            let aikv = InProcess::start(&[]);
            follow(aikv.address(), peer.address);
            catch_up(master, aikv.address());
            ask(master, &request).expect("it has succeeded before");
            send_all(master, "SET later 1");
            let replica = &mut connect(aikv.address(), "resp3");
            until(name, || info(replica, "replication", "master_link_error").to_lowercase().contains(name));
            assert_eq!(info(replica, "replication", "master_link_status"), "down");
            assert_eq!(ask(replica, &["EXISTS", "later"]), Ok(Value::Int(0)));
        }
    }
}

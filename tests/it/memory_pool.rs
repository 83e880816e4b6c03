//! Client loads that add up to several times a 256 MiB container, on one server and on a three-node cluster. The tests
//! need permission to create memory cgroups. Set `AIDB_TEST_AIKV` to test an optimized binary.
#![allow(clippy::disallowed_methods, reason = "tests use the real OS")]

use std::path::Path;
use std::process::Command;
use std::thread;

use crate::cgroup::Cgroup;
use crate::cluster::{free_addresses, until};
use crate::support::{Process, Raw, command, eventually, request};

const LIMIT_BYTES: usize = 256 << 20;

/// Returns the command that runs a server in `group`.
fn server_in(group: &Cgroup, dir: &Path, flags: &[&str]) -> Command {
    let server = command(dir, flags);
    let program = std::env::var_os("AIDB_TEST_AIKV").unwrap_or_else(|| server.get_program().to_owned());
    let mut limited = group.command(program);
    limited.args(server.get_args()).args(["--bind", "127.0.0.1", "--threads", "2"]);
    limited
}

/// A server in its own cgroup.
struct Container {
    process: Process,
    _group: Cgroup,
    dir: tempfile::TempDir,
}

impl Container {
    fn start(flags: &[&str]) -> Container {
        Container::start_in(tempfile::tempdir().unwrap(), flags)
    }

    fn start_in(dir: tempfile::TempDir, flags: &[&str]) -> Container {
        let group = Cgroup::new(LIMIT_BYTES);
        let (process, mut output) = Process::run(&mut server_in(&group, dir.path(), flags));
        thread::spawn(move || std::io::copy(&mut output, &mut std::io::stderr()));
        Container { process, _group: group, dir }
    }
}

/// Returns text that does not compress well.
fn noise(bytes: usize) -> String {
    (1..=bytes as u64 / 16).map(|at| format!("{:016x}", at.wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect()
}

/// Runs `client` on `count` connections at once, and checks meanwhile that the server answers.
fn together(server: &Process, count: usize, client: impl Fn(Raw) + Sync) {
    thread::scope(|scope| {
        let clients: Vec<_> = (0..count).map(|_| scope.spawn(|| client(server.connect()))).collect();
        for client in clients {
            server.connect().ask("PING", "+PONG\r\n");
            client.join().unwrap();
        }
    });
}

fn read_one_hash(server: &Process) {
    let mut client = server.connect();
    let value = noise(20_000);
    for field in 100..600 {
        client.send(request(&["HSET", "{b}hash", &field.to_string(), &value]));
        client.expect(":1\r\n");
    }

    together(server, 30, |mut client| {
        client.ask("HGETALL {b}hash", "*1000\r\n");
        assert_eq!((0..1000).map(|_| client.bulk().unwrap().len()).sum::<usize>(), 500 * 20_003);
    });
}

/// Repeats a write whose node has lost its leadership or lease, as happens on a busy machine. `OOM` is a failure.
fn write_large_values(server: &Process) {
    let set = request(&["SET", "{b}large", &noise(8 << 20)]);
    together(server, 40, |client| {
        let mut first = Some(client);
        until(|| {
            let mut client = first.take().unwrap_or_else(|| server.connect());
            client.send(&set);
            client.finish();
            let reply = client.rest();
            if reply == "+OK\r\n" {
                return Some(());
            }
            assert!(reply.is_empty() || reply.starts_with("-CLUSTERDOWN") || reply.starts_with("-MOVED"), "{reply}");
            wait_until_writable(server);
            None
        });
    });
}

fn wait_until_writable(server: &Process) {
    eventually("the node accepts writes", || server.connect().line_after("SET {b} ready").starts_with("+OK"));
}

fn write_long_transaction(server: &Process) {
    const SETS: usize = 100_000;
    let value = noise(96);
    let sets: Vec<u8> = (0..SETS).flat_map(|key| request(&["SET", &format!("{{b}}{key}"), &value])).collect();
    let mut client = server.connect();
    client.send([b"MULTI\r\n", &sets[..], b"EXEC\r\n"].concat());
    client.expect(format!("+OK\r\n{}", "+QUEUED\r\n".repeat(SETS)));
    assert_eq!(client.line().trim_end(), format!("*{SETS}"));
    client.expect("+OK\r\n".repeat(SETS));
}

/// Each backlog stays below `client-output-buffer-limit`.
fn publish_to_slow_subscribers(server: &Process) {
    let mut subscribers: Vec<Raw> = (0..16).map(|_| server.connect()).collect();
    for (channel, subscriber) in subscribers.iter_mut().enumerate() {
        subscriber.ask(&format!("SUBSCRIBE {channel}"), "*3\r\n");
    }

    let mut publisher = server.connect();
    let message = noise(100_000);
    for number in 0..16 * 250 {
        publisher.send(request(&["PUBLISH", &(number % 16).to_string(), &message]));
        assert!(publisher.line().starts_with(':'));
    }

    publisher.send("INFO stats\r\n");
    assert!(!String::from_utf8(publisher.bulk().unwrap()).unwrap().contains("evicted_clients:0"));
}

/// Sends every load to the first node, which leads the slot of `{b}`.
fn survives_all_loads(nodes: Vec<Container>) {
    for load in [write_large_values, read_one_hash, write_long_transaction, publish_to_slow_subscribers] {
        wait_until_writable(&nodes[0].process);
        load(&nodes[0].process);
        for node in &nodes {
            node.process.connect().ask("PING", "+PONG\r\n");
        }
    }
}

#[test]
#[ignore = "long: moves a gigabyte through a server"]
fn a_server_survives_loads_larger_than_its_container() {
    survives_all_loads(vec![Container::start(&[])]);
}

/// With a debug build on a busy machine, clients lose their connections during these loads.
#[test]
#[ignore = "needs an optimized binary in AIDB_TEST_AIKV: run `.ci/run release-memory`"]
fn a_cluster_survives_loads_larger_than_its_containers() {
    let addresses = free_addresses();
    let list = addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let start = |port: u16| Container::start(&["--port", &port.to_string(), "--cluster-nodes", &list]);
    survives_all_loads(addresses.iter().map(|address| start(address.port())).collect());
}

#[test]
#[ignore = "long: builds replies as large as the container"]
fn output_that_outgrows_the_container_is_rejected() {
    let server = Container::start(&[]);
    let mut client = server.process.connect();
    let value = noise(100_000);
    client.send(request(&["SADD", "set", &value]));
    client.expect(":1\r\n");

    // The buffer for this reply moves several times as it grows.
    client.ask("SRANDMEMBER set -400", "*400\r\n");
    assert!((0..400).all(|_| client.bulk().unwrap() == value.as_bytes()));
    assert!(client.line_after("SRANDMEMBER set -5000").starts_with("-OOM"));

    // The allocator rounds these values up by as much as a quarter, which Lua does not count. Lua hashes only some
    // bytes of a string, so each one repeats its number to avoid collisions.
    for value in ["{unpack(all, 1, 513)}", "('%07d'):format(at):rep(16)"] {
        let runaway = format!("local all = {{}} for at = 1, 1e9 do all[at] = {value} end");
        client.send(request(&["EVAL", &runaway, "0"]));
        assert!(client.line().starts_with("-OOM"));
    }

    for encode in ["cjson.encode(all)", "cmsgpack.pack(all)", "struct.pack(('s'):rep(#all), unpack(all))"] {
        let script = format!("local all = {{}} for at = 1, 3000 do all[at] = ARGV[1] end return #{encode}");
        client.send(request(&["EVAL", &script, "0", &value]));
        assert!(client.line().starts_with("-OOM"), "{encode}");
    }

    let mut monitor = server.process.connect();
    monitor.ask("MONITOR", "+OK\r\n");
    client.send(request(&["SET", "binary", &"\0".repeat(45 << 20)]));
    client.expect("+OK\r\n");
    assert_eq!(monitor.rest(), "");
}

#[test]
#[ignore = "long: sends requests that need nearly the whole container"]
fn a_quiet_server_accepts_requests_close_to_its_limit() {
    for (engine, mib) in [("aidb", 76), ("memory", 102)] {
        let server = Container::start(&["--engine", engine]);
        let mut client = server.process.connect();
        let value = noise(1 << 20).repeat(mib);
        client.send(request(&["EVAL", "return redis.call('SET', 'key', ARGV[1])", "0", &value]));
        assert!(client.line().starts_with("-OOM"));
        client.send(request(&["SET", "key", &value]));
        client.expect("+OK\r\n");
    }
}

#[test]
#[ignore = "long: sends requests that need nearly the whole container"]
fn the_memory_engine_counts_the_copy_for_its_append_only_file() {
    let server = Container::start(&["--engine", "memory", "--appendonly", "yes"]);
    let mut client = server.process.connect();
    for (mib, reply) in [(70, "-OOM"), (52, "+OK")] {
        client.send(request(&["SET", "key", &noise(1 << 20).repeat(mib)]));
        assert!(client.line().starts_with(reply));
    }
}

#[test]
#[ignore = "long: sends requests that need nearly the whole container"]
fn a_master_counts_the_copies_for_its_replica() {
    let long = |mib| noise(1 << 20).repeat(mib);
    let short = noise(10_000);
    let keys: Vec<_> = (0..4400).map(|number| number.to_string()).collect();
    let pairs = keys.iter().flat_map(|key| [key.as_str(), &short]);
    let cases = [
        (request(&["EVAL", "for at = 1, 8000 do redis.call('SET', at, ARGV[1]) end", "0", &short]), "-OOM"),
        (request(&["SET", "key", &long(53)]), "-OOM"),
        (request(&["SET", "key", &long(40)]), "+OK"),
        (request(&["HSET", "hash", "field", &long(36)]), ":1"),
        (request(&Vec::from_iter(["MSET"].into_iter().chain(pairs))), "+OK"),
    ];

    // Each case needs a new master, because an accepted write stays in the backlog.
    for (request, reply) in cases {
        let master = Container::start(&[]);
        let mut client = master.process.connect();
        client.ask("SET key early", "+OK\r\n");
        let _replica = Container::start(&["--replicaof", &format!("127.0.0.1 {}", master.process.address.port())]);
        eventually("the replica connects", || client.line_after("WAIT 1 100").starts_with(":1"));
        client.send(request);
        client.expect(reply);
    }
}

#[test]
#[ignore = "long: fills a container with unflushed writes"]
fn accepted_writes_are_recovered_under_the_same_limit() {
    // The rate limit holds up flushes, so that the crash leaves the writes in the WAL.
    let server = Container::start(&["--compaction-rate-limit", "1mb"]);
    let mut client = server.process.connect();
    let script = "for at = 1, ARGV[1] do redis.call('SET', ARGV[1] .. ':' .. at, ARGV[2]) end return 1";
    for keys in ["1500", "8500"] {
        client.send(request(&["EVAL", script, "0", keys, &noise(10_000)]));
        client.expect(":1\r\n");
    }
    server.process.kill();

    let smaller = Cgroup::new(LIMIT_BYTES / 2);
    let refused = server_in(&smaller, server.dir.path(), &[]).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("memory limit of 128 MiB"), "{refused:?}");

    let server = Container::start_in(server.dir, &[]);
    server.process.connect().ask("DBSIZE", ":10000\r\n");
}

#[test]
#[ignore = "long: sends requests that need nearly the whole container"]
fn a_replica_applies_what_an_equal_master_accepts() {
    let value = noise(10_000);
    let sets: Vec<u8> = (0..4000).flat_map(|key| request(&["SET", &key.to_string(), &value])).collect();
    let transaction = [b"MULTI\r\n", &sets[..], b"EXEC\r\n"].concat();
    let replies = format!("+OK\r\n{}*4000\r\n{}", "+QUEUED\r\n".repeat(4000), "+OK\r\n".repeat(4000));
    for (write, reply) in [(transaction, &*replies), (request(&["SET", "0", &value.repeat(4200)]), "+OK\r\n")] {
        let master = Container::start(&[]);
        let mut client = master.process.connect();
        client.ask("SET key early", "+OK\r\n");
        let _replica = Container::start(&["--replicaof", &format!("127.0.0.1 {}", master.process.address.port())]);
        eventually("the replica connects", || client.line_after("WAIT 1 100").starts_with(":1"));

        client.send(write);
        client.expect(reply);
        eventually("the replica catches up", || client.line_after("WAIT 1 100").starts_with(":1"));
        client.send("INFO stats\r\n");
        assert!(String::from_utf8(client.bulk().unwrap()).unwrap().contains("sync_full:1\r"));
    }
}

#[test]
#[ignore = "long: overwrites a cache that takes half of its container"]
fn slow_replicas_do_not_kill_a_cache_in_memory() {
    // A replica stalls in the stream if its snapshot is empty, and otherwise in the snapshot.
    for connects_at in [0, 1200] {
        let server = Container::start(&["--engine", "memory", "--save", "", "--repl-timeout", "600"]);
        let mut client = server.process.connect();
        let mut replica = server.process.connect();
        let value = noise(100_000);
        for number in 0..2600 {
            if number == connects_at {
                replica.ask("PSYNC ? -1", "+FULLRESYNC");
                while !replica.line().contains('$') {}
            }
            client.send(request(&["SET", &(number % 1200).to_string(), &value]));
            client.expect("+OK\r\n");
        }
        client.send("INFO stats\r\n");
        assert!(String::from_utf8(client.bulk().unwrap()).unwrap().contains("evicted_clients:1\r"));
    }
}

#[test]
#[ignore = "long: overwrites a cache that takes most of its container"]
fn a_slow_save_does_not_kill_a_cache_in_memory() {
    let server = Container::start(&["--engine", "memory", "--save", ""]);
    let mut client = server.process.connect();
    let value = noise(100_000);
    for number in 0..3000 {
        if number == 1500 {
            assert!(client.line_after("BGSAVE").starts_with('+'));
        }
        client.send(request(&["SET", &(number % 1500).to_string(), &value]));
        client.expect("+OK\r\n");
    }
    eventually("the save completes", || server.dir.path().join("dump.rdb").exists());
}

#[test]
#[ignore = "long: fills a container with subscriptions"]
fn subscriptions_leave_room_for_writes() {
    const NAME_BYTES: usize = 130_000;
    for (engine, evictions) in [("aidb", 0), ("memory", 1)] {
        let server = Container::start(&["--engine", engine, "--save", ""]);
        let mut gateway = server.process.connect();
        let is_refused = |number: &usize| {
            gateway.send(request(&["SUBSCRIBE", &format!("{number}{}", "c".repeat(NAME_BYTES))]));
            if gateway.line().starts_with("-OOM") {
                return true;
            }
            gateway.expect("$9\r\nsubscribe\r\n");
            gateway.bulk();
            gateway.expect(format!(":{}\r\n", number + 1));
            false
        };
        let count = (0..LIMIT_BYTES / NAME_BYTES).find(is_refused).unwrap();
        assert!(count * NAME_BYTES > LIMIT_BYTES / 4 * 3, "{count}");

        let mut client = server.process.connect();
        let value = noise(100_000);
        for number in 0..700 {
            client.send(request(&["SET", &number.to_string(), &value]));
            client.expect("+OK\r\n");
        }
        client.send("INFO stats\r\n");
        assert!(String::from_utf8(client.bulk().unwrap()).unwrap().contains(&format!("evicted_clients:{evictions}\r")));
    }
}

//! Runs every data command against a key that is larger than the memory limit, with a replica attached.
//!
//! The full size needs an optimized binary in `AIDB_TEST_AIKV`, and permission to create memory cgroups. Each server
//! then gets `AIDB_TEST_MEMORY_MIB` (64 by default), and each key is a quarter larger.
//! Without that binary, the same requests run without a limit against keys of a few steps.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use crate::cgroup::Cgroup;
use crate::support::{Process, eventually, request};
use aidb_redis::command::COMMANDS;
use aidb_redis::command::registry::syntax::{Argument, Kind};
use aidb_redis::command::registry::{Registry, Spec};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

const ELEMENT_BYTES: usize = 900;

/// The commands that hold their whole reply, or what they send to replicas, in memory. No other may get `OOM`.
const MAY_BE_REJECTED: &[&str] =
    &["dump", "lcs", "eval", "bitop ONE", "xreadgroup", "xautoclaim", "json.", "srandmember big -"];

/// A large key. In its requests, `#` is a number and `@` is a long value that ends with the number.
struct Fixture {
    /// The command groups that apply to it, besides the generic one.
    groups: &'static [&'static str],
    create: &'static str,
    add: &'static str,
    size: &'static str,
    /// Requests whose options the generator does not try.
    more: &'static str,
}

const FIXTURES: &[Fixture] = &[
    Fixture {
        groups: &["string", "bitmap", "hyperloglog"],
        create: "PING",
        add: "APPEND big @",
        size: "STRLEN",
        more: "bitop ONE result big big;eval return(redis.call('GET',KEYS[1])) 1 big",
    },
    Fixture {
        groups: &["list"],
        create: "PING",
        add: "RPUSH big @ 1 1",
        size: "LLEN",
        more: "sort big ALPHA DESC STORE result;sort big BY none GET * ALPHA;lrem big 0 1;ltrim big 5 9",
    },
    Fixture {
        groups: &["set"],
        create: "PING",
        add: "SADD big @",
        size: "SCARD",
        more: "sdiffstore result big none;spop big 999999999;srandmember big -#",
    },
    Fixture {
        groups: &["hash"],
        create: "PING",
        add: "HSET big # @",
        size: "HLEN",
        more: "hrandfield big # WITHVALUES;eval return(redis.call('HGETALL',KEYS[1])) 1 big",
    },
    Fixture {
        groups: &["sorted-set"],
        create: "PING",
        add: "ZADD big # @",
        size: "ZCARD",
        more: "zdiffstore result 2 big none;zremrangebyrank big # -1",
    },
    Fixture {
        groups: &["geo"],
        create: "GEOADD big 1 1 1",
        add: "GEOADD big 1.# 1 @",
        size: "ZCARD",
        more: "georadius big 1 1 999 km STOREDIST result",
    },
    Fixture {
        groups: &["stream"],
        create: "XGROUP CREATE big group 0 MKSTREAM",
        add: "XADD big * field @",
        size: "XLEN",
        more: "xinfo stream big FULL COUNT 9;xtrim big MAXLEN 5 DELREF",
    },
    Fixture {
        groups: &["bf"],
        create: "BF.RESERVE big 0.01 #000",
        add: "BF.ADD big #",
        size: "BF.CARD",
        more: "bf.scandump big 0",
    },
    Fixture {
        groups: &["json"],
        create: "JSON.SET big $ []",
        add: "JSON.ARRAPPEND big $ \"@\"",
        size: "JSON.ARRLEN",
        more: "json.get big $..*",
    },
];

/// Returns the value of an argument. Ranges cover nearly the whole key, and `#` becomes most of its elements.
fn value(spec: &Spec, argument: &Argument) -> &'static str {
    let is_stream = spec.group.name == "stream";
    let by_name = spec.name.contains("lex");
    match argument.name.as_str() {
        "destination" | "destkey" | "dst" | "newkey" => "result",
        _ if argument.kind == Kind::Key => "big",
        "numkeys" if spec.name != "msetex" => "2",
        "count" | "radius" => "#",
        "start" if is_stream => "-",
        "end" if is_stream => "+",
        "min" if by_name => "(0",
        "max" if by_name => "+",
        "stop" | "end" => "-2",
        "max" => "#",
        "id" if spec.name == "xreadgroup" => ">",
        "group" | "groupname" => "group",
        "path" => "$",
        "pattern" => "*",
        "seconds" | "milliseconds" => "99999999",
        "cursor" => "0",
        _ => "1",
    }
}

/// Appends the required arguments, and the optional counts.
fn push_arguments(spec: &Spec, arguments: &[Argument], words: &mut Vec<&'static str>) {
    for argument in arguments
        .iter()
        .filter(|argument| !argument.optional || argument.name.starts_with("count") && argument.token != "LIMIT")
    {
        words.extend(Some(argument.token).filter(|token| !token.is_empty()));
        match argument.kind {
            Kind::PureToken => {}
            Kind::OneOf if argument.arguments.iter().any(|unit| unit.token == "KM") => words.push("KM"),
            Kind::OneOf => push_arguments(spec, &argument.arguments[..1], words),
            Kind::Block => push_arguments(spec, &argument.arguments, words),
            Kind::Key if argument.multiple && spec.group.name != "stream" => words.extend(["big"; 2]),
            _ => words.push(value(spec, argument)),
        }
    }
}

/// Lists each command's group, and a request for it.
fn registered_requests() -> Vec<(&'static str, String)> {
    let registry = Registry::new(COMMANDS);
    let commands = registry.all().iter().flat_map(|command| std::iter::once(command).chain(command.subcommands.iter()));
    let with_keys = commands.filter(|command| command.subcommands.is_empty()).filter_map(|command| {
        let mut words: Vec<_> = command.name.split('|').collect();
        push_arguments(command, &command.arguments(), &mut words);
        words.contains(&"big").then(|| (command.group.name, words.join(" ")))
    });
    with_keys.collect()
}

/// A server and a connection to it.
struct LimitedServer {
    name: &'static str,
    stream: BufReader<TcpStream>,
    process: Process,
    _cgroup: Option<Cgroup>,
    _dir: tempfile::TempDir,
}

impl LimitedServer {
    fn start(name: &'static str, program: &str, limit: Option<usize>) -> LimitedServer {
        let dir = tempfile::tempdir().unwrap();
        let cgroup = limit.map(Cgroup::new);
        let mut command = cgroup.as_ref().map_or_else(|| Command::new(program), |cgroup| cgroup.command(program));
        command.args("--bind 127.0.0.1 --port 0 --threads 2 --loglevel warning --dir".split(' ')).arg(dir.path());

        let (process, mut output) = Process::run(&mut command);
        std::thread::spawn(move || std::io::copy(&mut output, &mut std::io::stderr()));
        let stream = TcpStream::connect(process.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(600))).unwrap();
        LimitedServer { name, stream: BufReader::new(stream), process, _cgroup: cgroup, _dir: dir }
    }

    /// Reads a whole reply. Returns its first line, or its text if it is a short string.
    fn read(&mut self) -> String {
        let mut line = String::new();
        assert!(self.stream.read_line(&mut line).is_ok_and(|len| len > 0), "the {} crashed or hung", self.name);
        match (&line[..1], line[1..].trim_end().parse::<u64>()) {
            ("*", Ok(len)) => {
                for _ in 0..len {
                    self.read();
                }
            }
            ("$", Ok(len)) => {
                let mut text = Vec::new();
                assert_eq!((&mut self.stream).take(len + 2).read_to_end(&mut text).unwrap() as u64, len + 2);
                if len < 1 << 16 {
                    return String::from_utf8_lossy(&text).into_owned();
                }
            }
            _ => {}
        }
        line.trim_end().to_owned()
    }

    fn pipeline(&mut self, lines: &[String]) -> Vec<String> {
        let requests: Vec<_> = lines.iter().map(|line| request(&line.split(' ').collect::<Vec<_>>())).collect();
        self.stream.get_mut().write_all(&requests.concat()).unwrap();
        lines.iter().map(|_| self.read()).collect()
    }

    fn ask(&mut self, line: &str) -> String {
        self.pipeline(&[line.to_owned()]).remove(0)
    }

    fn size(&mut self, fixture: &Fixture, key: &str) -> usize {
        self.ask(&format!("{} {key}", fixture.size))[1..].parse().unwrap_or(0)
    }

    fn full_resyncs(&mut self) -> usize {
        self.ask("INFO stats").lines().find_map(|line| line.strip_prefix("sync_full:")).unwrap().parse().unwrap()
    }

    fn fill(&mut self, fixture: &Fixture, elements: usize) {
        self.ask("FLUSHALL");
        self.ask(&fixture.create.replace('#', &elements.to_string()));
        let add = fixture.add.replace('@', &("v".repeat(ELEMENT_BYTES) + "#"));
        for first in (0..elements).step_by(100) {
            let lines: Vec<_> = (first..first + 100).map(|number| add.replace('#', &number.to_string())).collect();
            if let Some(error) = self.pipeline(&lines).iter().find(|reply| reply.starts_with('-')) {
                assert!(error.contains("JSON document"), "only documents have a maximum size: {error}");
                break;
            }
        }
        assert_eq!(self.ask("COPY big original"), ":1");
    }
}

fn await_replica(master: &mut LimitedServer, replica: &mut LimitedServer) {
    master.ask("INCR progress");
    for _ in 0..600 {
        replica.ask("PING");
        if master.ask("WAIT 1 1000") == ":1" {
            return;
        }
    }
    panic!("the replica did not catch up: {}", replica.ask("INFO replication"));
}

/// Makes the replica load a snapshot of the master.
fn resync(master: &mut LimitedServer, replica: &mut LimitedServer) {
    let resyncs = master.full_resyncs();
    replica.ask("REPLICAOF NO ONE");
    replica.ask("FLUSHALL");
    replica.ask(&format!("REPLICAOF 127.0.0.1 {}", master.process.address.port()));
    eventually("the replica connects", || master.full_resyncs() > resyncs);
    await_replica(master, replica);
}

#[test]
#[ignore = "long: run with --ignored"]
fn every_command_runs_against_a_key_larger_than_memory() {
    let optimized = std::env::var("AIDB_TEST_AIKV").ok();
    let mib: usize = std::env::var("AIDB_TEST_MEMORY_MIB").map_or(64, |mib| mib.parse().expect("a number"));
    let limit = optimized.is_some().then_some(mib << 20);
    let elements = limit.map_or(700, |bytes| bytes / 4 * 5 / ELEMENT_BYTES);
    let program = optimized.as_deref().unwrap_or(env!("CARGO_BIN_EXE_aikv"));
    let [mut master, mut replica] = ["master", "replica"].map(|name| LimitedServer::start(name, program, limit));
    resync(&mut master, &mut replica);

    let registered = registered_requests();
    let is_generic = |group| FIXTURES.iter().all(|fixture| !fixture.groups.contains(&group));
    let only = std::env::var("AIDB_TEST_GROUP").ok();
    assert!(
        only.as_deref().is_none_or(|only| FIXTURES.iter().any(|fixture| fixture.groups.contains(&only))),
        "AIDB_TEST_GROUP names no data type"
    );
    let mut wrong = Vec::new();
    for fixture in FIXTURES.iter().filter(|fixture| only.as_deref().is_none_or(|only| fixture.groups.contains(&only))) {
        let mut resyncs = master.full_resyncs();
        master.fill(fixture, elements);
        let full_size = master.size(fixture, "original");
        let requests = registered.iter().filter(|(group, _)| is_generic(*group) || fixture.groups.contains(group));
        for line in requests.map(|(_, line)| line.as_str()).chain(fixture.more.split(';')) {
            if master.size(fixture, "big") < full_size / 10 * 9 {
                assert_eq!(master.ask("COPY original big REPLACE"), ":1");
            }

            let line = line.replace('#', &(full_size / 5 * 3).to_string());
            print!("{}: {line}", fixture.groups[0]);
            let reply = master.ask(&line);
            println!(" => {:.60}", reply.escape_debug().to_string());
            let is_rejected = reply.starts_with("-OOM") && !MAY_BE_REJECTED.iter().any(|start| line.starts_with(start));
            if is_rejected
                || ["-ERR syntax", "-ERR wrong number", "-MISCONF"].iter().any(|start| reply.starts_with(start))
            {
                wrong.push(format!("{line}: {reply}"));
            }

            await_replica(&mut master, &mut replica);
            for key in ["big", "result"] {
                assert_eq!(replica.size(fixture, key), master.size(fixture, key), "{key} after {line}");
            }
            // Only `SPOP` has an effect that is too large for the replication stream.
            let resyncs_before = std::mem::replace(&mut resyncs, master.full_resyncs());
            if resyncs > resyncs_before + usize::from(line.starts_with("spop")) {
                wrong.push(format!("{line}: the replica needed a full resync"));
            }

            match line.split(' ').next().unwrap() {
                "rename" | "renamenx" => master.ask("RENAME result big"),
                "move" => master.pipeline(&["SELECT 1", "FLUSHDB", "SELECT 0"].map(str::to_owned)).concat(),
                // The size of a stream does not show that its consumer group has changed.
                "xgroup" => master.ask("DEL big"),
                _ => master.ask("DEL result"),
            };
        }

        println!("{}: full resync", fixture.groups[0]);
        master.ask("DEL big");
        resync(&mut master, &mut replica);
        assert_eq!(replica.size(fixture, "original"), full_size);
    }
    assert_eq!(wrong, Vec::<String>::new());
}

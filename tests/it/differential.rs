//! Sends random data commands to `aikv` and to Redis, and compares their replies and data.
//!
//! The long test sends 5,000 requests, or 100,000 with the environment variable `AIDB_TEST_WHOLE` set; `AIDB_TEST_SEED`
//! selects another seed. `.ci/run redis8` sends 40,000 to Redis 8.8, with its later commands and options; JSON and
//! Bloom filters only if it has their modules. [`DIFFERENCES`] and [`DIFFERENCES_FROM_8`] list the intended
//! differences. After any other difference both servers restart, so that one error is reported once.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use aidb_redis::command::COMMANDS;
use aidb_redis::command::registry::{Registry, Spec};
use redis::{Connection, Value};

use crate::commands::{Redis, items, shown};
use crate::random_requests::RequestGenerator;
use crate::support::{InProcess, require_redis};
use crate::test_scale::scaled;

/// The command groups to generate requests from.
const GROUPS: &[&str] =
    &["string", "bitmap", "hyperloglog", "list", "set", "sorted-set", "geo", "hash", "stream", "generic", "json", "bf"];

/// Commands with unpredictable replies, or with replies that depend on the server.
const UNFORESEEN: &[&str] = &[
    // Random results.
    "hrandfield",
    "randomkey",
    "spop",
    "srandmember",
    "zrandmember",
    // Cursors.
    "hscan",
    "scan",
    "sscan",
    "zscan",
    // Human-readable text, and results that depend on the clock.
    "json.debug|help",
    "json.debug|memory",
    "object|help",
    "object|idletime",
    "pfselftest",
    // Delivery times, and counters that 7.4 defines differently.
    "xgroup|help",
    "xinfo|consumers",
    "xinfo|groups",
    "xinfo|help",
    "xinfo|stream",
    "xpending",
    // 7.2 considers deleted entries, and refuses more.
    "xsetid",
    // Payloads that depend on the version.
    "dump",
    "migrate",
    "restore",
];

/// Commands with time-dependent replies, and each reply's unit in milliseconds.
const TIMES: &[(&str, i64)] = &[
    ("ttl", 1000),
    ("expiretime", 1000),
    ("httl", 1000),
    ("hexpiretime", 1000),
    ("pttl", 1),
    ("pexpiretime", 1),
    ("hpttl", 1),
    ("hpexpiretime", 1),
];

/// An intended difference: the command, a part of their reply, a part of ours, and the reason.
type Difference = (&'static str, &'static str, &'static str, &'static str);

/// Intended differences from Redis 8.8.
const DIFFERENCES_FROM_8: &[Difference] = &[
    ("*", "", "idempotent producers", "they are not supported"),
    ("*", "unknown argument", "numfields", "8.8 takes further options after the fields"),
    ("*", "unknown argument", "FIELDS is missing", "8.8 takes FIELDS at any position"),
    ("*", "numFields", "numfields", "8.8 checks the range of that number first"),
    ("object|encoding", "listpackex", "listpack", "a small hash has one encoding here, also with fields that expire"),
    ("hsetex", "unknown argument: NX", "", "Valkey has this option"),
    ("hsetex", "unknown argument: XX", "", "Valkey has this option"),
    ("increx", "greater than UBOUND", "ENX flag requires", "of these two errors, 8.8 reports the bounds first"),
    ("object|refcount", "int(1)", "int(2147483647)", "8.8 shares no small integers"),
    ("xread", "Unbalanced", "Unbalanced", "8.8 also names the ID `+`"),
];

/// Intended differences from Redis 7.0.
const DIFFERENCES: &[Difference] = &[
    ("bitcount", "", "error", "7.2 looks at the arguments first, and then for the key"),
    ("bitpos", "", "error", "7.2 looks at the arguments first, and then for the key"),
    ("xread", "Unbalanced", "Unbalanced", "7.2 names the command in another way"),
    ("xreadgroup", "Unbalanced", "Unbalanced", "7.2 names the command in another way"),
    ("xgroup|createconsumer", "int(1)", "int(0)", "7.2 makes a consumer also if there is nothing for it"),
    ("lrem", "", "must between -9223372036854775807", "8.8 also rejects a count that cannot be negated"),
    ("zrank", "wrong number of arguments", "", "7.2 has WITHSCORE"),
    ("zrevrank", "wrong number of arguments", "", "7.2 has WITHSCORE"),
    ("object|encoding", "quicklist", "listpack", "7.2 keeps small lists in listpacks"),
    ("object|encoding", "skiplist", "listpack", "SORT leaves a small sorted set in its large form"),
    ("object|refcount", "int(1)", "int(2147483647)", "a copy of a small integer is not shared there"),
    ("object|encoding", "hashtable", "listpack", "7.2 keeps small sets in listpacks"),
];

pub(crate) fn connect(address: SocketAddr, protocol: &str) -> Connection {
    let url = format!("redis://{address}/?protocol={protocol}");
    redis::Client::open(url).expect("a URL").get_connection().expect("a connection")
}

pub(crate) fn ask(connection: &mut Connection, words: &[impl AsRef<str>]) -> Result<Value, String> {
    let arguments: Vec<&str> = words[1..].iter().map(AsRef::as_ref).collect();
    redis::cmd(words[0].as_ref()).arg(arguments).query(connection).map_err(|error| error.to_string())
}

/// Formats a reply; sorted, if the command defines no order.
pub(crate) fn normalized(reply: Result<Value, String>, any_order: bool) -> String {
    match reply {
        Err(text) => format!("error {text}"),
        Ok(list @ (Value::Array(_) | Value::Set(_))) if any_order => {
            let mut parts: Vec<String> = items(&list).iter().map(shown).collect();
            parts.sort();
            format!("{parts:?}")
        }
        Ok(value @ Value::BulkString(_)) => format!("{value:?}"),
        Ok(value) => shown(&value),
    }
}

/// Lists all keys with their values.
fn state(connection: &mut Connection) -> BTreeSet<String> {
    let keys = ask(connection, &["KEYS", "*"]).expect("keys");
    let mut found = BTreeSet::new();
    for key in items(&keys).iter().map(shown) {
        let kind = ask(connection, &["TYPE", &key]).map_or_else(|error| error, |kind| shown(&kind));
        let read = match kind.as_str() {
            "list" => ask(connection, &["LRANGE", &key, "0", "-1"]),
            "set" => ask(connection, &["SMEMBERS", &key]),
            "zset" => ask(connection, &["ZRANGE", &key, "0", "-1", "WITHSCORES"]),
            "hash" => ask(connection, &["HGETALL", &key]),
            "stream" => ask(connection, &["XRANGE", &key, "-", "+"]),
            "ReJSON-RL" => ask(connection, &["JSON.GET", &key]),
            "MBbloom--" => ask(connection, &["BF.CARD", &key]),
            _ => ask(connection, &["GET", &key]),
        };
        found.insert(format!("{key} lasts: {}", ask(connection, &["TTL", &key]) == Ok(Value::Int(-1))));
        found.insert(format!("{kind} {key} {}", normalized(read, kind == "set" || kind == "hash")));
        for group in ["g", "h"].iter().filter(|_| kind == "stream") {
            found
                .insert(format!("{group} of {key} {}", normalized(ask(connection, &["XPENDING", &key, group]), false)));
        }
    }
    found
}

/// Returns whether two texts differ at most in the format of numbers: 7.2 writes the shortest form of scores, and ours
/// never contain -0.
fn same_numbers(theirs: &str, ours: &str) -> bool {
    let parts = |text: &str| -> Vec<String> {
        text.split([' ', '[', ']', '(', ')', '"', '\'', '\\']).map(str::to_owned).collect()
    };
    let same = |(a, b): (&String, &String)| a == b || a.parse::<f64>().is_ok_and(|a| b.parse() == Ok(a));
    let theirs = parts(theirs);
    let ours = parts(ours);
    theirs.len() == ours.len() && theirs.iter().zip(&ours).all(same)
}

/// Returns whether two replies differ only in times, each by `most` or less. Negative numbers are codes, not times.
fn near(theirs: &str, ours: &str, most: i64) -> bool {
    let time = |text: &str| text.parse::<i64>().ok().filter(|time| *time >= 0);
    let same = |(a, b)| a == b || time(a).zip(time(b)).is_some_and(|(a, b)| (a - b).abs() <= most);
    let [theirs, ours] = [theirs, ours].map(|text| text.split(['(', ')']));
    theirs.clone().count() == ours.clone().count() && theirs.zip(ours).all(same)
}

/// Returns whether replies are equal. Times may differ by the `lag` between the servers, both when they were set and
/// when they are read.
fn agree(spec: &Spec, theirs: &str, ours: &str, lag: Duration) -> bool {
    let most_ms = 2 * (lag.as_millis() as i64 + 1);
    let has_scores = matches!(spec.group.name, "sorted-set" | "geo");
    theirs == ours
        || has_scores && same_numbers(theirs, ours)
        || TIMES.iter().any(|(command, unit)| *command == spec.name && near(theirs, ours, most_ms / unit + 1))
}

/// Returns whether a request selects a lexicographic range of a sorted set.
pub(crate) fn is_by_name(request: &[String]) -> bool {
    request[0].ends_with("bylex") || request[0] == "zlexcount" || request.iter().any(|word| word == "BYLEX")
}

/// Returns whether Redis leaves the result unspecified. That applies to lexicographic ranges over different scores, and
/// to the order of set members, of elements with equal sort keys, and of equidistant positions.
fn is_open(theirs: &mut Connection, request: &[String]) -> bool {
    if is_by_name(request) {
        return true;
    }
    if request[0].starts_with("geo") && request.iter().any(|word| word == "COUNT") {
        return request[1..].iter().take(2).any(|key| share_positions(theirs, key));
    }
    let is_unsorted = || request.windows(2).any(|pair| pair[0] == "BY" && !pair[1].contains('*'));
    let has = |option: &str| request.iter().any(|word| word == option);
    request[0].starts_with("sort")
        && has("BY")
        && (has("ALPHA") || is_unsorted())
        && (has("ALPHA") || ask(theirs, &["TYPE", &request[1]]).is_ok_and(|kind| shown(&kind) == "set"))
}

/// Returns whether members of a sorted set have the same score, and so the same position.
fn share_positions(connection: &mut Connection, key: &str) -> bool {
    let Ok(Value::Array(members)) = ask(connection, &["ZRANGE", key, "0", "-1", "WITHSCORES"]) else { return false };
    // In RESP2 names and scores alternate, in RESP3 they form pairs.
    let scores: Vec<String> = match members.first() {
        Some(Value::Array(_)) => members.iter().map(|pair| shown(&items(pair)[1])).collect(),
        _ => members.iter().skip(1).step_by(2).map(shown).collect(),
    };
    scores.windows(2).any(|pair| pair[0] == pair[1])
}

fn is_meant(differences: &[Difference], name: &str, theirs: &str, ours: &str) -> bool {
    differences.iter().any(|(command, their_part, our_part, _)| {
        (*command == name || *command == "*") && theirs.contains(their_part) && ours.contains(our_part)
    })
}

/// Both servers, and the differences found.
struct Pair {
    theirs: Connection,
    ours: Connection,
    differences: &'static [Difference],
    /// The requests that populate both servers after each reset.
    filling: &'static str,
    /// The longest time that both servers took for a request.
    lag: Duration,
    meant: usize,
    wrong: Vec<String>,
}

impl Pair {
    fn reset(&mut self) {
        let began = Instant::now();
        for connection in [&mut self.theirs, &mut self.ours] {
            ask(connection, &["FLUSHALL"]).expect("flushed");
            for request in self.filling.split_terminator(';') {
                ask(connection, &request.split(' ').collect::<Vec<_>>()).expect("a valid request");
            }
        }

        // The setup requests set TTLs on one server after the other.
        if !self.filling.is_empty() {
            self.lag = self.lag.max(began.elapsed());
        }
    }

    /// Sends a request to both; returns false if their data may differ afterwards.
    fn compare(&mut self, spec: &Spec, request: &[String]) -> bool {
        let any_order = spec.tips.contains(&"nondeterministic_output_order");
        if spec.name.ends_with("expire") {
            // `GT` and `LT` compare with the last deadline, so neither server may still be in the millisecond that set
            // it.
            std::thread::sleep(Duration::from_millis(1));
        }

        let began = Instant::now();
        let [theirs, ours] =
            [&mut self.theirs, &mut self.ours].map(|connection| normalized(ask(connection, request), any_order));
        self.lag = self.lag.max(began.elapsed());
        if agree(spec, &theirs, &ours, self.lag) {
            return true;
        }
        if is_meant(self.differences, spec.name, &theirs, &ours) {
            self.meant += 1;
            // Redis rejects Valkey's options, so only `aikv` has written.
            return spec.name != "hsetex";
        }

        let lines = [format!("{request:?}"), format!("  theirs {theirs}"), format!("  ours   {ours}")];
        self.wrong.push(lines.map(|line| line.chars().take(1000).collect::<String>()).join("\n"));
        false
    }

    /// Compares all values; `requests` are those since the last comparison.
    fn compare_states(&mut self, requests: &[String]) {
        let theirs = state(&mut self.theirs);
        let ours = state(&mut self.ours);
        let same = |(theirs, ours): (&String, &String)| {
            theirs == ours || theirs.starts_with("zset") && same_numbers(theirs, ours)
        };
        if theirs.len() != ours.len() || !theirs.iter().zip(&ours).all(same) {
            let differences: Vec<&String> = theirs.symmetric_difference(&ours).collect();
            let differences: String = format!("{differences:?}").chars().take(3000).collect();
            self.wrong.push(format!("values after\n  {}\n  {differences}", requests.join("\n  ")));
            self.reset();
        }
    }
}

#[test]
#[ignore = "needs Redis"]
fn random_commands_match_redis() {
    compare_with_redis(800);
}

#[test]
#[ignore = "long: run with --ignored"]
fn many_random_commands_match_redis() {
    compare_with_redis(scaled(5_000, 100_000) as usize);
}

#[test]
#[ignore = "needs REDIS8"]
fn random_commands_match_redis_8() {
    let dir = tempfile::tempdir().expect("a directory");
    let on_disk = [("engine", "aidb"), ("dir", dir.path().to_str().expect("text"))];
    let redis = crate::peers::start("REDIS8");
    let rules = Rules {
        new_generator: RequestGenerator::free,
        differences: DIFFERENCES_FROM_8,
        filling: crate::peers::FILLING,
    };
    for settings in [&[][..], &on_disk] {
        compare(&redis, &InProcess::start(settings), rules, scaled(20_000, 200_000) as usize);
    }
}

/// The parts of a comparison that depend on the version of Redis.
#[derive(Clone, Copy)]
struct Rules {
    new_generator: fn(u64) -> RequestGenerator,
    /// As in [`Pair`].
    differences: &'static [Difference],
    filling: &'static str,
}

fn compare_with_redis(requests: usize) {
    let redis = Redis::start();
    let differences = if require_redis("redis-server") < (8, 0) { DIFFERENCES } else { DIFFERENCES_FROM_8 };
    let rules = Rules { new_generator: RequestGenerator::new, differences, filling: "" };
    compare(&redis, &InProcess::start(&[]), rules, requests);
}

fn compare(redis: &Redis, server: &InProcess, Rules { new_generator, differences, filling }: Rules, requests: usize) {
    const REQUESTS_PER_LOOK: usize = 50;
    const REQUESTS_PER_LARGE: usize = 40;
    const WRONG_MAX: usize = 40;
    let seed = std::env::var("AIDB_TEST_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    let known = ask(&mut connect(redis.address, "resp3"), &["COMMAND", "LIST"]).expect("names");
    let known: BTreeSet<String> = items(&known).iter().map(|name| shown(name).to_lowercase()).collect();
    let registry = Registry::new(COMMANDS);
    let every = registry.all().iter().flat_map(|command| match command.subcommands.as_slice() {
        [] => std::slice::from_ref(command),
        subcommands => subcommands,
    });
    let candidates: Vec<&Spec> = every
        .map(|command| &**command)
        .filter(|spec| {
            GROUPS.contains(&spec.group.name) && !UNFORESEEN.contains(&spec.name) && known.contains(spec.name)
        })
        .collect();

    let mut generator = new_generator(seed);
    let mut meant = 0;
    let mut wrong = Vec::new();
    let mut called = BTreeSet::new();
    for protocol in ["resp2", "resp3"] {
        let [theirs, ours] = [redis.address, server.address()].map(|address| connect(address, protocol));
        let mut pair = Pair { theirs, ours, differences, filling, lag: Duration::ZERO, meant: 0, wrong: Vec::new() };
        pair.reset();
        let mut since = Vec::new();
        for number in 0..requests / 2 {
            let (spec, request) = if generator.below(REQUESTS_PER_LARGE) == 0 {
                let request = generator.large();
                (&**registry.get(request[0].as_bytes()).expect("a data command"), request)
            } else {
                let spec = candidates[generator.below(candidates.len())];
                (spec, generator.request(spec))
            };
            if is_open(&mut pair.theirs, &request) {
                continue;
            }

            called.insert(spec.name);
            since.push(format!("{request:?}").chars().take(200).collect());
            if !pair.compare(spec, &request) {
                pair.reset();
                since.clear();
            } else if number % REQUESTS_PER_LOOK == 0 {
                pair.compare_states(&since);
                since.clear();
            }

            if pair.wrong.len() >= WRONG_MAX {
                break;
            }
        }
        meant += pair.meant;
        wrong.append(&mut pair.wrong);
    }
    println!("{requests} requests to {} commands: {} differ, {meant} intentionally", called.len(), wrong.len());
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

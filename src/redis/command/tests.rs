//! Tests the commands against the replies of Redis, and the stores against each other.
#![allow(clippy::disallowed_methods, reason = "reads scripts of the source tree")]

use crate::command::CommandFn;
use crate::command::db::{Batch, Context, Databases, Executed, Maintained, Plan};
use crate::command::model::failure::Stopped;
use crate::command::model::format::{Encoding, Zone};
use crate::command::store::{EngineStore, MemoryStore, Store};
use crate::command::testing::{TestStore, called, execute, split};
use crate::resp::{Encoder, Protocol};
use aidb_engine::base::test_scale::scaled;
use aidb_engine::lsm::{DB, Options};
use aidb_env::Env;
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

mod change_counts;
mod concurrency;
mod disk_eviction;
mod edge_cases;
mod error_kinds;
mod events;
mod footprint;
mod hashes_and_sets;
mod in_place;
mod large_values;
mod logged;
mod long_members;
mod maxmemory;
mod modules;
mod name_index;
mod nearly_full;
mod newer_commands;
mod patterns;
mod planted;
mod reply_order;
mod slot_groups;
mod small_collection_edits;
mod snapshots;
mod steps;
mod string_edits;
mod waiters;
mod watch;
mod zset;
mod zset_costs;

const START_MS: u64 = 1_750_000_000_000;
const DATABASES: usize = 16;

/// A test client with a manually advanced clock.
struct Client {
    databases: Databases,
    plan: Plan,
    db: usize,
    context: Context,
}

fn memory() -> Client {
    Client::new(Arc::new(MemoryStore::new().in_place()))
}

fn engine(dir: &tempfile::TempDir) -> Client {
    let options = Options { memtable_bytes: 64 << 10, block_cache_bytes: 64 << 10, ..Options::default() };
    let engine = DB::open_in(Env::current(), dir.path(), options).expect("a fresh directory");
    Client::new(Arc::new(EngineStore::with_cache(engine)))
}

/// Opens an engine with default options and no record cache.
fn plain_engine(dir: &tempfile::TempDir) -> Arc<dyn Store> {
    Arc::new(EngineStore::new(DB::open_in(Env::current(), dir.path(), Options::default()).expect("a fresh directory")))
}

/// Returns `front` followed by `count` copies of `item`, with `#` replaced by each copy's index.
fn numbered(front: &str, count: usize, item: &str) -> String {
    (0..count).fold(front.to_owned(), |line, number| line + " " + &item.replace('#', &number.to_string()))
}

impl Client {
    fn new(store: Arc<dyn Store>) -> Client {
        let databases = Databases::open(store, DATABASES).expect("the test store does not fail");
        Client { databases, plan: Plan::new(), db: 0, context: Context { now_ms: START_MS, seed: 1 } }
    }

    /// Runs requests as one batch. Returns the reply of each.
    fn batch(&mut self, requests: &[Vec<impl AsRef<[u8]>>]) -> Vec<Vec<u8>> {
        let requests: Vec<Vec<&[u8]>> = requests.iter().map(|args| args.iter().map(AsRef::as_ref).collect()).collect();
        let selects = |args: &[&[u8]]| args[0].eq_ignore_ascii_case(b"select");
        let planned: Vec<_> = requests.iter().filter(|args| !selects(args) && called(args).is_ok()).collect();
        let mut batch = self.databases.begin(self.plan.only(&planned), self.context);
        let mut replies = Vec::new();
        for args in &requests {
            let mut out = Encoder::new(Protocol::Resp2);
            if selects(args) {
                self.db = String::from_utf8_lossy(args[1]).parse().expect("a number");
                out.ok();
            } else {
                match called(args) {
                    Ok(_) => {
                        assert_ne!(execute(&mut batch, self.db, args, &mut out), Executed::Stopped(Stopped::Locks))
                    }
                    Err(text) => out.error(text),
                }
            }
            replies.push(out.bytes().to_vec());
        }
        batch.commit().expect("the test store does not fail");
        replies
    }

    /// Executes a valid request in database 0, and leaves its batch open.
    fn begin(&mut self, request: &str) -> (Batch<'_>, Executed) {
        let args = split(request);
        let mut batch = self.databases.begin(self.plan.only(&[&args]), self.context);
        let executed = execute(&mut batch, 0, &args, &mut Encoder::new(Protocol::Resp2));
        (batch, executed)
    }

    fn reply_to(&mut self, args: &[impl AsRef<[u8]>]) -> Reply {
        Reply::parse(&self.batch(&[args.iter().map(AsRef::as_ref).collect::<Vec<_>>()])[0])
    }

    fn reply(&mut self, request: &str) -> Reply {
        self.reply_to(&split(request))
    }

    fn run(&mut self, args: &[&str]) -> String {
        self.reply_to(args).render(0)
    }

    /// Runs requests that are separated by semicolons, each in its own batch. Returns the last reply.
    fn run_all(&mut self, requests: &str) -> String {
        requests.split(';').fold(String::new(), |_, request| self.reply(request).render(0))
    }

    fn remove_expired(&mut self, limit: usize) -> Maintained {
        self.databases
            .remove_expired(&mut self.plan, self.context, limit, &mut |_| {})
            .expect("the test store does not fail")
    }

    /// Runs a scan to completion, calling `before` ahead of each request. Returns the pages.
    fn scan(&mut self, command: &str, options: &str, mut before: impl FnMut(&mut Client, usize)) -> Vec<Vec<Reply>> {
        let mut cursor = b"0".to_vec();
        let mut pages = Vec::new();
        while pages.is_empty() || cursor != b"0" {
            before(self, pages.len());
            let reply = self.reply_to(&[words(command), vec![cursor], words(options)].concat());
            let [next, page] = <[Reply; 2]>::try_from(reply.into_array()).expect("a cursor and a page");
            cursor = next.into_bulk();
            pages.push(page.into_array());
        }
        pages
    }

    fn scan_keys(&mut self, options: &str) -> BTreeSet<Reply> {
        self.scan("SCAN", options, |_, _| ()).into_iter().flatten().collect()
    }

    fn check(&mut self) {
        assert_eq!(self.databases.check().expect("the test store does not fail"), Vec::<String>::new());
    }
}

#[test]
fn lists_stay_intact_around_the_inline_size_limit() {
    let mut client = memory();
    for bytes in 500..520 {
        let key = format!("list:{bytes}");
        let value = "v".repeat(bytes);
        client.run(&["RPUSH", &key, &value, &value]);
        assert_eq!(client.run(&["RPUSH", &key, &value, &value]), ":4\n");
    }
    client.check();
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Reply {
    Line(String),
    Bulk(Vec<u8>),
    Null,
    Array(Vec<Reply>),
}

impl Reply {
    fn parse(bytes: &[u8]) -> Reply {
        let mut rest = bytes;
        let reply = Reply::parse_one(&mut rest);
        assert!(rest.is_empty(), "one reply, then {rest:?}");
        reply
    }

    fn parse_one(rest: &mut &[u8]) -> Reply {
        let end = rest.windows(2).position(|pair| pair == b"\r\n").expect("a line");
        let line = String::from_utf8_lossy(&rest[..end]).into_owned();
        *rest = &rest[end + 2..];
        match line.as_bytes()[0] {
            b'$' if line == "$-1" => Reply::Null,
            b'*' if line == "*-1" => Reply::Null,
            b'$' => {
                let len: usize = line[1..].parse().expect("a length");
                let bulk = rest[..len].to_vec();
                *rest = &rest[len + 2..];
                Reply::Bulk(bulk)
            }
            b'*' => Reply::Array((0..line[1..].parse().expect("a length")).map(|_| Reply::parse_one(rest)).collect()),
            _ => Reply::Line(line),
        }
    }

    fn into_array(self) -> Vec<Reply> {
        let Reply::Array(replies) = self else { panic!("an array, not {self:?}") };
        replies
    }

    fn into_bulk(self) -> Vec<u8> {
        let Reply::Bulk(bytes) = self else { panic!("a string, not {self:?}") };
        bytes
    }

    fn render(&self, depth: usize) -> String {
        let indent = "  ".repeat(depth);
        match self {
            Reply::Line(line) => format!("{indent}{line}\n"),
            Reply::Null => format!("{indent}nil\n"),
            Reply::Bulk(bytes) => format!("{indent}{}\n", quote(bytes)),
            Reply::Array(replies) => {
                let inner: String = replies.iter().map(|reply| reply.render(depth + 1)).collect();
                format!("{indent}*{}\n{inner}", replies.len())
            }
        }
    }
}

fn quote(bytes: &[u8]) -> String {
    // Scripts do not escape single quotes.
    format!("\"{}\"", bytes.escape_ascii()).replace("\\'", "'")
}

/// Splits a script's line into words; `"..."` is one word, with escapes.
fn words(line: &str) -> Vec<Vec<u8>> {
    let mut words = Vec::new();
    let mut bytes = line.bytes().peekable();
    while let Some(first) = bytes.next() {
        let mut word = Vec::new();
        match first {
            b' ' => continue,
            b'"' => loop {
                match bytes.next().expect("a closing quote") {
                    b'"' => break,
                    b'\\' => match bytes.next().expect("an escape") {
                        b'x' => {
                            let digits =
                                [bytes.next(), bytes.next()].map(|digit| char::from(digit.expect("two digits")));
                            let digits: String = digits.iter().collect();
                            word.push(u8::from_str_radix(&digits, 16).expect("hexadecimal digits"));
                        }
                        b'n' => word.push(b'\n'),
                        b'r' => word.push(b'\r'),
                        b't' => word.push(b'\t'),
                        other => word.push(other),
                    },
                    other => word.push(other),
                }
            },
            other => {
                word.push(other);
                while let Some(next) = bytes.next_if(|&next| next != b' ') {
                    word.push(next);
                }
            }
        }
        words.push(word);
    }
    words
}

/// Runs the steps of a script. Returns the script with the actual replies.
fn replay(client: &mut Client, script: &str) -> String {
    let mut out = String::new();
    for line in script.lines() {
        if line.starts_with('#') || line.is_empty() {
            out.push_str(&format!("{line}\n"));
        } else if let Some(millis) = line.strip_prefix("@sleep ") {
            client.context.now_ms += millis.parse::<u64>().expect("milliseconds");
            out.push_str(&format!("{line}\n"));
        } else if let Some(options) = line.strip_prefix("@scan") {
            let reply = Reply::Array(Vec::from_iter(client.scan_keys(options)));
            out.push_str(&format!("{line}\n{}", reply.render(0)));
        } else if let Some(command) = line.strip_prefix("> ") {
            let args = words(command);
            let sorted = args[0] == b"sort";
            let mut reply = client.reply_to(&args[usize::from(sorted)..]);
            if let Reply::Array(elements) = &mut reply
                && sorted
            {
                elements.sort();
            }
            out.push_str(&format!("{line}\n{}", reply.render(0)));
        }
    }
    out
}

/// `testdata` links to the corpus, so that Cargo packages the scripts. A Windows checkout may lack the link.
fn scripts_dir() -> PathBuf {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    root.join(if root.join("testdata").is_dir() { "testdata" } else { "../../corpus/scripts" })
}

fn scripts() -> Vec<(PathBuf, String)> {
    let mut scripts: Vec<_> = std::fs::read_dir(scripts_dir())
        .expect("scripts are part of the source")
        .map(|entry| entry.expect("a readable directory").path())
        .filter(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("command_")))
        .map(|path| (path.clone(), std::fs::read_to_string(path).expect("a readable script")))
        .collect();
    scripts.sort();
    assert!(scripts.len() >= 9);
    scripts
}

/// Panics with the first line that differs.
fn assert_same(path: &std::path::Path, expected: &str, found: &str) {
    let mut command = "";
    for (number, (expected, found)) in expected.lines().zip(found.lines()).enumerate() {
        if found.starts_with('>') {
            command = found;
        }
        assert_eq!(expected, found, "{}:{} at {command}", path.display(), number + 1);
    }
    assert_eq!(expected.lines().count(), found.lines().count(), "{}", path.display());
}

fn check_scripts(new: impl Fn(&tempfile::TempDir) -> Client) {
    for (path, script) in scripts() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut client = new(&dir);
        assert_same(&path, &script, &replay(&mut client, &script));
        client.check();
    }
}

#[test]
fn scripts_match_redis_in_memory() {
    check_scripts(|_| memory());
}

#[test]
fn scripts_match_redis_on_disk() {
    check_scripts(engine);
}

#[derive(Debug, Clone)]
enum Step {
    Batch(Vec<Vec<String>>),
    Sleep(u64),
    Maintain(usize),
}

/// Requests with placeholders for keys, values, numbers and databases.
const TEMPLATES: &[&str] = &[
    "SET K V",
    "SET K V EX 1",
    "SET K V PX N KEEPTTL",
    "SET K V KEEPTTL",
    "SET K V NX GET",
    "SET K V XX PX N",
    "SETEX K 1 V",
    "GET K",
    "GETDEL K",
    "GETEX K PX N",
    "GETEX K PERSIST",
    "GETSET K V",
    "MSET K V K V K V",
    "MSETNX K V K V",
    "MGET K K K",
    "APPEND K V",
    "SETRANGE K 3 V",
    "STRLEN K",
    "INCR K",
    "DECRBY K N",
    "INCRBYFLOAT K 0.25",
    "DEL K K",
    "UNLINK K",
    "EXISTS K K",
    "PEXPIRE K N",
    "PEXPIRE K N NX",
    "PEXPIRE K N GT",
    "PEXPIRE K N LT",
    "PEXPIRE K -1",
    "PTTL K",
    "PEXPIRETIME K",
    "PERSIST K",
    "TYPE K",
    "RENAME K K",
    "RENAMENX K K",
    "COPY K K",
    "COPY K K REPLACE",
    "COPY K K DB D",
    "MOVE K D",
    "OBJECT ENCODING K",
    "LCS K K LEN",
    "LPUSH K V V V",
    "RPUSH K V V V",
    "LPUSHX K V",
    "RPUSHX K V",
    "LPOP K",
    "RPOP K N",
    "LPOP K 2",
    "LLEN K",
    "LRANGE K 0 -1",
    "LINDEX K D",
    "LSET K D V",
    "LINSERT K BEFORE V V",
    "LINSERT K AFTER V V",
    "LREM K D V",
    "LTRIM K D 100",
    "LPOS K V COUNT D",
    "LMOVE K K LEFT RIGHT",
    "RPOPLPUSH K K",
    "LMPOP 2 K K LEFT COUNT 2",
    "ZADD K N V N V N V",
    "ZADD K GT CH N V",
    "ZADD K NX INCR N V",
    "ZINCRBY K N V",
    "ZREM K V V",
    "ZSCORE K V",
    "ZMSCORE K V V",
    "ZCARD K",
    "ZRANK K V",
    "ZREVRANK K V",
    "ZCOUNT K N +inf",
    "ZLEXCOUNT K - +",
    "ZRANGE K 0 -1 WITHSCORES",
    "ZREVRANGE K 0 1",
    "ZRANGEBYSCORE K 0 N",
    "ZREVRANGEBYSCORE K N 0 LIMIT 1 1",
    "ZRANGEBYLEX K - +",
    "ZREVRANGEBYLEX K + -",
    "ZRANGESTORE K K 0 N",
    "ZPOPMIN K",
    "ZPOPMAX K 2",
    "ZMPOP 2 K K MIN COUNT 2",
    "ZREMRANGEBYRANK K 0 1",
    "ZREMRANGEBYSCORE K 0 N",
    "ZREMRANGEBYLEX K [7 (text",
    "ZRANDMEMBER K",
    "ZRANDMEMBER K -3 WITHSCORES",
    "ZSCAN K 0 COUNT 2",
    "ZUNION 2 K K WITHSCORES",
    "ZINTER 2 K K WEIGHTS 2 1 AGGREGATE MAX WITHSCORES",
    "ZDIFF 2 K K WITHSCORES",
    "ZUNIONSTORE K 2 K K",
    "ZINTERSTORE K 2 K K",
    "ZDIFFSTORE K 2 K K",
    "ZINTERCARD 2 K K",
    "HSET K V V V V",
    "HSET K V V",
    "HSETNX K V V",
    "HGET K V",
    "HGETALL K",
    "HDEL K V V",
    "HINCRBY K V N",
    "HINCRBYFLOAT K V 0.5",
    "HRANDFIELD K",
    "HRANDFIELD K -3 WITHVALUES",
    "HSCAN K 0 COUNT 2",
    "HPEXPIRE K N FIELDS 2 V V",
    "HPEXPIRE K N GT FIELDS 1 V",
    "HPTTL K FIELDS 2 V V",
    "HPERSIST K FIELDS 1 V",
    "SADD K V V V",
    "SREM K V V",
    "SMEMBERS K",
    "SMOVE K K V",
    "SPOP K",
    "SPOP K 2",
    "SRANDMEMBER K 2",
    "SSCAN K 0 COUNT 2",
    "SINTER K K",
    "SUNION K K",
    "SDIFF K K",
    "SINTERSTORE K K K",
    "SUNIONSTORE K K K",
    "SDIFFSTORE K K K",
    "SINTERCARD 2 K K",
    "KEYS *",
    "SCAN 0 COUNT 3",
    "SCAN 0 COUNT 1000",
    "RANDOMKEY",
    "DBSIZE",
    "SELECT D",
    "FLUSHDB",
    "SWAPDB D D",
    "FLUSHALL",
];

/// Generates random requests over a small key set, so that they interact.
fn request() -> impl Strategy<Value = Vec<String>> {
    let words = (0..TEMPLATES.len(), any::<[u8; 8]>());
    words.prop_map(move |(template, random)| {
        let mut random = random.into_iter().cycle();
        let mut next = |below: u8| random.next().expect("cycles") % below;
        let fill = |word: &str| match word {
            "K" => format!("k{}", next(6)),
            "V" => ["7", "text", "", "-1.5", "a longer text than others"][usize::from(next(5))].to_owned(),
            "N" => (u64::from(next(200)) * 10 + 1).to_string(),
            "D" => next(3).to_string(),
            word => word.to_owned(),
        };
        TEMPLATES[template].split(' ').map(fill).collect()
    })
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => prop::collection::vec(request(), 1..30).prop_map(Step::Batch),
        2 => (0u64..1500).prop_map(Step::Sleep),
        2 => (1usize..20).prop_map(Step::Maintain),
    ]
}

impl Client {
    fn step(&mut self, step: &Step) -> Vec<Vec<u8>> {
        match step {
            Step::Batch(requests) => return self.batch(requests),
            Step::Sleep(millis) => self.context.now_ms += millis,
            Step::Maintain(limit) => {
                self.remove_expired(*limit);
            }
        }
        Vec::new()
    }

    /// Compares the counters with a full scan, once no expired key is left.
    fn check_sizes(&mut self) {
        while self.remove_expired(1000).more {}
        self.check();
        for db in 0..DATABASES {
            self.db = db;
            let keys = self.scan_keys("");
            assert_eq!(self.run(&["DBSIZE"]), format!(":{}\n", keys.len()));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: scaled(10, 24) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn stores_agree(steps in prop::collection::vec(step(), 1..40)) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut a = memory();
        let mut b = engine(&dir);
        for step in &steps {
            prop_assert_eq!(a.step(step), b.step(step), "{:?}", step);
            a.check();
        }
        b.check();
        a.check_sizes();
        b.check_sizes();
    }

    #[test]
    fn batching_does_not_change_replies(steps in prop::collection::vec(step(), 1..40)) {
        let mut batched = memory();
        let mut unbatched = memory();
        for step in &steps {
            let expected = batched.step(step);
            let found = match step {
                Step::Batch(requests) => {
                    let one = |request: &Vec<String>| {
                        let reply = unbatched.step(&Step::Batch(vec![request.clone()])).remove(0);
                        if request[0] != "SELECT" {
                            unbatched.context = unbatched.context.next();
                        }
                        reply
                    };
                    let replies = requests.iter().map(one).collect();
                    unbatched.context = batched.context;
                    replies
                }
                other => unbatched.step(other),
            };
            prop_assert_eq!(expected, found, "{:?}", step);
        }
        batched.check_sizes();
        unbatched.check_sizes();
    }
}

#[test]
fn scan_returns_stable_keys_despite_other_changes() {
    let mut client = memory();
    for number in 0..500 {
        client.run(&["SET", &format!("stays:{number}"), "v"]);
    }

    let pages = client.scan("SCAN", "COUNT 7", |client, calls| {
        client.run_all(&format!("SET comes:{calls} v;DEL comes:{}", calls / 2));
    });
    for keys in &pages {
        assert!(keys.len() <= 8, "{} keys for COUNT 7", keys.len());
    }

    let seen = pages.concat();
    for number in 0..500 {
        assert!(seen.contains(&Reply::Bulk(format!("stays:{number}").into_bytes())), "stays:{number}");
    }
}

#[test]
fn data_survives_reopening() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut client = engine(&dir);
    client.run_all("MSET a 1 b 2;SET c 3 PX 1000;SWAPDB 0 5;SET d 4;FLUSHDB;SET e 5");
    drop(client);
    let mut client = engine(&dir);
    assert_eq!(client.databases.size(0), (1, 0));
    assert_eq!(client.databases.size(5), (3, 1));
    client.check();
    client.db = 5;
    assert_eq!(client.run(&["MGET", "a", "b", "c", "d"]), "*4\n  \"1\"\n  \"2\"\n  \"3\"\n  nil\n");
    client.context.now_ms += 1000;
    client.check_sizes();
    assert_eq!(client.databases.size(5), (2, 0));
}

#[test]
fn a_flush_leaves_nothing_in_the_store() {
    let mut client = memory();
    for number in 0..250 {
        client.run(&["SET", &format!("k{number}"), "v", "EX", "100"]);
    }
    client.run(&["FLUSHALL"]);
    assert_eq!(client.run(&["DBSIZE"]), ":0\n");
    assert!(
        client.databases.store().walk(&[1], &[255], false).expect("the in-memory store does not fail").key().is_none()
    );
    client.check();
}

/// Counts store scans to verify that maintenance stays idle.
#[test]
fn active_expiry_removes_keys_once_and_idles_until_the_next_is_due() {
    let store = TestStore::as_on_disk("");
    let mut client = Client::new(store.clone());
    for number in 0..250 {
        client.run(&["SET", &format!("k{number}"), "v", "PX", "10"]);
    }

    client.run(&["SET", "later", "v", "PX", "1000"]);
    client.context.now_ms += 10;
    let rounds = [(); 3].map(|()| client.remove_expired(100)).map(|done| (done.expired, done.more));
    assert_eq!(rounds, [(100, true), (100, true), (50, false)]);
    store.take_cost();
    for _ in 0..100 {
        client.context.now_ms += 1;
        client.remove_expired(100);
    }

    assert_eq!(store.take_cost().walks, 0, "nothing is due");
    client.run(&["SET", "sooner", "v", "PX", "5"]);
    client.context.now_ms += 5;
    assert_eq!(client.remove_expired(100).expired, 1);
    client.check();
}

/// When a repair drops a table, expiry index entries may survive while their records are lost or revert to older
/// versions.
#[test]
fn orphaned_index_entries_do_not_stop_expiry() {
    let store = TestStore::as_on_disk("");
    let mut client = Client::new(store.clone());
    let raw_keys = |zone: Zone| {
        let mut keys = Vec::new();
        let mut walk = store.walk(&[zone as u8], &[zone as u8 + 1], false).unwrap();
        while let Some(key) = walk.key() {
            keys.push(key.to_vec());
            walk.next().unwrap();
        }
        keys
    };

    for number in 0..20 {
        client.run_all(&format!("SET s{number} v PX 10;HSET h{number} f v;HPEXPIRE h{number} 10 FIELDS 1 f"));
    }
    let mut orphans = aidb_engine::lsm::WriteBatch::new();
    for entry in [raw_keys(Zone::Expiry), raw_keys(Zone::Fields)].concat() {
        orphans.put(entry, []);
    }

    // Delete half of the keys, and clear the expiry times of the rest.
    for number in 0..10 {
        let kept = number + 10;
        client.run_all(&format!("DEL s{number} h{number};PERSIST s{kept};HPERSIST h{kept} FIELDS 1 f"));
    }
    store.write(&mut orphans).unwrap();
    client.run(&["SET", "later", "v", "PX", "20"]);

    client.context.now_ms += 30;
    for _ in 0..10 {
        client.remove_expired(4);
    }
    assert_eq!(client.run(&["DBSIZE"]), ":20\n");
    assert!(raw_keys(Zone::Expiry).is_empty() && raw_keys(Zone::Fields).is_empty());
    client.check();
}

#[test]
fn a_failed_command_is_rolled_back() {
    let mut client = memory();
    let long = "k".repeat(70_000);
    let failed = client.run(&["MSET", "a", "1", &long, "2"]);
    assert!(failed.starts_with("-ERR key is longer"), "{failed}");
    assert_eq!(client.run(&["EXISTS", "a"]), ":0\n");
    assert_eq!(client.run(&["GET", &long]), "nil\n");
    client.check();
}

#[test]
fn maintenance_deletes_an_unfinished_load_once_the_store_takes_writes() {
    let store = TestStore::as_on_disk("");
    let mut client = Client::new(store.clone());
    let records = || store.walk(&[Zone::Record as u8], &[Zone::Record as u8 + 1], false).unwrap().key().is_some();
    let mut loading = client.databases.begin_loading(client.context).unwrap();
    loading.ctx(0).put_string(b"key", Encoding::Raw, None, &[b"value"]).unwrap();
    loading.write().unwrap();
    store.refuses.store(true, Ordering::Relaxed);
    drop(loading);
    for refuses in [true, false] {
        store.refuses.store(refuses, Ordering::Relaxed);
        client.remove_expired(100);
        assert_eq!((records(), client.databases.check().unwrap()), (refuses, Vec::new()));
    }
}

#[test]
fn a_failed_commit_changes_nothing_and_retracts_its_replies() {
    let store = TestStore::as_on_disk("");
    let mut client = Client::new(store.clone());
    client.run(&["SET", "a", "1", "EX", "100"]);
    let full = "-MISCONF Errors writing to storage: cannot write wal: no storage space\r\n";
    let cases = [
        ("GET a;SET a 2;GET a;SET b 3", format!("$1\r\n1\r\n{full}+PONG\r\n{full}{full}")),
        ("SWAPDB 0 1;DBSIZE", format!("{full}+PONG\r\n{full}")),
        ("SET c 1;FLUSHALL", format!("{full}+PONG\r\n{full}")),
    ];
    store.refuses.store(true, Ordering::Relaxed);

    for (requests, expected) in cases {
        let requests: Vec<_> = requests.split(';').map(split).collect();
        let mut out = Encoder::new(Protocol::Resp2);
        let mut batch = client.databases.begin(client.plan.only(&requests), client.context);
        let middle = requests.len() / 2;
        for (at, args) in requests.iter().enumerate() {
            if at == middle {
                out.simple("PONG");
            }
            let _ = execute(&mut batch, 0, args, &mut out);
        }
        batch.commit().expect_err("the store refuses").rewrite(&mut out);
        assert_eq!(String::from_utf8_lossy(out.bytes()), expected);
    }

    store.refuses.store(false, Ordering::Relaxed);
    client.check();
    assert_eq!(client.databases.size(0), (1, 1));
    assert_eq!(client.run(&["MGET", "a", "b", "c"]), "*3\n  \"1\"\n  nil\n  nil\n");
    assert_eq!(client.run(&["TTL", "a"]), ":100\n");
}

#[test]
fn sessions_on_many_threads_lose_no_update() {
    let databases = Databases::open(TestStore::as_on_disk(""), DATABASES).expect("the in-memory store does not fail");
    std::thread::scope(|scope| {
        for thread in 0..4u64 {
            let databases = &databases;
            scope.spawn(move || {
                let mut plan = Plan::new();
                for round in 0..300u64 {
                    let shared = format!("shared:{}", round % 5);
                    let private_key = format!("own:{thread}:{}", round % 50);
                    let requests: [Vec<&[u8]>; 4] = [
                        vec![b"INCR", shared.as_bytes()],
                        vec![b"SET", private_key.as_bytes(), b"v", b"PX", b"50"],
                        vec![b"DEL", if round % 3 == 0 { private_key.as_bytes() } else { b"none" }],
                        if round % 100 == 99 { vec![b"SWAPDB", b"1", b"2"] } else { vec![b"DBSIZE"] },
                    ];

                    let context = Context { now_ms: START_MS + round, seed: round };
                    let mut batch = databases.begin(plan.only(&requests), context);
                    let mut out = Encoder::new(Protocol::Resp2);
                    for args in &requests {
                        let _ = execute(&mut batch, 0, args, &mut out);
                    }

                    batch.commit().expect("the in-memory store does not fail");
                    if round % 10 == 0 {
                        databases
                            .remove_expired(&mut plan, context, 20, &mut |_| {})
                            .expect("the in-memory store does not fail");
                    }
                }
            });
        }
    });

    assert_eq!(databases.check().expect("the in-memory store does not fail"), Vec::<String>::new());
    let mut client = Client { databases, plan: Plan::new(), db: 0, context: Context { now_ms: START_MS, seed: 0 } };
    let expected: String = (0..5).map(|_| "  \"240\"\n").collect();
    let shared = ["MGET", "shared:0", "shared:1", "shared:2", "shared:3", "shared:4"];
    assert_eq!(client.run(&shared), format!("*5\n{expected}"));
}
